//! Timelines of a transaction's spans, and of the attempts of a request.

use maud::{Markup, html};
use synod_proto::ids::Gtid;
use synod_proto::v1::{HistoryRecord, SpanKind, TimelineSpan};

use super::history::{abort_cause, abort_summary};
use crate::widgets::{Tone, counted, database_name, elapsed};

/// Deeper spans are indented no further.
const MAX_INDENT: u32 = 4;

/// Renders one attempt: the transaction, and below it each call, branch and prepare.
pub(super) fn spans(record: &HistoryRecord) -> Markup {
    let ends = spans_of(record)
        .iter()
        .map(|span| u64::from(span.start_us) + u64::from(span.duration_us));
    let total_us = ends.fold(record.duration_us, u64::max);
    let timeline = record.report.as_ref().and_then(|report| report.timeline.as_ref());
    let omitted_count = timeline.map_or(0, |timeline| timeline.omitted_count);
    html! {
        div.timeline {
            (axis(total_us))
            div.span.(outcome_tone(record)) { strong { "Transaction" } (bar(0, record.duration_us, total_us)) }
            @for span in spans_of(record) {
                div.span.branch.(span_tone(span)) {
                    div data-depth=(span.depth.min(MAX_INDENT)) {
                        @let (kind, name) = describe(span);
                        span.muted { (kind) } " " (name)
                    }
                    (bar(span.start_us.into(), span.duration_us.into(), total_us))
                    @if let Some(error) = &span.error { p data-depth=(span.depth.min(MAX_INDENT)) { (error) } }
                }
            }
        }
        @if record.report.is_none() {
            p.footnote { "The initiator sent no report to this leader, so only the total time is known." }
        } @else if omitted_count > 0 {
            p.footnote { "The report omits " (counted(omitted_count.into(), "short span")) "." }
        }
    }
}

/// Renders all attempts on one axis, each with a link to its page.
pub(super) fn attempts(attempts: &[(Gtid, HistoryRecord)], current: Gtid) -> Markup {
    let first_ms = attempts
        .iter()
        .map(|(gtid, _)| gtid.began_at().0)
        .min()
        .unwrap_or_default();
    let start_us = |gtid: &Gtid| (gtid.began_at().0 - first_ms).saturating_mul(1000);
    let ends = attempts
        .iter()
        .map(|(gtid, record)| start_us(gtid).saturating_add(record.duration_us));
    let total_us = ends.max().unwrap_or_default();
    html! {
        div.timeline {
            (axis(total_us))
            @for (gtid, record) in attempts {
                @let title = match &record.report {
                    Some(report) => format!("Attempt {}", report.attempt),
                    None => "Attempt".to_owned(),
                };
                @let cause = abort_cause(None, Some(record));
                div.span.(outcome_tone(record)) {
                    div {
                        @if *gtid == current { strong { (title) } } @else { a href={ "/transactions/" (gtid.to_string()) } { (title) } }
                        span.muted { @if cause.is_some() { " aborted" } @else { " committed" } }
                    }
                    (bar(start_us(gtid), record.duration_us, total_us))
                    @if let Some(cause) = &cause {
                        p { (abort_summary(cause, Some(record))) @if !cause.text.is_empty() { ": " (cause.text) } }
                    }
                }
            }
        }
    }
}

/// Says where most of a slow request's time went.
pub(super) fn bottleneck(record: &HistoryRecord) -> Option<String> {
    let spans = spans_of(record);
    // A span that contains others is only as slow as they are.
    let is_leaf = |&(index, span): &(usize, &TimelineSpan)| {
        span.kind() != SpanKind::Call || spans.get(index + 1).is_none_or(|next| next.depth <= span.depth)
    };
    let (_, span) = spans
        .iter()
        .enumerate()
        .filter(is_leaf)
        .max_by_key(|(_, span)| span.duration_us)?;
    let earlier_us = record.report.as_ref()?.earlier_attempts_us;
    if earlier_us > record.duration_us {
        return Some(format!("Earlier attempts took {}", elapsed(earlier_us)));
    }
    let (kind, name) = describe(span);
    let step = format!("{kind} {name}");
    Some(format!(
        "{} took {}",
        step.trim_end(),
        elapsed(span.duration_us.into())
    ))
}

/// Returns the duration of a request, from the begin of its first attempt.
pub(super) fn total_us(record: &HistoryRecord) -> u64 {
    let earlier_us = record
        .report
        .as_ref()
        .map_or(0, |report| report.earlier_attempts_us);
    record.duration_us.saturating_add(earlier_us)
}

fn spans_of(record: &HistoryRecord) -> &[TimelineSpan] {
    let timeline = record.report.as_ref().and_then(|report| report.timeline.as_ref());
    timeline.map_or(&[], |timeline| &timeline.spans)
}

/// Returns a span's kind, and the name of its database or target.
fn describe(span: &TimelineSpan) -> (&'static str, String) {
    let kind = match span.kind() {
        SpanKind::Branch => "Branch in",
        SpanKind::SharedBranch => "Shared branch in",
        SpanKind::Prepare => "Prepare in",
        SpanKind::Call => "Call",
        SpanKind::LeaderWait => "Waiting for a leader",
        SpanKind::Decision => "Decision",
        SpanKind::Unspecified => "Span",
    };
    (kind, database_name(&span.resource, &span.name))
}

fn span_tone(span: &TimelineSpan) -> Tone {
    match span.kind() {
        _ if span.error.is_some() => Tone::Critical,
        SpanKind::Branch | SpanKind::SharedBranch | SpanKind::Prepare => Tone::Accent,
        SpanKind::LeaderWait => Tone::Warning,
        _ => Tone::Neutral,
    }
}

fn outcome_tone(record: &HistoryRecord) -> Tone {
    match record.cause {
        Some(_) => Tone::Critical,
        None => Tone::Good,
    }
}

fn axis(total_us: u64) -> Markup {
    html! {
        div.span aria-hidden="true" {
            span {}
            div.axis { span { "0" } span { (elapsed(total_us / 2)) } span { (elapsed(total_us)) } }
        }
    }
}

/// Renders a bar and its duration. It is an SVG because the content security policy forbids inline styles.
fn bar(start_us: u64, duration_us: u64, total_us: u64) -> Markup {
    let percent = |us: u64| 100.0 * us as f64 / total_us.max(1) as f64;
    html! {
        svg role="img" aria-label={ "Starts after " (elapsed(start_us)) } {
            rect.track width="100%" y="31%" height="38%" rx="2" {}
            rect x=(format!("{:.2}%", percent(start_us))) width=(format!("{:.2}%", percent(duration_us).max(0.4)))
                y="31%" height="38%" rx="2" {}
        }
        span.number { (elapsed(duration_us)) }
    }
}
