//! A relay and inboxes that misbehave: they have lost data, do not answer, end streams at once, or have another
//! database than expected.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use crate::outbox_support::scripted::{InboxScript, ScriptedInbox};
use crate::outbox_support::{
    TOPIC, appending_inbox, consumer, effects, eventually, last_error, memory, open, publish,
    publish_message, run, serve, serve_at, stored, wait_for_error, wait_until_empty,
};
use crate::redb_support::on_disk;
use synod::Position;
use synod::outbox::{Consumer, Message, Outbox};
use synod::stores::redb::{RedbOptions, RedbResource};
use synod_conformance::MemoryDisk;
use synod_proto::v1::EmptyResult;
use synod_proto::v1::delivery_response::Result as WireResult;

const NOTHING: EmptyResult = EmptyResult {};

/// T11: an inbox that does not know an acknowledged message has lost it. The next message of the key becomes a dead
/// letter that says so, and the key goes on when an operator has readmitted the database.
#[tokio::test]
async fn t11_a_gap_is_a_dead_letter_until_the_consumer_is_readmitted() {
    let orders = memory();
    let forgetful = ScriptedInbox::new(InboxScript::Respond(|delivery| match delivery.previous {
        Some(previous) => WireResult::Gap(previous),
        None => WireResult::Applied(NOTHING),
    }));
    let server = forgetful.serve().await;
    let outbox = open(&orders, [consumer("billing", server.url()).max_attempts(2)]).await;
    let mut tx = orders.begin_local().unwrap();
    let mut ids = Vec::new();
    for body in ["1", "2"] {
        let message = Message::new(TOPIC, "a", body);
        ids.push(outbox.publish(&mut tx, message).await.unwrap());
    }
    tx.commit().await.unwrap();
    let _relay = run(outbox.relay());
    eventually("the second one is dead", async || stored(&outbox).await.2 == 1).await;
    let letters = outbox.dead_letters(None, Position(0), 10).await.unwrap();
    assert_eq!((letters[0].message.id, letters[0].failed_count), (ids[1], 2));
    assert!(
        letters[0]
            .reason
            .contains("has not applied message 1 of this key"),
        "{}",
        letters[0].reason
    );
    outbox
        .readmit("billing", "ops", "1 was entered by hand")
        .await
        .unwrap();
    outbox.requeue(ids[1], None, "ops", "readmitted").await.unwrap();
    wait_until_empty(&outbox).await;
    let bodies: Vec<_> = forgetful
        .delivered()
        .into_iter()
        .map(|(_, sent)| sent.body)
        .collect();
    assert_eq!(bodies, ["1", "2", "2", "2"]);
}

/// An outbox that was restored from a backup. Its first message is stuck, so that its watermark stands still. A second
/// message was applied after the backup was made.
async fn restored_outbox(folder: &Path, billing: &RedbResource) -> (RedbResource, Consumer) {
    let [path, backup] = ["orders.redb", "backup.redb"].map(|name| folder.join(name));
    let server = serve(&appending_inbox(billing)).await;
    let stuck = consumer("billing", server.url())
        .topic("no handler")
        .max_attempts(2);
    {
        let orders = RedbResource::open(&path).unwrap();
        let outbox = open(&orders, [stuck.clone()]).await;
        publish_message(&outbox, &orders, Message::new("no handler", "z", "")).await;
        drop(outbox);
        orders.close().await.unwrap();
    }
    std::fs::copy(&path, &backup).unwrap();
    let orders = RedbResource::open(&path).unwrap();
    let outbox = open(&orders, [stuck.clone()]).await;
    let relay = run(outbox.relay());
    publish(&outbox, &orders, "a", "1").await;
    eventually("it is applied", async || effects(billing, "a") == "1").await;
    relay.kill().await;
    // Another process of the consumer: it remembers no sendings.
    let address = server.kill();
    std::mem::forget(serve_at(&appending_inbox(billing), address).await);
    (RedbResource::open(&backup).unwrap(), stuck)
}

