//! A coordinator cluster of three `synod start` processes, each with its own port and data directory.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::Value;
use synod::Participant;
use synod_proto::ids::{ClusterId, Gtid};
use synod_proto::net::Connector;
use synod_proto::session::TransactionStatus;
use synod_proto::v1;
use synod_proto::v1::coordinator_client::CoordinatorClient;
use synod_tls::Tls;
use tokio::process::Command;
use tonic::transport::{Channel, Endpoint};

use super::certificates::{OPERATOR, replica_host, roles_file, tls_dir};
use super::eventually;
use super::process::{ChildProcess, ReservedPort, Signal, command, pause_processes, run};
use super::proxy::Proxy;

/// Ids of a cluster's initial replicas.
pub const REPLICAS: [u32; 3] = [1, 2, 3];

/// Timeout of a request to a replica that is paused or still starting.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// A coordinator cluster under test control.
#[derive(Debug)]
pub struct Cluster {
    name: String,
    directory: PathBuf,
    ports: BTreeMap<u32, ReservedPort>,
    /// Empty unless the replicas serve metrics.
    metrics_ports: BTreeMap<u32, ReservedPort>,
    /// The addresses that replicas advertise instead of their own.
    advertised: BTreeMap<u32, String>,
    /// The `synod` binary, if it is not the one that was built with the test.
    binary: Option<PathBuf>,
    has_stable_leader: bool,
    running: BTreeMap<u32, ChildProcess>,
    paused: Option<u32>,
    /// The operator's credentials, if the cluster uses TLS.
    tls: Option<Tls>,
}

impl Cluster {
    /// Creates a three-replica cluster without starting it. Data and logs go under `directory`.
    pub fn new(name: &str, directory: &Path) -> Self {
        Self {
            name: name.to_owned(),
            directory: directory.to_owned(),
            ports: REPLICAS.map(|id| (id, ReservedPort::take())).into(),
            metrics_ports: BTreeMap::new(),
            advertised: BTreeMap::new(),
            binary: None,
            has_stable_leader: false,
            running: BTreeMap::new(),
            paused: None,
            tls: None,
        }
    }

    /// Like [`new`](Self::new), with one replica that advertises a proxy's address. A session thus cannot get around the proxy's faults.
    pub async fn alone_behind_proxy(name: &str, directory: &Path) -> (Self, Proxy) {
        let (mut cluster, [only, ..]) = (Self::new(name, directory), REPLICAS);
        cluster.ports.retain(|id, _| *id == only);
        let proxy = Proxy::to(&cluster.address(only)).await;
        cluster.advertise(only, &proxy.address);
        (cluster, proxy)
    }

    /// Like [`new`](Self::new), with mutual TLS and these replicas. Their [certificates](super::certificates), the
    /// operator's and the roles file must exist.
    pub fn with_tls(name: &str, directory: &Path, ids: &[u32]) -> Self {
        let port = |id: &u32| (*id, ReservedPort::take_on(&replica_host(*id)));
        Self {
            ports: ids.iter().map(port).collect(),
            tls: Some(Tls::from_dir(tls_dir(directory, OPERATOR)).unwrap()),
            ..Self::new(name, directory)
        }
    }

    /// Gives each current replica a [metrics port](Self::metrics_address), from its next start.
    #[must_use]
    pub fn with_metrics(mut self) -> Self {
        self.metrics_ports = self.ports.keys().map(|id| (*id, ReservedPort::take())).collect();
        self
    }

    /// Lengthens the election timeout to 2 s, for tests that an unplanned election on a loaded machine would fail.
    #[must_use]
    pub fn with_stable_leader(mut self) -> Self {
        self.has_stable_leader = true;
        self
    }

    /// Uses another `synod` binary. Its processes outlive a caller that is killed.
    #[must_use]
    pub fn with_binary(mut self, binary: &Path) -> Self {
        self.binary = Some(binary.to_owned());
        self
    }

