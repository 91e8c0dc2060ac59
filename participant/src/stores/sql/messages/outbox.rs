//! The outbox's tables in an SQL database. Each database's `0001_initial.sql` describes them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use synod_participant_core::step::Intent;
use synod_proto::history::PublishedMessage;
use synod_proto::ids::{Gtid, ResourceId, Sequence};

use super::outbox_rows::{
    IS_QUEUED, boolean, decode_row_id, decode_time, in_queue, in_state, is_on_side, is_one_of, park_sql,
    queued_columns, queued_message, row_values, time_column,
};
use super::polls::Polls;
use super::steps;
use super::waiting_rows::{is_ready, keys_of};
use crate::outbox::store::{
    AcceptanceTable, AdminChange, AuditRecord, DeliveryRecorder, Failure, HintChannel, Hints, MemberChange,
    MessageFilter, MessageState, OutboxTables, Partitions, PollerSlot, Queue, QueueOwnership, QueueStatus,
    QueuedMessage, ReadRequest, RelayResults, RowId, STEPS_CONSUMER, Side, StoredMessage,
};
use crate::outbox::{DeadLetterPolicy, Delivery};
use crate::resource::{Gate, ResourceError, TaskLease};
use crate::stores::sql::connection::{QueryResult, SqlValue};
use crate::stores::sql::database::SystemDatabase;
use crate::stores::sql::schema::{audit_log, risks};
#[cfg(feature = "testing")]
use crate::stores::sql::statement::duration_value;
use crate::stores::sql::statement::{
    MAX_STATEMENT_ROWS, MessageSql, Statement, decode_count, decode_queue, gtid_hex, statement, unindexed,
};

/// Maximum number of messages that one statement parks. Each count is a separate prepared statement.
const MAX_PARK_ROWS: usize = 16;

/// Maximum size of the messages that share a statement, in bytes. MariaDB limits a packet to 16 MiB by default.
const MAX_PARK_BYTES: usize = 1 << 20;

pub(in crate::stores) struct SqlOutboxTables {
    database: Arc<dyn SystemDatabase>,
    sql: &'static dyn MessageSql,
    hint_channel: Arc<dyn HintChannel>,
    polls: Polls,
}

impl SqlOutboxTables {
    pub(in crate::stores) fn new(database: Arc<impl SystemDatabase + HintChannel + 'static>) -> Self {
        Self {
            sql: database.dialect().messages,
            hint_channel: database.clone(),
            polls: Polls::new(database.clone()),
            database,
        }
    }

    async fn run(&self, statement: Statement) -> Result<QueryResult, ResourceError> {
        self.database.run_messaging(vec![statement]).await
    }

    fn outbox(&self, index: &str) -> Statement {
        self.sql.indexed("synod_outbox", index)
    }

    fn insert_subscription(&self, queue: &Queue) -> Statement {
        let insert = (self.database.dialect().insert_if_absent)(
            "synod_outbox_subscription (consumer, topic) VALUES (?)",
        );
        statement!(insert, self.database.leases().queue_values(queue))
    }

    /// Releases the held rows of keys whose earlier rows have changed. A poll does it later if this fails.
    async fn release_keys(&self, keys: BTreeMap<Queue, BTreeSet<Vec<u8>>>, policy: DeadLetterPolicy) {
        for (queue, keys) in keys {
            if let Err(error) = self.polls.waiting_rows(&queue, policy).release(keys).await {
                tracing::debug!(%error, "cannot release held messages");
            }
        }
    }

