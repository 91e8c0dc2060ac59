//! Several relays on one queue: leases, takeover, and what happens without mutual exclusion.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use synod::UnixMillis;
use synod::inbox::Inbox;
use synod::outbox::store::{Failure, OutboxStore, Partitions, Queue, ReadRequest, RelayResults, RowId};
use synod::outbox::{DeadLetterPolicy, Sink, sink_fn};
use synod::stores::redb::{RedbDatabase, RedbOptions};
use synod_rigs::eventually;
use tokio::sync::{Barrier, Semaphore};
use tokio::time::sleep;

use super::support::{
    Counts, Receiver, RecordingSink, SECOND, Sender, TOPIC, append, consumer, effects, list, memory, message,
    now, numbers, options, requeue,
};
use crate::redb_support::in_memory;

/// Returns a store whose clock is so fast that every lease has expired, so that all relays send at once.
fn without_leases(options: RedbOptions) -> RedbDatabase {
    let clock = AtomicU64::new(now().0);
    in_memory(options.clock(move || UnixMillis(clock.fetch_add(10_000, Ordering::SeqCst))))
}

fn billing_queue() -> Queue {
    Queue {
        consumer: "billing".into(),
        topic: TOPIC.into(),
    }
}

#[tokio::test(start_paused = true)] // Covers H21.
async fn standby_relay_takes_over_from_a_paused_or_stopped_one() {
    let (first, second) = (RecordingSink::accepting(), RecordingSink::accepting());
    let orders = Sender::open(&memory(), &[consumer("billing", first.clone())]).await;
    assert_eq!(orders.status().await.relay, None);
    let tables = orders.store.outbox_tables();
    tables
        .claim("paused", &[billing_queue()], false, 4 * SECOND)
        .await
        .unwrap();
    let relay = orders.relay();
    orders.publish("a", "1").await;
    sleep(3 * SECOND).await;
    assert_eq!(
        (orders.status().await.relay, first.attempts()),
        (Some("paused".into()), vec![])
    );
    sleep(2 * SECOND).await;
    assert_eq!(first.delivered("a"), "1");

    let standby = Sender::open(&orders.store, &[consumer("billing", second.clone())]).await;
    let _standby_relay = standby.relay();
    sleep(6 * SECOND).await;
    standby.publish("a", "2").await;
    orders.wait_until_empty().await;
    relay.kill().await;
    assert_eq!(orders.status().await.relay, None);
    orders.publish("a", "3").await;
    sleep(2 * SECOND).await;
    assert_eq!([first.delivered("a"), second.delivered("a")], ["1 2", "3"]);
}

/// H7: the relay is killed before it records a delivery.
#[tokio::test(start_paused = true)] // Covers H7.
async fn redelivery_after_a_relay_kill_is_deduplicated() {
    let (billing, call_count) = (memory(), Arc::new(AtomicU32::new(0)));
    let count = call_count.clone();
    let inbox = Inbox::builder(&billing, "billing").handle(TOPIC, move |message, mut tx| {
        count.fetch_add(1, Ordering::SeqCst);
        async move {
            sleep(SECOND / 4).await;
            append(&mut tx, &message.key, &message.body).await
        }
    });
    let (orders, relay) = Sender::start(consumer("billing", inbox.open().await.unwrap())).await;
    orders.publish_all(vec![message("a", 1), message("a", 2)]).await;
    eventually("the handler runs", async || {
        call_count.load(Ordering::SeqCst) == 1
    })
    .await;
    relay.kill().await;
    sleep(SECOND).await;
    assert_eq!(effects(&billing, "a"), "1");
    assert_eq!(Counts::of(&orders.admin).await, Some(Counts::pending(2)));
    let _relay = orders.relay();
    orders.wait_until_empty().await;
    assert_eq!(
        (&*effects(&billing, "a"), call_count.load(Ordering::SeqCst)),
        ("1 2", 2)
    );
}

/// Two relays run at once for a moment after a restore, so each may report the same message.
#[tokio::test(start_paused = true)]
async fn late_failure_does_not_undo_a_requeue() {
    let orders = Sender::open(&memory(), &[consumer("billing", RecordingSink::accepting())]).await;
    orders.publish("a", "1").await;
    let (tables, queue) = (orders.store.outbox_tables(), billing_queue());
    let request = ReadRequest {
        max_count: 1,
        policy: DeadLetterPolicy::HoldKey,
        partitions: Partitions::ALL,
        excluded_keys: Vec::new(),
        excluded_rows: Vec::new(),
    };
    let row = tables.read(&queue, &request).await.unwrap()[0].row_id();
    let fail = async |requeue_count| {
        let failure = Failure {
            attempt_count: 1,
            failed_count: 1,
            reason: "rejected".into(),
            retry_after: None,
            requeue_count,
        };
        let results = RelayResults {
            failed: vec![(row.clone(), failure)],
            ..RelayResults::default()
        };
        tables.write_results(&queue, &results).await.unwrap();
        Counts::of(&orders.admin).await
    };
    assert_eq!(fail(0).await, Some(Counts::dead(1)));
    for (requeue_count, force) in (1..).zip([false, true, true]) {
        assert_eq!(requeue(&orders.admin, force).await, 1);
        assert_eq!(fail(requeue_count - 1).await, Some(Counts::pending(1)));
        assert_eq!(fail(requeue_count).await, Some(Counts::dead(1)));
    }
}

