//! The library's statements on a connection that the application's code has used (T23). Nothing about such a connection
//! is inferred from the absence of an error.
//!
//! After a query's future is dropped, sqlx 0.9.1 may take the rest of its response, even the contents of a row, for the
//! response to the next statement: on PostgreSQL after `COPY`, and on MySQL after any query. It then fails, hangs, panics
//! or reports a false success. Each statement therefore returns a nonce, which only its own response can contain.

use std::panic::AssertUnwindSafe;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};

use futures::FutureExt as _;

use super::PooledConnection;
use super::timeouts::with_timeout;
use crate::random::random_u64;
use crate::resource::ResourceError;
use crate::stores::sql::connection::{QueryResult, SqlConnection, SqlValue, SqlxConnection};
use crate::stores::sql::isolation::Isolation;
use crate::stores::sql::statement::Statement;
use crate::stores::sql::tables::SystemTables;

/// The owner of the connection on which the work runs. Every difference between the library's SQL around the work and the
/// agent's is a `match` on this option, in a database's `transaction_sql` module.
#[derive(Clone, Copy, Debug)]
pub(in crate::stores) enum ConnectionOwner {
    /// The library may change the session at will, and reads the results of its statements.
    Library(Isolation),
    /// An SDK or a [driver](crate::stores::driver) runs the scripts and cannot react to their results. The connection then
    /// returns to the application's pool, whose settings and isolation level the scripts must preserve.
    #[cfg_attr(not(feature = "driver"), expect(dead_code, reason = "nothing runs scripts"))]
    Application(Enlistment),
}

/// A local transaction on a connection of the application.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Enlistment {
    /// A random number below 2^63, by which the agent can terminate the connection while the transaction is open.
    pub(crate) tag: u64,
    pub(crate) fingerprint: Fingerprint,
    #[cfg(feature = "driver")]
    pub(crate) left_ms: u64,
}

/// Numbers that the application's connection must share with the agent's. Otherwise it could prepare a branch in a copy of
/// the database, where no agent looks (T11).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fingerprint {
    pub(crate) login: i64,
    /// Changes when the server restarts or fails over.
    pub(crate) server: i64,
}

/// Precedes a handler or guard that shares its transaction with earlier work. Rolling back to an older savepoint
/// destroys this one, and so does the end of the transaction. Releasing it therefore proves that neither happened, and
/// removes the savepoints that the work has left.
pub(in crate::stores) const SAVEPOINT: &str = "SAVEPOINT synod$work;";

/// Returns the SQL that releases the [`SAVEPOINT`], if the work began with one.
pub(in crate::stores) fn release_sql(has_savepoint: bool) -> &'static str {
    if has_savepoint {
        "RELEASE SAVEPOINT synod$work;"
    } else {
        ""
    }
}

/// Only the first nonce is random, which keeps all of them apart from the application's data.
fn new_nonce() -> u64 {
    static NEXT: LazyLock<AtomicU64> = LazyLock::new(|| AtomicU64::new(random_u64() >> 2));
    NEXT.fetch_add(1, Ordering::Relaxed)
}

/// Awaits a statement whose last row, if it has any, must end with the nonce.
async fn verify(
    nonce: u64,
    running: impl Future<Output = Result<QueryResult, sqlx::Error>>,
) -> Result<QueryResult, sqlx::Error> {
    let is_own = |row: &Vec<SqlValue>| row.last() == Some(&nonce.into());
    match AssertUnwindSafe(running).catch_unwind().await {
        Ok(Ok(result)) if result.rows.last().is_none_or(is_own) => Ok(result),
        Ok(Err(error @ (sqlx::Error::Database(_) | sqlx::Error::Io(_)))) => Err(error),
        _ => Err(out_of_sync()),
    }
}

fn out_of_sync() -> sqlx::Error {
    let text = "the connection is out of sync, because a query was dropped before it finished";
    sqlx::Error::Protocol(text.to_owned())
}

/// Runs a script that is empty or ends with a semicolon, and checks that the response belongs to it. After an error,
/// the script may have run nevertheless.
pub(in crate::stores) async fn run_verified(
    connection: &mut impl SqlConnection,
    script: &str,
) -> Result<(), sqlx::Error> {
    let nonce = new_nonce();
    run_with_nonce(connection, format!("{script} SELECT {nonce}"), nonce).await
}

