//! A topic on the shared broker, with a database for its outbox and its inbox.

use std::fmt::Debug;
use std::sync::{LazyLock, Mutex};
use std::time::{Duration, Instant};

use synod::inbox::{Inbox, InboxBuilder};
use synod::kafka::rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use synod::kafka::rdkafka::consumer::{BaseConsumer, Consumer as _};
use synod::kafka::rdkafka::message::{Header, OwnedHeaders};
use synod::kafka::rdkafka::producer::{FutureProducer, FutureRecord};
use synod::kafka::rdkafka::{Offset, TopicPartitionList};
use synod::kafka::{ClientConfig, KafkaSink, KafkaSource};
use synod::outbox::{
    Admin, Consumer, Message, MessageFilter, MessageState, Outbox, OutboxStore as _, StoredMessage,
};
use synod::stores::postgres::PostgresDatabase;
use synod_conformance::PrivateServer;
use synod_integration::kafka_broker::KafkaBroker;
use tokio::task::block_in_place;

/// Covers a rebalance on a machine that is also running the proof.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) static BROKER: LazyLock<KafkaBroker> = LazyLock::new(KafkaBroker::start);

static SERVER: LazyLock<PrivateServer> = LazyLock::new(|| {
    let server = PrivateServer::postgres().unwrap();
    server.start_with(&[("max_connections", "300")]).unwrap();
    server
});

/// The log of all tests.
static LOG: Mutex<String> = Mutex::new(String::new());

/// The handler fails for a body in `poison`, and counts that in a sequence, which is not rolled back.
const TABLES: &str = "CREATE TABLE applied (position BIGSERIAL, key TEXT, body TEXT);
    CREATE TABLE poison (body TEXT);
    CREATE SEQUENCE failures";

pub(crate) struct Fixture {
    /// The default consumer group of the inbox.
    group: String,
    /// Also the name of the database and the inbox.
    pub(crate) topic: &'static str,
    pub(crate) config: ClientConfig,
    pub(crate) store: PostgresDatabase,
}

impl Fixture {
    /// Creates a fixture with a topic of one partition.
    pub(crate) async fn start(topic: &'static str) -> Self {
        let fixture = Self::without_topic(topic).await;
        create_topic(topic, 1, &[]).await;
        fixture
    }

    pub(crate) async fn without_topic(topic: &'static str) -> Self {
        let subscriber = tracing_subscriber::fmt().with_ansi(false);
        subscriber.with_writer(|| LogWriter).try_init().ok();
        let url = SERVER.create_database(topic).unwrap();
        let store = PostgresDatabase::open(&url).await.unwrap();
        sqlx::raw_sql(TABLES).execute(store.pool()).await.unwrap();
        let mut config = config(&BROKER.address());
        config.set("auto.commit.interval.ms", "100");
        let group = format!("{topic}-{}", store.outbox_tables().resource().await.unwrap());
        Self {
            group,
            topic,
            config,
            store,
        }
    }

    pub(crate) fn sink(&self) -> KafkaSink {
        KafkaSink::new(&self.config).unwrap()
    }

    /// Publishes the messages in one transaction, and then starts a relay that allows a single attempt.
    pub(crate) async fn relay(
        &self,
        sink: KafkaSink,
        messages: impl IntoIterator<Item = Message>,
    ) -> Vec<String> {
        let consumer = Consumer::new("kafka", sink).topic(self.topic).max_attempts(1);
        let outbox = Outbox::builder(&self.store)
            .consumer(consumer)
            .open_without_relay()
            .await
            .unwrap();
        let mut tx = self.store.pool().begin().await.unwrap();
        let mut ids = Vec::new();
        for message in messages {
            ids.push(outbox.publish(&mut tx, message).await.unwrap().to_string());
        }
        tx.commit().await.unwrap();
        tokio::spawn(outbox.run_relay());
        ids
    }

    /// Writes records with a key and a body as another producer would. The body is also the id.
    pub(crate) async fn produce(&self, records: &[(&str, &str)]) {
        let mut config = self.config.clone();
        config
            .set("compression.type", "zstd")
            .set("enable.idempotence", "true")
            .set("max.in.flight", "1");
        let producer: FutureProducer = config.create().unwrap();
        let sent = records.iter().map(|&(key, body)| {
            let value = Some(body);
            let headers = OwnedHeaders::new().insert(Header { key: "id", value });
            let record = FutureRecord::to(self.topic)
                .key(key)
                .payload(body)
                .headers(headers);
            producer.send_result(record).unwrap()
        });
        for delivery in sent.collect::<Vec<_>>() {
            delivery.await.unwrap().unwrap();
        }
    }

