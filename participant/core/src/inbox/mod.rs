//! The inbox of a consumer (step 7 of a transaction): which deliveries are run when, and which are rejected.
//!
//! [`decide`] compares a delivery with what the consumer's database says, within the local transaction that would hold
//! its effect. [`InboxCore`] says which deliveries a process runs when. Those of one key run one after the other, on
//! whatever streams they came. A delivery with a lower send id than an earlier one of its key is rejected, so that a late
//! copy from a relay that is gone never runs beside or after the next relay's deliveries.
//!
//! Deliveries of several keys of a topic share a local transaction where the topic's handler is known to be quick: one
//! commit then serves all of them.
//!
//! One topic may take half of the running handlers, and one sender's messages of that topic a quarter. A handler that
//! runs past its time and cannot be stopped blocks its key; deliveries of that key are rejected and sent again later.
//! Waiting deliveries are bounded by count and by bytes, and those of one topic by a share of both; deliveries above
//! these bounds are rejected as busy, and sent again later.

#[cfg(test)]
mod tests;

use alloc::collections::{BTreeMap, VecDeque};
use alloc::string::String;
use alloc::vec::Vec;
use bytes::Bytes;
use synod_proto::ids::{MessageId, Position, ResourceId, SendId};
use synod_proto::message::OutboxWatermark;

/// The most deliveries that run at once: each holds a local transaction open.
pub const MAX_RUNNING: usize = 256;

/// The most deliveries that run at once of one topic from one origin: one that hangs leaves room for the others.
pub const MAX_RUNNING_PER_FLOW: usize = MAX_RUNNING / 4;

/// The most deliveries that run at once of one topic from all origins: many may publish to a handler that hangs.
pub const MAX_RUNNING_PER_TOPIC: usize = MAX_RUNNING / 2;

/// The most deliveries that share one local transaction.
pub const MAX_GROUP_SIZE: usize = 16;

/// While deliveries of a topic run, this many others gather to start together. Few, since a running one may hang.
const MIN_GROUP_SIZE: usize = 4;

/// Deliveries of a topic share local transactions after this many quick ones in a row: slow ones would wait for each
/// other.
const GROUPING_THRESHOLD: u32 = 8;

/// The most deliveries that wait: above it they are rejected as busy.
pub const MAX_QUEUED: usize = 8192;

/// The most bytes of deliveries that wait: above it they are rejected as busy.
pub const MAX_QUEUED_BYTES: usize = 64 << 20;

/// The most deliveries of one topic that wait: a handler that hangs leaves room for other topics.
pub const MAX_QUEUED_PER_TOPIC: usize = MAX_QUEUED / 2;
/// See [`MAX_QUEUED_PER_TOPIC`].
pub const MAX_QUEUED_BYTES_PER_TOPIC: usize = MAX_QUEUED_BYTES / 2;

const _: () = assert!(
    synod_proto::limits::MAX_MESSAGE_BODY_BYTES + synod_proto::limits::MAX_HEADER_BYTES
        <= MAX_QUEUED_BYTES / 8,
    "a few of the largest messages do not fill it"
);

/// The most keys of one origin whose highest send id is remembered. All others share one upper bound.
pub const MAX_TRACKED_KEYS: usize = 8192;

/// The most origins that are remembered. Above that a new origin replaces one without a stream.
pub const MAX_ORIGINS: usize = 1024;

/// Where messages come from: an outbox, and the name that it has for this consumer. Positions and send ids are counted
/// within one origin.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Origin {
    /// The database with the outbox.
    pub source: ResourceId,
    /// Its name for this consumer.
    pub consumer: String,
}

/// One stream from a relay. Never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct InboxStream(pub u64);

/// A delivery that is run, or waits for its turn. Never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DeliveryTicket(pub u64);

/// Why a delivery is rejected before it is compared with the database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeliveryRejection {
    /// A delivery of its key with a higher send id was seen.
    Stale,
    Busy,
    /// A delivery of its key has [run out of its time](InboxCore::on_overdue) and has not ended.
    Overdue,
}

