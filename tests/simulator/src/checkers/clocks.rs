//! T14: log time never runs ahead of the true time, regardless of the leader and of wall clock jumps, unless
//! a majority started with clocks that were ahead. The watermark passes a transaction no earlier than ten
//! minutes after its begin. Periods without a leader are subtracted until a leader has served for 45 s, by
//! which time every service could have inquired.
//!
//! The other checkers trust the system's watermark to decide what has expired, so this one compares it with
//! the true time.

use super::{CheckKind, require};
use crate::clocks::true_wall;
use crate::schedule::Micros;
use std::collections::{BTreeMap, BTreeSet};
use synod_coordinator_core::paxos::Ballot;
use synod_coordinator_core::state_machine::StateMachine;
use synod_proto::ids::{ReplicaId, UnixMillis};
use synod_proto::limits::DEFAULT_WATERMARK_LAG_MS;

/// Total tolerance for differences between correct clocks and for rounding.
const TOLERANCE_MS: u64 = 1_000;

/// Minimum time without a leader that counts as an outage.
const MIN_OUTAGE_US: Micros = 5_000_000;

/// Time that one leader must serve until every service could have reached it: one minute on a fast clock.
const STABLE_LEADER_US: Micros = 45_000_000;

/// A clock that stays ahead for this long becomes trusted.
const TRUSTED_AFTER_US: Micros = 3_600_000_000;

/// The most recent serving leader, by highest ballot.
#[derive(Clone, Copy, Debug)]
struct LeaderTenure {
    ballot: Ballot,
    since: Micros,
    seen_at: Micros,
}

/// Compares log time with the true time.
#[derive(Debug, Default)]
pub struct ClockChecker {
    /// Replicas that ever started with a wall clock that was ahead, or had one for long enough to trust it.
    /// They stay in the set because a leader remembers the readings that it received.
    ahead: BTreeSet<ReplicaId>,
    /// Time since which each replica's wall clock has been ahead. A replica follows it at most 25% faster
    /// than real time.
    jumped_at: BTreeMap<ReplicaId, Micros>,
    /// Maximum time that a majority may have gained in this way.
    gained_ms: u64,
    /// Whether a majority of the voters may ever have agreed on a time in the future.
    pub is_majority_ahead: bool,
    /// Maximum gain of the replicas' monotonic clocks, in microseconds per second.
    pub max_drift_ppm: u32,
    tenure: Option<LeaderTenure>,
    /// Periods without a leader; cleared once one has served for long enough.
    outages: Vec<(Micros, Micros)>,
    watermark: UnixMillis,
}

impl ClockChecker {
    /// Records that a replica's wall clock is offset from the true time by `offset_ms` from now on.
    pub fn on_wall_clock(&mut self, now: Micros, id: ReplicaId, offset_ms: i64) {
        self.account_for_jumps(now);
        if offset_ms > 0 {
            self.jumped_at.entry(id).or_insert(now);
        } else {
            self.jumped_at.remove(&id);
        }
    }

    /// Records that a replica's process starts with this wall clock offset.
    pub fn on_started(&mut self, id: ReplicaId, offset_ms: i64) {
        if offset_ms > 0 {
            self.ahead.insert(id);
        }
    }

    fn account_for_jumps(&mut self, now: Micros) {
        let jump_ages = self.jumped_at.iter().map(|(id, at)| (*id, now - at));
        for (id, jump_age_us) in jump_ages {
            self.gained_ms = self.gained_ms.max(jump_age_us / 4_000);
            if jump_age_us >= TRUSTED_AFTER_US * 3 / 4 {
                self.ahead.insert(id);
            }
        }
    }

    pub fn on_serving(&mut self, now: Micros, ballot: Ballot) {
        let since = match self.tenure {
            Some(tenure) if ballot < tenure.ballot => return,
            Some(tenure) if now - tenure.seen_at > MIN_OUTAGE_US => {
                self.outages.push((tenure.seen_at, now));
                now
            }
            Some(tenure) if ballot == tenure.ballot => tenure.since,
            _ => now,
        };
        let seen_at = now;
        self.tenure = Some(LeaderTenure {
            ballot,
            since,
            seen_at,
        });
        if now - since >= STABLE_LEADER_US {
            self.outages.clear();
        }
    }

