//! Applies a message in a global transaction whose initiator is the handler (T39). The library and the agent share this.
//!
//! The message's deduplication row is in a branch of its own, which is prepared before the handler runs. So the row commits if
//! and only if the handler's work does, and a duplicate waits for its lock before it can do anything. The row names its
//! transaction, because the message is acknowledged only once that is complete: the next message of its key must find all of its
//! writes.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use synod_participant_core::inbox::{InboxAction, decide};
use synod_participant_core::verdict::WorkResult;
use synod_proto::history::MESSAGE_LABEL;
use synod_proto::ids::Gtid;
use tokio::time::{sleep, timeout};

use super::errors::{classify_handler_error, database_unavailable};
use super::hung::HungHandlers;
use super::identity::variant;
use super::store::BaseStore as _;
use super::{Delivery, InboxStore};
use crate::error::text::error_message;
use crate::error::{BoxError, ErrorClass};
use crate::outbox::{SendError, SendErrorKind};
use crate::session::Participant;
use crate::transaction::retry::{MIN_ABORT_WAIT, MIN_DELAY_AFTER_STEP};
use crate::transaction::{Attached, Error, Transaction, TransactionHandle, TransactionOptions};

/// How long an attempt waits for a committed transaction to complete. The next attempt is a duplicate, and continues to wait.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) type TransactionalHandler =
    Arc<dyn Fn(Delivery, Arc<Transaction>) -> BoxFuture<'static, Result<(), BoxError>> + Send + Sync>;

/// What [`record`] has found.
pub(crate) enum Recording {
    /// The message is new, and its row is prepared in this transaction.
    New(Transaction),
    /// It was applied under this identity.
    Duplicate(Box<Delivery>),
}

/// Runs one attempt of a Rust handler. Returns the number of duplicates.
pub(super) async fn apply<S: InboxStore>(
    database: &Attached<S>,
    inbox: &str,
    delivery: &Delivery,
    handler: &TransactionalHandler,
    hung: &HungHandlers,
) -> Result<usize, SendError> {
    let options = TransactionOptions::default().deadline(hung.handler_timeout);
    let txn = match record(database, inbox, delivery, options).await? {
        Recording::New(txn) => Arc::new(txn),
        Recording::Duplicate(applied) => return await_applied(database, inbox, &applied).await.map(|()| 1),
    };
    let (own, handling) = (txn.clone(), handler(delivery.clone(), txn.clone()));
    let working = async move {
        let worked = own.scope().run(handling).await;
        let worked = worked.unwrap_or_else(|interrupted| Err(interrupted.into()));
        worked.map_err(classify_handler_error)
    };
    let error = match hung.run(delivery, working).await {
        Ok(()) => match txn.commit_and_resolve().await {
            Ok(()) => {
                return await_completion(database.participant(), txn.gtid())
                    .await
                    .map(|()| 0);
            }
            Err(error) => classify_commit_error(&error),
        },
        Err(error) => {
            let error = reconsider(&txn, error);
            // The abort continues in the background after that.
            _ = timeout(MIN_ABORT_WAIT, txn.abort_by_ref(&error.reason)).await;
            txn.scope().span().fail(&error);
            error
        }
    };
    limit_rate_of_steps(txn.scope().may_have_run_step()).await;
    Err(error)
}

