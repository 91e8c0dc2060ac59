//! One process's part of a running global transaction: the core's [`Part`], shared between tasks, with texts about
//! its calls, for errors. The initiator's [`Transaction`](crate::Transaction) has one, and so has every call that
//! arrives at a server.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use synod_participant_core::arrival::CallContext;
use synod_participant_core::branch::Voted;
use synod_participant_core::part::Part;
use synod_participant_core::transaction::{
    CallRefused, Commit, CommitRefused, FailedCall, Ignored, OpenCalls, Reply,
};
use synod_proto::command::{Decide, Guard};
use synod_proto::ids::{BranchId, CallId, ExecutionId, Gtid, UnixMillis};
use synod_proto::session::{AbortCause, AbortKind, Decision};
use tonic::Status;

use super::CommitError;
use crate::error::text::reason_of;
use crate::error::{BranchError, BranchFailure, UnknownCall, is_retryable_status};
use crate::random::random_u64;
use crate::session::Participant;

pub(crate) struct Scope {
    participant: Participant,
    gtid: Gtid,
    deadline: UnixMillis,
    noted: Mutex<Noted>,
}

struct Noted {
    part: Part,
    /// What is kept about each call that was made here.
    notes: BTreeMap<CallId, Note>,
    /// The method is transactional.
    is_joined: bool,
}

struct Note {
    method: String,
    /// Whether a new transaction may well succeed, if the call has failed.
    is_retryable: Option<bool>,
}

impl Noted {
    fn call(&mut self, method: &str) -> Result<CallId, CallRefused> {
        let call = self.part.call()?;
        self.note(call, method);
        Ok(call)
    }

    fn note(&mut self, call: CallId, method: &str) {
        let method = method.to_owned();
        let is_retryable = None;
        self.notes.insert(call, Note { method, is_retryable });
    }

    fn note_failure(&mut self, call: CallId, is_retryable: bool) {
        if let Some(note) = self.notes.get_mut(&call) {
            note.is_retryable = Some(is_retryable);
        }
    }

