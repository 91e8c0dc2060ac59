//! Result aggregation: medians, and medians of the per-round ratios.

use crate::cluster::{ResourceUsage, System};
use crate::failover::FailoverResults;
use crate::{BenchWorkload, ComparisonError, WORKLOADS, WorkloadKind};
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use std::fmt;

/// The metrics of a run, each with its name in a ratio key, in JSON and in the table.
const METRICS: [(&str, &str, &str); 5] = [
    ("decisions", "decisions_per_second", "per second"),
    ("p50", "p50_ms", "p50 ms"),
    ("p99", "p99_ms", "p99 ms"),
    ("cpu", "cpu_us_per_decision", "CPU us per operation"),
    ("syncs", "syncs_per_decision", "syncs per operation"),
];

/// The metrics of one system under one workload, in the order of [`METRICS`]. CPU time and syncs are summed
/// over all three replicas.
pub(crate) type RunMetrics = [f64; METRICS.len()];

#[derive(Debug, Default)]
pub(crate) struct ComparisonResults {
    rounds: BTreeMap<BenchWorkload, Vec<BTreeMap<System, RunMetrics>>>,
    pub(crate) failovers: FailoverResults,
    pub(crate) idle_percent: Option<f64>,
    failures: Vec<String>,
}

pub(crate) fn number(stats: &Value, name: &str) -> Result<f64, ComparisonError> {
    let value = stats.pointer(name).and_then(Value::as_f64);
    value.ok_or_else(|| format!("no {name} in {stats}").into())
}

/// Computes the metrics of a run from a load generator's output.
pub(crate) fn run(
    stats: &Value,
    before: ResourceUsage,
    after: ResourceUsage,
) -> Result<RunMetrics, ComparisonError> {
    let count = number(stats, "/transactions")?;
    if count == 0.0 || number(stats, "/aborted")? > 0.0 {
        return Err(format!("the run is invalid because writes failed or none completed: {stats}").into());
    }
    let sync_count = u32::try_from(after.sync_count - before.sync_count)?;
    Ok([
        number(stats, "/per_second")?,
        number(stats, "/latency_us/p50")? / 1e3,
        number(stats, "/latency_us/p99")? / 1e3,
        (after.cpu - before.cpu).as_secs_f64() * 1e6 / count,
        f64::from(sync_count) / count,
    ])
}

/// Returns a percentile of sorted values.
pub(crate) fn percentile(values: &[f64], percent: usize) -> f64 {
    values[values.len() * percent / 100]
}

/// The median, minimum and maximum of a set of values.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Spread {
    pub(crate) median: f64,
    min: f64,
    pub(crate) max: f64,
}

impl Spread {
    pub(crate) fn of(values: impl IntoIterator<Item = f64>) -> Option<Self> {
        let mut values: Vec<f64> = values.into_iter().collect();
        values.sort_unstable_by(f64::total_cmp);
        let middle = [values.len().checked_sub(1)? / 2, values.len() / 2].map(|index| values[index]);
        Some(Self {
            median: f64::midpoint(middle[0], middle[1]),
            min: values[0],
            max: values[values.len() - 1],
        })
    }
}

/// Formats with at least three digits.
impl fmt::Display for Spread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let digits = if self.median < 1.0 {
            3
        } else if self.median < 100.0 {
            2
        } else {
            0
        };
        write!(
            f,
            "{:.digits$} ({:.digits$} to {:.digits$})",
            self.median, self.min, self.max
        )
    }
}

/// Returns the stem of a metric's JSON key. Lock workloads give keys such as `lock_ratio_64`,
/// `lock_per_second_64` and `lock_p50_ms_64`.
fn name(load: BenchWorkload, metric: &str) -> String {
    let of = match load.kind {
        WorkloadKind::Decisions | WorkloadKind::Databases => return metric.to_owned(),
        WorkloadKind::Locks => "lock",
        WorkloadKind::OneLock => "one_lock",
    };
    match metric.trim_start_matches("decisions").trim_start_matches('_') {
        "" => of.to_owned(),
        metric => format!("{of}_{}", metric.trim_end_matches("_per_decision")),
    }
}

impl ComparisonResults {
    /// Adds one round: a run of each system under the same workload.
    pub(crate) fn add(&mut self, load: BenchWorkload, round: Vec<(System, RunMetrics)>) {
        self.rounds
            .entry(load)
            .or_default()
            .push(round.into_iter().collect());
    }

