//! The queue of one consumer in the database: what its relay reads, sends and writes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use synod_participant_core::relay::{
    Of, Read, Relay, RelayOptions, Row, Rows, Send, Settlement, WatermarkTracker,
};
use synod_proto::ids::{Fence, Position, ResourceId};
use synod_proto::limits::DELIVERY_BYTES_FULL;
use synod_proto::message::{Delivery, Watermark, Welcome};
use synod_proto::text::clip_text;

use super::store::{
    Attempts, Change, Consumers, Find, OutboxTables, Page, Queued, Reached, header_bytes, name, split_name,
};
use crate::error::BoxError;
use crate::resource::ResourceError;

/// How many messages the first read for a new watermark asks for. Mostly the watermark stops at the first message.
const LOOKED_COUNT: usize = 4;
/// The same for each further read.
const LATER_COUNT: usize = 1024;

/// The queue of one consumer. Cheap to clone.
#[derive(Clone)]
pub struct Queue {
    tables: Arc<dyn OutboxTables>,
    consumer: String,
}

/// What is to be sent, as the store has it now.
#[derive(Clone, Debug, Default)]
pub struct Frames {
    /// Each is full, except the last one.
    pub frames: Vec<Vec<Delivery>>,
    /// These are not in the queue any more.
    pub dropped: Vec<Send>,
}

/// What was known of a consumer's database before a stream began. Its welcome on that stream must not say less.
#[derive(Clone, Copy, Debug)]
pub struct Told {
    confirmed: Position,
    acknowledged: Position,
}

impl Queue {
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

    pub(super) async fn page(&self, find: &Find) -> Result<Page, ResourceError> {
        self.tables.find(&self.consumer, find).await
    }

    /// Reads the rows that the relay asks for.
    ///
    /// # Errors
    /// The store's.
    pub async fn find(&self, asked: &Read) -> Result<Rows, ResourceError> {
        let text = |topic: &[u8]| Some(String::from_utf8_lossy(topic).into_owned());
        let (topic, key) = match &asked.of {
            Of::All => (None, None),
            Of::Topic(topic) => (text(topic), None),
            Of::Key(key) => {
                let (topic, key) = split_name(key);
                (text(&topic), Some(key))
            }
        };
        let find = Find {
            after: asked.after,
            count_max: asked.count_max,
            topic,
            key,
            ..Find::default()
        };
        let page = self.page(&find).await?;
        Ok(Rows {
            rows: page.rows.iter().map(row).collect(),
            up_to: page.up_to,
            is_end: page.is_end,
        })
    }

