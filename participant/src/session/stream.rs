//! The gRPC stream to one replica: connecting, batching requests, and decoding responses.

use crate::error::text::error_message;
use crate::error::{BoxError, is_security_failure};
use futures::Stream;
use prost::Message;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use synod_participant_core::session::{ConnectionId, SessionInput};
use synod_proto::history::MAX_REPORT_BYTES;
use synod_proto::ids::{Gtid, InstanceTag, RequestId};
use synod_proto::limits::{MAX_MESSAGE_BYTES, MAX_REPLICAS};
use synod_proto::net::Connector;
use synod_proto::session::{Decision, Outcome, SessionRequest, SessionResponse};
use synod_proto::v1::coordinator_client::CoordinatorClient;
use synod_proto::v1::session_response::Response as WireResponse;
use synod_proto::wire::{BranchPacker, MalformedMessage};
use synod_proto::{v1, wire};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tonic::transport::Endpoint;

/// Timeout for establishing the connection, including its handshakes.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Together with the timeout below, the time to detect a failed replica on an idle stream. Until then no
/// outcomes arrive and branches keep their locks. The timeout is far longer than the pauses of a healthy
/// replica.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// See [`KEEP_ALIVE_INTERVAL`].
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_millis(1500);

/// HTTP/2 flow control window, sized for a burst of deliveries in many small messages.
const WINDOW_BYTES: u32 = 1 << 20;

/// Longest time that an acknowledgement waits for a request to travel with. Far below the time after which the
/// leader repeats a delivery.
const MAX_ACKNOWLEDGEMENT_DELAY: Duration = Duration::from_millis(5);

/// Limits on the number of requests and the bytes in one message. A message may exceed the byte limit by one
/// request, and must still fit the gRPC message limit.
const MAX_BATCH_REQUESTS: usize = 512;
/// See [`MAX_BATCH_REQUESTS`].
const MAX_BATCH_BYTES: usize = MAX_MESSAGE_BYTES / 2;
/// Maximum size of a message's acknowledgements. In the worst case, each one adds a different resource id.
const MAX_ACKNOWLEDGED_BYTES: usize = MAX_BATCH_REQUESTS * (BranchPacker::BRANCH_BYTES + 32);
const _: () = assert!(
    MAX_BATCH_BYTES
        + synod_proto::limits::MAX_COMMAND_BYTES
        + MAX_REPORT_BYTES
        + MAX_ACKNOWLEDGED_BYTES
        + 1024
        < MAX_MESSAGE_BYTES
);

/// Builds the endpoint of a replica, with the timeouts multiplied by `timeout_factor`.
///
/// # Errors
/// Returns a message describing why the address is invalid.
fn replica(connector: &Connector, address: &str, timeout_factor: u32) -> Result<Endpoint, String> {
    Ok(endpoint(connector, address)?
        .connect_timeout(CONNECT_TIMEOUT * timeout_factor)
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT * timeout_factor)
        .keep_alive_while_idle(true))
}

/// Builds an endpoint for a long-lived stream. The caller configures keep-alives.
///
/// # Errors
/// Returns a message describing why the address is invalid.
pub(crate) fn endpoint(connector: &Connector, address: &str) -> Result<Endpoint, String> {
    let address = format!("http://{}", connector.host_and_port(address)?);
    Ok(Endpoint::from_shared(address)
        .map_err(|error| error.to_string())?
        .connect_timeout(CONNECT_TIMEOUT)
        .tcp_nodelay(true)
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(2 * WINDOW_BYTES))
}

/// Opens the stream and reads it until it ends. The last input is [`SessionInput::Lost`] or
/// [`SessionInput::Denied`], unless the task is aborted. Dropping the sender of `requests` closes the stream
/// gracefully.
pub(super) async fn run(
    connector: Connector,
    connection: ConnectionId,
    address: String,
    timeout_factor: u32,
    requests: mpsc::UnboundedReceiver<SessionRequest>,
    inputs: mpsc::Sender<Vec<SessionInput>>,
) {
    let result = run_stream(
        &connector,
        connection,
        &address,
        timeout_factor,
        requests,
        &inputs,
    )
    .await;
    let error = result
        .err()
        .unwrap_or_else(|| "the replica closed the stream".into());
    let reason = error_message(&*error);
    let last = match is_security_failure(&*error) {
        true => SessionInput::Denied { connection, reason },
        false => SessionInput::Lost { connection, reason },
    };
    let _driver_is_gone = inputs.send(vec![last]).await;
}

