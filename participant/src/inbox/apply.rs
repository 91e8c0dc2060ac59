//! Applies a batch of deliveries in one local transaction: deduplicates them, runs their handlers, and commits.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt as _};
use synod_participant_core::inbox::{BatchError, DeduplicationRow, HandlerInput, admit};
use tokio::time::{Instant, timeout_at};
use tracing::Instrument as _;

use super::errors::{classify_commit_error, classify_handler_error, database_unavailable};
use super::hung::{HungHandlers, panicked};
use super::identity::variant;
use super::store::InboxStore;
use super::transactional::{self, TransactionalHandler};
use super::{Delivery, ExternalHandler, HandlerTransaction, KEPT_TRANSACTION};
use crate::confinement::{WorkKind, confine};
use crate::error::BoxError;
use crate::outbox::SendError;
use crate::trace::{PendingSpan, spans};
use crate::transaction::Attached;

/// Time limit for all handlers of a shared transaction. The one that exceeds it is cancelled and runs again alone, so
/// that it does not hold up the other keys.
pub(crate) const SHARED_TRANSACTION_TIMEOUT: Duration = Duration::from_secs(1);

/// The status of a message's span if its handler did not fail, but its effect was rolled back.
const NOT_COMMITTED: &str = "the inbox's transaction was rolled back";

pub(super) type Handler<S> = Arc<
    dyn Fn(Vec<Delivery>, HandlerTransaction<S>) -> BoxFuture<'static, Result<(), BoxError>> + Send + Sync,
>;

/// How the deliveries of a topic are applied.
pub(super) enum Applier<S: InboxStore> {
    Handler(HandlerInput, Handler<S>),
    /// Takes one delivery at a time.
    Transactional(Attached<S>, TransactionalHandler),
    #[cfg_attr(
        not(feature = "agent"),
        expect(dead_code, reason = "only the agent has such handlers")
    )]
    External(Arc<dyn ExternalHandler>),
}

impl<S: InboxStore> Applier<S> {
    pub(super) fn input(&self) -> HandlerInput {
        match self {
            Self::Handler(input, _) => *input,
            Self::Transactional(..) => HandlerInput::Message,
            Self::External(_) => HandlerInput::Batch,
        }
    }

    pub(super) fn external(&self) -> Option<&Arc<dyn ExternalHandler>> {
        match self {
            Self::Handler(..) | Self::Transactional(..) => None,
            Self::External(external) => Some(external),
        }
    }
}

/// Applies deliveries with the application's handler.
pub(super) async fn apply_with_handler<S: InboxStore>(
    store: &S,
    inbox: &str,
    deliveries: &[&Delivery],
    applier: &Applier<S>,
    hung: &HungHandlers,
) -> Result<usize, BatchError> {
    let failed = |error| BatchError {
        index: Some(0),
        error,
    };
    if let [delivery] = deliveries {
        hung.check(delivery).map_err(failed)?;
    }
    let handler_timeout = hung.handler_timeout;
    let (input, handler) = match applier {
        Applier::Handler(input, handler) => (*input, handler),
        Applier::Transactional(database, handler) => {
            let span = PendingSpan::new(spans::process(inbox, deliveries[0]));
            let applying = transactional::apply(database, inbox, deliveries[0], handler, hung);
            return span.run(applying).await.map_err(failed);
        }
        Applier::External(external) => return external.apply(deliveries).await,
    };
    let run = |messages: Vec<Delivery>, tx| {
        let handler = handler.clone();
        // Formatting the error runs the application's code too.
        let handling = async move {
            confine(WorkKind::Handler, async { handler(messages, tx).await })
                .await
                .unwrap_or_else(|error| Err(error.into()))
                .map_err(classify_handler_error)
        };
        crate::panic::catch(handling).map(|handled| handled.unwrap_or_else(|panic| Err(panicked(&panic))))
    };
    if let [delivery] = deliveries {
        let handle = |messages, tx| hung.run(delivery, run(messages, tx));
        return apply(store, inbox, deliveries, handler_timeout, input, handle).await;
    }
    let mut deadline = None;
    let handle = |messages, tx| {
        let limit = handler_timeout.min(SHARED_TRANSACTION_TIMEOUT);
        let deadline = *deadline.get_or_insert_with(|| Instant::now() + limit);
        timeout_at(deadline, run(messages, tx)).map(move |handled| match handled {
            Ok(handled) if Instant::now() <= deadline => handled,
            _ => Err(SendError::unavailable("the shared transaction is too slow")),
        })
    };
    apply(store, inbox, deliveries, handler_timeout, input, handle).await
}

