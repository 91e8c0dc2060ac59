//! The end of a scope's work: it asks the core for the [verdict](synod_participant_core::verdict), and turns that into an error.

use std::sync::Arc;
use std::time::Instant;

use http::StatusCode;
use synod_participant_core::transaction::{CallRejection, CallVotes};
use synod_participant_core::verdict::{Cause, Response, Verdict, WorkResult, judge, safe_status};
use synod_proto::history::Timeline;
use synod_proto::text::redact_urls;

use super::Error;
use super::scope::{CallInfo, Scope, ScopeState};
use crate::error::text::error_message;
use crate::error::{ErrorClass, caused_by, is_retryable_http_status};

/// Why the work has failed, as far as it knows itself.
#[derive(Clone, Debug)]
pub(crate) struct WorkFailure {
    pub(crate) result: WorkResult,
    pub(crate) message: String,
}

impl WorkFailure {
    pub(crate) fn of(error: &(dyn std::error::Error + 'static)) -> Self {
        let result = match ErrorClass::of(error) {
            ErrorClass::MayHaveCommitted => WorkResult::InDoubt,
            ErrorClass::Transient => WorkResult::Transient,
            _ if matches!(caused_by(error), Some(Error::Invalid(_))) => WorkResult::Permanent,
            _ => WorkResult::Failed,
        };
        Self {
            result,
            message: error_message(error),
        }
    }
}

impl Scope {
    /// Completes the findings once the work has ended, because only then can parallel calls be compared for an overlap.
    pub(crate) fn on_work_ended(&self) {
        let mut state = self.state();
        let session = self.participant().session();
        state.core.assume_reads(|| session.resource_ids().into_iter());
        state.core.votes.check_for_overlap();
    }

    pub(crate) fn judge(&self, work: WorkResult) -> Verdict {
        self.state().judge(work)
    }

    /// Returns the error that explains a verdict better than the work's own, if there is one.
    pub(crate) fn error_for(&self, verdict: &Verdict) -> Option<Error> {
        match verdict.cause.clone()? {
            Cause::Overlap(description) => Some(Error::Overlap(description)),
            Cause::Wait(wait) => Some(Error::of_wait(wait)),
            Cause::Part => self.failed_part_error(verdict),
            Cause::Deadline | Cause::Work => None,
        }
    }

    /// Returns the error to send in place of a handler's response, if there is one.
    pub(crate) fn replacement_for(&self, verdict: &Verdict) -> Option<Error> {
        // The 500 of a route's own transaction may report an independent one that is in doubt. No client must repeat that.
        let may_ask_for_retry = verdict.response == Response::Replaced && !self.is_initiator();
        self.error_for(verdict)
            .or_else(|| self.failed_part_error(verdict).filter(|_| may_ask_for_retry))
    }

    /// Returns the error that names the first call, branch or try that has failed.
    fn failed_part_error(&self, verdict: &Verdict) -> Option<Error> {
        let state = self.state();
        let failed = state.core.votes.failure()?;
        Some(match &state.expiry {
            Some(expiry) => self.expiry_error(expiry),
            None => Error::RollbackOnly {
                gtid: self.gtid(),
                target: state.calls[&failed.call].target.to_string(),
                message: failed.cause.text,
                is_retryable: verdict.retry.is_advised(),
            },
        })
    }

    /// Records the status of the handler's response, and returns the one to send.
    pub(super) fn on_response(&self, status: StatusCode) -> StatusCode {
        self.state().own_status = Some(status);
        let safe = safe_status(status.as_u16(), self.may_have_run_step());
        StatusCode::from_u16(safe).expect("it is the same status, or 500")
    }

    /// Classifies a handler's response that reports a failure.
    pub(crate) fn failure_of_response(&self, message: String) -> WorkFailure {
        let result = match self.state().own_status.is_some_and(is_retryable_http_status) {
            true => WorkResult::Transient,
            false => WorkResult::Failed,
        };
        WorkFailure { result, message }
    }

    /// Returns whether the try of a step may have started, in this scope or under one of its calls.
    pub(crate) fn may_have_run_step(&self) -> bool {
        self.state().core.findings().may_have_run_step
    }

    /// Stops the watchdog, and releases the idle local transactions and their databases.
    pub(super) fn on_closed(&self, state: &mut ScopeState) {
        if let Some(watchdog) = state.watchdog.take() {
            watchdog.abort();
        }
        state.idle.clear();
        self.unwatch_all(state);
    }

    /// Returns the target of a call to another service that has taken more than half of the scope's time so far.
    pub(crate) fn dominant_call(&self) -> Option<Arc<str>> {
        let (now, state) = (Instant::now(), self.state());
        let is_dominant = |call: &&CallInfo| {
            let ended_at = call.ended_at.unwrap_or(now);
            call.sent_at
                .is_some_and(|sent_at| ended_at - sent_at > (now - self.began_at) / 2)
        };
        state
            .calls
            .values()
            .find(is_dominant)
            .map(|call| call.target.clone())
    }

    pub(crate) fn refuse(&self, reason: &str) -> Result<(), Error> {
        let mut state = self.state();
        if state.core.is_closed() {
            return Err(self.rejection_error(CallRejection::Closed));
        }
        state.refusal.get_or_insert_with(|| reason.to_owned());
        Ok(())
    }

    pub(crate) fn refusal(&self) -> Option<WorkFailure> {
        let message = self.state().refusal.clone()?;
        Some(WorkFailure {
            result: WorkResult::Failed,
            message,
        })
    }

    /// Closes the scope of a call that failed, and rolls back its unprepared work.
    pub(crate) fn fail(&self, cause: &str) {
        self.span().fail(&cause);
        let shared = {
            let mut state = self.state();
            let cause = redact_urls(cause);
            state.core.fail(&cause);
            state.recorder.explain_branches(&cause);
            self.on_closed(&mut state);
            std::mem::take(&mut state.shared)
        };
        let registry = self.participant().session().shared_branches();
        for branch in shared {
            registry.call_ended(branch, Err(cause.to_owned()));
        }
    }

    /// Returns the votes for the response to the incoming call.
    pub(crate) fn take_votes(&self) -> CallVotes {
        self.state()
            .core
            .take_votes()
            .expect("the scope has an incoming call")
    }

    /// Returns the timeline for the response to the incoming call.
    pub(crate) fn timeline(&self) -> Timeline {
        self.state().recorder.timeline()
    }
}

impl ScopeState {
    pub(super) fn judge(&self, work: WorkResult) -> Verdict {
        judge(work, self.own_status.map(u16::from), self.core.findings())
    }
}
