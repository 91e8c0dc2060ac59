//! Formatting and wording that the console shares with the `synod` binary.

use std::error::Error as _;

use jiff::Timestamp;
use synod_proto::ids::{ResourceId, UnixMillis};
use synod_proto::v1;
use tonic::Status;

/// Accompanies the results of a search for a label that was truncated.
pub const TRUNCATED_LABEL_WARNING: &str = "a label's value is truncated to 128 bytes, so these transactions may belong to other values with the same beginning";

/// Formats the age of a timestamp. A timestamp in the future (clock skew) has an age of 0 s.
#[must_use]
pub fn age(now_unix_ms: u64, then_unix_ms: u64) -> String {
    format!("{} ago", duration(now_unix_ms.saturating_sub(then_unix_ms)))
}

/// Formats a time as in `2026-03-01 14:03:27 UTC`.
#[must_use]
pub fn utc(time: UnixMillis) -> String {
    let timestamp =
        Timestamp::from_millisecond(time.0.try_into().unwrap_or(i64::MAX)).unwrap_or(Timestamp::MAX);
    timestamp.strftime("%Y-%m-%d %H:%M:%S UTC").to_string()
}

/// Formats a duration in its two largest units.
#[must_use]
pub fn duration(duration_ms: u64) -> String {
    let seconds = duration_ms / 1000;
    let (minutes, hours, days) = (seconds / 60, seconds / 3600, seconds / 86_400);
    if days > 0 {
        format!("{days}d {}h", hours % 24)
    } else if hours > 0 {
        format!("{hours}h {}m", minutes % 60)
    } else if minutes > 0 {
        format!("{minutes}m {}s", seconds % 60)
    } else {
        format!("{seconds}s")
    }
}

/// Formats bytes as lowercase hex digits.
#[must_use]
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Formats an id as a UUID.
#[must_use]
pub fn uuid(bytes: &[u8]) -> String {
    <[u8; 16]>::try_from(bytes).map_or_else(|_| hex(bytes), |id| ResourceId(id).to_string())
}

/// Quotes a word if a shell would split or expand it. Control characters are escaped, because a terminal would act
/// on them when the word is pasted.
#[must_use]
pub fn shell_word(word: &str) -> String {
    if !word.is_empty()
        && word
            .chars()
            .all(|one| one.is_alphanumeric() || "/._-:,@".contains(one))
    {
        return word.to_owned();
    }
    let quote = |one: char| match one {
        '\'' => r"'\''".to_owned(),
        // In fish, a backslash escapes even within single quotes.
        '\\' => r"'\\'".to_owned(),
        _ if one.is_control() => {
            let bytes = one.to_string().into_bytes();
            let escaped: String = bytes.iter().map(|byte| format!(r"\x{byte:02x}")).collect();
            format!("'$'{escaped}''")
        }
        _ => one.to_string(),
    };
    format!("'{}'", word.chars().map(quote).collect::<String>())
}

/// Returns the server's message or, if no server responded, the transport error, which tonic's message omits.
#[must_use]
pub fn format_status(status: &Status) -> String {
    let mut source = status.source();
    let mut text = match status.message() {
        "" => status.code().description().to_owned(),
        message if source.is_some() => format!("no gRPC response: {message}"),
        message => message.to_owned(),
    };
    while let Some(cause) = source {
        let cause_text = cause.to_string();
        if !text.contains(&cause_text) {
            text = format!("{text}: {cause_text}");
        }
        source = cause.source();
    }
    text
}

/// Explains why none of the replicas that responded is the leader.
#[must_use]
pub fn missing_leader<'a>(mut statuses: impl Iterator<Item = &'a v1::StatusResponse>) -> String {
    match statuses.find(|status| status.leader != 0 && status.leader != status.replica) {
        Some(status) => format!(
            "no replica that responded is the leader; replica {} follows replica {}, so check that \
             `--endpoints` lists it and that it is reachable",
            status.replica, status.leader
        ),
        None => {
            "there is no leader; check that a majority of the replicas is running and connected".to_owned()
        }
    }
}

/// Describes how a lock is held.
#[must_use]
pub fn lock_mode(holder: &v1::LockHolder) -> String {
    match (holder.shared, holder.permits) {
        (true, _) => "shared".to_owned(),
        (_, 0) => "exclusive".to_owned(),
        (_, permits) => format!("one of {permits}"),
    }
}

/// Returns the reasons why a queue of an outbox, or of an inbox's parked messages, is not progressing.
#[must_use]
pub fn queue_notes(queue: &v1::QueueStatus, is_inbox: bool) -> Vec<String> {
    let mut notes = Vec::new();
    // The queue may belong to another service that is only restarting, so this is not an error.
    if queue.relay.is_none() {
        notes.push(String::from(match (is_inbox, queue.is_subscribed) {
            (false, true) => "no relay is running; the messages are kept until one starts",
            (false, false) => "not subscribed; these messages remain from an earlier subscription",
            (true, _) => "no relay is running; the messages are kept until the inbox consumes this topic",
        }));
    }
    if !queue.relay_error.is_empty() {
        notes.push(match queue.relay {
            Some(_) => format!("relay error: {}", queue.relay_error),
            None => format!("last relay error: {}", queue.relay_error),
        });
    }
    if let Some(failure) = &queue.first_failure {
        notes.push(format!(
            "message {} is being retried: {}",
            failure.id, failure.reason
        ));
    }
    notes
}
