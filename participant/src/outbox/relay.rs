//! Starts a worker for each queue of an outbox.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;

use tokio_util::task::AbortOnDropHandle;

use super::Consumer;
use super::poller::{QueueLeases, Registration};
use super::store::{OutboxTables, Queue};
use super::worker::QueueWorker;
use crate::resource::ResourceError;

/// Sends an outbox's messages to its consumers. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Relay {
    tables: Arc<dyn OutboxTables>,
    workers: Arc<BTreeMap<Queue, Arc<QueueWorker>>>,
}

impl std::fmt::Debug for Relay {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Relay")
            .field("queues", &self.workers.keys())
            .finish_non_exhaustive()
    }
}

impl Relay {
    /// Stores the consumers' subscriptions, unless the database is known to be a copy (T33).
    pub(crate) async fn subscribe(
        tables: Arc<dyn OutboxTables>,
        consumers: &[Consumer],
    ) -> Result<Self, ResourceError> {
        tables.check_location().await?;
        let mut workers = BTreeMap::new();
        for consumer in consumers {
            for queue in consumer.queues() {
                let worker = QueueWorker::new(queue.clone(), consumer, &*tables);
                workers.insert(queue, Arc::new(worker));
            }
        }
        let relay = Self {
            tables,
            workers: Arc::new(workers),
        };
        relay
            .tables
            .subscribe(&Vec::from_iter(relay.workers.keys().cloned()))
            .await?;
        Ok(relay)
    }

    /// Relays until the last clone of the result is dropped.
    pub(crate) fn spawn(&self) -> Arc<AbortOnDropHandle<Infallible>> {
        Arc::new(AbortOnDropHandle::new(tokio::spawn(self.clone().run())))
    }

    pub(super) async fn run(self) -> Infallible {
        if self.workers.is_empty() {
            std::future::pending::<()>().await;
        }
        let leases = self
            .workers
            .iter()
            .map(|(queue, worker)| (queue.clone(), worker.new_lease()));
        let leases: QueueLeases = leases.collect();
        let registration = Registration::new(&self.tables, &leases);
        let _tasks = Vec::from_iter(leases.into_iter().map(|(queue, lease)| {
            let running = self.workers[&queue].clone().run(registration.poller(), lease);
            AbortOnDropHandle::new(tokio::spawn(running))
        }));
        std::future::pending().await
    }

    /// Wakes the relays of a topic, also in other processes.
    pub(crate) fn on_published(&self, topic: &str) {
        super::on_published(&self.tables, topic);
    }
}
