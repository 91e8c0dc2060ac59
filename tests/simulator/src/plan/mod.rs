//! Simulation plans: a run as a human-readable, editable file.
//!
//! A [`Plan`] contains everything that defines a run: the world's configuration (including the seed for the
//! remaining randomness, such as delays) and the fault schedule. A seed is shorter, but produces a different
//! run whenever the generator changes; a plan keeps its configuration and faults. The workloads' actions
//! still derive from the plan's seed, so a saved plan tests a kind of run rather than one fixed order of
//! events, and each bug also needs its own test. Regression plans for past bugs live in
//! `tests/simulator/regressions/` and are replayed by `./tests/run --simulator`.
//!
//! | task | where |
//! |---|---|
//! | running a plan and catching panics | [`runner`] |
//! | shrinking a failing plan | [`shrink`] |
//! | statistics over many runs | [`stats`] |
//! | the binary | `src/bin/sim` |

pub mod runner;
pub mod seed;
pub mod shrink;
pub mod stats;

use crate::faults::Fault;
use crate::run::RunSpec;
use crate::schedule::Micros;
use crate::trace::TraceDetail;
use serde::{Deserialize, Serialize};

/// A simulation plan. Its file holds a JSON object followed by one fault per line:
/// `[500000,{"pause":[1,2000000]}]`. A fault's fields appear in the order in which [`Fault`] declares them.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Plan {
    /// Human-readable description of the plan and why it is kept.
    pub description: String,
    /// The commit at which the plan was written, if known.
    pub commit: Option<String>,
    /// The violation that a checker reported, if the run failed.
    pub violation: Option<String>,
    pub spec: RunSpec,
}

impl Plan {
    pub fn from_seed(seed: u64) -> Self {
        Self {
            description: format!("generated from seed {seed}"),
            commit: None,
            violation: None,
            spec: RunSpec::new(seed, TraceDetail::Hash),
        }
    }

    /// Parses the contents of a plan file.
    ///
    /// # Errors
    ///
    /// Fails if the text is not a valid plan; the error gives the line.
    pub fn parse(text: &str) -> serde_json::Result<Self> {
        let mut values = serde_json::Deserializer::from_str(text);
        let mut plan = Self::deserialize(&mut values)?;
        while values.end().is_err() {
            plan.spec.schedule.push(Deserialize::deserialize(&mut values)?);
        }
        Ok(plan)
    }

    /// Returns the contents of the plan's file.
    pub fn to_text(&self) -> String {
        let mut text = serde_json::to_string_pretty(self).expect("a plan is serializable") + "\n";
        for fault in &self.spec.schedule {
            text += &serde_json::to_string(fault).expect("a fault is serializable");
            text += "\n";
        }
        text
    }

    /// Returns the faults that are injected, with their times. Faults scheduled after healing are omitted.
    pub fn faults(&self) -> impl Iterator<Item = &(Micros, Fault)> {
        self.spec
            .schedule
            .iter()
            .filter(|(at, _)| *at < self.spec.faults_us)
    }
}
