//! Benchmarks purchases through each SDK, beside bare two-phase commit and a local transaction with the same driver.
//!
//! For each round, a load generator reads `VARIANT CUSTOMERS MILLISECONDS` from its input, and prints its purchases and the
//! seconds that they took. The variants are `bare` and `synod` on two servers, and `local` and `one-database` on the first.
//! `SERVER` names their kind. `bare-order` and `synod-order` repeat the four statements of a purchase for five order lines.
//! A basic generator reads only `bare` or `synod`, and runs 16 customers for a second on PostgreSQL.
//!
//! The consumer reads a number of workers, has them apply a backlog with a 100 ms handler, and prints the messages and the
//! seconds.

use crate::ComparisonError;
use crate::cluster::{ComparisonPaths, cpu_of, cpu_with_children, memory_of};
use crate::delay::delayed_url;
use crate::results::Spread;
use crate::sdk_setup::{Build, ServerKind, create_tables, spawn_script};
use crate::seata::{self, SeataArgs};
use crate::shop::CUSTOMER_COUNT;
use serde_json::{Map, Value};
use std::time::Duration;
use synod::stores::mysql::MySqlDatabase;
use synod::stores::postgres::PostgresDatabase;
use synod_conformance::PrivateServer;
use synod_rigs::process::ChildProcess;
use tempfile::TempDir;

const CONSUMER_ROUND_COUNT: usize = 5;
const ROUND_TRIP_DELAY: Duration = Duration::from_millis(1);

const TWO_DATABASES: Workload = Workload {
    title: "two databases",
    baseline: "bare",
    variant: "synod",
    customer_count: CUSTOMER_COUNT,
    round_ms: 1000,
};
const LARGE_ORDER: Workload = Workload {
    title: "an order of 20 statements",
    baseline: "bare-order",
    variant: "synod-order",
    round_ms: 600,
    ..TWO_DATABASES
};
const ONE_DATABASE: Workload = Workload {
    title: "one database",
    baseline: "local",
    variant: "one-database",
    customer_count: CUSTOMER_COUNT,
    round_ms: 400,
};
const LATENCY: Workload = Workload {
    title: "one in flight, 1 ms per round trip",
    customer_count: 1,
    round_ms: 250,
    ..TWO_DATABASES
};

#[derive(Debug, clap::Args)]
pub(crate) struct SdkArgs {
    #[command(flatten)]
    paths: ComparisonPaths,
    /// A language, and the shell command of its load generator
    #[arg(long = "load", num_args = 2, value_names = ["LANGUAGE", "COMMAND"])]
    loads: Vec<String>,
    /// The same, with the SDK of the older build
    #[arg(long = "older-load", num_args = 2, value_names = ["LANGUAGE", "COMMAND"], requires = "older")]
    older_loads: Vec<String>,
    /// The same, for a basic generator
    #[arg(long = "basic-load", num_args = 2, value_names = ["LANGUAGE", "COMMAND"])]
    basic_loads: Vec<String>,
    /// The shell command of the consumer
    #[arg(long, value_name = "COMMAND")]
    consumer: Option<String>,
    #[command(flatten)]
    seata: SeataArgs,
    /// The shell command of the program in tests/sdk/go/lookup
    #[arg(long, value_name = "COMMAND")]
    lookup: Option<String>,
    /// The database servers
    #[arg(
        long = "server",
        value_delimiter = ',',
        default_value = "postgres,mysql,mariadb"
    )]
    servers: Vec<ServerKind>,
    /// The number of measured rounds
    #[arg(long, default_value_t = 15, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// Print one line of JSON at the end
    #[arg(long)]
    json: bool,
}

/// A variant that runs through Synod, and the baseline with which it is compared.
struct Workload {
    title: &'static str,
    baseline: &'static str,
    variant: &'static str,
    customer_count: i32,
    round_ms: u32,
}

/// An agent with a database of its own on each of the two servers.
struct Deployment {
    agent: ChildProcess,
    variables: Vec<(String, String)>,
    server_ids: Vec<u32>,
    _directory: TempDir,
}

/// A running load generator.
struct Generator<'a> {
    process: ChildProcess,
    deployment: &'a Deployment,
    is_basic: bool,
}

