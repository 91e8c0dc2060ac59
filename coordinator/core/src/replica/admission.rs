//! Admission of this replica's data directory. The replica may promise, accept and lead only after enough
//! peers have checked the directory against what they know about it. `handshake` describes the checks.

use super::{IgnoreReason, PaxosRole, Replica};
use crate::effects::{Effects, Notice, Unsynced};
use crate::paxos::durable::PeerIdentity;
use crate::paxos::members::AdmittedMember;
use crate::paxos::{AdmissionClaim, Ballot, ClusterIdentity, HandshakeResult, PeerMessage, Slot};
use crate::peers::PeerAck;
use crate::time::Now;
use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use synod_proto::ids::{Incarnation, ProcessNonce, ReplicaId};

/// Whether this replica's data directory may take part in consensus.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum AdmissionState {
    /// Too few replicas have confirmed the data directory. A majority must, or all if it was never admitted.
    Pending {
        /// Replicas that found no contradiction, including this one.
        consistent: BTreeSet<ReplicaId>,
        /// Peers that are still connected to another process of this replica. This process must wait until
        /// there are none.
        blocked_by: BTreeSet<ReplicaId>,
    },
    /// The data directory takes part in consensus.
    Admitted,
    /// The data directory contradicts what a peer knows. The replica learns, but neither promises nor
    /// accepts.
    Rejected { contradiction: String },
}

impl AdmissionState {
    /// Returns the initial state, before any peer has responded.
    pub(super) fn pending(own: ReplicaId) -> Self {
        Self::Pending {
            consistent: BTreeSet::from([own]),
            blocked_by: BTreeSet::new(),
        }
    }

    /// Returns whether to send `Hello` to a newly connected peer. Not while other peers report a duplicate
    /// process: this peer may have restarted and forgotten that process.
    pub(super) fn may_send_hello(&self, peer: ReplicaId) -> bool {
        match self {
            Self::Pending { blocked_by, .. } => blocked_by.is_empty() || blocked_by.contains(&peer),
            Self::Admitted | Self::Rejected { .. } => true,
        }
    }

    /// Stops waiting for a peer that has disconnected, or that the log has readmitted or removed.
    pub(super) fn on_peer_gone(&mut self, peer: ReplicaId) {
        if let Self::Pending { blocked_by, .. } = self {
            blocked_by.remove(&peer);
        }
    }
}

/// Rejection reason for a data directory with an unreadable slot that precedes a membership change.
const RELEARNING_REASON: &str = "the log must be relearned up to the slot that admitted this data directory";

/// What a peer says about this replica in [`PeerMessage::HelloResponse`].
pub(super) struct HelloResponse {
    pub(super) requester: PeerIdentity,
    pub(super) result: HandshakeResult,
    pub(super) promised: Ballot,
    pub(super) acknowledged: PeerAck,
}

impl Replica {
    // ---- startup ----

    /// Determines the initial admission state from the data directory and the applied log.
    pub(super) fn begin_admission(&mut self) {
        let own = self.config.replica;
        self.members = self
            .machine
            .members()
            .or_initial_members(&self.config.initial_members);
        let meta = self.acceptor.meta();
        // If the applied log is behind what this data directory knew, it may not contain the directory's
        // admission yet.
        let is_old = self.is_behind_disk() && !meta.was_rejected(own);
        let member = self.members.admitted(own);
        let contradiction = match member {
            _ if !self.members.contains(own) && !is_old => {
                self.renew();
                Some(self.non_member_reason())
            }
            Some(member) if member.incarnation == self.incarnation() => None,
            _ if meta.was_rejected(own) => Some("this data directory was rejected in a previous run".into()),
            _ if is_old && (member.is_some() || meta.renewed.is_some() || !self.members.contains(own)) => {
                self.is_relearning = true;
                Some(RELEARNING_REASON.into())
            }
            Some(member) => {
                self.renew();
                Some(replaced_reason(member))
            }
            // A record before the slot that admitted this data directory is unreadable.
            None if meta.renewed.is_some() => Some(RELEARNING_REASON.into()),
            None => None,
        };
        if let Some(contradiction) = contradiction {
            self.admission = AdmissionState::Rejected { contradiction };
        }
    }

