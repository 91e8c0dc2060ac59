//! The inbox's tables in an SQL database. `0001_initial.sql` of each database makes them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use synod_participant_core::inbox::Origin;
use synod_proto::codec;
use synod_proto::ids::{ClusterId, MessageId, Position, ResourceId};
use synod_proto::message::{MessageDelivery, OutboxWatermark};

use super::outbox::{MessagingState, audit_log, audit_record_sql};
use super::{Dialect, QueryResult, SqlValue, SystemDatabase};
use crate::inbox::SenderStatus;
use crate::inbox::store::{DedupState, ForgetRequest, InboxTables};
use crate::resource::{ResourceError, ResourceIdentity};

/// The most rows that one local transaction deletes.
const MAX_SWEEP_ROWS: usize = 4096;

/// The values of an origin.
fn origin_values(origin: &Origin) -> Vec<SqlValue> {
    vec![origin.source.0[..].into(), (&*origin.consumer).into()]
}

fn corrupt() -> ResourceError {
    ResourceError::Invalid("a row of `synod_inbox` is corrupt: restore the database".into())
}

/// The id in the row of a delivery whose handler has not returned yet, in databases where a handler could commit the row.
#[cfg(feature = "mysql")]
pub(in crate::stores) const IN_PROGRESS_ID: MessageId = MessageId([0; 16]);

/// The first statements in the local transaction of deliveries. The first one locks the rows, and the others see what was committed before that.
/// `id_of` is the id for a new row.
pub(in crate::stores) fn deliveries_sql(
    dialect: &Dialect,
    origin: &Origin,
    deliveries: &[MessageDelivery],
    id_of: fn(&MessageDelivery) -> MessageId,
) -> String {
    let (insert, on_conflict) = dialect.insert_if_absent;
    let row = |delivery: &MessageDelivery| {
        let values = [
            vec![delivery.position.0.into()],
            vec![id_of(delivery).0[..].into()],
        ];
        dialect.fill("(?, ?, ?, ?)", &[origin_values(origin), values.concat()].concat())
    };
    let rows: Vec<_> = deliveries.iter().map(row).collect();
    let insert = format!(
        "{insert} synod_inbox (source, consumer, position, id) VALUES {} {on_conflict} RETURNING position",
        rows.join(", ")
    );
    let positions = deliveries.iter().map(|delivery| delivery.position);
    let previous = deliveries.iter().filter_map(|delivery| delivery.previous);
    let wanted = positions
        .chain(previous)
        .map(|at| format!("SELECT {} AS wanted", at.0));
    // Not one query with a list of positions: without statistics, PostgreSQL before 17 would read all rows of the origin.
    let select = format!(
        "SELECT wanted, coalesce((SELECT id FROM synod_inbox WHERE source = ? AND consumer = ? AND position = wanted), ?) FROM ({}) AS wanted_positions",
        wanted.collect::<Vec<_>>().join(" UNION ALL ")
    );
    let watermark =
        "SELECT watermark, unsettled, 0 FROM synod_inbox_sender WHERE source = ? AND consumer = ?";
    let [select, watermark] = [&select, watermark]
        .map(|select| dialect.fill(select, &[origin_values(origin), vec![[][..].into()]].concat()));
    format!("{insert}; {select}; {watermark}")
}

/// The statement that changes a row from [begun](IN_PROGRESS_ID) to applied.
#[cfg(feature = "mysql")]
pub(in crate::stores) fn applied_sql(
    dialect: &Dialect,
    origin: &Origin,
    delivery: &MessageDelivery,
) -> String {
    let update = "UPDATE synod_inbox SET id = ? WHERE source = ? AND consumer = ? AND position = ?";
    let id = vec![delivery.id.0[..].into()];
    dialect.fill(
        update,
        &[id, origin_values(origin), vec![delivery.position.0.into()]].concat(),
    )
}

