//! `synod restore check`: shows what waits for an operator, with the databases' proofs of commit.

use super::report::{LossRow, RecordedOutcome, ReleaseAction, RestoreReport, WaitingTransaction};
use crate::client::{self, ClientArgs};
use crate::databases::{DatabaseLabel, DatabaseNames};
use crate::exit::{CliError, ExitKind};
use crate::output::{age, join, now_unix_ms, table};
use jiff::Timestamp;
use serde_json::json;
use synod_coordinator::stderr;

pub(super) fn run(client_args: &ClientArgs) -> Result<ExitKind, CliError> {
    let report = client::block_on(RestoreReport::fetch(&client_args.endpoints))?;
    let text = render_losses(&report.losses) + &render_transactions(&report.transactions, now_unix_ms());
    client_args.show(&json!(report), &text)?;
    if !client_args.json {
        for line in advice(&report).into_iter().chain(report.missing()) {
            stderr::write_line(&format!("synod: {line}"));
        }
    }
    Ok(ExitKind::Success)
}

pub(super) fn render_losses(losses: &[LossRow]) -> String {
    if losses.is_empty() {
        return String::new();
    }
    let names = DatabaseNames::of(losses.iter().map(|loss| &loss.database));
    let time = |unix_ms: u64| match Timestamp::from_millisecond(unix_ms.cast_signed()) {
        Ok(time) if unix_ms > 0 => format!("{time:.3}"),
        _ => "unknown".to_owned(),
    };
    let row = |loss: &LossRow| {
        vec![
            names.label(&loss.database),
            time(loss.from_unix_ms),
            time(loss.up_to_unix_ms),
        ]
    };
    table(
        &["DATABASE", "LOST COMMITS FROM", "UP TO"],
        losses.iter().map(row),
    ) + "\n"
}

fn render_transactions(transactions: &[WaitingTransaction], now_unix_ms: u64) -> String {
    let all = transactions.iter();
    let names = DatabaseNames::of(
        all.flat_map(|one| [&one.prepared, &one.open_steps, &one.committed])
            .flatten(),
    );
    let list = |databases: &[DatabaseLabel]| match databases {
        [] => "-".to_owned(),
        _ => join(databases.iter().map(|one| names.label(one))),
    };
    let row = |one: &WaitingTransaction| {
        let outcome = match one.outcome {
            RecordedOutcome::Lost => "lost",
            RecordedOutcome::Undecided => "undecided",
            RecordedOutcome::Committed => "committed",
            RecordedOutcome::Expired => "expired",
        };
        let committed = match one.outcome {
            RecordedOutcome::Expired if one.committed.is_empty() => "marker may be pruned".to_owned(),
            _ => list(&one.committed),
        };
        let on_release = match one.on_release {
            ReleaseAction::Commit => "commit",
            ReleaseAction::Abort => "abort",
            ReleaseAction::None => "-",
        };
        vec![
            one.gtid.to_string(),
            age(now_unix_ms, one.began_at_unix_ms),
            list(&one.prepared),
            committed,
            list(&one.open_steps),
            outcome.to_owned(),
            on_release.to_owned(),
        ]
    };
    let header = [
        "GTID",
        "BEGAN",
        "PREPARED IN",
        "COMMITTED IN",
        "OPEN STEPS IN",
        "OUTCOME",
        "ON RELEASE",
    ];
    table(&header, transactions.iter().map(row))
}

/// Returns the suggested next steps for the operator.
fn advice(report: &RestoreReport) -> Vec<String> {
    let commit_count = report.with_action(ReleaseAction::Commit).count();
    let abort_count = report.with_action(ReleaseAction::Abort).count();
    let would_abort = |outcome| {
        report
            .with_action(ReleaseAction::Abort)
            .any(|one| one.outcome == outcome)
    };
    let mut lines = Vec::new();
    let mut advise = |applies: bool, line: &str| lines.extend(applies.then(|| line.to_owned()));
    advise(
        commit_count > 0,
        &format!(
            "{commit_count} have committed in one database, or have all their branches: `synod restore release` commits \
             them, or run `synod txn resolve GTID --commit` now"
        ),
    );
    advise(
        abort_count > 0,
        &format!(
            "{abort_count} have no proof of commit in any database: check whether their other changes were committed, then \
             run `synod txn resolve GTID --commit` or `--abort --yes`; `synod restore release --yes` aborts the rest"
        ),
    );
    advise(
        would_abort(RecordedOutcome::Committed),
        "a recorded commit without proof may have lost its other branches, so that a commit would apply only a part of it",
    );
    advise(
        would_abort(RecordedOutcome::Expired),
        "the other databases may have pruned the markers of an expired transaction, so only their data shows whether it \
         committed, unless `synod txn get GTID` finds it in the history",
    );
    advise(
        would_abort(RecordedOutcome::Lost),
        "start every service before you abort one: a database that was first attached after the backup is unknown until its \
         service connects, so it is not reported as missing",
    );
    advise(
        report.transactions.iter().any(|one| !one.open_steps.is_empty()),
        "an abort cancels a transaction's open steps; after a commit they are neither cancelled nor confirmed, so check them \
         at their provider",
    );
    advise(
        !report.losses.is_empty(),
        "a transaction that began and committed within a lost span is not listed, and other databases still have their part \
         of it; `synod txn list` shows recent commits",
    );
    lines
}

