//! Consumes Kafka topics into an inbox.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::try_join_all;
use rdkafka::consumer::Consumer as _;
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::message::{BorrowedMessage, Headers as _, Message as _};
use rdkafka::{ClientConfig, Offset, TopicPartitionList};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use super::client::{ConsumerClient, KafkaClient, LastError, TopicError, fetch_replica_count};
use super::gaps::GapDetector;
use super::settings::consumer_config;
use crate::cloudevents::SourceOptions;
use crate::cloudevents::wire::{self, BrokerMessage};
use crate::inbox::{Delivery, Inbox, InboxError, Intake};

/// The limits of a batch. Larger batches share more commits, but delay a rebalance, which waits for the current one.
const MAX_BATCH_COUNT: usize = 1024;
const MAX_BATCH_BYTES: usize = 8 << 20;

/// The delay before a consumer is replaced after a fatal error.
const RESTART_DELAY: Duration = Duration::from_secs(5);

/// A consumer without messages checks this often whether Kafka has deleted them.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Consumes Kafka topics into an [`Inbox`]. See the [module](super) for its guarantees. Open one in each instance of a
/// service; the consumer group divides the partitions among them. Each topic has its own member of the group, so that a
/// slow one delays no other.
///
/// It consumes in the background until it is dropped, which commits the offsets of the processed messages and leaves the
/// group. Errors are logged and retried.
#[derive(Debug)]
#[must_use = "dropping a source stops it"]
pub struct KafkaSource {
    _tasks: Vec<AbortOnDropHandle<Infallible>>,
}

struct GroupMember {
    config: ClientConfig,
    topic: String,
    options: SourceOptions,
    consumer: ConsumerClient,
    last_error: LastError,
    inbox: Inbox,
}

/// Consecutive messages of each partition.
#[derive(Default)]
struct Batch {
    deliveries: Vec<Delivery>,
    byte_count: usize,
    /// The partition and offset of each.
    offsets: Vec<(i32, i64)>,
}

impl KafkaSource {
    /// Checks the topics, and starts consuming. If the cluster does not respond within 10 s, it logs a warning and
    /// succeeds, so that a service can start during an outage.
    ///
    /// # Errors
    /// [`InboxError::Invalid`] if a setting is invalid or overrides a [required one](super#settings), authentication
    /// fails, or a topic is missing, forbidden or has no handler. [`InboxError::Resource`] if the database is unavailable.
    pub async fn open(config: &ClientConfig, inbox: &Inbox, topics: &[&str]) -> Result<Self, InboxError> {
        Self::open_with(config, inbox, topics, SourceOptions::default()).await
    }

    /// Like [`open`](Self::open), with options for reading the messages.
    ///
    /// # Errors
    /// Same as `open`.
    pub async fn open_with(
        config: &ClientConfig,
        inbox: &Inbox,
        topics: &[&str],
        options: SourceOptions,
    ) -> Result<Self, InboxError> {
        if topics.is_empty() {
            return Err(InboxError::Invalid(
                "a Kafka source needs at least one topic".into(),
            ));
        }
        let topics = BTreeSet::from_iter(topics).into_iter();
        let members =
            try_join_all(topics.map(|topic| GroupMember::new(config, inbox, topic, &options))).await?;
        let intake = inbox.intake().await?;
        let spawn = |member: GroupMember| AbortOnDropHandle::new(tokio::spawn(member.run(intake.clone())));
        Ok(Self {
            _tasks: members.into_iter().map(spawn).collect(),
        })
    }
}

impl GroupMember {
    async fn new(
        config: &ClientConfig,
        inbox: &Inbox,
        topic: &str,
        options: &SourceOptions,
    ) -> Result<Self, InboxError> {
        let config =
            consumer_config(config, &inbox.group_name().await?, topic).map_err(InboxError::Invalid)?;
        let last_error = LastError::default();
        let consumer = KafkaClient::new(&config, &last_error).map_err(InboxError::Invalid)?;
        match check_topic(&consumer, topic.to_owned(), &last_error).await {
            Ok(()) => {}
            Err(TopicError::Unusable(reason)) => return Err(InboxError::Invalid(reason)),
            Err(TopicError::Unavailable(reason)) => {
                tracing::warn!(inbox = inbox.name(), "{}", last_error.explain(reason));
            }
        }
        options.check_handler(inbox, topic)?;
        let (topic, options, inbox) = (topic.to_owned(), options.clone(), inbox.clone());
        Ok(Self {
            config,
            topic,
            options,
            consumer,
            last_error,
            inbox,
        })
    }

    async fn run(mut self, intake: Intake) -> Infallible {
        loop {
            let cause = match self.consume(&intake).await {
                Ok(renewed) => {
                    self.consumer = renewed;
                    continue;
                }
                Err(cause) => cause,
            };
            tracing::warn!(inbox = self.inbox.name(), %cause, "replacing the Kafka consumer after a fatal error");
            // The failed consumer may have skipped the messages of an unfinished batch, so it is never used again.
            self.consumer = loop {
                tokio::time::sleep(RESTART_DELAY).await;
                match KafkaClient::new(&self.config, &self.last_error) {
                    Ok(consumer) => break consumer,
                    Err(cause) => tracing::warn!(inbox = self.inbox.name(), "{cause}"),
                }
            };
        }
    }