    /// The method that failed, and whether a new transaction may well succeed.
    fn describe(&self, call: CallId) -> (String, bool) {
        let note = self.notes.get(&call);
        let is_retryable = note.and_then(|note| note.is_retryable);
        // A call that another service made has no note here. The call that reported its failure has one.
        let any = || self.notes.values().any(|note| note.is_retryable == Some(true));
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
    pub(crate) fn begun(participant: Participant, gtid: Gtid, deadline: UnixMillis) -> Arc<Self> {
        let part = Part::begun(participant.session().lineage(), gtid, deadline, random_u64());
        Self::new(participant, gtid, deadline, part)
    }

    /// The scope of a call that arrived here: a new execution of it.
    pub(crate) fn arrived(participant: Participant, context: &CallContext) -> Arc<Self> {
        let part = Part::arrived(context, ExecutionId(random_u64()), random_u64());
        Self::new(participant, context.gtid, context.deadline, part)
    }

    fn new(participant: Participant, gtid: Gtid, deadline: UnixMillis, part: Part) -> Arc<Self> {
        let noted = Noted {
            part,
            notes: BTreeMap::new(),
            is_joined: false,
        };
        Arc::new(Self {
            participant,
            gtid,
            deadline,
            noted: Mutex::new(noted),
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

    /// Until the deadline, by this machine's clock.
    pub(crate) fn remaining(&self) -> Duration {
        Duration::from_millis(self.deadline.0.saturating_sub(self.participant.now().0))
    }

    /// Never held across an await; a panic inside cannot leave the ledger half changed.
    fn noted(&self) -> MutexGuard<'_, Noted> {
        self.noted.lock().unwrap_or_else(PoisonError::into_inner)
    }

    // ---- calls ----

    pub(crate) fn open_call(self: &Arc<Self>, method: &str) -> Result<OpenCall, BranchError> {
        let called = self.noted().call(method);
        Ok(self.opened(called.map_err(|refused| self.refused(refused))?))
    }

    pub(crate) fn open_branch(self: &Arc<Self>, what: &str) -> Result<(OpenCall, BranchId), BranchError> {
        let mut noted = self.noted();
        let begun = noted.part.branch(|| ExecutionId(random_u64()));
        let branch = begun.map_err(|refused| self.refused(refused))?;
        noted.note(branch.call, what);
        Ok((self.opened(branch.call), branch))
    }

    fn opened(self: &Arc<Self>, id: CallId) -> OpenCall {
        OpenCall {
            scope: self.clone(),
            id,
            is_settled: false,
        }
    }

    fn refused(&self, refused: CallRefused) -> BranchError {
        let failure = match refused {
            CallRefused::NoCoordinator => BranchFailure::NotAttached(self.participant.session().last_seen()),
            refused => BranchFailure::Closed {
                gtid: self.gtid,
                text: refused.to_string(),
            },
        };
        BranchError { call: None, failure }
    }

    pub(crate) fn discard(&self, call: CallId) -> Result<(), UnknownCall> {
        let mut noted = self.noted();
        match noted.part.ledger.discard(call) {
            Ok(()) | Err(Ignored::Discarded) => {}
            Err(_) => return Err(UnknownCall(call)),
        }
        if let Some(note) = noted.notes.get_mut(&call) {
            note.is_retryable = None;
        }
        Ok(())
    }

    /// See [`Part::failure_below`].
    pub(crate) fn failure_below(&self) -> Option<BranchFailure> {
        let noted = self.noted();
        let FailedCall { call, cause } = noted.part.failure_below()?;
        let (method, is_retryable) = noted.describe(call);
        Some(BranchFailure::RollbackOnly {
            call,
            method,
            text: cause.text,
            is_retryable,
        })
    }

    // ---- at a server ----

    /// The method is transactional: its reply carries votes, even if there are none.
    pub(crate) fn join(&self) {
        self.noted().is_joined = true;
    }

    /// The votes for the reply; `None` if no transactional method ran. From now on this scope refuses new calls.
    pub(crate) fn hand_up(&self) -> Option<Reply> {
        let mut noted = self.noted();
        let reply = noted.part.hand_up();
        reply.filter(|_| noted.is_joined)
    }

    // ---- at the initiator ----

    /// See [`Ledger::require`](synod_participant_core::transaction::Ledger::require).
    pub(crate) fn require(&self, guards: impl Iterator<Item = Guard>) -> bool {
        self.noted().part.ledger.require(guards)
    }

    /// The commit request; see [`Ledger::hand_over`](synod_participant_core::transaction::Ledger::hand_over).
    pub(crate) fn hand_over(&self) -> Result<Commit, CommitError> {
        let mut noted = self.noted();
        let refused = match noted.part.ledger.hand_over() {
            Ok(commit) => return Ok(commit),
            Err(refused) => refused,
        };
        let (call, text) = match refused {
            CommitRefused::Unanswered { call } => (call, "the call was left unanswered".to_owned()),
            CommitRefused::RollbackOnly(failed) => (failed.call, failed.cause.text),
            refused => return Err(CommitError::Invalid(refused.to_string())),
        };
        let (method, is_retryable) = noted.describe(call);
        Err(CommitError::RollbackOnly {
            gtid: self.gtid,
            call,
            method,
            text,
            is_retryable,
        })
    }

    /// The commit request was not sent, or was refused: aborts in the background.
    pub(crate) fn on_undone(&self) {
        let abort = self.noted().part.ledger.on_undone();
        self.abort_in_background(abort);
    }

    /// `None` where no call was made: nobody else knows of the transaction.
    pub(crate) fn propose_abort(&self, reason: &str) -> Option<Decide> {
        let ledger = &mut self.noted().part.ledger;
        let cause = AbortCause::new(AbortKind::Requested, reason);
        (!ledger.is_empty()).then(|| ledger.propose_abort(cause))
    }

    pub(crate) fn on_decision(&self, decision: &Decision) {
        let told = self.noted().part.ledger.on_decision(decision.clone());
        if told.is_err() {
            tracing::error!(gtid = %self.gtid, ?decision, "a second outcome was told; the first one stands");
        }
    }

    /// The transaction was dropped: aborts in the background unless the commit was requested.
    pub(crate) fn let_go(&self) {
        let abort = self.noted().part.ledger.on_drop();
        self.abort_in_background(abort);
    }

    fn abort_in_background(&self, abort: Option<Decide>) {
        if let Some(abort) = abort {
            self.participant.session().decide_in_background(&abort);
        }
    }
}

/// A call without a reply yet, or a branch without a vote. If this value is dropped before either, the call has failed.
#[derive(Debug)]
pub(crate) struct OpenCall {
    scope: Arc<Scope>,
    id: CallId,
    is_settled: bool,
}

impl OpenCall {
    pub(crate) fn id(&self) -> CallId {
        self.id
    }

    /// What the request says of the transaction.
    pub(crate) fn context(&self) -> CallContext {
        self.scope.noted().part.ledger.context(self.id)
    }

    /// A reply has arrived whole.
    pub(crate) fn answer(mut self, reply: Reply) {
        let is_retryable = (!reply.failed.is_empty()).then_some(false);
        self.settle(is_retryable, |part, id| part.ledger.on_reply(id, reply));
    }

    /// A branch of this process has voted, either way.
    pub(crate) fn answer_vote(mut self, voted: Voted, failure: Option<&BranchFailure>) {
        let is_retryable = failure.map(BranchFailure::is_retryable);
        self.settle(is_retryable, |part, _| part.on_vote(voted));
    }

    /// The work was done in a branch that stays open.
    pub(crate) fn answer_open(mut self, branch: BranchId, calls: OpenCalls) {
        self.settle(None, |part, _| part.on_left_open(branch, calls));
    }

    /// The caller sees this call fail. Votes that came with the status are kept: they name the branch that voted to
    /// abort, and the branches to tell.
    pub(crate) fn fail(mut self, status: &Status, votes: Option<Reply>) {
        let text = reason_of(status);
        self.settle(Some(is_retryable_status(status)), |part, id| match votes {
            Some(reply) => part.ledger.on_failed_reply(id, reply, text),
            None => part.ledger.on_failure(id, text),
        });
    }

    /// `is_retryable` is set where the call has failed.
    fn settle(
        &mut self,
        is_retryable: Option<bool>,
        settle: impl FnOnce(&mut Part, CallId) -> Result<(), Ignored>,
    ) {
        self.is_settled = true;
        let mut noted = self.scope.noted();
        if let Some(is_retryable) = is_retryable {
            noted.note_failure(self.id, is_retryable);
        }
        if let Err(ignored) = settle(&mut noted.part, self.id) {
            tracing::debug!(gtid = %self.scope.gtid, call = %self.id, %ignored, "an answer changes nothing");
        }
    }
}

impl Drop for OpenCall {
    fn drop(&mut self) {
        if !self.is_settled {
            // The own branch of an arrived call is not in the ledger: the reply reports it as failed.
            let text = "the call was dropped before its reply";
            self.settle(Some(false), |part, id| part.ledger.on_failure(id, text));
        }
    }
}
