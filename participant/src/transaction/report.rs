//! What a scope records for the leader's history: its timeline and, at the initiator, the labels and the previous
//! attempt. See [`synod_proto::history`].

use std::collections::BTreeMap;

use synod_proto::history::{
    DISCARDED, EncodedReport, Label, MAX_LABELS, SpanKind, Timeline, TimelineSpan, TransactionReport,
};
use synod_proto::ids::{CallId, Gtid, MessageId, ResourceId};
use tokio::time::Instant;

use super::redaction::{CallTarget, call_name, redact};

/// Rollback reason for a branch whose guard was dropped.
pub(super) const NOT_ENDED: &str = "the local transaction was dropped without `end`";

/// The error of a span that has not finished when the timeline is sent.
const UNFINISHED: &str = "still running when the work ended";

pub(super) struct ReportRecorder {
    began_at: Instant,
    /// A call or a branch has at most one span at a time.
    running: BTreeMap<CallId, TimelineSpan>,
    finished: Timeline,
    /// When each finished call began, which identifies its span.
    call_starts_us: Vec<(CallId, u32)>,
    /// The paths of the calls, unless they are known to contain no values.
    call_paths: BTreeMap<CallId, String>,
    attempts: EarlierAttempts,
}

/// What an attempt of [`transaction`](crate::Participant::transaction) inherits from those before it.
#[derive(Clone, Debug, Default)]
pub(crate) struct EarlierAttempts {
    count: u32,
    first_began_at: Option<Instant>,
    /// The last one that did any work or was slow. The coordinator never learns of the others.
    previous: Option<Gtid>,
    labels: Vec<Label>,
}

#[cfg(feature = "agent")]
impl EarlierAttempts {
    /// Describes attempts that another process has made, of which the first began `elapsed` ago.
    pub(crate) fn elsewhere(count: u32, previous: Option<Gtid>, elapsed: std::time::Duration) -> Self {
        Self {
            count,
            first_began_at: Instant::now().checked_sub(elapsed).filter(|_| count > 0),
            previous,
            labels: Vec::new(),
        }
    }
}

impl ReportRecorder {
    pub(super) fn new() -> Self {
        Self {
            began_at: Instant::now(),
            running: BTreeMap::new(),
            finished: Timeline::default(),
            call_starts_us: Vec::new(),
            call_paths: BTreeMap::new(),
            attempts: EarlierAttempts::default(),
        }
    }

    /// Sets or replaces a label. Returns `false` if there are too many.
    pub(super) fn label(&mut self, label: Label) -> bool {
        let labels = &mut self.attempts.labels;
        match labels.iter().position(|known| known.key() == label.key()) {
            Some(index) => labels[index] = label,
            None if labels.len() < MAX_LABELS => labels.push(label),
            None => return false,
        }
        true
    }

    pub(super) fn follow(&mut self, attempts: EarlierAttempts) {
        self.attempts = attempts;
    }

    /// Returns what the next attempt inherits. `gtid` is this attempt's, unless the coordinator cannot know of it.
    pub(super) fn for_next_attempt(&self, gtid: Option<Gtid>) -> EarlierAttempts {
        let earlier = &self.attempts;
        EarlierAttempts {
            count: earlier.count.saturating_add(1),
            first_began_at: earlier.first_began_at.or(Some(self.began_at)),
            previous: gtid.or(earlier.previous),
            labels: earlier.labels.clone(),
        }
    }

    pub(super) fn start_named(&mut self, call: CallId, kind: SpanKind, name: &str) {
        let span = TimelineSpan {
            name: name.to_owned(),
            ..TimelineSpan::new(kind, self.elapsed_us(), 0)
        };
        self.running.insert(call, span);
    }

    /// Starts the span of a call, without its path.
    pub(super) fn start_call(&mut self, call: CallId, target: &str) {
        let CallTarget { origin, path } = CallTarget::parse(target);
        self.start_named(call, SpanKind::Call, origin);
        if !path.is_empty() {
            self.call_paths.insert(call, path.to_owned());
        }
    }

    /// Puts the route that a callee has reported, if any, in the place of its call's path.
    pub(super) fn name_route(&mut self, call: CallId, route: &str) {
        let (Some(span), Some(path)) = (self.running.get_mut(&call), self.call_paths.get(&call)) else {
            return;
        };
        if route.is_empty() {
            return;
        }
        span.name = call_name(&span.name, route);
        if CallTarget::parse(route).path == path {
            self.call_paths.remove(&call);
        }
    }

    pub(super) fn start_try(&mut self, call: CallId, step: &str, key: MessageId, resource: ResourceId) {
        let span = TimelineSpan {
            name: step.to_owned(),
            try_key: Some(key),
            resource: Some(resource),
            ..TimelineSpan::new(SpanKind::Try, self.elapsed_us(), 0)
        };
        self.running.insert(call, span);
    }

