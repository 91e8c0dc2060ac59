//! Aborts without records, for a full register.
//!
//! A transaction without an outcome keeps its locks, and a full register has no room to record its abort. So the leader
//! aborts together all transactions that began before some time and have no outcome. The log only holds that time
//! ([`Command::AbortBefore`](synod_proto::command::Command::AbortBefore)).

use super::queue::Origin;
use super::{Context, Leadership};
use synod_proto::command::Command;
use synod_proto::ids::{Gtid, UnixMillis};

/// How long a transaction may take, in milliseconds, while the register is full and another one waits for its abort:
/// older ones without an outcome are aborted with it. A client that goes on trying leaves locks behind for so long.
const UNDECIDED_MS_MAX: u64 = 5_000;

/// The least time between two such aborts, in milliseconds, while more transactions come to wait for one.
const STEP_MS: u64 = 1_000;

/// What waits for an abort without a record.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct BulkAbort {
    /// The earliest and the latest begin of those that wait.
    began_at: Option<(UnixMillis, UnixMillis)>,
}

impl BulkAbort {
    /// This transaction is to be aborted, and there is no room for a record.
    pub(super) fn want_abort(&mut self, gtid: Gtid) {
        let one = gtid.began_at();
        let (first, last) = self.began_at.unwrap_or((one, one));
        self.began_at = Some((first.min(one), last.max(one)));
    }

    /// The time before which everything without an outcome is to be aborted now, if anything is.
    pub(super) fn due(&self, clock: UnixMillis) -> Option<UnixMillis> {
        let (first, last) = self.began_at?;
        let all = last.plus(1);
        let time = all.min(clock.minus(UNDECIDED_MS_MAX));
        (time == all || time >= first.plus(STEP_MS)).then_some(time)
    }

    /// The log has aborted everything that began before `time` and had no outcome.
    pub(super) fn on_aborted_before(&mut self, time: UnixMillis) {
        self.began_at = self.began_at.filter(|(_, last)| *last >= time);
        if let Some((first, _)) = &mut self.began_at {
            *first = time.max(*first);
        }
    }
}

impl Leadership {
    /// Frees the locks of transactions for whose aborts the register has no room.
    pub(super) fn abort_without_records(&mut self, cx: &Context<'_>) {
        if let Some(time) = self.bulk_abort.due(self.log_time(cx)) {
            let command = Command::AbortBefore(time).encode();
            // A full queue delays it to the next heartbeat.
            let _ = self.queue.push(command, Origin::Internal, &cx.config.limits);
        }
    }

    /// Tells all who wait for it that the log has aborted what began before some time and had no outcome.
    pub(super) fn on_aborted_before(&mut self, cx: &mut Context<'_>) {
        let time = cx.machine.outcomes().aborted_before();
        self.bulk_abort.on_aborted_before(time);
        if !self.is_serving {
            return;
        }
        // After a restore, some of the outcomes may be lost instead. These branches ask again anyway.
        if cx.machine.outcomes().lost().is_none() {
            let inquired = self.inquiries.unresolved.take_before(time);
            self.deliveries.tell_abort(inquired, cx.effects);
        }
        self.look_at_parked(cx);
    }
}

#[cfg(test)]
mod tests {
    use super::{BulkAbort, STEP_MS, UNDECIDED_MS_MAX};
    use synod_proto::ids::{Gtid, UnixMillis};

    const BEGAN: UnixMillis = UnixMillis(1_700_000_000_000);

    /// Everything that is aborted has had its time to commit, and nothing that began later is aborted.
    #[test]
    fn t14_what_waits_is_aborted_after_its_time_and_nothing_younger_with_it() {
        let mut bulk_abort = BulkAbort::default();
        let due_at = |bulk_abort: &BulkAbort, age_ms| bulk_abort.due(BEGAN.plus(UNDECIDED_MS_MAX + age_ms));
        assert_eq!(due_at(&bulk_abort, 0), None);
        for age_ms in [0, 100, 5_000] {
            bulk_abort.want_abort(Gtid::new(BEGAN.plus(age_ms), [1; 10]));
        }
        assert_eq!(due_at(&bulk_abort, STEP_MS - 1), None, "not one by one");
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
