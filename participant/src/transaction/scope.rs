//! One process's scope in a running global transaction: the core's [`TransactionScope`], shared between tasks,
//! plus the idle local transactions and per-call details for error messages. The initiator's
//! [`Transaction`](crate::Transaction) has one scope, as does each incoming call at a server.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use synod_participant_core::call_context::CallContext;
use synod_participant_core::scope::{BranchMode, BranchStart, SavepointWork, TransactionScope};
use synod_participant_core::transaction::{CallRejection, CallVotes, VoteIgnoreReason};
use synod_proto::history::{SpanKind, Timeline};
use synod_proto::ids::{BranchId, CallId, ExecutionId, Gtid, ResourceId, UnixMillis};
use synod_proto::session::Rejection;
use synod_proto::text::redact_urls;
use tokio::task::AbortHandle;
use tokio_util::sync::CancellationToken;

use super::claims::WatchedClaim;
use super::deadlock::{Contention, WatchedBranch};
use super::hooks::Hook;
use super::outcome::OutcomeCell;
use super::pending::{PendingBranch, PendingCall};
use super::report::ReportRecorder;
use super::savepoint::OpenSavepoints;
use super::{Attached, Error};
use crate::confinement::{WorkKind, confine};
use crate::error::is_retryable;
use crate::error::text::error_message;
use crate::locks::Lock;
use crate::random::random_u64;
use crate::resource::{BranchContext, PrepareResult, ResourceError, ResourceManager, SnapshotPoint};
use crate::session::{Participant, WorkGuard, on_behalf_of};
use crate::trace::ScopeSpan;

/// Rollback reason for a branch whose transaction was decided before the branch could prepare.
pub(super) const ALREADY_DECIDED: &str = "the transaction was already decided without this branch";

/// Rollback reason for a branch whose guard was dropped.
pub(super) const NOT_ENDED: &str = "the local transaction was dropped without `end`";

pub(super) const CALL_DROPPED: &str = "the call was dropped before its response arrived";
pub(super) const TRY_DROPPED: &str = "the try was dropped before it completed";

/// A local transaction that no guard holds, with its type erased. Dropping it rolls it back.
pub(crate) trait IdleBranch: Any + Send {
    /// Offers this branch's work to the scope's other branch on the same database. If that accepts, this one is prepared
    /// only after it, and votes read-only.
    fn delegate_to(&mut self, _other: &mut dyn IdleBranch) -> bool {
        false
    }

    fn snapshot_point(&self) -> Option<SnapshotPoint> {
        None
    }

    fn span_kind(&self) -> SpanKind {
        SpanKind::Prepare
    }

    fn prepare(self: Box<Self>) -> BoxFuture<'static, Result<PrepareResult, ResourceError>>;
}

pub(crate) struct Scope {
    participant: Participant,
    gtid: Gtid,
    pub(super) deadline: UnixMillis,
    began_at: Instant,
    is_initiator: bool,
    state: Mutex<ScopeState>,
    /// Cancelled by the session when the transaction is decided without this scope's branches.
    pub(super) decided: CancellationToken,
    /// Cancelled when the scope expires.
    pub(super) expired: CancellationToken,
    /// Cancelled when the scope expires while a guard is alive or a lock is awaited. Only cancelling the work ends those.
    interrupted: CancellationToken,
    span: ScopeSpan,
    /// Set only at the initiator.
    pub(super) outcome: OutcomeCell,
}

pub(super) struct ScopeState {
    pub(super) core: TransactionScope,
    /// Details of each call and branch.
    pub(super) calls: BTreeMap<CallId, CallInfo>,
    /// By the branch's call id.
    pub(super) idle: BTreeMap<CallId, Box<dyn IdleBranch>>,
    /// The shared branches that contain work of this scope.
    shared: Vec<BranchId>,
    /// This scope's prepared and shared branches, for whose commit its hooks wait.
    pub(super) committable: BTreeMap<BranchId, ResourceId>,
    /// `None` for one whose savepoint was rolled back.
    pub(super) hooks: Vec<Option<Hook>>,
    pub(super) savepoints: OpenSavepoints,
    /// Why the handler votes to abort, whatever it responds.
    refusal: Option<String>,
    pub(super) watched: Vec<WatchedBranch>,
    pub(super) claims: Vec<WatchedClaim>,
    /// The required locks that the work has taken, which are released with the outcome.
    pub(super) kept_locks: Vec<Lock>,
    /// Whether the scope is in the session's registry of waiters.
    pub(super) is_waiter: bool,
    /// The task that expires the scope and reports its progress. It runs from the first work or label until the votes are in.
    watchdog: Option<AbortHandle>,
    pub(super) expiry: Option<Expiry>,
    /// The number of this scope's tries, and of its calls that are not known to have run none.
    pub(super) possible_step_count: usize,
    /// Whether the handler has reported a conflict or an outage with a status that its caller will not see.
    has_asked_for_retry: bool,
    /// Whether the pool of an agent's application has refused a connection.
    pub(super) was_refused: bool,
    pub(super) recorder: ReportRecorder,
}

