//! Searches for a violation within this process.

use serde::{Deserialize, Serialize};
use std::sync::{Mutex, PoisonError};
use synod_proto::mutation::DetectionMethod;
use synod_simulator::explore::models;
use synod_simulator::panics::catch_panic;
use synod_simulator::plan::Plan;
use synod_simulator::plan::runner::run;
use synod_simulator::scenarios;
use synod_simulator::threads::parallel_map;
use synod_simulator::trace::TraceDetail;

/// State limit for explorations; far more than any mutation needs to be detected.
const MAX_STATES: usize = 2_000_000;

/// Result of a search, which a child process passes to its parent.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SearchResult {
    /// Number of seeds run, up to and including the one that failed.
    pub(crate) seed_count: u64,
    /// The failing seed and the checker's or panic's message.
    pub(crate) found: Option<(u64, String)>,
}

/// Runs one detection method. Seeds start at `first`.
pub(crate) fn detect(method: DetectionMethod, first: u64, thread_count: usize) -> SearchResult {
    let text = match method {
        DetectionMethod::Seeds(count) => return search_seeds(first, count, thread_count),
        DetectionMethod::Exploration(name) => {
            let mut all_models = models::all().into_iter();
            let model = all_models
                .find(|model| model.name == name)
                .expect("no model with this name");
            let report = model.explore(MAX_STATES);
            report.violation.map(|violation| violation.to_string())
        }
        DetectionMethod::Scenario(name) => {
            let scenario = scenarios::by_name(name).expect("no scenario with this name");
            catch_panic(scenario).flatten().err().map(|violation| violation.0)
        }
    };
    SearchResult {
        seed_count: 0,
        found: text.map(|text| (first, text)),
    }
}

/// Runs up to `max_seeds` seeds and stops at a failure. The lowest failing seed is reported, so the
/// result does not depend on the number of threads.
pub(crate) fn search_seeds(first: u64, max_seeds: u64, thread_count: usize) -> SearchResult {
    let found: Mutex<Option<(u64, String)>> = Mutex::default();
    parallel_map(thread_count, |index| {
        let lock = || found.lock().unwrap_or_else(PoisonError::into_inner);
        if index >= max_seeds || lock().is_some() {
            return None;
        }
        let plan = Plan::from_seed(first.wrapping_add(index));
        if let Err(failure) = run(&plan, TraceDetail::Hash).result {
            let mut found = lock();
            if found.as_ref().is_none_or(|(earlier, _)| index < *earlier) {
                *found = Some((index, failure.0));
            }
        }
        Some(())
    });
    let found = found.into_inner().unwrap_or_else(PoisonError::into_inner);
    SearchResult {
        seed_count: found.as_ref().map_or(max_seeds, |(index, _)| index + 1),
        found: found.map(|(index, text)| (first.wrapping_add(index), text)),
    }
}
