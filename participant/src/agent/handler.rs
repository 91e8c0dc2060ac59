//! The scope of a handler, from `next` or `barrier` until `end`. It has at most one local transaction.

use std::sync::Arc;
use std::time::Duration;

use serde_json::value::RawValue;
use synod_proto::limits::MAX_MESSAGE_BODY_BYTES;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::connection::{Client, ConnectionClosed};
use super::database::{Database, TERMINATION_GRACE};
use super::protocol::{AppError, BarrierRequest, Failure, Request};
use super::queue::Worker;
use super::reply::{JobDescription, Reply, millis};
use super::service::Service;
use crate::inbox::DEFAULT_HANDLER_TIMEOUT;
use crate::steps::Phase;
use crate::steps::external::BarrierPlan;
use crate::stores::sql::Enlistment;
use crate::stores::sql::scripts::Record;

/// After this long without a job, `next` returns none, which lets the SDK tell an idle agent from a dead one.
const POLL_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves `next`.
pub(super) async fn run_job(
    service: &Service,
    client: &mut Client,
    worker: &Worker,
) -> Result<(), ConnectionClosed> {
    let next = async {
        tokio::select! {
            job = timeout(POLL_TIMEOUT, worker.next()) => job.ok(),
            () = service.shutdown.cancelled() => None,
        }
    };
    let Some(job) = client.attend(next).await? else {
        return client.send(Ok(Reply::Empty {})).await;
    };
    let record = job
        .record
        .as_ref()
        .map(|record| Record::Message(&service.name, record));
    let mut done = Some(job.done);
    let mut report = |error| drop(done.take().map(|done| done.send(error)));
    let handler = Handler::new(service, &worker.0.database, record);
    let error = handler
        .run(client, Some(job.description), || {
            report(Some(AppError::new(timed_out())));
        })
        .await?;
    report(error);
    client.send(Ok(Reply::Empty {})).await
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
    } = request;
    let found = service.database(database.as_deref());
    let (database, input) =
        match found.and_then(|(_, database)| Ok((database, RawValue::from_string(input)?))) {
            Ok(parsed) => parsed,
            Err(failure) => return client.send(Err(failure)).await,
        };
    let plan = async || {
        database
            .plan_request(id, phase, &input)
            .await
            .map_err(Failure::of_barrier)
    };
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
        Err(failure) => return client.send(Err(failure)).await,
    };
    let handler = Handler::new(service, database, Some(Record::Barrier(&barrier, id, &row)));
    let error = handler.run(client, None, || {}).await?;
    // The reply follows from the barrier's row, not from the handler's result. If a concurrent duplicate has written the
    // row, this handler has failed, but the request has succeeded.
    let reply = client.attend(plan()).await?.and_then(|plan| match (plan, error) {
        (BarrierPlan::Done(output), _) => Ok(done(&output)),
        (BarrierPlan::Run(..), Some(error)) => Err(error.into()),
        (BarrierPlan::Run(..), None) => Err(Failure::invalid(
            "the handler reported success, but committed nothing; it must enlist its database",
        )),
    });
    client.send(reply).await
}

fn timed_out() -> String {
    format!("the handler timed out after {DEFAULT_HANDLER_TIMEOUT:?}")
}

struct Handler<'a> {
    service: &'a Service,
    database: &'a Arc<dyn Database>,
    /// `None` for a confirm or cancel, which has no transaction.
    record: Option<Record<'a>>,
    deadline: Instant,
    /// Set while the application's transaction may be open.
    enlistment: Option<Enlistment>,
}

impl<'a> Handler<'a> {
    fn new(service: &'a Service, database: &'a Arc<dyn Database>, record: Option<Record<'a>>) -> Self {
        Self {
            service,
            database,
            record,
            deadline: Instant::now() + DEFAULT_HANDLER_TIMEOUT,
            enlistment: None,
        }
    }

    /// Sends the reply that opens the scope, and serves requests until `end`, whose error it returns.
    async fn run(
        mut self,
        client: &mut Client,
        job: Option<JobDescription>,
        mut on_timeout: impl FnMut(),
    ) -> Result<Option<AppError>, ConnectionClosed> {
        let _open = self.service.open_scope();
        let timeout_ms = millis(DEFAULT_HANDLER_TIMEOUT);
        client.send(Ok(Reply::Handler { job, timeout_ms })).await?;
        let mut has_expired = false;
        loop {
            let request = tokio::select! {
                biased;
                request = client.receive() => request?,
                () = sleep_until(self.deadline), if !has_expired => {
                    has_expired = true;
                    self.terminate();
                    on_timeout();
                    continue;
                }
            };
            let reply = match request {
                Request::End { error } => {
                    self.enlistment.take_if(|_| error.is_none());
                    return Ok(error);
                }
                _ if has_expired => Err(Failure::invalid(timed_out())),
                Request::Branch { database } => client.attend(self.begin(database.as_deref())).await?,
                Request::Output { output } => self.set_output(output),
                _ => Err(Failure::invalid(
                    "a handler is not part of a global transaction, so it has no calls, steps or locks; publish a message",
                )),
            };
            client.send(reply).await?;
        }
    }

    async fn begin(&mut self, name: Option<&str>) -> Result<Reply, Failure> {
        let record = self
            .record
            .ok_or_else(|| Failure::invalid("a confirm or cancel has no transaction to enlist in"))?;
        let is_other = name.is_some() && !Arc::ptr_eq(self.service.database(name)?.1, self.database);
        if is_other || self.enlistment.is_some() {
            return Err(Failure::invalid(
                "a handler can enlist only one connection, to the database that records it",
            ));
        }
        let enlistment = self
            .database
            .enlist(self.deadline.saturating_duration_since(Instant::now()))
            .await?;
        let store = self.database.scripts();
        let scripts = store.handler_scripts(*self.enlistment.insert(enlistment), record);
        Ok(Reply::Branch {
            engine: store.engine(),
            begin: scripts.begin,
            end: scripts.end,
        })
    }

    /// Returns an `end` script that also stores the result of a try.
    fn set_output(&self, output: String) -> Result<Reply, Failure> {
        let (Some(Record::Barrier(barrier, id, row)), Some(enlistment)) = (self.record, self.enlistment)
        else {
            return Err(Failure::invalid(
                "only the handler of a barrier has an output, and it must enlist its database",
            ));
        };
        if output.len() > MAX_MESSAGE_BODY_BYTES {
            return Err(Failure::invalid(format!(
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
    fn terminate(&mut self) {
        if let Some(Enlistment { tag, .. }) = self.enlistment.take() {
            let database = self.database.clone();
            tokio::spawn(async move {
                sleep(TERMINATION_GRACE).await;
                database.scripts().terminate(tag).await
            });
        }
    }
}

impl Drop for Handler<'_> {
    fn drop(&mut self) {
        self.terminate();
    }
}
