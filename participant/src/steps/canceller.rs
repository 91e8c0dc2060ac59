//! The background task that cancels the steps of transactions that did not commit.
//!
//! It learns no outcome from the coordinator. Once a process has released a step, the intent is missing if the branch
//! committed, locked if it is in doubt, and otherwise left to be cancelled. That does not hold for the old intents of a
//! database that has lost commits, which wait for a verdict (T34).

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::stream::{self, StreamExt as _};
use synod_participant_core::loss::Clearance;
use synod_participant_core::step::{StepId, plan_cancellations};
use synod_proto::ids::UnixMillis;
use synod_proto::session::Outcome;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use super::intents::step_topic;
use super::store::StepStore;
use super::{dispatch, intents};
use crate::ledger::on_server;
use crate::outbox::store::STEPS_CONSUMER;
use crate::outbox::{DeadLetterPolicy, Relay};
use crate::resource::ResourceError;
use crate::task_lease::{SHORT_TTL, TaskLease};
use crate::transaction::Attached;

/// Interval at which the intents are listed while there are none, and this process releases no step.
const IDLE_INTERVAL: Duration = Duration::from_secs(2);

/// Interval at which they are listed otherwise.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Interval at which a process that leaves the listing to another one asks whether that has stopped.
const STANDBY_INTERVAL: Duration = Duration::from_secs(1);

/// Limit to which the interval grows while rounds are slow, for example with many branches in doubt.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Maximum number of transactions whose steps are cancelled at once. Each takes a connection from the branches.
const MAX_CONCURRENT_CANCELLATIONS: usize = 4;

pub(super) struct Canceller<S: StepStore> {
    pub(super) database: Attached<S>,
    /// The topic of the intents. That of a message also has the name of its step.
    pub(super) topic: String,
    pub(super) policy: DeadLetterPolicy,
    pub(super) relay: Relay,
    /// See [`plan_cancellations`].
    pub(super) released: Mutex<BTreeSet<StepId>>,
    pub(super) on_release: Notify,
}

/// Keeps a step from being cancelled before its deadline. Dropping it releases the step.
pub(super) struct StepGuard<S: StepStore> {
    pub(super) canceller: Arc<Canceller<S>>,
    pub(super) id: StepId,
}

impl<S: StepStore> Drop for StepGuard<S> {
    fn drop(&mut self) {
        self.canceller.released().insert(self.id);
        self.canceller.on_release.notify_one();
    }
}

impl<S: StepStore> Canceller<S> {
    pub(super) async fn run(&self) -> Infallible {
        let lease = self
            .database
            .task_lease(&format!("cancel {}", self.topic), SHORT_TTL);
        let (gate, mut is_failing) = (self.database.gate(), false);
        loop {
            gate.wait_until_open().await;
            // Each process cancels its own steps at once. One of them watches the deadlines of all.
            if self.released().is_empty() && self.is_watched_by_another(&lease).await {
                _ = timeout(STANDBY_INTERVAL, self.on_release.notified()).await;
                continue;
            }
            let Some(clearance) = self
                .database
                .participant()
                .session()
                .clearance(self.database.id())
            else {
                sleep(POLL_INTERVAL).await;
                continue;
            };
            let started_at = Instant::now();
            let result = on_server(clearance.server, self.cancel_steps(&clearance)).await;
            if let Ok(earliest) = result {
                lease.renew_with(
                    started_at,
                    earliest.map_or_else(String::new, |deadline| deadline.0.to_string()),
                );
            }
            if let (Err(error), false) = (&result, is_failing) {
                tracing::warn!(topic = self.topic, %error, "cannot cancel steps; retrying");
            }
            is_failing = result.is_err();
            sleep(started_at.elapsed().clamp(POLL_INTERVAL, MAX_POLL_INTERVAL)).await;
            if matches!(result, Ok(None)) {
                _ = timeout(IDLE_INTERVAL, self.on_release.notified()).await;
            }
        }
    }

    pub(super) fn topic_of(&self, step: &str) -> String {
        step_topic(&self.topic, step)
    }

    /// Returns whether another process lists the intents, and has seen none whose deadline has passed. That process may be
    /// unable to cancel it, or have a slow clock.
    async fn is_watched_by_another(&self, lease: &TaskLease) -> bool {
        let is_overdue = |earliest: u64| UnixMillis(earliest) <= self.database.participant().now();
        let other = lease.other_holder().await;
        other.is_some_and(|other| !other.result.parse().is_ok_and(is_overdue))
    }

    /// Returns the earliest deadline of the intents that it found.
    async fn cancel_steps(&self, clearance: &Clearance) -> Result<Option<UnixMillis>, ResourceError> {
        // Copied first, so that a step that is missing from the list has ended, and was not merely inserted later.
        let mut released = self.released().clone();
        let intents = self.database.list_intents(&self.topic, None).await?;
        let mut plan = plan_cancellations(&intents, &released, self.database.participant().now());
        for intent in &intents {
            released.remove(&intent.id);
        }
        self.released().retain(|id| !released.contains(id));
        let outcome = |id: &StepId| clearance.outcome_of_open_steps(id.branch.gtid);
        for id in plan.iter().filter(|id| outcome(id) == Some(Outcome::Committed)) {
            intents::discard(&*self.database, *id).await?;
        }
        plan.retain(|id| outcome(id) == Some(Outcome::Aborted));
        intents::remove_waiting(&*self.database, &self.topic_of(""), self.policy, &mut plan).await?;
        let deadlines = BTreeMap::from_iter(intents.iter().map(|intent| (intent.id, intent.deadline)));
        let results = stream::iter(plan).map(|id| self.cancel(id, deadlines[&id]));
        let results: Vec<_> = results
            .buffer_unordered(MAX_CONCURRENT_CANCELLATIONS)
            .collect()
            .await;
        results
            .into_iter()
            .collect::<Result<(), _>>()
            .map(|()| deadlines.values().min().copied())
    }

    async fn cancel(&self, id: StepId, deadline: UnixMillis) -> Result<(), ResourceError> {
        let cancelling = intents::cancel(&*self.database, &self.topic, self.policy, id, |body| {
            self.topic_of(&dispatch::step_name(body))
        });
        let silent = |_| ResourceError::Unavailable("the database did not respond".into());
        if let Some(topic) = timeout(intents::CANCEL_TIMEOUT * 2, cancelling)
            .await
            .map_err(silent)??
        {
            self.relay.on_published(&topic);
            let session = self.database.participant().session();
            session.step_cancelled(id.branch.gtid, self.database.id(), deadline);
        }
        Ok(())
    }

    fn released(&self) -> MutexGuard<'_, BTreeSet<StepId>> {
        self.released.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the topic of a service's intents.
pub(super) fn intent_topic(service: &str) -> String {
    format!("{STEPS_CONSUMER}:{service}")
}
