//! Compares deliveries with the consumer's rows, handles them in order, and records them, in one local transaction.

use std::error::Error;
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use synod_participant_core::inbox::{Decision, Origin, decide};
use synod_proto::message::{Answer, Delivery};
use tokio::task::JoinHandle;

use super::InboxTransaction;
use super::server::Apply;
use super::store::{Found, InboxStore};
use crate::error::BoxError;
use crate::error::text::reason_of;
use crate::resource::{Remedy, ResourceError};

/// Handlers that take longer than this together are run again, each in a local transaction of its own: the others would
/// wait for the slow one, and the relay for all.
const TOGETHER_MAX: Duration = Duration::from_secs(1);

/// The answer when the store could not take the delivery: the message is not to blame.
fn busy(error: &ResourceError) -> Answer {
    Answer::busy(format!("the consumer's store: {error}"))
}

/// The task of a handler that has run out of its time. It was cancelled, and ends at its next await point; one that
/// blocks its thread may never end. Nothing that it wrote in its local transaction is committed.
pub(super) type Overdue = JoinHandle<Result<(), Answer>>;

/// Why a handler's work does not count.
pub(super) struct Failure {
    answer: Answer,
    overdue: Option<Overdue>,
}

impl From<Answer> for Failure {
    fn from(answer: Answer) -> Self {
        let overdue = None;
        Self { answer, overdue }
    }
}

/// What came of deliveries that were to take effect together.
pub(super) struct Applied {
    /// One answer for each delivery, in order. `None`: another one has failed, and this one is to be applied by itself.
    pub(super) answers: Vec<Option<Answer>>,
    /// Set if a handler ran out of its time. Then only its delivery has an answer.
    pub(super) overdue: Option<Overdue>,
}

impl Applied {
    /// Nothing took effect, because the delivery at this index failed. It is applied again by itself to find out
    /// whether it was to blame, unless it was alone or its handler may still run.
    fn none(count: usize, at: usize, failure: Failure) -> Self {
        let mut answers = vec![None; count];
        if count == 1 || failure.overdue.is_some() {
            answers[at] = Some(failure.answer);
        }
        Self {
            answers,
            overdue: failure.overdue,
        }
    }
}

/// Applies deliveries in this store by this handler.
pub(super) fn with<S, F, Fut>(store: &S, handler: F) -> Apply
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
                let (manager, handler) = (store.clone(), handler.clone());
                // The task also covers the code that looks into the error, since that is the user's too.
                let handling = async move {
                    let handled = handler(delivery, tx).await;
                    handled.map_err(|error| match ResourceError::of_driver(&manager, error) {
                        Ok(error) => answer_of(&error),
                        Err(error) => answer_of(&*error),
                    })
                };
                run(handling, timeout)
            };
            apply(&store, &origin, deliveries, handle).await
        })
    })
}

/// Applies deliveries that have not taken effect before, in the order of their positions; `handle` runs the handler of
/// one. All of them take effect, or none.
pub(super) async fn apply<S: InboxStore, E: Into<Failure>, Fut: Future<Output = Result<(), E>>>(
    store: &S,
    origin: &Origin,
    deliveries: Vec<Delivery>,
    handle: impl FnMut(super::Delivery, InboxTransaction<S>) -> Fut,
) -> Applied {
    let count = deliveries.len();
    match try_apply(store, origin, deliveries, handle).await {
        Ok(()) => Applied {
            answers: vec![Some(Answer::Applied); count],
            overdue: None,
        },
        Err((at, failure)) => Applied::none(count, at, failure),
    }
}

