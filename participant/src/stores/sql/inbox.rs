//! The inbox's tables in an SQL database. `0001_initial.sql` of each database makes them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use synod_participant_core::inbox::Origin;
use synod_proto::codec;
use synod_proto::ids::{Lineage, MessageId, Position, ResourceId};
use synod_proto::message::{Delivery, Watermark};

use super::outbox::{Mailbox, record, records};
use super::{Answer, Database, Dialect, Value};
use crate::inbox::OriginStatus;
use crate::inbox::store::{Forget, Found, InboxTables};
use crate::resource::{Identity, ResourceError};

/// The most rows that one local transaction deletes.
const SWEEP_COUNT_MAX: usize = 4096;

/// The values of an origin.
fn of(origin: &Origin) -> Vec<Value> {
    vec![origin.source.0[..].into(), (&*origin.consumer).into()]
}

fn damaged() -> ResourceError {
    ResourceError::Invalid("a row of `synod_inbox` is damaged: restore the database".into())
}

/// The id in the row of a delivery whose handler has not returned yet, in databases where a handler could commit the row.
#[cfg(feature = "mysql")]
pub(in crate::stores) const BEGUN: MessageId = MessageId([0; 16]);

/// The first statements in the local transaction of deliveries. The first one locks the rows, and the others see what was committed before that.
/// `id_of` is the id for a new row.
pub(in crate::stores) fn deliveries_text(
    dialect: &Dialect,
    origin: &Origin,
    deliveries: &[Delivery],
    id_of: fn(&Delivery) -> MessageId,
) -> String {
    let (insert, or_not) = dialect.insert_new;
    let row = |delivery: &Delivery| {
        let values = [
            vec![delivery.position.0.into()],
            vec![id_of(delivery).0[..].into()],
        ];
        dialect.fill("(?, ?, ?, ?)", &[of(origin), values.concat()].concat())
    };
    let rows: Vec<_> = deliveries.iter().map(row).collect();
    let insert = format!(
        "{insert} synod_inbox (source, consumer, position, id) VALUES {} {or_not} RETURNING position",
        rows.join(", ")
    );
    let positions = deliveries.iter().map(|delivery| delivery.position);
    let previous = deliveries.iter().filter_map(|delivery| delivery.previous);
    let looked_at = positions
        .chain(previous)
        .map(|at| format!("SELECT {} AS place", at.0));
    // Not one query with a list of positions: without statistics, PostgreSQL before 17 would read all rows of the origin.
    let select = format!(
        "SELECT place, coalesce((SELECT id FROM synod_inbox WHERE source = ? AND consumer = ? AND position = place), ?) FROM ({}) AS places",
        looked_at.collect::<Vec<_>>().join(" UNION ALL ")
    );
    let watermark = "SELECT mark, unsettled, 0 FROM synod_inbox_origin WHERE source = ? AND consumer = ?";
    let [select, watermark] =
        [&select, watermark].map(|select| dialect.fill(select, &[of(origin), vec![[][..].into()]].concat()));
    format!("{insert}; {select}; {watermark}")
}

/// The statement that changes a row from [begun](BEGUN) to applied.
#[cfg(feature = "mysql")]
pub(in crate::stores) fn applied_text(dialect: &Dialect, origin: &Origin, delivery: &Delivery) -> String {
    let update = "UPDATE synod_inbox SET id = ? WHERE source = ? AND consumer = ? AND position = ?";
    let id = vec![delivery.id.0[..].into()];
    dialect.fill(
        update,
        &[id, of(origin), vec![delivery.position.0.into()]].concat(),
    )
}

