//! The messages of a peer connection and their encoding.

use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use synod_coordinator_core::paxos::PeerMessage;
use synod_proto::ids::{ProcessNonce, ReplicaId};
use synod_proto::version::ProtocolVersion;

/// A message on a peer connection. The order of variants and fields defines the encoding: never change it,
/// and add new variants last.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum TransportMessage {
    /// The first message from each side.
    Handshake(Handshake),
    /// The human-readable reason for closing the connection. Always the last message.
    Rejected(String),
    /// A keep-alive, sent every second so that the peer detects a broken connection.
    KeepAlive,
    Paxos(PeerMessage),
}

impl TransportMessage {
    /// Returns the protocol version that introduced this message.
    pub(super) const fn since(&self) -> ProtocolVersion {
        match self {
            Self::Handshake(_) | Self::Rejected(_) | Self::KeepAlive => ProtocolVersion::FIRST,
            Self::Paxos(message) => message.since(),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Handshake {
    pub(super) protocol_version: ProtocolVersion,
    pub(super) cluster: String,
    pub(super) replica: ReplicaId,
    pub(super) to: ReplicaId,
    /// Distinguishes two processes that claim the same replica id because a data directory was copied.
    pub(super) process: ProcessNonce,
    /// The replicas whose addresses the sender knows.
    pub(super) peers: BTreeSet<ReplicaId>,
    /// The sender's advertised address, which may be missing from the receiver's configuration.
    pub(super) address: String,
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use proptest::prelude::*;
    use std::collections::BTreeMap;
    use synod_coordinator_core::paxos::{
        AcceptedValue, AdmissionClaim, Ballot, CheckpointChunk, CheckpointPosition, ClusterIdentity,
        HandshakeResult, Slot,
    };
    use synod_proto::codec;
    use synod_proto::ids::{ClusterId, Incarnation, UnixMillis};

    /// Returns one message of each kind, so that all encodings are pinned.
    fn messages() -> Vec<TransportMessage> {
        let ballot = Ballot {
            round: 300,
            replica: ReplicaId(2),
            start: 4,
        };
        let (slot, process, value) = (Slot(500), ProcessNonce(1 << 60), Bytes::from_static(b"entry"));
        let position = CheckpointPosition { slot, offset: 300 };
        let accepted = AcceptedValue {
            slot,
            ballot,
            value: value.clone(),
        };
        let mut all: Vec<_> = [
            AdmissionClaim::First,
            AdmissionClaim::Admitted(slot),
            AdmissionClaim::Rejected,
        ]
        .map(|claim| PeerMessage::Hello {
            incarnation: Incarnation([7; 16]),
            claim,
            cluster_identity: ClusterIdentity {
                initial_members: [1, 2].map(ReplicaId).into(),
                cluster_id: Some(ClusterId([8; 16])),
                was_admitted: true,
            },
            start: 4,
            process,
            accepted_up_to: slot,
        })
        .into();
        let findings = [
            HandshakeResult::Consistent,
            HandshakeResult::DuplicateProcess,
            HandshakeResult::StartCounterBehind(3),
            HandshakeResult::AwaitsReadmission,
            HandshakeResult::AwaitsAdmission,
            HandshakeResult::Contradiction("older".to_owned()),
        ];
        all.extend(findings.map(|result| PeerMessage::HelloResponse {
            incarnation: Incarnation([7; 16]),
            start: 4,
            process,
            result,
            ballot,
            slot,
            promised: Ballot::ZERO,
        }));
        all.extend([
            PeerMessage::PreVote { attempt: 6 },
            PeerMessage::PreVoteResponse {
                attempt: 6,
                granted: true,
                round: 300,
                decided_up_to: slot,
            },
            PeerMessage::Prepare { ballot, above: slot },
            PeerMessage::Promise {
                ballot,
                decided_up_to: slot,
                first_retained: Slot(1),
                accepted: vec![accepted],
                unreadable: vec![slot],
            },
            PeerMessage::Accept {
                ballot,
                slot,
                value: value.clone(),
                decided_up_to: Slot(499),
            },
            PeerMessage::Accepted { ballot, slot },
            PeerMessage::Nack {
                ballot,
                promised: Ballot::DECIDED,
            },
            PeerMessage::Heartbeat {
                ballot,
                decided_up_to: slot,
                sequence: 8,
                has_quorum: true,
            },
            PeerMessage::HeartbeatResponse {
                ballot,
                sequence: 8,
                wall: UnixMillis(1_645_557_742_000),
                decided_up_to: slot,
            },
            PeerMessage::CatchUp { above: slot },
            PeerMessage::Decided {
                first: slot,
                values: vec![value.clone(), Bytes::new()],
                decided_up_to: Slot(501),
            },
            PeerMessage::Repair { slot },
            PeerMessage::RepairResponse { slot, accepted: None },
            PeerMessage::RepairResponse {
                slot,
                accepted: Some((ballot, value)),
            },
            PeerMessage::StateDigest { slot, digest: 300 },
            PeerMessage::Chunk(CheckpointChunk {
                at: position,
                length: 700,
                bytes: Bytes::from_static(b"state"),
            }),
            PeerMessage::NextChunk(position),
            PeerMessage::TooOld(ProtocolVersion(300)),
        ]);
        let handshake = TransportMessage::Handshake(Handshake {
            protocol_version: ProtocolVersion::FIRST,
            cluster: "orders".to_owned(),
            replica: ReplicaId(1),
            to: ReplicaId(2),
            process,
            peers: [1, 2, 3].map(ReplicaId).into(),
            address: "r1:7401".to_owned(),
        });
        let rejected = TransportMessage::Rejected("no".to_owned());
        let paxos = all.into_iter().map(TransportMessage::Paxos);
        [handshake, rejected, TransportMessage::KeepAlive]
            .into_iter()
            .chain(paxos)
            .collect()
    }

    /// J9: replicas of two versions are connected during an upgrade, so a version's encoding never changes. A
    /// new kind of message requires a new version.
    #[test] // Covers J9.
    fn encoding_of_each_version_is_pinned() {
        let mut bytes: BTreeMap<ProtocolVersion, Vec<u8>> = BTreeMap::new();
        for message in messages() {
            let encoded = codec::encode(&message);
            bytes.entry(message.since()).or_default().extend(&encoded);
            assert_eq!(codec::decode(&encoded), Ok(message));
        }
        let pinned = bytes
            .iter()
            .map(|(version, bytes)| (version.0, crc32c::crc32c(bytes)));
        assert_eq!(pinned.collect::<Vec<_>>(), [(2, 502_505_494)]);
        let not_a_member = HandshakeResult::NotAMember("no".to_owned());
        assert_eq!(codec::encode(&not_a_member)[..], [6, 2, b'n', b'o']);
        let encode = |message| codec::encode(&message).to_vec();
        assert_eq!(
            encode(TransportMessage::Rejected("no".to_owned())),
            [1, 2, b'n', b'o']
        );
        assert_eq!(
            encode(messages().remove(0))[..9],
            [0, 2, 6, b'o', b'r', b'd', b'e', b'r', b's']
        );
    }

    proptest! {
        /// A20: arbitrary input decodes to a message or an error, and never panics.
        #[test] // Covers A20.
        fn arbitrary_bytes_never_panic(mut bytes in proptest::collection::vec(any::<u8>(), 2..200)) {
            // Most message kinds are Paxos messages.
            bytes[0] %= 6;
            bytes[1] %= 20;
            if let Ok(message) = codec::decode::<TransportMessage>(&bytes) {
                prop_assert_eq!(codec::decode(&codec::encode(&message)), Ok(message));
            }
        }
    }
}
