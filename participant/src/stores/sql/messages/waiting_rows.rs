//! Keeps the messages that cannot be sent yet out of a queue's reads, however many they are.
//!
//! A read scans only the *active* rows: those that are not dead, have no retry time, and are not held. It returns one unless an
//! earlier row of its key is inactive.
//!
//! - A retry that is due loses its retry time before the next read.
//! - When many rows wait behind a dead letter or a retry, a poll *holds* them. They are *released*, a part at a time, whenever
//!   an earlier row of their key is deleted or becomes a dead letter. Polls also go through the held keys in turn, which covers
//!   a crash before the release, a change of the policy, and rows that something else has deleted.
//!
//! Order depends on none of this. Holding or releasing any row at any time is safe, because every read checks its own snapshot.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::outbox_rows::{decode_row_id, in_queue, is_one_of};
use crate::outbox::DeadLetterPolicy;
use crate::outbox::store::{Queue, RowId};
use crate::resource::ResourceError;
use crate::stores::sql::connection::QueryResult;
use crate::stores::sql::database::SystemDatabase;
use crate::stores::sql::statement::{
    MAX_STATEMENT_ROWS, MessageSql, Statement, decode_queue, duration_value, statement, unindexed,
};

/// The condition that a row is active. It is the predicate of PostgreSQL's index on a queue's order.
pub(in crate::stores) const IS_ACTIVE: &str = "is_dead = FALSE AND is_held = FALSE AND retry_at IS NULL";

/// Fewer blocked rows at the head of a queue cost less to step over than to hold and release.
const MIN_HELD_ROWS: usize = 64;

/// The least number of a key's rows that are released together.
const MIN_RELEASED_ROWS: usize = 16;

/// Maximum number of keys in one query for their held rows.
const MAX_RELEASED_KEYS: usize = 256;

/// One review of a queue looks for held keys with this many queries, each of which reads this many rows.
const KEY_QUERY_COUNT: usize = 4;
const KEY_QUERY_ROWS: usize = 32;

/// How long a review keeps holding rows before the poller's other queues get their turn.
const MAX_REVIEW_TIME: Duration = Duration::from_millis(500);

/// The pause after a review that has changed nothing. It is at least this many times as long as the review, which is slow while
/// an old snapshot keeps many deleted rows.
const REVIEW_INTERVAL: Duration = Duration::from_secs(1);
const REVIEW_PAUSE_FACTOR: u32 = 100;
const MAX_REVIEW_INTERVAL: Duration = Duration::from_secs(10);

/// Where the reviews of one queue stand.
#[derive(Clone, Default)]
pub(super) struct ReviewState {
    /// `None` if one is due.
    next_at: Option<Instant>,
    /// The held keys up to this one have been checked. Empty to start with the first.
    checked_up_to: Vec<u8>,
}

/// The statements on the waiting rows of one queue.
pub(super) struct WaitingRows<'a> {
    pub(in crate::stores) database: &'a dyn SystemDatabase,
    pub(in crate::stores) queue: &'a Queue,
    pub(super) policy: DeadLetterPolicy,
}

