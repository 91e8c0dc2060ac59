//! The members: which replicas vote, each on which directory, and which of them together are a quorum.
//!
//! Only the log changes this value. The members that a replica knows once it has applied a slot hold for every slot
//! above it, in both phases, because a change is a barrier in the log:
//!
//! - The entry holds nothing else. A replica that is put on a new directory has no vote on that entry. So those who
//!   have accepted the entry remember it, and every later candidate hears of it from one of them.
//! - Nothing is proposed above the entry before it is applied. A candidate that finds a change in phase 1 completes and
//!   applies it, and begins phase 1 anew, because its promises came from the former members.
//!
//! A replica votes on one directory. The founders of the cluster vote on that of their first start, which their peers
//! know from the handshake. An entry admits every other directory: that of a new replica, and that of a replica which
//! lost its own, or was refused with it, and so has forgotten votes. The entry names an incarnation that has never
//! voted. Votes of the old incarnation count up to the slot of the entry, votes of the new one above it, so no quorum
//! mixes the two. The replica takes part once it has applied the entry, and has promised what a quorum of the others
//! had promised.
//!
//! A new replica learns first. It is sent the log and accepts like any other, but has no vote before an entry promotes
//! it.
//!
//! This is the reconfiguration of Lamport, *Paxos Made Simple*, section 3, with a window of one.

use super::Slot;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};
use synod_proto::command::ChangeMembers;
use synod_proto::ids::{Incarnation, ReplicaId};

/// A directory that the log has admitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Member {
    pub incarnation: Incarnation,
    /// The slot of the entry that admitted it.
    pub since: Slot,
}

/// The members for the slots above the last applied one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Members {
    /// Empty as long as the log names no voters. Then the founders vote, see [`or_founders`](Self::or_founders).
    voters: BTreeSet<ReplicaId>,
    learners: BTreeSet<ReplicaId>,
    admitted: BTreeMap<ReplicaId, Member>,
    removed: BTreeMap<ReplicaId, Slot>,
    changed_at: Slot,
}

impl Members {
    /// Before the log says anything: these replicas, each on its first directory.
    #[must_use]
    pub fn new(founders: BTreeSet<ReplicaId>) -> Self {
        Self {
            voters: founders,
            ..Self::default()
        }
    }

    /// The members that the log names. Until it names any, the founders vote. They are not part of the replicated
    /// state: a replica that joined later was made with others, and must reach the same state.
    #[must_use]
    pub fn or_founders(&self, founders: &BTreeSet<ReplicaId>) -> Self {
        let mut members = self.clone();
        if members.voters.is_empty() {
            members.voters.clone_from(founders);
        }
        members
    }

    #[must_use]
    pub fn voters(&self) -> &BTreeSet<ReplicaId> {
        &self.voters
    }

    /// Replicas that are sent the log and have no vote.
    #[must_use]
    pub fn learners(&self) -> &BTreeSet<ReplicaId> {
        &self.learners
    }

    /// Whether it votes or learns.
    #[must_use]
    pub fn contains(&self, replica: ReplicaId) -> bool {
        self.voters.contains(&replica) || self.learners.contains(&replica)
    }

    pub(crate) fn others(&self, own: ReplicaId) -> impl Iterator<Item = ReplicaId> {
        let all = self.voters.iter().chain(&self.learners);
        all.copied().filter(move |one| *one != own)
    }

    /// How many voters are a quorum, in both phases.
    pub(crate) fn quorum_count(&self) -> usize {
        self.voters.len() / 2 + 1
    }

    /// Whether the voters among these replicas, each named once, are a quorum.
    pub(crate) fn is_quorum<'a>(&self, replicas: impl IntoIterator<Item = &'a ReplicaId>) -> bool {
        self.count_of(replicas) >= self.quorum_count()
    }

    /// Whether every quorum has a member among these replicas.
    pub(crate) fn meet_every_quorum<'a>(&self, replicas: impl IntoIterator<Item = &'a ReplicaId>) -> bool {
        self.count_of(replicas) + self.quorum_count() > self.voters.len()
    }

    fn count_of<'a>(&self, replicas: impl IntoIterator<Item = &'a ReplicaId>) -> usize {
        let counted = replicas.into_iter().filter(|one| self.voters.contains(one));
        counted.count()
    }

    /// Where the log has admitted a member; `None`: it counts on its first directory.
    #[must_use]
    pub fn admitted(&self, replica: ReplicaId) -> Option<Member> {
        self.admitted.get(&replica).copied()
    }

    /// Where the log has removed a replica that is no member now.
    #[must_use]
    pub fn removed(&self, replica: ReplicaId) -> Option<Slot> {
        self.removed.get(&replica).copied()
    }

    /// The last slot that changed anything here.
    #[must_use]
    pub fn changed_at(&self) -> Slot {
        self.changed_at
    }

    /// The replicas that a slot above this one has admitted or removed. What was known of them before is out of date.
    pub(crate) fn renewed_above(&self, slot: Slot) -> impl Iterator<Item = ReplicaId> {
        let admitted = self
            .admitted
            .iter()
            .map(|(replica, member)| (*replica, member.since));
        let all = admitted.chain(self.removed.iter().map(|(replica, since)| (*replica, *since)));
        all.filter(move |(_, since)| *since > slot)
            .map(|(replica, _)| replica)
    }

    /// Applies a change, which holds for the slots above this one.
    pub(crate) fn apply_change(&mut self, slot: Slot, change: ChangeMembers) {
        let replica = change.replica;
        (self.voters, self.learners) = (change.voters, change.learners);
        self.changed_at = slot;
        if let Some(incarnation) = change.incarnation {
            let since = slot;
            self.admitted.insert(replica, Member { incarnation, since });
            self.removed.remove(&replica);
        } else if !self.contains(replica) {
            self.admitted.remove(&replica);
            self.removed.insert(replica, slot);
        }
    }
}

/// Joined as in `1, 2, 3`.
pub(crate) fn list(replicas: &BTreeSet<ReplicaId>) -> String {
    let replicas: Vec<String> = replicas.iter().map(ToString::to_string).collect();
    replicas.join(", ")
}