    /// Adds the statistics of the rows to the queues, and adds the queues that have rows but no subscription.
    async fn count_rows(&self, queues: &mut BTreeMap<Queue, QueueStatus>) -> Result<(), ResourceError> {
        let is_pending = || in_state(self.sql, MessageState::Pending);
        let oldest = statement!("min(CASE WHEN ? THEN message_time END)", is_pending());
        let select = statement!(
            "SELECT consumer, topic, count(CASE WHEN ? THEN 1 END), count(CASE WHEN ? THEN 1 END), \
             count(CASE WHEN is_dead THEN 1 END), coalesce(?, -1), ?, \
             coalesce(min(CASE WHEN ? AND length(reason) > 0 THEN sequence END), 0) \
             FROM synod_outbox GROUP BY consumer, topic",
            is_pending(),
            in_state(self.sql, MessageState::Scheduled),
            self.sql.unix_ms(oldest),
            self.sql.unix_ms(self.sql.now()),
            is_pending()
        );
        for row in self.run(select).await?.into_arrays() {
            let [
                consumer,
                topic,
                pending,
                scheduled,
                dead,
                oldest,
                now,
                first_failed,
            ] = row;
            let queue = decode_queue(consumer, topic);
            let status = queues.entry(queue.clone()).or_insert_with(|| empty_status(queue));
            status.pending_count = pending.integer();
            status.scheduled_count = scheduled.integer();
            status.dead_count = dead.integer();
            status.oldest_pending_age =
                decode_time(&oldest).map(|time| Duration::from_millis(now.integer().saturating_sub(time.0)));
            if first_failed.integer() > 0 {
                let select = statement!(
                    "SELECT id, reason FROM synod_outbox WHERE sequence = ?",
                    first_failed
                );
                let found = self.run(select).await?.into_arrays().next();
                status.first_failure = found.map(|[id, reason]| (id.into_text(), reason.into_text()));
            }
        }
        Ok(())
    }
}

#[tonic::async_trait]
impl OutboxTables for SqlOutboxTables {
    fn shared_poller(&self) -> Option<&PollerSlot> {
        Some(self.database.poller())
    }

    fn hints(&self) -> &Arc<Hints> {
        self.database.hints()
    }

    fn hint_channel(&self) -> Option<&dyn HintChannel> {
        Some(&*self.hint_channel)
    }

    fn recorder(&self) -> &Arc<DeliveryRecorder> {
        self.database.recorder()
    }

    fn gate(&self) -> &Gate {
        self.database.gate()
    }

    fn acceptances(&self) -> Arc<dyn AcceptanceTable> {
        self.database.clone()
    }

    async fn check_location(&self) -> Result<(), ResourceError> {
        self.database.check_location().await
    }

    async fn resource(&self) -> Result<ResourceId, ResourceError> {
        Ok(self.database.resource())
    }

    async fn open_tries(&self, gtid: Option<Gtid>) -> Result<Vec<Intent>, ResourceError> {
        steps::open_tries(&*self.database, gtid).await
    }

    async fn subscriptions(&self) -> Result<BTreeSet<Queue>, ResourceError> {
        self.database.leases().subscriptions().await
    }

    /// Like the leases, this needs no connection for messages, because every process runs it when it starts.
    async fn subscribe(&self, queues: &[Queue]) -> Result<(), ResourceError> {
        let known = self.subscriptions().await?;
        for queue in queues.iter().filter(|queue| !known.contains(queue)) {
            let insert = self
                .database
                .dialect()
                .literal_sql(&self.insert_subscription(queue));
            self.database.change(&[insert]).await?;
        }
        Ok(())
    }

    async fn claim(
        &self,
        relay: &str,
        queues: &[Queue],
        is_failing: bool,
        ttl: Duration,
    ) -> Result<BTreeSet<Queue>, ResourceError> {
        if queues.is_empty() {
            return Ok(BTreeSet::new());
        }
        self.database.leases().claim(relay, queues, is_failing, ttl).await
    }

    async fn resign(&self, relay: &str, queues: &[Queue]) -> Result<(), ResourceError> {
        self.database.leases().resign(relay, queues).await
    }

    async fn ownership(&self) -> Result<Option<BTreeMap<Queue, QueueOwnership>>, ResourceError> {
        self.database.leases().ownership().await.map(Some)
    }

    async fn change_members(
        &self,
        changes: &[(Queue, MemberChange)],
        ttl: Duration,
    ) -> Result<(), ResourceError> {
        self.database.leases().change_members(changes, ttl).await
    }

    async fn transfer(&self, relay: &str, queues: &[Queue], successor: &str) -> Result<(), ResourceError> {
        self.database.leases().transfer(relay, queues, successor).await
    }

    async fn advance_retries(&self, queue: &Queue, max_delay: Duration) -> Result<(), ResourceError> {
        let rows = self.polls.waiting_rows(queue, DeadLetterPolicy::HoldKey);
        rows.activate_retries_beyond(max_delay).await
    }

