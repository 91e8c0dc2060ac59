//! The embedded store: one redb file, no server. The default resource manager.
//!
//! redb has one writer, so a branch does not hold a write transaction open between prepare and commit. Its writes are
//! kept in memory under locks on their keys. `prepare` stores them as one durable *intent* row; `commit` applies that
//! row and writes a *marker* row in one more durable commit. Concurrent branches share redb commits: one writer thread
//! commits all queued changes together.
//!
//! # Isolation
//! Rows are byte keys and byte values in named tables.
//! - A write, and [`get_for_update`](RedbTransaction::get_for_update), lock the row until the branch's outcome has
//!   taken effect, also over a restart of the process. Who came first gets the lock first. A wait ends at the lock
//!   timeout or the branch's deadline. A deadlock within the store ends at once, with one victim; a deadlock across
//!   stores ends by the lock timeout.
//! - [`get`](RedbTransaction::get) and [`scan`](RedbTransaction::scan) take no lock and never wait. They read
//!   one snapshot of committed rows, taken at the first of them, merged with the transaction's own writes.
//! - So there are no dirty reads, no unrepeatable reads and **no lost updates**: if a key was read (or scanned over)
//!   without a lock, and has changed before it is locked, the lock fails with
//!   [`Conflict`](crate::resource::ResourceError::Conflict).
//! - There **is** write skew: two transactions may each read what the other writes, if neither locks what it
//!   reads. And there are **phantoms**: no range locks; a row that another transaction inserts into a scanned
//!   range is not prevented. Lock one agreed key (a parent row) where such a rule must hold.
//! - Until a committed transaction's outcome has reached the store, plain reads see the old rows, and `get_for_update`
//!   waits.
//!
//! A transaction that only read plainly votes [read-only](crate::resource::Prepared::ReadOnly); one that
//! locked anything votes to commit.
//!
//! # Durability and failure
//! Every vote and every acknowledgement follows a redb commit that is on disk. After a failed write or sync the store
//! closes itself and answers [`Failed`](crate::resource::ResourceError::Failed), until it has read everything back from the file.
//! It tries that every second: a disk that was full may have room again. Only the store may write to the file's tables.
//!
//! # Limits
//! A key has at most [`KEY_BYTES_MAX`] bytes, and a value [`VALUE_BYTES_MAX`]. All values that a branch writes have
//! at most [`BRANCH_BYTES_MAX`] bytes together, and it locks at most [`LOCK_COUNT_MAX`] keys. One process at a time
//! opens the file.

mod file;
mod format;
mod inbox;
mod local;
mod locking;
mod locks;
mod outbox;
mod rows;
mod snapshot;
mod state;
mod system_tables;
mod transaction;
mod writer;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use ::redb::{Database, StorageBackend, WriteTransaction};
use bytes::Bytes;
use futures::future::BoxFuture;
use synod_proto::environment::WallClock;
use synod_proto::ids::{BranchId, FencingToken, Gtid, Lineage, UnixMillis};

use crate::resource::{
    BranchContext, BranchState, Effect, FencingStore, Identity, InDoubtBranch, Prepared, ResourceError,
    ResourceManager, Watermark,
};
use crate::stores::{RESTORES, Rebind, check_lineage};
use file::open_error;
use format::{PreparedRow, byte_count};
use rows::{Rows, WriteError};
use snapshot::next_watermark;
use state::{Core, Opener, Stage, State};
use tokio::sync::oneshot;
use writer::{Reply, Request, Work, Writer};

pub use file::RedbFile;
pub use local::LocalTransaction;
pub use snapshot::{Row, SCAN_ROWS_MAX, Snapshot};
pub use transaction::{Inserted, RedbTransaction};

/// The longest table name, in bytes.
pub const TABLE_BYTES_MAX: usize = 64;
/// The longest key, in bytes: keys are kept in memory as locks.
pub const KEY_BYTES_MAX: usize = 2 << 10;
/// The longest value, in bytes: it is written twice, as an intent and as a row.
pub const VALUE_BYTES_MAX: usize = 8 << 20;
/// The most bytes of values that one branch writes: they are one row between prepare and commit.
pub const BRANCH_BYTES_MAX: usize = 16 << 20;
/// The most keys that one branch locks.
pub const LOCK_COUNT_MAX: usize = 16 << 10;

const _: () = assert!(VALUE_BYTES_MAX <= BRANCH_BYTES_MAX);
const _: () = assert!(
    BRANCH_BYTES_MAX + LOCK_COUNT_MAX * (KEY_BYTES_MAX + TABLE_BYTES_MAX + 16) < 64 << 20,
    "a prepared row stays small for redb"
);

