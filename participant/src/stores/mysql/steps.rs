//! Steps on MySQL and MariaDB.

use std::sync::Arc;

use bytes::Bytes;
use sqlx::MySqlConnection;
use synod_participant_core::step::{Intent, StepId};
use synod_proto::ids::Gtid;

use super::{Isolation, MySqlDatabase, MySqlTransaction};
use crate::outbox::Message;
use crate::resource::ResourceError;
use crate::steps::store::StepStore;
use crate::stores::sql;

impl StepStore for MySqlDatabase {
    fn for_steps(mut self) -> Self {
        self.quota = sql::Quota::Steps;
        self.isolation(Isolation::ReadCommitted)
    }

    fn confirm_at_prepare(&self, tx: &mut MySqlTransaction, steps: &[(StepId, Option<Message>)]) -> bool {
        // A stricter level would lock gaps, and its snapshot may be older than the subscription.
        let is_suitable = tx.isolation == Isolation::ReadCommitted && Arc::ptr_eq(&tx.store, &self.inner);
        if is_suitable {
            tx.steps.extend_from_slice(steps);
        }
        is_suitable
    }

    async fn insert_intent(&self, topic: &str, intent: Intent, cancel: Bytes) -> Result<(), ResourceError> {
        sql::insert_intent(&*self.inner.sql_store, topic, intent, &cancel).await
    }

    async fn list_intents(&self, topic: &str, gtid: Option<Gtid>) -> Result<Vec<Intent>, ResourceError> {
        sql::list_intents(&*self.inner.sql_store, topic, gtid).await
    }

    async fn take_intent(
        &self,
        tx: &mut MySqlConnection,
        id: StepId,
    ) -> Result<Option<Bytes>, ResourceError> {
        sql::take_intent(&self.inner.sql_store.tables, tx, id).await
    }
}
