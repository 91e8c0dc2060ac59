//! The outbox's tables in an SQL database. `0001_initial.sql` of each database makes them.
//!
//! A publisher writes to `synod_outbox_new`. The process that relays moves committed messages from there into
//! `synod_outbox`, once for each consumer, and gives them their positions. So a message whose branch was in doubt for
//! long gets a new position, too.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use synod_proto::codec;
use synod_proto::ids::{MessageId, Position, ResourceId, Sequence, UnixMillis};
use tokio::sync::{Mutex, Notify};

use super::database::{AdvisoryLock, SystemDatabase};
use super::{QueryResult, SqlValue};
use crate::outbox::store::{
    ConsumerCursor, ConsumerRow, ConsumerRows, DeliveryAttempts, MessageHead, OutboxTables, PENDING_QUEUE,
    PositionAssignment, QueueChange, QueueFilter, QueuePage, QueuedMessage, SubscriptionChange,
    dropped_audit_record,
};
use crate::outbox::{Message, MessageContent};
use crate::resource::ResourceError;

/// The most messages, and the most bytes of them, that get their positions in one local transaction.
const MAX_ASSIGN_BATCH: usize = 1024;
/// See [`MAX_ASSIGN_BATCH`].
const ASSIGN_BYTES_TARGET: u64 = 4 << 20;

/// This process is not told of other processes' commits, so it looks for new messages at intervals. These are the
/// shortest and the longest interval. The interval doubles each time that there was nothing new.
const POLL_INTERVAL_MS: (u64, u64) = (2, 256);

/// What is known of a database's messages in this process.
#[derive(Debug, Default)]
pub(in crate::stores) struct MessagingState {
    pub(in crate::stores) is_outbox_open: AtomicBool,
    pub(in crate::stores) is_inbox_open: AtomicBool,
    /// A transaction of this process has published, and may commit soon.
    pub(in crate::stores) publishing: Notify,
}

/// The statement that publishes, and its values.
pub(in crate::stores) fn publish(now: &str, id: MessageId, message: &Message) -> (String, Vec<SqlValue>) {
    let (time, is_after_now) = message.time.parts();
    // Far enough in the future, and the sum with the current time still fits into the database's integers.
    let time = time.min(1 << 60);
    let statement = format!(
        "INSERT INTO synod_outbox_new (id, topic, message_key, published_at, deliver_at, headers, body) \
         SELECT ?, ?, ?, {now}, ? + ? * {now}, ?, ?"
    );
    let values = vec![
        id.0[..].into(),
        (&*message.topic).into(),
        message.key[..].into(),
        time.into(),
        u64::from(is_after_now).into(),
        codec::encode(&message.headers)[..].into(),
        message.body[..].into(),
    ];
    (statement, values)
}

/// The condition that a row has one of these positions, and its values. The count is rounded up, so that few statements are prepared; the
/// last position is repeated.
///
/// The bounds are for PostgreSQL before 17: without statistics it may read a whole queue for the list alone.
fn position_filter(positions: &[Position]) -> (String, Vec<SqlValue>) {
    let (first, last) = (positions.iter().min(), positions.iter().max());
    let bounds = [first, last].map(|position| position.copied().unwrap_or_default());
    let count = positions.len().next_power_of_two();
    let all = bounds
        .iter()
        .chain(positions)
        .chain(std::iter::repeat(&bounds[1]));
    let values = all.take(2 + count).map(|position| position.0.into()).collect();
    let condition = format!(
        "position BETWEEN ? AND ? AND position IN ({})",
        vec!["?"; count].join(", ")
    );
    (condition, values)
}

/// The columns of a message without its headers and body.
const COLUMNS: &str = "position, id, sequence, topic, message_key, published_at, deliver_at, length(body), is_dead, failed_count, reason, \
                       attempted_at";

/// A queue as a table.
fn source(queue: &str) -> &'static str {
    match queue {
        PENDING_QUEUE => {
            "(SELECT '' AS queue, position, position AS sequence, id, topic, message_key, published_at, deliver_at, headers, body, \
             0 AS is_dead, 0 AS failed_count, '' AS reason, 0 AS attempted_at FROM synod_outbox_new) AS pending"
        }
        _ => "synod_outbox",
    }
}

