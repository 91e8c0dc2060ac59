//! Shared branches, which stay open between calls, on top of the real core. Simulates the library's
//! `transaction/shared_branch.rs` and `session/shared_branch.rs`.

use super::CallWork;
use super::bank;
use super::process_state::ProcessState;
use super::scope::SimScope;
use futures::StreamExt;
use futures::channel::{mpsc, oneshot};
use futures::future::{Either, select};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;
use synod::resource::{BranchContext, PrepareResult, ResourceManager};
use synod::stores::redb::RedbTransaction;
use synod_participant_core::session::SessionInput;
use synod_participant_core::shared_branch::{
    SharedBranchCall, SharedBranchEffect, SharedBranchLimits, SharedBranchRejection, SharedBranches,
};
use synod_participant_core::transaction::SharedBranchCalls;
use synod_participant_core::{Now, Timestamp};
use synod_proto::ids::{BranchId, CallId, ExecutionId, InstanceId, ResourceId, SharedBranchToken};
use synod_proto::session::Vote;

/// Shorter than in production, so that it expires within a run.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);

/// The shared branches of one run of a process.
pub(super) struct SimSharedBranches {
    core: RefCell<SharedBranches>,
    tasks: RefCell<BTreeMap<BranchId, SharedBranchHandle>>,
    is_introduced: Cell<bool>,
}

/// Handle to the task that owns a shared branch. Dropping it rolls the branch back.
struct SharedBranchHandle {
    commands: mpsc::UnboundedSender<SimBranchCommand>,
    _until_rolled_back: oneshot::Sender<()>,
}

enum SimBranchCommand {
    Work {
        scope: Rc<SimScope>,
        work: CallWork,
        responder: oneshot::Sender<Result<(), String>>,
    },
    Prepare,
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
            is_introduced: Cell::new(false),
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
        prepare_request: (SharedBranchToken, u32),
    ) {
        state.count("shared branch asked to prepare");
        self.change(state, |core, now, effects| {
            core.on_prepare(now, branch, resource, prepare_request, effects);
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
                        Vote::Commit { .. } => "shared branch vote: commit",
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

    /// Runs a call on its transaction's shared branch. The first call opens the branch.
    pub(super) async fn call(
        &self,
        scope: &Rc<SimScope>,
        (call, execution): (CallId, ExecutionId),
        resource: ResourceId,
        work: &CallWork,
    ) -> Result<SharedBranchCalls, String> {
        let state = &scope.state;
        let gtid = scope.gtid;
        if state.core.borrow().is_decided(gtid) {
            return Err("the transaction is already decided".to_string());
        }
        let arrival = SharedBranchCall {
            gtid,
            resource,
            call,
            deadline: scope.deadline,
            execution,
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
            let context = BranchContext {
                branch,
                cluster_id: scope.cluster_id,
                deadline: scope.deadline,
            };
            state.spawn(run_branch(state.clone(), context, received, rolled_back));
            if !self.is_introduced.replace(true) {
                let instance = self.core.borrow().instance();
                state.input(SessionInput::Introduce { instance });
            }
        } else {
            state.count("further call on a shared branch");
        }
        let (responder, response) = oneshot::channel();
        let command = SimBranchCommand::Work {
            scope: scope.clone(),
            work: work.clone(),
            responder,
        };
        let is_taken = self
            .tasks
            .borrow()
            .get(&branch)
            .is_some_and(|task| task.commands.unbounded_send(command).is_ok());
        if !is_taken {
            return Err(self.cause(branch));
        }
        match response.await {
            Ok(result) => result.map(|()| SharedBranchCalls {
                branch: admission.shared,
                count_seen: admission.ordinal,
            }),
            Err(_dropped) => Err(self.cause(branch)),
        }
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
    let taken = {
        let working = pin!(work_until_prepare(&state, &context, commands));
        let ended = select(rolled_back, cancelled);
        match select(working, ended).await {
            Either::Left((taken, _)) => taken,
            Either::Right(_) => None,
        }
    };
    match taken {
        None => {
            state
                .shared_branches
                .abandon(&state, branch, "the transaction was decided without this branch");
        }
        Some(tx) => prepare(&state, &context, tx).await,
    }
    drop(guard);
}

/// Processes calls in order. Returns the local transaction once it is to be prepared.
async fn work_until_prepare(
    state: &Rc<ProcessState>,
    context: &BranchContext,
    mut commands: mpsc::UnboundedReceiver<SimBranchCommand>,
) -> Option<Box<RedbTransaction>> {
    let branch = context.branch;
    let store = state.store.as_ref()?;
    let mut held: Option<Box<RedbTransaction>> = None;
    while let Some(command) = commands.next().await {
        let SimBranchCommand::Work {
            scope,
            work,
            responder,
        } = command
        else {
            return held;
        };
        let worked = async {
            let mut tx = match held.take() {
                Some(tx) => tx,
                None => store
                    .redb
                    .begin(context)
                    .await
                    .map_err(|error| error.to_string())?,
            };
            bank::do_in(&scope, &work, &mut tx, branch).await?;
            Ok::<_, String>(tx)
        };
        let worked = worked.await;
        let ended = |ended: Result<(), String>| {
            state.shared_branches.change(state, |core, now, effects| {
                core.on_call_ended(now, branch, ended, effects);
            });
        };
        match worked {
            Ok(tx) => {
                held = Some(tx);
                ended(Ok(()));
                // If the caller is gone, this call will never be counted (T4).
                if !scope.caller_waits.get() || responder.send(Ok(())).is_err() {
                    ended(Err("the caller disconnected".to_string()));
                }
            }
            Err(text) => {
                ended(Err(text.clone()));
                let _caller_is_gone = responder.send(Err(text));
                return None;
            }
        }
    }
    None
}

async fn prepare(state: &Rc<ProcessState>, context: &BranchContext, tx: Box<RedbTransaction>) {
    let branch = context.branch;
    let Some(store) = &state.store else { return };
    state.disk_latency().await;
    let prepared = store.prepare(context, tx).await;
    state.disk_latency().await;
    if let Ok(PrepareResult::Durable { proof }) = prepared {
        state.input(SessionInput::Prepared {
            resource: store.resource,
            context: context.clone(),
            proof,
        });
    }
    state.shared_branches.change(state, |core, now, effects| {
        let prepared = prepared.map_err(|error| error.to_string());
        core.on_prepared(now, branch, prepared, effects);
    });
    state.shared_branches.tasks.borrow_mut().remove(&branch);
}
