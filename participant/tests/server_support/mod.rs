//! An in-memory database server that stores named counters and fails on a lock conflict instead of waiting.
//! Its injected faults are client processes that use local state where they should query the database.
#![allow(unreachable_pub, reason = "shared by tests")]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use crate::support::coordinator::now;
use synod::resource::{
    BranchContext, BranchState, FinishResult, InDoubtBranch, PrepareResult, ResourceError, ResourceIdentity,
    ResourceManager, Watermark,
};
use synod::{BoxError, BranchId, ClusterId, ResourceId, UnixMillis};
use synod_conformance::{Claims, Harness, InstanceSupport};

/// State that a process reads from its local cache, which holds the database's state at startup plus the
/// process's own changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CachedState {
    Nothing,
    /// Nothing is cached. In addition, the database keeps no outcome rows, only commit markers, as the SQL stores
    /// do.
    NoOutcomes,
    Locks,
    Aborts,
    Watermark,
}

#[derive(Clone)]
struct DatabaseState {
    identity: ResourceIdentity,
    watermark: UnixMillis,
    numbers: BTreeMap<String, u64>,
    /// Last branch to write each item. The item is locked until that branch finishes.
    locks: BTreeMap<String, BranchId>,
    working: BTreeSet<BranchId>,
    prepared: BTreeMap<BranchId, (InDoubtBranch, BTreeMap<String, u64>)>,
    /// Whether each finished branch committed; `None` if the database keeps no outcome rows.
    markers: Option<BTreeMap<BranchId, bool>>,
    committed: BTreeSet<BranchId>,
}

impl DatabaseState {
    fn is_open(&self, branch: &BranchId) -> bool {
        self.working.contains(branch) || self.prepared.contains_key(branch)
    }

    fn marker(&self, branch: &BranchId) -> Option<bool> {
        self.markers.as_ref()?.get(branch).copied()
    }

    fn mark(&mut self, branch: &BranchId, is_committed: bool) {
        if let Some(markers) = &mut self.markers {
            markers.insert(*branch, is_committed);
        }
    }

    fn commit(&mut self, branch: &BranchId) -> FinishResult {
        match self.prepared.remove(branch) {
            Some((_, writes)) => {
                self.numbers.extend(writes);
                self.committed.insert(*branch);
                self.mark(branch, true);
                FinishResult::Applied
            }
            None if self.committed.contains(branch) => FinishResult::AlreadyApplied,
            None => unknown("not prepared"),
        }
    }

    fn abort(&mut self, branch: &BranchId) -> FinishResult {
        match self.marker(branch) {
            Some(true) => unknown("committed"),
            Some(false) => FinishResult::AlreadyApplied,
            None => {
                self.prepared.remove(branch);
                self.mark(branch, false);
                FinishResult::Applied
            }
        }
    }

    fn forget(&mut self, watermark: &Watermark) -> u64 {
        self.watermark = self.watermark.max(watermark.up_to);
        let Some(markers) = &mut self.markers else {
            return 0;
        };
        let before = markers.len();
        markers.retain(|branch, _| {
            branch.gtid.began_at() >= watermark.up_to || watermark.unfinished.contains(&branch.gtid)
        });
        (before - markers.len()) as u64
    }
}

fn unknown(detail: &str) -> FinishResult {
    FinishResult::Unknown(detail.to_owned())
}

/// The server, which holds the database of its current run.
pub struct MemoryServer(Mutex<Arc<Mutex<DatabaseState>>>);

#[derive(Clone)]
pub struct ClientProcess {
    cached: CachedState,
    database: Arc<Mutex<DatabaseState>>,
    cache: Arc<Mutex<DatabaseState>>,
}

impl ClientProcess {
    fn database(&self) -> MutexGuard<'_, DatabaseState> {
        self.database.lock().unwrap()
    }

    /// Applies a change to both the database and the process's cache.
    fn change<T>(&self, change: impl Fn(&mut DatabaseState) -> T) -> T {
        change(&mut self.cache.lock().unwrap());
        change(&mut self.database())
    }

    fn read<T>(&self, what: CachedState, read: impl FnOnce(&DatabaseState) -> T) -> T {
        if self.cached == what {
            read(&self.cache.lock().unwrap())
        } else {
            read(&self.database())
        }
    }

    /// Enforces contract rules 2 and 7.
    fn check(&self, context: &BranchContext) -> Result<(), ResourceError> {
        let branch = context.branch;
        let invalid = |text: &str| ResourceError::Invalid(text.to_owned());
        let expected = context.cluster_id;
        match self.database().identity.cluster_id {
            None => return Err(invalid("not bound to a coordinator yet")),
            Some(found) if found != expected => {
                return Err(ResourceError::ForeignClusterId { expected, found });
            }
            Some(_) => {}
        }
        let watermark = self.read(CachedState::Watermark, |content| content.watermark);
        let is_aborted = |content: &DatabaseState| content.marker(&branch) == Some(false);
        if self.read(CachedState::Aborts, is_aborted) {
            Err(ResourceError::Aborted { branch })
        } else if self.database().prepared.contains_key(&branch)
            || self.database().marker(&branch) == Some(true)
        {
            Err(invalid("an execution runs once"))
        } else if branch.gtid.began_at() < watermark {
            Err(ResourceError::BelowWatermark { watermark })
        } else if context.deadline <= now() {
            Err(ResourceError::DeadlineExceeded)
        } else {
            Ok(())
        }
    }
}

pub struct ClientTransaction {
    process: ClientProcess,
    branch: BranchId,
    writes: BTreeMap<String, u64>,
}

impl ClientTransaction {
    fn number(&self, item: &str) -> u64 {
        let committed = || self.process.database().numbers.get(item).copied();
        self.writes.get(item).copied().or_else(committed).unwrap_or(0)
    }

