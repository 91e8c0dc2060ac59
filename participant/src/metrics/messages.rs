//! The metrics of the outbox and the inboxes, which a background task reads from their tables.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use serde::{Deserialize, Serialize};
use synod_proto::database::DatabaseName;
use synod_proto::environment::WallClock;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::encode_family;
use crate::error::BoxError;
use crate::inbox::{GAP_TOPIC, Inbox};
use crate::outbox::store::{DeliveryRecorder, INBOX_PREFIX, OutboxStore, OutboxTables, Side};
use crate::pruning::Pruner;
use crate::resource::{ResourceError, RiskMonitor, TaskLease};
use crate::steps::{Barrier, BarrierStore};
use crate::transaction::AsDatabase;

/// A sample scans every stored message. The pause after it is this many times as long as the scan, within the bounds
/// below, so that a large backlog does not keep its database busy.
const PAUSE_FACTOR: u32 = 100;
const MIN_PAUSE: Duration = Duration::from_secs(5);
const MAX_PAUSE: Duration = Duration::from_secs(120);

/// Keeps a silent connection from ending the sampling.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(60);

/// A collector of the [metrics](crate::metrics) whose names start with `synod_outbox_`, `synod_inbox_` and
/// `synod_step_`. It needs no coordinator.
///
/// It covers every consumer in a database, including [steps](crate::steps) and the consumers of other processes, so all
/// instances of a service report the same gauges; only the counters and the risks are those of this process. One instance samples
/// them every 5 s, or down to every 2 minutes if a backlog makes that slow, and the others copy its values. While a
/// database is unavailable, its last values remain and `synod_outbox_sample_age_seconds` grows.
#[derive(Debug)]
pub struct MessageMetrics {
    samplers: Vec<Sampler>,
    /// The name and the number of duplicates of each inbox.
    inboxes: Vec<(String, Arc<AtomicU64>)>,
    /// Of each inbox and barrier.
    pruners: Vec<(String, Arc<Pruner>)>,
}

#[derive(Clone, Debug)]
struct Sampler {
    latest: watch::Receiver<QueueSample>,
    recorder: Arc<DeliveryRecorder>,
    risks: RiskMonitor,
    _task: Arc<AbortOnDropHandle<Infallible>>,
}

#[derive(Clone, Debug)]
struct QueueSample {
    /// Empty until the id of a database without a name has been read.
    database: String,
    /// Before the first sample, the time at which sampling began.
    taken_at: Instant,
    values: SampledValues,
}

/// What the process that takes a sample passes to the others, as JSON in its lease. One that cannot decode it takes its own.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct SampledValues {
    /// By the consumer's stored name.
    backlogs: BTreeMap<String, Backlog>,
    oldest_open_try_age: Duration,
    /// The time from the sample until its lease expires.
    ttl: Duration,
}

/// The messages of one consumer, over all its topics. A broker chooses an inbox's topics, so they are not a label.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Backlog {
    pending_count: u64,
    scheduled_count: u64,
    dead_count: u64,
    gap_count: u64,
    oldest_pending_age: Duration,
}

impl Backlog {
    fn add(&mut self, other: &Self) {
        self.pending_count += other.pending_count;
        self.scheduled_count += other.scheduled_count;
        self.dead_count += other.dead_count;
        self.gap_count += other.gap_count;
        self.oldest_pending_age = self.oldest_pending_age.max(other.oldest_pending_age);
    }
}

type BacklogLabels<'a> = [(&'static str, &'a str); 2];

impl MessageMetrics {
    /// Starts sampling a database, until the collector is dropped. It holds a clone of the store until then.
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime.
    #[must_use]
    pub fn of(database: &impl AsDatabase<Database: OutboxStore>) -> Box<Self> {
        let samplers = vec![Sampler::start(database.as_database())];
        Box::new(Self {
            samplers,
            inboxes: Vec::new(),
            pruners: Vec::new(),
        })
    }

