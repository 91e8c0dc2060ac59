//! Numbered requests. Each new leader gets the same request until one answers; without an answer, what the caller may
//! be told depends on where the request was sent.

use super::{ConnectionId, Effect, Failure, Ignored, Question, Reply, Session, Ticket, Timer};
use alloc::string::String;
use alloc::vec::Vec;
use core::hash::{Hash, Hasher};
use core::time::Duration;
use synod_proto::ids::{Gtid, RequestId};
use synod_proto::locks::{Ask, Change};
use synod_proto::session::{Decision, Refusal, Request, TransactionStatus};
use synod_proto::time::{Now, Timestamp};

/// The first delay before a question is repeated to a leader that could not take it, and the longest.
const REPEAT_BACKOFF: Duration = Duration::from_millis(50);
const REPEAT_BACKOFF_MAX: Duration = Duration::from_secs(1);

/// After waiting this long for its own branches, a process asks the coordinator: another process may have finished one.
const OWN_PATIENCE: Duration = Duration::from_millis(100);

#[derive(Clone, Debug)]
pub(super) struct Pending {
    /// `None` once the caller has gone.
    ticket: Option<Ticket>,
    question: Question,
    ends_at: Timestamp,
    sent_at: Timestamp,
    /// The streams on which the request was sent and not refused. If there are any, it may have taken effect.
    unanswered: Vec<ConnectionId>,
    /// When to repeat the request to a leader that could not take it.
    again_at: Option<Timestamp>,
    refusal_count: u32,
    last_refusal: Option<Refusal>,
}

/// For checkers, see [`Session::hash_state`].
impl Hash for Pending {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (self.ticket, &self.question, &self.unanswered).hash(state);
        (self.again_at.is_some(), &self.last_refusal).hash(state);
    }
}

impl Pending {
    /// Whether the question may change something, and goes on without its caller. Callers may take back all others.
    fn is_proposal(&self) -> bool {
        match &self.question {
            Question::Decide { .. } | Question::PrepareAndDecide { .. } => true,
            Question::Locks(Ask::Change(change)) => !matches!(change, Change::Claim(_)),
            Question::Outcome(_) | Question::AwaitDelivery { .. } | Question::Locks(_) => false,
        }
    }

    /// Whether a long silence means that the replica is gone. An awaited delivery may take long, since a branch's
    /// service may be down; so may the prepare of open branches, the wait for a lock, and the watch for a change.
    fn expects_speed(&self) -> bool {
        match &self.question {
            Question::AwaitDelivery { .. } | Question::PrepareAndDecide { .. } => false,
            Question::Locks(Ask::Change(Change::Claim(claim))) => !claim.waits,
            Question::Locks(Ask::Watch { .. }) => false,
            Question::Decide { .. } | Question::Outcome(_) | Question::Locks(_) => true,
        }
    }

    fn fits(&self, reply: &Reply) -> bool {
        matches!(
            (&self.question, reply),
            (
                Question::Decide { .. } | Question::PrepareAndDecide { .. },
                Reply::Recorded(_)
            ) | (Question::Outcome(_), Reply::Status(_))
                | (Question::AwaitDelivery { .. }, Reply::Delivered)
                | (Question::Locks(_), Reply::Locks(_))
        )
    }

    /// The transaction that the question is about, if it is about one.
    fn gtid(&self) -> Option<Gtid> {
        match self.question {
            Question::Decide { gtid, .. }
            | Question::PrepareAndDecide { gtid, .. }
            | Question::Outcome(gtid)
            | Question::AwaitDelivery { gtid, .. } => Some(gtid),
            Question::Locks(_) => None,
        }
    }

    fn failure(self, last_seen: &str) -> Failure {
        let last = String::from(last_seen);
        match self.last_refusal {
            _ if !self.unanswered.is_empty() => Failure::Unanswered { last },
            Some(refusal) => Failure::Refused(refusal),
            None => Failure::NotHandedOver { last },
        }
    }
}

