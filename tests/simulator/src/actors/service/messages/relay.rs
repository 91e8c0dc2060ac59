//! Drives the real relay core of one queue: its operations on the tables, and its runs over the network. This module
//! makes no decisions.

use super::transactional::is_complete;
use super::work::INJECTED_FAILURE;
use super::{ConsumerSetup, Messaging, ServiceMessage};
use crate::actors::service::process_state::ProcessState;
use crate::schedule::Micros;
use futures::channel::oneshot;
use futures::future::{Either, select};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;
use synod::outbox::store::{MessageFilter, OutboxStore as _, OutboxTables, Queue, Side};
use synod::outbox::{Delivery, SendError, SendErrorKind};
use synod::resource::ResourceError;
use synod_coordinator_core::random::Random;
use synod_participant_core::Timestamp;
use synod_participant_core::relay::{
    CompletionQuery, Incomplete, Load, Operation, Partitions, QueueMember, QueuedMessage, Relay,
    RelayResults, RelayState, RunId, plan_share,
};
use synod_participant_core::session::SessionInput;
use synod_proto::ids::Sequence;

/// Share of the runs that arrive again much later, as from a relay that was paused, in parts per million.
const LATE_PPM: u64 = 40_000;
const MAX_LATE_US: Micros = 10_000_000;

/// As in the library.
const LEASE_TTL: Duration = Duration::from_secs(4);

/// Share of the polls at which a relay of a shared queue stops renewing for longer than that, and continues to send.
const STALL_PPM: u64 = 20_000;

/// Share of the polls at which it reports that it is saturated, and that it is idle. Its real load would cause few handovers.
const SATURATED_PPM: u64 = 200_000;
const IDLE_PPM: u64 = 200_000;

/// How long a check and a watch wait for a transaction's completion. The library's watch is longer.
const CHECK_TIMEOUT: Duration = Duration::from_millis(200);
const WATCH_TIMEOUT: Duration = Duration::from_secs(3);

/// What an SQL database stores about a shared queue.
#[derive(Default)]
pub(super) struct SharedQueue {
    /// The lease holder, unless it offers the lease. Each entry has its expiry.
    holder: Option<(String, Timestamp)>,
    members: BTreeMap<String, (QueueMember, Timestamp)>,
}

pub(super) struct SimRelay {
    pub(super) queue: Queue,
    consumer: ConsumerSetup,
    /// Among the relays of its queue.
    number: usize,
    core: RefCell<Relay>,
    assigned: Cell<Partitions>,
    stalled_until: Cell<Timestamp>,
    /// The first message of each run in flight.
    in_flight: RefCell<BTreeMap<RunId, String>>,
}

impl SimRelay {
    pub(super) fn new(
        process: &ProcessState,
        consumer: &ConsumerSetup,
        queue: &Queue,
        number: usize,
    ) -> Rc<Self> {
        let seed = process.random(Random::next_u64);
        Rc::new(Self {
            queue: queue.clone(),
            consumer: consumer.clone(),
            number,
            core: RefCell::new(Relay::new(process.now(), consumer.options.clone(), seed)),
            assigned: Cell::new(Partitions::ALL),
            stalled_until: Cell::default(),
            in_flight: RefCell::default(),
        })
    }

    pub(super) fn is_sending(&self) -> bool {
        !self.in_flight.borrow().is_empty()
    }

    pub(super) fn is_drained(&self) -> bool {
        self.core.borrow().is_drained()
    }

    pub(super) fn next_timeout(&self) -> Option<Timestamp> {
        self.core.borrow().next_timeout()
    }

    pub(super) fn on_published(&self, process: &ProcessState) {
        self.core.borrow_mut().on_published(process.now());
    }

    pub(super) fn on_ready(&self, process: &ProcessState) {
        self.core.borrow_mut().on_ready(process.now());
    }

    /// Competes for the lease and for partitions, unless each relay of the queue believes that it holds the lease.
    pub(super) async fn claim(
        &self,
        messages: &Messaging,
        process: &ProcessState,
        tables: &dyn OutboxTables,
    ) -> Result<(), ResourceError> {
        let is_shareable = self.consumer.options.is_shareable;
        if is_shareable && !messages.is_quiescing.get() && process.happens(STALL_PPM) {
            self.stalled_until
                .set(process.now().plus_duration(LEASE_TTL * 3 / 2));
        }
        if !(self.consumer.has_cut_off_relay || is_shareable) || process.now() < self.stalled_until.get() {
            return Ok(());
        }
        let (name, queues) = (self.number.to_string(), [self.queue.clone()]);
        let is_failing = self.core.borrow().is_failing(process.now());
        let has_lease = !tables
            .claim(&name, &queues, is_failing, LEASE_TTL)
            .await?
            .is_empty();
        if is_failing && has_lease {
            messages.count("failing relay offered its lease");
        }
        let assigned = match (is_shareable, has_lease) {
            (true, _) => self.plan_share(messages, process, has_lease, is_failing),
            (false, true) => Partitions::ALL,
            (false, false) => Partitions::NONE,
        };
        self.assigned.set(assigned);
        self.core.borrow_mut().on_assigned(process.now(), assigned);
        Ok(())
    }

