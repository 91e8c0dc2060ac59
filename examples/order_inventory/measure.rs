//! Statistics computed from timestamps: latency percentiles and commit stalls.

use std::time::{Duration, Instant};

use serde::Serialize;

/// Order latency from begin to outcome, including retries, in milliseconds.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub(crate) struct LatencyPercentiles {
    pub(crate) p50: f64,
    pub(crate) p99: f64,
    pub(crate) max: f64,
}

/// Returns nearest-rank percentiles, or zeros if `durations` is empty.
pub(crate) fn latency(mut durations: Vec<Duration>) -> LatencyPercentiles {
    durations.sort_unstable();
    let rank = |percent: usize| {
        let rank = (durations.len() * percent).div_ceil(100).max(1);
        durations.get(rank - 1).copied().unwrap_or_default()
    };
    LatencyPercentiles {
        p50: millis(rank(50)),
        p99: millis(rank(99)),
        max: millis(rank(100)),
    }
}

/// Returns the longest gap between consecutive commits, among the gaps that end after `since` and begin
/// before `until`. Returns `None` if there is no commit before `since` or none after it. Given the times of
/// one kill and the next, this measures the commit stall, even if a response that was in flight during the
/// kill arrives just after it.
pub(crate) fn longest_gap(
    commits: &[Instant],
    since: Option<Instant>,
    until: Option<Instant>,
) -> Option<Duration> {
    let mut commits = commits.to_vec();
    commits.sort_unstable();
    commits
        .windows(2)
        .filter(|pair| since.is_none_or(|since| pair[1] > since))
        .filter(|pair| until.is_none_or(|until| pair[0] < until))
        .filter(|_| since.is_none_or(|since| commits[0] <= since))
        .map(|pair| pair[1] - pair[0])
        .max()
}

/// Returns the rate per second, rounded to one decimal place, or 0 if no time elapsed.
pub(crate) fn per_second(count: usize, elapsed: Duration) -> f64 {
    let count = u32::try_from(count).unwrap_or(u32::MAX);
    let seconds = elapsed.as_secs_f64();
    if seconds > 0.0 {
        (f64::from(count) / seconds * 10.0).round() / 10.0
    } else {
        0.0
    }
}

/// Converts to milliseconds, rounded to three decimal places.
pub(crate) fn millis(duration: Duration) -> f64 {
    (duration.as_secs_f64() * 1e6).round() / 1e3
}

#[cfg(test)]
mod tests {
    use super::{LatencyPercentiles, latency, longest_gap};
    use std::time::{Duration, Instant};

    #[test]
    fn latencies_by_nearest_rank() {
        let durations = (1..=200).rev().map(Duration::from_millis).collect();
        assert_eq!(
            latency(durations),
            LatencyPercentiles {
                p50: 100.0,
                p99: 198.0,
                max: 200.0
            }
        );
        assert_eq!(
            latency(vec![Duration::from_micros(1500)]),
            LatencyPercentiles {
                p50: 1.5,
                p99: 1.5,
                max: 1.5
            }
        );
        assert_eq!(latency(vec![]), LatencyPercentiles::default());
    }

    #[test]
    fn stall_is_the_longest_gap_ending_after_the_kill() {
        let start = Instant::now();
        let at = |millis: u64| start + Duration::from_millis(millis);
        // In arrival order: a 30 ms gap before the kill at 52, an in-flight response at 53, then the
        // election.
        let commits = [at(50), at(10), at(40), at(53), at(653), at(660)];
        assert_eq!(
            longest_gap(&commits, Some(at(52)), None),
            Some(Duration::from_millis(600))
        );
        assert_eq!(
            longest_gap(&commits[..3], None, None),
            Some(Duration::from_millis(30))
        );
        assert_eq!(
            longest_gap(&commits, Some(at(12)), Some(at(52))),
            Some(Duration::from_millis(30)),
            "the longer gap belongs to the next kill"
        );
        assert_eq!(
            longest_gap(&commits, Some(at(660)), None),
            None,
            "no commit after the kill"
        );
        assert_eq!(
            longest_gap(&commits, Some(at(5)), None),
            None,
            "no commit before the kill"
        );
        assert_eq!(longest_gap(&[], None, None), None);
    }
}
