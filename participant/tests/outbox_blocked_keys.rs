//! A key waits for an operator, and all others go on: what both ends keep meanwhile, and what they delete.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::outbox_support::{
    TOPIC, TestServer, append, consumer, effects, eventually, is_poison, memory, open, poisonable_inbox,
    publish, publish_all, row_count, run, serve,
};
use crate::redb_support::{at_every_operation, formatted, lose_power_if_failed, on_disk, options};
use synod::Position;
use synod::inbox::Inbox;
use synod::outbox::{Consumer, ConsumerStatus, Message, Outbox};
use synod::stores::redb::RedbResource;
use synod_conformance::MemoryDisk as Disk;

fn single_attempt_consumer(server: &TestServer) -> Consumer {
    consumer("billing", server.url()).max_attempts(1)
}

async fn status(outbox: &Outbox<RedbResource>) -> ConsumerStatus {
    outbox.status().await.unwrap().consumers.remove(0)
}

fn many(key: &str, bodies: impl Iterator<Item = String>) -> impl Iterator<Item = Message> {
    bodies.map(move |body| Message::new(TOPIC, key, body))
}

/// H8, H9, H16, T13: a dead letter holds its own key only: the rows of other keys' messages are deleted at both ends
/// meanwhile. The messages behind the letter are kept, over a restart too, and are delivered in their order when the
/// operator has decided.
#[tokio::test]
async fn blocked_key_retains_only_its_own_messages() {
    for is_requeued in [true, false] {
        let (orders, billing) = (memory(), memory());
        let is_repaired = Arc::new(AtomicBool::new(false));
        let server = serve(&poisonable_inbox(&billing, &is_repaired, is_poison)).await;
        let outbox = open(&orders, [single_attempt_consumer(&server)]).await;
        let relay = run(outbox.relay());
        publish(&outbox, &orders, "held", "1").await;
        let poison = publish(&outbox, &orders, "held", "poison").await;
        eventually("the letter", async || status(&outbox).await.dead_count == 1).await;
        // More messages than the relay keeps in memory for a key, so that it has to read the rest again.
        for number in 0..12 {
            publish(&outbox, &orders, "held", &number.to_string()).await;
            publish_all(&outbox, &orders, many("free", (0..100).map(|n| n.to_string()))).await;
        }
        eventually("nothing of the other key is left at either end", async || {
            let seen = outbox.status().await.unwrap();
            seen.stored_count == 13
                && seen.consumers[0].watermark == seen.next_position
                && row_count(&billing, "synod:inbox") == 0
        })
        .await;
        assert_eq!(status(&outbox).await.undelivered_count, 13);
        let listed = outbox.list(None, Position(0), 100).await.unwrap();
        assert!(listed.iter().all(|entry| entry.message.key == "held"));

        relay.kill().await;
        drop(outbox);
        let outbox = open(&orders, [single_attempt_consumer(&server)]).await;
        let relay = run(outbox.relay());
        publish(&outbox, &orders, "free", "last").await;
        eventually("the others go on", async || {
            effects(&billing, "free").ends_with("last")
        })
        .await;
        assert_eq!(effects(&billing, "held"), "1");
        is_repaired.store(true, Ordering::SeqCst);
        let waiting = (0..12).map(|n| n.to_string()).collect::<Vec<_>>().join(" ");
        let expected = if is_requeued {
            outbox.requeue(poison, None, "ops", "repaired").await.unwrap();
            format!("1 poison {waiting}")
        } else {
            outbox.discard(poison, None, "ops", "not needed").await.unwrap();
            format!("1 {waiting}")
        };
        // The relay is restarted in the middle. The remaining messages are below the watermark, but no longer behind a
        // dead letter.
        eventually("the first ones", async || effects(&billing, "held").len() > 4).await;
        relay.kill().await;
        drop(outbox);
        let outbox = open(&orders, [single_attempt_consumer(&server)]).await;
        let _relay = run(outbox.relay());
        eventually("all, in order", async || effects(&billing, "held") == expected).await;
        eventually("nothing is left", async || {
            let seen = outbox.status().await.unwrap();
            (seen.stored_count, seen.consumers[0].undelivered_count) == (0, 0)
                && row_count(&orders, "synod:outbox") == 0
                && row_count(&orders, "synod:outbox_attempts") == 0
        })
        .await;
    }
}

/// A20, H16: the list of unsettled messages below the watermark is bounded. At its limit the watermark waits, and the
/// inbox keeps the rows of later messages. When the operator has decided, the watermark goes on.
#[tokio::test]
async fn watermark_skips_a_bounded_number_of_unsettled_messages() {
    const MAX_UNSETTLED: u64 = 4096;
    let (orders, billing) = (memory(), memory());
    let is_repaired = Arc::new(AtomicBool::new(false));
    let server = serve(&poisonable_inbox(&billing, &is_repaired, is_poison)).await;
    let outbox = open(&orders, [single_attempt_consumer(&server)]).await;
    let _relay = run(outbox.relay());
    let poison = publish(&outbox, &orders, "held", "poison").await;
    eventually("the letter", async || status(&outbox).await.dead_count == 1).await;
    let count = usize::try_from(MAX_UNSETTLED).unwrap();
    publish_all(&outbox, &orders, many("held", (0..count).map(|_| "x".to_owned()))).await;
    publish(&outbox, &orders, "free", "1").await;
    eventually("the other key goes on", async || effects(&billing, "free") == "1").await;
    eventually("only the other key's message is gone", async || {
        status(&outbox).await.undelivered_count == MAX_UNSETTLED + 1
    })
    .await;
    let seen = outbox.status().await.unwrap();
    assert!(seen.consumers[0].watermark < seen.next_position, "{seen:?}");
    assert_eq!(seen.stored_count, MAX_UNSETTLED + 1);
    assert_eq!(row_count(&billing, "synod:inbox"), 1);

    outbox.discard(poison, None, "ops", "not needed").await.unwrap();
    eventually("the key goes on, and the watermark with it", async || {
        let seen = outbox.status().await.unwrap();
        let consumer = &seen.consumers[0];
        consumer.watermark == seen.next_position
            && consumer.undelivered_count < MAX_UNSETTLED - 100
            && seen.stored_count == consumer.undelivered_count
    })
    .await;
    assert!(effects(&billing, "held").split(' ').count() > 100);
    assert_eq!(effects(&billing, "free"), "1");
}

