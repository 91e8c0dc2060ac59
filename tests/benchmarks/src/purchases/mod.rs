//! Benchmarks purchases that update two SQL databases in two ways: through Synod, and with two-phase commit and no
//! coordinator (not atomic across crashes). Both variants do the same work in the same process, in alternating rounds,
//! with the same number of connections.

pub(crate) mod engine;
mod long_run;

use crate::ComparisonError;
use crate::cluster::{BenchCluster, ComparisonPaths, System, cpu_of, cpu_with_children};
use crate::databases::{begin, commit_until_visible};
use crate::initiator_kill;
use crate::results::Spread;
use crate::shop::CUSTOMER_COUNT;
use engine::Engine;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};
use synod::resource::Connection;
use synod::steps::{Step, StepContext, Steps};
use synod::stores::mysql::MySqlDatabase;
use synod::stores::postgres::PostgresDatabase;
use synod::{Attached, BoxError, Participant};
use synod_conformance::PrivateServer;
use synod_rigs::proxy::{Proxy, RequestFault};
use tokio::sync::Mutex;
use tokio::task::JoinSet;

/// The duration of one variant in a round. The machine's speed changes too often for longer ones.
const TIME: Duration = Duration::from_secs(1);

#[derive(Debug, clap::Args)]
pub(crate) struct PurchaseArgs {
    #[command(flatten)]
    pub(crate) paths: ComparisonPaths,
    /// Measure only uncontended purchases on PostgreSQL
    #[arg(long)]
    quick: bool,
    /// Print one line of JSON at the end
    #[arg(long)]
    json: bool,
    /// Run this many rounds
    #[arg(long, default_value_t = 21, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Instead of the comparison, run branches, steps and messages at full load for this many minutes
    #[arg(long, conflicts_with_all = ["quick", "json", "rounds"])]
    minutes: Option<u32>,
    /// Use MariaDB for that run
    #[arg(long, requires = "minutes")]
    mariadb: bool,
}

/// What each customer does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purchase {
    /// Updates both databases without Synod. With `is_hot`, all customers buy the same item and contend for its row.
    Bare {
        is_hot: bool,
    },
    Synod {
        is_hot: bool,
    },
    /// Updates only the sales database.
    OneBranch {
        has_step: bool,
    },
}

/// A TCC step that does nothing.
struct Payment {
    /// Keeps the relay from adding to the CPU time.
    is_hanging: bool,
}

impl Step for Payment {
    const NAME: &str = "payment";
    type Input = i32;
    type Output = ();
    type Error = BoxError;

    async fn on_try(&self, _: StepContext, _: &i32) -> Result<(), BoxError> {
        Ok(())
    }

    async fn on_confirm(&self, _: StepContext, _: i32, (): ()) -> Result<(), BoxError> {
        if self.is_hanging {
            std::future::pending::<()>().await;
        }
        Ok(())
    }

    async fn on_cancel(&self, _: StepContext, _: i32) -> Result<(), BoxError> {
        Ok(())
    }
}

struct BenchShop<E: Engine> {
    participant: Participant,
    sales: Attached<E>,
    warehouse: Attached<E>,
    /// Each customer's connections to both databases, for purchases without Synod.
    connections: Vec<Mutex<[Connection<E>; 2]>>,
    purchase_count: AtomicU32,
    servers: [PrivateServer; 2],
    process_ids: [u32; 2],
}

/// The result of one measurement.
struct PurchaseStats {
    per_second: f64,
    /// CPU time per purchase of this process, the coordinator and the databases, in microseconds.
    cpu_us: [f64; 3],
    /// Log syncs per purchase, summed over the replicas.
    sync_count: f64,
}

/// The results of a baseline and of another variant, for each round.
struct Comparison(Vec<[PurchaseStats; 2]>);

impl<E: Engine> BenchShop<E> {
    async fn open(cluster: &BenchCluster) -> Result<Self, ComparisonError> {
        let servers = [E::start_server()?, E::start_server()?];
        let urls = [
            servers[0].create_database("sales")?,
            servers[1].create_database("warehouse")?,
        ];
        let mut process_ids = [0; 2];
        for ((url, tables), process) in urls.iter().zip(E::tables()).zip(&mut process_ids) {
            let mut connection = E::connect(url).await?;
            E::run(&mut connection, tables).await?;
            *process = E::process_id(&mut connection).await?;
        }
        let mut connections = Vec::new();
        for _ in 0..CUSTOMER_COUNT {
            connections.push(Mutex::new([
                E::connect(&urls[0]).await?,
                E::connect(&urls[1]).await?,
            ]));
        }
        let participant = Participant::builder()
            .coordinators(cluster.urls())
            .connect()
            .await?;
        Ok(Self {
            sales: participant.attach(E::open_url(&urls[0]).await?).await?,
            warehouse: participant.attach(E::open_url(&urls[1]).await?).await?,
            participant,
            connections,
            purchase_count: AtomicU32::new(0),
            servers,
            process_ids,
        })
    }

