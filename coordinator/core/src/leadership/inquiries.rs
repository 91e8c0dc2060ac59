//! Inquiries: prepared branches ask for their outcome. After the deadline, the first inquiry makes the leader propose
//! an abort. The first outcome in the log counts, and all branches that ask are told that one.

use super::queue::Origin;
use super::{Context, Leadership};
use crate::effects::{Effects, Unsynced};
use crate::ignored::Ignored;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::hash::{Hash, Hasher};
use core::ops::Bound::{Excluded, Unbounded};
use synod_proto::command::{Decide, NamedBranch, Proposal};
use synod_proto::database::Database;
use synod_proto::ids::{BranchId, CallId, ExecutionId, Gtid, Lineage, ResourceId, SessionId, UnixMillis};
use synod_proto::limits::{BRANCH_COUNT_MAX, DEADLINE_MS_MAX};
use synod_proto::session::{AbortCause, AbortKind, Answer, InDoubtState, InquiringBranch, Request, Response};

/// The most inquiries of one transaction that wait for the same abort. Further ones are told to ask again. They are not
/// limited by session, since inquiries are never refused.
pub(crate) const INQUIRY_COUNT_MAX: usize = 4096;

const _: () = assert!(
    INQUIRY_COUNT_MAX >= 16 * BRANCH_COUNT_MAX,
    "a transaction's own branches always fit"
);

/// The most transactions remembered for operators: more than anybody reads, and 10 MB with all their branches.
pub(crate) const UNRESOLVED_COUNT_MAX: usize = 4096;

#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Inquiries {
    /// Branches that wait until an abort is in the log, or until a quorum has confirmed that there was one.
    waiting: BTreeMap<Gtid, BTreeSet<(SessionId, BranchId)>>,
    pub(super) unresolved: Unresolved,
}

impl Inquiries {
    pub(super) fn close_session(&mut self, session: SessionId) {
        for waiting in self.waiting.values_mut() {
            waiting.retain(|(inquirer, _)| *inquirer != session);
        }
    }

    /// The leader resigned: tells the waiting branches to ask again.
    pub(super) fn answer_undecided(&mut self, effects: &mut Effects<Unsynced>) {
        for (session, branch) in core::mem::take(&mut self.waiting).into_values().flatten() {
            tell(effects, session, branch, Answer::Undecided);
        }
    }
}

impl Leadership {
    pub(super) fn on_inquire(
        &mut self,
        cx: &mut Context<'_>,
        session: SessionId,
        (branch, resource): (BranchId, ResourceId),
        lineage: Lineage,
        deadline: UnixMillis,
    ) {
        if lineage != cx.lineage() {
            return cx.ignore(Ignored::ForeignLineage);
        }
        if cx
            .machine
            .outcomes()
            .outcome_without_record(branch.gtid)
            .is_some()
        {
            if !self.await_confirmation(cx, session, branch) {
                tell(cx.effects, session, branch, Answer::Undecided);
            }
            return;
        }
        // The inquirer's deadline is not trusted: one before the transaction's begin could put the abort of a gtid of
        // the far future into the register, where no watermark frees it for years.
        let began_at = branch.gtid.began_at();
        let deadline = deadline.clamp(began_at, began_at.plus(DEADLINE_MS_MAX));
        let watermark = cx.machine.outcomes().settled_before();
        // Before a restore, another branch may have been told an outcome that is lost now. An operator has to find out.
        let may_be_lost = cx.machine.outcomes().may_be_lost(branch.gtid);
        if may_be_lost && !self.inquiries.unresolved.contains(branch.gtid) {
            self.proofs.ask_for_more();
        }
        self.inquiries
            .unresolved
            .note(cx.now.wall, watermark, branch, resource, deadline);
        let is_past_deadline = self.deadline_clock(cx).of(branch.gtid) >= deadline;
        if may_be_lost
            || !is_past_deadline
            || !self.propose_abort(cx, session, (branch, resource), lineage, deadline)
        {
            tell(cx.effects, session, branch, Answer::Undecided);
        }
    }