/// What the database has answered, for each delivery. Rows of different statements are told apart by their length.
pub(in crate::stores) fn found(
    result: &QueryResult,
    deliveries: &[MessageDelivery],
) -> Result<Vec<DedupState>, ResourceError> {
    let (mut written, mut ids, mut watermark) =
        (BTreeSet::new(), BTreeMap::new(), OutboxWatermark::default());
    for row in &result.rows {
        match &row[..] {
            // A setting.
            [SqlValue::Text(_)] => {}
            [position] => drop(written.insert(position.integer())),
            // There is no row, or one that was only begun.
            [_, id] if id.bytes().iter().all(|byte| *byte == 0) => {}
            [position, id] => {
                let id = id.bytes().try_into().map_err(|_| corrupt())?;
                ids.insert(position.integer(), MessageId(id));
            }
            [up_to, unsettled, _] => {
                watermark = OutboxWatermark {
                    up_to: Position(up_to.integer()),
                    unsettled: codec::decode(unsettled.bytes()).map_err(|_| corrupt())?,
                }
            }
            _ => return Err(corrupt()),
        }
    }
    let found = deliveries.iter().map(|delivery| {
        let is_new = written.contains(&delivery.position.0);
        DedupState {
            row: ids.get(&delivery.position.0).copied().filter(|_| !is_new),
            watermark: watermark.clone(),
            has_previous: delivery
                .previous
                .is_none_or(|previous| ids.contains_key(&previous.0)),
        }
    });
    Ok(found.collect())
}

pub(in crate::stores) struct SqlInboxTables {
    database: Arc<dyn SystemDatabase>,
    messaging: Arc<MessagingState>,
}

impl SqlInboxTables {
    /// `None` while this process has it open.
    pub(in crate::stores) fn open(
        database: Arc<dyn SystemDatabase>,
        messaging: Arc<MessagingState>,
    ) -> Option<Arc<dyn InboxTables>> {
        let was_open = messaging.is_inbox_open.swap(true, Ordering::AcqRel);
        (!was_open).then(|| Arc::new(Self { database, messaging }) as _)
    }

    fn fill(&self, statement: &str, values: &[SqlValue]) -> String {
        self.database.dialect().fill(statement, values)
    }
}

#[tonic::async_trait]
impl InboxTables for SqlInboxTables {
    async fn identity(&self) -> Result<ResourceIdentity, ResourceError> {
        let found = self
            .database
            .run("SELECT id, cluster_id FROM synod_resource", vec![])
            .await?;
        let column = |at: usize| -> Option<[u8; 16]> { found.rows.first()?.get(at)?.bytes().try_into().ok() };
        Ok(ResourceIdentity {
            resource: ResourceId(column(0).ok_or_else(corrupt)?),
            cluster_id: column(1).map(ClusterId),
        })
    }

    async fn senders(
        &self,
        after: Option<&Origin>,
        max_count: usize,
    ) -> Result<Vec<SenderStatus>, ResourceError> {
        let select = format!(
            "SELECT o.source, o.consumer, \
             coalesce((SELECT watermark FROM synod_inbox_sender k WHERE k.source = o.source AND k.consumer = o.consumer), 0), \
             (SELECT count(*) FROM synod_inbox i WHERE i.source = o.source AND i.consumer = o.consumer), \
             coalesce((SELECT max(position) FROM synod_inbox i WHERE i.source = o.source AND i.consumer = o.consumer), 0) \
             FROM (SELECT source, consumer FROM synod_inbox_sender UNION SELECT source, consumer FROM synod_inbox) o \
             WHERE o.source > ? OR o.source = ? AND o.consumer > ? ORDER BY o.source, o.consumer LIMIT {max_count}"
        );
        let (source, consumer) = after.map_or((&[][..], ""), |after| (&after.source.0[..], &*after.consumer));
        let values = vec![source.into(), source.into(), consumer.into()];
        let found = self.database.run(&select, values).await?;
        let origins = found.rows.iter().map(|row| {
            let [source, consumer, watermark, row_count, highest] = row.first_chunk()?;
            let watermark = Position(watermark.integer());
            Some(SenderStatus {
                source: ResourceId(source.bytes().try_into().ok()?),
                consumer: consumer.text().to_owned(),
                watermark,
                row_count: row_count.integer(),
                highest_applied: Position(highest.integer().max(watermark.0.saturating_sub(1))),
                is_connected: false,
            })
        });
        origins.collect::<Option<_>>().ok_or_else(corrupt)
    }

