//! Publishing on MySQL and MariaDB.

use std::collections::BTreeSet;
use std::sync::Arc;

use sqlx::MySqlConnection;
use synod_proto::ids::MessageId;

use super::dialect::DIALECT;
use super::messages::grants;
use super::{MySqlDatabase, row_locks};
use crate::error::sql::{read_cause, server_code};
use crate::outbox::store::sealed::Sealed;
use crate::outbox::store::{OutboxStore, OutboxTables, Side, lock_name};
use crate::outbox::{Message, PublishError};
use crate::resource::ResourceError;
use crate::stores::sql::{Routes, SqlOutboxTables, Statement, is_on_side, statement};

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
        let store = &*self.inner.sql_store;
        let mut statements = Vec::new();
        let mut body = Statement::from(&message.body[..]);
        if routes.consumers(&message.topic)?.len() > 1 {
            // A copy for each consumer could exceed `max_allowed_packet`.
            statements.push(statement!("SET @synod.body = ?", body));
            body = statement!("@synod.body");
        }
        statements.push(routes.insert_sql(store, &[(id, message)], |_| body.clone())?);
        let inserted = store.tables.run_each(tx, statements).await;
        inserted.map_err(ResourceError::from)?;
        Ok(())
    }

    /// The statements have literals, because each number of rows would be another prepared statement.
    async fn publish_many(
        &self,
        tx: &mut MySqlConnection,
        messages: Vec<(MessageId, Message)>,
    ) -> Result<(), PublishError> {
        let lock = row_locks::lock_keys_sql(&messages).as_ref().map(with_literals);
        let topics = messages.iter().map(|(_, message)| &*message.topic);
        let routes = self.lock_and_route(tx, lock, topics.collect()).await?;
        let store = &*self.inner.sql_store;
        let insert = routes.insert_sql(store, &messages, |message| message.body[..].into())?;
        let inserted = store.tables.run_each(tx, vec![with_literals(&insert)]).await;
        inserted.map_err(ResourceError::from)?;
        Ok(())
    }
}

impl MySqlDatabase {
    /// Runs the statement that locks the keys, and returns the consumers of each topic. Fails if one has none.
    async fn lock_and_route(
        &self,
        tx: &mut MySqlConnection,
        lock: Option<Statement>,
        topics: BTreeSet<&str>,
    ) -> Result<Routes, PublishError> {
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
        let tables = &self.inner.sql_store.tables;
        let found = tables.run_in_work(tx, grants, statements).await;
        let routes = Routes::decode(&found.map_err(|error| self.publish_error(error))?);
        for topic in topics {
            routes.consumers(topic)?;
        }
        Ok(routes)
    }

    pub(super) fn publish_error(&self, error: ResourceError) -> PublishError {
        let no_transaction = self.inner.flavor.no_transaction_error();
        let code = read_cause(&error, |cause| cause.as_database_error().map(server_code));
        match code.flatten() == Some(no_transaction.to_string()) {
            true => PublishError::Invalid(NO_TRANSACTION.to_owned()),
            false => error.into(),
        }
    }
}

fn with_literals(statement: &Statement) -> Statement {
    statement!(DIALECT.literal_sql(statement))
}
