//! The replicated log: Multi-Paxos with a stable leader.
//!
//! Phase 1 runs once per ballot over every slot above the decided prefix, phase 2 is pipelined (Lamport, *Paxos Made
//! Simple*, section 3; van Renesse and Altinbuken, *Paxos Made Moderately Complex*). An election begins with a
//! pre-vote, so that a replica that cannot win disturbs no other (Ongaro, *Consensus: Bridging Theory and Practice*,
//! section 9.6). The winner need not have an up-to-date log: it catches up. So the cluster does not livelock if only a
//! lagging replica reaches a quorum (Ng et al., *Omni-Paxos*, section 3).
//!
//! [`members`] says which replicas vote. [`acceptor`] owns the [`durable`] state. `election` decides when a replica may
//! try to lead. `proposer` runs both phases of a ballot. [`learner`] turns accepted values into a gap-free decided
//! prefix. `recall` finds the value of a decided slot whose record has rotted. To all of them, values are opaque bytes.

pub mod acceptor;
pub mod durable;
pub(crate) mod election;
pub mod learner;
pub mod members;
pub(crate) mod proposer;
pub(crate) mod recall;

use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;
use bytes::Bytes;
use core::fmt;
use serde::{Deserialize, Serialize};
use synod_proto::ids::{Incarnation, Lineage, ProcessNonce, ReplicaId, UnixMillis};
use synod_proto::version::ProtocolVersion;

/// A position of the log, from 1. Slot 0 is "before the first".
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Slot(pub u64);

impl Slot {
    /// Before the first slot.
    pub const ZERO: Self = Self(0);

    /// The slot after this one. No log reaches the highest number, but a peer's message may name it.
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

/// A ballot number. `start` counts the starts of the proposing process, so a restarted replica never proposes in a
/// ballot of its former life. Ordered by round, then replica, then start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Ballot {
    pub round: u64,
    pub replica: ReplicaId,
    /// Which start of its replica the proposing process is.
    pub start: u64,
}

impl Ballot {
    /// Below every ballot that is ever proposed.
    pub const ZERO: Self = Self {
        round: 0,
        replica: ReplicaId(0),
        start: 0,
    };

    /// The ballot under which a replica records a value that it did not accept but learned as decided. Above every
    /// ballot that is ever proposed, so that a candidate to which it is reported can choose nothing else.
    pub const DECIDED: Self = Self {
        round: u64::MAX,
        replica: ReplicaId(u8::MAX),
        start: u64::MAX,
    };

    /// Whether a replica may propose in this ballot: it is neither [`ZERO`](Self::ZERO) nor [`DECIDED`](Self::DECIDED).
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

/// The value for a slot in which a new leader finds nothing accepted. It holds no commands.
#[must_use]
pub fn noop() -> Bytes {
    Bytes::new()
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Accepted {
    pub slot: Slot,
    pub ballot: Ballot,
    /// The encoded entry.
    pub value: Bytes,
}

/// A place in the bytes of a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Place {
    /// The checkpoint holds the state after this slot.
    pub slot: Slot,
    /// In bytes, from its beginning.
    pub offset: u64,
}

/// Some bytes of a checkpoint.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Piece {
    /// Where they begin.
    pub at: Place,
    /// How long the whole checkpoint is, in bytes.
    pub length: u64,
    pub bytes: Bytes,
}

impl Piece {
    /// Where the next piece begins; `None` after the last one.
    #[must_use]
    pub fn next(&self) -> Option<Place> {
        let offset = self.at.offset.saturating_add(self.bytes.len() as u64);
        (offset < self.length).then_some(Place { offset, ..self.at })
    }
}

/// A message on its way between replicas.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Envelope {
    pub from: ReplicaId,
    /// The sender's process. If a directory was copied, two processes claim to be the same replica.
    pub process: ProcessNonce,
    pub to: ReplicaId,
    pub message: Message,
}

/// Which coordinator a replica belongs to, as far as its directory knows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Descent {
    /// The replicas that its directory was made for.
    pub founders: BTreeSet<ReplicaId>,
    /// The coordinator's lineage, once the replica has learned it.
    pub lineage: Option<Lineage>,
    /// Whether the directory was ever admitted.
    pub was_admitted: bool,
}

/// On what grounds a process claims to be its replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Claim {
    /// Its directory is the replica's first.
    First,
    /// This slot of the log has admitted the replica on its directory.
    Admitted(Slot),
    /// None: the replica is new, was removed or was refused. Its incarnation has never voted, and the log may admit it.
    Refused,
}

/// The result when a replica compares a peer's `Hello` with what it knows of that peer's directory.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Finding {
    /// No contradiction. The answering replica has this start and its process on disk.
    Consistent,
    /// An earlier process of the peer still has a link. Ask again when it has ended. Nothing was written to disk.
    KeptOut,
    /// The log has admitted the replica on this new directory, but on the old one the replica was started this often.
    /// The new directory continues that count, so that no ballot is used twice.
    Outlives(u64),
    /// The peer is a member, and its directory was refused, as it says itself. The sender remembers that it waits for
    /// the log.
    Applies,
    /// As `Applies`, from a replica that is no member.
    AppliesAnew,
    /// The directory contradicts what the answering replica knows of it, and must not vote.
    Contradiction(String),
}

