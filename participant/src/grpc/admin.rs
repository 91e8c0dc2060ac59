//! Helpers shared by the admin services of the outbox and the inbox.

use synod_proto::limits::{DEFAULT_PAGE_SIZE, MAX_PAGE_SIZE, MAX_TOPIC_BYTES};
use synod_proto::v1;
use tonic::Status;

/// Rejects a consumer or topic name that exceeds the length limit.
#[allow(clippy::result_large_err, reason = "`Status` is tonic's error type")]
pub(super) fn check_name(what: &str, name: &str) -> Result<(), Status> {
    if name.len() > MAX_TOPIC_BYTES {
        return Err(Status::invalid_argument(format!(
            "a {what} name must be at most {MAX_TOPIC_BYTES} bytes long, but this one has {}",
            name.len()
        )));
    }
    Ok(())
}

/// Returns the page size for a request. `max_count` is the client's limit, or 0 for the default.
pub(super) fn page_size(max_count: u32) -> usize {
    let count = if max_count == 0 {
        DEFAULT_PAGE_SIZE
    } else {
        max_count
    };
    count.min(MAX_PAGE_SIZE) as usize
}

/// Builds a page of audit records for a request whose limit was `max_count`.
pub(super) fn records(records: Vec<(u64, String)>, max_count: usize) -> v1::ListAuditRecordsResponse {
    let last = records.last().map(|(number, _)| *number);
    v1::ListAuditRecordsResponse {
        next_before: last.filter(|_| records.len() == max_count),
        records: records.into_iter().map(parse_audit_record).collect(),
    }
}

/// Parses a stored audit record, which starts with its timestamp.
fn parse_audit_record((number, text): (u64, String)) -> v1::AuditRecord {
    let timed = text.split_once(" ms: ");
    let timed = timed.and_then(|(at, rest)| Some((at.parse().ok()?, rest.to_owned())));
    let (recorded_at_unix_ms, text) = timed.unwrap_or((0, text));
    v1::AuditRecord {
        number,
        recorded_at_unix_ms,
        text,
    }
}
