//! Benchmarks purchases that update two PostgreSQL databases in three ways: through Synod, with two-phase
//! commit and no coordinator (not atomic across crashes), and with a message from one database to the other.
//! All variants do the same work in the same process, one after another, with the same number of connections.

use crate::ComparisonError;
use crate::cluster::{BenchCluster, ComparisonPaths, System, cpu_of, cpu_with_children};
use crate::databases::{begin, commit_until_visible};
use crate::initiator_kill;
use crate::results::Spread;
use sqlx::{AssertSqlSafe, Connection as _, Executor as _, PgConnection, query, query_scalar, raw_sql};
use std::collections::BTreeMap;
use std::mem::take;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use synod::inbox::Inbox;
use synod::outbox::{Consumer, Message, Outbox};
use synod::stores::postgres::PostgresResource;
use synod::{Participant, Resource};
use synod_conformance::PrivateServer;
use tokio::net::TcpListener;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::{sleep, sleep_until};
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;

/// Number of concurrent purchases.
const CUSTOMER_COUNT: i32 = 16;

/// Duration of the warm-up, during which every connection prepares its statements.
const WARM_UP: Duration = Duration::from_secs(1);

const TIME: Duration = Duration::from_secs(4);

const ROUND_COUNT: u32 = 5;

/// The number of rounds with `--quick`.
const QUICK_ROUND_COUNT: u32 = 3;

const SALES: &str = "CREATE TABLE customers (id INT PRIMARY KEY, spent BIGINT NOT NULL);
    CREATE TABLE orders (id BIGSERIAL PRIMARY KEY, customer INT NOT NULL, item INT NOT NULL);
    INSERT INTO customers SELECT generate_series(0, 99), 0";

const WAREHOUSE: &str = "CREATE TABLE stock (item INT PRIMARY KEY, quantity BIGINT NOT NULL);
    CREATE TABLE movements (id BIGSERIAL PRIMARY KEY, customer INT NOT NULL, item INT NOT NULL);
    INSERT INTO stock SELECT generate_series(0, 99), 1000000000";

const TOPIC: &str = "orders.placed";

/// Times at which purchases locked their item's row during the current measurement.
static LOCKED_AT: std::sync::Mutex<Vec<Instant>> = std::sync::Mutex::new(Vec::new());

/// The method used to update the second database.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum UpdateMethod {
    TwoPhaseCommit,
    Synod,
    /// Baseline: only the first database is updated, in a local transaction.
    LocalOnly,
    /// The local transaction publishes a message whose handler updates the second database.
    Message,
    /// Like `Message`, but at half its measured throughput, so that no backlog builds up.
    SteadyMessage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Contention {
    /// Each customer buys a different item.
    ManyItems,
    /// All customers buy the same item and contend for its row.
    OneItem,
}

/// The scenarios of each round, in order.
const SCENARIOS: [(Contention, UpdateMethod); 8] = [
    (Contention::ManyItems, UpdateMethod::TwoPhaseCommit),
    (Contention::ManyItems, UpdateMethod::Synod),
    (Contention::ManyItems, UpdateMethod::LocalOnly),
    (Contention::ManyItems, UpdateMethod::Message),
    (Contention::ManyItems, UpdateMethod::SteadyMessage),
    (Contention::OneItem, UpdateMethod::TwoPhaseCommit),
    (Contention::OneItem, UpdateMethod::Synod),
    (Contention::OneItem, UpdateMethod::Message),
];

/// Number of [`SCENARIOS`] entries that run with `--quick`.
const QUICK: usize = 2;

struct BenchShop {
    participant: Participant,
    sales: Resource<PostgresResource>,
    warehouse: Resource<PostgresResource>,
    /// Sends messages from the sales database to the warehouse.
    outbox: Outbox<PostgresResource>,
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
    /// Sorted intervals between the row locks of consecutive purchases, in milliseconds. Meaningful for
    /// purchases of a single item.
    locked_ms: Vec<f64>,
    /// Sorted latencies from a purchase's commit until its message is applied, in milliseconds. Empty if no
    /// messages are sent.
    applied_ms: Vec<f64>,
}

fn percentile(values: &[f64], percent: usize) -> f64 {
    values[values.len() * percent / 100]
}

