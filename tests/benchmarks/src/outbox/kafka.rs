//! A Kafka topic as a destination. Both outboxes use the producer settings of Synod's sink.

use super::Destination;
use super::plain::OutboxRow;
use super::sender::Purchase;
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
use synod::outbox::{Delivery, Sink};
use synod_integration::kafka_broker::KafkaBroker;

const PARTITION_COUNT: i32 = 12;

static BROKER: LazyLock<KafkaBroker> = LazyLock::new(KafkaBroker::start);

/// A new topic. Each producer first writes a message without a key to it, so that it is connected and has a producer id
/// before the measurement starts.
pub(super) struct KafkaTopic {
    name: String,
    config: ClientConfig,
    /// Shared by the plain relays.
    producer: FutureProducer,
}

impl KafkaTopic {
    pub(super) async fn create() -> Result<Self, ComparisonError> {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let name = format!("orders-{}", COUNT.fetch_add(1, Ordering::Relaxed));
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", BROKER.address());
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
        })
    }
}

impl Destination for KafkaTopic {
    async fn sink(&self) -> Result<impl Sink, ComparisonError> {
        let sink = KafkaSink::new(&self.config)?.topic_template(&self.name);
        sink.ready(super::TOPIC).await?;
        sink.send(vec![Delivery::default()]).await?;
        Ok(sink)
    }

    async fn deliver(&self, _partition: i32, rows: &[OutboxRow]) -> Result<(), ComparisonError> {
        let mut acknowledgements = Vec::new();
        for (id, key, body) in rows {
            let headers = OwnedHeaders::new().insert(Header {
                key: "id",
                value: Some(&id.to_string()),
            });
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
