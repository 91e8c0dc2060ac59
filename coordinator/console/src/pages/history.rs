//! The queries and the markup that the list of transactions shares with a transaction's page.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use maud::{Html, html};
use synod_proto::database::Database;
use synod_proto::environment::WallClock;
use synod_proto::history::{Blocker, HistoryRecord, Label, LockWait, MESSAGE_LABEL};
use synod_proto::ids::{Gtid, UnixMillis};
use synod_proto::limits::MAX_DEADLINE_MS;
use synod_proto::session::{
    AbortCause, BranchStatus, CompletionStatus, InDoubtPage, Outcome, TransactionStatus,
};
use synod_proto::v1;

use crate::poller::{ClusterView, leader_response};
use crate::responses::decode;
use crate::store::{Coverage, HistoryReader, StoreResult};
use crate::widgets::{Tone, badge, counted, elapsed, notice, prose, query_value, time};

/// A slow transaction reports every second, and the console follows more often. Older news is out of date.
const MAX_LAG_MS: u64 = 5_000;

/// A lock wait is reported twice per second.
const MAX_WAIT_REPORT_INTERVAL_MS: u64 = 1_500;

const MAX_GAPS_SHOWN: usize = 3;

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
pub(super) fn limits(coverage: &Coverage) -> Html {
    html! {
        @if let Some(at) = coverage.begins_at { "The history begins at " (time(at)) ". " }
        "It lacks fast transactions without a branch, call or lock, and the labels of one whose initiator crashed within 1 s."
    }
}

/// Warns of the gaps that may hide a transaction which began in this period.
pub(super) fn gaps(coverage: &Coverage, period: RangeInclusive<UnixMillis>) -> Html {
    let latest_decision = period.end().plus(MAX_DEADLINE_MS);
    let gaps = coverage
        .gaps
        .iter()
        .rev()
        .filter(|[from, to]| to >= period.start() && *from <= latest_decision);
    let gaps = Vec::from_iter(gaps);
    let is_behind =
        coverage.ends_at.plus(MAX_LAG_MS) < WallClock::system().now() && coverage.ends_at <= latest_decision;
    html! {
        @if is_behind || !gaps.is_empty() {
            div id="gaps" { (notice(Tone::Neutral, &html! {
                strong { "The history has gaps" }
                @if is_behind {
                    p { @match coverage.begins_at {
                        Some(_) => { "It ends at " (time(coverage.ends_at)) ": the console cannot reach a leader, or is catching up." }
                        None => { "The console has not reached a leader yet." }
                    } }
                }
                @for [from, to] in gaps.iter().take(MAX_GAPS_SHOWN) {
                    p { "Transactions may be missing for " (elapsed(to.0.saturating_sub(from.0).saturating_mul(1000))) ", up to " (time(*to)) "." }
                }
                @if gaps.len() > MAX_GAPS_SHOWN { p { "And " (counted((gaps.len() - MAX_GAPS_SHOWN) as u64, "earlier gap")) "." } }
                @if !gaps.is_empty() { p.muted { "A gap is the time around a change of leader, or a time when the console was down for longer than the leader remembers." } }
            })) }
        }
    }
}

/// Returns the outcome in the outcome table or, once that has expired, the one in the history.
pub(super) fn outcome(status: Option<&TransactionStatus>, record: Option<&HistoryRecord>) -> Option<Outcome> {
    match status {
        Some(TransactionStatus::Committed { .. }) => Some(Outcome::Committed),
        Some(TransactionStatus::Aborted(_)) => Some(Outcome::Aborted),
        _ => record?.outcome(),
    }
}

/// Returns whether a transaction without an outcome has reported its progress just now.
pub(super) fn is_running(record: &HistoryRecord) -> bool {
    !record.is_decided && WallClock::system().now() <= record.recorded_at.plus(MAX_LAG_MS)
}

/// Returns whether a lock wait was reported just now.
pub(super) fn is_waiting(record: &HistoryRecord, wait: &LockWait) -> bool {
    is_running(record) && record.recorded_at <= wait.seen_at.plus(MAX_WAIT_REPORT_INTERVAL_MS)
}

