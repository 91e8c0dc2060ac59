//! A rolling upgrade and a downgrade under load. Each order is a transaction over two services, one on PostgreSQL and one on
//! MySQL or MariaDB, and each of its branches publishes two messages.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use futures::future::join_all;
use synod_conformance::PrivateServer;
use synod_rigs::eventually;
use synod_rigs::process::{command, run};

use super::Release::{Current, Next};
use super::deployment::{Deployment, PreparedOrder, ServiceInstance, create_database, effects};
use super::sql;

const IN_FLIGHT: usize = 4;

/// A branch whose instance is killed before it responds may stay prepared for this long.
const DEADLINE: Duration = Duration::from_secs(10);

struct Workload {
    deployment: Deployment,
    /// For each service, the addresses of the instances that receive orders.
    routes: RefCell<[Vec<String>; 2]>,
    committed: RefCell<Vec<String>>,
    is_stopped: Cell<bool>,
}

#[tokio::test(flavor = "multi_thread")] // Covers J9.
#[ignore = "needs PostgreSQL and MariaDB"]
async fn two_releases_run_side_by_side_and_lose_nothing() {
    let servers = [PrivateServer::postgres().unwrap(), crate::start_mysql().unwrap()];
    let urls = join_all(servers.iter().map(create_database)).await;
    let workload = Workload {
        deployment: Deployment::start().await,
        routes: RefCell::default(),
        committed: RefCell::default(),
        is_stopped: Cell::new(false),
    };
    let deployment = &workload.deployment;
    let originals = join_all(urls.iter().map(|url| deployment.spawn(Current, url).listening())).await;
    for (service, instance) in originals.iter().enumerate() {
        workload.route(service, &[instance]);
    }

    let upgrades = async {
        let mut instances = Vec::new();
        for (service, original) in originals.into_iter().enumerate() {
            let upgraded = migrate(&workload, service, &urls[service], &original).await;
            instances
                .extend(replace_each_release(&workload, service, &urls[service], original, upgraded).await);
        }
        // These messages have been pending since before the migration.
        join_all(
            instances
                .iter()
                .map(|instance| deployment.start_billing(instance)),
        )
        .await;
        workload.wait_for_commits().await;
        workload.is_stopped.set(true);
        instances
    };
    let (_instances, _) = tokio::join!(
        upgrades,
        join_all((0..IN_FLIGHT).map(|_| workload.place_orders()))
    );

    deployment.cluster.wait_all_delivered().await;
    let mut committed = workload.committed.take();
    committed.sort();
    println!("{} orders committed", committed.len());
    for url in &urls {
        assert_applied_once(url, &committed).await;
        let mut list = command("synod");
        list.args(["outbox", "list", "--database", url]);
        let output = run(list).await;
        assert!(output.status.success(), "{output:?}");
    }
    let replaced = "SELECT proname::text FROM pg_proc WHERE prosrc LIKE '%\"priority\"%'";
    assert_eq!(
        sql(&urls[0], replaced).await,
        ["publish"],
        "the newer routine is kept"
    );
}

/// Starts the next release while two branches are prepared. Its migration waits for them, and lets other orders pass.
async fn migrate(
    workload: &Workload,
    service: usize,
    url: &str,
    original: &ServiceInstance,
) -> ServiceInstance {
    workload.wait_for_commits().await;
    let deployment = &workload.deployment;
    // On MariaDB, only a branch whose connection has closed loses its metadata locks.
    let killed = deployment.spawn(Current, url).listening().await;
    let committed = workload.prepare_at(service, &killed).await;
    let aborted = workload.prepare_at(service, original).await;
    drop(killed);

    // The first attempt is killed too. On MySQL and MariaDB, it leaves a part of the migration behind.
    drop(deployment.spawn(Next, url).blocked().await);
    aborted.txn.abort("requested").await.unwrap();
    let upgraded = deployment.spawn(Next, url).blocked().await;
    workload.wait_for_commits().await;
    workload.commit(committed).await;

    let upgraded = upgraded.listening().await;
    workload.route(service, &[original, &upgraded]);
    workload.wait_for_commits().await;
    upgraded
}

/// Kills each release in turn, so that the other one must finish its branches, and starts it again.
async fn replace_each_release(
    workload: &Workload,
    service: usize,
    url: &str,
    original: ServiceInstance,
    upgraded: ServiceInstance,
) -> [ServiceInstance; 2] {
    let replace = async |killed: ServiceInstance, release, survivor: &ServiceInstance| {
        let order = workload.prepare_at(service, &killed).await;
        let name = order.name.clone();
        drop(killed);
        workload.route(service, &[survivor]);
        workload.commit(order).await;
        eventually("the other release commits the branch", async || {
            effects(url, "orders").await.contains(&name)
        })
        .await;
        let restarted = workload.deployment.spawn(release, url).listening().await;
        workload.route(service, &[survivor, &restarted]);
        workload.wait_for_commits().await;
        restarted
    };
    let current = replace(original, Current, &upgraded).await;
    let next = replace(upgraded, Next, &current).await;
    [current, next]
}

async fn assert_applied_once(url: &str, committed: &[String]) {
    for unfinished in [
        crate::list_prepared(url),
        "SELECT priority FROM synod_outbox LIMIT 1",
    ] {
        eventually(unfinished, async || sql(url, unfinished).await.is_empty()).await;
    }
    for writer in ["orders", "shipping", "billing"] {
        assert_eq!(effects(url, writer).await, committed, "{writer} in {url}");
    }
}

impl Workload {
    fn route(&self, service: usize, instances: &[&ServiceInstance]) {
        self.routes.borrow_mut()[service] = instances.iter().map(|instance| instance.address()).collect();
    }

    fn choose_instances(&self) -> [String; 2] {
        let routes = self.routes.borrow();
        routes
            .each_ref()
            .map(|addresses| fastrand::choice(addresses).unwrap().clone())
    }

    async fn place_orders(&self) {
        while !self.is_stopped.get() {
            match self
                .deployment
                .try_prepare(&self.choose_instances(), DEADLINE)
                .await
            {
                Ok(order) => self.commit(order).await,
                Err(error) => println!("an order failed: {error}"),
            }
            // Leaves CPU time to the other tests.
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    async fn prepare_at(&self, service: usize, instance: &ServiceInstance) -> PreparedOrder {
        let mut addresses = self.choose_instances();
        addresses[service] = instance.address();
        self.deployment.prepare(&addresses).await
    }

    async fn commit(&self, order: PreparedOrder) {
        let mut result = order.txn.commit().await;
        while let Err(synod::Error::InDoubt(in_doubt)) = &result {
            result = in_doubt.resolve().await;
        }
        match result {
            Ok(_) => self.committed.borrow_mut().push(order.name),
            Err(error) => println!("{} aborted: {error}", order.name),
        }
    }

    async fn wait_for_commits(&self) {
        let count = || self.committed.borrow().len();
        let count_before = count();
        for goal in count_before + 1..=count_before + 5 * IN_FLIGHT {
            eventually("another order commits", async || count() >= goal).await;
        }
    }
}
