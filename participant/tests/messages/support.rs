//! A publishing service, sinks and inboxes that record their effects, and stores that follow tokio's clock.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use synod::inbox::{HandlerTransaction, Inbox, InboxBuilder};
use synod::outbox::{
    Admin, Consumer, Delivery, Message, MessageFilter, Outbox, QueueStatus, SendError, Sink, StoredMessage,
};
use synod::stores::redb::{RedbDatabase, RedbOptions};
use synod::{BoxError, UnixMillis};
use synod_rigs::eventually;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use crate::redb_support::{in_memory, row};

pub(crate) const TOPIC: &str = "orders.placed";
pub(crate) const OTHER_TOPIC: &str = "orders.rejected";

pub(crate) const SECOND: Duration = Duration::from_secs(1);
const INITIAL_BACKOFF: Duration = Duration::from_millis(20);
const MAX_BACKOFF: Duration = Duration::from_millis(100);

/// Returns a wall-clock time that advances with tokio's clock.
pub(crate) fn now() -> UnixMillis {
    static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
    // Another test's clock, which set the origin, may be ahead of this one.
    let elapsed = Instant::now() + 3600 * SECOND - *ORIGIN;
    UnixMillis(elapsed.as_millis().try_into().unwrap())
}

pub(crate) fn options() -> RedbOptions {
    RedbOptions::default().inline().clock(now)
}

pub(crate) fn memory() -> RedbDatabase {
    in_memory(options())
}

/// Returns `"1 2 … last"`.
pub(crate) fn numbers(last: usize) -> String {
    Vec::from_iter((1..=last).map(|number| number.to_string())).join(" ")
}

pub(crate) fn message(key: &str, body: impl std::fmt::Display) -> Message {
    Message::new(TOPIC, body.to_string()).key(key)
}

/// Returns a message from another producer, whose id is its key and body.
pub(crate) fn delivery(key: &str, body: &str) -> Delivery {
    Delivery::new("shop", format!("{key}/{body}"), TOPIC)
        .with_key(key.to_owned())
        .with_body(body.to_owned())
}

/// Returns a consumer of [`TOPIC`] with a short backoff.
pub(crate) fn consumer(name: &str, sink: impl Sink) -> Consumer {
    Consumer::new(name, sink)
        .topic(TOPIC)
        .backoff(INITIAL_BACKOFF, MAX_BACKOFF)
}

/// A service with an outbox.
#[derive(Clone)]
pub(crate) struct Sender {
    pub(crate) store: RedbDatabase,
    pub(crate) outbox: Outbox<RedbDatabase>,
    pub(crate) admin: Admin,
}

impl Sender {
    pub(crate) async fn open(store: &RedbDatabase, consumers: &[Consumer]) -> Self {
        Self::try_open(store, consumers).await.unwrap()
    }

    pub(crate) async fn try_open(store: &RedbDatabase, consumers: &[Consumer]) -> Result<Self, BoxError> {
        let mut builder = Outbox::builder(store);
        for consumer in consumers {
            builder = builder.consumer(consumer.clone());
        }
        Ok(Self {
            store: store.clone(),
            outbox: builder.open_without_relay().await?,
            admin: Admin::outbox(store),
        })
    }

    /// Opens an outbox in a new store, and starts its relay.
    pub(crate) async fn start(consumer: Consumer) -> (Self, RelayTask) {
        let sender = Self::open(&memory(), &[consumer]).await;
        let relay = sender.relay();
        (sender, relay)
    }

    pub(crate) fn relay(&self) -> RelayTask {
        RelayTask(AbortOnDropHandle::new(tokio::spawn(self.outbox.run_relay())))
    }

    /// Returns the message's id.
    pub(crate) async fn publish(&self, key: &str, body: &str) -> String {
        self.publish_all(vec![message(key, body)]).await.remove(0)
    }

    /// Publishes in one transaction, and returns the ids.
    pub(crate) async fn publish_all(&self, messages: Vec<Message>) -> Vec<String> {
        let mut tx = self.store.begin_local().unwrap();
        let mut ids = Vec::new();
        for message in messages {
            ids.push(self.outbox.publish(&mut tx, message).await.unwrap().to_string());
        }
        tx.commit().await.unwrap();
        ids
    }

    /// Returns the status of the first queue.
    pub(crate) async fn status(&self) -> QueueStatus {
        self.admin.status().await.unwrap().remove(0)
    }

    /// Waits until no message is left, and checks that no index entry is.
    pub(crate) async fn wait_until_empty(&self) {
        wait_for_counts(&self.admin, Counts::default()).await;
        assert_no_messages(&self.store);
    }
}

pub(crate) fn assert_no_messages(store: &RedbDatabase) {
    for suffix in ["", "_content", "_key", "_head", "_due", "_parked"] {
        let table = format!("synod:outbox{suffix}");
        assert_eq!(store.snapshot().unwrap().scan(&table, "").unwrap(), [], "{table}");
    }
}

/// A running relay, which stops when this is dropped.
pub(crate) struct RelayTask(AbortOnDropHandle<std::convert::Infallible>);

impl RelayTask {
    pub(crate) async fn kill(self) {
        self.0.abort();
        assert!(self.0.await.is_err_and(|error| error.is_cancelled()));
        // Lets the workers end and the leases be released.
        sleep(Duration::from_millis(1)).await;
    }
}

/// The numbers of stored messages in all queues.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    pub(crate) pending: u64,
    pub(crate) scheduled: u64,
    pub(crate) dead: u64,
}

