//! The transaction handle passed to user code, and the checks around that code (T23).

use std::collections::VecDeque;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use sqlx::MySqlConnection;
use synod_participant_core::step::StepId;

use super::transaction_sql::{record_handler, script};
use super::{Isolation, MySqlInner};
use crate::outbox::Message;
use crate::resource::{BranchContext, ResourceError};
use crate::stores::sql::{BranchName, ConnectionCell, PooledConnection, SAVEPOINT, work_error};

/// See [`base_depth`](crate::stores::sql::SessionSql::base_depth). In a branch, the server rejects `BEGIN`, `COMMIT` and
/// `ROLLBACK`.
pub(super) const BRANCH_DEPTH: usize = 1;

/// The base depth of a connection from its first handler on. Nothing stops a handler's `COMMIT`, which sqlx sends for
/// a nested `commit` at depth 1.
pub(super) const HANDLER_DEPTH: usize = 32;

/// A local MySQL or MariaDB transaction. Dereferences to the sqlx connection, and rolls back when dropped.
pub struct MySqlTransaction {
    pub(in crate::stores) connection: ConnectionCell<MySqlConnection>,
    pub(super) store: Arc<MySqlInner>,
    /// `None` outside a branch.
    pub(super) branch: Option<(BranchContext, BranchName)>,
    /// For each new inbox message or barrier request, the statement that records it as applied. Runs after its handler
    /// returns.
    pub(super) applied: VecDeque<String>,
    pub(in crate::stores) isolation: Isolation,
    /// The steps to confirm before the prepare, each with its message.
    pub(super) steps: Vec<(StepId, Option<Message>)>,
    /// The time that the transaction was given when it began.
    left_ms: u64,
    /// Whether the current work began with a [`SAVEPOINT`]. Outside a branch it always does.
    has_savepoint: bool,
}

impl std::fmt::Debug for MySqlTransaction {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MySqlTransaction")
            .field("branch", &self.branch)
            .finish_non_exhaustive()
    }
}

impl MySqlTransaction {
    pub(super) fn new(
        connection: PooledConnection<MySqlConnection>,
        store: Arc<MySqlInner>,
        branch: Option<(BranchContext, BranchName)>,
        isolation: Isolation,
        left_ms: u64,
    ) -> Self {
        Self {
            isolation,
            steps: Vec::new(),
            left_ms,
            has_savepoint: branch.is_none(),
            connection: ConnectionCell::new(connection),
            store,
            branch,
            applied: VecDeque::new(),
        }
    }

    /// Checks the work so far, and protects it from the next guard or handler. A handler also gets the role and the
    /// settings that the transaction began with.
    pub(super) async fn begin_next_work(&mut self, is_other_handler: bool) -> Result<(), ResourceError> {
        let script = match is_other_handler {
            true => format!(
                "{} {}; {SAVEPOINT}",
                self.end_work_sql(self.applied.len().min(1)),
                self.store.transaction_sql.reset_settings(self.left_ms)
            ),
            false => format!("{} {SAVEPOINT}", self.check_sql()),
        };
        self.has_savepoint = true;
        self.pooled().run_after_work(&script).await.map_err(work_error)
    }

    /// Checks the last work. The check takes its own round trip, because the server would run a prepare or a commit that
    /// was sent with it even if its response could not be verified.
    pub(super) async fn end_work(&mut self) -> Result<(), ResourceError> {
        let script = self.end_work_sql(self.applied.len());
        self.pooled().run_after_work(&script).await.map_err(work_error)
    }

    /// Returns the SQL that fails if the transaction has ended, and otherwise records this many messages as applied.
    fn end_work_sql(&mut self, applied_count: usize) -> String {
        let check = self.check_sql();
        let updates = self.applied.drain(..applied_count);
        let applied = script(&Vec::from_iter(
            updates.flat_map(|update| record_handler(update, 1)),
        ));
        format!("{check} {} {applied}", self.pooled().restore_sql)
    }

    fn check_sql(&self) -> String {
        script(&self.store.transaction_sql.check_work(self.has_savepoint))
    }

    /// Checks the work of a read-only route, and rolls back.
    pub(super) async fn end_read_only(mut self) -> Result<(), ResourceError> {
        let name = self.branch.as_ref().map(|(_, name)| name);
        let rollback = self.store.transaction_sql.rollback(name);
        let script = format!("{} {rollback}", self.end_work_sql(0));
        self.pooled().run_after_work(&script).await.map_err(work_error)?;
        self.into_connection().recycle();
        Ok(())
    }

    /// Returns the connection for the library's own statements, which are probed.
    pub(super) fn pooled(&mut self) -> &mut PooledConnection<MySqlConnection> {
        self.connection.get_mut()
    }

    /// Returns the connection. The caller is responsible for ending the transaction.
    pub(super) fn into_connection(mut self) -> PooledConnection<MySqlConnection> {
        self.connection
            .take()
            .expect("the connection is present until taken")
    }
}

impl Deref for MySqlTransaction {
    type Target = MySqlConnection;

    fn deref(&self) -> &MySqlConnection {
        self.connection.get()
    }
}

impl DerefMut for MySqlTransaction {
    fn deref_mut(&mut self) -> &mut MySqlConnection {
        self.connection.get_mut()
    }
}

impl Drop for MySqlTransaction {
    fn drop(&mut self) {
        if let Some((context, _)) = &self.branch {
            self.store.remove_working(&context.branch);
        }
        // Without a runtime, the connection is closed and the server rolls back.
        if let Some(connection) = self.connection.take()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let name = self.branch.as_ref().map(|(_, name)| name);
            let rollback = self.store.transaction_sql.rollback(name);
            let text = format!("{} {rollback}", connection.restore_sql);
            runtime.spawn(connection.roll_back(text));
        }
    }
}
