//! Classification of sqlx errors.

use sqlx::error::DatabaseError;

use super::text::{DATABASE_ERROR, DATABASE_ERROR_CODE, database_label, explain_certificate};
use super::{ResourceError, RetryAdvice, chain};

/// PostgreSQL error codes after which a new transaction may succeed: conflicts, deadlocks, timeouts,
/// exhausted prepared transactions or connections, terminated connections, and a server that is stopping,
/// starting or read-only during a switchover.
#[cfg(feature = "postgres")]
const TRANSIENT_POSTGRES_CODES: [&str; 13] = [
    "40001", "40P01", "55P03", "57014", "53200", "53300", "25P03", "25P04", "25006", "57P01", "57P02",
    "57P03", "57P05",
];

/// MySQL and MariaDB error codes after which a new transaction may succeed. The server returns 1402, 1613 or 1614
/// after it has rolled back an XA transaction. MySQL has its own codes for a statement timeout (3024), `NOWAIT` (3572)
/// and an idle timeout (4031).
#[cfg(feature = "mysql")]
const TRANSIENT_MYSQL_CODES: [u16; 16] = [
    1213, 1205, 1020, 1040, 1053, 1317, 1927, 1969, 1290, 1792, 1402, 1613, 1614, 3024, 3572, 4031,
];

/// Returns the retry advice for a database or connection error from sqlx, and `None` for other errors.
pub(crate) fn retry_advice(error: &sqlx::Error) -> Option<RetryAdvice> {
    match error {
        sqlx::Error::Database(error) if is_transient_at_server(&**error) => {
            Some(RetryAdvice::RetryTransaction)
        }
        sqlx::Error::Database(_) => Some(RetryAdvice::Permanent),
        // An application's own pool reports an unreachable server as a timeout.
        sqlx::Error::Io(_)
        | sqlx::Error::Protocol(_)
        | sqlx::Error::WorkerCrashed
        | sqlx::Error::PoolTimedOut => Some(RetryAdvice::RetryTransaction),
        _ => None,
    }
}