    fn task_lease(&self, task: &str, ttl: Duration) -> TaskLease {
        self.database.task_lease(task, ttl)
    }

    async fn report(&self, relay: &str, queue: &Queue, error: &str) -> Result<(), ResourceError> {
        let update = statement!(
            "UPDATE ? SET last_error = ? WHERE ? AND relay = ?",
            self.database.leases().subscription_table(),
            error,
            in_queue(queue),
            relay
        );
        self.run(update).await.map(drop)
    }

    async fn poll(&self, queues: &[(Queue, DeadLetterPolicy)]) -> Result<BTreeSet<Queue>, ResourceError> {
        self.polls.poll(queues).await
    }

    #[cfg(feature = "testing")]
    async fn release_early(&self, queue: &Queue, within: Duration) -> Result<(), ResourceError> {
        let time = self.sql.after(duration_value(Some(within)).into());
        self.polls.release_due_at(queue, time).await
    }

    async fn read(&self, queue: &Queue, request: &ReadRequest) -> Result<Vec<QueuedMessage>, ResourceError> {
        self.polls
            .waiting_rows(queue, request.policy)
            .activate_due_retries()
            .await?;
        let keys = vec![Vec::from_iter(
            request.excluded_keys.iter().map(|key| key[..].into()),
        )];
        let mut is_candidate = is_ready(queue);
        for (column, excluded) in [
            ("message_key", keys),
            ("sequence, id", row_values(&request.excluded_rows)),
        ] {
            if !excluded[0].is_empty() {
                let is_excluded = unindexed(self.sql.is_among(column, excluded));
                is_candidate = statement!("? AND NOT ?", is_candidate, is_excluded);
            }
        }
        if request.partitions != Partitions::ALL {
            let is_assigned = self.sql.is_in_partitions(request.partitions);
            is_candidate = statement!("? AND ?", is_candidate, is_assigned);
        }
        let polled = self
            .polls
            .latest(queue)
            .filter(|polled| polled.policy == request.policy);
        let bound = polled.and_then(|polled| polled.bound());
        let select = self.sql.read(
            queue,
            request,
            is_candidate,
            bound.as_deref(),
            queued_columns(self.sql),
        );
        let found = self.database.run_confirmed(select).await?;
        let messages = found.into_arrays().map(queued_message);
        let mut messages = messages.collect::<Result<Vec<_>, _>>()?;
        messages.sort_by_key(|message| message.sequence);
        Ok(messages)
    }

    async fn write_results(&self, queue: &Queue, results: &RelayResults) -> Result<(), ResourceError> {
        let polled = self.polls.latest(queue).unwrap_or_default();
        let mut keys = BTreeMap::new();
        if polled.has_held_rows {
            let dead = results
                .failed
                .iter()
                .filter(|(_, failure)| failure.retry_after.is_none());
            let ended = results.delivered.iter().chain(dead.map(|(row, _)| row));
            keys = keys_of(&*self.database, &Vec::from_iter(ended.cloned())).await?;
        }
        for rows in results.delivered.chunks(MAX_STATEMENT_ROWS) {
            let is_delivered = is_one_of(self.sql, rows, in_queue(queue));
            self.run(self.sql.delete("synod_outbox", is_delivered)).await?;
        }
        for failed in results.failed.chunks(MAX_STATEMENT_ROWS) {
            let is_pending = statement!("? AND ?", in_queue(queue), statement!(IS_QUEUED));
            let record = self.sql.record_failures(failed, unindexed(is_pending));
            self.database.run_messaging(record).await?;
        }
        self.release_keys(keys, polled.policy).await;
        Ok(())
    }

    async fn park(
        &self,
        queue: &Queue,
        messages: &[(Delivery, Option<Failure>)],
    ) -> Result<(), ResourceError> {
        let (mut seen, mut batch, mut batch_bytes) = (BTreeSet::new(), Vec::new(), 0);
        for entry in messages {
            let message = &entry.0;
            let is_first = seen.insert((&message.source, &message.id, &message.key, &message.body));
            if !is_first || self.find_parked(queue, message).await?.is_some() {
                continue;
            }
            let is_full = batch.len() == MAX_PARK_ROWS || batch_bytes + message.byte_count() > MAX_PARK_BYTES;
            if is_full && !batch.is_empty() {
                self.database
                    .run_confirmed(park_sql(self.sql, queue, &batch))
                    .await?;
                batch.clear();
                batch_bytes = 0;
            }
            batch.push(entry);
            batch_bytes += message.byte_count();
        }
        if !batch.is_empty() {
            self.database
                .run_confirmed(park_sql(self.sql, queue, &batch))
                .await?;
        }
        Ok(())
    }

