//! The outbox's [storage contract](crate::outbox::store) on a redb file.
//!
//! A published message is a write intent until its transaction commits. The writer then assigns its sequence numbers, so
//! they are in commit order.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use synod_participant_core::step::Intent;
use synod_proto::codec;
use synod_proto::history::PublishedMessage;
use synod_proto::ids::{Gtid, MessageId, ResourceId, UnixMillis};

use super::acceptances::RedbAcceptances;
use super::format::AccessError;
use super::outbox::leases::RelayLeases;
use super::outbox::tables::{self, MessageRow, QueueReader, RowState};
use super::outbox::write::{self, PUBLICATIONS, Publication};
use super::system_tables::{audit_log, millis};
use super::{RedbDatabase, RedbTransaction};
use crate::outbox::store::sealed::Sealed;
use crate::outbox::store::{
    AcceptanceTable, AdminChange, AuditRecord, DeliveryRecorder, Failure, Hints, INBOX_PREFIX, MessageFilter,
    OutboxStore, OutboxTables, Queue, QueueStatus, QueuedMessage, ReadRequest, RelayResults, RowId, Side,
    StoredMessage, lock_name, source_of,
};
use crate::outbox::{DeadLetterPolicy, Delivery, DueTime, Message, PublishError};
use crate::resource::{Gate, ResourceError, ResourceManager};

impl Sealed for RedbDatabase {}

impl OutboxStore for RedbDatabase {
    fn outbox_tables(&self) -> Arc<dyn OutboxTables> {
        Arc::new(RedbOutboxTables(self.clone()))
    }

    async fn publish(
        &self,
        tx: &mut RedbTransaction,
        id: MessageId,
        mut message: Message,
    ) -> Result<(), PublishError> {
        if !tx.belongs_to(&self.inner) {
            let text = "the local transaction belongs to a different store than the outbox";
            return Err(PublishError::Invalid(text.into()));
        }
        let queues = self.queues_of(&message.topic)?;
        if !message.key.is_empty() {
            tx.lock_system_row(PUBLICATIONS, &lock_name(&message.topic, &message.key))
                .await?;
        }
        let source = source_of(self.identity(None).await?.resource);
        message.gtid = message.gtid.or(tx.branch_id().map(|branch| branch.gtid));
        let publication = encode_publication(queues, source, id, message, self.inner.core.now());
        // Intents are applied in key order, which must be the order of publication.
        let intent_key = [&(tx.intent_count() as u64).to_be_bytes()[..], &id.0].concat();
        Ok(tx.put_system_row(PUBLICATIONS, &intent_key, publication).await?)
    }

    /// Does everything that can fail before it writes the first message.
    async fn publish_many(
        &self,
        tx: &mut RedbTransaction,
        messages: Vec<(MessageId, Message)>,
    ) -> Result<(), PublishError> {
        for topic in BTreeSet::from_iter(messages.iter().map(|(_, message)| &message.topic)) {
            self.queues_of(topic)?;
        }
        let keyed = messages.iter().filter(|(_, message)| !message.key.is_empty());
        for name in BTreeSet::from_iter(keyed.map(|(_, message)| lock_name(&message.topic, &message.key))) {
            tx.lock_system_row(PUBLICATIONS, &name).await?;
        }
        for (id, message) in messages {
            self.publish(tx, id, message).await?;
        }
        Ok(())
    }
}

impl RedbDatabase {
    /// Returns the queues that get a topic's messages, of which there is at least one.
    fn queues_of(&self, topic: &str) -> Result<Vec<Queue>, PublishError> {
        let queues = tables::subscriptions_to(self.snapshot()?.tx(), topic);
        let mut queues = queues.map_err(ResourceError::from)?;
        queues.retain(|queue| !queue.consumer.starts_with(INBOX_PREFIX));
        match queues.is_empty() {
            true => Err(PublishError::NoRoute {
                topic: topic.to_owned(),
            }),
            false => Ok(queues),
        }
    }
}

