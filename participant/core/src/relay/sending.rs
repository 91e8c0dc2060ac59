//! Messages in flight: which one goes out on which stream, and what each answer means.

use alloc::format;
use alloc::string::String;
use synod_proto::ids::{Position, SendId};
use synod_proto::message::DeliveryResult;

use super::keys::{KeyNumber, KeyPhase};
use super::topics::TopicNumber;
use super::types::{
    FailedAttempt, MAX_STREAM_BYTES, MAX_STREAM_MESSAGES, MAX_UNWRITTEN_ACKS, RelayIgnoreReason, RelayStream,
    SendCommand,
};
use super::{Relay, RelayStreamState, RelayTimer};
use synod_proto::time::Timestamp;

impl Relay {
    /// A stream to the consumer is open.
    pub fn on_stream_opened(&mut self, now: Timestamp, stream: RelayStream) {
        self.streams.insert(stream, RelayStreamState::default());
        self.turns.push_back(stream);
        self.start_backoff_timers(now);
        self.schedule_watermark(now);
    }

    /// A stream is gone. Each message in flight on it has had one more attempt: it may have killed the consumer.
    pub fn on_stream_closed(&mut self, now: Timestamp, stream: RelayStream) {
        let Some(closed) = self.streams.remove(&stream) else {
            return;
        };
        self.turns.retain(|turn| *turn != stream);
        self.timers.cancel(RelayTimer::Stream(stream));
        if self.unacked_watermark.take_if(|(to, _)| *to == stream).is_some() {
            // Nobody knows whether the watermark has arrived.
            self.is_watermark_due = true;
        }
        for position in closed.in_flight.into_keys() {
            let entry = self
                .entries
                .get_mut(&position)
                .expect("what is in flight is in memory");
            let (number, byte_count) = (entry.key, entry.byte_count);
            let topic = self.keys.topic(number);
            self.topics.get_mut(topic).end_flight(byte_count);
            let max_attempts = self.options.max_unacked_attempts();
            self.fail(now, position, NO_RESPONSE.into(), max_attempts);
        }
    }

    /// A stream on which the consumer has not answered in time. The driver closes it, and then calls
    /// [`on_stream_closed`](Self::on_stream_closed).
    pub fn poll_timed_out(&mut self) -> Option<RelayStream> {
        self.timed_out.pop_front()
    }

    /// The next message to send, if one is ready, a stream has room, and not too many results wait to be written.
    pub fn poll_send(&mut self, now: Timestamp) -> Option<SendCommand> {
        self.start_backoff_timers(now);
        if self.acks.count() >= MAX_UNWRITTEN_ACKS {
            return None;
        }
        (0..self.topics.count()).find_map(|_| {
            let topic = self.topics.next_round_robin();
            self.send_from_topic(now, topic)
        })
    }

    fn send_from_topic(&mut self, now: Timestamp, topic: TopicNumber) -> Option<SendCommand> {
        let topic = self.topics.get_mut(topic);
        while let Some(number) = topic.ready.front().copied() {
            let key = self.keys.get_mut(number);
            let Some(key) = key.filter(|key| key.phase == KeyPhase::Ready) else {
                topic.ready.pop_front();
                continue;
            };
            let position = *key.queue.first().expect("a ready key has a message");
            let entry = &self.entries[&position];
            if !topic.has_quota(entry.byte_count, self.streams.len()) {
                return None;
            }
            let turn = self.turns.iter().position(|stream| {
                let stream = &self.streams[stream];
                stream.in_flight.len() < MAX_STREAM_MESSAGES
                    && stream.byte_count + entry.byte_count <= MAX_STREAM_BYTES
            })?;
            topic.ready.pop_front();
            return Some(self.dispatch(now, number, turn));
        }
        None
    }

