//! Measures a load: how many transactions it completes per second, and how long each of them takes.

use hdrhistogram::Histogram;
use serde::Serialize;
use std::time::{Duration, Instant};

/// The longest latency that is told apart, in microseconds: ten minutes.
const LATENCY_US_MAX: u64 = 600_000_000;

/// Counts the transactions of a closed-loop load: each client begins its next transaction when the last one has ended.
/// `tests/benchmarks` counts the writes of other systems with it too, so that all are counted alike.
///
/// Every transaction that began in the measured time counts, however late it ends: otherwise the slowest would be
/// missing.
#[derive(Debug)]
pub(crate) struct Tally {
    since: Instant,
    last_end: Instant,
    gap_max: Duration,
    latencies_us: Histogram<u64>,
}

#[derive(Clone, Debug, Serialize)]
pub(crate) struct Figures {
    /// From the beginning of the measured time to the end of the last transaction.
    pub(crate) seconds: f64,
    pub(crate) transactions: u64,
    pub(crate) per_second: f64,
    pub(crate) latency_us: Latency,
    /// The longest time in which no transaction ended.
    pub(crate) gap_ms_max: f64,
}

/// In microseconds.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Latency {
    pub(crate) p50: u64,
    pub(crate) p90: u64,
    pub(crate) p99: u64,
    pub(crate) p99_9: u64,
    pub(crate) max: u64,
}

impl Tally {
    /// Transactions that begin before `since` do not count: they warm up.
    pub(crate) fn new(since: Instant) -> Self {
        Self {
            since,
            last_end: since,
            gap_max: Duration::ZERO,
            latencies_us: Histogram::new_with_bounds(1, LATENCY_US_MAX, 3).expect("the bounds are valid"),
        }
    }

    pub(crate) fn end(&mut self, begun: Instant, now: Instant) {
        if begun < self.since {
            return;
        }
        self.gap_max = self.gap_max.max(now - self.last_end);
        self.last_end = now;
        let latency_us = u64::try_from((now - begun).as_micros()).unwrap_or(u64::MAX);
        self.latencies_us.saturating_record(latency_us.max(1));
    }

    pub(crate) fn figures(&self) -> Figures {
        let seconds = (self.last_end - self.since).as_secs_f64();
        let transactions = self.latencies_us.len();
        #[expect(clippy::cast_precision_loss, reason = "a run counts far less than 2^52")]
        let count = transactions as f64;
        let latency = |quantile| self.latencies_us.value_at_quantile(quantile);
        Figures {
            seconds,
            transactions,
            per_second: if transactions == 0 { 0.0 } else { count / seconds },
            latency_us: Latency {
                p50: latency(0.5),
                p90: latency(0.9),
                p99: latency(0.99),
                p99_9: latency(0.999),
                max: self.latencies_us.max(),
            },
            gap_ms_max: self.gap_max.as_secs_f64() * 1e3,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Nothing is left out because it was slow (J10).
    #[test]
    fn latencies_count_by_when_a_transaction_began() {
        let since = Instant::now() + Duration::from_secs(1);
        let at = |ms| since + Duration::from_millis(ms);
        let mut tally = Tally::new(since);
        tally.end(since - Duration::from_millis(50), at(10));
        for (begun, ended) in [(10, 20), (20, 520), (520, 2_000)] {
            tally.end(at(begun), at(ended));
        }
        let figures = tally.figures();
        assert_eq!((figures.transactions, figures.per_second), (3, 1.5));
        let latency_ms = [figures.latency_us.p50, figures.latency_us.max].map(|us| us / 1_000);
        assert_eq!((latency_ms, figures.gap_ms_max), ([500, 1_480], 1_480.0));
    }
}