    fn is_behind_disk(&self) -> bool {
        self.learner.is_behind_disk(self.acceptor.meta().decided_up_to)
    }

    /// Returns the data directory's incarnation, which changes when the directory is rejected.
    fn incarnation(&self) -> Incarnation {
        self.acceptor.meta().current_incarnation(self.config.incarnation)
    }

    /// Returns the identity that this process presents in a handshake.
    fn identity(&self) -> PeerIdentity {
        PeerIdentity {
            incarnation: self.incarnation(),
            start: self.acceptor.meta().start,
            process: self.process,
        }
    }

    /// Returns whether this replica was rejected and awaits admission through the log.
    pub(super) fn is_applicant(&self) -> bool {
        let is_rejected = matches!(self.admission, AdmissionState::Rejected { .. });
        is_rejected && self.acceptor.meta().was_rejected(self.config.replica)
    }

    // ---- handshake requests ----

    /// Sends `Hello` to every peer that needs one.
    pub(super) fn send_hello(&mut self, now: Now, effects: &mut Effects<Unsynced>) {
        self.hello_at = now.monotonic.plus(4 * self.config.timing.heartbeat_us);
        for peer in self.handshake_targets().filter(|peer| self.needs_hello(*peer)) {
            effects.send_gated(peer, self.hello());
        }
    }

    pub(super) fn hello(&self) -> PeerMessage {
        let meta = self.acceptor.meta();
        let (member, was_admitted) = (self.members.admitted(self.config.replica), self.was_admitted());
        PeerMessage::Hello {
            incarnation: self.incarnation(),
            claim: match member {
                _ if self.is_applicant() => AdmissionClaim::Rejected,
                Some(member) => AdmissionClaim::Admitted(member.since),
                None => AdmissionClaim::First,
            },
            cluster_identity: ClusterIdentity {
                initial_members: self.config.initial_members.clone(),
                cluster_id: self.machine.cluster_id(),
                was_admitted,
            },
            start: meta.start,
            process: self.process,
            accepted_up_to: meta.accepted_up_to,
        }
    }

    /// Returns whether a peer has yet to respond, so that `Hello` must be retried.
    pub(super) fn has_pending_handshake(&self) -> bool {
        self.handshake_targets().any(|peer| self.needs_hello(peer))
    }

    /// Returns the handshake targets: the members and, while this replica is not admitted, all connected
    /// non-members. One of those may be the leader, report a duplicate process, or know that this replica was
    /// removed.
    fn handshake_targets(&self) -> impl Iterator<Item = ReplicaId> {
        let is_pending = matches!(&self.admission, AdmissionState::Pending { .. });
        let non_members = (is_pending || self.is_applicant()).then(|| self.peers.connected());
        let non_members = non_members.into_iter().flatten();
        self.others()
            .chain(non_members.filter(|peer| !self.members.contains(*peer)))
    }

    fn needs_hello(&self, peer: ReplicaId) -> bool {
        match &self.admission {
            AdmissionState::Pending { blocked_by, .. } if !blocked_by.is_empty() => {
                blocked_by.contains(&peer)
            }
            AdmissionState::Pending { consistent, .. } => !consistent.contains(&peer),
            // A peer ignores the votes of a process that it does not know.
            AdmissionState::Admitted => self.peers.has_connection(peer) && !self.is_confirmed_by(peer),
            // Resend even after a response: a late `Hello` from an earlier process may have replaced this one
            // at the peer.
            AdmissionState::Rejected { .. } => self.is_applicant() && self.peers.has_connection(peer),
        }
    }

