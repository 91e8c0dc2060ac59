//! Voting (step 3). Some branches of a commit request may still have their local transactions open. The leader asks
//! these to prepare.
//!
//! It asks all of them at once, each at its *instance*: the process that has the local transaction open. When every
//! branch has voted, the leader proposes to commit. It proposes to abort as soon as a branch votes so, an instance has
//! gone, or the deadline passes. The log knows nothing of this before the proposal: the initiator sends the same
//! request to a new leader, which asks again, and the instances answer the same. Votes decide nothing: the first
//! outcome in the log counts, whatever votes come later.

use super::queue::Origin;
use super::requests::{Asked, invalid, overloaded};
use super::{Context, Leadership};
use crate::clocks::DeadlineClock;
use crate::effects::{Effects, Unsynced};
use crate::ignored::Ignored;
use crate::time::Timestamp;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use bytes::Bytes;
use synod_proto::command::{Decide, NamedBranch, Proposal};
use synod_proto::ids::{CallId, ExecutionId, Gtid, InstanceId, SessionId};
use synod_proto::limits::DEADLINE_MS_MAX;
use synod_proto::session::{
    AbortCause, AbortKind, BranchVote, Decision, OpenBranch, Outcome, Refusal, Response, Vote,
};

/// The most commit requests that collect votes at a time. What comes beyond is told to try again.
const PENDING_COUNT_MAX: usize = 16_384;

/// The wait before an instance is asked again, in microseconds. A session loses nothing while it lasts, and a new
/// session of the same instance is asked at once. This timer covers losses that neither side noticed.
const REPEAT_US: u64 = 1_000_000;

/// How long an instance may be without a session before its branches count as lost, in microseconds: long enough to
/// find a new leader, short against the default deadline. A restarted process is another instance, without them.
const ABSENCE_US: u64 = 3_000_000;

const _: () = assert!(REPEAT_US < ABSENCE_US && ABSENCE_US < DEADLINE_MS_MAX * 1000);

type Key = (CallId, ExecutionId);

/// One open branch of a commit request.
#[derive(Clone, Debug, Hash)]
struct Awaited {
    open: OpenBranch,
    vote: Option<Vote>,
    asked_at: Option<Timestamp>,
    absent_since: Option<Timestamp>,
}

/// A commit request that waits for votes, or for the log.
#[derive(Clone, Debug, Hash)]
struct Pending {
    /// The proposal in the initiator's bytes, with the branches that have voted. A repeated request has the same bytes.
    command: Bytes,
    decide: Decide,
    awaited: BTreeMap<Key, Awaited>,
    waiting: Vec<Asked>,
    since: Timestamp,
    /// Why it is to be aborted, once it is.
    abort: Option<AbortCause>,
    is_proposed: bool,
}

impl Pending {
    fn open(&self) -> impl Iterator<Item = OpenBranch> + '_ {
        self.awaited.values().map(|one| one.open)
    }

    /// What is to be proposed now, if anything is.
    fn proposal(&self) -> Option<Decide> {
        let Proposal::Commit {
            branches,
            read_only_count,
        } = &self.decide.proposal
        else {
            return None;
        };
        let proposal = if let Some(cause) = &self.abort {
            // The open branches are not named: only their instances know them, and are told through their own sessions.
            let (cause, branches) = (cause.clone(), branches.clone());
            Proposal::Abort { cause, branches }
        } else {
            let mut branches = branches.clone();
            let mut read_only_count = *read_only_count;
            for one in self.awaited.values() {
                match one.vote.as_ref()? {
                    Vote::Commit { proof } => branches.push(NamedBranch {
                        call: one.open.call,
                        execution: one.open.execution,
                        resource: one.open.resource,
                        proof: *proof,
                    }),
                    Vote::ReadOnly => read_only_count = read_only_count.saturating_add(1),
                    Vote::Abort { .. } => return None,
                }
            }
            branches.sort_by_key(|branch| (branch.call, branch.execution));
            Proposal::Commit {
                branches,
                read_only_count,
            }
        };
        Some(Decide {
            proposal,
            ..self.decide.clone()
        })
    }

    fn give_up(&mut self, kind: AbortKind, open: OpenBranch, text: impl Into<String>) {
        self.abort
            .get_or_insert_with(|| AbortCause::new(kind, text).with_branch(open.call, open.execution));
    }
}

/// The commit requests that wait for votes, and where each instance is.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Voting {
    pending: BTreeMap<Gtid, Pending>,
    instances: BTreeMap<InstanceId, SessionId>,
    sessions: BTreeMap<SessionId, InstanceId>,
}

impl Voting {
    pub(super) fn count(&self) -> usize {
        self.pending.len()
    }

