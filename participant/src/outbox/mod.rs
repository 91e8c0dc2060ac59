//! The outbox: messages that are written with the business row, in the same local transaction, and forwarded until
//! every consumer has confirmed them (step 6 of a transaction).
//!
//! Use a message for what must happen, but not at the same moment. [`Outbox::publish`] writes it within a branch or a
//! [local transaction](crate::stores::redb::RedbResource::begin_local): it becomes visible exactly if that commits. A
//! [`Relay`] sends it to the consumers' [inboxes](crate::inbox), until each has confirmed that its effect is on disk.
//!
//! ```no_run
//! use synod::outbox::{Consumer, Message, Outbox};
//! use synod::stores::redb::RedbResource;
//!
//! # async fn run() -> Result<(), synod::BoxError> {
//! let orders = RedbResource::open("orders.redb")?;
//! let outbox = Outbox::builder(&orders)
//!     .consumer(Consumer::new("billing", "http://127.0.0.1:9100").topic("orders.placed"))
//!     .consumer(Consumer::new("notifications", "http://127.0.0.1:9101").topic("orders.placed"))
//!     .open()
//!     .await?;
//! tokio::spawn(outbox.relay().run());
//!
//! let mut tx = orders.begin_local()?;
//! tx.put("orders", "order-1", "2 bolts").await?;
//! outbox.publish(&mut tx, Message::new("orders.placed", "customer-7", "order-1: 2 bolts")).await?;
//! tx.commit().await?;
//! # Ok(())
//! # }
//! ```
//! In a branch of a global transaction it is the same call: `outbox.publish(&mut tx, …)` with the branch's `tx`.
//!
//! # What is guaranteed
//! - **Exactly the committed messages**, delivered to each consumer of their topic at least once, and applied once.
//! - **Order** per topic and key: the order in which they were published. A publisher locks the key until its
//!   transaction ends, so two transactions publish to one key one after the other, and a branch in doubt holds back the
//!   keys that it wrote, and no others. Keys are independent. A message with a [time of its own](Message::deliver_at)
//!   takes its place when its time comes, and other messages of its key do not wait for it. Of two such messages of one
//!   key, the one published first goes first if its time is the same or earlier.
//! - **Messages do not expire.** Each is delivered, or is a [dead letter](DeadLetter) with a reason, which an operator
//!   [requeues](OutboxHandle::requeue) or [discards](OutboxHandle::discard). A consumer that is away makes none.
//! - A topic that no consumer takes is an error where it is published, not a loss later.
//! - **A message is for the consumers that take its topic when it becomes visible**, and is deleted when each of them
//!   has got it. Topics may change at each start. The change holds for messages that become visible later. In a
//!   database on a server, a topic that is taken from a consumer stays with it until it is
//!   [unsubscribed](OutboxHandle::unsubscribe), since processes of two versions may run at once. If a consumer is no longer
//!   named when the outbox is opened, messages of its topics are still kept for it, **without end**, until it is named
//!   again or unsubscribed. The outbox warns of that when it is opened, and in its [status](OutboxHandle::status).
//!
//! # What is not there
//! - Order between keys, topics or consumers; delivery at the same instant everywhere.
//! - Speed within one key: one message of it is on its way at a time, so it moves one message per round trip and
//!   durable commit of its consumer.
//! - Atomicity between the message's effect and its sender's: the effect comes later.
//! - A quick end for a message that kills its consumer's whole process: it becomes a dead letter after it has done so
//!   twenty times. Other messages take effect in between. Each end of the consumer's process, of the sender's or of
//!   the connection between them counts, if the message was in flight then. So an innocent message can become a dead
//!   letter if that happened to it twenty times.
//! - A bound on what is kept for a consumer that is away, or behind a dead letter until an operator decides.
//! - Old messages for a new consumer: it gets those that become visible after the outbox was opened with it.
//! - A place for messages without a consumer: if a topic's last consumer was [unsubscribed](OutboxHandle::unsubscribe) before
//!   a message became visible, the message is dropped, with a [record](OutboxHandle::audit_log).
//!
//! # Limits
//! A body of 512 KiB, a key of 512 bytes, 64 headers of 8 KiB together, names of 128 bytes.
//!
//! # Several processes
//! With a database on a server, all processes of a service open its outbox and publish. One of them relays the messages
//! and serves operators. When that process ends, another one takes over. If it hangs, another one takes over soon only
//! where the coordinator [elects](OutboxBuilder::elected_by) the process that relays.

