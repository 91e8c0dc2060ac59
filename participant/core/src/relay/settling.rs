//! What is written to the store: results of attempts, decisions of operators, and the watermark.

use alloc::vec::Vec;
use synod_proto::ids::{Position, ResourceId};
use synod_proto::message::Watermark;

use super::keys::Phase;
use super::vocabulary::{
    DeadLetterPolicy, RelayStream, Row, SETTLEMENT_COUNT_MAX, Settlement, WATERMARK_COUNT, WATERMARK_DELAY,
    WINDOW_COUNT_MAX,
};
use super::{Entry, Operated, Relay, Timer};
use synod_proto::time::Timestamp;

impl Relay {
    /// What to write next. The answer is [`on_settled`](Self::on_settled) or
    /// [`on_settle_failed`](Self::on_settle_failed) with the same settlement. There is one at a time.
    pub fn poll_settlement(&mut self) -> Option<Settlement> {
        if self.is_settling || self.settlement.is_empty() {
            return None;
        }
        self.is_settling = true;
        if self.settlement.count() <= SETTLEMENT_COUNT_MAX {
            return Some(core::mem::take(&mut self.settlement));
        }
        let waiting = &mut self.settlement;
        let mut room = SETTLEMENT_COUNT_MAX;
        // Failures come first: written after the dead letter they would make the message pending again.
        Some(Settlement {
            failed: take_first(&mut waiting.failed, &mut room),
            dead: take_first(&mut waiting.dead, &mut room),
            delivered: take_first(&mut waiting.delivered, &mut room),
            confirmed: waiting.confirmed.take(),
            resource: waiting.resource.take(),
        })
    }

    pub fn on_settled(&mut self, now: Timestamp, settled: &Settlement, watermark: Watermark) {
        self.is_settling = false;
        for failure in &settled.dead {
            let Some(number) = self.keys.end_dying(failure.position) else {
                continue;
            };
            match self.options.policy {
                DeadLetterPolicy::HoldKey => self.hold(number, failure.position),
                DeadLetterPolicy::Skip => {
                    if self.reading.is_some() {
                        self.operated.insert(failure.position, Operated::Skipped);
                    }
                    self.keys.set_waiting(&mut self.topics, number, false);
                    self.advance(number);
                }
            }
        }
        self.on_watermark(now, watermark);
    }

    /// The write failed, but may be on disk. It is repeated, which does no harm.
    pub fn on_settle_failed(&mut self, mut settlement: Settlement) {
        self.is_settling = false;
        // An operator may have seen the dead letter on disk and settled it. To write it again would undo that.
        settlement
            .dead
            .retain(|failure| self.keys.is_dying(failure.position));
        settlement.delivered.append(&mut self.settlement.delivered);
        settlement.failed.append(&mut self.settlement.failed);
        settlement.dead.append(&mut self.settlement.dead);
        settlement.confirmed = self.settlement.confirmed.or(settlement.confirmed);
        settlement.resource = self.settlement.resource.or(settlement.resource);
        self.settlement = settlement;
    }

    /// An operator has decided about a dead letter, after the current read began and the dead letter was written.
    fn note(&mut self, position: Position, operated: Operated) {
        if self.reading.is_some() {
            self.operated.insert(position, operated);
        }
        self.settlement
            .dead
            .retain(|failure| failure.position != position);
    }

    /// An operator has requeued this dead letter; that is on disk.
    pub fn on_requeued(&mut self, now: Timestamp, row: &Row, watermark: Watermark) {
        self.on_watermark(now, watermark);
        self.note(row.position, Operated::Requeued);
        match self.entries.get_mut(&row.position) {
            // It was read as a dead letter, behind other messages of its key.
            Some(entry) => (entry.is_dead, entry.failed_count, entry.has_to_wait) = (false, 0, false),
            None => self.take_again(row),
        }
    }

