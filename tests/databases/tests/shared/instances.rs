//! Two instances of a service on one database, of which the one that connected last runs the branches. This
//! file is a submodule of both `postgres` and `mysql`.

use std::time::Duration;

use axum::http::{Method, StatusCode};
use synod::call::RouteMode;
use synod::resource::ResourceManager as _;
use synod::testing::Coordinator;
use synod::{Attached, Participant, Transaction, TransactionHandle, TransactionOptions};
use synod_conformance::PrivateServer;
use synod_rigs::proxy::Proxy;
use synod_rigs::{STEP_TIMEOUT, eventually};
use tokio::time::timeout;

use super::dialect::{CLAIM_ORDER, COMMIT_BRANCH, Connection, Options, Store};
use super::{SELL, connect, run};

/// Exceeds [`STEP_TIMEOUT`], so that no timeout can be what releases a branch.
const LONG_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BranchKind {
    Dedicated,
    Shared,
}

/// An initiator without a database, and two instances of a service whose database has 100 bolts.
pub(crate) struct TwoInstances {
    coordinator: Coordinator,
    url: String,
    initiator: Participant,
    instances: Vec<(Participant, Attached<Store>)>,
    /// A connection that belongs to no branch.
    pub(crate) admin: Connection,
}

impl TwoInstances {
    pub(crate) async fn start(server: &PrivateServer, name: &str) -> Self {
        let url = server.create_database(name).unwrap();
        let mut admin = connect(&url).await;
        let items = "CREATE TABLE items (name VARCHAR(40) PRIMARY KEY, count BIGINT); \
                     INSERT INTO items VALUES ('bolt', 100)";
        run(&mut admin, items).await.unwrap();
        let coordinator = Coordinator::start().await.unwrap();
        let mut instances = Vec::new();
        for _ in 0..2 {
            let builder = Participant::builder().coordinators([coordinator.address()]);
            let builder = builder.shared_branch_idle_timeout(LONG_TIMEOUT);
            let participant = builder.shutdown_timeout(Duration::ZERO).connect().await.unwrap();
            let store = Options::default().lock_timeout(LONG_TIMEOUT).open(&url).await;
            let database = participant.attach(store.unwrap()).await.unwrap();
            instances.push((participant, database));
        }
        Self {
            initiator: coordinator.participant().await.unwrap(),
            coordinator,
            url,
            instances,
            admin,
        }
    }

    /// Begins a transaction in which the second instance, as its initiator, sells a bolt.
    pub(crate) async fn sell_locally(&self, kind: BranchKind) -> Transaction {
        let txn = begin(&self.instances[1].0);
        self.sell(&txn, kind).await;
        txn
    }

    /// Begins a transaction that calls the first instance, which calls the second one to sell a bolt.
    pub(crate) async fn sell_remotely(&self, kind: BranchKind) -> Transaction {
        let txn = begin(&self.initiator);
        call(&txn, &self.instances[0].0, async |middle| {
            call(middle, &self.instances[1].0, async |leaf| {
                self.sell(leaf, kind).await;
            })
            .await;
        })
        .await;
        txn
    }

    async fn sell(&self, txn: &TransactionHandle, kind: BranchKind) {
        let database = &self.instances[1].1;
        let mut tx = match kind {
            BranchKind::Dedicated => txn.begin(database).await.unwrap(),
            BranchKind::Shared => txn.begin_shared(database).await.unwrap(),
        };
        let sold = timeout(STEP_TIMEOUT, run(&mut tx, SELL)).await;
        sold.expect("the previous branch has released the row").unwrap();
        tx.end();
    }

    /// Waits until no branch is prepared or locks the row, and returns the number of bolts.
    pub(crate) async fn final_stock(&mut self) -> i64 {
        let query = sqlx::query_scalar("SELECT count FROM items WHERE name = 'bolt' FOR UPDATE");
        let stock = timeout(STEP_TIMEOUT, query.fetch_one(&mut self.admin)).await;
        let stock = stock.expect("the row is released").unwrap();
        let store = &*self.instances[0].1;
        eventually("no branch is prepared", async || {
            store.in_doubt().await.ok()?.is_empty().then_some(())
        })
        .await;
        stock
    }
}

fn begin(participant: &Participant) -> Transaction {
    participant
        .begin_with(TransactionOptions::default().deadline(LONG_TIMEOUT))
        .unwrap()
}