#[cfg_attr(
    not(feature = "simulation"),
    allow(unreachable_pub, reason = "`simulation` exports it")
)]
mod admin_ops;
mod consumer;
mod error;
mod message;
#[cfg_attr(
    not(feature = "simulation"),
    allow(unreachable_pub, reason = "`simulation` exports it")
)]
mod queue;
mod readmission;
mod relay;
mod restart;
#[cfg(feature = "simulation")]
#[doc(hidden)]
pub mod simulation;
mod status;
#[doc(hidden)]
pub mod store;
mod supervisor;
mod worker;
mod worker_storage;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use synod_proto::database::{Database, DatabaseName};
use synod_proto::ids::{MessageId, ResourceId};
use tokio::sync::{Mutex, watch};
use tokio::task::JoinHandle;

use crate::resource::ResourceError;
use crate::session::Participant;
use queue::{ConsumerQueue, QueueWriter};
use store::{Connection, OutboxStore, OutboxTables, SubscriptionChange};
use supervisor::supervise;
use worker::ConsumerWorker;

#[cfg(feature = "grpc")]
pub(crate) use admin_ops::AdminAction;
pub use consumer::Consumer;
pub use error::OutboxError;
pub use message::{Message, PublishError};
pub use relay::Relay;
pub use status::{ConsumerStatus, DeadLetter, MessageContent, OutboxEntry, OutboxStatus};
pub use store::{DeliveryAttempts, MessageHead};
pub use synod_participant_core::relay::DeadLetterPolicy;

/// The first wait before a store that fails is asked again, which doubles with each failure.
const STORE_RETRY_INITIAL: Duration = Duration::from_millis(50);

/// The longest such wait.
const MAX_STORE_RETRY: Duration = Duration::from_secs(5);

/// How often a process that does not relay looks whether it may.
const TAKEOVER_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// After a relay hangs for this long, another one is elected.
const RELAY_TTL: Duration = Duration::from_secs(5);

/// How long a database may take to end a connection.
const DISCONNECT_WAIT: Duration = Duration::from_millis(100);

/// The longest sleep until a scheduled message is due: the clock may be set meanwhile.
const MAX_DUE_SLEEP: Duration = Duration::from_secs(1);

/// The outbox of one store. The [module](self) says what it guarantees. Cheap to clone. It dereferences to its
/// [`OutboxHandle`], which can do everything except publish.
pub struct Outbox<S> {
    store: S,
    handle: OutboxHandle,
}

impl<S: Clone> Clone for Outbox<S> {
    fn clone(&self) -> Self {
        Self {
            store: self.store.clone(),
            handle: self.handle.clone(),
        }
    }
}

impl<S> std::fmt::Debug for Outbox<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Outbox")
            .field("source", &self.source())
            .field("consumers", &self.inner.workers.keys())
            .finish_non_exhaustive()
    }
}

impl<S> Deref for Outbox<S> {
    type Target = OutboxHandle;

    fn deref(&self) -> &OutboxHandle {
        &self.handle
    }
}

/// The messages that an [`Outbox`] holds for its consumers, for relays and operators. Cheap to clone.
#[derive(Clone)]
pub struct OutboxHandle {
    inner: Arc<OutboxInner>,
}

struct OutboxInner {
    tables: Arc<dyn OutboxTables>,
    is_relay: RelayOwnership,
    source: Database,
    workers: BTreeMap<String, Arc<ConsumerWorker>>,
    /// The writers of all consumers, also of those that are not named any more.
    writers: BTreeMap<String, SharedQueueWriter>,
    position_lock: PositionLock,
    _tasks: OutboxTasks,
}