#[cfg(test)]
mod tests {
    use super::super::report::UnreportedDatabaseRow;
    use super::*;
    use synod_coordinator_core::state_machine::outcomes::LostRange;
    use synod_proto::database::{Database, DatabaseName};
    use synod_proto::ids::{CallId, ExecutionId, Gtid, ResourceId, UnixMillis};
    use synod_proto::loss::HeldOutcome;
    use synod_proto::session::{InDoubtState, InDoubtTransaction, InquiringBranch};

    fn database(number: u8) -> Database {
        Database {
            id: ResourceId([number; 16]),
            name: DatabaseName::new(["", "orders", "stock"][usize::from(number)]),
        }
    }

    fn branch(call: u64, execution: u64, number: u8) -> InquiringBranch {
        InquiringBranch {
            call: CallId(call),
            execution: ExecutionId(execution),
            resource: database(number),
        }
    }

    fn waiting(began_at: u64, state: InDoubtState) -> Option<WaitingTransaction> {
        let lost_range = LostRange {
            from: UnixMillis(1_000),
            up_to: Some(UnixMillis(2_000)),
        };
        let gtid = Gtid::new(UnixMillis(began_at), [1; 10]);
        WaitingTransaction::of(InDoubtTransaction { gtid, state }, Some(lost_range))
    }

    fn lost(began_at: u64, committed: &[InquiringBranch]) -> Option<WaitingTransaction> {
        let state = InDoubtState::Undecided {
            inquired_since: UnixMillis(5_000),
            deadline: UnixMillis(1_500),
            branches: vec![branch(1, 1, 1)],
            committed: committed.to_vec(),
        };
        waiting(began_at, state)
    }

    fn held(outcome: HeldOutcome, branches: &[InquiringBranch]) -> WaitingTransaction {
        let state = InDoubtState::Held {
            outcome,
            branches: branches.to_vec(),
            committed: Vec::new(),
        };
        waiting(500, state).expect("held")
    }

    /// Returns the cells after the gtid and the age.
    fn cells(transaction: WaitingTransaction) -> String {
        let text = render_transactions(&[transaction], 61_000);
        let row = text.lines().nth(1).expect("a row").split("  ").map(str::trim);
        Vec::from_iter(row.filter(|cell| !cell.is_empty()).skip(2)).join(" | ")
    }

    #[test]
    fn proven_commits_are_distinguished_from_unknown_outcomes() {
        let proven = lost(1_000, &[branch(2, 2, 2)]).expect("lost");
        assert_eq!(cells(proven), "orders | stock | - | lost | commit");
        let repeated = lost(1_000, &[branch(1, 2, 1)]).expect("lost");
        assert_eq!(cells(repeated), "orders | orders | - | lost | -");
        assert_eq!(
            cells(lost(1_999, &[]).expect("lost")),
            "orders | - | - | lost | abort"
        );
        assert!(lost(2_000, &[]).is_none(), "it began after the restore");
    }

    #[test] // Covers T34.
    fn recorded_commit_is_released_only_with_all_its_branches() {
        let committed = HeldOutcome::Committed { branch_count: 2 };
        let both = [branch(1, 1, 1), branch(2, 2, 2)];
        assert_eq!(
            cells(held(committed, &both)),
            "orders, stock | - | - | committed | commit"
        );
        assert_eq!(
            cells(held(committed, &both[1..])),
            "stock | - | - | committed | abort"
        );
        let placeholder = Gtid::new(UnixMillis(500), [1; 10]).placeholder_branch();
        let with_steps = [
            branch(2, 2, 2),
            branch(placeholder.call.0, placeholder.execution.0, 1),
        ];
        assert_eq!(
            cells(held(committed, &with_steps)),
            "stock | - | orders | committed | abort"
        );
        let expired = held(HeldOutcome::Expired, &both[1..]);
        assert_eq!(
            cells(expired),
            "stock | marker may be pruned | - | expired | abort"
        );
    }

    #[test]
    fn advice_names_what_is_missing() {
        let report = RestoreReport {
            losses: Vec::new(),
            transactions: [lost(1_000, &[branch(2, 2, 2)]), lost(1_999, &[])]
                .into_iter()
                .flatten()
                .collect(),
            unreported: vec![UnreportedDatabaseRow {
                database: database(2).into(),
                connected: false,
            }],
            inquiries_dropped_count: 1,
        };
        let lines = advice(&report);
        assert!(
            lines.len() == 3 && lines[0].starts_with("1 have committed"),
            "{lines:?}"
        );
        let lines = report.missing();
        assert!(lines.len() == 2 && lines[0].ends_with(": stock"), "{lines:?}");
    }
}
