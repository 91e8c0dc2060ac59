//! Vote tracking for one global transaction, at its initiator or at a nested caller.
//!
//! A vote set records the calls that were made and their votes, and from these derives whether the
//! transaction may commit and which branches the commit includes. Invariants: a commit includes one execution
//! per call; no commit is possible while a call is pending or has failed; a commit lists each branch once, in
//! order; and its branches cannot change after it is submitted.
//!
//! A service that makes nested calls keeps its own vote set and returns it in its reply ([`VoteSet::reply`]).
//! The caller merges that reply into its own set ([`VoteSet::on_reply`]). Only the initiator submits a commit
//! to the coordinator.
//!
//! ```text
//!   Open --submit_commit--> CommitSubmitted --on_decision--> Recorded
//!     |  <--retract_commit--    (nothing was sent, or every send was rejected)
//!     `--propose_abort / on_drop--> AbortProposed --on_decision--> Recorded
//! ```

mod types;

pub use types::{
    AbortSubmission, CallRejection, CallVotes, CommitRejection, CommitSubmission, FailedCall, MAX_CALLS,
    SharedBranchCalls, TransactionState, VoteIgnoreReason,
};

use crate::access::AccessSet;
use crate::branch::LocalVote;
use crate::call_context::{CallContext, UpstreamState};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use synod_proto::command::{BranchRef, Decide, Proposal, RequiredLock};
use synod_proto::history::EncodedReport;
use synod_proto::ids::{BranchId, CallId, ClusterId, ExecutionId, Gtid, InstanceId, UnixMillis};
use synod_proto::limits::{MAX_BRANCHES, MAX_REQUIRED_LOCKS};
use synod_proto::random::Random;
use synod_proto::routing::{RoutedBranch, RoutingHints};
use synod_proto::session::{AbortCause, AbortKind, BranchVote, Decision, SharedBranch, Vote};
use synod_proto::text::truncate_text;

const IN_UNDONE_SAVEPOINT: &str = "it is part of a savepoint that was rolled back, which cannot undo it; let the error abort \
     the transaction, discard the call, or move it out of the savepoint; \
     see https://synod.example/blob/main/coordinator/docs/develop/calls.md#savepoints";

#[derive(Clone, Debug, Hash)]
enum CallState {
    Pending,
    Replied(CallVotes),
    Failed(AbortCause),
    /// Retains the branches known to be prepared, so that an abort can be delivered to them immediately.
    Discarded(Vec<RoutedBranch>),
}

#[derive(Clone, Debug, Hash)]
pub struct VoteSet {
    /// `None` if the transaction began before its coordinator was known, in which case no calls are allowed.
    cluster_id: Option<ClusterId>,
    gtid: Gtid,
    deadline: UnixMillis,
    random: Random,
    calls: BTreeMap<CallId, CallState>,
    /// The calls that failed, in order. Later failures are often consequences of the first.
    failed: Vec<CallId>,
    /// The calls whose savepoints were rolled back.
    undone: BTreeSet<CallId>,
    /// Set if a call could not be registered. It has no id by which it could be discarded.
    pub(crate) rejected: Option<CallRejection>,
    pub(crate) accesses: AccessSet,
    /// Whether neither this scope nor its callees may write.
    pub(crate) is_read_only: bool,
    /// Locks that must be held for the commit to succeed.
    required_locks: BTreeSet<RequiredLock>,
    /// Whether the leader's history has been told that the transaction is running.
    is_reported: bool,
    state: TransactionState,
}

impl VoteSet {
    /// Creates an empty vote set for a new or incoming transaction. The seed must be freshly random, because
    /// call ids are derived from it and must be unique across all callers in the transaction.
    #[must_use]
    pub fn new(cluster_id: Option<ClusterId>, gtid: Gtid, deadline: UnixMillis, seed: u64) -> Self {
        Self {
            cluster_id,
            gtid,
            deadline,
            random: Random::new(seed),
            calls: BTreeMap::new(),
            failed: Vec::new(),
            undone: BTreeSet::new(),
            rejected: None,
            accesses: AccessSet::default(),
            is_read_only: false,
            required_locks: BTreeSet::new(),
            is_reported: false,
            state: TransactionState::Open,
        }
    }

    #[must_use]
    pub const fn gtid(&self) -> Gtid {
        self.gtid
    }