/// What the database has answered, for each delivery. Rows of different statements are told apart by their length.
pub(in crate::stores) fn found(
    answer: &Answer,
    deliveries: &[Delivery],
) -> Result<Vec<Found>, ResourceError> {
    let (mut written, mut ids, mut watermark) = (BTreeSet::new(), BTreeMap::new(), Watermark::default());
    for row in &answer.rows {
        match &row[..] {
            // A setting.
            [Value::Text(_)] => {}
            [position] => drop(written.insert(position.integer())),
            // There is no row, or one that was only begun.
            [_, id] if id.bytes().iter().all(|byte| *byte == 0) => {}
            [position, id] => {
                let id = id.bytes().try_into().map_err(|_| damaged())?;
                ids.insert(position.integer(), MessageId(id));
            }
            [up_to, unsettled, _] => {
                watermark = Watermark {
                    up_to: Position(up_to.integer()),
                    unsettled: codec::decode(unsettled.bytes()).map_err(|_| damaged())?,
                }
            }
            _ => return Err(damaged()),
        }
    }
    let found = deliveries.iter().map(|delivery| {
        let is_new = written.contains(&delivery.position.0);
        Found {
            row: ids.get(&delivery.position.0).copied().filter(|_| !is_new),
            watermark: watermark.clone(),
            has_previous: delivery
                .previous
                .is_none_or(|previous| ids.contains_key(&previous.0)),
        }
    });
    Ok(found.collect())
}

pub(in crate::stores) struct Inbox {
    database: Arc<dyn Database>,
    mailbox: Arc<Mailbox>,
}

impl Inbox {
    /// `None` while this process has it open.
    pub(in crate::stores) fn open(
        database: Arc<dyn Database>,
        mailbox: Arc<Mailbox>,
    ) -> Option<Arc<dyn InboxTables>> {
        let was_open = mailbox.is_inbox_open.swap(true, Ordering::AcqRel);
        (!was_open).then(|| Arc::new(Self { database, mailbox }) as _)
    }

    fn fill(&self, statement: &str, values: &[Value]) -> String {
        self.database.dialect().fill(statement, values)
    }
}

#[tonic::async_trait]
impl InboxTables for Inbox {
    async fn identity(&self) -> Result<Identity, ResourceError> {
        let found = self
            .database
            .run("SELECT id, lineage FROM synod_resource", vec![])
            .await?;
        let column = |at: usize| -> Option<[u8; 16]> { found.rows.first()?.get(at)?.bytes().try_into().ok() };
        Ok(Identity {
            resource: ResourceId(column(0).ok_or_else(damaged)?),
            lineage: column(1).map(Lineage),
        })
    }

    async fn origins(
        &self,
        after: Option<&Origin>,
        count_max: usize,
    ) -> Result<Vec<OriginStatus>, ResourceError> {
        let select = format!(
            "SELECT o.source, o.consumer, \
             coalesce((SELECT mark FROM synod_inbox_origin k WHERE k.source = o.source AND k.consumer = o.consumer), 0), \
             (SELECT count(*) FROM synod_inbox i WHERE i.source = o.source AND i.consumer = o.consumer), \
             coalesce((SELECT max(position) FROM synod_inbox i WHERE i.source = o.source AND i.consumer = o.consumer), 0) \
             FROM (SELECT source, consumer FROM synod_inbox_origin UNION SELECT source, consumer FROM synod_inbox) o \
             WHERE o.source > ? OR o.source = ? AND o.consumer > ? ORDER BY o.source, o.consumer LIMIT {count_max}"
        );
        let (source, consumer) = after.map_or((&[][..], ""), |after| (&after.source.0[..], &*after.consumer));
        let values = vec![source.into(), source.into(), consumer.into()];
        let found = self.database.run(&select, values).await?;
        let origins = found.rows.iter().map(|row| {
            let [source, consumer, watermark, row_count, highest] = row.first_chunk()?;
            let watermark = Position(watermark.integer());
            Some(OriginStatus {
                source: ResourceId(source.bytes().try_into().ok()?),
                consumer: consumer.text().to_owned(),
                watermark,
                row_count: row_count.integer(),
                highest_applied: Position(highest.integer().max(watermark.0.saturating_sub(1))),
                is_connected: false,
            })
        });
        origins.collect::<Option<_>>().ok_or_else(damaged)
    }

