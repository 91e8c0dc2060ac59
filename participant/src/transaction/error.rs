//! [`CommitError`], and the classification of errors by gRPC code and retryability, which must inspect it.

use std::error::Error;

use synod_proto::ids::{CallId, Gtid};
use synod_proto::session::{AbortCause, AbortKind};
use tonic::{Code, Status};

use super::InDoubt;
use crate::error::text::debug_for_people;
use crate::error::{
    BoxError, BranchError, BranchFailure, ResourceError, caused_by, is_retryable_code, is_retryable_status,
    resource_code,
};

debug_for_people!(CommitError);

/// [`Transaction::commit`](crate::Transaction::commit) did not answer *committed*.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum CommitError {
    /// The log says aborted: final. Nothing took effect anywhere; a new transaction may be tried.
    #[error("{gtid} aborted: {cause}")]
    Aborted {
        /// The transaction.
        gtid: Gtid,
        /// Why it was aborted. Every participant is told the same.
        cause: AbortCause,
    },
    /// The commit request was handed over and its answer is not known yet: ask with
    /// [`InDoubt::resolve`]. Do not run the work again before that.
    #[error(transparent)]
    InDoubt(InDoubt),
    /// Nothing was handed over, and nothing takes effect: the transaction is abandoned. Retry with a new one.
    #[error("the coordinator did not take the commit: {0}")]
    Unavailable(#[source] BoxError),
    /// A call made under the transaction failed or has no vote, and was not discarded by name. The
    /// transaction is aborted; nothing takes effect.
    #[error("{gtid} cannot commit: {method} failed: {text}")]
    RollbackOnly {
        /// The transaction.
        gtid: Gtid,
        /// The call.
        call: CallId,
        /// Its gRPC method, or the local branch.
        method: String,
        /// How it failed.
        text: String,
        /// Whether a new attempt may well succeed: the call ran into a conflict or an outage, not a refusal.
        is_retryable: bool,
    },
    /// The coordinator has no room; the transaction is abandoned. Back off, then retry with a new one.
    #[error("the coordinator is overloaded: {0}")]
    Overloaded(String),
    /// The request breaks a rule (no branch at all, more than 64 branches, a clock far ahead): a bug, or a
    /// wrong clock. The transaction is abandoned; a retry would fail alike.
    #[error("the commit is invalid: {0}")]
    Invalid(String),
    /// The log says committed, with other branches than this transaction's: somebody else proposed an
    /// outcome under the same gtid. A bug in a participant; look at `synod txn get`.
    #[error("{gtid} is committed with other branches than this transaction's")]
    Mismatch {
        /// The transaction.
        gtid: Gtid,
    },
    /// The request was sent, and this process can no longer learn its outcome: asking again does not help. Look at the databases, or at `synod
    /// txn get`, before the work runs again.
    #[error("the outcome of {gtid} cannot be learned here: {text}")]
    Unknown {
        /// The transaction.
        gtid: Gtid,
        /// Why.
        text: String,
    },
}

impl CommitError {
    /// Whether the same work may well succeed in a new transaction. Never for [`InDoubt`](Self::InDoubt) and [`Unknown`](Self::Unknown):
    /// the work may have taken effect.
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
    /// Whether the same work may well succeed in a new transaction.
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

/// Whether the same work may succeed in a new transaction, by the first error in the chain of sources that tells.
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

/// The code of a closure's own error: that of the store's error or of the status that caused it. Any other error is a refusal by the business,
/// which another attempt would meet again.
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

/// The code of an error that ended a transaction's work: that of the branch which failed, if one did.
pub(crate) fn work_code(error: &(dyn Error + 'static)) -> Code {
    match caused_by::<BranchError>(error) {
        Some(error) => failure_code(&error.failure),
        None => rejected_code(error),
    }
}
