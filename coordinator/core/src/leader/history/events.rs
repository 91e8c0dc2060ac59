//! A ring buffer of the events that follow outcomes, bounded in bytes.

use crate::state_machine::databases::DatabaseRegistry;
use alloc::collections::VecDeque;
use synod_proto::history::{HistoryEvent, HistoryEventKind, PublishedMessage};
use synod_proto::ids::{ResourceId, UnixMillis};

#[derive(Clone, Debug)]
pub(super) struct EventEntry {
    /// Consecutive across all rings.
    pub(super) number: u64,
    pub(super) resource: ResourceId,
    pub(super) at: UnixMillis,
    pub(super) kind: HistoryEventKind,
}

#[derive(Clone, Debug, Default)]
pub(super) struct EventRing {
    entries: VecDeque<EventEntry>,
    size_bytes: usize,
}

impl EventEntry {
    pub(super) fn to_event(&self, databases: &DatabaseRegistry) -> HistoryEvent {
        HistoryEvent {
            database: databases.get(self.resource),
            at: self.at,
            kind: self.kind.clone(),
        }
    }

    fn size_bytes(&self) -> usize {
        let boxed_bytes =
            |message: &PublishedMessage| size_of_val(message) + message.consumer.len() + message.topic.len();
        size_of::<Self>() + self.kind.message().map_or(0, boxed_bytes)
    }
}

impl EventRing {
    /// Appends an entry, and evicts the oldest ones to stay within `max_bytes`.
    pub(super) fn push(&mut self, entry: EventEntry, max_bytes: usize) {
        self.size_bytes += entry.size_bytes();
        self.entries.push_back(entry);
        while self.size_bytes > max_bytes
            && let Some(oldest) = self.entries.pop_front()
        {
            self.size_bytes -= oldest.size_bytes();
        }
    }

    pub(super) fn size_bytes(&self) -> usize {
        self.size_bytes
    }

    /// Returns the entries with a greater number, oldest first.
    pub(super) fn after(&self, number: u64) -> impl Iterator<Item = &EventEntry> {
        let start = self.entries.partition_point(|entry| entry.number <= number);
        self.entries.range(start..)
    }
}
