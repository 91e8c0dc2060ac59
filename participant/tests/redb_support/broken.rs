//! Deliberately broken resource managers, each of which is redb with one injected fault. The conformance kit
//! must detect each fault with the check that targets it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use redb::StorageBackend;
use synod::resource::{
    BranchContext, BranchState, FinishResult, InDoubtBranch, PrepareResult, ResourceError, ResourceIdentity,
    ResourceManager, Watermark,
};
use synod::stores::redb::{RedbDatabase, RedbOptions, RedbTransaction};
use synod::{BoxError, BranchId, ClusterId, Gtid, ResourceId, UnixMillis};
use synod_conformance::{Claims, Harness, InstanceSupport, MemoryDisk, MemoryDiskBackend, PowerLoss};

use super::conformance;
use crate::support::coordinator::now;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreFault {
    /// The disk acknowledges a prepare's sync without performing it until later.
    VotesBeforeItIsDurable,
    /// The disk acknowledges a commit's sync without performing it until later.
    CommitsBeforeItIsDurable,
    /// A repeated commit applies its work again.
    RepeatedCommitsAddUp,
    /// Aborting an unknown branch writes no marker.
    EmptyAbortsLeaveNothing,
    /// Committing an unknown branch is acknowledged.
    UnknownIsAcknowledged,
    /// Only branches prepared by this process are listed as in doubt.
    ListsOnlyItsOwn,
    /// In-doubt branches are listed without their deadlines.
    ListsNoDeadlines,
    /// Reads see prepared but uncommitted work.
    ReadsAreDirty,
    /// `forget` aborts prepared branches below the watermark.
    ForgetEndsWhatIsPrepared,
    /// Each process generates its own resource id.
    IdentityIsMadeAtOpen,
    /// A branch that reads before it writes votes read-only.
    ReadersThatWriteAreReadOnly,
    LocksAreReadOnly,
    /// A prepared branch is aborted after its deadline.
    AbortsAtTheDeadline,
    /// Only the process that committed a branch can prove the commit.
    ProofIsInMemory,
    /// A commit whose future is dropped leaves the branch busy forever.
    DroppedCommitsStayBusy,
    /// A commit that arrives during the prepare returns `Unknown`.
    UnknownWhilePreparing,
    /// Branches from any coordinator are accepted.
    TakesAnyClusterId,
    /// A branch is prepared after its deadline.
    PreparesPastTheDeadline,
    /// After a failed statement, `prepare` reports success and prepares nothing (D1).
    VotesWithNothingPrepared,
    /// Prepared branches are reported as committed.
    ProvesWhatIsPrepared,
}

/// An in-memory disk that can be made to ignore syncs.
#[derive(Clone, Default)]
pub struct SyncSkippingDisk {
    disk: MemoryDisk,
    skips_syncs: Arc<AtomicBool>,
}

#[derive(Debug)]
struct SyncSkippingBackend {
    backend: MemoryDiskBackend,
    skips_syncs: Arc<AtomicBool>,
}

impl StorageBackend for SyncSkippingBackend {
    fn len(&self) -> io::Result<u64> {
        self.backend.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.backend.read(offset, out)
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        self.backend.set_len(length)
    }

    fn sync_data(&self) -> io::Result<()> {
        if self.skips_syncs.load(Ordering::SeqCst) {
            return Ok(());
        }
        self.backend.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.backend.write(offset, data)
    }
}

/// One process's handle to a faulty store.
pub struct FaultyStore {
    fault: StoreFault,
    store: RedbDatabase,
    skips_syncs: Arc<AtomicBool>,
    memory: Arc<Mutex<ProcessLocalState>>,
}

/// Process-local state. Half of the faults come from relying on it.
#[derive(Default)]
struct ProcessLocalState {
    resource: Option<ResourceId>,
    /// Items written by each branch that this process prepared.
    prepared: BTreeMap<BranchId, Vec<String>>,
    committed: BTreeSet<BranchId>,
    busy: BTreeSet<BranchId>,
    /// Uncommitted work that is visible to reads.
    dirty: BTreeMap<BranchId, Vec<String>>,
}

pub struct FaultyTransaction {
    tx: Box<RedbTransaction>,
    items: Vec<String>,
    has_looked_first: bool,
    has_locked: bool,
    has_failed: bool,
}

