//! Inputs and outputs reach the confirm unchanged, or are rejected.

use std::fmt::Debug;
use std::sync::{Arc, Mutex};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use synod::BoxError;
use synod::steps::{Step, StepContext};
use synod_rigs::provider::Provider;

use super::Orders;
use crate::support::{commit, rollback_only};

trait Value: Clone + Debug + PartialEq + Serialize + DeserializeOwned + Send + Sync + 'static {}

impl<T: Clone + Debug + PartialEq + Serialize + DeserializeOwned + Send + Sync + 'static> Value for T {}

/// A step that returns a fixed output, and keeps what its confirm receives.
#[derive(Clone)]
struct FixedOutputStep<I, O> {
    provider: Provider,
    output: O,
    confirmed: Arc<Mutex<Option<(I, O)>>>,
}

impl<I: Value, O: Value> Step for FixedOutputStep<I, O> {
    const NAME: &str = "fixed";
    type Input = I;
    type Output = O;
    type Error = BoxError;

    async fn on_try(&self, step: StepContext, _: &I) -> Result<O, BoxError> {
        self.provider.on_try(step, &"a".into()).await?;
        Ok(self.output.clone())
    }

    async fn on_confirm(&self, _: StepContext, input: I, output: O) -> Result<(), BoxError> {
        *self.confirmed.lock().unwrap() = Some((input, output));
        Ok(())
    }

    async fn on_cancel(&self, step: StepContext, _: I) -> Result<(), BoxError> {
        self.provider.on_cancel(step, "a".into()).await
    }
}

/// Runs a step, and returns what its confirm received, or the provider's effects if the step failed.
async fn run<I: Value, O: Value>(input: I, output: O) -> Result<(I, O), String> {
    let mut orders = Orders::start().await;
    let step = FixedOutputStep {
        provider: orders.provider.clone(),
        output,
        confirmed: Arc::default(),
    };
    let steps = Provider::builder(&orders.database).step(step.clone());
    orders.steps = steps.open().await.unwrap();
    let txn = orders.begin();
    match orders.steps.run::<FixedOutputStep<I, O>>(&txn, &input).await {
        Ok(_) => commit(txn).await,
        Err(_) => drop(rollback_only(txn).await),
    }
    let effects = orders.idle().await;
    step.confirmed.lock().unwrap().take().ok_or(effects)
}

#[tokio::test]
async fn confirm_receives_the_values_of_the_try() {
    let amounts = Vec::from_iter((0..200).map(|count| f64::from(count) * 0.7));
    let output = (
        u128::MAX,
        i128::MIN,
        f32::MIN_POSITIVE,
        Some(Some(f64::MAX)),
        '\0',
    );
    assert_eq!(run(amounts.clone(), output).await, Ok((amounts, output)));
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Charge {
    #[serde(skip)]
    cents: u64,
}

#[tokio::test]
async fn value_that_would_change_fails_the_step() {
    assert_eq!(run(Charge { cents: 1 }, ()).await, Err(String::new()));
    assert_eq!(run(Some(f64::INFINITY), ()).await, Err(String::new()));
    assert_eq!(run(Some(None::<u8>), ()).await, Err(String::new()));
    assert_eq!(run((), Some(())).await, Err("try a, cancel a".into()));
}
