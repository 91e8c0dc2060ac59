//! The queries and the markup that the list of transactions shares with a transaction's page.

use maud::{Markup, html};
use synod_proto::database::Database;
use synod_proto::history::{HistoryCoverage, HistoryPage, HistoryQuery, HistoryRecord};
use synod_proto::ids::Gtid;
use synod_proto::session::{AbortCause, BranchStatus, CompletionStatus, InDoubtPage, TransactionStatus};
use synod_proto::v1;
use synod_proto::wire::MalformedMessage;

use crate::poller::{ClusterView, leader_response};
use crate::widgets::{Tone, ago, badge, query_value};

pub(super) async fn query(cluster: &ClusterView, query: HistoryQuery) -> Result<HistoryPage, String> {
    let request = v1::ListHistoryRequest::from(query);
    decode(leader_response(cluster.admin()?.list_history(request)).await?)
}

pub(super) async fn status(cluster: &ClusterView, gtid: Gtid) -> Result<TransactionStatus, String> {
    let request = v1::OutcomeRequest { gtid: gtid.into() };
    decode(leader_response(cluster.coordinator()?.outcome(request)).await?)
}

/// Returns up to `max_count` in-doubt transactions above `after`. The leader returns fewer if they have many branches.
pub(super) async fn in_doubt(
    cluster: &ClusterView,
    after: Option<Gtid>,
    max_count: u32,
) -> Result<InDoubtPage, String> {
    let after = after.map(Into::into);
    let request = v1::ListInDoubtRequest { after, max_count };
    decode(leader_response(cluster.admin()?.list_in_doubt(request)).await?)
}

/// Explains which transactions the history cannot contain.
pub(super) fn limits(coverage: &HistoryCoverage) -> Markup {
    html! {
        "Labels and timings come from the leader's history. It is lost when the leader changes, and evicts fast \
         commits first. A transaction without a branch, call or lock never reaches it. This leader took over "
        (ago(coverage.since.0)) "."
        @if let Some(time) = coverage.fast_evicted_up_to {
            " It has evicted fast commits up to " (ago(time.0)) "."
        }
        @if let Some(time) = coverage.notable_evicted_up_to {
            " It has evicted slow, aborted and retried transactions up to " (ago(time.0)) "."
        }
    }
}

/// Renders the state in the outcome table or, once that has expired, the one in the history.
pub(super) fn status_badge(status: Option<&TransactionStatus>, record: Option<&HistoryRecord>) -> Markup {
    match (status, record) {
        (Some(TransactionStatus::Committed { branches, .. }), _) => delivery_badge(branches),
        (Some(TransactionStatus::Aborted(_)), _) => badge(Tone::Critical, "Aborted"),
        (_, Some(record)) if record.cause.is_some() => badge(Tone::Critical, "Aborted"),
        (_, Some(_)) => badge(Tone::Good, "Committed"),
        (Some(TransactionStatus::Undecided), None) => badge(Tone::Warning, "Undecided"),
        (_, None) => badge(Tone::Neutral, "Expired"),
    }
}

/// Renders the state of a commit's delivery.
pub(super) fn delivery_badge(branches: &[BranchStatus]) -> Markup {
    let mut deliveries = branches.iter().map(|branch| &branch.completion);
    if deliveries
        .clone()
        .any(|delivery| matches!(delivery, CompletionStatus::Hazard(_)))
    {
        badge(Tone::Critical, "Hazard")
    } else if deliveries.any(|delivery| *delivery == CompletionStatus::Pending) {
        badge(Tone::Accent, "Delivering")
    } else {
        badge(Tone::Good, "Committed")
    }
}

/// Returns the cause of an abort, from whichever source still has it.
pub(super) fn abort_cause<'a>(
    status: Option<&'a TransactionStatus>,
    record: Option<&'a HistoryRecord>,
) -> Option<&'a AbortCause> {
    match status {
        Some(TransactionStatus::Aborted(cause)) => Some(cause),
        _ => record?.cause.as_ref(),
    }
}

/// Describes who or what aborted a transaction.
pub(super) fn abort_summary(cause: &AbortCause, record: Option<&HistoryRecord>) -> String {
    let summary = cause.kind.summary();
    match record.and_then(|record| record.cause_database.as_ref()) {
        Some(database) => format!("{summary} in {}", database.name_or_id()),
        None => summary.to_owned(),
    }
}

/// Renders a record's labels, each as a link that searches for it.
pub(super) fn labels(record: &HistoryRecord) -> Markup {
    let labels = record.labels();
    html! {
        @if !labels.is_empty() {
            span.labels {
                @for label in labels {
                    a.label href={ "/transactions?search=" (query_value(&label.to_string())) } {
                        span { (label.key()) "=" } (label.value())
                    }
                }
            }
        }
    }
}

/// Lists the databases that a transaction used.
pub(super) fn databases(status: Option<&TransactionStatus>, record: Option<&HistoryRecord>) -> String {
    let reported = record.iter().flat_map(|record| &record.databases);
    let mut names: Vec<_> = reported.map(Database::name_or_id).collect();
    if let Some(TransactionStatus::Committed { branches, .. }) = status {
        names.extend(branches.iter().map(|branch| branch.resource.name_or_id()));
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
