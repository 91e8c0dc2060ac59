//! The queue of one consumer in the database: what its relay reads, sends and writes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use synod_participant_core::relay::{
    AckBatch, OutboxRow, ReadRequest, Relay, RelayOptions, RowFilter, RowPage, SendCommand, WatermarkTracker,
};
use synod_proto::ids::{Position, ResourceId, SendId};
use synod_proto::limits::TARGET_FRAME_BYTES;
use synod_proto::message::{InboxWelcome, MessageDelivery, OutboxWatermark};
use synod_proto::text::truncate_text;

use super::store::{
    ConsumerCursor, ConsumerRows, DeliveryAttempts, OutboxTables, QueueChange, QueueFilter, QueuePage,
    QueuedMessage, header_bytes, ordering_key, split_ordering_key,
};
use crate::error::BoxError;
use crate::resource::ResourceError;

/// How many messages the first read for a new watermark asks for. Mostly the watermark stops at the first message.
const FIRST_SCAN_LIMIT: usize = 4;
/// The same for each further read.
const SCAN_LIMIT: usize = 1024;

/// The queue of one consumer. Cheap to clone.
#[derive(Clone)]
pub struct ConsumerQueue {
    tables: Arc<dyn OutboxTables>,
    consumer: String,
}

/// What is to be sent, as the store has it now.
#[derive(Clone, Debug, Default)]
pub struct OutgoingFrames {
    /// Each is full, except the last one.
    pub frames: Vec<Vec<MessageDelivery>>,
    /// These are not in the queue any more.
    pub dropped: Vec<SendCommand>,
}

/// What was known of a consumer's database before a stream began. Its welcome on that stream must not say less.
#[derive(Clone, Copy, Debug)]
pub struct ConsumerProgress {
    confirmed: Position,
    acknowledged: Position,
}

impl ConsumerQueue {
    /// The queue of this consumer.
    #[must_use]
    pub fn new(tables: Arc<dyn OutboxTables>, consumer: &str) -> Self {
        Self {
            tables,
            consumer: consumer.to_owned(),
        }
    }

    /// The consumer's name.
    #[must_use]
    pub fn consumer(&self) -> &str {
        &self.consumer
    }

    pub(super) async fn page(&self, find: &QueueFilter) -> Result<QueuePage, ResourceError> {
        self.tables.find(&self.consumer, find).await
    }

    /// Reads the rows that the relay asks for.
    ///
    /// # Errors
    /// The store's.
    pub async fn find(&self, request: &ReadRequest) -> Result<RowPage, ResourceError> {
        let text = |topic: &[u8]| Some(String::from_utf8_lossy(topic).into_owned());
        let (topic, key) = match &request.filter {
            RowFilter::All => (None, None),
            RowFilter::Topic(topic) => (text(topic), None),
            RowFilter::Key(key) => {
                let (topic, key) = split_ordering_key(key);
                (text(&topic), Some(key))
            }
        };
        let find = QueueFilter {
            after: request.after,
            max_count: request.limit,
            topic,
            key,
            ..QueueFilter::default()
        };
        let page = self.page(&find).await?;
        Ok(RowPage {
            rows: page.rows.iter().map(row).collect(),
            up_to: page.up_to,
            is_end: page.is_end,
        })
    }

    /// The frames with the messages that the relay wants sent. Writes the attempts that must be on disk before that.
    ///
    /// # Errors
    /// The store's.
    pub async fn frames(&self, sends: Vec<SendCommand>) -> Result<OutgoingFrames, ResourceError> {
        let positions: Vec<_> = sends.iter().map(|send| send.position).collect();
        let mut found = self.tables.read(&self.consumer, &positions).await?;
        let written_ahead = sends.iter().filter_map(|send| {
            let attempts = DeliveryAttempts {
                failed_count: send.written_ahead?,
                ..found.get(&send.position)?.0.attempts.clone()
            };
            Some((send.position, attempts))
        });
        let attempts: Vec<_> = written_ahead.collect();
        if !attempts.is_empty() {
            let change = QueueChange {
                queue: self.consumer.clone(),
                attempts,
                ..QueueChange::default()
            };
            self.tables.change(change).await?;
        }
        let mut ready = OutgoingFrames::default();
        let (mut frame, mut byte_count) = (Vec::new(), 0);
        for send in sends {
            // The core may not have heard yet that the message was settled or dropped.
            let Some((QueuedMessage { message, .. }, content)) = found.remove(&send.position) else {
                ready.dropped.push(send);
                continue;
            };
            byte_count += header_bytes(&content.headers) + content.body.len() + message.key.len();
            frame.push(MessageDelivery {
                id: message.id,
                position: send.position,
                send_id: send.send_id,
                attempt: send.attempt,
                previous: send.previous,
                topic: message.topic,
                key: message.key,
                sequence: message.sequence,
                headers: content.headers,
                body: content.body,
                published_at: message.published_at,
            });
            if byte_count >= TARGET_FRAME_BYTES {
                ready.frames.push(std::mem::take(&mut frame));
                byte_count = 0;
            }
        }
        if !frame.is_empty() {
            ready.frames.push(frame);
        }
        Ok(ready)
    }