    async fn buy(
        &self,
        purchase: Purchase,
        customer: i32,
        steps: Option<&Steps<E>>,
    ) -> Result<(), ComparisonError> {
        let item = |is_hot| if is_hot { 0 } else { customer };
        if let Purchase::Bare { is_hot } = purchase {
            return self.buy_in_two_phases(customer, item(is_hot)).await;
        }
        let txn = begin(&self.participant);
        if let (Purchase::OneBranch { has_step: true }, Some(steps)) = (purchase, steps) {
            steps.run::<Payment>(&txn, &customer).await?;
        }
        let mut sales = txn.begin(&self.sales).await?;
        E::sell(&mut sales, customer, customer).await?;
        sales.end();
        if let Purchase::Synod { is_hot } = purchase {
            let mut warehouse = txn.begin(&self.warehouse).await?;
            E::remove_stock(&mut warehouse, customer, item(is_hot)).await?;
            warehouse.end();
        }
        commit_until_visible(txn).await
    }

    /// Follows the same schedule as Synod: the work runs sequentially, and each phase on both databases in
    /// parallel.
    async fn buy_in_two_phases(&self, customer: i32, item: i32) -> Result<(), ComparisonError> {
        let mut connections = self.connections[customer as usize].lock().await;
        let [sales, warehouse] = &mut *connections;
        let [begin, prepare, commit] = E::two_phases(self.purchase_count.fetch_add(1, Ordering::Relaxed));
        E::run(sales, begin.clone()).await?;
        E::sell(sales, customer, customer).await?;
        E::run(warehouse, begin).await?;
        E::remove_stock(warehouse, customer, item).await?;
        for phase in [prepare, commit] {
            tokio::try_join!(E::run(sales, phase.clone()), E::run(warehouse, phase))?;
        }
        Ok(())
    }

    async fn measure(
        self: &Arc<Self>,
        cluster: &BenchCluster,
        purchase: Purchase,
        steps: Option<&Steps<E>>,
    ) -> Result<PurchaseStats, ComparisonError> {
        let usage = async || {
            let databases = self
                .process_ids
                .map(cpu_with_children)
                .into_iter()
                .sum::<Result<_, _>>()?;
            let (client, coordinator) = (cpu_of(std::process::id())?, cluster.usage().await?);
            Ok::<_, ComparisonError>(([client, coordinator.cpu, databases], coordinator.sync_count))
        };
        let ((cpu_before, syncs_before), begun) = (usage().await?, Instant::now());
        let mut customers = JoinSet::new();
        for customer in 0..CUSTOMER_COUNT {
            let (shop, steps) = (self.clone(), steps.cloned());
            customers.spawn(async move {
                let mut count = 0;
                while begun.elapsed() < TIME {
                    shop.buy(purchase, customer, steps.as_ref()).await?;
                    count += 1;
                }
                Ok::<u32, ComparisonError>(count)
            });
        }
        let count = f64::from(customers.join_all().await.into_iter().sum::<Result<u32, _>>()?);
        let (seconds, (cpu_after, syncs_after)) = (begun.elapsed().as_secs_f64(), usage().await?);
        Ok(PurchaseStats {
            per_second: count / seconds,
            cpu_us: std::array::from_fn(|of| {
                cpu_after[of].saturating_sub(cpu_before[of]).as_secs_f64() * 1e6 / count
            }),
            sync_count: (syncs_after - syncs_before) as f64 / count,
        })
    }

    /// Measures both variants in alternating order, and prints a table.
    async fn compare(
        self: &Arc<Self>,
        (cluster, round_count): (&BenchCluster, u32),
        variants: [Purchase; 2],
        steps: Option<&Steps<E>>,
    ) -> Result<Comparison, ComparisonError> {
        let mut rounds = Vec::new();
        for round in 0..=round_count as usize {
            let first = self.measure(cluster, variants[round % 2], steps).await?;
            let mut both = [
                first,
                self.measure(cluster, variants[1 - round % 2], steps).await?,
            ];
            both.rotate_left(round % 2);
            rounds.push(both);
        }
        // In the first round, every connection prepares its statements.
        let comparison = Comparison(rounds.split_off(1));
        println!(
            "| {} | {:?} | {:?} | ratio |\n|---|--:|--:|--:|",
            E::NAME,
            variants[0],
            variants[1]
        );
        comparison.print_row("per second", |run| run.per_second);
        for (of, process) in ["service", "coordinator", "databases"].into_iter().enumerate() {
            comparison.print_row(&format!("CPU µs: {process}"), |run| run.cpu_us[of]);
        }
        comparison.print_row("log syncs", |run| run.sync_count);
        println!();
        Ok(comparison)
    }

