//! The shop as in production: two instances of each service behind a load balancer, two database servers and three
//! replicas.

use std::collections::BTreeMap;

use crate::cluster::{Cluster, REPLICAS};
use crate::process::{ChildProcess, ReservedPort, Signal, binary, command};
use crate::proxy::Proxy;
use crate::wait_for_listener;
use sqlx::{Connection as _, MySqlConnection, PgConnection};
use synod_conformance::PrivateServer;
use tempfile::TempDir;

/// A service's name and the number of its instance.
pub type Instance = (&'static str, usize);

const SERVICES: [&str; 4] = ["orders", "inventory", "payments", "shipping"];

/// In the mixed shop, each instance of a service has one as its sidecar.
const AGENTS: [&str; 4] = [
    "orders-agent",
    "inventory-agent",
    "payments-agent",
    "shipping-agent",
];

pub struct ShopDeployment {
    is_mixed: bool,
    pub running: BTreeMap<Instance, ChildProcess>,
    pub ports: BTreeMap<Instance, ReservedPort>,
    /// The URL of each service's load balancer.
    pub urls: BTreeMap<&'static str, String>,
    _balancers: Vec<Proxy>,
    pub databases: BTreeMap<&'static str, String>,
    pub cluster: Cluster,
    pub postgres: PrivateServer,
    pub mysql: PrivateServer,
    directory: TempDir,
}

impl ShopDeployment {
    /// All instances start at once, on empty databases.
    pub async fn start(is_mixed: bool, mysql: PrivateServer) -> Self {
        Self::with_cluster(is_mixed, mysql, |cluster| cluster).await
    }

    pub async fn with_cluster(
        is_mixed: bool,
        mysql: PrivateServer,
        configure: fn(Cluster) -> Cluster,
    ) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let postgres = PrivateServer::postgres().unwrap();
        let names = Vec::from_iter(
            SERVICES
                .into_iter()
                .chain(AGENTS.into_iter().filter(|_| is_mixed)),
        );
        let ports = names
            .iter()
            .flat_map(|&name| [0, 1].map(|number| ((name, number), ReservedPort::take())));
        let ports: BTreeMap<_, _> = ports.collect();
        let (mut urls, mut balancers, mut databases) = (BTreeMap::new(), Vec::new(), BTreeMap::new());
        for service in SERVICES {
            let server = if service == "inventory" { &mysql } else { &postgres };
            databases.insert(service, server.create_database(service).unwrap());
        }
        for service in names {
            let backends = [0, 1].map(|number| ports[&(service, number)].address());
            let balancer = Proxy::to_any(&[&backends[0], &backends[1]]).await;
            urls.insert(service, format!("http://{}", balancer.address));
            balancers.push(balancer);
        }
        let mut cluster = configure(Cluster::new("shop", directory.path()));
        cluster.start_all().await;
        let mut shop = Self {
            is_mixed,
            running: BTreeMap::new(),
            ports,
            urls,
            _balancers: balancers,
            databases,
            cluster,
            postgres,
            mysql,
            directory,
        };
        shop.start_instances(&shop.instances()).await;
        shop
    }

    pub fn instances(&self) -> Vec<Instance> {
        self.ports.keys().copied().collect()
    }

    pub async fn start_instances(&mut self, instances: &[Instance]) {
        let coordinators = REPLICAS.map(|id| format!("http://{}", self.cluster.address(id)));
        for &instance @ (service, number) in instances {
            let mut start = command("shop");
            let owner = service.trim_end_matches("-agent");
            let socket = self.directory.path().join(format!("{owner}-{number}.sock"));
            start
                .args([if self.is_mixed { "mixed" } else { "service" }, service])
                .envs([
                    ("LISTEN", &*self.ports[&instance].address()),
                    ("DATABASE_URL", &self.databases[owner]),
                    ("SYNOD_AGENT", &format!("unix://{}", socket.display())),
                    ("SYNOD_ENDPOINTS", &coordinators.join(",")),
                    ("INVENTORY_URL", &self.urls["inventory"]),
                    ("PAYMENTS_URL", &self.urls["payments"]),
                    ("SHIPPING_URL", &self.urls["shipping"]),
                    ("NO_COLOR", "1"),
                ]);
            if self.is_mixed {
                start
                    .env("EVENTS_URL", &self.urls["shipping-agent"])
                    .env("SYNOD_BINARY", binary("synod"));
            }
            let process = ChildProcess::start(&format!("{service}-{number}"), start, self.directory.path());
            self.running.insert(instance, process);
        }
        for instance in instances {
            wait_for_listener(
                self.running.get_mut(instance).unwrap(),
                &self.ports[instance].address(),
            )
            .await;
        }
    }

    /// Kills the instances at the same time. Panics if one of them had already exited.
    pub async fn kill_instances(&mut self, instances: &[Instance]) {
        for instance in instances {
            self.running[instance].signal(Signal::STOP);
        }
        for instance in instances {
            self.running.remove(instance).unwrap().kill().await;
        }
    }

    pub async fn connect(&self, service: &str) -> PgConnection {
        PgConnection::connect(&self.databases[service]).await.unwrap()
    }

    pub async fn connect_inventory(&self) -> MySqlConnection {
        MySqlConnection::connect(&self.databases["inventory"])
            .await
            .unwrap()
    }
}

impl Drop for ShopDeployment {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.directory.disable_cleanup(true);
            eprintln!("the logs are in {}", self.directory.path().display());
        }
    }
}