    /// Returns whether a connected process of the peer has confirmed this data directory. A late response
    /// from the peer's previous process says nothing about its successor, whose directory may have been wiped.
    fn is_confirmed_by(&self, peer: ReplicaId) -> bool {
        let responder = self.confirmed_by.get(&peer);
        responder.is_some_and(|process| self.peers.is_connected(peer, *process))
    }

    // ---- handshake responses ----

    /// Handles a handshake response. A contradiction counts even after admission, since the lost data may
    /// never have been acknowledged to the admitting majority. Acknowledgements are compared here with the
    /// current state, not with the state when `Hello` was sent, so that reordering causes no false
    /// contradiction.
    pub(super) fn on_hello_response(
        &mut self,
        now: Now,
        from: ReplicaId,
        responder: ProcessNonce,
        response: HelloResponse,
        effects: &mut Effects<Unsynced>,
    ) {
        let HelloResponse {
            requester,
            result,
            promised,
            acknowledged,
        } = response;
        if requester != self.identity() {
            return self.ignore(IgnoreReason::StaleResponse);
        }
        if matches!(self.admission, AdmissionState::Rejected { .. }) {
            if let HandshakeResult::AwaitsReadmission | HandshakeResult::AwaitsAdmission = result {
                self.is_newcomer = result == HandshakeResult::AwaitsAdmission;
            }
            // Only the log can end a rejection, so any other response changes nothing.
            return self.ignore(IgnoreReason::StaleResponse);
        }
        let meta = self.acceptor.meta();
        let PeerAck { ballot, slot } = acknowledged;
        let has_lost = meta.promised < ballot || meta.accepted_up_to < slot;
        let contradiction = match result {
            HandshakeResult::DuplicateProcess => return self.on_duplicate_process(now, from, effects),
            // Also stale: the log has admitted this replica since.
            HandshakeResult::AwaitsReadmission | HandshakeResult::AwaitsAdmission => {
                return self.ignore(IgnoreReason::StaleResponse);
            }
            HandshakeResult::StartCounterBehind(start) => {
                return self.on_start_counter_behind(now, start, effects);
            }
            HandshakeResult::NotAMember(text) => {
                self.is_newcomer = true;
                Some(text)
            }
            HandshakeResult::Contradiction(text) => Some(text),
            HandshakeResult::Consistent => has_lost.then(|| {
                format!(
                    "replica {} is at ballot {} and slot {}, but acknowledged ballot {ballot} and slot \
                     {slot} to replica {from}: its data directory lost synced writes",
                    self.config.replica, meta.promised, meta.accepted_up_to
                )
            }),
        };
        match contradiction {
            Some(contradiction) => self.reject(now, contradiction, has_lost, effects),
            None => self.on_consistent(from, responder, promised, effects),
        }
    }

    /// Handles a peer that is still connected to another process of this replica. If that process has exited,
    /// the peer will notice soon. Otherwise two processes run on copies of one data directory, and this one
    /// must neither promise nor accept.
    fn on_duplicate_process(&mut self, now: Now, from: ReplicaId, effects: &mut Effects<Unsynced>) {
        // A peer that has persisted this process does not prefer an earlier one.
        if self.confirmed_by.contains_key(&from) {
            return self.ignore(IgnoreReason::StaleResponse);
        }
        if self.own_ballot().is_some() {
            self.step_down(
                now,
                "an earlier process of this replica is still connected",
                effects,
            );
        }
        if self.admission == AdmissionState::Admitted {
            self.admission = AdmissionState::pending(self.config.replica);
        }
        let AdmissionState::Pending {
            consistent,
            blocked_by,
        } = &mut self.admission
        else {
            return;
        };
        consistent.remove(&from);
        if blocked_by.is_empty() {
            effects.notice(Notice::DuplicateProcess { by: from });
        }
        blocked_by.insert(from);
    }

