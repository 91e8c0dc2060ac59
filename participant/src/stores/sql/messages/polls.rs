//! Polls queues, and keeps what the polls have found for the reads and writes between them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use synod_proto::ids::Sequence;

use super::outbox_rows::{IS_UNRELEASED, decode_row_id, in_queue, is_one_of};
use super::waiting_rows::{IS_ACTIVE, ReviewState, WaitingRows, is_ready};
use crate::outbox::DeadLetterPolicy;
use crate::outbox::store::Queue;
use crate::resource::ResourceError;
use crate::stores::sql::connection::SqlValue;
use crate::stores::sql::database::SystemDatabase;
use crate::stores::sql::read_bound::{BoundUse, ServerBound};
use crate::stores::sql::statement::{MAX_STATEMENT_ROWS, Statement, statement};

/// Maximum number of queues that one statement polls.
const MAX_POLLED_QUEUES: usize = 32;

/// How long the polls of a queue do not try again to find a bound, for which they list up to a thousand rows.
const UNBOUNDED_PERIOD: Duration = Duration::from_secs(10);

pub(super) struct Polls {
    database: Arc<dyn SystemDatabase>,
    /// The queues in the last poll. A queue's state is therefore reset when its lease changes.
    queues: Mutex<BTreeMap<Queue, PolledQueue>>,
}

#[derive(Clone, Default)]
pub(super) struct PolledQueue {
    pub(super) policy: DeadLetterPolicy,
    pub(super) has_held_rows: bool,
    bound: Option<Arc<ServerBound>>,
    unbounded_until: Option<Instant>,
    review: ReviewState,
}

impl PolledQueue {
    /// Returns the bound, unless it is too old.
    pub(in crate::stores) fn bound(&self) -> Option<Arc<ServerBound>> {
        self.bound.clone().filter(|bound| !bound.is_expired())
    }
}

impl Polls {
    pub(in crate::stores) fn new(database: Arc<dyn SystemDatabase>) -> Self {
        Self {
            database,
            queues: Mutex::default(),
        }
    }

    /// Returns what the last poll has found, if it included the queue.
    pub(in crate::stores) fn latest(&self, queue: &Queue) -> Option<PolledQueue> {
        self.queues().get(queue).cloned()
    }

    /// See [`OutboxTables::poll`](crate::outbox::store::OutboxTables::poll).
    pub(in crate::stores) async fn poll(
        &self,
        queues: &[(Queue, DeadLetterPolicy)],
    ) -> Result<BTreeSet<Queue>, ResourceError> {
        let sql = self.database.dialect().messages;
        let (mut ready, mut polled) = (BTreeSet::new(), BTreeMap::new());
        for queues in queues.chunks(MAX_POLLED_QUEUES) {
            if let Some(select) = sql.find_any_message(queues)
                && self.database.run_messaging(vec![select]).await?.rows.is_empty()
            {
                continue;
            }
            let states = Vec::from_iter(
                queues
                    .iter()
                    .map(|(queue, policy)| (queue, self.resume(queue, *policy))),
            );
            let selects = states
                .iter()
                .enumerate()
                .map(|(index, (queue, state))| self.select(index, queue, state));
            let select = statement!("? ?", sql.poll_prefix(), Statement::join(" UNION ALL ", selects));
            let mut rows: Vec<[_; 7]> = self
                .database
                .run_messaging(vec![select])
                .await?
                .into_arrays()
                .collect();
            rows.sort_by_key(|[index, ..]| index.integer());
            for ((queue, mut state), [_, row @ ..]) in states.into_iter().zip(rows) {
                if self.on_polled(queue, &mut state, row).await {
                    ready.insert(queue.clone());
                }
                polled.insert(queue.clone(), state);
            }
        }
        *self.queues() = polled;
        Ok(ready)
    }

    /// Returns the state with which a poll begins.
    fn resume(&self, queue: &Queue, policy: DeadLetterPolicy) -> PolledQueue {
        let known = self.latest(queue).filter(|known| known.policy == policy);
        let mut state = known.unwrap_or_default();
        state.policy = policy;
        state.bound = state.bound();
        state.unbounded_until.take_if(|until| *until <= Instant::now());
        state
    }

