//! The leader's history of decided and slow transactions, with their initiators' reports. See [`synod_proto::history`].
//!
//! It is diagnostic state: no decision reads it, and each leader starts its own. It consists of four ring buffers.
//! Fast commits are nearly all of the traffic and have one to themselves, and so have the progress of slow
//! transactions and the events after outcomes. None can evict the slow, aborted and retried transactions in the fourth.
//!
//! Recording only appends, and has no index to maintain. A transaction may therefore have several entries: for its
//! progress, for its decision, and for each request that arrived afterwards with a report. `query` scans and merges them.

mod events;
mod query;
mod ring;

use super::{LeaderContext, LeaderState};
use crate::time::Timestamp;
use alloc::boxed::Box;
use alloc::vec::Vec;
use events::{EventEntry, EventRing};
use ring::{AbortDetails, EntryKind, HistoryEntry, HistoryRing};
use synod_proto::auth::{Identity, Principal};
use synod_proto::deadlock::Cycle;
use synod_proto::history::{DeliveryReport, EncodedReport, HistoryEventKind, ReportSummary};
use synod_proto::ids::{Gtid, ResourceId, UnixMillis};
use synod_proto::limits::MAX_BRANCHES;
use synod_proto::routing::RoutedBranch;
use synod_proto::session::{AbortCause, Decision, Progress};

/// Progress and events get these fractions of the history's size. The other two rings share the rest equally.
const PROGRESS_DIVISOR: usize = 10;
const EVENTS_DIVISOR: usize = 5;

#[derive(Clone, Debug, Default)]
pub(crate) struct History {
    since: UnixMillis,
    /// The number of the latest entry.
    entry_count: u64,
    progress: HistoryRing,
    fast: HistoryRing,
    notable: HistoryRing,
    events: EventRing,
}

/// A report that is waiting for its transaction's outcome.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct PendingReport {
    encoded: EncodedReport,
    reporter: Option<Identity>,
    received_at: Timestamp,
}

impl PendingReport {
    pub(super) fn new(encoded: EncodedReport, principal: &Principal, received_at: Timestamp) -> Self {
        let reporter = match principal {
            Principal::Insecure => None,
            Principal::Authenticated(subject) => Some(subject.identity().clone()),
        };
        Self {
            encoded,
            reporter,
            received_at,
        }
    }

    pub(super) fn into_encoded(self) -> EncodedReport {
        self.encoded
    }
}

/// A decision as the history records it.
#[derive(Clone, Copy, Debug)]
pub(super) struct DecisionEvent<'a> {
    pub(super) gtid: Gtid,
    pub(super) decision: &'a Decision,
    pub(super) decided_at: UnixMillis,
    /// Whether the outcome was decided just now. Otherwise, only a report is worth an entry.
    pub(super) is_first: bool,
}

impl History {
    pub(super) fn begin(&mut self, now: UnixMillis) {
        self.since = now;
    }

    pub(super) fn size_bytes(&self) -> usize {
        self.progress.size_bytes()
            + self.fast.size_bytes()
            + self.notable.size_bytes()
            + self.events.size_bytes()
    }

    /// Appends an entry to its ring. `max_bytes` is the size of the whole history.
    fn push(&mut self, entry: HistoryEntry, report: &[u8], max_bytes: usize) {
        let progress_bytes = max_bytes / PROGRESS_DIVISOR;
        let ring = match entry.kind {
            EntryKind::Progress(_) => return self.progress.push(entry, report, progress_bytes),
            EntryKind::Commit { .. } if entry.previous().is_none() && !entry.is_slow() => &mut self.fast,
            EntryKind::Commit { .. } | EntryKind::Abort(_) | EntryKind::Deadlock(_) => &mut self.notable,
        };
        ring.push(
            entry,
            report,
            (max_bytes - progress_bytes - max_bytes / EVENTS_DIVISOR) / 2,
        );
    }

    fn next_number(&mut self) -> u64 {
        self.entry_count += 1;
        self.entry_count
    }
}

impl LeaderState {
    pub(crate) fn history(&self) -> Option<&History> {
        self.is_serving.then_some(&self.history)
    }

    pub(crate) fn take_history(&mut self) -> Option<History> {
        self.is_serving.then(|| core::mem::take(&mut self.history))
    }

