//! The inbox's decisions: whether a delivery is applied, and which deliveries of a topic
//! share a local transaction.
//!
//! A commit costs more than most handlers, so the [`Scheduler`] combines runs into batches, each of which is applied
//! atomically. It sizes them by how long earlier batches took: fast handlers get a few large batches, and slow ones
//! many concurrent small ones. A failure is reported only for a message that was applied alone, because in a shared
//! transaction another handler may have caused it.

#[cfg(test)]
mod tests;

use alloc::collections::{BTreeMap, VecDeque};
use alloc::format;
use alloc::vec::Vec;
use core::time::Duration;
use synod_proto::ids::UnixMillis;
use synod_proto::message::{Delivery, SendError, SendErrorKind};
use synod_proto::time::Timestamp;

/// The header with which a broker's adapter marks a message that cannot be deduplicated or ordered, such as one without
/// an id. Its value is the cause. The inbox makes the message a dead letter, and applies it only if it is forced.
pub const DEFECT_HEADER: &str = "synod-defect";

/// Ends the reason of a delivery that is not [admitted](admit).
pub const FORCE_ADVICE: &str = "discard it, or apply it with `requeue --force`";

/// The reason for a delivery that repeats an id with other content.
pub const ID_CONFLICT: &str =
    "a message with the same topic, source and id, but another key or body, was applied already";

/// Maximum number of messages in one transaction.
pub const MAX_BATCH_LEN: usize = 256;

/// Maximum number of concurrent transactions per topic. Half of an SQL database's default connections.
pub const MAX_CONCURRENT_BATCHES: usize = 16;

/// A run is unavailable if this many messages of its topic, or [`MAX_QUEUED_BYTES`], are queued or being applied.
pub const MAX_QUEUED_COUNT: usize = 8192;
/// See [`MAX_QUEUED_COUNT`].
pub const MAX_QUEUED_BYTES: usize = 64 << 20;

/// Batches are sized to take about this long, since a batch holds its handlers' locks until it commits.
const TARGET_BATCH_DURATION: Duration = Duration::from_millis(200);

/// A batch handler's time may be a fixed cost, such as one remote call. So its batches may also take twice as long as a single
/// message, up to this.
const MAX_TARGET_BATCH_DURATION: Duration = Duration::from_millis(700);

/// The concurrency for large batches. More would only add commits and lock conflicts.
const MIN_CONCURRENT_BATCHES: usize = 4;

/// A batch that has run for this long no longer keeps others from starting.
const STALL_TIMEOUT: Duration = Duration::from_millis(500);

/// Batches whose handlers lock the same rows in different orders deadlock. After a conflict they run one at a time for
/// this long.
const SERIAL_PERIOD: Duration = Duration::from_secs(30);

/// Returns how many transactions an inbox's topics may run together, in addition to one each. If all of them hang, other
/// work still has a quarter of the connections, unless there are more topics than half the connections.
#[must_use]
pub fn shared_batch_count(connection_count: usize, topic_count: usize) -> usize {
    (connection_count * 3 / 4)
        .saturating_sub(topic_count)
        .max(connection_count / 4)
}

/// What the inbox's database holds under a delivery's topic, source and id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeduplicationRow {
    Missing,
    /// The row of a message with the same key and body.
    SameContent,
    OtherContent,
}

impl DeduplicationRow {
    /// Returns whether the row shows that this delivery has been applied.
    #[must_use]
    pub fn proves_applied(self, delivery: &Delivery) -> bool {
        match self {
            Self::Missing => false,
            Self::SameContent => true,
            Self::OtherContent => delivery.is_id_trusted,
        }
    }
}

/// What an inbox does with a delivery after it has looked up its row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InboxAction {
    Apply,
    /// It is a duplicate.
    Skip,
    /// Another message has taken its id. Look up its *variant*, an identity derived from its content, and decide again.
    LookUpVariant,
}

