//! What a dead letter holds back, and how its key continues.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use synod::outbox::{DeadLetterPolicy, MessageState, SendError, sink_fn};
use synod_conformance::PowerLoss;
use synod_participant_core::relay::{MAX_INTERRUPTED_ATTEMPTS, MAX_READ_COUNT, NO_RESULT};
use synod_rigs::eventually;
use tokio::time::sleep;

use super::support::{
    Counts, Receiver, RecordingSink, SECOND, Sender, consumer, list, message, numbers, options, requeue,
    wait_for_counts,
};
use crate::redb_support::{formatted, on_disk, row_count};

/// H9, B19: the dead letter outlives the relay. A requeued one is delivered in its place.
#[tokio::test(start_paused = true)] // Covers H9.
async fn poison_message_blocks_its_key_until_an_operator_acts() {
    for (is_requeued, expected) in [(true, "1 poison 3 4"), (false, "1 3 4")] {
        let billing = Receiver::start().await;
        let (orders, relay) = Sender::start(billing.consumer().max_attempts(3)).await;
        orders.publish("a", "1").await;
        let poison = orders.publish("a", "poison").await;
        orders.publish("a", "3").await;
        wait_for_counts(&orders.admin, Counts::dead(1).and_pending(1)).await;
        relay.kill().await;

        billing.repair();
        let _relay = orders.relay();
        orders.publish_all(vec![message("a", 4), message("b", 1)]).await;
        billing.wait_for("b", "1").await;
        sleep(SECOND).await;
        assert_eq!(billing.effects("a"), "1");
        let letter = list(&orders.admin).await.remove(0);
        assert_eq!(
            (&letter.id, letter.state, letter.attempt_count, &*letter.reason),
            (&poison, MessageState::Dead, 3, "poisoned")
        );
        let count = match is_requeued {
            true => requeue(&orders.admin, false).await,
            false => orders
                .admin
                .discard(&poison, None, "ops", "obsolete")
                .await
                .unwrap(),
        };
        orders.wait_until_empty().await;
        assert_eq!((count, &*billing.effects("a")), (1, expected));
        assert_eq!(orders.admin.audit_log(None, 10).await.unwrap().len(), 1);
    }
}

/// H9.
#[tokio::test(start_paused = true)] // Covers H9.
async fn skipped_dead_letter_is_delivered_last_when_requeued() {
    let billing = Receiver::start().await;
    let skipping = billing
        .consumer()
        .max_attempts(2)
        .on_dead_letter(DeadLetterPolicy::Skip);
    let (orders, _relay) = Sender::start(skipping).await;
    orders
        .publish_all(["1", "poison", "3"].map(|body| message("a", body)).into())
        .await;
    wait_for_counts(&orders.admin, Counts::dead(1)).await;
    orders.publish("a", "4").await;
    billing.wait_for("a", "1 3 4").await;
    billing.repair();
    requeue(&orders.admin, false).await;
    orders.wait_until_empty().await;
    assert_eq!(billing.effects("a"), "1 3 4 poison");
}

/// H8, H9, H16: more messages wait behind the dead letter than one read returns. Its reason is empty.
#[tokio::test(start_paused = true)]
async fn blocked_key_retains_only_its_own_messages() {
    const COUNT: usize = MAX_READ_COUNT + 1;
    let sink = RecordingSink::new(|message| match message.body == "poison" {
        true => Err(SendError::rejected("")),
        false => Ok(()),
    });
    let (orders, _relay) = Sender::start(consumer("billing", sink.clone()).max_attempts(1)).await;
    let poison = orders.publish("held", "poison").await;
    orders
        .publish_all((1..=COUNT).map(|n| message("held", n)).collect())
        .await;
    orders
        .publish_all((1..=10).map(|n| message("free", n)).collect())
        .await;
    sleep(SECOND).await;
    assert_eq!(
        [sink.delivered("held"), sink.delivered("free")],
        [String::new(), numbers(10)]
    );
    assert_eq!(row_count(&orders.store, "synod:outbox"), COUNT + 1);

    orders
        .admin
        .discard(&poison, None, "ops", "obsolete")
        .await
        .unwrap();
    sleep(SECOND).await;
    orders.wait_until_empty().await;
    assert_eq!(sink.delivered("held"), numbers(COUNT));
}

/// H9: the sink runs in the sender's process, so no result is ever recorded.
#[tokio::test(start_paused = true)] // Covers H9.
async fn message_that_crashes_its_sender_is_dead_lettered() {
    let disk = formatted();
    let mut crash_count = 0;
    let stored = loop {
        let has_crashed = Arc::new(AtomicBool::new(false));
        let (flag, power) = (has_crashed.clone(), disk.clone());
        let sink = sink_fn(move |message| {
            if message.body == "deadly" {
                power.lose_power(PowerLoss::Lost);
                flag.store(true, Ordering::SeqCst);
            }
            async { Ok(()) }
        });
        let store = on_disk(&disk, options()).unwrap();
        let orders = Sender::open(&store, &[consumer("billing", sink).max_attempts(1)]).await;
        if crash_count == 0 {
            orders
                .publish_all(vec![message("a", "deadly"), message("b", "innocent")])
                .await;
        }
        let relay = orders.relay();
        let is_over = async || {
            has_crashed.load(Ordering::SeqCst) || Counts::of(&orders.admin).await == Some(Counts::dead(1))
        };
        eventually("a crash or the dead letter", is_over).await;
        relay.kill().await;
        if !has_crashed.load(Ordering::SeqCst) {
            break list(&orders.admin).await;
        }
        crash_count += 1;
        assert!(crash_count <= MAX_INTERRUPTED_ATTEMPTS);
        sleep(SECOND).await;
    };
    assert_eq!(crash_count, MAX_INTERRUPTED_ATTEMPTS);
    assert_eq!((&stored[0].key[..], &*stored[0].reason), (&b"a"[..], NO_RESULT));
}