/// The error names the delivery that failed, by its index.
async fn try_apply<S: InboxStore, E: Into<Failure>, Fut: Future<Output = Result<(), E>>>(
    store: &S,
    origin: &Origin,
    deliveries: Vec<Delivery>,
    mut handle: impl FnMut(super::Delivery, InboxTransaction<S>) -> Fut,
) -> Result<(), (usize, Failure)> {
    let begun = store.begin_deliveries(origin, &deliveries).await;
    let (mut tx, found) = begun.map_err(|error| (0, busy(&error).into()))?;
    for (at, (delivery, found)) in deliveries.iter().zip(found).enumerate() {
        if let Some(answer) = answer_without_handler(delivery, &found) {
            return Err((at, answer.into()));
        }
    }
    let uncommitted = |error: ResourceError| match is_of_a_store(&error) {
        true => busy(&error),
        // The handler has ended the local transaction itself, or went on after an error that had ended it.
        false => Answer::failed(format!("what the handler wrote cannot be committed: {error}")),
    };
    let begun_at = Instant::now();
    for (at, delivery) in deliveries.into_iter().enumerate() {
        if at > 0 {
            if begun_at.elapsed() > TOGETHER_MAX {
                return Err((at, Answer::busy("handlers are slow now").into()));
            }
            let between = S::between_deliveries(&mut tx).await;
            between.map_err(|error| (at - 1, uncommitted(error).into()))?;
        }
        let (lent, slot) = InboxTransaction::new(tx);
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
        let handled = handle(delivery, lent).await;
        let returned = slot.lock().unwrap_or_else(PoisonError::into_inner).take();
        handled.map_err(|failure| (at, failure.into()))?;
        let kept = || Answer::failed("the handler returned and kept its transaction: drop it before");
        tx = returned.ok_or_else(|| (at, kept().into()))?;
    }
    let committed = S::commit_deliveries(tx).await;
    committed.map_err(|error| (0, uncommitted(error).into()))
}

/// The answer to a delivery whose handler is not to run.
fn answer_without_handler(delivery: &Delivery, found: &Found) -> Option<Answer> {
    let decision = decide(
        delivery.id,
        delivery.position,
        delivery.previous,
        found.row,
        &found.watermark,
        found.has_previous,
    );
    match decision {
        Decision::Next => None,
        Decision::Duplicate => Some(Answer::Duplicate),
        Decision::Gap { missing } => Some(Answer::Gap { missing }),
        Decision::Conflict { found } => Some(Answer::failed(format!(
            "position {} was message {found} before: the outbox has lost data and gives its positions again",
            delivery.position
        ))),
    }
}

/// Whether the handler's error comes from a store that could do the same work at another time: a lock that another
/// transaction holds, a conflict, a store that is closed or out of reach. Such an error is no failed attempt.
///
/// `RolledBack` is not such an error: the handler has ignored the error before it, which was the cause.
fn is_of_a_store(error: &(dyn Error + 'static)) -> bool {
    let mut next = Some(error);
    while let Some(error) = next {
        match error.downcast_ref::<ResourceError>() {
            Some(ResourceError::RolledBack { .. }) => return false,
            Some(ResourceError::Closed) => return true,
            Some(error) => return error.remedy() != Remedy::Fix,
            None => next = error.source(),
        }
    }
    false
}

/// What a handler's error means.
pub(super) fn answer_of(error: &(dyn Error + 'static)) -> Answer {
    let reason = reason_of(error);
    if is_of_a_store(error) {
        Answer::busy(format!(
            "the handler met a store that could not serve it now: {reason}"
        ))
    } else {
        Answer::failed(reason)
    }
}

/// Runs the handler in a task of its own, so that a panic and a timeout are answers too, even if the handler goes on.
async fn run(
    handling: impl Future<Output = Result<(), Answer>> + Send + 'static,
    timeout: Duration,
) -> Result<(), Failure> {
    let mut task = tokio::spawn(handling);
    match tokio::time::timeout(timeout, &mut task).await {
        Ok(Ok(handled)) => Ok(handled?),
        Ok(Err(error)) => {
            let panic = crate::panic::panic_text(error);
            Err(Answer::failed(format!("the handler panicked: {panic}")).into())
        }
        Err(_) => {
            task.abort();
            Err(Failure {
                answer: Answer::failed(format!("the handler did not end within {timeout:?}")),
                overdue: Some(task),
            })
        }
    }
}
