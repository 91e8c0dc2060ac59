//! Operator actions on the outbox, and on the messages that inboxes have parked.

use std::collections::BTreeSet;
use std::sync::Arc;

use synod_proto::ids::Sequence;
use synod_proto::message::Delivery;

use super::store::{
    AdminChange, AuditRecord, INBOX_PREFIX, MessageFilter, MessageState, OutboxStore, OutboxTables,
    QueueStatus, RowId, Side, StoredMessage,
};
use super::{check_name, declared_queue};
use crate::admin::check_audit_info;
use crate::error::text::impl_debug_as_display;
use crate::resource::ResourceError;
use crate::risk::Risk;
use crate::transaction::AsDatabase;

/// Number of rows that one transaction changes. Keeps it short, since relays may wait for its locks.
const PAGE_SIZE: usize = 500;

/// Number of messages of global transactions that get their own audit record when many are discarded at once, so that
/// their transactions show the discard. Many more would evict the rest of the audit log.
const MAX_ITEMIZED_DISCARDS: usize = 500;

/// Inspects and changes the messages stored in a database. It implements `synod outbox` and `synod inbox`.
///
/// It works on the tables, so it can be used in any process, whether or not a relay is running. Each change is written
/// together with an audit record of its `author` and `reason`, which must be 1 to 512 bytes long. Counts include a
/// message once for each consumer. A change of many messages takes several transactions; if it fails, repeat it.
///
/// ```no_run
/// # async fn example(store: synod::stores::redb::RedbDatabase) -> Result<(), synod::outbox::AdminError> {
/// use synod::outbox::{Admin, MessageFilter};
///
/// let billing = MessageFilter::default().consumer("billing");
/// let count = Admin::outbox(&store).requeue(&billing, false, "ada", "the handler is fixed").await?;
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Admin {
    tables: Arc<dyn OutboxTables>,
    side: Side,
    sequence: Option<Sequence>,
}

impl_debug_as_display!(AdminError);

/// The reason why an [`Admin`] call failed.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum AdminError {
    /// The author, the reason or a name is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The consumer, its topic or the message does not exist.
    #[error("{0}")]
    NotFound(String),
    /// The message or the queue is not in the required state, or different messages have the given id.
    #[error("{0}")]
    Rejected(String),
    /// The database returned an error. The change may have taken effect.
    #[error(transparent)]
    Resource(#[from] ResourceError),
}

impl Admin {
    /// Administers the messages published in the store.
    #[must_use]
    pub fn outbox(database: &impl AsDatabase<Database: OutboxStore>) -> Self {
        Self::new(database.as_database().outbox_tables(), Side::Outbox)
    }

    /// Administers the messages that the store's inboxes have parked. A consumer's name is then an inbox's name.
    #[must_use]
    pub fn inbox(database: &impl AsDatabase<Database: OutboxStore>) -> Self {
        Self::new(database.as_database().outbox_tables(), Side::Inbox)
    }

    pub(crate) fn new(tables: Arc<dyn OutboxTables>, side: Side) -> Self {
        Self {
            tables,
            side,
            sequence: None,
        }
    }

    /// Restricts every selection of messages to one [sequence number](StoredMessage::sequence). Use it when messages
    /// from other producers have the same id.
    #[must_use]
    pub fn with_sequence(mut self, sequence: Sequence) -> Self {
        self.sequence = Some(sequence);
        self
    }

    /// Returns every queue that has a subscription or a message, sorted by consumer and topic.
    ///
    /// # Errors
    /// [`AdminError::Resource`].
    pub async fn status(&self) -> Result<Vec<QueueStatus>, AdminError> {
        let mut queues = self.tables.status().await?;
        queues.retain(|status| status.queue.consumer.starts_with(INBOX_PREFIX) == (self.side == Side::Inbox));
        for status in &mut queues {
            self.strip_prefix(&mut status.queue.consumer);
        }
        Ok(queues)
    }

    /// Returns the first matching messages in sequence order.
    ///
    /// # Errors
    /// [`AdminError::NotFound`] for an unknown consumer.
    pub async fn list(&self, filter: &MessageFilter) -> Result<Vec<StoredMessage>, AdminError> {
        let messages = self.page(filter).await?;
        // The check counts every row of the table, so it is skipped if a message proves that the consumer exists.
        if messages.is_empty()
            && let Some(consumer) = &filter.consumer
        {
            self.queues_of(consumer).await?;
        }
        Ok(messages)
    }

