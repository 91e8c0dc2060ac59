//! `--kafka`: the orders service sends its messages to a Kafka topic, and each consumer reads it in its own group. The
//! handlers are the same as without Kafka.

use std::time::{Duration, Instant, SystemTime};

use synod::BoxError;
use synod::inbox::{Inbox, InboxError};
use synod::kafka::rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use synod::kafka::rdkafka::consumer::{BaseConsumer, Consumer as _};
use synod::kafka::rdkafka::{Offset, TopicPartitionList};
use synod::kafka::{ClientConfig, KafkaSink, KafkaSource};
use synod::outbox::{Consumer, OutboxError};

use crate::cli::KafkaTopic;

const PARTITION_COUNT: i32 = 4;

/// Selects the cluster's default number of replicas.
const DEFAULT_REPLICATION: TopicReplication<'_> = TopicReplication::Fixed(-1);

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum time to wait for a consumer to catch up. It covers the replacement of a killed member of its group.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the outbox's only consumer.
pub(crate) fn consumer(topic: &KafkaTopic) -> Result<Consumer, OutboxError> {
    let sink = KafkaSink::new(&config(&topic.address))?.topic_template(&topic.name);
    Ok(Consumer::new("kafka", sink))
}

/// Consumes the topic into an inbox, until the result is dropped.
pub(crate) async fn open_source(topic: &KafkaTopic, inbox: &Inbox) -> Result<KafkaSource, InboxError> {
    let mut config = group_config(topic, inbox.name());
    // With the defaults, a killed consumer would keep its partitions for 45 s, and the driver would learn of a
    // consumer's progress 5 s late.
    config
        .set("session.timeout.ms", "6000")
        .set("heartbeat.interval.ms", "1000")
        .set("auto.commit.interval.ms", "100");
    let by_topic = synod::cloudevents::SourceOptions::default().route_by_message_topic();
    KafkaSource::open_with(&config, inbox, &[&topic.name], by_topic).await
}

/// Creates a topic for this run, so that the consumers receive no orders from earlier runs.
pub(crate) async fn create_topic(address: &str) -> Result<KafkaTopic, BoxError> {
    let name = format!(
        "order-inventory-{}",
        SystemTime::UNIX_EPOCH.elapsed()?.as_millis()
    );
    let admin: AdminClient<_> = config(address).create()?;
    let topic = NewTopic::new(&name, PARTITION_COUNT, DEFAULT_REPLICATION);
    let options = AdminOptions::new().request_timeout(Some(REQUEST_TIMEOUT));
    for created in admin.create_topics([&topic], &options).await? {
        created.map_err(|(_, code)| code)?;
    }
    // The brokers learn of the topic shortly after it is created.
    let deadline = Instant::now() + REQUEST_TIMEOUT;
    while let Err(error) = admin.inner().fetch_watermarks(&name, 0, REQUEST_TIMEOUT) {
        if Instant::now() >= deadline {
            return Err(error.into());
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let address = address.to_owned();
    Ok(KafkaTopic { address, name })
}

/// Waits until a service has committed the end of every partition. Fails on timeout.
pub(crate) async fn await_consumed(topic: &KafkaTopic, service: &str) -> Result<(), BoxError> {
    let consumer: BaseConsumer = group_config(topic, service).create()?;
    let deadline = Instant::now() + CATCH_UP_TIMEOUT;
    loop {
        let problem = match tokio::task::block_in_place(|| lag(&consumer, &topic.name)) {
            Ok(0) => return Ok(()),
            Ok(count) => format!("{service} has not consumed {count} message(s) from Kafka"),
            Err(error) => format!("cannot read the Kafka offsets of {service}: {error}"),
        };
        if Instant::now() >= deadline {
            return Err(problem.into());
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Returns the number of messages after the committed offsets of the consumer's group.
fn lag(consumer: &BaseConsumer, topic: &str) -> Result<i64, BoxError> {
    let mut partitions = TopicPartitionList::new();
    partitions.add_partition_range(topic, 0, PARTITION_COUNT - 1);
    let mut lag = 0;
    for committed in consumer
        .committed_offsets(partitions, REQUEST_TIMEOUT)?
        .elements()
    {
        let (start, end) = consumer.fetch_watermarks(topic, committed.partition(), REQUEST_TIMEOUT)?;
        lag += match committed.offset() {
            Offset::Offset(offset) => end - offset,
            _ => end - start,
        };
    }
    Ok(lag)
}

fn config(address: &str) -> ClientConfig {
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", address);
    config
}

fn group_config(topic: &KafkaTopic, service: &str) -> ClientConfig {
    let mut config = config(&topic.address);
    config.set("group.id", format!("{}-{service}", topic.name));
    config
}
