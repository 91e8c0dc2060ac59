//! A soak test: a steady load that runs for longer than the outcome retention period. It reports memory, disk
//! usage and latency, in particular during checkpoints. It then gracefully stops and restarts each successive
//! leader.

use crate::ComparisonError;
use crate::cluster::{BenchCluster, ComparisonPaths, System};
use crate::results::{Spread, number};
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// Duration of one latency sample. A probe load, running alongside the steady load, takes samples back to
/// back.
const WINDOW_SECONDS: f64 = 2.0;
const PROBES_PER_SECOND: u32 = 5_000;

/// Interval for polling whether a checkpoint is being written.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Number of leaders to stop.
const LEADER_TRANSFER_COUNT: u32 = 10;

/// Maximum memory of a replica, in bytes.
const MAX_MEMORY: u64 = 2 << 30;

/// Maximum factor by which a checkpoint may increase the p99.9 latency.
const MAX_SLOWDOWN: f64 = 2.0;

/// Maximum median pause caused by stopping a leader, in milliseconds.
const MAX_GAP_MS: f64 = 100.0;

/// Maximum time for a restarted replica to load its state and catch up.
const RESTART_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, clap::Args)]
pub(crate) struct SoakArgs {
    #[command(flatten)]
    paths: ComparisonPaths,
    /// Duration of the load in minutes. Outcomes are retained for ten minutes
    #[arg(long, default_value_t = 30)]
    minutes: u32,
    /// Transactions per second.
    #[arg(long, default_value_t = 100_000)]
    per_second: u32,
}

/// One latency sample.
struct LatencySample {
    /// Whether a replica wrote a checkpoint during the sample.
    saw_checkpoint: bool,
    p99_9_ms: f64,
    gap_ms: f64,
}

/// Runs the soak test. Fails if a result exceeds its limit.
pub(crate) async fn soak(args: &SoakArgs) -> Result<(), ComparisonError> {
    let mut cluster = BenchCluster::start(&args.paths, System::Synod).await?;
    let begun = Instant::now();
    let steady_per_second = args.per_second.saturating_sub(PROBES_PER_SECOND).max(1);
    let steady = cluster.steady_load(steady_per_second, 1_024, 86_400.0);
    println!("minute  memory MB, each replica  disk MB, each replica  p99.9 ms  longest pause ms");
    let (mut windows, mut max_memory): (Vec<LatencySample>, u64) = (Vec::new(), 0);
    for minute in 1..=args.minutes {
        let first = windows.len();
        while begun.elapsed().as_secs_f64() + WINDOW_SECONDS < f64::from(minute) * 60.0 {
            windows.push(window(&cluster).await?);
        }
        let (last, memory) = (&windows[first..], cluster.memory()?);
        max_memory = memory.iter().copied().fold(max_memory, u64::max);
        println!(
            "{minute:6}  {:23}  {:21}  {:8.2}  {:16.0}",
            megabytes(&memory),
            megabytes(&cluster.disk()?),
            median(last.iter().map(|one| one.p99_9_ms)),
            last.iter().map(|one| one.gap_ms).fold(0.0, f64::max),
        );
    }
    let (mut gaps_ms, mut restarts) = (Vec::new(), Vec::new());
    for _ in 0..LEADER_TRANSFER_COUNT {
        let (gap_ms, restart) = restart_leader(&mut cluster).await?;
        gaps_ms.push(gap_ms);
        restarts.push(restart.as_secs_f64());
    }
    steady.interrupt();
    let stats = steady.finish().await?;
    println!(
        "{} transactions, {:.0} per second, {} aborted, {} rejected; longest pause {} ms",
        stats["transactions"],
        stats["per_second"].as_f64().unwrap_or_default(),
        stats["aborted"],
        stats["rejected"],
        stats["max_gap_ms"]
    );
    // Pairs of consecutive samples of which exactly one overlapped a checkpoint.
    let pairs = windows.windows(2).filter_map(|pair| match pair {
        [with, without] | [without, with] if with.saw_checkpoint && !without.saw_checkpoint => {
            Some([with.p99_9_ms, without.p99_9_ms])
        }
        _ => None,
    });
    let pairs: Vec<[f64; 2]> = pairs.collect();
    let slower = median(pairs.iter().map(|[with, without]| with / without));
    println!(
        "p99.9 during a checkpoint {:.2} ms, otherwise {:.2} ms: median ratio {slower:.2} over {} pairs",
        median(pairs.iter().map(|pair| pair[0])),
        median(pairs.iter().map(|pair| pair[1])),
        pairs.len()
    );
    let gap_ms = median(gaps_ms.iter().copied());
    println!(
        "{LEADER_TRANSFER_COUNT} leaders stopped: median pause {gap_ms:.0} ms, maximum {:.0} ms; restarted \
         and caught up after {:.0} s",
        gaps_ms.iter().copied().fold(0.0, f64::max),
        median(restarts.into_iter()),
    );
    for (is_kept, target) in [
        (
            max_memory <= MAX_MEMORY,
            "a replica uses more than 2 GB of memory",
        ),
        // If there is no such pair, `slower` is NaN and this check fails.
        (
            slower <= MAX_SLOWDOWN,
            "checkpoints more than double the p99.9 latency, or no checkpoint was observed",
        ),
        (
            gap_ms <= MAX_GAP_MS,
            "stopping a leader pauses commits for more than 100 ms",
        ),
    ] {
        if !is_kept {
            return Err(target.into());
        }
    }
    Ok(())
}

/// Gracefully stops and restarts the leader. Returns the longest pause between two decisions, in
/// milliseconds, and the time the replica took to catch up.
async fn restart_leader(cluster: &mut BenchCluster) -> Result<(f64, Duration), ComparisonError> {
    let probe = cluster.steady_load(PROBES_PER_SECOND, 256, WINDOW_SECONDS);
    sleep(Duration::from_secs(1)).await;
    let leader = cluster.leader().await?.ok_or("the cluster has no leader")?;
    cluster.stop(leader).await?;
    let stats = probe.finish().await?;
    let gap_ms = number(&stats, "/max_gap_ms")?;
    let begun = Instant::now();
    cluster.start_synod(leader);
    while !cluster.is_caught_up(leader).await? {
        if begun.elapsed() > RESTART_TIMEOUT {
            return Err("a restarted replica did not catch up in time".into());
        }
        sleep(Duration::from_millis(200)).await;
    }
    Ok((gap_ms, begun.elapsed()))
}

async fn window(cluster: &BenchCluster) -> Result<LatencySample, ComparisonError> {
    let mut probe = cluster.steady_load(PROBES_PER_SECOND, 256, WINDOW_SECONDS);
    let mut saw_checkpoint = false;
    while !probe.has_exited() {
        sleep(POLL_INTERVAL).await;
        saw_checkpoint |= cluster.is_checkpointing()?;
    }
    let stats = probe.finish().await?;
    Ok(LatencySample {
        saw_checkpoint,
        p99_9_ms: number(&stats, "/latency_us/p99_9")? / 1e3,
        gap_ms: number(&stats, "/max_gap_ms")?,
    })
}

fn median(stats: impl Iterator<Item = f64>) -> f64 {
    Spread::of(stats).map_or(f64::NAN, |spread| spread.median)
}

fn megabytes(bytes: &[u64]) -> String {
    let texts = bytes.iter().map(|bytes| (bytes >> 20).to_string());
    texts.collect::<Vec<_>>().join(" ")
}
