//! Queries on a snapshot of the outbox's tables.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use synod_proto::ids::{Sequence, UnixMillis};

use super::tables::{MessageRow, QueueReader, RowState};
use crate::outbox::store::{
    INBOX_PREFIX, MAX_READ_BYTES, MessageFilter, MessageState, Partitions, Queue, QueueStatus, QueuedMessage,
    ReadRequest, Side, StoredMessage,
};
use crate::outbox::{DeadLetterPolicy, Delivery};
use crate::stores::redb::format::AccessError;

impl QueueReader {
    /// Merges the keys of a queue in sequence order. A key is followed only as far as it can be sent, so the rows behind
    /// a blocked one cost nothing.
    pub(crate) fn read(
        &self,
        queue: &Queue,
        request: &ReadRequest,
        now: UnixMillis,
    ) -> Result<Vec<QueuedMessage>, AccessError> {
        let excluded_keys: BTreeSet<_> = request.excluded_keys.iter().collect();
        let excluded_rows = request.excluded_rows.iter();
        let excluded_rows: BTreeSet<_> = excluded_rows.map(|row| (row.sequence, &*row.id)).collect();
        let mut heads = self.heads(queue)?;
        let mut next_head = heads.next().transpose()?;
        // The next head, and the next row of each key that has been started.
        let mut candidates = BTreeSet::from_iter(next_head);
        let (mut messages, mut byte_count) = (Vec::new(), 0);
        while messages.len() < request.max_count
            && byte_count < MAX_READ_BYTES
            && let Some(sequence) = candidates.pop_first()
        {
            if next_head == Some(sequence) {
                next_head = heads.next().transpose()?;
                candidates.extend(next_head);
            }
            let row = self.row(sequence)?;
            if excluded_keys.contains(&row.key) {
                continue;
            }
            if row.is_ready(now) || is_skipped(&row, request.policy) {
                candidates.extend(self.successor(sequence, &row)?);
            }
            let partition = partition_of(&row);
            if row.is_ready(now)
                && request.partitions.contains(partition)
                && !excluded_rows.contains(&(sequence, &*row.id))
            {
                let (failed_count, requeue_count) = (row.failed_count, row.requeue_count);
                let gtid = row.gtid;
                let delivery = self.delivery(row)?;
                byte_count += delivery.body.len();
                messages.push(QueuedMessage {
                    sequence,
                    partition,
                    delivery,
                    gtid,
                    failed_count,
                    requeue_count,
                });
            }
        }
        Ok(messages)
    }

    /// Returns whether the queue has a row that is not scheduled, dead or waiting for a retry.
    pub(crate) fn has_ready_row(&self, queue: &Queue, now: UnixMillis) -> Result<bool, AccessError> {
        for head in self.heads(queue)? {
            let mut next = Some(head?);
            while let Some(sequence) = next {
                let row = self.row(sequence)?;
                if row.is_ready(now) {
                    return Ok(true);
                }
                next = self.successor(sequence, &row)?;
            }
        }
        Ok(false)
    }

    pub(crate) fn holds_key(
        &self,
        queue: &Queue,
        key: &Bytes,
        policy: DeadLetterPolicy,
    ) -> Result<bool, AccessError> {
        for sequence in self.rows_of_key(queue, key)? {
            if !is_skipped(&self.row(sequence?)?, policy) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the status of every queue, without its relay and relay error.
    pub(crate) fn status(&self, now: UnixMillis) -> Result<Vec<QueueStatus>, AccessError> {
        let empty = |queue: &Queue, is_subscribed| QueueStatus {
            queue: queue.clone(),
            is_subscribed,
            relay: None,
            pending_count: 0,
            scheduled_count: 0,
            dead_count: 0,
            oldest_pending_age: None,
            relay_error: String::new(),
            first_failure: None,
        };
        let mut queues = BTreeMap::new();
        for queue in self.subscriptions()? {
            queues.insert(queue.clone(), empty(&queue, true));
        }
        for entry in self.rows_after(Sequence(0))? {
            let (_, row) = entry?;
            let status = queues
                .entry(row.queue())
                .or_insert_with_key(|queue| empty(queue, false));
            match row.message_state(now) {
                MessageState::Scheduled => status.scheduled_count += 1,
                MessageState::Dead => status.dead_count += 1,
                MessageState::Pending => {
                    status.pending_count += 1;
                    let age = row
                        .time
                        .map(|time| Duration::from_millis(now.0.saturating_sub(time.0)));
                    status.oldest_pending_age = status.oldest_pending_age.max(age);
                    if status.first_failure.is_none() && !row.reason.is_empty() {
                        status.first_failure = Some((row.id, row.reason));
                    }
                }
            }
        }
        Ok(queues.into_values().collect())
    }

    pub(crate) fn list(
        &self,
        side: Side,
        filter: &MessageFilter,
        now: UnixMillis,
    ) -> Result<Vec<StoredMessage>, AccessError> {
        let matches =
            |wanted: &Option<String>, value: &str| wanted.as_deref().is_none_or(|wanted| wanted == value);
        let mut messages = Vec::new();
        let mut rows = self.rows_after(filter.after)?;
        while messages.len() < filter.max_count
            && let Some((sequence, row)) = rows.next().transpose()?
        {
            let state = row.message_state(now);
            if row.consumer.starts_with(INBOX_PREFIX) == (side == Side::Inbox)
                && matches(&filter.consumer, &row.consumer)
                && matches(&filter.topic, &row.topic)
                && matches(&filter.id, &row.id)
                && filter.gtid.is_none_or(|wanted| Some(wanted) == row.gtid)
                && filter.state.is_none_or(|wanted| wanted == state)
            {
                messages.push(StoredMessage {
                    sequence,
                    queue: row.queue(),
                    source: row.source,
                    id: row.id,
                    gtid: row.gtid,
                    key: row.key,
                    time: row.time,
                    body_bytes: row.body_bytes,
                    state,
                    attempt_count: row.attempt_count,
                    reason: row.reason,
                });
            }
        }
        Ok(messages)
    }

    pub(crate) fn delivery(&self, row: MessageRow) -> Result<Delivery, AccessError> {
        let content = self.content(&row)?;
        Ok(Delivery::new(row.source, row.id, row.topic)
            .with_key(row.key)
            .with_headers(content.headers)
            .with_body(content.body)
            .with_time(row.time)
            .with_attempt(row.attempt_count.saturating_add(1))
            .with_forced(row.is_forced))
    }
}

/// Only one process can open the file, so its queues are shared only in tests, and any hash will do.
fn partition_of(row: &MessageRow) -> Partitions {
    let hashed = if row.key.is_empty() {
        row.id.as_bytes()
    } else {
        &row.key
    };
    Partitions::of(hashed.iter().map(|byte| u64::from(*byte)).sum())
}

/// Returns whether the row is a dead letter that the later messages of its key may overtake.
fn is_skipped(row: &MessageRow, policy: DeadLetterPolicy) -> bool {
    row.state == RowState::Dead && policy == DeadLetterPolicy::Skip
}
