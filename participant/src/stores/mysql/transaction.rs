//! The transaction handle passed to user code, and the checks around that code (T23).

use std::collections::VecDeque;
use std::sync::Arc;

use sqlx::MySqlConnection;
use synod_participant_core::step::StepId;

use super::transaction_sql::{record_handler, script};
use super::{Isolation, MySqlDatabase, MySqlInner};
use crate::outbox::Message;
use crate::resource::{BranchContext, ResourceError};
use crate::stores::sql::{
    BranchName, ConnectionCell, PooledConnection, SAVEPOINT, shared_methods, work_error,
};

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
    branch: Option<XaBranch>,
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

pub(super) struct XaBranch {
    pub(super) context: BranchContext,
    pub(super) name: BranchName,
}

shared_methods!(Transaction, MySqlTransaction, MySqlConnection);

impl MySqlTransaction {
    pub(super) fn new(
        database: &MySqlDatabase,
        connection: PooledConnection<MySqlConnection>,
        branch: Option<XaBranch>,
        left_ms: u64,
    ) -> Self {
        Self {
            isolation: database.isolation,
            steps: Vec::new(),
            left_ms,
            has_savepoint: branch.is_none(),
            connection: ConnectionCell::new(connection),
            store: database.inner.clone(),
            branch,
            applied: VecDeque::new(),
        }
    }

    pub(super) fn context(&self) -> Option<&BranchContext> {
        Some(&self.branch.as_ref()?.context)
    }

    pub(super) fn branch_name(&self) -> Option<&BranchName> {
        Some(&self.branch.as_ref()?.name)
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
        let rollback = self.store.transaction_sql.rollback(self.branch_name());
        let script = format!("{} {rollback}", self.end_work_sql(0));
        self.pooled().run_after_work(&script).await.map_err(work_error)?;
        self.into_connection().recycle();
        Ok(())
    }
}

impl Drop for MySqlTransaction {
    fn drop(&mut self) {
        if let Some(context) = self.context() {
            self.store.branches.remove_working(&context.branch);
        }
        self.connection.spawn_rollback(|connection| {
            let name = self.branch.as_ref().map(|branch| &branch.name);
            let rollback = self.store.transaction_sql.rollback(name);
            format!("{} {rollback}", connection.restore_sql)
        });
    }
}
