//! Consumers that come, change their topics and go. Messages are dropped only if somebody drops them by name, and kept
//! only while a consumer is to get them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::outbox_support::{
    OTHER, TOPIC, TestServer, UNREACHABLE, append, effects, eventually, is_poison, memory, open,
    poisonable_inbox, publish, publish_all, publish_message, row_count, run, serve,
};
use crate::redb_support::{
    NOW, bound, branch, context, formatted, in_memory, on_disk, options, with_manual_clock,
};
use synod::inbox::Inbox;
use synod::outbox::{Consumer, Message, Outbox, OutboxError, OutboxStatus, PublishError};
use synod::resource::ResourceManager;
use synod::stores::redb::{RedbOptions, RedbResource};
use synod::{BoxError, Position, UnixMillis};
use synod_conformance::PowerLoss;

/// Appends every message of both topics, but for the body `poison`.
fn appending_both(store: &RedbResource) -> Inbox {
    poisonable_inbox(store, &Arc::default(), is_poison)
}

fn subscriber(name: &str, server: &TestServer, topics: &[&str]) -> Consumer {
    let consumer = Consumer::new(name, server.url()).max_attempts(1);
    topics
        .iter()
        .fold(consumer, |consumer, topic| consumer.topic(*topic))
}

async fn publish_to(outbox: &Outbox<RedbResource>, store: &RedbResource, topic: &str, key: &str, body: &str) {
    publish_message(outbox, store, Message::new(topic, key, body.to_owned())).await;
}

async fn status(outbox: &Outbox<RedbResource>) -> OutboxStatus {
    outbox.status().await.unwrap()
}

async fn drop_topic(outbox: &Outbox<RedbResource>, consumer: &str, topic: &str) -> u64 {
    let dropped = outbox.unsubscribe(consumer, Some(topic), "ops", "moved").await;
    dropped.unwrap()
}

async fn drop_consumer(outbox: &Outbox<RedbResource>, consumer: &str) -> u64 {
    let dropped = outbox.unsubscribe(consumer, None, "ops", "moved").await;
    dropped.unwrap()
}

fn with_clock() -> (RedbResource, Arc<AtomicU64>) {
    let clock = Arc::new(AtomicU64::new(NOW.0));
    (
        in_memory(with_manual_clock(RedbOptions::default(), &clock)),
        clock,
    )
}

/// H6: a topic is taken away from its only consumer. The consumer still gets what was published before: visible and
/// scheduled messages, and those of a branch in doubt.
#[tokio::test]
async fn h6_removed_topic_still_delivers_published_messages() {
    let ((orders, clock), billing) = (with_clock(), memory());
    let orders = bound(orders).await;
    let server = serve(&appending_both(&billing)).await;
    let outbox = open(&orders, [subscriber("billing", &server, &[TOPIC, OTHER])]).await;
    publish_to(&outbox, &orders, TOPIC, "visible", "1").await;
    let later = UnixMillis(clock.load(Ordering::SeqCst) + 60_000);
    publish_message(
        &outbox,
        &orders,
        Message::new(TOPIC, "scheduled", "1").deliver_at(later),
    )
    .await;
    let doubtful = context(branch(1));
    let mut tx = orders.begin(&doubtful).await.unwrap();
    let message = Message::new(TOPIC, "doubtful", "1");
    outbox.publish(&mut tx, message).await.unwrap();
    orders.prepare(&doubtful, tx).await.unwrap();
    drop(outbox);

    let outbox = open(&orders, [subscriber("billing", &server, &[OTHER])]).await;
    let mut tx = orders.begin_local().unwrap();
    let rejected = outbox.publish(&mut tx, Message::new(TOPIC, "new", "1")).await;
    assert!(
        matches!(rejected, Err(PublishError::NoRoute { .. })),
        "{rejected:?}"
    );
    drop(tx);
    publish_to(&outbox, &orders, OTHER, "other", "1").await;
    let _relay = run(outbox.relay());
    eventually("what was visible", async || {
        effects(&billing, "visible") == "1" && effects(&billing, "other") == "1"
    })
    .await;
    let seen = status(&outbox).await.consumers.remove(0);
    assert_eq!(seen.topics, [TOPIC, OTHER], "nobody else takes it");
    orders.commit(&doubtful.branch, 0).await.unwrap();
    clock.fetch_add(120_000, Ordering::SeqCst);
    eventually("what became visible later", async || {
        effects(&billing, "doubtful") == "1" && effects(&billing, "scheduled") == "1"
    })
    .await;
    eventually("nothing is left", async || {
        status(&outbox).await.stored_count == 0 && row_count(&orders, "synod:outbox") == 0
    })
    .await;
}

