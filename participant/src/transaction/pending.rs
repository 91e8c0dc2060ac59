//! The branches and calls that a scope has begun. Dropping one before its end prevents the commit (T4).

use std::sync::Arc;
use std::time::Instant;

use synod_participant_core::call_context::CallContext;
use synod_participant_core::scope::{SavepointWork, TransactionScope};
use synod_participant_core::transaction::{CallVotes, SharedBranchCalls, VoteIgnoreReason};
use synod_participant_core::verdict::PartFailure;
use synod_proto::history::Timeline;
use synod_proto::ids::{BranchId, CallId};

#[cfg(any(feature = "postgres", feature = "mysql"))]
use super::SavepointTracker;
use super::report::NOT_ENDED;
use super::scope::CALL_DROPPED;
use super::{Error, IdleBranch, Scope};

/// The reservation of a database's guard. Dropping it is a vote to abort.
pub(super) struct PendingBranch {
    scope: Arc<Scope>,
    id: BranchId,
    is_finished: bool,
}

impl PendingBranch {
    pub(super) fn new(scope: &Arc<Scope>, id: BranchId) -> Self {
        Self {
            scope: scope.clone(),
            id,
            is_finished: false,
        }
    }

    pub(super) fn id(&self) -> BranchId {
        self.id
    }

    /// Notes that the branch may have a snapshot from now on.
    pub(super) fn on_snapshot(&self) {
        let age = self.scope.age_at(Instant::now());
        self.scope.state().core.on_snapshot(self.id.call, age);
    }

    /// Notes that the application may run a statement in the branch.
    pub(super) fn on_statement(&self) {
        let work = SavepointWork::Call(self.id.call);
        self.scope.state().savepoints.on_work(work);
    }

    #[cfg(any(feature = "postgres", feature = "mysql"))]
    pub(super) fn open_savepoint(&self) -> SavepointTracker {
        SavepointTracker::open(&self.scope, self.id.call)
    }

    /// Returns a dedicated branch's local transaction to the scope.
    pub(super) fn end(self, tx: Box<dyn IdleBranch>) {
        self.scope.state().recorder.finish(self.id.call, None);
        self.hand_over(tx);
    }

    /// Like [`end`](Self::end), but the branch's span continues, because another process does the work.
    pub(super) fn hand_over(mut self, tx: Box<dyn IdleBranch>) {
        self.is_finished = true;
        let mut state = self.scope.state();
        if state.core.end(self.id) {
            state.idle.insert(self.id.call, tx);
        }
    }

    /// Records a completed call in a shared branch. Returns `false` if the scope no longer counts the call.
    pub(super) fn end_shared(mut self, calls: SharedBranchCalls) -> bool {
        self.is_finished = true;
        let mut state = self.scope.state();
        state.recorder.finish(self.id.call, None);
        state.core.end_shared(self.id, calls)
    }

    /// Votes to abort because the branch could not begin.
    pub(super) fn fail(mut self, mut error: Error) -> Error {
        self.is_finished = true;
        let mut state = self.scope.state();
        let cause = state.record_branch_failure(self.id.call, &mut error);
        state.core.roll_back(self.id, &cause);
        error
    }
}

impl Drop for PendingBranch {
    fn drop(&mut self) {
        if !self.is_finished {
            let mut state = self.scope.state();
            state.recorder.finish(self.id.call, Some(NOT_ENDED));
            state.core.roll_back(self.id, NOT_ENDED);
        }
    }
}

/// A call awaiting its response. Dropping it marks the call as failed.
#[derive(Debug)]
pub(crate) struct PendingCall {
    scope: Arc<Scope>,
    context: CallContext,
    /// The callee's timeline, once its response has been read.
    pub(crate) timeline: Timeline,
    /// The callee's name for its route, likewise.
    pub(crate) route: String,
    is_finished: bool,
}

impl PendingCall {
    pub(super) fn new(scope: &Arc<Scope>, context: CallContext) -> Self {
        Self {
            scope: scope.clone(),
            context,
            timeline: Timeline::default(),
            route: String::new(),
            is_finished: false,
        }
    }

    /// Returns the transaction context to send with the request.
    pub(crate) fn context(&self) -> &CallContext {
        &self.context
    }

    pub(crate) fn scope(&self) -> &Arc<Scope> {
        &self.scope
    }

    /// Records that the request was not sent, or that its votes report no step. Call this at most once.
    pub(crate) fn rule_out_step(&self) {
        self.scope.state().core.rule_out_step();
    }

    /// Records a complete, successful response.
    pub(crate) fn complete(mut self, votes: CallVotes) {
        self.finish(None, PartFailure::Final, |core, id| {
            core.votes.on_reply(id, votes)
        });
    }

    /// Records a failed call. Votes that came with the response are kept, because they identify the branch
    /// that voted to abort and the branches to notify.
    pub(crate) fn fail(mut self, message: &str, failure: PartFailure, votes: Option<CallVotes>) {
        // The callee's own error explains more than its status.
        let cause = votes
            .as_ref()
            .and_then(|votes| Some(votes.failure.as_ref()?.text.clone()));
        self.finish(
            Some(cause.as_deref().unwrap_or(message)),
            failure,
            |core, id| match votes {
                Some(votes) => core.votes.on_failed_reply(id, votes, message),
                None => core.votes.on_failure(id, message),
            },
        );
    }

    fn finish(
        &mut self,
        error: Option<&str>,
        failure: PartFailure,
        record: impl FnOnce(&mut TransactionScope, CallId) -> Result<(), VoteIgnoreReason>,
    ) {
        self.is_finished = true;
        let CallContext { gtid, call, .. } = self.context;
        let mut state = self.scope.state();
        let nested = std::mem::take(&mut self.timeline);
        state.recorder.name_route(call, &self.route);
        state.recorder.finish_call(call, error, nested);
        match record(&mut state.core, call) {
            Ok(()) => {
                if error.is_some() {
                    state.core.classify_failure(call, failure);
                }
                state
                    .calls
                    .entry(call)
                    .and_modify(|info| info.ended_at = Some(Instant::now()));
            }
            Err(ignored) => tracing::debug!(%gtid, %call, %ignored, "ignoring a response"),
        }
    }
}

impl Drop for PendingCall {
    fn drop(&mut self) {
        if !self.is_finished {
            self.finish(Some(CALL_DROPPED), PartFailure::Final, |core, id| {
                core.votes.on_failure(id, CALL_DROPPED)
            });
        }
    }
}
