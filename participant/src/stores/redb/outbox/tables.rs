//! The layout of the outbox's tables, and the operations that keep their indexes consistent.
//!
//! | table | key | value |
//! |---|---|---|
//! | `synod:outbox` | sequence number | [`MessageRow`] |
//! | `synod:outbox_content` | first sequence number | [`MessageContent`] |
//! | `synod:outbox_key` | queue, key, sequence number | index of the rows that are not scheduled |
//! | `synod:outbox_head` | queue, sequence number | index of the first of those per key, and all without a key |
//! | `synod:outbox_due` | queue, due time, sequence number | index of the scheduled rows |
//! | `synod:outbox_parked` | queue, key, source, id, sequence number | index of the parked rows |
//! | `synod:outbox_subscription` | topic, consumer | none |
//!
//! In a key, names are length-prefixed and numbers are big-endian.

use std::collections::BTreeMap;

use ::redb::{ReadOnlyTable, ReadTransaction, ReadableTable, Table, TableDefinition, WriteTransaction};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use synod_proto::codec;
use synod_proto::ids::{Gtid, Sequence, UnixMillis};

use crate::outbox::store::{MessageState, Queue, RowId};
use crate::stores::redb::format::{AccessError, ByteTable, CorruptRow, read_row};
use crate::stores::redb::system_tables::{last_number, next_counter, numbered_key};

const ROWS: ByteTable = TableDefinition::new("synod:outbox");
const CONTENTS: ByteTable = TableDefinition::new("synod:outbox_content");
const KEYS: ByteTable = TableDefinition::new("synod:outbox_key");
const HEADS: ByteTable = TableDefinition::new("synod:outbox_head");
const DUE: ByteTable = TableDefinition::new("synod:outbox_due");
const PARKED: ByteTable = TableDefinition::new("synod:outbox_parked");
const SUBSCRIPTIONS: ByteTable = TableDefinition::new("synod:outbox_subscription");

const COUNTER_SEQUENCE: &str = "sequence";

/// The value of an index entry.
const EMPTY: &[u8] = &[];

/// One consumer's copy of a message, without its content.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MessageRow {
    pub(crate) consumer: String,
    pub(crate) topic: String,
    pub(crate) source: String,
    pub(crate) id: String,
    pub(crate) key: Bytes,
    pub(crate) time: Option<UnixMillis>,
    pub(crate) body_bytes: u64,
    /// Set on insertion. The content stays under this number when a scheduled message is renumbered.
    pub(crate) first_sequence: Sequence,
    pub(crate) state: RowState,
    pub(crate) is_forced: bool,
    pub(crate) attempt_count: u32,
    pub(crate) failed_count: u32,
    pub(crate) requeue_count: u32,
    pub(crate) reason: String,
    pub(crate) gtid: Option<Gtid>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum RowState {
    Scheduled { due_at: UnixMillis },
    Ready,
    Retrying { failed_at: UnixMillis, delay_ms: u64 },
    Dead,
}

/// The large and immutable part of a message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MessageContent {
    pub(crate) headers: BTreeMap<String, String>,
    pub(crate) body: Bytes,
}

impl MessageRow {
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, CorruptRow> {
        read_row("synod:outbox", bytes)
    }

    pub(crate) fn queue(&self) -> Queue {
        Queue {
            consumer: self.consumer.clone(),
            topic: self.topic.clone(),
        }
    }

    /// A message is pending from its due time, even if no relay has released it.
    pub(crate) fn message_state(&self, now: UnixMillis) -> MessageState {
        match self.state {
            RowState::Scheduled { due_at } if due_at > now => MessageState::Scheduled,
            RowState::Scheduled { .. } | RowState::Ready | RowState::Retrying { .. } => MessageState::Pending,
            RowState::Dead => MessageState::Dead,
        }
    }

    pub(crate) fn is_ready(&self, now: UnixMillis) -> bool {
        match self.state {
            RowState::Ready => true,
            // The absolute difference keeps a clock that was set back from postponing the retry.
            RowState::Retrying { failed_at, delay_ms } => now.0.abs_diff(failed_at.0) >= delay_ms,
            RowState::Scheduled { .. } | RowState::Dead => false,
        }
    }

    fn queue_prefix(&self) -> Bytes {
        codec::encode(&(&self.consumer, &self.topic))
    }

    fn key_prefix(&self) -> Bytes {
        codec::encode(&(&self.consumer, &self.topic, &self.key))
    }

    fn due_key(&self, due_at: UnixMillis, sequence: Sequence) -> Vec<u8> {
        numbered_key(&numbered_key(&self.queue_prefix(), due_at.0), sequence.0)
    }

    fn parked_key(&self) -> Bytes {
        codec::encode(&(&self.consumer, &self.topic, &self.key, &self.source, &self.id))
    }
}