    /// Asks the open branches of a commit request to vote, each through its own instance. If the same request waits
    /// already, this one waits with it.
    pub(super) fn begin(
        &mut self,
        now: Timestamp,
        asked: Asked,
        (command, decide): (Bytes, Decide),
        open: Vec<OpenBranch>,
        effects: &mut Effects<Unsynced>,
    ) -> Result<(), Refusal> {
        let gtid = decide.gtid;
        if let Some(pending) = self.pending.get_mut(&gtid) {
            if pending.command != command || !pending.open().eq(open) {
                let text = format!("a commit of {gtid} with other branches is being prepared");
                return Err(invalid(text));
            }
            // Repeated on a new session of the same process, or by a client that lost its answer.
            if !pending.waiting.contains(&asked) {
                pending.waiting.push(asked);
            }
            return Ok(());
        }
        if self.pending.len() >= PENDING_COUNT_MAX {
            return Err(overloaded("commits that wait for votes"));
        }
        let awaited = open.into_iter().map(|open| {
            let one = Awaited {
                open,
                vote: None,
                asked_at: None,
                absent_since: None,
            };
            ((open.call, open.execution), one)
        });
        let mut pending = Pending {
            command,
            decide,
            awaited: awaited.collect(),
            waiting: Vec::from([asked]),
            since: now,
            abort: None,
            is_proposed: false,
        };
        for one in pending.awaited.values_mut() {
            ask(&self.instances, gtid, one, now, effects);
        }
        self.pending.insert(gtid, pending);
        Ok(())
    }

    /// From now on, this session speaks for the instance. Asks all branches of the instance that have not voted.
    pub(super) fn introduce(
        &mut self,
        session: SessionId,
        instance: InstanceId,
        now: Timestamp,
        effects: &mut Effects<Unsynced>,
    ) {
        if let Some(former) = self.sessions.insert(session, instance)
            && former != instance
            && self.instances.get(&former) == Some(&session)
        {
            self.instances.remove(&former);
        }
        if self.instances.insert(instance, session) == Some(session) {
            return;
        }
        for (gtid, pending) in &mut self.pending {
            for one in pending.awaited.values_mut() {
                if one.open.instance == instance && one.vote.is_none() {
                    ask(&self.instances, *gtid, one, now, effects);
                }
            }
        }
    }

    /// A branch has voted. The first vote counts, and its instance repeats the same one. A vote that nobody waits for
    /// is late, repeated, or of another instance than was asked.
    fn note_vote(&mut self, session: SessionId, voted: BranchVote) -> Result<(), Ignored> {
        let BranchVote {
            branch,
            resource,
            vote,
        } = voted;
        let unknown = Ignored::UnknownVote;
        let pending = self.pending.get_mut(&branch.gtid).ok_or(unknown)?;
        let key = (branch.call, branch.execution);
        let one = pending.awaited.get_mut(&key).ok_or(unknown)?;
        let is_its_own = self.sessions.get(&session) == Some(&one.open.instance);
        if !is_its_own || one.open.resource != resource || one.vote.is_some() || pending.is_proposed {
            return Err(unknown);
        }
        let open = one.open;
        let abort = match &vote {
            Vote::Abort { cause } => Some(cause.clone()),
            Vote::Commit { .. } | Vote::ReadOnly => None,
        };
        one.vote = Some(vote);
        if let Some(cause) = abort {
            pending.give_up(AbortKind::VotedAbort, open, cause);
        }
        Ok(())
    }

    /// Asks branches again that have not voted, and gives up those that cannot. Deadlines are compared with `clock`.
    fn on_heartbeat(&mut self, now: Timestamp, clock: DeadlineClock, effects: &mut Effects<Unsynced>) {
        for (gtid, pending) in &mut self.pending {
            if pending.is_proposed || pending.abort.is_some() {
                continue;
            }
            let is_late = clock.of(*gtid) >= pending.decide.deadline
                || now.since(pending.since) >= DEADLINE_MS_MAX * 1000;
            let mut lost = None;
            for one in pending.awaited.values_mut() {
                if one.vote.is_some() {
                    continue;
                }
                if is_late {
                    lost = Some((
                        AbortKind::Deadline,
                        one.open,
                        "the branch had not voted at the deadline",
                    ));
                    break;
                }
                if self.instances.contains_key(&one.open.instance) {
                    one.absent_since = None;
                    if one.asked_at.is_none_or(|at| now.since(at) >= REPEAT_US) {
                        ask(&self.instances, *gtid, one, now, effects);
                    }
                } else if now.since(*one.absent_since.get_or_insert(now)) >= ABSENCE_US {
                    let text = "the instance that holds the open branch is gone";
                    lost = Some((AbortKind::VotedAbort, one.open, text));
                    break;
                }
            }
            if let Some((kind, open, text)) = lost {
                let text = if kind == AbortKind::VotedAbort {
                    format!("{text} ({})", open.instance)
                } else {
                    text.into()
                };
                pending.give_up(kind, open, text);
            }
        }
    }

