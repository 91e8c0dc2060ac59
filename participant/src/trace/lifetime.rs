//! Spans that last longer than one function, and their status. Nothing is formatted or stored for a disabled span.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use futures::FutureExt as _;
use synod_proto::ids::{BranchId, Gtid};
use synod_proto::session::Outcome;
use synod_proto::text::{redact_urls, truncate_text};
use tracing::field::display;
use tracing::span::Id;
use tracing::{Instrument as _, Span};

use super::{TraceContext, spans};

/// Limits [`PrepareSpans`], which does not learn of a branch that is left to another process.
const MAX_PREPARE_SPANS: usize = 4096;

const CANCELLED: &str = "cancelled before it completed";

/// The span of an operation in progress. It ends when it is dropped, with an error unless the operation has succeeded.
#[derive(Debug)]
pub(crate) struct PendingSpan {
    span: Span,
    error: Option<Cow<'static, str>>,
}

impl PendingSpan {
    pub(crate) fn new(span: Span) -> Self {
        Self::with_default_error(span, CANCELLED)
    }

    /// `error` applies if no result is set.
    pub(crate) fn with_default_error(span: Span, error: &'static str) -> Self {
        let error = Some(error.into());
        Self { span, error }
    }

    pub(crate) fn span(&self) -> &Span {
        &self.span
    }

    pub(crate) fn succeed(&mut self) {
        self.error = None;
    }

    pub(crate) fn fail(&mut self, error: &impl Display) {
        if !self.span.is_disabled() {
            self.error = Some(error.to_string().into());
        }
    }

    pub(crate) fn set_result<T>(&mut self, result: &Result<T, impl Display>) {
        match result {
            Ok(_) => self.succeed(),
            Err(error) => self.fail(error),
        }
    }

    /// Runs the operation in the span.
    pub(crate) fn run<T, E: Display, F: Future<Output = Result<T, E>>>(
        mut self,
        operation: F,
    ) -> impl Future<Output = Result<T, E>> + use<T, E, F> {
        let operation = operation.instrument(self.span.clone());
        operation.inspect(move |result| self.set_result(result))
    }
}

impl Drop for PendingSpan {
    fn drop(&mut self) {
        end(&self.span, self.error.take());
    }
}

/// The span of a transaction's work in this process: that of the transaction, an attempt or an incoming call.
#[derive(Debug, Default)]
pub(crate) struct ScopeSpan(OnceLock<StartedSpan>);

#[derive(Debug)]
struct StartedSpan {
    span: Span,
    /// The span that was current at the start.
    outer: Option<Id>,
}

impl ScopeSpan {
    pub(crate) fn start(&self, span: Span) {
        if !span.is_disabled() {
            let outer = Span::current().id();
            self.0.get_or_init(|| StartedSpan { span, outer });
        }
    }

    /// Creates a span under this one, which need not be current: the application never enters the span of
    /// `Participant::begin`, and may have spawned a task. A span that it has entered since then takes precedence.
    pub(crate) fn child(&self, create: impl FnOnce() -> Span) -> Span {
        match self.0.get() {
            Some(StartedSpan { span, outer }) if [&None, outer].contains(&&Span::current().id()) => {
                span.in_scope(create)
            }
            _ => create(),
        }
    }

    pub(crate) fn succeed(&self) {
        if let Some(started) = self.0.get() {
            end(&started.span, None::<&str>);
        }
    }

    pub(crate) fn fail(&self, error: &impl Display) {
        if let Some(started) = self.0.get() {
            end(&started.span, Some(error));
        }
    }
}

/// The span of all attempts of a transaction. It has the gtid and the status of the last one.
pub(crate) struct RetrySpan {
    pending: PendingSpan,
    gtid: Option<Gtid>,
}

impl RetrySpan {
    pub(crate) fn start() -> Self {
        let pending = PendingSpan::new(spans::transaction(None));
        Self { pending, gtid: None }
    }

    /// Starts an attempt's span, and returns it.
    pub(crate) fn start_attempt(&mut self, attempt: &ScopeSpan, gtid: Gtid, number: u32) -> Span {
        self.gtid = Some(gtid);
        self.pending.error = Some(CANCELLED.into());
        let span = self.pending.span.in_scope(|| spans::attempt(gtid, number));
        attempt.start(span.clone());
        span
    }

    pub(crate) fn succeed(&mut self, attempt: &ScopeSpan) {
        attempt.succeed();
        self.pending.succeed();
    }

    pub(crate) fn fail(&mut self, attempt: &ScopeSpan, error: &impl Display) {
        attempt.fail(error);
        self.pending.fail(error);
    }
}

impl Drop for RetrySpan {
    fn drop(&mut self) {
        self.pending.span.record("gtid", self.gtid.map(display));
    }
}

/// The prepare spans of the branches that await their outcome, whose delivery does not carry a trace context.
#[derive(Debug, Default)]
pub(crate) struct PrepareSpans(Mutex<BTreeMap<BranchId, PrepareSpan>>);

#[derive(Clone, Debug)]
enum PrepareSpan {
    /// Preferred, because an open span would delay the export of all its ancestors while the branch is in doubt.
    Exported(TraceContext),
    Open(Span),
}

impl PrepareSpans {
    pub(crate) fn insert(&self, branch: BranchId, span: &Span) {
        if span.is_disabled() {
            return;
        }
        let span =
            TraceContext::of(span).map_or_else(|| PrepareSpan::Open(span.clone()), PrepareSpan::Exported);
        let mut spans = self.spans();
        let _replaced = spans.insert(branch, span);
        let _evicted = (spans.len() > MAX_PREPARE_SPANS).then(|| spans.pop_first());
        // Unlock before they close, as in `remove`.
        drop(spans);
    }

    /// Returns the span of an attempt to apply a branch's outcome. It has no parent if another process prepared the branch.
    pub(crate) fn start_delivery(
        &self,
        branch: BranchId,
        database: &impl Display,
        outcome: Outcome,
    ) -> PendingSpan {
        let create = || spans::delivery(branch.gtid, database, outcome);
        let prepare = self.spans().get(&branch).cloned();
        PendingSpan::new(match prepare {
            Some(PrepareSpan::Exported(context)) => spans::adopted(create(), Some(&context)),
            Some(PrepareSpan::Open(span)) => span.in_scope(create),
            None => create(),
        })
    }

    pub(crate) fn remove(&self, branch: BranchId) {
        // Closing a span runs the subscriber, which must not hold the lock.
        let _removed = self.spans().remove(&branch);
    }

    fn spans(&self) -> MutexGuard<'_, BTreeMap<BranchId, PrepareSpan>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Records a span's status and its end, which `tracing-opentelemetry` takes to be its last exit.
fn end(span: &Span, error: Option<impl Display>) {
    if span.is_disabled() {
        return;
    }
    let _entered = span.enter();
    if let Some(error) = error {
        let description = truncate_text(redact_urls(&error.to_string()));
        span.record("otel.status_code", "error");
        span.record("otel.status_description", description);
    }
}
