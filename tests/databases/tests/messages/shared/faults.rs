//! Delivery after a restore, silent connections and a paused process. Each service has two instances, and no operator
//! intervenes unless a test says so.

use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use synod::grpc::InboxSink;
use synod::inbox::store::{InboxStore as _, Retention};
use synod::outbox::{Admin, MessageFilter, Outbox, Sink as _, sink_fn};
use synod_rigs::proxy::Proxy;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::fixture::{Database, Instance, appending_inbox, orders_and_billing, send};
use super::{SCHEMA, Store, dump, restore};
use crate::messages::{
    BILLING, billing_at, consumer, eventually_eq, serve, wait_for_counts, wait_until_empty,
};
use crate::retry_until_ok;

/// Recovery takes about 4 s on an idle machine.
const RECOVERY_BOUND: Duration = Duration::from_secs(30);

/// T13, H8: a restore brings back messages that were already delivered, and reuses their successors' sequence numbers.
/// The inbox recognizes the old messages while it has their rows, and afterwards lets an operator decide.
#[tokio::test] // Covers T13, H8.
async fn a_sender_restored_from_an_old_dump_resumes() {
    let (orders, billing, address) = orders_and_billing().await;
    let without_relay = Outbox::builder(&orders.store).consumer(billing_at(&address));
    send(
        &without_relay.open_without_relay().await.unwrap(),
        &orders.url,
        "a",
        "1 2",
    )
    .await;
    let dumps = ["first", "second"].map(|name| format!("{}_{name}", orders.name));
    for name in &dumps {
        dump(&orders.name, name).await;
    }
    let [first, second] = Instance::start_two(&orders.url, &address).await;
    first.send("a", "3").await;
    wait_until_empty(&first.admin).await;

    restore(&orders.name, &dumps[0]).await;
    second.send("a", "4").await;
    wait_until_empty(&first.admin).await;
    assert_eq!(billing.list("effects", "a").await, "1 2 3 4");

    let retention = Retention {
        timed: Duration::ZERO,
        untimed: None,
    };
    let prune = async || {
        billing.store.prune(BILLING, retention).await.unwrap();
        billing.count(&format!("{SCHEMA}synod_inbox")).await
    };
    eventually_eq(prune, 0).await;
    restore(&orders.name, &dumps[1]).await;
    first.send("a", "5").await;
    let admin = &second.admin;
    wait_for_counts(admin, 2, 0, 1).await;
    let all = MessageFilter::default();
    let messages = retry_until_ok(async || admin.list(&all).await).await;
    assert!(messages[0].reason.contains("--force"), "{messages:?}");

    // A requeue does not change the message's time.
    assert_eq!(admin.requeue(&all, false, "ops", "retry").await.unwrap(), 1);
    wait_for_counts(admin, 2, 0, 1).await;
    assert_eq!(billing.list("effects", "a").await, "1 2 3 4");

    assert_eq!(admin.requeue(&all, true, "ops", "harmless").await.unwrap(), 1);
    wait_for_counts(admin, 1, 0, 1).await;
    admin
        .discard(&messages[1].id, None, "ops", "applied before")
        .await
        .unwrap();
    billing.wait_for_effects("a", "1 2 3 4 1 5").await;
}

/// A dump that is older than a consumer lacks its subscription, without which nothing would be kept for it.
#[tokio::test] // Covers H18.
async fn a_subscription_that_a_restore_removed_is_added_again() {
    let (orders, billing, address) = orders_and_billing().await;
    let name = format!("{}_dump", orders.name);
    dump(&orders.name, &name).await;
    let [first, _second] = Instance::start_two(&orders.url, &address).await;
    restore(&orders.name, &name).await;
    eventually_eq(
        async || orders.count(&format!("{SCHEMA}synod_outbox_subscription")).await,
        1,
    )
    .await;
    first.send("a", "1").await;
    billing.wait_for_effects("a", "1").await;
}

/// H15: the existing connections neither respond nor close, and new ones work.
#[tokio::test] // Covers H15.
async fn delivery_resumes_when_connections_go_silent() {
    let (orders, billing) = (Database::new().await, Database::new().await);
    let gateways = [Proxy::to(&orders.url).await, Proxy::to(&billing.url).await];
    let inbox = appending_inbox(&Store::open(&gateways[1].url).await.unwrap()).await;
    let [first, _second] = Instance::start_two(&gateways[0].url, &serve(&inbox).await).await;
    let admin = Admin::outbox(&orders.store);
    first.send("a", "1").await;
    wait_until_empty(&admin).await;
    for (gateway, body, effects) in [(&gateways[0], "2", "1 2"), (&gateways[1], "3", "1 2 3")] {
        gateway.silence();
        first.send("a", body).await;
        timeout(RECOVERY_BOUND, billing.wait_for_effects("a", effects))
            .await
            .unwrap();
    }
    wait_until_empty(&admin).await;
}

/// H5, H17: an instance is paused while it sends a message, and keeps its connections. The other instance takes over,
/// and the message has no second effect when the first one continues. That one can then take over again.
#[tokio::test] // Covers H5, H17, H21.
async fn a_paused_relay_is_replaced() {
    let (orders, billing, address) = orders_and_billing().await;
    // The instance blocks in its sink, with the message `2`, until `resume` is dropped.
    let (resume, resumed) = mpsc::channel::<()>();
    let (pause, mut paused) = tokio::sync::mpsc::unbounded_channel();
    let resumed = Mutex::new(resumed);
    let inbox = Arc::new(InboxSink::new(&address, BILLING).unwrap());
    let pausing = sink_fn(move |message| {
        let inbox = inbox.clone();
        if message.body == "2" {
            let _ = pause.send(message.clone());
            let _ = resumed.lock().unwrap().recv();
        }
        async move { inbox.send(vec![message]).await }
    });
    // Blocking the only thread of a runtime pauses all its tasks.
    let (url, (_running, stopped)) = (orders.url.clone(), oneshot::channel::<()>());
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.unwrap().block_on(async {
            let instance = Instance::start(&url, consumer(BILLING, pausing)).await;
            instance.send("a", "1 2").await;
            let _ = stopped.await;
        });
    });
    let paused = timeout(Duration::from_secs(60), paused.recv()).await;
    let late = paused.unwrap().unwrap();

    let other = Instance::start(&orders.url, billing_at(&address)).await;
    other.send("a", "3").await;
    timeout(RECOVERY_BOUND, billing.wait_for_effects("a", "1 2 3"))
        .await
        .unwrap();
    drop(resume);
    // The relay may drop the run before it is sent, so the test sends it too.
    let inbox = InboxSink::new(&address, BILLING).unwrap();
    inbox.send(vec![late]).await.unwrap();
    other.relay.kill().await;
    send(&other.outbox, &orders.url, "a", "4").await;
    billing.wait_for_effects("a", "1 2 3 4").await;
}
