//! The messages in memory that are not settled, and how much of the window each topic takes.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::ops::Index;
use synod_proto::ids::Position;

use super::keys::KeyNumber;
use super::topics::TopicNumber;
use super::types::OutboxRow;

/// A message in memory that is not settled.
#[derive(Clone, Debug)]
pub(super) struct WindowEntry {
    pub(super) key: KeyNumber,
    topic: TopicNumber,
    pub(super) byte_count: usize,
    pub(super) failed_count: u32,
    /// Deliveries that the consumer has rejected without an attempt.
    pub(super) rejected_count: u32,
    /// A hash of the last rejection's text; 0 before the first.
    pub(super) rejection_hash: u64,
    pub(super) is_dead: bool,
    /// An earlier relay has tried the message. Its wait before the next attempt has not begun.
    pub(super) needs_backoff: bool,
    /// The message waits for its next attempt, and does not count in the window.
    is_backing_off: bool,
}

impl WindowEntry {
    pub(super) fn new(key: KeyNumber, topic: TopicNumber, row: &OutboxRow) -> Self {
        Self {
            key,
            topic,
            byte_count: row.byte_count,
            failed_count: row.failed_count,
            rejected_count: 0,
            rejection_hash: 0,
            is_dead: row.is_dead,
            needs_backoff: row.failed_count > 0,
            is_backing_off: false,
        }
    }
}

#[derive(Clone, Debug)]
pub(super) struct MessageWindow {
    entries: BTreeMap<Position, WindowEntry>,
    /// See [`MAX_TOPIC_WINDOW_SIZE`](super::MAX_TOPIC_WINDOW_SIZE).
    max_per_topic: usize,
    /// How many messages of each topic count in the window, by the topic's number.
    used_by_topic: Vec<usize>,
}

impl MessageWindow {
    pub(super) fn new(max_per_topic: usize) -> Self {
        Self {
            entries: BTreeMap::new(),
            max_per_topic,
            used_by_topic: Vec::new(),
        }
    }

    pub(super) fn insert(&mut self, position: Position, entry: WindowEntry) {
        let topic = entry.topic;
        if let Some(before) = self.entries.insert(position, entry) {
            self.release_capacity(&before);
        }
        *self.used_mut(topic) += 1;
    }

    pub(super) fn remove(&mut self, position: &Position) -> Option<WindowEntry> {
        let entry = self.entries.remove(position)?;
        self.release_capacity(&entry);
        Some(entry)
    }

    /// Notes whether the message waits for its next attempt.
    pub(super) fn set_backing_off(&mut self, position: &Position, is_backing_off: bool) {
        let Some(entry) = self.entries.get_mut(position) else {
            return;
        };
        let was_backing_off = core::mem::replace(&mut entry.is_backing_off, is_backing_off);
        let topic = entry.topic;
        match (was_backing_off, is_backing_off) {
            (false, true) => *self.used_mut(topic) -= 1,
            (true, false) => *self.used_mut(topic) += 1,
            _ => {}
        }
    }

    fn release_capacity(&mut self, entry: &WindowEntry) {
        if !entry.is_backing_off {
            *self.used_mut(entry.topic) -= 1;
        }
    }

    fn used_mut(&mut self, topic: TopicNumber) -> &mut usize {
        let index = topic.index();
        if self.used_by_topic.len() <= index {
            self.used_by_topic.resize(index + 1, 0);
        }
        &mut self.used_by_topic[index]
    }

    /// How much of its share of the window this topic leaves.
    pub(super) fn remaining_capacity(&self, topic: TopicNumber) -> usize {
        let taken = self.used_by_topic.get(topic.index()).copied().unwrap_or_default();
        self.max_per_topic.saturating_sub(taken)
    }

    /// How much of the window all topics take. A topic whose keys go on all at once after a wait may have more than its
    /// share for a while. Only the share is counted.
    pub(super) fn used_capacity(&self) -> usize {
        let taken = self.used_by_topic.iter();
        taken.map(|count| (*count).min(self.max_per_topic)).sum()
    }

    pub(super) fn get(&self, position: &Position) -> Option<&WindowEntry> {
        self.entries.get(position)
    }

    pub(super) fn get_mut(&mut self, position: &Position) -> Option<&mut WindowEntry> {
        self.entries.get_mut(position)
    }

    pub(super) fn contains_key(&self, position: &Position) -> bool {
        self.entries.contains_key(position)
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&Position, &WindowEntry)> {
        self.entries.iter()
    }
}

impl Index<&Position> for MessageWindow {
    type Output = WindowEntry;

    fn index(&self, position: &Position) -> &WindowEntry {
        &self.entries[position]
    }
}
