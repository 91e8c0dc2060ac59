//! The relay of one outbox to one consumer (step 6 of a transaction): decides which message is sent when.
//!
//! A message is pending, then in flight on one stream, then delivered or, after too many attempts, a dead letter. The
//! store keeps what must survive a crash. The relay's own state is only in memory. If it is lost, messages in flight
//! are pending again, and the consumer's inbox recognises a message that comes twice.
//!
//! - **Order.** At most one message of a key is in flight: the first that the consumer lacks. Keys are independent.
//! - **No two relays send one key.** All streams of a process to this consumer share one [`Relay`]. Each delivery has a
//!   higher [`SendId`] than all before it, so that the inbox can reject a late copy.
//! - **Failed attempts.** An attempt has failed if the handler failed, or if the stream ended before the answer: the
//!   message may have killed the consumer's process. A consumer that is away is sent nothing, so it makes no dead
//!   letters. If the consumer rejects a message without an attempt, only the reason is stored. Where a service consumes
//!   its own messages, a message that kills the consumer kills the relay too. So for messages from before this
//!   process's start, the relay stores the attempt as failed before it sends the message, and the answer corrects that.
//! - **Backoff.** After a failed attempt a message waits, longer each time, and for a partly random time. The wait
//!   begins when the consumer is connected again. So a message that kills the consumer is soon sent at another time
//!   than those that were in flight with it.
//! - **Bounds.** At most [`MAX_WINDOW_SIZE`] messages are in memory, without their bodies: at most
//!   [`MAX_TOPIC_WINDOW_SIZE`] of one topic, and [`MAX_QUEUED_PER_KEY`] of one key. A key that waits has only its
//!   first message in memory, which comes on top. At most [`MAX_WAITING_KEYS`] keys of one topic wait, and [four
//!   times](TOTAL_WAITING_KEYS_FACTOR) as many of all topics. Beyond that no new keys of the topic are read. Nothing is sent
//!   while [`MAX_UNWRITTEN_ACKS`] results wait to be written.
//! - **Fairness.** Topics take turns, as do a topic's keys, and the streams. One topic alone cannot fill a stream.
//!
//! The driver asks in any order: [`poll_send`](Relay::poll_send), [`poll_read`](Relay::poll_read),
//! [`poll_acks`](Relay::poll_acks), [`poll_watermark`](Relay::poll_watermark),
//! [`poll_timed_out`](Relay::poll_timed_out). It tells the relay the result of each.

mod acks;
mod keys;
mod reading;
mod sending;
mod topics;
mod types;
mod watermark;
mod window;

#[cfg(test)]
mod tests;

use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;
use bytes::Bytes;
use synod_proto::ids::{Position, SendId};
use synod_proto::message::OutboxWatermark;
use synod_proto::random::Random;

use keys::{KeyNumber, KeyPhase, KeyTable};
use reading::ActiveRowScan;
use synod_proto::time::{Timers, Timestamp};
use topics::TopicTable;
use window::{MessageWindow, WindowEntry};

pub use types::{
    AckBatch, DeadLetterPolicy, FAILING_THRESHOLD, FailedAttempt, MAX_ACK_BATCH_SIZE, MAX_QUEUED_PER_KEY,
    MAX_ROWS_PER_READ, MAX_STREAM_BYTES, MAX_STREAM_MESSAGES, MAX_TOPIC_IN_FLIGHT, MAX_TOPIC_IN_FLIGHT_BYTES,
    MAX_TOPIC_WINDOW_SIZE, MAX_UNACKED_ATTEMPTS, MAX_UNWRITTEN_ACKS, MAX_WAITING_KEYS, MAX_WINDOW_SIZE,
    OutboxRow, ReadRequest, RelayIgnoreReason, RelayOptions, RelayStream, RowFilter, RowPage, SendCommand,
    TOTAL_WAITING_KEYS_FACTOR, WATERMARK_COUNT, WATERMARK_DELAY,
};
pub use watermark::WatermarkTracker;

