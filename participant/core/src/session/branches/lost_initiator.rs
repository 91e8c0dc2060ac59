//! Releases the branches of an initiator that the leader reports as lost (T17).

use super::TrackedBranch;
use crate::session::{Session, SessionEffect};
use alloc::vec::Vec;
use synod_proto::ids::{InstanceTag, ResourceId};
use synod_proto::time::Now;

impl Session {
    /// Cancels the initiator's unprepared branches, which is always safe, and inquires about its prepared
    /// ones. The initiator may have left further prepared branches in `resources`, which are therefore listed.
    pub(in crate::session) fn on_initiator_lost(
        &mut self,
        now: Now,
        initiator: InstanceTag,
        resources: &[ResourceId],
        effects: &mut Vec<SessionEffect>,
    ) {
        for (&branch, entry) in &self.branches {
            if matches!(entry, TrackedBranch::Working) && branch.gtid.initiator() == initiator {
                effects.push(SessionEffect::Cancel { branch });
            }
        }
        self.inquire_for_initiator(now, initiator, effects);
        for resource in resources {
            if let Some(state) = self.resources.get_mut(resource) {
                state.lost_initiators.insert(initiator);
                self.on_list_timer(now, *resource, effects);
            }
        }
    }

    /// Inquires about the in-doubt branches of this initiator's transactions, regardless of their backoff.
    pub(super) fn inquire_for_initiator(
        &mut self,
        now: Now,
        initiator: InstanceTag,
        effects: &mut Vec<SessionEffect>,
    ) {
        for branch in self.in_doubt(..) {
            if branch.gtid.initiator() == initiator {
                self.inquire(now, branch, effects);
            }
        }
    }
}
