//! The inbox's [storage contract](crate::inbox::store) on a redb file.
//!
//! | table | key | value |
//! |---|---|---|
//! | `synod:inbox` | inbox, topic, source, id | the gtid of the handler's global transaction, if it had one, and the digest: the deduplication row |
//! | `synod:inbox_time` | inbox, whether the row is timed, the start of its retention, topic, source, id | the message's time: the index for pruning |
//! | `synod:inbox_horizon` | inbox | the horizon |
//!
//! Pruning takes no row locks. It raises the horizon and deletes the rows in one redb transaction, and a delivery reads
//! its row and the horizon from one snapshot, so it sees both changes or neither.

use std::time::Duration;

use ::redb::{ReadableTable, TableDefinition, WriteTransaction};
use bytes::Bytes;
use synod_proto::codec;
use synod_proto::ids::{Gtid, UnixMillis};

use super::format::{AccessError, ByteTable, CorruptRow};
use super::snapshot::{Snapshot, failed};
use super::system_tables::{MAX_SWEEP_ROWS, last_number, millis, numbered_key};
use super::{LocalTransaction, RedbDatabase, RedbTransaction};
use crate::inbox::Delivery;
use crate::inbox::store::{BaseStore, DedupState, InboxStore, Retention, digest};
use crate::resource::ResourceError;

const APPLIED_NAME: &str = "synod:inbox";
const TIMES_NAME: &str = "synod:inbox_time";
const APPLIED: ByteTable = TableDefinition::new(APPLIED_NAME);
const TIMES: ByteTable = TableDefinition::new(TIMES_NAME);
pub(super) const HORIZONS: ByteTable = TableDefinition::new("synod:inbox_horizon");

impl BaseStore for RedbDatabase {
    async fn begin_local_within(&self, _timeout: Duration) -> Result<LocalTransaction, ResourceError> {
        self.begin_local()
    }

    async fn record_in_branch(
        &self,
        tx: &mut Box<RedbTransaction>,
        inbox: &str,
        delivery: &Delivery,
        gtid: Gtid,
    ) -> Result<DedupState, ResourceError> {
        self.deduplicate(tx, inbox, &[delivery], Some(gtid)).await
    }
}

impl InboxStore for RedbDatabase {
    type Local = LocalTransaction;
    type Base = Self;

    fn base(&self) -> &Self {
        self
    }

    async fn begin_deliveries(
        &self,
        inbox: &str,
        deliveries: &[&Delivery],
        _timeout: Duration,
    ) -> Result<(LocalTransaction, DedupState), ResourceError> {
        let mut tx = self.begin_local()?;
        let state = self.deduplicate(&mut tx, inbox, deliveries, None).await?;
        Ok((tx, state))
    }

    async fn transaction_of(&self, inbox: &str, delivery: &Delivery) -> Result<Option<Gtid>, ResourceError> {
        let applied = self.snapshot()?.tx().open_table(APPLIED).map_err(failed)?;
        let row = applied.get(&row_key(inbox, delivery)[..]).map_err(failed)?;
        Ok(row.and_then(|row| {
            row.value()
                .first_chunk()
                .and_then(|gtid| Gtid::from_bytes(*gtid).ok())
        }))
    }

    async fn between_deliveries(tx: &mut LocalTransaction) -> Result<(), ResourceError> {
        // A handler may have ignored an error that rolled the transaction back.
        tx.check_open()
    }

    async fn commit_local(tx: LocalTransaction) -> Result<(), ResourceError> {
        tx.commit().await
    }

    async fn prune(&self, inbox: &str, retention: Retention) -> Result<u64, ResourceError> {
        let times = self.snapshot()?.tx().open_table(TIMES).map_err(failed)?;
        // An idle inbox must not cause a sync.
        if expired(&times, inbox, retention, self.inner.core.now(), 1)?.is_empty() {
            return Ok(0);
        }
        drop(times);
        let inbox = inbox.to_owned();
        self.write_system_tables(move |tx, now| prune(tx, &inbox, retention, now))
            .await
    }
}

impl RedbDatabase {
    /// Locks the deliveries' rows, and inserts the missing ones.
    async fn deduplicate(
        &self,
        tx: &mut RedbTransaction,
        inbox: &str,
        deliveries: &[&Delivery],
        gtid: Option<Gtid>,
    ) -> Result<DedupState, ResourceError> {
        let keys: Vec<_> = deliveries
            .iter()
            .map(|delivery| row_key(inbox, delivery))
            .collect();
        // Locking in sorted order prevents deadlocks between overlapping batches.
        let mut sorted: Vec<_> = keys.iter().collect();
        sorted.sort_unstable();
        for key in sorted {
            tx.lock_system_row(APPLIED_NAME, key).await?;
        }
        let state = dedup_state(&self.snapshot()?, inbox, deliveries, &keys)?;
        let now = self.inner.core.now();
        for (index, key) in keys.iter().enumerate() {
            if state.is_new[index] {
                let time_key = time_key(inbox, deliveries[index], now);
                let number = |number: u64| Bytes::copy_from_slice(&number.to_be_bytes());
                let time = deliveries[index].time.map_or(0, |time| time.0);
                let mut row = gtid.map_or_else(Vec::new, |gtid| gtid.to_bytes().into());
                row.extend(digest(deliveries[index]).to_be_bytes());
                tx.put_system_row(APPLIED_NAME, key, row.into()).await?;
                tx.put_system_row(TIMES_NAME, &time_key, number(time)).await?;
            }
        }
        Ok(state)
    }
}