/// Held while something is written for a consumer, until its relay knows of that. So an old result is never written
/// after a readmission, and a relay that starts never misses a change.
type SharedQueueWriter = Arc<Mutex<QueueWriter>>;

/// Held while messages get their positions, and while an operator changes subscriptions or cancels a scheduled message.
type PositionLock = Arc<Mutex<()>>;

/// Whether this process relays. Others may have the same database open.
type RelayOwnership = watch::Receiver<bool>;

/// The tasks and tables of an open outbox. Dropping this ends the tasks and closes the tables.
struct OutboxTasks {
    tables: Arc<dyn OutboxTables>,
    tasks: Vec<JoinHandle<()>>,
}

impl Drop for OutboxTasks {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
        self.tables.close();
    }
}

/// Configures an [`Outbox`].
#[must_use = "the outbox exists when `open` has returned"]
pub struct OutboxBuilder<S> {
    store: S,
    consumers: Vec<Consumer>,
    election: Option<Participant>,
}

impl<S> std::fmt::Debug for OutboxBuilder<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("OutboxBuilder")
            .field("consumers", &self.consumers)
            .finish_non_exhaustive()
    }
}

impl<S: OutboxStore> OutboxBuilder<S> {
    /// Adds a consumer. Every consumer of a topic gets every message of it, each at its own pace.
    pub fn consumer(mut self, consumer: Consumer) -> Self {
        self.consumers.push(consumer);
        self
    }

    /// Has the coordinator elect the process that relays, where several have the outbox open. Otherwise the first one
    /// relays for as long as its connection to the database lasts, which may be hours if its machine hangs. An elected
    /// one is replaced within six seconds. Messages also go out while the coordinator cannot be reached.
    pub fn elected_by(mut self, participant: &Participant) -> Self {
        self.election = Some(participant.clone());
        self
    }

    /// Opens the outbox, and subscribes its consumers in the store: from then on messages are kept for them, whether or
    /// not they can be reached. Messages are also kept for consumers that were named earlier and are not any more,
    /// until they are [unsubscribed](OutboxHandle::unsubscribe): a warning names them. Must be called within a tokio runtime.
    /// If the future is dropped, the outbox stays closed.
    ///
    /// # Errors
    /// [`OutboxError::AlreadyOpen`]; [`OutboxError::Invalid`] for a consumer that has no topic or an invalid address,
    /// or is named twice; [`OutboxError::Resource`].
    pub async fn open(self) -> Result<Outbox<S>, OutboxError> {
        let mut topics = BTreeMap::new();
        for consumer in &self.consumers {
            consumer.check()?;
            if topics
                .insert(consumer.name.clone(), consumer.topics.clone())
                .is_some()
            {
                let text = format!("the consumer `{}` is named twice", consumer.name);
                return Err(OutboxError::Invalid(text));
            }
        }
        let tables = self.store.outbox().ok_or(OutboxError::AlreadyOpen)?;
        let mut running = OutboxTasks {
            tables: tables.clone(),
            tasks: Vec::new(),
        };
        let identity = self.store.identity(None).await?;
        subscribe(&*tables, topics).await?;
        let ownership = watch::Sender::new(tables.try_relay().await?);
        let (mut workers, mut writers) = (BTreeMap::new(), BTreeMap::new());
        for name in tables.consumers().await?.rows.into_keys() {
            let queue = ConsumerQueue::new(tables.clone(), &name);
            let writer = Arc::new(Mutex::new(QueueWriter::new(queue.clone())));
            match self.consumers.iter().find(|consumer| consumer.name == name) {
                Some(consumer) => {
                    let ownership = ownership.subscribe();
                    let worker = ConsumerWorker::new(queue, &writer, identity.clone(), consumer, ownership);
                    if *worker.ownership.borrow() {
                        worker.ensure_initialized().await?;
                    }
                    let worker = Arc::new(worker);
                    running.tasks.extend(ConsumerWorker::start(&worker));
                    workers.insert(name.clone(), worker);
                }
                None => tracing::warn!("the consumer `{name}` is {}", status::not_configured(&name)),
            }
            writers.insert(name, writer);
        }
        let position_lock = PositionLock::default();
        let is_relay = ownership.subscribe();
        let (task_workers, task_lock, task_tables, task_is_relay) = (
            workers.clone(),
            position_lock.clone(),
            tables.clone(),
            is_relay.clone(),
        );
        let run = move || {
            assign_positions(
                task_tables.clone(),
                task_lock.clone(),
                task_workers.clone(),
                task_is_relay.clone(),
            )
        };
        // The workers that this task wakes report their own errors.
        running.tasks.push(tokio::spawn(supervise(run, drop)));
        let elected = self.election.map(|election| {
            let (elected, is_elected) = watch::channel(false);
            let name = format!("synod/outbox/{}", identity.resource);
            let elected = Arc::new(elected);
            let run = move || campaign(election.clone(), name.clone(), elected.clone());
            running.tasks.push(tokio::spawn(supervise(run, drop)));
            is_elected
        });
        let (ownership, task_tables, task_workers) = (Arc::new(ownership), tables.clone(), workers.clone());
        let run = move || {
            maintain_ownership(
                task_tables.clone(),
                ownership.clone(),
                elected.clone(),
                task_workers.clone(),
            )
        };
        running.tasks.push(tokio::spawn(supervise(run, drop)));
        let inner = OutboxInner {
            is_relay,
            tables,
            source: Database {
                id: identity.resource,
                name: DatabaseName::new(&self.store.name()),
            },
            workers,
            writers,
            position_lock,
            _tasks: running,
        };
        Ok(Outbox {
            store: self.store,
            handle: OutboxHandle {
                inner: Arc::new(inner),
            },
        })
    }
}

