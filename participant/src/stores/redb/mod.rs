//! The default resource manager: an embedded key-value store in a single redb file.
//!
//! redb allows only one writer, so a branch cannot keep a write transaction open between prepare and commit.
//! Instead, its writes are buffered in memory under row locks. `prepare` stores them durably as one *intent*
//! row, and `commit` applies that row and writes a *commit marker* in a second durable commit. A single
//! writer thread applies all queued changes in one redb transaction (group commit).
//!
//! # Isolation
//! Data is stored in named tables with byte keys and byte values.
//! - Writes and [`get_for_update`](RedbTransaction::get_for_update) lock the row until the branch commits or
//!   rolls back, even across a process restart. Locks are granted in FIFO order, and a wait is bounded by the
//!   lock timeout and the branch's deadline. A deadlock within the store is detected immediately and has one
//!   victim; a deadlock across stores is broken by the lock timeout.
//! - [`get`](RedbTransaction::get) and [`scan`](RedbTransaction::scan) take no locks and never block on one.
//!   They read a snapshot of committed rows, taken at the first such read, merged with the transaction's own
//!   writes.
//! - There are no dirty reads, no non-repeatable reads and **no lost updates**: if a key that was read or
//!   scanned without a lock has changed by the time it is locked, locking fails with
//!   [`Conflict`](crate::resource::ResourceError::Conflict).
//! - **Write skew** is possible: two transactions can each read what the other writes, unless they lock what
//!   they read. **Phantoms** are possible too, because there are no range locks to prevent inserts into a
//!   scanned range. To protect such an invariant, lock a designated key, such as a parent row.
//! - Until a transaction's commit has been delivered to the store, plain reads return the old rows and
//!   `get_for_update` blocks.
//!
//! A transaction that made only plain reads votes [read-only](crate::resource::PrepareResult::ReadOnly); one that
//! took any lock votes to commit.
//!
//! # Durability and failure
//! Every commit vote and acknowledgement is preceded by a synced redb commit. After a failed write or sync,
//! the store closes itself and returns [`Failed`](crate::resource::ResourceError::Failed) until it has
//! reloaded its state from the file. It tries that every second, so it recovers when space is freed on a full
//! disk. The file's tables must only be written through the store.
//!
//! # Limits
//! A key is limited to [`MAX_KEY_BYTES`] bytes and a value to [`MAX_VALUE_BYTES`]. A branch can write at most
//! [`MAX_BRANCH_BYTES`] bytes of values and lock at most [`MAX_LOCKS`] keys. Only one process at a time
//! can open the file.
//!
//! # Copying a file
//! A copy needs its own identity before it is attached: run `synod database identify FILE --as copy`. Attaching rejects
//! a copy while a file exists at the original's path, and otherwise assumes that the file has moved.

mod acceptances;
#[cfg(feature = "grpc")]
mod admin;
mod barrier;
mod copies;
mod file;
mod format;
mod inbox;
mod ledger;
mod local;
mod locking;
mod locks;
mod options;
mod outbox;
mod outbox_store;
mod rows;
mod snapshot;
mod state;
mod steps;
mod system_tables;
mod transaction;
mod writer;

use std::path::Path;
use std::sync::{Arc, Mutex};

use ::redb::{Database, WriteTransaction};
use bytes::Bytes;
use synod_participant_core::loss::ServerId;
use synod_proto::ids::{BranchId, ClusterId, FencingToken, Gtid, UnixMillis};

use crate::outbox::store::{DeliveryRecorder, Hints};
use crate::resource::{
    Blocker, BranchContext, BranchState, CoordinatorLink, FencingStore, FinishResult, Gate, InDoubtBranch,
    Ledger, PrepareResult, ResourceError, ResourceIdentity, ResourceManager, RiskMonitor, Watermark,
};
use crate::stores::{RESTORE_COUNT_KEY, Rebind, check_cluster_id};
use format::{AccessError, FENCE, PreparedRow, byte_count};
use outbox::leases::RelayLeases;
use rows::{RedbWriteBatch, WriteResult};
use snapshot::next_watermark;
use state::{RedbBranchPhase, RedbCore, RedbState};
use tokio::sync::oneshot;
use writer::{ClosureJob, RedbWriter, ResultSender, WriterRequest};

