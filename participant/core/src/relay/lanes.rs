//! The messages in memory: grouped by key into lanes, passed to the sink in runs, and released with their results.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use bytes::Bytes;
use core::time::Duration;
use synod_proto::message::{Delivery, SendError, SendErrorKind};
use synod_proto::time::Timestamp;

use super::{
    Failure, Lane, MAX_INTERRUPTED_ATTEMPTS, MAX_READ_COUNT, NO_RESULT, NOT_SENT, QueuedMessage,
    ROUND_TIMEOUT, ReadAhead, Relay, Round, RowId, Run, RunId,
};

/// Runs are shortened to about this duration, because a run's progress is lost if it times out.
const TARGET_RUN_DURATION: Duration = Duration::from_secs(1);

impl Relay {
    /// Returns the next run for the sink. The driver reports its result with [`on_sent`](Self::on_sent).
    pub fn poll_run(&mut self, now: Timestamp) -> Option<(RunId, Vec<Delivery>)> {
        if self.round.unfinished_lanes == 0
            && matches!(self.read_ahead, ReadAhead::Done { .. })
            && let ReadAhead::Done { messages, is_full } =
                core::mem::replace(&mut self.read_ahead, ReadAhead::Off)
            && !self.has_failure()
        {
            self.start_round(now, messages, is_full, false);
        }
        if self.in_flight.len() >= self.options.max_concurrent_runs {
            return None;
        }
        let mut lane = self.waiting.pop_front()?;
        // A message that has failed is retried alone, in case it was blamed for a later one.
        let len = match lane.messages[0].failed_count {
            0 => lane.messages.len().min(self.max_run_len),
            _ => 1,
        };
        let mut content_bytes = 0;
        let take_content = |QueuedMessage { delivery, .. }: &mut QueuedMessage| {
            let rest = Delivery::new("", &*delivery.id, "").with_key(delivery.key.clone());
            content_bytes += delivery.byte_count() - rest.byte_count();
            core::mem::replace(delivery, rest.with_attempt(delivery.attempt))
        };
        let deliveries = lane.messages.range_mut(..len).map(take_content).collect();
        self.last_run.0 += 1;
        self.in_flight.insert(
            self.last_run,
            Run {
                lane,
                len,
                content_bytes,
                sent_at: now,
                reserve_at: now,
                is_reserved: false,
                is_handed_over: false,
            },
        );
        Some((self.last_run, deliveries))
    }

    /// Handles the sink's result for a run.
    ///
    /// # Panics
    /// If the run is not in flight.
    pub fn on_sent(&mut self, now: Timestamp, run: RunId, result: Result<(), SendError>) {
        let Run {
            mut lane,
            len,
            content_bytes,
            sent_at,
            is_reserved,
            ..
        } = self.in_flight.remove(&run).expect("the run is in flight");
        self.buffered_bytes -= content_bytes;
        self.unwritten = self.unwritten | lane.partition;
        if let Err(error) = &result
            && error.kind == SendErrorKind::Interrupted
        {
            if lane.is_probe {
                self.suspect = Some(lane.messages[0].clone());
            } else if is_reserved && error.delivered_count == 0 {
                self.end_reservation(&lane.messages[0]);
            }
        }
        self.adjust_run_len(len, now.duration_since(sent_at));
        let delivered_count = count_delivered(len, &result);
        if delivered_count > 0 {
            (self.failing_since, self.delivered_at) = (None, now);
            self.history.on_delivered(lane.messages[0].sequence);
        }
        for message in lane.messages.drain(..delivered_count) {
            self.release(&message);
            self.results.delivered.push(RowId {
                sequence: message.sequence,
                id: message.delivery.id,
            });
        }
        match result {
            Ok(()) if !lane.messages.is_empty() && self.assigned.contains(lane.partition) => {
                return self.waiting.push_back(lane);
            }
            Ok(()) => {}
            Err(error) => self.on_send_error(now, &lane.messages[0], error),
        }
        self.end_lane(&lane);
    }

    /// Returns the messages of a run that a result acknowledges, of whose content only the id and the key remain.
    ///
    /// # Panics
    /// Panics unless it is called before [`on_sent`](Self::on_sent).
    pub fn delivered_by(
        &self,
        run: RunId,
        result: &Result<(), SendError>,
    ) -> impl Iterator<Item = &QueuedMessage> {
        let run = &self.in_flight[&run];
        run.lane.messages.range(..count_delivered(run.len, result))
    }

    /// Returns the number of keys, and of messages without a key, that are in flight or waiting for the sink.
    #[must_use]
    pub fn lane_count(&self) -> usize {
        self.in_flight.len() + self.waiting.len()
    }

    /// Changes [`max_concurrent_runs`](super::RelayOptions::max_concurrent_runs).
    pub fn set_max_concurrent_runs(&mut self, count: usize) {
        self.options.max_concurrent_runs = count.max(1);
    }

