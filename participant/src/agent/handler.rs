//! The scope of a handler, from `next` or `barrier` until `end`. It has at most one local transaction.

use std::sync::Arc;
use std::time::Duration;

use serde_json::value::RawValue;
use synod_proto::limits::MAX_MESSAGE_BODY_BYTES;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::app_error::AppError;
use super::connection::{Client, ConnectionClosed};
use super::database::{AgentDatabase, TERMINATION_GRACE};
use super::failure::FailureReply;
use super::protocol::{BarrierRequest, BranchReports, Request, Subject, Subscribe, TIMER_SLACK};
use super::queue::{Job, JobResult, Worker, WorkerKind};
use super::receipt::{Receipt, ReceiptTerms};
use super::reply::{JobDescription, Reply, ScriptSet, millis};
use super::service::Service;
use super::transactional;
use crate::inbox::{DEFAULT_HANDLER_TIMEOUT, SHARED_TRANSACTION_TIMEOUT};
use crate::steps::external::BarrierPlan;
use crate::steps::{BarrierError, Phase};
use crate::stores::sql::Enlistment;
use crate::stores::sql::scripts::Record;

/// After this long without a job, `next` returns none, which lets the SDK tell an idle agent from a dead one.
const POLL_TIMEOUT: Duration = Duration::from_secs(5);

/// Keeps a handler's deadline within the range of the databases' timeouts.
const MAX_TIMEOUT_MS: u64 = 24 * 60 * 60 * 1000;

/// Serves `subscribe`.
pub(super) async fn subscribe(service: &Service, request: Subscribe) -> Result<Worker, FailureReply> {
    let default = match request.subject {
        Subject::Topic(_) => DEFAULT_HANDLER_TIMEOUT,
        Subject::Step(_) => crate::outbox::DEFAULT_TIMEOUT,
    };
    let timeout = handler_timeout(request.timeout_ms, default)?;
    let kind = match (
        &request.subject,
        request.batch == Some(true),
        request.transactional == Some(true),
    ) {
        (_, false, false) => WorkerKind::Single,
        (_, true, false) => WorkerKind::Batch,
        (Subject::Topic(_), false, true) => {
            service.participant()?;
            service.transaction_options.deadline(timeout).validate()?;
            WorkerKind::Transactional
        }
        (.., true) => {
            return Err(FailureReply::invalid(
                "only a handler of single messages can be transactional",
            ));
        }
    };
    let served = service.database(request.database.as_deref())?;
    Ok(Worker::new(
        served.subscribe(request.subject).await?,
        timeout,
        kind,
    ))
}

/// Serves `next`, and continues for as long as each `end` asks for another job.
pub(super) async fn run_jobs(
    service: &Service,
    client: &mut Client,
    worker: &Worker,
) -> Result<(), ConnectionClosed> {
    let closed = &worker.queue.closed;
    // The SDK then subscribes again, and learns that the database has been removed or replaced.
    if closed.is_cancelled() {
        return Err(ConnectionClosed);
    }
    while !closed.is_cancelled() && !client.is_retired() {
        let next = closed.run_until_cancelled(timeout(POLL_TIMEOUT, worker.next()));
        let Some(Ok(job)) = client.attend(next).await? else {
            break;
        };
        if worker.kind == WorkerKind::Transactional {
            match Box::pin(transactional::run_job(service, client, worker, job)).await? {
                true => return Ok(()),
                false => break,
            }
        }
        let asks_for_next = run_job(service, client, worker, job).await?;
        if !asks_for_next {
            break;
        }
    }
    client.send(Ok(Reply::Empty {})).await
}

