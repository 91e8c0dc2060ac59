//! Error types, one per operation. `std::error::Error::source` leads from a rolled-back branch to the
//! underlying cause.

mod resource;
pub(crate) mod text;

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use synod_proto::database::Database;
use synod_proto::ids::{CallId, ClusterId, Gtid};
use synod_proto::text::truncate_text;
use tonic::{Code, Status};

use text::{error_message, impl_debug_as_display};

pub use resource::{ResourceError, RetryAdvice};

impl_debug_as_display!(
    ConnectError,
    AttachError,
    BranchError,
    BranchFailure,
    OutcomeError,
    AbortError,
    DeliveryError,
    UnknownCall,
);

/// A type-erased error, as returned by a branch's closure. `?` converts any error type into it.
pub type BoxError = Box<dyn Error + Send + Sync + 'static>;

/// Error returned by [`ParticipantBuilder::connect`](crate::ParticipantBuilder::connect).
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// An address or option is invalid. Fix the configuration.
    #[error("invalid configuration: {0}")]
    Invalid(String),
    /// No coordinator replica responded in time. Retry later, or check the addresses.
    #[error("no coordinator leader responded within {waited:?}: {source}")]
    Unavailable {
        /// Time spent waiting.
        waited: Duration,
        /// The session's most recent error.
        source: BoxError,
    },
}

/// Error returned by [`Participant::attach`](crate::Participant::attach). The database cannot run branches.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum AttachError {
    /// The database is bound to a different coordinator cluster. Either it is a copy or the wrong database,
    /// the coordinator address is wrong, or the coordinator was replaced (see
    /// [`Rebind`](crate::stores::Rebind)). Nothing was modified.
    #[error(
        "the database {database} belongs to coordinator {found}, but this process is connected to \
         {expected}; check the addresses. To move the database to this coordinator, stop the service \
         and run `synod-rebind DATABASE --from {found} --to {expected} --author NAME --reason TEXT`, \
         where DATABASE is its redb file or URL"
    )]
    ForeignClusterId {
        /// The available description of the database.
        database: Database,
        /// Cluster id of the coordinator that this process is connected to.
        expected: ClusterId,
        /// Cluster id stored in the database.
        found: ClusterId,
    },
    /// The resource manager returned an error.
    #[error("the resource manager failed: {0}")]
    Resource(#[from] ResourceError),
    /// The coordinator has no capacity for the database, or this participant was shut down. The participant
    /// keeps the resource manager and retries automatically. To wait for the result, attach a clone of the
    /// same handle: the file is still open and cannot be opened twice.
    #[error("the database cannot be attached: {0}")]
    Rejected(String),
}

/// Error returned when a branch fails. Its local transaction is rolled back and it votes to abort. The global
/// transaction cannot commit unless the call is [discarded](crate::Transaction::discard).
#[derive(thiserror::Error)]
#[error("{failure}")]
#[non_exhaustive]
pub struct BranchError {
    /// The call id to pass to `discard`, or `None` if no call was made.
    pub call: Option<CallId>,
    /// The cause of the failure.
    #[source]
    pub failure: BranchFailure,
}

/// The reason a branch was rolled back.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum BranchFailure {
    /// The closure returned this error.
    #[error("the branch was rolled back: {}", error_message(.0.as_ref()))]
    Rejected(#[source] BoxError),
    /// The closure panicked.
    #[error("the branch panicked and was rolled back: {0}")]
    Panicked(String),
    /// The resource manager failed to begin or prepare the branch. See the error's [retry
    /// advice](ResourceError::retry_advice).
    #[error("the branch was rolled back: {0}")]
    Resource(#[from] ResourceError),
    /// The transaction's deadline expired before the branch voted. Retry in a new transaction with a longer
    /// timeout.
    #[error("the deadline of {gtid} expired before the branch voted")]
    DeadlineExceeded {
        /// The global transaction id.
        gtid: Gtid,
    },
    /// The work arrived after the transaction was decided or while it was being decided. This is a bug if the
    /// initiator made the call, and harmless otherwise.
    #[error("{gtid} accepts no more work: {message}")]
    Closed {
        /// The global transaction id.
        gtid: Gtid,
        /// The reason the transaction is closed.
        message: String,
    },
    /// This process or its database is not yet registered with the coordinator, so the branch could not
    /// commit. Retry; the condition clears once the coordinator is reachable.
    #[error("the database is not yet registered with the coordinator ({0})")]
    NotAttached(String),
    /// A nested call made by this branch failed or returned no vote, so the transaction could not commit.
    #[error("the branch was rolled back because the nested call {method} failed: {message}")]
    RollbackOnly {
        /// The nested call.
        call: CallId,
        /// The call's gRPC method, or a description of the local branch.
        method: String,
        /// The call's error message.
        message: String,
        /// Whether a retry in a new transaction may succeed.
        is_retryable: bool,
    },
    /// The closure returned while its local transaction was still held, for example by a spawned task. This
    /// is a bug in the closure.
    #[error("the closure returned, but its local transaction is still held elsewhere")]
    StillHeld,
    /// The caller disconnected before the branch was prepared, so its vote could not have been received.
    #[error("the caller disconnected before the branch was prepared")]
    Abandoned,
}

impl BranchFailure {
    /// Returns the message without the "the branch was rolled back" prefix. Long messages are truncated, so
    /// the cause must come first.
    pub(crate) fn reason(&self) -> String {
        match self {
            Self::Rejected(error) => error_message(error.as_ref()),
            Self::Resource(error) => error_message(error),
            Self::RollbackOnly { method, message, .. } => truncate_text(format!("{message} ({method})")),
            failure => truncate_text(failure.to_string()),
        }
    }
}

/// Maps a resource manager error to a gRPC code: `ABORTED` if a new transaction may succeed.
pub(crate) fn resource_code(error: &ResourceError) -> Code {
    match (error, error.retry_advice()) {
        (ResourceError::DeadlineExceeded, _) => Code::DeadlineExceeded,
        (_, RetryAdvice::RetryTransaction) => Code::Aborted,
        (ResourceError::Closed, _) | (_, RetryAdvice::RetryCall | RetryAdvice::Reopen) => Code::Unavailable,
        (_, RetryAdvice::Permanent) => Code::FailedPrecondition,
    }
}

/// Returns the first error of type `E` in the source chain.
pub(crate) fn caused_by<'a, E: Error + 'static>(error: &'a (dyn Error + 'static)) -> Option<&'a E> {
    let mut chain = std::iter::successors(Some(error), |&error: &&'a (dyn Error + 'static)| error.source());
    chain.find_map(|error| error.downcast_ref())
}