    async fn find_parked(&self, queue: &Queue, message: &Delivery) -> Result<Option<RowId>, ResourceError> {
        let select = statement!(
            "SELECT sequence, id FROM ? WHERE ? AND ? AND message_key = ? AND ? AND id = ? AND source = ? AND body = ? LIMIT 1",
            self.outbox("by_key"),
            is_on_side(Side::Inbox),
            in_queue(queue),
            &message.key[..],
            statement!(self.database.dialect().any_failure_state),
            &*message.id,
            &*message.source,
            &message.body[..]
        );
        let found = self.database.run_confirmed(select).await?;
        Ok(found.into_arrays().next().map(decode_row_id))
    }

    async fn parked_keys(
        &self,
        queue: &Queue,
        keys: &[Bytes],
        policy: DeadLetterPolicy,
    ) -> Result<BTreeSet<Bytes>, ResourceError> {
        let holds_key = match policy {
            DeadLetterPolicy::HoldKey => "TRUE",
            DeadLetterPolicy::Skip => self.database.dialect().is_not_dead,
        };
        // PostgreSQL uses a partial index only if the query repeats its predicate.
        let is_indexed = match &*queue.consumer {
            STEPS_CONSUMER => format!("consumer = '{STEPS_CONSUMER}' AND message_key <> ''"),
            _ => is_on_side(Side::Inbox).sql,
        };
        let mut parked = BTreeSet::new();
        for keys in keys.chunks(MAX_STATEMENT_ROWS) {
            // A scalar subquery stops at the key's first row, and cannot become a join.
            let select = statement!(
                "SELECT item FROM ? AS items \
                 WHERE (SELECT 1 FROM ? WHERE ? AND ? AND message_key = items.item AND ? LIMIT 1) = 1",
                self.sql.items(keys.iter().map(|key| key[..].into()).collect()),
                self.outbox("by_key"),
                statement!(is_indexed),
                in_queue(queue),
                statement!(holds_key)
            );
            let found = self.run(select).await?.into_arrays();
            parked.extend(found.map(|[key]| Bytes::from(key.into_bytes())));
        }
        Ok(parked)
    }

    async fn status(&self) -> Result<Vec<QueueStatus>, ResourceError> {
        let select = statement!(
            "SELECT consumer, topic, CASE WHEN lease_until > ? THEN relay ELSE '' END, coalesce(last_error, '') \
             FROM synod_outbox_subscription",
            self.sql.now()
        );
        let mut queues = BTreeMap::new();
        for [consumer, topic, relay, error] in self.run(select).await?.into_arrays() {
            let queue = decode_queue(consumer, topic);
            let status = QueueStatus {
                is_subscribed: true,
                relay: Some(relay.into_text()).filter(|relay| !relay.is_empty()),
                relay_error: error.into_text(),
                ..empty_status(queue.clone())
            };
            queues.insert(queue, status);
        }
        self.count_rows(&mut queues).await?;
        Ok(queues.into_values().collect())
    }

    async fn list(&self, side: Side, filter: &MessageFilter) -> Result<Vec<StoredMessage>, ResourceError> {
        let mut conditions = vec![is_on_side(side)];
        for (column, value) in [
            ("consumer", &filter.consumer),
            ("topic", &filter.topic),
            ("id", &filter.id),
            ("gtid", &filter.gtid.map(gtid_hex)),
        ] {
            conditions.extend(
                value
                    .as_deref()
                    .map(|value| statement!(format!("{column} = ?"), value)),
            );
        }
        conditions.extend(filter.state.map(|state| in_state(self.sql, state)));
        let select = statement!(
            "SELECT sequence, consumer, topic, source, id, gtid, message_key, ?, ?, \
             CASE WHEN ? THEN 1 ELSE 0 END, is_dead, attempt_count, coalesce(reason, '') \
             FROM synod_outbox WHERE sequence > ? AND ? ORDER BY sequence LIMIT ?",
            time_column(self.sql),
            statement!(self.database.dialect().body_bytes),
            in_state(self.sql, MessageState::Scheduled),
            i64::try_from(filter.after.0).unwrap_or(i64::MAX),
            unindexed(Statement::join(" AND ", conditions)),
            filter.max_count
        );
        Ok(self
            .run(select)
            .await?
            .into_arrays()
            .map(stored_message)
            .collect())
    }