/// What the consumer's database says of a delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeliveryDecision {
    /// Run it: its effect and its row are one local transaction.
    Next,
    /// It took effect before: its row is there. Or the sender is done with it: the watermark has passed it.
    Duplicate,
    /// This consumer acknowledged the key's message before this one, and has no row of it: its database lost data.
    Gap { missing: Position },
    /// Another message took effect at this position: the outbox lost data, and gave the position twice.
    Conflict { found: MessageId },
}

/// Compares a delivery with the rows of its origin. `row` is what lies at its position, read under the row's lock;
/// `watermark` and `has_previous` are read after that lock was taken, since a watermark that rises takes rows away.
#[must_use]
pub fn decide(
    id: MessageId,
    position: Position,
    previous: Option<Position>,
    row: Option<MessageId>,
    watermark: &OutboxWatermark,
    has_previous: bool,
) -> DeliveryDecision {
    match row {
        Some(found) if found == id => return DeliveryDecision::Duplicate,
        Some(found) => return DeliveryDecision::Conflict { found },
        None => {}
    }
    if watermark.is_settled(position) {
        return DeliveryDecision::Duplicate;
    }
    match previous {
        Some(missing) if !has_previous && !watermark.is_settled(missing) => DeliveryDecision::Gap { missing },
        _ => DeliveryDecision::Next,
    }
}

/// What the consumer's database keeps when a sender tells its watermark; `None` where it knows a later one.
#[must_use]
pub fn merge_watermark(known: &OutboxWatermark, received: &OutboxWatermark) -> Option<OutboxWatermark> {
    // Watermarks may overtake each other. What one of them called settled stays settled.
    let unsettled = received.unsettled.iter().copied();
    (received.up_to >= known.up_to).then(|| OutboxWatermark {
        up_to: received.up_to,
        unsettled: unsettled
            .filter(|position| !known.is_settled(*position))
            .collect(),
    })
}

/// A key of one topic and origin. Its deliveries run in order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct OrderingKey {
    flow: TopicFlow,
    key: Bytes,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct TopicFlow {
    origin: Origin,
    topic: Bytes,
}

/// Which deliveries of a process run when. The [module](self) says what it guarantees.
#[derive(Clone, Debug, Default)]
pub struct InboxCore {
    origins: BTreeMap<Origin, OriginState>,
    key_queues: BTreeMap<OrderingKey, KeyQueue>,
    /// Where each ticket waits or runs.
    tickets: BTreeMap<DeliveryTicket, OrderingKey>,
    flows: BTreeMap<TopicFlow, TopicFlowState>,
    /// How much runs and waits, by topic.
    topics: BTreeMap<Bytes, TopicLoad>,
    /// How many deliveries of each topic were quick since the last one that was not.
    quick_counts: BTreeMap<Bytes, u32>,
    /// The shares with deliveries that are ready, in the order of their turns.
    turns: VecDeque<TopicFlow>,
    running_count: usize,
    waiting_count: usize,
    waiting_bytes: usize,
    ticket_count: u64,
}

/// The highest send id of each key of an origin. Of a key that is not in `keys` it is at most `floor`.
#[derive(Clone, Debug, Default)]
struct OriginState {
    floor: SendId,
    highest: SendId,
    keys: BTreeMap<Bytes, SendId>,
    by_send_id: BTreeMap<SendId, Bytes>,
    /// No stream of it is open.
    is_idle: bool,
}

#[derive(Clone, Debug, Default)]
struct KeyQueue {
    running: Option<DeliveryTicket>,
    /// The running delivery ran out of its time and was answered as failed. Nothing waits for it: it may never end.
    is_overdue: bool,
    waiting: VecDeque<QueuedDelivery>,
}

#[derive(Clone, Copy, Debug)]
struct QueuedDelivery {
    stream: InboxStream,
    ticket: DeliveryTicket,
    byte_count: usize,
}

/// How much of a topic runs and waits, from all origins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct TopicLoad {
    running_count: usize,
    waiting_count: usize,
    waiting_bytes: usize,
}

