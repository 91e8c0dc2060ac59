//! A Kafka topic as a destination. Both outboxes use the producer settings of Synod's sink.

use super::plain::OutboxRow;
use super::sender::Purchase;
use super::{Destination, TOPIC, Variant};
use crate::ComparisonError;
use futures::future::try_join_all;
use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use rdkafka::consumer::{Consumer as _, StreamConsumer};
use rdkafka::error::KafkaError;
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{FutureProducer, FutureRecord};
use rdkafka::{ClientConfig, Message as _, Offset, TopicPartitionList};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use synod::kafka::KafkaSink;
use synod::outbox::{Delivery, SendError, Sink};
use synod_integration::kafka_broker::KafkaBroker;
use synod_rigs::proxy::Proxy;
use tokio::runtime::Runtime;

const PARTITION_COUNT: i32 = 12;

static BROKER: LazyLock<KafkaBroker> = LazyLock::new(KafkaBroker::start);

/// A broker that is reached through a proxy, and the proxy's runtime.
static DISTANT_BROKER: LazyLock<(KafkaBroker, Proxy, Runtime)> = LazyLock::new(|| {
    let start = || {
        let (runtime, mut proxy) = (Runtime::new().expect("a runtime starts"), None);
        let broker = KafkaBroker::start_advertising(|address| {
            proxy.insert(runtime.block_on(Proxy::to(address))).address.clone()
        });
        let proxy = proxy.expect("the broker has asked for its address");
        // tokio rounds the end of a sleep up to a whole millisecond, which makes this about 2 ms.
        proxy.delay_responses(Duration::from_millis(1));
        (broker, proxy, runtime)
    };
    std::thread::spawn(start).join().expect("the broker starts")
});

/// Synod's sink, or with `true` one that awaits each message of a key before it sends the next.
struct SerialSink(KafkaSink, bool);

/// A new topic. Each producer first writes a message without a key to it, so that it is connected and has a producer id
/// before the measurement starts.
pub(super) struct KafkaTopic {
    name: String,
    config: ClientConfig,
    /// Shared by the plain relays.
    producer: FutureProducer,
    is_serial: bool,
}

impl KafkaTopic {
    pub(super) async fn create() -> Result<Self, ComparisonError> {
        Self::create_at(&BROKER.address(), false).await
    }

    /// Creates a topic 2 ms away. The plain variant is Synod's relay with one message per key in flight.
    pub(super) async fn create_distant(variant: Variant) -> Result<Self, ComparisonError> {
        Self::create_at(&DISTANT_BROKER.1.address, variant == Variant::Plain).await
    }

    async fn create_at(address: &str, is_serial: bool) -> Result<Self, ComparisonError> {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let name = format!("orders-{}", COUNT.fetch_add(1, Ordering::Relaxed));
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", address);
        let admin: AdminClient<_> = config.create()?;
        let topic = NewTopic::new(&name, PARTITION_COUNT, TopicReplication::Fixed(1));
        for created in admin.create_topics([&topic], &AdminOptions::new()).await? {
            created.map_err(|(name, code)| format!("cannot create the Kafka topic {name}: {code}"))?;
        }
        let producer: FutureProducer = KafkaSink::new(&config)?.producer_config().create()?;
        // A write to each partition also waits until the broker has created it.
        let writes = (0..PARTITION_COUNT).map(|partition| {
            let record = FutureRecord::<[u8], [u8]>::to(&name).partition(partition);
            producer.send(record, Duration::ZERO)
        });
        try_join_all(writes).await.map_err(|(error, _)| error)?;
        Ok(Self {
            name,
            config,
            producer,
            is_serial,
        })
    }
}

impl Destination for KafkaTopic {
    async fn sink(&self) -> Result<impl Sink, ComparisonError> {
        let sink = KafkaSink::new(&self.config)?.topic_template(&self.name);
        sink.ready(TOPIC).await?;
        for len in [1, 3] {
            sink.send(vec![Delivery::default(); len]).await?;
        }
        Ok(SerialSink(sink, self.is_serial))
    }

    async fn deliver(&self, _partition: i32, rows: &[OutboxRow]) -> Result<(), ComparisonError> {
        let mut acknowledgements = Vec::new();
        for (id, key, body) in rows {
            let id = format!("{id:036}");
            // The names and sizes of Synod's headers.
            let headers = [
                ("content-type", "application/octet-stream"),
                ("ce_specversion", "1.0"),
                ("ce_id", &id),
                ("ce_source", "urn:synod:00000000-0000-0000-0000-000000000000"),
                ("ce_type", TOPIC),
                ("ce_synodtopic", TOPIC),
                ("ce_time", "2026-01-01T00:00:00.000Z"),
                ("ce_partitionkeybase64", "AAAAAA=="),
                ("id", &id),
            ];
            let insert = |all: OwnedHeaders, (key, value)| {
                all.insert(Header {
                    key,
                    value: Some(value),
                })
            };
            let headers = headers
                .into_iter()
                .fold(OwnedHeaders::new_with_capacity(headers.len()), insert);
            let record = FutureRecord::to(&self.name)
                .key(key)
                .payload(body)
                .headers(headers);
            acknowledgements.push(self.producer.send_result(record).map_err(|(error, _)| error)?);
        }
        for acknowledgement in acknowledgements {
            acknowledgement.await?.map_err(|(error, _)| error)?;
        }
        Ok(())
    }

    async fn delivered(&self) -> Result<Vec<(i32, i32)>, ComparisonError> {
        let mut config = self.config.clone();
        config
            .set("group.id", "unused")
            .set("enable.auto.commit", "false");
        let consumer: StreamConsumer = config.set("enable.partition.eof", "true").create()?;
        let mut partitions = TopicPartitionList::new();
        for partition in 0..PARTITION_COUNT {
            partitions.add_partition_offset(&self.name, partition, Offset::Beginning)?;
        }
        consumer.assign(&partitions)?;
        let (mut delivered, mut finished_count) = (Vec::new(), 0);
        while finished_count < PARTITION_COUNT {
            match consumer.recv().await {
                Ok(message) => {
                    if let Some((key, body)) = message.key().zip(message.payload()) {
                        let purchase = Purchase::decode(key, body)?;
                        delivered.push((purchase.item, purchase.number));
                    }
                }
                Err(KafkaError::PartitionEOF(_)) => finished_count += 1,
                Err(error) => return Err(error.into()),
            }
        }
        Ok(delivered)
    }
}

impl Sink for SerialSink {
    async fn send(&self, run: Vec<Delivery>) -> Result<(), SendError> {
        if !self.1 {
            return self.0.send(run).await;
        }
        for (index, message) in run.into_iter().enumerate() {
            self.0
                .send(vec![message])
                .await
                .map_err(|error| error.after(index))?;
        }
        Ok(())
    }

    fn max_concurrent_runs(&self) -> usize {
        self.0.max_concurrent_runs()
    }
}
