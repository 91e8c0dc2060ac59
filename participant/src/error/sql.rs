//! Classification of database errors. Those of other libraries are first translated into sqlx's.

use std::error::Error;

use sqlx::error::DatabaseError;

use super::codes::{TransientCause, transient_cause};
use super::{RetryAdvice, chain};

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

/// Applies `read` to the first error of a database library in the source chain.
pub(crate) fn read_cause<T>(error: &(dyn Error + 'static), read: impl Fn(&sqlx::Error) -> T) -> Option<T> {
    chain(error).find_map(|cause| read_one(cause, &read))
}

/// Applies `read` to an error of a database library, and ignores the error's sources.
pub(super) fn read_one<T>(error: &(dyn Error + 'static), read: impl Fn(&sqlx::Error) -> T) -> Option<T> {
    #[cfg(feature = "sea-orm")]
    if let Some(error) = super::driver::hidden_by_sea_orm(error) {
        return Some(read(error));
    }
    #[cfg(feature = "driver")]
    if let Some(failure) = super::driver::classify(error) {
        return Some(read(&failure.into_sqlx()));
    }
    error.downcast_ref().map(read)
}

/// Classifies an error of a database library, or the source that a transparent wrapper leaves of sqlx's.
pub(super) fn is_transient(error: &(dyn Error + 'static)) -> Option<bool> {
    let is_retryable = |error: &sqlx::Error| retry_advice(error) == Some(RetryAdvice::RetryTransaction);
    read_one(error, is_retryable).or_else(|| Some(is_transient_at_server(as_server_error(error)?)))
}

pub(super) fn as_server_error<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a dyn DatabaseError> {
    Some(&**error.downcast_ref::<Box<dyn DatabaseError>>()?)
}

/// Returns PostgreSQL's SQLSTATE, or MySQL's error number.
pub(crate) fn server_code(error: &dyn DatabaseError) -> String {
    #[cfg(feature = "mysql")]
    if let Some(error) = error.try_downcast_ref::<sqlx::mysql::MySqlDatabaseError>() {
        return error.number().to_string();
    }
    error.code().unwrap_or_default().into_owned()
}

fn is_transient_at_server(error: &dyn DatabaseError) -> bool {
    cause_at_server(error).is_some()
}

/// Classifies an error by its code, and by what else the driver reports.
fn cause_at_server(error: &dyn DatabaseError) -> Option<TransientCause> {
    let code = server_code(error);
    let cause = transient_cause(&code);
    #[cfg(feature = "postgres")]
    if let Some(error) = error.try_downcast_ref::<sqlx::postgres::PgDatabaseError>() {
        // After a schema change, a prepared statement fails once on each connection.
        if error.routine() == Some("RevalidateCachedQuery") {
            return Some(TransientCause::Interruption);
        }
        let ends_connection = error.severity() == sqlx::postgres::PgSeverity::Fatal;
        let is_about_connection = matches!(
            cause,
            Some(TransientCause::BrokenConnection | TransientCause::RejectedLogin)
        );
        return cause.filter(|_| ends_connection || !is_about_connection);
    }
    // This is MariaDB's code for a locked account, and unrelated on MySQL.
    cause.filter(|_| code != "4151" || error.message().contains("locked"))
}

/// Returns whether the server rejected the credentials of a new connection, as it may during their rotation.
pub(crate) fn is_rejected_login(error: &dyn DatabaseError) -> bool {
    cause_at_server(error) == Some(TransientCause::RejectedLogin)
}

/// Returns whether the server refused a connection because the role, the database or the server has too many.
pub(crate) fn is_connection_limit(error: &sqlx::Error) -> bool {
    error.as_database_error().and_then(cause_at_server) == Some(TransientCause::ConnectionLimit)
}

/// Classifies an error that another process got from a server during its work, which can raise some codes itself.
#[cfg(feature = "agent")]
pub(crate) fn is_transient_code(code: &str) -> bool {
    // Such a process is read-only after it has ended its own transaction.
    transient_cause(code).is_some_and(|cause| cause != TransientCause::RejectedLogin) && code != "25006"
}

/// Returns whether a code means an outage if it occurs before the work, which therefore cannot have caused it.
#[cfg(feature = "driver")]
pub(crate) fn is_outage_before_work(code: &str) -> bool {
    // A standby rejects `SET TRANSACTION READ WRITE` with 0A000.
    code == "0A000" || transient_cause(code).is_some()
}

/// Returns whether an inbox handler that gets this error would probably get it in every attempt, although its retry
/// advice says otherwise: it exceeded a limit of the server or the driver, or wrote after it had ended its transaction.
pub(crate) fn is_fault_of_handler(error: &sqlx::Error) -> bool {
    let Some(error) = error.as_database_error() else {
        return matches!(error, sqlx::Error::Protocol(_));
    };
    // `max_statement_time`, MySQL's `max_execution_time`, and a write outside the inbox's transaction.
    let mysql_codes = ["1969", "3024", "1792"];
    // `statement_timeout`, `idle_in_transaction_session_timeout`, `transaction_timeout`, out of memory or locks, and a
    // write outside the inbox's transaction, which does not begin on a read-only server.
    let postgres_codes = ["57014", "25P03", "25P04", "53200", "25006"];
    let code = server_code(error);
    mysql_codes.contains(&&*code) || postgres_codes.contains(&&*code)
}

/// Returns whether the error is a serialization failure, or a deadlock in MySQL.
pub(crate) fn is_conflict(error: &sqlx::Error) -> bool {
    let Some(error) = error.as_database_error() else {
        return false;
    };
    // MariaDB's snapshot isolation reports its conflicts with a general SQLSTATE.
    ["1020", "1213"].contains(&&*server_code(error)) || error.code().as_deref() == Some("40001")
}
