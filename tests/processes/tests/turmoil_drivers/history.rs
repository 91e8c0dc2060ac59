//! The history of requests and responses, recorded by an external observer. It survives every crash, and no
//! simulated process bases a decision on it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use synod::Gtid;
use synod_rigs::bank::Verdict;
pub use synod_rigs::{ACCOUNTS, TRANSFERS};

/// Kept small, so that transfers contend for locks.
pub const ACCOUNT_COUNT: usize = 5;
/// Initial balance of each account; high enough that only late transfers fail for insufficient funds.
pub const OPENING_BALANCE: u64 = 1_000;

pub fn account(index: usize) -> String {
    format!("account-{}", index % ACCOUNT_COUNT)
}

/// One global transaction.
#[derive(Clone, Debug)]
pub struct TransferAttempt {
    pub transfer: String,
    /// The initiating service, whose account is debited.
    pub service: usize,
    pub account: String,
    pub amount: i64,
    /// Whether the other service uses a shared branch, which is prepared only at commit.
    pub is_shared: bool,
    /// The initiator's final result, or `None` if it crashed or was cancelled first.
    pub reported: Option<Verdict>,
    pub was_in_doubt: bool,
}

/// Shared handle to the history of all attempts and client responses.
#[derive(Clone, Debug, Default)]
pub struct TransferHistory(Arc<Mutex<TransferHistoryState>>);

/// The contents of a [`TransferHistory`].
#[derive(Clone, Debug, Default)]
pub struct TransferHistoryState {
    pub attempts: BTreeMap<Gtid, TransferAttempt>,
    /// Responses that reached the client, as gtid and verdict.
    pub replies: Vec<(String, Verdict)>,
    /// Number of transactions that the initiator abandoned in order to retry the transfer in a new one.
    pub retried_count: u64,
    /// Number of client calls that returned an error.
    pub failed_call_count: u64,
}

impl TransferHistory {
    pub fn entries(&self) -> MutexGuard<'_, TransferHistoryState> {
        self.0.lock().unwrap()
    }

    pub fn record_begin(&self, gtid: Gtid, attempt: TransferAttempt) {
        let earlier = self.entries().attempts.insert(gtid, attempt);
        assert!(earlier.is_none(), "{gtid} was generated twice (T1)");
    }

    /// Records that the initiator has retried the transfer, so this transaction must never commit.
    pub fn record_abandoned(&self, gtid: Gtid) {
        self.record_result(gtid, Verdict::Rejected, false);
        self.entries().retried_count += 1;
    }

    pub fn record_result(&self, gtid: Gtid, verdict: Verdict, was_in_doubt: bool) {
        let mut entries = self.entries();
        let attempt = entries.attempts.get_mut(&gtid).expect("the attempt was recorded");
        attempt.reported = Some(verdict);
        attempt.was_in_doubt = was_in_doubt;
    }
}