/// T11: an outbox that was restored from a backup while its watermark stood still would give positions again that its
/// consumer has applied. It sends nothing, and says why.
#[tokio::test]
async fn t11_outbox_restored_under_the_same_watermark_is_detected() {
    let (folder, billing) = (tempfile::tempdir().unwrap(), memory());
    let (orders, stuck) = restored_outbox(folder.path(), &billing).await;
    let outbox = open(&orders, [stuck]).await;
    let _relay = run(outbox.relay());
    wait_for_error(
        &outbox,
        "`billing` has applied position 2, and the next one to be given here is 2",
    )
    .await;
    publish(&outbox, &orders, "a", "another first").await;
    assert_eq!(effects(&billing, "a"), "1");
}

/// T11: if such an outbox has given positions again before it meets its consumer, each of these messages is rejected,
/// and none is taken for the earlier one.
#[tokio::test]
async fn t11_reused_position_is_dead_lettered() {
    let (folder, billing) = (tempfile::tempdir().unwrap(), memory());
    let (orders, stuck) = restored_outbox(folder.path(), &billing).await;
    let outbox = open(&orders, [stuck]).await;
    let second = publish(&outbox, &orders, "a", "another first").await;
    publish(&outbox, &orders, "b", "2").await;
    let _relay = run(outbox.relay());
    eventually("it is dead", async || stored(&outbox).await.2 == 1).await;
    let letters = outbox.dead_letters(None, Position(0), 10).await.unwrap();
    assert_eq!(letters[0].message.id, second);
    assert!(
        letters[0].reason.contains("position 2 was message")
            && letters[0].reason.contains("the outbox has lost data"),
        "{}",
        letters[0].reason
    );
    eventually("a place that is free", async || effects(&billing, "b") == "2").await;
    assert_eq!(effects(&billing, "a"), "1");
}

/// Publishes more than fits into the stream's window.
async fn fill_stream_window(outbox: &Outbox<RedbResource>, orders: &RedbResource) {
    for key in 0..10 {
        let message = Message::new(TOPIC, [key], vec![key; 300 << 10]);
        publish_message(outbox, orders, message).await;
    }
}

/// A consumer that neither reads nor answers is given up in time, also when its stream takes nothing more.
#[tokio::test]
async fn unresponsive_consumer_times_out() {
    let orders = memory();
    let unresponsive = ScriptedInbox::new(InboxScript::Unresponsive);
    let server = unresponsive.serve().await;
    let timeout = Duration::from_millis(300);
    let outbox = open(
        &orders,
        [consumer("billing", server.url()).response_timeout(timeout)],
    )
    .await;
    fill_stream_window(&outbox, &orders).await;
    let _relay = run(outbox.relay());
    eventually("another stream", async || unresponsive.stream_count() > 1).await;
}

fn on(disk: &MemoryDisk) -> RedbResource {
    on_disk(disk, RedbOptions::default()).unwrap()
}

/// Writes fifty rows, each in a local transaction of its own: beside them the file has room for a few more, and not for fifty.
async fn write_rows(store: &RedbResource) {
    for row in 0..50_u8 {
        let mut tx = store.begin_local().unwrap();
        tx.put("orders", [row], vec![7; 512 << 10]).await.unwrap();
        tx.commit().await.unwrap();
    }
}

/// H12: while messages wait for the transport, they hold no snapshot of the store, so the space of overwritten rows is
/// free again.
#[tokio::test]
async fn h12_no_snapshot_is_held_under_backpressure() {
    let disk = MemoryDisk::default();
    let orders = on(&disk);
    let unresponsive = ScriptedInbox::new(InboxScript::Unresponsive);
    let server = unresponsive.serve().await;
    let outbox = open(&orders, [consumer("billing", server.url())]).await;
    fill_stream_window(&outbox, &orders).await;
    write_rows(&orders).await;
    let before = disk.byte_count();
    let _relay = run(outbox.relay());
    eventually("a stream", async || unresponsive.stream_count() == 1).await;
    for _ in 0..3 {
        write_rows(&orders).await;
    }
    assert_eq!(disk.byte_count(), before);
    let held = orders.snapshot().unwrap();
    write_rows(&orders).await;
    assert!(disk.byte_count() > before, "what is held makes the file grow");
    drop(held);
}

