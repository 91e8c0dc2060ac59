//! Vote tracking for one global transaction, at its initiator or at a nested caller (steps 1, 2 and 4).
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
    CallRejection, CallVotes, CommitRejection, CommitSubmission, FailedCall, MAX_CALLS, SharedBranchCalls,
    TransactionState, VoteIgnoreReason,
};

use crate::branch::LocalVote;
use crate::call_context::CallContext;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use synod_proto::command::{BranchRef, Decide, Proposal, RequiredLock};
use synod_proto::ids::{BranchId, CallId, ClusterId, ExecutionId, Gtid, UnixMillis};
use synod_proto::limits::{MAX_BRANCHES, MAX_GUARDS};
use synod_proto::random::Random;
use synod_proto::session::{AbortCause, AbortKind, BranchVote, Decision, SharedBranch, Vote};
use synod_proto::text::{is_truncation_of, truncate_text};

#[derive(Clone, Debug, Hash)]
enum CallState {
    Pending,
    Replied(CallVotes),
    Failed(AbortCause),
    /// Retains the branches known to be prepared, so that an abort can be delivered to them immediately.
    Discarded(Vec<BranchRef>),
}

#[derive(Clone, Debug, Hash)]
pub struct VoteSet {
    /// `None` if the transaction began before its coordinator was known, in which case no calls are allowed.
    cluster_id: Option<ClusterId>,
    gtid: Gtid,
    deadline: UnixMillis,
    random: Random,
    calls: BTreeMap<CallId, CallState>,
    /// Locks that must be held for the commit to succeed.
    guards: BTreeSet<RequiredLock>,
    state: TransactionState,
}

