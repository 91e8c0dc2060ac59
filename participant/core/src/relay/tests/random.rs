//! Relay and inbox in a model of everything around them: a store that writes late or fails, broken streams whose frames
//! still arrive, crashes of relays and consumers, handlers that fail, and operators who requeue and discard dead
//! letters, drop topics, and readmit a consumer whose database was lost. Each message takes effect once, in the order
//! of its key, unless an operator gives it up. In the end nothing is left.

mod consumer;
mod operator;
mod store;

use super::super::*;
use crate::inbox::{Inbox, InboxStream, Ticket};
use alloc::collections::BTreeSet;
use alloc::vec;
use alloc::vec::Vec;
use consumer::Consumer;
use store::{Attempts, Store, topic_number};
use synod_proto::message::Answer;

const KEY_COUNT: u64 = 12;
const STEP_COUNT: usize = 600;

#[derive(Clone)]
enum Frame {
    Delivery(Send),
    Watermark(Watermark),
}

/// What a consumer sends to the relay.
enum Said {
    Answer(Position, Fence, Answer),
    WatermarkReached(Position),
}

struct Stream {
    id: RelayStream,
    /// What the relay wants sent, and has not read from the store yet.
    ordered: VecDeque<Frame>,
    frames: VecDeque<Frame>,
    answers: VecDeque<Said>,
}

/// A change in the store that the relay has not heard of yet.
enum Done {
    /// A write, with the new watermark. `None`: it failed, and may be on disk or not.
    Settled(Settlement, Option<Watermark>),
    Requeued(Row, Watermark),
    /// One dead letter, or those of a topic that was dropped.
    Discarded(Vec<Row>, Watermark),
}

struct World {
    random: Random,
    policy: DeadLetterPolicy,
    now: Timestamp,
    store: Store,
    /// The rows of the current read, as they were when it began.
    found: Option<Rows>,
    done: VecDeque<Done>,
    consumer: Consumer,
    /// An earlier copy of the consumer's database.
    copy: Consumer,
    relay: Relay,
    inbox: Inbox,
    streams: Vec<Stream>,
    stream_count: u64,
    /// Frames of broken streams that may still arrive.
    zombies: VecDeque<(RelayStream, Frame)>,
    waiting: BTreeMap<Ticket, (RelayStream, Send)>,
    running: Vec<(Ticket, RelayStream, Send)>,
    /// How many times each message will still fail.
    poison: BTreeMap<u64, u32>,
    /// Messages that have been dead letters.
    died: BTreeSet<u64>,
    /// The topic that the relay's process was not given for the consumer: nobody publishes to it.
    retired: Option<u64>,
    /// Messages that took effect in databases that were lost.
    lost_effects: BTreeSet<u64>,
    readmitted_count: usize,
    /// How many reads were for a topic that had been left in the store.
    topic_read_count: usize,
    is_healed: bool,
}