/// B19: a consumer whose streams end after the welcome is not asked again and again without a pause.
#[tokio::test]
async fn b19_streams_that_close_immediately_reconnect_with_backoff() {
    let orders = memory();
    let hasty = ScriptedInbox::new(InboxScript::Close);
    let server = hasty.serve().await;
    let outbox = open(&orders, [consumer("billing", server.url())]).await;
    publish(&outbox, &orders, "a", "1").await;
    let begun = Instant::now();
    let _relay = run(outbox.relay());
    eventually("some streams", async || hasty.stream_count() >= 7).await;
    // Half of 50 + 100 + … + 1600 ms, where 50 ms each would be 300 ms.
    assert!(
        begun.elapsed() > Duration::from_millis(1500),
        "{:?}",
        begun.elapsed()
    );
}

/// T11: two relays that meet two databases under one address, neither known yet: one of them is the consumer's, and the other gets
/// nothing.
#[tokio::test]
#[allow(clippy::await_holding_lock, reason = "it is the disk that waits")]
async fn t11_concurrent_relays_bind_a_consumer_to_one_database() {
    let disk = MemoryDisk::default();
    let orders = on(&disk);
    let both = ScriptedInbox::welcoming_together(InboxScript::Respond(|_| WireResult::Applied(NOTHING)), 2);
    let server = both.serve().await;
    let outbox = open(&orders, [consumer("billing", server.url())]).await;
    // More than one stream takes at once.
    let mut tx = orders.begin_local().unwrap();
    for key in 0..300_u16 {
        let message = Message::new(TOPIC, key.to_be_bytes(), "1");
        outbox.publish(&mut tx, message).await.unwrap();
    }
    tx.commit().await.unwrap();
    let streams = || {
        let delivered = both.delivered().into_iter();
        delivered.map(|(stream, _)| stream).collect::<BTreeSet<_>>()
    };
    let held = disk.hold_syncs();
    let _relays = [run(outbox.relay()), run(outbox.relay())];
    eventually("one of them is taken, and the other refused", async || {
        !streams().is_empty() && both.stream_count() > 2 || streams().len() > 1
    })
    .await;
    drop(held);
    wait_until_empty(&outbox).await;
    assert_eq!(streams().len(), 1, "{:?}", streams());
}

/// T11: a consumer is not accused of having lost what it acknowledged to one relay while its welcome to the other was on its way.
#[tokio::test]
async fn t11_delayed_welcome_is_not_mistaken_for_data_loss() {
    let orders = memory();
    let billing = ScriptedInbox::holding_the_second(InboxScript::Respond(|_| WireResult::Applied(NOTHING)));
    let server = billing.serve().await;
    let outbox = open(&orders, [consumer("billing", server.url())]).await;
    let _relays = [run(outbox.relay()), run(outbox.relay())];
    eventually("both streams", async || billing.stream_count() == 2).await;
    publish(&outbox, &orders, "a", "1").await;
    wait_until_empty(&outbox).await;
    billing.welcome().await;
    // Each sends in its turn.
    eventually("the second stream delivers", async || {
        publish(&outbox, &orders, "a", "2").await;
        billing.delivered().iter().any(|(stream, _)| *stream == 1)
    })
    .await;
    assert_eq!(billing.stream_count(), 2);
}

/// T11: answers of a consumer's earlier database do not count for the readmitted one.
#[tokio::test]
#[allow(clippy::await_holding_lock, reason = "it is the disk that waits")]
async fn t11_pending_acks_do_not_count_for_a_readmitted_database() {
    let disk = MemoryDisk::default();
    let orders = on(&disk);
    // This inbox says in each welcome that its database is empty.
    let empty = ScriptedInbox::new(InboxScript::Respond(|_| WireResult::Applied(NOTHING)));
    let server = empty.serve().await;
    let outbox = open(&orders, [consumer("billing", server.url())]).await;
    for body in ["1", "2", "3"] {
        publish(&outbox, &orders, "a", body).await;
    }
    let held = disk.hold_syncs();
    let _relay = run(outbox.relay());
    // The third goes out when the second is answered, and what is written meanwhile began before the first was.
    eventually("two are answered", async || empty.delivered().len() == 3).await;
    let readmitting = outbox.readmit("billing", "ops", "replaced");
    tokio::pin!(readmitting);
    for _ in 0..100 {
        assert!(futures::poll!(readmitting.as_mut()).is_pending());
        tokio::task::yield_now().await;
    }
    drop(held);
    readmitting.await.unwrap();
    publish(&outbox, &orders, "a", "4").await;
    wait_until_empty(&outbox).await;
}

