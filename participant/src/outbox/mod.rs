//! The transactional outbox, or local message table: a message is stored in the transaction that makes the change it
//! reports, and a relay then delivers it. It needs no coordinator and no two-phase commit settings.
//!
//! # Quick start
//! With the feature `postgres` and an existing pool. For MySQL or MariaDB, use the feature `mysql` and `MySqlDatabase`.
//! ```no_run
//! # #[cfg(feature = "postgres")]
//! # async fn run(pool: sqlx::PgPool) -> Result<(), synod::BoxError> {
//! use synod::outbox::{Consumer, Message, Outbox, sink_fn};
//! use synod::stores::postgres::PostgresDatabase;
//!
//! let db = PostgresDatabase::open_pool(&pool).await?; // Creates the tables.
//! let mailer = sink_fn(async |message| Ok(println!("{}: {:?}", message.id, message.body)));
//! let outbox = Outbox::builder(&db).consumer(Consumer::new("mailer", mailer).topic("orders")).open().await?;
//!
//! let mut tx = pool.begin().await?;
//! sqlx::query("INSERT INTO orders (id) VALUES (17)").execute(&mut *tx).await?;
//! outbox.publish(&mut tx, Message::new("orders", "order 17 was placed").key("customer-7")).await?;
//! tx.commit().await?;
//! # Ok(())
//! # }
//! ```
//! The relay runs until the last clone of `outbox` is dropped.
//! The same call publishes in a branch of a global transaction, or in an inbox's handler. Behind PgBouncer in
//! transaction mode, open the database with a direct URL, and publish on the pooled connections.
//!
//! # Publishing from SQL
//! Any language, ORM or trigger can publish in its own transaction, once the topic has a subscription:
//! ```sql
//! -- PostgreSQL. The body is text, bytea, or json or jsonb, which set the content type. Returns the id.
//! SELECT synod.publish('orders', jsonb_build_object('id', 17), key => 'customer-7', headers => '{"ce-type": "placed"}');
//! -- MySQL and MariaDB. Sets @synod.message_id.
//! CALL synod_publish('orders', '{"id": 17}', 'customer-7', '{"content-type": "application/json"}', NULL);
//! ```
//! The arguments are the topic, the body, the key, the headers as a JSON object of strings, and the
//! [due time](Message::deliver_at), in UTC on MySQL. The last three may be null. The headers `ce-type` and `ce-subject` set
//! the event type and the subject. The key lock, the limits and the error messages are those of [`Outbox::publish`], and a
//! relay reads the message within 250 ms of the commit. The SQLSTATE of an error is 45000 on MySQL; on PostgreSQL it is
//! 42704 without a consumer, 54000 above a size limit, and otherwise 22023. Both run with the caller's privileges:
//! ```sql
//! -- PostgreSQL
//! GRANT USAGE ON SCHEMA synod TO app;
//! GRANT SELECT ON synod.synod_resource, synod.synod_outbox_subscription TO app;
//! GRANT INSERT ON synod.synod_outbox TO app;
//! GRANT USAGE ON synod.synod_outbox_sequence_seq TO app;
//! GRANT EXECUTE ON ALL ROUTINES IN SCHEMA synod TO app;
//! -- MySQL and MariaDB
//! GRANT EXECUTE ON PROCEDURE synod_publish TO app;
//! GRANT SELECT ON synod_resource TO app;
//! GRANT SELECT ON synod_outbox_subscription TO app;
//! GRANT SELECT, INSERT, UPDATE ON synod_outbox_lock TO app;
//! GRANT INSERT ON synod_outbox TO app;
//! ```
//! On MySQL and MariaDB, opening the database creates the procedure if the role has `CREATE ROUTINE`. Otherwise run
//! the script that `synod database schema` prints.
//!
//! On those servers, publishing under autocommit fails, except from a trigger or a stored function. Transactions that publish
//! hundreds of keys deadlock with each other, unless each begins with `SELECT synod.lock_topic('orders')` on PostgreSQL, or
//! `CALL synod_lock_topic('orders')`.
//!
//! # Sinks
//! | destination | sink | feature |
//! |---|---|---|
//! | Kafka | `synod::kafka::KafkaSink` | `kafka` |
//! | RabbitMQ | `synod::rabbitmq::RabbitMqSink` | `rabbitmq` |
//! | a webhook, as CloudEvents | `synod::cloudevents::HttpSink` | `http` |
//! | an inbox in another service | `synod::grpc::InboxSink` | `grpc` |
//! | an inbox in this process | the [`Inbox`](crate::inbox::Inbox) itself | |
//! | anything else | [`sink_fn`], or an implementation of [`Sink`] | |
//!
//! # Guarantees
//! - **At least once.** A message is delivered if and only if its transaction commits, to each consumer that was
//!   subscribed to its topic when that transaction began. Redeliveries have the same id, by which an [inbox](crate::inbox)
//!   applies a message exactly once.
//! - **Order per topic and key.** First occurrences arrive in commit order; a duplicate may arrive late. A publisher
//!   locks the key until its transaction ends, so an in-doubt branch blocks the keys that it wrote. On MySQL and
//!   MariaDB, each of them shares its lock with one in 16,384 of the other keys. On PostgreSQL, a transaction that has
//!   locked 512 keys locks the whole topic of any further one, which can deadlock with its other publishers.
//! - **After the whole transaction.** A message of a global transaction is delivered only once all of that transaction's
//!   branches have committed, and later messages of its key wait behind it. The relay asks the coordinator, so its database
//!   must be [attached](crate::Participant::attach). Otherwise it leaves these messages to a process that has attached it.
//! - **No expiry.** A message is deleted only when it is delivered, or by an [operator](Admin). One that is rejected
//!   repeatedly becomes a dead letter, and so does one that keeps crashing its handler's process. An unavailable sink
//!   causes no dead letters, and neither do rejections while several keys fail and none succeeds.
//! - **Failover and restore.** The relay keeps no position, so it continues with whatever the database has committed.
//!
//! # Limitations
//! - A subscription outlives the code that configures it, since another service or version may share the database.
//!   Messages accumulate for it until it is [removed](Admin::unsubscribe).
//! - A read steps over the backlog of a key whose handler is still running, and over deleted rows that an old transaction
//!   keeps from being purged. PostgreSQL avoids the latter, unless the queue has more than 1,024 blocked keys.
//! - A consumer's database that is restored or failed over loses the messages that it applied since. The outbox has
//!   deleted them, and does not detect this.
//! - A body has at most 512 KiB, a key 512 bytes, a name 249 bytes, and another producer's source or id 255 bytes.
//!   A message has at most 64 headers, of 8 KiB in
//!   total.

