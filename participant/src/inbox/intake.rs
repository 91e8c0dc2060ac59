//! The entrance for messages from a broker.
//!
//! A broker cannot retry one message without stalling its partition or breaking the order of its key. A message that
//! fails is therefore parked in a queue of the inbox's own database, and an ordinary relay retries it from there.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::join_all;
use synod_participant_core::relay::{Failure, RESERVATION_RENEWAL_INTERVAL, RelayResults};
use synod_proto::limits::{MAX_MESSAGE_ID_BYTES, MAX_MESSAGE_KEY_BYTES, MAX_TOPIC_BYTES};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::worker::STALL_TIMEOUT;
use super::{Delivery, Inbox};
use crate::outbox::store::{INBOX_PREFIX, OutboxTables, Queue};
use crate::outbox::{Consumer, Relay, SendError, SendErrorKind, Sink as _};
use crate::resource::ResourceError;

/// The backoff while the database is unavailable.
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(2);

/// How long a message may take in a stalled topic before it is parked. The others may be stuck on their own keys.
const MIN_APPLY_TIME: Duration = Duration::from_millis(20);

/// The topic of the dead letters that [report a gap](Intake::report_gap). It has no handler.
pub const GAP_TOPIC: &str = "synod.source-gap";

/// Passes messages from a broker to an [`Inbox`]. The Kafka and RabbitMQ sources are built on it. Parked messages are
/// retried while an intake or one of its clones exists.
#[derive(Clone, Debug)]
pub struct Intake {
    inbox: Inbox,
    relay: Relay,
    _relay_task: Arc<AbortOnDropHandle<Infallible>>,
}

impl Inbox {
    /// Creates an [`Intake`], for consuming from a broker that has no built-in source.
    ///
    /// # Errors
    /// Fails if the database is unavailable.
    pub async fn intake(&self) -> Result<Intake, ResourceError> {
        let options = &self.inner.retries;
        let consumer = Consumer::new(self.parking_consumer(), self.clone())
            .max_attempts(options.max_attempts)
            .on_dead_letter(options.policy)
            .backoff(options.initial_backoff, options.max_backoff)
            .reserve_runs()
            // The handlers have their own timeout.
            .timeout(Duration::MAX);
        let consumer = self.inner.topics.keys().fold(consumer, Consumer::topic);
        let relay = Relay::subscribe(self.inner.tables.clone(), &[consumer]).await?;
        Ok(Intake {
            inbox: self.clone(),
            _relay_task: relay.spawn(),
            relay,
        })
    }

    fn parking_consumer(&self) -> String {
        format!("{INBOX_PREFIX}{}", self.name())
    }
}

impl Intake {
    /// Applies messages in order per key. Returns when each one is durably applied or parked, and may then be
    /// acknowledged to the broker. While the database is unavailable, it logs the error and retries.
    ///
    /// A message is parked if it fails, if its topic has committed nothing for 1 s, or if an earlier message of its key
    /// is parked. Pass the messages of a key only after the call with its earlier ones has returned. After the future is
    /// dropped, pass its messages again.
    ///
    /// # Panics
    /// If a message's source, id or topic is empty, or one of these or its key exceeds the
    /// [limits](crate::outbox#limitations). Give such a message a unique id and a [`DEFECT_HEADER`](super::DEFECT_HEADER)
    /// instead, which makes it a dead letter.
    pub async fn accept(&self, messages: Vec<Delivery>) {
        let topics = by_topic(messages).into_iter();
        join_all(topics.map(|(topic, messages)| self.accept_topic(topic, messages))).await;
    }

    /// Like [`accept`](Self::accept), but parks every message without running its handler first. Use it for messages
    /// that the broker has delivered many times: if one crashes the process, it then becomes a dead letter.
    pub async fn park(&self, messages: Vec<Delivery>) {
        for (topic, messages) in by_topic(messages) {
            let consumer = self.inbox.parking_consumer();
            let parked: Vec<_> = messages.into_iter().map(|message| (message, None)).collect();
            self.append(&Queue { consumer, topic }, &parked).await;
        }
    }

