//! Writes an outbox's messages to Kafka.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rdkafka::ClientConfig;
use rdkafka::error::RDKafkaErrorCode;
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{FutureProducer, FutureRecord, Producer as _};

use tokio::time::{Instant, timeout_at};

use super::client::{KafkaClient, LastError, TopicError, fetch_replica_count, lock};
use super::risks::TopicDurability;
use super::settings::{MESSAGE_TIMEOUT, gapless_config, producer_config};
use crate::cloudevents::wire;
use crate::error::BoxError;
use crate::outbox::store::KafkaInspection;
use crate::outbox::{Delivery, OutboxError, SendError, SendErrorKind, Sink};

/// A shorter run would save no round trip.
const MIN_GAPLESS_RUN_LEN: usize = 3;

/// A [`Sink`] that writes each message to the Kafka topic of the same name. See the [module](super) for its guarantees.
///
/// While the cluster is unreachable, or the topic is missing, forbidden or [unsafe](super#limitations), messages wait in
/// the outbox and `synod outbox status` shows the cause. A message that Kafka rejects, such as one above the topic's
/// `max.message.bytes`, uses up its attempts and becomes a dead letter.
pub struct KafkaSink {
    topic_template: String,
    batching: Producer,
    /// Sends each message in a batch of its own.
    unbatched: Producer,
    /// Sends the messages of one key without awaiting each. See [`gapless_config`].
    gapless: Producer,
    /// The Kafka topics whose durability has been checked.
    checked_topics: Mutex<BTreeSet<String>>,
}

impl KafkaSink {
    /// Creates a sink. It connects in the background, so the cluster need not be reachable.
    ///
    /// # Errors
    /// [`OutboxError::Invalid`] if a setting is invalid or overrides a [required one](super#settings).
    pub fn new(config: &ClientConfig) -> Result<Self, OutboxError> {
        let config = producer_config(config).map_err(OutboxError::Invalid)?;
        let mut unbatched = config.clone();
        unbatched.set("batch.num.messages", "1");
        let sink = Self {
            topic_template: "{topic}".into(),
            gapless: Producer::new(gapless_config(&config)),
            batching: Producer::new(config),
            unbatched: Producer::new(unbatched),
            checked_topics: Mutex::default(),
        };
        sink.batching.client().map_err(OutboxError::Invalid)?;
        Ok(sink)
    }

    /// Sets the name of the Kafka topic, in which `{topic}` stands for the message's topic. Debezium's outbox router
    /// uses `outbox.event.{topic}`. Messages of different topics have no order, even in one Kafka topic.
    #[must_use]
    pub fn topic_template(mut self, template: impl Into<String>) -> Self {
        self.topic_template = template.into();
        self
    }

    /// Returns the producer's settings, including those that Synod has added.
    #[must_use]
    pub fn producer_config(&self) -> &ClientConfig {
        &self.batching.config
    }

    fn kafka_topic(&self, topic: &str) -> String {
        self.topic_template.replace("{topic}", topic)
    }
}

impl Sink for KafkaSink {
    async fn send(&self, run: Vec<Delivery>) -> Result<(), SendError> {
        let mut delivered_count = 0;
        if run.len() >= MIN_GAPLESS_RUN_LEN {
            delivered_count = self
                .gapless
                .send_run(&self.kafka_topic(&run[0].topic), &run)
                .await?;
        }
        // One at a time, because these producers store the later messages of a key even after one has failed.
        for (index, message) in run.iter().enumerate().skip(delivered_count) {
            let topic = self.kafka_topic(&message.topic);
            let sent = match self.batching.send(&topic, message).await {
                // Kafka rejects a batch as a whole, so another message may be the cause.
                Err(error) if error.kind == SendErrorKind::Rejected => {
                    self.unbatched.send(&topic, message).await
                }
                sent => sent,
            };
            sent.map_err(|error| error.after(index))?;
        }
        Ok(())
    }

    async fn ready(&self, topic: &str) -> Result<(), BoxError> {
        let (client, topic) = (self.batching.client()?, self.kafka_topic(topic));
        let fetched =
            tokio::task::spawn_blocking(move || fetch_replica_count(client.client(), &topic)).await?;
        fetched.map_err(|error| match error {
            TopicError::Unusable(reason) => reason,
            TopicError::Unavailable(reason) => self.batching.last_error.explain(reason),
        })?;
        self.batching.last_error.clear();
        Ok(())
    }

    async fn inspect(&self, topic: &str) -> Option<KafkaInspection> {
        let kafka_topic = self.kafka_topic(topic);
        let durability = TopicDurability::fetch(&self.batching.config, &kafka_topic).await;
        if let Ok(durability) = &durability
            && lock(&self.checked_topics).insert(kafka_topic.clone())
        {
            durability.warn_about_defaults();
        }
        let findings = durability.map(|durability| durability.findings());
        Some(KafkaInspection {
            kafka_topic,
            findings,
        })
    }

