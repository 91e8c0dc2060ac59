//! Branches that stay open (steps 2 and 3 of a transaction): several calls of one transaction work in one local
//! transaction, which is prepared when the commit is asked for.
//!
//! The local transaction lives in a task of its own, which runs the calls in the order of their arrival. A caller that
//! goes away cannot interrupt it. The core, `synod_participant_core::open`, decides which calls the branch takes and
//! how it votes.

use std::any::Any;
use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex, PoisonError};

use futures::FutureExt;
use futures::future::BoxFuture;
use synod_participant_core::open::{Admission, Arrival, Refused};
use synod_participant_core::transaction::OpenCalls;
use synod_proto::ids::{BranchId, OpenToken};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use super::Scope;
use super::branch::{BranchTransaction, DECIDED_WITHOUT, Resource};
use crate::error::{BoxError, BranchError, BranchFailure};
use crate::random::random_u64;
use crate::resource::{BranchContext, Prepared, ResourceError, ResourceManager};
use crate::session::{OpenTask, WorkGuard, branch_of};

/// Work of one call: takes the local transaction and gives it back, unless it failed.
type Work<R> = Box<
    dyn FnOnce(
            <R as ResourceManager>::Transaction,
        ) -> BoxFuture<'static, Worked<<R as ResourceManager>::Transaction>>
        + Send,
>;

struct Worked<Tx> {
    tx: Result<Tx, BranchFailure>,
    /// Answers the caller. Returns whether the caller still waited.
    answer: Box<dyn FnOnce(Option<BranchFailure>) -> bool + Send>,
}

enum Order<R: ResourceManager> {
    Work(Work<R>),
    Prepare,
}

/// Runs one call in its transaction's open branch on this database. The first call opens the branch. The caller learns
/// how many calls the branch has had, so that the commit notices a missing reply.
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
    let (call, id) = scope.open_branch("an open local branch")?;
    match run_admitted(resource, scope, id, work).await {
        Ok((value, admission)) => {
            let calls = OpenCalls {
                branch: admission.open,
                count_seen: admission.ordinal,
            };
            call.answer_open(id, calls);
            Ok(value)
        }
        Err(failure) => {
            call.answer_vote(resource.rolled_back(id, &failure), Some(&failure));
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
) -> Result<(T, Admission), BranchFailure>
where
    R: ResourceManager,
    T: Send + 'static,
    F: FnOnce(BranchTransaction<R>) -> Fut + Send + 'static,
    Fut: Future<Output = Result<T, BoxError>> + Send + 'static,
{
    let gtid = id.gtid;
    let closed = |text: String| BranchFailure::Closed { gtid, text };
    let session = resource.participant().session();
    let lineage = session.admit(gtid, resource.id())?;
    let arriving = Arrival {
        gtid,
        resource: resource.id(),
        call: id.call,
        deadline: scope.deadline(),
        execution: id.execution,
        token: OpenToken(random_u64()),
    };
    let admitted = session
        .open()
        .admit::<mpsc::UnboundedSender<Order<R>>>(arriving, |branch| {
            let deadline = scope.deadline();
            let context = BranchContext {
                branch,
                lineage,
                deadline,
            };
            start(resource.clone(), context)
        });
    let (admission, orders) = admitted.map_err(|refused| match refused {
        Refused::TooManyOpen => BranchFailure::Resource(ResourceError::Unavailable(refused.into())),
        refused => closed(refused.to_string()),
    })?;
    let branch = branch_of(gtid, &admission);
    let open = session.open();
    let Some(orders) = orders else {
        let text = "this database was attached twice, with different resource managers";
        open.call_ended(branch, Err(text.to_owned()));
        return Err(closed(text.to_owned()));
    };
    let (answer, answered) = oneshot::channel();
    let order = Order::Work(job(resource.clone(), scope.clone(), branch, work, answer));
    if orders.send(order).is_err() {
        return Err(closed(open.cause(branch)));
    }
    match answered.await {
        Ok(Ok(value)) => Ok((value, admission)),
        Ok(Err(failure)) => Err(failure),
        // The branch's task has dropped the call: the branch was rolled back, or the task panicked.
        Err(_dropped) if scope.participant().now() >= scope.deadline() => {
            Err(BranchFailure::DeadlineExceeded { gtid })
        }
        Err(_dropped) => Err(closed(open.cause(branch))),
    }
}

/// Wraps the work of one call, so that the branch's task can run it and answer the caller.
fn job<R, T, F, Fut>(
    resource: Resource<R>,
    scope: Arc<Scope>,
    branch: BranchId,
    work: F,
    answer: oneshot::Sender<Result<T, BranchFailure>>,
) -> Work<R>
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
            let worked = match work(tx).await {
                Err(error) => Err(resource.failed(error)),
                Ok(value) => match scope.failure_below() {
                    Some(failed) => Err(failed),
                    None => Ok(value),
                },
            };
            let tx = slot.lock().unwrap_or_else(PoisonError::into_inner).take();
            let (tx, value) = match (worked, tx) {
                (Ok(value), Some(tx)) => (Ok(tx), Some(value)),
                (Ok(_), None) => (Err(BranchFailure::StillHeld), None),
                (Err(failure), _) => (Err(failure), None),
            };
            let answer = move |failure: Option<BranchFailure>| {
                let answered = match (failure, value) {
                    (None, Some(value)) => Ok(value),
                    (Some(failure), _) => Err(failure),
                    (None, None) => Err(BranchFailure::StillHeld),
                };
                answer.send(answered).is_ok()
            };
            let answer: Box<dyn FnOnce(Option<BranchFailure>) -> bool + Send> = Box::new(answer);
            Worked { tx, answer }
        }
        .boxed()
    })
}

