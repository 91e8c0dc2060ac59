//! Branches as closures (steps 2 and 3 of a transaction): the user's work in a local transaction, then its prepare.
//!
//! Both run in a task of their own, so that a caller that goes away does not cancel them half way. If the caller goes
//! away before the prepare, the branch votes to abort. After the prepare the branch is durable and waits for its
//! outcome, even if nobody heard its vote.

use std::future::Future;
use std::ops::{Deref, DerefMut};
use std::sync::{Arc, Mutex, PoisonError};

use synod_participant_core::branch::{Caller, GivenUp, Voted, may_prepare};
use synod_proto::database::DatabaseName;
use synod_proto::ids::{BranchId, CallId, FencingToken, Gtid, ResourceId};
use synod_proto::text::clip_text;
use tokio_util::sync::CancellationToken;

use super::Scope;
use crate::error::{AttachError, BoxError, BranchError, BranchFailure, UnknownCall, caused_by};
use crate::locks::FenceError;
use crate::panic::panic_text;
use crate::resource::{
    BranchContext, Connection, FencingStore, Prepared, ResourceError, ResourceManager, driver_remedy,
};
use crate::session::Participant;

/// The reason for rolling back a branch whose transaction got its outcome before the branch could prepare.
pub(crate) const DECIDED_WITHOUT: &str = "the transaction has its outcome, without this branch";

/// A database attached to the [`Participant`]. Branches on the database are made through this value. Cheap to clone.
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
    /// Attaches a database: from now on it takes part in transactions. A new database is bound to this participant's coordinator, and only an
    /// operator can [bind it](crate::stores::Rebind) to another one. This process then finishes every branch that is in doubt in the database,
    /// also those that other processes prepared. The coordinator lists the database by its [name](ResourceManager::name).
    ///
    /// While the coordinator cannot be reached, this happens in the background as soon as it can.
    ///
    /// # Errors
    /// [`AttachError::ForeignLineage`]: the database belongs to another coordinator. Before this process has reached a
    /// leader, it cannot know that: then calls under a transaction are refused later, and the trace says why. For other
    /// errors see [`AttachError`].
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

    /// The database's id, which is stored in the database itself.
    #[must_use]
    pub fn id(&self) -> ResourceId {
        self.id
    }

    /// Why a branch was rolled back. A database's errors do not contain its name, so the name is added here for readers
    /// in other services.
    pub(crate) fn reason(&self, failure: &BranchFailure) -> String {
        let name = DatabaseName::new(&self.manager.name());
        let is_of_database = || {
            caused_by::<ResourceError>(failure).is_some() || driver_remedy(&*self.manager, failure).is_some()
        };
        match !name.is_empty() && is_of_database() {
            true => format!("{} ({name})", failure.reason()),
            false => failure.reason(),
        }
    }

    /// The failure of a branch whose closure returned this error.
    pub(crate) fn failed(&self, error: BoxError) -> BranchFailure {
        ResourceError::of_driver(self.manager.as_ref(), error)
            .map_or_else(BranchFailure::Rejected, BranchFailure::Resource)
    }

    /// The vote of a branch that was rolled back.
    pub(crate) fn rolled_back(&self, branch: BranchId, failure: &BranchFailure) -> Voted {
        Voted::to_abort(branch, self.id, clip_text(self.reason(failure)))
    }

    /// The resource manager, for local reads and local transactions outside global ones.
    #[must_use]
    pub fn manager(&self) -> &R {
        &self.manager
    }

    /// Checks the token of a lock in the local transaction that changes what the lock protects, in a branch or outside of any. From then on the
    /// database refuses lower tokens of that lock, and so every earlier holder. For exclusive locks only: holders that share a lock have
    /// different tokens.
    ///
    /// # Errors
    /// [`FenceError::Stale`]: the lock was lost. Roll the local transaction back; a branch whose closure returns the error does so.
    pub async fn fence(
        &self,
        tx: &mut Connection<R>,
        name: &str,
        token: FencingToken,
    ) -> Result<(), FenceError>
    where
        R: FencingStore,
    {
        let seen = self.manager.note_token(tx, name, token).await?;
        if seen <= token {
            return Ok(());
        }
        let name = name.to_owned();
        Err(FenceError::Stale { name, token, seen })
    }

    /// The same database, with other options for branches that are begun through the returned value.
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

