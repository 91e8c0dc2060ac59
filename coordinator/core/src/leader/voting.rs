//! Vote collection for shared branches (the prepare phase of two-phase commit). Their local transactions
//! are still open at commit, so the leader asks them to prepare.
//!
//! The leader sends all requests in parallel, each to the branch's *instance*: the process that holds the
//! local transaction. It proposes commit when all branches have voted, and abort as soon as a branch votes
//! abort, an instance disappears or the deadline passes. Nothing is logged before the proposal: after a
//! failover, the initiator resends its request, the new leader asks again, and the instances repeat their
//! votes. Votes decide nothing: the first outcome in the log wins, regardless of later votes.

use super::deliveries::Deliveries;
use super::history::{DecisionEvent, PendingReport};
use super::proposals::DecideRequest;
use super::queue::CommandOrigin;
use super::reads::Requester;
use super::rejections::{invalid, overloaded};
use super::{LeaderContext, LeaderState};
use crate::clocks::DeadlineClock;
use crate::effects::{Effects, Unsynced};
use crate::ignored::IgnoreReason;
use crate::time::Timestamp;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use bytes::Bytes;
use synod_proto::command::{Decide, Proposal};
use synod_proto::ids::{CallId, ExecutionId, Gtid, InstanceId, SessionId};
use synod_proto::limits::MAX_DEADLINE_MS;
use synod_proto::routing::{RoutedBranch, RoutingHints};
use synod_proto::session::{
    AbortCause, AbortKind, BranchVote, Decision, Rejection, SessionResponse, SharedBranch, Vote,
};

/// Maximum number of commit requests collecting votes. Further ones are rejected as overloaded.
const MAX_PENDING: usize = 16_384;

/// Interval between prepare retries, in microseconds. A live session loses no messages, and a new session of
/// the same instance is asked immediately, so this timer only covers undetected losses.
const PREPARE_RETRY_US: u64 = 1_000_000;

/// Time without a session after which an instance's branches count as lost, in microseconds: enough to find a
/// new leader, but well below the default deadline. A restarted process is a new instance without those
/// branches.
const ABSENCE_US: u64 = 3_000_000;

const _: () = assert!(PREPARE_RETRY_US < ABSENCE_US && ABSENCE_US < MAX_DEADLINE_MS * 1000);

type BranchKey = (CallId, ExecutionId);

/// Voting state of one shared branch.
#[derive(Clone, Debug, Hash)]
struct AwaitedVote {
    shared: SharedBranch,
    vote: Option<Vote>,
    sent_at: Option<Timestamp>,
    absent_since: Option<Timestamp>,
}

/// A commit request waiting for votes or for the log.
#[derive(Clone, Debug, Hash)]
struct VotingCommit {
    /// The initiator's encoded proposal, with the branches that had already voted. A retry has the same
    /// bytes.
    command: Bytes,
    decide: Decide,
    hints: RoutingHints,
    /// `None` once it is in the history.
    report: Option<PendingReport>,
    awaited: BTreeMap<BranchKey, AwaitedVote>,
    waiting: Vec<Requester>,
    since: Timestamp,
    /// The cause, once the transaction must be aborted.
    abort: Option<AbortCause>,
    is_proposed: bool,
}

