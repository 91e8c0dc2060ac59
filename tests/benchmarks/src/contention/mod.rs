//! Benchmarks transactions that compete for rows and for connections, in two Go services that call each other over HTTP.
//!
//! The services are named east and west, and each has a database server of its own. `tests/sdk/go/contention` has their
//! code, their clients, and the patterns of transactions that are named here.

mod deployment;
mod report;

use crate::ComparisonError;
use crate::cluster::ComparisonPaths;
use crate::sdk_setup::{Build, ServerKind};
use clap::ValueEnum;
use deployment::{Installation, RunSummary, RunningServices, Topology};
use report::ContentionReport;
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use std::path::PathBuf;

const CURRENT: &str = "current";
const OLDER: &str = "older";

const IN_FLIGHT: u32 = 16;
const BURST_SIZE: u32 = 200;
const DEADLOCKS_PER_ROUND: u8 = 3;
const WARM_UP_SECONDS: u32 = 1;

/// Arrival rates, relative to the capacity.
const OVERLOAD_FACTOR: f64 = 3.0;
const NORMAL_LOAD_FACTOR: f64 = 0.5;

/// No transaction of a closed loop waits for a connection.
const LARGE_POOLS: Topology = Topology {
    instance_counts: [2, 2],
    pool_sizes: [IN_FLIGHT + 1; 2],
};
const SMALL_CALLEE_POOLS: Topology = Topology {
    pool_sizes: [IN_FLIGHT + 1, 8],
    ..LARGE_POOLS
};
const SMALL_POOLS: Topology = Topology {
    pool_sizes: [4, 4],
    ..LARGE_POOLS
};
/// Each instance of east has one or two clients.
const TEN_AGENTS: Topology = Topology {
    instance_counts: [10, 2],
    ..LARGE_POOLS
};

const FULL_SCHEDULE: Schedule = Schedule {
    round_count: 5,
    run_seconds: 3,
    short_run_seconds: 2,
    overload_seconds: 8,
};
const QUICK_SCHEDULE: Schedule = Schedule {
    round_count: 2,
    run_seconds: 2,
    short_run_seconds: 1,
    overload_seconds: 4,
};

#[derive(Debug, clap::Args)]
pub(crate) struct ContentionArgs {
    #[command(flatten)]
    paths: ComparisonPaths,
    /// Path of the program in tests/sdk/go/contention
    #[arg(long)]
    load: PathBuf,
    /// The same, with the SDK of the older build
    #[arg(long, requires = "older")]
    older_load: Option<PathBuf>,
    /// The database servers
    #[arg(long = "server", value_delimiter = ',', default_value = "postgres,mysql")]
    servers: Vec<ServerKind>,
    /// The workloads; all by default
    #[arg(long = "workload", value_delimiter = ',')]
    workloads: Vec<ContentionWorkload>,
    /// Run two shorter rounds instead of five
    #[arg(long)]
    quick: bool,
    /// Run this number of rounds
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=50))]
    rounds: Option<u8>,
    /// How often a service may run a transaction
    #[arg(long, default_value_t = 20)]
    max_attempts: u32,
    /// Print one line of JSON at the end
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum ContentionWorkload {
    /// Transfers in both directions, with 10 accounts in each service
    Bank,
    /// One call for each of 3 items out of 30, in random order
    Cart,
    /// The cart in a fixed order, with pools of 8 connections in the callee
    Pool,
    /// Two transfers that deadlock
    Deadlock,
    /// Transfers to one account, without and with a client that holds it for 1 s
    HotRow,
    /// Transfers in both directions, with 1,000 accounts in each service
    Uncontended,
    /// Arrivals at three times the capacity, and the recovery
    Overload,
    /// A burst of transfers in both directions with pools of 4 connections, and the recovery
    Burst,
    /// Ten agents of one database, whose transactions take 200 ms without any lock wait
    SlowDatabase,
}

#[derive(Clone, Copy)]
struct Schedule {
    round_count: u8,
    run_seconds: u32,
    /// For a run that finds the capacity, or only counts aborts.
    short_run_seconds: u32,
    overload_seconds: u32,
}

/// A workload whose rate is compared with the older build's, and possibly with a fixed order.
struct RateComparison {
    name: &'static str,
    topology: Topology,
    pattern: &'static str,
    ordered_pattern: Option<&'static str>,
}

/// The measurements on one kind of server.
struct ContentionBenchmark<'a> {
    current: &'a Installation<'a>,
    older: Option<&'a Installation<'a>>,
    schedule: Schedule,
    report: ContentionReport,
}

