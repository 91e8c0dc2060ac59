//! The inbox's tables in a redb file.
//!
//! | table | key | value |
//! |---|---|---|
//! | `synod:inbox` | origin, position | the id of the message that took effect |
//! | `synod:inbox_sender` | origin | [`OutboxWatermark`]: which messages the sender has settled |

use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use ::redb::{ReadableTable, TableDefinition, WriteTransaction};
use bytes::{BufMut, Bytes, BytesMut};
use synod_participant_core::inbox::{Origin, merge_watermark};
use synod_proto::codec;
use synod_proto::ids::{MessageId, Position, ResourceId, UnixMillis};
use synod_proto::message::{MessageDelivery, OutboxWatermark};

use super::format::{ByteTable, CorruptRow, read_row};
use super::rows::WriteError;
use super::snapshot::{Snapshot, corrupt, failed};
use super::system_tables::{MAX_SWEEP_ROWS, append_audit_record, last_number, numbered_key};
use super::{LocalTransaction, RedbResource};
use crate::inbox::SenderStatus;
use crate::inbox::store::{DedupState, ForgetRequest, InboxStore, InboxTables};
use crate::outbox::store::put_short;
use crate::resource::{ResourceError, ResourceIdentity, ResourceManager};

const INBOX_NAME: &str = "synod:inbox";
pub(super) const INBOX: ByteTable = TableDefinition::new(INBOX_NAME);
pub(super) const SENDER: ByteTable = TableDefinition::new("synod:inbox_sender");

fn origin_key(origin: &Origin) -> Bytes {
    let mut out = BytesMut::with_capacity(origin.consumer.len() + 18);
    out.put_slice(&origin.source.0);
    put_short(&mut out, origin.consumer.as_bytes());
    out.freeze()
}

/// The origin at the beginning of a key, whatever follows it.
fn origin_of(key: &[u8]) -> Result<Origin, CorruptRow> {
    let parse = || {
        let (source, rest) = key.split_first_chunk()?;
        let (length, rest) = rest.split_first_chunk()?;
        let consumer = rest.get(..u16::from_be_bytes(*length).into())?;
        Some(Origin {
            source: ResourceId(*source),
            consumer: String::from_utf8(consumer.to_vec()).ok()?,
        })
    };
    parse().ok_or(CorruptRow::new(INBOX_NAME, "its key is not an origin"))
}

fn read_watermark(row: &[u8]) -> Result<OutboxWatermark, CorruptRow> {
    read_row("synod:inbox_sender", row)
}

fn read_id(row: &[u8]) -> Result<MessageId, CorruptRow> {
    let id = row.try_into().map(MessageId);
    id.map_err(|_| CorruptRow::new(INBOX_NAME, "it is not a message id"))
}

fn watermark(snapshot: &Snapshot, origin: &[u8]) -> Result<OutboxWatermark, ResourceError> {
    let row = snapshot.system_table(SENDER)?.get(origin).map_err(failed)?;
    let watermark = row.map(|row| read_watermark(row.value())).transpose();
    Ok(watermark.map_err(corrupt)?.unwrap_or_default())
}

fn id_at(snapshot: &Snapshot, row_key: &[u8]) -> Result<Option<MessageId>, ResourceError> {
    let row = snapshot.system_table(INBOX)?.get(row_key).map_err(failed)?;
    row.map(|row| read_id(row.value())).transpose().map_err(corrupt)
}

/// The first origin after this one, in the order of their keys. An origin has a watermark, rows of messages, or both.
fn next_origin(snapshot: &Snapshot, after: Option<&Origin>) -> Result<Option<SenderStatus>, ResourceError> {
    let after = after.map(origin_key);
    let past_its_rows = after.as_ref().map(|after| numbered_key(after, u64::MAX));
    let first = |table, after: Option<&[u8]>| {
        let table = snapshot.system_table(table)?;
        let start = after.map_or(Unbounded, Excluded);
        let mut rows = table.range::<&[u8]>((start, Unbounded)).map_err(failed)?;
        let origin = rows
            .next()
            .transpose()
            .map_err(failed)?
            .map(|(key, _)| origin_of(key.value()));
        origin.transpose().map_err(corrupt)
    };
    let with_watermark = first(SENDER, after.as_deref())?;
    let with_rows = first(INBOX, past_its_rows.as_deref())?;
    let found = with_watermark.into_iter().chain(with_rows).min_by_key(origin_key);
    let Some(origin) = found else {
        return Ok(None);
    };
    let key = origin_key(&origin);
    let rows = snapshot.system_table(INBOX)?;
    let (start, end) = (numbered_key(&key, 0), numbered_key(&key, u64::MAX));
    let rows = || rows.range::<&[u8]>(&start[..]..=&end[..]).map_err(failed);
    let last = rows()?.next_back().transpose().map_err(failed)?;
    let highest = last.map(|(key, _)| last_number(INBOX_NAME, key.value()));
    let highest = Position(highest.transpose().map_err(corrupt)?.unwrap_or_default());
    let up_to = watermark(snapshot, &key)?.up_to;
    Ok(Some(SenderStatus {
        source: origin.source,
        consumer: origin.consumer,
        watermark: up_to,
        row_count: rows()?.count() as u64,
        highest_applied: highest.max(Position(up_to.0.saturating_sub(1))),
        is_connected: false,
    }))
}

