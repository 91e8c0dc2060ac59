//! In-memory state of an open store: locks, active local transactions and prepared branches. Whatever must
//! survive a crash is rebuilt from the file when the store opens.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::sync::{Arc, Mutex, MutexGuard};

use ::redb::{Database, ReadableDatabase as _};
use synod_proto::ids::{BranchId, ResourceId, UnixMillis};
use tokio::sync::oneshot;

use super::RedbOptions;
use super::format::{AccessError, FORMAT, IDENTITY, MARKER, NAME_FORMAT, NAME_HOME, NAME_RESOURCE, PREPARED};
use super::locks::{LockKey, LockOwner, LockRequestResult, RowLockTable};
use super::outbox::tables::QueueWriter;
use super::snapshot::{Snapshot, failed};
use super::{acceptances, inbox, system_tables};
use crate::resource::{Blocker, BranchContext, ResourceError, ResourceIdentity};

/// The phase of an unfinished branch.
#[derive(Clone, Debug)]
pub(super) enum RedbBranchPhase {
    /// Its local transaction is open, or its prepare is queued.
    Working(LockOwner),
    Prepared {
        owner: LockOwner,
        context: BranchContext,
        prepared_at: UnixMillis,
    },
}

/// What a file's recorded path says about it.
#[derive(Clone, Debug, Default)]
pub(super) enum FileOrigin {
    #[default]
    Here,
    /// Recorded only when the file is attached, because a tool may be inspecting a backup on another machine.
    Moved,
    CopyOf(String),
}

pub(super) type OpenDatabaseFn = Box<dyn Fn() -> Result<Database, ResourceError> + Send + Sync>;

/// State shared by the store's handles, its local transactions and the writer.
pub(super) struct RedbCore {
    pub(super) options: RedbOptions,
    opener: OpenDatabaseFn,
    state: Mutex<RedbState>,
}

#[derive(Default)]
pub(super) struct RedbState {
    /// `None` after the store has failed or been closed.
    database: Option<Arc<Database>>,
    failure: Option<Arc<dyn Error + Send + Sync>>,
    locks: RowLockTable,
    /// Wakers of the owners waiting in `locks`. Dropping a sender signals that the transaction has ended.
    wakers: BTreeMap<LockOwner, oneshot::Sender<()>>,
    /// Local transactions that may still be prepared or committed.
    active: BTreeSet<LockOwner>,
    pub(super) branches: BTreeMap<BranchId, RedbBranchPhase>,
    pub(super) identity: Option<ResourceIdentity>,
    pub(super) origin: FileOrigin,
    pub(super) watermark: UnixMillis,
    owner_count: u64,
}

impl RedbCore {
    pub(super) fn new(options: RedbOptions, opener: OpenDatabaseFn) -> Result<Self, ResourceError> {
        let state = RedbState::load(opener()?, &options, 0)?;
        Ok(Self {
            options,
            opener,
            state: Mutex::new(state),
        })
    }

    /// Locks the state. Every operation takes this lock, so do not block while holding the guard.
    pub(super) fn state(&self) -> MutexGuard<'_, RedbState> {
        self.state
            .lock()
            .expect("no code panics while holding the state lock")
    }

    pub(super) fn now(&self) -> UnixMillis {
        self.options.clock.now()
    }

    pub(super) fn snapshot(&self) -> Result<Snapshot, ResourceError> {
        let database = self.state().database()?;
        // If the store failed in the meantime, report the cause of that failure.
        Snapshot::begin(&*database).map_err(|error| self.state().closed_error().unwrap_or(error))
    }

    /// Closes the store after an I/O error, because the in-memory state may no longer match the file.
    pub(super) fn fail(&self, error: Arc<dyn Error + Send + Sync>) {
        let mut state = self.state();
        state.failure = Some(error);
        let database = state.close();
        drop(state);
        // Closing flushes and may block, so do it outside the lock.
        drop(database);
    }

    /// Closes the store permanently.
    pub(super) fn close(&self) {
        let database = self.state().close();
        drop(database);
    }

    /// Reloads the state from the file after a failure. Only the writer calls this, so there are no
    /// concurrent writes.
    pub(super) fn reopen(&self) -> Result<(), ResourceError> {
        let owner_count = {
            let state = self.state();
            if state.database.is_some() {
                return Ok(());
            }
            if state.failure.is_none() {
                return Err(ResourceError::Closed);
            }
            state.owner_count
        };
        let state = RedbState::load((self.opener)()?, &self.options, owner_count)?;
        *self.state() = state;
        Ok(())
    }
}

