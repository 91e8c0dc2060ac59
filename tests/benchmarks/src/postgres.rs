//! Benchmarks purchases that update two PostgreSQL databases in two ways: through Synod, and with two-phase commit
//! and no coordinator (not atomic across crashes). Both variants do the same work in the same process, one after the
//! other, with the same number of connections.

use crate::ComparisonError;
use crate::cluster::{BenchCluster, ComparisonPaths, System, cpu_of, cpu_with_children};
use crate::databases::{begin, commit_until_visible};
use crate::initiator_kill;
use crate::results::{Spread, percentile};
use crate::shop::{self, CUSTOMER_COUNT, sell};
use sqlx::{AssertSqlSafe, Connection as _, Executor as _, PgConnection, raw_sql};
use std::collections::BTreeMap;
use std::mem::take;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use synod::stores::postgres::PostgresDatabase;
use synod::{Attached, Participant};
use synod_conformance::PrivateServer;
use tokio::sync::Mutex;
use tokio::task::JoinSet;

/// Duration of the warm-up, during which every connection prepares its statements.
const WARM_UP: Duration = Duration::from_secs(1);

const TIME: Duration = Duration::from_secs(4);

const ROUND_COUNT: u32 = 5;

/// The number of rounds with `--quick`.
const QUICK_ROUND_COUNT: u32 = 3;

/// Times at which purchases locked their item's row during the current measurement.
static LOCKED_AT: std::sync::Mutex<Vec<Instant>> = std::sync::Mutex::new(Vec::new());

/// The method used to update the second database.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum UpdateMethod {
    TwoPhaseCommit,
    Synod,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Contention {
    /// Each customer buys a different item.
    ManyItems,
    /// All customers buy the same item and contend for its row.
    OneItem,
}

/// The scenarios of each round, in order.
const SCENARIOS: [(Contention, UpdateMethod); 4] = [
    (Contention::ManyItems, UpdateMethod::TwoPhaseCommit),
    (Contention::ManyItems, UpdateMethod::Synod),
    (Contention::OneItem, UpdateMethod::TwoPhaseCommit),
    (Contention::OneItem, UpdateMethod::Synod),
];

/// Number of [`SCENARIOS`] entries that run with `--quick`.
const QUICK: usize = 2;

struct BenchShop {
    participant: Participant,
    sales: Attached<PostgresDatabase>,
    warehouse: Attached<PostgresDatabase>,
    /// Each customer's connections to both databases, for purchases without Synod.
    connections: Vec<Mutex<[PgConnection; 2]>>,
    purchase_count: AtomicU32,
    /// Process id of each server's postmaster.
    servers: [u32; 2],
}

/// The result of one measurement.
struct PurchaseStats {
    per_second: f64,
    /// CPU time per purchase of this process, the coordinator and the databases, in milliseconds.
    cpu_ms: [f64; 3],
    /// Log syncs per purchase, summed over the replicas.
    sync_count: f64,
    /// Sorted intervals between the row locks of consecutive purchases, in milliseconds. Meaningful for
    /// purchases of a single item.
    locked_ms: Vec<f64>,
}

/// The output of `--json`. Each value is the median over the rounds.
#[derive(serde::Serialize)]
struct PurchaseSummary {
    initiator_kill_release_ms: f64,
    /// Synod's purchases per second, divided by those of two-phase commit in the same round.
    postgres_ratio_16: Option<f64>,
    /// The same for purchases of one item. `None` with `--quick`.
    hot_row_ratio: Option<f64>,
}

type PurchaseRuns = BTreeMap<(Contention, UpdateMethod), Vec<PurchaseStats>>;

impl BenchShop {
    async fn open(cluster: &BenchCluster, servers: &[PrivateServer; 2]) -> Result<Self, ComparisonError> {
        let urls = [
            servers[0].create_database("sales")?,
            servers[1].create_database("warehouse")?,
        ];
        let mut first_processes = [0; 2];
        let tables = [shop::sales_tables(), shop::warehouse_tables()];
        for ((url, tables), process) in urls.iter().zip(tables).zip(&mut first_processes) {
            let mut connection = PgConnection::connect(url).await?;
            connection.execute(raw_sql(AssertSqlSafe(tables))).await?;
            *process = shop::postmaster_id(&mut connection).await?;
        }
        let mut connections = Vec::new();
        for _ in 0..CUSTOMER_COUNT {
            let sales = PgConnection::connect(&urls[0]).await?;
            connections.push(Mutex::new([sales, PgConnection::connect(&urls[1]).await?]));
        }
        let participant = Participant::builder()
            .coordinators(cluster.urls())
            .connect()
            .await?;
        let sales = PostgresDatabase::open(&urls[0]).await?;
        let warehouse = PostgresDatabase::open(&urls[1]).await?;
        Ok(Self {
            sales: participant.attach(sales).await?,
            warehouse: participant.attach(warehouse).await?,
            participant,
            connections,
            purchase_count: AtomicU32::new(0),
            servers: first_processes,
        })
    }