impl WaitingRows<'_> {
    /// Returns the query for the columns of the first retries, in the order in which they are due, if they are.
    pub(super) fn select_due_retries(&self, columns: &str, max_count: usize) -> Statement {
        statement!(
            format!(
                "SELECT {columns} FROM ? WHERE ? AND is_dead = FALSE AND is_held = FALSE AND retry_at <= ? \
                 AND deliver_at IS NULL ORDER BY retry_at LIMIT {max_count}"
            ),
            self.outbox("by_order"),
            in_queue(self.queue),
            self.sql().now()
        )
    }

    /// Activates the first retries that are due.
    pub(super) async fn activate_due_retries(&self) -> Result<(), ResourceError> {
        let due = self
            .select_rows(self.select_due_retries("sequence, id", MAX_STATEMENT_ROWS))
            .await?;
        // A reservation may have been renewed meanwhile.
        let is_due = statement!("retry_at <= ?", self.sql().now());
        self.update(&due, "retry_at = NULL", is_due).await
    }

    /// Activates all retries that are more than `max_delay` away.
    pub(super) async fn activate_retries_beyond(&self, max_delay: Duration) -> Result<(), ResourceError> {
        let limit = self.sql().after(duration_value(Some(max_delay)).into());
        let is_beyond = statement!("retry_at > ?", limit);
        loop {
            let select = statement!(
                format!(
                    "SELECT sequence, id FROM ? WHERE ? AND is_dead = FALSE AND is_held = FALSE AND ? \
                     AND deliver_at IS NULL LIMIT {MAX_STATEMENT_ROWS}"
                ),
                self.outbox("by_order"),
                in_queue(self.queue),
                is_beyond.clone()
            );
            let rows = self.select_rows(select).await?;
            self.update(&rows, "retry_at = NULL", is_beyond.clone()).await?;
            if rows.len() < MAX_STATEMENT_ROWS {
                return Ok(());
            }
        }
    }

    /// Holds and releases rows, if that is due. Returns whether it has released any.
    pub(super) async fn review(&self, state: &mut ReviewState) -> Result<bool, ResourceError> {
        let began_at = Instant::now();
        if state.next_at.is_some_and(|at| began_at < at) {
            return Ok(false);
        }
        state.next_at = Some(began_at + REVIEW_INTERVAL);
        let has_held = self.hold_blocked_rows().await?;
        let keys = self.next_held_keys(&mut state.checked_up_to).await?;
        let has_released = self.release(keys).await?;
        let pause = (began_at.elapsed() * REVIEW_PAUSE_FACTOR).clamp(REVIEW_INTERVAL, MAX_REVIEW_INTERVAL);
        state.next_at = (!has_held && !has_released).then(|| Instant::now() + pause);
        Ok(has_released)
    }

    /// Releases the first held rows of those keys that no failure blocks. Returns whether there were any.
    pub(in crate::stores) async fn release(&self, keys: BTreeSet<Vec<u8>>) -> Result<bool, ResourceError> {
        let mut has_released = false;
        for keys in Vec::from_iter(keys).chunks(MAX_RELEASED_KEYS) {
            // Each key's first row shows whether reading the others is worth it.
            let found = self.run(self.select_releasable("message_key", keys, 1)).await?;
            let keys = Vec::from_iter(found.into_arrays().map(|[key]| key.into_bytes()));
            if keys.is_empty() {
                continue;
            }
            let rows_per_key = (MAX_STATEMENT_ROWS / keys.len()).max(MIN_RELEASED_ROWS);
            let rows = self
                .select_rows(self.select_releasable("sequence, id", &keys, rows_per_key))
                .await?;
            self.update(&rows, "is_held = FALSE", statement!("is_held"))
                .await?;
            has_released = true;
        }
        Ok(has_released)
    }

    /// Returns whether it has held any.
    async fn hold_blocked_rows(&self) -> Result<bool, ResourceError> {
        let (began_at, mut held_up_to) = (Instant::now(), 0);
        while began_at.elapsed() < MAX_REVIEW_TIME {
            let is_next = statement!("? AND sequence > ?", is_ready(self.queue), held_up_to);
            let select = statement!(
                "SELECT sequence, id FROM (?) AS head WHERE NOT ?",
                self.sql().first_active_rows(is_next, MAX_STATEMENT_ROWS),
                unindexed(self.sql().is_unblocked(self.queue, self.policy))
            );
            let blocked = self.select_rows(select).await?;
            if blocked.len() < MIN_HELD_ROWS {
                break;
            }
            self.update(&blocked, "is_held = TRUE", is_ready(self.queue))
                .await?;
            held_up_to = blocked[blocked.len() - 1].sequence.0;
        }
        Ok(held_up_to > 0)
    }

    /// Returns some of the held keys after `checked_up_to`, and advances that.
    async fn next_held_keys(&self, checked_up_to: &mut Vec<u8>) -> Result<BTreeSet<Vec<u8>>, ResourceError> {
        let mut keys = BTreeSet::new();
        for _ in 0..KEY_QUERY_COUNT {
            let select = statement!(
                format!(
                    "SELECT message_key FROM ? WHERE ? AND is_held = TRUE AND message_key > ? \
                     ORDER BY message_key LIMIT {KEY_QUERY_ROWS}"
                ),
                self.outbox("by_hold"),
                in_queue(self.queue),
                &checked_up_to[..]
            );
            let found = Vec::from_iter(
                self.run(select)
                    .await?
                    .into_arrays()
                    .map(|[key]| key.into_bytes()),
            );
            let is_last = found.len() < KEY_QUERY_ROWS;
            *checked_up_to = found.last().filter(|_| !is_last).cloned().unwrap_or_default();
            keys.extend(found);
            if is_last {
                break;
            }
        }
        Ok(keys)
    }

    fn select_releasable(&self, columns: &str, keys: &[Vec<u8>], rows_per_key: usize) -> Statement {
        statement!(
            format!("SELECT {columns} FROM (?) AS head WHERE ?"),
            self.sql().first_held_rows(self.queue, keys, rows_per_key),
            unindexed(self.sql().follows_no_failure(self.queue, self.policy))
        )
    }

    /// Returns the rows in sequence order.
    async fn select_rows(&self, select: Statement) -> Result<Vec<RowId>, ResourceError> {
        let mut rows = Vec::from_iter(self.run(select).await?.into_arrays().map(decode_row_id));
        rows.sort();
        Ok(rows)
    }

    async fn update(
        &self,
        rows: &[RowId],
        assignment: &str,
        condition: Statement,
    ) -> Result<(), ResourceError> {
        for rows in rows.chunks(MAX_STATEMENT_ROWS) {
            let is_wanted = is_one_of(self.sql(), rows, condition.clone());
            let update = statement!(
                format!("UPDATE ? SET {assignment} WHERE ?"),
                self.outbox("PRIMARY"),
                is_wanted
            );
            self.run(update).await?;
        }
        Ok(())
    }

    async fn run(&self, statement: Statement) -> Result<QueryResult, ResourceError> {
        self.database.run_messaging(vec![statement]).await
    }

    fn outbox(&self, index: &str) -> Statement {
        self.sql().indexed("synod_outbox", index)
    }

    fn sql(&self) -> &'static dyn MessageSql {
        self.database.dialect().messages
    }
}

/// Returns the condition that a row of the queue is active, and not scheduled.
pub(super) fn is_ready(queue: &Queue) -> Statement {
    statement!(
        format!("? AND {IS_ACTIVE} AND deliver_at IS NULL"),
        in_queue(queue)
    )
}

/// Returns the keys of the rows in each queue, for a [release](WaitingRows::release) after the rows are gone.
pub(super) async fn keys_of(
    database: &dyn SystemDatabase,
    rows: &[RowId],
) -> Result<BTreeMap<Queue, BTreeSet<Vec<u8>>>, ResourceError> {
    let sql = database.dialect().messages;
    let mut keys = BTreeMap::<_, BTreeSet<_>>::new();
    for rows in rows.chunks(MAX_STATEMENT_ROWS) {
        let select = statement!(
            "SELECT consumer, topic, message_key FROM ? WHERE ?",
            sql.indexed("synod_outbox", "PRIMARY"),
            is_one_of(sql, rows, statement!("message_key <> ''"))
        );
        for [consumer, topic, key] in database.run_messaging(vec![select]).await?.into_arrays() {
            keys.entry(decode_queue(consumer, topic))
                .or_default()
                .insert(key.into_bytes());
        }
    }
    Ok(keys)
}
