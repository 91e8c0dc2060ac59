//! The disk of a sender or a receiver fails at each of its operations in turn.

use synod::inbox::store::{InboxStore, Retention};
use synod::outbox::OutboxStore;
use synod::outbox::{Admin, Consumer, Message, MessageFilter, SendErrorKind, Sink};
use synod::resource::{CoordinatorLink, FinishResult, ResourceManager};
use synod::stores::redb::RedbDatabase;
use synod::{BoxError, UnixMillis};
use synod_conformance::{MemoryDisk, PowerLoss};
use synod_rigs::eventually;
use tokio::time::sleep;

use super::support::{
    Counts, OTHER_TOPIC, Receiver, RecordingSink, SECOND, Sender, consumer, delivery, list, message, now,
    options, requeue, wait_for_counts,
};
use crate::redb_support::{
    CLUSTER_ID, at_every_operation, bound, branch, context, formatted, lose_power_if_failed, on_disk,
    row_count,
};
use crate::support::log_capture::LogCapture;

fn open(disk: &MemoryDisk) -> RedbDatabase {
    let store = on_disk(disk, options()).unwrap();
    store.set_coordinator_link(CoordinatorLink::always_complete());
    store
}

fn fail_after(disk: &MemoryDisk, operation: u64) {
    disk.fail_from(disk.operation_count() + operation);
}

async fn wait_for_counts_or_failure(admin: &Admin, counts: Counts, disk: &MemoryDisk) {
    let is_over = async || disk.has_failed() || Counts::of(admin).await == Some(counts);
    eventually("the end of the script", is_over).await;
}

/// Writes three rows, each with a message: in a local transaction, in a branch, and with a delay. Counts those that are
/// confirmed to be durable.
async fn publish_three(orders: &Sender, confirmed_count: &mut usize) -> Result<(), BoxError> {
    let Sender { store, outbox, .. } = orders;
    let mut tx = store.begin_local()?;
    tx.put("orders", "1", "").await?;
    outbox.publish(&mut tx, message("a", 1)).await?;
    tx.commit().await?;
    *confirmed_count = 1;
    let context = context(branch(1));
    let mut tx = store.begin(&context).await?;
    tx.put("orders", "2", "").await?;
    outbox.publish(&mut tx, message("a", 2)).await?;
    store.prepare(&context, tx).await?;
    *confirmed_count = 2;
    store.commit(&context.branch).await?;
    let mut tx = store.begin_local()?;
    tx.put("orders", "3", "").await?;
    outbox
        .publish(&mut tx, message("a", 3).delay(SECOND / 100))
        .await?;
    tx.commit().await?;
    *confirmed_count = 3;
    Ok(())
}

/// Commits the in-doubt branch, and returns the bodies of the messages that the store must hold.
async fn recover_published(store: &RedbDatabase, confirmed_count: usize) -> String {
    for in_doubt in store.in_doubt().await.unwrap() {
        let committed = store.commit(&in_doubt.context.branch).await;
        assert_eq!(committed.unwrap(), FinishResult::Applied);
    }
    let rows = store.snapshot().unwrap().scan("orders", "").unwrap();
    assert!(rows.len() >= confirmed_count, "{rows:?}");
    Vec::from_iter(rows.iter().map(|(key, _)| String::from_utf8_lossy(key))).join(" ")
}

/// H11, F2, F4, B12: exactly the rows that survive have a message, in order, and every confirmed one survives.
#[tokio::test(start_paused = true)]
async fn power_loss_at_every_operation_while_publishing() {
    at_every_operation(40, async |operation| {
        let mut has_failed = false;
        for power_loss in [PowerLoss::Lost, PowerLoss::Kept, PowerLoss::Torn(operation)] {
            let (disk, sink) = (formatted(), RecordingSink::accepting());
            let consumers = [consumer("billing", sink.clone())];
            let store = open(&disk);
            fail_after(&disk, operation);
            let mut confirmed_count = 0;
            if store.identity(Some(CLUSTER_ID)).await.is_ok()
                && let Ok(orders) = Sender::try_open(&store, &consumers).await
            {
                let _ = publish_three(&orders, &mut confirmed_count).await;
            }
            has_failed = disk.has_failed();
            disk.lose_power(power_loss);
            let orders = Sender::open(&open(&disk), &consumers).await;
            let expected = recover_published(&orders.store, confirmed_count).await;
            let _relay = orders.relay();
            orders.wait_until_empty().await;
            assert_eq!(
                sink.delivered("a"),
                expected,
                "operation {operation}, {power_loss:?}"
            );
        }
        has_failed
    })
    .await;
}