    pub(super) fn start_on_database(&mut self, call: CallId, kind: SpanKind, resource: ResourceId) {
        self.finish(call, None);
        let span = TimelineSpan {
            resource: Some(resource),
            ..TimelineSpan::new(kind, self.elapsed_us(), 0)
        };
        self.running.insert(call, span);
    }

    /// Moves the start of a running span back.
    #[cfg(feature = "agent")]
    pub(super) fn backdate(&mut self, call: CallId, age: std::time::Duration) {
        if let Some(span) = self.running.get_mut(&call) {
            let age_us = u32::try_from(age.as_micros()).unwrap_or(u32::MAX);
            span.start_us = span.start_us.saturating_sub(age_us);
        }
    }

    pub(super) fn finish(&mut self, call: CallId, error: Option<&str>) {
        self.finish_call(call, error, Timeline::default());
    }

    /// Finishes the span of a try that has succeeded.
    pub(super) fn finish_try(&mut self, call: CallId, has_confirm: bool) {
        if let Some(span) = self.running.get_mut(&call) {
            span.needs_no_confirm = !has_confirm;
        }
        self.finish(call, None);
    }

    /// Finishes a span, with the timeline from the callee's response.
    pub(super) fn finish_call(&mut self, call: CallId, error: Option<&str>, nested: Timeline) {
        if let Some(span) = self.running.remove(&call) {
            let span = self.ended(span, error);
            if span.kind == SpanKind::Call {
                self.call_starts_us.push((call, span.start_us));
            }
            self.finished.insert(span, nested);
        }
    }

    /// Drops a running span that has nothing to show.
    pub(super) fn forget(&mut self, call: CallId) {
        self.running.remove(&call);
    }

    pub(super) fn discard(&mut self, call: CallId) {
        self.finish(call, None);
        if let Some(&(_, start_us)) = self.call_starts_us.iter().find(|(id, _)| *id == call) {
            let is_call = |span: &TimelineSpan| span.kind == SpanKind::Call && span.start_us == start_us;
            self.finished.set_errors(DISCARDED, is_call);
        }
    }

    /// Notes why the work has failed. That is also why it has dropped its guards, or has not ended them.
    pub(super) fn explain_branches(&mut self, cause: &str) {
        let is_branch = |span: &TimelineSpan| matches!(span.kind, SpanKind::Branch | SpanKind::SharedBranch);
        let open = self.running.iter().filter(|(_, span)| is_branch(span));
        for call in Vec::from_iter(open.map(|(call, _)| *call)) {
            self.finish(call, Some(NOT_ENDED));
        }
        let cause = self.redact(cause);
        self.finished
            .set_errors(&cause, |span| span.error.as_deref() == Some(NOT_ENDED));
    }

    pub(super) fn timeline(&self) -> Timeline {
        self.timeline_with(Some(UNFINISHED))
    }

    fn timeline_with(&self, error_if_running: Option<&str>) -> Timeline {
        let mut timeline = self.finished.clone();
        for span in self.running.values() {
            timeline.insert(self.ended(span.clone(), error_if_running), Timeline::default());
        }
        timeline
    }

    /// Returns the report for a proposal. `abort_reason` is empty for a commit.
    pub(super) fn report(&self, abort_reason: &str) -> EncodedReport {
        self.encode(abort_reason, self.timeline())
    }

    /// Returns the report of a transaction that is still running.
    pub(super) fn progress(&self) -> EncodedReport {
        self.encode("", self.timeline_with(None))
    }

    fn encode(&self, abort_reason: &str, timeline: Timeline) -> EncodedReport {
        let earlier = &self.attempts;
        let earlier_attempts = self.began_at - earlier.first_began_at.unwrap_or(self.began_at);
        let report = TransactionReport {
            labels: earlier.labels.clone(),
            attempt: earlier.count.saturating_add(1),
            previous: earlier.previous,
            earlier_attempts_us: u64::try_from(earlier_attempts.as_micros()).unwrap_or(u64::MAX),
            abort_reason: self.redact(abort_reason),
            timeline,
        };
        report.encode(self.elapsed_us())
    }

    fn ended(&self, span: TimelineSpan, error: Option<&str>) -> TimelineSpan {
        TimelineSpan {
            duration_us: self.elapsed_us().saturating_sub(span.start_us),
            error: error.map(|text| self.redact(text)),
            ..span
        }
    }

    fn redact(&self, text: &str) -> String {
        redact(text, &self.call_paths.values().map(String::as_str).collect())
    }

    fn elapsed_us(&self) -> u32 {
        u32::try_from(self.began_at.elapsed().as_micros()).unwrap_or(u32::MAX)
    }
}
