//! Hands messages, confirms and cancels to the application's workers, which pull them.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use serde::Deserialize;
use serde_json::value::RawValue;
use synod_participant_core::inbox::MAX_BATCH_LEN;
use synod_proto::ids::Gtid;
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::app_error::AppError;
use super::database::{AgentDatabase, Running};
use super::reply::JobDescription;
use super::workers::{CountGuard, WorkerTracker};
use crate::error::BoxError;
use crate::inbox::Delivery;
use crate::outbox::{SendError, SendErrorKind, Sink, sink_fn};
use crate::steps::{Phase, StepId};

/// While a worker runs one job, the next is waiting for it, or the previous one is checked for having committed.
const JOBS_PER_WORKER: usize = 2;

/// How long a job waits while no worker asks for one, or is within its handler's timeout.
const PICKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a relay or source continues without a worker, which may only be reconnecting. At a shutdown, it records the last
/// results in this time.
pub(super) const LINGER: Duration = Duration::from_secs(1);

const OPEN_RETRY_DELAY: Duration = Duration::from_secs(2);

const NO_WORKER: &str = "no worker is connected to the agent";

pub(super) struct Job {
    pub(super) description: JobDescription,
    /// For messages, the identities under which they are recorded. Empty for a confirm or cancel.
    pub(super) records: Arc<[Delivery]>,
    pub(super) done: oneshot::Sender<JobResult>,
}

/// What a worker has reported.
pub(super) enum JobResult {
    /// Its receipt proves that the handler's transaction has committed, and will survive a failover (T24).
    Committed,
    /// It reports success without such a proof.
    Succeeded,
    Failed(AppError),
    /// The coordinator has committed the transaction of a transactional consumer. Its databases may not have yet.
    Decided(Gtid),
    FailedInTransaction {
        error: SendError,
        may_have_run_step: bool,
    },
}

/// What a worker's handler takes, and in which kind of transaction it runs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum WorkerKind {
    /// One message, confirm or cancel.
    Single,
    Batch,
    /// One message, as the initiator of a global transaction.
    Transactional,
}

/// A job belongs to the worker that succeeds in sending on this channel. Closing it withdraws the job.
type Pickup = oneshot::Sender<()>;

/// The jobs of one topic or step.
pub(super) struct JobQueue {
    pub(super) database: Arc<dyn AgentDatabase>,
    sender: mpsc::Sender<(Job, Pickup)>,
    receiver: Mutex<mpsc::Receiver<(Job, Pickup)>>,
    workers: WorkerTracker,
    /// Cancelled when the database is removed, or the agent shuts down.
    pub(super) closed: CancellationToken,
}

/// A connection that has subscribed to a queue.
pub(super) struct Worker {
    pub(super) queue: Arc<JobQueue>,
    pub(super) handler_timeout: Duration,
    pub(super) kind: WorkerKind,
    _counts: Vec<CountGuard>,
}

impl Worker {
    pub(super) fn new(queue: Arc<JobQueue>, handler_timeout: Duration, kind: WorkerKind) -> Self {
        let mut counts = Vec::new();
        if kind == WorkerKind::Transactional {
            counts.push(queue.workers.add(|counts| &mut counts.transactional));
        }
        if kind != WorkerKind::Batch {
            counts.push(queue.workers.add(|counts| &mut counts.without_batches));
        }
        // It is counted last and ends first, so the other counts are complete while it is connected.
        counts.insert(0, queue.workers.add(|counts| &mut counts.connected));
        Self {
            queue,
            handler_timeout,
            kind,
            _counts: counts,
        }
    }

    /// Cancel safe.
    pub(super) async fn next(&self) -> Job {
        let _idle = self.queue.workers.add(|counts| &mut counts.idle);
        let mut jobs = self.queue.receiver.lock().await;
        loop {
            let (job, pickup) = jobs.recv().await.expect("the queue has a sender");
            if pickup.send(()).is_err() {
                continue;
            }
            if job.records.len() <= 1 || self.kind == WorkerKind::Batch {
                return job;
            }
            // The batch was formed before this worker connected. Its messages are now handed out one by one.
            let refusal = AppError::new("the worker takes no batches");
            _ = job.done.send(JobResult::Failed(refusal));
        }
    }
}

impl JobQueue {
    pub(super) fn new(database: Arc<dyn AgentDatabase>, closed: CancellationToken) -> Arc<Self> {
        let (sender, receiver) = mpsc::channel(1);
        Arc::new(Self {
            database,
            sender,
            receiver: Mutex::new(receiver),
            workers: WorkerTracker::default(),
            closed,
        })
    }

    /// Keeps a relay or source open while a worker is connected. Otherwise it would hold a lease or partition that another
    /// agent could serve. Returns when it is closed after a shutdown.
    pub(super) async fn feed(
        self: Arc<Self>,
        open: impl Fn() -> BoxFuture<'static, Result<Running, BoxError>>,
    ) {
        loop {
            tokio::select! {
                biased;
                () = self.closed.cancelled() => return,
                () = self.workers.until(|counts| counts.connected > 0) => {}
            }
            match open().await {
                Ok(_running) => {
                    self.workers
                        .until_lasting(LINGER, |counts| counts.connected == 0)
                        .await;
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot receive messages; retrying");
                    sleep(OPEN_RETRY_DELAY).await;
                }
            }
        }
    }

