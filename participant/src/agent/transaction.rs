//! The scope of an initiator or a callee, from `begin` or `join` until `end`.

use std::collections::BTreeMap;
use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use serde_json::value::RawValue;
use synod_participant_core::scope::SavepointWork;
use synod_participant_core::slots::STALL_TIME;
use synod_participant_core::verdict::WorkResult;
use synod_proto::ids::{CallId, Gtid};
use tokio::time::{Instant, sleep, timeout};
use tracing::Instrument as _;

use super::app_error::AppError;
use super::branch::ScopeBranches;
use super::connection::{Client, ConnectionClosed};
use super::database::TERMINATION_GRACE;
use super::ending::{FailedWork, send_end};
use super::failure::{FailureKind, FailureReply};
use super::protocol::{Begin, BranchReports, Headers, Request, RouteFields, UndoneWork};
use super::reply::{JobDescription, Reply, ResolvedOutcome, millis};
use super::service::Service;
use super::{hooks, retry};
use crate::call::{CONTEXT_HEADER, OutgoingCall, VOTES_HEADER};
use crate::locks::{Lock, LockError};
use crate::steps::external::{FinishTry, TryRequest};
use crate::steps::{Phase, StepId};
use crate::trace::headers::{TRACEPARENT, TRACESTATE, read_from_request};
use crate::trace::spans;
use crate::transaction::{
    EarlierAttempts, Error, LOCK_AFTER_SNAPSHOT, Transaction, TransactionHandle, WorkFailure,
};

/// How long the reply to a failed `end` waits for the rollbacks, so that the next attempt finds the rows free.
const ROLLBACK_WAIT: Duration = Duration::from_secs(1);

/// The delay between two `pool_wait` requests of a scope is this fraction of its age, so that a long queue sends few.
const POOL_WAIT_AGE_DIVISOR: u32 = 4;
const MAX_POOL_WAIT_DELAY: Duration = Duration::from_millis(200);

/// Time by which the next `pool_wait` may be late before the wait counts as ended.
const POOL_WAIT_SLACK: Duration = Duration::from_millis(50);

/// Further holders in a `pool_wait` are ignored.
const MAX_POOL_HOLDERS: usize = 64;

/// Each label that a transaction does not keep is logged. Those beyond this number are ignored silently.
const MAX_OFFERED_LABELS: usize = 64;

/// What the application has begun in a scope.
struct Work<'a> {
    service: &'a Service,
    txn: &'a TransactionHandle,
    /// `None` in a callee.
    initiator: Option<&'a Transaction>,
    trace: Headers,
    branches: ScopeBranches,
    calls: BTreeMap<CallId, OutgoingCall>,
    tries: BTreeMap<StepId, FinishTry>,
    locks: BTreeMap<String, Lock>,
    /// Whether the application has hooks that wait for the commit of its branches.
    needs_ticket: bool,
}

/// How the application's work has ended.
enum WorkEnd {
    /// Its branches are prepared, as far as the SDK knows.
    Prepared,
    Failed(AppError),
    /// One of its branches cannot join the transaction, or the transaction is a deadlock's victim.
    Rejected(FailureReply),
}

/// How an initiator's scope has ended.
pub(super) enum InitiatorEnd {
    Committed {
        visible: bool,
    },
    CommitFailed(Error),
    /// With the application's own error, unless the agent has failed the work.
    WorkFailed(FailureReply, Option<AppError>),
}

impl InitiatorEnd {
    pub(super) fn into_reply(self, txn: &TransactionHandle) -> Result<Reply, FailureReply> {
        match self {
            Self::Committed { visible } => Ok(Reply::Committed { visible }),
            Self::CommitFailed(error) => Err(FailedWork::from(FailureReply::from(error)).judge(txn)),
            Self::WorkFailed(failure, _) => Err(failure),
        }
    }
}

/// How a callee's work has ended.
enum CalleeEnd {
    Prepared,
    Failed(FailedWork),
    Disconnected,
}

