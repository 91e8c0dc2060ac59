//! The [scripts](crate::stores::sql::scripts) on MySQL and MariaDB. Each string is one statement, because drivers
//! reject several by default. They change the session, so the application closes its connection if one fails.

use std::time::Duration;

use synod_proto::ids::{BranchId, MessageId};

use super::dialect::DIALECT;
use super::flavor::Flavor;
use super::message_sql::MySqlMessageSql;
use super::phase_two::{PreparedBranch, UNKNOWN_XID};
use super::risks::inspect_mariadb_replicas;
use super::transaction_sql::{
    LOGIN_FINGERPRINT, OTHER_SERVER, READ_ONLY_SERVER, TransactionSql, handler_xid, record_handler, script,
    server_fingerprint,
};
use super::{Isolation, MySqlDatabase, error_number, row_locks, termination, xid};
use crate::inbox::Delivery;
use crate::inbox::store::digest;
use crate::outbox::{Message, PublishError};
use crate::resource::{BranchContext, ResourceError};
use crate::risk::Usage;
use crate::stores::sql::scripts::{
    AppliedMessages, BarrierSql, JoinedScripts, MessageIdentity, Record, ScriptStore, Scripts, oldest_time,
};
use crate::stores::sql::{
    BranchName, ConnectionOwner, DEDUP_TIME_COLUMNS, Enlistment, Fingerprint, SqlValue, Statement,
    dedup_times_sql, horizon_sql, in_lock_order, shared_methods, statement, time_value,
};

/// An expression that fails with error 1242. The agent then finds the reason in the handler's rows.
const NEEDS_NO_HANDLER: &str = "(SELECT 1 UNION SELECT 2)";

/// The statements on the rows that commit with a handler's work.
struct RecordSql {
    /// Inserts or locks the rows before the work.
    lock: String,
    /// Must hold once they are locked.
    condition: Option<String>,
    /// Writes them after the work.
    update: String,
    /// The least `ROW_COUNT()` of `update` if it finds all rows.
    row_count: usize,
}

impl RecordSql {
    fn of_messages(inbox: &str, deliveries: &[Delivery]) -> Self {
        let rows = in_lock_order(deliveries).into_iter().map(|delivery| {
            statement!(
                "(?, ?, ?, ?, ?, ?)",
                inbox.as_bytes(),
                delivery.topic.as_bytes(),
                delivery.source.as_bytes(),
                delivery.id.as_bytes(),
                digest(delivery),
                dedup_times_sql(&MySqlMessageSql, &time_value(delivery.time).into())
            )
        });
        let upsert = format!(
            "INSERT INTO synod_inbox (consumer, topic, source, id, digest, {DEDUP_TIME_COLUMNS}) VALUES {} \
             ON DUPLICATE KEY UPDATE",
            DIALECT.literal_sql(&Statement::join(", ", rows))
        );
        let times = DEDUP_TIME_COLUMNS.split(", ");
        let times = Vec::from_iter(times.map(|column| format!("{column} = VALUES({column})")));
        let horizon = horizon_sql(&MySqlMessageSql, inbox.as_bytes().into());
        Self {
            lock: format!(
                "{upsert} digest = IF(is_applied, {NEEDS_NO_HANDLER}, VALUES(digest)), {}",
                times.join(", ")
            ),
            condition: oldest_time(deliveries)
                .map(|time| DIALECT.literal_sql(&statement!("? <= ?", horizon, time_value(Some(time))))),
            // For an `UPDATE` with a list of keys, MariaDB may lock all rows of the inbox.
            update: format!("{upsert} is_applied = TRUE"),
            // A row counts twice if it is updated, and once if it is inserted.
            row_count: 2 * deliveries.len(),
        }
    }

    fn of_barrier(sql: BarrierSql) -> Self {
        Self {
            lock: format!("{} ON DUPLICATE KEY UPDATE state = state", sql.insert),
            condition: Some(sql.condition),
            update: sql.update,
            row_count: 1,
        }
    }
}

/// Returns the tag in a row of `XA RECOVER`, if that lists the transaction of a handler.
fn handler_tag(row: &[SqlValue]) -> Option<u64> {
    let name = match row.last()? {
        SqlValue::Bytes(bytes) => str::from_utf8(bytes).ok()?,
        value => value.text(),
    };
    u64::from_str_radix(name.strip_prefix("synod_")?, 16).ok()
}