impl FaultyStore {
    fn memory(&self) -> MutexGuard<'_, ProcessLocalState> {
        self.memory.lock().unwrap()
    }

    fn has(&self, fault: StoreFault) -> bool {
        self.fault == fault
    }

    /// If the store has `fault`, makes the disk skip syncs until the returned guard is dropped.
    fn skip_syncs_if(&self, fault: StoreFault) -> Option<SkipSyncGuard> {
        self.has(fault).then(|| {
            self.skips_syncs.store(true, Ordering::SeqCst);
            SkipSyncGuard(self.skips_syncs.clone())
        })
    }

    /// Returns the context to pass to the underlying store.
    async fn effective_context(&self, context: &BranchContext) -> Result<BranchContext, ResourceError> {
        let mut context = context.clone();
        if self.has(StoreFault::TakesAnyClusterId) {
            let own = self.store.identity(None).await?.cluster_id;
            context.cluster_id = own.unwrap_or(context.cluster_id);
        }
        Ok(context)
    }

    async fn abort_expired(&self) -> Result<(), ResourceError> {
        if self.has(StoreFault::AbortsAtTheDeadline) {
            for listed in self.store.in_doubt().await? {
                if listed.context.deadline < now() {
                    self.store.abort(&listed.context.branch).await?;
                }
            }
        }
        Ok(())
    }
}

struct SkipSyncGuard(Arc<AtomicBool>);

impl Drop for SkipSyncGuard {
    fn drop(&mut self) {
        self.0.store(false, Ordering::SeqCst);
    }
}

impl ResourceManager for FaultyStore {
    type Transaction = Box<FaultyTransaction>;

    async fn begin(&self, context: &BranchContext) -> Result<Box<FaultyTransaction>, ResourceError> {
        let context = self.effective_context(context).await?;
        Ok(Box::new(FaultyTransaction {
            tx: self.store.begin(&context).await?,
            items: Vec::new(),
            has_looked_first: false,
            has_locked: false,
            has_failed: false,
        }))
    }

    async fn prepare(
        &self,
        context: &BranchContext,
        mut tx: Box<FaultyTransaction>,
    ) -> Result<PrepareResult, ResourceError> {
        let mut context = self.effective_context(context).await?;
        if self.has(StoreFault::PreparesPastTheDeadline) && context.deadline <= now() {
            drop(tx.tx);
            context.deadline = now().plus(1_000);
            tx.tx = self.store.begin(&context).await?;
            for item in &tx.items {
                conformance::work(&mut tx.tx, item).await?;
            }
        }
        if self.has(StoreFault::VotesWithNothingPrepared) && tx.has_failed {
            return Ok(PrepareResult::Durable);
        }
        let is_taken_for_reader = match self.fault {
            StoreFault::ReadersThatWriteAreReadOnly => tx.has_looked_first,
            StoreFault::LocksAreReadOnly => tx.has_locked && tx.items.is_empty(),
            _ => false,
        };
        if is_taken_for_reader {
            return Ok(PrepareResult::ReadOnly);
        }
        let _guard = self.skip_syncs_if(StoreFault::VotesBeforeItIsDurable);
        let prepared = self.store.prepare(&context, tx.tx).await?;
        if let PrepareResult::Durable = prepared {
            let mut memory = self.memory();
            if self.has(StoreFault::ReadsAreDirty) {
                memory.dirty.insert(context.branch, tx.items.clone());
            }
            memory.prepared.insert(context.branch, tx.items);
        }
        Ok(prepared)
    }

    async fn commit(&self, branch: &BranchId) -> Result<FinishResult, ResourceError> {
        if self.has(StoreFault::DroppedCommitsStayBusy) {
            if !self.memory().busy.insert(*branch) {
                return Err(ResourceError::Busy { branch: *branch });
            }
            tokio::task::yield_now().await;
        }
        if self.has(StoreFault::UnknownWhilePreparing)
            && self.store.status(branch).await? == BranchState::Working
        {
            return Ok(FinishResult::Unknown("not prepared".into()));
        }
        let _guard = self.skip_syncs_if(StoreFault::CommitsBeforeItIsDurable);
        let mut effect = self.store.commit(branch).await?;
        match (self.fault, &effect) {
            (StoreFault::UnknownIsAcknowledged, FinishResult::Unknown { .. }) => {
                effect = FinishResult::AlreadyApplied;
            }
            (StoreFault::ProofIsInMemory, FinishResult::AlreadyApplied)
                if !self.memory().committed.contains(branch) =>
            {
                effect = FinishResult::Unknown("no such branch".into());
            }
            (StoreFault::RepeatedCommitsAddUp, FinishResult::AlreadyApplied) => {
                let items = self.memory().prepared.get(branch).cloned().unwrap_or_default();
                let mut tx = self.store.begin_local()?;
                for item in &items {
                    conformance::work(&mut tx, item).await?;
                }
                tx.commit().await?;
            }
            _ => {}
        }
        let mut memory = self.memory();
        memory.busy.remove(branch);
        memory.dirty.remove(branch);
        if effect == FinishResult::Applied {
            memory.committed.insert(*branch);
        }
        Ok(effect)
    }

    async fn abort(&self, branch: &BranchId) -> Result<FinishResult, ResourceError> {
        self.memory().dirty.remove(branch);
        if self.has(StoreFault::EmptyAbortsLeaveNothing)
            && self.store.status(branch).await? == BranchState::Unknown
        {
            return Ok(FinishResult::Applied);
        }
        self.store.abort(branch).await
    }

