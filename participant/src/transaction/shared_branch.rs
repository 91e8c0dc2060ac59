//! Shared branches (steps 2 and 3 of a transaction): several calls of one global transaction share a local
//! transaction, which is prepared when the commit is requested.
//!
//! A dedicated task owns the local transaction and runs the calls in arrival order, so a caller that
//! disconnects cannot interrupt it. The core, `synod_participant_core::shared_branch`, decides which calls the branch
//! admits and how it votes.

use std::any::Any;
use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex, PoisonError};

use futures::FutureExt;
use futures::future::BoxFuture;
use synod_participant_core::shared_branch::{CallAdmission, SharedBranchCall, SharedBranchRejection};
use synod_participant_core::transaction::SharedBranchCalls;
use synod_proto::ids::{BranchId, SharedBranchToken};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use super::Scope;
use super::branch::{ALREADY_DECIDED, BranchTransaction, Resource};
use crate::error::{BoxError, BranchError, BranchFailure};
use crate::random::random_u64;
use crate::resource::{BranchContext, PrepareResult, ResourceError, ResourceManager};
use crate::session::{BranchTaskHandle, WorkGuard, branch_of};

/// The work of one call. Takes the local transaction and returns it on success.
type BranchJob<R> = Box<
    dyn FnOnce(
            <R as ResourceManager>::Transaction,
        ) -> BoxFuture<'static, JobResult<<R as ResourceManager>::Transaction>>
        + Send,
>;

struct JobResult<Tx> {
    tx: Result<Tx, BranchFailure>,
    /// Sends the result to the caller. Returns whether the caller was still waiting.
    respond: Box<dyn FnOnce(Option<BranchFailure>) -> bool + Send>,
}

enum BranchCommand<R: ResourceManager> {
    Job(BranchJob<R>),
    Prepare,
}

/// Runs one call in the transaction's shared branch on this database, starting the branch on the first call.
/// The response carries the branch's call count, so that a lost response is detected at commit.
pub(crate) async fn run<R, T, F, Fut>(
    scope: &Arc<Scope>,
    resource: &Resource<R>,
    work: F,
) -> Result<T, BranchError>
where
    R: ResourceManager,
    T: Send + 'static,
    F: FnOnce(BranchTransaction<R>) -> Fut + Send + 'static,
    Fut: Future<Output = Result<T, BoxError>> + Send + 'static,
{
    let (call, id) = scope.begin_branch("a shared local branch")?;
    match run_admitted(resource, scope, id, work).await {
        Ok((value, admission)) => {
            let calls = SharedBranchCalls {
                branch: admission.shared,
                count_seen: admission.ordinal,
            };
            call.complete_shared(id, calls);
            Ok(value)
        }
        Err(failure) => {
            call.complete_with_vote(resource.abort_vote(id, &failure), Some(&failure));
            Err(BranchError {
                call: Some(id.call),
                failure,
            })
        }
    }
}

