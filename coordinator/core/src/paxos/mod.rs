//! Multi-Paxos: consensus on a sequence of opaque values.
//!
//! A new leader runs a single phase 1 for all undecided slots, and then pipelines phase 2 (Lamport,
//! *Paxos Made Simple*, section 3; van Renesse and Altinbuken, *Paxos Made Moderately Complex*). An election
//! starts with a pre-vote, so that a replica that cannot win does not disrupt the others (Ongaro, *Consensus:
//! Bridging Theory and Practice*, section 9.6). The winner need not have an up-to-date log; it catches up.
//! The cluster therefore does not livelock if only a lagging replica can reach a quorum (Ng et al.,
//! *Omni-Paxos*, section 3).
//!
//! [`members`] defines voters and quorums. [`acceptor`] owns the [`durable`] state. `election` handles
//! timeouts and pre-vote. `proposer` runs both phases of a ballot. [`learner`] turns accepted values into a
//! gap-free decided prefix. `repair` recovers the value of a decided slot whose record is corrupt. All of
//! them treat values as opaque bytes.

pub mod acceptor;
pub mod durable;
pub(crate) mod election;
pub mod learner;
pub mod members;
pub(crate) mod proposer;
pub(crate) mod repair;

use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;
use bytes::Bytes;
use core::fmt;
use serde::{Deserialize, Serialize};
use synod_proto::ids::{ClusterId, Incarnation, ProcessNonce, ReplicaId, UnixMillis};
use synod_proto::version::ProtocolVersion;

/// A position in the replicated log, starting at 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Slot(pub u64);

impl Slot {
    /// The position before the first slot.
    pub const ZERO: Self = Self(0);

    /// Returns the next slot. Saturates, because a peer's message may name the maximum, although no log
    /// reaches it.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

impl fmt::Display for Slot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

/// A ballot number, ordered by round, replica and start. Because `start` counts process starts, a restarted
/// replica never reuses a ballot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Ballot {
    pub round: u64,
    pub replica: ReplicaId,
    /// Start counter of the proposing process.
    pub start: u64,
}

impl Ballot {
    /// Lower than every ballot that can be proposed.
    pub const ZERO: Self = Self {
        round: 0,
        replica: ReplicaId(0),
        start: 0,
    };

    /// The ballot under which a replica records a value that it learned as decided rather than accepted. It
    /// is higher than every ballot that can be proposed, so a candidate that sees it must choose that value.
    pub const DECIDED: Self = Self {
        round: u64::MAX,
        replica: ReplicaId(u8::MAX),
        start: u64::MAX,
    };

    /// Returns whether a replica may propose in this ballot, that is, it is neither [`ZERO`](Self::ZERO) nor
    /// [`DECIDED`](Self::DECIDED).
    #[must_use]
    pub const fn is_proposable(self) -> bool {
        0 < self.round && self.round < Self::DECIDED.round
    }
}

impl fmt::Display for Ballot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.round, self.replica, self.start)
    }
}

#[cfg(test)]
pub(crate) fn ballot(round: u64, replica: u8) -> Ballot {
    Ballot {
        round,
        replica: ReplicaId(replica),
        start: 1,
    }
}

/// Returns the no-op value, which a new leader proposes for slots in which nothing was accepted.
#[must_use]
pub fn noop() -> Bytes {
    Bytes::new()
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct AcceptedValue {
    pub slot: Slot,
    pub ballot: Ballot,
    /// The encoded entry.
    pub value: Bytes,
}

/// A byte position in a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct CheckpointPosition {
    /// Last slot that the checkpoint covers.
    pub slot: Slot,
    /// Byte offset from the start of the checkpoint.
    pub offset: u64,
}

/// A chunk of a checkpoint in a snapshot transfer.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct CheckpointChunk {
    /// Position of the chunk's first byte.
    pub at: CheckpointPosition,
    /// Total length of the checkpoint, in bytes.
    pub length: u64,
    pub bytes: Bytes,
}

