//! Handlers for peer messages, in protocol order: pre-vote, phase 1, phase 2 on the acceptor, and heartbeats
//! on the follower. The preceding handshake is in `handshake` and `admission`.

use super::admission::HelloResponse;
use super::handshake::{Hello, PeerTrust};
use super::{IgnoreReason, PaxosRole, Replica};
use crate::effects::{Effects, Notice, Unsynced};
use crate::paxos::acceptor::AcceptResult;
use crate::paxos::durable::PeerIdentity;
use crate::paxos::proposer::{Candidate, FollowerProgress, PhaseOneStatus, PromiseReport};
use crate::paxos::{Ballot, Envelope, PeerMessage, Slot};
use crate::peers::PeerAck;
use crate::time::Now;
use bytes::Bytes;
use synod_proto::ids::ReplicaId;

/// What a leader says about itself in each `Accept` and `Heartbeat`.
#[derive(Clone, Copy)]
struct LeaderHeader {
    from: ReplicaId,
    ballot: Ballot,
    decided_up_to: Slot,
}

impl Replica {
    pub(super) fn on_envelope(&mut self, now: Now, envelope: Envelope, effects: &mut Effects<Unsynced>) {
        let Envelope {
            from,
            process,
            to,
            message,
        } = envelope;
        if to != self.config.replica {
            return self.ignore(IgnoreReason::UnknownReplica);
        }
        if !is_plausible(from, &message)
            || !names_real_slots(&message)
            || (from == to && !is_acceptor_response(&message))
        {
            return self.ignore(IgnoreReason::Malformed);
        }
        let trust = match from == to {
            true => PeerTrust::Known,
            false => self.trust_of(from, process),
        };
        // A rejected replica that awaits admission accepts a handshake response from any sender as a receipt.
        let is_receipt = matches!(message, PeerMessage::HelloResponse { .. }) && self.is_applicant();
        if !trust.may_send(&message) && !is_receipt {
            if matches!(trust, PeerTrust::Unknown | PeerTrust::NonMember) {
                self.on_peer_decided_prefix(now, from, decided_according_to(&message), effects);
            }
            return self.ignore(match trust {
                PeerTrust::Unverified | PeerTrust::NonMember => IgnoreReason::UnknownReplica,
                PeerTrust::Foreign => IgnoreReason::OtherCluster,
                _ => IgnoreReason::UnknownProcess,
            });
        }
        match message {
            PeerMessage::Hello {
                incarnation,
                claim,
                cluster_identity,
                start,
                process,
                accepted_up_to,
            } => {
                let identity = PeerIdentity {
                    incarnation,
                    start,
                    process,
                };
                let hello = Hello {
                    identity,
                    claim,
                    cluster: &cluster_identity,
                    accepted_up_to,
                };
                self.on_hello(now, from, hello, effects);
            }
            PeerMessage::HelloResponse {
                incarnation,
                start,
                process: requesting_process,
                result,
                ballot,
                slot,
                promised,
            } => {
                let requester = PeerIdentity {
                    incarnation,
                    start,
                    process: requesting_process,
                };
                let response = HelloResponse {
                    requester,
                    result,
                    promised,
                    acknowledged: PeerAck { ballot, slot },
                };
                self.on_hello_response(now, from, process, response, effects);
            }
            PeerMessage::PreVote { attempt } => self.on_pre_vote(now, from, attempt, effects),
            PeerMessage::PreVoteResponse {
                attempt,
                granted,
                round,
                decided_up_to,
            } => {
                self.election.observe_round(round);
                self.on_peer_decided_prefix(now, from, decided_up_to, effects);
                self.on_pre_vote_response(now, from, attempt, granted, effects);
            }
            PeerMessage::Prepare { ballot, above } => self.on_prepare(now, from, ballot, above, effects),
            PeerMessage::Promise {
                ballot,
                decided_up_to,
                first_retained,
                accepted,
                unreadable,
            } => {
                let report = PromiseReport::new(decided_up_to, first_retained, accepted, unreadable);
                self.on_promise(now, from, ballot, report, effects);
            }
            PeerMessage::Accept {
                ballot,
                slot,
                value,
                decided_up_to,
            } => {
                let header = LeaderHeader {
                    from,
                    ballot,
                    decided_up_to,
                };
                self.on_accept(now, header, slot, &value, effects);
                self.defer_decided(ballot, decided_up_to);
            }
            PeerMessage::Accepted { ballot, slot } => self.on_accepted(now, from, ballot, slot, effects),
            PeerMessage::Nack { ballot, promised } => self.on_nack(now, ballot, promised, effects),
            PeerMessage::Heartbeat {
                ballot,
                decided_up_to,
                sequence,
                has_quorum,
            } => {
                let header = LeaderHeader {
                    from,
                    ballot,
                    decided_up_to,
                };
                self.on_heartbeat(now, header, sequence, has_quorum, effects);
                self.on_leader_decided_prefix(now, ballot, decided_up_to, effects);
            }
            PeerMessage::HeartbeatResponse {
                ballot,
                sequence,
                wall,
                decided_up_to,
            } => {
                let progress = FollowerProgress {
                    at: now.monotonic,
                    sequence,
                    wall,
                    decided_up_to,
                };
                self.on_heartbeat_response(now, from, ballot, progress, effects);
            }
            PeerMessage::CatchUp { above } => self.on_catch_up(from, above, effects),
            PeerMessage::Decided {
                first,
                values,
                decided_up_to,
            } => {
                self.on_decided(now, from, first, values, decided_up_to, effects);
            }
            PeerMessage::Repair { slot } => self.on_repair_request(from, slot, effects),
            PeerMessage::RepairResponse { slot, accepted } => {
                self.on_repair_response(from, slot, accepted, effects);
            }
            PeerMessage::StateDigest { slot, digest } => self.on_digest(from, slot, digest, effects),
            PeerMessage::Chunk(chunk) => self.on_chunk(from, chunk, effects),
            PeerMessage::NextChunk(position) => self.on_next_chunk(from, position, effects),
            PeerMessage::TooOld(needed) => self.on_too_old(needed, effects),
        }
    }