    /// Returns the consumer's replacement once its credentials have changed, or the cause of a fatal error.
    ///
    /// A rebalance needs no handling. Every owner of a partition starts at a committed offset and processes the messages
    /// in order, so any offset that it stores is safe, and a former owner that finishes its batch only causes duplicates.
    async fn consume(&self, intake: &Intake) -> Result<ConsumerClient, String> {
        self.consumer
            .subscribe(&[&self.topic])
            .map_err(|error| error.to_string())?;
        let mut gaps = GapDetector::new(
            self.consumer.clone(),
            &self.config,
            self.topic.clone(),
            &self.inbox,
        )?;
        loop {
            let batch = match timeout(IDLE_CHECK_INTERVAL, self.receive_batch()).await {
                Ok(batch) => batch?,
                Err(_) => Batch::default(),
            };
            let mut next_offsets = BTreeMap::new();
            for gap in gaps.on_received(&batch.offsets).await {
                let description = gap.describe(&self.topic);
                intake.report_gap(&self.topic, &gap.id(), &description).await;
                next_offsets.insert(gap.partition, gap.offsets.end);
            }
            intake.accept(batch.deliveries).await;
            next_offsets.extend(
                batch
                    .offsets
                    .iter()
                    .map(|&(partition, offset)| (partition, offset + 1)),
            );
            let mut offsets = TopicPartitionList::new();
            for (partition, offset) in next_offsets {
                offsets
                    .add_partition_offset(&self.topic, partition, Offset::Offset(offset))
                    .ok();
            }
            // Fails for partitions that were revoked.
            self.consumer.store_offsets(&offsets).ok();
            if let Some(renewed) = self.consumer.renew(&self.config, &self.last_error) {
                return Ok(renewed);
            }
        }
    }

    /// Waits for a message, and adds those that the client has already fetched. Fails after a fatal error.
    async fn receive_batch(&self) -> Result<Batch, String> {
        let mut batch = Batch::default();
        while batch.deliveries.len() < MAX_BATCH_COUNT && batch.byte_count < MAX_BATCH_BYTES {
            let received = if batch.deliveries.is_empty() {
                Some(self.consumer.recv().await)
            } else {
                self.consumer.recv().now_or_never()
            };
            match received {
                None => break,
                Some(Ok(record)) => {
                    let delivery = wire::decode(broker_message(&record), &self.options);
                    batch.byte_count += delivery.byte_count();
                    batch.deliveries.push(delivery);
                    batch.offsets.push((record.partition(), record.offset()));
                }
                Some(Err(
                    KafkaError::PartitionEOF(_)
                    | KafkaError::MessageConsumption(RDKafkaErrorCode::AllBrokersDown),
                )) => {}
                Some(Err(error @ KafkaError::MessageConsumptionFatal(_))) => {
                    return Err(self.last_error.explain(error));
                }
                Some(Err(error)) => {
                    let error = self.last_error.explain(error);
                    tracing::warn!(inbox = self.inbox.name(), %error, "cannot consume from Kafka; retrying");
                }
            }
        }
        Ok(batch)
    }
}

async fn check_topic(
    consumer: &ConsumerClient,
    topic: String,
    last_error: &LastError,
) -> Result<(), TopicError> {
    let client = consumer.clone();
    let mut lookup =
        tokio::task::spawn_blocking(move || fetch_replica_count(client.client(), &topic).map(drop));
    loop {
        tokio::select! {
            checked = &mut lookup => return checked.unwrap_or_else(|error| Err(TopicError::Unavailable(error.to_string()))),
            // Runs the error callback. There is no subscription yet, so no message is received.
            received = consumer.recv() => {
                if let Err(KafkaError::MessageConsumption(RDKafkaErrorCode::Authentication)) = received {
                    return Err(TopicError::Unusable(last_error.explain("cannot authenticate to Kafka")));
                }
            }
        }
    }
}

fn broker_message(record: &BorrowedMessage<'_>) -> BrokerMessage {
    let mut message = BrokerMessage {
        origin: record.topic().to_owned(),
        key: record.key().map(Bytes::copy_from_slice),
        body: record.payload().map(Bytes::copy_from_slice),
        // The timestamp distinguishes the records of a re-created topic.
        placeholder_id: format!(
            "partition-{}-offset-{}-at-{}",
            record.partition(),
            record.offset(),
            record.timestamp().to_millis().unwrap_or(0)
        ),
        ..BrokerMessage::default()
    };
    let Some(headers) = record.headers() else {
        return message;
    };
    for index in 0..headers.count() {
        // rdkafka panics if the name is not UTF-8.
        match catch_unwind(AssertUnwindSafe(|| headers.get(index))) {
            Ok(header) => {
                (message.headers).push((header.key.to_owned(), header.value.unwrap_or_default().to_vec()));
            }
            Err(_) => {
                message.defect = Some("a header's name is not UTF-8, so that header was left out".into());
            }
        }
    }
    message
}