/// Decides what to do with a delivery. `is_variant` says that `row` is that of its variant.
///
/// # Errors
/// It has no row, but could be a duplicate. The error is permanent.
pub fn decide(
    delivery: &Delivery,
    row: DeduplicationRow,
    horizon: UnixMillis,
    is_variant: bool,
) -> Result<InboxAction, SendError> {
    match row {
        DeduplicationRow::Missing => admit(delivery, horizon, is_variant).map(|()| InboxAction::Apply),
        _ if is_variant || row.proves_applied(delivery) => Ok(InboxAction::Skip),
        _ => Ok(InboxAction::LookUpVariant),
    }
}

/// Decides whether a delivery that has no deduplication row may be applied. `is_conflict` says that a message with the
/// same topic, source and id, but another key or body, was applied.
///
/// # Errors
/// It may not, because it could be a duplicate. The error is permanent.
pub fn admit(delivery: &Delivery, horizon: UnixMillis, is_conflict: bool) -> Result<(), SendError> {
    if delivery.is_forced {
        return Ok(());
    }
    let cause = match (delivery.headers.get(DEFECT_HEADER), delivery.time) {
        (Some(defect), _) => defect.clone(),
        (None, _) if is_conflict => ID_CONFLICT.into(),
        (None, Some(time)) if time < horizon => format!(
            "the message is from before the inbox's deduplication horizon (Unix times {} and {} ms), so it may have \
             been applied already",
            time.0, horizon.0
        ),
        (None, _) => return Ok(()),
    };
    Err(SendError::permanent(format!("{cause}; {FORCE_ADVICE}")))
}

/// What one call of a topic's handler receives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HandlerInput {
    Message,
    /// All new messages of a transaction. A failure then does not show which of them is at fault.
    Batch,
}

/// Schedules the runs of one topic. `T` is the driver's handle for reporting a run's result.
#[derive(Debug)]
pub struct Scheduler<T> {
    input: HandlerInput,
    waiting: VecDeque<Run<T>>,
    /// The start time of each running batch.
    running: BTreeMap<u64, Timestamp>,
    last_batch: u64,
    finished: VecDeque<(T, Result<(), SendError>)>,
    queued_count: usize,
    queued_bytes: usize,
    max_batch_len: usize,
    /// The bound on `max_batch_len`, which adapts.
    batch_len_limit: usize,
    target_duration: Duration,
    max_concurrent_batches: usize,
    serial_until: Timestamp,
}

#[derive(Debug)]
struct Run<T> {
    handle: T,
    /// The messages that have not been applied yet. Never empty.
    messages: VecDeque<Entry>,
    applied_count: usize,
}

#[derive(Debug)]
struct Entry {
    delivery: Delivery,
    /// The message has failed or may have, and gets a transaction of its own.
    is_isolated: bool,
}

/// Deliveries for one local transaction.
#[derive(Debug)]
pub struct Batch<T> {
    number: u64,
    /// Runs, each with the number of its first messages that belong to the batch.
    parts: Vec<(Run<T>, usize)>,
}

impl<T> Batch<T> {
    /// Returns the deliveries in the order in which to apply them. There is at least one.
    #[must_use]
    pub fn deliveries(&self) -> Vec<&Delivery> {
        let entries = self
            .parts
            .iter()
            .flat_map(|(run, len)| run.messages.range(..*len));
        entries.map(|entry| &entry.delivery).collect()
    }

    fn len(&self) -> usize {
        self.parts.iter().map(|(_, len)| len).sum()
    }
}

/// The reason why a batch did not commit, or is not known to have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BatchError {
    /// Index of the last delivery that was being handled; `None` if the transaction could not begin or commit.
    pub index: Option<usize>,
    pub error: SendError,
}

impl<T> Default for Scheduler<T> {
    fn default() -> Self {
        Self::new(MAX_BATCH_LEN)
    }
}

