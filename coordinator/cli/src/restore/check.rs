//! `synod restore check` and `synod restore release`: recover outcomes lost in a restore from the databases'
//! proofs of commit.

use crate::client::{self, ClientArgs, Endpoints, OperatorArgs};
use crate::databases::{DatabaseLabel, DatabaseNames};
use crate::exit::{CliError, ExitKind};
use crate::output::{age, join, now_unix_ms, table};
use crate::txn::{collect_in_doubt, decide};
use serde::Serialize;
use serde_json::json;
use synod_coordinator::stderr;
use synod_coordinator_core::state_machine::outcomes;
use synod_proto::ids::Gtid;
use synod_proto::session::{Decision, InDoubtState, InDoubtTransaction, InquiringBranch, PendingRestore};
use synod_proto::v1;
use synod_proto::v1::resolve_request::Action;

/// An in-doubt transaction whose outcome was lost in the restore.
#[derive(Serialize)]
struct LostTransaction {
    gtid: Gtid,
    began_at_unix_ms: u64,
    /// Databases with a prepared branch.
    prepared: Vec<DatabaseLabel>,
    /// Databases with a committed branch.
    committed: Vec<DatabaseLabel>,
    /// Whether a branch is prepared for a call that has no committed branch.
    #[serde(skip)]
    is_unfinished: bool,
}

impl LostTransaction {
    /// Returns `None` if the restore cannot have lost the transaction's outcome.
    fn of(one: InDoubtTransaction, restore: &PendingRestore) -> Option<Self> {
        let (from, up_to) = (restore.from, restore.up_to);
        let may_be_lost = outcomes::LostRange { from, up_to }.contains(one.gtid);
        let InDoubtState::Undecided {
            branches, committed, ..
        } = one.state
        else {
            return None;
        };
        let is_open = |branch: &InquiringBranch| !committed.iter().any(|done| done.call == branch.call);
        let is_unfinished = branches.iter().any(is_open);
        let databases = |branches: Vec<InquiringBranch>| {
            let mut databases: Vec<DatabaseLabel> = branches
                .into_iter()
                .map(|branch| branch.resource.into())
                .collect();
            databases.sort();
            databases.dedup();
            databases
        };
        may_be_lost.then(|| Self {
            gtid: one.gtid,
            began_at_unix_ms: one.gtid.began_at().0,
            prepared: databases(branches),
            committed: databases(committed),
            is_unfinished,
        })
    }

    /// Returns whether the transaction has committed in one database and is still prepared in another.
    fn is_proven(&self) -> bool {
        self.is_unfinished && !self.committed.is_empty()
    }
}

#[derive(Serialize)]
struct UnreportedDatabaseRow {
    #[serde(flatten)]
    database: DatabaseLabel,
    connected: bool,
}

/// The currently available information about a restore's lost outcomes.
struct RestoreReport {
    lost: Vec<LostTransaction>,
    unreported: Vec<UnreportedDatabaseRow>,
    /// Number of branch inquiries that the leader dropped for lack of capacity.
    dropped_count: u64,
}

async fn find(endpoints: &Endpoints) -> Result<RestoreReport, CliError> {
    let (listed, last_page) = collect_in_doubt(None, usize::MAX, endpoints).await?;
    let Some(restore) = last_page.restore else {
        let text = "no restore is in progress, so no transaction is held back";
        return Err(CliError::new(ExitKind::Failed, text));
    };
    let transactions = listed.rows.into_iter();
    let lost = transactions
        .filter_map(|one| LostTransaction::of(one, &restore))
        .collect();
    let unreported = restore.unreported.into_iter().map(|one| UnreportedDatabaseRow {
        database: one.database.into(),
        connected: one.is_connected,
    });
    Ok(RestoreReport {
        lost,
        unreported: unreported.collect(),
        dropped_count: last_page.inquiries_dropped_count,
    })
}

pub(super) fn run(client_args: &ClientArgs) -> Result<ExitKind, CliError> {
    let found = client::block_on(find(&client_args.endpoints))?;
    let json = json!({
        "transactions": found.lost,
        "unreported": found.unreported,
        "inquiries_dropped_count": found.dropped_count,
    });
    client_args.show(&json, &render_text(&found.lost, now_unix_ms()))?;
    if !client_args.json {
        for line in advice(&found.lost).into_iter().chain(missing(&found)) {
            stderr::write_line(&format!("synod: {line}"));
        }
    }
    Ok(ExitKind::Success)
}

fn render_text(lost: &[LostTransaction], now_unix_ms: u64) -> String {
    let all = lost
        .iter()
        .flat_map(|one| one.prepared.iter().chain(&one.committed));
    let names = DatabaseNames::of(all);
    let list = |databases: &[DatabaseLabel]| match databases {
        [] => "-".to_owned(),
        _ => join(databases.iter().map(|one| names.label(one))),
    };
    let row = |one: &LostTransaction| {
        vec![
            one.gtid.to_string(),
            age(now_unix_ms, one.began_at_unix_ms),
            list(&one.prepared),
            list(&one.committed),
        ]
    };
    let header = ["GTID", "BEGAN", "PREPARED IN", "COMMITTED IN"];
    table(&header, lost.iter().map(row))
}

