//! An in-process three-replica cluster that runs the binary's code on real sockets and disks.
#![allow(unreachable_pub, reason = "each test file uses a subset")]

use std::collections::BTreeMap;
use std::future::Future;
use std::thread;
use std::time::Duration;
use synod_coordinator::config::ReplicaSettings;
use synod_coordinator::server::{RunError, run};
use synod_proto::command::{BranchRef, Decide, Proposal};
use synod_proto::environment::WallClock;
use synod_proto::history::EncodedReport;
use synod_proto::ids::{CallId, ClusterId, ExecutionId, Gtid, ReplicaId, RequestId, ResourceId, UnixMillis};
use synod_proto::routing::RoutingHints;
use synod_proto::session::{Decision, Outcome, SessionRequest, SessionResponse};
use synod_proto::v1::admin_client::AdminClient;
use synod_proto::v1::coordinator_client::CoordinatorClient;
use synod_proto::{v1, wire};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

/// Timeout for a whole test.
pub const DEADLINE: Duration = Duration::from_secs(120);

/// Timeout for a single step.
pub const STEP_TIMEOUT: Duration = Duration::from_secs(30);

pub async fn within<T>(test: impl Future<Output = T>) -> T {
    timeout(DEADLINE, test)
        .await
        .expect("the test completes within its deadline")
}

/// Polls until the closure returns a value. Panics after the step timeout.
pub async fn eventually<T>(what: &str, mut poll: impl AsyncFnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + STEP_TIMEOUT;
    loop {
        if let Some(value) = poll().await {
            return value;
        }
        assert!(
            Instant::now() < deadline,
            "timed out after {STEP_TIMEOUT:?} waiting until {what}"
        );
        sleep(Duration::from_millis(10)).await;
    }
}

/// A running replica, with its own thread and runtime.
struct RunningReplica {
    shutdown: CancellationToken,
    kill: CancellationToken,
    thread: thread::JoinHandle<Option<Result<(), RunError>>>,
}

/// Three replicas with their data directories and addresses.
pub struct TestCluster {
    data: TempDir,
    pub peers: BTreeMap<ReplicaId, String>,
    configure: fn(&mut ReplicaSettings),
    running: BTreeMap<ReplicaId, RunningReplica>,
}

impl TestCluster {
    /// Starts three replicas on free ports.
    pub async fn start() -> Self {
        Self::start_with(|_| {}).await
    }

    /// Like [`start`](Self::start), with adjusted settings.
    pub async fn start_with(configure: fn(&mut ReplicaSettings)) -> Self {
        let data = tempfile::tempdir().expect("a temporary directory");
        let mut listeners = Vec::new();
        let mut peers = BTreeMap::new();
        for id in [1, 2, 3].map(ReplicaId) {
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
            peers.insert(id, listener.local_addr().expect("an address").to_string());
            listeners.push((id, listener));
        }
        let mut cluster = Self {
            data,
            peers,
            configure,
            running: BTreeMap::new(),
        };
        for (id, listener) in listeners {
            cluster.spawn(id, listener);
        }
        cluster
    }

    /// Starts three replicas and waits for a leader. Also returns the leader's id, a client for it, and the
    /// cluster id.
    pub async fn start_with_leader() -> (Self, ReplicaId, CoordinatorClient<Channel>, ClusterId) {
        let cluster = Self::start().await;
        let (leader, cluster_id) = cluster.leader().await;
        let client = cluster.client(leader).await;
        (cluster, leader, client, cluster_id)
    }

    /// Starts or restarts one replica on its data directory and port.
    pub async fn start_replica(&mut self, id: ReplicaId) {
        let address = self.peers[&id].clone();
        let listener = eventually("the port is free again", async || {
            TcpListener::bind(&address).await.ok()
        })
        .await;
        self.spawn(id, listener);
    }

    pub fn settings(&self, id: ReplicaId) -> ReplicaSettings {
        let cluster = "test".parse().expect("a valid cluster name");
        let mut settings = ReplicaSettings::new(
            cluster,
            id,
            self.peers.clone(),
            self.data.path().join(format!("replica-{id}")),
        );
        settings.segment_bytes = 1 << 20;
        // Many clusters share a few cores during a test run, and a descheduled leader must not be taken for
        // dead.
        settings.min_election_timeout_ms = 1_000;
        settings.max_election_timeout_ms = 2_000;
        (self.configure)(&mut settings);
        settings
    }