impl<T> Scheduler<T> {
    /// Creates a scheduler whose batches have at most this many messages, and at most [`MAX_BATCH_LEN`].
    #[must_use]
    pub fn new(batch_len_limit: usize) -> Self {
        Self {
            input: HandlerInput::Message,
            waiting: VecDeque::new(),
            running: BTreeMap::new(),
            last_batch: 0,
            finished: VecDeque::new(),
            queued_count: 0,
            queued_bytes: 0,
            max_batch_len: 1,
            batch_len_limit: batch_len_limit.clamp(1, MAX_BATCH_LEN),
            target_duration: TARGET_BATCH_DURATION,
            max_concurrent_batches: MAX_CONCURRENT_BATCHES,
            serial_until: Timestamp::default(),
        }
    }

    /// Sets what the handler receives. Defaults to one message.
    #[must_use]
    pub fn with_input(self, input: HandlerInput) -> Self {
        Self { input, ..self }
    }

    /// Replaces [`MAX_CONCURRENT_BATCHES`], for handlers that do not use the inbox's connections.
    pub fn set_max_concurrent_batches(&mut self, count: usize) {
        self.max_concurrent_batches = count.max(1);
    }

    /// Replaces the limit that was given to [`new`](Self::new), for handlers that come and go.
    pub fn set_batch_len_limit(&mut self, limit: usize) {
        self.batch_len_limit = limit.clamp(1, MAX_BATCH_LEN);
        self.max_batch_len = self.max_batch_len.min(self.batch_len_limit);
    }

    /// Returns how many messages the next batch can have.
    #[must_use]
    pub fn max_batch_len(&self) -> usize {
        self.max_batch_len
    }

    /// Queues consecutive messages of one key. [`poll_result`](Self::poll_result) returns `handle` exactly once.
    pub fn submit(&mut self, handle: T, run: Vec<Delivery>) {
        if run.is_empty() {
            return self.finished.push_back((handle, Ok(())));
        }
        if self.queued_count >= MAX_QUEUED_COUNT || self.queued_bytes >= MAX_QUEUED_BYTES {
            let full = SendError::unavailable(
                "the inbox's queue for this topic is full; its handler is slow or blocked",
            );
            return self.finished.push_back((handle, Err(full)));
        }
        self.queued_count += run.len();
        self.queued_bytes += run.iter().map(Delivery::byte_count).sum::<usize>();
        let entries = run.into_iter().map(|delivery| Entry {
            is_isolated: delivery.attempt > 1,
            delivery,
        });
        self.waiting.push_back(Run {
            handle,
            messages: entries.collect(),
            applied_count: 0,
        });
    }

    /// Drops the waiting runs whose result is no longer awaited. [`poll_result`](Self::poll_result) does not return them.
    pub fn drop_abandoned(&mut self, is_abandoned: impl Fn(&T) -> bool) {
        for run in core::mem::take(&mut self.waiting) {
            match is_abandoned(&run.handle) {
                true => run.messages.iter().for_each(|entry| self.release(entry)),
                false => self.waiting.push_back(run),
            }
        }
    }

    /// Returns the next batch to apply. The driver returns it with [`on_applied`](Self::on_applied).
    pub fn poll_batch(&mut self, now: Timestamp) -> Option<Batch<T>> {
        self.next_timeout().filter(|at| *at <= now)?;
        let mut parts = Vec::new();
        let mut capacity = self.max_batch_len;
        if let Some(run) = self.waiting.pop_front_if(|run| run.messages[0].is_isolated) {
            parts.push((run, 1));
            capacity = 0;
        }
        let mut isolated = Vec::new();
        while capacity > 0
            && let Some(run) = self.waiting.pop_front()
        {
            match run
                .messages
                .iter()
                .take(capacity)
                .take_while(|entry| !entry.is_isolated)
                .count()
            {
                0 => isolated.push(run),
                len => {
                    capacity -= len;
                    parts.push((run, len));
                }
            }
        }
        isolated
            .into_iter()
            .rev()
            .for_each(|run| self.waiting.push_front(run));
        self.last_batch += 1;
        self.running.insert(self.last_batch, now);
        Some(Batch {
            number: self.last_batch,
            parts,
        })
    }

