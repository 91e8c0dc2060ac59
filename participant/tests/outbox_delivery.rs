//! Messages from an outbox to inboxes over real loopback gRPC: order, fan-out, consumers that fail or are away, relays that die.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use crate::outbox_support::{
    OTHER, TOPIC, append, appending_inbox, consumer, effects, eventually, last_error, memory, next_inbox,
    open, poisonable_inbox, publish, publish_message, row_count, run, serve, serve_at, start_pipeline,
    stored, wait_for_error, wait_until_empty,
};
use crate::redb_support::{in_memory, options, with_manual_clock};
use synod::UnixMillis;
use synod::inbox::Inbox;
use synod::outbox::{Consumer, DeadLetterPolicy, Message, Outbox, OutboxError, PublishError};
use synod::stores::redb::RedbResource;
use tokio::sync::Semaphore;

fn numbers(from: u32, count: u32) -> String {
    (from..from + count)
        .map(|n| n.to_string())
        .collect::<Vec<_>>()
        .join(" ")
}

/// publish -> relay -> inbox -> effect. Nothing of a confirmed message is left in the outbox, and nothing in the inbox
/// once the relay has told it so (H8, H11, H16).
#[tokio::test]
async fn h11_published_messages_apply_exactly_once_in_order() {
    let (orders, billing) = (memory(), memory());
    let (_server, outbox, _relay) = start_pipeline(&orders, &appending_inbox(&billing), 20).await;
    for number in 1..=20 {
        publish(&outbox, &orders, "a", &number.to_string()).await;
        publish(&outbox, &orders, "b", &(100 + number).to_string()).await;
    }
    eventually("all effects", async || {
        effects(&billing, "a") == numbers(1, 20) && effects(&billing, "b") == numbers(101, 20)
    })
    .await;
    wait_until_empty(&outbox).await;
    eventually("the inbox is empty", async || {
        row_count(&billing, "synod:inbox") == 0
    })
    .await;
    for table in ["synod:outbox", "synod:outbox_key", "synod:outbox_attempts"] {
        assert_eq!(orders.snapshot().unwrap().scan(table, "").unwrap(), [], "{table}");
    }
    // A key whose rows were deleted goes on with higher positions.
    publish(&outbox, &orders, "a", "21").await;
    eventually("the next one", async || effects(&billing, "a") == numbers(1, 21)).await;
}

#[tokio::test]
async fn rolled_back_messages_are_not_published() {
    let orders = memory();
    let outbox = open(&orders, [consumer("billing", "http://127.0.0.1:1".to_owned())]).await;
    let mut tx = orders.begin_local().unwrap();
    outbox
        .publish(&mut tx, Message::new(TOPIC, "a", "never"))
        .await
        .unwrap();
    drop(tx);
    assert_eq!(stored(&outbox).await, (0, 0, 0));
    let mut tx = orders.begin_local().unwrap();
    for body in ["1", "2", "3"] {
        outbox
            .publish(&mut tx, Message::new(TOPIC, "a", body))
            .await
            .unwrap();
    }
    tx.commit().await.unwrap();
    let listed = outbox.list(None, synod::Position(0), 100).await.unwrap();
    let sequences: Vec<_> = listed.iter().map(|entry| entry.message.sequence.0).collect();
    assert_eq!(sequences, [1, 2, 3]);
    let positions: Vec<_> = listed.iter().map(|entry| entry.position.0).collect();
    assert_eq!(positions, [1, 2, 3]);
}

/// H6: what would go nowhere, or is too large, is rejected where it is published, and the local transaction is as it was.
#[tokio::test]
async fn h6_publishing_without_a_consumer_fails() {
    let orders = memory();
    let outbox = open(&orders, [consumer("billing", "http://127.0.0.1:1".to_owned())]).await;
    let mut tx = orders.begin_local().unwrap();
    tx.put("orders", "o1", "2 bolts").await.unwrap();
    let lost = outbox
        .publish(&mut tx, Message::new("orders.lost", "a", "x"))
        .await;
    assert!(matches!(lost, Err(PublishError::NoRoute { .. })), "{lost:?}");
    let large = outbox
        .publish(&mut tx, Message::new(TOPIC, "a", vec![0; 600 << 10]))
        .await;
    assert!(matches!(large, Err(PublishError::TooLarge { .. })), "{large:?}");
    let other_store = memory();
    let mut other = other_store.begin_local().unwrap();
    let foreign = outbox.publish(&mut other, Message::new(TOPIC, "a", "x")).await;
    assert!(
        matches!(foreign, Err(PublishError::Invalid { .. })),
        "{foreign:?}"
    );
    tx.commit().await.unwrap();
    assert_eq!(stored(&outbox).await, (0, 0, 0));
    assert!(matches!(
        Outbox::builder(&orders).open().await,
        Err(OutboxError::AlreadyOpen)
    ));
}

