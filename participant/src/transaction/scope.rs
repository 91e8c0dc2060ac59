//! One process's scope in a running global transaction: the core's [`TransactionScope`], shared between tasks, plus
//! per-call details for error messages. The initiator's [`Transaction`](crate::Transaction) has one scope, as
//! does each incoming call at a server.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use synod_participant_core::branch::LocalVote;
use synod_participant_core::call_context::CallContext;
use synod_participant_core::scope::TransactionScope;
use synod_participant_core::transaction::{
    CallRejection, CallVotes, CommitRejection, CommitSubmission, FailedCall, SharedBranchCalls,
    VoteIgnoreReason,
};
use synod_proto::command::{Decide, RequiredLock};
use synod_proto::ids::{BranchId, CallId, ExecutionId, Gtid, UnixMillis};
use synod_proto::session::{AbortCause, AbortKind, Decision};
use tonic::Status;

use super::CommitError;
use crate::error::text::error_message;
use crate::error::{BranchError, BranchFailure, UnknownCall, is_retryable_status};
use crate::random::random_u64;
use crate::session::Participant;

pub(crate) struct Scope {
    participant: Participant,
    gtid: Gtid,
    deadline: UnixMillis,
    state: Mutex<ScopeState>,
}

struct ScopeState {
    part: TransactionScope,
    /// Details of each call made in this scope.
    calls: BTreeMap<CallId, CallInfo>,
    /// Whether the method has joined the transaction.
    is_joined: bool,
}

struct CallInfo {
    method: String,
    /// Set if the call failed: whether a new transaction may succeed.
    is_retryable: Option<bool>,
}

impl ScopeState {
    fn call(&mut self, method: &str) -> Result<CallId, CallRejection> {
        let call = self.part.call()?;
        self.record_call(call, method);
        Ok(call)
    }

    fn record_call(&mut self, call: CallId, method: &str) {
        let method = method.to_owned();
        let is_retryable = None;
        self.calls.insert(call, CallInfo { method, is_retryable });
    }

    fn record_failure(&mut self, call: CallId, is_retryable: bool) {
        if let Some(note) = self.calls.get_mut(&call) {
            note.is_retryable = Some(is_retryable);
        }
    }

    /// Returns the failed call's method, and whether a new transaction may succeed.
    fn describe(&self, call: CallId) -> (String, bool) {
        let note = self.calls.get(&call);
        let is_retryable = note.and_then(|note| note.is_retryable);
        // A call made by another service has no entry here, but the call that reported its failure does.
        let any = || self.calls.values().any(|note| note.is_retryable == Some(true));
        let method = note.map_or("a nested call", |note| &note.method);
        (method.to_owned(), is_retryable.unwrap_or_else(any))
    }
}

impl std::fmt::Debug for Scope {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Scope")
            .field("gtid", &self.gtid)
            .finish_non_exhaustive()
    }
}

impl Scope {
    pub(crate) fn for_initiator(participant: Participant, gtid: Gtid, deadline: UnixMillis) -> Arc<Self> {
        let part =
            TransactionScope::for_initiator(participant.session().cluster_id(), gtid, deadline, random_u64());
        Self::new(participant, gtid, deadline, part)
    }

    /// Creates the scope of an incoming call, with a new execution id.
    pub(crate) fn for_incoming_call(participant: Participant, context: &CallContext) -> Arc<Self> {
        let part = TransactionScope::incoming(context, ExecutionId(random_u64()), random_u64());
        Self::new(participant, context.gtid, context.deadline, part)
    }

    fn new(participant: Participant, gtid: Gtid, deadline: UnixMillis, part: TransactionScope) -> Arc<Self> {
        let state = ScopeState {
            part,
            calls: BTreeMap::new(),
            is_joined: false,
        };
        Arc::new(Self {
            participant,
            gtid,
            deadline,
            state: Mutex::new(state),
        })
    }

    pub(crate) fn participant(&self) -> &Participant {
        &self.participant
    }

    pub(crate) fn gtid(&self) -> Gtid {
        self.gtid
    }

    pub(crate) fn deadline(&self) -> UnixMillis {
        self.deadline
    }