impl VotingCommit {
    fn shared_branches(&self) -> impl Iterator<Item = SharedBranch> + '_ {
        self.awaited.values().map(|one| one.shared)
    }

    /// Returns the outcome to propose, if the votes determine one.
    fn proposal(&self) -> Option<(Decide, RoutingHints)> {
        let Proposal::Commit {
            branches,
            read_only_count,
        } = &self.decide.proposal
        else {
            return None;
        };
        let (proposal, hints) = if let Some(cause) = &self.abort {
            // Omit the shared branches: `conclude_voting` notifies them, whichever proposal aborts.
            let (mut cause, branches) = (cause.clone(), branches.clone());
            // A vote can quote a database's error, which only the initiator gets (T31).
            if self
                .awaited
                .values()
                .any(|one| matches!(one.vote, Some(Vote::Abort { .. })))
            {
                cause.text.clear();
            }
            (Proposal::Abort { cause, branches }, self.hints.clone())
        } else {
            let mut branches: Vec<RoutedBranch> = self.hints.join(branches).collect();
            let mut read_only_count = *read_only_count;
            for one in self.awaited.values() {
                match one.vote.as_ref()? {
                    Vote::Commit => branches.push(RoutedBranch::from(&one.shared)),
                    Vote::ReadOnly => read_only_count = read_only_count.saturating_add(1),
                    Vote::Abort { .. } => return None,
                }
            }
            branches.sort_by_key(|routed| (routed.branch.call, routed.branch.execution));
            let (branches, hints) = RoutingHints::split(branches);
            let commit = Proposal::Commit {
                branches,
                read_only_count,
            };
            (commit, hints)
        };
        let decide = Decide {
            proposal,
            ..self.decide.clone()
        };
        Some((decide, hints))
    }

    /// Adds the text of the vote that has caused an abort to the recorded decision.
    fn explain(&self, decision: &Decision) -> Decision {
        match (decision, &self.abort) {
            (Decision::Aborted(recorded), Some(own))
                if (recorded.kind, recorded.branch) == (own.kind, own.branch) =>
            {
                Decision::Aborted(own.clone())
            }
            _ => decision.clone(),
        }
    }

    fn set_abort_cause(&mut self, kind: AbortKind, shared: SharedBranch, text: impl Into<String>) {
        self.abort
            .get_or_insert_with(|| AbortCause::new(kind, text).with_branch(shared.call, shared.execution));
    }
}

/// The commit requests waiting for votes.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct VoteCollector {
    pending: BTreeMap<Gtid, VotingCommit>,
}

impl VoteCollector {
    pub(super) fn count(&self) -> usize {
        self.pending.len()
    }

    /// Asks the shared branches of a commit request to prepare, each at its own instance. A duplicate request
    /// joins the pending one.
    pub(super) fn begin(
        &mut self,
        cx: &mut LeaderContext<'_>,
        requester: Requester,
        proposed: DecideRequest,
        decide: Decide,
        shared_branches: Vec<SharedBranch>,
        deliveries: &Deliveries,
    ) -> Result<(), Rejection> {
        let DecideRequest {
            command,
            hints,
            report,
        } = proposed;
        let (gtid, now) = (decide.gtid, cx.now.monotonic);
        if let Some(pending) = self.pending.get_mut(&gtid) {
            if pending.command != command || !pending.shared_branches().eq(shared_branches) {
                let text = format!("a commit of {gtid} with different branches is already being prepared");
                return Err(invalid(text));
            }
            // A retry, on a new session of the same process or after a lost response.
            if !pending.waiting.contains(&requester) {
                pending.waiting.push(requester);
            }
            return Ok(());
        }
        if self.pending.len() >= MAX_PENDING {
            return Err(overloaded("commits waiting for votes"));
        }
        let awaited = shared_branches.into_iter().map(|branch| {
            let one = AwaitedVote {
                shared: branch,
                vote: None,
                sent_at: None,
                absent_since: None,
            };
            ((branch.call, branch.execution), one)
        });
        let mut pending = VotingCommit {
            command,
            decide,
            hints,
            report: Some(report),
            awaited: awaited.collect(),
            waiting: Vec::from([requester]),
            since: now,
            abort: None,
            is_proposed: false,
        };
        for one in pending.awaited.values_mut() {
            send_prepare(deliveries, gtid, one, now, cx.effects);
        }
        self.pending.insert(gtid, pending);
        Ok(())
    }

    /// Asks the instance's branches that have not voted to prepare, after it has attached a session.
    pub(super) fn resend_prepares(
        &mut self,
        instance: InstanceId,
        deliveries: &Deliveries,
        now: Timestamp,
        effects: &mut Effects<Unsynced>,
    ) {
        for (gtid, pending) in &mut self.pending {
            for one in pending.awaited.values_mut() {
                if one.shared.instance == instance && one.vote.is_none() {
                    send_prepare(deliveries, *gtid, one, now, effects);
                }
            }
        }
    }

