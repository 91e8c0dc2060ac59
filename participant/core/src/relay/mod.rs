//! The relay of one outbox to one consumer (step 6 of a transaction): decides which message is sent when.
//!
//! A message is pending, then in flight on one stream, then delivered or, after too many attempts, a dead letter. The
//! store keeps what must survive a crash. The relay's own state is only in memory. If it is lost, messages in flight
//! are pending again, and the consumer's inbox recognises a message that comes twice.
//!
//! - **Order.** At most one message of a key is in flight: the first that the consumer lacks. Keys are independent.
//! - **No two relays send one key.** All streams of a process to this consumer share one [`Relay`]. Each delivery has a
//!   higher [`Fence`] than all before it, so that the inbox can refuse a late copy.
//! - **Failed attempts.** An attempt has failed if the handler failed, or if the stream ended before the answer: the
//!   message may have killed the consumer's process. A consumer that is away is sent nothing, so it makes no dead
//!   letters. If the consumer refuses a message without an attempt, only the reason is stored. Where a service consumes
//!   its own messages, a message that kills the consumer kills the relay too. So for messages from before this
//!   process's start, the relay stores the attempt as failed before it sends the message, and the answer corrects that.
//! - **Backoff.** After a failed attempt a message waits, longer each time, and for a partly random time. The wait
//!   begins when the consumer is connected again. So a message that kills the consumer is soon sent at another time
//!   than those that were in flight with it.
//! - **Bounds.** At most [`WINDOW_COUNT_MAX`] messages are in memory, without their bodies: at most
//!   [`TOPIC_WINDOW_COUNT_MAX`] of one topic, and [`KEY_QUEUE_COUNT_MAX`] of one key. A key that waits has only its
//!   first message in memory, which comes on top. At most [`WAITING_COUNT_MAX`] keys of one topic wait, and [four
//!   times](WAITING_TOPIC_COUNT) as many of all topics. Beyond that no new keys of the topic are read. Nothing is sent
//!   while [`UNWRITTEN_COUNT_MAX`] results wait to be written.
//! - **Fairness.** Topics take turns, as do a topic's keys, and the streams. One topic alone cannot fill a stream.
//!
//! The driver asks in any order: [`poll_send`](Relay::poll_send), [`poll_read`](Relay::poll_read),
//! [`poll_settlement`](Relay::poll_settlement), [`poll_watermark`](Relay::poll_watermark),
//! [`poll_lost`](Relay::poll_lost). It tells the relay the result of each.

mod entries;
mod keys;
mod reading;
mod sending;
mod settling;
mod topics;
mod vocabulary;
mod watermark;

#[cfg(test)]
mod tests;

use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;
use bytes::Bytes;
use synod_proto::ids::{Fence, Position};
use synod_proto::message::Watermark;
use synod_proto::random::Random;

use entries::{Entries, Entry};
use keys::{KeyNumber, Keys, Phase};
use reading::Reading;
use synod_proto::time::{Timers, Timestamp};
use topics::Topics;

pub use vocabulary::{
    DeadLetterPolicy, FAILING_COUNT, Failure, Ignored, KEY_QUEUE_COUNT_MAX, Of, READ_COUNT_MAX, Read,
    RelayOptions, RelayStream, Row, Rows, SETTLEMENT_COUNT_MAX, STREAM_BYTES_MAX, STREAM_COUNT_MAX, Send,
    Settlement, TOPIC_SHARE_BYTES_MAX, TOPIC_SHARE_COUNT_MAX, TOPIC_WINDOW_COUNT_MAX, UNANSWERED_COUNT_MAX,
    UNWRITTEN_COUNT_MAX, WAITING_COUNT_MAX, WAITING_TOPIC_COUNT, WATERMARK_COUNT, WATERMARK_DELAY,
    WINDOW_COUNT_MAX,
};
pub use watermark::WatermarkTracker;

/// The relay of one outbox to one consumer. The [module](self) says what it guarantees.
#[derive(Clone, Debug)]
pub struct Relay {
    options: RelayOptions,
    random: Random,
    fence: Fence,
    /// Messages below this position were stored before this process opened the outbox.
    began_at: Position,
    keys: Keys,
    topics: Topics,
    entries: Entries,
    /// Keys of which more rows are to be read.
    unread: VecDeque<KeyNumber>,
    /// How many reads in a row were for single keys.
    key_read_count: usize,
    streams: BTreeMap<RelayStream, Stream>,
    /// The streams, in the order of their turns.
    turns: VecDeque<RelayStream>,
    /// Streams that the driver is to close: the consumer has answered nothing there for too long.
    lost: VecDeque<RelayStream>,
    /// Keys whose waits begin when a stream is open, with the number of attempts before the last one.
    waits: Vec<(KeyNumber, u32)>,
    timers: Timers<Timer>,
    /// Rows up to here have been read.
    cursor: Position,
    /// There may be rows after the cursor.
    has_more: bool,
    /// The next read is for a topic that was left in the store, and not for the rows after the cursor.
    is_topics_turn: bool,
    reading: Option<Reading>,
    /// What has happened to messages since the current read began. The rows of that read may not show it yet.
    operated: BTreeMap<Position, Operated>,
    settlement: Settlement,
    is_settling: bool,
    watermark: Watermark,
    /// The watermark that was sent to the inbox and is not confirmed, and on which stream. There is one at a time,
    /// since a confirmation names only the position, and several watermarks may have one position and different lists.
    told: Option<(RelayStream, Watermark)>,
    confirmed: Watermark,
    is_watermark_due: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    Key(KeyNumber),
    Stream(RelayStream),
    Watermark,
}

