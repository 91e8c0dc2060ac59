//! Purchases that change two PostgreSQL databases, done in three ways: by Synod, by two-phase commit without a
//! coordinator, which a crash can leave half done, and by a message from one database to the other. All do the same
//! work in the same process, in turn, on as many connections.

use crate::Failure;
use crate::cluster::{Cluster, Programs, System, cpu_of, cpu_with_children};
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

/// How many purchases are under way at a time.
const CUSTOMER_COUNT: i32 = 16;

/// How long customers buy before the measurement, so that every connection has prepared its statements.
const WARM_UP: Duration = Duration::from_secs(1);

const TIME: Duration = Duration::from_secs(4);

const ROUND_COUNT: u32 = 5;

/// The number of rounds with `--quick`.
const QUICK_ROUND_COUNT: u32 = 3;

const DELIVERY_TIMEOUT: Duration = Duration::from_secs(10);

const SALES: &str = "CREATE TABLE customers (id INT PRIMARY KEY, spent BIGINT NOT NULL);
    CREATE TABLE orders (id BIGSERIAL PRIMARY KEY, customer INT NOT NULL, item INT NOT NULL);
    INSERT INTO customers SELECT generate_series(0, 99), 0";

const WAREHOUSE: &str = "CREATE TABLE stock (item INT PRIMARY KEY, quantity BIGINT NOT NULL);
    CREATE TABLE movements (id BIGSERIAL PRIMARY KEY, customer INT NOT NULL, item INT NOT NULL);
    INSERT INTO stock SELECT generate_series(0, 99), 1000000000";

const TOPIC: &str = "orders.placed";

/// When each purchase has locked its item's row, since the measurement began.
static LOCKED_AT: std::sync::Mutex<Vec<Instant>> = std::sync::Mutex::new(Vec::new());

/// How the second database is changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum By {
    TwoPhases,
    Synod,
    /// The second database does not change, and the first one does in a local transaction.
    Nobody,
    /// The local transaction publishes a message, whose handler changes the second database.
    Message,
    /// As `Message`, at half the rate at which messages were applied before, so that no queue forms.
    SteadyMessage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Load {
    /// Each customer buys a different item.
    ManyItems,
    /// All customers buy the same item, and wait for its row.
    OneItem,
}

/// What each round measures, in this order.
const MEASURED: [(Load, By); 8] = [
    (Load::ManyItems, By::TwoPhases),
    (Load::ManyItems, By::Synod),
    (Load::ManyItems, By::Nobody),
    (Load::ManyItems, By::Message),
    (Load::ManyItems, By::SteadyMessage),
    (Load::OneItem, By::TwoPhases),
    (Load::OneItem, By::Synod),
    (Load::OneItem, By::Message),
];

/// How many of [`MEASURED`] are measured with `--quick`.
const QUICK: usize = 2;

struct Shop {
    participant: Participant,
    sales: Resource<PostgresResource>,
    warehouse: Resource<PostgresResource>,
    /// Sends messages from the sales to the warehouse.
    outbox: Outbox<PostgresResource>,
    /// Each customer's connections to both databases, for purchases without Synod.
    connections: Vec<Mutex<[PgConnection; 2]>>,
    purchase_count: AtomicU32,
    /// The process id of each server's first process.
    servers: [u32; 2],
}

/// The result of one measurement.
struct Run {
    per_second: f64,
    /// The CPU time of this process, of the coordinator and of the databases, in milliseconds for each purchase.
    cpu_ms: [f64; 3],
    /// The times between the locks of consecutive purchases, in milliseconds, sorted. For purchases of the same item.
    locked_ms: Vec<f64>,
    /// The times from a purchase's commit to its message's effect, in milliseconds, sorted. Empty without messages.
    applied_ms: Vec<f64>,
}

fn percentile(values: &[f64], percent: usize) -> f64 {
    values[values.len() * percent / 100]
}

