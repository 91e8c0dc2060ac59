//! An in-memory store of named counters. Its data outlives a branch, but not the process.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};

use synod::resource::{
    BranchContext, BranchState, FinishResult, InDoubtBranch, PrepareResult, ResourceError, ResourceIdentity,
    ResourceManager, Watermark,
};
use synod::{BranchId, ClusterId, ResourceId};
use tokio::sync::Barrier;

#[derive(Clone)]
pub struct MemoryStore {
    state: Arc<Mutex<MemoryStoreState>>,
}

struct MemoryStoreState {
    identity: ResourceIdentity,
    numbers: BTreeMap<String, i64>,
    prepared: BTreeMap<BranchId, (BranchContext, BTreeMap<String, i64>)>,
    committed: BTreeSet<BranchId>,
    aborted: BTreeSet<BranchId>,
    begin_error: Option<ResourceError>,
    prepare_error: Option<ResourceError>,
    prepare_barrier: Option<Arc<Barrier>>,
    commit_barrier: Option<Arc<Barrier>>,
    prepare_count: usize,
}

impl Default for MemoryStore {
    fn default() -> Self {
        let mut id = [0; 16];
        getrandom::fill(&mut id).unwrap();
        let identity = ResourceIdentity {
            resource: ResourceId(id),
            cluster_id: None,
        };
        let state = MemoryStoreState {
            identity,
            numbers: BTreeMap::new(),
            prepared: BTreeMap::new(),
            committed: BTreeSet::new(),
            aborted: BTreeSet::new(),
            begin_error: None,
            prepare_error: None,
            prepare_barrier: None,
            commit_barrier: None,
            prepare_count: 0,
        };
        Self {
            state: Arc::new(Mutex::new(state)),
        }
    }
}

impl MemoryStore {
    fn state(&self) -> MutexGuard<'_, MemoryStoreState> {
        self.state.lock().unwrap()
    }

    pub fn bound_to(cluster_id: ClusterId) -> Self {
        let store = Self::default();
        store.state().identity.cluster_id = Some(cluster_id);
        store
    }

    pub fn numbers(&self) -> BTreeMap<String, i64> {
        self.state().numbers.clone()
    }

    pub fn prepared(&self) -> Vec<BranchId> {
        self.state().prepared.keys().copied().collect()
    }

    pub fn committed(&self) -> Vec<BranchId> {
        self.state().committed.iter().copied().collect()
    }

    /// Returns the number of prepares that have started.
    pub fn prepare_count(&self) -> usize {
        self.state().prepare_count
    }

    pub fn fail_next_begin(&self, error: ResourceError) {
        self.state().begin_error = Some(error);
    }

    pub fn fail_next_prepare(&self, error: ResourceError) {
        self.state().prepare_error = Some(error);
    }

    /// Makes the next prepare wait at `barrier`. If its future is dropped there, the branch is lost.
    pub fn pause_next_prepare(&self, barrier: &Arc<Barrier>) {
        self.state().prepare_barrier = Some(barrier.clone());
    }

    /// Makes the next commit wait at `barrier`.
    pub fn pause_next_commit(&self, barrier: &Arc<Barrier>) {
        self.state().commit_barrier = Some(barrier.clone());
    }
}

pub struct MemoryTransaction {
    writes: BTreeMap<String, i64>,
    store: MemoryStore,
}

impl MemoryTransaction {
    pub fn add(&mut self, name: &str, amount: i64) -> i64 {
        let before = self.get(name);
        self.writes.insert(name.to_owned(), before + amount);
        before + amount
    }

    pub fn get(&self, name: &str) -> i64 {
        let committed = || self.store.state().numbers.get(name).copied();
        self.writes
            .get(name)
            .copied()
            .or_else(committed)
            .unwrap_or_default()
    }
}

impl ResourceManager for MemoryStore {
    type Transaction = Box<MemoryTransaction>;

    fn name(&self) -> String {
        "numbers".to_owned()
    }

    async fn begin(&self, _context: &BranchContext) -> Result<Box<MemoryTransaction>, ResourceError> {
        if let Some(error) = self.state().begin_error.take() {
            return Err(error);
        }
        Ok(Box::new(MemoryTransaction {
            writes: BTreeMap::new(),
            store: self.clone(),
        }))
    }

    async fn prepare(
        &self,
        context: &BranchContext,
        tx: Box<MemoryTransaction>,
    ) -> Result<PrepareResult, ResourceError> {
        self.state().prepare_count += 1;
        let barrier = self.state().prepare_barrier.take();
        if let Some(barrier) = barrier {
            barrier.wait().await;
        }
        let mut state = self.state();
        if let Some(error) = state.prepare_error.take() {
            return Err(error);
        }
        if state.aborted.contains(&context.branch) {
            return Err(ResourceError::Aborted {
                branch: context.branch,
            });
        }
        if tx.writes.is_empty() {
            return Ok(PrepareResult::ReadOnly);
        }
        let prepared = (context.clone(), tx.writes);
        state.prepared.insert(context.branch, prepared);
        Ok(PrepareResult::Durable)
    }

    async fn commit(&self, branch: &BranchId) -> Result<FinishResult, ResourceError> {
        let barrier = self.state().commit_barrier.take();
        if let Some(barrier) = barrier {
            barrier.wait().await;
        }
        let mut state = self.state();
        if state.committed.contains(branch) {
            return Ok(FinishResult::AlreadyApplied);
        }
        match state.prepared.remove(branch) {
            Some((_, writes)) => {
                state.numbers.extend(writes);
                state.committed.insert(*branch);
                Ok(FinishResult::Applied)
            }
            None => Ok(FinishResult::Unknown("no such branch".to_owned())),
        }
    }

    async fn abort(&self, branch: &BranchId) -> Result<FinishResult, ResourceError> {
        let mut state = self.state();
        state.aborted.insert(*branch);
        Ok(if state.prepared.remove(branch).is_some() {
            FinishResult::Applied
        } else {
            FinishResult::AlreadyApplied
        })
    }

    async fn status(&self, branch: &BranchId) -> Result<BranchState, ResourceError> {
        let state = self.state();
        Ok(if state.prepared.contains_key(branch) {
            BranchState::Prepared
        } else if state.committed.contains(branch) {
            BranchState::Committed
        } else {
            BranchState::Unknown
        })
    }

    async fn in_doubt(&self) -> Result<Vec<InDoubtBranch>, ResourceError> {
        let in_doubt = |(context, _): &(BranchContext, _)| InDoubtBranch {
            context: context.clone(),
            prepared_at: None,
        };
        Ok(self.state().prepared.values().map(in_doubt).collect())
    }

    async fn identity(&self, bind: Option<ClusterId>) -> Result<ResourceIdentity, ResourceError> {
        let mut state = self.state();
        match (state.identity.cluster_id, bind) {
            (Some(found), Some(expected)) if found != expected => {
                return Err(ResourceError::ForeignClusterId { expected, found });
            }
            (None, Some(_)) => state.identity.cluster_id = bind,
            _ => {}
        }
        Ok(state.identity.clone())
    }

    async fn forget(&self, _watermark: &Watermark) -> Result<u64, ResourceError> {
        Ok(0)
    }
}
