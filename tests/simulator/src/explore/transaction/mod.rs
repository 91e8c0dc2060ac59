//! The transaction model: one transaction with two branches, from the first call to the last acknowledgement.
//!
//! There are four processes: the coordinator (one or three real replicas, see [`cluster`]), an initiator (the
//! real vote tracking and session), and two participants (the real session, the real gate between prepare and
//! vote, and a database of a few rows). In the initial state, the sessions are attached and both calls are in
//! flight. As in the Paxos model, any message can arrive at any later time, never, or repeatedly: calls
//! (which then run as further executions, T2), their responses with votes, coordinator requests and
//! responses, deliveries and acknowledgements. Only a closed stream delivers nothing more.
//!
//! **Invariants**, checked after every step: the log never holds two outcomes; a branch has committed only if
//! the record names it; it has rolled back only if the log holds an abort, or a commit that does not name it;
//! a named branch is prepared or committed; at most one execution of a call commits; the initiator receives
//! the log's outcome, and only after it is logged; a commit names both calls; a commit counts as delivered
//! only when both branches have committed. **Liveness** is checked from every terminal state and every
//! [`TransactionBounds::heal_every`]th state: once faults stop, with or without the initiator, every branch is resolved,
//! the outcome table has nothing unfinished, the initiator knows the outcome, and money is conserved.
//!
//! **Simplifications.** The coordinator responds to a request in the step in which it arrives, or crashes
//! while handling it; followers are not queried. A branch prepares in the step in which its call arrives;
//! cancelled work, read-only branches and abort votes from the work itself are left to other tests. A
//! database responds immediately. A participant's wall clock is constant. Either a session's next timer fires
//! or, after a long delay, all of them do; states that differ only in the lengths of delays count as one.
//!
//! **Ways to break it**: `tests/mutations/README.md` lists the mutations that this model detects. Other
//! changes worth trying in the core: let the last `Decide` win, respond to `Inquire` per gtid, finish a
//! delivery on the first acknowledgement, or drop unfinished deliveries when the leader changes.

pub mod cluster;
pub mod event;
pub mod initiator;
pub mod participant;
pub mod process;
pub mod session;

use super::pool::TransitionCache;
use super::search::{ActionViolation, Model, Successors};
use cluster::{LoggedOutcome, ModelCluster};
use event::{BEGIN, EntryDurability, ProcessRole, TransactionEvent};
use initiator::ModelInitiator;
use participant::{ModelBranchState, ModelParticipant};
use process::{ProcessObservation, TransactionProcess};
use std::collections::{BTreeSet, VecDeque};
use synod_proto::command::BranchRef;
use synod_proto::ids::{BranchId, CallId, ClusterId, ExecutionId, Gtid};
use synod_proto::session::Outcome;

/// Number of words in a state before its messages: the processes, then the consumed bounds.
const HEAD: usize = 5;
/// Maximum number of rounds of all timers until every branch must be resolved.
const MAX_HEAL_ROUNDS: usize = 40;
/// Maximum number of messages in one such round.
const MAX_HEAL_MESSAGES: usize = 2000;

/// Limits on how often each kind of event may occur. Each must be below 16.
#[derive(Clone, Copy, Debug)]
pub struct TransactionBounds {
    /// Number of coordinator replicas.
    pub replica_count: u8,
    /// Maximum number of executions per call.
    pub max_executions: u64,
    /// Total number of session timeouts.
    pub timer_count: u32,
    /// Number of times that the coordinator's timers fire.
    pub wait_count: u32,
    pub leader_crash_count: u32,
    pub crash_count: u32,
    pub may_be_late: bool,
    /// Liveness is checked from one in this many states.
    pub heal_every: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct TransactionBudget(u32);

impl TransactionBudget {
    const TIMER: u32 = 0;
    const WAIT: u32 = 1;
    const LEADER_CRASH: u32 = 2;
    const CRASH: u32 = 3;

