//! Sessions: the queues between the gRPC services and the driver.
//!
//! A session is a participant's stream, or a single call for as long as it lasts. All sessions send their requests to
//! the driver through one channel, and each gets its responses through a queue of its own. Both are bounded. If a
//! client does not read and its queue is full, its session is closed. When the client returns, the core repeats
//! deliveries, and the client repeats requests.

use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use synod_coordinator_core::effects::Told;
use synod_coordinator_core::machine::Machine;
use synod_coordinator_core::replica::TOLD_COUNT_MAX;
use synod_proto::ids::{ReplicaId, SessionId};
use synod_proto::limits::RESOURCE_COUNT_MAX;
use synod_proto::session::{Request, Response};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::Stream;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::status::ReplicaStatus;

/// The most requests of one session that wait for an answer. Further ones are refused as `Overloaded`, so that one
/// process does not crowd out the others.
pub(crate) const UNANSWERED_COUNT_MAX: usize = 16_384;

/// The most responses that wait for one client: answers to its requests, and what it is told of its databases.
const UNREAD_COUNT_MAX: usize = UNANSWERED_COUNT_MAX + RESOURCE_COUNT_MAX * TOLD_COUNT_MAX;

/// What the services tell the driver.
#[derive(Debug)]
pub(crate) enum SessionEvent {
    /// A session begins. Always the first event of its id.
    Opened(SessionId, ResponseSender),
    /// Requests of one session, in the order in which the client sent them.
    Requests(SessionId, Vec<Request>),
    /// A session ended. Always the last event of its id.
    Closed(SessionId),
    /// An operator asks for this replica's status.
    Status(oneshot::Sender<ReplicaStatus>),
    /// An operator asks for the whole state. Only a leader has it; any other replica says who leads.
    State(oneshot::Sender<Result<Machine, Option<ReplicaId>>>),
}

/// The driver's end of one session.
#[derive(Clone, Debug)]
pub(crate) struct ResponseSender {
    /// All responses of one step of the driver go to the session's task together: each hand-over costs time.
    responses: mpsc::UnboundedSender<Vec<Response>>,
    shared: Arc<Shared>,
}

/// The client's end: what its stream or call reads.
#[derive(Debug)]
pub(crate) struct Responses {
    responses: mpsc::UnboundedReceiver<Vec<Response>>,
    ready: VecDeque<Response>,
    shared: Arc<Shared>,
}

#[derive(Debug, Default)]
struct Shared {
    unanswered_count: AtomicUsize,
    /// Responses that the client has not taken. This number bounds the queue.
    unread_count: AtomicUsize,
    /// Why the session was closed; the first reason stays.
    closing: OnceLock<Status>,
    closed: CancellationToken,
}

/// Makes the two ends of a session's queue of responses.
pub(crate) fn response_queue() -> (ResponseSender, Responses) {
    let (sender, receiver) = mpsc::unbounded_channel();
    let shared = Arc::new(Shared::default());
    (
        ResponseSender {
            responses: sender,
            shared: shared.clone(),
        },
        Responses {
            responses: receiver,
            ready: VecDeque::new(),
            shared,
        },
    )
}

impl ResponseSender {
    /// Closes the session: its client still reads the queued responses, then `status`.
    pub(crate) fn close(&self, status: Status) {
        let _ = self.shared.closing.set(status);
        self.shared.closed.cancel();
    }

    /// Resolves once somebody closed the session.
    pub(crate) async fn closed(&self) {
        self.shared.closed.cancelled().await;
    }

    /// Counts a request that will be answered, if there is room for it.
    pub(crate) fn admit(&self) -> Admitted {
        // Only the session's own reader counts up, so the bound holds without a loop.
        if self.shared.unanswered_count.load(Ordering::Relaxed) >= UNANSWERED_COUNT_MAX {
            return Admitted::Full;
        }
        self.shared.unanswered_count.fetch_add(1, Ordering::Relaxed);
        Admitted::Yes
    }

    /// Queues a response that answers no counted request.
    pub(crate) fn refuse(&self, response: Response) {
        self.queue(vec![response]);
    }

