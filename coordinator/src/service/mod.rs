//! The `Coordinator` gRPC service: the session stream for participants, and unary RPCs for scripts and other
//! languages.
//!
//! This module converts between gRPC messages and the driver's requests and responses.
//! Every RPC starts with a check against the core's permission table. For the status, backups and the audit
//! log, that is the only check; the core checks all other requests again, with their contents.

mod admin;
mod backup;
mod locks;
mod rejection;
mod stream;
mod unary;

use crate::peer_transport::PeerRegistry;
use crate::security::{Client, Security};
use crate::sessions::{SessionEvent, response_queue, shutting_down};
use crate::status::{ReplicaStatus, redact};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use stream::ResponseStream;
use synod_coordinator_core::authorization::{self, Action};
use synod_proto::ids::{ClusterName, Gtid, Incarnation, ReplicaId, SessionId};
use synod_proto::net::DenialLog;
use synod_proto::session::{Rejection, SessionRequest, SessionResponse};
use synod_proto::v1;
use synod_proto::v1::coordinator_server::Coordinator;
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};
use unary::REQUEST;

/// Maximum number of session streams per replica. One stream serves a whole process and costs a few queues,
/// so this allows thousands of processes, each with a second stream during a failover.
const MAX_SESSIONS: usize = 32_768;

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
    security: Security,
    events: mpsc::Sender<SessionEvent>,
    last_session_id: AtomicU64,
    sessions: Arc<Semaphore>,
    calls: Arc<Semaphore>,
    waits: Arc<Semaphore>,
    /// Admits one query to the driver at a time. Each can take milliseconds, and many in one step would delay decisions and
    /// heartbeats.
    driver_query: Semaphore,
    /// The last status, and when the driver was asked for it.
    status: Mutex<Option<(Instant, ReplicaStatus)>>,
    denials: DenialLog,
    shutdown: CancellationToken,
}

impl CoordinatorService {
    pub(crate) fn new(
        cluster: ClusterName,
        replica: ReplicaId,
        incarnation: Incarnation,
        addresses: PeerRegistry,
        security: Security,
        events: mpsc::Sender<SessionEvent>,
        shutdown: CancellationToken,
    ) -> Self {
        let shared = ServiceState {
            cluster,
            replica,
            incarnation,
            addresses,
            security,
            events,
            last_session_id: AtomicU64::new(0),
            sessions: Arc::new(Semaphore::new(MAX_SESSIONS)),
            calls: Arc::new(Semaphore::new(MAX_CALLS)),
            driver_query: Semaphore::new(1),
            status: Mutex::default(),
            waits: Arc::new(Semaphore::new(MAX_WAITS)),
            denials: DenialLog::default(),
            shutdown,
        };
        Self {
            shared: Arc::new(shared),
        }
    }

    /// Returns the log of the requests that were denied before they reached the core.
    pub(crate) fn denials(&self) -> DenialLog {
        self.shared.denials.clone()
    }

    /// Checks that the client's role permits the action, and returns the client and its message.
    fn authorize<T>(&self, request: Request<T>, action: Action) -> Result<(Client, T), Status> {
        let (_, mut extensions, message) = request.into_parts();
        let Some(client) = extensions.remove::<Client>() else {
            return Err(Status::internal(
                "the connection has no principal; this is a bug in the coordinator",
            ));
        };
        if let Err(denial) = authorization::authorize(&client.principal, action) {
            client.log_denial(&self.shared.denials, action.name(), &denial.text);
            return Err(Status::permission_denied(denial.text));
        }
        Ok((client, message))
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
        let _turn = self.shared.driver_query.acquire().await;
        let (responder, receiver) = oneshot::channel();
        self.send_event(query(responder)).await?;
        receiver.await.map_err(|_| shutting_down())
    }

    /// Returns a status that is not older than this call. Concurrent callers share one, since it lists every database.
    async fn replica_status(&self) -> Result<ReplicaStatus, Status> {
        let called_at = Instant::now();
        let mut last = self.shared.status.lock().await;
        if let Some((_, status)) = last.as_ref().filter(|(asked_at, _)| *asked_at > called_at) {
            return Ok(status.clone());
        }
        let asked_at = Instant::now();
        let status = self.query_driver(SessionEvent::Status).await?;
        *last = Some((asked_at, status.clone()));
        Ok(status)
    }

    /// Like [`query_driver`](Self::query_driver), for a query that a replica may redirect to the leader.
    async fn query_leader<T>(
        &self,
        query: impl FnOnce(oneshot::Sender<Result<T, Option<ReplicaId>>>) -> SessionEvent,
    ) -> Result<T, Status> {
        let redirect = |leader| rejection::status(&Rejection::NotLeader { leader }, &self.shared.addresses);
        self.query_driver(query).await?.map_err(redirect)
    }
}

#[tonic::async_trait]
impl Coordinator for CoordinatorService {
    type SessionStream = ResponseStream;