fn queue_prefix(queue: &Queue) -> Bytes {
    codec::encode(&(&queue.consumer, &queue.topic))
}

fn subscription_key(queue: &Queue) -> Bytes {
    codec::encode(&(&queue.topic, &queue.consumer))
}

/// Deletes all messages, and keeps the subscriptions.
pub(crate) fn delete_messages(tx: &WriteTransaction) -> Result<(), AccessError> {
    for table in [ROWS, CONTENTS, KEYS, HEADS, DUE, PARKED] {
        tx.delete_table(table)?;
    }
    QueueWriter::for_writing(tx).map(drop)
}

/// The outbox's tables, opened in a snapshot or in a write transaction.
pub(crate) struct QueueTables<T> {
    rows: T,
    contents: T,
    keys: T,
    heads: T,
    due: T,
    parked: T,
    subscriptions: T,
}

pub(crate) type QueueReader = QueueTables<ReadOnlyTable<&'static [u8], &'static [u8]>>;
pub(crate) type QueueWriter<'tx> = QueueTables<Table<'tx, &'static [u8], &'static [u8]>>;

impl QueueReader {
    pub(crate) fn for_reading(tx: &ReadTransaction) -> Result<Self, AccessError> {
        Self::open(|table| tx.open_table(table))
    }
}

impl<T: ReadableTable<&'static [u8], &'static [u8]>> QueueTables<T> {
    fn open(open: impl Fn(ByteTable) -> Result<T, ::redb::TableError>) -> Result<Self, AccessError> {
        Ok(Self {
            rows: open(ROWS)?,
            contents: open(CONTENTS)?,
            keys: open(KEYS)?,
            heads: open(HEADS)?,
            due: open(DUE)?,
            parked: open(PARKED)?,
            subscriptions: open(SUBSCRIPTIONS)?,
        })
    }

    fn get(&self, sequence: Sequence) -> Result<Option<MessageRow>, AccessError> {
        let row = self.rows.get(&sequence.0.to_be_bytes()[..])?;
        Ok(row.map(|row| MessageRow::decode(row.value())).transpose()?)
    }

    /// Returns a row if it still exists.
    pub(crate) fn find(&self, id: &RowId) -> Result<Option<MessageRow>, AccessError> {
        Ok(self.get(id.sequence)?.filter(|row| row.id == id.id))
    }

    /// Returns the row that an index entry refers to.
    pub(crate) fn row(&self, sequence: Sequence) -> Result<MessageRow, AccessError> {
        let missing = CorruptRow::new("synod:outbox", "an index refers to it, but it is missing");
        Ok(self.get(sequence)?.ok_or(missing)?)
    }

    pub(crate) fn content(&self, row: &MessageRow) -> Result<MessageContent, AccessError> {
        let table = "synod:outbox_content";
        let content = self.contents.get(&row.first_sequence.0.to_be_bytes()[..])?;
        let content = content.ok_or(CorruptRow::new(table, "it is missing"))?;
        Ok(read_row(table, content.value())?)
    }

    /// Iterates over the rows of all queues with a greater sequence number.
    pub(crate) fn rows_after(
        &self,
        after: Sequence,
    ) -> Result<impl Iterator<Item = Result<(Sequence, MessageRow), AccessError>>, AccessError> {
        let start = after.0.saturating_add(1).to_be_bytes();
        Ok(self.rows.range::<&[u8]>(&start[..]..)?.map(|entry| {
            let (key, row) = entry?;
            let sequence = Sequence(last_number("synod:outbox", key.value())?);
            Ok((sequence, MessageRow::decode(row.value())?))
        }))
    }

    /// Iterates over the first row of each key and the rows without a key, in sequence order.
    pub(crate) fn heads(&self, queue: &Queue) -> Result<Sequences<'_>, AccessError> {
        Sequences::numbered(&self.heads, &queue_prefix(queue), 0)
    }

    /// Iterates over the rows of a key that are not scheduled, in sequence order.
    pub(crate) fn rows_of_key(&self, queue: &Queue, key: &Bytes) -> Result<Sequences<'_>, AccessError> {
        let prefix = codec::encode(&(&queue.consumer, &queue.topic, key));
        Sequences::numbered(&self.keys, &prefix, 0)
    }

    /// Returns the row that must be delivered after this one, if there is one.
    pub(crate) fn successor(
        &self,
        sequence: Sequence,
        row: &MessageRow,
    ) -> Result<Option<Sequence>, AccessError> {
        if row.key.is_empty() {
            return Ok(None);
        }
        let mut later = Sequences::numbered(&self.keys, &row.key_prefix(), sequence.0 + 1)?;
        later.next().transpose()
    }

    /// Iterates over the scheduled rows that are due, in order of due time and then of sequence number.
    pub(crate) fn due(&self, queue: &Queue, now: UnixMillis) -> Result<Sequences<'_>, AccessError> {
        let prefix = queue_prefix(queue);
        let end = numbered_key(&prefix, now.0.saturating_add(1));
        Ok(Sequences(self.due.range::<&[u8]>(&prefix[..]..&end[..])?))
    }

    pub(crate) fn is_subscribed(&self, queue: &Queue) -> Result<bool, AccessError> {
        Ok(self.subscriptions.get(&subscription_key(queue)[..])?.is_some())
    }

    pub(crate) fn subscriptions(&self) -> Result<Vec<Queue>, AccessError> {
        subscriptions(&self.subscriptions, &[])
    }
}

