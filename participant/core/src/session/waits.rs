//! The session's part of deadlock detection (T28): it keeps the leader's copy of this process's waits current, and accepts
//! the choice of a victim only for a wait that still exists.

use super::{Session, SessionEffect};
use alloc::vec::Vec;
use core::time::Duration;
use synod_proto::deadlock::{Cycle, CycleWait, Wait, WaitReport, WaitTarget};
use synod_proto::ids::BranchId;
use synod_proto::session::SessionRequest;
use synod_proto::time::{Now, Timestamp};

/// Time after which an unchanged wait or claim is reported again, so that it does not expire and reaches a new leader.
pub const WAIT_REPEAT_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, Debug)]
pub(super) struct ReportedWait {
    wait: Wait,
    repeat_at: Timestamp,
}

impl Session {
    pub(super) fn on_waiting(&mut self, now: Now, report: WaitReport, effects: &mut Vec<SessionEffect>) {
        let known = self.waits.get(&report.branch).copied();
        let is_unchanged = known.map(|known| known.wait) == report.wait;
        if is_unchanged && known.is_none_or(|known| now.monotonic < known.repeat_at) {
            return;
        }
        self.waits.remove(&report.branch);
        if !self.can_report_for(report.resource) {
            return;
        }
        if let Some(wait) = report.wait {
            let repeat_at = now.monotonic.plus_duration(WAIT_REPEAT_INTERVAL);
            self.waits.insert(report.branch, ReportedWait { wait, repeat_at });
        }
        self.send(SessionRequest::Waiting(report), effects);
    }

    pub(super) fn on_deadlock(&self, branch: BranchId, cycle: Cycle, effects: &mut Vec<SessionEffect>) {
        let is_current = |&CycleWait { ref target, blocker }: &CycleWait| match *target {
            WaitTarget::Database(_, kind) => {
                let known = self.waits.get(&branch);
                known.is_some_and(|known| known.wait == Wait { kind, blocker })
            }
            // Only the scope knows whether its work still awaits the lock.
            WaitTarget::FencedLock(_) => true,
        };
        if cycle.0.first().is_some_and(is_current) {
            effects.push(SessionEffect::FailVictim { branch, cycle });
        }
    }
}
