//! `synod outbox unsubscribe`: drops a consumer's undelivered messages. Without `--yes`, it only counts them.

use super::super::exit::{CliError, ExitKind};
use super::super::output::{present, show};
use super::super::service::ServiceEndpointArgs;
use super::call_admin;
use serde_json::json;
use synod_proto::v1;

#[derive(Debug, clap::Args)]
pub(in super::super) struct UnsubscribeArgs {
    /// The consumer's name.
    consumer: String,
    /// Drop only the messages of this topic, which the consumer no longer subscribes to.
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    topic: String,
    /// Drop the messages. Without this flag, they are only counted.
    #[arg(long)]
    yes: bool,
    /// Your name, for the audit log. Required with `--yes`.
    #[arg(long, required_if_eq("yes", "true"))]
    author: Option<String>,
    /// The reason, for the audit log. Required with `--yes`.
    #[arg(long, required_if_eq("yes", "true"))]
    reason: Option<String>,
    #[command(flatten)]
    service: ServiceEndpointArgs,
}

pub(super) fn run(unsubscribe: UnsubscribeArgs) -> Result<ExitKind, CliError> {
    let UnsubscribeArgs {
        consumer,
        topic,
        yes,
        author,
        reason,
        service,
    } = unsubscribe;
    let count = if yes {
        let request = v1::OutboxUnsubscribeRequest {
            consumer: consumer.clone(),
            topic: topic.clone(),
            author: author.unwrap_or_default(),
            reason: reason.unwrap_or_default(),
        };
        call_admin(&service, async |client| client.unsubscribe(request).await)?.count
    } else {
        let request = v1::OutboxUndeliveredCountRequest {
            consumer: consumer.clone(),
            topic: topic.clone(),
        };
        call_admin(&service, async |client| client.count_undelivered(request).await)?.count
    };
    let topic = present(&topic);
    let of = topic.map_or_else(String::new, |topic| format!(" of the topic `{topic}`"));
    if !yes && !service.json {
        let text = format!(
            "nothing was done: {count} messages{of} not yet delivered to `{consumer}` would be dropped \
             permanently, as would scheduled messages and those awaiting their transaction's outcome, \
             unless their topic has another consumer; add --yes to drop them"
        );
        return Err(CliError::new(ExitKind::Failed, text));
    }
    let text = format!("{consumer}: unsubscribed; {count} undelivered messages{of} were dropped\n");
    let found = json!({
        "action": yes.then_some("unsubscribed"),
        "consumer": consumer,
        "topic": topic,
        "count": count,
    });
    let done = show(service.json, &found, &text)?;
    Ok(if yes { done } else { ExitKind::Failed })
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Debug, Parser)]
    struct TestCli {
        #[command(flatten)]
        unsubscribe: UnsubscribeArgs,
    }

    #[test]
    fn author_and_reason_are_required_only_with_yes() {
        let parsed = |more: &[&str]| {
            TestCli::try_parse_from([&["unsubscribe", "billing", "--service", "h:1"], more].concat())
        };
        assert!(parsed(&[]).is_ok());
        let by = ["--author", "ada", "--reason", "gone"];
        let line = parsed(&[&["--yes"], &by[..]].concat()).expect("complete");
        assert_eq!(line.unsubscribe.author.as_deref(), Some("ada"));
        for missing in [
            &["--yes"][..],
            &["--yes", "--author", "ada"],
            &["--yes", "--reason", "gone"],
        ] {
            let rejected = parsed(missing).expect_err("author and reason are required");
            assert_eq!(rejected.kind(), clap::error::ErrorKind::MissingRequiredArgument);
        }
    }
}