    #[must_use]
    pub const fn deadline(&self) -> UnixMillis {
        self.deadline
    }

    #[must_use]
    pub const fn state(&self) -> &TransactionState {
        &self.state
    }

    // ---- work: calls and votes ----

    /// Registers a call, which must complete or be discarded before the commit. A local branch also counts as
    /// a call.
    ///
    /// # Errors
    ///
    /// Returns [`CallRejection`] without registering the call. An open transaction can then no longer commit.
    pub fn call(&mut self) -> Result<CallId, CallRejection> {
        if self.state != TransactionState::Open {
            return Err(CallRejection::Closed);
        }
        if self.overlap().is_some() {
            return Err(CallRejection::Overlap);
        }
        if self.cluster_id.is_none() {
            return Err(*self.rejected.insert(CallRejection::NoCoordinator));
        }
        if self.calls.len() >= MAX_CALLS {
            return Err(*self.rejected.insert(CallRejection::TooManyCalls));
        }
        let call = loop {
            let call = CallId(self.random.next_u64());
            if !self.calls.contains_key(&call) {
                break call;
            }
        };
        self.register(call);
        Ok(call)
    }

    /// Registers a pending call whose id is given.
    pub(crate) fn register(&mut self, call: CallId) {
        self.calls.insert(call, CallState::Pending);
        self.accesses.on_begun(call);
    }

    /// Returns the transaction context to send with a call.
    #[must_use]
    pub fn context(&self, call: CallId) -> CallContext {
        CallContext {
            cluster_id: self.coordinator(),
            gtid: self.gtid,
            call,
            deadline: self.deadline,
            upstream: UpstreamState {
                accesses: self.accesses.preceding(),
                is_read_only: self.is_read_only,
            },
        }
    }

    /// Describes the overlapping branches that this scope or one of its calls has found (T26). They prevent the commit.
    #[must_use]
    pub fn overlap(&self) -> Option<&str> {
        self.accesses.overlap()
    }

    /// Like [`overlap`](Self::overlap), but first compares parallel calls. Call this only once the work has ended.
    pub fn check_for_overlap(&mut self) -> Option<&str> {
        self.accesses.compare_calls();
        self.overlap()
    }

    /// Notes a report of progress, after which even a transaction without calls proposes an outcome. Returns `false` if it
    /// has no coordinator to report to.
    pub fn mark_reported(&mut self) -> bool {
        self.is_reported = self.cluster_id.is_some();
        self.is_reported
    }

    /// Returns `false` if the transaction began without a coordinator.
    pub(crate) fn has_coordinator(&self) -> bool {
        self.cluster_id.is_some()
    }

