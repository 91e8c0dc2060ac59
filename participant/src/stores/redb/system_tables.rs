//! System tables: the audit log, and helpers for the [outbox] and [inbox]
//! tables.

use std::ops::Bound::{Excluded, Unbounded};

use ::redb::{Key, ReadOnlyTable, ReadableTable, TableDefinition, Value, WriteTransaction};
use synod_proto::ids::UnixMillis;

use super::format::{ByteTable, CorruptRow};
use super::rows::WriteError;
use super::snapshot::{Snapshot, failed};
use super::{inbox, outbox};
use crate::resource::ResourceError;

/// Maximum number of rows deleted or released by one local transaction, so that other requests can run
/// between batches.
pub(super) const MAX_SWEEP_ROWS: usize = 4096;

/// Maximum number of audit records retained.
const MAX_AUDIT_RECORDS: u64 = 10_000;

pub(super) const COUNTER: TableDefinition<'static, &'static str, u64> =
    TableDefinition::new("synod:outbox_counter");
/// Audit log of operator actions on the database, its outbox and its inbox.
const AUDIT_LOG: ByteTable = TableDefinition::new("synod:audit_log");
const COUNTER_AUDIT_LOG: &str = "audit_log";

/// Creates the tables, so that read transactions can open them.
pub(super) fn create(tx: &WriteTransaction) -> Result<(), ::redb::TableError> {
    for table in [
        outbox::QUEUE,
        outbox::KEYS,
        outbox::ATTEMPTS,
        outbox::DUE,
        outbox::CONSUMER,
        inbox::INBOX,
        inbox::SENDER,
        AUDIT_LOG,
    ] {
        tx.open_table(table)?;
    }
    tx.open_table(COUNTER).map(drop)
}

pub(super) fn append_audit_record(
    tx: &WriteTransaction,
    now: UnixMillis,
    text: &str,
) -> Result<(), WriteError> {
    let number = next_counter(tx, COUNTER_AUDIT_LOG)?;
    let mut records = tx.open_table(AUDIT_LOG)?;
    let text = format!("{} ms: {text}", now.0);
    records.insert(&number.to_be_bytes()[..], text.as_bytes())?;
    if number > MAX_AUDIT_RECORDS {
        records.remove(&(number - MAX_AUDIT_RECORDS).to_be_bytes()[..])?;
    }
    Ok(())
}

/// Returns the counter's next value, starting at 1.
pub(super) fn next_counter(tx: &WriteTransaction, name: &'static str) -> Result<u64, WriteError> {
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

impl Snapshot {
    /// Opens a system table.
    pub(super) fn system_table<K: Key + 'static, V: Value + 'static>(
        &self,
        table: TableDefinition<'static, K, V>,
    ) -> Result<ReadOnlyTable<K, V>, ResourceError> {
        self.tx().open_table(table).map_err(failed)
    }

    /// Returns audit records with their numbers, newest first. If `before` is given, returns only records
    /// with a lower number.
    pub(super) fn audit_log(
        &self,
        before: Option<u64>,
        max_count: usize,
    ) -> Result<Vec<(u64, String)>, ResourceError> {
        let table = self.system_table(AUDIT_LOG)?;
        let end = before.map(u64::to_be_bytes);
        let end = end.as_ref().map_or(Unbounded, |end| Excluded(&end[..]));
        let rows = table.range::<&[u8]>((Unbounded, end)).map_err(failed)?;
        let mut records = Vec::new();
        for row in rows.rev().take(max_count) {
            let (number, text) = row.map_err(failed)?;
            let number = number.value().first_chunk::<8>().copied().unwrap_or_default();
            records.push((
                u64::from_be_bytes(number),
                String::from_utf8_lossy(text.value()).into_owned(),
            ));
        }
        Ok(records)
    }
}
