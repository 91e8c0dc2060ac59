//! The reply to the `end` of an initiator or a callee: what the agent knows about the application's error, and the verdict.

use std::time::Duration;

use synod_participant_core::verdict::{Retry, WorkResult, safe_status};
use tokio::time::timeout;

use super::app_error::AppError;
use super::branch::ScopeBranch;
use super::connection::{Client, ConnectionClosed};
use super::failure::{FailureKind, FailureReply, Reason};
use super::protocol::{Headers, TIMER_SLACK};
use super::reply::{Reply, ScopeReport};
use crate::resource::LockHolder;
use crate::transaction::{Error, TransactionHandle, WorkFailure};

/// Limits the search for the prepared branch that has caused a lock timeout.
const BLOCKER_SEARCH_TIMEOUT: Duration = Duration::from_secs(1);

/// Work that has failed, before the verdict on its scope.
pub(super) struct FailedWork {
    result: WorkResult,
    failure: FailureReply,
}

impl From<FailureReply> for FailedWork {
    /// The agent has classified its own failures already, so an earlier failure of a call changes nothing about them.
    fn from(failure: FailureReply) -> Self {
        let result = match failure.error {
            FailureKind::Retry => WorkResult::Transient,
            FailureKind::InDoubt => WorkResult::InDoubt,
            FailureKind::Failed if failure.reason == Some(Reason::Deadline) => WorkResult::Expired,
            FailureKind::Failed => WorkResult::Permanent,
        };
        Self { result, failure }
    }
}

impl FailedWork {
    /// Classifies the error with which the application has ended a scope.
    pub(super) async fn of_application(
        txn: &TransactionHandle,
        branches: &[ScopeBranch],
        error: &AppError,
    ) -> Self {
        let result = error.work_result();
        if result != WorkResult::InDoubt
            && let Some(cause) = find_cause(txn, branches, error).await
        {
            return cause.into();
        }
        Self {
            result,
            failure: FailureReply::invalid(error),
        }
    }

    pub(super) fn for_votes(&self) -> WorkFailure {
        WorkFailure {
            result: self.result,
            message: self.failure.message.clone(),
        }
    }

    /// Returns the failure that states the scope's verdict.
    pub(super) fn judge(self, txn: &TransactionHandle) -> FailureReply {
        let verdict = txn.scope().judge(self.result);
        let mut failure = txn
            .scope()
            .error_for(&verdict)
            .map_or(self.failure, FailureReply::from);
        if verdict.retry.is_advised() && failure.error == FailureKind::Failed {
            failure = FailureReply::retry(failure.message);
        }
        if verdict.retry == Retry::AfterOverload {
            failure.reason = Some(Reason::Overload);
            if self.result != WorkResult::Overloaded && !failure.message.contains("overloaded") {
                failure.message = format!("a called service is overloaded: {}", failure.message);
            }
        }
        failure.status = safe_status(failure.status, verdict.may_have_run_step);
        failure
    }
}

pub(super) async fn send_end(
    client: &mut Client,
    txn: &TransactionHandle,
    reply: Result<Reply, FailureReply>,
    headers: Option<Headers>,
) -> Result<(), ConnectionClosed> {
    let ran_step = txn.scope().may_have_run_step();
    client.send_end(reply, ScopeReport { ran_step, headers }).await
}

/// Returns the cause of the application's error, if the agent knows it better.
async fn find_cause(
    txn: &TransactionHandle,
    branches: &[ScopeBranch],
    error: &AppError,
) -> Option<FailureReply> {
    if txn.scope().remaining() <= TIMER_SLACK && error.has_waited_for_database() {
        return Some(FailureReply::retry(error.as_unreachable()));
    }
    // The agent has terminated the application's connections, which makes their errors look transient.
    if txn.scope().remaining().is_zero() {
        return Some(Error::DeadlineExceeded { gtid: txn.gtid() }.into());
    }
    // Elsewhere, this error means that the server has become read-only.
    if txn.scope().is_read_only() && error.is_rejected_write() {
        return Some(FailureReply::invalid(format!(
            "a read-only route cannot write: {error}"
        )));
    }
    for branch in branches {
        if error.is_lock_timeout() && has_waited_for_sibling(txn, branch).await {
            return Some(
                FailureReply::invalid(format!("{error}; {}", Error::SiblingLock)).because(Reason::Sibling),
            );
        }
    }
    for ScopeBranch { database, .. } in branches {
        if database.is_caused_by_switchover(error).await {
            return Some(FailureReply::retry(error));
        }
    }
    None
}

/// Returns whether another call of the same transaction is known to have caused a branch's lock timeout.
async fn has_waited_for_sibling(txn: &TransactionHandle, waiter: &ScopeBranch) -> bool {
    let id = waiter.branch.context.branch;
    match txn.own_lock_holder(id) {
        None => false,
        Some(LockHolder::Sibling { .. }) => true,
        // MariaDB names only the transaction. A repeated execution of the same call would not be there in a new one.
        Some(_) => {
            let Ok(Ok(prepared)) = timeout(BLOCKER_SEARCH_TIMEOUT, waiter.database.prepared()).await else {
                return false;
            };
            let mut own = prepared.iter().filter(|other| other.gtid == id.gtid).peekable();
            own.peek().is_some() && own.all(|other| other.call != id.call)
        }
    }
}
