//! The global deadlock detector (T28): it looks for cycles in the [wait-for graph](super::wait_graph), and chooses their victims.
//!
//! This is centralized detection (Bernstein, Hadzilacos and Goodman, *Concurrency Control and Recovery in Database Systems*,
//! section 3.11). A new cycle must contain the transaction of the newest report, so each report starts one search. The youngest
//! transaction of a cycle is its victim, which lets the oldest one finish.
//!
//! If the cycle has waits for fenced locks, the victim is the youngest of their waiters. A holder may have taken its lock before
//! its transaction began. It would then keep the lock through its retries, and each of them would close the cycle again.
//!
//! The graph is volatile, and the detector only asks a process to fail work that has not voted. A stale or forged edge can
//! therefore cause an abort, and nothing else. Lock timeouts end the deadlocks that it misses.

use super::wait_graph::{Edge, EdgeTarget, ReportId, ReportedState, Subject};
use super::{LeaderContext, LeaderState};
use alloc::vec::Vec;
use synod_proto::deadlock::{ClaimReport, Cycle, CycleWait, MAX_CYCLE_WAITS, WaitReport, WaitTarget};
use synod_proto::ids::SessionId;
use synod_proto::session::SessionResponse;

impl LeaderState {
    pub(super) fn on_wait_report(
        &mut self,
        cx: &mut LeaderContext<'_>,
        session: SessionId,
        report: WaitReport,
    ) {
        let id = ReportId {
            gtid: report.branch.gtid,
            subject: Subject::Branch(report.branch.call, report.branch.execution),
            session,
        };
        match report.wait {
            Some(wait) => self.on_report(cx, id, ReportedState::Blocked(report.resource, wait)),
            None => self.waits.remove(id),
        }
    }

    pub(super) fn on_claim_report(
        &mut self,
        cx: &mut LeaderContext<'_>,
        session: SessionId,
        ClaimReport { gtid, lease, claim }: ClaimReport,
    ) {
        let id = ReportId {
            gtid,
            subject: Subject::Claim(lease, claim),
            session,
        };
        let token = cx.machine.locks().token_of(lease, claim);
        self.on_report(
            cx,
            id,
            token.map_or(ReportedState::Queued(lease, claim), ReportedState::Held),
        );
    }

    fn on_report(&mut self, cx: &mut LeaderContext<'_>, id: ReportId, state: ReportedState) {
        if !self.is_serving || self.check_not_from_future(cx, id.gtid).is_err() {
            return;
        }
        let now = cx.now.monotonic;
        self.waits.insert(now, id, state);
        // A transaction with parallel calls can be in several cycles. Each iteration takes one report out of the search.
        while let Some(cycle) = self.waits.find_cycle(now, cx.machine.locks(), id.gtid) {
            // A decided transaction releases its locks, whatever one of its calls was waiting for.
            let is_decided = |edge: &&Edge| cx.machine.outcomes().record(edge.report.gtid).is_some();
            match cycle.iter().find(is_decided) {
                Some(stale) => self.waits.remove(stale.report),
                None => self.break_cycle(cx, cycle),
            }
        }
    }

    fn break_cycle(&mut self, cx: &mut LeaderContext<'_>, mut edges: Vec<Edge>) {
        let rank = |edge: &Edge| (matches!(edge.target, EdgeTarget::FencedLock(_)), edge.report.gtid);
        let chosen = (0..edges.len()).max_by_key(|&index| rank(&edges[index]));
        edges.rotate_left(chosen.expect("a cycle has an edge"));
        let victim = edges[0].report;
        self.waits.mark_victim(victim);

        let describe = |edge: Edge| CycleWait {
            target: match edge.target {
                EdgeTarget::Database(id, kind) => WaitTarget::Database(cx.machine.databases().get(id), kind),
                EdgeTarget::FencedLock(name) => WaitTarget::FencedLock(name),
            },
            blocker: edge.blocker,
        };
        let cycle = Cycle(edges.into_iter().take(MAX_CYCLE_WAITS).map(describe).collect());
        let branch = match victim.subject {
            Subject::Branch(call, execution) => victim.gtid.branch(call, execution),
            Subject::Claim(..) => victim.gtid.placeholder_branch(),
        };
        cx.stats.deadlock_count += 1;
        self.record_deadlock(cx, victim.gtid, cycle.clone());
        cx.effects
            .respond(victim.session, SessionResponse::Deadlock { branch, cycle });
    }
}
