//! The leader's wall-clock time, derived from a quorum's clocks. See [`clocks`](crate::clocks).

use super::queue::CommandOrigin;
use super::rejections::invalid;
use super::{LeaderContext, LeaderState};
use crate::clocks::{DeadlineClock, is_plausible};
use alloc::format;
use synod_proto::command::Command;
use synod_proto::ids::{Gtid, UnixMillis};
use synod_proto::limits::{MAX_CLOCK_SKEW_MS, MIN_SET_BACK_MS};
use synod_proto::session::Rejection;
use synod_proto::text::AuditInfo;

impl LeaderState {
    /// Returns the log time. Neither a minority of clocks nor a clock that needs operator confirmation can
    /// advance it.
    pub(super) fn log_time(&self, cx: &LeaderContext<'_>) -> UnixMillis {
        let clock = self.paxos.quorum_clock(cx.now, cx.members);
        if_plausible(cx, clock).unwrap_or_else(|| self.clock.time(cx.now.monotonic))
    }

    /// Returns the latest plausible time. Only gtids beyond it are rejected as from the future; safety does
    /// not depend on that check. The local clock counts even after a jump, since it may be correct.
    fn latest_time(&self, cx: &LeaderContext<'_>) -> UnixMillis {
        let median = self.paxos.median_clock(cx.now, cx.members);
        let clocks = [Some(cx.now.wall), Some(cx.clock.raw()), median];
        let latest = clocks
            .into_iter()
            .filter_map(|clock| if_plausible(cx, clock))
            .max();
        latest.max(Some(self.log_time(cx))).unwrap_or_default()
    }

    /// Returns the clock for deadlines: the median of a quorum's clocks, regardless of the local one.
    /// Timestamps use the lower of the two, because the watermark must not run ahead. An abort, however, is
    /// always safe, and a leader's clock that is an hour behind would make branches hold their locks for an
    /// hour.
    pub(super) fn deadline_clock(&self, cx: &LeaderContext<'_>) -> DeadlineClock {
        let median = self.paxos.median_clock(cx.now, cx.members);
        DeadlineClock {
            median: if_plausible(cx, median).unwrap_or_else(|| self.log_time(cx)),
            latest: self.latest_time(cx),
        }
    }

    /// After a restore, proposes the end of the interval in which outcomes may be lost: the time on a
    /// quorum's clocks, unless they need operator confirmation.
    pub(super) fn close_loss_interval(&mut self, cx: &LeaderContext<'_>) {
        let machine = cx.machine;
        let is_due = self.is_serving && machine.outcomes().is_loss_open();
        if !is_due || cx.clock.unconfirmed_ms(machine.latest()).is_some() {
            return;
        }
        let median = self.paxos.median_clock(cx.now, cx.members);
        if let Some(time) = if_plausible(cx, median) {
            let time = time.max(machine.latest()).max(machine.watermark());
            let audit_info = AuditInfo::new("the leader", "a quorum's clocks agree after a restore");
            // If the queue is full, the next heartbeat retries.
            let command = Command::ConfirmClocks(time, audit_info).encode();
            let _ = self
                .queue
                .push(command, CommandOrigin::Internal, &cx.config.limits);
        }
    }

    /// Returns the time that an operator confirms: the later of the local clock and the quorum median, so
    /// that one slow clock cannot move log time back.
    pub(super) fn time_to_confirm(&self, cx: &LeaderContext<'_>) -> Result<UnixMillis, Rejection> {
        let median = self.paxos.median_clock(cx.now, cx.members);
        let time = cx.clock.raw().max(median.unwrap_or_default());
        let ahead_ms = cx.machine.watermark().0.saturating_sub(time.0);
        if ahead_ms > 0 && ahead_ms < MIN_SET_BACK_MS {
            return Err(invalid(format!(
                "log time is {} min ahead of the clocks; wait that long, because moving it back by so \
                 little could let recently expired transactions be decided again",
                ahead_ms.div_ceil(60_000)
            )));
        }
        Ok(time)
    }

    /// Rejects a gtid from the future, for which no response would be guaranteed to stay true.
    pub(super) fn check_not_from_future(&self, cx: &LeaderContext<'_>, gtid: Gtid) -> Result<(), Rejection> {
        let began_at = gtid.began_at();
        // Fast path: `latest_time` is at least this clock, and consulting all clocks per request costs 10% of
        // the leader's time.
        if if_plausible(cx, Some(cx.now.wall)).is_some_and(|own| began_at <= own.plus(MAX_CLOCK_SKEW_MS)) {
            return Ok(());
        }
        let ahead_ms = began_at.0.saturating_sub(self.latest_time(cx).0);
        if ahead_ms <= MAX_CLOCK_SKEW_MS {
            return Ok(());
        }
        // The gtid agrees with the local clock, which is awaiting operator confirmation.
        if let Some(ahead_ms) = cx.clock.unconfirmed_ms(cx.machine.latest())
            && began_at <= cx.clock.raw().plus(MAX_CLOCK_SKEW_MS)
        {
            return Err(Rejection::ClocksUnconfirmed { ahead_ms });
        }
        Err(Rejection::FromFuture { ahead_ms })
    }
}

fn if_plausible(cx: &LeaderContext<'_>, clock: Option<UnixMillis>) -> Option<UnixMillis> {
    clock.filter(|clock| is_plausible(*clock, cx.machine.latest()))
}
