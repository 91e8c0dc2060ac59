//! An endurance test: a steady load for longer than outcomes are kept. It shows memory, disk and latency, above all
//! while a checkpoint is written. Then each leader in turn is stopped in good order, and started again.

use crate::Failure;
use crate::cluster::{Cluster, Programs, System};
use crate::results::{Spread, number};
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// How long one measurement of latency lasts. A second load beside the steady one measures again and again.
const WINDOW_SECONDS: f64 = 2.0;
const PROBES_PER_SECOND: u32 = 5_000;

/// How often to look whether a checkpoint is being written.
const LOOK: Duration = Duration::from_millis(10);

/// How many leaders are stopped.
const HANDOVER_COUNT: u32 = 10;

/// The most memory that a replica may take, in bytes.
const MEMORY_MAX: u64 = 2 << 30;

/// How many times as high p99.9 of the latency may be while a checkpoint is written.
const SLOWER_MAX: f64 = 2.0;

/// The longest pause that stopping a leader may cause, in the median.
const GAP_MS_MAX: f64 = 100.0;

/// How long a restarted replica may take to load its state and to catch up.
const RESTART_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    programs: Programs,
    /// How many minutes the load lasts. Outcomes are kept for ten
    #[arg(long, default_value_t = 30)]
    minutes: u32,
    /// How many transactions a second.
    #[arg(long, default_value_t = 100_000)]
    per_second: u32,
}

/// One measurement of latency.
struct Window {
    /// Whether a replica wrote a checkpoint during the measurement.
    has_written: bool,
    p99_9_ms: f64,
    gap_ms: f64,
}

/// Runs the test, and fails if a figure is worse than its limit.
pub(crate) async fn endure(args: &Args) -> Result<(), Failure> {
    let mut cluster = Cluster::start(&args.programs, System::Synod).await?;
    let begun = Instant::now();
    let steady_per_second = args.per_second.saturating_sub(PROBES_PER_SECOND).max(1);
    let steady = cluster.steady_load(steady_per_second, 1_024, 86_400.0);
    println!("minute  memory MB, each replica  disk MB, each replica  p99.9 ms  longest pause ms");
    let (mut windows, mut memory_max): (Vec<Window>, u64) = (Vec::new(), 0);
    for minute in 1..=args.minutes {
        let first = windows.len();
        while begun.elapsed().as_secs_f64() + WINDOW_SECONDS < f64::from(minute) * 60.0 {
            windows.push(window(&cluster).await?);
        }
        let (last, memory) = (&windows[first..], cluster.memory()?);
        memory_max = memory.iter().copied().fold(memory_max, u64::max);
        println!(
            "{minute:6}  {:23}  {:21}  {:8.2}  {:16.0}",
            megabytes(&memory),
            megabytes(&cluster.disk()?),
            median(last.iter().map(|one| one.p99_9_ms)),
            last.iter().map(|one| one.gap_ms).fold(0.0, f64::max),
        );
    }
    let (mut gaps_ms, mut restarts) = (Vec::new(), Vec::new());
    for _ in 0..HANDOVER_COUNT {
        let (gap_ms, restart) = hand_over(&mut cluster).await?;
        gaps_ms.push(gap_ms);
        restarts.push(restart.as_secs_f64());
    }
    steady.interrupt();
    let figures = steady.finish().await?;
    println!(
        "{} transactions, {:.0} a second, {} aborted, {} refused; longest pause {} ms",
        figures["transactions"],
        figures["per_second"].as_f64().unwrap_or_default(),
        figures["aborted"],
        figures["refused"],
        figures["gap_ms_max"]
    );
    // Measurements that follow each other, of which exactly one saw a checkpoint being written.
    let pairs = windows.windows(2).filter_map(|pair| match pair {
        [with, without] | [without, with] if with.has_written && !without.has_written => {
            Some([with.p99_9_ms, without.p99_9_ms])
        }
        _ => None,
    });
    let pairs: Vec<[f64; 2]> = pairs.collect();
    let slower = median(pairs.iter().map(|[with, without]| with / without));
    println!(
        "p99.9 while a checkpoint is written {:.2} ms, else {:.2} ms: {slower:.2} times in the median of {} pairs",
        median(pairs.iter().map(|pair| pair[0])),
        median(pairs.iter().map(|pair| pair[1])),
        pairs.len()
    );
    let gap_ms = median(gaps_ms.iter().copied());
    println!(
        "{HANDOVER_COUNT} leaders stopped: longest pause {gap_ms:.0} ms in the median, {:.0} at most; back and level with the others after {:.0} s",
        gaps_ms.iter().copied().fold(0.0, f64::max),
        median(restarts.into_iter()),
    );
    for (is_kept, target) in [
        (
            memory_max <= MEMORY_MAX,
            "a replica takes more than 2 GB of memory",
        ),
        // Without any such pair, `slower` is NaN, and this fails.
        (
            slower <= SLOWER_MAX,
            "a checkpoint more than doubles p99.9, or none was seen",
        ),
        (gap_ms <= GAP_MS_MAX, "to stop a leader costs more than 100 ms"),
    ] {
        if !is_kept {
            return Err(target.into());
        }
    }
    Ok(())
}

/// Stops the leader in good order, and starts it again. Returns the longest pause between two decisions, in
/// milliseconds, and how long the replica took to catch up.
async fn hand_over(cluster: &mut Cluster) -> Result<(f64, Duration), Failure> {
    let probe = cluster.steady_load(PROBES_PER_SECOND, 256, WINDOW_SECONDS);
    sleep(Duration::from_secs(1)).await;
    let leader = cluster.leader().await?.ok_or("nobody leads")?;
    cluster.stop(leader).await?;
    let figures = probe.finish().await?;
    let gap_ms = number(&figures, "/gap_ms_max")?;
    let begun = Instant::now();
    cluster.start_again(leader);
    while !cluster.is_level(leader).await? {
        if begun.elapsed() > RESTART_TIMEOUT {
            return Err("a replica that was started again is not level in time".into());
        }
        sleep(Duration::from_millis(200)).await;
    }
    Ok((gap_ms, begun.elapsed()))
}

async fn window(cluster: &Cluster) -> Result<Window, Failure> {
    let mut probe = cluster.steady_load(PROBES_PER_SECOND, 256, WINDOW_SECONDS);
    let mut has_written = false;
    while !probe.has_ended() {
        sleep(LOOK).await;
        has_written |= cluster.writes_checkpoint()?;
    }
    let figures = probe.finish().await?;
    Ok(Window {
        has_written,
        p99_9_ms: number(&figures, "/latency_us/p99_9")? / 1e3,
        gap_ms: number(&figures, "/gap_ms_max")?,
    })
}

fn median(figures: impl Iterator<Item = f64>) -> f64 {
    Spread::of(figures).map_or(f64::NAN, |spread| spread.median)
}

fn megabytes(bytes: &[u64]) -> String {
    let texts = bytes.iter().map(|bytes| (bytes >> 20).to_string());
    texts.collect::<Vec<_>>().join(" ")
}
