//! The application code of the step workload. It runs required and optional steps, one after the other or concurrently,
//! and sometimes ignores their errors or does not wait for them.

use super::SimSteps;
use crate::actors::service::ServiceMessage;
use crate::actors::service::process_state::ProcessState;
use crate::actors::service::scope::SimScope;
use crate::schedule::Micros;
use futures::channel::oneshot;
use futures::future::{Either, join_all, select};
use std::pin::pin;
use std::rc::Rc;
use synod_participant_core::step::StepId;

/// Share of the calls of [`run_some_steps`] that run any, in parts per million.
const STEPS_PPM: u64 = 300_000;
const OPTIONAL_PPM: u64 = 400_000;

/// Range of the application's timeout for a try.
const TRY_TIMEOUT_US: (Micros, Micros) = (200_000, 2_000_000);

/// Occasionally runs a few steps, if the service has steps.
pub(in crate::actors::service) async fn run_some_steps(scope: &Rc<SimScope>) -> Result<(), String> {
    let state = &scope.state;
    let is_subscribed = state.messages.as_ref().is_some_and(|messages| messages.is_open());
    if state.steps.is_none() || !is_subscribed || !state.happens(STEPS_PPM) {
        return Ok(());
    }
    let steps = (0..state.random(|random| random.between(1, 3))).map(|_| run_step(scope));
    if state.happens(300_000) {
        return join_all(steps).await.into_iter().collect();
    }
    for step in steps {
        step.await?;
    }
    Ok(())
}

async fn run_step(scope: &Rc<SimScope>) -> Result<(), String> {
    let (state, steps) = (&scope.state, scope.state.own_steps());
    let is_required = !state.happens(OPTIONAL_PPM);
    // However the application treats a required step, the transaction must not commit without it (T4).
    if !state.own_store().is_quiescing.get() && state.happens(40_000) {
        steps.count("step not awaited");
        let scope = scope.clone();
        state.spawn(async move {
            let _is_ignored = scope.state.own_steps().run(&scope, is_required).await;
        });
        return Ok(());
    }
    match steps.run(scope, is_required).await {
        Ok(()) => {}
        Err(_) if !is_required => steps.count("optional step failed"),
        Err(_) if state.happens(500_000) => steps.count("failure of a required step ignored"),
        Err(error) => return Err(error),
    }
    Ok(())
}

impl SimSteps {
    /// Sends a try, and waits for the response until a timeout.
    pub(super) async fn call_provider(&self, process: &ProcessState, id: StepId) -> Result<(), String> {
        let (responder, response) = oneshot::channel();
        self.tries.borrow_mut().insert(id, responder);
        self.history().step(id).was_tried = true;
        process.send(self.setup.provider, ServiceMessage::Try { id });
        let timeout_us = process.random(|random| random.between(TRY_TIMEOUT_US.0, TRY_TIMEOUT_US.1));
        let failure = match select(response, pin!(process.clock.sleep(timeout_us))).await {
            Either::Left((Ok(true), _)) => return Ok(()),
            Either::Left(_) => "try rejected",
            Either::Right(_) => "try timed out",
        };
        self.count(failure);
        Err(failure.to_string())
    }
}
