//! A replica's durable Paxos state, and the batches in which it is written.
//!
//! Every batch carries the whole [`DurableMeta`], which is small. Corruption of a batch in the middle of the log
//! therefore loses no promise, only accepted values, which [`RecoveredState::unreadable`] lists.

use super::{AcceptedValue, Ballot, Slot};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use synod_proto::ids::{Incarnation, ProcessNonce, ReplicaId};

/// The last known identity of a peer's data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct PeerIdentity {
    pub incarnation: Incarnation,
    /// Highest start counter seen.
    pub start: u64,
    /// The process of that start. It is unique, since the counter is synced before the process sends
    /// anything.
    pub process: ProcessNonce,
}

/// A replica's durable metadata. The latest copy on disk is authoritative.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct DurableMeta {
    /// Highest ballot promised. Never decreases.
    pub promised: Ballot,
    /// Number of process starts on this data directory. Incremented and synced before the first message is
    /// sent.
    pub start: u64,
    /// Gap-free prefix of decided slots whose latest local records hold the decided values. May trail what
    /// was known before a crash, but never runs ahead.
    pub decided_up_to: Slot,
    /// Highest slot for which a record was ever written.
    pub accepted_up_to: Slot,
    /// The peers' data directories and, under this replica's id, its own once it has been admitted.
    pub peers: BTreeMap<ReplicaId, PeerIdentity>,
    /// The new incarnation of a data directory that was rejected. It had never voted when it was chosen, so
    /// the log may admit it.
    pub renewed: Option<Incarnation>,
}

impl DurableMeta {
    /// Returns the current incarnation of the data directory that was created as `incarnation`.
    #[must_use]
    pub fn current_incarnation(&self, incarnation: Incarnation) -> Incarnation {
        self.renewed.unwrap_or(incarnation)
    }

    /// Returns whether this data directory was rejected and has not voted since.
    #[must_use]
    pub fn was_rejected(&self, own: ReplicaId) -> bool {
        self.renewed
            .is_some_and(|incarnation| !self.was_admitted(own, incarnation))
    }

    /// Returns whether this data directory was ever admitted as `incarnation`.
    #[must_use]
    pub fn was_admitted(&self, own: ReplicaId, incarnation: Incarnation) -> bool {
        let own = self.peers.get(&own);
        own.is_some_and(|seen| seen.incarnation == incarnation)
    }

    /// Returns whether this data directory was admitted for a replica other than `own`.
    #[must_use]
    pub fn belongs_to_other_replica(&self, own: ReplicaId, incarnation: Incarnation) -> bool {
        self.peers
            .iter()
            .any(|(id, seen)| *id != own && seen.incarnation == incarnation)
    }
}

/// A group of records made durable by one sync. They are written in order, and a later record of a slot
/// supersedes an earlier one.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct WriteBatch {
    /// The metadata as of the end of this batch.
    pub meta: DurableMeta,
    pub accepted: Vec<AcceptedValue>,
}

/// The state recovered from the log at startup, apart from the values.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveredState {
    /// The latest metadata; the default in a new data directory.
    pub meta: DurableMeta,
    /// The slots whose latest record is readable, with its ballot.
    pub readable: BTreeMap<Slot, Ballot>,
    /// The slots whose latest record is or may be corrupt. They must not be treated as empty.
    pub unreadable: BTreeSet<Slot>,
    /// Records up to this slot were compacted into a checkpoint. The other fields do not cover them.
    pub compacted_up_to: Slot,
}