    /// Records that the broker has lost or deleted messages before they were consumed. This logs an error, and stores a
    /// dead letter of [`GAP_TOPIC`], which raises an alert until an operator discards it. `id` identifies the gap within
    /// `source`, so that it is stored once.
    ///
    /// # Panics
    /// If `source` or `id` is empty or too long, as in [`accept`](Self::accept).
    pub async fn report_gap(&self, source: &str, id: &str, description: &str) {
        tracing::error!(inbox = self.inbox.name(), source, "{description}");
        let error = SendError::permanent(format!(
            "{description}; recover them from their producer, then discard this"
        ));
        for (topic, mut gap) in by_topic(vec![Delivery::new(source, id, GAP_TOPIC)]) {
            let consumer = self.inbox.parking_consumer();
            let parked = [(gap.remove(0), Some(self.first_failure(error.clone())))];
            self.append(&Queue { consumer, topic }, &parked).await;
        }
    }

    async fn accept_topic(&self, topic: String, messages: Vec<Delivery>) {
        let (tables, policy) = (&self.inbox.inner.tables, self.inbox.inner.retries.policy);
        let queue = Queue {
            consumer: self.inbox.parking_consumer(),
            topic,
        };
        let (keyless, keyed): (Vec<_>, Vec<_>) =
            messages.into_iter().partition(|message| message.key.is_empty());
        let mut runs = BTreeMap::<Bytes, Vec<Delivery>>::new();
        for message in keyed {
            runs.entry(message.key.clone()).or_default().push(message);
        }
        let mut parked = Vec::new();
        if !runs.is_empty() {
            let keys: Vec<_> = runs.keys().cloned().collect();
            for key in self
                .retry(&queue, || tables.parked_keys(&queue, &keys, policy))
                .await
            {
                parked.extend(
                    runs.remove(&key)
                        .into_iter()
                        .flatten()
                        .map(|message| (message, None)),
                );
            }
        }
        let runs = runs
            .into_values()
            .chain(keyless.into_iter().map(|message| vec![message]));
        let stalled = async {
            tokio::time::sleep(MIN_APPLY_TIME).await;
            match self.inbox.inner.topics.get(&queue.topic) {
                Some(worker) => worker.stalled().await,
                None => std::future::pending().await,
            }
        };
        let stalled = stalled.shared();
        parked.extend(
            join_all(runs.map(|run| self.apply(run, stalled.clone())))
                .await
                .into_iter()
                .flatten(),
        );
        if !parked.is_empty() {
            self.append_and_reserve(&queue, parked).await;
        }
    }

    /// Parks messages, and keeps relays from sending those on which an external handler is still working. A handler in this
    /// process needs no reservation, because it starts only once it has locked the deduplication row.
    async fn append_and_reserve(&self, queue: &Queue, mut messages: Vec<(Delivery, Option<Failure>)>) {
        let mut reservations = Vec::new();
        for (message, failure) in &mut messages {
            if let Some(completion) = self
                .inbox
                .external()
                .and_then(|external| external.completion(message))
            {
                *failure = Some(first_reservation());
                let tables = self.inbox.inner.tables.clone();
                reservations.push(keep_reserved(tables, queue.clone(), message.clone(), completion));
            }
        }
        self.append(queue, &messages).await;
        for reservation in reservations {
            tokio::spawn(reservation);
        }
    }

    async fn append(&self, queue: &Queue, messages: &[(Delivery, Option<Failure>)]) {
        self.retry(queue, || self.inbox.inner.tables.park(queue, messages))
            .await;
        self.relay.on_published(&queue.topic);
    }

