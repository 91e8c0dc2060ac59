//! Recall: finds the value of a decided slot whose record has rotted, from what the peers accepted there.
//!
//! A replica finds that the record of a decided slot has rotted. Perhaps no other replica knows that the slot is
//! decided, so none can send the value as such. But a quorum has accepted it, and any value that was accepted there in
//! a higher ballot is the same (P2c). So once a member of every quorum has answered, the value of the highest ballot is
//! the decided one. No promise is needed, since no other value can be decided any more. As in phase 1, a replica that
//! cannot read its own record does not answer.
//!
//! This needs the quorums of that slot. After a later change of members nobody knows them, and only a replica that has
//! learned the value as decided may tell it. That a log is healed from those of the peers is due to Alagappan et al.,
//! *Protocol-Aware Recovery for Consensus-Based Storage* (2018), section 3.4.

use super::members::Members;
use super::{Ballot, Slot};
use alloc::collections::{BTreeMap, BTreeSet};
use bytes::Bytes;
use synod_proto::ids::ReplicaId;

/// What is known of a slot that is being recalled.
#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct Recall {
    /// The replicas that asked for the value, and are sent it.
    pub(crate) wanted_by: BTreeSet<ReplicaId>,
    /// What peers have accepted in the slot; `None`: nothing.
    accepted: BTreeMap<ReplicaId, Option<(Ballot, Bytes)>>,
}

impl Recall {
    /// A peer says what it accepted in `slot`. Returns the decided value, once a member of every quorum has answered.
    pub(crate) fn hear(
        &mut self,
        peer: ReplicaId,
        (slot, accepted): (Slot, Option<(Ballot, Bytes)>),
        members: &Members,
    ) -> Option<Bytes> {
        self.accepted.insert(peer, accepted);
        let highest = self.accepted.values().flatten().max_by_key(|(ballot, _)| *ballot);
        let (ballot, value) = highest?;
        let are_its_members = slot > members.changed_at();
        let is_certain =
            *ballot == Ballot::DECIDED || are_its_members && members.meet_every_quorum(self.accepted.keys());
        is_certain.then(|| value.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::Recall;
    use crate::paxos::members::Members;
    use crate::paxos::{Ballot, Slot, ballot};
    use bytes::Bytes;
    use synod_proto::command::ChangeMembers;
    use synod_proto::ids::ReplicaId;

    const SLOT: Slot = Slot(7);

    fn members() -> Members {
        Members::new([1, 2, 3].map(ReplicaId).into())
    }

    fn record(round: u64, value: &'static str) -> Option<(Ballot, Bytes)> {
        Some((ballot(round, 1), Bytes::from_static(value.as_bytes())))
    }

    /// P2c: of three replicas one has lost its record, so both others must answer, in whatever order.
    #[test]
    fn p2c_the_value_of_the_highest_ballot_in_a_quorum_is_the_decided_one() {
        for [first, second] in [["old", "decided"], ["decided", "old"]] {
            let of = |value| record(if value == "old" { 1 } else { 2 }, value);
            let mut recall = Recall::default();
            assert_eq!(recall.hear(ReplicaId(2), (SLOT, of(first)), &members()), None);
            assert_eq!(
                recall.hear(ReplicaId(2), (SLOT, of(first)), &members()),
                None,
                "it counts once"
            );
            let decided = Some(Bytes::from_static(b"decided"));
            assert_eq!(recall.hear(ReplicaId(3), (SLOT, of(second)), &members()), decided);
        }
    }

    /// A replica that has accepted nothing counts too. One that has learned the value as decided suffices.
    #[test]
    fn nothing_is_an_answer_and_a_learned_value_is_one_for_all() {
        let mut recall = Recall::default();
        assert_eq!(recall.hear(ReplicaId(2), (SLOT, None), &members()), None);
        let decided = Some(Bytes::from_static(b"decided"));
        assert_eq!(
            recall.hear(ReplicaId(3), (SLOT, record(2, "decided")), &members()),
            decided
        );
        let learned = Some((Ballot::DECIDED, Bytes::from_static(b"decided")));
        assert_eq!(
            Recall::default().hear(ReplicaId(2), (SLOT, learned), &members()),
            decided
        );
    }

    /// L6: the voters of today say nothing of the quorum that decided before. Of three voters the second has the value,
    /// the first has lost it, and the third has accepted one that lost; then the second is removed.
    #[test]
    fn l6_behind_a_change_of_members_only_a_learned_value_counts() {
        let mut members = members();
        let remove = ChangeMembers {
            replica: ReplicaId(2),
            incarnation: None,
            voters: [1, 3].map(ReplicaId).into(),
            learners: [].into(),
        };
        members.apply_change(Slot(9), remove);
        let mut recall = Recall::default();
        let lost = record(1, "old");
        assert_eq!(recall.hear(ReplicaId(3), (SLOT, lost.clone()), &members), None);
        let later = Some(Bytes::from_static(b"old"));
        assert_eq!(recall.hear(ReplicaId(3), (Slot(10), lost), &members), later);
    }
}
