//! The proof that an application's `end` script has run to its end (T24).

use crate::random::random_u64s;
use crate::stores::sql::scripts::ScriptStore;

/// The values of [`ScriptStore::needs_confirmation_sql`], which the query adds to the sum.
const WITHOUT_STANDBYS: u64 = 0;
const WITH_STANDBYS: u64 = 1;

/// Two random numbers, whose sum the server returns after the `end` script. Each set of scripts has its own.
#[derive(Clone, Copy)]
pub(super) struct ReceiptTerms([u64; 2]);

/// What a receipt shows about the `end` script.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Receipt {
    /// It has prepared or committed the transaction.
    Durable,
    /// The same, but the server has synchronous standbys, which may or may not have the transaction (T25).
    DurableOnPrimary,
    Invalid,
}

impl ReceiptTerms {
    pub(super) fn draw() -> Self {
        // With 15 digits, the sum is exact in any driver's number type.
        Self(random_u64s().map(|number| number >> 16))
    }

    pub(super) fn query(self, store: &dyn ScriptStore) -> String {
        let [first, second] = self.0;
        let needs_confirmation = store.needs_confirmation_sql();
        // Some drivers cache a parser for each column name, and the session may have `sql_select_limit = 0`.
        format!("SELECT {first} + {second} + {needs_confirmation} AS receipt LIMIT 1")
    }

    pub(super) fn check(self, reported: &str) -> Receipt {
        let sum: u64 = self.0.iter().sum();
        let reported = reported.parse::<u64>().ok();
        match reported.and_then(|value| value.checked_sub(sum)) {
            Some(WITHOUT_STANDBYS) => Receipt::Durable,
            Some(WITH_STANDBYS) => Receipt::DurableOnPrimary,
            _ => Receipt::Invalid,
        }
    }
}
