//! A service's database: the table that handlers update, the rows of its past, and the state of its queue.

use super::service::{Messages, Queue, SERVICE, now};
use crate::ComparisonError;
use crate::cluster::cpu_with_children;
use crate::sdk_setup::ServerKind;
use std::time::{Duration, Instant};
use synod_conformance::PrivateServer;
use synod_sdk_tests::sql::Sql;
use tokio::sync::Mutex;
use tokio::time::sleep;

/// The rows of `counters`. Its join with itself also numbers the old rows, which can therefore be a million at most.
pub(super) const KEY_COUNT: u32 = 1000;

/// The time between two old rows. A million of them span twelve days, which is within every retention period.
const OLD_ROW_INTERVAL_MS: u32 = 1000;

/// Short beside a round, but long enough that the checks take little of the database's CPU.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);
const DRAIN_TIMEOUT: Duration = Duration::from_secs(300);

/// The `old_id` of [`Database::old_rows`] with hyphens, which is the form of a message's id.
const UUID: &str = "concat_ws('-', substr(old_id, 1, 8), substr(old_id, 9, 4), substr(old_id, 13, 4), \
                    substr(old_id, 17, 4), substr(old_id, 21))";

pub(super) struct Database {
    pub(super) url: String,
    pub(super) kind: ServerKind,
    server_id: u32,
    connection: Mutex<Sql>,
}

/// Starts a server whose cache holds all tables, and whose log is large enough that a round needs no checkpoint.
pub(super) fn start_server(kind: ServerKind) -> Result<PrivateServer, ComparisonError> {
    let sizes = match kind {
        ServerKind::Postgres => [("shared_buffers", "2GB"), ("max_wal_size", "8GB")],
        ServerKind::Mysql => [
            ("innodb_buffer_pool_size", "2G"),
            ("innodb_redo_log_capacity", "1G"),
        ],
        ServerKind::Mariadb => [("innodb_buffer_pool_size", "2G"), ("innodb_log_file_size", "1G")],
    };
    let server = kind.start()?;
    server.stop()?;
    server.start_with(&[sizes[0], sizes[1], ("max_connections", "500")])?;
    Ok(server)
}

impl Database {
    pub(super) async fn create(
        kind: ServerKind,
        server: &PrivateServer,
        name: &str,
    ) -> Result<Self, ComparisonError> {
        let url = server.create_database(name)?;
        let database = Self {
            kind,
            server_id: kind.process_id(&url).await?,
            connection: Mutex::new(Sql::connect(&url).await?),
            url,
        };
        let rows = Vec::from_iter((0..KEY_COUNT).map(|id| format!("({id}, 0, 0)"))).join(", ");
        let script = format!(
            "CREATE TABLE counters (id INT PRIMARY KEY, applied_count BIGINT NOT NULL, number_sum BIGINT NOT NULL);
            INSERT INTO counters VALUES {rows}"
        );
        database.run(&script).await?;
        Ok(database)
    }

    /// Returns the CPU time of the whole server.
    pub(super) fn server_cpu(&self) -> Result<Duration, ComparisonError> {
        cpu_with_children(self.server_id)
    }

    /// Adds processed messages to the inbox. They copy a real row, but have their own ids and times.
    pub(super) async fn add_inbox_rows(&self, count: u32) -> Result<(), ComparisonError> {
        let copied = match self.kind {
            ServerKind::Postgres => "consumer, topic, source, is_timed",
            ServerKind::Mysql | ServerKind::Mariadb => "consumer, topic, source, is_timed, is_applied",
        };
        let script = format!(
            "INSERT INTO {inbox} ({copied}, id, digest, message_time, retained_since)
            SELECT {copied}, {UUID}, digest - number, old_time, old_time
            FROM (SELECT * FROM {inbox} LIMIT 1) AS sample, {old_rows} ORDER BY number",
            inbox = self.table("synod_inbox"),
            old_rows = self.old_rows(count),
        );
        self.fill(&self.table("synod_inbox"), &script).await
    }

    /// Adds confirmed steps to the barrier, like [`add_inbox_rows`](Self::add_inbox_rows).
    pub(super) async fn add_barrier_rows(&self, count: u32) -> Result<(), ComparisonError> {
        let script = format!(
            "INSERT INTO {barrier} (barrier, id, state, output, try_digest, end_digest)
            SELECT barrier, concat(old_id, '/1/1/1'), 'confirmed', output, try_digest, try_digest
            FROM (SELECT * FROM {barrier} LIMIT 1) AS sample, {old_rows} ORDER BY number",
            barrier = self.table("synod_barrier"),
            old_rows = self.old_rows(count),
        );
        self.fill(&self.table("synod_barrier"), &script).await
    }

