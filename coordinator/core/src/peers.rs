//! Volatile state about the processes of other replicas: their connections, acknowledgements and handshake
//! results.

use crate::paxos::durable::PeerIdentity;
use crate::paxos::members::Membership;
use crate::paxos::{Ballot, HandshakeResult, Slot};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use synod_proto::ids::{ProcessNonce, ReplicaId};
use synod_proto::version::ProtocolVersion;

/// The highest ballot and slot that a peer acknowledged to this process. After a restart, its data directory
/// must still contain them.
#[derive(Clone, Copy, Debug, Default, Hash)]
pub(crate) struct PeerAck {
    pub(crate) ballot: Ballot,
    pub(crate) slot: Slot,
}

#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct PeerTable {
    /// Connected processes, by claimed replica id, with the connection's protocol version and the address.
    connected: BTreeMap<(ReplicaId, ProcessNonce), (ProtocolVersion, String)>,
    acknowledged: BTreeMap<ReplicaId, PeerAck>,
    /// Connected processes that presented this cluster's id.
    same_cluster: BTreeSet<(ReplicaId, ProcessNonce)>,
    /// Rejected processes that the log may admit.
    applicants: BTreeMap<ReplicaId, PeerIdentity>,
    /// For each peer, the last process from another cluster. Only its `Hello` is handled.
    foreign: BTreeMap<ReplicaId, ProcessNonce>,
    /// For each peer, the last rejected process and the reason, so that each case is logged only once.
    rejected: BTreeMap<ReplicaId, (ProcessNonce, HandshakeResult)>,
}

impl PeerTable {
    pub(crate) fn connect(
        &mut self,
        peer: ReplicaId,
        process: ProcessNonce,
        version: ProtocolVersion,
        address: String,
    ) {
        self.connected.insert((peer, process), (version, address));
    }

    pub(crate) fn disconnect(&mut self, peer: ReplicaId, process: ProcessNonce) {
        self.connected.remove(&(peer, process));
        self.same_cluster.remove(&(peer, process));
    }

    /// Records that the process belongs to this cluster, whether or not its replica is a known member.
    pub(crate) fn note_same_cluster(&mut self, peer: ReplicaId, process: ProcessNonce) {
        if self.is_connected(peer, process) {
            self.same_cluster.insert((peer, process));
        }
    }

    pub(crate) fn is_same_cluster(&self, peer: ReplicaId, process: ProcessNonce) -> bool {
        self.same_cluster.contains(&(peer, process))
    }

    pub(crate) fn set_foreign(&mut self, peer: ReplicaId, process: ProcessNonce, is_foreign: bool) {
        if is_foreign {
            self.foreign.insert(peer, process);
        } else if self.is_foreign(peer, process) {
            self.foreign.remove(&peer);
        }
    }

    pub(crate) fn is_foreign(&self, peer: ReplicaId, process: ProcessNonce) -> bool {
        self.foreign.get(&peer) == Some(&process)
    }

    pub(crate) fn is_connected(&self, peer: ReplicaId, process: ProcessNonce) -> bool {
        self.connected.contains_key(&(peer, process))
    }

    /// Returns whether any process that claims to be this replica is connected.
    pub(crate) fn has_connection(&self, peer: ReplicaId) -> bool {
        self.connected().any(|one| one == peer)
    }

    pub(crate) fn connected(&self) -> impl Iterator<Item = ReplicaId> {
        self.connected.keys().map(|(peer, _)| *peer)
    }

    /// Returns the newest protocol version shared with a connected peer. If two processes claim to be the
    /// peer, the lower one applies.
    pub(crate) fn version(&self, peer: ReplicaId) -> Option<ProtocolVersion> {
        let connections = self.connected.iter().filter(|((replica, _), _)| *replica == peer);
        connections.map(|(_, (version, _))| *version).min()
    }

    pub(crate) fn acknowledge(&mut self, peer: ReplicaId, ballot: Ballot, slot: Slot) {
        let acknowledged = self.acknowledged.entry(peer).or_default();
        acknowledged.ballot = acknowledged.ballot.max(ballot);
        acknowledged.slot = acknowledged.slot.max(slot);
    }

    /// Returns the highest ballot and slot that the peer acknowledged to this process.
    pub(crate) fn acknowledged(&self, peer: ReplicaId) -> PeerAck {
        self.acknowledged.get(&peer).copied().unwrap_or_default()
    }

    /// Discards the acknowledgements of a replica that continues on a new data directory.
    pub(crate) fn forget_acknowledged(&mut self, peer: ReplicaId) {
        self.acknowledged.remove(&peer);
    }

    /// Records that a rejected process awaits admission. A late `Hello` from an earlier process must not
    /// replace the record: the current process has its response and does not ask again.
    pub(crate) fn note_applicant(&mut self, peer: ReplicaId, identity: PeerIdentity) {
        if self.applicant(peer).is_none() || self.is_connected(peer, identity.process) {
            self.applicants.insert(peer, identity);
        }
    }

    /// Discards the application of a replica that the log removed. Once the replica learns of its removal, it
    /// applies again under a new incarnation.
    pub(crate) fn forget_applicant(&mut self, peer: ReplicaId) {
        self.applicants.remove(&peer);
    }

    /// Returns the replicas that await admission.
    pub(crate) fn applicants(&self, members: &Membership) -> impl Iterator<Item = ReplicaId> {
        let all = self.applicants.keys().copied();
        all.filter(|replica| {
            let applicant = self.applicant(*replica).map(|one| one.incarnation);
            applicant.is_some() && applicant != members.admitted(*replica).map(|one| one.incarnation)
        })
    }

    /// Returns the connected process that the log may admit as this replica.
    pub(crate) fn applicant(&self, replica: ReplicaId) -> Option<PeerIdentity> {
        let applicant = self.applicants.get(&replica).copied();
        applicant.filter(|one| self.is_connected(replica, one.process))
    }

    /// Returns the address of the [applicant](Self::applicant).
    pub(crate) fn applicant_address(&self, replica: ReplicaId) -> Option<&str> {
        let (_, address) = self.connected.get(&(replica, self.applicant(replica)?.process))?;
        Some(address)
    }

    /// Records that a process was rejected. Returns whether this differs from the last rejection.
    pub(crate) fn reject(&mut self, peer: ReplicaId, process: ProcessNonce, result: HandshakeResult) -> bool {
        let rejected = (process, result);
        let before = self.rejected.insert(peer, rejected.clone());
        before != Some(rejected)
    }
}
