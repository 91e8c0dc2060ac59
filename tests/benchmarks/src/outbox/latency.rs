//! Synod's latency at a fixed rate: briefly on new tables, and in a long run while they age. A message's latency is the
//! difference between the commit timestamps of its two transactions.

use super::sender::{Load, Relays, Sender};
use super::servers::Servers;
use super::warehouse::Warehouse;
use super::{Scenario, TOPIC, Variant, WARM_UP, WRITE_TIME};
use crate::ComparisonError;
use crate::results::{Spread, percentile};
use crate::shop::{CUSTOMER_COUNT, ROW_COUNT};
use sqlx::{AssertSqlSafe, Connection as _, PgConnection, query_scalar, raw_sql};
use std::sync::Arc;
use std::time::{Duration, Instant};

const MINUTE: Duration = Duration::from_secs(60);

/// Synod's outbox, with its relay running, and the warehouse's inbox.
struct Pipeline {
    sender: Arc<Sender<Warehouse>>,
    relays: Relays,
    /// The sales database and the warehouse database.
    urls: [String; 2],
}

/// Returns each round's median and p99 at 100 messages per second, in milliseconds.
pub(super) async fn measure(servers: &Servers, round_count: u32) -> Result<[Spread; 2], ComparisonError> {
    let mut pipeline = Pipeline::start(servers, None).await?;
    pipeline.run(load(WARM_UP)).await?;
    let mut rounds = Vec::new();
    for _ in 0..round_count {
        let count = pipeline.run(load(WRITE_TIME)).await?;
        rounds.push(pipeline.latencies_ms(count).await?);
    }
    pipeline.sender.verify().await?;
    let spread = |percent| Spread::of(rounds.iter().map(|round| percentile(round, percent)));
    Ok([50, 99].map(|percent| spread(percent).expect("at least one round ran")))
}

/// Returns the median latency with an obstacle in the queue, relative to that before. Its rows are written directly.
pub(super) async fn slowdown(servers: &Servers, obstacle: Scenario) -> Result<f64, ComparisonError> {
    let mut pipeline = Pipeline::start(servers, None).await?;
    let before = pipeline.median_ms().await?;
    let insert = |count, is_dead| {
        format!(
            "INSERT INTO synod.synod_outbox (consumer, topic, source, id, message_key, headers, body, is_dead) \
             SELECT 'warehouse', '{TOPIC}', 'obstacle', n, 'obstacle', '{{}}', '', {is_dead} FROM generate_series(1, {count}) AS n"
        )
    };
    let (mut old, mut connection) = (
        PgConnection::connect(&pipeline.urls[0]).await?,
        PgConnection::connect(&pipeline.urls[0]).await?,
    );
    if obstacle == Scenario::BlockedBacklog {
        raw_sql(AssertSqlSafe(insert(100_000, "n = 1")))
            .execute(&mut connection)
            .await?;
        pipeline.sender.expect_blocked(99_999);
    } else {
        raw_sql("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT pg_current_xact_id()")
            .execute(&mut old)
            .await?;
        // The relay must not send these rows.
        pipeline.relays.shutdown().await;
        raw_sql(AssertSqlSafe(insert(300_000, "FALSE")))
            .execute(&mut connection)
            .await?;
        raw_sql("DELETE FROM synod.synod_outbox")
            .execute(&mut connection)
            .await?;
        pipeline.relays = pipeline.sender.start_relays();
    }
    let after = pipeline.median_ms().await?;
    eprintln!("{obstacle:?}: {before:.1} ms before, {after:.1} ms after");
    pipeline.sender.verify().await?;
    Ok(after / before)
}

fn load(duration: Duration) -> Load {
    Load {
        duration,
        key_count: CUSTOMER_COUNT,
        interval: Some(Duration::from_millis(10)),
    }
}

