//! The local transaction of a branch (the work and prepare phases). The application holds it in a guard
//! while it works. Between guards, and from the last guard until the prepare, the scope holds it.

use std::any::Any;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use futures::future::BoxFuture;
use synod_participant_core::scope::{BranchMode, BranchStart};
use synod_proto::ids::BranchId;
use tracing::Instrument as _;

#[cfg(any(feature = "postgres", feature = "mysql"))]
use super::SavepointTracker;
use super::admission::BranchReservation;
use super::pending::PendingBranch;
use super::report::NOT_ENDED;
use super::scope::IdleBranch;
use super::shared_branch::{self, SharedBranchLoan};
use super::{Attached, Error, Scope};
use crate::resource::{
    BranchContext, Connection, Continuation, IS_INITIATOR, PrepareResult, ResourceError, ResourceManager,
    SnapshotPoint,
};
use crate::session::WorkGuard;
use crate::trace::{PendingSpan, spans};

/// The local transaction of a branch, returned by [`TransactionHandle::begin`](crate::TransactionHandle::begin).
/// Dereferences to the store's connection: for an SQL database, the sqlx connection.
///
/// Call [`end`](Self::end) when the work has succeeded. Otherwise the whole branch is rolled back and votes to
/// abort. That includes an early return with `?`, a panic, a future that is dropped at any await point, and a
/// guard that is still alive when the handler returns or the initiator commits. A connection whose state is
/// unknown after such a rollback is closed instead of being reused.
#[must_use = "dropping the local transaction without `end` is a vote to abort"]
pub struct BranchTransaction<R: ResourceManager> {
    pub(crate) tx: R::Transaction,
    database: Arc<R>,
    owner: TransactionOwner<R>,
    pending: PendingBranch,
    snapshot_point: Option<SnapshotPoint>,
    span: PendingSpan,
}

/// Who receives the local transaction at `end`.
enum TransactionOwner<R: ResourceManager> {
    Scope(DedicatedBranch<R>),
    Shared(SharedBranchLoan<R>),
}

/// Everything but the local transaction that is needed to prepare a branch.
struct DedicatedBranch<R: ResourceManager> {
    resource: Attached<R>,
    context: BranchContext,
    work: WorkGuard,
    is_read_only: bool,
}

pub(crate) struct IdleTransaction<R: ResourceManager> {
    pub(crate) tx: R::Transaction,
    branch: DedicatedBranch<R>,
}

impl<R: ResourceManager> BranchTransaction<R> {
    pub(super) async fn open(
        scope: &Arc<Scope>,
        resource: &Attached<R>,
        mode: BranchMode,
    ) -> Result<Self, Error> {
        let BranchReservation { pending, start, idle } = scope.begin_branch(resource, mode)?;
        Self::start(scope, resource, pending, start, idle).await
    }

    pub(super) async fn start(
        scope: &Arc<Scope>,
        resource: &Attached<R>,
        pending: PendingBranch,
        start: BranchStart,
        idle: Option<Box<dyn IdleBranch>>,
    ) -> Result<Self, Error> {
        let span = scope
            .span()
            .child(|| spans::branch(scope.gtid(), &resource.display_name()));
        let mut span = PendingSpan::with_default_error(span, NOT_ENDED);
        // A continued branch keeps the isolation level of the handle that began it.
        let continued = idle.as_ref().and_then(|idle| idle.snapshot_point());
        let snapshot_point = continued.or_else(|| resource.snapshot_point());
        if snapshot_point == Some(SnapshotPoint::Begin) {
            pending.on_snapshot();
        }
        let beginning = async {
            match start {
                BranchStart::New(branch) => begin_local(scope, resource, branch).await,
                BranchStart::Continue(_) => continue_local(resource, idle).await,
                BranchStart::Shared(call) => shared_branch::borrow(scope, resource, call)
                    .await
                    .map(|(tx, loan)| (tx, TransactionOwner::Shared(loan))),
            }
        };
        // A victim that is waiting for a connection has no statement to cancel.
        let begun = tokio::select! {
            biased;
            begun = beginning.instrument(span.span().clone()) => begun,
            error = scope.failed_as_victim() => Err(error),
        };
        match begun {
            Ok((tx, owner)) => Ok(Self {
                tx,
                database: resource.manager(),
                owner,
                pending,
                snapshot_point,
                span,
            }),
            Err(error) => {
                span.fail(&error);
                Err(pending.fail(error))
            }
        }
    }

