//! Statements on the outbox and inbox tables, composed from fragments that carry their bind parameters.

use std::time::Duration;

use synod_proto::ids::{Gtid, UnixMillis};

use super::connection::SqlValue;
use super::read_bound::{BoundUse, ServerBound};
use crate::outbox::DeadLetterPolicy;
use crate::outbox::store::{Failure, Partitions, Queue, ReadRequest, RowId};

/// Maximum number of rows that one statement names. MySQL allows 65,535 parameters.
pub(in crate::stores) const MAX_STATEMENT_ROWS: usize = 1024;

/// The end of the year 9999, the last time that every database can store. Later times are stored as this one.
const MAX_TIME: UnixMillis = UnixMillis(253_402_300_799_999);

/// Keeps the current time plus or minus a duration within the range of every database.
const MAX_DURATION: Duration = Duration::from_secs(1000 * 365 * 24 * 60 * 60);

/// A statement or a part of one, with a value for each `?`. It is prepared if it has values, and is otherwise run
/// as a script.
#[derive(Clone, Debug, Default)]
pub(in crate::stores) struct Statement {
    pub(in crate::stores) sql: String,
    pub(in crate::stores) values: Vec<SqlValue>,
}

/// Builds a [`Statement`] from a template, in which each `?` stands for a value or for another statement.
macro_rules! statement {
    ($template:expr $(, $part:expr)* $(,)?) => {
        $crate::stores::sql::statement::Statement::compose(&$template, vec![$($part.into()),*])
    };
}
pub(in crate::stores) use statement;

impl Statement {
    pub(in crate::stores) fn compose(template: &str, parts: Vec<Self>) -> Self {
        debug_assert_eq!(template.matches('?').count(), parts.len(), "{template}");
        let (mut composed, mut parts) = (Self::default(), parts.into_iter());
        for text in template.split('?') {
            composed.sql.push_str(text);
            if let Some(part) = parts.next() {
                composed.sql.push_str(&part.sql);
                composed.values.extend(part.values);
            }
        }
        composed
    }

    pub(in crate::stores) fn join(separator: &str, parts: impl IntoIterator<Item = Self>) -> Self {
        let parts: Vec<_> = parts.into_iter().collect();
        Self::compose(&vec!["?"; parts.len()].join(separator), parts)
    }
}

impl<T: Into<SqlValue>> From<T> for Statement {
    fn from(value: T) -> Self {
        Self {
            sql: "?".to_owned(),
            values: vec![value.into()],
        }
    }
}

/// The parts of the outbox's and inbox's statements that differ between databases. A list of statements is run in
/// order on one connection, and its result is that of the last one.
///
/// The tables swing between empty and very large, so their statistics are usually wrong. Each statement is
/// therefore written so that only one index can serve it.
pub(in crate::stores) trait MessageSql: Sync {
    /// Returns the expression for the server's time, in whole milliseconds.
    fn now(&self) -> Statement;

    /// Returns the expression for the gtid that the connection has published. It is no gtid outside a branch.
    fn current_gtid(&self) -> Statement;

    /// Returns the expression for the start of 1970 in UTC.
    fn epoch(&self) -> Statement;

    /// Adds a number of milliseconds to a timestamp.
    fn add_ms(&self, timestamp: Statement, ms: Statement) -> Statement;

    /// Converts a timestamp to milliseconds since the Unix epoch.
    fn unix_ms(&self, timestamp: Statement) -> Statement;

    /// Returns the expression for the number of a message's partition, from a hash of its key or, without one, of its id.
    fn partition(&self) -> Statement;

    /// Returns the condition that a message is in one of these partitions.
    fn is_in_partitions(&self, partitions: Partitions) -> Statement;

    /// Returns the table reference that forces the named index, in databases that have index hints.
    fn indexed(&self, table: &str, index: &str) -> Statement;

    /// Returns a condition that looks up each value in an index on the column. `values` is not empty.
    fn is_any(&self, column: &str, values: Vec<SqlValue>) -> Statement;

    /// Returns a condition that the columns equal one of the rows, which are given as one list per column and are not empty.
    fn is_among(&self, columns: &str, lists: Vec<Vec<SqlValue>>) -> Statement;

    /// Returns a derived table with the column `item`. `values` is not empty, and may be repeated in the table.
    fn items(&self, values: Vec<SqlValue>) -> Statement;

    /// Returns a `DELETE` whose condition selects rows by primary key, and that locks no other rows.
    fn delete(&self, table: &str, condition: Statement) -> Statement;

    /// Returns the condition that the queue has a dead letter or a retry.
    fn has_failures(&self, queue: &Queue) -> Statement;

    /// Returns the condition that the row `head` follows no retry of its key, and no dead letter that holds it back.
    fn follows_no_failure(&self, queue: &Queue, policy: DeadLetterPolicy) -> Statement;