/// What has happened to a message that is not in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operated {
    Requeued,
    Discarded,
    /// It is a dead letter, and its key goes on without it.
    Skipped,
}

#[derive(Clone, Debug, Default)]
struct Stream {
    in_flight: BTreeMap<Position, Fence>,
    byte_count: usize,
}

impl Relay {
    /// A relay that begins with the watermark that the store has. `fence` must be above every fence of an earlier relay
    /// of this outbox. Messages below `began_at` were stored before this process opened the outbox.
    #[must_use]
    pub fn new(
        options: RelayOptions,
        seed: u64,
        fence: Fence,
        began_at: Position,
        watermark: Watermark,
    ) -> Self {
        Self {
            entries: Entries::new(options.topic_window_count_max),
            options,
            random: Random::new(seed),
            fence,
            began_at,
            keys: Keys::default(),
            topics: Topics::default(),
            unread: VecDeque::new(),
            key_read_count: 0,
            streams: BTreeMap::new(),
            turns: VecDeque::new(),
            lost: VecDeque::new(),
            waits: Vec::new(),
            timers: Timers::new(),
            cursor: Position(0),
            has_more: true,
            is_topics_turn: false,
            reading: None,
            operated: BTreeMap::new(),
            settlement: Settlement::default(),
            is_settling: false,
            watermark,
            told: None,
            confirmed: Watermark::default(),
            is_watermark_due: false,
        }
    }

    // ---- keys ----

    /// Gives the key its next phase, by what is first in its queue.
    fn advance(&mut self, number: KeyNumber) {
        let Some(key) = self.keys.get_mut(number) else {
            return;
        };
        while let Some(head) = key.queue.first().copied() {
            let entry = self.entries.get_mut(&head).expect("what waits is in memory");
            if !entry.is_dead {
                let failed_count = entry.failed_count;
                if failed_count >= self.options.unanswered_count_max() {
                    key.queue.remove(&head);
                    return self.die(number, head, failed_count, sending::UNANSWERED.into());
                }
                if core::mem::take(&mut entry.has_to_wait) {
                    return self.hold_back(number, head, failed_count - 1);
                }
                key.phase = Phase::Ready;
                return self.topics.of_mut(key.topic).ready.push_back(number);
            }
            self.entries.remove(&head);
            match self.options.policy {
                DeadLetterPolicy::HoldKey => return self.hold(number, head),
                DeadLetterPolicy::Skip => key.queue.remove(&head),
            };
        }
        if key.more_after.is_some() {
            key.phase = Phase::Unread;
            self.unread.push_back(number);
        } else {
            self.keys.remove(&mut self.topics, number);
        }
    }

    /// Takes the key's messages after `position` out of memory. They are read again later.
    fn shed(&mut self, number: KeyNumber, position: Position) {
        let Some(key) = self.keys.get_mut(number) else {
            return;
        };
        let behind = key.queue.split_off(&Position(position.0 + 1));
        if !behind.is_empty() {
            key.more_after = Some(position);
            for position in &behind {
                self.entries.remove(position);
            }
        }
    }

    fn hold(&mut self, number: KeyNumber, dead: Position) {
        self.keys.set_waiting(&mut self.topics, number, true);
        // Messages after the dead letter are read again when the key goes on. Those before it have taken effect: their
        // rows were read before the store knew.
        for position in self.keys.hold(number, dead) {
            self.entries.remove(&position);
        }
    }

    // ---- time ----

    /// When to call [`on_timeout`](Self::on_timeout).
    #[must_use]
    pub fn next_timeout(&self) -> Option<Timestamp> {
        self.timers.next()
    }

    pub fn on_timeout(&mut self, now: Timestamp) {
        while let Some(timer) = self.timers.pop_due(now) {
            match timer {
                Timer::Key(number) => self.end_backoff(number),
                Timer::Stream(stream) => self.lost.push_back(stream),
                Timer::Watermark => self.is_watermark_due = true,
            }
        }
    }

    /// The key's first message has waited long enough.
    fn end_backoff(&mut self, number: KeyNumber) {
        let Some(key) = self.keys.get_mut(number) else {
            return;
        };
        // An operator may have requeued an earlier message meanwhile, which is now the first.
        for position in &key.queue {
            self.entries.set_backing_off(position, false);
        }
        self.advance(number);
    }

    /// How many messages are in memory, and how many of them in flight: for metrics.
    #[must_use]
    pub fn counts(&self) -> (usize, usize) {
        let in_flight = self.streams.values().map(|stream| stream.in_flight.len()).sum();
        (self.entries.len(), in_flight)
    }

    /// Topics of which no new keys are read for now, because [`WAITING_COUNT_MAX`] of their keys wait: for operators.
    #[must_use]
    pub fn full_topics(&self) -> Vec<Bytes> {
        let topics = self.topics.iter();
        topics
            .filter(|(number, topic)| topic.left_after.is_some() && !self.has_waiting_room(*number))
            .map(|(_, topic)| topic.name.clone())
            .collect()
    }

    /// The first message that has failed, or was refused, at least [`FAILING_COUNT`] times: for operators.
    #[must_use]
    pub fn failing(&self) -> Option<Position> {
        let mut entries = self.entries.iter();
        let is_refused = |entry: &Entry| entry.refusal != 0 && entry.refused_count >= FAILING_COUNT;
        let failing = entries
            .find(|(_, entry)| !entry.is_dead && (entry.failed_count >= FAILING_COUNT || is_refused(entry)));
        failing.map(|(position, _)| *position)
    }

    /// Whether the key's messages wait for an operator.
    #[must_use]
    pub fn is_held(&self, key: &Bytes) -> bool {
        self.keys
            .find(key)
            .is_some_and(|number| self.keys.is_held(number))
    }
}
