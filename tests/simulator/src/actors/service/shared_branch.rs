//! Shared branches, which stay open between calls, on top of the real core. Simulates the library's
//! `transaction/shared_branch.rs` and `session/shared_branch.rs`.

use super::branch::{self, NOT_ENDED};
use super::process_state::ProcessState;
use super::scope::{ALREADY_DECIDED, SimScope};
use futures::StreamExt;
use futures::channel::{mpsc, oneshot};
use futures::future::{Either, select};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;
use synod::resource::{BranchContext, ResourceManager};
use synod::stores::redb::RedbTransaction;
use synod_participant_core::session::SessionInput;
use synod_participant_core::shared_branch::{
    SharedBranchCall, SharedBranchEffect, SharedBranchLimits, SharedBranchRejection, SharedBranches,
};
use synod_participant_core::transaction::SharedBranchCalls;
use synod_participant_core::{Now, Timestamp};
use synod_proto::ids::{BranchId, InstanceId, ResourceId, SharedBranchToken};
use synod_proto::session::Vote;

/// Shorter than in production, so that it expires within a run.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);

/// The shared branches of one run of a process.
pub(super) struct SimSharedBranches {
    core: RefCell<SharedBranches>,
    tasks: RefCell<BTreeMap<BranchId, SharedBranchHandle>>,
}

/// Handle to the task that owns a shared branch. Dropping it rolls the branch back.
struct SharedBranchHandle {
    commands: mpsc::UnboundedSender<SimBranchCommand>,
    _until_rolled_back: oneshot::Sender<()>,
}

enum SimBranchCommand {
    Lend {
        scope: Rc<SimScope>,
        lend: oneshot::Sender<Result<Box<RedbTransaction>, String>>,
        returned: oneshot::Receiver<Box<RedbTransaction>>,
    },
    Prepare,
}

/// A call's turn in a shared branch. Dropping it rolls the branch back.
pub(super) struct SimLoan {
    pub(super) branch: BranchId,
    calls: SharedBranchCalls,
    give_back: oneshot::Sender<Box<RedbTransaction>>,
}

impl SimLoan {
    /// Returns the local transaction after the successful work of `call`.
    pub(super) fn give_back(self, tx: Box<RedbTransaction>, scope: &SimScope, call: BranchId) {
        let (state, branch) = (&scope.state, self.branch);
        let _is_rolled_back = self.give_back.send(tx);
        state.shared_branches.call_ended(state, branch, Ok(()));
        scope.shared.set(Some(branch));
        if !scope.part.borrow_mut().end_shared(call, self.calls) {
            state
                .shared_branches
                .call_ended(state, branch, Err("a call outlived its handler".to_string()));
        }
    }
}

impl SimSharedBranches {
    pub(super) fn new(instance: InstanceId) -> Self {
        let limits = SharedBranchLimits {
            idle_timeout: IDLE_TIMEOUT,
            ..SharedBranchLimits::default()
        };
        Self {
            core: RefCell::new(SharedBranches::new(instance, limits)),
            tasks: RefCell::default(),
        }
    }

    pub(super) fn open_count(&self) -> usize {
        self.core.borrow().open_count()
    }

    pub(super) fn next_timeout(&self) -> Option<u64> {
        self.core.borrow().next_timeout().map(|at| at.0)
    }

    /// Processes expired timers. Returns whether any was due.
    pub(super) fn on_time(&self, state: &ProcessState) -> bool {
        let is_due = self.next_timeout().is_some_and(|at| at <= state.clock.now());
        if is_due {
            self.change(state, SharedBranches::on_time);
        }
        is_due
    }

    /// Handles the coordinator's request for a vote.
    pub(super) fn prepare(
        &self,
        state: &ProcessState,
        branch: BranchId,
        resource: ResourceId,
        token: SharedBranchToken,
        call_count: u32,
    ) {
        state.count("shared branch asked to prepare");
        self.change(state, |core, now, effects| {
            core.on_prepare(now, branch, resource, token, call_count, effects);
        });
    }

    pub(super) fn call_ended(&self, state: &ProcessState, branch: BranchId, ended: Result<(), String>) {
        self.change(state, |core, now, effects| {
            core.on_call_ended(now, branch, ended, effects);
        });
    }

    fn change(
        &self,
        state: &ProcessState,
        change: impl FnOnce(&mut SharedBranches, Now, &mut Vec<SharedBranchEffect>),
    ) {
        let mut effects = Vec::new();
        change(&mut self.core.borrow_mut(), now(state), &mut effects);
        self.apply(state, effects);
    }

    fn apply(&self, state: &ProcessState, effects: Vec<SharedBranchEffect>) {
        for effect in effects {
            match effect {
                SharedBranchEffect::Prepare { branch } => {
                    if let Some(task) = self.tasks.borrow().get(&branch) {
                        let _task_has_ended = task.commands.unbounded_send(SimBranchCommand::Prepare);
                    }
                }
                SharedBranchEffect::RollBack { branch } => {
                    state.count("shared branch rolled back");
                    self.tasks.borrow_mut().remove(&branch);
                }
                SharedBranchEffect::Vote(voted) => {
                    state.count(match voted.vote {
                        Vote::Commit => "shared branch vote: commit",
                        Vote::ReadOnly => "shared branch vote: read-only",
                        Vote::Abort { .. } => "shared branch vote: abort",
                    });
                    state.input(SessionInput::Voted(voted));
                }
            }
        }
    }