    /// Returns when [`poll_batch`](Self::poll_batch) will return a batch, unless an input comes first.
    #[must_use]
    pub fn next_timeout(&self) -> Option<Timestamp> {
        let next = self
            .waiting
            .front()
            .filter(|_| self.running.len() < self.max_concurrent_batches)?;
        let concurrency = match self.running.last_key_value() {
            _ if next.messages[0].is_isolated || self.max_batch_len == 1 => self.max_concurrent_batches,
            Some((_, started_at)) if *started_at < self.serial_until => 1,
            _ => (MAX_BATCH_LEN / 2 / self.max_batch_len).max(MIN_CONCURRENT_BATCHES),
        };
        let blocking = self.running.values().nth_back(concurrency - 1);
        Some(blocking.map_or(Timestamp::default(), |started_at| {
            started_at.plus_duration(STALL_TIMEOUT)
        }))
    }

    /// Returns the result of a run that has ended.
    pub fn poll_result(&mut self) -> Option<(T, Result<(), SendError>)> {
        self.finished.pop_front()
    }

    /// Returns whether no run is queued or being applied.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.queued_count == 0
    }

    /// Handles the result of a batch's transaction.
    ///
    /// # Panics
    /// If the batch is from another scheduler.
    pub fn on_applied(&mut self, now: Timestamp, batch: Batch<T>, result: Result<(), BatchError>) {
        let started_at = self.running.remove(&batch.number).expect("the batch is running");
        let len = batch.len();
        let duration = now.duration_since(started_at);
        if self.input == HandlerInput::Batch && len == 1 && result.is_ok() {
            self.target_duration = (2 * duration).clamp(TARGET_BATCH_DURATION, MAX_TARGET_BATCH_DURATION);
        }
        let target_micros = self.target_duration.as_micros();
        let fitting_len = |handled_count: usize| {
            let fitting = handled_count as u128 * target_micros / duration.as_micros().max(1);
            usize::try_from(fitting).unwrap_or(usize::MAX)
        };
        let Err(BatchError { index, error }) = result else {
            self.max_batch_len = fitting_len(len)
                .min(2 * self.max_batch_len)
                .clamp(1, self.batch_len_limit);
            return batch
                .parts
                .into_iter()
                .for_each(|(run, len)| self.advance(run, len));
        };
        let is_unavailable = error.kind == SendErrorKind::Unavailable;
        if len == 1 || (is_unavailable && index.is_none()) {
            return batch
                .parts
                .into_iter()
                .for_each(|(run, _)| self.fail(run, error.clone()));
        }
        self.max_batch_len = fitting_len(index.map_or(len, |index| index + 1))
            .min(self.max_batch_len / 2)
            .max(1);
        if is_unavailable {
            self.serial_until = now.plus_duration(SERIAL_PERIOD);
        }
        let suspect = index.filter(|_| self.input == HandlerInput::Message);
        self.retry(batch, suspect);
    }

    fn advance(&mut self, mut run: Run<T>, len: usize) {
        run.messages.drain(..len).for_each(|entry| self.release(&entry));
        run.applied_count += len;
        match run.messages.is_empty() {
            true => self.finished.push_back((run.handle, Ok(()))),
            false => self.waiting.push_back(run),
        }
    }

    fn fail(&mut self, run: Run<T>, mut error: SendError) {
        run.messages.iter().for_each(|entry| self.release(entry));
        error.delivered_count = run.applied_count;
        self.finished.push_back((run.handle, Err(error)));
    }

    /// Queues a failed batch again, and isolates the suspected delivery, or all if there is no suspect.
    fn retry(&mut self, mut batch: Batch<T>, suspect: Option<usize>) {
        let entries = batch
            .parts
            .iter_mut()
            .flat_map(|(run, len)| run.messages.range_mut(..*len));
        for (index, entry) in entries.enumerate() {
            entry.is_isolated = suspect.is_none_or(|suspect| suspect == index);
        }
        batch
            .parts
            .into_iter()
            .rev()
            .for_each(|(run, _)| self.waiting.push_front(run));
    }

    fn release(&mut self, entry: &Entry) {
        self.queued_count -= 1;
        self.queued_bytes -= entry.delivery.byte_count();
    }
}
