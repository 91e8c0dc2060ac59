//! Pruning of deduplication rows, and messages that arrive after it.

use std::time::Duration;

use synod::UnixMillis;
use synod::inbox::store::{InboxStore, Retention};
use synod::inbox::{Delivery, InboxBuilder};
use synod::outbox::{SendErrorKind, Sink};
use synod::stores::redb::RedbDatabase;
use synod_snapshots::{assert_snapshot, without_numbers};
use tokio::time::sleep;

use super::support::{
    Counts, Receiver, SECOND, Sender, delivery, list, memory, now, options, requeue, wait_for_counts,
};
use crate::redb_support::row_count;

const RETENTION: Duration = Duration::from_secs(4);

fn short_retention(builder: InboxBuilder<RedbDatabase>) -> InboxBuilder<RedbDatabase> {
    builder.retention(RETENTION)
}

fn timed(body: &str, time: UnixMillis) -> Delivery {
    delivery("a", body).with_time(Some(time))
}

async fn wait_for_pruning(billing: &Receiver) {
    sleep(2 * RETENTION).await;
    assert_eq!(
        ["synod:inbox", "synod:inbox_time"].map(|table| row_count(&billing.store, table)),
        [0, 0]
    );
}

async fn assert_before_horizon(orders: &Sender) {
    wait_for_counts(&orders.admin, Counts::dead(1)).await;
    assert_snapshot!(without_numbers(list(&orders.admin).await.remove(0).reason));
}

/// T13.
#[tokio::test(start_paused = true)] // Covers T13.
async fn dead_letter_requeued_after_the_horizon_is_applied_only_by_force() {
    let billing = Receiver::open(&memory(), short_retention).await;
    let (orders, _relay) = Sender::start(billing.consumer().max_attempts(1)).await;
    orders.publish("a", "poison").await;
    orders.publish("b", "1").await;
    wait_for_pruning(&billing).await;
    billing.repair();
    assert_eq!(requeue(&orders.admin, false).await, 1);
    assert_before_horizon(&orders).await;
    assert_eq!(billing.effects("a"), "");

    assert_eq!(requeue(&orders.admin, true).await, 1);
    orders.wait_until_empty().await;
    assert_eq!(billing.effects("a"), "poison");
    let record = orders.admin.audit_log(None, 1).await.unwrap().remove(0);
    assert_snapshot!(record.text);
}

/// T13: a row is kept for the whole retention, although its message is older than that. So a replay of old events does not
/// raise the horizon above those that are still to come.
#[tokio::test(start_paused = true)] // Covers T13.
async fn old_events_are_retained_from_the_time_of_their_application() {
    let billing = Receiver::open(&memory(), short_retention).await;
    let (newer, older) = (timed("1", UnixMillis(2)), timed("2", UnixMillis(1)));
    billing.inbox.send(vec![newer.clone()]).await.unwrap();
    sleep(RETENTION - SECOND).await;
    billing.inbox.send(vec![newer, older]).await.unwrap();
    wait_for_pruning(&billing).await;
    billing.inbox.send(vec![timed("3", UnixMillis(3))]).await.unwrap();
    assert_eq!(billing.effects("a"), "1 2 3");
}

/// T11, T13: the copy holds a message that was delivered since, and reuses the sequence number of another.
#[tokio::test(start_paused = true)] // Covers T13.
async fn restored_sender_resumes_and_repeats_no_effect() {
    let directory = tempfile::tempdir().unwrap();
    let billing = Receiver::open(&memory(), short_retention).await;
    let [original, backup] = ["original", "backup"].map(|name| directory.path().join(name));
    let orders = Sender::open(&options().open(&original).unwrap(), &[billing.consumer()]).await;
    orders.publish("a", "old").await;
    orders.store.close().await.unwrap();
    std::fs::rename(&original, &backup).unwrap();
    let restore_and_publish = async |body: &str| {
        let path = directory.path().join(body);
        std::fs::copy(&backup, &path).unwrap();
        let orders = Sender::open(&options().open(path).unwrap(), &[billing.consumer()]).await;
        orders.publish("b", body).await;
        (orders.relay(), orders)
    };
    for body in ["1", "2"] {
        let (_relay, orders) = restore_and_publish(body).await;
        orders.wait_until_empty().await;
    }
    wait_for_pruning(&billing).await;
    let (_relay, orders) = restore_and_publish("3").await;
    assert_before_horizon(&orders).await;
    assert_eq!([billing.effects("a"), billing.effects("b")], ["old", "1 2 3"]);
}

