//! Replaces `w3c.rs` without the feature `opentelemetry`: there is never a trace context.

use tracing::Span;

#[derive(Clone, Debug)]
pub(crate) enum TraceContext {}

impl TraceContext {
    pub(crate) fn of(_: &Span) -> Option<Self> {
        None
    }

    pub(super) fn parse(_traceparent: &str, _tracestate: &str) -> Option<Self> {
        None
    }

    pub(super) fn traceparent(&self) -> String {
        match *self {}
    }

    pub(super) fn tracestate(&self) -> Option<String> {
        match *self {}
    }

    pub(super) fn adopt(&self, _: &Span) {
        match *self {}
    }
}