impl Counts {
    pub(crate) fn pending(pending: u64) -> Self {
        Self::default().and_pending(pending)
    }

    pub(crate) fn dead(dead: u64) -> Self {
        Self {
            dead,
            ..Self::default()
        }
    }

    pub(crate) fn and_pending(self, pending: u64) -> Self {
        Self { pending, ..self }
    }

    /// Returns `None` if the store has failed.
    pub(crate) async fn of(admin: &Admin) -> Option<Self> {
        let mut counts = Self::default();
        for queue in admin.status().await.ok()? {
            counts.pending += queue.pending_count;
            counts.scheduled += queue.scheduled_count;
            counts.dead += queue.dead_count;
        }
        Some(counts)
    }
}

pub(crate) async fn wait_for_counts(admin: &Admin, counts: Counts) {
    eventually(&format!("{counts:?}"), async || {
        Counts::of(admin).await == Some(counts)
    })
    .await;
}

pub(crate) async fn list(admin: &Admin) -> Vec<StoredMessage> {
    admin.list(&MessageFilter::default()).await.unwrap()
}

/// Requeues all dead letters, and returns their number.
pub(crate) async fn requeue(admin: &Admin, force: bool) -> u64 {
    let all = MessageFilter::default();
    admin.requeue(&all, force, "ops", "repaired").await.unwrap()
}

type Script = dyn Fn(&Delivery) -> Result<(), SendError> + Send + Sync;

/// A sink that decides on each message with a closure, and records its calls.
#[derive(Clone)]
pub(crate) struct RecordingSink {
    script: Arc<Script>,
    attempts: Arc<Mutex<Vec<(Delivery, bool)>>>,
}

impl RecordingSink {
    pub(crate) fn new(script: impl Fn(&Delivery) -> Result<(), SendError> + Send + Sync + 'static) -> Self {
        Self {
            script: Arc::new(script),
            attempts: Arc::default(),
        }
    }

    pub(crate) fn accepting() -> Self {
        Self::new(|_| Ok(()))
    }

    /// Returns every attempt, and whether it succeeded.
    pub(crate) fn attempts(&self) -> Vec<(Delivery, bool)> {
        self.attempts.lock().unwrap().clone()
    }

    /// Returns the delivered bodies of a key, with duplicates.
    pub(crate) fn delivered(&self, key: &str) -> String {
        let mut attempts = self.attempts();
        attempts.retain(|(message, is_delivered)| *is_delivered && message.key == key);
        let bodies = attempts
            .iter()
            .map(|(message, _)| String::from_utf8_lossy(&message.body));
        Vec::from_iter(bodies).join(" ")
    }
}

impl Sink for RecordingSink {
    async fn send(&self, run: Vec<Delivery>) -> Result<(), SendError> {
        for (index, message) in run.into_iter().enumerate() {
            let result = (self.script)(&message);
            self.attempts.lock().unwrap().push((message, result.is_ok()));
            result.map_err(|error| error.after(index))?;
        }
        Ok(())
    }
}

/// The handlers' effect: appends the body to its key's list.
pub(crate) async fn append(
    tx: &mut HandlerTransaction<RedbDatabase>,
    key: &[u8],
    body: &[u8],
) -> Result<(), BoxError> {
    let list = match tx.get_for_update("effects", key).await? {
        Some(list) => [&list[..], b" ", body].concat(),
        None => body.to_vec(),
    };
    Ok(tx.put("effects", key, list).await?)
}

pub(crate) fn effects(store: &RedbDatabase, key: &str) -> String {
    row(store, "effects", key).unwrap_or_default()
}

pub(crate) async fn wait_for_effects(store: &RedbDatabase, key: &str, expected: &str) {
    let what = format!("the effects `{expected}` of the key `{key}`");
    eventually(&what, async || effects(store, key) == expected).await;
}

/// A service whose handler appends every message, and then fails for the body `poison` until it is repaired.
pub(crate) struct Receiver {
    pub(crate) store: RedbDatabase,
    pub(crate) inbox: Inbox,
    is_repaired: Arc<AtomicBool>,
}

impl Receiver {
    pub(crate) async fn start() -> Self {
        Self::open(&memory(), |builder| builder).await
    }

    pub(crate) async fn open(
        store: &RedbDatabase,
        configure: fn(InboxBuilder<RedbDatabase>) -> InboxBuilder<RedbDatabase>,
    ) -> Self {
        let is_repaired = Arc::new(AtomicBool::new(false));
        let flag = is_repaired.clone();
        let builder = Inbox::builder(store, "billing")
            .backoff(INITIAL_BACKOFF, MAX_BACKOFF)
            .handle(TOPIC, move |message, mut tx| {
                let is_poison = message.body == "poison" && !flag.load(Ordering::SeqCst);
                async move {
                    append(&mut tx, &message.key, &message.body).await?;
                    if is_poison { Err("poisoned".into()) } else { Ok(()) }
                }
            });
        Self {
            store: store.clone(),
            inbox: configure(builder).open().await.unwrap(),
            is_repaired,
        }
    }

    pub(crate) fn consumer(&self) -> Consumer {
        consumer("billing", self.inbox.clone())
    }

    pub(crate) fn repair(&self) {
        self.is_repaired.store(true, Ordering::SeqCst);
    }

    pub(crate) fn effects(&self, key: &str) -> String {
        effects(&self.store, key)
    }

    pub(crate) async fn wait_for(&self, key: &str, expected: &str) {
        wait_for_effects(&self.store, key, expected).await;
    }
}