impl CheckpointChunk {
    /// Returns the position of the next chunk, or `None` after the last.
    #[must_use]
    pub fn next(&self) -> Option<CheckpointPosition> {
        let offset = self.at.offset.saturating_add(self.bytes.len() as u64);
        (offset < self.length).then_some(CheckpointPosition { offset, ..self.at })
    }
}

/// A message between replicas, with its sender and recipient.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Envelope {
    pub from: ReplicaId,
    /// The sending process. If a data directory was copied, two processes claim to be the same replica.
    pub process: ProcessNonce,
    pub to: ReplicaId,
    pub message: PeerMessage,
}

/// The cluster that a replica belongs to, according to its data directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ClusterIdentity {
    /// The initial members that the data directory was created for.
    pub initial_members: BTreeSet<ReplicaId>,
    /// The cluster id, once the replica has learned it.
    pub cluster_id: Option<ClusterId>,
    /// Whether the data directory was ever admitted.
    pub was_admitted: bool,
}

/// The basis on which a process claims its replica id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum AdmissionClaim {
    /// This is the replica's first data directory.
    First,
    /// This slot admitted the replica on this data directory.
    Admitted(Slot),
    /// No claim: the replica is new, removed or rejected. Its incarnation has never voted, so the log may
    /// admit it.
    Rejected,
}

/// The result of checking a peer's `Hello` against what is known about its data directory.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum HandshakeResult {
    /// No contradiction. The responder has persisted this start and its process.
    Consistent,
    /// An earlier process of the peer is still connected; retry after it exits. Nothing was persisted.
    DuplicateProcess,
    /// The log admitted this new data directory, but the replica was started this many times on the old one.
    /// The new directory continues the count, so that no ballot is reused.
    StartCounterBehind(u64),
    /// The peer is a member and reports that its data directory was rejected. The responder records that it
    /// awaits admission.
    AwaitsReadmission,
    /// Like `AwaitsReadmission`, but the peer is not a member.
    AwaitsAdmission,
    /// The data directory contradicts what the responder knows about it, and must not vote.
    Contradiction(String),
    /// Like `Contradiction`, but the data directory is not at fault: the peer is new or was removed.
    NotAMember(String),
}

