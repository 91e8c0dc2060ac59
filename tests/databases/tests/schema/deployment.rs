//! A cluster, an initiator, and processes of `upgrade_service`.

use std::sync::atomic::Ordering;
use std::time::Duration;

use synod::{BoxError, Participant, Transaction, TransactionOptions};
use synod_conformance::PrivateServer;
use synod_rigs::cluster::Cluster;
use synod_rigs::process::{ChildProcess, ReservedPort, command};
use synod_rigs::{eventually, wait_for_listener};
use tempfile::TempDir;

use super::{Release, sql};
use crate::COUNT;

/// A deadline that no test reaches.
const LONG: Duration = Duration::from_secs(240);

pub(super) struct Deployment {
    pub(super) cluster: Cluster,
    initiator: Participant,
    http: reqwest::Client,
    _directory: TempDir,
}

/// Dropping it kills the process.
pub(super) struct ServiceInstance {
    process: ChildProcess,
    port: ReservedPort,
}

/// An undecided transaction whose branches are prepared.
pub(super) struct PreparedOrder {
    pub(super) name: String,
    pub(super) txn: Transaction,
}

fn unique(prefix: &str) -> String {
    format!("{prefix}_{}", COUNT.fetch_add(1, Ordering::Relaxed))
}

/// Returns the URL of a new database for the service. Its table has no key, so that it would show duplicates.
pub(super) async fn create_database(server: &PrivateServer) -> String {
    let url = server.create_database(&unique("upgraded")).unwrap();
    sql(
        &url,
        "CREATE TABLE effects (writer VARCHAR(40), name VARCHAR(40))",
    )
    .await;
    url
}

/// Returns the orders that the service or one of its consumers has recorded, sorted.
pub(super) async fn effects(url: &str, writer: &str) -> Vec<String> {
    let mut names = sql(
        url,
        &format!("SELECT name FROM effects WHERE writer = '{writer}'"),
    )
    .await;
    names.sort();
    names
}

impl Deployment {
    pub(super) async fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mut cluster = Cluster::new("schema", directory.path()).with_stable_leader();
        cluster.start_all().await;
        Self {
            initiator: cluster.participant().await,
            cluster,
            http: reqwest::Client::builder().no_proxy().build().unwrap(),
            _directory: directory,
        }
    }

    pub(super) fn spawn(&self, release: Release, url: &str) -> ServiceInstance {
        let release = match release {
            Release::Current => "current",
            Release::Next => "next",
        };
        let (port, mut service) = (ReservedPort::take(), command("upgrade_service"));
        service.args([release, &port.address(), url, &self.cluster.addresses()]);
        let process = ChildProcess::start(&unique(release), service, self.cluster.directory());
        ServiceInstance { process, port }
    }

    /// Places one order with each of these instances, which must be on different databases.
    pub(super) async fn try_prepare(
        &self,
        addresses: &[String],
        deadline: Duration,
    ) -> Result<PreparedOrder, BoxError> {
        let name = unique("order");
        // The instance may be gone when the order commits.
        let options = TransactionOptions::default().visibility_timeout(Duration::from_millis(500));
        let txn = self.initiator.begin_with(options.deadline(deadline)).unwrap();
        for address in addresses {
            let request = self.http.post(format!("http://{address}/order"));
            let response = txn.send(request.body(name.clone())).await?;
            if !response.status().is_success() {
                return Err(response.text().await?.into());
            }
        }
        Ok(PreparedOrder { name, txn })
    }

    pub(super) async fn prepare(&self, addresses: &[String]) -> PreparedOrder {
        eventually("an order is prepared", async || {
            let prepared = self.try_prepare(addresses, LONG).await;
            prepared.inspect_err(|error| println!("{error}")).ok()
        })
        .await
    }

    pub(super) async fn start_billing(&self, instance: &ServiceInstance) {
        let request = self.http.post(format!("http://{}/bill", instance.address()));
        request.send().await.unwrap().error_for_status().unwrap();
    }
}

impl ServiceInstance {
    pub(super) fn address(&self) -> String {
        self.port.address()
    }

    pub(super) async fn listening(mut self) -> Self {
        wait_for_listener(&mut self.process, &self.port.address()).await;
        self
    }

    /// Waits until the instance reports that its migration is blocked, and what to do.
    pub(super) async fn blocked(mut self) -> Self {
        eventually("the migration is blocked", async || {
            assert!(!self.process.has_exited(), "{}", self.process.log_output());
            self.process
                .log_output()
                .find("finish the branches with `synod database recover`")
        })
        .await;
        self
    }
}