impl CalleeEnd {
    fn for_votes(&self) -> Option<WorkFailure> {
        match self {
            Self::Prepared => None,
            Self::Failed(failed) => Some(failed.for_votes()),
            Self::Disconnected => Some(WorkFailure {
                result: WorkResult::Failed,
                message: DISCONNECTED.to_owned(),
            }),
        }
    }
}

/// Serves `begin` and its scope.
pub(super) async fn initiate(
    service: &Service,
    client: &mut Client,
    begin: Begin,
) -> Result<(), ConnectionClosed> {
    let _open = service.track_transaction();
    let admitted = service.participant().and_then(|participant| {
        let mut options = participant.admit_initiator(begin.route.mode(), service.transaction_options)?;
        options.proposed_gtid = begin.gtid.as_deref().and_then(|gtid| gtid.parse().ok());
        if begin.skip_visibility_wait == Some(true) {
            options = options.visibility_timeout(Duration::ZERO);
        }
        Ok((participant, options.deadline(retry::attempt_deadline(&begin)?)))
    });
    let (participant, options) = match admitted {
        Ok(admitted) => admitted,
        Err(failure) => return client.send(Err(failure)).await,
    };
    let previous = begin.previous.and_then(|previous| previous.parse().ok());
    let earlier =
        EarlierAttempts::elsewhere(begin.retries, previous, Duration::from_millis(begin.elapsed_ms));
    let span = spans::agent(read_from_request(&header_map(&begin.headers)).as_ref());
    let txn = span.in_scope(|| participant.begin_attempt(options, earlier));
    if let Err(failure) = begin.route.apply_to(&txn) {
        return client.send(Err(failure)).await;
    }
    for (key, value) in begin.labels.iter().take(MAX_OFFERED_LABELS) {
        txn.label(key, value);
    }
    let handle = TransactionHandle::clone(&txn);
    // Boxed, because each wrapper would copy its several kilobytes.
    let running = Box::pin(run_initiator(service, client, txn, begin.headers, None));
    let ending = running.instrument(span).await?;
    send_end(client, &handle, ending.into_reply(&handle), None).await
}

/// Serves an initiator's scope, from the reply that opens it until the outcome. The caller replies to `end`.
pub(super) async fn run_initiator(
    service: &Service,
    client: &mut Client,
    txn: Transaction,
    trace: Headers,
    job: Option<JobDescription>,
) -> Result<InitiatorEnd, ConnectionClosed> {
    let handle = TransactionHandle::clone(&txn);
    let mut work = Work::new(service, &handle, Some(&txn), trace);
    let ended = work.run(client, job).await;
    // The locks are held until the outcome.
    let (branches, _locks) = work.close();
    let ending = match ended {
        Ok(WorkEnd::Prepared) => match txn.commit().await {
            Ok(committed) => {
                let visible = committed.is_visible();
                return Ok(InitiatorEnd::Committed { visible });
            }
            Err(error) => Ok(InitiatorEnd::CommitFailed(error)),
        },
        Ok(WorkEnd::Failed(error)) => {
            // The abort discards what the scope knows about its waits.
            let failure = FailedWork::of_application(&handle, &branches.begun, &error)
                .await
                .judge(&handle);
            _ = timeout(ROLLBACK_WAIT, txn.abort(&error.to_string())).await;
            Ok(InitiatorEnd::WorkFailed(failure, Some(error)))
        }
        Ok(WorkEnd::Rejected(failure)) => {
            let failure = FailedWork::from(failure).judge(&handle);
            _ = timeout(ROLLBACK_WAIT, txn.abort(&failure.message)).await;
            Ok(InitiatorEnd::WorkFailed(failure, None))
        }
        Err(ConnectionClosed) => {
            _ = timeout(ROLLBACK_WAIT, txn.abort(DISCONNECTED)).await;
            Err(ConnectionClosed)
        }
    };
    _ = timeout(ROLLBACK_WAIT, branches.roll_back(ending.is_ok())).await;
    ending
}

