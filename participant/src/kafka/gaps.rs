//! Detects records that Kafka has deleted before they were consumed. librdkafka then silently continues at the start of
//! the log.
//!
//! Offsets also skip compacted records and transaction markers, so a jump is a gap only if the log now starts after the
//! offset that was due.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::error::KafkaResult;
use rdkafka::{ClientConfig, Offset, TopicPartitionList};

use super::client::{KafkaClient, LastError, METADATA_TIMEOUT};
use super::source::ConsumerClient;

/// The delay before a failed request is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(1);

type LookupClient = KafkaClient<BaseConsumer<LastError>>;

/// Offsets whose records were deleted before the group consumed them.
pub(super) struct Gap {
    pub(super) partition: i32,
    pub(super) offsets: Range<i64>,
}

/// Follows the offsets that one consumer receives from one topic.
pub(super) struct GapDetector {
    consumer: ConsumerClient,
    /// Looks up offsets. The consumer's own requests would wait behind its long polls.
    lookups: Arc<LookupClient>,
    topic: String,
    /// The offset that is due in each partition. Another member may have consumed further since.
    next_offsets: BTreeMap<i32, i64>,
}

/// The offsets that a partition has skipped. The start is `None` before its first record.
type Jump = (Option<i64>, i64);

impl GapDetector {
    pub(super) fn new(
        consumer: ConsumerClient,
        config: &ClientConfig,
        topic: String,
    ) -> Result<Self, String> {
        let lookups = KafkaClient::new(config, &LastError::default())?;
        Ok(Self {
            consumer,
            lookups,
            topic,
            next_offsets: BTreeMap::new(),
        })
    }

    /// Returns the gaps before and between these records, given by partition and offset. Without any, the consumer must
    /// be idle, and its partitions are checked for deleted records at their ends.
    pub(super) async fn on_received(&mut self, records: &[(i32, i64)]) -> Vec<Gap> {
        let mut jumps = BTreeMap::<i32, Vec<Jump>>::new();
        for &(partition, offset) in records {
            let due = self.next_offsets.insert(partition, offset + 1);
            if due.unwrap_or(0) < offset {
                jumps.entry(partition).or_default().push((due, offset));
            }
        }
        if records.is_empty() {
            for assigned in self.consumer.assignment().unwrap_or_default().elements() {
                let due = self.next_offsets.get(&assigned.partition()).copied();
                jumps.insert(assigned.partition(), vec![(due, i64::MAX)]);
            }
        }
        let mut gaps = Vec::new();
        for (partition, jumps) in jumps {
            loop {
                let (consumer, topic, jumps) = (self.lookups.clone(), self.topic.clone(), jumps.clone());
                match tokio::task::spawn_blocking(move || find_gaps(&consumer, &topic, partition, &jumps))
                    .await
                {
                    Ok(Ok(found)) => break gaps.extend(found),
                    // The next check repeats this one.
                    _ if records.is_empty() => return self.skip(gaps),
                    Ok(Err(error)) => {
                        tracing::warn!(topic = self.topic, partition, %error, "cannot check for deleted records; retrying");
                    }
                    Err(_) => {}
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
        self.skip(gaps)
    }

    fn skip(&mut self, gaps: Vec<Gap>) -> Vec<Gap> {
        for gap in &gaps {
            let next = self.next_offsets.entry(gap.partition).or_default();
            *next = gap.offsets.end.max(*next);
        }
        gaps
    }
}

/// Blocks for up to two requests.
fn find_gaps(consumer: &LookupClient, topic: &str, partition: i32, jumps: &[Jump]) -> KafkaResult<Vec<Gap>> {
    // Discards its connection errors, which would otherwise accumulate.
    while consumer.poll(Duration::ZERO).is_some() {}
    let (log_start, _) = consumer.fetch_watermarks(topic, partition, METADATA_TIMEOUT)?;
    if jumps.iter().all(|(due, _)| due.unwrap_or(0) >= log_start) {
        return Ok(Vec::new());
    }
    let mut partitions = TopicPartitionList::new();
    partitions.add_partition(topic, partition);
    let mut committed = None;
    for found in consumer
        .committed_offsets(partitions, METADATA_TIMEOUT)?
        .elements()
    {
        found.error()?;
        if let Offset::Offset(offset) = found.offset() {
            committed = Some(offset);
        }
    }
    // A new group starts wherever the log does.
    let gaps = jumps
        .iter()
        .filter_map(|&(due, end)| Some(due.max(committed)?..end.min(log_start)));
    Ok(gaps
        .filter(|offsets| !offsets.is_empty())
        .map(|offsets| Gap { partition, offsets })
        .collect())
}
