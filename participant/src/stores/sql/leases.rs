//! The statements on leases: those of [periodic tasks](crate::task_lease), and those of the outbox's queues.
//!
//! Every process runs them, however idle it is, so they use the one connection that it keeps for phase 2. That connection has
//! none of the settings for messages, and its statements have literals instead of parameters.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use synod_participant_core::relay::{Partitions, QueueMember};

use super::connection::{QueryResult, SqlConnection, SqlValue, SqlxConnection};
use super::dialect::Dialect;
use super::pool::ConnectionPool;
use super::pool::timeouts::with_timeout;
use super::statement::{Statement, decode_count, decode_queue, duration_value, statement};
use super::tables::SystemTables;
use crate::error::BoxError;
use crate::outbox::store::{MemberChange, Queue, QueueOwnership};
use crate::resource::ResourceError;
use crate::task_lease::{LeaseChange, LeaseTable, StoredLease, StoredLeases};

/// No relay takes a queue or a share of it for this long. A later expiry was written before the database's clock was set back.
const MAX_QUEUE_LEASE: Duration = Duration::from_secs(10);

/// Runs the scripts of [`SqlLeases`].
#[tonic::async_trait]
trait LeaseConnection: Send + Sync {
    async fn run(&self, script: String) -> Result<QueryResult, sqlx::Error>;
}

#[tonic::async_trait]
impl<C: SqlxConnection> LeaseConnection for Arc<ConnectionPool<C>> {
    /// The server needs no check. Leases expire on one that is no longer the primary, and the work that is then due checks it.
    async fn run(&self, script: String) -> Result<QueryResult, sqlx::Error> {
        let mut connection = self.acquire_for_lease().await?;
        match with_timeout(connection.run_script(script)).await {
            // At the server's connection limit, this connection could not be replaced.
            Err(error @ sqlx::Error::Database(_)) => {
                let rolled_back = with_timeout(connection.run_script("ROLLBACK".to_owned())).await;
                connection.expire_check();
                connection.finish(rolled_back).and(Err(error))
            }
            result => connection.finish(result),
        }
    }
}

pub(in crate::stores) struct SqlLeases {
    connection: Box<dyn LeaseConnection>,
    tables: SystemTables,
    dialect: &'static Dialect,
}

#[tonic::async_trait]
impl LeaseTable for SqlLeases {
    async fn exchange(&self, changes: BTreeMap<String, LeaseChange>) -> Result<StoredLeases, BoxError> {
        let changes = changes
            .iter()
            .map(|(task, change)| self.change_task(task, change));
        let select = statement!(
            "SELECT task, holder, result, ? FROM synod_lease",
            self.left_ms("expires_at")
        );
        let rows = self.run(changes.collect(), Some(select)).await?.into_arrays();
        let leases = rows.map(|[task, holder, result, left_ms]| {
            let lease = StoredLease {
                holder: holder.into_text(),
                result: result.into_text(),
                left_ms: left_ms.integer().cast_signed(),
            };
            (task.into_text(), lease)
        });
        Ok(leases.collect())
    }
}

impl SqlLeases {
    pub(in crate::stores) fn new<C: SqlxConnection>(
        connections: Arc<ConnectionPool<C>>,
        tables: SystemTables,
    ) -> Arc<Self> {
        Arc::new(Self {
            connection: Box::new(connections),
            dialect: tables.dialect(),
            tables,
        })
    }

    fn change_task(&self, task: &str, change: &LeaseChange) -> Statement {
        let sql = self.dialect.messages;
        match change {
            LeaseChange::Insert(lease) => statement!(
                (self.dialect.insert_if_absent)(
                    "synod_lease (task, holder, result, expires_at) VALUES (?, ?, ?, ?)"
                ),
                self.name(task),
                self.name(&lease.holder),
                self.name(&lease.result),
                sql.after(lease.left_ms.into())
            ),
            LeaseChange::Update { lease, max_ttl } => statement!(
                "UPDATE synod_lease SET holder = ?, result = ?, expires_at = ? \
                 WHERE task = ? AND (holder = ? OR expires_at NOT BETWEEN ? AND ?)",
                self.name(&lease.holder),
                self.name(&lease.result),
                sql.after(lease.left_ms.into()),
                self.name(task),
                self.name(&lease.holder),
                sql.now(),
                self.after(*max_ttl)
            ),
            LeaseChange::Delete => statement!("DELETE FROM synod_lease WHERE task = ?", self.name(task)),
        }
    }