    /// The transaction is over and has no record: the branch is told so once a quorum has confirmed this leader.
    /// Nothing enters the log, and late branches share a round of heartbeats. Returns whether the branch waits.
    fn await_confirmation(&mut self, cx: &mut Context<'_>, session: SessionId, branch: BranchId) -> bool {
        let waiting = self.inquiries.waiting.entry(branch.gtid).or_default();
        let is_first = waiting.is_empty();
        if waiting.len() >= INQUIRY_COUNT_MAX {
            return false;
        }
        waiting.insert((session, branch));
        if is_first && !self.read_for_inquiries(cx, branch.gtid) {
            self.inquiries.waiting.remove(&branch.gtid);
            return false;
        }
        true
    }

    /// Returns whether the branch waits for an outcome in the log. If not, it has to ask again.
    fn propose_abort(
        &mut self,
        cx: &Context<'_>,
        session: SessionId,
        (branch, resource): (BranchId, ResourceId),
        lineage: Lineage,
        deadline: UnixMillis,
    ) -> bool {
        let (gtid, limits) = (branch.gtid, &cx.config.limits);
        let waiting_count = self.inquiries.waiting.get(&gtid).map_or(0, BTreeSet::len);
        if waiting_count >= INQUIRY_COUNT_MAX {
            return false;
        }
        if waiting_count == 0 {
            if !self.has_room(cx, 0) {
                self.bulk_abort.want_abort(gtid);
                let again = Request::Inquire {
                    branch,
                    resource,
                    lineage,
                    deadline,
                };
                return self.parked.push(session, again, limits).is_ok();
            }
            let text = "no outcome at the deadline; a prepared branch inquired";
            let decide = Decide {
                lineage,
                gtid,
                deadline,
                proposal: Proposal::Abort {
                    cause: AbortCause::new(AbortKind::Deadline, text),
                    branches: Vec::new(),
                },
                guards: Vec::new(),
            };
            let pushed = self.queue.push(decide.encode(), Origin::Inquiry(gtid), limits);
            if pushed.is_err() {
                return false;
            }
        }
        let waiting = self.inquiries.waiting.entry(gtid).or_default();
        waiting.insert((session, branch));
        true
    }

    /// The log has said what became of the transaction.
    pub(super) fn answer_inquiries(&mut self, cx: &mut Context<'_>, gtid: Gtid) {
        let waiting = self.inquiries.waiting.remove(&gtid);
        for (session, branch) in waiting.into_iter().flatten() {
            // `None` after an operator's intervention: the branch is to ask again.
            let answer = cx.machine.answer_to_branch(branch);
            tell(cx.effects, session, branch, answer.unwrap_or(Answer::Undecided));
        }
    }
}

fn tell(effects: &mut Effects<Unsynced>, session: SessionId, branch: BranchId, answer: Answer) {
    effects.tell(session, Response::Answered { branch, answer });
}

/// The transactions for which prepared branches inquired in vain, and since when: for operators.
///
/// Only this leader remembers them, and no outcome follows from them without an operator. Their number is limited: an
/// inquiry may name any gtid, and a branch that never asks again stays here until the outcome or the watermark comes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Unresolved {
    since: UnixMillis,
    transactions: BTreeMap<Gtid, Undecided>,
    dropped_count: u64,
}

#[derive(Clone, Debug)]
struct Undecided {
    since: UnixMillis,
    deadline: UnixMillis,
    branches: Branches,
    /// Branches that have committed, as their databases prove: a restore has lost the outcome.
    committed: Branches,
}

type Branches = BTreeMap<(CallId, ExecutionId), ResourceId>;

impl Undecided {
    /// The waiting branches as a commit names them: of each call the last execution. A call with a committed branch is
    /// left out: it was repeated, and the commit did not name its other executions.
    fn to_commit(&self) -> BTreeMap<CallId, NamedBranch> {
        let has_committed = |call: CallId| self.committed.keys().any(|(committed, _)| *committed == call);
        let waiting = self
            .branches
            .iter()
            .filter(|((call, _), _)| !has_committed(*call));
        let named = waiting.map(|(&(call, execution), &resource)| {
            let named = NamedBranch {
                call,
                execution,
                resource,
                proof: 0,
            };
            (call, named)
        });
        named.collect()
    }
}

