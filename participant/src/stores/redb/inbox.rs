//! The inbox's tables in a redb file.
//!
//! | table | key | value |
//! |---|---|---|
//! | `synod:inbox` | origin, position | the id of the message that took effect |
//! | `synod:inbox_origin` | origin | [`Watermark`]: which messages the sender has settled |

use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use ::redb::{ReadableTable, TableDefinition, WriteTransaction};
use bytes::{BufMut, Bytes, BytesMut};
use synod_participant_core::inbox::{Origin, raise};
use synod_proto::codec;
use synod_proto::ids::{MessageId, Position, ResourceId, UnixMillis};
use synod_proto::message::{Delivery, Watermark};

use super::format::{ByteTable, DamagedRow, read_row};
use super::rows::WriteError;
use super::snapshot::{Snapshot, damaged, failed};
use super::system_tables::{SWEEP_COUNT_MAX, last_number, named, record};
use super::{LocalTransaction, RedbResource};
use crate::inbox::OriginStatus;
use crate::inbox::store::{Forget, Found, InboxStore, InboxTables};
use crate::outbox::store::put_short;
use crate::resource::{Identity, ResourceError, ResourceManager};

const INBOX_NAME: &str = "synod:inbox";
pub(super) const INBOX: ByteTable = TableDefinition::new(INBOX_NAME);
pub(super) const ORIGIN: ByteTable = TableDefinition::new("synod:inbox_origin");

fn origin_key(origin: &Origin) -> Bytes {
    let mut out = BytesMut::with_capacity(origin.consumer.len() + 18);
    out.put_slice(&origin.source.0);
    put_short(&mut out, origin.consumer.as_bytes());
    out.freeze()
}

/// The origin at the beginning of a key, whatever follows it.
fn origin_of(key: &[u8]) -> Result<Origin, DamagedRow> {
    let parse = || {
        let (source, rest) = key.split_first_chunk()?;
        let (length, rest) = rest.split_first_chunk()?;
        let consumer = rest.get(..u16::from_be_bytes(*length).into())?;
        Some(Origin {
            source: ResourceId(*source),
            consumer: String::from_utf8(consumer.to_vec()).ok()?,
        })
    };
    parse().ok_or(DamagedRow::new(INBOX_NAME, "its key is no origin"))
}

fn read_watermark(row: &[u8]) -> Result<Watermark, DamagedRow> {
    read_row("synod:inbox_origin", row)
}

fn read_id(row: &[u8]) -> Result<MessageId, DamagedRow> {
    let id = row.try_into().map(MessageId);
    id.map_err(|_| DamagedRow::new(INBOX_NAME, "it is no message's id"))
}

fn watermark(snapshot: &Snapshot, origin: &[u8]) -> Result<Watermark, ResourceError> {
    let row = snapshot.own_table(ORIGIN)?.get(origin).map_err(failed)?;
    let watermark = row.map(|row| read_watermark(row.value())).transpose();
    Ok(watermark.map_err(damaged)?.unwrap_or_default())
}

fn id_at(snapshot: &Snapshot, row_key: &[u8]) -> Result<Option<MessageId>, ResourceError> {
    let row = snapshot.own_table(INBOX)?.get(row_key).map_err(failed)?;
    row.map(|row| read_id(row.value())).transpose().map_err(damaged)
}

/// The first origin after this one, in the order of their keys. An origin has a watermark, rows of messages, or both.
fn next_origin(snapshot: &Snapshot, after: Option<&Origin>) -> Result<Option<OriginStatus>, ResourceError> {
    let after = after.map(origin_key);
    let behind_its_rows = after.as_ref().map(|after| named(after, u64::MAX));
    let first = |table, after: Option<&[u8]>| {
        let table = snapshot.own_table(table)?;
        let start = after.map_or(Unbounded, Excluded);
        let mut rows = table.range::<&[u8]>((start, Unbounded)).map_err(failed)?;
        let origin = rows
            .next()
            .transpose()
            .map_err(failed)?
            .map(|(key, _)| origin_of(key.value()));
        origin.transpose().map_err(damaged)
    };
    let marked = first(ORIGIN, after.as_deref())?;
    let with_rows = first(INBOX, behind_its_rows.as_deref())?;
    let found = marked.into_iter().chain(with_rows).min_by_key(origin_key);
    let Some(origin) = found else {
        return Ok(None);
    };
    let key = origin_key(&origin);
    let rows = snapshot.own_table(INBOX)?;
    let (start, end) = (named(&key, 0), named(&key, u64::MAX));
    let rows = || rows.range::<&[u8]>(&start[..]..=&end[..]).map_err(failed);
    let last = rows()?.next_back().transpose().map_err(failed)?;
    let highest = last.map(|(key, _)| last_number(INBOX_NAME, key.value()));
    let highest = Position(highest.transpose().map_err(damaged)?.unwrap_or_default());
    let up_to = watermark(snapshot, &key)?.up_to;
    Ok(Some(OriginStatus {
        source: origin.source,
        consumer: origin.consumer,
        watermark: up_to,
        row_count: rows()?.count() as u64,
        highest_applied: highest.max(Position(up_to.0.saturating_sub(1))),
        is_connected: false,
    }))
}

