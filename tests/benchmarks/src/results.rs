//! The results: medians, and medians of the ratios within each round.

use crate::cluster::{System, Used};
use crate::{Failure, LOADS, Load, Work};
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use std::fmt;

/// The figures of each run: the name in a ratio, in JSON, and in the table.
const FIGURES: [(&str, &str, &str); 5] = [
    ("decisions", "decisions_per_second", "a second"),
    ("p50", "p50_ms", "p50 ms"),
    ("p99", "p99_ms", "p99 ms"),
    ("cpu", "cpu_us_per_decision", "CPU us for each"),
    ("syncs", "syncs_per_decision", "syncs for each"),
];

/// The figures of one system under one load, in the order of [`FIGURES`]. CPU and syncs are those of all three replicas.
pub(crate) type Run = [f64; FIGURES.len()];

#[derive(Debug, Default)]
pub(crate) struct Results {
    rounds: BTreeMap<Load, Vec<BTreeMap<System, Run>>>,
    /// How long no write was acknowledged after each leader's death, in milliseconds.
    gaps_ms: BTreeMap<System, Vec<f64>>,
    /// How long no write was acknowledged after Synod's leader was stopped in good order, in milliseconds.
    pub(crate) handovers_ms: Vec<f64>,
    pub(crate) idle_percent: Option<f64>,
    failures: Vec<String>,
}

pub(crate) fn number(figures: &Value, name: &str) -> Result<f64, Failure> {
    let value = figures.pointer(name).and_then(Value::as_f64);
    value.ok_or_else(|| format!("no {name} in {figures}").into())
}

/// Reads what a load generator printed.
pub(crate) fn run(figures: &Value, before: Used, after: Used) -> Result<Run, Failure> {
    let count = number(figures, "/transactions")?;
    if count == 0.0 || number(figures, "/aborted")? > 0.0 {
        return Err(format!("writes came to nothing, so that the others say nothing: {figures}").into());
    }
    let sync_count = u32::try_from(after.sync_count - before.sync_count)?;
    Ok([
        number(figures, "/per_second")?,
        number(figures, "/latency_us/p50")? / 1e3,
        number(figures, "/latency_us/p99")? / 1e3,
        (after.cpu - before.cpu).as_secs_f64() * 1e6 / count,
        f64::from(sync_count) / count,
    ])
}

/// Reads how long no write was acknowledged while the leader was killed.
pub(crate) fn gap_ms(system: System, figures: &Value) -> Result<f64, Failure> {
    let (lost, resent) = (&figures["aborted"], &figures["resent"]);
    let (was_leader, is_harmless) = match system {
        System::Etcd | System::EtcdAlike => (lost != 0, true),
        System::Synod | System::Older => (resent != 0, lost == 0),
    };
    if !was_leader {
        return Err("nothing was under way with the replica that was killed".into());
    }
    if !is_harmless {
        return Err(format!("{lost} transactions were aborted").into());
    }
    number(figures, "/gap_ms_max")
}

/// The median of several values, with the lowest and the highest.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Spread {
    pub(crate) median: f64,
    min: f64,
    max: f64,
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

/// Prints at least three digits.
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

/// What a figure is called in JSON: of locks `lock_ratio_64`, `lock_per_second_64`, `lock_p50_ms_64`.
fn name(load: Load, figure: &str) -> String {
    let of = match load.work {
        Work::Decisions | Work::Databases => return figure.to_owned(),
        Work::Locks => "lock",
        Work::OneLock => "one_lock",
    };
    match figure.trim_start_matches("decisions").trim_start_matches('_') {
        "" => of.to_owned(),
        figure => format!("{of}_{}", figure.trim_end_matches("_per_decision")),
    }
}

impl Results {
    /// Takes a run of each system under the same load.
    pub(crate) fn add(&mut self, load: Load, round: Vec<(System, Run)>) {
        self.rounds
            .entry(load)
            .or_default()
            .push(round.into_iter().collect());
    }

    pub(crate) fn add_gap(&mut self, system: System, gap_ms: f64) {
        self.gaps_ms.entry(system).or_default().push(gap_ms);
    }

    /// Notes that something went wrong or was not measured. The rest is measured all the same.
    pub(crate) fn fail(&mut self, text: String) {
        eprintln!("FAILED: {text}");
        self.failures.push(text);
    }

