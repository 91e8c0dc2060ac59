//! Transactions that may commit in one phase (T15). The real core chooses them and interprets their markers, and the real
//! leader gets their reports. redb has no one-phase commit, so the markers are in a model of an SQL server, which outlives
//! the service's process and may run a commit after any delay.

use super::bank::{self, draw_retry_policy, new_gtid};
use super::branch::SimBranchGuard;
use super::process_state::ProcessState;
use super::scope::SimScope;
use super::{CallWork, GuardUse, Leg, LegKind, ServiceSetup};
use crate::checkers::reports::report;
use crate::checkers::{CheckKind, require};
use crate::rng::pick;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use synod_coordinator_core::random::Random;
use synod_participant_core::scope::BranchMode;
use synod_participant_core::session::SessionInput;
use synod_participant_core::store::OnePhaseEvidence;
use synod_proto::ids::{Gtid, OnePhaseId};
use synod_proto::session::{OnePhaseOutcome, Progress};

/// Number of these transactions that follow each transfer.
const TRANSACTION_COUNT: u32 = 3;

/// The model of the server, and what the services have learned from it.
#[derive(Debug, Default)]
pub struct OnePhaseHistory {
    commits: BTreeMap<OnePhaseId, CommitState>,
    /// Whether each committed row is a tombstone.
    rows: BTreeMap<OnePhaseId, bool>,
    pruned_up_to: Option<Gtid>,
    /// The gtids that an application, another service or the leader has seen before the commit.
    known: BTreeSet<Gtid>,
    resolutions: Vec<(OnePhaseId, OnePhaseOutcome)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CommitState {
    InFlight,
    /// The marker is inserted and locked.
    Running,
    Committed,
    RolledBack,
}

impl OnePhaseHistory {
    /// Lets the remaining commits arrive, and compares every resolution with what has happened.
    pub fn check(&mut self, is_in_log: impl Fn(Gtid) -> bool) -> CheckKind {
        for id in Vec::from_iter(self.commits.keys().copied()) {
            self.advance(id);
            self.advance(id);
            let gtid = id.gtid().original();
            require(!self.known.contains(&gtid) && !is_in_log(gtid), || {
                format!("T15: {gtid} took one phase, although the log can be asked for its outcome")
            })?;
        }
        self.resolutions.iter().try_for_each(|(id, outcome)| {
            let state = self.commits[id];
            let is_valid = match outcome {
                OnePhaseOutcome::Committed => state == CommitState::Committed,
                OnePhaseOutcome::Aborted => state == CommitState::RolledBack,
                OnePhaseOutcome::Unknown => Some(id.gtid()) <= self.pruned_up_to,
            };
            require(is_valid, || {
                format!("T15: {id} was resolved as {outcome:?}, but is {state:?}")
            })
        })
    }

    /// Runs the next statement of a commit. Returns whether a tombstone has rejected it.
    fn advance(&mut self, id: OnePhaseId) -> bool {
        let next = match self.commits[&id] {
            CommitState::InFlight if self.rows.contains_key(&id) => CommitState::RolledBack,
            CommitState::InFlight => CommitState::Running,
            CommitState::Running => {
                self.rows.insert(id, false);
                CommitState::Committed
            }
            CommitState::Committed | CommitState::RolledBack => return false,
        };
        self.commits.insert(id, next);
        next == CommitState::RolledBack
    }

    /// Lets the server continue a commit, lose its connection, or prune its row. Returns like [`advance`](Self::advance).
    fn step(&mut self, id: OnePhaseId, random: &mut Random) -> bool {
        let is_open = matches!(self.commits[&id], CommitState::InFlight | CommitState::Running);
        match random.between(0, 7) {
            0 if is_open => _ = self.commits.insert(id, CommitState::RolledBack),
            0 => {
                self.pruned_up_to = self.pruned_up_to.max(Some(id.gtid()));
                self.rows.remove(&id);
            }
            1 | 2 => {}
            _ => return self.advance(id),
        }
        false
    }

