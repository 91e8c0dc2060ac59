//! Group commit for the redb store: one thread owns redb's write transaction and applies all queued requests
//! in one durable commit. There is no batching timer; requests accumulate while the previous commit syncs.
//!
//! Requests are applied in FIFO order, so a commit that follows a prepare sees the prepared row, in the same
//! batch or a later one. Results are returned and locks released only after the batch is synced.
//!
//! In [inline mode](super::RedbOptions::inline) there is no thread, and each caller runs its request as a
//! separate batch.

use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender, TryRecvError};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use ::redb::Database;
use tokio::sync::oneshot;

use super::format::AccessError;
use super::rows::{RedbWriteBatch, WriteResult};
use super::state::{RedbCore, RedbState};
use crate::resource::ResourceError;

/// Limits on the number of requests and the bytes written per batch. They bound the first request's latency
/// and the batch's memory.
const MAX_BATCH_JOBS: usize = 512;
const MAX_BATCH_BYTES: usize = 32 << 20;

/// Interval between attempts to reopen a failed store.
const REOPEN_INTERVAL: Duration = Duration::from_secs(1);

/// Channel for a request's result. The change is applied even if the caller is gone.
pub(super) type ResultSender<T> = oneshot::Sender<Result<T, ResourceError>>;

/// A queued write and its result channel. All jobs of a batch run in one redb transaction.
pub(super) trait WriteJob: Send {
    /// Returns the number of bytes that the job writes.
    fn byte_count(&self) -> usize;
    fn apply(&mut self, rows: &mut RedbWriteBatch<'_>) -> Result<(), AccessError>;
    /// Updates the in-memory state after the batch is durable.
    fn update_state(&mut self, state: &mut RedbState);
    fn respond(self: Box<Self>);
    fn reject(self: Box<Self>, error: ResourceError);
}

/// A [`WriteJob`] built from two closures.
pub(super) struct ClosureJob<T, W, S> {
    pub(super) byte_count: usize,
    /// `None` once it has run, as is `update_state`.
    pub(super) work: Option<W>,
    pub(super) update_state: Option<S>,
    /// The result of `work`, held until the batch is durable.
    pub(super) result: Option<Result<T, ResourceError>>,
    pub(super) reply: ResultSender<T>,
}

impl<T, W, S> WriteJob for ClosureJob<T, W, S>
where
    T: Send,
    W: FnOnce(&mut RedbWriteBatch<'_>) -> WriteResult<T> + Send,
    S: FnOnce(&mut RedbState, &Result<T, ResourceError>) + Send,
{
    fn byte_count(&self) -> usize {
        self.byte_count
    }

    fn apply(&mut self, rows: &mut RedbWriteBatch<'_>) -> Result<(), AccessError> {
        let work = self.work.take().expect("a job is applied once");
        self.result = Some(work(rows)?);
        Ok(())
    }

    fn update_state(&mut self, state: &mut RedbState) {
        if let (Some(update_state), Some(result)) = (self.update_state.take(), &self.result) {
            update_state(state, result);
        }
    }

    fn respond(self: Box<Self>) {
        let result = self.result.expect("a job is applied before it responds");
        let _ = self.reply.send(result);
    }

    fn reject(self: Box<Self>, error: ResourceError) {
        let _ = self.reply.send(Err(error));
    }
}

pub(super) enum WriterRequest {
    WriteJob(Box<dyn WriteJob>),
    Reopen(ResultSender<()>),
    Close(ResultSender<()>),
}

/// Guard that fails the store if the writer panics, so that callers do not wait forever.
struct FailOnPanic<'a>(&'a RedbCore);

impl Drop for FailOnPanic<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0
                .fail(Arc::new(std::io::Error::other("the writer thread panicked")));
        }
    }
}

/// Executor of write requests.
pub(super) enum RedbWriter {
    Thread {
        /// `None` only during drop.
        requests: Option<Sender<WriterRequest>>,
        thread: Option<JoinHandle<()>>,
    },
    /// Runs requests on the caller's thread, one at a time.
    Inline(Mutex<()>),
}

impl RedbWriter {
    pub(super) fn start(core: &Arc<RedbCore>) -> Result<Self, ResourceError> {
        if core.options.is_inline {
            return Ok(Self::Inline(Mutex::new(())));
        }
        let (requests, received) = mpsc::channel();
        let core = core.clone();
        let thread = std::thread::Builder::new()
            .name("synod-redb".into())
            .spawn(move || run(&core, &received))
            .map_err(|error| ResourceError::Unavailable(Box::new(error)))?;
        Ok(Self::Thread {
            requests: Some(requests),
            thread: Some(thread),
        })
    }

