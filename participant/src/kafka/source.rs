//! Consumes Kafka topics into an inbox.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use rdkafka::consumer::{Consumer as _, StreamConsumer};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::message::{BorrowedMessage, Headers as _, Message as _};
use rdkafka::{ClientConfig, Offset, TopicPartitionList};
use tokio_util::task::AbortOnDropHandle;

use super::client::{KafkaClient, LastError, TopicError, fetch_replica_count};
use super::settings::consumer_config;
use crate::cloudevents::{self, BrokerMessage};
use crate::inbox::{Delivery, Inbox, InboxError, Intake};

/// The limits of a batch. Larger batches share more commits, but delay a rebalance, which waits for the current one.
const MAX_BATCH_COUNT: usize = 1024;
const MAX_BATCH_BYTES: usize = 8 << 20;

/// The delay before a consumer is replaced after a fatal error.
const RESTART_DELAY: Duration = Duration::from_secs(5);

type ConsumerClient = Arc<KafkaClient<StreamConsumer<LastError>>>;

/// A member of a consumer group that passes the messages of Kafka topics to an [`Inbox`]. See the [module](super) for
/// its guarantees. Open one in each instance of a service; the group divides the partitions among them.
///
/// It consumes in the background until it is dropped, which commits the offsets of the processed messages and leaves the
/// group. Errors are logged and retried.
#[derive(Debug)]
#[must_use = "dropping a source stops it"]
pub struct KafkaSource {
    _task: AbortOnDropHandle<Infallible>,
}

struct GroupMember {
    config: ClientConfig,
    topics: Vec<String>,
    consumer: ConsumerClient,
    last_error: LastError,
    inbox: Inbox,
    intake: Intake,
}

/// Consecutive messages of each partition.
#[derive(Default)]
struct Batch {
    deliveries: Vec<Delivery>,
    byte_count: usize,
    /// The offset after the last message, by topic and partition.
    next_offsets: BTreeMap<(String, i32), i64>,
}

impl KafkaSource {
    /// Checks the topics, and starts consuming. If the cluster does not respond within 10 s, it logs a warning and
    /// succeeds, so that a service can start during an outage.
    ///
    /// # Errors
    /// [`InboxError::Invalid`] if a setting is invalid or overrides a [required one](super#settings), authentication
    /// fails, or a topic is missing or forbidden. [`InboxError::Resource`] if the database is unavailable.
    pub async fn open(config: &ClientConfig, inbox: &Inbox, topics: &[&str]) -> Result<Self, InboxError> {
        if topics.is_empty() {
            return Err(InboxError::Invalid(
                "a Kafka source needs at least one topic".into(),
            ));
        }
        let config = consumer_config(config, inbox.name()).map_err(InboxError::Invalid)?;
        let topics: Vec<_> = topics.iter().map(|&topic| topic.to_owned()).collect();
        let last_error = LastError::default();
        let consumer = KafkaClient::new(&config, &last_error).map_err(InboxError::Invalid)?;
        match check_topics(&consumer, topics.clone(), &last_error).await {
            Ok(()) => {}
            Err(TopicError::Unusable(reason)) => return Err(InboxError::Invalid(reason)),
            Err(TopicError::Unavailable(reason)) => {
                tracing::warn!(inbox = inbox.name(), "{}", last_error.explain(reason));
            }
        }
        let member = GroupMember {
            config,
            topics,
            consumer,
            last_error,
            inbox: inbox.clone(),
            intake: inbox.intake().await?,
        };
        let _task = AbortOnDropHandle::new(tokio::spawn(member.run()));
        Ok(Self { _task })
    }
}

impl GroupMember {
    async fn run(mut self) -> Infallible {
        loop {
            let cause = self.consume().await;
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

    /// Returns the cause of a fatal error.
    ///
    /// A rebalance needs no handling. Every owner of a partition starts at a committed offset and processes the messages
    /// in order, so any offset that it stores is safe, and a former owner that finishes its batch only causes duplicates.
    async fn consume(&self) -> String {
        let topics: Vec<_> = self.topics.iter().map(String::as_str).collect();
        if let Err(error) = self.consumer.subscribe(&topics) {
            return error.to_string();
        }
        loop {
            let batch = match self.receive_batch().await {
                Ok(batch) => batch,
                Err(cause) => return cause,
            };
            self.intake.accept(batch.deliveries).await;
            let mut offsets = TopicPartitionList::new();
            for ((topic, partition), offset) in batch.next_offsets {
                offsets
                    .add_partition_offset(&topic, partition, Offset::Offset(offset))
                    .ok();
            }
            // Fails for partitions that were revoked.
            self.consumer.store_offsets(&offsets).ok();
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
                    let delivery = cloudevents::decode("ce_", broker_message(&record), |topic| {
                        self.inbox.has_handler(topic)
                    });
                    batch.byte_count += delivery.byte_count();
                    batch.deliveries.push(delivery);
                    let partition = (record.topic().to_owned(), record.partition());
                    batch.next_offsets.insert(partition, record.offset() + 1);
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

async fn check_topics(
    consumer: &ConsumerClient,
    topics: Vec<String>,
    last_error: &LastError,
) -> Result<(), TopicError> {
    let client = consumer.clone();
    let mut lookup = tokio::task::spawn_blocking(move || {
        (topics.iter()).try_for_each(|topic| fetch_replica_count(client.client(), topic).map(drop))
    });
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
