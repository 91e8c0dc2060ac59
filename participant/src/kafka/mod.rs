//! Apache Kafka as a sink of the [outbox](crate::outbox) and a source of the [inbox](crate::inbox). Either side works
//! without the other.
//!
//! ```no_run
//! use synod::inbox::Inbox;
//! use synod::kafka::{ClientConfig, KafkaSink, KafkaSource};
//! use synod::outbox::{Consumer, Outbox};
//! # use synod::stores::redb::RedbDatabase;
//!
//! # async fn run(orders: RedbDatabase, billing: RedbDatabase) -> Result<(), synod::BoxError> {
//! let mut config = ClientConfig::new();
//! config.set("bootstrap.servers", "localhost:9092");
//!
//! // In the service that publishes.
//! let kafka = Consumer::new("kafka", KafkaSink::new(&config)?).topic("orders.placed");
//! let outbox = Outbox::builder(&orders).consumer(kafka).open().await?;
//!
//! // In the service that consumes.
//! let inbox = Inbox::builder(&billing, "billing")
//!     .handle("orders.placed", async |delivery, mut tx| {
//!         tx.put_u64("invoices", &delivery.id, 1).await?;
//!         Ok(())
//!     })
//!     .open()
//!     .await?;
//! let source = KafkaSource::open(&config, &inbox, &["orders.placed"]).await?;
//! // The outbox and the source work in the background until they are dropped.
//! # Ok(())
//! # }
//! ```
//!
//! Create the topics first; Synod never does. The feature `kafka` builds librdkafka, which needs make, gcc and g++.
//!
//! # Guarantees
//! - **Outbound: at least once.** A message leaves the outbox when all in-sync replicas have it. Duplicates have the
//!   same id. The first occurrences of a key's messages are in order, but a duplicate may arrive late. A key goes to
//!   the partition that Java's producer would choose.
//! - **Inbound: exactly once**, in order per topic and key. A message whose handler fails is parked in the inbox's
//!   database with the later messages of its key, and is retried from there, so its partition continues. An offset is
//!   committed only when every earlier message of the partition is applied or parked.
//! - **No silent gaps.** If retention deletes records before the group has consumed them, the source logs an error and
//!   continues. It [stores a dead letter](crate::inbox::Intake::report_gap) that names the offsets, which raises the alert
//!   `SynodInboxSourceGap`. In a topic with Kafka transactions, these may have held only markers and aborted records.
//!   If the group's offsets have expired too, the dead letter names all deleted offsets, since any of them may be unconsumed.
//!
//! # Records
//! Records are [CloudEvents](crate::cloudevents), whose key and value are the message's key and body. The sink repeats the
//! id in the header `id`, for consumers of Debezium's outbox router. The source passes a tombstone as an empty body with
//! the header `synod-tombstone`.
//!
//! A message goes to the handler for its Kafka topic, so that a key keeps its order across types. With a
//! [topic template](KafkaSink::topic_template), see
//! [`route_by_message_topic`](crate::cloudevents::SourceOptions::route_by_message_topic).
//!
//! # Settings
//! [`ClientConfig`] takes [librdkafka's settings], including those for TLS and SASL. TLS and SCRAM need OpenSSL: add
//! `rdkafka = { version = "0.40", features = ["ssl"] }` to your dependencies (`gssapi` for Kerberos).
//!
//! Some of librdkafka's defaults lose messages, so Synod sets these, and rejects other values:
//!
//! | client | setting | reason |
//! |---|---|---|
//! | sink | `acks=all`, `enable.idempotence=true`, `delivery.report.only.error=false`, no `transactional.id` | only a stored message is reported as delivered |
//! | sink | `max.in.flight=1` | with more, a rejected message can be reported as delivered |
//! | sink | `partitioner=murmur2_random` | Java's partitioner |
//! | sink | `message.timeout.ms=15000` | the relay learns the cause of a failure before its own timeout |
//! | source | `enable.auto.offset.store=false`, `enable.auto.commit=true` | only processed messages are committed |
//! | source | `auto.offset.reset=earliest` | a new partition is read from its start |
//! | source | `isolation.level=read_committed` | aborted Kafka transactions have no effect |
//! | both | `allow.auto.create.topics=false` | a misspelled topic is an error |
//!
//! `linger.ms` defaults to 0, and `group.id` to `INBOX-RESOURCE`: the inbox's name and the id of its database. If you set
//! it, never give it to inboxes in two databases, since each would get only some of the messages. The source appends
//! the topic to a `group.instance.id`.
//!
//! A value `@FILE`, as for `sasl.password`, is read from that file. When it or a file in `ssl.*.location` changes, the client
//! is replaced, which rebalances a source's group.
//!
//! A backlog of one key goes in batches through a second producer, with `enable.gapless.guarantee=true` and without limits
//! on time and retries. It stops at the first rejection, after which the sink sends the rest of its messages singly.
//!
//! # Limitations
//! - Kafka acknowledges before it syncs, so durability comes from replication. The sink rejects its first use of a
//!   topic that is compacted, or has one replica in a cluster of several brokers, until an operator accepts that
//!   [risk](crate::stores::Risk). Meanwhile the messages wait in the outbox. It warns about a single broker, and about a
//!   `min.insync.replicas` of 1.
//! - Adding partitions to a topic moves keys, which breaks their order.
//! - If a broker loses the tail of a log, or a topic is re-created, a group's offset may be ahead of new messages, which
//!   are then skipped. Stop the consumers and rewind the group; the inbox ignores the duplicates.
//! - A message whose handler crashes the whole process is redelivered forever, because Kafka counts no attempts.
//! - Kafka cannot be a participant of a two-phase commit: KIP-939 is unfinished in Kafka 4.4. Publish to the outbox in
//!   one of the transaction's branches instead.
//!
//! [librdkafka's settings]: https://github.com/confluentinc/librdkafka/blob/master/CONFIGURATION.md

mod client;
mod credentials;
mod gaps;
mod risks;
mod settings;
mod sink;
mod source;

pub use rdkafka::{self, ClientConfig};
pub use sink::KafkaSink;
pub use source::KafkaSource;
