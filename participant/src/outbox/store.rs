//! What an outbox needs of its database: to keep rows. The outbox decides which consumer gets which message when, in
//! the same way for all databases.
//!
//! Each consumer has a queue of its own. A message that becomes visible is put into the queue of every consumer that
//! takes its topic, at the same position in all. When a consumer has got it, it is deleted from that queue. A message
//! without a position lies in the queue [`PENDING_QUEUE`], ordered by its number of arrival: for a moment, or until its
//! scheduled time.
//!
//! # Contract
//! 1. A message is written in its publisher's transaction, and locks its topic and key for other publishers until that
//!    transaction has ended: also while a branch is in doubt.
//! 2. Positions rise: a message gets its position after it became visible, above all that were given before, however
//!    long ago it was written. Messages of one topic and key get positions and numbers of arrival in the order in which
//!    their publishers held the lock.
//! 3. A scheduled message gets its position when its time has come, and before any other of its topic and key that was
//!    published later for the same time, or for a later one.
//! 4. Each call is one local transaction, or reads one committed state. A call that failed may have been done and is
//!    repeated: that MUST do no harm.
//! 5. Times are by the database's clock.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use synod_proto::ids::{MessageId, Position, ResourceId, Sequence, UnixMillis};

use super::{Message, MessageContent, PublishError};
pub use crate::resource::Connection;
use crate::resource::{ResourceError, ResourceManager};

/// Where messages wait that have no position yet. No consumer has this name.
pub const PENDING_QUEUE: &str = "";

/// A database that can hold an outbox.
pub trait OutboxStore: ResourceManager + Clone {
    /// Opens the outbox's tables, until [`close`](OutboxTables::close); `None` if this process has them open already.
    fn outbox(&self) -> Option<Arc<dyn OutboxTables>>;

    /// Writes a message in the user's transaction.
    ///
    /// # Errors
    /// [`PublishError::Resource`]: the transaction is rolled back. [`PublishError::Invalid`]: the transaction is
    /// of another database.
    fn publish(
        &self,
        tx: &mut Connection<Self>,
        id: MessageId,
        message: Message,
    ) -> impl Future<Output = Result<(), PublishError>> + Send;
}

/// What becomes of a consumer's topics.
#[derive(Clone, Debug)]
pub enum SubscriptionChange {
    /// It takes these, and keeps all others.
    Add(BTreeSet<String>),
    /// It takes these, and no others.
    Set(BTreeSet<String>),
    /// It is forgotten.
    End,
}

/// The tables of one outbox. See the [module](self).
#[tonic::async_trait]
pub trait OutboxTables: Send + Sync {
    /// The consumers, by name.
    async fn consumers(&self) -> Result<ConsumerRows, ResourceError>;

    /// Changes these consumers, and no others. A new consumer's watermark begins at the next position.
    async fn subscribe(&self, consumers: BTreeMap<String, SubscriptionChange>) -> Result<(), ResourceError>;

    /// A number that is higher than every one returned before.
    async fn next_run(&self) -> Result<u64, ResourceError>;

    /// A part of a queue, in the order of its positions.
    async fn find(&self, queue: &str, find: &QueueFilter) -> Result<QueuePage, ResourceError>;

    /// How many messages a queue has, and how many of them are dead letters.
    async fn count(&self, queue: &str) -> Result<(u64, u64), ResourceError>;

    /// Reads these messages with their content. Some may have left the queue.
    async fn read(
        &self,
        queue: &str,
        positions: &[Position],
    ) -> Result<BTreeMap<Position, (QueuedMessage, MessageContent)>, ResourceError>;

    /// Changes a queue.
    async fn change(&self, change: QueueChange) -> Result<(), ResourceError>;

    /// Gives positions to what has become visible, and to scheduled messages whose time has come: to a part of them, if
    /// they are many or large. A message whose topic no consumer takes is dropped, with a record.
    async fn assign_positions(&self) -> Result<PositionAssignment, ResourceError>;

    /// Returns when messages may have become visible since [`assign_positions`](Self::assign_positions) was called.
    async fn published(&self);

    /// Scheduled messages in the order of their times, then of their arrival, after such a pair.
    async fn scheduled(
        &self,
        after: Option<(UnixMillis, Sequence)>,
        max_count: usize,
    ) -> Result<Vec<MessageHead>, ResourceError>;

    /// Returns this database's audit log, newest first. If `before` is given, returns only records with a lower number.
    /// Each text begins with its time, as `1700000000000 ms: `. The last 10,000 are kept.
    async fn audit_log(
        &self,
        before: Option<u64>,
        max_count: usize,
    ) -> Result<Vec<(u64, String)>, ResourceError>;

    /// Whether other processes may have the outbox open as well.
    fn is_shared(&self) -> bool {
        false
    }

    /// Whether this process relays the messages from now on. Only one process does; all may publish.
    async fn try_relay(&self) -> Result<bool, ResourceError> {
        Ok(true)
    }

    /// Ends the turn of the process that relays, which may hang.
    async fn end_relay(&self) -> Result<(), ResourceError> {
        Ok(())
    }

    /// Returns when another process may relay the messages.
    async fn relay_lost(&self) {
        std::future::pending::<()>().await;
    }

    /// The outbox is not open any more.
    fn close(&self);
}

