//! The job of a transactional consumer. Its scope is an initiator's, in a transaction that already has the message's record (T39).

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::app_error::AppError;
use super::connection::{Client, ConnectionClosed};
use super::database::TERMINATION_GRACE;
use super::ending::send_end;
use super::failure::{FailureKind, FailureReply, Reason};
use super::queue::{Job, JobResult, Worker};
use super::service::Service;
use super::transaction::{InitiatorEnd, run_initiator};
use crate::inbox::transactional::{Recording, classify_commit_error, reconsider};
use crate::outbox::SendError;
use crate::transaction::{Transaction, TransactionHandle};

/// Limits the wait for the message's record, so that the reply to `next` comes before the SDK's timeout.
const RECORD_TIMEOUT: Duration = Duration::from_secs(3);

/// Serves a job. Returns whether it has reached the application, in which case this has replied to `next` and to `end`.
pub(super) async fn run_job(
    service: &Service,
    client: &mut Client,
    worker: &Worker,
    job: Job,
) -> Result<bool, ConnectionClosed> {
    let _open = service.track_transaction();
    let txn = match client.attend(begin(service, worker, &job)).await? {
        Ok(txn) => txn,
        Err(result) => {
            _ = job.done.send(result);
            return Ok(false);
        }
    };
    let handle = TransactionHandle::clone(&txn);
    let failed = |error| JobResult::FailedInTransaction {
        error,
        may_have_run_step: handle.scope().may_have_run_step(),
    };
    let (trace, mut done) = (job.records[0].headers.clone(), Some(job.done));
    let mut report = |result| drop(done.take().map(|done| done.send(result)));
    let ending = {
        let mut serving = pin!(run_initiator(service, client, txn, trace, Some(job.description)));
        let hangs = async {
            sleep(handle.scope().remaining() + TERMINATION_GRACE).await;
            !handle.scope().is_closed()
        };
        tokio::select! {
            biased;
            ending = &mut serving => ending?,
            true = hangs => {
                let error = SendError::timed_out(AppError::timeout(worker.handler_timeout));
                report(failed(reconsider(&handle, error)));
                serving.await?
            }
        }
    };
    report(match &ending {
        InitiatorEnd::Committed { .. } => JobResult::Decided(handle.gtid()),
        InitiatorEnd::CommitFailed(error) => failed(classify_commit_error(error)),
        InitiatorEnd::WorkFailed(failure, error) => {
            failed(reconsider(&handle, classify(failure, error.as_ref())))
        }
    });
    send_end(client, &handle, ending.into_reply(&handle), None).await?;
    Ok(true)
}

/// Returns the job's transaction, or its result if it needs none.
async fn begin(service: &Service, worker: &Worker, job: &Job) -> Result<Transaction, JobResult> {
    let options = service.transaction_options.deadline(worker.handler_timeout);
    let (database, records) = (worker.queue.database.clone(), Arc::clone(&job.records));
    // If this stops waiting, the task's transaction is dropped, which aborts it.
    let recording = tokio::spawn(async move { database.record(&records[0], options).await });
    let failed = |error| JobResult::FailedInTransaction {
        error,
        may_have_run_step: false,
    };
    let too_slow = "cannot record the message yet; an earlier attempt may be in doubt";
    let joined = timeout(RECORD_TIMEOUT, recording).await;
    let joined = joined.map_err(|_| failed(SendError::unavailable(too_slow)))?;
    let recorded = joined.map_err(|panic| failed(SendError::rejected(crate::panic::panic_message(panic))))?;
    match recorded.map_err(failed)? {
        Recording::New(txn) => Ok(txn),
        Recording::Duplicate(_) => Err(JobResult::Succeeded),
    }
}

fn classify(failure: &FailureReply, error: Option<&AppError>) -> SendError {
    let reason = &failure.message;
    match error {
        Some(error) if error.permanent => SendError::permanent(error),
        Some(error) if error.timed_out => SendError::timed_out(error),
        _ if failure.reason == Some(Reason::Deadline) => {
            SendError::timed_out(format!("the handler timed out: {reason}"))
        }
        _ if failure.error == FailureKind::Failed => SendError::rejected(reason),
        _ => SendError::unavailable(reason),
    }
}