async fn run_admitted<R, T, F, Fut>(
    resource: &Resource<R>,
    scope: &Arc<Scope>,
    id: BranchId,
    work: F,
) -> Result<(T, CallAdmission), BranchFailure>
where
    R: ResourceManager,
    T: Send + 'static,
    F: FnOnce(BranchTransaction<R>) -> Fut + Send + 'static,
    Fut: Future<Output = Result<T, BoxError>> + Send + 'static,
{
    let gtid = id.gtid;
    let closed = |message: String| BranchFailure::Closed { gtid, message };
    let session = resource.participant().session();
    let cluster_id = session.admit(gtid, resource.id())?;
    let arriving = SharedBranchCall {
        gtid,
        resource: resource.id(),
        call: id.call,
        deadline: scope.deadline(),
        execution: id.execution,
        token: SharedBranchToken(random_u64()),
    };
    let admitted = session
        .shared_branches()
        .admit::<mpsc::UnboundedSender<BranchCommand<R>>>(arriving, |branch| {
            let deadline = scope.deadline();
            let context = BranchContext {
                branch,
                cluster_id,
                deadline,
            };
            start(resource.clone(), context)
        });
    let (admission, commands) = admitted.map_err(|rejected| match rejected {
        SharedBranchRejection::TooManyOpen => {
            BranchFailure::Resource(ResourceError::Unavailable(rejected.into()))
        }
        rejected => closed(rejected.to_string()),
    })?;
    let branch = branch_of(gtid, &admission);
    let open = session.shared_branches();
    let Some(commands) = commands else {
        let message = "this database was attached twice, with different resource managers";
        open.call_ended(branch, Err(message.to_owned()));
        return Err(closed(message.to_owned()));
    };
    let (responder, response) = oneshot::channel();
    let command = BranchCommand::Job(job(resource.clone(), scope.clone(), branch, work, responder));
    if commands.send(command).is_err() {
        return Err(closed(open.cause(branch)));
    }
    match response.await {
        Ok(Ok(value)) => Ok((value, admission)),
        Ok(Err(failure)) => Err(failure),
        // The branch task dropped the call, because the branch was rolled back or the task panicked.
        Err(_dropped) if scope.participant().now() >= scope.deadline() => {
            Err(BranchFailure::DeadlineExceeded { gtid })
        }
        Err(_dropped) => Err(closed(open.cause(branch))),
    }
}

/// Boxes the work of one call so that the branch task can run it and respond to the caller.
fn job<R, T, F, Fut>(
    resource: Resource<R>,
    scope: Arc<Scope>,
    branch: BranchId,
    work: F,
    responder: oneshot::Sender<Result<T, BranchFailure>>,
) -> BranchJob<R>
where
    R: ResourceManager,
    T: Send + 'static,
    F: FnOnce(BranchTransaction<R>) -> Fut + Send + 'static,
    Fut: Future<Output = Result<T, BoxError>> + Send + 'static,
{
    Box::new(move |tx| {
        async move {
            let slot = Arc::new(Mutex::new(None));
            let tx = BranchTransaction::new(tx, slot.clone(), scope.clone(), branch);
            let result = match work(tx).await {
                Err(error) => Err(resource.classify_failure(error)),
                Ok(value) => match scope.nested_failure() {
                    Some(failed) => Err(failed),
                    None => Ok(value),
                },
            };
            let tx = slot.lock().unwrap_or_else(PoisonError::into_inner).take();
            let (tx, value) = match (result, tx) {
                (Ok(value), Some(tx)) => (Ok(tx), Some(value)),
                (Ok(_), None) => (Err(BranchFailure::StillHeld), None),
                (Err(failure), _) => (Err(failure), None),
            };
            let respond = move |failure: Option<BranchFailure>| {
                let response = match (failure, value) {
                    (None, Some(value)) => Ok(value),
                    (Some(failure), _) => Err(failure),
                    (None, None) => Err(BranchFailure::StillHeld),
                };
                responder.send(response).is_ok()
            };
            let respond: Box<dyn FnOnce(Option<BranchFailure>) -> bool + Send> = Box::new(respond);
            JobResult { tx, respond }
        }
        .boxed()
    })
}

fn start<R: ResourceManager>(resource: Resource<R>, context: BranchContext) -> BranchTaskHandle {
    let (commands, received) = mpsc::unbounded_channel::<BranchCommand<R>>();
    let rolled_back = CancellationToken::new();
    let task = BranchTask {
        started: resource.participant().session().branch_started(context.branch),
        resource,
        context,
        rolled_back: rolled_back.clone(),
    };
    tokio::spawn(async move {
        let branch = task.context.branch;
        let session = task.resource.participant().session().clone();
        // When the task ends, the local transaction is dropped and rolls back.
        if AssertUnwindSafe(task.run(received)).catch_unwind().await.is_err() {
            session
                .shared_branches()
                .abandon(branch, "a call in the shared branch panicked");
        }
    });
    let prepare = commands.clone();
    BranchTaskHandle {
        commands: Box::new(commands) as Box<dyn Any + Send>,
        prepare: Box::new(move || {
            let _task_has_ended = prepare.send(BranchCommand::Prepare);
        }),
        rolled_back,
    }
}

