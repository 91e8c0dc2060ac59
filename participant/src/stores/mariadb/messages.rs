//! MariaDB's own statements for outbox, inbox and fencing tokens. `stores/sql` has those that all databases share.

use std::sync::Arc;
use std::time::Duration;

use sqlx::MySqlConnection;
use synod_participant_core::inbox::Origin;
use synod_proto::ids::{FencingToken, MessageId};
use synod_proto::message::MessageDelivery;

use super::phase_two::error_number;
use super::{MariaDbResource, MariaDbTransaction, termination};
use crate::inbox::store::{DedupState, InboxStore, InboxTables};
use crate::outbox::store::{OutboxStore, OutboxTables, ordering_key};
use crate::outbox::{Message, PublishError};
use crate::resource::{FencingStore, ResourceError};
use crate::stores::sql::{
    Dialect, IN_PROGRESS_ID, SqlConnection as _, SqlInboxTables, SqlOutboxTables, SqlValue, applied_sql,
    deliveries_sql, found, publish, run_verified, with_timeout,
};

pub(super) static DIALECT: Dialect = Dialect {
    begin: "SET TRANSACTION ISOLATION LEVEL READ COMMITTED; START TRANSACTION",
    now: "CAST(unix_timestamp(now(3)) * 1000 AS SIGNED)",
    bytes: ("x'", "'"),
    text: ("_utf8mb4 x'", "'"),
    lock: "SELECT GET_LOCK(sha1(?), 0)",
    kill_lock_holder: "KILL IS_USED_LOCK(sha1(?))",
    count_other_connections: "SELECT count(*) FROM information_schema.processlist WHERE db = DATABASE() AND id <> CONNECTION_ID()",
    deletes_lock_neighbors: true,
    short_lock_timeout: "SET STATEMENT innodb_lock_wait_timeout = 1 FOR",
    insert_if_absent: ("INSERT IGNORE INTO", ""),
};

/// If this savepoint is gone, a deadlock or a handler has ended the local transaction. `TRUNCATE` and similar
/// statements commit before they do anything.
///
/// In an XA transaction the server would reject these statements. But a crash during a one-phase commit can
/// leave an XA transaction prepared, and its locks would be held forever.
const SAVEPOINT: &str = "SAVEPOINT deliveries";

/// "SAVEPOINT deliveries does not exist".
const NO_SAVEPOINT: u16 = 1305;

/// Ends a local transaction outside a branch.
pub(super) const ROLLBACK: &str = "ROLLBACK; SET autocommit = 1";

/// Runs when a handler has returned. Writes into the message's row that the message took effect; fails if the local
/// transaction has ended.
async fn record_applied(tx: &mut MariaDbTransaction, then: &str) -> Result<(), sqlx::Error> {
    let applied = tx.applied.pop_front().unwrap_or_default();
    let text = format!("RELEASE {SAVEPOINT}; {applied}; {then};");
    with_timeout(run_verified(tx.pooled(), &text)).await
}

fn not_applied(error: sqlx::Error) -> ResourceError {
    if error_number(&error) != Some(NO_SAVEPOINT) {
        return error.into();
    }
    let text = "the local transaction has ended before its handler: by `COMMIT`, by a statement that commits (`TRUNCATE`, `CREATE`, `ALTER`, \
                `LOCK TABLES`), or by a deadlock after which the handler went on";
    ResourceError::Invalid(text.to_owned())
}

impl FencingStore for MariaDbResource {
    async fn record_token(
        &self,
        tx: &mut MySqlConnection,
        name: &str,
        token: FencingToken,
    ) -> Result<FencingToken, ResourceError> {
        let store = &self.inner.sql_store;
        let recording = tx.run_script(termination::record_token_sql(&store.tables, name, token));
        let terminate_older = || termination::terminate_older_sql(&store.tables, name, token);
        let highest = store.await_fence(name, recording, terminate_older).await?;
        Ok(FencingToken(highest.value().map_or(0, SqlValue::integer)))
    }
}

impl OutboxStore for MariaDbResource {
    fn outbox(&self) -> Option<Arc<dyn OutboxTables>> {
        SqlOutboxTables::open(
            self.inner.sql_store.clone(),
            self.inner.sql_store.messaging.clone(),
        )
    }

    async fn publish(
        &self,
        tx: &mut MySqlConnection,
        id: MessageId,
        message: Message,
    ) -> Result<(), PublishError> {
        // The row is written and not only locked: a prepared branch loses the locks of rows that it only read when the
        // server restarts.
        let lock = "INSERT INTO synod_outbox_key (name, locked_count) VALUES (?, 1) ON DUPLICATE KEY UPDATE locked_count = locked_count + 1";
        let key = ordering_key(&message.topic, &message.key);
        let tables = &self.inner.sql_store.tables;
        let locked = tables.run(tx, lock, vec![key[..].into()]).await;
        locked.map_err(ResourceError::from)?;
        let (insert, values) = publish(DIALECT.now, id, &message);
        let published = tables.run(tx, &insert, values).await;
        published.map_err(ResourceError::from)?;
        // The deleted row stays locked until the transaction ends. Afterwards nothing is left of the key.
        let forget = "DELETE FROM synod_outbox_key WHERE name = ?";
        let forgotten = tables.run(tx, forget, vec![key[..].into()]).await;
        forgotten.map_err(ResourceError::from)?;
        self.inner.sql_store.messaging.publishing.notify_one();
        Ok(())
    }
}

impl InboxStore for MariaDbResource {
    type Local = MariaDbTransaction;

    fn inbox(&self) -> Option<Arc<dyn InboxTables>> {
        SqlInboxTables::open(
            self.inner.sql_store.clone(),
            self.inner.sql_store.messaging.clone(),
        )
    }

    async fn begin_deliveries(
        &self,
        origin: &Origin,
        deliveries: &[MessageDelivery],
        timeout: Duration,
    ) -> Result<(MariaDbTransaction, Vec<DedupState>), ResourceError> {
        let left_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
        let (settings, first) = (
            self.reset_settings_sql(left_ms),
            deliveries_sql(&DIALECT, origin, deliveries, |_| IN_PROGRESS_ID),
        );
        let tables = &self.inner.sql_store.tables;
        let first = tables.sql(&first);
        // After a deadlock the server has rolled the transaction back. With autocommit off, later statements of the handler do not commit by
        // themselves.
        let text = format!("{settings}; SET autocommit = 0; {first}; {SAVEPOINT}");
        let (connection, result) =
            with_timeout(self.inner.sql_store.connections.begin(|_| text.clone())).await?;
        let mut tx = MariaDbTransaction::new(connection, self.inner.clone(), None);
        let applied = |delivery| tables.sql(&applied_sql(&DIALECT, origin, delivery));
        tx.applied = deliveries.iter().map(applied).collect();
        Ok((tx, found(&result, deliveries)?))
    }

    async fn between_deliveries(tx: &mut MariaDbTransaction) -> Result<(), ResourceError> {
        record_applied(tx, SAVEPOINT).await.map_err(not_applied)
    }

    async fn commit_deliveries(mut tx: MariaDbTransaction) -> Result<(), ResourceError> {
        let commit = format!("COMMIT; SET autocommit = 1; {}", termination::withdraw_sql());
        let committed = record_applied(&mut tx, &commit).await;
        tx.into_connection().finish(committed).map_err(not_applied)
    }
}
