//! The console's history: a search by label among ten thousand and among a million transactions, and the CPU time that
//! following costs the cluster at 1,000 transactions per second.

use crate::ComparisonError;
use crate::cluster::{BenchCluster, ComparisonPaths, System, cpu_of, memory_of};
use crate::results::Spread;
use std::path::Path;
use std::time::{Duration, Instant};
use synod_console::{HistoryLimits, HistoryStore};
use synod_proto::environment::WallClock;
use synod_proto::history::{HistoryCoverage, HistoryPage, HistoryRecord, Label, TransactionReport};
use synod_proto::ids::{Gtid, ResourceId};
use synod_rigs::console::ConsoleUrl;
use synod_rigs::metrics::get;
use synod_rigs::process::ChildProcess;
use tokio::process::Command;

const ROUND_COUNT: usize = 5;
const SIZES: [u64; 2] = [10_000, 1_000_000];
const SEARCH_COUNT: u64 = 500;
const PAGE_SIZE: u64 = 1_000;
const LOAD_SECONDS: f64 = 10.0;

pub(crate) async fn compare(paths: &ComparisonPaths) -> Result<(), ComparisonError> {
    let (cluster, directory) = (
        BenchCluster::start(paths, System::Synod).await?,
        tempfile::tempdir_in(&paths.data)?,
    );
    let data = SIZES.map(|size| directory.path().join(size.to_string()));
    let start = async |data: &Path| {
        let endpoints = Vec::from_iter(cluster.urls()).join(",");
        let mut console = Command::new(&paths.synod);
        console
            .args(["console", "--port=0", "--endpoints", &endpoints, "--data"])
            .arg(data)
            .kill_on_drop(true);
        let mut console = ChildProcess::spawn("console", console);
        (ConsoleUrl::read(&mut console).await, console)
    };
    fill(&data[0], SIZES[0])?;
    fill(&data[1], SIZES[1])?;
    let consoles = [start(&data[0]).await, start(&data[1]).await];
    let mut rounds = [[0.0; 2]; ROUND_COUNT];
    for (number, round) in rounds.iter_mut().enumerate() {
        for index in [number % 2, 1 - number % 2] {
            round[index] = search_ms(&consoles[index].0, SIZES[index], number as u64).await?;
        }
    }
    println!("| | without, or 10,000 | with, or 1,000,000 | ratio |\n|---|--:|--:|--:|");
    print_row("page of a search by label, ms", rounds);
    let mut memory_bytes = memory_of(consoles[1].1.id())?;
    drop(consoles);

    let mut console_cpu = Duration::ZERO;
    for (number, round) in rounds.iter_mut().enumerate() {
        for index in [number % 2, 1 - number % 2] {
            let console = if index == 1 {
                Some(start(&data[1]).await.1)
            } else {
                None
            };
            // The console catches up with the load that it has missed.
            cluster.steady_load(1_000, 64, 3.0).finish().await?;
            let own_cpu = || {
                console
                    .as_ref()
                    .map_or(Ok(Duration::ZERO), |one| cpu_of(one.id()))
            };
            let (before, own_before) = (cluster.usage().await?.cpu, own_cpu()?);
            cluster.steady_load(1_000, 64, LOAD_SECONDS).finish().await?;
            round[index] =
                cluster.usage().await?.cpu.saturating_sub(before).as_secs_f64() * 100.0 / LOAD_SECONDS;
            console_cpu += own_cpu()?.saturating_sub(own_before);
            memory_bytes = memory_bytes.max(console.as_ref().map_or(Ok(0), |one| memory_of(one.id()))?);
        }
    }
    print_row("CPU of three replicas, % of a core", rounds);
    println!(
        "\nWith a million transactions, the console used {:.0} MB and {:.0}% of a core, and its file has {:.0} MB.",
        memory_bytes as f64 / 1e6,
        console_cpu.as_secs_f64() * 100.0 / LOAD_SECONDS / ROUND_COUNT as f64,
        data[1].join("history.redb").metadata()?.len() as f64 / 1e6
    );
    Ok(())
}

/// Order ids are not in the order of their transactions.
fn order_id(number: u64) -> String {
    format!("{:016x}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15))
}

/// Stores commits of two calls each, which began in the last hour.
fn fill(directory: &Path, count: u64) -> Result<(), ComparisonError> {
    let limits = HistoryLimits {
        max_age: Duration::MAX,
        max_bytes: u64::MAX,
    };
    let (store, since) = (
        HistoryStore::open(directory, limits)?,
        WallClock::system().now().minus(3_600_000),
    );
    let typical = TransactionReport::decode(
        TransactionReport::typical([1, 2].map(|id| ResourceId([id; 16]))).as_bytes(),
    );
    let record = |number: u64| {
        let mut report = typical.clone().unwrap_or_default();
        report.labels.extend(Label::new("order", order_id(number)));
        HistoryRecord {
            gtid: Gtid::new(since.plus(number), [0; 10]),
            is_decided: true,
            branch_count: 2,
            cause: None,
            cause_database: None,
            recorded_at: since.plus(number),
            duration_us: 3_000,
            databases: Vec::new(),
            next: None,
            report: Some(report),
            reporter: None,
            lock_waits: Vec::new(),
            deadlock: None,
        }
    };
    for end in (1..=count / PAGE_SIZE).map(|page| page * PAGE_SIZE) {
        let coverage = HistoryCoverage {
            since,
            followed_up_to: end,
            ..HistoryCoverage::default()
        };
        let records = (end - PAGE_SIZE..end).map(record).collect();
        store.append(
            HistoryPage {
                records,
                events: Vec::new(),
                coverage,
            },
            since.plus(end),
        )?;
    }
    Ok(())
}

/// Returns the mean time of searches for orders that no earlier round has asked for.
async fn search_ms(url: &ConsoleUrl, size: u64, round: u64) -> Result<f64, ComparisonError> {
    let started_at = Instant::now();
    for number in 0..SEARCH_COUNT {
        let id = order_id(number * (size / SEARCH_COUNT) + round);
        let page = get(
            &url.address,
            &url.target(&format!("/transactions?search=order%3D{id}")),
        )
        .await;
        page.filter(|(_, page)| page.contains("Committed"))
            .ok_or("the search found nothing")?;
    }
    Ok(started_at.elapsed().as_secs_f64() * 1e3 / SEARCH_COUNT as f64)
}

fn print_row(title: &str, rounds: [[f64; 2]; ROUND_COUNT]) {
    let spread = |metric: fn(&[f64; 2]) -> f64| Spread::of(rounds.iter().map(metric)).expect("a round ran");
    let [first, second, ratio] = [
        |one: &[f64; 2]| one[0],
        |one: &[f64; 2]| one[1],
        |one: &[f64; 2]| one[1] / one[0],
    ]
    .map(spread);
    println!("| {title} | {first} | {second} | {ratio} |");
}
