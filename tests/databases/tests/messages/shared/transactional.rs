//! Messages and global transactions: a message that one publishes (T38), and a handler that begins one (T39).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use synod::inbox::{Delivery, Inbox};
use synod::outbox::{Admin, Message, MessageFilter, Outbox, SendErrorKind, Sink as _};
use synod::{Attached, BoxError, Participant, TransactionOptions};
use synod_rigs::cluster::Cluster;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use super::fixture::{Database, append, appending_inbox, insert, send};
use super::{SERVER, Store};
use crate::messages::{
    BILLING, TOPIC, consumer, coordinator, eventually_eq, wait_for_counts, wait_until_empty,
};

/// A database that is attached to a participant.
struct Service {
    tables: Database,
    db: Attached<Store>,
    participant: Participant,
}

impl Service {
    async fn start(participant: &Participant) -> Self {
        let tables = Database::unbound(&SERVER).await;
        Self {
            db: participant.attach(tables.store.clone()).await.unwrap(),
            tables,
            participant: participant.clone(),
        }
    }
}

/// A callee that is stopped after its vote, so that its branch stays prepared.
struct StoppingCallee {
    tables: Database,
}

impl StoppingCallee {
    async fn start() -> Arc<Self> {
        let tables = Database::unbound(&SERVER).await;
        Arc::new(Self { tables })
    }

    /// Inserts a row in a branch of the transaction.
    async fn call(
        &self,
        addresses: &str,
        txn: &synod::TransactionHandle,
        body: &str,
    ) -> Result<(), BoxError> {
        let builder = Participant::builder().coordinators(addresses.split(','));
        let participant = builder.shutdown_timeout(Duration::ZERO).connect().await?;
        let db = participant.attach(Store::open(&self.tables.url).await?).await?;
        let call = txn.start_call(&reqwest::Method::POST, "POST /reserve")?;
        let incoming = participant
            .accept_call(&reqwest::Method::POST, &call.headers())?
            .unwrap();
        let joined = incoming.join();
        let work = async {
            let mut tx = joined.begin(&db).await.unwrap();
            insert(&mut tx, "effects", "a", body).await.unwrap();
            tx.end();
        };
        let (_, votes) = incoming.serve(work, |()| None).await;
        participant.shutdown().await;
        Ok(call.complete(reqwest::StatusCode::OK, &votes)?)
    }

    async fn restart(&self, cluster: &Cluster) -> Attached<Store> {
        let store = Store::open(&self.tables.url).await.unwrap();
        cluster.participant().await.attach(store).await.unwrap()
    }
}

fn delivery(key: &str, body: &str) -> Delivery {
    Delivery::new("orders", format!("{key}/{body}"), TOPIC)
        .with_key(key.to_owned())
        .with_body(body.to_owned())
}

async fn first_reason(admin: &Admin) -> String {
    let failure = admin.status().await.unwrap().remove(0).first_failure;
    failure.unwrap_or_default().1
}

#[tokio::test] // Covers T38.
async fn message_waits_for_the_other_database_of_its_transaction() {
    let (_directory, cluster, participant) = coordinator("overtaking").await;
    let (orders, stock) = (Service::start(&participant).await, StoppingCallee::start().await);
    let billing = Database::new().await;
    let billing_consumer = consumer(BILLING, appending_inbox(&billing.store).await);
    let outbox = Outbox::builder(&orders.db)
        .consumer(billing_consumer)
        .open()
        .await
        .unwrap();
    let admin = Admin::outbox(&orders.db);

    let options = TransactionOptions::default().visibility_timeout(Duration::ZERO);
    let txn = participant.begin_with(options).unwrap();
    stock.call(&cluster.addresses(), &txn, "reserved").await.unwrap();
    let mut tx = txn.begin(&orders.db).await.unwrap();
    tx.publish(Message::new(TOPIC, "placed").key("a")).await.unwrap();
    tx.end();
    txn.commit().await.unwrap();
    send(&outbox, &orders.tables.url, "a", "paid").await;
    send(&outbox, &orders.tables.url, "b", "1").await;

    billing.wait_for_effects("b", "1").await;
    let names_stock = async || {
        first_reason(&admin)
            .await
            .contains(&format!("the database {}", stock.tables.name))
    };
    eventually_eq(names_stock, true).await;
    // The delivered message's row is deleted a moment after its effect.
    let attempt_counts = async || {
        let waiting = admin.list(&MessageFilter::default()).await.unwrap();
        Vec::from_iter(waiting.iter().map(|row| row.attempt_count))
    };
    eventually_eq(attempt_counts, [0, 0]).await;
    assert_eq!(billing.list("effects", "a").await, "");

    let _stock = stock.restart(&cluster).await;
    billing.wait_for_effects("a", "placed paid").await;
    assert_eq!(stock.tables.list("effects", "a").await, "reserved");
}