    async fn raise(&self, origin: &Origin, watermark: &Watermark) -> Result<bool, ResourceError> {
        let (insert, or_not) = self.database.dialect().insert_new;
        let add = format!(
            "{insert} synod_inbox_origin (source, consumer, mark, unsettled, unsettled_count) VALUES (?, ?, 0, ?, 0) {or_not}"
        );
        // An older watermark that arrives later changes nothing. Of two with the same watermark, the one with the shorter list is newer: below a watermark
        // messages are only ever settled.
        let raise = "UPDATE synod_inbox_origin SET mark = ?, unsettled = ?, unsettled_count = ? WHERE source = ? AND consumer = ? \
                     AND (mark < ? OR mark = ? AND unsettled_count >= ?)";
        let (up_to, count): (Value, Value) = (
            watermark.up_to.0.into(),
            (watermark.unsettled.len() as u64).into(),
        );
        let unsettled: Value = codec::encode(&watermark.unsettled)[..].into();
        let raised = [
            vec![up_to.clone(), unsettled.clone(), count.clone()],
            of(origin),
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
        let settled_before = |end: Value| self.fill(&settled, &[of(origin), vec![end]].concat());
        let script = vec![
            self.fill(&add, &[of(origin), vec![[0][..].into()]].concat()),
            self.fill(raise, &raised.concat()),
        ];
        let select = |part| {
            format!(
                "SELECT position {} ORDER BY position {part}",
                settled_before(up_to.clone())
            )
        };
        if self.database.dialect().deletes_lock_neighbours {
            // A `DELETE` of a range would wait for the next row, whose handler may still be running.
            let settled = self
                .database
                .change(&[select(format!("LIMIT {SWEEP_COUNT_MAX}"))])
                .await?;
            let delete = |row: &Vec<Value>| {
                let delete = "DELETE FROM synod_inbox WHERE source = ? AND consumer = ? AND position = ?";
                self.fill(delete, &[of(origin), row.clone()].concat())
            };
            let deletes = settled.rows.iter().map(delete);
            self.database
                .change(&script.into_iter().chain(deletes).collect::<Vec<_>>())
                .await?;
            return Ok(settled.rows.len() == SWEEP_COUNT_MAX);
        }
        // The end of the range is read first: PostgreSQL would repeat a query within the `DELETE` for each row.
        let next = self
            .database
            .change(&[select(format!("LIMIT 1 OFFSET {SWEEP_COUNT_MAX}"))])
            .await?;
        let next = next.value().cloned();
        let delete = format!("DELETE {}", settled_before(next.clone().unwrap_or(up_to.clone())));
        self.database.change(&[script, vec![delete]].concat()).await?;
        Ok(next.is_some())
    }

    async fn forget(&self, forget: &Forget) -> Result<Option<(u64, bool)>, ResourceError> {
        let origin = of(&forget.origin);
        let select = format!(
            "SELECT position FROM synod_inbox WHERE source = ? AND consumer = ? ORDER BY position DESC LIMIT {SWEEP_COUNT_MAX}"
        );
        let last = self.database.run(&select, origin.clone()).await?;
        let last: Vec<_> = last
            .rows
            .iter()
            .filter_map(|row| Some(Position(row.first()?.integer())))
            .collect();
        let has_more = last.len() == SWEEP_COUNT_MAX;
        if last.is_empty() {
            let select = "SELECT mark FROM synod_inbox_origin WHERE source = ? AND consumer = ?";
            if self.database.run(select, origin.clone()).await?.rows.is_empty() {
                return Ok(None);
            }
        }
        let places = last.last().copied().zip(last.first().copied());
        let mut script = record(&*self.database, &forget.record(last.len(), places)).to_vec();
        if let Some((first, _)) = places {
            let delete = "DELETE FROM synod_inbox WHERE source = ? AND consumer = ? AND position >= ?";
            script.push(self.fill(delete, &[origin.clone(), vec![first.0.into()]].concat()));
        }
        if !has_more {
            let delete = "DELETE FROM synod_inbox_origin WHERE source = ? AND consumer = ?";
            script.push(self.fill(delete, &origin));
        }
        self.database.change(&script).await?;
        Ok(Some((last.len() as u64, has_more)))
    }

    async fn records(
        &self,
        before: Option<u64>,
        count_max: usize,
    ) -> Result<Vec<(u64, String)>, ResourceError> {
        records(&*self.database, before, count_max).await
    }

    fn close(&self) {
        self.mailbox.is_inbox_open.store(false, Ordering::Release);
    }
}
