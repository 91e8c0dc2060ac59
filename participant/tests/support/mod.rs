//! What the tests of the public API run against: a coordinator in memory that keeps the register's rules, a
//! store in memory that keeps the resource manager's contract, and a gRPC service whose methods are closures.
#![allow(unreachable_pub, reason = "each test file uses its own part")]

pub mod coordinator;
pub mod shop;
pub mod store;
pub mod twice;

use std::collections::BTreeMap;
use std::time::Duration;

use synod::{CommitError, Participant, Resource, Transaction};
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::{Channel, Endpoint, Server};

use coordinator::TestCoordinator;
use shop::{Handler, Item, Reply, ShopClient, ShopServer, handler, item};
use store::MemoryStore;
use tonic::{Code, Status};

pub async fn eventually(what: &str, mut is_reached: impl FnMut() -> bool) {
    let reached = async {
        while !is_reached() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(10), reached)
        .await
        .unwrap_or_else(|_| panic!("never reached: {what}"));
}

/// One process of the tests: a participant with one database.
pub struct Service {
    pub participant: Participant,
    pub store: MemoryStore,
    pub resource: Resource<MemoryStore>,
}

impl Service {
    pub async fn start(coordinator: &TestCoordinator) -> Self {
        Self::impatient(coordinator, Duration::from_secs(5)).await
    }

    /// A commit that is not answered in this time is in doubt.
    pub async fn impatient(coordinator: &TestCoordinator, outcome_timeout: Duration) -> Self {
        let builder = Participant::builder().coordinators([coordinator.address()]);
        let participant = builder.outcome_timeout(outcome_timeout).connect().await;
        Self::with(participant.unwrap(), MemoryStore::default()).await
    }

    pub async fn two(coordinator: &TestCoordinator) -> (Self, Self) {
        (Self::start(coordinator).await, Self::start(coordinator).await)
    }

    pub async fn with(participant: Participant, store: MemoryStore) -> Self {
        let resource = participant.attach(store.clone()).await.unwrap();
        Self {
            participant,
            store,
            resource,
        }
    }

    pub async fn add(&self, txn: &Transaction, name: &'static str, amount: i64) -> i64 {
        let added = txn.branch(&self.resource, async move |mut tx| Ok(tx.add(name, amount)));
        added.await.unwrap()
    }

    /// Nothing has taken effect, and nothing is prepared.
    pub fn assert_untouched(&self) {
        assert_eq!(
            (self.store.numbers(), self.store.prepared()),
            (numbers(&[]), vec![])
        );
    }

    /// Waits until every branch has ended.
    pub async fn settled(&self) {
        eventually("nothing is prepared", || self.store.prepared().is_empty()).await;
    }

    pub async fn serve(&self, handler: Handler) -> Channel {
        serve(&self.participant, handler).await
    }
}

pub async fn serve(participant: &Participant, handler: Handler) -> Channel {
    let (incoming, channel) = port().await;
    let mut server = Server::builder().layer(participant.layer());
    let router = server.add_service(ShopServer::new(handler));
    tokio::spawn(router.serve_with_incoming(incoming));
    channel
}

pub async fn serve_bare(handler: Handler) -> Channel {
    let (incoming, channel) = port().await;
    let router = Server::builder().add_service(ShopServer::new(handler));
    tokio::spawn(router.serve_with_incoming(incoming));
    channel
}

/// What arrives at a free port, and a channel to it.
async fn port() -> (TcpListenerStream, Channel) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = format!("http://{}", listener.local_addr().unwrap());
    let channel = Endpoint::from_shared(address).unwrap().connect_lazy();
    (TcpListenerStream::new(listener), channel)
}

pub async fn call(txn: &Transaction, channel: &Channel, name: &str, amount: i64) -> Reply {
    txn.client(channel, ShopClient::new)
        .call(item(name, amount))
        .await
}

/// How long effects may take.
pub const DELIVERY: Duration = Duration::from_secs(10);

pub async fn commit(txn: Transaction) {
    let committed = txn.commit().await.unwrap();
    committed.delivered(DELIVERY).await.unwrap();
}

/// The error of a commit that is refused because a call of the transaction has failed.
pub async fn rollback_only(txn: Transaction) -> CommitError {
    let error = txn.commit().await.expect_err("a call has failed");
    assert!(matches!(error, CommitError::RollbackOnly { .. }), "{error:?}");
    error
}

pub fn said(status: &Status) -> (Code, &str) {
    (status.code(), status.message())
}

pub fn numbers(pairs: &[(&str, i64)]) -> BTreeMap<String, i64> {
    pairs
        .iter()
        .map(|(name, number)| ((*name).to_owned(), *number))
        .collect()
}

/// A transactional method: adds an amount to a number. A negative result is a business refusal.
pub fn adding(service: &Service) -> Handler {
    let resource = service.resource.clone();
    handler(move |request| {
        let resource = resource.clone();
        async move {
            resource
                .branch(request, async move |mut tx, item: Item| {
                    match tx.add(&item.name, item.amount) {
                        left if left < 0 => Err(Status::out_of_range("out of stock").into()),
                        left => Ok(shop::item(&item.name, left)),
                    }
                })
                .await
        }
    })
}
