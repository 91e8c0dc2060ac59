//! The gRPC service `Coordinator`: the session stream for participants, single calls for scripts and other languages.
//!
//! This module turns gRPC messages into requests to the driver, and the driver's responses into gRPC messages. It
//! decides nothing, and answers nothing from memory.

mod backup;
mod locks;
mod refusal;
mod stream;
mod unary;

use crate::peer_transport::Linked;
use crate::sessions::{SessionEvent, response_queue, shutting_down};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use stream::ResponseStream;
use synod_proto::ids::{ClusterId, Gtid, Incarnation, ReplicaId, SessionId};
use synod_proto::session::{Request as Asked, Response as Answered};
use synod_proto::v1::coordinator_server::Coordinator;
use synod_proto::{v1, wire};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};
use unary::{REQUEST, fitting};

/// The most session streams at one replica. One stream serves a whole process, so this is thousands of processes; each
/// costs a few queues.
const SESSION_COUNT_MAX: usize = 4_096;

/// The most single calls at one time. They are a convenience; the hot path is the session.
const CALL_COUNT_MAX: usize = 4_096;

/// How many single calls may wait for a lock, or for a value to change. The rest are kept for calls that must not wait.
pub(super) const WAIT_COUNT_MAX: usize = CALL_COUNT_MAX / 2;

/// The most events of sessions that wait for the driver. When there are more, the sessions' readers wait, and by flow
/// control so do the clients.
pub(crate) const EVENT_COUNT_MAX: usize = 4_096;

type Reply<T> = Result<Response<T>, Status>;

/// The service, as one replica offers it. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Service {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    cluster: ClusterId,
    replica: ReplicaId,
    incarnation: Incarnation,
    addresses: Linked,
    events: mpsc::Sender<SessionEvent>,
    session_last: AtomicU64,
    sessions: Arc<Semaphore>,
    calls: Arc<Semaphore>,
    waits: Arc<Semaphore>,
    shutdown: CancellationToken,
}

impl Service {
    pub(crate) fn new(
        cluster: ClusterId,
        replica: ReplicaId,
        incarnation: Incarnation,
        addresses: Linked,
        events: mpsc::Sender<SessionEvent>,
        shutdown: CancellationToken,
    ) -> Self {
        let shared = Shared {
            cluster,
            replica,
            incarnation,
            addresses,
            events,
            session_last: AtomicU64::new(0),
            sessions: Arc::new(Semaphore::new(SESSION_COUNT_MAX)),
            calls: Arc::new(Semaphore::new(CALL_COUNT_MAX)),
            waits: Arc::new(Semaphore::new(WAIT_COUNT_MAX)),
            shutdown,
        };
        Self {
            shared: Arc::new(shared),
        }
    }

    fn next_session(&self) -> SessionId {
        SessionId(self.shared.session_last.fetch_add(1, Ordering::Relaxed) + 1)
    }

    /// Takes one of a limited number of places.
    fn enter(
        &self,
        places: &Arc<Semaphore>,
        what: &str,
        count_max: usize,
    ) -> Result<OwnedSemaphorePermit, Status> {
        if self.shared.shutdown.is_cancelled() {
            return Err(shutting_down());
        }
        let full = || {
            Status::resource_exhausted(format!(
                "overloaded: {count_max} {what} at this replica; back off, then try again"
            ))
        };
        places.clone().try_acquire_owned().map_err(|_| full())
    }

    async fn tell(&self, event: SessionEvent) -> Result<(), Status> {
        self.shared.events.send(event).await.map_err(|_| shutting_down())
    }

    /// Asks the driver what only it knows.
    async fn ask_driver<T>(
        &self,
        question: impl FnOnce(oneshot::Sender<T>) -> SessionEvent,
    ) -> Result<T, Status> {
        let (answer, answered) = oneshot::channel();
        self.tell(question(answer)).await?;
        answered.await.map_err(|_| shutting_down())
    }
}

#[tonic::async_trait]
impl Coordinator for Service {
    type SessionStream = ResponseStream;
    type BackupStream = backup::Parts;

    async fn session(&self, request: Request<Streaming<v1::SessionRequests>>) -> Reply<Self::SessionStream> {
        let place = self.enter(&self.shared.sessions, "sessions", SESSION_COUNT_MAX)?;
        let session = self.next_session();
        let (sender, responses) = response_queue();
        self.tell(SessionEvent::Opened(session, sender.clone())).await?;
        let events = self.shared.events.clone();
        tokio::spawn(stream::read(session, request.into_inner(), events, sender, place));
        Ok(Response::new(ResponseStream::new(
            responses,
            self.shared.addresses.clone(),
        )))
    }