    /// Returns the messages to park. Those of a stalled run may still be applied, which makes their copies duplicates.
    async fn apply(
        &self,
        run: Vec<Delivery>,
        stalled: impl Future<Output = ()>,
    ) -> Vec<(Delivery, Option<Failure>)> {
        let applied = tokio::select! {
            biased;
            applied = self.inbox.send(run.clone()) => applied,
            () = stalled => Err(SendError::unavailable(format!(
                "the topic's handler is slow or blocked: it has committed nothing for {STALL_TIMEOUT:?}"
            ))),
        };
        let Err(error) = applied else {
            return Vec::new();
        };
        let mut rest: Vec<_> = run
            .into_iter()
            .skip(error.delivered_count)
            .map(|message| (message, None))
            .collect();
        let (Delivery { topic, id, .. }, failure) = &mut rest[0];
        let (inbox, reason) = (self.inbox.name(), &error.reason);
        if error.kind != SendErrorKind::Unavailable || !self.inbox.has_handler(topic) {
            tracing::warn!(
                inbox,
                topic,
                id,
                reason,
                "parking a message that could not be applied"
            );
        }
        *failure = Some(self.first_failure(error));
        rest
    }

    fn first_failure(&self, error: SendError) -> Failure {
        let retries = &self.inbox.inner.retries;
        let (failed_count, is_dead) = match error.kind {
            SendErrorKind::Unavailable | SendErrorKind::Interrupted => (0, false),
            SendErrorKind::Rejected => (1, retries.max_attempts <= 1),
            SendErrorKind::Permanent => (1, true),
        };
        Failure {
            attempt_count: 1,
            failed_count,
            reason: error.reason,
            retry_after: (!is_dead).then_some(retries.initial_backoff),
            requeue_count: 0,
        }
    }

    async fn retry<T, Fut: Future<Output = Result<T, ResourceError>>>(
        &self,
        queue: &Queue,
        operation: impl Fn() -> Fut,
    ) -> T {
        let mut backoff = INITIAL_BACKOFF;
        loop {
            match operation().await {
                Ok(value) => return value,
                Err(error) => {
                    tracing::warn!(inbox = self.inbox.name(), topic = queue.topic, %error, "cannot accept messages from the broker; retrying");
                }
            }
            tokio::time::sleep(backoff).await;
            backoff = (backoff * 2).min(MAX_BACKOFF);
        }
    }
}

fn first_reservation() -> Failure {
    Failure::reservation(1, 0, 0)
}

/// Renews the reservation of a parked message until its handler ends, and then makes it due. The relay finds out whether
/// it was applied. After an error the reservation expires, which at worst starts a second handler, of which one commits.
async fn keep_reserved(
    tables: Arc<dyn OutboxTables>,
    queue: Queue,
    message: Delivery,
    completion: CancellationToken,
) -> Result<(), ResourceError> {
    let Some(row) = tables.find_parked(&queue, &message).await? else {
        return Ok(());
    };
    let write = async |failure| {
        let results = RelayResults {
            failed: vec![(row.clone(), failure)],
            ..RelayResults::default()
        };
        tables.write_results(&queue, &results).await
    };
    while tokio::time::timeout(RESERVATION_RENEWAL_INTERVAL, completion.cancelled())
        .await
        .is_err()
    {
        // The next renewal may succeed.
        _ = write(first_reservation()).await;
    }
    write(Failure {
        retry_after: Some(Duration::ZERO),
        ..first_reservation()
    })
    .await
}

fn by_topic(messages: Vec<Delivery>) -> BTreeMap<String, Vec<Delivery>> {
    let mut topics = BTreeMap::<_, Vec<_>>::new();
    for message in messages {
        let fits = |text: &str, max_bytes| (1..=max_bytes).contains(&text.len());
        // Messages without an id would be dropped as each other's duplicates.
        assert!(
            fits(&message.source, MAX_MESSAGE_ID_BYTES)
                && fits(&message.id, MAX_MESSAGE_ID_BYTES)
                && fits(&message.topic, MAX_TOPIC_BYTES)
                && message.key.len() <= MAX_MESSAGE_KEY_BYTES,
            "the source, id, topic or key of message {:?} is empty or too long",
            message.id
        );
        topics.entry(message.topic.clone()).or_default().push(message);
    }
    topics
}
