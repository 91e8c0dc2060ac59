//! T14: the log's time does not run ahead of the true time, whoever leads and however wall clocks leap, unless most
//! replicas started under clocks that were ahead. And the watermark passes a transaction only ten minutes after its
//! begin. Times without a leader are subtracted, until a leader has served for 45 seconds: by then every service could
//! ask.
//!
//! The other checkers believe the system's watermark when they judge what has "expired". So this one compares it with
//! the true time.

use super::{Check, require};
use crate::clocks::true_wall;
use crate::schedule::Micros;
use std::collections::{BTreeMap, BTreeSet};
use synod_coordinator_core::machine::Machine;
use synod_coordinator_core::paxos::Ballot;
use synod_proto::ids::{ReplicaId, UnixMillis};
use synod_proto::limits::WATERMARK_LAG_MS_DEFAULT;

/// How far true clocks and their rounding may differ, added up.
const TOLERANCE_MS: u64 = 1_000;

/// After so long without a leader, the time in between does not count.
const OUTAGE_US_MIN: Micros = 5_000_000;

/// How long one leader has to serve until every service had time to ask it: a minute, by a fast clock.
const CALM_US: Micros = 45_000_000;

/// A clock that is ahead for so long is believed.
const BELIEVED_AFTER_US: Micros = 3_600_000_000;

/// The replica that served last, by the highest ballot.
#[derive(Clone, Copy, Debug)]
struct Office {
    ballot: Ballot,
    since: Micros,
    seen_at: Micros,
}

/// Compares the log's time with the true time.
#[derive(Debug, Default)]
pub struct ClockChecker {
    /// Replicas that ever started under a wall clock that was ahead, or had one for so long that they believe it: a
    /// leader remembers what it heard.
    ahead: BTreeSet<ReplicaId>,
    /// Since when a replica's wall clock is ahead. The replica follows it at most a quarter faster than time passes.
    leapt_at: BTreeMap<ReplicaId, Micros>,
    /// How much a majority may have gained so.
    gained_ms: u64,
    /// Whether a majority of the voters may ever have agreed on a time that was not there yet.
    pub is_beyond_trust: bool,
    /// How many microseconds a second the replicas' monotonic clocks gain at most.
    pub drift_ppm_max: u32,
    office: Option<Office>,
    /// The times without a leader, until one has served for long.
    outages: Vec<(Micros, Micros)>,
    watermark: UnixMillis,
}

impl ClockChecker {
    /// A replica's wall clock shows this much more than the truth from now on.
    pub fn on_wall_clock(&mut self, now: Micros, id: ReplicaId, offset_ms: i64) {
        self.look_at_leaps(now);
        if offset_ms > 0 {
            self.leapt_at.entry(id).or_insert(now);
        } else {
            self.leapt_at.remove(&id);
        }
    }

    /// A replica's process starts, and its wall clock shows this much more than the truth.
    pub fn on_started(&mut self, id: ReplicaId, offset_ms: i64) {
        if offset_ms > 0 {
            self.ahead.insert(id);
        }
    }

    fn look_at_leaps(&mut self, now: Micros) {
        let leapt_for = self.leapt_at.iter().map(|(id, at)| (*id, now - at));
        for (id, leapt_us) in leapt_for {
            self.gained_ms = self.gained_ms.max(leapt_us / 4_000);
            if leapt_us >= BELIEVED_AFTER_US * 3 / 4 {
                self.ahead.insert(id);
            }
        }
    }

    pub fn on_serving(&mut self, now: Micros, ballot: Ballot) {
        let since = match self.office {
            Some(office) if ballot < office.ballot => return,
            Some(office) if now - office.seen_at > OUTAGE_US_MIN => {
                self.outages.push((office.seen_at, now));
                now
            }
            Some(office) if ballot == office.ballot => office.since,
            _ => now,
        };
        let seen_at = now;
        self.office = Some(Office {
            ballot,
            since,
            seen_at,
        });
        if now - since >= CALM_US {
            self.outages.clear();
        }
    }

    /// For how long there was a leader since `begun`.
    fn served_ms(&self, now: Micros, begun: UnixMillis) -> u64 {
        let away =
            |(from, to): &(Micros, Micros)| true_wall(*to).0.saturating_sub(true_wall(*from).0.max(begun.0));
        let away_ms: u64 = self.outages.iter().map(away).sum();
        true_wall(now).0.saturating_sub(begun.0).saturating_sub(away_ms)
    }

