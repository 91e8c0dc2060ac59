//! How the inbox deduplicates, shares transactions, and classifies the failures of a handler.

use std::future::pending;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use futures::future::join_all;
use synod::BoxError;
use synod::inbox::{Delivery, HandlerTransaction, Inbox};
use synod::outbox::{SendError, SendErrorKind, Sink};
use synod::stores::redb::{MAX_BRANCH_BYTES, MAX_VALUE_BYTES, RedbDatabase};
use synod_rigs::eventually;
use synod_snapshots::{assert_snapshot, transcript};
use tokio::time::Instant;

use super::support::{
    Receiver, SECOND, Sender, TOPIC, append, consumer, delivery, effects, memory, message, numbers, options,
    wait_for_effects,
};
use crate::redb_support::{in_memory, row_count};

#[derive(Debug, thiserror::Error)]
#[error("cannot append")]
struct WrapperError(#[source] BoxError);

#[derive(Debug)]
struct Unprintable;

impl std::fmt::Display for Unprintable {
    fn fmt(&self, _: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        panic!("no text")
    }
}

impl std::error::Error for Unprintable {}

/// Appends the message, and then fails in the way that its body names.
async fn faulty_handler(message: Delivery, mut tx: HandlerTransaction<RedbDatabase>) -> Result<(), BoxError> {
    append(&mut tx, &message.key, &message.body)
        .await
        .map_err(WrapperError)?;
    match &message.body[..] {
        b"error" => return Err("not today".into()),
        b"long error" => return Err("x".repeat(2 << 20).into()),
        b"unprintable error" => return Err(Unprintable.into()),
        b"permanent" => return Err(SendError::permanent("never").into()),
        b"panic" => panic!("not like this"),
        b"hang" => pending().await,
        b"ignored error" => drop(tx.put("", "key", "value").await),
        b"oversized write" => {
            for number in 0..MAX_BRANCH_BYTES / MAX_VALUE_BYTES {
                tx.put("effects", number.to_be_bytes(), vec![0; MAX_VALUE_BYTES])
                    .await?;
            }
        }
        _ => {}
    }
    Ok(())
}

/// Returns an inbox with [`faulty_handler`], and the number of its calls.
async fn faulty_inbox(store: &RedbDatabase) -> (Inbox, Arc<AtomicUsize>) {
    let call_count = Arc::new(AtomicUsize::new(0));
    let count = call_count.clone();
    let builder = Inbox::builder(store, "billing").handle(TOPIC, move |message, tx| {
        count.fetch_add(1, Ordering::SeqCst);
        faulty_handler(message, tx)
    });
    (builder.open().await.unwrap(), call_count)
}

/// G1, H7, T11.
#[tokio::test(start_paused = true)] // Covers G1.
async fn messages_are_deduplicated_by_inbox_source_and_id() {
    let billing = Receiver::start().await;
    let send = async |run| billing.inbox.send(run).await.unwrap();
    let run = || vec![delivery("a", "1"), delivery("a", "2")];
    tokio::join!(send(run()), send(run()));
    send(vec![delivery("a", "2"), delivery("a", "3"), delivery("a", "3")]).await;
    assert_eq!(billing.effects("a"), "1 2 3");
    let mut foreign = delivery("a", "1");
    foreign.source = "another shop".into();
    send(vec![foreign]).await;
    super::names::declare(&billing.store, "mail").await;
    let mail = Inbox::builder(&billing.store, "mail").handle(TOPIC, faulty_handler);
    mail.open().await.unwrap().send(run()).await.unwrap();
    assert_eq!(billing.effects("a"), "1 2 3 1 1 2");
}

/// H9: however a batch handler fails, its messages run alone, and only the faulty one is reported.
#[tokio::test(start_paused = true)] // Covers H9.
async fn messages_of_a_failed_batch_run_alone() {
    for fault in ["error", "permanent", "panic", "hang", "ignored error"] {
        let store = memory();
        let lens = Arc::new(Mutex::new(Vec::new()));
        let observed = lens.clone();
        let inbox = Inbox::builder(&store, "billing").handle_batch(TOPIC, move |mut messages, mut tx| {
            observed.lock().unwrap().push(messages.len());
            async move {
                let last = messages.pop().unwrap();
                for message in messages {
                    append(&mut tx, &message.key, &message.body).await?;
                }
                faulty_handler(last, tx).await
            }
        });
        let inbox = inbox.open().await.unwrap();
        let run = ["1", "2", "3", "4", "5", "6", fault].map(|body| delivery("a", body));
        let error = inbox.send(run.into()).await.unwrap_err();

        assert_eq!(error.delivered_count, 6, "{fault}");
        assert_eq!(*lens.lock().unwrap(), [1, 2, 4, 1, 1, 1, 1], "{fault}");
        assert_eq!(effects(&store, "a"), "1 2 3 4 5 6", "{fault}");
    }
}

/// G5, H9: the handler's writes and the deduplication row are rolled back, and the rest of the run is not applied.
#[tokio::test(start_paused = true)] // Covers H9.
async fn handler_failures_roll_back_and_name_their_cause() {
    use SendErrorKind::{Permanent, Rejected};
    let transcript = transcript!();
    let billing = memory();
    let (inbox, _) = faulty_inbox(&billing).await;
    let cases = [
        ("error", Rejected),
        ("long error", Rejected),
        ("unprintable error", Rejected),
        ("permanent", Permanent),
        ("panic", Rejected),
        ("hang", Rejected),
        ("ignored error", Rejected),
        ("oversized write", Rejected),
    ];
    for (fault, kind) in cases {
        let run = ["1", fault, "3"].map(|body| delivery(fault, body));
        let error = inbox.send(run.into()).await.unwrap_err();
        assert!(error.reason.len() < 1000, "{error}");
        transcript.add(fault, &error.reason);
        assert_eq!(
            (error.kind, error.delivered_count, &*effects(&billing, fault)),
            (kind, 1, "1")
        );
    }
    assert_eq!(
        [row_count(&billing, "synod:inbox"), row_count(&billing, "effects")],
        [cases.len(); 2]
    );
}

/// H9: a lock that an in-doubt branch may hold is not the message's fault, even if the handler wraps the error.
#[tokio::test(start_paused = true)] // Covers H9.
async fn lock_timeout_costs_no_attempt() {
    let billing = memory();
    let (inbox, _) = faulty_inbox(&billing).await;
    let mut holder = billing.begin_local().unwrap();
    holder.get_for_update("effects", "a").await.unwrap();
    let send = |key| inbox.send(vec![delivery(key, "1")]);
    let (blocked, free) = tokio::join!(send("a"), send("b"));
    let error = blocked.unwrap_err();
    assert_eq!((error.kind, free), (SendErrorKind::Unavailable, Ok(())));
    assert_snapshot!(error.reason);
    drop(holder);
    send("a").await.unwrap();
    assert_eq!(effects(&billing, "a"), "1");
}

/// G5.
#[tokio::test(start_paused = true)] // Covers G5.
async fn topic_without_a_handler_waits_for_one() {
    let billing = Receiver::start().await;
    let old_version = Inbox::builder(&billing.store, "billing").open().await.unwrap();
    let (orders, relay) = Sender::start(consumer("billing", old_version).max_attempts(1)).await;
    let id = orders.publish("a", "1").await;
    tokio::time::sleep(SECOND).await;
    let reason = "the inbox `billing` has no handler for the topic `orders.placed`";
    assert_eq!(orders.status().await.first_failure, Some((id, reason.into())));
    relay.kill().await;
    let _relay = Sender::open(&orders.store, &[billing.consumer()]).await.relay();
    billing.wait_for("a", "1").await;
}

/// H9.
#[tokio::test(start_paused = true)] // Covers H9.
async fn poison_message_in_a_shared_transaction_blames_only_itself() {
    for fault in ["error", "panic", "hang", "ignored error"] {
        let billing = memory();
        let (inbox, call_count) = faulty_inbox(&billing).await;
        // Fast transactions make the inbox combine more messages.
        let warm_up = (0..32).map(|number| delivery("warm-up", &number.to_string()));
        inbox.send(warm_up.collect()).await.unwrap();
        call_count.store(0, Ordering::SeqCst);
        let started_at = Instant::now();
        let runs = [("a", "1"), ("b", "1"), ("c", fault), ("d", "1")].map(async |(key, body)| {
            let result = inbox.send(vec![delivery(key, body)]).await;
            assert!(
                key == "c" || started_at.elapsed() < 2 * SECOND,
                "{fault} delayed {key}"
            );
            (result.err().map(|error| error.kind), effects(&billing, key))
        });
        let (applied, rejected) = (
            (None, "1".to_owned()),
            (Some(SendErrorKind::Rejected), String::new()),
        );
        assert_eq!(
            join_all(runs).await,
            [applied.clone(), applied.clone(), rejected, applied],
            "{fault}"
        );
        assert_eq!(
            call_count.load(Ordering::SeqCst),
            7,
            "three handlers run twice after {fault}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn handler_can_publish_in_its_own_transaction() {
    let mail = Receiver::start().await;
    let (billing, _billing_relay) = Sender::start(mail.consumer()).await;
    let invoices = billing.outbox.clone();
    let inbox = Inbox::builder(&billing.store, "billing").handle(TOPIC, move |order, mut tx| {
        let invoices = invoices.clone();
        async move {
            let invoice = message("a", String::from_utf8_lossy(&order.body));
            invoices.publish(&mut tx, invoice).await?;
            if order.attempt == 1 {
                Err("once more".into())
            } else {
                Ok(())
            }
        }
    });
    let (orders, _orders_relay) = Sender::start(consumer("billing", inbox.open().await.unwrap())).await;
    orders
        .publish_all((1..=5).map(|n| message("a", n)).collect())
        .await;
    orders.wait_until_empty().await;
    billing.wait_until_empty().await;
    assert_eq!(mail.effects("a"), numbers(5));
}

/// H9: the message is unavailable until that handler has returned, so two never run at once. Other keys continue.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)] // Covers H9.
async fn handler_that_blocks_its_thread_fails_at_its_timeout() {
    // If the blocked thread was the one that polls timers, another one takes over only when it gets work. In a service,
    // the next request is such work.
    let (runtime, (_running, stopped)) = (tokio::runtime::Handle::current(), mpsc::channel::<()>());
    std::thread::spawn(move || {
        while stopped.recv_timeout(Duration::from_millis(5)) == Err(mpsc::RecvTimeoutError::Timeout) {
            runtime.spawn(async {});
        }
    });
    let billing = in_memory(options().lock_timeout(Duration::from_millis(20)));
    let (blocker, blocked) = mpsc::channel::<()>();
    let (blocked, is_blocked) = (Arc::new(Mutex::new(blocked)), Arc::new(AtomicBool::new(false)));
    let flag = is_blocked.clone();
    let inbox = Inbox::builder(&billing, "billing")
        .handler_timeout(Duration::from_millis(200))
        .handle(TOPIC, move |message, mut tx| {
            let (blocked, flag) = (blocked.clone(), flag.clone());
            async move {
                if message.key == "a" {
                    flag.store(true, Ordering::SeqCst);
                    let _ = blocked.lock().unwrap().recv();
                }
                append(&mut tx, &message.key, &message.body).await
            }
        });
    let inbox = inbox.open().await.unwrap();
    let send = |key| inbox.send(vec![delivery(key, "1")]);
    let timed_out = Err(SendError::timed_out("the handler timed out after 200ms"));
    assert_eq!(send("a").await, timed_out);
    // On a loaded machine, a handler can time out before it starts.
    let is_still_running = async || {
        let error = send("a").await.unwrap_err();
        error.is_timeout && error.reason.contains("still blocking its thread")
    };
    eventually("the handler blocks", async || {
        is_still_running().await && is_blocked.load(Ordering::SeqCst)
    })
    .await;
    eventually("another key is applied", async || send("b").await.is_ok()).await;
    drop(blocker);
    eventually("the message is applied", async || send("a").await.is_ok()).await;
    assert_eq!([effects(&billing, "a"), effects(&billing, "b")], ["1", "1"]);
}

#[tokio::test] // Covers T39.
async fn transactional_handler_takes_effect_once_despite_a_failure_and_a_duplicate() {
    let coordinator = synod::testing::Coordinator::start().await.unwrap();
    let participant = coordinator.participant().await.unwrap();
    let warehouse = memory();
    let shop = participant.attach(memory()).await.unwrap();
    let stock = participant.attach(warehouse.clone()).await.unwrap();
    let inbox = Inbox::builder(&shop, "shipping").handle_in_transaction(TOPIC, async move |message, txn| {
        let mut tx = txn.begin(&stock).await?;
        let shipped = tx.get_for_update("effects", "a").await?.unwrap_or_default();
        tx.put("effects", "a", [&shipped[..], &message.body].concat())
            .await?;
        tx.end();
        match (&message.body[..], message.attempt) {
            (b"2", 1) => Err("after the write".into()),
            _ => Ok(()),
        }
    });
    let inbox = inbox.open().await.unwrap();
    for _ in 0..2 {
        inbox.send(vec![delivery("a", "1")]).await.unwrap();
    }
    let (sender, _relay) = Sender::start(consumer("shipping", inbox)).await;
    sender.publish("a", "2").await;
    sender.wait_until_empty().await;
    wait_for_effects(&warehouse, "a", "12").await;
}
