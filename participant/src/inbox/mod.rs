//! The inbox, or idempotent consumer: applies each message exactly once.
//!
//! A handler's writes and a deduplication row for its message commit in one local transaction, so a redelivery is
//! detected whoever crashes.
//!
//! ```no_run
//! use synod::inbox::Inbox;
//! use synod::stores::redb::RedbDatabase;
//!
//! # async fn run() -> Result<(), synod::BoxError> {
//! let billing = RedbDatabase::open("billing.redb")?;
//! let inbox = Inbox::builder(&billing, "billing")
//!     .handle("orders.placed", async |message, mut tx| {
//!         let count = tx.get_u64_for_update("invoices", &message.key).await?.unwrap_or(0);
//!         tx.put_u64("invoices", &message.key, count + 1).await?;
//!         Ok(())
//!     })
//!     .open()
//!     .await?;
//! # Ok(())
//! # }
//! ```
//! | messages from | connect the inbox with | feature |
//! |---|---|---|
//! | Kafka | `synod::kafka::KafkaSource` | `kafka` |
//! | RabbitMQ | `synod::rabbitmq::RabbitMqSource` | `rabbitmq` |
//! | HTTP requests with CloudEvents | `synod::cloudevents::InboxRoute` | `http` |
//! | another broker | [`Inbox::intake`] | |
//! | another service's outbox | `Inbox::server`, a tonic service | `grpc` |
//! | an outbox in this process | [`Consumer::new`](crate::outbox::Consumer::new), since an inbox is a [`Sink`] | |
//!
//! # Guarantees
//! - **Exactly once** per inbox name, topic, source and id, for effects in this database, including messages that the
//!   handler publishes. [`InboxBuilder::handle_in_transaction`] extends that to other services. Any other effect may be
//!   repeated; pass it the message's id.
//! - **Only duplicates are dropped**, and they are [counted](Inbox::duplicate_count). A message that repeats an id with
//!   another key or body becomes a dead letter, which `requeue --force` applies.
//! - **No dependence on timing.** Deduplication rows are pruned after the [retention](InboxBuilder::retention). A
//!   message that is no newer than a pruned one is neither applied nor dropped: it becomes a dead letter, and an operator
//!   decides.
//! - **Order** per topic and key, also across several processes.
//! - **Retries.** If a handler fails, panics or times out, its writes are rolled back and the message is retried until
//!   it becomes a dead letter. That happens in the sender's outbox. A message from a broker is parked in this database
//!   instead, where [`Admin::inbox`](crate::outbox::Admin::inbox) and `synod inbox` manage it.
//! - **Outages cost no attempt**: a missing handler, and any [retryable](crate::is_retryable) error, such as a lock timeout, a
//!   deadlock or a refused connection. Return errors with `?`, not as text, so that they are recognized. Other errors cost none
//!   while several keys fail and none succeeds. A handler can also choose by returning a [`SendError`].
//! - **A slow topic delays no other.** Each topic can always run one transaction, and an inbox uses at most three quarters
//!   of the database's `max_connections`, which should be at least twice the number of topics. When a topic has committed
//!   nothing for 1 s, its messages from a broker are parked, and show in `synod inbox status`.
//!
//! # Writing handlers
//! Up to 256 messages of a topic (PostgreSQL: 64) share a transaction while the handler is fast. If one fails, or they
//! take over 1 s together, the handlers run again in smaller transactions. Up to 16 transactions per topic run
//! concurrently.
//!
//! A handler cannot undo another's work, and inherits no role, setting or savepoint. On PostgreSQL, no transaction is
//! shared if the database has a deferrable constraint or trigger, or the store an `after_connect` callback. Handlers that
//! share one still have its locks, its id, its snapshot and PostgreSQL's `now()` in common; if that matters, use
//! [`InboxBuilder::transaction_per_message`]. Each store lists the SQL that a handler must not use, and the state that
//! stays on a connection, such as MySQL's user variables.
//!
//! Keeping handlers apart costs a round trip per message. A [batch handler](InboxBuilder::handle_batch) avoids it.
//!
//! A handler that blocks its thread cannot be cancelled, and holds its transaction's locks. Its message's further attempts
//! fail without running it again. Use `tokio::task::spawn_blocking`.

