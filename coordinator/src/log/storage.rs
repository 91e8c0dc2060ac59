//! The storage thread, which owns a replica's log.
//!
//! It appends batches, with one write and one sync each. It also resolves reads, which a second thread
//! executes so that a peer's catch-up does not delay acknowledgements. A third, short-lived thread
//! preallocates the next segment. A fourth runs the core's [checkpoint
//! tasks](super::checkpoints::CheckpointTasks), and spawns threads to write, verify or remove checkpoints.
//! The driver sends commands over a channel; the response to an append means that the batch is synced.
//!
//! While the storage thread is idle, a caller with nothing else to do may write on its own thread
//! ([`Storage::append_now`]), which saves two thread handoffs.
//!
//! The thread starts before the replica. Stopping it waits for all writes to finish; only then may another
//! start on the same directory.

use super::checkpoints::LogAccess;
use super::disk::Disk;
use super::segment::Segment;
use super::{CheckpointTasks, Log, LogError, ReadError, ReadPlan};
use crate::error_text::format_error;
use std::cell::Cell;
use std::fmt;
use std::io;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use synod_coordinator_core::durable::WriteBatch;
use synod_coordinator_core::effects::CheckpointTask;
use synod_coordinator_core::paxos::{AcceptedValue, Slot};
use synod_coordinator_core::replica::{ReplicaInput, StoreChunkResult};
use tokio::sync::oneshot;
use tokio::time::sleep;

/// Maximum number of queued reads. A rejected read is a peer's catch-up request, which the peer retries.
const MAX_READS: usize = 64;
/// Delay before retrying a failed segment preallocation, while the current segment still has space.
const PREALLOCATION_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Maximum delay between two chunks of a checkpoint. At this rate, the largest checkpoint takes a minute.
const MAX_CHUNK_DELAY: Duration = Duration::from_millis(8);

/// See [`Storage::SLOW_WRITE`].
const SLOW_WRITE_COOLDOWN: Duration = Duration::from_secs(1);

/// Handle to the storage thread. Dropping it stops the thread and waits for it to exit.
pub struct Storage {
    executor: StorageExecutor,
    thread: Option<JoinHandle<()>>,
}

impl fmt::Debug for Storage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Storage")
    }
}

/// The time that an append took, without its wait in the queue.
type AppendResult = Result<Duration, LogError>;
type AppendNow = Arc<dyn Fn(&WriteBatch) -> Option<AppendResult> + Send + Sync>;

/// The executor of storage commands.
#[derive(Clone)]
enum StorageExecutor {
    Thread {
        commands: mpsc::Sender<StorageCommand>,
        /// Number of appends queued for the thread or in progress on it.
        append_count: Arc<AtomicUsize>,
        append_now: AppendNow,
    },
    /// Commands run on the awaiting task, after the given latency.
    Inline(Arc<dyn Fn(StorageCommand) + Send + Sync>, Duration),
}

/// A request to the storage thread. A command that is not executed drops its `responder`.
enum StorageCommand {
    Append {
        batch: Arc<WriteBatch>,
        responder: oneshot::Sender<AppendResult>,
    },
    Read {
        range: RangeInclusive<Slot>,
        max_bytes: usize,
        is_scrub: bool,
        responder: oneshot::Sender<ReadResult>,
    },
    CheckpointTask(CheckpointRequest),
    Stop {
        responder: Option<oneshot::Sender<Result<(), LogError>>>,
    },
}

/// A checkpoint task and the channel for its result.
type CheckpointRequest = (CheckpointTask, oneshot::Sender<Option<ReplicaInput>>);
type ReadResult = Result<Vec<AcceptedValue>, ReadError>;
type PreallocationHandle<F> = JoinHandle<Result<Segment<F>, LogError>>;

impl Storage {
    /// If a write on the caller's thread takes longer than this, writes go to the storage thread for the next
    /// second, so that a stalling disk does not block the caller repeatedly.
    pub const SLOW_WRITE: Duration = Duration::from_millis(20);

