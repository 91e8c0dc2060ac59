//! Benchmarks purchases through each Rust database library, beside two-phase commit without a coordinator on the same library.
//!
//! All libraries take turns in each round, so each ratio can be compared with that of sqlx in the same round.

mod adapters;

use crate::ComparisonError;
use crate::cluster::{BenchCluster, ComparisonPaths, System};
use crate::databases::{begin, commit_until_visible};
use crate::purchases::engine::Engine;
use crate::results::Spread;
use crate::sdk_setup::{ServerKind, create_tables};
use crate::shop::CUSTOMER_COUNT;
use adapters::{Diesel, Library, SeaOrm, Sqlx, TokioPostgres};
use futures::future::BoxFuture;
use serde_json::{Map, Value};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};
use synod::stores::mysql::MySqlDatabase;
use synod::stores::postgres::PostgresDatabase;
use synod::{Attached, Participant};
use synod_conformance::PrivateServer;
use tokio::sync::Mutex;
use tokio::task::JoinSet;

/// The duration of one variant in a round.
const TIME: Duration = Duration::from_secs(1);

#[derive(Debug, clap::Args)]
pub(crate) struct LibraryArgs {
    #[command(flatten)]
    paths: ComparisonPaths,
    /// The number of measured rounds
    #[arg(long, default_value_t = 9, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// Print one line of JSON at the end
    #[arg(long)]
    json: bool,
}

/// How often a purchase repeats its two statements in each database, and the suffix of its JSON keys.
const SIZES: [(usize, &str); 2] = [(1, ""), (5, "_order")];

/// The two databases of a purchase.
#[derive(Clone, Copy)]
enum Side {
    Sales,
    Warehouse,
}

#[derive(Clone, Copy)]
struct Purchase {
    line_count: usize,
    uses_synod: bool,
}

/// A [`LibraryShop`] of any library.
trait Shop: Send + Sync {
    fn name(&self) -> &'static str;

    fn buy(&self, purchase: Purchase, customer: i32) -> BoxFuture<'_, Result<(), ComparisonError>>;
}

struct LibraryShop<L: Library> {
    participant: Participant,
    databases: [Attached<L::Database>; 2],
    /// Each customer's connections to both databases, for purchases without Synod.
    connections: Vec<Mutex<[L::Connection; 2]>>,
}

pub(crate) async fn compare(args: &LibraryArgs) -> Result<(), ComparisonError> {
    let cluster = BenchCluster::start(&args.paths, System::Synod).await?;
    let participant = Participant::builder()
        .coordinators(cluster.urls())
        .connect()
        .await?;
    let mut summary = Map::new();

    let servers = [PrivateServer::postgres()?, PrivateServer::postgres()?];
    let shops = [
        open::<Sqlx<PostgresDatabase>>(&participant, &servers).await?,
        open::<SeaOrm<PostgresDatabase>>(&participant, &servers).await?,
        open::<Diesel<PostgresDatabase>>(&participant, &servers).await?,
        open::<TokioPostgres>(&participant, &servers).await?,
    ];
    measure(&shops, ServerKind::Postgres, args.rounds, &mut summary).await?;

    let servers = [PrivateServer::mariadb()?, PrivateServer::mariadb()?];
    let shops = [
        open::<Sqlx<MySqlDatabase>>(&participant, &servers).await?,
        open::<SeaOrm<MySqlDatabase>>(&participant, &servers).await?,
        open::<Diesel<MySqlDatabase>>(&participant, &servers).await?,
    ];
    measure(&shops, ServerKind::Mariadb, args.rounds, &mut summary).await?;
    if args.json {
        println!("{}", Value::from(summary));
    }
    Ok(())
}

async fn open<L: Library>(
    participant: &Participant,
    servers: &[PrivateServer; 2],
) -> Result<Arc<dyn Shop>, ComparisonError> {
    let urls = [
        servers[0].create_database(L::NAME)?,
        servers[1].create_database(L::NAME)?,
    ];
    for (index, url) in urls.iter().enumerate() {
        create_tables::<L::Engine>(url, index).await?;
    }
    let mut connections = Vec::new();
    for _ in 0..CUSTOMER_COUNT {
        connections.push(Mutex::new([
            L::connect(&urls[0]).await?,
            L::connect(&urls[1]).await?,
        ]));
    }
    Ok(Arc::new(LibraryShop::<L> {
        databases: [
            participant.attach(L::open(&urls[0]).await?).await?,
            participant.attach(L::open(&urls[1]).await?).await?,
        ],
        participant: participant.clone(),
        connections,
    }))
}

