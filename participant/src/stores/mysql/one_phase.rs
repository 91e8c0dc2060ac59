//! One-phase commit on MySQL and MariaDB (T15).

use std::sync::Arc;
use std::time::Duration;

use sqlx::MySqlConnection;
use tokio::time::timeout;

use super::flavor::Flavor;
use super::messages::DIALECT;
use super::phase_two::{READ_ONLY, UNKNOWN_XID};
use super::termination::kill_sql;
use super::transaction_sql::script;
use super::{MySqlInner, MySqlTransaction, XaBranchPhase, error_number, xid};
use crate::resource::{BranchContext, OnePhaseResult, ResourceError};
use crate::stores::sql::{
    self, BranchName, ConnectionOwner, PooledConnection, SqlConnection as _, with_timeout,
};

const UNKNOWN_COLUMN: u16 = 1054;

impl MySqlInner {
    pub(super) async fn commit_one_phase(
        self: Arc<Self>,
        context: BranchContext,
        mut tx: MySqlTransaction,
    ) -> Result<OnePhaseResult, ResourceError> {
        let branch = context.branch;
        sql::before_deadline(&context, tx.end_work()).await?;
        let left = Duration::from_millis(self.sql_store.admit(&context)?);
        let phase = self.branches().remove(&branch);
        let (Some(XaBranchPhase::Working), Some((_, name))) = (phase, &tx.branch) else {
            return Err(ResourceError::Aborted { branch });
        };
        let owner = ConnectionOwner::Library(tx.isolation);
        let marker = branch.gtid.one_phase_marker();
        let commit = script(&self.transaction_sql.commit_branch(owner, marker, name));
        let mut connection = tx.into_connection();
        let id = connection.id;
        let result = timeout(left, connection.run_after_work(&commit)).await;
        let error = match result.map(|result| connection.finish(result)) {
            Ok(Ok(())) => return Ok(OnePhaseResult::Committed),
            // No statement after the commit writes. A resolution would have to wait for the next primary.
            Ok(Err(error)) if error_number(&error) == Some(READ_ONLY) => return Err(error.into()),
            Ok(Err(error)) => sql::commit_error(error),
            Err(_) => ResourceError::DeadlineExceeded,
        };
        // The server may not see the connection close, and would keep the locks or continue past the deadline.
        tokio::spawn(async move { self.sql_store.run_check(kill_sql(id)).await });
        Ok(OnePhaseResult::InDoubt(error))
    }

    /// Commits the one-phase commits among the listed branches, and removes them from the list.
    ///
    /// With a binary log, MariaDB prepares a one-phase commit internally, and leaves it prepared after a crash, even if it
    /// has reported success. The log would call it aborted. Its uncommitted marker identifies it, and has kept out any
    /// tombstone.
    pub(super) async fn complete_one_phase_commits(
        &self,
        connection: &mut PooledConnection<MySqlConnection>,
        listed: &mut Vec<(BranchContext, BranchName, u64)>,
    ) -> Result<(), ResourceError> {
        if self.flavor != Flavor::MariaDb || listed.is_empty() {
            return Ok(());
        }
        let gtids = Vec::from_iter(
            listed
                .iter()
                .map(|(context, ..)| context.branch.gtid.to_one_phase()),
        );
        let select = self
            .sql_store
            .tables
            .sql(&sql::select_markers_sql(&DIALECT, &gtids));
        let select = format!(
            "SET TRANSACTION ISOLATION LEVEL READ UNCOMMITTED; {select} LIMIT {}",
            gtids.len()
        );
        let markers = match with_timeout(connection.run_script(select)).await {
            // Recovery accepts tables from before 0.1.0, which may predate one-phase commits.
            Err(error) if error_number(&error) == Some(UNKNOWN_COLUMN) => return Ok(()),
            found => sql::markers_in(&found?),
        };
        for marker in markers {
            let is_marked =
                |(context, ..): &(BranchContext, _, _)| context.branch.gtid.one_phase_marker() == marker;
            let Some(index) = listed.iter().position(is_marked) else {
                continue;
            };
            let xid = xid(&listed.remove(index).1);
            match with_timeout(connection.run_script(format!("XA COMMIT {xid}"))).await {
                Ok(_) => tracing::warn!(
                    %xid,
                    "completed a one-phase commit that a crash of the server had left prepared; check the replicas"
                ),
                // Another process has just done so.
                Err(error) if error_number(&error) == Some(UNKNOWN_XID) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }
}