    /// Returns a message with its headers and body, or `None` if it is not stored.
    ///
    /// # Errors
    /// [`AdminError::Rejected`] if different messages have this id.
    pub async fn content(&self, id: &str) -> Result<Option<Delivery>, AdminError> {
        let copies = self.all(by_id(id, None)).await?;
        check_unambiguous(&copies)?;
        for copy in &copies {
            if let Some(content) = self.tables.content(&row_id(copy)).await? {
                return Ok(Some(content));
            }
        }
        Ok(None)
    }

    /// Makes all matching dead letters pending, resets their attempt counts, and returns their number. The filter's
    /// state and page size are ignored.
    ///
    /// With `force`, an inbox applies a message even if it is from before the horizon or has a defect, so it may take
    /// effect twice.
    ///
    /// # Errors
    /// [`AdminError::NotFound`] for an unknown consumer or id. [`AdminError::Rejected`] if the filter has an id that is
    /// ambiguous or not that of a dead letter.
    pub async fn requeue(
        &self,
        filter: &MessageFilter,
        force: bool,
        author: &str,
        reason: &str,
    ) -> Result<u64, AdminError> {
        check_audit_info(author, reason).map_err(AdminError::Invalid)?;
        let mut filter = MessageFilter {
            state: Some(MessageState::Dead),
            max_count: PAGE_SIZE,
            ..filter.clone()
        };
        let mut page = match &filter.id {
            Some(id) => {
                let advice = "only a dead letter can be requeued";
                self.find(id, &filter, &[MessageState::Dead], advice).await?
            }
            None => self.list(&filter).await?,
        };
        let action = match force {
            true => "force-requeued",
            false => "requeued",
        };
        let mut count = 0;
        while let Some(last) = page.last() {
            filter.after = last.sequence;
            let rows = page.iter().map(row_id).collect();
            let record = format!("{author} {action} {}: {reason}", self.describe(&page));
            let change = AdminChange::Requeue { rows, force };
            let changed_count = self.tables.change(&change, &record, &[]).await?;
            if force {
                tracing::warn!(
                    count = changed_count,
                    "dead letters were requeued by force; one that was applied before may be applied twice"
                );
            }
            count += changed_count;
            page = self.page(&filter).await?;
        }
        Ok(count)
    }

    /// Deletes a dead letter, which unblocks its key, and returns the number of consumers that it was deleted for.
    ///
    /// If `consumer` is given, the message may also be pending, such as one that the sink can never take. A pending
    /// message that is in flight may still take effect.
    ///
    /// # Errors
    /// [`AdminError::NotFound`] for an unknown consumer or id. [`AdminError::Rejected`] if the id is ambiguous or the
    /// message is in another state.
    pub async fn discard(
        &self,
        id: &str,
        consumer: Option<&str>,
        author: &str,
        reason: &str,
    ) -> Result<u64, AdminError> {
        check_audit_info(author, reason).map_err(AdminError::Invalid)?;
        // Otherwise, discarding one consumer's dead letter would delete the message for a consumer that is only slow.
        let states: &[_] = match consumer {
            Some(_) => &[MessageState::Dead, MessageState::Pending],
            None => &[MessageState::Dead],
        };
        let advice =
            "to discard a pending message, specify its consumer; to remove a scheduled one, cancel it";
        let copies = self.find(id, &by_id(id, consumer), states, advice).await?;
        self.delete_message(&copies, "discarded", author, reason).await
    }

    /// Deletes all dead letters of a consumer, or those of one of its topics, and returns their number.
    ///
    /// # Errors
    /// [`AdminError::NotFound`] for an unknown consumer.
    pub async fn discard_dead_letters(
        &self,
        consumer: &str,
        topic: Option<&str>,
        author: &str,
        reason: &str,
    ) -> Result<u64, AdminError> {
        check_audit_info(author, reason).map_err(AdminError::Invalid)?;
        self.queues_of(consumer).await?;
        let states = [MessageState::Dead];
        Ok(self
            .discard_in_states(consumer, topic, &states, author, reason)
            .await?)
    }

    /// Deletes a scheduled message for all its consumers, and returns their number. A message that is due is pending,
    /// and can only be [discarded](Self::discard).
    ///
    /// # Errors
    /// [`AdminError::NotFound`] for an unknown id. [`AdminError::Rejected`] if the message is not scheduled.
    pub async fn cancel(&self, id: &str, author: &str, reason: &str) -> Result<u64, AdminError> {
        check_audit_info(author, reason).map_err(AdminError::Invalid)?;
        let (filter, advice) = (by_id(id, None), "only a scheduled message can be cancelled");
        let copies = self.find(id, &filter, &[MessageState::Scheduled], advice).await?;
        self.delete_message(&copies, "cancelled", author, reason).await
    }

