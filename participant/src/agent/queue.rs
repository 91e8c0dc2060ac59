//! Hands messages, confirms and cancels to the application's workers, which pull them.

use std::collections::btree_map::{BTreeMap, Entry};
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use futures::future::BoxFuture;
use serde::Deserialize;
use serde_json::value::RawValue;
use synod_participant_core::inbox::{DeduplicationRow, HandlerFailure, InboxAction, decide};
use synod_proto::ids::UnixMillis;
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::database::{Database, Running};
use super::protocol::AppError;
use super::reply::JobDescription;
use super::workers::{CountGuard, WorkerTracker};
use crate::error::BoxError;
use crate::inbox::store::digest;
use crate::inbox::{Delivery, ExternalHandler, database_unavailable, variant};
use crate::outbox::{SendError, SendErrorKind, Sink, sink_fn};
use crate::steps::{Phase, StepId};

/// While a worker runs one job, the next is checked for being a duplicate, or the previous one for having committed.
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
    /// For a message, the identity under which it is recorded.
    pub(super) record: Option<Delivery>,
    pub(super) done: oneshot::Sender<Option<AppError>>,
}

/// A job belongs to the worker that succeeds in sending on this channel. Closing it withdraws the job.
type Pickup = oneshot::Sender<()>;

/// The jobs of one topic or step.
pub(super) struct JobQueue {
    pub(super) database: Arc<dyn Database>,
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
    _connected: CountGuard,
}

impl Worker {
    pub(super) fn new(queue: Arc<JobQueue>, handler_timeout: Duration) -> Self {
        Self {
            _connected: queue.workers.add(|counts| &mut counts.connected),
            queue,
            handler_timeout,
        }
    }

    /// Cancel safe.
    pub(super) async fn next(&self) -> Job {
        let _idle = self.queue.workers.add(|counts| &mut counts.idle);
        let mut jobs = self.queue.receiver.lock().await;
        loop {
            let (job, pickup) = jobs.recv().await.expect("the queue has a sender");
            if pickup.send(()).is_ok() {
                return job;
            }
        }
    }
}

