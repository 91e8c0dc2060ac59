//! What a process remembers of its waits for [completions](super::completions), and the limits of those waits.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

use synod_proto::ids::Gtid;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use super::poison::unpoisoned;

/// Maximum number of transactions whose completion the process remembers.
const MAX_KNOWN_COUNT: usize = 8192;

/// The limits for all relays of the process, which leave most of the session's requests to commits.
const MAX_CONCURRENT_CHECKS: usize = 2048;
const MAX_CONCURRENT_WATCHES: usize = 1024;

pub(super) struct Completions {
    /// The latest transactions that the process has waited for. A token is cancelled when its transaction is complete.
    known: Mutex<BTreeMap<Gtid, CancellationToken>>,
    pub(super) checks: Semaphore,
    pub(super) watches: Semaphore,
}

impl Default for Completions {
    fn default() -> Self {
        Self {
            known: Mutex::default(),
            checks: Semaphore::new(MAX_CONCURRENT_CHECKS),
            watches: Semaphore::new(MAX_CONCURRENT_WATCHES),
        }
    }
}

impl Completions {
    pub(super) fn known(&self) -> MutexGuard<'_, BTreeMap<Gtid, CancellationToken>> {
        unpoisoned(self.known.lock())
    }

    pub(super) fn register(&self, gtid: Gtid) -> CancellationToken {
        let mut known = self.known();
        if known.len() >= MAX_KNOWN_COUNT {
            known.pop_first();
        }
        known.entry(gtid).or_default().clone()
    }
}
