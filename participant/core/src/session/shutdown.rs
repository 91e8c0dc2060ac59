//! The first phase of a shutdown. A prepared branch keeps its locks until a process finishes it, and this process may be
//! the last one of its service. So the driver rejects new work, and closes the session once it is drained or a time
//! limit has passed. Draining decides no outcome (T8).

use super::types::Lifecycle;
use super::{PendingRequest, Session, SessionEffect, TrackedBranch, UnfinishedBranch};
use alloc::vec::Vec;
use synod_proto::ids::UnixMillis;
use synod_proto::time::Now;

impl Session {
    /// Returns whether a shutdown has begun. The driver must then reject new branches and calls.
    #[must_use]
    pub fn is_shutting_down(&self) -> bool {
        self.lifecycle != Lifecycle::Running
    }

    /// Returns whether the session is closing. It would not finish a branch that prepares now.
    #[must_use]
    pub fn is_closing(&self) -> bool {
        self.lifecycle == Lifecycle::Closing
    }

    /// Returns whether a shutdown has nothing left to wait for. Commit and abort requests release locks in other
    /// services, but cannot be sent during an outage.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        let is_deciding = self.requests.values().any(PendingRequest::is_decision);
        (!is_deciding || self.outage().is_some())
            && !self.branches.values().any(TrackedBranch::delays_shutdown)
    }

    /// Returns the prepared branches that a shutdown has waited for in vain. Another process's undecided branch is not among them:
    /// it is known only from a listing, and that process has probably finished it since.
    #[must_use]
    pub fn left_prepared(&self, wall: UnixMillis) -> Vec<UnfinishedBranch> {
        self.branches
            .iter()
            .filter(|(_, entry)| entry.delays_shutdown())
            .filter_map(|(branch, entry)| entry.unfinished(*branch, wall))
            .collect()
    }

    pub(super) fn on_drain(&mut self, now: Now, effects: &mut Vec<SessionEffect>) {
        self.lifecycle = self.lifecycle.max(Lifecycle::Draining);
        // An abort may have been missed, and the next inquiry may be seconds away.
        self.send_inquiries(now, effects);
    }
}
