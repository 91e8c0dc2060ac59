//! A ring buffer of history entries and their reports, bounded in bytes.

use alloc::borrow::Cow;
use alloc::boxed::Box;
use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::ops::Range;
use synod_proto::auth::Identity;
use synod_proto::deadlock::{Cycle, CycleWait, WaitTarget};
use synod_proto::history::{Blocker, ReportSummary, SLOW_US};
use synod_proto::ids::{Gtid, ResourceId, UnixMillis};
use synod_proto::session::AbortCause;

#[derive(Clone, Debug)]
pub(super) struct HistoryEntry {
    /// Consecutive across all rings.
    pub(super) number: u64,
    pub(super) gtid: Gtid,
    pub(super) recorded_at: UnixMillis,
    /// Microseconds from the arrival of the report until the leader could respond.
    pub(super) decision_us: u32,
    /// `None` if there is no report.
    pub(super) summary: Option<ReportSummary>,
    pub(super) reporter: Option<Identity>,
    pub(super) kind: EntryKind,
}

#[derive(Clone, Debug)]
pub(super) enum EntryKind {
    /// With a lock wait, if there is one.
    Progress(Option<Box<(ResourceId, Blocker)>>),
    /// The transaction was chosen as the victim of this cycle.
    Deadlock(Box<Cycle>),
    Commit {
        branch_count: usize,
    },
    Abort(Box<AbortDetails>),
}

#[derive(Clone, Debug)]
pub(super) struct AbortDetails {
    pub(super) cause: AbortCause,
    pub(super) cause_database: Option<ResourceId>,
    pub(super) databases: Vec<ResourceId>,
}

impl HistoryEntry {
    pub(super) fn abort(&self) -> Option<&AbortDetails> {
        match &self.kind {
            EntryKind::Abort(details) => Some(details),
            EntryKind::Progress(_) | EntryKind::Deadlock(_) | EntryKind::Commit { .. } => None,
        }
    }

    pub(super) fn previous(&self) -> Option<Gtid> {
        self.summary.as_ref()?.previous
    }

    /// Adds up monotonic intervals if there is a report, so that clock skew cannot make a transaction look slow.
    pub(super) fn duration_us(&self) -> u64 {
        match &self.summary {
            Some(one) => u64::from(one.work_us) + u64::from(one.leader_wait_us) + u64::from(self.decision_us),
            None => self
                .recorded_at
                .minus(self.gtid.began_at().0)
                .0
                .saturating_mul(1000),
        }
    }

    pub(super) fn is_slow(&self) -> bool {
        let earlier_us = self.summary.as_ref().map_or(0, |one| one.earlier_attempts_us);
        self.duration_us().saturating_add(earlier_us) >= SLOW_US
    }

    fn size_bytes(&self) -> usize {
        let boxed_bytes = match &self.kind {
            EntryKind::Abort(abort) => {
                size_of::<AbortDetails>() + abort.cause.text.len() + size_of_val(abort.databases.as_slice())
            }
            EntryKind::Progress(Some(wait)) => match &wait.1 {
                Blocker::Other(text) => size_of_val(&**wait) + text.len(),
                Blocker::Transaction(_) => size_of_val(&**wait),
            },
            EntryKind::Deadlock(cycle) => {
                let wait_bytes = |one: &CycleWait| match &one.target {
                    WaitTarget::Database(database, _) => size_of_val(one) + database.name.as_str().len(),
                    WaitTarget::FencedLock(name) => size_of_val(one) + name.as_str().len(),
                };
                size_of::<Cycle>() + cycle.0.iter().map(wait_bytes).sum::<usize>()
            }
            EntryKind::Progress(None) | EntryKind::Commit { .. } => 0,
        };
        size_of::<(Self, Range<u64>)>() + boxed_bytes
    }
}

/// The entries in order of arrival. Reports are copied into one buffer, because a slice of a request would keep its
/// whole receive buffer alive. A full ring does not allocate.
#[derive(Clone, Debug, Default)]
pub(super) struct HistoryRing {
    /// Each entry with the position of its report among all report bytes that were ever appended.
    entries: VecDeque<(HistoryEntry, Range<u64>)>,
    reports: VecDeque<u8>,
    /// The position of the first byte in `reports`.
    reports_start: u64,
    entry_bytes: usize,
    evicted_up_to: Option<UnixMillis>,
}

/// An entry with access to its report.
#[derive(Clone, Copy, Debug)]
pub(super) struct StoredEntry<'a> {
    pub(super) entry: &'a HistoryEntry,
    position: &'a Range<u64>,
    ring: &'a HistoryRing,
}

impl HistoryRing {
    /// Appends an entry, and evicts the oldest ones to stay within `max_bytes`.
    pub(super) fn push(&mut self, entry: HistoryEntry, report: &[u8], max_bytes: usize) {
        let entry_bytes = entry.size_bytes();
        while self.size_bytes() + entry_bytes + report.len() > max_bytes {
            let Some((oldest, position)) = self.entries.pop_front() else {
                self.evicted_up_to = self.evicted_up_to.max(Some(entry.recorded_at));
                return;
            };
            self.reports.drain(..self.index_of(position.end));
            self.reports_start = position.end;
            self.entry_bytes -= oldest.size_bytes();
            self.evicted_up_to = self.evicted_up_to.max(Some(oldest.recorded_at));
        }
        let start = self.reports_start + self.reports.len() as u64;
        self.entries
            .push_back((entry, start..start + report.len() as u64));
        self.reports.extend(report);
        self.entry_bytes += entry_bytes;
    }

    pub(super) fn size_bytes(&self) -> usize {
        self.entry_bytes + self.reports.len()
    }

    /// Returns the latest time among the evicted entries.
    pub(super) fn evicted_up_to(&self) -> Option<UnixMillis> {
        self.evicted_up_to
    }

    /// Returns the entries with a greater number, oldest first.
    pub(super) fn after(&self, number: u64) -> impl DoubleEndedIterator<Item = StoredEntry<'_>> {
        let start = self.entries.partition_point(|(entry, _)| entry.number <= number);
        self.entries.range(start..).map(|(entry, position)| StoredEntry {
            entry,
            position,
            ring: self,
        })
    }

    fn index_of(&self, position: u64) -> usize {
        usize::try_from(position - self.reports_start).expect("the position is within the buffer")
    }
}

impl<'a> StoredEntry<'a> {
    /// Returns the encoded report, which is empty if there is none.
    pub(super) fn report(self) -> Cow<'a, [u8]> {
        let ring = self.ring;
        let (start, end) = (
            ring.index_of(self.position.start),
            ring.index_of(self.position.end),
        );
        let (front, back) = ring.reports.as_slices();
        match start.checked_sub(front.len()) {
            Some(start) => Cow::Borrowed(&back[start..end - front.len()]),
            None if end <= front.len() => Cow::Borrowed(&front[start..end]),
            None => Cow::Owned(ring.reports.range(start..end).copied().collect()),
        }
    }
}