/// Sends `rate` messages per second and prints a row for each minute. The inbox prunes rows after a minute, and an open
/// transaction in each database prevents vacuum from removing anything.
pub(super) async fn long_run(
    servers: &Servers,
    minutes: u32,
    rate: u32,
    json: bool,
) -> Result<(), ComparisonError> {
    let mut pipeline = Pipeline::start(servers, Some(MINUTE)).await?;
    let mut old_transactions = Vec::new();
    for url in &pipeline.urls {
        let mut connection = PgConnection::connect(url).await?;
        let begin = raw_sql("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT pg_current_xact_id()");
        begin.execute(&mut connection).await?;
        old_transactions.push(connection);
    }
    // With few keys, the dead versions of the shop's own rows would dominate the result.
    let load = Load {
        duration: MINUTE,
        key_count: ROW_COUNT,
        interval: Some(Duration::from_secs(1) / rate),
    };
    println!(
        "| minute | messages per second, until applied | median ms | p99 ms | database CPU µs per message \
         | outbox MB | inbox MB | inbox rows |\n|--:|--:|--:|--:|--:|--:|--:|--:|"
    );
    let mut rows = Vec::new();
    for minute in 1..=minutes {
        let (cpu_before, started_at) = (servers.cpu()?[1], Instant::now());
        let count = pipeline.run(load).await?;
        let per_second = f64::from(count) / started_at.elapsed().as_secs_f64();
        let cpu_us = servers.cpu()?[1].saturating_sub(cpu_before).as_secs_f64() * 1e6 / f64::from(count);
        let latencies = pipeline.latencies_ms(count).await?;
        let [median, p99] = [50, 99].map(|percent| percentile(&latencies, percent));
        let size = "SELECT sum(pg_total_relation_size(oid))::float8 / 1e6 FROM pg_class \
                    WHERE relkind = 'r' AND relname LIKE 'synod%'";
        let [sales, warehouse] = &pipeline.urls;
        let (outbox_mb, inbox_mb) = (numbers(sales, size).await?[0], numbers(warehouse, size).await?[0]);
        let inbox_rows = numbers(warehouse, "SELECT count(*)::float8 FROM synod.synod_inbox").await?[0];
        println!(
            "| {minute} | {per_second:.0} | {median:.1} | {p99:.1} | {cpu_us:.0} | {outbox_mb:.1} | {inbox_mb:.1} \
             | {inbox_rows} |"
        );
        rows.push(serde_json::json!({
            "per_second": per_second, "p50_ms": median, "p99_ms": p99, "database_cpu_us": cpu_us,
            "outbox_mb": outbox_mb, "inbox_mb": inbox_mb, "inbox_rows": inbox_rows,
        }));
    }
    pipeline.sender.verify().await?;
    if json {
        println!("{}", serde_json::json!({ "outbox_minutes": rows }));
    }
    Ok(())
}

impl Pipeline {
    async fn start(servers: &Servers, retention: Option<Duration>) -> Result<Self, ComparisonError> {
        let warehouse = Warehouse::create(servers, retention).await?;
        let urls = [servers.create_sales(None).await?, warehouse.url.clone()];
        let sender = Sender::open(Variant::Synod, &urls[0], Arc::new(warehouse)).await?;
        let relays = sender.start_relays();
        Ok(Self { sender, relays, urls })
    }

    /// Runs the writers and waits until their messages are applied. Returns the number of messages.
    async fn run(&mut self, load: Load) -> Result<i32, ComparisonError> {
        let count = self.sender.write(load).await?;
        self.sender.drain(&mut self.relays).await?;
        Ok(count)
    }

    async fn median_ms(&mut self) -> Result<f64, ComparisonError> {
        self.run(load(WARM_UP)).await?;
        let count = self.run(load(WRITE_TIME)).await?;
        Ok(percentile(&self.latencies_ms(count).await?, 50))
    }

    /// Returns the sorted latencies of the last `count` messages. Rows are paired by their order within each key.
    async fn latencies_ms(&self, count: i32) -> Result<Vec<f64>, sqlx::Error> {
        let commit_times = |table| {
            format!(
                "SELECT extract(epoch FROM pg_xact_commit_timestamp(xmin))::float8 \
                 FROM (SELECT xmin, item, id FROM {table} ORDER BY id DESC LIMIT {count}) AS last ORDER BY item, id"
            )
        };
        let sold = numbers(&self.urls[0], &commit_times("orders")).await?;
        let applied = numbers(&self.urls[1], &commit_times("movements")).await?;
        let pairs = sold.iter().zip(applied);
        let mut latencies: Vec<f64> = pairs.map(|(sold, applied)| (applied - sold) * 1e3).collect();
        latencies.sort_unstable_by(f64::total_cmp);
        Ok(latencies)
    }
}

async fn numbers(url: &str, select: &str) -> Result<Vec<f64>, sqlx::Error> {
    let mut connection = PgConnection::connect(url).await?;
    query_scalar(AssertSqlSafe(select))
        .fetch_all(&mut connection)
        .await
}