    /// Returns the time since `begun` during which there was a leader.
    fn served_ms(&self, now: Micros, begun: UnixMillis) -> u64 {
        let outage =
            |(from, to): &(Micros, Micros)| true_wall(*to).0.saturating_sub(true_wall(*from).0.max(begun.0));
        let outage_ms: u64 = self.outages.iter().map(outage).sum();
        true_wall(now).0.saturating_sub(begun.0).saturating_sub(outage_ms)
    }

    /// Checks log time and the watermark after a replica's turn. Allows for a fast monotonic clock, which
    /// extrapolates a peer's last known time too far.
    pub fn after_turn(
        &mut self,
        now: Micros,
        voters: &BTreeSet<ReplicaId>,
        reference: &StateMachine,
    ) -> CheckKind {
        self.account_for_jumps(now);
        self.is_majority_ahead |= 2 * self.ahead.intersection(voters).count() >= voters.len();
        let drift_ms = now / 1_000 * u64::from(self.max_drift_ppm) / 1_000_000;
        let latest = true_wall(now).plus(TOLERANCE_MS + drift_ms + self.gained_ms);
        let before = core::mem::replace(&mut self.watermark, reference.watermark());
        if self.is_majority_ahead {
            return Ok(());
        }
        require(reference.timestamp() <= latest, || {
            format!(
                "log time is {} ms ahead of the true time; clocks that are ahead: {:?}",
                reference.timestamp().0 - true_wall(now).0,
                self.ahead
            )
        })?;
        require(
            reference.watermark() <= latest.minus(DEFAULT_WATERMARK_LAG_MS),
            || {
                format!(
                    "the watermark is {} ms behind the true time, expected at least \
                     {DEFAULT_WATERMARK_LAG_MS}",
                    true_wall(now).0.saturating_sub(reference.watermark().0)
                )
            },
        )?;
        // Nothing was reported to services before the first watermark.
        if before == reference.watermark() || before == UnixMillis(0) {
            return Ok(());
        }
        let served_ms = self.served_ms(now, reference.watermark());
        // Leaders in quick succession each advance the watermark by their own clock, for up to a minute.
        let back_at = self.outages.first().map_or(now, |(_, to)| *to);
        let paced_ms = ((now - back_at) / 1_000).max(60_000);
        let paced_drift_ms = paced_ms * u64::from(self.max_drift_ppm) / 1_000_000;
        require(
            served_ms + TOLERANCE_MS + paced_drift_ms + self.gained_ms >= DEFAULT_WATERMARK_LAG_MS,
            || {
                format!(
                    "after an outage, the watermark passed transactions for which there was a leader \
                     for only {served_ms} ms"
                )
            },
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_coordinator_core::entry;
    use synod_coordinator_core::paxos::Slot;

    const NOW: Micros = 60_000_000;

    fn voters() -> BTreeSet<ReplicaId> {
        [1, 2, 3].map(ReplicaId).into()
    }

    /// Checks a log whose last timestamp is `ahead_ms` ahead of the true time.
    fn check(checker: &mut ClockChecker, ahead_ms: u64) -> CheckKind {
        check_with_lag(checker, ahead_ms, DEFAULT_WATERMARK_LAG_MS)
    }

    fn check_with_lag(checker: &mut ClockChecker, ahead_ms: u64, lag_ms: u64) -> CheckKind {
        let mut machine = StateMachine::default();
        let timestamp = true_wall(NOW).plus(ahead_ms);
        let entry = entry::encode(timestamp, timestamp.minus(lag_ms), &[]);
        machine.apply(Slot(1), &entry).expect("the entry is valid");
        checker.after_turn(NOW, &voters(), &machine)
    }

    /// T9: this check detects the mutation `WatermarkAheadOfLag`.
    #[test] // Covers T9.
    fn early_watermark_is_detected() {
        let mut checker = ClockChecker::default();
        assert!(check_with_lag(&mut checker, 0, 60_000).is_err());
        assert_eq!(
            check_with_lag(&mut checker, 0, DEFAULT_WATERMARK_LAG_MS - TOLERANCE_MS),
            Ok(())
        );
    }

    /// T14: this check detects the mutation `TimestampFromOneClock`.
    #[test] // Covers T14.
    fn log_time_ahead_of_true_time_is_detected() {
        let mut checker = ClockChecker::default();
        assert_eq!(check(&mut checker, TOLERANCE_MS), Ok(()));
        assert!(check(&mut checker, TOLERANCE_MS + 1).is_err());
        checker.on_started(ReplicaId(1), 3_600_000);
        checker.on_started(ReplicaId(2), -3_600_000);
        checker.on_wall_clock(NOW - 8_000, ReplicaId(3), 3_600_000);
        assert!(
            check(&mut checker, 3_600_000).is_err(),
            "one of three is not a majority"
        );
        assert_eq!(check(&mut checker, TOLERANCE_MS + 2), Ok(()), "a quarter of 8 ms");
        checker.on_started(ReplicaId(2), 3_600_000);
        assert_eq!(
            check(&mut checker, 3_600_000),
            Ok(()),
            "a majority that is ahead cannot be detected"
        );
    }

    /// Returns a function that sets a log's watermark to a given lag behind the true time and checks it.
    fn log() -> impl FnMut(&mut ClockChecker, Micros, u64) -> CheckKind {
        let mut machine = StateMachine::default();
        let mut slot = 0;
        move |checker, now, lag_ms| {
            slot += 1;
            let timestamp = true_wall(now);
            let entry = entry::encode(timestamp, timestamp.minus(lag_ms), &[]);
            machine.apply(Slot(slot), &entry).expect("the entry is valid");
            checker.after_turn(now, &voters(), &machine)
        }
    }

    /// T9: this check detects the mutation `WatermarkJumpsAfterOutage`. Time without a leader does not count until one has
    /// served for a minute.
    #[test] // Covers T9.
    fn watermark_that_counts_an_outage_is_detected() {
        const BEGAN: Micros = 3_600_000_000;
        const BACK: Micros = BEGAN + 1_800_000_000;
        let ballot = |round| Ballot {
            round,
            ..Ballot::default()
        };
        let mut watermark = log();
        let lag = DEFAULT_WATERMARK_LAG_MS;
        let after = |jump_at: Micros| {
            let mut checker = ClockChecker::default();
            (1..=60)
                .for_each(|second| checker.on_serving(BEGAN - 60_000_000 + second * 1_000_000, ballot(1)));
            (0..=(jump_at - BACK) / 1_000_000)
                .for_each(|second| checker.on_serving(BACK + second * 1_000_000, ballot(2)));
            checker
        };
        let mut checker = after(BACK + 5_000_000);
        assert_eq!(watermark(&mut checker, BEGAN, lag), Ok(()));
        assert_eq!(watermark(&mut checker, BACK + 5_000_000, lag + 1_800_000), Ok(()));
        assert!(watermark(&mut checker, BACK + 5_000_000, lag).is_err());
        let mut checker = after(BACK + 60_000_000);
        assert_eq!(watermark(&mut checker, BACK + 59_000_000, lag), Ok(()));
        assert_eq!(
            watermark(&mut checker, BACK + 60_000_000, lag),
            Ok(()),
            "services had time to inquire"
        );

        // Clocks that run 20% fast, and a new leader within each minute. (Found by seed
        // 16583116192623594022.)
        let (mut checker, mut watermark) = (after(BACK + 5_000_000), log());
        checker.max_drift_ppm = 200_000;
        (6..=100).for_each(|second| checker.on_serving(BACK + second * 1_000_000, ballot(2 + second / 40)));
        assert_eq!(watermark(&mut checker, BEGAN, lag), Ok(()));
        let mut check = |gained_ms| watermark(&mut checker, BACK + 100_000_000, lag + 1_800_000 - gained_ms);
        assert_eq!(check(20_000), Ok(()));
        assert!(check(22_000).is_err());
    }
}
