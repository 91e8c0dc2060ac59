//! The parts of the statements on the outbox and inbox tables for MySQL and MariaDB.
//!
//! A write finds its rows by their whole primary key. A range or a scan would wait for the neighboring rows of
//! publishers that are in doubt.

use std::fmt::Write as _;

use super::server::set_lock_timeouts;
use crate::outbox::DeadLetterPolicy;
use crate::outbox::store::{Failure, MAX_READ_BYTES, Partitions, Queue, ReadRequest, RowId};
use crate::stores::sql::{
    BoundUse, DEFAULT_LOCK_TIMEOUT, MESSAGE_COLUMNS, MessageSql, ServerBound, SqlValue, Statement,
    duration_value, in_queue, statement,
};

/// Maximum number of variables that one statement sets.
const MAX_SET_VARIABLES: usize = 1024;

pub(super) struct MySqlMessageSql;

/// Returns the statement that configures a connection for these statements. MariaDB would turn a long list into a subquery.
pub(super) fn session_settings() -> String {
    format!(
        "SET SESSION {}, sql_mode = 'STRICT_ALL_TABLES', sql_safe_updates = 0 \
         /*M!, in_predicate_conversion_threshold = 0, max_statement_time = 120 */;",
        set_lock_timeouts(DEFAULT_LOCK_TIMEOUT.as_secs())
    )
}

impl MessageSql for MySqlMessageSql {
    fn now(&self) -> Statement {
        statement!("UTC_TIMESTAMP(3)")
    }

    fn current_gtid(&self) -> Statement {
        statement!("coalesce(@synod.gtid, '')")
    }

    fn epoch(&self) -> Statement {
        statement!("TIMESTAMP '1970-01-01 00:00:00'")
    }

    fn add_ms(&self, timestamp: Statement, ms: Statement) -> Statement {
        statement!("(? + INTERVAL (? * 1000) MICROSECOND)", timestamp, ms)
    }

    fn unix_ms(&self, timestamp: Statement) -> Statement {
        statement!(
            "(TIMESTAMPDIFF(MICROSECOND, ?, ?) DIV 1000)",
            self.epoch(),
            timestamp
        )
    }

    /// CRC32 is linear, so its low bits alone would put some regular series of keys into few partitions.
    fn partition(&self) -> Statement {
        statement!(format!(
            "CAST(CRC32(IF(message_key = '', id, message_key)) % 65521 % {} AS SIGNED)",
            Partitions::COUNT
        ))
    }

    fn is_in_partitions(&self, partitions: Partitions) -> Statement {
        statement!("(? >> ?) & 1 = 1", partitions.0, self.partition())
    }

    fn indexed(&self, table: &str, index: &str) -> Statement {
        statement!(format!("{table} FORCE INDEX ({index})"))
    }

    fn is_any(&self, column: &str, values: Vec<SqlValue>) -> Statement {
        statement!(format!("{column} IN (?)"), list(padded(values)))
    }

    fn is_among(&self, columns: &str, lists: Vec<Vec<SqlValue>>) -> Statement {
        let rows = (0..lists[0].len()).map(|at| Vec::from_iter(lists.iter().map(|list| list[at].clone())));
        let rows = padded(rows.collect())
            .into_iter()
            .map(|row| statement!("(?)", list(row)));
        statement!(format!("({columns}) IN (?)"), Statement::join(", ", rows))
    }

    fn items(&self, values: Vec<SqlValue>) -> Statement {
        let rows = padded(values)
            .into_iter()
            .map(|value| statement!("SELECT CAST(? AS BINARY) AS item", value));
        statement!("(?)", Statement::join(" UNION ALL ", rows))
    }

    fn delete(&self, table: &str, condition: Statement) -> Statement {
        // Only the multi-table syntax takes an index hint.
        statement!(
            format!("DELETE {table} FROM ? WHERE ?"),
            self.indexed(table, "PRIMARY"),
            condition
        )
    }

    fn has_failures(&self, queue: &Queue) -> Statement {
        let exists = |condition: &str| {
            statement!(
                format!("EXISTS (SELECT 1 FROM synod_outbox FORCE INDEX (by_order) WHERE ? AND {condition})"),
                in_queue(queue)
            )
        };
        statement!(
            "(? OR ?)",
            exists("is_dead = TRUE"),
            exists("is_dead = FALSE AND is_held = FALSE AND retry_at IS NOT NULL")
        )
    }

