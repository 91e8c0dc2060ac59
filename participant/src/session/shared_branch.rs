//! Keeps the open branches of this process between their calls: the core, which makes all decisions, and for each
//! branch the queue of the task that holds its local transaction.

use super::handle::unpoisoned;
use crate::random::random_id;
use std::any::Any;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use synod_participant_core::Now;
use synod_participant_core::open::{Admission, Arrival, Effect, Limits, OpenBranches, Refused};
use synod_participant_core::session::Input;
use synod_participant_core::store::Prepared;
use synod_proto::environment::Clocks;
use synod_proto::ids::{BranchId, Gtid, InstanceId, OpenToken, ResourceId};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The way to the task that holds an open branch.
pub(crate) struct OpenTask {
    /// Its queue of work. Only the code that made the task knows the type.
    pub(crate) orders: Box<dyn Any + Send>,
    /// Puts "prepare" into that queue.
    pub(crate) prepare: Box<dyn Fn() + Send>,
    /// Rolls it back, whatever runs in it.
    pub(crate) rolled_back: CancellationToken,
}

struct Kept {
    core: OpenBranches,
    tasks: BTreeMap<BranchId, OpenTask>,
    is_introduced: bool,
}

pub(crate) struct OpenHost {
    kept: Mutex<Kept>,
    /// To the session's driver.
    inputs: mpsc::UnboundedSender<Input>,
    clocks: Arc<Clocks>,
}

impl OpenHost {
    pub(super) fn new(
        inputs: mpsc::UnboundedSender<Input>,
        clocks: Arc<Clocks>,
        idle_timeout: Duration,
    ) -> Self {
        let instance = InstanceId(random_id());
        let limits = Limits {
            idle_timeout,
            ..Limits::default()
        };
        let kept = Kept {
            core: OpenBranches::new(instance, limits),
            tasks: BTreeMap::new(),
            is_introduced: false,
        };
        Self {
            kept: Mutex::new(kept),
            inputs,
            clocks,
        }
    }

    /// A call arrives. Returns the queue of the branch's task, which `make` starts for the first call; `None` if the
    /// branch was opened under another type of resource manager.
    pub(crate) fn admit<Q: Clone + 'static>(
        &self,
        arrival: Arrival,
        make: impl FnOnce(BranchId) -> OpenTask,
    ) -> Result<(Admission, Option<Q>), Refused> {
        let mut kept = self.kept();
        let mut effects = Vec::new();
        kept.core.on_time(self.clocks.now(), &mut effects);
        let admitted = kept.core.on_call(self.clocks.now(), arrival, &mut effects);
        self.apply(&mut kept, effects);
        let admission = admitted?;
        let branch = branch_of(arrival.gtid, &admission);
        if admission.is_first {
            kept.tasks.insert(branch, make(branch));
            // The coordinator is told of this process when it first holds an open branch.
            if !std::mem::replace(&mut kept.is_introduced, true) {
                let instance = kept.core.instance();
                let _session_is_gone = self.inputs.send(Input::Introduce { instance });
            }
        }
        let queue = kept
            .tasks
            .get(&branch)
            .and_then(|task| task.orders.downcast_ref::<Q>());
        Ok((admission, queue.cloned()))
    }

    pub(crate) fn call_ended(&self, branch: BranchId, ended: Result<(), String>) {
        self.change(|core, now, effects| core.on_call_ended(now, branch, ended, effects));
    }

    /// Rolls back a branch that has not voted. Its task must call this, or `prepared`, before it ends.
    pub(crate) fn give_up(&self, branch: BranchId, cause: &str) {
        self.change(|core, now, effects| {
            core.give_up(now, branch, cause, effects);
            // The branch may have been asked for its vote just before. The store will not be asked any more.
            core.on_prepared(now, branch, Err(cause.to_owned()), effects);
        });
        self.kept().tasks.remove(&branch);
    }

    /// The coordinator asks for the branch's vote.
    pub(super) fn prepare(&self, branch: BranchId, resource: ResourceId, token: OpenToken, call_count: u32) {
        self.change(|core, now, effects| {
            core.on_prepare(now, branch, resource, (token, call_count), effects);
        });
    }

    /// What the store answered.
    pub(crate) fn prepared(&self, branch: BranchId, prepared: Result<Prepared, String>) {
        self.change(|core, now, effects| core.on_prepared(now, branch, prepared, effects));
        self.kept().tasks.remove(&branch);
    }

    pub(crate) fn tick(&self) {
        self.change(|core, now, effects| core.on_time(now, effects));
    }

    /// When to tick next for this branch: always in the future, so that a tick without effect makes no busy loop.
    pub(crate) fn wake_at(&self, branch: BranchId) -> Instant {
        let soonest = Instant::now() + Duration::from_millis(1);
        match self.kept().core.next_timeout_of(branch) {
            Some(at) => self.clocks.instant(at).max(soonest),
            None => soonest + Duration::from_secs(3600),
        }
    }

    pub(crate) fn cause(&self, branch: BranchId) -> String {
        let cause = self.kept().core.cause(branch);
        cause.unwrap_or_else(|| "the runtime shut down".to_owned())
    }

    fn change(&self, change: impl FnOnce(&mut OpenBranches, Now, &mut Vec<Effect>)) {
        let mut kept = self.kept();
        let mut effects = Vec::new();
        change(&mut kept.core, self.clocks.now(), &mut effects);
        self.apply(&mut kept, effects);
    }

    fn apply(&self, kept: &mut Kept, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Prepare { branch } => {
                    if let Some(task) = kept.tasks.get(&branch) {
                        (task.prepare)();
                    }
                }
                Effect::RollBack { branch } => {
                    if let Some(task) = kept.tasks.remove(&branch) {
                        task.rolled_back.cancel();
                    }
                }
                Effect::Vote(vote) => {
                    let _session_is_gone = self.inputs.send(Input::Voted(vote));
                }
            }
        }
    }

    fn kept(&self) -> MutexGuard<'_, Kept> {
        unpoisoned(self.kept.lock())
    }
}

pub(crate) fn branch_of(gtid: Gtid, admission: &Admission) -> BranchId {
    BranchId {
        gtid,
        call: admission.open.call,
        execution: admission.open.execution,
    }
}