pub(super) struct CallInfo {
    pub(super) target: Arc<str>,
    /// Whether the call failed in such a way that a new transaction may succeed.
    pub(super) is_retryable: bool,
    pub(super) contention: Option<Contention>,
    /// Set only for a call to another service.
    sent_at: Option<Instant>,
    pub(super) ended_at: Option<Instant>,
}

/// The reason that a scope's branches were rolled back before its work had finished.
#[derive(Clone, Debug)]
pub(super) enum Expiry {
    Deadline,
    Revoked(String),
    /// With the description of the cycle.
    Deadlock(String),
    SiblingLock,
}

impl std::fmt::Debug for Scope {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Scope")
            .field("gtid", &self.gtid)
            .finish_non_exhaustive()
    }
}

impl Scope {
    pub(super) fn for_initiator(
        participant: Participant,
        gtid: Gtid,
        deadline: UnixMillis,
        outcome: OutcomeCell,
        is_read_only: bool,
    ) -> Arc<Self> {
        let session = participant.session();
        let can_commit = session.outage().is_none() && !session.is_in_lost_range(gtid.began_at());
        let cluster_id = session.cluster_id().filter(|_| is_read_only || can_commit);
        let mut core = TransactionScope::for_initiator(cluster_id, gtid, deadline, random_u64());
        core.set_route_name("the initiator");
        if is_read_only {
            core.set_read_only();
        }
        Self::new(participant, core, true, outcome)
    }

    /// Creates the scope of an incoming call, with a new execution id.
    pub(crate) fn for_incoming_call(participant: Participant, context: &CallContext) -> Arc<Self> {
        let core = TransactionScope::incoming(context, ExecutionId(random_u64()), random_u64());
        Self::new(participant, core, false, OutcomeCell::default())
    }

    fn new(
        participant: Participant,
        core: TransactionScope,
        is_initiator: bool,
        outcome: OutcomeCell,
    ) -> Arc<Self> {
        Arc::new(Self {
            participant,
            gtid: core.votes.gtid(),
            deadline: core.votes.deadline(),
            began_at: Instant::now(),
            is_initiator,
            state: Mutex::new(ScopeState {
                core,
                calls: BTreeMap::new(),
                idle: BTreeMap::new(),
                shared: Vec::new(),
                committable: BTreeMap::new(),
                hooks: Vec::new(),
                savepoints: OpenSavepoints::default(),
                refusal: None,
                watched: Vec::new(),
                claims: Vec::new(),
                kept_locks: Vec::new(),
                is_waiter: false,
                watchdog: None,
                expiry: None,
                possible_step_count: 0,
                has_asked_for_retry: false,
                was_refused: false,
                recorder: ReportRecorder::new(),
            }),
            decided: CancellationToken::new(),
            expired: CancellationToken::new(),
            interrupted: CancellationToken::new(),
            outcome,
            span: ScopeSpan::default(),
        })
    }

    pub(crate) fn participant(&self) -> &Participant {
        &self.participant
    }

    pub(crate) fn gtid(&self) -> Gtid {
        self.gtid
    }

    pub(crate) fn is_initiator(&self) -> bool {
        self.is_initiator
    }

    pub(crate) fn span(&self) -> &ScopeSpan {
        &self.span
    }

    /// Returns the time left until the deadline, according to the local clock.
    pub(crate) fn remaining(&self) -> Duration {
        self.participant.time_until(self.deadline)
    }

    /// Locks the state. The guard is never held across an await. Poisoning is ignored, because a panic cannot
    /// leave the votes partially updated.
    pub(super) fn state(&self) -> MutexGuard<'_, ScopeState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    // ---- declarations ----

    pub(crate) fn set_route_name(&self, name: &str) {
        self.state().core.set_route_name(name);
    }

    pub(crate) fn route_name(&self) -> String {
        self.state().core.route_name().to_owned()
    }

    pub(crate) fn set_read_only(&self) {
        self.state().core.set_read_only();
    }

    pub(crate) fn is_read_only(&self) -> bool {
        self.state().core.is_read_only()
    }

