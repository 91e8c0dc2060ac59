//! Relay and inbox in a model of everything around them: a store that writes late or fails, broken streams whose frames
//! still arrive, crashes of relays and consumers, handlers that fail, and operators who requeue and discard dead
//! letters, drop topics, and readmit a consumer whose database was lost. Each message takes effect once, in the order
//! of its key, unless an operator gives it up. In the end nothing is left.

mod consumer;
mod operator;
mod store;

use super::super::*;
use crate::inbox::{DeliveryTicket, InboxCore, InboxStream};
use alloc::collections::BTreeSet;
use alloc::vec;
use alloc::vec::Vec;
use consumer::ModelConsumer;
use store::{AttemptHistory, ModelOutboxStore, topic_number};
use synod_proto::message::DeliveryResult;

const KEY_COUNT: u64 = 12;
const STEP_COUNT: usize = 600;

#[derive(Clone)]
enum ModelFrame {
    Delivery(SendCommand),
    Watermark(OutboxWatermark),
}

/// What a consumer sends to the relay.
enum ConsumerFrame {
    Response(Position, SendId, DeliveryResult),
    WatermarkReached(Position),
}

struct ModelStream {
    id: RelayStream,
    /// What the relay wants sent, and has not read from the store yet.
    unsent: VecDeque<ModelFrame>,
    frames: VecDeque<ModelFrame>,
    responses: VecDeque<ConsumerFrame>,
}

/// A change in the store that the relay has not heard of yet.
enum StoreChange {
    /// A write, with the new watermark. `None`: it failed, and may be on disk or not.
    Settled(AckBatch, Option<OutboxWatermark>),
    Requeued(OutboxRow, OutboxWatermark),
    /// One dead letter, or those of a topic that was dropped.
    Discarded(Vec<OutboxRow>, OutboxWatermark),
}

struct RelayModel {
    random: Random,
    policy: DeadLetterPolicy,
    now: Timestamp,
    store: ModelOutboxStore,
    /// The rows of the current read, as they were when it began.
    found: Option<RowPage>,
    unreported: VecDeque<StoreChange>,
    consumer: ModelConsumer,
    /// An earlier copy of the consumer's database.
    backup: ModelConsumer,
    relay: Relay,
    inbox: InboxCore,
    streams: Vec<ModelStream>,
    stream_count: u64,
    /// Frames of broken streams that may still arrive.
    late_frames: VecDeque<(RelayStream, ModelFrame)>,
    waiting: BTreeMap<DeliveryTicket, (RelayStream, SendCommand)>,
    running: Vec<(DeliveryTicket, RelayStream, SendCommand)>,
    /// How many times each message will still fail.
    poison: BTreeMap<u64, u32>,
    /// Messages that have been dead letters.
    dead_lettered: BTreeSet<u64>,
    /// The topic that the relay's process was not given for the consumer: nobody publishes to it.
    retired: Option<u64>,
    /// Messages that took effect in databases that were lost.
    lost_effects: BTreeSet<u64>,
    readmitted_count: usize,
    /// How many reads were for a topic that had been left in the store.
    topic_read_count: usize,
    faults_stopped: bool,
}

impl RelayModel {
    fn new(seed: u64) -> Self {
        let policy = if seed.is_multiple_of(3) {
            DeadLetterPolicy::Skip
        } else {
            DeadLetterPolicy::HoldKey
        };
        let mut store = ModelOutboxStore {
            watermark: 1,
            ..ModelOutboxStore::default()
        };
        Self {
            random: Random::new(seed),
            policy,
            now: Timestamp(0),
            relay: store.relay(seed, policy),
            store,
            found: None,
            unreported: VecDeque::new(),
            consumer: ModelConsumer::default(),
            backup: ModelConsumer::default(),
            inbox: InboxCore::new(),
            streams: vec![],
            stream_count: 0,
            late_frames: VecDeque::new(),
            waiting: BTreeMap::new(),
            running: vec![],
            poison: BTreeMap::new(),
            dead_lettered: BTreeSet::new(),
            retired: None,
            lost_effects: BTreeSet::new(),
            readmitted_count: 0,
            topic_read_count: 0,
            faults_stopped: false,
        }
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.random.next_u64() % bound
    }

    fn publish(&mut self) {
        let key = self.below(KEY_COUNT);
        if self.retired == Some(topic_number(key)) {
            return;
        }
        self.publish_to(key);
        if self.below(6) == 0 {
            let count = u32::try_from(self.below(5)).unwrap() + 1;
            self.poison.insert(self.store.keys.len() as u64, count);
        }
    }

    fn publish_to(&mut self, key: u64) {
        self.store.keys.push(key);
        let position = self.store.keys.len() as u64;
        self.store.pending.insert(position, AttemptHistory::default());
        self.relay.on_published();
    }

