//! The storage thread, which owns a replica's log.
//!
//! It writes batches, with one write and one sync for each. It also looks up reads, and a second thread carries them
//! out, so that a peer's catch-up delays no acknowledgement. A third, short-lived thread makes the next segment. A
//! fourth runs the core's [checkpoint tasks](super::checkpoints::CheckpointTasks), and starts threads that write, verify or remove
//! checkpoints. The driver sends it commands by a channel; the answer to an append means that the batch is synced.
//!
//! While this thread is idle, a caller that has nothing else to do may write in its own thread
//! ([`Storage::append_now`]), which saves two hand-offs.
//!
//! The thread starts before the replica. Stopping it waits until nothing writes any more: only then may another one
//! start on the same directory.

use super::checkpoints::Lender;
use super::disk::Disk;
use super::segment::Segment;
use super::{CheckpointTasks, Log, LogError, ReadError, ReadPlan};
use crate::error_text::chain;
use std::cell::Cell;
use std::fmt;
use std::io;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use synod_coordinator_core::durable::Batch;
use synod_coordinator_core::effects::CheckpointTask;
use synod_coordinator_core::paxos::{Accepted, Slot};
use synod_coordinator_core::replica::{Input, Kept};
use tokio::sync::oneshot;
use tokio::time::sleep;

/// The most reads that wait. A read that is refused is a peer's catch-up, and the peer asks again.
const READ_COUNT_MAX: usize = 64;
/// How long to wait after a failed preparation of a segment before the next try, while the current one has room.
const PREPARE_RETRY: Duration = Duration::from_secs(1);

/// The longest pause between two pieces of a checkpoint: with it, the largest checkpoint takes a minute.
const PIECE_PAUSE_MAX: Duration = Duration::from_millis(8);

/// See [`Storage::SLOW_WRITE`].
const SLOW_PAUSE: Duration = Duration::from_secs(1);

/// A running storage thread. Dropping it stops the thread, and waits until it has ended.
pub struct Storage {
    to: To,
    thread: Option<JoinHandle<()>>,
}

impl fmt::Debug for Storage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Storage")
    }
}

type AppendNow = Arc<dyn Fn(&Batch) -> Option<Result<(), LogError>> + Send + Sync>;

/// Where the commands are carried out.
#[derive(Clone)]
enum To {
    Thread {
        commands: mpsc::Sender<Command>,
        /// Appends on their way to the thread or being done by it.
        append_count: Arc<AtomicUsize>,
        append_now: AppendNow,
    },
    /// The task that waits for the answer, after this latency.
    Caller(Arc<dyn Fn(Command) + Send + Sync>, Duration),
}

/// A command that is not carried out drops its `answer`.
enum Command {
    Append {
        batch: Arc<Batch>,
        answer: oneshot::Sender<Result<(), LogError>>,
    },
    Read {
        range: RangeInclusive<Slot>,
        bytes_max: usize,
        is_scrub: bool,
        answer: oneshot::Sender<ReadAnswer>,
    },
    CheckpointTask(Sent),
    Stop {
        answer: Option<oneshot::Sender<Result<(), LogError>>>,
    },
}

/// A checkpoint task, and the channel for its result.
type Sent = (CheckpointTask, oneshot::Sender<Option<Input>>);
type ReadAnswer = Result<Vec<Accepted>, ReadError>;
type Preparing<F> = JoinHandle<Result<Segment<F>, LogError>>;

impl Storage {
    /// If a write in the caller's thread took longer than this, the next ones go to the storage thread for a second: a
    /// disk that stalls must not hold up the caller again and again.
    pub const SLOW_WRITE: Duration = Duration::from_millis(20);

