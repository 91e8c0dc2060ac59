//! The web console's pages, over plain HTTP. The integration test `browser` covers what needs a browser.

mod commands;
mod outages;
mod paging;
mod search;

use synod::outbox::{Admin, Consumer, Message, MessageFilter, MessageState, Outbox, SendError, sink_fn};
use synod::stores::postgres::PostgresDatabase;
use synod::stores::redb::RedbDatabase;
use synod::{Attached, Participant, Transaction};
use synod_rigs::cluster::Cluster;
use synod_rigs::console::{ConsoleProcess, PAGE_TIMEOUT};
use synod_rigs::{eventually, eventually_within};
use tempfile::TempDir;

/// The number of rows on a page of a list.
const PAGE_SIZE: usize = 50;

/// A cluster, its console, and a service with a redb database.
struct Shop {
    cluster: Cluster,
    console: ConsoleProcess,
    participant: Participant,
    orders: Attached<RedbDatabase>,
    _directory: TempDir,
}

impl Shop {
    async fn start(console_flags: &[&str]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        // An election would lose the end of the history.
        let mut cluster = Cluster::new("shop", directory.path()).with_stable_leader();
        cluster.start_all().await;
        let participant = cluster.participant().await;
        let orders = RedbDatabase::open(directory.path().join("orders.redb")).unwrap();
        Self {
            console: ConsoleProcess::start(&cluster, None, console_flags).await,
            orders: participant.attach(orders).await.unwrap(),
            cluster,
            participant,
            _directory: directory,
        }
    }

    /// Labels a transaction with an order's id, and writes the order.
    async fn order(&self, txn: &Transaction, id: &str) {
        txn.label("order", id);
        let mut tx = txn.begin(&self.orders).await.unwrap();
        tx.put("orders", id, "placed").await.unwrap();
        tx.end();
    }

    async fn commit(&self, id: &str) {
        let txn = self.participant.begin();
        self.order(&txn, id).await;
        txn.commit().await.unwrap();
    }
}

/// Returns a page's markup once no database is missing from it. On a busy machine, one can miss the page's timeout.
async fn complete_page(console: &ConsoleProcess, path: &str) -> String {
    eventually_within(PAGE_TIMEOUT, "the page is complete", async || {
        Some(console.html(path).await).filter(|page| !page.contains("Cannot load"))
    })
    .await
}

/// Opens an outbox whose consumer rejects every message of the topic `placed`.
async fn rejecting_outbox(store: &PostgresDatabase) -> Outbox<PostgresDatabase> {
    let rejecting = sink_fn(|_| async { Err(SendError::permanent("unknown customer")) });
    let outbox = Outbox::builder(store).consumer(Consumer::new("billing", rejecting).topic("placed"));
    outbox.open_without_relay().await.unwrap()
}

/// Leaves dead letters in a database, and no relay.
async fn publish_dead_letters(url: &str, count: usize) {
    let store = PostgresDatabase::open(url).await.unwrap();
    let outbox = rejecting_outbox(&store).await;
    let mut tx = store.pool().begin().await.unwrap();
    for key in 0..count {
        let message = Message::new("placed", "").key(key.to_string());
        outbox.publish(&mut tx, message).await.unwrap();
    }
    tx.commit().await.unwrap();
    let relay = tokio::spawn(outbox.run_relay());
    let dead = MessageFilter::default().state(MessageState::Dead);
    eventually("every message is a dead letter", async || {
        Admin::outbox(&store).list(&dead).await.unwrap().len() == count
    })
    .await;
    relay.abort();
}