    /// Returns whether nothing can have been prepared or was reported, so that no other process needs an outcome.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        !self.may_have_written() && !self.is_reported
    }

    /// Returns whether the work attempted no call or branch that may write, and required no lock. There is then nothing to
    /// decide, and the transaction succeeds without waiting for a log entry.
    #[must_use]
    pub fn is_trivial(&self) -> bool {
        !self.may_have_written() && self.rejected.is_none() && self.required_locks.is_empty()
    }

    /// Records a call's reply. Only the votes in it matter here, not whether the call itself succeeded. The
    /// first result of a call is final.
    ///
    /// # Errors
    ///
    /// Returns [`VoteIgnoreReason`] and leaves the state unchanged if the reply is not accepted.
    pub fn on_reply(&mut self, call: CallId, reply: CallVotes) -> Result<(), VoteIgnoreReason> {
        self.record_result(call, CallState::Replied(reply))
    }

    /// Records a call that ended without a usable reply: a transport error, a timeout, a dropped future or a
    /// reply without votes. Its branch may have prepared, but no commit will include it. The transaction
    /// cannot commit unless the call is discarded.
    ///
    /// # Errors
    ///
    /// Returns [`VoteIgnoreReason`] and leaves the state unchanged if the failure is not accepted.
    pub fn on_failure(&mut self, call: CallId, text: impl Into<String>) -> Result<(), VoteIgnoreReason> {
        self.record_result(
            call,
            CallState::Failed(AbortCause::new(AbortKind::RollbackOnly, text)),
        )
    }

    /// Records a failed call whose reply carries votes. The call counts as failed whatever it voted. The
    /// votes are kept because they show which branch voted to abort and which ones an abort must reach.
    /// `text` is the error as the caller received it.
    ///
    /// # Errors
    ///
    /// Returns [`VoteIgnoreReason`] and leaves the state unchanged if the reply is not accepted.
    pub fn on_failed_reply(
        &mut self,
        call: CallId,
        mut reply: CallVotes,
        text: impl Into<String>,
    ) -> Result<(), VoteIgnoreReason> {
        let voted = reply.failure.take();
        let mut cause = voted.unwrap_or_else(|| AbortCause::new(AbortKind::RollbackOnly, ""));
        cause.text = truncate_text(text.into());
        reply.fail(cause);
        self.on_reply(call, reply)
    }

    /// Records the selected pending calls as failed, because the work finished without waiting for them.
    pub(crate) fn fail_pending(&mut self, filter: impl Fn(CallId) -> bool) {
        for call in self.pending().filter(|call| filter(*call)).collect::<Vec<_>>() {
            let _is_closed = self.record_result(call, CallState::Failed(incomplete_call()));
        }
    }

    /// Removes a call from the transaction: the commit excludes its branches, including those of its nested
    /// calls, and its failure no longer prevents the commit.
    ///
    /// # Errors
    ///
    /// Returns [`VoteIgnoreReason`] and leaves the state unchanged if the call cannot be discarded.
    pub fn discard(&mut self, call: CallId) -> Result<(), VoteIgnoreReason> {
        if self.state != TransactionState::Open {
            return Err(VoteIgnoreReason::Closed);
        }
        let entry = self.calls.get_mut(&call).ok_or(VoteIgnoreReason::UnknownCall)?;
        let prepared = match entry {
            CallState::Replied(reply) => prepared_of(reply).collect(),
            CallState::Pending | CallState::Failed(_) => Vec::new(),
            CallState::Discarded(_) => return Err(VoteIgnoreReason::Discarded),
        };
        *entry = CallState::Discarded(prepared);
        self.accesses.discard(call);
        Ok(())
    }

    /// Notes that a call's savepoint was rolled back (T29). It can still be discarded.
    pub(crate) fn mark_undone(&mut self, call: CallId) {
        self.undone.insert(call);
    }

    /// Fails the calls that have voted to commit although their savepoints were rolled back. The work must have ended.
    pub(crate) fn fail_undone_writes(&mut self) {
        for call in &self.undone {
            if let Some(CallState::Replied(reply)) = self.calls.get_mut(call)
                && !(reply.branches.is_empty() && reply.shared.is_empty())
            {
                reply.fail(in_undone_savepoint());
                self.failed.push(*call);
            }
        }
    }

    /// Fails a successful try whose savepoint was rolled back (T29).
    pub(crate) fn fail_undone_try(&mut self, call: CallId) {
        if self.state == TransactionState::Open {
            self.calls.insert(call, CallState::Failed(in_undone_savepoint()));
            self.failed.push(call);
        }
    }

    /// Returns the earliest call that failed or voted to abort and was not discarded.
    #[must_use]
    pub fn failure(&self) -> Option<FailedCall> {
        self.failed.iter().find_map(|&call| {
            let cause = self.calls.get(&call)?.failure()?.clone();
            Some(FailedCall { call, cause })
        })
    }

    /// Builds the reply of the execution that made these calls. A pending call is reported as a failure,
    /// because the upstream caller cannot wait for it.
    #[must_use]
    pub fn reply(&self, execution: ExecutionId) -> CallVotes {
        let mut reply = CallVotes {
            execution,
            accesses: self.accesses.own(),
            overlap: self.overlap().map(String::from),
            ..CallVotes::default()
        };
        for entry in self.calls.values() {
            match entry {
                CallState::Pending | CallState::Failed(_) => {}
                CallState::Discarded(prepared) => reply.excluded.extend(prepared.iter().cloned()),
                CallState::Replied(nested) => {
                    reply.branches.extend(nested.branches.iter().cloned());
                    reply.read_only.extend(&nested.read_only);
                    nested
                        .shared
                        .iter()
                        .for_each(|calls| add_calls(&mut reply.shared, calls));
                    reply.excluded.extend(nested.excluded.iter().cloned());
                }
            }
        }
        // A commit does not depend on read-only votes, so many lookups need not all fit in the header.
        let room = MAX_BRANCHES.saturating_sub(reply.branches.len() + reply.shared.len());
        reply.read_only.truncate(room);
        let count = reply.branch_count().max(reply.accesses.len());
        reply.accesses.truncate(MAX_BRANCHES);
        let rejection = match count > MAX_BRANCHES {
            true => Some(CommitRejection::TooManyBranches { count }),
            false => self.rejected.map(CommitRejection::Incomplete),
        };
        let failure = self
            .abort_cause()
            .or_else(|| self.pending().next().map(|_| incomplete_call()))
            .or_else(|| Some(AbortCause::new(AbortKind::RollbackOnly, rejection?.to_string())));
        if let Some(cause) = failure {
            reply.fail(cause);
        }
        reply
    }

    // ---- decision ----

    /// Adds locks that must be held at commit. Returns `false` if the transaction is no longer open or would
    /// exceed the limit on required locks.
    pub fn require(&mut self, required_locks: impl Iterator<Item = RequiredLock>) -> bool {
        let mut all = self.required_locks.clone();
        all.extend(required_locks);
        let may = self.state == TransactionState::Open && all.len() <= MAX_REQUIRED_LOCKS;
        if may {
            self.required_locks = all;
        }
        may
    }

    /// Builds the commit request and marks it as submitted. From then on, only the log determines the
    /// outcome.
    ///
    /// # Errors
    ///
    /// Returns [`CommitRejection`] and leaves the state unchanged.
    pub fn submit_commit(&mut self) -> Result<CommitSubmission, CommitRejection> {
        let commit = self.commit()?;
        self.state = TransactionState::CommitSubmitted;
        Ok(commit)
    }

    /// Reopens the transaction after a commit request that was never sent, or whose every send was rejected.
    /// Must not be called in any other case.
    pub fn retract_commit(&mut self) {
        if self.state == TransactionState::CommitSubmitted {
            self.state = TransactionState::Open;
        }
    }

    /// Builds an abort proposal that lists every branch known to be prepared, so that they are notified
    /// immediately. If a commit was already submitted, the state is unchanged and log order determines the
    /// outcome.
    pub fn propose_abort(&mut self, cause: AbortCause) -> AbortSubmission {
        if self.state == TransactionState::Open {
            self.state = TransactionState::AbortProposed;
        }
        let (branches, hints) = RoutingHints::split(self.known_prepared());
        let decide = self.decide(Proposal::Abort { cause, branches });
        AbortSubmission {
            decide,
            hints,
            report: EncodedReport::NONE,
        }
    }

    /// Handles the application dropping the transaction. Returns an abort proposal if it is open and made any
    /// call.
    pub fn on_drop(&mut self) -> Option<AbortSubmission> {
        if self.state != TransactionState::Open || self.is_empty() {
            return None;
        }
        let cause = self
            .abort_cause()
            .unwrap_or_else(|| AbortCause::new(AbortKind::Dropped, "dropped without commit"));
        Some(self.propose_abort(cause))
    }

    /// Records the coordinator's decision. The first one is final.
    ///
    /// # Errors
    ///
    /// Returns [`VoteIgnoreReason::Closed`] if a different decision was already recorded.
    pub fn on_decision(&mut self, decision: Decision) -> Result<(), VoteIgnoreReason> {
        match &self.state {
            TransactionState::Recorded(first) if *first != decision => Err(VoteIgnoreReason::Closed),
            _ => {
                self.state = TransactionState::Recorded(decision);
                Ok(())
            }
        }
    }

    /// Builds the commit request from the current votes.
    fn commit(&self) -> Result<CommitSubmission, CommitRejection> {
        if self.state != TransactionState::Open {
            return Err(CommitRejection::Closed);
        }
        if self.overlap().is_some() {
            return Err(CommitRejection::Incomplete(CallRejection::Overlap));
        }
        if let Some(failed) = self.failure() {
            return Err(CommitRejection::RollbackOnly(failed));
        }
        if let Some(call) = self.pending().next() {
            return Err(CommitRejection::PendingCall { call });
        }
        if let Some(rejection) = self.rejected {
            return Err(CommitRejection::Incomplete(rejection));
        }
        let mut voted: BTreeMap<CallId, (ExecutionId, Option<&RoutedBranch>)> = BTreeMap::new();
        let mut shared: Vec<SharedBranchCalls> = Vec::new();
        for (call, entry) in &self.calls {
            let CallState::Replied(reply) = entry else {
                continue;
            };
            for calls in &reply.shared {
                let opened = calls.branch;
                if opened.call == *call && opened.execution != reply.execution {
                    return Err(CommitRejection::Contradiction { call: opened.call });
                }
                add_calls(&mut shared, calls);
            }
            let branches = reply.branches.iter();
            let branches =
                branches.map(|routed| (routed.branch.call, (routed.branch.execution, Some(routed))));
            let read_only = reply.read_only.iter();
            let read_only = read_only.map(|(call, execution)| (*call, (*execution, None)));
            for (of, vote) in branches.chain(read_only) {
                // A reply covers exactly one execution of its call. A second execution indicates a bug in a
                // participant.
                let is_foreign = of == *call && vote.0 != reply.execution;
                let is_other = voted.insert(of, vote).is_some_and(|first| first != vote);
                if is_foreign || is_other {
                    return Err(CommitRejection::Contradiction { call: of });
                }
            }
        }
        let (branches, hints) = RoutingHints::split(voted.values().filter_map(|(_, routed)| routed.cloned()));
        let mut read_only_count = voted.len() - branches.len();
        if voted.is_empty() && shared.is_empty() {
            if self.is_trivial() && !self.is_reported {
                return Err(CommitRejection::Empty);
            }
            if self.cluster_id.is_none() {
                return Err(CommitRejection::Incomplete(CallRejection::NoCoordinator));
            }
            // Discarded branches and a report still need an outcome, and required locks a check. The initiator
            // votes read-only, like a handler without a branch.
            read_only_count = 1;
        }
        let count = branches.len() + shared.len();
        if count > MAX_BRANCHES {
            return Err(CommitRejection::TooManyBranches { count });
        }
        shared.sort_by_key(|calls| (calls.branch.call, calls.branch.execution));
        for (index, calls) in shared.iter().enumerate() {
            let SharedBranch { call, call_count, .. } = calls.branch;
            // A call has one branch, which either has voted or is shared.
            let is_twice = index > 0 && shared[index - 1].branch.call == call;
            if is_twice || voted.contains_key(&call) {
                return Err(CommitRejection::Contradiction { call });
            }
            if calls.count_seen > call_count {
                return Err(CommitRejection::CallCount {
                    call,
                    counted: call_count,
                    seen: calls.count_seen,
                });
            }
        }
        let proposal = Proposal::Commit {
            branches,
            read_only_count: u32::try_from(read_only_count).unwrap_or(u32::MAX),
        };
        Ok(CommitSubmission {
            decide: self.decide(proposal),
            shared: shared.into_iter().map(|calls| calls.branch).collect(),
            hints,
            report: EncodedReport::NONE,
        })
    }

    // ---- helpers ----

    /// Records the result of a call. The first one is final.
    fn record_result(&mut self, call: CallId, mut result: CallState) -> Result<(), VoteIgnoreReason> {
        if self.state != TransactionState::Open {
            return Err(VoteIgnoreReason::Closed);
        }
        let entry = self.calls.get_mut(&call).ok_or(VoteIgnoreReason::UnknownCall)?;
        match (&*entry, &result) {
            (CallState::Pending, _) => {}
            (CallState::Replied(first), CallState::Replied(other)) if first.execution != other.execution => {
                return Err(VoteIgnoreReason::OtherExecution);
            }
            (CallState::Replied(_), _) => return Err(VoteIgnoreReason::DuplicateReply),
            (CallState::Failed(_), _) => return Err(VoteIgnoreReason::AfterFailure),
            (CallState::Discarded(_), _) => return Err(VoteIgnoreReason::Discarded),
        }
        if result.failure().is_some() {
            self.failed.push(call);
        }
        if let CallState::Replied(reply) = &mut result {
            self.accesses.add(call, core::mem::take(&mut reply.accesses));
            self.accesses.on_overlap(reply.overlap.take());
        }
        self.accesses.on_ended(call, result.failure().is_some());
        *entry = result;
        Ok(())
    }

    fn may_have_written(&self) -> bool {
        !self.calls.is_empty() && !self.is_read_only
    }

    pub(crate) fn pending(&self) -> impl Iterator<Item = CallId> + '_ {
        let pending = self
            .calls
            .iter()
            .filter(|(_, entry)| matches!(entry, CallState::Pending));
        pending.map(|(call, _)| *call)
    }

    /// Returns the overlap, which other failures often follow from, or else the first failure.
    fn abort_cause(&self) -> Option<AbortCause> {
        match self.overlap() {
            Some(overlap) => Some(AbortCause::new(AbortKind::RollbackOnly, overlap)),
            None => self.failure().map(|failed| failed.cause),
        }
    }

    fn coordinator(&self) -> ClusterId {
        self.cluster_id
            .expect("a transaction without a coordinator has no calls and makes no proposal")
    }

    fn decide(&self, proposal: Proposal) -> Decide {
        let Self { gtid, deadline, .. } = *self;
        let required_locks = match &proposal {
            Proposal::Commit { .. } => self.required_locks.iter().cloned().collect(),
            Proposal::Abort { .. } => Vec::new(),
        };
        Decide {
            cluster_id: self.coordinator(),
            gtid,
            deadline,
            proposal,
            required_locks,
        }
    }

    /// Returns the branches that may hold locks, sorted, deduplicated and truncated to the limit of an
    /// outcome record.
    fn known_prepared(&self) -> Vec<RoutedBranch> {
        let mut known: BTreeMap<(CallId, ExecutionId), RoutedBranch> = BTreeMap::new();
        let mut add = |routed: RoutedBranch| {
            known.insert((routed.branch.call, routed.branch.execution), routed);
        };
        for entry in self.calls.values() {
            match entry {
                CallState::Replied(reply) => prepared_of(reply).for_each(&mut add),
                CallState::Discarded(prepared) => prepared.iter().cloned().for_each(&mut add),
                CallState::Pending | CallState::Failed(_) => {}
            }
        }
        known.into_values().take(MAX_BRANCHES).collect()
    }
}

