//! The outbox without its tasks, sockets and clocks, for the simulator. Not a part of the library's interface.

use std::collections::BTreeSet;
use std::sync::Arc;

use synod_participant_core::relay::{Relay, RelayOptions};
use synod_proto::ids::MessageId;
use synod_proto::message::RelayHello;

use super::store::{OutboxStore, OutboxTables};
use super::{Message, OutboxError, PublishError, subscribe};
use crate::resource::{Connection, ResourceError, ResourceIdentity};

pub use super::admin_ops::{AdminAction, AdminOperation};
pub use super::queue::{ConsumerProgress, ConsumerQueue, OutgoingFrames, QueueWriter, row};

/// The outbox of one store, open for good.
#[derive(Clone)]
pub struct SimulatedOutbox<S> {
    store: S,
    tables: Arc<dyn OutboxTables>,
    identity: ResourceIdentity,
}

impl<S: OutboxStore> SimulatedOutbox<S> {
    /// Subscribes the consumers, each with its topics.
    ///
    /// # Errors
    /// The store's; it is open already.
    pub async fn open(store: &S, consumers: Vec<(String, BTreeSet<String>)>) -> Result<Self, OutboxError> {
        let tables = store.outbox().ok_or(OutboxError::AlreadyOpen)?;
        let identity = async {
            subscribe(&*tables, consumers.into_iter().collect()).await?;
            store.identity(None).await
        };
        let identity = identity.await.inspect_err(|_| tables.close())?;
        Ok(Self {
            store: store.clone(),
            identity,
            tables,
        })
    }

    #[must_use]
    pub fn tables(&self) -> &Arc<dyn OutboxTables> {
        &self.tables
    }

    /// The queue of a consumer, its writer, and the core of its worker.
    ///
    /// # Errors
    /// The store's, or there is no such consumer.
    pub async fn relay(
        &self,
        consumer: &str,
        options: RelayOptions,
        seed: u64,
    ) -> Result<(ConsumerQueue, QueueWriter, Relay), ResourceError> {
        let queue = ConsumerQueue::new(self.tables.clone(), consumer);
        let mut writer = QueueWriter::new(queue.clone());
        let (relay, _) = writer.begin(options, seed).await?;
        Ok((queue, writer, relay))
    }

    /// Writes a message under this id.
    ///
    /// # Errors
    /// As for [`Outbox::publish`](super::Outbox::publish), except that a topic without a subscriber is no error.
    pub async fn publish(
        &self,
        tx: &mut Connection<S>,
        message: Message,
        id: MessageId,
    ) -> Result<(), PublishError> {
        message.check()?;
        self.store.publish(tx, id, message).await
    }

    /// The first frame of a stream.
    #[must_use]
    pub fn hello(&self, consumer: &str) -> RelayHello {
        RelayHello {
            source: self.identity.resource,
            cluster_id: self.identity.cluster_id,
            consumer: consumer.to_owned(),
        }
    }
}
