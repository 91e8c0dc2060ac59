//! Resource manager errors and their retry advice.

use std::error::Error;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use synod_proto::ids::{BranchId, ClusterId, UnixMillis};

use super::text::{error_message, impl_debug_as_display};
use super::{ErrorClass, RetryAdvice};

impl_debug_as_display!(ResourceError);

/// Error returned by a [`ResourceManager`](crate::resource::ResourceManager) when an operation failed or its
/// result is unknown. [`retry_advice`](Self::retry_advice) classifies it for automatic handling.
///
/// An error from `prepare`, `commit` or `abort` says nothing about the *outcome* of the global transaction. A
/// branch that has voted stays in doubt until it learns the outcome from the coordinator.
#[non_exhaustive]
pub enum ResourceError {
    /// The branch is currently being prepared, committed or rolled back elsewhere. Retry the call shortly.
    Busy {
        /// The busy branch.
        branch: BranchId,
    },
    /// A lock was not granted within the lock timeout. Roll back and retry in a new transaction.
    LockTimeout {
        /// The table name.
        table: String,
        /// The row key, in hexadecimal if it is not text.
        key: String,
        /// Time spent waiting.
        waited: Duration,
    },
    /// No connection became free in time. Retry in a new transaction.
    AcquireTimeout {
        /// Time spent waiting.
        waited: Duration,
    },
    /// So many transactions are waiting for a connection that this one was refused at once. Back off, and retry in a new
    /// transaction.
    Overloaded,
    /// This transaction was chosen as a deadlock victim. Roll back and retry in a new transaction.
    Deadlock {
        /// The table name.
        table: String,
        /// The row key.
        key: String,
    },
    /// Another branch of the *same* global transaction holds the lock. It would hold it until the outcome is
    /// decided, which in turn waits for this branch. Use a shared branch for both calls, or access different
    /// rows.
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
    RepeatedCall {
        /// The table name.
        table: String,
        /// The row key.
        key: String,
    },
    /// Another transaction modified the row after this one read it and before it locked it, so a write would
    /// cause a lost update. Roll back and retry in a new transaction. Use `get_for_update` to read rows that
    /// will be written.
    Conflict {
        /// The table name.
        table: String,
        /// The row key.
        key: String,
    },
    /// The deadline expired before the branch voted, and the branch was rolled back. Retry in a new
    /// transaction with a longer timeout.
    DeadlineExceeded,
    /// The transaction began before the watermark, so it ended long ago. Retry in a new transaction. If a new
    /// transaction gets this error, check the clocks.
    BelowWatermark {
        /// The store's watermark.
        watermark: UnixMillis,
    },
    /// The branch was aborted before this work arrived (*late work*) and can never commit. No action is
    /// needed.
    Aborted {
        /// The aborted branch.
        branch: BranchId,
    },
    /// The local transaction was already rolled back because of an earlier error.
    RolledBack {
        /// The earlier error's message.
        cause: String,
    },
    /// The caller's cluster id differs from the database's, because the database is a copy or the coordinator
    /// address is wrong. Nothing was modified; fix the configuration.
    ForeignClusterId {
        /// The caller's cluster id.
        expected: ClusterId,
        /// The cluster id stored in the database.
        found: ClusterId,
    },
    /// The database rejected a statement, or the driver rejected its arguments or its result.
    Driver {
        /// Retry advice for the database error.
        retry_advice: RetryAdvice,
        /// The driver's error.
        source: Box<dyn Error + Send + Sync>,
    },
    /// A documented size limit was exceeded. Nothing was written, and retrying will not help.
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
    Invalid(String),
    /// The database is already open in another process, or through another handle in this one. Close it there
    /// first.
    AlreadyOpen {
        /// The database file.
        what: String,
    },
    /// The database could not be opened.
    Open {
        /// The database file.
        what: String,
        /// The underlying error.
        source: Box<dyn Error + Send + Sync>,
    },
    /// The database is unreachable or the connection broke. It is **unknown** whether the operation took
    /// effect. Retry the call; all branch operations are idempotent.
    Unavailable(Box<dyn Error + Send + Sync>),
    /// The store closed itself after a failed disk write. Whether the most recent operations took effect is
    /// unknown until it is reopened. The redb store tries to reopen every second; other stores may need to be
    /// reopened explicitly, or the process restarted.
    Failed(Arc<dyn Error + Send + Sync>),
    /// The store was closed. Either the process is shutting down or this is a bug.
    Closed,
}

