//! Counters and histograms for monitoring. They are local to one process and influence no decision.

use crate::paxos::Ballot;
use core::time::Duration;
use synod_proto::session::{AbortKind, Decision};
use synod_proto::time::Timestamp;

/// The inclusive upper bounds of a [`LatencyHistogram`]'s buckets, in microseconds.
pub const LATENCY_BOUNDS_US: [u64; 16] = [
    100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000,
    2_500_000, 5_000_000, 10_000_000,
];

/// A histogram of durations, with fixed buckets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LatencyHistogram {
    /// Number of samples in each bucket of [`LATENCY_BOUNDS_US`], followed by the number above the last bound.
    pub counts: [u64; LATENCY_BOUNDS_US.len() + 1],
    pub sum_us: u64,
}

impl LatencyHistogram {
    pub fn record(&mut self, latency: Duration) {
        self.record_us(u64::try_from(latency.as_micros()).unwrap_or(u64::MAX));
    }

    fn record_us(&mut self, latency_us: u64) {
        self.counts[LATENCY_BOUNDS_US.partition_point(|bound| *bound < latency_us)] += 1;
        self.sum_us = self.sum_us.saturating_add(latency_us);
    }

    /// Returns the number of samples.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }
}

/// A replica's counters since its process started.
///
/// An outcome is counted only by the leader that proposed it, when applying it creates the record. A follower,
/// a replay of the log and a later leader apply the same entry, but do not count it again.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CoreStats {
    pub committed_count: u64,
    /// In the order of [`AbortKind::ALL`].
    aborted_counts: [u64; AbortKind::ALL.len()],
    /// Time from queueing a commit for the log until it is applied.
    pub commit_latency: LatencyHistogram,
    /// Number of cycles for which this replica has chosen a victim.
    pub deadlock_count: u64,
    /// Number of ballots in which this replica has served or followed a leader.
    pub leader_change_count: u64,
    leader_ballot: Ballot,
}

impl CoreStats {
    /// Returns the number of aborts of each kind.
    pub fn aborted_counts(&self) -> impl Iterator<Item = (AbortKind, u64)> {
        AbortKind::ALL.into_iter().zip(self.aborted_counts)
    }

    /// Counts a new outcome. `queued_at` is `None` if the coordinator or an operator proposed it.
    pub(crate) fn on_outcome(&mut self, decision: &Decision, queued_at: Option<Timestamp>, now: Timestamp) {
        match decision {
            Decision::Committed => {
                self.committed_count += 1;
                if let Some(queued_at) = queued_at {
                    self.commit_latency.record_us(now.since(queued_at));
                }
            }
            Decision::Aborted(cause) => self.aborted_counts[cause.kind as usize - 1] += 1,
            Decision::Mismatch | Decision::Expired | Decision::Done => {}
        }
    }

    /// Counts a leader change, unless the replica has only regained contact with the same leader.
    pub(crate) fn on_leader(&mut self, ballot: Ballot) {
        if ballot > self.leader_ballot {
            self.leader_ballot = ballot;
            self.leader_change_count += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_bounds_are_inclusive() {
        let mut histogram = LatencyHistogram::default();
        for latency_us in [0, 100, 101, 10_000_000, 10_000_001] {
            histogram.record(Duration::from_micros(latency_us));
        }
        let expected = LatencyHistogram {
            counts: [2, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 1],
            sum_us: 20_000_202,
        };
        assert_eq!(histogram, expected);
    }
}
