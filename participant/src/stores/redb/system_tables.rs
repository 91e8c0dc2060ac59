//! The audit log and the counters, and helpers for the tables of the outbox and the inbox.

use std::ops::Bound::{Excluded, Unbounded};
use std::time::Duration;

use ::redb::{ReadTransaction, ReadableTable, TableDefinition, WriteTransaction};
use synod_proto::codec;
use synod_proto::history::PublishedMessage;
use synod_proto::ids::{Gtid, UnixMillis};

use super::format::{ACCEPTANCES, AccessError, ByteTable, CorruptRow};
use crate::outbox::store::{Acceptance, AuditRecord};

/// Maximum number of rows deleted or released by one local transaction, so that other requests can run
/// between batches.
pub(super) const MAX_SWEEP_ROWS: usize = 1024;

/// Maximum number of audit records retained.
const MAX_AUDIT_RECORDS: u64 = 10_000;

const COUNTER: TableDefinition<'static, &'static str, u64> = TableDefinition::new("synod:counter");
/// Audit log of operator actions on the database, its outbox and its inbox.
const AUDIT_LOG: ByteTable = TableDefinition::new("synod:audit_log");
const COUNTER_AUDIT_LOG: &str = "audit_log";

/// Creates the tables, so that read transactions can open them.
pub(super) fn create(tx: &WriteTransaction) -> Result<(), AccessError> {
    tx.open_table(COUNTER)?;
    tx.open_table(AUDIT_LOG)?;
    Ok(())
}

/// Returns whether the row is new.
pub(super) fn insert_acceptance(tx: &WriteTransaction, row: &Acceptance) -> Result<bool, AccessError> {
    let key = codec::encode(&(&row.kind, &row.topic, &row.consumer));
    Ok(tx.open_table(ACCEPTANCES)?.insert(&key[..], &[][..])?.is_none())
}

pub(super) fn append_audit_record(
    tx: &WriteTransaction,
    now: UnixMillis,
    text: &str,
    deleted: &[PublishedMessage],
) -> Result<(), AccessError> {
    let number = next_counter(tx, COUNTER_AUDIT_LOG)?;
    let mut records = tx.open_table(AUDIT_LOG)?;
    let mut row = codec::encode(&(now, text)).to_vec();
    for message in deleted {
        codec::append(message, &mut row);
    }
    records.insert(&number.to_be_bytes()[..], &row[..])?;
    if number > MAX_AUDIT_RECORDS {
        records.remove(&(number - MAX_AUDIT_RECORDS).to_be_bytes()[..])?;
    }
    Ok(())
}

/// See [`OutboxTables::audit_log`](crate::outbox::store::OutboxTables::audit_log).
pub(super) fn audit_log(
    tx: &ReadTransaction,
    gtid: Option<Gtid>,
    before: Option<u64>,
    max_count: usize,
) -> Result<Vec<AuditRecord>, AccessError> {
    let table = tx.open_table(AUDIT_LOG)?;
    let end = before.map(u64::to_be_bytes);
    let end = end.as_ref().map_or(Unbounded, |end| Excluded(&end[..]));
    let mut records = Vec::new();
    for row in table.range::<&[u8]>((Unbounded, end))?.rev() {
        if records.len() == max_count {
            break;
        }
        let (number, record) = row?;
        let corrupt = |_| CorruptRow::new("synod:audit_log", "it cannot be decoded");
        let mut rest = record.value();
        let (recorded_at, text) = codec::take(&mut rest).map_err(corrupt)?;
        let deleted: Vec<PublishedMessage> = codec::decode_all(rest).map_err(corrupt)?;
        if gtid.is_some_and(|gtid| deleted.iter().all(|message| message.gtid != gtid)) {
            continue;
        }
        records.push(AuditRecord {
            number: last_number("synod:audit_log", number.value())?,
            recorded_at,
            text,
            deleted,
        });
    }
    Ok(records)
}

/// Returns the counter's next value, starting at 1.
pub(super) fn next_counter(tx: &WriteTransaction, name: &'static str) -> Result<u64, AccessError> {
    let mut counters = tx.open_table(COUNTER)?;
    let value = counters.get(name)?.map_or(0, |value| value.value()).max(1);
    counters.insert(name, value + 1)?;
    Ok(value)
}

/// Builds a row key from a prefix and a big-endian number.
pub(super) fn numbered_key(name: &[u8], number: u64) -> Vec<u8> {
    [name, &number.to_be_bytes()[..]].concat()
}

pub(super) fn last_number(table: &'static str, key: &[u8]) -> Result<u64, CorruptRow> {
    let bytes = key
        .last_chunk::<8>()
        .ok_or(CorruptRow::new(table, "its key is too short"))?;
    Ok(u64::from_be_bytes(*bytes))
}

pub(super) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
