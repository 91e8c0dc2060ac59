//! The [agent's scripts](crate::stores::sql::scripts) on PostgreSQL. Each is one string. Nothing outlives the transaction,
//! so they also work behind a pooler in transaction mode.

use synod_proto::ids::{Gtid, UnixMillis};

use super::transaction::FORBID_COMMIT;
use super::{PostgresDatabase, termination};
use crate::inbox::Delivery;
use crate::resource::{BranchContext, ResourceError};
use crate::stores::sql::scripts::{Enlistment, Record, RecordSql, ScriptStore, Scripts};
use crate::stores::sql::{BranchName, SqlValue, escape_nul};

/// The expressions that `synod_end_work` evaluates.
const FINGERPRINT: &str = "SELECT hashtextextended(concat_ws('/', current_database(), session_user, current_user), 0), \
                           (date_part('epoch', pg_postmaster_start_time()) * 1000)::bigint";

fn name(text: &str) -> SqlValue {
    SqlValue::Text(escape_nul(text.to_owned()))
}

impl PostgresDatabase {
    /// An SDK makes its driver's transactions read-only, so that nothing can be written after a stray `ROLLBACK`. The
    /// cursor's name ties the end to this transaction.
    fn begin_sql(&self, Enlistment { tag, left_ms, .. }: Enlistment, gtid: Option<Gtid>) -> String {
        format!(
            "SET TRANSACTION READ WRITE; SET LOCAL lock_timeout = {}; {}; {}",
            left_ms.min(self.inner.lock_timeout_ms),
            self.inner
                .deadline_settings
                .sql_with_name(left_ms, gtid, &format!("{tag:x}")),
            FORBID_COMMIT
                .replace("synod_open", &format!("synod_{tag:x}"))
                .replace("a nested `begin`", "a savepoint")
        )
    }

    /// The deferred triggers fire under the work's role. `marker` continues the procedure's arguments.
    fn end_sql(&self, Enlistment { tag, fingerprint, .. }: Enlistment, marker: &str) -> String {
        let ([login, server], schema) = (fingerprint, self.inner.sql_store.tables.quoted_schema());
        format!(
            "CLOSE synod_{tag:x}; SET CONSTRAINTS ALL IMMEDIATE; SET LOCAL role = DEFAULT; \
             CALL {schema}.synod_end_work({login}, {server}{marker});"
        )
    }
}

#[tonic::async_trait]
impl ScriptStore for PostgresDatabase {
    fn engine(&self) -> &'static str {
        "postgres"
    }

    async fn fingerprint(&self) -> Result<[i64; 2], ResourceError> {
        self.inner
            .sql_store
            .read_fingerprint(FINGERPRINT.to_owned())
            .await
    }

    fn branch_scripts(
        &self,
        enlistment: Enlistment,
        context: &BranchContext,
    ) -> Result<Scripts, ResourceError> {
        let store = &self.inner.sql_store;
        store.admit(context)?;
        let BranchName { global, branch } = BranchName::new(store.identity().resource, context);
        let id = context.branch;
        let gtid = u128::from_be_bytes(id.gtid.to_bytes());
        let marker = format!(
            ", E'\\\\x{gtid:032x}', {}, {}",
            id.call.0.cast_signed(),
            id.execution.0.cast_signed()
        );
        let end = self.end_sql(enlistment, &marker);
        Ok(Scripts {
            begin: vec![self.begin_sql(enlistment, Some(id.gtid))],
            end: vec![format!("{end} PREPARE TRANSACTION '{global}_{branch}'")],
        })
    }

    fn handler_scripts(&self, enlistment: Enlistment, record: Record<'_>) -> Scripts {
        let store = &self.inner.sql_store;
        let RecordSql {
            mut insert,
            condition,
            owner,
            update,
            ..
        } = store.record_sql(record, name);
        // A duplicate message violates the primary key.
        if update.is_some() {
            insert.push_str(" ON CONFLICT (barrier, id) DO UPDATE SET id = excluded.id");
        }
        // See `read_horizon` for the second insert.
        let lock = store.tables.sql(&format!(
            "{insert}; INSERT INTO synod_inbox_horizon SELECT {owner}, 'epoch' \
             WHERE current_setting('transaction_isolation') <> 'read committed' ON CONFLICT DO NOTHING; \
             SELECT current_setting('synod: this message or step needs no handler any more') WHERE NOT ({condition})"
        ));
        let update = store
            .tables
            .sql(&update.map_or_else(String::new, |update| update + ";"));
        Scripts {
            begin: vec![format!("{} {lock}", self.begin_sql(enlistment, None))],
            end: vec![format!("{} {update} COMMIT", self.end_sql(enlistment, ""))],
        }
    }

    async fn find_applied(
        &self,
        inbox: &str,
        delivery: &Delivery,
    ) -> Result<(Option<u64>, UnixMillis), ResourceError> {
        let store = &self.inner.sql_store;
        let mut record = store.record_sql(Record::Message(inbox, delivery), name);
        // Otherwise the planner may read all rows of the inbox.
        record.is_row = record.is_row.replacen("consumer", "consumer || ''", 1);
        store.find_applied(record, "TRUE").await
    }

    async fn terminate(&self, tag: u64) -> Result<bool, ResourceError> {
        let terminate = termination::terminate_sql(&format!("application_name LIKE 'synod:% {tag:x}'"));
        Ok(!self.inner.sql_store.run_check(terminate).await?.rows.is_empty())
    }
}