    fn spawn(&mut self, id: ReplicaId, listener: TcpListener) {
        let settings = self.settings(id);
        let (shutdown, kill) = (CancellationToken::new(), CancellationToken::new());
        let listener = listener.into_std().expect("a listener");
        let (stop, killed) = (shutdown.clone(), kill.clone());
        let thread = thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .expect("a runtime");
            runtime.block_on(async {
                let listener = TcpListener::from_std(listener).expect("a listener");
                tokio::select! {
                    result = run(settings, listener, stop) => Some(result),
                    () = killed.cancelled() => None,
                }
            })
        });
        let running = RunningReplica {
            shutdown,
            kill,
            thread,
        };
        assert!(
            self.running.insert(id, running).is_none(),
            "the replica is not already running"
        );
    }

    /// Simulates a crash by dropping the replica with its tasks and sockets. `tests/processes` kills real
    /// processes.
    pub fn kill(&mut self, id: ReplicaId) {
        let running = self.running.remove(&id).expect("the replica is running");
        running.kill.cancel();
        assert!(
            running.thread.join().expect("no panic").is_none(),
            "the replica did not stop before it was killed"
        );
    }

    /// Shuts the replica down gracefully.
    pub fn shut_down(&mut self, id: ReplicaId) -> Result<(), RunError> {
        let running = self.running.remove(&id).expect("the replica is running");
        running.shutdown.cancel();
        running
            .thread
            .join()
            .expect("no panic")
            .expect("the replica was not killed")
    }

    pub fn ids(&self) -> Vec<ReplicaId> {
        self.running.keys().copied().collect()
    }

    pub async fn client(&self, id: ReplicaId) -> CoordinatorClient<Channel> {
        client(&self.peers[&id]).await
    }

    pub async fn admin(&self, id: ReplicaId) -> AdminClient<Channel> {
        let client = AdminClient::connect(format!("http://{}", self.peers[&id])).await;
        client.expect("the replica is listening")
    }

    pub async fn status(&self, id: ReplicaId) -> Option<v1::StatusResponse> {
        let client = CoordinatorClient::connect(format!("http://{}", self.peers[&id])).await;
        let reply = client.ok()?.status(v1::StatusRequest {}).await;
        Some(reply.ok()?.into_inner())
    }

    /// Waits for a serving leader that every running replica follows.
    pub async fn leader(&self) -> (ReplicaId, ClusterId) {
        eventually("a leader serves and is followed", async || {
            let mut leaders = Vec::new();
            let mut cluster_id = None;
            for id in self.ids() {
                let status = self.status(id).await?;
                leaders.push(status.leader);
                if status.role == "leader" {
                    cluster_id = Some(ClusterId(status.cluster_id[..].try_into().expect("16 bytes")));
                }
            }
            leaders.dedup();
            match leaders[..] {
                [leader] => Some((ReplicaId(u8::try_from(leader).expect("a replica")), cluster_id?)),
                _ => None,
            }
        })
        .await
    }

    /// Returns the leader, its followers and the cluster id.
    pub async fn roles(&self) -> (ReplicaId, Vec<ReplicaId>, ClusterId) {
        let (leader, cluster_id) = self.leader().await;
        (
            leader,
            self.ids().into_iter().filter(|id| *id != leader).collect(),
            cluster_id,
        )
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        for running in std::mem::take(&mut self.running).into_values() {
            running.kill.cancel();
            let _ = running.thread.join();
        }
    }
}

pub async fn client(address: &str) -> CoordinatorClient<Channel> {
    CoordinatorClient::connect(format!("http://{address}"))
        .await
        .expect("the replica is listening")
}

pub struct RawSession {
    requests: mpsc::Sender<v1::SessionRequests>,
    responses: Streaming<v1::SessionResponses>,
    buffer: std::collections::VecDeque<v1::SessionResponse>,
}

impl RawSession {
    pub async fn open(client: &mut CoordinatorClient<Channel>) -> Self {
        let (requests, stream) = mpsc::channel(16);
        let responses = client
            .session(ReceiverStream::new(stream))
            .await
            .expect("a session")
            .into_inner();
        Self {
            requests,
            responses,
            buffer: std::collections::VecDeque::new(),
        }
    }

    /// Opens a session and attaches a database.
    pub async fn attached(
        client: &mut CoordinatorClient<Channel>,
        resource: ResourceId,
    ) -> (Self, ClusterId) {
        let mut session = Self::open(client).await;
        let attach = SessionRequest::Attach {
            request: RequestId(1),
            cluster_id: None,
            instance: None,
            resources: vec![resource.into()],
            for_recovery: false,
        };
        session.send([attach]).await;
        // Deliveries may arrive before or after the attach response.
        let mut before = Vec::new();
        loop {
            let response = session
                .next_wire()
                .await
                .expect("no error status")
                .expect("a response");
            match SessionResponse::try_from(response.clone()).expect("well formed") {
                SessionResponse::Attached {
                    request: RequestId(1),
                    cluster_id,
                    ..
                } => {
                    session.buffer.extend(before);
                    return (session, cluster_id);
                }
                SessionResponse::Deliver { .. } => before.push(response),
                other => panic!("not attached: {other:?}"),
            }
        }
    }

    pub async fn send(&self, requests: impl IntoIterator<Item = SessionRequest>) {
        self.send_wire(requests.into_iter().map(Into::into).collect())
            .await;
    }

