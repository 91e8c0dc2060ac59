//! PostgreSQL's own statements for outbox, inbox and fencing tokens. `stores/sql` has those that all databases share.

use std::sync::Arc;
use std::time::Duration;

use sqlx::PgConnection;
use synod_participant_core::inbox::Origin;
use synod_proto::ids::{FencingToken, MessageId};
use synod_proto::message::MessageDelivery;

use super::{PostgresResource, PostgresTransaction, RESET_ROLE, termination};
use crate::inbox::store::{DedupState, InboxStore, InboxTables};
use crate::outbox::store::{OutboxStore, OutboxTables, ordering_key};
use crate::outbox::{Message, PublishError};
use crate::resource::{FencingStore, ResourceError};
use crate::stores::sql::{
    Dialect, SqlConnection as _, SqlInboxTables, SqlOutboxTables, SqlValue, deliveries_sql, found, publish,
    with_timeout,
};

pub(super) static DIALECT: Dialect = Dialect {
    begin: "BEGIN ISOLATION LEVEL READ COMMITTED",
    now: "(extract(epoch FROM clock_timestamp()) * 1000)::bigint",
    bytes: ("decode('", "', 'hex')"),
    // Without this `COLLATE` the text has the collation of the name 'UTF8', and no index of Synod's is used.
    text: (
        "(convert_from(decode('",
        "', 'hex'), 'UTF8') COLLATE pg_catalog.\"default\")",
    ),
    lock: "SELECT pg_try_advisory_lock(hashtextextended(?, 0))::int::bigint",
    kill_lock_holder: "SELECT pg_terminate_backend(pid)::int::bigint FROM pg_locks WHERE locktype = 'advisory' AND granted AND objsubid = 1 \
                  AND database = (SELECT oid FROM pg_database WHERE datname = current_database()) \
                  AND (classid::bigint << 32 | objid::bigint) = hashtextextended(?, 0)",
    count_other_connections: "SELECT count(*) FROM pg_stat_activity \
             WHERE datname = current_database() AND backend_type = 'client backend' AND pid <> pg_backend_pid()",
    deletes_lock_neighbors: false,
    short_lock_timeout: "",
    insert_if_absent: ("INSERT INTO", "ON CONFLICT DO NOTHING"),
};

/// Makes the connection read-only outside of the transaction that follows: if a handler rolls that transaction back,
/// the writes of later handlers fail. Returns whether the server itself is read-only for now.
const GUARD: &str = "SHOW default_transaction_read_only; SET default_transaction_read_only = on";

/// Takes back the [`GUARD`].
pub(super) const UNGUARD: &str = "RESET default_transaction_read_only";

/// A cursor whose query fails. `COMMIT` runs that query, and so fails until the cursor is closed: a handler cannot commit the rows of messages
/// that have not taken effect yet.
const KEEP_OPEN: &str = "DECLARE synod_open CURSOR WITH HOLD FOR SELECT (current_setting('server_version_num') \
                         || ' synod: a handler may not end its local transaction, use a nested `begin`')::bigint";

/// "There is no such cursor."
const NO_CURSOR: &str = "34000";

fn map_ended_transaction(error: sqlx::Error) -> ResourceError {
    let code = error.as_database_error().and_then(|error| error.code());
    match code.as_deref() {
        Some(NO_CURSOR) => ResourceError::Invalid(
            "the handler has ended its local transaction itself, by COMMIT or ROLLBACK: use a nested `begin`"
                .into(),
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
    fn outbox(&self) -> Option<Arc<dyn OutboxTables>> {
        SqlOutboxTables::open(
            self.inner.sql_store.clone(),
            self.inner.sql_store.messaging.clone(),
        )
    }

    async fn publish(
        &self,
        tx: &mut PgConnection,
        id: MessageId,
        message: Message,
    ) -> Result<(), PublishError> {
        let (insert, mut values) = publish(DIALECT.now, id, &message);
        // The message gets its number when the lock is held. A branch in doubt may hold that lock for long, so this wait always has a limit.
        let statement = format!(
            "WITH held AS MATERIALIZED (SELECT current_setting('lock_timeout') AS before, set_config('lock_timeout', \
             coalesce(nullif(current_setting('lock_timeout'), '0'), '{}'), true) AS meanwhile, \
             pg_advisory_xact_lock(hashtextextended(encode(?, 'hex'), 0))::text AS held) \
             {insert} FROM held WHERE held = '' AND set_config('lock_timeout', before, true) = before",
            self.inner.lock_timeout_ms
        );
        values.insert(0, ordering_key(&message.topic, &message.key)[..].into());
        let published = self.inner.sql_store.tables.run(tx, &statement, values).await;
        published.map_err(ResourceError::from)?;
        self.inner.sql_store.messaging.publishing.notify_one();
        Ok(())
    }
}

impl InboxStore for PostgresResource {
    type Local = PostgresTransaction;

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
    ) -> Result<(PostgresTransaction, Vec<DedupState>), ResourceError> {
        let left_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
        let begin = self.begin_sql("READ WRITE", left_ms);
        let first = deliveries_sql(&DIALECT, origin, deliveries, |delivery| delivery.id);
        let text = format!(
            "BEGIN; {}; {GUARD}; COMMIT; {begin}; {}; {KEEP_OPEN}",
            self.inner.reset_sql,
            self.inner.sql_store.tables.sql(&first)
        );
        let (connection, result) =
            with_timeout(self.inner.sql_store.connections.begin(|_| text.clone())).await?;
        let tx = PostgresTransaction::new(connection, self.inner.clone(), None);
        if result.value().map(SqlValue::text) == Some("on") {
            return Err(ResourceError::Unavailable(
                "the server is read-only for now".into(),
            ));
        }
        Ok((tx, found(&result, deliveries)?))
    }

    async fn commit_deliveries(tx: PostgresTransaction) -> Result<(), ResourceError> {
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