    /// Subscribes a consumer of the outbox to a topic before its first start, so that messages are kept for it. Returns
    /// whether the subscription is new.
    ///
    /// # Errors
    /// [`AdminError::Invalid`] for an invalid name, and for an inbox.
    pub async fn subscribe(
        &self,
        consumer: &str,
        topic: &str,
        author: &str,
        reason: &str,
    ) -> Result<bool, AdminError> {
        check_audit_info(author, reason).map_err(AdminError::Invalid)?;
        if self.side == Side::Inbox {
            return Err(AdminError::Invalid(
                "only a consumer of the outbox can be subscribed".into(),
            ));
        }
        let change = AdminChange::Subscribe(declared_queue(consumer, topic).map_err(AdminError::Invalid)?);
        let record = format!("{author} subscribed {consumer} to {topic}: {reason}");
        Ok(self.tables.change(&change, &record, &[]).await? > 0)
    }

    /// Accepts a risk of the database or of one of its topics, which is then neither rejected nor raises an alert. Running processes
    /// notice within a minute. Returns whether the acceptance is new.
    ///
    /// # Errors
    /// [`AdminError::Invalid`] for an invalid name.
    pub async fn accept(&self, risk: &Risk, author: &str, reason: &str) -> Result<bool, AdminError> {
        check_audit_info(author, reason).map_err(AdminError::Invalid)?;
        let row = risk.acceptance();
        for (what, name) in [("topic", &row.topic), ("consumer", &row.consumer)] {
            if !name.is_empty() {
                check_name(what, name).map_err(AdminError::Invalid)?;
            }
        }
        let record = format!("{author} accepted the risk {risk}: {reason}");
        Ok(self
            .tables
            .change(&AdminChange::Accept(row), &record, &[])
            .await?
            > 0)
    }

    /// Returns the number of messages that [`unsubscribe`](Self::unsubscribe) would delete.
    ///
    /// # Errors
    /// The same as for `unsubscribe`.
    pub async fn undelivered_count(&self, consumer: &str, topic: Option<&str>) -> Result<u64, AdminError> {
        let queues = self.idle_queues(consumer, topic).await?;
        let count = |status: &QueueStatus| status.pending_count + status.scheduled_count + status.dead_count;
        Ok(queues.iter().map(count).sum())
    }

    /// Deletes a consumer's subscription to one topic or to all, and then its undelivered messages. Returns their
    /// number. A publisher's transaction that is open meanwhile can leave messages, which a second call deletes.
    ///
    /// # Errors
    /// [`AdminError::NotFound`] for an unknown consumer or topic. [`AdminError::Rejected`] while a relay holds the lease
    /// on one of the queues.
    pub async fn unsubscribe(
        &self,
        consumer: &str,
        topic: Option<&str>,
        author: &str,
        reason: &str,
    ) -> Result<u64, AdminError> {
        check_audit_info(author, reason).map_err(AdminError::Invalid)?;
        let queues = self.idle_queues(consumer, topic).await?;
        for status in queues.into_iter().filter(|status| status.is_subscribed) {
            let mut queue = status.queue;
            let record = format!("{author} unsubscribed {consumer} from {}: {reason}", queue.topic);
            queue.consumer = self.stored_name(consumer);
            self.tables
                .change(&AdminChange::Unsubscribe(queue), &record, &[])
                .await?;
        }
        let states = [MessageState::Scheduled, MessageState::Pending, MessageState::Dead];
        Ok(self
            .discard_in_states(consumer, topic, &states, author, reason)
            .await?)
    }

    /// Returns the database's audit log, newest first, starting below the number `before`. It covers the outbox and the
    /// inboxes, and retains the last 10,000 records.
    ///
    /// # Errors
    /// [`AdminError::Resource`].
    pub async fn audit_log(
        &self,
        before: Option<u64>,
        max_count: usize,
    ) -> Result<Vec<AuditRecord>, AdminError> {
        Ok(self.tables.audit_log(None, before, max_count).await?)
    }

    /// Returns those rows of one message that are in one of the given states. The result is not empty.
    async fn find(
        &self,
        id: &str,
        filter: &MessageFilter,
        states: &[MessageState],
        advice: &str,
    ) -> Result<Vec<StoredMessage>, AdminError> {
        let any_state = MessageFilter {
            state: None,
            ..filter.clone()
        };
        let mut copies = self.all(any_state).await?;
        check_unambiguous(&copies)?;
        let Some(state) = copies.first().map(|copy| copy.state.name()) else {
            if let Some(consumer) = &filter.consumer {
                self.queues_of(consumer).await?;
            }
            return Err(AdminError::unknown_message(id));
        };
        copies.retain(|copy| states.contains(&copy.state));
        match copies.is_empty() {
            true => Err(AdminError::Rejected(format!("message {id} is {state}; {advice}"))),
            false => Ok(copies),
        }
    }

