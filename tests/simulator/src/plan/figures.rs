//! The figures that `cargo sim` prints: the results of many runs, added up.

use super::Plan;
use super::play::Ending;
use crate::checkers::points::Points;
use crate::run::BALLOTS_PER_MINUTE_MAX;
use crate::schedule::Micros;
use std::fmt::Write;

/// A thousand seeds must reach every required point; fewer need not.
const REQUIRED_FROM_SEEDS: u64 = 1_000;

/// The sums. A run that failed adds its points, but not its results.
#[derive(Clone, Debug, Default)]
pub struct Figures {
    run_count: u64,
    failed_count: u64,
    /// Virtual time of those that passed.
    simulated_us: Micros,
    /// How much of it passed while faults struck and services began new work. The rest is watching: the minute after a
    /// healing, and until the watermark has passed everything.
    under_faults_us: Micros,
    event_count: u64,
    outcome_count: u64,
    effect_count: u64,
    told_count: u64,
    ballots_after_healing_max: usize,
    points: Points,
}

impl Figures {
    pub fn add(&mut self, plan: &Plan, ending: &Ending) {
        self.run_count += 1;
        match &ending.result {
            Ok(report) => {
                self.simulated_us += report.length_us;
                self.under_faults_us += plan.draw.faults_us;
                self.event_count += report.event_count;
                self.outcome_count += report.outcome_count as u64;
                self.effect_count += report.effect_count as u64;
                self.told_count += report.told_count;
                self.ballots_after_healing_max =
                    self.ballots_after_healing_max.max(report.ballots_after_healing);
            }
            Err(_) => self.failed_count += 1,
        }
        self.points.add(&ending.points);
    }

    /// The required points that these runs never reached, a line each. Of a few runs none can be expected.
    pub fn gaps(&self) -> Vec<String> {
        if self.run_count < REQUIRED_FROM_SEEDS {
            return Vec::new();
        }
        let missing = self.points.missing().into_iter();
        missing
            .map(|(group, name)| format!("never reached: {group}: {name}"))
            .collect()
    }

    /// The line that shows progress.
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
            "{:>12.1}  simulated hours\n{:>12.1}  of them while faults struck\n",
            hours(self.simulated_us),
            hours(self.under_faults_us)
        );
        let mut line = |count: u64, what: &str| {
            // Writing to a string does not fail.
            let _ = writeln!(text, "{count:>12}  {what}");
        };
        line(self.run_count, "runs");
        line(self.failed_count, "failed");
        line(self.event_count, "events");
        line(self.outcome_count, "outcomes");
        line(self.effect_count, "branches took effect");
        line(self.told_count, "answers and deliveries compared with the log");
        line(
            self.ballots_after_healing_max as u64,
            &format!("ballots in the minute after healing, at most; {BALLOTS_PER_MINUTE_MAX} allowed"),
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