#[tokio::test] // Covers T38.
async fn relay_without_a_coordinator_leaves_messages_of_transactions_to_another() {
    let (_directory, _cluster, participant) = coordinator("unattached").await;
    let (orders, billing) = (Service::start(&participant).await, Database::new().await);
    let billing_consumer = consumer(BILLING, appending_inbox(&billing.store).await);
    let unattached = Store::open(&orders.tables.url).await.unwrap();
    let outbox = Outbox::builder(&unattached).consumer(billing_consumer.clone());
    let outbox = outbox.open().await.unwrap();

    let txn = participant.begin();
    let mut tx = txn.begin(&orders.db).await.unwrap();
    tx.publish(Message::new(TOPIC, "global").key("a")).await.unwrap();
    tx.end();
    txn.commit().await.unwrap();
    send(&outbox, &orders.tables.url, "b", "local").await;
    billing.wait_for_effects("b", "local").await;
    let admin = Admin::outbox(&unattached);
    eventually_eq(
        async || first_reason(&admin).await.contains("has no coordinator"),
        true,
    )
    .await;

    let _attached = Outbox::builder(&orders.db)
        .consumer(billing_consumer)
        .open()
        .await
        .unwrap();
    billing.wait_for_effects("a", "global").await;
}

/// In a graceful shutdown, a relay runs for a moment after its participant's session has closed.
#[tokio::test] // Covers T38.
async fn relay_of_a_participant_that_has_shut_down_does_not_blame_the_configuration() {
    let (_directory, cluster, participant) = coordinator("stopping").await;
    let (orders, billing) = (Service::start(&participant).await, Database::new().await);
    let addresses = cluster.addresses();
    let builder = Participant::builder().coordinators(addresses.split(','));
    let stopping = builder.connect().await.unwrap();
    let store = Store::open(&orders.tables.url).await.unwrap();
    let db = stopping.attach(store).await.unwrap();
    let billing_consumer = consumer(BILLING, appending_inbox(&billing.store).await);
    let _outbox = Outbox::builder(&db)
        .consumer(billing_consumer)
        .open()
        .await
        .unwrap();
    stopping.shutdown().await;

    let txn = participant.begin();
    let mut tx = txn.begin(&orders.db).await.unwrap();
    tx.publish(Message::new(TOPIC, "global").key("a")).await.unwrap();
    tx.end();
    txn.commit().await.unwrap();
    let admin = Admin::outbox(&orders.tables.store);
    eventually_eq(
        async || first_reason(&admin).await.contains("has shut down"),
        true,
    )
    .await;
}

/// The handler also publishes on the outbox that it consumes.
#[tokio::test] // Covers T39.
async fn handler_commits_in_two_databases_or_in_neither() {
    let (_directory, _cluster, participant) = coordinator("transactional").await;
    let (orders, stock) = (
        Service::start(&participant).await,
        Service::start(&participant).await,
    );
    let (own, other) = (orders.db.clone(), stock.db.clone());
    let inbox =
        Inbox::builder(&orders.db, BILLING).handle_in_transaction(TOPIC, async move |message, txn| {
            for db in [&other, &own] {
                let mut tx = txn.begin(db).await?;
                append(&message, &mut tx).await?;
                if message.body == "1" && db.id() == own.id() {
                    tx.publish(Message::new(TOPIC, "next").key("b")).await?;
                }
                tx.end();
            }
            match &message.body[..] {
                b"flaky" if message.attempt == 1 => Err("not yet".into()),
                b"poison" => Err(synod::outbox::SendError::permanent("never").into()),
                _ => Ok(()),
            }
        });
    let inbox = inbox.open().await.unwrap();
    let outbox = Outbox::builder(&orders.db).consumer(consumer(BILLING, inbox.clone()));
    let outbox = outbox.open().await.unwrap();
    send(&outbox, &orders.tables.url, "a", "1 flaky 3 poison").await;
    for _ in 0..2 {
        inbox.send(vec![delivery("c", "once")]).await.unwrap();
    }

    for service in [&orders, &stock] {
        service.tables.wait_for_effects("b", "next").await;
        wait_for_counts(&Admin::outbox(&orders.db), 0, 0, 1).await;
        assert_eq!(service.tables.list("effects", "a").await, "1 flaky 3");
        assert_eq!(service.tables.list("effects", "c").await, "once");
    }
    eventually_eq(async || orders.participant.in_doubt().len(), 0).await;
}

