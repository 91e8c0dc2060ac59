//! The queues and dead letters of the databases that the console was started with.

use std::sync::Arc;

use axum::extract::State;
use axum::response::Response;
use futures::future::join_all;
use maud::{Html, html};
use synod_proto::ids::UnixMillis;
use synod_proto::v1;

use super::{PAGE_SIZE, history, respond};
use crate::commands::{action, command};
use crate::layout;
use crate::outbox::{OutboxSource, parse_gtid};
use crate::problem::OVERDUE_MS;
use crate::state::ConsoleState;
use crate::story::{MessageFlag, message_title, published};
use crate::text::{duration, queue_notes};
use crate::widgets::{
    Column, Row, Tone, badge, card, empty, failure, highlighted, number, prose, query_value, sentence, table,
    time,
};

/// A longer body is cut off.
const MAX_BODY_BYTES: usize = 2 << 10;

pub(crate) async fn page(State(console): State<Arc<ConsoleState>>) -> Response {
    let cluster = console.poller.cluster().await;
    let sources = join_all(console.outboxes.iter().map(|one| source(&console, one))).await;
    let body = html! {
        @for source in &sources { (source) }
        @if sources.is_empty() {
            section.card { div.empty {
                h3 { "No database was named" }
                p { (prose(
                    "Messages are stored in the services' databases, not in the coordinator. Start a console with \
                     `--database URL` for each PostgreSQL, MySQL or MariaDB database, or `--service ADDR` for redb.",
                )) }
                (command(&console.flags.complete("synod console --database URL")))
            } }
        }
    };
    respond(layout::OUTBOXES.page(
        &cluster,
        "Undelivered messages and dead letters in the services' databases.",
        &body,
    ))
}

async fn source(console: &ConsoleState, source: &OutboxSource) -> Html {
    match tokio::try_join!(side(console, source, false), side(console, source, true)) {
        Ok((outbox, inbox)) => html! { (outbox) (inbox) },
        Err(error) => {
            let id = format!("outbox-{}", query_value(&source.name));
            card(&id, &source.name, "Outbox", &failure("the messages", &error))
        }
    }
}

/// Renders a database's outbox, or the messages that its inboxes have parked.
async fn side(console: &ConsoleState, source: &OutboxSource, is_inbox: bool) -> Result<Html, String> {
    let queues = source.queues(is_inbox).await?;
    let dead_count: u64 = queues.iter().map(|queue| queue.dead_count).sum();
    let dead_letters = match dead_count {
        0 => Vec::new(),
        _ => source.dead_letters(is_inbox, PAGE_SIZE).await?,
    };
    let (subcommand, caption) = match is_inbox {
        true if queues.is_empty() => return Ok(html! {}),
        true => ("inbox", "Parked by inboxes"),
        false => ("outbox", "Outbox"),
    };
    let id = format!("{subcommand}-{}", query_value(&source.name));
    let queue_columns = [
        Column::Text("Consumer"),
        Column::Text("Topic"),
        Column::Short("State"),
        Column::Number("Pending"),
        Column::Number("Oldest"),
        Column::Number("Scheduled"),
        Column::Number("Dead letters"),
    ];
    let queues = match queues.is_empty() {
        true => empty(
            "No queues",
            "A queue appears here when the service opens its outbox with a consumer.",
        ),
        false => table(
            queue_columns,
            queues.iter().map(|queue| queue_row(&id, queue, is_inbox)),
        ),
    };
    let dead_letter_columns = [
        Column::Text("Message"),
        Column::Text("Consumer"),
        Column::Text("Topic"),
        Column::Text("Key"),
        Column::Number("Attempts"),
        Column::Number("Published"),
    ];
    let mut rows = Vec::new();
    for message in &dead_letters {
        rows.push(dead_letter_row(
            &id,
            message,
            &message_detail(console, source, is_inbox, message).await,
        ));
    }
    let list = source
        .flags
        .complete(&format!("synod {subcommand} list --state dead"));
    let dead_letter_table = html! {
        (table(dead_letter_columns, rows.into_iter()))
        @if dead_count > PAGE_SIZE.into() {
            (action(&format!("These are the oldest of {}. This command lists more.", number(dead_count)), &list))
        }
    };
    Ok(html! {
        (card(&id, &source.name, caption, &queues))
        @if !dead_letters.is_empty() {
            (card(&format!("dead-{id}"), &format!("Dead letters of {}", source.name), caption, &dead_letter_table))
        }
    })
}

