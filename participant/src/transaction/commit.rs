//! An initiator's commit: the prepare phase, the proposal, and the error for each way in which they fail.

use std::sync::Arc;
use std::time::Duration;

use synod_participant_core::session::RequestError;
use synod_participant_core::transaction::CommitSubmission;
use synod_proto::session::Rejection;
#[cfg(feature = "testing")]
use synod_proto::session::{AbortCause, AbortKind, Decision};
use tokio::time::Instant;

use super::committed::Committed;
#[cfg(feature = "testing")]
use super::in_doubt::LOST_BY_TEST;
use super::in_doubt::{InDoubt, commit_result, outcome_of};
use super::outcome::TransactionOutcome;
use super::prepare::PrepareBatch;
use super::{Error, Scope};
use crate::session::AttemptResult;
#[cfg(feature = "testing")]
use crate::session::CommitFault;

pub(super) async fn prepare_and_decide(
    scope: Arc<Scope>,
    batch: PrepareBatch,
    visibility_timeout: Duration,
) -> Result<Committed, Error> {
    // Before the prepare, because a test may end next, and its database cannot be dropped while a branch is prepared.
    #[cfg(feature = "testing")]
    if scope.participant().next_commit.take(CommitFault::Abort) {
        scope.abort_in_background();
        let cause = AbortCause::new(AbortKind::Requested, "the test has aborted this commit");
        return Err(Error::Aborted {
            gtid: scope.gtid(),
            cause,
        });
    }
    let request = scope.prepare(batch).await.and_then(|()| scope.commit_request());
    let request = request.inspect_err(|_| scope.abort_in_background())?;
    let committed = Committed {
        gtid: scope.gtid(),
        branch_count: request.as_ref().map_or(0, CommitSubmission::branch_count),
        is_visible: false,
        visibility_timeout,
        participant: scope.participant().clone(),
    };
    let Some(commit) = request else {
        return Ok(committed);
    };
    let submitted_at = Instant::now();
    let decided = scope.participant().session().commit(&commit).await;
    #[cfg(feature = "testing")]
    let decided = match decided {
        Ok(Decision::Committed) if scope.participant().next_commit.take(CommitFault::LostResponse) => {
            scope.on_decision(&Decision::Committed);
            let last_status = LOST_BY_TEST.to_owned();
            Err(RequestError::NoResponse { last_status })
        }
        decided => decided,
    };
    match decided {
        Ok(decision) => {
            scope.on_decision(&decision);
            commit_result(committed, decision)
        }
        Err(RequestError::NoResponse { last_status }) => Err(Error::InDoubt(InDoubt {
            commit: Box::new(commit),
            submitted_at,
            if_committed: committed,
            outcome: scope.outcome.clone(),
            last: last_status,
        })),
        Err(failure) => {
            scope.on_commit_not_accepted();
            Err(not_accepted_error(failure))
        }
    }
}

/// Records the duration and the result of a commit.
pub(super) async fn record_commit(
    scope: Arc<Scope>,
    commit: impl Future<Output = Result<Committed, Error>>,
) -> Result<Committed, Error> {
    let recorder = scope.participant().session().recorder();
    let _timer = recorder.time_commit();
    let result = commit.await;
    let outcome = outcome_of(scope.gtid(), &result);
    scope.outcome.set(outcome);
    scope.state().kept_locks.clear();
    if result.is_ok() {
        scope.participant().session().retry_budget().on_commit();
    }
    recorder.count_attempt(match outcome {
        TransactionOutcome::Committed => AttemptResult::Committed,
        TransactionOutcome::InDoubt { .. } => AttemptResult::InDoubt,
        TransactionOutcome::Aborted => AttemptResult::CommitFailed,
    });
    result
}

/// Builds the error for a commit request that was rejected or not sent.
fn not_accepted_error(failure: RequestError) -> Error {
    let rejection = match failure {
        RequestError::Rejected(rejection) => rejection,
        RequestError::Overloaded { .. } => return Error::Overloaded(failure.to_string()),
        failure => return Error::Unavailable(failure.into()),
    };
    match rejection {
        Rejection::Overloaded { what } => {
            Error::Overloaded(format!("the coordinator is at capacity: {what}"))
        }
        Rejection::Invalid { text } => Error::Invalid(format!("the coordinator rejected the commit: {text}")),
        Rejection::FromFuture { ahead_ms } => Error::Invalid(format!(
            "this machine's clock is {ahead_ms} ms ahead of the coordinator's"
        )),
        Rejection::ClocksUnconfirmed { .. } => Error::Unavailable(rejection.to_string().into()),
        Rejection::ForeignClusterId { expected } => Error::Invalid(format!(
            "the coordinator has been replaced; its cluster id is now {expected}"
        )),
        Rejection::NotFound { text } | Rejection::Denied { text } => Error::Invalid(text),
        Rejection::NotLeader { .. } => Error::Unavailable("there is no leader".into()),
        Rejection::ReadOnly { text } => Error::Unavailable(format!("it cannot write: {text}").into()),
    }
}
