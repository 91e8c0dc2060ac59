//! One-phase commit on PostgreSQL (T15).

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use super::phase_one::end_error;
use super::termination::{CONNECTION_ID, terminate_sql};
use super::transaction_sql::DISCARD_OBJECTS;
use super::{PgBranchPhase, PostgresInner, PostgresTransaction};
use crate::resource::{BranchContext, OnePhaseResult, ResourceError};
use crate::stores::sql;

impl PostgresInner {
    pub(super) async fn commit_one_phase(
        self: Arc<Self>,
        context: BranchContext,
        mut tx: PostgresTransaction,
    ) -> Result<OnePhaseResult, ResourceError> {
        let branch = context.branch;
        // The check takes its own round trip, because a commit cannot be undone if its response fails the check.
        let end_work = tx.end_work_sql();
        let leave_role = self.transaction_sql.leave_work_role();
        let deferred_checks = self.transaction_sql.run_deferred_checks();
        let checking = async {
            tx.pooled().flush().await?;
            let check = |_: &_, nonce| format!("{end_work} {leave_role} SELECT {deferred_checks}, {nonce}");
            tx.pooled().run_after_work_with(check).await
        };
        sql::before_deadline(&context, async { checking.await.map_err(end_error) }).await?;
        let left = Duration::from_millis(self.sql_store.admit(&context)?);
        if !matches!(self.branches().remove(&branch), Some(PgBranchPhase::Working)) {
            return Err(ResourceError::Aborted { branch });
        }
        let commit = self.transaction_sql.commit_branch(tx.owner(), branch.gtid);
        let mut connection = tx.into_connection();
        let id = connection.id;
        let error = match timeout(left, connection.run_after_work(&commit)).await {
            Ok(Ok(())) => {
                connection.recycle();
                return Ok(OnePhaseResult::Committed);
            }
            // The error does not say whether its statement came before the commit or after it.
            Ok(Err(error @ sqlx::Error::Database(_))) => {
                let rollback = format!("{} {DISCARD_OBJECTS}", self.transaction_sql.rollback());
                tokio::spawn(connection.roll_back(rollback));
                return Ok(OnePhaseResult::InDoubt(sql::commit_error(error)));
            }
            Ok(Err(error)) => {
                connection.discard(&error);
                error.into()
            }
            Err(_) => ResourceError::DeadlineExceeded,
        };
        // The server may not see the connection close, and would keep the locks or continue past the deadline.
        let terminate = terminate_sql(&self.options, &format!("{CONNECTION_ID} = {id}"));
        tokio::spawn(async move { self.sql_store.run_check(terminate).await });
        Ok(OnePhaseResult::InDoubt(error))
    }
}
