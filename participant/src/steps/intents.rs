//! The ways in which an intent ends: it is replaced by a confirm message in a branch, or by a cancel message in a
//! local transaction. After a loss of commits, an operator may also have it discarded.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use synod_participant_core::step::{Phase, StepId, plan_cancellations};
use synod_proto::ids::UnixMillis;

use super::dispatch::with_headers;
use super::store::StepStore;
use crate::outbox::store::STEPS_CONSUMER;
use crate::outbox::{DeadLetterPolicy, Message, PublishError};
use crate::resource::{Connection, ResourceError, RetryAdvice};

/// Time after which another process may end the transaction of one that was paused while it cancelled steps.
pub(super) const CANCEL_TIMEOUT: Duration = Duration::from_secs(5);

/// Replaces a step's intent by its confirm message, if it has one, in the branch `tx`.
///
/// # Errors
/// The branch must vote to abort. That includes a step that is being cancelled or was cancelled.
pub async fn confirm<S: StepStore>(
    store: &S,
    tx: &mut Connection<S>,
    id: StepId,
    message: Option<Message>,
) -> Result<(), ResourceError> {
    if store.take_intent(tx, id).await?.is_none() {
        return Err(retryable(format!(
            "the step {id} was cancelled before its branch was prepared; if the deadline had not expired, check the \
             clocks of this service's processes"
        )));
    }
    // With the gtid as its key, it would wait for another prepared branch of its own transaction.
    let Some(message) = message else { return Ok(()) };
    let published = store.publish(tx, id.message_id(Phase::Confirm), message);
    published.await.map_err(not_published)
}

/// Removes the steps whose transaction has an undelivered cancel in a topic that starts with `prefix`. Call it after
/// listing the intents, so that a later step is seen either as an intent or as a message.
///
/// # Errors
/// The database is unavailable.
pub async fn remove_waiting<S: StepStore>(
    store: &S,
    prefix: &str,
    policy: DeadLetterPolicy,
    steps: &mut Vec<StepId>,
) -> Result<(), ResourceError> {
    if steps.is_empty() {
        return Ok(());
    }
    let (tables, keys) = (
        store.outbox_tables(),
        Vec::from_iter(steps.iter().map(cancel_key)),
    );
    let mut waiting = BTreeSet::new();
    for queue in tables.subscriptions().await? {
        if queue.consumer == STEPS_CONSUMER && queue.topic.starts_with(prefix) {
            waiting.extend(tables.parked_keys(&queue, &keys, policy).await?);
        }
    }
    steps.retain(|id| !waiting.contains(&cancel_key(id)));
    Ok(())
}

/// Replaces an intent of `intent_topic` by its cancel message, unless it is locked or missing, or must wait for a later step.
/// `topic_of` finds the message's topic from its body. Returns that topic.
///
/// # Errors
/// The intent may or may not have been replaced.
pub async fn cancel<S: StepStore>(
    store: &S,
    intent_topic: &str,
    policy: DeadLetterPolicy,
    id: StepId,
    topic_of: impl FnOnce(&[u8]) -> String,
) -> Result<Option<String>, ResourceError> {
    let mut tx = store.begin_local_within(CANCEL_TIMEOUT).await?;
    let mut topic = None;
    if let Some(body) = store.take_intent(&mut tx, id).await? {
        // The plan may be from a time when the row was still locked, and the transaction has run further steps since.
        let intents = store.list_intents(intent_topic, Some(id.branch.gtid)).await?;
        let mut plan = plan_cancellations(&intents, &BTreeSet::from([id]), UnixMillis(0));
        remove_waiting(store, &step_topic(intent_topic, ""), policy, &mut plan).await?;
        if plan != [id] {
            return Ok(None);
        }
        let mut message = Message::new(&*topic.insert(topic_of(&body)), body).key(cancel_key(&id));
        message.gtid = Some(id.branch.gtid);
        let published = store.publish(&mut tx, id.message_id(Phase::Cancel), with_headers(message));
        published.await.map_err(not_published)?;
    }
    S::commit_local(tx).await?;
    Ok(topic)
}

/// Deletes the intent of a step whose commit the database has lost, unless it is locked or missing.
pub(super) async fn discard<S: StepStore>(store: &S, id: StepId) -> Result<(), ResourceError> {
    let mut tx = store.begin_local_within(CANCEL_TIMEOUT).await?;
    let was_open = store.take_intent(&mut tx, id).await?.is_some();
    S::commit_local(tx).await?;
    if was_open {
        tracing::warn!(step = %id, "an operator has declared the step committed; it is neither cancelled nor confirmed again");
    }
    Ok(())
}

fn cancel_key(id: &StepId) -> Bytes {
    id.branch.gtid.to_string().into()
}

fn not_published(error: PublishError) -> ResourceError {
    match error {
        PublishError::Resource(error) => error,
        // The relay restores a subscription that was removed.
        error => retryable(error.to_string()),
    }
}

fn retryable(message: String) -> ResourceError {
    ResourceError::Driver {
        retry_advice: RetryAdvice::RetryTransaction,
        source: message.into(),
    }
}

/// Returns the topic of a step's confirms and cancels, given that of the intents.
pub(super) fn step_topic(intent_topic: &str, step: &str) -> String {
    format!("{intent_topic}:{step}")
}