/// Each consumer of a topic gets every message of it, at its own pace: one that is away holds nothing up.
#[tokio::test]
async fn every_consumer_gets_every_message_of_its_topics() {
    let (orders, billing, notifications) = (memory(), memory(), memory());
    let first = serve(&appending_inbox(&billing)).await;
    // Its address is known, and nobody is there yet.
    let second = serve(&appending_inbox(&notifications)).await.kill();
    let outbox = open(
        &orders,
        [
            consumer("billing", first.url()),
            consumer("notifications", format!("http://{second}")),
            Consumer::new("audit", "http://127.0.0.1:1").topic("orders.other"),
        ],
    )
    .await;
    let _relay = run(outbox.relay());
    for number in 1..=30 {
        publish(&outbox, &orders, "a", &number.to_string()).await;
    }
    eventually("billing has all", async || {
        effects(&billing, "a") == numbers(1, 30)
    })
    .await;
    assert_eq!(effects(&notifications, "a"), "");
    eventually(
        "all is kept for the one that is away, and no dead letter",
        async || stored(&outbox).await == (30, 0, 0),
    )
    .await;
    let status = outbox.status().await.unwrap();
    let errors = |name: &str| {
        let of_name = status.consumers.iter().filter(|row| row.consumer == name);
        of_name.map(|row| row.last_error.clone()).collect::<String>()
    };
    assert_eq!(errors("billing"), "");
    assert_ne!(errors("notifications"), "");
    let _second = serve_at(&appending_inbox(&notifications), second).await;
    eventually("notifications has all", async || {
        effects(&notifications, "a") == numbers(1, 30)
    })
    .await;
    wait_until_empty(&outbox).await;
}

/// H7: the relay is killed before it records a delivery: the message comes again, but does not take effect again.
#[tokio::test]
async fn h7_redelivery_after_a_relay_kill_is_deduplicated() {
    let (orders, billing) = (memory(), memory());
    let deliveries = Arc::new(AtomicU32::new(0));
    let gate = Arc::new(Semaphore::new(0));
    let inbox = Inbox::builder(&billing)
        .handle(TOPIC, {
            let (deliveries, gate) = (deliveries.clone(), gate.clone());
            move |delivery, mut tx| {
                let (deliveries, gate) = (deliveries.clone(), gate.clone());
                async move {
                    deliveries.fetch_add(1, Ordering::SeqCst);
                    let _held = gate.acquire().await;
                    append(&mut tx, &delivery.key, &delivery.body).await
                }
            }
        })
        .build()
        .unwrap();
    let (_server, outbox, relay) = start_pipeline(&orders, &inbox, 20).await;
    publish(&outbox, &orders, "a", "1").await;
    publish(&outbox, &orders, "a", "2").await;
    eventually("the first one is being handled", async || {
        deliveries.load(Ordering::SeqCst) == 1
    })
    .await;
    // The message will take effect, but no relay will get the answer.
    relay.kill().await;
    gate.add_permits(100);
    eventually("the effect", async || effects(&billing, "a") == "1").await;
    assert_eq!(stored(&outbox).await.0, 2);
    let _relay = run(outbox.relay());
    eventually("both, once each", async || effects(&billing, "a") == "1 2").await;
    wait_until_empty(&outbox).await;
    assert_eq!(
        deliveries.load(Ordering::SeqCst),
        2,
        "the repeated one never reached its handler"
    );
}

/// G5, and no lost messages: an error, a panic, a timeout and a missing handler are all retries; what the failed handler wrote is gone.
#[tokio::test]
async fn errors_panics_and_timeouts_are_retried() {
    let (orders, billing) = (memory(), memory());
    let inbox = Inbox::builder(&billing)
        .handler_timeout(Duration::from_millis(200))
        .handle(TOPIC, async |delivery, mut tx| {
            append(&mut tx, &delivery.key, &delivery.body).await?;
            match delivery.attempt {
                1 => Err("not today".into()),
                2 => panic!("not like this"),
                3 => std::future::pending().await,
                4 => {
                    // Goes on after an error of the store, which had rolled everything back.
                    let _ = tx.put("", "k", "v").await;
                    Ok(())
                }
                _ => Ok(()),
            }
        })
        .build()
        .unwrap();
    let (_server, outbox, _relay) = start_pipeline(&orders, &inbox, 100).await;
    publish(&outbox, &orders, "a", "1").await;
    publish(&outbox, &orders, "a", "2").await;
    eventually("both, once each", async || effects(&billing, "a") == "1 2").await;
}

