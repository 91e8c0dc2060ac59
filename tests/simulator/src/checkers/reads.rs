//! T10, linearizable reads: a leader reports "undecided" only after a quorum has responded to a heartbeat
//! round that started after the request. At that point no other replica can have decided anything that this
//! leader does not know.

use super::{CheckKind, require};
use crate::host::{Host, HostOutput};
use std::collections::{BTreeMap, BTreeSet};
use synod_coordinator_core::effects::OutgoingResponse;
use synod_coordinator_core::paxos::members::Membership;
use synod_coordinator_core::paxos::{Ballot, PeerMessage};
use synod_proto::ids::{ReplicaId, RequestId, SessionId};
use synod_proto::locks;
use synod_proto::session::{SessionRequest, SessionResponse, TransactionStatus};

/// Number of heartbeat rounds retained per ballot. A request waits for at most two.
const MAX_ROUNDS: usize = 4_096;

#[derive(Debug, Default)]
struct HeartbeatRounds {
    /// Logical time at which each round started.
    begun: BTreeMap<u64, u64>,
    /// The highest round to which each follower has responded.
    acknowledged: BTreeMap<ReplicaId, u64>,
}

#[derive(Debug, Default)]
pub struct ReadChecker {
    /// Logical clock that orders events, since several can happen at the same virtual time.
    count: u64,
    requested_at: BTreeMap<(SessionId, RequestId), u64>,
    rounds: BTreeMap<Ballot, HeartbeatRounds>,
    /// The ballot in which each replica was last leader.
    led: BTreeMap<ReplicaId, Ballot>,
    /// Each replica's successive sets of voters, with the logical time of the last turn that may have used each.
    voters: BTreeMap<ReplicaId, Vec<(BTreeSet<ReplicaId>, u64)>>,
}

impl ReadChecker {
    pub fn on_request(&mut self, session: SessionId, request: &SessionRequest) {
        self.count += 1;
        if let SessionRequest::Outcome { request, .. }
        | SessionRequest::ListInDoubt { request, .. }
        | SessionRequest::Locks { request, .. } = request
        {
            // The response to a retried request may be the response to the first attempt.
            self.requested_at.entry((session, *request)).or_insert(self.count);
        }
    }

    /// Checks one turn of a replica.
    ///
    /// # Errors
    ///
    /// Fails if the absence of an outcome was reported without a quorum round since the request.
    pub fn after_turn(&mut self, host: &Host, output: &HostOutput) -> CheckKind {
        self.count += 1;
        let id = host.id();
        self.record_voters(host);
        for envelope in &output.envelopes {
            match &envelope.message {
                PeerMessage::Heartbeat { ballot, sequence, .. } => self.on_round(id, *ballot, *sequence),
                PeerMessage::HeartbeatResponse { ballot, sequence, .. } => {
                    let rounds = self.rounds.entry(*ballot).or_default();
                    let highest = rounds.acknowledged.entry(id).or_default();
                    *highest = (*highest).max(*sequence);
                }
                _ => {}
            }
        }
        output
            .responses
            .iter()
            .try_for_each(|sent| self.on_response(host, sent))
    }

    fn record_voters(&mut self, host: &Host) {
        let initial = &host.config.initial_members;
        let members = host
            .replica()
            .map(|one| one.machine().members().or_initial_members(initial));
        let members = members.unwrap_or_else(|| Membership::new(initial.clone()));
        let history = self.voters.entry(host.id()).or_default();
        if let Some((voters, used_at)) = history.last_mut() {
            *used_at = self.count;
            if voters == members.voters() {
                return;
            }
        }
        history.push((members.voters().clone(), self.count));
    }

    fn on_round(&mut self, id: ReplicaId, ballot: Ballot, sequence: u64) {
        if self.led.insert(id, ballot) != Some(ballot) {
            // A replica that leads in a new ballot no longer responds in its lower ones.
            self.rounds.retain(|one, _| one.replica != id || *one >= ballot);
        }
        let begun = &mut self.rounds.entry(ballot).or_default().begun;
        begun.entry(sequence).or_insert(self.count);
        if begun.len() > MAX_ROUNDS {
            begun.pop_first();
        }
    }

    fn on_response(&self, host: &Host, sent: &OutgoingResponse) -> CheckKind {
        let (request, is_absence) = match &sent.response {
            SessionResponse::Status { request, status } => (request, *status == TransactionStatus::Undecided),
            SessionResponse::ListedInDoubt { request, .. } => (request, true),
            // Confirming a lease also asserts an absence: that it has not been ended.
            SessionResponse::Locks {
                request,
                body: locks::LockServiceResponse::Renewed { .. },
            } => (request, true),
            _ => return Ok(()),
        };
        let request_time = self.requested_at.get(&(sent.session, *request)).copied();
        let Some(request_time) = request_time.filter(|_| is_absence) else {
            return Ok(());
        };
        let id = host.id();
        let rounds = self.led.get(&id).and_then(|ballot| self.rounds.get(ballot));
        let responded_count = |voters: &BTreeSet<ReplicaId>| {
            rounds.map_or(0, |rounds| {
                let since = rounds
                    .begun
                    .iter()
                    .find(|(_, begun_at)| **begun_at > request_time);
                let acks = rounds.acknowledged.iter().filter(|(one, _)| voters.contains(one));
                since.map_or(0, |(first, _)| acks.filter(|(_, one)| *one >= first).count())
            })
        };
        // Use the voters that this replica has known since the request, because it may apply a membership change
        // between serving a read and sending the response. Even if it lags, the others cannot have decided anything
        // without one of them.
        let mut known = self.voters[&id]
            .iter()
            .filter(|(_, used_at)| *used_at > request_time);
        let is_confirmed = known.any(|(voters, _)| responded_count(voters) + 1 > voters.len() / 2);
        require(is_confirmed, || {
            format!(
                "replica {id} reported an absence to session {} for request {request}, but no \
                 quorum responded to a round that started after the request: {:?}",
                sent.session, sent.response
            )
        })
    }
}
