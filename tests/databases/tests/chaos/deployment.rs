//! The processes under test: three replicas, a PostgreSQL and a MariaDB server, and two instances of the
//! service of each. All traffic between them passes through the [`Network`].

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, Instant};

use synod::BoxError;
use synod_conformance::PrivateServer;
use synod_processes::cluster::{Cluster, REPLICAS};
use synod_processes::eventually;
use synod_processes::process::{ChildProcess, ReservedPort, Signal, command, send_signal};

use super::database::BankDatabase;
use super::network::{Cut, Network, Node};

/// Instance `i` uses database `i % 2`. So `i ^ 1` and `i ^ 3` are the other service, and `i ^ 2` is its twin.
pub(super) const INSTANCES: [usize; 4] = [0, 1, 2, 3];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// SIGKILL.
    Kill,
    /// SIGSTOP.
    Pause,
    /// The existing connections go silent, and new ones work, as when a firewall loses its state.
    Silence,
    /// All connections go silent, as when a machine loses power or its network.
    BlackHole,
    /// Like `BlackHole`, but only for an instance's database connections. Its session keeps working.
    CutFromDatabase,
    /// Like `BlackHole`, but only for an instance's connections to the replicas. It keeps taking locks.
    CutFromCoordinator,
}

pub(super) struct Deployment {
    pub(super) databases: [BankDatabase; 2],
    /// Provides the replicas' ports and status. Their processes are in `processes`.
    cluster: Cluster,
    network: Network,
    ports: [ReservedPort; 4],
    /// The proxy through which an instance reaches another node, or any node reaches a replica.
    proxies: BTreeMap<(Option<usize>, Node), String>,
    processes: BTreeMap<Node, ChildProcess>,
    /// The process ids of the paused nodes.
    paused: BTreeMap<Node, Vec<u32>>,
}

impl Deployment {
    pub(super) async fn start(directory: &Path, accounts: &BTreeSet<String>) -> Result<Self, BoxError> {
        let mut this = Self {
            databases: [
                BankDatabase::create(PrivateServer::postgres()?, accounts.clone()).await?,
                BankDatabase::create(crate::start_mysql()?, accounts.clone()).await?,
            ],
            cluster: Cluster::new("chaos", directory),
            network: Network::default(),
            ports: INSTANCES.map(|_| ReservedPort::take()),
            proxies: BTreeMap::new(),
            processes: BTreeMap::new(),
            paused: BTreeMap::new(),
        };
        let mut links = Vec::from(REPLICAS.map(|id| (None, Node::Replica(id), this.cluster.address(id))));
        for from in INSTANCES {
            let database = this.databases[from % 2].address().to_owned();
            links.push((Some(from), Node::Database(from % 2), database));
            links.extend(INSTANCES.map(|to| (Some(from), Node::Instance(to), this.address(to))));
        }
        for (from, to, address) in links {
            let proxy = this.network.proxy(from.map(Node::Instance), to, address).await;
            this.proxies.insert((from, to), proxy);
        }
        for node in REPLICAS
            .map(Node::Replica)
            .into_iter()
            .chain(INSTANCES.map(Node::Instance))
        {
            this.start_node(node).await?;
        }
        Ok(this)
    }

    /// Returns the address at which the test reaches an instance, whatever is cut.
    pub(super) fn address(&self, instance: usize) -> String {
        self.ports[instance].address()
    }

    /// Returns the address at which one instance calls another.
    pub(super) fn route(&self, from: usize, to: usize) -> String {
        self.proxies[&(Some(from), Node::Instance(to))].clone()
    }

    async fn start_node(&mut self, node: Node) -> Result<(), BoxError> {
        let replicas = REPLICAS.map(|id| self.proxies[&(None, Node::Replica(id))].clone());
        let (name, command) = match node {
            Node::Database(number) => return Ok(self.databases[number].server.start()?),
            Node::Instance(number) => {
                let proxy = &self.proxies[&(Some(number), Node::Database(number % 2))];
                let database = self.databases[number % 2].url_via(proxy);
                let mut service = command("chaos_service");
                service.args([self.address(number), database, replicas.join(",")]);
                (format!("instance-{number}"), service)
            }
            Node::Replica(id) => {
                let mut replica = command("synod");
                replica.args(["start", "--cluster", "chaos", "--replica", &id.to_string()]);
                replica.args(["--listen", &self.cluster.address(id), "--data"]);
                replica.arg(self.cluster.data(id));
                for (peer, address) in REPLICAS.iter().zip(replicas) {
                    replica.args(["--peer", &format!("{peer}={address}")]);
                }
                (format!("replica-{id}"), replica)
            }
        };
        let mut process = ChildProcess::start(&name, command, self.cluster.directory());
        self.network.register(node, process.id());
        process.line("listening").await;
        self.processes.insert(node, process);
        Ok(())
    }

    /// Waits until a replica other than `except` leads, and returns it.
    pub(super) async fn leader(&self, except: Option<u32>) -> u32 {
        eventually("a leader", async || {
            for id in REPLICAS.into_iter().filter(|id| Some(*id) != except) {
                if self
                    .cluster
                    .status(id)
                    .await
                    .is_some_and(|view| view.role == "leader")
                {
                    return Some(id);
                }
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
            None
        })
        .await
    }

    /// Waits until every replica follows the same leader, so that the cluster tolerates the next fault.
    pub(super) async fn wait_for_all_replicas(&self) {
        eventually("every replica has caught up with one leader", async || {
            let leader = self.cluster.status(self.leader(None).await).await?;
            for id in REPLICAS {
                let view = self.cluster.status(id).await?;
                (view.leader == leader.replica && view.applied_up_to >= leader.applied_up_to).then_some(())?;
            }
            Some(())
        })
        .await;
    }

    pub(super) async fn inject(&mut self, node: Node, fault: Fault) -> Result<(), BoxError> {
        let cut = |from, opened_before| {
            self.network.cut(Cut {
                node,
                from,
                opened_before,
            });
        };
        match (fault, node) {
            (Fault::Kill, Node::Database(number)) => self.databases[number].server.kill()?,
            (Fault::Kill, _) => self.processes.remove(&node).unwrap().kill().await,
            (Fault::Pause, Node::Database(number)) => {
                self.paused.insert(node, self.databases[number].pause());
            }
            (Fault::Pause, _) => {
                self.processes[&node].signal(Signal::STOP);
                self.paused.insert(node, vec![self.processes[&node].id()]);
            }
            (Fault::Silence, _) => cut(|_| true, Some(Instant::now())),
            (Fault::BlackHole, _) => {
                // The old connections stay silent after `restore`.
                cut(|_| true, Some(Instant::now()));
                cut(|_| true, None);
            }
            (Fault::CutFromDatabase, _) => cut(|other| matches!(other, Node::Database(_)), None),
            (Fault::CutFromCoordinator, _) => cut(|other| matches!(other, Node::Replica(_)), None),
        }
        Ok(())
    }

    /// Makes a node reachable again through new connections.
    pub(super) async fn restore(&mut self, node: Node, fault: Fault) -> Result<(), BoxError> {
        self.network
            .heal(|cut| cut.node == node && cut.opened_before.is_none());
        for id in self.paused.remove(&node).into_iter().flatten().rev() {
            send_signal(id, Signal::CONT);
        }
        match fault {
            Fault::Kill => self.start_node(node).await,
            _ => Ok(()),
        }
    }

    /// Lets the silent connections deliver what they hold.
    pub(super) fn heal_network(&self) {
        self.network.heal(|_| true);
    }
}
