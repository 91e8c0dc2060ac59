//! Consumes a queue into an inbox.

use std::io;
use std::time::Duration;

use futures::StreamExt as _;
use lapin::options::{BasicAckOptions, BasicConsumeOptions, BasicQosOptions};
use lapin::protocol::constants::REPLY_SUCCESS;
use lapin::types::{AMQPValue, FieldTable};
use lapin::{Channel, Connection, Consumer};
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;

use super::connection::{ConnectOptions, is_configuration_error, short_string, with_timeout};
use super::turn::{self, Turn};
use super::wire;
use crate::cloudevents::SourceOptions;
use crate::inbox::{Inbox, InboxError, Intake};
use crate::outbox::check_name;

/// Larger batches share more commits, but a crash counts against the delivery limit of every prefetched message.
const MAX_BATCH_COUNT: u16 = 128;

/// Lets the next batch arrive while one is applied.
const PREFETCH_COUNT: u16 = 2 * MAX_BATCH_COUNT;

/// A message that was delivered this often is parked without running its handler, because it or a neighbor may be
/// crashing the process. A quorum queue drops a message after 20 deliveries by default.
const MAX_DELIVERY_COUNT: i64 = 5;

/// After this many subscriptions in a row have ended without an acknowledgement, the source prefetches one message at a
/// time, until it has passed those that it had prefetched. One of them may be breaking the connection, which counts
/// against the delivery limit of all.
const MAX_FRUITLESS_SUBSCRIPTIONS: u32 = 3;

const RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// A consumer that passes the messages of a queue to an [`Inbox`]. See the [module](super) for its guarantees. Open one
/// in each instance of a service. One of them consumes, and the others stand by.
///
/// It consumes in the background until it is dropped, which returns the unacknowledged messages to the queue. Errors are
/// logged and retried.
#[derive(Debug)]
#[must_use = "dropping a source stops it"]
pub struct RabbitMqSource {
    _task: AbortOnDropHandle<()>,
}

struct QueueConsumer {
    options: ConnectOptions,
    queue: String,
    source_options: SourceOptions,
    intake: Intake,
    turn: Turn,
}

/// A consumer that closes its channel when it is dropped.
///
/// lapin would cancel it first. The queue's next active consumer could then receive later messages before this one's
/// unacknowledged messages are requeued.
struct Subscription {
    channel: Channel,
    consumer: Consumer,
}

/// See [`MAX_FRUITLESS_SUBSCRIPTIONS`].
#[derive(Default)]
struct Progress {
    fruitless_count: u32,
    /// Number of messages that are still to be fetched one at a time.
    single_count: u16,
}

impl RabbitMqSource {
    /// Checks the queue, and starts consuming. If the broker is unreachable, it logs a warning and succeeds, so that a
    /// service can start during an outage.
    ///
    /// # Errors
    /// [`InboxError::Invalid`] if the inbox has no handler with the queue's name, authentication fails, or the queue is
    /// missing or a stream. Also fails if [`Inbox::intake`] does.
    pub async fn open(options: &ConnectOptions, inbox: &Inbox, queue: &str) -> Result<Self, InboxError> {
        Self::open_with(options, inbox, queue, SourceOptions::default()).await
    }

    /// Like [`open`](Self::open), with options for reading the messages.
    ///
    /// # Errors
    /// Same as `open`.
    pub async fn open_with(
        options: &ConnectOptions,
        inbox: &Inbox,
        queue: &str,
        source_options: SourceOptions,
    ) -> Result<Self, InboxError> {
        check_name("queue", queue).map_err(InboxError::Invalid)?;
        source_options.check_handler(inbox, queue)?;
        match with_timeout(async { is_stream(&options.connect().await?, queue).await }).await {
            Ok(false) => {}
            Ok(true) => return Err(InboxError::Invalid(stream_error(queue))),
            Err(error) if is_configuration_error(&error) => {
                return Err(InboxError::Invalid(options.explain(&error)));
            }
            Err(error) => tracing::warn!(queue, error = options.explain(&error), "cannot check the queue"),
        }
        let consumer = QueueConsumer {
            options: options.clone(),
            queue: queue.to_owned(),
            source_options,
            intake: inbox.intake().await?,
            turn: Turn::new(options, inbox, queue),
        };
        let _task = AbortOnDropHandle::new(tokio::spawn(consumer.run()));
        Ok(Self { _task })
    }
}

