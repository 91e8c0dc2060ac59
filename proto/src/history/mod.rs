//! The leader's history of recent transactions, which explains why one was slow or aborted.
//!
//! An initiator sends a [`TransactionReport`] beside its proposal, and earlier if it is slow. Any service reports the
//! [`Blocker`] of a branch that waits for a lock. Like routing hints, a report never enters the
//! replicated log and cannot change an outcome. The leader keeps it in memory, and serves a [`HistoryQuery`] with
//! [`HistoryRecord`]s and [`HistoryEvent`]s. Their strings come from services and must be escaped for display.

mod event;
mod record;
mod report;
mod timeline;

pub use event::{
    DeliveryReport, HistoryEvent, HistoryEventKind, MAX_DELIVERY_REPORTS, MAX_EVENTS, MAX_SIMILAR_EVENTS,
    MessagePurpose, PublishedMessage, STEPS_CONSUMER, step_of_topic,
};
pub use record::{Blocker, HistoryRecord, LockWait, MAX_ATTEMPTS, MAX_LOCK_WAITS};
pub use report::{EncodedReport, Label, MAX_LABELS, MAX_REPORT_BYTES, ReportSummary, TransactionReport};
pub use timeline::{DISCARDED, SpanKind, Timeline, TimelineSpan};

use crate::ids::{Gtid, UnixMillis};
use crate::session::Outcome;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

/// The key of the label with which a handler's transaction names the id of its message.
pub const MESSAGE_LABEL: &str = "message";

/// Duration from which a transaction is slow, including its earlier attempts, in microseconds.
pub const SLOW_US: u64 = 1_000_000;

/// Selects records from the history.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum HistoryQuery {
    /// All attempts of the request that this transaction belongs to, oldest first.
    Attempts(Gtid),
    /// A page of the transactions that have all of these labels and pass the filter, newest first. Of a request's
    /// attempts that match, it has only the last.
    Search {
        labels: Vec<Label>,
        filter: HistoryFilter,
        /// Pagination cursor: the last gtid of the previous page.
        after: Option<Gtid>,
        /// Page size; 0 selects the default.
        max_count: u32,
    },
    /// A page of what the leader has recorded after the given number, in that order, and not
    /// [merged](HistoryRecord::merge_into). If its [`since`](HistoryCoverage::since) differs, it starts from its
    /// beginning.
    Follow { since: UnixMillis, after: u64 },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum HistoryFilter {
    All,
    Aborted,
    /// See [`SLOW_US`].
    Slow,
}

/// The result of a [`HistoryQuery`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct HistoryPage {
    /// May be fewer than requested; an empty page ends a search. If several identities have reported on a
    /// transaction, it has one record for each.
    pub records: Vec<HistoryRecord>,
    /// In the order of their arrival. A search returns none.
    pub events: Vec<HistoryEvent>,
    pub coverage: HistoryCoverage,
}

impl HistoryPage {
    /// Explains why the result of [`HistoryQuery::Attempts`] lacks the decided transaction that was asked for, or an
    /// earlier attempt. Returns `None` if nothing is missing.
    pub fn explain_gaps(
        &self,
        gtid: Gtid,
        outcome: Option<Outcome>,
        format_time: impl Fn(UnixMillis) -> String,
    ) -> Option<String> {
        let is_missing = |gtid: &Gtid| self.records.iter().all(|record| record.gtid != *gtid);
        if is_missing(&gtid) {
            let reason = self.coverage.explain_missing(gtid, outcome, format_time);
            return Some(format!("this transaction is not in the history: {reason}"));
        }
        let earlier = self
            .records
            .iter()
            .filter_map(HistoryRecord::previous)
            .find(is_missing)?;
        let reason = self
            .coverage
            .explain_missing(earlier, Some(Outcome::Aborted), format_time);
        Some(format!(
            "the earlier attempt {earlier} is not in the history: {reason}"
        ))
    }
}

/// Explains a record without a report.
pub const NO_REPORT: &str = "this leader has no report from the initiator, so the labels and the timeline are \
     unknown; the initiator may have stopped, may still be running, or does not use the library";

/// The decisions that the history is complete for. All times are by the leader's clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct HistoryCoverage {
    /// When this leader took over.
    pub since: UnixMillis,
    /// Decision time of the latest evicted fast commit.
    pub fast_evicted_up_to: Option<UnixMillis>,
    /// The same for slow, aborted and retried transactions.
    pub notable_evicted_up_to: Option<UnixMillis>,
    /// For [`HistoryQuery::Follow`]: the number to continue after. If it has advanced by more than the number of
    /// records and events, the others were evicted.
    pub followed_up_to: u64,
}

impl HistoryCoverage {
    /// Explains which transactions a search cannot find, to follow "... in the history: ".
    pub fn explain_search(
        &self,
        filter: HistoryFilter,
        format_time: impl Fn(UnixMillis) -> String,
    ) -> String {
        let fast = self.fast_evicted_up_to.filter(|_| filter == HistoryFilter::All);
        let mut reasons = Vec::from([leader_changed(&format_time(self.since))]);
        reasons.extend(fast.map(|time| evicted(FAST, &format_time(time))));
        let notable = self.notable_evicted_up_to;
        reasons.extend(notable.map(|time| evicted(NOTABLE, &format_time(time))));
        reasons.join("; ")
    }

    /// Explains why a decided transaction has no record, to follow "... in the history: ". `outcome` is
    /// `None` if it is unknown.
    fn explain_missing(
        &self,
        gtid: Gtid,
        outcome: Option<Outcome>,
        format_time: impl Fn(UnixMillis) -> String,
    ) -> String {
        let filter = match outcome {
            Some(Outcome::Aborted) => HistoryFilter::Aborted,
            Some(Outcome::Committed) | None => HistoryFilter::All,
        };
        let began_at = gtid.began_at();
        let fast = self.fast_evicted_up_to.filter(|_| filter == HistoryFilter::All);
        let evictions = [(FAST, fast), (NOTABLE, self.notable_evicted_up_to)].into_iter();
        let evictions: Vec<String> = evictions
            .filter_map(|(what, time)| Some((what, time.filter(|time| began_at <= *time)?)))
            .map(|(what, time)| evicted(what, &format_time(time)))
            .collect();
        // The gtid's timestamp is from another clock, so it may not single out a reason.
        match began_at < self.since || evictions.is_empty() {
            true => self.explain_search(filter, format_time),
            false => evictions.join("; "),
        }
    }
}

const FAST: &str = "fast commits";
const NOTABLE: &str = "slow, aborted and retried transactions";

fn leader_changed(time: &str) -> String {
    format!("a change of leader clears it, and the current leader took over at {time}")
}

fn evicted(what: &str, time: &str) -> String {
    format!("{what} decided up to {time} were evicted")
}

#[cfg(test)]
mod tests;
