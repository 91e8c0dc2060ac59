//! The error type of all operations on a global transaction.

use std::fmt;

use synod_participant_core::verdict::EndlessWait;
use synod_proto::ids::{CallId, Gtid};
use synod_proto::session::{AbortCause, AbortKind};

use super::InDoubt;
use crate::error::text::{error_message, impl_debug_as_display};
use crate::error::{BarrierError, BoxError, ErrorClass, PublishError, ResourceError, StepMayHaveRun};

impl_debug_as_display!(Error);

/// Error returned by an operation on a global transaction: beginning a branch, calling a service, or
/// committing.
///
/// After [`InDoubt`](Self::InDoubt), [`Unknown`](Self::Unknown) and [`Mismatch`](Self::Mismatch) the
/// transaction may have committed. Any other error from [`commit`](crate::Transaction::commit) means that it
/// has no effect, and [`is_retryable`](crate::is_retryable) says whether a new one may succeed.
///
/// The errors of databases, outboxes, steps and barriers convert into it, so that `?` works for all of them.
#[non_exhaustive]
pub enum Error {
    /// A database failed to begin or prepare a branch, for example because it is unreachable or a deferred
    /// constraint is violated. The branch votes to abort.
    Resource {
        /// The branch that failed, or `None` if the application converted the error with `?`.
        target: Option<String>,
        /// The resource manager's error.
        source: ResourceError,
    },
    /// A call to another service got no complete response, or one without a valid vote. The
    /// transaction cannot commit unless the call is [discarded](crate::TransactionHandle::discard).
    CallFailed {
        /// The id by which the call can be discarded.
        call: CallId,
        /// The call's HTTP method and URL, or its gRPC method.
        target: String,
        /// The reason that the call failed.
        message: String,
        /// Whether the call failed because of a conflict or an outage.
        is_retryable: bool,
    },
    /// The work finished successfully, but a call or branch in it had failed or was incomplete, and was not
    /// discarded.
    RollbackOnly {
        /// The global transaction id.
        gtid: Gtid,
        /// The first call or branch that failed.
        target: String,
        /// The reason that it failed.
        message: String,
        /// Whether it failed because of a conflict or an outage.
        is_retryable: bool,
    },
    /// Two branches of the transaction use the same database, so one could miss the other's writes. The message names both
    /// routes and the remedies, such as [`independent_by`](crate::TransactionHandle::independent_by). The transaction cannot
    /// commit, even if the call is discarded, and a retry would fail in the same way.
    Overlap(String),
    /// The transaction was waiting for a lock or a connection in a cycle with other transactions, and the coordinator has
    /// chosen it as the victim. The message names those transactions and the databases. A new transaction may succeed.
    Deadlock(String),
    /// A statement was waiting for a lock that another branch of the same transaction keeps until the outcome. A retry would fail
    /// in the same way. Merge the two calls, or correct the keys by which they are independent.
    SiblingLock,
    /// The deadline expired before the work had finished. If the work is expected to take this long, set a
    /// later [deadline](crate::TransactionOptions::deadline).
    DeadlineExceeded {
        /// The global transaction id.
        gtid: Gtid,
    },
    /// The work came too late: its handler has returned, its branch was rolled back, or the transaction is
    /// being decided or already decided.
    Closed {
        /// The global transaction id.
        gtid: Gtid,
        /// The reason that the transaction is closed.
        message: String,
    },
    /// A handler or a resource manager panicked. Its branches were rolled back.
    Panicked(String),
    /// A request's transaction context is missing, unexpected, malformed, or requires a newer version of this
    /// library. No work was started.
    InvalidContext(String),
    /// A bug or a faulty deployment, such as a second `begin` while the first guard is alive, more than 64
    /// branches, a different coordinator, a wrong clock, or a certificate that lacks the service role or does not
    /// own the database. A retry would fail in the same way.
    Invalid(String),
    /// The coordinator has not been reached yet, has been [lost](crate::Participant::is_ready), or did not
    /// accept the commit request; or this process is [shutting down](crate::Participant::shutdown).
    Unavailable(BoxError),
    /// The coordinator or this process is at capacity. Back off before retrying.
    Overloaded(String),
    /// The coordinator recorded the outcome *aborted*.
    Aborted {
        /// The global transaction id.
        gtid: Gtid,
        /// The cause of the abort, whose kind is the same for all participants.
        cause: AbortCause,
    },
    /// [`Participant::transaction`](crate::Participant::transaction) has given up after a conflict, an outage or the deadline,
    /// and a [step](crate::steps) may have run. The transaction is aborted, and its steps will be cancelled. Its
    /// [`http_status`](crate::http_status) is 500, so that no proxy repeats the request.
    AfterStep {
        /// The id of the last attempt.
        gtid: Gtid,
        /// The last attempt's error.
        message: String,
        /// Whether that was a conflict or an outage, and not the deadline.
        is_retryable: bool,
    },
    /// The commit request was sent, but the outcome is not yet known. Call [`InDoubt::resolve`], and do not
    /// retry the work until it returns the outcome.
    InDoubt(InDoubt),
    /// The commit request was sent, but this process can no longer determine the outcome, even by retrying.
    /// Check the databases or `synod txn get` before running the work again.
    Unknown {
        /// The global transaction id.
        gtid: Gtid,
        /// The reason that the outcome cannot be determined.
        message: String,
    },
    /// The transaction is committed with a different set of branches: another commit request used the same
    /// gtid. This is a bug in a participant; inspect it with `synod txn get`.
    Mismatch {
        /// The global transaction id.
        gtid: Gtid,
    },
    /// The outbox rejected a message.
    Publish(PublishError),
    /// A barrier rejected a request.
    Barrier(BarrierError),
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Resource { target: None, source } => write!(f, "{source}"),
            Self::Resource {
                target: Some(target),
                source,
            } => write!(f, "{source} ({target})"),
            Self::CallFailed { target, message, .. } => write!(f, "{target} failed: {message}"),
            Self::RollbackOnly {
                gtid,
                target,
                message,
                ..
            } => write!(f, "{gtid} cannot commit: {target} failed: {message}"),
            Self::DeadlineExceeded { gtid } => {
                write!(f, "the deadline of {gtid} expired before the work finished")
            }
            Self::Closed { gtid, message } => write!(f, "{gtid} accepts no more work: {message}"),
            Self::Panicked(message) => write!(f, "the work panicked and was rolled back: {message}"),
            Self::Overlap(message) | Self::InvalidContext(message) | Self::Invalid(message) => {
                f.write_str(message)
            }
            Self::Unavailable(source) => {
                write!(f, "the coordinator is unavailable: {}", error_message(&**source))
            }
            Self::Deadlock(cycle) => write!(f, "deadlock: {cycle}; run the transaction again"),
            Self::SiblingLock => f.write_str(
                "another branch of this transaction holds a lock that this one needs, and keeps it until the outcome; it \
                 belongs to a discarded call, or to one that is not independent of this one",
            ),
            Self::Overloaded(message) => write!(f, "overloaded: {message}"),
            Self::Aborted { gtid, cause } => write!(f, "{gtid} aborted: {cause}"),
            Self::AfterStep { message, .. } => write!(f, "{message} (a step may have run)"),
            Self::InDoubt(in_doubt) => write!(f, "{in_doubt}"),
            Self::Unknown { gtid, message } => write!(
                f,
                "the outcome of {gtid} cannot be determined by this process: {message}"
            ),
            Self::Mismatch { gtid } => write!(f, "{gtid} is committed with a different set of branches"),
            Self::Publish(error) => write!(f, "{error}"),
            Self::Barrier(error) => write!(f, "{error}"),
        }
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        let class = match self {
            Self::Resource { source, .. } => return Some(source),
            Self::AfterStep { is_retryable, .. } => {
                return Some(match is_retryable {
                    true => &StepMayHaveRun(ErrorClass::Transient),
                    false => &StepMayHaveRun(ErrorClass::DeadlineExceeded),
                });
            }
            Self::InDoubt(_) | Self::Unknown { .. } | Self::Mismatch { .. } => ErrorClass::MayHaveCommitted,
            Self::Unavailable(_)
            | Self::Overloaded(_)
            | Self::Deadlock(_)
            | Self::RollbackOnly {
                is_retryable: true, ..
            } => ErrorClass::Transient,
            Self::CallFailed { is_retryable, .. } => ErrorClass::transient_if(*is_retryable),
            Self::Aborted { cause, .. } => match cause.kind {
                AbortKind::Deadline
                | AbortKind::VotedAbort
                | AbortKind::RollbackOnly
                | AbortKind::InitiatorLost => ErrorClass::Transient,
                _ => ErrorClass::Rejected,
            },
            Self::Closed { .. } | Self::RollbackOnly { .. } => ErrorClass::Rejected,
            Self::DeadlineExceeded { .. } => ErrorClass::DeadlineExceeded,
            Self::InvalidContext(_) => ErrorClass::InvalidRequest,
            Self::Overlap(_)
            | Self::SiblingLock
            | Self::Panicked(_)
            | Self::Invalid(_)
            | Self::Publish(_)
            | Self::Barrier(_) => ErrorClass::Permanent,
        };
        class.as_source()
    }
}

impl From<ResourceError> for Error {
    fn from(source: ResourceError) -> Self {
        Self::Resource { target: None, source }
    }
}

impl From<PublishError> for Error {
    fn from(error: PublishError) -> Self {
        match error {
            PublishError::Resource(source) => source.into(),
            error => Self::Publish(error),
        }
    }
}

impl From<BarrierError> for Error {
    fn from(error: BarrierError) -> Self {
        match error {
            BarrierError::Resource(source) => source.into(),
            error => Self::Barrier(error),
        }
    }
}

impl Error {
    /// Returns the id of the failed call, for [`discard`](crate::TransactionHandle::discard).
    #[must_use]
    pub fn call(&self) -> Option<CallId> {
        match self {
            Self::CallFailed { call, .. } => Some(*call),
            _ => None,
        }
    }

    pub(super) fn of_wait(wait: EndlessWait) -> Self {
        match wait {
            EndlessWait::Deadlock(cycle) => Self::Deadlock(cycle),
            EndlessWait::SiblingLock => Self::SiblingLock,
        }
    }

    pub(super) fn attached_twice() -> Self {
        Self::Invalid("this database was attached twice, with different resource managers".to_owned())
    }
}
