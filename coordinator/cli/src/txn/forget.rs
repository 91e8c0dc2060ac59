//! `synod txn forget`: settles all deliveries to a permanently lost database, or only a database's
//! heuristic hazards.

use super::in_doubt::collect;
use super::{BranchArg, decide};
use crate::client::{self, Endpoints, OperatorArgs};
use crate::exit::{CliError, ExitKind};
use crate::output::{join, show};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::json;
use std::collections::BTreeSet;
use synod_coordinator::stderr;
use synod_proto::ids::{CallId, ExecutionId, Gtid};
use synod_proto::session::{CompletionStatus, Decision, InDoubtState};
use synod_proto::v1;
use synod_proto::v1::resolve_request::Action;

/// Number of branches settled concurrently. Each waits for a quorum to sync, and there may be a million.
const CONCURRENCY: usize = 64;

/// Returns the committed branches that a database has not acknowledged.
async fn unacknowledged(
    database: &str,
    only_hazards: bool,
    endpoints: &Endpoints,
) -> Result<Vec<(Gtid, CallId, ExecutionId)>, CliError> {
    let (listed, _) = collect(None, usize::MAX, endpoints).await?;
    let (mut unacknowledged, mut ids) = (Vec::new(), BTreeSet::new());
    for one in listed.rows {
        let InDoubtState::Unfinished { branches, .. } = one.state else {
            continue;
        };
        for branch in branches {
            let id = branch.resource.id.to_string();
            if id == database || branch.resource.name.to_string() == database {
                if !only_hazards || matches!(branch.completion, CompletionStatus::Hazard(_)) {
                    unacknowledged.extend(branch.id.map(|(call, execution)| (one.gtid, call, execution)));
                }
                ids.insert(id);
            }
        }
    }
    if ids.len() > 1 {
        let text = format!(
            "several databases are named `{database}`; specify one of the ids {}",
            join(ids.into_iter())
        );
        return Err(CliError::new(ExitKind::Usage, text));
    }
    Ok(unacknowledged)
}

/// Settles the deliveries to the database, with one log entry each. Without `is_confirmed`, only counts them.
pub(super) fn run(
    database: &str,
    only_hazards: bool,
    is_confirmed: bool,
    operator: &OperatorArgs,
) -> Result<ExitKind, CliError> {
    operator.author()?;
    let count = client::block_on(async {
        let unacknowledged = unacknowledged(database, only_hazards, &operator.client.endpoints).await?;
        let count = unacknowledged.len();
        let settled = stream::iter(unacknowledged).map(|(gtid, call, execution)| async move {
            let settle = Action::Settle(v1::SettleBranch {
                call: call.0,
                execution: execution.0,
            });
            if decide(gtid, settle, operator).await? != Decision::Done {
                // The branch acknowledged in the meantime.
                let branch = BranchArg::from(Some((call, execution)));
                stderr::write_line(&format!("synod: {gtid} no longer waits for branch {branch}"));
            }
            Ok::<(), CliError>(())
        });
        if is_confirmed {
            settled.buffer_unordered(CONCURRENCY).try_collect::<()>().await?;
        }
        Ok(count)
    })?;
    let found = json!({ "database": database, "count": count, "forgotten": is_confirmed });
    let text = match is_confirmed {
        true => format!("{database}: {count} deliveries settled\n"),
        false if only_hazards => format!("{database}: {count} deliveries are hazards; --yes settles them\n"),
        false => format!(
            "{database}: {count} commits are waiting for this database; --yes settles them, and it is \
             never notified of them\n"
        ),
    };
    show(operator.client.json, &found, &text)?;
    Ok(if is_confirmed {
        ExitKind::Success
    } else {
        ExitKind::Failed
    })
}
