//! Clock handling: when a replica trusts its wall clock, and how log time is derived from the clocks of a
//! quorum.
//!
//! Safety does not depend on clocks. However, only an operator can move the watermark back, and a transaction
//! that began below it is expired. If clocks that are briefly ahead advanced the watermark, new transactions
//! would be rejected until real time caught up. Therefore:
//!
//! - After a forward jump of the wall clock, a running process slews its time (25% fast) and trusts the clock
//!   only after an hour. A jump up to the log time is accepted immediately ([`SteadyClock`]).
//! - Log time is the time that a quorum's clocks have reached ([`Leader::quorum_clock`]), so a minority
//!   cannot advance it.
//! - After an election or a jump in log time, the watermark initially advances no faster than real time
//!   ([`LogClock::watermark_at`]). This leaves time to correct clocks that were wrong when all replicas
//!   started, and a client that keeps polling learns an outcome before it expires.
//! - Log time never jumps by more than [`MAX_JUMP_MS`] unless an operator confirms the clocks.

use crate::paxos::members::Membership;
use crate::paxos::proposer::{FollowerProgress, Leader};
use crate::time::{Now, Timestamp};
use core::hash::{Hash, Hasher};
use synod_proto::ids::{Gtid, UnixMillis};
use synod_proto::limits::MAX_CLOCK_SKEW_MS;

/// Maximum jump in log time without operator confirmation, in milliseconds; it covers an outage of one week.
/// Clocks that are further ahead are trusted once an operator confirms them or they are no longer ahead.
pub(crate) const MAX_JUMP_MS: u64 = 7 * 24 * 3_600_000;

/// January 1, 2026, which no log predates. An earlier log time comes from machines whose clocks were not set,
/// and clocks are not checked against it.
const FIRST_LOG_AT: UnixMillis = UnixMillis(1_767_225_600_000);

/// Time after which a wall clock that jumped ahead is trusted, in microseconds. If a majority of clocks
/// jumped, correct them within 40 minutes: by then the slewed time has gained the entire watermark lag and
/// new transactions expire. If the jump was correct, as after a machine resumes from suspend, outcomes are
/// retained that much longer.
const TRUSTED_AFTER_US: u64 = 3_600_000_000;

/// Maximum lag of an idle log behind the clocks, in milliseconds. A new leader checks the clocks against the
/// log.
const STALE_MS: u64 = 24 * 3_600_000;

const _: () = assert!(STALE_MS < MAX_JUMP_MS / 2);

/// A timestamp that exceeds the elapsed time by more than this, in milliseconds, counts as a jump. Elapsed
/// time is increased by 25%, because the monotonic clock may be that slow.
const JUMP_THRESHOLD_MS: u64 = 5_000;

/// Clock jumps larger than this, in milliseconds, are reported to operators.
const NOTABLE_MS: u64 = 60_000;

/// A leader whose heartbeat is this late, in microseconds, was paused. The watermark is then paced as for a
/// new leader.
const PAUSE_THRESHOLD_US: u64 = 2_000_000;

/// Returns the maximum plausible advance of a wall clock, in milliseconds, during `passed_us` of monotonic
/// time.
const fn plausible_ms(passed_us: u64) -> u64 {
    (passed_us + passed_us / 4) / 1_000
}

/// The machine's wall clock with forward jumps filtered out.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SteadyClock {
    /// Latest raw reading of the wall clock.
    raw: UnixMillis,
    trusted: UnixMillis,
    /// Reference point for elapsed time: a monotonic instant and the trusted wall time at that instant.
    since: (Timestamp, UnixMillis),
    /// When the trusted time last equaled the raw reading.
    agreed_at: Timestamp,
    /// Whether the current jump has been reported.
    is_reported: bool,
}

impl SteadyClock {
    /// Creates the clock at process start, trusting the machine's wall clock.
    pub(crate) fn new(now: Now) -> Self {
        Self {
            raw: now.wall,
            trusted: now.wall,
            since: (now.monotonic, now.wall),
            agreed_at: now.monotonic,
            is_reported: false,
        }
    }

    /// Returns the trusted time. A jump up to `reached`, the log time, is accepted, because the clock was
    /// behind.
    pub(crate) fn read(&mut self, now: Now, reached: UnixMillis) -> Now {
        let (at, time) = self.since;
        let expected = time.plus(plausible_ms(now.monotonic.since(at)));
        let is_old = now.monotonic.since(self.agreed_at) >= TRUSTED_AFTER_US;
        let wall = match is_old {
            true => now.wall,
            false => now.wall.min(expected.max(reached)),
        };
        if wall == now.wall {
            self.agreed_at = now.monotonic;
            self.is_reported = false;
        }
        // Keep the reference point while time advances as expected, so that rounding loses no time.
        if wall != expected {
            self.since = (now.monotonic, wall);
        }
        (self.raw, self.trusted) = (now.wall, wall);
        Now { wall, ..now }
    }

    /// Returns the latest raw reading, trusted or not.
    pub(crate) fn raw(&self) -> UnixMillis {
        self.raw
    }

