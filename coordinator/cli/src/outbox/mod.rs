//! `synod outbox`: inspects and manages one service's outbox. It calls the outbox's admin service, not the
//! coordinator.

mod admin_ops;
mod show;
mod status;
mod unsubscribe;

use super::audit_log::{self, ServiceAuditArgs};
use super::client::block_on;
use super::exit::{CliError, ExitKind};
use super::output::{Listing, age, now_unix_ms, present, table};
use super::service::{self, MAX_MESSAGE_BYTES, ServiceEndpointArgs, hex, uuid};
use serde_json::{Value, json};
use synod_proto::v1;
use synod_proto::v1::outbox_admin_client::OutboxAdminClient;
use tonic::transport::Channel;
use tonic::{Response, Status};

#[derive(Debug, clap::Subcommand)]
pub(super) enum OutboxSubcommand {
    /// Show the size of the outbox and the progress of each consumer.
    Status(ServiceEndpointArgs),
    /// List the stored messages by position.
    List(OutboxListArgs),
    /// List the dead letters (messages that exhausted their attempts) and their errors.
    Dead(OutboxListArgs),
    /// Show the headers and body of a dead, pending or scheduled message.
    Show(show::ShowArgs),
    /// Requeue one dead letter, or all of a consumer's, with the attempt count reset.
    Requeue(admin_ops::RequeueArgs),
    /// Discard a dead letter. It is never sent again, and later messages with its key are unblocked.
    Discard(admin_ops::DiscardArgs),
    /// List the scheduled messages by delivery time.
    Scheduled(admin_ops::ScheduledArgs),
    /// Cancel a scheduled message so that it is never sent.
    Cancel(admin_ops::CancelArgs),
    /// After a consumer's database was replaced or restored, accept the next database that responds as that
    /// consumer's.
    Readmit(admin_ops::ReadmitArgs),
    /// Remove a consumer that the service no longer configures, and drop its undelivered messages. With
    /// `--topic`, drop only those of a topic that the consumer no longer subscribes to.
    Unsubscribe(unsubscribe::UnsubscribeArgs),
    /// Show the audit log of operator actions, newest first.
    Audit(ServiceAuditArgs),
}

/// Options that select a service and, optionally, one of its consumers.
#[derive(Debug, clap::Args)]
pub(super) struct ConsumerArgs {
    #[command(flatten)]
    service: ServiceEndpointArgs,
    /// Restrict the command to this consumer.
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    consumer: String,
}

#[derive(Debug, clap::Args)]
pub(super) struct OutboxListArgs {
    #[command(flatten)]
    scope: ConsumerArgs,
    /// List only positions greater than this one.
    #[arg(long, value_name = "POSITION", default_value_t = 0)]
    after: u64,
    /// Show at most N rows.
    #[arg(long, value_name = "N", default_value_t = 100)]
    count: usize,
}

pub(super) fn run(subcommand: OutboxSubcommand) -> Result<ExitKind, CliError> {
    match subcommand {
        OutboxSubcommand::Status(service) => status::run(&service),
        OutboxSubcommand::List(part) => list(&part),
        OutboxSubcommand::Dead(part) => dead(&part),
        OutboxSubcommand::Show(args) => show::run(&args),
        OutboxSubcommand::Requeue(requeue) => admin_ops::requeue(requeue),
        OutboxSubcommand::Discard(discard) => admin_ops::discard(discard),
        OutboxSubcommand::Scheduled(scheduled) => admin_ops::scheduled(&scheduled),
        OutboxSubcommand::Cancel(cancel) => admin_ops::cancel(cancel),
        OutboxSubcommand::Readmit(readmit) => admin_ops::readmit(readmit),
        OutboxSubcommand::Unsubscribe(unsubscribe) => unsubscribe::run(unsubscribe),
        OutboxSubcommand::Audit(args) => block_on(async {
            let mut client = connect(&args.service).await?;
            let page =
                async |request| await_response(&args.service, client.list_audit_records(request)).await;
            audit_log::show(args.count, args.service.json, page).await
        }),
    }
}

fn list(args: &OutboxListArgs) -> Result<ExitKind, CliError> {
    let ConsumerArgs { service, consumer } = &args.scope;
    let listed = block_on(async {
        let mut client = connect(service).await?;
        let page = async |after, max_count| {
            let request = v1::OutboxListRequest {
                consumer: consumer.clone(),
                after,
                max_count,
            };
            let reply = await_response(service, client.list(request)).await?;
            Ok((reply.entries, reply.next_after))
        };
        Listing::collect(args.count, args.after, page).await
    })?;
    let now = now_unix_ms();
    let header = [
        "POSITION",
        "ID",
        "TOPIC",
        "KEY",
        "SEQUENCE",
        "PUBLISHED",
        "BYTES",
        "STATE",
    ];
    let text = table(&header, listed.rows.iter().map(|entry| entry_row(entry, now)));
    let found = json!({ "messages": listed.rows.iter().map(entry_json).collect::<Value>() });
    listed.show(service.json, found, &text, |last| Some(last.position.to_string()))
}

fn entry_json(entry: &v1::OutboxEntry) -> Value {
    let state = |state: &v1::EntryState| {
        json!({
            "consumer": state.consumer,
            "state": state.state,
            "attempt_count": state.attempt_count,
            "reason": present(&state.reason),
        })
    };
    json!({
        "id": uuid(&entry.id),
        "position": entry.position,
        "topic": entry.topic,
        // Invalid UTF-8 is replaced here; `key_hex` has the exact bytes.
        "key": String::from_utf8_lossy(&entry.key),
        "key_hex": hex(&entry.key),
        "sequence": entry.sequence,
        "published_at_unix_ms": entry.published_at_unix_ms,
        "body_bytes": entry.body_bytes,
        "states": entry.states.iter().map(state).collect::<Value>(),
    })
}