    // ---- pre-vote ----

    pub(super) fn begin_pre_vote(&mut self, now: Now, effects: &mut Effects<Unsynced>) {
        let own = self.config.replica;
        let attempt = self.election.begin_attempt(own, now.monotonic, &mut self.random);
        self.role = PaxosRole::Follower { leader: None };
        if self.election.has_quorum(&self.members) {
            return self.begin_phase_one(now, effects);
        }
        for peer in self.others() {
            effects.send_early(peer, PeerMessage::PreVote { attempt });
        }
    }

    fn on_pre_vote(&mut self, now: Now, from: ReplicaId, attempt: u64, effects: &mut Effects<Unsynced>) {
        // If either replica was removed, only the other may know. The response carries the decided prefix, so
        // that the removed one catches up and learns of its removal.
        let is_of_members = [self.config.replica, from]
            .iter()
            .all(|one| self.members.contains(*one));
        if is_of_members && !self.may_participate() {
            return;
        }
        let timing = self.election.timing;
        let granted = match &self.role {
            PaxosRole::Leader(leadership) => {
                !leadership
                    .paxos
                    .has_quorum(now.monotonic, timing.min_election_timeout_us, &self.members)
            }
            _ => self.election.would_promise(now.monotonic),
        };
        if granted && is_of_members {
            self.election.give_way(now.monotonic);
        }
        let round = self.election.max_round.max(self.acceptor.promised().round);
        let decided_up_to = self.acceptor.meta().decided_up_to;
        let response = PeerMessage::PreVoteResponse {
            attempt,
            granted: granted && is_of_members,
            round,
            decided_up_to,
        };
        effects.send_early(from, response);
    }

    fn on_pre_vote_response(
        &mut self,
        now: Now,
        from: ReplicaId,
        attempt: u64,
        granted: bool,
        effects: &mut Effects<Unsynced>,
    ) {
        let is_waiting = matches!(self.role, PaxosRole::Follower { leader: None });
        if !granted || !is_waiting || !self.election.on_granted(attempt, from, &self.members) {
            return self.ignore(IgnoreReason::StaleResponse);
        }
        if self.may_participate() {
            self.begin_phase_one(now, effects);
        }
    }