    /// Adds another database. Two collectors in one registry would declare each metric twice.
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime.
    #[must_use]
    pub fn and(mut self: Box<Self>, database: &impl AsDatabase<Database: OutboxStore>) -> Box<Self> {
        self.samplers.push(Sampler::start(database.as_database()));
        self
    }

    /// Adds the duplicates that an inbox drops in this process, and the lag of its pruning.
    #[must_use]
    pub fn inbox(mut self: Box<Self>, inbox: &Inbox) -> Box<Self> {
        self.add_inbox(inbox);
        self
    }

    pub(crate) fn add_inbox(&mut self, inbox: &Inbox) {
        let (name, duplicate_count, pruner) = inbox.counter();
        self.inboxes.push((name.clone(), duplicate_count));
        self.pruners.push((name, pruner));
    }

    /// Returns a collector that reports the databases, inboxes and barriers of all these.
    #[cfg(feature = "agent")]
    pub(crate) fn combine(parts: impl Iterator<Item = impl std::ops::Deref<Target = Self>>) -> Self {
        let (mut samplers, mut inboxes, mut pruners) = (Vec::new(), Vec::new(), Vec::new());
        for part in parts {
            samplers.extend_from_slice(&part.samplers);
            inboxes.extend_from_slice(&part.inboxes);
            pruners.extend_from_slice(&part.pruners);
        }
        Self {
            samplers,
            inboxes,
            pruners,
        }
    }

    /// Adds the lag of a barrier's pruning.
    #[must_use]
    pub fn barrier<S: BarrierStore>(mut self: Box<Self>, barrier: &Barrier<S>) -> Box<Self> {
        self.pruners.push(barrier.pruner());
        self
    }
}

impl Collector for MessageMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let latest = |sampler: &Sampler| sampler.latest.borrow().clone();
        let samples: Vec<_> = self.samplers.iter().map(latest).collect();
        for (side, prefix) in [(Side::Outbox, "synod_outbox"), (Side::Inbox, "synod_inbox")] {
            let backlogs = backlogs(&samples, side);
            let mut gauge = |name: &str, help: &str, value: fn(&Backlog) -> f64| {
                let series = backlogs.iter();
                let series = series.map(|(labels, backlog)| (*labels, ConstGauge::new(value(backlog))));
                encode_family(&mut encoder, &format!("{prefix}_{name}"), help, series)
            };
            gauge(
                "pending_messages",
                "Stored messages that are due and not yet delivered.",
                |backlog| backlog.pending_count as f64,
            )?;
            gauge(
                "oldest_pending_message_age_seconds",
                "Age of the oldest pending message, or 0 if there is none.",
                |backlog| backlog.oldest_pending_age.as_secs_f64(),
            )?;
            gauge("dead_letters", "Messages that wait for an operator.", |backlog| {
                backlog.dead_count as f64
            })?;
            if side == Side::Outbox {
                gauge(
                    "scheduled_messages",
                    "Messages that are not yet due.",
                    |backlog| backlog.scheduled_count as f64,
                )?;
            } else {
                gauge(
                    "source_gaps",
                    "Ranges of messages that a broker deleted before they were consumed, until an operator discards the reports.",
                    |backlog| backlog.gap_count as f64,
                )?;
            }
        }
        self.encode_deliveries(&samples, &mut encoder)?;
        self.encode_risks(&samples, &mut encoder)?;
        let mut duplicates = BTreeMap::<_, u64>::new();
        for (name, count) in &self.inboxes {
            *duplicates.entry([("consumer", &**name)]).or_default() += count.load(Ordering::Relaxed);
        }
        encode_family(
            &mut encoder,
            "synod_inbox_duplicates",
            "Messages that this process dropped because they were applied already.",
            duplicates
                .into_iter()
                .map(|(labels, count)| (labels, ConstCounter::new(count))),
        )?;

        let mut lags = BTreeMap::<_, Duration>::new();
        for (name, pruner) in &self.pruners {
            let lag = lags.entry([("consumer", &**name)]).or_default();
            *lag = pruner.lag().max(*lag);
        }
        encode_family(
            &mut encoder,
            "synod_inbox_pruning_lag_seconds",
            "Time for which this process has been deleting expired rows, or failing to; 0 if it has caught up.",
            lags.into_iter()
                .map(|(labels, lag)| (labels, ConstGauge::new(lag.as_secs_f64()))),
        )?;

        let mut ages = BTreeMap::<_, Duration>::new();
        for sample in &samples {
            let age = ages.entry([("database", &*sample.database)]).or_default();
            *age = sample.taken_at.elapsed().max(*age);
        }
        encode_family(
            &mut encoder,
            "synod_outbox_sample_age_seconds",
            "Time since the metrics of the outbox and the inboxes were last read from the database.",
            ages.into_iter()
                .map(|(labels, age)| (labels, ConstGauge::new(age.as_secs_f64()))),
        )
    }
}

