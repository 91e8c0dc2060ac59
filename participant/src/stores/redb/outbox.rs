//! The outbox's tables in a redb file. Keys sort: their integers are big-endian, and names have their length before them.
//!
//! | table | key | value |
//! |---|---|---|
//! | `synod:outbox` | consumer, position | the number of its arrival, and a [`MessageRow`] |
//! | `synod:outbox_key` | consumer, topic, key, position | nothing: a key's messages in their order |
//! | `synod:outbox_attempts` | consumer, position | [`DeliveryAttempts`], and when they were recorded; no row before the first |
//! | `synod:outbox_due` | time, number of arrival | nothing: a scheduled message, which lies in the queue [`PENDING_QUEUE`] |
//! | `synod:outbox_consumer` | the consumer's name | [`ConsumerRow`] |
//! | `synod:outbox_counter` | `position`, `run` or `audit_log` | the next number of this kind |
//!
//! The writer gives positions when a local transaction commits, since it knows the order of these commits. So the
//! messages of a branch that was in doubt for hours come after everything that became visible before its commit.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use ::redb::{ReadOnlyTable, ReadableTable, TableDefinition, WriteTransaction};
use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use synod_proto::codec;
use synod_proto::ids::{MessageId, Position, Sequence, UnixMillis};

use super::format::{ByteTable, CorruptRow, read_row};
use super::rows::WriteError;
use super::snapshot::{Snapshot, corrupt, failed};
use super::system_tables::{
    COUNTER, MAX_SWEEP_ROWS, append_audit_record, last_number, next_counter, numbered_key,
};
use super::{RedbResource, RedbTransaction};
use crate::outbox::store::{
    ConsumerCursor, ConsumerRow, ConsumerRows, DeliveryAttempts, MessageHead, OutboxStore, OutboxTables,
    PENDING_QUEUE, PositionAssignment, QueueChange, QueueFilter, QueuePage, QueuedMessage,
    SubscriptionChange, dropped_audit_record, ordering_key, put_short,
};
use crate::outbox::{Message, MessageContent, PublishError};
use crate::resource::ResourceError;

pub(super) const QUEUE: ByteTable = TableDefinition::new("synod:outbox");
pub(super) const KEYS: ByteTable = TableDefinition::new("synod:outbox_key");
pub(super) const ATTEMPTS: ByteTable = TableDefinition::new("synod:outbox_attempts");
pub(super) const DUE: ByteTable = TableDefinition::new("synod:outbox_due");
pub(super) const CONSUMER: ByteTable = TableDefinition::new("synod:outbox_consumer");

/// Not a real table: the writer hands rows under this name to [`publish`]. Locks on a message's topic and key use the
/// name, too.
pub(super) const NEW: &str = "synod:outbox_new";

const COUNTER_POSITION: &str = "position";
const COUNTER_RUN: &str = "run";

/// The most rows that one read looks at, so that the relay's timers can fire in between.
const MAX_SCANNED_ROWS: usize = 16 << 10;

/// A local transaction stops releasing scheduled messages at this many bytes: it delays the writer, and lies in memory
/// as a whole.
const RELEASE_BYTES_TARGET: usize = 4 << 20;

/// A message as its publisher writes it.
#[derive(Serialize)]
struct MessageRow {
    topic: String,
    key: Bytes,
    id: MessageId,
    published_at: UnixMillis,
    /// 0 unless the message is scheduled.
    deliver_at: UnixMillis,
    headers: BTreeMap<String, String>,
    body: Bytes,
}

/// A [`MessageRow`], read in place.
#[derive(Deserialize)]
struct MessageRowRef<'a> {
    topic: &'a str,
    key: &'a [u8],
    id: MessageId,
    published_at: UnixMillis,
    deliver_at: UnixMillis,
    headers: Vec<(&'a str, &'a str)>,
    body: &'a [u8],
}

impl<'a> MessageRowRef<'a> {
    /// The number of the message's arrival, and the message.
    fn read(row: &'a [u8]) -> Result<(u64, Self), CorruptRow> {
        let (arrival, message) = row.split_at(row.len().min(8));
        let arrival = last_number("synod:outbox", arrival)?;
        Ok((arrival, read_row("synod:outbox", message)?))
    }
}

fn queue_prefix(queue: &str) -> Bytes {
    let mut out = BytesMut::with_capacity(queue.len() + 2);
    put_short(&mut out, queue.as_bytes());
    out.freeze()
}

