//! What the list of transactions and a transaction's page both show of the leader's history.

use maud::{Markup, html};
use synod_proto::ids::Gtid;
use synod_proto::session::{AbortCause, AbortKind, DeliveryStatus, TransactionStatus};
use synod_proto::v1;
use synod_proto::wire::MalformedMessage;

use crate::widgets::{Tone, ago, badge, database_name, query_value};

/// Explains which transactions the history cannot contain.
pub(super) fn limits(coverage: Option<&v1::HistoryCoverage>) -> Markup {
    html! {
        "Labels and timings come from the leader's history. It is lost when the leader changes, and evicts fast \
         commits first."
        @if let Some(coverage) = coverage {
            " This leader took over " (ago(coverage.since_unix_ms)) "."
            @if let Some(unix_ms) = coverage.fast_evicted_up_to_unix_ms {
                " It has evicted fast commits up to " (ago(unix_ms)) "."
            }
            @if let Some(unix_ms) = coverage.notable_evicted_up_to_unix_ms {
                " It has evicted slow and aborted transactions up to " (ago(unix_ms)) "."
            }
        }
    }
}

/// Renders the state in the outcome table or, once that has expired, the one in the history.
pub(super) fn status_badge(status: Option<&TransactionStatus>, record: Option<&v1::HistoryRecord>) -> Markup {
    match (status, record) {
        (Some(TransactionStatus::Committed { branches, .. }), _) => {
            if branches
                .iter()
                .any(|branch| matches!(branch.delivery, DeliveryStatus::Hazard(_)))
            {
                badge(Tone::Critical, "Hazard")
            } else if branches
                .iter()
                .any(|branch| branch.delivery == DeliveryStatus::Pending)
            {
                badge(Tone::Accent, "Delivering")
            } else {
                badge(Tone::Good, "Committed")
            }
        }
        (Some(TransactionStatus::Aborted(_)), _) => badge(Tone::Critical, "Aborted"),
        (_, Some(record)) if record.cause.is_some() => badge(Tone::Critical, "Aborted"),
        (_, Some(_)) => badge(Tone::Good, "Committed"),
        (Some(TransactionStatus::Undecided), None) => badge(Tone::Warning, "Undecided"),
        (_, None) => badge(Tone::Neutral, "Expired"),
    }
}

/// Returns the cause of an abort, from whichever source still has it.
pub(super) fn abort_cause(
    status: Option<&TransactionStatus>,
    record: Option<&v1::HistoryRecord>,
) -> Option<AbortCause> {
    match status {
        Some(TransactionStatus::Aborted(cause)) => Some(cause.clone()),
        _ => record?.cause.clone()?.try_into().ok(),
    }
}

/// Describes who or what aborted a transaction.
pub(super) fn abort_summary(cause: &AbortCause, record: Option<&v1::HistoryRecord>) -> String {
    let summary = match cause.kind {
        AbortKind::Requested => "The initiator aborted",
        AbortKind::VotedAbort => "A branch voted to abort",
        AbortKind::RollbackOnly => "A call failed",
        AbortKind::Dropped => "The initiator dropped the transaction",
        AbortKind::Deadline => "The deadline passed",
        AbortKind::Operator => "An operator aborted",
        AbortKind::LockLost => "A required lock was lost",
        AbortKind::InitiatorLost => "The initiator was lost",
    };
    match record.and_then(|record| record.cause_database.as_ref()) {
        Some(database) => format!(
            "{summary} in {}",
            database_name(&database.resource, &database.resource_name)
        ),
        None => summary.to_owned(),
    }
}

/// Renders a record's labels, each as a link that searches for it.
pub(super) fn labels(record: &v1::HistoryRecord) -> Markup {
    let labels = record.report.as_ref().map_or(&[][..], |report| &report.labels);
    html! {
        @if !labels.is_empty() {
            span.labels {
                @for label in labels {
                    a.label href={ "/transactions?search=" (query_value(&format!("{}={}", label.key, label.value))) } {
                        span { (label.key) "=" } (label.value)
                    }
                }
            }
        }
    }
}

/// Lists the databases that a transaction used.
pub(super) fn databases(status: Option<&TransactionStatus>, record: Option<&v1::HistoryRecord>) -> String {
    let reported = record.iter().flat_map(|record| &record.databases);
    let mut names: Vec<_> = reported
        .map(|one| database_name(&one.resource, &one.resource_name))
        .collect();
    if let Some(TransactionStatus::Committed { branches, .. }) = status {
        let databases = branches.iter().map(|branch| &branch.resource);
        names.extend(databases.map(|one| database_name(&one.id.0, one.name.as_str())));
    }
    names.sort_unstable();
    names.dedup();
    names.join(", ")
}

pub(super) fn decode<T>(message: impl TryInto<T, Error = MalformedMessage>) -> Result<T, String> {
    message.try_into().map_err(|malformed| {
        format!("cannot decode the coordinator's response: {malformed}; use the same version for client and server")
    })
}

/// Pairs each record with its gtid.
pub(super) fn with_gtids(records: Vec<v1::HistoryRecord>) -> Vec<(Gtid, v1::HistoryRecord)> {
    let gtid = |record: &v1::HistoryRecord| Gtid::from_bytes(record.gtid.as_ref().try_into().ok()?).ok();
    records
        .into_iter()
        .filter_map(|record| Some((gtid(&record)?, record)))
        .collect()
}