    fn follows_no_failure(&self, queue: &Queue, policy: DeadLetterPolicy) -> Statement {
        let follows_none = |is_blocker: &str| {
            statement!(
                format!(
                    "NOT EXISTS (SELECT 1 FROM synod_outbox FORCE INDEX (by_key) WHERE ? \
                     AND message_key = head.message_key AND {is_blocker} AND sequence < head.sequence)"
                ),
                in_queue(queue)
            )
        };
        let follows_no_retry = follows_none("is_dead = FALSE AND is_retrying = TRUE");
        match policy {
            DeadLetterPolicy::HoldKey => {
                statement!("? AND ?", follows_none("is_dead = TRUE"), follows_no_retry)
            }
            DeadLetterPolicy::Skip => follows_no_retry,
        }
    }

    /// A correlated subquery searches an index only by equality, so a condition on `sequence` would read all rows of the key.
    fn follows_no_held_row(&self, queue: &Queue) -> Statement {
        statement!(
            "coalesce((SELECT sequence FROM synod_outbox FORCE INDEX (by_hold) WHERE ? AND is_held = TRUE \
             AND message_key = head.message_key ORDER BY message_key, sequence LIMIT 1) > head.sequence, TRUE)",
            in_queue(queue)
        )
    }

    fn first_active_rows(&self, condition: Statement, max_count: usize) -> Statement {
        statement!(
            "SELECT sequence, id, message_key FROM synod_outbox FORCE INDEX (by_order) WHERE ? ORDER BY sequence LIMIT ?",
            condition,
            max_count
        )
    }

    fn first_held_rows(&self, queue: &Queue, keys: &[Vec<u8>], rows_per_key: usize) -> Statement {
        let select = |key: &[u8], max_count: usize| {
            statement!(
                "(SELECT sequence, id, message_key FROM synod_outbox FORCE INDEX (by_hold) \
                 WHERE ? AND is_held = TRUE AND message_key = ? ORDER BY sequence LIMIT ?)",
                in_queue(queue),
                key,
                max_count
            )
        };
        let selects = padded(Vec::from_iter(keys)).into_iter().enumerate();
        // The repeated keys return nothing.
        let selects =
            selects.map(|(index, key)| select(key, if index < keys.len() { rows_per_key } else { 0 }));
        Statement::join(" UNION ALL ", selects)
    }

    fn read(
        &self,
        queue: &Queue,
        request: &ReadRequest,
        is_candidate: Statement,
        _bound: Option<&ServerBound>,
        columns: Statement,
    ) -> Statement {
        // With `deliver_at` in the `ORDER BY`, MariaDB would sort the whole queue.
        statement!(
            format!(
                "SELECT ? FROM (SELECT sequence AS wanted, sum(body_bytes) OVER (ORDER BY sequence \
                 ROWS UNBOUNDED PRECEDING) - body_bytes AS earlier_bytes FROM (SELECT sequence, body_bytes \
                 FROM synod_outbox AS head FORCE INDEX (by_order) WHERE ? AND ? \
                 ORDER BY sequence LIMIT ?) AS sendable) AS sized \
                 STRAIGHT_JOIN synod_outbox FORCE INDEX (PRIMARY) ON sequence = wanted \
                 WHERE earlier_bytes < {MAX_READ_BYTES}"
            ),
            columns,
            is_candidate,
            self.is_unblocked(queue, request.policy),
            request.max_count
        )
    }

    /// The server plans each subquery of a poll every time. For 25 queues, that takes ten times as long as this query.
    ///
    /// It selects a column outside the index. With outdated statistics, MySQL would otherwise scan the whole index.
    fn find_any_message(&self, queues: &[(Queue, DeadLetterPolicy)]) -> Option<Statement> {
        Some(statement!(
            "SELECT attempt_count FROM synod_outbox FORCE INDEX (by_order) \
             WHERE (?) AND is_dead = FALSE AND (is_held = TRUE OR (is_held = FALSE AND (retry_at <= ? \
             OR (retry_at IS NULL AND (deliver_at IS NULL OR deliver_at <= ?))))) LIMIT 1",
            Statement::join(" OR ", queues.iter().map(|(queue, _)| in_queue(queue))),
            self.now(),
            self.now()
        ))
    }

    fn poll(&self, _: &Queue, _: DeadLetterPolicy, is_ready: Statement, _: BoundUse<'_>) -> Statement {
        statement!(
            "SELECT coalesce((SELECT sequence FROM synod_outbox FORCE INDEX (by_order) WHERE ? LIMIT 1), 0) AS first_ready, '' AS bound",
            is_ready
        )
    }

