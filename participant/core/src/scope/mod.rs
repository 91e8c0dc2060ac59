//! One process's scope within a global transaction (the work and prepare phases): its outgoing calls, its
//! local branches and, unless it is the initiator, the incoming call.
//!
//! A scope has at most one branch per database. The application works on it through a guard, and may take the
//! guard several times:
//!
//! ```text
//!   begin --> InUse --end--> Idle --close--> prepared --on_vote--> voted
//!               |  <--begin--  |
//!               `--roll_back---+--> RolledBack (a vote to abort)
//! ```
//! The scope's [steps](crate::step) on a database have a second branch, which the application never holds:
//!
//! ```text
//!   begin_step --> Reserved --end_step--> Idle --close--> prepared --on_vote--> voted
//!                     `--close--> discarded
//! ```
//! Invariant: a branch is a pending call in the vote set from `begin` or `begin_step` until it votes, and so is a try
//! until it ends. A branch or try that is lost on any path therefore prevents the commit.

mod findings;
mod locks;
mod route;
mod savepoint;

pub use locks::LockRejection;
pub use savepoint::SavepointWork;

use crate::access::{Access, AccessKind, AccessSet};
use crate::branch::{LocalVote, PendingPrepare, may_prepare};
use crate::call_context::CallContext;
use crate::step::StepId;
use crate::transaction::{
    AbortSubmission, CallRejection, CallVotes, SharedBranchCalls, VoteIgnoreReason, VoteSet,
};
use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec;
use alloc::vec::Vec;
use core::time::Duration;
use findings::Observations;
use route::RouteDeclaration;
use synod_proto::ids::{BranchId, CallId, ClusterId, ExecutionId, Gtid, InstanceId, ResourceId, UnixMillis};
use synod_proto::limits::MAX_BRANCHES;
use synod_proto::session::{AbortCause, AbortKind};

/// Cause of the abort vote of a branch whose guard outlived the work.
pub const STILL_IN_USE: &str =
    "the local transaction was still in use when the work finished; call `end` on it";

#[derive(Clone, Debug)]
pub struct TransactionScope {
    /// The calls made by this process, including branches on its own databases.
    pub votes: VoteSet,
    /// The incoming call; `None` at the initiator.
    incoming: Option<CallExecution>,
    route: RouteDeclaration,
    branches: BTreeMap<(ResourceId, BranchContent), LocalBranch>,
    /// The ids of branches that another process may have begun without saying so yet. See [`offer`](Self::offer).
    offered: BTreeMap<ResourceId, BranchId>,
    /// The call that stood for each.
    successful_tries: BTreeMap<StepId, CallId>,
    /// For each branch above `READ COMMITTED`, the earliest time at which it may have taken its snapshot.
    snapshots: BTreeMap<CallId, Duration>,
    observations: Observations,
    /// Whether the work has finished, so that no call or branch can be added.
    is_closed: bool,
}

/// One execution of an incoming call.
#[derive(Clone, Debug)]
struct CallExecution {
    call: CallId,
    execution: ExecutionId,
    /// Whether a branch has taken this call's id.
    has_branch: bool,
    /// The handler's error.
    failure: Option<String>,
}

/// Which work a branch contains, and when it is prepared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BranchMode {
    /// The work of one scope, prepared when the scope closes.
    Dedicated,
    /// The work of several calls to this process, prepared at the coordinator's request. See
    /// [`shared_branch`](crate::shared_branch).
    Shared(InstanceId),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum BranchContent {
    /// The application's statements.
    Work,
    /// The confirmations of steps.
    Steps,
    /// See [`TransactionScope::begin_internal`].
    Internal,
}

