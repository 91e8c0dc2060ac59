//! Offline inspection of the bank services' database files, which are the ground truth for a test.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use synod::stores::redb::RedbFile;

use super::{ACCOUNT_COUNT, ACCOUNTS, OPENING_BALANCE, TRANSFERS, account};

/// The committed rows of one bank service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BankLedger {
    /// Balances by account.
    pub accounts: BTreeMap<String, u64>,
    /// Amounts by transfer. Debits are negative.
    pub transfers: BTreeMap<String, i64>,
    /// Number of prepared branches that are waiting for their outcome.
    pub in_doubt_count: usize,
}

impl BankLedger {
    /// Reads a bank service's database file.
    pub fn read(path: &Path) -> Self {
        let file = RedbFile::open(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        let rows = file.snapshot().expect("a store's file");
        let scan = |table| rows.scan_page(table, "", None, usize::MAX).unwrap().into_iter();
        let name = |key: &[u8]| String::from_utf8(key.to_vec()).expect("names are UTF-8");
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

/// Checks the invariants across two bank services: no branch is in doubt, each transfer is recorded in both
/// or in neither with matching amounts, and each balance differs from the opening balance by exactly its
/// transfers. `account_of` maps a transfer to its account. Returns the committed transfers.
pub fn check(
    source: &BankLedger,
    destination: &BankLedger,
    account_of: impl Fn(&str) -> String,
) -> BTreeSet<String> {
    assert_eq!(
        (source.in_doubt_count, destination.in_doubt_count),
        (0, 0),
        "no branch is in doubt"
    );
    let mirrored: BTreeMap<_, _> = destination
        .transfers
        .iter()
        .map(|(name, amount)| (name.clone(), -amount))
        .collect();
    assert_eq!(
        source.transfers, mirrored,
        "a transfer is recorded in both services or in neither"
    );
    let opening: BTreeMap<_, _> = (0..ACCOUNT_COUNT)
        .map(|index| (account(index), OPENING_BALANCE))
        .collect();
    for (ledger, owner) in [(source, "the first service"), (destination, "the second service")] {
        let mut expected = opening.clone();
        for (transfer, amount) in &ledger.transfers {
            let balance = expected.get_mut(&account_of(transfer)).expect("a known account");
            *balance = balance
                .checked_add_signed(*amount)
                .expect("no balance is negative");
        }
        assert_eq!(
            ledger.accounts, expected,
            "{owner}: every balance matches its transfers"
        );
    }
    let total: u64 = source
        .accounts
        .values()
        .chain(destination.accounts.values())
        .sum();
    assert_eq!(
        total,
        2 * OPENING_BALANCE * ACCOUNT_COUNT as u64,
        "the total balance is conserved"
    );
    source.transfers.keys().cloned().collect()
}