/// How to open a store. Every option has a default that is right for most.
#[derive(Clone)]
pub struct RedbOptions {
    name: Option<String>,
    lock_timeout: Duration,
    cache_bytes: usize,
    quick_repair: bool,
    clock: WallClock,
    timer: Timer,
    random: RandomSource,
    is_inline: bool,
}

type Timer = Arc<dyn Fn(Duration) -> BoxFuture<'static, ()> + Send + Sync>;
/// [`Rows::commit`] or [`Rows::abort`].
type Finish = fn(&mut Rows<'_>, &BranchId) -> Result<Result<Effect, ResourceError>, WriteError>;
type RandomSource = Arc<dyn Fn(&mut [u8]) -> std::io::Result<()> + Send + Sync>;

impl Default for RedbOptions {
    fn default() -> Self {
        Self {
            name: None,
            lock_timeout: Duration::from_secs(5),
            cache_bytes: 64 << 20,
            quick_repair: true,
            clock: WallClock::system(),
            timer: Arc::new(|length| Box::pin(tokio::time::sleep(length))),
            random: Arc::new(|bytes| {
                getrandom::fill(bytes).map_err(|error| std::io::Error::other(error.to_string()))
            }),
            is_inline: false,
        }
    }
}

impl std::fmt::Debug for RedbOptions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RedbOptions")
            .field("name", &self.name)
            .field("lock_timeout", &self.lock_timeout)
            .field("cache_bytes", &self.cache_bytes)
            .field("quick_repair", &self.quick_repair)
            .field("is_inline", &self.is_inline)
            .finish_non_exhaustive()
    }
}

impl RedbOptions {
    /// What people [call](ResourceManager::name) the database; by default `wallets` where the file is `wallets.redb`.
    #[must_use]
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.name = Some(name.into());
        self
    }

    /// The longest wait for one lock; 5 s by default. A branch's deadline ends it earlier.
    #[must_use]
    pub fn lock_timeout(mut self, lock_timeout: Duration) -> Self {
        self.lock_timeout = lock_timeout;
        self
    }

    /// The size of redb's page cache in bytes; 64 MiB by default.
    #[must_use]
    pub fn cache_bytes(mut self, cache_bytes: usize) -> Self {
        self.cache_bytes = cache_bytes;
        self
    }

    /// Whether every commit also saves redb's allocator state, so that opening after a kill is immediate; on
    /// by default. Costs a write of about 1/16,000 of the file's size per commit: turn it off for files of
    /// many gigabytes, and opening after a kill reads the whole file.
    #[must_use]
    pub fn quick_repair(mut self, quick_repair: bool) -> Self {
        self.quick_repair = quick_repair;
        self
    }

    /// The wall clock that deadlines are compared with; the system's by default.
    #[cfg(feature = "simulation")]
    #[doc(hidden)]
    #[must_use]
    pub fn clock(mut self, clock: impl Fn() -> UnixMillis + Send + Sync + 'static) -> Self {
        self.clock = WallClock::new(clock);
        self
    }

    /// The timer that ends the wait for a lock: its future is ready after this time. Tokio's timer by default.
    #[cfg(feature = "simulation")]
    #[doc(hidden)]
    #[must_use]
    pub fn timer(
        mut self,
        timer: impl Fn(Duration) -> BoxFuture<'static, ()> + Send + Sync + 'static,
    ) -> Self {
        self.timer = Arc::new(timer);
        self
    }

    /// Where the random identity of a new file comes from; the operating system by default. Only for simulations that must be repeatable: two
    /// databases must never have the same identity.
    #[cfg(feature = "simulation")]
    #[doc(hidden)]
    #[must_use]
    pub fn random(
        mut self,
        random: impl Fn(&mut [u8]) -> std::io::Result<()> + Send + Sync + 'static,
    ) -> Self {
        self.random = Arc::new(random);
        self
    }

    /// Uses no threads: every operation is completed at the first poll of its future, except that a wait for a lock stays pending. Needs no
    /// tokio runtime if [`timer`](Self::timer) is set. It blocks on the disk, and branches do not share syncs: for simulations and tools, not
    /// for servers.
    #[cfg(feature = "simulation")]
    #[doc(hidden)]
    #[must_use]
    pub fn inline(mut self) -> Self {
        self.is_inline = true;
        self
    }

    /// Opens the store in this file, which is made if it does not exist. Blocks while redb repairs a file
    /// whose process was killed.
    ///
    /// # Errors
    /// [`ResourceError::AlreadyOpen`] by another process or handle; [`ResourceError::Open`] when the file
    /// cannot be opened or is not redb's.
    pub fn open(mut self, path: impl AsRef<Path>) -> Result<RedbResource, ResourceError> {
        let path = path.as_ref().to_owned();
        if self.name.is_none() {
            self.name = path.file_stem().map(|stem| stem.to_string_lossy().into_owned());
        }
        let cache_bytes = self.cache_bytes;
        self.start(Box::new(move || {
            let mut builder = Database::builder();
            builder.set_cache_size(cache_bytes);
            file::open(&builder, &path)
        }))
    }

    /// Opens the store on a storage of one's own, a simulated disk for example. `backend` is called again by
    /// [`RedbResource::reopen`], and then returns the same storage.
    ///
    /// # Errors
    /// As for [`open`](Self::open).
    pub fn open_backend<B: StorageBackend>(
        self,
        backend: impl Fn() -> B + Send + Sync + 'static,
    ) -> Result<RedbResource, ResourceError> {
        let cache_bytes = self.cache_bytes;
        self.start(Box::new(move || {
            let mut builder = Database::builder();
            builder.set_cache_size(cache_bytes);
            builder
                .create_with_backend(backend())
                .map_err(|error| open_error("the storage", error))
        }))
    }

    fn start(self, opener: Opener) -> Result<RedbResource, ResourceError> {
        RedbResource::start(Core::new(self, opener)?)
    }
}

