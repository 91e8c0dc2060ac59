//! Publishing, the inbox's transactions and fencing tokens on PostgreSQL.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use sqlx::PgConnection;
use synod_proto::ids::{FencingToken, MessageId, UnixMillis};

use super::message_sql::{PostgresMessageSql, unnest};
use super::{Isolation, PostgresResource, PostgresTransaction, RESET_ROLE, termination};
use crate::inbox::Delivery;
use crate::inbox::store::{DedupState, InboxStore, Retention};
use crate::outbox::store::{OutboxStore, OutboxTables, Side, lock_name, source_of};
use crate::outbox::{Message, PublishError};
use crate::resource::{FencingStore, ResourceError};
use crate::stores::sql::{
    Dialect, MESSAGE_COLUMNS, PooledConnection, SqlConnection as _, SqlOutboxTables, SqlValue,
    dedup_time_sql, horizon_sql, in_lock_order, is_on_side, prune, published_values, statement, time_value,
    with_timeout,
};

pub(super) static DIALECT: Dialect = Dialect {
    begin: "BEGIN ISOLATION LEVEL READ COMMITTED",
    bytes: ("decode('", "', 'hex')"),
    // Without `COLLATE`, the text has the collation of the name 'UTF8', which may not be that of an index.
    text: (
        "(convert_from(decode('",
        "', 'hex'), 'UTF8') COLLATE pg_catalog.\"default\")",
    ),
    short_lock_timeout: "",
    insert_if_absent: ("INSERT INTO", "ON CONFLICT DO NOTHING"),
    body_bytes: "octet_length(body)",
    // `NOT is_dead` would let the planner choose the index on the whole queue.
    is_not_dead: "NOT coalesce(is_dead, TRUE)",
    any_failure_state: "TRUE",
    messages: &PostgresMessageSql,
};

/// Makes the connection read-only outside the transaction that follows, so that if a handler rolls it back, further
/// writes fail. Returns whether the server itself is read-only.
const GUARD: &str = "SHOW default_transaction_read_only; SET default_transaction_read_only = on";

/// Reverts the [`GUARD`].
pub(super) const UNGUARD: &str = "RESET default_transaction_read_only";

/// Declares a cursor whose query fails. `COMMIT` runs that query, so until the cursor is closed, a handler cannot commit
/// the deduplication rows of messages that have not been applied yet.
const KEEP_OPEN: &str = "DECLARE synod_open CURSOR WITH HOLD FOR SELECT (current_setting('server_version_num') \
                         || ' synod: a handler may not end its local transaction, use a nested `begin`')::bigint";

/// The SQLSTATE for a cursor that does not exist.
const NO_CURSOR: &str = "34000";

/// The SQLSTATE for a write that the [`GUARD`] prevented.
const READ_ONLY: &str = "25006";

pub(super) fn map_ended_transaction(error: sqlx::Error) -> ResourceError {
    let code = error.as_database_error().and_then(|error| error.code());
    match code.as_deref() {
        Some(NO_CURSOR | READ_ONLY) => ResourceError::Invalid(
            "the handler ended its local transaction with COMMIT or ROLLBACK; use a nested `begin`".into(),
        ),
        _ => error.into(),
    }
}

impl FencingStore for PostgresResource {
    async fn record_token(
        &self,
        tx: &mut PgConnection,
        name: &str,
        token: FencingToken,
    ) -> Result<FencingToken, ResourceError> {
        let store = &self.inner.sql_store;
        let values = vec![name.as_bytes().into(), token.0.into()];
        let recording = store.tables.run(tx, termination::RECORD_TOKEN, values);
        let terminate_older = || termination::terminate_older_sql(name, token);
        let highest = store.await_fence(name, recording, terminate_older).await?;
        Ok(FencingToken(highest.value().map_or(0, SqlValue::integer)))
    }
}

impl OutboxStore for PostgresResource {
    fn outbox_tables(&self) -> Arc<dyn OutboxTables> {
        Arc::new(SqlOutboxTables::new(self.inner.sql_store.clone()))
    }

    /// Runs one statement that leaves no session state, so it also works behind a pooler in transaction mode.
    async fn publish(
        &self,
        tx: &mut PgConnection,
        id: MessageId,
        message: Message,
    ) -> Result<(), PublishError> {
        let store = &self.inner.sql_store;
        let source = source_of(store.identity().resource);
        let insert = statement!(
            format!(
                "INSERT INTO synod_outbox ({MESSAGE_COLUMNS}, deliver_at) SELECT consumer, ? \
                 FROM (SELECT consumer FROM synod_outbox_subscription WHERE topic = ? AND ? ORDER BY consumer) AS consumers"
            ),
            published_values(&PostgresMessageSql, &source, &id.to_string(), &message),
            &*message.topic,
            is_on_side(Side::Outbox)
        );
        let publish = match message.key.is_empty() {
            true => insert,
            // The join draws the sequence numbers after the lock is granted. A branch in doubt may hold the lock for a
            // long time, so the wait has a limit even if the application has set none.
            false => {
                let table = store.tables.sql("synod_outbox");
                let name = [table.as_bytes(), &[0], &lock_name(&message.topic, &message.key)].concat();
                statement!(
                    format!(
                        "WITH held AS MATERIALIZED (SELECT current_setting('lock_timeout') AS before, \
                         set_config('lock_timeout', coalesce(nullif(current_setting('lock_timeout'), '0'), '{}'), true), \
                         pg_advisory_xact_lock(hashtextextended(encode(?, 'hex'), 0))) \
                         ?, held WHERE set_config('lock_timeout', before, true) = before",
                        self.inner.lock_timeout_ms
                    ),
                    SqlValue::Bytes(name),
                    insert
                )
            }
        };
        let published = store.tables.run(tx, &publish.sql, publish.values).await;
        match published.map_err(ResourceError::from)?.rows_affected {
            0 => Err(PublishError::NoRoute { topic: message.topic }),
            _ => Ok(()),
        }
    }
}

