//! Failures of a consumer that are not its messages' fault: the messages wait, and the status says why.

use std::time::Duration;

use crate::outbox_support::line::{Line, delivery};
use crate::outbox_support::trace::Trace;
use crate::outbox_support::{
    TOPIC, append, appending, consumer, effects, emptied, eventually, link, memory, next_inbox, open,
    publish, row_count, run, serve, serve_at, stored,
};
use crate::redb_support::in_memory;
use synod::Position;
use synod::inbox::Inbox;
use synod::outbox::Outbox;
use synod::stores::redb::RedbResource;
use synod::stores::redb::{BRANCH_BYTES_MAX, RedbOptions, VALUE_BYTES_MAX};
use synod_proto::v1;
use synod_proto::v1::delivery_answer::Answer;
use synod_proto::v1::{inbox_frame, relay_frame};
use tokio_stream::wrappers::TcpListenerStream;

/// The first message's failed attempts, and why the last attempt failed or was not made.
async fn first(outbox: &Outbox<RedbResource>) -> Option<(u32, String)> {
    let listed = outbox.list(None, Position(0), 1).await.unwrap();
    let (_, attempts) = listed.into_iter().next()?.states.remove(0);
    assert!(!attempts.is_dead, "{attempts:?}");
    Some((attempts.failed_count, attempts.reason))
}

/// H9: a lock held elsewhere, for example by a branch in doubt, is not the message's fault, also if another error wraps
/// that of the lock. Even with a single attempt allowed, the message does not become a dead letter.
#[tokio::test]
async fn h9_a_lock_that_is_held_elsewhere_makes_no_dead_letter() {
    let orders = memory();
    let billing = in_memory(RedbOptions::default().lock_timeout(Duration::from_millis(20)));
    let inbox = Inbox::builder(&billing)
        .handle(TOPIC, async |delivery, mut tx| {
            let appended = append(&mut tx, &delivery.key, &delivery.body).await;
            appended.map_err(|error| synod::RetryError::Work {
                attempt_count: 1,
                source: error,
            })?;
            Ok(())
        })
        .build()
        .unwrap();
    let (_server, outbox, _relay) = link(&orders, &inbox, 1).await;
    let mut held = billing.begin_local().unwrap();
    held.get_for_update("effects", "a").await.unwrap();
    publish(&outbox, &orders, "a", "1").await;
    publish(&outbox, &orders, "b", "2").await;
    eventually("it says why", async || {
        first(&outbox)
            .await
            .is_some_and(|(failed_count, reason)| failed_count == 0 && reason.contains("stayed locked"))
    })
    .await;
    eventually("the other key goes on", async || effects(&billing, "b") == "2").await;
    drop(held);
    eventually("its effect", async || effects(&billing, "a") == "1").await;
    emptied(&outbox).await;
}

/// A handler's error may be very long. It is cut to the limit of texts before it is traced, sent and stored.
#[tokio::test]
async fn a_handlers_long_error_is_cut() {
    let (orders, billing) = (memory(), memory());
    let inbox = Inbox::builder(&billing)
        .handle(TOPIC, async |_, _| Err("x".repeat(2 << 20).into()))
        .build()
        .unwrap();
    let (trace, _guard) = Trace::start();
    // On this thread, since only its trace is recorded.
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = format!("http://{}", listener.local_addr().unwrap());
    let server = tonic::transport::Server::builder().add_service(inbox.server());
    tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
    let outbox = open(&orders, [consumer("billing", address)]).await;
    let _relay = run(outbox.relay());
    publish(&outbox, &orders, "a", "1").await;
    eventually("it says why", async || {
        first(&outbox)
            .await
            .is_some_and(|(failed_count, reason)| failed_count > 0 && reason.ends_with("… [cut]"))
    })
    .await;
    let lines = trace.lines_with("a message was not applied");
    assert!(!lines.is_empty() && lines.iter().all(|line| line.len() < 1000));
}

/// G5: a message that has no handler shows so, with no attempt that failed; a handler that comes later gets it.
#[tokio::test]
async fn g5_a_message_without_a_handler_says_so() {
    let (orders, billing) = (memory(), memory());
    let (server, outbox, _relay) = link(&orders, &Inbox::builder(&billing).build().unwrap(), 1).await;
    publish(&outbox, &orders, "a", "1").await;
    eventually("it says why", async || {
        first(&outbox)
            .await
            .is_some_and(|(failed_count, reason)| failed_count == 0 && reason.contains("no handler"))
    })
    .await;
    let address = server.kill();
    let _server = serve_at(&appending(&billing), address).await;
    eventually("its effect", async || effects(&billing, "a") == "1").await;
    emptied(&outbox).await;
}

