//! The peer transport: one long-lived, bidirectional connection per pair of replicas.
//!
//! The replica with the lower id dials ([`PeerTransport::maintain`]); the other dials only if no connection
//! arrives. Peer connections share the gRPC port ([`demultiplex`]). Queued messages are sent as [frames] in
//! one write, without timers. A full queue drops new messages, and a broken connection loses its queue: Paxos
//! tolerates message loss, and the core retransmits. This module does not decide membership. A new replica
//! connects to every replica in its `peers` setting, and the log determines which are members.
//!
//! A connection uses the newest protocol [version](synod_proto::version) that both sides support. The dialer
//! offers its newest version first, and the next older one after each rejection. The handshake has the same
//! encoding in every version.

mod connection;
mod demux;
mod exit_check;
mod frames;
#[cfg(feature = "simulation")]
pub mod fuzz;
mod incoming;
mod message;
mod outgoing;

pub(crate) use connection::{PeerRegistry, PeerSender, SendResult};
pub(crate) use demux::demultiplex;

use crate::security::{Client, Security};
use demux::InboundPeers;
use futures::StreamExt as _;
use futures::future::join_all;
use message::{Handshake, TransportMessage};
use std::collections::BTreeMap;
use synod_coordinator_core::paxos::Envelope;
use synod_proto::ids::{ClusterName, ProcessNonce, ReplicaId};
use synod_proto::net::{Connector, DenialLog};
use synod_proto::version::ProtocolVersion;
use tokio::sync::mpsc;

/// Maximum size of a peer message, in bytes. It is far above the client limit, since catch-up messages and
/// promises carry many entries.
const MAX_PEER_MESSAGE_BYTES: usize = 64 << 20;

/// The process at the other end of a peer connection. If a data directory was copied, two processes claim the
/// same replica id, and the core decides which one counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PeerProcess {
    pub(crate) replica: ReplicaId,
    pub(crate) process: ProcessNonce,
}

/// An event that the peer transport reports to the driver.
#[derive(Debug)]
pub(crate) enum PeerEvent {
    /// Messages from one peer, in the order sent.
    Envelopes(Vec<Envelope>),
    /// A new connection to a peer, with its address. It replaces any earlier one to the same process, whose failure
    /// may have gone undetected.
    Connected(PeerProcess, PeerSender, String),
    Disconnected(PeerProcess, PeerSender),
    /// After a connection had closed, the peer's address refused a new one.
    Refused(ReplicaId),
}

/// This replica's endpoint for all peer connections.
#[derive(Clone, Debug)]
pub(crate) struct PeerTransport {
    pub(crate) identity: LocalIdentity,
    pub(crate) peers: PeerRegistry,
    pub(crate) events: mpsc::Sender<PeerEvent>,
    pub(crate) connector: Connector,
    pub(crate) security: Security,
    pub(crate) denials: DenialLog,
}

impl PeerTransport {
    /// Dials the configured peers, and serves the connections in both directions, until the driver stops.
    pub(crate) async fn run(self, InboundPeers(mut inbound): InboundPeers) {
        let others = self
            .identity
            .peers
            .iter()
            .filter(|(peer, _)| **peer != self.identity.replica);
        let dialing = join_all(others.map(|(peer, address)| self.clone().maintain(*peer, address.clone())));
        let inbound = futures::stream::poll_fn(|cx| inbound.poll_recv(cx));
        let serving = inbound.for_each_concurrent(None, |connection| self.clone().serve(connection));
        tokio::join!(dialing, serving);
    }
}

/// The identity that this replica presents in handshakes.
#[derive(Clone, Debug)]
pub(crate) struct LocalIdentity {
    pub(crate) cluster: ClusterName,
    pub(crate) replica: ReplicaId,
    pub(crate) process: ProcessNonce,
    /// The advertised addresses in this replica's configuration, including its own.
    pub(crate) peers: BTreeMap<ReplicaId, String>,
    pub(crate) newest_version: ProtocolVersion,
}

impl LocalIdentity {
    fn handshake(&self, to: ReplicaId, version: ProtocolVersion) -> TransportMessage {
        TransportMessage::Handshake(Handshake {
            protocol_version: version,
            cluster: self.cluster.to_string(),
            replica: self.replica,
            to,
            process: self.process,
            peers: self.peers.keys().copied().collect(),
            address: self.peers.get(&self.replica).cloned().unwrap_or_default(),
        })
    }

