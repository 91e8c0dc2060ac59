//! The destinations of a relay.

use std::sync::Arc;

use futures::future::BoxFuture;
use tracing::Instrument as _;

use super::send_spans::span_of;
use super::{Delivery, SendError};
use crate::error::BoxError;
use crate::risk::Finding;

/// Few enough for a small web service.
pub(crate) const DEFAULT_CONCURRENT_RUNS: usize = 16;

/// A destination for an outbox's messages, such as a broker, an inbox or a webhook. [`sink_fn`] creates one from a
/// closure.
///
/// The relay passes a sink *runs*: consecutive messages of one topic and key, or a single message without a key. Runs
/// of different keys are sent concurrently, and a key's next run starts when the previous one has returned.
///
/// # Contract
/// 1. Report a message as delivered only when the destination has stored or applied it durably. The relay then deletes
///    it.
/// 2. Send a message only after the previous one of its run was delivered, unless the destination itself applies a run
///    in order and stops at the first failure.
/// 3. Expect duplicates, also concurrently from another process, and pass on [`Delivery::id`] so that the destination
///    can detect them.
///
/// A future that exceeds the consumer's [timeout](super::Consumer::timeout) is dropped, and its run is unavailable. A
/// panic rejects the run's first message.
pub trait Sink: Send + Sync + 'static {
    /// Delivers a run, which is never empty.
    ///
    /// # Errors
    /// The error gives the length of the delivered prefix, and the reason why the next message failed.
    fn send(&self, run: Vec<Delivery>) -> impl Future<Output = Result<(), SendError>> + Send;

    /// Checks that the destination is reachable and accepts the topic. Called before the first run, and after a run
    /// that was unavailable or interrupted. The default succeeds.
    ///
    /// # Errors
    /// Nothing is sent until a later call succeeds. The error is logged, and shown by `synod outbox status`.
    fn ready(&self, topic: &str) -> impl Future<Output = Result<(), BoxError>> + Send {
        let _ = topic;
        async { Ok(()) }
    }

    /// Returns the maximum number of concurrent runs per topic. Defaults to 16. A sink that combines runs into batches
    /// should allow 1,024, the most that the relay reads at once. The number may change at any time.
    fn max_concurrent_runs(&self) -> usize {
        DEFAULT_CONCURRENT_RUNS
    }

    /// Returns whether the sink does its work in this process, so that more instances of the service add capacity. They then
    /// divide the keys of a busy topic among themselves. Otherwise one instance at a time sends the topic's messages. Defaults
    /// to false; it is true for an [`Inbox`](crate::inbox::Inbox) and for [`sink_fn`].
    fn is_local(&self) -> bool {
        false
    }

    /// Returns the risks of the Kafka topic to which the built-in sink writes a topic's messages.
    #[doc(hidden)]
    fn inspect(&self, _topic: &str) -> impl Future<Output = Option<KafkaInspection>> + Send {
        async { None }
    }
}

/// The result of [`Sink::inspect`].
#[derive(Debug)]
pub struct KafkaInspection {
    pub(crate) kafka_topic: String,
    pub(crate) findings: Result<Vec<Finding>, BoxError>,
}

/// Creates a [`Sink`] from a closure that delivers one message.
///
/// ```
/// use synod::outbox::{Consumer, sink_fn};
///
/// let sink = sink_fn(async |message| {
///     println!("{}: {:?}", message.id, message.body);
///     Ok(())
/// });
/// let consumer = Consumer::new("console", sink).topic("orders.placed");
/// ```
pub fn sink_fn<F, Fut>(send: F) -> impl Sink
where
    F: Fn(Delivery) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<(), SendError>> + Send,
{
    FnSink(send)
}

struct FnSink<F>(F);

impl<F, Fut> Sink for FnSink<F>
where
    F: Fn(Delivery) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<(), SendError>> + Send,
{
    async fn send(&self, run: Vec<Delivery>) -> Result<(), SendError> {
        for (index, message) in run.into_iter().enumerate() {
            let span = span_of(&message);
            let sent = catch_panic(async { self.0(message).await })
                .instrument(span)
                .await;
            sent.map_err(|error| error.after(index))?;
        }
        Ok(())
    }

    fn is_local(&self) -> bool {
        true
    }
}

/// Converts a panic into a rejection.
pub(super) async fn catch_panic(
    sending: impl Future<Output = Result<(), SendError>>,
) -> Result<(), SendError> {
    let sent = crate::panic::catch(sending).await;
    sent.unwrap_or_else(|panic| Err(SendError::rejected(format!("the sink panicked: {panic}"))))
}

/// The object-safe form of [`Sink`].
pub(super) trait DynSink: Send + Sync {
    fn send(self: Arc<Self>, run: Vec<Delivery>) -> BoxFuture<'static, Result<(), SendError>>;
    fn ready<'a>(&'a self, topic: &'a str) -> BoxFuture<'a, Result<(), BoxError>>;
    fn max_concurrent_runs(&self) -> usize;
    fn inspect<'a>(&'a self, topic: &'a str) -> BoxFuture<'a, Option<KafkaInspection>>;
}

impl<S: Sink> DynSink for S {
    fn send(self: Arc<Self>, run: Vec<Delivery>) -> BoxFuture<'static, Result<(), SendError>> {
        Box::pin(async move { Sink::send(&*self, run).await })
    }

    fn ready<'a>(&'a self, topic: &'a str) -> BoxFuture<'a, Result<(), BoxError>> {
        Box::pin(Sink::ready(self, topic))
    }

    fn max_concurrent_runs(&self) -> usize {
        Sink::max_concurrent_runs(self)
    }

    fn inspect<'a>(&'a self, topic: &'a str) -> BoxFuture<'a, Option<KafkaInspection>> {
        Box::pin(Sink::inspect(self, topic))
    }
}
