//! The commit of an initiator's transaction, and the part of it that is left to the application.

use std::collections::BTreeMap;
use std::time::Duration;

use synod_proto::ids::{DECIDED_BY_DATABASE, Gtid};
use tokio::time::Instant;

use super::branch::ScopeBranch;
use super::one_phase::{self, PendingOnePhase};
use super::phase_two::Delegation;
use super::protocol::{AppError, Failure};
use super::reply::{Reply, ResolvedOutcome};
use super::service::Service;
use crate::transaction::{Committed, Transaction};

/// An SDK keeps its connections for this long after it has sent `end`.
const MAX_HOLD_TIME: Duration = Duration::from_millis(250);

/// A commit that a reply has left to the application, whose next request may give it back.
pub(super) enum PendingCommit {
    PhaseTwo(Committed, Vec<Delegation>),
    OnePhase(PendingOnePhase),
}

impl PendingCommit {
    /// Serves `finish`.
    pub(super) async fn finish(self, error: Option<AppError>) -> Result<Reply, Failure> {
        match self {
            Self::PhaseTwo(committed, delegations) => Ok(run_phase_two(committed, delegations).await),
            Self::OnePhase(pending) => pending.finish(error).await,
        }
    }
}

/// Commits through the coordinator. The application can run phase 2 for the branches in `held`.
pub(super) async fn commit(
    txn: Transaction,
    held: &[ScopeBranch],
) -> Result<(Reply, Option<PendingCommit>), Failure> {
    let began_at = Instant::now();
    let scope = txn.scope().clone();
    let script = |ScopeBranch { database, branch }: &ScopeBranch| {
        let script = database
            .scripts()
            .commit_script(branch.enlistment, &branch.context)?;
        Some((database.name(), script))
    };
    let scripts: Option<BTreeMap<_, _>> = held.iter().map(script).collect();
    let delegate = |held: &ScopeBranch| held.database.commits().delegate(held.branch.context.branch);
    let delegations = Vec::from_iter(held.iter().filter(|_| scripts.is_some()).map(delegate));

    let committed = txn.commit_without_waiting().await?;

    // The application could not tell when a branch of its steps, or of a callee at this agent, becomes visible (T16).
    let unapplied = scope.participant().session().unapplied_branches(scope.gtid());
    let is_delegated = |branch| delegations.iter().any(|delegation| delegation.branch == branch);
    let is_all_delegated = !unapplied.is_empty() && unapplied.into_iter().all(is_delegated);
    if !is_all_delegated || began_at.elapsed() >= MAX_HOLD_TIME {
        return Ok((run_phase_two(committed, delegations).await, None));
    }
    let reply = Reply::Committed {
        visible: false,
        commit: scripts,
    };
    Ok((reply, Some(PendingCommit::PhaseTwo(committed, delegations))))
}

/// Serves `resolve`.
pub(super) async fn resolve(service: &Service, id: &str) -> Result<Reply, Failure> {
    let is_committed = match id.parse() {
        Ok(one_phase_id) => one_phase::resolve(service, one_phase_id).await?,
        Err(_) => {
            let gtid: Gtid = id.parse().map_err(Failure::invalid)?;
            if gtid.is_one_phase() {
                return Err(Failure::invalid(format!("{gtid} {DECIDED_BY_DATABASE}")));
            }
            one_phase::has_marker(service, gtid).await || service.participant()?.resolve(gtid).await?
        }
    };
    let outcome = match is_committed {
        true => ResolvedOutcome::Committed,
        false => ResolvedOutcome::Aborted,
    };
    Ok(Reply::Resolved { outcome })
}

async fn run_phase_two(committed: Committed, delegations: Vec<Delegation>) -> Reply {
    delegations.into_iter().for_each(Delegation::revoke);
    Reply::committed(committed.wait_until_visible().await.is_visible())
}
