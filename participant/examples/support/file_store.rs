use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};
use synod::resource::{
    BranchContext, BranchState, FinishResult, InDoubtBranch, PrepareResult, ResourceError, ResourceIdentity,
    ResourceManager, Watermark,
};
use synod::{BoxError, BranchId, ClusterId, Gtid, ResourceId, UnixMillis};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A key-value store of strings in a single file. Cheap to clone.
#[derive(Clone)]
pub struct FileStore(Arc<FileStoreInner>);

struct FileStoreInner {
    path: PathBuf,
    /// A single lock for all rows, held from `begin` until the branch commits or rolls back.
    lock: Arc<Semaphore>,
    state: Mutex<FileStoreState>,
    /// Branches with an open local transaction.
    working: Mutex<BTreeSet<BranchId>>,
    /// File lock that excludes other processes.
    _file_lock: File,
}

struct FileStoreState {
    content: FileStoreContents,
    /// The lock permit, while a prepared branch holds it.
    held: Option<OwnedSemaphorePermit>,
    has_failed: bool,
}

/// The persistent contents of the file.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct FileStoreContents {
    resource: ResourceId,
    cluster_id: Option<ClusterId>,
    watermark: UnixMillis,
    rows: BTreeMap<String, String>,
    /// The prepared branch's context, prepare time and writes. With a single lock there is at most one.
    prepared: Option<(BranchContext, UnixMillis, BTreeMap<String, Option<String>>)>,
    /// Commit markers: whether each finished branch committed.
    markers: BTreeMap<BranchId, bool>,
}

pub struct FileTransaction {
    store: FileStore,
    branch: BranchId,
    permit: Option<OwnedSemaphorePermit>,
    writes: BTreeMap<String, Option<String>>,
}

impl FileTransaction {
    pub fn get(&self, key: &str) -> Option<String> {
        match self.writes.get(key) {
            Some(value) => value.clone(),
            None => self.store.state().content.rows.get(key).cloned(),
        }
    }

    pub fn put(&mut self, key: &str, value: Option<&str>) -> Result<(), ResourceError> {
        if key.is_empty() {
            return Err(ResourceError::Invalid("the key must not be empty".into()));
        }
        self.writes.insert(key.to_owned(), value.map(str::to_owned));
        Ok(())
    }
}

impl Drop for FileTransaction {
    // Contract 1: dropping rolls back, and releases the permit if it is still held.
    fn drop(&mut self) {
        self.store.working().remove(&self.branch);
    }
}

fn now() -> UnixMillis {
    UnixMillis(
        SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default()
            .as_millis() as u64,
    )
}

fn failed(error: impl Into<BoxError>) -> ResourceError {
    ResourceError::Failed(Arc::from(error.into()))
}

impl FileStore {
    pub fn open(directory: &Path) -> Result<Self, ResourceError> {
        fs::create_dir_all(directory).map_err(failed)?;
        let file_lock = File::create(directory.join("lock")).map_err(failed)?;
        file_lock.try_lock().map_err(|_| ResourceError::AlreadyOpen {
            what: directory.display().to_string(),
        })?;
        let path = directory.join("content");
        let content = if path.exists() {
            postcard::from_bytes(&fs::read(&path).map_err(failed)?).map_err(failed)?
        } else {
            // Contract 13: the id is random and stored in the database.
            let mut resource = ResourceId([0; 16]);
            getrandom::fill(&mut resource.0).map_err(|error| failed(error.to_string()))?;
            let content = FileStoreContents {
                resource,
                cluster_id: None,
                watermark: UnixMillis(0),
                rows: BTreeMap::new(),
                prepared: None,
                markers: BTreeMap::new(),
            };
            content.save(&path).map_err(failed)?;
            content
        };
        // Contract 4: a prepared branch reacquires its lock before new work begins.
        let lock = Arc::new(Semaphore::new(1));
        let held = content
            .prepared
            .is_some()
            .then(|| lock.clone().try_acquire_owned().expect("the new lock is free"));
        let state = Mutex::new(FileStoreState {
            content,
            held,
            has_failed: false,
        });
        Ok(Self(Arc::new(FileStoreInner {
            path,
            lock,
            state,
            working: Mutex::default(),
            _file_lock: file_lock,
        })))
    }