/// See [`OutboxTables::consumers`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsumerRows {
    pub rows: BTreeMap<String, ConsumerRow>,
    /// The position that the next visible message gets.
    pub next_position: Position,
}

/// A consumer, as the outbox knows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsumerRow {
    /// The topics that it is subscribed to.
    pub topics: BTreeSet<String>,
    pub cursor: ConsumerCursor,
}

/// How far a consumer has got.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsumerCursor {
    /// The watermark: below it the consumer's inbox need only remember messages that are still in the queue.
    pub watermark: Position,
    /// The last watermark that the consumer's inbox has confirmed.
    pub confirmed: Position,
    /// The highest position that the consumer's database has acknowledged.
    pub acknowledged: Position,
    /// Its database, once it was met.
    pub resource: Option<ResourceId>,
}

/// Which messages of a queue are wanted.
#[derive(Clone, Debug, Default)]
pub struct QueueFilter {
    pub after: Position,
    pub max_count: usize,
    pub topic: Option<String>,
    /// Only together with a topic.
    pub key: Option<Bytes>,
    pub id: Option<MessageId>,
    /// Dead letters alone.
    pub is_dead: bool,
}

/// See [`OutboxTables::find`].
#[derive(Clone, Debug, Default)]
pub struct QueuePage {
    pub rows: Vec<QueuedMessage>,
    /// Every message up to here was looked at, whether or not it is among the rows. A page may end early.
    pub up_to: Position,
    /// There was nothing after `up_to`.
    pub is_end: bool,
}

/// A message in a queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueuedMessage {
    pub position: Position,
    pub message: MessageHead,
    pub attempts: DeliveryAttempts,
    /// When the last attempt was noted.
    pub attempted_at: UnixMillis,
}

/// A stored message without its headers and body.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MessageHead {
    /// The message.
    pub id: MessageId,
    /// When it becomes visible, by the database's clock; 0 unless it is scheduled.
    pub deliver_at: UnixMillis,
    /// The number of its arrival: messages of one key and one time are ordered by it.
    pub sequence: Sequence,
    /// Its topic.
    pub topic: String,
    /// Its key.
    pub key: Bytes,
    /// When it was published, by the database's clock.
    pub published_at: UnixMillis,
    /// The size of its body.
    pub body_bytes: usize,
}

/// The attempts to deliver a message to a consumer that has not got it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeliveryAttempts {
    /// It is a dead letter: no attempt follows unless an operator requeues it.
    pub is_dead: bool,
    /// How many attempts have failed or got no answer.
    pub failed_count: u32,
    /// Why the last attempt failed, or why the consumer rejected the message: for example it has no handler for the
    /// topic. Empty before the first answer.
    pub reason: String,
}

/// One change of a queue.
#[derive(Clone, Debug, Default)]
pub struct QueueChange {
    pub queue: String,
    /// These are deleted.
    pub settled: Vec<Position>,
    /// Written for messages that are still in the queue.
    pub attempts: Vec<(Position, DeliveryAttempts)>,
    /// How far the consumer has got, unless it was removed.
    pub cursor: Option<ConsumerCursor>,
    /// What an operator did.
    pub audit_record: Option<String>,
}

/// See [`OutboxTables::assign_positions`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PositionAssignment {
    /// Messages may have got positions since the last call.
    pub has_new: bool,
    /// When the next scheduled message is due.
    pub next_due: Option<Duration>,
}

impl QueueChange {
    pub(super) fn is_empty(&self) -> bool {
        self.settled.is_empty()
            && self.attempts.is_empty()
            && self.cursor.is_none()
            && self.audit_record.is_none()
    }
}

impl QueueFilter {
    /// Whether this message of the queue is among those that are wanted.
    pub(crate) fn matches(&self, row: &QueuedMessage) -> bool {
        self.topic
            .as_ref()
            .is_none_or(|topic| *topic == row.message.topic)
            && self.key.as_ref().is_none_or(|key| *key == row.message.key)
            && self.id.is_none_or(|id| id == row.message.id)
            && (!self.is_dead || row.attempts.is_dead)
    }
}

/// The record of a message that was dropped when it became visible, because its topic has no subscriber any more.
pub(crate) fn dropped_audit_record(id: MessageId, topic: &str) -> String {
    format!("message {id} became visible and was dropped: no consumer takes the topic {topic} any more")
}

pub(crate) fn header_bytes(headers: &BTreeMap<String, String>) -> usize {
    headers.iter().map(|(name, value)| name.len() + value.len()).sum()
}

/// Encodes a topic and a key, each prefixed with its length. Messages with the same ordering key are delivered in order.
pub(crate) fn ordering_key(topic: &str, key: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(topic.len() + key.len() + 4);
    put_short(&mut out, topic.as_bytes());
    put_short(&mut out, key);
    out.freeze()
}

/// Splits an ordering key into its topic and key.
pub(crate) fn split_ordering_key(name: &Bytes) -> (Bytes, Bytes) {
    let count = usize::from(name.clone().get_u16());
    (name.slice(2..2 + count), name.slice(4 + count..))
}

/// Writes a part of a key, with its length before it.
pub(crate) fn put_short(out: &mut BytesMut, bytes: &[u8]) {
    out.put_u16(u16::try_from(bytes.len()).expect("names and keys are limited far below 64 KiB"));
    out.put_slice(bytes);
}
