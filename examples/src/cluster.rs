//! A coordinator cluster of three replica processes. Each replica's `Status` RPC reports only that replica's
//! state.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use synod_proto::v1::StatusRequest;
use synod_proto::v1::StatusResponse;
use synod_proto::v1::coordinator_client::CoordinatorClient;
use tonic::transport::{Channel, Endpoint};

use crate::process::{Process, ProcessError};

/// Smallest cluster size that tolerates the loss of one replica.
const REPLICA_COUNT: u8 = 3;

/// Maximum time to wait for an election or for a replica to catch up. An election takes well under a second;
/// the rest is margin for a loaded machine.
const LEADER_TIMEOUT: Duration = Duration::from_secs(30);

/// Timeout of one `Status` call. A live replica responds within a millisecond.
const STATUS_TIMEOUT: Duration = Duration::from_millis(500);

/// Interval between status polls.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Error returned by [`Cluster`] operations.
#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    /// A replica process failed.
    #[error(transparent)]
    Process(#[from] ProcessError),
    /// The cluster did not reach the expected state in time.
    #[error("timed out after {LEADER_TIMEOUT:?} waiting for {waited_for}\n{log_tails}")]
    Timeout {
        /// Description of the expected state.
        waited_for: String,
        /// Tail of each replica's log output.
        log_tails: String,
    },
}

/// Handle to the three replica processes. Dropping it kills them.
#[derive(Debug)]
pub struct Cluster {
    replicas: Vec<ReplicaHandle>,
    data: PathBuf,
    log_dir: PathBuf,
}

#[derive(Debug)]
struct ReplicaHandle {
    id: u8,
    process: Process,
    client: CoordinatorClient<Channel>,
}

impl Cluster {
    /// Starts the replicas, each with a data directory under `data`, and waits for a leader.
    pub async fn start(data: &Path, log_dir: &Path) -> Result<Self, ClusterError> {
        let mut cluster = Self {
            replicas: Vec::new(),
            data: data.to_owned(),
            log_dir: log_dir.to_owned(),
        };
        for id in 1..=REPLICA_COUNT {
            let process = cluster
                .start_process(id, SocketAddr::from(([127, 0, 0, 1], 0)))
                .await?;
            let client = CoordinatorClient::new(
                endpoint(process.address)
                    .connect_timeout(STATUS_TIMEOUT)
                    .connect_lazy(),
            );
            cluster.replicas.push(ReplicaHandle { id, process, client });
        }
        // The peer list can only be sent once every replica has bound its port.
        let peers = cluster.peers();
        for replica in &mut cluster.replicas {
            replica.process.send_line(&peers).await?;
        }
        cluster.await_leader(None).await?;
        Ok(cluster)
    }

    async fn start_process(&self, id: u8, listen: SocketAddr) -> Result<Process, ProcessError> {
        let data = self.data.join(format!("replica-{id}"));
        let args: Vec<OsString> = vec![
            "replica".into(),
            "--replica".into(),
            id.to_string().into(),
            "--listen".into(),
            listen.to_string().into(),
            "--data".into(),
            data.into(),
        ];
        Process::start(&format!("replica {id}"), args, &self.log_dir).await
    }

    /// Formats all replica addresses as the line that [`crate::replica`] parses.
    fn peers(&self) -> String {
        let peers: Vec<_> = self
            .replicas
            .iter()
            .map(|replica| format!("{}={}", replica.id, replica.process.address))
            .collect();
        peers.join(",")
    }

    /// Returns the replica processes.
    pub fn processes(&self) -> impl Iterator<Item = &Process> {
        self.replicas.iter().map(|replica| &replica.process)
    }

    /// Returns the replica addresses that participants connect to.
    pub fn coordinators(&self) -> Vec<String> {
        self.replicas
            .iter()
            .map(|replica| format!("http://{}", replica.process.address))
            .collect()
    }

