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
mod lanes;
mod lease;
mod operations;
mod read_bound;
mod reservations;
mod sharing;
#[cfg(test)]
mod tests;
mod types;

use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;
use core::time::Duration;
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

const INITIAL_RUN_LEN: usize = 16;

/// The store does not announce commits, so the relay polls after any activity. The interval doubles up to the maximum,
/// and then the relay waits for [`Relay::on_ready`].
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(1);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(128);

/// Each unavailable run delays the next read by this much, so that a backlog is not retried at full speed.
const UNAVAILABLE_PAUSE: Duration = Duration::from_millis(1);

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
}
