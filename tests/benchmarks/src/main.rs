//! Compares Synod with etcd, and with an older build of Synod, on one machine in one run. Started by `tests/compare`.
//!
//! A decision of Synod is compared with a put of etcd: each is a small record that most of three replicas have synced
//! before it is acknowledged. Each run has three new processes with data on the same disk, and a load generator in its
//! own process. Only the ratios within each round count, because a busy machine is busy for all systems.
//!
//! stdout gets a table and, with `--json`, one line of JSON at the end. Everything else goes to stderr.
#![forbid(unsafe_code)]

mod cluster;
mod databases;
mod endure;
mod etcd;
mod locks;
mod postgres;
mod results;
// Loads of other systems are counted as `synod bench` counts its own.
#[path = "../../../coordinator/cli/src/tally.rs"]
mod tally;

use clap::Parser;
use cluster::{Cluster, Programs, System};
use results::Results;
use std::time::Duration;
use tally::Tally;
use tokio::runtime::Runtime;
use tokio::time::sleep;

/// Any error: the comparison only reports it.
type Failure = synod::BoxError;

#[derive(Debug, Parser)]
enum Verb {
    /// Compare Synod with etcd
    Run(Args),
    /// Compare purchases that change two PostgreSQL databases, through Synod, with the same work by hand
    Postgres {
        #[command(flatten)]
        programs: Programs,
        /// Only compare purchases of different items through Synod, in three rounds
        #[arg(long)]
        quick: bool,
    },
    /// Put a steady load on Synod for half an hour, and show its memory, disk and latency
    Endure(endure::Args),
    /// Write to etcd. The comparison starts this command and the next ones itself
    EtcdLoad(LoadArgs),
    /// Change two databases in each transaction.
    DatabasesLoad(LoadArgs),
    /// Take and free locks of Synod.
    LocksLoad(LoadArgs),
    /// Take and free locks of etcd.
    EtcdLocksLoad(LoadArgs),
}

#[derive(Debug, clap::Args)]
struct Args {
    #[command(flatten)]
    programs: Programs,
    /// Only compare locks
    #[arg(long)]
    locks: bool,
    /// Three rounds and three killed leaders, instead of five and ten
    #[arg(long)]
    quick: bool,
    /// End with one line of JSON.
    #[arg(long)]
    json: bool,
}

/// The options of a load generator, as `synod bench` takes them.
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
    /// All clients want the same lock.
    #[arg(long)]
    one_name: bool,
    #[arg(long)]
    json: bool,
}

/// The kind of work in a load.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Work {
    /// An outcome is recorded, or a key is put.
    Decisions,
    /// An outcome is recorded, and its branches change real databases.
    Databases,
    /// A client takes a lock of its own, and frees it.
    Locks,
    /// All clients want the same lock, which goes from one to the next.
    OneLock,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Load {
    in_flight: u32,
    sessions: u32,
    branches: u32,
    work: Work,
    name: &'static str,
    /// What the load's figures are called in JSON.
    key: &'static str,
}

const fn load(in_flight: u32, sessions: u32, branches: u32, name: &'static str, key: &'static str) -> Load {
    Load {
        in_flight,
        sessions,
        branches,
        work: Work::Decisions,
        name,
        key,
    }
}

const fn locks(client_count: u32, work: Work, name: &'static str, key: &'static str) -> Load {
    let session_count = if client_count < 4 { client_count } else { 4 };
    Load {
        work,
        ..load(client_count, session_count, 0, name, key)
    }
}

const LOADS: [Load; 11] = [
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
    Load {
        work: Work::Databases,
        ..load(
            64,
            1,
            2,
            "64 in flight, each changes two databases",
            "64_databases",
        )
    },
    locks(1, Work::Locks, "locks: 1 client", "1"),
    locks(16, Work::Locks, "locks: 16 clients", "16"),
    locks(64, Work::Locks, "locks: 64 clients", "64"),
    locks(16, Work::OneLock, "one lock: 16 clients", "16"),
    locks(64, Work::OneLock, "one lock: 64 clients", "64"),
];

/// How long the load runs before the measurement.
const WARM_UP_SECONDS: f64 = 0.5;

fn main() -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let figures = match Verb::parse() {
        Verb::Run(args) => return runtime.block_on(compare(&args)),
        Verb::Endure(args) => return runtime.block_on(endure::endure(&args)),
        // With as many threads as a service has.
        Verb::Postgres { programs, quick } => {
            return Runtime::new()?.block_on(postgres::compare(&programs, quick));
        }
        Verb::EtcdLoad(args) => runtime.block_on(etcd::load(&args))?,
        Verb::DatabasesLoad(args) => runtime.block_on(databases::load(&args))?,
        Verb::LocksLoad(args) => runtime.block_on(locks::load(&args))?,
        Verb::EtcdLocksLoad(args) => runtime.block_on(etcd::load_locks(&args))?,
    };
    println!("{figures}");
    Ok(())
}