/// Describes the missing information that could contain a proof of commit.
fn missing(found: &RestoreReport) -> Vec<String> {
    let names = DatabaseNames::of(found.unreported.iter().map(|one| &one.database));
    let unreported = |connected: bool| {
        let unreported = found.unreported.iter().filter(|one| one.connected == connected);
        let names = join(unreported.map(|one| names.label(&one.database)));
        Some(names).filter(|names| !names.is_empty())
    };
    let mut lines = Vec::new();
    if let Some(names) = unreported(false) {
        lines.push(format!(
            "no service is connected for these databases, so their prepared branches and proofs of \
             commit are missing: {names}"
        ));
    }
    if let Some(names) = unreported(true) {
        lines.push(format!(
            "these databases have not responded yet, or use an older library that does not respond: \
             {names}"
        ));
    }
    if found.dropped_count > 0 {
        lines.push(
            "this leader has dropped inquiries for lack of capacity: resolve the listed transactions, \
             then transfer leadership (`synod member lead`) so that the new leader learns of the rest"
                .to_owned(),
        );
    }
    lines
}

/// Returns the suggested next steps for the operator.
fn advice(lost: &[LostTransaction]) -> Vec<String> {
    let proven_count = lost.iter().filter(|one| one.is_proven()).count();
    let open_count = lost.iter().filter(|one| one.committed.is_empty()).count();
    let mut lines = Vec::new();
    if proven_count > 0 {
        lines.push(format!(
            "{proven_count} have committed in one database and are prepared in another: `synod restore \
             release` commits them, or run `synod txn resolve GTID --commit` now"
        ));
    }
    if open_count > 0 {
        lines.push(format!(
            "{open_count} have no proof of commit in any database: check whether their other changes were \
             committed, then run `synod txn resolve GTID --commit` or `--abort`; `synod restore release` aborts the rest"
        ));
        lines.push(
            "start every service before you abort one: a database that was first attached after the backup is \
             unknown until its service connects, so it is not reported as missing"
                .to_owned(),
        );
        lines.push(
            "never commit one that began after the restored cluster's start: its work may have been repeated"
                .to_owned(),
        );
    }
    lines
}

/// Finishes the restore. Proven commits are decided first, since finishing a restore aborts every undecided
/// transaction.
pub(super) fn release(operator: &OperatorArgs, yes: bool) -> Result<ExitKind, CliError> {
    let author = operator.author()?;
    let count = client::block_on(async {
        let found = find(&operator.client.endpoints).await?;
        let missing = missing(&found);
        if !yes && !missing.is_empty() {
            let text = format!(
                "a transaction committed in one database may be aborted in another ({}); pass `--yes` \
                 to proceed anyway",
                missing.join("; ")
            );
            return Err(CliError::new(ExitKind::Failed, text));
        }
        let mut count = 0;
        for one in found.lost.iter().filter(|one| one.is_proven()) {
            let decision = decide(one.gtid, Action::Commit(v1::Empty {}), operator).await?;
            count += usize::from(decision == Decision::Committed);
        }
        let request = v1::EndRestoreRequest {
            author,
            reason: operator.audit.reason.clone(),
        };
        client::call_leader(&operator.client.endpoints, async |client| {
            client.admin.end_restore(request.clone()).await
        })
        .await?;
        Ok(count)
    })?;
    let text = format!(
        "the restore is finished; {count} transactions were committed because one of their databases \
         had committed\n"
    );
    operator.client.show(&json!({ "committed_count": count }), &text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_proto::database::{Database, DatabaseName};
    use synod_proto::ids::{CallId, ExecutionId, ResourceId, UnixMillis};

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

    fn lost(
        began_at: u64,
        branches: &[InquiringBranch],
        committed: &[InquiringBranch],
    ) -> Option<LostTransaction> {
        let restore = PendingRestore {
            from: UnixMillis(1_000),
            up_to: Some(UnixMillis(2_000)),
            unreported: Vec::new(),
        };
        let one = InDoubtTransaction {
            gtid: Gtid::new(UnixMillis(began_at), [1; 10]),
            state: InDoubtState::Undecided {
                inquired_since: UnixMillis(5_000),
                deadline: UnixMillis(1_500),
                branches: branches.to_vec(),
                committed: committed.to_vec(),
            },
        };
        LostTransaction::of(one, &restore)
    }

    #[test]
    fn proven_commits_are_distinguished_from_unknown_outcomes() {
        let waits = [branch(1, 1, 1)];
        let proven = lost(1_000, &waits, &[branch(2, 2, 2)]).expect("lost");
        let repeated = lost(1_000, &waits, &[branch(1, 2, 1)]).expect("lost");
        let unknown = lost(1_999, &waits, &[]).expect("lost");
        assert!(proven.is_proven() && !repeated.is_proven() && !unknown.is_proven());
        assert!(lost(2_000, &waits, &[]).is_none(), "it began after the restore");
        let all = [proven, unknown];
        let text = render_text(&all, 61_000);
        let rows: Vec<_> = text
            .lines()
            .map(|line| line.split_whitespace().collect::<Vec<_>>())
            .collect();
        assert_eq!(rows[1][rows[1].len() - 2..], ["orders", "stock"], "{text}");
        assert_eq!(rows[2][rows[2].len() - 2..], ["orders", "-"], "{text}");
        let lines = advice(&all);
        assert!(
            lines.len() == 4 && lines[0].starts_with("1 have committed"),
            "{lines:?}"
        );
        let found = RestoreReport {
            lost: all.into(),
            unreported: vec![UnreportedDatabaseRow {
                database: database(2).into(),
                connected: false,
            }],
            dropped_count: 1,
        };
        let lines = missing(&found);
        assert!(lines.len() == 2 && lines[0].ends_with(": stock"), "{lines:?}");
    }
}