impl CallState {
    fn failure(&self) -> Option<&AbortCause> {
        match self {
            Self::Failed(cause) => Some(cause),
            Self::Replied(reply) => reply.failure.as_ref(),
            Self::Pending | Self::Discarded(_) => None,
        }
    }
}

impl CallVotes {
    /// Creates the reply of a single branch without nested calls, which `instance` ran.
    #[must_use]
    pub fn from_vote(voted: LocalVote, instance: Option<InstanceId>) -> Self {
        let BranchVote {
            branch: BranchId { call, execution, .. },
            resource,
            vote,
        } = voted.into_vote();
        let mut reply = Self {
            execution,
            ..Self::default()
        };
        match vote {
            Vote::Commit => reply.branches.push(RoutedBranch {
                branch: BranchRef {
                    call,
                    execution,
                    resource,
                },
                instance,
            }),
            Vote::ReadOnly => reply.read_only.push((call, execution)),
            Vote::Abort { cause } => {
                reply.fail(AbortCause::new(AbortKind::VotedAbort, cause).with_branch(call, execution));
            }
        }
        reply
    }

    /// Returns the number of branches that voted to commit or read-only, or are shared.
    #[must_use]
    pub fn branch_count(&self) -> usize {
        self.branches.len() + self.read_only.len() + self.shared.len()
    }