    /// Requests a commit and waits for the decision.
    pub async fn commit(&mut self, number: u64, gtid: Gtid, cluster_id: ClusterId, branches: &[BranchRef]) {
        let request = RequestId(number);
        let command = commit(gtid, cluster_id, branches).encode();
        self.send([SessionRequest::Decide {
            request,
            command,
            hints: RoutingHints::NONE,
            report: EncodedReport::NONE,
        }])
        .await;
        let committed = SessionResponse::Recorded {
            request,
            decision: Decision::Committed,
        };
        while self.next().await != committed {}
    }

    pub async fn send_wire(&self, requests: Vec<v1::SessionRequest>) {
        self.requests
            .send(v1::SessionRequests {
                requests,
                acknowledged: Vec::new(),
            })
            .await
            .expect("the session is open");
    }

    pub async fn next(&mut self) -> SessionResponse {
        self.next_wire()
            .await
            .expect("no error status")
            .expect("a response")
            .try_into()
            .expect("well formed")
    }

    /// Returns the next response in its wire form, or `None` when the stream ends normally.
    pub async fn next_wire(&mut self) -> Result<Option<v1::SessionResponse>, Status> {
        loop {
            if let Some(response) = self.buffer.pop_front() {
                return Ok(Some(response));
            }
            let message = timeout(STEP_TIMEOUT, self.responses.message())
                .await
                .expect("a response within the step timeout");
            match message? {
                Some(message) => self.buffer.extend(unpack_responses(message)),
                None => return Ok(None),
            }
        }
    }

    /// Returns the status with which the session closes, skipping any responses before it.
    pub async fn end(&mut self) -> Status {
        loop {
            match self.next_wire().await {
                Ok(Some(_)) => {}
                Ok(None) => panic!("the session ended without a status"),
                Err(status) => return status,
            }
        }
    }
}

/// Unpacks a message into individual responses.
fn unpack_responses(message: v1::SessionResponses) -> Vec<v1::SessionResponse> {
    let mut all = message.responses;
    all.extend(message.committed.into_iter().map(|request| {
        v1::SessionResponse::from(SessionResponse::Recorded {
            request: RequestId(request),
            decision: Decision::Committed,
        })
    }));
    for packed in &message.delivered {
        let (resource, branches) = wire::unpack_branches(packed).expect("well formed");
        all.extend(branches.into_iter().map(|branch| {
            v1::SessionResponse::from(SessionResponse::Deliver {
                branch,
                resource,
                outcome: Outcome::Committed,
            })
        }));
    }
    all
}

pub fn now() -> UnixMillis {
    WallClock::system().now()
}

pub fn gtid() -> Gtid {
    gtid_at(now())
}

pub fn gtid_at(time: UnixMillis) -> Gtid {
    let mut random = [0; 10];
    getrandom::fill(&mut random).expect("random numbers");
    Gtid::new(time, random)
}

pub fn resource(n: u8) -> ResourceId {
    ResourceId([n; 16])
}

pub fn named(n: u64, resource: ResourceId) -> BranchRef {
    BranchRef {
        call: CallId(n),
        execution: ExecutionId(n + 1_000),
        resource,
    }
}

/// Returns the delivery of a commit to one branch's database.
pub fn deliver(gtid: Gtid, named: &BranchRef) -> SessionResponse {
    SessionResponse::Deliver {
        branch: named.id(gtid),
        resource: named.resource,
        outcome: Outcome::Committed,
    }
}

pub fn commit(gtid: Gtid, cluster_id: ClusterId, branches: &[BranchRef]) -> Decide {
    Decide {
        cluster_id,
        gtid,
        deadline: gtid.began_at().plus(30_000),
        proposal: Proposal::Commit {
            branches: branches.to_vec(),
            read_only_count: 0,
        },
        required_locks: Vec::new(),
    }
}

/// Returns the unary RPC request for the same commit.
pub fn commit_call(gtid: Gtid, cluster_id: ClusterId, branches: &[BranchRef]) -> v1::CommitRequest {
    v1::CommitRequest {
        gtid: gtid.to_bytes().to_vec().into(),
        cluster_id: cluster_id.0.to_vec().into(),
        deadline_unix_ms: gtid.began_at().plus(30_000).0,
        branches: branches.iter().cloned().map(Into::into).collect(),
        read_only_count: 0,
        locks: vec![],
    }
}

/// Returns the unary RPC request for an abort.
pub fn abort_call(gtid: Gtid, cluster_id: ClusterId, reason: &str) -> v1::AbortRequest {
    v1::AbortRequest {
        gtid: gtid.to_bytes().to_vec().into(),
        cluster_id: cluster_id.0.to_vec().into(),
        deadline_unix_ms: gtid.began_at().plus(30_000).0,
        reason: reason.to_owned(),
        branches: Vec::new(),
    }
}
