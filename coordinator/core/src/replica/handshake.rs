//! The responder's side of the peer handshake, which determines the process and data directory that represent
//! a replica. `admission` is the requesting side.
//!
//! # Handshake state
//!
//! An incarnation identifies a data directory. Each process that starts on the directory increments its start
//! counter and draws a random nonce.
//!
//! | holder | state | kept until |
//! |---|---|---|
//! | the data directory | its start counter, synced before the process sends anything | forever |
//! | the process | its nonce, in memory only | it exits |
//! | each peer, synced before it responds | the directory's incarnation, its highest start counter, and that start's nonce | a process presents a higher start counter |
//! | each peer, in memory | the highest ballot and slot that the replica acknowledged to it | the peer's process exits |
//!
//! The process need not persist its nonce. It syncs the new start counter before it sends anything, so the
//! next process on the same directory has a higher one. Two nonces with the same counter therefore mean that
//! the directory exists twice or was rolled back to an older copy. Peers reject such a process, and a
//! response counts only if it echoes both the counter *and* the nonce of the requester. The peer must persist
//! both; otherwise, after a restart, it would trust any process with that counter.
//!
//! A response must also echo the current incarnation. A process whose directory is rejected takes a new
//! incarnation but keeps its counter and nonce, and an earlier `Hello` can arrive after its readmission.
//!
//! # Concurrent processes
//!
//! If the data directory of a running replica is copied and started, the copy has a higher start counter than
//! the original, just like a successor. A peer therefore first checks whether the process that it knows is
//! still connected. If so, the new process must wait: the peer persists nothing about it and serves only its
//! queries. The new process retries only with the peers that block it, since others might mistake it for the
//! successor. After a crash, a peer admits the successor as soon as it detects that the old connection is
//! broken.
//!
//! # Non-members
//!
//! A sender that is not a known member may be new, removed, or added by an entry that this replica has not
//! learned yet. It may send queries and, if it presents the cluster id, decided values. All its other
//! messages are ignored. If it is new or removed, it is notified and applies for admission, as does a member
//! whose data directory was rejected.
//!
//! Replicas that were started with different initial members never admit each other, because the quorums of
//! the two sets may not intersect.
//!
//! Two cases can go undetected. First, no process has started on the directory since the copy was made. When
//! the copy is restored, its next start has a counter that no peer has seen, as after any crash. Only what
//! the replica acknowledged after the copy was made can reveal the rollback, and peers hold that only in
//! memory. Second, two processes run on two copies, and a partition connects each to a different peer. Each
//! is rejected by the peer that knows the other process, but with three replicas both may participate until
//! that response arrives.

use super::{AdmissionState, IgnoreReason, PaxosRole, Replica};
use crate::effects::{Effects, Notice, Unsynced};
use crate::paxos::durable::PeerIdentity;
use crate::paxos::members::list;
use crate::paxos::{AdmissionClaim, ClusterIdentity, HandshakeResult, PeerMessage, Slot};
use crate::peers::PeerAck;
use crate::state_machine::restore_count_at;
use crate::time::Now;
use alloc::format;
use alloc::string::String;
use core::cmp::Ordering;
use synod_proto::ids::{ProcessNonce, ReplicaId};
use synod_proto::version::ProtocolVersion;

/// The level of trust in a process that claims to be a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PeerTrust {
    /// The process that last completed the handshake, or the first one ever seen.
    Known,
    /// Another process completed the handshake and has disconnected. This one's `Hello` shows whether it is
    /// the successor.
    Unknown,
    /// Another process completed the handshake and is still connected.
    Duplicate,
    /// The peer is not a member, but belongs to this cluster.
    NonMember,
    /// The peer is not a member, and has not shown that it belongs to this cluster.
    Unverified,
    /// The process belongs to another cluster.
    Foreign,
}

