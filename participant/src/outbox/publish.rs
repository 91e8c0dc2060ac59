//! Writes messages in the application's transaction, and sends the [hints](super::hints) for their topics.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use synod_proto::environment::WallClock;
use synod_proto::ids::{Gtid, MessageId};
use tokio::time::{sleep, timeout};

use super::store::OutboxTables;
use super::{Message, OutboxStore, PublishError};
use crate::resource::Connection;
use crate::trace::{self, PendingSpan, spans};
use crate::transaction::BranchTransaction;

/// The pause after a process has passed hints on. It doubles for as long as more arrive during it, because a relay that keeps
/// finding messages needs none.
const MIN_PAUSE: Duration = Duration::from_millis(10);
const MAX_PAUSE: Duration = Duration::from_millis(160);

/// The pause after a failure, and the time after which sending has failed.
const FAILURE_PAUSE: Duration = Duration::from_secs(2);

impl<S: OutboxStore> BranchTransaction<S> {
    /// Like [`Outbox::publish`](super::Outbox::publish), on the outbox of this branch's database. Use it in a
    /// [handler](crate::inbox::InboxBuilder::handle_in_transaction), which exists before its service's `Outbox`.
    ///
    /// # Errors
    /// See [`PublishError`].
    pub async fn publish(&mut self, message: Message) -> Result<MessageId, PublishError> {
        let store = S::clone(self.database());
        publish(&store, self, message).await
    }
}

pub(crate) async fn publish<S: OutboxStore>(
    store: &S,
    tx: &mut Connection<S>,
    message: Message,
) -> Result<MessageId, PublishError> {
    publish_with(store, message, |id, message| store.publish(tx, id, message)).await
}

/// Checks a message and gives it an id. `write` then stores it.
pub(crate) async fn publish_with<Fut: Future<Output = Result<(), PublishError>>>(
    store: &impl OutboxStore,
    mut message: Message,
    write: impl FnOnce(MessageId, Message) -> Fut,
) -> Result<MessageId, PublishError> {
    message.check()?;
    let (id, topic) = (new_message_id(), message.topic.clone());
    let is_scheduled = message.due.is_some();
    let span = spans::publish(&topic, id);
    trace::headers::write_to_message(&span, &mut message.headers);
    PendingSpan::new(span).run(write(id, message)).await?;
    if !is_scheduled {
        on_published(&store.outbox_tables(), &topic);
    }
    Ok(id)
}

pub(super) async fn publish_many<S: OutboxStore>(
    store: &S,
    tx: &mut Connection<S>,
    messages: impl IntoIterator<Item = Message>,
) -> Result<Vec<MessageId>, PublishError> {
    let (mut identified, mut spans, mut topics) = (Vec::new(), Vec::new(), BTreeSet::new());
    for mut message in messages {
        message.check()?;
        let id = new_message_id();
        let span = spans::publish(&message.topic, id);
        trace::headers::write_to_message(&span, &mut message.headers);
        spans.push(PendingSpan::new(span));
        if message.due.is_none() {
            topics.insert(message.topic.clone());
        }
        identified.push((id, message));
    }
    let ids = Vec::from_iter(identified.iter().map(|(id, _)| *id));
    if !ids.is_empty() {
        let published = store.publish_many(tx, identified).await;
        spans.iter_mut().for_each(|span| span.set_result(&published));
        published?;
    }
    let tables = store.outbox_tables();
    topics.iter().for_each(|topic| on_published(&tables, topic));
    Ok(ids)
}

/// Returns a UUIDv7, like a gtid. It starts with the time, so an inbox inserts near the end of its index, however large
/// that is.
pub(crate) fn new_message_id() -> MessageId {
    let mut random = [0; 10];
    crate::random::fill_random(&mut random);
    MessageId(Gtid::new(WallClock::system().now(), random).to_bytes())
}

/// Wakes the relays of a topic, wherever they run. Never waits.
pub(crate) fn on_published(tables: &Arc<dyn OutboxTables>, topic: &str) {
    let hints = tables.hints();
    hints.wake(topic);
    if tables.hint_channel().is_some() && hints.add_outgoing(topic) {
        tokio::spawn(send_outgoing(tables.clone()));
    }
}

async fn send_outgoing(tables: Arc<dyn OutboxTables>) {
    let channel = tables.hint_channel().expect("there are other processes");
    let mut pause = MIN_PAUSE;
    while let Some(topics) = tables.hints().take_outgoing() {
        match timeout(FAILURE_PAUSE, channel.send(&topics)).await {
            Ok(Ok(())) => sleep(pause).await,
            failure => {
                tracing::debug!(?failure, "cannot wake the relays of other processes");
                sleep(FAILURE_PAUSE).await;
            }
        }
        pause = MAX_PAUSE.min(2 * pause);
    }
}
