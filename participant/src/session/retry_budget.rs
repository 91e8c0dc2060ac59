//! Limits the retries of transactions that an overloaded pool has refused. Without a limit, they would multiply the load.
//!
//! It is a token bucket that commits refill, like gRPC's retry throttling (gRFC A6).

use std::sync::atomic::{AtomicU32, Ordering};

/// Under a lasting overload, there is one retry for this many commits. A retry that is admitted takes the place of a new
/// transaction, and is already late.
const COMMITS_PER_RETRY: u32 = 10;

/// Number of retries that are allowed without any commit, so that a short burst fails no transaction.
const BURST_RETRIES: u32 = 100;

#[derive(Debug, Default)]
pub(crate) struct RetryBudget {
    /// The number of commits that would refill the bucket.
    spent: AtomicU32,
}

impl RetryBudget {
    pub(crate) fn on_commit(&self) {
        self.update(|spent| spent.checked_sub(1));
    }

    /// Returns whether one more retry is allowed, and counts it if so.
    pub(crate) fn try_spend(&self) -> bool {
        self.update(|spent| {
            Some(spent + COMMITS_PER_RETRY).filter(|&spent| spent <= BURST_RETRIES * COMMITS_PER_RETRY)
        })
    }

    fn update(&self, change: impl Fn(u32) -> Option<u32>) -> bool {
        self.spent
            .try_update(Ordering::Relaxed, Ordering::Relaxed, change)
            .is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::RetryBudget;

    #[test]
    fn retries_beyond_a_burst_need_commits() {
        let budget = RetryBudget::default();
        let retries_after = |commit_count| {
            (0..commit_count).for_each(|_| budget.on_commit());
            (0..1_000).filter(|_| budget.try_spend()).count()
        };
        assert_eq!([0, 0, 50, 5_000].map(retries_after), [100, 0, 5, 100]);
    }
}