mod admin;
mod consumer;
mod error;
mod hints;
mod message;
mod poller;
mod publish;
mod relay;
mod send_spans;
mod sink;
#[doc(hidden)]
pub mod store;
mod worker;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;

use synod_proto::ids::MessageId;
use tokio_util::task::AbortOnDropHandle;

use crate::resource::Connection;
use crate::transaction::AsDatabase;

pub use crate::error::PublishError;
pub use admin::{Admin, AdminError};
pub use consumer::Consumer;
#[cfg(feature = "agent")]
pub(crate) use consumer::DEFAULT_TIMEOUT;
pub(crate) use consumer::declared_queue;
pub use error::OutboxError;
pub use message::Message;
pub(crate) use message::{DueTime, check_name};
#[cfg(feature = "testing")]
pub(crate) use publish::new_message_id;
pub(crate) use publish::on_published;
pub(crate) use publish::publish;
#[cfg(any(feature = "sea-orm", feature = "tokio-postgres"))]
pub(crate) use publish::publish_with;
pub(crate) use relay::Relay;
#[cfg(feature = "http")]
pub(crate) use sink::DEFAULT_CONCURRENT_RUNS;
pub use sink::{Sink, sink_fn};
pub use store::{AuditRecord, MessageFilter, MessageState, OutboxStore, Queue, QueueStatus, StoredMessage};
pub use synod_participant_core::relay::DeadLetterPolicy;
pub use synod_proto::message::{Delivery, SendError, SendErrorKind};

/// The outbox of one database. See the [module documentation](self) for its guarantees. Cheap to clone.
///
/// It relays the messages of its consumers in the background until its last clone is dropped, which loses nothing. Of
/// the processes that configure a consumer and topic, one relays those messages, and another takes over within about 5 s
/// if it dies, or keeps failing to deliver them. The processes share a busy topic if its sink [is local](Sink::is_local).
/// Errors are logged and retried, and `synod outbox status` shows those that stop a queue.
#[derive(Clone)]
#[must_use = "dropping an outbox stops its relay"]
pub struct Outbox<S> {
    store: S,
    relay: Relay,
    relay_task: Option<Arc<AbortOnDropHandle<Infallible>>>,
}