/// The result of one variant in one round. CPU times are per purchase.
#[derive(Clone, Copy)]
struct RoundResult {
    per_second: f64,
    application_us: f64,
    agent_us: f64,
    databases_us: f64,
}

/// Each variant's results, by round.
#[derive(Default)]
struct Rounds {
    baseline: Vec<RoundResult>,
    current: Vec<RoundResult>,
    older: Vec<RoundResult>,
}

/// Reports the results of one language on one kind of server.
struct SdkReport<'a> {
    language: &'a str,
    kind: ServerKind,
    summary: &'a mut Map<String, Value>,
}

pub(crate) async fn compare(args: &SdkArgs) -> Result<(), ComparisonError> {
    let (current, older) = Build::start_current_and_older(&args.paths).await?;
    let mut summary = Map::new();
    if let Some(command) = &args.lookup {
        crate::read_only_route::measure(&current, command, &mut summary).await?;
    }
    for &kind in &args.servers {
        if kind == ServerKind::Postgres || !args.loads.is_empty() {
            measure(args, kind, &current, older.as_ref(), &mut summary).await?;
        }
    }
    if args.servers.contains(&ServerKind::Postgres) {
        seata::compare(&args.seata, &current, &args.paths.data, args.rounds, &mut summary).await?;
    }
    if args.json {
        println!("{}", Value::from(summary));
    }
    Ok(())
}

async fn measure(
    args: &SdkArgs,
    kind: ServerKind,
    current: &Build<'_>,
    older: Option<&Build<'_>>,
    summary: &mut Map<String, Value>,
) -> Result<(), ComparisonError> {
    let servers = [kind.start()?, kind.start()?];
    let direct = Deployment::start(current, kind, &servers, "shop", None).await?;
    if kind == ServerKind::Postgres {
        measure_basics(args, &direct, summary).await?;
    }
    let older = match older {
        Some(build) => Some(Deployment::start(build, kind, &servers, "older", None).await?),
        None => None,
    };
    for [language, command] in args.loads.as_chunks().0 {
        let mut report = SdkReport {
            language,
            kind,
            summary,
        };
        let mut generators = vec![direct.generator(language, command)];
        let older_load = args
            .older_loads
            .as_chunks()
            .0
            .iter()
            .find(|[name, _]| name == language);
        if let (Some(older), Some([_, command])) = (&older, older_load) {
            generators.push(older.generator(language, command));
        }
        TWO_DATABASES
            .run(&mut generators, warm_up_rounds(language))
            .await?;
        report.add_two_databases(&TWO_DATABASES.run(&mut generators, args.rounds).await?);
        report.add_large_order(&LARGE_ORDER.run(&mut generators[..1], args.rounds).await?);
        ONE_DATABASE
            .run(&mut generators, warm_up_rounds(language) / 2)
            .await?;
        report.add_one_database(&ONE_DATABASE.run(&mut generators, args.rounds).await?);
    }
    drop((direct, older));

    let distant = Deployment::start(current, kind, &servers, "distant", Some(ROUND_TRIP_DELAY)).await?;
    for [language, command] in args.loads.as_chunks().0 {
        let mut report = SdkReport {
            language,
            kind,
            summary,
        };
        let mut generators = [distant.generator(language, command)];
        // One customer would take too long to warm it up.
        TWO_DATABASES
            .run(&mut generators, warm_up_rounds(language) / 2)
            .await?;
        report.add_latency(&LATENCY.run(&mut generators, args.rounds).await?);
    }
    Ok(())
}

/// Measures the idle agent, the basic generators and the consumer, which run only on PostgreSQL.
async fn measure_basics(
    args: &SdkArgs,
    deployment: &Deployment,
    summary: &mut Map<String, Value>,
) -> Result<(), ComparisonError> {
    let idle_mb = memory_of(deployment.agent.id())? as f64 / 1e6;
    println!("The idle agent uses {idle_mb:.1} MB.\n");
    summary.insert("agent_idle_mb".to_owned(), idle_mb.into());

    for [language, command] in args.basic_loads.as_chunks().0 {
        let kind = ServerKind::Postgres;
        let mut report = SdkReport {
            language,
            kind,
            summary,
        };
        let mut generators = [Generator {
            is_basic: true,
            ..deployment.generator(language, command)
        }];
        TWO_DATABASES
            .run(&mut generators, warm_up_rounds(language))
            .await?;
        report.add_two_databases(&TWO_DATABASES.run(&mut generators, args.rounds).await?);
    }
    if let Some(command) = &args.consumer {
        let speedup = measure_consumer(deployment.spawn("consumer", command)).await?;
        println!("16 workers apply {speedup} times as many messages per second as one.\n");
        summary.insert("consumer_speedup_16".to_owned(), speedup.median.into());
    }
    Ok(())
}