pub(super) fn create_tables(tx: &WriteTransaction) -> Result<(), AccessError> {
    for table in [APPLIED, TIMES, HORIZONS] {
        tx.open_table(table)?;
    }
    Ok(())
}

/// Returns each inbox and topic that has a deduplication row.
pub(super) fn handled_topics(tx: &WriteTransaction) -> Result<Vec<(String, String)>, AccessError> {
    let applied = tx.open_table(APPLIED)?;
    let (mut handled, mut start) = (Vec::new(), Vec::new());
    while let Some(entry) = applied.range::<&[u8]>(&start[..]..)?.next() {
        let names: (String, String) = codec::take(&mut entry?.0.value())
            .map_err(|_| CorruptRow::new(APPLIED_NAME, "its key cannot be decoded"))?;
        // The length of a source follows. It is at most 255, so its encoding sorts below these bytes.
        start = [&codec::encode(&names)[..], &[0xff; 8]].concat();
        handled.push(names);
    }
    Ok(handled)
}

fn dedup_state(
    snapshot: &Snapshot,
    inbox: &str,
    deliveries: &[&Delivery],
    keys: &[Bytes],
) -> Result<DedupState, AccessError> {
    let applied = snapshot.tx().open_table(APPLIED)?;
    let mut stored = Vec::new();
    for key in keys {
        let row = applied.get(&key[..])?;
        stored.push(
            row.map(|row| last_number(APPLIED_NAME, row.value()))
                .transpose()?,
        );
    }
    let horizon = horizon(&snapshot.tx().open_table(HORIZONS)?, inbox)?;
    Ok(DedupState::new(deliveries, &stored, horizon))
}

pub(super) fn horizon(
    horizons: &impl ReadableTable<&'static [u8], &'static [u8]>,
    inbox: &str,
) -> Result<UnixMillis, AccessError> {
    let row = horizons.get(inbox.as_bytes())?;
    let horizon = row.map(|row| last_number("synod:inbox_horizon", row.value()));
    Ok(UnixMillis(horizon.transpose()?.unwrap_or(0)))
}

fn prune(
    tx: &WriteTransaction,
    inbox: &str,
    retention: Retention,
    now: UnixMillis,
) -> Result<u64, AccessError> {
    let (mut applied, mut times) = (tx.open_table(APPLIED)?, tx.open_table(TIMES)?);
    let mut horizons = tx.open_table(HORIZONS)?;
    let mut horizon = horizon(&horizons, inbox)?;
    let (name, timed_prefix) = (codec::encode(&inbox), time_prefix(inbox, true));
    let expired = expired(&times, inbox, retention, now, MAX_SWEEP_ROWS)?;
    for key in &expired {
        let identity = key.get(timed_prefix.len() + size_of::<u64>()..);
        let identity = identity.ok_or(CorruptRow::new(TIMES_NAME, "its key is too short"))?;
        applied.remove(&[&name[..], identity].concat()[..])?;
        if let Some(time) = times.remove(&key[..])?
            && key.starts_with(&timed_prefix)
        {
            horizon = horizon.max(UnixMillis(last_number(TIMES_NAME, time.value())? + 1));
        }
    }
    horizons.insert(inbox.as_bytes(), &horizon.0.to_be_bytes()[..])?;
    Ok(expired.len() as u64)
}

/// Returns the index keys of the oldest rows that have exceeded their retention.
fn expired(
    times: &impl ReadableTable<&'static [u8], &'static [u8]>,
    inbox: &str,
    retention: Retention,
    now: UnixMillis,
    max_count: usize,
) -> Result<Vec<Vec<u8>>, AccessError> {
    let mut keys = Vec::new();
    for (is_timed, retention) in [(true, Some(retention.timed)), (false, retention.untimed)] {
        let Some(retention) = retention else { continue };
        let prefix = time_prefix(inbox, is_timed);
        let end = numbered_key(&prefix, now.0.saturating_sub(millis(retention)));
        for entry in times
            .range::<&[u8]>(&prefix[..]..&end[..])?
            .take(max_count - keys.len())
        {
            keys.push(entry?.0.value().to_vec());
        }
    }
    Ok(keys)
}

fn row_key(inbox: &str, delivery: &Delivery) -> Bytes {
    codec::encode(&(inbox, &delivery.topic, &delivery.source, &delivery.id))
}

fn time_prefix(inbox: &str, is_timed: bool) -> Bytes {
    codec::encode(&(inbox, is_timed))
}

fn time_key(inbox: &str, delivery: &Delivery, now: UnixMillis) -> Vec<u8> {
    let time = delivery.time.map_or(now, |time| time.max(now));
    let mut key = numbered_key(&time_prefix(inbox, delivery.time.is_some()), time.0);
    key.extend_from_slice(&codec::encode(&(&delivery.topic, &delivery.source, &delivery.id)));
    key
}

#[cfg(test)]
mod tests {
    use super::*;

    /// J9: increment `FORMAT` when these bytes change.
    #[test]
    fn row_encoding_is_stable() {
        let delivery = Delivery::new("s", "i", "t").with_time(Some(UnixMillis(258)));
        assert_eq!(row_key("n", &delivery)[..], b"\x01n\x01t\x01s\x01i"[..]);
        let key = time_key("n", &delivery, UnixMillis(0));
        assert_eq!(key, b"\x01n\x01\0\0\0\0\0\0\x01\x02\x01t\x01s\x01i");
        assert_eq!(digest(&delivery.with_key("k").with_body("b")), 0x29448f28a878ec68);
    }
}