    pub(super) fn submit(&self, core: &RedbCore, request: WriterRequest) {
        match self {
            Self::Thread { requests, .. } => {
                let requests = requests.as_ref().expect("the sender is present until drop");
                // After `close` there is no receiver; the caller reads the error from the state.
                let _ = requests.send(request);
            }
            Self::Inline(mutex) => {
                let _serialized = mutex.lock().unwrap_or_else(PoisonError::into_inner);
                let _guard = FailOnPanic(core);
                run_one(core, request);
            }
        }
    }
}

impl Drop for RedbWriter {
    fn drop(&mut self) {
        let Self::Thread { requests, thread } = self else {
            return;
        };
        *requests = None;
        // Wait for the writer to finish its batch and close the file, so that the file can be reopened
        // immediately. Skip this on the writer's own thread: responding to a caller can drop that caller's
        // future, which may own the last handle.
        if let Some(thread) = thread.take()
            && thread.thread().id() != std::thread::current().id()
        {
            let _ = thread.join();
        }
    }
}

/// The writer thread's main loop. Returns on `Close` or when all handles are dropped.
pub(super) fn run(core: &RedbCore, requests: &Receiver<WriterRequest>) {
    let _guard = FailOnPanic(core);
    let mut next = requests.recv().ok();
    let mut waits_since = None;
    while let Some(first) = next.take() {
        match first {
            WriterRequest::WriteJob(first) => {
                let mut byte_count = first.byte_count();
                let mut batch = vec![first];
                while batch.len() < MAX_BATCH_JOBS && byte_count < MAX_BATCH_BYTES && next.is_none() {
                    match requests.try_recv() {
                        Ok(WriterRequest::WriteJob(job)) => {
                            byte_count += job.byte_count();
                            batch.push(job);
                        }
                        Ok(control) => next = Some(control),
                        Err(TryRecvError::Empty | TryRecvError::Disconnected) => break,
                    }
                }
                process(core, batch);
            }
            close @ WriterRequest::Close(_) => return run_one(core, close),
            reopen => run_one(core, reopen),
        }
        if next.is_none() {
            next = next_request(core, requests, &mut waits_since);
        }
    }
    core.close();
}

/// Waits for the next request, or returns `None` when all handles are dropped. While the store is failed,
/// periodically tries to reopen it: the usual cause is a full disk, which an operator can fix.
fn next_request(
    core: &RedbCore,
    requests: &Receiver<WriterRequest>,
    waits_since: &mut Option<Instant>,
) -> Option<WriterRequest> {
    while core.state().has_failed() {
        let waited = waits_since.get_or_insert_with(Instant::now).elapsed();
        match requests.recv_timeout(REOPEN_INTERVAL.saturating_sub(waited)) {
            Ok(request) => return Some(request),
            Err(RecvTimeoutError::Disconnected) => return None,
            Err(RecvTimeoutError::Timeout) => {
                *waits_since = None;
                if core.reopen().is_ok() {
                    tracing::info!("the redb store was reopened");
                }
            }
        }
    }
    requests.recv().ok()
}

fn run_one(core: &RedbCore, request: WriterRequest) {
    match request {
        WriterRequest::WriteJob(job) => process(core, vec![job]),
        WriterRequest::Reopen(reply) => {
            let _ = reply.send(core.reopen());
        }
        WriterRequest::Close(reply) => {
            let ended = core.state().closed_error();
            core.close();
            // Fails only if the store was already closed.
            let _ = reply.send(match ended {
                Some(ResourceError::Closed) => Err(ResourceError::Closed),
                _ => Ok(()),
            });
        }
    }
}

fn process(core: &RedbCore, mut batch: Vec<Box<dyn WriteJob>>) {
    let database = core.state().database();
    let Ok(database) = database else {
        return reject_all(core, batch);
    };
    let written = write(core, &database, &mut batch);
    // Dropped before `fail`, which closes the database by dropping the last reference.
    drop(database);
    if let Err(error) = written {
        tracing::error!(error = %error, "a redb commit failed; the store is closed until it can be reopened");
        core.fail(Arc::new(error));
        return reject_all(core, batch);
    }
    let mut state = core.state();
    batch.iter_mut().for_each(|job| job.update_state(&mut state));
    drop(state);
    batch.into_iter().for_each(|job| job.respond());
}

fn reject_all(core: &RedbCore, batch: Vec<Box<dyn WriteJob>>) {
    for job in batch {
        let error = core.state().closed_error().unwrap_or(ResourceError::Closed);
        job.reject(error);
    }
}

/// Applies the batch in one durable commit. Skips the commit if no job changed a row.
fn write(core: &RedbCore, database: &Database, batch: &mut [Box<dyn WriteJob>]) -> Result<(), AccessError> {
    let tx = core.options.begin_write(database)?;
    let is_dirty = {
        let mut rows = RedbWriteBatch::open(core, &tx)?;
        for job in batch {
            job.apply(&mut rows)?;
        }
        rows.is_dirty
    };
    if is_dirty {
        tx.commit().map_err(::redb::Error::from)?;
    } else {
        tx.abort().map_err(::redb::Error::from)?;
    }
    Ok(())
}
