//! Failures of a consumer that are not its messages' fault: the messages wait, and the status says why.

use std::time::Duration;

use crate::outbox_support::log_capture::LogCapture;
use crate::outbox_support::manual_relay::{ManualRelay, delivery};
use crate::outbox_support::{
    TOPIC, append, appending_inbox, consumer, effects, eventually, memory, next_inbox, open, publish,
    row_count, run, serve, serve_at, start_pipeline, stored, wait_until_empty,
};
use crate::redb_support::in_memory;
use synod::Position;
use synod::inbox::Inbox;
use synod::outbox::Outbox;
use synod::stores::redb::RedbResource;
use synod::stores::redb::{MAX_BRANCH_BYTES, MAX_VALUE_BYTES, RedbOptions};
use synod_proto::v1;
use synod_proto::v1::delivery_response::Result as WireResult;
use synod_proto::v1::{inbox_frame, relay_frame};
use tokio_stream::wrappers::TcpListenerStream;

/// The first message's failed attempts, and why the last attempt failed or was not made.
async fn first_message_attempts(outbox: &Outbox<RedbResource>) -> Option<(u32, String)> {
    let listed = outbox.list(None, Position(0), 1).await.unwrap();
    let (_, attempts) = listed.into_iter().next()?.states.remove(0);
    assert!(!attempts.is_dead, "{attempts:?}");
    Some((attempts.failed_count, attempts.reason))
}

