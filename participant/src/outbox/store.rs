//! The storage contract of the outbox.
//!
//! A *queue* holds the undelivered messages of one consumer and topic, one row each. A row is inserted by its publisher
//! and deleted once it is delivered. An inbox parks messages from a broker in queues of the same table.
//!
//! # Contract
//! 1. A row gets its sequence number while its publisher holds the lock on its topic and key, which lasts until the
//!    transaction ends, even if it is in doubt. Within a key, sequence order is therefore commit order. Across keys it
//!    is not, so a reader may remember a position only as a
//!    [`ReadBound`](synod_participant_core::relay::ReadBound).
//! 2. A failover or a restore can reuse sequence numbers, so every write identifies its rows by [`RowId`].
//! 3. Every method is idempotent, because a call that fails may have taken effect and is repeated.
//! 4. No method waits for an open or in-doubt publisher, or holds a lock while it waits for its own process, which may
//!    be paused.
//! 5. Times are taken from the database's clock.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use synod_participant_core::step::{Intent, Phase};
use synod_proto::history::{MessagePurpose, PublishedMessage, step_of_topic};
use synod_proto::ids::{Gtid, MessageId, ResourceId, Sequence, UnixMillis};
use synod_proto::message::SOURCE_PREFIX;

pub use synod_participant_core::relay::{
    Failure, Partitions, QueueMember, QueuedMessage, ReadRequest, RelayResults, RowId,
};

pub use synod_participant_core::risk::INBOX_PREFIX;

pub use super::hints::Hints;
pub use super::poller::PollerSlot;
pub use super::sink::KafkaInspection;
pub use crate::risk::{Acceptance, AcceptanceTable, Acceptances, Finding};

use self::sealed::Sealed;
use super::{DeadLetterPolicy, Delivery, Message, PublishError};
use crate::resource::{Connection, CoordinatorLink, Gate, ResourceError, ResourceManager, TaskLease};

/// The consumer of the confirms and cancels of steps.
pub const STEPS_CONSUMER: &str = synod_proto::history::STEPS_CONSUMER;

/// Size of the bodies at which a read stops early, in bytes.
pub const MAX_READ_BYTES: usize = 8 << 20;

/// Maximum number of [open tries](OutboxTables::open_tries) that are listed.
pub const MAX_OPEN_TRIES: usize = 1000;

/// Returns the [`Delivery::source`] of the messages published in a database.
#[must_use]
pub fn source_of(resource: ResourceId) -> String {
    format!("{SOURCE_PREFIX}{resource}")
}

pub(crate) mod sealed {
    pub trait Sealed {}
}

/// A database that can hold an [`Outbox`](super::Outbox). Use it as a bound in code that works with any of them.
///
/// This trait is sealed: only the [built-in databases](crate::stores) implement it, and its members are not part of the
/// public API.
pub trait OutboxStore: ResourceManager + Clone + Sealed {
    /// Returns the outbox's tables.
    #[doc(hidden)]
    fn outbox_tables(&self) -> Arc<dyn OutboxTables>;

    /// Locks the message's key, unless it is empty, and inserts a row for each consumer that subscribes to its topic.
    /// The row's id is the text form of `id`.
    ///
    /// # Errors
    /// [`PublishError::NoRoute`] if there is no such consumer.
    #[doc(hidden)]
    fn publish(
        &self,
        tx: &mut Connection<Self>,
        id: MessageId,
        message: Message,
    ) -> impl Future<Output = Result<(), PublishError>> + Send;

    /// Like [`publish`](Self::publish), for one or more messages in order. After an error, none of them can commit.
    ///
    /// # Errors
    /// [`PublishError::NoRoute`] if one of them has no consumer.
    #[doc(hidden)]
    fn publish_many(
        &self,
        tx: &mut Connection<Self>,
        messages: Vec<(MessageId, Message)>,
    ) -> impl Future<Output = Result<(), PublishError>> + Send;
}

/// The name of a queue.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Queue {
    /// The consumer's name, or [`INBOX_PREFIX`] followed by an inbox's name.
    pub consumer: String,
    /// The topic.
    pub topic: String,
}