/// Returns the subscriptions to a topic, without opening the other tables.
pub(crate) fn subscriptions_to(tx: &ReadTransaction, topic: &str) -> Result<Vec<Queue>, AccessError> {
    subscriptions(&tx.open_table(SUBSCRIPTIONS)?, &codec::encode(&topic))
}

fn subscriptions(
    table: &impl ReadableTable<&'static [u8], &'static [u8]>,
    prefix: &[u8],
) -> Result<Vec<Queue>, AccessError> {
    let mut queues = Vec::new();
    for entry in table.range::<&[u8]>(prefix..)? {
        let (key, _) = entry?;
        if !key.value().starts_with(prefix) {
            break;
        }
        let (topic, consumer) = read_row("synod:outbox_subscription", key.value())?;
        queues.push(Queue { consumer, topic });
    }
    Ok(queues)
}

impl<'tx> QueueWriter<'tx> {
    /// Opens the tables, and creates those that do not exist.
    pub(crate) fn for_writing(tx: &'tx WriteTransaction) -> Result<Self, AccessError> {
        Self::open(|table| tx.open_table(table))
    }

    /// Appends a message to its queue. `content` is an encoded [`MessageContent`].
    pub(crate) fn append(
        &mut self,
        tx: &WriteTransaction,
        mut row: MessageRow,
        content: &[u8],
    ) -> Result<Sequence, AccessError> {
        let sequence = Sequence(next_counter(tx, COUNTER_SEQUENCE)?);
        row.first_sequence = sequence;
        self.contents.insert(&sequence.0.to_be_bytes()[..], content)?;
        self.link(sequence, &row).map(|()| sequence)
    }

    /// Like [`append`](Self::append), unless the queue already holds the message.
    pub(crate) fn park(
        &mut self,
        tx: &WriteTransaction,
        row: MessageRow,
        content: &MessageContent,
    ) -> Result<(), AccessError> {
        let identity = row.parked_key();
        for sequence in Sequences::numbered(&self.parked, &identity, 0)? {
            if self.content(&self.row(sequence?)?)?.body == content.body {
                return Ok(());
            }
        }
        let sequence = self.append(tx, row, &codec::encode(content))?;
        self.parked
            .insert(&numbered_key(&identity, sequence.0)[..], EMPTY)?;
        Ok(())
    }

    /// Moves a scheduled row to the end of its queue.
    pub(crate) fn release(&mut self, tx: &WriteTransaction, sequence: Sequence) -> Result<(), AccessError> {
        let mut row = self.row(sequence)?;
        self.unlink(sequence, &row)?;
        row.state = RowState::Ready;
        self.link(Sequence(next_counter(tx, COUNTER_SEQUENCE)?), &row)
    }

    /// Overwrites a row. The change must not affect the indexes.
    pub(crate) fn update(&mut self, sequence: Sequence, row: &MessageRow) -> Result<(), AccessError> {
        self.rows
            .insert(&sequence.0.to_be_bytes()[..], &codec::encode(row)[..])?;
        Ok(())
    }

    pub(crate) fn delete(&mut self, sequence: Sequence, row: &MessageRow) -> Result<(), AccessError> {
        self.contents.remove(&row.first_sequence.0.to_be_bytes()[..])?;
        self.parked
            .remove(&numbered_key(&row.parked_key(), sequence.0)[..])?;
        self.unlink(sequence, row)
    }

    /// Returns whether the subscription is new.
    pub(crate) fn subscribe(&mut self, queue: &Queue) -> Result<bool, AccessError> {
        Ok(self
            .subscriptions
            .insert(&subscription_key(queue)[..], EMPTY)?
            .is_none())
    }

    /// Returns whether the subscription existed.
    pub(crate) fn unsubscribe(&mut self, queue: &Queue) -> Result<bool, AccessError> {
        Ok(self.subscriptions.remove(&subscription_key(queue)[..])?.is_some())
    }

