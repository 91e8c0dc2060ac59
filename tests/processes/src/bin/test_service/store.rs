//! The redb resource manager with failpoints before and after each durable operation.

use std::collections::BTreeMap;
use std::sync::Mutex;

use synod::resource::{
    BranchContext, BranchState, FinishResult, InDoubtBranch, PrepareResult, ResourceError, ResourceIdentity,
    ResourceManager, Watermark,
};
use synod::stores::redb::{RedbDatabase, RedbTransaction};
use synod::{BranchId, ClusterId, Gtid};
use synod_rigs::Failpoint;
use tokio::sync::oneshot;

use crate::failpoints::Failpoints;

/// A resource manager that delegates to redb and pauses at armed failpoints.
#[derive(Debug)]
pub(crate) struct PausingStore {
    redb: RedbDatabase,
    failpoints: Failpoints,
    /// The transactions that this process is committing as their initiator, until their branch is prepared.
    committing: Mutex<BTreeMap<Gtid, oneshot::Sender<()>>>,
}

impl PausingStore {
    pub(crate) fn new(redb: RedbDatabase, failpoints: Failpoints) -> Self {
        Self {
            redb,
            failpoints,
            committing: Mutex::default(),
        }
    }

    /// Marks this process as the initiator of `gtid`, whose prepare then ends at
    /// [`Failpoint::BeforeCommitRequest`]. Call it before `commit`.
    ///
    /// The receiver resolves once the session has the commit request (T7): the library submits it without
    /// yielding after the prepare, and the service has a single thread.
    pub(crate) fn commit_requested(&self, gtid: Gtid) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        self.committing.lock().unwrap().insert(gtid, sender);
        receiver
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
    ) -> Result<PrepareResult, ResourceError> {
        let gtid = context.branch.gtid;
        let initiator = self.committing.lock().unwrap().remove(&gtid);
        self.failpoints.pause_at(Failpoint::BeforePrepare, gtid).await;
        let prepared = self.redb.prepare(context, tx).await?;
        self.failpoints.pause_at(Failpoint::AfterPrepare, gtid).await;
        if let Some(initiator) = initiator {
            self.failpoints
                .pause_at(Failpoint::BeforeCommitRequest, gtid)
                .await;
            let _caller_may_be_gone = initiator.send(());
        }
        Ok(prepared)
    }

    async fn commit(&self, branch: &BranchId) -> Result<FinishResult, ResourceError> {
        self.failpoints
            .pause_at(Failpoint::BeforeLocalCommit, branch.gtid)
            .await;
        let effect = self.redb.commit(branch).await?;
        self.failpoints
            .pause_at(Failpoint::AfterLocalCommit, branch.gtid)
            .await;
        Ok(effect)
    }

    async fn abort(&self, branch: &BranchId) -> Result<FinishResult, ResourceError> {
        self.redb.abort(branch).await
    }

    async fn status(&self, branch: &BranchId) -> Result<BranchState, ResourceError> {
        self.redb.status(branch).await
    }

    async fn in_doubt(&self) -> Result<Vec<InDoubtBranch>, ResourceError> {
        self.redb.in_doubt().await
    }

    async fn identity(&self, bind: Option<ClusterId>) -> Result<ResourceIdentity, ResourceError> {
        self.redb.identity(bind).await
    }

    async fn forget(&self, watermark: &Watermark) -> Result<u64, ResourceError> {
        self.redb.forget(watermark).await
    }
}
