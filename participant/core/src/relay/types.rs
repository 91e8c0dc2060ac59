//! The relay's inputs and outputs, its options and its limits.

use alloc::string::String;
use alloc::vec::Vec;
use bytes::Bytes;
use core::time::Duration;
use synod_proto::ids::{Position, ResourceId, SendId};

/// The most messages of one key that wait in memory. The key's other messages are read when these are settled, so that
/// one long key leaves room for other keys.
pub const MAX_QUEUED_PER_KEY: usize = 8;

/// The most messages in memory that are in flight or wait for a turn: some 3 MiB with the longest keys, without bodies.
pub const MAX_WINDOW_SIZE: usize = 4096;

/// The most of them that are of one topic: a topic that is slow or hangs leaves room for others.
pub const MAX_TOPIC_WINDOW_SIZE: usize = MAX_WINDOW_SIZE / 4;

/// The most keys of one topic that may wait for their next attempt or for an operator. Above that no new keys of the
/// topic are read, while other topics go on. This bounds the memory to some 12 MiB with the longest keys.
pub const MAX_WAITING_KEYS: usize = 16 << 10;

/// All topics together may have this many times [`MAX_WAITING_KEYS`] waiting keys. Above that each has an equal part.
pub const TOTAL_WAITING_KEYS_FACTOR: usize = 4;

/// After this many reads for single keys the cursor reads on, so that long queues do not hold up new messages.
pub(super) const MAX_KEY_READS: usize = 16;

/// The most messages, and the most bytes of bodies, that one stream has in flight.
pub const MAX_STREAM_MESSAGES: usize = 256;
/// See [`MAX_STREAM_MESSAGES`].
pub const MAX_STREAM_BYTES: usize = 4 << 20;

/// The most messages of one topic in flight, for each open stream: a topic that hangs leaves room for others.
pub const MAX_TOPIC_IN_FLIGHT: usize = MAX_STREAM_MESSAGES / 4 * 3;
/// See [`MAX_TOPIC_IN_FLIGHT`].
pub const MAX_TOPIC_IN_FLIGHT_BYTES: usize = MAX_STREAM_BYTES / 4 * 3;

/// The most rows that one read asks for.
pub const MAX_ROWS_PER_READ: usize = 512;

/// The most results in one settlement.
pub const MAX_ACK_BATCH_SIZE: usize = 1024;

/// Nothing more is sent while this many results wait to be written. With a slow store that bounds memory to a few MiB.
pub const MAX_UNWRITTEN_ACKS: usize = 4 * MAX_ACK_BATCH_SIZE;

/// A message that has failed or was rejected this many times is shown to operators. With the default waits that takes
/// some seconds, so that a consumer that is full for a moment is not shown.
pub const FAILING_THRESHOLD: u32 = 5;

/// A missing answer makes a message a dead letter only after at least this many failed attempts, even if fewer are
/// configured: the reason may have been a restart of the consumer, or a broken connection.
pub const MAX_UNACKED_ATTEMPTS: u32 = 20;

/// The inbox is told a new watermark after this many messages, or after [`WATERMARK_DELAY`].
pub const WATERMARK_COUNT: u64 = 256;
/// See [`WATERMARK_COUNT`].
pub const WATERMARK_DELAY: Duration = Duration::from_secs(1);

const _: () = assert!(MAX_ROWS_PER_READ + MAX_QUEUED_PER_KEY < MAX_WINDOW_SIZE);
const _: () = assert!(MAX_STREAM_MESSAGES <= MAX_WINDOW_SIZE);
const _: () = assert!(
    synod_proto::limits::MAX_MESSAGE_BODY_BYTES + synod_proto::limits::MAX_HEADER_BYTES
        <= MAX_TOPIC_IN_FLIGHT_BYTES,
    "the largest message fits into an empty stream"
);

/// What happens to the later messages of a key that has a dead letter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DeadLetterPolicy {
    /// They wait until the dead letter is requeued or discarded: the key's order is kept.
    #[default]
    HoldKey,
    /// They go on without the dead letter. If that is requeued, it comes after them.
    Skip,
}

