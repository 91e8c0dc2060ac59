//! The `Coordinator` gRPC service: the session stream for participants, and unary RPCs for scripts and other
//! languages.
//!
//! This module converts between gRPC messages and the driver's requests and responses. It makes no decisions
//! and caches nothing.

mod backup;
mod locks;
mod rejection;
mod stream;
mod unary;

use crate::peer_transport::PeerRegistry;
use crate::sessions::{SessionEvent, response_queue, shutting_down};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use stream::ResponseStream;
use synod_proto::ids::{ClusterName, Gtid, Incarnation, ReplicaId, SessionId};
use synod_proto::session::{SessionRequest, SessionResponse};
use synod_proto::v1::coordinator_server::Coordinator;
use synod_proto::{v1, wire};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};
use unary::{REQUEST, truncate_to_limit};

/// Maximum number of session streams per replica. One stream serves a whole process and costs a few queues,
/// so this allows thousands of processes.
const MAX_SESSIONS: usize = 4_096;

/// Maximum number of concurrent unary RPCs. They are a convenience; the session is the hot path.
const MAX_CALLS: usize = 4_096;

/// Maximum number of unary RPCs that may wait for a lock or a value change. The rest of the capacity is
/// reserved for non-blocking calls.
pub(super) const MAX_WAITS: usize = MAX_CALLS / 2;

/// Capacity of the channel from the sessions to the driver. When it is full, the session readers block, and
/// flow control pushes back on the clients.
pub(crate) const MAX_EVENTS: usize = 4_096;

type RpcResult<T> = Result<Response<T>, Status>;

/// One replica's implementation of the gRPC services. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct CoordinatorService {
    shared: Arc<ServiceState>,
}

#[derive(Debug)]
struct ServiceState {
    cluster: ClusterName,
    replica: ReplicaId,
    incarnation: Incarnation,
    addresses: PeerRegistry,
    events: mpsc::Sender<SessionEvent>,
    last_session_id: AtomicU64,
    sessions: Arc<Semaphore>,
    calls: Arc<Semaphore>,
    waits: Arc<Semaphore>,
    shutdown: CancellationToken,
}

impl CoordinatorService {
    pub(crate) fn new(
        cluster: ClusterName,
        replica: ReplicaId,
        incarnation: Incarnation,
        addresses: PeerRegistry,
        events: mpsc::Sender<SessionEvent>,
        shutdown: CancellationToken,
    ) -> Self {
        let shared = ServiceState {
            cluster,
            replica,
            incarnation,
            addresses,
            events,
            last_session_id: AtomicU64::new(0),
            sessions: Arc::new(Semaphore::new(MAX_SESSIONS)),
            calls: Arc::new(Semaphore::new(MAX_CALLS)),
            waits: Arc::new(Semaphore::new(MAX_WAITS)),
            shutdown,
        };
        Self {
            shared: Arc::new(shared),
        }
    }

    fn next_session(&self) -> SessionId {
        SessionId(self.shared.last_session_id.fetch_add(1, Ordering::Relaxed) + 1)
    }

    /// Acquires a permit, or fails if the replica is overloaded or shutting down.
    fn acquire_permit(
        &self,
        permits: &Arc<Semaphore>,
        what: &str,
        max_count: usize,
    ) -> Result<OwnedSemaphorePermit, Status> {
        if self.shared.shutdown.is_cancelled() {
            return Err(shutting_down());
        }
        let full = || {
            Status::resource_exhausted(format!(
                "overloaded: {max_count} {what} at this replica; back off and retry"
            ))
        };
        permits.clone().try_acquire_owned().map_err(|_| full())
    }

    async fn send_event(&self, event: SessionEvent) -> Result<(), Status> {
        self.shared.events.send(event).await.map_err(|_| shutting_down())
    }

    /// Sends a query to the driver and awaits its response.
    async fn query_driver<T>(
        &self,
        query: impl FnOnce(oneshot::Sender<T>) -> SessionEvent,
    ) -> Result<T, Status> {
        let (responder, receiver) = oneshot::channel();
        self.send_event(query(responder)).await?;
        receiver.await.map_err(|_| shutting_down())
    }
}

#[tonic::async_trait]
impl Coordinator for CoordinatorService {
    type SessionStream = ResponseStream;
    type BackupStream = backup::BackupChunkStream;

    async fn session(
        &self,
        request: Request<Streaming<v1::SessionRequests>>,
    ) -> RpcResult<Self::SessionStream> {
        let permit = self.acquire_permit(&self.shared.sessions, "sessions", MAX_SESSIONS)?;
        let session = self.next_session();
        let (sender, responses) = response_queue();
        self.send_event(SessionEvent::Opened(session, sender.clone()))
            .await?;
        let events = self.shared.events.clone();
        tokio::spawn(stream::read(
            session,
            request.into_inner(),
            events,
            sender,
            permit,
        ));
        Ok(Response::new(ResponseStream::new(
            responses,
            self.shared.addresses.clone(),
        )))
    }

