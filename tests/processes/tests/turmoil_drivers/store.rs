//! redb under virtual time. The resource manager has its own writer thread, and virtual time must not run
//! ahead of it, so this wrapper blocks the reactor until the writer thread is done.

use futures::executor::block_on;
use synod::resource::{
    BranchContext, BranchState, FinishResult, InDoubtBranch, PrepareResult, ResourceError, ResourceIdentity,
    ResourceManager, Watermark,
};
use synod::stores::redb::{RedbDatabase, RedbOptions, RedbTransaction};
use synod::{BranchId, ClusterId};
use synod_conformance::MemoryDisk as Disk;
use synod_proto::environment::WallClock;
use synod_rigs::bank_handler::open_accounts;

use crate::history::{ACCOUNT_COUNT, OPENING_BALANCE, account};

/// Opens the database as a starting process would, and creates the accounts if it is new.
pub fn open(disk: &Disk, clock: WallClock) -> Result<RedbDatabase, ResourceError> {
    let disk = disk.clone();
    let redb = RedbOptions::default()
        .lock_timeout(std::time::Duration::from_millis(400))
        .cache_bytes(4 << 20)
        .clock(move || clock.now())
        .open_backend(move || disk.backend())?;
    let accounts = Vec::from_iter((0..ACCOUNT_COUNT).map(account));
    block_on(open_accounts(&redb, &accounts, OPENING_BALANCE))?;
    Ok(redb)
}

/// A resource manager that delegates to redb and blocks until each operation completes.
#[derive(Debug)]
pub struct BlockingStore(pub RedbDatabase);

impl ResourceManager for BlockingStore {
    type Transaction = Box<RedbTransaction>;

    async fn begin(&self, context: &BranchContext) -> Result<Box<RedbTransaction>, ResourceError> {
        block_on(self.0.begin(context))
    }

    async fn prepare(
        &self,
        context: &BranchContext,
        tx: Box<RedbTransaction>,
    ) -> Result<PrepareResult, ResourceError> {
        block_on(self.0.prepare(context, tx))
    }

    async fn commit(&self, branch: &BranchId) -> Result<FinishResult, ResourceError> {
        block_on(self.0.commit(branch))
    }

    async fn abort(&self, branch: &BranchId) -> Result<FinishResult, ResourceError> {
        block_on(self.0.abort(branch))
    }

    async fn status(&self, branch: &BranchId) -> Result<BranchState, ResourceError> {
        block_on(self.0.status(branch))
    }

    async fn in_doubt(&self) -> Result<Vec<InDoubtBranch>, ResourceError> {
        block_on(self.0.in_doubt())
    }

    async fn identity(&self, bind: Option<ClusterId>) -> Result<ResourceIdentity, ResourceError> {
        block_on(self.0.identity(bind))
    }

    async fn forget(&self, watermark: &Watermark) -> Result<u64, ResourceError> {
        block_on(self.0.forget(watermark))
    }
}