fn start<R: ResourceManager>(resource: Resource<R>, context: BranchContext) -> OpenTask {
    let (orders, received) = mpsc::unbounded_channel::<Order<R>>();
    let rolled_back = CancellationToken::new();
    let keeper = Keeper {
        started: resource.participant().session().branch_started(context.branch),
        resource,
        context,
        rolled_back: rolled_back.clone(),
    };
    tokio::spawn(async move {
        let branch = keeper.context.branch;
        let session = keeper.resource.participant().session().clone();
        // The end of the task drops the local transaction, which rolls it back.
        if AssertUnwindSafe(keeper.keep(received))
            .catch_unwind()
            .await
            .is_err()
        {
            session
                .open()
                .give_up(branch, "a call of the open branch panicked");
        }
    });
    let prepare = orders.clone();
    OpenTask {
        orders: Box::new(orders) as Box<dyn Any + Send>,
        prepare: Box::new(move || {
            let _task_has_ended = prepare.send(Order::Prepare);
        }),
        rolled_back,
    }
}

/// The task that holds an open local transaction.
struct Keeper<R: ResourceManager> {
    resource: Resource<R>,
    context: BranchContext,
    started: WorkGuard,
    rolled_back: CancellationToken,
}

impl<R: ResourceManager> Keeper<R> {
    async fn keep(self, mut orders: mpsc::UnboundedReceiver<Order<R>>) {
        let branch = self.context.branch;
        let session = self.resource.participant().session();
        let open = session.open();
        let mut held = None;
        loop {
            let wake_at = open.wake_at(branch);
            let order = tokio::select! {
                biased;
                () = self.rolled_back.cancelled() => return,
                () = self.started.cancelled() => return open.give_up(branch, DECIDED_WITHOUT),
                order = orders.recv() => order,
                () = tokio::time::sleep_until(wake_at) => {
                    open.tick();
                    continue;
                }
            };
            match order {
                None => return open.give_up(branch, "the process let go of the branch"),
                Some(Order::Work(work)) => match self.work(held.take(), work).await {
                    Some(tx) => held = Some(tx),
                    None => return,
                },
                Some(Order::Prepare) => {
                    let Some(tx) = held.take() else {
                        let cause = "the local transaction was lost".to_owned();
                        return open.prepared(branch, Err(cause));
                    };
                    return self.prepare(tx).await;
                }
            }
        }
    }

    /// One call, as long as nothing ends the branch. Returns the local transaction if the branch goes on.
    async fn work(&self, held: Option<R::Transaction>, work: Work<R>) -> Option<R::Transaction> {
        let branch = self.context.branch;
        let open = self.resource.participant().session().open();
        let working = async {
            let tx = match held {
                Some(tx) => tx,
                None => self.resource.manager().begin(&self.context).await?,
            };
            Ok::<_, ResourceError>(work(tx).await)
        };
        tokio::pin!(working);
        let worked = loop {
            let wake_at = open.wake_at(branch);
            tokio::select! {
                biased;
                () = self.rolled_back.cancelled() => return None,
                () = self.started.cancelled() => {
                    open.give_up(branch, DECIDED_WITHOUT);
                    return None;
                }
                worked = &mut working => break worked,
                () = tokio::time::sleep_until(wake_at) => open.tick(),
            }
        };
        let Worked { tx, answer } = match worked {
            Ok(worked) => worked,
            // The work was dropped, and its caller reads the cause.
            Err(error) => {
                open.call_ended(branch, Err(error.to_string()));
                return None;
            }
        };
        match tx {
            Ok(tx) => {
                open.call_ended(branch, Ok(()));
                // The caller is gone and will not count this call, so the branch cannot commit.
                if !answer(None) {
                    open.call_ended(branch, Err(BranchFailure::Abandoned.to_string()));
                }
                Some(tx)
            }
            Err(failure) => {
                open.call_ended(branch, Err(self.resource.reason(&failure)));
                let _caller_is_gone = answer(Some(failure));
                None
            }
        }
    }

    async fn prepare(&self, tx: R::Transaction) {
        let branch = self.context.branch;
        let session = self.resource.participant().session();
        let prepared = self.resource.manager().prepare(&self.context, tx).await;
        if let Ok(Prepared::Durable { proof }) = prepared {
            session.branch_prepared(&self.context, self.resource.id(), proof);
        }
        session
            .open()
            .prepared(branch, prepared.map_err(|error| error.to_string()));
    }
}