    /// Returns the committed rows, for readers outside a transaction.
    pub fn rows(&self) -> BTreeMap<String, String> {
        self.state().content.rows.clone()
    }

    fn state(&self) -> MutexGuard<'_, FileStoreState> {
        self.0.state.lock().expect("no panic under the lock")
    }

    fn working(&self) -> MutexGuard<'_, BTreeSet<BranchId>> {
        self.0.working.lock().expect("no panic under the lock")
    }

    /// Applies a change and durably replaces the file, in a task that cannot be cancelled (contract 14).
    async fn change<T: Send + 'static>(
        &self,
        change: impl FnOnce(&mut FileStoreState, &mut FileStoreContents) -> Result<T, ResourceError>
        + Send
        + 'static,
    ) -> Result<T, ResourceError> {
        let store = self.clone();
        let done = tokio::task::spawn_blocking(move || {
            let mut state = store.state();
            if state.has_failed {
                return Err(failed("an earlier write failed; restart the process"));
            }
            let mut next = state.content.clone();
            let result = change(&mut state, &mut next)?;
            if next != state.content {
                // After a failed write the file's contents are unknown, so reject further changes until it is
                // reopened.
                state.has_failed = true;
                next.save(&store.0.path).map_err(failed)?;
                state.has_failed = false;
                state.content = next;
            }
            if state.content.prepared.is_none() {
                state.held = None;
            }
            Ok(result)
        });
        done.await
            .map_err(|error| ResourceError::Unavailable(Box::new(error)))?
    }
}

impl FileStoreContents {
    /// Contract 2.
    fn check(&self, context: &BranchContext) -> Result<(), ResourceError> {
        match self.cluster_id {
            Some(found) if found == context.cluster_id => {}
            Some(found) => {
                return Err(ResourceError::ForeignClusterId {
                    expected: context.cluster_id,
                    found,
                });
            }
            None => {
                return Err(ResourceError::Invalid("not bound to a coordinator yet".into()));
            }
        }
        match self.markers.get(&context.branch) {
            Some(_) => Err(ResourceError::Aborted {
                branch: context.branch,
            }),
            None if context.branch.gtid.began_at() < self.watermark => Err(ResourceError::BelowWatermark {
                watermark: self.watermark,
            }),
            None if context.deadline <= now() => Err(ResourceError::DeadlineExceeded),
            None => Ok(()),
        }
    }

    fn is_prepared(&self, branch: &BranchId) -> bool {
        self.prepared
            .as_ref()
            .is_some_and(|(context, ..)| context.branch == *branch)
    }

    fn save(&self, path: &Path) -> Result<(), BoxError> {
        let temporary = path.with_extension("new");
        fs::write(&temporary, postcard::to_allocvec(self)?)?;
        File::open(&temporary)?.sync_all()?;
        fs::rename(&temporary, path)?;
        File::open(path.parent().expect("the file has a parent directory"))?.sync_all()?;
        Ok(())
    }
}

impl ResourceManager for FileStore {
    type Transaction = Box<FileTransaction>;

    async fn begin(&self, context: &BranchContext) -> Result<Box<FileTransaction>, ResourceError> {
        self.state().content.check(context)?;
        // Contract 3: lock waits are bounded.
        let timeout = Duration::from_millis(context.deadline.0.saturating_sub(now().0));
        let Ok(permit) = tokio::time::timeout(timeout, self.0.lock.clone().acquire_owned()).await else {
            return Err(ResourceError::DeadlineExceeded);
        };
        self.working().insert(context.branch);
        let permit = Some(permit.expect("the semaphore is never closed"));
        Ok(Box::new(FileTransaction {
            store: self.clone(),
            branch: context.branch,
            permit,
            writes: BTreeMap::new(),
        }))
    }

    async fn prepare(
        &self,
        context: &BranchContext,
        mut tx: Box<FileTransaction>,
    ) -> Result<PrepareResult, ResourceError> {
        let context = context.clone();
        // Move the transaction into the task, so that the branch counts as working until it is durable
        // (contract 10).
        self.change(move |state, next| {
            next.check(&context)?;
            next.prepared = Some((context, now(), std::mem::take(&mut tx.writes)));
            state.held = tx.permit.take();
            Ok((tx, PrepareResult::Durable))
        })
        .await
        .map(|(_tx, vote)| vote)
    }