    async fn buy(&self, customer: i32, item: i32) -> Result<(), ComparisonError> {
        let txn = begin(&self.participant);
        let mut sales = txn.begin(&self.sales).await?;
        sell(&mut sales, customer, item).await?;
        sales.end();
        let mut warehouse = txn.begin(&self.warehouse).await?;
        remove_stock(&mut warehouse, customer, item).await?;
        warehouse.end();
        commit_until_visible(txn).await
    }

    /// Follows the same schedule as Synod: the work runs sequentially, and each phase on both databases in
    /// parallel.
    async fn buy_in_two_phases(&self, customer: i32, item: i32) -> Result<(), ComparisonError> {
        let mut connections = self.connections[customer as usize].lock().await;
        let [sales, warehouse] = &mut *connections;
        let id = self.purchase_count.fetch_add(1, Ordering::Relaxed);
        let text = |subcommand| raw_sql(AssertSqlSafe(format!("{subcommand} 'purchase {id}'")));
        sales.execute(raw_sql("BEGIN")).await?;
        sell(sales, customer, item).await?;
        warehouse.execute(raw_sql("BEGIN")).await?;
        remove_stock(warehouse, customer, item).await?;
        for phase in ["PREPARE TRANSACTION", "COMMIT PREPARED"] {
            tokio::try_join!(sales.execute(text(phase)), warehouse.execute(text(phase)))?;
        }
        Ok(())
    }

    /// Runs purchases for `time`, and returns their number.
    async fn sell_for(
        self: &Arc<Self>,
        time: Duration,
        method: UpdateMethod,
        load: Contention,
    ) -> Result<u32, ComparisonError> {
        locked_at().clear();
        let ends = Instant::now() + time;
        let mut customers = JoinSet::new();
        for customer in 0..CUSTOMER_COUNT {
            let shop = self.clone();
            let item = match load {
                Contention::ManyItems => customer,
                Contention::OneItem => 0,
            };
            customers.spawn(async move {
                let mut count = 0;
                while Instant::now() < ends {
                    match method {
                        UpdateMethod::TwoPhaseCommit => shop.buy_in_two_phases(customer, item).await?,
                        UpdateMethod::Synod => shop.buy(customer, item).await?,
                    }
                    count += 1;
                }
                Ok::<_, ComparisonError>(count)
            });
        }
        customers.join_all().await.into_iter().sum()
    }

    async fn measure(
        self: &Arc<Self>,
        cluster: &BenchCluster,
        method: UpdateMethod,
        load: Contention,
    ) -> Result<PurchaseStats, ComparisonError> {
        self.sell_for(WARM_UP, method, load).await?;
        let usage = async || {
            let databases = self
                .servers
                .map(cpu_with_children)
                .into_iter()
                .sum::<Result<_, _>>()?;
            let (client, coordinator) = (cpu_of(std::process::id())?, cluster.usage().await?);
            Ok::<_, ComparisonError>(([client, coordinator.cpu, databases], coordinator.sync_count))
        };
        let ((cpu_before, syncs_before), begun) = (usage().await?, Instant::now());
        let count = self.sell_for(TIME, method, load).await?;
        let (seconds, (cpu_after, syncs_after)) = (begun.elapsed().as_secs_f64(), usage().await?);
        let cpu_ms =
            std::array::from_fn(|of| (cpu_after[of] - cpu_before[of]).as_secs_f64() * 1e3 / f64::from(count));
        let locked_at = take(&mut *locked_at());
        let times = locked_at.windows(2).map(|pair| pair[1] - pair[0]);
        let mut locked_ms: Vec<f64> = times.map(|time| time.as_secs_f64() * 1e3).collect();
        locked_ms.sort_unstable_by(f64::total_cmp);
        Ok(PurchaseStats {
            per_second: f64::from(count) / seconds,
            cpu_ms,
            sync_count: (syncs_after - syncs_before) as f64 / f64::from(count),
            locked_ms,
        })
    }
}

fn locked_at() -> MutexGuard<'static, Vec<Instant>> {
    LOCKED_AT.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Does the warehouse's work, and records when it locked the item's row.
