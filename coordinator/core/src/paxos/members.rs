//! Cluster membership: which replicas vote, on which data directories, and what constitutes a quorum.
//!
//! Only the log changes the membership. The membership after a slot is applied holds for all later slots, in
//! both Paxos phases, because a change is a barrier in the log:
//!
//! - The entry contains nothing else. A replica that is moved to a new data directory does not vote on that
//!   entry. The replicas that accepted the entry therefore remember it, and every later candidate learns of
//!   it from one of them.
//! - Nothing is proposed above the entry until it is applied. A candidate that finds a change in phase 1
//!   completes and applies it, then repeats phase 1, because its promises came from the previous membership.
//!
//! A replica votes on exactly one data directory. The initial members vote on that of their first start,
//! which their peers know from the handshake. Every other data directory must be admitted by an entry: that
//! of a new replica, and that of a replica whose directory was lost or rejected and which has therefore lost
//! votes. The entry names an incarnation that has never voted. Votes of the old incarnation count up to the
//! entry's slot and votes of the new one above it, so no quorum mixes the two. The replica participates once
//! it has applied the entry and has promised what a quorum of the others had promised.
//!
//! A new replica starts as a learner. It receives and accepts the log like any other, but does not vote until
//! an entry promotes it.
//!
//! This is the reconfiguration scheme of Lamport, *Paxos Made Simple*, section 3, with a window of one.

use super::Slot;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};
use synod_proto::command::MembershipChange;
use synod_proto::ids::{Incarnation, ReplicaId};

/// A data directory that the log has admitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct AdmittedMember {
    pub incarnation: Incarnation,
    /// Slot of the entry that admitted it.
    pub since: Slot,
}

/// The membership for the slots above the last applied one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Membership {
    /// Empty until the log names the voters; meanwhile the initial members vote. See
    /// [`or_initial_members`](Self::or_initial_members).
    voters: BTreeSet<ReplicaId>,
    learners: BTreeSet<ReplicaId>,
    /// The members' addresses, as of the last change.
    addresses: BTreeMap<ReplicaId, String>,
    admitted: BTreeMap<ReplicaId, AdmittedMember>,
    removed: BTreeMap<ReplicaId, Slot>,
    changed_at: Slot,
}

impl Membership {
    /// Creates the initial membership: these replicas, each on its first data directory.
    #[must_use]
    pub fn new(initial_members: BTreeSet<ReplicaId>) -> Self {
        Self {
            voters: initial_members,
            ..Self::default()
        }
    }

    /// Returns the membership in the log, or the initial members if it names none. These are not replicated
    /// state: a replica that joined later was created with a different set and must reach the same state.
    #[must_use]
    pub fn or_initial_members(&self, initial_members: &BTreeSet<ReplicaId>) -> Self {
        let mut members = self.clone();
        if members.voters.is_empty() {
            members.voters.clone_from(initial_members);
        }
        members
    }

    #[must_use]
    pub fn voters(&self) -> &BTreeSet<ReplicaId> {
        &self.voters
    }

    /// Returns the non-voting replicas.
    #[must_use]
    pub fn learners(&self) -> &BTreeSet<ReplicaId> {
        &self.learners
    }

    /// Returns whether the replica is a voter or a learner.
    #[must_use]
    pub fn contains(&self, replica: ReplicaId) -> bool {
        self.voters.contains(&replica) || self.learners.contains(&replica)
    }

    pub(crate) fn others(&self, own: ReplicaId) -> impl Iterator<Item = ReplicaId> {
        let all = self.voters.iter().chain(&self.learners);
        all.copied().filter(move |one| *one != own)
    }

    /// Returns the quorum size, which is the same in both phases.
    pub(crate) fn quorum_count(&self) -> usize {
        self.voters.len() / 2 + 1
    }

    /// Returns whether the voters among these distinct replicas form a quorum.
    pub(crate) fn is_quorum<'a>(&self, replicas: impl IntoIterator<Item = &'a ReplicaId>) -> bool {
        self.count_of(replicas) >= self.quorum_count()
    }

    /// Returns whether these replicas intersect every quorum.
    pub(crate) fn intersects_every_quorum<'a>(
        &self,
        replicas: impl IntoIterator<Item = &'a ReplicaId>,
    ) -> bool {
        self.count_of(replicas) + self.quorum_count() > self.voters.len()
    }

    fn count_of<'a>(&self, replicas: impl IntoIterator<Item = &'a ReplicaId>) -> usize {
        let counted = replicas.into_iter().filter(|one| self.voters.contains(one));
        counted.count()
    }

    /// Returns a member's admission, or `None` if it is on its first data directory.
    #[must_use]
    pub fn admitted(&self, replica: ReplicaId) -> Option<AdmittedMember> {
        self.admitted.get(&replica).copied()
    }

    /// Returns the address that the log records for a member. There is none before the first change.
    #[must_use]
    pub fn address(&self, replica: ReplicaId) -> Option<&str> {
        self.addresses.get(&replica).map(String::as_str)
    }

    /// Returns the slot that removed a replica that is not currently a member.
    #[must_use]
    pub fn removed(&self, replica: ReplicaId) -> Option<Slot> {
        self.removed.get(&replica).copied()
    }

    /// Returns the slot of the last membership change.
    #[must_use]
    pub fn changed_at(&self) -> Slot {
        self.changed_at
    }

    /// Returns the replicas admitted or removed above this slot. Earlier knowledge of them is stale.
    pub(crate) fn renewed_above(&self, slot: Slot) -> impl Iterator<Item = ReplicaId> {
        let admitted = self
            .admitted
            .iter()
            .map(|(replica, member)| (*replica, member.since));
        let all = admitted.chain(self.removed.iter().map(|(replica, since)| (*replica, *since)));
        all.filter(move |(_, since)| *since > slot)
            .map(|(replica, _)| replica)
    }

    /// Applies a change, which takes effect for the slots above this one.
    pub(crate) fn apply_change(&mut self, slot: Slot, change: MembershipChange) {
        let replica = change.replica;
        (self.voters, self.learners) = (change.voters, change.learners);
        self.addresses = change.addresses;
        self.changed_at = slot;
        if let Some(incarnation) = change.incarnation {
            let since = slot;
            self.admitted
                .insert(replica, AdmittedMember { incarnation, since });
            self.removed.remove(&replica);
        } else if !self.contains(replica) {
            self.admitted.remove(&replica);
            self.removed.insert(replica, slot);
        }
    }
}

/// Formats replica ids as `1, 2, 3`.
pub(crate) fn list(replicas: &BTreeSet<ReplicaId>) -> String {
    let replicas: Vec<String> = replicas.iter().map(ToString::to_string).collect();
    replicas.join(", ")
}