impl Queue {
    /// Describes a message of this queue for its transaction's history. Returns `None` if it has no transaction.
    #[doc(hidden)]
    #[must_use]
    pub fn published_message(&self, gtid: Option<Gtid>, id: &str, key: &[u8]) -> Option<PublishedMessage> {
        PublishedMessage::of_row(gtid?, id, &self.consumer, &self.topic, key)
    }

    /// Returns the step and the phase of this queue's message with the given key, if it is a confirm or a cancel.
    pub(crate) fn step_phase(&self, key: &[u8]) -> Option<(&str, Phase)> {
        let phase = match MessagePurpose::of_row(&self.consumer, &self.topic, key) {
            MessagePurpose::Application => return None,
            MessagePurpose::Confirm => Phase::Confirm,
            MessagePurpose::Cancel => Phase::Cancel,
        };
        Some((step_of_topic(&self.topic)?, phase))
    }
}

/// What the relays of one database have delivered in this process, including redeliveries.
#[derive(Clone, Debug, Default)]
pub struct DeliveryCounts {
    pub(crate) by_consumer: BTreeMap<String, u64>,
    pub(crate) confirm_count: u64,
    pub(crate) cancel_count: u64,
}

/// Counts the deliveries of a database's relays, and links them to the coordinator. All handles of the database share it.
#[derive(Debug, Default)]
pub struct DeliveryRecorder {
    counts: Mutex<DeliveryCounts>,
    /// `None` unless the database is attached to a participant.
    link: Mutex<Option<CoordinatorLink>>,
}

impl DeliveryRecorder {
    pub(crate) fn counts(&self) -> MutexGuard<'_, DeliveryCounts> {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Replaces the link to the coordinator.
    pub fn set_link(&self, link: CoordinatorLink) {
        *self.link.lock().unwrap_or_else(PoisonError::into_inner) = Some(link);
    }

    pub(super) fn link(&self) -> Option<CoordinatorLink> {
        self.link.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn report(&self, messages: Vec<PublishedMessage>) {
        if !messages.is_empty()
            && let Some(CoordinatorLink(session)) = self.link()
        {
            session.report_delivered(messages);
        }
    }
}

/// The tables of the outbox. See the [module documentation](self) for the contract.
#[tonic::async_trait]
pub trait OutboxTables: Send + Sync {
    /// Returns the place through which the relays of this database share their periodic statements, if those cost anything.
    fn shared_poller(&self) -> Option<&PollerSlot> {
        None
    }

    /// Returns the hints of this database's relays.
    fn hints(&self) -> &Arc<Hints>;

    /// Returns `None` if only one process can open the database.
    fn hint_channel(&self) -> Option<&dyn HintChannel> {
        None
    }

    /// Returns the recorder of this database's relays.
    fn recorder(&self) -> &Arc<DeliveryRecorder>;

    /// Returns the gate that the database's relays obey.
    fn gate(&self) -> &Gate;

    /// Returns the database's usages and accepted risks.
    fn acceptances(&self) -> Arc<dyn AcceptanceTable>;

    /// Fails if the database is known to be a copy.
    async fn check_location(&self) -> Result<(), ResourceError>;

    /// Returns the id of the database.
    async fn resource(&self) -> Result<ResourceId, ResourceError>;

    /// Returns the intents of the oldest steps of all services, or those of one transaction: at most [`MAX_OPEN_TRIES`].
    async fn open_tries(&self, gtid: Option<Gtid>) -> Result<Vec<Intent>, ResourceError>;

    /// Returns all subscriptions.
    async fn subscriptions(&self) -> Result<BTreeSet<Queue>, ResourceError>;

    /// Adds the subscriptions that do not exist yet. Writes nothing if all exist.
    async fn subscribe(&self, queues: &[Queue]) -> Result<(), ResourceError>;

