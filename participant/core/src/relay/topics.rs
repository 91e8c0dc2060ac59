//! The topics that have keys in memory. Each has its own ready keys, its share of what is in flight, and its limit of
//! keys that wait. So a topic whose handler is missing, hangs or always fails leaves room for others.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;
use bytes::Bytes;
use synod_proto::ids::Position;

use super::keys::KeyNumber;
use super::types::{MAX_TOPIC_IN_FLIGHT, MAX_TOPIC_IN_FLIGHT_BYTES, TOTAL_WAITING_KEYS_FACTOR};

/// A topic of which a message was read. Topics are few, and never forgotten: a consumer names those that it takes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TopicNumber(usize);

impl TopicNumber {
    /// Its index among all topics of this relay.
    pub(super) fn index(self) -> usize {
        self.0
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct TopicState {
    pub(super) name: Bytes,
    /// Keys with a message to send, in the order of their turns.
    pub(super) ready: VecDeque<KeyNumber>,
    /// Rows after this one were left in the store, because too many keys wait or the topic's share of the window is
    /// full. `None`: no rows were left.
    pub(super) deferred_after: Option<Position>,
    /// They were left because too many keys wait.
    pub(super) has_too_many_waiting: bool,
    /// Keys that wait for their next attempt or for an operator. Each counts until one of its messages is settled.
    waiting_count: usize,
    in_flight_count: usize,
    in_flight_bytes: usize,
}

impl TopicState {
    /// Whether another message of this size may be in flight, with this many open streams.
    pub(super) fn has_quota(&self, byte_count: usize, stream_count: usize) -> bool {
        self.in_flight_count < MAX_TOPIC_IN_FLIGHT * stream_count
            && self.in_flight_bytes + byte_count <= MAX_TOPIC_IN_FLIGHT_BYTES * stream_count
    }

    pub(super) fn begin_flight(&mut self, byte_count: usize) {
        self.in_flight_count += 1;
        self.in_flight_bytes += byte_count;
    }

    pub(super) fn end_flight(&mut self, byte_count: usize) {
        self.in_flight_count -= 1;
        self.in_flight_bytes -= byte_count;
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct TopicTable {
    topics: Vec<TopicState>,
    numbers: BTreeMap<Bytes, TopicNumber>,
    /// Waiting keys of all of them.
    waiting_count: usize,
    /// The topic whose turn is next.
    turn: usize,
}

impl TopicTable {
    /// The number of this topic, which is new if it was never met.
    pub(super) fn number(&mut self, name: &Bytes) -> TopicNumber {
        if let Some(number) = self.numbers.get(name) {
            return *number;
        }
        let number = TopicNumber(self.topics.len());
        self.numbers.insert(name.clone(), number);
        self.topics.push(TopicState {
            name: name.clone(),
            ..TopicState::default()
        });
        number
    }

    pub(super) fn get(&self, number: TopicNumber) -> &TopicState {
        &self.topics[number.0]
    }

    pub(super) fn get_mut(&mut self, number: TopicNumber) -> &mut TopicState {
        &mut self.topics[number.0]
    }

    /// This message and the topic's later ones stay in the store until there is room.
    pub(super) fn defer_from(&mut self, number: TopicNumber, position: Position) {
        self.topics[number.0].deferred_after = Some(Position(position.0.saturating_sub(1)));
    }

    /// A key of this topic begins to wait, or waits no longer.
    pub(super) fn count_waiting(&mut self, number: TopicNumber, is_waiting: bool) {
        let counts = [&mut self.topics[number.0].waiting_count, &mut self.waiting_count];
        for count in counts {
            *count = if is_waiting { *count + 1 } else { *count - 1 };
        }
    }

    /// How many keys of this topic wait, and how many may: `max_per_topic`, or an equal part for each topic once all topics
    /// together have [`TOTAL_WAITING_KEYS_FACTOR`] times as many.
    pub(super) fn waiting(&self, number: TopicNumber, max_per_topic: usize) -> (usize, usize) {
        let max_all = max_per_topic * TOTAL_WAITING_KEYS_FACTOR;
        let max_own = if self.waiting_count < max_all {
            max_per_topic
        } else {
            (max_all / self.topics.len().max(1)).clamp(1, max_per_topic)
        };
        (self.get(number).waiting_count, max_own)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (TopicNumber, &TopicState)> {
        self.topics
            .iter()
            .enumerate()
            .map(|(number, topic)| (TopicNumber(number), topic))
    }

    pub(super) fn count(&self) -> usize {
        self.topics.len()
    }

    /// Returns the topic whose turn it is, and gives the turn to the next one.
    pub(super) fn next_round_robin(&mut self) -> TopicNumber {
        let number = self.turn % self.topics.len().max(1);
        self.turn = number + 1;
        TopicNumber(number)
    }
}