/// Returns the rate of 16 workers relative to that of one.
async fn measure_consumer(mut consumer: ChildProcess) -> Result<Spread, ComparisonError> {
    let mut rounds = [[0.0; 2]; CONSUMER_ROUND_COUNT];
    for (number, rates) in rounds.iter_mut().enumerate() {
        for variant in [number % 2, 1 - number % 2] {
            consumer.write_line(["1", "16"][variant]).await;
            let (count, seconds): (f64, f64) = serde_json::from_str(&consumer.line("").await)?;
            rates[variant] = count / seconds;
        }
    }
    Ok(Spread::of(rounds.iter().map(|[one, sixteen]| sixteen / one)).expect("a round ran"))
}

/// Returns the number of rounds that fill the pools, and give a JIT compiler its time.
fn warm_up_rounds(language: &str) -> u8 {
    match language {
        "java" => 14,
        "typescript" => 6,
        _ => 2,
    }
}

impl Deployment {
    /// With a delay, both the agent and the generators reach the servers through a proxy.
    async fn start(
        build: &Build<'_>,
        kind: ServerKind,
        servers: &[PrivateServer; 2],
        name: &str,
        delay: Option<Duration>,
    ) -> Result<Self, ComparisonError> {
        let directory = tempfile::tempdir()?;
        let socket = directory.path().join("agent");
        let mut variables = vec![
            ("SYNOD_AGENT".to_owned(), format!("unix://{}", socket.display())),
            ("SERVER".to_owned(), kind.name().to_owned()),
        ];
        let mut server_ids = Vec::new();
        for (index, database) in ["SALES", "WAREHOUSE"].into_iter().enumerate() {
            let mut url = servers[index].create_database(name)?;
            server_ids.push(match kind {
                ServerKind::Postgres => create_tables::<PostgresDatabase>(&url, index).await?,
                ServerKind::Mysql | ServerKind::Mariadb => {
                    create_tables::<MySqlDatabase>(&url, index).await?
                }
            });
            if let Some(delay) = delay {
                url = delayed_url(&url, delay)?;
            }
            variables.push((format!("SYNOD_DATABASES__{database}__URL"), url));
        }

        Ok(Self {
            agent: build.start_agent(name, &socket, &variables).await,
            variables,
            server_ids,
            _directory: directory,
        })
    }

    fn generator(&self, language: &str, command: &str) -> Generator<'_> {
        Generator {
            process: self.spawn(language, command),
            deployment: self,
            is_basic: false,
        }
    }

    fn spawn(&self, name: &str, command: &str) -> ChildProcess {
        spawn_script(name, command, self.variables.clone())
    }
}

impl Workload {
    /// Runs the variants in a rotating order. The first generator has the current SDK, and a second one the older SDK.
    async fn run(
        &self,
        generators: &mut [Generator<'_>],
        round_count: u8,
    ) -> Result<Rounds, ComparisonError> {
        let mut rounds = Rounds::default();
        let mut turns = vec![
            (0, self.baseline, &mut rounds.baseline),
            (0, self.variant, &mut rounds.current),
        ];
        if generators.len() > 1 {
            turns.push((1, self.variant, &mut rounds.older));
        }
        for _ in 0..round_count {
            for (generator, variant, results) in &mut turns {
                results.push(generators[*generator].run_round(self, variant).await?);
            }
            turns.rotate_left(1);
        }
        Ok(rounds)
    }
}

impl Generator<'_> {
    async fn run_round(
        &mut self,
        workload: &Workload,
        variant: &str,
    ) -> Result<RoundResult, ComparisonError> {
        let request = match self.is_basic {
            true => variant.to_owned(),
            false => format!("{variant} {} {}", workload.customer_count, workload.round_ms),
        };
        let before = self.cpu_times()?;
        self.process.write_line(&request).await;
        let (count, seconds): (f64, f64) = serde_json::from_str(&self.process.line("").await)?;
        let after = self.cpu_times()?;
        let [application_us, agent_us, databases_us] = std::array::from_fn(|index| {
            after[index].saturating_sub(before[index]).as_secs_f64() * 1e6 / count
        });
        Ok(RoundResult {
            per_second: count / seconds,
            application_us,
            agent_us,
            databases_us,
        })
    }

