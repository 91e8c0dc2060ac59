//! PostgreSQL's parts of the statements on the outbox and inbox tables. Lists are bound as arrays, so the text of
//! a statement does not depend on their length.

use crate::outbox::DeadLetterPolicy;
use crate::outbox::store::{Failure, MAX_READ_BYTES, Partitions, Queue, ReadRequest, RowId};
use crate::stores::sql::{
    BoundUse, MAX_BLOCKERS, MESSAGE_COLUMNS, MessageSql, ServerBound, SqlValue, Statement, duration_value,
    in_queue, statement, unindexed,
};

/// Configures a connection for these statements. Each is planned once, perhaps while its table is empty, and the
/// settings leave the planner only the plan that also suits a large table. The cost of a disabled plan type would
/// trigger JIT compilation.
pub(super) const SESSION_SETTINGS: &str = "SET plan_cache_mode = force_generic_plan; SET enable_seqscan = off; \
     SET enable_bitmapscan = off; SET enable_sort = off; SET enable_incremental_sort = off; SET jit = off; \
     SET max_parallel_workers_per_gather = 0; SET default_transaction_isolation = 'read committed'; \
     SET lock_timeout = '5s'; SET statement_timeout = '120s'; SET bytea_output = hex; \
     DO $$ BEGIN PERFORM set_config('synod.connected_at', (extract(epoch FROM now()) * 1000000)::bigint::text, false); END $$;";

/// See [`ServerBound::server`]. `TRUNCATE`, a restore and `ALTER SEQUENCE … RESTART` change a file node.
const SERVER: &str = "concat_ws(' ', extract(epoch FROM pg_postmaster_start_time()), \
     pg_relation_filenode('synod_outbox'), pg_relation_filenode('synod_outbox_sequence_seq'))";

const LAST_SEQUENCE: &str = "coalesce(pg_sequence_last_value('synod_outbox_sequence_seq'), 0)";

pub(super) struct PostgresMessageSql;

impl MessageSql for PostgresMessageSql {
    fn now(&self) -> Statement {
        statement!("statement_timestamp()::timestamptz(3)")
    }

    fn current_gtid(&self) -> Statement {
        // The column's default, which `INSERT … SELECT` cannot name.
        statement!("split_part(split_part(current_setting('application_name'), ' ', 1), '/', 2)")
    }

    fn epoch(&self) -> Statement {
        statement!("timestamptz 'epoch'")
    }

    fn add_ms(&self, timestamp: Statement, ms: Statement) -> Statement {
        statement!("(? + ? * interval '1 ms')", timestamp, ms)
    }

    fn unix_ms(&self, timestamp: Statement) -> Statement {
        // `extract` would compute with `numeric`. A double holds every millisecond up to the year 9999.
        statement!("(date_part('epoch', ?) * 1000)::bigint", timestamp)
    }

    fn partition(&self) -> Statement {
        statement!(format!(
            "(hashtext(CASE WHEN message_key = '' THEN id ELSE encode(message_key, 'hex') END) & {})::bigint",
            Partitions::COUNT - 1
        ))
    }

    fn is_in_partitions(&self, partitions: Partitions) -> Statement {
        statement!("(? >> ?::int) & 1 = 1", partitions.0, self.partition())
    }

    fn indexed(&self, table: &str, _index: &str) -> Statement {
        statement!(table)
    }

    fn is_any(&self, column: &str, values: Vec<SqlValue>) -> Statement {
        statement!(format!("{column} = ANY (?)"), SqlValue::Array(values))
    }

    fn is_among(&self, columns: &str, lists: Vec<Vec<SqlValue>>) -> Statement {
        statement!(format!("({columns}) IN (SELECT * FROM ?)"), unnest_columns(lists))
    }

    fn items(&self, values: Vec<SqlValue>) -> Statement {
        statement!("(SELECT unnest(?) AS item)", SqlValue::Array(values))
    }

    fn delete(&self, table: &str, condition: Statement) -> Statement {
        statement!(format!("DELETE FROM {table} WHERE ?"), condition)
    }

    fn has_failures(&self, queue: &Queue) -> Statement {
        statement!(
            "EXISTS (SELECT FROM synod_outbox WHERE ? AND (is_dead OR retry_at IS NOT NULL))",
            in_queue(queue)
        )
    }

