//! The relay of one queue, which holds the messages of one consumer and topic.
//!
//! The relay works in rounds. It reads the first messages that may be sent, passes them to the sink in runs of one key,
//! and writes the results. Rounds let the database and the sink work in batches. A key that is still in flight after
//! [`ROUND_TIMEOUT`] is excluded from the next read instead of awaited, so a slow key only occupies a run. During a
//! backlog, the relay reads the next round while the sink works, and sends it only if the current one has succeeded.
//!
//! **Order.** A message is sent only if every earlier message of its key was delivered or precedes it in its run. The
//! store evaluates this in one snapshot, and the relay keeps no position between reads (a store may keep a
//! [`ReadBound`], which changes no result). First occurrences are therefore in order even if two relays run at once, or
//! the database returns to an earlier state.
//!
//! **Messages that crash a process.** Such a message produces no result, and neither do the messages in flight with it.
//! At its start and after an interrupted run, the relay therefore sends a single message as a *probe*, and records a
//! failed attempt beforehand, which the result overwrites. It then doubles the size of each read, like TCP's slow
//! start. Only the message that causes the crashes keeps accumulating attempts. The backoff of an interrupted
//! probe starts again when the sink has recovered, so that other keys are sent before the next crash.
//!
//! **Yielding.** The cause of a failure may be local to the process, such as its network or its version. A relay that
//! [is failing](Relay::is_failing) therefore offers its lease, and continues until another one takes it.
//!
//! **Reservations.** The next holder of the lease would repeat a handler that is only slow, so a relay that
//! [reserves runs](RelayOptions::reserves_runs) keeps postponing them while its lease is offered or lost.
//!
//! **Partitions.** While a queue is [shared](plan_share), the relay reads only the partitions that it is assigned. Without any,
//! it has no lease. It reserves the runs of a partition that it hands over, so that the next relay need not wait for them.
//!
//! After every input, the driver calls [`poll_completion_query`](Relay::poll_completion_query) and
//! [`poll_run`](Relay::poll_run) until they return `None`, and then [`poll_operation`](Relay::poll_operation).

mod attempts;
mod completions;
mod read_bound;
mod reservations;
mod sharing;
#[cfg(test)]
mod tests;
mod types;

use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;
use bytes::Bytes;
use core::time::Duration;
use synod_proto::message::{Delivery, SendError, SendErrorKind};
use synod_proto::random::Random;
use synod_proto::time::Timestamp;

use attempts::{FailureHistory, Turn};
use completions::Completions;

pub use completions::{CompletionQuery, Incomplete, MAX_COMPLETION_DELAY};
pub use read_bound::{QueueSnapshot, ReadBound};
pub use sharing::{Load, LoadMeter, Partitions, QueueMember, RelayState, Share, plan_share};
pub use types::{
    DeadLetterPolicy, Failure, Operation, QueuedMessage, RESERVATION_RENEWAL_INTERVAL, RESERVATION_TTL,
    ReadRequest, RelayOptions, RelayResults, RowId, RunId,
};

/// Maximum number of messages in one read.
pub const MAX_READ_COUNT: usize = 1024;

/// Nothing more is read while this many messages, or [`MAX_BUFFERED_BYTES`], are in memory.
pub const MAX_BUFFERED_COUNT: usize = 3 * MAX_READ_COUNT;
/// See [`MAX_BUFFERED_COUNT`].
pub const MAX_BUFFERED_BYTES: usize = 24 << 20;

/// How long the relay waits for the runs of a read before it reads past them.
pub const ROUND_TIMEOUT: Duration = Duration::from_millis(250);

/// Number of attempts without a result after which a message is a dead letter, even if fewer attempts are configured.
/// A few can be caused by unrelated restarts.
pub const MAX_INTERRUPTED_ATTEMPTS: u32 = 20;

/// Runs are shortened to about this duration, because a run's progress is lost if it times out.
const TARGET_RUN_DURATION: Duration = Duration::from_secs(1);
const INITIAL_RUN_LEN: usize = 16;

/// The store does not announce commits, so the relay polls after any activity. The interval doubles up to the maximum,
/// and then the relay waits for [`Relay::on_ready`].
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(1);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(128);

