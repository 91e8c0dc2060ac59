//! When a transaction rolls back, those that waited for its lock neither deadlock nor block unrelated work.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use sqlx::Row as _;
use synod::MessageId;
use synod::inbox::store::{BaseStore as _, InboxStore as _};
use synod::outbox::OutboxStore as _;
use synod::outbox::{Message, Queue};
use synod::resource::FencingStore as _;
use synod::steps::BarrierStore as _;
use synod::steps::StepId;
use synod::stores::mysql::{MySqlDatabase, MySqlOptions, MySqlTransaction};
use synod_proto::ids::FencingToken;
use synod_rigs::eventually;

use super::{SERVER, connect, run};
use crate::message_tables::delivery;
use crate::{COUNT, branch};

const PATIENCE: Duration = Duration::from_secs(60);

/// `lock` begins a transaction that holds the lock with the given number.
async fn check_rollback_of_holder(lock: impl AsyncFn(&MySqlDatabase, u8) -> MySqlTransaction) {
    let name = format!("locks_{}", COUNT.fetch_add(1, Ordering::Relaxed));
    let url = SERVER.create_database(&name).unwrap();
    let store = MySqlOptions::default()
        .lock_timeout(PATIENCE)
        .open(&url)
        .await
        .unwrap();
    let queue = Queue {
        consumer: "billing".into(),
        topic: "sold".into(),
    };
    store.outbox_tables().subscribe(&[queue]).await.unwrap();
    let mut admin = connect(&url).await;
    for (number, waiter_count) in [(1, 2), (3, 1)] {
        let holder = lock(&store, number).await;
        let mut waiters: FuturesUnordered<_> = (0..waiter_count).map(|_| lock(&store, number)).collect();
        let are_waiting = eventually("the transactions wait", async || {
            let list = sqlx::raw_sql("SHOW PROCESSLIST")
                .fetch_all(&mut admin)
                .await
                .unwrap();
            let waiting = list.iter().filter(|row| {
                let text = |column| row.get_unchecked::<Option<&str>, _>(column).unwrap_or_default();
                text("db") == name && text("Command") != "Sleep" && row.get_unchecked::<i64, _>("Time") > 0
            });
            waiting.count() >= waiter_count
        });
        tokio::select! {
            _ = waiters.next() => panic!("the lock has two holders"),
            () = are_waiting => drop(holder),
        }
        while let Some(_holder) = waiters.next().await {
            let unrelated = tokio::time::timeout(PATIENCE / 2, lock(&store, number + 1)).await;
            unrelated.expect("another lock is free");
        }
    }
}

async fn publish(store: &MySqlDatabase, key: Vec<u8>) -> MySqlTransaction {
    let mut tx = store.begin_local_within(PATIENCE).await.unwrap();
    let message = Message::new("sold", "").key(key);
    store.publish(&mut tx, MessageId([0; 16]), message).await.unwrap();
    tx
}

#[tokio::test(flavor = "multi_thread")] // Covers H3.
async fn rollback_of_a_publisher_affects_no_other_key() {
    check_rollback_of_holder(async |store, number| publish(store, vec![number]).await).await;
}

/// Publishers that use SQL alone must be able to take the same lock.
#[tokio::test(flavor = "multi_thread")] // Covers H4.
async fn key_locks_its_documented_slot_even_if_the_row_was_deleted() {
    let mut shop = super::MySqlShop::new(&SERVER).await;
    let subscribe = "INSERT INTO synod_outbox_subscription (consumer, topic) VALUES ('billing', 'sold')";
    run(&mut shop.admin, subscribe).await.unwrap();
    let slot = "synod_outbox_lock WHERE slot = CRC32(CONCAT('sold', x'00', x'ff00c3')) % 16384";
    for _ in 0..2 {
        let holder = publish(&shop.store, vec![0xff, 0, 0xc3]).await;
        let lock = format!("SELECT * FROM {slot} FOR UPDATE NOWAIT");
        run(&mut shop.admin, &lock).await.expect_err("the slot is locked");
        drop(holder);
        run(&mut shop.admin, &format!("DELETE FROM {slot}"))
            .await
            .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rollback_of_an_inbox_handler_affects_no_other_message() {
    check_rollback_of_holder(async |store, number| {
        let delivery = delivery(&number.to_string(), None);
        let begun = store.begin_deliveries("billing", &[&delivery], PATIENCE).await;
        begun.unwrap().0
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")] // Covers C6.
async fn rollback_behind_the_barrier_affects_no_other_step() {
    let branch = branch(PATIENCE).branch;
    check_rollback_of_holder(async |store, number| {
        let number = number.into();
        let locked = store
            .lock_step("payments", StepId { branch, number }, PATIENCE)
            .await;
        locked.unwrap().0
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rollback_of_a_first_fence_affects_no_other_lock() {
    check_rollback_of_holder(async |store, number| {
        let mut tx = store.begin_local_within(PATIENCE).await.unwrap();
        let name = number.to_string();
        store.record_token(&mut tx, &name, FencingToken(1)).await.unwrap();
        tx
    })
    .await;
}