fn queued(row: &[SqlValue]) -> Option<QueuedMessage> {
    let [
        position,
        id,
        sequence,
        topic,
        key,
        published_at,
        deliver_at,
        body_bytes,
        is_dead,
        failed_count,
        reason,
        attempted_at,
    ] = row.first_chunk()?;
    let message = MessageHead {
        id: MessageId(id.bytes().try_into().ok()?),
        deliver_at: UnixMillis(deliver_at.integer()),
        sequence: Sequence(sequence.integer()),
        topic: topic.text().to_owned(),
        key: Bytes::copy_from_slice(key.bytes()),
        published_at: UnixMillis(published_at.integer()),
        body_bytes: usize::try_from(body_bytes.integer()).ok()?,
    };
    Some(QueuedMessage {
        position: Position(position.integer()),
        message,
        attempts: DeliveryAttempts {
            is_dead: is_dead.integer() == 1,
            failed_count: u32::try_from(failed_count.integer()).ok()?,
            reason: reason.text().to_owned(),
        },
        attempted_at: UnixMillis(attempted_at.integer()),
    })
}

fn corrupt() -> ResourceError {
    ResourceError::Invalid("a row of `synod_outbox` is corrupt: restore the database".into())
}

fn all_queued(result: &QueryResult) -> Result<Vec<QueuedMessage>, ResourceError> {
    let rows = result.rows.iter().map(|row| queued(row));
    rows.collect::<Option<_>>().ok_or_else(corrupt)
}

pub(in crate::stores) struct SqlOutboxTables {
    database: Arc<dyn SystemDatabase>,
    messaging: Arc<MessagingState>,
    /// The wait before the next look for new messages.
    wait_ms: AtomicU64,
    /// The next free position when this process last found nothing new.
    assigned_up_to: AtomicU64,
    /// The lock that this process holds while it relays.
    relay_lock: Mutex<Option<Box<dyn AdvisoryLock>>>,
}

impl SqlOutboxTables {
    /// `None` while this process has it open.
    pub(in crate::stores) fn open(
        database: Arc<dyn SystemDatabase>,
        messaging: Arc<MessagingState>,
    ) -> Option<Arc<dyn OutboxTables>> {
        let was_open = messaging.is_outbox_open.swap(true, Ordering::AcqRel);
        let outbox = Self {
            database,
            messaging,
            wait_ms: AtomicU64::new(POLL_INTERVAL_MS.0),
            assigned_up_to: AtomicU64::new(0),
            relay_lock: Mutex::default(),
        };
        (!was_open).then(|| Arc::new(outbox) as _)
    }

    #[expect(clippy::needless_pass_by_value, reason = "they are made for this call")]
    fn fill(&self, statement: &str, values: Vec<SqlValue>) -> String {
        self.database.dialect().fill(statement, &values)
    }

    /// By position: other rows of the table may be locked by branches in doubt.
    fn delete_pending(&self, positions: &[Position]) -> Vec<String> {
        let delete = |positions: &[Position]| {
            let (condition, values) = position_filter(positions);
            self.fill(&format!("DELETE FROM synod_outbox_new WHERE {condition}"), values)
        };
        match self.database.dialect().deletes_lock_neighbors {
            true => positions.chunks(1).map(delete).collect(),
            false => vec![delete(positions)],
        }
    }

    fn audit_record_sql(&self, text: &str) -> [String; 2] {
        audit_record_sql(&*self.database, text)
    }
}

/// Maximum number of audit records retained.
const MAX_AUDIT_RECORDS: u64 = 10_000;

/// Returns the statements that append an audit record.
pub(super) fn audit_record_sql(database: &dyn SystemDatabase, text: &str) -> [String; 2] {
    let dialect = database.dialect();
    let keep = format!(
        "INSERT INTO synod_audit_log (recorded_at, message) SELECT {}, ?",
        dialect.now
    );
    // MariaDB cannot read the table from which it deletes, except in a derived table.
    let forget = "DELETE FROM synod_audit_log WHERE number <= (SELECT last FROM (SELECT max(number) - ? AS last FROM synod_audit_log) AS found)";
    [
        dialect.fill(&keep, &[text.into()]),
        dialect.fill(forget, &[MAX_AUDIT_RECORDS.into()]),
    ]
}

/// See [`OutboxTables::audit_log`].
pub(super) async fn audit_log(
    database: &dyn SystemDatabase,
    before: Option<u64>,
    max_count: usize,
) -> Result<Vec<(u64, String)>, ResourceError> {
    let select = format!(
        "SELECT number, recorded_at, message FROM synod_audit_log WHERE number < ? ORDER BY number DESC LIMIT {max_count}"
    );
    let before = before.unwrap_or(i64::MAX.cast_unsigned());
    let found = database.run(&select, vec![before.into()]).await?;
    let rows = found.rows.iter().map(|row| match &row[..] {
        [number, at, message] => (
            number.integer(),
            format!("{} ms: {}", at.integer(), message.text()),
        ),
        _ => (0, String::new()),
    });
    Ok(rows.collect())
}