    /// See [`OutboxTables::ownership`](crate::outbox::store::OutboxTables::ownership).
    pub(super) async fn ownership(&self) -> Result<BTreeMap<Queue, QueueOwnership>, ResourceError> {
        let select = statement!(
            "SELECT 0, consumer, topic, relay, coalesce(?, 0), is_failing, 0, 0 FROM synod_outbox_subscription \
             UNION ALL SELECT 1, consumer, topic, relay, ?, is_leaving, partitions, busy_percent FROM synod_outbox_member",
            self.left_ms("lease_until"),
            self.left_ms("expires_at")
        );
        let mut queues = BTreeMap::<_, QueueOwnership>::new();
        for row in self.run(Vec::new(), Some(select)).await?.into_arrays() {
            let [
                is_member,
                consumer,
                topic,
                relay,
                left_ms,
                is_yielding,
                partitions,
                busy_percent,
            ] = row;
            let ownership = queues.entry(decode_queue(consumer, topic)).or_default();
            let left = Duration::from_millis(left_ms.integer().cast_signed().try_into().unwrap_or(0));
            let is_clock_set_back = left > MAX_QUEUE_LEASE;
            let left = if is_clock_set_back { Duration::ZERO } else { left };
            let (relay, is_yielding) = (relay.into_text(), is_yielding.integer() == 1);
            if is_member.integer() == 0 {
                ownership.is_subscribed = true;
                (ownership.holder, ownership.is_offered) = (relay, is_yielding);
                ownership.lease_left = left;
                ownership.is_clock_set_back = is_clock_set_back;
            } else if left.is_zero() {
                ownership.expired_members.push(relay);
            } else {
                ownership.members.push(QueueMember {
                    relay,
                    partitions: Partitions(partitions.integer()),
                    busy_percent: decode_count(&busy_percent).min(100),
                    is_leaving: is_yielding,
                });
            }
        }
        for ownership in queues.values_mut() {
            ownership
                .members
                .sort_by(|one, other| one.relay.cmp(&other.relay));
        }
        Ok(queues)
    }

    pub(super) async fn subscriptions(&self) -> Result<BTreeSet<Queue>, ResourceError> {
        let select = statement!("SELECT consumer, topic FROM synod_outbox_subscription");
        Ok(decode_queues(self.run(Vec::new(), Some(select)).await?))
    }

    /// See [`OutboxTables::claim`](crate::outbox::store::OutboxTables::claim).
    pub(super) async fn claim(
        &self,
        relay: &str,
        queues: &[Queue],
        is_failing: bool,
        ttl: Duration,
    ) -> Result<BTreeSet<Queue>, ResourceError> {
        let update = statement!(
            format!(
                "UPDATE ? SET is_failing = {is_failing}, relay = ?, lease_until = ? \
                 WHERE ? AND (relay = ? OR lease_until IS NULL OR lease_until NOT BETWEEN ? AND ? \
                 OR relay = '' OR (is_failing AND NOT {is_failing}))"
            ),
            self.subscription_table(),
            self.name(relay),
            self.after(ttl),
            self.is_any_queue(queues),
            self.name(relay),
            self.dialect.messages.now(),
            self.after(MAX_QUEUE_LEASE.max(2 * ttl))
        );
        let select = statement!(
            "SELECT consumer, topic FROM synod_outbox_subscription WHERE relay = ?",
            self.name(relay)
        );
        let mut leased = decode_queues(self.run(vec![update], Some(select)).await?);
        leased.retain(|queue| queues.contains(queue));
        Ok(leased)
    }

    /// See [`OutboxTables::resign`](crate::outbox::store::OutboxTables::resign).
    pub(super) async fn resign(&self, relay: &str, queues: &[Queue]) -> Result<(), ResourceError> {
        // The time shows the next relay whether the clock has been set back since.
        let end = statement!("relay = '', lease_until = ?", self.dialect.messages.now());
        let mut changes = vec![self.update_held(relay, queues, end)];
        changes.extend(queues.iter().map(|queue| self.remove_member(queue, relay)));
        self.run(changes, None).await.map(drop)
    }

    /// See [`OutboxTables::transfer`](crate::outbox::store::OutboxTables::transfer).
    pub(super) async fn transfer(
        &self,
        relay: &str,
        queues: &[Queue],
        successor: &str,
    ) -> Result<(), ResourceError> {
        let update = self.update_held(relay, queues, statement!("relay = ?", self.name(successor)));
        self.run(vec![update], None).await.map(drop)
    }