impl BenchShop {
    async fn open(cluster: &BenchCluster, servers: &[PrivateServer; 2]) -> Result<Self, ComparisonError> {
        let urls = [
            servers[0].create_database("sales")?,
            servers[1].create_database("warehouse")?,
        ];
        let mut first_processes = [0; 2];
        for ((url, tables), process) in urls.iter().zip([SALES, WAREHOUSE]).zip(&mut first_processes) {
            let mut connection = PgConnection::connect(url).await?;
            connection.execute(raw_sql(tables)).await?;
            let first = "SELECT split_part(pg_read_file('postmaster.pid'), E'\\n', 1)";
            *process = query_scalar::<_, String>(first)
                .fetch_one(&mut connection)
                .await?
                .parse()?;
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
        let sales = PostgresResource::open(&urls[0]).await?;
        let warehouse = PostgresResource::open(&urls[1]).await?;
        Ok(Self {
            sales: participant.attach(sales.clone()).await?,
            warehouse: participant.attach(warehouse.clone()).await?,
            outbox: connect(&sales, &warehouse).await?,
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

    async fn buy_locally(&self, customer: i32, item: i32, has_message: bool) -> Result<(), ComparisonError> {
        let mut connections = self.connections[customer as usize].lock().await;
        let mut tx = connections[0].begin().await?;
        sell(&mut tx, customer, item).await?;
        if has_message {
            let message = Message::new(TOPIC, customer.to_be_bytes(), item.to_be_bytes().to_vec());
            self.outbox.publish(&mut tx, message).await?;
        }
        tx.commit().await?;
        Ok(())
    }

    /// Runs purchases for `time`, then waits until all messages are applied. Returns the number of purchases.
    /// If set, `pause` limits the rate: it is the interval between purchases across all customers.
    async fn sell_for(
        self: &Arc<Self>,
        time: Duration,
        method: UpdateMethod,
        load: Contention,
        pause: Option<Duration>,
    ) -> Result<u32, ComparisonError> {
        locked_at().clear();
        let begins = Instant::now();
        let ends = begins + time;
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
                    if let Some(pause) = pause {
                        let turn = count * CUSTOMER_COUNT.unsigned_abs() + customer.unsigned_abs();
                        sleep_until((begins + pause * turn).into()).await;
                    }
                    match method {
                        UpdateMethod::TwoPhaseCommit => shop.buy_in_two_phases(customer, item).await?,
                        UpdateMethod::Synod => shop.buy(customer, item).await?,
                        UpdateMethod::LocalOnly => shop.buy_locally(customer, item, false).await?,
                        UpdateMethod::Message | UpdateMethod::SteadyMessage => {
                            shop.buy_locally(customer, item, true).await?;
                        }
                    }
                    count += 1;
                }
                Ok::<_, ComparisonError>(count)
            });
        }
        let count = customers.join_all().await.into_iter().sum::<Result<u32, _>>()?;
        if matches!(method, UpdateMethod::Message | UpdateMethod::SteadyMessage) {
            while locked_at().len() < count as usize || self.outbox.status().await?.stored_count > 0 {
                sleep(Duration::from_millis(10)).await;
            }
        }
        Ok(count)
    }

    /// Returns the message latencies of the last `count` purchases, measured with the databases' clocks. Each
    /// customer's messages are applied in purchase order.
    async fn applied_ms(&self, count: u32) -> Result<Vec<f64>, ComparisonError> {
        let mut connections = self.connections[0].lock().await;
        let [sales, warehouse] = &mut *connections;
        let sold = committed_at(sales, "orders", count).await?;
        let applied = committed_at(warehouse, "movements", count).await?;
        let times = sold.iter().zip(applied);
        let mut applied_ms: Vec<f64> = times.map(|(sold, applied)| (applied - sold) * 1e3).collect();
        applied_ms.sort_unstable_by(f64::total_cmp);
        Ok(applied_ms)
    }

