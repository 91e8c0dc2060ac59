//! What the sink and the source share: adapters for librdkafka's callbacks and blocking calls.

use std::fmt::Display;
use std::ops::Deref;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::time::{Duration, Instant};

use rdkafka::client::Client;
use rdkafka::config::FromClientConfigAndContext;
use rdkafka::consumer::{ConsumerContext, StreamConsumer};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::{ClientConfig, ClientContext};
use synod_proto::limits::MAX_TOPIC_BYTES;
use tokio::runtime::Handle;

use super::credentials::ResolvedConfig;

pub(super) type ConsumerClient = Arc<KafkaClient<StreamConsumer<LastError>>>;

/// The timeout of a request for a topic's metadata or settings.
pub(super) const METADATA_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a shutdown waits for a client. In librdkafka 2.16, closing a consumer with a pending assignment can hang.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Minimum time between two reads of a client's credentials.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);

/// The last error from a client's error callback. An operation that fails for that cause, such as a wrong password,
/// reports only a timeout.
#[derive(Clone, Debug, Default)]
pub(super) struct LastError(Arc<Mutex<Option<String>>>);

impl LastError {
    /// Returns the error's message, followed by its likely cause.
    pub(super) fn explain(&self, error: impl Display) -> String {
        match &*lock(&self.0) {
            Some(cause) => format!("{error}; the client's last error: {cause}"),
            None => error.to_string(),
        }
    }

    pub(super) fn clear(&self) {
        *lock(&self.0) = None;
    }
}

impl ClientContext for LastError {
    fn error(&self, error: KafkaError, reason: &str) {
        // This summary follows each connection's own error.
        if error.rdkafka_error_code() != Some(RDKafkaErrorCode::AllBrokersDown) {
            *lock(&self.0) = Some(reason.to_owned());
        }
    }
}

impl ConsumerContext for LastError {}

/// A client that is closed on a thread of its own, because that waits for its threads and for the brokers.
pub(super) struct KafkaClient<T: Send + 'static> {
    client: Option<T>,
    /// See [`ResolvedConfig::digest`].
    digest: [u8; 32],
    checked_at: Mutex<Instant>,
}

impl<T: FromClientConfigAndContext<LastError> + Send> KafkaClient<T> {
    /// Creates a client, which connects in the background.
    pub(super) fn new(config: &ClientConfig, last_error: &LastError) -> Result<Arc<Self>, String> {
        Self::create(&ResolvedConfig::read(config)?, last_error)
    }

    /// Returns a replacement if the files with the credentials have changed, and are usable.
    pub(super) fn renew(&self, config: &ClientConfig, last_error: &LastError) -> Option<Arc<Self>> {
        let mut checked_at = lock(&self.checked_at);
        if checked_at.elapsed() < RENEWAL_INTERVAL {
            return None;
        }
        *checked_at = Instant::now();
        let created = match ResolvedConfig::read(config) {
            Ok(resolved) if resolved.digest == self.digest => return None,
            read => read.and_then(|resolved| Self::create(&resolved, last_error)),
        };
        match &created {
            Ok(_) => tracing::info!("replacing a Kafka client, because its credentials have changed"),
            Err(error) => tracing::warn!(error, "keeping a Kafka client's previous credentials"),
        }
        created.ok()
    }

    fn create(resolved: &ResolvedConfig, last_error: &LastError) -> Result<Arc<Self>, String> {
        match resolved.config.create_with_context(last_error.clone()) {
            Ok(client) => Ok(Arc::new(Self {
                client: Some(client),
                digest: resolved.digest,
                checked_at: Mutex::new(Instant::now()),
            })),
            // The error's own message includes the value, which may be a secret.
            Err(KafkaError::ClientConfig(_, cause, name, _)) => {
                Err(format!("invalid Kafka setting `{name}`: {cause}"))
            }
            Err(error) => Err(format!("cannot create a Kafka client: {error}")),
        }
    }
}

impl<T: Send> Deref for KafkaClient<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.client.as_ref().expect("held until drop")
    }
}

impl<T: Send> Drop for KafkaClient<T> {
    fn drop(&mut self) {
        let (closed, is_closed) = mpsc::channel();
        let (client, wait) = (self.client.take(), CloseWait(is_closed));
        let close = move || {
            drop(client);
            drop(closed);
        };
        // On failure, the closure is dropped here, with the same effect.
        std::thread::Builder::new().spawn(close).ok();
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn_blocking(move || drop(wait));
        }
    }
}

/// Delays the runtime's shutdown until a client has closed, so that a consumer can commit and leave its group. It waits
/// in `drop`, because a runtime that is already shutting down drops a blocking task instead of running it.
struct CloseWait(mpsc::Receiver<()>);

impl Drop for CloseWait {
    fn drop(&mut self) {
        self.0.recv_timeout(CLOSE_TIMEOUT).ok();
    }
}

/// The reason why a topic cannot be used.
pub(super) enum TopicError {
    /// The topic is missing or forbidden.
    Unusable(String),
    /// The cluster did not respond, or cannot serve the topic yet.
    Unavailable(String),
}

pub(super) struct TopicReplication {
    /// The lowest among the topic's partitions.
    pub(super) replica_count: usize,
    /// The brokers that are running.
    pub(super) broker_count: usize,
}

/// Looks a topic up. Blocks for up to [`METADATA_TIMEOUT`].
pub(super) fn fetch_replica_count<C: ClientContext>(
    client: &Client<C>,
    topic: &str,
) -> Result<TopicReplication, TopicError> {
    let is_legal = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    if !(1..=MAX_TOPIC_BYTES).contains(&topic.len()) || !topic.chars().all(is_legal) {
        return Err(TopicError::Unusable(format!(
            "invalid Kafka topic name {topic:?}; it must be 1 to {MAX_TOPIC_BYTES} ASCII letters, digits, `.`, `_` or `-`"
        )));
    }
    let describe = |error: &dyn Display| format!("cannot look up the Kafka topic `{topic}`: {error}");
    let metadata = client.fetch_metadata(Some(topic), METADATA_TIMEOUT);
    let metadata = metadata.map_err(|error| TopicError::Unavailable(describe(&error)))?;
    let Some(found) = metadata.topics().first() else {
        return Err(TopicError::Unavailable(describe(&"the response is empty")));
    };
    match found.error().map(RDKafkaErrorCode::from) {
        None => {
            let replica_counts = found
                .partitions()
                .iter()
                .map(|partition| partition.replicas().len());
            Ok(TopicReplication {
                replica_count: replica_counts.min().unwrap_or(0),
                broker_count: metadata.brokers().len(),
            })
        }
        Some(RDKafkaErrorCode::UnknownTopicOrPartition) => Err(TopicError::Unusable(format!(
            "the Kafka topic `{topic}` does not exist; create it"
        ))),
        Some(code @ (RDKafkaErrorCode::TopicAuthorizationFailed | RDKafkaErrorCode::InvalidTopic)) => {
            Err(TopicError::Unusable(describe(&code)))
        }
        Some(code) => Err(TopicError::Unavailable(describe(&code))),
    }
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