    /// Adds completed jobs to River's table, like [`add_inbox_rows`](Self::add_inbox_rows).
    pub(super) async fn add_river_rows(&self, count: u32) -> Result<(), ComparisonError> {
        let copied = "state, attempt, max_attempts, priority, attempted_by, kind, metadata, queue, tags";
        let script = format!(
            "INSERT INTO river_job ({copied}, args, created_at, scheduled_at, attempted_at, finalized_at)
            SELECT {copied},
                jsonb_build_object('key', number % {KEY_COUNT}, 'body', lpad(number::text, 10, '0') || substr(args ->> 'body', 11)),
                old_time, old_time, old_time, old_time
            FROM (SELECT * FROM river_job WHERE state = 'completed' LIMIT 1) AS sample, {old_rows} ORDER BY number",
            old_rows = self.old_rows(count),
        );
        self.fill("river_job", &script).await
    }

    /// Adds messages with distinct keys that have failed once, and whose retries are due in a day.
    pub(super) async fn add_retries(&self, topic: &str, count: u32) -> Result<(), ComparisonError> {
        let script = format!(
            "INSERT INTO synod.synod_outbox
                (consumer, topic, source, id, message_key, headers, body, message_time, attempt_count, failed_count, retry_at, reason)
            SELECT consumer, topic, 'urn:synod:benchmark', {UUID}, convert_to(number::text, 'UTF8'), '{{}}',
                convert_to(repeat('0', 100), 'UTF8'), old_time, 1, 1, now() + interval '1 day', 'the handler failed'
            FROM synod.synod_outbox_subscription, {old_rows} WHERE topic = '{topic}' AND consumer = '{SERVICE}' ORDER BY number",
            old_rows = self.old_rows(count),
        );
        self.fill("synod.synod_outbox", &script).await?;
        self.expect_rows("synod.synod_outbox", count).await
    }

    /// Fails unless a table has at least this many rows.
    pub(super) async fn expect_rows(&self, table: &str, count: u32) -> Result<(), ComparisonError> {
        match self.number(&format!("SELECT count(*) FROM {table}")).await? {
            found if found >= count.into() => Ok(()),
            found => Err(format!("{table} has {found} rows instead of {count}").into()),
        }
    }

    /// Writes the dirty pages, which a checkpoint would otherwise do during some of the rounds.
    pub(super) async fn checkpoint(&self) -> Result<(), ComparisonError> {
        if self.kind == ServerKind::Postgres {
            self.run("CHECKPOINT").await?;
        }
        Ok(())
    }

    /// Forgets all processed messages and steps.
    pub(super) async fn empty_history(&self) -> Result<(), ComparisonError> {
        for table in ["synod_inbox", "synod_barrier"] {
            self.run(&format!("TRUNCATE {}", self.table(table))).await?;
        }
        Ok(())
    }

    /// Lets services publish to a topic that has no workers.
    pub(super) async fn subscribe(&self, topic: &str) -> Result<(), ComparisonError> {
        let table = self.table("synod_outbox_subscription");
        let insert = format!("INSERT INTO {table} (consumer, topic) VALUES ('{SERVICE}', '{topic}')");
        self.run(&insert).await.map(drop)
    }

    /// Resets the counters, and removes the dead rows of earlier rounds, as autovacuum eventually would.
    pub(super) async fn prepare_round(&self, queue: Queue) -> Result<(), ComparisonError> {
        self.run("UPDATE counters SET applied_count = 0, number_sum = 0")
            .await?;
        if self.kind == ServerKind::Postgres {
            let table = self.pending(queue).0;
            self.run(&format!("VACUUM (INDEX_CLEANUP ON) counters, {table}"))
                .await?;
        }
        Ok(())
    }

    /// Deletes the messages that wait in a queue, and fails unless there are this many.
    pub(super) async fn discard_pending(&self, queue: Queue, count: u32) -> Result<(), ComparisonError> {
        let (table, condition) = self.pending(queue);
        let found = self
            .number(&format!("SELECT count(*) FROM {table} WHERE {condition}"))
            .await?;
        if found != u64::from(count) {
            return Err(format!("{table} has {found} pending messages instead of {count}").into());
        }
        self.run(&format!("DELETE FROM {table} WHERE {condition}"))
            .await
            .map(drop)
    }

