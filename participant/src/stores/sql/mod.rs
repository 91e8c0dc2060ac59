//! What the SQL databases have in common. The statements on Synod's own tables are written once for all databases, with `?` for values.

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
pub(super) use commit_marker::{committed, forget, is_proven, proof_text};
pub(crate) use connection::{Answer, SqlConnection, Value};
pub(super) use database::{Database, Dialect, Ours};
#[cfg(feature = "mysql")]
pub(super) use inbox::{BEGUN, applied_text};
pub(super) use inbox::{Inbox, deliveries_text, found};
pub(super) use outbox::{Mailbox, Outbox, publish};
#[cfg(feature = "postgres")]
pub(super) use pool::late;
pub(super) use pool::{Connections, Lent, Words, in_time};
pub(super) use rebind::rebind;
pub(crate) use tables::Tables;
pub(super) use tables::note_restore;

use std::error::Error;
use std::str::FromStr;

use synod_proto::environment::WallClock;
use synod_proto::ids::UnixMillis;

use crate::resource::{Remedy, ResourceError};

/// How strictly a branch is kept apart from others that run beside it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Isolation {
    /// Each statement sees what was committed before it.
    #[default]
    ReadCommitted,
    /// All statements see what was committed before the first one; a row that was changed since cannot be written.
    RepeatableRead,
    /// As if one transaction of this database ran after the other. A branch in doubt can make other transactions fail
    /// until its outcome is known.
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

/// By this machine's clock, as deadlines are.
pub(super) fn now() -> UnixMillis {
    WallClock::system().now()
}

/// Errors of PostgreSQL after which a new transaction may succeed: conflicts, deadlocks, timeouts, no prepared
/// transaction or connection left, a connection that the server has ended, a server that stops, starts, or is read-only
/// during a switch-over.
#[cfg(feature = "postgres")]
const PASSING_IN_POSTGRES: [&str; 13] = [
    "40001", "40P01", "55P03", "57014", "53200", "53300", "25P03", "25P04", "25006", "57P01", "57P02",
    "57P03", "57P05",
];

/// The same of MariaDB. After the server has rolled an XA transaction back, it answers with 1402, 1613 or 1614.
#[cfg(feature = "mysql")]
const PASSING_IN_MARIADB: [u16; 13] = [
    1213, 1205, 1020, 1040, 1053, 1317, 1927, 1969, 1290, 1792, 1402, 1613, 1614,
];

/// The remedy for a server's error; `None` for other errors.
pub(super) fn remedy(error: &(dyn Error + 'static)) -> Option<Remedy> {
    let error = match error.downcast_ref::<sqlx::Error>()? {
        sqlx::Error::Database(error) => error,
        sqlx::Error::Io(_) | sqlx::Error::Protocol(_) | sqlx::Error::WorkerCrashed => {
            return Some(Remedy::NewTransaction);
        }
        _ => return None,
    };
    let mut is_passing = false;
    #[cfg(feature = "postgres")]
    if let Some(error) = error.try_downcast_ref::<sqlx::postgres::PgDatabaseError>() {
        // After a change of the schema, a prepared statement fails once on each connection.
        let is_stale = error.routine() == Some("RevalidateCachedQuery");
        is_passing = PASSING_IN_POSTGRES.contains(&error.code()) || is_stale;
    }
    #[cfg(feature = "mysql")]
    if let Some(error) = error.try_downcast_ref::<sqlx::mysql::MySqlDatabaseError>() {
        is_passing = PASSING_IN_MARIADB.contains(&error.number());
    }
    Some(if is_passing {
        Remedy::NewTransaction
    } else {
        Remedy::Fix
    })
}

/// The connect options in a URL with one of these schemes. sqlx would accept any scheme.
pub(super) fn read_url<O: FromStr<Err = sqlx::Error>>(
    url: &str,
    schemes: [&str; 2],
) -> Result<O, ResourceError> {
    let scheme = url.split_once("://").map_or("", |(scheme, _)| scheme);
    if !schemes.contains(&scheme) {
        let [scheme, _] = schemes;
        return Err(ResourceError::Invalid(format!(
            "a URL `{scheme}://user@host/database` is needed"
        )));
    }
    O::from_str(url)
        .map_err(|error| ResourceError::Invalid(format!("the database's URL cannot be read: {error}")))
}

/// If the server has answered with an error, nothing took effect. After any other error that is not known.
impl From<sqlx::Error> for ResourceError {
    fn from(error: sqlx::Error) -> Self {
        match error {
            // For example a URL that wants TLS, with a sqlx that was compiled without.
            sqlx::Error::Configuration(_) | sqlx::Error::Tls(_) => Self::Invalid(format!(
                "the connection cannot be made as it was asked for: {error}"
            )),
            sqlx::Error::Database(_) => Self::Driver {
                remedy: remedy(&error).unwrap_or(Remedy::Fix),
                source: error.into(),
            },
            error => Self::Unavailable(error.into()),
        }
    }
}
