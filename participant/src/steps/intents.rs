//! The two ways in which an intent ends: it is replaced by a confirm message in a branch, or by a cancel message in a
//! local transaction.

use std::time::Duration;

use bytes::Bytes;
use synod_participant_core::step::{Phase, StepId};

use super::dispatch::with_headers;
use super::store::StepStore;
use crate::outbox::{Message, PublishError};
use crate::resource::{Connection, ResourceError, RetryAdvice};

/// Time after which another process may end the transaction of one that was paused while it cancelled steps.
pub(super) const CANCEL_TIMEOUT: Duration = Duration::from_secs(5);

/// Replaces a step's intent by its confirm message, in the branch `tx`.
///
/// # Errors
/// The branch must vote to abort. That includes a step that is being cancelled or was cancelled.
pub async fn confirm<S: StepStore>(
    store: &S,
    tx: &mut Connection<S>,
    topic: &str,
    id: StepId,
    body: Bytes,
) -> Result<(), ResourceError> {
    if store.take_intent(tx, id).await?.is_none() {
        return Err(retryable(format!(
            "the step {id} was cancelled before its branch was prepared; if the deadline had not expired, check the \
             clocks of this service's processes"
        )));
    }
    // With the gtid as its key, it would wait for another prepared branch of its own transaction.
    let message = Message::new(topic, body);
    let published = store.publish(tx, id.message_id(Phase::Confirm), with_headers(message));
    published.await.map_err(not_published)
}

/// Replaces the intents of one transaction by their cancel messages, in the given order, up to the first one that is
/// locked or missing. Returns their number.
///
/// # Errors
/// Either none of them was replaced, or all.
pub async fn cancel<S: StepStore>(store: &S, topic: &str, steps: &[StepId]) -> Result<usize, ResourceError> {
    let mut tx = store.begin_local_within(CANCEL_TIMEOUT).await?;
    let mut count = 0;
    for &id in steps {
        let Some(body) = store.take_intent(&mut tx, id).await? else {
            break;
        };
        // The key makes the relay send each only after the previous one has succeeded.
        let message = Message::new(topic, body).key(id.branch.gtid.to_string());
        let published = store.publish(&mut tx, id.message_id(Phase::Cancel), with_headers(message));
        published.await.map_err(not_published)?;
        count += 1;
    }
    S::commit_local(tx).await?;
    Ok(count)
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