    /// Passes the core's orders on to the streams.
    fn pump(&mut self) {
        while let Some(send) = self.relay.poll_send(self.now) {
            self.enqueue(send.stream, ModelFrame::Delivery(send));
        }
        while let Some((stream, watermark)) = self.relay.poll_watermark() {
            self.enqueue(stream, ModelFrame::Watermark(watermark));
        }
        while let Some(stream) = self.relay.poll_timed_out() {
            if let Some(at) = self.streams.iter().position(|one| one.id == stream) {
                self.break_stream(at);
            }
        }
    }

    fn enqueue(&mut self, stream: RelayStream, frame: ModelFrame) {
        let stream = self.streams.iter_mut().find(|one| one.id == stream);
        stream.expect("an open stream").unsent.push_back(frame);
    }

    /// Sends the frames that were ordered on a stream, except messages that have left the store.
    fn send(&mut self, at: usize) {
        let Some(stream) = self.streams.get_mut(at) else {
            return;
        };
        for frame in core::mem::take(&mut stream.unsent) {
            if let ModelFrame::Delivery(send) = &frame {
                let position = send.position;
                if !self.store.pending.contains_key(&position.0) {
                    let dropped = self
                        .relay
                        .on_dropped(self.now, send.stream, position, send.send_id);
                    dropped.expect("in flight");
                    continue;
                }
            }
            stream.frames.push_back(frame);
        }
    }

    fn open_stream(&mut self) {
        if self.streams.len() < 2 {
            self.stream_count += 1;
            let id = RelayStream(self.stream_count);
            self.streams.push(ModelStream {
                id,
                unsent: VecDeque::new(),
                frames: VecDeque::new(),
                responses: VecDeque::new(),
            });
            self.relay.on_stream_opened(self.now, id);
        }
    }

    /// The relay's end closes. The first frames may still arrive, and the consumer may not notice for a while.
    fn break_stream(&mut self, at: usize) {
        let mut stream = self.streams.remove(at);
        let count = self.below(stream.frames.len() as u64 + 1);
        stream.frames.truncate(usize::try_from(count).unwrap());
        self.relay.on_stream_closed(self.now, stream.id);
        self.late_frames
            .extend(stream.frames.into_iter().map(|frame| (stream.id, frame)));
        if self.below(2) == 0 {
            for void in self.inbox.on_stream_closed(InboxStream(stream.id.0)) {
                self.waiting.remove(&void);
            }
        }
    }

    fn crash_relay(&mut self) {
        while !self.streams.is_empty() {
            self.break_stream(0);
        }
        let seed = self.random.next_u64();
        self.retired = match self.below(6) {
            _ if self.faults_stopped => None,
            0 => Some(1),
            1 | 2 => Some(0),
            _ => None,
        };
        self.found = None;
        self.unreported.clear();
        self.relay = self.store.relay(seed, self.policy);
    }

    /// Ends the current read, or begins one.
    fn read(&mut self) {
        match self.found.take() {
            Some(_) if !self.faults_stopped && self.below(16) == 0 => self.relay.on_read_failed(),
            Some(found) => self.relay.on_rows(&found),
            None => {
                let request = self.relay.poll_read();
                let of = request.as_ref().map(|request| &request.filter);
                self.topic_read_count += usize::from(matches!(of, Some(RowFilter::Topic(_))));
                self.found = request.map(|request| self.store.find(&request));
            }
        }
    }

    fn poll_settlement(&mut self) -> Option<AckBatch> {
        let settlement = self.relay.poll_acks()?;
        self.dead_lettered
            .extend(settlement.dead.iter().map(|failure| failure.position.0));
        Some(settlement)
    }

    fn settle(&mut self) {
        let Some(settlement) = self.poll_settlement() else {
            return;
        };
        let watermark = match if self.faults_stopped { 0 } else { self.below(8) } {
            // The write is on disk, but the relay is told that it failed.
            1 => {
                self.store.settle(&settlement);
                None
            }
            2 => None,
            _ => Some(self.store.settle(&settlement)),
        };
        self.unreported
            .push_back(StoreChange::Settled(settlement, watermark));
    }