/// F4, H6: the last sync of a commit may fail although the commit is in the file. The relay keeps running.
#[tokio::test(start_paused = true)] // Covers F4.
async fn messages_of_a_failed_commit_are_delivered_after_reopen() {
    at_every_operation(40, async |operation| {
        let (disk, billing) = (formatted(), Receiver::start().await);
        let orders = Sender::open(&bound(open(&disk)).await, &[billing.consumer()]).await;
        let _relay = orders.relay();
        fail_after(&disk, operation);
        let mut confirmed_count = 0;
        let _ = publish_three(&orders, &mut confirmed_count).await;
        wait_for_counts_or_failure(&orders.admin, Counts::default(), &disk).await;
        let has_failed = disk.has_failed();
        disk.repair();
        orders.store.reopen().await.unwrap();
        let expected = recover_published(&orders.store, confirmed_count).await;
        orders.wait_until_empty().await;
        assert_eq!(billing.effects("a"), expected, "operation {operation}");
        has_failed
    })
    .await;
}

/// H6.
#[tokio::test(start_paused = true)] // Covers H6.
async fn failing_store_is_logged_once_and_retried() {
    let (disk, billing) = (formatted(), Receiver::start().await);
    let orders = Sender::open(&open(&disk), &[billing.consumer()]).await;
    orders.publish("a", "1").await;
    let (logs, _guard) = LogCapture::start();
    fail_after(&disk, 1);
    let _relay = orders.relay();
    sleep(10 * SECOND).await;
    let lines = ["cannot relay", "cannot poll", "cannot acquire"].map(|text| logs.lines_with(text).len());
    assert_eq!(lines, [1; 3]);
    disk.repair();
    orders.store.reopen().await.unwrap();
    billing.wait_for("a", "1").await;
}

/// H7, H8, H9, F2, F5: one key is delivered, and another is blocked by a dead letter.
#[tokio::test(start_paused = true)]
async fn sender_power_loss_at_every_operation_while_delivering() {
    at_every_operation(10, async |operation| crash_while_delivering(0, operation).await).await;
}

#[tokio::test(start_paused = true)]
async fn receiver_power_loss_at_every_operation_while_delivering() {
    at_every_operation(10, async |operation| crash_while_delivering(1, operation).await).await;
}

async fn crash_while_delivering(failing_disk: usize, operation: u64) -> bool {
    let disks = [formatted(), formatted()];
    let start = async || {
        let billing = Receiver::open(&open(&disks[1]), |builder| builder).await;
        let orders = Sender::open(&open(&disks[0]), &[billing.consumer().max_attempts(1)]).await;
        (orders, billing)
    };
    let (disk, blocked) = (&disks[failing_disk], Counts::dead(1).and_pending(2));
    let (orders, billing) = start().await;
    let messages = [
        ("a", "1"),
        ("a", "poison"),
        ("b", "2"),
        ("a", "3"),
        ("b", "4"),
        ("a", "5"),
    ];
    orders
        .publish_all(messages.map(|(key, body)| message(key, body)).into())
        .await;
    fail_after(disk, operation);
    let relay = orders.relay();
    wait_for_counts_or_failure(&orders.admin, blocked, disk).await;
    relay.kill().await;
    let has_failed = lose_power_if_failed(disk, operation);
    for store in [orders.store, billing.store] {
        let _ = store.close().await;
    }

    let (orders, billing) = start().await;
    let _relay = orders.relay();
    wait_for_counts(&orders.admin, blocked).await;
    assert_eq!(
        [billing.effects("a"), billing.effects("b")],
        ["1", "2 4"],
        "operation {operation}"
    );
    billing.repair();
    requeue(&orders.admin, false).await;
    orders.wait_until_empty().await;
    assert_eq!(billing.effects("a"), "1 poison 3 5", "operation {operation}");
    has_failed
}

