//! What the operators' services of [outbox](crate::outbox) and [inbox](crate::inbox) have in common.

use synod_proto::limits::{LIST_COUNT_DEFAULT, LIST_COUNT_MAX, TEXT_BYTES_MAX, TOPIC_BYTES_MAX};
use synod_proto::v1;
use tonic::Status;

/// Checks the author and the reason that are recorded with an operator's action. The error says what is wrong.
pub(crate) fn check_words(author: &str, reason: &str) -> Result<(), String> {
    for (what, text) in [("author", author), ("reason", reason)] {
        if text.trim().is_empty() || text.len() > TEXT_BYTES_MAX {
            return Err(format!(
                "the {what} has 1 to {TEXT_BYTES_MAX} bytes: it is kept with the action"
            ));
        }
    }
    Ok(())
}

/// Refuses a name that is too long for any consumer or topic.
#[allow(clippy::result_large_err, reason = "gRPC's own error type")]
pub(crate) fn check_name(what: &str, name: &str) -> Result<(), Status> {
    if name.len() > TOPIC_BYTES_MAX {
        return Err(Status::invalid_argument(format!(
            "the name of a {what} has at most {TOPIC_BYTES_MAX} bytes, and this one has {}",
            name.len()
        )));
    }
    Ok(())
}

/// The most rows of a page. `count_max` is the number that the client asked for, or 0 if it named none.
pub(crate) fn page(count_max: u32) -> usize {
    let count = if count_max == 0 {
        LIST_COUNT_DEFAULT
    } else {
        count_max
    };
    count.min(LIST_COUNT_MAX) as usize
}

/// A page of operators' records, of which `count_max` were asked for.
pub(crate) fn records(records: Vec<(u64, String)>, count_max: usize) -> v1::RecordsReply {
    let last = records.last().map(|(number, _)| *number);
    v1::RecordsReply {
        next_before: last.filter(|_| records.len() == count_max),
        records: records.into_iter().map(record).collect(),
    }
}

/// A stored record begins with its time.
fn record((number, text): (u64, String)) -> v1::OperatorRecord {
    let timed = text.split_once(" ms: ");
    let timed = timed.and_then(|(at, rest)| Some((at.parse().ok()?, rest.to_owned())));
    let (recorded_at_unix_ms, text) = timed.unwrap_or((0, text));
    v1::OperatorRecord {
        number,
        recorded_at_unix_ms,
        text,
    }
}