#[cfg_attr(
    not(feature = "simulation"),
    allow(unreachable_pub, reason = "`simulation` exports it")
)]
mod apply;
#[cfg_attr(
    not(feature = "simulation"),
    allow(unreachable_pub, reason = "`simulation` exports it")
)]
mod errors;
mod external;
mod hung;
mod identity;
mod intake;
#[cfg(feature = "kafka")]
mod source_facts;
#[doc(hidden)]
pub mod store;
mod transaction;
pub(crate) mod transactional;
mod worker;

/// The inbox's transaction without its tasks and timers, for the simulator. Not part of the public API.
#[cfg(feature = "simulation")]
#[doc(hidden)]
pub mod simulation {
    pub use crate::inbox::apply::apply;
    pub use crate::inbox::errors::classify_handler_error;
}

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use synod_participant_core::inbox::{HandlerInput, MAX_BATCH_LEN, shared_batch_count};
use synod_participant_core::relay::{MAX_READ_COUNT, RelayOptions};
use tokio::sync::{Semaphore, oneshot};
use tokio_util::task::AbortOnDropHandle;

use crate::error::BoxError;
use crate::error::text::impl_debug_as_display;
use crate::outbox::store::OutboxTables;
use crate::outbox::{DeadLetterPolicy, SendError, Sink, check_name};
use crate::pruning::Pruner;
use crate::resource::ResourceError;
use crate::risk::{self, AcceptanceTable, RiskWatch, Usage};
use crate::transaction::{AsDatabase, Attached, Transaction, TransactionOptions};
use apply::{Applier, Handler};
use hung::HungHandlers;
use store::Retention;
use transactional::TransactionalHandler;
use worker::{TopicHandle, TopicWorker};

pub use intake::{GAP_TOPIC, Intake};
pub use store::InboxStore;
pub use synod_participant_core::inbox::DEFECT_HEADER;
pub use synod_proto::message::Delivery;
pub use transaction::HandlerTransaction;

#[cfg(feature = "agent")]
pub(crate) use apply::SHARED_TRANSACTION_TIMEOUT;
#[cfg(feature = "agent")]
pub(crate) use errors::database_unavailable;
pub(crate) use external::ExternalHandler;
#[cfg(feature = "agent")]
pub(crate) use identity::variant;
#[cfg(feature = "kafka")]
pub(crate) use source_facts::SourceFacts;
pub(crate) use transaction::KEPT_TRANSACTION;

/// Shorter than a consumer's default timeout.
pub(crate) const DEFAULT_HANDLER_TIMEOUT: Duration = Duration::from_secs(20);

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
pub(crate) const DEFAULT_RETENTION: Duration = DAY.saturating_mul(30);

/// Longer durations are shortened to this, which keeps times within the range of SQL timestamps.
pub(crate) const MAX_DURATION: Duration = DAY.saturating_mul(365 * 50);

/// A consumer's inbox. See the [module documentation](self) for its guarantees. Cheap to clone.
#[derive(Clone)]
#[must_use]
pub struct Inbox {
    inner: Arc<InboxInner>,
}

struct InboxInner {
    name: String,
    topics: BTreeMap<String, TopicHandle>,
    /// Holds the parked messages.
    tables: Arc<dyn OutboxTables>,
    #[cfg(feature = "kafka")]
    source_facts: Arc<dyn SourceFacts>,
    /// Applies to parked messages.
    retries: RelayOptions,
    duplicate_count: Arc<AtomicU64>,
    #[cfg_attr(
        not(feature = "prometheus"),
        expect(dead_code, reason = "only metrics read it")
    )]
    pruner: Arc<Pruner>,
    _pruning: AbortOnDropHandle<()>,
    _risk_watch: Option<RiskWatch>,
}

