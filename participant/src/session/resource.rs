//! What the session needs of a [`ResourceManager`], object-safe: finishing branches and listing them.

use crate::error::text::reason_of;
use crate::resource::{Effect, Identity, InDoubtBranch, ResourceError, ResourceManager, Watermark};
use futures::future::BoxFuture;
use synod_proto::database::DatabaseName;
use synod_proto::ids::{BranchId, Gtid, Lineage};
use synod_proto::session::Outcome;

/// What the session asks of a store, whatever its transactions look like.
pub(crate) trait ErasedResource: Send + Sync + 'static {
    /// Applies the outcome to a prepared branch. The core decides what follows from an error.
    fn finish(&self, branch: BranchId, outcome: Outcome, proof: u64)
    -> BoxFuture<'_, Result<Effect, String>>;

    /// The prepared branches of the database, whoever prepared them.
    fn list(&self) -> BoxFuture<'_, Result<Vec<InDoubtBranch>, ResourceError>>;

    /// Deletes proofs below the watermark.
    fn forget_below(&self, watermark: Watermark) -> BoxFuture<'_, Result<u64, ResourceError>>;

    /// The branches of these transactions that have committed, as the store proves.
    fn proven(&self, gtids: Vec<Gtid>) -> BoxFuture<'_, Result<Vec<BranchId>, ResourceError>>;

    /// Has the store keep how often the coordinator was restored; answers the highest number that it knows.
    fn restore_noted(&self, count: u32) -> BoxFuture<'_, Result<u32, ResourceError>>;

    /// The database's own identity. With a lineage: binds a database that has none yet.
    fn identity_bound_to(&self, lineage: Option<Lineage>) -> BoxFuture<'_, Result<Identity, ResourceError>>;

    /// The database's name, for people.
    fn database_name(&self) -> DatabaseName;
}

impl<R: ResourceManager> ErasedResource for R {
    fn finish(
        &self,
        branch: BranchId,
        outcome: Outcome,
        proof: u64,
    ) -> BoxFuture<'_, Result<Effect, String>> {
        Box::pin(async move {
            let finished = match outcome {
                Outcome::Committed => self.commit(&branch, proof).await,
                Outcome::Aborted => self.abort(&branch).await,
            };
            finished.map_err(|error| reason_of(&error))
        })
    }

    fn list(&self) -> BoxFuture<'_, Result<Vec<InDoubtBranch>, ResourceError>> {
        Box::pin(self.in_doubt())
    }

    fn forget_below(&self, watermark: Watermark) -> BoxFuture<'_, Result<u64, ResourceError>> {
        Box::pin(async move { self.forget(&watermark).await })
    }

    fn proven(&self, gtids: Vec<Gtid>) -> BoxFuture<'_, Result<Vec<BranchId>, ResourceError>> {
        Box::pin(async move { self.committed(&gtids).await })
    }

    fn restore_noted(&self, count: u32) -> BoxFuture<'_, Result<u32, ResourceError>> {
        Box::pin(self.note_restore(count))
    }

    fn identity_bound_to(&self, lineage: Option<Lineage>) -> BoxFuture<'_, Result<Identity, ResourceError>> {
        Box::pin(self.identity(lineage))
    }

    fn database_name(&self) -> DatabaseName {
        DatabaseName::new(&self.name())
    }
}
