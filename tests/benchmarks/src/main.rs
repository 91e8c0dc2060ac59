//! Benchmarks Synod against etcd and against an older build of Synod, on one machine in one run. Invoked by
//! `tests/compare`.
//!
//! A Synod decision is compared with an etcd put: each is a small record that a majority of three replicas
//! syncs before it is acknowledged. Every run uses three new processes with data on the same disk, and a load
//! generator in a separate process. Only ratios within a round are meaningful, because background load
//! affects all systems of a round alike.
//!
//! A table goes to stdout, followed by one line of JSON with `--json`. All other output goes to stderr.
#![forbid(unsafe_code)]

mod cluster;
mod console;
mod contention;
mod databases;
mod delay;
mod etcd;
mod failover;
mod fleet;
mod initiator_kill;
#[cfg(feature = "libraries")]
mod libraries;
mod locks;
mod messages;
mod outbox;
mod purchases;
mod read_only_route;
mod results;
mod sdk;
mod sdk_setup;
mod seata;
mod shop;
mod soak;
mod tls;
// Other systems are measured with the same code as `synod bench`.
#[path = "../../../coordinator/cli/src/stats.rs"]
mod stats;

use clap::Parser;
use cluster::{BenchCluster, ComparisonPaths, System};
use results::ComparisonResults;
use stats::StatsCollector;
use std::time::Duration;
use tokio::runtime::Runtime;
use tokio::time::sleep;

/// A type-erased error; the comparison only reports errors.
type ComparisonError = synod::BoxError;

#[derive(Debug, Parser)]
enum ComparisonSubcommand {
    /// Compare Synod with etcd
    Run(CompareArgs),
    /// Compare purchases across two SQL databases through Synod with hand-written two-phase commit
    Postgres(purchases::PurchaseArgs),
    /// Compare such purchases through each Rust database library
    #[cfg(feature = "libraries")]
    Libraries(libraries::LibraryArgs),
    /// Compare purchases through the SDKs with hand-written two-phase commit
    Sdk(sdk::SdkArgs),
    /// Measure deadlocks, small pools and overload in services that use the Go SDK
    Contention(contention::ContentionArgs),
    /// Measure forty agents on one database, and the speedup of a consumer with four instances
    Fleet(fleet::FleetArgs),
    /// Compare Synod with mutual TLS to Synod without it, and to etcd with mutual TLS
    Tls {
        #[command(flatten)]
        paths: ComparisonPaths,
        /// Run three rounds instead of five
        #[arg(long)]
        quick: bool,
        /// Print one line of JSON at the end
        #[arg(long)]
        json: bool,
    },
    /// Measure the console's search in a small and a large history, and what following costs the cluster
    Console(ComparisonPaths),
    /// Compare Synod's outbox with a plain, hand-written one
    Outbox(outbox::OutboxArgs),
    /// Compare Synod's messages with River's jobs, after a million of each
    Messages(messages::MessagesArgs),
    /// Run a steady load on Synod for half an hour and report memory, disk usage and latency
    Soak(soak::SoakArgs),
    /// Generate etcd puts. This and the following subcommands are started by the comparison itself
    EtcdLoad(LoadArgs),
    /// Generate transactions that each update two databases.
    DatabasesLoad(LoadArgs),
    /// Run a transaction whose initiator is killed.
    Initiator(initiator_kill::InstanceArgs),
    /// Publish and consume messages with the Rust library.
    MessagesProgram,
    /// Acquire and release Synod locks.
    LocksLoad(LoadArgs),
    /// Acquire and release etcd locks.
    EtcdLocksLoad(LoadArgs),
}

#[derive(Debug, clap::Args)]
struct CompareArgs {
    #[command(flatten)]
    paths: ComparisonPaths,
    /// Compare locks only
    #[arg(long)]
    locks: bool,
    /// Measure only failovers and bursts of sessions
    #[arg(long, conflicts_with = "locks")]
    failover: bool,
    /// The shell command of the SDK's load for failovers
    #[arg(long, value_name = "COMMAND")]
    sdk_load: Option<String>,
    /// Run three rounds and three failovers instead of five and ten
    #[arg(long)]
    quick: bool,
    /// Print one line of JSON at the end.
    #[arg(long)]
    json: bool,
}

/// Options of a load generator; the same as those of `synod bench`.
#[derive(Debug, clap::Args)]
struct LoadArgs {
    #[arg(long, value_delimiter = ',')]
    endpoints: Vec<String>,
    #[arg(long)]
    sessions: u32,
    #[arg(long)]
    in_flight: u32,
    #[arg(long)]
    branches: u32,
    #[arg(long)]
    seconds: f64,
    #[arg(long)]
    warm_up: f64,
    /// Make all clients contend for one lock.
    #[arg(long)]
    one_name: bool,
    #[arg(long)]
    json: bool,
}

