//! Compares Synod's outbox with a [plain, hand-written one](plain). Both carry the same messages from the sales
//! database to the same [`Destination`], one after the other, in the same process. `README.md` describes the method.

mod idle;
#[cfg(feature = "kafka")]
mod kafka;
mod latency;
mod plain;
mod sender;
mod servers;
mod warehouse;

use crate::ComparisonError;
use crate::results::Spread;
use crate::shop::CUSTOMER_COUNT;
use clap::ValueEnum;
use sender::{Load, Sender};
use servers::Servers;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use synod::outbox::Sink;
use tokio::runtime::Runtime;
use warehouse::Warehouse;

const TOPIC: &str = "orders.placed";

/// Duration of the writers' warm-up, during which every connection prepares its statements.
const WARM_UP: Duration = Duration::from_secs(1);

/// How long the writers run in one measurement.
const WRITE_TIME: Duration = Duration::from_secs(3);

#[derive(Debug, clap::Args)]
pub(crate) struct OutboxArgs {
    /// Run three rounds instead of five, without Kafka
    #[arg(long)]
    quick: bool,
    /// Print one line of JSON at the end
    #[arg(long)]
    json: bool,
    /// Run only these scenarios
    #[arg(long, value_delimiter = ',')]
    scenario: Vec<Scenario>,
    /// Run only one of the two outboxes, for profiling
    #[arg(long)]
    only: Option<Variant>,
    /// Run this many rounds
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: Option<u32>,
    /// Instead of the comparison, run Synod for this many minutes, with pruning and an old open transaction
    #[arg(long, conflicts_with_all = ["quick", "scenario", "only", "rounds"])]
    minutes: Option<u32>,
    /// Messages per second of that run
    #[arg(long, default_value_t = 500, requires = "minutes", value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
enum Scenario {
    /// 16 writers, until their messages are applied
    Writers,
    /// A backlog over 1,000 keys
    #[value(name = "backlog-1000")]
    Backlog1000,
    /// The same with a batch handler
    Batch,
    /// A backlog of one key
    #[value(name = "backlog-1")]
    Backlog1,
    /// A backlog over 1,000 keys, sent to Kafka
    Kafka,
    /// A backlog of one key, sent to a Kafka that is 2 ms away, compared with one message at a time
    KafkaOneKey,
    /// The time from commit to applied at 100 messages per second
    Latency,
    /// The same beside 100,000 messages behind a dead letter
    BlockedBacklog,
    /// The same after 300,000 messages beside an old open transaction
    OldTransaction,
    /// The statements of an idle service
    Idle,
}

impl Scenario {
    fn needs_kafka(self) -> bool {
        matches!(self, Self::Kafka | Self::KafkaOneKey)
    }
}

/// The scenarios that measure throughput, each with its label in the table and its key in JSON.
const COMPARISONS: [(Scenario, &str, &str); 6] = [
    (
        Scenario::Writers,
        "16 writers, until applied",
        "outbox_ratio_writers",
    ),
    (
        Scenario::Backlog1000,
        "backlog over 1,000 keys",
        "outbox_ratio_backlog_1000",
    ),
    (
        Scenario::Batch,
        "the same with a batch handler",
        "outbox_ratio_batch",
    ),
    (Scenario::Backlog1, "backlog of one key", "outbox_ratio_backlog_1"),
    (
        Scenario::Kafka,
        "backlog over 1,000 keys, to Kafka",
        "outbox_ratio_kafka",
    ),
    (
        Scenario::KafkaOneKey,
        "backlog of one key, to Kafka at 2 ms",
        "kafka_one_key_speedup",
    ),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
enum Variant {
    Plain,
    Synod,
}

/// Messages that were committed before the relay starts. Consecutive messages have consecutive keys.
#[derive(Clone, Copy, Debug)]
struct Backlog {
    message_count: i32,
    key_count: i32,
}

const MANY_KEYS: Backlog = Backlog {
    message_count: 30_000,
    key_count: 1000,
};

const ONE_KEY: Backlog = Backlog {
    message_count: 12_000,
    key_count: 1,
};

/// Where both outboxes send their messages. Each run has a new, empty one.
trait Destination: Send + Sync + 'static {
    /// Returns the sink of Synod's relay.
    async fn sink(&self) -> Result<impl Sink, ComparisonError>;

    /// Delivers a batch for the plain relay of a partition.
    fn deliver(
        &self,
        partition: i32,
        rows: &[plain::OutboxRow],
    ) -> impl Future<Output = Result<(), ComparisonError>> + Send;

    /// Returns the item and the purchase number of each delivered message, in delivery order per item.
    async fn delivered(&self) -> Result<Vec<(i32, i32)>, ComparisonError>;
}

/// The result of one run.
#[derive(Clone, Copy, Debug)]
struct RunStats {
    per_second: f64,
    /// CPU time per message of this process, in microseconds.
    client_cpu_us: f64,
    /// The same for both database servers together.
    database_cpu_us: f64,
}

/// Runs the selected scenarios and prints their results.
pub(crate) fn compare(args: &OutboxArgs) -> Result<(), ComparisonError> {
    let servers = isolated(Servers::start())?;
    if let Some(minutes) = args.minutes {
        return isolated(latency::long_run(&servers, minutes, args.rate, args.json));
    }
    let is_selected = |scenario: Scenario| match args.scenario.is_empty() {
        true => !scenario.needs_kafka() || (cfg!(feature = "kafka") && !args.quick),
        false => args.scenario.contains(&scenario),
    };
    let round_count = args.rounds.unwrap_or(if args.quick { 3 } else { 5 });
    let mut json = serde_json::Map::new();
    let mut table = String::new();
    for (scenario, label, key) in COMPARISONS {
        let mut ratio = None;
        if is_selected(scenario) {
            let runs = run_rounds(&servers, scenario, round_count, args.only)?;
            let [plain, synod] = [Variant::Plain, Variant::Synod].map(|variant| &runs[&variant][..]);
            let rounds = plain.iter().zip(synod);
            ratio = Spread::of(rounds.map(|(plain, synod)| synod.per_second / plain.per_second));
            table += &table_row(label, [plain, synod], ratio);
        }
        json.insert(key.into(), ratio.map(|ratio| ratio.median).into());
    }
    if !table.is_empty() {
        println!(
            "| messages per second | plain | Synod | ratio | client CPU µs per message: plain, Synod \
             | database CPU µs: plain, Synod |\n|---|--:|--:|--:|--:|--:|\n{table}"
        );
    }
    let mut median_ms = None;
    if is_selected(Scenario::Latency) {
        let [median, p99] = isolated(latency::measure(&servers, round_count))?;
        println!("From commit to applied at 100 messages per second: median {median} ms, p99 {p99} ms.");
        median_ms = Some(median.median);
    }
    json.insert("outbox_latency_ms".into(), median_ms.into());
    for (scenario, key) in [
        (Scenario::BlockedBacklog, "blocked_backlog_slowdown"),
        (Scenario::OldTransaction, "old_transaction_slowdown"),
    ] {
        let rounds = (0..round_count)
            .filter(|_| is_selected(scenario))
            .map(|_| isolated(latency::slowdown(&servers, scenario)));
        let slowdown = Spread::of(rounds.collect::<Result<Vec<_>, _>>()?);
        slowdown.inspect(|slowdown| {
            println!("{scenario:?}: the median latency is {slowdown} times that without it.");
        });
        json.insert(key.into(), slowdown.map(|slowdown| slowdown.median).into());
    }
    let idle = is_selected(Scenario::Idle)
        .then(|| isolated(idle::statements_per_second()))
        .transpose()?;
    idle.inspect(|rate| {
        println!("An idle service with steps, an outbox and an inbox runs {rate:.1} statements per second.");
    });
    json.insert("idle_statements_per_s".into(), idle.into());
    if args.json {
        println!("{}", serde_json::Value::from(json));
    }
    Ok(())
}

/// Runs both variants once per round, and reverses their order in every other round.
fn run_rounds(
    servers: &Servers,
    scenario: Scenario,
    round_count: u32,
    only: Option<Variant>,
) -> Result<BTreeMap<Variant, Vec<RunStats>>, ComparisonError> {
    let mut order = [Variant::Plain, Variant::Synod];
    let mut runs = BTreeMap::from(order.map(|variant| (variant, Vec::new())));
    if scenario.needs_kafka() {
        // An unmeasured run lets the broker's JVM compile its hot code.
        isolated(measure(servers, scenario, Variant::Synod))?;
    }
    for _ in 0..round_count {
        for variant in order {
            if only.is_some_and(|only| only != variant) {
                continue;
            }
            let run = isolated(measure(servers, scenario, variant))?;
            eprintln!("{scenario:?}, {variant:?}: {run:.0?}");
            runs.entry(variant).or_default().push(run);
        }
        order.reverse();
    }
    Ok(runs)
}

async fn measure(
    servers: &Servers,
    scenario: Scenario,
    variant: Variant,
) -> Result<RunStats, ComparisonError> {
    let warehouse = Warehouse::create(servers, None);
    match scenario {
        Scenario::Writers => measure_writers(servers, variant, warehouse.await?).await,
        Scenario::Backlog1000 => measure_backlog(servers, variant, MANY_KEYS, warehouse.await?).await,
        Scenario::Batch => {
            measure_backlog(servers, variant, MANY_KEYS, warehouse.await?.with_batch_handler()).await
        }
        Scenario::Backlog1 => measure_backlog(servers, variant, ONE_KEY, warehouse.await?).await,
        #[cfg(feature = "kafka")]
        Scenario::Kafka => {
            measure_backlog(servers, variant, MANY_KEYS, kafka::KafkaTopic::create().await?).await
        }
        #[cfg(feature = "kafka")]
        Scenario::KafkaOneKey => {
            let message_count = if variant == Variant::Plain {
                1000
            } else {
                MANY_KEYS.message_count
            };
            let topic = kafka::KafkaTopic::create_distant(variant).await?;
            measure_backlog(
                servers,
                Variant::Synod,
                Backlog {
                    message_count,
                    key_count: 1,
                },
                topic,
            )
            .await
        }
        #[cfg(not(feature = "kafka"))]
        Scenario::Kafka | Scenario::KafkaOneKey => {
            Err("this build has no Kafka client; add `--features synod-benchmarks/kafka`".into())
        }
        Scenario::Latency | Scenario::BlockedBacklog | Scenario::OldTransaction | Scenario::Idle => {
            unreachable!("it has no plain variant")
        }
    }
}

async fn measure_writers(
    servers: &Servers,
    variant: Variant,
    warehouse: Warehouse,
) -> Result<RunStats, ComparisonError> {
    let url = servers.create_sales(None).await?;
    let sender = Sender::open(variant, &url, Arc::new(warehouse)).await?;
    let mut relays = sender.start_relays();
    let load = |duration| Load {
        duration,
        key_count: CUSTOMER_COUNT,
        interval: None,
    };
    sender.write(load(WARM_UP)).await?;
    sender.drain(&mut relays).await?;
    let stats = timed(servers, async {
        let count = sender.write(load(WRITE_TIME)).await?;
        sender.drain(&mut relays).await?;
        Ok(count)
    });
    let stats = stats.await?;
    sender.verify().await?;
    Ok(stats)
}

async fn measure_backlog(
    servers: &Servers,
    variant: Variant,
    backlog: Backlog,
    destination: impl Destination,
) -> Result<RunStats, ComparisonError> {
    // Publishing a backlog takes longer than relaying it, so every round copies the same database.
    let template = format!(
        "backlog_{variant:?}_{}_{}",
        backlog.key_count, backlog.message_count
    )
    .to_lowercase();
    if !servers.has_template(&template).await? {
        let url = servers.create_sales(None).await?;
        sender::publish_backlog(variant, &url, backlog).await?;
        servers.save_template(&template).await?;
    }
    let url = servers.create_sales(Some(&template)).await?;
    let sender = Sender::open(variant, &url, Arc::new(destination)).await?;
    sender.expect_backlog(backlog);
    // The relays outlive the measurement, which can miss the CPU time of a server process that is exiting.
    let mut relays = None;
    let stats = timed(servers, async {
        sender.drain(relays.insert(sender.start_relays())).await?;
        Ok(backlog.message_count)
    });
    let stats = stats.await?;
    sender.verify().await?;
    Ok(stats)
}

/// Measures `work`, which returns the number of messages that it has moved.
async fn timed(
    servers: &Servers,
    work: impl Future<Output = Result<i32, ComparisonError>>,
) -> Result<RunStats, ComparisonError> {
    let (cpu_before, started_at) = (servers.cpu()?, Instant::now());
    let count = f64::from(work.await?);
    let (elapsed, cpu_after) = (started_at.elapsed(), servers.cpu()?);
    let cpu_us = |of: usize| cpu_after[of].saturating_sub(cpu_before[of]).as_secs_f64() * 1e6 / count;
    Ok(RunStats {
        per_second: count / elapsed.as_secs_f64(),
        client_cpu_us: cpu_us(0),
        database_cpu_us: cpu_us(1),
    })
}

/// Runs a future on a multi-threaded runtime of its own, so that no task or connection outlives it.
fn isolated<T>(run: impl Future<Output = Result<T, ComparisonError>>) -> Result<T, ComparisonError> {
    Runtime::new()?.block_on(run)
}

fn table_row(label: &str, both: [&[RunStats]; 2], ratio: Option<Spread>) -> String {
    let cell = |spread: Option<Spread>| spread.map_or("–".to_owned(), |spread| spread.to_string());
    let spreads = |metric: fn(&RunStats) -> f64| both.map(|runs| Spread::of(runs.iter().map(metric)));
    let medians = |metric| {
        let median =
            |spread: Option<Spread>| spread.map_or("–".to_owned(), |it| format!("{:.0}", it.median));
        spreads(metric).map(median).join(", ")
    };
    format!(
        "| {label} | {} | {} | {} | {} |\n",
        spreads(|run| run.per_second).map(cell).join(" | "),
        cell(ratio),
        medians(|run| run.client_cpu_us),
        medians(|run| run.database_cpu_us),
    )
}