async fn run_stream(
    connector: &Connector,
    connection: ConnectionId,
    address: &str,
    timeout_factor: u32,
    requests: mpsc::UnboundedReceiver<SessionRequest>,
    inputs: &mpsc::Sender<Vec<SessionInput>>,
) -> Result<(), BoxError> {
    let channel = connector
        .connect(&replica(connector, address, timeout_factor)?)
        .await?;
    if inputs
        .send(vec![SessionInput::Opened { connection }])
        .await
        .is_err()
    {
        return Ok(());
    }
    // The replica may read the attach request before it sends response headers, so start sending requests
    // now.
    let mut client = CoordinatorClient::new(channel).max_decoding_message_size(4 * MAX_MESSAGE_BYTES);
    let mut responses = client.session(RequestBatcher::new(requests)).await?.into_inner();
    while let Some(message) = responses.message().await? {
        if inputs
            .send(read_all(connector, connection, message))
            .await
            .is_err()
        {
            return Ok(());
        }
    }
    Ok(())
}

fn read_all(
    connector: &Connector,
    connection: ConnectionId,
    message: v1::SessionResponses,
) -> Vec<SessionInput> {
    let mut inputs = Vec::with_capacity(message.responses.len());
    for response in message.responses {
        read(connector, connection, response, &mut inputs);
    }
    let received = |response| SessionInput::Received {
        connection,
        response,
        leader: None,
    };
    let committed = |request| SessionResponse::Recorded {
        request: RequestId(request),
        decision: Decision::Committed,
    };
    inputs.extend(message.committed.into_iter().map(committed).map(received));
    for packed in &message.delivered {
        match wire::unpack_branches(packed) {
            Ok((resource, branches)) => {
                let deliver = |branch| SessionResponse::Deliver {
                    branch,
                    resource,
                    outcome: Outcome::Committed,
                };
                inputs.extend(branches.into_iter().map(deliver).map(received));
            }
            Err(malformed) => warn_unreadable(malformed),
        }
    }
    inputs
}

/// Decodes one response and the addresses in it: a rejection may carry the leader's, and an attach response
/// carries those of all replicas.
fn read(
    connector: &Connector,
    connection: ConnectionId,
    wire: v1::SessionResponse,
    inputs: &mut Vec<SessionInput>,
) {
    let (mut leader, mut addresses) = (None, Vec::new());
    match &wire.response {
        Some(WireResponse::Rejected(v1::Rejected {
            rejection: Some(rejection),
            ..
        })) => leader = wire::leader_address(rejection).map(str::to_owned),
        Some(WireResponse::Attached(attached)) => {
            let valid = attached.addresses.iter().take(MAX_REPLICAS);
            addresses.extend(
                valid
                    .filter(|address| endpoint(connector, address).is_ok())
                    .cloned(),
            );
        }
        _ => {}
    }
    match SessionResponse::try_from(wire) {
        Ok(response) => inputs.push(SessionInput::Received {
            connection,
            response,
            leader,
        }),
        Err(malformed) => return warn_unreadable(malformed),
    }
    if !addresses.is_empty() {
        inputs.push(SessionInput::AddressesUpdated(addresses));
    }
}

/// Logs an undecodable message, which may come from a newer coordinator. Such messages are resent or their
/// requests time out.
fn warn_unreadable(malformed: MalformedMessage) {
    tracing::warn!(%malformed, "cannot decode a message from the coordinator");
}