impl MessageMetrics {
    fn encode_risks(&self, samples: &[QueueSample], encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let mut counts = BTreeMap::<_, u64>::new();
        for (sample, sampler) in samples.iter().zip(&self.samplers) {
            *counts.entry([("database", &*sample.database)]).or_default() +=
                sampler.risks.message_risk_count();
        }
        encode_family(
            encoder,
            "synod_outbox_risks",
            "Settings that can lose or repeat this process's messages, and that no operator has accepted.",
            counts
                .into_iter()
                .map(|(labels, count)| (labels, ConstGauge::new(count))),
        )
    }

    fn encode_deliveries(&self, samples: &[QueueSample], encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let counts = Vec::from_iter(self.samplers.iter().map(|one| one.recorder.counts().clone()));
        let mut deliveries = BTreeMap::<_, u64>::new();
        let mut steps = BTreeMap::<_, (u64, u64, Duration)>::new();
        for (sample, counts) in samples.iter().zip(&counts) {
            let database = ("database", &*sample.database);
            for (consumer, count) in counts
                .by_consumer
                .iter()
                .filter(|(name, _)| !name.starts_with(INBOX_PREFIX))
            {
                *deliveries
                    .entry([database, ("consumer", &**consumer)])
                    .or_default() += count;
            }
            let (confirm_count, cancel_count, age) = steps.entry([database]).or_default();
            *confirm_count += counts.confirm_count;
            *cancel_count += counts.cancel_count;
            *age = sample.values.oldest_open_try_age.max(*age);
        }
        encode_family(
            encoder,
            "synod_outbox_deliveries",
            "Messages that a sink has accepted from this process, including redeliveries.",
            deliveries
                .into_iter()
                .map(|(labels, count)| (labels, ConstCounter::new(count))),
        )?;
        encode_family(
            encoder,
            "synod_step_confirms",
            "Confirms that have succeeded in this process.",
            steps
                .iter()
                .map(|(labels, one)| (*labels, ConstCounter::new(one.0))),
        )?;
        encode_family(
            encoder,
            "synod_step_cancels",
            "Cancels that have succeeded in this process.",
            steps
                .iter()
                .map(|(labels, one)| (*labels, ConstCounter::new(one.1))),
        )?;
        encode_family(
            encoder,
            "synod_step_oldest_open_try_age_seconds",
            "Age of the oldest transaction with a try whose confirm or cancel has not been queued, or 0 if there is none.",
            steps
                .iter()
                .map(|(labels, one)| (*labels, ConstGauge::new(one.2.as_secs_f64()))),
        )
    }
}

fn backlogs(samples: &[QueueSample], side: Side) -> BTreeMap<BacklogLabels<'_>, Backlog> {
    let mut backlogs = BTreeMap::<_, Backlog>::new();
    for sample in samples {
        for (stored_name, backlog) in &sample.values.backlogs {
            let consumer = match (side, stored_name.strip_prefix(INBOX_PREFIX)) {
                (Side::Outbox, None) => stored_name,
                (Side::Inbox, Some(inbox)) => inbox,
                (Side::Outbox, Some(_)) | (Side::Inbox, None) => continue,
            };
            let labels = [("database", &*sample.database), ("consumer", consumer)];
            backlogs.entry(labels).or_default().add(backlog);
        }
    }
    backlogs
}

