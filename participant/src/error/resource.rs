//! Resource manager errors and their retry advice.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use synod_proto::ids::{BranchId, ClusterId, UnixMillis};

use super::text::impl_debug_as_display;

impl_debug_as_display!(ResourceError);

/// Error returned by a [`ResourceManager`](crate::resource::ResourceManager) when an operation failed or its
/// result is unknown. [`retry_advice`](Self::retry_advice) classifies it for automatic handling.
///
/// An error from `prepare`, `commit` or `abort` says nothing about the *outcome* of the global transaction. A
/// branch that has voted stays in doubt until it learns the outcome from the coordinator.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum ResourceError {
    /// The branch is currently being prepared, committed or rolled back elsewhere. Retry the call shortly.
    #[error("branch {branch} is busy; retry the call")]
    Busy {
        /// The busy branch.
        branch: BranchId,
    },
    /// A lock was not granted within the lock timeout. Roll back and retry in a new transaction.
    #[error(
        "timed out after {waited:?} waiting for the lock on `{table}`/{key}; its holder may be in \
         doubt, see `synod txn list --in-doubt`"
    )]
    LockTimeout {
        /// The table name.
        table: String,
        /// The row key, in hexadecimal if it is not text.
        key: String,
        /// Time spent waiting.
        waited: Duration,
    },
    /// No connection became free in time. Retry in a new transaction.
    #[error(
        "timed out after {waited:?} waiting for a free database connection; if this is frequent, raise \
         `max_connections`, or limit the number of concurrent requests"
    )]
    AcquireTimeout {
        /// Time spent waiting.
        waited: Duration,
    },
    /// This transaction was chosen as a deadlock victim. Roll back and retry in a new transaction.
    #[error("deadlock on `{table}`/{key}; this transaction is the victim")]
    Deadlock {
        /// The table name.
        table: String,
        /// The row key.
        key: String,
    },
    /// Another branch of the *same* global transaction holds the lock. It would hold it until the outcome is
    /// decided, which in turn waits for this branch. Use a shared branch for both calls, or access different
    /// rows.
    #[error(
        "`{table}`/{key} is locked by branch {holder} of the same global transaction; use \
         `begin_shared` in both calls"
    )]
    LockedBySiblingBranch {
        /// The table name.
        table: String,
        /// The row key.
        key: String,
        /// The branch that holds the lock.
        holder: BranchId,
    },
    /// An earlier execution of the same call holds the lock, because the request was duplicated in transit.
    /// Retry in a new transaction.
    #[error("`{table}`/{key} is locked by an earlier execution of the same call: the request was repeated")]
    RepeatedCall {
        /// The table name.
        table: String,
        /// The row key.
        key: String,
    },
    /// Another transaction modified the row after this one read it and before it locked it, so a write would
    /// cause a lost update. Roll back and retry in a new transaction. Use `get_for_update` to read rows that
    /// will be written.
    #[error("`{table}`/{key} was changed by another transaction after this one read it")]
    Conflict {
        /// The table name.
        table: String,
        /// The row key.
        key: String,
    },
    /// The deadline expired before the branch voted, and the branch was rolled back. Retry in a new
    /// transaction with a longer timeout.
    #[error("the branch's deadline expired before it was prepared")]
    DeadlineExceeded,
    /// The transaction began before the watermark, so it ended long ago. Retry in a new transaction. If a new
    /// transaction gets this error, check the clocks.
    #[error("the transaction began before the store's watermark ({} ms since the Unix epoch); late work is \
         rejected", .watermark.0)]
    BelowWatermark {
        /// The store's watermark.
        watermark: UnixMillis,
    },
    /// The branch was aborted before this work arrived (*late work*) and can never commit. No action is
    /// needed.
    #[error("branch {branch} is already aborted; late work is rejected")]
    Aborted {
        /// The aborted branch.
        branch: BranchId,
    },
    /// The local transaction was already rolled back because of an earlier error.
    #[error("the local transaction was rolled back earlier: {cause}")]
    RolledBack {
        /// The earlier error's message.
        cause: String,
    },
    /// The caller's cluster id differs from the database's, because the database is a copy or the coordinator
    /// address is wrong. Nothing was modified; fix the configuration.
    #[error("the database belongs to coordinator {found}, not to {expected}")]
    ForeignClusterId {
        /// The caller's cluster id.
        expected: ClusterId,
        /// The cluster id stored in the database.
        found: ClusterId,
    },
    /// The database rejected a statement.
    #[error("database error: {source}")]
    Driver {
        /// Retry advice for the database error.
        retry_advice: RetryAdvice,
        /// The driver's error.
        source: Box<dyn Error + Send + Sync>,
    },
    /// A documented size limit was exceeded. Nothing was written, and retrying will not help.
    #[error("{what}: {bytes} bytes, and at most {max_bytes} are allowed")]
    TooLarge {
        /// Description of the oversized item.
        what: &'static str,
        /// Its size in bytes.
        bytes: usize,
        /// The limit in bytes.
        max_bytes: usize,
    },
    /// The call is invalid, or the database cannot be used for transactions. Fix the code or the
    /// configuration.
    #[error("{0}")]
    Invalid(String),
    /// The database is already open in another process, or through another handle in this one. Close it there
    /// first.
    #[error("{what} is already open in another process or through another handle")]
    AlreadyOpen {
        /// The database file.
        what: String,
    },
    /// The database could not be opened.
    #[error("cannot open {what}: {source}")]
    Open {
        /// The database file.
        what: String,
        /// The underlying error.
        source: Box<dyn Error + Send + Sync>,
    },
    /// The database is unreachable or the connection broke. It is **unknown** whether the operation took
    /// effect. Retry the call; all branch operations are idempotent.
    #[error("the store is unavailable, the operation may or may not have taken effect: {0}")]
    Unavailable(#[source] Box<dyn Error + Send + Sync>),
    /// The store closed itself after a failed disk write. Whether the most recent operations took effect is
    /// unknown until it is reopened. The redb store tries to reopen every second; other stores may need to be
    /// reopened explicitly, or the process restarted.
    #[error("the store closed itself after a failed write and will reopen when the disk recovers: {0}")]
    Failed(#[source] Arc<dyn Error + Send + Sync>),
    /// The store was closed. Either the process is shutting down or this is a bug.
    #[error("the store is closed")]
    Closed,
}

/// Advice on whether and how to retry after a [`ResourceError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RetryAdvice {
    /// Retry the same call with backoff.
    RetryCall,
    /// Roll back, which votes to abort, and retry the work in a *new* transaction.
    RetryTransaction,
    /// Reopen the store or restart the process, then retry the call.
    Reopen,
    /// Retrying will not help. Fix the application or its configuration.
    Permanent,
}

