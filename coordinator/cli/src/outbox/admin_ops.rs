//! The subcommands that modify an outbox, and the listing of scheduled messages.

use super::super::client::block_on;
use super::super::exit::{CliError, ExitKind};
use super::super::output::{Listing, age, now_unix_ms, show, table};
use super::super::service::{AuditInfoArgs, ServiceEndpointArgs, hex, uuid};
use super::{ConsumerArgs, await_response, call_admin, connect};
use serde_json::{Value, json};
use synod_proto::ids::MessageId;
use synod_proto::v1;

#[derive(Debug, clap::Args)]
pub(in super::super) struct DiscardArgs {
    /// The message id, as shown by `synod outbox dead`.
    id: MessageId,
    #[command(flatten)]
    audit: AuditInfoArgs,
    #[command(flatten)]
    scope: ConsumerArgs,
}

#[derive(Debug, clap::Args)]
pub(in super::super) struct RequeueArgs {
    /// The message id, as shown by `synod outbox dead`.
    #[arg(required_unless_present = "all", conflicts_with = "all")]
    id: Option<MessageId>,
    /// Requeue all dead letters of the consumer given by `--consumer`.
    #[arg(long)]
    all: bool,
    /// With `--all`, requeue only the dead letters of this topic.
    #[arg(
        long,
        value_name = "NAME",
        requires = "all",
        default_value = "",
        hide_default_value = true
    )]
    topic: String,
    #[command(flatten)]
    audit: AuditInfoArgs,
    #[command(flatten)]
    scope: ConsumerArgs,
}

#[derive(Debug, clap::Args)]
pub(in super::super) struct CancelArgs {
    /// The message id, as shown by `synod outbox scheduled`.
    id: MessageId,
    #[command(flatten)]
    audit: AuditInfoArgs,
    #[command(flatten)]
    service: ServiceEndpointArgs,
}

#[derive(Debug, clap::Args)]
pub(in super::super) struct ScheduledArgs {
    /// Show at most N rows.
    #[arg(long, value_name = "N", default_value_t = 100)]
    count: usize,
    #[command(flatten)]
    service: ServiceEndpointArgs,
}

#[derive(Debug, clap::Args)]
pub(in super::super) struct ReadmitArgs {
    /// The consumer's name.
    consumer: String,
    #[command(flatten)]
    audit: AuditInfoArgs,
    #[command(flatten)]
    service: ServiceEndpointArgs,
}

pub(super) fn discard(DiscardArgs { id, audit, scope }: DiscardArgs) -> Result<ExitKind, CliError> {
    let request = dead_letter_request(id, audit, &scope);
    let reply = call_admin(&scope.service, async |client| client.discard(request).await)?;
    show_settled(id, "discarded", &reply, &scope.service)
}

pub(super) fn requeue(requeue: RequeueArgs) -> Result<ExitKind, CliError> {
    let RequeueArgs {
        id,
        topic,
        audit,
        scope,
        ..
    } = requeue;
    if let Some(id) = id {
        let request = dead_letter_request(id, audit, &scope);
        let reply = call_admin(&scope.service, async |client| client.requeue(request).await)?;
        return show_settled(id, "requeued", &reply, &scope.service);
    }
    let ConsumerArgs { service, consumer } = scope;
    if consumer.is_empty() {
        return Err(CliError::new(
            ExitKind::Usage,
            "`--all` requires `--consumer NAME`",
        ));
    }
    let request = v1::OutboxRequeueAllRequest {
        consumer: consumer.clone(),
        topic,
        author: audit.author,
        reason: audit.reason,
    };
    let count = call_admin(&service, async |client| client.requeue_all(request).await)?.count;
    let found = json!({ "action": "requeued", "consumer": consumer, "count": count });
    show(
        service.json,
        &found,
        &format!("{count} messages requeued for {consumer}\n"),
    )
}

fn dead_letter_request(id: MessageId, audit: AuditInfoArgs, scope: &ConsumerArgs) -> v1::DeadLetterRequest {
    v1::DeadLetterRequest {
        id: id.into(),
        consumer: scope.consumer.clone(),
        author: audit.author,
        reason: audit.reason,
    }
}

fn show_settled(
    id: MessageId,
    action: &str,
    reply: &v1::DeadLetterResponse,
    service: &ServiceEndpointArgs,
) -> Result<ExitKind, CliError> {
    let found = json!({ "id": id, "action": action, "consumers": reply.consumers });
    let text = format!("{id}: {action} for {}\n", reply.consumers.join(", "));
    show(service.json, &found, &text)
}

pub(super) fn scheduled(args: &ScheduledArgs) -> Result<ExitKind, CliError> {
    let listed = block_on(async {
        let mut client = connect(&args.service).await?;
        let page = async |after, max_count| {
            let request = v1::OutboxScheduledRequest { max_count, ..after };
            let entries = await_response(&args.service, client.list_scheduled(request))
                .await?
                .entries;
            let next = entries.last().map(|last| v1::OutboxScheduledRequest {
                after_deliver_at_unix_ms: last.deliver_at_unix_ms,
                after_sequence: last.sequence,
                after_id: Some(last.id.clone()),
                max_count,
            });
            Ok((entries, next))
        };
        Listing::collect(args.count, v1::OutboxScheduledRequest::default(), page).await
    })?;
    let entry = |entry: &v1::ScheduledEntry| {
        json!({
            "id": uuid(&entry.id),
            "deliver_at_unix_ms": entry.deliver_at_unix_ms,
            "topic": entry.topic,
            // Invalid UTF-8 is replaced here; `key_hex` has the exact bytes.
            "key": String::from_utf8_lossy(&entry.key),
            "key_hex": hex(&entry.key),
            "published_at_unix_ms": entry.published_at_unix_ms,
            "body_bytes": entry.body_bytes,
        })
    };
    let now = now_unix_ms();
    let header = ["ID", "DELIVER AT (UNIX MS)", "TOPIC", "KEY", "PUBLISHED", "BYTES"];
    let text = table(&header, listed.rows.iter().map(|entry| scheduled_row(entry, now)));
    let found = json!({ "messages": listed.rows.iter().map(entry).collect::<Value>() });
    listed.show(args.service.json, found, &text, |_| None)
}

pub(super) fn scheduled_row(entry: &v1::ScheduledEntry, now_unix_ms: u64) -> Vec<String> {
    vec![
        uuid(&entry.id),
        entry.deliver_at_unix_ms.to_string(),
        entry.topic.clone(),
        String::from_utf8_lossy(&entry.key).into_owned(),
        age(now_unix_ms, entry.published_at_unix_ms),
        entry.body_bytes.to_string(),
    ]
}

pub(super) fn cancel(CancelArgs { id, audit, service }: CancelArgs) -> Result<ExitKind, CliError> {
    let request = v1::OutboxCancelRequest {
        id: id.into(),
        author: audit.author,
        reason: audit.reason,
    };
    call_admin(&service, async |client| client.cancel(request).await)?;
    let found = json!({ "id": id, "action": "cancelled" });
    show(service.json, &found, &format!("{id}: cancelled\n"))
}

pub(super) fn readmit(readmit: ReadmitArgs) -> Result<ExitKind, CliError> {
    let ReadmitArgs {
        consumer,
        audit,
        service,
    } = readmit;
    let request = v1::OutboxReadmitRequest {
        consumer: consumer.clone(),
        author: audit.author,
        reason: audit.reason,
    };
    call_admin(&service, async |client| client.readmit(request).await)?;
    let found = json!({ "consumer": consumer, "action": "readmitted" });
    show(service.json, &found, &format!("{consumer}: readmitted\n"))
}