pub(super) fn status_badge(status: Option<&TransactionStatus>, record: Option<&HistoryRecord>) -> Html {
    match (status, outcome(status, record)) {
        (Some(TransactionStatus::Committed { branches, .. }), _) => delivery_badge(branches),
        (_, Some(Outcome::Committed)) => badge(Tone::Good, "Committed"),
        (_, Some(Outcome::Aborted)) => badge(Tone::Critical, "Aborted"),
        _ if record.is_some_and(is_running) => badge(Tone::Accent, "Running"),
        (Some(TransactionStatus::Undecided), _) => badge(Tone::Warning, "Undecided"),
        (Some(_), _) => badge(Tone::Neutral, "Expired"),
        (None, _) => badge(Tone::Neutral, "Unknown"),
    }
}

/// Renders the state of a commit's delivery.
pub(super) fn delivery_badge(branches: &[BranchStatus]) -> Html {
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

/// Returns the cause of an abort, from whichever source still has it. Only the history has a service's text.
pub(super) fn abort_cause<'a>(
    status: Option<&'a TransactionStatus>,
    record: Option<&'a HistoryRecord>,
) -> Option<&'a AbortCause> {
    let logged = match status {
        Some(TransactionStatus::Aborted(cause)) => Some(cause),
        _ => None,
    };
    record.and_then(|record| record.cause.as_ref()).or(logged)
}

/// A record of each transaction that has blocked another, if the history has one.
pub(super) struct Blockers(BTreeMap<Gtid, HistoryRecord>);

impl Blockers {
    pub(super) fn of<'a>(
        reader: &HistoryReader,
        records: impl Iterator<Item = &'a HistoryRecord>,
    ) -> StoreResult<Self> {
        let mut blockers = BTreeMap::new();
        for wait in records.flat_map(|record| &record.lock_waits) {
            if let Blocker::Transaction(gtid) = wait.blocker {
                blockers.extend(reader.get(gtid)?.into_iter().next().map(|record| (gtid, record)));
            }
        }
        Ok(Self(blockers))
    }

    /// Says behind whom a transaction has waited.
    pub(super) fn explain(&self, record: &HistoryRecord, wait: &LockWait) -> Html {
        html! {
            @if is_waiting(record, wait) { "Waiting" } @else { "Waited" } " for a lock in " (wait.database.name_or_id()) ", behind "
            @match &wait.blocker {
                Blocker::Transaction(gtid) if *gtid == record.gtid => { "another of its own branches" }
                Blocker::Transaction(gtid) => {
                    "the transaction " (link(*gtid)) " " @if let Some(blocker) = self.0.get(gtid) { (labels(blocker.labels())) }
                }
                Blocker::Other(text) => { (prose(text)) }
            }
        }
    }
}

pub(super) fn link(gtid: Gtid) -> Html {
    let gtid = gtid.to_string();
    html! { a href={ "/transactions/" (gtid) } { code { (gtid) } } }
}

/// Renders the name of a transaction: its labels, or else its gtid.
pub(super) fn title(gtid: Gtid, labels: &[Label]) -> Html {
    html! {
        @if labels.is_empty() { code { (gtid.to_string()) } }
        span.names { @for label in labels {
            span.name { span.muted { (label.key()) "=" } (label.value()) }
        } }
    }
}

/// Renders a message's id as a link that searches for the transactions of its handlers (T39).
pub(super) fn message_link(id: &str) -> Html {
    let search = query_value(&format!("{MESSAGE_LABEL}={id}"));
    html! {
        a title="Find the transactions that this message has started, if its consumer is transactional" href={ "/transactions?search=" (search) } { code { (id) } }
    }
}

/// Renders labels, each as a link that searches for it.
pub(super) fn labels(labels: &[Label]) -> Html {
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

/// Renders a duration of the record, which is a lower bound if the history lacks the decision.
pub(super) fn duration(record: &HistoryRecord, duration_us: u64) -> Html {
    html! { @if !record.is_decided { "≥ " } (elapsed(duration_us)) }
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
