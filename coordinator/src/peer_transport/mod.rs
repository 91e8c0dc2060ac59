//! Links between replicas: one long-lived connection for each pair, which carries the envelopes of both.
//!
//! The replica with the lower number connects ([`Links::keep`]); the other one connects only if no call comes. Links
//! arrive on the same port as gRPC ([`without_links`]). Queued envelopes leave as [frames] in one write, without
//! timers. A full queue drops the next envelope, and a broken connection loses its queue: Paxos tolerates loss, and the
//! core repeats what matters. This module decides nothing: a new replica connects to all that its own `peers` name, and
//! the log says who is a member.
//!
//! A link uses the newest [version](synod_proto::version) of the protocol that both programs know. The caller offers
//! its newest one first, and after each refusal the one before. All versions greet in the same form, so this works.

mod connection;
mod demux;
mod frames;
mod incoming;
mod message;
mod outgoing;

pub(crate) use connection::{LinkSender, Linked, Sent};
pub(crate) use demux::without_links;

use message::{Greeting, LinkMessage};
use std::collections::BTreeSet;
use synod_coordinator_core::paxos::Envelope;
use synod_proto::ids::{ClusterId, ProcessNonce, ReplicaId};
use synod_proto::version::ProtocolVersion;
use tokio::sync::mpsc;

/// The longest message on a link, in bytes. Catch-up and promises carry many entries, so it is far above what a client
/// may send.
const LINK_MESSAGE_BYTES_MAX: usize = 64 << 20;

/// The process at the other end of a link. If a directory was copied, two processes claim to be one replica; the core
/// decides which of them counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Peer {
    pub(crate) replica: ReplicaId,
    pub(crate) process: ProcessNonce,
}

/// What the links tell the driver.
#[derive(Debug)]
pub(crate) enum LinkEvent {
    /// Envelopes of one peer, in the order in which the peer sent them.
    Envelopes(Vec<Envelope>),
    /// A new connection to this peer. It replaces an earlier one to the same process, whose end may not have been
    /// noticed.
    Connected(Peer, LinkSender),
    Disconnected(Peer, LinkSender),
}

/// This replica's end of all links.
#[derive(Clone, Debug)]
pub(crate) struct Links {
    pub(crate) identity: Identity,
    pub(crate) linked: Linked,
    pub(crate) events: mpsc::Sender<LinkEvent>,
}

/// This replica, as it introduces itself.
#[derive(Clone, Debug)]
pub(crate) struct Identity {
    pub(crate) cluster: ClusterId,
    pub(crate) replica: ReplicaId,
    pub(crate) process: ProcessNonce,
    /// The address at which other replicas reach this one.
    pub(crate) address: String,
    /// The replicas whose addresses this one knows.
    pub(crate) peers: BTreeSet<ReplicaId>,
    pub(crate) newest_version: ProtocolVersion,
}

impl Identity {
    fn greeting(&self, to: ReplicaId, version: ProtocolVersion) -> LinkMessage {
        LinkMessage::Greeting(Greeting {
            protocol_version: version,
            cluster: self.cluster.to_string(),
            replica: self.replica,
            to,
            process: self.process,
            peers: self.peers.clone(),
        })
    }

    /// Checks the other side's greeting. `expected` is the replica that this side called.
    fn check(&self, message: Option<LinkMessage>, expected: Option<ReplicaId>) -> Result<Greeted, Refused> {
        let Some(LinkMessage::Greeting(greeting)) = message else {
            return Err(Refused::NoGreeting);
        };
        let Greeting {
            protocol_version: version,
            cluster,
            replica: from,
            to,
            process,
            peers,
        } = greeting;
        if !(ProtocolVersion::OLDEST..=self.newest_version).contains(&version) {
            return Err(Refused::Version {
                theirs: version,
                newest: self.newest_version,
            });
        }
        if cluster != self.cluster.as_str() {
            return Err(Refused::Cluster {
                theirs: cluster.chars().take(64).collect(),
                ours: self.cluster.clone(),
            });
        }
        if let Some(meant) = expected.filter(|meant| *meant != from) {
            return Err(Refused::OtherReplica { meant, is: from });
        }
        if from == self.replica {
            return Err(Refused::SameReplica(from));
        }
        if to != self.replica {
            return Err(Refused::OtherReplica {
                meant: to,
                is: self.replica,
            });
        }
        let replica = from;
        Ok(Greeted {
            peer: Peer { replica, process },
            calls: peers.contains(&self.replica),
            version,
        })
    }
}

/// What a greeting says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Greeted {
    peer: Peer,
    /// Whether the peer knows an address of this replica, and so connects by itself.
    calls: bool,
    /// The version that the link uses from now on.
    version: ProtocolVersion,
}

/// Why a greeting was refused, and so what to mend.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refused {
    #[error("the other side did not introduce itself: it is still starting, or no replica of Synod")]
    NoGreeting,
    #[error(
        "the other replica speaks version {theirs} of the protocol, this one {} to {newest}: run the same program on all",
        ProtocolVersion::OLDEST
    )]
    Version {
        theirs: ProtocolVersion,
        newest: ProtocolVersion,
    },
    #[error(
        "wrong cluster: that replica belongs to `{theirs}`, this one to `{ours}`: check the addresses under `peers`"
    )]
    Cluster { theirs: String, ours: ClusterId },
    #[error(
        "meant for replica {meant}, but replica {is} is at this address: check the addresses under `peers`"
    )]
    OtherReplica { meant: ReplicaId, is: ReplicaId },
    #[error("two processes claim to be replica {0}: give each its own number, directory and address")]
    SameReplica(ReplicaId),
}

