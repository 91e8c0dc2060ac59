//! Counts the workers of a topic or step by what they are doing.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;

/// A worker that is connected, but neither idle nor busy, is between two requests, paused, or past its handler's timeout.
#[derive(Clone, Copy, Default)]
pub(super) struct WorkerCounts {
    pub(super) connected: usize,
    /// Those of the connected ones whose handler takes only one message.
    pub(super) without_batches: usize,
    /// Those of these whose handler is the initiator of a transaction.
    pub(super) transactional: usize,
    /// Waiting for a job.
    pub(super) idle: usize,
    /// Running a handler, within its timeout.
    pub(super) busy: usize,
}

impl WorkerCounts {
    fn are_zero(self) -> [bool; 3] {
        [self.connected, self.idle, self.busy].map(|count| count == 0)
    }
}

type Field = fn(&mut WorkerCounts) -> &mut usize;

/// Conditions may ask only whether counts are zero, because other changes wake no task.
type Condition = fn(&WorkerCounts) -> bool;

#[derive(Clone, Default)]
pub(super) struct WorkerTracker(watch::Sender<WorkerCounts>);

/// Counts a worker until it is dropped.
pub(super) struct CountGuard(WorkerTracker, Field);

impl WorkerTracker {
    pub(super) fn counts(&self) -> WorkerCounts {
        *self.0.borrow()
    }

    pub(super) fn add(&self, field: Field) -> CountGuard {
        self.change(|counts| *field(counts) += 1);
        CountGuard(self.clone(), field)
    }

    pub(super) async fn until(&self, condition: Condition) {
        _ = self.0.subscribe().wait_for(condition).await;
    }

    /// Returns once the condition has held for a whole `period`.
    pub(super) async fn until_lasting(&self, period: Duration, condition: Condition) {
        let mut counts = self.0.subscribe();
        loop {
            _ = counts.wait_for(condition).await;
            if timeout(period, counts.wait_for(|counts| !condition(counts)))
                .await
                .is_err()
            {
                return;
            }
        }
    }

    fn change(&self, change: impl FnOnce(&mut WorkerCounts)) {
        self.0.send_if_modified(|counts| {
            let before = counts.are_zero();
            change(counts);
            counts.are_zero() != before
        });
    }
}

impl Drop for CountGuard {
    fn drop(&mut self) {
        self.0.change(|counts| *self.1(counts) -= 1);
    }
}