    /// Appends a decision to the history. `branches` are those of the proposal.
    pub(super) fn record_history(
        &mut self,
        cx: &LeaderContext<'_>,
        event: DecisionEvent<'_>,
        report: Option<&PendingReport>,
        branches: impl Iterator<Item = RoutedBranch>,
    ) {
        let report = report.and_then(|one| Some((one, ReportSummary::split(one.encoded.as_bytes())?.0)));
        if !self.is_serving || !event.is_first && report.is_none() {
            return;
        }
        let kind = match event.decision {
            Decision::Committed => EntryKind::Commit {
                branch_count: branches.count(),
            },
            Decision::Aborted(cause) => EntryKind::Abort(self.abort_details(event.gtid, cause, branches)),
            Decision::Mismatch | Decision::Expired | Decision::Done => return,
        };
        let entry = HistoryEntry {
            number: self.history.next_number(),
            gtid: event.gtid,
            recorded_at: event.decided_at,
            decision_us: report.map_or(0, |(one, _)| {
                u32::try_from(cx.now.monotonic.since(one.received_at)).unwrap_or(u32::MAX)
            }),
            summary: report.map(|(_, summary)| summary),
            reporter: report.and_then(|(one, _)| one.reporter.clone()),
            kind,
        };
        let encoded = report.map_or(&[][..], |(one, _)| one.encoded.as_bytes());
        self.history
            .push(entry, encoded, cx.config.limits.max_history_bytes);
    }

    pub(super) fn record_progress(
        &mut self,
        cx: &LeaderContext<'_>,
        principal: &Principal,
        progress: Progress,
    ) {
        // A console deletes by age, so it would keep a gtid from the future in place of real ones.
        if !self.is_serving || self.check_not_from_future(cx, progress.gtid).is_err() {
            return;
        }
        let report = PendingReport::new(progress.report, principal, cx.now.monotonic);
        let encoded = report.encoded.as_bytes();
        let entry = HistoryEntry {
            number: self.history.next_number(),
            gtid: progress.gtid,
            recorded_at: cx.now.wall,
            decision_us: 0,
            summary: ReportSummary::split(encoded).map(|(summary, _)| summary),
            reporter: report.reporter.clone(),
            kind: EntryKind::Progress(progress.lock_wait.map(Box::new)),
        };
        self.history
            .push(entry, encoded, cx.config.limits.max_history_bytes);
    }

    pub(super) fn record_deadlock(&mut self, cx: &LeaderContext<'_>, victim: Gtid, cycle: Cycle) {
        let entry = HistoryEntry {
            number: self.history.next_number(),
            gtid: victim,
            recorded_at: cx.now.wall,
            decision_us: 0,
            summary: None,
            reporter: None,
            kind: EntryKind::Deadlock(Box::new(cycle)),
        };
        self.history.push(entry, &[], cx.config.limits.max_history_bytes);
    }

    pub(super) fn record_deliveries(
        &mut self,
        cx: &LeaderContext<'_>,
        resource: ResourceId,
        reports: Vec<DeliveryReport>,
    ) {
        for DeliveryReport { message, age_ms } in reports {
            if self.check_not_from_future(cx, message.gtid).is_ok() {
                let at = cx.now.wall.minus(age_ms.into());
                self.record_event(cx, resource, at, HistoryEventKind::Delivered(Box::new(message)));
            }
        }
    }

    pub(super) fn record_event(
        &mut self,
        cx: &LeaderContext<'_>,
        resource: ResourceId,
        at: UnixMillis,
        kind: HistoryEventKind,
    ) {
        let entry = EventEntry {
            number: self.history.next_number(),
            resource,
            at,
            kind,
        };
        let max_bytes = cx.config.limits.max_history_bytes / EVENTS_DIVISOR;
        self.history.events.push(entry, max_bytes);
    }

    /// Collects the databases of an aborted transaction, which its outcome record does not have.
    fn abort_details(
        &self,
        gtid: Gtid,
        cause: &AbortCause,
        proposed: impl Iterator<Item = RoutedBranch>,
    ) -> Box<AbortDetails> {
        let shared = self.voting.shared_branches(gtid);
        let named = proposed.chain(shared).map(|routed| routed.branch);
        let (mut databases, mut cause_database) = (Vec::<ResourceId>::new(), None);
        for branch in named.chain(self.inquiries.unresolved.to_commit(gtid)) {
            if cause.branch == Some((branch.call, branch.execution)) {
                cause_database = Some(branch.resource);
            }
            if databases.len() < MAX_BRANCHES && !databases.contains(&branch.resource) {
                databases.push(branch.resource);
            }
        }
        Box::new(AbortDetails {
            cause: cause.clone(),
            cause_database,
            databases,
        })
    }
}
