//! Which messages an inbox drops as duplicates, and which only share an id.

use synod::inbox::{Delivery, GAP_TOPIC, Inbox};
use synod::outbox::{Admin, MessageFilter, Sink as _};
use synod_snapshots::assert_snapshot;

use super::support::{
    Counts, OTHER_TOPIC, Receiver, TOPIC, append, delivery, effects, list, memory, now, requeue,
    wait_for_counts,
};

fn with_id_1(key: &str, body: &str) -> Delivery {
    let mut delivery = delivery(key, body);
    delivery.id = "1".into();
    delivery
}

#[tokio::test(start_paused = true)]
async fn equal_id_is_a_duplicate_only_within_its_topic_and_whatever_its_headers_and_time() {
    let store = memory();
    let inbox = [TOPIC, OTHER_TOPIC]
        .into_iter()
        .fold(Inbox::builder(&store, "billing"), |inbox, topic| {
            inbox.handle(topic, async |message, mut tx| {
                append(&mut tx, b"topics", message.topic.as_bytes()).await
            })
        });
    let inbox = inbox.open().await.unwrap();
    let mut other = delivery("a", "1");
    other.topic = OTHER_TOPIC.into();
    let forwarded = delivery("a", "1")
        .with_time(Some(now()))
        .with_headers([("hop".into(), "2".into())].into());
    for message in [delivery("a", "1"), other, forwarded] {
        inbox.send(vec![message]).await.unwrap();
    }
    assert_eq!(
        (effects(&store, "topics"), inbox.duplicate_count()),
        (format!("{TOPIC} {OTHER_TOPIC}"), 1)
    );
}

/// The second message arrives later, in the same batch, or while the first is parked.
#[tokio::test(start_paused = true)]
async fn equal_id_with_another_key_or_body_is_a_dead_letter_that_force_applies_once() {
    for (second, expected) in [
        (with_id_1("a", "y"), ["x y", ""]),
        (with_id_1("b", "x"), ["x", "x"]),
    ] {
        for arrival in ["later", "together", "parked"] {
            let billing = Receiver::start().await;
            let (intake, admin) = (
                billing.inbox.intake().await.unwrap(),
                Admin::inbox(&billing.store),
            );
            // Lets the batches grow.
            intake
                .accept(Vec::from_iter(
                    (0..20).map(|number| delivery("c", &number.to_string())),
                ))
                .await;
            let both = vec![with_id_1("a", "x"), second.clone()];
            match arrival {
                "later" => {
                    for message in both.clone() {
                        intake.accept(vec![message]).await;
                    }
                }
                "together" => intake.accept(both.clone()).await,
                _ => intake.park(both.clone()).await,
            }
            wait_for_counts(&admin, Counts::dead(1)).await;
            assert_snapshot!(list(&admin).await[0].reason);
            assert_eq!(requeue(&admin, false).await, 1);
            wait_for_counts(&admin, Counts::dead(1)).await;
            assert_eq!(requeue(&admin, true).await, 1);
            wait_for_counts(&admin, Counts::default()).await;

            intake.accept(both).await;
            billing
                .inbox
                .send(vec![second.clone().with_forced(true)])
                .await
                .unwrap();
            assert_eq!(
                [billing.effects("a"), billing.effects("b")],
                expected,
                "{arrival}"
            );
            assert_eq!(Counts::of(&admin).await, Some(Counts::default()));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn gap_in_the_source_is_one_dead_letter_until_it_is_discarded() {
    let billing = Receiver::start().await;
    let (intake, admin) = (
        billing.inbox.intake().await.unwrap(),
        Admin::inbox(&billing.store),
    );
    for _ in 0..2 {
        intake
            .report_gap("orders", "3-7", "the offsets 3 to 7 were deleted")
            .await;
    }
    wait_for_counts(&admin, Counts::dead(1)).await;
    assert_eq!(
        admin
            .list(&MessageFilter::default().topic(GAP_TOPIC))
            .await
            .unwrap()
            .len(),
        1
    );
    admin.discard("3-7", None, "ops", "replayed").await.unwrap();
    wait_for_counts(&admin, Counts::default()).await;
}
