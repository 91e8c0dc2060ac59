//! The coordinator: three processes `synod start`, each with its own port and directory.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::Value;
use synod::Participant;
use synod_proto::ids::{Gtid, Lineage};
use synod_proto::session::TransactionStatus;
use synod_proto::v1;
use synod_proto::v1::coordinator_client::CoordinatorClient;
use tokio::process::Command;
use tonic::transport::{Channel, Endpoint};

use super::eventually;
use super::program::{Program, ReservedPort, Signal, command, run};

/// The replicas that a cluster begins with.
pub const REPLICAS: [u32; 3] = [1, 2, 3];

/// How long a question waits for a replica that is stopped, or that starts.
const ASK_TIMEOUT: Duration = Duration::from_secs(2);

/// A coordinator. Its replicas run unless they were killed.
#[derive(Debug)]
pub struct Cluster {
    name: String,
    directory: PathBuf,
    ports: BTreeMap<u32, ReservedPort>,
    running: BTreeMap<u32, Program>,
    stopped: Option<u32>,
}

impl Cluster {
    /// Three replicas that do not run yet, with their data and traces under `directory`.
    pub fn new(name: &str, directory: &Path) -> Self {
        Self {
            name: name.to_owned(),
            directory: directory.to_owned(),
            ports: REPLICAS.map(|id| (id, ReservedPort::take())).into(),
            running: BTreeMap::new(),
            stopped: None,
        }
    }

    pub async fn start(name: &str, directory: &Path) -> Self {
        let mut cluster = Self::new(name, directory);
        for id in REPLICAS {
            cluster.start_replica(id).await;
        }
        cluster
    }

    /// Where the traces are.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// The command that starts a replica of this cluster, running or not.
    pub fn command(&self, id: u32) -> Command {
        self.command_on(id, &self.data(id))
    }

    /// The same, with another directory.
    pub fn command_on(&self, id: u32, data: &Path) -> Command {
        let mut start = command("synod");
        start.arg("start");
        self.describe(&mut start, id, data);
        start
    }

    /// The command that makes a replica's directory from a backup.
    pub fn restore_command(&self, id: u32, backup: &Path) -> Command {
        let mut restore = command("synod");
        restore.args(["restore", "directory", "--from"]).arg(backup);
        self.describe(&mut restore, id, &self.data(id));
        restore
    }

    fn describe(&self, command: &mut Command, id: u32, data: &Path) {
        command.args(["--cluster", &self.name, "--replica", &id.to_string()]);
        command.arg("--data").arg(data);
        for (peer, port) in &self.ports {
            command.args(["--peer", &format!("{peer}={}", port.address())]);
        }
    }

    pub fn data(&self, id: u32) -> PathBuf {
        self.directory.join(format!("replica-{id}"))
    }

    pub async fn start_replica(&mut self, id: u32) {
        self.start_by(id, self.command(id)).await;
    }

    pub async fn start_by(&mut self, id: u32, command: Command) {
        let mut program = Program::start(&format!("replica-{id}"), command, &self.directory);
        assert_eq!(program.line("listening").await, self.address(id));
        assert!(
            self.running.insert(id, program).is_none(),
            "replica {id} runs already"
        );
    }

    pub async fn kill(&mut self, id: u32) {
        self.stopped.take_if(|stopped| *stopped == id);
        self.take(id).kill().await;
    }

    /// Kills a replica, deletes its directory, and starts it on an empty one.
    pub async fn wipe(&mut self, id: u32) {
        self.kill(id).await;
        std::fs::remove_dir_all(self.data(id)).unwrap();
        self.start_replica(id).await;
    }

    /// Starts further replicas. Their `--peer` options name all replicas.
    pub async fn expand(&mut self, ids: &[u32]) {
        self.ports
            .extend(ids.iter().map(|id| (*id, ReservedPort::take())));
        for id in ids {
            self.start_replica(*id).await;
        }
    }

    /// Kills a replica and deletes its directory. Replicas that start later are not told of it.
    pub async fn leave(&mut self, id: u32) {
        self.kill(id).await;
        std::fs::remove_dir_all(self.data(id)).unwrap();
        self.ports.remove(&id);
    }

    pub fn runs(&self, id: u32) -> bool {
        self.running.contains_key(&id)
    }

    /// Ends a replica by SIGTERM, and returns its exit code.
    pub async fn terminate(&mut self, id: u32) -> Option<i32> {
        self.take(id).terminate().await
    }

