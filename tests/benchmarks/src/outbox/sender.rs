//! The sales service: its writers, and either outbox with its relays.

use super::{Backlog, Destination, TOPIC, Variant, plain};
use crate::ComparisonError;
use crate::shop::{CUSTOMER_COUNT, sell};
use sqlx::{Connection as _, PgConnection};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use synod::BoxError;
use synod::outbox::{Admin, Consumer, Delivery, Message, Outbox, SendError, Sink, sink_fn};
use synod::stores::postgres::PostgresDatabase;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::{sleep, sleep_until};

/// How long the relays may take to deliver all stored messages.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(300);

/// The content of a message.
#[derive(Clone, Copy, Debug)]
pub(super) struct Purchase {
    /// The message's key. Each item therefore belongs to one plain relay, and these cannot deadlock.
    pub(super) item: i32,
    /// Unique within a run, and increases in the commit order of each item.
    pub(super) number: i32,
}

/// What the writers do.
#[derive(Clone, Copy, Debug)]
pub(super) struct Load {
    pub(super) duration: Duration,
    /// A multiple of the number of writers, so that each key has one writer.
    pub(super) key_count: i32,
    /// The time between two purchases across all writers. Without it, they write as fast as they can.
    pub(super) interval: Option<Duration>,
}

pub(super) struct Sender<D> {
    url: String,
    publisher: Publisher,
    destination: Arc<D>,
    /// One for each writer.
    connections: Vec<Mutex<PgConnection>>,
    published_count: AtomicI32,
    /// Messages that stay in the outbox.
    blocked_count: AtomicU64,
    /// Spares the database from being polled during a run. Includes duplicates.
    delivered_count: Arc<AtomicUsize>,
}

/// The relay tasks, which stop when this is dropped.
pub(super) type Relays = JoinSet<Result<(), ComparisonError>>;

enum Publisher {
    Plain,
    Synod(Outbox<PostgresDatabase>, Admin),
}

/// Counts the messages that a sink delivers.
struct CountingSink<S>(S, Arc<AtomicUsize>);

impl<D: Destination> Sender<D> {
    pub(super) async fn open(
        variant: Variant,
        url: &str,
        destination: Arc<D>,
    ) -> Result<Arc<Self>, ComparisonError> {
        let delivered_count = Arc::<AtomicUsize>::default();
        let publisher = match variant {
            Variant::Plain => Publisher::Plain,
            Variant::Synod => {
                let sink = CountingSink(destination.sink().await?, delivered_count.clone());
                Publisher::synod(url, sink).await?
            }
        };
        let mut connections = Vec::new();
        for _ in 0..CUSTOMER_COUNT {
            connections.push(Mutex::new(PgConnection::connect(url).await?));
        }
        Ok(Arc::new(Self {
            url: url.to_owned(),
            publisher,
            destination,
            connections,
            published_count: AtomicI32::new(0),
            blocked_count: AtomicU64::new(0),
            delivered_count,
        }))
    }

    /// Declares that the database was copied from one with this backlog.
    pub(super) fn expect_backlog(&self, backlog: Backlog) {
        self.published_count
            .store(backlog.message_count, Ordering::Relaxed);
    }

    pub(super) fn expect_blocked(&self, count: u64) {
        self.blocked_count.store(count, Ordering::Relaxed);
    }

    pub(super) fn start_relays(&self) -> Relays {
        let mut relays = JoinSet::new();
        match &self.publisher {
            Publisher::Plain => {
                for partition in 0..plain::PARTITION_COUNT {
                    let (destination, count) = (self.destination.clone(), self.delivered_count.clone());
                    relays.spawn(plain::relay(self.url.clone(), partition, destination, count));
                }
            }
            Publisher::Synod(outbox, _) => {
                let relay = outbox.run_relay();
                relays.spawn(async move { match relay.await {} });
            }
        }
        relays
    }

    /// Runs the writers, each of whose transactions sells an item and publishes a message. Returns their number.
    pub(super) async fn write(self: &Arc<Self>, load: Load) -> Result<i32, ComparisonError> {
        let (count_before, started_at) = (self.published_count.load(Ordering::Relaxed), Instant::now());
        let mut writers = JoinSet::new();
        for (index, first_turn) in (0..CUSTOMER_COUNT).enumerate() {
            let sender = self.clone();
            writers.spawn(async move {
                let mut connection = sender.connections[index].lock().await;
                let mut turn = first_turn;
                while started_at.elapsed() < load.duration {
                    if let Some(interval) = load.interval {
                        sleep_until((started_at + interval * turn.unsigned_abs()).into()).await;
                    }
                    let item = turn % load.key_count;
                    let number = sender.published_count.fetch_add(1, Ordering::Relaxed);
                    let mut tx = connection.begin().await?;
                    sell(&mut tx, item, item).await?;
                    sender
                        .publisher
                        .publish(&mut tx, Purchase { item, number })
                        .await?;
                    tx.commit().await?;
                    turn += CUSTOMER_COUNT;
                }
                Ok::<_, ComparisonError>(())
            });
        }
        writers.join_all().await.into_iter().collect::<Result<(), _>>()?;
        Ok(self.published_count.load(Ordering::Relaxed) - count_before)
    }

