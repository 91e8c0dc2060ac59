//! What can go wrong with locks, and what to do about it.

use synod_participant_core::session::Failure;
use synod_proto::ids::{FencingToken, Version};
use synod_proto::locks::{Answer, NotAName};
use synod_proto::session::Refusal;

use crate::error::BoxError;
use crate::error::text::debug_for_people;
use crate::resource::ResourceError;

debug_for_people!(LockError, Lost, FenceError);

/// A call about a lease, a lock or a value has failed.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum LockError {
    /// A name, a time or a value is outside of its limits: a bug in the call.
    #[error("{0}")]
    Invalid(String),
    /// The lease is over, and so are all its locks: stop what they protected, and begin with a new lease.
    #[error(transparent)]
    Lost(#[from] Lost),
    /// The coordinator has no room: back off, then ask again.
    #[error("the coordinator is overloaded: {0}")]
    Overloaded(String),
    /// No leader has answered: ask again. A lock that was granted all the same is free when its lease ends.
    #[error("the coordinator did not answer: {0}")]
    Unavailable(#[source] BoxError),
    /// A value has another version than was expected, or its lock is held by somebody else: read it again.
    #[error("the value has changed: it has version {version} now")]
    Conflict {
        /// The version that it has; [`Version::NONE`] if there is no value.
        version: Version,
    },
    /// The changes since this version are no longer known: read the values, and watch from their version.
    #[error("changes up to version {up_to} are forgotten: read the values anew")]
    Forgotten {
        /// All changes after this version are known.
        up_to: Version,
    },
}

/// A lock was lost, or may have been: stop what it protects.
#[derive(Clone, thiserror::Error)]
#[error("the lock is lost: {0}")]
pub struct Lost(pub(super) String);

/// [`Resource::fence`](crate::Resource::fence) refused a local transaction.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum FenceError {
    /// A later holder of the lock has changed this database, so the lock was lost. Roll back.
    #[error(
        "the database has seen token {seen} of the lock `{name}`, and refuses {token}: the lock was lost"
    )]
    Stale {
        /// The lock.
        name: String,
        /// The token that was shown.
        token: FencingToken,
        /// The highest token that was shown before.
        seen: FencingToken,
    },
    /// The store failed: see the source.
    #[error(transparent)]
    Resource(#[from] ResourceError),
}

impl From<NotAName> for LockError {
    fn from(error: NotAName) -> Self {
        Self::Invalid(error.to_string())
    }
}

impl From<Failure> for LockError {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Refused(Refusal::Invalid { text }) => Self::Invalid(text),
            Failure::Refused(Refusal::Overloaded { what }) => Self::Overloaded(what),
            Failure::Overloaded { .. } => Self::Overloaded(failure.to_string()),
            failure => Self::Unavailable(failure.into()),
        }
    }
}

/// The error for an answer that does not fit the question.
pub(super) fn unexpected(answer: Answer) -> LockError {
    match answer {
        Answer::LeaseOver => Lost("its lease is over".to_owned()).into(),
        Answer::Busy => Lost("an operator has taken it".to_owned()).into(),
        Answer::Conflict(value) => LockError::Conflict {
            version: value.map_or(Version::NONE, |value| value.version),
        },
        Answer::Forgotten { up_to } => LockError::Forgotten { up_to },
        _ => LockError::Unavailable("the answer does not fit the question".into()),
    }
}
