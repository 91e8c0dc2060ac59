//! Inquiries: in-doubt branches query their outcome. After the deadline, or once the initiator is lost (T17),
//! the first inquiry makes the leader propose an abort. The first outcome in the log wins and is returned to
//! every inquirer.

use super::queue::CommandOrigin;
use super::{LeaderContext, LeaderState};
use crate::authorization::Caller;
use crate::effects::{Effects, Unsynced};
use crate::ignored::IgnoreReason;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::hash::{Hash, Hasher};
use core::ops::Bound::{Excluded, Unbounded};
use synod_proto::command::{BranchRef, Decide, Proposal};
use synod_proto::database::Database;
use synod_proto::ids::{BranchId, CallId, ClusterId, ExecutionId, Gtid, ResourceId, SessionId, UnixMillis};
use synod_proto::limits::{MAX_BRANCHES, MAX_DEADLINE_MS};
use synod_proto::session::{
    AbortCause, AbortKind, InDoubtState, InquiringBranch, InquiryResult, SessionRequest, SessionResponse,
};

/// Maximum number of inquiries per transaction that wait for the same abort. Further ones get `Undecided` and
/// retry. There is no per-session limit, because inquiries are never rejected.
pub(crate) const MAX_INQUIRIES: usize = 4096;

const _: () = assert!(
    MAX_INQUIRIES >= 16 * MAX_BRANCHES,
    "a transaction's own branches always fit"
);

/// Maximum number of unresolved transactions tracked for operators: about 10 MB with all their branches.
pub(crate) const MAX_UNRESOLVED: usize = 4096;

#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Inquiries {
    /// Branches waiting for an abort to be logged, or for a quorum to confirm an earlier one.
    waiting: BTreeMap<Gtid, BTreeSet<(SessionId, BranchId)>>,
    pub(super) unresolved: UnresolvedTransactions,
}

impl Inquiries {
    pub(super) fn close_session(&mut self, session: SessionId) {
        for waiting in self.waiting.values_mut() {
            waiting.retain(|(inquirer, _)| *inquirer != session);
        }
    }

    /// Tells the waiting branches to retry, because the leader stepped down.
    pub(super) fn respond_undecided(&mut self, effects: &mut Effects<Unsynced>) {
        for (session, branch) in core::mem::take(&mut self.waiting).into_values().flatten() {
            respond(effects, session, branch, InquiryResult::Undecided);
        }
    }
}

impl LeaderState {
    pub(super) fn on_inquire(
        &mut self,
        cx: &mut LeaderContext<'_>,
        caller @ (session, _): Caller<'_>,
        branch: BranchId,
        resource: ResourceId,
        cluster_id: ClusterId,
        deadline: UnixMillis,
    ) {
        if cluster_id != cx.cluster_id() {
            return cx.ignore(IgnoreReason::ForeignClusterId);
        }
        if cx
            .machine
            .outcomes()
            .outcome_without_record(branch.gtid)
            .is_some()
        {
            if !self.await_confirmation(cx, session, branch) {
                respond(cx.effects, session, branch, InquiryResult::Undecided);
            }
            return;
        }
        // Do not trust the inquirer's deadline. One before the transaction's start could record an abort for
        // a far-future gtid, which the watermark would not free for years.
        let began_at = branch.gtid.began_at();
        let deadline = deadline.clamp(began_at, began_at.plus(MAX_DEADLINE_MS));
        let watermark = cx.machine.outcomes().finished_before();
        // Before a restore, another branch may have received an outcome that is now lost. An operator must
        // resolve it.
        let may_be_lost = cx.machine.outcomes().may_be_lost(branch.gtid);
        // A placeholder holds no locks, and must never become a branch of an operator's `CommitLost`.
        if branch != branch.gtid.placeholder_branch() {
            if may_be_lost && !self.inquiries.unresolved.contains(branch.gtid) {
                self.restore_recovery.start_new_query();
            }
            self.inquiries
                .unresolved
                .note(cx.now.wall, watermark, branch, resource, deadline);
        }
        let is_past_deadline = self.deadline_clock(cx).time_for(branch.gtid) >= deadline;
        let cause = if may_be_lost {
            None
        } else if is_past_deadline {
            let text = "a participant inquired, and no outcome was decided by the deadline";
            Some(AbortCause::new(AbortKind::Deadline, text))
        } else if self.initiators.is_lost(branch.gtid) {
            let text =
                "the initiator's session ended before an outcome was decided, and it did not reconnect";
            Some(AbortCause::new(AbortKind::InitiatorLost, text))
        } else {
            None
        };
        let propose = |cause| self.propose_abort(cx, caller, branch, resource, deadline, cause);
        if !cause.is_some_and(propose) {
            respond(cx.effects, session, branch, InquiryResult::Undecided);
        }
    }