impl TransactionSql {
    pub(super) fn branch_scripts(
        &self,
        enlistment: Enlistment,
        branch: BranchId,
        name: &BranchName,
    ) -> Scripts {
        let application = ConnectionOwner::Application(enlistment);
        Scripts {
            begin: self.begin_branch(application, enlistment.left_ms, branch, name),
            end: [self.check_work(false), self.prepare(application, branch, name)].concat(),
            rollback: self.rollback_script(application, &xid(name)),
        }
    }

    pub(super) fn read_only_scripts(
        &self,
        enlistment: Enlistment,
        branch: BranchId,
        name: &BranchName,
    ) -> Scripts {
        let application = ConnectionOwner::Application(enlistment);
        let rollback = self.rollback_script(application, &xid(name));
        Scripts {
            begin: self.begin_read_only(application, enlistment.left_ms, branch, name),
            end: rollback.clone(),
            rollback,
        }
    }

    /// `XA END` fails after a deadlock, but `XA ROLLBACK` then succeeds without it.
    fn rollback_script(&self, application: ConnectionOwner, xid: &str) -> Vec<String> {
        vec![
            format!("XA END {xid}"),
            format!("XA ROLLBACK {xid}"),
            self.withdraw_deadline(application),
        ]
    }

    pub(super) fn handler_scripts(&self, enlistment: Enlistment, record: Record<'_>) -> Scripts {
        let sql = match record {
            Record::Messages(inbox, deliveries) => RecordSql::of_messages(inbox, deliveries),
            Record::Barrier(barrier, id, row) => {
                RecordSql::of_barrier(BarrierSql::new(&DIALECT, barrier, id, row))
            }
        };
        let application = ConnectionOwner::Application(enlistment);
        let tables = &self.tables;
        let mut begin = self.begin_handler(application, enlistment.left_ms);
        begin.push(tables.sql(&sql.lock));
        begin.extend(sql.condition.map(|condition| {
            tables.sql(&format!(
                "SELECT IF({condition}, 0, {NEEDS_NO_HANDLER}) INTO @synod.unused"
            ))
        }));
        let mut end = self.check_work(false);
        end.extend(record_handler(tables.sql(&sql.update), sql.row_count));
        end.extend(self.commit(application));
        let rollback = self.rollback_script(application, &handler_xid(enlistment.tag));
        Scripts { begin, end, rollback }
    }
}

impl MySqlDatabase {
    fn branch_name(&self, enlistment: Enlistment, context: &BranchContext) -> BranchName {
        let mut name = BranchName::new(self.inner.sql_store.identity().resource, context);
        name.branch = format!("{}_{:x}", name.branch, enlistment.tag);
        name
    }
}

#[tonic::async_trait]
impl ScriptStore for MySqlDatabase {
    shared_methods!(ScriptStore);

