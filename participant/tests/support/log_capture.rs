//! Captures the library's log output on the test's thread, and so in all its tasks.

use std::fmt::{Debug, Write as _};
use std::sync::{Arc, LazyLock, Mutex};

use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::{DefaultGuard, NoSubscriber};
use tracing::{Dispatch, Event, Metadata, Subscriber};

/// Sets the subscriber of the test's thread until the guard is dropped.
pub fn set_subscriber(subscriber: impl Subscriber + Send + Sync) -> DefaultGuard {
    // While only one dispatcher exists, `tracing` disables a callsite for all threads if a thread without a subscriber
    // reaches it first. A second dispatcher prevents that.
    static SECOND: LazyLock<Dispatch> = LazyLock::new(|| Dispatch::new(NoSubscriber::new()));
    LazyLock::force(&SECOND);
    tracing::subscriber::set_default(subscriber)
}

#[derive(Clone, Default)]
pub struct LogCapture {
    lines: Arc<Mutex<Vec<String>>>,
    /// The next line that contains the last of these texts causes a panic.
    panics_at: Arc<Mutex<Vec<&'static str>>>,
}

impl LogCapture {
    /// Captures log output until the guard is dropped.
    pub fn start() -> (Self, DefaultGuard) {
        let logs = Self::default();
        let guard = set_subscriber(logs.clone());
        (logs, guard)
    }

    /// Panics once for each of these texts in turn, like a subscriber whose output is closed.
    pub fn panic_at(&self, texts: &[&'static str]) {
        *self.panics_at.lock().unwrap() = texts.iter().rev().copied().collect();
    }

    pub fn has_panicked(&self) -> bool {
        self.panics_at.lock().unwrap().is_empty()
    }

    pub fn lines_with(&self, text: &str) -> Vec<String> {
        let lines = self.lines.lock().unwrap();
        lines.iter().filter(|line| line.contains(text)).cloned().collect()
    }
}

#[derive(Default)]
struct CapturedLine(String);

impl Visit for CapturedLine {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        let _ = write!(self.0, "{field}: {value:?} ");
    }
}

impl Subscriber for LogCapture {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.target().starts_with("synod")
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn event(&self, event: &Event<'_>) {
        let mut line = CapturedLine::default();
        event.record(&mut line);
        let panics_at = {
            let mut panics_at = self.panics_at.lock().unwrap();
            panics_at.pop_if(|text| line.0.contains(*text))
        };
        assert_eq!(panics_at, None, "cannot write the log");
        self.lines.lock().unwrap().push(line.0);
    }

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}
