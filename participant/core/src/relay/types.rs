//! The relay's options, inputs and outputs.

use super::Partitions;
use alloc::string::String;
use alloc::vec::Vec;
use bytes::Bytes;
use core::time::Duration;
use synod_proto::ids::{Gtid, Sequence};
use synod_proto::message::Delivery;

/// How long the messages of a process that has died stay [reserved](Failure::reservation).
pub const RESERVATION_TTL: Duration = Duration::from_secs(4);
/// Several renewals can fail before a reservation expires.
pub const RESERVATION_RENEWAL_INTERVAL: Duration = Duration::from_secs(1);

/// What happens to the later messages of a key that has a dead letter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DeadLetterPolicy {
    /// They wait until the dead letter is requeued or discarded, which preserves the key's order.
    #[default]
    HoldKey,
    /// They are delivered. A requeued dead letter then arrives after them.
    Skip,
}

/// The retry settings of one consumer.
#[derive(Clone, Debug)]
pub struct RelayOptions {
    /// Number of rejections after which a message is a dead letter.
    pub max_attempts: u32,
    pub policy: DeadLetterPolicy,
    /// The delay after a message's first failure. It doubles with each further one, and is jittered.
    pub initial_backoff: Duration,
    pub max_backoff: Duration,
    /// Maximum number of runs that the sink works on at once.
    pub max_concurrent_runs: usize,
    /// Whether another relay must wait for the runs in flight when it takes the lease. That suits a sink that calls the
    /// application's handlers. A remote destination may only be unreachable from this process, so waiting would not help.
    pub reserves_runs: bool,
    /// Whether the relays of several processes [share](super::plan_share) the queue while it is busy.
    pub is_shareable: bool,
    /// Whether a message waits until all branches of its global transaction have committed. A step's confirm does not, because
    /// an authorization could expire meanwhile.
    pub awaits_completion: bool,
}

impl Default for RelayOptions {
    fn default() -> Self {
        Self {
            // The last attempt comes after five to eleven minutes, so a single message outlasts a short outage of its
            // handler's dependency.
            max_attempts: 20,
            policy: DeadLetterPolicy::HoldKey,
            initial_backoff: Duration::from_millis(100),
            max_backoff: Duration::from_secs(60),
            max_concurrent_runs: 1024,
            reserves_runs: false,
            is_shareable: false,
            awaits_completion: true,
        }
    }
}

/// Identifies a row. The sequence number alone does not: a database that was failed over or restored reuses it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RowId {
    pub sequence: Sequence,
    /// The message id.
    pub id: String,
}

/// A message that is ready to be sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueuedMessage {
    pub sequence: Sequence,
    /// The same for all messages of a key. The store chooses the hash function.
    pub partition: Partitions,
    /// Its `attempt` is one more than the recorded [`Failure::attempt_count`].
    pub delivery: Delivery,
    /// The global transaction that published it, if any.
    pub gtid: Option<Gtid>,
    /// The recorded [`Failure::failed_count`].
    pub failed_count: u32,
    /// How often an operator has requeued the message.
    pub requeue_count: u32,
}

impl QueuedMessage {
    #[must_use]
    pub fn row_id(&self) -> RowId {
        RowId {
            sequence: self.sequence,
            id: self.delivery.id.clone(),
        }
    }

    /// Returns the state that delays the message without an attempt.
    pub(super) fn postponement(&self, reason: String, delay: Duration) -> Failure {
        Failure {
            attempt_count: self.delivery.attempt.saturating_sub(1),
            failed_count: self.failed_count,
            reason,
            retry_after: Some(delay),
            requeue_count: self.requeue_count,
        }
    }
}

/// Asks for the first messages of a queue that may be sent now, in sequence order, from one snapshot.
///
/// A row is *blocked* if it waits for a retry, or if it is a dead letter. A message may be sent if it is not scheduled
/// or blocked, and either has no key or follows no blocked row of its key. With [`DeadLetterPolicy::Skip`], a dead
/// letter does not hold back later rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadRequest {
    pub max_count: usize,
    pub policy: DeadLetterPolicy,
    /// Only messages in these partitions are returned.
    pub partitions: Partitions,
    /// Keys that are in flight. None is empty.
    pub excluded_keys: Vec<Bytes>,
    /// Rows that are in flight or delivered. They are left out, but later rows of their keys are not.
    pub excluded_rows: Vec<RowId>,
}

/// The delivery state of a message after a failed attempt. It replaces the previous state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// Number of attempts so far.
    pub attempt_count: u32,
    /// Number of those that count towards a dead letter.
    pub failed_count: u32,
    /// If it is empty, the row keeps its reason, so that a reservation does not hide why the previous attempt failed.
    pub reason: String,
    /// Delay before the next attempt, by the database's clock. `None` makes the message a dead letter.
    pub retry_after: Option<Duration>,
    /// The attempt's [`QueuedMessage::requeue_count`].
    pub requeue_count: u32,
}

impl Failure {
    /// Returns the state that keeps relays from sending a message for [`RESERVATION_TTL`], while its handler runs.
    #[must_use]
    pub fn reservation(attempt_count: u32, failed_count: u32, requeue_count: u32) -> Self {
        Self {
            attempt_count,
            failed_count,
            reason: String::new(),
            retry_after: Some(RESERVATION_TTL),
            requeue_count,
        }
    }
}

/// Results to be written to the queue. Writing them again is harmless.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RelayResults {
    /// Rows to delete.
    pub delivered: Vec<RowId>,
    /// At most one entry per row. An entry for a missing row or a dead letter is ignored, and so is one whose
    /// [`requeue_count`](Failure::requeue_count) differs from the row's: a late result must not undo a requeue.
    pub failed: Vec<(RowId, Failure)>,
}

impl RelayResults {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.delivered.is_empty() && self.failed.is_empty()
    }
}

/// Identifies a run while the sink works on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RunId(pub u64);

/// An operation that the driver performs for the relay. At most one is in progress at a time, concurrently with the
/// runs. After an error the driver calls `on_operation_failed`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Ask the sink whether it is reachable, then call `on_sink_ready`.
    CheckSink,
    /// Read from the queue, then call `on_read`.
    Read(ReadRequest),
    /// Write to the queue, then call `on_written`.
    Write(RelayResults),
}