/// Serves a job's scope, except for the reply to `end`. Returns whether that asks for the next job.
async fn run_job(
    service: &Service,
    client: &mut Client,
    worker: &Worker,
    job: Job,
) -> Result<bool, ConnectionClosed> {
    let record = (!job.records.is_empty()).then_some(Record::Messages(&service.name, &job.records));
    let timeout = match job.records.len() {
        0 | 1 => worker.handler_timeout,
        _ => worker.handler_timeout.min(SHARED_TRANSACTION_TIMEOUT),
    };
    let mut done = Some(job.done);
    let mut report = |result| drop(done.take().map(|done| done.send(result)));
    let handler = Handler::new(service, &worker.queue.database, record, timeout);
    let give_up = |error| report(JobResult::Failed(error));
    let ending = handler.run(client, Some(job.description), give_up).await?;
    report(ending.result);
    Ok(ending.asks_for_next)
}

/// Serves `barrier`.
pub(super) async fn guard(
    service: &Service,
    client: &mut Client,
    request: BarrierRequest,
) -> Result<(), ConnectionClosed> {
    let BarrierRequest {
        database,
        id,
        phase,
        input,
        timeout_ms,
    } = request;
    let timeout = match handler_timeout(timeout_ms, DEFAULT_HANDLER_TIMEOUT) {
        Ok(timeout) => timeout,
        Err(failure) => return client.send(Err(failure)).await,
    };
    let found = service.database(database.as_deref());
    let (database, input) =
        match found.and_then(|served| Ok((served.database.clone(), RawValue::from_string(input)?))) {
            Ok(parsed) => parsed,
            Err(failure) => return client.send(Err(failure)).await,
        };
    let plan = || database.plan_request(id, phase, &input);
    let done = |output: &[u8]| {
        let output = str::from_utf8(output)
            .ok()
            .filter(|output| phase == Phase::Try && !output.is_empty());
        Reply::BarrierDone {
            output: output.unwrap_or("null").to_owned(),
        }
    };
    let (barrier, row) = match client.attend(plan()).await? {
        Ok(BarrierPlan::Run(barrier, row)) => (barrier, row),
        Ok(BarrierPlan::Done(output)) => return client.send(Ok(done(&output))).await,
        Err(error) => return client.send(Err(FailureReply::of_barrier(error))).await,
    };
    let handler = Handler::new(
        service,
        &database,
        Some(Record::Barrier(&barrier, id, &row)),
        timeout,
    );
    let error = match handler.run(client, None, drop).await?.result {
        JobResult::Failed(error) => Some(error),
        _ => None,
    };
    // The reply follows from the barrier's row, not from the handler's result. If a concurrent duplicate has written the
    // row, this handler has failed, but the request has succeeded.
    let may_have_committed = !error.as_ref().is_some_and(AppError::precedes_work);
    let reply = match (client.attend(plan()).await?, error) {
        (Ok(BarrierPlan::Done(output)), _) => Ok(done(&output)),
        (Ok(BarrierPlan::Run(..)), Some(error)) => Err(error.into()),
        (Ok(BarrierPlan::Run(..)), None) => Err(FailureReply::invalid(
            "the handler reported success, but committed nothing; it must enlist its database",
        )),
        (Err(BarrierError::Resource(cause)), _) if may_have_committed => {
            Err(FailureReply::barrier_in_doubt(cause))
        }
        (Err(error), _) => Err(FailureReply::of_barrier(error)),
    };
    client.send(reply).await
}

fn handler_timeout(timeout_ms: Option<u64>, default: Duration) -> Result<Duration, FailureReply> {
    match timeout_ms {
        None => Ok(default),
        Some(timeout_ms @ 1..=MAX_TIMEOUT_MS) => Ok(Duration::from_millis(timeout_ms)),
        Some(timeout_ms) => Err(FailureReply::invalid(format!(
            "the handler's timeout is {timeout_ms} ms, but must be between 1 ms and 24 hours"
        ))),
    }
}

