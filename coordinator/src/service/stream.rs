//! A session stream: the task that reads the client's messages, and the outgoing stream of responses.

use crate::peer_transport::PeerRegistry;
use crate::sessions::{
    MAX_PENDING_REQUESTS, RequestAdmission, ResponseReceiver, ResponseSender, SessionEvent, shutting_down,
};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use synod_proto::auth::Principal;
use synod_proto::ids::{RequestId, SessionId};
use synod_proto::locks::LockServiceResponse;
use synod_proto::session::{Rejection, SessionRequest, SessionResponse};
use synod_proto::{v1, wire};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio_stream::Stream;
use tonic::{Status, Streaming};

/// Maximum number of responses per message. Deliveries and decisions take tens of bytes. A lock response may
/// take half a megabyte, so it ends its message. A message thus stays far below the 4 MiB that gRPC clients
/// accept.
const MAX_BATCHES: usize = 1_024;

/// Reads the client's messages until the client, this replica or the driver closes the session.
pub(super) async fn read(
    session: SessionId,
    principal: Principal,
    mut messages: Streaming<v1::SessionRequests>,
    events: mpsc::Sender<SessionEvent>,
    sender: ResponseSender,
    _permit: OwnedSemaphorePermit,
) {
    loop {
        let message = tokio::select! {
            message = messages.message() => message,
            () = sender.closed() => break,
        };
        let batch = match message {
            Ok(Some(batch)) => batch,
            Ok(None) => break,
            Err(status) => {
                // An oversized or undecodable message returns tonic's status to the client. If the connection
                // failed, the status goes unread.
                sender.close(status);
                break;
            }
        };
        let mut requests = Vec::with_capacity(batch.requests.len());
        for wire in batch.requests {
            match admit(wire, &sender) {
                Ok(Some(request)) => requests.push(request),
                Ok(None) => {}
                Err(status) => sender.close(status),
            }
        }
        for packed in &batch.acknowledged {
            match wire::unpack_branches(packed) {
                Ok((resource, branches)) => {
                    let acknowledge = |branch| SessionRequest::Acknowledge { branch, resource };
                    requests.extend(branches.into_iter().map(acknowledge));
                }
                Err(malformed) => sender.close(Status::invalid_argument(malformed.to_string())),
            }
        }
        // Backpressure: block while the driver is behind, so that flow control blocks the client.
        if !requests.is_empty()
            && events
                .send(SessionEvent::Requests(session, principal.clone(), requests))
                .await
                .is_err()
        {
            sender.close(shutting_down());
            return;
        }
    }
    let _ = events.send(SessionEvent::Closed(session)).await;
}

/// Decodes one request and counts it against the session's limit. A malformed or excess request is rejected
/// under its request id. A malformed request without an id closes the session, since its sender cannot be
/// notified otherwise.
fn admit(wire: v1::SessionRequest, sender: &ResponseSender) -> Result<Option<SessionRequest>, Status> {
    let number = wire::request_id(&wire);
    let request = match SessionRequest::try_from(wire) {
        Ok(request) => request,
        Err(malformed) => {
            let Some(number) = number else {
                return Err(Status::invalid_argument(malformed.to_string()));
            };
            reject(sender, number, malformed.into());
            return Ok(None);
        }
    };
    match number {
        Some(number) if sender.admit() == RequestAdmission::Full => {
            let what = format!("{MAX_PENDING_REQUESTS} requests of this session are awaiting a response");
            reject(sender, number, Rejection::Overloaded { what });
            Ok(None)
        }
        _ => Ok(Some(request)),
    }
}

fn reject(sender: &ResponseSender, request: RequestId, rejection: Rejection) {
    sender.reject(SessionResponse::Rejected { request, rejection });
}

/// A session's outgoing stream. Queued responses are batched into one message, without timers.
#[derive(Debug)]
pub(crate) struct ResponseStream {
    responses: ResponseReceiver,
    buffer: Vec<SessionResponse>,
    addresses: PeerRegistry,
}

impl ResponseStream {
    pub(super) fn new(responses: ResponseReceiver, addresses: PeerRegistry) -> Self {
        Self {
            responses,
            buffer: Vec::new(),
            addresses,
        }
    }
}