fn queue_key(queue: &str, position: Position) -> Vec<u8> {
    numbered_key(&queue_prefix(queue), position.0)
}

fn key_index_key(queue: &str, topic: &str, key: &[u8], position: Position) -> Vec<u8> {
    numbered_key(
        &[queue_prefix(queue), ordering_key(topic, key)].concat(),
        position.0,
    )
}

fn due_key(at: UnixMillis, sequence: Sequence) -> Vec<u8> {
    numbered_key(&at.0.to_be_bytes(), sequence.0)
}

/// Every scheduled message that is due by then has a key below this one.
fn due_end(by: UnixMillis) -> [u8; 8] {
    by.0.saturating_add(1).to_be_bytes()
}

// ---- writing ----

/// Puts a message that has just become visible into the queues, or among the scheduled ones if its time has not come.
/// It also waits there if an earlier scheduled message of its key is due but not in the queues yet, since it must not
/// overtake that message.
pub(super) fn publish(tx: &WriteTransaction, message: &[u8], now: UnixMillis) -> Result<(), WriteError> {
    let arrival = next_counter(tx, COUNTER_POSITION)?;
    let row = [&arrival.to_be_bytes()[..], message].concat();
    let (_, message) = MessageRowRef::read(&row)?;
    let at = message.deliver_at;
    if at.0 == 0 || at <= now && !is_any_due(tx, &message, at)? {
        return enqueue(tx, Position(arrival), &row, now);
    }
    tx.open_table(DUE)?
        .insert(&due_key(at, Sequence(arrival))[..], &[][..])?;
    insert(tx, PENDING_QUEUE, Position(arrival), &message, &row)
}