    async fn measure(
        self: &Arc<Self>,
        cluster: &BenchCluster,
        method: UpdateMethod,
        load: Contention,
        pause: Option<Duration>,
    ) -> Result<PurchaseStats, ComparisonError> {
        self.sell_for(WARM_UP, method, load, pause).await?;
        let cpu = async || {
            let databases = self
                .servers
                .map(cpu_with_children)
                .into_iter()
                .sum::<Result<_, _>>()?;
            Ok::<[Duration; 3], ComparisonError>([
                cpu_of(std::process::id())?,
                cluster.usage().await?.cpu,
                databases,
            ])
        };
        let (cpu_before, begun) = (cpu().await?, Instant::now());
        let count = self.sell_for(TIME, method, load, pause).await?;
        let (seconds, cpu_after) = (begun.elapsed().as_secs_f64(), cpu().await?);
        let cpu_ms =
            std::array::from_fn(|of| (cpu_after[of] - cpu_before[of]).as_secs_f64() * 1e3 / f64::from(count));
        let locked_at = take(&mut *locked_at());
        let times = locked_at.windows(2).map(|pair| pair[1] - pair[0]);
        let mut locked_ms: Vec<f64> = times.map(|time| time.as_secs_f64() * 1e3).collect();
        locked_ms.sort_unstable_by(f64::total_cmp);
        let applied_ms = match method {
            UpdateMethod::Message | UpdateMethod::SteadyMessage => self.applied_ms(count).await?,
            _ => Vec::new(),
        };
        Ok(PurchaseStats {
            per_second: f64::from(count) / seconds,
            cpu_ms,
            locked_ms,
            applied_ms,
        })
    }
}

/// Opens the sales outbox and the warehouse inbox.
async fn connect(
    sales: &PostgresResource,
    warehouse: &PostgresResource,
) -> Result<Outbox<PostgresResource>, ComparisonError> {
    let inbox = Inbox::builder(warehouse).handle(TOPIC, async |delivery, mut tx| {
        let customer = i32::from_be_bytes(delivery.key[..].try_into()?);
        let item = i32::from_be_bytes(delivery.body[..].try_into()?);
        Ok(remove_stock(&mut tx, customer, item).await?)
    });
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}", listener.local_addr()?);
    let server = Server::builder().add_service(inbox.build()?.server());
    tokio::spawn(server.serve_with_incoming(TcpIncoming::from(listener).with_nodelay(Some(true))));
    let consumer = Consumer::new("warehouse", url).topic(TOPIC);
    let outbox = Outbox::builder(sales).consumer(consumer).open().await?;
    tokio::spawn(outbox.relay().run());
    Ok(outbox)
}

fn locked_at() -> MutexGuard<'static, Vec<Instant>> {
    LOCKED_AT.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the commit times of a table's last `count` rows in seconds, ordered by customer and then by id.
async fn committed_at(database: &mut PgConnection, table: &str, count: u32) -> Result<Vec<f64>, sqlx::Error> {
    let select = format!(
        "SELECT extract(epoch FROM pg_xact_commit_timestamp(xmin))::float8 \
         FROM (SELECT xmin, customer, id FROM {table} ORDER BY id DESC LIMIT {count}) AS last ORDER BY customer, id"
    );
    query_scalar(AssertSqlSafe(select)).fetch_all(database).await
}

/// Removes an item from stock. Updates the item's row last to minimize the lock hold time.
async fn remove_stock(tx: &mut PgConnection, customer: i32, item: i32) -> Result<(), sqlx::Error> {
    let insert = "INSERT INTO movements (customer, item) VALUES ($1, $2)";
    query(insert).bind(customer).bind(item).execute(&mut *tx).await?;
    let update = "UPDATE stock SET quantity = quantity - 1 WHERE item = $1";
    query(update).bind(item).execute(tx).await?;
    locked_at().push(Instant::now());
    Ok(())
}

async fn sell(tx: &mut PgConnection, customer: i32, item: i32) -> Result<(), sqlx::Error> {
    let insert = "INSERT INTO orders (customer, item) VALUES ($1, $2)";
    query(insert).bind(customer).bind(item).execute(&mut *tx).await?;
    let update = "UPDATE customers SET spent = spent + 5 WHERE id = $1";
    query(update).bind(customer).execute(tx).await?;
    Ok(())
}

/// Runs all rounds and prints the result tables.
pub(crate) async fn compare(paths: &ComparisonPaths, quick: bool, json: bool) -> Result<(), ComparisonError> {
    let cluster = BenchCluster::start(paths, System::Synod).await?;
    let servers = [PrivateServer::postgres()?, PrivateServer::postgres()?];
    for server in &servers {
        server.start_with(&[("track_commit_timestamp", "on")])?;
    }
    let shop = Arc::new(BenchShop::open(&cluster, &servers).await?);
    let mut runs = BTreeMap::<_, Vec<PurchaseStats>>::new();
    let (round_count, measured) = match quick {
        true => (QUICK_ROUND_COUNT, &SCENARIOS[..QUICK]),
        false => (ROUND_COUNT, &SCENARIOS[..]),
    };
    for _ in 0..round_count {
        let mut steady_pause = None;
        for (load, method) in measured.iter().copied() {
            let pause = steady_pause.filter(|_| method == UpdateMethod::SteadyMessage);
            let run = shop.measure(&cluster, method, load, pause).await?;
            eprintln!("{load:?}, {method:?}: {:.0}/s", run.per_second);
            if (load, method) == (Contention::ManyItems, UpdateMethod::Message) {
                steady_pause = Some(Duration::from_secs_f64(2.0 / run.per_second));
            }
            runs.entry((load, method)).or_default().push(run);
        }
    }
    shop.participant.shutdown().await;
    let binary = std::env::current_exe()?;
    let release_ms = initiator_kill::measure(&binary, &cluster, servers.each_ref(), round_count).await?;
    let release_ms = Spread::of(release_ms).expect("at least one round ran");

    print_purchases(&runs, quick);
    println!("\nThe rows of a killed initiator are released after {release_ms} ms.");
    if json {
        println!(
            "{}",
            serde_json::json!({ "initiator_kill_release_ms": release_ms.median })
        );
    }
    Ok(())
}

