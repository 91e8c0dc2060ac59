//! The order of a key whose messages are sent in batches (H10).

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::join_all;
use synod::kafka::KafkaSink;
use synod::kafka::rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use synod::kafka::rdkafka::consumer::{BaseConsumer, Consumer as _};
use synod::kafka::rdkafka::error::KafkaError;
use synod::kafka::rdkafka::{ClientConfig, Message as _, Offset, TopicPartitionList};
use synod::outbox::{Delivery, SendErrorKind, Sink as _};
use synod_integration::kafka_broker::KafkaBroker;
use tokio::task::block_in_place;
use tokio::time::{sleep, timeout};

use crate::fixture::{BROKER, TIMEOUT, config};

const PARTITION_COUNT: i32 = 2;

async fn create_topic(config: &ClientConfig, name: &str) {
    let admin: AdminClient<_> = config.create().unwrap();
    let topic =
        NewTopic::new(name, PARTITION_COUNT, TopicReplication::Fixed(1)).set("max.message.bytes", "20000");
    admin
        .create_topics([&topic], &AdminOptions::new())
        .await
        .unwrap()
        .remove(0)
        .unwrap();
}

/// Sends a key's numbers as a relay does, while `is_wanted`. Stops at a rejection.
async fn relay(
    sink: &KafkaSink,
    topic: &str,
    key: &str,
    oversized: Option<usize>,
    is_wanted: impl Fn(usize) -> bool,
) -> usize {
    let mut next = 0;
    while is_wanted(next) {
        let run = (next..next + 200).map(|number| {
            let width = if Some(number) == oversized { 30_000 } else { 0 };
            Delivery::new("test", number.to_string(), topic)
                .with_key(key.to_owned())
                .with_body(format!("{number:width$}"))
        });
        match sink.send(run.collect()).await {
            Ok(()) => next += 200,
            Err(error) if error.kind == SendErrorKind::Rejected => return next + error.delivered_count,
            Err(error) => next += error.delivered_count,
        }
        sleep(Duration::from_millis(20)).await;
    }
    next
}

/// Checks that no number is stored before its predecessor, and returns how many each key has.
fn stored_counts(config: &ClientConfig, topic: &str) -> BTreeMap<String, usize> {
    let mut config = config.clone();
    let consumer: BaseConsumer = config
        .set("group.id", "unused")
        .set("enable.partition.eof", "true")
        .create()
        .unwrap();
    let mut partitions = TopicPartitionList::new();
    for partition in 0..PARTITION_COUNT {
        partitions
            .add_partition_offset(topic, partition, Offset::Beginning)
            .unwrap();
    }
    consumer.assign(&partitions).unwrap();
    let (mut counts, mut finished_count) = (BTreeMap::<String, usize>::new(), 0);
    while finished_count < PARTITION_COUNT {
        match consumer.poll(TIMEOUT).unwrap() {
            Err(KafkaError::PartitionEOF(_)) => finished_count += 1,
            record => {
                let record = record.unwrap();
                let [key, body] =
                    [record.key(), record.payload()].map(|bytes| str::from_utf8(bytes.unwrap()).unwrap());
                let (count, number) = (
                    counts.entry(key.into()).or_default(),
                    body.trim().parse::<usize>().unwrap(),
                );
                assert!(number <= *count, "{key}: {number} was stored before {count}");
                *count = (number + 1).max(*count);
            }
        }
    }
    counts
}

/// Two relays send the same keys to a topic that is created meanwhile. Small batches are rejected for one message in them,
/// and large ones for their own size.
#[tokio::test(flavor = "multi_thread")] // Covers H10.
async fn rejected_batch_lets_no_later_message_through_and_fails_no_other_key() {
    for round in 0..8 {
        let (topic, mut config) = (format!("order-{round}"), config(&BROKER.address()));
        config.set("batch.num.messages", if round % 4 == 0 { "10000" } else { "10" });
        let sinks = [(); 2].map(|()| KafkaSink::new(&config).unwrap());
        let keys = [
            ("a", None),
            ("b", Some(round * 29)),
            ("c", None),
            ("d", Some(215 + round)),
        ];
        let relays = sinks.iter().flat_map(|sink| {
            keys.map(|(key, oversized)| relay(sink, &topic, key, oversized, |next| next < 400))
        });
        let (counts, ()) = tokio::join!(timeout(TIMEOUT, join_all(relays)), create_topic(&config, &topic));
        let expected = keys.map(|(key, oversized)| (key.to_owned(), oversized.unwrap_or(400)));
        assert_eq!(
            counts.unwrap(),
            expected.each_ref().map(|(_, count)| *count).repeat(2)
        );
        let expected = BTreeMap::from_iter(expected.into_iter().filter(|(_, count)| *count > 0));
        assert_eq!(block_in_place(|| stored_counts(&config, &topic)), expected);
    }
}

/// The second outage outlasts the sink's timeout.
#[tokio::test(flavor = "multi_thread")] // Covers H10.
async fn killed_broker_lets_no_later_message_through() {
    let mut broker = KafkaBroker::start();
    let mut config = config(&broker.address());
    config
        .set("batch.num.messages", "20")
        .set("reconnect.backoff.max.ms", "500");
    create_topic(&config, "killed").await;
    let sinks = [(); 2].map(|()| KafkaSink::new(&config).unwrap());
    let (highest, limit) = (AtomicUsize::new(0), AtomicUsize::new(usize::MAX));
    let is_wanted =
        |next| highest.fetch_max(next, Ordering::Relaxed).min(next) < limit.load(Ordering::Relaxed);
    let relays = join_all(
        sinks
            .iter()
            .flat_map(|sink| ["a", "b", "c"].map(|key| relay(sink, "killed", key, None, is_wanted))),
    );
    let faults = async {
        for pause in [0, 15] {
            let target = highest.load(Ordering::Relaxed) + 1000;
            crate::fixture::await_eq(true, async || highest.load(Ordering::Relaxed) > target).await;
            broker = tokio::task::spawn_blocking(move || {
                broker.kill();
                std::thread::sleep(Duration::from_secs(pause));
                broker.restart();
                broker
            })
            .await
            .unwrap();
        }
        limit.store(highest.load(Ordering::Relaxed) + 1000, Ordering::Relaxed);
        broker
    };
    let (counts, _broker) = tokio::join!(timeout(3 * TIMEOUT, relays), faults);
    let stored = block_in_place(|| stored_counts(&config, "killed"));
    let counts = counts.unwrap();
    let acknowledged = [0, 1, 2].map(|key| counts[key].max(counts[key + 3]));
    assert_eq!(Vec::from_iter(stored.into_values()), acknowledged);
}