/// F2, H14: a message is released or still scheduled, but never both or neither, unless it was cancelled.
#[tokio::test(start_paused = true)]
async fn power_loss_at_every_operation_while_messages_come_due() {
    at_every_operation(10, async |operation| {
        let (disk, sink) = (formatted(), RecordingSink::accepting());
        let orders = Sender::open(&open(&disk), &[consumer("billing", sink)]).await;
        let times = [("a", 1), ("b", 1), ("a", 2), ("late", now().0 + 1_000_000)];
        let messages = times.map(|(key, at)| message(key, "x").deliver_at(UnixMillis(at)));
        let ids = orders.publish_all(messages.into()).await;
        let (tables, queue) = (orders.store.outbox_tables(), orders.status().await.queue);
        fail_after(&disk, operation);
        let is_cancelled = orders.admin.cancel(&ids[3], "ops", "obsolete").await.is_ok();
        let _ = tables.poll(&[(queue, Default::default())]).await;
        let has_failed = lose_power_if_failed(&disk, operation);
        let _ = orders.store.close().await;

        let store = open(&disk);
        let mut stored = Vec::from_iter(list(&Admin::outbox(&store)).await.into_iter().map(|row| row.id));
        let index_count = row_count(&store, "synod:outbox_key") + row_count(&store, "synod:outbox_due");
        assert_eq!(index_count, stored.len(), "operation {operation}");
        stored.retain(|id| is_cancelled || *id != ids[3]);
        assert_eq!(stored, ids[..3], "operation {operation}");
        has_failed
    })
    .await;
}

/// F2, H11: only the unsubscribed queues lose messages, and repeating the commands completes them.
#[tokio::test(start_paused = true)]
async fn power_loss_at_every_operation_while_consumers_are_unsubscribed() {
    let unsubscribe = async |admin: &Admin| {
        let topic = admin
            .unsubscribe("first", Some(OTHER_TOPIC), "ops", "moved")
            .await;
        let consumer = admin.unsubscribe("second", None, "ops", "retired").await;
        topic.is_ok() && consumer.is_ok()
    };
    at_every_operation(20, async |operation| {
        let (disk, sink) = (formatted(), RecordingSink::accepting);
        let consumers = [
            consumer("first", sink()).topic(OTHER_TOPIC),
            Consumer::new("second", sink()).topic(OTHER_TOPIC),
        ];
        let orders = Sender::open(&open(&disk), &consumers).await;
        let other = || Message::new(OTHER_TOPIC, "x").key("a");
        orders
            .publish_all(vec![message("a", "kept"), other(), other()])
            .await;
        let kept = list(&orders.admin).await.remove(0);
        fail_after(&disk, operation);
        let is_confirmed = unsubscribe(&orders.admin).await;
        let has_failed = lose_power_if_failed(&disk, operation);
        let _ = orders.store.close().await;

        let store = open(&disk);
        let admin = Admin::outbox(&store);
        if !is_confirmed {
            unsubscribe(&admin).await;
        }
        assert_eq!(list(&admin).await, [kept], "operation {operation}");
        assert_eq!(
            (
                admin.status().await.unwrap().len(),
                row_count(&store, "synod:outbox_key")
            ),
            (1, 1)
        );
        has_failed
    })
    .await;
}

