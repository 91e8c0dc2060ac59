//! Beginning and preparing branches.

use sqlx::MySqlConnection;
use synod_proto::ids::BranchId;

use super::phase_two::PreparedBranch;
use super::{
    AUTOCOMMIT, MySqlDatabase, MySqlInner, MySqlTransaction, XaBranchPhase, messages, termination, xid,
};
use crate::resource::{BranchContext, PrepareResult, ResourceError};
use crate::steps::intents;
use crate::stores::sql::{self, BranchName, PooledConnection, SqlConnection as _};

impl MySqlDatabase {
    /// Returns the SQL that resets the connection settings Synod relies on, which earlier work may have
    /// changed, and publishes the deadline.
    pub(super) fn reset_settings_sql(&self, left_ms: u64, branch: Option<BranchId>) -> String {
        format!(
            "{}, {}; SET SESSION TRANSACTION ISOLATION LEVEL {}, READ WRITE",
            self.inner.settings_sql(left_ms),
            termination::publish_deadline_sql(self.inner.flavor, left_ms, branch),
            self.isolation.sql()
        )
    }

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

    pub(super) async fn begin_on(
        &self,
        name: &BranchName,
        context: &BranchContext,
    ) -> Result<(PooledConnection<MySqlConnection>, BranchName), ResourceError> {
        // Include the connection id in the name, because on MariaDB another process must kill this connection
        // before it can finish the branch.
        let name_on = |id| BranchName {
            global: name.global.clone(),
            branch: format!("{}_{id:x}", name.branch),
        };
        let text = |id| {
            format!(
                "{}; XA START {}",
                self.reset_settings_sql(sql::remaining_ms(context), Some(context.branch)),
                xid(&name_on(id))
            )
        };
        let (connection, _) = self.inner.sql_store.connections.begin(self.quota, text).await?;
        let name = name_on(connection.id);
        Ok((connection, name))
    }
}

impl MySqlInner {
    /// Returns the SQL that sets the default database, the lock timeouts and the constraint checks. Further assignments
    /// may follow it.
    pub(super) fn settings_sql(&self, left_ms: u64) -> String {
        let lock_timeout = self.lock_timeout.min(left_ms.div_ceil(1000));
        // On MySQL, assigning `DEFAULT` would turn a check off.
        format!(
            "USE {}; SET SESSION innodb_lock_wait_timeout = {lock_timeout}, lock_wait_timeout = {lock_timeout}, \
             foreign_key_checks = @@GLOBAL.foreign_key_checks, unique_checks = 1",
            self.schema
        )
    }

    async fn prepare(&self, branch: BranchId, tx: MySqlTransaction) -> Result<PrepareResult, ResourceError> {
        match self.branches().get_mut(&branch) {
            Some(stage @ XaBranchPhase::Working) => *stage = XaBranchPhase::Preparing,
            _ => return Err(ResourceError::Aborted { branch }),
        }
        let Some((_, name)) = tx.branch.clone() else {
            return Err(ResourceError::Aborted { branch });
        };
        let mut connection = tx.into_connection();
        // The branch writes its own commit marker. A warning means that it modified an Aria table, which
        // cannot be rolled back. Neither server warns about other non-transactional engines, so those are
        // checked when the database is opened.
        let xid = xid(&name);
        let mut text = format!(
            "{}; {}; XA END {xid}; XA PREPARE {xid}; SHOW WARNINGS",
            self.sql_store
                .tables
                .sql(&sql::insert_marker_sql(&messages::DIALECT, branch)),
            // After the marker, because the branch stays open if its insertion fails.
            termination::withdraw_sql(self.flavor),
        );
        if self.flavor.detaches_on_prepare() {
            text = format!("{text}; {AUTOCOMMIT}");
        }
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
                tokio::spawn(connection.roll_back(format!("XA ROLLBACK {xid}; {AUTOCOMMIT};")));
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
        self.branches().remove(&branch);
        prepared
    }
}