    fn follows_no_failure(&self, queue: &Queue, policy: DeadLetterPolicy) -> Statement {
        follows_none(
            queue,
            match policy {
                DeadLetterPolicy::HoldKey => "(is_dead OR retry_at IS NOT NULL)",
                DeadLetterPolicy::Skip => "retry_at IS NOT NULL",
            },
        )
    }

    fn follows_no_held_row(&self, queue: &Queue) -> Statement {
        follows_none(queue, "is_held")
    }

    fn first_active_rows(&self, condition: Statement, max_count: usize) -> Statement {
        statement!(
            "SELECT sequence, id, message_key FROM synod_outbox WHERE ? ORDER BY deliver_at, sequence LIMIT ?",
            condition,
            max_count
        )
    }

    fn first_held_rows(&self, queue: &Queue, keys: &[Vec<u8>], rows_per_key: usize) -> Statement {
        statement!(
            "SELECT held.* FROM unnest(?) AS item, LATERAL (SELECT sequence, id, message_key FROM synod_outbox \
             WHERE ? AND is_held AND message_key = item ORDER BY sequence + 0 LIMIT ?) AS held",
            SqlValue::Array(keys.iter().map(|key| key[..].into()).collect()),
            in_queue(queue),
            rows_per_key
        )
    }

    fn read(
        &self,
        queue: &Queue,
        request: &ReadRequest,
        is_candidate: Statement,
        bound: Option<&ServerBound>,
        columns: Statement,
    ) -> Statement {
        // Only the queue's index yields the order by `deliver_at`. `octet_length` does not fetch a large body.
        statement!(
            format!(
                "SELECT ? FROM (SELECT *, sum(octet_length(body)) OVER (ORDER BY deliver_at, sequence \
                 ROWS UNBOUNDED PRECEDING) AS total_bytes FROM (SELECT * FROM synod_outbox AS head WHERE ? AND sequence >= ? \
                 AND ? ORDER BY deliver_at, sequence LIMIT ?) AS sendable) AS sized \
                 WHERE total_bytes - octet_length(body) < {MAX_READ_BYTES}"
            ),
            columns,
            is_candidate,
            start_sql(queue, bound),
            is_sendable(queue, request.policy),
            request.max_count
        )
    }

    /// `age` counts from the next transaction id, which it reads once per transaction. The last sequence number must be read
    /// before that, so it too is read once for all queues.
    fn poll_prefix(&self) -> Statement {
        statement!(format!(
            "WITH drawn AS MATERIALIZED (SELECT {LAST_SEQUENCE} AS last_sequence, pg_snapshot_xmax(pg_current_snapshot()) AS xmax)"
        ))
    }