    fn count(self, what: u32) -> u32 {
        (self.0 >> (4 * what)) & 15
    }

    fn one_more(self, what: u32) -> Self {
        Self(self.0 + (1 << (4 * what)))
    }
}

#[derive(Debug)]
pub struct TransactionModel {
    bounds: TransactionBounds,
    transitions: TransitionCache<TransactionProcess>,
    checked_count: u64,
    observations: BTreeSet<&'static str>,
}

impl TransactionModel {
    pub fn new(bounds: TransactionBounds) -> Self {
        Self {
            bounds,
            transitions: TransitionCache::new(),
            checked_count: 0,
            observations: BTreeSet::new(),
        }
    }

    /// Returns the situations that were reached at least once. They guard against invariants that hold only
    /// vacuously.
    pub fn observations(&self) -> &BTreeSet<&'static str> {
        &self.observations
    }

    fn record_observations(&mut self, locals: &[u32]) {
        let mut seen = Vec::new();
        let (recorded, is_finished, is_late) = self.recorded(locals);
        let rows = || {
            ProcessRole::PARTICIPANTS
                .into_iter()
                .flat_map(|role| self.rows(locals, role))
        };
        match recorded {
            Some(LoggedOutcome::Committed(_)) => {
                seen.push("a commit in the log");
                if is_finished {
                    seen.push("a commit delivered everywhere");
                }
                if is_late {
                    seen.push("a commit in the log after the deadline");
                }
                if rows().any(|(_, row)| *row == ModelBranchState::RolledBack) {
                    seen.push("an execution that the commit does not name, rolled back");
                }
            }
            Some(LoggedOutcome::Aborted) => {
                seen.push("an abort in the log");
                if matches!(
                    self.transitions.observe(locals[ProcessRole::Initiator.index()]),
                    ProcessObservation::Initiator { is_open: true, .. }
                ) {
                    seen.push("an abort by an inquiry");
                }
            }
            None => {}
        }
        if let ProcessObservation::Initiator { outcomes, .. } =
            self.transitions.observe(locals[ProcessRole::Initiator.index()])
        {
            seen.extend(outcomes.iter().map(|outcome| match outcome {
                Outcome::Committed => "a commit reported to the initiator",
                Outcome::Aborted => "an abort reported to the initiator",
            }));
        }
        self.observations.extend(seen);
    }

    fn add_successor(
        &mut self,
        state: &[u32],
        event: &TransactionEvent,
        used: TransactionBudget,
        next: &mut Successors,
    ) -> Result<(), ActionViolation> {
        let event = self.transitions.event(event);
        self.add_successor_by_id(state, event, used, next)
    }

    fn add_successor_by_id(
        &mut self,
        state: &[u32],
        event: u32,
        used: TransactionBudget,
        next: &mut Successors,
    ) -> Result<(), ActionViolation> {
        let index = self.transitions.event_of(event).role().index();
        let successor = self.transitions.successor(state, HEAD, index, event)?;
        if let Some(mut successor) = successor {
            successor[HEAD - 1] = used.0;
            next.push(event, successor);
        }
        Ok(())
    }