    pub(crate) fn inbox(&self) -> InboxBuilder<PostgresDatabase> {
        Inbox::builder(&self.store, self.topic).handle(self.topic, async |delivery, mut tx| {
            let (key, body) = (str::from_utf8(&delivery.key)?, str::from_utf8(&delivery.body)?);
            let check = sqlx::query("SELECT nextval('failures') FROM poison WHERE body = $1");
            if check.bind(body).fetch_optional(&mut *tx).await?.is_some() {
                return Err("the body is poison".into());
            }
            let insert = sqlx::query("INSERT INTO applied (key, body) VALUES ($1, $2)");
            insert.bind(key).bind(body).execute(&mut *tx).await?;
            Ok(())
        })
    }

    pub(crate) async fn consume(&self, inbox: InboxBuilder<PostgresDatabase>) -> KafkaSource {
        let inbox = inbox.open().await.unwrap();
        let source = KafkaSource::open(&self.config, &inbox, &[self.topic]).await;
        source.unwrap()
    }

    pub(crate) async fn execute(&self, sql: &'static str) {
        sqlx::raw_sql(sql).execute(self.store.pool()).await.unwrap();
    }

    pub(crate) async fn number(&self, sql: &'static str) -> i64 {
        sqlx::query_scalar(sql)
            .fetch_one(self.store.pool())
            .await
            .unwrap()
    }

    /// Returns the applied bodies by key, and in order within a key.
    pub(crate) async fn applied(&self) -> Vec<String> {
        let bodies = sqlx::query_scalar(r#"SELECT body FROM applied ORDER BY key COLLATE "C", position"#);
        bodies.fetch_all(self.store.pool()).await.unwrap()
    }

    /// Returns a client of the inbox's group that does not join it, and the first partition at `offset`.
    pub(crate) fn group(&self, offset: Offset) -> (BaseConsumer, TopicPartitionList) {
        let mut partitions = TopicPartitionList::new();
        partitions.add_partition_offset(self.topic, 0, offset).unwrap();
        (
            self.config.clone().set("group.id", &self.group).create().unwrap(),
            partitions,
        )
    }

    /// Returns the committed offset of the first partition, or 0 without one. `None` if the group is unavailable.
    pub(crate) fn committed_offset(&self) -> Option<i64> {
        block_in_place(|| {
            let (consumer, partitions) = self.group(Offset::Invalid);
            let committed = consumer.committed_offsets(partitions, TIMEOUT).ok()?;
            Some(committed.elements()[0].offset().to_raw()?.max(0))
        })
    }
}

pub(crate) fn config(address: &str) -> ClientConfig {
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", address);
    config
}

pub(crate) async fn create_topic(name: &str, partition_count: i32, settings: &[(&str, &str)]) {
    let admin: AdminClient<_> = config(&BROKER.address()).create().unwrap();
    let mut topic = NewTopic::new(name, partition_count, TopicReplication::Fixed(1));
    topic.config = settings.to_vec();
    let created = admin.create_topics([&topic], &AdminOptions::new()).await;
    created.unwrap().remove(0).unwrap();
    // The controller responds before the broker knows the topic.
    let is_served = |partition| {
        admin
            .inner()
            .fetch_watermarks(name, partition, Duration::from_secs(5))
            .is_ok()
    };
    await_eq(true, async || (0..partition_count).all(is_served)).await;
}

pub(crate) async fn list(admin: &Admin, state: MessageState) -> Vec<StoredMessage> {
    let filter = MessageFilter::default().state(state);
    admin.list(&filter).await.unwrap()
}

/// Polls until the value is as expected. Panics after [`TIMEOUT`].
pub(crate) async fn await_eq<E: Debug, T: PartialEq<E> + Debug>(
    expected: E,
    mut poll: impl AsyncFnMut() -> T,
) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let found = poll().await;
        if found == expected {
            return;
        }
        assert!(
            Instant::now() < deadline,
            "expected {expected:?}, found {found:?}"
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Returns the number of log lines that contain all the phrases.
pub(crate) fn log_count(phrases: &[&str]) -> usize {
    let log = LOG.lock().unwrap();
    log.lines()
        .filter(|line| phrases.iter().all(|phrase| line.contains(phrase)))
        .count()
}

struct LogWriter;

impl std::io::Write for LogWriter {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        let text = String::from_utf8_lossy(bytes);
        // Shown if the test fails.
        print!("{text}");
        LOG.lock().unwrap().push_str(&text);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}
