//! Timelines of a transaction's spans, and of the attempts of a request.

use maud::{Html, html};
use synod_proto::history::{
    HistoryEvent, HistoryEventKind, HistoryRecord, NO_REPORT, SpanKind, TimelineSpan,
};
use synod_proto::ids::Gtid;

use crate::causes::{abort_line, span_title};
use crate::story::{DeliveryState, Story, message_title};
use crate::widgets::{Tone, counted, elapsed, sentence, time};

/// Deeper spans are indented no further.
const MAX_INDENT: u8 = 4;

/// Renders one attempt: the transaction, and below it each call, branch and prepare, and then its [`events`].
pub(super) fn spans(record: &HistoryRecord, events: &Html) -> Html {
    let spans = record.timeline().map_or(&[][..], |timeline| &timeline.spans);
    let ends = spans
        .iter()
        .map(|span| u64::from(span.start_us) + u64::from(span.duration_us));
    let total_us = ends.fold(record.duration_us, u64::max);
    let omitted_count = record.timeline().map_or(0, |timeline| timeline.omitted_count);
    html! {
        div.timeline {
            (axis(total_us))
            div.span.(outcome_tone(record)) { strong { "Transaction" } (bar(0, record.duration_us, total_us)) }
            @for span in spans {
                div.span.branch.(span_tone(span)) {
                    div data-depth=(span.depth.min(MAX_INDENT)) {
                        span.muted { (span_title(span.kind)) } " " (span.name)
                    }
                    (bar(span.start_us.into(), span.duration_us.into(), total_us))
                    @if let Some(error) = &span.error { p data-depth=(span.depth.min(MAX_INDENT)) { (error) } }
                }
            }
        }
        (events)
        @if record.report.is_none() {
            p.footnote { (sentence(NO_REPORT)) }
        } @else if !record.has_final_report() {
            p.footnote { "The spans are from the initiator's last report of progress. Some may not have finished." }
        } @else if omitted_count > 0 {
            p.footnote { "The report omits " (counted(omitted_count.into(), "short span")) "." }
        }
    }
}

/// Continues a timeline from the decision. It has no bars, because a delivery may take minutes longer than everything else.
pub(super) fn events(record: Option<&HistoryRecord>, events: &[&HistoryEvent], story: &Story<'_>) -> Html {
    let decision = record.and_then(|record| Some((record.recorded_at, record.outcome()?)));
    let mut rows = Vec::from_iter(decision.map(|(at, outcome)| (at, format!("The transaction {outcome}"))));
    for event in events {
        let database = event.database.name_or_id();
        let text = match &event.kind {
            HistoryEventKind::BranchCommitted(_) => format!("A branch committed in {database}"),
            HistoryEventKind::Delivered(message) => {
                format!("Delivered {}, from {database}", message_title(message))
            }
        };
        rows.push((event.at, text));
    }
    for message in story.all_messages() {
        if let DeliveryState::Discarded(at, _) = message.state {
            rows.push((at, format!("Discarded {}", message_title(&message.message))));
        }
    }
    rows.sort_by_key(|(at, _)| *at);
    let commit_count = events
        .iter()
        .filter(|event| event.kind.message().is_none())
        .count();
    let branch_count = record.map_or(0, |record| record.branch_count as usize);
    html! {
        @if !rows.is_empty() {
            div.timeline {
                @for (at, text) in &rows {
                    @let delay_ms = decision.map_or(0, |(decided_at, _)| at.0.saturating_sub(decided_at.0));
                    div.event {
                        span { (text) } span.muted { (time(*at)) }
                        span.number { @if delay_ms > 0 { "+" (elapsed(delay_ms.saturating_mul(1000))) } }
                    }
                }
                @if commit_count < branch_count {
                    p.muted { "Unknown: the history has no report of a commit from " (branch_count - commit_count) " of its " (branch_count) " branches." }
                }
            }
        }
    }
}

/// Renders all attempts on one axis, each with a link to its page.
pub(super) fn attempts(attempts: &[HistoryRecord], current: Gtid) -> Html {
    let first_ms = attempts
        .iter()
        .map(|record| record.gtid.began_at().0)
        .min()
        .unwrap_or_default();
    let start_us = |record: &HistoryRecord| (record.gtid.began_at().0 - first_ms).saturating_mul(1000);
    let ends = attempts
        .iter()
        .map(|record| start_us(record).saturating_add(record.duration_us));
    let total_us = ends.max().unwrap_or_default();
    html! {
        div.timeline {
            (axis(total_us))
            @for record in attempts {
                @let title = match &record.report {
                    Some(report) => format!("Attempt {}", report.attempt),
                    None => "Attempt".to_owned(),
                };
                div.span.(outcome_tone(record)) {
                    div {
                        @if record.gtid == current { strong { (title) } } @else { a href={ "/transactions/" (record.gtid.to_string()) } { (title) } }
                        span.muted { " " (record.outcome().map_or_else(|| "undecided".to_owned(), |outcome| outcome.to_string())) }
                    }
                    (bar(start_us(record), record.duration_us, total_us))
                    @if let Some(cause) = &record.cause {
                        p { (abort_line(cause, Some(record))) }
                    }
                }
            }
        }
    }
}

/// Says where most of a request's time went, if it was slow.
pub(super) fn bottleneck(record: &HistoryRecord) -> Option<String> {
    let report = record.report.as_ref().filter(|_| record.is_slow())?;
    if report.earlier_attempts_us > record.duration_us {
        return Some(format!(
            "Earlier attempts took {}",
            elapsed(report.earlier_attempts_us)
        ));
    }
    let spans = record.bottlenecks();
    let Some(longest) = spans.first() else {
        return Some("The initiator's own code took most of the time".to_owned());
    };
    let names: Vec<_> = spans.iter().map(|span| span.name.as_str()).collect();
    let subject = match names[..] {
        [name] => format!("{} {name}", span_title(longest.kind)),
        _ => format!("Overlapping branches in {}", names.join(", ")),
    };
    let duration = elapsed(longest.duration_us.into());
    Some(format!("{} took {duration}", subject.trim_end()))
}

fn span_tone(span: &TimelineSpan) -> Tone {
    match span.kind {
        _ if span.error.is_some() => Tone::Critical,
        SpanKind::Branch | SpanKind::SharedBranch | SpanKind::Prepare | SpanKind::PrepareSteps => {
            Tone::Accent
        }
        SpanKind::LeaderWait | SpanKind::Lock => Tone::Warning,
        SpanKind::Call | SpanKind::Try | SpanKind::Decision => Tone::Neutral,
    }
}

fn outcome_tone(record: &HistoryRecord) -> Tone {
    match record.cause {
        Some(_) => Tone::Critical,
        None if record.is_decided => Tone::Good,
        None => Tone::Accent,
    }
}

fn axis(total_us: u64) -> Html {
    html! {
        div.span aria-hidden="true" {
            span {}
            div.axis { span { "0" } span { (elapsed(total_us / 2)) } span { (elapsed(total_us)) } }
        }
    }
}

/// Renders a bar and its duration. It is an SVG because the content security policy forbids inline styles.
fn bar(start_us: u64, duration_us: u64, total_us: u64) -> Html {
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
