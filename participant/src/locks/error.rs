//! Error types for leases, locks and values.

use synod_participant_core::session::RequestError;
use synod_proto::ids::{FencingToken, Version};
use synod_proto::locks::{InvalidLockName, LockServiceResponse};
use synod_proto::session::Rejection;

use crate::error::BoxError;
use crate::error::text::impl_debug_as_display;
use crate::resource::ResourceError;

impl_debug_as_display!(LockError, LockLost, FenceError);

/// Error returned by an operation on a lease, lock or value.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum LockError {
    /// A name, duration or value is out of range. This is a bug in the caller.
    #[error("{0}")]
    Invalid(String),
    /// The lease has ended, and all its locks are lost. Stop the work they protected and acquire a new lease.
    #[error(transparent)]
    Lost(#[from] LockLost),
    /// The certificate's role does not permit the request, or the lease belongs to another identity.
    #[error("{0}")]
    Denied(String),
    /// The coordinator is at capacity. Back off, then retry.
    #[error("the coordinator is overloaded: {0}")]
    Overloaded(String),
    /// No leader responded; the request can be retried. If the lock was granted anyway, it is released when
    /// its lease ends.
    #[error("the coordinator did not respond: {0}")]
    Unavailable(#[source] BoxError),
    /// The value does not have the expected version, or its lock has a different holder. Read the value
    /// again.
    #[error("the value has changed; its current version is {version}")]
    Conflict {
        /// The current version, or [`Version::NONE`] if the value does not exist.
        version: Version,
    },
    /// The changes since the requested version have been compacted. List the values again and watch from the
    /// returned version.
    #[error("changes up to version {up_to} have been compacted; list the values again")]
    Compacted {
        /// Changes after this version are still available.
        up_to: Version,
    },
}

/// Error indicating that a lock was or may have been lost. Stop the work that it protects.
#[derive(Clone, thiserror::Error)]
#[error("the lock is lost: {0}")]
pub struct LockLost(pub(super) String);

/// Error returned by [`Attached::fence`](crate::Attached::fence).
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum FenceError {
    /// The lock was lost: a later holder has already modified this database. Roll back the local transaction.
    #[error(
        "stale fencing token {token} for lock `{name}`: the database has seen token {seen}, so the \
         lock was lost"
    )]
    Stale {
        /// The lock's name.
        name: String,
        /// The rejected token.
        token: FencingToken,
        /// The highest token that the database has seen.
        seen: FencingToken,
    },
    /// The resource manager returned an error.
    #[error(transparent)]
    Resource(#[from] ResourceError),
}

impl From<InvalidLockName> for LockError {
    fn from(error: InvalidLockName) -> Self {
        Self::Invalid(error.to_string())
    }
}

impl From<RequestError> for LockError {
    fn from(failure: RequestError) -> Self {
        match failure {
            RequestError::Rejected(Rejection::Invalid { text }) => Self::Invalid(text),
            RequestError::Rejected(Rejection::Denied { text }) => Self::Denied(text),
            RequestError::Rejected(Rejection::Overloaded { what }) => Self::Overloaded(what),
            RequestError::Overloaded { .. } => Self::Overloaded(failure.to_string()),
            failure => Self::Unavailable(failure.into()),
        }
    }
}

/// Converts an unsuccessful or unexpected response into an error.
pub(super) fn unexpected(response: LockServiceResponse) -> LockError {
    match response {
        LockServiceResponse::LeaseEnded => LockLost("its lease has ended".to_owned()).into(),
        LockServiceResponse::Busy => LockLost("an operator revoked it".to_owned()).into(),
        LockServiceResponse::Conflict(value) => LockError::Conflict {
            version: value.map_or(Version::NONE, |value| value.version),
        },
        LockServiceResponse::Compacted { up_to } => LockError::Compacted { up_to },
        _ => LockError::Unavailable("unexpected response type".into()),
    }
}
