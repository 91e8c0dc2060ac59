//! The words in which pages say why a transaction failed. A search for an error reads the same words.

use synod_proto::history::{HistoryRecord, SpanKind};
use synod_proto::session::{AbortCause, AbortKind};

/// A text to find in errors, regardless of case and of line breaks, which a page shows as spaces.
pub(crate) struct ErrorPattern(String);

impl ErrorPattern {
    pub(crate) fn new(text: &str) -> Self {
        Self(normalized(text))
    }

    pub(crate) fn is_in(&self, error: &str) -> bool {
        normalized(error).contains(&self.0)
    }

    /// Looks in the cause of an abort, in the initiator's reason, and in the error of each span.
    pub(crate) fn is_in_record(&self, record: &HistoryRecord) -> bool {
        let is_in_cause =
            |cause: &AbortCause| self.is_in(&cause.text) || self.is_in(&abort_line(cause, Some(record)));
        let mut reported = record.report.iter().flat_map(|report| {
            let of_spans = report
                .timeline
                .spans
                .iter()
                .filter_map(|span| span.error.as_ref());
            of_spans.chain([&report.abort_reason])
        });
        record.cause.as_ref().is_some_and(is_in_cause) || reported.any(|error| self.is_in(error))
    }
}

/// Says why a transaction aborted, in a title and a message. If a call failed, that is the failure at its root.
pub(crate) fn abort_summary<'a>(
    cause: &'a AbortCause,
    record: Option<&'a HistoryRecord>,
) -> (String, &'a str) {
    if let Some(span) = record.and_then(HistoryRecord::root_cause) {
        let title = format!("{} {} failed", span_title(span.kind), span.name);
        return (title, span.error.as_deref().unwrap_or_default());
    }
    // An initiator that runs and is connected proposes an outcome by its deadline.
    let has_missed_deadline = cause.kind == AbortKind::Deadline
        && record.is_some_and(|record| record.is_decided && !record.has_final_report());
    if has_missed_deadline || cause.kind == AbortKind::InitiatorLost {
        return ("Aborted: the initiator stopped".to_owned(), &cause.text);
    }
    let summary = cause.kind.summary();
    match record.and_then(|record| record.cause_database.as_ref()) {
        Some(database) => (format!("{summary} in {}", database.name_or_id()), &cause.text),
        None => (summary.to_owned(), &cause.text),
    }
}

pub(crate) fn abort_line(cause: &AbortCause, record: Option<&HistoryRecord>) -> String {
    match abort_summary(cause, record) {
        (title, "") => title,
        (title, message) if title.contains(": ") => format!("{title}; {message}"),
        (title, message) => format!("{title}: {message}"),
    }
}

/// Returns the words that precede the name of a span's database or target.
pub(crate) fn span_title(kind: SpanKind) -> &'static str {
    match kind {
        SpanKind::Branch => "Branch in",
        SpanKind::SharedBranch => "Shared branch in",
        SpanKind::Prepare => "Prepare in",
        SpanKind::PrepareSteps => "Prepare of the steps' branch in",
        SpanKind::Try => "Try of the step",
        SpanKind::Call => "Call",
        SpanKind::Lock => "Waiting for the lock",
        SpanKind::LeaderWait => "Waiting for a leader",
        SpanKind::Decision => "Decision",
    }
}

fn normalized(text: &str) -> String {
    Vec::from_iter(text.split_whitespace()).join(" ").to_lowercase()
}