/// Serves `resolve`.
pub(super) async fn resolve(service: &Service, gtid: &str) -> Result<Reply, FailureReply> {
    let gtid: Gtid = gtid.parse().map_err(FailureReply::invalid)?;
    let outcome = match service.participant()?.resolve(gtid).await? {
        true => ResolvedOutcome::Committed,
        false => ResolvedOutcome::Aborted,
    };
    Ok(Reply::Resolved { outcome })
}

const DISCONNECTED: &str = "the application disconnected from its agent";

pub(super) async fn join(
    service: &Service,
    client: &mut Client,
    method: &str,
    headers: Headers,
    route: &RouteFields,
) -> Result<(), ConnectionClosed> {
    let _open = service.track_transaction();
    let accepted = service.participant().and_then(|participant| {
        let method = Method::from_bytes(method.as_bytes()).map_err(FailureReply::invalid)?;
        participant
            .accept_call(&method, &header_map(&headers))?
            .ok_or_else(|| {
                let text = format!(
                    "missing header `{CONTEXT_HEADER}`: this route must be called inside a global transaction; \
                     see https://synod.example/blob/main/coordinator/docs/develop/calls.md#what-a-call-needs"
                );
                Error::InvalidContext(text).into()
            })
    });
    let accepted = match accepted {
        Ok(accepted) => accepted,
        Err(failure) => return client.send(Err(failure)).await,
    };
    let call = accepted.join();
    if let Err(failure) = route.apply_to(&call) {
        return client.send(Err(failure)).await;
    }
    let mut work = Work::new(service, &call, None, headers);
    let mut end = CalleeEnd::Disconnected;
    // Boxed, because each wrapper would copy its several kilobytes.
    let working = Box::pin(async {
        end = match work.run(client, None).await {
            Ok(WorkEnd::Prepared) => CalleeEnd::Prepared,
            Ok(WorkEnd::Failed(error)) => {
                CalleeEnd::Failed(FailedWork::of_application(&call, &work.branches.begun, &error).await)
            }
            Ok(WorkEnd::Rejected(failure)) => CalleeEnd::Failed(failure.into()),
            Err(ConnectionClosed) => CalleeEnd::Disconnected,
        };
        Ok(end.for_votes())
    });
    let (served, headers) = accepted.serve_to_completion(working, Clone::clone).await;
    if let (CalleeEnd::Prepared, Err(error)) = (&end, served) {
        end = CalleeEnd::Failed(FailureReply::from(error).into());
    }
    let needs_ticket = work.needs_ticket;
    let (branches, _) = work.close();
    let reply = match end {
        CalleeEnd::Prepared if needs_ticket => Ok(hooks::issue_ticket(call.scope())),
        CalleeEnd::Prepared => Ok(Reply::Empty {}),
        CalleeEnd::Failed(failed) => {
            _ = timeout(ROLLBACK_WAIT, branches.roll_back(true)).await;
            Err(failed.judge(&call))
        }
        CalleeEnd::Disconnected => {
            _ = timeout(ROLLBACK_WAIT, branches.roll_back(false)).await;
            return Err(ConnectionClosed);
        }
    };
    send_end(client, &call, reply, Some(header_strings(&headers))).await
}

impl<'a> Work<'a> {
    fn new(
        service: &'a Service,
        txn: &'a TransactionHandle,
        initiator: Option<&'a Transaction>,
        mut trace: Headers,
    ) -> Self {
        trace.retain(|name, _| [TRACEPARENT, TRACESTATE].contains(&name.as_str()));
        Self {
            service,
            txn,
            initiator,
            trace,
            branches: ScopeBranches::new(txn),
            calls: BTreeMap::new(),
            tries: BTreeMap::new(),
            locks: BTreeMap::new(),
            needs_ticket: false,
        }
    }