/// The operation that a workload performs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum WorkloadKind {
    /// Record an outcome, or put a key.
    Decisions,
    /// Record an outcome whose branches update real databases.
    Databases,
    /// Acquire and release an uncontended lock.
    Locks,
    /// Acquire and release a single lock for which all clients contend.
    OneLock,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct BenchWorkload {
    in_flight: u32,
    sessions: u32,
    branches: u32,
    kind: WorkloadKind,
    name: &'static str,
    /// Suffix of this workload's JSON keys.
    key: &'static str,
}

const fn load(
    in_flight: u32,
    sessions: u32,
    branches: u32,
    name: &'static str,
    key: &'static str,
) -> BenchWorkload {
    BenchWorkload {
        in_flight,
        sessions,
        branches,
        kind: WorkloadKind::Decisions,
        name,
        key,
    }
}

const fn locks(
    client_count: u32,
    kind: WorkloadKind,
    name: &'static str,
    key: &'static str,
) -> BenchWorkload {
    let session_count = if client_count < 4 { client_count } else { 4 };
    BenchWorkload {
        kind,
        ..load(client_count, session_count, 0, name, key)
    }
}

const WORKLOADS: [BenchWorkload; 11] = [
    load(1, 1, 0, "1 in flight, 1 session", "1"),
    load(64, 4, 0, "64 in flight, 4 sessions", "64"),
    load(256, 4, 0, "256 in flight, 4 sessions", "256"),
    load(256, 64, 0, "256 in flight, 64 sessions", "256_s64"),
    load(
        256,
        4,
        2,
        "256 in flight, 4 sessions, two branches delivered",
        "256_b2",
    ),
    BenchWorkload {
        kind: WorkloadKind::Databases,
        ..load(64, 1, 2, "64 in flight, two databases each", "64_databases")
    },
    locks(1, WorkloadKind::Locks, "locks: 1 client", "1"),
    locks(16, WorkloadKind::Locks, "locks: 16 clients", "16"),
    locks(64, WorkloadKind::Locks, "locks: 64 clients", "64"),
    locks(16, WorkloadKind::OneLock, "one lock: 16 clients", "16"),
    locks(64, WorkloadKind::OneLock, "one lock: 64 clients", "64"),
];

/// Duration of the warm-up before each measurement.
const WARM_UP_SECONDS: f64 = 0.5;

fn main() -> Result<(), ComparisonError> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let stats = match ComparisonSubcommand::parse() {
        ComparisonSubcommand::Run(args) => return runtime.block_on(compare(&args)),
        ComparisonSubcommand::Soak(args) => return runtime.block_on(soak::soak(&args)),
        ComparisonSubcommand::Tls { paths, quick, json } => {
            return runtime.block_on(tls::compare(&paths, quick, json));
        }
        ComparisonSubcommand::Console(paths) => return runtime.block_on(console::compare(&paths)),
        ComparisonSubcommand::Sdk(args) => return runtime.block_on(sdk::compare(&args)),
        ComparisonSubcommand::Contention(args) => return runtime.block_on(contention::compare(&args)),
        ComparisonSubcommand::Fleet(args) => return runtime.block_on(fleet::compare(&args)),
        ComparisonSubcommand::Outbox(args) => return outbox::compare(&args),
        ComparisonSubcommand::Messages(args) => return runtime.block_on(messages::compare(&args)),
        // Use a multi-threaded runtime, as a service would.
        ComparisonSubcommand::MessagesProgram => {
            return Runtime::new()?.block_on(messages::rust_program::run());
        }
        ComparisonSubcommand::Postgres(args) => return Runtime::new()?.block_on(purchases::compare(&args)),
        #[cfg(feature = "libraries")]
        ComparisonSubcommand::Libraries(args) => return Runtime::new()?.block_on(libraries::compare(&args)),
        ComparisonSubcommand::Initiator(args) => return runtime.block_on(initiator_kill::initiate(&args)),
        ComparisonSubcommand::EtcdLoad(args) => runtime.block_on(etcd::load(&args))?,
        ComparisonSubcommand::DatabasesLoad(args) => runtime.block_on(databases::load(&args))?,
        ComparisonSubcommand::LocksLoad(args) => runtime.block_on(locks::load(&args))?,
        ComparisonSubcommand::EtcdLocksLoad(args) => runtime.block_on(etcd::load_locks(&args))?,
    };
    println!("{stats}");
    Ok(())
}