/// A consumer's address may lead to another consumer's inbox. That inbox refuses the messages, and they wait for the
/// right address.
#[tokio::test]
async fn an_inbox_takes_only_what_is_for_its_name() {
    let (orders, notifications) = (memory(), memory());
    let inbox = Inbox::builder(&notifications)
        .name("notifications")
        .handle(TOPIC, async |delivery, mut tx| {
            append(&mut tx, &delivery.key, &delivery.body).await
        })
        .build()
        .unwrap();
    let server = serve(&inbox).await;
    let outbox = open(
        &orders,
        [
            consumer("billing", server.url()),
            consumer("notifications", server.url()),
        ],
    )
    .await;
    let _relay = run(outbox.relay());
    publish(&outbox, &orders, "a", "1").await;
    eventually("it says why", async || {
        let status = outbox.status().await.unwrap();
        let billing = status.consumers.iter().find(|row| row.consumer == "billing");
        billing.is_some_and(|billing| billing.last_error.contains("the inbox of notifications"))
    })
    .await;
    eventually("the right one has it", async || {
        effects(&notifications, "a") == "1"
    })
    .await;
    publish(&outbox, &orders, "a", "2").await;
    eventually("once each", async || effects(&notifications, "a") == "1 2").await;
    eventually("both are kept for billing", async || {
        stored(&outbox).await == (2, 0, 0)
    })
    .await;
}

/// T11: an inbox without a name takes an outbox's messages for one consumer name only. Otherwise a renamed consumer
/// would get every message a second time. An inbox with both names takes both.
#[tokio::test]
async fn t11_an_inbox_without_a_name_has_one_name_for_an_outbox() {
    let (orders, billing) = (memory(), memory());
    let (server, outbox, relay) = link(&orders, &appending(&billing), 20).await;
    publish(&outbox, &orders, "a", "1").await;
    eventually("its effect", async || effects(&billing, "a") == "1").await;
    emptied(&outbox).await;
    relay.kill().await;
    drop(outbox);

    let renamed = consumer("payments", server.url());
    let outbox = open(&orders, [consumer("billing", server.url()), renamed]).await;
    let _relay = run(outbox.relay());
    publish(&outbox, &orders, "a", "2").await;
    eventually("it says why", async || {
        let status = outbox.status().await.unwrap();
        let payments = status.consumers.iter().find(|row| row.consumer == "payments");
        payments.is_some_and(|payments| {
            payments
                .last_error
                .contains("takes messages of this outbox as `billing`")
        })
    })
    .await;
    eventually("once each", async || effects(&billing, "a") == "1 2").await;
    let address = server.kill();
    let both = next_inbox(|| {
        let named = Inbox::builder(&billing).name("billing").name("payments");
        named.handle(TOPIC, async |delivery, mut tx| {
            append(&mut tx, &delivery.key, &delivery.body).await
        })
    });
    let _server = serve_at(&both, address).await;
    eventually("both names are its own", async || {
        effects(&billing, "a") == "1 2 2"
    })
    .await;
    emptied(&outbox).await;
}

/// T11: the same with two names from the beginning, before anything took effect under either.
#[tokio::test]
async fn t11_of_two_names_that_come_at_once_an_inbox_without_one_takes_one() {
    let (orders, billing) = (memory(), memory());
    let server = serve(&appending(&billing)).await;
    let consumers = ["billing", "payments"].map(|name| consumer(name, server.url()));
    let outbox = open(&orders, consumers).await;
    let _relay = run(outbox.relay());
    publish(&outbox, &orders, "a", "1").await;
    publish(&outbox, &orders, "a", "2").await;
    eventually("one says why", async || {
        let status = outbox.status().await.unwrap();
        let is_refused = |text: &str| text.contains("takes messages of this outbox as");
        status
            .consumers
            .iter()
            .filter(|row| is_refused(&row.last_error))
            .count()
            == 1
    })
    .await;
    eventually("once each", async || effects(&billing, "a") == "1 2").await;
    eventually("both are kept for the other name", async || {
        stored(&outbox).await == (2, 0, 0)
    })
    .await;
}

/// An error that cannot even be shown.
#[derive(Debug)]
struct Unspeakable;

