//! Plans: one run as a file that people can read, change and keep.
//!
//! A [`Plan`] holds everything that a run is made of: the world (with the seed of all that is still random, such as
//! delays) and the list of faults with their times. A seed is short, but draws another run as soon as the code that
//! draws changes; a plan keeps its world and its faults. What the workloads do still follows from the plan's seed. So a
//! kept plan tests a kind of run, and not one order of events for ever: each bug needs a test of its own as well. Plans
//! of found bugs live in `tests/simulator/regressions/` and run in every test run.
//!
//! | what | where |
//! |---|---|
//! | running one, panics included | [`play`] |
//! | making a failing one smaller | [`shrink`] |
//! | figures over many | [`figures`] |
//! | the program | `src/bin/sim` |

pub mod figures;
pub mod play;
pub mod seed;
pub mod shrink;

use crate::faults::Fault;
use crate::run::Draw;
use crate::schedule::Micros;
use crate::trace::Detail;
use serde::{Deserialize, Serialize};

/// A file holds it as a JSON object, and then each fault on a line of its own: `[500000,{"pause":[1,2000000]}]`. The
/// fields of a fault stand in the order of [`Fault`].
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Plan {
    /// What it is and why it is kept, for people.
    pub about: String,
    /// The commit at which it was written, if that is known.
    pub commit: Option<String>,
    /// What a checker found there, if the run failed.
    pub violation: Option<String>,
    pub draw: Draw,
}

impl Plan {
    pub fn of_seed(seed: u64) -> Self {
        Self {
            about: format!("what seed {seed} drew"),
            commit: None,
            violation: None,
            draw: Draw::new(seed, Detail::Hash),
        }
    }

    /// Reads the text of a file.
    ///
    /// # Errors
    /// It is no plan; the error names the line.
    pub fn parse(text: &str) -> serde_json::Result<Self> {
        let mut values = serde_json::Deserializer::from_str(text);
        let mut plan = Self::deserialize(&mut values)?;
        while values.end().is_err() {
            plan.draw.plan.push(Deserialize::deserialize(&mut values)?);
        }
        Ok(plan)
    }

    /// The text of the file.
    pub fn to_text(&self) -> String {
        let mut text = serde_json::to_string_pretty(self).expect("a plan has a form") + "\n";
        for fault in &self.draw.plan {
            text += &serde_json::to_string(fault).expect("a fault has a form");
            text += "\n";
        }
        text
    }

    /// The faults that happen, with their times: a fault that is planned for later than the healing does not happen.
    pub fn faults(&self) -> impl Iterator<Item = &(Micros, Fault)> {
        self.draw.plan.iter().filter(|(at, _)| *at < self.draw.faults_us)
    }
}