    /// Starts the storage thread.
    ///
    /// # Errors
    ///
    /// Fails if a thread cannot be spawned.
    pub fn start<D: Disk>(log: Log<D>) -> io::Result<Self> {
        let (commands, receiver) = mpsc::channel();
        let (reads, reads_receiver) = mpsc::sync_channel(MAX_READS);
        let reader = spawn("synod-log-read", move || run_reads::<D>(&reads_receiver))?;
        let own_checkpoint_tasks = CheckpointTasks::new(&log);
        let shared = Arc::new(SharedWorker(Mutex::new(Some(StorageWorker {
            log,
            reads,
            preallocating: None,
            preallocate_after: None,
            slow_until: None,
        }))));
        let (checkpoint_tasks, checkpoint_tasks_receiver) = mpsc::channel();
        let is_stopping = Arc::new(AtomicBool::new(false));
        let (log_access, stop_flag) = (shared.clone(), is_stopping.clone());
        let runner = spawn("synod-tasks", move || {
            run_checkpoint_tasks(
                &checkpoint_tasks_receiver,
                own_checkpoint_tasks,
                &log_access,
                &stop_flag,
            );
        })?;
        let append_count = Arc::new(AtomicUsize::new(0));
        let (worker, counted) = (shared.clone(), append_count.clone());
        let thread = spawn("synod-log", move || {
            let responder = worker.run(&receiver, &counted, &checkpoint_tasks);
            is_stopping.store(true, Ordering::Release);
            drop(checkpoint_tasks);
            runner.join().ok();
            // Close the log and release its files before responding to the caller of `stop`.
            let result = worker
                .lock()
                .take()
                .map_or(Err(LogError::Stopped), StorageWorker::finish);
            reader.join().ok();
            if let Some(responder) = responder {
                responder.send(result).ok();
            }
        })?;
        Ok(Self {
            executor: StorageExecutor::Thread {
                commands,
                append_count,
                append_now: Arc::new(move |batch| shared.0.try_lock().ok()?.as_mut()?.append_now(batch)),
            },
            thread: Some(thread),
        })
    }

    /// Creates a storage without threads: each batch is written by the task that awaits it, after `latency`
    /// of tokio time. This is for simulations, whose virtual time would outrun a thread. Dropping a write's
    /// future loses the write, as a crash would.
    pub fn inline<D: Disk>(log: Log<D>, latency: Duration) -> Self {
        let checkpoint_tasks = CheckpointTasks::new(&log);
        let open = Mutex::new(Some((log, checkpoint_tasks)));
        let run = move |command| {
            // If a command panicked midway, the log is used as it is.
            let mut open = open.lock().unwrap_or_else(PoisonError::into_inner);
            let Some((log, checkpoint_tasks)) = &mut *open else {
                return;
            };
            match command {
                StorageCommand::Append { batch, responder } => {
                    drop(responder.send(log.append(&batch).map(|()| latency)));
                }
                StorageCommand::Read {
                    range,
                    max_bytes,
                    is_scrub: _,
                    responder,
                } => drop(responder.send(log.read_range(range, max_bytes))),
                StorageCommand::CheckpointTask((task, responder)) => {
                    drop(responder.send(checkpoint_tasks.run(task, log)));
                }
                StorageCommand::Stop { responder } => {
                    let closed = open.take().map_or(Err(LogError::Stopped), |(log, _)| log.close());
                    drop(responder.map(|responder| responder.send(closed)));
                }
            }
        };
        Self {
            executor: StorageExecutor::Inline(Arc::new(run), latency),
            thread: None,
        }
    }