    /// Fails if the transaction is known to have overlapping branches.
    pub(crate) fn check_overlap(&self) -> Result<(), Error> {
        self.state().overlap_error().map_or(Ok(()), Err)
    }

    /// Like [`check_overlap`](Self::check_overlap), but also compares parallel calls. The work must have ended.
    pub(crate) fn check_overlap_after_work(&self) -> Result<(), Error> {
        let mut state = self.state();
        let session = self.participant.session();
        state.core.assume_reads(|| session.resource_ids().into_iter());
        state.core.votes.check_for_overlap();
        state.overlap_error().map_or(Ok(()), Err)
    }

    // ---- work ----

    pub(crate) fn begin_call(self: &Arc<Self>, target: Arc<str>) -> Result<PendingCall, Error> {
        self.check_victim()?;
        let mut state = self.state();
        let id = state.core.call();
        let id = id.map_err(|rejected| self.branch_rejection_error(&state, rejected))?;
        state.recorder.start_call(id, &target);
        state.savepoints.on_work(SavepointWork::Call(id));
        state.record_call(id, target).sent_at = Some(Instant::now());
        state.possible_step_count += 1;
        self.start_reporting(&mut state);
        let call = PendingCall::new(self, state.core.votes.context(id));
        drop(state);
        // The callee may still reach the coordinator, and would prepare a branch that this process cannot commit.
        if let Err(error) = self.participant.check_available() {
            call.rule_out_step();
            call.fail(&error.to_string(), true, None);
            return Err(error);
        }
        Ok(call)
    }

    /// Reserves the guard for a database. Also returns the local transaction if the branch is continued.
    #[allow(clippy::type_complexity)]
    pub(super) fn begin_branch<R: ResourceManager>(
        self: &Arc<Self>,
        database: &Attached<R>,
        mode: BranchMode,
    ) -> Result<(PendingBranch, BranchStart, Option<Box<dyn IdleBranch>>), Error> {
        let (mut state, resource) = (self.state(), database.id());
        let start = state.core.begin(resource, mode, || ExecutionId(random_u64()));
        let start = start.map_err(|rejected| self.branch_rejection_error(&state, rejected))?;
        let (BranchStart::New(id) | BranchStart::Continue(id) | BranchStart::Shared(id)) = start;
        state.record_call(id.call, database.label().clone());
        if let BranchStart::New(id) = start {
            self.watch_branch(&mut state, id, database);
        }
        let kind = match start {
            BranchStart::New(_) | BranchStart::Continue(_) => SpanKind::Branch,
            BranchStart::Shared(_) => SpanKind::SharedBranch,
        };
        state.recorder.start_on_database(id.call, kind, resource);
        self.start_watchdog(&mut state);
        let pending = PendingBranch::new(self, id);
        Ok((pending, start, state.idle.remove(&id.call)))
    }

    /// Checks that a branch may begin on this database.
    pub(super) fn admit(
        &self,
        branch: BranchId,
        resource: ResourceId,
        attached_to: &Participant,
    ) -> Result<BranchContext, Error> {
        if let Some(expiry) = &self.state().expiry {
            return Err(self.expiry_error(expiry));
        }
        let session = self.participant.session();
        // One session must track a branch from its begin until its outcome.
        if !std::ptr::eq(session, attached_to.session()) {
            let text = "the database is attached to another `Participant`; use one participant for the \
                 transaction, the layer and all databases of a service";
            return Err(Error::Invalid(text.to_owned()));
        }
        if session.is_decided(self.gtid) {
            return Err(self.expiry_error(&Expiry::Revoked(ALREADY_DECIDED.to_owned())));
        }
        // A read-only branch needs no outcome, so an outage cannot leave it holding locks.
        if !self.is_read_only() {
            self.participant.check_available()?;
        }
        let cluster_id = session.attached_cluster_id(resource).ok_or_else(|| {
            if let Some(Rejection::Denied { text }) = session.rejection(resource) {
                return Error::Invalid(text);
            }
            let last_seen = session.last_seen();
            Error::Unavailable(format!("the database is not yet registered with it ({last_seen})").into())
        })?;
        Ok(BranchContext {
            branch,
            cluster_id,
            deadline: self.deadline,
        })
    }

    /// Registers a dedicated branch with the session, which then reports a decision without it.
    pub(super) fn work_started(&self, branch: BranchId, resource: ResourceId) -> WorkGuard {
        self.participant
            .session()
            .branch_started(branch, resource, self.decided.clone())
    }

