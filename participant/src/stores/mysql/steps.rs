//! Steps on MySQL and MariaDB.

use bytes::Bytes;
use sqlx::MySqlConnection;
use synod_participant_core::step::{Intent, StepId};

use super::{Isolation, MySqlDatabase};
use crate::resource::ResourceError;
use crate::steps::store::StepStore;
use crate::stores::sql;

impl StepStore for MySqlDatabase {
    fn for_steps(mut self) -> Self {
        self.quota = sql::Quota::Steps;
        self.isolation(Isolation::ReadCommitted)
    }

    async fn insert_intent(&self, topic: &str, intent: Intent, cancel: Bytes) -> Result<(), ResourceError> {
        sql::insert_intent(&*self.inner.sql_store, topic, intent, &cancel).await
    }

    async fn list_intents(&self, topic: &str) -> Result<Vec<Intent>, ResourceError> {
        sql::list_intents(&*self.inner.sql_store, topic).await
    }

    async fn take_intent(
        &self,
        tx: &mut MySqlConnection,
        id: StepId,
    ) -> Result<Option<Bytes>, ResourceError> {
        sql::take_intent(&self.inner.sql_store.tables, tx, id).await
    }
}
