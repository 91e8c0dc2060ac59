//! An open database of the agent, with the topics and steps that its workers have subscribed to.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, MutexGuard, PoisonError};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::sync::Mutex;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::database::{AgentDatabase, Running};
use super::failure::FailureReply;
use super::protocol::Subject;
use super::queue::{JobQueue, LINGER, StepSink};
use super::topic::TopicHandler;
use crate::error::BoxError;
use crate::inbox::{ExternalHandler as _, Inbox};
use crate::metrics::MessageMetrics;
use crate::outbox::store::Queue;
use crate::outbox::{Consumer, check_name};
use crate::steps::external::step_queue;

/// Maximum number of topics and steps in a database. Each one has a task, and stays until the database is closed.
const MAX_SUBJECTS: usize = 1024;

/// Connects an inbox to a broker.
pub type OpenSource = Box<dyn Fn(Inbox) -> BoxFuture<'static, Result<Running, BoxError>> + Send + Sync>;

type QueueMap = BTreeMap<Subject, (Arc<JobQueue>, AbortOnDropHandle<()>)>;

pub(super) struct ServedDatabase {
    pub(super) name: String,
    pub(super) database: Arc<dyn AgentDatabase>,
    /// Names the inbox and the steps.
    service: String,
    /// Cancelled when the database is removed, or the agent shuts down.
    closed: CancellationToken,
    /// Relays to the configured consumers.
    relay: Mutex<Option<Running>>,
    queues: Mutex<QueueMap>,
    has_source: AtomicBool,
    /// The steps whose subscription is stored.
    steps: Mutex<BTreeSet<String>>,
    metrics: std::sync::Mutex<MessageMetrics>,
}

impl ServedDatabase {
    pub(super) fn new(
        service: &str,
        database: Arc<dyn AgentDatabase>,
        relay: Running,
        has_metrics: bool,
        closed: CancellationToken,
    ) -> Arc<Self> {
        let metrics = match has_metrics {
            true => *database.metrics(),
            false => MessageMetrics::combine(std::iter::empty::<&MessageMetrics>()),
        };
        Arc::new(Self {
            name: database.name(),
            metrics: std::sync::Mutex::new(metrics),
            database,
            service: service.to_owned(),
            closed,
            relay: Mutex::new(Some(relay)),
            queues: Mutex::default(),
            has_source: AtomicBool::new(false),
            steps: Mutex::default(),
        })
    }

    pub(super) fn metrics(&self) -> MutexGuard<'_, MessageMetrics> {
        self.metrics.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether it has a source, which could not be started again after the database is closed.
    pub(super) fn has_source(&self) -> bool {
        self.has_source.load(Ordering::Relaxed)
    }

    /// Disconnects the workers, and waits for the relays and sources to close.
    pub(super) async fn close(&self) {
        self.closed.cancel();
        self.relay.lock().await.take();
        let closing = async {
            let queues = std::mem::take(&mut *self.queues.lock().await);
            futures::future::join_all(queues.into_values().map(|(_, feeding)| feeding)).await;
        };
        _ = timeout(2 * LINGER, closing).await;
    }

    /// Stores a step's subscription, without which it could be neither confirmed nor cancelled.
    pub(super) async fn subscribe_step(&self, step: &str) -> Result<(), FailureReply> {
        if !self.steps.lock().await.contains(step) {
            let queue = step_queue(&self.service, step);
            check_name("step", step)
                .and(check_name("step", &queue.topic))
                .map_err(FailureReply::invalid)?;
            self.database.subscribe(queue).await?;
            let mut known = self.steps.lock().await;
            if known.len() < MAX_SUBJECTS {
                known.insert(step.to_owned());
            }
        }
        Ok(())
    }

    /// Returns the queue of a topic or step. Unless the topic has a source, its messages come from the database's own outbox.
    pub(super) async fn subscribe(&self, subject: Subject) -> Result<Arc<JobQueue>, FailureReply> {
        let mut queues = self.queues.lock().await;
        if let Some((queue, _)) = queues.get(&subject) {
            return Ok(queue.clone());
        } else if queues.len() >= MAX_SUBJECTS {
            return Err(FailureReply::invalid(format!(
                "an agent serves at most {MAX_SUBJECTS} topics and steps in a database"
            )));
        }
        let queue = JobQueue::new(self.database.clone(), self.closed.clone());
        let consumer = match &subject {
            Subject::Topic(topic) => {
                let handler = TopicHandler::new(queue.clone(), &self.service, topic);
                let inbox = self.database.inbox(topic, handler.clone()).await?;
                let subscription = Queue {
                    consumer: self.service.clone(),
                    topic: topic.clone(),
                };
                self.database.subscribe(subscription).await?;
                Consumer::new(&self.service, inbox)
                    .topic(topic)
                    .observe_reads(move |delivery| handler.expect(delivery))
            }
            Subject::Step(step) => {
                self.subscribe_step(step).await?;
                let Queue { consumer, topic } = step_queue(&self.service, step);
                Consumer::new(consumer, StepSink(queue.clone())).topic(topic)
            }
        };
        // Each handler has its own timeout.
        let consumer = consumer.timeout(std::time::Duration::MAX).reserve_runs();
        let database = self.database.clone();
        let feeding = queue.clone().feed(move || {
            let (database, consumer) = (database.clone(), consumer.clone());
            async move { database.relay(vec![consumer]).await }.boxed()
        });
        queues.insert(
            subject,
            (queue.clone(), AbortOnDropHandle::new(tokio::spawn(feeding))),
        );
        Ok(queue)
    }

    pub(super) async fn add_source(&self, topic: &str, open: OpenSource) -> Result<Inbox, FailureReply> {
        self.has_source.store(true, Ordering::Relaxed);
        let queue = JobQueue::new(self.database.clone(), self.closed.clone());
        let handler = TopicHandler::new(queue.clone(), &self.service, topic);
        let inbox = self.database.inbox(topic, handler).await?;
        let fed = inbox.clone();
        let feeding = AbortOnDropHandle::new(tokio::spawn(queue.clone().feed(move || open(fed.clone()))));
        let subject = Subject::Topic(topic.to_owned());
        if self
            .queues
            .lock()
            .await
            .insert(subject, (queue, feeding))
            .is_some()
        {
            return Err(FailureReply::invalid(format!(
                "the topic `{topic}` has two sources"
            )));
        }
        self.metrics().add_inbox(&inbox);
        Ok(inbox)
    }
}
