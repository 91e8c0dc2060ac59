//! The model's initiator: the real vote tracking, the real session, and an application that commits, aborts
//! or does neither.

use super::event::{DEADLINE, ProcessRole, TransactionEvent};
use super::session::ModelSession;
use std::collections::BTreeSet;
use std::hash::{Hash, Hasher};
use std::time::Duration;
use synod_participant_core::session::{
    CallerReply, CallerRequest, RequestError, RequestTicket, SessionEffect, SessionInput,
};
use synod_participant_core::transaction::{TransactionState, VoteSet};
use synod_proto::ids::{ClusterId, Gtid};
use synod_proto::session::{AbortCause, AbortKind, Decision, Outcome, TransactionStatus};

/// Time that the initiator waits for a response before it considers the transaction in doubt.
const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Debug)]
pub struct ModelInitiator {
    gtid: Gtid,
    session: ModelSession,
    ledger: VoteSet,
    ticket_count: u64,
    /// The initiator received "undecided" or no response, and will ask again (T7: `resolve`).
    is_resolving: bool,
    has_proposed: bool,
    proposed: Option<CallerRequest>,
    outcomes: BTreeSet<Outcome>,
}

impl ModelInitiator {
    /// Creates an initiator that has begun a transaction and called each participant. Returns it with the
    /// messages that it sends.
    pub fn new(gtid: Gtid, cluster_id: ClusterId) -> Result<(Self, Vec<TransactionEvent>), String> {
        let mut initiator = Self {
            gtid,
            session: ModelSession::new(ProcessRole::Initiator, 0),
            ledger: VoteSet::new(Some(cluster_id), gtid, DEADLINE, 7),
            ticket_count: 0,
            is_resolving: false,
            has_proposed: false,
            proposed: None,
            outcomes: BTreeSet::new(),
        };
        let mut sent = Vec::new();
        initiator.session.step(SessionInput::Tick, &mut sent)?;
        for to in ProcessRole::PARTICIPANTS {
            let call = initiator
                .ledger
                .call()
                .map_err(|rejected| format!("{rejected}"))?;
            sent.push(TransactionEvent::Call { to, call });
        }
        Ok((initiator, sent))
    }

    pub fn outcomes(&self) -> &BTreeSet<Outcome> {
        &self.outcomes
    }

    /// Returns whether the initiator has proposed an outcome.
    pub fn has_proposed(&self) -> bool {
        self.has_proposed
    }

    /// Returns whether the application can still commit or abort.
    pub fn is_open(&self) -> bool {
        *self.ledger.state() == TransactionState::Open
    }

    /// Hashes everything that distinguishes states.
    pub fn hash_state(&self, state: &mut impl Hasher) {
        self.session.hash_state(state);
        (
            &self.ledger,
            self.ticket_count,
            self.is_resolving,
            self.has_proposed,
            &self.outcomes,
        )
            .hash(state);
    }

    /// Handles an event. Returns the messages that it sends.
    pub fn on_event(&mut self, event: &TransactionEvent) -> Result<Vec<TransactionEvent>, String> {
        let mut sent = Vec::new();
        match event {
            // A duplicate response changes nothing (T2: the commit names the first execution that responds).
            TransactionEvent::Reply { call, reply } => {
                let _ = self.ledger.on_reply(*call, reply.clone());
            }
            TransactionEvent::Commit => {
                if let Ok(commit) = self.ledger.submit_commit() {
                    self.propose(commit.request(), &mut sent)?;
                }
            }
            TransactionEvent::Abandon if self.is_open() => {
                let cause = AbortCause::new(AbortKind::Requested, "aborted by the application");
                let abort = self.ledger.propose_abort(cause);
                self.propose(abort.request(), &mut sent)?;
            }
            TransactionEvent::Response { .. } | TransactionEvent::Lost { .. } => {
                if let Some(input) = self.session.input_of(event) {
                    self.step(input, &mut sent)?;
                }
            }
            TransactionEvent::Timer(_) | TransactionEvent::AllTimers(_) => {
                let is_long = matches!(event, TransactionEvent::AllTimers(_));
                let effects = if is_long {
                    self.session.fire_all(&mut sent)
                } else {
                    self.session.fire(&mut sent)
                }?;
                self.serve(effects)?;
                if self.is_resolving {
                    self.is_resolving = false;
                    self.resolve(&mut sent)?;
                }
            }
            _ => {}
        }
        Ok(sent)
    }

    fn propose(&mut self, request: CallerRequest, sent: &mut Vec<TransactionEvent>) -> Result<(), String> {
        self.has_proposed = true;
        self.proposed = Some(request.clone());
        self.request(request, sent)
    }

    /// Alternates between querying the outcome and repeating the proposal (T7).
    fn resolve(&mut self, sent: &mut Vec<TransactionEvent>) -> Result<(), String> {
        let again = self
            .proposed
            .clone()
            .filter(|_| self.ticket_count.is_multiple_of(2));
        let request = again.unwrap_or(CallerRequest::Outcome(self.gtid));
        self.request(request, sent)
    }

    fn request(&mut self, body: CallerRequest, sent: &mut Vec<TransactionEvent>) -> Result<(), String> {
        self.ticket_count += 1;
        let ticket = RequestTicket(self.ticket_count);
        self.step(
            SessionInput::Request {
                ticket,
                body,
                timeout: TIMEOUT,
            },
            sent,
        )
    }

    fn step(&mut self, input: SessionInput, sent: &mut Vec<TransactionEvent>) -> Result<(), String> {
        let effects = self.session.step(input, sent)?;
        self.serve(effects)
    }

    fn serve(&mut self, effects: Vec<SessionEffect>) -> Result<(), String> {
        for effect in effects {
            if let SessionEffect::Reply { reply, .. } = effect {
                self.on_reply(reply)?;
            }
        }
        Ok(())
    }

    fn on_reply(&mut self, reply: CallerReply) -> Result<(), String> {
        let outcome = match reply {
            CallerReply::Recorded(decision) => {
                let outcome = match &decision {
                    Decision::Committed => Outcome::Committed,
                    Decision::Aborted(_) => Outcome::Aborted,
                    // The log can hold no commit other than this initiator's, and its watermark cannot have
                    // passed the transaction.
                    other => return Err(format!("the initiator received {other:?}")),
                };
                self.ledger
                    .on_decision(decision)
                    .map_err(|ignored| format!("a second decision: {ignored:?}"))?;
                outcome
            }
            CallerReply::Status(TransactionStatus::Committed { .. }) => Outcome::Committed,
            CallerReply::Status(TransactionStatus::Aborted(_)) => Outcome::Aborted,
            CallerReply::Status(TransactionStatus::Expired) => {
                return Err("the transaction expired before its deadline".to_string());
            }
            CallerReply::Locks(response) => return Err(format!("unexpected lock response: {response:?}")),
            CallerReply::Status(TransactionStatus::Undecided) | CallerReply::Delivered => {
                self.is_resolving = true;
                return Ok(());
            }
            CallerReply::Failed(RequestError::NotSent { .. } | RequestError::Rejected(_))
                if !self.is_in_doubt() =>
            {
                self.ledger.retract_commit();
                self.has_proposed = false;
                return Ok(());
            }
            CallerReply::Failed(_) => {
                self.is_resolving = true;
                return Ok(());
            }
        };
        self.outcomes.insert(outcome);
        self.is_resolving = false;
        Ok(())
    }

    /// Returns whether the outcome is in doubt. A failed later request says nothing about the earlier
    /// proposal.
    fn is_in_doubt(&self) -> bool {
        self.ticket_count > 1
    }
}
