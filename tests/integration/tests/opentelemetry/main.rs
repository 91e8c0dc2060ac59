//! Traces across processes, with the feature `opentelemetry`. `participant/tests/spans.rs` tests the spans without it.

mod agent;
mod propagation;
mod shop;