/// A round costs several round trips and two commits, whatever its size. While messages arrive faster than they are sent
/// one by one, the relay therefore lets the next round fill up.
const LINGER_PER_MESSAGE: Duration = Duration::from_millis(1);
const MAX_LINGER: Duration = Duration::from_millis(40);

/// Limits the pause after a slow read. A read also seems slow if the process or the database was paused.
const MAX_READ_PAUSE: Duration = Duration::from_secs(5);

/// A read past the keys in flight steps over their whole backlog. If that takes this long, the next such read waits
/// [`READ_PAST_PAUSE_FACTOR`] times as long, so that one busy key does not keep the database scanning.
const SLOW_READ_PAST: Duration = Duration::from_millis(10);
const READ_PAST_PAUSE_FACTOR: u32 = 8;

/// The backoff after a failed [`Operation`].
const INITIAL_OPERATION_BACKOFF: Duration = Duration::from_millis(50);
const MAX_OPERATION_BACKOFF: Duration = Duration::from_secs(2);

/// Each unavailable run delays the next read by this much, so that a backlog is not retried at full speed.
const UNAVAILABLE_PAUSE: Duration = Duration::from_millis(1);

/// A relay offers its lease after this long with failures and without a delivery.
const YIELD_AFTER: Duration = Duration::from_secs(2);

/// The same with runs in flight and without a delivery. It is longer, because the next holder repeats calls that may only be
/// slow.
const YIELD_AFTER_SILENCE: Duration = Duration::from_secs(10);

/// It also does so, for [`YIELD_PERIOD`], when one message is unavailable at this attempt or a later one. Another version
/// of the service may be able to deliver it.
const YIELD_ATTEMPT: u32 = 4;
/// Covers the holder's next renewal, and the other processes' next claim.
const YIELD_PERIOD: Duration = Duration::from_secs(4);

/// A relay that has yielded waits this long before it checks the sink and competes again, so that the others get their turns.
const YIELD_PAUSE: Duration = Duration::from_secs(10);

/// The reason that is recorded before a probe.
pub const NO_RESULT: &str = "the attempt has no result, so the message may have taken effect; if this repeats, the \
                             message may be crashing the process that handles it";

/// The reason that replaces [`NO_RESULT`] if the probe is not sent after all.
pub const NOT_SENT: &str = "the attempt was postponed before it began";

/// The relay of one queue. See the [module documentation](self).
#[derive(Clone, Debug)]
pub struct Relay {
    options: RelayOptions,
    random: Random,

    completions: Completions,
    waiting: VecDeque<Lane>,
    in_flight: BTreeMap<RunId, Run>,
    /// A probe whose attempt is being recorded.
    probe: Option<Lane>,
    /// An interrupted probe, until the sink has recovered.
    suspect: Option<QueuedMessage>,
    last_run: RunId,
    buffered_count: usize,
    buffered_bytes: usize,
    /// Results that have not been handed to the driver yet.
    results: RelayResults,
    /// The partitions of those results, and of the results that are being written.
    unwritten: Partitions,
    writing: Partitions,

    operation: Option<ActiveOperation>,
    /// Number of consecutive failed operations, and the end of their backoff.
    failure_count: u32,
    retry_at: Timestamp,
    needs_check: bool,

    assigned: Partitions,
    /// The first failure since the last delivery.
    failing_since: Option<Timestamp>,
    delivered_at: Timestamp,
    yield_until: Timestamp,
    history: FailureHistory,
    /// The planned or the latest turn of other instances.
    turn: Option<Turn>,
    /// When to check the sink while the relay is failing and has no lease.
    recheck_at: Timestamp,

    /// Size of the next read. A read of one message is a probe.
    window: usize,
    max_run_len: usize,
    round: Round,
    read_ahead: ReadAhead,
    /// When to read next; `None` while the queue is idle.
    read_at: Option<Timestamp>,
    /// Limits the rate of reads, whatever `read_at` says.
    earliest_read_at: Timestamp,
    /// Limits it further while runs are in flight.
    earliest_read_past_at: Timestamp,
    poll_interval: Duration,
}