impl<S> std::fmt::Debug for Outbox<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Outbox")
            .field("relay", &self.relay)
            .finish_non_exhaustive()
    }
}

/// Configures an [`Outbox`].
#[must_use = "call `open` to create the outbox"]
pub struct OutboxBuilder<S> {
    store: S,
    consumers: Vec<Consumer>,
}

impl<S> std::fmt::Debug for OutboxBuilder<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("OutboxBuilder")
            .field("consumers", &self.consumers)
            .finish_non_exhaustive()
    }
}

impl<S: OutboxStore> OutboxBuilder<S> {
    /// Adds a consumer. Each consumer of a topic receives all its messages, independently of the others. A process that
    /// only publishes needs none, if another process has subscribed them.
    pub fn consumer(mut self, consumer: Consumer) -> Self {
        self.consumers.push(consumer);
        self
    }

    /// Stores the consumers' subscriptions, and starts relaying to them. From then on, every process that publishes to
    /// this database keeps messages for them.
    ///
    /// # Errors
    /// [`OutboxError::Invalid`] if a consumer has no topic or an invalid name, or is added twice.
    pub async fn open(self) -> Result<Outbox<S>, OutboxError> {
        let mut outbox = self.subscribe().await?;
        outbox.relay_task = Some(outbox.relay.spawn());
        Ok(outbox)
    }

    /// Lets Synod's own tests start and stop relays with [`Outbox::run_relay`].
    #[cfg(feature = "simulation")]
    #[doc(hidden)]
    pub async fn open_without_relay(self) -> Result<Outbox<S>, OutboxError> {
        self.subscribe().await
    }

    async fn subscribe(self) -> Result<Outbox<S>, OutboxError> {
        let mut names = BTreeSet::new();
        for consumer in &self.consumers {
            consumer.check().map_err(OutboxError::Invalid)?;
            if !names.insert(&consumer.name) {
                let text = format!("the consumer `{}` was added twice", consumer.name);
                return Err(OutboxError::Invalid(text));
            }
        }
        let relay = Relay::subscribe(self.store.outbox_tables(), &self.consumers).await?;
        Ok(Outbox {
            store: self.store,
            relay,
            relay_task: None,
        })
    }
}

impl<S: OutboxStore> Outbox<S> {
    /// Starts configuring the outbox of a database.
    pub fn builder(database: &impl AsDatabase<Database = S>) -> OutboxBuilder<S> {
        OutboxBuilder {
            store: database.as_database().clone(),
            consumers: Vec::new(),
        }
    }

    /// Writes a message in the transaction `tx`, and returns its id, whose text form is [`Delivery::id`].
    ///
    /// Other publishers of the same topic and key wait until the transaction ends. Publish late in the transaction, and
    /// to several keys in a consistent order.
    ///
    /// The message gets the headers of the current [trace context](crate#tracing), unless it has a `traceparent`.
    ///
    /// # Errors
    /// See [`PublishError`].
    pub async fn publish(&self, tx: &mut Connection<S>, message: Message) -> Result<MessageId, PublishError> {
        publish(&self.store, tx, message).await
    }

    /// Like [`publish`](Self::publish) for each message in turn, but one statement inserts them all. Returns their ids. After an
    /// error, none of them is published.
    ///
    /// It locks the keys in an order that all callers share, so two calls do not deadlock. On PostgreSQL, more than 512 keys lock
    /// their whole topic until the transaction ends. On MySQL and MariaDB, the statement has each body twice for each
    /// consumer, and must fit into `max_allowed_packet`.
    ///
    /// # Errors
    /// See [`PublishError`].
    pub async fn publish_many(
        &self,
        tx: &mut Connection<S>,
        messages: impl IntoIterator<Item = Message>,
    ) -> Result<Vec<MessageId>, PublishError> {
        publish::publish_many(&self.store, tx, messages).await
    }

    /// Runs a relay until the future is dropped.
    #[cfg(feature = "simulation")]
    #[doc(hidden)]
    pub fn run_relay(&self) -> impl Future<Output = Infallible> + use<S> {
        self.relay.clone().run()
    }

    #[cfg(any(feature = "sea-orm", feature = "tokio-postgres"))]
    pub(crate) fn store(&self) -> &S {
        &self.store
    }

    pub(crate) fn relay(&self) -> &Relay {
        &self.relay
    }
}