    /// Records a failed or missing measurement. The remaining measurements still run.
    pub(crate) fn fail(&mut self, text: String) {
        eprintln!("FAILED: {text}");
        self.failures.push(text);
    }

    fn metric(&self, load: BenchWorkload, system: System, metric: usize) -> Option<Spread> {
        let runs = self
            .rounds
            .get(&load)?
            .iter()
            .filter_map(|round| round.get(&system));
        Spread::of(runs.map(|run| run[metric]))
    }

    /// Returns the per-round ratio of one system's metric to another's.
    pub(crate) fn ratio(
        &self,
        load: BenchWorkload,
        [system, other]: [System; 2],
        metric: usize,
    ) -> Option<Spread> {
        let ratio =
            |round: &BTreeMap<_, RunMetrics>| Some(round.get(&system)?[metric] / round.get(&other)?[metric]);
        Spread::of(self.rounds.get(&load)?.iter().filter_map(ratio))
    }

    /// Returns the table of these systems' metrics, and of the ratios of these pairs.
    pub(crate) fn table(&self, systems: &[System], pairs: &[[System; 2]]) -> String {
        let names = METRICS.map(|(_, _, name)| name).join(" | ");
        let row = |cells: [Option<Spread>; METRICS.len()]| {
            cells
                .map(|cell| cell.map_or_else(|| "-".to_owned(), |cell| cell.to_string()))
                .join(" | ")
        };
        let mut text = format!("| workload | | {names} |\n|---|---|--:|--:|--:|--:|--:|\n");
        for load in WORKLOADS {
            for &system in systems {
                let stats = std::array::from_fn(|metric| self.metric(load, system, metric));
                if stats[0].is_some() {
                    text += &format!("| {} | {} | {} |\n", load.name, system.name(), row(stats));
                }
            }
            for &pair in pairs {
                let ratios = std::array::from_fn(|metric| self.ratio(load, pair, metric));
                if ratios[0].is_some() {
                    let [system, other] = pair.map(System::name);
                    text += &format!("| | ratio of {system} to {other} | {} |\n", row(ratios));
                }
            }
        }
        text
    }

    pub(crate) fn text(&self) -> String {
        let pairs = [System::Etcd, System::Older].map(|other| [System::Synod, other]);
        let mut text = self.table(&System::PLAINTEXT, &pairs);
        text += &self.failovers.text();
        if let Some(percent) = self.idle_percent {
            text += &format!("\nThree idle Synod replicas use {percent:.1}% of a core.\n");
        }
        text
    }

    pub(crate) fn json(&self) -> Value {
        let mut json = Map::new();
        let mut put = |name: String, value: Option<Spread>| {
            json.insert(name, json!(value.map(|value| value.median)));
        };
        for load in WORKLOADS {
            for (index, (ratio, metric, _)) in METRICS.into_iter().enumerate() {
                let (ratio, metric) = (name(load, ratio), name(load, metric));
                put(
                    format!("{metric}_{}", load.key),
                    self.metric(load, System::Synod, index),
                );
                put(
                    format!("{ratio}_ratio_{}", load.key),
                    self.ratio(load, [System::Synod, System::Etcd], index),
                );
                put(
                    format!("{ratio}_ratio_older_{}", load.key),
                    self.ratio(load, [System::Synod, System::Older], index),
                );
            }
        }
        self.failovers.add_to(&mut json);
        json.insert("idle_cpu_percent".to_owned(), json!(self.idle_percent));
        json.into()
    }

    /// Returns an error if any measurement failed.
    pub(crate) fn verdict(&self) -> Result<(), ComparisonError> {
        if self.failures.is_empty() {
            return Ok(());
        }
        Err(self.failures.join("; ").into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratios_are_taken_within_rounds() {
        let mut results = ComparisonResults::default();
        for (etcd, synod) in [(10.0, 100.0), (1.0, 20.0), (100.0, 800.0)] {
            let round = vec![(System::Synod, [synod; 5]), (System::Etcd, [etcd; 5])];
            results.add(WORKLOADS[2], round);
        }
        let ratio = results.ratio(WORKLOADS[2], [System::Synod, System::Etcd], 0);
        assert_eq!(
            ratio,
            Some(Spread {
                median: 10.0,
                min: 8.0,
                max: 20.0
            })
        );
        assert_eq!(results.json()["decisions_ratio_256"], 10.0);
        assert_eq!(results.json()["decisions_ratio_64"], Value::Null);
        assert_eq!(results.json().get("lock_ratio_64"), Some(&Value::Null));
    }
}
