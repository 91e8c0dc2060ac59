//! Publishing in two steps: a query reads the consumers of the topics, and a plain `INSERT` writes a row for each.

use std::collections::BTreeMap;

use synod_proto::ids::MessageId;

use super::outbox_rows::{MESSAGE_COLUMNS, published_values};
use crate::outbox::store::source_of;
use crate::outbox::{Message, PublishError};
use crate::stores::sql::connection::{QueryResult, SqlValue};
use crate::stores::sql::database::SystemDatabase;
use crate::stores::sql::statement::{Statement, statement};

/// The consumers of each topic.
pub(in crate::stores) struct Routes(BTreeMap<String, Vec<SqlValue>>);

impl Routes {
    /// Decodes rows that begin with a topic and a consumer.
    pub(in crate::stores) fn decode(found: &QueryResult) -> Self {
        let mut routes = BTreeMap::<_, Vec<_>>::new();
        for row in &found.rows {
            routes
                .entry(row[0].text().to_owned())
                .or_default()
                .push(row[1].clone());
        }
        Self(routes)
    }

    pub(in crate::stores) fn consumers(&self, topic: &str) -> Result<&Vec<SqlValue>, PublishError> {
        let no_route = || PublishError::NoRoute {
            topic: topic.to_owned(),
        };
        self.0.get(topic).ok_or_else(no_route)
    }

    /// Returns one statement for all rows, because the caller may commit after an error or a cancellation. `body` returns the
    /// expression for a message's body.
    pub(in crate::stores) fn insert_sql(
        &self,
        database: &dyn SystemDatabase,
        messages: &[(MessageId, Message)],
        body: impl Fn(&Message) -> Statement,
    ) -> Result<Statement, PublishError> {
        let (sql, source) = (database.dialect().messages, source_of(database.resource()));
        let mut rows = Vec::new();
        for (id, message) in messages {
            let values = published_values(sql, &source, &id.to_string(), message, body(message));
            for consumer in self.consumers(&message.topic)? {
                rows.push(statement!("(?, ?)", consumer.clone(), values.clone()));
            }
        }
        Ok(statement!(
            format!("INSERT INTO synod_outbox ({MESSAGE_COLUMNS}, deliver_at) VALUES ?"),
            Statement::join(", ", rows)
        ))
    }
}