/// The undelivered messages of one key from one read, or a single message without a key.
#[derive(Clone, Debug)]
struct Lane {
    messages: VecDeque<QueuedMessage>,
    partition: Partitions,
    round: u64,
    is_probe: bool,
}

/// A lane whose first `len` messages are in flight. The sink has their content, since a failed message is read again.
#[derive(Clone, Debug)]
struct Run {
    lane: Lane,
    len: usize,
    /// The size of that content.
    content_bytes: usize,
    sent_at: Timestamp,
    /// When its reservation is to be written or renewed, if it needs one.
    reserve_at: Timestamp,
    /// Whether a reservation may have been written.
    is_reserved: bool,
    /// A healthy relay has handed its partition over.
    is_handed_over: bool,
}

/// The latest read.
#[derive(Clone, Debug, Default)]
struct Round {
    number: u64,
    unfinished_lanes: usize,
    ends_at: Timestamp,
}

/// The steps that overlap with a round whose read was full. Any other operation cancels them.
#[derive(Clone, Debug)]
enum ReadAhead {
    Off,
    /// Write the previous round's results.
    Write,
    Read,
    Reading,
    /// These messages may be sent once the whole round is delivered.
    Done {
        messages: Vec<QueuedMessage>,
        is_full: bool,
    },
}

#[derive(Clone, Debug)]
enum ActiveOperation {
    CheckSink {
        started_at: Timestamp,
    },
    Read {
        started_at: Timestamp,
        max_count: usize,
        partitions: Partitions,
    },
    Write(RelayResults),
    Reserve(Vec<RunId>),
}

impl Relay {
    /// Creates a relay that has the lease.
    #[must_use]
    pub fn new(now: Timestamp, options: RelayOptions, seed: u64) -> Self {
        Self {
            options,
            random: Random::new(seed),
            completions: Completions::default(),
            waiting: VecDeque::new(),
            in_flight: BTreeMap::new(),
            probe: None,
            suspect: None,
            last_run: RunId(0),
            buffered_count: 0,
            buffered_bytes: 0,
            results: RelayResults::default(),
            unwritten: Partitions::NONE,
            writing: Partitions::NONE,
            operation: None,
            failure_count: 0,
            retry_at: now,
            needs_check: true,
            assigned: Partitions::ALL,
            failing_since: None,
            delivered_at: now,
            yield_until: now,
            history: FailureHistory::default(),
            turn: None,
            recheck_at: now,
            window: 1,
            max_run_len: INITIAL_RUN_LEN,
            round: Round::default(),
            read_ahead: ReadAhead::Off,
            read_at: Some(now),
            earliest_read_at: now,
            earliest_read_past_at: now,
            poll_interval: MIN_POLL_INTERVAL,
        }
    }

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

    fn has_lease(&self) -> bool {
        !self.assigned.is_empty()
    }

    /// Returns the partitions in which another relay could now repeat one of this relay's messages.
    #[must_use]
    pub fn partitions_in_use(&self) -> Partitions {
        let runs = self.in_flight.values();
        let unreserved = runs.filter(|run| !run.has_confirmed_reservation());
        let sets = unreserved.map(|run| run.lane.partition);
        // An interrupted run leaves no result.
        let unwritten = (!self.results.is_empty()).then_some(self.unwritten);
        sets.chain(unwritten)
            .chain([self.assigned, self.writing])
            .collect()
    }

    /// Returns the number of keys, and of messages without a key, that are in flight or waiting for the sink.
    #[must_use]
    pub fn lane_count(&self) -> usize {
        self.in_flight.len() + self.waiting.len()
    }

    /// Changes [`RelayOptions::max_concurrent_runs`].
    pub fn set_max_concurrent_runs(&mut self, count: usize) {
        self.options.max_concurrent_runs = count.max(1);
    }

