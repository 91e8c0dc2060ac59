//! The wait-for graph of global transactions (T28), built from the reports of the sessions.
//!
//! A branch's report names its blocker, and so is an edge. A claim's report says only which transaction the claim belongs to.
//! The lock table knows what the claim is waiting for, so each search derives those edges again. They thus follow a lock at once
//! when it passes to its next holder.

use crate::state_machine::locks::LockTable;
use crate::time::Timestamp;
use alloc::collections::btree_map::Entry;
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::vec::Vec;
use synod_proto::deadlock::{WAIT_TTL, Wait, WaitKind};
use synod_proto::ids::{CallId, ClaimId, ExecutionId, FencingToken, Gtid, LeaseId, ResourceId, SessionId};
use synod_proto::locks::LockName;

/// Maximum number of reports: about 3 MB, which each heartbeat visits. Further waits are left to their timeouts.
const MAX_REPORTS: usize = 16_384;

/// Keeps one session from filling the graph.
pub(crate) const MAX_REPORTS_PER_SESSION: usize = 1_024;

/// Maximum number of edges that one search visits. Most transactions have at most one, so this is about a cycle's length.
const MAX_SEARCHED_EDGES: usize = 256;

#[derive(Clone, Debug, Default)]
pub(super) struct WaitForGraph {
    reports: BTreeMap<ReportId, Report>,
    report_counts: BTreeMap<SessionId, usize>,
    /// The reports of granted claims, by their token. Several transactions can require one lock.
    holders: BTreeMap<FencingToken, BTreeSet<ReportId>>,
}

/// Includes the session, so that none can replace or withdraw the report of another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ReportId {
    pub(super) gtid: Gtid,
    pub(super) subject: Subject,
    pub(super) session: SessionId,
}

/// The part of a transaction that a report is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    Branch(CallId, ExecutionId),
    Claim(LeaseId, ClaimId),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReportedState {
    /// A branch is waiting in this database.
    Blocked(ResourceId, Wait),
    /// This claim had not been granted.
    Queued(LeaseId, ClaimId),
    Held(FencingToken),
}

#[derive(Clone, Copy, Debug)]
struct Report {
    state: ReportedState,
    expires_at: Timestamp,
    /// Whether its session has been asked to end this wait. It then closes no further cycle.
    is_victim: bool,
}

/// The wait of a report's transaction for another one.
#[derive(Clone, Debug)]
pub(super) struct Edge {
    pub(super) report: ReportId,
    pub(super) target: EdgeTarget,
    pub(super) blocker: Gtid,
}

#[derive(Clone, Debug)]
pub(super) enum EdgeTarget {
    Database(ResourceId, WaitKind),
    FencedLock(LockName),
}

impl WaitForGraph {
    pub(super) fn insert(&mut self, now: Timestamp, id: ReportId, state: ReportedState) {
        // The report has crossed the notification. It is not renewed, so a wait that persists is detected again.
        if self
            .reports
            .get(&id)
            .is_some_and(|known| known.is_victim && known.state == state)
        {
            return;
        }
        self.remove(id);
        let session_count = self.report_counts.get(&id.session).copied().unwrap_or(0);
        if self.reports.len() >= MAX_REPORTS || session_count >= MAX_REPORTS_PER_SESSION {
            return;
        }
        self.report_counts.insert(id.session, session_count + 1);
        if let ReportedState::Held(token) = state {
            self.holders.entry(token).or_default().insert(id);
        }
        let report = Report {
            state,
            expires_at: now.plus_duration(WAIT_TTL),
            is_victim: false,
        };
        self.reports.insert(id, report);
    }

    pub(super) fn remove(&mut self, id: ReportId) {
        let Some(report) = self.reports.remove(&id) else {
            return;
        };
        if let Entry::Occupied(mut count) = self.report_counts.entry(id.session) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
        if let ReportedState::Held(token) = report.state
            && let Entry::Occupied(mut holders) = self.holders.entry(token)
        {
            holders.get_mut().remove(&id);
            if holders.get().is_empty() {
                holders.remove();
            }
        }
    }

    pub(super) fn mark_victim(&mut self, id: ReportId) {
        self.reports
            .entry(id)
            .and_modify(|report| report.is_victim = true);
    }

