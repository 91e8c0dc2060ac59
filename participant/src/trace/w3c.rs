//! W3C Trace Context (<https://www.w3.org/TR/trace-context/>, section 3).
//!
//! It does not use OpenTelemetry's global propagator, which does nothing unless the application sets it, and could
//! store baggage in the outbox.

use opentelemetry::Context;
use opentelemetry::trace::{SpanContext, TraceContextExt as _, TraceFlags};
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt as _;

/// The length of `tracestate` that the specification asks every system to propagate. A longer one is dropped.
const MAX_TRACESTATE_BYTES: usize = 512;

/// Identifies a span to its children in other tasks and processes. Unlike a [`Span`], it does not keep the span open.
#[derive(Clone, Debug)]
pub(crate) struct TraceContext(SpanContext);

impl TraceContext {
    /// Returns the context of `span`, or the current one if that span is not exported.
    pub(crate) fn of(span: &Span) -> Option<Self> {
        Self::valid(span.context().span().span_context().clone()).or_else(Self::current)
    }

    fn current() -> Option<Self> {
        Self::valid(Context::map_current(|context| {
            context.span().span_context().clone()
        }))
    }

    fn valid(context: SpanContext) -> Option<Self> {
        context.is_valid().then_some(Self(context))
    }

    /// Returns `None` if `traceparent` is invalid. An invalid `tracestate` is ignored.
    pub(super) fn parse(traceparent: &str, tracestate: &str) -> Option<Self> {
        let mut fields = traceparent.split('-');
        let mut hex = |digit_count| {
            let is_digit = |byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
            let field = fields.next()?;
            let is_valid = field.len() == digit_count && field.bytes().all(is_digit);
            u128::from_str_radix(field, 16).ok().filter(|_| is_valid)
        };
        let (version, trace_id, span_id, flags) = (hex(2)?, hex(32)?, hex(16)?, hex(2)?);
        // Only later versions may have more fields.
        if version == 0xff || (version == 0 && fields.next().is_some()) {
            return None;
        }
        let span_id = u64::try_from(span_id).ok()?;
        let flags = TraceFlags::default().with_sampled(flags & 1 == 1);
        let state = Some(tracestate).filter(|state| is_propagated(state));
        let state = state.and_then(|state| state.parse().ok()).unwrap_or_default();
        Self::valid(SpanContext::new(
            trace_id.into(),
            span_id.into(),
            flags,
            true,
            state,
        ))
    }

    pub(super) fn traceparent(&self) -> String {
        let (trace_id, span_id) = (self.0.trace_id(), self.0.span_id());
        format!("00-{trace_id}-{span_id}-{:02x}", u8::from(self.0.is_sampled()))
    }

    /// Returns printable ASCII, or `None` if there is no state to propagate.
    pub(super) fn tracestate(&self) -> Option<String> {
        Some(self.0.trace_state().header()).filter(|state| is_propagated(state))
    }

    /// Makes a new span a child of this context, unless the current span has already continued its trace, as that of an
    /// application's middleware does. The current span of another trace becomes a link.
    pub(super) fn adopt(&self, span: &Span) {
        match Self::current() {
            Some(Self(current)) if current.trace_id() == self.0.trace_id() => return,
            Some(Self(current)) => span.add_link(current),
            None => {}
        }
        let _is_not_exported = span.set_parent(Context::new().with_remote_span_context(self.0.clone()));
    }
}

fn is_propagated(tracestate: &str) -> bool {
    (1..=MAX_TRACESTATE_BYTES).contains(&tracestate.len())
        && tracestate.bytes().all(|byte| matches!(byte, b' '..=b'~'))
}