pub(crate) async fn compare(args: &ContentionArgs) -> Result<(), ComparisonError> {
    let mut schedule = if args.quick { QUICK_SCHEDULE } else { FULL_SCHEDULE };
    schedule.round_count = args.rounds.unwrap_or(schedule.round_count);
    let workloads = match args.workloads.is_empty() {
        true => ContentionWorkload::value_variants(),
        false => &args.workloads,
    };
    let mut json = Map::new();
    let mut failures = Vec::new();
    for &kind in &args.servers {
        let (current_build, older_build) = Build::start_current_and_older(&args.paths).await?;
        let servers = [kind.start()?, kind.start()?];
        let current = Installation {
            name: CURRENT,
            build: &current_build,
            load: &args.load,
            kind,
            servers: &servers,
            max_attempts: args.max_attempts,
        };
        current.create_databases()?;
        let mut older = None;
        if let Some(build) = &older_build {
            let installation = Installation {
                name: OLDER,
                build,
                load: args.older_load.as_ref().ok_or("--older requires --older-load")?,
                ..current
            };
            installation.create_databases()?;
            older = Some(installation);
        }

        let mut benchmark = ContentionBenchmark {
            current: &current,
            older: older.as_ref(),
            schedule,
            report: ContentionReport::default(),
        };
        for &workload in workloads {
            if let Err(error) = benchmark.measure(workload).await {
                let failure = format!("{workload:?} on {}: {error}", kind.name());
                eprintln!("FAILED: {failure}");
                failures.push(failure);
            }
        }
        benchmark.report.finish(kind, &mut json);
    }
    if args.json {
        println!("{}", Value::from(json));
    }
    match failures.is_empty() {
        true => Ok(()),
        false => Err(failures.join("; ").into()),
    }
}

