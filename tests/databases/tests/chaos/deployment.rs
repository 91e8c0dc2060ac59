//! The processes under test: three replicas, a PostgreSQL and a MariaDB server, and two instances of the
//! service of each. All traffic between them passes through the [`Network`].

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Instant;

use synod::BoxError;
use synod_conformance::PrivateServer;
use synod_rigs::cluster::{Cluster, REPLICAS};
use synod_rigs::process::{ChildProcess, ReservedPort, Signal, send_signal};

use super::database::BankDatabase;
use super::network::{Cut, Network, Node};
use crate::bank::start_service;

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
    pub(super) cluster: Cluster,
    network: Network,
    ports: [ReservedPort; 4],
    instances: BTreeMap<usize, ChildProcess>,
    /// The process ids of the paused database servers.
    paused: BTreeMap<usize, Vec<u32>>,
}

impl Deployment {
    /// One service uses PostgreSQL, and the other one `second`.
    pub(super) async fn start(
        directory: &Path,
        second: PrivateServer,
        accounts: &BTreeSet<String>,
    ) -> Result<Self, BoxError> {
        let mut this = Self {
            databases: [
                BankDatabase::create(PrivateServer::postgres()?, accounts.clone()).await?,
                BankDatabase::create(second, accounts.clone()).await?,
            ],
            cluster: Cluster::new("chaos", directory),
            network: Network::default(),
            ports: INSTANCES.map(|_| ReservedPort::take()),
            instances: BTreeMap::new(),
            paused: BTreeMap::new(),
        };
        for id in REPLICAS {
            let replica = Node::Replica(id);
            this.network.link(None, replica, &this.cluster.address(id)).await;
            this.cluster.advertise(id, &this.network.url(None, replica));
        }
        for from in INSTANCES {
            let (source, url) = (Some(Node::Instance(from)), &this.databases[from % 2].url);
            this.network.link(source, Node::Database(from % 2), url).await;
            for to in INSTANCES {
                let address = this.address(to);
                this.network.link(source, Node::Instance(to), &address).await;
            }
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
        self.network.url(Some(Node::Instance(from)), Node::Instance(to))
    }

    async fn start_node(&mut self, node: Node) -> Result<(), BoxError> {
        let process_id = match node {
            Node::Database(number) => return Ok(self.databases[number].server.start()?),
            Node::Instance(number) => {
                let database = self.network.url(Some(node), Node::Database(number % 2));
                let replicas = REPLICAS.map(|id| self.network.url(None, Node::Replica(id)));
                let arguments = ["http", &self.address(number), &database, &replicas.join(",")];
                let name = format!("instance-{number}");
                let process = start_service(&name, arguments, self.cluster.directory()).await;
                self.instances.entry(number).or_insert(process).id()
            }
            Node::Replica(id) => {
                self.cluster.start_replica(id).await;
                self.cluster.process_id(id)
            }
        };
        self.network.register(node, process_id);
        Ok(())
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
            (Fault::Kill, Node::Instance(number)) => self.instances.remove(&number).unwrap().kill().await,
            (Fault::Kill, Node::Replica(id)) => self.cluster.kill(id).await,
            (Fault::Pause, Node::Database(number)) => {
                self.paused.insert(number, self.databases[number].pause());
            }
            (Fault::Pause, Node::Instance(number)) => self.instances[&number].signal(Signal::STOP),
            (Fault::Pause, Node::Replica(id)) => self.cluster.pause(id),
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
        match (fault, node) {
            (Fault::Kill, _) => self.start_node(node).await?,
            (Fault::Pause, Node::Database(number)) => {
                for id in self.paused.remove(&number).unwrap().into_iter().rev() {
                    send_signal(id, Signal::CONT);
                }
            }
            (Fault::Pause, Node::Instance(number)) => self.instances[&number].signal(Signal::CONT),
            (Fault::Pause, Node::Replica(id)) => self.cluster.resume(id),
            _ => {}
        }
        Ok(())
    }

    /// Lets the silent connections deliver what they hold.
    pub(super) fn heal_network(&self) {
        self.network.heal(|_| true);
    }
}
