//! Invariants of the final state. The checks compare the recorded history with the coordinator's outcomes and
//! with the databases, and are independent of how the run unfolded.

use std::collections::BTreeMap;

use synod::resource::ResourceError;
use synod::stores::redb::Snapshot;
use synod::{Gtid, TransactionStatus};
use synod_rigs::bank::Verdict;

use crate::history::{
    ACCOUNT_COUNT, ACCOUNTS, OPENING_BALANCE, TRANSFERS, TransferAttempt, TransferHistoryState, account,
};

/// The contents of a service's database.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BankContents {
    pub balances: BTreeMap<String, u64>,
    /// Amounts by transfer name.
    pub transfers: BTreeMap<String, i64>,
    pub prepared_count: usize,
}

impl BankContents {
    fn opening() -> Self {
        let balances = (0..ACCOUNT_COUNT).map(|index| (account(index), OPENING_BALANCE));
        Self {
            balances: balances.collect(),
            ..Self::default()
        }
    }

    pub fn read(snapshot: &Snapshot) -> Result<Self, ResourceError> {
        let mut database = Self {
            prepared_count: snapshot.in_doubt()?.len(),
            ..Self::default()
        };
        for (key, value) in snapshot.scan(ACCOUNTS, "")? {
            let bytes = value.as_ref().try_into().expect("balances are 8 bytes");
            database.balances.insert(text(&key), u64::from_be_bytes(bytes));
        }
        for (key, value) in snapshot.scan(TRANSFERS, "")? {
            let bytes = value.as_ref().try_into().expect("amounts are 8 bytes");
            database.transfers.insert(text(&key), i64::from_be_bytes(bytes));
        }
        Ok(database)
    }
}

fn text(key: &[u8]) -> String {
    String::from_utf8_lossy(key).into_owned()
}

/// Returns a description of each violated invariant.
pub fn violations(
    entries: &TransferHistoryState,
    outcomes: &BTreeMap<Gtid, TransactionStatus>,
    databases: &[BankContents; 2],
) -> Vec<String> {
    let mut found = Vec::new();
    check_responses(entries, outcomes, &mut found);
    check_effects(entries, outcomes, databases, &mut found);
    for (service, database) in (1..).zip(databases) {
        if database.prepared_count > 0 {
            found.push(format!(
                "service {service} still holds {} prepared branches (T8)",
                database.prepared_count
            ));
        }
    }
    let total: u64 = databases
        .iter()
        .flat_map(|database| database.balances.values())
        .sum();
    let opening = 2 * ACCOUNT_COUNT as u64 * OPENING_BALANCE;
    if total != opening {
        found.push(format!("the total balance is {total} instead of {opening}"));
    }
    found
}

pub fn is_committed(status: Option<&TransactionStatus>) -> bool {
    matches!(status, Some(TransactionStatus::Committed { .. }))
}

/// Checks that every response agrees with the outcome in the log (T6, T7).
fn check_responses(
    entries: &TransferHistoryState,
    outcomes: &BTreeMap<Gtid, TransactionStatus>,
    found: &mut Vec<String>,
) {
    let mut check = |gtid: &str, verdict: Verdict, status: Option<&TransactionStatus>, receiver: &str| {
        let holds = match verdict {
            Verdict::Committed => is_committed(status),
            Verdict::Aborted => matches!(status, Some(TransactionStatus::Aborted(_))),
            Verdict::Rejected => !is_committed(status),
            // The library returns this only if there is a bug.
            Verdict::Unspecified => false,
        };
        if !holds {
            found.push(format!(
                "{receiver} of {gtid} received {verdict:?}, but the outcome table has {status:?}"
            ));
        }
    };
    for (gtid, attempt) in &entries.attempts {
        if let Some(verdict) = attempt.reported {
            check(&gtid.to_string(), verdict, outcomes.get(gtid), "the initiator");
        }
    }
    for (gtid, verdict) in &entries.replies {
        let status = gtid.parse().ok().and_then(|gtid: Gtid| outcomes.get(&gtid));
        check(gtid, *verdict, status, "the caller");
    }
}

