//! Publishing on MySQL and MariaDB.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sqlx::MySqlConnection;
use synod_proto::ids::MessageId;

use super::dialect::DIALECT;
use super::message_sql::MySqlMessageSql;
use super::messages::grants;
use super::{MySqlDatabase, row_locks};
use crate::error::sql::{read_cause, server_code};
use crate::outbox::store::sealed::Sealed;
use crate::outbox::store::{OutboxStore, OutboxTables, Side, lock_name, source_of};
use crate::outbox::{Message, PublishError};
use crate::resource::ResourceError;
use crate::stores::sql::{
    MESSAGE_COLUMNS, SqlOutboxTables, SqlValue, Statement, is_on_side, published_values, statement,
};

/// Under autocommit, the key's lock and each consumer's row would commit separately.
const NO_TRANSACTION: &str = "publishing needs a transaction on MySQL and MariaDB; begin one first";

impl Sealed for MySqlDatabase {}

impl OutboxStore for MySqlDatabase {
    fn outbox_tables(&self) -> Arc<dyn OutboxTables> {
        Arc::new(SqlOutboxTables::new(self.inner.sql_store.clone()))
    }

    async fn publish(
        &self,
        tx: &mut MySqlConnection,
        id: MessageId,
        message: Message,
    ) -> Result<(), PublishError> {
        let lock = (!message.key.is_empty())
            .then(|| row_locks::lock_key_sql(&lock_name(&message.topic, &message.key)));
        let routes = self.lock_and_route(tx, lock, [&*message.topic].into()).await?;
        let consumers = &routes[&message.topic];
        let mut statements = Vec::new();
        let mut body = Statement::from(&message.body[..]);
        if consumers.len() > 1 {
            // A copy for each consumer could exceed `max_allowed_packet`.
            statements.push(statement!("SET @synod.body = ?", body));
            body = statement!("@synod.body");
        }
        statements.push(insert_sql(self.rows(consumers, id, &message, body)));
        let inserted = self.inner.sql_store.tables.run_each(tx, statements).await;
        inserted.map_err(ResourceError::from)?;
        Ok(())
    }

    /// The statements have literals, because each number of rows would be another prepared statement.
    async fn publish_many(
        &self,
        tx: &mut MySqlConnection,
        messages: Vec<(MessageId, Message)>,
    ) -> Result<(), PublishError> {
        let keyed = messages.iter().filter(|(_, message)| !message.key.is_empty());
        let names = BTreeSet::from_iter(keyed.map(|(_, message)| lock_name(&message.topic, &message.key)));
        let lock = (!names.is_empty()).then(|| with_literals(&row_locks::lock_keys_sql(&names)));
        let topics = messages.iter().map(|(_, message)| &*message.topic);
        let routes = self.lock_and_route(tx, lock, topics.collect()).await?;
        let rows = messages.iter().flat_map(|(id, message)| {
            self.rows(&routes[&message.topic], *id, message, message.body[..].into())
        });
        let insert = with_literals(&insert_sql(rows.collect()));
        let inserted = self.inner.sql_store.tables.run_each(tx, vec![insert]).await;
        inserted.map_err(ResourceError::from)?;
        Ok(())
    }
}

impl MySqlDatabase {
    /// Runs the statement that locks the keys, and returns the consumers of each topic.
    async fn lock_and_route(
        &self,
        tx: &mut MySqlConnection,
        lock: Option<Statement>,
        topics: BTreeSet<&str>,
    ) -> Result<BTreeMap<String, Vec<SqlValue>>, PublishError> {
        let require_transaction = self.inner.flavor.require_transaction_sql();
        let names = topics.iter().map(|topic| Statement::from(topic.as_bytes()));
        // Not `INSERT … SELECT`, which would lock the subscriptions and the table's auto-increment counter. The
        // limit overrides the connection's `sql_select_limit`.
        let statements = |nonce: u64| {
            let select = with_literals(&statement!(
                format!(
                    "{require_transaction}; SELECT topic, consumer, ? FROM synod_outbox_subscription FORCE INDEX (by_topic) \
                     WHERE topic IN (?) AND ? ORDER BY topic, consumer LIMIT 18446744073709551615"
                ),
                nonce,
                Statement::join(", ", names),
                is_on_side(Side::Outbox)
            ));
            lock.into_iter().chain([select]).collect()
        };
        let found = self
            .inner
            .sql_store
            .tables
            .run_in_work(tx, grants, statements)
            .await;
        let found = found.map_err(|error| self.publish_error(error))?;
        let mut routes = BTreeMap::<_, Vec<_>>::new();
        for [topic, consumer, _nonce] in found.into_arrays() {
            routes.entry(topic.into_text()).or_default().push(consumer);
        }
        match topics.into_iter().find(|topic| !routes.contains_key(*topic)) {
            Some(topic) => Err(PublishError::NoRoute {
                topic: topic.to_owned(),
            }),
            None => Ok(routes),
        }
    }

    pub(super) fn publish_error(&self, error: ResourceError) -> PublishError {
        let no_transaction = self.inner.flavor.no_transaction_error();
        let code = read_cause(&error, |cause| cause.as_database_error().map(server_code));
        match code.flatten() == Some(no_transaction.to_string()) {
            true => PublishError::Invalid(NO_TRANSACTION.to_owned()),
            false => error.into(),
        }
    }

    /// Returns a message's row for each consumer.
    fn rows(
        &self,
        consumers: &[SqlValue],
        id: MessageId,
        message: &Message,
        body: Statement,
    ) -> Vec<Statement> {
        let source = source_of(self.inner.sql_store.identity().resource);
        let values = published_values(&MySqlMessageSql, &source, &id.to_string(), message, body);
        let row = |consumer: &SqlValue| statement!("(?, ?)", consumer.clone(), values.clone());
        consumers.iter().map(row).collect()
    }
}

/// One statement inserts all rows, because the caller may commit after an error or a cancellation.
fn insert_sql(rows: Vec<Statement>) -> Statement {
    statement!(
        format!("INSERT INTO synod_outbox ({MESSAGE_COLUMNS}, deliver_at) VALUES ?"),
        Statement::join(", ", rows)
    )
}

fn with_literals(statement: &Statement) -> Statement {
    statement!(DIALECT.literal_sql(statement))
}
