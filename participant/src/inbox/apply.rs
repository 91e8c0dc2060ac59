//! Compares deliveries with the consumer's rows, handles them in order, and records them, in one local transaction.

use std::error::Error;
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use synod_participant_core::inbox::{DeliveryDecision, Origin, decide};
use synod_proto::message::{DeliveryResult, MessageDelivery};
use tokio::task::JoinHandle;

use super::InboxTransaction;
use super::server::ApplyFn;
use super::store::{DedupState, InboxStore};
use crate::error::BoxError;
use crate::error::text::error_message;
use crate::resource::{ResourceError, RetryAdvice};

/// Handlers that take longer than this together are run again, each in a local transaction of its own: the others would
/// wait for the slow one, and the relay for all.
const MAX_BATCH_DURATION: Duration = Duration::from_secs(1);

/// The answer when the store could not take the delivery: the message is not to blame.
fn busy(error: &ResourceError) -> DeliveryResult {
    DeliveryResult::busy(format!("the consumer's store: {error}"))
}

/// The task of a handler that has run out of its time. It was cancelled, and ends at its next await point; one that
/// blocks its thread may never end. Nothing that it wrote in its local transaction is committed.
pub(super) type OverdueHandler = JoinHandle<Result<(), DeliveryResult>>;

/// Why a handler's work does not count.
pub(super) struct HandlerFailure {
    result: DeliveryResult,
    overdue: Option<OverdueHandler>,
}

impl From<DeliveryResult> for HandlerFailure {
    fn from(result: DeliveryResult) -> Self {
        let overdue = None;
        Self { result, overdue }
    }
}

/// What came of deliveries that were to take effect together.
pub(super) struct BatchResult {
    /// One answer for each delivery, in order. `None`: another one has failed, and this one is to be applied by itself.
    pub(super) results: Vec<Option<DeliveryResult>>,
    /// Set if a handler ran out of its time. Then only its delivery has an answer.
    pub(super) overdue: Option<OverdueHandler>,
}

impl BatchResult {
    /// Nothing took effect, because the delivery at this index failed. It is applied again by itself to find out
    /// whether it was to blame, unless it was alone or its handler may still run.
    fn failed_at(count: usize, at: usize, failure: HandlerFailure) -> Self {
        let mut results = vec![None; count];
        if count == 1 || failure.overdue.is_some() {
            results[at] = Some(failure.result);
        }
        Self {
            results,
            overdue: failure.overdue,
        }
    }
}

/// Applies deliveries in this store by this handler.
pub(super) fn with_handler<S, F, Fut>(store: &S, handler: F) -> ApplyFn
where
    S: InboxStore,
    F: Fn(super::Delivery, InboxTransaction<S>) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<(), BoxError>> + Send + 'static,
{
    let (store, handler) = (store.clone(), Arc::new(handler));
    Arc::new(move |origin, deliveries, timeout| {
        let (store, handler) = (store.clone(), handler.clone());
        Box::pin(async move {
            let handle = |delivery, tx| {
                let handler = handler.clone();
                // The task also covers the code that looks into the error, since that is the user's too.
                let handling = async move {
                    let handled = handler(delivery, tx).await;
                    handled.map_err(|error| match ResourceError::from_driver_error(error) {
                        Ok(error) => classify_error(&error),
                        Err(error) => classify_error(&*error),
                    })
                };
                run(handling, timeout)
            };
            apply(&store, &origin, deliveries, timeout, handle).await
        })
    })
}

/// Applies deliveries that have not taken effect before, in the order of their positions; `handle` runs the handler of
/// one. All of them take effect, or none.
pub(super) async fn apply<S: InboxStore, E: Into<HandlerFailure>, Fut: Future<Output = Result<(), E>>>(
    store: &S,
    origin: &Origin,
    deliveries: Vec<MessageDelivery>,
    handler_timeout: Duration,
    handle: impl FnMut(super::Delivery, InboxTransaction<S>) -> Fut,
) -> BatchResult {
    let count = deliveries.len();
    match try_apply(store, origin, deliveries, handler_timeout, handle).await {
        Ok(()) => BatchResult {
            results: vec![Some(DeliveryResult::Applied); count],
            overdue: None,
        },
        Err((at, failure)) => BatchResult::failed_at(count, at, failure),
    }
}

