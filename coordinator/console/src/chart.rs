//! Charts of the commit rate, the commit latency and the abort rate, from differences of the replicas' counters.

use std::collections::VecDeque;
use std::time::Duration;

use maud::{Html, html};
use synod_proto::v1::StatusResponse;
use tokio::time::Instant;

use crate::widgets::{Tone, elapsed, number};

/// The period that a chart covers once the console has run for that long.
pub(crate) const MAX_WINDOW: Duration = Duration::from_secs(300);

/// Number of consecutive samples that one point averages.
const SMOOTHING_COUNT: usize = 3;

/// Size of a chart in SVG units. The browser stretches it.
const WIDTH: f64 = 300.0;
const HEIGHT: f64 = 64.0;

/// What the cluster decided between two polls.
#[derive(Clone)]
pub(crate) struct ChartSample {
    pub(crate) ended_at: Instant,
    /// Zero if no replica responded to both polls.
    duration: Duration,
    committed_count: u64,
    aborted_count: u64,
    /// The buckets that are not empty.
    latencies: Vec<LatencyBucket>,
}

#[derive(Clone, Copy)]
struct LatencyBucket {
    from_us: u64,
    up_to_us: u64,
    count: u64,
}

impl ChartSample {
    /// Sums the differences between the earlier and the later status of each replica.
    pub(crate) fn between<'a>(
        started_at: Instant,
        ended_at: Instant,
        statuses: impl Iterator<Item = (&'a StatusResponse, &'a StatusResponse)>,
    ) -> Self {
        let mut sample = Self {
            ended_at,
            duration: Duration::ZERO,
            committed_count: 0,
            aborted_count: 0,
            latencies: Vec::new(),
        };
        // The subtractions saturate, because a restart resets the counters.
        for (old, new) in statuses {
            sample.duration = ended_at - started_at;
            sample.committed_count += new.committed_count.saturating_sub(old.committed_count);
            sample.aborted_count += new.aborted_count.saturating_sub(old.aborted_count);
            let Some((old, new)) = old.commit_latency.as_ref().zip(new.commit_latency.as_ref()) else {
                continue;
            };
            let mut from_us = 0;
            for (index, (old_count, new_count)) in old.counts.iter().zip(&new.counts).enumerate() {
                // The last bucket has no upper bound.
                let up_to_us = new.bounds_us.get(index).copied().unwrap_or(from_us);
                let count = new_count.saturating_sub(*old_count);
                sample.latencies.extend((count > 0).then_some(LatencyBucket {
                    from_us,
                    up_to_us,
                    count,
                }));
                from_us = up_to_us;
            }
        }
        sample
    }
}

pub(crate) fn charts(samples: &VecDeque<ChartSample>) -> Html {
    let samples: Vec<_> = samples.iter().collect();
    let commits = series(&samples, |recent| rate(recent, |sample| sample.committed_count));
    let aborts = series(&samples, |recent| rate(recent, |sample| sample.aborted_count));
    let latency = series(&samples, |recent| quantile_us(recent, 0.99));
    html! {
        div.charts id="charts" {
            (chart("Commits", "per second", Tone::Good, &commits, format_rate))
            (chart("Commit latency", "99th percentile", Tone::Accent, &latency, |us| elapsed(rounded(us))))
            (chart("Aborted attempts", "per second", Tone::Critical, &aborts, format_rate))
        }
    }
}

/// Returns each sample's age in seconds and its value, oldest first.
fn series(
    samples: &[&ChartSample],
    value: impl Fn(&[&ChartSample]) -> Option<f64>,
) -> Vec<(f64, Option<f64>)> {
    let point = |index: usize| {
        let age = samples[samples.len() - 1].ended_at - samples[index].ended_at;
        (
            age.as_secs_f64(),
            value(&samples[index.saturating_sub(SMOOTHING_COUNT - 1)..=index]),
        )
    };
    (0..samples.len()).map(point).collect()
}

fn rate(samples: &[&ChartSample], count: impl Fn(&ChartSample) -> u64) -> Option<f64> {
    let seconds: f64 = samples.iter().map(|sample| sample.duration.as_secs_f64()).sum();
    let count: u64 = samples.iter().map(|sample| count(sample)).sum();
    (seconds > 0.0).then(|| count as f64 / seconds)
}

/// Interpolates linearly within a bucket, as Prometheus's `histogram_quantile` does.
fn quantile_us(samples: &[&ChartSample], quantile: f64) -> Option<f64> {
    let mut buckets: Vec<_> = samples.iter().flat_map(|sample| &sample.latencies).collect();
    buckets.sort_by_key(|bucket| bucket.from_us);
    let mut rank = quantile * buckets.iter().map(|bucket| bucket.count as f64).sum::<f64>();
    for same in buckets.chunk_by(|a, b| a.from_us == b.from_us) {
        let count: f64 = same.iter().map(|bucket| bucket.count as f64).sum();
        if rank <= count {
            let (from_us, up_to_us) = (same[0].from_us as f64, same[0].up_to_us as f64);
            return Some(from_us + (up_to_us - from_us) * rank / count);
        }
        rank -= count;
    }
    None
}

fn chart(
    title: &str,
    unit: &str,
    tone: Tone,
    series: &[(f64, Option<f64>)],
    format: fn(f64) -> String,
) -> Html {
    let minutes = series
        .first()
        .map_or(1.0, |(age, _)| (age / 60.0).ceil().max(1.0));
    let peak = series.iter().filter_map(|(_, value)| *value).fold(0.0, f64::max);
    let (mut line, mut area) = (String::new(), String::new());
    // A period without a value is a gap.
    for run in series
        .split(|(_, value)| value.is_none())
        .filter(|run| !run.is_empty())
    {
        let x = |age: f64| WIDTH * (1.0 - age / (60.0 * minutes));
        let y = |value: f64| HEIGHT * (1.0 - value / peak.max(f64::MIN_POSITIVE));
        let point =
            |&(age, value): &(f64, Option<f64>)| format!("{:.1} {:.1} ", x(age), y(value.unwrap_or(0.0)));
        let points: String = run.iter().map(point).collect();
        line.push_str(&format!("M{points}h0"));
        area.push_str(&format!("M{:.1} {HEIGHT} {points}V{HEIGHT}z", x(run[0].0)));
    }
    let latest = series.last().and_then(|(_, value)| *value);
    html! {
        section.card.chart.(tone) {
            h2 { (title) }
            p { strong { (latest.map_or_else(|| "–".to_owned(), format)) } " " (unit) }
            div.axis.top { @if peak > 0.0 { "peak " (format(peak)) } @else { "none in this period" } }
            svg viewBox={ "0 0 " (WIDTH) " " (HEIGHT) } preserveAspectRatio="none" aria-hidden="true" {
                path.grid d={ "M0 0H" (WIDTH) "M0 " (HEIGHT / 2.0) "H" (WIDTH) "M0 " (HEIGHT) "H" (WIDTH) } {}
                path.area d=(area) {}
                path.line d=(line) {}
            }
            div.axis { span { (minutes) " min ago" } span { "now" } }
        }
    }
}

fn format_rate(per_second: f64) -> String {
    match per_second > 0.0 && per_second < 10.0 {
        true => format!("{per_second:.1}"),
        false => number(rounded(per_second)),
    }
}

#[allow(
    clippy::cast_possible_truncation,
    reason = "the cast saturates, and the value is only displayed"
)]
fn rounded(value: f64) -> u64 {
    value.round() as u64
}