fn entry_row(entry: &v1::OutboxEntry, now_unix_ms: u64) -> Vec<String> {
    let states = entry.states.iter().map(|state| match present(&state.reason) {
        Some(reason) => format!(
            "{}: {} after {} attempts: {reason}",
            state.consumer, state.state, state.attempt_count
        ),
        None => format!("{}: {}", state.consumer, state.state),
    });
    vec![
        entry.position.to_string(),
        uuid(&entry.id),
        entry.topic.clone(),
        String::from_utf8_lossy(&entry.key).into_owned(),
        entry.sequence.to_string(),
        age(now_unix_ms, entry.published_at_unix_ms),
        entry.body_bytes.to_string(),
        states.collect::<Vec<_>>().join("; "),
    ]
}

/// A dead letter and its message.
type DeadLetterRow = (v1::DeadLetterEntry, v1::OutboxEntry);

fn dead(args: &OutboxListArgs) -> Result<ExitKind, CliError> {
    let ConsumerArgs { service, consumer } = &args.scope;
    let listed = block_on(async {
        let mut client = connect(service).await?;
        let page = async |after, max_count| {
            let request = v1::ListDeadLettersRequest {
                consumer: consumer.clone(),
                max_count,
                after,
            };
            let reply = await_response(service, client.list_dead_letters(request)).await?;
            let letters = reply.dead_letters.into_iter().map(with_message);
            Ok((letters.collect(), reply.next_after))
        };
        Listing::collect(args.count, args.after, page).await
    })?;
    let now = now_unix_ms();
    let header = [
        "ID",
        "CONSUMER",
        "TOPIC",
        "KEY",
        "SEQUENCE",
        "DEAD-LETTERED",
        "ATTEMPTS",
        "REASON",
    ];
    let text = table(&header, listed.rows.iter().map(|letter| letter_row(letter, now)));
    let found = json!({ "dead_letters": listed.rows.iter().map(letter_json).collect::<Value>() });
    // Several consumers may have a dead letter at the same position, so `--after` works only when listing one
    // consumer.
    listed.show(service.json, found, &text, |(_, last)| {
        (!consumer.is_empty()).then(|| last.position.to_string())
    })
}

fn with_message(mut letter: v1::DeadLetterEntry) -> DeadLetterRow {
    let message = letter.entry.take().unwrap_or_default();
    (letter, message)
}

fn letter_json((letter, message): &DeadLetterRow) -> Value {
    let mut json = entry_json(message);
    json["consumer"] = json!(letter.consumer);
    json["attempt_count"] = json!(letter.attempt_count);
    json["reason"] = json!(letter.reason);
    json["dead_lettered_at_unix_ms"] = json!(letter.dead_lettered_at_unix_ms);
    json
}

fn letter_row((letter, message): &DeadLetterRow, now_unix_ms: u64) -> Vec<String> {
    vec![
        uuid(&message.id),
        letter.consumer.clone(),
        message.topic.clone(),
        String::from_utf8_lossy(&message.key).into_owned(),
        message.sequence.to_string(),
        age(now_unix_ms, letter.dead_lettered_at_unix_ms),
        letter.attempt_count.to_string(),
        letter.reason.clone(),
    ]
}

async fn connect(service: &ServiceEndpointArgs) -> Result<OutboxAdminClient<Channel>, CliError> {
    let channel = service::connect(service).await?;
    Ok(OutboxAdminClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES))
}

async fn await_response<T>(
    service: &ServiceEndpointArgs,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, CliError> {
    service::await_response(service, "outbox", call).await
}

/// Makes one call to the outbox's admin service.
fn call_admin<T>(
    service: &ServiceEndpointArgs,
    call: impl AsyncFnOnce(&mut OutboxAdminClient<Channel>) -> Result<Response<T>, Status>,
) -> Result<T, CliError> {
    block_on(async {
        let mut client = connect(service).await?;
        await_response(service, call(&mut client)).await
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_do_not_reach_the_terminal() {
        let hostile = || "a\u{1b}[2J\nb".to_owned();
        let stored = || v1::OutboxEntry {
            topic: hostile(),
            key: hostile().into(),
            states: vec![v1::EntryState {
                consumer: hostile(),
                state: "pending".into(),
                attempt_count: 1,
                reason: hostile(),
            }],
            ..v1::OutboxEntry::default()
        };
        let dead = v1::DeadLetterEntry {
            consumer: hostile(),
            entry: Some(stored()),
            reason: hostile(),
            ..v1::DeadLetterEntry::default()
        };
        let scheduled = v1::ScheduledEntry {
            topic: hostile(),
            key: hostile().into(),
            ..v1::ScheduledEntry::default()
        };
        let rows = [
            entry_row(&stored(), 0),
            letter_row(&with_message(dead), 0),
            admin_ops::scheduled_row(&scheduled, 0),
        ];
        for row in rows {
            let header = vec![""; row.len()];
            let text = table(&header, [row]);
            let line = text.trim_end().trim_start_matches('\n');
            assert!(line.contains("a\u{fffd}[2J\u{fffd}b"), "{line:?}");
            assert!(!line.contains(char::is_control), "{line:?}");
        }
    }
}