    async fn session(
        &self,
        request: Request<Streaming<v1::SessionRequests>>,
    ) -> RpcResult<Self::SessionStream> {
        let (client, messages) = self.authorize(request, Action::OpenSession)?;
        let permit = self.acquire_permit(&self.shared.sessions, "sessions", MAX_SESSIONS)?;
        let session = self.next_session();
        let (sender, responses) = response_queue();
        self.send_event(SessionEvent::Opened(session, sender.clone(), client.address))
            .await?;
        let events = self.shared.events.clone();
        tokio::spawn(stream::read(
            session,
            client.principal,
            messages,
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
        let (client, request) = self.authorize(request, Action::Commit)?;
        let hints = request.branches.as_slice().into();
        self.propose(&client, request.try_into(), hints).await
    }

    async fn abort(&self, request: Request<v1::AbortRequest>) -> RpcResult<v1::Decision> {
        let (client, request) = self.authorize(request, Action::Abort)?;
        let hints = request.branches.as_slice().into();
        self.propose(&client, request.try_into(), hints).await
    }

    async fn outcome(&self, request: Request<v1::OutcomeRequest>) -> RpcResult<v1::TransactionStatus> {
        let (client, request) = self.authorize(request, Action::QueryOutcome)?;
        let request = Gtid::try_from(request).map(|gtid| SessionRequest::Outcome {
            request: REQUEST,
            gtid,
        });
        self.call(&client, request, |response| match response {
            SessionResponse::Status { status, .. } => Ok(status.into()),
            other => Err(other),
        })
        .await
    }

    async fn status(&self, request: Request<v1::StatusRequest>) -> RpcResult<v1::StatusResponse> {
        let (client, _) = self.authorize(request, Action::FindLeader)?;
        let status = self.replica_status().await?;
        let shared = &self.shared;
        let mut status = status.into_response(
            &shared.cluster,
            shared.replica,
            shared.incarnation,
            &shared.addresses,
        );
        status.warnings.extend(shared.security.warnings());
        if authorization::authorize(&client.principal, Action::ReadStatus).is_err() {
            status = redact(status);
        }
        Ok(Response::new(status))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::DriverStats;
    use futures::future::join_all;
    use synod_coordinator_core::paxos::durable::RecoveredState;
    use synod_coordinator_core::replica::{Config, Replica};
    use synod_proto::ids::ProcessNonce;
    use tonic::Code;

    fn service(events: mpsc::Sender<SessionEvent>, shutdown: CancellationToken) -> CoordinatorService {
        CoordinatorService::new(
            "test".parse().expect("a valid cluster name"),
            ReplicaId(1),
            Incarnation([1; 16]),
            PeerRegistry::default(),
            Security::Loopback,
            events,
            shutdown,
        )
    }

    /// The second query serves the callers that arrived while the first was running.
    #[tokio::test] // Covers L12.
    async fn concurrent_callers_share_a_status_that_is_not_older_than_their_call() {
        let (events, mut received) = mpsc::channel(1_000);
        let service = service(events, CancellationToken::new());
        let config = Config::new(ReplicaId(1), [ReplicaId(1)].into(), Incarnation([1; 16]));
        let replica = Replica::new(config, RecoveredState::default(), ProcessNonce(1), 1);
        tokio::spawn(async move {
            let mut stats = DriverStats::default();
            while let Some(SessionEvent::Status(responder)) = received.recv().await {
                stats.session_count += 1;
                responder
                    .send(ReplicaStatus::new(&replica, stats.clone()))
                    .expect("the caller waits");
            }
        });
        let query_number = async || {
            service
                .replica_status()
                .await
                .expect("a status")
                .driver
                .session_count
        };
        let numbers = join_all((0..20).map(|_| query_number())).await;
        assert_eq!(numbers, [&[1][..], &[2; 19]].concat());
        assert_eq!(query_number().await, 3);
    }

    /// A20: the number of sessions and calls is bounded, and a permit is released when it is dropped.
    #[tokio::test] // Covers A20.
    async fn sessions_are_limited() {
        let (events, _received) = mpsc::channel(1);
        let shutdown = CancellationToken::new();
        let service = service(events, shutdown.clone());
        let acquire_permit = || service.acquire_permit(&service.shared.sessions, "sessions", MAX_SESSIONS);
        let mut permits: Vec<_> = (0..MAX_SESSIONS)
            .map(|_| acquire_permit().expect("a permit"))
            .collect();
        let full = acquire_permit().expect_err("full");
        assert_eq!(
            (full.code(), full.message()),
            (
                Code::ResourceExhausted,
                "overloaded: 32768 sessions at this replica; back off and retry"
            )
        );
        permits.pop();
        let permit = acquire_permit().expect("a permit");
        drop(permit);
        shutdown.cancel();
        assert_eq!(acquire_permit().expect_err("ending").code(), Code::Unavailable);
    }
}