/// H10: both relays have the first message in flight at the same time.
#[tokio::test(start_paused = true)] // Covers H10.
async fn two_relays_at_once_cause_only_duplicates() {
    let billing = Receiver::start().await;
    let (inbox, both) = (billing.inbox.clone(), Arc::new(Barrier::new(2)));
    let sink = sink_fn(move |message| {
        let (inbox, both) = (inbox.clone(), both.clone());
        async move {
            if message.body == "1" {
                both.wait().await;
            }
            inbox.send(vec![message]).await
        }
    });
    let orders = Sender::open(&without_leases(options()), &[consumer("billing", sink)]).await;
    orders
        .publish_all((1..=20).map(|n| message("a", n)).collect())
        .await;
    let _relays = [orders.relay(), orders.relay()];
    orders.wait_until_empty().await;
    assert_eq!(billing.effects("a"), numbers(20));
}

/// After a failover, a relay can hold a result for a sequence number that now belongs to another message.
#[tokio::test(start_paused = true)] // Covers H18.
async fn result_for_a_reused_sequence_number_deletes_nothing() {
    let orders = Sender::open(&memory(), &[consumer("billing", RecordingSink::accepting())]).await;
    let ids = orders.publish_all(vec![message("a", 1), message("a", 2)]).await;
    let (tables, stored) = (orders.store.outbox_tables(), list(&orders.admin).await);
    let delivered = [(0, "lost in the failover"), (1, &*ids[1])].map(|(index, id)| RowId {
        sequence: stored[index].sequence,
        id: id.into(),
    });
    let results = RelayResults {
        delivered: delivered.into(),
        failed: Vec::new(),
    };
    tables.write_results(&billing_queue(), &results).await.unwrap();
    let request = ReadRequest {
        max_count: 10,
        policy: DeadLetterPolicy::HoldKey,
        partitions: Partitions::ALL,
        excluded_keys: Vec::new(),
        excluded_rows: Vec::new(),
    };
    let left = tables.read(&billing_queue(), &request).await.unwrap();
    assert_eq!(Vec::from_iter(left.iter().map(|row| &row.delivery.id)), [&ids[0]]);
}

/// H5, H10, H13: 32 writers publish to 10 keys while two relays send, one of which is killed and replaced repeatedly.
/// This test uses real threads and real time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)] // Covers H5.
async fn many_writers_and_two_relays_keep_each_keys_order() {
    const WRITER_COUNT: usize = 32;
    const ROUND_COUNT: usize = 20;
    const KEY_COUNT: usize = 10;
    let threaded = || RedbOptions::default().clock(now).lock_timeout(50 * SECOND);
    let billing = Receiver::open(&in_memory(threaded()), |builder| builder).await;
    let orders = Sender::open(&without_leases(threaded()), &[billing.consumer()]).await;
    let standby = Sender::open(&orders.store, &[billing.consumer()]).await;
    let _steady = orders.relay();
    let turns = Arc::new(Semaphore::new(0));
    let writers = (0..WRITER_COUNT).map(|writer| {
        let (orders, turns) = (orders.clone(), turns.clone());
        tokio::spawn(async move {
            for round in 0..ROUND_COUNT {
                turns.acquire().await.unwrap().forget();
                let key = ((writer + round) % KEY_COUNT).to_string();
                let mut tx = orders.store.begin_local().unwrap();
                let number = tx.get_u64_for_update("counts", &key).await.unwrap().unwrap_or(0) + 1;
                tx.put_u64("counts", &key, number).await.unwrap();
                orders
                    .outbox
                    .publish(&mut tx, message(&key, number))
                    .await
                    .unwrap();
                tx.commit().await.unwrap();
            }
        })
    });
    let writers = Vec::from_iter(writers);
    let effects = || (0..KEY_COUNT).map(|key| billing.effects(&key.to_string()));
    let effect_count = || {
        effects()
            .map(|list| list.split_whitespace().count())
            .sum::<usize>()
    };
    for round in 0..ROUND_COUNT {
        let second = standby.relay();
        // It is killed a little later in each round.
        let target = round * WRITER_COUNT + round;
        turns.add_permits(WRITER_COUNT);
        eventually("messages flow", async || effect_count() >= target).await;
        second.kill().await;
    }
    for writer in writers {
        writer.await.unwrap();
    }
    orders.wait_until_empty().await;
    let expected = numbers(WRITER_COUNT * ROUND_COUNT / KEY_COUNT);
    assert_eq!(Vec::from_iter(effects()), vec![expected; KEY_COUNT]);
}
