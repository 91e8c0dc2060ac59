//! How the relay treats a sink's results, and a sink that hangs or panics.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use synod::BoxError;
use synod::outbox::{Delivery, Message, MessageState, SendError, SendErrorKind, Sink, sink_fn};
use synod_participant_core::relay::{MAX_INTERRUPTED_ATTEMPTS, NO_RESULT};
use synod_rigs::eventually;
use tokio::time::sleep;

use super::support::{
    Counts, OTHER_TOPIC, RecordingSink, SECOND, Sender, TOPIC, consumer, list, memory, message, numbers,
    options, wait_for_counts,
};
use crate::redb_support::{formatted, on_disk};
use crate::support::log_capture::LogCapture;

/// H9: the prefix of a run is delivered once, and the messages after the failed one wait.
#[tokio::test(start_paused = true)] // Covers H9.
async fn error_kind_determines_when_a_message_is_a_dead_letter() {
    for (kind, dead_letter) in [
        (SendErrorKind::Permanent, Some((1, "no"))),
        (SendErrorKind::Rejected, Some((3, "no"))),
        (
            SendErrorKind::Interrupted,
            Some((MAX_INTERRUPTED_ATTEMPTS, NO_RESULT)),
        ),
        (SendErrorKind::Unavailable, None),
    ] {
        let sink = RecordingSink::new(move |message| match message.key == "a" && message.body == "6" {
            true => Err(SendError::new(kind, "no")),
            false => Ok(()),
        });
        let (orders, _relay) = Sender::start(consumer("billing", sink.clone()).max_attempts(3)).await;
        let messages = ["a", "b"].map(|key| (1..=8).map(move |number| message(key, number)));
        let ids = orders.publish_all(messages.into_iter().flatten().collect()).await;
        if let Some(expected) = dead_letter {
            wait_for_counts(&orders.admin, Counts::dead(1).and_pending(2)).await;
            let letter = list(&orders.admin).await.remove(0);
            assert_eq!((letter.attempt_count, &*letter.reason), expected, "{kind:?}");
        } else {
            let is_retried =
                async || list(&orders.admin).await[0].attempt_count > 2 * MAX_INTERRUPTED_ATTEMPTS;
            eventually("many attempts", is_retried).await;
            assert_eq!(Counts::of(&orders.admin).await, Some(Counts::pending(3)));
            assert_eq!(
                orders.status().await.first_failure,
                Some((ids[5].clone(), "no".into()))
            );
        }
        assert_eq!(
            [sink.delivered("a"), sink.delivered("b")],
            [numbers(5), numbers(8)],
            "{kind:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn messages_without_a_key_do_not_wait_for_each_other() {
    let recorder = RecordingSink::new(|message| match &message.body[..] {
        b"dead" => Err(SendError::permanent("no")),
        b"retried" => Err(SendError::unavailable("not now")),
        _ => Ok(()),
    });
    let (inner, hung_count) = (recorder.clone(), Arc::new(AtomicU32::new(0)));
    let count = hung_count.clone();
    let sink = sink_fn(move |message| {
        let (inner, count) = (inner.clone(), count.clone());
        async move {
            if message.body == "hung" {
                count.fetch_add(1, Ordering::SeqCst);
                pending::<()>().await;
            }
            inner.send(vec![message]).await
        }
    });
    let (orders, _relay) = Sender::start(consumer("billing", sink)).await;
    for body in ["dead", "retried", "hung", "delivered"] {
        orders.publish_all(vec![Message::new(TOPIC, body)]).await;
    }
    sleep(2 * SECOND).await;
    assert_eq!(
        Counts::of(&orders.admin).await,
        Some(Counts::dead(1).and_pending(2))
    );
    assert_eq!(
        (&*recorder.delivered(""), hung_count.load(Ordering::SeqCst)),
        ("delivered", 1)
    );
}

#[tokio::test(start_paused = true)]
async fn hung_key_or_topic_delays_no_other() {
    let sink = sink_fn(async |message| {
        if message.topic == OTHER_TOPIC || message.key == "hung" {
            pending::<()>().await;
        }
        Ok(())
    });
    let (orders, _relay) = Sender::start(consumer("billing", sink).topic(OTHER_TOPIC)).await;
    let hung = (0..20).flat_map(|key| [Message::new(OTHER_TOPIC, "x").key([key]), message("hung", key)]);
    orders.publish_all(hung.collect()).await;
    for _ in 0..3 {
        orders
            .publish_all((1..=5).map(|n| message("free", n)).collect())
            .await;
        sleep(SECOND).await;
        assert_eq!(Counts::of(&orders.admin).await, Some(Counts::pending(40)));
    }
}

/// H16: the consumer that is unavailable keeps only its own copies.
#[tokio::test(start_paused = true)] // Covers H16.
async fn unavailable_consumer_delays_no_other() {
    let (billing, is_up) = (RecordingSink::accepting(), Arc::new(AtomicBool::new(false)));
    let flag = is_up.clone();
    let mail = RecordingSink::new(move |_| match flag.load(Ordering::SeqCst) {
        true => Ok(()),
        false => Err(SendError::unavailable("down")),
    });
    let consumers = [
        consumer("billing", billing.clone()),
        consumer("mail", mail.clone()).max_attempts(1),
    ];
    let orders = Sender::open(&memory(), &consumers).await;
    let _relay = orders.relay();
    orders
        .publish_all((1..=30).map(|n| message("a", n)).collect())
        .await;
    wait_for_counts(&orders.admin, Counts::pending(30)).await;
    assert_eq!(
        [billing.delivered("a"), mail.delivered("a")],
        [numbers(30), String::new()]
    );
    is_up.store(true, Ordering::SeqCst);
    orders.wait_until_empty().await;
    assert_eq!(mail.delivered("a"), numbers(30));
}

#[tokio::test(start_paused = true)]
async fn sink_panic_is_a_rejection_and_its_timeout_is_not() {
    let sink = sink_fn(async |message| match &message.body[..] {
        b"panic" => panic!("no address book"),
        b"hang" => pending().await,
        _ => Ok(()),
    });
    let (orders, _relay) = Sender::start(consumer("billing", sink).max_attempts(1).timeout(SECOND)).await;
    let first = (1..=4).map(|number| message("a", number));
    orders
        .publish_all(
            first
                .chain([message("a", "panic"), message("b", "hang")])
                .collect(),
        )
        .await;
    sleep(5 * SECOND).await;
    let stored = list(&orders.admin).await;
    assert_eq!(
        Vec::from_iter(stored.iter().map(|message| (message.state, &*message.reason))),
        [
            (MessageState::Dead, "the sink panicked: no address book"),
            (MessageState::Pending, "the sink did not respond within 1s"),
        ]
    );
}

/// A sink whose readiness check fails, panics and hangs in stages 0 to 2.
#[derive(Clone, Default)]
struct UnreadySink {
    stage: Arc<AtomicU32>,
    check_count: Arc<AtomicU32>,
}

impl Sink for UnreadySink {
    async fn send(&self, _: Vec<Delivery>) -> Result<(), SendError> {
        Ok(())
    }

    async fn ready(&self, topic: &str) -> Result<(), BoxError> {
        self.check_count.fetch_add(1, Ordering::SeqCst);
        match self.stage.load(Ordering::SeqCst) {
            0 => Err(format!("unknown topic {topic}").into()),
            1 => panic!("no address book"),
            2 => pending().await,
            _ => Ok(()),
        }
    }
}

/// B19.
#[tokio::test(start_paused = true)] // Covers B19.
async fn unready_sink_is_reported_and_retried_with_backoff() {
    let sink = UnreadySink::default();
    let (orders, _relay) = Sender::start(consumer("billing", sink.clone()).timeout(SECOND)).await;
    orders.publish("a", "1").await;
    sleep(Duration::from_millis(1500)).await;
    let check_count = sink.check_count.load(Ordering::SeqCst);
    assert!((2..=6).contains(&check_count), "{check_count}");
    for error in [
        "unknown topic orders.placed",
        "the relay panicked: no address book",
        "the sink did not respond within 1s",
    ] {
        eventually(error, async || orders.status().await.relay_error == error).await;
        assert_eq!(list(&orders.admin).await[0].attempt_count, 0);
        sink.stage.fetch_add(1, Ordering::SeqCst);
    }
    orders.wait_until_empty().await;
    assert_eq!(orders.status().await.relay_error, "");
}

#[tokio::test(start_paused = true)]
async fn relay_survives_a_panic_of_its_worker() {
    let (logs, _guard) = LogCapture::start();
    logs.panic_at(&["cannot relay messages", "relaying messages again"]);
    let sink = UnreadySink::default();
    let (orders, _relay) = Sender::start(consumer("billing", sink.clone())).await;
    orders.publish("a", "1").await;
    eventually("a new worker", async || {
        !orders.status().await.relay_error.is_empty()
    })
    .await;
    sink.stage.store(3, Ordering::SeqCst);
    orders.wait_until_empty().await;
    assert!(logs.has_panicked());
}

/// H12: the space of overwritten rows is reused while a message is in flight.
#[tokio::test(start_paused = true)] // Covers H12.
async fn no_snapshot_is_held_while_the_sink_hangs() {
    const ROW_BYTES: usize = 128 << 10;
    const WRITE_COUNT: usize = 48;
    let disk = formatted();
    let store = on_disk(&disk, options()).unwrap();
    let orders = Sender::open(&store, &[consumer("billing", sink_fn(async |_| pending().await))]).await;
    let _relay = orders.relay();
    orders.publish("a", "1").await;
    sleep(SECOND).await;
    let keeps_old_rows = async || {
        for _ in 0..WRITE_COUNT {
            let mut tx = store.begin_local().unwrap();
            tx.put("orders", "row", vec![7; ROW_BYTES]).await.unwrap();
            tx.commit().await.unwrap();
        }
        disk.byte_count() > WRITE_COUNT * ROW_BYTES
    };
    assert!(!keeps_old_rows().await);
    let _held = store.snapshot().unwrap();
    assert!(keeps_old_rows().await);
}