impl PeerTrust {
    /// Returns whether a process at this trust level may send the message.
    pub(super) fn may_send(self, message: &PeerMessage) -> bool {
        match message {
            PeerMessage::Hello { .. } => true,
            // Read-only queries, which any copy may send.
            PeerMessage::CatchUp { .. } | PeerMessage::NextChunk(_) | PeerMessage::Repair { .. } => {
                self != Self::Foreign
            }
            // Decided values are the same everywhere, but a duplicate process may run on a diverged copy.
            PeerMessage::HelloResponse { .. }
            | PeerMessage::Decided { .. }
            | PeerMessage::Chunk(_)
            | PeerMessage::TooOld(_) => {
                matches!(self, Self::Known | Self::Unknown | Self::NonMember)
            }
            // A removed replica that is unaware of its removal learns the decided prefix from the response.
            PeerMessage::PreVote { .. } => matches!(self, Self::Known | Self::NonMember | Self::Unverified),
            // Messages that count toward a quorum or make this replica follow a leader.
            PeerMessage::PreVoteResponse { .. }
            | PeerMessage::Prepare { .. }
            | PeerMessage::Promise { .. }
            | PeerMessage::Accept { .. }
            | PeerMessage::Accepted { .. }
            | PeerMessage::Nack { .. }
            | PeerMessage::Heartbeat { .. }
            | PeerMessage::HeartbeatResponse { .. }
            | PeerMessage::RepairResponse { .. }
            | PeerMessage::StateDigest { .. } => self == Self::Known,
        }
    }
}

/// What a peer says about itself in [`PeerMessage::Hello`].
#[derive(Clone, Copy)]
pub(super) struct Hello<'a> {
    pub(super) identity: PeerIdentity,
    pub(super) claim: AdmissionClaim,
    pub(super) cluster: &'a ClusterIdentity,
    pub(super) accepted_up_to: Slot,
}

impl Replica {
    pub(super) fn on_peer_connected(
        &mut self,
        now: Now,
        peer: ReplicaId,
        process: ProcessNonce,
        version: ProtocolVersion,
        address: String,
        effects: &mut Effects<Unsynced>,
    ) {
        if peer == self.config.replica {
            return self.ignore(IgnoreReason::UnknownReplica);
        }
        self.peers.connect(peer, process, version, address);
        self.confirmed_by.remove(&peer);
        if !self.members.contains(peer) {
            // The peer must send its `Hello` first.
            return self.ignore(IgnoreReason::UnknownReplica);
        }
        self.resend_repairs(peer, effects);
        if self.admission.may_send_hello(peer) {
            let hello = self.hello();
            effects.send_gated(peer, hello);
        }
        if let Some((leadership, mut cx)) = self.leading(now, effects) {
            leadership.on_peer_connected(&mut cx, peer);
        }
    }

    pub(super) fn on_peer_disconnected(
        &mut self,
        peer: ReplicaId,
        process: ProcessNonce,
        effects: &mut Effects<Unsynced>,
    ) {
        self.peers.disconnect(peer, process);
        if !self.peers.has_connection(peer) {
            self.admission.on_peer_gone(peer);
            self.checkpoints.on_peer_gone(peer);
            self.election.on_peer_gone();
            // This peer may have been the only one blocking this process. The others have responded and are
            // not asked again.
            self.admit_if_known(effects);
        }
    }

    /// Returns the known identity of a peer's data directory, unless the log has replaced that directory.
    fn known(&self, peer: ReplicaId) -> Option<&PeerIdentity> {
        let seen = self.acceptor.meta().peers.get(&peer)?;
        let member = self.members.admitted(peer);
        let is_replaced = member.is_some_and(|member| member.incarnation != seen.incarnation);
        (!is_replaced).then_some(seen)
    }

    /// Returns the trust level of a message's sender.
    pub(super) fn trust_of(&self, from: ReplicaId, process: ProcessNonce) -> PeerTrust {
        match self.known(from) {
            _ if self.peers.is_foreign(from, process) => PeerTrust::Foreign,
            _ if !self.members.contains(from) => match self.peers.is_same_cluster(from, process) {
                true => PeerTrust::NonMember,
                false => PeerTrust::Unverified,
            },
            Some(known) if known.process == process => PeerTrust::Known,
            Some(known) if self.peers.is_connected(from, known.process) => PeerTrust::Duplicate,
            Some(_) => PeerTrust::Unknown,
            None if self.members.admitted(from).is_some() => PeerTrust::Unknown,
            None => PeerTrust::Known,
        }
    }

