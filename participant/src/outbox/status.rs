//! What an operator sees of an outbox.

use std::collections::BTreeMap;

use bytes::Bytes;
use synod_proto::database::Database;
use synod_proto::ids::{Position, UnixMillis};
use synod_proto::limits::MAX_PAGE_SIZE;

use super::store::{DeliveryAttempts, MessageHead, PENDING_QUEUE, QueueFilter, QueuedMessage};
use super::worker::ConsumerWorker;
use super::{OutboxError, OutboxHandle};
use crate::resource::ResourceError;

/// An outbox at a glance.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct OutboxStatus {
    /// The database.
    pub source: Database,
    /// The position that the next visible message gets.
    pub next_position: Position,
    /// Messages that the consumers have not got, counted for each of them.
    pub stored_count: u64,
    /// Scheduled messages; in a server's database also those that were published a moment ago. When this and
    /// `stored_count` are 0, everything is delivered.
    pub scheduled_count: u64,
    /// The consumers, by name; also those that the application no longer names, until they are unsubscribed.
    pub consumers: Vec<ConsumerStatus>,
}

/// A consumer at a glance.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConsumerStatus {
    /// Its name.
    pub consumer: String,
    /// Where it is reached; empty for one that is not named any more.
    pub address: String,
    /// The topics that it is subscribed to. One that was taken away from it stays here until another consumer is
    /// subscribed to it, or in a database on a server until it is [unsubscribed](super::OutboxHandle::unsubscribe).
    pub topics: Vec<String>,
    /// All messages below this position were delivered or are held back: dead letters, messages that are to be tried
    /// again, and those behind them in their keys.
    pub watermark: Position,
    /// Messages that it has not got.
    pub undelivered_count: u64,
    /// How many of these messages are dead letters.
    pub dead_count: u64,
    /// Why it gets no messages, or not all: it is away, or has no handler, for example. Empty while all is well.
    pub last_error: String,
}

/// A message in the outbox.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct OutboxEntry {
    /// Its place.
    pub position: Position,
    /// The message.
    pub message: MessageHead,
    /// The attempts so far, for each consumer that has not got it. Attempts without an answer count, too.
    pub states: Vec<(String, DeliveryAttempts)>,
}

/// A message that was given up for one consumer until an operator decides.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeadLetter {
    /// The consumer that did not take it.
    pub consumer: String,
    /// Its place.
    pub position: Position,
    /// The message.
    pub message: MessageHead,
    /// Attempts that failed.
    pub failed_count: u32,
    /// Why the last one did.
    pub reason: String,
    /// When it did, by the database's clock.
    pub dead_lettered_at: UnixMillis,
}

/// The content of a message, which [lists](OutboxHandle::list) do not show.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MessageContent {
    /// Its headers.
    pub headers: BTreeMap<String, String>,
    /// Its body.
    pub body: Bytes,
}

/// The warning about a consumer that is subscribed and no longer named.
pub(super) fn not_configured(consumer: &str) -> String {
    format!(
        "not named where the outbox is opened, and all messages of its topics are kept for it: name it, or `synod outbox unsubscribe \
         {consumer} --service HOST:PORT`"
    )
}

impl ConsumerWorker {
    /// Why the consumer gets nothing, or not all.
    async fn stall_reason(&self) -> Result<String, ResourceError> {
        let last_error = self.last_error();
        let Some(position) = self.failing().filter(|_| last_error.is_empty()) else {
            return Ok(last_error);
        };
        let find = QueueFilter {
            after: Position(position.0 - 1),
            max_count: 1,
            ..QueueFilter::default()
        };
        let failing = self.queue.page(&find).await?.rows.pop();
        Ok(match failing.filter(|row| row.position == position) {
            Some(QueuedMessage {
                message, attempts, ..
            }) if !attempts.is_dead && !attempts.reason.is_empty() => format!(
                "message {} of the topic {} (position {position}) waits, and so do later messages of its key: {}",
                message.id, message.topic, attempts.reason
            ),
            _ => last_error,
        })
    }
}

