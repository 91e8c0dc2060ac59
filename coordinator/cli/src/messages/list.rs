//! `list`: prints the undelivered messages in sequence order.

use super::target::{Target, call};
use crate::exit::{CliError, ExitKind};
use crate::output::{Listing, age, duration, now_unix_ms, present, table};
use crate::service::hex;
use serde_json::{Value, json};
use synod_console::text::uuid;
use synod_proto::v1;

#[derive(Debug, clap::Args)]
pub(crate) struct ListArgs {
    /// List only messages in this state. `dead` lists the dead letters.
    #[arg(long, value_parser = ["pending", "scheduled", "dead"])]
    state: Option<String>,
    /// List only the messages of this consumer or inbox.
    #[arg(long, value_name = "NAME")]
    consumer: Option<String>,
    /// List only the messages of this topic.
    #[arg(long, value_name = "NAME")]
    topic: Option<String>,
    /// List only greater sequence numbers.
    #[arg(long, value_name = "SEQUENCE", default_value_t = 0)]
    after: u64,
    /// Show at most N rows.
    #[arg(long, value_name = "N", default_value_t = 100)]
    count: usize,
}

pub(super) async fn run(target: &Target, args: ListArgs) -> Result<ExitKind, CliError> {
    let selector = target.selector(args.consumer, args.topic);
    let page = async |after, max_count| {
        let request = v1::ListMessagesRequest {
            gtid: None,
            selector: Some(selector.clone()),
            state: args.state.clone(),
            after,
            max_count,
        };
        let response = call!(target, list_messages, request)?;
        Ok((response.messages, response.next_after))
    };
    let listed = Listing::collect(args.count, args.after, page).await?;
    let found = json!({ "messages": listed.rows.iter().map(message_json).collect::<Value>() });
    let text = render_text(&listed.rows, now_unix_ms());
    listed.show(target.is_json, found, &text, |last| {
        Some(last.sequence.to_string())
    })
}

fn message_json(message: &v1::StoredMessage) -> Value {
    json!({
        "sequence": message.sequence,
        "source": message.source,
        "id": message.id,
        "gtid": message.gtid.as_deref().map(uuid),
        "step": message.step.as_ref().map(|step| json!({ "name": step.name, "phase": step.phase })),
        "consumer": message.consumer,
        "topic": message.topic,
        // Invalid UTF-8 is replaced here; `key_hex` has the exact bytes.
        "key": String::from_utf8_lossy(&message.key),
        "key_hex": hex(&message.key),
        "time_unix_ms": message.time_unix_ms,
        "body_bytes": message.body_bytes,
        "state": message.state,
        "attempt_count": message.attempt_count,
        "reason": present(&message.reason),
    })
}

fn render_text(messages: &[v1::StoredMessage], now_unix_ms: u64) -> String {
    let row = |message: &v1::StoredMessage| {
        let time = match message.time_unix_ms {
            Some(time) if time > now_unix_ms => format!("in {}", duration(time - now_unix_ms)),
            Some(time) => age(now_unix_ms, time),
            None => "-".to_owned(),
        };
        vec![
            message.sequence.to_string(),
            message.id.clone(),
            message.consumer.clone(),
            message.topic.clone(),
            present(&String::from_utf8_lossy(&message.key))
                .unwrap_or("-")
                .to_owned(),
            time,
            message.state.clone(),
            message.attempt_count.to_string(),
            message.reason.clone(),
        ]
    };
    let header = [
        "SEQUENCE", "ID", "CONSUMER", "TOPIC", "KEY", "TIME", "STATE", "ATTEMPTS", "REASON",
    ];
    table(&header, messages.iter().map(row))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_do_not_reach_the_terminal() {
        let hostile = || "a\u{1b}[2J\nb".to_owned();
        let message = v1::StoredMessage {
            id: hostile(),
            consumer: hostile(),
            topic: hostile(),
            key: hostile().into(),
            reason: hostile(),
            ..v1::StoredMessage::default()
        };
        let text = render_text(&[message], 0);
        assert_eq!(text.matches("a\u{fffd}[2J\u{fffd}b").count(), 5, "{text:?}");
        assert_eq!(text.matches(char::is_control).count(), 2, "{text:?}");
    }
}