    /// Starts the thread.
    ///
    /// # Errors
    /// The operating system gives no thread.
    pub fn start<D: Disk>(log: Log<D>) -> io::Result<Self> {
        let (commands, receiver) = mpsc::channel();
        let (reads, reads_receiver) = mpsc::sync_channel(READ_COUNT_MAX);
        let reader = spawn("synod-log-read", move || run_reads::<D>(&reads_receiver))?;
        let own_checkpoint_tasks = CheckpointTasks::new(&log);
        let shared = Arc::new(Shared(Mutex::new(Some(Worker {
            log,
            reads,
            preparing: None,
            prepare_after: None,
            slow_until: None,
        }))));
        let (checkpoint_tasks, checkpoint_tasks_receiver) = mpsc::channel();
        let is_stopping = Arc::new(AtomicBool::new(false));
        let (lender, may_end) = (shared.clone(), is_stopping.clone());
        let runner = spawn("synod-tasks", move || {
            run_checkpoint_tasks(
                &checkpoint_tasks_receiver,
                own_checkpoint_tasks,
                &lender,
                &may_end,
            );
        })?;
        let append_count = Arc::new(AtomicUsize::new(0));
        let (worker, counted) = (shared.clone(), append_count.clone());
        let thread = spawn("synod-log", move || {
            let answer = worker.run(&receiver, &counted, &checkpoint_tasks);
            is_stopping.store(true, Ordering::Release);
            drop(checkpoint_tasks);
            runner.join().ok();
            // The log is closed, and its files are released, before the caller of `stop` gets the answer.
            let result = worker
                .lock()
                .take()
                .map_or(Err(LogError::Stopped), Worker::finish);
            reader.join().ok();
            if let Some(answer) = answer {
                answer.send(result).ok();
            }
        })?;
        Ok(Self {
            to: To::Thread {
                commands,
                append_count,
                append_now: Arc::new(move |batch| shared.0.try_lock().ok()?.as_mut()?.append_now(batch)),
            },
            thread: Some(thread),
        })
    }

    /// Without a thread: each batch is written by the task that awaits it, after `latency` of tokio's time. For a
    /// simulation, whose virtual time would run ahead of a thread. A write whose future is dropped is lost, as by a
    /// crash.
    pub fn inline<D: Disk>(log: Log<D>, latency: Duration) -> Self {
        let checkpoint_tasks = CheckpointTasks::new(&log);
        let open = Mutex::new(Some((log, checkpoint_tasks)));
        let run = move |command| {
            // If a command panicked half way, the log is used as it is.
            let mut open = open.lock().unwrap_or_else(PoisonError::into_inner);
            let Some((log, checkpoint_tasks)) = &mut *open else {
                return;
            };
            match command {
                Command::Append { batch, answer } => drop(answer.send(log.append(&batch))),
                Command::Read {
                    range,
                    bytes_max,
                    is_scrub: _,
                    answer,
                } => drop(answer.send(log.read_range(range, bytes_max))),
                Command::CheckpointTask((task, answer)) => drop(answer.send(checkpoint_tasks.run(task, log))),
                Command::Stop { answer } => {
                    let closed = open.take().map_or(Err(LogError::Stopped), |(log, _)| log.close());
                    drop(answer.map(|answer| answer.send(closed)));
                }
            }
        };
        Self {
            to: To::Caller(Arc::new(run), latency),
            thread: None,
        }
    }

