//! A service's TCC steps: the real scope, cancellation plan and intent table. Confirms and cancels are outbox messages,
//! which a relay of [`messages`](super::messages) delivers to the [provider](crate::actors::provider).
//!
//! | file | simulates |
//! |---|---|
//! | this one | `steps/mod.rs`, `steps/branch.rs`, `transaction/step.rs`: the try and the step branch |
//! | `canceller` | `steps/canceller.rs` |
//! | `work` | application code |
//! | `step_history` | nothing: it records the history for the checkers |

mod canceller;
mod step_history;
mod work;

pub use step_history::{ReceivedPhase, SharedStepHistory, StepHistory, StepRecord};
pub(super) use work::run_some_steps;

use super::branch::SimIdleBranch;
use super::process_state::{ProcessState, SimWorkGuard};
use super::scope::SimScope;
use crate::actors::ActorId;
use bytes::Bytes;
use futures::channel::oneshot;
use futures::future::{Either, select};
use std::cell::{Cell, RefCell, RefMut};
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::rc::Rc;
use synod::resource::{BranchContext, PrepareResult, ResourceManager as _};
use synod::steps::StepStore as _;
use synod::steps::simulation;
use synod_participant_core::branch::{LocalVote, PendingPrepare};
use synod_participant_core::scope::StepStart;
use synod_participant_core::step::{Intent, Phase, StepId};
use synod_proto::ids::BranchId;

/// The topic of the intents.
const STEP_TOPIC: &str = "steps:bank";

/// The topics of confirms and cancels. Consecutive steps are of different kinds.
pub(crate) const STEP_TOPICS: [&str; 2] = ["steps:bank:even", "steps:bank:odd"];

/// Configuration of a service's steps.
#[derive(Clone, Debug)]
pub struct StepSetup {
    pub provider: ActorId,
    /// If set, another instance of the service also runs a canceller. Until the faults stop, its clock is ahead by this
    /// many milliseconds, so it cancels steps that are still running.
    pub peer_skew_ms: Option<u64>,
    pub history: SharedStepHistory,
}

/// The steps of one run of a process.
pub(super) struct SimSteps {
    setup: StepSetup,
    /// The steps that have begun in this process, and those of them that it has released.
    begun: RefCell<BTreeSet<StepId>>,
    released: RefCell<BTreeSet<StepId>>,
    /// The tries that await the provider's response.
    tries: RefCell<BTreeMap<StepId, oneshot::Sender<bool>>>,
    /// Whether the intent table was found empty after the last insertion. Polls are then skipped, to save time.
    is_known_empty: Cell<bool>,
    is_polling: Cell<bool>,
}

/// The branch that confirms a scope's steps. Its local transaction begins only when it is prepared.
pub(super) struct SimStepBranch {
    context: BranchContext,
    work: SimWorkGuard,
    /// The steps whose try has succeeded.
    steps: Vec<SimStepGuard>,
}

/// Dropping it releases the step to the canceller.
struct SimStepGuard {
    state: Rc<ProcessState>,
    id: StepId,
}

/// A try in progress. Dropping it marks the try as failed.
struct SimPendingTry<'a> {
    scope: &'a SimScope,
    start: StepStart,
    is_required: bool,
    has_succeeded: bool,
}

impl SimSteps {
    pub(super) fn new(setup: &StepSetup) -> Self {
        Self {
            setup: setup.clone(),
            begun: RefCell::default(),
            released: RefCell::default(),
            tries: RefCell::default(),
            is_known_empty: Cell::new(false),
            is_polling: Cell::new(false),
        }
    }

    pub(super) fn on_tried(&self, id: StepId, is_accepted: bool) {
        if let Some(responder) = self.tries.borrow_mut().remove(&id) {
            let _has_timed_out = responder.send(is_accepted);
        }
    }

    /// Records the branches that a scope prepares.
    pub(super) fn on_closed(&self, scope: &SimScope, prepares: &[PendingPrepare]) {
        for &id in scope.steps.borrow().iter() {
            self.history().step(id).scope_branches = prepares.iter().map(PendingPrepare::branch).collect();
        }
    }

