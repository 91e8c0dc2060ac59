//! The configuration of a consumer: its sink, topics and retries.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use synod_participant_core::relay::{DeadLetterPolicy, RelayOptions};

use super::message::check_name;
use super::sink::DynSink;
use super::store::{INBOX_PREFIX, Queue};
use super::{Delivery, Sink};

/// Longer than an inbox's default handler timeout, so that a hung handler is reported as such.
pub(crate) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(45);

/// Keeps the time of a retry within the range of SQL timestamps.
const MAX_BACKOFF: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// Sees each message that the relay has read, before the sink gets it.
pub(super) type ReadObserver = Arc<dyn Fn(&Delivery) + Send + Sync>;

/// A named recipient of messages: a [`Sink`], and the topics that it subscribes to.
#[derive(Clone)]
pub struct Consumer {
    pub(super) name: String,
    pub(super) sink: Arc<dyn DynSink>,
    pub(super) topics: BTreeSet<String>,
    pub(crate) options: RelayOptions,
    pub(super) timeout: Duration,
    pub(super) read_observer: Option<ReadObserver>,
}

impl std::fmt::Debug for Consumer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Consumer")
            .field("name", &self.name)
            .field("topics", &self.topics)
            .finish_non_exhaustive()
    }
}

impl Consumer {
    /// Creates a consumer. Its undelivered messages are stored under `name`, so the name must stay the same across
    /// restarts, while the sink may change.
    #[must_use]
    pub fn new(name: impl Into<String>, sink: impl Sink) -> Self {
        Self {
            name: name.into(),
            options: RelayOptions {
                is_shareable: sink.is_local(),
                ..RelayOptions::default()
            },
            sink: Arc::new(sink),
            topics: BTreeSet::new(),
            timeout: DEFAULT_TIMEOUT,
            read_observer: None,
        }
    }

    /// Subscribes the consumer to a topic. The subscription is stored, and lasts until an operator
    /// [removes](super::Admin::unsubscribe) it.
    #[must_use]
    pub fn topic(mut self, topic: impl Into<String>) -> Self {
        self.topics.insert(topic.into());
        self
    }

    /// Sets the number of [rejections](super::SendErrorKind::Rejected) after which a message becomes a dead letter.
    /// Defaults to 20, which takes five to eleven minutes with the default [backoff](Self::backoff). In an SQL database, the
    /// last attempt of a [local](Sink::is_local) sink waits 5 to 45 s longer, so that another instance can make it.
    #[must_use]
    pub fn max_attempts(mut self, count: u32) -> Self {
        self.options.max_attempts = count.max(1);
        self
    }

    /// Sets what happens to the later messages of a key that has a dead letter. By default they wait.
    #[must_use]
    pub fn on_dead_letter(mut self, policy: DeadLetterPolicy) -> Self {
        self.options.policy = policy;
        self
    }

    /// Sets the delay after a message's first failed attempt, and the maximum to which it doubles. Defaults to 100 ms
    /// and 60 s. Delays are jittered.
    #[must_use]
    pub fn backoff(mut self, initial: Duration, max: Duration) -> Self {
        self.options.initial_backoff = initial.min(MAX_BACKOFF);
        self.options.max_backoff = max.max(initial).min(MAX_BACKOFF);
        self
    }

    /// Sets how long one call of the sink may take before it counts as unavailable. Defaults to 45 s. For an inbox, it
    /// must exceed the [handler timeout](crate::inbox::InboxBuilder::handler_timeout).
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// See [`RelayOptions::reserves_runs`].
    pub(crate) fn reserve_runs(mut self) -> Self {
        self.options.reserves_runs = true;
        self
    }

    /// Lets a sink that takes few runs at a time prepare for all messages of a read.
    #[cfg(feature = "agent")]
    pub(crate) fn observe_reads(mut self, observer: impl Fn(&Delivery) + Send + Sync + 'static) -> Self {
        self.read_observer = Some(Arc::new(observer));
        self
    }

    pub(super) fn check(&self) -> Result<(), String> {
        let name = &self.name;
        check_consumer_name(name)?;
        if self.topics.is_empty() {
            return Err(format!(
                "the consumer `{name}` has no topic; add one with `topic`"
            ));
        }
        self.topics
            .iter()
            .try_for_each(|topic| check_name("topic", topic))
    }

    pub(super) fn queues(&self) -> impl Iterator<Item = Queue> {
        self.topics.iter().map(|topic| Queue {
            consumer: self.name.clone(),
            topic: topic.clone(),
        })
    }
}

/// Returns the queue of a consumer that is declared without a sink, if both names are valid.
pub(crate) fn declared_queue(consumer: &str, topic: &str) -> Result<Queue, String> {
    check_consumer_name(consumer)?;
    check_name("topic", topic)?;
    Ok(Queue {
        consumer: consumer.to_owned(),
        topic: topic.to_owned(),
    })
}

fn check_consumer_name(name: &str) -> Result<(), String> {
    check_name("consumer", name)?;
    if name.starts_with(INBOX_PREFIX) {
        return Err(format!(
            "the consumer name `{name}` has the reserved prefix `{INBOX_PREFIX}`"
        ));
    }
    Ok(())
}
