//! Checks the invariants of a lock table from a checkpoint.

use super::{ClaimState, LockTable, bytes_of};
use crate::state_machine::MAX_COUNTER;
use alloc::collections::{BTreeMap, BTreeSet};
use bytes::Bytes;

impl LockTable {
    /// Returns whether the table's redundant parts agree.
    pub(in crate::state_machine) fn is_valid(&self) -> bool {
        self.last <= MAX_COUNTER
            && self.change_bytes == self.changes.iter().map(bytes_of).sum::<usize>()
            && self.queues_match_claims()
            && self.holds_cover_pins()
    }

    /// Also checks `value_bytes`, which includes the values of queued claims.
    fn queues_match_claims(&self) -> bool {
        let values = self.values.iter();
        let mut value_bytes: usize = values
            .map(|(name, stored)| name.as_str().len() + stored.bytes.len())
            .sum();
        let mut waiting = BTreeSet::new();
        for (lease, state) in &self.leases {
            for (id, claim) in &state.claims {
                if let ClaimState::Waiting(position) = claim.state {
                    value_bytes += claim.value.as_ref().map_or(0, Bytes::len);
                    waiting.extend(claim.names.iter().map(|name| (name, position, (*lease, *id))));
                }
            }
        }
        let queued = self.locks.iter().flat_map(|(name, lock)| {
            let queue = lock.wait_queue.iter();
            queue.map(move |(position, claim)| (name, *position, *claim))
        });
        value_bytes == self.value_bytes
            && waiting.iter().all(|(_, position, _)| *position <= self.last)
            && queued.eq(waiting)
    }

    fn holds_cover_pins(&self) -> bool {
        let mut pin_counts = BTreeMap::new();
        for lock in self.pins.values().flatten() {
            *pin_counts.entry((&lock.name, lock.token)).or_insert(0) += 1;
        }
        let are_counted = self.locks.iter().all(|(name, lock)| {
            lock.holds.iter().all(|(token, hold)| {
                let pin_count = pin_counts.remove(&(name, *token)).unwrap_or(0);
                token.0 <= self.last && (pin_count..u32::MAX / 2).contains(&hold.pin_count)
            })
        });
        are_counted && pin_counts.is_empty()
    }
}