impl std::fmt::Debug for Inbox {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Inbox")
            .field("name", &self.inner.name)
            .field("topics", &self.inner.topics.keys())
            .finish_non_exhaustive()
    }
}

impl Inbox {
    /// Starts configuring an inbox. Messages are deduplicated per `name`, so all processes of a consumer must use the
    /// same one, and it must never change. A database can hold several inboxes, but a second one for the same topic
    /// applies each message again, so an operator must [declare](crate::stores::Risk::SecondConsumer) it.
    pub fn builder<S: InboxStore>(
        database: &impl AsDatabase<Database = S>,
        name: impl Into<String>,
    ) -> InboxBuilder<S> {
        InboxBuilder {
            store: database.as_database().clone(),
            attached: database.as_attached().cloned(),
            name: name.into(),
            has_unattached_handler: false,
            handlers: BTreeMap::new(),
            handler_timeout: DEFAULT_HANDLER_TIMEOUT,
            max_batch_len: MAX_BATCH_LEN,
            retention: Retention {
                timed: DEFAULT_RETENTION,
                untimed: None,
            },
            retries: RelayOptions::default(),
        }
    }

    /// Returns the inbox's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.inner.name
    }

    /// Returns the number of duplicates that this process has dropped because their message was applied already.
    #[must_use]
    pub fn duplicate_count(&self) -> u64 {
        self.inner.duplicate_count.load(Ordering::Relaxed)
    }

    /// Returns the name, the counter of duplicates and the pruner, which do not keep the inbox running.
    #[cfg(feature = "prometheus")]
    pub(crate) fn counter(&self) -> (String, Arc<AtomicU64>, Arc<Pruner>) {
        (
            self.inner.name.clone(),
            self.inner.duplicate_count.clone(),
            self.inner.pruner.clone(),
        )
    }

    /// Returns whether the inbox has a handler for the topic.
    #[must_use]
    pub fn has_handler(&self, topic: &str) -> bool {
        self.inner.topics.contains_key(topic)
    }

    /// Returns the name of the default Kafka consumer group. Inboxes with the same name in two databases must not share
    /// one, since each would get only some of the messages.
    #[cfg(feature = "kafka")]
    pub(crate) async fn group_name(&self) -> Result<String, ResourceError> {
        Ok(format!("{}-{}", self.name(), self.inner.tables.resource().await?))
    }

    /// Returns a claim on a task that one of the processes of the inbox's database runs for all.
    #[cfg(feature = "rabbitmq")]
    pub(crate) fn task_lease(&self, task: &str, ttl: Duration) -> crate::task_lease::TaskLease {
        self.inner.tables.task_lease(task, ttl)
    }

    /// Returns the facts that a source has recorded in this inbox.
    #[cfg(feature = "kafka")]
    pub(crate) fn source_facts(&self) -> Arc<dyn SourceFacts> {
        self.inner.source_facts.clone()
    }

    fn external(&self) -> Option<&dyn ExternalHandler> {
        self.inner.topics.values().next()?.external.as_deref()
    }
}

impl Sink for Inbox {
    async fn send(&self, run: Vec<Delivery>) -> Result<(), SendError> {
        let Some(Delivery { topic, .. }) = run.first() else {
            return Ok(());
        };
        let Some(worker) = self.inner.topics.get(topic) else {
            let name = self.name();
            return Err(SendError::unavailable(format!(
                "the inbox `{name}` has no handler for the topic `{topic}`"
            )));
        };
        let (reply, result) = oneshot::channel();
        // If the worker is gone, `reply` is dropped.
        let _ = worker.runs.send((reply, run));
        result
            .await
            .unwrap_or_else(|_| Err(SendError::unavailable("the inbox is shutting down")))
    }

    async fn ready(&self, _topic: &str) -> Result<(), BoxError> {
        self.external().map_or(Ok(()), ExternalHandler::check_connected)
    }

