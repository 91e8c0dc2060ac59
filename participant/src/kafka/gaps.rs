//! Detects records that Kafka has deleted before they were consumed. librdkafka then silently continues at the start of
//! the log.
//!
//! Offsets also skip compacted records and transaction markers, so a jump is a gap only if the log now starts after the
//! offset that was due.
//!
//! Kafka also deletes the offsets of a group that has had no member for `offsets.retention.minutes`. The default is seven days, as for
//! the records. Such a group looks like a new one, so the inbox records where each partition's log started when the group first read it.
//! A group without an offset is new only if the log still starts there.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::error::KafkaResult;
use rdkafka::{ClientConfig, Offset, TopicPartitionList};
use sha2::{Digest as _, Sha256};

use super::client::{ConsumerClient, KafkaClient, LastError, METADATA_TIMEOUT};
use crate::error::BoxError;
use crate::inbox::{Inbox, SourceFacts};

/// The delay before a failed request is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(1);

type LookupClient = KafkaClient<BaseConsumer<LastError>>;

/// Offsets whose records were deleted before the group consumed them.
pub(super) struct Gap {
    pub(super) partition: i32,
    pub(super) offsets: Range<i64>,
    /// Whether the group's offset is gone too, so that it may have consumed some or all of them.
    is_offset_lost: bool,
}

impl Gap {
    /// Returns an id that is unique within the topic.
    pub(super) fn id(&self) -> String {
        let (first, last) = (self.offsets.start, self.offsets.end - 1);
        format!("partition-{}-offsets-{first}-{last}", self.partition)
    }

    pub(super) fn describe(&self, topic: &str) -> String {
        let (partition, first, last) = (self.partition, self.offsets.start, self.offsets.end - 1);
        match self.is_offset_lost {
            true => format!(
                "Kafka deleted the offsets up to {last} of partition {partition} of the topic `{topic}`, and the consumer \
                 group's position too, so any of their messages that it had not consumed are lost"
            ),
            false => format!(
                "Kafka deleted the offsets {first} to {last} of partition {partition} of the topic `{topic}` before \
                 they were consumed, so their messages are lost"
            ),
        }
    }
}

/// Follows the offsets that one consumer receives from one topic.
pub(super) struct GapDetector {
    consumer: ConsumerClient,
    /// Looks up offsets. The consumer's own requests would wait behind its long polls.
    lookups: Arc<LookupClient>,
    topic: String,
    /// A digest of the group's name, which may be too long for a fact's id.
    group_digest: String,
    facts: Arc<dyn SourceFacts>,
    /// Each partition's recorded log start, or `None` if the log has moved since. An idle consumer would otherwise query the
    /// database at each check.
    first_log_starts: BTreeMap<i32, Option<i64>>,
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
        inbox: &Inbox,
    ) -> Result<Self, String> {
        let lookups = KafkaClient::new(config, &LastError::default())?;
        Ok(Self {
            consumer,
            lookups,
            topic,
            group_digest: hex::encode(Sha256::digest(config.get("group.id").unwrap_or_default())),
            facts: inbox.source_facts(),
            first_log_starts: BTreeMap::new(),
            next_offsets: BTreeMap::new(),
        })
    }

    /// Returns the gaps before and between these records, given by partition and offset. Without any, the consumer must
    /// be idle, and its partitions are checked for deleted records at their ends.
    pub(super) async fn on_received(&mut self, records: &[(i32, i64)]) -> Vec<Gap> {
        let mut jumps = BTreeMap::<i32, Vec<Jump>>::new();
        for &(partition, offset) in records {
            let due = self.next_offsets.insert(partition, offset + 1);
            if due.is_none_or(|due| due < offset) {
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
                match self.find_gaps(partition, &jumps).await {
                    Ok(found) => break gaps.extend(found),
                    // The next check repeats this one.
                    Err(_) if records.is_empty() => return self.skip(gaps),
                    Err(error) => {
                        tracing::warn!(topic = self.topic, partition, %error, "cannot check for deleted records; retrying");
                    }
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
        self.skip(gaps)
    }

    async fn find_gaps(&mut self, partition: i32, jumps: &[Jump]) -> Result<Vec<Gap>, BoxError> {
        let log_start = self.look_up(partition, fetch_log_start).await?;
        let is_before_first_record = jumps.iter().any(|(due, _)| due.is_none());
        let has_log_moved = is_before_first_record && !self.is_first_log_start(partition, log_start).await?;
        if jumps.iter().all(|(due, _)| due.unwrap_or(0) >= log_start) {
            return Ok(Vec::new());
        }
        let committed = self.look_up(partition, fetch_committed_offset).await?;
        let gaps = jumps.iter().filter_map(|&(due, end)| {
            let position = due.max(committed);
            // A new group starts wherever the log does.
            let start = position.or(has_log_moved.then_some(0))?;
            Some(Gap {
                partition,
                offsets: start..end.min(log_start),
                is_offset_lost: position.is_none(),
            })
        });
        Ok(gaps.filter(|gap| !gap.offsets.is_empty()).collect())
    }

    /// Returns whether the log started at this offset when the group first read the partition, which may be now.
    async fn is_first_log_start(&mut self, partition: i32, log_start: i64) -> Result<bool, BoxError> {
        if let Some(&first) = self.first_log_starts.get(&partition) {
            return Ok(first == Some(log_start));
        }
        let id = format!("log-start-{partition}-{}", self.group_digest);
        let is_first = self
            .facts
            .record_first(&self.topic, &id, log_start.to_string())
            .await?;
        self.first_log_starts
            .insert(partition, is_first.then_some(log_start));
        Ok(is_first)
    }

    /// Makes a blocking request about a partition.
    async fn look_up<T: Send + 'static>(
        &self,
        partition: i32,
        fetch: fn(&LookupClient, &str, i32) -> KafkaResult<T>,
    ) -> Result<T, BoxError> {
        let (consumer, topic) = (self.lookups.clone(), self.topic.clone());
        Ok(tokio::task::spawn_blocking(move || fetch(&consumer, &topic, partition)).await??)
    }

    fn skip(&mut self, gaps: Vec<Gap>) -> Vec<Gap> {
        for gap in &gaps {
            let next = self.next_offsets.entry(gap.partition).or_default();
            *next = gap.offsets.end.max(*next);
        }
        gaps
    }
}

fn fetch_log_start(consumer: &LookupClient, topic: &str, partition: i32) -> KafkaResult<i64> {
    // Discards its connection errors, which would otherwise accumulate.
    while consumer.poll(Duration::ZERO).is_some() {}
    let (log_start, _) = consumer.fetch_watermarks(topic, partition, METADATA_TIMEOUT)?;
    Ok(log_start)
}

fn fetch_committed_offset(consumer: &LookupClient, topic: &str, partition: i32) -> KafkaResult<Option<i64>> {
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
    Ok(committed)
}