    /// The frames with the messages that the relay wants sent. Writes the attempts that must be on disk before that.
    ///
    /// # Errors
    /// The store's.
    pub async fn frames(&self, sends: Vec<Send>) -> Result<Frames, ResourceError> {
        let positions: Vec<_> = sends.iter().map(|send| send.position).collect();
        let mut found = self.tables.read(&self.consumer, &positions).await?;
        let written_ahead = sends.iter().filter_map(|send| {
            let attempts = Attempts {
                failed_count: send.written_ahead?,
                ..found.get(&send.position)?.0.attempts.clone()
            };
            Some((send.position, attempts))
        });
        let attempts: Vec<_> = written_ahead.collect();
        if !attempts.is_empty() {
            let change = Change {
                queue: self.consumer.clone(),
                attempts,
                ..Change::default()
            };
            self.tables.change(change).await?;
        }
        let mut ready = Frames::default();
        let (mut frame, mut byte_count) = (Vec::new(), 0);
        for send in sends {
            // The core may not have heard yet that the message was settled or dropped.
            let Some((Queued { message, .. }, content)) = found.remove(&send.position) else {
                ready.dropped.push(send);
                continue;
            };
            byte_count += header_bytes(&content.headers) + content.body.len() + message.key.len();
            frame.push(Delivery {
                id: message.id,
                position: send.position,
                fence: send.fence,
                attempt: send.attempt,
                previous: send.previous,
                topic: message.topic,
                key: message.key,
                sequence: message.sequence,
                headers: content.headers,
                body: content.body,
                published_at: message.published_at,
            });
            if byte_count >= DELIVERY_BYTES_FULL {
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

    async fn reached(&self) -> Result<(Reached, Position), ResourceError> {
        let Consumers {
            mut rows,
            next_position,
        } = self.tables.consumers().await?;
        match rows.remove(&self.consumer) {
            Some(row) => Ok((row.reached, next_position)),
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
    pub async fn told(&self) -> Result<Told, ResourceError> {
        let (reached, _) = self.reached().await?;
        Ok(Told {
            confirmed: reached.confirmed,
            acknowledged: reached.acknowledged,
        })
    }

    /// Compares the consumer's database with what is known of it. Refuses another database than before, one that has
    /// lost confirmed messages, and one that knows messages which this outbox has lost.
    ///
    /// # Errors
    /// It refuses, or the store cannot be read.
    pub async fn check(&self, told: Told, welcome: &Welcome) -> Result<(), BoxError> {
        let name = &self.consumer;
        let (reached, next) = self.reached().await?;
        // If the consumer was readmitted since, less is known of its database than before.
        let confirmed = told.confirmed.min(reached.confirmed);
        let acknowledged = told.acknowledged.min(reached.acknowledged);
        if let Some(known) = reached.resource.filter(|known| *known != welcome.resource) {
            return Err(another_database(name, welcome, known));
        }
        // The outbox has each watermark on disk before it tells the consumer.
        if welcome.watermark > reached.watermark {
            return Err(format!(
                "this outbox has lost data: it told `{name}` once that messages below {} are settled, and knows only of {}; bring its \
                 later state back, or publish from a new database",
                welcome.watermark, reached.watermark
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

pub(super) fn another_database(name: &str, welcome: &Welcome, known: ResourceId) -> BoxError {
    format!(
        "`{name}` answers from database {}, and it was {known} before: mend the address, or {}",
        welcome.resource,
        readmit(name)
    )
    .into()
}

/// A message as the relay sees it.
#[must_use]
pub fn row(queued: &Queued) -> Row {
    let message = &queued.message;
    let key = name(&message.topic, &message.key);
    Row {
        position: queued.position,
        topic: split_name(&key).0,
        key,
        byte_count: message.body_bytes + message.key.len(),
        failed_count: queued.attempts.failed_count,
        is_dead: queued.attempts.is_dead,
    }
}

/// Changes one consumer's queue, and moves its watermark with each change. There is only one writer of a queue.
pub struct QueueWriter {
    queue: Queue,
    /// What the store knows of the consumer; `None` until that is read.
    known: Option<(Reached, WatermarkTracker)>,
}

impl QueueWriter {
    /// The writer of this queue.
    #[must_use]
    pub fn new(queue: Queue) -> Self {
        Self { queue, known: None }
    }

    pub(super) fn queue(&self) -> &Queue {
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
        let (reached, next_position) = self.queue.reached().await?;
        let watermark = self.write(Change::default()).await?;
        // This makes fences higher than those of every earlier relay: no run sends 2^40 messages.
        let fence = Fence(self.queue.tables.next_run().await? << 40);
        let relay = Relay::new(options, seed, fence, next_position, watermark);
        Ok((relay, reached.resource))
    }

    /// Writes the results of attempts. May be repeated.
    ///
    /// # Errors
    /// The store's: it may or may not be done.
    pub async fn settle(&mut self, settlement: &Settlement) -> Result<Watermark, ResourceError> {
        let failed = settlement.failed.iter().map(|failure| (failure, false));
        let dead = settlement.dead.iter().map(|failure| (failure, true));
        let attempts = failed.chain(dead).map(|(failure, is_dead)| {
            let attempts = Attempts {
                is_dead,
                failed_count: failure.failed_count,
                reason: match &*failure.reason {
                    "" => "no reason was given".to_owned(),
                    reason => clip_text(reason.to_owned()),
                },
            };
            (failure.position, attempts)
        });
        let mut reached = self.known().await?.0.clone();
        reached.confirmed = reached.confirmed.max(settlement.confirmed.unwrap_or_default());
        reached.resource = reached.resource.or(settlement.resource);
        let acknowledged = settlement.delivered.iter().copied().max();
        reached.acknowledged = reached.acknowledged.max(acknowledged.unwrap_or_default());
        let change = Change {
            settled: settlement.delivered.clone(),
            attempts: attempts.collect(),
            reached: Some(reached),
            ..Change::default()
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
        let change = Change {
            reached: Some(Reached::default()),
            record: Some(record),
            ..Change::default()
        };
        self.write(change).await.map(drop)
    }

    async fn known(&mut self) -> Result<&mut (Reached, WatermarkTracker), ResourceError> {
        let known = match self.known.take() {
            Some(known) => known,
            None => {
                // This comes before the queue is read: messages that get their position meanwhile are above `next`.
                let (reached, next) = self.queue.reached().await?;
                let tracker = WatermarkTracker::new(reached.watermark, next);
                (reached, tracker)
            }
        };
        Ok(self.known.insert(known))
    }

    /// Makes the change, and moves the watermark as far as it allows.
    ///
    /// # Errors
    /// The store's: it may or may not be done.
    pub async fn write(&mut self, mut change: Change) -> Result<Watermark, ResourceError> {
        self.known().await?;
        // If the change fails, the state of the store is unknown, and is read again.
        let (before, mut tracker) = self.known.take().expect("just read");
        self.advance(&mut tracker, &change).await?;
        let watermark = tracker.watermark();
        let reached = Reached {
            watermark: watermark.up_to,
            ..change.reached.take().unwrap_or_else(|| before.clone())
        };
        if reached != before {
            change.reached = Some(reached.clone());
        }
        change.queue.clone_from(&self.queue.consumer);
        if !change.is_empty() {
            self.queue.tables.change(change).await?;
        }
        self.known = Some((reached, tracker));
        Ok(watermark)
    }

    /// Moves the watermark on through the queue, as it is after the change.
    async fn advance(&self, tracker: &mut WatermarkTracker, change: &Change) -> Result<(), ResourceError> {
        let settled: BTreeSet<_> = change.settled.iter().copied().collect();
        let noted: BTreeMap<_, _> = change
            .attempts
            .iter()
            .map(|(position, noted)| (*position, noted))
            .collect();
        settled.iter().for_each(|position| tracker.settle(*position));
        let mut find = Find {
            after: tracker.looked_up_to(),
            count_max: settled.len() + LOOKED_COUNT,
            ..Find::default()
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
            find.count_max = LATER_COUNT;
        }
    }
}