/// T13: the horizon rises only past the rows that were pruned, so a late message that is newer than those is applied.
#[tokio::test(start_paused = true)] // Covers T13.
async fn horizon_is_just_after_the_newest_pruned_row() {
    let billing = Receiver::open(&memory(), short_retention).await;
    let time = now();
    billing.inbox.send(vec![timed("1", time)]).await.unwrap();
    wait_for_pruning(&billing).await;
    let run = vec![timed("2", time.plus(1)), timed("1", time), timed("3", now())];
    let error = billing.inbox.send(run).await.unwrap_err();
    assert_eq!((error.kind, error.delivered_count), (SendErrorKind::Permanent, 1));
    assert_eq!(billing.effects("a"), "1 2");
}

/// T13: the row is pruned after a duplicate has begun to wait for its lock.
#[tokio::test(start_paused = true)] // Covers T13.
async fn delivery_that_waited_for_a_pruned_row_sees_the_horizon() {
    let billing = Receiver::start().await;
    let (store, old) = (&billing.store, timed("1", UnixMillis(1)));
    billing.inbox.send(vec![old.clone()]).await.unwrap();
    let (holder, _) = store.begin_deliveries("billing", &[&old], SECOND).await.unwrap();
    let pruning = async {
        sleep(SECOND).await;
        let retention = Retention {
            timed: SECOND / 2,
            untimed: None,
        };
        assert_eq!(store.prune("mail", retention).await.unwrap(), 0);
        assert_eq!(store.prune("billing", retention).await.unwrap(), 1);
        drop(holder);
    };
    let (sent, ()) = tokio::join!(billing.inbox.send(vec![old.clone()]), pruning);
    assert_eq!(
        (sent.unwrap_err().kind, &*billing.effects("a")),
        (SendErrorKind::Permanent, "1")
    );
}

/// T13: they never raise the horizon.
#[tokio::test(start_paused = true)] // Covers T13.
async fn untimed_rows_are_kept_unless_they_have_their_own_retention() {
    let keeping = Receiver::open(&memory(), short_retention).await;
    let pruning = Receiver::open(&memory(), |builder| builder.untimed_retention(RETENTION)).await;
    for (billing, expected) in [(keeping, "1 old"), (pruning, "1 1 old")] {
        for pause in [RETENTION / 2, 2 * RETENTION] {
            billing.inbox.send(vec![delivery("a", "1")]).await.unwrap();
            sleep(pause).await;
        }
        let run = vec![delivery("a", "1"), timed("old", UnixMillis(1))];
        billing.inbox.send(run).await.unwrap();
        assert_eq!(billing.effects("a"), expected);
    }
}

/// H16: more rows expire at once than one transaction deletes.
#[tokio::test(start_paused = true)] // Covers H16.
async fn pruning_continues_until_no_expired_row_is_left() {
    let billing = Receiver::open(&memory(), short_retention).await;
    let messages = Vec::from_iter((0..1_100).map(|number| timed(&number.to_string(), UnixMillis(number))));
    let messages = Vec::from_iter(&messages);
    let (tx, _) = billing
        .store
        .begin_deliveries("billing", &messages, SECOND)
        .await
        .unwrap();
    tx.commit().await.unwrap();
    // Only one round of pruning starts after they have expired.
    sleep(2 * RETENTION - SECOND).await;
    assert_eq!(row_count(&billing.store, "synod:inbox"), 0);
}
