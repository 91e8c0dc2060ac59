//! The leader's history of recent transactions, which explains why one was slow or aborted.
//!
//! An initiator sends a [`TransactionReport`] beside its proposal. Like routing hints, a report never enters the
//! replicated log and cannot change an outcome. The leader keeps it in memory, and serves a [`HistoryQuery`] with
//! [`HistoryRecord`]s. Their strings come from services and must be escaped for display.

mod report;
mod timeline;

pub use report::{EncodedReport, Label, MAX_LABELS, MAX_REPORT_BYTES, ReportSummary, TransactionReport};
pub use timeline::{SpanKind, Timeline, TimelineSpan};

use crate::auth::Identity;
use crate::database::Database;
use crate::ids::{Gtid, UnixMillis};
use crate::session::{AbortCause, Outcome};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

/// Duration from which a transaction is slow, including its earlier attempts, in microseconds.
pub const SLOW_US: u64 = 1_000_000;

/// Selects records from the history.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum HistoryQuery {
    /// All attempts of the request that this transaction belongs to, oldest first.
    Attempts(Gtid),
    /// A page of the transactions that have all of these labels and pass the filter, newest first.
    Search {
        labels: Vec<Label>,
        filter: HistoryFilter,
        /// Pagination cursor: the last gtid of the previous page.
        after: Option<Gtid>,
        /// Page size; 0 selects the default.
        max_count: u32,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum HistoryFilter {
    All,
    Aborted,
    /// See [`SLOW_US`].
    Slow,
}

/// The result of a [`HistoryQuery`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct HistoryPage {
    /// May be fewer than requested; an empty page ends a search. If several identities have reported on a
    /// transaction, it has one record for each.
    pub records: Vec<HistoryRecord>,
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

/// A decided transaction. It began at its gtid's timestamp.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct HistoryRecord {
    pub gtid: Gtid,
    /// The cause in the replicated log; `None` if the transaction committed.
    pub cause: Option<AbortCause>,
    /// The database of the branch that the cause names, if the leader knows it.
    pub cause_database: Option<Database>,
    pub decided_at: UnixMillis,
    /// Microseconds from the begin until the leader could respond to the initiator. Without a report, it is the
    /// difference of two machines' clocks.
    pub duration_us: u64,
    /// The databases in the timeline and, after an abort, those that the leader knows a branch of.
    pub databases: Vec<Database>,
    /// The attempt that names this one as its previous attempt.
    pub next: Option<Gtid>,
    /// `None` if the initiator sent no readable report to this leader. The leader has named the databases in the
    /// timeline, and appended its own spans.
    pub report: Option<TransactionReport>,
    /// The sender of the report; `None` without TLS.
    pub reporter: Option<Identity>,
}

impl HistoryRecord {
    #[must_use]
    pub const fn outcome(&self) -> Outcome {
        match self.cause {
            Some(_) => Outcome::Aborted,
            None => Outcome::Committed,
        }
    }

    #[must_use]
    pub fn labels(&self) -> &[Label] {
        self.report.as_ref().map_or(&[], |report| &report.labels)
    }

    /// Returns the report's timeline, if there is a report.
    #[must_use]
    pub fn timeline(&self) -> Option<&Timeline> {
        self.report.as_ref().map(|report| &report.timeline)
    }

    /// Returns the gtid of the previous attempt.
    #[must_use]
    pub fn previous(&self) -> Option<Gtid> {
        self.report.as_ref()?.previous
    }

    /// Returns the microseconds since the first attempt began.
    #[must_use]
    pub fn total_us(&self) -> u64 {
        let earlier_us = self.report.as_ref().map_or(0, |one| one.earlier_attempts_us);
        self.duration_us.saturating_add(earlier_us)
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