/// Begins the transaction for a message, and prepares its row. While another attempt's row is in doubt, this waits for the
/// outcome, up to the lock timeout. The future must not be dropped.
pub(crate) async fn record<S: InboxStore>(
    database: &Attached<S>,
    inbox: &str,
    delivery: &Delivery,
    options: TransactionOptions,
) -> Result<Recording, SendError> {
    let unavailable = |error: Error| {
        let cause = error_message(&error);
        SendError::unavailable(format!("cannot begin the message's transaction: {cause}"))
    };
    let (participant, database) = (
        database.participant(),
        database.map(|store| store.base().clone().for_records()),
    );
    participant.check_available().map_err(unavailable)?;
    let txn = participant.begin_with(options).map_err(unavailable)?;
    txn.scope()
        .set_route_name(&format!("the handler of {}", delivery.topic));
    txn.label(MESSAGE_LABEL, &delivery.id);
    let mut branch = txn.begin_early(&database).await.map_err(unavailable)?;
    let (mut identity, mut is_variant) = (delivery.clone(), false);
    loop {
        let inserting = database.record_in_branch(&mut branch.tx, inbox, &identity, txn.gtid());
        let found = inserting.await.map_err(|error| database_unavailable(&error))?;
        match decide(delivery, found.first_row(), found.horizon, is_variant)? {
            InboxAction::Apply => break,
            InboxAction::LookUpVariant => (identity, is_variant) = (variant(delivery), true),
            InboxAction::Skip => {
                drop(branch);
                _ = timeout(MIN_ABORT_WAIT, txn.abort("the message is a duplicate")).await;
                return Ok(Recording::Duplicate(Box::new(identity)));
            }
        }
    }
    branch.prepare().await.map_err(unavailable)?;
    Ok(Recording::New(txn))
}

/// Waits until the transaction that has applied a message is complete, if a global one has.
pub(crate) async fn await_applied<S: InboxStore>(
    database: &Attached<S>,
    inbox: &str,
    applied: &Delivery,
) -> Result<(), SendError> {
    match database.transaction_of(inbox, applied).await {
        Ok(Some(gtid)) => await_completion(database.participant(), gtid).await,
        Ok(None) => Ok(()),
        Err(error) => Err(database_unavailable(&error)),
    }
}

pub(crate) async fn await_completion(participant: &Participant, gtid: Gtid) -> Result<(), SendError> {
    let completed = participant
        .session()
        .require_completion(gtid, COMPLETION_TIMEOUT)
        .await;
    completed.map_err(|incomplete| SendError::unavailable(format!("handled, and {}", incomplete.reason)))
}

/// Corrects a handler's error by what its transaction knows. The handler may have replaced the error of a call or a branch.
pub(crate) fn reconsider(txn: &TransactionHandle, error: SendError) -> SendError {
    let scope = txn.scope();
    let verdict = scope.judge(WorkResult::Failed);
    let explanation = scope.error_for(&verdict).map(|cause| error_message(&cause));
    if error.kind == SendErrorKind::Permanent {
        error
    } else if verdict.retry.is_advised() {
        SendError::unavailable(explanation.unwrap_or(error.reason))
    } else if let Some(explanation) = explanation {
        SendError::rejected(explanation)
    } else if !error.is_timeout && !scope.remaining().is_zero() {
        error
    } else if let Some(target) = scope.dominant_call() {
        // A callee that is paused or cut off accepts the connection, so its outage shows only as a timeout.
        SendError::unavailable(format!(
            "the handler's time ran out in its call to {target}: {error}"
        ))
    } else if error.is_timeout {
        error
    } else {
        SendError::timed_out(format!("the handler timed out: {error}"))
    }
}

/// Classifies the failed commit of a handler that has succeeded. After an unknown outcome, the next attempt finds out.
pub(crate) fn classify_commit_error(error: &Error) -> SendError {
    let reason = format!(
        "cannot commit the handler's transaction: {}",
        error_message(error)
    );
    match ErrorClass::of(error) {
        _ if matches!(error, Error::Aborted { .. }) => SendError::unavailable(reason),
        ErrorClass::Transient | ErrorClass::MayHaveCommitted => SendError::unavailable(reason),
        ErrorClass::DeadlineExceeded => SendError::timed_out(reason),
        _ => SendError::rejected(reason),
    }
}

/// Delays the result of a failed attempt that may have run a step, because the next attempt repeats the try. That limits the
/// rate whatever the sender's backoff is.
pub(crate) async fn limit_rate_of_steps(may_have_run_step: bool) {
    if may_have_run_step {
        sleep(MIN_DELAY_AFTER_STEP).await;
    }
}