    /// Returns the time left until the deadline, according to the local clock.
    pub(crate) fn remaining(&self) -> Duration {
        Duration::from_millis(self.deadline.0.saturating_sub(self.participant.now().0))
    }

    /// Locks the state. The guard is never held across an await. Poisoning is ignored, because a panic cannot
    /// leave the votes partially updated.
    fn state(&self) -> MutexGuard<'_, ScopeState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    // ---- calls ----

    pub(crate) fn begin_call(self: &Arc<Self>, method: &str) -> Result<PendingCall, BranchError> {
        let called = self.state().call(method);
        Ok(self.pending_call(called.map_err(|rejected| self.rejection_error(rejected))?))
    }

    pub(crate) fn begin_branch(self: &Arc<Self>, what: &str) -> Result<(PendingCall, BranchId), BranchError> {
        let mut state = self.state();
        let begun = state.part.branch(|| ExecutionId(random_u64()));
        let branch = begun.map_err(|rejected| self.rejection_error(rejected))?;
        state.record_call(branch.call, what);
        Ok((self.pending_call(branch.call), branch))
    }

    fn pending_call(self: &Arc<Self>, id: CallId) -> PendingCall {
        PendingCall {
            scope: self.clone(),
            id,
            is_settled: false,
        }
    }

    fn rejection_error(&self, rejected: CallRejection) -> BranchError {
        let failure = match rejected {
            CallRejection::NoCoordinator => {
                BranchFailure::NotAttached(self.participant.session().last_seen())
            }
            rejected => BranchFailure::Closed {
                gtid: self.gtid,
                message: rejected.to_string(),
            },
        };
        BranchError { call: None, failure }
    }

    pub(crate) fn discard(&self, call: CallId) -> Result<(), UnknownCall> {
        let mut state = self.state();
        match state.part.votes.discard(call) {
            Ok(()) | Err(VoteIgnoreReason::Discarded) => {}
            Err(_) => return Err(UnknownCall(call)),
        }
        if let Some(note) = state.calls.get_mut(&call) {
            note.is_retryable = None;
        }
        Ok(())
    }

    /// See [`TransactionScope::nested_failure`].
    pub(crate) fn nested_failure(&self) -> Option<BranchFailure> {
        let state = self.state();
        let FailedCall { call, cause } = state.part.nested_failure()?;
        let (method, is_retryable) = state.describe(call);
        Some(BranchFailure::RollbackOnly {
            call,
            method,
            message: cause.text,
            is_retryable,
        })
    }

    // ---- server side ----

    /// Marks the method as transactional, so that its response carries the votes header even if it is empty.
    pub(crate) fn join(&self) {
        self.state().is_joined = true;
    }

    /// Takes the votes for the response, or returns `None` if no transactional method ran. The scope then
    /// rejects new calls.
    pub(crate) fn take_votes(&self) -> Option<CallVotes> {
        let mut state = self.state();
        let reply = state.part.take_votes();
        reply.filter(|_| state.is_joined)
    }

    // ---- initiator side ----

    /// See [`VoteSet::require`](synod_participant_core::transaction::VoteSet::require).
    pub(crate) fn require(&self, guards: impl Iterator<Item = RequiredLock>) -> bool {
        self.state().part.votes.require(guards)
    }

    /// Builds the commit request. See
    /// [`VoteSet::submit_commit`](synod_participant_core::transaction::VoteSet::submit_commit).
    pub(crate) fn commit_request(&self) -> Result<CommitSubmission, CommitError> {
        let mut state = self.state();
        let rejected = match state.part.votes.submit_commit() {
            Ok(commit) => return Ok(commit),
            Err(rejected) => rejected,
        };
        let (call, message) = match rejected {
            CommitRejection::PendingCall { call } => (call, "the call has no response".to_owned()),
            CommitRejection::RollbackOnly(failed) => (failed.call, failed.cause.text),
            rejected => return Err(CommitError::Invalid(rejected.to_string())),
        };
        let (method, is_retryable) = state.describe(call);
        Err(CommitError::RollbackOnly {
            gtid: self.gtid,
            call,
            method,
            message,
            is_retryable,
        })
    }

