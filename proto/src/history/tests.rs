//! Tests of reports, timelines and the explanations of missing records.

use super::*;
use crate::ids::ResourceId;
use alloc::string::ToString as _;
use alloc::vec;

fn call(name: &str, start_us: u32, duration_us: u32) -> TimelineSpan {
    TimelineSpan {
        name: name.into(),
        ..TimelineSpan::new(SpanKind::Call, start_us, duration_us)
    }
}

fn bottlenecks(timeline: &Timeline) -> Vec<&str> {
    let spans = timeline.bottlenecks().into_iter();
    spans.map(|span| span.name.as_str()).collect()
}

#[test]
fn nested_spans_follow_their_call_and_stay_within_it() {
    let mut nested = Timeline::default();
    nested.insert(call("late", 90, 500), Timeline::default());
    nested.insert(call("slow", 5, 80), Timeline::default());
    let mut timeline = Timeline::default();
    timeline.insert(call("parallel", 20, 60), Timeline::default());
    timeline.insert(call("outer", 10, 100), nested);
    let spans = timeline.spans.iter();
    let spans: Vec<_> = spans
        .map(|one| (one.name.as_str(), one.depth, one.start_us, one.duration_us))
        .collect();
    let expected = [
        ("outer", 0, 10, 100),
        ("slow", 1, 15, 80),
        ("late", 1, 100, 10),
        ("parallel", 0, 20, 60),
    ];
    assert_eq!(spans, expected);
    assert_eq!(bottlenecks(&timeline), ["slow"]);
}

#[test]
fn branch_that_is_open_during_slow_work_is_not_blamed_for_it() {
    let branches = |spans: &[(&str, u32, u32)]| {
        let mut timeline = Timeline::default();
        for &(name, start_us, duration_us) in spans {
            let mut span = call(name, start_us, duration_us);
            span.kind = SpanKind::Branch;
            timeline.insert(span, Timeline::default());
        }
        timeline
    };
    let mut timeline = branches(&[("orders", 0, 100)]);
    timeline.insert(call("/after", 100, 60), Timeline::default());
    assert_eq!(bottlenecks(&timeline), ["orders"]);
    timeline.insert(call("/reserve", 5, 90), branches(&[("stock", 1, 80)]));
    timeline.insert(call("/parallel", 6, 70), branches(&[("ledger", 1, 60)]));
    assert_eq!(bottlenecks(&timeline), ["stock"]);

    for (second_start_us, expected) in [(2, "orders"), (50, "/pay")] {
        let mut timeline = branches(&[("orders", 0, 100)]);
        timeline.insert(call("/reserve", 1, 40), Timeline::default());
        timeline.insert(call("/pay", second_start_us, 45), Timeline::default());
        assert_eq!(bottlenecks(&timeline), [expected]);
    }

    let timeline = branches(&[("orders", 0, 100), ("wallets", 2, 97), ("later", 90, 80)]);
    assert_eq!(bottlenecks(&timeline), ["orders", "wallets"]);
}

#[test]
fn largest_report_fits_and_keeps_the_failed_and_the_longest_spans() {
    let long = "é".repeat(1_000);
    let mut timeline = Timeline::default();
    for number in 0..1_000 {
        let span = TimelineSpan {
            resource: Some(ResourceId([0xff; 16])),
            error: (number == 3).then(|| long.clone()),
            ..call(&long, u32::MAX, if number == 500 { u32::MAX } else { number })
        };
        timeline.insert(span, Timeline::default());
    }
    let report = TransactionReport {
        labels: vec![Label::new("k".repeat(32), long.as_str()).unwrap(); 2 * MAX_LABELS],
        attempt: u32::MAX,
        previous: Some(Gtid::new(UnixMillis(1), [1; 10])),
        earlier_attempts_us: u64::MAX,
        abort_reason: long,
        timeline,
    };
    let encoded = report.clone().encode(u32::MAX).delayed_by(3).delayed_by(4);
    let (summary, _) = ReportSummary::split(encoded.as_bytes()).unwrap();
    assert_eq!((summary.work_us, summary.leader_wait_us), (u32::MAX, 7));
    assert!(TransactionReport::has_labels(encoded.as_bytes(), &report.labels));
    let Timeline { spans, omitted_count } = TransactionReport::decode(encoded.as_bytes()).unwrap().timeline;
    assert_eq!(spans.len() + omitted_count as usize, 1_000);
    assert_eq!((spans[0].duration_us, spans[1].duration_us), (3, u32::MAX));
}

#[test]
fn missing_record_is_explained_by_the_reasons_that_apply() {
    let coverage = HistoryCoverage {
        since: UnixMillis(10),
        fast_evicted_up_to: Some(UnixMillis(30)),
        notable_evicted_up_to: Some(UnixMillis(20)),
        followed_up_to: 0,
    };
    let explain = |began_at, outcome| {
        let gtid = Gtid::new(UnixMillis(began_at), [0; 10]);
        coverage.explain_missing(gtid, Some(outcome), |time| time.0.to_string())
    };
    assert_eq!(
        explain(25, Outcome::Committed),
        "fast commits decided up to 30 were evicted"
    );
    assert_eq!(
        explain(5, Outcome::Aborted),
        "a change of leader clears it, and the current leader took over at 10; slow, aborted and \
         retried transactions decided up to 20 were evicted"
    );
}

#[test]
fn root_failure_is_in_the_deepest_call_that_was_not_discarded() {
    let span = |kind, depth, error: &str| TimelineSpan {
        depth,
        error: Some(error.into()).filter(|error: &String| !error.is_empty()),
        ..TimelineSpan::new(kind, 0, 1)
    };
    let spans = Vec::from([
        span(SpanKind::Branch, 0, "the initiator's reason"),
        span(SpanKind::Call, 0, DISCARDED),
        span(SpanKind::Try, 1, ""),
        span(SpanKind::Branch, 1, "harmless"),
        span(SpanKind::Try, 0, ""),
        span(SpanKind::Try, 0, "optional"),
        span(SpanKind::Call, 0, "503"),
        span(SpanKind::Branch, 1, "502"),
        span(SpanKind::Call, 1, "502"),
        span(SpanKind::Branch, 2, "disk full"),
        span(SpanKind::Call, 0, "later"),
    ]);
    let mut timeline = Timeline {
        spans,
        omitted_count: 0,
    };
    assert_eq!(timeline.root_failure(), Some(&timeline.spans[9]));
    assert_eq!(
        Vec::from_iter(timeline.tries().map(|(_, can_commit)| can_commit)),
        [false, true, false]
    );
    timeline.spans.truncate(6);
    assert_eq!(timeline.root_failure(), None);
}