    async fn all(&self, mut filter: MessageFilter) -> Result<Vec<StoredMessage>, ResourceError> {
        filter.max_count = PAGE_SIZE;
        let mut messages = Vec::new();
        loop {
            let page = self.page(&filter).await?;
            let next = page.get(PAGE_SIZE - 1).map(|last| last.sequence);
            messages.extend(page);
            match next {
                Some(next) => filter.after = next,
                None => return Ok(messages),
            }
        }
    }

    async fn page(&self, filter: &MessageFilter) -> Result<Vec<StoredMessage>, ResourceError> {
        let mut filter = filter.clone();
        filter.consumer = filter.consumer.map(|name| self.stored_name(&name));
        if let Some(sequence) = self.sequence {
            filter.after = filter.after.max(Sequence(sequence.0.saturating_sub(1)));
        }
        let mut messages = self.tables.list(self.side, &filter).await?;
        messages.retain(|message| self.sequence.is_none_or(|sequence| sequence == message.sequence));
        for message in &mut messages {
            self.strip_prefix(&mut message.queue.consumer);
        }
        Ok(messages)
    }

    async fn queues_of(&self, consumer: &str) -> Result<Vec<QueueStatus>, AdminError> {
        let mut queues = self.status().await?;
        let known = quoted(queues.iter().map(|status| &*status.queue.consumer));
        queues.retain(|status| status.queue.consumer == consumer);
        match (queues.is_empty(), self.side) {
            (true, Side::Outbox) => Err(AdminError::NotFound(format!(
                "the outbox has no consumer `{consumer}`; it has: {known}"
            ))),
            (true, Side::Inbox) => Err(AdminError::NotFound(format!(
                "no inbox named `{consumer}` parks messages in this database; these do: {known}"
            ))),
            (false, _) => Ok(queues),
        }
    }

    /// Returns the selected queues, unless one of them has a relay.
    async fn idle_queues(&self, consumer: &str, topic: Option<&str>) -> Result<Vec<QueueStatus>, AdminError> {
        let mut queues = self.queues_of(consumer).await?;
        if let Some(topic) = topic {
            let known = quoted(queues.iter().map(|status| &*status.queue.topic));
            queues.retain(|status| status.queue.topic == topic);
            if queues.is_empty() {
                let text = format!("the consumer `{consumer}` has no topic `{topic}`; it has: {known}");
                return Err(AdminError::NotFound(text));
            }
        }
        for QueueStatus { queue, relay, .. } in &queues {
            if let Some(relay) = relay {
                return Err(AdminError::Rejected(format!(
                    "relay {relay} is delivering `{}` to `{consumer}`; remove the consumer or the topic from \
                     every process that opens the outbox, and repeat the command a few seconds later",
                    queue.topic
                )));
            }
        }
        Ok(queues)
    }

    async fn discard_in_states(
        &self,
        consumer: &str,
        topic: Option<&str>,
        states: &[MessageState],
        author: &str,
        reason: &str,
    ) -> Result<u64, ResourceError> {
        let mut count = 0;
        let mut itemized_count = 0;
        for &state in states {
            let mut filter = MessageFilter {
                consumer: Some(consumer.to_owned()),
                topic: topic.map(str::to_owned),
                state: Some(state),
                max_count: PAGE_SIZE,
                ..MessageFilter::default()
            };
            let mut page = self.page(&filter).await?;
            while let Some(last) = page.last() {
                filter.after = last.sequence;
                let mut bulk = Vec::new();
                for message in page {
                    if message.gtid.is_some() && itemized_count < MAX_ITEMIZED_DISCARDS {
                        itemized_count += 1;
                        count += self.delete(&[message], "discarded", author, reason).await?;
                    } else {
                        bulk.push(message);
                    }
                }
                if !bulk.is_empty() {
                    count += self.delete(&bulk, "discarded", author, reason).await?;
                }
                page = self.page(&filter).await?;
            }
        }
        Ok(count)
    }