    /// Aborts in the background after the commit request was rejected or could not be sent.
    pub(crate) fn on_commit_not_accepted(&self) {
        let abort = self.state().part.votes.retract_and_abort();
        self.abort_in_background(abort);
    }

    /// Builds the abort request. Returns `None` if no call was made, since no other process knows of the
    /// transaction.
    pub(crate) fn propose_abort(&self, reason: &str) -> Option<Decide> {
        let ledger = &mut self.state().part.votes;
        let cause = AbortCause::new(AbortKind::Requested, reason);
        (!ledger.is_empty()).then(|| ledger.propose_abort(cause))
    }

    pub(crate) fn on_decision(&self, decision: &Decision) {
        let recorded = self.state().part.votes.on_decision(decision.clone());
        if recorded.is_err() {
            tracing::error!(gtid = %self.gtid, ?decision, "received a second, different outcome; keeping the first");
        }
    }

    /// Aborts in the background unless a commit was requested. Called when the transaction is dropped.
    pub(crate) fn release(&self) {
        let abort = self.state().part.votes.on_drop();
        self.abort_in_background(abort);
    }

    fn abort_in_background(&self, abort: Option<Decide>) {
        if let Some(abort) = abort {
            self.participant.session().decide_in_background(&abort);
        }
    }
}

/// A call awaiting its response, or a branch awaiting its vote. Dropping it unresolved marks the call as
/// failed.
#[derive(Debug)]
pub(crate) struct PendingCall {
    scope: Arc<Scope>,
    id: CallId,
    is_settled: bool,
}

impl PendingCall {
    pub(crate) fn id(&self) -> CallId {
        self.id
    }

    /// Returns the transaction context to send with the request.
    pub(crate) fn context(&self) -> CallContext {
        self.scope.state().part.votes.context(self.id)
    }

    /// Records a complete response.
    pub(crate) fn complete(mut self, reply: CallVotes) {
        let is_retryable = (!reply.failed.is_empty()).then_some(false);
        self.settle(is_retryable, |part, id| part.votes.on_reply(id, reply));
    }

    /// Records the vote of a local branch.
    pub(crate) fn complete_with_vote(mut self, voted: LocalVote, failure: Option<&BranchFailure>) {
        let is_retryable = failure.map(BranchFailure::is_retryable);
        self.settle(is_retryable, |part, _| part.on_vote(voted));
    }

    /// Records work done in a shared branch.
    pub(crate) fn complete_shared(mut self, branch: BranchId, calls: SharedBranchCalls) {
        self.settle(None, |part, _| part.on_shared_branch(branch, calls));
    }

    /// Records a failed call. Votes that came with the status are kept, because they identify the branch that
    /// voted to abort and the branches to notify.
    pub(crate) fn fail(mut self, status: &Status, votes: Option<CallVotes>) {
        let text = error_message(status);
        self.settle(Some(is_retryable_status(status)), |part, id| match votes {
            Some(reply) => part.votes.on_failed_reply(id, reply, text),
            None => part.votes.on_failure(id, text),
        });
    }

    /// Records the call's result. `is_retryable` is set if the call failed.
    fn settle(
        &mut self,
        is_retryable: Option<bool>,
        settle: impl FnOnce(&mut TransactionScope, CallId) -> Result<(), VoteIgnoreReason>,
    ) {
        self.is_settled = true;
        let mut state = self.scope.state();
        if let Some(is_retryable) = is_retryable {
            state.record_failure(self.id, is_retryable);
        }
        if let Err(ignored) = settle(&mut state.part, self.id) {
            tracing::debug!(gtid = %self.scope.gtid, call = %self.id, %ignored, "ignoring a response");
        }
    }
}

impl Drop for PendingCall {
    fn drop(&mut self) {
        if !self.is_settled {
            // An incoming call's own branch is not in the vote set; the response reports it as failed.
            let text = "the call was dropped before its response arrived";
            self.settle(Some(false), |part, id| part.votes.on_failure(id, text));
        }
    }
}
