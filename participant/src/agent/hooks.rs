//! The agent's part in a callee's after-commit hooks (T27). The SDK keeps the hooks and a ticket that names their branches,
//! so any agent of the service can report the outcome.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use synod_proto::codec;
use synod_proto::ids::{BranchId, ResourceId};
use synod_proto::session::Outcome;

use super::failure::FailureReply;
use super::reply::{Reply, ResolvedOutcome, millis};
use super::service::Service;
use crate::session::HookFailure;
use crate::transaction::Scope;

/// After this time, `await_commit` replies without an outcome, so that an SDK can detect a silent agent.
const AWAIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the reply to the `end` of a callee that has hooks and has prepared.
pub(super) fn issue_ticket(scope: &Scope) -> Reply {
    Reply::Ticket {
        ticket: STANDARD_NO_PAD.encode(codec::encode(&scope.committable_branches())),
        timeout_ms: millis(scope.hook_timeout()),
    }
}

/// Serves `await_commit`.
pub(super) async fn await_commit(service: &Service, ticket: &str) -> Result<Reply, FailureReply> {
    let branches = read_ticket(ticket)
        .ok_or_else(|| FailureReply::invalid("the ticket is not one from the reply to `end`"))?;
    let session = service.participant()?.session();
    if let Some((_, resource)) = branches
        .iter()
        .find(|(_, resource)| session.attached_cluster_id(*resource).is_none())
    {
        return Err(FailureReply::retry(format!(
            "this agent has not attached the ticket's database {resource}"
        )));
    }
    let outcome = match session.await_branch_outcome(&branches, AWAIT_TIMEOUT).await {
        Some(Outcome::Committed) => ResolvedOutcome::Committed,
        Some(Outcome::Aborted) => ResolvedOutcome::Aborted,
        None => return Ok(Reply::Empty {}),
    };
    Ok(Reply::Resolved { outcome })
}

/// Serves `hook_failed`.
pub(super) fn count_failure(service: &Service, has_expired: bool) -> Result<Reply, FailureReply> {
    let failure = if has_expired {
        HookFailure::Expired
    } else {
        HookFailure::Failed
    };
    service
        .participant()?
        .session()
        .recorder()
        .count_hook_failure(failure);
    Ok(Reply::Empty {})
}

fn read_ticket(ticket: &str) -> Option<Vec<(BranchId, ResourceId)>> {
    let branches: Vec<_> = codec::decode(&STANDARD_NO_PAD.decode(ticket).ok()?).ok()?;
    (!branches.is_empty()).then_some(branches)
}
