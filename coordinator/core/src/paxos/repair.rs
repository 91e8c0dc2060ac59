//! Slot repair: recovers the value of a decided slot whose record is corrupt from what the peers accepted in
//! it.
//!
//! It is possible that no other replica knows the slot to be decided, so none can send the value as such. But
//! a quorum accepted it, and any value accepted there in a higher ballot is the same (P2c). Once the
//! responses intersect every quorum, the value with the highest ballot is therefore the decided one. No
//! promise is needed, since no other value can be decided anymore. As in phase 1, a replica that cannot read
//! its own record does not respond.
//!
//! This requires that slot's quorums, which are unknown after a later membership change. Then only a value
//! that a replica learned as decided counts. Repairing a log from peers follows Alagappan et al.,
//! *Protocol-Aware Recovery for Consensus-Based Storage* (2018), section 3.4.

use super::members::Membership;
use super::{Ballot, Slot};
use alloc::collections::{BTreeMap, BTreeSet};
use bytes::Bytes;
use synod_proto::ids::ReplicaId;

/// State of one slot's repair.
#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct SlotRepair {
    /// The replicas that requested the value and will be sent it.
    pub(crate) wanted_by: BTreeSet<ReplicaId>,
    /// The ballot and value that each peer accepted in the slot, if any.
    accepted: BTreeMap<ReplicaId, Option<(Ballot, Bytes)>>,
}

impl SlotRepair {
    /// Records what a peer accepted in `slot`. Returns the decided value once the responses intersect every
    /// quorum.
    pub(crate) fn on_response(
        &mut self,
        peer: ReplicaId,
        slot: Slot,
        accepted: Option<(Ballot, Bytes)>,
        members: &Membership,
    ) -> Option<Bytes> {
        self.accepted.insert(peer, accepted);
        let highest = self.accepted.values().flatten().max_by_key(|(ballot, _)| *ballot);
        let (ballot, value) = highest?;
        let has_same_members = slot > members.changed_at();
        let is_certain = *ballot == Ballot::DECIDED
            || has_same_members && members.intersects_every_quorum(self.accepted.keys());
        is_certain.then(|| value.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::SlotRepair;
    use crate::paxos::members::Membership;
    use crate::paxos::{Ballot, Slot, ballot};
    use bytes::Bytes;
    use synod_proto::command::MembershipChange;
    use synod_proto::ids::ReplicaId;

    const SLOT: Slot = Slot(7);

    fn members() -> Membership {
        Membership::new([1, 2, 3].map(ReplicaId).into())
    }

    fn record(round: u64, value: &'static str) -> Option<(Ballot, Bytes)> {
        Some((ballot(round, 1), Bytes::from_static(value.as_bytes())))
    }

    /// P2c: if one of three replicas lost its record, both others must respond, in any order.
    #[test]
    fn p2c_the_value_of_the_highest_ballot_in_a_quorum_is_the_decided_one() {
        for [first, second] in [["old", "decided"], ["decided", "old"]] {
            let of = |value| record(if value == "old" { 1 } else { 2 }, value);
            let mut repair = SlotRepair::default();
            assert_eq!(
                repair.on_response(ReplicaId(2), SLOT, of(first), &members()),
                None
            );
            assert_eq!(
                repair.on_response(ReplicaId(2), SLOT, of(first), &members()),
                None,
                "a duplicate counts once"
            );
            let decided = Some(Bytes::from_static(b"decided"));
            assert_eq!(
                repair.on_response(ReplicaId(3), SLOT, of(second), &members()),
                decided
            );
        }
    }

    /// A replica that accepted nothing counts too. A single learned value suffices.
    #[test]
    fn empty_response_counts_and_a_learned_value_suffices() {
        let mut repair = SlotRepair::default();
        assert_eq!(repair.on_response(ReplicaId(2), SLOT, None, &members()), None);
        let decided = Some(Bytes::from_static(b"decided"));
        assert_eq!(
            repair.on_response(ReplicaId(3), SLOT, record(2, "decided"), &members()),
            decided
        );
        let learned = Some((Ballot::DECIDED, Bytes::from_static(b"decided")));
        assert_eq!(
            SlotRepair::default().on_response(ReplicaId(2), SLOT, learned, &members()),
            decided
        );
    }

    /// L6: the current voters say nothing about an earlier quorum. Of three voters, the first lost the value,
    /// the second has it, and the third accepted a losing one; then the second is removed.
    #[test] // Covers L6.
    fn only_a_learned_value_counts_below_a_membership_change() {
        let mut members = members();
        let remove = MembershipChange {
            replica: ReplicaId(2),
            incarnation: None,
            voters: [1, 3].map(ReplicaId).into(),
            learners: [].into(),
            addresses: [].into(),
        };
        members.apply_change(Slot(9), remove);
        let mut repair = SlotRepair::default();
        let lost = record(1, "old");
        assert_eq!(
            repair.on_response(ReplicaId(3), SLOT, lost.clone(), &members),
            None
        );
        let later = Some(Bytes::from_static(b"old"));
        assert_eq!(repair.on_response(ReplicaId(3), Slot(10), lost, &members), later);
    }
}