pub use file::RedbFile;
pub use local::LocalTransaction;
pub use options::RedbOptions;
pub use snapshot::{MAX_SCAN_ROWS, Row, Snapshot};
pub use transaction::{InsertResult, RedbTransaction};

/// Maximum length of a table name, in bytes.
pub const MAX_TABLE_BYTES: usize = 64;
/// Maximum length of a key, in bytes. Locked keys are held in memory.
pub const MAX_KEY_BYTES: usize = 2 << 10;
/// Maximum length of a value, in bytes. Each value is written twice: as an intent and as a row.
pub const MAX_VALUE_BYTES: usize = 8 << 20;
/// Maximum total size of the values written by one branch, in bytes. They are stored in a single row between
/// prepare and commit.
pub const MAX_BRANCH_BYTES: usize = 16 << 20;
/// Maximum number of keys locked by one branch.
pub const MAX_LOCKS: usize = 16 << 10;

const _: () = assert!(MAX_VALUE_BYTES <= MAX_BRANCH_BYTES);
const _: () = assert!(
    MAX_BRANCH_BYTES + MAX_LOCKS * (MAX_KEY_BYTES + MAX_TABLE_BYTES + 16) < 64 << 20,
    "a prepared row must stay small enough for redb"
);

/// [`RedbWriteBatch::commit`] or [`RedbWriteBatch::abort`].
type PhaseTwoFn = fn(&mut RedbWriteBatch<'_>, &BranchId) -> WriteResult<FinishResult>;

/// Resource manager for a redb file. See the [module documentation](self) for its guarantees.
///
/// Clones are cheap handles to the same store. The file is closed when the last handle and the last local
/// transaction are dropped.
#[derive(Clone)]
pub struct RedbDatabase {
    inner: Arc<RedbInner>,
}

impl std::fmt::Debug for RedbDatabase {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RedbDatabase")
            .field("options", &self.inner.core.options)
            .finish_non_exhaustive()
    }
}

struct RedbInner {
    core: Arc<RedbCore>,
    writer: RedbWriter,
    leases: Mutex<RelayLeases>,
    recorder: Arc<DeliveryRecorder>,
    gate: Gate,
    server: ServerId,
    risks: RiskMonitor,
    hints: Arc<Hints>,
}

impl RedbInner {
    /// Queues `work` for the writer. Once the change is durable, `update_state` updates the in-memory state. Both
    /// run even if this future is dropped.
    async fn change<T: Send + 'static>(
        &self,
        byte_count: usize,
        work: impl FnOnce(&mut RedbWriteBatch<'_>) -> WriteResult<T> + Send + 'static,
        update_state: impl FnOnce(&mut RedbState, &Result<T, ResourceError>) + Send + 'static,
    ) -> Result<T, ResourceError> {
        let job = |reply: ResultSender<T>| {
            WriterRequest::WriteJob(Box::new(ClosureJob {
                byte_count,
                work: Some(work),
                update_state: Some(update_state),
                result: None,
                reply,
            }))
        };
        self.call(job).await
    }

    async fn finish(&self, branch: BranchId, finish: PhaseTwoFn) -> Result<FinishResult, ResourceError> {
        let update_state = move |state: &mut RedbState, effect: &Result<FinishResult, _>| {
            if let Ok(FinishResult::Applied) = effect {
                state.on_finished(&branch);
            }
        };
        self.change(0, move |rows| finish(rows, &branch), update_state)
            .await
    }

    async fn call<T>(
        &self,
        request: impl FnOnce(ResultSender<T>) -> WriterRequest,
    ) -> Result<T, ResourceError> {
        let (reply, response) = oneshot::channel();
        self.writer.submit(&self.core, request(reply));
        response
            .await
            .unwrap_or_else(|_| Err(self.core.state().closed_error().unwrap_or(ResourceError::Closed)))
    }