    /// Replies to `begin`, `join` or `next`, and serves requests until the work ends.
    ///
    /// If the agent has to exit first, the scope ends with an error. The application finds the reply to `end` waiting, and so
    /// knows that nothing has committed, although no agent may be left to ask.
    async fn run(
        &mut self,
        client: &mut Client,
        job: Option<JobDescription>,
    ) -> Result<WorkEnd, ConnectionClosed> {
        let _open = self.service.open_scope();
        let opening = Reply::Transaction {
            job,
            gtid: self.txn.gtid(),
            timeout_ms: self.remaining_ms(),
            lock_timeout_ms: millis(self.service.lock_timeout),
            branches: self.branches.offer(self.service),
            rejected: self.branches.rejected(self.service),
        };
        client.send(Ok(opening)).await?;
        let drained = self
            .service
            .drained(Instant::now() + self.txn.scope().remaining());
        let ended = tokio::select! {
            biased;
            ended = self.serve_requests(client) => ended,
            () = drained => Ok(WorkEnd::Failed(AppError::shutdown())),
        };
        self.branches.assume_all_taken().await;
        ended
    }

    async fn serve_requests(&mut self, client: &mut Client) -> Result<WorkEnd, ConnectionClosed> {
        let txn = self.txn;
        let mut expired = std::pin::pin!(async {
            txn.expired().await;
            // A victim has got an error, so its SDK normally rolls back.
            if txn.scope().check_victim().is_err() {
                sleep(TERMINATION_GRACE.min(txn.scope().remaining())).await;
            }
        });
        let mut has_expired = false;
        loop {
            let request = tokio::select! {
                biased;
                request = client.receive() => request?,
                () = &mut expired, if !has_expired => {
                    has_expired = true;
                    self.locks.clear();
                    // The application may still prepare a branch, so `end` repeats this.
                    drop(self.branches.roll_back(false));
                    continue;
                }
            };
            if let Request::End {
                error,
                branches,
                undone,
                hooks,
                next: _,
            } = request
            {
                self.needs_ticket =
                    hooks == Some(true) && self.initiator.is_none() && !self.txn.scope().is_read_only();
                let ended = self
                    .on_end(error, branches.unwrap_or_default(), undone.unwrap_or_default())
                    .await;
                return Ok(ended.unwrap_or_else(WorkEnd::Rejected));
            }
            // The scope's expiry interrupts only this request. The scope still ends with the application's `end`.
            let scope = self.txn.scope();
            let handled = client.attend(scope.run(self.handle(request))).await?;
            let Some(reply) = handled.unwrap_or_else(|expired| Err(expired.into())).transpose() else {
                return Err(client.reject("this request is not valid in a transaction").await);
            };
            client.send(reply).await?;
        }
    }

    async fn on_end(
        &mut self,
        error: Option<AppError>,
        branches: BranchReports,
        undone: UndoneWork,
    ) -> Result<WorkEnd, FailureReply> {
        let reported = self.branches.on_reported(branches).await;
        let scope = self.txn.scope();
        scope.on_work_ended();
        // An overlap or a deadlock also precedes the errors that follow here.
        let verdict = scope.judge(error.as_ref().map_or(WorkResult::Failed, AppError::work_result));
        if let Some(cause) = scope.error_for(&verdict) {
            return Err(cause.into());
        }
        if let Some(error) = error {
            return Ok(WorkEnd::Failed(error.labelled()));
        }
        reported?;
        self.on_undone(undone)?;
        if self.needs_ticket {
            self.branches.ensure_one(self.service).await?;
        }
        Ok(WorkEnd::Prepared)
    }

    fn on_undone(&self, undone: UndoneWork) -> Result<(), FailureReply> {
        for call in &undone.calls {
            self.txn
                .on_savepoint_rollback(SavepointWork::Call(call_id(call)?));
        }
        for id in undone.steps {
            self.txn.on_savepoint_rollback(SavepointWork::Step(id));
        }
        for name in &undone.databases {
            let call = self.branches.reported(name)?.branch.context.branch.call;
            self.txn.on_savepoint_rollback(SavepointWork::Call(call));
        }
        Ok(())
    }

    /// Fails the calls and tries that are still open.
    fn close(self) -> (ScopeBranches, BTreeMap<String, Lock>) {
        (self.branches, self.locks)
    }