    // ---- phase 1 ----

    pub(super) fn begin_phase_one(&mut self, now: Now, effects: &mut Effects<Unsynced>) {
        let round = self
            .election
            .max_round
            .max(self.acceptor.promised().round)
            .saturating_add(1);
        self.election.observe_round(round);
        let ballot = Ballot {
            round,
            replica: self.config.replica,
            start: self.acceptor.meta().start,
        };
        let above = self.acceptor.meta().decided_up_to;
        let deadline = now.monotonic.plus(self.election.timing.max_election_timeout_us);
        self.role = PaxosRole::Candidate(Candidate::new(ballot, deadline, self.members.changed_at()));
        // Wait until the start counter is synced. It may just have been raised, and a later process that did
        // not find it on disk would reuse this ballot.
        for peer in self.others() {
            effects.send_gated(peer, PeerMessage::Prepare { ballot, above });
        }
        // Like any other, this replica's own promise counts only once it is synced.
        let promise = self.acceptor.on_prepare(ballot, above);
        effects.send_gated(self.config.replica, promise);
    }

    fn on_prepare(
        &mut self,
        now: Now,
        from: ReplicaId,
        ballot: Ballot,
        above: Slot,
        effects: &mut Effects<Unsynced>,
    ) {
        if !self.may_participate() {
            return;
        }
        self.election.observe_round(ballot.round);
        let response = self.acceptor.on_prepare(ballot, above);
        if matches!(response, PeerMessage::Promise { .. }) {
            if self.own_ballot().is_some_and(|own| own < ballot) {
                self.step_down(
                    now,
                    "another replica is a candidate with a higher ballot",
                    effects,
                );
            }
            // Give the candidate time to win before starting an election here.
            self.election.reset_timer(now.monotonic, &mut self.random);
        }
        effects.send_gated(from, response);
    }

    fn on_promise(
        &mut self,
        now: Now,
        from: ReplicaId,
        ballot: Ballot,
        report: PromiseReport,
        effects: &mut Effects<Unsynced>,
    ) {
        self.peers.acknowledge(from, ballot, Slot::ZERO);
        let decided_up_to = self.acceptor.meta().decided_up_to;
        let PaxosRole::Candidate(candidate) = &mut self.role else {
            return self.ignore(IgnoreReason::StaleBallot);
        };
        if candidate.ballot != ballot {
            return self.ignore(IgnoreReason::StaleBallot);
        }
        if !report.is_plausible(decided_up_to) {
            return self.ignore(IgnoreReason::Malformed);
        }
        candidate.on_promise(from, report);
        self.check_phase_one(now, effects);
    }

    /// Checks whether phase 1 is complete. Called after each promise and when the candidate's decided prefix
    /// grows.
    pub(super) fn check_phase_one(&mut self, now: Now, effects: &mut Effects<Unsynced>) {
        let PaxosRole::Candidate(candidate) = &self.role else {
            return;
        };
        let ballot = candidate.ballot;
        if candidate.members_at != self.members.changed_at() {
            // The promises so far came from the previous members and do not cover the slots above the change.
            return self.begin_phase_one(now, effects);
        }
        match candidate.phase_one(self.acceptor.meta().decided_up_to, &self.members) {
            PhaseOneStatus::NeedsPromises | PhaseOneStatus::NeedsReadable(_) => {}
            PhaseOneStatus::NeedsSlots(replica, up_to) => {
                self.on_peer_decided_prefix(now, replica, up_to, effects);
            }
            PhaseOneStatus::Done(values) => self.begin_leading(now, ballot, values, effects),
        }
    }

    fn on_nack(&mut self, now: Now, ballot: Ballot, promised: Ballot, effects: &mut Effects<Unsynced>) {
        self.election.observe_round(promised.round);
        if self.own_ballot() != Some(ballot) {
            return self.ignore(IgnoreReason::StaleBallot);
        }
        self.step_down(now, "another replica has promised a higher ballot", effects);
    }

    // ---- phase 2, on the acceptor ----