    fn plan_share(
        &self,
        messages: &Messaging,
        process: &ProcessState,
        has_lease: bool,
        is_failing: bool,
    ) -> Partitions {
        let (name, now) = (self.number.to_string(), process.now());
        let expires_at = now.plus_duration(LEASE_TTL);
        let mut queues = messages.shared_queues.borrow_mut();
        let shared = queues.entry(self.queue.clone()).or_default();
        shared.members.retain(|_, (_, until)| now < *until);
        if has_lease {
            shared.holder = (!is_failing).then(|| (name.clone(), expires_at));
        }
        let holder = shared
            .holder
            .as_ref()
            .filter(|(holder, until)| *holder != name && now < *until);
        let is_saturated = process.happens(SATURATED_PPM);
        let own = RelayState {
            name: &name,
            has_lease,
            is_failing,
            assigned: self.assigned.get(),
            in_use: self.core.borrow().partitions_in_use(),
            load: Load {
                busy_percent: if process.happens(IDLE_PPM) { 0 } else { 30 },
                is_saturated,
            },
        };
        let members = Vec::from_iter(shared.members.values().map(|(member, _)| member.clone()));
        let share = plan_share(own, holder.map(|(holder, _)| &**holder), &members);
        if !share.assigned.contains(own.assigned) && !share.assigned.is_empty() && !self.is_drained() {
            messages.count("partitions handed over with messages in memory");
        }
        match share.member {
            Some(member) => shared.members.insert(name, (member, expires_at)),
            None => shared.members.remove(&name),
        };
        share.assigned
    }

    /// Starts the runs and the operation that are due.
    pub(super) fn pump(self: &Rc<Self>, messages: &Rc<Messaging>, process: &Rc<ProcessState>) {
        let (mut core, now) = (self.core.borrow_mut(), process.now());
        while let Some(query) = core.poll_completion_query() {
            let own = self.clone();
            messages.spawn(process, async move |messages, process| {
                own.query_completion(&messages, &process, query).await;
            });
        }
        while let Some((id, run)) = core.poll_run(now) {
            let own = self.clone();
            messages.spawn(process, async move |messages, process| {
                own.send(&messages, &process, id, run).await;
            });
        }
        if let Some(operation) = core.poll_operation(now) {
            let own = self.clone();
            messages.spawn(process, async move |messages, process| {
                if own.perform(&messages, &process, operation).await.is_none() {
                    own.core.borrow_mut().on_operation_failed(process.now());
                }
            });
        }
    }

    async fn query_completion(&self, messages: &Messaging, process: &ProcessState, query: CompletionQuery) {
        let timeout = match query {
            CompletionQuery::Check(_) => CHECK_TIMEOUT,
            CompletionQuery::Watch(_) => WATCH_TIMEOUT,
        };
        let is_complete = is_complete(process, query.gtid(), timeout).await;
        messages.count(match (query, is_complete) {
            (CompletionQuery::Check(_), true) => "message's transaction was complete",
            (CompletionQuery::Watch(_), true) => "completion woke a relay",
            (_, false) => "message waited for its transaction",
        });
        let incomplete = Incomplete {
            reason: "its transaction is incomplete".to_owned(),
            age: WATCH_TIMEOUT,
            has_coordinator: true,
        };
        let result = is_complete.then_some(()).ok_or(incomplete);
        self.core
            .borrow_mut()
            .on_completion(process.now(), query, &result);
    }

    async fn send(
        &self,
        messages: &Rc<Messaging>,
        process: &Rc<ProcessState>,
        id: RunId,
        run: Vec<Delivery>,
    ) {
        let first = &run[0].id;
        let is_sending_it = |other: &Rc<Self>| {
            other.queue == self.queue && other.in_flight.borrow().values().any(|id| id == first)
        };
        if messages.relays.borrow().iter().any(is_sending_it) {
            messages.count("message sent by two relays at once");
        }
        self.in_flight.borrow_mut().insert(id, first.clone());
        if !messages.is_quiescing.get() && process.happens(LATE_PPM) {
            let (to, run) = (self.consumer.to, run.clone());
            messages.spawn(process, async move |messages, process| {
                let delay = process.random(|random| random.between(1, MAX_LATE_US));
                process.clock.sleep(delay).await;
                messages.count("run arrived late");
                let number = process.next();
                process.send(to, ServiceMessage::Deliver { number, run });
            });
        }
        let result = self.call(messages, process, run).await;
        messages.count(match &result {
            Ok(()) => "run delivered",
            Err(error) if error.delivered_count > 0 => "run delivered in part",
            Err(error) => match error.kind {
                SendErrorKind::Unavailable => "run unavailable",
                SendErrorKind::Interrupted => "run interrupted",
                SendErrorKind::Rejected | SendErrorKind::Permanent => "run rejected",
            },
        });
        self.in_flight.borrow_mut().remove(&id);
        self.report_deliveries(process, id, &result);
        self.core.borrow_mut().on_sent(process.now(), id, result);
    }

