//! Hands messages, confirms and cancels to the application's workers, which pull them.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use futures::future::BoxFuture;
use serde::Deserialize;
use serde_json::value::RawValue;
use synod_participant_core::inbox::{FREE_TRANSIENT_ATTEMPTS, admit};
use tokio::sync::{Mutex, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, timeout};

use super::database::{Database, Running};
use super::protocol::AppError;
use super::reply::JobDescription;
use crate::error::BoxError;
use crate::inbox::store::digest;
use crate::inbox::{DEFAULT_HANDLER_TIMEOUT, Delivery, variant};
use crate::outbox::{SendError, SendErrorKind};
use crate::steps::{Phase, StepId};

/// How long a job waits for a worker. With the handler's timeout, it must be below a consumer's.
const PICKUP_TIMEOUT: Duration = Duration::from_secs(15);

/// How long a relay or source continues without a worker, which may only be reconnecting.
const LINGER: Duration = Duration::from_secs(1);

const OPEN_RETRY_DELAY: Duration = Duration::from_secs(2);

pub(super) struct Job {
    pub(super) description: JobDescription,
    /// For a message, the identity under which it is recorded.
    pub(super) record: Option<Delivery>,
    pub(super) done: oneshot::Sender<Option<AppError>>,
    queued_at: Instant,
}

/// The jobs of one topic or step.
pub(super) struct JobQueue {
    pub(super) database: Arc<dyn Database>,
    sender: mpsc::Sender<Job>,
    receiver: Mutex<mpsc::Receiver<Job>>,
    worker_count: watch::Sender<usize>,
}

/// A connection that has subscribed to a queue.
pub(super) struct Worker(pub(super) Arc<JobQueue>);

impl Worker {
    pub(super) fn new(queue: Arc<JobQueue>) -> Self {
        queue.worker_count.send_modify(|count| *count += 1);
        Self(queue)
    }

    /// Cancel safe.
    pub(super) async fn next(&self) -> Job {
        let mut jobs = self.0.receiver.lock().await;
        loop {
            let job = jobs.recv().await.expect("the queue has a sender");
            if job.queued_at.elapsed() > PICKUP_TIMEOUT {
                _ = job.done.send(Some(AppError {
                    retryable: true,
                    ..AppError::new(ALL_BUSY)
                }));
            } else if !job.done.is_closed() {
                return job;
            }
        }
    }
}

const ALL_BUSY: &str = "all workers of the application are busy";

impl Drop for Worker {
    fn drop(&mut self) {
        self.0.worker_count.send_modify(|count| *count -= 1);
    }
}

/// The stored body of a confirm or cancel.
#[derive(Deserialize)]
struct StepBody<'a> {
    id: StepId,
    phase: Phase,
    #[serde(borrow)]
    input: &'a RawValue,
    output: Option<&'a RawValue>,
}

impl JobQueue {
    pub(super) fn new(database: Arc<dyn Database>) -> Arc<Self> {
        let (sender, receiver) = mpsc::channel(1);
        Arc::new(Self {
            database,
            sender,
            receiver: Mutex::new(receiver),
            worker_count: watch::Sender::new(0),
        })
    }

    /// Keeps a relay or source open while a worker is connected. Otherwise it would hold a lease or partition that another
    /// agent could serve.
    pub(super) async fn feed(
        self: Arc<Self>,
        open: impl Fn() -> BoxFuture<'static, Result<Running, BoxError>>,
    ) {
        let mut count = self.worker_count.subscribe();
        loop {
            _ = count.wait_for(|&count| count > 0).await;
            match open().await {
                Ok(_running) => {
                    while *count.borrow() > 0 {
                        _ = count.wait_for(|&count| count == 0).await;
                        sleep(LINGER).await;
                    }
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot receive messages; retrying");
                    sleep(OPEN_RETRY_DELAY).await;
                }
            }
        }
    }

    /// Returns the error that the worker reported, if any.
    async fn run(
        &self,
        description: JobDescription,
        record: Option<Delivery>,
    ) -> Result<Option<AppError>, SendError> {
        let (done, result) = oneshot::channel();
        let job = Job {
            description,
            record,
            done,
            queued_at: Instant::now(),
        };
        let running = async {
            _ = self.sender.send(job).await;
            result.await
        };
        let mut count = self.worker_count.subscribe();
        let crashed = || {
            SendError::new(
                SendErrorKind::Interrupted,
                "the application disconnected during the handler",
            )
        };
        tokio::select! {
            biased;
            result = timeout(PICKUP_TIMEOUT + DEFAULT_HANDLER_TIMEOUT + LINGER, running) => match result {
                Ok(Ok(Some(error))) if error.message == ALL_BUSY => Err(SendError::unavailable(error)),
                Ok(result) => result.map_err(|_| crashed()),
                Err(_) => Err(SendError::unavailable(ALL_BUSY)),
            },
            _ = count.wait_for(|&count| count == 0) => Err(SendError::unavailable("no worker is connected to the agent")),
        }
    }

    /// Has a worker apply a message, and returns whether it was a duplicate. Only its deduplication row is proof (T24).
    pub(super) async fn apply(&self, inbox: &str, delivery: Delivery) -> Result<bool, SendError> {
        let find = async |record: &Delivery| {
            let found = self.database.scripts().find_applied(inbox, record).await;
            found.map_err(|error| {
                SendError::unavailable(format!("the inbox's database is unavailable: {error}"))
            })
        };
        let (mut stored, horizon) = find(&delivery).await?;
        let is_conflict = stored.is_some_and(|stored| stored != digest(&delivery));
        let record = if is_conflict {
            variant(&delivery)
        } else {
            delivery.clone()
        };
        if is_conflict {
            (stored, _) = find(&record).await?;
        }
        if stored.is_some() {
            return Ok(true);
        }
        admit(&delivery, horizon, is_conflict)?;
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
        let result = self.run(message, Some(record.clone())).await;
        if find(&record).await?.0 == Some(digest(&record)) {
            return Ok(false);
        }
        Err(match result? {
            None => SendError::rejected(
                "the handler reported success, but committed nothing; it must enlist its database",
            ),
            Some(error) if error.permanent => SendError::permanent(error),
            Some(error) if error.is_transient() && delivery.attempt <= FREE_TRANSIENT_ATTEMPTS => {
                SendError::unavailable(error)
            }
            Some(error) => SendError::rejected(error),
        })
    }

    /// Has a worker confirm or cancel a step. Only the step can tell a final rejection from an outage.
    pub(super) async fn finish_step(&self, delivery: Delivery) -> Result<(), SendError> {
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
        match self.run(step, None).await? {
            None => Ok(()),
            Some(error) if error.permanent => Err(SendError::permanent(error)),
            Some(error) => Err(SendError::unavailable(error)),
        }
    }
}