/// What replicas say to each other. The order of variants and fields is the byte form: it never changes, and a new
/// variant comes last.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Message {
    /// "I have (re)started on this directory: does it contradict what you know of me?"
    Hello {
        /// The directory's incarnation, or the new one that it took when it was refused.
        incarnation: Incarnation,
        claim: Claim,
        descent: Descent,
        /// The replica's count of starts, which names the process.
        start: u64,
        /// The random number of the process: a process on a copy of the directory has the same count of starts.
        process: ProcessNonce,
        /// The highest ballot it had promised when it started.
        promised: Ballot,
        /// The highest slot it had accepted when it started.
        accepted_up_to: Slot,
    },
    HelloAnswer {
        /// The `start` of the question: answers to a former process do not count.
        start: u64,
        /// The `process` of the question: nor do answers to a process on a copy of the directory.
        process: ProcessNonce,
        finding: Finding,
        /// The highest ballot that the addressee ever acknowledged to the sender's process.
        ballot: Ballot,
        /// The highest slot that the addressee ever acknowledged to that process.
        slot: Slot,
        /// The highest ballot that the sender has promised. On a new directory, a replica has forgotten its promises.
        promised: Ballot,
    },
    /// "Would you promise, if I asked?" Changes nothing anywhere.
    PreVote {
        /// Counts the sender's attempts, so that late answers do not count.
        attempt: u64,
    },
    PreVoteAnswer {
        attempt: u64,
        /// Whether the sender would promise.
        granted: bool,
        /// The highest round that the sender knows.
        round: u64,
        /// The sender's decided prefix.
        decided_up_to: Slot,
    },
    /// Paxos phase 1a, over all slots above `above`.
    Prepare {
        ballot: Ballot,
        /// The candidate's decided prefix: it needs no reports of slots up to it.
        above: Slot,
    },
    /// Paxos phase 1b.
    Promise {
        ballot: Ballot,
        /// The sender's decided prefix.
        decided_up_to: Slot,
        /// The first slot whose value the sender still has.
        first_retained: Slot,
        /// What it accepted above the candidate's prefix.
        accepted: Vec<Accepted>,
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
    /// "I have promised a higher ballot."
    Nack { ballot: Ballot, promised: Ballot },
    Heartbeat {
        ballot: Ballot,
        /// The leader's decided prefix, in this ballot.
        decided_up_to: Slot,
        /// Counts the leader's rounds of heartbeats.
        sequence: u64,
        /// Whether the leader hears a quorum. If not, its followers may promise to another candidate.
        has_quorum: bool,
    },
    HeartbeatAnswer {
        ballot: Ballot,
        sequence: u64,
        /// The sender's wall clock, for the stamp.
        wall: UnixMillis,
        /// The sender's decided prefix.
        decided_up_to: Slot,
    },
    /// "Send me decided values above this slot."
    CatchUp {
        /// The sender's decided prefix.
        above: Slot,
    },
    /// Decided values of consecutive slots. They need no ballot, since a decided value never changes.
    Decided {
        first: Slot,
        /// The encoded entries.
        values: Vec<Bytes>,
        /// The sender's decided prefix: more can be had up to it.
        decided_up_to: Slot,
    },
    /// "This slot is decided, and I can no longer read its value: what did you accept there?"
    Recall { slot: Slot },
    /// The answer to `Recall` of a replica that does not know the slot as decided. Others answer with `Decided`.
    Recalled {
        slot: Slot,
        /// What the sender accepted there last; `None`: nothing.
        accepted: Option<(Ballot, Bytes)>,
    },
    /// "After this slot my state has this digest."
    State { slot: Slot, digest: u64 },
    /// An answer to `CatchUp`, if the sender's log no longer holds the missing slots, and to `NextPiece`.
    Piece(Piece),
    /// "I have the checkpoint up to here: send what follows." If it is gone, another one is sent from its beginning.
    NextPiece(Place),
    /// An answer to `CatchUp` and `NextPiece`: "my state has this version, which your program cannot read."
    TooOld(ProtocolVersion),
}

impl Message {
    /// The version of the protocol that introduced this kind of message. Peers with an older one are not sent it.
    #[must_use]
    pub const fn since(&self) -> ProtocolVersion {
        match self {
            Self::Hello { .. }
            | Self::HelloAnswer { .. }
            | Self::PreVote { .. }
            | Self::PreVoteAnswer { .. }
            | Self::Prepare { .. }
            | Self::Promise { .. }
            | Self::Accept { .. }
            | Self::Accepted { .. }
            | Self::Nack { .. }
            | Self::Heartbeat { .. }
            | Self::HeartbeatAnswer { .. }
            | Self::CatchUp { .. }
            | Self::Decided { .. }
            | Self::Recall { .. }
            | Self::Recalled { .. }
            | Self::State { .. }
            | Self::Piece(_)
            | Self::NextPiece(_)
            | Self::TooOld(_) => ProtocolVersion::FIRST,
        }
    }
}
