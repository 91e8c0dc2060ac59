//! [`CommitError`], and the classification of errors by gRPC code and retryability, which must inspect it.

use std::error::Error;

use synod_proto::ids::{CallId, Gtid};
use synod_proto::session::{AbortCause, AbortKind};
use tonic::{Code, Status};

use super::InDoubt;
use crate::error::text::impl_debug_as_display;
use crate::error::{
    BoxError, BranchError, BranchFailure, ResourceError, caused_by, is_retryable_code, is_retryable_status,
    resource_code,
};

impl_debug_as_display!(CommitError);

/// Error returned by [`Transaction::commit`](crate::Transaction::commit).
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum CommitError {
    /// The transaction is aborted. The outcome is final and no database was changed; the work may be retried
    /// in a new transaction.
    #[error("{gtid} aborted: {cause}")]
    Aborted {
        /// The global transaction id.
        gtid: Gtid,
        /// The cause of the abort, which is the same for all participants.
        cause: AbortCause,
    },
    /// The commit request was sent, but the outcome is not yet known. Call [`InDoubt::resolve`], and do not
    /// retry the work until it returns the outcome.
    #[error(transparent)]
    InDoubt(InDoubt),
    /// The commit request was not sent, or the coordinator could not accept it. The transaction is abandoned
    /// and has no effect; retry in a new one.
    #[error("the coordinator did not accept the commit request: {0}")]
    Unavailable(#[source] BoxError),
    /// A call in the transaction failed or returned no vote, and was not discarded. The transaction is
    /// aborted and has no effect.
    #[error("{gtid} cannot commit: {method} failed: {message}")]
    RollbackOnly {
        /// The global transaction id.
        gtid: Gtid,
        /// The failed call.
        call: CallId,
        /// The call's gRPC method, or a description of the local branch.
        method: String,
        /// The call's error message.
        message: String,
        /// Whether a retry may succeed: the call failed because of a conflict or an outage, not an
        /// application error.
        is_retryable: bool,
    },
    /// The coordinator is at capacity and the transaction is abandoned. Back off, then retry in a new
    /// transaction.
    #[error("the coordinator is overloaded: {0}")]
    Overloaded(String),
    /// The request is invalid because of a bug or a wrong clock: for example, it has no branches or more than
    /// 64, or the local clock is too far ahead. The transaction is abandoned, and a retry would fail in the
    /// same way.
    #[error("the commit is invalid: {0}")]
    Invalid(String),
    /// The transaction is committed with a different set of branches: another commit request used the same
    /// gtid. This is a bug in a participant; inspect it with `synod txn get`.
    #[error("{gtid} is committed with a different set of branches")]
    Mismatch {
        /// The global transaction id.
        gtid: Gtid,
    },
    /// The commit request was sent, but this process can no longer determine the outcome, even by retrying.
    /// Check the databases or `synod txn get` before running the work again.
    #[error("the outcome of {gtid} cannot be determined by this process: {message}")]
    Unknown {
        /// The global transaction id.
        gtid: Gtid,
        /// The reason the outcome cannot be determined.
        message: String,
    },
}

impl CommitError {
    /// Returns whether a retry in a new transaction may succeed. Always `false` for
    /// [`InDoubt`](Self::InDoubt) and [`Unknown`](Self::Unknown), because the work may have committed.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Aborted { cause, .. } => matches!(
                cause.kind,
                AbortKind::Deadline | AbortKind::VotedAbort | AbortKind::RollbackOnly
            ),
            Self::Unavailable(_) | Self::Overloaded(_) => true,
            Self::RollbackOnly { is_retryable, .. } => *is_retryable,
            Self::InDoubt(_) | Self::Unknown { .. } | Self::Invalid(_) | Self::Mismatch { .. } => false,
        }
    }
}

impl BranchFailure {
    /// Returns whether a retry in a new transaction may succeed.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Rejected(error) => is_retryable(error.as_ref()),
            Self::Resource(error) => is_retryable_code(resource_code(error)),
            Self::RollbackOnly { is_retryable, .. } => *is_retryable,
            Self::NotAttached(_) => true,
            Self::Panicked(_)
            | Self::DeadlineExceeded { .. }
            | Self::Closed { .. }
            | Self::StillHeld
            | Self::Abandoned => false,
        }
    }
}

/// Returns whether a retry in a new transaction may succeed, according to the first error of a known type in
/// the source chain.
pub(crate) fn is_retryable(error: &(dyn Error + 'static)) -> bool {
    let mut next = Some(error);
    while let Some(error) = next {
        if let Some(status) = error.downcast_ref::<Status>() {
            return is_retryable_status(status);
        }
        if let Some(error) = error.downcast_ref::<CommitError>() {
            return error.is_retryable();
        }
        if let Some(failure) = error.downcast_ref::<BranchFailure>() {
            return failure.is_retryable();
        }
        if let Some(error) = error.downcast_ref::<ResourceError>() {
            return is_retryable_code(resource_code(error));
        }
        next = error.source();
    }
    false
}

/// Maps a closure's error to a gRPC code, using the resource manager error or status that caused it. Any
/// other error is treated as a permanent application error.
fn rejected_code(error: &(dyn Error + 'static)) -> Code {
    match caused_by(error) {
        Some(error) => resource_code(error),
        None if is_retryable(error) => Code::Aborted,
        None => caused_by(error).map_or(Code::FailedPrecondition, Status::code),
    }
}

pub(crate) fn failure_code(failure: &BranchFailure) -> Code {
    match failure {
        BranchFailure::Rejected(error) => rejected_code(error.as_ref()),
        BranchFailure::Panicked(_) | BranchFailure::StillHeld => Code::Internal,
        BranchFailure::Resource(error) => resource_code(error),
        BranchFailure::DeadlineExceeded { .. } => Code::DeadlineExceeded,
        BranchFailure::NotAttached(_) => Code::Unavailable,
        BranchFailure::RollbackOnly {
            is_retryable: true, ..
        } => Code::Aborted,
        BranchFailure::RollbackOnly { .. } | BranchFailure::Closed { .. } => Code::FailedPrecondition,
        BranchFailure::Abandoned => Code::Cancelled,
    }
}

/// Maps an error that ended a transaction's work to a gRPC code, preferring the code of the failed branch.
pub(crate) fn work_code(error: &(dyn Error + 'static)) -> Code {
    match caused_by::<BranchError>(error) {
        Some(error) => failure_code(&error.failure),
        None => rejected_code(error),
    }
}
