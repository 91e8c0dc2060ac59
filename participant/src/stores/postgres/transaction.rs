//! The PostgreSQL transaction handle passed to user code, and the checks around that code (T23).

use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use sqlx::PgConnection;
use synod_proto::ids::Gtid;

use super::{Isolation, PostgresDatabase, PostgresInner};
use crate::resource::{BranchContext, ResourceError, RetryAdvice};
use crate::stores::sql::{
    PooledConnection, SAVEPOINT, SqlConnection as _, SqlValue, release_sql, with_timeout, work_error,
};

/// See [`base_depth`](crate::stores::sql::SessionSql::base_depth). After fewer failures than this, all statements fail.
/// After more, [`FORBID_OTHER_WRITES`] still stops writes.
pub(super) const BASE_DEPTH: usize = 3;

/// Makes the connection read-only outside the transaction, so that if the work rolls it back, further writes fail. The
/// setting needs a commit, after which the transaction begins again with the same modes. Returns whether the server itself
/// is read-only.
const FORBID_OTHER_WRITES: &str =
    "SHOW default_transaction_read_only; SET default_transaction_read_only = on; COMMIT AND CHAIN;";

/// Declares a cursor whose query fails. `COMMIT` runs that query, so the work cannot commit while the cursor is open.
pub(super) const FORBID_COMMIT: &str = "DECLARE synod_open CURSOR WITH HOLD FOR \
     SELECT current_setting('synod: the work may not end its local transaction, use a nested `begin`');";

/// Restores the login role, which `RESET ALL` does not do.
pub(super) const RESET_ROLE: &str = "RESET SESSION AUTHORIZATION; RESET ROLE;";

/// The work may have turned off the wait for the disk or for a standby. Only the strongest level is kept.
const RESET_DURABILITY: &str = "SELECT set_config('synchronous_commit', NULL, true) \
                                WHERE current_setting('synchronous_commit') <> 'remote_apply';";

/// An expression for a new connection's [`restore_sql`](PooledConnection::restore_sql). That restores the login role,
/// which may write the library's tables and must own a prepared branch, but first fires the deferred triggers under the
/// work's role. If the role is unchanged they are left to the commit, where a trigger's own writes stay deferred too.
pub(super) const RESTORE_SQL: &str = "format('DO %L; RESET SESSION AUTHORIZATION; RESET ROLE;', \
     format('BEGIN IF current_user <> %L THEN SET CONSTRAINTS ALL IMMEDIATE; END IF; END', current_user))";

/// Gives each constraint its initial mode again, for which there is no statement. A name stands for all constraints of a
/// schema that have it, so this fails if their modes differ.
pub(super) const RESTORE_CONSTRAINTS: &str = "SET CONSTRAINTS ALL DEFERRED; DO $$ DECLARE one record; BEGIN \
     FOR one IN SELECT format('%s.%I', connamespace::regnamespace, conname) AS name, bool_or(condeferred) AS is_mixed \
     FROM pg_constraint WHERE condeferrable AND NOT pg_is_other_temp_schema(connamespace) \
     GROUP BY connamespace, conname HAVING NOT bool_and(condeferred) LOOP \
     IF one.is_mixed THEN RAISE 'a shared branch cannot continue, because only some deferrable constraints named % are \
     initially deferred; rename the others', one.name; END IF; \
     EXECUTE format('SET CONSTRAINTS %s IMMEDIATE', one.name); END LOOP; END $$;";

/// Defines a statement on a new connection, which divides by zero if the role has changed. It takes a fraction of the time
/// of [`RESTORE_SQL`], which the server compiles each time.
///
/// Each rollback executes it too. After `DEALLOCATE ALL` that fails, and the connection is closed. Otherwise the statements
/// in the driver's cache would keep failing.
pub(super) const DEFINE_ROLE_CHECK: &str = "DO $$ BEGIN EXECUTE format('PREPARE synod_same_role AS \
     SELECT 1 / (current_user = %L AND session_user = %L)::int', current_user, session_user); END $$;";

/// A local PostgreSQL transaction. Dereferences to the sqlx connection, and rolls back when dropped.
pub struct PostgresTransaction {
    connection: Option<PooledConnection<PgConnection>>,
    pub(super) store: Arc<PostgresInner>,
    pub(super) context: Option<BranchContext>,
    /// The time that the transaction was given when it began.
    left_ms: u64,
    /// Whether the current work began with a [`SAVEPOINT`]. Work that has its transaction to itself needs none.
    has_savepoint: bool,
    pub(super) isolation: Isolation,
    /// Confirms steps as part of the prepare.
    pub(super) confirm_sql: String,
}

impl std::fmt::Debug for PostgresTransaction {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PostgresTransaction")
            .field("context", &self.context)
            .finish_non_exhaustive()
    }
}