    /// Acquires or renews the lease on each of these subscriptions, unless another relay holds an unexpired one. A
    /// claim that `is_failing` yields to any that is not. Returns the queues whose lease `relay` now holds. `relay` is
    /// ASCII text of at most 64 bytes.
    async fn claim(
        &self,
        relay: &str,
        queues: &[Queue],
        is_failing: bool,
        ttl: Duration,
    ) -> Result<BTreeSet<Queue>, ResourceError>;

    /// Gives up those of these leases that `relay` holds, and its share of these queues.
    async fn resign(&self, relay: &str, queues: &[Queue]) -> Result<(), ResourceError>;

    /// Returns who relays each queue. Returns `None` if only one process can open the database, in which case the next three
    /// methods have no effect.
    async fn ownership(&self) -> Result<Option<BTreeMap<Queue, QueueOwnership>>, ResourceError> {
        Ok(None)
    }

    /// Changes the members of queues. One that is published expires after `ttl`.
    async fn change_members(
        &self,
        _changes: &[(Queue, MemberChange)],
        _ttl: Duration,
    ) -> Result<(), ResourceError> {
        Ok(())
    }

    /// Passes those of these leases that `relay` holds to another relay, without extending them.
    async fn transfer(&self, _relay: &str, _queues: &[Queue], _successor: &str) -> Result<(), ResourceError> {
        Ok(())
    }

    /// Makes the queue's retries due that are further away than any relay would have set them.
    async fn advance_retries(&self, _queue: &Queue, _max_delay: Duration) -> Result<(), ResourceError> {
        Ok(())
    }

    /// Returns a claim on a periodic task of this database.
    fn task_lease(&self, _task: &str, _ttl: Duration) -> TaskLease {
        TaskLease::default()
    }

    /// Records why `relay` makes no progress, unless another one has taken its lease. An empty text clears the error.
    async fn report(&self, relay: &str, queue: &Queue, error: &str) -> Result<(), ResourceError>;

    /// Releases scheduled messages that are due in these queues, and returns those that may have a message to send. It
    /// omits those that have only scheduled, dead and waiting rows.
    ///
    /// A released message gets a new sequence number, in order of due time and then of the old number. If many are due,
    /// a call may release only the first thousand or so of each queue.
    async fn poll(&self, queues: &[(Queue, DeadLetterPolicy)]) -> Result<BTreeSet<Queue>, ResourceError>;

    /// Like [`poll`](Self::poll), releases the first thousand or so of the queue's scheduled messages that are due `within` from now.
    #[cfg(feature = "testing")]
    async fn release_early(&self, queue: &Queue, within: Duration) -> Result<(), ResourceError>;

    /// See [`ReadRequest`]. The result may end early, with the row that reaches [`MAX_READ_BYTES`].
    async fn read(&self, queue: &Queue, request: &ReadRequest) -> Result<Vec<QueuedMessage>, ResourceError>;

    /// Writes a relay's results durably, but not necessarily atomically.
    async fn write_results(&self, queue: &Queue, results: &RelayResults) -> Result<(), ResourceError>;

    /// Appends messages from a broker to an inbox's queue, durably and in order, even if it has no subscription. Skips
    /// a message that the queue already holds with the same source, id, key and body.
    async fn park(
        &self,
        queue: &Queue,
        messages: &[(Delivery, Option<Failure>)],
    ) -> Result<(), ResourceError>;

    /// Returns the row in which a message is parked.
    async fn find_parked(&self, queue: &Queue, message: &Delivery) -> Result<Option<RowId>, ResourceError>;

    /// Returns those of the keys that have a row in a queue of an inbox or of [`STEPS_CONSUMER`]. With
    /// [`DeadLetterPolicy::Skip`], dead letters are ignored.
    async fn parked_keys(
        &self,
        queue: &Queue,
        keys: &[Bytes],
        policy: DeadLetterPolicy,
    ) -> Result<BTreeSet<Bytes>, ResourceError>;

    /// Returns every queue that has a subscription or a row, sorted.
    async fn status(&self) -> Result<Vec<QueueStatus>, ResourceError>;

    /// Returns the first matching rows in sequence order.
    async fn list(&self, side: Side, filter: &MessageFilter) -> Result<Vec<StoredMessage>, ResourceError>;