    // ---- the consumer's database ----

    async fn load_cursor(&self) -> Result<(ConsumerCursor, Position), ResourceError> {
        let ConsumerRows {
            mut rows,
            next_position,
        } = self.tables.consumers().await?;
        match rows.remove(&self.consumer) {
            Some(row) => Ok((row.cursor, next_position)),
            None => Err(ResourceError::Invalid(format!(
                "the consumer `{}` was unsubscribed",
                self.consumer
            ))),
        }
    }

    /// To be asked before a stream begins.
    ///
    /// # Errors
    /// The store's, or there is no such consumer.
    pub async fn progress(&self) -> Result<ConsumerProgress, ResourceError> {
        let (cursor, _) = self.load_cursor().await?;
        Ok(ConsumerProgress {
            confirmed: cursor.confirmed,
            acknowledged: cursor.acknowledged,
        })
    }

    /// Compares the consumer's database with what is known of it. Rejects another database than before, one that has
    /// lost confirmed messages, and one that knows messages which this outbox has lost.
    ///
    /// # Errors
    /// Fails if the consumer's database is rejected or the store cannot be read.
    pub async fn check(&self, progress: ConsumerProgress, welcome: &InboxWelcome) -> Result<(), BoxError> {
        let name = &self.consumer;
        let (cursor, next) = self.load_cursor().await?;
        // If the consumer was readmitted since, less is known of its database than before.
        let confirmed = progress.confirmed.min(cursor.confirmed);
        let acknowledged = progress.acknowledged.min(cursor.acknowledged);
        if let Some(known) = cursor.resource.filter(|known| *known != welcome.resource) {
            return Err(wrong_database_error(name, welcome, known));
        }
        // The outbox has each watermark on disk before it tells the consumer.
        if welcome.watermark > cursor.watermark {
            return Err(format!(
                "this outbox has lost data: it told `{name}` once that messages below {} are settled, and knows only of {}; bring its \
                 later state back, or publish from a new database",
                welcome.watermark, cursor.watermark
            )
            .into());
        }
        // This outbox has never given that position, so it has lost messages.
        if welcome.highest_applied >= next {
            return Err(format!(
                "this outbox has lost messages: `{name}` has applied position {}, and the next one to be given here is {next}; bring \
                 its later state back, or publish from a new database",
                welcome.highest_applied
            )
            .into());
        }
        if welcome.watermark < confirmed {
            return Err(format!(
                "the database of `{name}` has lost messages: it confirmed the watermark {confirmed}, and knows {} now; bring its \
                 later state back, or {}: what it lost is not sent again",
                welcome.watermark,
                readmit(name)
            )
            .into());
        }
        // Messages may have been delivered since the last watermark, so their positions are compared too.
        if welcome.highest_applied < acknowledged {
            return Err(format!(
                "the database of `{name}` has lost messages: it acknowledged position {acknowledged}, and the highest that it has is \
                 {}; bring its later state back, or {}: what it lost is not sent again",
                welcome.highest_applied,
                readmit(name)
            )
            .into());
        }
        Ok(())
    }
}

/// The command by which an operator has a consumer take part again.
fn readmit(name: &str) -> String {
    format!("`synod outbox readmit {name} --service HOST:PORT --author WHO --reason WHY`")
}

pub(super) fn wrong_database_error(name: &str, welcome: &InboxWelcome, known: ResourceId) -> BoxError {
    format!(
        "`{name}` answers from database {}, and it was {known} before: check the address, or {}",
        welcome.resource,
        readmit(name)
    )
    .into()
}

/// A message as the relay sees it.
#[must_use]
pub fn row(queued: &QueuedMessage) -> OutboxRow {
    let message = &queued.message;
    let key = ordering_key(&message.topic, &message.key);
    OutboxRow {
        position: queued.position,
        topic: split_ordering_key(&key).0,
        key,
        byte_count: message.body_bytes + message.key.len(),
        failed_count: queued.attempts.failed_count,
        is_dead: queued.attempts.is_dead,
    }
}

/// Changes one consumer's queue, and moves its watermark with each change. There is only one writer of a queue.
pub struct QueueWriter {
    queue: ConsumerQueue,
    /// What the store knows of the consumer; `None` until that is read.
    known: Option<(ConsumerCursor, WatermarkTracker)>,
}

impl QueueWriter {
    /// The writer of this queue.
    #[must_use]
    pub fn new(queue: ConsumerQueue) -> Self {
        Self { queue, known: None }
    }

    pub(super) fn queue(&self) -> &ConsumerQueue {
        &self.queue
    }