/// Encodes a [`Publication`] for the queues, of which there is at least one.
fn encode_publication(
    queues: Vec<Queue>,
    source: String,
    id: MessageId,
    message: Message,
    now: UnixMillis,
) -> Bytes {
    let due_at = message.due.map(|due| match due {
        DueTime::After(delay) => now.plus(millis(delay)),
        DueTime::At(at) => at,
    });
    let delivery = Delivery::new(source, id.to_string(), "")
        .with_key(message.key)
        .with_headers(message.headers)
        .with_body(message.body)
        .with_time(due_at.max(Some(now)));
    let (row, content) = write::split(&queues[0], delivery);
    let rows = queues.into_iter().map(|queue| MessageRow {
        consumer: queue.consumer,
        gtid: message.gtid,
        state: due_at.map_or(RowState::Ready, |due_at| RowState::Scheduled { due_at }),
        ..row.clone()
    });
    codec::encode(&Publication {
        rows: rows.collect(),
        content: &codec::encode(&content),
    })
}

struct RedbOutboxTables(RedbDatabase);

impl RedbOutboxTables {
    /// Runs a query on a snapshot, with the current time.
    async fn query<T: Send + 'static>(
        &self,
        query: impl FnOnce(&QueueReader, UnixMillis) -> Result<T, AccessError> + Send + 'static,
    ) -> Result<T, ResourceError> {
        let now = self.0.inner.core.now();
        self.0
            .read(move |snapshot| Ok(query(&QueueReader::for_reading(snapshot.tx())?, now)?))
            .await
    }

    fn leases(&self) -> std::sync::MutexGuard<'_, RelayLeases> {
        let leases = self.0.inner.leases.lock();
        leases.expect("no code panics while holding the lease lock")
    }
}

#[tonic::async_trait]
impl OutboxTables for RedbOutboxTables {
    fn hints(&self) -> &Arc<Hints> {
        &self.0.inner.hints
    }

    fn recorder(&self) -> &Arc<DeliveryRecorder> {
        &self.0.inner.recorder
    }

    fn gate(&self) -> &Gate {
        &self.0.inner.gate
    }

    fn acceptances(&self) -> Arc<dyn AcceptanceTable> {
        Arc::new(RedbAcceptances(self.0.clone()))
    }

    async fn check_location(&self) -> Result<(), ResourceError> {
        self.0.claim_path().await
    }

    async fn resource(&self) -> Result<ResourceId, ResourceError> {
        Ok(self.0.identity(None).await?.resource)
    }

    async fn open_tries(&self, gtid: Option<Gtid>) -> Result<Vec<Intent>, ResourceError> {
        self.0.open_tries(gtid)
    }

    async fn subscriptions(&self) -> Result<BTreeSet<Queue>, ResourceError> {
        self.query(|tables, _| tables.subscriptions().map(BTreeSet::from_iter))
            .await
    }

    async fn subscribe(&self, queues: &[Queue]) -> Result<(), ResourceError> {
        let mut missing = Vec::new();
        {
            let snapshot = self.0.snapshot()?;
            let tables = QueueReader::for_reading(snapshot.tx())?;
            for queue in queues {
                if !tables.is_subscribed(queue)? {
                    missing.push(queue.clone());
                }
            }
        }
        if missing.is_empty() {
            return Ok(());
        }
        self.0
            .write_system_tables(move |tx, _| write::subscribe(tx, &missing))
            .await
    }

    async fn claim(
        &self,
        relay: &str,
        queues: &[Queue],
        is_failing: bool,
        ttl: Duration,
    ) -> Result<BTreeSet<Queue>, ResourceError> {
        // The snapshot is taken under the lock, so that no lease outlives its subscription.
        let mut leases = self.leases();
        let snapshot = self.0.snapshot()?;
        let tables = QueueReader::for_reading(snapshot.tx())?;
        let now = self.0.inner.core.now();
        let mut claimed = BTreeSet::new();
        for queue in queues {
            if tables.is_subscribed(queue)? && leases.claim(queue, relay, is_failing, millis(ttl), now) {
                claimed.insert(queue.clone());
            }
        }
        Ok(claimed)
    }

    async fn resign(&self, relay: &str, queues: &[Queue]) -> Result<(), ResourceError> {
        self.leases().resign(relay, queues);
        Ok(())
    }

    async fn report(&self, relay: &str, queue: &Queue, error: &str) -> Result<(), ResourceError> {
        self.leases().report(relay, queue, error);
        Ok(())
    }

    async fn poll(&self, queues: &[(Queue, DeadLetterPolicy)]) -> Result<BTreeSet<Queue>, ResourceError> {
        let queues = queues.to_vec();
        let polling = self.query(move |tables, now| {
            let (mut ready, mut due) = (BTreeSet::new(), Vec::new());
            for (queue, _) in queues {
                if tables.due(&queue, now)?.next().is_some() {
                    due.push(queue);
                } else if tables.has_ready_row(&queue, now)? {
                    ready.insert(queue);
                }
            }
            Ok((ready, due))
        });
        let (mut ready, due) = polling.await?;
        for queue in due {
            ready.insert(queue.clone());
            self.0
                .write_system_tables(move |tx, now| write::release_due(tx, &queue, now))
                .await?;
        }
        Ok(ready)
    }

