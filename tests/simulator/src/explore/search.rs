//! Breadth-first search of a bounded model's state space, so that the first violation found has a shortest
//! trace.
//!
//! A state is a short list of numbers that a [`Model`] interprets. Visited states are stored as fingerprints,
//! each with the ids of its parent and of the action that led to it.
#![allow(clippy::disallowed_types, reason = "these maps are never iterated")]

use super::fingerprint::{of_words, scramble};
use std::collections::HashSet;
use std::fmt;
use std::time::{Duration, Instant};

pub trait Model {
    fn initial(&mut self) -> Vec<u32>;

    /// Generates all successors of a state.
    ///
    /// # Errors
    ///
    /// Fails if an enabled action itself violates an invariant, or makes the system under test panic.
    fn expand(&mut self, state: &[u32], next: &mut Successors) -> Result<(), ActionViolation>;

    /// Checks the invariants of one state.
    fn check(&mut self, state: &[u32]) -> Result<(), String>;

    /// Checks a terminal state, in which no action is enabled.
    ///
    /// # Errors
    ///
    /// Fails if the state is a deadlock, or if a required final condition does not hold.
    fn check_terminal(&mut self, state: &[u32]) -> Result<(), String>;

    fn describe(&self, action: u32) -> String;
}

/// An action that violates an invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ActionViolation {
    pub action: u32,
    pub text: String,
}

/// The successors of one state.
#[derive(Debug, Default)]
pub struct Successors {
    words: Vec<u32>,
    ends: Vec<(u32, usize)>,
}

impl Successors {
    pub fn push(&mut self, action: u32, state: impl IntoIterator<Item = u32>) {
        self.words.extend(state);
        self.ends.push((action, self.words.len()));
    }

    fn clear(&mut self) {
        self.words.clear();
        self.ends.clear();
    }
}

#[derive(Clone, Copy, Debug)]
pub struct SearchLimits {
    /// Maximum number of states to visit.
    pub max_states: usize,
    /// Maximum number of states expanded per level, chosen by fingerprint; all are still checked. A model
    /// that is too large for a complete search is thus explored to its full depth instead of only its first
    /// steps.
    pub max_width: usize,
}

impl SearchLimits {
    /// Returns a bound on the number of states only.
    pub const fn states(max_states: usize) -> Self {
        Self {
            max_states,
            max_width: usize::MAX,
        }
    }
}

#[derive(Clone, Debug)]
pub struct ExplorationReport {
    pub state_count: usize,
    /// Number of actions that produced a successor.
    pub transition_count: u64,
    /// Greatest distance of a state from the initial state.
    pub depth: usize,
    /// Number of terminal states.
    pub terminal_count: u64,
    /// Whether every reachable state was visited.
    pub is_complete: bool,
    pub elapsed: Duration,
    /// The first violation, if any.
    pub violation: Option<Counterexample>,
}

/// A violated invariant and a shortest trace that leads to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Counterexample {
    pub text: String,
    pub trace: Vec<String>,
}

impl fmt::Display for Counterexample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.text)?;
        for (index, action) in self.trace.iter().enumerate() {
            writeln!(f, "{:>4}  {action}", index + 1)?;
        }
        Ok(())
    }
}

#[derive(Debug, Default)]
struct ParentLinks {
    parents: Vec<u32>,
    actions: Vec<u32>,
}

impl ParentLinks {
    fn trace(&self, model: &impl Model, state: u32, last: Option<u32>) -> Vec<String> {
        let mut actions: Vec<u32> = last.into_iter().collect();
        let mut at = state as usize;
        while at > 0 {
            actions.push(self.actions[at]);
            at = self.parents[at] as usize;
        }
        actions.reverse();
        actions.into_iter().map(|action| model.describe(action)).collect()
    }
}

/// One level of the search: the states at the same distance from the initial state.
#[derive(Debug, Default)]
struct SearchLevel {
    words: Vec<u32>,
    /// Each state's id and the end offset of its words.
    ends: Vec<(u32, usize)>,
}

