//! A cluster and a console with something to show on every page.

use std::sync::OnceLock;
use std::time::Duration;

use synod::locks::{Lease, LeaseOptions, Lock};
use synod::outbox::{Admin, Consumer, Message, MessageFilter, Outbox, SendError, sink_fn};
use synod::stores::postgres::PostgresDatabase;
use synod::stores::redb::RedbDatabase;
use synod::{Attached, BoxError, Gtid, Participant, RetryOptions, Transaction};
use synod_conformance::PrivateServer;
use synod_rigs::cluster::Cluster;
use synod_rigs::console::ConsoleUrl;
use synod_rigs::process::ChildProcess;
use tempfile::TempDir;

/// Part of the names, labels and errors that the services supply. A page must show it as text.
pub(crate) const MARKUP: &str = "<i>x</i>";

pub(crate) struct Shop {
    pub(crate) cluster: Cluster,
    pub(crate) console: ChildProcess,
    pub(crate) url: ConsoleUrl,
    /// The first attempt of a request whose second one committed.
    pub(crate) retried: Gtid,
    pub(crate) slow: Gtid,
    pub(crate) aborted: Gtid,
    database_url: String,
    participant: Participant,
    databases: [Attached<RedbDatabase>; 2],
    _lease: Lease,
    _lock: Lock,
    _server: PrivateServer,
    _directory: TempDir,
}

impl Shop {
    pub(crate) async fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mut cluster = Cluster::new("shop", directory.path()).with_stable_leader();
        cluster.start_all().await;
        cluster.leader().await;
        let server = PrivateServer::postgres().unwrap();
        let database_url = server.create_database("orders").unwrap();
        publish_dead_letter(&database_url).await;
        let command = cluster.cli_command(None, &["console", "--port", "0", "--database", &database_url]);
        let mut console = ChildProcess::start("console", command, directory.path());
        let url = ConsoleUrl::read(&mut console).await;

        let participant = cluster.participant().await;
        let open = |file: &str| RedbDatabase::open(directory.path().join(file)).unwrap();
        let databases = [
            participant.attach(open("stock.redb")).await.unwrap(),
            participant.attach(open("ledger<i>.redb")).await.unwrap(),
        ];
        let first_attempt = OnceLock::new();
        let retried =
            participant.transaction_with(RetryOptions::default().retry_if(|_, _| true), async |txn| {
                order(&txn, &databases, "o-16", Duration::ZERO).await;
                if first_attempt.set(txn.gtid()).is_ok() {
                    return Err(BoxError::from(format!("the price of {MARKUP} changed")));
                }
                Ok(())
            });
        retried.await.unwrap();
        let retried = *first_attempt.get().unwrap();
        let txn = participant.begin();
        order(&txn, &databases, "o-17", Duration::from_millis(1200)).await;
        let slow = txn.commit().await.unwrap().gtid();
        let txn = participant.begin();
        order(&txn, &databases, MARKUP, Duration::ZERO).await;
        txn.label("customer", "3f2b8c1e-9d4a-4e6f-8a7b-5c0d1e2f3a4b");
        txn.label("note", "a".repeat(200));
        let aborted = txn.gtid();
        txn.abort(&format!("the card {MARKUP} was declined"))
            .await
            .unwrap();

        let options = LeaseOptions::new(Duration::from_secs(60)).holder(format!("worker {MARKUP}"));
        let lease = participant.lease_with(options).await.unwrap();
        let lock = lease.lock(format!("closing/{MARKUP}")).await.unwrap();
        let _revoked = lease.lock("export").await.unwrap();
        let reason = format!("the export {MARKUP} hangs");
        let release = [
            "lock", "release", "export", "--force", "--author", "ada", "--reason", &reason,
        ];
        assert_eq!(cluster.cli(&release).await.0, Some(0));
        Self {
            cluster,
            console,
            url,
            retried,
            slow,
            aborted,
            database_url,
            participant,
            databases,
            _lease: lease,
            _lock: lock,
            _server: server,
            _directory: directory,
        }
    }

    pub(crate) async fn discard_dead_letter(&self) {
        let admin = Admin::outbox(&PostgresDatabase::open(&self.database_url).await.unwrap());
        let dead_letters = admin.list(&MessageFilter::default()).await.unwrap();
        admin
            .discard(&dead_letters[0].id, None, "ada", "a test")
            .await
            .unwrap();
    }

    pub(crate) async fn commit(&self, id: &str) {
        let txn = self.participant.begin();
        order(&txn, &self.databases, id, Duration::ZERO).await;
        txn.commit().await.unwrap();
    }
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