/// How much of a share runs, and what could run next.
#[derive(Clone, Debug, Default)]
struct TopicFlowState {
    running_count: usize,
    /// Keys of which a delivery waits and none runs. While there are any, the share is in `turns`.
    ready: VecDeque<Bytes>,
}

impl OriginState {
    /// Whether this send id is the highest of its key.
    fn advance(&mut self, key: &Bytes, send_id: SendId) -> bool {
        let last = self.keys.get(key).copied().unwrap_or(self.floor);
        if send_id <= last || send_id <= self.floor {
            return false;
        }
        self.by_send_id.remove(&last);
        self.keys.insert(key.clone(), send_id);
        self.by_send_id.insert(send_id, key.clone());
        self.highest = self.highest.max(send_id);
        if self.keys.len() > MAX_TRACKED_KEYS
            && let Some((send_id, key)) = self.by_send_id.pop_first()
        {
            self.keys.remove(&key);
            self.floor = self.floor.max(send_id);
        }
        true
    }
}

impl InboxCore {
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// A delivery has arrived. It runs when [`poll_start`](Self::poll_start) names its ticket. `key` is the name that
    /// is ordered within the origin, topic included; `byte_count` is its size in memory.
    ///
    /// # Errors
    /// The delivery is not run. At most what is known of send ids has changed.
    pub fn on_delivery(
        &mut self,
        stream: InboxStream,
        origin: &Origin,
        topic: &Bytes,
        key: &Bytes,
        send_id: SendId,
        byte_count: usize,
    ) -> Result<DeliveryTicket, DeliveryRejection> {
        let topic_load = self.topics.get(topic).copied().unwrap_or_default();
        if self.waiting_count >= MAX_QUEUED
            || self.waiting_bytes + byte_count > MAX_QUEUED_BYTES
            || topic_load.waiting_count >= MAX_QUEUED_PER_TOPIC
            || topic_load.waiting_bytes + byte_count > MAX_QUEUED_BYTES_PER_TOPIC
        {
            return Err(DeliveryRejection::Busy);
        }
        if !self.origins.contains_key(origin) {
            if self.origins.len() >= MAX_ORIGINS && !self.evict_idle_origin() {
                return Err(DeliveryRejection::Busy);
            }
            self.origins.insert(origin.clone(), OriginState::default());
        }
        let known = self.origins.get_mut(origin).expect("just there");
        known.is_idle = false;
        if !known.advance(key, send_id) {
            return Err(DeliveryRejection::Stale);
        }
        let ordering_key = OrderingKey {
            flow: TopicFlow {
                origin: origin.clone(),
                topic: topic.clone(),
            },
            key: key.clone(),
        };
        if self
            .key_queues
            .get(&ordering_key)
            .is_some_and(|key_queue| key_queue.is_overdue)
        {
            return Err(DeliveryRejection::Overdue);
        }
        self.ticket_count += 1;
        let ticket = DeliveryTicket(self.ticket_count);
        let key_queue = self.key_queues.entry(ordering_key.clone()).or_default();
        key_queue.waiting.push_back(QueuedDelivery {
            stream,
            ticket,
            byte_count,
        });
        self.waiting_count += 1;
        self.waiting_bytes += byte_count;
        let topic_load = self.topics.entry(topic.clone()).or_default();
        topic_load.waiting_count += 1;
        topic_load.waiting_bytes += byte_count;
        if key_queue.running.is_none() && key_queue.waiting.len() == 1 {
            self.make_ready(ordering_key.clone());
        }
        self.tickets.insert(ticket, ordering_key);
        Ok(ticket)
    }

    /// Makes room for a new origin. The rows in the database still recognise duplicates; only send ids are forgotten.
    fn evict_idle_origin(&mut self) -> bool {
        let idle = self.origins.iter().find(|(_, known)| known.is_idle);
        let Some(origin) = idle.map(|(origin, _)| origin.clone()) else {
            return false;
        };
        self.origins.remove(&origin);
        true
    }

