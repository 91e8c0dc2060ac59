//! The session queues between the gRPC services and the driver.
//!
//! A session is a participant's stream, or a unary RPC for its duration. All sessions send requests to the
//! driver through one channel, and each has its own response queue. Both are bounded. A session is closed if
//! its client stops reading and its queue fills up. When the client reconnects, the core repeats its
//! deliveries and the client repeats its requests.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use synod_coordinator_core::effects::OutgoingResponse;
use synod_coordinator_core::replica::MAX_DELIVERY_BURST;
use synod_coordinator_core::state_machine::StateMachine;
use synod_proto::auth::Principal;
use synod_proto::history::HistoryPage;
use synod_proto::ids::{ReplicaId, SessionId, UnixMillis};
use synod_proto::limits::MAX_RESOURCES;
use synod_proto::session::{SessionRequest, SessionResponse};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::Stream;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::status::ReplicaStatus;

/// Maximum number of pending requests per session. Further ones are rejected as `Overloaded`, so that one
/// process cannot starve the others.
pub(crate) const MAX_PENDING_REQUESTS: usize = 16_384;

/// Maximum number of responses queued for one client: responses to its requests, plus notifications for its
/// databases.
const MAX_UNREAD_RESPONSES: usize = MAX_PENDING_REQUESTS + MAX_RESOURCES * MAX_DELIVERY_BURST;

/// An event that the gRPC services send to the driver.
#[derive(Debug)]
pub(crate) enum SessionEvent {
    /// A session was opened by the client at this address. Always the first event for its id.
    Opened(SessionId, ResponseSender, Option<SocketAddr>),
    /// Requests of one session, in the order sent.
    Requests(SessionId, Principal, Vec<SessionRequest>),
    /// A session was closed. Always the last event for its id.
    Closed(SessionId),
    /// A query for this replica's status.
    Status(oneshot::Sender<ReplicaStatus>),
    /// A query for the whole state machine. Only the leader returns it; any other replica returns the
    /// leader's id.
    State(oneshot::Sender<Result<StateMachine, Option<ReplicaId>>>),
    /// A query for the history after a position. If this replica has nothing to add, it returns the leader's id.
    FollowHistory(
        UnixMillis,
        u64,
        oneshot::Sender<Result<HistoryPage, Option<ReplicaId>>>,
    ),
}

/// The sending half of a session's response queue.
#[derive(Clone, Debug)]
pub(crate) struct ResponseSender {
    /// Carries all responses of one driver step as a batch, since each handoff has a cost.
    responses: mpsc::UnboundedSender<Vec<SessionResponse>>,
    shared: Arc<ResponseQueueState>,
}

/// The receiving half of a session's response queue, read by its stream or unary call.
#[derive(Debug)]
pub(crate) struct ResponseReceiver {
    responses: mpsc::UnboundedReceiver<Vec<SessionResponse>>,
    ready: VecDeque<SessionResponse>,
    shared: Arc<ResponseQueueState>,
}

#[derive(Debug, Default)]
struct ResponseQueueState {
    pending_count: AtomicUsize,
    /// Number of queued responses that the client has not read. It bounds the queue.
    unread_count: AtomicUsize,
    /// The reason why the session was closed. The first one set wins.
    close_reason: OnceLock<Status>,
    closed: CancellationToken,
}

/// Creates the two halves of a session's response queue.
pub(crate) fn response_queue() -> (ResponseSender, ResponseReceiver) {
    let (sender, receiver) = mpsc::unbounded_channel();
    let shared = Arc::new(ResponseQueueState::default());
    (
        ResponseSender {
            responses: sender,
            shared: shared.clone(),
        },
        ResponseReceiver {
            responses: receiver,
            ready: VecDeque::new(),
            shared,
        },
    )
}

impl ResponseSender {
    /// Closes the session. Its client receives the queued responses, followed by `status`.
    pub(crate) fn close(&self, status: Status) {
        let _ = self.shared.close_reason.set(status);
        self.shared.closed.cancel();
    }

    /// Resolves once the session is closed.
    pub(crate) async fn closed(&self) {
        self.shared.closed.cancelled().await;
    }

    /// Counts a request as pending, unless the session is at its limit.
    pub(crate) fn admit(&self) -> RequestAdmission {
        // Only the session's reader increments the count, so no compare-and-swap loop is needed.
        if self.shared.pending_count.load(Ordering::Relaxed) >= MAX_PENDING_REQUESTS {
            return RequestAdmission::Full;
        }
        self.shared.pending_count.fetch_add(1, Ordering::Relaxed);
        RequestAdmission::Accepted
    }