impl VoteSet {
    /// Creates an empty vote set for a new or incoming transaction. The seed must be freshly random, because
    /// call ids are derived from it and must be unique across all callers in the transaction.
    #[must_use]
    pub const fn new(cluster_id: Option<ClusterId>, gtid: Gtid, deadline: UnixMillis, seed: u64) -> Self {
        Self {
            cluster_id,
            gtid,
            deadline,
            random: Random::new(seed),
            calls: BTreeMap::new(),
            guards: BTreeSet::new(),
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

    // ---- step 2: calls and votes ----

    /// Registers a call, which must complete or be discarded before the commit. A local branch also counts as
    /// a call.
    ///
    /// # Errors
    ///
    /// Returns [`CallRejection`] without registering the call.
    pub fn call(&mut self) -> Result<CallId, CallRejection> {
        if self.state != TransactionState::Open {
            return Err(CallRejection::Closed);
        }
        if self.cluster_id.is_none() {
            return Err(CallRejection::NoCoordinator);
        }
        if self.calls.len() >= MAX_CALLS {
            return Err(CallRejection::TooManyCalls);
        }
        let call = loop {
            let call = CallId(self.random.next_u64());
            if !self.calls.contains_key(&call) {
                break call;
            }
        };
        self.calls.insert(call, CallState::Pending);
        Ok(call)
    }

    /// Returns the transaction context to send with a call.
    #[must_use]
    pub fn context(&self, call: CallId) -> CallContext {
        CallContext {
            cluster_id: self.coordinator(),
            gtid: self.gtid,
            call,
            deadline: self.deadline,
        }
    }

    /// Returns whether no call was made, so that no other process knows of the transaction.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.calls.is_empty()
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

    /// Records a failed call whose reply carries votes. The votes are kept because they show which branches
    /// voted to abort and which ones an abort must reach. The call itself counts as failed even if the
    /// application discards a failed call nested in it. `text` is the error as the caller received it, and
    /// replaces a truncated copy in a vote.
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
        let text = text.into();
        match reply.failed.iter_mut().find(|failed| failed.call == call) {
            Some(failed) if is_truncation_of(&failed.cause.text, &text) => {
                failed.cause.text = truncate_text(text);
            }
            Some(_) => {}
            None => {
                let cause = AbortCause::new(AbortKind::RollbackOnly, text);
                reply.failed.push(FailedCall { call, cause });
            }
        }
        self.on_reply(call, reply)
    }

    /// Removes a call from the transaction: the commit excludes its branches, and its failure no longer
    /// prevents the commit. A failed nested call can also be discarded; the branches of the intermediate
    /// calls remain in the commit.
    ///
    /// # Errors
    ///
    /// Returns [`VoteIgnoreReason`] and leaves the state unchanged if the call cannot be discarded.
    pub fn discard(&mut self, call: CallId) -> Result<(), VoteIgnoreReason> {
        if self.state != TransactionState::Open {
            return Err(VoteIgnoreReason::Closed);
        }
        if let Some(entry) = self.calls.get_mut(&call) {
            let prepared = match entry {
                CallState::Replied(reply) => prepared_of(reply).collect(),
                CallState::Pending | CallState::Failed(_) => Vec::new(),
                CallState::Discarded(_) => return Err(VoteIgnoreReason::Discarded),
            };
            *entry = CallState::Discarded(prepared);
            return Ok(());
        }
        let mut is_known = false;
        for entry in self.calls.values_mut() {
            if let CallState::Replied(reply) = entry {
                let before = reply.failed.len();
                reply.failed.retain(|failed| failed.call != call);
                is_known |= reply.failed.len() != before;
            }
        }
        if is_known {
            Ok(())
        } else {
            Err(VoteIgnoreReason::UnknownCall)
        }
    }

    /// Returns the first call, in id order, that prevents a commit because it failed, voted to abort or is
    /// still pending.
    #[must_use]
    pub fn first_failed(&self) -> Option<FailedCall> {
        self.calls
            .iter()
            .find_map(|(call, entry)| failed_call(*call, entry))
    }

    /// Returns the first failure, attributed to the direct call that it occurred under. Pending calls are
    /// skipped.
    pub(crate) fn failure(&self) -> Option<FailedCall> {
        let mut completed = self
            .calls
            .iter()
            .filter(|(_, entry)| !matches!(entry, CallState::Pending));
        completed.find_map(|(call, entry)| {
            let FailedCall { cause, .. } = failed_call(*call, entry)?;
            Some(FailedCall { call: *call, cause })
        })
    }

    /// Builds the reply of the execution that made these calls. `own` is the vote of the execution's own
    /// branch, if any. A pending call is reported as failed, because the upstream caller cannot wait for it.
    #[must_use]
    pub fn reply(&self, execution: ExecutionId, own: Option<LocalVote>) -> CallVotes {
        let mut reply = CallVotes {
            execution,
            ..CallVotes::default()
        };
        if let Some(own) = own {
            reply.add_vote(own);
        }
        for (call, entry) in &self.calls {
            match entry {
                CallState::Pending | CallState::Failed(_) => reply.failed.extend(failed_call(*call, entry)),
                CallState::Discarded(prepared) => reply.excluded.extend(prepared.iter().cloned()),
                // The call itself failed. If an upstream caller discards it, none of its branches may be
                // committed, and its nested failures are irrelevant.
                CallState::Replied(nested) if nested.failed.iter().any(|failed| failed.call == *call) => {
                    let cause = nested.failed[0].cause.clone();
                    reply.failed.push(FailedCall { call: *call, cause });
                    reply.excluded.extend(prepared_of(nested));
                }
                // Failed nested calls have already excluded their branches. The remaining branches count once
                // those calls are discarded.
                CallState::Replied(nested) => {
                    reply.branches.extend(nested.branches.iter().cloned());
                    reply.read_only.extend(&nested.read_only);
                    reply.failed.extend(nested.failed.iter().cloned());
                    nested.shared.iter().for_each(|calls| reply.add_shared(*calls));
                    reply.excluded.extend(nested.excluded.iter().cloned());
                }
            }
        }
        reply
    }

    // ---- step 4: the outcome ----

    /// Adds locks that must be held at commit. Returns `false` if the transaction is no longer open or would
    /// exceed the limit on guards.
    pub fn require(&mut self, guards: impl Iterator<Item = RequiredLock>) -> bool {
        let mut all = self.guards.clone();
        all.extend(guards);
        let may = self.state == TransactionState::Open && all.len() <= MAX_GUARDS;
        if may {
            self.guards = all;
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

    /// Reopens the transaction as [`retract_commit`](Self::retract_commit) does, and proposes to abort it because the
    /// application has dropped it.
    pub fn retract_and_abort(&mut self) -> Option<Decide> {
        self.retract_commit();
        self.on_drop()
    }

    /// Builds an abort proposal that lists every branch known to be prepared, so that they are notified
    /// immediately. If a commit was already submitted, the state is unchanged and log order determines the
    /// outcome.
    pub fn propose_abort(&mut self, cause: AbortCause) -> Decide {
        if self.state == TransactionState::Open {
            self.state = TransactionState::AbortProposed;
        }
        let branches = self.known_prepared();
        self.decide(Proposal::Abort { cause, branches })
    }

    /// Handles the application dropping the transaction. Returns an abort proposal if it is open and made any
    /// call.
    pub fn on_drop(&mut self) -> Option<Decide> {
        if self.state != TransactionState::Open || self.is_empty() {
            return None;
        }
        let cause = match self.first_failed() {
            Some(FailedCall { cause, .. }) => cause,
            None => AbortCause::new(AbortKind::Dropped, "dropped without commit"),
        };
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
        if let Some((call, _)) = self
            .calls
            .iter()
            .find(|(_, entry)| matches!(entry, CallState::Pending))
        {
            return Err(CommitRejection::PendingCall { call: *call });
        }
        if let Some(failed) = self.first_failed() {
            return Err(CommitRejection::RollbackOnly(failed));
        }
        let mut voted: BTreeMap<CallId, (ExecutionId, Option<&BranchRef>)> = BTreeMap::new();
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
            let branches = branches.map(|branch| (branch.call, (branch.execution, Some(branch))));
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
        let branches: Vec<BranchRef> = voted.values().filter_map(|(_, branch)| branch.cloned()).collect();
        let read_only_count = voted.len() - branches.len();
        if voted.is_empty() && shared.is_empty() {
            return Err(CommitRejection::Empty);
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
        })
    }

    // ---- helpers ----

    /// Records the result of a call. The first one is final.
    fn record_result(&mut self, call: CallId, result: CallState) -> Result<(), VoteIgnoreReason> {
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
        *entry = result;
        Ok(())
    }

    fn coordinator(&self) -> ClusterId {
        self.cluster_id
            .expect("a transaction without a coordinator has no calls and makes no proposal")
    }

    fn decide(&self, proposal: Proposal) -> Decide {
        let Self { gtid, deadline, .. } = *self;
        let guards = match &proposal {
            Proposal::Commit { .. } => self.guards.iter().cloned().collect(),
            Proposal::Abort { .. } => Vec::new(),
        };
        Decide {
            cluster_id: self.coordinator(),
            gtid,
            deadline,
            proposal,
            guards,
        }
    }

    /// Returns the branches that may hold locks, sorted, deduplicated and truncated to the limit of an
    /// outcome record.
    fn known_prepared(&self) -> Vec<BranchRef> {
        let mut known: BTreeMap<(CallId, ExecutionId), BranchRef> = BTreeMap::new();
        let mut add = |branch: BranchRef| {
            known.insert((branch.call, branch.execution), branch);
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

impl CallVotes {
    /// Creates the reply of a single branch without nested calls.
    #[must_use]
    pub fn from_vote(voted: LocalVote) -> Self {
        let mut reply = Self {
            execution: voted.branch().execution,
            ..Self::default()
        };
        reply.add_vote(voted);
        reply
    }

    /// Adds a branch's vote. A vote to abort is treated, and can be discarded, like a failed call.
    pub fn add_vote(&mut self, voted: LocalVote) {
        let BranchVote {
            branch: BranchId { call, execution, .. },
            resource,
            vote,
        } = voted.into_vote();
        match vote {
            Vote::Commit { proof } => self.branches.push(BranchRef {
                call,
                execution,
                resource,
                proof,
            }),
            Vote::ReadOnly => self.read_only.push((call, execution)),
            Vote::Abort { cause } => {
                let cause = AbortCause::new(AbortKind::VotedAbort, cause).with_branch(call, execution);
                self.failed.push(FailedCall { call, cause });
            }
        }
    }

    /// Adds these calls to the reply's count for the same shared branch.
    pub fn add_shared(&mut self, calls: SharedBranchCalls) {
        add_calls(&mut self.shared, &calls);
    }
}

fn incomplete_call() -> AbortCause {
    AbortCause::new(AbortKind::RollbackOnly, "the call did not complete")
}

fn prepared_of(reply: &CallVotes) -> impl Iterator<Item = BranchRef> + '_ {
    let shared = reply.shared.iter().map(SharedBranchCalls::branch_ref);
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

fn failed_call(call: CallId, entry: &CallState) -> Option<FailedCall> {
    match entry {
        CallState::Discarded(_) => None,
        CallState::Pending => Some(FailedCall {
            call,
            cause: incomplete_call(),
        }),
        CallState::Failed(cause) => Some(FailedCall {
            call,
            cause: cause.clone(),
        }),
        CallState::Replied(reply) => reply.failed.first().cloned(),
    }
}

#[cfg(test)]
mod tests;