impl From<ResourceError> for Status {
    fn from(error: ResourceError) -> Self {
        let mut status = Self::new(resource_code(&error), error_message(&error));
        status.set_source(Arc::new(error));
        status
    }
}

/// Error returned by [`Participant::outcome`](crate::Participant::outcome) when the coordinator does not
/// respond. The query can be retried.
#[derive(thiserror::Error)]
#[error("cannot get the outcome of {gtid}: {source}")]
pub struct OutcomeError {
    /// The global transaction id.
    pub gtid: Gtid,
    /// The underlying error.
    pub source: BoxError,
}

/// Error returned by [`Transaction::abort`](crate::Transaction::abort).
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum AbortError {
    /// The transaction is already committed. This cannot happen unless a commit was requested.
    #[error("{gtid} is committed")]
    Committed {
        /// The global transaction id.
        gtid: Gtid,
    },
    /// The coordinator did not respond. The transaction will not commit, because only the initiator can
    /// request a commit. Its branches learn of the abort after the deadline.
    #[error("the abort of {gtid} was not confirmed: {source}")]
    Unconfirmed {
        /// The global transaction id.
        gtid: Gtid,
        /// The underlying error.
        source: BoxError,
    },
}

/// Error returned when [`Committed::delivered`](crate::Committed::delivered) times out. The transaction
/// remains committed, and every branch will eventually commit.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum DeliveryError {
    /// At least one database has not yet acknowledged the commit.
    #[error(
        "{gtid} is committed, but not every database acknowledged it within {waited:?}; check that all \
         services are running. If the coordinator is available, `synod txn list --in-doubt` shows the \
         missing database ({source})"
    )]
    Pending {
        /// The global transaction id.
        gtid: Gtid,
        /// Time spent waiting.
        waited: Duration,
        /// The session's most recent error.
        source: BoxError,
    },
}

/// Error returned by [`Transaction::discard`](crate::Transaction::discard) for a call that the transaction
/// never made.
#[derive(Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("no call {0} was made in this transaction")]
pub struct UnknownCall(pub CallId);

/// Returns whether a gRPC code indicates a conflict or an outage, so that a new transaction may succeed.
/// Branches report lock conflicts as `ABORTED`; application errors use other codes.
pub(crate) fn is_retryable_code(code: Code) -> bool {
    matches!(code, Code::Aborted | Code::Unavailable)
}

/// Returns whether a call's status indicates a conflict or an outage. If a service dies during a call, the
/// broken connection is reported as `UNKNOWN`, `INTERNAL` or `CANCELLED`, and only the status's source
/// identifies it as a transport error. A timeout set by the caller is not retryable.
pub(crate) fn is_retryable_status(status: &Status) -> bool {
    if is_retryable_code(status.code()) {
        return true;
    }
    let mut is_transport_error = false;
    let mut next = status.source();
    while let Some(error) = next {
        if error.is::<tonic::TimeoutExpired>() || is_http2_protocol_error(error) {
            return false;
        }
        is_transport_error |= error.is::<tonic::transport::Error>() || error.is::<hyper::Error>();
        next = error.source();
    }
    is_transport_error
}

/// Returns whether the transport rejected the response, for example because its headers are too large. A
/// retry would fail in the same way.
fn is_http2_protocol_error(error: &(dyn Error + 'static)) -> bool {
    error
        .downcast_ref::<h2::Error>()
        .is_some_and(|error| error.reason() == Some(h2::Reason::PROTOCOL_ERROR))
}