/// Classifies an error of sqlx, or the source that a transparent wrapper leaves of it.
pub(super) fn is_transient(error: &(dyn std::error::Error + 'static)) -> Option<bool> {
    match error.downcast_ref() {
        Some(error) => Some(retry_advice(error) == Some(RetryAdvice::RetryTransaction)),
        None => Some(is_transient_at_server(
            &**error.downcast_ref::<Box<dyn DatabaseError>>()?,
        )),
    }
}

/// Puts a label before the message of the database's error in `text`, which describes `error`, if that has such a cause.
pub(super) fn label_database_message(text: String, error: &(dyn std::error::Error + 'static)) -> String {
    let cause = chain(error).find_map(|cause| match cause.downcast_ref::<sqlx::Error>() {
        Some(cause) => cause.as_database_error(),
        None => Some(&**cause.downcast_ref::<Box<dyn DatabaseError>>()?),
    });
    let Some(cause) = cause.filter(|_| !text.contains(DATABASE_ERROR_CODE)) else {
        return text;
    };
    let label = database_label(&server_code(cause), cause.table(), cause.constraint());
    match text.contains(DATABASE_ERROR) {
        true => text.replacen(DATABASE_ERROR, &label, 1),
        false => text.replacen(cause.message(), &format!("{label}{}", cause.message()), 1),
    }
}

/// Returns PostgreSQL's SQLSTATE, or MySQL's error number.
fn server_code(error: &dyn DatabaseError) -> String {
    #[cfg(feature = "mysql")]
    if let Some(error) = error.try_downcast_ref::<sqlx::mysql::MySqlDatabaseError>() {
        return error.number().to_string();
    }
    error.code().unwrap_or_default().into_owned()
}

fn is_transient_at_server(error: &dyn DatabaseError) -> bool {
    let mut is_transient = false;
    #[cfg(feature = "postgres")]
    if let Some(error) = error.try_downcast_ref::<sqlx::postgres::PgDatabaseError>() {
        // After a schema change, a prepared statement fails once on each connection.
        let is_stale = error.routine() == Some("RevalidateCachedQuery");
        is_transient = TRANSIENT_POSTGRES_CODES.contains(&error.code()) || is_stale;
    }
    #[cfg(feature = "mysql")]
    if let Some(error) = error.try_downcast_ref::<sqlx::mysql::MySqlDatabaseError>() {
        is_transient = TRANSIENT_MYSQL_CODES.contains(&error.number());
    }
    is_transient || is_rejected_login(error)
}

/// Returns whether the server rejected the credentials of a new connection, as it may during their rotation.
pub(crate) fn is_rejected_login(error: &dyn DatabaseError) -> bool {
    #[cfg(feature = "postgres")]
    if let Some(error) = error.try_downcast_ref::<sqlx::postgres::PgDatabaseError>() {
        // An application's function can raise these codes too, but not with this severity.
        return error.code().starts_with("28") && error.severity() == sqlx::postgres::PgSeverity::Fatal;
    }
    // A wrong password (1045, 1698), an expired one (1862), or a locked account.
    #[cfg(feature = "mysql")]
    if let Some(error) = error.try_downcast_ref::<sqlx::mysql::MySqlDatabaseError>() {
        // 4151 is MariaDB's code for the last, and unrelated on MySQL.
        let is_locked = error.number() == 4151 && error.message().contains("locked");
        return is_locked || [1045, 1698, 1862, 3118, 3955].contains(&error.number());
    }
    false
}

/// Classifies an error that another process got from a server, by its SQLSTATE (PostgreSQL) or its number (MySQL).
#[cfg(feature = "agent")]
pub(crate) fn is_transient_code(code: &str) -> bool {
    // Such a process is read-only after it has ended its own transaction. Class 08 is a broken connection.
    (TRANSIENT_POSTGRES_CODES.contains(&code) && code != "25006")
        || (code.len() == 5 && code.starts_with("08"))
        || code
            .parse()
            .is_ok_and(|number| TRANSIENT_MYSQL_CODES.contains(&number))
}

/// Returns whether a code means an outage if it occurs before the work, which therefore cannot have caused it.
#[cfg(feature = "agent")]
pub(crate) fn is_outage_before_work(code: &str) -> bool {
    // A standby rejects `SET TRANSACTION READ WRITE` with 0A000.
    let read_only_server = ["0A000", "25006", "1836"];
    // A wrong or expired password, or a locked account, as during a rotation.
    let failed_login = ["28000", "28P01", "1045", "1820", "1862", "3118", "4151"];
    read_only_server.contains(&code) || failed_login.contains(&code)
}

/// Returns whether an inbox handler that gets this error would probably get it in every attempt, although its retry
/// advice says otherwise: it exceeded a limit of the server or the driver, or wrote after it had ended its transaction.
pub(crate) fn is_fault_of_handler(error: &sqlx::Error) -> bool {
    let Some(error) = error.as_database_error() else {
        return matches!(error, sqlx::Error::Protocol(_));
    };
    // `max_statement_time`, MySQL's `max_execution_time`, and a write outside the inbox's transaction.
    #[cfg(feature = "mysql")]
    if let Some(error) = error.try_downcast_ref::<sqlx::mysql::MySqlDatabaseError>() {
        return [1969, 3024, 1792].contains(&error.number());
    }
    // `statement_timeout`, `idle_in_transaction_session_timeout`, `transaction_timeout`, out of memory or locks, and a
    // write outside the inbox's transaction, which does not begin on a read-only server.
    let codes = ["57014", "25P03", "25P04", "53200", "25006"];
    error.code().is_some_and(|code| codes.contains(&&*code))
}

/// Returns whether the error is a serialization failure, or a deadlock in MySQL.
pub(crate) fn is_conflict(error: &sqlx::Error) -> bool {
    let Some(error) = error.as_database_error() else {
        return false;
    };
    // MariaDB's snapshot isolation reports its conflicts with a general SQLSTATE.
    #[cfg(feature = "mysql")]
    if let Some(error) = error.try_downcast_ref::<sqlx::mysql::MySqlDatabaseError>()
        && error.number() == 1020
    {
        return true;
    }
    error.code().as_deref() == Some("40001")
}

/// Only an error of the connection or the pool is an outage, after which the statement's effect is unknown.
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
                explain_certificate(&error.to_string()).map_or_else(|| error.into(), Into::into),
            ),
            // The server rejected the statement, or its result is not what the caller expects, as with `RowNotFound`.
            error => Self::Driver {
                retry_advice: retry_advice(&error).unwrap_or(RetryAdvice::Permanent),
                source: error.into(),
            },
        }
    }
}