    /// Registers a shared branch, which a failure of this scope then rolls back.
    pub(super) fn joined_shared<R: ResourceManager>(
        self: &Arc<Self>,
        branch: BranchId,
        database: &Attached<R>,
    ) {
        let mut state = self.state();
        state.shared.push(branch);
        state.committable.insert(branch, database.id());
        self.watch_branch(&mut state, branch, database);
    }

    pub(super) fn discard(&self, call: CallId) -> Result<(), Error> {
        let discarded = self.state().core.discard(call);
        match discarded {
            Ok(()) | Err(VoteIgnoreReason::Discarded) => {
                self.state().recorder.discard(call);
                Ok(())
            }
            Err(VoteIgnoreReason::Closed) => Err(self.rejection_error(CallRejection::Closed)),
            Err(VoteIgnoreReason::Overlap) => self.check_overlap(),
            Err(_) => Err(Error::Invalid(format!(
                "no call {call} was made in this transaction"
            ))),
        }
    }

    pub(super) fn discard_branch(&self, resource: ResourceId) -> Result<(), Error> {
        let mut state = self.state();
        let discarded = state.core.discard_branch(resource);
        discarded.map_err(|rejected| self.branch_rejection_error(&state, rejected))?;
        let ScopeState { core, idle, .. } = &mut *state;
        idle.retain(|&call, _| core.has_branch(call));
        Ok(())
    }

    /// Returns the time from the scope's begin until `time`, or zero for an earlier time.
    pub(super) fn age_at(&self, time: Instant) -> Duration {
        time.saturating_duration_since(self.began_at)
    }

    // ---- expiry ----

    pub(super) fn start_watchdog(self: &Arc<Self>, state: &mut ScopeState) {
        if state.watchdog.is_none() {
            state.watchdog = Some(tokio::spawn(self.clone().watch()).abort_handle());
        }
    }

    async fn watch(self: Arc<Self>) {
        self.expire(tokio::select! {
            biased;
            () = tokio::time::sleep(self.remaining()) => Expiry::Deadline,
            () = self.decided.cancelled() => Expiry::Revoked(ALREADY_DECIDED.to_owned()),
            never = self.report_progress() => match never {},
            never = self.monitor_waits() => match never {},
        });
    }

    /// Rolls back the branches that have not voted, so that they do not hold their locks for as long as the
    /// application holds the transaction.
    pub(super) fn expire(&self, expiry: Expiry) {
        let mut state = self.state();
        if state.core.is_closed() {
            return;
        }
        if state.core.is_in_use() || state.awaits_lock() {
            self.interrupted.cancel();
        }
        let cause = self.expiry_error(state.expiry.get_or_insert(expiry)).to_string();
        state.core.roll_back_all(&cause);
        state.idle.clear();
        state.kept_locks.clear();
        self.unwatch_all(&mut state);
        self.expired.cancel();
    }

    /// Runs the application's work, and cancels it if it uses a database's pool, or holds a guard or awaits a lock when the
    /// scope expires.
    pub(crate) async fn run<T>(self: &Arc<Self>, work: impl Future<Output = T>) -> Result<T, Error> {
        let kind = match self.is_initiator {
            true => WorkKind::Initiator,
            false => WorkKind::Callee,
        };
        tokio::select! {
            biased;
            value = on_behalf_of(self.clone(), confine(kind, work)) => {
                value.map_err(|error| Error::Invalid(error.to_string()))
            }
            () = self.interrupted.cancelled() => {
                Err(self.expiry_error(self.state().expiry.as_ref().unwrap_or(&Expiry::Deadline)))
            }
        }
    }

    // ---- after the work ----

    /// Stops the watchdog, and releases the idle local transactions and their databases.
    pub(super) fn on_closed(&self, state: &mut ScopeState) {
        if let Some(watchdog) = state.watchdog.take() {
            watchdog.abort();
        }
        state.idle.clear();
        self.unwatch_all(state);
    }

    /// Returns the contention that has caused the first failure in the scope, if any.
    pub(crate) fn contention(&self) -> Option<Contention> {
        let state = self.state();
        if state.was_refused {
            return Some(Contention::Overload);
        }
        state.calls[&state.core.votes.failure()?.call].contention.clone()
    }