/// A topic moves from one consumer to another. Messages that were visible before go to the first one, later messages to
/// the second one, and none to both.
#[tokio::test]
async fn reassigned_topic_is_split_at_the_reassignment() {
    let ((orders, clock), first, second) = (with_clock(), memory(), memory());
    let servers = [
        serve(&appending_both(&first)).await,
        serve(&appending_both(&second)).await,
    ];
    let outbox = open(&orders, [subscriber("first", &servers[0], &[TOPIC, OTHER])]).await;
    publish_to(&outbox, &orders, TOPIC, "a", "1").await;
    let later = UnixMillis(clock.load(Ordering::SeqCst) + 60_000);
    publish_message(&outbox, &orders, Message::new(TOPIC, "a", "3").deliver_at(later)).await;
    drop(outbox);
    let consumers = [
        subscriber("first", &servers[0], &[OTHER]),
        subscriber("second", &servers[1], &[TOPIC]),
    ];
    let outbox = open(&orders, consumers).await;
    publish_to(&outbox, &orders, TOPIC, "a", "2").await;
    clock.fetch_add(120_000, Ordering::SeqCst);
    let _relay = run(outbox.relay());
    eventually("each has its part", async || {
        effects(&first, "a") == "1" && effects(&second, "a") == "2 3"
    })
    .await;
    eventually("nothing is left", async || {
        status(&outbox).await.stored_count == 0
    })
    .await;
    assert_eq!(
        (effects(&first, "a"), effects(&second, "a")),
        ("1".into(), "2 3".into())
    );
}

/// A consumer gets an added topic's messages that become visible from then on, also if its watermark is behind. If a
/// topic is taken away and named again with no message in between, nothing is missing.
#[tokio::test]
async fn added_topic_starts_with_newly_visible_messages() {
    let (orders, billing, mail) = (memory(), memory(), memory());
    let servers = [
        serve(&appending_both(&billing)).await,
        serve(&appending_both(&mail)).await,
    ];
    let mail_takes = |topics: &[&str]| subscriber("mail", &servers[1], topics);
    let outbox = open(
        &orders,
        [subscriber("billing", &servers[0], &[OTHER]), mail_takes(&[TOPIC])],
    )
    .await;
    publish_to(&outbox, &orders, OTHER, "billing", "1").await;
    publish_to(&outbox, &orders, TOPIC, "a", "early").await;
    drop(outbox);
    let both = [OTHER, TOPIC];
    let outbox = open(
        &orders,
        [subscriber("billing", &servers[0], &both), mail_takes(&[TOPIC])],
    )
    .await;
    publish_to(&outbox, &orders, TOPIC, "a", "1").await;
    drop(outbox);
    drop(
        open(
            &orders,
            [subscriber("billing", &servers[0], &[OTHER]), mail_takes(&[TOPIC])],
        )
        .await,
    );
    let outbox = open(
        &orders,
        [subscriber("billing", &servers[0], &both), mail_takes(&[TOPIC])],
    )
    .await;
    publish_to(&outbox, &orders, TOPIC, "a", "2").await;
    let _relay = run(outbox.relay());
    eventually("all is delivered", async || {
        status(&outbox).await.stored_count == 0
            && effects(&billing, "billing") == "1"
            && effects(&mail, "a") == "early 1 2"
    })
    .await;
    assert_eq!(effects(&billing, "a"), "1 2");
}

