//! Divergence detection: replicas compare digests of their states, which must be equal.
//!
//! Replicas apply the same entries, so their states can diverge only if a majority of data directories was
//! restored from copies, which is forbidden. A query's result would then depend on the replica that serves
//! it. Each replica therefore sends a digest at every 64th slot, and again to each new process of a peer,
//! since a divergence may predate both processes. A replica that differs from an agreeing quorum stops
//! serving queries and never leads. A machine that computes a wrong state from the correct log is not
//! detected.

use super::Replica;
use crate::effects::{Effects, Notice, Unsynced};
use crate::paxos::members::Membership;
use crate::paxos::{PeerMessage, Slot};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::vec::Vec;
use synod_proto::ids::ReplicaId;

/// Number of milestones whose digests are kept, since one replica may be ahead of another.
const MAX_MILESTONES: usize = 16;

/// Each replica's state digest, by milestone.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct DivergenceDetector {
    digests: BTreeMap<Slot, BTreeMap<ReplicaId, u64>>,
    /// Peers whose state differs from this replica's.
    pub(super) differing: BTreeSet<ReplicaId>,
}

impl DivergenceDetector {
    fn note(&mut self, slot: Slot, replica: ReplicaId, digest: u64) {
        self.digests.entry(slot).or_default().insert(replica, digest);
        while self.digests.len() > MAX_MILESTONES {
            self.digests.pop_first();
        }
    }

    /// Compares the digests for this slot with that of `own`. Returns the newly diverged peers, and whether a
    /// quorum agrees on a different state.
    fn compare(&mut self, slot: Slot, own: ReplicaId, members: &Membership) -> (Vec<ReplicaId>, bool) {
        let digests = self.digests.get(&slot);
        let Some((digests, own)) = digests.and_then(|digests| Some((digests, digests.get(&own)?))) else {
            return (Vec::new(), false);
        };
        let mut newly_diverged = Vec::new();
        let mut by_digest: BTreeMap<u64, BTreeSet<ReplicaId>> = BTreeMap::new();
        for (replica, digest) in digests {
            if digest == own {
                self.differing.remove(replica);
                continue;
            }
            by_digest.entry(*digest).or_default().insert(*replica);
            if self.differing.insert(*replica) {
                newly_diverged.push(*replica);
            }
        }
        let agrees = by_digest.values().any(|replicas| members.is_quorum(replicas));
        (newly_diverged, agrees)
    }
}

impl Replica {
    /// Sends the digest to all peers if the slot just applied is a milestone.
    pub(super) fn send_digest(&mut self, slot: Slot, effects: &mut Effects<Unsynced>) {
        let (milestone, digest) = self.machine.milestone();
        if milestone != slot {
            return;
        }
        if !self.loading {
            for peer in self.others() {
                effects.send_early(peer, PeerMessage::StateDigest { slot, digest });
            }
        }
        self.on_digest(self.config.replica, slot, digest, effects);
    }

    /// Records the last milestone's digest at startup, possibly from a checkpoint.
    pub(super) fn record_initial_digest(&mut self) {
        let (slot, digest) = self.machine.milestone();
        if slot != Slot::ZERO {
            self.divergence.note(slot, self.config.replica, digest);
        }
    }

    /// Sends the last milestone's digest to a peer's new process.
    pub(super) fn send_last_digest(&self, peer: ReplicaId, effects: &mut Effects<Unsynced>) {
        let (slot, digest) = self.machine.milestone();
        if slot != Slot::ZERO {
            effects.send_gated(peer, PeerMessage::StateDigest { slot, digest });
        }
    }

    pub(super) fn on_digest(
        &mut self,
        from: ReplicaId,
        slot: Slot,
        digest: u64,
        effects: &mut Effects<Unsynced>,
    ) {
        self.divergence.note(slot, from, digest);
        let (newly_diverged, agrees) = self.divergence.compare(slot, self.config.replica, &self.members);
        if !agrees {
            for peer in newly_diverged {
                effects.notice(Notice::PeerDiverged { peer, slot });
            }
            return;
        }
        if self.has_diverged {
            return;
        }
        self.has_diverged = true;
        let text = format!(
            "the state at slot {slot} diverges from that of a majority, so this replica no longer \
             serves queries; stop it, move its data directory away, start it on an empty one, and run \
             `synod member readmit`"
        );
        self.cannot_apply = Some(text.clone());
        effects.notice(Notice::CannotApply { slot, text });
        self.become_follower(None, "the state diverges from that of a majority", effects);
    }
}
