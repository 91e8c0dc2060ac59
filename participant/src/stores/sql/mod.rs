//! Code shared by the SQL resource managers. Statements on Synod's system tables are written once for all
//! databases, with `?` placeholders.

mod branch_name;
mod commit_marker;
mod connection;
mod database;
mod inbox;
mod outbox;
mod pool;
mod rebind;
mod tables;

pub(super) use branch_name::BranchName;
pub(super) use commit_marker::{committed, forget, has_commit_marker, insert_marker_sql};
pub(crate) use connection::{QueryResult, SqlConnection, SqlValue};
pub(super) use database::{Dialect, SqlStore, SystemDatabase};
#[cfg(feature = "mysql")]
pub(super) use inbox::{IN_PROGRESS_ID, applied_sql};
pub(super) use inbox::{SqlInboxTables, deliveries_sql, found};
pub(super) use outbox::{MessagingState, SqlOutboxTables, publish};
#[cfg(feature = "postgres")]
pub(super) use pool::timeout_error;
pub(super) use pool::{ConnectionPool, PooledConnection, SessionSql, with_timeout};
pub(super) use rebind::rebind;
pub(crate) use tables::SystemTables;
pub(super) use tables::record_restore_count;

use std::error::Error;
use std::str::FromStr;

use synod_proto::environment::WallClock;
use synod_proto::ids::UnixMillis;

use crate::resource::{ResourceError, RetryAdvice};

/// Transaction isolation level of a branch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Isolation {
    /// Each statement sees the data committed before it began.
    #[default]
    ReadCommitted,
    /// All statements see the data committed before the first one. A row modified since then cannot be
    /// written.
    RepeatableRead,
    /// Transactions in this database behave as if they ran one at a time. An in-doubt branch can cause other
    /// transactions to fail until its outcome is known.
    Serializable,
}

impl Isolation {
    pub(super) fn sql(self) -> &'static str {
        match self {
            Self::ReadCommitted => "READ COMMITTED",
            Self::RepeatableRead => "REPEATABLE READ",
            Self::Serializable => "SERIALIZABLE",
        }
    }
}

/// Returns the time on the local clock, which is the clock used for deadlines.
pub(super) fn now() -> UnixMillis {
    WallClock::system().now()
}

/// PostgreSQL error codes after which a new transaction may succeed: conflicts, deadlocks, timeouts,
/// exhausted prepared transactions or connections, terminated connections, and a server that is stopping,
/// starting or read-only during a switchover.
#[cfg(feature = "postgres")]
const TRANSIENT_POSTGRES_CODES: [&str; 13] = [
    "40001", "40P01", "55P03", "57014", "53200", "53300", "25P03", "25P04", "25006", "57P01", "57P02",
    "57P03", "57P05",
];

/// MariaDB error codes after which a new transaction may succeed. The server returns 1402, 1613 or 1614 after
/// it has rolled back an XA transaction.
#[cfg(feature = "mysql")]
const TRANSIENT_MARIADB_CODES: [u16; 13] = [
    1213, 1205, 1020, 1040, 1053, 1317, 1927, 1969, 1290, 1792, 1402, 1613, 1614,
];

/// Returns the retry advice for a database or connection error from sqlx, and `None` for other errors.
pub(super) fn retry_advice(error: &(dyn Error + 'static)) -> Option<RetryAdvice> {
    let error = match error.downcast_ref::<sqlx::Error>()? {
        sqlx::Error::Database(error) => error,
        sqlx::Error::Io(_) | sqlx::Error::Protocol(_) | sqlx::Error::WorkerCrashed => {
            return Some(RetryAdvice::RetryTransaction);
        }
        _ => return None,
    };
    let mut is_transient = false;
    #[cfg(feature = "postgres")]
    if let Some(error) = error.try_downcast_ref::<sqlx::postgres::PgDatabaseError>() {
        // After a schema change, a prepared statement fails once on each connection.
        let is_stale = error.routine() == Some("RevalidateCachedQuery");
        is_transient = TRANSIENT_POSTGRES_CODES.contains(&error.code()) || is_stale;
    }
    #[cfg(feature = "mysql")]
    if let Some(error) = error.try_downcast_ref::<sqlx::mysql::MySqlDatabaseError>() {
        is_transient = TRANSIENT_MARIADB_CODES.contains(&error.number());
    }
    Some(if is_transient {
        RetryAdvice::RetryTransaction
    } else {
        RetryAdvice::Permanent
    })
}

/// Parses connect options from a URL with one of the given schemes. sqlx itself accepts any scheme.
pub(super) fn parse_url<O: FromStr<Err = sqlx::Error>>(
    url: &str,
    schemes: [&str; 2],
) -> Result<O, ResourceError> {
    let scheme = url.split_once("://").map_or("", |(scheme, _)| scheme);
    if !schemes.contains(&scheme) {
        let [scheme, _] = schemes;
        return Err(ResourceError::Invalid(format!(
            "expected a URL of the form `{scheme}://user@host/database`"
        )));
    }
    O::from_str(url).map_err(|error| ResourceError::Invalid(format!("invalid database URL: {error}")))
}

/// If the server returned an error, the statement had no effect. After any other error, its effect is
/// unknown.
impl From<sqlx::Error> for ResourceError {
    fn from(error: sqlx::Error) -> Self {
        match error {
            // For example, the URL requires TLS but sqlx was built without it.
            sqlx::Error::Configuration(_) | sqlx::Error::Tls(_) => {
                Self::Invalid(format!("cannot connect with the given configuration: {error}"))
            }
            sqlx::Error::Database(_) => Self::Driver {
                retry_advice: retry_advice(&error).unwrap_or(RetryAdvice::Permanent),
                source: error.into(),
            },
            error => Self::Unavailable(error.into()),
        }
    }
}
