//! The inbox of one process: streams from relays, the real core that orders deliveries, and the tasks that
//! apply them.

use super::stream::{ReassemblyBuffer, StreamFrame};
use super::{Messaging, ServiceMessage, work};
use crate::actors::ActorId;
use crate::actors::service::process_state::ProcessState;
use crate::schedule::Micros;
use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use synod::inbox::simulation;
use synod::inbox::store::{InboxStore as _, InboxTables};
use synod::resource::ResourceError;
use synod_participant_core::inbox::{
    DeliveryRejection, DeliveryTicket, InboxCore, InboxStream, MAX_RUNNING, Origin,
};
use synod_proto::message::{DeliveryResponse, DeliveryResult, InboxFrame, MessageDelivery, RelayFrame};

/// Maximum time to detect that a stream is dead after its relay has reconnected on another one.
const MAX_DETECTION_US: Micros = 8_000_000;

/// Identifies a stream by the relay's service and its stream id.
type StreamKey = (ActorId, u64);

#[derive(Default)]
struct InboundStream {
    incoming: ReassemblyBuffer<RelayFrame>,
    sent_count: u64,
    /// Set once the hello has been accepted.
    id: Option<(InboxStream, Origin)>,
    queue: VecDeque<RelayFrame>,
    is_busy: bool,
}

struct PendingDelivery {
    stream: StreamKey,
    origin: Origin,
    delivery: MessageDelivery,
}

#[derive(Default)]
struct SimInboxState {
    core: InboxCore,
    streams: BTreeMap<StreamKey, InboundStream>,
    /// Closed streams, kept so that a late frame does not open a new one.
    ended: BTreeSet<StreamKey>,
    waiting: BTreeMap<DeliveryTicket, PendingDelivery>,
    stream_count: u64,
}

pub(super) struct SimInbox {
    names: BTreeSet<String>,
    tables: OnceCell<Arc<dyn InboxTables>>,
    state: RefCell<SimInboxState>,
    /// Number of deliveries that are committed but not yet acknowledged.
    unacknowledged_count: Cell<usize>,
}

impl SimInbox {
    pub(super) fn new(name: &str) -> Self {
        Self {
            names: BTreeSet::from([name.to_string()]),
            tables: OnceCell::new(),
            state: RefCell::default(),
            unacknowledged_count: Cell::new(0),
        }
    }

    pub(super) fn has_unacknowledged(&self) -> bool {
        self.unacknowledged_count.get() > 0
    }

    pub(super) fn is_quiescent(&self) -> bool {
        let state = self.state.borrow();
        state.core.counts() == (0, 0)
            && state
                .streams
                .values()
                .all(|one| one.queue.is_empty() && !one.is_busy)
    }

    pub(super) fn next_timeout(&self) -> Option<Micros> {
        let state = self.state.borrow();
        let times = state.streams.values().filter_map(|one| one.incoming.breaks_at());
        times.min()
    }

    /// Makes all progress that is possible now.
    pub(super) fn pump(&self, messages: &Rc<Messaging>, process: &Rc<ProcessState>) {
        let now = process.clock.now();
        let (late, ready) = {
            let state = self.state.borrow();
            let is_late = |one: &InboundStream| one.incoming.breaks_at().is_some_and(|at| at <= now);
            let late: Vec<StreamKey> = state
                .streams
                .iter()
                .filter(|(_, one)| is_late(one))
                .map(|(key, _)| *key)
                .collect();
            let ready: Vec<StreamKey> = state
                .streams
                .iter()
                .filter(|(_, one)| !one.is_busy && !one.queue.is_empty())
                .map(|(key, _)| *key)
                .collect();
            (late, ready)
        };
        for key in late {
            messages.count("relay stream broken");
            self.end(messages, process, key);
        }
        for key in ready {
            if let Some(stream) = self.state.borrow_mut().streams.get_mut(&key) {
                stream.is_busy = true;
                let (messages, task_process) = (messages.clone(), process.clone());
                process.spawn(async move { receive(&messages, &task_process, key).await });
            }
        }
    }

