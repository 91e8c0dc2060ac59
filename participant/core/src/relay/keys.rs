//! The keys that have messages on their way: each with its short queue and its phase.

use alloc::collections::{BTreeMap, BTreeSet};
use bytes::Bytes;
use synod_proto::ids::Position;

use super::topics::{TopicNumber, TopicTable};

/// A key while it is in memory. Never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct KeyNumber(u64);

/// What a key is doing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum KeyPhase {
    /// Just made.
    #[default]
    Idle,
    /// Its first message waits for a turn.
    Ready,
    /// One message is in flight. It is not in the queue.
    InFlight,
    /// Its first message has failed and waits for its next attempt.
    Backoff,
    /// This message is a dead letter, which is not written to the store yet.
    DeadLettering(Position),
    /// The key waits until an operator has settled this dead letter.
    Blocked(Position),
    /// The queue is empty, and there are more messages in the store.
    Unread,
}

#[derive(Clone, Debug, Default)]
pub(super) struct KeyState {
    pub(super) name: Bytes,
    pub(super) topic: TopicNumber,
    pub(super) phase: KeyPhase,
    pub(super) queue: BTreeSet<Position>,
    /// Messages after this one may be in the store and not in memory.
    pub(super) more_after: Option<Position>,
    /// A row after `more_after` was left in the store, and the current read may not have seen it.
    pub(super) has_skipped_row: bool,
    /// The last message that was acknowledged.
    pub(super) previous: Option<Position>,
    /// The key has waited for its next attempt or for an operator, and none of its messages was settled since.
    is_waiting: bool,
}

impl KeyState {
    /// Whether this dead letter holds the key back.
    pub(super) fn waits_for(&self, dead: Position) -> bool {
        matches!(self.phase, KeyPhase::Blocked(held) | KeyPhase::DeadLettering(held) if held == dead)
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct KeyTable {
    keys: BTreeMap<KeyNumber, KeyState>,
    numbers: BTreeMap<Bytes, KeyNumber>,
    dead_lettering: BTreeMap<Position, KeyNumber>,
    blocked: BTreeSet<KeyNumber>,
    created_count: u64,
}

impl KeyTable {
    /// The number of this key, which is new if it was not in memory.
    pub(super) fn number(&mut self, name: &Bytes, topic: TopicNumber) -> KeyNumber {
        if let Some(number) = self.numbers.get(name) {
            return *number;
        }
        self.created_count += 1;
        let number = KeyNumber(self.created_count);
        self.numbers.insert(name.clone(), number);
        let key = KeyState {
            name: name.clone(),
            topic,
            ..KeyState::default()
        };
        self.keys.insert(number, key);
        number
    }

    pub(super) fn find(&self, name: &Bytes) -> Option<KeyNumber> {
        self.numbers.get(name).copied()
    }

    pub(super) fn get_mut(&mut self, number: KeyNumber) -> Option<&mut KeyState> {
        self.keys.get_mut(&number)
    }

    pub(super) fn topic(&self, number: KeyNumber) -> TopicNumber {
        self.keys[&number].topic
    }

    /// Notes whether the key counts among the waiting ones of its topic.
    pub(super) fn set_waiting(&mut self, topics: &mut TopicTable, number: KeyNumber, is_waiting: bool) {
        let Some(key) = self.keys.get_mut(&number) else {
            return;
        };
        if key.is_waiting != is_waiting {
            topics.count_waiting(key.topic, is_waiting);
        }
        key.is_waiting = is_waiting;
    }

    pub(super) fn remove(&mut self, topics: &mut TopicTable, number: KeyNumber) {
        self.set_waiting(topics, number, false);
        if let Some(key) = self.keys.remove(&number) {
            self.numbers.remove(&key.name);
        }
        self.blocked.remove(&number);
    }

    /// A message of this key is to become a dead letter.
    pub(super) fn start_dead_lettering(&mut self, number: KeyNumber, position: Position) {
        if let Some(key) = self.keys.get_mut(&number) {
            key.phase = KeyPhase::DeadLettering(position);
            self.dead_lettering.insert(position, number);
        }
    }

    /// The dead letter is on disk.
    pub(super) fn finish_dead_lettering(&mut self, position: Position) -> Option<KeyNumber> {
        self.dead_lettering.remove(&position)
    }

    pub(super) fn is_dead_lettering(&self, position: Position) -> bool {
        self.dead_lettering.contains_key(&position)
    }

    /// The key waits for an operator. Returns the messages in its queue, which are read again later.
    pub(super) fn hold(&mut self, number: KeyNumber, dead: Position) -> BTreeSet<Position> {
        let Some(key) = self.keys.get_mut(&number) else {
            return BTreeSet::new();
        };
        key.phase = KeyPhase::Blocked(dead);
        key.more_after = Some(dead);
        self.blocked.insert(number);
        core::mem::take(&mut key.queue)
    }

    /// This dead letter no longer holds the key back.
    pub(super) fn release(&mut self, number: KeyNumber, dead: Position) {
        self.blocked.remove(&number);
        self.dead_lettering.remove(&dead);
    }

    pub(super) fn forget_previous(&mut self) {
        for key in self.keys.values_mut() {
            key.previous = None;
        }
    }

    pub(super) fn is_held(&self, number: KeyNumber) -> bool {
        self.blocked.contains(&number)
    }
}
