//! Two instances of a service on one database, of which the one that connected last runs the branches. This
//! file is a submodule of both `postgres` and `mysql`.

use std::time::Duration;

use axum::http::{Method, StatusCode};
use synod::resource::ResourceManager as _;
use synod::testing::Coordinator;
use synod::{Attached, Participant, Transaction, TransactionHandle, TransactionOptions};
use synod_conformance::PrivateServer;
use synod_processes::{STEP_TIMEOUT, eventually};
use tokio::time::timeout;

use super::dialect::{Connection, Options, Store};
use super::{SELL, connect, run};

/// Exceeds [`STEP_TIMEOUT`], so that no timeout can be what releases a branch.
const LONG_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BranchKind {
    Dedicated,
    Shared,
}

/// An initiator without a database, and two instances of a service whose database has 100 bolts.
pub(super) struct TwoInstances {
    _coordinator: Coordinator,
    initiator: Participant,
    instances: Vec<(Participant, Attached<Store>)>,
    /// A connection that belongs to no branch.
    pub(super) admin: Connection,
}

impl TwoInstances {
    pub(super) async fn start(server: &PrivateServer, name: &str) -> Self {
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
            _coordinator: coordinator,
            instances,
            admin,
        }
    }

    /// Begins a transaction in which the second instance, as its initiator, sells a bolt.
    pub(super) async fn sell_locally(&self, kind: BranchKind) -> Transaction {
        let txn = begin(&self.instances[1].0);
        self.sell(&txn, kind).await;
        txn
    }

    /// Begins a transaction that calls the first instance, which calls the second one to sell a bolt.
    pub(super) async fn sell_remotely(&self, kind: BranchKind) -> Transaction {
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
    pub(super) async fn final_stock(&mut self) -> i64 {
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
pub(super) async fn call(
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
#[tokio::test(flavor = "multi_thread")]
async fn b23_aborted_shared_branch_of_the_second_instance_releases_its_rows() {
    let mut shop = TwoInstances::start(&super::SERVER, "aborted_shared").await;
    let txn = shop.sell_remotely(BranchKind::Shared).await;
    txn.abort("the order was cancelled").await.unwrap();
    assert_eq!(shop.final_stock().await, 100);
    drop(shop.sell_remotely(BranchKind::Shared).await);
    assert_eq!(shop.final_stock().await, 100);
}

/// B23: the hint names an instance that no longer has a session.
#[tokio::test(flavor = "multi_thread")]
async fn b23_other_instance_commits_the_branch_of_a_stopped_one() {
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