#[tonic::async_trait]
impl OutboxTables for SqlOutboxTables {
    async fn consumers(&self) -> Result<ConsumerRows, ResourceError> {
        let select = "SELECT n.position, coalesce(c.name, ''), coalesce(c.watermark, 0), coalesce(c.confirmed, 0), coalesce(c.acknowledged, 0), \
                      coalesce(c.resource, ?), coalesce(t.topic, '') FROM synod_outbox_counter n LEFT JOIN synod_outbox_consumer c ON 1 = 1 \
                      LEFT JOIN synod_outbox_topic t ON t.consumer = c.name";
        let found = self.database.run(select, vec![[][..].into()]).await?;
        let mut consumers = ConsumerRows {
            rows: BTreeMap::new(),
            next_position: Position(0),
        };
        for row in &found.rows {
            let [next, name, up_to, confirmed, acknowledged, resource, topic] = &row[..] else {
                return Err(corrupt());
            };
            consumers.next_position = Position(next.integer());
            if name.text().is_empty() {
                continue;
            }
            let new = || ConsumerRow {
                topics: BTreeSet::new(),
                cursor: ConsumerCursor {
                    watermark: Position(up_to.integer()),
                    confirmed: Position(confirmed.integer()),
                    acknowledged: Position(acknowledged.integer()),
                    resource: resource.bytes().try_into().ok().map(ResourceId),
                },
            };
            let consumer = consumers.rows.entry(name.text().to_owned()).or_insert_with(new);
            consumer
                .topics
                .extend(Some(topic.text().to_owned()).filter(|topic| !topic.is_empty()));
        }
        Ok(consumers)
    }

    async fn subscribe(&self, consumers: BTreeMap<String, SubscriptionChange>) -> Result<(), ResourceError> {
        // This statement comes first: it makes other processes wait that subscribe at the same time.
        let mut script = vec!["UPDATE synod_outbox_counter SET run = run WHERE singleton = 1".to_owned()];
        for (name, subscription) in &consumers {
            let name: SqlValue = (&**name).into();
            if !matches!(subscription, SubscriptionChange::Add(_)) {
                let remove = "DELETE FROM synod_outbox_topic WHERE consumer = ?";
                script.push(self.fill(remove, vec![name.clone()]));
            }
            let (SubscriptionChange::Add(topics) | SubscriptionChange::Set(topics)) = subscription else {
                let forget = "DELETE FROM synod_outbox_consumer WHERE name = ?";
                script.push(self.fill(forget, vec![name]));
                continue;
            };
            let add = "INSERT INTO synod_outbox_consumer (name, watermark, confirmed, acknowledged, resource) SELECT ?, position, 0, 0, ? \
                       FROM synod_outbox_counter WHERE NOT EXISTS (SELECT 1 FROM synod_outbox_consumer WHERE name = ?)";
            script.push(self.fill(add, vec![name.clone(), [][..].into(), name.clone()]));
            for topic in topics {
                let add = "INSERT INTO synod_outbox_topic (consumer, topic) SELECT ?, ? FROM synod_outbox_counter \
                           WHERE NOT EXISTS (SELECT 1 FROM synod_outbox_topic WHERE consumer = ? AND topic = ?)";
                let values = vec![name.clone(), (&**topic).into()];
                script.push(self.fill(add, [values.clone(), values].concat()));
            }
        }
        self.database.change(&script).await.map(drop)
    }

    async fn next_run(&self) -> Result<u64, ResourceError> {
        let script = [
            "UPDATE synod_outbox_counter SET run = run + 1 WHERE singleton = 1",
            "SELECT run FROM synod_outbox_counter",
        ];
        let run = self.database.change(&script.map(str::to_owned)).await?;
        run.value().map(SqlValue::integer).ok_or_else(corrupt)
    }

    async fn find(&self, queue: &str, find: &QueueFilter) -> Result<QueuePage, ResourceError> {
        let mut select = format!(
            "SELECT {COLUMNS} FROM {} WHERE queue = ? AND position > ?",
            source(queue)
        );
        let mut values: Vec<SqlValue> = vec![queue.into(), find.after.0.into()];
        if let Some(topic) = &find.topic {
            select.push_str(" AND topic = ?");
            values.push((&**topic).into());
        }
        if let Some(key) = &find.key {
            select.push_str(" AND message_key = ?");
            values.push(key[..].into());
        }
        if let Some(id) = &find.id {
            select.push_str(" AND id = ?");
            values.push(id.0[..].into());
        }
        if find.is_dead {
            select.push_str(" AND is_dead = 1");
        }
        // Rounded up, so that few statements are prepared.
        let count = find.max_count.next_power_of_two();
        select.push_str(&format!(" ORDER BY position LIMIT {count}"));
        let found = self.database.run(&select, values).await?;
        let mut rows = all_queued(&found)?;
        let is_end = rows.len() < count && rows.len() <= find.max_count;
        rows.truncate(find.max_count);
        Ok(QueuePage {
            up_to: rows.last().map_or(find.after, |last| last.position),
            rows,
            is_end,
        })
    }

