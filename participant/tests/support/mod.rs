//! Test doubles for the public API: an in-memory coordinator that follows the outcome table's rules, an
//! in-memory store that satisfies the resource manager contract, and a gRPC service whose methods are
//! closures.
#![allow(unreachable_pub, reason = "each test file uses only some of the helpers")]

pub mod coordinator;
pub mod duplicating;
pub mod shop;
pub mod store;

use std::collections::BTreeMap;
use std::time::Duration;

use synod::{CommitError, Participant, Resource, Transaction};
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::{Channel, Endpoint, Server};

use coordinator::TestCoordinator;
use shop::{Handler, Item, ShopClient, ShopResult, ShopServer, handler, item};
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
        .unwrap_or_else(|_| panic!("timed out waiting until: {what}"));
}

/// A test service: a participant with one database.
pub struct TestService {
    pub participant: Participant,
    pub store: MemoryStore,
    pub resource: Resource<MemoryStore>,
}

impl TestService {
    pub async fn start(coordinator: &TestCoordinator) -> Self {
        Self::with_outcome_timeout(coordinator, Duration::from_secs(5)).await
    }

    /// Starts a service whose commits are in doubt if no response arrives within `outcome_timeout`.
    pub async fn with_outcome_timeout(coordinator: &TestCoordinator, outcome_timeout: Duration) -> Self {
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

    /// Asserts that nothing is committed or prepared.
    pub fn assert_untouched(&self) {
        assert_eq!(
            (self.store.numbers(), self.store.prepared()),
            (numbers(&[]), vec![])
        );
    }

    /// Waits until no branch is prepared.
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

/// Binds a free port. Returns its incoming connections and a channel to it.
async fn port() -> (TcpListenerStream, Channel) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = format!("http://{}", listener.local_addr().unwrap());
    let channel = Endpoint::from_shared(address).unwrap().connect_lazy();
    (TcpListenerStream::new(listener), channel)
}

pub async fn call(txn: &Transaction, channel: &Channel, name: &str, amount: i64) -> ShopResult {
    txn.client(channel, ShopClient::new)
        .call(item(name, amount))
        .await
}

/// Timeout for the delivery of an outcome.
pub const DELIVERY_TIMEOUT: Duration = Duration::from_secs(10);

pub async fn commit(txn: Transaction) {
    let committed = txn.commit().await.unwrap();
    committed.delivered(DELIVERY_TIMEOUT).await.unwrap();
}

/// Commits, and returns the `RollbackOnly` error that a failed call must cause.
pub async fn rollback_only(txn: Transaction) -> CommitError {
    let error = txn.commit().await.expect_err("a call has failed");
    assert!(matches!(error, CommitError::RollbackOnly { .. }), "{error:?}");
    error
}

pub fn code_and_message(status: &Status) -> (Code, &str) {
    (status.code(), status.message())
}

pub fn numbers(pairs: &[(&str, i64)]) -> BTreeMap<String, i64> {
    pairs
        .iter()
        .map(|(name, number)| ((*name).to_owned(), *number))
        .collect()
}

/// Returns a transactional handler that adds an amount to a counter. A negative result is an application
/// error.
pub fn adding(service: &TestService) -> Handler {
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
