//! Test doubles: a fake replica that hands each session stream to the test, and a fake store with scripted
//! results.

use super::super::resource::ErasedResource;
use crate::resource::{FinishResult, Gate, InDoubtBranch, ResourceError, ResourceIdentity, Watermark};
use bytes::Bytes;
use futures::future::BoxFuture;
use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::Future;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;
use synod_participant_core::transaction::AbortSubmission;
use synod_proto::command::{Decide, Proposal};
use synod_proto::database::{Database, DatabaseName};
use synod_proto::history::EncodedReport;
use synod_proto::ids::{
    BranchId, CallId, ClusterId, ExecutionId, Gtid, ReplicaId, RequestId, ResourceId, UnixMillis,
};
use synod_proto::routing::RoutingHints;
use synod_proto::session::{AbortCause, AbortKind, Outcome, Rejection, SessionRequest, SessionResponse};
use synod_proto::v1::coordinator_server::SERVICE_NAME;
use synod_proto::{v1, wire};
use tokio::sync::{Mutex as AsyncMutex, MutexGuard, mpsc, oneshot};
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::server::{Grpc, NamedService};
use tonic::{Status, Streaming};

pub(super) const CLUSTER_ID: ClusterId = ClusterId([1; 16]);
pub(super) const RESOURCE: ResourceId = ResourceId([2; 16]);

/// Applies a timeout, so that a broken test fails instead of hanging.
pub(super) async fn within<F: Future>(future: F) -> F::Output {
    tokio::time::timeout(Duration::from_secs(15), future)
        .await
        .expect("timed out")
}

/// Returns the fake store's database.
pub(super) fn database() -> Database {
    Database {
        id: RESOURCE,
        name: DatabaseName::new("store"),
    }
}

pub(super) fn gtid(number: u8) -> Gtid {
    Gtid::new(UnixMillis(1_000 + u64::from(number)), [number; 10])
}

pub(super) fn branch(number: u8) -> BranchId {
    BranchId {
        gtid: gtid(number),
        call: CallId(u64::from(number)),
        execution: ExecutionId(1),
    }
}

pub(super) fn decide(number: u8) -> AbortSubmission {
    let cause = AbortCause::new(AbortKind::Requested, "a test");
    let proposal = Proposal::Abort {
        cause,
        branches: vec![],
    };
    let decide = Decide {
        cluster_id: CLUSTER_ID,
        gtid: gtid(number),
        deadline: UnixMillis(60_000),
        proposal,
        required_locks: vec![],
    };
    AbortSubmission {
        decide,
        hints: RoutingHints::NONE,
        report: EncodedReport::NONE,
    }
}

type ResponseItem = Result<v1::SessionResponses, Status>;

pub(super) struct FakeReplica {
    pub(super) address: String,
    streams: mpsc::UnboundedReceiver<FakeStream>,
}

impl FakeReplica {
    pub(super) async fn start() -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
            .await
            .expect("a free port");
        let address = listener.local_addr().expect("an address").to_string();
        let (opened, streams) = mpsc::unbounded_channel();
        let server = tonic::transport::Server::builder()
            .add_service(FakeService { opened })
            .serve_with_incoming(TcpListenerStream::new(listener));
        tokio::spawn(server);
        Self { address, streams }
    }

    /// Returns the next stream that a session opens.
    pub(super) async fn stream(&mut self) -> FakeStream {
        within(self.streams.recv()).await.expect("the server runs")
    }
}

/// The coordinator's end of one session.
pub(super) struct FakeStream {
    incoming: mpsc::UnboundedReceiver<SessionRequest>,
    outgoing: mpsc::Sender<ResponseItem>,
    message_count: Arc<AtomicUsize>,
    closed: oneshot::Receiver<()>,
}

impl FakeStream {
    pub(super) async fn request(&mut self) -> SessionRequest {
        within(self.incoming.recv()).await.expect("the session is open")
    }

    /// Receives the next request, which must be a proposal.
    pub(super) async fn proposal(&mut self) -> (RequestId, Bytes) {
        match self.request().await {
            SessionRequest::Decide { request, command, .. } => (request, command),
            other => panic!("expected a proposal, got {other:?}"),
        }
    }

    /// Receives the attach request and accepts it.
    pub(super) async fn attach(&mut self) -> (Option<ClusterId>, Vec<Database>) {
        let SessionRequest::Attach {
            request,
            cluster_id,
            resources,
            instance: Some(_),
            for_recovery: false,
        } = self.request().await
        else {
            panic!("expected an attach request");
        };
        self.send(SessionResponse::Attached {
            request,
            cluster_id: CLUSTER_ID,
            restore_count: 0,
            lost_up_to: None,
            witnesses: Vec::new(),
        })
        .await;
        (cluster_id, resources)
    }

