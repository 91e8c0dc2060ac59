//! Compares purchases through the Java SDK with those through Seata in XA mode, on PostgreSQL.
//!
//! Both systems run the same program, in `tests/benchmarks/seata`. `SYSTEM` tells it which one to use, and the variables that
//! configure an agent tell it which databases it has. With only the warehouse's, it prints the URL of its route. Otherwise it
//! reads `CUSTOMERS MILLISECONDS` for each round, and prints its purchases and the seconds that they took. It calls
//! `WAREHOUSE_URL` if that is set.
//!
//! Seata's server listens on all addresses, so `tests/compare` runs this in a network namespace.

use crate::ComparisonError;
use crate::cluster::{cpu_of, cpu_with_children};
use crate::results::Spread;
use crate::sdk_setup::{Build, create_tables, spawn_script};
use crate::shop::CUSTOMER_COUNT;
use serde_json::{Map, Value};
use sqlx::{Connection as _, PgConnection, query_scalar};
use std::path::Path;
use std::time::Duration;
use synod::stores::postgres::PostgresDatabase;
use synod_conformance::PrivateServer;
use synod_rigs::process::ChildProcess;
use synod_rigs::wait_for_listener;
use tempfile::TempDir;
use tokio::process::Command;

const SEATA_ADDRESS: &str = "127.0.0.1:8091";
const ROUND_MS: u32 = 1000;

/// The JIT compiler needs this many rounds for the programs, and for Seata's server.
const WARM_UP_ROUND_COUNT: u8 = 25;

#[derive(Debug, clap::Args)]
pub(crate) struct SeataArgs {
    /// The shell command of Seata's server, which listens on all addresses
    #[arg(long, value_name = "COMMAND", requires = "seata_service")]
    seata_server: Option<String>,
    /// The shell command of the program that is run with Synod and with Seata
    #[arg(long, value_name = "COMMAND", requires = "seata_server")]
    seata_service: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Contender {
    Synod,
    Seata,
}

/// How a purchase reaches the warehouse's database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Route {
    Direct,
    Http,
}

/// What the shops of both contenders share.
struct Environment<'a> {
    build: &'a Build<'a>,
    service_command: &'a str,
    servers: [PrivateServer; 2],
    seata_server: ChildProcess,
    sockets: TempDir,
}

/// The services of one contender, with a database of their own on each server.
struct Shop {
    contender: Contender,
    urls: [String; 2],
    /// The last one initiates the purchases.
    services: Vec<ChildProcess>,
    agents: Vec<ChildProcess>,
    coordinator_ids: Vec<u32>,
    server_ids: Vec<u32>,
    purchase_count: i64,
}

/// The rate of one round, and the CPU time per purchase of the services, the agents, the coordinator and the databases.
#[derive(Clone, Copy)]
struct Round {
    per_second: f64,
    cpu_us: [f64; 4],
}

/// Does nothing unless the arguments name the commands. Seata's store is in `data`, beside the logs of Synod's replicas.
pub(crate) async fn compare(
    args: &SeataArgs,
    build: &Build<'_>,
    data: &Path,
    round_count: u8,
    summary: &mut Map<String, Value>,
) -> Result<(), ComparisonError> {
    let (Some(server_command), Some(service_command)) = (&args.seata_server, &args.seata_service) else {
        return Ok(());
    };
    let store = tempfile::tempdir_in(data)?;
    let environment = Environment {
        build,
        service_command,
        servers: [PrivateServer::postgres()?, PrivateServer::postgres()?],
        seata_server: start_seata_server(server_command, store.path()).await,
        sockets: tempfile::tempdir()?,
    };
    for (route, key) in [(Route::Direct, "seata_ratio"), (Route::Http, "seata_ratio_http")] {
        let mut shops = [
            Shop::start(&environment, Contender::Synod, route).await?,
            Shop::start(&environment, Contender::Seata, route).await?,
        ];
        take_turns(&mut shops, WARM_UP_ROUND_COUNT).await?;
        let rounds = take_turns(&mut shops, round_count).await?;
        for shop in &shops {
            shop.check_purchases().await?;
        }

        print_table(route, &shops, &rounds);
        let [synod, seata] = &rounds;
        let pairs = synod.iter().zip(seata);
        let ratio = Spread::of(pairs.map(|(synod, seata)| synod.per_second / seata.per_second));
        let ratio = ratio.expect("a round ran");
        println!("- {key}: {ratio}\n");
        summary.insert(key.to_owned(), ratio.median.into());
    }
    Ok(())
}

async fn start_seata_server(command: &str, directory: &Path) -> ChildProcess {
    let mut shell = Command::new("sh");
    shell
        .args(["-c", &format!("exec {command} >&2")])
        .current_dir(directory)
        .kill_on_drop(true);
    let mut server = ChildProcess::start("seata", shell, directory);
    wait_for_listener(&mut server, SEATA_ADDRESS).await;
    server
}

/// Returns the rounds of each shop. They alternate in going first.
async fn take_turns(shops: &mut [Shop; 2], round_count: u8) -> Result<[Vec<Round>; 2], ComparisonError> {
    let mut rounds = [Vec::new(), Vec::new()];
    for number in 0..usize::from(round_count) {
        for index in [number % 2, 1 - number % 2] {
            rounds[index].push(shops[index].run_round().await?);
        }
    }
    Ok(rounds)
}

