//! Tests of the ledger checker that the other process tests rely on.

use std::collections::{BTreeMap, BTreeSet};

use synod_rigs::ledger::{BankLedger, check};
use synod_rigs::{ACCOUNT_COUNT, OPENING_BALANCE, account};

fn ledger(account: &str, transfer: &str, amount: i64) -> BankLedger {
    let mut ledger = BankLedger::default();
    for index in 0..ACCOUNT_COUNT {
        ledger
            .accounts
            .insert(synod_rigs::account(index), OPENING_BALANCE);
    }
    let balance = ledger.accounts.get_mut(account).unwrap();
    *balance = balance.checked_add_signed(amount).expect("small");
    ledger.transfers.insert(transfer.to_owned(), amount);
    ledger
}

fn outcome(here: &BankLedger, there: &BankLedger) -> Result<BTreeSet<String>, String> {
    let checked = std::panic::catch_unwind(|| check(here, there, |_| account(0)));
    checked.map_err(|panic| {
        *panic
            .downcast::<String>()
            .expect("the panic has a formatted message")
    })
}

#[test]
fn invariant_violations_are_detected() {
    let (here, there) = (ledger("account-00", "t", -5), ledger("account-00", "t", 5));
    assert_eq!(outcome(&here, &there), Ok(["t".to_owned()].into()));

    let half = BankLedger {
        transfers: BTreeMap::new(),
        ..there.clone()
    };
    assert!(outcome(&here, &half).is_err_and(|text| text.contains("in both services or in neither")));
    let twice = ledger("account-00", "t", 10);
    assert!(outcome(&here, &twice).is_err_and(|text| text.contains("in both services or in neither")));
    let mut unbooked = there.clone();
    *unbooked.accounts.get_mut("account-07").unwrap() += 1;
    assert!(outcome(&here, &unbooked).is_err_and(|text| text.contains("every balance")));
    let waiting = BankLedger {
        in_doubt_count: 1,
        ..there
    };
    assert!(outcome(&here, &waiting).is_err_and(|text| text.contains("in doubt")));
}
