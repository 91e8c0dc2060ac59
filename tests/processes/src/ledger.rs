//! The offices' files, read when no process has them open. They show what really happened.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use synod::stores::redb::RedbFile;

use super::{ACCOUNT_COUNT, ACCOUNTS, OPENING_BALANCE, TRANSFERS, account};

/// The committed rows of one office.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ledger {
    /// Balances by account.
    pub accounts: BTreeMap<String, u64>,
    /// Amounts by transfer; money that left is negative.
    pub transfers: BTreeMap<String, i64>,
    /// Branches that are prepared and do not know their outcome.
    pub in_doubt_count: usize,
}

impl Ledger {
    /// Reads an office's file.
    pub fn read(path: &Path) -> Self {
        let file = RedbFile::open(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        let rows = file.snapshot().expect("a store's file");
        let scan = |table| rows.scan(table, "").unwrap().into_iter();
        let name = |key: &[u8]| String::from_utf8(key.to_vec()).expect("names are text");
        let number = |value: &[u8]| <[u8; 8]>::try_from(value).unwrap();
        Self {
            accounts: scan(ACCOUNTS)
                .map(|(key, value)| (name(&key), u64::from_be_bytes(number(&value))))
                .collect(),
            transfers: scan(TRANSFERS)
                .map(|(key, value)| (name(&key), i64::from_be_bytes(number(&value))))
                .collect(),
            in_doubt_count: rows.in_doubt().unwrap().len(),
        }
    }
}

/// Checks two offices against each other: no branch is in doubt, both offices or neither have a transfer, with the same
/// amount, and each account differs from its opening balance by exactly its transfers. `account_of` names a transfer's
/// account. Returns the transfers that took effect.
pub fn check(here: &Ledger, there: &Ledger, account_of: impl Fn(&str) -> String) -> BTreeSet<String> {
    assert_eq!(
        (here.in_doubt_count, there.in_doubt_count),
        (0, 0),
        "nobody is in doubt"
    );
    let mirrored: BTreeMap<_, _> = there
        .transfers
        .iter()
        .map(|(name, amount)| (name.clone(), -amount))
        .collect();
    assert_eq!(
        here.transfers, mirrored,
        "a transfer is booked at both offices, or at neither"
    );
    let opening: BTreeMap<_, _> = (0..ACCOUNT_COUNT)
        .map(|index| (account(index), OPENING_BALANCE))
        .collect();
    for (ledger, who) in [(here, "the first office"), (there, "the second office")] {
        let mut expected = opening.clone();
        for (transfer, amount) in &ledger.transfers {
            let balance = expected.get_mut(&account_of(transfer)).expect("a known account");
            *balance = balance
                .checked_add_signed(*amount)
                .expect("nobody has less than nothing");
        }
        assert_eq!(
            ledger.accounts, expected,
            "{who}: every balance is what its transfers make it"
        );
    }
    let total: u64 = here.accounts.values().chain(there.accounts.values()).sum();
    assert_eq!(
        total,
        2 * OPENING_BALANCE * ACCOUNT_COUNT as u64,
        "no money is made or lost"
    );
    here.transfers.keys().cloned().collect()
}
