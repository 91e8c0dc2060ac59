//! The sink that delivers to an inbox in another process.

use std::error::Error as _;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use synod_proto::limits::{MAX_DELIVERIES_PER_REQUEST, MAX_MESSAGE_BYTES, MAX_TOPIC_BYTES};
use synod_proto::net::Connector;
use synod_proto::v1;
use synod_proto::v1::inbox_client::InboxClient;
use synod_proto::wire::{DeliverRequest, DeliverResponse, RunResult, check_delivery, max_encoded_bytes};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, ConnectError, Status, Streaming};

use crate::error::text::error_message;
use crate::error::{BoxError, caused_by, is_security_failure};
use crate::outbox::{Delivery, OutboxError, SendError, SendErrorKind, Sink, check_name};
#[cfg(feature = "tls")]
use crate::tls::Tls;

/// A silent consumer is detected after this interval plus [`KEEP_ALIVE_TIMEOUT`]. That is longer than for a replica,
/// because handlers may block the consumer's runtime for a while.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(3);

/// After a rejection, a connection of this age is replaced. The next one may lead to a newer version of the consumer.
const MIN_CONNECTION_AGE: Duration = Duration::from_secs(1);

/// The space for runs in a request, which also carries two names.
const MAX_RUN_BYTES: usize = MAX_MESSAGE_BYTES - 2 * (MAX_TOPIC_BYTES + 8);

/// A [`Sink`] that delivers to an [`Inbox`](crate::inbox::Inbox) over gRPC, where each message takes effect exactly
/// once. It connects on first use and reconnects automatically. Concurrent runs share requests.
///
/// ```
/// use synod::grpc::InboxSink;
/// use synod::outbox::Consumer;
///
/// let sink = InboxSink::new("http://billing.internal:9100", "billing")?;
/// let consumer = Consumer::new("billing", sink).topic("orders.placed");
/// # Ok::<(), synod::outbox::OutboxError>(())
/// ```
#[derive(Debug)]
pub struct InboxSink {
    connector: Connector,
    endpoint: Endpoint,
    inbox: String,
    /// Started on first use, because that requires a runtime.
    dispatcher: Mutex<Option<Dispatcher>>,
}

/// The handle of a task that combines runs into requests.
#[derive(Debug)]
struct Dispatcher {
    remote: Arc<RemoteInbox>,
    /// Bounded by the number of concurrent calls of `send`.
    queue: mpsc::UnboundedSender<PendingRun>,
}

#[derive(Debug)]
struct RemoteInbox {
    address: String,
    name: String,
    connector: Connector,
    endpoint: Endpoint,
    /// Created on first use, and again after a denial or a rejection. It has the time of its creation.
    channel: Mutex<Option<(Channel, Instant)>>,
}

/// A run, or a part of one, that fits in a request.
struct PendingRun {
    messages: Vec<Delivery>,
    size: RequestSize,
    reply: oneshot::Sender<Result<(), SendError>>,
}

/// A run of a request in flight.
struct AwaitedRun {
    message_count: usize,
    reply: oneshot::Sender<Result<(), SendError>>,
}

#[derive(Clone, Copy, Default)]
struct RequestSize {
    message_count: usize,
    byte_count: usize,
}

impl InboxSink {
    /// Creates a sink for the inbox named `inbox`, whose [server](crate::inbox::Inbox::server) listens at `address`
    /// (`HOST:PORT` or `http://HOST:PORT`). An inbox with another name at that address receives nothing.
    ///
    /// # Errors
    /// [`OutboxError::Invalid`] if the address or the name is malformed.
    pub fn new(address: impl AsRef<str>, inbox: impl Into<String>) -> Result<Self, OutboxError> {
        Self::with_connector(address.as_ref(), inbox.into(), Connector::tcp())
    }

    /// Like [`new`](Self::new), with mutual TLS. The address may also start with `https://`, and the consumer's
    /// certificate must be valid for its host. While the handshake fails or the inbox denies this sender, the
    /// messages stay pending.
    ///
    /// # Errors
    /// [`OutboxError::Invalid`] if the address or the name is malformed.
    #[cfg(feature = "tls")]
    #[allow(clippy::needless_pass_by_value, reason = "as in `ParticipantBuilder::tls`")]
    pub fn with_tls(
        address: impl AsRef<str>,
        inbox: impl Into<String>,
        tls: Tls,
    ) -> Result<Self, OutboxError> {
        Self::with_connector(address.as_ref(), inbox.into(), tls.connector())
    }