    /// Returns a message with its headers and body, if the row still exists.
    async fn content(&self, row: &RowId) -> Result<Option<Delivery>, ResourceError>;

    /// Applies an operator's change and appends its audit record, in one transaction. Returns the number of rows that
    /// it changed. `deleted` is stored with the record, and belongs to one transaction.
    async fn change(
        &self,
        change: &AdminChange,
        audit_record: &str,
        deleted: &[PublishedMessage],
    ) -> Result<u64, ResourceError>;

    /// Returns the database's audit log, newest first, starting below the number `before`. The last 10,000 records are
    /// retained. A gtid selects the deletions of that transaction's messages.
    async fn audit_log(
        &self,
        gtid: Option<Gtid>,
        before: Option<u64>,
        max_count: usize,
    ) -> Result<Vec<AuditRecord>, ResourceError>;
}

/// Receives the topic of a hint, or `None` if the database cannot tell which.
pub type HintHandler<'a> = &'a (dyn Fn(Option<&str>) + Sync);

/// Carries [hints](Hints) between the processes of a database. It may lose any of them.
#[tonic::async_trait]
pub trait HintChannel: Send + Sync {
    /// Wakes the processes that relay these topics, of which there is at least one.
    async fn send(&self, topics: &[String]) -> Result<(), ResourceError>;

    /// Passes on the hints for the holder of leases that is named `relay`, until it needs another connection or can have none.
    async fn receive(&self, relay: &str, on_hint: HintHandler<'_>) -> Result<(), ResourceError>;
}

/// The lease and the members of a queue.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QueueOwnership {
    /// False if only members remain.
    pub is_subscribed: bool,
    /// The last relay that held the lease.
    pub holder: String,
    /// Zero if the lease has expired.
    pub lease_left: Duration,
    /// Whether the lease was last written at a time that the database's clock has not reached yet. It counts as expired.
    pub is_clock_set_back: bool,
    /// Whether the holder is failing.
    pub is_offered: bool,
    /// The unexpired members, sorted by name.
    pub members: Vec<QueueMember>,
    /// The names of the others.
    pub expired_members: Vec<String>,
}

impl QueueOwnership {
    /// Returns whether a relay's [claim](OutboxTables::claim) would succeed.
    pub(super) fn is_available_to(&self, relay: &str, is_failing: bool) -> bool {
        let is_free = self.holder.is_empty() || self.lease_left.is_zero();
        is_free || self.holder == relay || (self.is_offered && !is_failing)
    }
}

/// A change to the members of a queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberChange {
    /// Adds or replaces a member.
    Publish(QueueMember),
    /// Removes a member, if it exists.
    Remove {
        /// Its name.
        relay: String,
    },
}

/// Selects the queues of the outbox, or those whose consumer starts with [`INBOX_PREFIX`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// Published messages.
    Outbox,
    /// Messages that an inbox has parked.
    Inbox,
}

/// The state of a stored message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageState {
    /// Published with a due time that is still in the future.
    Scheduled,
    /// Ready, in flight, or waiting: for a retry, for its transaction's other databases, or behind an earlier message of its key.
    Pending,
    /// A dead letter, which waits for an operator.
    Dead,
}

/// Selects stored messages. A field that is `None` matches all.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MessageFilter {
    /// The consumer's name.
    pub consumer: Option<String>,
    /// The topic.
    pub topic: Option<String>,
    /// The message id.
    pub id: Option<String>,
    /// The global transaction that published the message.
    pub gtid: Option<Gtid>,
    /// The state.
    pub state: Option<MessageState>,
    /// Pagination cursor: only greater sequence numbers match.
    pub after: Sequence,
    /// Page size.
    pub max_count: usize,
}

impl MessageFilter {
    /// Selects the messages of one consumer.
    #[must_use]
    pub fn consumer(mut self, consumer: impl Into<String>) -> Self {
        self.consumer = Some(consumer.into());
        self
    }

    /// Selects the messages of one topic.
    #[must_use]
    pub fn topic(mut self, topic: impl Into<String>) -> Self {
        self.topic = Some(topic.into());
        self
    }