#[derive(Clone, Copy, Debug)]
struct LocalBranch {
    /// For a shared branch, the id of the most recent call on it.
    id: BranchId,
    mode: BranchMode,
    state: LocalBranchState,
    /// Number of steps that have begun in it.
    step_count: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LocalBranchState {
    /// The application holds the guard, or is waiting for it.
    InUse,
    /// A step branch in which no try has succeeded yet.
    Reserved,
    Idle,
    RolledBack,
}

/// How the driver obtains the local transaction for a guard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BranchStart {
    /// Begin a local transaction for this branch.
    New(BranchId),
    /// Continue the idle local transaction of this branch.
    Continue(BranchId),
    /// Run a call with this id in the transaction's shared branch.
    Shared(BranchId),
}

/// A step whose try is in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StepStart {
    pub id: StepId,
    /// Stands for the try in the vote set.
    pub call: CallId,
}

impl TransactionScope {
    /// Creates the initiator's scope. For the seed, see [`VoteSet::new`].
    #[must_use]
    pub fn for_initiator(cluster_id: Option<ClusterId>, gtid: Gtid, deadline: UnixMillis, seed: u64) -> Self {
        Self {
            votes: VoteSet::new(cluster_id, gtid, deadline, seed),
            incoming: None,
            route: RouteDeclaration::default(),
            branches: BTreeMap::new(),
            offered: BTreeMap::new(),
            successful_tries: BTreeMap::new(),
            snapshots: BTreeMap::new(),
            observations: Observations::default(),
            is_closed: false,
        }
    }

    /// Creates the scope for a new execution of an incoming call. `execution` must be freshly random.
    #[must_use]
    pub fn incoming(context: &CallContext, execution: ExecutionId, seed: u64) -> Self {
        let mut scope = Self {
            incoming: Some(CallExecution {
                call: context.call,
                execution,
                has_branch: false,
                failure: None,
            }),
            ..Self::for_initiator(Some(context.cluster_id), context.gtid, context.deadline, seed)
        };
        let upstream = &context.upstream;
        scope.votes.accesses = AccessSet::inheriting(upstream.accesses.clone());
        scope.votes.is_read_only = upstream.is_read_only;
        scope
    }

    /// Returns whether the work has finished.
    #[must_use]
    pub const fn is_closed(&self) -> bool {
        self.is_closed
    }

    /// Returns whether the application holds a guard.
    #[must_use]
    pub fn is_in_use(&self) -> bool {
        !self
            .select(|branch| branch.state == LocalBranchState::InUse)
            .is_empty()
    }

    /// Returns whether the application has returned the guard of this dedicated branch, which then runs no statement.
    #[must_use]
    pub fn is_idle(&self, id: BranchId) -> bool {
        let mut branches = self.branches.values();
        branches.any(|branch| branch.id == id && branch.state == LocalBranchState::Idle)
    }

    /// Returns whether the work is waiting for an outgoing call or a try.
    #[must_use]
    pub fn is_calling(&self) -> bool {
        !self.is_closed && self.votes.pending().any(|call| !self.has_branch(call))
    }

    /// Returns whether the branch with this call id is part of the scope.
    #[must_use]
    pub fn has_branch(&self, call: CallId) -> bool {
        self.branches.values().any(|branch| branch.id.call == call)
    }

    // ---- work ----

    /// Registers an outgoing call to another service.
    ///
    /// # Errors
    ///
    /// See [`CallRejection`].
    pub fn call(&mut self) -> Result<CallId, CallRejection> {
        match self.is_closed {
            true => Err(CallRejection::Closed),
            false => self.votes.call(),
        }
    }

    /// Chooses the id that the next dedicated branch on a database will have. That is not part of the transaction until
    /// [`begin`](Self::begin), so if it is prepared without that, no commit record lists it (T5). Both ids must be
    /// freshly random. Returns `None` if `begin` might reject the branch.
    pub fn offer(&mut self, resource: ResourceId, call: CallId, execution: ExecutionId) -> Option<BranchId> {
        let is_full = self.votes.accesses.preceding().len() + self.offered.len() >= MAX_BRANCHES;
        if !self.votes.has_coordinator() || is_full || self.would_reject(resource) {
            return None;
        }
        let (call, execution) = self.take_incoming_id().unwrap_or((call, execution));
        let id = self.votes.gtid().branch(call, execution);
        self.offered.insert(resource, id);
        Some(id)
    }

