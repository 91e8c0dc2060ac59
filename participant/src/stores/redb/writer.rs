//! The writer: one thread that owns redb's write transaction and applies all queued requests in one durable commit. No
//! timer collects a batch: requests queue up while the previous commit syncs.
//!
//! Requests are applied in the order in which they were queued; so a commit that follows a prepare sees the prepared
//! row, in the same batch or a later one. Callers get their answers, and locks are released, only when the batch is
//! synced.
//!
//! Without a thread (see [`RedbOptions::inline`](super::RedbOptions::inline)) each request is a batch of its
//! own, run by its caller.

use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender, TryRecvError};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use ::redb::Database;
use tokio::sync::oneshot;

use super::rows::{Rows, WriteError};
use super::state::{Core, State};
use crate::resource::ResourceError;

/// The most requests in one durable commit, and the most bytes of rows that they write: bounds how long the
/// first of them waits for the others, and the memory of a batch.
const BATCH_COUNT_MAX: usize = 512;
const BATCH_BYTES_MAX: usize = 32 << 20;

/// How often a failed store is opened again.
const REOPEN_INTERVAL: Duration = Duration::from_secs(1);

/// Sends the answer to the caller. If the caller is gone, the change stays.
pub(super) type Reply<T> = oneshot::Sender<Result<T, ResourceError>>;

/// A change of rows, with the way back to its caller. All changes of a batch are one redb transaction.
pub(super) trait Job: Send {
    /// The size of what it writes.
    fn byte_count(&self) -> usize;
    fn apply(&mut self, rows: &mut Rows<'_>) -> Result<(), WriteError>;
    /// The batch is durable: changes what is in memory.
    fn settle(&mut self, state: &mut State);
    fn answer(self: Box<Self>);
    fn refuse(self: Box<Self>, error: ResourceError);
}

/// A [`Job`] of two closures.
pub(super) struct Work<T, W, S> {
    pub(super) byte_count: usize,
    /// `None` once it has run. The same holds for `settle`.
    pub(super) work: Option<W>,
    pub(super) settle: Option<S>,
    /// What `work` returned, until the batch is durable.
    pub(super) result: Option<Result<T, ResourceError>>,
    pub(super) reply: Reply<T>,
}

impl<T, W, S> Job for Work<T, W, S>
where
    T: Send,
    W: FnOnce(&mut Rows<'_>) -> Result<Result<T, ResourceError>, WriteError> + Send,
    S: FnOnce(&mut State, &Result<T, ResourceError>) + Send,
{
    fn byte_count(&self) -> usize {
        self.byte_count
    }

    fn apply(&mut self, rows: &mut Rows<'_>) -> Result<(), WriteError> {
        let work = self.work.take().expect("a job is applied once");
        self.result = Some(work(rows)?);
        Ok(())
    }

    fn settle(&mut self, state: &mut State) {
        if let (Some(settle), Some(result)) = (self.settle.take(), &self.result) {
            settle(state, result);
        }
    }

    fn answer(self: Box<Self>) {
        let result = self.result.expect("a job was applied before it is answered");
        let _ = self.reply.send(result);
    }

    fn refuse(self: Box<Self>, error: ResourceError) {
        let _ = self.reply.send(Err(error));
    }
}

pub(super) enum Request {
    Job(Box<dyn Job>),
    Reopen(Reply<()>),
    Close(Reply<()>),
}

/// Fails the store if the writer panics: nobody would answer callers any more.
struct FailOnPanic<'a>(&'a Core);

impl Drop for FailOnPanic<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0
                .fail(Arc::new(std::io::Error::other("the writer thread panicked")));
        }
    }
}

/// Where requests go.
pub(super) enum Writer {
    Thread {
        /// `None` only while this is dropped.
        requests: Option<Sender<Request>>,
        thread: Option<JoinHandle<()>>,
    },
    /// The caller's own thread, one request at a time.
    Inline(Mutex<()>),
}