impl SearchLevel {
    fn states(&self) -> impl Iterator<Item = (u32, &[u32])> {
        let begins = std::iter::once(0).chain(self.ends.iter().map(|(_, end)| *end));
        self.ends
            .iter()
            .zip(begins)
            .map(|((number, end), begin)| (*number, &self.words[begin..*end]))
    }

    fn push(&mut self, number: u32, state: &[u32]) {
        self.words.extend_from_slice(state);
        self.ends.push((number, self.words.len()));
    }

    /// Keeps at most `max_width` of the states, chosen deterministically from their contents.
    fn thinned(self, max_width: usize) -> Self {
        if self.ends.len() <= max_width {
            return self;
        }
        let mut keys: Vec<u64> = self
            .states()
            .map(|(_, state)| scramble(of_words(state)))
            .collect();
        let (_, limit, _) = keys.select_nth_unstable(max_width);
        let limit = *limit;
        let mut kept = Self::default();
        for (number, state) in self
            .states()
            .filter(|(_, state)| scramble(of_words(state)) < limit)
        {
            kept.push(number, state);
        }
        kept
    }
}

pub fn explore(model: &mut impl Model, bound: SearchLimits) -> ExplorationReport {
    let began = Instant::now();
    let mut visited = HashSet::new();
    let mut origins = ParentLinks::default();
    let mut report = ExplorationReport {
        state_count: 1,
        transition_count: 0,
        depth: 0,
        terminal_count: 0,
        is_complete: true,
        elapsed: Duration::ZERO,
        violation: None,
    };
    let initial = model.initial();
    visited.insert(of_words(&initial));
    origins.parents.push(0);
    origins.actions.push(0);
    let mut level = SearchLevel::default();
    level.ends.push((0, initial.len()));
    level.words = initial;
    if let Err(text) = model.check(&level.words) {
        report.violation = Some(Counterexample {
            text,
            trace: Vec::new(),
        });
    }
    let mut successors = Successors::default();
    'levels: while report.violation.is_none() && !level.ends.is_empty() {
        let mut next = SearchLevel::default();
        for (number, state) in level.states() {
            successors.clear();
            if let Err(ActionViolation { action, text }) = model.expand(state, &mut successors) {
                let trace = origins.trace(model, number, Some(action));
                report.violation = Some(Counterexample { text, trace });
                break 'levels;
            }
            if successors.ends.is_empty() {
                report.terminal_count += 1;
                if let Err(text) = model.check_terminal(state) {
                    report.violation = Some(Counterexample {
                        text,
                        trace: origins.trace(model, number, None),
                    });
                    break 'levels;
                }
            }
            let mut from = 0;
            for (action, to) in &successors.ends {
                let successor = &successors.words[from..*to];
                from = *to;
                report.transition_count += 1;
                let Ok(next_number) = u32::try_from(origins.parents.len()) else {
                    break 'levels;
                };
                let key = of_words(successor);
                if visited.len() >= bound.max_states {
                    report.is_complete &= visited.contains(&key);
                    continue;
                }
                if !visited.insert(key) {
                    continue;
                }
                origins.parents.push(number);
                origins.actions.push(*action);
                if let Err(text) = model.check(successor) {
                    report.violation = Some(Counterexample {
                        text,
                        trace: origins.trace(model, next_number, None),
                    });
                    break 'levels;
                }
                next.push(next_number, successor);
            }
            if visited.len() >= bound.max_states && !report.is_complete {
                break 'levels;
            }
        }
        if !next.ends.is_empty() {
            report.depth += 1;
        }
        report.is_complete &= next.ends.len() <= bound.max_width;
        level = next.thinned(bound.max_width);
    }
    report.is_complete &= report.violation.is_none();
    report.state_count = visited.len();
    report.elapsed = began.elapsed();
    report
}