    fn update_held(&self, relay: &str, queues: &[Queue], assignments: Statement) -> Statement {
        statement!(
            "UPDATE ? SET ? WHERE ? AND relay = ?",
            self.subscription_table(),
            assignments,
            self.is_any_queue(queues),
            self.name(relay)
        )
    }

    fn remove_member(&self, queue: &Queue, relay: &str) -> Statement {
        statement!(
            "DELETE FROM synod_outbox_member WHERE consumer = ? AND topic = ? AND relay = ?",
            self.name(&queue.consumer),
            self.name(&queue.topic),
            self.name(relay)
        )
    }

    /// See [`OutboxTables::change_members`](crate::outbox::store::OutboxTables::change_members).
    pub(super) async fn change_members(
        &self,
        changes: &[(Queue, MemberChange)],
        ttl: Duration,
    ) -> Result<(), ResourceError> {
        let statements = changes.iter().map(|(queue, change)| match change {
            MemberChange::Publish(member) => {
                let partitions = member.partitions.0.cast_signed();
                let QueueMember {
                    busy_percent,
                    is_leaving,
                    ..
                } = member;
                statement!(
                    format!(
                        "INSERT INTO synod_outbox_member (consumer, topic, relay, partitions, busy_percent, is_leaving, \
                         expires_at) VALUES (?, ?, {partitions}, {busy_percent}, {is_leaving}, ?) {} \
                         partitions = {partitions}, busy_percent = {busy_percent}, is_leaving = {is_leaving}, expires_at = ?",
                        (self.dialect.on_conflict)("consumer, topic, relay")
                    ),
                    self.queue_values(queue),
                    self.name(&member.relay),
                    self.after(ttl),
                    self.after(ttl)
                )
            }
            MemberChange::Remove { relay } => self.remove_member(queue, relay),
        });
        self.run(statements.collect(), None).await.map(drop)
    }

    /// Runs a statement of a [`HintChannel`](crate::outbox::store::HintChannel), which any process may need.
    pub(in crate::stores) async fn run_hint(
        &self,
        statement: Statement,
    ) -> Result<QueryResult, ResourceError> {
        self.run(Vec::new(), Some(statement)).await
    }

    /// Commits the changes, and then runs the query, in one round trip.
    async fn run(
        &self,
        changes: Vec<Statement>,
        select: Option<Statement>,
    ) -> Result<QueryResult, ResourceError> {
        let Dialect {
            begin,
            lease_settings,
            ..
        } = self.dialect;
        let transaction = (!changes.is_empty()).then(|| {
            statement!(
                format!("{begin}; {lease_settings} ?; COMMIT"),
                Statement::join("; ", changes)
            )
        });
        let script = Statement::join("; ", transaction.into_iter().chain(select));
        let script = self.tables.sql(&self.dialect.literal_sql(&script));
        Ok(self.connection.run(script).await?)
    }

    pub(super) fn subscription_table(&self) -> Statement {
        self.dialect
            .messages
            .indexed("synod_outbox_subscription", "PRIMARY")
    }

    fn is_any_queue(&self, queues: &[Queue]) -> Statement {
        let conditions = queues.iter().map(|queue| {
            statement!(
                "consumer = ? AND topic = ?",
                self.name(&queue.consumer),
                self.name(&queue.topic)
            )
        });
        statement!("(?)", Statement::join(" OR ", conditions))
    }

    pub(super) fn queue_values(&self, queue: &Queue) -> Statement {
        statement!("?, ?", self.name(&queue.consumer), self.name(&queue.topic))
    }

    fn name(&self, text: &str) -> SqlValue {
        (self.dialect.name)(text)
    }

    fn after(&self, duration: Duration) -> Statement {
        self.dialect.messages.after(duration_value(Some(duration)).into())
    }

    fn left_ms(&self, column: &str) -> Statement {
        let sql = self.dialect.messages;
        statement!("? - ?", sql.unix_ms(statement!(column)), sql.unix_ms(sql.now()))
    }
}

fn decode_queues(found: QueryResult) -> BTreeSet<Queue> {
    let queues = found
        .into_arrays()
        .map(|[consumer, topic]| decode_queue(consumer, topic));
    queues.collect()
}