impl std::fmt::Display for Unspeakable {
    fn fmt(&self, _: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        panic!("no words")
    }
}

impl std::error::Error for Unspeakable {}

/// H9: the text of a handler's error comes from the handler's code, too. If that panics, the message is still answered.
#[tokio::test]
async fn h9_an_error_that_panics_is_a_failure_like_others() {
    let (orders, billing) = (memory(), memory());
    let inbox = Inbox::builder(&billing)
        .handle(TOPIC, async |_, _tx| Err(Unspeakable.into()))
        .build()
        .unwrap();
    let (_server, outbox, _relay) = link(&orders, &inbox, 1).await;
    publish(&outbox, &orders, "a", "1").await;
    eventually("it is dead", async || stored(&outbox).await.2 == 1).await;
    let letters = outbox.dead_letters(None, Position(0), 1).await.unwrap();
    assert_eq!(letters[0].reason, "the handler panicked: no words");
}

/// H9: a handler writes more than fits into a local transaction with the inbox's row. That does not pass by itself, so
/// it counts as a failure.
#[tokio::test]
async fn h9_a_handler_that_writes_too_much_has_failed() {
    let (orders, billing) = (memory(), memory());
    let inbox = Inbox::builder(&billing)
        .handle(TOPIC, async |_, mut tx| {
            for number in 0..BRANCH_BYTES_MAX / VALUE_BYTES_MAX {
                tx.put("effects", number.to_be_bytes(), vec![0; VALUE_BYTES_MAX])
                    .await?;
            }
            Ok(())
        })
        .build()
        .unwrap();
    let (_server, outbox, _relay) = link(&orders, &inbox, 2).await;
    publish(&outbox, &orders, "a", "1").await;
    eventually("it is dead", async || stored(&outbox).await.2 == 1).await;
    let letters = outbox.dead_letters(None, Position(0), 1).await.unwrap();
    assert!(
        letters[0].reason.contains("values that one branch writes"),
        "{}",
        letters[0].reason
    );
    assert!(row_count(&billing, "effects") == 0);
}

/// G1, H7, H8, T11: an inbox's answers to a delivery that it has, to another message at the same position, and to a
/// delivery whose acknowledged predecessor is missing. None of them takes effect.
#[tokio::test]
async fn what_was_lost_at_either_end_is_named() {
    let billing = memory();
    let server = serve(&appending(&billing)).await;
    let mut line = Line::open(server.url()).await;
    assert!(matches!(line.answer(delivery(1, 1, 1)).await, Answer::Applied(_)));
    assert!(matches!(
        line.answer(delivery(1, 1, 2)).await,
        Answer::Duplicate(_)
    ));
    match line.answer(delivery(1, 2, 3)).await {
        Answer::Failed(text) => assert!(text.contains("position 1 was message"), "{text}"),
        other => panic!("{other:?}"),
    }
    let behind_a_gap = v1::MessageDelivery {
        previous: Some(3),
        ..delivery(4, 4, 4)
    };
    assert_eq!(line.answer(behind_a_gap).await, Answer::Gap(3));
    let behind_the_first = v1::MessageDelivery {
        previous: Some(1),
        ..delivery(5, 5, 5)
    };
    assert!(matches!(line.answer(behind_the_first).await, Answer::Applied(_)));
    assert!(matches!(line.answer(delivery(6, 6, 5)).await, Answer::Stale(_)));
    assert_eq!(effects(&billing, "a"), "1 5");
}

/// H16: if a watermark passes more rows than one local transaction deletes, the rest is deleted at once, too.
#[tokio::test]
async fn h16_a_watermark_that_rises_by_much_leaves_no_rows() {
    const COUNT: u64 = 4200;
    let billing = memory();
    let inbox = Inbox::builder(&billing)
        .handle(TOPIC, async |_, _tx| Ok(()))
        .build()
        .unwrap();
    let server = serve(&inbox).await;
    let mut line = Line::open(server.url()).await;
    line.deliver(COUNT).await;
    let rows = || row_count(&billing, "synod:inbox") as u64;
    assert_eq!(rows(), COUNT);
    let watermark = COUNT + 1;
    let unsettled = Vec::new();
    line.say(relay_frame::Frame::Watermark(v1::OutboxWatermark {
        up_to: watermark,
        unsettled,
    }))
    .await;
    assert_eq!(line.next().await, inbox_frame::Frame::WatermarkReached(watermark));
    assert_eq!(rows(), 0);
}
