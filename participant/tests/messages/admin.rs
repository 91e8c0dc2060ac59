//! Operator actions on many messages, and on messages in each state.

use synod::outbox::{AdminError, Message, MessageFilter, SendError};
use tokio::time::sleep;

use super::support::{Counts, OTHER_TOPIC, RecordingSink, SECOND, Sender, TOPIC, consumer, message};

/// More than one transaction of an operator's action changes.
const COUNT: u64 = 501;

fn rejecting_sink() -> RecordingSink {
    RecordingSink::new(|_| Err(SendError::permanent("no")))
}

#[tokio::test(start_paused = true)]
async fn operator_can_read_dead_pending_and_scheduled_messages() {
    let (orders, _relay) = Sender::start(consumer("billing", rejecting_sink())).await;
    let messages = [
        message("a", 0),
        message("a", 1),
        message("a", 2).delay(60 * SECOND),
    ];
    let ids = orders
        .publish_all(messages.map(|message| message.header("trace", "7")).into())
        .await;
    sleep(SECOND).await;
    let status = orders.status().await;
    assert_eq!(
        (status.dead_count, status.pending_count, status.scheduled_count),
        (1, 1, 1)
    );
    assert_eq!(status.oldest_pending_age, Some(SECOND));
    for (index, id) in ids.iter().enumerate() {
        let content = orders.admin.content(id).await.unwrap().unwrap();
        assert_eq!(
            (&content.body[..], &*content.headers["trace"]),
            (index.to_string().as_bytes(), "7")
        );
    }
    assert_eq!(orders.admin.content("unknown").await.unwrap(), None);
}

/// A20: the other topic is not affected.
#[tokio::test(start_paused = true)] // Covers A20.
async fn large_backlog_is_requeued_and_unsubscribed_in_batches() {
    let (orders, relay) = Sender::start(consumer("billing", rejecting_sink()).topic(OTHER_TOPIC)).await;
    let messages = (0..COUNT).map(|key| message(&key.to_string(), "x"));
    orders
        .publish_all(
            messages
                .chain([Message::new(OTHER_TOPIC, "x").key("a")])
                .collect(),
        )
        .await;
    sleep(SECOND).await;
    let admin = &orders.admin;
    let unsubscribe = || admin.unsubscribe("billing", Some(TOPIC), "ops", "moved");
    let while_relayed = unsubscribe().await;
    assert!(
        matches!(while_relayed, Err(AdminError::Rejected(_))),
        "{while_relayed:?}"
    );
    relay.kill().await;

    let filter = MessageFilter::default().topic(TOPIC);
    assert_eq!(
        admin.requeue(&filter, false, "ops", "repaired").await.unwrap(),
        COUNT
    );
    assert_eq!(Counts::of(admin).await, Some(Counts::dead(1).and_pending(COUNT)));
    assert_eq!(unsubscribe().await.unwrap(), COUNT);
    assert_eq!(Counts::of(admin).await, Some(Counts::dead(1)));
    let records = admin.audit_log(Some(5), 3).await.unwrap();
    assert_eq!(
        Vec::from_iter(records.iter().map(|record| record.number)),
        [4, 3, 2]
    );
}
