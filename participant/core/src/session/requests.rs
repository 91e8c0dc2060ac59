//! Request tracking. A request is resent to each new leader until one responds. If none does, the error
//! reported to the caller depends on whether the request may have been received.

use super::{
    CallerReply, CallerRequest, ConnectionId, Lifecycle, RequestError, RequestTicket, Session, SessionEffect,
    SessionIgnoreReason, SessionTimer,
};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::hash::{Hash, Hasher};
use core::time::Duration;
use synod_proto::ids::{Gtid, RequestId};
use synod_proto::locks::{LockCommand, LockServiceRequest};
use synod_proto::session::{Decision, Rejection, SessionRequest, TransactionStatus};
use synod_proto::time::{Now, Timestamp};

/// Initial and maximum backoff before resending a request that a leader rejected.
const RETRY_BACKOFF: Duration = Duration::from_millis(50);
const MAX_RETRY_BACKOFF: Duration = Duration::from_secs(1);

/// Time to wait for local branches before querying the coordinator, since another process may have finished
/// one.
const LOCAL_DELIVERY_TIMEOUT: Duration = Duration::from_millis(100);

/// Returns whether the error of [`CallerRequest::AwaitDelivery`] shows that no branch of a committed transaction is left to
/// commit. The coordinator forgets a commit only after every branch has acknowledged it. It reports an abort only if an operator
/// has committed a branch by hand, or has released a restore.
#[must_use]
pub fn proves_completion(error: &RequestError) -> bool {
    matches!(
        error,
        RequestError::Rejected(Rejection::NotFound { .. } | Rejection::Invalid { .. })
    )
}

#[derive(Clone, Debug)]
pub(super) struct PendingRequest {
    /// `None` once the caller has stopped waiting.
    ticket: Option<RequestTicket>,
    body: CallerRequest,
    submitted_at: Timestamp,
    deadline: Timestamp,
    sent_at: Timestamp,
    /// Streams on which the request was sent and not rejected. If there are any, it may have taken effect.
    outstanding: Vec<ConnectionId>,
    /// Time at which to resend a rejected request.
    retry_at: Option<Timestamp>,
    rejection_count: u32,
    last_rejection: Option<Rejection>,
}

/// For model checking; see [`Session::hash_state`].
impl Hash for PendingRequest {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (self.ticket, &self.body, &self.outstanding).hash(state);
        (self.retry_at.is_some(), &self.last_rejection).hash(state);
    }
}

impl PendingRequest {
    pub(super) fn is_decision(&self) -> bool {
        matches!(
            self.body,
            CallerRequest::Decide { .. } | CallerRequest::PrepareAndDecide { .. }
        )
    }

    /// Returns whether the request may change state, and so continues without its caller. All others can be
    /// cancelled.
    fn is_proposal(&self) -> bool {
        match &self.body {
            CallerRequest::Decide { .. } | CallerRequest::PrepareAndDecide { .. } => true,
            CallerRequest::Locks(LockServiceRequest::Command(change)) => {
                !matches!(change, LockCommand::Claim(_))
            }
            CallerRequest::Outcome(_)
            | CallerRequest::AwaitDelivery { .. }
            | CallerRequest::AwaitApplied(_)
            | CallerRequest::Locks(_) => false,
        }
    }

    /// Returns whether a missing response indicates a failed replica. Some requests legitimately take long:
    /// awaiting delivery (a branch's service may be down), preparing shared branches, waiting for a lock, and
    /// watching for changes.
    fn expects_prompt_response(&self) -> bool {
        match &self.body {
            CallerRequest::AwaitDelivery { .. }
            | CallerRequest::AwaitApplied(_)
            | CallerRequest::PrepareAndDecide { .. } => false,
            CallerRequest::Locks(LockServiceRequest::Command(LockCommand::Claim(claim))) => !claim.waits,
            CallerRequest::Locks(LockServiceRequest::Watch { .. }) => false,
            CallerRequest::Decide { .. } | CallerRequest::Outcome(_) | CallerRequest::Locks(_) => true,
        }
    }