fn queue_row(card_id: &str, queue: &v1::QueueStatus, is_inbox: bool) -> Row<7> {
    let state = if queue.dead_count > 0 {
        badge(Tone::Critical, "Dead letters")
    } else if queue.relay.is_none() {
        badge(Tone::Warning, "No relay")
    } else if queue.first_failure.is_some() || !queue.relay_error.is_empty() {
        badge(Tone::Warning, "Retrying")
    } else if queue.oldest_pending_age_ms >= Some(OVERDUE_MS) {
        html! { (MessageFlag::Overdue) }
    } else {
        badge(Tone::Good, "Delivering")
    };
    Row {
        id: format!(
            "{card_id}/{}/{}",
            query_value(&queue.consumer),
            query_value(&queue.topic)
        ),
        cells: [
            html! { strong { (queue.consumer) } },
            html! { (queue.topic) },
            state,
            html! { (number(queue.pending_count)) },
            html! { @if let Some(age_ms) = queue.oldest_pending_age_ms { (duration(age_ms)) } @else { span.muted { "–" } } },
            html! { (number(queue.scheduled_count)) },
            highlighted(queue.dead_count, Tone::Critical),
        ],
        detail: html! { @for note in queue_notes(queue, is_inbox) { p.muted { (sentence(&note)) } } },
    }
}

fn dead_letter_row(card_id: &str, message: &v1::StoredMessage, detail: &Html) -> Row<6> {
    Row {
        id: format!("{card_id}/{}", message.sequence),
        cells: [
            html! { code { (message.id) } },
            html! { (message.consumer) },
            html! { (message.topic) },
            html! { (String::from_utf8_lossy(&message.key)) },
            html! { (message.attempt_count) },
            html! { @if let Some(unix_ms) = message.time_unix_ms { (time(UnixMillis(unix_ms))) } },
        ],
        detail: html! {
            @if let Some(origin) = message.gtid.as_deref().and_then(|gtid| published(parse_gtid(gtid)?, message)) {
                p { "This is " (message_title(&origin)) ", from the transaction " (history::link(origin.gtid)) }
            }
            @if message.step.is_none() {
                p.muted { "If its consumer is transactional, its attempts have the label " code { "message=" } (history::message_link(&message.id)) }
            }
            (detail)
        },
    }
}

/// Renders why a message has failed and, for a dead letter, what an operator can do.
pub(super) async fn message_detail(
    console: &ConsoleState,
    source: &OutboxSource,
    is_inbox: bool,
    message: &v1::StoredMessage,
) -> Html {
    if message.state != "dead" {
        return html! { @if !message.reason.is_empty() { p.muted { "Attempt " (message.attempt_count) " failed: " (message.reason) } } };
    }
    // Messages from different producers can have the same id.
    let sequence = message.sequence.to_string();
    let options = [
        ("sequence", Some(sequence.as_str())),
        ("consumer", Some(message.consumer.as_str())),
    ];
    let subcommand = if is_inbox { "inbox" } else { "outbox" };
    let line = |change: &str| {
        source
            .flags
            .action(&format!("{subcommand} {change}"), &message.id, &options)
    };
    html! {
        p.toned.critical { (message.reason) }
        @if console.shows_bodies {
            details { summary { "Body" } @match source.content(is_inbox, message).await {
                Ok(v1::MessageContent { body, .. }) => {
                    code { (String::from_utf8_lossy(&body[..body.len().min(MAX_BODY_BYTES)])) @if body.len() > MAX_BODY_BYTES { "…" } }
                }
                Err(error) => { p.muted { (sentence(&error)) } }
            } }
        }
        details {
            summary { "Requeue or discard" }
            (action("Retries the message, once the cause is fixed.", &line("requeue")))
            (action("Deletes the message, which unblocks the later messages of its key.", &line("discard")))
        }
    }
}