    fn on_accept(
        &mut self,
        now: Now,
        header: LeaderHeader,
        slot: Slot,
        value: &Bytes,
        effects: &mut Effects<Unsynced>,
    ) {
        let LeaderHeader {
            from,
            ballot,
            decided_up_to,
        } = header;
        if !self.may_participate() {
            return;
        }
        match self.acceptor.on_accept(ballot, slot, value) {
            AcceptResult::Accepted => {
                if !self.withholds_vote_above(decided_up_to) {
                    self.follow(now, ballot, effects);
                }
                effects.send_gated(from, PeerMessage::Accepted { ballot, slot });
            }
            AcceptResult::Nack(promised) => {
                effects.send_gated(from, PeerMessage::Nack { ballot, promised });
            }
            AcceptResult::TooFarAhead => self.ignore(IgnoreReason::TooFarAhead),
            AcceptResult::Lost => self.ignore(IgnoreReason::LostSlot),
            AcceptResult::Superseded => self.ignore(IgnoreReason::StaleSlot),
            AcceptResult::Conflict => {
                effects.notice(Notice::Conflict { from, slot, ballot });
                self.ignore(IgnoreReason::Conflict);
            }
        }
    }

    // ---- heartbeats, on the follower ----

    fn on_heartbeat(
        &mut self,
        now: Now,
        header: LeaderHeader,
        sequence: u64,
        has_quorum: bool,
        effects: &mut Effects<Unsynced>,
    ) {
        let LeaderHeader {
            from,
            ballot,
            decided_up_to,
        } = header;
        self.election.observe_round(ballot.round);
        if ballot < self.acceptor.promised() {
            if self.may_participate() {
                let promised = self.acceptor.promised();
                effects.send_gated(from, PeerMessage::Nack { ballot, promised });
            }
            return self.ignore(IgnoreReason::StaleBallot);
        }
        if self.withholds_vote_above(decided_up_to) {
            return self.ignore(IgnoreReason::LostSlot);
        }
        if !has_quorum {
            if matches!(self.role, PaxosRole::Follower { leader: Some(known) } if known == ballot) {
                self.on_leader_gone(now, from);
            }
            // Still respond to a leader without a quorum, so that it can regain one.
        } else {
            self.follow(now, ballot, effects);
        }
        // A replica that is not admitted may have lost promises, so it must not confirm a leader.
        if self.may_participate() {
            let response = PeerMessage::HeartbeatResponse {
                ballot,
                sequence,
                wall: now.wall,
                decided_up_to: self.acceptor.meta().decided_up_to,
            };
            effects.send_early(from, response);
        }
    }

    /// Returns whether this replica lost the record of a decided slot above `decided_up_to`, and so does not
    /// accept in that slot. A leader at that prefix may be waiting for it. If no other replica accepts
    /// either, this one's responses must not keep that leader in power: another leader may reach a quorum
    /// that can decide the slot.
    fn withholds_vote_above(&self, decided_up_to: Slot) -> bool {
        self.acceptor.lacks_decided_above(decided_up_to)
    }

    fn follow(&mut self, now: Now, ballot: Ballot, effects: &mut Effects<Unsynced>) {
        if ballot.replica == self.config.replica {
            return;
        }
        if self.own_ballot().is_some_and(|own| own < ballot) {
            self.step_down(now, "another replica is the leader with a higher ballot", effects);
        }
        if self.own_ballot().is_some() {
            return;
        }
        let is_known = matches!(self.role, PaxosRole::Follower { leader: Some(known) } if known == ballot);
        self.election
            .on_leader_contact(now.monotonic, is_known, &mut self.random);
        if !is_known {
            self.role = PaxosRole::Follower { leader: Some(ballot) };
            self.stats.on_leader(ballot);
            effects.notice(Notice::Following(ballot.replica));
        }
    }

    // ---- helpers ----

    /// Returns the ballot in which this replica is the leader or a candidate.
    pub(super) fn own_ballot(&self) -> Option<Ballot> {
        match &self.role {
            PaxosRole::Follower { .. } => None,
            PaxosRole::Candidate(candidate) => Some(candidate.ballot),
            PaxosRole::Leader(leadership) => Some(leadership.paxos.ballot),
        }
    }