    /// Runs a potentially long read on a blocking thread.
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

impl RedbDatabase {
    /// Opens the store at `path` with the default [options](RedbOptions), creating the file if it does not
    /// exist.
    ///
    /// # Errors
    /// Same as [`RedbOptions::open`].
    pub fn open(path: impl AsRef<Path>) -> Result<Self, ResourceError> {
        RedbOptions::default().open(path)
    }

    fn start(
        options: RedbOptions,
        opener: impl Fn() -> Result<Database, ResourceError> + Send + Sync + 'static,
    ) -> Result<Self, ResourceError> {
        let core = Arc::new(RedbCore::new(options, Box::new(opener))?);
        let writer = RedbWriter::start(&core)?;
        let risks = RiskMonitor::new(core.options.name.as_deref().unwrap_or_default(), false);
        Ok(Self {
            inner: Arc::new(RedbInner {
                core,
                writer,
                leases: Mutex::default(),
                recorder: Arc::default(),
                gate: Gate::default(),
                server: ledger::new_server_id(),
                risks,
                hints: Arc::default(),
            }),
        })
    }

    /// Reopens the store after a failed write without waiting for the next automatic attempt. Does nothing if
    /// the store is healthy. Earlier local transactions are rolled back; prepared branches are recovered as
    /// in doubt, with their locks.
    ///
    /// # Errors
    /// Fails if the file cannot be opened. The store remains failed, and the call can be retried.
    pub async fn reopen(&self) -> Result<(), ResourceError> {
        self.inner.call(WriterRequest::Reopen).await
    }

    /// Binds the database to a different coordinator.
    ///
    /// # Errors
    /// - [`ResourceError::ForeignClusterId`] if the database is not bound to [`Rebind::from`].
    /// - [`ResourceError::Invalid`] if `outcomes` does not list exactly the in-doubt branches.
    ///
    /// In these cases nothing was modified.
    pub async fn rebind(&self, rebind: Rebind) -> Result<(), ResourceError> {
        rebind.check()?;
        let (request, applied) = (rebind.clone(), rebind.clone());
        let update_state = move |state: &mut RedbState, bound: &Result<ResourceIdentity, _>| {
            if let Ok(identity) = bound {
                applied
                    .outcomes
                    .keys()
                    .for_each(|branch| state.on_finished(branch));
                state.identity = Some(identity.clone());
                state.watermark = UnixMillis(0);
            }
        };
        self.inner
            .change(0, move |rows| rows.rebind(&request), update_state)
            .await?;
        rebind.log();
        Ok(())
    }

    /// Completes all queued writes and closes the file. Later calls return [`ResourceError::Closed`].
    ///
    /// # Errors
    /// Fails if the store is already closed.
    pub async fn close(&self) -> Result<(), ResourceError> {
        self.inner.call(WriterRequest::Close).await
    }

    /// Returns a snapshot of the committed rows, outside any transaction.
    ///
    /// # Errors
    /// Fails if the store has failed or is closed.
    pub fn snapshot(&self) -> Result<Snapshot, ResourceError> {
        self.inner.core.snapshot()
    }

    /// Runs `read` on a snapshot of the committed rows, on a blocking thread.
    ///
    /// # Errors
    /// Returns the error from `read`, or an error if the store has failed or is closed.
    pub async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Snapshot) -> Result<T, ResourceError> + Send + 'static,
    ) -> Result<T, ResourceError> {
        let snapshot = self.snapshot()?;
        self.inner.read(move || read(&snapshot)).await
    }

    /// Begins a local transaction outside any global one, for loading data or for changes that involve only
    /// this database. It takes the same row locks as a branch.
    ///
    /// # Errors
    /// Fails if the store has failed or is closed.
    pub fn begin_local(&self) -> Result<LocalTransaction, ResourceError> {
        Ok(LocalTransaction(RedbTransaction::begin(
            self.inner.clone(),
            None,
        )?))
    }

    /// Writes to the system tables outside a branch. The write is durable when this returns, and completes
    /// even if the future is dropped.
    async fn write_system_tables<T: Send + 'static>(
        &self,
        work: impl FnOnce(&WriteTransaction, UnixMillis) -> Result<T, AccessError> + Send + 'static,
    ) -> Result<T, ResourceError> {
        let work = move |rows: &mut RedbWriteBatch<'_>| rows.work(work).map(Ok);
        self.inner.change(0, work, |_, _| {}).await
    }

    /// Returns the number of locked keys and the number of local transactions waiting for a lock, for
    /// metrics.
    #[must_use]
    pub fn lock_counts(&self) -> (usize, usize) {
        self.inner.core.state().lock_counts()
    }
}

