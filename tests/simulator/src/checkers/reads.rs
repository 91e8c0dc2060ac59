//! T10: a leader says "there is no outcome" only after a quorum has answered a round of heartbeats that began after the
//! question. By then no other replica can have decided what this leader does not know.

use super::{Check, require};
use crate::host::{Host, Output};
use std::collections::BTreeMap;
use synod_coordinator_core::effects::Told;
use synod_coordinator_core::paxos::members::Members;
use synod_coordinator_core::paxos::{Ballot, Message};
use synod_proto::ids::{ReplicaId, RequestId, SessionId};
use synod_proto::locks;
use synod_proto::session::{Request, Response, TransactionStatus};

/// How many rounds of a ballot are remembered. A question waits for two at most.
const ROUND_COUNT_MAX: usize = 4_096;

#[derive(Debug, Default)]
struct Rounds {
    /// When each was begun.
    begun: BTreeMap<u64, u64>,
    /// The highest that each follower has answered.
    answered: BTreeMap<ReplicaId, u64>,
}

#[derive(Debug, Default)]
pub struct ReadChecker {
    /// Numbers everything that happens, since several things happen at one moment of the clock.
    count: u64,
    asked: BTreeMap<(SessionId, RequestId), u64>,
    rounds: BTreeMap<Ballot, Rounds>,
    /// The ballot in which each replica led last.
    led: BTreeMap<ReplicaId, Ballot>,
}

impl ReadChecker {
    pub fn on_asked(&mut self, session: SessionId, request: &Request) {
        self.count += 1;
        if let Request::Outcome { request, .. }
        | Request::ListInDoubt { request, .. }
        | Request::Locks { request, .. } = request
        {
            // The answer to a question that is repeated may be the answer to the first.
            self.asked.entry((session, *request)).or_insert(self.count);
        }
    }

    /// Looks at a turn.
    ///
    /// # Errors
    /// Somebody was told that there is no outcome, and no quorum was heard since the question.
    pub fn after_turn(&mut self, host: &Host, output: &Output) -> Check {
        self.count += 1;
        let id = host.id();
        for envelope in &output.envelopes {
            match &envelope.message {
                Message::Heartbeat { ballot, sequence, .. } => self.on_round(id, *ballot, *sequence),
                Message::HeartbeatAnswer { ballot, sequence, .. } => {
                    let rounds = self.rounds.entry(*ballot).or_default();
                    let highest = rounds.answered.entry(id).or_default();
                    *highest = (*highest).max(*sequence);
                }
                _ => {}
            }
        }
        output.told.iter().try_for_each(|told| self.on_told(host, told))
    }

    fn on_round(&mut self, id: ReplicaId, ballot: Ballot, sequence: u64) {
        if self.led.insert(id, ballot) != Some(ballot) {
            // A replica that leads in a new ballot tells nothing any more in its lower ones.
            self.rounds.retain(|one, _| one.replica != id || *one >= ballot);
        }
        let begun = &mut self.rounds.entry(ballot).or_default().begun;
        begun.entry(sequence).or_insert(self.count);
        if begun.len() > ROUND_COUNT_MAX {
            begun.pop_first();
        }
    }

    fn on_told(&self, host: &Host, told: &Told) -> Check {
        let (request, is_absence) = match &told.response {
            Response::Status { request, status } => (request, *status == TransactionStatus::Undecided),
            Response::ListedInDoubt { request, .. } => (request, true),
            // A lease that goes on is also a lease that nobody has ended.
            Response::Locks {
                request,
                answer: locks::Answer::Kept { .. },
            } => (request, true),
            _ => return Ok(()),
        };
        let asked_at = self.asked.get(&(told.session, *request)).copied();
        let Some(asked_at) = asked_at.filter(|_| is_absence) else {
            return Ok(());
        };
        let id = host.id();
        // The voters that this replica knows. If it lags, the others can have decided nothing without one of these.
        let members = host
            .replica()
            .map(|one| one.machine().members().or_founders(&host.config.founders));
        let members = members.unwrap_or_else(|| Members::new(host.config.founders.clone()));
        let voters = members.voters();
        let rounds = self.led.get(&id).and_then(|ballot| self.rounds.get(ballot));
        let answered_count = rounds.map_or(0, |rounds| {
            let since = rounds.begun.iter().find(|(_, begun_at)| **begun_at > asked_at);
            let answers = rounds.answered.iter().filter(|(one, _)| voters.contains(one));
            since.map_or(0, |(first, _)| answers.filter(|(_, one)| *one >= first).count())
        });
        require(answered_count + 1 > voters.len() / 2, || {
            format!(
                "replica {id} told session {} in answer to request {request} what is not in the log, and \
                 {answered_count} others answered a round that began after the question: {:?}",
                told.session, told.response
            )
        })
    }
}