    /// Raises the start counter above that of the old data directory and repeats the handshake.
    fn on_start_counter_behind(&mut self, now: Now, start: u64, effects: &mut Effects<Unsynced>) {
        self.acceptor.advance_start_past(start);
        if self.admission != AdmissionState::Admitted {
            self.admission = AdmissionState::pending(self.config.replica);
        }
        self.send_hello(now, effects);
    }

    /// Counts a peer's confirmation of this data directory, and admits it if there are enough.
    fn on_consistent(
        &mut self,
        from: ReplicaId,
        responder: ProcessNonce,
        promised: Ballot,
        effects: &mut Effects<Unsynced>,
    ) {
        self.confirmed_by.insert(from, responder);
        if !self.was_admitted() && self.members.admitted(self.config.replica).is_some() {
            // The new data directory does not know the old one's promises, so it adopts those of its peers.
            // Every quorum of a leader from before the admission includes a peer that has promised a higher
            // ballot.
            self.election.observe_round(promised.round);
            self.acceptor.promise(promised);
        }
        let AdmissionState::Pending {
            consistent,
            blocked_by,
        } = &mut self.admission
        else {
            return self.ignore(IgnoreReason::StaleResponse);
        };
        consistent.insert(from);
        blocked_by.remove(&from);
        self.admit_if_known(effects);
    }

    pub(super) fn was_admitted(&self) -> bool {
        let meta = self.acceptor.meta();
        meta.was_admitted(self.config.replica, self.incarnation())
    }

    /// Admits this data directory once enough replicas have confirmed it and none reports a duplicate
    /// process.
    pub(super) fn admit_if_known(&mut self, effects: &mut Effects<Unsynced>) {
        let AdmissionState::Pending {
            consistent,
            blocked_by,
        } = &self.admission
        else {
            return;
        };
        let (own, members) = (self.config.replica, &self.members);
        let is_known = match members.admitted(own) {
            _ if self.was_admitted() => members.is_quorum(consistent),
            // Require a quorum without this replica, so that only one of two processes on copies of the
            // directory is admitted.
            Some(_) => members.is_quorum(consistent.iter().filter(|one| **one != own)),
            // A directory that was never admitted may be a wiped one whose votes *some* quorum counted, so
            // all initial members must confirm that it is new. After a membership change they may be gone,
            // and the log must admit it. This also holds while this replica applies old entries from a time
            // when it was the only member.
            None => members.changed_at() == Slot::ZERO && members.voters().is_subset(consistent),
        };
        if is_known && blocked_by.is_empty() {
            self.admit(effects);
        }
    }

    // ---- admission and rejection ----

    pub(super) fn admit(&mut self, effects: &mut Effects<Unsynced>) {
        self.admission = AdmissionState::Admitted;
        effects.notice(Notice::Admitted);
        if !self.has_broken_log() {
            self.acceptor.note_peer(self.config.replica, self.identity());
        }
    }

    /// Rejects this data directory because a peer or the log contradicts it. It no longer participates unless
    /// the log readmits it.
    fn reject(&mut self, now: Now, contradiction: String, has_lost: bool, effects: &mut Effects<Unsynced>) {
        // Take a new incarnation, because the evidence against the old one may disappear: a peer forgets it
        // on restart, or the copy's start counter overtakes the peer's record. A directory that belongs to
        // another replica keeps its incarnation: it is valid there, and the peers will always expect a
        // different one here.
        let meta = self.acceptor.meta();
        let is_of_another = meta.belongs_to_other_replica(self.config.replica, self.incarnation());
        if self.own_ballot().is_some() {
            self.step_down(now, "the data directory is not admitted", effects);
        }
        effects.notice(Notice::NotAdmitted {
            contradiction: contradiction.clone(),
        });
        self.admission = AdmissionState::Rejected { contradiction };
        if has_lost || !is_of_another {
            self.renew();
            self.confirmed_by.clear();
        }
    }