impl RedbState {
    /// Loads the state from the file, creating the tables if it is new.
    fn load(database: Database, options: &RedbOptions, owner_count: u64) -> Result<Self, ResourceError> {
        let mut snapshot = Snapshot::begin(&database)?;
        if snapshot.try_identity()?.is_none() {
            migrate(&database, options)?;
            snapshot = Snapshot::begin(&database)?;
        }
        let identity = snapshot.identity()?;
        acceptances::create_if_missing(&database, options)?;
        let mut state = Self {
            identity: Some(identity),
            origin: FileOrigin::load(&database, options)?,
            watermark: snapshot.read_watermark()?,
            // Keep counting across a reopen, so that old owners are never mistaken for new ones.
            owner_count,
            ..Self::default()
        };
        for row in snapshot.prepared()? {
            let owner = state.next_owner();
            let branch = row.context.branch;
            state.locks.enlist(owner, branch);
            for (key, _) in &row.intents {
                if state.locks.request(owner, key) != LockRequestResult::Granted {
                    return Err(ResourceError::Invalid(format!(
                        "two prepared branches lock `{}`/{}: the file is corrupt",
                        key.table,
                        key.display_key()
                    )));
                }
            }
            state.branches.insert(
                branch,
                RedbBranchPhase::Prepared {
                    owner,
                    context: row.context,
                    prepared_at: row.prepared_at,
                },
            );
        }
        state.database = Some(Arc::new(database));
        Ok(state)
    }

    pub(super) fn database(&self) -> Result<Arc<Database>, ResourceError> {
        self.database
            .clone()
            .ok_or_else(|| self.closed_error().unwrap_or(ResourceError::Closed))
    }

    /// Returns the error to report if the store has failed or is closed.
    pub(super) fn closed_error(&self) -> Option<ResourceError> {
        match (&self.database, &self.failure) {
            (Some(_), _) => None,
            (None, Some(failure)) => Some(ResourceError::Failed(failure.clone())),
            (None, None) => Some(ResourceError::Closed),
        }
    }

    pub(super) fn has_failed(&self) -> bool {
        self.database.is_none() && self.failure.is_some()
    }

    fn close(&mut self) -> Option<Arc<Database>> {
        self.wakers.clear();
        self.active.clear();
        self.branches.clear();
        self.locks = RowLockTable::default();
        self.database.take()
    }

    fn next_owner(&mut self) -> LockOwner {
        self.owner_count += 1;
        LockOwner(self.owner_count)
    }

    /// Begins a local transaction, optionally for a branch.
    pub(super) fn begin(&mut self, branch: Option<BranchId>) -> Result<LockOwner, ResourceError> {
        self.database()?;
        let owner = self.next_owner();
        if let Some(branch) = branch {
            if self.branches.contains_key(&branch) {
                return Err(ResourceError::Invalid(format!(
                    "branch {branch} has already begun; an execution id can be used only once"
                )));
            }
            self.branches.insert(branch, RedbBranchPhase::Working(owner));
            self.locks.enlist(owner, branch);
        }
        self.active.insert(owner);
        Ok(owner)
    }

    /// Returns whether the local transaction is still active, that is, not ended by an abort or a failure.
    pub(super) fn is_active(&self, owner: LockOwner) -> bool {
        self.active.contains(&owner)
    }

    /// Requests a lock. If the result is `Queued`, also returns the receiver to wait on.
    pub(super) fn request_lock(
        &mut self,
        owner: LockOwner,
        key: &LockKey,
    ) -> (LockRequestResult, Option<oneshot::Receiver<()>>) {
        let requested = self.locks.request(owner, key);
        if requested != LockRequestResult::Queued {
            return (requested, None);
        }
        let (waker, woken) = oneshot::channel();
        self.wakers.insert(owner, waker);
        (requested, Some(woken))
    }

    pub(super) fn blocker(&self, branch: BranchId) -> Option<Blocker> {
        self.locks.blocker(branch)
    }