    fn abandon(&self, state: &ProcessState, branch: BranchId, cause: &str) {
        self.change(state, |core, now, effects| {
            core.roll_back(now, branch, cause, effects);
            core.on_prepared(now, branch, Err(cause.to_string()), effects);
        });
        self.tasks.borrow_mut().remove(&branch);
    }

    fn cause(&self, branch: BranchId) -> String {
        let cause = self.core.borrow().cause(branch);
        cause.unwrap_or_else(|| "the shared branch has ended".to_string())
    }

    /// Waits for the local transaction of the transaction's shared branch. The first call opens the branch.
    pub(super) async fn borrow(
        &self,
        scope: &Rc<SimScope>,
        call: BranchId,
    ) -> Result<(Box<RedbTransaction>, SimLoan), String> {
        let (state, gtid) = (&scope.state, scope.gtid);
        let context = scope.admit(call)?;
        let arrival = SharedBranchCall {
            gtid,
            resource: state.own_store().resource,
            call: call.call,
            deadline: scope.deadline,
            execution: call.execution,
            token: SharedBranchToken(state.next()),
        };
        let mut effects = Vec::new();
        let admitted = self.core.borrow_mut().on_call(now(state), arrival, &mut effects);
        self.apply(state, effects);
        let admission = admitted.map_err(|rejected| {
            state.count(match rejected {
                SharedBranchRejection::AfterPrepare => "call on a shared branch after prepare",
                _ => "call rejected by its shared branch",
            });
            rejected.to_string()
        })?;
        let branch = BranchId {
            gtid,
            call: admission.shared.call,
            execution: admission.shared.execution,
        };
        if admission.is_first {
            let (commands, received) = mpsc::unbounded();
            let (until_rolled_back, rolled_back) = oneshot::channel();
            let task = SharedBranchHandle {
                commands,
                _until_rolled_back: until_rolled_back,
            };
            self.tasks.borrow_mut().insert(branch, task);
            let context = BranchContext { branch, ..context };
            state.spawn(run_branch(state.clone(), context, received, rolled_back));
        } else {
            state.count("further call on a shared branch");
        }
        let ((lend, lent), (give_back, returned)) = (oneshot::channel(), oneshot::channel());
        let scope = scope.clone();
        let command = SimBranchCommand::Lend {
            scope,
            lend,
            returned,
        };
        // If the task has ended, the command is dropped, which the receiver reports.
        drop(
            self.tasks
                .borrow()
                .get(&branch)
                .map(move |task| task.commands.unbounded_send(command)),
        );
        let tx = lent.await.map_err(|_dropped| self.cause(branch))??;
        let calls = SharedBranchCalls {
            branch: admission.shared,
            count_seen: admission.ordinal,
        };
        Ok((
            tx,
            SimLoan {
                branch,
                calls,
                give_back,
            },
        ))
    }
}

fn now(state: &ProcessState) -> Now {
    Now {
        monotonic: Timestamp(state.clock.now()),
        wall: state.clock.wall(),
    }
}

/// Runs the task that owns a shared branch's local transaction.
async fn run_branch(
    state: Rc<ProcessState>,
    context: BranchContext,
    commands: mpsc::UnboundedReceiver<SimBranchCommand>,
    rolled_back: oneshot::Receiver<()>,
) {
    let branch = context.branch;
    let (guard, cancelled) = state.branch_started(branch);
    let borrower = Cell::new(None);
    let taken = {
        let lending = pin!(lend_until_prepare(&state, &context, commands, &borrower));
        match select(select(rolled_back, cancelled), lending).await {
            Either::Left(_) => None,
            Either::Right((taken, _)) => taken,
        }
    };
    let branches = &state.shared_branches;
    match taken {
        None => branches.abandon(&state, branch, ALREADY_DECIDED),
        Some(tx) => {
            let prepared = branch::prepare(&state, &context, tx).await;
            branches.change(&state, |core, now, effects| {
                core.on_prepared(now, branch, prepared, effects);
            });
            branches.tasks.borrow_mut().remove(&branch);
        }
    }
    // The call holds the local transaction and its locks, so it must be cancelled.
    if let Some(scope) = borrower.take() {
        scope.expire(&branches.cause(branch));
    }
    drop(guard);
}

/// Lends the local transaction to the calls in order, and keeps the current one in `borrower`. Returns the
/// local transaction once it is to be prepared.
async fn lend_until_prepare(
    state: &ProcessState,
    context: &BranchContext,
    mut commands: mpsc::UnboundedReceiver<SimBranchCommand>,
    borrower: &Cell<Option<Rc<SimScope>>>,
) -> Option<Box<RedbTransaction>> {
    let mut held = None;
    while let SimBranchCommand::Lend {
        scope,
        lend,
        returned,
    } = commands.next().await?
    {
        let begun = match held.take() {
            Some(tx) => Ok(tx),
            None => state.own_store().redb.begin(context).await,
        };
        let _caller_is_gone = lend.send(begun.map_err(|error| error.to_string()));
        borrower.set(Some(scope));
        held = returned.await.ok();
        borrower.set(None);
        if held.is_none() {
            state
                .shared_branches
                .call_ended(state, context.branch, Err(NOT_ENDED.to_string()));
            break;
        }
    }
    held
}