async fn compare(args: &CompareArgs) -> Result<(), ComparisonError> {
    let paths = &args.paths;
    let (round_count, kill_count, seconds) = if args.quick { (3, 3, 2.5) } else { (5, 10, 4.0) };
    let mut results = ComparisonResults::default();
    let is_lock_workload =
        |load: &BenchWorkload| matches!(load.kind, WorkloadKind::Locks | WorkloadKind::OneLock);
    for round in 0..if args.failover { 0 } else { round_count } {
        let loads = WORKLOADS
            .into_iter()
            .filter(|load| !args.locks || is_lock_workload(load));
        for (index, load) in loads.enumerate() {
            let measured = run_alternating(paths.systems(load), round + index, async |system| {
                let run = measure(paths, system, load, seconds).await?;
                eprintln!("{}: {}: {:.0}/s", load.name, system.name(), run[0]);
                Ok(run)
            })
            .await;
            match measured {
                Ok(runs) => results.add(load, runs),
                Err(error) => results.fail(format!("{}: {error}", load.name)),
            }
        }
    }
    for _ in 0..if args.locks { 0 } else { kill_count } {
        for failure in results.failovers.run_round(paths, args.sdk_load.as_deref()).await {
            results.fail(failure);
        }
    }
    if !args.locks && !args.failover {
        match measure_idle_cpu(paths).await {
            Ok(percent) => results.idle_percent = Some(percent),
            Err(error) => results.fail(format!("idle: {error}")),
        }
    }
    print!("{}", results.text());
    if args.json {
        println!("{}", results.json());
    }
    results.verdict()
}

/// Runs every system, reversing the order on alternate turns (A B B A). Each system then follows itself as
/// often as it follows another, so carry-over effects such as a busy disk or a warm CPU are shared equally.
async fn run_alternating<T>(
    mut systems: Vec<System>,
    turn: usize,
    mut run: impl AsyncFnMut(System) -> Result<T, ComparisonError>,
) -> Result<Vec<(System, T)>, ComparisonError> {
    if turn % 2 == 1 {
        systems.reverse();
    }
    let mut runs = Vec::new();
    for system in systems {
        runs.push((system, run(system).await?));
    }
    Ok(runs)
}

async fn measure(
    paths: &ComparisonPaths,
    system: System,
    load: BenchWorkload,
    seconds: f64,
) -> Result<results::RunMetrics, ComparisonError> {
    let cluster = BenchCluster::start(paths, system).await?;
    cluster.load(load, WARM_UP_SECONDS)?.finish().await?;
    let before = cluster.usage().await?;
    let stats = cluster.load(load, seconds)?.finish().await?;
    results::run(&stats, before, cluster.usage().await?)
}

/// Returns the CPU usage of three idle replicas, in percent of one core.
async fn measure_idle_cpu(paths: &ComparisonPaths) -> Result<f64, ComparisonError> {
    const SECONDS: u64 = 10;
    let cluster = BenchCluster::start(paths, System::Synod).await?;
    sleep(Duration::from_secs(2)).await;
    let before = cluster.usage().await?;
    sleep(Duration::from_secs(SECONDS)).await;
    let cpu = cluster.usage().await?.cpu - before.cpu;
    Ok(cpu.as_secs_f64() / Duration::from_secs(SECONDS).as_secs_f64() * 100.0)
}

/// Returns a load generator's statistics in the format of `synod bench`. `aborted` is the number of failed
/// writes.
fn stats(tally: &StatsCollector, aborted: u64) -> serde_json::Value {
    let mut stats = serde_json::json!(tally.stats());
    stats["aborted"] = aborted.into();
    stats
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn run_order_is_counterbalanced() {
        let mut order = Vec::new();
        for turn in 0..8 {
            let systems = vec![System::Etcd, System::Synod];
            let run = async |system| {
                order.push(system);
                Ok(())
            };
            run_alternating(systems, turn, run)
                .await
                .expect("the runs succeed");
        }
        let (itself, other): (Vec<_>, Vec<_>) = order.windows(2).partition(|pair| pair[0] == pair[1]);
        assert_eq!((itself.len(), other.len()), (7, 8));
    }

    /// Smoke test of the Synod measurement. It does not need etcd and checks no performance target.
    #[tokio::test]
    async fn synod_measurement_smoke_test() {
        let data = tempfile::tempdir().expect("a directory");
        let synod = synod_rigs::process::binary("synod");
        let paths = [("--synod", &*synod), ("--data", data.path())];
        let paths = paths.map(|(name, path)| [name.as_ref(), path.as_os_str()]);
        let arguments = ["compare".as_ref(), "run".as_ref()]
            .into_iter()
            .chain(paths.concat());
        let ComparisonSubcommand::Run(CompareArgs { paths: binaries, .. }) =
            ComparisonSubcommand::parse_from(arguments)
        else {
            unreachable!("the subcommand is `run`")
        };
        let run = measure(&binaries, System::Synod, WORKLOADS[4], 0.3)
            .await
            .expect("the measurement succeeds");
        assert!(run.iter().all(|metric| *metric > 0.0), "{run:?}");
        let run = measure(&binaries, System::SynodTls, WORKLOADS[2], 0.3)
            .await
            .expect("the measurement with TLS succeeds");
        assert!(run.iter().all(|metric| *metric > 0.0), "{run:?}");
        let gap_ms = failover::measure_kill(&binaries)
            .await
            .expect("a new leader takes over");
        assert!(gap_ms > 1.0, "{gap_ms}");
    }
}
