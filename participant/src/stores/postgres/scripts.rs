//! The [agent's scripts](crate::stores::sql::scripts) on PostgreSQL. Nothing outlives the transaction, so they
//! also work behind a pooler in transaction mode.

use synod_proto::ids::{BranchId, UnixMillis};

use super::messages::DIALECT;
use super::standbys::HAS_STANDBYS;
use super::transaction_sql::{FORBID_WRITES, SERVER_FINGERPRINT, TransactionSql, end_read_only_work, gid};
use super::{PgBranchPhase, PostgresDatabase, termination};
use crate::inbox::Delivery;
use crate::resource::{BranchContext, ResourceError};
use crate::stores::sql::scripts::{HealthCheck, Record, RecordSql, ScriptStore, Scripts};
use crate::stores::sql::{
    BranchName, ConnectionOwner, Enlistment, Replication as _, ReplicationError, SqlConnection as _,
    SqlValue, with_timeout,
};

/// Returns the query for the expressions that `synod_end_work` and the `begin` script evaluate.
fn fingerprint_sql(is_role_shared: bool) -> String {
    let login = if is_role_shared { "" } else { "session_user," };
    format!(
        "SELECT hashtextextended(concat_ws('/', current_database(), {login} current_user), 0), {SERVER_FINGERPRINT}"
    )
}

fn unterminated(sql: &str) -> String {
    sql.trim().trim_end_matches(';').to_owned()
}

impl TransactionSql {
    pub(super) fn branch_scripts(
        &self,
        enlistment: Enlistment,
        branch: BranchId,
        name: &BranchName,
    ) -> Scripts {
        let application = ConnectionOwner::Application(enlistment);
        let end_work = self.end_work(application, false, Some(branch));
        let begin = self.begin(application, enlistment.left_ms, Some(branch.gtid));
        Scripts {
            begin: vec![unterminated(&begin)],
            end: vec![
                unterminated(&end_work),
                unterminated(&self.prepare(application, name)),
            ],
            rollback: Vec::new(),
        }
    }

    pub(super) fn read_only_scripts(&self, enlistment: Enlistment, branch: BranchId) -> Scripts {
        let application = ConnectionOwner::Application(enlistment);
        let begin = self.begin(application, enlistment.left_ms, Some(branch.gtid));
        Scripts {
            begin: vec![unterminated(&format!("{begin} {FORBID_WRITES}"))],
            end: vec![
                unterminated(&end_read_only_work(enlistment.tag)),
                "ROLLBACK".to_owned(),
            ],
            rollback: Vec::new(),
        }
    }

    pub(super) fn handler_scripts(&self, enlistment: Enlistment, record: Record<'_>) -> Scripts {
        let RecordSql {
            mut insert,
            condition,
            owner,
            update,
            ..
        } = RecordSql::new(&DIALECT, record);
        // A duplicate message violates the primary key.
        if update.is_some() {
            insert.push_str(" ON CONFLICT (barrier, id) DO UPDATE SET id = excluded.id");
        }
        // See `read_horizon` for the second insert.
        let lock = self.tables.sql(&format!(
            "{insert}; INSERT INTO synod_inbox_horizon SELECT {owner}, 'epoch' \
             WHERE current_setting('transaction_isolation') <> 'read committed' ON CONFLICT DO NOTHING; \
             SELECT current_setting('synod: this message or step needs no handler any more') WHERE NOT ({condition})"
        ));
        let update = self
            .tables
            .sql(&update.map_or_else(String::new, |update| update + ";"));
        let application = ConnectionOwner::Application(enlistment);
        let begin = self.begin(application, enlistment.left_ms, None);
        let end_work = self.end_work(application, false, None);
        Scripts {
            begin: vec![format!("{begin} {lock}")],
            end: vec![unterminated(&format!(
                "{end_work} {update} {}",
                self.commit(application)
            ))],
            rollback: Vec::new(),
        }
    }
}

impl PostgresDatabase {
    fn branch_name(&self, context: &BranchContext) -> BranchName {
        BranchName::new(self.inner.sql_store.identity().resource, context)
    }
}

#[tonic::async_trait]
impl ScriptStore for PostgresDatabase {
    fn engine(&self) -> &'static str {
        "postgres"
    }

    fn health_check(&self) -> Box<dyn HealthCheck> {
        self.inner.sql_store.health_check()
    }

    async fn fingerprint(&self) -> Result<[i64; 2], ResourceError> {
        self.inner
            .sql_store
            .read_fingerprint(fingerprint_sql(self.inner.options.role.is_some()))
            .await
    }

    fn branch_scripts(
        &self,
        enlistment: Enlistment,
        context: &BranchContext,
    ) -> Result<Scripts, ResourceError> {
        self.inner.sql_store.admit(context)?;
        let name = self.branch_name(context);
        Ok(self
            .inner
            .transaction_sql
            .branch_scripts(enlistment, context.branch, &name))
    }

    fn read_only_scripts(&self, enlistment: Enlistment, context: &BranchContext) -> Scripts {
        self.inner
            .transaction_sql
            .read_only_scripts(enlistment, context.branch)
    }

    fn needs_confirmation_sql(&self) -> &'static str {
        HAS_STANDBYS
    }

    async fn confirm_prepare(&self, enlistment: Enlistment) -> Result<(), ResourceError> {
        let [_, server] = enlistment.fingerprint;
        let mut connection = self.inner.sql_store.connections.acquire_reserved().await?;
        let found = with_timeout(connection.run_script(format!("SELECT {SERVER_FINGERPRINT}"))).await?;
        if found.value() != Some(&SqlValue::Integer(server)) {
            let text = "the server has restarted or failed over since the branch began";
            return Err(ReplicationError(text.to_owned()).into());
        }
        self.inner.standbys.confirm(&mut connection).await?;
        connection.recycle();
        Ok(())
    }

    async fn prepared_branches(&self) -> Result<Vec<BranchId>, ResourceError> {
        let listed = self.inner.list().await?;
        Ok(listed.into_iter().map(|listed| listed.context.branch).collect())
    }

    fn remember_prepared(&self, _: Enlistment, context: &BranchContext) {
        let prepared = PgBranchPhase::Prepared(gid(&self.branch_name(context)));
        self.inner.branches().insert(context.branch, prepared);
    }

    fn handler_scripts(&self, enlistment: Enlistment, record: Record<'_>) -> Scripts {
        self.inner.transaction_sql.handler_scripts(enlistment, record)
    }

    async fn find_applied(
        &self,
        inbox: &str,
        delivery: &Delivery,
    ) -> Result<(Option<u64>, UnixMillis), ResourceError> {
        let store = &self.inner.sql_store;
        let mut record = RecordSql::new(&DIALECT, Record::Message(inbox, delivery));
        // Otherwise the planner may read all rows of the inbox.
        record.is_row = record.is_row.replacen("consumer", "consumer || ''", 1);
        store.find_applied(record, "TRUE").await
    }

    async fn terminate(&self, tag: u64) -> Result<bool, ResourceError> {
        let terminate = termination::terminate_sql(
            &self.inner.options,
            &format!("application_name LIKE 'synod:% {tag:x}'"),
        );
        Ok(!self.inner.sql_store.run_check(terminate).await?.rows.is_empty())
    }
}
