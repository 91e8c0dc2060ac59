//! What `publish` stores, for whom, and which locks it takes.

use synod::outbox::{Consumer, Delivery, Message, Outbox, OutboxError, PublishError};
use synod::resource::{CoordinatorLink, FinishResult, ResourceError, ResourceManager};
use synod_snapshots::transcript;
use tokio::time::sleep;

use super::support::{
    Counts, OTHER_TOPIC, Receiver, RecordingSink, SECOND, Sender, TOPIC, consumer, list, memory, message,
    now, numbers, options, wait_for_counts,
};
use crate::redb_support::{bound, branch, context, formatted, on_disk, row};

/// Prepares branch 1 with these messages.
async fn prepare(sender: &Sender, messages: Vec<Message>) {
    let context = context(branch(1));
    let mut tx = sender.store.begin(&context).await.unwrap();
    for message in messages {
        sender.outbox.publish(&mut tx, message).await.unwrap();
    }
    sender.store.prepare(&context, tx).await.unwrap();
}

/// H8, H11, H16: nothing remains in the outbox of a message that was delivered.
#[tokio::test(start_paused = true)] // Covers H11.
async fn published_messages_apply_exactly_once_in_order() {
    let billing = Receiver::start().await;
    let (orders, _relay) = Sender::start(billing.consumer()).await;
    for number in 1..=20 {
        orders
            .publish_all(vec![message("a", number), message("b", number)])
            .await;
    }
    orders.wait_until_empty().await;
    assert_eq!(
        [billing.effects("a"), billing.effects("b")],
        [numbers(20), numbers(20)]
    );
    orders.publish("a", "21").await;
    billing.wait_for("a", &numbers(21)).await;
}

#[tokio::test(start_paused = true)]
async fn sink_receives_the_message_as_published() {
    let sink = RecordingSink::accepting();
    let (orders, _relay) = Sender::start(consumer("billing", sink.clone())).await;
    let time = now();
    let ids = orders
        .publish_all(vec![message("a", 1).header("trace", "7")])
        .await;
    orders.wait_until_empty().await;
    let expected = Delivery::new(
        format!(
            "urn:synod:{}",
            orders.store.identity(None).await.unwrap().resource
        ),
        ids[0].clone(),
        TOPIC,
    )
    .with_key("a")
    .with_headers([("trace".into(), "7".into())].into())
    .with_body("1")
    .with_time(Some(time));
    assert_eq!(sink.attempts(), [(expected, true)]);
}

#[tokio::test(start_paused = true)]
async fn rolled_back_transactions_publish_nothing_and_release_their_keys() {
    let sink = RecordingSink::accepting();
    let orders = Sender::open(&bound(memory()).await, &[consumer("billing", sink)]).await;
    let mut tx = orders.store.begin_local().unwrap();
    orders
        .outbox
        .publish(&mut tx, message("a", "never"))
        .await
        .unwrap();
    drop(tx);
    prepare(&orders, vec![message("a", "never")]).await;
    assert_eq!(
        orders.store.abort(&branch(1)).await.unwrap(),
        FinishResult::Applied
    );
    let ids = orders
        .publish_all((1..=3).map(|n| message("a", n)).collect())
        .await;
    let stored = list(&orders.admin).await.into_iter().map(|message| message.id);
    assert_eq!(Vec::from_iter(stored), ids);
}

