//! The relays' leases and last errors. Only one process can open the file, so they are kept in memory.

use std::collections::BTreeMap;

use synod_proto::ids::UnixMillis;

use crate::outbox::store::{Queue, QueueStatus};

#[derive(Default)]
pub(crate) struct RelayLeases {
    leases: BTreeMap<Queue, QueueLease>,
    errors: BTreeMap<Queue, String>,
}

struct QueueLease {
    relay: String,
    renewed_at: UnixMillis,
    ttl_ms: u64,
}

impl RelayLeases {
    /// Acquires or renews a lease. Returns `false` if another relay holds it.
    pub(crate) fn claim(&mut self, queue: &Queue, relay: &str, ttl_ms: u64, now: UnixMillis) -> bool {
        if self.holder(queue, now).is_some_and(|holder| holder != relay) {
            return false;
        }
        let lease = QueueLease {
            relay: relay.to_owned(),
            renewed_at: now,
            ttl_ms,
        };
        self.leases.insert(queue.clone(), lease);
        true
    }

    pub(crate) fn resign(&mut self, relay: &str) {
        self.leases.retain(|_, lease| lease.relay != relay);
    }

    pub(crate) fn report(&mut self, queue: &Queue, error: &str) {
        self.errors.insert(queue.clone(), error.to_owned());
    }

    pub(crate) fn remove(&mut self, queue: &Queue) {
        self.leases.remove(queue);
        self.errors.remove(queue);
    }

    /// Returns the queues that `relay` was the last to claim.
    pub(crate) fn queues_of(&self, relay: &str) -> Vec<Queue> {
        let own = self.leases.iter().filter(|(_, lease)| lease.relay == relay);
        own.map(|(queue, _)| queue.clone()).collect()
    }

    /// Fills in the relay and its error.
    pub(crate) fn describe(&self, status: &mut QueueStatus, now: UnixMillis) {
        status.relay = self.holder(&status.queue, now).map(str::to_owned);
        status.relay_error = self.errors.get(&status.queue).cloned().unwrap_or_default();
    }

    fn holder(&self, queue: &Queue, now: UnixMillis) -> Option<&str> {
        let lease = self.leases.get(queue)?;
        // The absolute difference keeps a clock that was set back from extending the lease.
        (now.0.abs_diff(lease.renewed_at.0) < lease.ttl_ms).then_some(&lease.relay)
    }
}
