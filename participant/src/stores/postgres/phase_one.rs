//! Phase 1 for PostgreSQL: one round trip checks the local transaction, inserts the commit marker and prepares it.
//!
//! No branch votes read-only (T15). The server cannot tell whether one only read: a write to a foreign table assigns no
//! transaction id.

use std::time::Duration;

use synod_proto::ids::BranchId;
use tokio::time::Instant;

use super::transaction_sql::gid;
use super::{PostgresDatabase, PostgresInner, PostgresTransaction, termination};
use crate::resource::{BranchContext, PrepareResult, ResourceError, RetryAdvice};
use crate::stores::sql::{
    self, BranchName, BranchPhase, PooledConnection, Replication as _, error_code, is_deallocated,
};

/// Interval at which a terminated connection is checked until it has ended.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(10);

impl PostgresDatabase {
    /// Checks the work, confirms its steps and prepares it.
    pub(super) async fn end_branch(
        self,
        context: BranchContext,
        mut tx: PostgresTransaction,
    ) -> Result<PrepareResult, ResourceError> {
        let (inner, branch) = (&*self.inner, context.branch);
        let left = Duration::from_millis(inner.sql_store.admit(&context)?);
        // A statement whose future was dropped may still be running, and must not keep the branch's locks
        // beyond the deadline. `flush` waits for it, and sends nothing on an idle connection.
        let flushed = tokio::time::timeout(left, tx.pooled().flush()).await;
        flushed
            .map_err(|_| ResourceError::DeadlineExceeded)?
            .map_err(sql::work_error)?;
        inner.branches.begin_prepare(branch)?;
        let name = BranchName::new(inner.sql_store.identity().resource, &context);
        let sql = &inner.transaction_sql;
        let owner = tx.owner();
        let end_work = tx.end_work_sql();
        let confirm = std::mem::take(&mut tx.confirm_sql);
        let mut connection = tx.into_connection();
        let prepare = |connection: &PooledConnection<_>, nonce| {
            let marker = sql.insert_marker(branch, connection.has_marker_statement, nonce);
            format!(
                "{end_work} {} {confirm} {marker} {}",
                sql.leave_work_role(),
                sql.prepare(owner, &name)
            )
        };
        let began_at = Instant::now();
        let Err(error) = connection.run_after_work_with(prepare).await else {
            let confirmed = inner
                .standbys
                .confirm_after(&mut connection, began_at.elapsed())
                .await;
            inner.branches.set(branch, BranchPhase::Prepared(gid(&name)));
            // A rollback would wait for the standbys too. `in_doubt` lists the branch, and it is aborted later.
            confirmed?;
            connection.has_marker_statement = true;
            connection.recycle();
            return Ok(PrepareResult::Durable);
        };
        inner.branches.lock().remove(&branch);
        let code = error_code(&error);
        // Only on a connection that is in sync is the error the script's own.
        let is_rolled_back = code.is_some() && connection.run_after_work(&sql.rollback()).await.is_ok();
        // A first script may or may not have defined the statement, which a rollback does not undo.
        if is_rolled_back && connection.has_marker_statement && !is_deallocated(&error) {
            connection.recycle();
        } else {
            let id = connection.id;
            connection.discard(&error);
            if !is_rolled_back && !matches!(error, sqlx::Error::Io(_)) {
                // Otherwise `in_doubt` lists the branch if it was prepared, and it is aborted later.
                let _is_aborted = Box::pin(inner.abort_unverified(id, branch)).await;
            }
        }
        Err(end_error(error))
    }
}

impl PostgresInner {
    /// Rolls back a branch that the connection with this id may have prepared, or may be about to.
    async fn abort_unverified(&self, id: u64, branch: BranchId) -> Result<(), ResourceError> {
        let kill = termination::kill_sql(id);
        while !self.sql_store.run_check(kill.clone()).await?.rows.is_empty() {
            tokio::time::sleep(EXIT_POLL_INTERVAL).await;
        }
        self.abort(branch).await.map(drop)
    }
}

/// Explains why the script that ends a branch's work has failed.
fn end_error(error: sqlx::Error) -> ResourceError {
    match is_deallocated(&error) {
        true => ResourceError::Driver {
            retry_advice: RetryAdvice::RetryTransaction,
            source: error.into(),
        },
        false => sql::work_error(error),
    }
}