    async fn raise_watermark(
        &self,
        origin: &Origin,
        watermark: &OutboxWatermark,
    ) -> Result<bool, ResourceError> {
        let (insert, on_conflict) = self.database.dialect().insert_if_absent;
        let add = format!(
            "{insert} synod_inbox_sender (source, consumer, watermark, unsettled, unsettled_count) VALUES (?, ?, 0, ?, 0) {on_conflict}"
        );
        // An older watermark that arrives later changes nothing. Of two with the same watermark, the one with the shorter list is newer: below a watermark
        // messages are only ever settled.
        let raise = "UPDATE synod_inbox_sender SET watermark = ?, unsettled = ?, unsettled_count = ? WHERE source = ? AND consumer = ? \
                     AND (watermark < ? OR watermark = ? AND unsettled_count >= ?)";
        let (up_to, count): (SqlValue, SqlValue) = (
            watermark.up_to.0.into(),
            (watermark.unsettled.len() as u64).into(),
        );
        let unsettled: SqlValue = codec::encode(&watermark.unsettled)[..].into();
        let raised = [
            vec![up_to.clone(), unsettled.clone(), count.clone()],
            origin_values(origin),
            vec![up_to.clone(), up_to.clone(), count],
        ];
        let kept: Vec<_> = watermark
            .unsettled
            .iter()
            .map(|position| position.0.to_string())
            .collect();
        // No position is 0.
        let settled = format!(
            "FROM synod_inbox WHERE source = ? AND consumer = ? AND position < ? AND position NOT IN (0{}{})",
            if kept.is_empty() { "" } else { ", " },
            kept.join(", ")
        );
        let settled_before =
            |end: SqlValue| self.fill(&settled, &[origin_values(origin), vec![end]].concat());
        let script = vec![
            self.fill(&add, &[origin_values(origin), vec![[0][..].into()]].concat()),
            self.fill(raise, &raised.concat()),
        ];
        let select = |part| {
            format!(
                "SELECT position {} ORDER BY position {part}",
                settled_before(up_to.clone())
            )
        };
        if self.database.dialect().deletes_lock_neighbors {
            // A `DELETE` of a range would wait for the next row, whose handler may still be running.
            let settled = self
                .database
                .change(&[select(format!("LIMIT {MAX_SWEEP_ROWS}"))])
                .await?;
            let delete = |row: &Vec<SqlValue>| {
                let delete = "DELETE FROM synod_inbox WHERE source = ? AND consumer = ? AND position = ?";
                self.fill(delete, &[origin_values(origin), row.clone()].concat())
            };
            let deletes = settled.rows.iter().map(delete);
            self.database
                .change(&script.into_iter().chain(deletes).collect::<Vec<_>>())
                .await?;
            return Ok(settled.rows.len() == MAX_SWEEP_ROWS);
        }
        // The end of the range is read first: PostgreSQL would repeat a query within the `DELETE` for each row.
        let next = self
            .database
            .change(&[select(format!("LIMIT 1 OFFSET {MAX_SWEEP_ROWS}"))])
            .await?;
        let next = next.value().cloned();
        let delete = format!("DELETE {}", settled_before(next.clone().unwrap_or(up_to.clone())));
        self.database.change(&[script, vec![delete]].concat()).await?;
        Ok(next.is_some())
    }

    async fn forget(&self, forget: &ForgetRequest) -> Result<Option<(u64, bool)>, ResourceError> {
        let origin = origin_values(&forget.origin);
        let select = format!(
            "SELECT position FROM synod_inbox WHERE source = ? AND consumer = ? ORDER BY position DESC LIMIT {MAX_SWEEP_ROWS}"
        );
        let last = self.database.run(&select, origin.clone()).await?;
        let last: Vec<_> = last
            .rows
            .iter()
            .filter_map(|row| Some(Position(row.first()?.integer())))
            .collect();
        let has_more = last.len() == MAX_SWEEP_ROWS;
        if last.is_empty() {
            let select = "SELECT watermark FROM synod_inbox_sender WHERE source = ? AND consumer = ?";
            if self.database.run(select, origin.clone()).await?.rows.is_empty() {
                return Ok(None);
            }
        }
        let positions = last.last().copied().zip(last.first().copied());
        let mut script =
            audit_record_sql(&*self.database, &forget.audit_record(last.len(), positions)).to_vec();
        if let Some((first, _)) = positions {
            let delete = "DELETE FROM synod_inbox WHERE source = ? AND consumer = ? AND position >= ?";
            script.push(self.fill(delete, &[origin.clone(), vec![first.0.into()]].concat()));
        }
        if !has_more {
            let delete = "DELETE FROM synod_inbox_sender WHERE source = ? AND consumer = ?";
            script.push(self.fill(delete, &origin));
        }
        self.database.change(&script).await?;
        Ok(Some((last.len() as u64, has_more)))
    }

    async fn audit_log(
        &self,
        before: Option<u64>,
        max_count: usize,
    ) -> Result<Vec<(u64, String)>, ResourceError> {
        audit_log(&*self.database, before, max_count).await
    }

    fn close(&self) {
        self.messaging.is_inbox_open.store(false, Ordering::Release);
    }
}