    /// After each turn of a replica. A replica with a fast monotonic clock moves a peer's last known time on too far.
    pub fn after_turn(&mut self, now: Micros, voters: &BTreeSet<ReplicaId>, reference: &Machine) -> Check {
        self.look_at_leaps(now);
        self.is_beyond_trust |= 2 * self.ahead.intersection(voters).count() >= voters.len();
        let drift_ms = now / 1_000 * u64::from(self.drift_ppm_max) / 1_000_000;
        let latest = true_wall(now).plus(TOLERANCE_MS + drift_ms + self.gained_ms);
        let before = core::mem::replace(&mut self.watermark, reference.watermark());
        if self.is_beyond_trust {
            return Ok(());
        }
        require(reference.stamp() <= latest, || {
            format!(
                "the log's stamp is {} ms ahead of the time, by the clocks of {:?}",
                reference.stamp().0 - true_wall(now).0,
                self.ahead
            )
        })?;
        require(
            reference.watermark() <= latest.minus(WATERMARK_LAG_MS_DEFAULT),
            || {
                format!(
                    "the watermark is {} ms behind the time, and should be {WATERMARK_LAG_MS_DEFAULT} or more",
                    true_wall(now).0.saturating_sub(reference.watermark().0)
                )
            },
        )?;
        // Before the first watermark nobody was told anything.
        if before == reference.watermark() || before == UnixMillis(0) {
            return Ok(());
        }
        let served_ms = self.served_ms(now, reference.watermark());
        // Leaders that follow each other too soon move the watermark by their own clocks, each for up to a minute.
        let back_at = self.outages.first().map_or(now, |(_, to)| *to);
        let paced_ms = ((now - back_at) / 1_000).max(60_000);
        let paced_drift_ms = paced_ms * u64::from(self.drift_ppm_max) / 1_000_000;
        require(
            served_ms + TOLERANCE_MS + paced_drift_ms + self.gained_ms >= WATERMARK_LAG_MS_DEFAULT,
            || {
                format!(
                    "the watermark has passed what began when there was a leader for {served_ms} ms since, after one was missing"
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

    /// Looks at a log whose last stamp is so far ahead of the time.
    fn look(checker: &mut ClockChecker, ahead_ms: u64) -> Check {
        look_at(checker, ahead_ms, WATERMARK_LAG_MS_DEFAULT)
    }

    fn look_at(checker: &mut ClockChecker, ahead_ms: u64, lag_ms: u64) -> Check {
        let mut machine = Machine::default();
        let stamp = true_wall(NOW).plus(ahead_ms);
        let entry = entry::encode(stamp, stamp.minus(lag_ms), &[]);
        machine.apply(Slot(1), &entry).expect("an entry");
        checker.after_turn(NOW, &voters(), &machine)
    }

    /// T9: found where `WatermarkAheadOfLag` is planted.
    #[test]
    fn t9_a_watermark_before_its_time_is_found() {
        let mut checker = ClockChecker::default();
        assert!(look_at(&mut checker, 0, 60_000).is_err());
        assert_eq!(
            look_at(&mut checker, 0, WATERMARK_LAG_MS_DEFAULT - TOLERANCE_MS),
            Ok(())
        );
    }

    /// T14: found where `StampedByOneClock` is planted.
    #[test]
    fn t14_a_stamp_ahead_of_the_time_is_found() {
        let mut checker = ClockChecker::default();
        assert_eq!(look(&mut checker, TOLERANCE_MS), Ok(()));
        assert!(look(&mut checker, TOLERANCE_MS + 1).is_err());
        checker.on_started(ReplicaId(1), 3_600_000);
        checker.on_started(ReplicaId(2), -3_600_000);
        checker.on_wall_clock(NOW - 8_000, ReplicaId(3), 3_600_000);
        assert!(
            look(&mut checker, 3_600_000).is_err(),
            "one of three is no majority"
        );
        assert_eq!(look(&mut checker, TOLERANCE_MS + 2), Ok(()), "a quarter of 8 ms");
        checker.on_started(ReplicaId(2), 3_600_000);
        assert_eq!(look(&mut checker, 3_600_000), Ok(()), "nobody can know better");
    }

    /// A log whose watermark is set to so many milliseconds behind the time, and then checked.
    fn log() -> impl FnMut(&mut ClockChecker, Micros, u64) -> Check {
        let mut machine = Machine::default();
        let mut slot = 0;
        move |checker, now, lag_ms| {
            slot += 1;
            let stamp = true_wall(now);
            let entry = entry::encode(stamp, stamp.minus(lag_ms), &[]);
            machine.apply(Slot(slot), &entry).expect("an entry");
            checker.after_turn(now, &voters(), &machine)
        }
    }

    /// T9: found where `LeapForgets` is planted. Time without a leader does not count until one has served a minute.
    #[test]
    fn t9_a_watermark_that_counts_an_outage_is_found() {
        const BEGAN: Micros = 3_600_000_000;
        const BACK: Micros = BEGAN + 1_800_000_000;
        let ballot = |round| Ballot {
            round,
            ..Ballot::default()
        };
        let mut watermark = log();
        let lag = WATERMARK_LAG_MS_DEFAULT;
        let after = |leap_at: Micros| {
            let mut checker = ClockChecker::default();
            (1..=60)
                .for_each(|second| checker.on_serving(BEGAN - 60_000_000 + second * 1_000_000, ballot(1)));
            (0..=(leap_at - BACK) / 1_000_000)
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
            "there was time to ask"
        );

        // With clocks that gain a fifth, and a new leader within each minute. (Found by seed 16583116192623594022.)
        let (mut checker, mut watermark) = (after(BACK + 5_000_000), log());
        checker.drift_ppm_max = 200_000;
        (6..=100).for_each(|second| checker.on_serving(BACK + second * 1_000_000, ballot(2 + second / 40)));
        assert_eq!(watermark(&mut checker, BEGAN, lag), Ok(()));
        let mut look = |gained_ms| watermark(&mut checker, BACK + 100_000_000, lag + 1_800_000 - gained_ms);
        assert_eq!(look(20_000), Ok(()));
        assert!(look(22_000).is_err());
    }
}
