//! Maintains the leases of a process's queues, and polls those in which it has partitions. The relays of an outbox, of steps
//! and of an inbox share one poller per database, so that an idle service runs few statements.
//!
//! A lease keeps other processes from sending the same messages. It only saves work: two workers on one queue cause
//! duplicates, but neither loss nor reordering. A process without a lease only reads who has them. Idle queues collect at one
//! process, and a busy one is [shared](plan_share) by all.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use synod_participant_core::relay::{
    LoadMeter, Partitions, RESERVATION_TTL, Relay, RelayOptions, RelayState, Share, plan_share,
};
use synod_proto::time::Timestamp;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::store::{MemberChange, OutboxTables, Queue, QueueOwnership};
use crate::clock::Clock;
use crate::resource::ResourceError;
use crate::task_lease::{SHORT_TTL, new_holder_name};

/// Time after which another process takes over from a relay that was killed, paused or cut off.
const LEASE_TTL: Duration = Duration::from_secs(4);
const LEASE_RENEWAL_INTERVAL: Duration = Duration::from_secs(1);

/// Interval at which a process without a lease looks for one that was given up, and for queues that are shared.
const STANDBY_INTERVAL: Duration = Duration::from_secs(2);

/// Time without a message after which a queue moves to the process that polls the idle ones. It also counts from a takeover,
/// because the previous holder may be that process, and dead.
const IDLE_TIME: Duration = Duration::from_secs(20);

/// Time after a relay's failure in which its process collects no idle queues. Those that it has yielded would return to it.
const FAILURE_MEMORY: Duration = Duration::from_secs(600);

/// Interval at which idle queues are checked for messages from other processes, and for due ones.
const POLL_INTERVAL: Duration = Duration::from_millis(210);

/// The first interval after a hint without a topic. It doubles up to [`POLL_INTERVAL`].
const HINTED_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Interval at which a process that receives no hints tries again, and at which one that does checks that it still needs them.
const HINT_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Holds a database's poller while a relay uses it.
#[derive(Debug, Default)]
pub struct PollerSlot(Mutex<Weak<PollerTask>>);

/// The state that the poller shares with the worker of one queue.
pub(super) struct QueueLease {
    options: RelayOptions,
    /// The partitions that the worker may read.
    pub(super) assigned: watch::Sender<Partitions>,
    /// A poll has found a message.
    pub(super) ready: Notify,
    pub(super) clock: Clock,
    status: Mutex<WorkerStatus>,
}

/// What a worker has last reported about its relay.
#[derive(Default)]
struct WorkerStatus {
    /// The process offers the lease if it holds it, and otherwise takes it only when it expires.
    is_failing: bool,
    failed_at: Option<Instant>,
    in_use: Partitions,
    /// Since when `in_use` has had a partition.
    relaying_since: Option<Instant>,
    load: LoadMeter,
}

impl WorkerStatus {
    fn is_idle(&self) -> bool {
        let is_settled = self
            .relaying_since
            .is_some_and(|since| since.elapsed() >= IDLE_TIME);
        is_settled && self.load.idle_time() >= IDLE_TIME
    }

    fn has_failed_recently(&self) -> bool {
        self.failed_at.is_some_and(|at| at.elapsed() < FAILURE_MEMORY)
    }
}

impl QueueLease {
    pub(super) fn new(options: &RelayOptions) -> Arc<Self> {
        Arc::new(Self {
            options: options.clone(),
            assigned: watch::Sender::default(),
            ready: Notify::new(),
            clock: Clock::start(),
            status: Mutex::default(),
        })
    }

    pub(super) fn record_status(&self, relay: &Relay, now: Timestamp) {
        let mut status = self.status();
        status.is_failing = relay.is_failing(now);
        if status.is_failing {
            status.failed_at = Some(Instant::now());
        }
        status.in_use = relay.partitions_in_use();
        status.relaying_since = match status.in_use.is_empty() {
            true => None,
            false => status.relaying_since.or_else(|| Some(Instant::now())),
        };
        // The poller may have sampled the load since `now`.
        status.load.observe(self.clock.now(), relay.lane_count());
    }