    /// Writes and syncs a batch, and returns how long that took. Dropping the future does not cancel the write.
    /// Batches are written in call order.
    ///
    /// # Errors
    ///
    /// The same as for [`Log::append`]. [`LogError::Stopped`] is also returned after a panic, in which case
    /// the batch may or may not be durable.
    pub fn append(
        &self,
        batch: Arc<WriteBatch>,
    ) -> impl Future<Output = AppendResult> + Send + 'static + use<> {
        self.executor.append(batch)
    }

    /// Appends after a delay. Used to retry a batch after the disk was full.
    pub fn append_after(
        &self,
        pause: Duration,
        batch: Arc<WriteBatch>,
    ) -> impl Future<Output = AppendResult> + Send + 'static + use<> {
        let executor = self.executor.clone();
        async move {
            sleep(pause).await;
            executor.append(batch).await
        }
    }

    /// Writes and syncs a batch on the caller's thread, blocking it. Returns `None` without writing if the
    /// write would have to wait for another write or a new segment, or if the disk was recently slow.
    /// Intended for followers, whose other work all depends on this sync.
    pub fn append_now(&self, batch: &WriteBatch) -> Option<AppendResult> {
        match &self.executor {
            StorageExecutor::Thread {
                append_now,
                append_count,
                ..
            } if append_count.load(Ordering::Acquire) == 0 => append_now(batch),
            StorageExecutor::Thread { .. } | StorageExecutor::Inline(..) => None,
        }
    }

    /// Like [`Log::read_range`], concurrently with writes. A scrub checks for corruption, so it bypasses the
    /// page cache.
    ///
    /// # Errors
    ///
    /// Fails if a value is unreadable or too many reads are queued.
    pub fn read_range(
        &self,
        range: RangeInclusive<Slot>,
        max_bytes: usize,
        is_scrub: bool,
    ) -> impl Future<Output = Result<Vec<AcceptedValue>, ReadError>> + Send + 'static + use<> {
        let (responder, response) = oneshot::channel();
        let command = StorageCommand::Read {
            range,
            max_bytes,
            is_scrub,
            responder,
        };
        let response = self.executor.submit(command, response);
        async move { response.await.unwrap_or(Err(ReadError::Stopped)) }
    }

    /// Runs a checkpoint task concurrently with writes. Resolves to the resulting input for the core, if any.
    pub fn run_checkpoint_task(
        &self,
        task: CheckpointTask,
    ) -> impl Future<Output = Option<ReplicaInput>> + Send + 'static + use<> {
        // The core waits for the results of these tasks, so it must get one even if a thread panicked or
        // failed to spawn.
        let fallback = match &task {
            CheckpointTask::Checkpoint(_) => Some(ReplicaInput::Checkpointed(Err(
                "the checkpoint thread did not complete".to_owned(),
            ))),
            CheckpointTask::Store(_) => Some(ReplicaInput::ChunkStored(StoreChunkResult::Failed)),
            CheckpointTask::Verify => Some(ReplicaInput::Verified(true)),
            CheckpointTask::Compact | CheckpointTask::Read { .. } => None,
        };
        let (responder, response) = oneshot::channel();
        let response = self
            .executor
            .submit(StorageCommand::CheckpointTask((task, responder)), response);
        async move { response.await.unwrap_or(fallback) }
    }

    /// Completes all writes, marks the graceful shutdown ([`Log::close`]) and stops the thread. All files are
    /// closed when this returns.
    ///
    /// # Errors
    ///
    /// Fails if the log has failed, now or earlier.
    pub async fn stop(mut self) -> Result<(), LogError> {
        let (responder, response) = oneshot::channel();
        let response = self.executor.submit(
            StorageCommand::Stop {
                responder: Some(responder),
            },
            response,
        );
        let result = response.await.unwrap_or(Err(LogError::Stopped));
        // The thread has sent its last response or panicked, so this does not block for long.
        self.join();
        result
    }

    fn join(&mut self) {
        if let Some(thread) = self.thread.take() {
            // A panic has already reached any waiting caller as an error, and the panic hook prints it.
            thread.join().ok();
        }
    }
}

impl Drop for Storage {
    fn drop(&mut self) {
        if let StorageExecutor::Thread { commands, .. } = &self.executor {
            commands.send(StorageCommand::Stop { responder: None }).ok();
        }
        self.join();
    }
}

impl StorageExecutor {
    fn append(&self, batch: Arc<WriteBatch>) -> impl Future<Output = AppendResult> + Send + 'static + use<> {
        let (responder, response) = oneshot::channel();
        let response = self.submit(StorageCommand::Append { batch, responder }, response);
        async move { response.await.unwrap_or(Err(LogError::Stopped)) }
    }

    /// Submits a command. Resolves to its response, or to `None` if it was not executed.
    fn submit<T: Send + 'static>(
        &self,
        command: StorageCommand,
        response: oneshot::Receiver<T>,
    ) -> impl Future<Output = Option<T>> + Send + 'static + use<T> {
        let later = match self {
            Self::Thread {
                commands,
                append_count,
                ..
            } => {
                if matches!(command, StorageCommand::Append { .. }) {
                    append_count.fetch_add(1, Ordering::AcqRel);
                }
                commands.send(command).ok();
                None
            }
            Self::Inline(run, latency) => Some((run.clone(), *latency, command)),
        };
        async move {
            if let Some((run, latency, command)) = later {
                sleep(latency).await;
                run(command);
            }
            response.await.ok()
        }
    }
}

fn spawn<R: Send + 'static>(
    name: &str,
    body: impl FnOnce() -> R + Send + 'static,
) -> io::Result<JoinHandle<R>> {
    std::thread::Builder::new().name(name.to_owned()).spawn(body)
}

#[derive(Debug)]
struct StorageWorker<D: Disk> {
    log: Log<D>,
    reads: mpsc::SyncSender<(ReadPlan<D>, oneshot::Sender<ReadResult>)>,
    preallocating: Option<PreallocationHandle<D::File>>,
    /// Earliest time of the next preallocation, set after a failed attempt.
    preallocate_after: Option<Instant>,
    slow_until: Option<Instant>,
}

type StopResponder = Option<oneshot::Sender<Result<(), LogError>>>;