    /// Returns how far the raw reading is ahead of the trusted time, in milliseconds.
    pub(crate) fn jump_ms(&self) -> u64 {
        self.raw.0 - self.trusted.0
    }

    /// Returns how far the raw reading is ahead of log time `latest`, in milliseconds, if that requires
    /// operator confirmation.
    pub(crate) fn unconfirmed_ms(&self, latest: UnixMillis) -> Option<u64> {
        (!is_plausible(self.raw, latest)).then(|| self.raw.0 - latest.0)
    }

    /// Returns the size of a notable jump in milliseconds, once per jump.
    pub(crate) fn take_jump_report(&mut self) -> Option<u64> {
        let should_report = !self.is_reported && self.jump_ms() > NOTABLE_MS;
        self.is_reported |= should_report;
        should_report.then(|| self.jump_ms())
    }
}

/// The times against which deadlines are checked.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DeadlineClock {
    /// The median of a quorum's clocks.
    pub(crate) median: UnixMillis,
    /// The latest plausible time.
    pub(crate) latest: UnixMillis,
}

impl DeadlineClock {
    /// Returns the time against which this transaction's deadline is checked. With the median alone, a
    /// transaction that began ahead of most clocks would hold its locks until they caught up.
    pub(crate) fn time_for(self, gtid: Gtid) -> UnixMillis {
        match gtid.began_at() > self.median.plus(MAX_CLOCK_SKEW_MS) {
            true => self.latest,
            false => self.median,
        }
    }
}

/// Returns whether clock reading `time` is plausible given log time `latest`.
pub(crate) fn is_plausible(time: UnixMillis, latest: UnixMillis) -> bool {
    latest < FIRST_LOG_AT || time <= latest.plus(MAX_JUMP_MS)
}

/// Returns whether a log at time `latest` has been idle for too long.
pub(crate) fn is_stale(latest: UnixMillis, now: UnixMillis) -> bool {
    latest >= FIRST_LOG_AT && now > latest.plus(STALE_MS)
}

impl Leader {
    /// Returns the minimum of the local clock and the latest time that a quorum's clocks have reached, or
    /// `None` without a quorum.
    ///
    /// If only a minority of clocks is wrong, that quorum contains a correct one, and log time does not
    /// exceed it. The median is insufficient: only three of five replicas may have responded, and two of them
    /// may be wrong.
    pub(crate) fn quorum_clock(&self, now: Now, members: &Membership) -> Option<UnixMillis> {
        let lower_count = self.clock_count(members).checked_sub(members.quorum_count())?;
        Some(now.wall.min(self.clock_above(now, lower_count, members)))
    }

    /// Returns the median of the known clocks, or `None` without a quorum.
    pub(crate) fn median_clock(&self, now: Now, members: &Membership) -> Option<UnixMillis> {
        let count = self.clock_count(members);
        (count >= members.quorum_count()).then(|| self.clock_above(now, (count - 1) / 2, members))
    }

    fn clock_count(&self, members: &Membership) -> usize {
        self.voter_progress(members).count() + 1
    }

    /// Returns the clock of rank `lower_count` (from 0, ascending) among this replica and the responsive
    /// voters. Older readings are advanced by the time elapsed since.
    fn clock_above(&self, now: Now, lower_count: usize, members: &Membership) -> UnixMillis {
        let others = || {
            let since =
                |progress: &FollowerProgress| progress.wall.plus(now.monotonic.since(progress.at) / 1000);
            self.voter_progress(members).map(since)
        };
        let clocks = || others().chain([now.wall]);
        // Avoid allocating a sorted copy: this runs for every request, and there are few replicas.
        let found = clocks().find(|one| {
            let below = clocks().filter(|other| other < one).count();
            let up_to = clocks().filter(|other| other <= one).count();
            (below..up_to).contains(&lower_count)
        });
        found.expect("the rank is less than the number of clocks")
    }
}

/// The leader's source of entry timestamps and watermarks.
#[derive(Clone, Debug)]
pub(crate) struct LogClock {
    /// Timestamp of the last entry.
    timestamp: UnixMillis,
    has_timestamp: bool,
    /// When watermark pacing started, and the watermark at that time.
    pace: (Timestamp, UnixMillis),
    entry_at: Timestamp,
}

/// For the model checker: excludes instants. See
/// [`Replica::hash_state`](crate::replica::Replica::hash_state).
impl Hash for LogClock {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.timestamp.hash(state);
    }
}

impl LogClock {
    /// Creates the clock of a new leader from the log's `timestamp` and `watermark`.
    pub(crate) fn new(now: Timestamp, timestamp: UnixMillis, watermark: UnixMillis) -> Self {
        Self {
            timestamp,
            has_timestamp: false,
            pace: (now, watermark),
            entry_at: now,
        }
    }

    /// Estimates log time without a wall clock: the last timestamp plus the elapsed time.
    pub(crate) fn time(&self, now: Timestamp) -> UnixMillis {
        self.timestamp.plus(self.idle_us(now) / 1_000)
    }

