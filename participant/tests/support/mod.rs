//! Test doubles for the public API: an in-memory coordinator that follows the outcome table's rules, an
//! in-memory store that satisfies the resource manager contract, and a gRPC service whose methods are
//! closures.
#![allow(unreachable_pub, reason = "each test file uses only some of the helpers")]

pub mod coordinator;
pub mod duplicating;
pub mod log_capture;
pub mod shop;
pub mod store;

use std::collections::BTreeMap;
use std::time::Duration;

use futures::FutureExt as _;
use http::{Method, StatusCode};
use synod::resource::{ResourceError, ResourceManager as _};
use synod::stores::redb::RedbDatabase;
use synod::{Attached, BoxError, Error, IncomingCall, Participant, Transaction, TransactionHandle};
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::{Channel, Endpoint, Server};

use coordinator::TestCoordinator;
use shop::{Handler, Item, ShopClient, ShopResult, ShopServer, handler, item};
use store::MemoryStore;
use tonic::{Code, Response, Status};

/// Waits for less than a transaction's default deadline, whose expiry could otherwise bring about the expected state.
pub async fn before_deadline(what: &str, mut is_reached: impl FnMut() -> bool) {
    synod_rigs::eventually_within(Duration::from_secs(25), what, move || {
        std::future::ready(is_reached())
    })
    .await;
}

/// Attaches a store, and waits until the session has recorded the coordinator's addresses in it. That write runs in the background,
/// and would appear in the store's `lock_counts`.
pub async fn attach_and_settle(participant: &Participant, store: RedbDatabase) -> Attached<RedbDatabase> {
    let ledger = store.ledger().unwrap();
    let db = participant.attach(store).await.unwrap();
    before_deadline("the addresses are recorded", || {
        matches!(ledger.addresses().now_or_never(), Some(Ok(Some(_)))) && db.lock_counts() == (0, 0)
    })
    .await;
    db
}

/// A test service: a participant with one database.
pub struct TestService {
    pub participant: Participant,
    pub store: MemoryStore,
    pub resource: Attached<MemoryStore>,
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

    /// Adds to a counter in the branch of `txn` itself, and returns the sum.
    pub async fn add(&self, txn: &TransactionHandle, name: &str, amount: i64) -> i64 {
        let mut tx = txn.begin(&self.resource).await.unwrap();
        let sum = tx.add(name, amount);
        tx.end();
        sum
    }

    /// Like [`add`](Self::add), but in a call, whose branch is prepared when this returns.
    pub async fn add_prepared(&self, txn: &TransactionHandle, name: &str, amount: i64) -> i64 {
        let adding = async |incoming: IncomingCall| {
            incoming.independent_by(name)?;
            Ok(self.add(&incoming, name, amount).await)
        };
        call_in_process(txn, &self.participant, adding).await.unwrap()
    }

    /// Asserts that nothing is committed or prepared.
    pub fn assert_untouched(&self) {
        assert_eq!(
            (self.store.numbers(), self.store.prepared()),
            (numbers(&[]), vec![])
        );
    }

    /// Waits until no branch is prepared.
    pub async fn idle(&self) {
        before_deadline("nothing is prepared", || self.store.prepared().is_empty()).await;
    }

    pub async fn serve(&self, handler: Handler) -> Channel {
        serve(&self.participant, handler).await
    }
}

pub async fn serve(participant: &Participant, handler: Handler) -> Channel {
    serve_under(participant.grpc_layer(), handler).await
}

pub async fn serve_under(layer: synod::grpc::TransactionLayer, handler: Handler) -> Channel {
    let (incoming, channel) = port().await;
    let mut server = Server::builder().layer(layer);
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

/// Runs `handler` as a call to `server`, without a transport.
pub async fn call_in_process<T>(
    txn: &TransactionHandle,
    server: &Participant,
    handler: impl AsyncFnOnce(IncomingCall) -> Result<T, BoxError>,
) -> Result<T, Error> {
    let call = txn.start_call(&Method::POST, "the call")?;
    let accepted = server.accept_call(&Method::POST, &call.headers())?.unwrap();
    let handling = handler(accepted.join());
    let (result, headers) = accepted
        .serve(handling, |result| result.as_ref().err().map(ToString::to_string))
        .await;
    match result.unwrap_or_else(|error| Err(error.into())) {
        Ok(value) => call.complete(StatusCode::OK, &headers).map(|()| value),
        Err(error) => Err(call.fail(&error.to_string(), synod::is_retryable(&error), Some(&headers))),
    }
}

/// Timeout for the delivery of an outcome.
pub const DELIVERY_TIMEOUT: Duration = Duration::from_secs(10);

pub async fn commit(txn: Transaction) {
    let committed = txn.commit().await.unwrap();
    committed.completed(DELIVERY_TIMEOUT).await.unwrap();
}

/// Commits, and returns the `RollbackOnly` error that a failed call must cause.
pub async fn rollback_only(txn: Transaction) -> Error {
    let error = txn.commit().await.expect_err("a call has failed");
    assert!(matches!(error, Error::RollbackOnly { .. }), "{error:?}");
    error
}

/// Returns a retryable store error.
pub fn deadlock() -> ResourceError {
    let (table, key) = ("stock".to_owned(), "bolt".to_owned());
    ResourceError::Deadlock { table, key }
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

/// Returns a handler that joins its caller's transaction and runs `method` with a clone of `state`.
pub fn transactional<S, F, Fut>(state: S, method: F) -> Handler
where
    S: Clone + Send + Sync + 'static,
    F: Fn(IncomingCall, S, Item) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<Item, Status>> + Send + 'static,
{
    handler(move |request| {
        let joined = IncomingCall::of(&request);
        let reply = joined.map(|txn| method(txn, state.clone(), request.into_inner()));
        async move { Ok(Response::new(reply?.await?)) }
    })
}

/// Returns a transactional handler that adds an amount to a counter. A negative result is an application
/// error.
pub fn adding(service: &TestService) -> Handler {
    transactional(
        service.resource.clone(),
        async |txn, resource, Item { name, amount }| {
            txn.independent_by(&name)?;
            let mut tx = txn.begin(&resource).await?;
            let left = tx.add(&name, amount);
            if left < 0 {
                return Err(Status::out_of_range("out of stock"));
            }
            tx.end();
            Ok(item(&name, left))
        },
    )
}
