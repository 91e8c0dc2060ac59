//! The library's `tracing` spans, and the trace context that connects them across processes.
//! `coordinator/docs/metrics.md` lists the spans and their fields.
//!
//! | file | contents |
//! |---|---|
//! | `spans.rs` | the name and the fields of each span |
//! | `lifetime.rs` | spans that last longer than one function, and their status |
//! | `headers.rs` | the trace context in the headers of calls and messages |
//! | `w3c.rs` | [`TraceContext`], or `disabled.rs` without the feature `opentelemetry` |

#[cfg(not(feature = "opentelemetry"))]
mod disabled;
pub(crate) mod headers;
mod lifetime;
pub(crate) mod spans;
#[cfg(feature = "opentelemetry")]
mod w3c;

#[cfg(not(feature = "opentelemetry"))]
pub(crate) use disabled::TraceContext;
pub(crate) use lifetime::{PendingSpan, PrepareSpans, RetrySpan, ScopeSpan};
#[cfg(feature = "opentelemetry")]
pub(crate) use w3c::TraceContext;