/// G5, H16: a message without a handler does not become a dead letter. What is delivered meanwhile is deleted at both
/// ends, and the outbox's status names the missing handler.
#[tokio::test]
async fn g5_a_topic_without_a_handler_waits_for_one() {
    let (orders, billing) = (memory(), memory());
    let another = |delivery: synod::inbox::Delivery, mut tx: synod::inbox::InboxTransaction<RedbResource>| async move {
        append(&mut tx, &delivery.key, &delivery.body).await
    };
    let inbox = Inbox::builder(&billing).handle(OTHER, another);
    let server = serve(&inbox.build().unwrap()).await;
    let takes = consumer("billing", server.url()).topic(OTHER);
    let outbox = open(&orders, [takes.max_attempts(1)]).await;
    let _relay = run(outbox.relay());
    publish(&outbox, &orders, "a", "1").await;
    for body in ["1", "2", "3"] {
        publish_message(&outbox, &orders, Message::new(OTHER, "b", body)).await;
    }
    wait_for_error(&outbox, "no handler for the topic").await;
    eventually("nothing else is kept", async || {
        let is_forgotten = row_count(&billing, "synod:inbox") == 0;
        effects(&billing, "b") == "1 2 3" && stored(&outbox).await == (1, 0, 0) && is_forgotten
    })
    .await;
    let address = server.kill();
    let builder = || Inbox::builder(&billing).handle(OTHER, another);
    let inbox = next_inbox(|| builder().handle(TOPIC, another));
    let _server = serve_at(&inbox, address).await;
    eventually("its effect", async || effects(&billing, "a") == "1").await;
    wait_until_empty(&outbox).await;
    eventually("nothing is missing", async || {
        last_error(&outbox).await.is_empty()
    })
    .await;
}

/// H9, B19: a poisoned message becomes a dead letter with its reason and holds back its own key only; if it is
/// requeued, it comes in its place; if it is discarded, the key goes on without it. Both are recorded.
#[tokio::test]
async fn h9_poison_message_blocks_its_key_until_an_operator_acts() {
    for is_requeued in [true, false] {
        let (orders, billing) = (memory(), memory());
        let is_allowed = Arc::new(AtomicBool::new(false));
        let inbox = poisonable_inbox(&billing, &is_allowed, |delivery| delivery.body == "2");
        let (server, outbox, relay) = start_pipeline(&orders, &inbox, 3).await;
        let mut poison = None;
        for number in 1..=20 {
            let id = publish(&outbox, &orders, "a", &number.to_string()).await;
            poison = if number == 2 { Some(id) } else { poison };
            publish(&outbox, &orders, "b", &number.to_string()).await;
        }
        let poison = poison.unwrap();
        eventually("one is dead of each key", async || stored(&outbox).await.2 == 2).await;
        assert_eq!(effects(&billing, "a"), "1");
        let letters = outbox
            .dead_letters(Some("billing"), synod::Position(0), 10)
            .await
            .unwrap();
        let letter = letters.iter().find(|letter| letter.message.id == poison).unwrap();
        assert_eq!((letter.failed_count, letter.reason.as_str()), (3, "poisoned"));
        let listed = outbox
            .list(Some("billing"), synod::Position(0), 1000)
            .await
            .unwrap();
        let entry = listed.iter().find(|entry| entry.message.id == poison).unwrap();
        let (_, attempts) = &entry.states[0];
        assert_eq!((attempts.is_dead, attempts.failed_count), (true, 3));
        // It outlives the relay, and the outbox.
        relay.kill().await;
        drop(outbox);
        let outbox = open(&orders, [consumer("billing", server.url()).max_attempts(3)]).await;
        let _relay = run(outbox.relay());
        assert!(
            outbox.requeue(poison, None, "ops", " ").await.is_err(),
            "a reason is asked for"
        );
        is_allowed.store(true, Ordering::SeqCst);
        for letter in letters {
            let id = letter.message.id;
            let settled = if is_requeued {
                outbox.requeue(id, None, "ops", "the parser is fixed").await
            } else {
                outbox
                    .discard(id, Some("billing"), "ops", "nobody needs it")
                    .await
            };
            assert_eq!(settled.unwrap(), ["billing"]);
            let again = outbox.discard(id, None, "ops", "twice").await;
            assert!(matches!(again, Err(OutboxError::NotDead { .. })), "{again:?}");
        }
        let expected = if is_requeued {
            numbers(1, 20)
        } else {
            format!("1 {}", numbers(3, 18))
        };
        eventually("both keys are through", async || {
            effects(&billing, "a") == expected && effects(&billing, "b") == expected
        })
        .await;
        wait_until_empty(&outbox).await;
        let records = outbox.audit_log(10).await.unwrap();
        assert_eq!(records.len(), 2);
        assert!(records.iter().all(|record| record.contains("ops")), "{records:?}");
    }
}

