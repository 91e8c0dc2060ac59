//! An outbox that is opened again: by the same process, after its store has failed at any single operation of its disk,
//! and by the next process, after a message has killed the previous one.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use crate::outbox_support;
use crate::outbox_support::log_capture::LogCapture;
use crate::outbox_support::{
    TOPIC, appending_inbox, effects, eventually, memory, open_parts, poisonable_inbox, start_pipeline,
};
use crate::redb_support::{
    CLUSTER_ID, NOW, at_every_operation, branch, context, formatted, on_disk, options, with_manual_clock,
};
use synod::outbox::store::QueueFilter;
use synod::outbox::{Message, Outbox};
use synod::resource::ResourceManager;
use synod::stores::redb::RedbResource;
use synod::{BoxError, MessageId, Position, UnixMillis};
use synod_conformance::{MemoryDisk, PowerLoss};
use synod_participant_core::Timestamp;
use synod_participant_core::relay::{MAX_UNACKED_ATTEMPTS, RelayOptions, RelayStream};
use synod_proto::message::DeliveryResult;

fn open_store(disk: &MemoryDisk, clock: &Arc<AtomicU64>) -> RedbResource {
    let options = options().lock_timeout(Duration::from_millis(50));
    on_disk(disk, with_manual_clock(options, clock)).unwrap()
}

async fn reopen(disk: &MemoryDisk, store: &RedbResource) {
    disk.repair();
    store.reopen().await.unwrap();
}

/// Three rows, each with a message: of a local transaction, of a branch, and one that waits for its time.
async fn publish(outbox: &Outbox<RedbResource>, store: &RedbResource) -> Result<(), BoxError> {
    let message = |body: &'static str| Message::new(TOPIC, body, body);
    let mut tx = store.begin_local()?;
    tx.put("orders", "1", "").await?;
    outbox.publish(&mut tx, message("1")).await?;
    tx.commit().await?;
    let second = context(branch(1));
    let mut tx = store.begin(&second).await?;
    tx.put("orders", "2", "").await?;
    outbox.publish(&mut tx, message("2")).await?;
    store.prepare(&second, tx).await?;
    store.commit(&second.branch, 0).await?;
    let mut tx = store.begin_local()?;
    tx.put("orders", "3", "").await?;
    let later = message("3").deliver_at(UnixMillis(NOW.0 + 1));
    outbox.publish(&mut tx, later).await?;
    tx.commit().await?;
    Ok(())
}

/// F4, H6: the last sync of a commit may fail although the commit is in the file. A repeated commit of the branch then
/// finds the marker, and does not tell the outbox of the message.
#[tokio::test]
async fn f4_messages_of_a_failed_commit_are_delivered_after_reopen() {
    at_every_operation(40, fail_while_publishing).await;
}

/// H6: a store that fails is asked again only after a pause, although a message waits for its position.
#[tokio::test]
async fn h6_failing_store_is_retried_with_backoff() {
    let (disk, clock) = (formatted(), Arc::new(AtomicU64::new(NOW.0)));
    let (orders, billing) = (open_store(&disk, &clock), memory());
    let (_server, outbox, _relay) = start_pipeline(&orders, &appending_inbox(&billing), 20).await;
    let [now, later] = ["1", "2"].map(|body| Message::new(TOPIC, "a", body));
    for message in [later.deliver_at(UnixMillis(NOW.0 + 1)), now] {
        let mut tx = orders.begin_local().unwrap();
        outbox.publish(&mut tx, message).await.unwrap();
        tx.commit().await.unwrap();
    }
    // Both are to get their positions now, and nothing has run since.
    let (logs, _guard) = LogCapture::start();
    clock.store(NOW.0 + 10, Ordering::SeqCst);
    disk.fail_from(disk.operation_count() + 1);
    tokio::time::sleep(Duration::from_millis(500)).await;
    let count = logs.lines_with("cannot be given their positions").len();
    assert!((1..=4).contains(&count), "{count} attempts in half a second");
}

