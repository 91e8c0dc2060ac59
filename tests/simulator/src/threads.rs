//! Parallel execution on scoped threads.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::thread;

/// Calls `work` with 0, 1, 2 and so on, on several threads, until it returns `None`. Returns the results in
/// index order.
pub fn parallel_map<T: Send>(thread_count: usize, work: impl Fn(u64) -> Option<T> + Sync) -> Vec<T> {
    let (next, done) = (AtomicU64::new(0), Mutex::new(BTreeMap::new()));
    let count = || {
        loop {
            let number = next.fetch_add(1, Ordering::Relaxed);
            let Some(result) = work(number) else { return };
            done.lock()
                .unwrap_or_else(PoisonError::into_inner)
                .insert(number, result);
        }
    };
    thread::scope(|scope| {
        for _ in 0..thread_count {
            scope.spawn(count);
        }
    });
    let done = done.into_inner().unwrap_or_else(PoisonError::into_inner);
    done.into_values().collect()
}

/// Returns the number of available cores.
pub fn core_count() -> usize {
    thread::available_parallelism().map_or(1, usize::from)
}