    fn make_ready(&mut self, ordering_key: OrderingKey) {
        let OrderingKey { flow, key } = ordering_key;
        let flow_state = self.flows.entry(flow.clone()).or_default();
        flow_state.ready.push_back(key);
        if flow_state.ready.len() == 1 {
            self.turns.push_back(flow);
        }
    }

    /// The next deliveries to run, one after the other in one local transaction; none if nothing may run now. Shares
    /// take turns, and within a share its keys.
    pub fn poll_start(&mut self) -> Vec<DeliveryTicket> {
        // One look at each share. Those that may run no more now keep their turn.
        for _ in 0..self.turns.len() {
            let Some(flow) = self.turns.pop_front() else {
                break;
            };
            let is_quick = self.quick_counts.get(&flow.topic) >= Some(&GROUPING_THRESHOLD);
            let flow_state = &self.flows[&flow];
            let max_count = match is_quick {
                // The running ones end soon, and others gather meanwhile.
                true if flow_state.ready.len() < flow_state.running_count.min(MIN_GROUP_SIZE) => 0,
                true => MAX_GROUP_SIZE,
                false => 1,
            };
            let starting = core::iter::from_fn(|| self.start_next(&flow));
            let group: Vec<_> = starting.take(max_count).collect();
            if !self.flows[&flow].ready.is_empty() {
                self.turns.push_back(flow);
            }
            if !group.is_empty() {
                return group;
            }
        }
        Vec::new()
    }

    fn start_next(&mut self, flow: &TopicFlow) -> Option<DeliveryTicket> {
        let flow_state = self.flows.get_mut(flow).expect("has a turn");
        let topic_load = self
            .topics
            .get_mut(&flow.topic)
            .expect("something of it runs or waits");
        if self.running_count >= MAX_RUNNING
            || flow_state.running_count >= MAX_RUNNING_PER_FLOW
            || topic_load.running_count >= MAX_RUNNING_PER_TOPIC
        {
            return None;
        }
        let ordering_key = OrderingKey {
            flow: flow.clone(),
            key: flow_state.ready.pop_front()?,
        };
        topic_load.running_count += 1;
        let key_queue = self
            .key_queues
            .get_mut(&ordering_key)
            .expect("something waits there");
        let next = key_queue.waiting.pop_front().expect("else it is not ready");
        key_queue.running = Some(next.ticket);
        self.running_count += 1;
        flow_state.running_count += 1;
        self.end_waiting(&flow.topic, next.byte_count);
        Some(next.ticket)
    }

    /// A delivery has run out of its time, and its handler cannot be stopped: it may still write to other places. Until
    /// [`on_finished`](Self::on_finished) its key takes no other, and it keeps its part of the share. Returns the
    /// tickets that waited for it and are void.
    pub fn on_overdue(&mut self, ticket: DeliveryTicket) -> Vec<DeliveryTicket> {
        let Some(ordering_key) = self.tickets.get(&ticket).cloned() else {
            return Vec::new();
        };
        let key_queue = self.key_queues.get_mut(&ordering_key);
        let Some(key_queue) = key_queue.filter(|key_queue| key_queue.running == Some(ticket)) else {
            return Vec::new();
        };
        key_queue.is_overdue = true;
        let mut cancelled = Vec::new();
        for waiting in core::mem::take(&mut key_queue.waiting) {
            self.end_waiting(&ordering_key.flow.topic, waiting.byte_count);
            self.tickets.remove(&waiting.ticket);
            cancelled.push(waiting.ticket);
        }
        cancelled
    }