    pub(super) fn start_round(
        &mut self,
        now: Timestamp,
        messages: Vec<QueuedMessage>,
        is_full: bool,
        is_probe: bool,
    ) {
        self.round = Round {
            number: self.round.number + 1,
            unfinished_lanes: 0,
            ends_at: now.plus_duration(ROUND_TIMEOUT),
        };
        if is_full && !is_probe {
            self.read_ahead = ReadAhead::Write;
        }
        for lane in group_by_key(messages, self.round.number, is_probe) {
            self.add_lane(now, lane);
        }
    }

    fn add_lane(&mut self, now: Timestamp, lane: Lane) {
        let head = &lane.messages[0];
        if head.failed_count >= self.options.max_attempts.max(MAX_INTERRUPTED_ATTEMPTS) {
            let failure = Failure {
                attempt_count: head.delivery.attempt.saturating_sub(1),
                failed_count: head.failed_count,
                reason: NO_RESULT.into(),
                retry_after: None,
                requeue_count: head.requeue_count,
            };
            return self.results.failed.push((head.row_id(), failure));
        }
        if self.postpone_for_turn(now, head) {
            return;
        }
        self.round.unfinished_lanes += 1;
        self.buffered_count += lane.messages.len();
        self.buffered_bytes += lane
            .messages
            .iter()
            .map(|message| message.delivery.byte_count())
            .sum::<usize>();
        self.await_completion(lane);
    }

    /// Lets the sink have a lane.
    pub(super) fn admit(&mut self, lane: Lane) {
        if lane.is_probe {
            self.record_no_result(&lane.messages[0]);
            self.probe = Some(lane);
        } else {
            self.waiting.push_back(lane);
        }
    }

    /// Drops the lane's remaining messages, which a later read returns again.
    pub(super) fn end_lane(&mut self, lane: &Lane) {
        lane.messages.iter().for_each(|message| self.release(message));
        if lane.round == self.round.number {
            self.round.unfinished_lanes -= 1;
        }
    }

    pub(super) fn drop_waiting(&mut self) {
        while let Some(lane) = self.waiting.pop_front() {
            self.drop_unsent(&lane);
        }
        for lane in self.completions.take_lanes() {
            self.end_lane(&lane);
        }
    }

    /// Withdraws the attempt that was recorded for a probe. Frequent handovers would otherwise turn a message that has never
    /// been sent into a dead letter.
    pub(super) fn drop_unsent(&mut self, lane: &Lane) {
        if lane.is_probe {
            let message = &lane.messages[0];
            self.replace_failure(
                message.row_id(),
                message.postponement(NOT_SENT.into(), Duration::ZERO),
            );
            self.unwritten = self.unwritten | lane.partition;
        }
        self.end_lane(lane);
    }

    pub(super) fn release(&mut self, message: &QueuedMessage) {
        self.buffered_count -= 1;
        self.buffered_bytes -= message.delivery.byte_count();
    }

    /// Records the state of a row that may have an unwritten one.
    pub(super) fn replace_failure(&mut self, row: RowId, failure: Failure) {
        self.results.failed.retain(|(other, _)| *other != row);
        self.results.failed.push((row, failure));
    }

    fn adjust_run_len(&mut self, len: usize, duration: Duration) {
        if duration > TARGET_RUN_DURATION {
            let fitting = len as u128 * TARGET_RUN_DURATION.as_micros() / duration.as_micros();
            self.max_run_len = usize::try_from(fitting).unwrap_or(len).max(1);
        } else if len >= self.max_run_len && duration < TARGET_RUN_DURATION / 2 {
            self.max_run_len = (2 * len).min(MAX_READ_COUNT);
        }
    }
}

/// An error must leave a message to which it applies, whatever a faulty sink reports.
fn count_delivered(run_len: usize, result: &Result<(), SendError>) -> usize {
    match result {
        Ok(()) => run_len,
        Err(error) => error.delivered_count.min(run_len - 1),
    }
}

/// Groups messages into lanes, which are ordered by their first message.
fn group_by_key(messages: Vec<QueuedMessage>, round: u64, is_probe: bool) -> Vec<Lane> {
    let mut lanes: Vec<Lane> = Vec::new();
    let mut indexes = BTreeMap::<Bytes, usize>::new();
    for message in messages {
        let index = match message.delivery.key.is_empty() {
            true => lanes.len(),
            false => *indexes.entry(message.delivery.key.clone()).or_insert(lanes.len()),
        };
        match lanes.get_mut(index) {
            Some(lane) => lane.messages.push_back(message),
            None => lanes.push(Lane {
                partition: message.partition,
                messages: [message].into(),
                round,
                is_probe,
            }),
        }
    }
    lanes
}