fn print_purchases(runs: &BTreeMap<(Contention, UpdateMethod), Vec<PurchaseStats>>, quick: bool) {
    let ratio = |bare, other| other / bare;
    let added = |bare, other| other - bare;
    let per_second = |run: &PurchaseStats| run.per_second;
    let many_items = |method| &*runs[&(Contention::ManyItems, method)];
    let one_item = |method| &*runs[&(Contention::OneItem, method)];

    println!("| 16 concurrent purchases | two-phase commit | Synod | |\n|---|--:|--:|--:|");
    let both = [UpdateMethod::TwoPhaseCommit, UpdateMethod::Synod].map(many_items);
    row("per second", both, per_second, "ratio", ratio);
    row(
        "CPU ms per purchase: client",
        both,
        |run| run.cpu_ms[0],
        "difference",
        added,
    );
    row(
        "CPU ms per purchase: coordinator",
        both,
        |run| run.cpu_ms[1],
        "difference",
        added,
    );
    row(
        "CPU ms per purchase: databases",
        both,
        |run| run.cpu_ms[2],
        "difference",
        added,
    );
    if quick {
        return;
    }

    for (name, method) in [("Synod", UpdateMethod::Synod), ("message", UpdateMethod::Message)] {
        println!(
            "\n| 16 concurrent purchases of one item | two-phase commit | {name} | |\n|---|--:|--:|--:|"
        );
        let both = [UpdateMethod::TwoPhaseCommit, method].map(one_item);
        row("per second", both, per_second, "ratio", ratio);
        let median = |run: &PurchaseStats| percentile(&run.locked_ms, 50);
        row("row lock hold time in ms, median", both, median, "ratio", ratio);
        let p99 = |run: &PurchaseStats| percentile(&run.locked_ms, 99);
        row("row lock hold time in ms, p99", both, p99, "ratio", ratio);
    }

    println!(
        "\n| 16 writers on one database | without messages | one message per commit | \
         |\n|---|--:|--:|--:|"
    );
    let both = [UpdateMethod::LocalOnly, UpdateMethod::Message].map(many_items);
    row(
        "per second, until all are applied in the other database",
        both,
        per_second,
        "target at least 0.5: ratio",
        ratio,
    );
    for (name, method, percent, target) in [
        ("median", UpdateMethod::Message, 50, ""),
        (
            "at half that rate, median",
            UpdateMethod::SteadyMessage,
            50,
            "target at most 20",
        ),
        ("at half that rate, p99", UpdateMethod::SteadyMessage, 99, ""),
    ] {
        let times = many_items(method)
            .iter()
            .map(|run| percentile(&run.applied_ms, percent));
        let spread = Spread::of(times).expect("at least one round ran");
        println!("| commit-to-apply latency in ms, {name} | | {spread} | {target} |");
    }
}

/// Prints a table row: one metric for both variants, and their comparison within each round.
fn row(
    name: &str,
    both: [&[PurchaseStats]; 2],
    metric: fn(&PurchaseStats) -> f64,
    label: &str,
    compare: fn(f64, f64) -> f64,
) {
    let stats = both.map(|runs| runs.iter().map(metric).collect::<Vec<_>>());
    let compared = stats[0]
        .iter()
        .zip(&stats[1])
        .map(|(bare, other)| compare(*bare, *other));
    let compared = Spread::of(compared).expect("at least one round ran");
    let [bare, other] = stats.map(|stats| Spread::of(stats).expect("at least one round ran"));
    println!("| {name} | {bare} | {other} | {label} {compared} |");
}
