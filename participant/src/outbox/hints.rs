//! Wakes the relays of a topic after a publish, in this process and in others.
//!
//! A *hint* says that a transaction has published to a topic, and may commit soon. The relay then reads a few times at growing
//! intervals, so the hint needs no hook at the commit. Hints may be lost: the poller finds every message anyway.
//!
//! Hints for other processes go through the database, but outside the publisher's transaction. On PostgreSQL, a `NOTIFY` in
//! there would serialize all commits, and a prepared transaction cannot have one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::watch;

/// Maximum number of topics whose hints are passed on together. Further ones are dropped.
const MAX_OUTGOING_TOPICS: usize = 256;

/// The hints of one database. All its handles share them.
#[derive(Debug, Default)]
pub struct Hints(Mutex<HintState>);

#[derive(Debug, Default)]
struct HintState {
    /// By topic, for the workers of this process.
    signals: BTreeMap<String, watch::Sender<()>>,
    /// The topics that no other process relays.
    local_topics: BTreeSet<String>,
    outgoing: BTreeSet<String>,
    is_sending: bool,
}

impl Hints {
    /// Returns a receiver that changes with each hint for the topic.
    pub(super) fn subscribe(&self, topic: &str) -> watch::Receiver<()> {
        self.state()
            .signals
            .entry(topic.to_owned())
            .or_default()
            .subscribe()
    }

    /// Wakes the topic's workers in this process.
    pub(super) fn wake(&self, topic: &str) {
        if let Some(signal) = self.state().signals.get(topic) {
            signal.send_replace(());
        }
    }

    pub(super) fn set_local_topics(&self, topics: BTreeSet<String>) {
        self.state().local_topics = topics;
    }

    /// Notes a hint for other processes. Returns whether the caller must start a task that sends them.
    pub(super) fn add_outgoing(&self, topic: &str) -> bool {
        let mut state = self.state();
        let is_covered = state.local_topics.contains(topic) || state.outgoing.contains(topic);
        if is_covered || state.outgoing.len() == MAX_OUTGOING_TOPICS {
            return false;
        }
        state.outgoing.insert(topic.to_owned());
        !std::mem::replace(&mut state.is_sending, true)
    }

    pub(super) fn take_outgoing(&self) -> Option<Vec<String>> {
        let mut state = self.state();
        let topics = Vec::from_iter(std::mem::take(&mut state.outgoing));
        state.is_sending = !topics.is_empty();
        state.is_sending.then_some(topics)
    }

    fn state(&self) -> MutexGuard<'_, HintState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
