//! The ledger of one global transaction, as its initiator or one nested caller keeps it (steps 1, 2 and 4).
//!
//! The ledger knows which calls were made and what each voted, whether the transaction may commit, and what the commit
//! names. Its invariants: a commit names one execution per call; there is no commit while a call is unanswered or has
//! failed; the commit names every branch once, in order; after the hand-over nothing changes what the commit names.
//!
//! A service whose method makes further calls keeps a ledger of its own, and returns it in its reply
//! ([`Ledger::reply`]). The caller adds the reply to its ledger ([`Ledger::on_reply`]). Only the initiator hands its
//! ledger over to the coordinator.
//!
//! ```text
//!   Open --hand_over--> HandedOver --on_decision--> Recorded
//!     |  <--take_back--    (nothing was sent, or every send was refused)
//!     `--propose_abort / on_drop--> AbortProposed --on_decision--> Recorded
//! ```

mod vocabulary;

pub use vocabulary::{
    CALL_COUNT_MAX, CallRefused, Commit, CommitRefused, FailedCall, Ignored, OpenCalls, Reply, State,
};

use crate::arrival::CallContext;
use crate::branch::Voted;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use synod_proto::command::{Decide, Guard, NamedBranch, Proposal};
use synod_proto::ids::{BranchId, CallId, ExecutionId, Gtid, Lineage, UnixMillis};
use synod_proto::limits::{BRANCH_COUNT_MAX, GUARD_COUNT_MAX};
use synod_proto::random::Random;
use synod_proto::session::{AbortCause, AbortKind, BranchVote, Decision, OpenBranch, Vote};
use synod_proto::text::{clip_text, is_clipped_of};

#[derive(Clone, Debug, Hash)]
enum Call {
    Unanswered,
    Answered(Reply),
    Failed(AbortCause),
    /// Keeps the branches known to be prepared, so that an abort can tell them at once.
    Discarded(Vec<NamedBranch>),
}

#[derive(Clone, Debug, Hash)]
pub struct Ledger {
    /// `None` where the transaction began before its coordinator was known: then no call is made under it.
    lineage: Option<Lineage>,
    gtid: Gtid,
    deadline: UnixMillis,
    random: Random,
    calls: BTreeMap<CallId, Call>,
    /// Locks that a commit requires.
    guards: BTreeSet<Guard>,
    state: State,
}