impl FencingStore for RedbDatabase {
    async fn record_token(
        &self,
        tx: &mut RedbTransaction,
        name: &str,
        token: FencingToken,
    ) -> Result<FencingToken, ResourceError> {
        let seen = tx.get_system_row(FENCE, name.as_bytes()).await?;
        let seen = snapshot::to_u64(FENCE, seen)?.unwrap_or(0);
        if seen < token.0 {
            let value = Bytes::copy_from_slice(&token.0.to_be_bytes());
            tx.put_system_row(FENCE, name.as_bytes(), value).await?;
        }
        Ok(token.max(FencingToken(seen)))
    }
}

impl ResourceManager for RedbDatabase {
    type Transaction = Box<RedbTransaction>;

    async fn begin(&self, context: &BranchContext) -> Result<Box<RedbTransaction>, ResourceError> {
        let core = &self.inner.core;
        let now = core.now();
        {
            let state = core.state();
            if let Some(error) = state.closed_error() {
                return Err(error);
            }
            let cluster_id = state.identity.as_ref().and_then(|identity| identity.cluster_id);
            check_cluster_id(cluster_id, context.cluster_id)?;
            // Fail early. The authoritative check is in `prepare`.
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

    async fn begin_read_only(&self, context: &BranchContext) -> Result<Box<RedbTransaction>, ResourceError> {
        let mut tx = self.begin(context).await?;
        tx.rejects_locks = true;
        Ok(tx)
    }

    async fn end_read_only(&self, _: &BranchContext, tx: Box<RedbTransaction>) -> Result<(), ResourceError> {
        tx.check_can_commit()
    }

    async fn prepare(
        &self,
        context: &BranchContext,
        tx: Box<RedbTransaction>,
    ) -> Result<PrepareResult, ResourceError> {
        if !tx.belongs_to(&self.inner) || tx.context() != Some(context) {
            return Err(ResourceError::Invalid(
                "the local transaction does not belong to this branch".into(),
            ));
        }
        tx.check_can_commit()?;
        if tx.is_read_only() {
            return Ok(PrepareResult::ReadOnly);
        }
        let (owner, intents) = tx.into_intents();
        let (byte_count, prepared_at) = (byte_count(&intents), self.inner.core.now());
        let row = PreparedRow {
            context: context.clone(),
            prepared_at,
            intents,
        };
        let context = context.clone();
        let update_state = move |state: &mut RedbState, prepared: &Result<(), _>| match prepared {
            Ok(()) => state.on_prepared(owner, context, prepared_at),
            Err(_) => state.roll_back(owner, Some(&context.branch)),
        };
        let prepare = move |rows: &mut RedbWriteBatch<'_>| rows.prepare(owner, &row);
        self.inner.change(byte_count, prepare, update_state).await?;
        Ok(PrepareResult::Durable)
    }

    async fn commit(&self, branch: &BranchId) -> Result<FinishResult, ResourceError> {
        self.inner
            .finish(*branch, |rows, branch| rows.commit(branch))
            .await
    }

    async fn abort(&self, branch: &BranchId) -> Result<FinishResult, ResourceError> {
        self.inner
            .finish(*branch, |rows, branch| rows.abort(branch))
            .await
    }

    async fn status(&self, branch: &BranchId) -> Result<BranchState, ResourceError> {
        if let Some(RedbBranchPhase::Working(_)) = self.inner.core.state().branches.get(branch) {
            return Ok(BranchState::Working);
        }
        self.snapshot()?.status(branch)
    }

    async fn blocker(&self, branch: &BranchId) -> Option<Blocker> {
        self.inner.core.state().blocker(*branch)
    }

    async fn in_doubt(&self) -> Result<Vec<InDoubtBranch>, ResourceError> {
        let state = self.inner.core.state();
        if let Some(error) = state.closed_error() {
            return Err(error);
        }
        let prepared = state.branches.values().filter_map(|stage| match stage {
            RedbBranchPhase::Working(_) => None,
            RedbBranchPhase::Prepared {
                context, prepared_at, ..
            } => Some(InDoubtBranch {
                context: context.clone(),
                prepared_at: Some(*prepared_at),
            }),
        });
        Ok(prepared.collect())
    }

    async fn identity(&self, bind: Option<ClusterId>) -> Result<ResourceIdentity, ResourceError> {
        let identity = {
            let state = self.inner.core.state();
            match (state.closed_error(), &state.identity) {
                (None, Some(identity)) => identity.clone(),
                (error, _) => return Err(error.unwrap_or(ResourceError::Closed)),
            }
        };
        match (bind, identity.cluster_id) {
            (None, _) => Ok(identity),
            (Some(cluster_id), Some(found)) if cluster_id == found => Ok(identity),
            (Some(cluster_id), _) => {
                let update_state = |state: &mut RedbState, bound: &Result<ResourceIdentity, _>| {
                    if let Ok(identity) = bound {
                        state.identity = Some(identity.clone());
                    }
                };
                self.inner
                    .change(0, move |rows| rows.bind(cluster_id), update_state)
                    .await
            }
        }
    }

    async fn location(&self) -> Result<String, ResourceError> {
        self.claim_path().await?;
        // A file is open only once, so all its handles are clones.
        Ok(format!("{:p}", self.inner))
    }

    fn set_coordinator_link(&self, link: CoordinatorLink) {
        self.inner.recorder.set_link(link);
    }

    fn risk_monitor(&self) -> RiskMonitor {
        self.inner.risks.clone()
    }

    fn gate(&self) -> Gate {
        self.inner.gate.clone()
    }

    fn ledger(&self) -> Option<Ledger> {
        Some(Ledger(Arc::new(self.clone())))
    }

    fn name(&self) -> String {
        self.inner.core.options.name.clone().unwrap_or_default()
    }

    async fn forget(&self, watermark: &Watermark) -> Result<u64, ResourceError> {
        let mut total = 0;
        loop {
            let (watermark, up_to) = (watermark.clone(), watermark.up_to);
            let update_state =
                move |state: &mut RedbState, _: &_| state.watermark = next_watermark(state.watermark, up_to);
            let forget = move |rows: &mut RedbWriteBatch<'_>| rows.forget(&watermark).map(Ok);
            let count = self.inner.change(0, forget, update_state).await?;
            total += count;
            if count < rows::MAX_FORGET_ROWS as u64 {
                return Ok(total);
            }
        }
    }

    async fn committed(&self, gtids: &[Gtid]) -> Result<Vec<BranchId>, ResourceError> {
        let gtids = gtids.to_vec();
        self.read(move |snapshot| snapshot.committed(&gtids)).await
    }

    async fn record_restore_count(&self, count: u32) -> Result<u32, ResourceError> {
        let known = self.snapshot()?.get_u64(FENCE, RESTORE_COUNT_KEY)?;
        let mut known = FencingToken(known.unwrap_or(0));
        let count = FencingToken(count.into());
        if known < count {
            let mut tx = self.begin_local()?;
            known = self.record_token(&mut tx, RESTORE_COUNT_KEY, count).await?;
            tx.commit().await?;
        }
        Ok(u32::try_from(known.0).unwrap_or(u32::MAX))
    }
}