    pub(super) async fn await_empty(&self, queue: Queue) -> Result<(), ComparisonError> {
        let (table, condition) = self.pending(queue);
        // Each order is that of an index, and starts at the messages that are handled last.
        let order = match queue {
            Queue::Synod => "sequence DESC",
            Queue::River => "state",
            Queue::Pgqueuer => "id DESC",
        };
        let select = format!("SELECT 1 FROM {table} WHERE {condition} ORDER BY {order} LIMIT 1");
        self.await_no_row(&select).await
    }

    pub(super) async fn await_applied(&self, count: u32) -> Result<(), ComparisonError> {
        let select = format!("SELECT 1 FROM counters HAVING sum(applied_count) < {count}");
        self.await_no_row(&select).await
    }

    /// Fails unless each key's counter has the number of its messages, and the sum of their numbers.
    pub(super) async fn verify_applied_once(&self, messages: Messages) -> Result<(), ComparisonError> {
        let select = "SELECT concat(applied_count, ' ', number_sum) FROM counters ORDER BY id";
        let mut expected = vec![(0, 0); KEY_COUNT as usize];
        for number in 0..messages.count {
            let (count, sum) = &mut expected[(number % messages.key_count) as usize];
            *count += 1;
            *sum += u64::from(number);
        }
        for (key, (found, (count, sum))) in self.run(select).await?.iter().zip(expected).enumerate() {
            if *found != format!("{count} {sum}") {
                return Err(format!(
                    "the count and the sum of the key {key} are {found} instead of {count} {sum}"
                )
                .into());
            }
        }
        Ok(())
    }

    /// Returns the qualified name of one of Synod's tables.
    pub(super) fn table(&self, name: &str) -> String {
        match self.kind {
            ServerKind::Postgres => format!("synod.{name}"),
            ServerKind::Mysql | ServerKind::Mariadb => name.to_owned(),
        }
    }

    /// Returns a queue's table, and the condition of its unfinished messages.
    fn pending(&self, queue: Queue) -> (String, &'static str) {
        match queue {
            Queue::Synod => (self.table("synod_outbox"), "TRUE"),
            Queue::River => (
                "river_job".to_owned(),
                "state IN ('available', 'retryable', 'running', 'scheduled')",
            ),
            Queue::Pgqueuer => ("pgqueuer".to_owned(), "TRUE"),
        }
    }

    /// Returns a subquery with the columns `number`, `old_time` and `old_id`, which is a UUIDv7 of that time without hyphens.
    fn old_rows(&self, count: u32) -> String {
        let (time, hexadecimal) = match self.kind {
            ServerKind::Postgres => ("to_timestamp(ms / 1000.0)", "to_hex(ms)"),
            ServerKind::Mysql | ServerKind::Mariadb => ("from_unixtime(ms / 1000)", "lower(hex(ms))"),
        };
        let first_ms = (now() * 1e3).floor() - f64::from(count) * f64::from(OLD_ROW_INTERVAL_MS);
        let number = format!("(high.id * {KEY_COUNT} + low.id)");
        format!(
            "(SELECT number, {time} AS old_time,
                concat(lpad({hexadecimal}, 12, '0'), '7abc8', substr(md5(concat(number)), 1, 15)) AS old_id
            FROM (
                SELECT {number} AS number, {first_ms} + {number} * {OLD_ROW_INTERVAL_MS} AS ms
                FROM counters AS high, counters AS low WHERE {number} < {count}
            ) AS numbers) AS old_rows"
        )
    }

    /// Runs an insert, and collects the statistics that the server eventually would.
    async fn fill(&self, table: &str, insert: &str) -> Result<(), ComparisonError> {
        self.run(insert).await?;
        let analyze = match self.kind {
            ServerKind::Postgres => "VACUUM ANALYZE",
            ServerKind::Mysql | ServerKind::Mariadb => "ANALYZE TABLE",
        };
        self.run(&format!("{analyze} {table}")).await.map(drop)
    }

    async fn await_no_row(&self, select: &str) -> Result<(), ComparisonError> {
        let started_at = Instant::now();
        while !self.run(select).await?.is_empty() {
            if started_at.elapsed() > DRAIN_TIMEOUT {
                return Err(format!("`{select}` still finds a row after {DRAIN_TIMEOUT:?}").into());
            }
            sleep(CHECK_INTERVAL).await;
        }
        Ok(())
    }

    async fn number(&self, select: &str) -> Result<u64, ComparisonError> {
        Ok(self.run(select).await?.concat().parse()?)
    }

    async fn run(&self, script: &str) -> Result<Vec<String>, ComparisonError> {
        Ok(self.connection.lock().await.run(script).await?)
    }
}