/// Like [`run_verified`], for a script whose last row ends with the nonce.
async fn run_with_nonce(
    connection: &mut impl SqlConnection,
    script: String,
    nonce: u64,
) -> Result<(), sqlx::Error> {
    let result = verify(nonce, connection.run_script(script)).await?;
    result.rows.last().map(drop).ok_or_else(out_of_sync)
}

impl<C: SqlxConnection> PooledConnection<C> {
    /// Like [`run_verified`], after work that is to be kept. Convert the error with [`work_error`].
    pub(in crate::stores) async fn run_after_work(&mut self, script: &str) -> Result<(), sqlx::Error> {
        self.run_after_work_with(|_, nonce| format!("{script} SELECT {nonce}"))
            .await
    }

    /// Like [`run_after_work`](Self::run_after_work), for a script whose last row ends with the nonce that it is given.
    pub(in crate::stores) async fn run_after_work_with(
        &mut self,
        script: impl FnOnce(&Self, u64) -> String,
    ) -> Result<(), sqlx::Error> {
        if !self.is_at_base_depth() {
            let text = "a nested transaction is still open, or its `begin` failed or was dropped, after which sqlx rolls back too much";
            return Err(sqlx::Error::Protocol(text.to_owned()));
        }
        let nonce = new_nonce();
        let script = script(self, nonce);
        with_timeout(run_with_nonce(self, script, nonce)).await
    }
}

/// Explains why the library's statement failed after the application's work. The transaction must be rolled back.
pub(in crate::stores) fn work_error(error: sqlx::Error) -> ResourceError {
    let text = match (&error, error_code(&error).as_deref()) {
        // Timing decides whether this happens again.
        (sqlx::Error::Protocol(cause), _) => return ResourceError::RolledBack { cause: cause.clone() },
        // PostgreSQL: no such cursor, and no transaction.
        (_, Some("34000" | "25P01")) => {
            "the work ended its local transaction with COMMIT or ROLLBACK, or ran CLOSE ALL; use a nested `begin`"
        }
        // No such savepoint.
        (_, Some("3B001" | "1305")) => {
            "the work used a savepoint that is not its own, as sqlx does when a nested `commit` is dropped, or it ended \
             its local transaction; on MySQL, a statement such as `TRUNCATE` or an ignored deadlock ends it too"
        }
        // A guard that `require` has built, in `mysql/transaction_sql.rs`.
        (_, Some("1231")) => {
            "the work turned off both `unique_checks` and `foreign_key_checks`, with which MariaDB can silently undo \
             earlier writes, or it deleted a row of Synod's; leave one of the checks on"
        }
        (_, Some("25006")) => {
            "the work made its transaction read-only, so Synod cannot record it; remove `SET TRANSACTION READ ONLY`"
        }
        _ => return error.into(),
    };
    ResourceError::Invalid(text.to_owned())
}

/// Returns PostgreSQL's SQLSTATE, or MySQL's error number.
pub(in crate::stores) fn error_code(error: &sqlx::Error) -> Option<String> {
    let error = error.as_database_error()?;
    #[cfg(feature = "mysql")]
    if let Some(error) = error.try_downcast_ref::<sqlx::mysql::MySqlDatabaseError>() {
        return Some(error.number().to_string());
    }
    error.code().map(Into::into)
}

/// Returns whether a prepared statement is missing on PostgreSQL, because the work has run `DEALLOCATE`.
pub(in crate::stores) fn is_deallocated(error: &sqlx::Error) -> bool {
    error_code(error).as_deref() == Some("26000")
}

impl SystemTables {
    /// Runs statements in the middle of the application's work, and under its role. Each row of the last one ends with
    /// the nonce that `statements` is given. `grants` takes the quoted schema, and returns the grants that they need.
    pub(in crate::stores) async fn run_in_work(
        &self,
        connection: &mut impl SqlConnection,
        grants: fn(&str) -> String,
        statements: impl FnOnce(u64) -> Vec<Statement>,
    ) -> Result<QueryResult, ResourceError> {
        let nonce = new_nonce();
        match verify(nonce, self.run_each(connection, statements(nonce))).await {
            Ok(result) if result.rows.is_empty() => {
                Ok(run_verified(connection, "").await.map(|()| result)?)
            }
            Err(error) if matches!(error_code(&error).as_deref(), Some("42501" | "1142")) => {
                Err(ResourceError::Invalid(format!(
                    "{error}; the transaction's current role needs these privileges: {}",
                    grants(self.quoted_schema())
                )))
            }
            result => Ok(result?),
        }
    }
}
