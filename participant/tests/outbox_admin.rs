//! Operators' actions on many messages at once, and on scheduled ones.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use crate::outbox_support::{
    OTHER, TOPIC, UNREACHABLE, appending_inbox, consumer, effects, eventually, memory, open, open_parts,
    poisonable_inbox, publish, publish_all, publish_message, row_count, run, serve, start_pipeline,
};
use crate::redb_support::{
    at_every_operation, formatted, in_memory, lose_power_if_failed, on_disk, options, with_manual_clock,
};
use synod::inbox::Inbox;
use synod::outbox::store::PENDING_QUEUE;
use synod::outbox::{Consumer, DeadLetterPolicy, Message, OutboxError};
use synod::stores::redb::RedbResource;
use synod::{MessageId, Position, UnixMillis};
use synod_conformance::MemoryDisk as Disk;
use synod_participant_core::relay::{AckBatch, RelayOptions, RelayStream, SendCommand};
use synod_proto::ids::SendId;
use synod_proto::limits::MAX_MESSAGE_BODY_BYTES;

/// An operator can read a message's content, whether it is dead, pending or scheduled.
#[tokio::test]
async fn operator_can_read_message_content() {
    let (orders, billing) = (memory(), memory());
    let inbox = Inbox::builder(&billing).handle(TOPIC, async |_, _| Err("not that".into()));
    let (_server, outbox, relay) = start_pipeline(&orders, &inbox.build().unwrap(), 1).await;
    let dead = Message::new(TOPIC, "a", "the dead one").header("type", "text");
    let dead = publish_message(&outbox, &orders, dead).await;
    eventually("it is dead", async || {
        outbox.status().await.unwrap().consumers[0].dead_count == 1
    })
    .await;
    relay.kill().await;
    let pending = publish(&outbox, &orders, "b", "the pending one").await;
    let later = Message::new(TOPIC, "c", "the scheduled one").delay(Duration::from_secs(3600));
    let later = publish_message(&outbox, &orders, later).await;
    for (id, body, header_count) in [
        (dead, "the dead one", 1),
        (pending, "the pending one", 0),
        (later, "the scheduled one", 0),
    ] {
        let content = outbox.content(id).await.unwrap().expect("it is stored");
        assert_eq!(
            (&content.body[..], content.headers.len()),
            (body.as_bytes(), header_count)
        );
    }
    assert_eq!(outbox.content(MessageId([7; 16])).await.unwrap(), None);
}

/// A20: dead letters are counted, listed page by page and requeued all at once, also more of them than one local transaction takes;
/// those of another topic are left alone.
#[tokio::test]
async fn all_dead_letters_are_requeued_at_once() {
    const COUNT: usize = 600;
    let (orders, billing) = (memory(), memory());
    let is_repaired = Arc::new(AtomicBool::new(false));
    let server = serve(&poisonable_inbox(&billing, &is_repaired, |_| true)).await;
    let takes = consumer("billing", server.url()).topic(OTHER);
    let takes = takes.max_attempts(1).on_dead_letter(DeadLetterPolicy::Skip);
    let outbox = open(&orders, [takes]).await;
    let _relay = run(outbox.relay());
    let many = (0..COUNT).map(|number| Message::new(TOPIC, format!("key {number}"), "x"));
    publish_all(&outbox, &orders, many).await;
    let other = publish_message(&outbox, &orders, Message::new(OTHER, "b", "y")).await;
    let dead_count = async || outbox.status().await.unwrap().consumers[0].dead_count;
    eventually("all are dead", async || dead_count().await == COUNT as u64 + 1).await;

    let mut listed = BTreeSet::new();
    let mut after = Position(0);
    loop {
        let page = outbox.dead_letters(None, after, 100).await.unwrap();
        let Some(last) = page.last() else { break };
        assert!(page.len() <= 100);
        after = last.position;
        for letter in page {
            assert!(listed.insert(letter.message.id), "twice");
        }
    }
    assert_eq!(listed.len(), COUNT + 1);

    let unknown = outbox.requeue_all("nobody", None, "ops", "repaired").await;
    assert!(
        matches!(&unknown, Err(OutboxError::UnknownConsumer { known, .. }) if known == &["billing"]),
        "{unknown:?}"
    );
    let nameless = outbox.requeue_all("billing", None, "", "repaired").await;
    assert!(
        matches!(nameless, Err(OutboxError::Invalid { .. })),
        "{nameless:?}"
    );
    is_repaired.store(true, Ordering::SeqCst);
    let requeued = outbox
        .requeue_all("billing", Some(TOPIC), "ops", "repaired")
        .await;
    assert_eq!(requeued.unwrap(), COUNT as u64);
    eventually("all of the topic", async || {
        row_count(&billing, "effects") == COUNT
    })
    .await;
    assert_eq!((dead_count().await, effects(&billing, "b")), (1, String::new()));
    assert_eq!(outbox.audit_log(10).await.unwrap().len(), 2, "one for each part");
    let requeued = outbox.requeue_all("billing", None, "ops", "repaired").await;
    assert_eq!(requeued.unwrap(), 1);
    eventually("nothing is left", async || {
        let seen = outbox.status().await.unwrap();
        seen.stored_count == 0 && effects(&billing, "b") == "y"
    })
    .await;
    assert_eq!(row_count(&orders, "synod:outbox"), 0);
    let gone = outbox.requeue(other, None, "ops", "again").await;
    assert!(matches!(gone, Err(OutboxError::NotDead { .. })), "{gone:?}");
}