    /// Returns the CPU time of the application, of the agent, and of both servers.
    fn cpu_times(&self) -> Result<[Duration; 3], ComparisonError> {
        let servers = self.deployment.server_ids.iter().copied();
        Ok([
            cpu_of(self.process.id())?,
            cpu_of(self.deployment.agent.id())?,
            servers.map(cpu_with_children).sum::<Result<_, _>>()?,
        ])
    }
}

impl Rounds {
    /// Returns a metric of the current build relative to the same round of another variant, if that has run.
    fn ratio(&self, other: &[RoundResult], metric: fn(&RoundResult) -> f64) -> Option<Spread> {
        let pairs = self.current.iter().zip(other);
        Spread::of(pairs.map(|(current, other)| metric(current) / metric(other)))
    }

    fn throughput_ratio(&self, other: &[RoundResult]) -> Option<Spread> {
        self.ratio(other, |result| result.per_second)
    }
}

impl SdkReport<'_> {
    fn add_two_databases(&mut self, rounds: &Rounds) {
        let database_cpu = rounds.ratio(&rounds.baseline, |result| result.databases_us);
        let agent_cpu = Spread::of(rounds.current.iter().map(|result| result.agent_us));
        self.print_table(&TWO_DATABASES, rounds);
        self.add([
            ("ratio_16", rounds.throughput_ratio(&rounds.baseline)),
            ("ratio_older_16", rounds.throughput_ratio(&rounds.older)),
            ("database_cpu_ratio", database_cpu),
            ("agent_cpu_us", agent_cpu),
        ]);
    }

    fn add_large_order(&mut self, rounds: &Rounds) {
        self.print_table(&LARGE_ORDER, rounds);
        self.add([("order_ratio_16", rounds.throughput_ratio(&rounds.baseline))]);
    }

    fn add_one_database(&mut self, rounds: &Rounds) {
        self.print_table(&ONE_DATABASE, rounds);
        self.add([
            ("local_ratio_16", rounds.throughput_ratio(&rounds.baseline)),
            ("local_ratio_older_16", rounds.throughput_ratio(&rounds.older)),
        ]);
    }

    fn add_latency(&mut self, rounds: &Rounds) {
        let latency_ms = |result: &RoundResult| 1e3 / result.per_second;
        self.print_table(&LATENCY, rounds);
        self.add([
            ("latency_ratio", rounds.ratio(&rounds.baseline, latency_ms)),
            ("latency_ms", Spread::of(rounds.current.iter().map(latency_ms))),
        ]);
    }

    fn add(&mut self, figures: impl IntoIterator<Item = (&'static str, Option<Spread>)>) {
        for (stem, figure) in figures {
            let key = self.kind.key(&format!("{}_{stem}", self.language));
            if let Some(figure) = &figure {
                println!("- {key}: {figure}");
            }
            self.summary
                .insert(key, figure.map(|figure| figure.median).into());
        }
        println!();
    }

    fn print_table(&self, workload: &Workload, rounds: &Rounds) {
        let title = format!("{} on {}, {}", self.language, self.kind.name(), workload.title);
        println!("| {title} | per second | CPU µs: application | agent | databases |\n|---|--:|--:|--:|--:|");
        let columns: [fn(&RoundResult) -> f64; 4] = [
            |result| result.per_second,
            |result| result.application_us,
            |result| result.agent_us,
            |result| result.databases_us,
        ];
        for (name, results) in [
            (workload.baseline, &rounds.baseline),
            ("Synod", &rounds.current),
            ("older Synod", &rounds.older),
        ] {
            let cells = columns.map(|column| Spread::of(results.iter().map(column)));
            if let [Some(rate), Some(application), Some(agent), Some(databases)] = cells {
                println!("| {name} | {rate} | {application} | {agent} | {databases} |");
            }
        }
        println!();
    }
}