impl fmt::Display for ResourceError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Busy { branch } => write!(f, "branch {branch} is busy; retry the call"),
            Self::LockTimeout { table, key, waited } => write!(
                f,
                "timed out after {waited:?} waiting for the lock on `{table}`/{key}; its holder may be in doubt, see \
                 `synod txn list --in-doubt`"
            ),
            Self::AcquireTimeout { waited } => write!(
                f,
                "timed out after {waited:?} waiting for a free database connection; if this is frequent, raise \
                 `max_connections`, or limit the number of concurrent requests"
            ),
            Self::Overloaded => f.write_str(
                "overloaded: too many transactions are waiting for a database connection; try again later, and if this is \
                 frequent, add capacity or raise `max_connections`",
            ),
            Self::Deadlock { table, key } => {
                write!(f, "deadlock on `{table}`/{key}; this transaction is the victim")
            }
            Self::LockedBySiblingBranch { table, key, holder } => write!(
                f,
                "`{table}`/{key} is locked by branch {holder} of the same global transaction; if both calls need \
                 this row, use `begin_shared` in place of keys"
            ),
            Self::RepeatedCall { table, key } => write!(
                f,
                "`{table}`/{key} is locked by an earlier execution of the same call: the request was repeated"
            ),
            Self::Conflict { table, key } => write!(
                f,
                "`{table}`/{key} was changed by another transaction after this one read it"
            ),
            Self::DeadlineExceeded => f.write_str("the branch's deadline expired before it was prepared"),
            Self::BelowWatermark {
                watermark: UnixMillis(ms),
            } => write!(
                f,
                "the transaction began before the store's watermark ({ms} ms since the Unix epoch); late work is rejected"
            ),
            Self::Aborted { branch } => {
                write!(f, "branch {branch} is already aborted; late work is rejected")
            }
            Self::RolledBack { cause } => write!(f, "the local transaction was rolled back earlier: {cause}"),
            Self::ForeignClusterId { expected, found } => write!(
                f,
                "the database belongs to coordinator {found}, not to {expected}"
            ),
            Self::Driver { source, .. } => write!(f, "database error: {source}"),
            Self::TooLarge {
                what,
                bytes,
                max_bytes,
            } => write!(f, "{what}: {bytes} bytes, and at most {max_bytes} are allowed"),
            Self::Invalid(message) => f.write_str(message),
            Self::AlreadyOpen { what } => write!(
                f,
                "{what} is already open in another process or through another handle"
            ),
            Self::Open { what, source } => write!(f, "cannot open {what}: {}", error_message(&**source)),
            Self::Unavailable(source) => write!(
                f,
                "the store is unavailable, the operation may or may not have taken effect: {}",
                error_message(&**source)
            ),
            Self::Failed(source) => write!(
                f,
                "the store closed itself after a failed write and will reopen when the disk recovers: {}",
                error_message(&**source)
            ),
            Self::Closed => f.write_str("the store is closed"),
        }
    }
}

impl Error for ResourceError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        let cause: &(dyn Error + 'static) = match self {
            Self::Driver { source, .. } | Self::Open { source, .. } | Self::Unavailable(source) => &**source,
            Self::Failed(source) => &**source,
            _ => return self.class().as_source(),
        };
        // A transparent wrapper leaves only the source to classify this error by. The message includes the cause anyway.
        match [self.class(), ErrorClass::MayHaveCommitted].contains(&ErrorClass::of(cause)) {
            true => Some(cause),
            false => self.class().as_source(),
        }
    }
}

impl ResourceError {
    pub(crate) fn class(&self) -> ErrorClass {
        match self {
            // The same work would take as long again.
            Self::DeadlineExceeded => ErrorClass::DeadlineExceeded,
            // The service is shutting down, and another instance can take over.
            Self::Closed => ErrorClass::Transient,
            error => ErrorClass::transient_if(error.retry_advice() != RetryAdvice::Permanent),
        }
    }

    /// Returns whether and how to retry.
    #[must_use]
    pub fn retry_advice(&self) -> RetryAdvice {
        match self {
            Self::Driver { retry_advice, .. } => *retry_advice,
            Self::Busy { .. } | Self::Unavailable(_) => RetryAdvice::RetryCall,
            Self::LockTimeout { .. }
            | Self::AcquireTimeout { .. }
            | Self::Overloaded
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
            super::sql::read_cause(&*source, super::sql::retry_advice).flatten()
        {
            return Ok(Self::Driver { retry_advice, source });
        }
        Err(source)
    }
}

/// Only an error of the connection or the pool is an outage, after which the statement's effect is unknown.
#[cfg(any(feature = "postgres", feature = "mysql"))]
impl From<sqlx::Error> for ResourceError {
    fn from(error: sqlx::Error) -> Self {
        match error {
            // For example, the URL requires TLS but sqlx was built without it.
            sqlx::Error::Configuration(cause) | sqlx::Error::Tls(cause) => {
                Self::Invalid(format!("cannot connect with the given configuration: {cause}"))
            }
            sqlx::Error::Io(_)
            | sqlx::Error::Protocol(_)
            | sqlx::Error::WorkerCrashed
            | sqlx::Error::PoolTimedOut
            | sqlx::Error::PoolClosed => Self::Unavailable(
                super::text::explain_certificate(&error.to_string()).map_or_else(|| error.into(), Into::into),
            ),
            // The server rejected the statement, or its result is not what the caller expects, as with `RowNotFound`.
            error => Self::Driver {
                retry_advice: super::sql::retry_advice(&error).unwrap_or(RetryAdvice::Permanent),
                source: error.into(),
            },
        }
    }
}
