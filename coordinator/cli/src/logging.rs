//! Log output and panic reports. Both go to [`stderr`], which never blocks on its reader.

use super::exit::{CliError, ExitKind};
use crate::config::{self, LogFormat};
use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, IsTerminal as _};
use std::panic::PanicHookInfo;
use std::sync::OnceLock;
use std::thread;
use synod_coordinator::stderr;
use synod_proto::secrets;
use tracing::Level;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime as _, SystemTime};
use tracing_subscriber::layer::{Identity, SubscriberExt as _};
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{Layer, Registry};

static FORMAT: OnceLock<LogFormat> = OnceLock::new();

/// Selects the format of everything that is written to stderr from now on. The first format that is given wins,
/// so that a flag overrides the configuration file.
pub(super) fn select_format(format: Option<LogFormat>) {
    if let Some(format) = format
        && *FORMAT.get_or_init(|| format) == LogFormat::Json
    {
        stderr::set_encoder(json_line);
    }
}

pub(super) fn init_logging(filter: &str) -> Result<(), CliError> {
    init(filter, Identity::new(), Targets::new())
}

/// Also exports the library's spans if an OTLP endpoint is configured, until the result is dropped.
/// Needs a runtime.
pub(super) fn init_with_traces(filter: &str) -> Result<Box<dyn Send>, CliError> {
    #[cfg(feature = "full")]
    if let Some(provider) = crate::otlp::tracer_provider()? {
        use opentelemetry::trace::TracerProvider as _;
        let exported = Targets::new().with_target("synod::trace", Level::DEBUG);
        let spans = tracing_opentelemetry::layer().with_tracer(provider.tracer("synod"));
        return init(filter, spans, exported).map(|()| Box::new(provider) as _);
    }
    init_logging(filter).map(|()| Box::new(()) as _)
}

/// Every layer gets a filter. One without would enable all spans in the process, and h2 creates several for each frame.
fn init(filter: &str, spans: impl Layer<Registry> + Send + Sync, exported: Targets) -> Result<(), CliError> {
    let filter = config::log_filter(filter).map_err(|text| {
        CliError::new(
            ExitKind::Configuration,
            format!("--log, SYNOD_LOG or `log`: {text}"),
        )
    })?;
    // sqlx logs a malformed line of `~/.pgpass` with its password.
    let filter = filter.with_target("sqlx_postgres::options::pgpass", Level::ERROR);
    let lines = tracing_subscriber::fmt::layer()
        .with_writer(stderr::writer)
        // Internal errors would go to `eprintln!`, which blocks on a slow reader and panics on a closed pipe.
        .log_internal_errors(false);
    let lines = match FORMAT.get() {
        Some(LogFormat::Json) => lines.json().flatten_event(true).with_span_list(false).boxed(),
        Some(LogFormat::Text) | None => lines.with_ansi(io::stderr().is_terminal()).boxed(),
    };
    tracing_subscriber::registry()
        .with(spans.with_filter(exported))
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
    stderr::write_message(Level::ERROR, &secrets::redact_arguments(&text));
}

/// Encodes a message like a log event. It is not logged as one, because no filter may hide it, and because a
/// panic may come from the subscriber itself.
fn json_line(level: Level, message: &str) -> String {
    let mut timestamp = String::new();
    // Writing to a string cannot fail.
    let _ = SystemTime.format_time(&mut Writer::new(&mut timestamp));
    let line = serde_json::json!({
        "timestamp": timestamp,
        "level": level.as_str(),
        "message": message.strip_prefix("synod: ").unwrap_or(message),
        "target": "synod",
    });
    line.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spans_that_the_filter_hides_are_not_created() {
        init_logging("off,synod=info").expect("a valid filter");
        assert!(tracing::trace_span!(target: "synod", "hidden by its level").is_disabled());
        assert!(tracing::info_span!(target: "h2", "hidden by its target").is_disabled());
        assert!(!tracing::info_span!(target: "synod", "shown").is_disabled());
    }

    #[test]
    fn panic_report_is_one_json_line() {
        let report = "thread 'main' panicked at src/main.rs:1:1:\n\"a\" is not \\b\n   0: main";
        let line = json_line(Level::ERROR, report);
        let parsed: serde_json::Value = serde_json::from_str(&line).expect("valid JSON");
        assert_eq!(
            (line.lines().count(), parsed["message"].as_str()),
            (1, Some(report))
        );
    }
}