    fn max_concurrent_runs(&self) -> usize {
        let topic = self.inner.topics.values().next();
        let capacity = topic.and_then(TopicHandle::external_capacity);
        capacity.map_or(MAX_READ_COUNT, |capacity| capacity.min(MAX_READ_COUNT))
    }

    fn is_local(&self) -> bool {
        true
    }
}

/// Configures an [`Inbox`].
#[must_use = "call `open` to create the inbox"]
pub struct InboxBuilder<S: InboxStore> {
    store: S,
    attached: Option<Attached<S>>,
    name: String,
    has_unattached_handler: bool,
    handlers: BTreeMap<String, Applier<S>>,
    handler_timeout: Duration,
    max_batch_len: usize,
    retention: Retention,
    retries: RelayOptions,
}

impl<S: InboxStore> std::fmt::Debug for InboxBuilder<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("InboxBuilder")
            .field("name", &self.name)
            .field("topics", &self.handlers.keys())
            .finish_non_exhaustive()
    }
}

impl<S: InboxStore> InboxBuilder<S> {
    /// Sets the handler of a topic. It receives the message and the local transaction for its effect.
    pub fn handle<F, Fut>(mut self, topic: impl Into<String>, handler: F) -> Self
    where
        F: Fn(Delivery, HandlerTransaction<S>) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<(), BoxError>> + Send + 'static,
    {
        let handler: Handler<S> = Arc::new(move |mut messages, tx| Box::pin(handler(messages.remove(0), tx)));
        self.handlers
            .insert(topic.into(), Applier::Handler(HandlerInput::Message, handler));
        self
    }

    /// Like [`handle`](Self::handle), but the handler receives all messages of a transaction at once: 1 to 256, without
    /// duplicates, and in order per key. They are one piece of work, so the inbox needs no round trip between them, and
    /// the handler can use set-based SQL. A key can occur several times. Success means that all of them are applied.
    ///
    /// Batches are sized to take about 200 ms, or twice as long as a single message, up to 700 ms. If one fails, panics or
    /// takes over 1 s, it is rolled back, and each of its messages runs again as a batch of one. Only a message that fails
    /// alone spends an attempt.
    ///
    /// ```no_run
    /// # async fn run(billing: synod::stores::redb::RedbDatabase) -> Result<(), synod::BoxError> {
    /// let inbox = synod::inbox::Inbox::builder(&billing, "billing")
    ///     .handle_batch("orders.placed", async |messages, mut tx| {
    ///         let count = tx.get_u64_for_update("totals", "orders").await?.unwrap_or(0);
    ///         tx.put_u64("totals", "orders", count + messages.len() as u64).await?;
    ///         Ok(())
    ///     })
    ///     .open()
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn handle_batch<F, Fut>(mut self, topic: impl Into<String>, handler: F) -> Self
    where
        F: Fn(Vec<Delivery>, HandlerTransaction<S>) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<(), BoxError>> + Send + 'static,
    {
        let handler: Handler<S> = Arc::new(move |messages, tx| Box::pin(handler(messages, tx)));
        self.handlers
            .insert(topic.into(), Applier::Handler(HandlerInput::Batch, handler));
        self
    }