    fn remaining_ms(&self) -> u64 {
        millis(self.txn.scope().remaining())
    }

    /// Returns `None` for a request that does not belong in this scope.
    async fn handle(&mut self, request: Request) -> Result<Option<Reply>, FailureReply> {
        // These two complete something that has begun, which the abort must know about.
        if !matches!(request, Request::Result { .. } | Request::Tried { .. }) {
            self.txn.scope().check_victim()?;
        }
        Ok(Some(match request {
            Request::Branch { database } => {
                let served = self.service.database(database.as_deref())?;
                Reply::Branch(self.branches.begin(&served.database).await?)
            }
            Request::PoolWait { database, holders } => self.on_pool_wait(database.as_deref(), &holders)?,
            Request::Independent { key } => {
                self.txn.independent_by(key)?;
                Reply::Independent {
                    rejected: self.branches.rejected(self.service),
                }
            }
            Request::Call {
                method,
                target,
                branches,
            } => {
                self.branches.on_reported(branches.unwrap_or_default()).await?;
                self.begin_call(&method, &target)?
            }
            Request::Result {
                call,
                status,
                votes,
                error,
            } => self.finish_call(&call, status, votes, error)?,
            Request::Discard { call } => {
                let call = call_id(&call)?;
                self.calls.remove(&call);
                self.txn.discard(call).map(|()| Reply::Empty {})?
            }
            Request::Try {
                database,
                step,
                input,
            } => {
                let request = TryRequest {
                    step,
                    input: RawValue::from_string(input)?,
                    headers: self.trace.clone(),
                };
                self.begin_try(database.as_deref(), request).await?
            }
            Request::Tried { id, output, error } => {
                let finish = self
                    .tries
                    .remove(&id)
                    .ok_or_else(|| FailureReply::invalid(format!("no try {id} is open")))?;
                match &error.map(AppError::labelled) {
                    Some(error) => finish(Err(error))?,
                    None => finish(Ok(output.map(RawValue::from_string).transpose()?))?,
                }
                Reply::Empty {}
            }
            Request::Lock { name, branches } => self.lock(name, &branches.unwrap_or_default()).await?,
            _ => return Ok(None),
        }))
    }

    fn on_pool_wait(&self, database: Option<&str>, holders: &[String]) -> Result<Reply, FailureReply> {
        let database = &self.service.database(database)?.database;
        let holders = holders.iter().take(MAX_POOL_HOLDERS).map(|gtid| gtid.parse());
        let holders = holders.collect::<Result<_, _>>().map_err(FailureReply::invalid)?;
        let age = self.branches.opened_at.elapsed();
        let delay = (age / POOL_WAIT_AGE_DIVISOR).clamp(STALL_TIME, MAX_POOL_WAIT_DELAY);
        database.report_pool_wait(self.txn, holders, delay + POOL_WAIT_SLACK);
        Ok(Reply::Retry {
            delay_ms: millis(delay),
        })
    }

    fn begin_call(&mut self, method: &str, target: &str) -> Result<Reply, FailureReply> {
        let method = Method::from_bytes(method.as_bytes()).map_err(FailureReply::invalid)?;
        let call = self.txn.start_call(&method, target)?;
        let mut headers = header_strings(&call.headers());
        // The agent records no spans of its own, and passes the application's trace on.
        if !headers.contains_key(TRACEPARENT) {
            headers.extend(self.trace.clone());
        }
        let reply = Reply::Call {
            call: call.id().0.to_string(),
            headers,
            timeout_ms: self.remaining_ms(),
        };
        self.calls.insert(call.id(), call);
        Ok(reply)
    }

