//! Steps on PostgreSQL.

use std::fmt::Write as _;
use std::sync::Arc;

use bytes::Bytes;
use synod_participant_core::step::{Intent, Phase, StepId};
use synod_proto::ids::Gtid;

use super::{Isolation, PostgresDatabase, PostgresTransaction};
use crate::outbox::Message;
use crate::outbox::store::source_of;
use crate::resource::{Connection, ResourceError};
use crate::steps::store::StepStore;
use crate::stores::sql;

impl StepStore for PostgresDatabase {
    sql::shared_methods!(StepStore);

    fn confirm_at_prepare(&self, tx: &mut PostgresTransaction, steps: &[(StepId, Option<Message>)]) -> bool {
        // A stricter level's snapshot may be older than the intents.
        if tx.isolation != Isolation::ReadCommitted || !Arc::ptr_eq(&tx.store, &self.inner) {
            return false;
        }
        let store = &self.inner.sql_store;
        let source = source_of(store.identity().resource);
        // An `E` string of hexadecimal digits means the same under any settings.
        let literal = |bytes: &[u8]| format!("E'\\\\x{}'", hex::encode(bytes));
        let text = |text: &str| literal(sql::escape_nul(text.to_owned()).as_bytes());
        for (id, message) in steps {
            let mut arguments = format!("'{id}'");
            if let Some(message) = message {
                let _ = write!(
                    arguments,
                    ", '{source}', '{}', {}, {}, {}",
                    id.message_id(Phase::Confirm),
                    text(&message.topic),
                    text(sql::encode_headers(&message.headers).text()),
                    literal(&message.body)
                );
            }
            let schema = store.tables.quoted_schema();
            let _ = write!(tx.confirm_sql, "SELECT {schema}.synod_confirm_step({arguments});");
        }
        true
    }
}
