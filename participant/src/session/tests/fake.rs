//! A fake replica, which hands every session's stream to the test, and a fake store, which answers what the test says.

use super::super::resource::ErasedResource;
use crate::resource::{Effect, Identity, InDoubtBranch, ResourceError, Watermark};
use bytes::Bytes;
use futures::future::BoxFuture;
use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::Future;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;
use synod_proto::command::{Decide, Proposal};
use synod_proto::database::{Database, DatabaseName};
use synod_proto::ids::{
    BranchId, CallId, ExecutionId, Gtid, Lineage, ReplicaId, RequestId, ResourceId, UnixMillis,
};
use synod_proto::session::{AbortCause, AbortKind, Outcome, Refusal, Request, Response};
use synod_proto::v1::coordinator_server::SERVICE_NAME;
use synod_proto::{v1, wire};
use tokio::sync::{Mutex as AsyncMutex, MutexGuard, mpsc, oneshot};
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::server::{Grpc, NamedService};
use tonic::{Status, Streaming};

pub(super) const LINEAGE: Lineage = Lineage([1; 16]);
pub(super) const RESOURCE: ResourceId = ResourceId([2; 16]);

/// Limits every wait, so that a broken test ends.
pub(super) async fn within<F: Future>(future: F) -> F::Output {
    tokio::time::timeout(Duration::from_secs(15), future)
        .await
        .expect("it takes too long")
}

/// The fake store's database.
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

pub(super) fn decide(number: u8) -> Decide {
    let cause = AbortCause::new(AbortKind::Requested, "a test");
    let proposal = Proposal::Abort {
        cause,
        branches: vec![],
    };
    Decide {
        lineage: LINEAGE,
        gtid: gtid(number),
        deadline: UnixMillis(60_000),
        proposal,
        guards: vec![],
    }
}

type Said = Result<v1::SessionResponses, Status>;

pub(super) struct Fake {
    pub(super) address: String,
    streams: mpsc::UnboundedReceiver<Stream>,
}

impl Fake {
    pub(super) async fn start() -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
            .await
            .expect("a free port");
        let address = listener.local_addr().expect("an address").to_string();
        let (opened, streams) = mpsc::unbounded_channel();
        let server = tonic::transport::Server::builder()
            .add_service(Service { opened })
            .serve_with_incoming(TcpListenerStream::new(listener));
        tokio::spawn(server);
        Self { address, streams }
    }

    /// The next stream that a session opens.
    pub(super) async fn stream(&mut self) -> Stream {
        within(self.streams.recv()).await.expect("the server runs")
    }
}

/// The coordinator's end of one session.
pub(super) struct Stream {
    incoming: mpsc::UnboundedReceiver<Request>,
    outgoing: mpsc::Sender<Said>,
    message_count: Arc<AtomicUsize>,
    is_over: oneshot::Receiver<()>,
}

impl Stream {
    pub(super) async fn request(&mut self) -> Request {
        within(self.incoming.recv()).await.expect("the session is open")
    }

    /// Takes a proposal.
    pub(super) async fn proposal(&mut self) -> (RequestId, Bytes) {
        match self.request().await {
            Request::Decide { request, command } => (request, command),
            other => panic!("{other:?} is no proposal"),
        }
    }

    /// Takes the attachment and answers it.
    pub(super) async fn attach(&mut self) -> (Option<Lineage>, Vec<Database>) {
        let Request::Attach {
            request,
            lineage,
            resources,
        } = self.request().await
        else {
            panic!("not an attachment");
        };
        self.say(Response::Attached {
            request,
            lineage: LINEAGE,
            restore_count: 0,
        })
        .await;
        (lineage, resources)
    }

    pub(super) async fn say(&self, response: Response) {
        self.say_wire(v1::SessionResponse::from(response)).await;
    }

    pub(super) async fn redirect(&self, request: RequestId, address: &str) {
        let refusal = Refusal::NotLeader {
            leader: Some(ReplicaId(2)),
        };
        let response = Response::Refused { request, refusal };
        self.say_wire(wire::response(response, |_leader| Some(address.to_owned())))
            .await;
    }