async fn remove_stock(tx: &mut PgConnection, customer: i32, item: i32) -> Result<(), sqlx::Error> {
    shop::remove_stock(tx, customer, item).await?;
    locked_at().push(Instant::now());
    Ok(())
}

/// Runs all rounds and prints the result tables.
pub(crate) async fn compare(paths: &ComparisonPaths, quick: bool, json: bool) -> Result<(), ComparisonError> {
    let cluster = BenchCluster::start(paths, System::Synod).await?;
    let servers = [PrivateServer::postgres()?, PrivateServer::postgres()?];
    let shop = Arc::new(BenchShop::open(&cluster, &servers).await?);
    let mut runs = PurchaseRuns::new();
    let (round_count, measured) = match quick {
        true => (QUICK_ROUND_COUNT, &SCENARIOS[..QUICK]),
        false => (ROUND_COUNT, &SCENARIOS[..]),
    };
    for _ in 0..round_count {
        for (load, method) in measured.iter().copied() {
            let run = shop.measure(&cluster, method, load).await?;
            eprintln!("{load:?}, {method:?}: {:.0}/s", run.per_second);
            runs.entry((load, method)).or_default().push(run);
        }
    }
    shop.participant.shutdown().await;
    let binary = std::env::current_exe()?;
    let release_ms = initiator_kill::measure(&binary, &cluster, servers.each_ref(), round_count).await?;
    let release_ms = Spread::of(release_ms).expect("at least one round ran");

    print_purchases(&runs, Contention::ManyItems, "16 concurrent purchases");
    print_purchases(&runs, Contention::OneItem, "16 concurrent purchases of one item");
    println!("The rows of a killed initiator are released after {release_ms} ms.");
    if json {
        let summary = PurchaseSummary {
            initiator_kill_release_ms: release_ms.median,
            postgres_ratio_16: throughput_ratio(&runs, Contention::ManyItems),
            hot_row_ratio: throughput_ratio(&runs, Contention::OneItem),
        };
        println!("{}", serde_json::to_string(&summary)?);
    }
    Ok(())
}

/// Returns the median of the rounds' ratios, or `None` if this load was not measured.
fn throughput_ratio(runs: &PurchaseRuns, load: Contention) -> Option<f64> {
    let [bare, synod] = both_variants(runs, load)?;
    let ratios = bare
        .iter()
        .zip(synod)
        .map(|(bare, synod)| synod.per_second / bare.per_second);
    Some(Spread::of(ratios)?.median)
}

fn both_variants(runs: &PurchaseRuns, load: Contention) -> Option<[&[PurchaseStats]; 2]> {
    let bare = runs.get(&(load, UpdateMethod::TwoPhaseCommit))?;
    Some([bare, runs.get(&(load, UpdateMethod::Synod))?])
}

fn print_purchases(runs: &PurchaseRuns, load: Contention, title: &str) {
    let Some(both) = both_variants(runs, load) else {
        return;
    };
    let ratio = |bare, other| other / bare;
    let added = |bare, other| other - bare;
    println!("| {title} | two-phase commit | Synod | |\n|---|--:|--:|--:|");
    row("per second", both, |run| run.per_second, "ratio", ratio);
    for (of, process) in ["client", "coordinator", "databases"].into_iter().enumerate() {
        let name = format!("CPU ms per purchase: {process}");
        row(&name, both, |run| run.cpu_ms[of], "difference", added);
    }
    row(
        "log syncs per purchase",
        both,
        |run| run.sync_count,
        "difference",
        added,
    );
    if load == Contention::OneItem {
        let median = |run: &PurchaseStats| percentile(&run.locked_ms, 50);
        row("row lock hold time in ms, median", both, median, "ratio", ratio);
        let p99 = |run: &PurchaseStats| percentile(&run.locked_ms, 99);
        row("row lock hold time in ms, p99", both, p99, "ratio", ratio);
    }
    println!();
}

/// Prints a table row: one metric for both variants, and their comparison within each round.
fn row(
    name: &str,
    both: [&[PurchaseStats]; 2],
    metric: impl Fn(&PurchaseStats) -> f64,
    label: &str,
    compare: fn(f64, f64) -> f64,
) {
    let stats = both.map(|runs| runs.iter().map(&metric).collect::<Vec<_>>());
    let compared = stats[0]
        .iter()
        .zip(&stats[1])
        .map(|(bare, other)| compare(*bare, *other));
    let compared = Spread::of(compared).expect("at least one round ran");
    let [bare, other] = stats.map(|stats| Spread::of(stats).expect("at least one round ran"));
    println!("| {name} | {bare} | {other} | {label} {compared} |");
}