/// Checks that the databases hold exactly the committed transfers, each once (T2) and in both services (T4).
fn check_effects(
    entries: &TransferHistoryState,
    outcomes: &BTreeMap<Gtid, TransactionStatus>,
    databases: &[BankContents; 2],
    found: &mut Vec<String>,
) {
    let mut wanted = [BankContents::opening(), BankContents::opening()];
    for (gtid, attempt) in &entries.attempts {
        if !is_committed(outcomes.get(gtid)) {
            continue;
        }
        let TransferAttempt {
            transfer,
            service,
            account,
            amount,
            ..
        } = attempt;
        for (number, database) in (1..).zip(&mut wanted) {
            let amount = if number == *service { -amount } else { *amount };
            if database.transfers.insert(transfer.clone(), amount).is_some() {
                found.push(format!(
                    "{transfer} was committed twice, the second time as {gtid} (T2)"
                ));
            }
            let balance = database.balances.entry(account.clone()).or_default();
            *balance = balance.wrapping_add_signed(amount);
        }
    }
    for (service, (wanted, database)) in (1..).zip(wanted.iter().zip(databases)) {
        if wanted.transfers != database.transfers {
            found.push(format!(
                "service {service} holds the transfers {:?}, but these were committed: {:?}",
                database.transfers, wanted.transfers
            ));
        }
        if wanted.balances != database.balances {
            found.push(format!(
                "service {service} has the balances {:?} instead of {:?}",
                database.balances, wanted.balances
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod::{AbortCause, AbortKind, UnixMillis};

    fn gtid(number: u8) -> Gtid {
        Gtid::new(UnixMillis(1), [number; 10])
    }

    /// Returns a consistent final state with one committed transfer.
    fn consistent_state() -> (
        TransferHistoryState,
        BTreeMap<Gtid, TransactionStatus>,
        [BankContents; 2],
    ) {
        let mut entries = TransferHistoryState::default();
        let attempt = TransferAttempt {
            transfer: "t".to_owned(),
            service: 1,
            account: account(0),
            amount: 10,
            is_shared: false,
            reported: Some(Verdict::Committed),
            was_in_doubt: false,
        };
        entries.attempts.insert(gtid(1), attempt);
        entries.replies.push((gtid(1).to_string(), Verdict::Committed));
        let status = TransactionStatus::Committed {
            branches: Vec::new(),
            read_only_count: 0,
        };
        let databases = [-10, 10].map(|amount| {
            let mut database = BankContents::opening();
            database
                .balances
                .insert(account(0), OPENING_BALANCE.wrapping_add_signed(amount));
            database.transfers.insert("t".to_owned(), amount);
            database
        });
        (entries, [(gtid(1), status)].into(), databases)
    }

    #[test]
    fn consistent_state_has_no_violations() {
        let (entries, outcomes, databases) = consistent_state();
        assert_eq!(violations(&entries, &outcomes, &databases), Vec::<String>::new());
    }

    #[test]
    fn every_kind_of_violation_is_detected() {
        let aborted = TransactionStatus::Aborted(AbortCause::new(AbortKind::Deadline, ""));
        let (entries, _, databases) = consistent_state();
        let found = violations(&entries, &[(gtid(1), aborted)].into(), &databases);
        assert!(
            found.iter().any(|text| text.contains("the initiator of")),
            "{found:?}"
        );
        assert!(
            found.iter().any(|text| text.contains("the caller of")),
            "{found:?}"
        );
        assert!(
            found.iter().any(|text| text.contains("holds the transfers")),
            "{found:?}"
        );

        let (entries, outcomes, mut databases) = consistent_state();
        databases[1].transfers.clear();
        let found = violations(&entries, &outcomes, &databases);
        assert!(
            found[0].starts_with("service 2 holds the transfers {}"),
            "{found:?}"
        );

        let (entries, outcomes, mut databases) = consistent_state();
        databases[0].balances.insert(account(1), 0);
        let found = violations(&entries, &outcomes, &databases);
        assert!(found[0].starts_with("service 1 has the balances"), "{found:?}");
        assert!(
            found[1].starts_with("the total balance is 9000 instead"),
            "{found:?}"
        );

        let (entries, outcomes, mut databases) = consistent_state();
        databases[0].prepared_count = 1;
        let found = violations(&entries, &outcomes, &databases);
        assert_eq!(found, ["service 1 still holds 1 prepared branches (T8)"]);

        let (mut entries, mut outcomes, databases) = consistent_state();
        entries
            .attempts
            .insert(gtid(2), entries.attempts[&gtid(1)].clone());
        outcomes.insert(gtid(2), outcomes[&gtid(1)].clone());
        let found = violations(&entries, &outcomes, &databases);
        assert!(found[0].contains("committed twice"), "{found:?}");
    }
}