/// The task that owns a shared branch's local transaction.
struct BranchTask<R: ResourceManager> {
    resource: Resource<R>,
    context: BranchContext,
    started: WorkGuard,
    rolled_back: CancellationToken,
}

impl<R: ResourceManager> BranchTask<R> {
    async fn run(self, mut commands: mpsc::UnboundedReceiver<BranchCommand<R>>) {
        let branch = self.context.branch;
        let session = self.resource.participant().session();
        let open = session.shared_branches();
        let mut held = None;
        loop {
            let wake_at = open.wake_at(branch);
            let command = tokio::select! {
                biased;
                () = self.rolled_back.cancelled() => return,
                () = self.started.cancelled() => return open.abandon(branch, ALREADY_DECIDED),
                command = commands.recv() => command,
                () = tokio::time::sleep_until(wake_at) => {
                    open.tick();
                    continue;
                }
            };
            match command {
                None => return open.abandon(branch, "the process dropped the branch"),
                Some(BranchCommand::Job(work)) => match self.work(held.take(), work).await {
                    Some(tx) => held = Some(tx),
                    None => return,
                },
                Some(BranchCommand::Prepare) => {
                    let Some(tx) = held.take() else {
                        let cause = "the local transaction was lost".to_owned();
                        return open.prepared(branch, Err(cause));
                    };
                    return self.prepare(tx).await;
                }
            }
        }
    }

    /// Runs one call, unless the branch is cancelled first. Returns the local transaction if the branch
    /// continues.
    async fn work(&self, held: Option<R::Transaction>, work: BranchJob<R>) -> Option<R::Transaction> {
        let branch = self.context.branch;
        let open = self.resource.participant().session().shared_branches();
        let working = async {
            let tx = match held {
                Some(tx) => tx,
                None => self.resource.manager().begin(&self.context).await?,
            };
            Ok::<_, ResourceError>(work(tx).await)
        };
        tokio::pin!(working);
        let result = loop {
            let wake_at = open.wake_at(branch);
            tokio::select! {
                biased;
                () = self.rolled_back.cancelled() => return None,
                () = self.started.cancelled() => {
                    open.abandon(branch, ALREADY_DECIDED);
                    return None;
                }
                result = &mut working => break result,
                () = tokio::time::sleep_until(wake_at) => open.tick(),
            }
        };
        let JobResult { tx, respond } = match result {
            Ok(result) => result,
            // The work was dropped; its caller reads the cause from the branch's state.
            Err(error) => {
                open.call_ended(branch, Err(error.to_string()));
                return None;
            }
        };
        match tx {
            Ok(tx) => {
                open.call_ended(branch, Ok(()));
                // The caller disconnected and will not count this call, so the branch cannot commit.
                if !respond(None) {
                    open.call_ended(branch, Err(BranchFailure::Abandoned.to_string()));
                }
                Some(tx)
            }
            Err(failure) => {
                open.call_ended(branch, Err(self.resource.failure_reason(&failure)));
                let _caller_waiting = respond(Some(failure));
                None
            }
        }
    }

    async fn prepare(&self, tx: R::Transaction) {
        let branch = self.context.branch;
        let session = self.resource.participant().session();
        let prepared = self.resource.manager().prepare(&self.context, tx).await;
        if let Ok(PrepareResult::Durable { proof }) = prepared {
            session.branch_prepared(&self.context, self.resource.id(), proof);
        }
        session
            .shared_branches()
            .prepared(branch, prepared.map_err(|error| error.to_string()));
    }
}
