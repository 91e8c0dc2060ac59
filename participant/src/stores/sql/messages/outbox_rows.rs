//! How messages and their states map to the columns of `synod_outbox`.

use std::collections::BTreeMap;

use synod_proto::ids::{Sequence, UnixMillis};

use crate::outbox::store::{
    Failure, INBOX_PREFIX, MessageState, Partitions, Queue, QueuedMessage, RowId, Side,
};
use crate::outbox::{Delivery, DueTime, Message};
use crate::resource::ResourceError;
use crate::stores::sql::connection::SqlValue;
use crate::stores::sql::statement::{
    MessageSql, Statement, decode_count, duration_value, gtid_hex, statement, time_value, unindexed,
};

/// The columns that a message keeps when it is released.
pub(in crate::stores) const MESSAGE_COLUMNS: &str =
    "consumer, topic, source, id, message_key, headers, body, message_time, gtid";

/// Returns the values of a published message for [`MESSAGE_COLUMNS`] without the consumer, and for `deliver_at`.
pub(in crate::stores) fn published_values(
    sql: &dyn MessageSql,
    source: &str,
    id: &str,
    message: &Message,
    body: Statement,
) -> Statement {
    let due = message.due.map(|due| match due {
        DueTime::After(delay) => sql.after(duration_value(Some(delay)).into()),
        DueTime::At(at) => sql.timestamp(time_value(Some(at)).into()),
    });
    let gtid = message
        .gtid
        .map_or_else(|| sql.current_gtid(), |gtid| (&*gtid_hex(gtid)).into());
    let rest = match due {
        Some(due) => statement!("greatest(?, ?), ?, ?", sql.now(), due.clone(), gtid, due),
        None => statement!("?, ?, NULL", sql.now(), gtid),
    };
    statement!(
        "?, ?, ?, ?, ?, ?, ?",
        &*message.topic,
        source,
        id,
        &message.key[..],
        encode_headers(&message.headers),
        body,
        rest
    )
}

/// Returns the `INSERT` that parks messages, in order.
pub(super) fn park_sql(
    sql: &dyn MessageSql,
    queue: &Queue,
    messages: &[&(Delivery, Option<Failure>)],
) -> Statement {
    let rows = messages.iter().map(|(message, failure)| {
        let failure = failure.as_ref();
        statement!(
            "(?, ?, ?, ?, ?, ?, ?, ?, '', ?, ?, ?, ?, ?, ?)",
            &*queue.consumer,
            &*queue.topic,
            &*message.source,
            &*message.id,
            &message.key[..],
            encode_headers(&message.headers),
            &message.body[..],
            sql.timestamp(time_value(message.time).into()),
            failure.map_or(0, |failure| failure.attempt_count),
            failure.map_or(0, |failure| failure.failed_count),
            sql.after(duration_value(failure.and_then(|failure| failure.retry_after)).into()),
            boolean(failure.is_some_and(|failure| failure.retry_after.is_none())),
            boolean(message.is_forced),
            failure.map_or("", |failure| &*failure.reason)
        )
    });
    statement!(
        format!(
            "INSERT INTO synod_outbox ({MESSAGE_COLUMNS}, attempt_count, failed_count, retry_at, is_dead, \
             is_forced, reason) VALUES ?"
        ),
        Statement::join(", ", rows)
    )
}

/// Returns the select list that [`queued_message`] decodes.
pub(super) fn queued_columns(sql: &dyn MessageSql) -> Statement {
    statement!(
        "sequence, source, id, topic, message_key, headers, body, ?, attempt_count, failed_count, requeue_count, \
         is_forced, gtid, ?",
        time_column(sql),
        sql.partition()
    )
}