    /// Stops a replica with SIGSTOP: it keeps its connections and answers nothing.
    pub fn stop(&mut self, id: u32) {
        self.running[&id].signal(Signal::STOP);
        self.stopped = Some(id);
    }

    /// Lets a stopped replica go on.
    pub fn wake(&mut self, id: u32) {
        self.running[&id].signal(Signal::CONT);
        self.stopped = None;
    }

    fn take(&mut self, id: u32) -> Program {
        self.running
            .remove(&id)
            .unwrap_or_else(|| panic!("replica {id} does not run"))
    }

    /// Where a replica listens, running or not.
    pub fn address(&self, id: u32) -> String {
        self.ports[&id].address()
    }

    /// All addresses, as `--endpoints` takes them.
    pub fn addresses(&self) -> String {
        let addresses: Vec<_> = self.ports.values().map(ReservedPort::address).collect();
        addresses.join(",")
    }

    /// A participant in this process, connected to the leader.
    pub async fn participant(&self) -> Participant {
        let addresses = self.ports.values().map(ReservedPort::address);
        let participant = Participant::builder().coordinators(addresses).connect().await;
        participant.expect("a replica leads")
    }

    /// The answer of `synod` to a command: its exit code, and the JSON.
    pub async fn ask(&self, words: &[&str]) -> (Option<i32>, Value) {
        let mut synod = command("synod");
        synod
            .args(words)
            .args(["--endpoints", &self.addresses(), "--json"]);
        let output = run(synod).await;
        let json = serde_json::from_slice(&output.stdout).unwrap_or_default();
        (output.status.code(), json)
    }

    /// What a running replica wrote to stderr.
    pub fn trace(&self, id: u32) -> String {
        self.running[&id].trace()
    }

    pub async fn client(&self, id: u32) -> Option<CoordinatorClient<Channel>> {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.address(id))).ok()?;
        let channel = endpoint
            .connect_timeout(ASK_TIMEOUT)
            .timeout(ASK_TIMEOUT)
            .connect()
            .await
            .ok()?;
        Some(CoordinatorClient::new(channel))
    }

    pub async fn status(&self, id: u32) -> Option<v1::StatusReply> {
        let reply = self.client(id).await?.status(v1::StatusRequest {}).await;
        Some(reply.ok()?.into_inner())
    }

    /// Waits for a leader that every running replica follows, and that no running replica lags behind.
    pub async fn leader(&self) -> u32 {
        eventually("one leader that all running replicas follow", async || {
            let mut views = Vec::new();
            for id in self.running.keys().filter(|id| Some(**id) != self.stopped) {
                views.push(self.status(*id).await?);
            }
            let leader = views.iter().find(|view| view.role == "leader")?;
            let is_whole = views
                .iter()
                .all(|view| view.leader == leader.replica && view.applied_up_to >= leader.applied_up_to);
            is_whole.then_some(leader.replica)
        })
        .await
    }

    /// Waits for a leader, but not for the followers, which always lag a little under load.
    pub async fn busy_leader(&self) -> u32 {
        eventually("a leader", async || {
            for id in self.running.keys().filter(|id| Some(**id) != self.stopped) {
                if self.status(*id).await.is_some_and(|view| view.role == "leader") {
                    return Some(*id);
                }
            }
            None
        })
        .await
    }

    pub async fn leader_client(&self) -> (CoordinatorClient<Channel>, Lineage) {
        let leader = self.leader().await;
        eventually("the leader answers", async || {
            let lineage = self.status(leader).await?.lineage;
            Some((self.client(leader).await?, Lineage(lineage[..].try_into().ok()?)))
        })
        .await
    }

    /// Waits for the outcome of a transaction in the log.
    pub async fn outcome(&self, gtid: Gtid) -> TransactionStatus {
        eventually("an outcome in the log", async || {
            for id in self.running.keys().filter(|id| Some(**id) != self.stopped) {
                let gtid = gtid.to_bytes().to_vec().into();
                // A follower does not answer, and the next replica is asked.
                let Ok(reply) = self.client(*id).await?.outcome(v1::OutcomeRequest { gtid }).await else {
                    continue;
                };
                let status = TransactionStatus::try_from(reply.into_inner()).ok()?;
                return (status != TransactionStatus::Undecided).then_some(status);
            }
            None
        })
        .await
    }

    /// Waits until no committed transaction lacks an acknowledgement.
    pub async fn all_delivered(&self) {
        eventually("every commit is delivered and acknowledged", async || {
            let leader = self.leader().await;
            (self.status(leader).await?.unfinished_count == 0).then_some(())
        })
        .await;
    }
}
