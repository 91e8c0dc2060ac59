//! The transaction handle passed to user code, and the checks around that code (T23).

use std::collections::VecDeque;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use sqlx::MySqlConnection;
use synod_participant_core::step::StepId;

use super::flavor::Flavor;
use super::{AUTOCOMMIT, Isolation, MySqlInner, termination, xid};
use crate::outbox::Message;
use crate::resource::{BranchContext, ResourceError};
use crate::stores::sql::{BranchName, PooledConnection, SAVEPOINT, release_sql, work_error};

/// See [`base_depth`](crate::stores::sql::SessionSql::base_depth). In a branch, the server rejects `BEGIN`, `COMMIT` and
/// `ROLLBACK`.
pub(super) const BRANCH_DEPTH: usize = 1;

/// The base depth of a connection from its first handler on. Nothing stops a handler's `COMMIT`, which sqlx sends for
/// a nested `commit` at depth 1.
pub(super) const HANDLER_DEPTH: usize = 32;

/// Restores the session after a transaction that is not a branch.
pub(super) const END_HANDLER: &str = "SET autocommit = 1; SET SESSION TRANSACTION READ WRITE";

/// Fails with error 1242 if both constraint checks are off. MariaDB then loads an empty table without undo records, and a
/// duplicate key silently undoes all earlier writes, even with `INSERT IGNORE`.
const REQUIRE_CHECKS: &str =
    "SET @synod.unused = IF(@@unique_checks OR @@foreign_key_checks, 0, (SELECT 1 UNION SELECT 2));";

/// Fails with error 1242 unless the previous statement matched a row. MariaDB would ignore the error in a `DO`.
const REQUIRE_ROW: &str = "SET @synod.unused = IF(ROW_COUNT() > 0, 0, (SELECT 1 UNION SELECT 2));";

/// The session variables that change what a statement does, by the type of their value. The server has no statement that
/// resets them all.
const TEXT_VARIABLES: [&str; 7] = [
    "sql_mode",
    "time_zone",
    "character_set_client",
    "character_set_results",
    "collation_connection",
    "lc_time_names",
    "completion_type",
];
const NUMBER_VARIABLES: [&str; 10] = [
    "sql_safe_updates",
    "sql_select_limit",
    "max_join_size",
    "max_sort_length",
    "default_week_format",
    "sql_auto_is_null",
    "auto_increment_increment",
    "auto_increment_offset",
    "div_precision_increment",
    "group_concat_max_len",
];

/// Returns an expression for a new connection's [`restore_sql`](PooledConnection::restore_sql), which restores its role
/// and its variables. MariaDB executes the comments that start with `M!`, and MySQL the others.
///
/// It also enables both constraint checks. Without them, InnoDB loads an empty table without undo records.
pub(super) fn restore_sql() -> String {
    let texts = TEXT_VARIABLES.map(|name| format!("', {name} = ', QUOTE(@@{name}), "));
    let numbers = NUMBER_VARIABLES.map(|name| format!("', {name} = ', @@{name}, "));
    format!(
        "CONCAT('SET timestamp = DEFAULT, foreign_key_checks = 1, unique_checks = 1', {}{} \
         /*M! ', check_constraint_checks = ', @@check_constraint_checks, ', max_statement_time = ', @@max_statement_time, \
         '; SET ROLE ', COALESCE(CONCAT('`', REPLACE(CURRENT_ROLE(), '`', '``'), '`'), 'NONE'), */ \
         /*!80400 ', max_execution_time = ', @@max_execution_time, '; SET ROLE ', CURRENT_ROLE(), */ ';')",
        texts.concat(),
        numbers.concat()
    )
}

/// A local MySQL or MariaDB transaction. Dereferences to the sqlx connection, and rolls back when dropped.
pub struct MySqlTransaction {
    connection: Option<PooledConnection<MySqlConnection>>,
    pub(super) store: Arc<MySqlInner>,
    /// `None` outside a branch.
    pub(super) branch: Option<(BranchContext, BranchName)>,
    /// For each new inbox message or barrier request, the statement that records it as applied. Runs after its handler
    /// returns.
    pub(super) applied: VecDeque<String>,
    pub(super) isolation: Isolation,
    /// The steps to confirm before the prepare, each with its message.
    pub(super) steps: Vec<(StepId, Option<Message>)>,
    /// The time that the transaction was given when it began.
    left_ms: u64,
    /// Whether the current work began with a [`SAVEPOINT`]. Outside a branch it always does, because the server does not
    /// reject statements that commit. In an XA transaction it would, but a crash during a one-phase commit can leave
    /// that prepared, and its locks would be held forever.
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
            connection: Some(connection),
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
                self.end_work_sql(),
                self.store.settings_sql(self.left_ms)
            ),
            false => format!("{} {SAVEPOINT}", self.check_sql()),
        };
        self.has_savepoint = true;
        self.pooled().run_after_work(&script).await.map_err(work_error)
    }

    /// Checks the last work. The check takes its own round trip, because the server would run a prepare or a commit that
    /// was sent with it even if its response could not be verified.
    pub(super) async fn end_work(&mut self) -> Result<(), ResourceError> {
        let script = self.end_work_sql();
        self.pooled().run_after_work(&script).await.map_err(work_error)
    }

    /// Returns the SQL that fails if the transaction has ended, and otherwise records the handler as applied.
    fn end_work_sql(&mut self) -> String {
        // The row was written before the work, so it shows that the earlier writes still exist.
        let applied = self.applied.pop_front().map(|update| update + REQUIRE_ROW);
        let (check, applied) = (self.check_sql(), applied.unwrap_or_default());
        format!("{check} {} {applied}", self.pooled().restore_sql)
    }

    fn check_sql(&self) -> String {
        let release = release_sql(self.has_savepoint);
        match self.store.flavor {
            Flavor::MariaDb => format!("{release} {REQUIRE_CHECKS}"),
            Flavor::MySql => release.to_owned(),
        }
    }

    /// Returns the connection for the library's own statements, which are probed.
    pub(super) fn pooled(&mut self) -> &mut PooledConnection<MySqlConnection> {
        self.connection
            .as_mut()
            .expect("the connection is present until taken")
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
        self.connection
            .as_deref()
            .expect("the connection is present until taken")
    }
}

impl DerefMut for MySqlTransaction {
    fn deref_mut(&mut self) -> &mut MySqlConnection {
        self.connection
            .as_deref_mut()
            .expect("the connection is present until taken")
    }
}

impl Drop for MySqlTransaction {
    fn drop(&mut self) {
        let rollback = match &self.branch {
            Some((context, name)) => {
                self.store.remove_working(&context.branch);
                // `XA END` fails after a deadlock. The connection is then closed, which rolls back too.
                format!("XA END {0}; XA ROLLBACK {0}; {AUTOCOMMIT}", xid(name))
            }
            None => format!("ROLLBACK; {END_HANDLER}"),
        };
        // Without a runtime, the connection is closed and the server rolls back.
        if let Some(connection) = self.connection.take()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let withdraw = termination::withdraw_sql(self.store.flavor);
            let text = format!("{} {rollback}; {withdraw};", connection.restore_sql);
            runtime.spawn(connection.roll_back(text));
        }
    }
}