/// The worker, shared by the storage thread and the driver's thread; `None` once stopped. The lock is
/// contended only while a catch-up read is resolved.
#[derive(Debug)]
struct SharedWorker<D: Disk>(Mutex<Option<StorageWorker<D>>>);

impl<D: Disk> SharedWorker<D> {
    /// Ignores poisoning: a panic under this lock stops the storage thread or the replica, so a partial write
    /// is never reported as a success.
    fn lock(&self) -> MutexGuard<'_, Option<StorageWorker<D>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Executes commands until it receives `Stop`.
    fn run(
        &self,
        receiver: &mpsc::Receiver<StorageCommand>,
        append_count: &AtomicUsize,
        checkpoint_tasks: &mpsc::Sender<CheckpointRequest>,
    ) -> StopResponder {
        // `Storage` sends `Stop` when dropped. If the channel closes without it, no caller is waiting.
        while let Ok(command) = receiver.recv() {
            match command {
                StorageCommand::Stop { responder } => return responder,
                StorageCommand::CheckpointTask(sent) => drop(checkpoint_tasks.send(sent)),
                StorageCommand::Append { batch, responder } => {
                    let mut worker = self.lock();
                    let worker = worker.as_mut()?;
                    let result = worker.append(&batch);
                    append_count.fetch_sub(1, Ordering::AcqRel);
                    // Ignore the error if the driver has gone away.
                    responder.send(result).ok();
                    worker.start_preallocation();
                }
                StorageCommand::Read {
                    range,
                    max_bytes,
                    is_scrub,
                    responder,
                } => self.lock().as_ref()?.read(range, max_bytes, is_scrub, responder),
            }
        }
        None
    }
}

impl<D: Disk> LogAccess<D> for Arc<SharedWorker<D>> {
    fn with_log<R>(&self, f: impl FnOnce(&mut Log<D>) -> R) -> Option<R> {
        self.lock().as_mut().map(|worker| f(&mut worker.log))
    }
}

impl<D: Disk> StorageWorker<D> {
    fn append_now(&mut self, batch: &WriteBatch) -> Option<AppendResult> {
        let started_at = Instant::now();
        if self.log.rolls_for(batch) || self.slow_until.is_some_and(|until| started_at < until) {
            return None;
        }
        let result = self.append(batch);
        self.start_preallocation();
        self.slow_until =
            (started_at.elapsed() > Storage::SLOW_WRITE).then(|| started_at + SLOW_WRITE_COOLDOWN);
        Some(result)
    }

    fn append(&mut self, batch: &WriteBatch) -> AppendResult {
        let started_at = Instant::now();
        let is_ready = self.preallocating.as_ref().is_some_and(JoinHandle::is_finished);
        if is_ready || self.log.rolls_for(batch) {
            self.await_preallocation();
        }
        self.log.append(batch).map(|()| started_at.elapsed())
    }

    fn read(
        &self,
        range: RangeInclusive<Slot>,
        max_bytes: usize,
        is_scrub: bool,
        responder: oneshot::Sender<ReadResult>,
    ) {
        let rejected = match self.log.plan_read(range, max_bytes) {
            Ok(mut plan) => {
                plan.reader.bypass_cache = is_scrub;
                match self.reads.try_send((plan, responder)) {
                    Ok(()) => return,
                    Err(mpsc::TrySendError::Full((_, responder))) => (responder, ReadError::Busy),
                    Err(mpsc::TrySendError::Disconnected((_, responder))) => (responder, ReadError::Stopped),
                }
            }
            Err(error) => (responder, error),
        };
        let (responder, error) = rejected;
        responder.send(Err(error)).ok();
    }

    /// Starts preallocating the next segment if it is due.
    fn start_preallocation(&mut self) {
        let is_waiting = self.preallocating.is_some()
            || self.preallocate_after.is_some_and(|after| Instant::now() < after);
        if is_waiting {
            return;
        }
        if let Some(preallocation) = self.log.preallocation() {
            // If no thread can be spawned, the segment is created on demand, which is slower but correct.
            self.preallocating = spawn("synod-log-next", move || preallocation.run()).ok();
        }
    }

    /// Waits for a running preallocation, if there is one.
    fn await_preallocation(&mut self) {
        let Some(preallocating) = self.preallocating.take() else {
            return;
        };
        match preallocating.join().unwrap_or(Err(LogError::Stopped)) {
            Ok(segment) => {
                self.preallocate_after = None;
                self.log.adopt(segment);
            }
            Err(error) => {
                // The log has not failed yet, since no write depends on this segment. Creation is retried
                // when the segment is needed, and that result is final.
                if self.preallocate_after.is_none() {
                    tracing::warn!(
                        error = format_error(&error),
                        "cannot create the next log segment; free space in the data directory before \
                         the current segment is full"
                    );
                }
                self.preallocate_after = Some(Instant::now() + PREALLOCATION_RETRY_DELAY);
            }
        }
    }