    fn release(&self, condition: Statement) -> Vec<Statement> {
        let mut variables = Variables::default();
        let condition = variables.substitute(condition);
        let rows = statement!(
            "FROM synod_outbox FORCE INDEX (PRIMARY) WHERE ?",
            condition.clone()
        );
        // Locks the rows first: the `INSERT` holds the table's auto-increment lock, so it must not wait.
        variables.then(statement!(
            format!(
                "START TRANSACTION; SELECT count(*) ? FOR UPDATE; INSERT INTO synod_outbox ({MESSAGE_COLUMNS}) \
                 SELECT {MESSAGE_COLUMNS} ? ORDER BY deliver_at, sequence; ?; COMMIT"
            ),
            rows.clone(),
            rows,
            self.delete("synod_outbox", condition)
        ))
    }

    fn record_failures(&self, failed: &[(RowId, Failure)], condition: Statement) -> Vec<Statement> {
        let mut variables = Variables::default();
        let condition = variables.substitute(condition);
        let updates = failed.iter().map(|(row, failure)| {
            statement!(
                "UPDATE synod_outbox SET attempt_count = ?, failed_count = ?, retry_at = ?, is_dead = ?, is_held = FALSE, reason = ? \
                 WHERE sequence = ? AND id = ? AND requeue_count = ? AND ?",
                failure.attempt_count,
                failure.failed_count,
                self.after(duration_value(failure.retry_after).into()),
                u32::from(failure.retry_after.is_none()),
                match failure.reason.as_str() {
 "" => statement!("reason"),
 reason => statement!("?", reason),
},
                row.sequence.0,
                &*row.id,
                failure.requeue_count,
                condition.clone()
            )
        });
        variables.then(statement!(
            "START TRANSACTION; ?; COMMIT",
            Statement::join("; ", updates)
        ))
    }

    fn count_changes(&self, change: Statement, others: [Statement; 2]) -> Vec<Statement> {
        Variables::default().then(statement!(
            "START TRANSACTION; ?; SELECT ROW_COUNT(); ?; COMMIT",
            change,
            Statement::join("; ", others)
        ))
    }

    fn delete_dedup_rows(
        &self,
        inbox: &str,
        _selection: Statement,
        rows: Vec<[SqlValue; 3]>,
        condition: Statement,
    ) -> Vec<Statement> {
        let mut variables = Variables::default();
        let common = variables.substitute(statement!("consumer = ? AND ?", inbox, condition));
        // For a list of keys with a common prefix, MariaDB may lock all rows with that prefix.
        let deletes = rows.into_iter().map(|[topic, source, id]| {
            statement!(
                "DELETE FROM synod_inbox WHERE topic = ? AND source = ? AND id = ? AND ?",
                topic,
                source,
                id,
                common.clone()
            )
        });
        variables.then(statement!(
            "START TRANSACTION; ?; COMMIT",
            Statement::join("; ", deletes)
        ))
    }
}

/// Binds values to user variables, for a script. A script runs a whole transaction in one round trip, but it
/// cannot have parameters.
#[derive(Default)]
pub(super) struct Variables(Vec<SqlValue>);

impl Variables {
    /// Replaces the placeholders with variables, or with literals for integers.
    pub(super) fn substitute(&mut self, statement: Statement) -> Statement {
        let mut parts = statement.sql.split('?');
        let mut sql = parts.next().unwrap_or_default().to_owned();
        for (part, value) in parts.zip(statement.values) {
            if let SqlValue::Integer(number) = value {
                let _ = write!(sql, "{number}{part}");
            } else {
                let _ = write!(sql, "@synod.v{}{part}", self.0.len());
                self.0.push(value);
            }
        }
        statement!(sql)
    }

    /// Returns the statements that set the variables, followed by the script.
    pub(super) fn then(mut self, script: Statement) -> Vec<Statement> {
        let script = self.substitute(script);
        let set = |(chunk, values): (usize, &[SqlValue])| {
            let numbered = (chunk * MAX_SET_VARIABLES..).zip(padded(values.to_vec()));
            let assignments =
                numbered.map(|(number, value)| statement!(format!("@synod.v{number} = ?"), value));
            statement!("SET ?", Statement::join(", ", assignments))
        };
        self.0
            .chunks(MAX_SET_VARIABLES)
            .enumerate()
            .map(set)
            .chain([script])
            .collect()
    }
}

fn list(values: Vec<SqlValue>) -> Statement {
    Statement::join(", ", values.into_iter().map(Statement::from))
}

/// Repeats the last item until the length is a power of four, so that few statements are prepared.
fn padded<T: Clone>(mut items: Vec<T>) -> Vec<T> {
    if let Some(last) = items.last().cloned() {
        let exponent = items.len().next_power_of_two().ilog2().next_multiple_of(2);
        items.resize(1 << exponent, last);
    }
    items
}
