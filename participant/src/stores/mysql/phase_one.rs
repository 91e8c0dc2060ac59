//! Beginning and preparing branches.

use synod_proto::ids::BranchId;

use super::phase_two::PreparedBranch;
use super::transaction::XaBranch;
use super::transaction_sql::{rollback_ended_branch, script};
use super::{MySqlDatabase, MySqlInner, MySqlTransaction};
use crate::resource::{BranchContext, PrepareResult, ResourceError};
use crate::steps::intents;
use crate::stores::sql::{self, BranchName, ConnectionOwner, SqlConnection as _};

impl MySqlDatabase {
    /// Checks the work, confirms its steps and prepares it.
    pub(super) async fn end_branch(
        self,
        context: BranchContext,
        mut tx: MySqlTransaction,
    ) -> Result<PrepareResult, ResourceError> {
        self.inner.sql_store.admit(&context)?;
        let ending = async {
            tx.end_work().await?;
            for (id, message) in std::mem::take(&mut tx.steps) {
                Box::pin(intents::confirm(&self, &mut tx, id, message)).await?;
            }
            Ok(())
        };
        sql::before_deadline(&context, ending).await?;
        self.inner.prepare(context.branch, tx).await
    }

    pub(super) async fn begin_xa(
        &self,
        context: &BranchContext,
        left_ms: u64,
    ) -> Result<MySqlTransaction, ResourceError> {
        let store = &self.inner.sql_store;
        let name = BranchName::new(store.identity().resource, context);
        // Include the connection id in the name, because on MariaDB another process must kill this connection
        // before it can finish the branch.
        let name_on = |id| BranchName {
            global: name.global.clone(),
            branch: format!("{}_{id:x}", name.branch),
        };
        let owner = ConnectionOwner::Library(self.isolation);
        let sql = &self.inner.transaction_sql;
        let text = |id| {
            let left_ms = sql::remaining_ms(context);
            script(&match self.is_read_only {
                true => sql.begin_read_only(owner, left_ms, context.branch, &name_on(id)),
                false => sql.begin_branch(owner, left_ms, context.branch, &name_on(id)),
            })
        };
        let (connection, _) = store.connections.begin(self.quota, Some(context), text).await?;
        let branch = XaBranch {
            context: context.clone(),
            name: name_on(connection.id),
        };
        Ok(MySqlTransaction::new(self, connection, Some(branch), left_ms))
    }
}

impl MySqlInner {
    async fn prepare(&self, branch: BranchId, tx: MySqlTransaction) -> Result<PrepareResult, ResourceError> {
        self.branches.begin_prepare(branch)?;
        let Some(name) = tx.branch_name().cloned() else {
            return Err(ResourceError::Aborted { branch });
        };
        let owner = ConnectionOwner::Library(tx.isolation);
        let mut connection = tx.into_connection();
        let text = script(&self.transaction_sql.prepare(owner, branch, &name));
        let result = sql::with_timeout(connection.run_script(text)).await;
        let prepared = match result {
            Ok(result) if result.rows.is_empty() => {
                let pinned = if self.flavor.detaches_on_prepare() {
                    connection.recycle();
                    None
                } else {
                    connection.pin();
                    Some(connection)
                };
                self.remember(PreparedBranch { branch, name, pinned });
                Ok(PrepareResult::Durable)
            }
            Ok(result) => {
                tokio::spawn(connection.roll_back(rollback_ended_branch(&name)));
                let warning = result.rows.first().and_then(|row| row.get(2));
                Err(ResourceError::Invalid(format!(
                    "the branch was rolled back because the server raised a warning: {}",
                    warning.map_or("", sql::SqlValue::text)
                )))
            }
            Err(error) => {
                match &error {
                    // Close the connection, because it is unknown which statement failed.
                    sqlx::Error::Database(_) => drop(connection),
                    error => connection.discard(error),
                }
                Err(error.into())
            }
        };
        self.branches.lock().remove(&branch);
        prepared
    }
}
