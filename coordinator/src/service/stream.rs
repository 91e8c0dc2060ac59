//! One session: a task that reads the client's messages, and the stream that the connection pulls responses from.

use crate::peer_transport::Linked;
use crate::sessions::{
    Admitted, ResponseSender, Responses, SessionEvent, UNANSWERED_COUNT_MAX, shutting_down,
};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use synod_proto::ids::{RequestId, SessionId};
use synod_proto::locks::Answer;
use synod_proto::session::{Refusal, Request, Response};
use synod_proto::{v1, wire};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio_stream::Stream;
use tonic::{Status, Streaming};

/// The most responses in one message. Deliveries and decisions are tens of bytes. An answer about locks may have half a
/// megabyte, so it ends its message. A message thus stays far below the 4 MiB that gRPC clients take.
const BATCH_COUNT_MAX: usize = 1_024;

/// Reads the client's messages, until the client, this replica or the driver ends the session.
pub(super) async fn read(
    session: SessionId,
    mut messages: Streaming<v1::SessionRequests>,
    events: mpsc::Sender<SessionEvent>,
    sender: ResponseSender,
    _place: OwnedSemaphorePermit,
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
                // The message is too large or no protobuf, and the client gets tonic's status. Or the connection broke,
                // and nobody reads it.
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
                    let acknowledge = |branch| Request::Acknowledge { branch, resource };
                    requests.extend(branches.into_iter().map(acknowledge));
                }
                Err(malformed) => sender.close(Status::invalid_argument(malformed.to_string())),
            }
        }
        // Waits while the driver is behind. By flow control, the client then waits too.
        if !requests.is_empty()
            && events
                .send(SessionEvent::Requests(session, requests))
                .await
                .is_err()
        {
            sender.close(shutting_down());
            return;
        }
    }
    let _ = events.send(SessionEvent::Closed(session)).await;
}

/// Reads one request and counts it. A request that is malformed, or one too many, is refused under its number. A
/// malformed request without a number ends the session: nothing else would tell its sender.
fn admit(wire: v1::SessionRequest, sender: &ResponseSender) -> Result<Option<Request>, Status> {
    let number = wire::request_number(&wire);
    let request = match Request::try_from(wire) {
        Ok(request) => request,
        Err(malformed) => {
            let Some(number) = number else {
                return Err(Status::invalid_argument(malformed.to_string()));
            };
            refuse(sender, number, malformed.into());
            return Ok(None);
        }
    };
    match number {
        Some(number) if sender.admit() == Admitted::Full => {
            let what = format!("{UNANSWERED_COUNT_MAX} requests of this session wait for an answer");
            refuse(sender, number, Refusal::Overloaded { what });
            Ok(None)
        }
        _ => Ok(Some(request)),
    }
}

fn refuse(sender: &ResponseSender, request: RequestId, refusal: Refusal) {
    sender.refuse(Response::Refused { request, refusal });
}

/// The session's responses. All that are queued leave as one message, without timers.
#[derive(Debug)]
pub(crate) struct ResponseStream {
    responses: Responses,
    buffer: Vec<Response>,
    addresses: Linked,
}

impl ResponseStream {
    pub(super) fn new(responses: Responses, addresses: Linked) -> Self {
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
            this.buffer = ready!(this.responses.poll_many(cx, BATCH_COUNT_MAX));
            if this.buffer.is_empty() {
                return Poll::Ready(this.responses.closing().map(Err));
            }
        }
        // The client reads the parts of a message in a fixed order. A watermark lets a database delete its proofs, so
        // it must not overtake a delivery that may need one.
        let mut count = 0;
        for response in &this.buffer {
            if count > 0 && matches!(response, Response::Watermark { .. }) {
                break;
            }
            count += 1;
            if matches!(response, Response::Watermark { .. }) || is_long(response) {
                break;
            }
        }
        let addresses = &this.addresses;
        let responses = this.buffer.drain(..count);
        let message = wire::responses(responses, |replica| addresses.address(replica));
        Poll::Ready(Some(Ok(message)))
    }
}

/// Whether the response may hold values, or lists.
fn is_long(response: &Response) -> bool {
    let Response::Locks { answer, .. } = response else {
        return false;
    };
    !matches!(
        answer,
        Answer::Done
            | Answer::Kept { .. }
            | Answer::Held(_)
            | Answer::Busy
            | Answer::LeaseOver
            | Answer::Put(_)
            | Answer::Forgotten { .. }
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sessions::{Sessions, response_queue};
    use synod_coordinator_core::effects::Told;
    use synod_proto::ids::{Lineage, ReplicaId, ResourceId, UnixMillis};
    use tokio_stream::StreamExt as _;

    fn stream() -> (Sessions, ResponseStream) {
        let (sender, responses) = response_queue();
        let mut sessions = Sessions::default();
        sessions.open(SessionId(1), sender);
        let addresses = Linked::new(&[(ReplicaId(2), "b:7401".to_owned())].into());
        (sessions, ResponseStream::new(responses, addresses))
    }

    fn numbers(message: Option<Result<v1::SessionResponses, Status>>) -> Vec<String> {
        let responses = message.expect("a message").expect("no status").responses;
        responses
            .into_iter()
            .map(|response| format!("{:?}", response.response.expect("a response")))
            .collect()
    }

    /// Queued responses leave as one message; a watermark overtakes none of them; the end carries the reason.
    #[tokio::test]
    async fn queued_responses_leave_together_and_watermarks_in_their_turn() {
        let (mut sessions, mut stream) = stream();
        let session = SessionId(1);
        let attached = |request| Response::Attached {
            request: RequestId(request),
            lineage: Lineage([1; 16]),
            restore_count: 0,
        };
        let watermark = Response::Watermark {
            resource: ResourceId([2; 16]),
            up_to: UnixMillis(3),
            unfinished: Vec::new(),
        };
        for response in [attached(1), attached(2), watermark, attached(4)] {
            sessions.tell(Told { session, response });
        }
        sessions.flush();
        assert_eq!(numbers(stream.next().await).len(), 2);
        let next = numbers(stream.next().await);
        assert!(next.len() == 1 && next[0].starts_with("Watermark"), "{next:?}");
        assert_eq!(numbers(stream.next().await).len(), 1);
        // Each of these may have half a megabyte.
        for request in [5, 6].map(RequestId) {
            let answer = Answer::Value(None);
            let response = Response::Locks { request, answer };
            sessions.tell(Told { session, response });
        }
        sessions.flush();
        assert_eq!(numbers(stream.next().await).len(), 1);
        assert_eq!(numbers(stream.next().await).len(), 1);
        let leader = Refusal::NotLeader {
            leader: Some(ReplicaId(2)),
        };
        sessions.tell(Told {
            session,
            response: Response::Refused {
                request: RequestId(5),
                refusal: leader,
            },
        });
        sessions.flush();
        let refused = numbers(stream.next().await);
        assert!(refused[0].contains("address: \"b:7401\""), "{refused:?}");
        sessions.close_all(&shutting_down());
        let end = stream.next().await.expect("the reason").expect_err("a status");
        assert_eq!(end.code(), tonic::Code::Unavailable);
    }
}