    fn max_concurrent_runs(&self) -> usize {
        1024
    }
}

impl fmt::Debug for KafkaSink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KafkaSink")
            .field("topic_template", &self.topic_template)
            .finish_non_exhaustive()
    }
}

type ProducerClient = Arc<KafkaClient<FutureProducer<LastError>>>;

/// A producer that is created on first use, and again after a fatal error or a change of its credentials.
struct Producer {
    config: ClientConfig,
    client: Mutex<Option<ProducerClient>>,
    last_error: LastError,
}

impl Producer {
    fn new(config: ClientConfig) -> Self {
        Self {
            config,
            client: Mutex::default(),
            last_error: LastError::default(),
        }
    }

    fn client(&self) -> Result<ProducerClient, String> {
        let mut current = lock(&self.client);
        if let Some(client) = &mut *current {
            if let Some(renewed) = client.renew(&self.config, &self.last_error) {
                *client = renewed;
            }
            let Some((_, cause)) = client.client().fatal_error() else {
                return Ok(client.clone());
            };
            tracing::warn!(%cause, "replacing the Kafka producer after a fatal error");
        }
        Ok(current
            .insert(KafkaClient::new(&self.config, &self.last_error)?)
            .clone())
    }

    /// Sends messages of one key, and returns the length of the prefix that is known to be stored. Whatever else Kafka
    /// stores, now or later, continues that prefix without a gap.
    ///
    /// After a shorter prefix the cause is unknown, since it may be another key's message. The caller sends the rest singly.
    async fn send_run(&self, topic: &str, run: &[Delivery]) -> Result<usize, SendError> {
        let client = self.client().map_err(SendError::unavailable)?;
        let (deadline, mut stored_count) = (Instant::now() + MESSAGE_TIMEOUT, 0);
        // Until the client knows the topic, a message can fail without stopping it, so the first one goes ahead.
        let (first, rest) = run.split_at(1);
        for part in [first, rest] {
            let reports = Vec::from_iter(
                part.iter()
                    .map_while(|message| client.send_result(record(topic, message)).ok()),
            );
            let is_complete = reports.len() == part.len();
            for report in reports {
                let Ok(report) = timeout_at(deadline, report).await else {
                    // Its messages never expire. They are purged together when its last user has dropped it.
                    lock(&self.client).take_if(|current| Arc::ptr_eq(current, &client));
                    let reason = format!("cannot write to the Kafka topic `{topic}`: timed out");
                    return Err(SendError::unavailable(self.last_error.explain(reason)).after(stored_count));
                };
                match report {
                    Ok(Ok(stored)) if stored.offset >= 0 => stored_count += 1,
                    _ => return Ok(stored_count),
                }
            }
            if !is_complete {
                break;
            }
        }
        Ok(stored_count)
    }

    async fn send(&self, topic: &str, message: &Delivery) -> Result<(), SendError> {
        let client = self.client().map_err(SendError::unavailable)?;
        match client.send(record(topic, message), Duration::ZERO).await {
            Ok(stored) if stored.offset >= 0 => Ok(()),
            // librdkafka reports this when it only infers that the message was stored, and it can be wrong.
            Ok(_) => Err(SendError::unavailable(format!(
                "Kafka returned no offset in the topic `{topic}`, so the message may not be stored"
            ))),
            Err((error, _)) if error.rdkafka_error_code().is_some_and(is_rejection) => {
                Err(SendError::rejected(format!(
                    "Kafka rejected a message of {} bytes for the topic `{topic}`: {error}",
                    message.byte_count()
                )))
            }
            Err((error, _)) => Err(SendError::unavailable(
                (self.last_error).explain(format_args!("cannot write to the Kafka topic `{topic}`: {error}")),
            )),
        }
    }
}

/// The record's timestamp is left to the client: retention would delete an old message at once.
fn record<'a>(topic: &'a str, message: &'a Delivery) -> FutureRecord<'a, [u8], [u8]> {
    let mut record = FutureRecord::<[u8], [u8]>::to(topic)
        .payload(&message.body)
        .headers(headers(message));
    record.key = Some(&message.key[..]).filter(|key| !key.is_empty());
    record
}

fn headers(message: &Delivery) -> OwnedHeaders {
    let mut headers = Some(OwnedHeaders::new_with_capacity(message.headers.len() + 10));
    let mut put = |key: &str, value: &str| {
        let value = Some(value);
        headers = headers
            .take()
            .map(|headers| headers.insert(Header { key, value }));
    };
    wire::encode("ce_", message, &mut put);
    put("id", &message.id);
    headers.unwrap_or_default()
}

/// Returns whether an error is caused by the content of a batch.
fn is_rejection(code: RDKafkaErrorCode) -> bool {
    use RDKafkaErrorCode::{InvalidMessage, InvalidRecord, MessageBatchTooLarge, MessageSizeTooLarge};
    matches!(
        code,
        InvalidMessage | InvalidRecord | MessageBatchTooLarge | MessageSizeTooLarge
    )
}