    fn add_one(&mut self, item: &str) -> Result<(), ResourceError> {
        let (process, branch) = (&self.process, self.branch);
        let holder = process.read(CachedState::Locks, |content| content.locks.get(item).copied());
        if holder.is_some_and(|holder| holder != branch && process.database().is_open(&holder)) {
            return Err(ResourceError::LockTimeout {
                table: "numbers".to_owned(),
                key: item.to_owned(),
                waited: Duration::ZERO,
            });
        }
        process.change(|content| content.locks.insert(item.to_owned(), branch));
        self.writes.insert(item.to_owned(), self.number(item) + 1);
        Ok(())
    }
}

impl Drop for ClientTransaction {
    fn drop(&mut self) {
        self.process.database().working.remove(&self.branch);
    }
}

impl ResourceManager for ClientProcess {
    type Transaction = Box<ClientTransaction>;

    async fn begin(&self, context: &BranchContext) -> Result<Box<ClientTransaction>, ResourceError> {
        self.check(context)?;
        self.database().working.insert(context.branch);
        Ok(Box::new(ClientTransaction {
            process: self.clone(),
            branch: context.branch,
            writes: BTreeMap::new(),
        }))
    }

    async fn prepare(
        &self,
        context: &BranchContext,
        tx: Box<ClientTransaction>,
    ) -> Result<PrepareResult, ResourceError> {
        self.check(context)?;
        if tx.writes.is_empty() {
            return Ok(PrepareResult::ReadOnly);
        }
        let listed = InDoubtBranch {
            context: context.clone(),
            prepared_at: Some(now()),
        };
        self.change(|content| {
            let prepared = (listed.clone(), tx.writes.clone());
            content.prepared.insert(context.branch, prepared);
        });
        Ok(PrepareResult::Durable)
    }

    async fn commit(&self, branch: &BranchId) -> Result<FinishResult, ResourceError> {
        Ok(self.change(|content| content.commit(branch)))
    }

    async fn abort(&self, branch: &BranchId) -> Result<FinishResult, ResourceError> {
        Ok(self.change(|content| content.abort(branch)))
    }

    async fn status(&self, branch: &BranchId) -> Result<BranchState, ResourceError> {
        let database = self.database();
        Ok(match database.marker(branch) {
            Some(true) => BranchState::Committed,
            Some(false) => BranchState::Aborted,
            None if database.prepared.contains_key(branch) => BranchState::Prepared,
            None if database.working.contains(branch) => BranchState::Working,
            None => BranchState::Unknown,
        })
    }

    async fn in_doubt(&self) -> Result<Vec<InDoubtBranch>, ResourceError> {
        let database = self.database();
        Ok(database
            .prepared
            .values()
            .map(|(listed, _)| listed.clone())
            .collect())
    }

    async fn identity(&self, bind: Option<ClusterId>) -> Result<ResourceIdentity, ResourceError> {
        match (bind, self.database().identity.cluster_id) {
            (Some(expected), Some(found)) if expected != found => {
                return Err(ResourceError::ForeignClusterId { expected, found });
            }
            _ => {}
        }
        Ok(self.change(|content| {
            content.identity.cluster_id = content.identity.cluster_id.or(bind);
            content.identity.clone()
        }))
    }

    async fn forget(&self, watermark: &Watermark) -> Result<u64, ResourceError> {
        Ok(self.change(|content| content.forget(watermark)))
    }
}

pub struct CachingClientHarness(pub CachedState);

impl Harness for CachingClientHarness {
    type Store = ClientProcess;
    type Database = MemoryServer;

    fn claims(&self) -> Claims {
        Claims {
            items_are_independent: true,
            repeatable_reads: false,
            plain_reads_vote_read_only: true,
            remembers_outcomes: self.0 != CachedState::NoOutcomes,
            instances: InstanceSupport::Many,
        }
    }

    async fn create(&self, _check: &str) -> Result<MemoryServer, BoxError> {
        let mut resource = ResourceId([0; 16]);
        getrandom::fill(&mut resource.0).unwrap();
        Ok(MemoryServer(Mutex::new(Arc::new(Mutex::new(DatabaseState {
            identity: ResourceIdentity {
                resource,
                cluster_id: None,
            },
            watermark: UnixMillis(0),
            numbers: BTreeMap::new(),
            locks: BTreeMap::new(),
            working: BTreeSet::new(),
            prepared: BTreeMap::new(),
            markers: (self.0 != CachedState::NoOutcomes).then(BTreeMap::new),
            committed: BTreeSet::new(),
        })))))
    }

    async fn open(&self, server: &MemoryServer) -> Result<ClientProcess, ResourceError> {
        let database = server.0.lock().unwrap().clone();
        let own = database.lock().unwrap().clone();
        Ok(ClientProcess {
            cached: self.0,
            database,
            cache: Arc::new(Mutex::new(own)),
        })
    }

    async fn crash(&self, server: &MemoryServer) -> Result<(), BoxError> {
        let mut database = server.0.lock().unwrap();
        let mut left = database.lock().unwrap().clone();
        left.working.clear();
        *database = Arc::new(Mutex::new(left));
        Ok(())
    }

    async fn work(&self, tx: &mut ClientTransaction, item: &str) -> Result<(), ResourceError> {
        tx.add_one(item)
    }

    async fn read(&self, tx: &mut ClientTransaction, item: &str) -> Result<u64, ResourceError> {
        Ok(tx.number(item))
    }

    async fn effect(&self, process: &ClientProcess, item: &str) -> Result<u64, BoxError> {
        Ok(process.database().numbers.get(item).copied().unwrap_or(0))
    }
}
