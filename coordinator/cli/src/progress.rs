//! A progress line for long operations. It is drawn on stderr if that is a terminal, and erased afterwards.

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use std::time::Duration;
use synod_coordinator::stderr;

const REDRAW_INTERVAL: Duration = Duration::from_millis(100);

/// The progress of the current phase of an operation. Dropping it erases the line.
pub(super) struct ProgressLine(ProgressBar);

impl ProgressLine {
    /// Starts a phase whose progress cannot be measured.
    pub(super) fn spinner(phase: &str) -> Self {
        Self::start(phase, None, "")
    }

    /// Starts a phase that reads or writes bytes, with a total if it is known.
    pub(super) fn bytes(phase: &str, total: Option<u64>) -> Self {
        match total {
            Some(_) => Self::start(phase, total, "[{bar:24}] {binary_bytes} of {binary_total_bytes}"),
            None => Self::start(phase, None, "{binary_bytes}, {binary_bytes_per_sec}"),
        }
    }

    /// Starts a phase that is shown as a percentage; see [`set`](Self::set).
    pub(super) fn bar(phase: &str) -> Self {
        Self::start(phase, Some(1), "[{bar:24}] {percent}%")
    }

    fn start(phase: &str, total: Option<u64>, detail: &str) -> Self {
        let template = format!("{{spinner}} {{msg}} ({{elapsed}}) {detail}");
        let style = ProgressStyle::with_template(&template).expect("the template is valid");
        let bar = total.map_or_else(ProgressBar::no_length, ProgressBar::new);
        let bar = bar
            .with_style(style.progress_chars("=> "))
            .with_message(phase.to_owned())
            .with_finish(ProgressFinish::AndClear);
        if !bar.is_hidden() {
            // Draws the first frame even if the phase ends at once.
            bar.tick();
            bar.enable_steady_tick(REDRAW_INTERVAL);
        }
        Self(bar)
    }

    pub(super) fn advance(&self, bytes: usize) {
        self.0.inc(bytes as u64);
    }

    pub(super) fn set(&self, done: u64, total: u64) {
        self.0.set_length(total);
        self.0.set_position(done);
    }

    /// Changes the description. Without a terminal, each change is printed as a line, so that a script's log shows
    /// what a wait is for.
    pub(super) fn report(&self, phase: String) {
        if self.0.is_hidden() && self.0.message() != phase {
            stderr::write_line(&format!("synod: {phase}"));
        }
        self.0.set_message(phase);
    }
}