    /// Like [`handle`](Self::handle), but the handler is the initiator of a global transaction, so it can make calls, run steps
    /// and take locks. The message takes effect exactly once in all of that transaction's databases. The inbox's database must
    /// be [attached](crate::Participant::attach).
    ///
    /// The inbox commits the transaction if the handler succeeds, and otherwise aborts it and retries the message. Its deadline
    /// is the [handler timeout](Self::handler_timeout), and its label `message` has the message's id. The handler is cloned for
    /// each attempt, so it can be an `async move` closure.
    ///
    /// ```no_run
    /// use synod::stores::redb::RedbDatabase;
    /// use synod::{Attached, inbox::Inbox};
    ///
    /// # async fn run(bookings: Attached<RedbDatabase>, rooms: Attached<RedbDatabase>) -> Result<(), synod::BoxError> {
    /// let inbox = Inbox::builder(&bookings, "expiry")
    ///     .handle_in_transaction("booking.expired", async move |message, txn| {
    ///         let mut tx = txn.begin(&bookings).await?;
    ///         tx.put("bookings", &message.key, "cancelled").await?;
    ///         tx.end();
    ///         let mut tx = txn.begin(&rooms).await?;
    ///         tx.delete("holds", &message.key).await?;
    ///         tx.end();
    ///         Ok(())
    ///     })
    ///     .open()
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn handle_in_transaction<F, Fut>(mut self, topic: impl Into<String>, handler: F) -> Self
    where
        F: FnOnce(Delivery, Arc<Transaction>) -> Fut + Clone + Send + Sync + 'static,
        Fut: Future<Output = Result<(), BoxError>> + Send + 'static,
    {
        let handler: TransactionalHandler = Arc::new(move |message, txn| {
            let handler = handler.clone();
            Box::pin(async move { handler(message, txn).await })
        });
        match self.attached.clone() {
            Some(database) => {
                self.handlers
                    .insert(topic.into(), Applier::Transactional(database, handler));
            }
            None => self.has_unattached_handler = true,
        }
        self
    }

    /// Has another process handle the inbox's only topic.
    #[cfg(feature = "agent")]
    pub(crate) fn handle_externally(mut self, topic: &str, handler: Arc<dyn ExternalHandler>) -> Self {
        self.handlers = [(topic.to_owned(), Applier::External(handler))].into();
        self
    }

    /// Sets how long a handler may run before it is cancelled and counts as failed. Defaults to 20 s. In PostgreSQL,
    /// MySQL and MariaDB, its transaction is terminated a few seconds later even if the process is paused.
    pub fn handler_timeout(mut self, timeout: Duration) -> Self {
        self.handler_timeout = timeout.min(MAX_DURATION);
        self
    }

    /// Gives each message a transaction of its own, which costs one commit per message. Use it for handlers that
    /// depend on [what a shared transaction has in common](self#writing-handlers).
    pub fn transaction_per_message(mut self) -> Self {
        self.max_batch_len = 1;
        self
    }

    /// Sets how long deduplication rows are kept after their message was applied, or after its [time](Delivery::time) if
    /// that is later. Defaults to 30 days. A message that arrives later than that may become a dead letter, but is never
    /// applied twice.
    pub fn retention(mut self, retention: Duration) -> Self {
        self.retention.timed = retention.min(MAX_DURATION);
        self
    }

    /// Sets how long the rows of messages without a time are kept after they were applied. By default they are kept
    /// forever. **This limits the guarantee**: a duplicate that arrives later is applied again.
    pub fn untimed_retention(mut self, retention: Duration) -> Self {
        self.retention.untimed = Some(retention.min(MAX_DURATION));
        self
    }

    /// Like [`Consumer::max_attempts`](crate::outbox::Consumer::max_attempts), for messages from a broker.
    pub fn max_attempts(mut self, count: u32) -> Self {
        self.retries.max_attempts = count;
        self
    }

    /// Like [`Consumer::on_dead_letter`](crate::outbox::Consumer::on_dead_letter), for messages from a broker.
    pub fn on_dead_letter(mut self, policy: DeadLetterPolicy) -> Self {
        self.retries.policy = policy;
        self
    }

    /// Like [`Consumer::backoff`](crate::outbox::Consumer::backoff), for messages from a broker.
    pub fn backoff(mut self, initial: Duration, max: Duration) -> Self {
        (self.retries.initial_backoff, self.retries.max_backoff) = (initial.min(MAX_DURATION), max);
        self
    }