/// Runs `handler` at `server` as a call of the transaction, with the real headers but no transport.
pub(crate) async fn call(
    txn: &TransactionHandle,
    server: &Participant,
    handler: impl AsyncFnOnce(&TransactionHandle),
) {
    let call = txn.start_call(&Method::POST, "the shop").unwrap();
    let accepted = server.accept_call(&Method::POST, &call.headers());
    let accepted = accepted.unwrap().unwrap();
    let incoming = accepted.join();
    let (result, headers) = accepted.serve(handler(&incoming), |()| None).await;
    result.unwrap();
    call.complete(StatusCode::OK, &headers).unwrap();
}

/// B23: only the instance that holds a shared branch can roll it back.
#[tokio::test(flavor = "multi_thread")] // Covers B23.
async fn aborted_shared_branch_of_the_second_instance_releases_its_rows() {
    let mut shop = TwoInstances::start(&super::SERVER, "aborted_shared").await;
    let txn = shop.sell_remotely(BranchKind::Shared).await;
    txn.abort("the order was cancelled").await.unwrap();
    assert_eq!(shop.final_stock().await, 100);
    drop(shop.sell_remotely(BranchKind::Shared).await);
    assert_eq!(shop.final_stock().await, 100);
}

/// B23: the hint names an instance that no longer has a session.
#[tokio::test(flavor = "multi_thread")] // Covers B23.
async fn other_instance_commits_the_branch_of_a_stopped_one() {
    let mut shop = TwoInstances::start(&super::SERVER, "stopped_voter").await;
    let txn = shop.sell_remotely(BranchKind::Dedicated).await;
    shop.instances[1].0.shutdown().await;
    txn.commit().await.unwrap();
    assert_eq!(shop.final_stock().await, 99);
    shop.instances.swap(0, 1);
    shop.sell_locally(BranchKind::Dedicated)
        .await
        .commit()
        .await
        .unwrap();
    assert_eq!(shop.final_stock().await, 98);
}

/// The tutorial's order, which inserts the client's key before its call. Returns whether the key was new.
async fn place_order(orders: &Participant, database: &Attached<Store>, shop: &TwoInstances) -> bool {
    let txn = begin(orders);
    txn.independent_by("orders").unwrap();
    let mut tx = txn.begin(database).await.unwrap();
    let claimed = sqlx::query(CLAIM_ORDER).execute(&mut *tx).await.unwrap();
    tx.end();
    let is_new = claimed.rows_affected() == 1;
    if is_new {
        call(&txn, &shop.instances[1].0, async |callee| {
            callee.independent_by("inventory").unwrap();
            shop.sell(callee, BranchKind::Dedicated).await;
        })
        .await;
    }
    txn.commit().await.unwrap();
    is_new
}

#[tokio::test(flavor = "multi_thread")]
async fn order_that_is_repeated_after_a_crash_is_placed_once() {
    let mut shop = TwoInstances::start(&super::SERVER, "repeated_order").await;
    let proxy = Proxy::to(&shop.url).await;
    // Shutting down an instance's runtime ends all its tasks and connections, as a kill does.
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let builder = Participant::builder().coordinators([shop.coordinator.address()]);
    let url = proxy.url.clone();
    let starting = runtime.spawn(async move {
        let orders = builder.connect().await.unwrap();
        let database = orders.attach(Store::open(&url).await.unwrap()).await.unwrap();
        (orders, database)
    });
    let (orders, database) = starting.await.unwrap();

    proxy.silence_at(COMMIT_BRANCH);
    assert!(place_order(&orders, &database, &shop).await);
    runtime.shutdown_background();
    proxy.cut();

    let (orders, database) = &shop.instances[0];
    let repeated = timeout(STEP_TIMEOUT, place_order(orders, database, &shop)).await;
    assert!(!repeated.unwrap());
    assert_eq!(shop.final_stock().await, 99);
}

#[tokio::test(flavor = "multi_thread")] // Covers T15.
async fn database_rejects_the_write_of_a_read_only_route() {
    let mut shop = TwoInstances::start(&super::SERVER, "read_only_route").await;
    let (server, database) = &shop.instances[1];
    let txn = begin(&shop.initiator);
    let call = txn.start_call(&Method::GET, "the shop").unwrap();
    let accepted = server.accept_route("lookup", RouteMode::ReadOnly, &Method::GET, &call.headers());
    let accepted = accepted.unwrap().unwrap();
    let incoming = accepted.join();
    let handler = async {
        run(&mut incoming.begin(database).await.unwrap(), SELL)
            .await
            .unwrap_err()
    };
    let (served, _) = accepted.serve(handler, |error| Some(error.to_string())).await;
    let error = served.unwrap().to_string();
    assert!(
        error.contains("read-only") || error.contains("READ ONLY"),
        "{error}"
    );

    let next = shop.sell_remotely(BranchKind::Dedicated).await;
    next.commit().await.unwrap();
    assert_eq!(shop.final_stock().await, 99);
}