struct Handler<'a> {
    service: &'a Service,
    database: &'a Arc<dyn AgentDatabase>,
    /// `None` for a confirm or cancel, which has no transaction.
    record: Option<Record<'a>>,
    timeout: Duration,
    deadline: Instant,
    /// Set while the application's transaction may be open.
    enlistment: Option<Enlistment>,
    /// Whether the application has sent `branch`. Until then, `enlistment` is only an offer.
    has_requested_branch: bool,
    /// Of the latest scripts for messages.
    receipt_terms: Option<ReceiptTerms>,
}

/// What an `end` says.
struct EndRequest {
    result: JobResult,
    asks_for_next: bool,
}

impl<'a> Handler<'a> {
    fn new(
        service: &'a Service,
        database: &'a Arc<dyn AgentDatabase>,
        record: Option<Record<'a>>,
        timeout: Duration,
    ) -> Self {
        Self {
            service,
            database,
            record,
            timeout,
            deadline: Instant::now() + timeout,
            enlistment: None,
            has_requested_branch: false,
            receipt_terms: None,
        }
    }

    /// Sends the reply that opens the scope, and serves requests until `end`. Calls `give_up` if the job should not wait for
    /// that any longer.
    async fn run(
        mut self,
        client: &mut Client,
        job: Option<JobDescription>,
        mut give_up: impl FnMut(AppError),
    ) -> Result<EndRequest, ConnectionClosed> {
        let _open = self.service.open_scope();
        let timeout_ms = millis(self.timeout);
        let lock_timeout_ms = job.is_none().then(|| millis(self.service.lock_timeout));
        let has_messages = matches!(self.record, Some(Record::Messages(..)));
        let opening = Reply::Handler {
            branches: has_messages.then(|| [(self.database.name(), self.offer())].into()),
            job,
            timeout_ms,
            lock_timeout_ms,
        };
        client.send(Ok(opening)).await?;
        let mut has_given_up = false;
        loop {
            let request = tokio::select! {
                biased;
                request = client.receive() => request?,
                () = self.service.drained(self.deadline) => {
                    give_up(self.explain(AppError::shutdown()).await);
                    _ = timeout(TERMINATION_GRACE, self.terminate_after(Duration::ZERO)).await;
                    return Err(ConnectionClosed);
                }
                // The SDK has this long to stop the handler, and to say whether it was still waiting for its database.
                () = sleep_until(self.deadline + TERMINATION_GRACE), if !has_given_up => {
                    has_given_up = true;
                    tokio::spawn(self.terminate_after(Duration::ZERO));
                    give_up(self.timed_out());
                    continue;
                }
            };
            let reply = match request {
                Request::End {
                    error,
                    branches,
                    next,
                    ..
                } => {
                    return Ok(EndRequest {
                        result: self.end(error, branches.unwrap_or_default()).await,
                        asks_for_next: next == Some(true),
                    });
                }
                _ if self.has_expired() => Err(FailureReply::invalid(self.timed_out())),
                Request::Branch { database } => client.attend(self.begin(database.as_deref())).await?,
                Request::Output { output } => self.set_output(output),
                _ => Err(FailureReply::invalid(
                    "this handler is not part of a global transaction, so it has no calls, steps or locks; a consumer has them \
                     with the option `transactional`",
                )),
            };
            client.send(reply).await?;
        }
    }

    async fn end(&mut self, error: Option<AppError>, branches: BranchReports) -> JobResult {
        if let Some(error) = error {
            return JobResult::Failed(self.explain(error).await);
        }
        self.enlistment = None;
        let reported = branches.values().find_map(|branch| branch.receipt.as_deref());
        match self.receipt_terms.zip(reported) {
            Some((terms, reported)) if terms.check(reported) == Receipt::Durable => JobResult::Committed,
            _ => JobResult::Succeeded,
        }
    }

    fn has_expired(&self) -> bool {
        Instant::now() + TIMER_SLACK >= self.deadline
    }

