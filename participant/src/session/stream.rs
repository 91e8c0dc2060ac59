//! One stream to one replica: opening it, batching requests into messages without timers, reading answers.

use crate::error::text::reason_of;
use futures::Stream;
use prost::Message;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use synod_participant_core::session::{ConnectionId, Input};
use synod_proto::environment::{Connector, host_and_port};
use synod_proto::ids::RequestId;
use synod_proto::limits::{MESSAGE_BYTES_MAX, REPLICA_COUNT_MAX};
use synod_proto::session::{Decision, Outcome, Request, Response};
use synod_proto::v1::coordinator_client::CoordinatorClient;
use synod_proto::v1::session_response::Response as WireResponse;
use synod_proto::wire::{BranchPacker, Malformed};
use synod_proto::{v1, wire};
use tokio::sync::mpsc;
use tonic::transport::Endpoint;

/// How long a TCP and HTTP/2 connection may take to open.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// With the timeout below, how long it takes to notice that the replica of an idle stream is gone. Until then no
/// outcomes come, and branches keep their locks. The timeout is far above the pauses of a live replica.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// See [`KEEP_ALIVE_INTERVAL`].
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_millis(1500);

/// What the other end may send before it is read. A burst of deliveries is many small messages.
const WINDOW_BYTES: u32 = 1 << 20;

/// The most requests in one message, and the size at which a message is full. One request more may still be added below
/// that size, and the sum must stay below the limit.
const BATCH_COUNT_MAX: usize = 512;
/// See [`BATCH_COUNT_MAX`].
const BATCH_BYTES_MAX: usize = MESSAGE_BYTES_MAX / 2;
/// The most bytes that acknowledgements add: each may be of another database, whose id is added too.
const ACKNOWLEDGED_BYTES_MAX: usize = BATCH_COUNT_MAX * (BranchPacker::BRANCH_BYTES + 32);
const _: () = assert!(
    BATCH_BYTES_MAX + synod_proto::limits::COMMAND_BYTES_MAX + ACKNOWLEDGED_BYTES_MAX + 1024
        < MESSAGE_BYTES_MAX
);

/// The endpoint of a replica.
///
/// # Errors
/// The text says what is wrong with the address.
fn replica(address: &str) -> Result<Endpoint, String> {
    Ok(endpoint(address)?
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
        .keep_alive_while_idle(true))
}

/// The endpoint for a long-lived stream. The caller sets its keep-alive.
///
/// # Errors
/// The text says what is wrong with the address.
pub(crate) fn endpoint(address: &str) -> Result<Endpoint, String> {
    let address = format!("http://{}", host_and_port(address)?);
    Ok(Endpoint::from_shared(address)
        .map_err(|error| error.to_string())?
        .connect_timeout(CONNECT_TIMEOUT)
        .tcp_nodelay(true)
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(2 * WINDOW_BYTES))
}

/// Opens the stream and reads it until it ends. The last input is [`Input::Lost`], unless the task is aborted. The
/// stream is closed in good order when the sender of `requests` is dropped.
pub(super) async fn run(
    connector: Connector,
    connection: ConnectionId,
    address: String,
    requests: mpsc::UnboundedReceiver<Request>,
    inputs: mpsc::Sender<Vec<Input>>,
) {
    let reason = match converse(&connector, connection, &address, requests, &inputs).await {
        Ok(()) => "the replica closed the stream".to_owned(),
        Err(reason) => reason,
    };
    let _driver_is_gone = inputs.send(vec![Input::Lost { connection, reason }]).await;
}

async fn converse(
    connector: &Connector,
    connection: ConnectionId,
    address: &str,
    requests: mpsc::UnboundedReceiver<Request>,
    inputs: &mpsc::Sender<Vec<Input>>,
) -> Result<(), String> {
    let channel = connector
        .connect(&replica(address)?)
        .await
        .map_err(|error| reason_of(&error))?;
    if inputs.send(vec![Input::Opened { connection }]).await.is_err() {
        return Ok(());
    }
    // The replica may read the attachment before it answers the call, so the requests are sent from here on.
    let mut client = CoordinatorClient::new(channel).max_decoding_message_size(4 * MESSAGE_BYTES_MAX);
    let mut responses = client
        .session(Batches::new(requests))
        .await
        .map_err(|status| reason_of(&status))?
        .into_inner();
    while let Some(message) = responses.message().await.map_err(|status| reason_of(&status))? {
        if inputs.send(read_all(connection, message)).await.is_err() {
            return Ok(());
        }
    }
    Ok(())
}