    /// Hands out the guard for a database, which must be returned with [`end`](Self::end),
    /// [`end_shared`](Self::end_shared) or [`roll_back`](Self::roll_back). If the scope already has a branch
    /// there, that branch is continued. `fresh` must return a freshly random id.
    ///
    /// # Errors
    ///
    /// See [`CallRejection`]. An existing branch is unaffected.
    pub fn begin(
        &mut self,
        resource: ResourceId,
        mode: BranchMode,
        fresh: impl FnOnce() -> ExecutionId,
    ) -> Result<BranchStart, CallRejection> {
        if self.is_closed {
            return Err(CallRejection::Closed);
        }
        let key = (resource, BranchContent::Work);
        let (id, mode, start) = match self.branches.get(&key).copied() {
            Some(known) if known.state == LocalBranchState::InUse => return Err(CallRejection::InUse),
            Some(known) if known.state == LocalBranchState::RolledBack => {
                return Err(CallRejection::RolledBack);
            }
            Some(known) if known.mode == BranchMode::Dedicated => match mode {
                BranchMode::Dedicated => (known.id, mode, BranchStart::Continue(known.id)),
                BranchMode::Shared(_) => return Err(CallRejection::NotShared),
            },
            known => {
                let mode = known.map_or(mode, |shared| shared.mode);
                let id = self.next_work_branch(resource, mode, fresh)?;
                match mode {
                    BranchMode::Dedicated => (id, mode, BranchStart::New(id)),
                    BranchMode::Shared(_) => (id, mode, BranchStart::Shared(id)),
                }
            }
        };
        self.branches
            .insert(key, LocalBranch::new(id, mode, LocalBranchState::InUse));
        Ok(start)
    }

    /// Takes back the guard of a dedicated branch after successful work. Returns `false` if the branch has
    /// voted to abort in the meantime; the driver must then drop the local transaction.
    #[must_use]
    pub fn end(&mut self, id: BranchId) -> bool {
        let mut branches = self.branches.values_mut();
        let found = branches.find(|branch| branch.id == id && branch.state == LocalBranchState::InUse);
        found
            .map(|branch| branch.state = LocalBranchState::Idle)
            .is_some()
    }

    /// Like [`end`](Self::end), for a call in a shared branch.
    #[must_use]
    pub fn end_shared(&mut self, id: BranchId, calls: SharedBranchCalls) -> bool {
        let reply = CallVotes {
            execution: id.execution,
            shared: vec![calls],
            ..CallVotes::default()
        };
        self.end(id) && self.votes.on_reply(id.call, reply).is_ok()
    }

    /// Begins a branch that the application never holds, to be followed by [`end`](Self::end) or [`roll_back`](Self::roll_back).
    ///
    /// At the initiator, it has the deduplication row of the message that the transaction applies (T39). In a callee it is
    /// empty: a commit record does not list a call without branches, so this one's commit marker is the only proof that the
    /// execution has committed.
    ///
    /// # Errors
    ///
    /// See [`CallRejection`].
    pub fn begin_internal(
        &mut self,
        resource: ResourceId,
        fresh: impl FnOnce() -> ExecutionId,
    ) -> Result<BranchId, CallRejection> {
        if self.is_closed {
            return Err(CallRejection::Closed);
        }
        let id = self.next_internal_branch(resource, fresh)?;
        let branch = LocalBranch::new(id, BranchMode::Dedicated, LocalBranchState::InUse);
        self.branches.insert((resource, BranchContent::Internal), branch);
        Ok(id)
    }

