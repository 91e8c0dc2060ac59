//! What operators do to an outbox's messages and consumers. Author and reason are recorded.

use synod_proto::ids::{MessageId, Position};
use synod_proto::message::OutboxWatermark;

use super::queue::QueueWriter;
use super::store::{
    DeliveryAttempts, PENDING_QUEUE, QueueChange, QueueFilter, QueuePage, QueuedMessage, SubscriptionChange,
};
use super::{MessageContent, OutboxError, OutboxHandle};
use crate::admin;
use crate::resource::ResourceError;

/// The most dead letters that one local transaction requeues, so that others get their turn in between.
const MAX_REQUEUE_COUNT: usize = 512;
/// The most messages that one local transaction drops, for the same reason.
const MAX_DROPS: usize = 4096;

/// What an operator does to messages of a consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AdminAction {
    /// Sends dead letters again, as if they had never been tried.
    Requeue,
    /// Gives dead letters up.
    Discard,
    /// Gives up all messages, also those that are still to come.
    Unsubscribe,
}

/// An operator's action on a part of a consumer's messages.
#[derive(Clone, Debug)]
#[allow(missing_docs)]
pub struct AdminOperation {
    pub filter: QueueFilter,
    pub action: AdminAction,
    pub author: String,
    pub reason: String,
}

impl AdminOperation {
    fn audit_record(&self, consumer: &str, found: &[QueuedMessage]) -> String {
        let what = match found {
            [] => "no messages".to_owned(),
            [only] => format!("message {} (position {})", only.message.id, only.position),
            [first, .., last] => {
                let count = found.len();
                format!(
                    "{count} messages (positions {} to {})",
                    first.position, last.position
                )
            }
        };
        let did = match (self.action, &self.filter.topic) {
            (AdminAction::Requeue, _) => "requeued".to_owned(),
            (AdminAction::Discard, _) => "discarded".to_owned(),
            (AdminAction::Unsubscribe, None) => "unsubscribed all topics and dropped".to_owned(),
            (AdminAction::Unsubscribe, Some(topic)) => format!("unsubscribed topic {topic} and dropped"),
        };
        let Self { author, reason, .. } = self;
        format!("{author} {did} {what} for consumer {consumer}: {reason}")
    }
}

/// Changes the store and tells the relay, in a task of its own: both happen, even if the operator hangs up.
async fn run_to_completion<T: Send + 'static>(
    change: impl Future<Output = Result<T, OutboxError>> + Send + 'static,
) -> Result<T, OutboxError> {
    let ended = tokio::spawn(change).await;
    ended.unwrap_or_else(|_| Err(ResourceError::Closed.into()))
}

impl QueueWriter {
    /// Does an operator's action on a part of the messages. Returns these, and the new watermark if anything was done.
    ///
    /// # Errors
    /// The store failed: it may or may not be done.
    pub async fn operate(
        &mut self,
        operation: &AdminOperation,
    ) -> Result<(QueuePage, Option<OutboxWatermark>), ResourceError> {
        let page = self.queue().page(&operation.filter).await?;
        if page.rows.is_empty() && !(page.is_end && operation.action == AdminAction::Unsubscribe) {
            return Ok((page, None));
        }
        let positions = page.rows.iter().map(|queued| queued.position);
        let mut change = QueueChange {
            audit_record: Some(operation.audit_record(self.queue().consumer(), &page.rows)),
            ..QueueChange::default()
        };
        match operation.action {
            AdminAction::Requeue => {
                change.attempts = positions
                    .map(|position| (position, DeliveryAttempts::default()))
                    .collect();
            }
            AdminAction::Discard | AdminAction::Unsubscribe => change.settled = positions.collect(),
        }
        let watermark = self.write(change).await?;
        Ok((page, Some(watermark)))
    }
}

/// Another process has opened the outbox with a new consumer since this one did.
fn subscribed_later_error(consumer: &str) -> OutboxError {
    OutboxError::Invalid(format!(
        "the process that relays does not know `{consumer}`, which was subscribed after its start: restart that process"
    ))
}

impl OutboxHandle {
    #[cfg(feature = "grpc")]
    pub(crate) fn tables(&self) -> &dyn super::store::OutboxTables {
        &*self.inner.tables
    }

