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
    is_failing: bool,
}

impl RelayLeases {
    /// Acquires or renews a lease. Returns `false` if another relay holds it.
    pub(crate) fn claim(
        &mut self,
        queue: &Queue,
        relay: &str,
        is_failing: bool,
        ttl_ms: u64,
        now: UnixMillis,
    ) -> bool {
        let is_yielded = !is_failing && self.leases.get(queue).is_some_and(|lease| lease.is_failing);
        if self.holder(queue, now).is_some_and(|holder| holder != relay) && !is_yielded {
            return false;
        }
        let lease = QueueLease {
            relay: relay.to_owned(),
            renewed_at: now,
            ttl_ms,
            is_failing,
        };
        self.leases.insert(queue.clone(), lease);
        true
    }

    pub(crate) fn resign(&mut self, relay: &str, queues: &[Queue]) {
        self.leases
            .retain(|queue, lease| lease.relay != relay || !queues.contains(queue));
    }

    pub(crate) fn report(&mut self, relay: &str, queue: &Queue, error: &str) {
        if self.leases.get(queue).is_some_and(|lease| lease.relay == relay) {
            self.errors.insert(queue.clone(), error.to_owned());
        }
    }

    pub(crate) fn remove(&mut self, queue: &Queue) {
        self.leases.remove(queue);
        self.errors.remove(queue);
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