/// A message between replicas. The order of variants and fields defines the encoding: never change it, and
/// add new variants last.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum PeerMessage {
    /// Handshake after a start: asks the peer whether the sender's data directory contradicts what it knows.
    Hello {
        /// The data directory's incarnation, or the new one that it took after being rejected.
        incarnation: Incarnation,
        claim: AdmissionClaim,
        cluster_identity: ClusterIdentity,
        /// The replica's start counter, which identifies the process.
        start: u64,
        /// Random nonce of the process, since a process on a copied data directory has the same start
        /// counter.
        process: ProcessNonce,
        /// Highest slot accepted at startup.
        accepted_up_to: Slot,
    },
    HelloResponse {
        /// The request's `incarnation`, so that responses from before a rejection are ignored.
        incarnation: Incarnation,
        /// The request's `start`, so that responses to a previous process are ignored.
        start: u64,
        /// The request's `process`, so that responses to a process on a copied data directory are ignored.
        process: ProcessNonce,
        result: HandshakeResult,
        /// Highest ballot that the recipient has acknowledged to the sender's process.
        ballot: Ballot,
        /// Highest slot that the recipient has acknowledged to the sender's process.
        slot: Slot,
        /// Highest ballot that the sender has promised. A replica on a new data directory has lost its own
        /// promises.
        promised: Ballot,
    },
    /// Asks whether the recipient would promise a new ballot. Changes no state.
    PreVote {
        /// The sender's attempt counter, so that late responses are ignored.
        attempt: u64,
    },
    PreVoteResponse {
        attempt: u64,
        /// Whether the sender would promise.
        granted: bool,
        /// Highest round known to the sender.
        round: u64,
        /// The sender's decided prefix.
        decided_up_to: Slot,
    },
    /// Paxos phase 1a, over all slots above `above`.
    Prepare {
        ballot: Ballot,
        /// The candidate's decided prefix, up to which it needs no reports.
        above: Slot,
    },
    /// Paxos phase 1b.
    Promise {
        ballot: Ballot,
        /// The sender's decided prefix.
        decided_up_to: Slot,
        /// First slot whose value the sender has not compacted.
        first_retained: Slot,
        /// The values accepted above the candidate's prefix.
        accepted: Vec<AcceptedValue>,
        /// Slots whose records the sender cannot read.
        unreadable: Vec<Slot>,
    },
    /// Paxos phase 2a.
    Accept {
        ballot: Ballot,
        slot: Slot,
        /// The encoded entry.
        value: Bytes,
        /// The leader's decided prefix, in this ballot.
        decided_up_to: Slot,
    },
    /// Paxos phase 2b.
    Accepted { ballot: Ballot, slot: Slot },
    /// Rejects a ballot because the sender has promised a higher one.
    Nack { ballot: Ballot, promised: Ballot },
    Heartbeat {
        ballot: Ballot,
        /// The leader's decided prefix, in this ballot.
        decided_up_to: Slot,
        /// Sequence number of the heartbeat round.
        sequence: u64,
        /// Whether the leader can reach a quorum. If not, its followers may promise to another candidate.
        has_quorum: bool,
    },
    HeartbeatResponse {
        ballot: Ballot,
        sequence: u64,
        /// The sender's wall clock, used to derive log time.
        wall: UnixMillis,
        /// The sender's decided prefix.
        decided_up_to: Slot,
    },
    /// Requests the decided values above a slot.
    CatchUp {
        /// The sender's decided prefix.
        above: Slot,
    },
    /// Decided values of consecutive slots. They need no ballot, since a decided value never changes.
    Decided {
        first: Slot,
        /// The encoded entries.
        values: Vec<Bytes>,
        /// The sender's decided prefix, up to which more values can be requested.
        decided_up_to: Slot,
    },
    /// Asks what the recipient accepted in a decided slot that the sender can no longer read.
    Repair { slot: Slot },
    /// Response to `Repair` from a replica that does not know the slot to be decided. Others respond with
    /// `Decided`.
    RepairResponse {
        slot: Slot,
        /// The sender's last accepted ballot and value in that slot, if any.
        accepted: Option<(Ballot, Bytes)>,
    },
    /// The digest of the sender's state after a slot, for divergence detection.
    StateDigest { slot: Slot, digest: u64 },
    /// A snapshot chunk: the response to `NextChunk`, and to `CatchUp` if the sender has compacted the
    /// missing slots.
    Chunk(CheckpointChunk),
    /// Requests the snapshot chunk at this position. If that checkpoint is gone, another one is sent from its
    /// start.
    NextChunk(CheckpointPosition),
    /// Response to `CatchUp` and `NextChunk` if the sender's state has a version that the recipient's binary
    /// cannot read.
    TooOld(ProtocolVersion),
}

impl PeerMessage {
    /// Returns the protocol version that introduced this message. It is not sent to peers with an older one.
    #[must_use]
    pub const fn since(&self) -> ProtocolVersion {
        match self {
            Self::Hello { .. }
            | Self::HelloResponse { .. }
            | Self::PreVote { .. }
            | Self::PreVoteResponse { .. }
            | Self::Prepare { .. }
            | Self::Promise { .. }
            | Self::Accept { .. }
            | Self::Accepted { .. }
            | Self::Nack { .. }
            | Self::Heartbeat { .. }
            | Self::HeartbeatResponse { .. }
            | Self::CatchUp { .. }
            | Self::Decided { .. }
            | Self::Repair { .. }
            | Self::RepairResponse { .. }
            | Self::StateDigest { .. }
            | Self::Chunk(_)
            | Self::NextChunk(_)
            | Self::TooOld(_) => ProtocolVersion::FIRST,
        }
    }
}
