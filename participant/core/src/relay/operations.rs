//! When the relay reads, writes results and checks the sink. One such operation is in progress at a time.

use alloc::vec::Vec;
use core::time::Duration;
use synod_proto::time::Timestamp;

use super::{
    ActiveOperation, Lane, MAX_BUFFERED_BYTES, MAX_BUFFERED_COUNT, MAX_POLL_INTERVAL, MAX_READ_COUNT,
    MIN_POLL_INTERVAL, Operation, Partitions, QueuedMessage, ReadAhead, ReadRequest, Relay, YIELD_PAUSE,
};

/// A round costs several round trips and two commits, whatever its size. While messages arrive faster than they are sent
/// one by one, the relay therefore lets the next round fill up.
const LINGER_PER_MESSAGE: Duration = Duration::from_millis(1);
const MAX_LINGER: Duration = Duration::from_millis(40);

/// Limits the pause after a slow read. A read also seems slow if the process or the database was paused.
pub(super) const MAX_READ_PAUSE: Duration = Duration::from_secs(5);

/// A read past the keys in flight steps over their whole backlog. If that takes this long, the next such read waits
/// [`READ_PAST_PAUSE_FACTOR`] times as long, so that one busy key does not keep the database scanning.
const SLOW_READ_PAST: Duration = Duration::from_millis(10);
const READ_PAST_PAUSE_FACTOR: u32 = 8;

/// The backoff after a failed [`Operation`].
const INITIAL_OPERATION_BACKOFF: Duration = Duration::from_millis(50);
pub(super) const MAX_OPERATION_BACKOFF: Duration = Duration::from_secs(2);

impl Relay {
    /// Returns the next operation, if one is due.
    pub fn poll_operation(&mut self, now: Timestamp) -> Option<Operation> {
        self.next_timeout().filter(|at| *at <= now)?;
        if self.next_reservation_at().is_some_and(|at| at <= now) {
            return Some(self.reserve(now));
        }
        self.read_ahead = match self.read_ahead {
            _ if !self.is_ahead_step_due() => ReadAhead::Off,
            ReadAhead::Write if !self.results.is_empty() => ReadAhead::Read,
            _ => ReadAhead::Reading,
        };
        let (active, operation) =
            if !self.results.is_empty() && !matches!(self.read_ahead, ReadAhead::Reading) {
                let results = core::mem::take(&mut self.results);
                self.writing = self.writing | core::mem::take(&mut self.unwritten);
                (ActiveOperation::Write(results.clone()), Operation::Write(results))
            } else if core::mem::take(&mut self.needs_check) || !self.has_lease() {
                self.recheck_at = now.plus_duration(YIELD_PAUSE);
                (
                    ActiveOperation::CheckSink { started_at: now },
                    Operation::CheckSink,
                )
            } else {
                self.read_at = None;
                let active = ActiveOperation::Read {
                    started_at: now,
                    max_count: self.window,
                    partitions: self.assigned,
                };
                (active, Operation::Read(self.read_request()))
            };
        self.operation = Some(active);
        Some(operation)
    }

    /// Returns when [`poll_operation`](Self::poll_operation) will return an operation, unless an input comes first.
    #[must_use]
    pub fn next_timeout(&self) -> Option<Timestamp> {
        if self.operation.is_some() {
            return None;
        }
        self.next_round_step_at()
            .into_iter()
            .chain(self.next_reservation_at())
            .min()
    }

    /// Returns when to read, to write results, or to check the sink.
    fn next_round_step_at(&self) -> Option<Timestamp> {
        let mut at = self.retry_at;
        if !self.has_lease() {
            let check_at = self
                .failing_since
                .filter(|_| self.is_drained())
                .map(|_| at.max(self.recheck_at));
            return (!self.results.is_empty()).then_some(at).or(check_at);
        }
        if self.is_ahead_step_due() {
            return Some(at);
        }
        if self.round.unfinished_lanes > 0 && self.probe.is_none() {
            at = at.max(self.round.ends_at);
        }
        // Results are written before the next read, which would otherwise return their messages again.
        if !self.results.is_empty() || self.needs_check {
            return Some(at);
        }
        let read_at = self
            .read_at
            .filter(|_| self.waiting.is_empty() && self.has_capacity())?;
        if !self.in_flight.is_empty() {
            at = at.max(self.earliest_read_past_at);
        }
        Some(at.max(read_at).max(self.earliest_read_at))
    }

    /// A transaction has published to the queue, and may commit soon.
    pub fn on_published(&mut self, now: Timestamp) {
        self.poll_interval = MIN_POLL_INTERVAL;
        self.read_by(now.plus_duration(MIN_POLL_INTERVAL));
    }

    /// The store has a message that may be ready. The driver checks for this periodically.
    pub fn on_ready(&mut self, now: Timestamp) {
        self.read_by(now);
    }

    /// Completes [`Operation::CheckSink`].
    pub fn on_sink_ready(&mut self) {
        self.end_operation();
        if !self.has_lease() {
            (self.failing_since, self.suspect) = (None, None);
        } else if let Some(suspect) = self.suspect.take() {
            self.record_no_result(&suspect);
        }
    }

