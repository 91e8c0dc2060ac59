//! Makes a failing plan smaller while the same checker fails: what cannot be left out explains the bug.
//!
//! Greedy, in the order of how much a step can save: the time after the failure, halves of the fault list and ever
//! smaller parts of it (Zeller and Hildebrandt, *Simplifying and Isolating Failure-Inducing Input*, 2002), single
//! faults, workloads and transactions, then the time between faults and within them. Repeated until nothing helps.

use super::Plan;
use crate::checkers::Violation;
use crate::faults::Fault;
use crate::network::Weather;
use crate::schedule::Micros;
use crate::workloads::Sizes;

/// Shrinks a plan that fails with `failure`; `fails` runs a plan. Returns the smallest plan, and its failure.
pub fn shrink(
    plan: Plan,
    failure: Violation,
    fails: impl FnMut(&Plan) -> Option<Violation>,
) -> (Plan, Violation) {
    let mut shrinker = Shrinker {
        plan,
        failure,
        kept_count: 0,
        fails,
    };
    // Faults after the healing never happen: they go without a run.
    let faults_us = shrinker.plan.draw.faults_us;
    shrinker.plan.draw.plan.retain(|(at, _)| *at < faults_us);
    while shrinker.pass() {}
    (shrinker.plan, shrinker.failure)
}

struct Shrinker<F> {
    /// The smallest so far.
    plan: Plan,
    failure: Violation,
    /// How many smaller plans were kept.
    kept_count: u64,
    fails: F,
}

impl<F: FnMut(&Plan) -> Option<Violation>> Shrinker<F> {
    /// Tries everything once; returns whether anything helped.
    fn pass(&mut self) -> bool {
        let kept_before = self.kept_count;
        self.end_early();
        self.drop_faults();
        self.drop_workloads();
        self.drop_load();
        self.shorten();
        self.kept_count > kept_before
    }

    /// Keeps a changed plan if it fails in the same way.
    fn keeps_with(&mut self, change: impl FnOnce(&mut Plan)) -> bool {
        let mut plan = self.plan.clone();
        change(&mut plan);
        let failure = (self.fails)(&plan).filter(|failure| failure.kind() == self.failure.kind());
        let Some(failure) = failure else { return false };
        (self.plan, self.failure) = (plan, failure);
        self.kept_count += 1;
        true
    }

    /// Heals sooner, which drops the later faults.
    fn end_early(&mut self) {
        let mut step = self.plan.draw.faults_us / 2;
        while step >= 100_000 {
            let shorter = self.plan.draw.faults_us.saturating_sub(step);
            let helped = shorter > 0
                && self.keeps_with(|plan| {
                    plan.draw.faults_us = shorter;
                    plan.draw.plan.retain(|(at, _)| *at < shorter);
                });
            step = if helped { step.min(shorter / 2) } else { step / 2 };
        }
    }

    fn drop_faults(&mut self) {
        let mut size = self.plan.draw.plan.len().div_ceil(2);
        while size > 0 {
            let mut start = 0;
            while start < self.plan.draw.plan.len() {
                let end = (start + size).min(self.plan.draw.plan.len());
                let helped = self.keeps_with(|plan| drop(plan.draw.plan.drain(start..end)));
                start = if helped { start } else { end };
            }
            size = if size == 1 { 0 } else { size.div_ceil(2) };
        }
    }

    /// Drops all optional workloads, or all but the bank, and the faults of the services that are then gone.
    fn drop_workloads(&mut self) {
        let draw = &self.plan.draw;
        let first_of_bank = draw.participant_count + draw.initiator_count;
        // After the bank's databases come a service without one, an operator, and the stranger.
        let behind_bank = first_of_bank + draw.sizes.bank + 3;
        let bank_alone = Sizes {
            bank: draw.sizes.bank,
            ..Sizes::default()
        };
        for (sizes, first_gone) in [(Sizes::default(), first_of_bank), (bank_alone, behind_bank)] {
            if self.plan.draw.sizes != Sizes::default() && self.plan.draw.sizes != sizes {
                self.keeps_with(|plan| {
                    plan.draw.sizes = sizes;
                    let is_there = |fault: &Fault| fault.service().is_none_or(|id| id.0 < first_gone);
                    plan.draw.plan.retain(|(_, fault)| is_there(fault));
                });
            }
        }
    }