    fn rows<'a>(&'a self, locals: &[u32], role: ProcessRole) -> &'a [(BranchId, ModelBranchState)] {
        match self.transitions.observe(locals[role.index()]) {
            ProcessObservation::Participant(rows) => rows,
            _ => &[],
        }
    }

    fn recorded<'a>(&'a self, locals: &[u32]) -> (Option<&'a LoggedOutcome>, bool, bool) {
        match self.transitions.observe(locals[ProcessRole::Coordinator.index()]) {
            ProcessObservation::Coordinator {
                recorded,
                is_finished,
                is_late,
            } => (recorded.as_ref(), *is_finished, *is_late),
            _ => (None, false, false),
        }
    }

    fn check_invariants(&self, locals: &[u32]) -> Result<(), String> {
        let (recorded, is_finished, _) = self.recorded(locals);
        for role in ProcessRole::PARTICIPANTS {
            let rows = self.rows(locals, role);
            for (branch, row) in rows {
                let is_named = names(recorded, *branch);
                match row {
                    ModelBranchState::Committed if !is_named => {
                        return Err(format!(
                            "{role:?} committed {branch}, but the log has {recorded:?}"
                        ));
                    }
                    ModelBranchState::RolledBack if is_named || recorded.is_none() => {
                        return Err(format!(
                            "{role:?} rolled back {branch}, but the log has {recorded:?}"
                        ));
                    }
                    _ => {}
                }
            }
            if rows
                .iter()
                .filter(|(_, row)| *row == ModelBranchState::Committed)
                .count()
                > 1
            {
                return Err(format!("T2: the call to {role:?} committed twice"));
            }
            let Some(LoggedOutcome::Committed(branches)) = recorded else {
                continue;
            };
            let named = branches
                .iter()
                .find(|named| named.resource == ModelParticipant::resource(role));
            let Some(named) = named else {
                return Err(format!("T4: a commit omits the call to {role:?}: {branches:?}"));
            };
            let held = rows
                .iter()
                .find(|(branch, _)| is_same(*branch, named))
                .map(|(_, row)| *row);
            if !matches!(
                held,
                Some(ModelBranchState::Prepared | ModelBranchState::Committed)
            ) {
                return Err(format!(
                    "C1: the log names {named:?}, but {role:?} holds {held:?}"
                ));
            }
            if is_finished && held != Some(ModelBranchState::Committed) {
                return Err(format!(
                    "the commit counts as delivered, but {role:?} holds {held:?}"
                ));
            }
        }
        if let ProcessObservation::Initiator { outcomes, .. } =
            self.transitions.observe(locals[ProcessRole::Initiator.index()])
            && let Some(outcome) = outcomes
                .iter()
                .find(|outcomes| recorded.map(LoggedOutcome::outcome) != Some(**outcomes))
        {
            return Err(format!(
                "the initiator received {outcome}, but the log has {recorded:?}"
            ));
        }
        Ok(())
    }

    fn is_quiescent(&self, locals: &[u32], with_initiator: bool) -> bool {
        let is_quiet = |role| {
            self.rows(locals, role)
                .iter()
                .all(|(_, row)| *row != ModelBranchState::Prepared)
        };
        let knows = match self.transitions.observe(locals[ProcessRole::Initiator.index()]) {
            ProcessObservation::Initiator {
                outcomes,
                has_proposed,
                ..
            } => !with_initiator || !has_proposed || !outcomes.is_empty(),
            _ => true,
        };
        self.recorded(locals).1 && knows && ProcessRole::PARTICIPANTS.into_iter().all(is_quiet)
    }

    /// Checks liveness: stops faults, drops the messages in flight, and fires every timer in turn until every
    /// branch is resolved.
    fn heal(&mut self, state: &[u32], with_initiator: bool) -> Result<(), String> {
        let mut locals = state[..HEAD - 1].to_vec();
        let mut events: VecDeque<u32> = VecDeque::new();
        // Every transport eventually reports a closed stream.
        if let TransactionProcess::Coordinator(cluster) = self.transitions.process(locals[0]) {
            for event in cluster.ended() {
                events.push_back(self.transitions.event(&event));
            }
        }
        if !self.recorded(&locals).2 {
            events.push_back(self.transitions.event(&TransactionEvent::DeadlinePasses));
        }
        for _ in 0..MAX_HEAL_ROUNDS {
            for _ in 0..MAX_HEAL_MESSAGES {
                let Some(event) = events.pop_front() else { break };
                let role = self.transitions.event_of(event).role();
                if role == ProcessRole::Initiator && !with_initiator {
                    continue;
                }
                let step = self.transitions.step(locals[role.index()], event);
                if let Some(text) = &step.violation {
                    return Err(format!("while converging: {text}"));
                }
                locals[role.index()] = step.local;
                events.extend(&step.sent);
                self.check_invariants(&locals)
                    .map_err(|text| format!("while converging: {text}"))?;
            }
            if self.is_quiescent(&locals, with_initiator) {
                return self.check_money(&locals);
            }
            for role in [ProcessRole::Debit, ProcessRole::Credit, ProcessRole::Initiator] {
                events.push_back(self.transitions.event(&TransactionEvent::AllTimers(role)));
            }
            events.push_back(self.transitions.event(&TransactionEvent::CoordinatorTimers));
        }
        let rows = ProcessRole::PARTICIPANTS.map(|role| self.rows(&locals, role).to_vec());
        let facts = self.transitions.observe(locals[ProcessRole::Initiator.index()]);
        let scenario = if with_initiator {
            "the initiator"
        } else {
            "no initiator"
        };
        Err(format!(
            "with {scenario}, the transaction is never resolved: {:?}, {rows:?}, {facts:?}",
            self.recorded(&locals)
        ))
    }

    fn check_money(&self, locals: &[u32]) -> Result<(), String> {
        let moved = ProcessRole::PARTICIPANTS.map(|role| {
            self.rows(locals, role)
                .iter()
                .filter(|(_, row)| *row == ModelBranchState::Committed)
                .count()
        });
        if moved[0] != moved[1] {
            return Err(format!(
                "money is not conserved: debited {} times, credited {} times",
                moved[0], moved[1]
            ));
        }
        Ok(())
    }

    fn heal_both(&mut self, state: &[u32]) -> Result<(), String> {
        self.heal(state, true)?;
        self.heal(state, false)
    }
}