    /// Takes a message back into memory, before the later ones of its key.
    fn take_again(&mut self, row: &Row) {
        let topic = self.topics.number(&row.topic);
        let found = self.keys.find(&row.key);
        let is_held = found
            .and_then(|number| self.keys.get_mut(number))
            .is_some_and(|key| key.waits_for(row.position));
        // The cursor has not reached the message yet.
        let read_up_to = self.topics.of(topic).left_after.unwrap_or(self.cursor);
        if !is_held && row.position > read_up_to {
            self.has_more = true;
            return;
        }
        let is_full = self.entries.room_left(topic) == 0 || self.entries.window_taken() >= WINDOW_COUNT_MAX;
        if !is_held && is_full {
            // Operators may requeue any number at once. Those without room in memory are read later.
            self.topics.leave_from(topic, row.position);
            return;
        }
        let number = self.keys.number(&row.key, topic);
        let key = self.keys.get_mut(number).expect("just numbered");
        if !is_held && key.more_after.is_some_and(|after| row.position > after) {
            return;
        }
        let is_idle = is_held || key.phase == Phase::Idle || key.phase == Phase::Unread;
        key.queue.insert(row.position);
        let row = Row {
            failed_count: 0,
            is_dead: false,
            ..row.clone()
        };
        self.entries.insert(row.position, Entry::new(number, topic, &row));
        if is_idle {
            self.keys.release(number, row.position);
            self.advance(number);
        }
    }

    /// An operator has discarded this dead letter; that is on disk.
    pub fn on_discarded(&mut self, now: Timestamp, row: &Row, watermark: Watermark) {
        self.on_watermark(now, watermark);
        self.note(row.position, Operated::Discarded);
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

    fn on_watermark(&mut self, now: Timestamp, watermark: Watermark) {
        // Several tasks hand watermarks on, so an older one may come later. Of two with the same position, the one with
        // the shorter list is newer: below that position messages are only ever settled.
        let ours = &self.watermark;
        if watermark.up_to > ours.up_to
            || watermark.up_to == ours.up_to && watermark.unsettled.len() <= ours.unsettled.len()
        {
            self.watermark = watermark;
        }
        self.plan_watermark(now);
    }

    pub(super) fn plan_watermark(&mut self, now: Timestamp) {
        let known = self.told.as_ref().map_or(&self.confirmed, |(_, told)| told);
        if self.watermark.up_to.0 == 0 || *known == self.watermark {
            return;
        }
        if self.watermark.up_to.0 - known.up_to.0.min(self.watermark.up_to.0) >= WATERMARK_COUNT {
            self.is_watermark_due = true;
        } else if !self.is_watermark_due && self.timers.of(&Timer::Watermark).is_none() {
            self.timers
                .set(Timer::Watermark, now.plus_duration(WATERMARK_DELAY));
        }
    }

    /// The watermark to send to the inbox, and on which stream. There is none until the last one is confirmed.
    pub fn poll_watermark(&mut self) -> Option<(RelayStream, Watermark)> {
        let stream = *self.turns.front()?;
        if !self.is_watermark_due || self.told.is_some() {
            return None;
        }
        self.is_watermark_due = false;
        self.timers.cancel(Timer::Watermark);
        self.told = Some((stream, self.watermark.clone()));
        self.told.clone()
    }

    /// The inbox has confirmed the watermark with this position, which was sent on this stream.
    pub fn on_watermark_reached(&mut self, stream: RelayStream, watermark: Position) {
        let is_told = |(to, told): &mut (RelayStream, Watermark)| *to == stream && told.up_to == watermark;
        if let Some((_, told)) = self.told.take_if(is_told) {
            self.confirmed = told;
            self.settlement.confirmed = Some(watermark);
        }
    }

    /// The consumer answers from this database, and none was known before.
    pub fn on_database_met(&mut self, resource: ResourceId) {
        self.settlement.resource = Some(resource);
    }

    /// From now on another database answers for the consumer. What the earlier one acknowledged no longer counts.
    pub fn on_readmitted(&mut self, now: Timestamp) {
        self.keys.forget_previous();
        self.told = None;
        self.confirmed = Watermark::default();
        self.plan_watermark(now);
    }

    #[must_use]
    pub fn watermark(&self) -> &Watermark {
        &self.watermark
    }
}

/// Takes as many from the beginning as there is room for.
fn take_first<T>(waiting: &mut Vec<T>, room: &mut usize) -> Vec<T> {
    let count = waiting.len().min(*room);
    *room -= count;
    waiting.drain(..count).collect()
}