    /// Returns the condition that the row `head` follows no [held](super::messages::waiting_rows) row of its key.
    fn follows_no_held_row(&self, queue: &Queue) -> Statement;

    /// Returns a query for `sequence`, `id` and `message_key` of the first rows that are ready and meet the condition.
    fn first_active_rows(&self, condition: Statement, max_count: usize) -> Statement;

    /// Returns a query for the same columns of the first held rows of each key. `keys` is not empty.
    fn first_held_rows(&self, queue: &Queue, keys: &[Vec<u8>], rows_per_key: usize) -> Statement;

    /// Returns the query of [`read`](crate::outbox::store::OutboxTables::read), in any row order. `is_candidate`
    /// selects the rows that may be sent unless their key is blocked.
    fn read(
        &self,
        queue: &Queue,
        request: &ReadRequest,
        is_candidate: Statement,
        bound: Option<&ServerBound>,
        columns: Statement,
    ) -> Statement;

    /// Returns a query that finds no row if these queues are idle, if the database has one that is much cheaper than a poll.
    fn find_any_message(&self, _queues: &[(Queue, DeadLetterPolicy)]) -> Option<Statement> {
        None
    }

    /// Returns what precedes the union of a poll's queries.
    fn poll_prefix(&self) -> Statement {
        Statement::default()
    }

    /// Returns a query for one row. It has the number of a message that may be sendable, or 0 if none is, and the text for
    /// [`ServerBound::advance`], which is empty if it has looked for no bound.
    fn poll(
        &self,
        queue: &Queue,
        policy: DeadLetterPolicy,
        is_ready: Statement,
        bound: BoundUse<'_>,
    ) -> Statement;

    /// Atomically replaces scheduled rows by unscheduled copies, numbered in order of due time.
    fn release(&self, condition: Statement) -> Vec<Statement>;

    /// Records the failures of those rows that meet the condition.
    fn record_failures(&self, failed: &[(RowId, Failure)], condition: Statement) -> Vec<Statement>;

    /// Runs `change` and `others` in one transaction that never waits for the client, and selects the number of
    /// rows that `change` matched.
    fn count_changes(&self, change: Statement, others: [Statement; 2]) -> Vec<Statement>;

    /// Deletes the deduplication rows of an inbox that a query has just returned, if they still meet the condition.
    /// `selection` is that query from `FROM` on, and `rows` holds the topic, source and id of each row.
    fn delete_dedup_rows(
        &self,
        inbox: &str,
        selection: Statement,
        rows: Vec<[SqlValue; 3]>,
        condition: Statement,
    ) -> Vec<Statement>;

    /// Returns the condition that no earlier row of its key holds back the row `head`.
    fn is_unblocked(&self, queue: &Queue, policy: DeadLetterPolicy) -> Statement {
        statement!(
            "(message_key = '' OR (? AND ?))",
            self.follows_no_held_row(queue),
            self.follows_no_failure(queue, policy)
        )
    }

    /// Converts milliseconds since the Unix epoch to a timestamp. See [`time_value`] for null.
    fn timestamp(&self, unix_ms: Statement) -> Statement {
        self.add_ms(self.epoch(), statement!("nullif(?, -1)", unix_ms))
    }

    /// Returns the timestamp that lies a number of milliseconds ahead. See [`duration_value`] for null.
    fn after(&self, ms: Statement) -> Statement {
        self.add_ms(self.now(), statement!("nullif(?, -1)", ms))
    }
}

/// Returns the parameter for [`MessageSql::timestamp`], where -1 stands for null.
pub(in crate::stores) fn time_value(time: Option<UnixMillis>) -> i64 {
    time.map_or(-1, |time| time.min(MAX_TIME).0.cast_signed())
}

/// Returns the parameter for [`MessageSql::after`], where -1 stands for null.
pub(in crate::stores) fn duration_value(duration: Option<Duration>) -> i64 {
    let ms = |duration: Duration| duration.min(MAX_DURATION).as_micros().div_ceil(1000);
    duration.map_or(-1, |duration| i64::try_from(ms(duration)).unwrap_or(i64::MAX))
}

/// Wraps a condition so that the planner cannot use it to choose an index.
pub(in crate::stores) fn unindexed(condition: Statement) -> Statement {
    statement!("coalesce(?, FALSE)", condition)
}

/// Formats a gtid as 32 hexadecimal digits, as connections publish it and the outbox stores it.
pub(in crate::stores) fn gtid_hex(gtid: Gtid) -> String {
    format!("{:032x}", u128::from_be_bytes(gtid.to_bytes()))
}

pub(in crate::stores) fn decode_count(value: &SqlValue) -> u32 {
    u32::try_from(value.integer()).unwrap_or(u32::MAX)
}

pub(in crate::stores) fn decode_queue(consumer: SqlValue, topic: SqlValue) -> Queue {
    Queue {
        consumer: consumer.into_text(),
        topic: topic.into_text(),
    }
}