    /// Records a vote. The first one counts, and the instance repeats it on retries. Ignores a vote that is
    /// late, a duplicate, or from the wrong instance.
    fn note_vote(&mut self, voter: Option<InstanceId>, voted: BranchVote) -> Result<(), IgnoreReason> {
        let BranchVote {
            branch,
            resource,
            vote,
        } = voted;
        let unknown = IgnoreReason::UnknownVote;
        let pending = self.pending.get_mut(&branch.gtid).ok_or(unknown)?;
        let key = (branch.call, branch.execution);
        let one = pending.awaited.get_mut(&key).ok_or(unknown)?;
        let is_from_owner = voter == Some(one.shared.instance);
        if !is_from_owner || one.shared.resource != resource || one.vote.is_some() || pending.is_proposed {
            return Err(unknown);
        }
        let shared = one.shared;
        let abort = match &vote {
            Vote::Abort { cause } => Some(cause.clone()),
            Vote::Commit | Vote::ReadOnly => None,
        };
        one.vote = Some(vote);
        if let Some(cause) = abort {
            pending.set_abort_cause(AbortKind::VotedAbort, shared, cause);
        }
        Ok(())
    }

    /// Retries prepare requests, and aborts on an expired deadline or a lost instance. Deadlines are checked
    /// against `clock`.
    fn on_heartbeat(
        &mut self,
        now: Timestamp,
        clock: DeadlineClock,
        deliveries: &Deliveries,
        effects: &mut Effects<Unsynced>,
    ) {
        for (gtid, pending) in &mut self.pending {
            if pending.is_proposed || pending.abort.is_some() {
                continue;
            }
            let is_late = clock.time_for(*gtid) >= pending.decide.deadline
                || now.since(pending.since) >= MAX_DEADLINE_MS * 1000;
            let mut lost = None;
            for one in pending.awaited.values_mut() {
                if one.vote.is_some() {
                    continue;
                }
                if is_late {
                    lost = Some((
                        AbortKind::Deadline,
                        one.shared,
                        "the branch did not vote before the deadline",
                    ));
                    break;
                }
                if deliveries
                    .session_of(one.shared.resource, one.shared.instance)
                    .is_some()
                {
                    one.absent_since = None;
                    if one.sent_at.is_none_or(|at| now.since(at) >= PREPARE_RETRY_US) {
                        send_prepare(deliveries, *gtid, one, now, effects);
                    }
                } else if now.since(*one.absent_since.get_or_insert(now)) >= ABSENCE_US {
                    let text = "the instance that holds the shared branch is gone";
                    lost = Some((AbortKind::VotedAbort, one.shared, text));
                    break;
                }
            }
            if let Some((kind, shared, text)) = lost {
                let text = if kind == AbortKind::VotedAbort {
                    format!("{text} ({})", shared.instance)
                } else {
                    text.into()
                };
                pending.set_abort_cause(kind, shared, text);
            }
        }
    }

    fn ready(&self, gtid: Gtid) -> Option<(Decide, RoutingHints)> {
        let pending = self.pending.get(&gtid)?;
        (!pending.is_proposed).then(|| pending.proposal()).flatten()
    }

    pub(super) fn take_report(&mut self, gtid: Gtid) -> Option<PendingReport> {
        self.pending.get_mut(&gtid)?.report.take()
    }

    /// Returns the shared branches of a transaction's commit request, if it has one.
    pub(super) fn shared_branches(&self, gtid: Gtid) -> impl Iterator<Item = RoutedBranch> {
        let shared = self
            .pending
            .get(&gtid)
            .into_iter()
            .flat_map(VotingCommit::shared_branches);
        shared.map(|one| RoutedBranch::from(&one))
    }

    /// Removes the session's waiters. Its commit requests continue, since they were already submitted.
    pub(super) fn close_session(&mut self, session: SessionId) {
        for pending in self.pending.values_mut() {
            pending.waiting.retain(|(waiting, _)| *waiting != session);
        }
    }