    fn accepts(&self, reply: &CallerReply) -> bool {
        matches!(
            (&self.body, reply),
            (
                CallerRequest::Decide { .. } | CallerRequest::PrepareAndDecide { .. },
                CallerReply::Recorded(_)
            ) | (CallerRequest::Outcome(_), CallerReply::Status(_))
                | (CallerRequest::AwaitDelivery { .. }, CallerReply::Delivered)
                | (CallerRequest::Locks(_), CallerReply::Locks(_))
        )
    }

    /// Returns the transaction that the request concerns, if any.
    fn gtid(&self) -> Option<Gtid> {
        match self.body {
            CallerRequest::Decide { gtid, .. }
            | CallerRequest::PrepareAndDecide { gtid, .. }
            | CallerRequest::Outcome(gtid)
            | CallerRequest::AwaitApplied(gtid)
            | CallerRequest::AwaitDelivery { gtid, .. } => Some(gtid),
            CallerRequest::Locks(_) => None,
        }
    }

    /// Returns the message to send to the coordinator, or `None` if the request is served locally.
    fn message(&self, now: Timestamp, request: RequestId) -> Option<SessionRequest> {
        let wait_us = now.since(self.submitted_at);
        Some(match &self.body {
            CallerRequest::Decide {
                command,
                hints,
                report,
                ..
            } => SessionRequest::Decide {
                request,
                command: command.clone(),
                hints: hints.clone(),
                report: report.delayed_by(wait_us),
            },
            CallerRequest::PrepareAndDecide {
                command,
                shared,
                hints,
                report,
                ..
            } => SessionRequest::PrepareAndDecide {
                request,
                command: command.clone(),
                shared: shared.clone(),
                hints: hints.clone(),
                report: report.delayed_by(wait_us),
            },
            CallerRequest::Outcome(gtid) => SessionRequest::Outcome { request, gtid: *gtid },
            CallerRequest::AwaitDelivery { gtid, .. } => {
                SessionRequest::AwaitDelivery { request, gtid: *gtid }
            }
            CallerRequest::Locks(body) => SessionRequest::Locks {
                request,
                body: body.clone(),
            },
            CallerRequest::AwaitApplied(_) => return None,
        })
    }

    fn failure(self, last_seen: &str) -> RequestError {
        let last_status = String::from(last_seen);
        match self.last_rejection {
            Some(Rejection::Denied { text }) if !self.outstanding.is_empty() => RequestError::NoResponse {
                last_status: format!("the request was denied when it was sent again: {text}"),
            },
            _ if !self.outstanding.is_empty() => RequestError::NoResponse { last_status },
            Some(rejection) => RequestError::Rejected(rejection),
            None => RequestError::NotSent { last_status },
        }
    }
}

impl Session {
    pub(super) fn on_request(
        &mut self,
        now: Now,
        ticket: RequestTicket,
        body: CallerRequest,
        timeout: Duration,
        effects: &mut Vec<SessionEffect>,
    ) {
        // Long-running requests may use only half of the capacity, so that they cannot starve the others.
        let limit = match &body {
            CallerRequest::Locks(
                LockServiceRequest::Command(LockCommand::Claim(_)) | LockServiceRequest::Watch { .. },
            ) => self.config.max_pending_requests / 2,
            _ => self.config.max_pending_requests,
        };
        if self.requests.len() >= limit {
            return effects.push(SessionEffect::Reply {
                ticket,
                reply: CallerReply::Failed(RequestError::Overloaded { limit }),
            });
        }
        if self.is_closing() {
            let last_status = String::from("the session is shutting down");
            let reply = CallerReply::Failed(RequestError::NotSent { last_status });
            return effects.push(SessionEffect::Reply { ticket, reply });
        }
        let request = self.next_request();
        let local_until = match body {
            CallerRequest::AwaitDelivery { gtid, branch_count }
                if self.await_locally(gtid, branch_count, request) =>
            {
                Some(
                    now.monotonic
                        .plus_duration(LOCAL_DELIVERY_TIMEOUT.min(timeout / 2)),
                )
            }
            _ => None,
        };
        let awaited = match body {
            CallerRequest::AwaitApplied(gtid) => Some(gtid),
            _ => None,
        };
        let pending = PendingRequest {
            ticket: Some(ticket),
            body,
            submitted_at: now.monotonic,
            deadline: now.monotonic.plus_duration(timeout),
            sent_at: now.monotonic,
            outstanding: Vec::new(),
            retry_at: local_until,
            rejection_count: 0,
            last_rejection: None,
        };
        self.timers.set(
            SessionTimer::Request(request),
            local_until.unwrap_or(pending.deadline),
        );
        self.requests.insert(request, pending);
        self.tickets.insert(ticket, request);
        if let Some(gtid) = awaited {
            self.await_applied(now, gtid, request, effects);
        } else if local_until.is_none() {
            self.send_request(now, request, effects);
        }
    }