impl ResourceError {
    /// Returns whether and how to retry.
    #[must_use]
    pub fn retry_advice(&self) -> RetryAdvice {
        match self {
            Self::Driver { retry_advice, .. } => *retry_advice,
            Self::Busy { .. } | Self::Unavailable(_) => RetryAdvice::RetryCall,
            Self::LockTimeout { .. }
            | Self::AcquireTimeout { .. }
            | Self::Deadlock { .. }
            | Self::Conflict { .. }
            | Self::RepeatedCall { .. }
            | Self::DeadlineExceeded
            | Self::BelowWatermark { .. }
            | Self::Aborted { .. }
            | Self::RolledBack { .. } => RetryAdvice::RetryTransaction,
            Self::Failed(_) => RetryAdvice::Reopen,
            Self::LockedBySiblingBranch { .. }
            | Self::ForeignClusterId { .. }
            | Self::TooLarge { .. }
            | Self::Invalid { .. }
            | Self::AlreadyOpen { .. }
            | Self::Open { .. }
            | Self::Closed => RetryAdvice::Permanent,
        }
    }

    /// Wraps a handler's error in [`Driver`](Self::Driver) if a transient database error caused it. Otherwise
    /// returns it unchanged as `Err`.
    pub(crate) fn from_driver_error(
        source: Box<dyn Error + Send + Sync>,
    ) -> Result<Self, Box<dyn Error + Send + Sync>> {
        #[cfg(any(feature = "postgres", feature = "mysql"))]
        if let Some(retry_advice @ RetryAdvice::RetryTransaction) =
            super::caused_by(&*source).and_then(super::sql::retry_advice)
        {
            return Ok(Self::Driver { retry_advice, source });
        }
        Err(source)
    }
}