fn is_same(branch: BranchId, named: &BranchRef) -> bool {
    let key: (CallId, ExecutionId) = (branch.call, branch.execution);
    key == (named.call, named.execution)
}

fn names(recorded: Option<&LoggedOutcome>, branch: BranchId) -> bool {
    match recorded {
        Some(LoggedOutcome::Committed(branches)) => branches.iter().any(|named| is_same(branch, named)),
        _ => false,
    }
}

impl Model for TransactionModel {
    fn initial(&mut self) -> Vec<u32> {
        let gtid = Gtid::new(BEGIN, [7; 10]);
        let cluster = ModelCluster::new(self.bounds.replica_count, gtid);
        let cluster_id = cluster.cluster_id().unwrap_or(ClusterId([0; 16]));
        let max = self.bounds.max_executions;
        let debit = ModelParticipant::new(ProcessRole::Debit, gtid, cluster_id, max).expect("starts");
        let credit = ModelParticipant::new(ProcessRole::Credit, gtid, cluster_id, max).expect("starts");
        let initiator = ModelInitiator::new(gtid, cluster_id).expect("starts");
        let mut sent = Vec::new();
        let mut processes = vec![TransactionProcess::Coordinator(Box::new(cluster))];
        processes.push(TransactionProcess::Initiator(Box::new(initiator.0)));
        sent.extend(initiator.1);
        for (participant, participant_requests) in [debit, credit] {
            processes.push(TransactionProcess::Participant(Box::new(participant)));
            sent.extend(participant_requests);
        }
        let mut state: Vec<u32> = processes
            .iter()
            .map(|process| self.transitions.local(process))
            .collect();
        // Only the calls are explored; all sessions attach beforehand.
        let (calls, rest): (Vec<TransactionEvent>, Vec<TransactionEvent>) = sent
            .into_iter()
            .partition(|event| matches!(event, TransactionEvent::Call { .. }));
        let mut events: VecDeque<u32> = rest.iter().map(|event| self.transitions.event(event)).collect();
        while let Some(event) = events.pop_front() {
            let index = self.transitions.event_of(event).role().index();
            let step = self.transitions.step(state[index], event);
            assert_eq!(step.violation, None, "the scripted setup violated an invariant");
            state[index] = step.local;
            events.extend(&step.sent);
        }
        state.push(TransactionBudget::default().0);
        let mut messages: Vec<u32> = calls.iter().map(|event| self.transitions.event(event)).collect();
        messages.sort_unstable();
        state.extend(messages);
        state
    }

