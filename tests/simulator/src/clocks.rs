//! Simulated clocks of one machine: the monotonic clock drifts and has an arbitrary origin, and the wall
//! clock can be skewed (T14).

use crate::schedule::Micros;
use synod_coordinator_core::time::{Now, Timestamp};
use synod_proto::ids::UnixMillis;

/// True wall-clock time at the start of a run: 2026-01-01.
pub const SIMULATION_EPOCH: UnixMillis = UnixMillis(1_767_225_600_000);

/// Returns the true wall-clock time, which only checkers and machines without clock skew see.
pub fn true_wall(now: Micros) -> UnixMillis {
    SIMULATION_EPOCH.plus(now / 1000)
}

#[derive(Clone, Copy, Debug)]
pub struct SimClocks {
    booted_at: Micros,
    base: u64,
    drift_ppm: i32,
    /// Offset of the wall clock from the true time, in milliseconds.
    pub wall_offset_ms: i64,
}

impl SimClocks {
    /// Creates the clocks of a process that starts at `booted_at`. Its monotonic clock reads `base` at that
    /// time and gains `drift_ppm` microseconds per second.
    pub fn new(booted_at: Micros, base: u64, drift_ppm: i32, wall_offset_ms: i64) -> Self {
        assert!(drift_ppm.abs() < 500_000, "the clock must run forward");
        Self {
            booted_at,
            base,
            drift_ppm,
            wall_offset_ms,
        }
    }

    /// Returns the machine's clock readings at simulation time `now`.
    pub fn read(&self, now: Micros) -> Now {
        let elapsed = i128::from(now.saturating_sub(self.booted_at));
        let shown = elapsed * i128::from(1_000_000 + self.drift_ppm) / 1_000_000;
        let monotonic = Timestamp(self.base + u64::try_from(shown).expect("the clock must run forward"));
        Now {
            monotonic,
            wall: UnixMillis(true_wall(now).0.saturating_add_signed(self.wall_offset_ms)),
        }
    }

    /// Returns the earliest simulation time at which the monotonic clock reads at least `timestamp`.
    pub fn simulation_time_of(&self, timestamp: Timestamp) -> Micros {
        let shown = i128::from(timestamp.0.saturating_sub(self.base));
        let elapsed = shown * 1_000_000 / i128::from(1_000_000 + self.drift_ppm) + 1;
        self.booted_at
            .saturating_add(u64::try_from(elapsed).unwrap_or(u64::MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::SimClocks;
    use synod_coordinator_core::time::Timestamp;

    #[test]
    fn timer_on_drifting_clock_never_fires_early() {
        for drift_ppm in [-200_000, -1, 0, 1, 333, 200_000] {
            let clocks = SimClocks::new(17, 1000, drift_ppm, 0);
            for due in (1000..60_000).step_by(977) {
                let due_at = clocks.simulation_time_of(Timestamp(due));
                assert!(
                    clocks.read(due_at).monotonic >= Timestamp(due),
                    "drift {drift_ppm}, due {due}"
                );
            }
        }
    }
}
