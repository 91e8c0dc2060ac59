//! The commit or abort that an initiator's scope proposes to the coordinator.

use synod_participant_core::transaction::{AbortSubmission, CommitRejection, CommitSubmission};
use synod_proto::command::Proposal;
use synod_proto::session::{AbortCause, AbortKind, Decision};

use super::report::{EarlierAttempts, NOT_ENDED};
use super::scope::{CALL_DROPPED, TRY_DROPPED};
use super::{Error, Scope};

/// Abort reason of a transaction that the application has dropped.
const DROPPED: &str = "it was dropped before its commit: either its future was cancelled, for example because its \
     client disconnected, or its function returned early";

impl Scope {
    /// Builds the commit request, or returns `None` if there is nothing to decide.
    pub(super) fn commit_request(&self) -> Result<Option<CommitSubmission>, Error> {
        let mut state = self.state();
        let commit = state.core.votes.submit_commit().map(|commit| CommitSubmission {
            report: state.recorder.report(""),
            ..commit
        });
        if state.core.votes.is_trivial() {
            // Only the history needs this outcome, if it shows the transaction as running.
            if let Ok(commit) = commit
                && !state.core.votes.is_empty()
            {
                self.participant()
                    .session()
                    .decide_in_background(commit.request());
            }
            return Ok(None);
        }
        commit.map(Some).map_err(|rejected| match rejected {
            CommitRejection::Incomplete(rejected) => self.rejection_error(rejected),
            rejected => Error::Invalid(format!("{} cannot commit: {rejected}", self.gtid())),
        })
    }

    /// Aborts in the background after the commit request was rejected or could not be sent.
    pub(super) fn on_commit_not_accepted(&self) {
        self.state().core.votes.retract_commit();
        self.abort_in_background();
    }

    /// Rolls back the local work and builds the abort request. Returns `None` if no other process can know of the
    /// transaction.
    pub(super) fn abort(&self, cause: Option<AbortCause>) -> Option<AbortSubmission> {
        let mut state = self.state();
        self.on_closed(&mut state);
        if let Some(cause) = &cause {
            state.recorder.explain_branches(&cause.text);
        }
        let mut abort = state.core.abort(cause)?;
        if let Proposal::Abort { cause, .. } = &abort.decide.proposal {
            abort.report = state.recorder.report(&cause.text);
        }
        Some(abort)
    }

    pub(super) fn for_next_attempt(&self) -> EarlierAttempts {
        let state = self.state();
        let gtid = (!state.core.votes.is_empty()).then_some(self.gtid());
        state.recorder.for_next_attempt(gtid)
    }

    pub(super) fn abort_in_background(&self) {
        if let Some(abort) = self.abort(None) {
            self.participant().session().decide_in_background(abort.request());
        }
    }

    /// Aborts a transaction that the application has dropped. Guards, calls and tries that were dropped along with it
    /// are not the cause.
    pub(super) fn abort_dropped(&self) {
        let failure = self.state().core.votes.failure();
        let is_effect = |text: &str| {
            [NOT_ENDED, CALL_DROPPED, TRY_DROPPED]
                .iter()
                .any(|one| text.contains(one))
        };
        let cause = failure.is_none_or(|failed| is_effect(&failed.cause.text));
        if let Some(abort) = self.abort(cause.then(|| AbortCause::new(AbortKind::Dropped, DROPPED))) {
            self.participant().session().decide_in_background(abort.request());
        }
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.state().core.is_closed()
    }

    pub(super) fn on_decision(&self, decision: &Decision) {
        let recorded = self.state().core.votes.on_decision(decision.clone());
        if recorded.is_err() {
            tracing::error!(gtid = %self.gtid(), ?decision, "received a second, different outcome; keeping the first");
        }
    }
}
