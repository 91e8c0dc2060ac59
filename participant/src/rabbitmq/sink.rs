//! Publishes an outbox's messages to an exchange.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::future::join_all;
use lapin::options::{BasicPublishOptions, ConfirmSelectOptions, ExchangeDeclareOptions};
use lapin::types::FieldTable;
use lapin::{Channel, Confirmation, Connection, ExchangeKind};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

use super::connection::{ConnectOptions, is_message_error, short_string, with_timeout};
use super::wire;
use crate::error::BoxError;
use crate::outbox::{Delivery, SendError, Sink};

/// The most runs that a relay starts at once. Each has one message in flight.
const MAX_BATCH_COUNT: usize = 1024;

/// Below a consumer's default timeout, which would discard the progress of a long run.
const RUN_TIMEOUT: Duration = Duration::from_secs(35);

/// A [`Sink`] that publishes each message to an exchange, with its topic as the routing key. See the [module](super) for
/// its guarantees.
///
/// While the broker is unreachable, rejects the credentials, lacks the exchange or has a full queue, messages wait in
/// the outbox and `synod outbox status` shows the cause. A message that is unroutable, or that the broker rejects, such
/// as one above `max_message_size`, uses up its attempts and becomes a dead letter.
pub struct RabbitMqSink {
    exchange: Arc<Exchange>,
    /// The inputs of each topic's [`Publisher`].
    publishers: Mutex<BTreeMap<String, mpsc::Sender<Request>>>,
}

/// An exchange, and the connection that all topics share.
struct Exchange {
    name: String,
    options: ConnectOptions,
    connection: tokio::sync::Mutex<Option<Arc<Connection>>>,
}

/// A task that publishes the messages of one topic on its own channel, one batch at a time.
///
/// lapin attaches a returned message to whichever confirmation completes next, which may be another message's (see
/// `findings`). No confirmation is therefore trusted until its whole batch is confirmed, and all returns are known.
struct Publisher {
    exchange: Arc<Exchange>,
    channel: Option<Channel>,
}

struct Request {
    message: Delivery,
    reply: oneshot::Sender<Result<(), SendError>>,
}

impl RabbitMqSink {
    /// Creates a sink, which connects on first use. `""` is the default exchange, which routes a message to the queue
    /// that is named after its topic.
    #[must_use]
    pub fn new(options: &ConnectOptions, exchange: &str) -> Self {
        Self {
            exchange: Arc::new(Exchange {
                name: exchange.to_owned(),
                options: options.clone(),
                connection: tokio::sync::Mutex::default(),
            }),
            publishers: Mutex::default(),
        }
    }

    async fn publish(&self, message: Delivery) -> Result<(), SendError> {
        let publisher = self.publisher(&message.topic);
        let (reply, result) = oneshot::channel();
        // A failure drops `reply`.
        publisher.send(Request { message, reply }).await.ok();
        (result.await).unwrap_or_else(|_| Err(SendError::unavailable("the RabbitMQ publisher has stopped")))
    }

    fn publisher(&self, topic: &str) -> mpsc::Sender<Request> {
        let mut publishers = self.publishers.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(sender) = publishers.get(topic).filter(|sender| !sender.is_closed()) {
            return sender.clone();
        }
        let (sender, requests) = mpsc::channel(MAX_BATCH_COUNT);
        let publisher = Publisher {
            exchange: self.exchange.clone(),
            channel: None,
        };
        tokio::spawn(publisher.run(requests));
        publishers.insert(topic.to_owned(), sender.clone());
        sender
    }
}

impl Sink for RabbitMqSink {
    async fn send(&self, run: Vec<Delivery>) -> Result<(), SendError> {
        let deadline = Instant::now() + RUN_TIMEOUT;
        // One at a time, because a queue can accept the later messages of a key after it has rejected one.
        for (index, message) in run.into_iter().enumerate() {
            let sent = timeout_at(deadline, self.publish(message))
                .await
                .unwrap_or_else(|_| {
                    let reason =
                        format!("RabbitMQ did not confirm all messages of the key within {RUN_TIMEOUT:?}");
                    Err(SendError::unavailable(reason))
                });
            sent.map_err(|error| error.after(index))?;
        }
        Ok(())
    }

    async fn ready(&self, _topic: &str) -> Result<(), BoxError> {
        let checked = with_timeout(self.exchange.check()).await;
        Ok(checked.map_err(|error| self.exchange.options.explain(&error))?)
    }

    fn max_concurrent_runs(&self) -> usize {
        MAX_BATCH_COUNT
    }
}

impl fmt::Debug for RabbitMqSink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RabbitMqSink")
            .field("options", &self.exchange.options)
            .field("exchange", &self.exchange.name)
            .finish_non_exhaustive()
    }
}

impl Exchange {
    /// Checks that the exchange exists.
    async fn check(&self) -> lapin::Result<()> {
        let channel = self.open_channel().await?;
        if self.name.is_empty() {
            return Ok(());
        }
        let passive = ExchangeDeclareOptions {
            passive: true,
            ..ExchangeDeclareOptions::default()
        };
        // A passive declaration ignores the kind.
        let (name, kind) = (short_string(&self.name)?, ExchangeKind::Direct);
        (channel.exchange_declare(name, kind, passive, FieldTable::default())).await
    }