    /// Waits until every message is delivered and deleted.
    pub(super) async fn drain(&self, relays: &mut Relays) -> Result<(), ComparisonError> {
        let published_count = usize::try_from(self.published_count.load(Ordering::Relaxed))?;
        let started_at = Instant::now();
        loop {
            let delivered_count = self.delivered_count.load(Ordering::Relaxed);
            if delivered_count >= published_count && self.is_empty().await? {
                return Ok(());
            }
            if let Some(stopped) = relays.try_join_next() {
                stopped??;
            }
            if started_at.elapsed() > DRAIN_TIMEOUT {
                let progress = format!("{delivered_count} of {published_count} messages were delivered");
                return Err(format!("the outbox is not empty after {DRAIN_TIMEOUT:?}; {progress}").into());
            }
            sleep(Duration::from_millis(5)).await;
        }
    }

    /// Fails unless the destination has every message exactly once, and those of each key in order.
    pub(super) async fn verify(&self) -> Result<(), ComparisonError> {
        let delivered = self.destination.delivered().await?;
        let mut last_numbers = BTreeMap::new();
        for (item, number) in &delivered {
            if let Some(last) = last_numbers.insert(item, number).filter(|last| *last >= number) {
                return Err(format!("message {number} of key {item} arrived after message {last}").into());
            }
        }
        let numbers: BTreeSet<i32> = delivered.iter().map(|(_, number)| *number).collect();
        let published_count = self.published_count.load(Ordering::Relaxed);
        match numbers.into_iter().eq(0..published_count) {
            true => Ok(()),
            false => Err(format!("{} of {published_count} messages arrived", delivered.len()).into()),
        }
    }

    async fn is_empty(&self) -> Result<bool, ComparisonError> {
        Ok(match &self.publisher {
            Publisher::Plain => plain::is_empty(&mut *self.connections[0].lock().await).await?,
            Publisher::Synod(_, admin) => admin
                .status()
                .await?
                .iter()
                .all(|queue| queue.pending_count == self.blocked_count.load(Ordering::Relaxed)),
        })
    }
}

/// Publishes a backlog without relaying it.
pub(super) async fn publish_backlog(
    variant: Variant,
    url: &str,
    backlog: Backlog,
) -> Result<(), ComparisonError> {
    let publisher = match variant {
        Variant::Plain => Publisher::Plain,
        Variant::Synod => Publisher::synod(url, sink_fn(async |_| Ok(()))).await?,
    };
    let mut connection = PgConnection::connect(url).await?;
    let numbers: Vec<i32> = (0..backlog.message_count).collect();
    for numbers in numbers.chunks(100) {
        let mut tx = connection.begin().await?;
        for &number in numbers {
            let item = number % backlog.key_count;
            publisher.publish(&mut tx, Purchase { item, number }).await?;
        }
        tx.commit().await?;
    }
    Ok(())
}

impl Publisher {
    async fn synod(url: &str, sink: impl Sink) -> Result<Self, ComparisonError> {
        let store = PostgresDatabase::open(url).await?;
        let consumer = Consumer::new("warehouse", sink).topic(TOPIC);
        let outbox = Outbox::builder(&store)
            .consumer(consumer)
            .open_without_relay()
            .await?;
        Ok(Self::Synod(outbox, Admin::outbox(&store)))
    }

    async fn publish(&self, tx: &mut PgConnection, purchase: Purchase) -> Result<(), ComparisonError> {
        match self {
            Self::Plain => plain::publish(tx, purchase).await?,
            Self::Synod(outbox, _) => {
                let message = Message::new(TOPIC, purchase.body().to_vec()).key(purchase.key());
                outbox.publish(tx, message).await?;
            }
        }
        Ok(())
    }
}

impl Purchase {
    pub(super) fn decode(key: &[u8], body: &[u8]) -> Result<Self, ComparisonError> {
        Ok(Self {
            item: i32::from_be_bytes(key.try_into()?),
            number: i32::from_be_bytes(body.try_into()?),
        })
    }

    pub(super) fn key(self) -> [u8; 4] {
        self.item.to_be_bytes()
    }

    pub(super) fn body(self) -> [u8; 4] {
        self.number.to_be_bytes()
    }
}

impl<S: Sink> Sink for CountingSink<S> {
    async fn send(&self, run: Vec<Delivery>) -> Result<(), SendError> {
        let length = run.len();
        let sent = self.0.send(run).await;
        let count = sent
            .as_ref()
            .map_or_else(|error| error.delivered_count, |()| length);
        self.1.fetch_add(count, Ordering::Relaxed);
        sent
    }

    async fn ready(&self, topic: &str) -> Result<(), BoxError> {
        self.0.ready(topic).await
    }

    fn max_concurrent_runs(&self) -> usize {
        self.0.max_concurrent_runs()
    }
}