    async fn say_wire(&self, response: v1::SessionResponse) {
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

    /// As if the replica had been killed.
    pub(super) fn break_off(self) {
        self.outgoing
            .try_send(Err(Status::unavailable("killed")))
            .expect("room for one message");
    }

    /// Waits until the session has closed its side, then closes this one.
    pub(super) async fn finish(self) {
        within(self.is_over)
            .await
            .expect("the session closes in good order");
    }
}

/// Serves only `session`: the library calls nothing else.
#[derive(Clone)]
struct Service {
    opened: mpsc::UnboundedSender<Stream>,
}

impl NamedService for Service {
    const NAME: &str = SERVICE_NAME;
}

impl tower::Service<http::Request<tonic::body::Body>> for Service {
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
    opened: &mpsc::UnboundedSender<Stream>,
    request: tonic::Request<Streaming<v1::SessionRequests>>,
) -> tonic::Response<ReceiverStream<Said>> {
    let mut messages = request.into_inner();
    let (requests, incoming) = mpsc::unbounded_channel();
    let (outgoing, said) = mpsc::channel(64);
    let (over, is_over) = oneshot::channel();
    let message_count = Arc::new(AtomicUsize::new(0));
    let counted = message_count.clone();
    tokio::spawn(async move {
        while let Ok(Some(message)) = messages.message().await {
            counted.fetch_add(1, Ordering::SeqCst);
            for request in message.requests {
                let request = Request::try_from(request).expect("the library sends nothing malformed");
                let _test_is_over = requests.send(request);
            }
            for packed in &message.acknowledged {
                let unpacked = wire::unpack_branches(packed);
                let (resource, branches) = unpacked.expect("the library sends nothing malformed");
                for branch in branches {
                    let _test_is_over = requests.send(Request::Acknowledge { branch, resource });
                }
            }
        }
        let _test_is_over = over.send(());
    });
    let _test_is_over = opened.send(Stream {
        incoming,
        outgoing,
        message_count,
        is_over,
    });
    tonic::Response::new(ReceiverStream::new(said))
}

#[derive(Default)]
struct Script {
    answers: VecDeque<Option<Result<Effect, String>>>,
    listed: Vec<InDoubtBranch>,
    forgotten: Vec<Watermark>,
    bound_meanwhile: Option<Lineage>,
    refused_bind_count: usize,
    committed: Vec<BranchId>,
    restore_count: u32,
}

/// A store that gives the answers that a test has set, else `Applied`.
pub(super) struct Store {
    lineage: Option<Lineage>,
    script: Mutex<Script>,
    /// While a test holds this, no commit ends.
    gate: AsyncMutex<()>,
    calls: mpsc::UnboundedSender<(BranchId, Outcome)>,
    called: AsyncMutex<mpsc::UnboundedReceiver<(BranchId, Outcome)>>,
}

impl Store {
    pub(super) fn new() -> Arc<Self> {
        Self::bound_to(Some(LINEAGE))
    }

    pub(super) fn bound_to(lineage: Option<Lineage>) -> Arc<Self> {
        let (calls, called) = mpsc::unbounded_channel();
        let (gate, called) = (AsyncMutex::new(()), AsyncMutex::new(called));
        Arc::new(Self {
            lineage,
            script: Mutex::default(),
            gate,
            calls,
            called,
        })
    }

    pub(super) fn answer(&self, finished: Result<Effect, String>) {
        self.script.lock().unwrap().answers.push_back(Some(finished));
    }

    pub(super) fn panic_next(&self) {
        self.script.lock().unwrap().answers.push_back(None);
    }

    pub(super) fn list(&self, listed: Vec<InDoubtBranch>) {
        self.script.lock().unwrap().listed = listed;
    }

    /// As if another process had bound the database after this one had opened it.
    pub(super) fn bind_meanwhile(&self, lineage: Lineage) {
        self.script.lock().unwrap().bound_meanwhile = Some(lineage);
    }

    /// How often the store refused to bind the database.
    pub(super) fn refused_bind_count(&self) -> usize {
        self.script.lock().unwrap().refused_bind_count
    }

    /// Commits wait until the guard is dropped; aborts do not.
    pub(super) async fn hold(&self) -> MutexGuard<'_, ()> {
        within(self.gate.lock()).await
    }

    pub(super) fn forgotten(&self) -> Vec<Watermark> {
        self.script.lock().unwrap().forgotten.clone()
    }

    /// The next finish that the store was asked for.
    pub(super) async fn call(&self) -> (BranchId, Outcome) {
        let mut called = within(self.called.lock()).await;
        within(called.recv()).await.expect("the store lives")
    }
}

impl ErasedResource for Store {
    fn database_name(&self) -> DatabaseName {
        database().name
    }

    fn finish(
        &self,
        branch: BranchId,
        outcome: Outcome,
        _proof: u64,
    ) -> BoxFuture<'_, Result<Effect, String>> {
        Box::pin(async move {
            self.calls.send((branch, outcome)).expect("the test reads");
            if outcome == Outcome::Committed {
                let _opened = self.gate.lock().await;
            }
            let answer = self.script.lock().unwrap().answers.pop_front();
            match answer {
                Some(None) => panic!("a store that panics"),
                Some(Some(finished)) => finished,
                None => Ok(Effect::Applied),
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

    fn proven(&self, gtids: Vec<Gtid>) -> BoxFuture<'_, Result<Vec<BranchId>, ResourceError>> {
        let committed = self.script.lock().unwrap().committed.clone();
        let asked = committed
            .into_iter()
            .filter(move |branch| gtids.contains(&branch.gtid));
        Box::pin(async move { Ok(asked.collect()) })
    }

    fn restore_noted(&self, count: u32) -> BoxFuture<'_, Result<u32, ResourceError>> {
        let mut script = self.script.lock().unwrap();
        script.restore_count = script.restore_count.max(count);
        let known = script.restore_count;
        Box::pin(async move { Ok(known) })
    }

    fn identity_bound_to(&self, lineage: Option<Lineage>) -> BoxFuture<'_, Result<Identity, ResourceError>> {
        Box::pin(async move {
            let mut script = self.script.lock().unwrap();
            if let (Some(expected), Some(found)) = (lineage, script.bound_meanwhile) {
                script.refused_bind_count += 1;
                return Err(ResourceError::ForeignLineage { expected, found });
            }
            Ok(Identity {
                resource: RESOURCE,
                lineage: self.lineage.or(lineage),
            })
        })
    }
}
