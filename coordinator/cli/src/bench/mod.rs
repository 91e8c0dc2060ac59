//! `synod bench`: a load generator that measures a cluster's throughput and latency.
//!
//! Each session behaves like the participant library with a no-op database. A transaction begins when its
//! commit is requested, and ends when its outcome is known and delivered to every branch. The results
//! therefore cover only the coordinator, not the services' work or their disks.

mod load;
mod sessions;

use super::client::{self, Endpoints, LEADER_TIMEOUT, REPLICA_TIMEOUT};
use super::exit::{CliError, ExitKind};
use super::output::print;
use super::signals::shut_down_on_signal;
use crate::progress::ProgressLine;
use load::LoadGenerator;
use serde_json::json;
use sessions::Sessions;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

/// Timeout for the transactions still in flight at the end of the run.
const END_TIMEOUT: Duration = Duration::from_secs(15);

/// Interval between checks for transactions that are due.
const PACING_INTERVAL: Duration = Duration::from_millis(1);

const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, clap::Args)]
pub(super) struct BenchArgs {
    #[command(flatten)]
    endpoints: Endpoints,
    /// Number of sessions. Each has its own connection, as a service does.
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u16).range(1..=16_384))]
    sessions: u16,
    /// Number of concurrent transactions across all sessions.
    #[arg(long, value_name = "N", default_value_t = 256, value_parser = clap::value_parser!(u16).range(1..=16_384))]
    in_flight: u16,
    /// Number of branches per transaction. A commit without branches needs no delivery.
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = clap::value_parser!(u8).range(0..=63))]
    branches: u8,
    /// Limit the rate to N evenly spaced transactions per second. Latency is measured from each transaction's
    /// scheduled start.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    per_second: Option<u32>,
    /// Duration of the measurement. Ctrl-C stops it early and prints the results so far.
    #[arg(long, value_name = "S", default_value = "10", value_parser = seconds)]
    seconds: Duration,
    /// Duration of the warm-up before the measurement.
    #[arg(long, value_name = "S", default_value = "1", value_parser = seconds)]
    warm_up: Duration,
    /// Print JSON on a single line.
    #[arg(long)]
    json: bool,
}

fn seconds(text: &str) -> Result<Duration, String> {
    let seconds = text
        .parse()
        .ok()
        .filter(|seconds| (0.0..=86_400.0).contains(seconds));
    let seconds = seconds.ok_or("expected a number from 0 to 86400")?;
    Ok(Duration::from_secs_f64(seconds))
}

pub(super) fn run(args: &BenchArgs) -> Result<ExitKind, CliError> {
    let load = client::block_on(run_sessions(args))?;
    let load = lock(&load);
    let stats = load.collector.stats();
    let exit = match (stats.transactions, load.rejected_count) {
        (0, 1..) => ExitKind::Failed,
        _ => ExitKind::Success,
    };
    if args.json {
        let mut found = json!(stats);
        for (name, count) in [
            ("sessions", args.sessions.into()),
            ("in_flight", args.in_flight.into()),
            ("branches", args.branches.into()),
            ("aborted", load.aborted_count),
            ("resent", load.resent_count),
            ("rejected", load.rejected_count),
        ] {
            found[name] = json!(count);
        }
        print(&format!("{found}\n"))?;
        return Ok(exit);
    }
    let ms = |us| Duration::from_micros(us).as_secs_f64() * 1e3;
    let latency = stats.latency_us;
    print(&format!(
        "{:.0} transactions/s: {} in {:.1} s, of which {} were aborted\nlatency: p50 {:.2} ms, p90 \
         {:.2}, p99 {:.2}, p99.9 {:.2}, max {:.2}\nlongest gap between transactions: {:.1} ms; resent \
         on a new connection: {}\n",
        stats.per_second,
        stats.transactions,
        stats.seconds,
        load.aborted_count,
        ms(latency.p50),
        ms(latency.p90),
        ms(latency.p99),
        ms(latency.p99_9),
        ms(latency.max),
        stats.max_gap_ms,
        load.resent_count,
    ))?;
    if load.rejected_count > 0 {
        print(&format!(
            "rejected: {} requests; last reason: {}\n",
            load.rejected_count, load.last_rejection
        ))?;
    }
    Ok(exit)
}