fn read_all(connection: ConnectionId, message: v1::SessionResponses) -> Vec<Input> {
    let mut inputs = Vec::with_capacity(message.responses.len());
    for response in message.responses {
        read(connection, response, &mut inputs);
    }
    let received = |response| Input::Received {
        connection,
        response,
        leader: None,
    };
    let committed = |request| Response::Recorded {
        request: RequestId(request),
        decision: Decision::Committed,
    };
    inputs.extend(message.committed.into_iter().map(committed).map(received));
    for packed in &message.delivered {
        match wire::unpack_branches(packed) {
            Ok((resource, branches)) => {
                let deliver = |branch| Response::Deliver {
                    branch,
                    resource,
                    outcome: Outcome::Committed,
                    proof: 0,
                };
                inputs.extend(branches.into_iter().map(deliver).map(received));
            }
            Err(malformed) => warn_unreadable(malformed),
        }
    }
    inputs
}

/// Reads one response, and its addresses: a refusal may name the leader's, and an attachment names all replicas'.
fn read(connection: ConnectionId, wire: v1::SessionResponse, inputs: &mut Vec<Input>) {
    let (mut leader, mut addresses) = (None, Vec::new());
    match &wire.response {
        Some(WireResponse::Refused(v1::Refused {
            refusal: Some(refusal),
            ..
        })) => leader = wire::leader_address(refusal).map(str::to_owned),
        Some(WireResponse::Attached(attached)) => {
            let valid = attached.addresses.iter().take(REPLICA_COUNT_MAX);
            addresses.extend(valid.filter(|address| endpoint(address).is_ok()).cloned());
        }
        _ => {}
    }
    match Response::try_from(wire) {
        Ok(response) => inputs.push(Input::Received {
            connection,
            response,
            leader,
        }),
        Err(malformed) => return warn_unreadable(malformed),
    }
    if !addresses.is_empty() {
        inputs.push(Input::Located(addresses));
    }
}

/// A newer coordinator may send messages that this program does not know. They are repeated or time out.
fn warn_unreadable(malformed: Malformed) {
    tracing::warn!(%malformed, "the coordinator sent something that this version cannot read");
}

/// Puts whatever is queued into one message, whenever the transport has room for one.
struct Batches {
    requests: mpsc::UnboundedReceiver<Request>,
    /// The request that did not fit into the last message.
    held: Option<v1::SessionRequest>,
}

impl Batches {
    const fn new(requests: mpsc::UnboundedReceiver<Request>) -> Self {
        Self { requests, held: None }
    }
}

impl Stream for Batches {
    type Item = v1::SessionRequests;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut batch: Vec<v1::SessionRequest> = self.held.take().into_iter().collect();
        let mut byte_count: usize = batch.iter().map(Message::encoded_len).sum();
        // The coordinator reads these after the other requests, which does not matter: no request depends on them.
        let mut acknowledged = BranchPacker::default();
        let mut acknowledged_count = 0;
        let is_over = loop {
            if batch.len() + acknowledged_count >= BATCH_COUNT_MAX {
                break false;
            }
            match self.requests.poll_recv(context) {
                Poll::Ready(Some(Request::Acknowledge { branch, resource })) => {
                    acknowledged.push(resource, branch);
                    acknowledged_count += 1;
                }
                Poll::Ready(Some(request)) => {
                    let request = v1::SessionRequest::from(request);
                    byte_count += request.encoded_len();
                    if byte_count > BATCH_BYTES_MAX && !batch.is_empty() {
                        self.held = Some(request);
                        break false;
                    }
                    batch.push(request);
                }
                Poll::Ready(None) => break true,
                Poll::Pending => break false,
            }
        };
        match (batch.is_empty() && acknowledged_count == 0, is_over) {
            (false, _) => Poll::Ready(Some(v1::SessionRequests {
                requests: batch,
                acknowledged: acknowledged.finish(),
            })),
            (true, true) => Poll::Ready(None),
            (true, false) => Poll::Pending,
        }
    }
}