    /// A delivery that ran has ended, in whatever way. `is_quick`: it succeeded, and did not take long.
    pub fn on_finished(&mut self, ticket: DeliveryTicket, is_quick: bool) {
        let Some(ordering_key) = self.tickets.remove(&ticket) else {
            return;
        };
        let topic = ordering_key.flow.topic.clone();
        let quick_count = self.quick_counts.entry(topic).or_default();
        *quick_count = if is_quick {
            quick_count.saturating_add(1)
        } else {
            0
        };
        let Some(key_queue) = self.key_queues.get_mut(&ordering_key) else {
            return;
        };
        if key_queue.running != Some(ticket) {
            return;
        }
        key_queue.running = None;
        key_queue.is_overdue = false;
        let has_more = !key_queue.waiting.is_empty();
        self.running_count -= 1;
        let topic_load = self.topics.get_mut(&ordering_key.flow.topic).expect("runs one");
        topic_load.running_count -= 1;
        if *topic_load == TopicLoad::default() {
            self.topics.remove(&ordering_key.flow.topic);
        }
        let flow_state = self.flows.get_mut(&ordering_key.flow).expect("runs one");
        flow_state.running_count -= 1;
        if has_more {
            self.make_ready(ordering_key);
            return;
        }
        if flow_state.running_count == 0 && flow_state.ready.is_empty() {
            self.flows.remove(&ordering_key.flow);
        }
        self.key_queues.remove(&ordering_key);
    }

    /// A stream is gone: its waiting deliveries will not run, and their tickets are returned. Running ones go on.
    pub fn on_stream_closed(&mut self, stream: InboxStream) -> Vec<DeliveryTicket> {
        let mut cancelled = Vec::new();
        for key_queue in self.key_queues.values_mut() {
            key_queue.waiting.retain(|waiting| {
                let is_void = waiting.stream == stream;
                if is_void {
                    cancelled.push(*waiting);
                }
                !is_void
            });
        }
        self.key_queues
            .retain(|_, key_queue| key_queue.running.is_some() || !key_queue.waiting.is_empty());
        self.drop_turns();
        for waiting in &cancelled {
            if let Some(ordering_key) = self.tickets.remove(&waiting.ticket) {
                self.end_waiting(&ordering_key.flow.topic, waiting.byte_count);
            }
        }
        cancelled.iter().map(|waiting| waiting.ticket).collect()
    }

    /// A delivery of this topic waits no longer.
    fn end_waiting(&mut self, topic: &Bytes, byte_count: usize) {
        self.waiting_count -= 1;
        self.waiting_bytes -= byte_count;
        let topic_load = self.topics.get_mut(topic).expect("it waited");
        topic_load.waiting_count -= 1;
        topic_load.waiting_bytes -= byte_count;
        if *topic_load == TopicLoad::default() {
            self.topics.remove(topic);
        }
    }

    /// Removes the turns of keys of which no delivery waits any more.
    fn drop_turns(&mut self) {
        for (flow, flow_state) in &mut self.flows {
            flow_state.ready.retain(|key| {
                let ordering_key = OrderingKey {
                    flow: flow.clone(),
                    key: key.clone(),
                };
                self.key_queues.contains_key(&ordering_key)
            });
        }
        self.flows
            .retain(|_, flow_state| flow_state.running_count > 0 || !flow_state.ready.is_empty());
        let flows = &self.flows;
        self.turns.retain(|flow| {
            flows
                .get(flow)
                .is_some_and(|flow_state| !flow_state.ready.is_empty())
        });
    }

    /// How many deliveries run, and how many wait: for metrics.
    #[must_use]
    pub fn counts(&self) -> (usize, usize) {
        (self.running_count, self.waiting_count)
    }

    /// No stream of this origin is open any more: to free memory, one upper bound replaces the send ids of its keys.
    pub fn on_origin_idle(&mut self, origin: &Origin) {
        if let Some(known) = self.origins.get_mut(origin) {
            known.floor = known.highest;
            known.keys.clear();
            known.by_send_id.clear();
            known.is_idle = true;
        }
    }

    /// An operator wants this origin forgotten. `false`, and no change, while a delivery of it waits or runs: its row
    /// would be written after the others were deleted.
    #[must_use]
    pub fn forget_origin(&mut self, origin: &Origin) -> bool {
        if self.flows.keys().any(|flow| flow.origin == *origin) {
            return false;
        }
        self.origins.remove(origin);
        true
    }
}
