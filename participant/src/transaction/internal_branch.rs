//! A branch on this process's own connection, for Synod's rows. The application never holds it.

use futures::future::{self, BoxFuture};
use synod_proto::history::SpanKind;
use synod_proto::ids::ExecutionId;

use super::pending::PendingBranch;
use super::{Attached, Error, IdleBranch, TransactionHandle};
use crate::random::random_u64;
use crate::resource::{BranchContext, IS_INITIATOR, PrepareResult, ResourceError, ResourceManager};
use crate::session::WorkGuard;

/// A branch that is prepared before the application's work, so that it holds no connection meanwhile. Dropping it rolls it
/// back, and prevents the commit.
pub(crate) struct EarlyBranch<R: ResourceManager> {
    pub(crate) tx: R::Transaction,
    database: Attached<R>,
    context: BranchContext,
    pending: PendingBranch,
    _work: WorkGuard,
}

/// Stands for an [`EarlyBranch`] in its scope.
struct PreparedBranch(PrepareResult);

impl TransactionHandle {
    /// Adds an empty branch, whose commit marker after-commit hooks can wait for.
    #[cfg(feature = "agent")]
    pub(crate) async fn add_marker<R: ResourceManager>(&self, database: &Attached<R>) -> Result<(), Error> {
        let pending = self.reserve_internal(database)?;
        let start = synod_participant_core::scope::BranchStart::New(pending.id());
        super::BranchTransaction::start(self.scope(), database, pending, start, None)
            .await?
            .end();
        Ok(())
    }

    pub(crate) async fn begin_early<R: ResourceManager>(
        &self,
        database: &Attached<R>,
    ) -> Result<EarlyBranch<R>, Error> {
        let (scope, pending) = (self.scope(), self.reserve_internal(database)?);
        {
            let mut state = scope.state();
            state
                .recorder
                .start_on_database(pending.id().call, SpanKind::Branch, database.id());
            scope.start_watchdog(&mut state);
        }
        let context = scope.admit(pending.id(), database.id(), database.participant())?;
        let work = scope.work_started(pending.id(), database.id());
        match IS_INITIATOR.scope(true, database.begin(&context)).await {
            Ok(tx) => Ok(EarlyBranch {
                tx,
                database: database.clone(),
                context,
                pending,
                _work: work,
            }),
            Err(error) => Err(pending.fail(error.into())),
        }
    }

    fn reserve_internal<R: ResourceManager>(&self, database: &Attached<R>) -> Result<PendingBranch, Error> {
        let scope = self.scope();
        let mut state = scope.state();
        let id = state
            .core
            .begin_internal(database.id(), || ExecutionId(random_u64()));
        let id = id.map_err(|rejected| scope.branch_rejection_error(&state, rejected))?;
        state.record_call(id.call, database.label().clone());
        Ok(PendingBranch::new(scope, id))
    }
}

impl<R: ResourceManager> EarlyBranch<R> {
    /// Prepares the branch, which then follows the transaction's outcome. The future must not be dropped.
    pub(crate) async fn prepare(self) -> Result<(), Error> {
        match self.database.prepare(&self.context, self.tx).await {
            Ok(prepared) => {
                self.pending.end(Box::new(PreparedBranch(prepared)));
                Ok(())
            }
            Err(error) => Err(self.pending.fail(error.into())),
        }
    }
}

impl IdleBranch for PreparedBranch {
    fn prepare(self: Box<Self>) -> BoxFuture<'static, Result<PrepareResult, ResourceError>> {
        Box::pin(future::ok(self.0))
    }
}