    /// Inserts a row and its index entries. `sequence` is the highest number so far.
    fn link(&mut self, sequence: Sequence, row: &MessageRow) -> Result<(), AccessError> {
        self.update(sequence, row)?;
        if let RowState::Scheduled { due_at } = row.state {
            self.due.insert(&row.due_key(due_at, sequence)[..], EMPTY)?;
            return Ok(());
        }
        if self.successor(Sequence(0), row)?.is_none() {
            self.heads
                .insert(&numbered_key(&row.queue_prefix(), sequence.0)[..], EMPTY)?;
        }
        self.keys
            .insert(&numbered_key(&row.key_prefix(), sequence.0)[..], EMPTY)?;
        Ok(())
    }

    /// Removes a row and its index entries.
    fn unlink(&mut self, sequence: Sequence, row: &MessageRow) -> Result<(), AccessError> {
        self.rows.remove(&sequence.0.to_be_bytes()[..])?;
        if let RowState::Scheduled { due_at } = row.state {
            self.due.remove(&row.due_key(due_at, sequence)[..])?;
            return Ok(());
        }
        self.keys
            .remove(&numbered_key(&row.key_prefix(), sequence.0)[..])?;
        let queue = row.queue_prefix();
        let was_head = self
            .heads
            .remove(&numbered_key(&queue, sequence.0)[..])?
            .is_some();
        if was_head && let Some(next) = self.successor(sequence, row)? {
            self.heads.insert(&numbered_key(&queue, next.0)[..], EMPTY)?;
        }
        Ok(())
    }
}

/// Iterates over the sequence numbers in a range of an index.
pub(crate) struct Sequences<'a>(::redb::Range<'a, &'static [u8], &'static [u8]>);

impl<'a> Sequences<'a> {
    /// Selects the entries that consist of `prefix` and a number of at least `first`.
    fn numbered(
        index: &'a impl ReadableTable<&'static [u8], &'static [u8]>,
        prefix: &[u8],
        first: u64,
    ) -> Result<Self, AccessError> {
        let (start, end) = (numbered_key(prefix, first), numbered_key(prefix, u64::MAX));
        Ok(Self(index.range::<&[u8]>(&start[..]..=&end[..])?))
    }
}

impl Iterator for Sequences<'_> {
    type Item = Result<Sequence, AccessError>;

    fn next(&mut self) -> Option<Self::Item> {
        let entry = self.0.next()?.map_err(AccessError::from);
        Some(entry.and_then(|(key, _)| Ok(Sequence(last_number("synod:outbox", key.value())?))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stores::redb::outbox::write::Publication;

    /// J9: increment `FORMAT` when these bytes change.
    #[test]
    fn row_encoding_is_stable() {
        let row = MessageRow {
            consumer: "c".into(),
            topic: "t".into(),
            source: "s".into(),
            id: "i".into(),
            key: Bytes::from_static(b"k"),
            time: Some(UnixMillis(300)),
            body_bytes: 4,
            first_sequence: Sequence(5),
            state: RowState::Dead,
            is_forced: true,
            attempt_count: 7,
            failed_count: 6,
            requeue_count: 8,
            reason: "no".into(),
            gtid: None,
        };
        let bytes = b"\x01c\x01t\x01s\x01i\x01k\x01\xac\x02\x04\x05\x03\x01\x07\x06\x08\x02no\x00";
        assert_eq!(codec::encode(&row)[..], bytes[..]);
        assert_eq!(MessageRow::decode(bytes).unwrap(), row);
        for length in 0..bytes.len() {
            assert!(MessageRow::decode(&bytes[..length]).is_err());
        }

        let (due_at, failed_at, delay_ms) = (UnixMillis(7), UnixMillis(8), 9);
        let states = (
            RowState::Scheduled { due_at },
            RowState::Ready,
            RowState::Retrying { failed_at, delay_ms },
        );
        assert_eq!(codec::encode(&states)[..], [0, 7, 1, 2, 8, 9]);

        let content = MessageContent {
            headers: [("a".into(), "b".into())].into(),
            body: Bytes::from_static(b"body"),
        };
        assert_eq!(codec::encode(&content)[..], b"\x01\x01a\x01b\x04body"[..]);
        let publication = Publication {
            rows: vec![row.clone()],
            content: b"x",
        };
        assert_eq!(
            codec::encode(&publication),
            [b"\x01", &bytes[..], b"\x01x"].concat()
        );

        let due_key = b"\x01c\x01t\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\x01\x02";
        assert_eq!(row.due_key(due_at, Sequence(258)), due_key);
        assert_eq!(row.key_prefix()[..], b"\x01c\x01t\x01k"[..]);
        assert_eq!(row.parked_key()[..], b"\x01c\x01t\x01k\x01s\x01i"[..]);
        assert_eq!(subscription_key(&row.queue())[..], b"\x01t\x01c"[..]);
    }
}