    fn finish(mut self) -> Result<(), LogError> {
        self.await_preallocation();
        self.log.close()
    }
}

/// Body of the thread that runs checkpoint tasks. Slow tasks get their own threads, so that peers can fetch
/// chunks meanwhile.
fn run_checkpoint_tasks<D: Disk>(
    receiver: &mpsc::Receiver<CheckpointRequest>,
    mut checkpoint_tasks: CheckpointTasks<D>,
    log: &Arc<SharedWorker<D>>,
    is_stopping: &Arc<AtomicBool>,
) {
    // Separate threads, so that a new checkpoint does not wait for verification, which may take minutes.
    let [mut writing, mut verifying]: [Option<JoinHandle<()>>; 2] = [None, None];
    while let Ok((task, responder)) = receiver.recv() {
        if is_stopping.load(Ordering::Acquire) {
            break;
        }
        if matches!(task, CheckpointTask::Read { .. } | CheckpointTask::Store(_)) {
            let input =
                checkpoint_tasks.run_concurrently(task, log, &|| !is_stopping.load(Ordering::Acquire));
            responder.send(input).ok();
            continue;
        }
        let is_verifying = matches!(task, CheckpointTask::Verify);
        let running = if is_verifying {
            &mut verifying
        } else {
            &mut writing
        };
        match running.take() {
            // The core stopped waiting for this thread while the disk was full. Treat the new task as
            // completed.
            Some(thread) if is_verifying && !thread.is_finished() => {
                *running = Some(thread);
                continue;
            }
            // The core requests a checkpoint and only then the removal of what it replaces, so these run one
            // at a time.
            Some(thread) => drop(thread.join()),
            None => {}
        }
        let (log, is_stopping) = (log.clone(), is_stopping.clone());
        let Some(mut checkpoint_tasks) = log.with_log(|log| CheckpointTasks::new(log)) else {
            break;
        };
        // Compact here: the new thread has the lowest priority, and must not hold the lock that writes need.
        let obsolete = match task {
            CheckpointTask::Compact => log.with_log(Log::compact),
            _ => None,
        };
        // If the thread cannot be spawned, the response sender is dropped as in a panic, and no checkpoint is
        // written.
        *running = spawn("synod-checkpoint", move || {
            lower_priority();
            let resumed_at = Cell::new(Instant::now());
            let should_continue = || {
                let is_running = || !is_stopping.load(Ordering::Acquire);
                if is_verifying {
                    return is_running() && throttle_verification(is_running);
                }
                // Sleep twice as long as the write took, up to 8 ms, so that the disk is mostly available to
                // the log.
                std::thread::sleep((2 * resumed_at.get().elapsed()).min(MAX_CHUNK_DELAY));
                resumed_at.set(Instant::now());
                is_running()
            };
            let input = match obsolete {
                Some(obsolete) => {
                    checkpoint_tasks.remove(obsolete, &should_continue);
                    None
                }
                None => checkpoint_tasks.run_concurrently(task, &log, &should_continue),
            };
            responder.send(input).ok();
        })
        .ok();
    }
    for thread in [writing, verifying].into_iter().flatten() {
        thread.join().ok();
    }
}

/// Sleeps for a second before each megabyte of verification, which limits it to 86 GB per day. Returns
/// `false` early if the replica is stopping.
fn throttle_verification(is_running: impl Fn() -> bool) -> bool {
    (0..20).all(|_| {
        std::thread::sleep(Duration::from_millis(50));
        is_running()
    })
}

/// Gives the current thread the lowest priority, so that checkpoints do not delay decisions.
#[cfg(target_os = "linux")]
fn lower_priority() {
    const LOWEST_PRIORITY: i32 = 19;
    // Linux priorities are per thread. A failure affects only scheduling.
    rustix::process::setpriority_process(Some(rustix::thread::gettid()), LOWEST_PRIORITY).ok();
}

#[cfg(not(target_os = "linux"))]
fn lower_priority() {}

/// Body of the reader thread. Exits when the storage thread drops its end of the channel.
fn run_reads<D: Disk>(receiver: &mpsc::Receiver<(ReadPlan<D>, oneshot::Sender<ReadResult>)>) {
    while let Ok((plan, responder)) = receiver.recv() {
        responder.send(plan.run()).ok();
    }
}
