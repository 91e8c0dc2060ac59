//! Drives the cancellation plan, for this process and for another instance of its service. This module makes no
//! decisions.

use super::{STEP_TOPIC, SimSteps, topic_of};
use crate::actors::service::process_state::ProcessState;
use crate::schedule::Micros;
use std::collections::BTreeSet;
use std::rc::Rc;
use synod::outbox::DeadLetterPolicy;
use synod::resource::{BranchState, ResourceError, ResourceManager as _};
use synod::steps::StepStore as _;
use synod::steps::simulation;
use synod_participant_core::session::SessionInput;
use synod_participant_core::step::{StepId, plan_cancellations};

/// The interval between two rounds is drawn up to this, so that rounds coincide with every stage of a step.
const MAX_POLL_INTERVAL_US: Micros = 600_000;

impl SimSteps {
    /// Schedules a round, unless there is nothing to cancel.
    pub(in crate::actors::service) fn pump(&self, process: &Rc<ProcessState>) {
        if self.is_known_empty.get() || self.is_polling.replace(true) {
            return;
        }
        let state = process.clone();
        process.spawn(async move {
            let own = state.own_steps();
            let pause = state.random(|random| random.between(1, MAX_POLL_INTERVAL_US));
            state.clock.sleep(pause).await;
            let is_peer = own.setup.peer_skew_ms.is_some() && state.happens(500_000);
            if own.cancel_steps(&state, is_peer).await.is_err() {
                own.count("cancellation failed");
            }
            own.is_polling.set(false);
        });
    }

    async fn cancel_steps(&self, process: &ProcessState, is_peer: bool) -> Result<(), ResourceError> {
        let store = process.own_store();
        let (released, skew_ms) = match self.setup.peer_skew_ms.filter(|_| is_peer) {
            None => (self.released.borrow().clone(), 0),
            Some(_) if store.is_quiescing.get() => (BTreeSet::new(), 0),
            Some(skew_ms) => (BTreeSet::new(), skew_ms),
        };
        let intents = store.redb.list_intents(STEP_TOPIC, None).await?;
        self.is_known_empty.set(intents.is_empty());
        let mut plan = plan_cancellations(&intents, &released, process.clock.wall().plus(skew_ms));
        for &id in &plan {
            self.history().note_selected(id);
        }
        process.disk_latency().await;
        let planned_count = plan.len();
        simulation::remove_waiting(&store.redb, STEP_TOPIC, DeadLetterPolicy::HoldKey, &mut plan).await?;
        if plan.len() < planned_count {
            self.count("cancel waited for that of a later step");
        }
        for id in plan {
            // The rows can change before the canceller locks them.
            process.disk_latency().await;
            let branch = self.history().step(id).branch;
            let cancelling =
                simulation::cancel(&store.redb, STEP_TOPIC, DeadLetterPolicy::HoldKey, id, |_| {
                    topic_of(id)
                });
            self.count(match cancelling.await? {
                Some(_) => {
                    let intent = intents.iter().find(|intent| intent.id == id);
                    process.input(SessionInput::StepCancelled {
                        gtid: id.branch.gtid,
                        resource: store.resource,
                        deadline: intent.expect("only an intent is cancelled").deadline,
                    });
                    self.cause_of_cancellation(&id, &released)
                }
                None => match store.redb.status(&branch).await? {
                    BranchState::Prepared => "canceller skipped an in-doubt intent",
                    _ => "canceller found an intent taken",
                },
            });
        }
        Ok(())
    }

    fn cause_of_cancellation(&self, id: &StepId, released: &BTreeSet<StepId>) -> &'static str {
        if released.contains(id) {
            "cancelled after its release"
        } else if self.begun.borrow().contains(id) {
            "cancelled at the deadline"
        } else {
            "cancelled at the deadline after a crash"
        }
    }
}
