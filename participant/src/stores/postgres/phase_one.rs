//! Phase 1 for PostgreSQL: one round trip checks the local transaction, inserts the commit marker and prepares it.
//!
//! The check and the insert are prepared statements, because parsing and planning them takes longer than running
//! them. They cannot be one statement: PostgreSQL checks an `INSERT` against the current role and against
//! `SET TRANSACTION READ ONLY` before it evaluates any expression, and a branch may have set either.

use std::time::Duration;

use synod_proto::ids::BranchId;

use super::{PgBranchPhase, PostgresInner, PostgresTransaction};
use crate::resource::{BranchContext, PrepareResult, ResourceError, RetryAdvice};
use crate::stores::sql::{self, BranchName, SqlConnection as _};

/// Sets a transaction-local flag, so that the vote query detects if user code ended the transaction.
pub(super) const SET_BRANCH_OPEN: &str = "SET LOCAL synod.branch = 'open'";

/// Restores the login role, which `RESET ALL` does not do.
pub(super) const RESET_ROLE: &str = "RESET SESSION AUTHORIZATION; RESET ROLE";

const READ_ONLY: &str = "synod: read only";
const ENDED: &str = "synod: ended";

/// The SQLSTATE for a prepared statement that does not exist.
const NO_STATEMENT: &str = "26000";

impl PostgresInner {
    pub(super) async fn prepare(
        &self,
        context: &BranchContext,
        mut tx: PostgresTransaction,
    ) -> Result<PrepareResult, ResourceError> {
        let branch = context.branch;
        let left = Duration::from_millis(self.sql_store.admit(context)?);
        // A statement whose future was dropped may still be running, and must not keep the branch's locks
        // beyond the deadline. `flush` waits for it, and sends nothing on an idle connection.
        let flushed = tokio::time::timeout(left, tx.pooled().flush()).await;
        flushed.map_err(|_| ResourceError::DeadlineExceeded)??;
        match self.branches().get_mut(&branch) {
            Some(stage @ PgBranchPhase::Working) => *stage = PgBranchPhase::Preparing,
            _ => return Err(ResourceError::Aborted { branch }),
        }
        let BranchName { global, branch: rest } =
            BranchName::new(self.sql_store.identity().resource, context);
        let name = format!("{global}_{rest}");
        let mut connection = tx.into_connection();
        let script = self.prepare_sql(branch, &name, connection.has_marker_statement);
        let error = match sql::with_timeout(connection.run_script(script)).await {
            Ok(_) => {
                connection.has_marker_statement = true;
                connection.recycle();
                self.branches().insert(branch, PgBranchPhase::Prepared(name));
                return Ok(PrepareResult::Durable { proof: 0 });
            }
            Err(error) => error,
        };
        self.branches().remove(&branch);
        let Some(rejection) = error.as_database_error() else {
            // The branch may have been prepared. If so, `in_doubt` lists it and it is aborted.
            connection.discard(&error);
            return Err(error.into());
        };
        if rejection.message().contains(READ_ONLY) {
            tokio::spawn(connection.roll_back(rollback_sql()));
            return Ok(PrepareResult::ReadOnly);
        }
        // Close the connection: later statements may have changed state that `RESET` does not restore.
        if rejection.message().contains(ENDED) {
            let text = "the branch ended its local transaction with COMMIT or ROLLBACK; use a nested `begin`";
            return Err(ResourceError::Invalid(text.to_owned()));
        }
        // User code ran `DEALLOCATE ALL` on this connection, so close it.
        if rejection.code().as_deref() == Some(NO_STATEMENT) {
            return Err(ResourceError::Driver {
                retry_advice: RetryAdvice::RetryTransaction,
                source: error.into(),
            });
        }
        // Otherwise close it: the script may or may not have defined the statement, which a rollback does not undo.
        if connection.has_marker_statement {
            tokio::spawn(connection.roll_back(rollback_sql()));
        }
        Err(error.into())
    }

    /// Returns the script that prepares a branch under this name.
    ///
    /// A connection's first branch defines the marker statement, which locks the table. Doing so on connect would
    /// make phase 2 wait for a `VACUUM FULL` that itself waits for a prepared branch.
    fn prepare_sql(&self, branch: BranchId, name: &str, has_marker_statement: bool) -> String {
        let definition = match has_marker_statement {
            true => String::new(),
            false => {
                let table = self.sql_store.tables.sql("synod_branch");
                format!("PREPARE synod_marker AS INSERT INTO {table} VALUES ($1, $2, $3); ")
            }
        };
        let gtid = u128::from_be_bytes(branch.gtid.to_bytes());
        let (call, execution) = (branch.call.0.cast_signed(), branch.execution.0.cast_signed());
        // An `E` string means the same whatever the branch has set `standard_conforming_strings` to.
        format!(
            "EXECUTE synod_vote; {definition}EXECUTE synod_marker (E'\\\\x{gtid:032x}', {call}, {execution}); \
             PREPARE TRANSACTION '{name}'"
        )
    }
}

/// Returns the SQL that defines the vote query on a new connection.
///
/// `PREPARE TRANSACTION` reports success without preparing anything if a statement has failed or user code
/// has ended the transaction. The vote query runs first and fails in both cases. It also fails for a
/// transaction that has no id, and is therefore read-only. A serializable
/// transaction is never read-only, because its reads are valid only if it commits.
///
/// The query then does the same as [`RESET_ROLE`], because only the role that prepares a branch can finish it.
pub(super) fn vote_sql() -> String {
    format!(
        "PREPARE synod_vote AS SELECT CASE WHEN coalesce(current_setting('synod.branch', true), '') = '' \
         THEN (current_setting('server_version') || ' {ENDED}')::bigint \
         WHEN pg_current_xact_id_if_assigned() IS NULL AND current_setting('transaction_isolation') <> 'serializable' \
         THEN (current_setting('server_version') || ' {READ_ONLY}')::bigint \
         ELSE length(set_config('session_authorization', NULL, false) || set_config('role', NULL, false)) END;"
    )
}

/// Returns the SQL that rolls back and restores the login role. A rollback alone would not undo a role that
/// user code set after its own `COMMIT`.
pub(super) fn rollback_sql() -> String {
    format!("ROLLBACK; {RESET_ROLE}")
}
