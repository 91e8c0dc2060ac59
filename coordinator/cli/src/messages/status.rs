//! `status`: prints a row for each queue, followed by the reasons why queues are not progressing.

use super::target::{Target, call};
use crate::exit::{CliError, ExitKind};
use crate::output::{duration, present, printable, table};
use serde_json::{Value, json};
use synod::outbox::store::Side;
use synod_console::text::queue_notes;
use synod_proto::v1;

pub(super) async fn run(target: &Target) -> Result<ExitKind, CliError> {
    let is_inbox = target.side == Side::Inbox;
    let queues = call!(target, list_queues, v1::ListQueuesRequest { is_inbox })?.queues;
    let found = json!({ "queues": queues.iter().map(queue_json).collect::<Value>() });
    target.show(&found, &render_text(&queues, target.side))
}

fn queue_json(queue: &v1::QueueStatus) -> Value {
    let failure = queue.first_failure.as_ref();
    json!({
        "consumer": queue.consumer,
        "topic": queue.topic,
        "subscribed": queue.is_subscribed,
        "relay": queue.relay,
        "pending_count": queue.pending_count,
        "scheduled_count": queue.scheduled_count,
        "dead_count": queue.dead_count,
        "oldest_pending_age_ms": queue.oldest_pending_age_ms,
        "relay_error": present(&queue.relay_error),
        "first_failure": failure.map(|failure| json!({ "id": failure.id, "reason": failure.reason })),
    })
}

fn render_text(queues: &[v1::QueueStatus], side: Side) -> String {
    let row = |queue: &v1::QueueStatus| {
        vec![
            queue.consumer.clone(),
            queue.topic.clone(),
            queue.pending_count.to_string(),
            queue
                .oldest_pending_age_ms
                .map_or_else(|| "-".to_owned(), duration),
            queue.scheduled_count.to_string(),
            queue.dead_count.to_string(),
            queue.relay.as_deref().unwrap_or("-").to_owned(),
        ]
    };
    let header = [
        "CONSUMER",
        "TOPIC",
        "PENDING",
        "OLDEST",
        "SCHEDULED",
        "DEAD",
        "RELAY",
    ];
    let mut text = table(&header, queues.iter().map(row));
    for queue in queues {
        for note in queue_notes(queue, side == Side::Inbox) {
            text.push_str(&printable(&format!(
                "{}, {}: {note}",
                queue.consumer, queue.topic
            )));
            text.push('\n');
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_follow_the_table_and_are_escaped() {
        let failing = v1::QueueStatus {
            consumer: "billing".into(),
            topic: "orders".into(),
            is_subscribed: true,
            relay: Some("r1".into()),
            pending_count: 2,
            oldest_pending_age_ms: Some(61_000),
            relay_error: "connection refused".into(),
            first_failure: Some(v1::MessageFailure {
                id: "a\nb".into(),
                reason: "\u{1b}[2J".into(),
            }),
            ..v1::QueueStatus::default()
        };
        let idle = v1::QueueStatus {
            consumer: "mail".into(),
            topic: "orders".into(),
            is_subscribed: true,
            scheduled_count: 1,
            ..v1::QueueStatus::default()
        };
        let expected = "\
CONSUMER  TOPIC   PENDING  OLDEST  SCHEDULED  DEAD  RELAY
billing   orders  2        1m 1s   0          0     r1
mail      orders  0        -       1          0     -
billing, orders: relay error: connection refused
billing, orders: message a\u{fffd}b is being retried: \u{fffd}[2J
mail, orders: no relay is running; the messages are kept until one starts
";
        assert_eq!(render_text(&[failing, idle], Side::Outbox), expected);
    }
}
