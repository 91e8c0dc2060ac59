//! Changes to the outbox's tables. They run on the writer, within its redb transaction.

use ::redb::WriteTransaction;
use serde::{Deserialize, Serialize};
use synod_proto::history::PublishedMessage;
use synod_proto::ids::{Sequence, UnixMillis};

use super::tables::{MessageContent, MessageRow, QueueWriter, RowState};
use crate::outbox::Delivery;
use crate::outbox::store::{AdminChange, Failure, Queue, RelayResults};
use crate::stores::redb::format::{AccessError, read_row};
use crate::stores::redb::system_tables::{MAX_SWEEP_ROWS, append_audit_record, insert_acceptance, millis};

/// The table name of the locks on message keys, and of the write intents that the writer passes to [`publish`]. No such
/// table exists in the file.
pub(crate) const PUBLICATIONS: &str = "synod:outbox_new";

/// The write intent of a published message. Its consumers are fixed when it is published, so it is stored even if they
/// unsubscribe before the commit.
#[derive(Serialize, Deserialize)]
pub(crate) struct Publication<'a> {
    /// One for each consumer.
    pub(crate) rows: Vec<MessageRow>,
    /// An encoded [`MessageContent`].
    pub(crate) content: &'a [u8],
}

/// Appends the encoded [`Publication`]s of a committing transaction to their queues.
pub(crate) fn publish<'a>(
    tx: &WriteTransaction,
    publications: impl Iterator<Item = &'a [u8]>,
) -> Result<(), AccessError> {
    let mut tables = QueueWriter::for_writing(tx)?;
    for publication in publications {
        let Publication { rows, content } = read_row(PUBLICATIONS, publication)?;
        for row in rows {
            tables.append(tx, row, content)?;
        }
    }
    Ok(())
}

pub(crate) fn subscribe(tx: &WriteTransaction, queues: &[Queue]) -> Result<(), AccessError> {
    let mut tables = QueueWriter::for_writing(tx)?;
    queues
        .iter()
        .try_for_each(|queue| tables.subscribe(queue).map(drop))
}

pub(crate) fn release_due(tx: &WriteTransaction, queue: &Queue, now: UnixMillis) -> Result<(), AccessError> {
    let mut tables = QueueWriter::for_writing(tx)?;
    let due: Result<Vec<_>, _> = tables.due(queue, now)?.take(MAX_SWEEP_ROWS).collect();
    due?.into_iter()
        .try_for_each(|sequence| tables.release(tx, sequence))
}

pub(crate) fn apply_results(
    tx: &WriteTransaction,
    queue: &Queue,
    results: RelayResults,
    now: UnixMillis,
) -> Result<(), AccessError> {
    let mut tables = QueueWriter::for_writing(tx)?;
    let is_in_queue = |row: &MessageRow| row.consumer == queue.consumer && row.topic == queue.topic;
    // In reverse, a run's head is deleted last, so the index of heads changes once per run.
    for id in results.delivered.iter().rev() {
        if let Some(row) = tables.find(id)?.filter(is_in_queue) {
            tables.delete(id.sequence, &row)?;
        }
    }
    for (id, failure) in results.failed {
        if let Some(mut row) = tables.find(&id)?.filter(is_in_queue)
            && matches!(row.state, RowState::Ready | RowState::Retrying { .. })
            && row.requeue_count == failure.requeue_count
        {
            record_failure(&mut row, failure, now);
            tables.update(id.sequence, &row)?;
        }
    }
    Ok(())
}

pub(crate) fn park(
    tx: &WriteTransaction,
    queue: &Queue,
    messages: Vec<(Delivery, Option<Failure>)>,
    now: UnixMillis,
) -> Result<(), AccessError> {
    let mut tables = QueueWriter::for_writing(tx)?;
    for (delivery, failure) in messages {
        let (mut row, content) = split(queue, delivery);
        if let Some(failure) = failure {
            record_failure(&mut row, failure, now);
        }
        tables.park(tx, row, &content)?;
    }
    Ok(())
}

pub(crate) fn change(
    tx: &WriteTransaction,
    change: &AdminChange,
    audit_record: &str,
    deleted: &[PublishedMessage],
    now: UnixMillis,
) -> Result<u64, AccessError> {
    let mut tables = QueueWriter::for_writing(tx)?;
    let mut changed_count = 0;
    match change {
        AdminChange::Requeue { rows, force } => {
            for id in rows {
                if let Some(row) = tables.find(id)?.filter(|row| row.state == RowState::Dead) {
                    let row = MessageRow {
                        state: RowState::Ready,
                        is_forced: *force,
                        attempt_count: 0,
                        failed_count: 0,
                        requeue_count: row.requeue_count.wrapping_add(1),
                        reason: String::new(),
                        ..row
                    };
                    tables.update(id.sequence, &row)?;
                    changed_count += 1;
                }
            }
        }
        AdminChange::Delete { rows, state } => {
            for id in rows {
                if let Some(row) = tables.find(id)?.filter(|row| row.message_state(now) == *state) {
                    tables.delete(id.sequence, &row)?;
                    changed_count += 1;
                }
            }
        }
        AdminChange::Subscribe(queue) => changed_count = tables.subscribe(queue)?.into(),
        AdminChange::Unsubscribe(queue) => changed_count = tables.unsubscribe(queue)?.into(),
        AdminChange::Accept(row) => changed_count = insert_acceptance(tx, row)?.into(),
    }
    append_audit_record(tx, now, audit_record, deleted)?;
    Ok(changed_count)
}

/// Converts a message to a new row of the queue and its content.
pub(crate) fn split(queue: &Queue, delivery: Delivery) -> (MessageRow, MessageContent) {
    let row = MessageRow {
        consumer: queue.consumer.clone(),
        topic: queue.topic.clone(),
        source: delivery.source,
        id: delivery.id,
        key: delivery.key,
        time: delivery.time,
        body_bytes: delivery.body.len() as u64,
        first_sequence: Sequence(0),
        state: RowState::Ready,
        is_forced: delivery.is_forced,
        attempt_count: 0,
        failed_count: 0,
        requeue_count: 0,
        reason: String::new(),
        gtid: None,
    };
    let content = MessageContent {
        headers: delivery.headers,
        body: delivery.body,
    };
    (row, content)
}

fn record_failure(row: &mut MessageRow, failure: Failure, now: UnixMillis) {
    row.state = failure
        .retry_after
        .map_or(RowState::Dead, |delay| RowState::Retrying {
            failed_at: now,
            delay_ms: millis(delay),
        });
    row.attempt_count = failure.attempt_count;
    row.failed_count = failure.failed_count;
    if !failure.reason.is_empty() {
        row.reason = failure.reason;
    }
}
