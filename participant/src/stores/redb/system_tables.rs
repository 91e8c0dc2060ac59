//! Helpers for the tables of [outbox](super::outbox) and [inbox](super::inbox), and the records of operators.

use std::ops::Bound::{Excluded, Unbounded};

use ::redb::{Key, ReadOnlyTable, ReadableTable, TableDefinition, Value, WriteTransaction};
use synod_proto::ids::UnixMillis;

use super::format::{ByteTable, DamagedRow};
use super::rows::WriteError;
use super::snapshot::{Snapshot, failed};
use super::{inbox, outbox};
use crate::resource::ResourceError;

/// The most rows that one local transaction deletes or releases. The next one continues, and other requests get their
/// turn in between.
pub(super) const SWEEP_COUNT_MAX: usize = 4096;

/// The most of an operator's actions that are kept.
const RECORD_COUNT_MAX: u64 = 10_000;

pub(super) const COUNTER: TableDefinition<'static, &'static str, u64> =
    TableDefinition::new("synod:outbox_counter");
/// What operators did, to the database itself, to its outbox, or to its inbox.
const RECORD: ByteTable = TableDefinition::new("synod:outbox_record");
const COUNTER_RECORD: &str = "record";

/// Makes the tables, so that readers find them.
pub(super) fn create(tx: &WriteTransaction) -> Result<(), ::redb::TableError> {
    for table in [
        outbox::QUEUE,
        outbox::KEYS,
        outbox::ATTEMPTS,
        outbox::DUE,
        outbox::CONSUMER,
        inbox::INBOX,
        inbox::ORIGIN,
        RECORD,
    ] {
        tx.open_table(table)?;
    }
    tx.open_table(COUNTER).map(drop)
}

pub(super) fn record(tx: &WriteTransaction, now: UnixMillis, text: &str) -> Result<(), WriteError> {
    let number = next_counter(tx, COUNTER_RECORD)?;
    let mut records = tx.open_table(RECORD)?;
    let text = format!("{} ms: {text}", now.0);
    records.insert(&number.to_be_bytes()[..], text.as_bytes())?;
    if number > RECORD_COUNT_MAX {
        records.remove(&(number - RECORD_COUNT_MAX).to_be_bytes()[..])?;
    }
    Ok(())
}

/// The next value of the counter, from 1.
pub(super) fn next_counter(tx: &WriteTransaction, name: &'static str) -> Result<u64, WriteError> {
    let mut counters = tx.open_table(COUNTER)?;
    let value = counters.get(name)?.map_or(0, |value| value.value()).max(1);
    counters.insert(name, value + 1)?;
    Ok(value)
}

/// The key of a row that belongs to a name and has a number there.
pub(super) fn named(name: &[u8], number: u64) -> Vec<u8> {
    [name, &number.to_be_bytes()[..]].concat()
}

pub(super) fn last_number(table: &'static str, key: &[u8]) -> Result<u64, DamagedRow> {
    let bytes = key
        .last_chunk::<8>()
        .ok_or(DamagedRow::new(table, "its key is too short"))?;
    Ok(u64::from_be_bytes(*bytes))
}

impl Snapshot {
    /// A table under a reserved name.
    pub(super) fn own_table<K: Key + 'static, V: Value + 'static>(
        &self,
        table: TableDefinition<'static, K, V>,
    ) -> Result<ReadOnlyTable<K, V>, ResourceError> {
        self.tx().open_table(table).map_err(failed)
    }

    /// The records of operators' actions with their numbers, the latest first. With `before`, only those with a lower
    /// number.
    pub(super) fn records(
        &self,
        before: Option<u64>,
        count_max: usize,
    ) -> Result<Vec<(u64, String)>, ResourceError> {
        let table = self.own_table(RECORD)?;
        let end = before.map(u64::to_be_bytes);
        let end = end.as_ref().map_or(Unbounded, |end| Excluded(&end[..]));
        let rows = table.range::<&[u8]>((Unbounded, end)).map_err(failed)?;
        let mut records = Vec::new();
        for row in rows.rev().take(count_max) {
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
