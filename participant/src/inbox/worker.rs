//! The task that drives the scheduler of one of an inbox's topics.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use synod_participant_core::inbox::{Batch, BatchError, Scheduler};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::apply::{Applier, apply_with_handler};
use super::hung::HungHandlers;
use super::store::InboxStore;
use super::{Delivery, ExternalHandler};
use crate::clock::Clock;
use crate::outbox::SendError;

/// Receives the result of a run.
type Reply = oneshot::Sender<Result<(), SendError>>;

/// A topic is stalled if it has had work for this long without a commit.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a broker's batch waits for busy workers. Kafka evicts a consumer that has not polled for five minutes, and a
/// rebalance waits for the batch.
const MAX_EXTERNAL_WAIT: Duration = Duration::from_secs(30);

/// A topic logs at most one failure in this time, because an outage fails every message.
const LOG_INTERVAL: Duration = Duration::from_secs(1);

/// The inbox's end of a [`TopicWorker`], which runs until this is dropped.
pub(super) struct TopicHandle {
    /// The queue is unbounded because its receiver never waits, and the scheduler enforces the limit.
    pub(super) runs: mpsc::UnboundedSender<(Reply, Vec<Delivery>)>,
    /// The time of the last commit or, if later, the end of the last idle period. `None` while idle.
    progress: watch::Receiver<Option<Instant>>,
    /// The scheduler's [current value](Scheduler::max_batch_len).
    max_batch_len: Arc<AtomicUsize>,
    pub(super) external: Option<Arc<dyn ExternalHandler>>,
}

impl TopicHandle {
    /// If another process has the handlers, returns how many concurrent runs keep all of them busy.
    pub(super) fn external_capacity(&self) -> Option<usize> {
        Some(self.external.as_ref()?.capacity() * self.max_batch_len.load(Ordering::Relaxed))
    }

    /// Returns when the topic is [stalled](STALL_TIMEOUT).
    pub(super) async fn stalled(&self) {
        // Slow workers hold up nothing else while they are all busy, and parking would move their messages to one process.
        if let Some(external) = &self.external {
            _ = tokio::time::timeout(MAX_EXTERNAL_WAIT, external.underused_for(STALL_TIMEOUT)).await;
            return;
        }
        loop {
            let busy_for = self.progress.borrow().map_or(Duration::ZERO, |at| at.elapsed());
            match STALL_TIMEOUT.checked_sub(busy_for).filter(|left| !left.is_zero()) {
                Some(left) => tokio::time::sleep(left).await,
                None => return,
            }
        }
    }
}

pub(super) struct TopicWorker<S: InboxStore> {
    pub(super) store: S,
    pub(super) inbox: String,
    pub(super) handler: Applier<S>,
    pub(super) hung: HungHandlers,
    pub(super) max_batch_len: usize,
    /// Limits the transactions of all topics, beyond the first of each.
    pub(super) shared_batches: Arc<Semaphore>,
    pub(super) duplicate_count: Arc<AtomicU64>,
}

impl<S: InboxStore> TopicWorker<S> {
    pub(super) fn spawn(self) -> TopicHandle {
        let ((runs, receiver), (sender, progress)) = (mpsc::unbounded_channel(), watch::channel(None));
        let external = self.handler.external().cloned();
        let max_batch_len = Arc::new(AtomicUsize::new(1));
        tokio::spawn(Arc::new(self).run(receiver, sender, max_batch_len.clone()));
        TopicHandle {
            runs,
            progress,
            max_batch_len,
            external,
        }
    }

    async fn run(
        self: Arc<Self>,
        mut runs: mpsc::UnboundedReceiver<(Reply, Vec<Delivery>)>,
        progress: watch::Sender<Option<Instant>>,
        max_batch_len: Arc<AtomicUsize>,
    ) {
        let clock = Clock::start();
        let mut scheduler = Scheduler::<Reply>::new(self.max_batch_len).with_input(self.handler.input());
        let reserved = Arc::new(Semaphore::new(1));
        let (mut batches, mut logged_at) = (FuturesUnordered::new(), None::<Instant>);
        loop {
            while let Ok((reply, run)) = runs.try_recv() {
                self.submit(&mut scheduler, reply, run);
            }
            max_batch_len.store(scheduler.max_batch_len(), Ordering::Relaxed);
            while let Some((reply, result)) = scheduler.poll_result() {
                // The sender may have timed out. It then sends the run again.
                let _ = reply.send(result);
            }
            scheduler.drop_abandoned(Reply::is_closed);
            if let Some(external) = self.handler.external() {
                scheduler.set_max_concurrent_batches(external.capacity());
                scheduler.set_batch_len_limit(external.batch_len_limit());
            }
            while let Some(batch) = scheduler.poll_batch(clock.now()) {
                let applying = self.clone().apply(batch, reserved.clone());
                batches.push(AbortOnDropHandle::new(tokio::spawn(applying)));
            }
            progress.send_modify(|at| *at = (!scheduler.is_idle()).then(|| at.unwrap_or_else(Instant::now)));
            tokio::select! {
                received = runs.recv() => match received {
                    Some((reply, run)) => self.submit(&mut scheduler, reply, run),
                    None => return,
                },
                Some(joined) = batches.next() => {
                    // The runtime is shutting down.
                    let Ok((batch, result)) = joined else { return };
                    if result.is_ok() {
                        progress.send_replace(None);
                    }
                    if logged_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) && self.log_failure(&batch, &result) {
                        logged_at = Some(Instant::now());
                    }
                    scheduler.on_applied(clock.now(), batch, result);
                }
                () = clock.sleep_until(scheduler.next_timeout()) => {}
            }
        }
    }

    /// Logs the failure of a single message, and returns whether there was one. The messages of a larger batch run again alone.
    fn log_failure(&self, batch: &Batch<Reply>, result: &Result<(), BatchError>) -> bool {
        let Err(BatchError { error, .. }) = result else {
            return false;
        };
        let [
            Delivery {
                topic, id, attempt, ..
            },
        ] = batch.deliveries()[..]
        else {
            return false;
        };
        tracing::warn!(
            inbox = self.inbox,
            topic,
            id,
            attempt,
            reason = error.reason,
            "cannot apply a message"
        );
        true
    }

    fn submit(&self, scheduler: &mut Scheduler<Reply>, reply: Reply, run: Vec<Delivery>) {
        if let Some(external) = self.handler.external() {
            run.iter().for_each(|delivery| external.expect(delivery));
        }
        scheduler.submit(reply, run);
    }

    async fn apply(
        self: Arc<Self>,
        batch: Batch<Reply>,
        reserved: Arc<Semaphore>,
    ) -> (Batch<Reply>, Result<(), BatchError>) {
        // The permits stand for the inbox's connections.
        let _permit = match self.handler {
            Applier::External(_) => None,
            Applier::Handler(..) | Applier::Transactional(..) => Some(tokio::select! {
                biased;
                permit = reserved.acquire() => permit,
                permit = self.shared_batches.acquire() => permit,
            }),
        };
        let deliveries = batch.deliveries();
        let applying = apply_with_handler(&self.store, &self.inbox, &deliveries, &self.handler, &self.hung);
        let result = crate::panic::catch(applying).await.unwrap_or_else(|panic| {
            let error = SendError::rejected(format!("the inbox panicked: {panic}"));
            Err(BatchError { index: None, error })
        });
        let count = |duplicates| {
            _ = self
                .duplicate_count
                .fetch_add(duplicates as u64, Ordering::Relaxed);
        };
        (batch, result.map(count))
    }
}
