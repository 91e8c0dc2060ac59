//! T37: only a message's own failures count against it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use synod::inbox::Inbox;
use synod::outbox::{Admin, Message, MessageFilter, MessageState, Outbox};
use tokio::time::sleep;

use super::fixture::{Database, Instance, append, appending_inbox, connect, send};
use crate::messages::{
    BILLING, TOPIC, billing_at, consumer, eventually_eq, serve, wait_for_counts, wait_until_empty,
};

/// The handler's error is an ordinary one, and arrives over gRPC.
#[tokio::test] // Covers T37.
async fn outage_behind_a_handler_makes_no_dead_letters_but_timeouts_do() {
    let (orders, billing) = (Database::new().await, Database::new().await);
    let is_up = Arc::new(AtomicBool::new(false));
    let flag = is_up.clone();
    let inbox = Inbox::builder(&billing.store, BILLING).handle(TOPIC, move |message, mut tx| {
        let is_up = flag.load(Ordering::SeqCst);
        async move {
            match &message.body[..] {
                b"hangs" => std::future::pending().await,
                _ if is_up => append(&message, &mut tx).await,
                _ => Err("the provider is down".into()),
            }
        }
    });
    let inbox = inbox
        .handler_timeout(Duration::from_secs(2))
        .open()
        .await
        .unwrap();
    let service = Instance::start(&orders.url, billing_at(&serve(&inbox).await).max_attempts(2)).await;
    // The relay's first read is a probe of one message, which would fail alone.
    service.send("c", "hangs").await;
    let has_begun =
        async || service.admin.list(&MessageFilter::default()).await.unwrap()[0].attempt_count > 0;
    eventually_eq(has_begun, true).await;
    service
        .publish(["a", "b"].map(|key| Message::new(TOPIC, "1").key(key)))
        .await;

    wait_for_counts(&service.admin, 2, 0, 1).await;
    let pending = MessageFilter::default().state(MessageState::Pending);
    let pending = service.admin.list(&pending).await.unwrap();
    assert!(pending.iter().all(|row| row.attempt_count > 2), "{pending:?}");
    is_up.store(true, Ordering::SeqCst);
    billing.wait_for_effects("a", "1").await;
    billing.wait_for_effects("b", "1").await;
    assert_eq!(
        service
            .admin
            .discard_dead_letters(BILLING, None, "ada", "hangs")
            .await
            .unwrap(),
        1
    );
    wait_until_empty(&service.admin).await;
}

/// The old version holds the lease, and stays healthy because it understands the other messages.
#[tokio::test] // Covers T37.
async fn new_version_gets_its_turn_before_a_message_dies() {
    let orders = Database::new().await;
    let old = Inbox::builder(&orders.store, BILLING).handle(TOPIC, async |message, mut tx| {
        match message.body == "new" {
            true => Err("unknown format".into()),
            false => append(&message, &mut tx).await,
        }
    });
    let old = Instance::start(&orders.url, consumer(BILLING, old.open().await.unwrap())).await;
    old.send("a", "old").await;
    orders.wait_for_effects("a", "old").await;
    let _new = Instance::start(
        &orders.url,
        consumer(BILLING, appending_inbox(&orders.store).await),
    )
    .await;

    old.send("a", "new").await;
    let traffic = async {
        loop {
            send(&old.outbox, &orders.url, "b", "old").await;
            sleep(Duration::from_millis(300)).await;
        }
    };
    tokio::select! {
        () = orders.wait_for_effects("a", "old new") => {}
        () = traffic => {}
    }
}

#[tokio::test]
async fn overdue_message_is_pending_without_a_relay() {
    let orders = Database::new().await;
    let (outbox, admin) = (
        Outbox::builder(&orders.store).open().await.unwrap(),
        Admin::outbox(&orders.store),
    );
    admin.subscribe(BILLING, TOPIC, "ada", "new").await.unwrap();
    let mut connection = connect(&orders.url).await;
    let mut tx = sqlx::Connection::begin(&mut connection).await.unwrap();
    for delay in [Duration::from_millis(50), Duration::from_secs(3600)] {
        let message = Message::new(TOPIC, "reminder").delay(delay);
        outbox.publish(&mut tx, message).await.unwrap();
    }
    tx.commit().await.unwrap();

    wait_for_counts(&admin, 1, 1, 0).await;
    assert!(admin.status().await.unwrap()[0].oldest_pending_age.is_some());
    let listed = admin.list(&MessageFilter::default()).await.unwrap();
    let states = Vec::from_iter(listed.iter().map(|row| row.state));
    assert_eq!(states, [MessageState::Pending, MessageState::Scheduled]);
    assert_eq!(admin.unsubscribe(BILLING, None, "ada", "gone").await.unwrap(), 2);
}
