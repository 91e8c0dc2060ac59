//! Shrinks a failing plan while it keeps failing the same checker, so that what remains explains the bug.
//!
//! The search is greedy and tries the largest reductions first: the time after the failure, halves and ever
//! smaller parts of the fault list (delta debugging: Zeller and Hildebrandt, *Simplifying and Isolating
//! Failure-Inducing Input*, 2002), single faults, workloads and transactions, then the time between faults
//! and their durations. It repeats until no step makes progress.

use super::Plan;
use crate::checkers::Violation;
use crate::faults::Fault;
use crate::network::NetworkConditions;
use crate::schedule::Micros;
use crate::workloads::WorkloadSizes;

/// Shrinks a plan that fails with `failure`, using `fails` to run candidates. Returns the smallest plan found
/// and its violation.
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
    // Faults after healing are never injected, so they can be dropped without a run.
    let faults_us = shrinker.plan.spec.faults_us;
    shrinker.plan.spec.schedule.retain(|(at, _)| *at < faults_us);
    while shrinker.pass() {}
    (shrinker.plan, shrinker.failure)
}

struct Shrinker<F> {
    /// The smallest failing plan so far.
    plan: Plan,
    failure: Violation,
    /// Number of successful reductions.
    kept_count: u64,
    fails: F,
}

impl<F: FnMut(&Plan) -> Option<Violation>> Shrinker<F> {
    /// Tries every reduction once. Returns whether any succeeded.
    fn pass(&mut self) -> bool {
        let kept_before = self.kept_count;
        self.end_early();
        self.drop_faults();
        self.drop_workloads();
        self.drop_load();
        self.shorten();
        self.kept_count > kept_before
    }

    /// Applies `change` and keeps the result if it fails in the same way.
    fn try_reduce(&mut self, change: impl FnOnce(&mut Plan)) -> bool {
        let mut plan = self.plan.clone();
        change(&mut plan);
        let failure = (self.fails)(&plan).filter(|failure| failure.kind() == self.failure.kind());
        let Some(failure) = failure else { return false };
        (self.plan, self.failure) = (plan, failure);
        self.kept_count += 1;
        true
    }

    /// Heals earlier, which drops the later faults.
    fn end_early(&mut self) {
        let mut step = self.plan.spec.faults_us / 2;
        while step >= 100_000 {
            let shorter = self.plan.spec.faults_us.saturating_sub(step);
            let helped = shorter > 0
                && self.try_reduce(|plan| {
                    plan.spec.faults_us = shorter;
                    plan.spec.schedule.retain(|(at, _)| *at < shorter);
                });
            step = if helped { step.min(shorter / 2) } else { step / 2 };
        }
    }

    fn drop_faults(&mut self) {
        let mut size = self.plan.spec.schedule.len().div_ceil(2);
        while size > 0 {
            let mut start = 0;
            while start < self.plan.spec.schedule.len() {
                let end = (start + size).min(self.plan.spec.schedule.len());
                let helped = self.try_reduce(|plan| drop(plan.spec.schedule.drain(start..end)));
                start = if helped { start } else { end };
            }
            size = if size == 1 { 0 } else { size.div_ceil(2) };
        }
    }

    /// Drops all optional workloads, or all except the bank, along with the faults of the removed services.
    fn drop_workloads(&mut self) {
        let draw = &self.plan.spec;
        let first_of_bank = draw.participant_count + draw.initiator_count;
        // The bank's databases are followed by a service without a database, an operator and the observer.
        let behind_bank = first_of_bank + draw.sizes.bank + 3;
        let bank_alone = WorkloadSizes {
            bank: draw.sizes.bank,
            ..WorkloadSizes::default()
        };
        for (sizes, first_removed) in [
            (WorkloadSizes::default(), first_of_bank),
            (bank_alone, behind_bank),
        ] {
            if self.plan.spec.sizes != WorkloadSizes::default() && self.plan.spec.sizes != sizes {
                self.try_reduce(|plan| {
                    plan.spec.sizes = sizes;
                    let is_there = |fault: &Fault| fault.service().is_none_or(|id| id.0 < first_removed);
                    plan.spec.schedule.retain(|(_, fault)| is_there(fault));
                });
            }
        }
    }