    pub(super) async fn send(&self, response: SessionResponse) {
        self.send_wire(v1::SessionResponse::from(response)).await;
    }

    pub(super) async fn redirect(&self, request: RequestId, address: &str) {
        let rejection = Rejection::NotLeader {
            leader: Some(ReplicaId(2)),
        };
        let response = SessionResponse::Rejected { request, rejection };
        self.send_wire(wire::response(response, |_leader| Some(address.to_owned())))
            .await;
    }

    async fn send_wire(&self, response: v1::SessionResponse) {
        let message = v1::SessionResponses {
            responses: vec![response],
            ..v1::SessionResponses::default()
        };
        within(self.outgoing.send(Ok(message)))
            .await
            .expect("the session is open");
    }

    pub(super) fn message_count(&self) -> usize {
        self.message_count.load(Ordering::SeqCst)
    }

    /// Breaks the stream, as if the replica had been killed.
    pub(super) fn disconnect(self) {
        self.outgoing
            .try_send(Err(Status::unavailable("killed")))
            .expect("the channel has capacity for one message");
    }

    /// Waits until the session has closed its side, then closes this one.
    pub(super) async fn finish(self) {
        within(self.closed).await.expect("the session closes gracefully");
    }
}

/// Serves only the `session` RPC, the only one that the library calls.
#[derive(Clone)]
struct FakeService {
    opened: mpsc::UnboundedSender<FakeStream>,
}

impl NamedService for FakeService {
    const NAME: &str = SERVICE_NAME;
}

impl tower::Service<http::Request<tonic::body::Body>> for FakeService {
    type Response = http::Response<tonic::body::Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<tonic::body::Body>) -> Self::Future {
        let opened = self.opened.clone();
        let session =
            tower::service_fn(move |request| std::future::ready(Ok::<_, Status>(session(&opened, request))));
        let mut grpc = Grpc::new(tonic_prost::ProstCodec::default());
        Box::pin(async move { Ok(grpc.streaming(session, request).await) })
    }
}

fn session(
    opened: &mpsc::UnboundedSender<FakeStream>,
    request: tonic::Request<Streaming<v1::SessionRequests>>,
) -> tonic::Response<ReceiverStream<ResponseItem>> {
    let mut messages = request.into_inner();
    let (requests, incoming) = mpsc::unbounded_channel();
    let (outgoing, responses) = mpsc::channel(64);
    let (over, closed) = oneshot::channel();
    let message_count = Arc::new(AtomicUsize::new(0));
    let counted = message_count.clone();
    tokio::spawn(async move {
        while let Ok(Some(message)) = messages.message().await {
            counted.fetch_add(1, Ordering::SeqCst);
            for request in message.requests {
                let request = SessionRequest::try_from(request).expect("the library sends nothing malformed");
                let _test_is_over = requests.send(request);
            }
            for packed in &message.acknowledged {
                let unpacked = wire::unpack_branches(packed);
                let (resource, branches) = unpacked.expect("the library sends nothing malformed");
                for branch in branches {
                    let _test_is_over = requests.send(SessionRequest::Acknowledge { branch, resource });
                }
            }
        }
        let _test_is_over = over.send(());
    });
    let _test_is_over = opened.send(FakeStream {
        incoming,
        outgoing,
        message_count,
        closed,
    });
    tonic::Response::new(ReceiverStream::new(responses))
}

#[derive(Default)]
struct StoreScript {
    results: VecDeque<Option<Result<FinishResult, String>>>,
    listed: Vec<InDoubtBranch>,
    forgotten: Vec<Watermark>,
    concurrent_binding: Option<ClusterId>,
    rejected_bind_count: usize,
    committed: Vec<BranchId>,
    restore_count: u32,
}

/// A store that returns scripted results, and `Applied` when there are none.
pub(super) struct FakeStore {
    cluster_id: Option<ClusterId>,
    script: Mutex<StoreScript>,
    /// Commits block while a test holds this lock.
    gate: AsyncMutex<()>,
    calls: mpsc::UnboundedSender<(BranchId, Outcome)>,
    called: AsyncMutex<mpsc::UnboundedReceiver<(BranchId, Outcome)>>,
}

impl FakeStore {
    pub(super) fn new() -> Arc<Self> {
        Self::bound_to(Some(CLUSTER_ID))
    }