/// The relay of one outbox to one consumer. The [module](self) says what it guarantees.
#[derive(Clone, Debug)]
pub struct Relay {
    options: RelayOptions,
    random: Random,
    last_send_id: SendId,
    /// Messages below this position were stored before this process opened the outbox.
    began_at: Position,
    keys: KeyTable,
    topics: TopicTable,
    entries: MessageWindow,
    /// Keys of which more rows are to be read.
    unread: VecDeque<KeyNumber>,
    /// How many reads in a row were for single keys.
    key_read_count: usize,
    streams: BTreeMap<RelayStream, RelayStreamState>,
    /// The streams, in the order of their turns.
    turns: VecDeque<RelayStream>,
    /// Streams that the driver is to close: the consumer has answered nothing there for too long.
    timed_out: VecDeque<RelayStream>,
    /// Keys whose waits begin when a stream is open, with the number of attempts before the last one.
    pending_backoffs: Vec<(KeyNumber, u32)>,
    timers: Timers<RelayTimer>,
    /// Rows up to here have been read.
    cursor: Position,
    /// There may be rows after the cursor.
    has_more: bool,
    /// The next read is for a topic that was left in the store, and not for the rows after the cursor.
    is_topics_turn: bool,
    reading: Option<ActiveRowScan>,
    /// What has happened to messages since the current read began. The rows of that read may not show it yet.
    row_overrides: BTreeMap<Position, RowOverride>,
    acks: AckBatch,
    is_writing_acks: bool,
    watermark: OutboxWatermark,
    /// The watermark that was sent to the inbox and is not confirmed, and on which stream. There is one at a time,
    /// since a confirmation names only the position, and several watermarks may have one position and different lists.
    unacked_watermark: Option<(RelayStream, OutboxWatermark)>,
    acked_watermark: OutboxWatermark,
    is_watermark_due: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum RelayTimer {
    Key(KeyNumber),
    Stream(RelayStream),
    Watermark,
}

/// What has happened to a message that is not in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RowOverride {
    Requeued,
    Discarded,
    /// It is a dead letter, and its key goes on without it.
    Skipped,
}

#[derive(Clone, Debug, Default)]
struct RelayStreamState {
    in_flight: BTreeMap<Position, SendId>,
    byte_count: usize,
}

impl Relay {
    /// A relay that begins with the watermark that the store has. `send_id` must be above every send id of an earlier relay
    /// of this outbox. Messages below `began_at` were stored before this process opened the outbox.
    #[must_use]
    pub fn new(
        options: RelayOptions,
        seed: u64,
        send_id: SendId,
        began_at: Position,
        watermark: OutboxWatermark,
    ) -> Self {
        Self {
            entries: MessageWindow::new(options.max_topic_window_size),
            options,
            random: Random::new(seed),
            last_send_id: send_id,
            began_at,
            keys: KeyTable::default(),
            topics: TopicTable::default(),
            unread: VecDeque::new(),
            key_read_count: 0,
            streams: BTreeMap::new(),
            turns: VecDeque::new(),
            timed_out: VecDeque::new(),
            pending_backoffs: Vec::new(),
            timers: Timers::new(),
            cursor: Position(0),
            has_more: true,
            is_topics_turn: false,
            reading: None,
            row_overrides: BTreeMap::new(),
            acks: AckBatch::default(),
            is_writing_acks: false,
            watermark,
            unacked_watermark: None,
            acked_watermark: OutboxWatermark::default(),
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
                if failed_count >= self.options.max_unacked_attempts() {
                    key.queue.remove(&head);
                    return self.dead_letter(number, head, failed_count, sending::NO_RESPONSE.into());
                }
                if core::mem::take(&mut entry.needs_backoff) {
                    return self.enter_backoff(number, head, failed_count - 1);
                }
                key.phase = KeyPhase::Ready;
                return self.topics.get_mut(key.topic).ready.push_back(number);
            }
            self.entries.remove(&head);
            match self.options.policy {
                DeadLetterPolicy::HoldKey => return self.hold(number, head),
                DeadLetterPolicy::Skip => key.queue.remove(&head),
            };
        }
        if key.more_after.is_some() {
            key.phase = KeyPhase::Unread;
            self.unread.push_back(number);
        } else {
            self.keys.remove(&mut self.topics, number);
        }
    }

    /// Takes the key's messages after `position` out of memory. They are read again later.
    fn evict_after(&mut self, number: KeyNumber, position: Position) {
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
                RelayTimer::Key(number) => self.end_backoff(number),
                RelayTimer::Stream(stream) => self.timed_out.push_back(stream),
                RelayTimer::Watermark => self.is_watermark_due = true,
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

    /// Topics of which no new keys are read for now, because [`MAX_WAITING_KEYS`] of their keys wait: for operators.
    #[must_use]
    pub fn full_topics(&self) -> Vec<Bytes> {
        let topics = self.topics.iter();
        topics
            .filter(|(number, topic)| topic.deferred_after.is_some() && !self.has_waiting_capacity(*number))
            .map(|(_, topic)| topic.name.clone())
            .collect()
    }

    /// The first message that has failed, or was rejected, at least [`FAILING_THRESHOLD`] times: for operators.
    #[must_use]
    pub fn failing(&self) -> Option<Position> {
        let mut entries = self.entries.iter();
        let is_rejected =
            |entry: &WindowEntry| entry.rejection_hash != 0 && entry.rejected_count >= FAILING_THRESHOLD;
        let failing = entries.find(|(_, entry)| {
            !entry.is_dead && (entry.failed_count >= FAILING_THRESHOLD || is_rejected(entry))
        });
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