impl QueueConsumer {
    async fn run(self) {
        let mut progress = Progress::default();
        loop {
            if let Err(error) = self.consume(&mut progress).await {
                let (queue, error) = (&self.queue, self.options.explain(&error));
                tracing::warn!(queue, error, "cannot consume; reconnecting");
            }
            tokio::time::sleep(RECONNECT_DELAY).await;
        }
    }

    /// Waits for its turn, and consumes until the subscription ends.
    async fn consume(&self, progress: &mut Progress) -> lapin::Result<()> {
        if progress.fruitless_count >= MAX_FRUITLESS_SUBSCRIPTIONS {
            progress.single_count = PREFETCH_COUNT;
        }
        let prefetch_count = if progress.single_count > 0 {
            1
        } else {
            PREFETCH_COUNT
        };
        let channel = with_timeout(self.open_channel(prefetch_count)).await?;
        self.turn.wait(&channel).await?;
        tokio::select! {
            ended = self.receive(channel.clone(), progress) => ended,
            error = self.turn.hold(&channel) => Err(error),
        }
    }

    /// Never rejects or requeues a message, which would break the order and count against the delivery limit.
    async fn receive(&self, channel: Channel, progress: &mut Progress) -> lapin::Result<()> {
        let mut subscription = with_timeout(self.subscribe(channel)).await?;
        progress.fruitless_count = progress.fruitless_count.saturating_add(1);
        let fetches_singly = progress.single_count > 0;
        let mut batches = (&mut subscription.consumer).ready_chunks(MAX_BATCH_COUNT.into());
        while let Some(batch) = batches.next().await {
            let batch = batch.into_iter().collect::<lapin::Result<Vec<_>>>()?;
            let last_tag = batch[batch.len() - 1].delivery_tag;
            let is_suspect =
                (batch.iter()).any(|message| wire::delivery_count(message) >= MAX_DELIVERY_COUNT);
            let decode = |message| wire::decode(message, &self.queue, &self.source_options);
            let deliveries = batch.into_iter().map(decode).collect();
            if is_suspect {
                self.intake.park(deliveries).await;
            } else {
                self.intake.accept(deliveries).await;
            }
            with_timeout(
                subscription
                    .channel
                    .basic_ack(last_tag, BasicAckOptions { multiple: true }),
            )
            .await?;
            progress.fruitless_count = 0;
            progress.single_count = progress.single_count.saturating_sub(1);
            if fetches_singly && progress.single_count == 0 {
                // A consumer's prefetch count cannot be changed.
                return Ok(());
            }
        }
        Err(io::Error::other("the broker cancelled the consumer; check whether the queue was deleted").into())
    }

    async fn open_channel(&self, prefetch_count: u16) -> lapin::Result<Channel> {
        let connection = self.options.connect().await?;
        if is_stream(&connection, &self.queue).await? {
            return Err(io::Error::other(stream_error(&self.queue)).into());
        }
        // The connection stays open for as long as its channel.
        let channel = connection.create_channel().await?;
        channel
            .basic_qos(prefetch_count, BasicQosOptions::default())
            .await?;
        Ok(channel)
    }

    async fn subscribe(&self, channel: Channel) -> lapin::Result<Subscription> {
        let (queue, options) = (short_string(&self.queue)?, BasicConsumeOptions::default());
        let consumer = channel
            .basic_consume(queue, "".into(), options, FieldTable::default())
            .await?;
        Ok(Subscription { channel, consumer })
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let (channel, consumer) = (self.channel.clone(), self.consumer.clone());
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn(async move {
                with_timeout(channel.close(REPLY_SUCCESS, "OK".into())).await.ok();
                drop(consumer);
            });
        }
    }
}

/// Fails if the queue is missing. AMQP does not report a queue's type, but only a stream accepts a consumer with an offset.
async fn is_stream(connection: &Connection, queue: &str) -> lapin::Result<bool> {
    let channel = connection.create_channel().await?;
    turn::inspect(&channel, queue).await?;
    channel.basic_qos(1, BasicQosOptions::default()).await?;
    let mut arguments = FieldTable::default();
    arguments.insert("x-stream-offset".into(), AMQPValue::LongString("next".into()));
    let (queue, options) = (short_string(queue)?, BasicConsumeOptions::default());
    match channel.basic_consume(queue, "".into(), options, arguments).await {
        Ok(_) => Ok(true),
        Err(error) if error.to_string().contains("invalid arg 'x-stream-offset'") => Ok(false),
        Err(error) => Err(error),
    }
}

fn stream_error(queue: &str) -> String {
    format!(
        "the queue `{queue}` is a stream, from which a consumer misses what is published while it is down; use a quorum queue"
    )
}