    fn poll(
        &self,
        queue: &Queue,
        policy: DeadLetterPolicy,
        is_ready: Statement,
        bound: BoundUse<'_>,
    ) -> Statement {
        let first = |known| {
            statement!(
                "coalesce((SELECT sequence FROM synod_outbox AS head WHERE ? AND sequence >= ? AND ? \
                 ORDER BY deliver_at, sequence LIMIT 1), 0)",
                is_ready,
                start_sql(queue, known),
                is_sendable(queue, policy)
            )
        };
        let BoundUse::Advance(known) = bound else {
            return statement!("SELECT ?, ''::text", first(None));
        };
        statement!(
            format!(
                "SELECT ?, \
                 json_build_object('is_valid', ?, 'server', {SERVER}, 'last_sequence', last_sequence, 'blockers', ARRAY(?), \
                 'observed_at', (extract(epoch FROM statement_timestamp()) * 1000000)::bigint, \
                 'xip', ARRAY(SELECT pg_snapshot_xip(pg_current_snapshot())::text::bigint), 'xmax', xmax::text::bigint, \
                 'next_xid', xmax::text::bigint + age(xmax::xid))::text FROM drawn"
            ),
            first(known),
            is_valid(known),
            blockers_sql(queue)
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
             is_dead = delay_ms < 0, is_held = FALSE, reason = coalesce(nullif(new_reason, ''), reason) \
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
        _rows: Vec<[SqlValue; 3]>,
        condition: Statement,
    ) -> Vec<Statement> {
        vec![statement!(
            "DELETE FROM synod_inbox WHERE ctid = ANY (ARRAY(SELECT ctid ?)) AND ?",
            selection,
            unindexed(condition)
        )]
    }
}

/// Like [`MessageSql::is_unblocked`]. Its first subqueries run once, and usually make the others unnecessary.
fn is_sendable(queue: &Queue, policy: DeadLetterPolicy) -> Statement {
    statement!(
        "(NOT (? OR EXISTS (SELECT FROM synod_outbox WHERE ? AND is_held)) OR ?)",
        PostgresMessageSql.has_failures(queue),
        in_queue(queue),
        PostgresMessageSql.is_unblocked(queue, policy)
    )
}

/// Returns the condition that the row `head` follows no row of its key that meets the condition.
fn follows_none(queue: &Queue, is_blocker: &str) -> Statement {
    // `+ 0` keeps the planner from searching the primary key.
    statement!(
        format!(
            "NOT EXISTS (SELECT FROM synod_outbox WHERE ? AND message_key = head.message_key AND {is_blocker} \
             AND sequence + 0 < head.sequence)"
        ),
        in_queue(queue)
    )
}

/// Returns the expression for [`ReadBound::start_in`](synod_participant_core::relay::ReadBound::start_in).
fn start_sql(queue: &Queue, known: Option<&ServerBound>) -> Statement {
    let Some(ServerBound { bound, .. }) = known else {
        return statement!("0");
    };
    // As text, because an array parameter cannot be empty.
    let array = |numbers: &mut dyn Iterator<Item = u64>| {
        let numbers = Vec::from_iter(numbers.map(|number| number.to_string()));
        SqlValue::Text(format!("{{{}}}", numbers.join(",")))
    };
    statement!(
        "(SELECT CASE WHEN ? THEN least(?, \
         (SELECT min(floor) FROM unnest(?::xid8[], ?::bigint[]) AS writer (xid, floor) \
         WHERE pg_visible_in_snapshot(xid, pg_current_snapshot())), \
         (SELECT min(blocker) / 2 FROM unnest(?::bigint[]) AS blocker WHERE blocker NOT IN (?))) ELSE 0 END)",
        is_valid(known),
        bound.start.0,
        array(&mut bound.writers.keys().copied()),
        array(&mut bound.writers.values().map(|floor| floor.0)),
        array(&mut bound.blockers.iter().copied()),
        blockers_sql(queue)
    )
}

/// Returns the condition that the database has not returned to an earlier state since the bound was found.
fn is_valid(known: Option<&ServerBound>) -> Statement {
    known.map_or(statement!("FALSE"), |known| {
        statement!(
            format!("({SERVER} = ? AND current_setting('synod.connected_at')::bigint < ? AND {LAST_SEQUENCE} >= ?)"),
            &*known.server,
            known.observed_at,
            known.bound.last_sequence.0
        )
    })
}

/// Returns the query for [`QueueSnapshot::blockers`](synod_participant_core::relay::QueueSnapshot::blockers).
///
/// A key's first held row stands for all of them, since it blocks the others.
fn blockers_sql(queue: &Queue) -> Statement {
    let first_held_after = |key: &str| {
        statement!(
            format!(
                "SELECT message_key, sequence FROM synod_outbox WHERE ? AND is_held AND message_key > {key} \
                 ORDER BY message_key, sequence + 0 LIMIT 1"
            ),
            in_queue(queue)
        )
    };
    statement!(
        format!(
            "WITH RECURSIVE held AS ((?) UNION ALL SELECT next.* FROM held, LATERAL (?) AS next) \
             SELECT 2 * sequence + is_dead::int FROM synod_outbox WHERE ? AND (is_dead OR retry_at IS NOT NULL) \
             UNION ALL SELECT 2 * sequence FROM held LIMIT {MAX_BLOCKERS} + 1"
        ),
        first_held_after("''"),
        first_held_after("held.message_key"),
        in_queue(queue)
    )
}

/// Returns a table of the rows, which are not empty.
pub(super) fn unnest(rows: Vec<Vec<SqlValue>>) -> Statement {
    let mut columns = vec![Vec::new(); rows.first().map_or(0, Vec::len)];
    for row in rows {
        for (column, value) in columns.iter_mut().zip(row) {
            column.push(value);
        }
    }
    unnest_columns(columns)
}

fn unnest_columns(columns: Vec<Vec<SqlValue>>) -> Statement {
    let arrays = columns
        .into_iter()
        .map(|column| Statement::from(SqlValue::Array(column)));
    statement!("unnest(?)", Statement::join(", ", arrays))
}
