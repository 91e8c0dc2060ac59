//! Bulk aborts, used when the outcome table is full.
//!
//! An undecided transaction holds its locks, and a full table cannot record its abort. The leader therefore
//! aborts all undecided transactions that began before a cutoff time. Only the cutoff is logged
//! ([`Command::AbortBefore`]).

use super::queue::CommandOrigin;
use super::{LeaderContext, LeaderState};
use synod_proto::command::Command;
use synod_proto::ids::{Gtid, UnixMillis};

/// Maximum age of an undecided transaction, in milliseconds, while the outcome table is full and an abort is
/// pending. Older ones are included in the bulk abort. A client that keeps retrying leaves locks held for
/// this long.
const MAX_UNDECIDED_MS: u64 = 5_000;

/// Minimum interval between bulk aborts while new abort requests keep arriving, in milliseconds.
const STEP_MS: u64 = 1_000;

/// Tracks the transactions that are waiting for a bulk abort.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct BulkAbort {
    /// Earliest and latest start times of the waiting transactions.
    began_at: Option<(UnixMillis, UnixMillis)>,
}

impl BulkAbort {
    /// Registers a transaction whose abort cannot be recorded.
    pub(super) fn want_abort(&mut self, gtid: Gtid) {
        let one = gtid.began_at();
        let (first, last) = self.began_at.unwrap_or((one, one));
        self.began_at = Some((first.min(one), last.max(one)));
    }

    /// Returns the cutoff time of the bulk abort to propose now, if one is due.
    pub(super) fn due(&self, clock: UnixMillis) -> Option<UnixMillis> {
        let (first, last) = self.began_at?;
        let all = last.plus(1);
        let time = all.min(clock.minus(MAX_UNDECIDED_MS));
        (time == all || time >= first.plus(STEP_MS)).then_some(time)
    }

    /// Called when the log has aborted all undecided transactions that began before `time`.
    pub(super) fn on_aborted_before(&mut self, time: UnixMillis) {
        self.began_at = self.began_at.filter(|(_, last)| *last >= time);
        if let Some((first, _)) = &mut self.began_at {
            *first = time.max(*first);
        }
    }
}

impl LeaderState {
    /// Proposes a bulk abort, if due, to release the locks of transactions whose aborts cannot be recorded.
    pub(super) fn abort_without_records(&mut self, cx: &LeaderContext<'_>) {
        if let Some(time) = self.bulk_abort.due(self.log_time(cx)) {
            let command = Command::AbortBefore(time).encode();
            // If the queue is full, the next heartbeat retries.
            let _ = self
                .queue
                .push(command, CommandOrigin::Internal, &cx.config.limits);
        }
    }

    /// Notifies the waiting branches and requests that a bulk abort was applied.
    pub(super) fn on_aborted_before(&mut self, cx: &mut LeaderContext<'_>) {
        let time = cx.machine.outcomes().aborted_before();
        self.bulk_abort.on_aborted_before(time);
        if !self.is_serving {
            return;
        }
        // After a restore, some of these outcomes may be lost rather than aborted. The branches inquire again
        // anyway.
        if cx.machine.outcomes().lost().is_none() {
            let inquired = self.inquiries.unresolved.take_before(time);
            self.deliveries.send_abort(inquired, cx.effects);
        }
        self.retry_parked(cx);
    }
}

#[cfg(test)]
mod tests {
    use super::{BulkAbort, MAX_UNDECIDED_MS, STEP_MS};
    use synod_proto::ids::{Gtid, UnixMillis};

    const BEGAN: UnixMillis = UnixMillis(1_700_000_000_000);

    /// Every aborted transaction had time to commit, and no later transaction is aborted.
    #[test] // Covers T14.
    fn bulk_abort_waits_and_spares_younger_transactions() {
        let mut bulk_abort = BulkAbort::default();
        let due_at = |bulk_abort: &BulkAbort, age_ms| bulk_abort.due(BEGAN.plus(MAX_UNDECIDED_MS + age_ms));
        assert_eq!(due_at(&bulk_abort, 0), None);
        for age_ms in [0, 100, 5_000] {
            bulk_abort.want_abort(Gtid::new(BEGAN.plus(age_ms), [1; 10]));
        }
        assert_eq!(due_at(&bulk_abort, STEP_MS - 1), None, "aborts are batched");
        let first = BEGAN.plus(STEP_MS);
        assert_eq!(due_at(&bulk_abort, STEP_MS), Some(first));
        bulk_abort.on_aborted_before(first);
        assert_eq!(due_at(&bulk_abort, 2 * STEP_MS - 1), None);
        let all = BEGAN.plus(5_001);
        assert_eq!(due_at(&bulk_abort, 5_001), Some(all));
        assert_eq!(due_at(&bulk_abort, 60_000), Some(all));
        bulk_abort.on_aborted_before(all);
        assert_eq!(due_at(&bulk_abort, 60_000), None);
    }
}
