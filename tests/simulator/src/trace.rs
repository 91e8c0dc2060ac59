//! The event trace of a run: a hash and, optionally, one line per event.

use crate::schedule::Micros;
use std::fmt;

/// Level of detail of a trace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TraceDetail {
    /// Only a hash of the events' times and kinds.
    #[default]
    Hash,
    /// One line per event, kept in memory and included in the hash.
    Lines,
}

#[derive(Debug)]
pub struct Trace {
    detail: TraceDetail,
    hash: u64,
    count: u64,
    lines: Vec<String>,
}

impl Trace {
    pub fn new(detail: TraceDetail) -> Self {
        Self {
            detail,
            hash: 0xcbf2_9ce4_8422_2325,
            count: 0,
            lines: Vec::new(),
        }
    }

    /// Records one event. `line` is formatted only if lines are kept.
    pub fn record(&mut self, at: Micros, kind: u64, line: fmt::Arguments<'_>) {
        self.count += 1;
        self.fold(at);
        self.fold(kind);
        if self.detail == TraceDetail::Lines {
            let line = format!("{:>12.3} ms  {line}", at as f64 / 1000.0);
            for byte in line.bytes() {
                self.fold(u64::from(byte));
            }
            self.lines.push(line);
        }
    }

    /// Returns the FNV-1a hash of all recorded events.
    pub fn hash(&self) -> u64 {
        self.hash
    }

    pub fn count(&self) -> u64 {
        self.count
    }

    /// Returns up to `max_count` of the last lines.
    pub fn tail(&self, max_count: usize) -> &[String] {
        &self.lines[self.lines.len().saturating_sub(max_count)..]
    }

    fn fold(&mut self, number: u64) {
        self.hash = (self.hash ^ number).wrapping_mul(0x0000_0100_0000_01b3);
    }
}