impl Ledger {
    /// The empty ledger of a transaction that begins here, or that a call has brought here. The seed must be fresh
    /// randomness: call ids are drawn from it, and two callers of one transaction must not draw the same.
    #[must_use]
    pub const fn new(lineage: Option<Lineage>, gtid: Gtid, deadline: UnixMillis, seed: u64) -> Self {
        Self {
            lineage,
            gtid,
            deadline,
            random: Random::new(seed),
            calls: BTreeMap::new(),
            guards: BTreeSet::new(),
            state: State::Open,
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
    pub const fn state(&self) -> &State {
        &self.state
    }

    // ---- step 2: calls and votes ----

    /// Opens a call, which must be answered or discarded before a commit. A branch of the caller's own is a call, too.
    ///
    /// # Errors
    /// See [`CallRefused`]; nothing was opened.
    pub fn call(&mut self) -> Result<CallId, CallRefused> {
        if self.state != State::Open {
            return Err(CallRefused::Closed);
        }
        if self.lineage.is_none() {
            return Err(CallRefused::NoCoordinator);
        }
        if self.calls.len() >= CALL_COUNT_MAX {
            return Err(CallRefused::TooManyCalls);
        }
        let call = loop {
            let call = CallId(self.random.next_u64());
            if !self.calls.contains_key(&call) {
                break call;
            }
        };
        self.calls.insert(call, Call::Unanswered);
        Ok(call)
    }

    /// What the request of a call tells its receiver about the transaction.
    #[must_use]
    pub fn context(&self, call: CallId) -> CallContext {
        CallContext {
            lineage: self.coordinator(),
            gtid: self.gtid,
            call,
            deadline: self.deadline,
        }
    }

    /// Whether no call was made, so that nobody else knows of the transaction.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.calls.is_empty()
    }

    /// A call's reply has arrived. Whether the call itself succeeded does not matter here; the votes in the reply
    /// count. The first answer of a call stands.
    ///
    /// # Errors
    /// See [`Ignored`]; nothing changed.
    pub fn on_reply(&mut self, call: CallId, reply: Reply) -> Result<(), Ignored> {
        self.answer(call, Call::Answered(reply))
    }

    /// A call has no usable answer: transport error, timeout, a dropped future, a reply without votes. Its branch may
    /// have prepared, but no commit will name that branch. The transaction cannot commit unless the call is discarded.
    ///
    /// # Errors
    /// See [`Ignored`]; nothing changed.
    pub fn on_failure(&mut self, call: CallId, text: impl Into<String>) -> Result<(), Ignored> {
        self.answer(call, Call::Failed(AbortCause::new(AbortKind::RollbackOnly, text)))
    }

    /// A call has failed, and its reply carries votes. The ledger keeps the votes: they say which branches voted to
    /// abort, and which an abort must reach. The call itself counts as failed, too, even if the user discards a failed
    /// call beneath it. `text` is the error as the caller read it. It replaces the same text where a vote has it cut.
    ///
    /// # Errors
    /// See [`Ignored`]; nothing changed.
    pub fn on_failed_reply(
        &mut self,
        call: CallId,
        mut reply: Reply,
        text: impl Into<String>,
    ) -> Result<(), Ignored> {
        let text = text.into();
        match reply.failed.iter_mut().find(|failed| failed.call == call) {
            Some(failed) if is_clipped_of(&failed.cause.text, &text) => failed.cause.text = clip_text(text),
            Some(_) => {}
            None => {
                let cause = AbortCause::new(AbortKind::RollbackOnly, text);
                reply.failed.push(FailedCall { call, cause });
            }
        }
        self.on_reply(call, reply)
    }

    /// The user takes a call out of the transaction: the commit will name none of its branches, and the call's failure
    /// no longer prevents it. The user can also discard a failed call that was made further down. The commit still
    /// names the branches of the calls in between.
    ///
    /// # Errors
    /// See [`Ignored`]; nothing changed.
    pub fn discard(&mut self, call: CallId) -> Result<(), Ignored> {
        if self.state != State::Open {
            return Err(Ignored::Closed);
        }
        if let Some(entry) = self.calls.get_mut(&call) {
            let prepared = match entry {
                Call::Answered(reply) => prepared_of(reply).collect(),
                Call::Unanswered | Call::Failed(_) => Vec::new(),
                Call::Discarded(_) => return Err(Ignored::Discarded),
            };
            *entry = Call::Discarded(prepared);
            return Ok(());
        }
        let mut is_known = false;
        for entry in self.calls.values_mut() {
            if let Call::Answered(reply) = entry {
                let before = reply.failed.len();
                reply.failed.retain(|failed| failed.call != call);
                is_known |= reply.failed.len() != before;
            }
        }
        if is_known {
            Ok(())
        } else {
            Err(Ignored::UnknownCall)
        }
    }

    /// What prevents a commit: the first failed, aborting or unanswered call, in the order of calls.
    #[must_use]
    pub fn first_failed(&self) -> Option<FailedCall> {
        self.calls
            .iter()
            .find_map(|(call, entry)| failed_call(*call, entry))
    }

    /// The first failed call, by the id of the call that was made here. Unanswered calls do not count.
    pub(crate) fn failure(&self) -> Option<FailedCall> {
        let mut answered = self
            .calls
            .iter()
            .filter(|(_, entry)| !matches!(entry, Call::Unanswered));
        answered.find_map(|(call, entry)| {
            let FailedCall { cause, .. } = failed_call(*call, entry)?;
            Some(FailedCall { call: *call, cause })
        })
    }

    /// This ledger, for the reply of the execution that made these calls. `own` is the vote of the execution's own
    /// branch, if it ran one. An unanswered call is reported as failed: the caller above cannot wait for it.
    #[must_use]
    pub fn reply(&self, execution: ExecutionId, own: Option<Voted>) -> Reply {
        let mut reply = Reply {
            execution,
            ..Reply::default()
        };
        if let Some(own) = own {
            reply.add_vote(own);
        }
        for (call, entry) in &self.calls {
            match entry {
                Call::Unanswered | Call::Failed(_) => reply.failed.extend(failed_call(*call, entry)),
                Call::Discarded(prepared) => reply.unnamed.extend(prepared.iter().cloned()),
                // The call itself failed, for whatever reason beneath it. If a caller above discards it, none of its
                // branches may be named, and its other failures do not matter.
                Call::Answered(below) if below.failed.iter().any(|failed| failed.call == *call) => {
                    let cause = below.failed[0].cause.clone();
                    reply.failed.push(FailedCall { call: *call, cause });
                    reply.unnamed.extend(prepared_of(below));
                }
                // Failed calls further down have left out their branches. After a discard the other branches count.
                Call::Answered(below) => {
                    reply.branches.extend(below.branches.iter().cloned());
                    reply.read_only.extend(&below.read_only);
                    reply.failed.extend(below.failed.iter().cloned());
                    below.open.iter().for_each(|calls| reply.add_open(*calls));
                    reply.unnamed.extend(below.unnamed.iter().cloned());
                }
            }
        }
        reply
    }

    // ---- step 4: the outcome ----

    /// The commit requires these locks. `false`: the transaction is no longer open, or would require too many locks.
    pub fn require(&mut self, guards: impl Iterator<Item = Guard>) -> bool {
        let mut all = self.guards.clone();
        all.extend(guards);
        let may = self.state == State::Open && all.len() <= GUARD_COUNT_MAX;
        if may {
            self.guards = all;
        }
        may
    }

    /// The Commit request, ready for the transport; from here on only the log says what became of the transaction.
    ///
    /// # Errors
    /// See [`CommitRefused`]; nothing changed, and the transaction is still open if it was.
    pub fn hand_over(&mut self) -> Result<Commit, CommitRefused> {
        let commit = self.commit()?;
        self.state = State::HandedOver;
        Ok(commit)
    }

    /// The Commit request never reached the transport, or every send of it was refused: the transaction is open again.
    /// The caller must not call this after any other end of the request.
    pub fn take_back(&mut self) {
        if self.state == State::HandedOver {
            self.state = State::Open;
        }
    }

    /// The Commit request was not sent or was refused, as for [`take_back`](Self::take_back), and the user has dropped
    /// the transaction: proposes to abort it.
    pub fn on_undone(&mut self) -> Option<Decide> {
        self.take_back();
        self.on_drop()
    }

    /// A proposal to abort, naming every branch known to have prepared so that it is told at once. After a hand-over
    /// the state stays: the log says whether the commit or the abort came first.
    pub fn propose_abort(&mut self, cause: AbortCause) -> Decide {
        if self.state == State::Open {
            self.state = State::AbortProposed;
        }
        let branches = self.known_prepared();
        self.decide(Proposal::Abort { cause, branches })
    }

    /// The user dropped the transaction. Proposes to abort it, if it is open and any call was made.
    pub fn on_drop(&mut self) -> Option<Decide> {
        if self.state != State::Open || self.is_empty() {
            return None;
        }
        let cause = match self.first_failed() {
            Some(FailedCall { cause, .. }) => cause,
            None => AbortCause::new(AbortKind::Dropped, "dropped without commit"),
        };
        Some(self.propose_abort(cause))
    }

    /// The coordinator has told the transaction's outcome. The first one stands.
    ///
    /// # Errors
    /// [`Ignored::Closed`] if the other outcome was told before.
    pub fn on_decision(&mut self, decision: Decision) -> Result<(), Ignored> {
        match &self.state {
            State::Recorded(first) if *first != decision => Err(Ignored::Closed),
            _ => {
                self.state = State::Recorded(decision);
                Ok(())
            }
        }
    }

    /// The Commit request for the calls as they are now.
    fn commit(&self) -> Result<Commit, CommitRefused> {
        if self.state != State::Open {
            return Err(CommitRefused::Closed);
        }
        if let Some((call, _)) = self
            .calls
            .iter()
            .find(|(_, entry)| matches!(entry, Call::Unanswered))
        {
            return Err(CommitRefused::Unanswered { call: *call });
        }
        if let Some(failed) = self.first_failed() {
            return Err(CommitRefused::RollbackOnly(failed));
        }
        let mut voted: BTreeMap<CallId, (ExecutionId, Option<&NamedBranch>)> = BTreeMap::new();
        let mut open: Vec<OpenCalls> = Vec::new();
        for (call, entry) in &self.calls {
            let Call::Answered(reply) = entry else { continue };
            for calls in &reply.open {
                let opened = calls.branch;
                if opened.call == *call && opened.execution != reply.execution {
                    return Err(CommitRefused::Contradiction { call: opened.call });
                }
                add_calls(&mut open, calls);
            }
            let branches = reply.branches.iter();
            let branches = branches.map(|branch| (branch.call, (branch.execution, Some(branch))));
            let read_only = reply.read_only.iter();
            let read_only = read_only.map(|(call, execution)| (*call, (*execution, None)));
            for (of, vote) in branches.chain(read_only) {
                // A reply answers for one execution of its call. Another execution in it is a bug of a participant.
                let is_foreign = of == *call && vote.0 != reply.execution;
                let is_other = voted.insert(of, vote).is_some_and(|first| first != vote);
                if is_foreign || is_other {
                    return Err(CommitRefused::Contradiction { call: of });
                }
            }
        }
        let branches: Vec<NamedBranch> = voted.values().filter_map(|(_, branch)| branch.cloned()).collect();
        let read_only_count = voted.len() - branches.len();
        if voted.is_empty() && open.is_empty() {
            return Err(CommitRefused::Empty);
        }
        let count = branches.len() + open.len();
        if count > BRANCH_COUNT_MAX {
            return Err(CommitRefused::TooManyBranches { count });
        }
        open.sort_by_key(|calls| (calls.branch.call, calls.branch.execution));
        for (index, calls) in open.iter().enumerate() {
            let OpenBranch { call, call_count, .. } = calls.branch;
            // A call has one branch, which either has voted or is open.
            let is_twice = index > 0 && open[index - 1].branch.call == call;
            if is_twice || voted.contains_key(&call) {
                return Err(CommitRefused::Contradiction { call });
            }
            if calls.count_seen > call_count {
                return Err(CommitRefused::CallCount {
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
        Ok(Commit {
            decide: self.decide(proposal),
            open: open.into_iter().map(|calls| calls.branch).collect(),
        })
    }

    // ---- helpers ----

    /// The first answer of a call stands.
    fn answer(&mut self, call: CallId, answer: Call) -> Result<(), Ignored> {
        if self.state != State::Open {
            return Err(Ignored::Closed);
        }
        let entry = self.calls.get_mut(&call).ok_or(Ignored::UnknownCall)?;
        match (&*entry, &answer) {
            (Call::Unanswered, _) => {}
            (Call::Answered(first), Call::Answered(other)) if first.execution != other.execution => {
                return Err(Ignored::OtherExecution);
            }
            (Call::Answered(_), _) => return Err(Ignored::SameReply),
            (Call::Failed(_), _) => return Err(Ignored::AfterFailure),
            (Call::Discarded(_), _) => return Err(Ignored::Discarded),
        }
        *entry = answer;
        Ok(())
    }

    fn coordinator(&self) -> Lineage {
        self.lineage
            .expect("without a coordinator there is no call, and nothing to propose")
    }

    fn decide(&self, proposal: Proposal) -> Decide {
        let Self { gtid, deadline, .. } = *self;
        let guards = match &proposal {
            Proposal::Commit { .. } => self.guards.iter().cloned().collect(),
            Proposal::Abort { .. } => Vec::new(),
        };
        Decide {
            lineage: self.coordinator(),
            gtid,
            deadline,
            proposal,
            guards,
        }
    }

    /// Every branch that may hold locks, in order, each once, as many as a record may name.
    fn known_prepared(&self) -> Vec<NamedBranch> {
        let mut known: BTreeMap<(CallId, ExecutionId), NamedBranch> = BTreeMap::new();
        let mut add = |branch: NamedBranch| {
            known.insert((branch.call, branch.execution), branch);
        };
        for entry in self.calls.values() {
            match entry {
                Call::Answered(reply) => prepared_of(reply).for_each(&mut add),
                Call::Discarded(prepared) => prepared.iter().cloned().for_each(&mut add),
                Call::Unanswered | Call::Failed(_) => {}
            }
        }
        known.into_values().take(BRANCH_COUNT_MAX).collect()
    }
}

impl Reply {
    /// The reply of one branch that made no calls of its own.
    #[must_use]
    pub fn of(voted: Voted) -> Self {
        let mut reply = Self {
            execution: voted.branch().execution,
            ..Self::default()
        };
        reply.add_vote(voted);
        reply
    }

    /// Adds what a branch voted. A vote to abort counts like a failed call, and is discarded like one.
    pub fn add_vote(&mut self, voted: Voted) {
        let BranchVote {
            branch: BranchId { call, execution, .. },
            resource,
            vote,
        } = voted.into_vote();
        match vote {
            Vote::Commit { proof } => self.branches.push(NamedBranch {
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

    /// Adds these calls to those that the reply counts for the same open branch.
    pub fn add_open(&mut self, calls: OpenCalls) {
        add_calls(&mut self.open, &calls);
    }
}

fn unanswered() -> AbortCause {
    AbortCause::new(AbortKind::RollbackOnly, "the call was left unanswered")
}

fn prepared_of(reply: &Reply) -> impl Iterator<Item = NamedBranch> + '_ {
    let open = reply.open.iter().map(OpenCalls::named);
    let known = reply.branches.iter().chain(&reply.unnamed).cloned();
    known.chain(open)
}

/// Adds these calls to those that are counted for the same open branch.
fn add_calls(all: &mut Vec<OpenCalls>, calls: &OpenCalls) {
    if let Some(known) = all.iter_mut().find(|known| known.is_same(calls)) {
        let sum = known.branch.call_count.saturating_add(calls.branch.call_count);
        known.branch.call_count = sum;
        known.count_seen = known.count_seen.max(calls.count_seen);
    } else {
        all.push(*calls);
    }
}

fn failed_call(call: CallId, entry: &Call) -> Option<FailedCall> {
    match entry {
        Call::Discarded(_) => None,
        Call::Unanswered => Some(FailedCall {
            call,
            cause: unanswered(),
        }),
        Call::Failed(cause) => Some(FailedCall {
            call,
            cause: cause.clone(),
        }),
        Call::Answered(reply) => reply.failed.first().cloned(),
    }
}

#[cfg(test)]
mod tests;