impl PostgresResource {
    /// Begins a local transaction that the application's code can neither commit nor continue after a rollback.
    async fn begin_guarded(
        &self,
        timeout: Duration,
    ) -> Result<PooledConnection<PgConnection>, ResourceError> {
        let left_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
        let (reset, begin) = (self.inner.reset_sql, self.begin_sql("READ WRITE", left_ms));
        let text = format!("BEGIN; {reset}; {GUARD}; COMMIT; {begin}; {KEEP_OPEN}");
        let connections = &self.inner.sql_store.connections;
        let (connection, is_read_only) =
            with_timeout(connections.begin(self.quota, |_| text.clone())).await?;
        if is_read_only.value().map(SqlValue::text) == Some("on") {
            return Err(ResourceError::Unavailable("the server is read-only".into()));
        }
        Ok(connection)
    }

    /// Inserts the missing deduplication rows, and then reads the horizon.
    async fn deduplicate(
        &self,
        connection: &mut PooledConnection<PgConnection>,
        inbox: &str,
        deliveries: &[&Delivery],
    ) -> Result<DedupState, sqlx::Error> {
        let rows = in_lock_order(deliveries).into_iter().map(|delivery| {
            vec![
                (&*delivery.source).into(),
                (&*delivery.id).into(),
                time_value(delivery.time).into(),
                u32::from(delivery.is_forced).into(),
            ]
        });
        let is_current = statement!("unix_ms < 0 OR forced = 1");
        let insert = statement!(
            "INSERT INTO synod_inbox (consumer, source, id, message_time, is_timed) SELECT ?, source, id, ?, \
             unix_ms >= 0 FROM ? AS given (source, id, unix_ms, forced) ON CONFLICT DO NOTHING RETURNING source, id",
            inbox,
            dedup_time_sql(&PostgresMessageSql, statement!("unix_ms"), is_current),
            unnest(rows.collect())
        );
        let tables = &self.inner.sql_store.tables;
        let inserted = tables.run(connection, &insert.sql, insert.values).await?;
        let horizon = self.read_horizon(connection, inbox).await?;
        let inserted: Vec<[SqlValue; 2]> = inserted.into_arrays().collect();
        let inserted: BTreeSet<_> = inserted
            .iter()
            .map(|[source, id]| (id.text(), source.text()))
            .collect();
        let is_new = deliveries
            .iter()
            .map(|delivery| inserted.contains(&(&*delivery.id, &*delivery.source)));
        Ok(DedupState {
            is_new: is_new.collect(),
            horizon,
        })
    }

    /// Reads the latest committed horizon, after the transaction has inserted its rows.
    pub(super) async fn read_horizon(
        &self,
        connection: &mut PooledConnection<PgConnection>,
        inbox: &str,
    ) -> Result<UnixMillis, sqlx::Error> {
        let mut select = statement!("SELECT ?", horizon_sql(&PostgresMessageSql, inbox.into()));
        if self.isolation > Isolation::ReadCommitted {
            // The snapshot is older than the new rows. If the horizon has changed since, this insert fails with a
            // serialization error. Unlike `FOR SHARE`, it also detects the first horizon, and does not block pruning.
            select = statement!(
                "WITH checked AS (INSERT INTO synod_inbox_horizon VALUES (?, 'epoch') ON CONFLICT DO NOTHING) ?",
                inbox,
                select
            );
        }
        let tables = &self.inner.sql_store.tables;
        let horizon = tables.run(connection, &select.sql, select.values).await?;
        Ok(UnixMillis(horizon.value().map_or(0, SqlValue::integer)))
    }
}

impl InboxStore for PostgresResource {
    type Local = PostgresTransaction;

    async fn begin_local_within(&self, timeout: Duration) -> Result<PostgresTransaction, ResourceError> {
        let connection = self.begin_guarded(timeout).await?;
        Ok(PostgresTransaction::new(connection, self.inner.clone(), None))
    }

    async fn begin_deliveries(
        &self,
        inbox: &str,
        deliveries: &[&Delivery],
        timeout: Duration,
    ) -> Result<(PostgresTransaction, DedupState), ResourceError> {
        let mut connection = self.begin_guarded(timeout).await?;
        match with_timeout(self.deduplicate(&mut connection, inbox, deliveries)).await {
            Ok(found) => Ok((
                PostgresTransaction::new(connection, self.inner.clone(), None),
                found,
            )),
            // Close the connection, because a handler may have deallocated its prepared statements.
            Err(error) => {
                connection.discard(&error);
                Err(error.into())
            }
        }
    }

    async fn prune(&self, inbox: &str, retention: Retention) -> Result<u64, ResourceError> {
        prune(&*self.inner.sql_store, inbox, retention).await
    }

    async fn commit_local(tx: PostgresTransaction) -> Result<(), ResourceError> {
        // After a failed statement `CLOSE` fails, while `COMMIT` would roll back and report success.
        let commit = format!("CLOSE synod_open; COMMIT; {UNGUARD}; {RESET_ROLE}");
        let mut connection = tx.into_connection();
        let committed = with_timeout(connection.run_script(commit)).await;
        connection
            .finish(committed)
            .map(drop)
            .map_err(map_ended_transaction)
    }
}