fn store_watermark(
    tx: &WriteTransaction,
    origin: &[u8],
    received: &OutboxWatermark,
) -> Result<bool, WriteError> {
    let known = tx
        .open_table(SENDER)?
        .get(origin)?
        .map(|row| read_watermark(row.value()));
    let Some(watermark) = merge_watermark(&known.transpose()?.unwrap_or_default(), received) else {
        return Ok(false);
    };
    tx.open_table(SENDER)?
        .insert(origin, &codec::encode(&watermark)[..])?;
    let mut rows = tx.open_table(INBOX)?;
    let (start, end) = (numbered_key(origin, 0), numbered_key(origin, watermark.up_to.0));
    let mut settled = Vec::new();
    for row in rows.range::<&[u8]>(&start[..]..&end[..])? {
        if settled.len() == MAX_SWEEP_ROWS {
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
    Ok(settled.len() == MAX_SWEEP_ROWS)
}

fn forget(
    tx: &WriteTransaction,
    forget: &ForgetRequest,
    now: UnixMillis,
) -> Result<Option<(u64, bool)>, WriteError> {
    let origin = origin_key(&forget.origin);
    let mut last = Vec::new();
    {
        let mut rows = tx.open_table(INBOX)?;
        let (start, end) = (numbered_key(&origin, 0), numbered_key(&origin, u64::MAX));
        let found = rows.range::<&[u8]>(&start[..]..=&end[..])?.rev();
        for row in found.take(MAX_SWEEP_ROWS) {
            last.push(Position(last_number(INBOX_NAME, row?.0.value())?));
        }
        for position in &last {
            rows.remove(&numbered_key(&origin, position.0)[..])?;
        }
    }
    let has_more = last.len() == MAX_SWEEP_ROWS;
    let had_watermark = !has_more && tx.open_table(SENDER)?.remove(&origin[..])?.is_some();
    if last.is_empty() && !had_watermark {
        return Ok(None);
    }
    let positions = last.last().copied().zip(last.first().copied());
    append_audit_record(tx, now, &forget.audit_record(last.len(), positions))?;
    Ok(Some((last.len() as u64, has_more)))
}

struct RedbInboxTables(RedbResource);

impl InboxStore for RedbResource {
    type Local = LocalTransaction;

    fn inbox(&self) -> Option<Arc<dyn InboxTables>> {
        let is_closed = self.inner.core.try_open_inbox();
        is_closed.then(|| Arc::new(RedbInboxTables(self.clone())) as _)
    }

    async fn begin_deliveries(
        &self,
        origin: &Origin,
        deliveries: &[MessageDelivery],
        _timeout: std::time::Duration,
    ) -> Result<(LocalTransaction, Vec<DedupState>), ResourceError> {
        let mut tx = self.begin_local()?;
        let origin = origin_key(origin);
        let row_key = |position: Position| numbered_key(&origin, position.0);
        for delivery in deliveries {
            tx.lock_system_row(INBOX_NAME, &row_key(delivery.position))
                .await?;
        }
        let mut all_found = Vec::with_capacity(deliveries.len());
        {
            let snapshot = self.snapshot()?;
            let id_at = |position: Position| id_at(&snapshot, &row_key(position));
            let watermark = watermark(&snapshot, &origin)?;
            for delivery in deliveries {
                let previous = delivery.previous.map(id_at).transpose()?;
                all_found.push(DedupState {
                    row: id_at(delivery.position)?,
                    watermark: watermark.clone(),
                    has_previous: previous.is_none_or(|row| row.is_some()),
                });
            }
        }
        for (delivery, found) in deliveries.iter().zip(&all_found) {
            if found.row.is_none() {
                let id = Bytes::copy_from_slice(&delivery.id.0);
                tx.put_system_row(INBOX_NAME, &row_key(delivery.position), id)
                    .await?;
            }
        }
        Ok((tx, all_found))
    }

    async fn commit_deliveries(tx: LocalTransaction) -> Result<(), ResourceError> {
        tx.commit().await
    }
}

#[tonic::async_trait]
impl InboxTables for RedbInboxTables {
    async fn identity(&self) -> Result<ResourceIdentity, ResourceError> {
        self.0.identity(None).await
    }

    async fn senders(
        &self,
        after: Option<&Origin>,
        max_count: usize,
    ) -> Result<Vec<SenderStatus>, ResourceError> {
        let mut after = after.cloned();
        let reading = self.0.read(move |snapshot| {
            let mut found = Vec::new();
            while found.len() < max_count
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

    async fn raise_watermark(
        &self,
        origin: &Origin,
        watermark: &OutboxWatermark,
    ) -> Result<bool, ResourceError> {
        let (origin, watermark) = (origin_key(origin), watermark.clone());
        self.0
            .write_system_tables(move |tx, _| store_watermark(tx, &origin, &watermark))
            .await
    }

    async fn forget(&self, forgotten: &ForgetRequest) -> Result<Option<(u64, bool)>, ResourceError> {
        let forgotten = forgotten.clone();
        self.0
            .write_system_tables(move |tx, now| forget(tx, &forgotten, now))
            .await
    }

    async fn audit_log(
        &self,
        before: Option<u64>,
        max_count: usize,
    ) -> Result<Vec<(u64, String)>, ResourceError> {
        self.0
            .read(move |snapshot| snapshot.audit_log(before, max_count))
            .await
    }

    fn close(&self) {
        self.0.inner.core.close_inbox();
    }
}