/// What is left of a topic that was taken away can be dropped by name: dead letters and the messages behind them,
/// pending ones, and those that a relay has read already. All other messages stay.
#[tokio::test]
async fn unsubscribing_a_retired_topic_drops_only_its_messages() {
    let (orders, billing, mail) = (memory(), memory(), memory());
    let server = serve(&appending_both(&billing)).await;
    // It has no handler for one of the topics: those messages wait.
    let other = Inbox::builder(&mail).handle(OTHER, async |delivery, mut tx| {
        append(&mut tx, &delivery.key, &delivery.body).await
    });
    let other = serve(&other.build().unwrap()).await;
    let mail_takes = || subscriber("mail", &other, &[TOPIC, OTHER]);
    let outbox = open(
        &orders,
        [subscriber("billing", &server, &[TOPIC, OTHER]), mail_takes()],
    )
    .await;
    let relay = run(outbox.relay());
    publish_to(&outbox, &orders, TOPIC, "a", "poison").await;
    publish_to(&outbox, &orders, TOPIC, "a", "behind").await;
    publish_to(&outbox, &orders, OTHER, "b", "1").await;
    eventually("the letter, and the watermark behind it", async || {
        let seen = status(&outbox).await;
        seen.consumers[0].dead_count == 1 && seen.consumers[0].watermark == seen.next_position
    })
    .await;
    let named = outbox.unsubscribe("billing", Some(TOPIC), "ops", "moved").await;
    assert!(matches!(named, Err(OutboxError::Invalid { .. })), "{named:?}");
    let left = outbox.undelivered_count("billing", Some(TOPIC)).await;
    assert!(matches!(left, Err(OutboxError::Invalid { .. })), "{left:?}");
    let left = outbox.undelivered_count("billing", Some("unknown")).await;
    assert_eq!(left.unwrap(), 0);
    relay.kill().await;
    drop(outbox);
    let consumers = [
        subscriber("billing", &server, &[OTHER]),
        subscriber("mail", &other, &[OTHER]),
    ];
    let outbox = open(&orders, consumers).await;
    let _relay = run(outbox.relay());
    eventually("the relay has it in its hands", async || {
        status(&outbox).await.consumers[1].last_error.is_empty()
    })
    .await;
    let left = outbox.undelivered_count("billing", Some(TOPIC)).await;
    assert_eq!(left.unwrap(), 2);
    let nameless = outbox.unsubscribe("billing", Some(TOPIC), "ops", " ").await;
    assert!(
        matches!(nameless, Err(OutboxError::Invalid { .. })),
        "{nameless:?}"
    );
    assert_eq!(drop_topic(&outbox, "billing", TOPIC).await, 2);
    let records = outbox.audit_log(10).await.unwrap();
    assert_eq!(records.len(), 1, "{records:?}");
    let confirmed =
        "ops unsubscribed topic orders.placed and dropped 2 messages (positions 1 to 2) for consumer billing";
    assert!(records[0].contains(confirmed), "{records:?}");
    // The third message is delivered to both consumers and deleted. No watermark waits for the messages that `mail`
    // rejects it.
    eventually("mail's two are still there", async || {
        let seen = status(&outbox).await;
        (seen.stored_count, seen.consumers[0].dead_count) == (2, 0)
    })
    .await;
    publish_to(&outbox, &orders, OTHER, "b", "2").await;
    eventually("all others", async || {
        effects(&billing, "b") == "1 2" && effects(&mail, "b") == "1 2"
    })
    .await;
    assert_eq!(drop_topic(&outbox, "mail", TOPIC).await, 2);
    publish_to(&outbox, &orders, OTHER, "b", "3").await;
    eventually("nothing is left", async || {
        let seen = status(&outbox).await;
        let tables = ["synod:outbox", "synod:outbox_key"];
        seen.stored_count == 0 && tables.map(|table| row_count(&orders, table)) == [0; 2]
    })
    .await;
    assert_eq!(
        (effects(&billing, "a"), effects(&mail, "b")),
        (String::new(), "1 2 3".into())
    );
}

/// A consumer that was unsubscribed and comes back under its name: its inbox takes it, nothing takes effect twice, and it begins with
/// what is published then.
#[tokio::test]
async fn resubscribed_consumer_gets_no_duplicates() {
    let (orders, billing) = (memory(), memory());
    let server = serve(&appending_both(&billing)).await;
    let offline = || Consumer::new("away", UNREACHABLE).topic(TOPIC);
    let billing_takes = || subscriber("billing", &server, &[TOPIC]);
    let outbox = open(&orders, [billing_takes(), offline()]).await;
    let relay = run(outbox.relay());
    publish(&outbox, &orders, "a", "1").await;
    publish(&outbox, &orders, "a", "2").await;
    eventually("the inbox knows the watermark", async || {
        effects(&billing, "a") == "1 2" && row_count(&billing, "synod:inbox") == 0
    })
    .await;
    let named = outbox.unsubscribe("billing", None, "ops", "moved").await;
    assert!(matches!(named, Err(OutboxError::Invalid { .. })), "{named:?}");
    relay.kill().await;
    publish(&outbox, &orders, "a", "3").await;
    drop(outbox);
    let outbox = open(&orders, [offline()]).await;
    let left = outbox.undelivered_count("billing", None).await;
    assert_eq!(left.unwrap(), 1);
    assert_eq!(drop_consumer(&outbox, "billing").await, 1);
    let left = outbox.undelivered_count("billing", None).await;
    assert!(
        matches!(left, Err(OutboxError::UnknownConsumer { .. })),
        "{left:?}"
    );
    let again = outbox.unsubscribe("billing", None, "ops", "moved").await;
    assert!(
        matches!(again, Err(OutboxError::UnknownConsumer { .. })),
        "{again:?}"
    );
    publish(&outbox, &orders, "a", "4").await;
    assert_eq!(status(&outbox).await.stored_count, 4);
    drop(outbox);
    let outbox = open(&orders, [billing_takes(), offline()]).await;
    let _relay = run(outbox.relay());
    publish(&outbox, &orders, "a", "5").await;
    eventually("it goes on", async || effects(&billing, "a") == "1 2 5").await;
}