    async fn count(&self, queue: &str) -> Result<(u64, u64), ResourceError> {
        let select = format!(
            "SELECT count(*), count(CASE WHEN is_dead = 1 THEN 1 END) FROM {} WHERE queue = ?",
            source(queue)
        );
        let found = self.database.run(&select, vec![queue.into()]).await?;
        match found.rows.first().map(Vec::as_slice) {
            Some([count, dead_count]) => Ok((count.integer(), dead_count.integer())),
            _ => Err(corrupt()),
        }
    }

    async fn read(
        &self,
        queue: &str,
        positions: &[Position],
    ) -> Result<BTreeMap<Position, (QueuedMessage, MessageContent)>, ResourceError> {
        if positions.is_empty() {
            return Ok(BTreeMap::new());
        }
        let (condition, mut values) = position_filter(positions);
        values.insert(0, queue.into());
        let select = format!(
            "SELECT {COLUMNS}, headers, body FROM {} WHERE queue = ? AND {condition}",
            source(queue)
        );
        let found = self.database.run(&select, values).await?;
        let messages = found.rows.iter().map(|row| {
            let queued = queued(row)?;
            let [headers, body] = row.last_chunk()?;
            let content = MessageContent {
                headers: codec::decode(headers.bytes()).ok()?,
                body: Bytes::copy_from_slice(body.bytes()),
            };
            Some((queued.position, (queued, content)))
        });
        messages.collect::<Option<_>>().ok_or_else(corrupt)
    }

    async fn change(&self, change: QueueChange) -> Result<(), ResourceError> {
        let queue: SqlValue = (&*change.queue).into();
        let mut script = Vec::new();
        if !change.settled.is_empty() {
            if change.queue == PENDING_QUEUE {
                script.extend(self.delete_pending(&change.settled));
            } else {
                let (condition, mut values) = position_filter(&change.settled);
                values.insert(0, queue.clone());
                let delete = format!("DELETE FROM synod_outbox WHERE queue = ? AND {condition}");
                script.push(self.fill(&delete, values));
            }
        }
        let note = format!(
            "UPDATE synod_outbox SET is_dead = ?, failed_count = ?, reason = ?, attempted_at = {} WHERE queue = ? AND position = ?",
            self.database.dialect().now
        );
        for (position, attempts) in &change.attempts {
            let values = vec![
                u64::from(attempts.is_dead).into(),
                u64::from(attempts.failed_count).into(),
                (&*attempts.reason).into(),
                queue.clone(),
                position.0.into(),
            ];
            script.push(self.fill(&note, values));
        }
        if let Some(reached) = change.cursor {
            let values = vec![
                reached.watermark.0.into(),
                reached.confirmed.0.into(),
                reached.acknowledged.0.into(),
                reached
                    .resource
                    .as_ref()
                    .map_or(&[][..], |resource| &resource.0[..])
                    .into(),
                queue,
                reached.watermark.0.into(),
            ];
            // A process that was suspended may not know that another process relays now. The condition keeps that
            // process's higher watermark.
            let reach = "UPDATE synod_outbox_consumer SET watermark = ?, confirmed = ?, acknowledged = ?, resource = ? WHERE name = ? AND watermark <= ?";
            script.push(self.fill(reach, values));
        }
        if let Some(text) = change.audit_record {
            script.extend(self.audit_record_sql(&text));
        }
        self.database.change(&script).await.map(drop)
    }