    /// Queues the response for an expired transaction without a record until a quorum confirms this leader.
    /// Nothing is logged, and late branches share one heartbeat round. Returns whether the branch was queued.
    fn await_confirmation(
        &mut self,
        cx: &mut LeaderContext<'_>,
        session: SessionId,
        branch: BranchId,
    ) -> bool {
        let waiting = self.inquiries.waiting.entry(branch.gtid).or_default();
        let is_first = waiting.is_empty();
        if waiting.len() >= MAX_INQUIRIES {
            return false;
        }
        waiting.insert((session, branch));
        if is_first && !self.read_for_inquiries(cx, branch.gtid) {
            self.inquiries.waiting.remove(&branch.gtid);
            return false;
        }
        true
    }

    /// Proposes an abort. Returns whether the branch now waits for the outcome; otherwise it must inquire
    /// again.
    fn propose_abort(
        &mut self,
        cx: &LeaderContext<'_>,
        caller @ (session, _): Caller<'_>,
        branch: BranchId,
        resource: ResourceId,
        deadline: UnixMillis,
        cause: AbortCause,
    ) -> bool {
        let (gtid, limits) = (branch.gtid, &cx.config.limits);
        let cluster_id = cx.cluster_id();
        let waiting_count = self.inquiries.waiting.get(&gtid).map_or(0, BTreeSet::len);
        if waiting_count >= MAX_INQUIRIES {
            return false;
        }
        if waiting_count == 0 {
            if !self.has_outcome_capacity(cx, 0) {
                self.bulk_abort.want_abort(gtid);
                let again = SessionRequest::Inquire {
                    branch,
                    resource,
                    cluster_id,
                    deadline,
                };
                return self.parked.push(caller, again, limits).is_ok();
            }
            let decide = Decide {
                cluster_id,
                gtid,
                deadline,
                proposal: Proposal::Abort {
                    cause,
                    branches: Vec::new(),
                },
                required_locks: Vec::new(),
            };
            let pushed = self
                .queue
                .push(decide.encode(), CommandOrigin::Inquiry(gtid), limits);
            if pushed.is_err() {
                return false;
            }
        }
        let waiting = self.inquiries.waiting.entry(gtid).or_default();
        waiting.insert((session, branch));
        true
    }

    /// Responds to the waiting inquirers once the transaction's outcome is known.
    pub(super) fn respond_to_inquiries(&mut self, cx: &mut LeaderContext<'_>, gtid: Gtid) {
        let waiting = self.inquiries.waiting.remove(&gtid);
        for (session, branch) in waiting.into_iter().flatten() {
            // `None` after an operator command: the branch must inquire again.
            let result = cx.machine.branch_outcome(branch);
            respond(
                cx.effects,
                session,
                branch,
                result.unwrap_or(InquiryResult::Undecided),
            );
        }
    }
}

fn respond(effects: &mut Effects<Unsynced>, session: SessionId, branch: BranchId, result: InquiryResult) {
    effects.respond(session, SessionResponse::InquiryResponse { branch, result });
}

/// Undecided transactions with inquiring branches, tracked for operators.
///
/// This state is local to the leader and never produces an outcome without an operator. It is bounded,
/// because an inquiry may name any gtid, and a branch that stops inquiring stays here until its transaction
/// is decided or the watermark passes it.
#[derive(Clone, Debug, Default)]
pub(crate) struct UnresolvedTransactions {
    since: UnixMillis,
    transactions: BTreeMap<Gtid, UnresolvedTransaction>,
    dropped_count: u64,
}

#[derive(Clone, Debug)]
struct UnresolvedTransaction {
    since: UnixMillis,
    deadline: UnixMillis,
    branches: BranchResources,
    /// Branches whose databases have proof of commit, although a restore lost the outcome.
    committed: BranchResources,
}

type BranchResources = BTreeMap<(CallId, ExecutionId), ResourceId>;

impl UnresolvedTransaction {
    /// Returns the in-doubt branches for a commit record: the last execution of each call. A call with a
    /// committed branch is omitted: it was retried, and the commit did not include its other executions.
    fn to_commit(&self) -> BTreeMap<CallId, BranchRef> {
        let has_committed = |call: CallId| self.committed.keys().any(|(committed, _)| *committed == call);
        let waiting = self
            .branches
            .iter()
            .filter(|((call, _), _)| !has_committed(*call));
        let named = waiting.map(|(&(call, execution), &resource)| {
            let named = BranchRef {
                call,
                execution,
                resource,
            };
            (call, named)
        });
        named.collect()
    }
}

/// For the model checker: not hashed, since no outcome depends on it without an operator.
impl Hash for UnresolvedTransactions {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}

impl UnresolvedTransactions {
    pub(super) fn begin(&mut self, now: UnixMillis) {
        self.since = now;
    }