    /// Registers a step's try, which must be followed by [`end_step`](Self::end_step) or
    /// [`fail_step`](Self::fail_step). `fresh` must return a freshly random id.
    ///
    /// # Errors
    ///
    /// See [`CallRejection`].
    pub fn begin_step(
        &mut self,
        resource: ResourceId,
        fresh: impl FnOnce() -> ExecutionId,
    ) -> Result<StepStart, CallRejection> {
        if self.is_closed {
            return Err(CallRejection::Closed);
        }
        let key = (resource, BranchContent::Steps);
        let mut branch = match self.branches.get(&key) {
            Some(known) if known.state == LocalBranchState::RolledBack => {
                return Err(CallRejection::RolledBack);
            }
            Some(known) => *known,
            None => LocalBranch::new(
                self.next_internal_branch(resource, fresh)?,
                BranchMode::Dedicated,
                LocalBranchState::Reserved,
            ),
        };
        branch.step_count += 1;
        self.branches.insert(key, branch);
        let id = StepId {
            branch: branch.id,
            number: branch.step_count,
        };
        Ok(StepStart {
            id,
            call: self.votes.call()?,
        })
    }

    /// Records a successful try. Its branch now votes for it, so the driver must confirm the step when it prepares
    /// that branch.
    ///
    /// # Errors
    ///
    /// Returns [`CallRejection`] if the scope is closed or the branch has voted to abort. The step must then be
    /// cancelled.
    pub fn end_step(&mut self, step: StepStart) -> Result<(), CallRejection> {
        if self.is_closed {
            return Err(CallRejection::Closed);
        }
        let mut branches = self.branches.values_mut();
        let branch = branches.find(|branch| branch.id == step.id.branch && branch.is_unvoted());
        let branch = branch.ok_or(CallRejection::RolledBack)?;
        self.votes.discard(step.call).map_err(|_| CallRejection::Closed)?;
        branch.state = LocalBranchState::Idle;
        self.successful_tries.insert(step.id, step.call);
        Ok(())
    }

    /// Records a try that failed, or whose result is unknown. If the step is required, that prevents the commit.
    pub fn fail_step(&mut self, step: StepStart, cause: &str, is_required: bool) {
        let _has_failed_already = match is_required {
            true => self.votes.on_failure(step.call, cause),
            false => self.discard(step.call),
        };
    }

    /// Votes to abort for a branch that could not begin or whose guard was dropped. Does nothing if the
    /// branch has already voted.
    pub fn roll_back(&mut self, id: BranchId, cause: &str) {
        self.roll_back_where(|branch| branch.id == id, cause);
    }

    /// Votes to abort for all branches that have not voted, because the deadline has passed or the
    /// transaction was decided without them. The driver must drop their local transactions.
    pub fn roll_back_all(&mut self, cause: &str) {
        self.roll_back_where(|_| true, cause);
    }

    /// Excludes an outgoing call from the transaction.
    ///
    /// # Errors
    ///
    /// Returns [`VoteIgnoreReason`] and leaves the state unchanged if the call cannot be discarded.
    pub fn discard(&mut self, call: CallId) -> Result<(), VoteIgnoreReason> {
        if self.is_closed {
            return Err(VoteIgnoreReason::Closed);
        }
        if self.votes.overlap().is_some() {
            return Err(VoteIgnoreReason::Overlap);
        }
        if self.has_branch(call) {
            return Err(VoteIgnoreReason::UnknownCall);
        }
        self.votes.discard(call)
    }

    /// Excludes the dedicated branch on a database, if there is one, from the transaction. The driver must
    /// drop its local transaction. The next `begin` on that database starts a new branch.
    ///
    /// # Errors
    ///
    /// Returns [`CallRejection`] if the scope is closed, or the branch is in use or shared.
    pub fn discard_branch(&mut self, resource: ResourceId) -> Result<(), CallRejection> {
        let key = (resource, BranchContent::Work);
        match self.branches.get(&key).copied() {
            _ if self.is_closed => Err(CallRejection::Closed),
            _ if self.votes.overlap().is_some() => Err(CallRejection::Overlap),
            None => Ok(()),
            Some(branch) if branch.state == LocalBranchState::InUse => Err(CallRejection::InUse),
            Some(branch) if branch.mode != BranchMode::Dedicated => Err(CallRejection::Shared),
            Some(branch) => {
                self.branches.remove(&key);
                self.votes
                    .discard(branch.id.call)
                    .map_err(|_| CallRejection::Closed)
            }
        }
    }