    fn report_deliveries(&self, process: &ProcessState, id: RunId, result: &Result<(), SendError>) {
        let mut messages = Vec::new();
        for QueuedMessage { gtid, delivery, .. } in self.core.borrow().delivered_by(id, result) {
            messages.extend(self.queue.published_message(*gtid, &delivery.id, &delivery.key));
        }
        if !messages.is_empty() {
            let resource = process.own_store().resource;
            process.input(SessionInput::MessagesDelivered { resource, messages });
        }
    }

    /// Calls the inbox. Without a response, the call times out or its connection breaks.
    async fn call(
        &self,
        messages: &Messaging,
        process: &ProcessState,
        run: Vec<Delivery>,
    ) -> Result<(), SendError> {
        if self.consumer.has_cut_off_relay && self.number == 0 {
            return Err(SendError::unavailable("cut off"));
        }
        let (number, (responder, response)) = (process.next(), oneshot::channel());
        messages.calls.borrow_mut().insert(number, responder);
        process.send(self.consumer.to, ServiceMessage::Deliver { number, run });
        let timeout = process.clock.sleep(self.consumer.timeout_us);
        if let Either::Left((Ok(result), _)) = select(response, pin!(timeout)).await {
            return result;
        }
        messages.calls.borrow_mut().remove(&number);
        let kind = match process.happens(500_000) {
            true => SendErrorKind::Interrupted,
            false => SendErrorKind::Unavailable,
        };
        Err(SendError::new(kind, "no response"))
    }

    /// Performs an operation and reports its result to the core, unless it fails.
    async fn perform(
        &self,
        messages: &Messaging,
        process: &ProcessState,
        operation: Operation,
    ) -> Option<()> {
        match operation {
            Operation::CheckSink => {
                self.call(messages, process, Vec::new()).await.ok()?;
                self.core.borrow_mut().on_sink_ready();
            }
            Operation::Read(request) => {
                if !request.excluded_keys.is_empty() {
                    messages.count("read excluded keys in flight");
                }
                if !request.excluded_rows.is_empty() {
                    messages.count("read skipped rows in flight");
                }
                let found = match messages.is_known_empty() {
                    true => Vec::new(),
                    false => messages
                        .store()
                        .outbox_tables()
                        .read(&self.queue, &request)
                        .await
                        .ok()?,
                };
                if !found.is_empty() && request.partitions != Partitions::ALL {
                    messages.count("read from a shared queue");
                }
                if !found.is_empty() {
                    // The rows can change before the relay sees them.
                    process.disk_latency().await;
                }
                self.core.borrow_mut().on_read(process.now(), found);
            }
            Operation::Write(results) => {
                process.disk_latency().await;
                self.inspect(messages, &results).await;
                let written = messages
                    .store()
                    .outbox_tables()
                    .write_results(&self.queue, &results)
                    .await;
                written
                    .inspect_err(|_| messages.count("writing results failed"))
                    .ok()?;
                process.disk_latency().await;
                self.core.borrow_mut().on_written(process.now());
            }
        }
        Some(())
    }

    /// Records the results in the history, and checks that each failure is charged to the message that caused it (H9).
    async fn inspect(&self, messages: &Messaging, results: &RelayResults) {
        for (row, failure) in &results.failed {
            let mut history = messages.history();
            let culprit = failure.reason.strip_prefix(INJECTED_FAILURE);
            if let Some(culprit) = culprit.filter(|id| *id != row.id) {
                let text = format!(
                    "a failure was charged to the wrong message: {} for {culprit}",
                    row.id
                );
                history.violations.push(text);
            }
            if failure.reason.is_empty() {
                history.count("run reserved");
            }
            if failure.retry_after.is_none() {
                history.count("dead letter");
                history.delivery(&self.queue.consumer, &row.id).was_dead = true;
            }
        }
        if !messages.has_failed_over.get() {
            return;
        }
        for row in &results.delivered {
            let filter = MessageFilter::default()
                .after(Sequence(row.sequence.0 - 1))
                .max_count(1);
            let found = messages.store().outbox_tables().list(Side::Outbox, &filter).await;
            if let Ok([stored]) = found.as_deref()
                && (stored.sequence, &stored.queue) == (row.sequence, &self.queue)
                && stored.id != row.id
            {
                messages.count("results named a reused sequence number");
            }
        }
    }
}