impl OutboxHandle {
    /// The outbox and its consumers.
    ///
    /// # Errors
    /// [`OutboxError::Resource`].
    pub async fn status(&self) -> Result<OutboxStatus, OutboxError> {
        let inner = &self.inner;
        // Counted first: messages move from here to the consumers' queues, and none must be missed.
        let scheduled_count = inner.tables.count(PENDING_QUEUE).await?.0;
        let known = inner.tables.consumers().await?;
        let mut consumers = Vec::new();
        for (name, row) in known.rows {
            let (undelivered_count, dead_count) = inner.tables.count(&name).await?;
            let (address, last_error) = match inner.workers.get(&name) {
                Some(worker) => (worker.consumer.address.clone(), worker.stall_reason().await?),
                None => (String::new(), not_configured(&name)),
            };
            consumers.push(ConsumerStatus {
                consumer: name,
                address,
                topics: row.topics.into_iter().collect(),
                watermark: row.cursor.watermark,
                undelivered_count,
                dead_count,
                last_error,
            });
        }
        Ok(OutboxStatus {
            source: inner.source.clone(),
            next_position: known.next_position,
            stored_count: consumers.iter().map(|consumer| consumer.undelivered_count).sum(),
            scheduled_count,
            consumers,
        })
    }

    /// Messages after `after`, in the order of their positions; at most `max_count`, and at most 1000. With a consumer:
    /// only those that it has not got.
    ///
    /// # Errors
    /// [`OutboxError::UnknownConsumer`]; [`OutboxError::Resource`].
    pub async fn list(
        &self,
        consumer: Option<&str>,
        after: Position,
        max_count: usize,
    ) -> Result<Vec<OutboxEntry>, OutboxError> {
        let find = QueueFilter {
            after,
            max_count: max_count.min(MAX_PAGE_SIZE as usize),
            ..QueueFilter::default()
        };
        let mut entries = BTreeMap::new();
        for name in self.consumer_names(consumer).await? {
            for queued in self.find(&name, find.clone()).await? {
                let entry = entries.entry(queued.position).or_insert(OutboxEntry {
                    position: queued.position,
                    message: queued.message,
                    states: Vec::new(),
                });
                entry.states.push((name.clone(), queued.attempts));
            }
        }
        Ok(entries.into_values().take(find.max_count).collect())
    }

    /// Dead letters after `after`, of one consumer or of all; at most `max_count` of each.
    ///
    /// # Errors
    /// [`OutboxError::UnknownConsumer`]; [`OutboxError::Resource`].
    pub async fn dead_letters(
        &self,
        consumer: Option<&str>,
        after: Position,
        max_count: usize,
    ) -> Result<Vec<DeadLetter>, OutboxError> {
        let mut letters = Vec::new();
        for name in self.consumer_names(consumer).await? {
            let find = QueueFilter {
                after,
                max_count,
                is_dead: true,
                ..QueueFilter::default()
            };
            for queued in self.find(&name, find).await? {
                letters.push(DeadLetter {
                    consumer: name.clone(),
                    position: queued.position,
                    message: queued.message,
                    failed_count: queued.attempts.failed_count,
                    reason: queued.attempts.reason,
                    dead_lettered_at: queued.attempted_at,
                });
            }
        }
        Ok(letters)
    }

    /// Scheduled messages after `after`, in the order in which they become visible; at most `max_count`, and at most
    /// 1000.
    ///
    /// # Errors
    /// [`OutboxError::Resource`].
    pub async fn scheduled(
        &self,
        after: Option<&MessageHead>,
        max_count: usize,
    ) -> Result<Vec<MessageHead>, OutboxError> {
        let after = after.map(|last| (last.deliver_at, last.sequence));
        let max_count = max_count.min(MAX_PAGE_SIZE as usize);
        Ok(self.inner.tables.scheduled(after, max_count).await?)
    }

    /// Returns the audit log of operator actions, newest first. The last 10,000 records are retained.
    ///
    /// # Errors
    /// [`OutboxError::Resource`].
    pub async fn audit_log(&self, max_count: usize) -> Result<Vec<String>, OutboxError> {
        let records = self.inner.tables.audit_log(None, max_count).await?;
        Ok(records.into_iter().map(|(_, text)| text).collect())
    }
}