/// For checkers: left out, since without an operator no outcome depends on it.
impl Hash for Unresolved {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}

impl Unresolved {
    pub(super) fn begin(&mut self, now: UnixMillis) {
        self.since = now;
    }

    /// A branch asks, and there is no outcome. If there is no room, transactions below the watermark are dropped, since
    /// their outcome is told by now.
    pub(crate) fn note(
        &mut self,
        now: UnixMillis,
        watermark: UnixMillis,
        branch: BranchId,
        resource: ResourceId,
        deadline: UnixMillis,
    ) {
        if self.transactions.len() >= UNRESOLVED_COUNT_MAX && !self.transactions.contains_key(&branch.gtid) {
            self.transactions.retain(|gtid, _| gtid.began_at() >= watermark);
            if self.transactions.len() >= UNRESOLVED_COUNT_MAX {
                self.dropped_count += 1;
                return;
            }
        }
        let undecided = self.transactions.entry(branch.gtid);
        let undecided = undecided.or_insert_with(|| Undecided {
            since: now,
            deadline,
            branches: Branches::new(),
            committed: Branches::new(),
        });
        undecided.deadline = undecided.deadline.min(deadline);
        let key = (branch.call, branch.execution);
        if undecided.branches.len() < BRANCH_COUNT_MAX || undecided.branches.contains_key(&key) {
            undecided.branches.insert(key, resource);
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

    /// The branches of a transaction that inquired, as a commit names them.
    pub(super) fn to_commit(&self, gtid: Gtid) -> Vec<NamedBranch> {
        let undecided = self.transactions.get(&gtid);
        let named = undecided.map(Undecided::to_commit).unwrap_or_default();
        named.into_values().collect()
    }

    /// The database has proof that this branch has committed. Returns whether others of its transaction inquire.
    pub(super) fn note_committed(&mut self, branch: BranchId, resource: ResourceId) -> bool {
        let Some(undecided) = self.transactions.get_mut(&branch.gtid) else {
            return false;
        };
        if undecided.committed.len() < BRANCH_COUNT_MAX {
            let key = (branch.call, branch.execution);
            undecided.committed.insert(key, resource);
        }
        true
    }

    /// Whether a database has proof that the transaction has committed.
    pub(super) fn is_proven(&self, gtid: Gtid) -> bool {
        let undecided = self.transactions.get(&gtid);
        undecided.is_some_and(|undecided| !undecided.committed.is_empty())
    }

    /// How many transactions have committed in one database and wait in another.
    pub(super) fn proven_count(&self) -> usize {
        let is_proven = |one: &&Undecided| !one.committed.is_empty() && !one.to_commit().is_empty();
        self.transactions.values().filter(is_proven).count()
    }

    /// The transaction has an outcome.
    pub(super) fn forget(&mut self, gtid: Gtid) {
        self.transactions.remove(&gtid);
    }

    /// Takes the branches that inquired for transactions from before this time, all of which have an outcome now.
    pub(super) fn take_before(
        &mut self,
        time: UnixMillis,
    ) -> impl Iterator<Item = (BranchId, ResourceId)> + use<> {
        let later = self.transactions.split_off(&Gtid::new(time, [0; 10]));
        let former = core::mem::replace(&mut self.transactions, later);
        former.into_iter().flat_map(|(gtid, undecided)| {
            let branches = undecided.branches.into_iter();
            branches.map(move |((call, execution), resource)| {
                let branch = gtid.branch(call, execution);
                (branch, resource)
            })
        })
    }

    /// The transactions above `after`, in the order of their gtids. `database` gives each its name.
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

    /// How many inquiries found no room.
    pub(crate) fn dropped_count(&self) -> u64 {
        self.dropped_count
    }
}
