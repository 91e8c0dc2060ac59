//! Shared branches (the work and prepare phases): several calls of one global transaction share a local
//! transaction, which is prepared when the commit is requested.
//!
//! A dedicated task owns the local transaction and lends it to the calls in arrival order. The core,
//! `synod_participant_core::shared_branch`, decides which calls the branch admits and how it votes.

use std::any::Any;
use std::sync::{Arc, Weak};

use synod_participant_core::shared_branch::{CallAdmission, SharedBranchCall, SharedBranchRejection};
use synod_participant_core::transaction::SharedBranchCalls;
use synod_proto::ids::{BranchId, SharedBranchToken};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

use super::pending::PendingBranch;
use super::report::NOT_ENDED;
use super::scope::{ALREADY_DECIDED, Expiry};
use super::{Attached, Error, Scope};
use crate::error::text::error_message;
use crate::random::random_u64;
use crate::resource::{BranchContext, Continuation, ResourceError, ResourceManager};
use crate::session::{BranchTaskHandle, Participant, SharedBranchRegistry, WorkGuard, branch_of};
use crate::trace::spans;

enum BranchCommand<R: ResourceManager> {
    Lend(LoanRequest<R>),
    Prepare,
}

/// A call's request for the local transaction.
struct LoanRequest<R: ResourceManager> {
    scope: Arc<Scope>,
    resource: Attached<R>,
    lend: oneshot::Sender<Result<R::Transaction, ResourceError>>,
    returned: oneshot::Receiver<R::Transaction>,
}

/// A call's turn in a shared branch. Dropping it rolls the branch back.
pub(super) struct SharedBranchLoan<R: ResourceManager> {
    participant: Participant,
    branch: BranchId,
    admission: CallAdmission,
    returned: oneshot::Sender<R::Transaction>,
}

/// Waits for the local transaction of the shared branch on this database. The first call starts the branch.
pub(super) async fn borrow<R: ResourceManager>(
    scope: &Arc<Scope>,
    resource: &Attached<R>,
    call: BranchId,
) -> Result<(R::Transaction, SharedBranchLoan<R>), Error> {
    let gtid = call.gtid;
    let context = scope.admit(call, resource.id(), resource.participant())?;
    let registry = resource.participant().session().shared_branches();
    let arriving = SharedBranchCall {
        gtid,
        resource: resource.id(),
        call: call.call,
        deadline: context.deadline,
        execution: call.execution,
        token: SharedBranchToken(random_u64()),
    };
    let admitted = registry.admit::<mpsc::UnboundedSender<BranchCommand<R>>>(arriving, |branch| {
        start(resource.clone(), BranchContext { branch, ..context })
    });
    let (admission, commands) = admitted.map_err(|rejected| match rejected {
        SharedBranchRejection::TooManyOpen => Error::Overloaded(rejected.to_string()),
        SharedBranchRejection::RolledBack { cause } => rolled_back_error(scope, cause),
        rejected => scope.expiry_error(&Expiry::Revoked(rejected.to_string())),
    })?;
    let branch = branch_of(gtid, &admission);
    scope.joined_shared(branch, resource);
    let Some(commands) = commands else {
        registry.call_ended(branch, Err(Error::attached_twice().to_string()));
        return Err(Error::attached_twice());
    };
    let ((lend, lent), (give_back, returned)) = (oneshot::channel(), oneshot::channel());
    // If the task has ended, the request is dropped, which the receiver reports.
    let _task_has_ended = commands.send(BranchCommand::Lend(LoanRequest {
        scope: scope.clone(),
        resource: resource.clone(),
        lend,
        returned,
    }));
    let Ok(tx) = lent.await else {
        return Err(rolled_back_error(scope, registry.cause(branch)));
    };
    let loan = SharedBranchLoan {
        participant: resource.participant().clone(),
        branch,
        admission,
        returned: give_back,
    };
    Ok((tx?, loan))
}

/// Returns the error for a call that finds its shared branch rolled back. Like a vote to abort at commit, it is
/// retryable: the branch cannot tell whether an earlier call gave up its guard because of an outage.
fn rolled_back_error(scope: &Scope, cause: String) -> Error {
    match scope.remaining().is_zero() {
        true => scope.expiry_error(&Expiry::Deadline),
        false => ResourceError::RolledBack { cause }.into(),
    }
}

/// Returns the reason that a shared branch was rolled back.
fn expiry(scope: &Scope, registry: &SharedBranchRegistry, branch: BranchId) -> Expiry {
    match scope.remaining().is_zero() {
        true => Expiry::Deadline,
        false => Expiry::Revoked(registry.cause(branch)),
    }
}