/// F4, J7: an operator's change is written although the call fails, so it cannot be repeated.
#[tokio::test(start_paused = true)] // Covers F4.
async fn persisted_admin_action_unblocks_its_key_despite_an_error() {
    for (is_requeued, expected) in [(true, "poison 2"), (false, "2")] {
        at_every_operation(4, async |operation| {
            let (disk, billing) = (formatted(), Receiver::start().await);
            let orders = Sender::open(&open(&disk), &[billing.consumer().max_attempts(1)]).await;
            let _relay = orders.relay();
            let ids = orders
                .publish_all(vec![message("a", "poison"), message("a", 2)])
                .await;
            wait_for_counts(&orders.admin, Counts::dead(1).and_pending(1)).await;
            billing.repair();
            let operate = async || match is_requeued {
                true => {
                    orders
                        .admin
                        .requeue(&MessageFilter::default(), false, "ops", "repaired")
                        .await
                }
                false => orders.admin.discard(&ids[0], None, "ops", "obsolete").await,
            };
            fail_after(&disk, operation);
            let is_confirmed = operate().await.is_ok();
            let has_failed = disk.has_failed();
            disk.repair();
            orders.store.reopen().await.unwrap();
            if orders.status().await.dead_count == 1 {
                assert!(!is_confirmed, "operation {operation}");
                operate().await.unwrap();
            }
            billing.wait_for("a", expected).await;
            has_failed
        })
        .await;
    }
}

/// H7, F2: the broker redelivers the batches that were not acknowledged.
#[tokio::test(start_paused = true)]
async fn power_loss_at_every_operation_while_messages_are_parked() {
    at_every_operation(20, async |operation| {
        let disk = formatted();
        let start = async || {
            let billing = Receiver::open(&open(&disk), |builder| builder.max_attempts(1)).await;
            (billing.inbox.intake().await.unwrap(), billing)
        };
        let mut unacknowledged = vec![
            vec![delivery("a", "1"), delivery("a", "poison"), delivery("a", "3")],
            vec![delivery("a", "4"), delivery("b", "1")],
        ];
        let (intake, billing) = start().await;
        fail_after(&disk, operation);
        while let Some(batch) = unacknowledged.first()
            && tokio::time::timeout(SECOND / 10, intake.accept(batch.clone()))
                .await
                .is_ok()
        {
            unacknowledged.remove(0);
        }
        drop(intake);
        let has_failed = lose_power_if_failed(&disk, operation);
        let _ = billing.store.close().await;

        let (intake, billing) = start().await;
        for batch in unacknowledged {
            intake.accept(batch).await;
        }
        let admin = Admin::inbox(&billing.store);
        // If the first batch was parked before the power failed, its redelivery also parks a duplicate of `1`.
        let is_duplicated = list(&admin).await.iter().any(|message| message.id == "a/1");
        wait_for_counts(&admin, Counts::dead(1).and_pending(2 + u64::from(is_duplicated))).await;
        billing.repair();
        requeue(&admin, false).await;
        wait_for_counts(&admin, Counts::default()).await;
        assert_eq!(
            [billing.effects("a"), billing.effects("b")],
            ["1 poison 3 4", "1"],
            "operation {operation}"
        );
        has_failed
    })
    .await;
}

/// H8, T13: a deduplication row never disappears without its horizon.
#[tokio::test(start_paused = true)] // Covers T13.
async fn power_loss_at_every_operation_while_pruning() {
    at_every_operation(4, async |operation| {
        let disk = formatted();
        let old = vec![delivery("a", "1").with_time(Some(UnixMillis(1)))];
        let billing = Receiver::open(&open(&disk), |builder| builder).await;
        billing.inbox.send(old.clone()).await.unwrap();
        tokio::time::sleep(2 * SECOND).await;
        fail_after(&disk, operation);
        let retention = Retention {
            timed: SECOND,
            untimed: None,
        };
        let _ = billing.store.prune("billing", retention).await;
        let has_failed = lose_power_if_failed(&disk, operation);
        let _ = billing.store.close().await;

        let billing = Receiver::open(&open(&disk), |builder| builder).await;
        let is_pruned = row_count(&billing.store, "synod:inbox") == 0;
        let error = billing.inbox.send(old).await.err().map(|error| error.kind);
        assert_eq!(
            error,
            is_pruned.then_some(SendErrorKind::Permanent),
            "operation {operation}"
        );
        assert_eq!(billing.effects("a"), "1");
        has_failed
    })
    .await;
}