/// Returns whether the disk reached this operation.
async fn fail_while_publishing(operation: u64) -> bool {
    let (disk, clock) = (formatted(), Arc::new(AtomicU64::new(NOW.0)));
    let (orders, billing) = (open_store(&disk, &clock), memory());
    orders.identity(Some(CLUSTER_ID)).await.unwrap();
    let (_server, outbox, _relay) = start_pipeline(&orders, &appending_inbox(&billing), 20).await;
    disk.fail_from(disk.operation_count() + operation);
    let _ = publish(&outbox, &orders).await;
    clock.store(NOW.0 + 10, Ordering::SeqCst);
    let is_done = async || {
        let status = outbox.status().await;
        status.is_ok_and(|status| (status.stored_count, status.scheduled_count) == (0, 0))
    };
    while !disk.has_failed() && !is_done().await {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let has_failed = disk.has_failed();
    reopen(&disk, &orders).await;
    for in_doubt in orders.in_doubt().await.unwrap() {
        orders.commit(&in_doubt.context.branch, 0).await.unwrap();
    }
    eventually(&format!("all is delivered: operation {operation}"), is_done).await;
    for (key, _) in orders.snapshot().unwrap().scan("orders", "").unwrap() {
        let key = std::str::from_utf8(&key).unwrap();
        assert_eq!(effects(&billing, key), key, "operation {operation}");
    }
    has_failed
}

/// F4, J7: an operator's action was written, but the operator was told that it failed. It cannot be repeated, since
/// there is no dead letter any more. The key goes on all the same.
#[tokio::test]
async fn f4_persisted_admin_action_unblocks_its_key_despite_an_error() {
    for is_requeued in [true, false] {
        at_every_operation(4, async |operation| {
            fail_during_admin_action(is_requeued, operation).await
        })
        .await;
    }
}

async fn operate(outbox: &Outbox<RedbResource>, id: MessageId, is_requeued: bool) -> bool {
    let operated = match is_requeued {
        true => outbox.requeue(id, None, "ops", "repaired").await,
        false => outbox.discard(id, None, "ops", "no need").await,
    };
    operated.is_ok()
}

async fn fail_during_admin_action(is_requeued: bool, operation: u64) -> bool {
    let (disk, clock) = (formatted(), Arc::new(AtomicU64::new(NOW.0)));
    let (orders, billing) = (open_store(&disk, &clock), memory());
    let is_repaired = Arc::new(AtomicBool::new(false));
    let inbox = poisonable_inbox(&billing, &is_repaired, |delivery| delivery.body == "1");
    let (_server, outbox, _relay) = start_pipeline(&orders, &inbox, 1).await;
    let id = outbox_support::publish(&outbox, &orders, "a", "1").await;
    outbox_support::publish(&outbox, &orders, "a", "2").await;
    let dead_count = async || outbox.status().await.unwrap().consumers[0].dead_count;
    eventually("it is dead", async || dead_count().await == 1).await;
    is_repaired.store(true, Ordering::SeqCst);
    disk.fail_from(disk.operation_count() + operation);
    let succeeded = operate(&outbox, id, is_requeued).await;
    let has_failed = disk.has_failed();
    reopen(&disk, &orders).await;
    if dead_count().await == 1 {
        assert!(!succeeded, "operation {operation}: it was said to be done");
        assert!(operate(&outbox, id, is_requeued).await, "operation {operation}");
    }
    let expected = if is_requeued { "1 2" } else { "2" };
    let what = format!("the key goes on: {is_requeued}, operation {operation}");
    eventually(&what, async || effects(&billing, "a") == expected).await;
    has_failed
}

/// H9: if a service consumes its own messages, a message may kill the process that sends it, and no answer comes. It
/// becomes a dead letter all the same, also if each run of the process begins with the answer *busy*, which is no
/// attempt.
#[tokio::test]
async fn h9_message_that_crashes_its_sender_is_dead_lettered() {
    let (disk, clock) = (formatted(), Arc::new(AtomicU64::new(NOW.0)));
    let store = open_store(&disk, &clock);
    let outbox = open_parts(&store).await;
    let mut tx = store.begin_local().unwrap();
    let deadly = Message::new(TOPIC, "a", "deadly");
    let published = outbox.publish(&mut tx, deadly, MessageId([1; 16])).await;
    published.unwrap();
    tx.commit().await.unwrap();
    disk.lose_power(PowerLoss::Lost);
    for run_index in 1..=MAX_UNACKED_ATTEMPTS {
        assert_eq!(run_until_crash(&disk, &clock).await, [], "life {run_index}");
    }
    assert_eq!(run_until_crash(&disk, &clock).await, [Position(1)]);
}

/// One run of the process: the message is rejected, is sent again, and ends the process. Returns the dead letters.
async fn run_until_crash(disk: &MemoryDisk, clock: &Arc<AtomicU64>) -> Vec<Position> {
    let store = open_store(disk, clock);
    let outbox = open_parts(&store).await;
    let begun = outbox.relay("billing", RelayOptions::default(), 7).await;
    let (queue, mut writer, mut relay) = begun.unwrap();
    while let Some(read) = relay.poll_read() {
        relay.on_rows(&queue.find(&read).await.unwrap());
    }
    let (mut now, stream) = (Timestamp(0), RelayStream(1));
    relay.on_stream_opened(now, stream);
    for result in [Some(DeliveryResult::busy("the row is locked")), None] {
        while let Some(settlement) = relay.poll_acks() {
            let written = writer.settle(&settlement).await;
            relay.on_acks_written(now, &settlement, written.unwrap());
        }
        now = now.plus_duration(Duration::from_secs(3600));
        relay.on_timeout(now);
        let Some(send) = relay.poll_send(now) else {
            break;
        };
        let sent = queue.frames(vec![send.clone()]).await;
        assert_eq!(sent.unwrap().frames.concat().len(), 1);
        if let Some(result) = result {
            let handled = relay.on_response(now, stream, send.position, send.send_id, result);
            handled.expect("in flight");
        }
    }
    let find = QueueFilter {
        is_dead: true,
        max_count: 10,
        ..QueueFilter::default()
    };
    let dead = outbox.tables().find("billing", &find).await.unwrap();
    disk.lose_power(PowerLoss::Lost);
    dead.rows.iter().map(|letter| letter.position).collect()
}