/// A redb file as a resource manager. The [module](self) says what it guarantees. Cheap to clone: clones are handles to
/// the same store; the file is closed when the last one, and the last local transaction, is dropped.
#[derive(Clone)]
pub struct RedbResource {
    inner: Arc<Inner>,
}

impl std::fmt::Debug for RedbResource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RedbResource")
            .field("options", &self.inner.core.options)
            .finish_non_exhaustive()
    }
}

struct Inner {
    core: Arc<Core>,
    writer: Writer,
}

impl Inner {
    /// Lets the writer change rows with `work`. When the change is durable, `settle` updates the state in memory. Both
    /// happen even if this future is dropped.
    async fn change<T: Send + 'static>(
        &self,
        byte_count: usize,
        work: impl FnOnce(&mut Rows<'_>) -> Result<Result<T, ResourceError>, WriteError> + Send + 'static,
        settle: impl FnOnce(&mut State, &Result<T, ResourceError>) + Send + 'static,
    ) -> Result<T, ResourceError> {
        let job = |reply: Reply<T>| {
            Request::Job(Box::new(Work {
                byte_count,
                work: Some(work),
                settle: Some(settle),
                result: None,
                reply,
            }))
        };
        self.call(job).await
    }

    async fn finish(&self, branch: BranchId, finish: Finish) -> Result<Effect, ResourceError> {
        let settle = move |state: &mut State, effect: &Result<Effect, _>| {
            if let Ok(Effect::Applied) = effect {
                state.on_finished(&branch);
            }
        };
        self.change(0, move |rows| finish(rows, &branch), settle).await
    }

    async fn call<T>(&self, request: impl FnOnce(Reply<T>) -> Request) -> Result<T, ResourceError> {
        let (reply, answer) = oneshot::channel();
        self.writer.take(&self.core, request(reply));
        answer
            .await
            .unwrap_or_else(|_| Err(self.core.state().end_error().unwrap_or(ResourceError::Closed)))
    }

    /// Runs a read of many pages on a thread that may block.
    async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> Result<T, ResourceError> + Send + 'static,
    ) -> Result<T, ResourceError> {
        if self.core.options.is_inline {
            return read();
        }
        let done = tokio::task::spawn_blocking(read).await;
        done.map_err(|error| ResourceError::Unavailable(Box::new(error)))?
    }
}

impl RedbResource {
    /// Opens the store in this file with default [options](RedbOptions), and makes it if it does not exist.
    ///
    /// # Errors
    /// As for [`RedbOptions::open`].
    pub fn open(path: impl AsRef<Path>) -> Result<Self, ResourceError> {
        RedbOptions::default().open(path)
    }

    fn start(core: Core) -> Result<Self, ResourceError> {
        let core = Arc::new(core);
        let writer = Writer::start(&core)?;
        Ok(Self {
            inner: Arc::new(Inner { core, writer }),
        })
    }

    /// Reads the file back after a failed write at once, instead of at the next automatic attempt. Does nothing if the store works. Local
    /// transactions from before are rolled back; prepared branches are in doubt again, with their locks.
    ///
    /// # Errors
    /// The file cannot be opened: the store stays failed, and this may be called again.
    pub async fn reopen(&self) -> Result<(), ResourceError> {
        self.inner.call(Request::Reopen).await
    }