    /// Checks author and reason, and that this process relays: another process would not know of the change.
    fn check(&self, author: &str, reason: &str) -> Result<(), OutboxError> {
        admin::check_audit_info(author, reason).map_err(OutboxError::Invalid)?;
        match *self.inner.is_relay.borrow() {
            true => Ok(()),
            false => Err(OutboxError::RelayedElsewhere),
        }
    }

    /// Does the action in the store, and tells the consumer's relay.
    async fn operate(&self, consumer: &str, operation: AdminOperation) -> Result<QueuePage, OutboxError> {
        let (inner, consumer) = (self.inner.clone(), consumer.to_owned());
        run_to_completion(async move {
            let Some(writer) = inner.writers.get(&consumer) else {
                return Err(subscribed_later_error(&consumer));
            };
            let mut writer = writer.lock().await;
            let done = writer.operate(&operation).await;
            if let Some(worker) = inner.workers.get(&consumer) {
                match &done {
                    Ok((page, Some(watermark))) => {
                        worker.on_admin_action(operation.action, &page.rows, watermark);
                    }
                    Ok((_, None)) => {}
                    Err(_) => worker.reset(),
                }
            }
            Ok(done?.0)
        })
        .await
    }

    /// Reads pages until it has as many messages of a queue as are wanted, or the queue ends.
    pub(super) async fn find(
        &self,
        queue: &str,
        mut find: QueueFilter,
    ) -> Result<Vec<QueuedMessage>, ResourceError> {
        let mut found = Vec::new();
        loop {
            let page = self.inner.tables.find(queue, &find).await?;
            find.max_count -= page.rows.len();
            find.after = page.up_to;
            found.extend(page.rows);
            if page.is_end || find.max_count == 0 {
                return Ok(found);
            }
        }
    }

    /// The names of all consumers, or only this one. An unknown name is an error.
    pub(super) async fn consumer_names(&self, consumer: Option<&str>) -> Result<Vec<String>, OutboxError> {
        let known = self.inner.tables.consumers().await?.rows.into_keys();
        let Some(consumer) = consumer else {
            return Ok(known.collect());
        };
        let (requested, others): (Vec<_>, Vec<_>) = known.partition(|name| name == consumer);
        if requested.is_empty() {
            return Err(OutboxError::UnknownConsumer {
                consumer: consumer.to_owned(),
                known: others,
            });
        }
        Ok(requested)
    }

    /// The content of a message, by the id that [`publish`](super::Outbox::publish) returned; `None` if the message is
    /// not stored: it was delivered or given up, or its transaction has not committed.
    ///
    /// # Errors
    /// [`OutboxError::Resource`].
    pub async fn content(&self, id: MessageId) -> Result<Option<MessageContent>, OutboxError> {
        let find = QueueFilter {
            id: Some(id),
            max_count: 1,
            ..QueueFilter::default()
        };
        // Scheduled messages come first: one whose time comes meanwhile is then found in a queue.
        let waiting = [PENDING_QUEUE.to_owned()].into_iter();
        for queue in waiting.chain(self.consumer_names(None).await?) {
            if let Some(found) = self.find(&queue, find.clone()).await?.pop() {
                let mut read = self.inner.tables.read(&queue, &[found.position]).await?;
                if let Some((_, content)) = read.pop_first().map(|(_, message)| message) {
                    return Ok(Some(content));
                }
            }
        }
        Ok(None)
    }

    // ---- dead letters ----

    /// Sends a dead letter again, as if it had never been tried. Messages that waited behind it follow. For one
    /// consumer, or for all that have it as a dead letter: returns their names. Author and reason are recorded.
    ///
    /// # Errors
    /// [`OutboxError::NotDead`]; [`OutboxError::UnknownConsumer`]; [`OutboxError::Invalid`] without author or reason;
    /// [`OutboxError::Resource`].
    pub async fn requeue(
        &self,
        id: MessageId,
        consumer: Option<&str>,
        author: &str,
        reason: &str,
    ) -> Result<Vec<String>, OutboxError> {
        self.settle_dead_letter(AdminAction::Requeue, id, consumer, (author, reason))
            .await
    }

    /// Gives a dead letter up: it is never sent again, and the messages behind it go on. Else like
    /// [`requeue`](Self::requeue).
    ///
    /// # Errors
    /// As for [`requeue`](Self::requeue).
    pub async fn discard(
        &self,
        id: MessageId,
        consumer: Option<&str>,
        author: &str,
        reason: &str,
    ) -> Result<Vec<String>, OutboxError> {
        self.settle_dead_letter(AdminAction::Discard, id, consumer, (author, reason))
            .await
    }

