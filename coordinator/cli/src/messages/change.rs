//! The subcommands that change messages or subscriptions, and write an audit record.

use super::target::{Target, call};
use crate::exit::{CliError, ExitKind};
use crate::output::printable;
use crate::service::{AuditInfoArgs, audit_text};
use serde_json::json;
use synod_coordinator::stderr;
use synod_proto::v1;

#[derive(Debug, clap::Args)]
pub(crate) struct RequeueArgs {
    /// The message id, as shown by `list --state dead`.
    #[arg(required_unless_present = "all", conflicts_with = "all")]
    id: Option<String>,
    /// The sequence number, as shown by `list`. Required if different messages have the same id.
    #[arg(long, value_name = "N", conflicts_with = "all")]
    sequence: Option<u64>,
    /// Requeue all dead letters of the consumer given by `--consumer`.
    #[arg(long, requires = "consumer")]
    all: bool,
    /// Requeue only for this consumer or inbox.
    #[arg(long, value_name = "NAME")]
    consumer: Option<String>,
    /// Requeue only dead letters of this topic.
    #[arg(long, value_name = "NAME")]
    topic: Option<String>,
    /// Make the inbox apply a message that it cannot deduplicate, such as one from before its horizon. The
    /// message may then take effect twice.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    audit: AuditInfoArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct DiscardArgs {
    /// The message id, as shown by `list`.
    #[arg(required_unless_present = "all", conflicts_with = "all")]
    id: Option<String>,
    /// The sequence number, as shown by `list`. Required if different messages have the same id.
    #[arg(long, value_name = "N", conflicts_with = "all")]
    sequence: Option<u64>,
    /// Discard all dead letters of the consumer given by `--consumer`.
    #[arg(long, requires = "consumer")]
    all: bool,
    /// With `--all`, discard only dead letters of this topic.
    #[arg(long, value_name = "NAME", conflicts_with = "id")]
    topic: Option<String>,
    /// Discard only for this consumer or inbox. Required for a pending message, which may still take effect if
    /// it is in flight.
    #[arg(long, value_name = "NAME")]
    consumer: Option<String>,
    #[command(flatten)]
    audit: AuditInfoArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct CancelArgs {
    /// The message id, as shown by `list --state scheduled`.
    id: String,
    #[command(flatten)]
    audit: AuditInfoArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct SubscribeArgs {
    /// The consumer's name. For a consumer that uses an SDK, it is the `name` of its agent.
    consumer: String,
    /// The topic.
    #[arg(long, value_name = "NAME")]
    topic: String,
    /// Create or migrate Synod's tables first, as a starting service does. Use the service's login.
    #[arg(long, conflicts_with = "service")]
    pub(super) initialize: bool,
    #[command(flatten)]
    audit: AuditInfoArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct UnsubscribeArgs {
    /// The consumer's name.
    consumer: String,
    /// Remove only this topic.
    #[arg(long, value_name = "NAME")]
    topic: Option<String>,
    /// Make the change. Without this flag, the messages are only counted.
    #[arg(long)]
    yes: bool,
    /// Your name, for the audit log. Required with `--yes`, unless a TLS certificate identifies you to the service.
    #[arg(long, value_parser = audit_text)]
    author: Option<String>,
    /// The reason, for the audit log. Required with `--yes`.
    #[arg(long, required_if_eq("yes", "true"), value_parser = audit_text)]
    reason: Option<String>,
}

pub(super) async fn requeue(target: &Target, args: RequeueArgs) -> Result<ExitKind, CliError> {
    let selector = v1::MessageSelector {
        id: args.id,
        sequence: args.sequence,
        ..target.selector(args.consumer, args.topic)
    };
    let mut request = change_request(target, &selector, args.audit)?;
    request.force = args.force;
    let count = call!(target, requeue, request)?.count;
    if args.force && count > 0 {
        stderr::write_line(
            "synod: warning: possible duplicate: a forced message takes effect again if it was applied before",
        );
    }
    show_change(target, "requeued", &selector, count)
}

pub(super) async fn discard(target: &Target, args: DiscardArgs) -> Result<ExitKind, CliError> {
    let selector = v1::MessageSelector {
        id: args.id,
        sequence: args.sequence,
        ..target.selector(args.consumer, args.topic)
    };
    let request = change_request(target, &selector, args.audit)?;
    let count = match args.all {
        true => call!(target, discard_dead_letters, request)?.count,
        false => call!(target, discard, request)?.count,
    };
    show_change(target, "discarded", &selector, count)
}

pub(super) async fn cancel(target: &Target, args: CancelArgs) -> Result<ExitKind, CliError> {
    let mut selector = target.selector(None, None);
    selector.id = Some(args.id);
    let count = call!(target, cancel, change_request(target, &selector, args.audit)?)?.count;
    show_change(target, "cancelled", &selector, count)
}

pub(super) async fn subscribe(target: &Target, args: SubscribeArgs) -> Result<ExitKind, CliError> {
    let (consumer, topic) = (&args.consumer, &args.topic);
    let selector = target.selector(Some(consumer.clone()), Some(topic.clone()));
    let count = call!(target, subscribe, change_request(target, &selector, args.audit)?)?.count;
    let found = json!({ "action": "subscribed", "consumer": consumer, "topic": topic, "count": count });
    let text = match count {
        0 => format!("`{consumer}` already subscribes to `{topic}`\n"),
        _ => format!("subscribed `{consumer}` to `{topic}`\n"),
    };
    target.show(&found, &text)
}

pub(super) async fn unsubscribe(target: &Target, args: UnsubscribeArgs) -> Result<ExitKind, CliError> {
    let (consumer, topic) = (&args.consumer, &args.topic);
    let selector = target.selector(Some(consumer.clone()), topic.clone());
    let count = match (args.yes, args.author, args.reason) {
        (true, author, Some(reason)) => {
            let request = change_request(target, &selector, AuditInfoArgs { author, reason })?;
            call!(target, unsubscribe, request)?.count
        }
        _ => call!(target, count_undelivered, selector)?.count,
    };
    let found = json!({
        "action": args.yes.then_some("unsubscribed"),
        "consumer": consumer,
        "topic": topic,
        "count": count,
    });
    let topics = topic
        .as_ref()
        .map_or("all its topics".to_owned(), |topic| format!("`{topic}`"));
    if args.yes {
        let text = format!(
            "unsubscribed `{consumer}` from {topics}, and deleted {}\n",
            messages(count)
        );
        return target.show(&found, &text);
    }
    if target.is_json {
        return target.show(&found, "").map(|_| ExitKind::Failed);
    }
    let text = format!(
        "nothing was done: unsubscribing `{consumer}` from {topics} would permanently delete {}; check that \
         no service or version uses this consumer, and add --yes",
        messages(count)
    );
    Err(CliError::new(ExitKind::Failed, text))
}

fn change_request(
    target: &Target,
    selector: &v1::MessageSelector,
    audit: AuditInfoArgs,
) -> Result<v1::ChangeMessagesRequest, CliError> {
    Ok(v1::ChangeMessagesRequest {
        selector: Some(selector.clone()),
        author: audit.author(target.is_authenticated())?,
        reason: audit.reason,
        force: false,
    })
}

fn show_change(
    target: &Target,
    action: &str,
    selector: &v1::MessageSelector,
    count: u64,
) -> Result<ExitKind, CliError> {
    let found = json!({ "action": action, "id": selector.id, "consumer": selector.consumer, "count": count });
    let text = match (&selector.id, count) {
        (Some(id), 1) => format!("{action} message {}\n", printable(id)),
        (Some(id), _) => format!("{action} message {} for {count} consumers\n", printable(id)),
        (None, _) => format!("{action} {}\n", messages(count)),
    };
    target.show(&found, &text)
}

fn messages(count: u64) -> String {
    format!("{count} message{}", if count == 1 { "" } else { "s" })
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
    fn reason_is_required_only_with_yes() {
        let parsed = |more: &[&str]| TestCli::try_parse_from([&["unsubscribe", "billing"], more].concat());
        assert!(parsed(&[]).is_ok());
        let by = ["--author", "ada", "--reason", "gone"];
        let line = parsed(&[&["--yes"], &by[..]].concat()).expect("complete");
        assert_eq!(line.unsubscribe.author.as_deref(), Some("ada"));
        for missing in [&["--yes"][..], &["--yes", "--author", "ada"]] {
            let rejected = parsed(missing).expect_err("a reason is required");
            assert_eq!(rejected.kind(), clap::error::ErrorKind::MissingRequiredArgument);
        }
    }
}
