//! Ordered streams between two services: each frame arrives exactly once and in order despite network faults,
//! or the stream breaks.

use crate::schedule::Micros;
use std::collections::BTreeMap;
use synod_proto::message::{InboxFrame, RelayFrame};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamFrame {
    ToInbox(RelayFrame),
    ToRelay(InboxFrame),
}

/// Time that the transport waits for a missing frame before it closes the stream.
const TIMEOUT_US: Micros = 1_500_000;

/// Interval between a relay's keep-alives.
pub(super) const KEEPALIVE_US: Micros = 3_000_000;
/// Time without a keep-alive (see [`KEEPALIVE_US`]) after which the peer is considered dead.
pub(super) const KEEPALIVE_TIMEOUT_US: Micros = 8_000_000;

/// Reassembly buffer for one direction of a stream.
#[derive(Debug)]
pub(super) struct ReassemblyBuffer<T> {
    next: u64,
    early: BTreeMap<u64, T>,
    /// Time since which a frame has been missing.
    missing_since: Option<Micros>,
}

impl<T> Default for ReassemblyBuffer<T> {
    fn default() -> Self {
        Self {
            next: 0,
            early: BTreeMap::new(),
            missing_since: None,
        }
    }
}

impl<T> ReassemblyBuffer<T> {
    /// Accepts a frame and returns the frames that can now be read in order.
    pub(super) fn take(&mut self, now: Micros, number: u64, frame: T) -> Vec<T> {
        if number >= self.next {
            self.early.insert(number, frame);
        }
        let mut ready = Vec::new();
        while let Some(frame) = self.early.remove(&self.next) {
            self.next += 1;
            ready.push(frame);
        }
        self.missing_since = match (self.early.is_empty(), ready.is_empty()) {
            (true, _) => None,
            (false, true) => self.missing_since.or(Some(now)),
            (false, false) => Some(now),
        };
        ready
    }

    /// Records that the peer has sent `count` frames.
    pub(super) fn expect(&mut self, now: Micros, count: u64) {
        if self.next < count {
            self.missing_since.get_or_insert(now);
        }
    }

    /// Returns the time at which the stream breaks if a frame stays missing.
    pub(super) fn breaks_at(&self) -> Option<Micros> {
        self.missing_since.map(|since| since + TIMEOUT_US)
    }
}
