//! The witness of each database: the branch that it has acknowledged last (T34).
//!
//! A process receives the witness when it attaches the database, and looks for its commit marker. The leader's own witnesses are
//! current. They enter the log beside the `Delivered` commands, so they cost no entry, and a successor's are at most a heartbeat
//! older.

use super::{LeaderContext, LeaderState};
use crate::state_machine::StateMachine;
use synod_proto::ids::{BranchId, ResourceId};
use synod_proto::limits::MAX_CLOCK_SKEW_MS;
use synod_proto::loss::Witness;
use synod_proto::version::ProtocolVersion;

impl LeaderState {
    /// Makes an acknowledged branch the witness of its database.
    pub(super) fn note_witness(&mut self, cx: &LeaderContext<'_>, branch: BranchId, resource: ResourceId) {
        // A database may prune the marker of such a late commit at once, and would then prove nothing.
        if !has_witnesses(cx.machine) || cx.machine.outcomes().is_below_watermark(branch.gtid) {
            return;
        }
        // An earlier transaction may have had a fast clock. Beyond the permitted skew, log time has been set back.
        let now = cx.machine.timestamp();
        let previous = self.witness(cx.machine, resource);
        let earlier = previous.map_or(now, |previous| previous.up_to.min(now.plus(MAX_CLOCK_SKEW_MS)));
        let up_to = now.max(earlier).max(branch.gtid.began_at());
        let witness = Witness { branch, up_to };
        self.witnesses.insert(resource, witness);
        self.queue.push_witness(resource, witness);
    }

    pub(super) fn witness(&self, machine: &StateMachine, resource: ResourceId) -> Option<Witness> {
        let own = self.witnesses.get(&resource).copied();
        own.or_else(|| machine.losses().witness(resource))
    }
}

/// Before the log has that version, the next leader may run a binary that knows nothing of losses.
fn has_witnesses(machine: &StateMachine) -> bool {
    machine.version() >= ProtocolVersion::LOSSES
}
