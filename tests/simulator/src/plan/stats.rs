//! The statistics that `cargo sim` prints, aggregated over many runs.

use super::Plan;
use super::runner::RunResult;
use crate::checkers::coverage::Coverage;
use crate::run::MAX_BALLOTS_PER_MINUTE;
use crate::schedule::Micros;
use std::fmt::Write;

/// From this number of seeds on, every required coverage point must be reached.
const REQUIRED_FROM_SEEDS: u64 = 1_000;

/// Totals over many runs. A failed run contributes its coverage points but not its results.
#[derive(Clone, Debug, Default)]
pub struct SimStats {
    run_count: u64,
    failed_count: u64,
    /// Virtual time of the runs that passed.
    simulated_us: Micros,
    /// Virtual time during which faults were injected and services started new work. The rest is observation:
    /// the minute after healing, and the wait for the watermark to pass every transaction.
    under_faults_us: Micros,
    event_count: u64,
    outcome_count: u64,
    effect_count: u64,
    response_count: u64,
    max_ballots_after_healing: usize,
    points: Coverage,
}

impl SimStats {
    pub fn add(&mut self, plan: &Plan, result: &RunResult) {
        self.run_count += 1;
        match &result.result {
            Ok(report) => {
                self.simulated_us += report.length_us;
                self.under_faults_us += plan.spec.faults_us;
                self.event_count += report.event_count;
                self.outcome_count += report.outcome_count as u64;
                self.effect_count += report.effect_count as u64;
                self.response_count += report.response_count;
                self.max_ballots_after_healing =
                    self.max_ballots_after_healing.max(report.ballots_after_healing);
            }
            Err(_) => self.failed_count += 1,
        }
        self.points.add(&result.points);
    }

    /// Returns one line per required coverage point that these runs never reached. Returns nothing if there
    /// were too few runs.
    pub fn coverage_gaps(&self) -> Vec<String> {
        if self.run_count < REQUIRED_FROM_SEEDS {
            return Vec::new();
        }
        let missing = self.points.missing().into_iter();
        missing
            .map(|(group, name)| format!("never reached: {group}: {name}"))
            .collect()
    }

    /// Formats a progress line.
    pub fn progress(&self) -> String {
        format!(
            "{} runs, {:.1} simulated hours, {} failed",
            self.run_count,
            hours(self.simulated_us),
            self.failed_count
        )
    }

    pub fn to_text(&self) -> String {
        let mut text = format!(
            "{:>12.1}  simulated hours\n{:>12.1}  of them with fault injection\n",
            hours(self.simulated_us),
            hours(self.under_faults_us)
        );
        let mut line = |count: u64, what: &str| {
            // Writing to a `String` cannot fail.
            let _ = writeln!(text, "{count:>12}  {what}");
        };
        line(self.run_count, "runs");
        line(self.failed_count, "failed");
        line(self.event_count, "events");
        line(self.outcome_count, "outcomes");
        line(self.effect_count, "branches committed");
        line(
            self.response_count,
            "responses and deliveries checked against the log",
        );
        line(
            self.max_ballots_after_healing as u64,
            &format!("ballots in the minute after healing (maximum; {MAX_BALLOTS_PER_MINUTE} allowed)"),
        );
        for ((group, name), count) in self.points.counts() {
            line(count, &format!("{group}: {name}"));
        }
        text
    }
}

fn hours(length: Micros) -> f64 {
    length as f64 / 3_600_000_000.0
}
