//! Time as an input to the cores: a monotonic clock for timers, and a wall clock for values that are compared
//! across machines.

use crate::ids::UnixMillis;
use alloc::collections::{BTreeMap, BTreeSet};
use core::hash::{Hash, Hasher};
use core::time::Duration;

/// Microseconds on a monotonic clock since an arbitrary point. Meaningful only within one process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Timestamp(pub u64);

/// Hashes nothing. Model checkers let any timer fire at any time, so states that differ only in timestamps
/// are equivalent.
impl Hash for Timestamp {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}

impl Timestamp {
    #[must_use]
    pub const fn plus(self, micros: u64) -> Self {
        Self(self.0.saturating_add(micros))
    }

    /// Returns the microseconds since `earlier`, or 0 if it is later.
    #[must_use]
    pub const fn since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }

    /// Adds `duration`, saturating on overflow.
    #[must_use]
    pub fn plus_duration(self, duration: Duration) -> Self {
        self.plus(u64::try_from(duration.as_micros()).unwrap_or(u64::MAX))
    }

    /// Returns the duration since `earlier`, or zero if it is later.
    #[must_use]
    pub const fn duration_since(self, earlier: Self) -> Duration {
        Duration::from_micros(self.since(earlier))
    }
}

/// A simultaneous reading of both clocks: the time of a step. Delays use only the monotonic clock; the wall
/// clock is for deadlines and ages that involve another process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// Monotonic time, used for timers.
    pub monotonic: Timestamp,
    /// Wall-clock time, which may be wrong.
    pub wall: UnixMillis,
}

/// Time without a sign of slowness after which a [`TimeoutScale`] halves, in microseconds.
const SCALE_DECAY_US: u64 = 60_000_000;

/// A factor for timeouts that are too short for a slow machine, between 1 and `MAX_FACTOR`, which must be a power
/// of two. It doubles with every expiry but the first, and halves every minute.
#[derive(Clone, Copy, Debug, Default)]
pub struct TimeoutScale<const MAX_FACTOR: u32> {
    /// Twice the factor, or less than 2 after it has decayed completely.
    weight: u32,
    since: Timestamp,
}

impl<const MAX_FACTOR: u32> TimeoutScale<MAX_FACTOR> {
    #[must_use]
    pub fn factor(self, now: Timestamp) -> u32 {
        (self.weight_at(now) / 2).max(1)
    }

    /// Records that a timeout has expired.
    pub fn grow(&mut self, now: Timestamp) {
        self.weight = (2 * self.weight_at(now).max(1)).min(2 * MAX_FACTOR);
        self.since = now;
    }

    /// Postpones the decay, because a shorter timeout would have expired.
    pub fn hold(&mut self, now: Timestamp) {
        self.weight = self.weight_at(now);
        self.since = now;
    }

    fn weight_at(self, now: Timestamp) -> u32 {
        self.weight >> (now.since(self.since) / SCALE_DECAY_US).min(31)
    }
}

/// A timer queue with at most one timer per key, ordered by expiry.
#[derive(Clone, Debug, Hash)]
pub struct Timers<K> {
    due: BTreeSet<(Timestamp, K)>,
    set: BTreeMap<K, Timestamp>,
}

impl<K: Ord + Copy> Default for Timers<K> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K: Ord + Copy> Timers<K> {
    #[must_use]
    pub const fn new() -> Self {
        Self {
            due: BTreeSet::new(),
            set: BTreeMap::new(),
        }
    }

    /// Sets or reschedules the key's timer.
    pub fn set(&mut self, key: K, at: Timestamp) {
        if let Some(earlier) = self.set.insert(key, at) {
            self.due.remove(&(earlier, key));
        }
        self.due.insert((at, key));
    }

    pub fn cancel(&mut self, key: K) {
        if let Some(at) = self.set.remove(&key) {
            self.due.remove(&(at, key));
        }
    }

    /// Returns the earliest expiry.
    #[must_use]
    pub fn next(&self) -> Option<Timestamp> {
        self.due.first().map(|(at, _)| *at)
    }

    /// Returns the expiry of the key's timer, if it has one.
    #[must_use]
    pub fn get(&self, key: &K) -> Option<Timestamp> {
        self.set.get(key).copied()
    }

    pub fn pop_due(&mut self, now: Timestamp) -> Option<K> {
        let (at, key) = *self.due.first()?;
        if at > now {
            return None;
        }
        self.due.remove(&(at, key));
        self.set.remove(&key);
        Some(key)
    }
}