impl Shop {
    async fn open(cluster: &Cluster, servers: &[PrivateServer; 2]) -> Result<Self, Failure> {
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

    async fn buy(&self, customer: i32, item: i32) -> Result<(), Failure> {
        let txn = self.participant.begin();
        txn.branch(&self.sales, async move |mut tx| {
            Ok(sell(&mut tx, customer, item).await?)
        })
        .await?;
        txn.branch(&self.warehouse, async move |mut tx| {
            Ok(take_out(&mut tx, customer, item).await?)
        })
        .await?;
        txn.commit().await?.delivered(DELIVERY_TIMEOUT).await?;
        Ok(())
    }

    async fn buy_in_two_phases(&self, customer: i32, item: i32) -> Result<(), Failure> {
        let mut connections = self.connections[customer as usize].lock().await;
        let [sales, warehouse] = &mut *connections;
        let id = self.purchase_count.fetch_add(1, Ordering::Relaxed);
        let text = |verb| raw_sql(AssertSqlSafe(format!("{verb} 'purchase {id}'")));
        sales.execute(raw_sql("BEGIN")).await?;
        sell(sales, customer, item).await?;
        sales.execute(text("PREPARE TRANSACTION")).await?;
        warehouse.execute(raw_sql("BEGIN")).await?;
        take_out(warehouse, customer, item).await?;
        warehouse.execute(text("PREPARE TRANSACTION")).await?;
        let (sold, taken_out) = (text("COMMIT PREPARED"), text("COMMIT PREPARED"));
        tokio::try_join!(sales.execute(sold), warehouse.execute(taken_out))?;
        Ok(())
    }

    async fn buy_locally(&self, customer: i32, item: i32, has_message: bool) -> Result<(), Failure> {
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

    /// Lets the customers buy for this time, and waits until all messages are applied. Returns the number of purchases.
    /// `pause` is the time between two purchases of all customers together, if they keep to a rate.
    async fn sell_for(
        self: &Arc<Self>,
        time: Duration,
        by: By,
        load: Load,
        pause: Option<Duration>,
    ) -> Result<u32, Failure> {
        locked_at().clear();
        let begins = Instant::now();
        let ends = begins + time;
        let mut customers = JoinSet::new();
        for customer in 0..CUSTOMER_COUNT {
            let shop = self.clone();
            let item = match load {
                Load::ManyItems => customer,
                Load::OneItem => 0,
            };
            customers.spawn(async move {
                let mut count = 0;
                while Instant::now() < ends {
                    if let Some(pause) = pause {
                        let turn = count * CUSTOMER_COUNT.unsigned_abs() + customer.unsigned_abs();
                        sleep_until((begins + pause * turn).into()).await;
                    }
                    match by {
                        By::TwoPhases => shop.buy_in_two_phases(customer, item).await?,
                        By::Synod => shop.buy(customer, item).await?,
                        By::Nobody => shop.buy_locally(customer, item, false).await?,
                        By::Message | By::SteadyMessage => shop.buy_locally(customer, item, true).await?,
                    }
                    count += 1;
                }
                Ok::<_, Failure>(count)
            });
        }
        let count = customers.join_all().await.into_iter().sum::<Result<u32, _>>()?;
        if matches!(by, By::Message | By::SteadyMessage) {
            while locked_at().len() < count as usize || self.outbox.status().await?.stored_count > 0 {
                sleep(Duration::from_millis(10)).await;
            }
        }
        Ok(count)
    }

    /// How long the messages of the last `count` purchases took, by the databases' clocks. A customer's messages are
    /// applied in the order of the purchases.
    async fn applied_ms(&self, count: u32) -> Result<Vec<f64>, Failure> {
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
        cluster: &Cluster,
        by: By,
        load: Load,
        pause: Option<Duration>,
    ) -> Result<Run, Failure> {
        self.sell_for(WARM_UP, by, load, pause).await?;
        let cpu = async || {
            let databases = self
                .servers
                .map(cpu_with_children)
                .into_iter()
                .sum::<Result<_, _>>()?;
            Ok::<[Duration; 3], Failure>([cpu_of(std::process::id())?, cluster.used().await?.cpu, databases])
        };
        let (cpu_before, begun) = (cpu().await?, Instant::now());
        let count = self.sell_for(TIME, by, load, pause).await?;
        let (seconds, cpu_after) = (begun.elapsed().as_secs_f64(), cpu().await?);
        let cpu_ms =
            std::array::from_fn(|of| (cpu_after[of] - cpu_before[of]).as_secs_f64() * 1e3 / f64::from(count));
        let locked_at = take(&mut *locked_at());
        let times = locked_at.windows(2).map(|pair| pair[1] - pair[0]);
        let mut locked_ms: Vec<f64> = times.map(|time| time.as_secs_f64() * 1e3).collect();
        locked_ms.sort_unstable_by(f64::total_cmp);
        let applied_ms = match by {
            By::Message | By::SteadyMessage => self.applied_ms(count).await?,
            _ => Vec::new(),
        };
        Ok(Run {
            per_second: f64::from(count) / seconds,
            cpu_ms,
            locked_ms,
            applied_ms,
        })
    }
}

/// Opens the outbox of the sales and the inbox of the warehouse.
async fn connect(
    sales: &PostgresResource,
    warehouse: &PostgresResource,
) -> Result<Outbox<PostgresResource>, Failure> {
    let inbox = Inbox::builder(warehouse).handle(TOPIC, async |delivery, mut tx| {
        let customer = i32::from_be_bytes(delivery.key[..].try_into()?);
        let item = i32::from_be_bytes(delivery.body[..].try_into()?);
        Ok(take_out(&mut tx, customer, item).await?)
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

/// The commit times of a table's last `count` rows in seconds, sorted by customer and then by the rows' order.
async fn committed_at(database: &mut PgConnection, table: &str, count: u32) -> Result<Vec<f64>, sqlx::Error> {
    let select = format!(
        "SELECT extract(epoch FROM pg_xact_commit_timestamp(xmin))::float8 \
         FROM (SELECT xmin, customer, id FROM {table} ORDER BY id DESC LIMIT {count}) AS last ORDER BY customer, id"
    );
    query_scalar(AssertSqlSafe(select)).fetch_all(database).await
}

/// Updates the item's row last, to keep its lock short.
async fn take_out(tx: &mut PgConnection, customer: i32, item: i32) -> Result<(), sqlx::Error> {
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

/// Measures all rounds, and then prints the tables.
pub(crate) async fn compare(programs: &Programs, quick: bool) -> Result<(), Failure> {
    let cluster = Cluster::start(programs, System::Synod).await?;
    let servers = [PrivateServer::postgres()?, PrivateServer::postgres()?];
    for server in &servers {
        server.start_with(&[("track_commit_timestamp", "on")])?;
    }
    let shop = Arc::new(Shop::open(&cluster, &servers).await?);
    let mut runs = BTreeMap::<_, Vec<Run>>::new();
    let (round_count, measured) = match quick {
        true => (QUICK_ROUND_COUNT, &MEASURED[..QUICK]),
        false => (ROUND_COUNT, &MEASURED[..]),
    };
    for _ in 0..round_count {
        let mut steady_pause = None;
        for (load, by) in measured.iter().copied() {
            let pause = steady_pause.filter(|_| by == By::SteadyMessage);
            let run = shop.measure(&cluster, by, load, pause).await?;
            eprintln!("{load:?}, by {by:?}: {:.0}/s", run.per_second);
            if (load, by) == (Load::ManyItems, By::Message) {
                steady_pause = Some(Duration::from_secs_f64(2.0 / run.per_second));
            }
            runs.entry((load, by)).or_default().push(run);
        }
    }
    shop.participant.shutdown().await;

    let ratio = |bare, other| other / bare;
    let added = |bare, other| other - bare;
    let per_second = |run: &Run| run.per_second;
    let many_items = |by| &*runs[&(Load::ManyItems, by)];
    let one_item = |by| &*runs[&(Load::OneItem, by)];

    println!("| 16 purchases at a time | two-phase commit | Synod | |\n|---|--:|--:|--:|");
    let both = [By::TwoPhases, By::Synod].map(many_items);
    row("a second", both, per_second, "ratio", ratio);
    row(
        "CPU ms for each: client",
        both,
        |run| run.cpu_ms[0],
        "more",
        added,
    );
    row(
        "CPU ms for each: coordinator",
        both,
        |run| run.cpu_ms[1],
        "more",
        added,
    );
    row(
        "CPU ms for each: databases",
        both,
        |run| run.cpu_ms[2],
        "more",
        added,
    );
    if quick {
        return Ok(());
    }

    for (name, by) in [("Synod", By::Synod), ("message", By::Message)] {
        println!("\n| 16 purchases of one item at a time | two-phase commit | {name} | |\n|---|--:|--:|--:|");
        let both = [By::TwoPhases, by].map(one_item);
        row("a second", both, per_second, "ratio", ratio);
        let median = |run: &Run| percentile(&run.locked_ms, 50);
        row("its row is locked for ms, median", both, median, "ratio", ratio);
        let p99 = |run: &Run| percentile(&run.locked_ms, 99);
        row("its row is locked for ms, p99", both, p99, "ratio", ratio);
    }

    println!(
        "\n| 16 writers of one database | without messages | one with each commit | |\n|---|--:|--:|--:|"
    );
    let both = [By::Nobody, By::Message].map(many_items);
    row(
        "a second, until all are applied in the other database",
        both,
        per_second,
        "target 0.5 or more: ratio",
        ratio,
    );
    for (name, by, percent, target) in [
        ("median", By::Message, 50, ""),
        (
            "at half that rate, median",
            By::SteadyMessage,
            50,
            "target 20 or less",
        ),
        ("at half that rate, p99", By::SteadyMessage, 99, ""),
    ] {
        let times = many_items(by)
            .iter()
            .map(|run| percentile(&run.applied_ms, percent));
        let spread = Spread::of(times).expect("there are rounds");
        println!("| from commit to applied in ms, {name} | | {spread} | {target} |");
    }
    Ok(())
}

/// Prints a row: a figure for both ways, and how they compare within each round.
fn row(name: &str, both: [&[Run]; 2], figure: fn(&Run) -> f64, word: &str, compare: fn(f64, f64) -> f64) {
    let figures = both.map(|runs| runs.iter().map(figure).collect::<Vec<_>>());
    let compared = figures[0]
        .iter()
        .zip(&figures[1])
        .map(|(bare, other)| compare(*bare, *other));
    let compared = Spread::of(compared).expect("there are rounds");
    let [bare, other] = figures.map(|figures| Spread::of(figures).expect("there are rounds"));
    println!("| {name} | {bare} | {other} | {word} {compared} |");
}
