//! Publishing on PostgreSQL.

use std::sync::Arc;

use sqlx::PgConnection;
use synod_proto::ids::MessageId;

use super::PostgresDatabase;
use super::message_sql::{PostgresMessageSql, unnest};
use crate::outbox::store::sealed::Sealed;
use crate::outbox::store::{OutboxStore, OutboxTables, Side, source_of};
use crate::outbox::{DueTime, Message, PublishError};
use crate::stores::sql::{
    MESSAGE_COLUMNS, MessageSql as _, SqlOutboxTables, SqlValue, duration_value, encode_headers, is_on_side,
    published_values, statement, time_value,
};

fn publish_grants(schema: &str) -> String {
    format!(
        "GRANT USAGE ON SCHEMA {schema} TO <role>; GRANT INSERT ON {schema}.synod_outbox TO <role>; \
         GRANT SELECT ON {schema}.synod_outbox_subscription TO <role>; \
         GRANT USAGE ON {schema}.synod_outbox_sequence_seq TO <role>; \
         GRANT EXECUTE ON FUNCTION {schema}.synod_lock_key, {schema}.synod_lock_keys TO <role>"
    )
}

impl Sealed for PostgresDatabase {}

impl OutboxStore for PostgresDatabase {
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
            published_values(
                &PostgresMessageSql,
                &source,
                &id.to_string(),
                &message,
                message.body[..].into()
            ),
            &*message.topic,
            is_on_side(Side::Outbox)
        );
        let publish = match message.key.is_empty() {
            true => insert,
            // The join draws the sequence numbers after the lock is granted.
            false => statement!(
                format!(
                    "WITH held AS MATERIALIZED (SELECT synod_lock_key(?, ?, '{}') AS is_held) ?, held WHERE is_held",
                    self.inner.transaction_sql.lock_timeout_ms
                ),
                &*message.topic,
                &message.key[..],
                insert
            ),
        };
        let publish = |nonce: u64| vec![statement!("? RETURNING ?::bigint", publish, nonce)];
        match store
            .tables
            .run_in_work(tx, publish_grants, publish)
            .await?
            .rows
            .len()
        {
            0 => Err(PublishError::NoRoute { topic: message.topic }),
            _ => Ok(()),
        }
    }

    /// The statement writes nothing if a topic has no consumer, and returns that topic.
    async fn publish_many(
        &self,
        tx: &mut PgConnection,
        messages: Vec<(MessageId, Message)>,
    ) -> Result<(), PublishError> {
        let (store, sql) = (&self.inner.sql_store, PostgresMessageSql);
        let rows = messages.iter().map(|(id, message)| {
            let (delay, due_at) = match message.due {
                Some(DueTime::After(delay)) => (Some(delay), None),
                Some(DueTime::At(at)) => (None, Some(at)),
                None => (None, None),
            };
            vec![
                (&*message.topic).into(),
                (&*id.to_string()).into(),
                message.key[..].into(),
                encode_headers(&message.headers),
                message.body[..].into(),
                duration_value(delay).into(),
                time_value(due_at).into(),
            ]
        });
        let due = statement!(
            "coalesce(?, ?)",
            sql.after(statement!("delay_ms")),
            sql.timestamp(statement!("due_ms"))
        );
        // The sort draws the sequence numbers after all locks are granted.
        let publish = |nonce: u64| {
            vec![statement!(
                format!(
                    "WITH given AS MATERIALIZED (SELECT *, ? AS due FROM ? WITH ORDINALITY \
                     AS given (topic, id, key, headers, body, delay_ms, due_ms, position)), \
                     routes AS MATERIALIZED (SELECT topic, array_agg(key) AS keys, ARRAY(SELECT consumer \
                     FROM synod_outbox_subscription WHERE topic = given.topic AND ? ORDER BY consumer) AS consumers \
                     FROM given GROUP BY topic ORDER BY topic), \
                     unrouted AS (SELECT topic FROM routes WHERE cardinality(consumers) = 0 LIMIT 1), \
                     held AS MATERIALIZED (SELECT topic, consumers, synod_lock_keys(topic, keys, '{}') AS is_held \
                     FROM routes WHERE NOT EXISTS (SELECT FROM unrouted)), \
                     inserted AS (INSERT INTO synod_outbox ({MESSAGE_COLUMNS}, deliver_at) \
                     SELECT consumer, topic, ?, id, key, headers, body, greatest(?, due), ?, due \
                     FROM given JOIN held USING (topic), unnest(consumers) AS consumer WHERE is_held ORDER BY position) \
                     SELECT coalesce((SELECT topic FROM unrouted), ''), ?::bigint",
                    self.inner.transaction_sql.lock_timeout_ms
                ),
                due,
                unnest(rows.collect()),
                is_on_side(Side::Outbox),
                &*source_of(store.identity().resource),
                sql.now(),
                sql.current_gtid(),
                nonce
            )]
        };
        let published = store.tables.run_in_work(tx, publish_grants, publish).await?;
        match published.value().map_or("", SqlValue::text) {
            "" => Ok(()),
            topic => Err(PublishError::NoRoute {
                topic: topic.to_owned(),
            }),
        }
    }
}
