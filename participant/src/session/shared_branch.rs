//! Registry of this process's shared branches. Holds the core, which makes all decisions, and the command
//! queue of the task that owns each branch's local transaction.

use super::poison::unpoisoned;
use std::any::Any;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use synod_participant_core::Now;
use synod_participant_core::session::SessionInput;
use synod_participant_core::shared_branch::{
    CallAdmission, SharedBranchCall, SharedBranchEffect, SharedBranchLimits, SharedBranchRejection,
    SharedBranches,
};
use synod_participant_core::store::PrepareResult;
use synod_proto::environment::Clocks;
use synod_proto::ids::{BranchId, Gtid, InstanceId, ResourceId, SharedBranchToken};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Handle to the task that owns a shared branch.
pub(crate) struct BranchTaskHandle {
    /// The task's command queue, type-erased. Only the code that spawned the task knows its type.
    pub(crate) commands: Box<dyn Any + Send>,
    /// Enqueues a prepare command.
    pub(crate) prepare: Box<dyn Fn() + Send>,
    /// Cancelling this rolls the branch back, even during a call.
    pub(crate) rolled_back: CancellationToken,
}

struct RegistryState {
    core: SharedBranches,
    tasks: BTreeMap<BranchId, BranchTaskHandle>,
}

pub(crate) struct SharedBranchRegistry {
    state: Mutex<RegistryState>,
    /// Input channel of the session driver.
    inputs: mpsc::UnboundedSender<SessionInput>,
    clocks: Arc<Clocks>,
}

impl SharedBranchRegistry {
    pub(super) fn new(
        instance: InstanceId,
        inputs: mpsc::UnboundedSender<SessionInput>,
        clocks: Arc<Clocks>,
        idle_timeout: Duration,
    ) -> Self {
        let limits = SharedBranchLimits {
            idle_timeout,
            ..SharedBranchLimits::default()
        };
        let state = RegistryState {
            core: SharedBranches::new(instance, limits),
            tasks: BTreeMap::new(),
        };
        Self {
            state: Mutex::new(state),
            inputs,
            clocks,
        }
    }

    /// Admits a call and returns the queue of the branch's task, which `make` spawns for the first call. The
    /// queue is `None` if the branch was started with a different type of resource manager.
    pub(crate) fn admit<Q: Clone + 'static>(
        &self,
        arrival: SharedBranchCall,
        make: impl FnOnce(BranchId) -> BranchTaskHandle,
    ) -> Result<(CallAdmission, Option<Q>), SharedBranchRejection> {
        let mut state = self.state();
        let mut effects = Vec::new();
        state.core.on_time(self.clocks.now(), &mut effects);
        let admitted = state.core.on_call(self.clocks.now(), arrival, &mut effects);
        self.apply(&mut state, effects);
        let admission = admitted?;
        let branch = branch_of(arrival.gtid, &admission);
        if admission.is_first {
            state.tasks.insert(branch, make(branch));
        }
        let queue = state
            .tasks
            .get(&branch)
            .and_then(|task| task.commands.downcast_ref::<Q>());
        Ok((admission, queue.cloned()))
    }

    pub(crate) fn call_ended(&self, branch: BranchId, ended: Result<(), String>) {
        self.change(|core, now, effects| core.on_call_ended(now, branch, ended, effects));
    }

    /// Rolls back a branch that has not voted. Its task must call this or `prepared` before it exits.
    pub(crate) fn abandon(&self, branch: BranchId, cause: &str) {
        self.change(|core, now, effects| {
            core.roll_back(now, branch, cause, effects);
            // A prepare may just have been requested. Fail it, because it will no longer reach the store.
            core.on_prepared(now, branch, Err(cause.to_owned()), effects);
        });
        self.state().tasks.remove(&branch);
    }

    /// Handles the coordinator's request for the branch's vote.
    pub(super) fn prepare(
        &self,
        branch: BranchId,
        resource: ResourceId,
        token: SharedBranchToken,
        call_count: u32,
    ) {
        self.change(|core, now, effects| {
            core.on_prepare(now, branch, resource, token, call_count, effects);
        });
    }

    /// Handles the result of the store's prepare.
    pub(crate) fn prepared(&self, branch: BranchId, prepared: Result<PrepareResult, String>) {
        self.change(|core, now, effects| core.on_prepared(now, branch, prepared, effects));
        self.state().tasks.remove(&branch);
    }

    pub(crate) fn tick(&self) {
        self.change(|core, now, effects| core.on_time(now, effects));
    }

    /// Returns the time of the branch's next tick. It is always in the future, so that a tick with no effect
    /// cannot cause a busy loop.
    pub(crate) fn wake_at(&self, branch: BranchId) -> Instant {
        let soonest = Instant::now() + Duration::from_millis(1);
        match self.state().core.next_timeout_of(branch) {
            Some(at) => self.clocks.instant(at).max(soonest),
            None => soonest + Duration::from_secs(3600),
        }
    }

    pub(crate) fn cause(&self, branch: BranchId) -> String {
        let cause = self.state().core.cause(branch);
        cause.unwrap_or_else(|| "the runtime shut down".to_owned())
    }

    fn change(&self, change: impl FnOnce(&mut SharedBranches, Now, &mut Vec<SharedBranchEffect>)) {
        let mut state = self.state();
        let mut effects = Vec::new();
        change(&mut state.core, self.clocks.now(), &mut effects);
        self.apply(&mut state, effects);
    }

    fn apply(&self, state: &mut RegistryState, effects: Vec<SharedBranchEffect>) {
        for effect in effects {
            match effect {
                SharedBranchEffect::Prepare { branch } => {
                    if let Some(task) = state.tasks.get(&branch) {
                        (task.prepare)();
                    }
                }
                SharedBranchEffect::RollBack { branch } => {
                    if let Some(task) = state.tasks.remove(&branch) {
                        task.rolled_back.cancel();
                    }
                }
                SharedBranchEffect::Vote(vote) => {
                    let _session_is_gone = self.inputs.send(SessionInput::Voted(vote));
                }
            }
        }
    }

    fn state(&self) -> MutexGuard<'_, RegistryState> {
        unpoisoned(self.state.lock())
    }
}

pub(crate) fn branch_of(gtid: Gtid, admission: &CallAdmission) -> BranchId {
    BranchId {
        gtid,
        call: admission.shared.call,
        execution: admission.shared.execution,
    }
}