    pub(super) fn take_waiting(&mut self) -> Vec<Requester> {
        core::mem::take(&mut self.pending)
            .into_values()
            .flat_map(|pending| pending.waiting)
            .collect()
    }
}

impl LeaderState {
    pub(super) fn on_voted(&mut self, cx: &mut LeaderContext<'_>, session: SessionId, voted: BranchVote) {
        let gtid = voted.branch.gtid;
        match self.voting.note_vote(self.instance_of(session), voted) {
            Ok(()) => self.propose_prepared(cx, gtid),
            Err(reason) => cx.ignore(reason),
        }
    }

    /// Runs at each heartbeat: retries or times out branches, and retries proposals that found the queue
    /// full.
    pub(super) fn advance_voting(&mut self, cx: &mut LeaderContext<'_>) {
        if self.voting.count() == 0 {
            return;
        }
        let clock = self.deadline_clock(cx);
        self.voting
            .on_heartbeat(cx.now.monotonic, clock, &self.deliveries, cx.effects);
        for gtid in self.voting.pending.keys().copied().collect::<Vec<_>>() {
            self.propose_prepared(cx, gtid);
        }
    }

    /// Proposes the outcome once the votes determine it. If the queue is full, the next heartbeat retries:
    /// the branches are already prepared, so a rejection would not help.
    fn propose_prepared(&mut self, cx: &LeaderContext<'_>, gtid: Gtid) {
        if let Some((decide, hints)) = self.voting.ready(gtid) {
            let origin = CommandOrigin::Votes(hints, cx.now.monotonic);
            let pushed = self.queue.push(decide.encode(), origin, &cx.config.limits);
            if let Some(pending) = self.voting.pending.get_mut(&gtid) {
                pending.is_proposed = pushed.is_ok();
            }
        }
    }

    /// Completes the commit request once the log has an outcome, regardless of who proposed it.
    pub(super) fn conclude_voting(&mut self, cx: &mut LeaderContext<'_>, gtid: Gtid, decision: &Decision) {
        let Some(pending) = self.voting.pending.remove(&gtid) else {
            return;
        };
        // Without a record, the gtid fell below the watermark while in flight, which the decision reports.
        let decision = cx.machine.outcomes().record(gtid).map_or_else(
            || decision.clone(),
            |record| {
                let shared_branches: Vec<SharedBranch> = pending.shared_branches().collect();
                record.decision_for(&pending.decide.proposal, &shared_branches)
            },
        );
        // Another session's proposal was decided first.
        if let Some(report) = &pending.report {
            let event = DecisionEvent {
                gtid,
                decision: &decision,
                decided_at: cx.now.wall,
                is_first: false,
            };
            let shared = pending.shared_branches().map(|one| RoutedBranch::from(&one));
            self.record_history(cx, event, Some(report), shared);
        }
        let explained = pending.explain(&decision);
        for (session, request) in &pending.waiting {
            let (request, decision) = (*request, explained.clone());
            cx.effects
                .respond(*session, SessionResponse::Recorded { request, decision });
        }
        if matches!(decision, Decision::Aborted(_)) {
            let shared = pending
                .awaited
                .values()
                .map(|one| RoutedBranch::from(&one.shared));
            self.deliveries.send_routed_abort(gtid, shared, cx.effects);
        }
    }
}

/// Sends `Prepare` to the branch's instance, if it has a session that is attached to the branch's database. Any
/// service can announce an instance id, but only the owner can attach the database (T20).
fn send_prepare(
    deliveries: &Deliveries,
    gtid: Gtid,
    one: &mut AwaitedVote,
    now: Timestamp,
    effects: &mut Effects<Unsynced>,
) {
    let shared = one.shared;
    let Some(session) = deliveries.session_of(shared.resource, shared.instance) else {
        return;
    };
    one.sent_at = Some(now);
    let response = SessionResponse::Prepare {
        branch: gtid.branch(shared.call, shared.execution),
        resource: shared.resource,
        token: shared.token,
        call_count: shared.call_count,
    };
    effects.respond(session, response);
}