impl Writer {
    pub(super) fn start(core: &Arc<Core>) -> Result<Self, ResourceError> {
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

    pub(super) fn take(&self, core: &Core, request: Request) {
        match self {
            Self::Thread { requests, .. } => {
                let requests = requests.as_ref().expect("set until the drop");
                // After `close` nobody receives; the state says why.
                let _ = requests.send(request);
            }
            Self::Inline(turn) => {
                let _turn = turn.lock().unwrap_or_else(PoisonError::into_inner);
                let _guard = FailOnPanic(core);
                run_one(core, request);
            }
        }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        let Self::Thread { requests, thread } = self else {
            return;
        };
        *requests = None;
        // Waits until the writer has finished its batch and closed the file, so that the file can be opened again at
        // once. But this may run on the writer's own thread: when the writer answers a caller, it may drop that
        // caller's future, which may own the last handle.
        if let Some(thread) = thread.take()
            && thread.thread().id() != std::thread::current().id()
        {
            let _ = thread.join();
        }
    }
}

/// The thread's whole life. Ends when every handle is gone, or on `Close`.
pub(super) fn run(core: &Core, requests: &Receiver<Request>) {
    let _guard = FailOnPanic(core);
    let mut next = requests.recv().ok();
    let mut waits_since = None;
    while let Some(first) = next.take() {
        match first {
            Request::Job(first) => {
                let mut byte_count = first.byte_count();
                let mut batch = vec![first];
                while batch.len() < BATCH_COUNT_MAX && byte_count < BATCH_BYTES_MAX && next.is_none() {
                    match requests.try_recv() {
                        Ok(Request::Job(job)) => {
                            byte_count += job.byte_count();
                            batch.push(job);
                        }
                        Ok(control) => next = Some(control),
                        Err(TryRecvError::Empty | TryRecvError::Disconnected) => break,
                    }
                }
                process(core, batch);
            }
            close @ Request::Close(_) => return run_one(core, close),
            reopen => run_one(core, reopen),
        }
        if next.is_none() {
            next = next_request(core, requests, &mut waits_since);
        }
    }
    core.close();
}

/// Waits for the next request; `None` when every handle is gone. Meanwhile tries to open a failed store again: most often the disk was full, and
/// somebody makes room.
fn next_request(
    core: &Core,
    requests: &Receiver<Request>,
    waits_since: &mut Option<Instant>,
) -> Option<Request> {
    while core.state().has_failed() {
        let waited = waits_since.get_or_insert_with(Instant::now).elapsed();
        match requests.recv_timeout(REOPEN_INTERVAL.saturating_sub(waited)) {
            Ok(request) => return Some(request),
            Err(RecvTimeoutError::Disconnected) => return None,
            Err(RecvTimeoutError::Timeout) => {
                *waits_since = None;
                if core.reopen().is_ok() {
                    tracing::info!("the redb store is open again");
                }
            }
        }
    }
    requests.recv().ok()
}

fn run_one(core: &Core, request: Request) {
    match request {
        Request::Job(job) => process(core, vec![job]),
        Request::Reopen(reply) => {
            let _ = reply.send(core.reopen());
        }
        Request::Close(reply) => {
            let ended = core.state().end_error();
            core.close();
            // An error only if the store was closed before.
            let _ = reply.send(match ended {
                Some(ResourceError::Closed) => Err(ResourceError::Closed),
                _ => Ok(()),
            });
        }
    }
}

fn process(core: &Core, mut batch: Vec<Box<dyn Job>>) {
    let database = core.state().database();
    let Ok(database) = database else {
        return refuse_all(core, batch);
    };
    let written = write(core, &database, &mut batch);
    // Dropped before `fail`, which closes the database by dropping the last reference.
    drop(database);
    if let Err(error) = written {
        tracing::error!(error = %error, "a redb commit failed; the store is closed until it can be read anew");
        core.fail(Arc::new(error));
        return refuse_all(core, batch);
    }
    let mut state = core.state();
    batch.iter_mut().for_each(|job| job.settle(&mut state));
    drop(state);
    batch.into_iter().for_each(|job| job.answer());
}

fn refuse_all(core: &Core, batch: Vec<Box<dyn Job>>) {
    for job in batch {
        let error = core.state().end_error().unwrap_or(ResourceError::Closed);
        job.refuse(error);
    }
}

/// One durable commit of the whole batch, or none if no job changes a row.
fn write(core: &Core, database: &Database, batch: &mut [Box<dyn Job>]) -> Result<(), WriteError> {
    let tx = core.options.begin_write(database)?;
    let (is_dirty, has_published) = {
        let mut rows = Rows::open(core, &tx)?;
        for job in batch {
            job.apply(&mut rows)?;
        }
        (rows.is_dirty, rows.has_published)
    };
    if is_dirty {
        tx.commit().map_err(::redb::Error::from)?;
        if has_published {
            core.tell_published();
        }
    } else {
        tx.abort().map_err(::redb::Error::from)?;
    }
    Ok(())
}