impl ContentionBenchmark<'_> {
    async fn measure(&mut self, workload: ContentionWorkload) -> Result<(), ComparisonError> {
        let comparison_of = |name| RateComparison {
            name,
            topology: LARGE_POOLS,
            pattern: name,
            ordered_pattern: None,
        };
        let comparison = match workload {
            ContentionWorkload::Bank => RateComparison {
                ordered_pattern: Some("bank-ordered"),
                ..comparison_of("bank")
            },
            ContentionWorkload::Cart => RateComparison {
                ordered_pattern: Some("cart-ordered"),
                ..comparison_of("cart")
            },
            ContentionWorkload::Pool => RateComparison {
                topology: SMALL_CALLEE_POOLS,
                pattern: "cart-ordered",
                ..comparison_of("pool")
            },
            ContentionWorkload::Uncontended => comparison_of("uncontended"),
            ContentionWorkload::Deadlock => return self.measure_deadlock().await,
            ContentionWorkload::HotRow => return self.measure_hot_row().await,
            ContentionWorkload::Overload => return self.measure_overload().await,
            ContentionWorkload::Burst => return self.measure_burst().await,
            ContentionWorkload::SlowDatabase => return self.measure_slow_database().await,
        };
        self.compare_rates(&comparison).await
    }

    async fn compare_rates(&mut self, comparison: &RateComparison) -> Result<(), ComparisonError> {
        const ORDERED: &str = "ordered";
        let name = comparison.name;
        let current = start_and_warm_up(self.current, comparison.topology).await?;
        let older = match self.older {
            Some(older) => Some(start_and_warm_up(older, comparison.topology).await?),
            None => None,
        };

        // The current build runs between its baselines, which swap places after each round.
        let mut turns = Vec::new();
        let seconds = self.schedule.run_seconds;
        if let Some(pattern) = comparison.ordered_pattern {
            turns.push((ORDERED, &current, pattern));
        }
        turns.push((CURRENT, &current, comparison.pattern));
        if let Some(older) = &older {
            turns.push((OLDER, older, comparison.pattern));
        }
        for _ in 0..self.schedule.round_count {
            let mut runs = BTreeMap::new();
            for &(variant, services, pattern) in &turns {
                let row = format!("{name}, {variant}");
                runs.insert(
                    variant,
                    self.run_closed_loop(row, services, pattern, seconds).await?,
                );
            }
            for baseline in [ORDERED, OLDER] {
                if let Some(run) = runs.get(baseline) {
                    let key = format!("{name}_ratio_{baseline}");
                    self.report.add_sample(&key, runs[CURRENT].ratio_to(run));
                }
            }
            if let Some(ordered) = runs.get(ORDERED) {
                self.report
                    .add_to_total("needless_aborts", ordered.aborted_attempts);
            }
            turns.reverse();
        }
        Ok(())
    }

    async fn measure_deadlock(&mut self) -> Result<(), ComparisonError> {
        let services = start_and_warm_up(self.current, LARGE_POOLS).await?;
        for _ in 0..self.schedule.round_count * DEADLOCKS_PER_ROUND {
            let run = services.run("--arrivals=deadlock").await?;
            self.report.add_run("deadlock".to_owned(), &run);
            self.report.add_sample("deadlock_ms", run.delay_seconds * 1e3);
            self.report.add_to_total("failed_transactions", run.failures);
        }
        Ok(())
    }

    /// The result is a sum, so each pattern needs only one longer run.
    async fn measure_hot_row(&mut self) -> Result<(), ComparisonError> {
        let services = start_and_warm_up(self.current, LARGE_POOLS).await?;
        let seconds = self.schedule.short_run_seconds * u32::from(self.schedule.round_count);
        for pattern in ["hot-row", "slow-holder"] {
            let run = self
                .run_closed_loop(pattern.to_owned(), &services, pattern, seconds)
                .await?;
            self.report.add_to_total("needless_aborts", run.aborted_attempts);
        }
        Ok(())
    }

    async fn measure_overload(&mut self) -> Result<(), ComparisonError> {
        let services = start_and_warm_up(self.current, LARGE_POOLS).await?;
        for _ in 0..self.schedule.round_count {
            let capacity = self.measure_capacity("overload", &services).await?;
            let flags = format!(
                "--arrivals=overload --pattern=uncontended-ordered --duration={}s --overload-rate={} --normal-rate={} --cancel",
                self.schedule.overload_seconds,
                capacity * OVERLOAD_FACTOR,
                capacity * NORMAL_LOAD_FACTOR
            );
            let run = services.run(&flags).await?;
            self.report.add_run("overload".to_owned(), &run);
            self.report
                .add_sample("overload_ratio", run.per_second() / capacity);
            let timely_rate = f64::from(run.timely_commits) / run.seconds;
            self.report
                .add_sample("overload_timely_ratio", timely_rate / capacity);
            self.report
                .add_sample("overload_recovery_ms", run.delay_seconds * 1e3);
        }
        Ok(())
    }

    async fn measure_burst(&mut self) -> Result<(), ComparisonError> {
        let services = start_and_warm_up(self.current, SMALL_POOLS).await?;
        for _ in 0..self.schedule.round_count {
            let normal_rate = self.measure_capacity("burst", &services).await? * NORMAL_LOAD_FACTOR;
            let flags = format!(
                "--arrivals=burst --pattern=uncontended --in-flight={BURST_SIZE} --normal-rate={normal_rate} --cancel"
            );
            let run = services.run(&flags).await?;
            self.report.add_run("burst".to_owned(), &run);
            self.report
                .add_sample("burst_recovery_ms", run.delay_seconds * 1e3);
        }
        Ok(())
    }

    /// Only one build's agents run at a time, because idle ones would add to the server's CPU time.
    async fn measure_slow_database(&mut self) -> Result<(), ComparisonError> {
        let mut installations = vec![self.current];
        installations.extend(self.older);
        for _ in 0..self.schedule.round_count {
            let mut runs = BTreeMap::new();
            for installation in &installations {
                let services = start_and_warm_up(installation, TEN_AGENTS).await?;
                let row = format!("slow-database, {}", installation.name);
                let seconds = self.schedule.run_seconds;
                let run = self
                    .run_closed_loop(row, &services, "slow-database", seconds)
                    .await?;
                runs.insert(installation.name, run);
            }
            if let Some(older) = runs.get(OLDER) {
                let current = &runs[CURRENT];
                // The clients commit in step, so a count would be coarse. Their rate is inverse to their latency.
                let rate_ratio = older.mean_seconds / current.mean_seconds;
                let cpu_ratio = current.database_cpu_ms_per_commit() / older.database_cpu_ms_per_commit();
                self.report.add_sample("slow_database_ratio_older", rate_ratio);
                self.report.add_sample("slow_database_cpu_ratio_older", cpu_ratio);
            }
            installations.reverse();
        }
        Ok(())
    }

    /// Returns the commits per second of transfers that cannot deadlock.
    async fn measure_capacity(
        &mut self,
        name: &str,
        services: &RunningServices<'_>,
    ) -> Result<f64, ComparisonError> {
        let row = format!("{name}, capacity");
        let seconds = self.schedule.short_run_seconds;
        let run = self
            .run_closed_loop(row, services, "uncontended-ordered", seconds)
            .await?;
        match run.measured_commits {
            0 => Err("the capacity is unknown, because no transaction committed".into()),
            _ => Ok(run.per_second()),
        }
    }

    async fn run_closed_loop(
        &mut self,
        row: String,
        services: &RunningServices<'_>,
        pattern: &str,
        seconds: u32,
    ) -> Result<RunSummary, ComparisonError> {
        let run = services.run(&closed_loop_flags(pattern, seconds)).await?;
        self.report.add_run(row, &run);
        self.report.add_to_total("failed_transactions", run.failures);
        Ok(run)
    }
}

async fn start_and_warm_up<'a>(
    installation: &'a Installation<'a>,
    topology: Topology,
) -> Result<RunningServices<'a>, ComparisonError> {
    let services = installation.start(topology).await?;
    let pattern = match topology {
        LARGE_POOLS => "warm-up",
        // An agent looks for lock waits only once a transaction is slow.
        TEN_AGENTS => "slow-database",
        _ => "warm-up-ordered",
    };
    services.run(&closed_loop_flags(pattern, WARM_UP_SECONDS)).await?;
    Ok(services)
}

fn closed_loop_flags(pattern: &str, seconds: u32) -> String {
    format!("--arrivals=closed-loop --pattern={pattern} --in-flight={IN_FLIGHT} --duration={seconds}s")
}
