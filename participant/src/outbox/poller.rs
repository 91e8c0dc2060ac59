//! Maintains the leases of a process's queues, and polls those that it holds. The relays of an outbox, of steps and of an
//! inbox share one poller per database, so that an idle service runs few statements.
//!
//! A lease keeps other processes from sending the same messages. It only saves work: two workers on one queue cause
//! duplicates, but neither loss nor reordering.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::DeadLetterPolicy;
use super::store::{OutboxTables, Queue};
use crate::random::random_u64;
use crate::resource::ResourceError;

/// Time after which another process takes over from a relay that was killed, paused or cut off.
const LEASE_TTL: Duration = Duration::from_secs(4);
const LEASE_RENEWAL_INTERVAL: Duration = Duration::from_secs(1);

/// Interval at which idle queues are checked for messages from other processes, and for due ones.
const POLL_INTERVAL: Duration = Duration::from_millis(210);

/// Holds a database's poller while a relay uses it.
#[derive(Debug, Default)]
pub struct PollerSlot(Mutex<Weak<PollerTask>>);

/// The state that the poller shares with the worker of one queue.
#[derive(Default)]
pub(super) struct QueueLease {
    pub(super) policy: DeadLetterPolicy,
    pub(super) is_held: watch::Sender<bool>,
    /// The process offers the lease if it holds it, and otherwise takes it only when it expires.
    pub(super) is_failing: AtomicBool,
    /// A poll has found a message.
    pub(super) ready: Notify,
}

pub(super) type QueueLeases = BTreeMap<Queue, Arc<QueueLease>>;

/// A relay's part in a poller. Dropping it gives up its leases, so that another process need not wait for them to expire.
pub(super) struct Membership {
    task: Arc<PollerTask>,
    queues: Vec<Queue>,
}

struct PollerTask {
    poller: Arc<Poller>,
    handle: AbortOnDropHandle<Infallible>,
}

pub(super) struct Poller {
    /// Workers read through this handle, because it has the read bounds that the polls have found.
    pub(super) tables: Arc<dyn OutboxTables>,
    /// Identifies the holder of a lease.
    pub(super) name: String,
    leases: Mutex<QueueLeases>,
    joined: Notify,
    acquired: Notify,
}

impl Membership {
    /// Joins the database's poller. A second relay of the same queue gets its own, and competes like another process.
    pub(super) fn new(tables: &Arc<dyn OutboxTables>, leases: &QueueLeases) -> Self {
        let unshared = PollerSlot::default();
        let slot = &tables.shared_poller().unwrap_or(&unshared).0;
        let mut slot = slot.lock().unwrap_or_else(PoisonError::into_inner);
        let shared = slot.upgrade().filter(|task| {
            !task.handle.is_finished()
                && !task
                    .poller
                    .leases()
                    .keys()
                    .any(|queue| leases.contains_key(queue))
        });
        let task = shared.unwrap_or_else(|| Poller::spawn(tables.clone()));
        *slot = Arc::downgrade(&task);
        task.poller.leases().extend(leases.clone());
        task.poller.joined.notify_one();
        let queues = leases.keys().cloned().collect();
        Self { task, queues }
    }

    pub(super) fn poller(&self) -> Arc<Poller> {
        self.task.poller.clone()
    }
}

impl Drop for Membership {
    fn drop(&mut self) {
        let (poller, queues) = (self.task.poller.clone(), std::mem::take(&mut self.queues));
        poller.leases().retain(|queue, _| !queues.contains(queue));
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime
                .spawn(async move { timeout(LEASE_TTL, poller.tables.resign(&poller.name, &queues)).await });
        }
    }
}

impl Poller {
    fn spawn(tables: Arc<dyn OutboxTables>) -> Arc<PollerTask> {
        let poller = Arc::new(Self {
            tables,
            name: format!("pid {} ({:016x})", std::process::id(), random_u64()),
            leases: Mutex::default(),
            joined: Notify::new(),
            acquired: Notify::new(),
        });
        let running = poller.clone();
        let handle = AbortOnDropHandle::new(tokio::spawn(async move {
            tokio::select! {
                never = running.maintain_leases() => never,
                never = running.poll_queues() => never,
            }
        }));
        Arc::new(PollerTask { poller, handle })
    }

    async fn maintain_leases(&self) -> Infallible {
        let mut is_failing = false;
        self.joined.notified().await;
        loop {
            let claimed = self.claim().await;
            // The workers continue, because an expired lease is harmless.
            if let (Err(error), false) = (&claimed, is_failing) {
                tracing::warn!(%error, "cannot acquire or renew the outbox relay's leases; retrying");
            }
            is_failing = claimed.is_err();
            _ = timeout(LEASE_RENEWAL_INTERVAL, self.joined.notified()).await;
        }
    }

    async fn claim(&self) -> Result<(), ResourceError> {
        let leases = self.leases().clone();
        let (failing, healthy): (Vec<_>, Vec<_>) = leases
            .keys()
            .cloned()
            .partition(|queue| leases[queue].is_failing.load(Ordering::Relaxed));
        let mut held = BTreeSet::new();
        for (queues, is_failing) in [(healthy, false), (failing, true)] {
            held.extend(
                self.tables
                    .claim(&self.name, &queues, is_failing, LEASE_TTL)
                    .await?,
            );
        }
        for (queue, lease) in &leases {
            let is_held = held.contains(queue);
            if lease
                .is_held
                .send_if_modified(|was_held| std::mem::replace(was_held, is_held) != is_held)
            {
                self.acquired.notify_one();
            }
        }
        if held.len() < leases.len() {
            // Usually another relay has the others, but a restore or a failover can also remove a subscription.
            let queues = Vec::from_iter(self.leases().keys().cloned());
            self.tables.subscribe(&queues).await?;
        }
        Ok(())
    }

    async fn poll_queues(&self) -> Infallible {
        let mut is_failing = false;
        loop {
            let mut leases = self.leases().clone();
            leases.retain(|_, lease| *lease.is_held.borrow());
            let queues = Vec::from_iter(leases.iter().map(|(queue, lease)| (queue.clone(), lease.policy)));
            let started_at = Instant::now();
            let polled = self.tables.poll(&queues).await;
            if let (Err(error), false) = (&polled, is_failing) {
                tracing::warn!(%error, "cannot poll the outbox; retrying");
            }
            is_failing = polled.is_err();
            // After an error, each worker reads, and reports an error of its own.
            leases.retain(|queue, _| polled.as_ref().map_or(true, |ready| ready.contains(queue)));
            leases.values().for_each(|lease| lease.ready.notify_one());
            if queues.is_empty() {
                self.acquired.notified().await;
            } else {
                // A poll is slow when it has to step over many deleted or blocked rows.
                sleep(POLL_INTERVAL.max(started_at.elapsed().min(LEASE_RENEWAL_INTERVAL))).await;
            }
        }
    }

    fn leases(&self) -> MutexGuard<'_, QueueLeases> {
        self.leases.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
