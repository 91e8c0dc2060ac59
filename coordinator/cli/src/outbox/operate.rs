//! The verbs by which an operator changes a service's messages, and the list of scheduled messages.

use super::super::client::block_on;
use super::super::exit::{Exit, Failure};
use super::super::output::{Listed, age, now_unix_ms, show, table};
use super::super::service::{Service, Signed, hex, uuid};
use super::{Scope, answered, ask, connect};
use serde_json::{Value, json};
use synod_proto::ids::MessageId;
use synod_proto::v1;

#[derive(Debug, clap::Args)]
pub(in super::super) struct Discard {
    /// The message's id, as `synod outbox dead` shows it.
    id: MessageId,
    #[command(flatten)]
    signed: Signed,
    #[command(flatten)]
    scope: Scope,
}

#[derive(Debug, clap::Args)]
pub(in super::super) struct Requeue {
    /// The message's id, as `synod outbox dead` shows it.
    #[arg(required_unless_present = "all", conflicts_with = "all")]
    id: Option<MessageId>,
    /// All dead letters of the consumer that `--consumer` names.
    #[arg(long)]
    all: bool,
    /// With `--all`: only those of this topic.
    #[arg(
        long,
        value_name = "NAME",
        requires = "all",
        default_value = "",
        hide_default_value = true
    )]
    topic: String,
    #[command(flatten)]
    signed: Signed,
    #[command(flatten)]
    scope: Scope,
}

#[derive(Debug, clap::Args)]
pub(in super::super) struct Cancel {
    /// The message's id, as `synod outbox scheduled` shows it.
    id: MessageId,
    #[command(flatten)]
    signed: Signed,
    #[command(flatten)]
    service: Service,
}

#[derive(Debug, clap::Args)]
pub(in super::super) struct Scheduled {
    /// Show at most N rows.
    #[arg(long, value_name = "N", default_value_t = 100)]
    count: usize,
    #[command(flatten)]
    service: Service,
}

#[derive(Debug, clap::Args)]
pub(in super::super) struct Readmit {
    /// The consumer's name.
    consumer: String,
    #[command(flatten)]
    signed: Signed,
    #[command(flatten)]
    service: Service,
}

pub(super) fn discard(Discard { id, signed, scope }: Discard) -> Result<Exit, Failure> {
    let request = settling(id, signed, &scope);
    let reply = ask(&scope.service, async |client| client.discard(request).await)?;
    show_settled(id, "discarded", &reply, &scope.service)
}

pub(super) fn requeue(requeue: Requeue) -> Result<Exit, Failure> {
    let Requeue {
        id,
        topic,
        signed,
        scope,
        ..
    } = requeue;
    if let Some(id) = id {
        let request = settling(id, signed, &scope);
        let reply = ask(&scope.service, async |client| client.requeue(request).await)?;
        return show_settled(id, "requeued", &reply, &scope.service);
    }
    let Scope { service, consumer } = scope;
    if consumer.is_empty() {
        return Err(Failure::new(Exit::Usage, "`--all` wants `--consumer NAME`"));
    }
    let request = v1::OutboxRequeueAllRequest {
        consumer: consumer.clone(),
        topic,
        author: signed.author,
        reason: signed.reason,
    };
    let count = ask(&service, async |client| client.requeue_all(request).await)?.count;
    let found = json!({ "action": "requeued", "consumer": consumer, "count": count });
    show(
        service.json,
        &found,
        &format!("{count} messages requeued for {consumer}\n"),
    )
}

fn settling(id: MessageId, signed: Signed, scope: &Scope) -> v1::DeadLetterRequest {
    v1::DeadLetterRequest {
        id: id.into(),
        consumer: scope.consumer.clone(),
        author: signed.author,
        reason: signed.reason,
    }
}

fn show_settled(
    id: MessageId,
    action: &str,
    reply: &v1::DeadLetterReply,
    service: &Service,
) -> Result<Exit, Failure> {
    let found = json!({ "id": id, "action": action, "consumers": reply.consumers });
    let text = format!("{id}: {action} for {}\n", reply.consumers.join(", "));
    show(service.json, &found, &text)
}

pub(super) fn scheduled(asked: &Scheduled) -> Result<Exit, Failure> {
    let listed = block_on(async {
        let mut client = connect(&asked.service).await?;
        let page = async |after, count_max| {
            let request = v1::OutboxScheduledRequest { count_max, ..after };
            let entries = answered(&asked.service, client.scheduled(request)).await?.entries;
            let next = entries.last().map(|last| v1::OutboxScheduledRequest {
                after_deliver_at_unix_ms: last.deliver_at_unix_ms,
                after_sequence: last.sequence,
                after_id: Some(last.id.clone()),
                count_max,
            });
            Ok((entries, next))
        };
        Listed::collect(asked.count, v1::OutboxScheduledRequest::default(), page).await
    })?;
    let entry = |entry: &v1::ScheduledEntry| {
        json!({
            "id": uuid(&entry.id),
            "deliver_at_unix_ms": entry.deliver_at_unix_ms,
            "topic": entry.topic,
            // What is no UTF-8 is replaced here, and exact in `key_hex`.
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
    listed.show(asked.service.json, found, &text, |_| None)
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

pub(super) fn cancel(Cancel { id, signed, service }: Cancel) -> Result<Exit, Failure> {
    let request = v1::OutboxCancelRequest {
        id: id.into(),
        author: signed.author,
        reason: signed.reason,
    };
    ask(&service, async |client| client.cancel(request).await)?;
    let found = json!({ "id": id, "action": "cancelled" });
    show(service.json, &found, &format!("{id}: cancelled\n"))
}

pub(super) fn readmit(readmit: Readmit) -> Result<Exit, Failure> {
    let Readmit {
        consumer,
        signed,
        service,
    } = readmit;
    let request = v1::OutboxReadmitRequest {
        consumer: consumer.clone(),
        author: signed.author,
        reason: signed.reason,
    };
    ask(&service, async |client| client.readmit(request).await)?;
    let found = json!({ "consumer": consumer, "action": "readmitted" });
    show(service.json, &found, &format!("{consumer}: readmitted\n"))
}