    fn timed_out(&self) -> AppError {
        if !matches!(self.record, Some(Record::Messages(_, [_, _, ..]))) {
            return AppError::timeout(self.timeout);
        }
        AppError {
            // A batch is probably waiting for the rows of another one. The scheduler then runs them one at a time.
            retryable: true,
            ..AppError::new(format!(
                "the handler timed out after {:?}; each message of the batch will run again alone",
                self.timeout
            ))
        }
    }

    /// Corrects an error whose cause the agent knows better.
    async fn explain(&self, mut error: AppError) -> AppError {
        if !self.has_expired() || error.permanent {
            error.retryable |= self.database.is_caused_by_switchover(&error).await;
            error
        } else if error.has_waited_for_database() {
            error.as_unreachable()
        } else {
            self.timed_out()
        }
    }

    /// Returns the scripts, unless they would have to wait for the database.
    fn offer(&mut self) -> Option<ScriptSet> {
        let enlistment = self.database.try_enlist(self.timeout)?;
        Some(self.issue_scripts(enlistment, self.record?))
    }

    /// Serves `branch`, which replaces the offer.
    async fn begin(&mut self, name: Option<&str>) -> Result<Reply, FailureReply> {
        let record = self
            .record
            .ok_or_else(|| FailureReply::invalid("a confirm or cancel has no transaction to enlist in"))?;
        let is_other = name.is_some_and(|name| name != self.database.name());
        if is_other {
            self.service.database(name)?;
        }
        if is_other || self.has_requested_branch {
            return Err(FailureReply::invalid(
                "a handler can enlist only one connection, to the database that records it",
            ));
        }
        let enlistment = self
            .database
            .enlist(self.deadline.saturating_duration_since(Instant::now()))
            .await?;
        self.has_requested_branch = true;
        Ok(Reply::Branch(self.issue_scripts(enlistment, record)))
    }

    fn issue_scripts(&mut self, enlistment: Enlistment, record: Record<'_>) -> ScriptSet {
        self.enlistment = Some(enlistment);
        // The reply to a barrier's request follows from its row.
        self.receipt_terms = matches!(record, Record::Messages(..)).then(ReceiptTerms::draw);
        let store = self.database.scripts();
        ScriptSet {
            receipt: self.receipt_terms.map(|terms| terms.query(store)),
            ..self.database.describe(store.handler_scripts(enlistment, record))
        }
    }

    /// Returns an `end` script that also stores the result of a try.
    fn set_output(&self, output: String) -> Result<Reply, FailureReply> {
        let (Some(Record::Barrier(barrier, id, row)), Some(enlistment)) = (self.record, self.enlistment)
        else {
            return Err(FailureReply::invalid(
                "only the handler of a barrier has an output, and it must enlist its database",
            ));
        };
        if output.len() > MAX_MESSAGE_BODY_BYTES {
            return Err(FailureReply::invalid(format!(
                "the result of a try has at most {MAX_MESSAGE_BODY_BYTES} bytes"
            )));
        }
        let mut row = row.clone();
        row.output = RawValue::from_string(output)?.get().to_owned().into();
        let scripts = self
            .database
            .scripts()
            .handler_scripts(enlistment, Record::Barrier(barrier, id, &row));
        Ok(Reply::EndScript { end: scripts.end })
    }

    /// Frees the locks of an application that is paused, or has lost its agent.
    fn terminate_after(&mut self, grace: Duration) -> impl Future<Output = ()> + use<> {
        let (enlistment, database) = (self.enlistment.take(), self.database.clone());
        async move {
            if let Some(Enlistment { tag, .. }) = enlistment {
                sleep(grace).await;
                // After an error, the deadline that the transaction has published ends it.
                _ = database.scripts().terminate(tag).await;
            }
        }
    }
}

impl Drop for Handler<'_> {
    fn drop(&mut self) {
        if self.enlistment.is_some() {
            tokio::spawn(self.terminate_after(TERMINATION_GRACE));
        }
    }
}