    /// Checks a peer's `Hello` against the persisted identity of its data directory. The response includes
    /// the highest ballot and slot that the peer has acknowledged to this process.
    pub(super) fn on_hello(
        &mut self,
        now: Now,
        from: ReplicaId,
        hello: Hello<'_>,
        effects: &mut Effects<Unsynced>,
    ) {
        let Hello {
            identity,
            claim,
            cluster,
            accepted_up_to,
        } = hello;
        let process = identity.process;
        let cluster_mismatch = self.cluster_mismatch(from, cluster, accepted_up_to);
        self.peers.set_foreign(from, process, cluster_mismatch.is_some());
        if let Some(text) =
            cluster_mismatch.or_else(|| self.initial_members_mismatch(from, identity, claim, cluster))
        {
            let is_new = self
                .peers
                .reject(from, process, HandshakeResult::Contradiction(text.clone()));
            if is_new {
                effects.notice(Notice::PeerContradicted { contradiction: text });
            }
            return self.ignore(IgnoreReason::OtherCluster);
        }
        if cluster.cluster_id.is_some() && cluster.cluster_id == self.machine.cluster_id() {
            self.peers.note_same_cluster(from, process);
        }
        if let AdmissionClaim::Admitted(slot) = claim
            && slot > self.machine.applied_up_to()
        {
            self.on_peer_decided_prefix(now, from, slot, effects);
            return self.ignore(IgnoreReason::NotApplied);
        }
        // The response makes a non-member stop participating, so only an admitted replica may send it.
        if !self.members.contains(from) && self.admission != AdmissionState::Admitted {
            return self.ignore(IgnoreReason::NotAdmitted);
        }
        let result = match self.trust_of(from, identity.process) {
            PeerTrust::Duplicate => HandshakeResult::DuplicateProcess,
            _ => self.compare(from, identity, claim, cluster),
        };
        if claim == AdmissionClaim::Rejected {
            self.peers.note_applicant(from, identity);
            if result != HandshakeResult::DuplicateProcess
                && let PaxosRole::Leader(leadership) = &mut self.role
            {
                leadership.paxos.forget_follower(from);
            }
        }
        let notice = match &result {
            HandshakeResult::Consistent if self.is_writable() => {
                self.acceptor.note_peer(from, identity);
                None
            }
            // An unpersisted confirmation would let an older copy pass after a restart. The peer retries.
            HandshakeResult::Consistent => return self.ignore(IgnoreReason::NotWritable),
            HandshakeResult::StartCounterBehind(_)
            | HandshakeResult::AwaitsReadmission
            | HandshakeResult::AwaitsAdmission => None,
            HandshakeResult::DuplicateProcess => Some(Notice::DuplicatePeerProcess { peer: from }),
            HandshakeResult::NotAMember(_) => Some(Notice::NonMemberConnected { peer: from }),
            HandshakeResult::Contradiction(text) => Some(Notice::PeerContradicted {
                contradiction: text.clone(),
            }),
        };
        if let Some(notice) = notice.filter(|_| claim != AdmissionClaim::Rejected)
            && self.peers.reject(from, identity.process, result.clone())
        {
            effects.notice(notice);
        }
        let is_known = result == HandshakeResult::Consistent;
        // While an earlier process is still running, its acknowledgements say nothing about a later one.
        let PeerAck { ballot, slot } = match result {
            HandshakeResult::DuplicateProcess => PeerAck::default(),
            _ => self.peers.acknowledged(from),
        };
        let response = PeerMessage::HelloResponse {
            incarnation: identity.incarnation,
            start: identity.start,
            process: identity.process,
            result,
            ballot,
            slot,
            promised: self.acceptor.promised(),
        };
        effects.send_gated(from, response);
        if is_known {
            self.send_last_digest(from, effects);
        }
    }

    /// Returns the reason to ignore a process that has the state of another cluster with the same name, or of
    /// this cluster on the other side of a restore. It gets no response; otherwise each cluster would reject
    /// the other's data directories as replaced.
    fn cluster_mismatch(
        &self,
        from: ReplicaId,
        cluster: &ClusterIdentity,
        accepted_up_to: Slot,
    ) -> Option<String> {
        let (theirs, ours) = (cluster.cluster_id?, self.machine.cluster_id()?);
        if theirs != ours {
            return Some(format!(
                "replica {from} has the state of another cluster with the same name (cluster id \
                 {theirs}, expected {ours}); check the addresses in `peers`, or start it on an empty \
                 data directory"
            ));
        }
        let stale = match restore_count_at(accepted_up_to).cmp(&self.machine.restore_count()) {
            Ordering::Equal => return None,
            Ordering::Less => from,
            Ordering::Greater => self.config.replica,
        };
        Some(format!(
            "replica {stale} has state from before the cluster was restored, so replica {from} is no \
             longer in the same cluster; stop replica {stale} and start it on a data directory created \
             by `synod restore directory`"
        ))
    }

