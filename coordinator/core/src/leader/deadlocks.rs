//! The global deadlock detector (T28): a wait-for graph of the waits that sessions report.
//!
//! This is centralized detection (Bernstein, Hadzilacos and Goodman, *Concurrency Control and Recovery in Database Systems*,
//! section 3.11). A new cycle must contain the newest edge, so each report starts one search. The youngest transaction of a cycle
//! is its victim, which lets the oldest one finish.
//!
//! The graph is volatile, and the detector only asks a process to fail work that has not voted. A stale or forged edge can
//! therefore cause an abort, and nothing else. Lock timeouts end the deadlocks that it misses.

use super::{LeaderContext, LeaderState};
use crate::time::Timestamp;
use alloc::collections::btree_map::Entry;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;
use synod_proto::deadlock::{Cycle, CycleWait, MAX_CYCLE_WAITS, WAIT_TTL, Wait, WaitReport};
use synod_proto::ids::{BranchId, CallId, ExecutionId, Gtid, ResourceId, SessionId};
use synod_proto::session::SessionResponse;

/// Maximum number of edges: about 3 MB, which each heartbeat visits. Further waits are left to their timeouts.
const MAX_EDGES: usize = 16_384;

/// Keeps one session from filling the graph.
pub(crate) const MAX_EDGES_PER_SESSION: usize = 1_024;

/// Maximum number of edges that one search visits. Most transactions have at most one, so this is about a cycle's length.
const MAX_SEARCHED_EDGES: usize = 256;

#[derive(Clone, Debug, Default)]
pub(super) struct WaitForGraph {
    edges: BTreeMap<EdgeId, Edge>,
    edge_counts: BTreeMap<SessionId, usize>,
}

/// Includes the session, so that none can replace or withdraw the report of another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct EdgeId {
    waiter: BranchId,
    session: SessionId,
}

#[derive(Clone, Copy, Debug)]
struct Edge {
    resource: ResourceId,
    wait: Wait,
    expires_at: Timestamp,
    /// Whether its session has been asked to end this wait. It then closes no further cycle.
    is_victim: bool,
}

impl LeaderState {
    pub(super) fn on_wait_report(
        &mut self,
        cx: &mut LeaderContext<'_>,
        session: SessionId,
        report: WaitReport,
    ) {
        if !self.is_serving || self.check_not_from_future(cx, report.branch.gtid).is_err() {
            return;
        }
        let now = cx.now.monotonic;
        let id = EdgeId {
            waiter: report.branch,
            session,
        };
        match report.wait {
            Some(wait) => self.waits.insert(now, id, report.resource, wait),
            None => return self.waits.remove(id),
        }
        // A transaction with parallel calls can be in several cycles. Each iteration takes one edge out of the search.
        while let Some(cycle) = self.waits.find_cycle(now, id) {
            // A decided transaction releases its locks, whatever one of its calls was waiting for.
            let is_decided = |edge: &&EdgeId| cx.machine.outcomes().record(edge.waiter.gtid).is_some();
            match cycle.iter().find(is_decided) {
                Some(&stale) => self.waits.remove(stale),
                None => self.break_cycle(cx, cycle),
            }
        }
    }

    fn break_cycle(&mut self, cx: &mut LeaderContext<'_>, mut edges: Vec<EdgeId>) {
        let youngest = (0..edges.len()).max_by_key(|&index| edges[index].waiter.gtid);
        edges.rotate_left(youngest.expect("a cycle has an edge"));
        let victim = edges[0];
        self.waits
            .edges
            .entry(victim)
            .and_modify(|edge| edge.is_victim = true);

        let describe = |id: &EdgeId| {
            let edge = self.waits.edges[id];
            CycleWait {
                database: cx.machine.databases().get(edge.resource),
                wait: edge.wait,
            }
        };
        let cycle = Cycle(edges.iter().take(MAX_CYCLE_WAITS).map(describe).collect());
        let branch = victim.waiter;
        cx.stats.deadlock_count += 1;
        self.record_deadlock(cx, branch.gtid, cycle.clone());
        cx.effects
            .respond(victim.session, SessionResponse::Deadlock { branch, cycle });
    }
}

impl WaitForGraph {
    pub(super) fn expire(&mut self, now: Timestamp) {
        self.remove_where(|_, edge| edge.expires_at <= now);
    }

    pub(super) fn close_session(&mut self, session: SessionId) {
        if self.edge_counts.contains_key(&session) {
            self.remove_where(|id, _| id.session == session);
        }
    }

    fn insert(&mut self, now: Timestamp, id: EdgeId, resource: ResourceId, wait: Wait) {
        let session_count = self.edge_counts.get(&id.session).copied().unwrap_or(0);
        match self.edges.get(&id) {
            // The report has crossed the notification. The edge is not renewed, so a wait that persists is detected again.
            Some(known) if known.is_victim && known.wait == wait => return,
            Some(_) => {}
            None if self.edges.len() >= MAX_EDGES || session_count >= MAX_EDGES_PER_SESSION => return,
            None => _ = self.edge_counts.insert(id.session, session_count + 1),
        }
        let edge = Edge {
            resource,
            wait,
            expires_at: now.plus_duration(WAIT_TTL),
            is_victim: false,
        };
        self.edges.insert(id, edge);
    }

    fn remove(&mut self, id: EdgeId) {
        if self.edges.remove(&id).is_some()
            && let Entry::Occupied(mut count) = self.edge_counts.entry(id.session)
        {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }

    fn remove_where(&mut self, filter: impl Fn(&EdgeId, &Edge) -> bool) {
        let selected = self.edges.iter().filter(|(id, edge)| filter(id, edge));
        for id in selected.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.remove(id);
        }
    }

    /// Returns the edges of a shortest cycle that begins with `first`, by a breadth-first search.
    fn find_cycle(&self, now: Timestamp, first: EdgeId) -> Option<Vec<EdgeId>> {
        let mut reached_by = BTreeMap::new();
        let mut queue = VecDeque::from([self.edges.get_key_value(&first)?]);
        let mut visited_count = 0;
        while let Some((&id, edge)) = queue.pop_front() {
            visited_count += 1;
            let blocker = edge.wait.blocker;
            if edge.is_victim || edge.expires_at <= now || reached_by.contains_key(&blocker) {
                continue;
            }
            if blocker == first.waiter.gtid {
                let previous = |later: &EdgeId| reached_by.get(&later.waiter.gtid).copied();
                let mut cycle: Vec<EdgeId> = core::iter::successors(Some(id), previous).collect();
                cycle.reverse();
                return Some(cycle);
            }
            reached_by.insert(blocker, id);
            let budget = MAX_SEARCHED_EDGES - visited_count - queue.len();
            queue.extend(self.edges_of(blocker).take(budget));
        }
        None
    }

    fn edges_of(&self, waiter: Gtid) -> impl Iterator<Item = (&EdgeId, &Edge)> {
        let lowest = EdgeId {
            waiter: waiter.branch(CallId(0), ExecutionId(0)),
            session: SessionId(0),
        };
        self.edges
            .range(lowest..)
            .take_while(move |(id, _)| id.waiter.gtid == waiter)
    }
}