/// Subscribes the named consumers with their topics. Other consumers keep theirs. A topic that would lose its last
/// subscriber keeps it, since messages of the topic may still become visible. Where other processes may have the outbox
/// open, no consumer loses a topic here: a process of another version may still publish to it.
async fn subscribe(
    tables: &dyn OutboxTables,
    mut topics: BTreeMap<String, BTreeSet<String>>,
) -> Result<(), ResourceError> {
    let known = tables.consumers().await?.rows;
    let others = known.iter().filter(|(name, _)| !topics.contains_key(*name));
    let taken = others.flat_map(|(_, row)| &row.topics);
    let taken: BTreeSet<_> = taken.chain(topics.values().flatten()).cloned().collect();
    let is_shared = tables.is_shared();
    for (name, topics) in &mut topics {
        for topic in known.get(name).into_iter().flat_map(|row| &row.topics) {
            if is_shared && !topics.contains(topic) {
                tracing::warn!(
                    "this process does not name the topic `{topic}` for the consumer `{name}`, which still gets it. If no other version of the service \
                     names it either, `synod outbox unsubscribe {name} --topic {topic} --service HOST:PORT` ends that"
                );
            } else if !taken.contains(topic) {
                topics.insert(topic.clone());
            }
        }
    }
    let subscription = if is_shared {
        SubscriptionChange::Add
    } else {
        SubscriptionChange::Set
    };
    let consumers = topics
        .into_iter()
        .map(|(name, topics)| (name, subscription(topics)));
    tables.subscribe(consumers.collect()).await
}

/// Stands for election as the relay of an outbox, again and again.
async fn campaign(election: Participant, name: String, is_elected: Arc<watch::Sender<bool>>) {
    // It may run again after a panic.
    is_elected.send_replace(false);
    loop {
        if let Ok(lease) = election.lease(RELAY_TTL).await
            && let Ok(elected) = lease.lock(&*name).await
        {
            is_elected.send_replace(true);
            elected.lost().await;
            is_elected.send_replace(false);
        }
        tokio::time::sleep(TAKEOVER_POLL_INTERVAL).await;
    }
}