/// H6: the transaction can continue without the message.
#[tokio::test(start_paused = true)] // Covers H6.
async fn invalid_or_unroutable_messages_are_rejected() {
    let orders = Sender::open(&memory(), &[consumer("billing", RecordingSink::accepting())]).await;
    let mut tx = orders.store.begin_local().unwrap();
    tx.put("orders", "o1", "2 bolts").await.unwrap();
    let mut cases = vec![
        (
            Message::new("orders", "x").key("a"),
            "no consumer subscribes to the topic `orders`; start one, or run `synod outbox subscribe`; \
             see https://synod.example/blob/main/coordinator/docs/concepts/messages.md#who-receives-a-message"
                .to_owned(),
        ),
        (
            Message::new(TOPIC, vec![0; 600 << 10]).key("a"),
            "the message's body: 614400 bytes, but the limit is 524288".to_owned(),
        ),
        (
            Message::new(TOPIC, "x").key([0; 513]),
            "the message's key: 513 bytes, but the limit is 512".to_owned(),
        ),
    ];
    for name in ["id", "CC", "bcc", "ce_id", "Ce-Time", "synod-defect"] {
        let expected = format!("the header `{name}` is reserved; use another name");
        cases.push((message("a", "x").header(name, "1"), expected));
    }
    for (message, expected) in cases {
        let error = orders.outbox.publish(&mut tx, message).await.unwrap_err();
        assert_eq!(error.to_string(), expected);
    }
    let mut foreign = memory().begin_local().unwrap();
    let published = orders.outbox.publish(&mut foreign, message("a", "x")).await;
    assert!(
        matches!(published, Err(PublishError::Invalid(_))),
        "{published:?}"
    );
    tx.commit().await.unwrap();
    assert_eq!(row(&orders.store, "orders", "o1").unwrap(), "2 bolts");
    assert_eq!(list(&orders.admin).await, []);
}

#[tokio::test(start_paused = true)]
async fn invalid_consumers_are_rejected() {
    let transcript = transcript!();
    let sink = RecordingSink::accepting;
    for (case, second) in [
        ("a repeated name", consumer("billing", sink())),
        ("an inbox's name", consumer("inbox:mail", sink())),
        ("no topic", Consumer::new("mail", sink())),
        ("an empty topic", consumer("mail", sink()).topic("")),
    ] {
        let builder = Outbox::builder(&memory()).consumer(consumer("billing", sink()));
        let error = builder.consumer(second).open().await.unwrap_err();
        assert!(matches!(error, OutboxError::Invalid(_)), "{error}");
        transcript.add(case, error);
    }
}

/// H1, H2, H3, H4: a branch's messages appear when it commits. Until then, even across a restart, publishers of its keys
/// wait. Other keys and messages without a key do not.
#[tokio::test(start_paused = true)] // Covers H2, H3.
async fn in_doubt_branch_blocks_only_its_own_keys() {
    let (disk, billing) = (formatted(), Receiver::start().await);
    let store = bound(on_disk(&disk, options()).unwrap()).await;
    let orders = Sender::open(&store, &[billing.consumer()]).await;
    orders.publish("a", "1").await;
    let keyless = |body: &'static str| Message::new(TOPIC, body);
    prepare(&orders, vec![message("a", 2), message("b", 1), keyless("early")]).await;
    store.close().await.unwrap();

    let store = on_disk(&disk, options()).unwrap();
    store.set_coordinator_link(CoordinatorLink::always_complete());
    let orders = Sender::open(&store, &[billing.consumer()]).await;
    let _relay = orders.relay();
    orders.publish_all(vec![message("c", 1), keyless("late")]).await;
    let mut tx = store.begin_local().unwrap();
    let blocked = orders.outbox.publish(&mut tx, message("a", "blocked")).await;
    assert!(
        matches!(
            blocked,
            Err(PublishError::Resource(ResourceError::LockTimeout { .. }))
        ),
        "{blocked:?}"
    );
    orders.wait_until_empty().await;
    let effects = || ["a", "b", "c", ""].map(|key| billing.effects(key));
    assert_eq!(effects(), ["1", "", "1", "late"]);

    assert_eq!(store.commit(&branch(1)).await.unwrap(), FinishResult::Applied);
    orders.publish("a", "3").await;
    // F5: a repeated commit publishes nothing.
    assert_eq!(
        store.commit(&branch(1)).await.unwrap(),
        FinishResult::AlreadyApplied
    );
    assert_eq!(Counts::of(&orders.admin).await, Some(Counts::pending(4)));
    orders.wait_until_empty().await;
    assert_eq!(effects(), ["1 2 3", "1", "1", "late early"]);
}