    pub(super) fn on_abandon(&mut self, ticket: RequestTicket, effects: &mut Vec<SessionEffect>) {
        let Some(request) = self.tickets.remove(&ticket) else {
            return effects.push(SessionEffect::Ignored(SessionIgnoreReason::UnknownRequest));
        };
        if let Some(pending) = self.requests.get_mut(&request) {
            if pending.is_proposal() {
                pending.ticket = None;
            } else {
                self.requests.remove(&request);
                self.timers.cancel(SessionTimer::Request(request));
            }
        }
    }

    /// Handles a response. It is valid on any stream, because it carries this process's request id and
    /// reflects the log.
    pub(super) fn on_reply(
        &mut self,
        now: Now,
        request: RequestId,
        reply: CallerReply,
        effects: &mut Vec<SessionEffect>,
    ) {
        let Some(pending) = self.requests.get(&request) else {
            return effects.push(SessionEffect::Ignored(SessionIgnoreReason::UnknownRequest));
        };
        if !pending.accepts(&reply) {
            return effects.push(SessionEffect::Ignored(SessionIgnoreReason::MismatchedResponse));
        }
        let gtid = pending.gtid();
        let is_aborted = matches!(
            reply,
            CallerReply::Recorded(Decision::Aborted(_)) | CallerReply::Status(TransactionStatus::Aborted(_))
        );
        let is_undecided = matches!(reply, CallerReply::Status(TransactionStatus::Undecided));
        self.complete(request, reply, effects);
        let Some(gtid) = gtid else { return };
        if is_aborted {
            self.on_transaction_aborted(now, gtid, effects);
        }
        if !is_undecided {
            self.mark_decided(gtid, effects);
        }
    }

    pub(super) fn on_rejected(
        &mut self,
        now: Now,
        connection: ConnectionId,
        request: RequestId,
        rejection: Rejection,
        leader: Option<String>,
        effects: &mut Vec<SessionEffect>,
    ) {
        if self.is_attachment(connection, request) {
            return self.on_attachment_rejected(now, request, &rejection, leader, effects);
        }
        let Some(pending) = self.requests.get_mut(&request) else {
            return effects.push(SessionEffect::Ignored(SessionIgnoreReason::UnknownRequest));
        };
        // Requests go only to a replica that attached this session as leader. It has since stepped down, but
        // the next leader may re-propose the request's slot, so this send may still take effect.
        if let Rejection::NotLeader { .. } = rejection {
            if self.connection.serving() == Some(connection) {
                self.on_session_rejected(now, &rejection, leader, effects);
            }
            return;
        }
        // All other rejections happen before the request enters the log, so this send had no effect.
        pending.outstanding.retain(|sent_on| *sent_on != connection);
        let is_certain = pending.outstanding.is_empty() || !pending.is_proposal();
        // A leader that cannot write is about to be replaced. Every other rejection is returned to the
        // caller.
        let is_transient = matches!(rejection, Rejection::ReadOnly { .. }) && pending.is_proposal();
        if is_certain && !is_transient {
            return self.complete(
                request,
                CallerReply::Failed(RequestError::Rejected(rejection)),
                effects,
            );
        }
        let delay = self
            .random
            .backoff(pending.rejection_count, RETRY_BACKOFF, MAX_RETRY_BACKOFF);
        pending.rejection_count = pending.rejection_count.saturating_add(1);
        pending.last_rejection = Some(rejection);
        let retry_at = now.monotonic.plus_duration(delay);
        pending.retry_at = Some(retry_at);
        self.timers
            .set(SessionTimer::Request(request), retry_at.min(pending.deadline));
    }