/// H16: a consumer that is away keeps the messages of its own topics, and nobody else's; unsubscribed, it keeps none.
#[tokio::test]
async fn h16_unavailable_consumer_retains_only_its_own_messages() {
    let (orders, billing) = (memory(), memory());
    let server = serve(&appending_both(&billing)).await;
    let consumers = || [subscriber("billing", &server, &[TOPIC, OTHER])];
    let offline = Consumer::new("away", UNREACHABLE).topic(OTHER);
    let [takes] = consumers();
    let outbox = open(&orders, [takes, offline]).await;
    let relay = run(outbox.relay());
    for number in 1..=5 {
        publish_to(&outbox, &orders, TOPIC, "a", &number.to_string()).await;
    }
    for number in 1..=3 {
        publish_to(&outbox, &orders, OTHER, "b", &number.to_string()).await;
    }
    eventually("only the away one's are kept", async || {
        let seen = status(&outbox).await;
        seen.stored_count == 3 && seen.consumers[1].watermark == seen.next_position
    })
    .await;
    assert_eq!(
        (effects(&billing, "a"), effects(&billing, "b")),
        ("1 2 3 4 5".into(), "1 2 3".into())
    );
    relay.kill().await;
    drop(outbox);
    let outbox = open(&orders, consumers()).await;
    assert_eq!(drop_consumer(&outbox, "away").await, 3);
    assert_eq!(status(&outbox).await.stored_count, 0);
}

/// H6: a message that becomes visible after its topic's last consumer was unsubscribed is dropped, and a record says
/// so.
#[tokio::test]
async fn h6_message_without_consumers_is_dropped_and_audited() {
    let (orders, clock) = with_clock();
    let later = UnixMillis(clock.load(Ordering::SeqCst) + 60_000);
    let outbox = open(&orders, [Consumer::new("gone", UNREACHABLE).topic(TOPIC)]).await;
    let late = Message::new(TOPIC, "a", "1").deliver_at(later);
    let id = publish_message(&outbox, &orders, late).await;
    drop(outbox);
    let outbox = open(&orders, [Consumer::new("stays", UNREACHABLE).topic(OTHER)]).await;
    assert_eq!(drop_consumer(&outbox, "gone").await, 0);
    clock.fetch_add(120_000, Ordering::SeqCst);
    publish_to(&outbox, &orders, OTHER, "b", "1").await;
    eventually("its time has come", async || {
        let seen = status(&outbox).await;
        (seen.stored_count, seen.scheduled_count) == (1, 0)
    })
    .await;
    let records = outbox.audit_log(1).await.unwrap();
    let confirmed =
        format!("message {id} became visible and was dropped: no consumer takes the topic {TOPIC} any more");
    assert!(records[0].ends_with(&confirmed), "{records:?}");
    assert_eq!(row_count(&orders, "synod:outbox_key"), 1);
}

/// More messages than one local transaction drops: an unsubscription goes on until nothing is left.
#[tokio::test]
async fn large_backlog_is_unsubscribed_in_batches() {
    let orders = memory();
    let keeps = || Consumer::new("keeps", UNREACHABLE).topic(OTHER);
    let outbox = open(
        &orders,
        [keeps(), Consumer::new("goes", UNREACHABLE).topic(TOPIC)],
    )
    .await;
    let many = (0..5000).map(|number| Message::new(TOPIC, format!("{}", number % 7), "x"));
    publish_all(&outbox, &orders, many.chain([Message::new(OTHER, "a", "x")])).await;
    drop(outbox);
    let outbox = open(&orders, [keeps()]).await;
    let left = outbox.undelivered_count("goes", None).await;
    assert_eq!(left.unwrap(), 5000);
    assert_eq!(drop_consumer(&outbox, "goes").await, 5000);
    let records = outbox.audit_log(10).await.unwrap();
    assert_eq!(records.len(), 2, "one for each part: {records:?}");
    let seen = status(&outbox).await;
    assert_eq!((seen.stored_count, seen.consumers.len()), (1, 1));
    assert_eq!(row_count(&orders, "synod:outbox_key"), 1);
}

