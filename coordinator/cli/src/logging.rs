//! Log output and panic reports. Both go to [`stderr`], which never blocks on its reader.

use super::exit::{CliError, ExitKind};
use crate::config;
use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, IsTerminal as _};
use std::panic::PanicHookInfo;
use std::thread;
use synod_coordinator::stderr;
use tracing_subscriber::Layer as _;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

pub(super) fn init_logging(filter: &str) -> Result<(), CliError> {
    let filter = config::log_filter(filter).map_err(|text| CliError::new(ExitKind::Configuration, text))?;
    // sqlx logs a malformed line of `~/.pgpass` with its password.
    let filter = filter.with_target("sqlx_postgres::options::pgpass", tracing::Level::ERROR);
    let lines = tracing_subscriber::fmt::layer()
        .with_writer(stderr::writer)
        .with_ansi(io::stderr().is_terminal())
        // Internal errors would go to `eprintln!`, which blocks on a slow reader and panics on a closed pipe.
        .log_internal_errors(false);
    tracing_subscriber::registry()
        .with(lines.with_filter(filter))
        .init();
    Ok(())
}

/// Reports a panic like the default hook, but without blocking on the reader.
pub(super) fn on_panic(panic: &PanicHookInfo<'_>) {
    let thread = thread::current();
    let mut text = format!("thread '{}' {panic}", thread.name().unwrap_or("unnamed"));
    let backtrace = Backtrace::capture();
    if backtrace.status() == BacktraceStatus::Captured {
        text.push_str(&format!("\n{backtrace}"));
    }
    stderr::write_line(&text);
}