    /// Validates the peer's handshake. `expected` is the replica that this side dialed, if any, and `client`
    /// is the authenticated sender.
    fn check(
        &self,
        message: Option<TransportMessage>,
        expected: Option<ReplicaId>,
        client: &Client,
        registry: &PeerRegistry,
    ) -> Result<HandshakeInfo, HandshakeError> {
        let Some(TransportMessage::Handshake(handshake)) = message else {
            return Err(HandshakeError::Missing);
        };
        let Handshake {
            protocol_version: version,
            cluster,
            replica: from,
            to,
            process,
            peers,
            address,
        } = handshake;
        // Comes first, since the other errors reveal this replica's configuration.
        self.authorize(from, &address, client, registry)?;
        if !(ProtocolVersion::OLDEST..=self.newest_version).contains(&version) {
            return Err(HandshakeError::UnsupportedVersion {
                theirs: version,
                newest: self.newest_version,
            });
        }
        if cluster != self.cluster.as_str() {
            return Err(HandshakeError::WrongCluster {
                theirs: cluster.chars().take(64).collect(),
                ours: self.cluster.clone(),
            });
        }
        if let Some(expected) = expected.filter(|expected| *expected != from) {
            return Err(HandshakeError::WrongReplica {
                expected,
                found: from,
            });
        }
        // Precedes the next check, because a replica that took over a peer's previous address may dial itself.
        if to != self.replica {
            return Err(HandshakeError::WrongReplica {
                expected: to,
                found: self.replica,
            });
        }
        if from == self.replica {
            return Err(HandshakeError::DuplicateReplica(from));
        }
        let replica = from;
        Ok(HandshakeInfo {
            peer: PeerProcess { replica, process },
            dials: peers.contains(&self.replica),
            version,
            address: self.peers.get(&from).cloned().unwrap_or(address),
        })
    }

    /// Checks that `client` may be `replica`. The configuration takes precedence over the log, so that an operator
    /// can move replicas without a quorum.
    fn authorize(
        &self,
        replica: ReplicaId,
        advertised: &str,
        client: &Client,
        registry: &PeerRegistry,
    ) -> Result<(), HandshakeError> {
        let checked = match (self.peers.get(&replica), registry.member_address(replica)) {
            (Some(configured), _) => client.check_replica(Some(configured)),
            (None, Some(recorded)) => client
                .check_replica(recorded.as_deref())
                .map_err(|reason| format!("{reason}; if the replica has another address, add it to `peers`")),
            // The address of a non-member is only its own claim, but it cannot displace one that is connected.
            (None, None) => {
                let connected = registry.connected_address(replica);
                client.check_replica(Some(connected.as_deref().unwrap_or(advertised)))
            }
        };
        checked.map_err(|reason| HandshakeError::Unauthorized { replica, reason })
    }
}

/// The result of a successful handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HandshakeInfo {
    peer: PeerProcess,
    /// Whether the peer knows this replica's address and will therefore dial it.
    dials: bool,
    /// The negotiated protocol version.
    version: ProtocolVersion,
    /// The peer's address in this replica's configuration, or else the one that it advertised.
    address: String,
}

/// The reason why a handshake was rejected. Each message says what to fix.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum HandshakeError {
    #[error(
        "no handshake received: the other side is still starting, is not a Synod replica, or has no role for this replica's certificate"
    )]
    Missing,
    #[error("cannot accept the other side as replica {replica}: {reason}")]
    Unauthorized { replica: ReplicaId, reason: String },
    #[error(
        "the other replica uses protocol version {theirs}, but this one supports {} to {newest}; run \
         the same version on all replicas",
        ProtocolVersion::OLDEST
    )]
    UnsupportedVersion {
        theirs: ProtocolVersion,
        newest: ProtocolVersion,
    },
    #[error(
        "wrong cluster: the other replica belongs to `{theirs}`, this one to `{ours}`; check the \
         addresses in `peers`"
    )]
    WrongCluster { theirs: String, ours: ClusterName },
    #[error(
        "expected replica {expected}, but replica {found} is at this address; if this persists, check the \
         addresses in `peers` and their DNS records"
    )]
    WrongReplica { expected: ReplicaId, found: ReplicaId },
    #[error("two processes claim to be replica {0}; give each its own id, data directory and address")]
    DuplicateReplica(ReplicaId),
}

/// Formats replica ids as in `1, 2, 3`.
pub(crate) fn list<T: ToString>(replicas: impl IntoIterator<Item = T>) -> String {
    let replicas: Vec<_> = replicas.into_iter().map(|replica| replica.to_string()).collect();
    replicas.join(", ")
}

#[cfg(test)]
mod tests {
    use super::frames::PREFACE;
    use super::*;
    use std::future::ready;
    use tokio::io::AsyncReadExt as _;

    fn identity(cluster: &str, replica: u8, peers: &[u8]) -> LocalIdentity {
        LocalIdentity {
            cluster: cluster.parse().expect("a valid cluster name"),
            replica: ReplicaId(replica),
            process: ProcessNonce(u64::from(replica)),
            peers: peers
                .iter()
                .map(|id| (ReplicaId(*id), format!("r{id}:7401")))
                .collect(),
            newest_version: ProtocolVersion::NEWEST,
        }
    }