impl Sampler {
    fn start(store: &impl OutboxStore) -> Self {
        let (sender, latest) = watch::channel(QueueSample {
            database: DatabaseName::new(&store.name()).to_string(),
            taken_at: Instant::now(),
            values: SampledValues::default(),
        });
        let _task = Arc::new(AbortOnDropHandle::new(tokio::spawn(sample_forever(
            store.clone(),
            sender,
        ))));
        let recorder = store.outbox_tables().recorder().clone();
        Self {
            latest,
            recorder,
            risks: store.risk_monitor(),
            _task,
        }
    }
}

async fn sample_forever(store: impl OutboxStore, latest: watch::Sender<QueueSample>) -> Infallible {
    let lease = store.task_lease("sample the metrics", lease_ttl(MAX_PAUSE));
    let mut is_failing = false;
    loop {
        let database = latest.borrow().database.clone();
        let started_at = Instant::now();
        let sampled = timeout(SAMPLE_TIMEOUT, sample(&store, &lease, database.clone())).await;
        match sampled.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(sample) => {
                is_failing = false;
                latest.send_replace(sample);
            }
            Err(error) => {
                if !std::mem::replace(&mut is_failing, true) {
                    tracing::warn!(database, %error, "cannot read the metrics of the outbox; retrying");
                }
            }
        }
        sleep(pause_after(started_at)).await;
    }
}

fn pause_after(started_at: Instant) -> Duration {
    (started_at.elapsed() * PAUSE_FACTOR).clamp(MIN_PAUSE, MAX_PAUSE)
}

/// Leaves time for the next sample after a pause.
fn lease_ttl(pause: Duration) -> Duration {
    pause + pause / 2
}

async fn sample(
    store: &impl OutboxStore,
    lease: &TaskLease,
    mut database: String,
) -> Result<QueueSample, BoxError> {
    if database.is_empty() {
        database = store.identity(None).await?.resource.to_string();
    }
    if let Some(other) = lease.other_holder().await
        && let Ok(values) = serde_json::from_str::<SampledValues>(&other.result)
        && let Some(taken_at) = other.expires_at.checked_sub(values.ttl)
    {
        return Ok(QueueSample {
            database,
            taken_at,
            values,
        });
    }
    let values = read_values(&*store.outbox_tables()).await?;
    let taken_at = Instant::now();
    lease.publish(taken_at + values.ttl, serde_json::to_string(&values)?);
    Ok(QueueSample {
        database,
        taken_at,
        values,
    })
}

async fn read_values(tables: &dyn OutboxTables) -> Result<SampledValues, ResourceError> {
    let started_at = Instant::now();
    let (queues, tries) = (tables.status().await?, tables.open_tries(None).await?);
    let mut backlogs = BTreeMap::<_, Backlog>::new();
    for status in queues {
        let is_gap = status.queue.topic == GAP_TOPIC;
        backlogs.entry(status.queue.consumer).or_default().add(&Backlog {
            pending_count: status.pending_count,
            scheduled_count: status.scheduled_count,
            dead_count: status.dead_count,
            gap_count: if is_gap {
                status.dead_count + status.pending_count
            } else {
                0
            },
            oldest_pending_age: status.oldest_pending_age.unwrap_or_default(),
        });
    }
    let age_ms = tries.first().map_or(0, |oldest| {
        WallClock::system()
            .now()
            .0
            .saturating_sub(oldest.id.branch.gtid.began_at().0)
    });
    Ok(SampledValues {
        backlogs,
        oldest_open_try_age: Duration::from_millis(age_ms),
        ttl: lease_ttl(pause_after(started_at)),
    })
}