    pub(super) fn on_time(&mut self, now: Now, effects: &mut Effects<Unsynced>) {
        if now.monotonic >= self.hello_at && self.has_pending_handshake() {
            self.send_hello(now, effects);
        }
        self.scrub(now, effects);
        match &self.role {
            PaxosRole::Follower { .. } if now.monotonic >= self.election.deadline => {
                if self.candidacy_blocker().is_none() {
                    self.begin_pre_vote(now, effects);
                } else {
                    self.poll_for_decided(now, effects);
                    self.role = PaxosRole::Follower { leader: None };
                    self.election.reset_timer(now.monotonic, &mut self.random);
                }
            }
            PaxosRole::Candidate(candidate) if now.monotonic >= candidate.deadline => {
                self.become_follower(Some(now), "phase 1 timed out without a quorum", effects);
            }
            PaxosRole::Leader(leadership) if now.monotonic >= leadership.paxos.heartbeat_at => {
                self.on_heartbeat_time(now, effects);
            }
            _ => {}
        }
    }
}

/// Returns the sender's decided prefix, if the message carries it.
fn decided_according_to(message: &PeerMessage) -> Slot {
    match message {
        PeerMessage::Prepare { above: up_to, .. }
        | PeerMessage::PreVoteResponse {
            decided_up_to: up_to, ..
        }
        | PeerMessage::Promise {
            decided_up_to: up_to, ..
        }
        | PeerMessage::Accept {
            decided_up_to: up_to, ..
        }
        | PeerMessage::Heartbeat {
            decided_up_to: up_to, ..
        } => *up_to,
        _ => Slot::ZERO,
    }
}

/// Returns whether a replica may send this message to itself, which holds only for its acceptor's responses.
/// With any other it would count itself as a peer: a response to its own heartbeat would form a quorum, and
/// its own `Hello` would admit it.
fn is_acceptor_response(message: &PeerMessage) -> bool {
    matches!(
        message,
        PeerMessage::Promise { .. } | PeerMessage::Nack { .. } | PeerMessage::Accepted { .. }
    )
}

/// Returns whether a correct replica could have sent this message. Only a ballot's owner may propose in it,
/// and every round must allow a higher one.
fn is_plausible(from: ReplicaId, message: &PeerMessage) -> bool {
    match message {
        PeerMessage::Prepare { ballot, .. }
        | PeerMessage::Accept { ballot, .. }
        | PeerMessage::Heartbeat { ballot, .. } => ballot.replica == from && ballot.is_proposable(),
        PeerMessage::Promise { ballot, .. }
        | PeerMessage::Accepted { ballot, .. }
        | PeerMessage::HeartbeatResponse { ballot, .. } => ballot.is_proposable(),
        PeerMessage::Nack { promised, .. } => promised.is_proposable(),
        PeerMessage::PreVoteResponse { round, .. } => *round < Ballot::DECIDED.round,
        PeerMessage::Repair { .. }
        | PeerMessage::RepairResponse { .. }
        | PeerMessage::Hello { .. }
        | PeerMessage::HelloResponse { .. }
        | PeerMessage::PreVote { .. }
        | PeerMessage::CatchUp { .. }
        | PeerMessage::StateDigest { .. }
        | PeerMessage::Chunk(_)
        | PeerMessage::NextChunk(_)
        | PeerMessage::TooOld(_)
        | PeerMessage::Decided { .. } => true,
    }
}

/// Returns whether the message avoids slot 0, which holds no value.
fn names_real_slots(message: &PeerMessage) -> bool {
    match message {
        PeerMessage::Accept { slot, .. }
        | PeerMessage::Accepted { slot, .. }
        | PeerMessage::Decided { first: slot, .. }
        | PeerMessage::Repair { slot }
        | PeerMessage::RepairResponse { slot, .. } => *slot != Slot::ZERO,
        PeerMessage::Promise {
            accepted, unreadable, ..
        } => {
            let accepted = accepted.iter().map(|one| one.slot);
            accepted
                .chain(unreadable.iter().copied())
                .all(|slot| slot != Slot::ZERO)
        }
        _ => true,
    }
}
