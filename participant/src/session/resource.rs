//! An object-safe subset of [`ResourceManager`] for the session: finishing and listing branches.

use crate::error::text::error_message;
use crate::resource::{
    FinishResult, Gate, InDoubtBranch, Ledger, ResourceError, ResourceIdentity, ResourceManager, Watermark,
};
use crate::task_lease::{SHORT_TTL, TaskLease};
use futures::future::BoxFuture;
use synod_proto::database::DatabaseName;
use synod_proto::ids::{BranchId, ClusterId, Gtid};
use synod_proto::session::Outcome;

/// The resource manager operations that the session needs, with the transaction type erased.
pub(crate) trait ErasedResource: Send + Sync + 'static {
    /// Commits or rolls back a prepared branch. The core decides how to handle an error.
    fn finish(&self, branch: BranchId, outcome: Outcome) -> BoxFuture<'_, Result<FinishResult, String>>;

    /// Lists the database's prepared branches from all processes.
    fn list(&self) -> BoxFuture<'_, Result<Vec<InDoubtBranch>, ResourceError>>;

    /// Returns a new claim on the routine listings.
    fn listing_lease(&self) -> TaskLease;

    /// Deletes commit markers below the watermark.
    fn forget_below(&self, watermark: Watermark) -> BoxFuture<'_, Result<u64, ResourceError>>;

    /// Returns the branches of the given transactions for which the store has proof of commit.
    fn committed_branches(&self, gtids: Vec<Gtid>) -> BoxFuture<'_, Result<Vec<BranchId>, ResourceError>>;

    /// Records the coordinator's restore count and returns the highest count that the store has seen.
    fn raise_restore_count(&self, count: u32) -> BoxFuture<'_, Result<u32, ResourceError>>;

    /// Returns the database's identity. If a cluster id is given, first binds an unbound database to it.
    fn identity_bound_to(
        &self,
        cluster_id: Option<ClusterId>,
    ) -> BoxFuture<'_, Result<ResourceIdentity, ResourceError>>;

    /// See [`ResourceManager::location`].
    fn locate(&self) -> BoxFuture<'_, Result<String, ResourceError>>;

    /// Returns the database's display name.
    fn database_name(&self) -> DatabaseName;

    /// See [`ResourceManager::gate`].
    fn shared_gate(&self) -> Gate;

    /// See [`ResourceManager::ledger`].
    fn shared_ledger(&self) -> Option<Ledger>;
}

impl<R: ResourceManager> ErasedResource for R {
    fn finish(&self, branch: BranchId, outcome: Outcome) -> BoxFuture<'_, Result<FinishResult, String>> {
        Box::pin(async move {
            let finished = match outcome {
                Outcome::Committed => self.commit(&branch).await,
                Outcome::Aborted => self.abort(&branch).await,
            };
            finished.map_err(|error| error_message(&error))
        })
    }

    fn list(&self) -> BoxFuture<'_, Result<Vec<InDoubtBranch>, ResourceError>> {
        Box::pin(self.in_doubt())
    }

    fn listing_lease(&self) -> TaskLease {
        self.task_lease("list prepared branches", SHORT_TTL)
    }

    fn forget_below(&self, watermark: Watermark) -> BoxFuture<'_, Result<u64, ResourceError>> {
        Box::pin(async move { self.forget(&watermark).await })
    }

    fn committed_branches(&self, gtids: Vec<Gtid>) -> BoxFuture<'_, Result<Vec<BranchId>, ResourceError>> {
        Box::pin(async move { self.committed(&gtids).await })
    }

    fn raise_restore_count(&self, count: u32) -> BoxFuture<'_, Result<u32, ResourceError>> {
        Box::pin(self.record_restore_count(count))
    }

    fn identity_bound_to(
        &self,
        cluster_id: Option<ClusterId>,
    ) -> BoxFuture<'_, Result<ResourceIdentity, ResourceError>> {
        Box::pin(self.identity(cluster_id))
    }

    fn locate(&self) -> BoxFuture<'_, Result<String, ResourceError>> {
        Box::pin(self.location())
    }

    fn database_name(&self) -> DatabaseName {
        DatabaseName::new(&self.name())
    }

    fn shared_gate(&self) -> Gate {
        self.gate()
    }

    fn shared_ledger(&self) -> Option<Ledger> {
        self.ledger()
    }
}
