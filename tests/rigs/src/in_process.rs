//! An in-process three-replica cluster that runs the binary's code on real sockets and disks.

use std::collections::BTreeMap;
use std::thread;

use synod_coordinator::config::ReplicaSettings;
use synod_coordinator::server::{RunError, run};
use synod_proto::ids::{ClusterId, ReplicaId};
use synod_proto::v1;
use synod_proto::v1::admin_client::AdminClient;
use synod_proto::v1::coordinator_client::CoordinatorClient;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use crate::eventually;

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
