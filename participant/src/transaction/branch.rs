//! Branch execution (steps 2 and 3 of a transaction): runs the user's closure in a local transaction, then
//! prepares it.
//!
//! Both steps run in a spawned task, so a caller that disconnects cannot cancel them partway. If the caller
//! disconnects before the prepare, the branch votes to abort. Once prepared, the branch is durable and waits
//! for its outcome, even if its vote was lost.

use std::future::Future;
use std::ops::{Deref, DerefMut};
use std::sync::{Arc, Mutex, PoisonError};

use synod_participant_core::branch::{CallerStatus, LocalVote, PrepareRejection, may_prepare};
use synod_proto::database::DatabaseName;
use synod_proto::ids::{BranchId, CallId, FencingToken, Gtid, ResourceId};
use synod_proto::text::truncate_text;
use tokio_util::sync::CancellationToken;

use super::Scope;
use crate::error::{AttachError, BoxError, BranchError, BranchFailure, UnknownCall, caused_by};
use crate::locks::FenceError;
use crate::panic::panic_message;
use crate::resource::{
    BranchContext, Connection, FencingStore, PrepareResult, ResourceError, ResourceManager,
    driver_retry_advice,
};
use crate::session::Participant;

/// Rollback reason for a branch whose transaction was decided before the branch could prepare.
pub(crate) const ALREADY_DECIDED: &str = "the transaction was already decided without this branch";

/// Handle to a database attached to the [`Participant`], used to run branches on that database. Cheap to
/// clone.
pub struct Resource<R: ResourceManager> {
    participant: Participant,
    manager: Arc<R>,
    id: ResourceId,
}

impl<R: ResourceManager> Clone for Resource<R> {
    fn clone(&self) -> Self {
        Self {
            participant: self.participant.clone(),
            manager: self.manager.clone(),
            id: self.id,
        }
    }
}

impl<R: ResourceManager> std::fmt::Debug for Resource<R> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Resource")
            .field("id", &self.id)
            .finish_non_exhaustive()
    }
}

impl Participant {
    /// Attaches a database so that it can take part in transactions.
    ///
    /// A new database is bound to this participant's coordinator, and only an operator can
    /// [rebind](crate::stores::Rebind) it. The participant then recovers all in-doubt branches in the
    /// database, including those prepared by other processes. The coordinator lists the database under its
    /// [name](ResourceManager::name).
    ///
    /// If the coordinator is unreachable, attachment completes in the background once it is reachable.
    ///
    /// # Errors
    /// Returns [`AttachError::ForeignClusterId`] if the database belongs to a different coordinator. This
    /// cannot be detected before the process has reached a leader; in that case transactional calls are
    /// rejected later and the reason is logged. See [`AttachError`] for other errors.
    pub async fn attach<R: ResourceManager>(&self, manager: R) -> Result<Resource<R>, AttachError> {
        let manager = Arc::new(manager);
        let id = self.session().attach(manager.clone()).await?;
        Ok(Resource::new(self.clone(), manager, id))
    }
}

impl<R: ResourceManager> Resource<R> {
    pub(crate) fn new(participant: Participant, manager: Arc<R>, id: ResourceId) -> Self {
        Self {
            participant,
            manager,
            id,
        }
    }

    pub(crate) fn participant(&self) -> &Participant {
        &self.participant
    }

    /// Returns the resource id, which is stored in the database itself.
    #[must_use]
    pub fn id(&self) -> ResourceId {
        self.id
    }

    /// Formats the reason for a rollback. Appends the database's name to database errors, which omit it,
    /// because the message is read in other services.
    pub(crate) fn failure_reason(&self, failure: &BranchFailure) -> String {
        let name = DatabaseName::new(&self.manager.name());
        let is_database_error = || {
            caused_by::<ResourceError>(failure).is_some()
                || driver_retry_advice(&*self.manager, failure).is_some()
        };
        match !name.is_empty() && is_database_error() {
            true => format!("{} ({name})", failure.reason()),
            false => failure.reason(),
        }
    }