/// Joins replicas as in `1, 2, 3`.
pub(crate) fn list<T: ToString>(replicas: impl IntoIterator<Item = T>) -> String {
    let replicas: Vec<_> = replicas.into_iter().map(|replica| replica.to_string()).collect();
    replicas.join(", ")
}

#[cfg(test)]
mod tests {
    use super::frames::FIRST_BYTES;
    use super::*;
    use std::future::ready;
    use synod_proto::environment::Connector;
    use tokio::io::AsyncReadExt as _;

    fn identity(cluster: &str, replica: u8, peers: &[u8]) -> Identity {
        Identity {
            cluster: cluster.parse().expect("a cluster id"),
            replica: ReplicaId(replica),
            process: ProcessNonce(u64::from(replica)),
            address: format!("r{replica}:7401"),
            peers: peers.iter().copied().map(ReplicaId).collect(),
            newest_version: ProtocolVersion::NEWEST,
        }
    }

    #[test]
    fn each_mismatch_is_told_by_name() {
        let me = identity("orders", 1, &[1, 2, 3]);
        let greet = |from: Identity, to: u8| {
            let greeting = from.greeting(ReplicaId(to), from.newest_version);
            me.check(Some(greeting), None)
        };
        let greeted = |replica, calls| Greeted {
            peer: Peer {
                replica: ReplicaId(replica),
                process: ProcessNonce(u64::from(replica)),
            },
            calls,
            version: ProtocolVersion::NEWEST,
        };
        assert_eq!(greet(identity("orders", 2, &[1, 2, 3]), 1), Ok(greeted(2, true)));
        assert_eq!(
            greet(identity("orders", 4, &[4, 5]), 1),
            Ok(greeted(4, false)),
            "the log decides who is a member"
        );
        assert_eq!(
            greet(identity("other", 2, &[1, 2, 3]), 1),
            Err(Refused::Cluster {
                theirs: "other".to_owned(),
                ours: me.cluster.clone()
            })
        );
        assert_eq!(
            greet(identity("orders", 2, &[1, 2, 3]), 3),
            Err(Refused::OtherReplica {
                meant: ReplicaId(3),
                is: ReplicaId(1)
            })
        );
        assert_eq!(
            greet(identity("orders", 1, &[1, 2, 3]), 1),
            Err(Refused::SameReplica(ReplicaId(1)))
        );
        assert_eq!(me.check(None, None), Err(Refused::NoGreeting));
        for unknown in [
            ProtocolVersion::OLDEST.before(),
            ProtocolVersion(ProtocolVersion::NEWEST.0 + 1),
        ] {
            let greeting = identity("orders", 2, &[1, 2, 3]).greeting(ReplicaId(1), unknown);
            let refused = Refused::Version {
                theirs: unknown,
                newest: ProtocolVersion::NEWEST,
            };
            assert_eq!(me.check(Some(greeting), None), Err(refused));
        }
        let answer = identity("orders", 3, &[1, 2, 3]).greeting(ReplicaId(1), ProtocolVersion::NEWEST);
        assert_eq!(
            me.check(Some(answer), Some(ReplicaId(2))),
            Err(Refused::OtherReplica {
                meant: ReplicaId(2),
                is: ReplicaId(3)
            })
        );
    }

    /// J9: whichever side connects, the link uses the newest version that both programs know.
    #[tokio::test]
    async fn two_programs_speak_what_the_older_one_knows() {
        let older = ProtocolVersion::NEWEST;
        let newer = ProtocolVersion(older.0 + 1);
        for (calls, is_called) in [(older, newer), (newer, older), (newer, newer)] {
            let of = |replica, newest_version| Identity {
                newest_version,
                ..identity("orders", replica, &[1, 2])
            };
            let (events, mut heard) = mpsc::channel(16);
            let links = |identity| Links {
                identity,
                linked: Linked::default(),
                events: events.clone(),
            };
            let called = links(of(2, is_called));
            let connector = Connector::new(move |_| {
                let (near, mut far) = tokio::io::duplex(1_000);
                let called = called.clone();
                tokio::spawn(async move {
                    let first = far.read_exact(&mut [0; FIRST_BYTES.len()]).await;
                    first.expect("a link begins so");
                    called.serve(Box::new(far)).await;
                });
                ready(Ok(near))
            });
            let caller = links(of(1, calls)).keep(connector, ReplicaId(2), "r2:7401".to_owned());
            let caller = tokio::spawn(caller);
            let mut spoken = Vec::new();
            while spoken.len() < 2 {
                if let Some(LinkEvent::Connected(_, link)) = heard.recv().await {
                    spoken.push(link.version());
                }
            }
            assert_eq!(spoken, [calls.min(is_called); 2]);
            caller.abort();
        }
    }
}