    fn with_connector(address: &str, inbox: String, connector: Connector) -> Result<Self, OutboxError> {
        check_name("inbox", &inbox).map_err(OutboxError::Invalid)?;
        let endpoint = crate::session::endpoint(&connector, address).map_err(|error| {
            OutboxError::Invalid(format!(
                "invalid address `{address}` for the inbox `{inbox}`: {error}"
            ))
        })?;
        let endpoint = endpoint
            .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
            .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
            .keep_alive_while_idle(true);
        Ok(Self {
            connector,
            endpoint,
            inbox,
            dispatcher: Mutex::new(None),
        })
    }

    fn with_dispatcher<T>(&self, action: impl FnOnce(&Dispatcher) -> T) -> T {
        let mut dispatcher = self.dispatcher.lock().unwrap_or_else(PoisonError::into_inner);
        // The task ends with its runtime, which the sink may outlive.
        dispatcher.take_if(|dispatcher| dispatcher.queue.is_closed());
        action(dispatcher.get_or_insert_with(|| {
            let remote = Arc::new(RemoteInbox {
                address: self.endpoint.uri().to_string().trim_end_matches('/').to_owned(),
                name: self.inbox.clone(),
                connector: self.connector.clone(),
                endpoint: self.endpoint.clone(),
                channel: Mutex::default(),
            });
            let (queue, runs) = mpsc::unbounded_channel();
            tokio::spawn(dispatch(remote.clone(), runs));
            Dispatcher { remote, queue }
        }))
    }
}

impl Sink for InboxSink {
    async fn send(&self, mut run: Vec<Delivery>) -> Result<(), SendError> {
        let mut delivered_count = 0;
        while !run.is_empty() {
            let size = first_part(&run).map_err(|error| error.after(delivered_count))?;
            let rest = run.split_off(size.message_count);
            let messages = std::mem::replace(&mut run, rest);
            let (reply, result) = oneshot::channel();
            self.with_dispatcher(|dispatcher| {
                drop(dispatcher.queue.send(PendingRun {
                    messages,
                    size,
                    reply,
                }));
            });
            let result = result.await;
            let result =
                result.unwrap_or_else(|_| Err(SendError::unavailable("the runtime is shutting down")));
            result.map_err(|error| error.after(delivered_count))?;
            delivered_count += size.message_count;
        }
        Ok(())
    }

    async fn ready(&self, topic: &str) -> Result<(), BoxError> {
        let remote = self.with_dispatcher(|dispatcher| dispatcher.remote.clone());
        let mut responses = remote.call(topic.to_owned(), Vec::new()).await?;
        responses
            .message()
            .await
            .map_err(|status| remote.interrupted(&status))?;
        Ok(())
    }

    fn max_concurrent_runs(&self) -> usize {
        MAX_DELIVERIES_PER_REQUEST
    }
}

/// Measures the longest prefix of a run that is valid and fits in a request. Fails if the first message is invalid.
fn first_part(run: &[Delivery]) -> Result<RequestSize, SendError> {
    let mut size = RequestSize::default();
    for message in run {
        if let Err(malformed) = check_delivery(message) {
            if size.message_count > 0 {
                break;
            }
            return Err(SendError::permanent(format!(
                "an inbox cannot accept the message: {malformed}"
            )));
        }
        let added = RequestSize {
            message_count: 1,
            byte_count: max_encoded_bytes(message),
        };
        match size.checked_add(added) {
            Some(sum) => size = sum,
            None if size.message_count > 0 => break,
            None => return Err(SendError::permanent("the message exceeds the size of a request")),
        }
    }
    Ok(size)
}

impl RequestSize {
    /// Returns the sum, unless it exceeds the limits of a request.
    fn checked_add(self, other: Self) -> Option<Self> {
        let sum = Self {
            message_count: self.message_count + other.message_count,
            byte_count: self.byte_count + other.byte_count,
        };
        (sum.message_count <= MAX_DELIVERIES_PER_REQUEST && sum.byte_count <= MAX_RUN_BYTES).then_some(sum)
    }
}

impl PendingRun {
    fn topic(&self) -> &str {
        &self.messages[0].topic
    }
}

/// Starts requests for the queued runs, until the sink is dropped.
async fn dispatch(remote: Arc<RemoteInbox>, mut queue: mpsc::UnboundedReceiver<PendingRun>) {
    while let Some(first) = queue.recv().await {
        let mut runs = vec![first];
        // The relay starts all runs of a read at once, so yielding collects them without a timer.
        while runs.len() < MAX_DELIVERIES_PER_REQUEST {
            tokio::task::yield_now().await;
            if queue.is_empty() {
                break;
            }
            queue.recv_many(&mut runs, MAX_DELIVERIES_PER_REQUEST).await;
        }
        runs.sort_by(|a, b| a.topic().cmp(b.topic()));
        let mut runs = runs.into_iter().peekable();
        while let Some(first) = runs.next() {
            let mut size = first.size;
            let mut request = vec![first];
            while let Some(next) = runs.peek()
                && next.topic() == request[0].topic()
                && let Some(sum) = size.checked_add(next.size)
            {
                size = sum;
                request.extend(runs.next());
            }
            tokio::spawn(remote.clone().deliver(request));
        }
    }
}