/// Runs the benchmark and returns its final state.
async fn run_sessions(args: &BenchArgs) -> Result<SharedLoad, CliError> {
    let client = args.endpoints.leader_client(REPLICA_TIMEOUT)?;
    let seed = getrandom::u64().map_err(|error| {
        CliError::new(
            ExitKind::Failed,
            format!("cannot generate a random seed: {error}"),
        )
    })?;
    let (session_count, lane_count) = (args.sessions.into(), args.in_flight.into());
    let load = LoadGenerator::new(seed, session_count, lane_count, args.branches.into());
    let load = Arc::new(Mutex::new(load));
    let sessions = Arc::new(Sessions::new(
        load.clone(),
        client,
        args.endpoints.tls.connector()?,
    ));
    let mut tasks = JoinSet::new();
    for session in 0..session_count {
        let sessions = sessions.clone();
        tasks.spawn(async move { sessions.run(session).await });
    }
    // Until the run is over, a session ends only if it is denied.
    tokio::select! {
        measured = measure(args, &load) => measured?,
        denial = sessions.follow_leader() => return Err(CliError::new(ExitKind::Failed, denial)),
        _ = tasks.join_next() => {
            let denial = lock(&load).denial.take();
            return Err(CliError::new(ExitKind::Failed, denial.unwrap_or_default()));
        }
    }
    // Close the connections gracefully: the leader retains a commit forever if its acknowledgement is lost.
    lock(&load).end();
    let _ = timeout(END_TIMEOUT, tasks.join_all()).await;
    Ok(load)
}

/// Waits for the sessions to attach, starts transactions for the given time, and waits for them to finish.
async fn measure(args: &BenchArgs, load: &SharedLoad) -> Result<(), CliError> {
    let failed = |exit, what: &str| CliError::new(exit, format!("{what}: {}", lock(load).end_reason));
    if !wait_until(args.endpoints.timeout_or(LEADER_TIMEOUT), || {
        lock(load).is_attached()
    })
    .await
    {
        let what = format!("no leader found at {}", args.endpoints.addresses()?.join(", "));
        return Err(failed(ExitKind::Unreachable, &what));
    }
    let now = Instant::now();
    let since = now + args.warm_up;
    let ends = since + args.seconds;
    let pause = args
        .per_second
        .map(|count| Duration::from_secs(1) * args.in_flight.into() / count);
    lock(load).begin(now, since, ends, pause.unwrap_or_default());
    let interrupted = CancellationToken::new();
    shut_down_on_signal(interrupted.clone())?;
    // Without a rate limit, each transaction starts when its predecessor ends, so only the progress bar needs a timer.
    let pace = pause.map_or(PROGRESS_INTERVAL, |_| PACING_INTERVAL);
    let progress = ProgressLine::bar("running the benchmark");
    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    while let Some(left) = ends.checked_duration_since(Instant::now())
        && timeout(pace.min(left), interrupted.cancelled()).await.is_err()
    {
        lock(load).begin_due(Instant::now());
        progress.set(millis(now.elapsed()), millis(ends - now));
    }
    lock(load).stop_starting(Instant::now());
    if !wait_until(END_TIMEOUT, || lock(load).in_flight_count() == 0).await {
        let count = lock(load).in_flight_count();
        let what = format!("no results: {count} transactions did not finish");
        return Err(failed(ExitKind::Failed, &what));
    }
    Ok(())
}

/// Polls a condition until it holds. Returns `false` on timeout.
async fn wait_until(limit: Duration, mut condition: impl FnMut() -> bool) -> bool {
    let come = async {
        while !condition() {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(limit, come).await.is_ok()
}

/// The state shared by all sessions. They run on one thread, so the lock is never contended.
type SharedLoad = Arc<Mutex<LoadGenerator>>;

fn lock(load: &SharedLoad) -> MutexGuard<'_, LoadGenerator> {
    load.lock().expect("the lock is not poisoned")
}