    async fn status(&self, branch: &BranchId) -> Result<BranchState, ResourceError> {
        self.abort_expired().await?;
        self.store.status(branch).await
    }

    async fn in_doubt(&self) -> Result<Vec<InDoubtBranch>, ResourceError> {
        self.abort_expired().await?;
        let mut listed = self.store.in_doubt().await?;
        match self.fault {
            StoreFault::ListsOnlyItsOwn => {
                let memory = self.memory();
                listed.retain(|branch| memory.prepared.contains_key(&branch.context.branch));
            }
            StoreFault::ListsNoDeadlines => {
                listed
                    .iter_mut()
                    .for_each(|branch| branch.context.deadline = UnixMillis(0));
            }
            _ => {}
        }
        Ok(listed)
    }

    async fn identity(&self, bind: Option<ClusterId>) -> Result<ResourceIdentity, ResourceError> {
        let mut identity = self.store.identity(bind).await?;
        if self.has(StoreFault::IdentityIsMadeAtOpen) {
            let made = self
                .memory()
                .resource
                .get_or_insert_with(|| {
                    let mut made = [0; 16];
                    getrandom::fill(&mut made).unwrap();
                    ResourceId(made)
                })
                .to_owned();
            identity.resource = made;
        }
        Ok(identity)
    }

    async fn forget(&self, watermark: &Watermark) -> Result<u64, ResourceError> {
        if self.has(StoreFault::ForgetEndsWhatIsPrepared) {
            for listed in self.store.in_doubt().await? {
                let gtid = listed.context.branch.gtid;
                if gtid.began_at() < watermark.up_to && !watermark.unfinished.contains(&gtid) {
                    self.store.abort(&listed.context.branch).await?;
                }
            }
        }
        self.store.forget(watermark).await
    }

    async fn committed(&self, gtids: &[Gtid]) -> Result<Vec<BranchId>, ResourceError> {
        let mut committed = self.store.committed(gtids).await?;
        if self.has(StoreFault::ProvesWhatIsPrepared) {
            let prepared = self.store.in_doubt().await?.into_iter();
            committed.extend(prepared.map(|listed| listed.context.branch));
        }
        Ok(committed)
    }

    async fn record_restore_count(&self, count: u32) -> Result<u32, ResourceError> {
        self.store.record_restore_count(count).await
    }
}

pub struct FaultyStoreHarness(pub StoreFault);

impl Harness for FaultyStoreHarness {
    type Store = FaultyStore;
    type Database = SyncSkippingDisk;

    fn claims(&self) -> Claims {
        Claims {
            instances: InstanceSupport::NotTested,
            ..conformance::CLAIMS
        }
    }

    async fn create(&self, _check: &str) -> Result<SyncSkippingDisk, BoxError> {
        Ok(SyncSkippingDisk::default())
    }

    async fn open(&self, database: &SyncSkippingDisk) -> Result<FaultyStore, ResourceError> {
        let SyncSkippingDisk { disk, skips_syncs } = database.clone();
        let store = RedbOptions::default().open_backend({
            let skips_syncs = skips_syncs.clone();
            move || SyncSkippingBackend {
                backend: disk.backend(),
                skips_syncs: skips_syncs.clone(),
            }
        })?;
        Ok(FaultyStore {
            fault: self.0,
            store,
            skips_syncs,
            memory: Arc::default(),
        })
    }

    async fn crash(&self, database: &SyncSkippingDisk) -> Result<(), BoxError> {
        database.disk.lose_power(PowerLoss::Lost);
        Ok(())
    }

    async fn work(&self, tx: &mut FaultyTransaction, item: &str) -> Result<(), ResourceError> {
        conformance::work(&mut tx.tx, item).await?;
        tx.items.push(item.to_owned());
        Ok(())
    }

    async fn read(&self, tx: &mut FaultyTransaction, item: &str) -> Result<u64, ResourceError> {
        tx.has_looked_first |= tx.items.is_empty();
        conformance::read_item(&mut tx.tx, item).await
    }

    async fn lock(&self, tx: &mut FaultyTransaction, item: &str) -> Result<Option<u64>, ResourceError> {
        tx.has_locked = true;
        conformance::lock(&mut tx.tx, item).await
    }

    async fn fail(&self, tx: &mut FaultyTransaction) -> Option<Result<(), ResourceError>> {
        tx.has_failed = true;
        conformance::fail(&mut tx.tx).await
    }

    async fn effect(&self, store: &FaultyStore, item: &str) -> Result<u64, BoxError> {
        let dirty = store.memory();
        let dirty = dirty.dirty.values().flatten().filter(|worked| *worked == item);
        Ok(conformance::effect(&store.store, item)? + dirty.count() as u64)
    }
}