    fn drop_load(&mut self) {
        while self.plan.draw.transaction_count > 1 && self.keeps_with(|plan| plan.draw.transaction_count /= 2)
        {
        }
        if self.plan.draw.setup.lines.loss_ppm > 0 {
            self.keeps_with(|plan| plan.draw.setup.lines.loss_ppm = 0);
        }
        if self.plan.draw.is_long {
            self.keeps_with(|plan| plan.draw.is_long = false);
        }
        if self.plan.draw.core.is_some() {
            self.keeps_with(|plan| plan.draw.core = None);
        }
        if self.plan.draw.setup.weather != Weather::CALM {
            self.keeps_with(|plan| plan.draw.setup.weather = Weather::CALM);
        }
    }

    /// Moves neighbouring faults closer together, which shortens whatever one begins and the next one ends. Also
    /// shortens the faults that have a length of their own.
    fn shorten(&mut self) {
        for place in 0..self.plan.draw.plan.len() {
            while self.gap_before(place) > 1_000 {
                let by = self.gap_before(place) / 2;
                let helped = self.keeps_with(|plan| {
                    plan.draw.plan[place..].iter_mut().for_each(|(at, _)| *at -= by);
                    plan.draw.faults_us -= by;
                });
                if !helped {
                    break;
                }
            }
            while length_of(&mut self.plan.draw.plan[place].1).is_some() {
                let halve = |plan: &mut Plan| {
                    if let Some(length) = length_of(&mut plan.draw.plan[place].1) {
                        *length /= 2;
                    }
                };
                if !self.keeps_with(halve) {
                    break;
                }
            }
        }
    }

    /// A plan has its faults in the order in which they were drawn, which is not always that of time.
    fn gap_before(&self, place: usize) -> Micros {
        let plan = &self.plan.draw.plan;
        let earlier = if place == 0 { 0 } else { plan[place - 1].0 };
        let first_of_rest = plan[place..].iter().map(|(at, _)| *at).min().unwrap_or(0);
        first_of_rest.saturating_sub(earlier)
    }
}

impl Violation {
    /// What two failures of the same checker have in common: its words without the values that a run fills in, and
    /// without what follows a semicolon, where checkers say what they compared with. Shrinking must not wander from one
    /// bug to another.
    pub fn kind(&self) -> String {
        let first = self.0.split(['\n', ';']).next().unwrap_or_default();
        let words = first.split_whitespace().map(|word| {
            let is_filled_in = word.chars().any(|one| one.is_ascii_digit());
            if is_filled_in { "#" } else { word }
        });
        // Debug forms of values begin with a brace or a parenthesis somewhere: what follows differs from run to run.
        let words: Vec<&str> = words
            .take_while(|word| !word.contains(['{', '(']))
            .take(KIND_WORDS_MAX)
            .collect();
        words.join(" ")
    }
}

/// How many words of a failure tell its kind: as many as a checker writes before it shows values.
const KIND_WORDS_MAX: usize = 9;

/// How long a fault lasts, if that is worth shortening.
fn length_of(fault: &mut Fault) -> Option<&mut Micros> {
    match fault {
        Fault::Pause(_, length)
        | Fault::Double(_, length)
        | Fault::PauseActor(_, length)
        | Fault::SlowDisk(_, length)
        | Fault::Clog(_, _, length)
        | Fault::ClogLine(_, _, length)
        | Fault::CutCalls(_, _, length)
        | Fault::CutLine(_, _, _, length) => Some(length).filter(|length| **length > 1_000),
        _ => None,
    }
}