    pub(crate) async fn settle_dead_letter(
        &self,
        action: AdminAction,
        id: MessageId,
        consumer: Option<&str>,
        (author, reason): (&str, &str),
    ) -> Result<Vec<String>, OutboxError> {
        self.check(author, reason)?;
        let mut settled = Vec::new();
        for consumer in self.consumer_names(consumer).await? {
            let find = QueueFilter {
                id: Some(id),
                is_dead: true,
                max_count: 1,
                ..QueueFilter::default()
            };
            let Some(letter) = self.find(&consumer, find.clone()).await?.pop() else {
                continue;
            };
            let operation = AdminOperation {
                filter: QueueFilter {
                    after: Position(letter.position.0 - 1),
                    ..find
                },
                action,
                author: author.to_owned(),
                reason: reason.to_owned(),
            };
            // If nothing is found any more, another operator was faster.
            if !self.operate(&consumer, operation).await?.rows.is_empty() {
                settled.push(consumer);
            }
        }
        if settled.is_empty() {
            return Err(OutboxError::NotDead { id });
        }
        Ok(settled)
    }

    /// [Requeues](Self::requeue) all dead letters of one consumer, or of one of its topics, in the order of their
    /// positions. Those that fail for good again stay dead letters. Returns how many. If interrupted, call it again.
    ///
    /// # Errors
    /// [`OutboxError::UnknownConsumer`]; [`OutboxError::Invalid`] without author or reason; [`OutboxError::Resource`].
    pub async fn requeue_all(
        &self,
        consumer: &str,
        topic: Option<&str>,
        author: &str,
        reason: &str,
    ) -> Result<u64, OutboxError> {
        self.check(author, reason)?;
        self.consumer_names(Some(consumer)).await?;
        let operation = AdminOperation {
            filter: QueueFilter {
                topic: topic.map(str::to_owned),
                is_dead: true,
                max_count: MAX_REQUEUE_COUNT,
                ..QueueFilter::default()
            },
            action: AdminAction::Requeue,
            author: author.to_owned(),
            reason: reason.to_owned(),
        };
        self.operate_on_all(consumer, operation).await
    }

    /// Does the action in parts, each with a record. Returns the number of messages.
    async fn operate_on_all(
        &self,
        consumer: &str,
        mut operation: AdminOperation,
    ) -> Result<u64, OutboxError> {
        let mut count = 0;
        loop {
            let done = self.operate(consumer, operation.clone()).await?;
            count += done.rows.len() as u64;
            if done.is_end {
                return Ok(count);
            }
            operation.filter.after = done.up_to;
        }
    }

    // ---- scheduled messages ----

    /// Cancels a [scheduled](Self::scheduled) message, by the id that [`publish`](super::Outbox::publish) returned: it
    /// never goes out. Author and reason are recorded. After its time it cannot be cancelled: it may have been
    /// delivered.
    ///
    /// # Errors
    /// [`OutboxError::NotScheduled`]; [`OutboxError::Invalid`] without author or reason; [`OutboxError::Resource`].
    pub async fn cancel(&self, id: MessageId, author: &str, reason: &str) -> Result<(), OutboxError> {
        self.check(author, reason)?;
        let _guard = self.inner.position_lock.lock().await;
        let find = QueueFilter {
            id: Some(id),
            max_count: 1,
            ..QueueFilter::default()
        };
        let found = self.find(PENDING_QUEUE, find).await?.pop();
        let Some(QueuedMessage {
            position, message, ..
        }) = found.filter(|found| found.message.deliver_at.0 != 0)
        else {
            return Err(OutboxError::NotScheduled { id });
        };
        let record = format!(
            "{author} cancelled message {id}, which was scheduled for {} ms: {reason}",
            message.deliver_at.0
        );
        let change = QueueChange {
            queue: PENDING_QUEUE.to_owned(),
            settled: vec![position],
            audit_record: Some(record),
            ..QueueChange::default()
        };
        Ok(self.inner.tables.change(change).await?)
    }

    // ---- consumers ----