impl Session {
    pub(super) fn on_ask(
        &mut self,
        now: Now,
        ticket: Ticket,
        question: Question,
        patience: Duration,
        effects: &mut Vec<Effect>,
    ) {
        // Questions that may wait for long leave room for those that must not.
        let limit = match &question {
            Question::Locks(Ask::Change(Change::Claim(_)) | Ask::Watch { .. }) => {
                self.config.question_count_max / 2
            }
            _ => self.config.question_count_max,
        };
        if self.questions.len() >= limit {
            return effects.push(Effect::Reply {
                ticket,
                reply: Reply::Failed(Failure::Overloaded { limit }),
            });
        }
        if self.is_closing {
            let last = String::from("the session is being shut down");
            let reply = Reply::Failed(Failure::NotHandedOver { last });
            return effects.push(Effect::Reply { ticket, reply });
        }
        let request = self.next_request();
        let own_until = match question {
            Question::AwaitDelivery { gtid, branch_count }
                if self.await_here(gtid, branch_count, request) =>
            {
                Some(now.monotonic.plus_duration(OWN_PATIENCE.min(patience / 2)))
            }
            _ => None,
        };
        let pending = Pending {
            ticket: Some(ticket),
            question,
            ends_at: now.monotonic.plus_duration(patience),
            sent_at: now.monotonic,
            unanswered: Vec::new(),
            again_at: own_until,
            refusal_count: 0,
            last_refusal: None,
        };
        self.timers
            .set(Timer::Question(request), own_until.unwrap_or(pending.ends_at));
        self.questions.insert(request, pending);
        self.tickets.insert(ticket, request);
        if own_until.is_none() {
            self.send_question(now, request, effects);
        }
    }

    pub(super) fn on_abandon(&mut self, ticket: Ticket, effects: &mut Vec<Effect>) {
        let Some(request) = self.tickets.remove(&ticket) else {
            return effects.push(Effect::Ignored(Ignored::UnknownRequest));
        };
        if let Some(pending) = self.questions.get_mut(&request) {
            if pending.is_proposal() {
                pending.ticket = None;
            } else {
                self.questions.remove(&request);
                self.timers.cancel(Timer::Question(request));
            }
        }
    }

    /// An answer counts on any stream: it has this process's own request number, and says what is in the log.
    pub(super) fn on_reply(&mut self, now: Now, request: RequestId, reply: Reply, effects: &mut Vec<Effect>) {
        let Some(pending) = self.questions.get(&request) else {
            return effects.push(Effect::Ignored(Ignored::UnknownRequest));
        };
        if !pending.fits(&reply) {
            return effects.push(Effect::Ignored(Ignored::WrongAnswer));
        }
        let gtid = pending.gtid();
        let is_aborted = matches!(
            reply,
            Reply::Recorded(Decision::Aborted(_)) | Reply::Status(TransactionStatus::Aborted(_))
        );
        let is_undecided = matches!(reply, Reply::Status(TransactionStatus::Undecided));
        self.conclude(request, reply, effects);
        let Some(gtid) = gtid else { return };
        if is_aborted {
            self.on_transaction_aborted(now, gtid, effects);
        }
        if !is_undecided {
            self.settle(gtid, effects);
        }
    }

    pub(super) fn on_refused(
        &mut self,
        now: Now,
        connection: ConnectionId,
        request: RequestId,
        refusal: Refusal,
        leader: Option<String>,
        effects: &mut Vec<Effect>,
    ) {
        if self.is_attachment(connection, request) {
            return self.on_attachment_refused(now, request, &refusal, leader, effects);
        }
        let Some(pending) = self.questions.get_mut(&request) else {
            return effects.push(Effect::Ignored(Ignored::UnknownRequest));
        };
        // Requests go only to a replica that attached this session, as the leader. If it does not lead now, it has
        // resigned, and the next leader may re-propose the slot with the request: so this send may still take effect.
        if let Refusal::NotLeader { .. } = refusal {
            if self.link.serving() == Some(connection) {
                self.on_link_refused(now, &refusal, leader, effects);
            }
            return;
        }
        // Any other refusal is made before the request enters the log: nothing was done by this send.
        pending.unanswered.retain(|sent_on| *sent_on != connection);
        let is_certain = pending.unanswered.is_empty() || !pending.is_proposal();
        // A leader that cannot write is about to be replaced. The caller is told every other refusal.
        let is_passing = matches!(refusal, Refusal::ReadOnly { .. }) && pending.is_proposal();
        if is_certain && !is_passing {
            return self.conclude(request, Reply::Failed(Failure::Refused(refusal)), effects);
        }
        let delay = self
            .random
            .backoff(pending.refusal_count, REPEAT_BACKOFF, REPEAT_BACKOFF_MAX);
        pending.refusal_count = pending.refusal_count.saturating_add(1);
        pending.last_refusal = Some(refusal);
        let again_at = now.monotonic.plus_duration(delay);
        pending.again_at = Some(again_at);
        self.timers
            .set(Timer::Question(request), again_at.min(pending.ends_at));
    }

