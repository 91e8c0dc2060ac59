//! RabbitMQ as a sink of the [outbox](crate::outbox) and a source of the [inbox](crate::inbox), over AMQP 0-9-1. Either
//! side works without the other.
//!
//! ```no_run
//! use synod::inbox::Inbox;
//! use synod::outbox::{Consumer, Outbox};
//! use synod::rabbitmq::{ConnectOptions, RabbitMqSink, RabbitMqSource};
//! # use synod::stores::redb::RedbDatabase;
//!
//! # async fn run(orders: RedbDatabase, billing: RedbDatabase) -> Result<(), synod::BoxError> {
//! let options = ConnectOptions::new("amqp://guest:guest@localhost")?;
//!
//! // In the service that publishes. The routing key is the topic.
//! let rabbitmq = Consumer::new("rabbitmq", RabbitMqSink::new(&options, "events")).topic("orders.placed");
//! let outbox = Outbox::builder(&orders).consumer(rabbitmq).open().await?;
//!
//! // In the service that consumes. The handler has the name of the queue.
//! let inbox = Inbox::builder(&billing, "billing")
//!     .handle("billing", async |delivery, mut tx| {
//!         tx.put_u64("invoices", &delivery.id, 1).await?;
//!         Ok(())
//!     })
//!     .open()
//!     .await?;
//! let source = RabbitMqSource::open(&options, &inbox, "billing").await?;
//! // The outbox and the source work in the background until they are dropped.
//! # Ok(())
//! # }
//! ```
//!
//! # Queues
//! Declare the exchange, the queue and the binding first; Synod never does. It cannot read policies either, so check the
//! queue's settings yourself:
//!
//! | setting | reason |
//! |---|---|
//! | `x-queue-type=quorum` | **Only quorum queues are durable.** A classic queue confirms a message before it syncs it. The source rejects a stream. |
//! | `x-overflow=reject-publish`, if there is a length limit | A full queue then leaves messages in the outbox. By default it drops its oldest ones, and so does a quorum queue with `reject-publish-dlx`. |
//! | `x-single-active-consumer=true`, optionally | RabbitMQ then enforces the order too, also if its election after a crash takes over 2 s. The failure of a node causes no wait. |
//! | no `x-expires` | An empty queue may have no consumer, and would be deleted. |
//! | `x-dead-letter-exchange` | A quorum queue drops a message after 20 deliveries, and every lost connection counts for all prefetched messages. Keep this limit: without one, redelivered messages lose their order. |
//!
//! # Guarantees
//! - **Outbound: at least once.** Messages are persistent and mandatory. One leaves the outbox when the broker has
//!   confirmed it without returning it. Duplicates have the same id. The first occurrences of a key's messages are in
//!   order, but a duplicate may arrive late.
//! - **Inbound: exactly once**, in order per topic and key. A message is acknowledged after its handler's transaction
//!   has committed. If the handler fails, the message is parked in the inbox's database with the later messages of its
//!   key, and is retried from there, so the queue continues. The source never rejects or requeues a message, and waits
//!   while its database is down. It parks a message that was already delivered five times without running the handler,
//!   so that one that crashes the process becomes a dead letter before the queue drops it and its neighbors.
//! - **One consumer at a time**, which keeps that order among the instances of a service. A source subscribes when the queue has
//!   messages but no consumer, under a lease in the inbox's database. The others stand by, and check the queue every second. If a
//!   consumer remains without the lease, as that of a failed node does, they wait for three heartbeat intervals, by default 30 s. A
//!   source that cannot reach its database for about 20 s unsubscribes. No other program may consume from the queue.
//!
//! # Messages
//! Messages are [CloudEvents](crate::cloudevents). The sink repeats the id and the event type in the properties
//! `message_id` and `type`, and `content-type` travels as a property too.
//!
//! A message goes to the handler for its queue's name, so that a key keeps its order across types, and two queues of one
//! exchange each get their copy. For a queue that collects several topics of an outbox, see
//! [`route_by_message_topic`](crate::cloudevents::SourceOptions::route_by_message_topic). Header values are converted to
//! text, and the handler also gets the headers `routing-key`, `type`, `content-encoding`, `correlation-id`, `reply-to`,
//! `user-id` and `app-id`.
//!
//! lapin cannot decode a message whose routing key, header names or string properties are not UTF-8. Such a message
//! breaks the source's connection until the queue's delivery limit moves it to the dead-letter exchange. Meanwhile the
//! source prefetches only one message, so that no other reaches the limit.
//!
//! # TLS and authentication
//! [`ConnectOptions`] takes lapin's URI and settings. For `amqps`, enable one of lapin's TLS backends in your own
//! dependencies: `lapin = "4.13"` selects rustls. Without a backend, connecting fails.

mod connection;
mod sink;
mod source;
mod turn;
mod wire;

pub use connection::ConnectOptions;
pub use lapin;
pub use sink::RabbitMqSink;
pub use source::RabbitMqSource;