    #[cfg(any(feature = "postgres", feature = "mysql"))]
    pub(crate) fn open_savepoint(&self) -> SavepointTracker {
        self.on_statement();
        self.pending.open_savepoint()
    }

    pub(crate) fn database(&self) -> &R {
        &self.database
    }

    /// Notes that the application has borrowed the connection, which is the last thing seen before its statement.
    pub(crate) fn on_statement(&self) {
        if self.snapshot_point.is_some() {
            self.pending.on_snapshot();
        }
        self.pending.on_statement();
    }

    /// Ends this part of the work successfully. Nothing is sent to the database yet: the local transaction
    /// keeps its connection and its locks, and another [`begin`](crate::TransactionHandle::begin) continues
    /// it. It is prepared when the handler returns or the initiator commits, and any failure is reported
    /// there.
    pub fn end(self) {
        let Self {
            tx,
            owner,
            pending,
            mut span,
            ..
        } = self;
        span.succeed();
        match owner {
            TransactionOwner::Scope(branch) => {
                pending.end(Box::new(IdleTransaction { tx, branch }));
            }
            TransactionOwner::Shared(loan) => loan.give_back(tx, pending),
        }
    }
}

async fn begin_local<R: ResourceManager>(
    scope: &Scope,
    resource: &Attached<R>,
    branch: BranchId,
) -> Result<(R::Transaction, TransactionOwner<R>), Error> {
    let context = scope.admit(branch, resource.id(), resource.participant())?;
    let work = scope.work_started(branch, resource.id());
    let is_read_only = scope.is_read_only();
    let beginning = async {
        match is_read_only {
            true => Box::pin(resource.begin_read_only(&context)).await,
            false => resource.begin(&context).await,
        }
    };
    let tx = IS_INITIATOR.scope(scope.is_initiator(), beginning).await?;
    let resource = resource.clone();
    let branch = DedicatedBranch {
        resource,
        context,
        work,
        is_read_only,
    };
    Ok((tx, TransactionOwner::Scope(branch)))
}

async fn continue_local<R: ResourceManager>(
    resource: &Attached<R>,
    idle: Option<Box<dyn IdleBranch>>,
) -> Result<(R::Transaction, TransactionOwner<R>), Error> {
    let idle = idle.and_then(|idle| (idle as Box<dyn Any>).downcast::<IdleTransaction<R>>().ok());
    let IdleTransaction { mut tx, branch } = *idle.ok_or_else(Error::attached_twice)?;
    let (manager, begun_with) = (&**resource, &*branch.resource);
    manager
        .continue_branch(begun_with, &mut tx, Continuation::SameCall)
        .await?;
    Ok((tx, TransactionOwner::Scope(branch)))
}

impl<R: ResourceManager> IdleBranch for IdleTransaction<R> {
    fn snapshot_point(&self) -> Option<SnapshotPoint> {
        self.branch.resource.snapshot_point()
    }

    fn prepare(self: Box<Self>) -> BoxFuture<'static, Result<PrepareResult, ResourceError>> {
        let Self { tx, branch } = *self;
        let DedicatedBranch {
            resource,
            context,
            work,
            is_read_only,
        } = branch;
        Box::pin(async move {
            let prepared = match is_read_only {
                true => resource
                    .end_read_only(&context, tx)
                    .await
                    .map(|()| PrepareResult::ReadOnly),
                false => resource.prepare(&context, tx).await,
            };
            drop(work);
            prepared
        })
    }
}

impl<R: ResourceManager> std::fmt::Debug for BranchTransaction<R> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BranchTransaction")
            .field("branch", &self.pending.id())
            .finish_non_exhaustive()
    }
}

impl<R: ResourceManager> Deref for BranchTransaction<R> {
    type Target = Connection<R>;

    fn deref(&self) -> &Connection<R> {
        self.on_statement();
        &self.tx
    }
}

impl<R: ResourceManager> DerefMut for BranchTransaction<R> {
    fn deref_mut(&mut self) -> &mut Connection<R> {
        self.on_statement();
        &mut self.tx
    }
}
