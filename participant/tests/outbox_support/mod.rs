//! What the tests of outbox and inbox share: services in this process that talk over real loopback gRPC, and the record of what
//! took effect.
#![allow(unreachable_pub, reason = "each test file uses a part of it")]

pub mod log_capture;
pub mod manual_relay;
pub mod scripted;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::redb_support::in_memory;
use synod::inbox::{Delivery, Inbox, InboxBuilder, InboxError, InboxTransaction};
use synod::outbox::simulation::SimulatedOutbox;
use synod::outbox::{Consumer, Message, Outbox, Relay};
use synod::stores::redb::{RedbOptions, RedbResource};
use synod::{BoxError, MessageId};
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::server::Router;

pub const TOPIC: &str = "orders.placed";

pub const OTHER: &str = "orders.rejected";

/// Where nobody listens.
pub const UNREACHABLE: &str = "http://127.0.0.1:1";

pub async fn eventually(what: &str, mut is_reached: impl AsyncFnMut() -> bool) {
    let reached = async {
        while !is_reached().await {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(50), reached)
        .await
        .unwrap_or_else(|_| panic!("never reached: {what}"));
}

pub fn memory() -> RedbResource {
    in_memory(RedbOptions::default())
}

/// A server in a runtime of its own, which dies with everything in it when this is dropped, as if its process had been killed.
pub struct TestServer {
    pub address: SocketAddr,
    runtime: Option<Runtime>,
}

impl Drop for TestServer {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl TestServer {
    /// Streams and handlers end where they are.
    pub fn kill(self) -> SocketAddr {
        self.address
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }
}

pub async fn serve(inbox: &Inbox) -> TestServer {
    serve_at(inbox, "127.0.0.1:0".parse().unwrap()).await
}

pub async fn serve_at(inbox: &Inbox, address: SocketAddr) -> TestServer {
    let mut server = tonic::transport::Server::builder();
    serve_router(server.add_service(inbox.server()), address).await
}

/// A service that has an outbox and no inbox.
pub async fn serve_admin(outbox: &Outbox<RedbResource>) -> TestServer {
    let mut server = tonic::transport::Server::builder();
    let any = "127.0.0.1:0".parse().unwrap();
    serve_router(server.add_service(outbox.admin_server()), any).await
}

async fn serve_router(router: Router, address: SocketAddr) -> TestServer {
    let listener = loop {
        match std::net::TcpListener::bind(address) {
            Ok(listener) => break listener,
            // The one before is still closing.
            Err(_) => tokio::time::sleep(Duration::from_millis(5)).await,
        }
    };
    let address = listener.local_addr().unwrap();
    listener.set_nonblocking(true).unwrap();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    runtime.spawn(async move {
        let listener = TcpListener::from_std(listener).unwrap();
        router
            .serve_with_incoming(TcpListenerStream::new(listener))
            .await
            .unwrap();
    });
    TestServer {
        address,
        runtime: Some(runtime),
    }
}

/// The consumer's effect: appends the body to a list per key, and counts what it has seen.
pub async fn append(
    tx: &mut InboxTransaction<RedbResource>,
    key: &[u8],
    body: &[u8],
) -> Result<(), BoxError> {
    let mut list = tx
        .get_for_update("effects", key)
        .await?
        .unwrap_or_default()
        .to_vec();
    if !list.is_empty() {
        list.push(b' ');
    }
    list.extend_from_slice(body);
    tx.put("effects", key, list).await?;
    Ok(())
}

/// An inbox that appends every message of [`TOPIC`].
pub fn appending_inbox(store: &RedbResource) -> Inbox {
    next_inbox(|| {
        Inbox::builder(store).handle(TOPIC, async |delivery, mut tx| {
            append(&mut tx, &delivery.key, &delivery.body).await
        })
    })
}

/// Returns an inbox that appends every message of both topics, but rejects poison messages until `is_repaired`
/// is set.
pub fn poisonable_inbox(
    store: &RedbResource,
    is_repaired: &Arc<AtomicBool>,
    is_poison: fn(&Delivery) -> bool,
) -> Inbox {
    let is_repaired = is_repaired.clone();
    let handler = move |delivery: Delivery, mut tx: InboxTransaction<RedbResource>| {
        let is_rejected = is_poison(&delivery) && !is_repaired.load(Ordering::SeqCst);
        async move {
            if is_rejected {
                return Err("poisoned".into());
            }
            append(&mut tx, &delivery.key, &delivery.body).await
        }
    };
    next_inbox(|| {
        let builder = Inbox::builder(store).handle(TOPIC, handler.clone());
        builder.handle(OTHER, handler.clone())
    })
}

pub fn is_poison(delivery: &Delivery) -> bool {
    delivery.body == "poison"
}

/// An inbox of a store that may still have an earlier one, which takes a moment to close after a [kill](TestServer::kill).
pub fn next_inbox(builder: impl Fn() -> InboxBuilder<RedbResource>) -> Inbox {
    let begun = Instant::now();
    loop {
        match builder().build() {
            Err(InboxError::AlreadyOpen) if begun.elapsed() < Duration::from_secs(20) => {
                std::thread::sleep(Duration::from_millis(1));
            }
            built => return built.unwrap(),
        }
    }
}

pub fn effects(store: &RedbResource, key: &str) -> String {
    let value = store.snapshot().unwrap().get("effects", key).unwrap();
    String::from_utf8(value.unwrap_or_default().into()).unwrap()
}

pub async fn open(
    store: &RedbResource,
    consumers: impl IntoIterator<Item = Consumer>,
) -> Outbox<RedbResource> {
    let builder = consumers
        .into_iter()
        .fold(Outbox::builder(store), |builder, consumer| {
            builder.consumer(consumer)
        });
    builder.open().await.unwrap()
}

/// The outbox without its tasks, with one consumer.
pub async fn open_parts(store: &RedbResource) -> SimulatedOutbox<RedbResource> {
    let consumers = vec![("billing".to_owned(), [TOPIC.to_owned()].into())];
    SimulatedOutbox::open(store, consumers).await.unwrap()
}

/// A consumer that is retried fast.
pub fn consumer(name: &str, url: String) -> Consumer {
    Consumer::new(name, url)
        .topic(TOPIC)
        .backoff(Duration::from_millis(2), Duration::from_millis(20))
}

/// Serves the inbox, and has the outbox of the store send to it. A message is dead after so many attempts.
pub async fn start_pipeline(
    store: &RedbResource,
    inbox: &Inbox,
    max_attempts: u32,
) -> (TestServer, Outbox<RedbResource>, RelayTask) {
    let server = serve(inbox).await;
    let billing = consumer("billing", server.url()).max_attempts(max_attempts);
    let outbox = open(store, [billing]).await;
    let relay = run(outbox.relay());
    (server, outbox, relay)
}

/// A relay in a task, which ends with this.
pub struct RelayTask(JoinHandle<()>);

pub fn run(relay: Relay) -> RelayTask {
    RelayTask(tokio::spawn(async move {
        let never = relay.run().await;
        match never {}
    }))
}

impl RelayTask {
    pub async fn kill(mut self) {
        self.0.abort();
        let _ = (&mut self.0).await;
    }
}

impl Drop for RelayTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

pub async fn publish(
    outbox: &Outbox<RedbResource>,
    store: &RedbResource,
    key: &str,
    body: &str,
) -> MessageId {
    publish_message(outbox, store, Message::new(TOPIC, key, body.to_owned())).await
}

pub async fn publish_message(
    outbox: &Outbox<RedbResource>,
    store: &RedbResource,
    message: Message,
) -> MessageId {
    publish_all(outbox, store, [message]).await[0]
}

pub async fn publish_all(
    outbox: &Outbox<RedbResource>,
    store: &RedbResource,
    messages: impl IntoIterator<Item = Message>,
) -> Vec<MessageId> {
    let mut tx = store.begin_local().unwrap();
    let mut ids = Vec::new();
    for message in messages {
        ids.push(outbox.publish(&mut tx, message).await.unwrap());
    }
    tx.commit().await.unwrap();
    ids
}

/// The rows that remain: messages, scheduled ones, and dead letters.
pub async fn stored(outbox: &Outbox<RedbResource>) -> (u64, u64, u64) {
    let status = outbox.status().await.unwrap();
    let dead = status.consumers.iter().map(|consumer| consumer.dead_count).sum();
    (status.stored_count, status.scheduled_count, dead)
}

pub async fn wait_until_empty(outbox: &Outbox<RedbResource>) {
    eventually("nothing is left", async || stored(outbox).await == (0, 0, 0)).await;
}

/// What keeps the first consumer from its messages.
pub async fn last_error(outbox: &Outbox<RedbResource>) -> String {
    let status = outbox.status().await.unwrap();
    status.consumers[0].last_error.clone()
}

/// Waits until the first consumer's last error has this text.
pub async fn wait_for_error(outbox: &Outbox<RedbResource>, text: &str) {
    eventually(text, async || last_error(outbox).await.contains(text)).await;
}

pub fn row_count(store: &RedbResource, table: &str) -> usize {
    store.snapshot().unwrap().scan(table, "").unwrap().len()
}
