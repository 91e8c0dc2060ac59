//! The inbox of one process: the real scheduler for each topic, the real inbox transaction, and pruning.

use super::{Messaging, ServiceMessage, TOPICS};
use crate::actors::ActorId;
use crate::actors::service::process_state::ProcessState;
use crate::schedule::Micros;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;
use synod::inbox::store::{InboxStore as _, Retention};
use synod::inbox::{Delivery, HandlerTransaction, simulation};
use synod::outbox::SendErrorKind;
use synod::stores::redb::RedbDatabase;
use synod_participant_core::Timestamp;
use synod_participant_core::inbox::{Batch, BatchError, HandlerInput, MAX_BATCH_LEN, Scheduler};

/// Maximum time that a run waits for others.
const MAX_GROUPING_US: Micros = 40_000;

/// Share of the batches whose acknowledgement is delayed, in parts per million, so that crashes occur before it.
const SLOW_ACK_PPM: u64 = 50_000;
const SLOW_ACK_US: Micros = 600_000;

/// A relay's service, and its id for the call.
type Caller = (ActorId, u64);

#[derive(Default)]
pub(super) struct SimInbox {
    arrived: RefCell<Vec<(Caller, Vec<Delivery>)>>,
    /// By topic. Empty runs have the empty topic.
    schedulers: RefCell<BTreeMap<String, Scheduler<Caller>>>,
    /// Number of batches that are committed but not yet acknowledged.
    unacknowledged_count: Cell<usize>,
    is_prune_planned: Cell<bool>,
}

impl SimInbox {
    /// Submits runs in groups, as they arrive from a sink that combines them into requests.
    pub(super) fn on_run(
        &self,
        messages: &Rc<Messaging>,
        process: &Rc<ProcessState>,
        caller: Caller,
        run: Vec<Delivery>,
    ) {
        let mut arrived = self.arrived.borrow_mut();
        arrived.push((caller, run));
        if arrived.len() > 1 {
            return;
        }
        messages.spawn(process, async |messages, process| {
            let delay = process.random(|random| random.between(1, MAX_GROUPING_US));
            process.clock.sleep(delay).await;
            let mut schedulers = messages.inbox.schedulers.borrow_mut();
            for (caller, run) in messages.inbox.arrived.take() {
                let topic = run.first().map_or_else(String::new, |first| first.topic.clone());
                let max_batch_len = if is_transactional(&messages, &topic) {
                    1
                } else {
                    MAX_BATCH_LEN
                };
                let scheduler = schedulers
                    .entry(topic)
                    .or_insert_with(|| Scheduler::new(max_batch_len));
                scheduler.submit(caller, run);
            }
        });
    }

    pub(super) fn has_unacknowledged(&self) -> bool {
        self.unacknowledged_count.get() > 0
    }

    pub(super) fn is_idle(&self) -> bool {
        self.arrived.borrow().is_empty() && self.schedulers.borrow().values().all(Scheduler::is_idle)
    }

    pub(super) fn next_timeout(&self) -> Option<Timestamp> {
        self.schedulers
            .borrow()
            .values()
            .filter_map(Scheduler::next_timeout)
            .min()
    }

    /// Sends the responses and starts the batches that are due.
    pub(super) fn pump(&self, messages: &Rc<Messaging>, process: &Rc<ProcessState>) {
        for scheduler in self.schedulers.borrow_mut().values_mut() {
            while let Some(((to, number), result)) = scheduler.poll_result() {
                process.send(to, ServiceMessage::Delivered { number, result });
            }
            while let Some(batch) = scheduler.poll_batch(process.now()) {
                messages.spawn(process, async move |messages, process| {
                    apply(&messages, &process, batch).await;
                });
            }
        }
    }
}

fn is_transactional(messages: &Messaging, topic: &str) -> bool {
    messages.setup.callee.is_some() && topic == TOPICS[1]
}

async fn apply(messages: &Rc<Messaging>, process: &Rc<ProcessState>, batch: Batch<Caller>) {
    let (inbox, store, deliveries) = (&messages.inbox, messages.store(), batch.deliveries());
    process.disk_latency().await;
    let mut handled_count = 0;
    let result = if is_transactional(messages, &deliveries[0].topic) {
        let applied = messages.apply_in_transaction(process, deliveries[0]).await;
        handled_count = usize::from(applied == Ok(true));
        applied.map(drop).map_err(|error| BatchError {
            index: Some(0),
            error,
        })
    } else {
        let handle = |mut one: Vec<_>, mut tx: HandlerTransaction<RedbDatabase>| {
            handled_count += 1;
            async move { messages.handle(process, one.remove(0), &mut tx).await }
        };
        // redb ignores the timeout.
        let (name, input) = (&messages.setup.name, HandlerInput::Message);
        let applying = simulation::apply(&store, name, &deliveries, Duration::MAX, input, handle);
        applying.await.map(drop)
    };
    record(messages, &deliveries, handled_count, &result);
    if let Some(retention) = messages.setup.retention
        && !inbox.is_prune_planned.replace(true)
    {
        messages.spawn(process, async move |messages, process| {
            prune_later(&messages, &process, retention).await;
        });
    }
    let unacknowledged = &inbox.unacknowledged_count;
    let committed_count = usize::from(result.is_ok() && handled_count > 0);
    unacknowledged.update(|count| count + committed_count);
    process.disk_latency().await;
    if !messages.is_quiescing.get() && process.happens(SLOW_ACK_PPM) {
        process.clock.sleep(SLOW_ACK_US).await;
    }
    unacknowledged.update(|count| count - committed_count);
    let mut schedulers = inbox.schedulers.borrow_mut();
    let scheduler = schedulers
        .get_mut(&deliveries[0].topic)
        .expect("the batch has a scheduler");
    scheduler.on_applied(process.now(), batch, result);
}

/// Counts what happened to a batch.
fn record(
    messages: &Messaging,
    deliveries: &[&Delivery],
    handled_count: usize,
    result: &Result<(), BatchError>,
) {
    let (mut history, name) = (messages.history(), &messages.setup.name);
    match result {
        Ok(()) => {
            for delivery in deliveries {
                history.delivery(name, &delivery.id).was_applied = true;
            }
            if handled_count < deliveries.len() {
                history.count("duplicate detected by the inbox");
            }
            let keys = deliveries
                .iter()
                .map(|delivery| (&delivery.source, &delivery.key));
            if keys.collect::<BTreeSet<_>>().len() > 1 {
                history.count("runs shared a transaction");
            }
        }
        Err(BatchError {
            index: Some(index),
            error,
        }) if error.kind == SendErrorKind::Permanent => {
            match history.delivery(name, &deliveries[*index].id).was_applied {
                true => history.count("duplicate from before the horizon"),
                false => history.count("message from before the horizon"),
            }
        }
        Err(_) => history.count("inbox transaction failed"),
    }
}

/// Prunes once, when the latest rows have expired. The library prunes periodically, which would slow down idle worlds.
async fn prune_later(messages: &Messaging, process: &ProcessState, retention_us: Micros) {
    let delay = process.random(|random| random.between(retention_us, 2 * retention_us));
    process.clock.sleep(delay).await;
    messages.inbox.is_prune_planned.set(false);
    let retention = Retention {
        timed: Duration::from_micros(retention_us),
        untimed: None,
    };
    if let Ok(1..) = messages.store().prune(&messages.setup.name, retention).await {
        messages.count("deduplication rows pruned");
    }
}