impl Shop {
    async fn start(
        environment: &Environment<'_>,
        contender: Contender,
        route: Route,
    ) -> Result<Self, ComparisonError> {
        let name = format!("{contender:?}_{route:?}").to_lowercase();
        let [sales, warehouse] = &environment.servers;
        let urls = [sales.create_database(&name)?, warehouse.create_database(&name)?];
        let mut server_ids = Vec::new();
        for (index, url) in urls.iter().enumerate() {
            server_ids.push(create_tables::<PostgresDatabase>(url, index).await?);
        }
        let sales = ("SYNOD_DATABASES__SALES__URL".to_owned(), urls[0].clone());
        let warehouse = ("SYNOD_DATABASES__WAREHOUSE__URL".to_owned(), urls[1].clone());
        let mut shop = Self {
            contender,
            urls,
            services: Vec::new(),
            agents: Vec::new(),
            coordinator_ids: match contender {
                Contender::Synod => environment.build.replica_ids(),
                Contender::Seata => vec![environment.seata_server.id()],
            },
            server_ids,
            purchase_count: 0,
        };
        match route {
            Route::Direct => {
                shop.add_service(environment, "shop", vec![sales, warehouse])
                    .await;
            }
            Route::Http => {
                let callee = shop.add_service(environment, "warehouse", vec![warehouse]).await;
                let callee = ("WAREHOUSE_URL".to_owned(), callee.line("").await);
                shop.add_service(environment, "sales", vec![sales, callee]).await;
            }
        }
        Ok(shop)
    }

    /// Starts a service, and for Synod its own agent.
    async fn add_service(
        &mut self,
        environment: &Environment<'_>,
        name: &str,
        mut variables: Vec<(String, String)>,
    ) -> &mut ChildProcess {
        if self.contender == Contender::Synod {
            let socket = environment.sockets.path().join(name);
            let agent = environment.build.start_agent(name, &socket, &variables).await;
            self.agents.push(agent);
            variables.push(("SYNOD_AGENT".to_owned(), format!("unix://{}", socket.display())));
        }
        variables.push(("SYSTEM".to_owned(), format!("{:?}", self.contender)));
        variables.push(("SERVICE".to_owned(), name.to_owned()));
        self.services
            .push_mut(spawn_script(name, environment.service_command, variables))
    }

    async fn run_round(&mut self) -> Result<Round, ComparisonError> {
        let before = self.cpu_times()?;
        let initiator = self.services.last_mut().expect("a shop has a service");
        initiator
            .write_line(&format!("{CUSTOMER_COUNT} {ROUND_MS}"))
            .await;
        let (count, seconds): (i64, f64) = serde_json::from_str(&initiator.line("").await)?;
        let after = self.cpu_times()?;
        self.purchase_count += count;
        Ok(Round {
            per_second: count as f64 / seconds,
            cpu_us: std::array::from_fn(|index| {
                after[index].saturating_sub(before[index]).as_secs_f64() * 1e6 / count as f64
            }),
        })
    }

    fn cpu_times(&self) -> Result<[Duration; 4], ComparisonError> {
        let of_processes = |processes: &[ChildProcess]| {
            let times = processes.iter().map(|process| cpu_of(process.id()));
            times.sum::<Result<_, _>>()
        };
        let coordinator = self.coordinator_ids.iter().copied().map(cpu_of);
        let servers = self.server_ids.iter().copied().map(cpu_with_children);
        Ok([
            of_processes(&self.services)?,
            of_processes(&self.agents)?,
            coordinator.sum::<Result<_, _>>()?,
            servers.sum::<Result<_, _>>()?,
        ])
    }

    /// Fails unless both databases have exactly the purchases that were counted.
    async fn check_purchases(&self) -> Result<(), ComparisonError> {
        let counts = ["SELECT count(*) FROM orders", "SELECT count(*) FROM movements"];
        for (url, count) in self.urls.iter().zip(counts) {
            let mut connection = PgConnection::connect(url).await?;
            let found: i64 = query_scalar(count).fetch_one(&mut connection).await?;
            if found != self.purchase_count {
                let (contender, expected) = (self.contender, self.purchase_count);
                return Err(
                    format!("{contender:?} reported {expected} purchases, but `{count}` is {found}").into(),
                );
            }
        }
        Ok(())
    }
}

fn print_table(route: Route, shops: &[Shop; 2], rounds: &[Vec<Round>; 2]) {
    let title = match route {
        Route::Direct => "java on postgres, two databases in one service",
        Route::Http => "java on postgres, the second database behind HTTP",
    };
    println!("| {title} | per second | CPU µs: application | agent | coordinator | databases |");
    println!("|---|--:|--:|--:|--:|--:|");
    for (shop, rounds) in shops.iter().zip(rounds) {
        let cell = |metric: &dyn Fn(&Round) -> f64| {
            let spread = Spread::of(rounds.iter().map(metric));
            spread.expect("a round ran").to_string()
        };
        let rate = cell(&|round| round.per_second);
        let cpu = [0, 1, 2, 3].map(|index| cell(&|round| round.cpu_us[index]));
        println!("| {:?} | {rate} | {} |", shop.contender, cpu.join(" | "));
    }
    println!();
}