pub(super) fn queued_message(row: [SqlValue; 14]) -> Result<QueuedMessage, ResourceError> {
    let [
        sequence,
        source,
        id,
        topic,
        key,
        headers,
        body,
        time,
        attempt_count,
        failed_count,
        requeue_count,
        is_forced,
        gtid,
        partition,
    ] = row;
    let sequence = Sequence(sequence.integer());
    let headers = serde_json::from_str(headers.text()).map_err(|error| {
        ResourceError::Invalid(format!(
            "the headers of the row with sequence {sequence} in `synod_outbox` are not a JSON object of strings \
             ({error}); correct or delete the row"
        ))
    })?;
    Ok(QueuedMessage {
        sequence,
        partition: Partitions::of(partition.integer()),
        delivery: Delivery::new(source.into_text(), id.into_text(), topic.into_text())
            .with_key(key.into_bytes())
            .with_headers(headers)
            .with_body(body.into_bytes())
            .with_time(decode_time(&time))
            .with_attempt(decode_count(&attempt_count).saturating_add(1))
            .with_forced(is_forced.integer() == 1),
        gtid: gtid.text().parse().ok(),
        failed_count: decode_count(&failed_count),
        requeue_count: decode_count(&requeue_count),
    })
}

/// Returns the expression that [`decode_time`] decodes.
pub(super) fn time_column(sql: &dyn MessageSql) -> Statement {
    statement!("coalesce(?, -1)", sql.unix_ms(statement!("message_time")))
}

pub(super) fn decode_time(value: &SqlValue) -> Option<UnixMillis> {
    (value.integer().cast_signed() >= 0).then(|| UnixMillis(value.integer()))
}

pub(super) fn decode_row_id([sequence, id]: [SqlValue; 2]) -> RowId {
    RowId {
        sequence: Sequence(sequence.integer()),
        id: id.into_text(),
    }
}

pub(in crate::stores) fn in_queue(queue: &Queue) -> Statement {
    statement!("consumer = ? AND topic = ?", &*queue.consumer, &*queue.topic)
}

/// For [`Side::Inbox`], this is the predicate of PostgreSQL's index on parked messages.
pub(in crate::stores) fn is_on_side(side: Side) -> Statement {
    statement!(match side {
        Side::Outbox => format!("consumer NOT LIKE '{INBOX_PREFIX}%'"),
        Side::Inbox => format!("consumer LIKE '{INBOX_PREFIX}%'"),
    })
}

/// The conditions that a row still has its due time, and that it has none and is not dead.
pub(super) const IS_UNRELEASED: &str = "deliver_at IS NOT NULL";
pub(super) const IS_QUEUED: &str = "deliver_at IS NULL AND is_dead = FALSE";

/// A message is pending from its due time, even if no relay has released it.
pub(super) fn in_state(sql: &dyn MessageSql, state: MessageState) -> Statement {
    match state {
        MessageState::Scheduled => statement!("deliver_at > ?", sql.now()),
        MessageState::Pending => statement!(
            "is_dead = FALSE AND (deliver_at IS NULL OR deliver_at <= ?)",
            sql.now()
        ),
        MessageState::Dead => statement!("is_dead = TRUE"),
    }
}

/// Returns the condition that selects, by primary key, those of the rows that meet a further condition.
pub(super) fn is_one_of(sql: &dyn MessageSql, rows: &[RowId], condition: Statement) -> Statement {
    if rows.is_empty() {
        return statement!("FALSE");
    }
    let sequences = rows.iter().map(|row| row.sequence.0.into());
    let matches = sql.is_among("sequence, id", row_values(rows));
    statement!(
        "? AND ?",
        sql.is_any("sequence", sequences.collect()),
        unindexed(statement!("? AND ?", matches, condition))
    )
}

/// Returns the rows' sequence numbers, and their ids.
pub(super) fn row_values(rows: &[RowId]) -> Vec<Vec<SqlValue>> {
    let sequences = rows.iter().map(|row| row.sequence.0.into());
    vec![
        sequences.collect(),
        rows.iter().map(|row| (&*row.id).into()).collect(),
    ]
}

pub(super) fn boolean(value: bool) -> Statement {
    statement!("(? = 1)", u32::from(value))
}

pub(in crate::stores) fn encode_headers(headers: &BTreeMap<String, String>) -> SqlValue {
    SqlValue::Text(serde_json::to_string(headers).expect("a map of strings is valid JSON"))
}