    /// Converts an error returned by a branch's closure into a [`BranchFailure`].
    pub(crate) fn classify_failure(&self, error: BoxError) -> BranchFailure {
        ResourceError::from_driver_error(self.manager.as_ref(), error)
            .map_or_else(BranchFailure::Rejected, BranchFailure::Resource)
    }

    /// Returns the abort vote for a branch that was rolled back.
    pub(crate) fn abort_vote(&self, branch: BranchId, failure: &BranchFailure) -> LocalVote {
        LocalVote::to_abort(branch, self.id, truncate_text(self.failure_reason(failure)))
    }

    /// Returns the resource manager, for reads and local transactions outside a global transaction.
    #[must_use]
    pub fn manager(&self) -> &R {
        &self.manager
    }

    /// Validates a lock's fencing token in the local transaction that modifies the protected data, inside or
    /// outside a branch. The database then rejects lower tokens for that lock, which fences off all previous
    /// holders. Use it only with exclusive locks, because holders of a shared lock have different tokens.
    ///
    /// # Errors
    /// Returns [`FenceError::Stale`] if the lock was lost. The local transaction must then be rolled back; in
    /// a branch, return the error from the closure.
    pub async fn fence(
        &self,
        tx: &mut Connection<R>,
        name: &str,
        token: FencingToken,
    ) -> Result<(), FenceError>
    where
        R: FencingStore,
    {
        let seen = self.manager.record_token(tx, name, token).await?;
        if seen <= token {
            return Ok(());
        }
        let name = name.to_owned();
        Err(FenceError::Stale { name, token, seen })
    }

    /// Returns a handle to the same database whose branches use modified options.
    #[must_use]
    pub fn with(&self, change: impl FnOnce(R) -> R) -> Self
    where
        R: Clone,
    {
        Self {
            manager: Arc::new(change(R::clone(&self.manager))),
            ..self.clone()
        }
    }
}

/// The local transaction passed to a branch's closure. Dereferences to the resource manager's own transaction
/// type, and can make nested calls in the same global transaction.
///
/// The closure owns this value. The local transaction is prepared once the closure has returned and dropped
/// it. It is owned rather than borrowed because the closure runs in a spawned task, and the future of an
/// async closure that borrows its argument cannot be required to be `Send`. For the same reason,
/// [`retry`](crate::retry) passes the global transaction in an `Arc`.
pub struct BranchTransaction<R: ResourceManager> {
    tx: Option<R::Transaction>,
    slot: Arc<Mutex<Option<R::Transaction>>>,
    scope: Arc<Scope>,
    branch: BranchId,
}

impl<R: ResourceManager> BranchTransaction<R> {
    pub(crate) fn new(
        tx: R::Transaction,
        slot: Arc<Mutex<Option<R::Transaction>>>,
        scope: Arc<Scope>,
        branch: BranchId,
    ) -> Self {
        Self {
            tx: Some(tx),
            slot,
            scope,
            branch,
        }
    }

    pub(crate) fn scope(&self) -> &Arc<Scope> {
        &self.scope
    }

    /// Returns the id of the global transaction.
    #[must_use]
    pub fn gtid(&self) -> Gtid {
        self.branch.gtid
    }

    /// Allows the transaction to commit without the given call. See
    /// [`Transaction::discard`](crate::Transaction::discard).
    ///
    /// # Errors
    /// Returns an error if no such call was made in this scope.
    pub fn discard(&self, call: CallId) -> Result<(), UnknownCall> {
        self.scope.discard(call)
    }
}

impl<R: ResourceManager> std::fmt::Debug for BranchTransaction<R> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BranchTransaction")
            .field("branch", &self.branch)
            .finish_non_exhaustive()
    }
}

