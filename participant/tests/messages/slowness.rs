//! A topic whose handler hangs, and a relay that holds a lease without making progress.

use std::time::Duration;

use synod::inbox::Inbox;
use synod::outbox::{Admin, Delivery, SendError, Sink};
use synod_rigs::eventually;
use tokio::time::{Instant, sleep, timeout};

use super::support::{
    Counts, OTHER_TOPIC, RecordingSink, SECOND, Sender, TOPIC, append, consumer, delivery, effects, memory,
    numbers,
};

#[tokio::test(start_paused = true)]
async fn messages_of_a_hung_topic_are_parked_and_delay_no_other_topic() {
    let store = memory();
    let inbox = Inbox::builder(&store, "billing")
        .handle(TOPIC, |_, tx| async move {
            std::future::pending::<()>().await;
            drop(tx);
            Ok(())
        })
        .handle(OTHER_TOPIC, async |message, mut tx| {
            append(&mut tx, &message.key, &message.body).await
        });
    let intake = inbox.open().await.unwrap().intake().await.unwrap();
    let accepting = async {
        for batch in 0..10 {
            intake
                .accept(Vec::from_iter(
                    (0..64).map(|key| delivery(&format!("{batch}/{key}"), "hung")),
                ))
                .await;
        }
        let mut healthy = delivery("a", "1");
        healthy.topic = OTHER_TOPIC.into();
        intake.accept(vec![healthy]).await;
    };
    timeout(2 * SECOND, accepting).await.unwrap();
    assert_eq!(effects(&store, "a"), "1");
    let status = Admin::inbox(&store).status().await.unwrap().remove(0);
    assert_eq!((&*status.queue.topic, status.pending_count), (TOPIC, 640));
    assert!(status.first_failure.is_some());
}

/// Its check of the destination fails, or never returns.
struct CutOff(Duration);

impl Sink for CutOff {
    async fn send(&self, _: Vec<Delivery>) -> Result<(), SendError> {
        unreachable!("it is never ready")
    }

    async fn ready(&self, _: &str) -> Result<(), synod::BoxError> {
        sleep(self.0).await;
        Err("no route to host".into())
    }
}

#[tokio::test(start_paused = true)]
async fn relay_that_cannot_reach_the_sink_yields_its_lease_and_does_not_take_it_back() {
    let down = RecordingSink::new(|_| Err(SendError::unavailable("down")));
    for failing in [
        consumer("billing", CutOff(Duration::ZERO)),
        consumer("billing", CutOff(60 * SECOND)),
        consumer("billing", down),
    ] {
        let (first, _relay) = Sender::start(failing).await;
        first.publish("a", "1").await;
        sleep(SECOND / 10).await;
        let (sink, started_at) = (RecordingSink::accepting(), Instant::now());
        let _relay = Sender::open(&first.store, &[consumer("billing", sink.clone())])
            .await
            .relay();
        eventually("the other relay delivers", async || sink.delivered("a") == "1").await;
        assert!(started_at.elapsed() < 5 * SECOND, "{:?}", started_at.elapsed());
        // The first relay notices the loss at its next renewal, and fails new messages until then.
        sleep(SECOND).await;
        for number in 2..=60 {
            first.publish("a", &number.to_string()).await;
            sleep(SECOND).await;
            assert_eq!(sink.delivered("a"), numbers(number));
        }
        assert_eq!(first.status().await.relay_error, "");
    }
}

#[tokio::test(start_paused = true)]
async fn relay_whose_sink_hangs_yields_its_lease_before_the_timeout() {
    let (first, _relay) = Sender::start(consumer(
        "billing",
        synod::outbox::sink_fn(|_| std::future::pending()),
    ))
    .await;
    first.publish("a", "1").await;
    sleep(SECOND / 10).await;
    let sink = RecordingSink::accepting();
    let _relay = Sender::open(&first.store, &[consumer("billing", sink.clone())])
        .await
        .relay();
    sleep(15 * SECOND).await;
    assert_eq!(sink.delivered("a"), "1");
}

/// As in a rolling deployment, where the old version cannot read one message.
#[tokio::test(start_paused = true)]
async fn relay_yields_for_one_unavailable_message_although_it_delivers_others() {
    let old = RecordingSink::new(|message| {
        if message.key == "new" {
            Err(SendError::unavailable("unknown"))
        } else {
            Ok(())
        }
    });
    let (first, _relay) = Sender::start(consumer("billing", old.clone())).await;
    sleep(SECOND / 10).await;
    let new = RecordingSink::new(|message| match &message.key[..] {
        b"obsolete" => Err(SendError::unavailable("unknown")),
        _ => Ok(()),
    });
    let second = Sender::open(&first.store, &[consumer("billing", new.clone())]).await;
    let _relay = second.relay();
    first.publish("new", "1").await;
    for _ in 0..50 {
        first.publish("old", "1").await;
        sleep(SECOND / 10).await;
    }
    assert_eq!(new.delivered("new"), "1");

    // The old relay takes the lease back, although nothing in its process has happened since.
    sleep(20 * SECOND).await;
    second.publish("obsolete", "1").await;
    sleep(10 * SECOND).await;
    assert_eq!(old.delivered("obsolete"), "1");
}

/// Both relays keep failing on one key, so the lease keeps moving.
#[tokio::test(start_paused = true)]
async fn slow_call_completes_although_the_lease_moves() {
    let sink = || {
        synod::outbox::sink_fn(async |message| match &message.key[..] {
            b"slow" => {
                sleep(30 * SECOND).await;
                Ok(())
            }
            _ => Err(SendError::unavailable("down")),
        })
    };
    let (first, _relay) = Sender::start(consumer("billing", sink())).await;
    let _relay = Sender::open(&first.store, &[consumer("billing", sink())])
        .await
        .relay();
    first.publish("down", "1").await;
    first.publish("slow", "1").await;
    sleep(35 * SECOND).await;
    assert_eq!(Counts::of(&first.admin).await, Some(Counts::pending(1)));
}
