//! The model's outbox database. Like the real store it keeps messages, dead letters and the watermark.

use super::super::super::*;
use super::super::matches_read;
use alloc::collections::BTreeSet;
use alloc::vec;
use alloc::vec::Vec;

/// The content of the outbox's database.
#[derive(Default)]
pub(super) struct ModelOutboxStore {
    pub(super) keys: Vec<u64>,
    /// The messages that the consumer has not got, with their attempts.
    pub(super) pending: BTreeMap<u64, AttemptHistory>,
    pub(super) discarded: BTreeSet<u64>,
    /// Messages that were dropped when their topic was taken away from the consumer.
    pub(super) dropped: BTreeSet<u64>,
    pub(super) watermark: u64,
    /// What the relay's process knows of the watermark.
    pub(super) tracker: Option<WatermarkTracker>,
    pub(super) run: u64,
}

/// The attempts with a message so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct AttemptHistory {
    pub(super) is_dead: bool,
    failed_count: u32,
    /// The message has failed, or was rejected.
    has_reason: bool,
}

pub(super) fn name(key: u64) -> Bytes {
    Bytes::copy_from_slice(&key.to_be_bytes())
}

/// The first key has a topic of its own.
pub(super) fn topic_number(key: u64) -> u64 {
    key.min(1)
}

pub(super) fn topic(key: u64) -> Bytes {
    Bytes::copy_from_slice(&topic_number(key).to_be_bytes())
}

impl ModelOutboxStore {
    pub(super) fn key(&self, position: u64) -> u64 {
        self.keys[usize::try_from(position - 1).unwrap()]
    }

    pub(super) fn row(&self, position: u64) -> OutboxRow {
        let attempts = self.pending.get(&position).copied().unwrap_or_default();
        OutboxRow {
            position: Position(position),
            topic: topic(self.key(position)),
            key: name(self.key(position)),
            byte_count: 1,
            failed_count: attempts.failed_count,
            is_dead: attempts.is_dead,
        }
    }

    pub(super) fn find(&self, request: &ReadRequest) -> RowPage {
        let mut rows = RowPage {
            rows: vec![],
            up_to: request.after,
            is_end: true,
        };
        for position in request.after.0 + 1..=self.keys.len() as u64 {
            // The real store may end a page early, too.
            if rows.rows.len() == request.limit.min(3) {
                rows.is_end = false;
                break;
            }
            let row = self.row(position);
            if matches_read(request, &row) {
                rows.up_to = row.position;
                rows.rows
                    .extend(self.pending.contains_key(&position).then_some(row));
            }
        }
        rows
    }

    /// As the driver does it.
    pub(super) fn advance(&mut self) -> OutboxWatermark {
        let (keys, up_to) = (&self.keys, Position(self.watermark));
        let next = Position(keys.len() as u64 + 1);
        let tracker = self
            .tracker
            .get_or_insert_with(|| WatermarkTracker::new(up_to, next));
        let is_stopped = self
            .pending
            .range(tracker.scanned_up_to().0 + 1..)
            .any(|(position, attempts)| {
                let key = name(keys[usize::try_from(position - 1).unwrap()]);
                !tracker.pass(Position(*position), &key, attempts.has_reason)
            });
        if !is_stopped {
            tracker.end();
        }
        let watermark = tracker.watermark();
        self.watermark = watermark.up_to.0;
        watermark
    }

    /// The consumer is not owed this message any more.
    pub(super) fn remove(&mut self, position: u64) {
        self.pending.remove(&position);
        if let Some(tracker) = &mut self.tracker {
            tracker.settle(Position(position));
        }
    }

    pub(super) fn settle(&mut self, settlement: &AckBatch) -> OutboxWatermark {
        for Position(position) in &settlement.delivered {
            self.remove(*position);
        }
        let failed = settlement.failed.iter().map(|failure| (failure, false));
        for (failure, is_dead) in failed.chain(settlement.dead.iter().map(|failure| (failure, true))) {
            if let Some(attempts) = self.pending.get_mut(&failure.position.0) {
                *attempts = AttemptHistory {
                    is_dead,
                    failed_count: failure.failed_count,
                    has_reason: true,
                };
            }
        }
        self.advance()
    }

    /// Drops all messages of a topic, and returns the dead letters among them.
    pub(super) fn drop_topic(&mut self, topic: u64) -> (Vec<OutboxRow>, OutboxWatermark) {
        let pending = self.pending.keys().copied();
        let left: Vec<u64> = pending
            .filter(|position| topic_number(self.key(*position)) == topic)
            .collect();
        let rows = left.iter().map(|position| self.row(*position));
        let dead = rows.filter(|row| row.is_dead).collect();
        for position in left {
            self.remove(position);
            self.dropped.insert(position);
        }
        (dead, self.advance())
    }

    pub(super) fn relay(&mut self, seed: u64, policy: DeadLetterPolicy) -> Relay {
        self.run += 1;
        self.tracker = None;
        let options = RelayOptions {
            max_attempts: 1 + u32::try_from(seed % 3).unwrap(),
            policy,
            // These limits are so low that topics are left in the store and read later all the time.
            max_waiting_keys: 1 + usize::try_from(seed / 3 % 3).unwrap(),
            max_topic_window_size: [2, 5, MAX_TOPIC_WINDOW_SIZE][usize::try_from(seed / 9 % 3).unwrap()],
            ..RelayOptions::default()
        };
        let watermark = self.advance();
        let began_at = Position(self.keys.len() as u64 + 1);
        Relay::new(options, seed, SendId(self.run << 40), began_at, watermark)
    }
}