    /// Puts the first message of a ready key on the stream at this index of `turns`.
    fn dispatch(&mut self, now: Timestamp, number: KeyNumber, turn: usize) -> SendCommand {
        let id = self.turns.remove(turn).expect("there is such a turn");
        self.turns.push_back(id);
        let key = self.keys.get_mut(number).expect("is ready");
        let position = key.queue.pop_first().expect("a ready key has a message");
        key.phase = KeyPhase::InFlight;
        let entry = &self.entries[&position];
        self.topics.get_mut(key.topic).begin_flight(entry.byte_count);
        self.last_send_id.0 += 1;
        let stream = self.streams.get_mut(&id).expect("has a turn");
        if stream.in_flight.is_empty() {
            let at = now.plus_duration(self.options.response_timeout);
            self.timers.set(RelayTimer::Stream(id), at);
        }
        stream.in_flight.insert(position, self.last_send_id);
        stream.byte_count += entry.byte_count;
        SendCommand {
            stream: id,
            position,
            send_id: self.last_send_id,
            attempt: entry
                .failed_count
                .saturating_add(entry.rejected_count)
                .saturating_add(1),
            written_ahead: (position < self.began_at).then(|| entry.failed_count.saturating_add(1)),
            previous: key.previous,
        }
    }

    /// The consumer's answer to a delivery.
    ///
    /// # Errors
    /// A late answer; nothing changed.
    pub fn on_response(
        &mut self,
        now: Timestamp,
        stream: RelayStream,
        position: Position,
        send_id: SendId,
        response: DeliveryResult,
    ) -> Result<(), RelayIgnoreReason> {
        let number = self.end_flight(now, stream, position, send_id)?;
        match response {
            DeliveryResult::Applied | DeliveryResult::Duplicate => {
                self.entries.remove(&position);
                self.acks.delivered.push(position);
                self.keys.set_waiting(&mut self.topics, number, false);
                self.keys
                    .get_mut(number)
                    .expect("has a message in flight")
                    .previous = Some(position);
                self.advance(number);
            }
            DeliveryResult::Failed { text } => self.fail(now, position, text, self.options.max_attempts),
            DeliveryResult::Gap { missing } => {
                let text = format!(
                    "the consumer has not applied message {missing} of this key, which it acknowledged: its database lost data"
                );
                self.fail(now, position, text, self.options.max_attempts);
            }
            DeliveryResult::Stale => self.reject(now, position, STALE.into()),
            DeliveryResult::Busy { text } => self.reject(now, position, text),
        }
        Ok(())
    }

    /// The store no longer has this message for the consumer: an operator has dropped it, or it was settled before.
    ///
    /// # Errors
    /// It is not in flight any more; nothing changed.
    pub fn on_dropped(
        &mut self,
        now: Timestamp,
        stream: RelayStream,
        position: Position,
        send_id: SendId,
    ) -> Result<(), RelayIgnoreReason> {
        let number = self.end_flight(now, stream, position, send_id)?;
        self.entries.remove(&position);
        self.keys.set_waiting(&mut self.topics, number, false);
        self.advance(number);
        Ok(())
    }

    /// Takes a message off its stream.
    fn end_flight(
        &mut self,
        now: Timestamp,
        stream: RelayStream,
        position: Position,
        send_id: SendId,
    ) -> Result<KeyNumber, RelayIgnoreReason> {
        let open = self
            .streams
            .get_mut(&stream)
            .ok_or(RelayIgnoreReason::UnknownStream)?;
        if open.in_flight.get(&position) != Some(&send_id) {
            return Err(RelayIgnoreReason::NotInFlight);
        }
        open.in_flight.remove(&position);
        let entry = &self.entries[&position];
        open.byte_count -= entry.byte_count;
        if open.in_flight.is_empty() {
            self.timers.cancel(RelayTimer::Stream(stream));
        } else {
            let at = now.plus_duration(self.options.response_timeout);
            self.timers.set(RelayTimer::Stream(stream), at);
        }
        let number = entry.key;
        let topic = self.keys.topic(number);
        self.topics.get_mut(topic).end_flight(entry.byte_count);
        Ok(number)
    }