    pub(super) fn bound_to(cluster_id: Option<ClusterId>) -> Arc<Self> {
        let (calls, called) = mpsc::unbounded_channel();
        let (gate, called) = (AsyncMutex::new(()), AsyncMutex::new(called));
        Arc::new(Self {
            cluster_id,
            script: Mutex::default(),
            gate,
            calls,
            called,
        })
    }

    pub(super) fn push_result(&self, finished: Result<FinishResult, String>) {
        self.script.lock().unwrap().results.push_back(Some(finished));
    }

    pub(super) fn panic_next(&self) {
        self.script.lock().unwrap().results.push_back(None);
    }

    pub(super) fn list(&self, listed: Vec<InDoubtBranch>) {
        self.script.lock().unwrap().listed = listed;
    }

    /// Simulates another process binding the database after this one opened it.
    pub(super) fn bind_concurrently(&self, cluster_id: ClusterId) {
        self.script.lock().unwrap().concurrent_binding = Some(cluster_id);
    }

    /// Returns the number of rejected bind attempts.
    pub(super) fn rejected_bind_count(&self) -> usize {
        self.script.lock().unwrap().rejected_bind_count
    }

    /// Blocks commits, but not aborts, until the guard is dropped.
    pub(super) async fn hold(&self) -> MutexGuard<'_, ()> {
        within(self.gate.lock()).await
    }

    pub(super) fn forgotten(&self) -> Vec<Watermark> {
        self.script.lock().unwrap().forgotten.clone()
    }

    /// Returns the next commit or abort call that the store received.
    pub(super) async fn call(&self) -> (BranchId, Outcome) {
        let mut called = within(self.called.lock()).await;
        within(called.recv()).await.expect("the store is alive")
    }
}

impl ErasedResource for FakeStore {
    fn shared_gate(&self) -> Gate {
        Gate::default()
    }

    fn shared_ledger(&self) -> Option<crate::resource::Ledger> {
        None
    }

    fn listing_lease(&self) -> crate::resource::TaskLease {
        crate::resource::TaskLease::default()
    }

    fn database_name(&self) -> DatabaseName {
        database().name
    }

    fn finish(&self, branch: BranchId, outcome: Outcome) -> BoxFuture<'_, Result<FinishResult, String>> {
        Box::pin(async move {
            self.calls
                .send((branch, outcome))
                .expect("the test holds the receiver");
            if outcome == Outcome::Committed {
                let _opened = self.gate.lock().await;
            }
            let scripted = self.script.lock().unwrap().results.pop_front();
            match scripted {
                Some(None) => panic!("scripted store panic"),
                Some(Some(finished)) => finished,
                None => Ok(FinishResult::Applied),
            }
        })
    }

    fn list(&self) -> BoxFuture<'_, Result<Vec<InDoubtBranch>, ResourceError>> {
        let listed = self.script.lock().unwrap().listed.clone();
        Box::pin(async move { Ok(listed) })
    }

    fn forget_below(&self, watermark: Watermark) -> BoxFuture<'_, Result<u64, ResourceError>> {
        let deleted = watermark.unfinished.len() as u64;
        self.script.lock().unwrap().forgotten.push(watermark);
        Box::pin(async move { Ok(deleted) })
    }

    fn committed_branches(&self, gtids: Vec<Gtid>) -> BoxFuture<'_, Result<Vec<BranchId>, ResourceError>> {
        let committed = self.script.lock().unwrap().committed.clone();
        let matching = committed
            .into_iter()
            .filter(move |branch| gtids.contains(&branch.gtid));
        Box::pin(async move { Ok(matching.collect()) })
    }

    fn raise_restore_count(&self, count: u32) -> BoxFuture<'_, Result<u32, ResourceError>> {
        let mut script = self.script.lock().unwrap();
        script.restore_count = script.restore_count.max(count);
        let known = script.restore_count;
        Box::pin(async move { Ok(known) })
    }

    fn locate(&self) -> BoxFuture<'_, Result<String, ResourceError>> {
        Box::pin(async { Ok(String::new()) })
    }

    fn identity_bound_to(
        &self,
        cluster_id: Option<ClusterId>,
    ) -> BoxFuture<'_, Result<ResourceIdentity, ResourceError>> {
        Box::pin(async move {
            let mut script = self.script.lock().unwrap();
            if let (Some(expected), Some(found)) = (cluster_id, script.concurrent_binding) {
                script.rejected_bind_count += 1;
                return Err(ResourceError::ForeignClusterId { expected, found });
            }
            Ok(ResourceIdentity {
                resource: RESOURCE,
                cluster_id: self.cluster_id.or(cluster_id),
            })
        })
    }
}
