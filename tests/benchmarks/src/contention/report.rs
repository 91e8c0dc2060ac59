//! The results of the contention benchmark on one kind of server.

use super::deployment::RunSummary;
use crate::results::Spread;
use crate::sdk_setup::ServerKind;
use serde_json::{Map, Value};
use std::collections::BTreeMap;

/// The keys whose value is the median of the rounds. Each starts with its workload. `older` is relative to the build of
/// `--older`, and `ordered` to the same workload without deadlocks. `timely` counts only transactions of at most 1 s.
const MEDIAN_KEYS: [&str; 13] = [
    "bank_ratio_older",
    "cart_ratio_older",
    "pool_ratio_older",
    "bank_ratio_ordered",
    "cart_ratio_ordered",
    "deadlock_ms",
    "uncontended_ratio_older",
    "overload_ratio",
    "overload_timely_ratio",
    "overload_recovery_ms",
    "burst_recovery_ms",
    "slow_database_ratio_older",
    "slow_database_cpu_ratio_older",
];

/// The keys whose value is a sum over all rounds.
const TOTAL_KEYS: [&str; 2] = ["needless_aborts", "failed_transactions"];

#[derive(Default)]
pub(super) struct ContentionReport {
    /// The runs of each row of the table.
    runs: BTreeMap<String, Vec<RunSummary>>,
    samples: BTreeMap<String, Vec<f64>>,
    totals: BTreeMap<&'static str, u32>,
}

impl ContentionReport {
    /// Adds a run to a row of the table, and logs it.
    pub(super) fn add_run(&mut self, row: String, run: &RunSummary) {
        eprintln!(
            "{row}: {:.1}/s, {} aborted attempts, {} failed transactions",
            run.per_second(),
            run.aborted_attempts,
            run.failures
        );
        if let Some(error) = run.last_failure.as_ref().or(run.last_other_error.as_ref()) {
            eprintln!("  for example: {error}");
        }
        self.runs.entry(row).or_default().push(run.clone());
    }

    pub(super) fn add_sample(&mut self, key: &str, value: f64) {
        assert!(MEDIAN_KEYS.contains(&key), "unknown key {key}");
        self.samples.entry(key.to_owned()).or_default().push(value);
    }

    pub(super) fn add_to_total(&mut self, key: &'static str, count: u32) {
        assert!(TOTAL_KEYS.contains(&key), "unknown key {key}");
        *self.totals.entry(key).or_default() += count;
    }

    /// Prints the table and the keys, and adds the keys to `json`. A key that was not measured is null.
    pub(super) fn finish(mut self, kind: ServerKind, json: &mut Map<String, Value>) {
        self.print_table(kind);
        for stem in MEDIAN_KEYS {
            let spread = self.samples.remove(stem).and_then(Spread::of);
            if let Some(spread) = spread {
                println!("- {}: {spread}", kind.key(stem));
            }
            json.insert(kind.key(stem), spread.map(|spread| spread.median).into());
        }
        for stem in TOTAL_KEYS {
            let total = self.totals.remove(stem);
            if let Some(total) = total {
                println!("- {}: {total}", kind.key(stem));
            }
            json.insert(kind.key(stem), total.into());
        }
        println!();
    }

    fn print_table(&self, kind: ServerKind) {
        println!(
            "| {} | commits per second | slowest, in s | CPU ms of east's server per commit | commits | failed | \
             aborted attempts | victims | refusals |\n|---|--:|--:|--:|--:|--:|--:|--:|--:|",
            kind.name()
        );
        for (row, runs) in &self.runs {
            let spread = |metric: fn(&RunSummary) -> f64| {
                Spread::of(runs.iter().map(metric)).expect("a row has a run")
            };
            let total = |count: fn(&RunSummary) -> u32| runs.iter().map(count).sum::<u32>();
            println!(
                "| {row} | {} | {} | {} | {} | {} | {} | {} | {} |",
                spread(RunSummary::per_second),
                spread(|run| run.slowest_seconds),
                spread(RunSummary::database_cpu_ms_per_commit),
                total(|run| run.commits),
                total(|run| run.failures),
                total(|run| run.aborted_attempts),
                total(|run| run.victims),
                total(|run| run.refusals),
            );
        }
        println!();
    }
}