    fn figure(&self, load: Load, system: System, figure: usize) -> Option<Spread> {
        let runs = self
            .rounds
            .get(&load)?
            .iter()
            .filter_map(|round| round.get(&system));
        Spread::of(runs.map(|run| run[figure]))
    }

    /// Synod's figure divided by another system's, within each round.
    fn ratio(&self, load: Load, other: System, figure: usize) -> Option<Spread> {
        let ratio =
            |round: &BTreeMap<_, Run>| Some(round.get(&System::Synod)?[figure] / round.get(&other)?[figure]);
        Spread::of(self.rounds.get(&load)?.iter().filter_map(ratio))
    }

    fn gap(&self, system: System) -> Option<Spread> {
        Spread::of(self.gaps_ms.get(&system)?.iter().copied())
    }

    pub(crate) fn text(&self) -> String {
        let names = FIGURES.map(|(_, _, name)| name).join(" | ");
        let row = |cells: [Option<Spread>; FIGURES.len()]| {
            cells
                .map(|cell| cell.map_or_else(|| "-".to_owned(), |cell| cell.to_string()))
                .join(" | ")
        };
        let mut text = format!("| load | | {names} |\n|---|---|--:|--:|--:|--:|--:|\n");
        for load in LOADS {
            for system in System::ALL {
                let figures = std::array::from_fn(|figure| self.figure(load, system, figure));
                if figures[0].is_some() {
                    text += &format!("| {} | {} | {} |\n", load.name, system.name(), row(figures));
                }
            }
            for other in [System::Etcd, System::Older] {
                let ratios = std::array::from_fn(|figure| self.ratio(load, other, figure));
                if ratios[0].is_some() {
                    text += &format!("| | Synod to {} | {} |\n", other.name(), row(ratios));
                }
            }
        }
        text += "\n| leader killed under load | next write after ms |\n|---|--:|\n";
        for system in System::ALL {
            if let Some(gap) = self.gap(system) {
                text += &format!("| {} | {gap} |\n", system.name());
            }
        }
        if let Some(gap) = Spread::of(self.handovers_ms.iter().copied()) {
            text += &format!("| Synod, stopped with SIGTERM | {gap} |\n");
        }
        if let Some(percent) = self.idle_percent {
            text += &format!("\nThree idle replicas of Synod take {percent:.1} % of a core.\n");
        }
        text
    }

    pub(crate) fn json(&self) -> Value {
        let mut json = Map::new();
        let mut put = |name: String, value: Option<Spread>| {
            json.insert(name, json!(value.map(|value| value.median)));
        };
        for load in LOADS {
            for (index, (ratio, figure, _)) in FIGURES.into_iter().enumerate() {
                let (ratio, figure) = (name(load, ratio), name(load, figure));
                put(
                    format!("{figure}_{}", load.key),
                    self.figure(load, System::Synod, index),
                );
                put(
                    format!("{ratio}_ratio_{}", load.key),
                    self.ratio(load, System::Etcd, index),
                );
                put(
                    format!("{ratio}_ratio_older_{}", load.key),
                    self.ratio(load, System::Older, index),
                );
            }
        }
        if let Some(gap) = self.gap(System::Synod) {
            json.insert("failover_ms_median".to_owned(), json!(gap.median));
            json.insert("failover_ms_worst".to_owned(), json!(gap.max));
        }
        if let Some(gap) = Spread::of(self.handovers_ms.iter().copied()) {
            json.insert("handover_ms_median".to_owned(), json!(gap.median));
            json.insert("handover_ms_worst".to_owned(), json!(gap.max));
        }
        json.insert("idle_cpu_percent".to_owned(), json!(self.idle_percent));
        json.into()
    }

    /// An error if anything failed.
    pub(crate) fn verdict(&self) -> Result<(), Failure> {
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
        let mut results = Results::default();
        for (etcd, synod) in [(10.0, 100.0), (1.0, 20.0), (100.0, 800.0)] {
            let round = vec![(System::Synod, [synod; 5]), (System::Etcd, [etcd; 5])];
            results.add(LOADS[2], round);
        }
        let ratio = results.ratio(LOADS[2], System::Etcd, 0);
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
