//! Decides whether a transaction commits in one phase (T15).
//!
//! Its database is then the only place of decision. That is safe only if nothing can ask the log, which would call the
//! transaction aborted.

use super::{BranchContent, BranchMode, LocalBranchState, TransactionScope};
use synod_proto::ids::{BranchId, OnePhaseId, ResourceId, UnixMillis};

impl TransactionScope {
    /// Notes that a database can commit in one phase. Call this before a branch [begins](Self::begin) on it.
    pub fn allow_one_phase(&mut self, resource: ResourceId) {
        if self.incoming.is_none() {
            self.one_phase_resource = Some(resource);
        }
    }

    /// Returns whether a new branch is admitted only because it can still commit in one phase.
    pub(super) fn begins_without_coordinator(&self, resource: ResourceId) -> bool {
        !self.votes.involves_coordinator()
            && self.one_phase_resource == Some(resource)
            && self.votes.is_private_with(0)
    }

    /// Closes the scope after successful work, if its only branch may commit in one phase. Otherwise returns `None` and
    /// changes nothing.
    pub fn close_for_one_phase(&mut self, wall: UnixMillis) -> Option<(OnePhaseId, BranchId)> {
        let resource = self.one_phase_resource.filter(|_| !self.is_closed)?;
        let branch = *self.branches.get(&(resource, BranchContent::Work))?;
        let is_ready = branch.mode == BranchMode::Dedicated && branch.state == LocalBranchState::Idle;
        // Every other branch, step or call has left an entry in the vote set, even if it was discarded.
        if !is_ready || !self.votes.is_private_with(1) || wall >= self.votes.deadline() {
            return None;
        }
        self.is_closed = true;
        self.branches.clear();
        self.votes.leave_to_database();
        Some((OnePhaseId::new(branch.id.gtid, resource), branch.id))
    }
}