    /// Makes peers and redirected clients look for a replica at another address, such as a proxy's.
    pub fn advertise(&mut self, id: u32, address: &str) {
        self.advertised.insert(id, address.to_owned());
    }

    pub async fn start(name: &str, directory: &Path) -> Self {
        let mut cluster = Self::new(name, directory);
        cluster.start_all().await;
        cluster
    }

    /// Starts every replica.
    pub async fn start_all(&mut self) {
        for id in self.ports.keys().copied().collect::<Vec<_>>() {
            self.start_replica(id).await;
        }
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the directory that holds the log files.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Returns the command that starts a replica of this cluster, whether or not it is running.
    pub fn command(&self, id: u32) -> Command {
        self.command_on(id, &self.data(id))
    }

    /// Like `command`, but with a different data directory.
    pub fn command_on(&self, id: u32, data: &Path) -> Command {
        let mut start = self.synod();
        start.arg("start");
        start.args(self.replica_args(id, data));
        if self.advertised.contains_key(&id) {
            start.args(["--listen", &self.address(id)]);
        }
        if self.has_stable_leader {
            start.env("SYNOD_MIN_ELECTION_TIMEOUT_MS", "2000");
        }
        if let Some(port) = self.metrics_ports.get(&id) {
            start.args(["--metrics-listen", &port.address()]);
        }
        if self.tls.is_some() {
            start.env(
                "SYNOD_TLS_DIR",
                tls_dir(&self.directory, &format!("replica/{id}")),
            );
            start.env("SYNOD_ROLES", roles_file(&self.directory));
        }
        start
    }

    /// Returns the command that restores a replica's data directory from a backup.
    pub fn restore_command(&self, id: u32, backup: &Path) -> Command {
        let mut restore = self.synod();
        restore.args(["restore", "directory", "--from"]).arg(backup);
        restore.args(self.replica_args(id, &self.data(id)));
        restore
    }

    fn synod(&self) -> Command {
        self.binary
            .as_ref()
            .map_or_else(|| command("synod"), Command::new)
    }

    /// Returns the flags that stand for a replica's configuration file.
    pub fn replica_args(&self, id: u32, data: &Path) -> Vec<String> {
        let mut args = vec![
            format!("--cluster={}", self.name),
            format!("--replica={id}"),
            format!("--data={}", data.display()),
        ];
        for (peer, port) in &self.ports {
            let address = self.advertised.get(peer).cloned().unwrap_or(port.address());
            args.push(format!("--peer={peer}={address}"));
        }
        args
    }

    pub fn data(&self, id: u32) -> PathBuf {
        self.directory.join(format!("replica-{id}"))
    }

    pub async fn start_replica(&mut self, id: u32) {
        self.start_with(id, self.command(id)).await;
    }

    pub async fn start_with(&mut self, id: u32, command: Command) {
        let address = self.address(id);
        assert_eq!(self.spawn(id, command).line("listening").await, address);
    }

    /// Runs any command as a replica, without waiting until it listens.
    pub fn spawn(&mut self, id: u32, command: Command) -> &mut ChildProcess {
        assert!(!self.is_running(id), "replica {id} is already running");
        let process = ChildProcess::start(&format!("replica-{id}"), command, &self.directory);
        self.running.entry(id).or_insert(process)
    }

    pub async fn kill(&mut self, id: u32) {
        self.paused.take_if(|paused| *paused == id);
        self.take(id).kill().await;
    }

    /// Kills a replica, deletes its data directory and restarts it on an empty one.
    pub async fn wipe(&mut self, id: u32) {
        self.kill(id).await;
        std::fs::remove_dir_all(self.data(id)).unwrap();
        self.start_replica(id).await;
    }

    /// Starts additional replicas. Their `--peer` options list all replicas.
    pub async fn expand(&mut self, ids: &[u32]) {
        let take = |id: u32| match self.tls {
            Some(_) => ReservedPort::take_on(&replica_host(id)),
            None => ReservedPort::take(),
        };
        let ports: Vec<_> = ids.iter().map(|id| (*id, take(*id))).collect();
        self.ports.extend(ports);
        for id in ids {
            self.start_replica(*id).await;
        }
    }

    /// Kills a replica and deletes its data directory. Replicas started later do not list it as a peer.
    pub async fn leave(&mut self, id: u32) {
        self.kill(id).await;
        std::fs::remove_dir_all(self.data(id)).unwrap();
        self.ports.remove(&id);
    }

    pub fn is_running(&self, id: u32) -> bool {
        self.running.contains_key(&id)
    }

    /// Stops a replica with SIGTERM and returns its exit code.
    pub async fn terminate(&mut self, id: u32) -> Option<i32> {
        self.take(id).terminate().await
    }

    /// Pauses a replica with SIGSTOP. It keeps its connections but does not respond.
    pub fn pause(&mut self, id: u32) {
        pause_processes(&[self.process_id(id)]);
        self.paused = Some(id);
    }

    /// Pauses every replica, so that nothing is decided and no leader is elected.
    pub fn pause_all(&self) {
        let ids: Vec<u32> = self.running.values().map(ChildProcess::id).collect();
        pause_processes(&ids);
    }

    /// Follows [`pause_all`](Self::pause_all), and leaves one replica paused.
    pub fn resume_all_except(&mut self, paused: u32) {
        for (_, replica) in self.running.iter().filter(|(id, _)| **id != paused) {
            replica.signal(Signal::CONT);
        }
        self.paused = Some(paused);
    }

    /// Resumes a paused replica.
    pub fn resume(&mut self, id: u32) {
        self.running[&id].signal(Signal::CONT);
        self.paused = None;
    }

    fn take(&mut self, id: u32) -> ChildProcess {
        self.running
            .remove(&id)
            .unwrap_or_else(|| panic!("replica {id} is not running"))
    }

    /// Returns a replica's listen address, whether or not it is running.
    pub fn address(&self, id: u32) -> String {
        self.ports[&id].address()
    }

    /// Returns the address of a replica's metrics port; see [`with_metrics`](Self::with_metrics).
    pub fn metrics_address(&self, id: u32) -> String {
        self.metrics_ports[&id].address()
    }

    /// Returns all addresses in the format of `--endpoints`.
    pub fn addresses(&self) -> String {
        let addresses: Vec<_> = self.ports.values().map(ReservedPort::address).collect();
        addresses.join(",")
    }

    /// Returns an in-process participant that is connected to the leader.
    pub async fn participant(&self) -> Participant {
        let addresses = self.ports.values().map(ReservedPort::address);
        let participant = Participant::builder().coordinators(addresses).connect().await;
        participant.expect("the cluster has a leader")
    }

    /// Runs a `synod` subcommand against this cluster and returns its exit code and JSON output.
    pub async fn cli(&self, arguments: &[&str]) -> (Option<i32>, Value) {
        let mut synod = self.cli_command(self.tls.as_ref().map(|_| OPERATOR), arguments);
        synod.arg("--json");
        let output = run(synod).await;
        let json = serde_json::from_slice(&output.stdout).unwrap_or_default();
        (output.status.code(), json)
    }

    /// Returns the command of a `synod` subcommand against this cluster, with the named certificate or without TLS.
    pub fn cli_command(&self, certificate: Option<&str>, arguments: &[&str]) -> Command {
        let mut synod = self.synod();
        synod.args(arguments).env("SYNOD_ENDPOINTS", self.addresses());
        synod.envs(certificate.map(|name| ("SYNOD_TLS_DIR", tls_dir(&self.directory, name))));
        synod
    }

    /// Returns the process id of a running replica.
    pub fn process_id(&self, id: u32) -> u32 {
        self.running[&id].id()
    }

    /// Returns the log output (stderr) of a running replica.
    pub fn log_output(&self, id: u32) -> String {
        self.running[&id].log_output()
    }

    /// Connects to a replica, with the operator's certificate if the cluster uses TLS.
    pub async fn channel(&self, id: u32) -> Option<Channel> {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.address(id))).ok()?;
        let endpoint = endpoint.connect_timeout(REQUEST_TIMEOUT).timeout(REQUEST_TIMEOUT);
        let connector = self.tls.as_ref().map_or_else(Connector::tcp, Tls::connector);
        connector.connect(&endpoint).await.ok()
    }

    pub async fn client(&self, id: u32) -> Option<CoordinatorClient<Channel>> {
        self.channel(id).await.map(CoordinatorClient::new)
    }

    pub async fn status(&self, id: u32) -> Option<v1::StatusResponse> {
        let reply = self.client(id).await?.status(v1::StatusRequest {}).await;
        Some(reply.ok()?.into_inner())
    }

    /// Waits for a leader that every running replica follows and has caught up with. Under load the followers always
    /// lag, so they need to reach only the slot that the leader had applied when it was first seen.
    pub async fn leader(&self) -> u32 {
        let mut first_seen: Option<v1::StatusResponse> = None;
        eventually("all running replicas follow one leader", async || {
            let mut views = Vec::new();
            for id in self.running.keys().filter(|id| Some(**id) != self.paused) {
                views.push(self.status(*id).await?);
            }
            let leader = views.iter().find(|view| view.role == "leader")?;
            first_seen.take_if(|seen| seen.ballot != leader.ballot);
            let target = first_seen.get_or_insert_with(|| leader.clone()).applied_up_to;
            let is_caught_up = views
                .iter()
                .all(|view| view.leader == leader.replica && view.applied_up_to >= target);
            is_caught_up.then_some(leader.replica)
        })
        .await
    }

    /// Waits for a leader without waiting for the followers. A deposed leader claims the role until it hears of its
    /// successor, so the highest ballot decides.
    pub async fn busy_leader(&self) -> u32 {
        self.leader_other_than(None).await
    }

    /// Like [`busy_leader`](Self::busy_leader), but ignores a replica that may not know that it has been deposed.
    pub async fn leader_other_than(&self, deposed: Option<u32>) -> u32 {
        let ignored = [self.paused, deposed];
        eventually("a leader", async || {
            let mut leaders = Vec::new();
            for id in self.running.keys().filter(|id| !ignored.contains(&Some(**id))) {
                leaders.extend(self.status(*id).await.filter(|view| view.role == "leader"));
            }
            let ballot = |view: &&v1::StatusResponse| view.ballot.map(|one| (one.round, one.replica));
            Some(leaders.iter().max_by_key(ballot)?.replica)
        })
        .await
    }

    /// Waits until every running replica is connected to all of its peers.
    pub async fn wait_until_connected(&self) {
        for id in self.running.keys() {
            eventually("the replicas are connected", async || {
                let peers = self.status(*id).await?.peers;
                peers.iter().all(|peer| peer.connected).then_some(())
            })
            .await;
        }
    }

    pub async fn leader_client(&self) -> (CoordinatorClient<Channel>, ClusterId) {
        let leader = self.leader().await;
        eventually("the leader responds", async || {
            let cluster_id = self.status(leader).await?.cluster_id;
            Some((
                self.client(leader).await?,
                ClusterId(cluster_id[..].try_into().ok()?),
            ))
        })
        .await
    }

    /// Waits until a transaction's outcome is decided, and returns it.
    pub async fn outcome(&self, gtid: Gtid) -> TransactionStatus {
        eventually("the outcome is decided", async || {
            for id in self.running.keys().filter(|id| Some(**id) != self.paused) {
                let gtid = gtid.to_bytes().to_vec().into();
                // A follower rejects the request, so try the next replica.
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

    /// Waits until every branch of every committed transaction has been acknowledged.
    pub async fn wait_all_delivered(&self) {
        eventually("every commit is delivered and acknowledged", async || {
            let leader = self.leader().await;
            (self.status(leader).await?.unfinished_count == 0).then_some(())
        })
        .await;
    }
}
