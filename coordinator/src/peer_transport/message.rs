//! The messages on a link, and their byte form.

use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use synod_coordinator_core::paxos::Message;
use synod_proto::ids::{ProcessNonce, ReplicaId};
use synod_proto::version::ProtocolVersion;

/// The order of kinds and fields makes the byte form: it never changes, and a new kind comes last.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum LinkMessage {
    /// The caller's first message, and the callee's.
    Greeting(Greeting),
    /// Why the link ends, in words for the operator. The last message.
    Refused(String),
    /// Sent every second, so that the peer notices a broken connection.
    Alive,
    Paxos(Message),
    /// The sender's address, which the other side may not have in its configuration.
    Address(String),
}

impl LinkMessage {
    /// The version of the protocol that brought this kind.
    pub(super) const fn since(&self) -> ProtocolVersion {
        match self {
            Self::Greeting(_) | Self::Refused(_) | Self::Alive | Self::Address(_) => ProtocolVersion::FIRST,
            Self::Paxos(message) => message.since(),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Greeting {
    pub(super) protocol_version: ProtocolVersion,
    pub(super) cluster: String,
    pub(super) replica: ReplicaId,
    pub(super) to: ReplicaId,
    /// If a directory was copied, two processes claim to be one replica: this number tells them apart.
    pub(super) process: ProcessNonce,
    /// The replicas whose addresses the sender knows.
    pub(super) peers: BTreeSet<ReplicaId>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use proptest::prelude::*;
    use std::collections::BTreeMap;
    use synod_coordinator_core::paxos::{Accepted, Ballot, Claim, Descent, Finding, Piece, Place, Slot};
    use synod_proto::codec;
    use synod_proto::ids::{Incarnation, Lineage, UnixMillis};

    /// One of each kind, so that the bytes of all are pinned.
    fn messages() -> Vec<LinkMessage> {
        let ballot = Ballot {
            round: 300,
            replica: ReplicaId(2),
            start: 4,
        };
        let (slot, process, value) = (Slot(500), ProcessNonce(1 << 60), Bytes::from_static(b"entry"));
        let place = Place { slot, offset: 300 };
        let accepted = Accepted {
            slot,
            ballot,
            value: value.clone(),
        };
        let mut all: Vec<_> = [Claim::First, Claim::Admitted(slot), Claim::Refused]
            .map(|claim| Message::Hello {
                incarnation: Incarnation([7; 16]),
                claim,
                descent: Descent {
                    founders: [1, 2].map(ReplicaId).into(),
                    lineage: Some(Lineage([8; 16])),
                    was_admitted: true,
                },
                start: 4,
                process,
                promised: ballot,
                accepted_up_to: slot,
            })
            .into();
        let findings = [
            Finding::Consistent,
            Finding::KeptOut,
            Finding::Outlives(3),
            Finding::Applies,
            Finding::AppliesAnew,
            Finding::Contradiction("older".to_owned()),
        ];
        all.extend(findings.map(|finding| Message::HelloAnswer {
            start: 4,
            process,
            finding,
            ballot,
            slot,
            promised: Ballot::ZERO,
        }));
        all.extend([
            Message::PreVote { attempt: 6 },
            Message::PreVoteAnswer {
                attempt: 6,
                granted: true,
                round: 300,
                decided_up_to: slot,
            },
            Message::Prepare { ballot, above: slot },
            Message::Promise {
                ballot,
                decided_up_to: slot,
                first_retained: Slot(1),
                accepted: vec![accepted],
                unreadable: vec![slot],
            },
            Message::Accept {
                ballot,
                slot,
                value: value.clone(),
                decided_up_to: Slot(499),
            },
            Message::Accepted { ballot, slot },
            Message::Nack {
                ballot,
                promised: Ballot::DECIDED,
            },
            Message::Heartbeat {
                ballot,
                decided_up_to: slot,
                sequence: 8,
                has_quorum: true,
            },
            Message::HeartbeatAnswer {
                ballot,
                sequence: 8,
                wall: UnixMillis(1_645_557_742_000),
                decided_up_to: slot,
            },
            Message::CatchUp { above: slot },
            Message::Decided {
                first: slot,
                values: vec![value.clone(), Bytes::new()],
                decided_up_to: Slot(501),
            },
            Message::Recall { slot },
            Message::Recalled { slot, accepted: None },
            Message::Recalled {
                slot,
                accepted: Some((ballot, value)),
            },
            Message::State { slot, digest: 300 },
            Message::Piece(Piece {
                at: place,
                length: 700,
                bytes: Bytes::from_static(b"state"),
            }),
            Message::NextPiece(place),
            Message::TooOld(ProtocolVersion(300)),
        ]);
        let greeting = LinkMessage::Greeting(Greeting {
            protocol_version: ProtocolVersion::FIRST,
            cluster: "orders".to_owned(),
            replica: ReplicaId(1),
            to: ReplicaId(2),
            process,
            peers: [1, 2, 3].map(ReplicaId).into(),
        });
        let refused = LinkMessage::Refused("no".to_owned());
        let paxos = all.into_iter().map(LinkMessage::Paxos);
        let address = LinkMessage::Address("r1:7401".to_owned());
        [greeting, refused, LinkMessage::Alive, address]
            .into_iter()
            .chain(paxos)
            .collect()
    }

    /// J9: during an upgrade, replicas of two versions are connected. The messages of a version keep their bytes for
    /// ever; a new kind of message belongs to the next version.
    #[test]
    fn the_bytes_of_each_version_are_pinned() {
        let mut bytes: BTreeMap<ProtocolVersion, Vec<u8>> = BTreeMap::new();
        for message in messages() {
            let encoded = codec::encode(&message);
            bytes.entry(message.since()).or_default().extend(&encoded);
            assert_eq!(codec::decode(&encoded), Ok(message));
        }
        let pinned = bytes
            .iter()
            .map(|(version, bytes)| (version.0, crc32c::crc32c(bytes)));
        assert_eq!(pinned.collect::<Vec<_>>(), [(1, 3_105_599_364)]);
        let said = |message| codec::encode(&message).to_vec();
        assert_eq!(said(LinkMessage::Refused("no".to_owned())), [1, 2, b'n', b'o']);
        assert_eq!(
            said(messages().remove(0))[..9],
            [0, 1, 6, b'o', b'r', b'd', b'e', b'r', b's']
        );
    }

    proptest! {
        /// A20: whatever a stranger sends is a message or an error, and no panic.
        #[test]
        fn arbitrary_bytes_are_refused_or_read(mut bytes in proptest::collection::vec(any::<u8>(), 2..200)) {
            // Most kinds of messages are Paxos messages.
            bytes[0] %= 6;
            bytes[1] %= 20;
            if let Ok(message) = codec::decode::<LinkMessage>(&bytes) {
                prop_assert_eq!(codec::decode(&codec::encode(&message)), Ok(message));
            }
        }
    }
}