    /// A relay core with the state of the store, and the consumer's database, if that is known. `seed` is for jitter.
    ///
    /// # Errors
    /// The store's, or there is no such consumer.
    pub async fn begin(
        &mut self,
        options: RelayOptions,
        seed: u64,
    ) -> Result<(Relay, Option<ResourceId>), ResourceError> {
        self.known = None;
        let (cursor, next_position) = self.queue.load_cursor().await?;
        let watermark = self.write(QueueChange::default()).await?;
        // This makes send ids higher than those of every earlier relay: no run sends 2^40 messages.
        let fence = SendId(self.queue.tables.next_run().await? << 40);
        let relay = Relay::new(options, seed, fence, next_position, watermark);
        Ok((relay, cursor.resource))
    }

    /// Writes the results of attempts. May be repeated.
    ///
    /// # Errors
    /// The store's: it may or may not be done.
    pub async fn settle(&mut self, settlement: &AckBatch) -> Result<OutboxWatermark, ResourceError> {
        let failed = settlement.failed.iter().map(|failure| (failure, false));
        let dead = settlement.dead.iter().map(|failure| (failure, true));
        let attempts = failed.chain(dead).map(|(failure, is_dead)| {
            let attempts = DeliveryAttempts {
                is_dead,
                failed_count: failure.failed_count,
                reason: match &*failure.reason {
                    "" => "no reason was given".to_owned(),
                    reason => truncate_text(reason.to_owned()),
                },
            };
            (failure.position, attempts)
        });
        let mut cursor = self.known().await?.0.clone();
        cursor.confirmed = cursor
            .confirmed
            .max(settlement.acked_watermark.unwrap_or_default());
        cursor.resource = cursor.resource.or(settlement.resource);
        let acknowledged = settlement.delivered.iter().copied().max();
        cursor.acknowledged = cursor.acknowledged.max(acknowledged.unwrap_or_default());
        let change = QueueChange {
            settled: settlement.delivered.clone(),
            attempts: attempts.collect(),
            cursor: Some(cursor),
            ..QueueChange::default()
        };
        self.write(change).await
    }

    /// Forgets the consumer's database: the next one that answers under the consumer's name is accepted.
    ///
    /// # Errors
    /// The store's: it may or may not be done.
    pub async fn readmit(&mut self, author: &str, reason: &str) -> Result<(), ResourceError> {
        let acknowledged = self.known().await?.0.acknowledged;
        let record = format!(
            "{author} readmitted consumer {}, which had acknowledged position {acknowledged}: {reason}",
            self.queue.consumer
        );
        let change = QueueChange {
            cursor: Some(ConsumerCursor::default()),
            audit_record: Some(record),
            ..QueueChange::default()
        };
        self.write(change).await.map(drop)
    }

    async fn known(&mut self) -> Result<&mut (ConsumerCursor, WatermarkTracker), ResourceError> {
        let known = match self.known.take() {
            Some(known) => known,
            None => {
                // This comes before the queue is read: messages that get their position meanwhile are above `next`.
                let (cursor, next) = self.queue.load_cursor().await?;
                let tracker = WatermarkTracker::new(cursor.watermark, next);
                (cursor, tracker)
            }
        };
        Ok(self.known.insert(known))
    }

    /// Makes the change, and moves the watermark as far as it allows.
    ///
    /// # Errors
    /// The store's: it may or may not be done.
    pub async fn write(&mut self, mut change: QueueChange) -> Result<OutboxWatermark, ResourceError> {
        self.known().await?;
        // If the change fails, the state of the store is unknown, and is read again.
        let (before, mut tracker) = self.known.take().expect("just read");
        self.advance(&mut tracker, &change).await?;
        let watermark = tracker.watermark();
        let cursor = ConsumerCursor {
            watermark: watermark.up_to,
            ..change.cursor.take().unwrap_or_else(|| before.clone())
        };
        if cursor != before {
            change.cursor = Some(cursor.clone());
        }
        change.queue.clone_from(&self.queue.consumer);
        if !change.is_empty() {
            self.queue.tables.change(change).await?;
        }
        self.known = Some((cursor, tracker));
        Ok(watermark)
    }

    /// Moves the watermark on through the queue, as it is after the change.
    async fn advance(
        &self,
        tracker: &mut WatermarkTracker,
        change: &QueueChange,
    ) -> Result<(), ResourceError> {
        let settled: BTreeSet<_> = change.settled.iter().copied().collect();
        let noted: BTreeMap<_, _> = change
            .attempts
            .iter()
            .map(|(position, noted)| (*position, noted))
            .collect();
        settled.iter().for_each(|position| tracker.settle(*position));
        let mut find = QueueFilter {
            after: tracker.scanned_up_to(),
            max_count: settled.len() + FIRST_SCAN_LIMIT,
            ..QueueFilter::default()
        };
        loop {
            let page = self.queue.page(&find).await?;
            for queued in &page.rows {
                let position = queued.position;
                if settled.contains(&position) {
                    tracker.skip(position);
                    continue;
                }
                let attempts = noted.get(&position).copied().unwrap_or(&queued.attempts);
                if !tracker.pass(position, &row(queued).key, !attempts.reason.is_empty()) {
                    return Ok(());
                }
            }
            if page.is_end {
                tracker.end();
                return Ok(());
            }
            find.after = page.up_to;
            find.max_count = SCAN_LIMIT;
        }
    }
}