impl PostgresDatabase {
    /// Begins a local transaction that the application's code can neither commit nor continue after a rollback.
    /// `left_ms` is called after the wait for a connection.
    pub(super) async fn begin_protected(
        &self,
        left_ms: impl Fn() -> u64,
        gtid: Option<Gtid>,
    ) -> Result<PostgresTransaction, ResourceError> {
        let inner = &self.inner;
        let text = |_| {
            let (isolation, timeouts) = (self.isolation.sql(), inner.timeouts_sql(left_ms(), gtid));
            format!("BEGIN ISOLATION LEVEL {isolation}; {FORBID_OTHER_WRITES} {timeouts} {FORBID_COMMIT}")
        };
        let (connection, is_read_only) = inner.sql_store.connections.begin(self.quota, text).await?;
        if is_read_only.value().map(SqlValue::text) == Some("on") {
            return Err(ResourceError::Unavailable("the server is read-only".into()));
        }
        Ok(PostgresTransaction {
            connection: Some(connection),
            store: inner.clone(),
            context: None,
            left_ms: left_ms(),
            has_savepoint: false,
            isolation: self.isolation,
            confirm_sql: String::new(),
        })
    }
}

impl PostgresInner {
    fn timeouts_sql(&self, left_ms: u64, gtid: Option<Gtid>) -> String {
        let (lock_timeout_ms, deadline) = (
            left_ms.min(self.lock_timeout_ms),
            self.deadline_settings.sql(left_ms, gtid),
        );
        format!("SET LOCAL lock_timeout = {lock_timeout_ms}; {deadline};")
    }

    /// Returns the SQL that resets the settings after a transaction. A `SET` outlives even a branch that is rolled back
    /// after its vote.
    pub(super) fn reset_sql(&self) -> &'static str {
        // `RESET ALL` would undo the callback's settings.
        match self.options.after_connect.is_set() {
            true => "RESET default_transaction_read_only; RESET synchronous_commit;",
            false => "RESET ALL;",
        }
    }

    /// A rollback alone would not undo what the work set after its own `ROLLBACK`.
    pub(super) fn rollback_sql(&self) -> String {
        format!(
            "ROLLBACK; {RESET_ROLE} {} EXECUTE synod_same_role;",
            self.reset_sql()
        )
    }
}

impl PostgresTransaction {
    /// Checks the work so far, and protects it from the next guard or handler. With `cleanup`, that work is another
    /// handler's: the deferred checks run now, the role and the settings are reset, and then `cleanup` runs.
    pub(super) async fn begin_next_work(&mut self, cleanup: Option<&str>) -> Result<(), ResourceError> {
        let gtid = self.context.as_ref().map(|context| context.branch.gtid);
        let (store, timeouts) = (self.store.clone(), self.store.timeouts_sql(self.left_ms, gtid));
        let reset = cleanup.map_or_else(String::new, |cleanup| {
            format!("SET CONSTRAINTS ALL IMMEDIATE; {RESET_ROLE} RESET ALL; {timeouts} {cleanup}")
        });
        let script = format!("{} {reset} {SAVEPOINT}", release_sql(self.has_savepoint));
        self.has_savepoint = true;
        let connection = self.pooled();
        connection.run_after_work(&script).await.map_err(work_error)?;
        if cleanup.is_some() && store.options.after_connect.is_set() {
            let restored = with_timeout(store.options.after_connect.run(connection)).await;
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

    /// Returns the SQL that checks the last work, and permits the commit. It fails if a statement has failed or the
    /// transaction has ended, in which cases `COMMIT` and `PREPARE TRANSACTION` would report success.
    pub(super) fn end_work_sql(&self) -> String {
        format!("{} CLOSE synod_open;", release_sql(self.has_savepoint))
    }

    /// Commits, after [`end_work_sql`](Self::end_work_sql) has succeeded in a round trip of its own. The server would run
    /// a commit that was sent with it even if its response could not be verified.
    pub(super) async fn commit(self) -> Result<(), ResourceError> {
        let commit = format!(
            "{RESET_DURABILITY} COMMIT; {RESET_ROLE} {}",
            self.store.reset_sql()
        );
        let mut connection = self.into_connection();
        let committed = with_timeout(connection.run_script(commit)).await;
        Ok(connection.finish(committed).map(drop)?)
    }

    /// Returns the connection for the library's own statements, which are probed.
    pub(super) fn pooled(&mut self) -> &mut PooledConnection<PgConnection> {
        self.connection
            .as_mut()
            .expect("the connection is present until taken")
    }

    /// Returns the connection. The caller is responsible for ending the transaction.
    pub(super) fn into_connection(mut self) -> PooledConnection<PgConnection> {
        self.connection
            .take()
            .expect("the connection is present until taken")
    }
}

impl Deref for PostgresTransaction {
    type Target = PgConnection;

    fn deref(&self) -> &PgConnection {
        self.connection
            .as_deref()
            .expect("the connection is present until taken")
    }
}

impl DerefMut for PostgresTransaction {
    fn deref_mut(&mut self) -> &mut PgConnection {
        self.connection
            .as_deref_mut()
            .expect("the connection is present until taken")
    }
}

impl Drop for PostgresTransaction {
    fn drop(&mut self) {
        if let Some(context) = &self.context {
            self.store.remove_working(&context.branch);
        }
        // Without a runtime, the connection is closed and the server rolls back.
        if let Some(connection) = self.connection.take()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn(connection.roll_back(self.store.rollback_sql()));
        }
    }
}