/// How one consumer is served.
#[derive(Clone, Debug)]
pub struct RelayOptions {
    /// After this many failed attempts, unanswered ones included, a message whose handler fails is a dead letter. For a
    /// message without an answer see [`MAX_UNACKED_ATTEMPTS`].
    pub max_attempts: u32,
    /// What a dead letter does to its key.
    pub policy: DeadLetterPolicy,
    /// The wait after the first failed attempt; doubled with each further one, and jittered.
    pub initial_backoff: Duration,
    pub max_backoff: Duration,
    /// A stream with messages in flight and no answer for this long is closed.
    pub response_timeout: Duration,
    /// See [`MAX_WAITING_KEYS`]; at least 1.
    pub max_waiting_keys: usize,
    /// See [`MAX_TOPIC_WINDOW_SIZE`]; at least 1.
    pub max_topic_window_size: usize,
}

impl Default for RelayOptions {
    fn default() -> Self {
        Self {
            // With these waits the last attempt comes after five to eleven minutes: a restart, or a short outage of
            // what a handler calls, makes no dead letters.
            max_attempts: 20,
            policy: DeadLetterPolicy::HoldKey,
            initial_backoff: Duration::from_millis(100),
            max_backoff: Duration::from_secs(60),
            response_timeout: Duration::from_secs(45),
            max_waiting_keys: MAX_WAITING_KEYS,
            max_topic_window_size: MAX_TOPIC_WINDOW_SIZE,
        }
    }
}

impl RelayOptions {
    /// After this many failed attempts a message that gets no answer is a dead letter.
    pub(super) fn max_unacked_attempts(&self) -> u32 {
        self.max_attempts.max(MAX_UNACKED_ATTEMPTS)
    }
}

/// One stream to the consumer. Never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RelayStream(pub u64);

/// A visible message that is not settled for this consumer, as the store has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutboxRow {
    pub position: Position,
    pub topic: Bytes,
    /// Its topic and key, as one name. Messages with the same name are delivered in order.
    pub key: Bytes,
    /// Its size on the link, in bytes.
    pub byte_count: usize,
    /// How many attempts have failed or got no answer, as far as was recorded.
    pub failed_count: u32,
    pub is_dead: bool,
}

/// What to read from the store next: committed rows in the order of their positions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadRequest {
    pub filter: RowFilter,
    /// The last position that was read before.
    pub after: Position,
    pub limit: usize,
}

/// Which unsettled messages are read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RowFilter {
    All,
    Topic(Bytes),
    Key(Bytes),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowPage {
    /// The rows, in the order of their positions. Settled messages are not among them.
    pub rows: Vec<OutboxRow>,
    /// Every row up to here was looked at, whether or not it is among `rows`.
    pub up_to: Position,
    /// There was nothing after `up_to`.
    pub is_end: bool,
}

/// An attempt that failed or got no answer, or that the consumer did not make.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailedAttempt {
    pub position: Position,
    /// How many attempts have failed by now. One that was not made does not count.
    pub failed_count: u32,
    /// Why the last one failed, or was not made.
    pub reason: String,
}

/// What is to be written to the store, in one local transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AckBatch {
    /// Acknowledged by the consumer: delivered.
    pub delivered: Vec<Position>,
    /// Failed or not made, to be tried again.
    pub failed: Vec<FailedAttempt>,
    /// Failed for the last time.
    pub dead: Vec<FailedAttempt>,
    /// The inbox has confirmed the watermark with this position.
    pub acked_watermark: Option<Position>,
    /// The consumer's database, which was not known before.
    pub resource: Option<ResourceId>,
}

impl AckBatch {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.count() == 0 && self.acked_watermark.is_none() && self.resource.is_none()
    }

    pub(super) fn count(&self) -> usize {
        self.delivered.len() + self.failed.len() + self.dead.len()
    }
}

/// A message to be sent now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SendCommand {
    pub stream: RelayStream,
    pub position: Position,
    pub send_id: SendId,
    /// Counts the deliveries of this message, from 1. Of those by earlier relays only failed ones count.
    pub attempt: u32,
    /// How many attempts have failed if this one gets no answer. The store must have this number before the message
    /// goes out, since the message may end the process that sends it. `None` if the message was stored since that
    /// process began.
    pub written_ahead: Option<u32>,
    /// The last message of its key that was acknowledged.
    pub previous: Option<Position>,
}

/// Why an input changed nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RelayIgnoreReason {
    /// The stream has ended, or never existed.
    UnknownStream,
    /// The message is not in flight there, or with another send id: a late answer.
    NotInFlight,
}
