//! PostgreSQL's parts of the statements on the outbox and inbox tables. Lists are bound as arrays, so the text of
//! a statement does not depend on their length.

use crate::outbox::DeadLetterPolicy;
use crate::outbox::store::{Failure, MAX_READ_BYTES, Queue, ReadRequest, RowId};
use crate::stores::sql::{
    MESSAGE_COLUMNS, MessageSql, SqlValue, Statement, duration_value, in_queue, statement, unindexed,
};

/// Configures a connection for these statements. Each is planned once, perhaps while its table is empty, and the
/// settings leave the planner only the plan that also suits a large table. The cost of a disabled plan type would
/// trigger JIT compilation.
pub(super) const SESSION_SETTINGS: &str = "SET plan_cache_mode = force_generic_plan; SET enable_seqscan = off; \
     SET enable_bitmapscan = off; SET enable_sort = off; SET enable_incremental_sort = off; SET jit = off; \
     SET max_parallel_workers_per_gather = 0; SET default_transaction_isolation = 'read committed'; \
     SET lock_timeout = '5s'; SET statement_timeout = '120s'; SET bytea_output = hex;";

pub(super) struct PostgresMessageSql;

impl MessageSql for PostgresMessageSql {
    fn now(&self) -> Statement {
        statement!("statement_timestamp()::timestamptz(3)")
    }

    fn epoch(&self) -> Statement {
        statement!("timestamptz 'epoch'")
    }

    fn add_ms(&self, timestamp: Statement, ms: Statement) -> Statement {
        statement!("(? + ? * interval '1 ms')", timestamp, ms)
    }

    fn unix_ms(&self, timestamp: Statement) -> Statement {
        statement!("(extract(epoch FROM ?) * 1000)::bigint", timestamp)
    }

    fn indexed(&self, table: &str, _index: &str) -> Statement {
        statement!(table)
    }

    fn is_any(&self, column: &str, values: Vec<SqlValue>) -> Statement {
        statement!(format!("{column} = ANY (?)"), SqlValue::Array(values))
    }

    fn is_among(&self, columns: &str, rows: Vec<Vec<SqlValue>>) -> Statement {
        statement!(format!("({columns}) IN (SELECT * FROM ?)"), unnest(rows))
    }

    fn items(&self, values: Vec<SqlValue>) -> Statement {
        statement!("(SELECT unnest(?) AS item)", SqlValue::Array(values))
    }

    fn delete(&self, table: &str, condition: Statement) -> Statement {
        statement!(format!("DELETE FROM {table} WHERE ?"), condition)
    }

    fn read(
        &self,
        queue: &Queue,
        request: &ReadRequest,
        is_candidate: Statement,
        columns: Statement,
    ) -> Statement {
        // `+ 0` keeps the planner from searching the primary key.
        let follows_none = |is_blocked: Statement| {
            statement!(
                "NOT EXISTS (SELECT FROM synod_outbox WHERE ? AND message_key = head.message_key AND ? \
                 AND sequence + 0 < head.sequence)",
                in_queue(queue),
                is_blocked
            )
        };
        let mut is_unblocked = follows_none(statement!("retry_at > ?", self.now()));
        if request.policy == DeadLetterPolicy::HoldKey {
            is_unblocked = statement!("? AND ?", follows_none(statement!("is_dead")), is_unblocked);
        }
        // The first subquery runs once, and usually makes the others unnecessary. Only the queue's index yields the
        // order by `deliver_at`. `octet_length` does not fetch a large body.
        statement!(
            format!(
                "SELECT ? FROM (SELECT *, sum(octet_length(body)) OVER (ORDER BY deliver_at, sequence \
                 ROWS UNBOUNDED PRECEDING) AS total_bytes FROM (SELECT * FROM synod_outbox AS head WHERE ? \
                 AND (NOT EXISTS (SELECT FROM synod_outbox WHERE ? AND (is_dead OR retry_at IS NOT NULL)) \
                 OR message_key = '' OR ?) ORDER BY deliver_at, sequence LIMIT ?) AS sendable) AS sized \
                 WHERE total_bytes - octet_length(body) < {MAX_READ_BYTES}"
            ),
            columns,
            is_candidate,
            in_queue(queue),
            is_unblocked,
            request.max_count
        )
    }

    fn release(&self, condition: Statement) -> Vec<Statement> {
        vec![statement!(
            format!(
                "WITH due AS (DELETE FROM synod_outbox WHERE ? RETURNING *) \
                 INSERT INTO synod_outbox ({MESSAGE_COLUMNS}) SELECT {MESSAGE_COLUMNS} FROM due \
                 ORDER BY deliver_at, sequence"
            ),
            condition
        )]
    }

    fn record_failures(&self, failed: &[(RowId, Failure)], condition: Statement) -> Vec<Statement> {
        let rows = failed.iter().map(|(row, failure)| {
            vec![
                row.sequence.0.into(),
                (&*row.id).into(),
                failure.attempt_count.into(),
                failure.failed_count.into(),
                duration_value(failure.retry_after).into(),
                (&*failure.reason).into(),
                failure.requeue_count.into(),
            ]
        });
        let sequences = failed.iter().map(|(row, _)| row.sequence.0.into());
        // With `+ 0`, the list is the only index condition, whichever join the planner chooses.
        vec![statement!(
            "UPDATE synod_outbox SET attempt_count = attempts, failed_count = failures, retry_at = ?, \
             is_dead = delay_ms < 0, reason = new_reason \
             FROM ? AS failed (row_sequence, row_id, attempts, failures, delay_ms, new_reason, requeues) \
             WHERE ? AND sequence + 0 = row_sequence AND id = row_id AND requeue_count = requeues AND ?",
            self.after(statement!("delay_ms")),
            unnest(rows.collect()),
            self.is_any("sequence", sequences.collect()),
            condition
        )]
    }

    fn count_changes(&self, change: Statement, [second, third]: [Statement; 2]) -> Vec<Statement> {
        vec![statement!(
            "WITH changed AS (? RETURNING 1), second AS (?), third AS (?) SELECT count(*) FROM changed",
            change,
            second,
            third
        )]
    }

    fn delete_dedup_rows(
        &self,
        _inbox: &str,
        selection: Statement,
        _rows: Vec<[SqlValue; 2]>,
        condition: Statement,
    ) -> Vec<Statement> {
        vec![statement!(
            "DELETE FROM synod_inbox WHERE ctid = ANY (ARRAY(SELECT ctid ?)) AND ?",
            selection,
            unindexed(condition)
        )]
    }
}

/// Returns a table of the rows, which are not empty.
pub(super) fn unnest(rows: Vec<Vec<SqlValue>>) -> Statement {
    let mut columns = vec![Vec::new(); rows.first().map_or(0, Vec::len)];
    for row in rows {
        for (column, value) in columns.iter_mut().zip(row) {
            column.push(value);
        }
    }
    let arrays = columns
        .into_iter()
        .map(|column| Statement::from(SqlValue::Array(column)));
    statement!("unnest(?)", Statement::join(", ", arrays))
}