    /// Returns the time since the last entry was proposed, in microseconds.
    pub(crate) fn idle_us(&self, now: Timestamp) -> u64 {
        now.since(self.entry_at)
    }

    pub(crate) fn note_entry(&mut self, now: Timestamp) {
        self.entry_at = now;
    }

    /// Paces the watermark as after an election if the heartbeat is overdue. If this process and a majority
    /// were paused, no client could learn an outcome meanwhile, although this replica is still the leader.
    /// `watermark` is the log's.
    pub(crate) fn detect_pause(&mut self, now: Timestamp, heartbeat_at: Timestamp, watermark: UnixMillis) {
        if now.since(heartbeat_at) > PAUSE_THRESHOLD_US {
            self.pace = (now, watermark);
        }
    }

    /// Records the timestamp of the next entry. `watermark` is the log's.
    pub(crate) fn record_timestamp(&mut self, now: Timestamp, timestamp: UnixMillis, watermark: UnixMillis) {
        let passed_ms = plausible_ms(self.idle_us(now));
        // Skip jump detection for this leader's first entry: the watermark is already paced.
        if self.has_timestamp && timestamp > self.timestamp.plus(passed_ms + JUMP_THRESHOLD_MS) {
            self.pace = (now, watermark);
        }
        (self.timestamp, self.has_timestamp) = (timestamp, true);
    }

    /// Returns the watermark for an entry created now: log time minus the lag. For one lag after a jump, the
    /// watermark advances no faster than real time. By then it has passed every outcome from before the jump,
    /// so the outcome table never needs more memory than usual.
    pub(crate) fn watermark_at(
        &self,
        now: Timestamp,
        time: UnixMillis,
        watermark: UnixMillis,
        lag_ms: u64,
    ) -> UnixMillis {
        let (since, from) = self.pace;
        let paced_ms = now.since(since) / 1_000;
        let limit = match paced_ms < lag_ms {
            true => from.plus(paced_ms),
            false => time,
        };
        time.minus(lag_ms).min(limit).max(watermark)
    }
}

#[cfg(test)]
mod tests {
    use super::{FIRST_LOG_AT, MAX_JUMP_MS, SteadyClock, TRUSTED_AFTER_US, is_plausible};
    use crate::time::{Now, Timestamp};
    use synod_proto::ids::UnixMillis;

    const BEGAN: UnixMillis = FIRST_LOG_AT;
    const DAY_MS: u64 = 24 * 3_600_000;

    /// Returns the clock readings after `seconds`, with the wall clock ahead by `ahead_ms`.
    fn after(seconds: u64, ahead_ms: u64) -> Now {
        Now {
            monotonic: Timestamp(seconds * 1_000_000),
            wall: BEGAN.plus(seconds * 1_000 + ahead_ms),
        }
    }

    /// T14: the wall clock may advance by the elapsed time plus 25%, because the monotonic clock may be that
    /// slow.
    #[test] // Covers T14.
    fn transient_clock_jump_is_ignored() {
        let mut clock = SteadyClock::new(after(0, 0));
        assert_eq!(clock.read(after(10, 0), BEGAN), after(10, 0));
        for seconds in 11..=14 {
            let gained_ms = (seconds - 10) * 250;
            assert_eq!(
                clock.read(after(seconds, 400 * DAY_MS), BEGAN),
                after(seconds, gained_ms)
            );
        }
        assert_eq!(clock.take_jump_report(), Some(400 * DAY_MS - 1_000));
        assert_eq!(clock.take_jump_report(), None, "once");
        assert_eq!(clock.read(after(15, 0), BEGAN), after(15, 0));
        assert_eq!(clock.jump_ms(), 0);
    }

    /// T14: a clock that started behind may jump to the log time. A clock that stays ahead is eventually
    /// trusted.
    #[test] // Covers T14.
    fn clock_jump_is_trusted_after_an_hour_or_up_to_log_time() {
        let mut clock = SteadyClock::new(after(0, 0));
        let reached = BEGAN.plus(DAY_MS);
        assert_eq!(clock.read(after(1, DAY_MS - 1_000), reached).wall, reached);
        let hour = TRUSTED_AFTER_US / 1_000_000;
        let jumped = |seconds| after(seconds, 5 * DAY_MS);
        for seconds in 2..=hour {
            assert!(clock.read(jumped(seconds), reached).wall < BEGAN.plus(2 * DAY_MS));
        }
        assert_eq!(clock.read(jumped(hour + 1), reached), jumped(hour + 1));
    }

    /// T14: a clock may be at most one week ahead of the log. A log time in 1970 does not constrain clocks.
    #[test] // Covers T14.
    fn clocks_far_ahead_of_the_log_are_not_plausible() {
        assert!(is_plausible(BEGAN.plus(MAX_JUMP_MS), BEGAN));
        assert!(!is_plausible(BEGAN.plus(MAX_JUMP_MS + 1), BEGAN));
        assert!(is_plausible(BEGAN, UnixMillis(5)));
    }
}
