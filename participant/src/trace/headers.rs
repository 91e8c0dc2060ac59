//! The trace context in the headers of calls and messages. A `traceparent` that the application has set is kept, and an
//! invalid one is ignored by the receiver.

use std::collections::BTreeMap;

use http::{HeaderMap, HeaderValue};
use synod_proto::limits::{MAX_HEADER_BYTES, MAX_HEADERS};
use synod_proto::message::header_bytes;
use tracing::Span;

use super::TraceContext;

pub(crate) const TRACEPARENT: &str = "traceparent";
pub(crate) const TRACESTATE: &str = "tracestate";

pub(crate) fn write_to_request(span: &Span, headers: &mut HeaderMap) {
    let Some(context) = TraceContext::of(span).filter(|_| !headers.contains_key(TRACEPARENT)) else {
        return;
    };
    for (name, value) in encode(&context) {
        let value = HeaderValue::try_from(value).expect("a trace context is printable ASCII");
        headers.entry(name).or_insert(value);
    }
}

pub(crate) fn read_from_request(headers: &HeaderMap) -> Option<TraceContext> {
    // A list can be split over several headers. Several `traceparent` headers are invalid, and so is their concatenation.
    let combined = |name| {
        let values = headers.get_all(name).iter().map(HeaderValue::to_str);
        Some(values.collect::<Result<Vec<_>, _>>().ok()?.join(","))
    };
    TraceContext::parse(&combined(TRACEPARENT)?, &combined(TRACESTATE).unwrap_or_default())
}

/// Leaves out what would exceed the limits on a message's headers.
pub(crate) fn write_to_message(span: &Span, headers: &mut BTreeMap<String, String>) {
    let Some(context) = TraceContext::of(span).filter(|_| find(headers, TRACEPARENT).is_none()) else {
        return;
    };
    for (name, value) in encode(&context) {
        let byte_count = header_bytes(headers) + name.len() + value.len();
        if headers.len() >= MAX_HEADERS || byte_count > MAX_HEADER_BYTES || find(headers, name).is_some() {
            return;
        }
        headers.insert(name.to_owned(), value);
    }
}

pub(super) fn read_from_message(headers: &BTreeMap<String, String>) -> Option<TraceContext> {
    TraceContext::parse(
        find(headers, TRACEPARENT)?,
        find(headers, TRACESTATE).unwrap_or_default(),
    )
}

fn find<'a>(headers: &'a BTreeMap<String, String>, name: &str) -> Option<&'a str> {
    let found = headers.iter().find(|(other, _)| other.eq_ignore_ascii_case(name));
    found.map(|(_, value)| value.as_str())
}

fn encode(context: &TraceContext) -> impl Iterator<Item = (&'static str, String)> + use<> {
    let state = context.tracestate().map(|state| (TRACESTATE, state));
    [(TRACEPARENT, context.traceparent())].into_iter().chain(state)
}