async fn compare(args: &Args) -> Result<(), Failure> {
    let programs = &args.programs;
    let (round_count, kill_count, seconds) = if args.quick { (3, 3, 2.5) } else { (5, 10, 4.0) };
    let mut results = Results::default();
    let is_of_locks = |load: &Load| matches!(load.work, Work::Locks | Work::OneLock);
    for round in 0..round_count {
        let loads = LOADS.into_iter().filter(|load| !args.locks || is_of_locks(load));
        for (index, load) in loads.enumerate() {
            let measured = in_turn(programs.systems(load), round + index, async |system| {
                let run = measure(programs, system, load, seconds).await?;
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
        match without_leader(programs, System::Synod, Cluster::stop).await {
            Ok(gap_ms) => results.handovers_ms.push(gap_ms),
            Err(error) => results.fail(format!("the leader of Synod was stopped: {error}")),
        }
        for system in System::ALL.into_iter().filter(|system| programs.has(*system)) {
            match without_leader(programs, system, Cluster::kill).await {
                Ok(gap_ms) => results.add_gap(system, gap_ms),
                Err(error) => results.fail(format!("the leader of {} was killed: {error}", system.name())),
            }
        }
    }
    if !args.locks {
        match idle(programs).await {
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

/// Runs every system, in the opposite order every other time (A B B A). So each system as often follows itself as
/// another one, and has the same share of what a run leaves behind, such as a busy disk or a warm processor.
async fn in_turn<T>(
    mut systems: Vec<System>,
    turn: usize,
    mut run: impl AsyncFnMut(System) -> Result<T, Failure>,
) -> Result<Vec<(System, T)>, Failure> {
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
    programs: &Programs,
    system: System,
    load: Load,
    seconds: f64,
) -> Result<results::Run, Failure> {
    let cluster = Cluster::start(programs, system).await?;
    cluster.load(load, WARM_UP_SECONDS)?.finish().await?;
    let before = cluster.used().await?;
    let figures = cluster.load(load, seconds)?.finish().await?;
    results::run(&figures, before, cluster.used().await?)
}

/// Ends the leader under load with `end`. Returns how long no write was acknowledged, in milliseconds.
async fn without_leader(
    programs: &Programs,
    system: System,
    end: impl AsyncFn(&mut Cluster, usize) -> Result<(), Failure>,
) -> Result<f64, Failure> {
    let mut cluster = Cluster::start(programs, system).await?;
    let load = cluster.load(LOADS[1], 5.0)?;
    sleep(Duration::from_millis(1_500)).await;
    // The leader may have changed under load.
    let leader = cluster
        .leader()
        .await?
        .ok_or("nobody led when the leader was to end")?;
    end(&mut cluster, leader).await?;
    results::gap_ms(system, &load.finish().await?)
}

/// The CPU time of three idle replicas, in percent of one core.
async fn idle(programs: &Programs) -> Result<f64, Failure> {
    const SECONDS: u64 = 10;
    let cluster = Cluster::start(programs, System::Synod).await?;
    sleep(Duration::from_secs(2)).await;
    let before = cluster.used().await?;
    sleep(Duration::from_secs(SECONDS)).await;
    let cpu = cluster.used().await?.cpu - before.cpu;
    Ok(cpu.as_secs_f64() / Duration::from_secs(SECONDS).as_secs_f64() * 100.0)
}

/// The figures that a load generator prints, in the form of `synod bench`. `aborted` is the number of failed writes.
fn figures(tally: &Tally, aborted: u64) -> serde_json::Value {
    let mut figures = serde_json::json!(tally.figures());
    figures["aborted"] = aborted.into();
    figures
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn each_follows_itself_as_often_as_the_other() {
        let mut order = Vec::new();
        for turn in 0..8 {
            let systems = vec![System::Etcd, System::Synod];
            let run = async |system| {
                order.push(system);
                Ok(())
            };
            in_turn(systems, turn, run).await.expect("nothing fails");
        }
        let (itself, other): (Vec<_>, Vec<_>) = order.windows(2).partition(|pair| pair[0] == pair[1]);
        assert_eq!((itself.len(), other.len()), (7, 8));
    }

    /// Measures Synod for a moment. This needs no etcd, and checks no figure's size.
    #[tokio::test]
    async fn synod_is_measured() {
        let data = tempfile::tempdir().expect("a directory");
        let synod = synod_processes::program::binary("synod");
        let paths = [("--synod", &*synod), ("--data", data.path())];
        let paths = paths.map(|(name, path)| [name.as_ref(), path.as_os_str()]);
        let arguments = ["compare".as_ref(), "run".as_ref()]
            .into_iter()
            .chain(paths.concat());
        let Verb::Run(Args { programs, .. }) = Verb::parse_from(arguments) else {
            unreachable!("it is `run`")
        };
        let run = measure(&programs, System::Synod, LOADS[4], 0.3)
            .await
            .expect("it is measured");
        assert!(run.iter().all(|figure| *figure > 0.0), "{run:?}");
        let gap_ms = without_leader(&programs, System::Synod, Cluster::kill)
            .await
            .expect("the next leader goes on");
        assert!(gap_ms > 100.0, "{gap_ms}");
    }
}
