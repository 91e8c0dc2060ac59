//! Looking for whatever goes wrong in this process.

use serde::{Deserialize, Serialize};
use std::sync::{Mutex, PoisonError};
use synod_proto::planted::Means;
use synod_simulator::explore::worlds;
use synod_simulator::panics::caught;
use synod_simulator::plan::Plan;
use synod_simulator::plan::play::run;
use synod_simulator::scenarios;
use synod_simulator::threads::count_up;
use synod_simulator::trace::Detail;

/// Far above what any bug takes that is found there.
const STATE_COUNT_MAX: usize = 2_000_000;

/// What came of a search; a process hands it to the one that started it.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Outcome {
    /// How many seeds ran, up to the one that found something.
    pub(crate) seed_count: u64,
    /// The seed, and the words of the checker or the panic.
    pub(crate) found: Option<(u64, String)>,
}

/// Looks by one means; seeds count from `first` on.
pub(crate) fn look(means: Means, first: u64, thread_count: usize) -> Outcome {
    let text = match means {
        Means::Seeds(count) => return hunt(first, count, thread_count),
        Means::Exploration(name) => {
            let mut worlds = worlds::all().into_iter();
            let world = worlds
                .find(|world| world.name == name)
                .expect("a world of that name");
            let report = world.explore(STATE_COUNT_MAX);
            report.violation.map(|violation| violation.to_string())
        }
        Means::Scenario(name) => {
            let play = scenarios::named(name).expect("a script of that name");
            caught(play).flatten().err().map(|violation| violation.0)
        }
    };
    Outcome {
        seed_count: 0,
        found: text.map(|text| (first, text)),
    }
}

/// Runs up to `seed_count_max` seeds, until one of them shows something. Of those that do, the first counts: the result does not depend on
/// the number of threads.
pub(crate) fn hunt(first: u64, seed_count_max: u64, thread_count: usize) -> Outcome {
    let found: Mutex<Option<(u64, String)>> = Mutex::default();
    count_up(thread_count, |place| {
        let look = || found.lock().unwrap_or_else(PoisonError::into_inner);
        if place >= seed_count_max || look().is_some() {
            return None;
        }
        let plan = Plan::of_seed(first.wrapping_add(place));
        if let Err(failure) = run(&plan, Detail::Hash).result {
            let mut found = look();
            if found.as_ref().is_none_or(|(earlier, _)| place < *earlier) {
                *found = Some((place, failure.0));
            }
        }
        Some(())
    });
    let found = found.into_inner().unwrap_or_else(PoisonError::into_inner);
    Outcome {
        seed_count: found.as_ref().map_or(seed_count_max, |(place, _)| place + 1),
        found: found.map(|(place, text)| (first.wrapping_add(place), text)),
    }
}