    /// Selects the messages with this id.
    #[must_use]
    pub fn id(mut self, id: impl Into<String>) -> Self {
        self.id = Some(id.into());
        self
    }

    /// Selects the messages in this state.
    #[must_use]
    pub fn state(mut self, state: MessageState) -> Self {
        self.state = Some(state);
        self
    }

    /// Starts the page after this sequence number.
    #[must_use]
    pub fn after(mut self, sequence: Sequence) -> Self {
        self.after = sequence;
        self
    }

    /// Sets the page size.
    #[must_use]
    pub fn max_count(mut self, max_count: usize) -> Self {
        self.max_count = max_count;
        self
    }
}

impl Default for MessageFilter {
    fn default() -> Self {
        Self {
            consumer: None,
            topic: None,
            id: None,
            gtid: None,
            state: None,
            after: Sequence(0),
            max_count: 100,
        }
    }
}

/// A message that one consumer has not received yet, without its headers and body.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoredMessage {
    /// The row's number, unique among all queues of the database.
    pub sequence: Sequence,
    /// Its consumer and topic.
    pub queue: Queue,
    /// See [`Delivery::source`].
    pub source: String,
    /// See [`Delivery::id`].
    pub id: String,
    /// The global transaction that published it, if any. An inbox does not know that.
    pub gtid: Option<Gtid>,
    /// See [`Delivery::key`].
    pub key: Bytes,
    /// See [`Delivery::time`].
    pub time: Option<UnixMillis>,
    /// Size of the body.
    pub body_bytes: u64,
    /// Its state.
    pub state: MessageState,
    /// Number of recorded attempts.
    pub attempt_count: u32,
    /// Why the last attempt failed; empty before the first failure.
    pub reason: String,
}

/// The state of one queue.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct QueueStatus {
    /// Its consumer and topic.
    pub queue: Queue,
    /// Whether the subscription exists. A transaction that was open while it was removed can leave rows without one.
    pub is_subscribed: bool,
    /// The relay that holds an unexpired lease on the queue.
    pub relay: Option<String>,
    /// Number of [pending](MessageState::Pending) messages.
    pub pending_count: u64,
    /// Number of [scheduled](MessageState::Scheduled) messages.
    pub scheduled_count: u64,
    /// Number of dead letters.
    pub dead_count: u64,
    /// Age of the oldest pending message, by its [time](Delivery::time).
    pub oldest_pending_age: Option<Duration>,
    /// Why the relay cannot reach the sink or use the tables; empty if it can.
    pub relay_error: String,
    /// The first pending message that has failed, and the reason.
    pub first_failure: Option<(String, String)>,
}

/// An operator's change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdminChange {
    /// Makes those of the rows that are dead letters pending, with no attempts and no reason.
    Requeue {
        /// The rows.
        rows: Vec<RowId>,
        /// Their new [`Delivery::is_forced`].
        force: bool,
    },
    /// Deletes those of the rows that are in the given state.
    Delete {
        /// The rows.
        rows: Vec<RowId>,
        /// Their expected state.
        state: MessageState,
    },
    /// Adds the subscription, unless it exists.
    Subscribe(Queue),
    /// Deletes the subscription, but not the queue's rows.
    Unsubscribe(Queue),
    /// Adds the row of an accepted risk, unless it exists.
    Accept(Acceptance),
}

/// An entry of a database's audit log.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AuditRecord {
    /// Increases with each record.
    pub number: u64,
    /// When it was written, by the database's clock.
    pub recorded_at: UnixMillis,
    /// The author, the action and the reason.
    pub text: String,
    /// If the action deleted a single message of a global transaction: its copies.
    pub(crate) deleted: Vec<PublishedMessage>,
}

/// Encodes the name of the lock on a topic and key.
#[cfg(any(feature = "redb", feature = "mysql"))]
pub(crate) fn lock_name(topic: &str, key: &[u8]) -> Vec<u8> {
    // A topic contains no NUL.
    [topic.as_bytes(), &[0], key].concat()
}