    /// Binds the database to another coordinator than the one that it met first.
    ///
    /// # Errors
    /// [`ResourceError::ForeignLineage`]: the database belongs to another coordinator than [`Rebind::from`].
    /// [`ResourceError::Invalid`]: `settled` does not name exactly the branches in doubt. Nothing was changed.
    pub async fn rebind(&self, rebind: Rebind) -> Result<(), ResourceError> {
        rebind.check()?;
        let (wish, told) = (rebind.clone(), rebind.clone());
        let settle = move |state: &mut State, bound: &Result<Identity, _>| {
            if let Ok(identity) = bound {
                told.settled.keys().for_each(|branch| state.on_finished(branch));
                state.identity = Some(identity.clone());
                state.watermark = UnixMillis(0);
            }
        };
        self.inner
            .change(0, move |rows| rows.rebind(&wish), settle)
            .await?;
        rebind.trace();
        Ok(())
    }

    /// Finishes what is queued, closes the file, and ends the store: every later call answers
    /// [`ResourceError::Closed`].
    ///
    /// # Errors
    /// It was closed already.
    pub async fn close(&self) -> Result<(), ResourceError> {
        self.inner.call(Request::Close).await
    }

    /// The committed rows as of now, outside any transaction.
    ///
    /// # Errors
    /// The store failed or is closed.
    pub fn snapshot(&self) -> Result<Snapshot, ResourceError> {
        self.inner.core.snapshot()
    }

    /// Reads committed rows, on a thread that may block.
    ///
    /// # Errors
    /// What `read` returns; the store failed or is closed.
    pub async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Snapshot) -> Result<T, ResourceError> + Send + 'static,
    ) -> Result<T, ResourceError> {
        let snapshot = self.snapshot()?;
        self.inner.read(move || read(&snapshot)).await
    }

    /// Opens a local transaction outside any global one: for loading data, and for what concerns this
    /// database alone. It takes the same locks.
    ///
    /// # Errors
    /// The store failed or is closed.
    pub fn begin_local(&self) -> Result<LocalTransaction, ResourceError> {
        Ok(LocalTransaction(RedbTransaction::begin(
            self.inner.clone(),
            None,
        )?))
    }

    /// Writes rows of Synod's own that are not a branch's. Durable when it returns; runs to its end even if this future is
    /// dropped.
    async fn work<T: Send + 'static>(
        &self,
        work: impl FnOnce(&WriteTransaction, UnixMillis) -> Result<T, WriteError> + Send + 'static,
    ) -> Result<T, ResourceError> {
        let work = move |rows: &mut Rows<'_>| rows.work(work).map(Ok);
        self.inner.change(0, work, |_, _| {}).await
    }

    /// How many keys are locked now, and how many local transactions wait for one: for metrics.
    #[must_use]
    pub fn lock_counts(&self) -> (usize, usize) {
        self.inner.core.state().lock_counts()
    }
}

/// The highest fencing token of each lock. See also [`RESTORES`].
const FENCE: &str = "synod:fence";

impl FencingStore for RedbResource {
    async fn note_token(
        &self,
        tx: &mut RedbTransaction,
        name: &str,
        token: FencingToken,
    ) -> Result<FencingToken, ResourceError> {
        let seen = tx.get_own(FENCE, name.as_bytes()).await?;
        let seen = transaction::to_u64(FENCE, seen)?.unwrap_or(0);
        if seen < token.0 {
            let value = Bytes::copy_from_slice(&token.0.to_be_bytes());
            tx.put_own(FENCE, name.as_bytes(), value).await?;
        }
        Ok(token.max(FencingToken(seen)))
    }
}

impl ResourceManager for RedbResource {
    type Transaction = Box<RedbTransaction>;

    async fn begin(&self, context: &BranchContext) -> Result<Box<RedbTransaction>, ResourceError> {
        let core = &self.inner.core;
        let now = core.now();
        {
            let state = core.state();
            if let Some(error) = state.end_error() {
                return Err(error);
            }
            let lineage = state.identity.as_ref().and_then(|identity| identity.lineage);
            check_lineage(lineage, context.lineage)?;
            // Checked here to fail early. The check in `prepare` is the one that counts.
            if context.branch.gtid.began_at() < state.watermark {
                return Err(ResourceError::BelowWatermark {
                    watermark: state.watermark,
                });
            }
        }
        if context.deadline <= now {
            return Err(ResourceError::DeadlineExceeded);
        }
        RedbTransaction::begin(self.inner.clone(), Some(context.clone())).map(Box::new)
    }

