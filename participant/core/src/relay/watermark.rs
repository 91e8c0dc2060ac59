//! The outbox's watermark: how far a consumer's inbox may delete the rows of deliveries.

use alloc::collections::BTreeMap;
use bytes::Bytes;
use synod_proto::ids::Position;
use synod_proto::limits::MAX_UNSETTLED;
use synod_proto::message::OutboxWatermark;

/// The watermark of one consumer. It stops at the first message that is about to be delivered. It passes messages that
/// have failed or were rejected, and those that wait for them, and lists them: so one message that fails does not keep
/// the inbox from deleting the rows of all other keys.
#[derive(Clone, Debug)]
pub struct WatermarkTracker {
    watermark: Position,
    scanned_up_to: Position,
    /// Every position up to here is settled, unless it is in the queue.
    settled_up_to: Position,
    /// The messages below the watermark that the consumer has not got, each with its key.
    unsettled: BTreeMap<Position, Bytes>,
    /// How many of them each key has.
    keys: BTreeMap<Bytes, usize>,
}

impl WatermarkTracker {
    /// The watermark of a consumer whose queue was not read yet. Positions below `next` that are not in the queue are
    /// settled.
    #[must_use]
    pub fn new(watermark: Position, next: Position) -> Self {
        Self {
            watermark,
            scanned_up_to: Position(0),
            settled_up_to: Position(next.0.saturating_sub(1)),
            unsettled: BTreeMap::new(),
            keys: BTreeMap::new(),
        }
    }

    /// The next message to look at comes after this position.
    #[must_use]
    pub fn scanned_up_to(&self) -> Position {
        self.scanned_up_to
    }

    /// The consumer has got this message, or somebody has given it up.
    pub fn settle(&mut self, position: Position) {
        self.settled_up_to = self.settled_up_to.max(position);
        let Some(key) = self.unsettled.remove(&position) else {
            return;
        };
        if let Some(count) = self.keys.get_mut(&key) {
            *count -= 1;
            if *count == 0 {
                self.keys.remove(&key);
            }
        }
    }

    /// Moves past the next message of the queue, which is settled.
    pub fn skip(&mut self, position: Position) {
        self.scanned_up_to = position;
        self.watermark = self.watermark.max(Position(position.0 + 1));
    }

    /// Moves past the next message of the queue, which is not settled, if the watermark may. `false`: it stops there.
    pub fn pass(&mut self, position: Position, key: &Bytes, has_failed: bool) -> bool {
        let may_pass = self.unsettled.len() < MAX_UNSETTLED && (has_failed || self.keys.contains_key(key));
        if position >= self.watermark && !may_pass {
            self.watermark = position;
            return false;
        }
        self.unsettled.insert(position, key.clone());
        *self.keys.entry(key.clone()).or_default() += 1;
        self.skip(position);
        true
    }

    /// There is nothing more in the queue.
    pub fn end(&mut self) {
        self.watermark = self.watermark.max(Position(self.settled_up_to.0 + 1));
    }

    #[must_use]
    pub fn watermark(&self) -> OutboxWatermark {
        OutboxWatermark {
            up_to: self.watermark,
            unsettled: self.unsettled.keys().copied().collect(),
        }
    }
}