/// T11: a database that was asked for its id before the consumer was readmitted, and answers afterwards, is not the
/// readmitted one.
#[tokio::test]
async fn t11_handshake_begun_before_readmission_is_discarded() {
    let orders = memory();
    // Each stream waits for this test before it is welcomed.
    let late = ScriptedInbox::welcoming_together(InboxScript::Respond(|_| WireResult::Applied(NOTHING)), 2);
    let server = late.serve().await;
    let outbox = open(&orders, [consumer("billing", server.url())]).await;
    publish(&outbox, &orders, "a", "1").await;
    let _relay = run(outbox.relay());
    eventually("the old one is asked", async || late.stream_count() == 1).await;
    outbox.readmit("billing", "ops", "replaced").await.unwrap();
    late.welcome().await;
    eventually("it asks again", async || {
        late.stream_count() == 2 || !late.delivered().is_empty()
    })
    .await;
    assert!(late.delivered().is_empty());
    late.welcome().await;
    wait_until_empty(&outbox).await;
    let streams: Vec<_> = late.delivered().into_iter().map(|(stream, _)| stream).collect();
    assert_eq!(streams, [1]);
}

#[tokio::test]
async fn status_reports_a_missing_relay() {
    let (orders, billing) = (memory(), memory());
    let server = serve(&appending_inbox(&billing)).await;
    let outbox = open(&orders, [consumer("billing", server.url())]).await;
    assert_eq!(last_error(&outbox).await, "no relay is connected");
    let relay = run(outbox.relay());
    eventually("it is connected", async || last_error(&outbox).await.is_empty()).await;
    relay.kill().await;
    eventually("it says so", async || {
        last_error(&outbox).await == "no relay is connected"
    })
    .await;
}

/// J7: an operator's call is dropped after its action was written. The relay follows the action all the same.
#[tokio::test]
#[allow(clippy::await_holding_lock, reason = "it is the disk that waits")]
async fn j7_admin_action_applies_after_its_caller_disconnects() {
    let disk = MemoryDisk::default();
    let orders = on(&disk);
    let failing = ScriptedInbox::new(InboxScript::Respond(|delivery| match &delivery.body[..] {
        b"poison" if delivery.attempt == 1 => WireResult::Failed("once".to_owned()),
        _ => WireResult::Applied(NOTHING),
    }));
    let server = failing.serve().await;
    let outbox = open(&orders, [consumer("billing", server.url()).max_attempts(1)]).await;
    let _relay = run(outbox.relay());
    let id = publish(&outbox, &orders, "a", "poison").await;
    publish(&outbox, &orders, "a", "behind").await;
    eventually("it is dead", async || stored(&outbox).await.2 == 1).await;
    while stored(&outbox).await.2 == 1 {
        let discarding = outbox.discard(id, None, "ops", "not wanted");
        tokio::pin!(discarding);
        let (held, before) = (disk.hold_syncs(), disk.operation_count());
        // The call is dropped while its action is written. If an earlier write still waits for the sync, the call is
        // dropped before that, and the loop repeats it.
        for _ in 0..100 {
            if disk.operation_count() > before || futures::poll!(discarding.as_mut()).is_ready() {
                break;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        drop(held);
    }
    wait_until_empty(&outbox).await;
    let behind = failing.delivered().pop().unwrap().1;
    assert_eq!(behind.body, "behind");
}

/// H17: an outbox that was restored from a backup, so that its send ids start over, reports why nothing is
/// delivered.
#[tokio::test]
async fn h17_stale_send_is_reported() {
    let orders = memory();
    let ahead = ScriptedInbox::new(InboxScript::Respond(|_| WireResult::Stale(NOTHING)));
    let server = ahead.serve().await;
    let outbox = open(&orders, [consumer("billing", server.url()).max_attempts(1)]).await;
    let _relay = run(outbox.relay());
    publish(&outbox, &orders, "a", "1").await;
    eventually("it says why", async || {
        let listed = outbox.list(None, Position(0), 1).await.unwrap();
        let (_, attempts) = &listed[0].states[0];
        attempts.failed_count == 0 && attempts.reason.contains("a later sending")
    })
    .await;
}