    #[test]
    fn each_handshake_mismatch_has_its_own_error() {
        let me = identity("orders", 1, &[1, 2, 3]);
        let (client, registry) = (&Client::insecure(None), &PeerRegistry::default());
        let check_handshake = |from: LocalIdentity, to: u8| {
            let handshake = from.handshake(ReplicaId(to), from.newest_version);
            me.check(Some(handshake), None, client, registry)
        };
        let info = |replica, dials| HandshakeInfo {
            peer: PeerProcess {
                replica: ReplicaId(replica),
                process: ProcessNonce(u64::from(replica)),
            },
            dials,
            version: ProtocolVersion::NEWEST,
            address: format!("r{replica}:7401"),
        };
        assert_eq!(
            check_handshake(identity("orders", 2, &[1, 2, 3]), 1),
            Ok(info(2, true))
        );
        assert_eq!(
            check_handshake(identity("orders", 4, &[4, 5]), 1),
            Ok(info(4, false)),
            "the log determines membership"
        );
        assert_eq!(
            check_handshake(identity("other", 2, &[1, 2, 3]), 1),
            Err(HandshakeError::WrongCluster {
                theirs: "other".to_owned(),
                ours: me.cluster.clone()
            })
        );
        assert_eq!(
            check_handshake(identity("orders", 2, &[1, 2, 3]), 3),
            Err(HandshakeError::WrongReplica {
                expected: ReplicaId(3),
                found: ReplicaId(1)
            })
        );
        assert_eq!(
            check_handshake(me.clone(), 3),
            Err(HandshakeError::WrongReplica {
                expected: ReplicaId(3),
                found: ReplicaId(1)
            })
        );
        assert_eq!(
            check_handshake(identity("orders", 1, &[1, 2, 3]), 1),
            Err(HandshakeError::DuplicateReplica(ReplicaId(1)))
        );
        assert_eq!(
            me.check(None, None, client, registry),
            Err(HandshakeError::Missing)
        );
        for unknown in [
            ProtocolVersion::OLDEST.before(),
            ProtocolVersion(ProtocolVersion::NEWEST.0 + 1),
        ] {
            let handshake = identity("orders", 2, &[1, 2, 3]).handshake(ReplicaId(1), unknown);
            let rejected = HandshakeError::UnsupportedVersion {
                theirs: unknown,
                newest: ProtocolVersion::NEWEST,
            };
            assert_eq!(me.check(Some(handshake), None, client, registry), Err(rejected));
        }
        let response = identity("orders", 3, &[1, 2, 3]).handshake(ReplicaId(1), ProtocolVersion::NEWEST);
        assert_eq!(
            me.check(Some(response), Some(ReplicaId(2)), client, registry),
            Err(HandshakeError::WrongReplica {
                expected: ReplicaId(2),
                found: ReplicaId(3)
            })
        );
    }

    /// J9: whichever side dials, the connection uses the newest version that both support.
    #[tokio::test] // Covers J9.
    async fn peers_negotiate_the_newest_common_version() {
        let older = ProtocolVersion::NEWEST;
        let newer = ProtocolVersion(older.0 + 1);
        for (calls, is_called) in [(older, newer), (newer, older), (newer, newer)] {
            let of = |replica, newest_version| LocalIdentity {
                newest_version,
                ..identity("orders", replica, &[1, 2])
            };
            let (events, mut received) = mpsc::channel(16);
            let transport = |identity, connector| PeerTransport {
                identity,
                connector,
                peers: PeerRegistry::default(),
                events: events.clone(),
                security: Security::Loopback,
                denials: DenialLog::default(),
            };
            let called = transport(of(2, is_called), Connector::tcp());
            let connector = Connector::new(move |_| {
                let (near, mut far) = tokio::io::duplex(1_000);
                let called = called.clone();
                tokio::spawn(async move {
                    let first = far.read_exact(&mut [0; PREFACE.len()]).await;
                    first.expect("a peer connection starts with the preface");
                    let client = Client::insecure(None);
                    if let Some(connection) = called.accept_handshake(Box::new(far), &client).await {
                        called.serve(connection).await;
                    }
                });
                ready(Ok(near))
            });
            let caller = transport(of(1, calls), connector).maintain(ReplicaId(2), "r2:7401".to_owned());
            let caller = tokio::spawn(caller);
            let mut negotiated = Vec::new();
            while negotiated.len() < 2 {
                if let Some(PeerEvent::Connected(_, connection, _)) = received.recv().await {
                    negotiated.push(connection.version());
                }
            }
            assert_eq!(negotiated, [calls.min(is_called); 2]);
            caller.abort();
        }
    }
}