    /// Records an inquiry for an undecided transaction. At the limit, evicts transactions below the
    /// watermark, whose outcome is known by now.
    pub(crate) fn note(
        &mut self,
        now: UnixMillis,
        watermark: UnixMillis,
        branch: BranchId,
        resource: ResourceId,
        deadline: UnixMillis,
    ) {
        if self.transactions.len() >= MAX_UNRESOLVED && !self.transactions.contains_key(&branch.gtid) {
            self.transactions.retain(|gtid, _| gtid.began_at() >= watermark);
            if self.transactions.len() >= MAX_UNRESOLVED {
                self.dropped_count += 1;
                return;
            }
        }
        let undecided = self.transactions.entry(branch.gtid);
        let undecided = undecided.or_insert_with(|| UnresolvedTransaction {
            since: now,
            deadline,
            branches: BranchResources::new(),
            committed: BranchResources::new(),
        });
        undecided.deadline = undecided.deadline.min(deadline);
        let key = (branch.call, branch.execution);
        if undecided.branches.len() < MAX_BRANCHES || undecided.branches.contains_key(&key) {
            // The first inquiry counts, so that a later one cannot move the branch to another service's database.
            undecided.branches.entry(key).or_insert(resource);
        } else {
            self.dropped_count += 1;
        }
    }

    pub(super) fn contains(&self, gtid: Gtid) -> bool {
        self.transactions.contains_key(&gtid)
    }

    pub(super) fn gtids(&self) -> impl Iterator<Item = Gtid> {
        self.transactions.keys().copied()
    }

    /// Returns the transaction's inquiring branches, for a commit record.
    pub(super) fn to_commit(&self, gtid: Gtid) -> Vec<BranchRef> {
        let undecided = self.transactions.get(&gtid);
        let named = undecided
            .map(UnresolvedTransaction::to_commit)
            .unwrap_or_default();
        named.into_values().collect()
    }

    /// Records proof that this branch committed. Returns whether other branches of its transaction are
    /// inquiring.
    pub(super) fn note_committed(&mut self, branch: BranchId, resource: ResourceId) -> bool {
        let Some(undecided) = self.transactions.get_mut(&branch.gtid) else {
            return false;
        };
        if undecided.committed.len() < MAX_BRANCHES {
            let key = (branch.call, branch.execution);
            undecided.committed.insert(key, resource);
        }
        true
    }

    /// Returns whether a database has proof that the transaction committed.
    pub(super) fn is_proven(&self, gtid: Gtid) -> bool {
        let undecided = self.transactions.get(&gtid);
        undecided.is_some_and(|undecided| !undecided.committed.is_empty())
    }

    /// Returns the number of transactions that are committed in one database and in doubt in another.
    pub(super) fn proven_count(&self) -> usize {
        let is_proven =
            |one: &&UnresolvedTransaction| !one.committed.is_empty() && !one.to_commit().is_empty();
        self.transactions.values().filter(is_proven).count()
    }

    /// Removes a transaction that has been decided.
    pub(super) fn forget(&mut self, gtid: Gtid) {
        self.transactions.remove(&gtid);
    }

    /// Takes the inquiring branches of transactions that began before `time`, all of which are now decided.
    pub(super) fn take_before(
        &mut self,
        time: UnixMillis,
    ) -> impl Iterator<Item = (BranchId, ResourceId)> + use<> {
        let later = self.transactions.split_off(&Gtid::new(time, [0; 10]));
        let earlier = core::mem::replace(&mut self.transactions, later);
        earlier.into_iter().flat_map(|(gtid, undecided)| {
            let branches = undecided.branches.into_iter();
            branches.map(move |((call, execution), resource)| {
                let branch = gtid.branch(call, execution);
                (branch, resource)
            })
        })
    }

    /// Returns the transactions above `after` in gtid order. `database` resolves database names.
    pub(crate) fn above(
        &self,
        after: Option<Gtid>,
        database: impl Fn(ResourceId) -> Database,
    ) -> impl Iterator<Item = (Gtid, InDoubtState)> {
        let range = (after.map_or(Unbounded, Excluded), Unbounded);
        self.transactions.range(range).map(move |(gtid, undecided)| {
            let branch =
                |(&(call, execution), &resource): (&(CallId, ExecutionId), &ResourceId)| InquiringBranch {
                    call,
                    execution,
                    resource: database(resource),
                };
            let state = InDoubtState::Undecided {
                inquired_since: undecided.since,
                deadline: undecided.deadline,
                branches: undecided.branches.iter().map(branch).collect(),
                committed: undecided.committed.iter().map(branch).collect(),
            };
            (*gtid, state)
        })
    }

    pub(super) fn since(&self) -> UnixMillis {
        self.since
    }

    /// Returns the number of inquiries that were not tracked because of the limits.
    pub(crate) fn dropped_count(&self) -> u64 {
        self.dropped_count
    }
}