    // ---- prepare ----

    /// Closes the scope after successful work: the handler has returned, or the initiator commits. Returns
    /// the branches to prepare, each of which must be followed by [`on_vote`](Self::on_vote). The driver must
    /// drop all other local transactions.
    ///
    /// Nothing is prepared if the scope cannot commit anyway: a guard is still alive, a call is incomplete
    /// or has failed, branches overlap, or the deadline has passed.
    pub fn close(&mut self, wall: UnixMillis) -> Vec<PendingPrepare> {
        if core::mem::replace(&mut self.is_closed, true) {
            return Vec::new();
        }
        self.roll_back_where(|branch| branch.state == LocalBranchState::InUse, STILL_IN_USE);
        let is_empty = |_: &_, branch: &mut LocalBranch| branch.state == LocalBranchState::Reserved;
        for (_, branch) in self.branches.extract_if(.., is_empty) {
            let _is_aborted_already = self.votes.discard(branch.id.call);
        }
        self.votes.fail_undone_writes();
        let unvoted = self.select(LocalBranch::is_unvoted);
        self.votes
            .fail_pending(|call| unvoted.iter().all(|(id, _)| id.call != call));
        if self.votes.check_for_overlap().is_some() || self.votes.failure().is_some() {
            self.roll_back_all("another part of the transaction failed");
            return Vec::new();
        }
        let deadline = self.votes.deadline();
        let prepares = unvoted
            .into_iter()
            .map(|(branch, resource)| may_prepare(branch, resource, deadline, wall));
        let prepares = prepares.collect::<Option<Vec<_>>>();
        if prepares.is_none() {
            self.roll_back_all("the deadline passed before the branch was prepared");
        }
        self.branches.clear();
        prepares.unwrap_or_default()
    }

    /// Records the result of a prepare. `instance` identifies this process in the vote's routing hint.
    ///
    /// # Errors
    ///
    /// Returns [`VoteIgnoreReason`] and leaves the state unchanged if the vote is unexpected.
    pub fn on_vote(&mut self, voted: LocalVote, instance: InstanceId) -> Result<(), VoteIgnoreReason> {
        let call = voted.branch().call;
        let reply = CallVotes::from_vote(voted, Some(instance));
        if reply.branches.is_empty() {
            self.votes.accesses.remove_internal(call);
        }
        self.votes.on_reply(call, reply)?;
        self.votes.fail_undone_writes();
        Ok(())
    }

    /// Closes an incoming call's scope after its handler failed or its caller disconnected. The driver must
    /// drop all local transactions.
    pub fn fail(&mut self, cause: &str) {
        self.is_closed = true;
        self.roll_back_all(cause);
        if let Some(incoming) = &mut self.incoming {
            incoming.failure.get_or_insert_with(|| cause.into());
        }
    }

    /// Builds the reply to the incoming call, or returns `None` at the initiator. A branch that has not voted
    /// counts as failed. A successful call without any branch votes read-only.
    pub fn take_votes(&mut self) -> Option<CallVotes> {
        let incoming = self.incoming.as_ref()?;
        self.is_closed = true;
        let mut reply = self.votes.reply(incoming.execution);
        if let Some(text) = &incoming.failure {
            // The handler's error explains more than a guard that it dropped.
            let first = reply.failure.take();
            let kind = first.as_ref().map_or(AbortKind::RollbackOnly, |first| first.kind);
            let mut cause = AbortCause::new(kind, text.as_str());
            cause.branch = first.and_then(|first| first.branch);
            reply.fail(cause);
        }
        if reply.failure.is_none() && reply.branch_count() == 0 {
            reply.read_only.push((incoming.call, incoming.execution));
        }
        Some(reply)
    }

    // ---- decision ----

