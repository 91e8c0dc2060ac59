//! Throughput and latency statistics of a benchmark run.

use hdrhistogram::Histogram;
use serde::Serialize;
use std::time::{Duration, Instant};

/// Maximum recordable latency, in microseconds: ten minutes.
const MAX_LATENCY_US: u64 = 600_000_000;

/// Collects statistics for a closed-loop load, in which each client starts a transaction when its previous
/// one ends. `tests/benchmarks` uses it for other systems too, so that all are measured alike.
///
/// Every transaction that starts in the measurement window counts, however late it ends. Otherwise the
/// slowest would be omitted.
#[derive(Debug)]
pub(crate) struct StatsCollector {
    since: Instant,
    last_end: Instant,
    max_gap: Duration,
    latencies_us: Histogram<u64>,
}

#[derive(Clone, Debug, Serialize)]
pub(crate) struct BenchStats {
    /// Time from the start of the measurement to the end of the last transaction.
    pub(crate) seconds: f64,
    pub(crate) transactions: u64,
    pub(crate) per_second: f64,
    pub(crate) latency_us: BenchLatency,
    /// Longest interval in which no transaction completed.
    pub(crate) max_gap_ms: f64,
}

/// Latency percentiles, in microseconds.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct BenchLatency {
    pub(crate) p50: u64,
    pub(crate) p90: u64,
    pub(crate) p99: u64,
    pub(crate) p99_9: u64,
    pub(crate) max: u64,
}

impl StatsCollector {
    /// Creates a collector that ignores the warm-up: transactions that start before `since`.
    pub(crate) fn new(since: Instant) -> Self {
        Self {
            since,
            last_end: since,
            max_gap: Duration::ZERO,
            latencies_us: Histogram::new_with_bounds(1, MAX_LATENCY_US, 3).expect("the bounds are valid"),
        }
    }

    pub(crate) fn end(&mut self, started_at: Instant, now: Instant) {
        if started_at < self.since {
            return;
        }
        self.max_gap = self.max_gap.max(now - self.last_end);
        self.last_end = now;
        let latency_us = u64::try_from((now - started_at).as_micros()).unwrap_or(u64::MAX);
        self.latencies_us.saturating_record(latency_us.max(1));
    }

    pub(crate) fn stats(&self) -> BenchStats {
        let seconds = (self.last_end - self.since).as_secs_f64();
        let transactions = self.latencies_us.len();
        #[expect(clippy::cast_precision_loss, reason = "counts stay far below 2^52")]
        let count = transactions as f64;
        let latency = |quantile| self.latencies_us.value_at_quantile(quantile);
        BenchStats {
            seconds,
            transactions,
            per_second: if transactions == 0 { 0.0 } else { count / seconds },
            latency_us: BenchLatency {
                p50: latency(0.5),
                p90: latency(0.9),
                p99: latency(0.99),
                p99_9: latency(0.999),
                max: self.latencies_us.max(),
            },
            max_gap_ms: self.max_gap.as_secs_f64() * 1e3,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// J10: slow transactions are not omitted.
    #[test] // Covers J10.
    fn latencies_are_counted_by_start_time() {
        let since = Instant::now() + Duration::from_secs(1);
        let at = |ms| since + Duration::from_millis(ms);
        let mut collector = StatsCollector::new(since);
        collector.end(since - Duration::from_millis(50), at(10));
        for (started_at, ended) in [(10, 20), (20, 520), (520, 2_000)] {
            collector.end(at(started_at), at(ended));
        }
        let stats = collector.stats();
        assert_eq!((stats.transactions, stats.per_second), (3, 1.5));
        let latency_ms = [stats.latency_us.p50, stats.latency_us.max].map(|us| us / 1_000);
        assert_eq!((latency_ms, stats.max_gap_ms), ([500, 1_480], 1_480.0));
    }
}