fn keep_watermark(tx: &WriteTransaction, origin: &[u8], told: &Watermark) -> Result<bool, WriteError> {
    let known = tx
        .open_table(ORIGIN)?
        .get(origin)?
        .map(|row| read_watermark(row.value()));
    let Some(watermark) = raise(&known.transpose()?.unwrap_or_default(), told) else {
        return Ok(false);
    };
    tx.open_table(ORIGIN)?
        .insert(origin, &codec::encode(&watermark)[..])?;
    let mut rows = tx.open_table(INBOX)?;
    let (start, end) = (named(origin, 0), named(origin, watermark.up_to.0));
    let mut settled = Vec::new();
    for row in rows.range::<&[u8]>(&start[..]..&end[..])? {
        if settled.len() == SWEEP_COUNT_MAX {
            break;
        }
        let key = row?.0.value().to_vec();
        if watermark.is_settled(Position(last_number(INBOX_NAME, &key)?)) {
            settled.push(key);
        }
    }
    for key in &settled {
        rows.remove(&key[..])?;
    }
    Ok(settled.len() == SWEEP_COUNT_MAX)
}

fn forget(
    tx: &WriteTransaction,
    forget: &Forget,
    now: UnixMillis,
) -> Result<Option<(u64, bool)>, WriteError> {
    let origin = origin_key(&forget.origin);
    let mut last = Vec::new();
    {
        let mut rows = tx.open_table(INBOX)?;
        let (start, end) = (named(&origin, 0), named(&origin, u64::MAX));
        let found = rows.range::<&[u8]>(&start[..]..=&end[..])?.rev();
        for row in found.take(SWEEP_COUNT_MAX) {
            last.push(Position(last_number(INBOX_NAME, row?.0.value())?));
        }
        for position in &last {
            rows.remove(&named(&origin, position.0)[..])?;
        }
    }
    let has_more = last.len() == SWEEP_COUNT_MAX;
    let had_watermark = !has_more && tx.open_table(ORIGIN)?.remove(&origin[..])?.is_some();
    if last.is_empty() && !had_watermark {
        return Ok(None);
    }
    let places = last.last().copied().zip(last.first().copied());
    record(tx, now, &forget.record(last.len(), places))?;
    Ok(Some((last.len() as u64, has_more)))
}

struct Tables(RedbResource);

impl InboxStore for RedbResource {
    type Local = LocalTransaction;

    fn inbox(&self) -> Option<Arc<dyn InboxTables>> {
        let is_closed = self.inner.core.try_open_inbox();
        is_closed.then(|| Arc::new(Tables(self.clone())) as _)
    }

    async fn begin_deliveries(
        &self,
        origin: &Origin,
        deliveries: &[Delivery],
    ) -> Result<(LocalTransaction, Vec<Found>), ResourceError> {
        let mut tx = self.begin_local()?;
        let origin = origin_key(origin);
        let row_key = |position: Position| named(&origin, position.0);
        for delivery in deliveries {
            tx.lock_own(INBOX_NAME, &row_key(delivery.position)).await?;
        }
        let mut all_found = Vec::with_capacity(deliveries.len());
        {
            let snapshot = self.snapshot()?;
            let id_at = |position: Position| id_at(&snapshot, &row_key(position));
            let watermark = watermark(&snapshot, &origin)?;
            for delivery in deliveries {
                let previous = delivery.previous.map(id_at).transpose()?;
                all_found.push(Found {
                    row: id_at(delivery.position)?,
                    watermark: watermark.clone(),
                    has_previous: previous.is_none_or(|row| row.is_some()),
                });
            }
        }
        for (delivery, found) in deliveries.iter().zip(&all_found) {
            if found.row.is_none() {
                let id = Bytes::copy_from_slice(&delivery.id.0);
                tx.put_own(INBOX_NAME, &row_key(delivery.position), id).await?;
            }
        }
        Ok((tx, all_found))
    }

    async fn commit_deliveries(tx: LocalTransaction) -> Result<(), ResourceError> {
        tx.commit().await
    }
}

#[tonic::async_trait]
impl InboxTables for Tables {
    async fn identity(&self) -> Result<Identity, ResourceError> {
        self.0.identity(None).await
    }

    async fn origins(
        &self,
        after: Option<&Origin>,
        count_max: usize,
    ) -> Result<Vec<OriginStatus>, ResourceError> {
        let mut after = after.cloned();
        let reading = self.0.read(move |snapshot| {
            let mut found = Vec::new();
            while found.len() < count_max
                && let Some(origin) = next_origin(snapshot, after.as_ref())?
            {
                after = Some(Origin {
                    source: origin.source,
                    consumer: origin.consumer.clone(),
                });
                found.push(origin);
            }
            Ok(found)
        });
        reading.await
    }

    async fn raise(&self, origin: &Origin, watermark: &Watermark) -> Result<bool, ResourceError> {
        let (origin, watermark) = (origin_key(origin), watermark.clone());
        self.0
            .work(move |tx, _| keep_watermark(tx, &origin, &watermark))
            .await
    }

    async fn forget(&self, forgotten: &Forget) -> Result<Option<(u64, bool)>, ResourceError> {
        let forgotten = forgotten.clone();
        self.0.work(move |tx, now| forget(tx, &forgotten, now)).await
    }

    async fn records(
        &self,
        before: Option<u64>,
        count_max: usize,
    ) -> Result<Vec<(u64, String)>, ResourceError> {
        self.0
            .read(move |snapshot| snapshot.records(before, count_max))
            .await
    }

    fn close(&self) {
        self.0.inner.core.close_inbox();
    }
}