    /// Completes [`Operation::Read`].
    ///
    /// # Panics
    /// If no read is in progress.
    pub fn on_read(&mut self, now: Timestamp, messages: Vec<QueuedMessage>) {
        let ActiveOperation::Read {
            started_at,
            max_count,
            partitions,
        } = self.end_operation()
        else {
            panic!("no read is in progress");
        };
        if self.window < max_count || partitions != self.assigned {
            // After a run was interrupted during the read, the next message must be a probe.
            self.read_ahead = ReadAhead::Off;
            return self.read_by(now);
        }
        self.window = (self.window * 2).min(MAX_READ_COUNT);
        let is_full = messages.len() == max_count;
        if matches!(self.read_ahead, ReadAhead::Reading) {
            self.read_ahead = ReadAhead::Done { messages, is_full };
            return self.read_by(now);
        }
        if !is_full {
            self.pause_after_partial_read(now, now.duration_since(started_at), messages.len());
        }
        if messages.is_empty() {
            self.poll_interval = self.poll_interval.saturating_mul(2);
            if self.poll_interval <= MAX_POLL_INTERVAL {
                self.read_by(now.plus_duration(self.poll_interval));
            }
            return;
        }
        self.read_by(now);
        self.start_round(now, messages, is_full, max_count == 1);
    }

    /// Completes [`Operation::Write`].
    pub fn on_written(&mut self, now: Timestamp) {
        if let ActiveOperation::Reserve(reserved) = self.end_operation() {
            return self.on_reserved(now, &reserved);
        }
        self.writing = Partitions::NONE;
        // A probe may have been admitted during the write.
        let is_recorded = |probe: &mut Lane| {
            let mut unwritten = self.results.failed.iter();
            !unwritten.any(|(row, _)| row.sequence == probe.messages[0].sequence)
        };
        self.waiting.extend(self.probe.take_if(is_recorded));
        self.poll_interval = MIN_POLL_INTERVAL;
        self.read_by(now);
    }

    /// The operation in progress has failed, and is retried after a backoff. A write may have taken effect.
    ///
    /// # Panics
    /// If no operation is in progress.
    pub fn on_operation_failed(&mut self, now: Timestamp) {
        self.read_ahead = ReadAhead::Off;
        match self.operation.take().expect("an operation is in progress") {
            ActiveOperation::CheckSink { started_at } => {
                self.needs_check = true;
                self.failing_since.get_or_insert(started_at);
            }
            ActiveOperation::Read { .. } => self.read_by(now),
            // It is still due.
            ActiveOperation::Reserve(_) => {}
            ActiveOperation::Write(unwritten) => {
                self.results.delivered.extend(unwritten.delivered);
                for (row, failure) in unwritten.failed {
                    let is_superseded = self.results.failed.iter().any(|(newer, _)| *newer == row);
                    if !is_superseded {
                        self.results.failed.push((row, failure));
                    }
                }
            }
        }
        let backoff = self.random.backoff(
            self.failure_count,
            INITIAL_OPERATION_BACKOFF,
            MAX_OPERATION_BACKOFF,
        );
        self.retry_at = now.plus_duration(backoff);
        self.failing_since.get_or_insert(now);
        self.failure_count = self.failure_count.saturating_add(1);
    }

    fn end_operation(&mut self) -> ActiveOperation {
        self.failure_count = 0;
        self.operation.take().expect("an operation is in progress")
    }

    pub(super) fn is_ahead_step_due(&self) -> bool {
        matches!(self.read_ahead, ReadAhead::Write | ReadAhead::Read)
            && !self.has_failure()
            && self.has_capacity()
    }

    /// Returns whether a run has failed and the store does not reflect that yet.
    pub(super) fn has_failure(&self) -> bool {
        self.needs_check || !self.results.failed.is_empty()
    }

    fn has_capacity(&self) -> bool {
        self.buffered_count < MAX_BUFFERED_COUNT && self.buffered_bytes < MAX_BUFFERED_BYTES
    }

    fn read_request(&self) -> ReadRequest {
        let mut request = ReadRequest {
            max_count: self.window,
            policy: self.options.policy,
            partitions: self.assigned,
            excluded_keys: Vec::new(),
            excluded_rows: self.results.delivered.clone(),
        };
        let is_ahead = matches!(self.read_ahead, ReadAhead::Reading);
        let unsent = self.waiting.iter().chain(self.completions.lanes());
        let in_flight = self.in_flight.values().map(|run| &run.lane);
        for lane in in_flight.chain(unsent).chain(&self.probe) {
            let key = &lane.messages[0].delivery.key;
            if key.is_empty() || (is_ahead && lane.round == self.round.number) {
                request
                    .excluded_rows
                    .extend(lane.messages.iter().map(QueuedMessage::row_id));
            } else {
                request.excluded_keys.push(key.clone());
            }
        }
        request
    }

    pub(super) fn read_by(&mut self, at: Timestamp) {
        self.read_at = Some(self.read_at.map_or(at, |planned| planned.min(at)));
    }

    fn pause_after_partial_read(&mut self, now: Timestamp, duration: Duration, message_count: usize) {
        let others = u32::try_from(message_count.saturating_sub(1)).unwrap_or(u32::MAX);
        let linger = LINGER_PER_MESSAGE.saturating_mul(others).min(MAX_LINGER);
        if duration >= SLOW_READ_PAST && !self.in_flight.is_empty() {
            let pause = duration
                .saturating_mul(READ_PAST_PAUSE_FACTOR)
                .min(MAX_READ_PAUSE);
            self.earliest_read_past_at = now.plus_duration(pause);
            return self.pause_reads(now, linger);
        }
        // A read is slow if it steps over many blocked or deleted rows. Spend at most half the time on that.
        self.pause_reads(now, duration.clamp(linger, MAX_READ_PAUSE));
    }

    pub(super) fn pause_reads(&mut self, now: Timestamp, pause: Duration) {
        self.earliest_read_at = self.earliest_read_at.max(now).plus_duration(pause);
    }
}