    async fn commit(&self, request: Request<v1::CommitRequest>) -> RpcResult<v1::Decision> {
        let request = request.into_inner();
        let hints = request.branches.as_slice().into();
        self.propose(request.try_into(), hints).await
    }

    async fn abort(&self, request: Request<v1::AbortRequest>) -> RpcResult<v1::Decision> {
        let request = request.into_inner();
        let hints = request.branches.as_slice().into();
        self.propose(request.try_into(), hints).await
    }

    async fn outcome(&self, request: Request<v1::OutcomeRequest>) -> RpcResult<v1::TransactionStatus> {
        let request = Gtid::try_from(request.into_inner()).map(|gtid| SessionRequest::Outcome {
            request: REQUEST,
            gtid,
        });
        self.call(request, |response| match response {
            SessionResponse::Status { status, .. } => Ok(status.into()),
            other => Err(other),
        })
        .await
    }

    async fn resolve(&self, request: Request<v1::ResolveRequest>) -> RpcResult<v1::Decision> {
        // Operators need not supply the cluster id: a request to this replica is meant for this cluster.
        let cluster_id = self
            .query_driver(SessionEvent::Status)
            .await?
            .cluster_id()
            .ok_or_else(|| {
                Status::unavailable(
                    "this cluster has not elected a leader yet; start a majority of its replicas",
                )
            })?;
        self.decide(wire::resolve(request.into_inner(), REQUEST, cluster_id))
            .await
    }

    async fn change_members(
        &self,
        request: Request<v1::ChangeMembersRequest>,
    ) -> RpcResult<v1::ChangeMembersResponse> {
        self.call(
            wire::change_members(request.into_inner(), REQUEST),
            |response| match response {
                SessionResponse::MembersChanged { slot, .. } => Ok(v1::ChangeMembersResponse { slot }),
                other => Err(other),
            },
        )
        .await
    }

    async fn list(&self, request: Request<v1::ListRequest>) -> RpcResult<v1::ListResponse> {
        self.call(
            wire::list(request.get_ref(), REQUEST),
            |response| match response {
                SessionResponse::Listed { transactions, .. } => Ok(truncate_to_limit(transactions).into()),
                other => Err(other),
            },
        )
        .await
    }

    async fn list_in_doubt(
        &self,
        request: Request<v1::ListInDoubtRequest>,
    ) -> RpcResult<v1::ListInDoubtResponse> {
        self.call(
            wire::list_in_doubt(request.get_ref(), REQUEST),
            |response| match response {
                SessionResponse::ListedInDoubt { page, .. } => Ok(page.into()),
                other => Err(other),
            },
        )
        .await
    }

    async fn list_audit_records(
        &self,
        request: Request<v1::ListAuditRecordsRequest>,
    ) -> RpcResult<v1::ListAuditRecordsResponse> {
        self.audit_page(request.get_ref()).await
    }

    async fn confirm_clocks(&self, request: Request<v1::ConfirmClocksRequest>) -> RpcResult<v1::Decision> {
        self.decide(wire::confirm_clocks(request.into_inner(), REQUEST))
            .await
    }

    async fn backup(&self, _request: Request<v1::BackupRequest>) -> RpcResult<Self::BackupStream> {
        self.stream_backup().await
    }

    async fn end_restore(&self, request: Request<v1::EndRestoreRequest>) -> RpcResult<v1::Decision> {
        self.decide(wire::end_restore(request.into_inner(), REQUEST))
            .await
    }

    async fn status(&self, _request: Request<v1::StatusRequest>) -> RpcResult<v1::StatusResponse> {
        let status = self.query_driver(SessionEvent::Status).await?;
        let shared = &self.shared;
        Ok(Response::new(status.into_response(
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

    /// A20: the number of sessions and calls is bounded, and a permit is released when it is dropped.
    #[tokio::test]
    async fn a20_sessions_are_limited() {
        let (events, _received) = mpsc::channel(1);
        let shutdown = CancellationToken::new();
        let cluster = "test".parse().expect("a valid cluster name");
        let (replica, incarnation) = (ReplicaId(1), Incarnation([1; 16]));
        let service = CoordinatorService::new(
            cluster,
            replica,
            incarnation,
            PeerRegistry::default(),
            events,
            shutdown.clone(),
        );
        let acquire_permit = || service.acquire_permit(&service.shared.sessions, "sessions", MAX_SESSIONS);
        let mut permits: Vec<_> = (0..MAX_SESSIONS)
            .map(|_| acquire_permit().expect("a permit"))
            .collect();
        let full = acquire_permit().expect_err("full");
        assert_eq!(
            (full.code(), full.message()),
            (
                Code::ResourceExhausted,
                "overloaded: 4096 sessions at this replica; back off and retry"
            )
        );
        permits.pop();
        let permit = acquire_permit().expect("a permit");
        drop(permit);
        shutdown.cancel();
        assert_eq!(acquire_permit().expect_err("ending").code(), Code::Unavailable);
    }
}