    fn drop_load(&mut self) {
        while self.plan.spec.transaction_count > 1 && self.try_reduce(|plan| plan.spec.transaction_count /= 2)
        {
        }
        if self.plan.spec.setup.client_network.loss_ppm > 0 {
            self.try_reduce(|plan| plan.spec.setup.client_network.loss_ppm = 0);
        }
        if self.plan.spec.awaits_watermark {
            self.try_reduce(|plan| plan.spec.awaits_watermark = false);
        }
        if self.plan.spec.majority_heal_seed.is_some() {
            self.try_reduce(|plan| plan.spec.majority_heal_seed = None);
        }
        if self.plan.spec.setup.peer_network != NetworkConditions::HEALTHY {
            self.try_reduce(|plan| plan.spec.setup.peer_network = NetworkConditions::HEALTHY);
        }
    }

    /// Moves adjacent faults closer together, which shortens any condition that one starts and the next ends.
    /// Also shortens faults that have their own duration.
    fn shorten(&mut self) {
        for index in 0..self.plan.spec.schedule.len() {
            while self.gap_before(index) > 1_000 {
                let by = self.gap_before(index) / 2;
                let helped = self.try_reduce(|plan| {
                    plan.spec.schedule[index..]
                        .iter_mut()
                        .for_each(|(at, _)| *at -= by);
                    plan.spec.faults_us -= by;
                });
                if !helped {
                    break;
                }
            }
            while length_of(&mut self.plan.spec.schedule[index].1).is_some() {
                let halve = |plan: &mut Plan| {
                    if let Some(length) = length_of(&mut plan.spec.schedule[index].1) {
                        *length /= 2;
                    }
                };
                if !self.try_reduce(halve) {
                    break;
                }
            }
        }
    }

    /// Returns the time between a fault and its predecessor. Faults are listed in generation order, which is
    /// not always time order.
    fn gap_before(&self, index: usize) -> Micros {
        let plan = &self.plan.spec.schedule;
        let earlier = if index == 0 { 0 } else { plan[index - 1].0 };
        let first_of_rest = plan[index..].iter().map(|(at, _)| *at).min().unwrap_or(0);
        first_of_rest.saturating_sub(earlier)
    }
}

impl Violation {
    /// Returns the signature that two failures of the same checker share: the message without run-specific
    /// values and without the part after a semicolon, where checkers give the expected value. It keeps
    /// shrinking from drifting to a different bug.
    pub fn kind(&self) -> String {
        let first = self.0.split(['\n', ';']).next().unwrap_or_default();
        let words = first.split_whitespace().map(|word| {
            let is_filled_in = word.chars().any(|one| one.is_ascii_digit());
            if is_filled_in { "#" } else { word }
        });
        // The `Debug` output of a value contains a brace or parenthesis, and what follows varies between
        // runs.
        let words: Vec<&str> = words
            .take_while(|word| !word.contains(['{', '(']))
            .take(MAX_KIND_WORDS)
            .collect();
        words.join(" ")
    }
}

/// Number of words in a violation's signature: as many as a checker writes before it shows values.
const MAX_KIND_WORDS: usize = 9;

/// Returns a fault's duration if it is worth shortening.
fn length_of(fault: &mut Fault) -> Option<&mut Micros> {
    match fault {
        Fault::Pause(_, length)
        | Fault::CloneReplica(_, length)
        | Fault::PauseActor(_, length)
        | Fault::SlowDisk(_, length)
        | Fault::StallLink(_, _, length)
        | Fault::CloseLink(_, _, _, length)
        | Fault::StallClientLink(_, _, length)
        | Fault::CutCalls(_, _, length)
        | Fault::CutClientLink(_, _, _, length) => Some(length).filter(|length| **length > 1_000),
        _ => None,
    }
}