    /// Turns the reply into a vote to abort, which excludes all its branches.
    pub(crate) fn fail(&mut self, cause: AbortCause) {
        *self = Self {
            execution: self.execution,
            excluded: prepared_of(self).collect(),
            failure: Some(cause),
            accesses: core::mem::take(&mut self.accesses),
            overlap: self.overlap.take(),
            ..Self::default()
        };
    }
}

fn incomplete_call() -> AbortCause {
    AbortCause::new(AbortKind::RollbackOnly, "the call did not complete")
}

fn in_undone_savepoint() -> AbortCause {
    AbortCause::new(AbortKind::RollbackOnly, IN_UNDONE_SAVEPOINT)
}

fn prepared_of(reply: &CallVotes) -> impl Iterator<Item = RoutedBranch> + '_ {
    let shared = reply.shared.iter().map(|calls| RoutedBranch::from(&calls.branch));
    let known = reply.branches.iter().chain(&reply.excluded).cloned();
    known.chain(shared)
}

/// Adds these calls to the count for the same shared branch.
fn add_calls(all: &mut Vec<SharedBranchCalls>, calls: &SharedBranchCalls) {
    if let Some(known) = all.iter_mut().find(|known| known.is_same(calls)) {
        let sum = known.branch.call_count.saturating_add(calls.branch.call_count);
        known.branch.call_count = sum;
        known.count_seen = known.count_seen.max(calls.count_seen);
    } else {
        all.push(*calls);
    }
}

#[cfg(test)]
mod tests;