/// Applies those of the deliveries that are not duplicates, in order and atomically. `handle` runs the handler, with
/// one or all of them as `input` says. Returns the number of duplicates.
///
/// # Errors
/// The transaction was rolled back, or the result of its commit is unknown.
pub async fn apply<S: InboxStore, Fut: Future<Output = Result<(), SendError>>>(
    store: &S,
    inbox: &str,
    deliveries: &[&Delivery],
    timeout: Duration,
    input: HandlerInput,
    mut handle: impl FnMut(Vec<Delivery>, HandlerTransaction<S>) -> Fut,
) -> Result<usize, BatchError> {
    let failed = |index, error| BatchError { index, error };
    // In a batch, this only makes the scheduler retry the delivery alone.
    let conflict = |index| failed(Some(index), SendError::rejected("the message's id is not unique"));
    // Two relays can send the same message at once.
    let mut seen = BTreeMap::new();
    let (mut indexes, mut distinct) = (Vec::new(), Vec::new());
    for (index, &delivery) in deliveries.iter().enumerate() {
        match seen.insert((&delivery.id, &delivery.source), delivery) {
            Some(earlier) if (&earlier.key, &earlier.body) != (&delivery.key, &delivery.body) => {
                return Err(conflict(index));
            }
            Some(_) => {}
            None => {
                indexes.push(index);
                distinct.push(delivery);
            }
        }
    }
    let begun = store.begin_deliveries(inbox, &distinct, timeout).await;
    let (mut tx, mut found) = begun.map_err(|error| failed(None, database_unavailable(&error)))?;
    let is_conflict = found.conflict.is_some();
    if let Some(position) = found.conflict {
        let [delivery] = deliveries else {
            return Err(conflict(indexes[position]));
        };
        drop(tx);
        if DeduplicationRow::OtherContent.proves_applied(delivery) {
            return Ok(1);
        }
        let begun = store
            .begin_deliveries(inbox, &[&variant(delivery)], timeout)
            .await;
        (tx, found) = begun.map_err(|error| failed(None, database_unavailable(&error)))?;
    }
    let mut is_new = found.is_new.into_iter();
    indexes.retain(|_| is_new.next() == Some(true));
    for &index in &indexes {
        admit(deliveries[index], found.horizon, is_conflict).map_err(|error| failed(Some(index), error))?;
    }
    let duplicate_count = deliveries.len() - indexes.len();
    let calls = indexes.chunks(match input {
        HandlerInput::Message => 1,
        HandlerInput::Batch => deliveries.len(),
    });
    if calls.len() > 1 {
        let shared = S::share(&mut tx).await;
        if !shared.map_err(|error| failed(None, database_unavailable(&error)))? {
            return Err(failed(
                None,
                SendError::rejected("the handlers cannot share a transaction"),
            ));
        }
    }
    let (mut previous, mut handled_spans) = (None, Vec::new());
    for indexes in calls {
        if previous.is_some() {
            let continued = S::between_deliveries(&mut tx).await;
            continued.map_err(|error| failed(previous, classify_commit_error(&error)))?;
        }
        previous = indexes.last().copied();
        let messages = Vec::from_iter(indexes.iter().map(|&index| deliveries[index].clone()));
        let start_span =
            |message| PendingSpan::with_default_error(spans::process(inbox, message), NOT_COMMITTED);
        let mut spans = Vec::from_iter(messages.iter().map(start_span));
        let handling = HandlerTransaction::lend(store, tx, |tx| handle(messages, tx));
        let (handled, returned) = handling.instrument(spans[0].span().clone()).await;
        if let Err(error) = handled {
            spans.iter_mut().for_each(|span| span.fail(&error));
            return Err(failed(previous, error));
        }
        handled_spans.append(&mut spans);
        tx = returned.ok_or_else(|| failed(previous, SendError::rejected(KEPT_TRANSACTION)))?;
    }
    let committed = S::commit_local(tx).await;
    for mut span in handled_spans {
        span.set_result(&committed);
    }
    committed.map_err(|error| failed(None, classify_commit_error(&error)))?;
    Ok(duplicate_count)
}