    /// Queues the rejection of a request that was not counted as pending.
    pub(crate) fn reject(&self, response: SessionResponse) {
        self.queue(vec![response]);
    }

    fn queue(&self, mut responses: Vec<SessionResponse>) {
        let unread = self.shared.unread_count.load(Ordering::Relaxed);
        let capacity = MAX_UNREAD_RESPONSES.saturating_sub(unread);
        let is_full = responses.len() > capacity;
        responses.truncate(capacity);
        if !responses.is_empty() {
            // Increment before the reader can decrement. If the reader is gone, the responses are not needed.
            self.shared
                .unread_count
                .fetch_add(responses.len(), Ordering::Relaxed);
            let _ = self.responses.send(responses);
        }
        if is_full {
            self.close(Status::resource_exhausted(format!(
                "the client left {MAX_UNREAD_RESPONSES} responses unread; open a new session and read its \
                 responses"
            )));
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestAdmission {
    Accepted,
    Full,
}

impl ResponseReceiver {
    /// Takes up to `max_count` queued responses. Returns none once the session is closed and drained.
    pub(crate) fn poll_many(&mut self, cx: &mut Context<'_>, max_count: usize) -> Poll<Vec<SessionResponse>> {
        if !ready!(self.poll_ready(cx)) {
            return Poll::Ready(Vec::new());
        }
        while self.ready.len() < max_count
            && let Ok(more) = self.responses.try_recv()
        {
            self.ready.extend(more);
        }
        let taken: Vec<_> = match self.ready.len() <= max_count {
            // Usually the driver's vector is passed on without copying.
            true => std::mem::take(&mut self.ready).into(),
            false => self.ready.drain(..max_count).collect(),
        };
        self.shared.unread_count.fetch_sub(taken.len(), Ordering::Relaxed);
        Poll::Ready(taken)
    }

    /// Polls for a queued response. Returns `false` at the end of the stream.
    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        if self.ready.is_empty() {
            match ready!(self.responses.poll_recv(cx)) {
                Some(responses) => self.ready = responses.into(),
                None => return Poll::Ready(false),
            }
        }
        Poll::Ready(true)
    }

    /// Returns the reason why the session was closed, if any.
    pub(crate) fn close_reason(&self) -> Option<Status> {
        self.shared.close_reason.get().cloned()
    }
}

impl Stream for ResponseReceiver {
    type Item = SessionResponse;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<SessionResponse>> {
        if !ready!(self.poll_ready(cx)) {
            return Poll::Ready(None);
        }
        self.shared.unread_count.fetch_sub(1, Ordering::Relaxed);
        Poll::Ready(self.ready.pop_front())
    }
}

/// Returns whether a response completes a pending request.
fn completes_request(response: &SessionResponse) -> bool {
    match response {
        SessionResponse::Attached { .. }
        | SessionResponse::Recorded { .. }
        | SessionResponse::Status { .. }
        | SessionResponse::Delivered { .. }
        | SessionResponse::Listed { .. }
        | SessionResponse::ListedInDoubt { .. }
        | SessionResponse::ListedHistory { .. }
        | SessionResponse::MembersChanged { .. }
        | SessionResponse::Locks { .. }
        | SessionResponse::Rejected { .. } => true,
        SessionResponse::InquiryResponse { .. }
        | SessionResponse::Deliver { .. }
        | SessionResponse::Prepare { .. }
        | SessionResponse::Prove { .. }
        | SessionResponse::LossVerdicts(_)
        | SessionResponse::InitiatorLost { .. }
        | SessionResponse::Deadlock { .. }
        | SessionResponse::Watermark { .. } => false,
    }
}

#[derive(Debug, Default)]
pub(crate) struct SessionRegistry {
    open: BTreeMap<SessionId, OpenSession>,
    /// Sessions with responses queued since the last [`flush`](Self::flush).
    dirty: Vec<SessionId>,
}

#[derive(Debug)]
struct OpenSession {
    sender: ResponseSender,
    pending: Vec<SessionResponse>,
    /// Number of responses in the last flush, used to presize the next batch and avoid reallocation.
    flushed_count: usize,
}

impl SessionRegistry {
    pub(crate) fn open(&mut self, session: SessionId, sender: ResponseSender) {
        let open = OpenSession {
            sender,
            pending: Vec::new(),
            flushed_count: 0,
        };
        self.open.insert(session, open);
    }

    /// Removes a session. Its client still receives the queued responses.
    pub(crate) fn close(&mut self, session: SessionId) {
        if let Some(mut open) = self.open.remove(&session) {
            open.flush();
        }
    }

    /// Closes a session from the server side. Its client receives the queued responses, followed by `status`.
    pub(crate) fn end(&mut self, session: SessionId, status: Status) {
        if let Some(mut open) = self.open.remove(&session) {
            open.flush();
            open.sender.close(status);
        }
    }

    pub(crate) fn close_all(&mut self, status: &Status) {
        for mut open in std::mem::take(&mut self.open).into_values() {
            open.flush();
            open.sender.close(status.clone());
        }
    }

    pub(crate) fn count(&self) -> usize {
        self.open.len()
    }

    /// Queues a response until the next [`flush`](Self::flush). Drops it if the session is closed.
    pub(crate) fn send(&mut self, outgoing: OutgoingResponse) {
        let Some(open) = self.open.get_mut(&outgoing.session) else {
            return;
        };
        if open.pending.is_empty() {
            self.dirty.push(outgoing.session);
            open.pending.reserve(open.flushed_count.next_power_of_two());
        }
        open.pending.push(outgoing.response);
    }

    /// Passes the queued responses to the sessions' tasks.
    pub(crate) fn flush(&mut self) {
        for session in self.dirty.drain(..) {
            if let Some(open) = self.open.get_mut(&session) {
                open.flush();
            }
        }
    }
}

impl OpenSession {
    fn flush(&mut self) {
        if self.pending.is_empty() {
            return;
        }
        let responses = std::mem::take(&mut self.pending);
        self.flushed_count = responses.len();
        let completed_count = responses
            .iter()
            .filter(|response| completes_request(response))
            .count();
        // Saturate: a duplicate response would be a bug in the core, and must not make the count wrap.
        let count = &self.sender.shared.pending_count;
        let _ = count.try_update(Ordering::Relaxed, Ordering::Relaxed, |count| {
            Some(count.saturating_sub(completed_count))
        });
        self.sender.queue(responses);
    }
}

/// Returns the status that clients receive once the process or its driver is shutting down.
pub(crate) fn shutting_down() -> Status {
    Status::unavailable("this replica is shutting down; retry at another replica")
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_proto::ids::{ClusterId, RequestId};

    fn attached(request: u64) -> SessionResponse {
        SessionResponse::Attached {
            request: RequestId(request),
            cluster_id: ClusterId([1; 16]),
            restore_count: 0,
            lost_up_to: None,
            witnesses: Vec::new(),
        }
    }

    /// A20: a client that never reads uses a bounded queue, and receives the reason for its session's
    /// closure.
    #[tokio::test] // Covers A20.
    async fn session_of_a_client_that_does_not_read_is_closed() {
        let mut sessions = SessionRegistry::default();
        let (sender, mut responses) = response_queue();
        let session = SessionId(1);
        sessions.open(session, sender.clone());
        for request in 0..=MAX_UNREAD_RESPONSES as u64 {
            sessions.send(OutgoingResponse {
                session,
                response: attached(request),
            });
            sessions.flush();
        }
        sender.closed().await;
        let close_reason = responses.close_reason().expect("a reason");
        assert_eq!(close_reason.code(), tonic::Code::ResourceExhausted);
        let read = std::future::poll_fn(|cx| responses.poll_many(cx, 1)).await;
        assert_eq!(
            read,
            [attached(0)],
            "responses queued earlier are still delivered"
        );
    }

    /// A20: a session's pending requests are bounded, and each response frees capacity.
    #[test] // Covers A20.
    fn pending_requests_are_bounded() {
        let mut sessions = SessionRegistry::default();
        let (sender, _responses) = response_queue();
        let session = SessionId(1);
        sessions.open(session, sender.clone());
        for _ in 0..MAX_PENDING_REQUESTS {
            assert_eq!(sender.admit(), RequestAdmission::Accepted);
        }
        assert_eq!(sender.admit(), RequestAdmission::Full);
        sessions.send(OutgoingResponse {
            session,
            response: attached(1),
        });
        sessions.flush();
        assert_eq!(sender.admit(), RequestAdmission::Accepted);
        assert_eq!(sender.admit(), RequestAdmission::Full);
    }
}
