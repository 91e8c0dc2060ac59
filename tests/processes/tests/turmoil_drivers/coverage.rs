//! Coverage of driver states, counted from log events. A run in which no stream breaks proves nothing about
//! broken streams.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt::{Debug, Write as _};
use std::sync::{Mutex, MutexGuard, PoisonError};

use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::{Event, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{fmt, registry};

thread_local! {
    static IS_COUNTING: Cell<bool> = const { Cell::new(false) };
}

/// Number of occurrences of each log line, keyed by message and reason.
static LINES: Mutex<BTreeMap<String, u64>> = Mutex::new(BTreeMap::new());

fn lines() -> MutexGuard<'static, BTreeMap<String, u64>> {
    LINES.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The coverage points that a full run must reach, each with the substrings that identify its log line.
pub const COVERAGE_POINTS: [(&str, &[&str]); 12] = [
    ("a replica was elected", &["leading"]),
    ("a leader stepped down", &["stepped down"]),
    ("a leader resigned before shutdown", &["draining"]),
    ("a restarted replica was admitted", &["admitted"]),
    ("a peer connection broke", &["lost the connection to a peer"]),
    (
        "a peer connection closed gracefully",
        &["lost the connection to a peer", "closed by"],
    ),
    (
        "a peer connection could not be opened",
        &["cannot connect to a peer"],
    ),
    (
        "a session was redirected",
        &["not connected", "is not the leader"],
    ),
    (
        "a resigning leader closed a session",
        &["not connected", "no longer the leader"],
    ),
    ("a session's stream broke", &["not connected", "Connection reset"]),
    (
        "an unresponsive session timed out",
        &["not connected", "broken pipe"],
    ),
    (
        "a replica could not be reached",
        &["not connected", "transport error"],
    ),
];

/// Enables counting of log events on the current thread.
pub fn count() {
    IS_COUNTING.set(true);
}

/// Installs the subscriber that counts Synod's log events and prints those selected by `RUST_LOG`.
pub fn install_subscriber() {
    let shown = std::env::var("RUST_LOG").ok();
    let shown: Targets = shown.and_then(|filter| filter.parse().ok()).unwrap_or_default();
    let printed = fmt::layer()
        .with_writer(std::io::stderr)
        .with_timer(VirtualTime)
        .with_ansi(false)
        .with_filter(shown);
    let counted = CoverageLayer.with_filter(LevelFilter::INFO);
    // Another test in this process may have installed it already.
    let _is_set = registry().with(counted).with(printed).try_init();
}

/// Returns the number of times each coverage point was reached.
pub fn counts() -> BTreeMap<&'static str, u64> {
    let lines = lines();
    let count = |patterns: &[&str]| {
        let has_all = |line: &String| patterns.iter().all(|pattern| line.contains(pattern));
        lines
            .iter()
            .filter(|(line, _)| has_all(line))
            .map(|(_, count)| count)
            .sum()
    };
    COVERAGE_POINTS
        .into_iter()
        .map(|(name, patterns)| (name, count(patterns)))
        .collect()
}

/// Returns every distinct log line with its count, as an aid to adding coverage points.
pub fn all() -> String {
    let line = |(line, count): (&String, &u64)| format!("{count:>6} {line}\n");
    lines().iter().map(line).collect()
}

/// Formats the time as seconds since the simulation started, or zero outside a simulation.
struct VirtualTime;

impl FormatTime for VirtualTime {
    fn format_time(&self, writer: &mut Writer<'_>) -> std::fmt::Result {
        let elapsed = turmoil::sim_elapsed().unwrap_or_default();
        write!(writer, "{:>9.3}", elapsed.as_secs_f64())
    }
}

struct CoverageLayer;

impl<S: Subscriber> Layer<S> for CoverageLayer {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        if IS_COUNTING.get() && event.metadata().target().starts_with("synod") {
            let mut text = EventMessageVisitor::default();
            event.record(&mut text);
            *lines().entry(text.0).or_default() += 1;
        }
    }
}

/// An event's message and reason, the fields that do not depend on the host.
#[derive(Default)]
struct EventMessageVisitor(String);

impl Visit for EventMessageVisitor {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        if matches!(field.name(), "message" | "reason") {
            let _infallible = write!(self.0, "{value:?} ");
        }
    }
}