    /// Writes and syncs a batch. The future may be dropped; the write goes on. Batches are written in the order of the
    /// calls.
    ///
    /// # Errors
    /// As [`Log::append`]; [`LogError::Stopped`] also after a panic: the batch may be on disk or not.
    pub fn append(
        &self,
        batch: Arc<Batch>,
    ) -> impl Future<Output = Result<(), LogError>> + Send + 'static + use<> {
        self.to.append(batch)
    }

    /// Appends after a pause, for a batch that found no room.
    pub fn append_after(
        &self,
        pause: Duration,
        batch: Arc<Batch>,
    ) -> impl Future<Output = Result<(), LogError>> + Send + 'static + use<> {
        let to = self.to.clone();
        async move {
            sleep(pause).await;
            to.append(batch).await
        }
    }

    /// Writes and syncs a batch in the caller's thread, and blocks it meanwhile. Returns `None`, and does nothing, if
    /// the write would wait for another one or for a new segment, or if the disk was slow lately. For a follower: all
    /// that it could do meanwhile waits for this very sync.
    pub fn append_now(&self, batch: &Batch) -> Option<Result<(), LogError>> {
        match &self.to {
            To::Thread {
                append_now,
                append_count,
                ..
            } if append_count.load(Ordering::Acquire) == 0 => append_now(batch),
            To::Thread { .. } | To::Caller(..) => None,
        }
    }

    /// As [`Log::read_range`], while writes go on. A scrub looks for rot, so it reads from the disk and not from the
    /// page cache.
    ///
    /// # Errors
    /// A value cannot be read, or too many reads wait.
    pub fn read_range(
        &self,
        range: RangeInclusive<Slot>,
        bytes_max: usize,
        is_scrub: bool,
    ) -> impl Future<Output = Result<Vec<Accepted>, ReadError>> + Send + 'static + use<> {
        let (answer, answered) = oneshot::channel();
        let command = Command::Read {
            range,
            bytes_max,
            is_scrub,
            answer,
        };
        let answered = self.to.give(command, answered);
        async move { answered.await.unwrap_or(Err(ReadError::Stopped)) }
    }

    /// Runs a checkpoint task while writes go on. Resolves to the input that the core gets from it, if any.
    pub fn run_checkpoint_task(
        &self,
        task: CheckpointTask,
    ) -> impl Future<Output = Option<Input>> + Send + 'static + use<> {
        // The core waits for the answer to these checkpoint tasks, so it gets one even if a thread panicked or could not start.
        let unanswered = match &task {
            CheckpointTask::Checkpoint(_) => {
                Some(Input::Checkpointed(Err("no thread has written it".to_owned())))
            }
            CheckpointTask::Keep(_) => Some(Input::Kept(Kept::Nothing)),
            CheckpointTask::Verify => Some(Input::Verified(true)),
            CheckpointTask::Forget | CheckpointTask::Read { .. } => None,
        };
        let (answer, answered) = oneshot::channel();
        let answered = self.to.give(Command::CheckpointTask((task, answer)), answered);
        async move { answered.await.unwrap_or(unanswered) }
    }

    /// Finishes all writes, marks the orderly end ([`Log::close`]) and stops the thread. Closes every file before it
    /// returns.
    ///
    /// # Errors
    /// The log failed, now or earlier.
    pub async fn stop(mut self) -> Result<(), LogError> {
        let (answer, answered) = oneshot::channel();
        let answered = self.to.give(Command::Stop { answer: Some(answer) }, answered);
        let result = answered.await.unwrap_or(Err(LogError::Stopped));
        // The thread has sent its last answer, or has panicked: this does not block for long.
        self.join();
        result
    }

    fn join(&mut self) {
        if let Some(thread) = self.thread.take() {
            // A panic was told to whoever waited for an answer, and is printed by the panic hook.
            thread.join().ok();
        }
    }
}

impl Drop for Storage {
    fn drop(&mut self) {
        if let To::Thread { commands, .. } = &self.to {
            commands.send(Command::Stop { answer: None }).ok();
        }
        self.join();
    }
}