impl<R: ResourceManager> Deref for BranchTransaction<R> {
    type Target = <R::Transaction as Deref>::Target;

    fn deref(&self) -> &Self::Target {
        self.tx.as_deref().expect("the transaction is present until drop")
    }
}

impl<R: ResourceManager> DerefMut for BranchTransaction<R> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        self.tx
            .as_deref_mut()
            .expect("the transaction is present until drop")
    }
}

impl<R: ResourceManager> Drop for BranchTransaction<R> {
    fn drop(&mut self) {
        *self.slot.lock().unwrap_or_else(PoisonError::into_inner) = self.tx.take();
    }
}

/// Runs one branch and records its vote in the transaction.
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
    let (call, id) = scope.begin_branch("a local branch")?;
    let caller_dropped = CancellationToken::new();
    // The guard is dropped with this future; the task checks the token before it prepares.
    let _cancel_on_drop = caller_dropped.clone().drop_guard();
    let task = tokio::spawn(work_and_prepare(
        resource.clone(),
        scope.clone(),
        id,
        caller_dropped,
        work,
    ));
    let failure = match task.await {
        Ok(Ok((value, voted))) => {
            call.complete_with_vote(voted, None);
            return Ok(value);
        }
        Ok(Err(failure)) => failure,
        Err(error) => BranchFailure::Panicked(panic_message(error)),
    };
    call.complete_with_vote(resource.abort_vote(id, &failure), Some(&failure));
    Err(BranchError {
        call: Some(id.call),
        failure,
    })
}

async fn work_and_prepare<R, T, F, Fut>(
    resource: Resource<R>,
    scope: Arc<Scope>,
    branch: BranchId,
    caller_dropped: CancellationToken,
    work: F,
) -> Result<(T, LocalVote), BranchFailure>
where
    R: ResourceManager,
    F: FnOnce(BranchTransaction<R>) -> Fut,
    Fut: Future<Output = Result<T, BoxError>>,
{
    let gtid = branch.gtid;
    let session = resource.participant.session();
    let context = BranchContext {
        branch,
        cluster_id: session.admit(gtid, resource.id)?,
        deadline: scope.deadline(),
    };
    let started = session.branch_started(branch);
    let slot = Arc::new(Mutex::new(None));
    let working = async {
        let tx = resource.manager.begin(&context).await?;
        let tx = BranchTransaction::new(tx, slot.clone(), scope.clone(), branch);
        work(tx).await.map_err(|error| resource.classify_failure(error))
    };
    // If the future is dropped, the local transaction returns to the slot and is rolled back when the slot is
    // dropped.
    let value = tokio::select! {
        worked = tokio::time::timeout(scope.remaining(), working) => match worked {
            Ok(worked) => worked?,
            Err(_elapsed) => return Err(BranchFailure::DeadlineExceeded { gtid }),
        },
        () = started.cancelled() => {
            let message = ALREADY_DECIDED.to_owned();
            return Err(BranchFailure::Closed { gtid, message });
        }
    };
    let tx = slot
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .take()
        .ok_or(BranchFailure::StillHeld)?;
    if let Some(failed) = scope.nested_failure() {
        return Err(failed);
    }
    let caller = if caller_dropped.is_cancelled() {
        CallerStatus::Disconnected
    } else {
        CallerStatus::Waiting
    };
    let now = scope.participant().now();
    let preparing = may_prepare((branch, resource.id), caller, scope.deadline(), now);
    let preparing = preparing.map_err(|given_up| match given_up {
        PrepareRejection::Abandoned => BranchFailure::Abandoned,
        PrepareRejection::DeadlinePassed => BranchFailure::DeadlineExceeded { gtid },
    })?;
    let prepared = resource.manager.prepare(&context, tx).await?;
    if let PrepareResult::Durable { proof } = prepared {
        session.branch_prepared(&context, resource.id, proof);
    }
    drop(started);
    Ok((value, preparing.complete(prepared)))
}
