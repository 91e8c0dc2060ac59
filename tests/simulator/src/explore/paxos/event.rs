//! Events of the Paxos model, and their formatting in traces.

use super::host::short_hash;
use bytes::Bytes;
use std::fmt;
use synod_coordinator_core::paxos::{Envelope, PeerMessage, Slot};
use synod_proto::ids::ReplicaId;

#[derive(Clone, Debug, Hash)]
pub enum PaxosEvent {
    Arrival(Envelope),
    /// The replica's election timer fires, and one peer grants the pre-vote and reports the highest existing
    /// round.
    Campaign {
        replica: ReplicaId,
        round: u64,
    },
    /// The leader's heartbeat timer fires.
    Heartbeat(ReplicaId),
    /// A session proposes one of the two values.
    Submit {
        replica: ReplicaId,
        command: Bytes,
    },
    /// The write in flight is synced.
    Synced(ReplicaId),
    /// The process crashes and restarts immediately. Downtime is equivalent to slow messages.
    Crash {
        replica: ReplicaId,
        /// Whether the write in flight survives.
        is_kept: bool,
    },
    /// The process crashes, and restarts with this slot's record unreadable.
    Corrupt {
        replica: ReplicaId,
        slot: Slot,
    },
    /// The event occurs, and the process crashes before the resulting write is synced. Early messages (L2)
    /// have been sent.
    CrashDuring(Box<PaxosEvent>),
}

impl PaxosEvent {
    pub fn replica(&self) -> ReplicaId {
        match self {
            Self::Arrival(envelope) => envelope.to,
            Self::CrashDuring(event) => event.replica(),
            Self::Campaign { replica, .. }
            | Self::Heartbeat(replica)
            | Self::Submit { replica, .. }
            | Self::Synced(replica)
            | Self::Crash { replica, .. }
            | Self::Corrupt { replica, .. } => *replica,
        }
    }
}

impl fmt::Display for PaxosEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Arrival(Envelope {
                from, to, message, ..
            }) => {
                write!(f, "{to} receives from {from}: ")?;
                match message {
                    PeerMessage::Accept {
                        ballot,
                        slot,
                        value,
                        decided_up_to,
                    } => {
                        let value = short_hash(value) >> 48;
                        write!(
                            f,
                            "Accept {ballot}, slot {slot}, value {value:04x}, decided up to {decided_up_to}"
                        )
                    }
                    message => write!(f, "{message:?}"),
                }
            }
            Self::CrashDuring(event) => {
                write!(f, "{event}; it crashes before its write is synced, and restarts")
            }
            Self::Campaign { replica, round } => {
                write!(f, "{replica} starts an election above round {round}")
            }
            Self::Heartbeat(replica) => write!(f, "{replica} sends heartbeats"),
            Self::Submit { replica, command } => {
                write!(
                    f,
                    "{replica} receives the proposal {:04x}",
                    short_hash(command) >> 48
                )
            }
            Self::Corrupt { replica, slot } => {
                write!(
                    f,
                    "{replica} crashes; the record of slot {slot} is corrupted; it restarts"
                )
            }
            Self::Synced(replica) => write!(f, "{replica}: the write is synced"),
            Self::Crash {
                replica,
                is_kept: true,
            } => write!(f, "{replica} crashes; its write survives; it restarts"),
            Self::Crash {
                replica,
                is_kept: false,
            } => write!(f, "{replica} crashes; its write is lost; it restarts"),
        }
    }
}