async fn try_open(
    store: &RedbResource,
    consumers: impl IntoIterator<Item = Consumer>,
) -> Result<Outbox<RedbResource>, BoxError> {
    let builder = Outbox::builder(store);
    let builder = consumers
        .into_iter()
        .fold(builder, |builder, consumer| builder.consumer(consumer));
    Ok(builder.open().await?)
}

/// The last change whose success the caller was told.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum LastConfirmedChange {
    Nothing,
    Published,
    Dropped,
    Unsubscribed,
}

/// A topic is taken away, dropped by name, and its other consumer is unsubscribed.
async fn change(store: &RedbResource, confirmed: &mut LastConfirmedChange) -> Result<(), BoxError> {
    let offline = |name: &str| Consumer::new(name, UNREACHABLE);
    let both = offline("first").topic(TOPIC).topic(OTHER);
    let outbox = try_open(store, [both, offline("second").topic(TOPIC)]).await?;
    let mut tx = store.begin_local()?;
    for (topic, body) in [(TOPIC, "1"), (TOPIC, "2"), (OTHER, "3")] {
        outbox.publish(&mut tx, Message::new(topic, "a", body)).await?;
    }
    tx.commit().await?;
    *confirmed = LastConfirmedChange::Published;
    drop(outbox);
    let outbox = try_open(store, [offline("first").topic(OTHER)]).await?;
    outbox.unsubscribe("first", Some(TOPIC), "ops", "moved").await?;
    *confirmed = LastConfirmedChange::Dropped;
    outbox.unsubscribe("second", None, "ops", "moved").await?;
    *confirmed = LastConfirmedChange::Unsubscribed;
    Ok(())
}

/// F2, H11: the power fails at every operation of the disk while topics and consumers go. Messages that nobody dropped
/// are there. Dropped ones are gone with their states once the call is repeated.
#[tokio::test]
async fn power_loss_at_every_operation_while_consumers_change() {
    let count = {
        let disk = formatted();
        let before = disk.operation_count();
        let store = on_disk(&disk, options()).unwrap();
        change(&store, &mut LastConfirmedChange::Nothing).await.unwrap();
        drop(store);
        disk.operation_count() - before
    };
    assert!(count > 20, "{count}");
    for operation in 1..=count {
        for power_loss in [PowerLoss::Lost, PowerLoss::Kept, PowerLoss::Torn(operation)] {
            crash_during_change(operation, power_loss).await;
        }
    }
}

async fn crash_during_change(operation: u64, power_loss: PowerLoss) {
    let disk = formatted();
    disk.fail_from(disk.operation_count() + operation);
    let mut confirmed = LastConfirmedChange::Nothing;
    if let Ok(store) = on_disk(&disk, options()) {
        let _ = change(&store, &mut confirmed).await;
    }
    disk.lose_power(power_loss);
    let store = on_disk(&disk, options()).unwrap();
    let outbox = open(&store, [Consumer::new("first", UNREACHABLE).topic(OTHER)]).await;
    let listed = outbox.list(None, Position(0), 10).await.unwrap();
    let topics: Vec<_> = listed.iter().map(|entry| entry.message.topic.as_str()).collect();
    let context = format!("operation {operation}, {power_loss:?}, told {confirmed:?}: {topics:?}");
    let expected: &[&[&str]] = match confirmed {
        LastConfirmedChange::Nothing => &[&[], &[TOPIC, TOPIC, OTHER]],
        LastConfirmedChange::Published => &[&[TOPIC, TOPIC, OTHER]],
        // The second consumer's messages are there unless its unsubscription had begun.
        LastConfirmedChange::Dropped => &[&[TOPIC, TOPIC, OTHER], &[OTHER]],
        LastConfirmedChange::Unsubscribed => &[&[OTHER]],
    };
    assert!(expected.contains(&&topics[..]), "{context}");
    drop_topic(&outbox, "first", TOPIC).await;
    // It may be gone.
    let _ = outbox.unsubscribe("second", None, "ops", "moved").await;
    let left = status(&outbox).await;
    let expected_count = u64::from(!topics.is_empty());
    assert_eq!(
        (left.stored_count, left.consumers.len()),
        (expected_count, 1),
        "{context}"
    );
    let keys = row_count(&store, "synod:outbox_key");
    assert_eq!(keys as u64, expected_count, "{context}");
    assert_eq!(
        row_count(&store, "synod:outbox") as u64,
        expected_count,
        "{context}"
    );
}
