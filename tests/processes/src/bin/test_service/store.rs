//! The redb store, with points before and after the operations that make something durable.

use synod::resource::{
    BranchContext, BranchState, Effect, Identity, InDoubtBranch, Prepared, ResourceError, ResourceManager,
    Watermark,
};
use synod::stores::redb::{RedbResource, RedbTransaction};
use synod::{BranchId, Lineage};
use synod_processes::Point;

use crate::points::Points;

/// Passes every operation on to redb, and stops at the points.
#[derive(Debug)]
pub(crate) struct PausingStore {
    redb: RedbResource,
    points: Points,
}

impl PausingStore {
    pub(crate) fn new(redb: RedbResource, points: Points) -> Self {
        Self { redb, points }
    }
}

impl ResourceManager for PausingStore {
    type Transaction = Box<RedbTransaction>;

    fn name(&self) -> String {
        self.redb.name()
    }

    async fn begin(&self, context: &BranchContext) -> Result<Box<RedbTransaction>, ResourceError> {
        self.redb.begin(context).await
    }

    async fn prepare(
        &self,
        context: &BranchContext,
        tx: Box<RedbTransaction>,
    ) -> Result<Prepared, ResourceError> {
        self.points.at(Point::Worked, context.branch.gtid).await;
        let prepared = self.redb.prepare(context, tx).await?;
        self.points.at(Point::Prepared, context.branch.gtid).await;
        Ok(prepared)
    }

    async fn commit(&self, branch: &BranchId, proof: u64) -> Result<Effect, ResourceError> {
        self.points.at(Point::Delivered, branch.gtid).await;
        let effect = self.redb.commit(branch, proof).await?;
        self.points.at(Point::Applied, branch.gtid).await;
        Ok(effect)
    }

    async fn abort(&self, branch: &BranchId) -> Result<Effect, ResourceError> {
        self.redb.abort(branch).await
    }

    async fn status(&self, branch: &BranchId) -> Result<BranchState, ResourceError> {
        self.redb.status(branch).await
    }

    async fn in_doubt(&self) -> Result<Vec<InDoubtBranch>, ResourceError> {
        self.redb.in_doubt().await
    }

    async fn identity(&self, bind: Option<Lineage>) -> Result<Identity, ResourceError> {
        self.redb.identity(bind).await
    }

    async fn forget(&self, watermark: &Watermark) -> Result<u64, ResourceError> {
        self.redb.forget(watermark).await
    }
}
