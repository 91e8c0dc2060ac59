//! Decides which queues this process relays, and starts a worker for each.
//!
//! A lease per queue keeps other processes from sending the same messages. It only saves work: two workers on one queue
//! cause duplicates, but neither loss nor reordering.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::Consumer;
use super::store::{OutboxTables, Queue};
use super::worker::QueueWorker;
use crate::random::random_u64;
use crate::resource::ResourceError;

/// Time after which another process takes over from a relay that was killed, paused or cut off.
const LEASE_TTL: Duration = Duration::from_secs(4);
const LEASE_RENEWAL_INTERVAL: Duration = Duration::from_secs(1);

/// Interval at which idle queues are checked for messages from other processes, and for due ones.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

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
    /// Stores the consumers' subscriptions.
    pub(crate) async fn subscribe(
        tables: Arc<dyn OutboxTables>,
        consumers: &[Consumer],
    ) -> Result<Self, ResourceError> {
        let mut workers = BTreeMap::new();
        for consumer in consumers {
            for queue in consumer.queues() {
                let worker = QueueWorker::new(tables.clone(), queue.clone(), consumer);
                workers.insert(queue, Arc::new(worker));
            }
        }
        let relay = Self {
            tables,
            workers: Arc::new(workers),
        };
        relay.tables.subscribe(&relay.queues()).await?;
        Ok(relay)
    }

    /// Relays until the last clone of the result is dropped.
    pub(crate) fn spawn(&self) -> Arc<AbortOnDropHandle<Infallible>> {
        Arc::new(AbortOnDropHandle::new(tokio::spawn(self.clone().run())))
    }

    pub(super) async fn run(self) -> Infallible {
        if self.workers.is_empty() {
            return std::future::pending().await;
        }
        let holder = LeaseHolder {
            tables: self.tables.clone(),
            name: format!("pid {} ({:016x})", std::process::id(), random_u64()),
        };
        let is_leading = watch::Sender::new(false);
        tokio::select! {
            never = self.maintain_leases(&holder.name, &is_leading) => never,
            never = self.poll_queues(&holder.name, is_leading.subscribe()) => never,
        }
    }

    /// Wakes the workers of a topic.
    pub(crate) fn on_published(&self, topic: &str) {
        for (_, worker) in self.workers.iter().filter(|(queue, _)| queue.topic == topic) {
            worker.published.notify_one();
        }
    }

    fn queues(&self) -> Vec<Queue> {
        self.workers.keys().cloned().collect()
    }

    async fn maintain_leases(&self, name: &str, is_leading: &watch::Sender<bool>) -> Infallible {
        let queues = self.queues();
        let mut tasks = BTreeMap::<Queue, AbortOnDropHandle<Infallible>>::new();
        let mut is_failing = false;
        loop {
            match self.claim(name, &queues).await {
                Ok(held) => {
                    is_failing = false;
                    // A worker ends only if it panics, and is then restarted.
                    tasks.retain(|queue, task| held.contains(queue) && !task.is_finished());
                    for (queue, worker) in self.workers.iter().filter(|(queue, _)| held.contains(queue)) {
                        let start = || AbortOnDropHandle::new(tokio::spawn(worker.clone().run()));
                        tasks.entry(queue.clone()).or_insert_with(start);
                    }
                }
                // The workers continue, because an expired lease is harmless.
                Err(error) => {
                    if !std::mem::replace(&mut is_failing, true) {
                        tracing::warn!(%error, "cannot acquire or renew the outbox relay's leases; retrying");
                    }
                }
            }
            is_leading.send_replace(!tasks.is_empty());
            sleep(LEASE_RENEWAL_INTERVAL).await;
        }
    }

    async fn claim(&self, name: &str, queues: &[Queue]) -> Result<BTreeSet<Queue>, ResourceError> {
        let held = self.tables.claim(name, queues, LEASE_TTL).await?;
        if held.len() < queues.len() {
            // Usually another relay has the others, but a restore or a failover can also remove a subscription.
            self.tables.subscribe(queues).await?;
        }
        Ok(held)
    }

    async fn poll_queues(&self, name: &str, mut is_leading: watch::Receiver<bool>) -> Infallible {
        let mut is_failing = false;
        loop {
            // The sender outlives this future.
            let _ = is_leading.wait_for(|is_leading| *is_leading).await;
            let started_at = Instant::now();
            let polled = self.tables.poll(name).await;
            match &polled {
                Ok(ready) => ready
                    .iter()
                    .filter_map(|queue| self.workers.get(queue))
                    .for_each(|worker| {
                        worker.ready.notify_one();
                    }),
                Err(error) if !is_failing => tracing::warn!(%error, "cannot poll the outbox; retrying"),
                Err(_) => {}
            }
            is_failing = polled.is_err();
            // A poll is slow while an old transaction keeps deleted rows in the table.
            sleep(POLL_INTERVAL.max(started_at.elapsed().min(LEASE_RENEWAL_INTERVAL))).await;
        }
    }
}

/// Gives up a relay's leases when dropped, so that another process need not wait for them to expire.
struct LeaseHolder {
    tables: Arc<dyn OutboxTables>,
    name: String,
}

impl Drop for LeaseHolder {
    fn drop(&mut self) {
        let (tables, name) = (self.tables.clone(), std::mem::take(&mut self.name));
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move { timeout(LEASE_TTL, tables.resign(&name)).await });
        }
    }
}