/// The local transaction of one branch, as its closure holds it: the store's own transaction (by dereference), and the way to further
/// calls under the same global transaction.
///
/// The closure owns this value. When the closure returns and has dropped it, the local transaction is prepared. It is not borrowed, because the
/// work runs in a task of its own, and the future of an async closure that borrows its argument cannot be required to be `Send`. For the same
/// reason [`retry`](crate::retry) passes an `Arc` of the global transaction.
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

    /// The global transaction.
    #[must_use]
    pub fn gtid(&self) -> Gtid {
        self.branch.gtid
    }

    /// Lets the transaction go on without this call: see [`Transaction::discard`](crate::Transaction::discard).
    ///
    /// # Errors
    /// No such call was made from here.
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
        self.tx.as_deref().expect("held until drop")
    }
}

impl<R: ResourceManager> DerefMut for BranchTransaction<R> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        self.tx.as_deref_mut().expect("held until drop")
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
    let (call, id) = scope.open_branch("a local branch")?;
    let caller_is_gone = CancellationToken::new();
    // Dropped with this future; the task below looks at it before it prepares.
    let _presence = caller_is_gone.clone().drop_guard();
    let task = tokio::spawn(work_and_prepare(
        resource.clone(),
        scope.clone(),
        id,
        caller_is_gone,
        work,
    ));
    let failure = match task.await {
        Ok(Ok((value, voted))) => {
            call.answer_vote(voted, None);
            return Ok(value);
        }
        Ok(Err(failure)) => failure,
        Err(error) => BranchFailure::Panicked(panic_text(error)),
    };
    call.answer_vote(resource.rolled_back(id, &failure), Some(&failure));
    Err(BranchError {
        call: Some(id.call),
        failure,
    })
}

async fn work_and_prepare<R, T, F, Fut>(
    resource: Resource<R>,
    scope: Arc<Scope>,
    branch: BranchId,
    caller_is_gone: CancellationToken,
    work: F,
) -> Result<(T, Voted), BranchFailure>
where
    R: ResourceManager,
    F: FnOnce(BranchTransaction<R>) -> Fut,
    Fut: Future<Output = Result<T, BoxError>>,
{
    let gtid = branch.gtid;
    let session = resource.participant.session();
    let context = BranchContext {
        branch,
        lineage: session.admit(gtid, resource.id)?,
        deadline: scope.deadline(),
    };
    let started = session.branch_started(branch);
    let slot = Arc::new(Mutex::new(None));
    let working = async {
        let tx = resource.manager.begin(&context).await?;
        let tx = BranchTransaction::new(tx, slot.clone(), scope.clone(), branch);
        work(tx).await.map_err(|error| resource.failed(error))
    };
    // Dropping the work returns the local transaction to the slot, which rolls it back when dropped.
    let value = tokio::select! {
        worked = tokio::time::timeout(scope.remaining(), working) => match worked {
            Ok(worked) => worked?,
            Err(_elapsed) => return Err(BranchFailure::DeadlineExceeded { gtid }),
        },
        () = started.cancelled() => {
            let text = DECIDED_WITHOUT.to_owned();
            return Err(BranchFailure::Closed { gtid, text });
        }
    };
    let tx = slot
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .take()
        .ok_or(BranchFailure::StillHeld)?;
    if let Some(failed) = scope.failure_below() {
        return Err(failed);
    }
    let caller = if caller_is_gone.is_cancelled() {
        Caller::IsGone
    } else {
        Caller::Waits
    };
    let now = scope.participant().now();
    let preparing = may_prepare((branch, resource.id), caller, scope.deadline(), now);
    let preparing = preparing.map_err(|given_up| match given_up {
        GivenUp::Abandoned => BranchFailure::Abandoned,
        GivenUp::DeadlinePassed => BranchFailure::DeadlineExceeded { gtid },
    })?;
    let prepared = resource.manager.prepare(&context, tx).await?;
    if let Prepared::Durable { proof } = prepared {
        session.branch_prepared(&context, resource.id, proof);
    }
    drop(started);
    Ok((value, preparing.answered(prepared)))
}
