//! Messages, confirms and cancels in an application's tests.

use std::sync::Arc;
use std::time::Duration;

use synod_participant_core::relay::{NO_RESULT, NOT_SENT};
use synod_proto::environment::WallClock;
use tokio::time::{Instant, sleep};

use crate::error::BoxError;
use crate::inbox::Inbox;
use crate::outbox::store::{OutboxTables, RowId, Side};
use crate::outbox::{
    Delivery, Message, MessageFilter, MessageState, OutboxStore, Queue, SendError, Sink as _, StoredMessage,
    declared_queue, new_message_id, on_published,
};
use crate::resource::ResourceError;
use crate::transaction::AsDatabase;

/// The consumer for which [`PublishedMessages`] keeps messages. It has no relay.
const RECORDER: &str = "synod-testing";

/// How long [`run_due`] waits while nothing finishes.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A store releases at least this many scheduled messages at once.
const RELEASE_COUNT: u64 = 256;

/// The messages that have been published to some topics of a database.
///
/// ```
/// use synod::outbox::{Message, Outbox};
/// use synod::stores::redb::RedbDatabase;
/// use synod::testing::PublishedMessages;
///
/// # #[tokio::main]
/// # async fn main() -> Result<(), synod::BoxError> {
/// # let directory = tempfile::tempdir()?;
/// let db = RedbDatabase::open(directory.path().join("orders.redb"))?;
/// let published = PublishedMessages::watch(&db, &["orders.placed"]).await?;
///
/// let mut tx = db.begin_local()?;
/// Outbox::builder(&db).open().await?.publish(&mut tx, Message::new("orders.placed", "T1")).await?;
/// tx.commit().await?;
///
/// assert_eq!(published.messages().await?[0].body, "T1");
/// # Ok(())
/// # }
/// ```
pub struct PublishedMessages {
    tables: Arc<dyn OutboxTables>,
}

impl PublishedMessages {
    /// Subscribes to these topics, so that publishing to them needs no other consumer. Other consumers still get their messages.
    ///
    /// # Errors
    /// Fails if a topic's name is invalid, or the database is unavailable.
    pub async fn watch(
        database: &impl AsDatabase<Database: OutboxStore>,
        topics: &[&str],
    ) -> Result<Self, ResourceError> {
        let queues = topics.iter().map(|topic| declared_queue(RECORDER, topic));
        let queues: Vec<Queue> = queues.collect::<Result<_, _>>().map_err(ResourceError::Invalid)?;
        let tables = database.as_database().outbox_tables();
        tables.subscribe(&queues).await?;
        Ok(Self { tables })
    }

    /// Returns the messages whose transactions have committed, in the order of their publication. That includes scheduled ones.
    ///
    /// # Errors
    /// Fails if the database is unavailable.
    pub async fn messages(&self) -> Result<Vec<Delivery>, ResourceError> {
        let filter = MessageFilter::default().consumer(RECORDER).max_count(usize::MAX);
        let mut messages = Vec::new();
        for StoredMessage { sequence, id, .. } in self.tables.list(Side::Outbox, &filter).await? {
            messages.extend(self.tables.content(&RowId { sequence, id }).await?);
        }
        Ok(messages)
    }
}

impl std::fmt::Debug for PublishedMessages {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PublishedMessages").finish_non_exhaustive()
    }
}

/// Runs the inbox's handler for a message once, and returns when its effect has committed. The message is a [`Message`] that the
/// test builds, or a [`Delivery`] from [`PublishedMessages`]. A delivery that has been applied already is a duplicate, and has no effect.
///
/// # Errors
/// Returns the handler's error, with the kind that decides whether a relay would retry it.
pub async fn consume(inbox: &Inbox, message: impl Into<Delivery>) -> Result<(), SendError> {
    inbox.send(vec![message.into()]).await
}

/// Gives the message a new id, and the current time.
impl From<Message> for Delivery {
    fn from(message: Message) -> Self {
        Self::new(RECORDER, new_message_id().to_string(), message.topic)
            .with_key(message.key)
            .with_headers(message.headers)
            .with_body(message.body)
            .with_time(Some(WallClock::system().now()))
    }
}

/// Returns once the database's due messages are delivered and its steps are confirmed or cancelled, including whatever those
/// cause in turn. The test must keep the `Outbox` and the `Steps` that do this work.
///
/// # Errors
/// Fails with the handler's message as soon as an attempt fails, and if there is a dead letter. Also fails if nothing has finished
/// for 10 s, and then names what is left.
pub async fn run_due(database: &impl AsDatabase<Database: OutboxStore>) -> Result<(), BoxError> {
    let tables = database.as_database().outbox_tables();
    let before = unfinished_messages(&*tables).await?;
    let has_failed = |message: &&StoredMessage| {
        // A relay records some attempts before it makes them.
        let is_failure = !["", NO_RESULT, NOT_SENT].contains(&&*message.reason);
        let is_unchanged = |earlier: &StoredMessage| earlier == *message;
        message.state == MessageState::Dead || (is_failure && !before.iter().any(is_unchanged))
    };
    let (mut left, mut changed_at) = (String::new(), Instant::now());
    loop {
        // The tries come first, because a step's intent is replaced by its message.
        let tries = tables.open_tries(None).await?;
        let messages = unfinished_messages(&*tables).await?;
        if let Some(failed) = messages.iter().find(has_failed) {
            return Err(format!("{} has failed: {}", describe(failed), failed.reason).into());
        }
        let first = messages.first().map(describe);
        let Some(first) = first.or_else(|| Some(format!("the step {}", tries.first()?.id))) else {
            return Ok(());
        };
        if first != left {
            (left, changed_at) = (first, Instant::now());
            messages
                .iter()
                .for_each(|message| on_published(&tables, &message.queue.topic));
        } else if changed_at.elapsed() > STALL_TIMEOUT {
            let advice =
                "check that the test still has its `Outbox` and `Steps`, and has ended its transactions";
            return Err(format!("{left} has not finished within {STALL_TIMEOUT:?}; {advice}").into());
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Like [`run_due`], but first makes the [scheduled](Message::delay) messages due that would be within `period`. Later ones keep
/// their times, and so do those that the handlers schedule meanwhile.
///
/// # Errors
/// Same as `run_due`.
pub async fn run_due_within(
    database: &impl AsDatabase<Database: OutboxStore>,
    period: Duration,
) -> Result<(), BoxError> {
    let tables = database.as_database().outbox_tables();
    for status in tables.status().await? {
        if status.queue.consumer != RECORDER {
            for _ in 0..status.scheduled_count.div_ceil(RELEASE_COUNT) {
                tables.release_early(&status.queue, period).await?;
            }
        }
    }
    run_due(database).await
}

async fn unfinished_messages(tables: &dyn OutboxTables) -> Result<Vec<StoredMessage>, ResourceError> {
    let all = MessageFilter::default().max_count(usize::MAX);
    // A parked message's handler may publish, so those are read first.
    let mut messages = tables.list(Side::Inbox, &all).await?;
    messages.extend(tables.list(Side::Outbox, &all).await?);
    messages.retain(|message| message.state != MessageState::Scheduled && message.queue.consumer != RECORDER);
    Ok(messages)
}

fn describe(message: &StoredMessage) -> String {
    let Queue { consumer, topic } = &message.queue;
    format!(
        "the message {} of the topic `{topic}` for `{consumer}`",
        message.id
    )
}