    async fn open_channel(&self) -> lapin::Result<Channel> {
        let connection = {
            let mut current = self.connection.lock().await;
            match &*current {
                Some(connection) if connection.status().connected() => connection.clone(),
                _ => current.insert(Arc::new(self.options.connect().await?)).clone(),
            }
        };
        if connection.status().blocked() {
            return Err(
                io::Error::other("the broker blocks publishers; check its memory and disk alarms").into(),
            );
        }
        connection.create_channel().await
    }
}

impl Publisher {
    /// Runs until the sink is dropped.
    async fn run(mut self, mut requests: mpsc::Receiver<Request>) {
        let mut batch = Vec::new();
        while requests.recv_many(&mut batch, MAX_BATCH_COUNT).await > 0 {
            batch.retain(|request| !request.reply.is_closed());
            let messages: Vec<_> = batch.iter().map(|request| &request.message).collect();
            match self.publish(&messages).await {
                Ok(results) => {
                    for (request, result) in batch.drain(..).zip(results) {
                        request.reply.send(result).ok();
                    }
                }
                Err(error) if is_message_error(&error) => {
                    self.publish_singly(std::mem::take(&mut batch)).await;
                }
                Err(error) => self.fail(batch.drain(..), &error),
            }
        }
    }

    /// Finds the messages that cause a channel error.
    async fn publish_singly(&mut self, batch: Vec<Request>) {
        let mut requests = batch.into_iter();
        while let Some(request) = requests.next() {
            let result = match self.publish(&[&request.message]).await {
                Ok(mut results) => results.remove(0),
                Err(error) if is_message_error(&error) => {
                    Err(SendError::rejected(self.exchange.options.explain(&error)))
                }
                Err(error) => return self.fail(std::iter::once(request).chain(requests), &error),
            };
            request.reply.send(result).ok();
        }
    }

    fn fail(&self, requests: impl Iterator<Item = Request>, error: &lapin::Error) {
        let error = SendError::unavailable(self.exchange.options.explain(error));
        for request in requests {
            request.reply.send(Err(error.clone())).ok();
        }
    }

    /// Returns the result of each message. After an error, any of them may have been stored.
    async fn publish(&mut self, messages: &[&Delivery]) -> lapin::Result<Vec<Result<(), SendError>>> {
        let confirmations = with_timeout(self.confirm(messages)).await?;
        let acks: Vec<_> = confirmations.iter().map(Confirmation::is_ack).collect();
        let returns: BTreeMap<_, _> = confirmations
            .into_iter()
            .filter_map(Confirmation::take_message)
            .filter_map(|returned| {
                Some((
                    returned.delivery.properties.message_id().clone()?,
                    returned.reply_text,
                ))
            })
            .collect();
        let exchange = &self.exchange.name;
        let results = messages.iter().zip(acks).map(|(Delivery { id, topic, .. }, is_ack)| {
            match returns.get(id.as_str()) {
                None if is_ack => Ok(()),
                None => Err(SendError::unavailable(format!(
                    "RabbitMQ did not accept the message (basic.nack); check whether a queue that receives `{topic}` from \
                     the exchange `{exchange}` is full or unavailable"
                ))),
                Some(cause) => Err(SendError::rejected(format!(
                    "the message is unroutable ({cause}); bind a queue to the exchange `{exchange}` for the routing key \
                     `{topic}`"
                ))),
            }
        });
        Ok(results.collect())
    }

    /// Publishes the messages, and waits for all their confirmations. The channel is reused only after a success, so
    /// that no late return can reach another batch.
    async fn confirm(&mut self, messages: &[&Delivery]) -> lapin::Result<Vec<Confirmation>> {
        let channel = match self.channel.take() {
            Some(channel) if channel.status().connected() => channel,
            _ => {
                let channel = self.exchange.open_channel().await?;
                channel.confirm_select(ConfirmSelectOptions::default()).await?;
                channel
            }
        };
        let mandatory = BasicPublishOptions {
            mandatory: true,
            immediate: false,
        };
        let (exchange, open_channel) = (&self.exchange.name, &channel);
        let confirming = messages.iter().map(|&message| async move {
            let (exchange, routing_key) = (short_string(exchange)?, short_string(&message.topic)?);
            let properties = wire::encode(message)?;
            let published =
                open_channel.basic_publish(exchange, routing_key, mandatory, &message.body, properties);
            published.await?.await
        });
        let results = join_all(confirming).await;
        // Messages that were published after the broker closed the channel report only the channel's state.
        let errors = results.iter().filter_map(|result| result.as_ref().err());
        if let Some(error) = errors.min_by_key(|error| !error.is_amqp_error()) {
            return Err(error.clone());
        }
        self.channel = Some(channel);
        results.into_iter().collect()
    }
}