/// An operator's call may be dropped at any moment. The relay still follows the store: a requeued message is sent.
#[tokio::test]
async fn cancelled_admin_call_is_never_half_applied() {
    for is_all in [false, true] {
        let mut poll_count = 1;
        while cancel_requeue_after(is_all, poll_count).await {
            poll_count += 1;
        }
        assert!(poll_count > 1, "the call has ended at once");
    }
}

/// Returns whether the call was still pending after this many polls.
async fn cancel_requeue_after(is_all: bool, poll_count: usize) -> bool {
    let (orders, billing) = (memory(), memory());
    let is_repaired = Arc::new(AtomicBool::new(false));
    let inbox = poisonable_inbox(&billing, &is_repaired, |_| true);
    let (_server, outbox, _relay) = start_pipeline(&orders, &inbox, 1).await;
    let id = publish(&outbox, &orders, "a", "1").await;
    let dead_count = async || outbox.status().await.unwrap().consumers[0].dead_count;
    eventually("it is dead", async || dead_count().await == 1).await;
    is_repaired.store(true, Ordering::SeqCst);
    let mut is_pending = true;
    {
        let mut call = Box::pin(async {
            if is_all {
                let requeued = outbox.requeue_all("billing", None, "ops", "repaired").await;
                requeued.unwrap();
            } else {
                let requeued = outbox.requeue(id, None, "ops", "repaired").await;
                requeued.unwrap();
            }
        });
        for _ in 0..poll_count {
            is_pending = futures::poll!(&mut call).is_pending();
            if !is_pending {
                break;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
    // When this returns, the store has also done what the call had asked for.
    publish(&outbox, &orders, "b", "1").await;
    if dead_count().await == 0 {
        eventually("it is sent", async || effects(&billing, "a") == "1").await;
    }
    is_pending
}

fn scheduled(key: &str, body: &'static str, at: u64) -> Message {
    Message::new(TOPIC, key, body).deliver_at(UnixMillis(at))
}

/// H14: messages that wait for their time are listed in its order, and each can be taken back, once, until it has gone out.
#[tokio::test]
async fn h14_scheduled_messages_are_listed_and_cancelled() {
    let clock = Arc::new(AtomicU64::new(1_000));
    let orders = in_memory(with_manual_clock(options(), &clock));
    let billing = memory();
    let (_server, outbox, _relay) = start_pipeline(&orders, &appending_inbox(&billing), 20).await;
    let late = publish_message(&outbox, &orders, scheduled("a", "late", 3_000)).await;
    let early = publish_message(&outbox, &orders, scheduled("a", "early", 2_000)).await;
    let never = publish_message(&outbox, &orders, scheduled("b", "never", 2_500)).await;
    let all = outbox.scheduled(None, 10).await.unwrap();
    let shown: Vec<_> = all
        .iter()
        .map(|entry| (entry.id, entry.deliver_at.0, entry.body_bytes))
        .collect();
    assert_eq!(shown, [(early, 2_000, 5), (never, 2_500, 5), (late, 3_000, 4)]);
    let page = outbox.scheduled(Some(&all[0]), 1).await.unwrap();
    assert_eq!(page, all[1..2]);

    let cancel = async |id| outbox.cancel(id, "ops", "sent by mistake").await;
    cancel(never).await.unwrap();
    let again = cancel(never).await;
    assert!(
        matches!(again, Err(OutboxError::NotScheduled { .. })),
        "{again:?}"
    );
    assert!(outbox.audit_log(1).await.unwrap()[0].contains("ops cancelled message"));
    clock.store(60_000, Ordering::SeqCst);
    eventually("the others", async || effects(&billing, "a") == "early late").await;
    eventually("nothing is left", async || {
        let seen = outbox.status().await.unwrap();
        (seen.stored_count, seen.scheduled_count) == (0, 0)
    })
    .await;
    assert_eq!(effects(&billing, "b"), "");
    let too_late = cancel(early).await;
    assert!(
        matches!(too_late, Err(OutboxError::NotScheduled { .. })),
        "{too_late:?}"
    );
    assert_eq!(row_count(&orders, "synod:outbox_key"), 0);
}

/// H4, H14: messages of one key that come due together take effect in the order in which they were published, in one local transaction
/// or in several, and are listed in it.
#[tokio::test]
async fn h14_messages_due_together_keep_publication_order() {
    let clock = Arc::new(AtomicU64::new(1_000));
    let orders = in_memory(with_manual_clock(options(), &clock));
    let billing = memory();
    let (_server, outbox, _relay) = start_pipeline(&orders, &appending_inbox(&billing), 20).await;
    let numbers: Vec<String> = (1..=10).map(|number| number.to_string()).collect();
    let delayed =
        |number: &String| Message::new(TOPIC, "together", number.clone()).delay(Duration::from_secs(1));
    let mut published = publish_all(&outbox, &orders, numbers.iter().map(delayed)).await;
    for number in &numbers {
        let at = Message::new(TOPIC, "apart", number.clone()).deliver_at(UnixMillis(2_000));
        published.push(publish_message(&outbox, &orders, at).await);
    }
    let mut listed = Vec::new();
    loop {
        let page = outbox.scheduled(listed.last(), 3).await.unwrap();
        if page.is_empty() {
            break;
        }
        listed.extend(page);
    }
    for (key, ids) in [("together", &published[..10]), ("apart", &published[10..])] {
        let of_key = listed.iter().filter(|message| message.key == key);
        let of_key: Vec<MessageId> = of_key.map(|message| message.id).collect();
        assert_eq!(of_key, ids, "{key}");
    }
    clock.store(2_000, Ordering::SeqCst);
    eventually("nothing is left", async || {
        let seen = outbox.status().await.unwrap();
        (seen.stored_count, seen.scheduled_count) == (0, 0)
    })
    .await;
    for key in ["together", "apart"] {
        assert_eq!(effects(&billing, key), numbers.join(" "), "{key}");
    }
}

/// H4, H14: a message is published when its time has come, while an earlier message of that time is not released yet.
/// It comes behind the earlier one.
#[tokio::test]
async fn h14_message_scheduled_in_the_past_does_not_overtake() {
    let clock = Arc::new(AtomicU64::new(1_000));
    let orders = in_memory(with_manual_clock(options(), &clock));
    // Due messages are released only when the test says so.
    let store = open_parts(&orders).await;
    let publish = async |number: u8, message: Message| {
        let mut tx = orders.begin_local().unwrap();
        let id = MessageId([number; 16]);
        store.publish(&mut tx, message, id).await.unwrap();
        tx.commit().await.unwrap();
    };
    publish(9, scheduled("a", "first", 2_000)).await;
    clock.store(5_000, Ordering::SeqCst);
    publish(8, scheduled("a", "second", 2_000)).await;
    publish(7, scheduled("a", "later", 3_000)).await;
    publish(6, scheduled("a", "earlier", 1_500)).await;
    publish(5, Message::new(TOPIC, "a", "without a time")).await;
    publish(4, scheduled("b", "of another key", 3_000)).await;
    let numbered = store.tables().assign_positions().await.unwrap();
    assert!(numbered.has_new);
    store.tables().close();
    let outbox = open(&orders, [consumer("billing", UNREACHABLE.to_owned())]).await;
    let placed = outbox.list(None, Position(0), 10).await.unwrap();
    let placed: Vec<u8> = placed.iter().map(|entry| entry.message.id.0[0]).collect();
    assert_eq!(placed, [6, 5, 4, 9, 8, 7]);
}

/// H14: more messages come due at once than one local transaction releases.
#[tokio::test]
async fn h14_many_messages_come_due_at_once() {
    const COUNT: u64 = 5_000;
    let clock = Arc::new(AtomicU64::new(1_000));
    let orders = in_memory(with_manual_clock(options(), &clock));
    let outbox = open(&orders, [consumer("billing", UNREACHABLE.to_owned())]).await;
    let many = (0..COUNT).map(|number| scheduled(&(number % 10).to_string(), "x", 2_000 + number % 3));
    publish_all(&outbox, &orders, many).await;
    clock.store(60_000, Ordering::SeqCst);
    eventually("all have their places", async || {
        let seen = outbox.status().await.unwrap();
        (seen.stored_count, seen.scheduled_count) == (COUNT, 0)
    })
    .await;
}

/// H14, A20: one local transaction releases a few MiB, however many messages are due, since other requests wait for it.
#[tokio::test]
async fn h14_large_due_messages_are_released_in_small_batches() {
    const COUNT: usize = 40;
    let clock = Arc::new(AtomicU64::new(1_000));
    let orders = in_memory(with_manual_clock(options(), &clock));
    let outbox = open_parts(&orders).await;
    for number in 0..COUNT {
        let body = vec![b'x'; MAX_MESSAGE_BODY_BYTES];
        let message = Message::new(TOPIC, "a", body).deliver_at(UnixMillis(2_000));
        let id = MessageId([u8::try_from(number).unwrap(); 16]);
        let mut tx = orders.begin_local().unwrap();
        outbox.publish(&mut tx, message, id).await.unwrap();
        tx.commit().await.unwrap();
    }
    clock.store(60_000, Ordering::SeqCst);
    let mut left = COUNT as u64;
    while left > 0 {
        outbox.tables().assign_positions().await.unwrap();
        let (now_left, _) = outbox.tables().count(PENDING_QUEUE).await.unwrap();
        assert!((1..=8).contains(&(left - now_left)), "{left}, then {now_left}");
        left = now_left;
    }
}

/// H14: a clock that is set back delays what is scheduled, and loses and repeats nothing.
#[tokio::test]
async fn h14_clock_regression_delays_but_loses_nothing() {
    let clock = Arc::new(AtomicU64::new(100_000));
    let orders = in_memory(with_manual_clock(options(), &clock));
    let billing = memory();
    let (_server, outbox, _relay) = start_pipeline(&orders, &appending_inbox(&billing), 20).await;
    publish_message(&outbox, &orders, scheduled("a", "first", 101_000)).await;
    clock.store(50_000, Ordering::SeqCst);
    let delayed = Message::new(TOPIC, "a", "second").delay(Duration::from_secs(10));
    publish_message(&outbox, &orders, delayed).await;
    publish(&outbox, &orders, "b", "now").await;
    eventually("what has no time", async || effects(&billing, "b") == "now").await;
    clock.store(70_000, Ordering::SeqCst);
    eventually("what the clock of its publishing says", async || {
        effects(&billing, "a") == "second"
    })
    .await;
    clock.store(200_000, Ordering::SeqCst);
    eventually("all", async || effects(&billing, "a") == "second first").await;
    clock.store(50_000, Ordering::SeqCst);
    publish(&outbox, &orders, "a", "third").await;
    eventually("nothing comes again", async || {
        effects(&billing, "a") == "second first third"
    })
    .await;
}

fn open_at(disk: &Disk, now: u64) -> RedbResource {
    on_disk(disk, options().clock(move || UnixMillis(now))).unwrap()
}

/// F2, H14: at every operation of the disk while scheduled messages are released and one is cancelled, each message either waits for
/// its time or has its place; never both, and never neither unless it was cancelled.
#[tokio::test]
async fn power_loss_at_every_operation_while_messages_come_due() {
    at_every_operation(10, crash_while_releasing).await;
}

/// Returns whether the disk reached this operation.
async fn crash_while_releasing(operation: u64) -> bool {
    let disk = formatted();
    let offline = || [Consumer::new("billing", UNREACHABLE).topic(TOPIC)];
    let mut ids: Vec<MessageId> = Vec::new();
    {
        let store = open_at(&disk, 1_000);
        let outbox = open(&store, offline()).await;
        for (key, at) in [("a", 2_000), ("b", 2_000), ("a", 3_000), ("late", 1_000_000)] {
            ids.push(publish_message(&outbox, &store, scheduled(key, "x", at)).await);
        }
        drop(outbox);
        store.close().await.unwrap();
    }
    let mut is_cancelled = None;
    {
        let store = open_at(&disk, 60_000);
        disk.fail_from(disk.operation_count() + operation);
        let builder = synod::outbox::Outbox::builder(&store);
        let [billing] = offline();
        if let Ok(outbox) = builder.consumer(billing).open().await {
            let cancelled = outbox.cancel(ids[3], "ops", "no need").await;
            is_cancelled = cancelled.is_ok().then_some(());
            let is_done = async || outbox.status().await.is_ok_and(|seen| seen.scheduled_count == 0);
            while !disk.has_failed() && !is_done().await {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        }
        let _ = store.close().await;
    }
    let has_failed = lose_power_if_failed(&disk, operation);
    // By this clock nothing is due, so that what is seen is what the crash left.
    let store = open_at(&disk, 1_000);
    let outbox = open(&store, offline()).await;
    let waiting = outbox.scheduled(None, 10).await.unwrap();
    let placed = outbox.list(None, Position(0), 10).await.unwrap();
    let mut seen: Vec<_> = waiting.iter().map(|entry| entry.id).collect();
    seen.extend(placed.iter().map(|entry| entry.message.id));
    let context = format!("operation {operation}: {waiting:?}, {placed:?}");
    for id in &ids[..3] {
        assert_eq!(seen.iter().filter(|seen| *seen == id).count(), 1, "{context}");
    }
    if is_cancelled.is_some() {
        assert!(!seen.contains(&ids[3]), "{context}");
    }
    assert_eq!(row_count(&store, "synod:outbox_key"), seen.len(), "{context}");
    has_failed
}

/// J7: a settled message is not sent again, even if the relay asks for it late. Another database in the consumer's
/// place would apply it.
#[tokio::test]
async fn j7_settled_messages_are_not_resent() {
    let orders = memory();
    let store = open_parts(&orders).await;
    for number in 1..=3 {
        let mut tx = orders.begin_local().unwrap();
        let message = Message::new(TOPIC, [number], "");
        let id = MessageId([number; 16]);
        store.publish(&mut tx, message, id).await.unwrap();
        tx.commit().await.unwrap();
    }
    let settlement = AckBatch {
        delivered: vec![Position(1), Position(3)],
        ..AckBatch::default()
    };
    let begun = store.relay("billing", RelayOptions::default(), 7).await;
    let (queue, mut writer, _) = begun.unwrap();
    writer.settle(&settlement).await.unwrap();
    let sends = [1, 2, 3].map(|position| SendCommand {
        stream: RelayStream(1),
        position: Position(position),
        send_id: SendId(position),
        attempt: 1,
        written_ahead: None,
        previous: None,
    });
    let frames = queue.frames(sends.to_vec()).await.unwrap();
    let dropped: Vec<_> = frames.dropped.iter().map(|send| send.position.0).collect();
    assert_eq!(dropped, [1, 3]);
    assert_eq!(frames.frames.concat().len(), 1);
}