    fn ready(&self, gtid: Gtid) -> Option<Decide> {
        let pending = self.pending.get(&gtid)?;
        (!pending.is_proposed).then(|| pending.proposal()).flatten()
    }

    /// Tells the instances of an aborted request, once. Open branches that do not hear it end by themselves.
    fn tell_abort(&self, pending: &Pending, effects: &mut Effects<Unsynced>) {
        for open in pending.open() {
            if let Some(session) = self.instances.get(&open.instance) {
                let response = Response::Deliver {
                    branch: pending.decide.gtid.branch(open.call, open.execution),
                    resource: open.resource,
                    outcome: Outcome::Aborted,
                    proof: 0,
                };
                effects.tell(*session, response);
            }
        }
    }

    /// Nobody waits on this session any more. Its commit requests go on, since they were handed over.
    pub(super) fn close_session(&mut self, session: SessionId) {
        if let Some(instance) = self.sessions.remove(&session)
            && self.instances.get(&instance) == Some(&session)
        {
            self.instances.remove(&instance);
        }
        for pending in self.pending.values_mut() {
            pending.waiting.retain(|(waiting, _)| *waiting != session);
        }
    }

    pub(super) fn take_waiting(&mut self) -> Vec<Asked> {
        core::mem::take(&mut self.pending)
            .into_values()
            .flat_map(|pending| pending.waiting)
            .collect()
    }
}

impl Leadership {
    pub(super) fn on_voted(&mut self, cx: &mut Context<'_>, session: SessionId, voted: BranchVote) {
        let gtid = voted.branch.gtid;
        match self.voting.note_vote(session, voted) {
            Ok(()) => self.propose_prepared(cx, gtid),
            Err(reason) => cx.ignore(reason),
        }
    }

    /// At each heartbeat, asks branches again or gives them up, and proposes what found no room in the log's queue.
    pub(super) fn advance_voting(&mut self, cx: &mut Context<'_>) {
        if self.voting.count() == 0 {
            return;
        }
        let clock = self.deadline_clock(cx);
        self.voting.on_heartbeat(cx.now.monotonic, clock, cx.effects);
        for gtid in self.voting.pending.keys().copied().collect::<Vec<_>>() {
            self.propose_prepared(cx, gtid);
        }
    }

    /// Proposes the outcome that the votes lead to, once there are enough. If the queue is full, the leader tries again
    /// at the next heartbeat: the branches are prepared, and a refusal would help nobody.
    fn propose_prepared(&mut self, cx: &Context<'_>, gtid: Gtid) {
        if let Some(decide) = self.voting.ready(gtid) {
            let pushed = self
                .queue
                .push(decide.encode(), Origin::Internal, &cx.config.limits);
            if let Some(pending) = self.voting.pending.get_mut(&gtid) {
                pending.is_proposed = pushed.is_ok();
            }
        }
    }

    /// The log has an outcome: the request is over, whoever proposed what.
    pub(super) fn conclude_voting(&mut self, cx: &mut Context<'_>, gtid: Gtid, decision: &Decision) {
        let Some(pending) = self.voting.pending.remove(&gtid) else {
            return;
        };
        // Without a record the gtid fell below the watermark on the way, and the decision says so.
        let decision = cx.machine.outcomes().record(gtid).map_or_else(
            || decision.clone(),
            |record| {
                let open: Vec<OpenBranch> = pending.open().collect();
                record.decision_for(&pending.decide.proposal, &open)
            },
        );
        for (session, request) in &pending.waiting {
            let (request, decision) = (*request, decision.clone());
            cx.effects
                .tell(*session, Response::Recorded { request, decision });
        }
        if matches!(decision, Decision::Aborted(_)) {
            self.voting.tell_abort(&pending, cx.effects);
        }
    }
}

/// Sends Prepare to the branch's instance, if it has a session.
fn ask(
    instances: &BTreeMap<InstanceId, SessionId>,
    gtid: Gtid,
    one: &mut Awaited,
    now: Timestamp,
    effects: &mut Effects<Unsynced>,
) {
    let open = one.open;
    let Some(session) = instances.get(&open.instance) else {
        return;
    };
    one.asked_at = Some(now);
    let response = Response::Prepare {
        branch: gtid.branch(open.call, open.execution),
        resource: open.resource,
        token: open.token,
        call_count: open.call_count,
    };
    effects.tell(*session, response);
}