    pub(super) fn expire(&mut self, now: Timestamp) {
        self.remove_where(|_, report| report.expires_at <= now);
    }

    pub(super) fn close_session(&mut self, session: SessionId) {
        if self.report_counts.contains_key(&session) {
            self.remove_where(|id, _| id.session == session);
        }
    }

    fn remove_where(&mut self, filter: impl Fn(&ReportId, &Report) -> bool) {
        let selected = self.reports.iter().filter(|(id, report)| filter(id, report));
        for id in selected.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.remove(id);
        }
    }

    /// Returns the edges of a shortest cycle that begins at `first`, by a breadth-first search.
    pub(super) fn find_cycle(&self, now: Timestamp, locks: &LockTable, first: Gtid) -> Option<Vec<Edge>> {
        let mut reached_by: BTreeMap<Gtid, Edge> = BTreeMap::new();
        let mut queue = VecDeque::from([first]);
        let mut budget = MAX_SEARCHED_EDGES;
        while let Some(waiter) = queue.pop_front() {
            for edge in self.edges_of(now, locks, waiter) {
                budget = budget.checked_sub(1)?;
                if edge.blocker == first {
                    let previous = |later: &Edge| reached_by.remove(&later.report.gtid);
                    let mut cycle: Vec<Edge> = core::iter::successors(Some(edge), previous).collect();
                    cycle.reverse();
                    return Some(cycle);
                }
                if let Entry::Vacant(unreached) = reached_by.entry(edge.blocker) {
                    queue.push_back(unreached.insert(edge).blocker);
                }
            }
        }
        None
    }

    fn edges_of(&self, now: Timestamp, locks: &LockTable, waiter: Gtid) -> impl Iterator<Item = Edge> {
        self.reports_of(now, waiter)
            .flat_map(move |(report, state)| match state {
                ReportedState::Blocked(resource, Wait { kind, blocker }) => Vec::from([Edge {
                    report,
                    target: EdgeTarget::Database(resource, kind),
                    blocker,
                }]),
                ReportedState::Queued(lease, claim) => self.edges_of_claim(now, locks, report, lease, claim),
                ReportedState::Held(_) => Vec::new(),
            })
    }

    fn edges_of_claim(
        &self,
        now: Timestamp,
        locks: &LockTable,
        report: ReportId,
        lease: LeaseId,
        claim: ClaimId,
    ) -> Vec<Edge> {
        let is_waiting = |holder| {
            let mut states = self.reports_of(now, holder);
            states.any(|(_, state)| !matches!(state, ReportedState::Held(_)))
        };
        let mut edges = Vec::new();
        for lock in locks.blocking_locks(lease, claim) {
            // Like a pool, a semaphore counts as blocked only if each of its holders is waiting too.
            if lock.is_semaphore
                && !lock
                    .tokens
                    .iter()
                    .all(|token| self.holders_of(*token).any(is_waiting))
            {
                continue;
            }
            // Parallel parts of one transaction may take turns with a lock.
            let holders = lock.tokens.iter().flat_map(|token| self.holders_of(*token));
            let others = holders.filter(|holder| *holder != report.gtid);
            edges.extend(others.take(MAX_SEARCHED_EDGES).map(|blocker| Edge {
                report,
                target: EdgeTarget::FencedLock(lock.name.clone()),
                blocker,
            }));
        }
        edges
    }

    fn holders_of(&self, token: FencingToken) -> impl Iterator<Item = Gtid> {
        self.holders.get(&token).into_iter().flatten().map(|id| id.gtid)
    }

    /// Returns the current reports of a transaction, except those of victims.
    fn reports_of(&self, now: Timestamp, gtid: Gtid) -> impl Iterator<Item = (ReportId, ReportedState)> {
        let lowest = ReportId {
            gtid,
            subject: Subject::Branch(CallId(0), ExecutionId(0)),
            session: SessionId(0),
        };
        let own = self
            .reports
            .range(lowest..)
            .take_while(move |(id, _)| id.gtid == gtid);
        own.filter(move |(_, report)| !report.is_victim && now < report.expires_at)
            .map(|(id, report)| (*id, report.state))
    }
}