/// The two inboxes stand for two instances.
#[tokio::test] // Covers T39.
async fn duplicate_waits_for_the_first_attempt_and_for_all_of_its_databases() {
    let (_directory, cluster, participant) = coordinator("duplicates").await;
    let (billing, stock) = (Service::start(&participant).await, StoppingCallee::start().await);
    let (run_count, may_return) = (Arc::new(AtomicU32::new(0)), Arc::new(Semaphore::new(0)));
    let state = (
        run_count.clone(),
        may_return.clone(),
        stock.clone(),
        cluster.addresses(),
    );
    let handler = async move |_: Delivery, txn: Arc<synod::Transaction>| {
        let (run_count, may_return, stock, addresses) = state;
        synod::outside(stock.call(&addresses, &txn, "released")).await?;
        run_count.fetch_add(1, Ordering::SeqCst);
        drop(may_return.acquire().await?);
        Ok(())
    };
    let open = async || {
        let builder = Inbox::builder(&billing.db, BILLING).handle_in_transaction(TOPIC, handler.clone());
        builder.open().await.unwrap()
    };
    let (first, second) = (open().await, open().await);

    let duplicate = async {
        eventually_eq(async || run_count.load(Ordering::SeqCst), 1).await;
        let mut sending = std::pin::pin!(second.send(vec![delivery("a", "1")]));
        assert!(timeout(Duration::from_millis(300), &mut sending).await.is_err());
        may_return.add_permits(2);
        sending.await
    };
    for result in <[_; 2]>::from(tokio::join!(first.send(vec![delivery("a", "1")]), duplicate)) {
        let error = result.unwrap_err();
        assert_eq!(error.kind, SendErrorKind::Unavailable);
        assert!(error.reason.contains(&stock.tables.name), "{error}");
    }

    let _stock = stock.restart(&cluster).await;
    eventually_eq(async || second.send(vec![delivery("a", "1")]).await, Ok(())).await;
    assert_eq!(stock.tables.list("effects", "a").await, "released");
    assert_eq!(run_count.load(Ordering::SeqCst), 1);
}

#[tokio::test] // Covers T39.
async fn outage_of_a_callee_or_the_coordinator_costs_no_attempt() {
    let (_directory, mut cluster, participant) = coordinator("outages").await;
    let orders = Service::start(&participant).await;
    let (db, is_callee_up) = (orders.db.clone(), Arc::new(AtomicBool::new(false)));
    let is_up = is_callee_up.clone();
    let inbox =
        Inbox::builder(&orders.db, BILLING).handle_in_transaction(TOPIC, async move |message, txn| {
            if !is_up.load(Ordering::SeqCst) {
                let call = txn.start_call(&reqwest::Method::POST, "POST /release")?;
                _ = call.fail_unsent("connection refused", true);
                return Err("an error of the application's own".into());
            }
            let mut tx = txn.begin(&db).await?;
            append(&message, &mut tx).await?;
            tx.end();
            Ok(())
        });
    let billing_consumer = consumer(BILLING, inbox.open().await.unwrap()).max_attempts(1);
    let outbox = Outbox::builder(&orders.db)
        .consumer(billing_consumer)
        .open()
        .await
        .unwrap();
    let admin = Admin::outbox(&orders.db);
    send(&outbox, &orders.tables.url, "a", "1").await;
    let attempt_count = async || admin.list(&MessageFilter::default()).await.unwrap()[0].attempt_count;
    eventually_eq(async || attempt_count().await > 3, true).await;

    for id in 1..=3 {
        cluster.kill(id).await;
    }
    is_callee_up.store(true, Ordering::SeqCst);
    sleep(Duration::from_millis(500)).await;
    cluster.start_all().await;
    wait_until_empty(&admin).await;
    assert_eq!(orders.tables.list("effects", "a").await, "1");
}

#[tokio::test] // Covers T39.
async fn timeout_counts_unless_a_silent_callee_has_used_up_the_time() {
    let (_directory, _cluster, participant) = coordinator("silence").await;
    let orders = Service::start(&participant).await;
    let inbox = Inbox::builder(&orders.db, BILLING).handler_timeout(Duration::from_secs(4));
    let inbox = inbox.handle_in_transaction(TOPIC, async |message, txn| {
        let calls = message.body == "calls";
        let _call = calls.then(|| txn.start_call(&reqwest::Method::POST, "POST /release"));
        std::future::pending().await
    });
    let inbox = inbox.open().await.unwrap();
    let fail = async |body| inbox.send(vec![delivery(body, body)]).await.unwrap_err();
    let (calling, hanging) = tokio::join!(fail("calls"), fail("hangs"));
    assert_eq!(calling.kind, SendErrorKind::Unavailable, "{calling}");
    assert!(calling.reason.contains("its call to POST /release"), "{calling}");
    assert!(hanging.is_timeout, "{hanging}");
}

#[tokio::test] // Covers T39.
async fn misused_handlers_name_the_remedy() {
    let (_directory, _cluster, participant) = coordinator("nesting").await;
    let billing = Service::start(&participant).await;
    let inbox = Inbox::builder(&billing.db, BILLING).handle(TOPIC, move |_, _| {
        let participant = participant.clone();
        async move { participant.transaction(async |_| Ok(())).await }
    });
    let error = inbox.open().await.unwrap().send(vec![delivery("a", "1")]).await;
    assert!(error.unwrap_err().reason.contains("`handle_in_transaction`"));

    let unattached =
        Inbox::builder(&billing.tables.store, BILLING).handle_in_transaction(TOPIC, async |_, _| Ok(()));
    let error = unattached.open().await.unwrap_err();
    assert!(error.to_string().contains("`Participant::attach`"), "{error}");
}