    /// Returns the databases' CPU time for a branch with a step, relative to one without.
    async fn compare_steps(
        self: &Arc<Self>,
        setup: (&BenchCluster, u32),
    ) -> Result<Option<Spread>, ComparisonError> {
        let steps = Steps::builder(&self.sales, "sales").step(Payment { is_hanging: true });
        let variants = [false, true].map(|has_step| Purchase::OneBranch { has_step });
        let compared = self.compare(setup, variants, Some(&steps.open().await?)).await?;
        Ok(compared.ratio(|run| run.cpu_us[2]))
    }
}

impl Comparison {
    /// Returns the rounds' ratios, or `None` if the baseline does not do this kind of work.
    fn ratio(&self, metric: impl Fn(&PurchaseStats) -> f64) -> Option<Spread> {
        let ratios = self.0.iter().map(|[base, other]| metric(other) / metric(base));
        Spread::of(ratios).filter(|ratio| ratio.median < 10.0)
    }

    fn print_row(&self, name: &str, metric: impl Fn(&PurchaseStats) -> f64) {
        let [base, other] = [0, 1].map(|of| Spread::of(self.0.iter().map(|both| metric(&both[of]))));
        let cells =
            [base, other, self.ratio(metric)].map(|cell| cell.map_or("–".into(), |cell| cell.to_string()));
        println!("| {name} | {} |", cells.join(" | "));
    }
}

/// Runs all rounds and prints the result tables.
pub(crate) async fn compare(args: &PurchaseArgs) -> Result<(), ComparisonError> {
    let cluster = BenchCluster::start(&args.paths, System::Synod).await?;
    match args.minutes {
        Some(minutes) if args.mariadb => return long_run::run::<MySqlDatabase>(&cluster, minutes).await,
        Some(minutes) => return long_run::run::<PostgresDatabase>(&cluster, minutes).await,
        None => {}
    }
    let (setup, rate) = ((&cluster, args.rounds), |run: &PurchaseStats| run.per_second);
    let variants = |is_hot| [Purchase::Bare { is_hot }, Purchase::Synod { is_hot }];
    let shop = Arc::new(BenchShop::<PostgresDatabase>::open(&cluster).await?);
    let uncontended = shop.compare(setup, variants(false), None).await?;
    let (mut hot_row, mut step_cpu, mut mariadb) = (None, None, None);
    if !args.quick {
        hot_row = shop.compare(setup, variants(true), None).await?.ratio(rate);
        step_cpu = shop.compare_steps(setup).await?;
        let shop = Arc::new(BenchShop::<MySqlDatabase>::open(&cluster).await?);
        mariadb = shop.compare(setup, variants(false), None).await?.ratio(rate);
        shop.compare_steps(setup).await?;
        shop.participant.shutdown().await;
    }
    let round_trips = connect_round_trips(&shop).await?;
    println!("Opening a connection takes {round_trips} round trips after the login.");
    shop.participant.shutdown().await;
    let (binary, kill_count) = (std::env::current_exe()?, if args.quick { 1 } else { 5 });
    let release_ms = initiator_kill::measure(&binary, &cluster, shop.servers.each_ref(), kill_count).await?;
    let release_ms = Spread::of(release_ms).expect("at least one round ran");
    println!("The rows of a killed initiator are released after {release_ms} ms.");
    if args.json {
        let median = |ratio: Option<Spread>| ratio.map(|ratio| ratio.median);
        let summary = serde_json::json!({
            "initiator_kill_release_ms": release_ms.median,
            "postgres_ratio_16": median(uncontended.ratio(rate)),
            "hot_row_ratio": median(hot_row),
            "service_cpu_ratio": median(uncontended.ratio(|run| run.cpu_us[0])),
            "step_cpu_ratio": median(step_cpu),
            "connect_round_trips": round_trips,
            "mariadb_ratio_16": median(mariadb),
        });
        println!("{summary}");
    }
    Ok(())
}

/// Counts the requests of a branch that finds no idle connection, apart from the login and its own begin.
async fn connect_round_trips(shop: &BenchShop<PostgresDatabase>) -> Result<u32, ComparisonError> {
    let url = shop.servers[0].create_database("connections")?;
    let proxy = Proxy::to(&format!("{url}?sslmode=disable")).await;
    let database = shop
        .participant
        .attach(PostgresDatabase::open(&proxy.url).await?)
        .await?;
    let request_count = Arc::new(AtomicU32::new(0));
    let counter = request_count.clone();
    proxy.arm(RequestFault::Silence, move |_| {
        counter.fetch_add(1, Ordering::Relaxed);
        false
    });
    let (mut open, mut counts) = (Vec::new(), Vec::new());
    for _ in 0..15 {
        let txn = begin(&shop.participant);
        open.push((txn.begin(&database).await?, txn));
        counts.push(request_count.swap(0, Ordering::Relaxed));
    }
    // The median ignores idle connections and background tasks.
    counts.sort_unstable();
    Ok(counts[counts.len() / 2].saturating_sub(2))
}
