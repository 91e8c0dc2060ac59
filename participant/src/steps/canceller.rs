//! The background task that cancels the steps of transactions that did not commit.
//!
//! It learns no outcome from the coordinator. Once a process has released a step, the intent is missing if the branch
//! committed, locked if it is in doubt, and otherwise left to be cancelled.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::stream::{self, StreamExt as _};
use synod_participant_core::step::{StepId, plan_cancellations};
use tokio::time::{Instant, sleep, timeout};

use super::intents;
use super::store::StepStore;
use crate::outbox::Relay;
use crate::resource::ResourceError;
use crate::transaction::Attached;

/// Interval at which the intents are listed.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Limit to which the interval grows while rounds are slow, for example with many branches in doubt.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Maximum number of transactions whose steps are cancelled at once. Each takes a connection from the branches.
const MAX_CONCURRENT_CANCELLATIONS: usize = 4;

pub(super) struct Canceller<S: StepStore> {
    pub(super) database: Attached<S>,
    pub(super) topic: String,
    pub(super) relay: Relay,
    /// See [`plan_cancellations`].
    pub(super) released: Mutex<BTreeSet<StepId>>,
}

/// Keeps a step from being cancelled before its deadline. Dropping it releases the step.
pub(super) struct StepGuard<S: StepStore> {
    pub(super) canceller: Arc<Canceller<S>>,
    pub(super) id: StepId,
}

impl<S: StepStore> Drop for StepGuard<S> {
    fn drop(&mut self) {
        self.canceller.released().insert(self.id);
    }
}

impl<S: StepStore> Canceller<S> {
    pub(super) async fn run(&self) -> Infallible {
        let mut is_failing = false;
        loop {
            let started_at = Instant::now();
            let result = self.cancel_steps().await;
            if let (Err(error), false) = (&result, is_failing) {
                tracing::warn!(topic = self.topic, %error, "cannot cancel steps; retrying");
            }
            is_failing = result.is_err();
            sleep(started_at.elapsed().clamp(POLL_INTERVAL, MAX_POLL_INTERVAL)).await;
        }
    }

    async fn cancel_steps(&self) -> Result<(), ResourceError> {
        // Copied first, so that a step that is missing from the list has ended, and was not merely inserted later.
        let mut released = self.released().clone();
        let intents = self.database.list_intents(&self.topic).await?;
        let plan = plan_cancellations(&intents, &released, self.database.participant().now());
        for intent in &intents {
            released.remove(&intent.id);
        }
        self.released().retain(|id| !released.contains(id));
        let results = stream::iter(plan).map(|steps| self.cancel(steps));
        let results: Vec<_> = results
            .buffer_unordered(MAX_CONCURRENT_CANCELLATIONS)
            .collect()
            .await;
        results.into_iter().collect()
    }

    async fn cancel(&self, steps: Vec<StepId>) -> Result<(), ResourceError> {
        let cancelling = intents::cancel(&*self.database, &self.topic, &steps);
        let silent = |_| ResourceError::Unavailable("the database did not respond".into());
        if timeout(intents::CANCEL_TIMEOUT * 2, cancelling)
            .await
            .map_err(silent)??
            > 0
        {
            self.relay.on_published(&self.topic);
        }
        Ok(())
    }

    fn released(&self) -> MutexGuard<'_, BTreeSet<StepId>> {
        self.released.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
