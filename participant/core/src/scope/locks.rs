//! The rule that a lock precedes the snapshots that it protects (T32).
//!
//! A snapshot from before a lock's grant lacks the previous holder's writes, so that lock would exclude nothing. Times are
//! measured from the scope's begin, on a monotonic clock.

use super::TransactionScope;
use core::time::Duration;
use synod_proto::command::RequiredLock;
use synod_proto::ids::CallId;

/// Why a transaction cannot require a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockRejection {
    AfterSnapshot,
    /// The transaction would exceed the limit on required locks, or its work has finished.
    TooManyOrClosed,
}

impl TransactionScope {
    /// Records that a branch may have a snapshot from this time on.
    pub fn on_snapshot(&mut self, branch: CallId, taken_at: Duration) {
        self.snapshots.entry(branch).or_insert(taken_at);
    }

    /// Makes the commit conditional on locks. `granted_at` is zero if they are older than the scope.
    ///
    /// # Errors
    ///
    /// Returns [`LockRejection`] and leaves the state unchanged.
    pub fn require(
        &mut self,
        locks: impl Iterator<Item = RequiredLock>,
        granted_at: Duration,
    ) -> Result<(), LockRejection> {
        let mut snapshots = self.snapshots.iter();
        if snapshots.any(|(&branch, &taken_at)| taken_at < granted_at && self.has_branch(branch)) {
            return Err(LockRejection::AfterSnapshot);
        }
        match !self.is_closed && self.votes.require(locks) {
            true => Ok(()),
            false => Err(LockRejection::TooManyOrClosed),
        }
    }
}