    /// Gives the data directory a new incarnation, which has never voted and which the log may admit.
    fn renew(&mut self) {
        let member = self.members.admitted(self.config.replica);
        let is_used = member.is_some_and(|member| member.incarnation == self.incarnation());
        if !self.has_broken_log() && (is_used || !self.acceptor.meta().was_rejected(self.config.replica)) {
            self.acceptor.renew(Incarnation(self.random.bytes16()));
        }
    }

    // ---- membership changes in the log ----

    /// Adopts the membership from the applied log, which overrides what this replica knew about any data
    /// directory.
    pub(super) fn follow_members(&mut self, now: Now, effects: &mut Effects<Unsynced>) {
        if self.is_relearning && !self.is_behind_disk() {
            self.is_relearning = false;
            if matches!(self.admission, AdmissionState::Rejected { .. }) {
                self.admission = AdmissionState::pending(self.config.replica);
                self.begin_admission();
                self.confirmed_by.clear();
                return self.send_hello(now, effects);
            }
        }
        let followed = self.members.changed_at();
        if followed == self.machine.members().changed_at() {
            return;
        }
        self.members = self
            .machine
            .members()
            .or_initial_members(&self.config.initial_members);
        let own = self.config.replica;
        let renewed: Vec<ReplicaId> = self.members.renewed_above(followed).collect();
        for replica in renewed.iter().copied().filter(|one| *one != own) {
            // These acknowledgements came from the peer's old data directory; the new one does not have them.
            self.peers.forget_acknowledged(replica);
            if !self.members.contains(replica) {
                self.peers.forget_applicant(replica);
            }
            self.confirmed_by.remove(&replica);
            self.admission.on_peer_gone(replica);
            if let PaxosRole::Leader(leadership) = &mut self.role {
                leadership.paxos.forget_follower(replica);
            }
        }
        let is_rejected = matches!(self.admission, AdmissionState::Rejected { .. });
        match self.members.admitted(own) {
            _ if !self.members.contains(own) => {
                if renewed.contains(&own) || !is_rejected {
                    self.reject_by_log(now, self.non_member_reason(), effects);
                }
            }
            Some(member) if member.since > followed => self.follow_own_admission(now, member, effects),
            _ => self.admit_if_known(effects),
        }
    }

    fn follow_own_admission(&mut self, now: Now, member: AdmittedMember, effects: &mut Effects<Unsynced>) {
        self.is_newcomer = false;
        if member.incarnation != self.incarnation() {
            return self.reject_by_log(now, replaced_reason(member), effects);
        }
        self.admission = AdmissionState::pending(self.config.replica);
        self.confirmed_by.clear();
        self.send_hello(now, effects);
    }

    /// Rejects this data directory because the log names another one or has removed the replica. While the
    /// replica is relearning slots that it knew before this start, that may be outdated: it does not
    /// participate, but keeps its incarnation.
    fn reject_by_log(&mut self, now: Now, contradiction: String, effects: &mut Effects<Unsynced>) {
        if !self.is_behind_disk() || self.acceptor.meta().was_rejected(self.config.replica) {
            let has_lost = false;
            return self.reject(now, contradiction, has_lost, effects);
        }
        if self.own_ballot().is_some() {
            self.step_down(now, RELEARNING_REASON, effects);
        }
        let contradiction = RELEARNING_REASON.into();
        self.admission = AdmissionState::Rejected { contradiction };
        self.is_relearning = true;
    }

    /// Returns the rejection reason for a replica that is not a member.
    fn non_member_reason(&self) -> String {
        match self.members.removed(self.config.replica) {
            Some(slot) => format!("this replica was removed from the cluster in slot {slot}"),
            None => "this replica is not a member of the cluster".into(),
        }
    }
}

/// Returns the rejection reason for a data directory that the log has replaced.
fn replaced_reason(member: AdmittedMember) -> String {
    format!(
        "this replica was admitted on another data directory in slot {}",
        member.since
    )
}