    async fn commit(&self, branch: &BranchId) -> Result<FinishResult, ResourceError> {
        let (branch, store) = (*branch, self.clone());
        self.change(move |_, next| {
            // Contract 9: without proof of commit, return `Unknown`.
            match next.markers.get(&branch) {
                Some(true) => return Ok(FinishResult::AlreadyApplied),
                Some(false) => {
                    return Ok(FinishResult::Unknown("it was rolled back".into()));
                }
                None if next.is_prepared(&branch) => {}
                None if store.working().contains(&branch) => return Err(ResourceError::Busy { branch }),
                None => {
                    return Ok(FinishResult::Unknown("no such branch".into()));
                }
            }
            // Contract 8: write the rows and the commit marker atomically.
            for (key, value) in next.prepared.take().expect("checked above").2 {
                match value {
                    Some(value) => next.rows.insert(key, value),
                    None => next.rows.remove(&key),
                };
            }
            next.markers.insert(branch, true);
            Ok(FinishResult::Applied)
        })
        .await
    }

    async fn abort(&self, branch: &BranchId) -> Result<FinishResult, ResourceError> {
        let branch = *branch;
        self.change(move |_, next| {
            match next.markers.get(&branch) {
                Some(false) => return Ok(FinishResult::AlreadyApplied),
                Some(true) => {
                    return Ok(FinishResult::Unknown("it was committed".into()));
                }
                None if next.is_prepared(&branch) => next.prepared = None,
                None => {}
            }
            // Contract 7: the marker also rejects a late prepare.
            next.markers.insert(branch, false);
            Ok(FinishResult::Applied)
        })
        .await
    }

    async fn status(&self, branch: &BranchId) -> Result<BranchState, ResourceError> {
        let state = self.state();
        Ok(match state.content.markers.get(branch) {
            Some(true) => BranchState::Committed,
            Some(false) => BranchState::Aborted,
            None if state.content.is_prepared(branch) => BranchState::Prepared,
            None if self.working().contains(branch) => BranchState::Working,
            None => BranchState::Unknown,
        })
    }

    async fn in_doubt(&self) -> Result<Vec<InDoubtBranch>, ResourceError> {
        let prepared = self.state().content.prepared.clone();
        Ok(prepared
            .into_iter()
            .map(|(context, prepared_at, _)| InDoubtBranch {
                context,
                prepared_at: Some(prepared_at),
            })
            .collect())
    }

    async fn identity(&self, bind: Option<ClusterId>) -> Result<ResourceIdentity, ResourceError> {
        self.change(move |_, next| {
            match (bind, next.cluster_id) {
                (Some(expected), Some(found)) if expected != found => {
                    return Err(ResourceError::ForeignClusterId { expected, found });
                }
                (bind, found) => next.cluster_id = found.or(bind),
            }
            Ok(ResourceIdentity {
                resource: next.resource,
                cluster_id: next.cluster_id,
            })
        })
        .await
    }

    async fn forget(&self, watermark: &Watermark) -> Result<u64, ResourceError> {
        let watermark = watermark.clone();
        self.change(move |_, next| {
            next.watermark = next.watermark.max(watermark.up_to);
            let before = next.markers.len();
            let is_kept =
                |gtid: Gtid| gtid.began_at() >= watermark.up_to || watermark.unfinished.contains(&gtid);
            next.markers.retain(|branch, _| is_kept(branch.gtid));
            Ok((before - next.markers.len()) as u64)
        })
        .await
    }

    async fn committed(&self, gtids: &[Gtid]) -> Result<Vec<BranchId>, ResourceError> {
        let state = self.state();
        let committed = state
            .content
            .markers
            .iter()
            .filter(|(_, is_committed)| **is_committed);
        let branches = committed.map(|(branch, _)| *branch);
        Ok(branches.filter(|branch| gtids.contains(&branch.gtid)).collect())
    }
}