    /// Stops the relay while the application is down. It would otherwise use up its probe, which is the only attempt that
    /// counts against a message that crashes the application.
    pub(super) fn check_connected(&self) -> Result<(), BoxError> {
        match self.workers.counts().connected {
            0 => Err(NO_WORKER.into()),
            _ => Ok(()),
        }
    }

    pub(super) fn capacity(&self) -> usize {
        JOBS_PER_WORKER * self.workers.counts().connected.max(1)
    }

    /// Returns whether a global transaction may have applied one of the topic's messages.
    pub(super) fn may_be_transactional(&self) -> bool {
        let counts = self.workers.counts();
        counts.transactional > 0 || counts.connected == 0
    }

    /// Returns the number of messages that every worker accepts in one job.
    pub(super) fn batch_len_limit(&self) -> usize {
        match self.workers.counts().without_batches {
            0 => MAX_BATCH_LEN,
            _ => 1,
        }
    }

    /// Returns once, for a whole `period`, a worker has been waiting for a job or none has been working.
    pub(super) async fn underused_for(&self, period: Duration) {
        self.workers
            .until_lasting(period, |counts| counts.idle > 0 || counts.busy == 0)
            .await;
    }

    /// Once a worker has the job, only its handler's timeout applies.
    pub(super) async fn run(
        &self,
        description: JobDescription,
        records: Arc<[Delivery]>,
    ) -> Result<JobResult, SendError> {
        let (done, result) = oneshot::channel();
        self.hand_over(Job {
            description,
            records,
            done,
        })
        .await?;
        let _busy = self.workers.add(|counts| &mut counts.busy);
        result.await.map_err(|_| {
            SendError::new(
                SendErrorKind::Interrupted,
                "the application disconnected during the handler",
            )
        })
    }

    /// Waits until a worker takes the job, for as long as one can be expected to.
    async fn hand_over(&self, job: Job) -> Result<(), SendError> {
        let (pickup, mut picked_up) = oneshot::channel();
        let offering = async {
            _ = self.sender.send((job, pickup)).await;
            _ = (&mut picked_up).await;
        };
        let unresponsive = self
            .workers
            .until_lasting(PICKUP_TIMEOUT, |counts| counts.idle + counts.busy == 0);
        let reason = tokio::select! {
            biased;
            () = self.closed.cancelled() => "the agent is shutting down, or has removed the database",
            () = offering => return Ok(()),
            () = self.workers.until(|counts| counts.connected == 0) => NO_WORKER,
            () = unresponsive => "the application's workers do not respond",
        };
        picked_up.close();
        picked_up.try_recv().map_err(|_| SendError::unavailable(reason))
    }
}

/// Has workers confirm or cancel a step.
#[derive(Clone)]
pub(super) struct StepSink(pub(super) Arc<JobQueue>);

/// The stored body of a confirm or cancel.
#[derive(Deserialize)]
struct StepBody<'a> {
    id: StepId,
    phase: Phase,
    #[serde(borrow)]
    input: &'a RawValue,
    output: Option<&'a RawValue>,
}

impl Sink for StepSink {
    async fn send(&self, run: Vec<Delivery>) -> Result<(), SendError> {
        let sink = self.clone();
        sink_fn(move |delivery| sink.clone().finish(delivery))
            .send(run)
            .await
    }

    async fn ready(&self, _topic: &str) -> Result<(), BoxError> {
        self.0.check_connected()
    }

    fn max_concurrent_runs(&self) -> usize {
        self.0.capacity()
    }

    fn is_local(&self) -> bool {
        true
    }
}

impl StepSink {
    /// Only the step can tell a final rejection from an outage.
    async fn finish(self, delivery: Delivery) -> Result<(), SendError> {
        let body = serde_json::from_slice(&delivery.body);
        let StepBody {
            id,
            phase,
            input,
            output,
        } =
            body.map_err(|error| SendError::rejected(format!("cannot decode the step's message: {error}")))?;
        let step = JobDescription::Step {
            id,
            phase,
            key: id.idempotency_key(phase),
            input: input.get().to_owned(),
            output: output.map_or("null", RawValue::get).to_owned(),
            headers: delivery.headers,
        };
        match self.0.run(step, Arc::default()).await? {
            JobResult::Committed | JobResult::Succeeded => Ok(()),
            JobResult::Failed(error) if error.permanent => Err(SendError::permanent(error)),
            JobResult::Failed(error) => Err(SendError::unavailable(error)),
            JobResult::Decided(_) | JobResult::FailedInTransaction { .. } => {
                unreachable!("only a topic has transactional workers")
            }
        }
    }
}
