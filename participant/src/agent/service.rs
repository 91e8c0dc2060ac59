//! What all connections of an agent share.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::database::{Database, Running, TERMINATION_GRACE};
use super::protocol::{Failure, Subject};
use super::queue::{JobQueue, LINGER, StepSink, TopicHandler};
use crate::error::BoxError;
use crate::inbox::Inbox;
use crate::locks::{Lease, LeaseOptions, LockError};
use crate::outbox::store::Queue;
use crate::outbox::{Consumer, check_name};
use crate::session::Participant;
use crate::steps::external::step_queue;
use crate::stores::sql::DEFAULT_LOCK_TIMEOUT;
use crate::transaction::TransactionOptions;

/// The time for which the locks of a killed agent remain held.
const LEASE_TTL: Duration = Duration::from_secs(5);

/// Maximum number of topics and steps. Each one has a task, and stays until the agent exits.
const MAX_SUBJECTS: usize = 1024;

/// Connects an inbox to a broker.
pub type OpenSource = Box<dyn Fn(Inbox) -> BoxFuture<'static, Result<Running, BoxError>> + Send + Sync>;

type QueueMap = BTreeMap<(String, Subject), (Arc<JobQueue>, AbortOnDropHandle<()>)>;

pub(super) struct Service {
    /// Names the inbox, the steps and the barrier.
    pub(super) name: String,
    pub(super) participant: Option<Participant>,
    pub(super) databases: BTreeMap<String, Arc<dyn Database>>,
    /// The options of every transaction, except for its deadline.
    pub(super) transaction_options: TransactionOptions,
    /// Limits each of the application's waits for a lock or a connection.
    pub(super) lock_timeout: Duration,
    pub(super) shutdown: CancellationToken,
    /// Cancelled when a shutdown waits no longer for open scopes.
    pub(super) drain_ended: CancellationToken,
    pub(super) scope_count: Gauge,
    queues: Mutex<QueueMap>,
    /// The databases and steps whose subscription is stored.
    steps: Mutex<BTreeSet<(String, String)>>,
    lease: Mutex<Option<Lease>>,
}

/// Decrements a gauge when it is dropped.
pub(super) struct GaugeGuard(Gauge);

impl GaugeGuard {
    pub(super) fn new(gauge: &Gauge) -> Self {
        gauge.inc();
        Self(gauge.clone())
    }
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.0.dec();
    }
}

impl Service {
    pub(super) fn new(name: &str, participant: Option<Participant>, shutdown: CancellationToken) -> Self {
        Self {
            name: name.to_owned(),
            participant,
            databases: BTreeMap::new(),
            transaction_options: TransactionOptions::default(),
            lock_timeout: DEFAULT_LOCK_TIMEOUT,
            shutdown,
            drain_ended: CancellationToken::new(),
            scope_count: Gauge::default(),
            queues: Mutex::default(),
            steps: Mutex::default(),
            lease: Mutex::default(),
        }
    }

    pub(super) fn open_scope(&self) -> GaugeGuard {
        GaugeGuard::new(&self.scope_count)
    }

    /// Returns when a shutdown gives up on a scope with this deadline.
    pub(super) async fn drained(&self, deadline: Instant) {
        self.shutdown.cancelled().await;
        self.drain_ended
            .run_until_cancelled(sleep_until(deadline + TERMINATION_GRACE))
            .await;
    }

    /// Waits for the relays and sources to close after a shutdown.
    pub(super) async fn close_queues(&self) {
        let closing = async {
            let queues = std::mem::take(&mut *self.queues.lock().await);
            futures::future::join_all(queues.into_values().map(|(_, feeding)| feeding)).await;
        };
        _ = timeout(2 * LINGER, closing).await;
    }

    pub(super) fn participant(&self) -> Result<&Participant, Failure> {
        let text = "the agent has no coordinator, so it runs no global transactions; set its SYNOD_ENDPOINTS";
        self.participant.as_ref().ok_or_else(|| Failure::invalid(text))
    }

