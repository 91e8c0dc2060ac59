//! Publishing on a connection that is not the store's.

use std::sync::Arc;

use synod_proto::ids::MessageId;

use super::{Driver, DriverDatabase, SqlDatabase};
use crate::error::driver::into_sqlx;
use crate::outbox::store::sealed::Sealed;
use crate::outbox::store::{OutboxStore, OutboxTables};
use crate::outbox::{Message, PublishError};
use crate::resource::ResourceError;

impl<S: SqlDatabase, D: Driver> Sealed for DriverDatabase<S, D> {}

impl<S: SqlDatabase, D: Driver> OutboxStore for DriverDatabase<S, D> {
    fn outbox_tables(&self) -> Arc<dyn OutboxTables> {
        self.store().outbox_tables()
    }

    async fn publish(
        &self,
        tx: &mut D::Connection,
        id: MessageId,
        message: Message,
    ) -> Result<(), PublishError> {
        self.publish_many(tx, vec![(id, message)]).await
    }

    async fn publish_many(
        &self,
        tx: &mut D::Connection,
        messages: Vec<(MessageId, Message)>,
    ) -> Result<(), PublishError> {
        let run = |script: String| async move {
            let result = D::run(tx, &script).await;
            result.map_err(|error| into_sqlx(error.into()).into())
        };
        write(self.store(), &messages, run).await
    }
}

/// Like [`Outbox::publish`](crate::outbox::Outbox::publish), in the transaction in which `run` runs its script.
#[cfg(any(feature = "sea-orm", feature = "tokio-postgres"))]
pub(in crate::stores) async fn publish_with_script<Fut: Future<Output = Result<(), ResourceError>>>(
    store: &impl SqlDatabase,
    message: Message,
    run: impl FnOnce(String) -> Fut,
) -> Result<MessageId, PublishError> {
    let write_one = |id, message| async move { write(store, &[(id, message)], run).await };
    crate::outbox::publish_with(store, message, write_one).await
}

async fn write<Fut: Future<Output = Result<(), ResourceError>>>(
    store: &impl SqlDatabase,
    messages: &[(MessageId, Message)],
    run: impl FnOnce(String) -> Fut,
) -> Result<(), PublishError> {
    let script = store.publish_script(messages).await?;
    run(script)
        .await
        .map_err(|error| store.explain_publish_error(error))
}
