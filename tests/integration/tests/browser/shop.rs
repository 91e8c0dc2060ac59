//! A cluster and a console with something to show on every page.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use synod::locks::{Lease, LeaseOptions, Lock};
use synod::outbox::{Consumer, Message, Outbox, SendError, sink_fn};
use synod::stores::postgres::PostgresDatabase;
use synod::stores::redb::RedbDatabase;
use synod::{Attached, BoxError, Gtid, Participant, RetryOptions, Transaction};
use synod_conformance::PrivateServer;
use synod_processes::cluster::Cluster;
use synod_processes::process::ChildProcess;
use tempfile::TempDir;

/// Part of the names, labels and errors that the services supply. A page must show it as text.
pub(crate) const MARKUP: &str = "<i>x</i>";

pub(crate) struct Shop {
    pub(crate) cluster: Cluster,
    pub(crate) console: ChildProcess,
    pub(crate) url: String,
    pub(crate) retried: Gtid,
    pub(crate) slow: Gtid,
    pub(crate) aborted: Gtid,
    participant: Participant,
    databases: [Attached<RedbDatabase>; 2],
    _lease: Lease,
    _lock: Lock,
    _server: PrivateServer,
    _directory: TempDir,
}

/// Writes an order to each database. The first branch takes at least `delay`.
async fn order(txn: &Transaction, databases: &[Attached<RedbDatabase>], id: &str, mut delay: Duration) {
    txn.label("order", id);
    for database in databases {
        let mut tx = txn.begin(database).await.unwrap();
        tx.put("orders", id, "placed").await.unwrap();
        tokio::time::sleep(std::mem::take(&mut delay)).await;
        tx.end();
    }
}

/// Publishes a message that one of its two consumers rejects.
async fn publish_dead_letter(url: &str) {
    let store = PostgresDatabase::open(url).await.unwrap();
    let rejecting = sink_fn(|_| async { Err(SendError::permanent(format!("unknown customer {MARKUP}"))) });
    let outbox = Outbox::builder(&store)
        .consumer(Consumer::new("billing", rejecting).topic("orders.placed"))
        .consumer(Consumer::new("shipping", sink_fn(|_| async { Ok(()) })).topic("orders.placed"));
    let outbox = outbox.open_without_relay().await.unwrap();
    tokio::spawn(outbox.run_relay());
    let mut tx = store.pool().begin().await.unwrap();
    let message = Message::new("orders.placed", "").key(MARKUP);
    outbox.publish(&mut tx, message).await.unwrap();
    tx.commit().await.unwrap();
}