    /// Closes the initiator's scope without a commit, and returns the abort to propose, if any. `cause` is
    /// `None` if the transaction was dropped. The driver must drop all local transactions.
    pub fn abort(&mut self, cause: Option<AbortCause>) -> Option<AbortSubmission> {
        self.is_closed = true;
        self.branches.clear();
        match cause {
            Some(cause) => (!self.votes.is_empty()).then(|| self.votes.propose_abort(cause)),
            None => self.votes.on_drop(),
        }
    }

    // ---- helpers ----

    /// Registers a new branch. The first one of an incoming call takes that call's id, so that two executions
    /// of the call can never both commit. Every other branch counts as a separate call.
    fn next_branch(&mut self, fresh: impl FnOnce() -> ExecutionId) -> Result<BranchId, CallRejection> {
        let gtid = self.votes.gtid();
        let (call, execution) = match self.take_incoming_id() {
            Some((call, execution)) => {
                self.votes.register(call);
                (call, execution)
            }
            None => (self.votes.call()?, fresh()),
        };
        Ok(BranchId {
            gtid,
            call,
            execution,
        })
    }

    /// Checks and registers a branch for the application's work, or a call in a shared one.
    fn next_work_branch(
        &mut self,
        resource: ResourceId,
        mode: BranchMode,
        fresh: impl FnOnce() -> ExecutionId,
    ) -> Result<BranchId, CallRejection> {
        let access = self.work_access(resource, mode);
        if let Some(access) = &access {
            self.admit(access)?;
        }
        let id = match self.offered.remove(&resource) {
            Some(offered) => {
                self.votes.register(offered.call);
                offered
            }
            None => self.next_branch(fresh)?,
        };
        self.votes.accesses.add(id.call, access);
        Ok(id)
    }

    /// Checks and registers a branch for Synod's own rows.
    fn next_internal_branch(
        &mut self,
        resource: ResourceId,
        fresh: impl FnOnce() -> ExecutionId,
    ) -> Result<BranchId, CallRejection> {
        let access = Access {
            resource,
            kind: AccessKind::Internal,
            route: String::new(),
            key: None,
        };
        self.admit(&access)?;
        let id = self.next_branch(fresh)?;
        self.votes.accesses.add(id.call, [access]);
        Ok(id)
    }

    fn take_incoming_id(&mut self) -> Option<(CallId, ExecutionId)> {
        let incoming = self.incoming.as_mut().filter(|incoming| !incoming.has_branch)?;
        incoming.has_branch = true;
        Some((incoming.call, incoming.execution))
    }

    fn select(&self, filter: impl Fn(&LocalBranch) -> bool) -> Vec<(BranchId, ResourceId)> {
        let selected = self.branches.iter().filter(|(_, branch)| filter(branch));
        selected
            .map(|((resource, _), branch)| (branch.id, *resource))
            .collect()
    }

    fn roll_back_where(&mut self, filter: impl Fn(&LocalBranch) -> bool, cause: &str) {
        let branches = self.branches.iter_mut();
        for (&(resource, _), branch) in branches.filter(|(_, branch)| branch.is_unvoted() && filter(branch)) {
            branch.state = LocalBranchState::RolledBack;
            let id = branch.id;
            let voted = LocalVote::to_abort(id, resource, cause.into());
            let _is_aborted_already = self.votes.on_reply(id.call, CallVotes::from_vote(voted, None));
        }
    }
}

impl LocalBranch {
    const fn new(id: BranchId, mode: BranchMode, state: LocalBranchState) -> Self {
        Self {
            id,
            mode,
            state,
            step_count: 0,
        }
    }

    /// Returns whether the branch is still a pending call. An idle shared branch votes at the coordinator's
    /// request instead.
    fn is_unvoted(&self) -> bool {
        match self.state {
            LocalBranchState::InUse | LocalBranchState::Reserved => true,
            LocalBranchState::Idle => self.mode == BranchMode::Dedicated,
            LocalBranchState::RolledBack => false,
        }
    }
}

#[cfg(test)]
mod tests;