    pub(super) fn on_frame(
        &self,
        messages: &Rc<Messaging>,
        process: &ProcessState,
        from: ActorId,
        (stream, number): (u64, u64),
        frame: RelayFrame,
    ) {
        let key = (from, stream);
        let mut state = self.state.borrow_mut();
        let is_known = state.streams.contains_key(&key);
        if !is_known && (number > 0 || state.ended.contains(&key)) {
            // The stream belongs to a previous run of this process, or was closed.
            state.ended.insert(key);
            drop(state);
            return send_stream_lost(process, key);
        }
        let one = state.streams.entry(key).or_default();
        let ready = one.incoming.take(process.clock.now(), number, frame);
        one.queue.extend(ready);
        let count = one.queue.len();
        if count > MAX_RUNNING * 16 {
            let text = format!("{count} frames are queued on one stream");
            messages.setup.history.borrow_mut().violations.push(text);
        }
    }

    /// Handles a keep-alive from a relay.
    pub(super) fn on_alive(&self, process: &ProcessState, key: StreamKey, count: u64) {
        let mut state = self.state.borrow_mut();
        let Some(one) = state.streams.get_mut(&key) else {
            return send_stream_lost(process, key);
        };
        one.incoming.expect(process.clock.now(), count);
        let alive = ServiceMessage::StreamAlive {
            stream: key.1,
            count: one.sent_count,
            is_to_inbox: false,
        };
        process.send(key.0, alive);
    }

    /// Handles the relay's notification that the stream has closed.
    pub(super) fn on_lost(
        &self,
        messages: &Rc<Messaging>,
        process: &ProcessState,
        from: ActorId,
        stream: u64,
    ) {
        self.end(messages, process, (from, stream));
    }

    fn end(&self, messages: &Messaging, process: &ProcessState, key: StreamKey) {
        let mut state = self.state.borrow_mut();
        state.ended.insert(key);
        let Some(stream) = state.streams.remove(&key) else {
            return;
        };
        if let Some((id, origin)) = stream.id {
            for void in state.core.on_stream_closed(id) {
                state.waiting.remove(&void);
            }
            let is_idle = !state
                .streams
                .values()
                .any(|one| one.id.as_ref().is_some_and(|(_, open)| *open == origin));
            if is_idle {
                state.core.on_origin_idle(&origin);
                messages.count("origin without a stream");
            }
        }
        drop(state);
        send_stream_lost(process, key);
    }

    fn send_frame(&self, process: &ProcessState, key: StreamKey, frame: InboxFrame) {
        let mut state = self.state.borrow_mut();
        // If the stream has closed, the relay retries on the next one.
        let Some(stream) = state.streams.get_mut(&key) else {
            return;
        };
        let message = ServiceMessage::Frame {
            stream: key.1,
            number: stream.sent_count,
            frame: StreamFrame::ToRelay(frame),
        };
        stream.sent_count += 1;
        process.send(key.0, message);
    }

    fn next_frame(&self, key: StreamKey) -> Option<RelayFrame> {
        let mut state = self.state.borrow_mut();
        let stream = state.streams.get_mut(&key)?;
        let next = stream.queue.pop_front();
        stream.is_busy = next.is_some();
        next
    }

    fn open(&self, key: StreamKey, origin: Origin) -> Vec<StreamKey> {
        let mut state = self.state.borrow_mut();
        state.stream_count += 1;
        let id = InboxStream(state.stream_count);
        let older = state
            .streams
            .iter()
            .filter(|(_, one)| one.id.as_ref().is_some_and(|(_, open)| *open == origin))
            .map(|(key, _)| *key)
            .collect();
        if let Some(stream) = state.streams.get_mut(&key) {
            stream.id = Some((id, origin));
        }
        older
    }