    /// Creates the inbox and starts its background tasks, which end when its last clone is dropped.
    ///
    /// # Errors
    /// Fails if the inbox's name or a topic is invalid, if the database is unavailable, or if an inbox with another name handles
    /// one of the topics in this database, and no operator has [declared](crate::stores::Risk::SecondConsumer) this one.
    pub async fn open(self) -> Result<Inbox, InboxError> {
        check_name("inbox", &self.name).map_err(InboxError::Invalid)?;
        for topic in self.handlers.keys() {
            check_name("topic", topic).map_err(InboxError::Invalid)?;
        }
        self.check_transactional_handlers()?;
        let tables = self.store.outbox_tables();
        let (table, name) = (tables.acceptances(), self.name.clone());
        let topics = Vec::from_iter(self.handlers.keys().cloned());
        let risk_watch =
            risk::admit(move || assess_name(table.clone(), name.clone(), topics.clone())).await?;
        // A name that arrives later is rejected or raises its own alert, so only an existing alert needs watching.
        let risk_watch = (self.store.risk_monitor().message_risk_count() > 0).then_some(risk_watch);
        self.store.enforce_deadlines();
        let (shared_batches, duplicate_count) = (
            Arc::new(Semaphore::new(shared_batch_count(
                self.store.connection_count(),
                self.handlers.len(),
            ))),
            Arc::<AtomicU64>::default(),
        );
        let topics = self.handlers.into_iter().map(|(topic, handler)| {
            let max_batch_len = match (&handler, handler.input()) {
                (Applier::Transactional(..), _) => 1,
                (_, HandlerInput::Message) => self.max_batch_len.min(S::MAX_BATCH_LEN),
                (_, HandlerInput::Batch) => self.max_batch_len,
            };
            let worker = TopicWorker {
                store: self.store.clone(),
                inbox: self.name.clone(),
                handler,
                hung: HungHandlers::new(self.handler_timeout),
                max_batch_len,
                shared_batches: shared_batches.clone(),
                duplicate_count: duplicate_count.clone(),
            };
            (topic, worker.spawn())
        });
        let (store, name, retention) = (self.store.clone(), self.name.clone(), self.retention);
        let shortest = retention.timed.min(retention.untimed.unwrap_or(Duration::MAX));
        let pruner = Arc::<Pruner>::default();
        let running = pruner.clone();
        let pruning = async move {
            let lease = |ttl| store.task_lease(&format!("prune {name} {retention:?}"), ttl);
            running
                .run_forever(&name, shortest, lease, || store.prune(&name, retention))
                .await;
        };
        let inner = InboxInner {
            topics: topics.collect(),
            #[cfg(feature = "kafka")]
            source_facts: source_facts::stored_in(self.store.clone(), self.name.clone()),
            name: self.name,
            tables,
            retries: self.retries,
            duplicate_count,
            pruner,
            _pruning: AbortOnDropHandle::new(tokio::spawn(pruning)),
            _risk_watch: risk_watch,
        };
        Ok(Inbox {
            inner: Arc::new(inner),
        })
    }

    fn check_transactional_handlers(&self) -> Result<(), InboxError> {
        if self.has_unattached_handler {
            let text = "`handle_in_transaction` needs a coordinator; pass the result of `Participant::attach` to `Inbox::builder`";
            return Err(InboxError::Invalid(text.to_owned()));
        }
        let mut handlers = self.handlers.values();
        if !handlers.any(|handler| matches!(handler, Applier::Transactional(..))) {
            return Ok(());
        }
        let validated = TransactionOptions::default()
            .deadline(self.handler_timeout)
            .validate();
        validated.map_err(|error| {
            InboxError::Invalid(format!(
                "the handler timeout is a transaction's deadline: {error}"
            ))
        })
    }
}

/// Fails if the inbox would be an undeclared second consumer of one of its topics (T36).
async fn assess_name(
    table: Arc<dyn AcceptanceTable>,
    name: String,
    topics: Vec<String>,
) -> Result<(), ResourceError> {
    let handler = |topic| Usage::Handler {
        consumer: name.clone(),
        topic,
    };
    let usages = Vec::from_iter(topics.into_iter().map(|topic| (handler(topic), Vec::new())));
    risk::assess_all(&*table, &usages).await
}

impl_debug_as_display!(InboxError);

/// The reason why an [`Inbox`] or its source could not be created.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum InboxError {
    /// The configuration is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The database returned an error.
    #[error(transparent)]
    Resource(#[from] ResourceError),
}