/// H9 with `DeadLetterPolicy::Skip`: the key goes on at once. If the letter is requeued, it comes after the others,
/// although the watermark has passed it.
#[tokio::test]
async fn a_skipped_dead_letter_can_be_requeued_long_after() {
    let (orders, billing) = (memory(), memory());
    let is_allowed = Arc::new(AtomicBool::new(false));
    let inbox = poisonable_inbox(&billing, &is_allowed, |delivery| delivery.body == "2");
    let server = serve(&inbox).await;
    let consumer = consumer("billing", server.url())
        .max_attempts(2)
        .on_dead_letter(DeadLetterPolicy::Skip);
    let outbox = open(&orders, [consumer]).await;
    let _relay = run(outbox.relay());
    publish(&outbox, &orders, "a", "1").await;
    let poison = publish(&outbox, &orders, "a", "2").await;
    publish(&outbox, &orders, "a", "3").await;
    eventually("the others", async || effects(&billing, "a") == "1 3").await;
    eventually("only the letter is left", async || {
        stored(&outbox).await == (1, 0, 1)
    })
    .await;
    eventually("the inbox knows the watermark", async || {
        row_count(&billing, "synod:inbox") == 0
    })
    .await;
    is_allowed.store(true, Ordering::SeqCst);
    outbox.requeue(poison, None, "ops", "repaired").await.unwrap();
    eventually("all", async || effects(&billing, "a") == "1 3 2").await;
    wait_until_empty(&outbox).await;
}

/// H14: a message with a time of its own goes out when the database's clock says so, and its key does not wait for it.
#[tokio::test]
async fn h14_a_scheduled_message_waits_for_the_databases_clock() {
    let clock = Arc::new(AtomicU64::new(1_000));
    let (orders, billing) = (in_memory(with_manual_clock(options(), &clock)), memory());
    let (_server, outbox, _relay) = start_pipeline(&orders, &appending_inbox(&billing), 20).await;
    let at = |body: &'static str, at| Message::new(TOPIC, "a", body).deliver_at(UnixMillis(at));
    publish_message(&outbox, &orders, at("third", 3_000)).await;
    publish_message(
        &outbox,
        &orders,
        Message::new(TOPIC, "a", "second").delay(Duration::from_secs(1)),
    )
    .await;
    publish_message(&outbox, &orders, at("first", 10)).await;
    eventually("what is due", async || effects(&billing, "a") == "first").await;
    assert_eq!(stored(&outbox).await.1, 2);
    clock.store(2_000, Ordering::SeqCst);
    eventually("what is due", async || effects(&billing, "a") == "first second").await;
    clock.store(60_000, Ordering::SeqCst);
    eventually("all", async || effects(&billing, "a") == "first second third").await;
    wait_until_empty(&outbox).await;
}

/// A handler publishes in its own local transaction, so no message of a chain is lost or doubled.
#[tokio::test]
async fn handler_can_publish_in_its_own_transaction() {
    let (orders, billing, mail) = (memory(), memory(), memory());
    let last = serve(
        &Inbox::builder(&mail)
            .handle("invoice", async |delivery, mut tx| {
                append(&mut tx, &delivery.key, &delivery.body).await
            })
            .build()
            .unwrap(),
    )
    .await;
    let invoices = open(&billing, [Consumer::new("mail", last.url()).topic("invoice")]).await;
    let middle = Inbox::builder(&billing)
        .handle(TOPIC, {
            let invoices = invoices.clone();
            move |delivery, mut tx| {
                let invoices = invoices.clone();
                async move {
                    invoices
                        .publish(
                            &mut tx,
                            Message::new("invoice", &delivery.key, delivery.body.clone())
                                .header("of", delivery.id.to_string()),
                        )
                        .await?;
                    // Fails with the message, the first time.
                    if delivery.attempt == 1 {
                        return Err("once more".into());
                    }
                    append(&mut tx, &delivery.key, &delivery.body).await
                }
            }
        })
        .build()
        .unwrap();
    let server = serve(&middle).await;
    let outbox = open(&orders, [consumer("billing", server.url())]).await;
    let _relays = (run(outbox.relay()), run(invoices.relay()));
    for number in 1..=5 {
        publish(&outbox, &orders, "a", &number.to_string()).await;
    }
    eventually("the end of the chain", async || {
        effects(&mail, "a") == numbers(1, 5)
    })
    .await;
    assert_eq!(effects(&billing, "a"), numbers(1, 5));
}