impl To {
    fn append(
        &self,
        batch: Arc<Batch>,
    ) -> impl Future<Output = Result<(), LogError>> + Send + 'static + use<> {
        let (answer, answered) = oneshot::channel();
        let answered = self.give(Command::Append { batch, answer }, answered);
        async move { answered.await.unwrap_or(Err(LogError::Stopped)) }
    }

    /// Has a command carried out. Resolves to its answer, or to `None` if nobody has carried it out.
    fn give<T: Send + 'static>(
        &self,
        command: Command,
        answered: oneshot::Receiver<T>,
    ) -> impl Future<Output = Option<T>> + Send + 'static + use<T> {
        let later = match self {
            Self::Thread {
                commands,
                append_count,
                ..
            } => {
                if matches!(command, Command::Append { .. }) {
                    append_count.fetch_add(1, Ordering::AcqRel);
                }
                commands.send(command).ok();
                None
            }
            Self::Caller(run, latency) => Some((run.clone(), *latency, command)),
        };
        async move {
            if let Some((run, latency, command)) = later {
                sleep(latency).await;
                run(command);
            }
            answered.await.ok()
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
struct Worker<D: Disk> {
    log: Log<D>,
    reads: mpsc::SyncSender<(ReadPlan<D>, oneshot::Sender<ReadAnswer>)>,
    preparing: Option<Preparing<D::File>>,
    /// Set after a try that failed.
    prepare_after: Option<Instant>,
    slow_until: Option<Instant>,
}

type StopAnswer = Option<oneshot::Sender<Result<(), LogError>>>;

/// The worker, shared by the storage thread and the driver's; `None` once it has stopped. Both need it at the same time
/// only while a peer's catch-up is looked up.
#[derive(Debug)]
struct Shared<D: Disk>(Mutex<Option<Worker<D>>>);

impl<D: Disk> Shared<D> {
    /// A panic under this lock ends the storage thread or the replica, so nobody takes a half-done write for a success.
    fn lock(&self) -> MutexGuard<'_, Option<Worker<D>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Carries out commands until one says stop.
    fn run(
        &self,
        receiver: &mpsc::Receiver<Command>,
        append_count: &AtomicUsize,
        checkpoint_tasks: &mpsc::Sender<Sent>,
    ) -> StopAnswer {
        // `Storage` sends `Stop` when it is dropped. If the channel closes without that, nobody waits for an answer.
        while let Ok(command) = receiver.recv() {
            match command {
                Command::Stop { answer } => return answer,
                Command::CheckpointTask(sent) => drop(checkpoint_tasks.send(sent)),
                Command::Append { batch, answer } => {
                    let mut worker = self.lock();
                    let worker = worker.as_mut()?;
                    let result = worker.append(&batch);
                    append_count.fetch_sub(1, Ordering::AcqRel);
                    // A driver that has gone away needs no answer.
                    answer.send(result).ok();
                    worker.prepare();
                }
                Command::Read {
                    range,
                    bytes_max,
                    is_scrub,
                    answer,
                } => self.lock().as_ref()?.read(range, bytes_max, is_scrub, answer),
            }
        }
        None
    }
}

impl<D: Disk> Lender<D> for Arc<Shared<D>> {
    fn lend<R>(&self, look: impl FnOnce(&mut Log<D>) -> R) -> Option<R> {
        self.lock().as_mut().map(|worker| look(&mut worker.log))
    }
}

impl<D: Disk> Worker<D> {
    fn append_now(&mut self, batch: &Batch) -> Option<Result<(), LogError>> {
        let begun = Instant::now();
        if self.log.rolls_for(batch) || self.slow_until.is_some_and(|until| begun < until) {
            return None;
        }
        let result = self.append(batch);
        self.prepare();
        self.slow_until = (begun.elapsed() > Storage::SLOW_WRITE).then(|| begun + SLOW_PAUSE);
        Some(result)
    }

    fn append(&mut self, batch: &Batch) -> Result<(), LogError> {
        let is_ready = self.preparing.as_ref().is_some_and(JoinHandle::is_finished);
        if is_ready || self.log.rolls_for(batch) {
            self.await_preparation();
        }
        self.log.append(batch)
    }

    fn read(
        &self,
        range: RangeInclusive<Slot>,
        bytes_max: usize,
        is_scrub: bool,
        answer: oneshot::Sender<ReadAnswer>,
    ) {
        let refused = match self.log.plan_read(range, bytes_max) {
            Ok(mut plan) => {
                plan.reader.drops_cached = is_scrub;
                match self.reads.try_send((plan, answer)) {
                    Ok(()) => return,
                    Err(mpsc::TrySendError::Full((_, answer))) => (answer, ReadError::Busy),
                    Err(mpsc::TrySendError::Disconnected((_, answer))) => (answer, ReadError::Stopped),
                }
            }
            Err(error) => (answer, error),
        };
        let (answer, error) = refused;
        answer.send(Err(error)).ok();
    }

    /// Starts preparing the next segment, if it is time.
    fn prepare(&mut self) {
        let is_waiting =
            self.preparing.is_some() || self.prepare_after.is_some_and(|after| Instant::now() < after);
        if is_waiting {
            return;
        }
        if let Some(preparation) = self.log.preparation() {
            // Without a thread the segment is made when it is needed: slower, not wrong.
            self.preparing = spawn("synod-log-next", move || preparation.run()).ok();
        }
    }

    /// Waits for the segment that is being prepared, if one is.
    fn await_preparation(&mut self) {
        let Some(preparing) = self.preparing.take() else {
            return;
        };
        match preparing.join().unwrap_or(Err(LogError::Stopped)) {
            Ok(segment) => {
                self.prepare_after = None;
                self.log.adopt(segment);
            }
            Err(error) => {
                // Not yet a failure of the log: nothing was written that anybody waits for. When the segment is
                // needed, its creation is tried once more, and that answer counts.
                if self.prepare_after.is_none() {
                    tracing::warn!(
                        error = chain(&error),
                        "the next log segment cannot be made: free space in the data directory before the present one is full"
                    );
                }
                self.prepare_after = Some(Instant::now() + PREPARE_RETRY);
            }
        }
    }

    fn finish(mut self) -> Result<(), LogError> {
        self.await_preparation();
        self.log.close()
    }
}

/// The thread that runs checkpoint tasks. Those that take long run in further threads: peers may ask for pieces meanwhile.
fn run_checkpoint_tasks<D: Disk>(
    receiver: &mpsc::Receiver<Sent>,
    mut checkpoint_tasks: CheckpointTasks<D>,
    log: &Arc<Shared<D>>,
    is_stopping: &Arc<AtomicBool>,
) {
    // A new checkpoint does not wait while those on disk are verified, which may take minutes.
    let [mut writing, mut verifying]: [Option<JoinHandle<()>>; 2] = [None, None];
    while let Ok((task, answer)) = receiver.recv() {
        if is_stopping.load(Ordering::Acquire) {
            break;
        }
        if matches!(task, CheckpointTask::Read { .. } | CheckpointTask::Keep(_)) {
            let told = checkpoint_tasks.run_beside(task, log, &|| !is_stopping.load(Ordering::Acquire));
            answer.send(told).ok();
            continue;
        }
        let is_verifying = matches!(task, CheckpointTask::Verify);
        let running = if is_verifying {
            &mut verifying
        } else {
            &mut writing
        };
        match running.take() {
            // The core gave up waiting for this thread while the disk was full. The new checkpoint task counts as done.
            Some(thread) if is_verifying && !thread.is_finished() => {
                *running = Some(thread);
                continue;
            }
            // The core asks for a checkpoint, and after its answer for the removal of what it replaces: one at a time.
            Some(thread) => drop(thread.join()),
            None => {}
        }
        let (log, is_stopping) = (log.clone(), is_stopping.clone());
        let Some(mut checkpoint_tasks) = log.lend(|log| CheckpointTasks::new(log)) else {
            break;
        };
        // Done here: the new thread has the lowest priority, and must not hold the lock that writes wait for.
        let useless = match task {
            CheckpointTask::Forget => log.lend(Log::give_up),
            _ => None,
        };
        // If no thread can start, the answer's sender is dropped, as by a panic: there is no checkpoint.
        *running = spawn("synod-checkpoint", move || {
            yield_to_others();
            let resumed_at = Cell::new(Instant::now());
            let may_go_on = || {
                let is_free = || !is_stopping.load(Ordering::Acquire);
                if is_verifying {
                    return is_free() && pause_while(is_free);
                }
                // Pauses twice as long as it wrote, 8 ms at most, so that the disk is mostly free for the log.
                std::thread::sleep((2 * resumed_at.get().elapsed()).min(PIECE_PAUSE_MAX));
                resumed_at.set(Instant::now());
                is_free()
            };
            let told = match useless {
                Some(useless) => {
                    checkpoint_tasks.remove(useless, &may_go_on);
                    None
                }
                None => checkpoint_tasks.run_beside(task, &log, &may_go_on),
            };
            answer.send(told).ok();
        })
        .ok();
    }
    for thread in [writing, verifying].into_iter().flatten() {
        thread.join().ok();
    }
}

/// Pauses for a second before each megabyte of a checkpoint that is verified, so that this reads at most 86 GB a day.
/// Ends early if the replica stops.
fn pause_while(is_free: impl Fn() -> bool) -> bool {
    (0..20).all(|_| {
        std::thread::sleep(Duration::from_millis(50));
        is_free()
    })
}

/// Gives this thread the lowest priority: a checkpoint must not hold up decisions.
#[cfg(target_os = "linux")]
fn yield_to_others() {
    const LEAST_URGENT: i32 = 19;
    // Linux has a priority for each thread. Without it the work is the same.
    rustix::process::setpriority_process(Some(rustix::thread::gettid()), LEAST_URGENT).ok();
}

#[cfg(not(target_os = "linux"))]
fn yield_to_others() {}

/// The thread that reads: ends when the storage thread has dropped its end of the channel.
fn run_reads<D: Disk>(receiver: &mpsc::Receiver<(ReadPlan<D>, oneshot::Sender<ReadAnswer>)>) {
    while let Ok((plan, answer)) = receiver.recv() {
        answer.send(plan.run()).ok();
    }
}