/// The sending side of a stream. Dropping it closes the stream gracefully.
///
/// A message costs both sides far more CPU than the requests in it, so the acknowledgements of this instance's own
/// transactions wait for its next request. Others are sent at once, because their initiator may be waiting. So are
/// those of a transaction whose delivery this instance may be awaiting at the leader (T16).
pub(super) struct RequestQueue {
    sender: mpsc::UnboundedSender<SessionRequest>,
    instance: InstanceTag,
    /// The latest transaction whose delivery was awaited on this stream.
    awaited_up_to: Option<Gtid>,
    delayed: Vec<SessionRequest>,
    flush_at: Option<Instant>,
}

impl RequestQueue {
    pub(super) fn new(instance: InstanceTag) -> (Self, mpsc::UnboundedReceiver<SessionRequest>) {
        let (sender, receiver) = mpsc::unbounded_channel();
        let queue = Self {
            sender,
            instance,
            awaited_up_to: None,
            delayed: Vec::new(),
            flush_at: None,
        };
        (queue, receiver)
    }

    pub(super) fn send(&mut self, request: SessionRequest) {
        if let SessionRequest::AwaitDelivery { gtid, .. } = request {
            self.awaited_up_to = self.awaited_up_to.max(Some(gtid));
        }
        let may_wait = match &request {
            SessionRequest::Acknowledge { branch, .. } => {
                branch.gtid.initiator() == self.instance && Some(branch.gtid) > self.awaited_up_to
            }
            _ => false,
        };
        self.delayed.push(request);
        if !may_wait {
            self.flush();
        } else if self.flush_at.is_none() {
            self.flush_at = Some(Instant::now() + MAX_ACKNOWLEDGEMENT_DELAY);
        }
    }

    /// Returns the time at which [`flush_if_due`](Self::flush_if_due) must be called.
    pub(super) fn flush_at(&self) -> Option<Instant> {
        self.flush_at
    }

    pub(super) fn flush_if_due(&mut self) {
        if self.flush_at.is_some_and(|at| at <= Instant::now()) {
            self.flush();
        }
    }

    fn flush(&mut self) {
        self.flush_at = None;
        for request in self.delayed.drain(..) {
            // If the stream just closed, its task reports that. Until then the request counts as sent, which is safe.
            let _is_lost = self.sender.send(request);
        }
    }
}

impl Drop for RequestQueue {
    fn drop(&mut self) {
        self.flush();
    }
}

/// A stream that combines all queued requests into one message whenever the transport is ready.
struct RequestBatcher {
    requests: mpsc::UnboundedReceiver<SessionRequest>,
    /// The request that did not fit into the previous message.
    overflow: Option<v1::SessionRequest>,
}

impl RequestBatcher {
    const fn new(requests: mpsc::UnboundedReceiver<SessionRequest>) -> Self {
        Self {
            requests,
            overflow: None,
        }
    }
}

impl Stream for RequestBatcher {
    type Item = v1::SessionRequests;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut batch: Vec<v1::SessionRequest> = self.overflow.take().into_iter().collect();
        let mut byte_count: usize = batch.iter().map(Message::encoded_len).sum();
        // The coordinator processes acknowledgements after the other requests. That is safe, because no
        // request depends on them.
        let mut acknowledged = BranchPacker::default();
        let mut acknowledged_count = 0;
        let is_closed = loop {
            if batch.len() + acknowledged_count >= MAX_BATCH_REQUESTS {
                break false;
            }
            match self.requests.poll_recv(context) {
                Poll::Ready(Some(SessionRequest::Acknowledge { branch, resource })) => {
                    acknowledged.push(resource, branch);
                    acknowledged_count += 1;
                }
                Poll::Ready(Some(request)) => {
                    let request = v1::SessionRequest::from(request);
                    byte_count += request.encoded_len();
                    if byte_count > MAX_BATCH_BYTES && !batch.is_empty() {
                        self.overflow = Some(request);
                        break false;
                    }
                    batch.push(request);
                }
                Poll::Ready(None) => break true,
                Poll::Pending => break false,
            }
        };
        match (batch.is_empty() && acknowledged_count == 0, is_closed) {
            (false, _) => Poll::Ready(Some(v1::SessionRequests {
                requests: batch,
                acknowledged: acknowledged.finish(),
            })),
            (true, true) => Poll::Ready(None),
            (true, false) => Poll::Pending,
        }
    }
}