    /// Returns `None` if the wait for the marker's lock times out.
    fn resolve(&mut self, id: OnePhaseId) -> Option<OnePhaseOutcome> {
        if self.commits[&id] == CommitState::Running {
            return None;
        }
        let evidence = OnePhaseEvidence {
            is_tombstone: *self.rows.entry(id).or_insert(true),
            pruned_up_to: self.pruned_up_to,
        };
        let outcome = evidence.outcome(id);
        self.resolutions.push((id, outcome));
        Some(outcome)
    }
}

pub(super) async fn transact_some(state: &Rc<ProcessState>, setup: &ServiceSetup) {
    if state.store.is_some() && state.history.borrow().one_phase.is_some() {
        for _ in 0..TRANSACTION_COUNT {
            transact(state, setup).await;
        }
    }
}

async fn transact(state: &Rc<ProcessState>, setup: &ServiceSetup) {
    let Some(cluster_id) = state.cluster_id.get() else {
        return;
    };
    let gtid = new_gtid(state);
    let scope = SimScope::begun(state, cluster_id, gtid, gtid.began_at().plus(2_000));
    scope
        .part
        .borrow_mut()
        .allow_one_phase(state.own_store().resource);
    match SimBranchGuard::begin(&scope, BranchMode::Dedicated).await {
        Ok(guard) => guard.end(),
        Err(_) => return scope.abort_in_background(),
    }
    if state.happens(300_000) {
        make_known(&scope, setup).await;
    }
    let closed = scope.part.borrow_mut().close_for_one_phase(state.clock.wall());
    let Some((id, _)) = closed else {
        state.count("one phase: ruled out");
        return bank::commit(state, setup, &scope, Vec::new(), false).await;
    };
    with_history(state, |history| history.commits.insert(id, CommitState::InFlight));
    // The application drops the transaction, which must not propose an abort.
    scope.abort_in_background();
    // Every reply is lost, and any number of processes may resolve the commit.
    for _ in 0..state.random(|random| random.between(1, 5)) {
        state.disk_latency().await;
        resolve(state, id);
    }
}

async fn make_known(scope: &Rc<SimScope>, setup: &ServiceSetup) {
    let state = &scope.state;
    with_history(state, |history| history.known.insert(scope.gtid));
    match state.random(|random| random.between(0, 2)) {
        0 => _ = scope.part.borrow_mut().votes.reveal_gtid(),
        1 => _ = scope.part.borrow_mut().votes.mark_reported(),
        _ => {
            let work = CallWork {
                leg: Leg {
                    number: 0,
                    kind: LegKind::Lock { account: 0 },
                },
                nested_calls: Vec::new(),
                fails: false,
                is_shared: false,
                guard_use: GuardUse::End,
            };
            let (to, _) = state.random(|random| pick(random, &setup.banks));
            // Even a discarded call has a prepared branch, which inquires.
            if let (Some(call), _) = scope.call(to, &work, draw_retry_policy(state)).await {
                let _is_known = scope.part.borrow_mut().discard(call);
            }
        }
    }
}

fn resolve(state: &ProcessState, id: OnePhaseId) {
    if with_history(state, |history| state.random(|random| history.step(id, random))) {
        state.count("one phase: late commit rejected");
    }
    let Some(outcome) = with_history(state, |history| history.resolve(id)) else {
        return state.count("one phase: commit still running");
    };
    state.count(match outcome {
        OnePhaseOutcome::Committed => "one phase: committed",
        OnePhaseOutcome::Aborted => "one phase: aborted",
        OnePhaseOutcome::Unknown => "one phase: unknown",
    });
    state.input(SessionInput::Progress(Progress {
        gtid: id.gtid().original(),
        report: report(),
        lock_wait: None,
        one_phase: Some(outcome),
    }));
}

fn with_history<T>(state: &ProcessState, use_it: impl FnOnce(&mut OnePhaseHistory) -> T) -> T {
    use_it(
        state
            .history
            .borrow_mut()
            .one_phase
            .as_mut()
            .expect("one-phase commits are enabled"),
    )
}