impl Stream for ResponseStream {
    type Item = Result<v1::SessionResponses, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        if this.buffer.is_empty() {
            this.buffer = ready!(this.responses.poll_many(cx, MAX_BATCHES));
            if this.buffer.is_empty() {
                return Poll::Ready(this.responses.close_reason().map(Err));
            }
        }
        // The client processes a message's fields in a fixed order. A watermark lets a database delete its
        // commit markers, so it must not overtake a delivery that may need one.
        let mut count = 0;
        for response in &this.buffer {
            if count > 0 && matches!(response, SessionResponse::Watermark { .. }) {
                break;
            }
            count += 1;
            if matches!(response, SessionResponse::Watermark { .. }) || may_be_large(response) {
                break;
            }
        }
        let addresses = &this.addresses;
        let responses = this.buffer.drain(..count);
        let message = wire::responses(responses, |replica| addresses.address(replica));
        Poll::Ready(Some(Ok(message)))
    }
}

/// Returns whether the response may contain values or lists.
fn may_be_large(response: &SessionResponse) -> bool {
    let SessionResponse::Locks { body, .. } = response else {
        return false;
    };
    !matches!(
        body,
        LockServiceResponse::Done
            | LockServiceResponse::Renewed { .. }
            | LockServiceResponse::Acquired(_)
            | LockServiceResponse::Busy
            | LockServiceResponse::LeaseEnded
            | LockServiceResponse::Put(_)
            | LockServiceResponse::Compacted { .. }
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sessions::{SessionRegistry, response_queue};
    use synod_coordinator_core::effects::OutgoingResponse;
    use synod_proto::ids::{ClusterId, ReplicaId, ResourceId, UnixMillis};
    use tokio_stream::StreamExt as _;

    fn stream() -> (SessionRegistry, ResponseStream) {
        let (sender, responses) = response_queue();
        let mut sessions = SessionRegistry::default();
        sessions.open(SessionId(1), sender);
        let addresses = PeerRegistry::new(&[(ReplicaId(2), "b:7401".to_owned())].into());
        (sessions, ResponseStream::new(responses, addresses))
    }

    fn numbers(message: Option<Result<v1::SessionResponses, Status>>) -> Vec<String> {
        let responses = message.expect("a message").expect("no error status").responses;
        responses
            .into_iter()
            .map(|response| format!("{:?}", response.response.expect("a response")))
            .collect()
    }

    /// Queued responses are batched, a watermark overtakes none of them, and the stream ends with the close
    /// reason.
    #[tokio::test]
    async fn responses_are_batched_and_watermarks_stay_in_order() {
        let (mut sessions, mut stream) = stream();
        let session = SessionId(1);
        let attached = |request| SessionResponse::Attached {
            request: RequestId(request),
            cluster_id: ClusterId([1; 16]),
            restore_count: 0,
            lost_up_to: None,
            witnesses: Vec::new(),
        };
        let watermark = SessionResponse::Watermark {
            resource: ResourceId([2; 16]),
            up_to: UnixMillis(3),
            unfinished: Vec::new(),
        };
        for response in [attached(1), attached(2), watermark, attached(4)] {
            sessions.send(OutgoingResponse { session, response });
        }
        sessions.flush();
        assert_eq!(numbers(stream.next().await).len(), 2);
        let next = numbers(stream.next().await);
        assert!(next.len() == 1 && next[0].starts_with("Watermark"), "{next:?}");
        assert_eq!(numbers(stream.next().await).len(), 1);
        // Each of these may take half a megabyte.
        for request in [5, 6].map(RequestId) {
            let body = LockServiceResponse::Value(None);
            let response = SessionResponse::Locks { request, body };
            sessions.send(OutgoingResponse { session, response });
        }
        sessions.flush();
        assert_eq!(numbers(stream.next().await).len(), 1);
        assert_eq!(numbers(stream.next().await).len(), 1);
        let leader = Rejection::NotLeader {
            leader: Some(ReplicaId(2)),
        };
        sessions.send(OutgoingResponse {
            session,
            response: SessionResponse::Rejected {
                request: RequestId(5),
                rejection: leader,
            },
        });
        sessions.flush();
        let rejected = numbers(stream.next().await);
        assert!(rejected[0].contains("address: \"b:7401\""), "{rejected:?}");
        sessions.close_all(&shutting_down());
        let end = stream.next().await.expect("the reason").expect_err("a status");
        assert_eq!(end.code(), tonic::Code::Unavailable);
    }
}