    /// Queues a delivery, or returns the response that rejects it.
    fn take(
        &self,
        messages: &Messaging,
        key: StreamKey,
        delivery: MessageDelivery,
    ) -> Option<DeliveryResponse> {
        let mut state = self.state.borrow_mut();
        let (id, origin) = state.streams.get(&key)?.id.clone()?;
        let (name, topic) = simulation::ordering_keys(&delivery);
        let (position, send_id) = (delivery.position, delivery.send_id);
        let taken = state
            .core
            .on_delivery(id, &origin, &topic, &name, send_id, delivery.body.len());
        let result = match taken {
            Ok(ticket) => {
                let waiting = PendingDelivery {
                    stream: key,
                    origin,
                    delivery,
                };
                state.waiting.insert(ticket, waiting);
                return None;
            }
            Err(DeliveryRejection::Stale) => {
                messages.count("stale delivery");
                DeliveryResult::Stale
            }
            Err(DeliveryRejection::Busy) => DeliveryResult::Busy {
                text: "too many messages are waiting".to_string(),
            },
            Err(DeliveryRejection::Overdue) => unreachable!("simulated handlers never block their thread"),
        };
        Some(DeliveryResponse {
            position,
            send_id,
            result,
        })
    }

    fn start_ready(&self, messages: &Rc<Messaging>, process: &Rc<ProcessState>) {
        loop {
            let mut group: Vec<_> = {
                let state = &mut *self.state.borrow_mut();
                let tickets = state.core.poll_start().into_iter();
                let mut waiting = |ticket| {
                    state
                        .waiting
                        .remove(&ticket)
                        .expect("every ticket has a pending delivery")
                };
                tickets.map(|ticket| (ticket, waiting(ticket))).collect()
            };
            if group.is_empty() {
                return;
            }
            group.sort_unstable_by_key(|(_, waiting)| waiting.delivery.position);
            start(messages, process, group);
        }
    }
}

fn send_stream_lost(process: &ProcessState, (from, stream): StreamKey) {
    let lost = ServiceMessage::StreamLost {
        stream,
        is_to_inbox: false,
    };
    process.send(from, lost);
}

/// Processes the frames received on a stream, in order.
async fn receive(messages: &Rc<Messaging>, process: &Rc<ProcessState>, key: StreamKey) {
    let inbox = &messages.inbox;
    let Some(store) = &process.store else { return };
    let tables = inbox
        .tables
        .get_or_init(|| store.redb.inbox().expect("the inbox is opened once per run"));
    while let Some(frame) = inbox.next_frame(key) {
        match frame {
            RelayFrame::Hello(hello) => {
                let pause = process.random(|random| random.between(1, 2_000));
                process.clock.sleep(pause).await;
                match simulation::admit(&**tables, &inbox.names, &hello).await {
                    Ok(welcome) => {
                        let origin = Origin {
                            source: hello.source,
                            consumer: hello.consumer,
                        };
                        for older in inbox.open(key, origin) {
                            end_later(messages, process, older);
                        }
                        inbox.send_frame(process, key, InboxFrame::Welcome(welcome));
                    }
                    Err(text) => {
                        if text.contains("address") {
                            let text = format!("an inbox rejected its own outbox: {text}");
                            messages.setup.history.borrow_mut().violations.push(text);
                        }
                        return inbox.end(messages, process, key);
                    }
                }
            }
            RelayFrame::Deliver(deliveries) => {
                for delivery in deliveries {
                    if let Some(rejected) = inbox.take(messages, key, delivery) {
                        inbox.send_frame(process, key, InboxFrame::Responses(vec![rejected]));
                    }
                }
                inbox.start_ready(messages, process);
            }
            RelayFrame::Watermark(watermark) => {
                let open = inbox.state.borrow().streams.get(&key).map(|one| one.id.clone());
                let Some(Some((_, origin))) = open else { return };
                let up_to = watermark.up_to;
                process.disk_latency().await;
                let done = async {
                    while tables.raise_watermark(&origin, &watermark).await? {}
                    Ok::<_, ResourceError>(())
                };
                let done = done.await;
                process.disk_latency().await;
                match done {
                    Ok(()) => inbox.send_frame(process, key, InboxFrame::WatermarkAcked(up_to)),
                    Err(_) => return inbox.end(messages, process, key),
                }
            }
        }
    }
}