    fn expand(&mut self, state: &[u32], next: &mut Successors) -> Result<(), ActionViolation> {
        let used = TransactionBudget(state[HEAD - 1]);
        let bounds = self.bounds;
        let may_crash = used.count(TransactionBudget::LEADER_CRASH) < bounds.leader_crash_count;
        for message_id in &state[HEAD..] {
            self.add_successor_by_id(state, *message_id, used, next)?;
            let message = self.transitions.event_of(*message_id).clone();
            if may_crash && matches!(message, TransactionEvent::Request { .. }) {
                let reaches: &[EntryDurability] = match bounds.replica_count {
                    1 => &[EntryDurability::Nowhere, EntryDurability::OwnDisk],
                    _ => &[
                        EntryDurability::Nowhere,
                        EntryDurability::OwnDisk,
                        EntryDurability::OneFollower,
                    ],
                };
                for reach in reaches {
                    let event = TransactionEvent::RequestWithCrash {
                        request_event: Box::new(message.clone()),
                        durability: *reach,
                    };
                    self.add_successor(
                        state,
                        &event,
                        used.one_more(TransactionBudget::LEADER_CRASH),
                        next,
                    )?;
                }
            }
        }
        if may_crash {
            self.add_successor(
                state,
                &TransactionEvent::LeaderCrash,
                used.one_more(TransactionBudget::LEADER_CRASH),
                next,
            )?;
        }
        if bounds.may_be_late && !self.recorded(state).2 {
            self.add_successor(state, &TransactionEvent::DeadlinePasses, used, next)?;
        }
        if used.count(TransactionBudget::WAIT) < bounds.wait_count {
            self.add_successor(
                state,
                &TransactionEvent::CoordinatorTimers,
                used.one_more(TransactionBudget::WAIT),
                next,
            )?;
        }
        if used.count(TransactionBudget::TIMER) < bounds.timer_count {
            for role in [ProcessRole::Initiator, ProcessRole::Debit, ProcessRole::Credit] {
                self.add_successor(
                    state,
                    &TransactionEvent::Timer(role),
                    used.one_more(TransactionBudget::TIMER),
                    next,
                )?;
                self.add_successor(
                    state,
                    &TransactionEvent::AllTimers(role),
                    used.one_more(TransactionBudget::TIMER),
                    next,
                )?;
            }
        }
        if used.count(TransactionBudget::CRASH) < bounds.crash_count {
            for role in ProcessRole::PARTICIPANTS {
                self.add_successor(
                    state,
                    &TransactionEvent::Crash(role),
                    used.one_more(TransactionBudget::CRASH),
                    next,
                )?;
            }
        }
        if matches!(
            self.transitions.observe(state[ProcessRole::Initiator.index()]),
            ProcessObservation::Initiator { is_open: true, .. }
        ) {
            self.add_successor(state, &TransactionEvent::Commit, used, next)?;
            self.add_successor(state, &TransactionEvent::Abandon, used, next)?;
        }
        Ok(())
    }

    fn check(&mut self, state: &[u32]) -> Result<(), String> {
        self.check_invariants(state)?;
        self.record_observations(state);
        self.checked_count += 1;
        if self.checked_count.is_multiple_of(self.bounds.heal_every) {
            self.heal_both(state)
        } else {
            Ok(())
        }
    }

    fn check_terminal(&mut self, state: &[u32]) -> Result<(), String> {
        self.heal_both(state)
    }

    fn describe(&self, action: u32) -> String {
        self.transitions.event_of(action).to_string()
    }
}