    /// Deletes the rows of one message, and fails if none was deleted.
    async fn delete_message(
        &self,
        copies: &[StoredMessage],
        action: &str,
        author: &str,
        reason: &str,
    ) -> Result<u64, AdminError> {
        match self.delete(copies, action, author, reason).await? {
            0 => Err(AdminError::Rejected(format!(
                "message {} was not {action}, because it was delivered or changed its state meanwhile",
                copies[0].id
            ))),
            count => Ok(count),
        }
    }

    /// Deletes rows, which must all be in the same state. There is at least one.
    async fn delete(
        &self,
        messages: &[StoredMessage],
        action: &str,
        author: &str,
        reason: &str,
    ) -> Result<u64, ResourceError> {
        let change = AdminChange::Delete {
            rows: messages.iter().map(row_id).collect(),
            state: messages[0].state,
        };
        let record = format!("{author} {action} {}: {reason}", self.describe(messages));
        // The record of a bulk deletion would be too large with all of its messages.
        let copies = messages
            .iter()
            .filter_map(|copy| copy.queue.published_message(copy.gtid, &copy.id, &copy.key));
        let deleted = match is_one_message(messages) {
            true => copies.collect(),
            false => Vec::new(),
        };
        self.tables.change(&change, &record, &deleted).await
    }

    /// Describes rows for the audit log. There is at least one.
    fn describe(&self, messages: &[StoredMessage]) -> String {
        let (first, last) = (&messages[0], &messages[messages.len() - 1]);
        let what = match is_one_message(messages) {
            true if self.side == Side::Inbox => format!("message {} from {}", first.id, first.source),
            true => format!("message {}", first.id),
            false => format!(
                "{} messages with sequence numbers from {} to {}",
                messages.len(),
                first.sequence.0,
                last.sequence.0
            ),
        };
        let consumers = quoted(messages.iter().map(|message| &*message.queue.consumer));
        let kind = if self.side == Side::Inbox { "inbox " } else { "" };
        format!("{what} ({} for {kind}{consumers})", first.state.name())
    }

    fn stored_name(&self, consumer: &str) -> String {
        match self.side {
            Side::Outbox => consumer.to_owned(),
            Side::Inbox => format!("{INBOX_PREFIX}{consumer}"),
        }
    }

    fn strip_prefix(&self, consumer: &mut String) {
        if let (Side::Inbox, Some(name)) = (self.side, consumer.strip_prefix(INBOX_PREFIX)) {
            *consumer = name.to_owned();
        }
    }
}

impl std::fmt::Debug for Admin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Admin")
            .field("side", &self.side)
            .finish_non_exhaustive()
    }
}

impl AdminError {
    pub(crate) fn unknown_message(id: &str) -> Self {
        Self::NotFound(format!(
            "no stored message matches the id {id}: it was delivered or deleted, or its transaction has not committed"
        ))
    }
}

impl MessageState {
    /// Returns `scheduled`, `pending` or `dead`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Scheduled => "scheduled",
            Self::Pending => "pending",
            Self::Dead => "dead",
        }
    }
}

/// Rejects rows that have the same id but are not copies of one message.
fn check_unambiguous(rows: &[StoredMessage]) -> Result<(), AdminError> {
    if is_one_message(rows) {
        return Ok(());
    }
    let choice = |row: &StoredMessage| format!("{} (from {})", row.sequence.0, row.source);
    let choices: Vec<_> = rows.iter().map(choice).collect();
    Err(AdminError::Rejected(format!(
        "different messages have the id {}; select one by its sequence number (`--sequence`): {}",
        rows[0].id,
        choices.join(", ")
    )))
}

fn is_one_message(rows: &[StoredMessage]) -> bool {
    rows.iter().all(|row| is_same_message(row, &rows[0]))
}

/// Ids are not unique across sources, and a faulty producer may even reuse one for another topic or key.
fn is_same_message(a: &StoredMessage, b: &StoredMessage) -> bool {
    (&a.source, &a.id, &a.queue.topic, &a.key) == (&b.source, &b.id, &b.queue.topic, &b.key)
}

fn by_id(id: &str, consumer: Option<&str>) -> MessageFilter {
    MessageFilter {
        id: Some(id.to_owned()),
        consumer: consumer.map(str::to_owned),
        ..MessageFilter::default()
    }
}

fn row_id(message: &StoredMessage) -> RowId {
    RowId {
        sequence: message.sequence,
        id: message.id.clone(),
    }
}

/// Formats distinct names as a sorted list.
fn quoted<'a>(names: impl Iterator<Item = &'a str>) -> String {
    let names: BTreeSet<_> = names.map(|name| format!("`{name}`")).collect();
    match names.is_empty() {
        true => "none".to_owned(),
        false => Vec::from_iter(names).join(", "),
    }
}