    /// Without a name, returns the only database.
    pub(super) fn database(&self, name: Option<&str>) -> Result<(&str, &Arc<dyn Database>), Failure> {
        let found = match name {
            Some(name) => self.databases.get_key_value(name),
            None => self
                .databases
                .first_key_value()
                .filter(|_| self.databases.len() == 1),
        };
        found
            .map(|(name, database)| (name.as_str(), database))
            .ok_or_else(|| {
                let problem = name.map_or("no database is named".to_owned(), |name| {
                    format!("there is no database {name:?}")
                });
                Failure::invalid(format!("{problem}; the agent has {:?}", self.databases.keys()))
            })
    }

    pub(super) async fn lease(&self, participant: &Participant) -> Result<Lease, LockError> {
        let mut known = self.lease.lock().await;
        if let Some(lease) = known.as_ref().filter(|lease| lease.is_alive()) {
            return Ok(lease.clone());
        }
        let options = LeaseOptions::new(LEASE_TTL).holder(format!("the agent of {}", self.name));
        Ok(known.insert(participant.lease_with(options).await?).clone())
    }

    /// Stores a step's subscription, without which it could be neither confirmed nor cancelled.
    pub(super) async fn subscribe_step(&self, database: &str, step: &str) -> Result<(), Failure> {
        let key = (database.to_owned(), step.to_owned());
        if !self.steps.lock().await.contains(&key) {
            let queue = step_queue(&self.name, step);
            check_name("step", step)
                .and(check_name("step", &queue.topic))
                .map_err(Failure::invalid)?;
            self.databases[database].subscribe(queue).await?;
            let mut known = self.steps.lock().await;
            if known.len() < MAX_SUBJECTS {
                known.insert(key);
            }
        }
        Ok(())
    }

    /// Returns the queue of a topic or step. Unless the topic has a source, its messages come from the database's own outbox.
    pub(super) async fn subscribe(
        &self,
        database: Option<&str>,
        subject: Subject,
    ) -> Result<Arc<JobQueue>, Failure> {
        let (name, database) = self.database(database)?;
        let (mut queues, key) = (self.queues.lock().await, (name.to_owned(), subject));
        if let Some((queue, _)) = queues.get(&key) {
            return Ok(queue.clone());
        } else if queues.len() >= MAX_SUBJECTS {
            return Err(Failure::invalid(format!(
                "an agent serves at most {MAX_SUBJECTS} topics and steps"
            )));
        }
        let queue = JobQueue::new(database.clone(), self.shutdown.clone());
        let consumer = match &key.1 {
            Subject::Topic(topic) => {
                let inbox = self.inbox(&queue, topic).await?;
                database
                    .subscribe(Queue {
                        consumer: self.name.clone(),
                        topic: topic.clone(),
                    })
                    .await?;
                Consumer::new(&self.name, inbox).topic(topic)
            }
            Subject::Step(step) => {
                self.subscribe_step(name, step).await?;
                let Queue { consumer, topic } = step_queue(&self.name, step);
                Consumer::new(consumer, StepSink(queue.clone())).topic(topic)
            }
        };
        // Each handler has its own timeout.
        let consumer = consumer.timeout(Duration::MAX).reserve_runs();
        let database = database.clone();
        let feeding = queue.clone().feed(move || {
            let (database, consumer) = (database.clone(), consumer.clone());
            async move { database.relay(vec![consumer]).await }.boxed()
        });
        queues.insert(
            key,
            (queue.clone(), AbortOnDropHandle::new(tokio::spawn(feeding))),
        );
        Ok(queue)
    }

    pub(super) async fn add_source(
        &self,
        database: Option<&str>,
        topic: &str,
        open: OpenSource,
    ) -> Result<Inbox, Failure> {
        let (name, database) = self.database(database)?;
        let queue = JobQueue::new(database.clone(), self.shutdown.clone());
        let inbox = self.inbox(&queue, topic).await?;
        let fed = inbox.clone();
        let feeding = AbortOnDropHandle::new(tokio::spawn(queue.clone().feed(move || open(fed.clone()))));
        let key = (name.to_owned(), Subject::Topic(topic.to_owned()));
        match self.queues.lock().await.insert(key, (queue, feeding)) {
            None => Ok(inbox),
            Some(_) => Err(Failure::invalid(format!("the topic `{topic}` has two sources"))),
        }
    }

    async fn inbox(&self, queue: &Arc<JobQueue>, topic: &str) -> Result<Inbox, Failure> {
        let handler = TopicHandler::new(queue.clone(), &self.name);
        Ok(queue.database.inbox(topic, Arc::new(handler)).await?)
    }
}
