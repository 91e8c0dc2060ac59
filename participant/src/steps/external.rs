//! Steps and barriers whose handlers run in another process, for the [agent](crate::agent). Values are JSON.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde_json::value::RawValue;
use synod_participant_core::step::barrier::Action;

use super::barrier_store::BarrierRow;
use super::canceller::intent_topic;
use super::dispatch::{Body, checked_body};
use super::intents::step_topic;
use super::{Barrier, BarrierError, BarrierStore, Phase, StepId, StepStore, Steps, json};
use crate::outbox::store::{Queue, STEPS_CONSUMER};
use crate::transaction::{Error, PendingTry, TransactionHandle};

/// Returns the queue of a step's confirms and cancels.
pub(crate) fn step_queue(service: &str, step: &str) -> Queue {
    Queue {
        consumer: STEPS_CONSUMER.to_owned(),
        topic: step_topic(&intent_topic(service), step),
    }
}

pub(crate) struct TryRequest {
    pub(crate) step: String,
    pub(crate) input: Box<RawValue>,
    /// The trace context.
    pub(crate) headers: BTreeMap<String, String>,
}

/// The result of a try: its output if the step has a confirm.
pub(crate) type TryResult<'a> = Result<Option<Box<RawValue>>, &'a (dyn std::error::Error + 'static)>;

/// Records the result of a try. Dropping it fails the try.
pub(crate) type FinishTry = Box<dyn FnOnce(TryResult<'_>) -> Result<(), Error> + Send + Sync>;

impl TryRequest {
    fn body(&self, id: StepId, phase: Phase, output: Option<&RawValue>) -> Result<Bytes, Error> {
        let body = Body {
            step: &self.step,
            id,
            phase,
            input: &self.input,
            output: output.as_ref(),
            headers: self.headers.clone(),
        };
        let mut values = std::iter::once(&*self.input).chain(output);
        let checked = values.try_for_each(|value| json::check_depth(value.get()));
        checked_body(&self.step, checked.and_then(|()| serde_json::to_string(&body)))
    }
}

impl<S: StepStore> Steps<S> {
    /// Commits the intent of a step. Its topic must have a subscription.
    pub(crate) async fn begin_external(
        &self,
        txn: &TransactionHandle,
        request: TryRequest,
    ) -> Result<(StepId, FinishTry), Error> {
        let database = &self.canceller.database;
        let mut pending = PendingTry::begin(txn.scope(), database, &request.step, true)?;
        let id = pending.id();
        let beginning = async {
            self.begin_try(&mut pending, request.body(id, Phase::Cancel, None)?)
                .await
        };
        let intent = match beginning.await {
            Ok(intent) => intent,
            Err(error) => {
                pending.fail(&error);
                return Err(error);
            }
        };
        let finish = move |result: TryResult<'_>| {
            let output = match result {
                Ok(output) => output,
                Err(error) => {
                    pending.fail(error);
                    return Ok(());
                }
            };
            let confirm = output.map(|output| request.body(id, Phase::Confirm, Some(&output)));
            let completed = confirm
                .transpose()
                .and_then(|confirm| intent.complete(&mut pending, &request.step, confirm));
            completed.inspect_err(|error| pending.fail(error))
        };
        Ok((id, Box::new(finish)))
    }
}

/// What a request to a barrier needs.
pub(crate) enum BarrierPlan {
    /// The request has taken effect. Holds the result of the step's try, if it had one.
    Done(Bytes),
    /// Its handler must run, and this row of the barrier with this stored name be written with it.
    Run(String, BarrierRow),
}

impl<S: BarrierStore> Barrier<S> {
    /// Handles a request unless its handler must run.
    pub(crate) async fn plan(
        &self,
        id: StepId,
        phase: Phase,
        input: &RawValue,
    ) -> Result<BarrierPlan, BarrierError> {
        let digest = json::digest_json(id, input.get());
        let digest =
            digest.map_err(|error| BarrierError::Invalid(format!("invalid input of step {id}: {error}")))?;
        let (tx, action, row) = self.begin(id, phase, digest).await?;
        match action {
            Action::Run(_) => Ok(BarrierPlan::Run(self.name.to_string(), row)),
            Action::Record(_) => self
                .commit(tx, id, row)
                .await
                .map(|()| BarrierPlan::Done(Bytes::new())),
            Action::Repeat => Ok(BarrierPlan::Done(row.output)),
        }
    }
}