    async fn content(&self, row: &RowId) -> Result<Option<Delivery>, ResourceError> {
        let select = statement!(
            "SELECT ? FROM synod_outbox WHERE sequence = ? AND id = ?",
            queued_columns(self.sql),
            row.sequence.0,
            &*row.id
        );
        let found = self.run(select).await?.into_arrays().next();
        Ok(found
            .map(queued_message)
            .transpose()?
            .map(|message| message.delivery))
    }

    async fn change(
        &self,
        change: &AdminChange,
        audit_record: &str,
        deleted: &[PublishedMessage],
    ) -> Result<u64, ResourceError> {
        let keys = match change {
            AdminChange::Delete { rows, .. } => keys_of(&*self.database, rows).await?,
            _ => BTreeMap::new(),
        };
        let change = match change {
            AdminChange::Requeue { rows, force } => statement!(
                "UPDATE ? SET is_dead = FALSE, is_forced = ?, attempt_count = 0, failed_count = 0, reason = NULL, \
                 requeue_count = requeue_count + 1 WHERE ?",
                self.outbox("PRIMARY"),
                boolean(*force),
                is_one_of(self.sql, rows, in_state(self.sql, MessageState::Dead))
            ),
            AdminChange::Delete { rows, state } => self.sql.delete(
                "synod_outbox",
                is_one_of(self.sql, rows, in_state(self.sql, *state)),
            ),
            AdminChange::Subscribe(queue) => self.insert_subscription(queue),
            AdminChange::Unsubscribe(queue) => self.sql.delete("synod_outbox_subscription", in_queue(queue)),
            AdminChange::Accept(row) => risks::insert_sql(self.database.dialect(), row),
        };
        let statements = self
            .sql
            .count_changes(change, audit_log::append_sql(self.sql, audit_record, deleted));
        let changed = self.database.run_messaging(statements).await?;
        // The operator does not know the consumer's policy, and this one releases the fewest rows.
        self.release_keys(keys, DeadLetterPolicy::HoldKey).await;
        Ok(changed.value().map_or(0, SqlValue::integer))
    }

    async fn audit_log(
        &self,
        gtid: Option<Gtid>,
        before: Option<u64>,
        max_count: usize,
    ) -> Result<Vec<AuditRecord>, ResourceError> {
        audit_log::read(&*self.database, gtid, before, max_count).await
    }
}

fn stored_message(row: [SqlValue; 13]) -> StoredMessage {
    let [
        sequence,
        consumer,
        topic,
        source,
        id,
        gtid,
        key,
        time,
        body_bytes,
        is_scheduled,
        is_dead,
        attempts,
        reason,
    ] = row;
    StoredMessage {
        sequence: Sequence(sequence.integer()),
        queue: decode_queue(consumer, topic),
        source: source.into_text(),
        id: id.into_text(),
        gtid: gtid.into_text().parse().ok(),
        key: key.into_bytes().into(),
        time: decode_time(&time),
        body_bytes: body_bytes.integer(),
        state: match (is_scheduled.integer(), is_dead.integer()) {
            (1, _) => MessageState::Scheduled,
            (_, 1) => MessageState::Dead,
            _ => MessageState::Pending,
        },
        attempt_count: decode_count(&attempts),
        reason: reason.into_text(),
    }
}

fn empty_status(queue: Queue) -> QueueStatus {
    QueueStatus {
        queue,
        is_subscribed: false,
        relay: None,
        pending_count: 0,
        scheduled_count: 0,
        dead_count: 0,
        oldest_pending_age: None,
        relay_error: String::new(),
        first_failure: None,
    }
}