    async fn prepare(
        &self,
        context: &BranchContext,
        tx: Box<RedbTransaction>,
    ) -> Result<Prepared, ResourceError> {
        if !tx.is_of(&self.inner) || tx.context() != Some(context) {
            return Err(ResourceError::Invalid(
                "the local transaction is not this branch's".into(),
            ));
        }
        tx.check_votable()?;
        if tx.is_read_only() {
            return Ok(Prepared::ReadOnly);
        }
        let (owner, intents) = tx.hand_over();
        let (byte_count, prepared_at) = (byte_count(&intents), self.inner.core.now());
        let row = PreparedRow {
            context: context.clone(),
            prepared_at,
            intents,
        };
        let context = context.clone();
        let settle = move |state: &mut State, prepared: &Result<(), _>| match prepared {
            Ok(()) => state.on_prepared(owner, context, prepared_at),
            Err(_) => state.roll_back(owner, Some(&context.branch)),
        };
        let prepare = move |rows: &mut Rows<'_>| rows.prepare(owner, &row);
        self.inner.change(byte_count, prepare, settle).await?;
        Ok(Prepared::Durable { proof: 0 })
    }

    async fn commit(&self, branch: &BranchId, _proof: u64) -> Result<Effect, ResourceError> {
        self.inner
            .finish(*branch, |rows, branch| rows.commit(branch))
            .await
    }

    async fn abort(&self, branch: &BranchId) -> Result<Effect, ResourceError> {
        self.inner
            .finish(*branch, |rows, branch| rows.abort(branch))
            .await
    }

    async fn status(&self, branch: &BranchId) -> Result<BranchState, ResourceError> {
        if let Some(Stage::Working(_)) = self.inner.core.state().branches.get(branch) {
            return Ok(BranchState::Working);
        }
        self.snapshot()?.status(branch)
    }

    async fn in_doubt(&self) -> Result<Vec<InDoubtBranch>, ResourceError> {
        let state = self.inner.core.state();
        if let Some(error) = state.end_error() {
            return Err(error);
        }
        let prepared = state.branches.values().filter_map(|stage| match stage {
            Stage::Working(_) => None,
            Stage::Prepared {
                context, prepared_at, ..
            } => Some(InDoubtBranch {
                context: context.clone(),
                prepared_at: Some(*prepared_at),
                proof: 0,
            }),
        });
        Ok(prepared.collect())
    }

    async fn identity(&self, bind: Option<Lineage>) -> Result<Identity, ResourceError> {
        let identity = {
            let state = self.inner.core.state();
            match (state.end_error(), &state.identity) {
                (None, Some(identity)) => identity.clone(),
                (error, _) => return Err(error.unwrap_or(ResourceError::Closed)),
            }
        };
        match (bind, identity.lineage) {
            (None, _) => Ok(identity),
            (Some(lineage), Some(found)) if lineage == found => Ok(identity),
            (Some(lineage), _) => {
                let settle = |state: &mut State, bound: &Result<Identity, _>| {
                    if let Ok(identity) = bound {
                        state.identity = Some(identity.clone());
                    }
                };
                self.inner.change(0, move |rows| rows.bind(lineage), settle).await
            }
        }
    }

    fn name(&self) -> String {
        self.inner.core.options.name.clone().unwrap_or_default()
    }

    async fn forget(&self, watermark: &Watermark) -> Result<u64, ResourceError> {
        let (watermark, up_to) = (watermark.clone(), watermark.up_to);
        let settle = move |state: &mut State, _: &_| state.watermark = next_watermark(state.watermark, up_to);
        let forget = move |rows: &mut Rows<'_>| rows.forget(&watermark).map(Ok);
        self.inner.change(0, forget, settle).await
    }

    async fn committed(&self, gtids: &[Gtid]) -> Result<Vec<BranchId>, ResourceError> {
        let gtids = gtids.to_vec();
        self.read(move |snapshot| snapshot.committed(&gtids)).await
    }

    async fn note_restore(&self, count: u32) -> Result<u32, ResourceError> {
        let known = self.snapshot()?.get_u64(FENCE, RESTORES)?;
        let mut known = FencingToken(known.unwrap_or(0));
        let count = FencingToken(count.into());
        if known < count {
            let mut tx = self.begin_local()?;
            known = self.note_token(&mut tx, RESTORES, count).await?;
            tx.commit().await?;
        }
        Ok(u32::try_from(known.0).unwrap_or(u32::MAX))
    }
}