    fn status(&self) -> MutexGuard<'_, WorkerStatus> {
        self.status.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// `ownership` is `None` in a database that only this process can open.
    fn plan(&self, name: &str, has_lease: bool, ownership: Option<&QueueOwnership>) -> Share {
        let mut status = self.status();
        let load = status.load.sample(self.clock.now());
        let Some(ownership) = ownership.filter(|_| self.options.is_shareable) else {
            let assigned = if has_lease {
                Partitions::ALL
            } else {
                Partitions::NONE
            };
            return Share {
                member: None,
                assigned,
            };
        };
        let own = RelayState {
            name,
            has_lease,
            is_failing: status.is_failing,
            assigned: *self.assigned.borrow(),
            in_use: status.in_use,
            load,
        };
        let other_holder = (!ownership.is_available_to(name, false)).then_some(&*ownership.holder);
        plan_share(own, other_holder, &ownership.members)
    }
}

pub(super) type QueueLeases = BTreeMap<Queue, Arc<QueueLease>>;

/// A relay's part in a poller. Dropping it gives up its leases, so that another process need not wait for them to expire.
pub(super) struct Registration {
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
    /// The process has been assigned other partitions.
    reassigned: watch::Sender<()>,
    /// A hint without a topic has arrived.
    hinted: Notify,
}