/// H6: a message is stored for the consumers that were subscribed when it was published.
#[tokio::test(start_paused = true)] // Covers H6.
async fn branch_that_commits_after_an_unsubscription_keeps_its_message() {
    let sink = RecordingSink::accepting();
    let (store, billing) = (bound(memory()).await, [consumer("billing", sink.clone())]);
    let orders = Sender::open(&store, &billing).await;
    orders.publish("a", "discarded").await;
    prepare(&orders, vec![message("a", "kept")]).await;
    let unsubscribing = orders.admin.unsubscribe("billing", None, "ops", "retired");
    assert_eq!(unsubscribing.await.unwrap(), 1);
    store.commit(&branch(1)).await.unwrap();
    let status = orders.status().await;
    assert_eq!((status.is_subscribed, status.pending_count), (false, 1));
    let mut tx = store.begin_local().unwrap();
    let published = orders.outbox.publish(&mut tx, message("a", "x")).await;
    assert!(
        matches!(published, Err(PublishError::NoRoute { .. })),
        "{published:?}"
    );

    store.set_coordinator_link(CoordinatorLink::always_complete());
    let _relay = Sender::open(&store, &billing).await.relay();
    orders.wait_until_empty().await;
    assert_eq!(sink.delivered("a"), "kept");
}

/// H6: two services, or two versions of one, share a database. A new subscription starts with the next message.
#[tokio::test(start_paused = true)] // Covers H6.
async fn subscriptions_persist_and_each_process_relays_its_own() {
    let (store, billing, mail) = (memory(), RecordingSink::accepting(), RecordingSink::accepting());
    let first = Sender::open(&store, &[consumer("billing", billing.clone())]).await;
    first.publish("a", "1").await;
    let new_topic = Consumer::new("billing", billing.clone()).topic(OTHER_TOPIC);
    let second = Sender::open(&store, &[new_topic, consumer("mail", mail.clone())]).await;
    let publisher = Sender::open(&store, &[]).await;
    let other = Message::new(OTHER_TOPIC, "1").key("b");
    publisher.publish_all(vec![message("a", 2), other]).await;
    let delivered = || {
        [
            billing.delivered("a"),
            billing.delivered("b"),
            mail.delivered("a"),
            mail.delivered("b"),
        ]
    };

    let _second_relay = second.relay();
    wait_for_counts(&publisher.admin, Counts::pending(2)).await;
    sleep(2 * SECOND).await;
    assert_eq!(delivered(), ["", "1", "2", ""]);
    let _first_relay = first.relay();
    publisher.publish("a", "3").await;
    publisher.wait_until_empty().await;
    assert_eq!(delivered(), ["1 2 3", "1", "2 3", ""]);
}

#[tokio::test]
async fn many_messages_are_published_in_order_or_not_at_all() {
    let sink = RecordingSink::new(|_| Ok(()));
    let (orders, _relay) = Sender::start(consumer("billing", sink.clone())).await;
    let mut tx = orders.store.begin_local().unwrap();
    let unrouted = [message("a", "lost"), Message::new(OTHER_TOPIC, "")];
    let published = orders.outbox.publish_many(&mut tx, unrouted).await;
    assert!(
        matches!(published, Err(PublishError::NoRoute { .. })),
        "{published:?}"
    );
    let messages = [message("a", "1"), message("b", "2"), message("a", "3")];
    assert_eq!(
        orders.outbox.publish_many(&mut tx, messages).await.unwrap().len(),
        3
    );
    tx.commit().await.unwrap();
    orders.wait_until_empty().await;
    assert_eq!([sink.delivered("a"), sink.delivered("b")], ["1 3", "2"]);
}