    /// Returns the reason to ignore a process with different initial members. Without a response, it does not
    /// reject its data directory, and can use it once its configuration is fixed.
    fn initial_members_mismatch(
        &self,
        from: ReplicaId,
        identity: PeerIdentity,
        claim: AdmissionClaim,
        cluster: &ClusterIdentity,
    ) -> Option<String> {
        let own = self.config.replica;
        // Only initial members compare their configured sets. Later replicas learn the membership from the
        // log.
        let is_founding = claim == AdmissionClaim::First && self.members.changed_at() == Slot::ZERO;
        let is_relevant = self.members.contains(from) || !self.was_admitted();
        let is_wiped = self
            .known(from)
            .is_some_and(|seen| seen.incarnation != identity.incarnation);
        let is_rejected = matches!(self.admission, AdmissionState::Rejected { .. });
        let must_match = is_founding && is_relevant && !is_wiped && !is_rejected;
        (must_match && cluster.initial_members != self.config.initial_members).then(|| {
            format!(
                "initial members differ: replica {from} was started with replicas {}, but replica \
                 {own} with {}; configure the same `peers` on every replica",
                list(&cluster.initial_members),
                list(&self.config.initial_members)
            )
        })
    }

    fn compare(
        &self,
        from: ReplicaId,
        identity: PeerIdentity,
        claim: AdmissionClaim,
        cluster: &ClusterIdentity,
    ) -> HandshakeResult {
        let PeerIdentity {
            incarnation,
            start,
            process,
        } = identity;
        let own = self.config.replica;
        let member = self.members.admitted(from);
        if claim == AdmissionClaim::Rejected && member.is_none_or(|member| member.incarnation != incarnation)
        {
            return match self.members.contains(from) {
                true => HandshakeResult::AwaitsReadmission,
                false => HandshakeResult::AwaitsAdmission,
            };
        }
        let before = self.acceptor.meta().peers.get(&from);
        if let Some(before) =
            before.filter(|before| before.incarnation != incarnation && before.start >= start)
            && member.is_some_and(|member| member.incarnation == incarnation)
        {
            return HandshakeResult::StartCounterBehind(before.start);
        }
        let contradiction = match self.known(from) {
            _ if !self.members.contains(from) => {
                return HandshakeResult::NotAMember(match self.members.removed(from) {
                    Some(slot) => format!("replica {from} was removed from the cluster in slot {slot}"),
                    None => format!(
                        "replica {from} is new to this cluster, whose members are replicas {}",
                        list(self.members.voters())
                    ),
                });
            }
            // The replicas that knew its data directory may have been removed.
            None if member.is_none() && !cluster.was_admitted && self.members.changed_at() != Slot::ZERO => {
                format!(
                    "replica {from} has a data directory that was never admitted, and the membership \
                     has changed since the cluster was created; it may have been wiped"
                )
            }
            _ if member.is_some_and(|member| member.incarnation != incarnation) => format!(
                "replica {from} has data directory {incarnation}, but the log admitted it on another \
                 one"
            ),
            Some(seen) if seen.incarnation != incarnation => format!(
                "replica {from} has data directory {incarnation}, but replica {own} knows it with data \
                 directory {}: the directory was wiped or replaced",
                seen.incarnation
            ),
            Some(seen) if seen.start > start => format!(
                "replica {from} has start counter {start}, but replica {own} has seen {}: the data \
                 directory was rolled back to an older copy",
                seen.start
            ),
            Some(seen) if seen.start == start && seen.process != process => format!(
                "replica {from} has start counter {start} as process {process}, but replica {own} has \
                 seen process {} with that counter: two processes are running on copies of one data \
                 directory, or it was rolled back to an older copy",
                seen.process
            ),
            _ => return HandshakeResult::Consistent,
        };
        HandshakeResult::Contradiction(contradiction)
    }
}