    fn step(&mut self) {
        let choice = if self.faults_stopped {
            self.below(80)
        } else {
            self.below(100)
        };
        match choice {
            0..20 => self.read(),
            20..40 => {
                let at = usize::try_from(self.below(2)).unwrap();
                self.send(at);
                let stream = self.streams.get_mut(at);
                if let Some((id, frame)) =
                    stream.and_then(|stream| Some((stream.id, stream.frames.pop_front()?)))
                {
                    self.arrive(id, frame);
                }
            }
            40..50 => {
                self.start();
                if !self.running.is_empty() {
                    let at = self.below(self.running.len() as u64);
                    self.finish(usize::try_from(at).unwrap());
                }
            }
            50..60 => {
                let at = self.below(2);
                let stream = self.streams.get_mut(usize::try_from(at).unwrap());
                match stream.and_then(|stream| Some((stream.id, stream.responses.pop_front()?))) {
                    Some((id, ConsumerFrame::Response(position, send_id, result))) => self
                        .relay
                        .on_response(self.now, id, position, send_id, result)
                        .expect("in flight"),
                    Some((id, ConsumerFrame::WatermarkReached(watermark))) => {
                        self.relay.on_watermark_acked(id, watermark);
                    }
                    None => {}
                }
            }
            60..64 => self.settle(),
            64..68 => self.report_change(),
            68..72 => self.open_stream(),
            // In a healed world answers mostly come before timeouts.
            72..78 if !self.faults_stopped || self.below(4) == 0 => {
                self.now = self.relay.next_timeout().map_or(self.now, |at| self.now.max(at));
                self.relay.on_timeout(self.now);
            }
            78 => self.operate(),
            79 => self.arrive_late(),
            80..90 => self.publish(),
            90..92 if !self.streams.is_empty() => self.break_stream(0),
            92 => self.crash_relay(),
            93 => self.crash_consumer(),
            94..97 => self.arrive_late(),
            97.. => self.operate(),
            _ => {}
        }
        self.pump();
        assert!(self.relay.counts().0 <= MAX_WINDOW_SIZE);
        // H8: the watermark that the relay takes for confirmed is in the consumer's database.
        let (known, confirmed) = (&self.consumer.watermark, &self.relay.acked_watermark);
        let mut unsettled = known.unsettled.iter();
        assert!(known.up_to >= confirmed.up_to && !unsettled.any(|position| confirmed.is_settled(*position)));
    }

    fn arrive_late(&mut self) {
        if let Some((stream, frame)) = self.late_frames.pop_front() {
            self.arrive(stream, frame);
        }
    }

    /// Runs on without failures, while an operator settles all dead letters.
    fn run_to_quiescence(&mut self) {
        self.faults_stopped = true;
        self.poison.clear();
        if self.retired.is_some() {
            self.crash_relay();
        }
        for _ in 0..40_000 {
            self.step();
            let is_settled =
                self.store.watermark > self.store.keys.len() as u64 && self.store.pending.is_empty();
            if is_settled
                && self.consumer.rows.is_empty()
                && self.late_frames.is_empty()
                && self.running.is_empty()
            {
                return;
            }
        }
        panic!(
            "not settled: watermark {} of {}, owed {:?}, rows {:?}, {} late frames, {} running, {} waiting",
            self.store.watermark,
            self.store.keys.len(),
            self.store.pending,
            self.consumer.rows,
            self.late_frames.len(),
            self.running.len(),
            self.waiting.len(),
        );
    }

    /// Each message has taken effect, unless an operator has given it up.
    fn check(&self, seed: u64) {
        let has_effect =
            |position: &u64| self.consumer.effects.contains(position) || self.lost_effects.contains(position);
        for position in 1..=self.store.keys.len() as u64 {
            let is_given_up =
                self.store.discarded.contains(&position) || self.store.dropped.contains(&position);
            assert!(
                has_effect(&position) || is_given_up,
                "seed {seed}: message {position} was lost"
            );
        }
    }
}

/// H5, H7, H8, H9, H10, H16, J7: exactly once, in order per key, and nothing left behind, whatever breaks.
#[test]
fn delivery_is_exactly_once_and_ordered_under_faults() {
    let (mut effect_count, mut topic_read_count) = (0, 0);
    let (mut dropped_count, mut readmitted_count) = (0, 0);
    for seed in 0..300 {
        let mut model = RelayModel::new(seed);
        for _ in 0..STEP_COUNT {
            model.step();
        }
        model.run_to_quiescence();
        // Only new messages reveal whether a key is blocked forever.
        (0..KEY_COUNT).for_each(|key| model.publish_to(key));
        model.run_to_quiescence();
        model.check(seed);
        assert_eq!(model.relay.counts(), (0, 0), "seed {seed}");
        effect_count += model.consumer.effects.len();
        topic_read_count += model.topic_read_count;
        dropped_count += model.store.dropped.len();
        readmitted_count += model.readmitted_count;
    }
    assert!(
        effect_count > 5_000 && topic_read_count > 100,
        "the worlds are too quiet: {effect_count} effects, {topic_read_count} topics read later"
    );
    assert!(
        dropped_count > 100 && readmitted_count > 200,
        "the operators are too quiet: {dropped_count} dropped, {readmitted_count} readmitted"
    );
}

#[test]
fn runs_are_deterministic() {
    let run = || {
        let mut model = RelayModel::new(11);
        for _ in 0..STEP_COUNT {
            model.step();
        }
        (model.consumer.effects, model.now, model.stream_count)
    };
    assert_eq!(run(), run());
}