    fn queue(&self, mut responses: Vec<Response>) {
        let unread = self.shared.unread_count.load(Ordering::Relaxed);
        let room = UNREAD_COUNT_MAX.saturating_sub(unread);
        let is_full = responses.len() > room;
        responses.truncate(room);
        if !responses.is_empty() {
            // Counted before the reader can count it down. If the reader has gone, nobody needs the response.
            self.shared
                .unread_count
                .fetch_add(responses.len(), Ordering::Relaxed);
            let _ = self.responses.send(responses);
        }
        if is_full {
            self.close(Status::resource_exhausted(format!(
                "the client left {UNREAD_COUNT_MAX} responses unread; open a new session and read it"
            )));
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admitted {
    Yes,
    Full,
}

impl Responses {
    /// Takes up to `count_max` queued responses. There are none once the session is closed and all were read.
    pub(crate) fn poll_many(&mut self, cx: &mut Context<'_>, count_max: usize) -> Poll<Vec<Response>> {
        if !ready!(self.poll_ready(cx)) {
            return Poll::Ready(Vec::new());
        }
        while self.ready.len() < count_max
            && let Ok(more) = self.responses.try_recv()
        {
            self.ready.extend(more);
        }
        let taken: Vec<_> = match self.ready.len() <= count_max {
            // Mostly the driver's vector goes on as it is, and nothing is copied.
            true => std::mem::take(&mut self.ready).into(),
            false => self.ready.drain(..count_max).collect(),
        };
        self.shared.unread_count.fetch_sub(taken.len(), Ordering::Relaxed);
        Poll::Ready(taken)
    }

    /// Whether there is something to read; `false` at the end.
    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        if self.ready.is_empty() {
            match ready!(self.responses.poll_recv(cx)) {
                Some(responses) => self.ready = responses.into(),
                None => return Poll::Ready(false),
            }
        }
        Poll::Ready(true)
    }

    /// Why the session was closed, if there is a reason.
    pub(crate) fn closing(&self) -> Option<Status> {
        self.shared.closing.get().cloned()
    }
}

impl Stream for Responses {
    type Item = Response;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Response>> {
        if !ready!(self.poll_ready(cx)) {
            return Poll::Ready(None);
        }
        self.shared.unread_count.fetch_sub(1, Ordering::Relaxed);
        Poll::Ready(self.ready.pop_front())
    }
}

/// Whether a response answers a counted request.
fn is_answer(response: &Response) -> bool {
    match response {
        Response::Attached { .. }
        | Response::Recorded { .. }
        | Response::Status { .. }
        | Response::Delivered { .. }
        | Response::Listed { .. }
        | Response::ListedInDoubt { .. }
        | Response::MembersChanged { .. }
        | Response::Locks { .. }
        | Response::Refused { .. } => true,
        Response::Answered { .. }
        | Response::Deliver { .. }
        | Response::Prepare { .. }
        | Response::Prove { .. }
        | Response::Watermark { .. } => false,
    }
}

#[derive(Debug, Default)]
pub(crate) struct Sessions {
    open: BTreeMap<SessionId, Open>,
    /// The sessions that got responses since the last [`flush`](Self::flush).
    told: Vec<SessionId>,
}

#[derive(Debug)]
struct Open {
    sender: ResponseSender,
    pending: Vec<Response>,
    /// How many responses the last flush had. The next has about as many, and a vector that grows is copied.
    flushed_count: usize,
}

impl Sessions {
    pub(crate) fn open(&mut self, session: SessionId, sender: ResponseSender) {
        let open = Open {
            sender,
            pending: Vec::new(),
            flushed_count: 0,
        };
        self.open.insert(session, open);
    }

    /// Forgets a session. Its client still reads the queued responses.
    pub(crate) fn close(&mut self, session: SessionId) {
        if let Some(mut open) = self.open.remove(&session) {
            open.flush();
        }
    }

    /// Ends a session from this side: its client still reads the queued responses, then `status`.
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

    /// Queues a response until the next [`flush`](Self::flush). Drops the response if its session has ended.
    pub(crate) fn tell(&mut self, told: Told) {
        let Some(open) = self.open.get_mut(&told.session) else {
            return;
        };
        if open.pending.is_empty() {
            self.told.push(told.session);
            open.pending.reserve(open.flushed_count.next_power_of_two());
        }
        open.pending.push(told.response);
    }

    /// Hands the queued responses to the sessions' tasks.
    pub(crate) fn flush(&mut self) {
        for session in self.told.drain(..) {
            if let Some(open) = self.open.get_mut(&session) {
                open.flush();
            }
        }
    }
}

impl Open {
    fn flush(&mut self) {
        if self.pending.is_empty() {
            return;
        }
        let responses = std::mem::take(&mut self.pending);
        self.flushed_count = responses.len();
        let answer_count = responses.iter().filter(|response| is_answer(response)).count();
        // A second answer to one request would be a bug in the core, and must not make the count wrap.
        let count = &self.sender.shared.unanswered_count;
        let _ = count.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |count| {
            Some(count.saturating_sub(answer_count))
        });
        self.sender.queue(responses);
    }
}

/// The status that every client gets once the process or its driver has begun to end.
pub(crate) fn shutting_down() -> Status {
    Status::unavailable("this replica is shutting down; ask another one")
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_proto::ids::{Lineage, RequestId};

    fn attached(request: u64) -> Response {
        Response::Attached {
            request: RequestId(request),
            lineage: Lineage([1; 16]),
            restore_count: 0,
        }
    }

    /// A20: a client that never reads costs a bounded queue, and is told why it was closed.
    #[tokio::test]
    async fn a_client_that_does_not_read_is_closed() {
        let mut sessions = Sessions::default();
        let (sender, mut responses) = response_queue();
        let session = SessionId(1);
        sessions.open(session, sender.clone());
        for request in 0..=UNREAD_COUNT_MAX as u64 {
            sessions.tell(Told {
                session,
                response: attached(request),
            });
            sessions.flush();
        }
        sender.closed().await;
        let closing = responses.closing().expect("a reason");
        assert_eq!(closing.code(), tonic::Code::ResourceExhausted);
        let read = std::future::poll_fn(|cx| responses.poll_many(cx, 1)).await;
        assert_eq!(read, [attached(0)], "what was queued before is still read");
    }

    /// A20: the requests of one session that wait for an answer are bounded, and answers make room.
    #[test]
    fn unanswered_requests_are_bounded() {
        let mut sessions = Sessions::default();
        let (sender, _responses) = response_queue();
        let session = SessionId(1);
        sessions.open(session, sender.clone());
        for _ in 0..UNANSWERED_COUNT_MAX {
            assert_eq!(sender.admit(), Admitted::Yes);
        }
        assert_eq!(sender.admit(), Admitted::Full);
        sessions.tell(Told {
            session,
            response: attached(1),
        });
        sessions.flush();
        assert_eq!(sender.admit(), Admitted::Yes);
        assert_eq!(sender.admit(), Admitted::Full);
    }
}