    /// Returns the leader's id and status, or `None` if there is no leader.
    async fn leader(&self, except: Option<u8>) -> Option<(u8, StatusResponse)> {
        let requests = self
            .replicas
            .iter()
            .filter(|replica| Some(replica.id) != except)
            .map(async |replica| (replica.id, replica.status().await));
        let responses = futures::future::join_all(requests).await;
        let leaders = responses
            .into_iter()
            .filter_map(|(id, status)| Some((id, status?)))
            .filter(|(_, status)| status.role == "leader");
        // A deposed leader may still report itself as leader. The current one has the higher ballot.
        leaders.max_by_key(|(_, status)| {
            status
                .ballot
                .as_ref()
                .map(|ballot| (ballot.round, ballot.replica))
        })
    }

    /// Waits until a replica other than `except` is the leader.
    pub async fn await_leader(&self, except: Option<u8>) -> Result<(u8, StatusResponse), ClusterError> {
        self.poll("a leader to be elected", async || self.leader(except).await)
            .await
    }

    /// Sends SIGKILL to the leader. Returns its id and the time of the signal.
    pub async fn kill_leader(&mut self) -> Result<(u8, Instant), ClusterError> {
        let (leader, _) = self.await_leader(None).await?;
        let killed_at = Instant::now();
        self.replica(leader).process.send_kill()?;
        Ok((leader, killed_at))
    }

    /// Restarts a killed replica with the same address and data directory.
    pub async fn restart(&mut self, id: u8) -> Result<(), ClusterError> {
        self.replica(id).process.wait_for_exit().await?;
        let address = self.replica(id).process.address;
        let mut process = self.start_process(id, address).await?;
        process.send_line(&self.peers()).await?;
        self.replica(id).process = process;
        Ok(())
    }

    /// Waits until a replica has applied all slots that the leader had applied at the time of the call.
    pub async fn await_caught_up(&self, id: u8) -> Result<(), ClusterError> {
        let (_, leader) = self.await_leader(None).await?;
        let Some(replica) = self.replicas.iter().find(|replica| replica.id == id) else {
            return Ok(());
        };
        self.poll("the restarted replica to catch up", async || {
            replica
                .status()
                .await
                .filter(|status| status.applied_up_to >= leader.applied_up_to)
        })
        .await?;
        Ok(())
    }

    /// Returns the number of committed transactions with an acknowledgement missing from the replicated log.
    /// Callers learn of an acknowledgement before it is logged, so this first waits for the count to reach
    /// zero.
    pub async fn unfinished(&self) -> Result<u64, ClusterError> {
        let acknowledged = self.poll("all deliveries to be acknowledged", async || {
            self.leader(None)
                .await
                .filter(|(_, status)| status.unfinished_count == 0)
        });
        match acknowledged.await {
            Ok(_) => Ok(0),
            Err(_) => Ok(self.await_leader(None).await?.1.unfinished_count),
        }
    }

    /// Stops all replicas gracefully.
    pub async fn stop(mut self) -> Result<(), ClusterError> {
        for replica in &mut self.replicas {
            replica.process.stop().await?;
        }
        Ok(())
    }

    fn replica(&mut self, id: u8) -> &mut ReplicaHandle {
        self.replicas
            .iter_mut()
            .find(|replica| replica.id == id)
            .expect("the replica id belongs to this cluster")
    }

    async fn poll<T>(
        &self,
        waited_for: &str,
        mut probe: impl AsyncFnMut() -> Option<T>,
    ) -> Result<T, ClusterError> {
        let poll = async {
            loop {
                if let Some(found) = probe().await {
                    return found;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(LEADER_TIMEOUT, poll)
            .await
            .map_err(|_| ClusterError::Timeout {
                waited_for: waited_for.to_owned(),
                log_tails: self
                    .processes()
                    .map(|process| process.error("may still be running".into()).to_string())
                    .collect(),
            })
    }
}

impl ReplicaHandle {
    async fn status(&self) -> Option<StatusResponse> {
        let mut client = self.client.clone();
        let status = tokio::time::timeout(STATUS_TIMEOUT, client.status(StatusRequest {})).await;
        status.ok()?.ok().map(tonic::Response::into_inner)
    }
}

/// Returns a gRPC endpoint for a process's address.
pub fn endpoint(address: SocketAddr) -> Endpoint {
    Endpoint::from_shared(format!("http://{address}"))
        .expect("a socket address forms a valid URI")
        .tcp_nodelay(true)
}
