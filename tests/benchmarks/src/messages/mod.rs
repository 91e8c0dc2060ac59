//! Compares Synod's messages with River's jobs, after a million of each. `README.md` describes the method.

mod database;
mod rounds;
pub(crate) mod rust_program;
mod service;
mod workloads;

use crate::ComparisonError;
use crate::cluster::ComparisonPaths;
use crate::results::Spread;
use crate::sdk_setup::{Build, ServerKind};
use clap::{ValueEnum, value_parser};
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use workloads::Workloads;

/// The keys that have targets. Each is null if it was not measured.
const TARGET_KEYS: [&str; 16] = [
    "aged_ratio",
    "aged_ratio_mysql",
    "aged_ratio_mariadb",
    "aged_barrier_ratio",
    "aged_barrier_ratio_mysql",
    "aged_barrier_ratio_mariadb",
    "river_ratio",
    "river_ratio_one_key",
    "river_ratio_batch",
    "river_ratio_rust",
    "river_ratio_100kb",
    "river_ratio_publish_many",
    "message_latency_ms",
    "message_latency_p99_ms",
    "confirm_latency_ms",
    "retry_backlog_idle_cpu",
];

#[derive(Debug, clap::Args)]
pub(crate) struct MessagesArgs {
    #[command(flatten)]
    paths: ComparisonPaths,
    /// A language or `pgqueuer`, and the shell command of its program. Every workload needs that of Go
    #[arg(long = "program", num_args = 2, value_names = ["NAME", "COMMAND"], required = true)]
    programs: Vec<String>,
    /// The languages of the workloads `backlog` and `batch`. The other workloads run in Go
    #[arg(
        long = "language",
        value_delimiter = ',',
        default_value = "go,rust",
        value_parser = ["go", "rust", "java", "python", "typescript"]
    )]
    languages: Vec<String>,
    /// The database servers. MySQL and MariaDB run only `aged`, `barrier` and `latency`
    #[arg(
        long = "server",
        value_delimiter = ',',
        default_value = "postgres,mysql,mariadb"
    )]
    servers: Vec<ServerKind>,
    /// Run only these workloads
    #[arg(long = "workload", value_delimiter = ',')]
    workloads: Vec<Workload>,
    /// The number of processed messages with which each queue begins
    #[arg(long, default_value_t = 1_000_000, value_parser = value_parser!(u32).range(..=1_000_000))]
    processed: u32,
    /// The number of messages in a backlog. The other workloads' sizes are fractions of it
    #[arg(long, default_value_t = 10_000, value_parser = value_parser!(u32).range(20..))]
    backlog: u32,
    /// Run three rounds instead of five, without Kafka
    #[arg(long)]
    quick: bool,
    /// Run this many rounds
    #[arg(long, value_parser = value_parser!(u32).range(1..))]
    rounds: Option<u32>,
    /// Print one line of JSON at the end
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Workload {
    /// A backlog over 1,000 keys, with a handler for single messages
    Backlog,
    /// The same with a batch handler
    Batch,
    /// The same backlog, compared with Synod on empty tables
    Aged,
    /// The same backlog, sent to another service's agent
    Http,
    /// The same through Kafka
    Kafka,
    /// A backlog of one key
    OneKey,
    /// A backlog of 100 kB bodies
    #[value(name = "100kb")]
    LargeBodies,
    /// A barrier's tries, compared with those on an empty table
    Barrier,
    /// 1,000 messages in one transaction
    PublishMany,
    /// One message in each transaction, from 16 publishers, with and without an agent that receives the hints
    PublishOne,
    /// The time from a commit to its handler in another instance, on an idle queue
    Latency,
    /// The same for a step's confirm
    Confirm,
    /// The database's idle CPU beside 300,000 messages that await a retry
    Retries,
}

/// The medians by key.
struct MessagesReport(Map<String, Value>);

pub(crate) async fn compare(args: &MessagesArgs) -> Result<(), ComparisonError> {
    if args.paths.older.is_some() {
        return Err("this comparison does not support --older; run it in a checkout of that commit".into());
    }
    if args.workloads.contains(&Workload::Kafka) && !cfg!(feature = "kafka") {
        return Err("this build has no Kafka; add `--features synod-benchmarks/kafka,synod-cli/full`".into());
    }
    let programs = args.programs()?;
    let (build, _) = Build::start_current_and_older(&args.paths).await?;
    let mut report = MessagesReport(
        TARGET_KEYS
            .map(|key| (key.to_owned(), Value::Null))
            .into_iter()
            .collect(),
    );
    for &kind in &args.servers {
        if Workload::value_variants()
            .iter()
            .any(|workload| args.selects(*workload, kind))
        {
            let workloads = Workloads::set_up(args, &programs, &build, kind).await?;
            workloads.run(&mut report).await?;
        }
    }
    if args.json {
        println!("{}", Value::from(report.0));
    }
    Ok(())
}

impl MessagesArgs {
    /// Returns the shell command of each program.
    fn programs(&self) -> Result<BTreeMap<String, String>, ComparisonError> {
        let given = self.programs.as_chunks().0.iter().cloned();
        let mut programs = BTreeMap::from_iter(given.map(|[name, command]| (name, command)));
        let own_path = std::env::current_exe()?;
        programs.insert(
            "rust".to_owned(),
            format!("'{}' messages-program", own_path.display()),
        );
        let mut needed = self.languages.iter().map(String::as_str).chain(["go"]);
        match needed.find(|language| !programs.contains_key(*language)) {
            Some(language) => {
                Err(format!("no program for {language}; add `--program {language} COMMAND`").into())
            }
            None => Ok(programs),
        }
    }

    fn selects(&self, workload: Workload, kind: ServerKind) -> bool {
        let is_named = match self.workloads.is_empty() {
            true => workload != Workload::Kafka || (cfg!(feature = "kafka") && !self.quick),
            false => self.workloads.contains(&workload),
        };
        let has_every_language = matches!(workload, Workload::Backlog | Workload::Batch);
        let has_every_server = matches!(workload, Workload::Aged | Workload::Barrier | Workload::Latency);
        let has_language = has_every_language || self.has_language("go");
        let has_server = has_every_server || kind == ServerKind::Postgres;
        is_named && has_language && has_server
    }

    fn has_language(&self, language: &str) -> bool {
        self.languages.iter().any(|selected| selected == language)
    }

    fn round_count(&self) -> u32 {
        self.rounds.unwrap_or(if self.quick { 3 } else { 5 })
    }
}

impl MessagesReport {
    fn add(&mut self, key: &str, spread: Option<Spread>) {
        if let Some(spread) = spread {
            println!("- {key}: {spread}");
            self.0.insert(key.to_owned(), spread.median.into());
        }
    }
}
