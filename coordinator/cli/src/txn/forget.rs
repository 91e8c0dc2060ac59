//! `synod txn forget`: settles all deliveries to a database that will never return.

use super::in_doubt::collect;
use super::{BranchName, decide};
use crate::client::{self, Endpoints, How};
use crate::exit::{Exit, Failure};
use crate::output::{join, show};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::json;
use std::collections::BTreeSet;
use synod_coordinator::stderr;
use synod_proto::ids::{CallId, ExecutionId, Gtid};
use synod_proto::session::{Decision, InDoubtState};
use synod_proto::v1;
use synod_proto::v1::resolve_request::Action;

/// How many branches are settled at the same time: each waits for the disks of a quorum, and there may be a million.
const AT_ONCE_COUNT: usize = 64;

/// The branches of commits that a database has not acknowledged.
async fn owed(database: &str, endpoints: &Endpoints) -> Result<Vec<(Gtid, CallId, ExecutionId)>, Failure> {
    let (listed, _) = collect(None, usize::MAX, endpoints).await?;
    let (mut owed, mut ids) = (Vec::new(), BTreeSet::new());
    for one in listed.rows {
        let InDoubtState::Unfinished { branches, .. } = one.state else {
            continue;
        };
        for branch in branches {
            let id = branch.resource.id.to_string();
            if id == database || branch.resource.name.to_string() == database {
                owed.extend(branch.id.map(|(call, execution)| (one.gtid, call, execution)));
                ids.insert(id);
            }
        }
    }
    if ids.len() > 1 {
        let text = format!(
            "several databases are called `{database}`: name the id, one of {}",
            join(ids.into_iter())
        );
        return Err(Failure::new(Exit::Usage, text));
    }
    Ok(owed)
}

/// Settles each delivery to the database, each by its own entry of the log. Without `is_sure`, only counts them.
pub(super) fn run(database: &str, is_sure: bool, how: &How) -> Result<Exit, Failure> {
    let count = client::block_on(async {
        let owed = owed(database, &how.asked.endpoints).await?;
        let count = owed.len();
        let settled = stream::iter(owed).map(|(gtid, call, execution)| async move {
            let settle = Action::Settle(v1::SettleBranch {
                call: call.0,
                execution: execution.0,
            });
            if decide(gtid, settle, how).await? != Decision::Done {
                // It has acknowledged after all.
                let branch = BranchName::from(Some((call, execution)));
                stderr::say(&format!("synod: {gtid} no longer waits for branch {branch}"));
            }
            Ok::<(), Failure>(())
        });
        if is_sure {
            settled
                .buffer_unordered(AT_ONCE_COUNT)
                .try_collect::<()>()
                .await?;
        }
        Ok(count)
    })?;
    let found = json!({ "database": database, "count": count, "forgotten": is_sure });
    let text = match is_sure {
        true => format!("{database}: {count} deliveries are taken as settled\n"),
        false => format!(
            "{database}: {count} commits wait for this database: --yes settles them, and it is never told of them\n"
        ),
    };
    show(how.asked.json, &found, &text)?;
    Ok(if is_sure { Exit::Success } else { Exit::Failed })
}