    /// Returns whether no message is in memory and no result is unwritten.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        let is_writing = matches!(self.operation, Some(ActiveOperation::Write(_)));
        self.buffered_count == 0 && self.results.is_empty() && !is_writing
    }

    /// Returns whether the relay should offer its lease to other processes.
    #[must_use]
    pub fn is_failing(&self, now: Timestamp) -> bool {
        let is_others_turn = self.turn.is_some_and(|turn| turn.period().contains(&now));
        is_others_turn || now < self.yield_until || self.failing_at().is_some_and(|at| at <= now)
    }

    /// Returns when the relay will have failed or waited for too long, unless it delivers a message first.
    fn failing_at(&self) -> Option<Timestamp> {
        let checking_since = match self.operation {
            Some(ActiveOperation::CheckSink { started_at }) => Some(started_at),
            _ => None,
        };
        let since = self.failing_since.or(checking_since);
        let waiting_since = self
            .in_flight
            .values()
            .next()
            .map(|run| run.sent_at.max(self.delivered_at));
        let after_failures = since.map(|since| since.plus_duration(YIELD_AFTER));
        let after_silence = waiting_since.map(|since| since.plus_duration(YIELD_AFTER_SILENCE));
        after_failures.into_iter().chain(after_silence).min()
    }

    /// The process has acquired or lost the queue's lease, or some of its partitions. The relay finishes the runs in flight,
    /// since a slow call that was cancelled at each change of the lease would never complete.
    pub fn on_assigned(&mut self, now: Timestamp, assigned: Partitions) {
        if core::mem::replace(&mut self.assigned, assigned) == assigned {
            return;
        }
        if let Some(turn) = &mut self.turn {
            turn.on_reassigned(now);
        }
        self.completions.forget_rows();
        let is_handover = self.options.is_shareable && !self.is_failing(now);
        for run in self.in_flight.values_mut() {
            run.is_handed_over = is_handover && !assigned.contains(run.lane.partition);
        }
        if let Some(probe) = self.probe.take_if(|probe| !assigned.contains(probe.partition)) {
            self.drop_unsent(&probe);
        }
        // A message may have crashed the previous holder, so the relay starts with a probe.
        (self.needs_check, self.window, self.suspect) = (true, 1, None);
        self.read_ahead = ReadAhead::Off;
        self.recheck_at = now.plus_duration(YIELD_PAUSE);
        self.drop_waiting();
        self.read_by(now);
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

    fn is_ahead_step_due(&self) -> bool {
        matches!(self.read_ahead, ReadAhead::Write | ReadAhead::Read)
            && !self.has_failure()
            && self.has_capacity()
    }

    /// Returns whether a run has failed and the store does not reflect that yet.
    fn has_failure(&self) -> bool {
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

    fn read_by(&mut self, at: Timestamp) {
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

    fn pause_reads(&mut self, now: Timestamp, pause: Duration) {
        self.earliest_read_at = self.earliest_read_at.max(now).plus_duration(pause);
    }

    fn start_round(&mut self, now: Timestamp, messages: Vec<QueuedMessage>, is_full: bool, is_probe: bool) {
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
    fn admit(&mut self, lane: Lane) {
        if lane.is_probe {
            self.record_no_result(&lane.messages[0]);
            self.probe = Some(lane);
        } else {
            self.waiting.push_back(lane);
        }
    }

    /// Drops the lane's remaining messages, which a later read returns again.
    fn end_lane(&mut self, lane: &Lane) {
        lane.messages.iter().for_each(|message| self.release(message));
        if lane.round == self.round.number {
            self.round.unfinished_lanes -= 1;
        }
    }

    fn drop_waiting(&mut self) {
        while let Some(lane) = self.waiting.pop_front() {
            self.drop_unsent(&lane);
        }
        for lane in self.completions.take_lanes() {
            self.end_lane(&lane);
        }
    }

    /// Withdraws the attempt that was recorded for a probe. Frequent handovers would otherwise turn a message that has never
    /// been sent into a dead letter.
    fn drop_unsent(&mut self, lane: &Lane) {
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

    fn release(&mut self, message: &QueuedMessage) {
        self.buffered_count -= 1;
        self.buffered_bytes -= message.delivery.byte_count();
    }

    /// Records the state of a row that may have an unwritten one.
    fn replace_failure(&mut self, row: RowId, failure: Failure) {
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