    /// Cancels a lock wait. Returns `false` if the lock was granted in the meantime.
    pub(super) fn withdraw(&mut self, owner: LockOwner) -> bool {
        self.wakers.remove(&owner);
        self.locks.withdraw(owner)
    }

    /// Ends a local transaction or prepared branch, and passes its locks to the waiters.
    pub(super) fn release(&mut self, owner: LockOwner) {
        self.active.remove(&owner);
        self.wakers.remove(&owner);
        for granted in self.locks.release(owner) {
            if let Some(waker) = self.wakers.remove(&granted) {
                // An error means that the waiter was just cancelled; its transaction holds the lock until it ends.
                let _ = waker.send(());
            }
        }
    }

    /// Rolls back an active local transaction.
    pub(super) fn roll_back(&mut self, owner: LockOwner, branch: Option<&BranchId>) {
        if let Some(branch) = branch
            && matches!(self.branches.get(branch), Some(RedbBranchPhase::Working(working)) if *working == owner)
        {
            self.branches.remove(branch);
        }
        self.release(owner);
    }

    /// Records that the branch is durably prepared. Its owner keeps the locks but accepts no more work.
    pub(super) fn on_prepared(&mut self, owner: LockOwner, context: BranchContext, prepared_at: UnixMillis) {
        self.active.remove(&owner);
        self.branches.insert(
            context.branch,
            RedbBranchPhase::Prepared {
                owner,
                context,
                prepared_at,
            },
        );
    }

    /// Removes a committed or aborted branch and releases its locks.
    pub(super) fn on_finished(&mut self, branch: &BranchId) {
        if let Some(RedbBranchPhase::Working(owner) | RedbBranchPhase::Prepared { owner, .. }) =
            self.branches.remove(branch)
        {
            self.release(owner);
        }
    }

    /// Returns the number of held locks and the number of waiting transactions.
    pub(super) fn lock_counts(&self) -> (usize, usize) {
        self.locks.counts()
    }
}

impl FileOrigin {
    /// Reads the recorded path, or records it if the file is new.
    fn load(database: &Database, options: &RedbOptions) -> Result<Self, AccessError> {
        let Some(here) = options.home() else {
            return Ok(Self::Here);
        };
        let Some(home) = database.begin_read()?.open_table(IDENTITY)?.get(NAME_HOME)? else {
            let tx = options.begin_write(database)?;
            tx.open_table(IDENTITY)?.insert(NAME_HOME, here.as_bytes())?;
            tx.commit()?;
            return Ok(Self::Here);
        };
        let home = String::from_utf8_lossy(home.value()).into_owned();
        if home == here {
            return Ok(Self::Here);
        }
        Ok(match file_id(&home) {
            // A link may have been left at the previous path.
            Ok(id) if file_id(&here).is_ok_and(|own| own != id) => Self::CopyOf(home),
            _ => Self::Moved,
        })
    }
}

/// Returns a value that is equal for all links to a file.
fn file_id(path: &str) -> std::io::Result<impl PartialEq + use<>> {
    #[cfg(unix)]
    use std::os::unix::fs::MetadataExt as _;
    #[cfg(unix)]
    return std::fs::metadata(path).map(|file| (file.dev(), file.ino()));
    #[cfg(not(unix))]
    std::fs::canonicalize(path)
}

/// Creates the tables and a random resource id.
fn migrate(database: &Database, options: &RedbOptions) -> Result<(), ResourceError> {
    let mut resource = [0; 16];
    (options.random)(&mut resource).map_err(|error| ResourceError::Unavailable(Box::new(error)))?;
    let resource = ResourceId(resource);
    let tx = options
        .begin_write(database)
        .map_err(|error| ResourceError::Failed(Arc::new(error)))?;
    {
        let mut identity = tx.open_table(IDENTITY).map_err(failed)?;
        identity
            .insert(NAME_FORMAT, &FORMAT.to_be_bytes()[..])
            .map_err(failed)?;
        identity.insert(NAME_RESOURCE, &resource.0[..]).map_err(failed)?;
        tx.open_table(PREPARED).map_err(failed)?;
        tx.open_table(MARKER).map_err(failed)?;
        system_tables::create(&tx)?;
        QueueWriter::for_writing(&tx)?;
        inbox::create_tables(&tx)?;
        acceptances::create(&tx)?;
    }
    tx.commit().map_err(failed)
}