/// Closes a superseded stream after a detection delay. Until then, its queued frames are still processed.
fn end_later(messages: &Rc<Messaging>, process: &Rc<ProcessState>, key: StreamKey) {
    let (messages, task_process) = (messages.clone(), process.clone());
    process.spawn(async move {
        let notice = task_process.random(|random| random.between(1, MAX_DETECTION_US));
        task_process.clock.sleep(notice).await;
        messages.inbox.end(&messages, &task_process, key);
    });
}

fn start(
    messages: &Rc<Messaging>,
    process: &Rc<ProcessState>,
    group: Vec<(DeliveryTicket, PendingDelivery)>,
) {
    let (messages, task_process) = (messages.clone(), process.clone());
    process.spawn(async move { run(&messages, &task_process, group).await });
}

/// Applies deliveries in one local transaction, regardless of what happens to their streams meanwhile.
async fn run(
    messages: &Rc<Messaging>,
    process: &Rc<ProcessState>,
    group: Vec<(DeliveryTicket, PendingDelivery)>,
) {
    let inbox = &messages.inbox;
    let Some(store) = &process.store else { return };
    process.disk_latency().await;
    let origin = group[0].1.origin.clone();
    for (_, PendingDelivery { delivery, .. }) in &group {
        let position_key = (origin.source, origin.consumer.clone(), delivery.position);
        let mut history = messages.setup.history.borrow_mut();
        history.positions.insert(position_key, delivery.id);
    }
    let deliveries = group
        .iter()
        .map(|(_, waiting)| waiting.delivery.clone())
        .collect();
    let handle = |delivery, tx| work::handle(messages, process, delivery, tx);
    let results = simulation::apply(&store.redb, &origin, deliveries, handle).await;
    let applied = results
        .iter()
        .filter(|result| **result == Some(DeliveryResult::Applied));
    let applied_count = applied.count();
    if applied_count > 1 {
        messages.count("deliveries batched");
    }
    inbox
        .unacknowledged_count
        .set(inbox.unacknowledged_count.get() + applied_count);
    process.disk_latency().await;
    inbox
        .unacknowledged_count
        .set(inbox.unacknowledged_count.get() - applied_count);
    for ((ticket, waiting), result) in group.into_iter().zip(results) {
        let Some(result) = result else {
            messages.count("delivery deferred from a batch");
            start(messages, process, vec![(ticket, waiting)]);
            continue;
        };
        messages.count(match &result {
            DeliveryResult::Applied => "applied",
            DeliveryResult::Duplicate => "duplicate detected by the inbox",
            DeliveryResult::Failed { .. } => "handler failed",
            DeliveryResult::Busy { .. } => "delivery rejected: database busy",
            DeliveryResult::Gap { .. } => "gap reported",
            DeliveryResult::Stale => "stale delivery",
        });
        if let DeliveryResult::Gap { missing } = result {
            let text = format!("an inbox that lost no data reports message {missing} as missing");
            messages.setup.history.borrow_mut().violations.push(text);
        }
        // Report every delivery as fast, so that most share a local transaction despite faults.
        inbox.state.borrow_mut().core.on_finished(ticket, true);
        let response = DeliveryResponse {
            position: waiting.delivery.position,
            send_id: waiting.delivery.send_id,
            result,
        };
        inbox.send_frame(process, waiting.stream, InboxFrame::Responses(vec![response]));
    }
    inbox.start_ready(messages, process);
}