    pub(super) fn on_question_timer(&mut self, now: Now, request: RequestId, effects: &mut Vec<Effect>) {
        let Some(pending) = self.questions.get_mut(&request) else {
            return;
        };
        if now.monotonic >= pending.ends_at {
            if let Some(pending) = self.questions.remove(&request)
                && let Some(ticket) = pending.ticket
            {
                self.tickets.remove(&ticket);
                let reply = Reply::Failed(pending.failure(&self.last_seen));
                effects.push(Effect::Reply { ticket, reply });
            }
            return;
        }
        if pending.again_at.is_some_and(|again_at| now.monotonic >= again_at) {
            return self.send_question(now, request, effects);
        }
        let silence_timeout = self.config.silence_timeout;
        let heard = self.link.last_heard().max(pending.sent_at);
        let silent_at = heard.plus_duration(silence_timeout);
        let waits_here = self
            .link
            .serving()
            .is_some_and(|serving| pending.unanswered.contains(&serving));
        if waits_here && pending.expects_speed() && now.monotonic >= silent_at {
            self.timers.set(Timer::Question(request), pending.ends_at);
            return self.give_up_link(now, String::from("the replica has fallen silent"), effects);
        }
        let next = if waits_here && pending.expects_speed() {
            silent_at.min(pending.ends_at)
        } else {
            pending.ends_at
        };
        self.timers.set(Timer::Question(request), next);
    }

    /// After an attachment: everything that waits goes to this leader, in the order in which it was asked.
    pub(super) fn send_all_questions(&mut self, now: Now, effects: &mut Vec<Effect>) {
        let requests: Vec<RequestId> = self.questions.keys().copied().collect();
        for request in requests {
            self.send_question(now, request, effects);
        }
    }

    pub(super) fn on_close(&mut self, effects: &mut Vec<Effect>) {
        self.is_closing = true;
        for (request, pending) in core::mem::take(&mut self.questions) {
            self.timers.cancel(Timer::Question(request));
            if let Some(ticket) = pending.ticket {
                let reply = Reply::Failed(pending.failure("the session is being shut down"));
                effects.push(Effect::Reply { ticket, reply });
            }
        }
        self.tickets.clear();
    }

    fn send_question(&mut self, now: Now, request: RequestId, effects: &mut Vec<Effect>) {
        let Some(connection) = self.link.serving() else {
            return;
        };
        let Some(pending) = self.questions.get_mut(&request) else {
            return;
        };
        if !pending.unanswered.contains(&connection) {
            pending.unanswered.push(connection);
        }
        pending.sent_at = now.monotonic;
        pending.again_at = None;
        let next = if pending.expects_speed() {
            now.monotonic
                .plus_duration(self.config.silence_timeout)
                .min(pending.ends_at)
        } else {
            pending.ends_at
        };
        self.timers.set(Timer::Question(request), next);
        effects.push(Effect::Send(match &pending.question {
            Question::Decide { command, .. } => Request::Decide {
                request,
                command: command.clone(),
            },
            Question::PrepareAndDecide { command, open, .. } => Request::PrepareAndDecide {
                request,
                command: command.clone(),
                open: open.clone(),
            },
            Question::Outcome(gtid) => Request::Outcome { request, gtid: *gtid },
            Question::AwaitDelivery { gtid, .. } => Request::AwaitDelivery { request, gtid: *gtid },
            Question::Locks(ask) => Request::Locks {
                request,
                ask: ask.clone(),
            },
        }));
    }

    pub(super) fn conclude(&mut self, request: RequestId, reply: Reply, effects: &mut Vec<Effect>) {
        self.timers.cancel(Timer::Question(request));
        if let Some(pending) = self.questions.remove(&request)
            && let Some(ticket) = pending.ticket
        {
            self.tickets.remove(&ticket);
            effects.push(Effect::Reply { ticket, reply });
        }
    }
}