/// Prints a table for each size of purchase. The first shop is that of sqlx.
async fn measure(
    shops: &[Arc<dyn Shop>],
    kind: ServerKind,
    round_count: u8,
    summary: &mut Map<String, Value>,
) -> Result<(), ComparisonError> {
    for (line_count, suffix) in SIZES {
        let mut turns = Vec::from_iter((0..shops.len()).flat_map(|shop| [(shop, false), (shop, true)]));
        let mut rounds = vec![vec![[0.0; 2]; shops.len()]; 1 + usize::from(round_count)];
        for rates in &mut rounds {
            for &(shop, uses_synod) in &turns {
                let purchase = Purchase {
                    line_count,
                    uses_synod,
                };
                rates[shop][usize::from(uses_synod)] = purchases_per_second(&shops[shop], purchase).await?;
            }
            turns.reverse();
        }
        // In the first round, every connection prepares its statements.
        let spread = |metric: &dyn Fn(&[[f64; 2]]) -> f64| {
            Spread::of(rounds[1..].iter().map(|rates| metric(rates))).expect("a round ran")
        };
        let title = format!("{}, {} statements", kind.name(), 4 * line_count);
        println!(
            "| {title} | bare, per second | Synod | ratio | relative to sqlx's ratio |\n|---|--:|--:|--:|--:|"
        );
        for (index, shop) in shops.iter().enumerate() {
            let ratio = |[bare, synod]: [f64; 2]| synod / bare;
            let relative = spread(&|rates| ratio(rates[index]) / ratio(rates[0]));
            println!(
                "| {} | {} | {} | {} | {relative} |",
                shop.name(),
                spread(&|rates| rates[index][0]),
                spread(&|rates| rates[index][1]),
                spread(&|rates| ratio(rates[index]))
            );
            summary.insert(
                kind.key(&format!("{}{suffix}_ratio_to_sqlx", shop.name())),
                relative.median.into(),
            );
        }
        println!();
    }
    Ok(())
}

async fn purchases_per_second(shop: &Arc<dyn Shop>, purchase: Purchase) -> Result<f64, ComparisonError> {
    let (mut customers, begun) = (JoinSet::new(), Instant::now());
    for customer in 0..CUSTOMER_COUNT {
        let shop = shop.clone();
        customers.spawn(async move {
            let mut count = 0;
            while begun.elapsed() < TIME {
                shop.buy(purchase, customer).await?;
                count += 1;
            }
            Ok::<u32, ComparisonError>(count)
        });
    }
    let count = customers.join_all().await.into_iter().sum::<Result<u32, _>>()?;
    Ok(f64::from(count) / begun.elapsed().as_secs_f64())
}

impl<L: Library> Shop for LibraryShop<L> {
    fn name(&self) -> &'static str {
        L::NAME
    }

    fn buy(&self, purchase: Purchase, customer: i32) -> BoxFuture<'_, Result<(), ComparisonError>> {
        match purchase.uses_synod {
            true => Box::pin(self.buy_with_synod(purchase.line_count, customer)),
            false => Box::pin(self.buy_in_two_phases(purchase.line_count, customer)),
        }
    }
}

impl<L: Library> LibraryShop<L> {
    async fn buy_with_synod(&self, line_count: usize, customer: i32) -> Result<(), ComparisonError> {
        let txn = begin(&self.participant);
        for (database, side) in self.databases.iter().zip([Side::Sales, Side::Warehouse]) {
            let mut tx = txn.begin(database).await?;
            for _ in 0..line_count {
                L::write_in_branch(&mut tx, side, customer).await?;
            }
            tx.end();
        }
        commit_until_visible(txn).await
    }

    /// Follows the same schedule as Synod: the work runs sequentially, and each phase on both databases in parallel.
    async fn buy_in_two_phases(&self, line_count: usize, customer: i32) -> Result<(), ComparisonError> {
        static PURCHASE_COUNT: AtomicU32 = AtomicU32::new(0);
        let [begin, prepare, commit] = L::Engine::two_phases(PURCHASE_COUNT.fetch_add(1, Ordering::Relaxed));
        let mut connections = self.connections[customer as usize].lock().await;
        for (connection, side) in connections.iter_mut().zip([Side::Sales, Side::Warehouse]) {
            L::run(connection, &begin).await?;
            for _ in 0..line_count {
                L::write(connection, side, customer).await?;
            }
        }
        let [sales, warehouse] = &mut *connections;
        for phase in [prepare, commit] {
            tokio::try_join!(L::run(sales, &phase), L::run(warehouse, &phase))?;
        }
        Ok(())
    }
}