impl World {
    fn new(seed: u64) -> Self {
        let policy = if seed.is_multiple_of(3) {
            DeadLetterPolicy::Skip
        } else {
            DeadLetterPolicy::HoldKey
        };
        let mut store = Store {
            watermark: 1,
            ..Store::default()
        };
        Self {
            random: Random::new(seed),
            policy,
            now: Timestamp(0),
            relay: store.relay(seed, policy),
            store,
            found: None,
            done: VecDeque::new(),
            consumer: Consumer::default(),
            copy: Consumer::default(),
            inbox: Inbox::new(),
            streams: vec![],
            stream_count: 0,
            zombies: VecDeque::new(),
            waiting: BTreeMap::new(),
            running: vec![],
            poison: BTreeMap::new(),
            died: BTreeSet::new(),
            retired: None,
            lost_effects: BTreeSet::new(),
            readmitted_count: 0,
            topic_read_count: 0,
            is_healed: false,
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
        self.store.owed.insert(position, Attempts::default());
        self.relay.on_published();
    }

    /// Passes the core's orders on to the streams.
    fn pump(&mut self) {
        while let Some(send) = self.relay.poll_send(self.now) {
            self.order(send.stream, Frame::Delivery(send));
        }
        while let Some((stream, watermark)) = self.relay.poll_watermark() {
            self.order(stream, Frame::Watermark(watermark));
        }
        while let Some(stream) = self.relay.poll_lost() {
            if let Some(at) = self.streams.iter().position(|one| one.id == stream) {
                self.break_stream(at);
            }
        }
    }

    fn order(&mut self, stream: RelayStream, frame: Frame) {
        let stream = self.streams.iter_mut().find(|one| one.id == stream);
        stream.expect("an open stream").ordered.push_back(frame);
    }

    /// Sends the frames that were ordered on a stream, except messages that have left the store.
    fn send(&mut self, at: usize) {
        let Some(stream) = self.streams.get_mut(at) else {
            return;
        };
        for frame in core::mem::take(&mut stream.ordered) {
            if let Frame::Delivery(send) = &frame {
                let position = send.position;
                if !self.store.owed.contains_key(&position.0) {
                    let dropped = self.relay.on_dropped(self.now, send.stream, position, send.fence);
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
            self.streams.push(Stream {
                id,
                ordered: VecDeque::new(),
                frames: VecDeque::new(),
                answers: VecDeque::new(),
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
        self.zombies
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
            _ if self.is_healed => None,
            0 => Some(1),
            1 | 2 => Some(0),
            _ => None,
        };
        self.found = None;
        self.done.clear();
        self.relay = self.store.relay(seed, self.policy);
    }

    /// Ends the current read, or begins one.
    fn read(&mut self) {
        match self.found.take() {
            Some(_) if !self.is_healed && self.below(16) == 0 => self.relay.on_read_failed(),
            Some(found) => self.relay.on_rows(&found),
            None => {
                let asked = self.relay.poll_read();
                let of = asked.as_ref().map(|asked| &asked.of);
                self.topic_read_count += usize::from(matches!(of, Some(Of::Topic(_))));
                self.found = asked.map(|asked| self.store.find(&asked));
            }
        }
    }

    fn poll_settlement(&mut self) -> Option<Settlement> {
        let settlement = self.relay.poll_settlement()?;
        self.died
            .extend(settlement.dead.iter().map(|failure| failure.position.0));
        Some(settlement)
    }

    fn settle(&mut self) {
        let Some(settlement) = self.poll_settlement() else {
            return;
        };
        let watermark = match if self.is_healed { 0 } else { self.below(8) } {
            // The write is on disk, but the relay is told that it failed.
            1 => {
                self.store.settle(&settlement);
                None
            }
            2 => None,
            _ => Some(self.store.settle(&settlement)),
        };
        self.done.push_back(Done::Settled(settlement, watermark));
    }

    fn step(&mut self) {
        let choice = if self.is_healed {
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
                match stream.and_then(|stream| Some((stream.id, stream.answers.pop_front()?))) {
                    Some((id, Said::Answer(position, fence, answer))) => self
                        .relay
                        .on_answer(self.now, id, position, fence, answer)
                        .expect("in flight"),
                    Some((id, Said::WatermarkReached(watermark))) => {
                        self.relay.on_watermark_reached(id, watermark);
                    }
                    None => {}
                }
            }
            60..64 => self.settle(),
            64..68 => self.hear(),
            68..72 => self.open_stream(),
            // In a healed world answers mostly come before timeouts.
            72..78 if !self.is_healed || self.below(4) == 0 => {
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
        assert!(self.relay.counts().0 <= WINDOW_COUNT_MAX);
        // H8: the watermark that the relay takes for confirmed is in the consumer's database.
        let (known, confirmed) = (&self.consumer.watermark, &self.relay.confirmed);
        let mut unsettled = known.unsettled.iter();
        assert!(known.up_to >= confirmed.up_to && !unsettled.any(|position| confirmed.is_settled(*position)));
    }

    fn arrive_late(&mut self) {
        if let Some((stream, frame)) = self.zombies.pop_front() {
            self.arrive(stream, frame);
        }
    }

    /// Runs on without failures, while an operator settles all dead letters.
    fn heal(&mut self) {
        self.is_healed = true;
        self.poison.clear();
        if self.retired.is_some() {
            self.crash_relay();
        }
        for _ in 0..40_000 {
            self.step();
            let is_settled =
                self.store.watermark > self.store.keys.len() as u64 && self.store.owed.is_empty();
            if is_settled
                && self.consumer.rows.is_empty()
                && self.zombies.is_empty()
                && self.running.is_empty()
            {
                return;
            }
        }
        panic!(
            "not settled: watermark {} of {}, owed {:?}, rows {:?}, {} late frames, {} running, {} waiting",
            self.store.watermark,
            self.store.keys.len(),
            self.store.owed,
            self.consumer.rows,
            self.zombies.len(),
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
fn each_message_takes_effect_once_and_in_order_whatever_breaks() {
    let (mut effect_count, mut topic_read_count) = (0, 0);
    let (mut dropped_count, mut readmitted_count) = (0, 0);
    for seed in 0..300 {
        let mut world = World::new(seed);
        for _ in 0..STEP_COUNT {
            world.step();
        }
        world.heal();
        // Only new messages show whether a key waits for ever.
        (0..KEY_COUNT).for_each(|key| world.publish_to(key));
        world.heal();
        world.check(seed);
        assert_eq!(world.relay.counts(), (0, 0), "seed {seed}");
        effect_count += world.consumer.effects.len();
        topic_read_count += world.topic_read_count;
        dropped_count += world.store.dropped.len();
        readmitted_count += world.readmitted_count;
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
fn the_same_seed_gives_the_same_run() {
    let run = || {
        let mut world = World::new(11);
        for _ in 0..STEP_COUNT {
            world.step();
        }
        (world.consumer.effects, world.now, world.stream_count)
    };
    assert_eq!(run(), run());
}