    fn finish_call(
        &mut self,
        id: &str,
        status: Option<u16>,
        votes: Option<String>,
        error: Option<AppError>,
    ) -> Result<Reply, FailureReply> {
        let call = self
            .calls
            .remove(&call_id(id)?)
            .ok_or_else(|| FailureReply::invalid(format!("no call {id} is open")))?;
        let headers = header_map(
            &votes
                .map(|votes| (VOTES_HEADER.to_string(), votes))
                .into_iter()
                .collect(),
        );
        match (status.and_then(|status| StatusCode::from_u16(status).ok()), error) {
            (Some(status), None) => match call.complete(status, &headers) {
                Err(error) if status.is_success() => return Err(error.into()),
                // The application sees an error status itself.
                _ => self.txn.scope().check_overlap()?,
            },
            (_, Some(error)) if error.unsent => {
                return Err(call.fail_unsent(&error.message, error.is_transient()).into());
            }
            (_, error) => {
                let error = error.unwrap_or_else(|| AppError::new("the response has no valid status"));
                return Err(call
                    .fail(&error.message, error.is_transient(), Some(&headers))
                    .into());
            }
        }
        Ok(Reply::Empty {})
    }

    async fn begin_try(
        &mut self,
        database: Option<&str>,
        request: TryRequest,
    ) -> Result<Reply, FailureReply> {
        let served = self.service.database(database)?;
        let subscribing = served.subscribe_step(&request.step);
        let subscribed = timeout(self.txn.scope().remaining(), subscribing).await;
        subscribed.map_err(|_| Error::DeadlineExceeded {
            gtid: self.txn.gtid(),
        })??;
        let (id, finish) = served.database.begin_try(self.txn, request).await?;
        self.tries.insert(id, finish);
        let key = id.idempotency_key(Phase::Try);
        Ok(Reply::Try { id, key })
    }

    async fn lock(&mut self, name: String, branches: &BranchReports) -> Result<Reply, FailureReply> {
        let txn = self
            .initiator
            .ok_or_else(|| FailureReply::invalid("only the initiator of a transaction can take a lock"))?;
        if txn.scope().is_read_only() {
            return Err(FailureReply::invalid("a read-only route cannot take a lock"));
        }
        if !self.locks.contains_key(&name) {
            if self.branches.may_have_snapshot(branches).await? {
                return Err(FailureReply::invalid(LOCK_AFTER_SNAPSHOT));
            }
            let acquiring = async {
                let lock = self
                    .service
                    .lease(txn.scope().participant())
                    .await?
                    .lock(&name)
                    .await?;
                txn.require(&lock).map(|()| lock)
            };
            let acquiring = timeout(txn.scope().remaining(), acquiring);
            let acquired = txn.scope().record_lock_wait(&name, acquiring).await;
            let lock = acquired
                .map_err(|_| Error::DeadlineExceeded { gtid: txn.gtid() })?
                .map_err(lock_failure)?;
            self.locks.insert(name.clone(), lock);
        }
        let token = self.locks[&name].token().0.to_string();
        Ok(Reply::Lock { token })
    }
}

fn lock_failure(error: LockError) -> FailureReply {
    let is_transient = matches!(
        error,
        LockError::Lost(_) | LockError::Overloaded(_) | LockError::Unavailable(_)
    );
    let failure = FailureReply::from(error);
    match is_transient && failure.error != FailureKind::Retry {
        true => FailureReply::retry(failure.message),
        false => failure,
    }
}

fn call_id(text: &str) -> Result<CallId, FailureReply> {
    text.parse()
        .map(CallId)
        .map_err(|_| FailureReply::invalid(format!("{text:?} is not the id of a call")))
}

/// Leaves out what is not a valid header. The library then reports a missing one.
fn header_map(headers: &Headers) -> HeaderMap {
    let parse = |(name, value): (&String, &String)| {
        Some((
            HeaderName::try_from(name).ok()?,
            HeaderValue::from_bytes(value.as_bytes()).ok()?,
        ))
    };
    // A map panics beyond its capacity.
    headers.iter().filter_map(parse).take(256).collect()
}

fn header_strings(headers: &HeaderMap) -> Headers {
    let text = |(name, value): (&HeaderName, &HeaderValue)| {
        Some((name.to_string(), value.to_str().ok()?.to_owned()))
    };
    headers.iter().filter_map(text).collect()
}