impl<R: ResourceManager> SharedBranchLoan<R> {
    /// Returns the local transaction after successful work. The response carries the branch's call count, so
    /// that a lost response is detected at commit.
    pub(super) fn give_back(self, tx: R::Transaction, pending: PendingBranch) {
        let calls = SharedBranchCalls {
            branch: self.admission.shared,
            count_seen: self.admission.ordinal,
        };
        // The call ends here and not in the task, because the prepare request could overtake the task. A
        // branch that was rolled back in the meantime votes to abort.
        let registry = self.participant.session().shared_branches();
        let _is_rolled_back = self.returned.send(tx);
        registry.call_ended(self.branch, Ok(()));
        if !pending.end_shared(calls) {
            registry.call_ended(self.branch, Err("a call outlived its handler".to_owned()));
        }
    }
}

fn start<R: ResourceManager>(resource: Attached<R>, context: BranchContext) -> BranchTaskHandle {
    let (commands, received) = mpsc::unbounded_channel::<BranchCommand<R>>();
    let (rolled_back, decided) = (CancellationToken::new(), CancellationToken::new());
    let session = resource.participant().session().clone();
    let span = spans::shared_branch(context.branch.gtid, &resource.display_name());
    let task = BranchTask {
        _work: session.branch_started(context.branch, resource.id(), decided.clone()),
        resource,
        context,
        rolled_back: rolled_back.clone(),
        decided,
    };
    tokio::spawn(async move {
        let branch = task.context.branch;
        // When the task ends, the local transaction is dropped and rolls back.
        if crate::panic::catch(task.run(received).instrument(span))
            .await
            .is_err()
        {
            session
                .shared_branches()
                .abandon(branch, "the resource manager panicked");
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
    resource: Attached<R>,
    context: BranchContext,
    rolled_back: CancellationToken,
    decided: CancellationToken,
    _work: WorkGuard,
}

impl<R: ResourceManager> BranchTask<R> {
    async fn run(self, mut commands: mpsc::UnboundedReceiver<BranchCommand<R>>) {
        let (branch, registry) = (self.context.branch, self.registry());
        let (mut held, mut last_scope) = (None, Weak::new());
        while let Some(command) = self.unless_rolled_back(commands.recv()).await {
            match (command, held.take()) {
                (Some(BranchCommand::Lend(request)), tx) => {
                    let previous = std::mem::replace(&mut last_scope, Arc::downgrade(&request.scope));
                    let continuation = match previous.ptr_eq(&last_scope) {
                        true => Continuation::SameCall,
                        false => Continuation::OtherCall,
                    };
                    match self.lend(tx, continuation, request).await {
                        Some(tx) => held = Some(tx),
                        None => return,
                    }
                }
                (Some(BranchCommand::Prepare), Some(tx)) => {
                    let prepared = self.resource.prepare(&self.context, tx).await;
                    return registry.prepared(branch, prepared.map_err(|error| error.to_string()));
                }
                (Some(BranchCommand::Prepare) | None, _) => {
                    return registry.abandon(branch, "the local transaction was lost");
                }
            }
        }
    }

    /// Lends the local transaction to one call, and begins it for the first. Returns it if the branch
    /// continues.
    async fn lend(
        &self,
        held: Option<R::Transaction>,
        continuation: Continuation,
        request: LoanRequest<R>,
    ) -> Option<R::Transaction> {
        let (branch, registry) = (self.context.branch, self.registry());
        let LoanRequest {
            scope,
            resource,
            lend,
            returned,
        } = request;
        let begun = match held {
            Some(mut tx) => {
                let (manager, begun_with) = (&*resource, &*self.resource);
                let continuing = manager.continue_branch(begun_with, &mut tx, continuation);
                self.unless_rolled_back(continuing).await?.map(|()| tx)
            }
            None => {
                let beginning = self.resource.begin(&self.context);
                self.unless_rolled_back(beginning).await?
            }
        };
        if let Err(error) = &begun {
            registry.call_ended(branch, Err(error_message(error)));
            let _caller_is_gone = lend.send(begun);
            return None;
        }
        let _caller_is_gone = lend.send(begun);
        match self.unless_rolled_back(returned).await {
            Some(Ok(tx)) => return Some(tx),
            Some(Err(_dropped)) => registry.call_ended(branch, Err(NOT_ENDED.to_owned())),
            // The call holds the local transaction and its locks, so it must be cancelled.
            None => scope.expire(expiry(&scope, registry, branch)),
        }
        None
    }

    /// Awaits `future` while running the branch's timers. Returns `None` if the branch is rolled back first.
    async fn unless_rolled_back<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        let (branch, registry) = (self.context.branch, self.registry());
        tokio::pin!(future);
        loop {
            tokio::select! {
                biased;
                () = self.rolled_back.cancelled() => return None,
                () = self.decided.cancelled() => {
                    registry.abandon(branch, ALREADY_DECIDED);
                    return None;
                }
                value = &mut future => return Some(value),
                () = tokio::time::sleep_until(registry.wake_at(branch)) => registry.tick(),
            }
        }
    }

    fn registry(&self) -> &SharedBranchRegistry {
        self.resource.participant().session().shared_branches()
    }
}