    /// Returns whether the first failure in the scope was a conflict or an outage.
    pub(crate) fn has_retryable_failure(&self) -> bool {
        self.state().retryable_failure().is_some()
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

    pub(crate) fn record_step(&self) {
        self.state().possible_step_count += 1;
    }

    /// Returns whether the try of a step may have started, in this scope or under one of its calls.
    pub(crate) fn may_have_run_step(&self) -> bool {
        self.state().possible_step_count > 0
    }

    /// Makes the votes of a failed call say that a new transaction may succeed.
    pub(crate) fn ask_for_retry(&self) {
        self.state().has_asked_for_retry = true;
    }

    pub(crate) fn has_asked_for_retry(&self) -> bool {
        self.state().has_asked_for_retry
    }

    // ---- server side ----

    pub(crate) fn refuse(&self, reason: &str) -> Result<(), Error> {
        let mut state = self.state();
        if state.core.is_closed() {
            return Err(self.rejection_error(CallRejection::Closed));
        }
        state.refusal.get_or_insert_with(|| reason.to_owned());
        Ok(())
    }

    pub(crate) fn refusal(&self) -> Option<String> {
        self.state().refusal.clone()
    }

    /// Closes the scope of a call that failed, and rolls back its unprepared work.
    pub(crate) fn fail(&self, cause: &str) {
        self.span.fail(&cause);
        let shared = {
            let mut state = self.state();
            let cause = redact_urls(cause);
            state.core.fail(&cause);
            state.recorder.explain_branches(&cause);
            self.on_closed(&mut state);
            std::mem::take(&mut state.shared)
        };
        let registry = self.participant.session().shared_branches();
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

    // ---- errors ----

    /// Explains why a branch was rolled back or overlaps another, if that is the reason for the rejection.
    pub(super) fn branch_rejection_error(&self, state: &ScopeState, rejected: CallRejection) -> Error {
        match (&state.expiry, rejected) {
            (Some(expiry), CallRejection::RolledBack) => self.expiry_error(expiry),
            (None, CallRejection::RolledBack) => match state.retryable_failure() {
                Some(cause) => ResourceError::RolledBack { cause }.into(),
                None => self.rejection_error(rejected),
            },
            (_, CallRejection::Overlap) => state.overlap_error().expect("the core keeps an overlap"),
            _ => self.rejection_error(rejected),
        }
    }

    pub(super) fn rejection_error(&self, rejected: CallRejection) -> Error {
        match rejected {
            CallRejection::NoCoordinator => self.participant.check_available().err().unwrap_or_else(|| {
                let last_seen = self.participant.session().last_seen();
                Error::Unavailable(
                    format!("it was not reached before the transaction began ({last_seen})").into(),
                )
            }),
            CallRejection::Closed | CallRejection::RolledBack => Error::Closed {
                gtid: self.gtid,
                message: rejected.to_string(),
            },
            rejected => Error::Invalid(rejected.to_string()),
        }
    }

    pub(super) fn expiry_error(&self, expiry: &Expiry) -> Error {
        let gtid = self.gtid;
        match expiry.clone() {
            Expiry::Deadline => Error::DeadlineExceeded { gtid },
            Expiry::Revoked(message) => Error::Closed { gtid, message },
            Expiry::Deadlock(cycle) => Error::Deadlock(cycle),
            Expiry::SiblingLock => Error::SiblingLock,
        }
    }
}

impl ScopeState {
    fn overlap_error(&self) -> Option<Error> {
        Some(Error::Overlap(self.core.votes.overlap()?.to_owned()))
    }

    /// Returns the message of the first failure, if that was a conflict or an outage.
    fn retryable_failure(&self) -> Option<String> {
        let failed = self
            .core
            .votes
            .failure()
            .filter(|_| self.core.votes.overlap().is_none())?;
        self.calls[&failed.call].is_retryable.then_some(failed.cause.text)
    }

    pub(super) fn record_call(&mut self, call: CallId, target: Arc<str>) -> &mut CallInfo {
        let info = CallInfo {
            target,
            is_retryable: false,
            contention: None,
            sent_at: None,
            ended_at: None,
        };
        self.calls.entry(call).insert_entry(info).into_mut()
    }

    pub(super) fn record_failure(&mut self, call: CallId, is_retryable: bool) -> &mut CallInfo {
        let info = self
            .calls
            .get_mut(&call)
            .expect("every call is recorded when it begins");
        info.is_retryable = is_retryable;
        info
    }

    /// Returns the cause for a branch's abort vote, and adds the database's name to a database error.
    pub(super) fn record_branch_failure(&mut self, call: CallId, error: &mut Error) -> String {
        let cause = redact_urls(&error_message(error));
        self.recorder.finish(call, Some(&cause));
        let info = self.record_failure(call, is_retryable(error));
        let branch = &info.target;
        if let Error::Resource { target, source } = error {
            info.contention = matches!(source, ResourceError::Overloaded).then_some(Contention::Overload);
            *target = Some(branch.to_string());
        }
        format!("{cause} ({branch})")
    }
}
