//! Tests of the outbox and the inbox between two databases, over loopback gRPC.

mod mysql;
mod postgres;
mod quick_start;

use std::time::Duration;

use synod::Participant;
use synod::grpc::{InboxAccess, InboxSink};
use synod::inbox::Inbox;
use synod::outbox::{Admin, Consumer, Outbox, OutboxStore, Sink};
use synod_rigs::cluster::Cluster;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::TcpListenerStream;

const TOPIC: &str = "orders.placed";

/// The name of the consumer and of its inbox.
const BILLING: &str = "billing";

/// A task that is aborted on drop.
struct Task(JoinHandle<()>);

impl Task {
    fn relay(outbox: &Outbox<impl OutboxStore>) -> Self {
        let relay = outbox.run_relay();
        Self(tokio::spawn(async move { match relay.await {} }))
    }

    async fn kill(mut self) {
        self.0.abort();
        let _ = (&mut self.0).await;
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Serves an inbox until the test ends, and returns its address.
async fn serve(inbox: &Inbox) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = format!("http://{}", listener.local_addr().unwrap());
    let router = tonic::transport::Server::builder().add_service(inbox.server(InboxAccess::Insecure));
    tokio::spawn(router.serve_with_incoming(TcpListenerStream::new(listener)));
    address
}

/// Returns the consumer whose inbox is at `address`.
fn billing_at(address: &str) -> Consumer {
    consumer(BILLING, InboxSink::new(address, BILLING).unwrap())
}

/// Returns a consumer of [`TOPIC`] that retries quickly, and gives up after three attempts.
fn consumer(name: &str, sink: impl Sink) -> Consumer {
    let consumer = Consumer::new(name, sink).topic(TOPIC).max_attempts(3);
    consumer.backoff(Duration::from_millis(5), Duration::from_millis(50))
}

/// Polls until `read` returns the expected value.
async fn eventually_eq<T, U>(mut read: impl AsyncFnMut() -> T, expected: U)
where
    T: PartialEq<U> + std::fmt::Debug,
    U: std::fmt::Debug,
{
    let mut last = None;
    let reached = async {
        while *last.insert(read().await) != expected {
            sleep(Duration::from_millis(25)).await;
        }
    };
    let reached = timeout(Duration::from_secs(60), reached).await;
    assert!(
        reached.is_ok(),
        "timed out waiting for {expected:?}; last read: {last:?}"
    );
}

/// Waits until the outbox holds these numbers of pending, scheduled and dead messages.
async fn wait_for_counts(admin: &Admin, pending: u64, scheduled: u64, dead: u64) {
    let counts = async || {
        let mut counts = [0; 3];
        for queue in admin.status().await.map_err(|error| error.to_string())? {
            counts[0] += queue.pending_count;
            counts[1] += queue.scheduled_count;
            counts[2] += queue.dead_count;
        }
        Ok::<_, String>(counts)
    };
    eventually_eq(counts, Ok([pending, scheduled, dead])).await;
}

async fn wait_until_empty(admin: &Admin) {
    wait_for_counts(admin, 0, 0, 0).await;
}

pub(crate) async fn coordinator(name: &str) -> (tempfile::TempDir, Cluster, Participant) {
    let directory = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(name, directory.path()).await;
    let participant = cluster.participant().await;
    (directory, cluster, participant)
}

/// Returns the grants to the role `publisher`, which the setup script has as comments.
fn publisher_grants(script: &str) -> String {
    let comments = script.lines().filter_map(|line| line.strip_prefix("-- "));
    let grants: String = comments.filter(|line| line.starts_with("GRANT ")).collect();
    assert!(!grants.is_empty(), "the script has no grants for a publisher");
    grants
}