impl Registration {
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

impl Drop for Registration {
    fn drop(&mut self) {
        let (poller, queues) = (self.task.poller.clone(), std::mem::take(&mut self.queues));
        poller.leases().retain(|queue, _| !queues.contains(queue));
        poller.tables.hints().set_local_topics(BTreeSet::new());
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
            name: new_holder_name(),
            leases: Mutex::default(),
            joined: Notify::new(),
            reassigned: watch::Sender::default(),
            hinted: Notify::new(),
        });
        let running = poller.clone();
        let handle = AbortOnDropHandle::new(tokio::spawn(async move {
            tokio::select! {
                never = running.maintain_leases_while_open() => never,
                never = running.poll_queues() => never,
                never = running.receive_hints() => never,
            }
        }));
        Arc::new(PollerTask { poller, handle })
    }

    /// The workers have partitions only while the database's gate is open (T33).
    async fn maintain_leases_while_open(&self) -> Infallible {
        let gate = self.tables.gate();
        self.joined.notified().await;
        loop {
            gate.wait_until_open().await;
            tokio::select! {
                biased;
                () = gate.wait_until_closed() => {}
                never = self.maintain_leases() => return never,
            }
            for lease in self.leases().values() {
                lease.assigned.send_replace(Partitions::NONE);
            }
        }
    }

    async fn maintain_leases(&self) -> Infallible {
        let mut is_failing = false;
        loop {
            let updated = self.update_leases().await;
            // The workers continue, because an expired lease is harmless.
            if let (Err(error), false) = (&updated, is_failing) {
                tracing::warn!(%error, "cannot acquire or renew the outbox relay's leases; retrying");
            }
            is_failing = updated.is_err();
            _ = timeout(updated.unwrap_or(LEASE_RENEWAL_INTERVAL), self.joined.notified()).await;
        }
    }

    /// Returns the time until the next update.
    async fn update_leases(&self) -> Result<Duration, ResourceError> {
        let leases = self.leases().clone();
        let ownership = self.tables.ownership().await?;
        let ownership_of = |queue: &Queue| ownership.as_ref()?.get(queue);
        // A restore or a failover can remove a subscription.
        let is_subscribed = |queue| ownership_of(queue).is_some_and(|known| known.is_subscribed);
        if !leases.keys().all(is_subscribed) {
            let queues = Vec::from_iter(self.leases().keys().cloned());
            self.tables.subscribe(&queues).await?;
        }
        // This precedes the claim, which overwrites the evidence.
        for (queue, lease) in &leases {
            if ownership_of(queue).is_some_and(|known| known.is_clock_set_back) {
                let max_delay = lease.options.max_backoff.max(RESERVATION_TTL);
                self.tables.advance_retries(queue, max_delay).await?;
            }
        }
        let mut held = BTreeSet::new();
        for is_failing in [false, true] {
            let is_wanted = |queue: &&Queue| {
                leases[*queue].status().is_failing == is_failing
                    && ownership_of(queue).is_none_or(|known| known.is_available_to(&self.name, is_failing))
            };
            let queues = Vec::from_iter(leases.keys().filter(is_wanted).cloned());
            held.extend(
                self.tables
                    .claim(&self.name, &queues, is_failing, LEASE_TTL)
                    .await?,
            );
        }
        let is_member = self.assign_partitions(&leases, &held, ownership_of).await?;
        self.hand_over_idle_queues(&leases, &held).await?;
        if let Some(ownership) = &ownership {
            self.tables
                .hints()
                .set_local_topics(local_topics(&leases, ownership));
        }
        if is_member || !held.is_empty() || ownership.is_none() {
            return Ok(LEASE_RENEWAL_INTERVAL);
        }
        let lease_left = |queue| Some(ownership_of(queue)?.lease_left).filter(|left| !left.is_zero());
        let expiries = leases.keys().filter_map(lease_left);
        Ok(expiries.fold(STANDBY_INTERVAL, Duration::min))
    }

    /// Plans and publishes this process's share of each queue, and passes it to the worker. Returns whether any is shared.
    async fn assign_partitions<'a>(
        &self,
        leases: &QueueLeases,
        held: &BTreeSet<Queue>,
        ownership_of: impl Fn(&Queue) -> Option<&'a QueueOwnership>,
    ) -> Result<bool, ResourceError> {
        let (mut changes, mut assignments, mut is_member) = (Vec::new(), Vec::new(), false);
        for (queue, lease) in leases {
            let (ownership, has_lease) = (ownership_of(queue), held.contains(queue));
            let Share { member, assigned } = lease.plan(&self.name, has_lease, ownership);
            assignments.push((lease, assigned));
            let Some(ownership) = ownership else { continue };
            let expired = ownership.expired_members.iter();
            let expired = expired.filter(|relay| has_lease && **relay != self.name);
            let was_member = ownership.members.iter().any(|one| one.relay == self.name)
                || ownership.expired_members.contains(&self.name);
            let removed = expired.chain((was_member && member.is_none()).then_some(&self.name));
            let removals = removed.cloned().map(|relay| MemberChange::Remove { relay });
            is_member |= member.is_some();
            let own_changes = removals.chain(member.map(MemberChange::Publish));
            changes.extend(own_changes.map(|change| (queue.clone(), change)));
        }
        if !changes.is_empty() {
            self.tables.change_members(&changes, LEASE_TTL).await?;
        }
        for (lease, assigned) in assignments {
            let replace = |previous: &mut Partitions| std::mem::replace(previous, assigned) != assigned;
            if lease.assigned.send_if_modified(replace) {
                self.reassigned.send_replace(());
            }
        }
        Ok(is_member)
    }

    /// Lets one process poll all idle queues. Those that start together would otherwise each keep a few, and a connection.
    async fn hand_over_idle_queues(
        &self,
        leases: &QueueLeases,
        held: &BTreeSet<Queue>,
    ) -> Result<(), ResourceError> {
        let is_idle = |queue: &&Queue| leases[*queue].status().is_idle();
        let idle = Vec::from_iter(held.iter().filter(is_idle).cloned());
        if idle.is_empty() {
            return Ok(());
        }
        // The task has the same name only in processes that relay the same queues.
        let task = format!("poll {:?}", leases.keys());
        let polling = self.tables.task_lease(&task, SHORT_TTL).held_as(&self.name);
        if let Some(other) = polling.other_holder().await {
            // The workers stop first, so that no message is sent by both processes.
            for queue in &idle {
                leases[queue].assigned.send_replace(Partitions::NONE);
            }
            return self.tables.transfer(&self.name, &idle, &other.holder).await;
        }
        if !leases.values().any(|lease| lease.status().has_failed_recently()) {
            polling.renew(Instant::now());
        }
        Ok(())
    }

    async fn poll_queues(&self) -> Infallible {
        let (mut is_failing, mut interval) = (false, POLL_INTERVAL);
        loop {
            let mut leases = self.wait_for_assignment().await;
            let policies = leases
                .iter()
                .map(|(queue, lease)| (queue.clone(), lease.options.policy));
            let queues = Vec::from_iter(policies);
            let started_at = Instant::now();
            let polled = self.tables.poll(&queues).await;
            if let (Err(error), false) = (&polled, is_failing) {
                tracing::warn!(%error, "cannot poll the outbox; retrying");
            }
            is_failing = polled.is_err();
            // After an error, each worker reads, and reports an error of its own.
            leases.retain(|queue, _| polled.as_ref().map_or(true, |ready| ready.contains(queue)));
            leases.values().for_each(|lease| lease.ready.notify_one());
            if !leases.is_empty() {
                interval = POLL_INTERVAL;
            }
            // A poll is slow when it has to step over many deleted or blocked rows.
            let min_pause = started_at.elapsed().min(LEASE_RENEWAL_INTERVAL);
            sleep(min_pause).await;
            interval = match timeout(interval.saturating_sub(min_pause), self.hinted.notified()).await {
                Ok(()) => HINTED_POLL_INTERVAL,
                Err(_) => POLL_INTERVAL.min(2 * interval),
            };
        }
    }

    /// Listens for the hints of other processes while this one has partitions, because that takes a connection.
    async fn receive_hints(&self) -> Infallible {
        let Some(channel) = self.tables.hint_channel() else {
            std::future::pending().await
        };
        let on_hint = |topic: Option<&str>| match topic {
            Some(topic) => self.tables.hints().wake(topic),
            None => self.hinted.notify_one(),
        };
        loop {
            self.wait_for_assignment().await;
            let unassigned = async {
                while !self.assigned_leases().is_empty() {
                    sleep(HINT_RETRY_INTERVAL).await;
                }
            };
            tokio::select! {
                () = unassigned => {}
                received = channel.receive(&self.name, &on_hint) => {
                    if let Err(error) = received {
                        tracing::debug!(%error, "cannot receive hints; messages wait for the next poll");
                    }
                    sleep(HINT_RETRY_INTERVAL).await;
                }
            }
        }
    }

    /// Returns the queues in which this process has partitions, once there are any.
    async fn wait_for_assignment(&self) -> QueueLeases {
        let mut reassigned = self.reassigned.subscribe();
        loop {
            let leases = self.assigned_leases();
            if !leases.is_empty() {
                return leases;
            }
            _ = reassigned.changed().await;
        }
    }

    fn assigned_leases(&self) -> QueueLeases {
        let mut leases = self.leases().clone();
        leases.retain(|_, lease| !lease.assigned.borrow().is_empty());
        leases
    }

    fn leases(&self) -> MutexGuard<'_, QueueLeases> {
        self.leases.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the topics of which this process has every partition of every queue.
fn local_topics(leases: &QueueLeases, ownership: &BTreeMap<Queue, QueueOwnership>) -> BTreeSet<String> {
    let is_local = |queue| {
        leases
            .get(queue)
            .is_some_and(|lease| *lease.assigned.borrow() == Partitions::ALL)
    };
    let mut topics = BTreeSet::from_iter(leases.keys().map(|queue| queue.topic.clone()));
    for queue in ownership.keys().filter(|queue| !is_local(*queue)) {
        topics.remove(&queue.topic);
    }
    topics
}
