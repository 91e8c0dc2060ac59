//! The inbox's background tasks: one drives the scheduler of each topic, and one prunes the deduplication rows.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use synod_participant_core::inbox::{Batch, BatchError, Scheduler};
use tokio::sync::{mpsc, oneshot};
use tokio_util::task::AbortOnDropHandle;

use super::Delivery;
use super::apply::{Handler, apply_with_handler};
use super::store::{InboxStore, Retention};
use crate::clock::Clock;
use crate::outbox::SendError;
use crate::resource::ResourceError;

/// Bounds on the interval between two rounds of pruning, which is otherwise half the retention.
const MIN_PRUNE_INTERVAL: Duration = Duration::from_millis(50);
const MAX_PRUNE_INTERVAL: Duration = Duration::from_secs(60);

/// Receives the result of a run.
type Reply = oneshot::Sender<Result<(), SendError>>;

/// The queue is unbounded because its receiver never waits, and the scheduler enforces the limit.
pub(super) type RunSender = mpsc::UnboundedSender<(Reply, Vec<Delivery>)>;

pub(super) struct TopicWorker<S: InboxStore> {
    pub(super) store: S,
    pub(super) inbox: String,
    pub(super) handler: Handler<S>,
    pub(super) handler_timeout: Duration,
    pub(super) max_batch_len: usize,
}

impl<S: InboxStore> TopicWorker<S> {
    /// Starts a task that runs until the returned sender is dropped.
    pub(super) fn spawn(self) -> RunSender {
        let (sender, receiver) = mpsc::unbounded_channel();
        tokio::spawn(Arc::new(self).run(receiver));
        sender
    }

    async fn run(self: Arc<Self>, mut runs: mpsc::UnboundedReceiver<(Reply, Vec<Delivery>)>) {
        let clock = Clock::start();
        let mut scheduler = Scheduler::<Reply>::new(self.max_batch_len);
        let mut batches = FuturesUnordered::new();
        loop {
            while let Ok((reply, run)) = runs.try_recv() {
                scheduler.submit(reply, run);
            }
            while let Some((reply, result)) = scheduler.poll_result() {
                // The sender may have timed out. It then sends the run again.
                let _ = reply.send(result);
            }
            while let Some(batch) = scheduler.poll_batch(clock.now()) {
                batches.push(AbortOnDropHandle::new(tokio::spawn(self.clone().apply(batch))));
            }
            tokio::select! {
                received = runs.recv() => match received {
                    Some((reply, run)) => scheduler.submit(reply, run),
                    None => return,
                },
                Some(joined) = batches.next() => match joined {
                    Ok((batch, result)) => scheduler.on_applied(clock.now(), batch, result),
                    // The runtime is shutting down.
                    Err(_) => return,
                },
                () = clock.sleep_until(scheduler.next_timeout()) => {}
            }
        }
    }

    async fn apply(self: Arc<Self>, batch: Batch<Reply>) -> (Batch<Reply>, Result<(), BatchError>) {
        let deliveries = batch.deliveries();
        let applying = apply_with_handler(
            &self.store,
            &self.inbox,
            &deliveries,
            &self.handler,
            self.handler_timeout,
        );
        let result = crate::panic::catch(applying).await.unwrap_or_else(|panic| {
            let error = SendError::rejected(format!("the inbox panicked: {panic}"));
            Err(BatchError { index: None, error })
        });
        (batch, result)
    }
}

/// Prunes an inbox's deduplication rows forever.
pub(super) async fn prune<S: InboxStore>(store: S, inbox: String, retention: Retention) {
    let shortest = retention.timed.min(retention.untimed.unwrap_or(Duration::MAX));
    prune_forever(&inbox, shortest, || store.prune(&inbox, retention)).await;
}

/// Periodically calls `prune` until it finds no rows to delete. Every process of a service does this, which is harmless.
pub(crate) async fn prune_forever<Fut: Future<Output = Result<u64, ResourceError>>>(
    name: &str,
    retention: Duration,
    prune: impl Fn() -> Fut,
) {
    let interval = (retention / 2).clamp(MIN_PRUNE_INTERVAL, MAX_PRUNE_INTERVAL);
    loop {
        tokio::time::sleep(interval).await;
        loop {
            match prune().await {
                Ok(0) => break,
                Ok(_) => tokio::time::sleep(MIN_PRUNE_INTERVAL).await,
                Err(error) => {
                    tracing::warn!(name, %error, "cannot prune deduplication rows; retrying later");
                    break;
                }
            }
        }
    }
}