impl RemoteInbox {
    /// Sends runs of one topic in one request, and replies to each.
    async fn deliver(self: Arc<Self>, runs: Vec<PendingRun>) {
        let topic = runs[0].topic().to_owned();
        let split = |PendingRun { messages, reply, .. }| {
            let message_count = messages.len();
            (messages, Some(AwaitedRun { message_count, reply }))
        };
        let (runs, mut awaited): (Vec<_>, Vec<_>) = runs.into_iter().map(split).unzip();
        if let Err(error) = self.exchange(topic, runs, &mut awaited).await {
            for run in awaited.into_iter().flatten() {
                let _ = run.reply.send(Err(error.clone()));
            }
        }
    }

    /// Takes each run out of `awaited` when its result arrives. An error applies to the remaining ones. The request is
    /// cancelled if all their callers have gone.
    async fn exchange(
        &self,
        topic: String,
        runs: Vec<Vec<Delivery>>,
        awaited: &mut [Option<AwaitedRun>],
    ) -> Result<(), SendError> {
        let mut responses = tokio::select! {
            biased;
            () = abandoned(awaited) => return Ok(()),
            responses = self.call(topic, runs) => responses?,
        };
        loop {
            // After the last result, the stream is read to its end. Dropping it earlier would reset it.
            let is_complete = awaited.iter().all(Option::is_none);
            let response = tokio::select! {
                biased;
                response = responses.message() => response.map_err(|status| self.interrupted(&status))?,
                () = abandoned(awaited), if !is_complete => return Ok(()),
            };
            let Some(response) = response else {
                if is_complete {
                    return Ok(());
                }
                return Err(self.interrupted(&Status::unknown("the response ended before the last result")));
            };
            let response =
                DeliverResponse::try_from(response).map_err(|error| self.invalid_response(error))?;
            for RunResult { index, result } in response.results {
                let is_possible = |run: &mut AwaitedRun| match &result {
                    Ok(()) => true,
                    Err(error) => error.delivered_count < run.message_count,
                };
                let run = awaited.get_mut(index).and_then(|run| run.take_if(is_possible));
                let run = run.ok_or_else(|| self.invalid_response("a result does not match the request"))?;
                if result
                    .as_ref()
                    .is_err_and(|error| error.kind == SendErrorKind::Rejected)
                {
                    self.channel()
                        .take_if(|(_, created_at)| created_at.elapsed() >= MIN_CONNECTION_AGE);
                }
                let _ = run.reply.send(result);
            }
        }
    }

    async fn call(
        &self,
        topic: String,
        runs: Vec<Vec<Delivery>>,
    ) -> Result<Streaming<v1::DeliverResponse>, SendError> {
        let inbox = self.name.clone();
        let request = v1::DeliverRequest::from(DeliverRequest { inbox, topic, runs });
        let connect = || (self.connector.connect_lazy(&self.endpoint), Instant::now());
        let (channel, _) = self.channel().get_or_insert_with(connect).clone();
        let status = match InboxClient::new(channel).deliver(request).await {
            Ok(response) => return Ok(response.into_inner()),
            Err(status) => status,
        };
        if is_security_failure(&status) {
            // A connection keeps its certificate, which may have been replaced since.
            *self.channel() = None;
        } else if status.source().is_some() && caused_by::<ConnectError>(&status).is_none() {
            // A status that the server sent has no source.
            return Err(self.interrupted(&status));
        }
        let address = &self.address;
        Err(SendError::unavailable(match status.code() {
            Code::Unimplemented => format!("no inbox service at {address}; check the consumer's address"),
            _ => format!("{address}: {}", error_message(&status)),
        }))
    }

    fn channel(&self) -> MutexGuard<'_, Option<(Channel, Instant)>> {
        self.channel.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn interrupted(&self, status: &Status) -> SendError {
        let reason = format!(
            "{}: the request was interrupted: {}",
            self.address,
            error_message(status)
        );
        SendError::new(SendErrorKind::Interrupted, reason)
    }

    fn invalid_response(&self, cause: impl std::fmt::Display) -> SendError {
        SendError::unavailable(format!("{}: invalid response: {cause}", self.address))
    }
}

/// Completes when no caller waits for any of the runs.
async fn abandoned(runs: &mut [Option<AwaitedRun>]) {
    for run in runs.iter_mut().flatten() {
        run.reply.closed().await;
    }
}
