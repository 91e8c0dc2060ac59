//! What is written to the store: results of attempts, decisions of operators, and the watermark.

use alloc::vec::Vec;
use synod_proto::ids::{Position, ResourceId};
use synod_proto::message::OutboxWatermark;

use super::keys::KeyPhase;
use super::types::{
    AckBatch, DeadLetterPolicy, MAX_ACK_BATCH_SIZE, MAX_WINDOW_SIZE, OutboxRow, RelayStream, WATERMARK_COUNT,
    WATERMARK_DELAY,
};
use super::{Relay, RelayTimer, RowOverride, WindowEntry};
use synod_proto::time::Timestamp;

impl Relay {
    /// What to write next. The answer is [`on_acks_written`](Self::on_acks_written) or
    /// [`on_acks_write_failed`](Self::on_acks_write_failed) with the same settlement. There is one at a time.
    pub fn poll_acks(&mut self) -> Option<AckBatch> {
        if self.is_writing_acks || self.acks.is_empty() {
            return None;
        }
        self.is_writing_acks = true;
        if self.acks.count() <= MAX_ACK_BATCH_SIZE {
            return Some(core::mem::take(&mut self.acks));
        }
        let waiting = &mut self.acks;
        let mut capacity = MAX_ACK_BATCH_SIZE;
        // Failures come first: written after the dead letter they would make the message pending again.
        Some(AckBatch {
            failed: take_first(&mut waiting.failed, &mut capacity),
            dead: take_first(&mut waiting.dead, &mut capacity),
            delivered: take_first(&mut waiting.delivered, &mut capacity),
            acked_watermark: waiting.acked_watermark.take(),
            resource: waiting.resource.take(),
        })
    }

    pub fn on_acks_written(&mut self, now: Timestamp, settled: &AckBatch, watermark: OutboxWatermark) {
        self.is_writing_acks = false;
        for failure in &settled.dead {
            let Some(number) = self.keys.finish_dead_lettering(failure.position) else {
                continue;
            };
            match self.options.policy {
                DeadLetterPolicy::HoldKey => self.hold(number, failure.position),
                DeadLetterPolicy::Skip => {
                    if self.reading.is_some() {
                        self.row_overrides.insert(failure.position, RowOverride::Skipped);
                    }
                    self.keys.set_waiting(&mut self.topics, number, false);
                    self.advance(number);
                }
            }
        }
        self.on_watermark(now, watermark);
    }

    /// The write failed, but may be on disk. It is repeated, which does no harm.
    pub fn on_acks_write_failed(&mut self, mut settlement: AckBatch) {
        self.is_writing_acks = false;
        // An operator may have seen the dead letter on disk and settled it. To write it again would undo that.
        settlement
            .dead
            .retain(|failure| self.keys.is_dead_lettering(failure.position));
        settlement.delivered.append(&mut self.acks.delivered);
        settlement.failed.append(&mut self.acks.failed);
        settlement.dead.append(&mut self.acks.dead);
        settlement.acked_watermark = self.acks.acked_watermark.or(settlement.acked_watermark);
        settlement.resource = self.acks.resource.or(settlement.resource);
        self.acks = settlement;
    }

    /// An operator has decided about a dead letter, after the current read began and the dead letter was written.
    fn record_override(&mut self, position: Position, operated: RowOverride) {
        if self.reading.is_some() {
            self.row_overrides.insert(position, operated);
        }
        self.acks.dead.retain(|failure| failure.position != position);
    }

    /// An operator has requeued this dead letter; that is on disk.
    pub fn on_requeued(&mut self, now: Timestamp, row: &OutboxRow, watermark: OutboxWatermark) {
        self.on_watermark(now, watermark);
        self.record_override(row.position, RowOverride::Requeued);
        match self.entries.get_mut(&row.position) {
            // It was read as a dead letter, behind other messages of its key.
            Some(entry) => (entry.is_dead, entry.failed_count, entry.needs_backoff) = (false, 0, false),
            None => self.reload(row),
        }
    }