/// Whether a scheduled message of this key is due by then. If very many messages are due, the answer is `true` without a full search.
fn is_any_due(
    tx: &WriteTransaction,
    message: &MessageRowRef<'_>,
    by: UnixMillis,
) -> Result<bool, WriteError> {
    let (due, queue) = (tx.open_table(DUE)?, tx.open_table(QUEUE)?);
    for (scanned, entry_key) in due.range::<&[u8]>(..&due_end(by)[..])?.enumerate() {
        let arrival = last_number("synod:outbox_due", entry_key?.0.value())?;
        let Some(row) = queue.get(&queue_key(PENDING_QUEUE, Position(arrival))[..])? else {
            continue;
        };
        let (_, before) = MessageRowRef::read(row.value())?;
        if scanned == MAX_SWEEP_ROWS || (before.topic, before.key) == (message.topic, message.key) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Puts a message into the queue of each consumer that takes its topic.
fn enqueue(tx: &WriteTransaction, position: Position, row: &[u8], now: UnixMillis) -> Result<(), WriteError> {
    let (_, message) = MessageRowRef::read(row)?;
    let mut subscribers = consumers(tx)?;
    subscribers.retain(|_, consumer| consumer.topics.contains(message.topic));
    if subscribers.is_empty() {
        return append_audit_record(tx, now, &dropped_audit_record(message.id, message.topic));
    }
    let mut subscribers = subscribers.keys();
    subscribers.try_for_each(|consumer| insert(tx, consumer, position, &message, row))
}

fn insert(
    tx: &WriteTransaction,
    queue: &str,
    position: Position,
    message: &MessageRowRef<'_>,
    row: &[u8],
) -> Result<(), WriteError> {
    let key = key_index_key(queue, message.topic, message.key, position);
    tx.open_table(KEYS)?.insert(&key[..], &[][..])?;
    tx.open_table(QUEUE)?
        .insert(&queue_key(queue, position)[..], row)?;
    Ok(())
}

fn remove(tx: &WriteTransaction, queue: &str, position: Position) -> Result<(), WriteError> {
    let mut rows = tx.open_table(QUEUE)?;
    let Some(row) = rows.remove(&queue_key(queue, position)[..])? else {
        return Ok(());
    };
    let (arrival, message) = MessageRowRef::read(row.value())?;
    let key = key_index_key(queue, message.topic, message.key, position);
    tx.open_table(KEYS)?.remove(&key[..])?;
    tx.open_table(ATTEMPTS)?.remove(&queue_key(queue, position)[..])?;
    if queue == PENDING_QUEUE {
        let due = due_key(message.deliver_at, Sequence(arrival));
        tx.open_table(DUE)?.remove(&due[..])?;
    }
    Ok(())
}

/// Moves scheduled messages whose time has come into the queues. If they are many or large, it moves only a part of
/// them.
fn release(tx: &WriteTransaction, now: UnixMillis) -> Result<(), WriteError> {
    let (mut due, mut byte_count) = (Vec::new(), 0);
    {
        let (times, queue) = (tx.open_table(DUE)?, tx.open_table(QUEUE)?);
        for row in times.range::<&[u8]>(..&due_end(now)[..])?.take(MAX_SWEEP_ROWS) {
            let arrival = Position(last_number("synod:outbox_due", row?.0.value())?);
            if let Some(row) = queue.get(&queue_key(PENDING_QUEUE, arrival)[..])? {
                byte_count += row.value().len();
                due.push((arrival, row.value().to_vec()));
            }
            if byte_count >= RELEASE_BYTES_TARGET {
                break;
            }
        }
    }
    for (arrival, row) in due {
        remove(tx, PENDING_QUEUE, arrival)?;
        enqueue(tx, Position(next_counter(tx, COUNTER_POSITION)?), &row, now)?;
    }
    Ok(())
}

fn consumers(tx: &WriteTransaction) -> Result<BTreeMap<String, ConsumerRow>, WriteError> {
    let table = tx.open_table(CONSUMER)?;
    let rows = table.iter()?;
    rows.map(|row| {
        let (name, row) = row?;
        Ok((text(name.value()), read_consumer(row.value())?))
    })
    .collect()
}

fn text(name: &[u8]) -> String {
    String::from_utf8_lossy(name).into_owned()
}

fn read_consumer(row: &[u8]) -> Result<ConsumerRow, CorruptRow> {
    read_row("synod:outbox_consumer", row)
}

fn subscribe(
    tx: &WriteTransaction,
    consumers: BTreeMap<String, SubscriptionChange>,
) -> Result<(), WriteError> {
    let watermark = Position(
        tx.open_table(COUNTER)?
            .get(COUNTER_POSITION)?
            .map_or(1, |next| next.value()),
    );
    let mut before = self::consumers(tx)?;
    let mut table = tx.open_table(CONSUMER)?;
    for (name, subscription) in consumers {
        let known = before.remove(&name);
        let topics = match subscription {
            SubscriptionChange::Add(topics) => {
                let kept = known.iter().flat_map(|row| &row.topics).cloned();
                topics.into_iter().chain(kept).collect()
            }
            SubscriptionChange::Set(topics) => topics,
            SubscriptionChange::End => {
                table.remove(name.as_bytes())?;
                continue;
            }
        };
        let new = ConsumerCursor {
            watermark,
            ..ConsumerCursor::default()
        };
        let cursor = known.map_or(new, |row| row.cursor);
        table.insert(
            name.as_bytes(),
            &codec::encode(&ConsumerRow { topics, cursor })[..],
        )?;
    }
    Ok(())
}

fn change(tx: &WriteTransaction, change: &QueueChange, now: UnixMillis) -> Result<(), WriteError> {
    let queue = &change.queue;
    for position in &change.settled {
        remove(tx, queue, *position)?;
    }
    {
        let (rows, mut attempts_table) = (tx.open_table(QUEUE)?, tx.open_table(ATTEMPTS)?);
        for (position, attempts) in &change.attempts {
            let key = queue_key(queue, *position);
            if *attempts == DeliveryAttempts::default() {
                attempts_table.remove(&key[..])?;
            } else if rows.get(&key[..])?.is_some() {
                attempts_table.insert(&key[..], &codec::encode(&(attempts, now))[..])?;
            }
        }
    }
    if let Some(cursor) = change.cursor.clone() {
        let mut consumers = tx.open_table(CONSUMER)?;
        let row = consumers
            .get(queue.as_bytes())?
            .map(|row| read_consumer(row.value()));
        if let Some(row) = row.transpose()? {
            let row = codec::encode(&ConsumerRow { cursor, ..row });
            consumers.insert(queue.as_bytes(), &row[..])?;
        }
    }
    change
        .audit_record
        .as_ref()
        .map_or(Ok(()), |text| append_audit_record(tx, now, text))
}

// ---- reading ----

struct QueueReader {
    rows: ReadOnlyTable<&'static [u8], &'static [u8]>,
    attempts: ReadOnlyTable<&'static [u8], &'static [u8]>,
}

impl QueueReader {
    fn open(snapshot: &Snapshot) -> Result<Self, ResourceError> {
        Ok(Self {
            rows: snapshot.system_table(QUEUE)?,
            attempts: snapshot.system_table(ATTEMPTS)?,
        })
    }

    /// The message at this place, if it is there.
    fn read<T>(
        &self,
        queue: &str,
        position: Position,
        take: impl FnOnce(QueuedMessage, MessageRowRef<'_>) -> T,
    ) -> Result<Option<T>, ResourceError> {
        let key = queue_key(queue, position);
        let Some(row) = self.rows.get(&key[..]).map_err(failed)? else {
            return Ok(None);
        };
        let (arrival, message) = MessageRowRef::read(row.value()).map_err(corrupt)?;
        let attempts_row = self.attempts.get(&key[..]).map_err(failed)?;
        let attempts_row =
            attempts_row.map(|attempts_row| read_row("synod:outbox_attempts", attempts_row.value()));
        let (attempts, attempted_at) = attempts_row.transpose().map_err(corrupt)?.unwrap_or_default();
        let queued = QueuedMessage {
            position,
            message: MessageHead {
                id: message.id,
                deliver_at: message.deliver_at,
                sequence: Sequence(arrival),
                topic: message.topic.to_owned(),
                key: Bytes::copy_from_slice(message.key),
                published_at: message.published_at,
                body_bytes: message.body.len(),
            },
            attempts,
            attempted_at,
        };
        Ok(Some(take(queued, message)))
    }
}

fn with_content(queued: QueuedMessage, message: MessageRowRef<'_>) -> (QueuedMessage, MessageContent) {
    let owned = |(name, value): (&str, &str)| (name.to_owned(), value.to_owned());
    let content = MessageContent {
        headers: message.headers.into_iter().map(owned).collect(),
        body: Bytes::copy_from_slice(message.body),
    };
    (queued, content)
}

fn find(snapshot: &Snapshot, queue: &str, find: &QueueFilter) -> Result<QueuePage, ResourceError> {
    let queues = QueueReader::open(snapshot)?;
    let queue_prefix = queue_prefix(queue);
    let (table, index) = match (&find.topic, &find.key) {
        (Some(topic), Some(key)) => (KEYS, [queue_prefix, ordering_key(topic, key)].concat()),
        _ if find.is_dead => (ATTEMPTS, queue_prefix.to_vec()),
        _ => (QUEUE, queue_prefix.to_vec()),
    };
    let mut page = QueuePage {
        rows: Vec::new(),
        up_to: find.after,
        is_end: true,
    };
    let (start, end) = (
        numbered_key(&index, find.after.0.saturating_add(1)),
        numbered_key(&index, u64::MAX),
    );
    let table = snapshot.system_table(table)?;
    let index = table.range::<&[u8]>(&start[..]..=&end[..]).map_err(failed)?;
    for (scanned, entry_key) in index.enumerate() {
        if scanned == MAX_SCANNED_ROWS || page.rows.len() == find.max_count {
            page.is_end = false;
            break;
        }
        let position = last_number("synod:outbox", entry_key.map_err(failed)?.0.value()).map_err(corrupt)?;
        page.up_to = Position(position);
        let queued = queues.read(queue, page.up_to, |queued, _| queued)?;
        page.rows.extend(queued.filter(|queued| find.matches(queued)));
    }
    Ok(page)
}

fn count(snapshot: &Snapshot, queue: &str) -> Result<(u64, u64), ResourceError> {
    let (start, end) = (
        queue_key(queue, Position(0)),
        queue_key(queue, Position(u64::MAX)),
    );
    let rows = snapshot.system_table(QUEUE)?;
    let rows = rows.range::<&[u8]>(&start[..]..=&end[..]).map_err(failed)?;
    let attempts_table = snapshot.system_table(ATTEMPTS)?;
    let mut dead_count = 0;
    for attempts_row in attempts_table
        .range::<&[u8]>(&start[..]..=&end[..])
        .map_err(failed)?
    {
        let attempts_row = read_row("synod:outbox_attempts", attempts_row.map_err(failed)?.1.value());
        let (attempts, _): (DeliveryAttempts, UnixMillis) = attempts_row.map_err(corrupt)?;
        dead_count += u64::from(attempts.is_dead);
    }
    Ok((rows.count() as u64, dead_count))
}

fn scheduled(
    snapshot: &Snapshot,
    after: Option<(UnixMillis, Sequence)>,
    max_count: usize,
) -> Result<Vec<MessageHead>, ResourceError> {
    let start = after.map_or(Vec::new(), |(at, Sequence(last))| {
        due_key(at, Sequence(last.saturating_add(1)))
    });
    let (queues, due) = (QueueReader::open(snapshot)?, snapshot.system_table(DUE)?);
    let mut found = Vec::new();
    for row in due.range::<&[u8]>(&start[..]..).map_err(failed)?.take(max_count) {
        let arrival = last_number("synod:outbox_due", row.map_err(failed)?.0.value()).map_err(corrupt)?;
        found.extend(queues.read(PENDING_QUEUE, Position(arrival), |queued, _| queued.message)?);
    }
    Ok(found)
}

// ---- the contract ----

struct RedbOutboxTables {
    store: RedbResource,
    /// The number of publishing commits up to the last one that the outbox has seen.
    seen_count: AtomicU64,
}

impl OutboxStore for RedbResource {
    fn outbox(&self) -> Option<Arc<dyn OutboxTables>> {
        let tables = RedbOutboxTables {
            store: self.clone(),
            seen_count: AtomicU64::new(0),
        };
        self.inner.core.try_open_outbox().then(|| Arc::new(tables) as _)
    }

    async fn publish(
        &self,
        tx: &mut RedbTransaction,
        id: MessageId,
        message: Message,
    ) -> Result<(), PublishError> {
        if !tx.belongs_to(&self.inner) {
            let text = "the local transaction is of another store than the outbox".to_owned();
            return Err(PublishError::Invalid(text));
        }
        // Transactions that publish under the same key run one after the other.
        tx.lock_system_row(NEW, &ordering_key(&message.topic, &message.key))
            .await?;
        let now = self.inner.core.now();
        let (time, is_after_now) = message.time.parts();
        let row = MessageRow {
            id,
            published_at: now,
            deliver_at: if is_after_now {
                now.plus(time)
            } else {
                UnixMillis(time)
            },
            topic: message.topic,
            key: message.key,
            headers: message.headers,
            body: message.body,
        };
        // In the order in which the transaction has published.
        let entry_key = [&tx.intent_count().to_be_bytes()[..], &id.0].concat();
        Ok(tx.put_system_row(NEW, &entry_key, codec::encode(&row)).await?)
    }
}

#[tonic::async_trait]
impl OutboxTables for RedbOutboxTables {
    async fn consumers(&self) -> Result<ConsumerRows, ResourceError> {
        let snapshot = self.store.snapshot()?;
        let next = snapshot
            .system_table(COUNTER)?
            .get(COUNTER_POSITION)
            .map_err(failed)?;
        let table = snapshot.system_table(CONSUMER)?;
        let rows = table.iter().map_err(failed)?.map(|row| {
            let (name, row) = row.map_err(failed)?;
            Ok((text(name.value()), read_consumer(row.value()).map_err(corrupt)?))
        });
        Ok(ConsumerRows {
            rows: rows.collect::<Result<_, ResourceError>>()?,
            next_position: Position(next.map_or(1, |next| next.value())),
        })
    }

    async fn subscribe(&self, consumers: BTreeMap<String, SubscriptionChange>) -> Result<(), ResourceError> {
        self.store
            .write_system_tables(move |tx, _| subscribe(tx, consumers))
            .await
    }

    async fn next_run(&self) -> Result<u64, ResourceError> {
        self.store
            .write_system_tables(|tx, _| next_counter(tx, COUNTER_RUN))
            .await
    }

    async fn find(&self, queue: &str, filter: &QueueFilter) -> Result<QueuePage, ResourceError> {
        let (queue, filter) = (queue.to_owned(), filter.clone());
        self.store
            .read(move |snapshot| find(snapshot, &queue, &filter))
            .await
    }

    async fn count(&self, queue: &str) -> Result<(u64, u64), ResourceError> {
        let queue = queue.to_owned();
        self.store.read(move |snapshot| count(snapshot, &queue)).await
    }

    async fn read(
        &self,
        queue: &str,
        positions: &[Position],
    ) -> Result<BTreeMap<Position, (QueuedMessage, MessageContent)>, ResourceError> {
        let (queue, positions) = (queue.to_owned(), positions.to_vec());
        let reading = self.store.read(move |snapshot| {
            let queues = QueueReader::open(snapshot)?;
            let messages = positions.into_iter().map(|position| {
                let message = queues.read(&queue, position, with_content)?;
                Ok(message.map(|message| (position, message)))
            });
            messages.filter_map(Result::transpose).collect()
        });
        reading.await
    }

    async fn change(&self, changed: QueueChange) -> Result<(), ResourceError> {
        self.store
            .write_system_tables(move |tx, now| change(tx, &changed, now))
            .await
    }

    async fn assign_positions(&self) -> Result<PositionAssignment, ResourceError> {
        let published_count = *self.store.inner.core.published().borrow();
        let now = self.store.inner.core.now();
        let next = {
            let due = self.store.snapshot()?.system_table(DUE)?;
            let first = due.first().map_err(failed)?;
            first.map(|(key, _)| key.value().first_chunk().map_or(0, |at| u64::from_be_bytes(*at)))
        };
        let is_due = next.is_some_and(|at| at <= now.0);
        if is_due {
            self.store.write_system_tables(release).await?;
        }
        let seen_count = self.seen_count.swap(published_count, Ordering::AcqRel);
        Ok(PositionAssignment {
            has_new: is_due || seen_count != published_count,
            next_due: next.map(|at| Duration::from_millis(at.saturating_sub(now.0))),
        })
    }

    async fn published(&self) {
        let seen_count = self.seen_count.load(Ordering::Acquire);
        let mut published = self.store.inner.core.published();
        // The store keeps the sender for as long as this table handle lives.
        let _ = published.wait_for(|count| *count != seen_count).await;
    }

    async fn scheduled(
        &self,
        after: Option<(UnixMillis, Sequence)>,
        max_count: usize,
    ) -> Result<Vec<MessageHead>, ResourceError> {
        self.store
            .read(move |snapshot| scheduled(snapshot, after, max_count))
            .await
    }

    async fn audit_log(
        &self,
        before: Option<u64>,
        max_count: usize,
    ) -> Result<Vec<(u64, String)>, ResourceError> {
        self.store
            .read(move |snapshot| snapshot.audit_log(before, max_count))
            .await
    }

    fn close(&self) {
        self.store.inner.core.close_outbox();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// J9: increment `FORMAT` when these bytes change.
    #[test]
    fn row_encoding_is_stable() {
        let message = MessageRow {
            topic: "t".to_owned(),
            key: Bytes::from_static(b"k"),
            id: MessageId([7; 16]),
            published_at: UnixMillis(300),
            deliver_at: UnixMillis(0),
            headers: [("a".to_owned(), "b".to_owned())].into(),
            body: Bytes::from_static(b"body"),
        };
        let bytes = [
            &[1, b't', 1, b'k', 16][..],
            &[7; 16],
            &[0xac, 2, 0, 1, 1, b'a', 1, b'b', 4],
            b"body",
        ];
        let bytes = bytes.concat();
        assert_eq!(codec::encode(&message)[..], bytes);
        let row = [&5u64.to_be_bytes()[..], &bytes].concat();
        let (arrival, stored) = MessageRowRef::read(&row).unwrap();
        assert_eq!(
            (arrival, stored.topic, stored.key, stored.body),
            (5, "t", &b"k"[..], &b"body"[..])
        );
        for at in 0..row.len() {
            assert!(MessageRowRef::read(&row[..at]).is_err());
        }
        let attempts = DeliveryAttempts {
            is_dead: true,
            failed_count: 3,
            reason: "no".to_owned(),
        };
        assert_eq!(
            codec::encode(&(attempts, UnixMillis(9)))[..],
            [1, 3, 2, b'n', b'o', 9]
        );
        let consumer = ConsumerRow {
            topics: ["t".to_owned()].into(),
            cursor: ConsumerCursor {
                watermark: Position(2),
                confirmed: Position(3),
                acknowledged: Position(4),
                resource: None,
            },
        };
        assert_eq!(codec::encode(&consumer)[..], [1, 1, b't', 2, 3, 4, 0]);
        assert_eq!(
            queue_key("c", Position(258)),
            [0, 1, b'c', 0, 0, 0, 0, 0, 0, 1, 2]
        );
    }
}
