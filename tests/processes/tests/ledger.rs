//! Tests of the ledger checker that the other process tests rely on.

use std::collections::{BTreeMap, BTreeSet};

use synod_processes::ledger::{Ledger, check};
use synod_processes::{ACCOUNT_COUNT, OPENING_BALANCE, account};

fn ledger(account: &str, transfer: &str, amount: i64) -> Ledger {
    let mut ledger = Ledger::default();
    for index in 0..ACCOUNT_COUNT {
        ledger
            .accounts
            .insert(synod_processes::account(index), OPENING_BALANCE);
    }
    let balance = ledger.accounts.get_mut(account).unwrap();
    *balance = balance.checked_add_signed(amount).expect("small");
    ledger.transfers.insert(transfer.to_owned(), amount);
    ledger
}

fn outcome(here: &Ledger, there: &Ledger) -> Result<BTreeSet<String>, String> {
    let checked = std::panic::catch_unwind(|| check(here, there, |_| account(0)));
    checked.map_err(|panic| *panic.downcast::<String>().expect("a panic with arguments"))
}

#[test]
fn what_does_not_add_up_is_found() {
    let (here, there) = (ledger("account-00", "t", -5), ledger("account-00", "t", 5));
    assert_eq!(outcome(&here, &there), Ok(["t".to_owned()].into()));

    let half = Ledger {
        transfers: BTreeMap::new(),
        ..there.clone()
    };
    assert!(outcome(&here, &half).is_err_and(|text| text.contains("at both offices, or at neither")));
    let twice = ledger("account-00", "t", 10);
    assert!(outcome(&here, &twice).is_err_and(|text| text.contains("at both offices, or at neither")));
    let mut unbooked = there.clone();
    *unbooked.accounts.get_mut("account-07").unwrap() += 1;
    assert!(outcome(&here, &unbooked).is_err_and(|text| text.contains("every balance")));
    let waiting = Ledger {
        in_doubt_count: 1,
        ..there
    };
    assert!(outcome(&here, &waiting).is_err_and(|text| text.contains("in doubt")));
}