    /// Returns the query for the index, and for the row that [`on_polled`](Self::on_polled) takes.
    fn select(&self, index: usize, queue: &Queue, state: &PolledQueue) -> Statement {
        let sql = self.database.dialect().messages;
        let bound = match state.unbounded_until {
            Some(_) => BoundUse::None,
            None => BoundUse::Advance(state.bound.as_deref()),
        };
        statement!(
            format!(
                "SELECT {index}, EXISTS (SELECT 1 FROM ? WHERE ?), (?) IS NOT NULL, ?, \
                 EXISTS (SELECT 1 FROM ? WHERE ? AND is_held = TRUE), polled.* FROM (?) AS polled"
            ),
            sql.indexed("synod_outbox", "by_order"),
            is_due_at(queue, self.now()),
            self.waiting_rows(queue, state.policy)
                .select_due_retries("sequence", 1),
            sql.has_failures(queue),
            sql.indexed("synod_outbox", "by_hold"),
            in_queue(queue),
            sql.poll(queue, state.policy, is_ready(queue), bound)
        )
    }

    /// Does what a poll has found necessary, and returns whether the queue may have a message to send. One queue's error must
    /// not hide the others, so it is only logged.
    async fn on_polled(&self, queue: &Queue, state: &mut PolledQueue, row: [SqlValue; 6]) -> bool {
        let [flags @ .., first, snapshot] = row;
        let [has_due_scheduled, has_due_retry, has_failures, has_held_rows] =
            flags.map(|flag| flag.integer() == 1);
        let first = Some(Sequence(first.integer())).filter(|first| first.0 > 0);
        if state.unbounded_until.is_none() {
            state.bound = ServerBound::advance(state.bound.take(), first, snapshot.text());
            state.unbounded_until = state.bound.is_none().then(|| Instant::now() + UNBOUNDED_PERIOD);
        }
        state.has_held_rows = has_held_rows;
        let Queue { consumer, topic } = queue;
        if has_due_scheduled && let Err(error) = self.release_due_at(queue, self.now()).await {
            tracing::warn!(consumer, topic, %error, "cannot release the queue's due messages; retrying");
        }
        let mut is_ready = has_due_scheduled || has_due_retry || first.is_some();
        if has_failures || has_held_rows {
            match self
                .waiting_rows(queue, state.policy)
                .review(&mut state.review)
                .await
            {
                Ok(has_released) => is_ready |= has_released,
                Err(error) => {
                    tracing::warn!(consumer, topic, %error, "cannot review the queue's blocked messages; retrying");
                }
            }
        }
        is_ready
    }

    fn now(&self) -> Statement {
        self.database.dialect().messages.now()
    }

    pub(super) async fn release_due_at(&self, queue: &Queue, time: Statement) -> Result<(), ResourceError> {
        let sql = self.database.dialect().messages;
        let select = statement!(
            format!(
                "SELECT sequence, id FROM ? WHERE ? ORDER BY deliver_at, sequence LIMIT {MAX_STATEMENT_ROWS}"
            ),
            sql.indexed("synod_outbox", "by_order"),
            is_due_at(queue, time)
        );
        let due = self.database.run_messaging(vec![select]).await?;
        let due = Vec::from_iter(due.into_arrays().map(decode_row_id));
        let is_scheduled = statement!("? AND ?", in_queue(queue), statement!(IS_UNRELEASED));
        let release = sql.release(is_one_of(sql, &due, is_scheduled));
        self.database.run_messaging(release).await.map(drop)
    }

    pub(super) fn waiting_rows<'a>(&'a self, queue: &'a Queue, policy: DeadLetterPolicy) -> WaitingRows<'a> {
        WaitingRows {
            database: &*self.database,
            queue,
            policy,
        }
    }

    fn queues(&self) -> MutexGuard<'_, BTreeMap<Queue, PolledQueue>> {
        self.queues.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn is_due_at(queue: &Queue, time: Statement) -> Statement {
    statement!(
        format!("? AND {IS_ACTIVE} AND deliver_at <= ?"),
        in_queue(queue),
        time
    )
}