    async fn assign_positions(&self) -> Result<PositionAssignment, ResourceError> {
        let now = self.database.dialect().now;
        let select = format!(
            "SELECT position, length(body), id, topic, (SELECT count(*) FROM synod_outbox_topic t WHERE t.topic = n.topic) \
             FROM synod_outbox_new n WHERE deliver_at <= {now} ORDER BY deliver_at, position LIMIT {MAX_ASSIGN_BATCH}"
        );
        let visible = self.database.run(&select, vec![]).await?;
        if visible.rows.is_empty() {
            // The process that relayed before this one may have given positions in its last moments.
            let select = "SELECT position FROM synod_outbox_counter";
            let found = self.database.run(select, vec![]).await?;
            let position = found.value().map_or(0, SqlValue::integer);
            return Ok(PositionAssignment {
                has_new: self.assigned_up_to.swap(position, Ordering::Relaxed) != position,
                next_due: None,
            });
        }
        let (mut arrived, mut script, mut byte_count) = (Vec::new(), Vec::new(), 0);
        for row in &visible.rows {
            let [position, body_bytes, id, topic, subscriber_count] = &row[..] else {
                return Err(corrupt());
            };
            arrived.push(Position(position.integer()));
            if subscriber_count.integer() == 0 {
                let id = id.bytes().try_into().map_err(|_| corrupt())?;
                script.extend(self.audit_record_sql(&dropped_audit_record(MessageId(id), topic.text())));
            }
            byte_count += body_bytes.integer();
            if byte_count >= ASSIGN_BYTES_TARGET {
                break;
            }
        }
        let count = arrived.len() as u64;
        let (condition, values) = position_filter(&arrived);
        script.insert(
            0,
            format!("UPDATE synod_outbox_counter SET position = position + {count} WHERE singleton = 1"),
        );
        let enqueue = format!(
            "INSERT INTO synod_outbox (queue, position, sequence, id, topic, message_key, published_at, deliver_at, headers, body, is_dead, \
             failed_count, reason, attempted_at) SELECT t.consumer, c.position - {count} - 1 + n.ordinal, n.position, n.id, n.topic, \
             n.message_key, n.published_at, n.deliver_at, n.headers, n.body, 0, 0, '', 0 FROM (SELECT a.*, row_number() OVER \
             (ORDER BY deliver_at, position) AS ordinal FROM synod_outbox_new a WHERE {condition}) n \
             JOIN synod_outbox_topic t ON t.topic = n.topic JOIN synod_outbox_counter c ON 1 = 1"
        );
        script.push(self.fill(&enqueue, values));
        script.extend(self.delete_pending(&arrived));
        self.database.change(&script).await?;
        self.wait_ms.store(POLL_INTERVAL_MS.0, Ordering::Relaxed);
        Ok(PositionAssignment {
            has_new: true,
            next_due: None,
        })
    }

    async fn published(&self) {
        let wait_ms = self.wait_ms.load(Ordering::Relaxed);
        let publishing = async {
            self.messaging.publishing.notified().await;
            // Gives that transaction time to commit, and others to join.
            tokio::time::sleep(Duration::from_millis(POLL_INTERVAL_MS.0)).await;
            POLL_INTERVAL_MS.0
        };
        let waited_ms = tokio::select! {
            () = tokio::time::sleep(Duration::from_millis(wait_ms)) => wait_ms,
            waited_ms = publishing => waited_ms,
        };
        self.wait_ms
            .store((waited_ms * 2).min(POLL_INTERVAL_MS.1), Ordering::Relaxed);
    }

    async fn scheduled(
        &self,
        after: Option<(UnixMillis, Sequence)>,
        max_count: usize,
    ) -> Result<Vec<MessageHead>, ResourceError> {
        let (UnixMillis(at), Sequence(last)) = after.unwrap_or_default();
        let select = format!(
            "SELECT {COLUMNS} FROM {} WHERE deliver_at > 0 AND (deliver_at > ? OR deliver_at = ? AND position > ?) \
             ORDER BY deliver_at, position LIMIT {max_count}",
            source(PENDING_QUEUE)
        );
        let found = self
            .database
            .run(&select, vec![at.into(), at.into(), last.into()])
            .await?;
        Ok(all_queued(&found)?
            .into_iter()
            .map(|queued| queued.message)
            .collect())
    }

    async fn audit_log(
        &self,
        before: Option<u64>,
        max_count: usize,
    ) -> Result<Vec<(u64, String)>, ResourceError> {
        audit_log(&*self.database, before, max_count).await
    }

    fn is_shared(&self) -> bool {
        true
    }

    async fn try_relay(&self) -> Result<bool, ResourceError> {
        let lock = self.database.lock("synod_outbox").await?;
        let has_turn = lock.is_some();
        *self.relay_lock.lock().await = lock;
        Ok(has_turn)
    }

    async fn end_relay(&self) -> Result<(), ResourceError> {
        self.database.kill_holder("synod_outbox").await
    }

    async fn relay_lost(&self) {
        let mut relay_lock = self.relay_lock.lock().await;
        if let Some(lock) = &mut *relay_lock {
            lock.lost().await;
        }
        *relay_lock = None;
    }

    fn close(&self) {
        self.messaging.is_outbox_open.store(false, Ordering::Release);
    }
}
