//! The trace and reports of panics. Both go to [`stderr`], which never waits for its reader.

use super::exit::{Exit, Failure};
use crate::config;
use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, IsTerminal as _};
use std::panic::PanicHookInfo;
use std::thread;
use synod_coordinator::stderr;
use tracing_subscriber::Layer as _;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

pub(super) fn init_trace(filter: &str) -> Result<(), Failure> {
    let filter = config::trace_filter(filter).map_err(|text| Failure::new(Exit::Configuration, text))?;
    let lines = tracing_subscriber::fmt::layer()
        .with_writer(stderr::writer)
        .with_ansi(io::stderr().is_terminal())
        // They would go to `eprintln!`, which waits for the reader, and panics without one.
        .log_internal_errors(false);
    tracing_subscriber::registry()
        .with(lines.with_filter(filter))
        .init();
    Ok(())
}

/// Reports a panic as the standard library does, without waiting for the reader.
pub(super) fn on_panic(panic: &PanicHookInfo<'_>) {
    let thread = thread::current();
    let mut text = format!("thread '{}' {panic}", thread.name().unwrap_or("unnamed"));
    let backtrace = Backtrace::capture();
    if backtrace.status() == BacktraceStatus::Captured {
        text.push_str(&format!("\n{backtrace}"));
    }
    stderr::say(&text);
}