    /// Takes a message back into memory, before the later ones of its key.
    fn reload(&mut self, row: &OutboxRow) {
        let topic = self.topics.number(&row.topic);
        let found = self.keys.find(&row.key);
        let is_held = found
            .and_then(|number| self.keys.get_mut(number))
            .is_some_and(|key| key.waits_for(row.position));
        // The cursor has not reached the message yet.
        let read_up_to = self.topics.get(topic).deferred_after.unwrap_or(self.cursor);
        if !is_held && row.position > read_up_to {
            self.has_more = true;
            return;
        }
        let is_full =
            self.entries.remaining_capacity(topic) == 0 || self.entries.used_capacity() >= MAX_WINDOW_SIZE;
        if !is_held && is_full {
            // Operators may requeue any number at once. Those without room in memory are read later.
            self.topics.defer_from(topic, row.position);
            return;
        }
        let number = self.keys.number(&row.key, topic);
        let key = self.keys.get_mut(number).expect("just numbered");
        if !is_held && key.more_after.is_some_and(|after| row.position > after) {
            return;
        }
        let is_idle = is_held || key.phase == KeyPhase::Idle || key.phase == KeyPhase::Unread;
        key.queue.insert(row.position);
        let row = OutboxRow {
            failed_count: 0,
            is_dead: false,
            ..row.clone()
        };
        self.entries
            .insert(row.position, WindowEntry::new(number, topic, &row));
        if is_idle {
            self.keys.release(number, row.position);
            self.advance(number);
        }
    }

    /// An operator has discarded this dead letter; that is on disk.
    pub fn on_discarded(&mut self, now: Timestamp, row: &OutboxRow, watermark: OutboxWatermark) {
        self.on_watermark(now, watermark);
        self.record_override(row.position, RowOverride::Discarded);
        let Some(number) = self.keys.find(&row.key) else {
            return;
        };
        let key = self.keys.get_mut(number).expect("just found");
        if self.entries.get(&row.position).is_some_and(|entry| entry.is_dead) {
            // It lies behind other messages of its key, and would hold the key after them.
            self.entries.remove(&row.position);
            key.queue.remove(&row.position);
        }
        if key.waits_for(row.position) {
            self.keys.release(number, row.position);
            self.keys.set_waiting(&mut self.topics, number, false);
            self.advance(number);
        }
    }

    fn on_watermark(&mut self, now: Timestamp, watermark: OutboxWatermark) {
        // Several tasks hand watermarks on, so an older one may come later. Of two with the same position, the one with
        // the shorter list is newer: below that position messages are only ever settled.
        let ours = &self.watermark;
        if watermark.up_to > ours.up_to
            || watermark.up_to == ours.up_to && watermark.unsettled.len() <= ours.unsettled.len()
        {
            self.watermark = watermark;
        }
        self.schedule_watermark(now);
    }

    pub(super) fn schedule_watermark(&mut self, now: Timestamp) {
        let known = self
            .unacked_watermark
            .as_ref()
            .map_or(&self.acked_watermark, |(_, sent)| sent);
        if self.watermark.up_to.0 == 0 || *known == self.watermark {
            return;
        }
        if self.watermark.up_to.0 - known.up_to.0.min(self.watermark.up_to.0) >= WATERMARK_COUNT {
            self.is_watermark_due = true;
        } else if !self.is_watermark_due && self.timers.get(&RelayTimer::Watermark).is_none() {
            self.timers
                .set(RelayTimer::Watermark, now.plus_duration(WATERMARK_DELAY));
        }
    }

    /// The watermark to send to the inbox, and on which stream. There is none until the last one is confirmed.
    pub fn poll_watermark(&mut self) -> Option<(RelayStream, OutboxWatermark)> {
        let stream = *self.turns.front()?;
        if !self.is_watermark_due || self.unacked_watermark.is_some() {
            return None;
        }
        self.is_watermark_due = false;
        self.timers.cancel(RelayTimer::Watermark);
        self.unacked_watermark = Some((stream, self.watermark.clone()));
        self.unacked_watermark.clone()
    }

    /// The inbox has confirmed the watermark with this position, which was sent on this stream.
    pub fn on_watermark_acked(&mut self, stream: RelayStream, watermark: Position) {
        let matches_sent =
            |(to, sent): &mut (RelayStream, OutboxWatermark)| *to == stream && sent.up_to == watermark;
        if let Some((_, sent)) = self.unacked_watermark.take_if(matches_sent) {
            self.acked_watermark = sent;
            self.acks.acked_watermark = Some(watermark);
        }
    }

    /// The consumer answers from this database, and none was known before.
    pub fn on_consumer_identified(&mut self, resource: ResourceId) {
        self.acks.resource = Some(resource);
    }

    /// From now on another database answers for the consumer. What the earlier one acknowledged no longer counts.
    pub fn on_readmitted(&mut self, now: Timestamp) {
        self.keys.forget_previous();
        self.unacked_watermark = None;
        self.acked_watermark = OutboxWatermark::default();
        self.schedule_watermark(now);
    }

    #[must_use]
    pub fn watermark(&self) -> &OutboxWatermark {
        &self.watermark
    }
}

/// Takes as many from the beginning as there is room for.
fn take_first<T>(waiting: &mut Vec<T>, capacity: &mut usize) -> Vec<T> {
    let count = waiting.len().min(*capacity);
    *capacity -= count;
    waiting.drain(..count).collect()
}