    pub(super) fn unfinished(&self) -> Option<&'static str> {
        (!self.is_known_empty.get()).then_some("steps to confirm or cancel")
    }

    /// Commits a step's intent, runs its try, and adds it to the scope's step branch.
    async fn run(&self, scope: &Rc<SimScope>, is_required: bool) -> Result<(), String> {
        let (state, store) = (&scope.state, scope.state.own_store());
        let start = scope
            .part
            .borrow_mut()
            .begin_step(store.resource, || state.execution());
        let start = start.map_err(|rejected| rejected.to_string())?;
        let (id, deadline) = (start.id, scope.deadline);
        let mut pending = SimPendingTry {
            scope,
            start,
            is_required,
            has_succeeded: false,
        };
        self.history().note_begun(id, store.resource, is_required);
        self.begun.borrow_mut().insert(id);
        scope.steps.borrow_mut().push(id);

        admit(scope, id.branch)?;
        let guard = SimStepGuard {
            state: state.clone(),
            id,
        };
        state.disk_latency().await;
        let cancel = encode(Phase::Cancel, id);
        let inserted = store
            .redb
            .insert_intent(STEP_TOPIC, Intent { id, deadline }, cancel)
            .await;
        self.is_known_empty.set(false);
        inserted
            .inspect_err(|_| self.count("intent could not be inserted"))
            .map_err(|error| error.to_string())?;
        self.history().note_inserted(id);
        state.disk_latency().await;

        let context = admit(scope, id.branch)?;
        let expiry = state.clock.sleep(scope.remaining_us());
        let Either::Left((tried, _)) = select(pin!(self.call_provider(state, id)), expiry).await else {
            self.count("try outlasted the deadline");
            return Err("the deadline has passed".to_string());
        };
        tried?;

        let ended = scope.part.borrow_mut().end_step(start);
        ended.map_err(|rejected| rejected.to_string())?;
        pending.has_succeeded = true;
        self.history().step(id).has_succeeded = true;
        let mut branch = scope.step_branch.take().unwrap_or_else(|| SimStepBranch {
            context,
            work: scope.watch(id.branch),
            steps: Vec::new(),
        });
        branch.steps.push(guard);
        scope.step_branch.set(Some(branch));
        Ok(())
    }

    fn history(&self) -> RefMut<'_, StepHistory> {
        self.setup.history.borrow_mut()
    }

    fn count(&self, what: &'static str) {
        self.history().count(what);
    }
}

impl SimStepBranch {
    pub(super) fn id(&self) -> BranchId {
        self.context.branch
    }

    /// Replaces the intents by confirm messages, prepares the branch, and then releases the steps. With the application's
    /// branch as its `host`, that one does the work, and this one votes read-only.
    pub(super) async fn prepare(
        self,
        state: &ProcessState,
        pending: PendingPrepare,
        host: Option<(PendingPrepare, SimIdleBranch)>,
    ) -> Vec<LocalVote> {
        let Self { context, work, steps } = self;
        let (store, own) = (&state.own_store().redb, state.own_steps());
        state.disk_latency().await;
        let (mut votes, (pending, mut branch)) = match host {
            Some(host) => {
                own.count("steps confirmed in the application's branch");
                (vec![pending.complete(PrepareResult::ReadOnly)], host)
            }
            None => match store.begin(&context).await {
                Ok(tx) => (Vec::new(), (pending, SimIdleBranch { tx, context, work })),
                Err(error) => return vec![pending.fail(error.to_string())],
            },
        };
        for &SimStepGuard { id, .. } in &steps {
            own.history().step(id).branch = pending.branch();
            let message = synod::outbox::Message::new(topic_of(id), encode(Phase::Confirm, id));
            if let Err(error) = simulation::confirm(store, &mut branch.tx, id, Some(message)).await {
                let cause = error.to_string();
                if cause.contains("was cancelled") {
                    own.count("branch voted to abort because its intent was taken");
                }
                votes.push(pending.fail(cause));
                return votes;
            }
        }
        votes.push(branch.prepare(state, pending).await);
        votes
    }
}

impl Drop for SimStepGuard {
    fn drop(&mut self) {
        self.state.own_steps().released.borrow_mut().insert(self.id);
    }
}

impl Drop for SimPendingTry<'_> {
    fn drop(&mut self) {
        if !self.has_succeeded {
            let mut part = self.scope.part.borrow_mut();
            part.fail_step(self.start, "the try failed", self.is_required);
        }
    }
}

/// Checks that the transaction still accepts work.
fn admit(scope: &SimScope, branch: BranchId) -> Result<BranchContext, String> {
    if scope.remaining_us() == 0 || scope.part.borrow().is_closed() {
        return Err("the transaction has ended".to_string());
    }
    scope.context_of(branch)
}

fn topic_of(id: StepId) -> String {
    STEP_TOPICS[id.number as usize % 2].to_owned()
}

/// Returns the body of a confirm or cancel message.
fn encode(phase: Phase, id: StepId) -> Bytes {
    let body = serde_json::to_vec(&(phase, id));
    body.expect("a phase and an id are serializable").into()
}