fn open_store(disk: &Disk) -> RedbResource {
    let options = options().lock_timeout(Duration::from_millis(50));
    on_disk(disk, options).unwrap()
}

/// H8, H9, F2: at every operation of the sender's disk, from the first delivery until the watermark has passed a dead letter and what
/// waits behind it: after everybody was started again and the letter was requeued, each message has taken effect once and in order.
#[tokio::test]
async fn sender_power_loss_while_a_key_is_blocked() {
    at_every_operation(10, async |operation| crash_while_blocked(false, operation).await).await;
}

/// The same at every operation of the consumer's disk.
#[tokio::test]
async fn consumer_power_loss_while_a_key_is_blocked() {
    at_every_operation(10, async |operation| crash_while_blocked(true, operation).await).await;
}

/// Returns whether the disk reached this operation.
async fn crash_while_blocked(is_consumer: bool, operation: u64) -> bool {
    let disks = [formatted(), formatted()];
    let disk = &disks[usize::from(is_consumer)];
    let is_repaired = Arc::new(AtomicBool::new(false));
    {
        let (orders, billing) = (open_store(&disks[0]), open_store(&disks[1]));
        let server = serve(&poisonable_inbox(&billing, &is_repaired, is_poison)).await;
        let outbox = open(&orders, [single_attempt_consumer(&server)]).await;
        for (key, body) in [
            ("a", "1"),
            ("a", "poison"),
            ("b", "2"),
            ("a", "3"),
            ("b", "4"),
            ("a", "5"),
        ] {
            publish(&outbox, &orders, key, body).await;
        }
        disk.fail_from(disk.operation_count() + operation);
        let relay = run(outbox.relay());
        let is_done = async || {
            let inbox = billing
                .snapshot()
                .and_then(|snapshot| snapshot.scan("synod:inbox", ""));
            let seen = outbox.status().await;
            inbox.is_ok_and(|rows| rows.is_empty())
                && seen.is_ok_and(|seen| seen.stored_count == 3 && seen.consumers[0].undelivered_count == 3)
        };
        while !disk.has_failed() && !is_done().await {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        relay.kill().await;
        server.kill();
        for store in [orders, billing] {
            let _ = store.close().await;
        }
    }
    let has_failed = lose_power_if_failed(disk, operation);
    let (orders, billing) = (open_store(&disks[0]), open_store(&disks[1]));
    let server = serve(&poisonable_inbox(&billing, &is_repaired, is_poison)).await;
    let outbox = open(&orders, [single_attempt_consumer(&server)]).await;
    let _relay = run(outbox.relay());
    eventually("b is through, a is held", async || {
        effects(&billing, "b") == "2 4" && status(&outbox).await.dead_count == 1
    })
    .await;
    assert_eq!(effects(&billing, "a"), "1");
    is_repaired.store(true, Ordering::SeqCst);
    let letters = outbox.dead_letters(None, Position(0), 10).await.unwrap();
    let requeued = outbox
        .requeue(letters[0].message.id, None, "ops", "repaired")
        .await;
    requeued.unwrap();
    eventually("nothing is left", async || {
        effects(&billing, "a") == "1 poison 3 5"
            && outbox.status().await.is_ok_and(|seen| seen.stored_count == 0)
    })
    .await;
    has_failed
}

/// H8, H9: a handler may fail without a word. Its message is a dead letter like others: the inbox forgets what the other keys leave.
#[tokio::test]
async fn h9_dead_letter_with_empty_reason_blocks_no_other_key() {
    let (orders, billing) = (memory(), memory());
    let inbox = Inbox::builder(&billing).handle(TOPIC, move |delivery, mut tx| async move {
        if delivery.key == "held" {
            return Err("".into());
        }
        append(&mut tx, &delivery.key, &delivery.body).await
    });
    let server = serve(&inbox.build().unwrap()).await;
    let outbox = open(&orders, [single_attempt_consumer(&server)]).await;
    let _relay = run(outbox.relay());
    publish(&outbox, &orders, "held", "1").await;
    publish(&outbox, &orders, "free", "2").await;
    eventually("nothing of the other key is left at either end", async || {
        let seen = outbox.status().await.unwrap();
        (seen.stored_count, seen.consumers[0].dead_count) == (1, 1)
            && seen.consumers[0].watermark == seen.next_position
            && row_count(&billing, "synod:inbox") == 0
    })
    .await;
}