impl JobQueue {
    pub(super) fn new(database: Arc<dyn Database>, closed: CancellationToken) -> Arc<Self> {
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
    fn check_connected(&self) -> Result<(), BoxError> {
        match self.workers.counts().connected {
            0 => Err(NO_WORKER.into()),
            _ => Ok(()),
        }
    }

    fn capacity(&self) -> usize {
        JOBS_PER_WORKER * self.workers.counts().connected.max(1)
    }

    /// Returns the error that the worker reported, if any. Once a worker has the job, only its handler's timeout applies.
    async fn run(
        &self,
        description: JobDescription,
        record: Option<Delivery>,
    ) -> Result<Option<AppError>, SendError> {
        let (done, result) = oneshot::channel();
        self.hand_over(Job {
            description,
            record,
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

/// The source and the id of a message.
type MessageIdentity = (String, String);

/// Has workers apply the messages of a topic.
pub(super) struct TopicHandler {
    queue: Arc<JobQueue>,
    inbox: String,
    /// See [`ExternalHandler::completion`].
    running: std::sync::Mutex<BTreeMap<MessageIdentity, CancellationToken>>,
}

/// Lists a message as running until it is dropped.
struct RunningMessage<'a>(&'a TopicHandler, MessageIdentity);

impl Drop for RunningMessage<'_> {
    fn drop(&mut self) {
        if let Some(completion) = self.0.running().remove(&self.1) {
            completion.cancel();
        }
    }
}

#[tonic::async_trait]
impl ExternalHandler for TopicHandler {
    async fn apply(&self, delivery: Delivery) -> Result<bool, SendError> {
        let _running = self.wait_for_turn(identity(&delivery)).await;
        self.apply_unless_duplicate(delivery).await
    }

    fn check_connected(&self) -> Result<(), BoxError> {
        self.queue.check_connected()
    }

    fn capacity(&self) -> usize {
        self.queue.capacity()
    }

    async fn underused_for(&self, period: Duration) {
        let workers = &self.queue.workers;
        workers
            .until_lasting(period, |counts| counts.idle > 0 || counts.busy == 0)
            .await;
    }

    fn completion(&self, delivery: &Delivery) -> Option<CancellationToken> {
        self.running().get(&identity(delivery)).cloned()
    }
}

impl TopicHandler {
    pub(super) fn new(queue: Arc<JobQueue>, inbox: &str) -> Self {
        Self {
            queue,
            inbox: inbox.to_owned(),
            running: std::sync::Mutex::default(),
        }
    }

    /// Waits for earlier deliveries of the same message, which a sender repeats when its own timeout expires.
    async fn wait_for_turn(&self, message: MessageIdentity) -> RunningMessage<'_> {
        loop {
            let earlier = match self.running().entry(message.clone()) {
                Entry::Occupied(earlier) => earlier.get().clone(),
                Entry::Vacant(entry) => {
                    entry.insert(CancellationToken::new());
                    return RunningMessage(self, message);
                }
            };
            earlier.cancelled().await;
        }
    }

    /// Only the deduplication row proves that a worker has applied the message (T24).
    async fn apply_unless_duplicate(&self, delivery: Delivery) -> Result<bool, SendError> {
        let (mut record, mut is_variant) = (delivery.clone(), false);
        loop {
            let (row, horizon) = self.look_up(&record).await?;
            match decide(&delivery, row, horizon, is_variant)? {
                InboxAction::Apply => break,
                InboxAction::Skip => return Ok(true),
                InboxAction::LookUpVariant => (record, is_variant) = (variant(&delivery), true),
            }
        }
        let message = JobDescription::Message {
            source: delivery.source,
            id: delivery.id,
            topic: delivery.topic,
            key: BASE64.encode(&delivery.key),
            body: BASE64.encode(&delivery.body),
            headers: delivery.headers,
            time_ms: delivery.time.map(|time| time.0),
            attempt: delivery.attempt,
        };
        let result = self.queue.run(message, Some(record.clone())).await;
        let (row, _) = self.look_up(&record).await?;
        if row.proves_applied(&record) {
            return Ok(false);
        }
        let Some(error) = result? else {
            return Err(SendError::rejected(
                "the handler reported success, but committed nothing; it must enlist its database",
            ));
        };
        let failure = match &error {
            error if error.is_outage() => HandlerFailure::Outage,
            error if error.permanent => HandlerFailure::Permanent,
            error if error.is_transient() => HandlerFailure::Transient,
            _ => HandlerFailure::Other,
        };
        Err(SendError::new(failure.error_kind(delivery.attempt), error))
    }

    /// Returns the row under a delivery's identity, and the inbox's horizon.
    async fn look_up(&self, record: &Delivery) -> Result<(DeduplicationRow, UnixMillis), SendError> {
        let found = self
            .queue
            .database
            .scripts()
            .find_applied(&self.inbox, record)
            .await;
        let (stored, horizon) = found.map_err(|error| database_unavailable(&error))?;
        let row = match stored {
            None => DeduplicationRow::Missing,
            Some(stored) if stored == digest(record) => DeduplicationRow::SameContent,
            Some(_) => DeduplicationRow::OtherContent,
        };
        Ok((row, horizon))
    }

    fn running(&self) -> MutexGuard<'_, BTreeMap<MessageIdentity, CancellationToken>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn identity(delivery: &Delivery) -> MessageIdentity {
    (delivery.source.clone(), delivery.id.clone())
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
        match self.0.run(step, None).await? {
            None => Ok(()),
            Some(error) if error.permanent => Err(SendError::permanent(error)),
            Some(error) => Err(SendError::unavailable(error)),
        }
    }
}
