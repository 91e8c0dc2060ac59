//! The consumers of an outbox: their topics, addresses and retries.

use std::collections::BTreeSet;
use std::time::Duration;

use synod_participant_core::relay::{DeadLetterPolicy, RelayOptions};
use synod_proto::environment::Connector;
use tonic::transport::Endpoint;

use super::OutboxError;
use super::message::check_name;

/// With the timeout below, how long it takes to notice that a consumer is gone. Longer than for a replica: a consumer's
/// handlers may block its runtime for a while, and after a closed stream all messages in flight are sent again.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// See [`KEEP_ALIVE_INTERVAL`].
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(3);

/// The most topics of one consumer.
const MAX_TOPICS: usize = 1000;

/// A service that consumes messages: a name, an address, and topics.
#[derive(Clone, Debug)]
pub struct Consumer {
    pub(super) name: String,
    pub(super) address: String,
    pub(super) topics: BTreeSet<String>,
    pub(super) options: RelayOptions,
    pub(super) connector: Connector,
}

impl Consumer {
    /// A consumer that is reached at `address`, as `http://host:port`. Its name must stay the same: duplicates are
    /// recognised under it. The address may change at every start.
    #[must_use]
    pub fn new(name: impl Into<String>, address: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            address: address.into(),
            topics: BTreeSet::new(),
            options: RelayOptions::default(),
            connector: Connector::tcp(),
        }
    }

    /// Subscribes the consumer to this topic; at most 1000. It gets every message that becomes visible while it is
    /// subscribed, however late. So when you remove a topic, keep its handler until [no message of it is
    /// left](super::OutboxHandle::list), or [drop](super::OutboxHandle::unsubscribe) the rest. A scheduled message, or one of a
    /// branch in doubt, goes to those subscribed when it becomes visible; if there are none, to the last subscribers.
    #[must_use]
    pub fn topic(mut self, topic: impl Into<String>) -> Self {
        self.topics.insert(topic.into());
        self
    }

    /// After this many failed attempts a message becomes a dead letter; 20 by default, at least 1. With the default
    /// [waits](Self::backoff) that takes five to eleven minutes. A rejection does not count as an attempt: the consumer
    /// had no handler or no room, or its store could not do the work at that moment.
    ///
    /// An attempt also counts if the stream ended before the answer, since the message may have killed the consumer's
    /// process. Such attempts make a dead letter only after 20 at least, so that restarts do not.
    #[must_use]
    pub fn max_attempts(mut self, count: u32) -> Self {
        self.options.max_attempts = count.max(1);
        self
    }

    /// What a dead letter does to the later messages of its key: by default they wait for an operator.
    #[must_use]
    pub fn on_dead_letter(mut self, policy: DeadLetterPolicy) -> Self {
        self.options.policy = policy;
        self
    }

    /// The wait after a message's first failed attempt, which doubles with each further one, and the longest wait; 100
    /// ms and 60 s by default, with jitter.
    #[must_use]
    pub fn backoff(mut self, first: Duration, longest: Duration) -> Self {
        self.options.initial_backoff = first;
        self.options.max_backoff = longest.max(first);
        self
    }

    /// A connected consumer that answers nothing for this long gets a new stream; 45 s by default. Should be longer
    /// than the inbox's [handler timeout](crate::inbox::InboxBuilder::handler_timeout).
    #[must_use]
    pub fn response_timeout(mut self, timeout: Duration) -> Self {
        self.options.response_timeout = timeout;
        self
    }

    /// How the consumer is reached; TCP by default.
    #[cfg(feature = "simulation")]
    #[doc(hidden)]
    #[must_use]
    pub fn connector(mut self, connector: Connector) -> Self {
        self.connector = connector;
        self
    }

    pub(super) fn check(&self) -> Result<(), OutboxError> {
        let invalid = |text| Err(OutboxError::Invalid(text));
        if let Err(error) = check_name("consumer", &self.name) {
            return invalid(error.to_string());
        }
        if self.topics.is_empty() {
            return invalid(format!("the consumer `{}` takes no topic", self.name));
        }
        if self.topics.len() > MAX_TOPICS {
            let text = format!("the consumer `{}` takes more than {MAX_TOPICS} topics", self.name);
            return invalid(text);
        }
        for topic in &self.topics {
            if let Err(error) = check_name("topic", topic) {
                return invalid(error.to_string());
            }
        }
        self.endpoint().map(drop)
    }

    pub(super) fn endpoint(&self) -> Result<Endpoint, OutboxError> {
        let endpoint = crate::session::endpoint(&self.address).map_err(|error| {
            OutboxError::Invalid(format!(
                "`{}` is no address of the consumer `{}`: {error}",
                self.address, self.name
            ))
        })?;
        Ok(endpoint
            .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
            .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
            .keep_alive_while_idle(true))
    }
}