    /// Accepts the next database that answers for the consumer, after the consumer's database was replaced or restored.
    /// Messages that the earlier database acknowledged are not sent again: if the new one lacks them, bring them there
    /// by other means first. Author and reason are recorded.
    ///
    /// # Errors
    /// [`OutboxError::UnknownConsumer`]; [`OutboxError::Invalid`] without author or reason; [`OutboxError::Resource`].
    pub async fn readmit(&self, consumer: &str, author: &str, reason: &str) -> Result<(), OutboxError> {
        self.check(author, reason)?;
        self.consumer_names(Some(consumer)).await?;
        let (inner, name) = (self.inner.clone(), consumer.to_owned());
        let (author, reason) = (author.to_owned(), reason.to_owned());
        run_to_completion(async move {
            match (inner.workers.get(&name), inner.writers.get(&name)) {
                (Some(worker), _) => worker.readmit(&author, &reason).await?,
                (None, Some(writer)) => writer.lock().await.readmit(&author, &reason).await?,
                (None, None) => return Err(subscribed_later_error(&name)),
            }
            Ok(())
        })
        .await
    }

    /// Removes a consumer, and drops all messages that it has not got, dead letters included. The consumer must not be
    /// named any more where the outbox is opened. With a topic, removes only its subscription to that topic, which must
    /// not be named for it any more. Returns how many messages were dropped. Author and reason are recorded. If it is
    /// interrupted, a part was dropped: call it again.
    ///
    /// # Errors
    /// [`OutboxError::UnknownConsumer`]; [`OutboxError::Invalid`] for what is still named, and without author or
    /// reason; [`OutboxError::Resource`].
    pub async fn unsubscribe(
        &self,
        consumer: &str,
        topic: Option<&str>,
        author: &str,
        reason: &str,
    ) -> Result<u64, OutboxError> {
        self.check(author, reason)?;
        self.check_not_configured(consumer, topic)?;
        self.consumer_names(Some(consumer)).await?;
        if !self.inner.writers.contains_key(consumer) {
            return Err(subscribed_later_error(consumer));
        }
        // First the subscription ends: otherwise new messages would follow while the old ones are dropped.
        {
            let _guard = self.inner.position_lock.lock().await;
            let known = self.inner.tables.consumers().await?.rows.remove(consumer);
            let mut topics = known.map(|row| row.topics).unwrap_or_default();
            topics.retain(|taken| topic.is_some_and(|requested| requested != taken));
            let left = [(consumer.to_owned(), SubscriptionChange::Set(topics))].into();
            self.inner.tables.subscribe(left).await?;
        }
        let operation = AdminOperation {
            filter: QueueFilter {
                topic: topic.map(str::to_owned),
                max_count: MAX_DROPS,
                ..QueueFilter::default()
            },
            action: AdminAction::Unsubscribe,
            author: author.to_owned(),
            reason: reason.to_owned(),
        };
        let count = self.operate_on_all(consumer, operation).await?;
        if topic.is_none() {
            let _guard = self.inner.position_lock.lock().await;
            let forgotten = [(consumer.to_owned(), SubscriptionChange::End)].into();
            self.inner.tables.subscribe(forgotten).await?;
        }
        Ok(count)
    }

    /// How many messages [`unsubscribe`](Self::unsubscribe) would drop now.
    ///
    /// # Errors
    /// As for that, except that there is no author and no reason.
    pub async fn undelivered_count(&self, consumer: &str, topic: Option<&str>) -> Result<u64, OutboxError> {
        self.check_not_configured(consumer, topic)?;
        self.consumer_names(Some(consumer)).await?;
        if topic.is_none() {
            return Ok(self.inner.tables.count(consumer).await?.0);
        }
        let mut find = QueueFilter {
            topic: topic.map(str::to_owned),
            max_count: MAX_DROPS,
            ..QueueFilter::default()
        };
        let mut count = 0;
        loop {
            let page = self.inner.tables.find(consumer, &find).await?;
            count += page.rows.len() as u64;
            if page.is_end {
                return Ok(count);
            }
            find.after = page.up_to;
        }
    }

    /// Rejects what is still named where the outbox was opened: it would be subscribed again at the next start.
    fn check_not_configured(&self, consumer: &str, topic: Option<&str>) -> Result<(), OutboxError> {
        let Some(worker) = self.inner.workers.get(consumer) else {
            return Ok(());
        };
        let what = match topic {
            None => format!("`{consumer}` is named"),
            Some(topic) if worker.is_subscribed(topic) => format!("`{topic}` is named for `{consumer}`"),
            Some(_) => return Ok(()),
        };
        let text = format!("{what} where the outbox is opened: take it away there first");
        Err(OutboxError::Invalid(text))
    }
}
