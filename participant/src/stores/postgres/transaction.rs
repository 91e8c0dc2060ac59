//! The PostgreSQL transaction handle passed to user code, and the checks around that code (T23).

use std::sync::Arc;

use sqlx::PgConnection;
use tokio::time::Instant;

use super::{Isolation, PostgresDatabase, PostgresInner, transaction_sql};
use crate::resource::{BranchContext, ResourceError, RetryAdvice};
use crate::stores::sql::{
    ConnectionCell, ConnectionOwner, PooledConnection, Replication as _, SqlConnection as _, SqlValue,
    shared_methods, with_timeout, work_error,
};

/// See [`base_depth`](crate::stores::sql::SessionSql::base_depth). After fewer failures than this, all statements fail.
/// After more, the connection is still read-only.
pub(super) const BASE_DEPTH: usize = 3;

/// A local PostgreSQL transaction. Dereferences to the sqlx connection, and rolls back when dropped.
pub struct PostgresTransaction {
    pub(in crate::stores) connection: ConnectionCell<PgConnection>,
    pub(super) store: Arc<PostgresInner>,
    context: Option<BranchContext>,
    /// The time that the transaction was given when it began.
    left_ms: u64,
    /// Whether the current work began with a savepoint. Work that has its transaction to itself needs none.
    has_savepoint: bool,
    pub(in crate::stores) isolation: Isolation,
    /// Confirms steps as part of the prepare.
    pub(super) confirm_sql: String,
}

shared_methods!(Transaction, PostgresTransaction, PgConnection);

impl PostgresDatabase {
    /// Begins a local transaction that the application's code can neither commit nor continue after a rollback.
    /// `left_ms` is called after the wait for a connection.
    pub(super) async fn begin_protected(
        &self,
        left_ms: impl Fn() -> u64,
        branch: Option<&BranchContext>,
    ) -> Result<PostgresTransaction, ResourceError> {
        let inner = &self.inner;
        let owner = ConnectionOwner::Library(self.isolation);
        let access = if self.is_read_only {
            transaction_sql::FORBID_WRITES
        } else {
            ""
        };
        let gtid = branch.map(|context| context.branch.gtid);
        let text = |_| inner.transaction_sql.begin(owner, left_ms(), gtid) + access;
        let connections = &inner.sql_store.connections;
        let (connection, is_read_only) = connections.begin(self.quota, branch, text).await?;
        if is_read_only.value().map(SqlValue::text) == Some("on") {
            return Err(ResourceError::Unavailable("the server is read-only".into()));
        }
        Ok(PostgresTransaction {
            connection: ConnectionCell::new(connection),
            store: inner.clone(),
            context: branch.cloned(),
            left_ms: left_ms(),
            has_savepoint: false,
            isolation: self.isolation,
            confirm_sql: String::new(),
        })
    }
}

impl PostgresTransaction {
    /// Checks the work so far, and protects it from the next guard or handler. With `cleanup`, that work is another
    /// handler's: the deferred checks run now, the role and the settings are reset, and then `cleanup` runs.
    pub(super) async fn begin_next_work(&mut self, cleanup: Option<&str>) -> Result<(), ResourceError> {
        let gtid = self.context().map(|context| context.branch.gtid);
        let store = self.store.clone();
        let timeouts = store.transaction_sql.limit_time(self.owner(), self.left_ms, gtid);
        let startup_settings = &store.transaction_sql.startup_settings;
        let setup = cleanup.map(|cleanup| format!("{startup_settings}{timeouts} {cleanup}"));
        let script = transaction_sql::next_work(self.has_savepoint, setup.as_deref());
        self.has_savepoint = true;
        let connection = self.pooled();
        connection.run_after_work(&script).await.map_err(work_error)?;
        let after_connect = &store.sql_store.connector().after_connect;
        if cleanup.is_some() && after_connect.is_set() {
            let restored = with_timeout(after_connect.run(connection)).await;
            restored.map_err(|error| match ResourceError::from(error) {
                error if error.retry_advice() != RetryAdvice::Permanent => error,
                error => ResourceError::Invalid(format!(
                    "`after_connect` must be repeatable inside a transaction, because it runs again between the calls \
                     of a shared branch: {error}"
                )),
            })?;
            connection.run_after_work(&timeouts).await.map_err(work_error)?;
        }
        Ok(())
    }

    pub(super) fn context(&self) -> Option<&BranchContext> {
        self.context.as_ref()
    }

    pub(super) fn owner(&self) -> ConnectionOwner {
        ConnectionOwner::Library(self.isolation)
    }

    /// Returns the SQL that checks the last work, and permits the commit.
    pub(super) fn end_work_sql(&self) -> String {
        let branch = self.context().map(|context| context.branch);
        self.store
            .transaction_sql
            .end_work(self.owner(), self.has_savepoint, branch)
    }

    /// Commits, after [`end_work_sql`](Self::end_work_sql) has succeeded in a round trip of its own. The server would run
    /// a commit that was sent with it even if its response could not be verified.
    pub(super) async fn commit(self) -> Result<(), ResourceError> {
        let commit = self.store.transaction_sql.commit(self.owner());
        let standbys = self.store.standbys.clone();
        let mut connection = self.into_connection();
        let began_at = Instant::now();
        let committed = with_timeout(connection.run_script(commit)).await;
        if committed.is_ok() {
            standbys
                .confirm_after(&mut connection, began_at.elapsed())
                .await?;
        }
        Ok(connection.finish(committed).map(drop)?)
    }

    /// Checks the work of a read-only route, and rolls back.
    pub(super) async fn end_read_only(mut self) -> Result<(), ResourceError> {
        let script = format!(
            "{} {}",
            self.end_work_sql(),
            self.store.transaction_sql.rollback()
        );
        self.pooled().run_after_work(&script).await.map_err(work_error)?;
        self.into_connection().recycle();
        Ok(())
    }
}

impl Drop for PostgresTransaction {
    fn drop(&mut self) {
        if let Some(context) = &self.context {
            self.store.branches.remove_working(&context.branch);
        }
        self.connection
            .spawn_rollback(|_| self.store.transaction_sql.rollback());
    }
}