    fn engine(&self) -> &'static str {
        "mysql"
    }

    fn has_compound_statements(&self) -> bool {
        self.inner.flavor == Flavor::MariaDb
    }

    async fn admit_handlers(&self) -> Result<(), ResourceError> {
        if self.inner.flavor == Flavor::MariaDb {
            let usage = |is_bound| Usage::XaHandlers { is_bound };
            let admitting = || self.inner.sql_store.admit_usage(usage, inspect_mariadb_replicas);
            self.inner.handler_risk_watch.get_or_try_init(admitting).await?;
        }
        Ok(())
    }

    /// The default database does not matter, because the scripts name the agent's.
    async fn fingerprint(&self) -> Result<Fingerprint, ResourceError> {
        let select = format!("SELECT {LOGIN_FINGERPRINT}, {}", server_fingerprint());
        self.inner.sql_store.read_fingerprint(select).await
    }

    fn read_only_scripts(&self, enlistment: Enlistment, context: &BranchContext) -> Scripts {
        let name = self.branch_name(enlistment, context);
        let sql = &self.inner.transaction_sql;
        sql.read_only_scripts(enlistment, context.branch, &name)
    }

    fn join(&self, mut scripts: Scripts) -> JoinedScripts {
        // This applies only to the next transaction, so it follows the statement that sets the session up.
        let isolation = format!("SET TRANSACTION ISOLATION LEVEL {}", self.isolation.sql());
        scripts.begin.insert(1, isolation);
        JoinedScripts {
            begin: script(&scripts.begin),
            end: script(&scripts.end),
            before_rollback: Some(scripts.rollback.remove(0)),
            rollback: script(&scripts.rollback),
            needs_receipt: true,
        }
    }

    fn is_stale_connection(&self, message: &str) -> bool {
        message.contains(READ_ONLY_SERVER) || message.contains(OTHER_SERVER)
    }

    async fn publish_script(&self, messages: &[(MessageId, Message)]) -> Result<String, PublishError> {
        let store = &self.inner.sql_store;
        let require_transaction = self.inner.flavor.require_transaction_sql();
        let mut statements = vec![statement!(require_transaction)];
        statements.extend(row_locks::lock_keys_sql(messages));
        statements.push(store.insert_for_consumers(messages).await?);
        let script = DIALECT.literal_sql(&Statement::join("; ", statements));
        Ok(store.tables.sql(&script))
    }

    fn explain_publish_error(&self, error: ResourceError) -> PublishError {
        self.publish_error(error)
    }

    async fn prepared_branches(&self) -> Result<Vec<BranchId>, ResourceError> {
        let mut connection = self.inner.sql_store.connections.acquire_reserved().await?;
        let listed = self.inner.list_unchecked(&mut connection).await?;
        connection.recycle();
        Ok(listed.into_iter().map(|listed| listed.context.branch).collect())
    }

    fn remember_prepared(&self, enlistment: Enlistment, context: &BranchContext) {
        self.inner.remember(PreparedBranch {
            branch: context.branch,
            name: self.branch_name(enlistment, context),
            pinned: None,
        });
    }

    /// With a binary log, MariaDB prepares a one-phase commit internally, and leaves it prepared after a crash, even if it
    /// has reported success. Such a handler has passed all its checks, and its message may have been acknowledged, so the
    /// only correct outcome is to commit. That holds for the handlers of every service on the server.
    async fn recover_handlers(&self) -> Result<(), ResourceError> {
        if self.inner.flavor != Flavor::MariaDb {
            return Ok(());
        }
        let store = &self.inner.sql_store;
        let listed = store.run_check("XA RECOVER".to_owned()).await?;
        for row in &listed.rows {
            let Some(xid) = handler_tag(row).map(handler_xid) else {
                continue;
            };
            match store.run_check(format!("XA COMMIT {xid}")).await {
                Ok(_) => {
                    tracing::warn!(%xid, "committed a handler that a crash of the server had left prepared; check the replicas");
                }
                // Another agent has just committed it.
                Err(error) if error_number(&error) == Some(UNKNOWN_XID) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    async fn find_applied(
        &self,
        inbox: &str,
        topic: &str,
        messages: &[MessageIdentity],
    ) -> Result<AppliedMessages, ResourceError> {
        let rows = messages.iter().enumerate().map(|(index, message)| {
            statement!(
                "SELECT ? AS position, ? AS given_source, ? AS given_id",
                index,
                message.source.as_bytes(),
                message.id.as_bytes()
            )
        });
        // For a list of keys, MariaDB may read all rows of the inbox. With a limit, `sql_select_limit` does not apply.
        let select_rows = statement!(
            "SELECT position, digest FROM (?) AS given STRAIGHT_JOIN synod_inbox FORCE INDEX (PRIMARY) \
             ON consumer = ? AND topic = ? AND source = given_source AND id = given_id WHERE is_applied LIMIT ?",
            Statement::join(" UNION ALL ", rows),
            inbox.as_bytes(),
            topic.as_bytes(),
            messages.len() + 1
        );
        let store = &self.inner.sql_store;
        store
            .find_applied(inbox, messages.len(), &DIALECT.literal_sql(&select_rows))
            .await
    }

    /// The `begin` script reads no table, so it takes no snapshot.
    async fn may_have_snapshot(&self, tag: u64, has_statements: bool) -> Result<bool, ResourceError> {
        if !has_statements {
            return Ok(false);
        }
        let lock = super::transaction_sql::snapshot_lock(tag);
        let find = format!("SELECT 1 FROM DUAL WHERE IS_USED_LOCK('{lock}') IS NOT NULL");
        Ok(!self.inner.sql_store.run_check(find).await?.rows.is_empty())
    }

    async fn terminate(&self, tag: u64) -> Result<bool, ResourceError> {
        let kill = format!("{}; SELECT 1", termination::kill_sql(tag));
        Ok(!self.inner.sql_store.run_check(kill).await?.rows.is_empty())
    }
}