    #[cfg(feature = "testing")]
    async fn release_early(&self, queue: &Queue, within: Duration) -> Result<(), ResourceError> {
        let (queue, within_ms) = (
            queue.clone(),
            u64::try_from(within.as_millis()).unwrap_or(u64::MAX),
        );
        self.0
            .write_system_tables(move |tx, now| write::release_due(tx, &queue, now.plus(within_ms)))
            .await
    }

    async fn read(&self, queue: &Queue, request: &ReadRequest) -> Result<Vec<QueuedMessage>, ResourceError> {
        let (queue, request) = (queue.clone(), request.clone());
        self.query(move |tables, now| tables.read(&queue, &request, now))
            .await
    }

    async fn write_results(&self, queue: &Queue, results: &RelayResults) -> Result<(), ResourceError> {
        let (queue, results) = (queue.clone(), results.clone());
        self.0
            .write_system_tables(move |tx, now| write::apply_results(tx, &queue, results, now))
            .await
    }

    async fn park(
        &self,
        queue: &Queue,
        messages: &[(Delivery, Option<Failure>)],
    ) -> Result<(), ResourceError> {
        let (queue, messages) = (queue.clone(), messages.to_vec());
        self.0
            .write_system_tables(move |tx, now| write::park(tx, &queue, messages, now))
            .await
    }

    async fn find_parked(&self, queue: &Queue, message: &Delivery) -> Result<Option<RowId>, ResourceError> {
        let filter = MessageFilter::default()
            .consumer(&queue.consumer)
            .topic(&queue.topic)
            .id(&message.id);
        let mut listed = self.list(Side::Inbox, &filter).await?.into_iter();
        let stored = listed.find(|stored| stored.source == message.source);
        Ok(stored.map(|StoredMessage { sequence, id, .. }| RowId { sequence, id }))
    }

    async fn parked_keys(
        &self,
        queue: &Queue,
        keys: &[Bytes],
        policy: DeadLetterPolicy,
    ) -> Result<BTreeSet<Bytes>, ResourceError> {
        let (queue, keys) = (queue.clone(), keys.to_vec());
        let searching = self.query(move |tables, _| {
            let mut parked = BTreeSet::new();
            for key in keys {
                if tables.holds_key(&queue, &key, policy)? {
                    parked.insert(key);
                }
            }
            Ok(parked)
        });
        searching.await
    }

    async fn status(&self) -> Result<Vec<QueueStatus>, ResourceError> {
        let mut queues = self.query(|tables, now| tables.status(now)).await?;
        let (leases, now) = (self.leases(), self.0.inner.core.now());
        for status in queues.iter_mut().filter(|status| status.is_subscribed) {
            leases.describe(status, now);
        }
        Ok(queues)
    }

    async fn list(&self, side: Side, filter: &MessageFilter) -> Result<Vec<StoredMessage>, ResourceError> {
        let filter = filter.clone();
        self.query(move |tables, now| tables.list(side, &filter, now))
            .await
    }

    async fn content(&self, row: &RowId) -> Result<Option<Delivery>, ResourceError> {
        let id = row.clone();
        self.query(move |tables, _| tables.find(&id)?.map(|row| tables.delivery(row)).transpose())
            .await
    }

    async fn change(
        &self,
        change: &AdminChange,
        audit_record: &str,
        deleted: &[PublishedMessage],
    ) -> Result<u64, ResourceError> {
        let (request, audit_record) = (change.clone(), audit_record.to_owned());
        let deleted = deleted.to_vec();
        let writing = self
            .0
            .write_system_tables(move |tx, now| write::change(tx, &request, &audit_record, &deleted, now));
        let changed_count = writing.await?;
        if let AdminChange::Unsubscribe(queue) = change {
            self.leases().remove(queue);
        }
        Ok(changed_count)
    }

    async fn audit_log(
        &self,
        gtid: Option<Gtid>,
        before: Option<u64>,
        max_count: usize,
    ) -> Result<Vec<AuditRecord>, ResourceError> {
        self.0
            .read(move |snapshot| Ok(audit_log(snapshot.tx(), gtid, before, max_count)?))
            .await
    }
}