    pub(super) fn on_request_timer(
        &mut self,
        now: Now,
        request: RequestId,
        effects: &mut Vec<SessionEffect>,
    ) {
        let silence_timeout = self.config.response_timeout * self.timeout_factor(now);
        let Some(pending) = self.requests.get_mut(&request) else {
            return;
        };
        if now.monotonic >= pending.deadline {
            if let Some(pending) = self.requests.remove(&request)
                && let Some(ticket) = pending.ticket
            {
                self.tickets.remove(&ticket);
                let reply = CallerReply::Failed(pending.failure(&self.last_status));
                effects.push(SessionEffect::Reply { ticket, reply });
            }
            return;
        }
        if pending.retry_at.is_some_and(|retry_at| now.monotonic >= retry_at) {
            return self.send_request(now, request, effects);
        }
        let last_activity = self.connection.last_received().max(pending.sent_at);
        let silent_at = last_activity.plus_duration(silence_timeout);
        let waits_here = self
            .connection
            .serving()
            .is_some_and(|serving| pending.outstanding.contains(&serving));
        if waits_here && pending.expects_prompt_response() && now.monotonic >= silent_at {
            self.timers.set(SessionTimer::Request(request), pending.deadline);
            self.connection.timeout_scale.grow(now.monotonic);
            return self.close_connection(now, String::from("the replica stopped responding"), effects);
        }
        let next = if waits_here && pending.expects_prompt_response() {
            silent_at.min(pending.deadline)
        } else {
            pending.deadline
        };
        self.timers.set(SessionTimer::Request(request), next);
    }

    /// Sends all pending requests to a newly attached leader, in their original order.
    pub(super) fn send_pending_requests(&mut self, now: Now, effects: &mut Vec<SessionEffect>) {
        let requests: Vec<RequestId> = self.requests.keys().copied().collect();
        for request in requests {
            self.send_request(now, request, effects);
        }
    }

    pub(super) fn on_close(&mut self, effects: &mut Vec<SessionEffect>) {
        self.lifecycle = Lifecycle::Closing;
        for (request, pending) in core::mem::take(&mut self.requests) {
            self.timers.cancel(SessionTimer::Request(request));
            if let Some(ticket) = pending.ticket {
                let reply = CallerReply::Failed(pending.failure("the session is shutting down"));
                effects.push(SessionEffect::Reply { ticket, reply });
            }
        }
        self.tickets.clear();
    }

    fn send_request(&mut self, now: Now, request: RequestId, effects: &mut Vec<SessionEffect>) {
        let Some(connection) = self.connection.serving() else {
            return;
        };
        let Some(pending) = self.requests.get_mut(&request) else {
            return;
        };
        let Some(message) = pending.message(now.monotonic, request) else {
            return;
        };
        if !pending.outstanding.contains(&connection) {
            pending.outstanding.push(connection);
        }
        pending.sent_at = now.monotonic;
        pending.retry_at = None;
        let next = if pending.expects_prompt_response() {
            now.monotonic
                .plus_duration(self.config.response_timeout)
                .min(pending.deadline)
        } else {
            pending.deadline
        };
        self.timers.set(SessionTimer::Request(request), next);
        effects.push(SessionEffect::Send(message));
    }

    pub(super) fn complete(
        &mut self,
        request: RequestId,
        reply: CallerReply,
        effects: &mut Vec<SessionEffect>,
    ) {
        self.timers.cancel(SessionTimer::Request(request));
        if let Some(pending) = self.requests.remove(&request)
            && let Some(ticket) = pending.ticket
        {
            self.tickets.remove(&ticket);
            effects.push(SessionEffect::Reply { ticket, reply });
        }
    }
}
