//! `synod restore check` and `synod restore release`: lost outcomes, and what databases know of them.

use crate::client::{self, Asked, Endpoints, How};
use crate::databases::{Named, Names};
use crate::exit::{Exit, Failure};
use crate::output::{age, join, now_unix_ms, table};
use crate::txn::{collect_in_doubt, decide};
use serde::Serialize;
use serde_json::json;
use synod_coordinator::stderr;
use synod_coordinator_core::machine::outcomes;
use synod_proto::ids::Gtid;
use synod_proto::session::{Decision, InDoubt, InDoubtState, InquiringBranch, OpenRestore};
use synod_proto::v1;
use synod_proto::v1::resolve_request::Action;

/// A transaction that a database waits for, and whose outcome is lost.
#[derive(Serialize)]
struct Lost {
    gtid: Gtid,
    began_at_unix_ms: u64,
    /// Where its branches wait.
    prepared: Vec<Named>,
    /// Where they have committed.
    committed: Vec<Named>,
    /// A branch waits whose call has not committed.
    #[serde(skip)]
    is_unfinished: bool,
}

impl Lost {
    /// `None` where the restore has lost nothing of the transaction.
    fn of(one: InDoubt, restore: &OpenRestore) -> Option<Self> {
        let (from, up_to) = (restore.from, restore.up_to);
        let may_be_lost = outcomes::Lost { from, up_to }.may_hold(one.gtid);
        let InDoubtState::Undecided {
            branches, committed, ..
        } = one.state
        else {
            return None;
        };
        let is_open = |branch: &InquiringBranch| !committed.iter().any(|done| done.call == branch.call);
        let is_unfinished = branches.iter().any(is_open);
        let databases = |branches: Vec<InquiringBranch>| {
            let mut databases: Vec<Named> = branches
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

    /// It has committed in one database, and waits in another.
    fn is_proven(&self) -> bool {
        self.is_unfinished && !self.committed.is_empty()
    }
}

#[derive(Serialize)]
struct Unheard {
    #[serde(flatten)]
    database: Named,
    connected: bool,
}

/// What can be known of a restore's lost outcomes now.
struct Found {
    lost: Vec<Lost>,
    unheard: Vec<Unheard>,
    /// How many inquiries of branches the leader had no room to remember.
    dropped_count: u64,
}

async fn find(endpoints: &Endpoints) -> Result<Found, Failure> {
    let (listed, last_page) = collect_in_doubt(None, usize::MAX, endpoints).await?;
    let Some(restore) = last_page.restore else {
        let text = "no restore is under way, so no transaction is held back";
        return Err(Failure::new(Exit::Failed, text));
    };
    let transactions = listed.rows.into_iter();
    let lost = transactions.filter_map(|one| Lost::of(one, &restore)).collect();
    let unheard = restore.unheard.into_iter().map(|one| Unheard {
        database: one.database.into(),
        connected: one.is_connected,
    });
    Ok(Found {
        lost,
        unheard: unheard.collect(),
        dropped_count: last_page.inquiries_dropped_count,
    })
}

pub(super) fn run(asked: &Asked) -> Result<Exit, Failure> {
    let found = client::block_on(find(&asked.endpoints))?;
    let json = json!({
        "transactions": found.lost,
        "unheard": found.unheard,
        "inquiries_dropped_count": found.dropped_count,
    });
    asked.show(&json, &people(&found.lost, now_unix_ms()))?;
    if !asked.json {
        for line in advice(&found.lost).into_iter().chain(missing(&found)) {
            stderr::say(&format!("synod: {line}"));
        }
    }
    Ok(Exit::Success)
}

fn people(lost: &[Lost], now_unix_ms: u64) -> String {
    let all = lost
        .iter()
        .flat_map(|one| one.prepared.iter().chain(&one.committed));
    let names = Names::of(all);
    let list = |databases: &[Named]| match databases {
        [] => "-".to_owned(),
        _ => join(databases.iter().map(|one| names.of_one(one))),
    };
    let row = |one: &Lost| {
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

/// What is not known, and may be proof of a commit.
fn missing(found: &Found) -> Vec<String> {
    let names = Names::of(found.unheard.iter().map(|one| &one.database));
    let unheard = |connected: bool| {
        let unheard = found.unheard.iter().filter(|one| one.connected == connected);
        let names = join(unheard.map(|one| names.of_one(&one.database)));
        Some(names).filter(|names| !names.is_empty())
    };
    let mut lines = Vec::new();
    if let Some(names) = unheard(false) {
        lines.push(format!(
            "no service serves these databases now, so what they wait for and what they know is missing: {names}"
        ));
    }
    if let Some(names) = unheard(true) {
        lines.push(format!(
            "not heard yet, or served with an older library that does not answer: {names}"
        ));
    }
    if found.dropped_count > 0 {
        lines.push(
            "since this leader began, transactions have waited that it had no room to remember: settle these, and have another replica lead (`synod \
             member lead`), which then hears of the others"
                .to_owned(),
        );
    }
    lines
}

/// What to do about it.
fn advice(lost: &[Lost]) -> Vec<String> {
    let proven_count = lost.iter().filter(|one| one.is_proven()).count();
    let open_count = lost.iter().filter(|one| one.committed.is_empty()).count();
    let mut lines = Vec::new();
    if proven_count > 0 {
        lines.push(format!(
            "{proven_count} have committed in one database and wait in another: `synod restore release` commits them, or now `synod txn \
             resolve GTID --commit`"
        ));
    }
    if open_count > 0 {
        lines.push(format!(
            "of {open_count} no database has proof that they have committed, which a PostgreSQL without `write_proofs` never has: look whether \
             their other changes are there, then `synod txn resolve GTID --commit` or `--abort`; `synod restore release` aborts what is left"
        ));
    }
    lines
}

/// First commits what one database has committed: the end of a restore aborts all that has no outcome.
pub(super) fn release(how: &How, yes: bool) -> Result<Exit, Failure> {
    let count = client::block_on(async {
        let found = find(&how.asked.endpoints).await?;
        let missing = missing(&found);
        if !yes && !missing.is_empty() {
            let text = format!(
                "what one database has committed may be aborted in another ({}). `--yes` does it all the same",
                missing.join("; ")
            );
            return Err(Failure::new(Exit::Failed, text));
        }
        let mut count = 0;
        for one in found.lost.iter().filter(|one| one.is_proven()) {
            let decision = decide(one.gtid, Action::Commit(v1::Empty {}), how).await?;
            count += usize::from(decision == Decision::Committed);
        }
        let request = v1::EndRestoreRequest {
            author: how.signed.author.clone(),
            reason: how.signed.reason.clone(),
        };
        client::at_leader(&how.asked.endpoints, async |client| {
            client.coordinator.end_restore(request.clone()).await
        })
        .await?;
        Ok(count)
    })?;
    let text = format!(
        "nothing is held back any more; {count} transactions were committed, since one of their databases had\n"
    );
    how.asked.show(&json!({ "committed_count": count }), &text)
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

    fn lost(began_at: u64, branches: &[InquiringBranch], committed: &[InquiringBranch]) -> Option<Lost> {
        let restore = OpenRestore {
            from: UnixMillis(1_000),
            up_to: Some(UnixMillis(2_000)),
            unheard: Vec::new(),
        };
        let one = InDoubt {
            gtid: Gtid::new(UnixMillis(began_at), [1; 10]),
            state: InDoubtState::Undecided {
                inquired_since: UnixMillis(5_000),
                deadline: UnixMillis(1_500),
                branches: branches.to_vec(),
                committed: committed.to_vec(),
            },
        };
        Lost::of(one, &restore)
    }

    #[test]
    fn what_a_database_has_committed_is_told_from_what_none_knows() {
        let waits = [branch(1, 1, 1)];
        let proven = lost(1_000, &waits, &[branch(2, 2, 2)]).expect("lost");
        let repeated = lost(1_000, &waits, &[branch(1, 2, 1)]).expect("lost");
        let unknown = lost(1_999, &waits, &[]).expect("lost");
        assert!(proven.is_proven() && !repeated.is_proven() && !unknown.is_proven());
        assert!(lost(2_000, &waits, &[]).is_none(), "it began behind the restore");
        let all = [proven, unknown];
        let text = people(&all, 61_000);
        let rows: Vec<_> = text
            .lines()
            .map(|line| line.split_whitespace().collect::<Vec<_>>())
            .collect();
        assert_eq!(rows[1][rows[1].len() - 2..], ["orders", "stock"], "{text}");
        assert_eq!(rows[2][rows[2].len() - 2..], ["orders", "-"], "{text}");
        let lines = advice(&all);
        assert!(
            lines.len() == 2 && lines[0].starts_with("1 have committed"),
            "{lines:?}"
        );
        let found = Found {
            lost: all.into(),
            unheard: vec![Unheard {
                database: database(2).into(),
                connected: false,
            }],
            dropped_count: 1,
        };
        let lines = missing(&found);
        assert!(lines.len() == 2 && lines[0].ends_with(": stock"), "{lines:?}");
    }
}
