//! The driver: reads the input, starts the processes, runs the workload and reports the result.

use std::io::Write as _;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use tokio::signal::unix::{SignalKind, signal};

use crate::audit::AuditTotals;
use crate::backlog::OutboxMonitor;
use crate::cli::RunOptions;
use crate::databases::Databases;
use crate::input::{self, ShopInput};
use crate::kafka;
use crate::kills::{self, KillError, KillRecord, KillSchedule};
use crate::measure::{latency, longest_gap, millis, per_second};
use crate::report::{KillSummary, RunSummary};
use crate::services::Services;
use crate::workload::{OrderInitiator, WorkloadError, WorkloadResults};
use synod_coordinator::stderr;
use synod_examples::cluster::{Cluster, ClusterError};
use synod_examples::process::{Process, ProcessError};
use synod_examples::runner::{DirectoryError, RunDirectory};

/// Non-zero exit codes, as documented in the help text.
const EXIT_FAILED: u8 = 1;
const EXIT_BAD_INPUT: u8 = 2;
const EXIT_INTERRUPTED: u8 = 130;

/// Time to wait after a failed call to see whether the called service has exited.
const EXIT_WAIT: Duration = Duration::from_millis(500);

/// Error that ends a run without a summary.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DriverError {
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    #[error(transparent)]
    Process(#[from] ProcessError),
    #[error(transparent)]
    Kill(#[from] KillError),
    #[error(transparent)]
    Workload(#[from] WorkloadError),
    #[error("{0}")]
    Databases(synod::BoxError),
    #[error("cannot create a topic in Kafka at {0}: {1}")]
    Kafka(String, synod::BoxError),
    #[error("cannot read the services' databases: {0}")]
    Read(#[from] synod::resource::ResourceError),
    #[cfg(feature = "console")]
    #[error("cannot serve the console on 127.0.0.1: {0}")]
    Console(std::io::Error),
    #[error("interrupted")]
    Interrupted,
}

/// Runs the example and prints the summary.
pub(crate) fn main(run: &RunOptions) -> ExitCode {
    let _finish = stderr::FlushGuard;
    if let Err(error) = run.check() {
        synod_examples::progress!("error: {error}");
        return ExitCode::from(EXIT_BAD_INPUT);
    }
    let input = match input::read(run.orders.as_deref(), run.stock.as_deref()) {
        Ok(input) => input,
        Err(error) => {
            synod_examples::progress!("error: {error}");
            return ExitCode::from(EXIT_BAD_INPUT);
        }
    };
    let runtime = match tokio::runtime::Runtime::new() {
        Ok(runtime) => runtime,
        Err(error) => {
            synod_examples::progress!("error: {error}");
            return ExitCode::from(EXIT_FAILED);
        }
    };
    match runtime.block_on(run_in_directory(run, &input)) {
        Ok(summary) => print(run, &summary),
        Err(error) => {
            synod_examples::progress!("error: {error}");
            ExitCode::from(match error {
                DriverError::Directory(_) | DriverError::Databases(_) | DriverError::Kafka(..) => {
                    EXIT_BAD_INPUT
                }
                DriverError::Interrupted => EXIT_INTERRUPTED,
                _ => EXIT_FAILED,
            })
        }
    }
}

/// Prints the summary, which is the only output on stdout.
fn print(run: &RunOptions, summary: &RunSummary) -> ExitCode {
    // Flush the progress lines first, so that the summary follows them.
    stderr::finish();
    let text = if run.json {
        summary.to_json().expect("the summary serializes to JSON")
    } else {
        summary.to_string()
    };
    match writeln!(std::io::stdout(), "{text}") {
        Ok(()) if summary.consistent => ExitCode::SUCCESS,
        Ok(()) => ExitCode::from(EXIT_FAILED),
        Err(error) => {
            synod_examples::progress!("error: stdout: {error}");
            ExitCode::from(EXIT_FAILED)
        }
    }
}

/// Runs the example in its working directory. On SIGINT or SIGTERM the run's future is dropped, which kills
/// the child processes and deletes a temporary directory.
async fn run_in_directory(run: &RunOptions, input: &ShopInput) -> Result<RunSummary, DriverError> {
    let directory = RunDirectory::choose("order_inventory", run.keep.as_deref(), "initiator.txt")?;
    let signals = async {
        let (Ok(mut interrupt), Ok(mut terminate)) =
            (signal(SignalKind::interrupt()), signal(SignalKind::terminate()))
        else {
            // Without handlers, a signal terminates this process. That closes its pipes, and the child
            // processes exit.
            return std::future::pending().await;
        };
        tokio::select! { _ = interrupt.recv() => {}, _ = terminate.recv() => {} }
    };
    tokio::select! {
        summary = run_and_verify(run, input, &directory.data, &directory.log_dir) => summary,
        () = signals => Err(DriverError::Interrupted),
    }
}

/// Observations made during the run, before the databases are checked.
struct RunObservations {
    workload: WorkloadResults,
    kills: Vec<KillRecord>,
    delivered: usize,
    undelivered_messages: Vec<String>,
    drained: Duration,
    caught_up: Result<(), ClusterError>,
    unfinished: u64,
}

async fn run_and_verify(
    run: &RunOptions,
    input: &ShopInput,
    data: &Path,
    log_dir: &Path,
) -> Result<RunSummary, DriverError> {
    synod_examples::progress!(
        "{} orders; {} SKUs in stock",
        input.orders.len(),
        input.stock.len()
    );
    let databases = Databases::open(run).await.map_err(DriverError::Databases)?;
    let kafka = match &run.kafka {
        Some(address) => {
            let created = kafka::create_topic(address).await;
            let topic = created.map_err(|error| DriverError::Kafka(address.clone(), error))?;
            synod_examples::progress!("created the Kafka topic {}", topic.name);
            Some(topic)
        }
        None => None,
    };
    let mut cluster = Cluster::start(data, log_dir).await?;
    cluster.processes().for_each(print_process);
    let mut services = Services::start(data, log_dir, &cluster.coordinators(), databases, kafka).await?;
    services.processes().into_iter().for_each(print_process);
    let observations = match run_workload(run, input, &mut cluster, &mut services).await {
        Ok(observations) => observations,
        // If the call failed because its service just exited, report the exit, which is the root cause.
        Err(error @ DriverError::Workload(_)) => {
            return Err(
                match tokio::time::timeout(EXIT_WAIT, services.unexpected_exit()).await {
                    Ok(death) => death.into(),
                    Err(_) => error,
                },
            );
        }
        Err(error) => return Err(error),
    };
    services.stop().await?;
    cluster.stop().await?;
    let (audit, problems) = services
        .read()
        .await?
        .check(input, &observations.workload.outcomes());
    Ok(summarize(run, input, data, observations, audit, problems))
}

/// Runs the steps that need live processes: the workload, the kills and the wait for delivery.
async fn run_workload(
    run: &RunOptions,
    input: &ShopInput,
    cluster: &mut Cluster,
    services: &mut Services,
) -> Result<RunObservations, DriverError> {
    let (orders, inventory) = (services.orders.address, services.inventory.address);
    let shop = OrderInitiator::open(&cluster.coordinators(), orders, inventory).await?;
    shop.fill(&input.stock).await?;
    let outbox = OutboxMonitor::open(services)
        .await
        .map_err(DriverError::Databases)?;
    #[cfg(feature = "console")]
    if run.console {
        match crate::console::run(run, input, &shop, &outbox, cluster, services).await? {}
    }
    let victims = run.kill_targets();
    let schedule = KillSchedule::new(input.orders.len(), victims.len());
    let place = async {
        Ok(shop
            .place_all(&input.orders, run.in_flight, Duration::ZERO, &schedule)
            .await?)
    };
    let kill =
        async { Ok::<_, DriverError>(kills::run(&schedule, victims, cluster, services, &outbox).await?) };
    let (workload, kills) = tokio::try_join!(place, kill)?;
    let placed_at = Instant::now();
    let drain = async { (shop.await_delivery(&workload).await, outbox.await_drained().await) };
    let (delivered, mut undelivered_messages) = tokio::select! {
        drained = drain => drained,
        error = services.unexpected_exit() => return Err(error.into()),
    };
    undelivered_messages.extend(services.await_consumed().await);
    let drained = placed_at.elapsed();
    let mut caught_up = Ok(());
    for failover in kills.iter().filter_map(|killed| killed.failover) {
        caught_up = caught_up.and(cluster.await_caught_up(failover.replica).await);
    }
    let unfinished = cluster.unfinished().await?;
    shop.close().await;
    Ok(RunObservations {
        workload,
        kills,
        delivered,
        undelivered_messages,
        drained,
        caught_up,
        unfinished,
    })
}

fn summarize(
    run: &RunOptions,
    input: &ShopInput,
    data: &Path,
    observations: RunObservations,
    audit: AuditTotals,
    mut problems: Vec<String>,
) -> RunSummary {
    let RunObservations {
        workload,
        kills,
        delivered,
        undelivered_messages,
        drained,
        caught_up,
        unfinished,
    } = observations;
    let (orders, placed) = (input.orders.len(), workload.placed_count());
    if delivered != placed {
        problems.push(format!(
            "{placed} orders were placed, but {delivered} were delivered to orders and inventory"
        ));
    }
    problems.extend(undelivered_messages);
    if unfinished > 0 {
        problems.push(format!(
            "the coordinator has {unfinished} committed transaction(s) that are not fully delivered"
        ));
    }
    if let Err(error) = &caught_up {
        problems.push(error.to_string());
    }
    let commits = workload.commits();
    let shown = kills.iter().enumerate().map(|(index, killed)| {
        let next = kills.get(index + 1).map(|next| next.killed_at);
        KillSummary {
            victim: killed.victim,
            process: killed.process.clone(),
            after_orders: killed.after_orders,
            unacknowledged_messages: killed.unacknowledged_messages,
            commit_stall_ms: longest_gap(&commits, Some(killed.killed_at), next).map(millis),
            downtime_ms: millis(killed.downtime),
            new_leader: killed.failover.map(|failover| failover.new_leader),
            caught_up: killed.failover.map(|_| caught_up.is_ok()),
        }
    });
    let shown = shown.collect();
    let elapsed = workload.elapsed();
    RunSummary {
        consistent: problems.is_empty(),
        problems,
        orders,
        placed,
        rejected: orders - placed,
        delivered,
        transactions: workload.transactions(),
        in_flight: run.in_flight,
        elapsed_ms: millis(elapsed),
        orders_per_second: per_second(orders, elapsed),
        latency_ms: latency(workload.latencies()),
        drained_ms: millis(drained),
        longest_gap_ms: longest_gap(&commits, None, None).map(millis),
        kills: shown,
        audit,
        unfinished,
        data: run.keep.as_ref().map(|_| data.to_owned()),
    }
}

fn print_process(process: &Process) {
    synod_examples::progress!(
        "{:<18} process {:<8} {}",
        process.name,
        process.id,
        process.address
    );
}