    /// The consumer has rejected the message without an attempt, which does not count. A new reason is written to the
    /// store. If the attempt was written ahead, every reason is written, which takes the attempt back.
    fn reject(&mut self, now: Timestamp, position: Position, reason: String) {
        let entry = self.entries.get_mut(&position).expect("was in flight");
        let (number, count) = (entry.key, entry.rejected_count);
        entry.rejected_count = count.saturating_add(1);
        if position < self.began_at || entry.rejection_hash != fingerprint(&reason) {
            entry.rejection_hash = fingerprint(&reason);
            self.acks.failed.push(FailedAttempt {
                position,
                failed_count: entry.failed_count,
                reason,
            });
        }
        self.back_off(now, number, position, count);
    }

    /// The attempt had no effect that is known of. After `max_attempts` of them the message is a dead letter.
    fn fail(&mut self, now: Timestamp, position: Position, reason: String, max_attempts: u32) {
        let entry = self.entries.get_mut(&position).expect("was in flight");
        entry.failed_count = entry.failed_count.saturating_add(1);
        entry.rejection_hash = 0;
        let (number, failed_count) = (entry.key, entry.failed_count);
        if failed_count >= max_attempts {
            return self.dead_letter(number, position, failed_count, reason);
        }
        self.acks.failed.push(FailedAttempt {
            position,
            failed_count,
            reason,
        });
        self.back_off(now, number, position, failed_count - 1);
    }

    /// Gives a message up that is not in its key's queue.
    pub(super) fn dead_letter(
        &mut self,
        number: KeyNumber,
        position: Position,
        failed_count: u32,
        reason: String,
    ) {
        // The key goes on when the dead letter is on disk. Else a crash could send this message after later ones.
        self.acks.dead.push(FailedAttempt {
            position,
            failed_count,
            reason,
        });
        self.entries.remove(&position);
        self.evict_after(number, position);
        self.keys.set_waiting(&mut self.topics, number, true);
        self.keys.start_dead_lettering(number, position);
    }

    fn back_off(&mut self, now: Timestamp, number: KeyNumber, position: Position, attempt: u32) {
        let key = self.keys.get_mut(number).expect("has a message in flight");
        key.queue.insert(position);
        self.enter_backoff(number, position, attempt);
        self.start_backoff_timers(now);
    }

    /// The key's first message waits for its next attempt.
    pub(super) fn enter_backoff(&mut self, number: KeyNumber, position: Position, attempt: u32) {
        self.evict_after(number, position);
        self.keys.set_waiting(&mut self.topics, number, true);
        self.keys.get_mut(number).expect("has a message").phase = KeyPhase::Backoff;
        self.entries.set_backing_off(&position, true);
        self.pending_backoffs.push((number, attempt));
    }

    /// While the consumer is away no wait begins. Otherwise all waits would be over when it is back, and the message
    /// that killed it would come together with the others again.
    fn start_backoff_timers(&mut self, now: Timestamp) {
        if self.streams.is_empty() {
            return;
        }
        let (first, longest) = (self.options.initial_backoff, self.options.max_backoff);
        for (number, attempt) in core::mem::take(&mut self.pending_backoffs) {
            let delay = self.random.backoff(attempt, first, longest);
            self.timers.set(RelayTimer::Key(number), now.plus_duration(delay));
        }
    }
}

/// The message may have taken effect. It can be requeued all the same: the inbox would recognise it.
pub(super) const NO_RESPONSE: &str = "the consumer's stream ended before there was an answer, so it is not known whether the message took \
                                     effect; if that happens again and again, the message may be what ends the consumer's process";

/// Passes if one stream has overtaken another. Stays if the outbox was restored from a backup, with older send ids.
const STALE: &str = "the consumer has seen a later sending of this key; if this stays, the outbox was restored from a backup, or a \
                     copy of it is running";

/// Tells reasons apart, so that each is written once (FNV-1a).
fn fingerprint(text: &str) -> u64 {
    text.bytes().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    })
}