/// The error names the delivery that failed, by its index.
async fn try_apply<S: InboxStore, E: Into<HandlerFailure>, Fut: Future<Output = Result<(), E>>>(
    store: &S,
    origin: &Origin,
    deliveries: Vec<MessageDelivery>,
    handler_timeout: Duration,
    mut handle: impl FnMut(super::Delivery, InboxTransaction<S>) -> Fut,
) -> Result<(), (usize, HandlerFailure)> {
    // The last handler of a batch starts within `MAX_BATCH_DURATION`.
    let timeout = handler_timeout.saturating_add(MAX_BATCH_DURATION);
    let begun = store.begin_deliveries(origin, &deliveries, timeout).await;
    let (mut tx, found) = begun.map_err(|error| (0, busy(&error).into()))?;
    for (at, (delivery, found)) in deliveries.iter().zip(found).enumerate() {
        if let Some(result) = result_without_handler(delivery, &found) {
            return Err((at, result.into()));
        }
    }
    let uncommitted = |error: ResourceError| match is_transient(&error) {
        true => busy(&error),
        // The handler has ended the local transaction itself, or went on after an error that had ended it.
        false => DeliveryResult::failed(format!("what the handler wrote cannot be committed: {error}")),
    };
    let begun_at = Instant::now();
    for (at, delivery) in deliveries.into_iter().enumerate() {
        if at > 0 {
            if begun_at.elapsed() > MAX_BATCH_DURATION {
                return Err((at, DeliveryResult::busy("handlers are slow now").into()));
            }
            let between = S::between_deliveries(&mut tx).await;
            between.map_err(|error| (at - 1, uncommitted(error).into()))?;
        }
        let (handler_tx, slot) = InboxTransaction::new(tx);
        let delivery = super::Delivery {
            id: delivery.id,
            source: origin.source,
            attempt: delivery.attempt,
            topic: delivery.topic,
            key: delivery.key,
            sequence: delivery.sequence,
            headers: delivery.headers,
            body: delivery.body,
            published_at: delivery.published_at,
        };
        let handled = handle(delivery, handler_tx).await;
        let returned = slot.lock().unwrap_or_else(PoisonError::into_inner).take();
        handled.map_err(|failure| (at, failure.into()))?;
        let kept = || DeliveryResult::failed("the handler returned and kept its transaction: drop it before");
        tx = returned.ok_or_else(|| (at, kept().into()))?;
    }
    let committed = S::commit_deliveries(tx).await;
    committed.map_err(|error| (0, uncommitted(error).into()))
}

/// The answer to a delivery whose handler is not to run.
fn result_without_handler(delivery: &MessageDelivery, found: &DedupState) -> Option<DeliveryResult> {
    let decision = decide(
        delivery.id,
        delivery.position,
        delivery.previous,
        found.row,
        &found.watermark,
        found.has_previous,
    );
    match decision {
        DeliveryDecision::Next => None,
        DeliveryDecision::Duplicate => Some(DeliveryResult::Duplicate),
        DeliveryDecision::Gap { missing } => Some(DeliveryResult::Gap { missing }),
        DeliveryDecision::Conflict { found } => Some(DeliveryResult::failed(format!(
            "position {} was message {found} before: the outbox has lost data and gives its positions again",
            delivery.position
        ))),
    }
}

/// Whether the handler's error comes from a store that could do the same work at another time: a lock that another
/// transaction holds, a conflict, a store that is closed or out of reach. Such an error is no failed attempt.
///
/// `RolledBack` is not such an error: the handler has ignored the error before it, which was the cause.
fn is_transient(error: &(dyn Error + 'static)) -> bool {
    let mut next = Some(error);
    while let Some(error) = next {
        match error.downcast_ref::<ResourceError>() {
            Some(ResourceError::RolledBack { .. }) => return false,
            Some(ResourceError::Closed) => return true,
            Some(error) => return error.retry_advice() != RetryAdvice::Permanent,
            None => next = error.source(),
        }
    }
    false
}

/// What a handler's error means.
pub(super) fn classify_error(error: &(dyn Error + 'static)) -> DeliveryResult {
    let reason = error_message(error);
    if is_transient(error) {
        DeliveryResult::busy(format!(
            "the handler met a store that could not serve it now: {reason}"
        ))
    } else {
        DeliveryResult::failed(reason)
    }
}

/// Runs the handler in a task of its own, so that a panic and a timeout are answers too, even if the handler goes on.
async fn run(
    handling: impl Future<Output = Result<(), DeliveryResult>> + Send + 'static,
    timeout: Duration,
) -> Result<(), HandlerFailure> {
    let mut task = tokio::spawn(handling);
    match tokio::time::timeout(timeout, &mut task).await {
        Ok(Ok(handled)) => Ok(handled?),
        Ok(Err(error)) => {
            let panic = crate::panic::panic_message(error);
            Err(DeliveryResult::failed(format!("the handler panicked: {panic}")).into())
        }
        Err(_) => {
            task.abort();
            Err(HandlerFailure {
                result: DeliveryResult::failed(format!("the handler did not end within {timeout:?}")),
                overdue: Some(task),
            })
        }
    }
}