    async fn commit(&self, request: Request<v1::CommitRequest>) -> Reply<v1::Decision> {
        self.propose(request.into_inner().try_into()).await
    }

    async fn abort(&self, request: Request<v1::AbortRequest>) -> Reply<v1::Decision> {
        self.propose(request.into_inner().try_into()).await
    }

    async fn outcome(&self, request: Request<v1::OutcomeRequest>) -> Reply<v1::TransactionStatus> {
        let request = Gtid::try_from(request.into_inner()).map(|gtid| Asked::Outcome {
            request: REQUEST,
            gtid,
        });
        self.call(request, |answer| match answer {
            Answered::Status { status, .. } => Ok(status.into()),
            other => Err(other),
        })
        .await
    }

    async fn resolve(&self, request: Request<v1::ResolveRequest>) -> Reply<v1::Decision> {
        // An operator need not know the lineage: whoever reached this replica means this coordinator.
        let lineage = self
            .ask_driver(SessionEvent::Status)
            .await?
            .lineage()
            .ok_or_else(|| {
                Status::unavailable(
                    "this coordinator has not had a leader yet; start a majority of its replicas",
                )
            })?;
        self.decide(wire::resolve(request.into_inner(), REQUEST, lineage))
            .await
    }

    async fn change_members(
        &self,
        request: Request<v1::ChangeMembersRequest>,
    ) -> Reply<v1::ChangeMembersReply> {
        self.call(
            wire::change_members(request.into_inner(), REQUEST),
            |answer| match answer {
                Answered::MembersChanged { slot, .. } => Ok(v1::ChangeMembersReply { slot }),
                other => Err(other),
            },
        )
        .await
    }

    async fn list(&self, request: Request<v1::ListRequest>) -> Reply<v1::ListReply> {
        self.call(wire::list(request.get_ref(), REQUEST), |answer| match answer {
            Answered::Listed { transactions, .. } => Ok(fitting(transactions).into()),
            other => Err(other),
        })
        .await
    }

    async fn list_in_doubt(&self, request: Request<v1::ListInDoubtRequest>) -> Reply<v1::ListInDoubtReply> {
        self.call(
            wire::list_in_doubt(request.get_ref(), REQUEST),
            |answer| match answer {
                Answered::ListedInDoubt { page, .. } => Ok(page.into()),
                other => Err(other),
            },
        )
        .await
    }

    async fn records(&self, request: Request<v1::RecordsRequest>) -> Reply<v1::RecordsReply> {
        self.records_page(request.get_ref()).await
    }

    async fn confirm_clocks(&self, request: Request<v1::ConfirmClocksRequest>) -> Reply<v1::Decision> {
        self.decide(wire::confirm_clocks(request.into_inner(), REQUEST))
            .await
    }

    async fn backup(&self, _request: Request<v1::BackupRequest>) -> Reply<Self::BackupStream> {
        self.backup_parts().await
    }

    async fn end_restore(&self, request: Request<v1::EndRestoreRequest>) -> Reply<v1::Decision> {
        self.decide(wire::end_restore(request.into_inner(), REQUEST))
            .await
    }

    async fn status(&self, _request: Request<v1::StatusRequest>) -> Reply<v1::StatusReply> {
        let status = self.ask_driver(SessionEvent::Status).await?;
        let shared = &self.shared;
        Ok(Response::new(status.into_reply(
            &shared.cluster,
            shared.replica,
            shared.incarnation,
            &shared.addresses,
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tonic::Code;

    /// A20: the number of sessions and calls is bounded, and a place is free again when its holder has gone.
    #[tokio::test]
    async fn places_are_limited() {
        let (events, _received) = mpsc::channel(1);
        let shutdown = CancellationToken::new();
        let cluster = "test".parse().expect("a cluster id");
        let (replica, incarnation) = (ReplicaId(1), Incarnation([1; 16]));
        let service = Service::new(
            cluster,
            replica,
            incarnation,
            Linked::default(),
            events,
            shutdown.clone(),
        );
        let enter = || service.enter(&service.shared.sessions, "sessions", SESSION_COUNT_MAX);
        let mut places: Vec<_> = (0..SESSION_COUNT_MAX)
            .map(|_| enter().expect("a place"))
            .collect();
        let full = enter().expect_err("full");
        assert_eq!(
            (full.code(), full.message()),
            (
                Code::ResourceExhausted,
                "overloaded: 4096 sessions at this replica; back off, then try again"
            )
        );
        places.pop();
        let place = enter().expect("a place");
        drop(place);
        shutdown.cancel();
        assert_eq!(enter().expect_err("ending").code(), Code::Unavailable);
    }
}
