//! The shop as in production: two instances of each service behind a load balancer, two database servers and three
//! replicas.

use std::collections::BTreeMap;

use sqlx::{Connection as _, MySqlConnection, PgConnection};
use synod_conformance::PrivateServer;
use synod_processes::cluster::{Cluster, REPLICAS};
use synod_processes::eventually;
use synod_processes::process::{ChildProcess, ReservedPort, Signal, command};
use synod_processes::proxy::Proxy;
use tempfile::TempDir;
use tokio::net::TcpStream;

/// A service's name and the number of its instance.
pub(super) type Instance = (&'static str, usize);

const SERVICES: [&str; 4] = ["orders", "inventory", "payments", "shipping"];

pub(super) fn instances() -> Vec<Instance> {
    SERVICES
        .iter()
        .flat_map(|&service| [(service, 0), (service, 1)])
        .collect()
}

pub(super) struct ShopDeployment {
    running: BTreeMap<Instance, ChildProcess>,
    ports: BTreeMap<Instance, ReservedPort>,
    /// The URL of each service's load balancer.
    pub(super) urls: BTreeMap<&'static str, String>,
    _balancers: Vec<Proxy>,
    databases: BTreeMap<&'static str, String>,
    pub(super) cluster: Cluster,
    pub(super) postgres: PrivateServer,
    pub(super) mysql: PrivateServer,
    directory: TempDir,
}

impl ShopDeployment {
    /// All instances start at once, on empty databases.
    pub(super) async fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let (postgres, mysql) = (PrivateServer::postgres().unwrap(), crate::start_mysql().unwrap());
        let ports = instances()
            .into_iter()
            .map(|instance| (instance, ReservedPort::take()));
        let ports: BTreeMap<_, _> = ports.collect();
        let (mut urls, mut balancers, mut databases) = (BTreeMap::new(), Vec::new(), BTreeMap::new());
        for service in SERVICES {
            let server = if service == "inventory" { &mysql } else { &postgres };
            databases.insert(service, server.create_database(service).unwrap());
            let backends = [0, 1].map(|number| ports[&(service, number)].address());
            let balancer = Proxy::to_any(&[&backends[0], &backends[1]]).await;
            urls.insert(service, format!("http://{}", balancer.address));
            balancers.push(balancer);
        }
        let mut shop = Self {
            running: BTreeMap::new(),
            ports,
            urls,
            _balancers: balancers,
            databases,
            cluster: Cluster::start("shop", directory.path()).await,
            postgres,
            mysql,
            directory,
        };
        shop.start_instances(&instances()).await;
        shop
    }

    pub(super) async fn start_instances(&mut self, instances: &[Instance]) {
        let coordinators = REPLICAS.map(|id| format!("http://{}", self.cluster.address(id)));
        for &instance @ (service, number) in instances {
            let mut start = command("shop");
            start.args(["service", service]).envs([
                ("LISTEN", &*self.ports[&instance].address()),
                ("DATABASE_URL", &self.databases[service]),
                ("SYNOD_ENDPOINTS", &coordinators.join(",")),
                ("INVENTORY_URL", &self.urls["inventory"]),
                ("PAYMENTS_URL", &self.urls["payments"]),
                ("SHIPPING_URL", &self.urls["shipping"]),
                ("NO_COLOR", "1"),
            ]);
            let process = ChildProcess::start(&format!("{service}-{number}"), start, self.directory.path());
            self.running.insert(instance, process);
        }
        for instance in instances {
            let (process, address) = (
                self.running.get_mut(instance).unwrap(),
                self.ports[instance].address(),
            );
            eventually(&format!("{instance:?} listens"), async || {
                assert!(
                    !process.has_exited(),
                    "{instance:?} exited:\n{}",
                    process.log_output()
                );
                TcpStream::connect(&address).await.ok()
            })
            .await;
        }
    }

    /// Kills the instances at the same time. Panics if one of them had already exited.
    pub(super) async fn kill_instances(&mut self, instances: &[Instance]) {
        for instance in instances {
            self.running[instance].signal(Signal::STOP);
        }
        for instance in instances {
            self.running.remove(instance).unwrap().kill().await;
        }
    }

    pub(super) async fn connect(&self, service: &str) -> PgConnection {
        PgConnection::connect(&self.databases[service]).await.unwrap()
    }

    pub(super) async fn connect_inventory(&self) -> MySqlConnection {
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