#[derive(Debug, thiserror::Error)]
#[error("the effect was not appended")]
struct NotAppended(#[source] synod::BoxError);

/// H9: a lock held elsewhere, for example by a branch in doubt, is not the message's fault, also if another error wraps
/// that of the lock. Even with a single attempt allowed, the message does not become a dead letter.
#[tokio::test]
async fn h9_lock_timeout_does_not_dead_letter() {
    let orders = memory();
    let billing = in_memory(RedbOptions::default().lock_timeout(Duration::from_millis(20)));
    let inbox = Inbox::builder(&billing)
        .handle(TOPIC, async |delivery, mut tx| {
            let appended = append(&mut tx, &delivery.key, &delivery.body).await;
            appended.map_err(NotAppended)?;
            Ok(())
        })
        .build()
        .unwrap();
    let (_server, outbox, _relay) = start_pipeline(&orders, &inbox, 1).await;
    let mut held = billing.begin_local().unwrap();
    held.get_for_update("effects", "a").await.unwrap();
    publish(&outbox, &orders, "a", "1").await;
    publish(&outbox, &orders, "b", "2").await;
    eventually("it says why", async || {
        first_message_attempts(&outbox)
            .await
            .is_some_and(|(failed_count, reason)| {
                failed_count == 0 && reason.contains("waiting for the lock")
            })
    })
    .await;
    eventually("the other key goes on", async || effects(&billing, "b") == "2").await;
    drop(held);
    eventually("its effect", async || effects(&billing, "a") == "1").await;
    wait_until_empty(&outbox).await;
}

/// A handler's error may be very long. It is cut to the limit of texts before it is logged, sent and stored.
#[tokio::test]
async fn long_handler_error_is_truncated() {
    let (orders, billing) = (memory(), memory());
    let inbox = Inbox::builder(&billing)
        .handle(TOPIC, async |_, _| Err("x".repeat(2 << 20).into()))
        .build()
        .unwrap();
    let (logs, _guard) = LogCapture::start();
    // On this thread, since only its log output is captured.
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = format!("http://{}", listener.local_addr().unwrap());
    let server = tonic::transport::Server::builder().add_service(inbox.server());
    tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
    let outbox = open(&orders, [consumer("billing", address)]).await;
    let _relay = run(outbox.relay());
    publish(&outbox, &orders, "a", "1").await;
    eventually("it says why", async || {
        first_message_attempts(&outbox)
            .await
            .is_some_and(|(failed_count, reason)| failed_count > 0 && reason.ends_with("… [cut]"))
    })
    .await;
    let lines = logs.lines_with("a message was not applied");
    assert!(!lines.is_empty() && lines.iter().all(|line| line.len() < 1000));
}

/// G5: a message that has no handler shows so, with no attempt that failed; a handler that comes later gets it.
#[tokio::test]
async fn g5_missing_handler_is_reported() {
    let (orders, billing) = (memory(), memory());
    let (server, outbox, _relay) =
        start_pipeline(&orders, &Inbox::builder(&billing).build().unwrap(), 1).await;
    publish(&outbox, &orders, "a", "1").await;
    eventually("it says why", async || {
        first_message_attempts(&outbox)
            .await
            .is_some_and(|(failed_count, reason)| failed_count == 0 && reason.contains("no handler"))
    })
    .await;
    let address = server.kill();
    let _server = serve_at(&appending_inbox(&billing), address).await;
    eventually("its effect", async || effects(&billing, "a") == "1").await;
    wait_until_empty(&outbox).await;
}

/// A consumer's address may lead to another consumer's inbox. That inbox rejects the messages, and they wait for the
/// right address.
#[tokio::test]
async fn inbox_accepts_only_its_own_consumer_name() {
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
async fn t11_unnamed_inbox_accepts_one_consumer_name_per_outbox() {
    let (orders, billing) = (memory(), memory());
    let (server, outbox, relay) = start_pipeline(&orders, &appending_inbox(&billing), 20).await;
    publish(&outbox, &orders, "a", "1").await;
    eventually("its effect", async || effects(&billing, "a") == "1").await;
    wait_until_empty(&outbox).await;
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
    wait_until_empty(&outbox).await;
}

/// T11: the same with two names from the beginning, before anything took effect under either.
#[tokio::test]
async fn t11_unnamed_inbox_accepts_one_of_two_concurrent_names() {
    let (orders, billing) = (memory(), memory());
    let server = serve(&appending_inbox(&billing)).await;
    let consumers = ["billing", "payments"].map(|name| consumer(name, server.url()));
    let outbox = open(&orders, consumers).await;
    let _relay = run(outbox.relay());
    publish(&outbox, &orders, "a", "1").await;
    publish(&outbox, &orders, "a", "2").await;
    eventually("one says why", async || {
        let status = outbox.status().await.unwrap();
        let is_rejected = |text: &str| text.contains("takes messages of this outbox as");
        status
            .consumers
            .iter()
            .filter(|row| is_rejected(&row.last_error))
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
struct PanickingError;

impl std::fmt::Display for PanickingError {
    fn fmt(&self, _: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        panic!("no words")
    }
}

impl std::error::Error for PanickingError {}

/// H9: the text of a handler's error comes from the handler's code, too. If that panics, the message is still answered.
#[tokio::test]
async fn h9_panic_while_formatting_an_error_counts_as_failure() {
    let (orders, billing) = (memory(), memory());
    let inbox = Inbox::builder(&billing)
        .handle(TOPIC, async |_, _tx| Err(PanickingError.into()))
        .build()
        .unwrap();
    let (_server, outbox, _relay) = start_pipeline(&orders, &inbox, 1).await;
    publish(&outbox, &orders, "a", "1").await;
    eventually("it is dead", async || stored(&outbox).await.2 == 1).await;
    let letters = outbox.dead_letters(None, Position(0), 1).await.unwrap();
    assert_eq!(letters[0].reason, "the handler panicked: no words");
}

/// H9: a handler writes more than fits into a local transaction with the inbox's row. That does not pass by itself, so
/// it counts as a failure.
#[tokio::test]
async fn h9_oversized_handler_write_counts_as_failure() {
    let (orders, billing) = (memory(), memory());
    let inbox = Inbox::builder(&billing)
        .handle(TOPIC, async |_, mut tx| {
            for number in 0..MAX_BRANCH_BYTES / MAX_VALUE_BYTES {
                tx.put("effects", number.to_be_bytes(), vec![0; MAX_VALUE_BYTES])
                    .await?;
            }
            Ok(())
        })
        .build()
        .unwrap();
    let (_server, outbox, _relay) = start_pipeline(&orders, &inbox, 2).await;
    publish(&outbox, &orders, "a", "1").await;
    eventually("it is dead", async || stored(&outbox).await.2 == 1).await;
    let letters = outbox.dead_letters(None, Position(0), 1).await.unwrap();
    assert!(
        letters[0].reason.contains("values written by one branch"),
        "{}",
        letters[0].reason
    );
    assert!(row_count(&billing, "effects") == 0);
}

/// G1, H7, H8, T11: an inbox's answers to a delivery that it has, to another message at the same position, and to a
/// delivery whose acknowledged predecessor is missing. None of them takes effect.
#[tokio::test]
async fn inbox_reports_duplicates_conflicts_and_gaps() {
    let billing = memory();
    let server = serve(&appending_inbox(&billing)).await;
    let mut relay_stream = ManualRelay::open(server.url()).await;
    assert!(matches!(
        relay_stream.deliver_one(delivery(1, 1, 1)).await,
        WireResult::Applied(_)
    ));
    assert!(matches!(
        relay_stream.deliver_one(delivery(1, 1, 2)).await,
        WireResult::Duplicate(_)
    ));
    match relay_stream.deliver_one(delivery(1, 2, 3)).await {
        WireResult::Failed(text) => assert!(text.contains("position 1 was message"), "{text}"),
        other => panic!("{other:?}"),
    }
    let behind_a_gap = v1::MessageDelivery {
        previous: Some(3),
        ..delivery(4, 4, 4)
    };
    assert_eq!(relay_stream.deliver_one(behind_a_gap).await, WireResult::Gap(3));
    let behind_the_first = v1::MessageDelivery {
        previous: Some(1),
        ..delivery(5, 5, 5)
    };
    assert!(matches!(
        relay_stream.deliver_one(behind_the_first).await,
        WireResult::Applied(_)
    ));
    assert!(matches!(
        relay_stream.deliver_one(delivery(6, 6, 5)).await,
        WireResult::Stale(_)
    ));
    assert_eq!(effects(&billing, "a"), "1 5");
}

/// H16: if a watermark passes more rows than one local transaction deletes, the rest is deleted at once, too.
#[tokio::test]
async fn h16_large_watermark_advance_deletes_all_rows() {
    const COUNT: u64 = 4200;
    let billing = memory();
    let inbox = Inbox::builder(&billing)
        .handle(TOPIC, async |_, _tx| Ok(()))
        .build()
        .unwrap();
    let server = serve(&inbox).await;
    let mut relay_stream = ManualRelay::open(server.url()).await;
    relay_stream.deliver(COUNT).await;
    let rows = || row_count(&billing, "synod:inbox") as u64;
    assert_eq!(rows(), COUNT);
    let watermark = COUNT + 1;
    let unsettled = Vec::new();
    relay_stream
        .send(relay_frame::Frame::Watermark(v1::OutboxWatermark {
            up_to: watermark,
            unsettled,
        }))
        .await;
    assert_eq!(
        relay_stream.next().await,
        inbox_frame::Frame::WatermarkAcked(watermark)
    );
    assert_eq!(rows(), 0);
}