/// Relays when no other process does, or when this one was elected, until another takes over. Then tries again.
async fn maintain_ownership(
    tables: Arc<dyn OutboxTables>,
    ownership: Arc<watch::Sender<bool>>,
    elected: Option<RelayOwnership>,
    workers: BTreeMap<String, Arc<ConsumerWorker>>,
) {
    let is_elected = || elected.as_ref().map(|elected| *elected.borrow());
    loop {
        if *ownership.borrow() {
            tables.relay_lost().await;
            ownership.send_replace(false);
            workers.values().for_each(|worker| worker.end());
            if is_elected() == Some(false) {
                // The elected process goes first.
                tokio::time::sleep(2 * TAKEOVER_POLL_INTERVAL).await;
            }
        }
        // An error of the store, which other tasks report.
        if let Ok(true) = tables.try_relay().await {
            ownership.send_replace(true);
        } else if is_elected() == Some(true) && tables.end_relay().await.is_ok() {
            tokio::time::sleep(DISCONNECT_WAIT).await;
        } else {
            tokio::time::sleep(TAKEOVER_POLL_INTERVAL).await;
        }
    }
}

impl<S: OutboxStore> Outbox<S> {
    /// Starts the configuration of a store's outbox.
    pub fn builder(store: &S) -> OutboxBuilder<S> {
        OutboxBuilder {
            store: store.clone(),
            consumers: Vec::new(),
            election: None,
        }
    }

    /// Writes a message within the local transaction: it becomes visible if, and when, that commits. Locks the
    /// message's key for other publishers until the transaction ends, so publish late, and to several keys in one
    /// agreed order.
    ///
    /// # Errors
    /// [`PublishError::Resource`]: the transaction is rolled back. The others: it is as it was.
    pub async fn publish(&self, tx: &mut Connection<S>, message: Message) -> Result<MessageId, PublishError> {
        message.check()?;
        let mut workers = self.inner.workers.values();
        if !workers.any(|worker| worker.is_subscribed(&message.topic)) {
            return Err(PublishError::NoRoute { topic: message.topic });
        }
        let id = MessageId(crate::random::random_id());
        self.store.publish(tx, id, message).await?;
        Ok(id)
    }
}

impl OutboxHandle {
    /// A relay. Nothing is sent unless one runs. Several relays of one outbox share the work.
    #[must_use]
    pub fn relay(&self) -> Relay {
        Relay::new(self.clone())
    }

    /// The database's identity, under which consumers know this outbox.
    #[must_use]
    pub fn source(&self) -> ResourceId {
        self.inner.source.id
    }
}

/// Gives visible messages their positions, and wakes the workers.
async fn assign_positions(
    tables: Arc<dyn OutboxTables>,
    position_lock: PositionLock,
    workers: BTreeMap<String, Arc<ConsumerWorker>>,
    mut is_relay: RelayOwnership,
) {
    let (mut retry, mut is_uncertain) = (STORE_RETRY_INITIAL, false);
    while is_relay.wait_for(|is_relay| *is_relay).await.is_ok() {
        let numbered = {
            let _guard = position_lock.lock().await;
            tables.assign_positions().await
        };
        let wait = match numbered {
            Ok(numbered) => {
                retry = STORE_RETRY_INITIAL;
                if std::mem::take(&mut is_uncertain) || numbered.has_new {
                    workers.values().for_each(|worker| worker.on_published());
                }
                numbered.next_due.map(|due| due.min(MAX_DUE_SLEEP))
            }
            Err(error) => {
                tracing::warn!(error = %error, "messages cannot be given their positions, trying again");
                // The positions may have been given all the same, and only the answer was lost.
                is_uncertain = true;
                // Not cut short by `published`, which returns at once while messages lack positions.
                tokio::time::sleep(retry).await;
                retry = (retry * 2).min(MAX_STORE_RETRY);
                continue;
            }
        };
        let due = async {
            match wait {
                Some(wait) => tokio::time::sleep(wait).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = due => {}
            () = tables.published() => {}
        }
    }
}
