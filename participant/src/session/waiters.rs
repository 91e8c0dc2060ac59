//! The scopes of this process whose branches may wait for other transactions (T28).

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::{Arc, Mutex, Weak};

use synod_proto::deadlock::Cycle;
use synod_proto::ids::{BranchId, Gtid, ResourceId};

use super::handle::unpoisoned;

/// A scope, as the deadlock detector sees it.
pub(crate) trait Waiter: Send + Sync {
    /// Returns whether the scope may be waiting for another transaction, or `None` if it holds no connection to this database.
    fn may_be_blocked(&self, resource: ResourceId) -> Option<bool>;

    /// Fails the scope, if it has reported the wait of this branch.
    fn on_chosen_as_victim(self: Arc<Self>, branch: BranchId, cycle: &Cycle);
}

#[derive(Default)]
pub(crate) struct WaiterRegistry(Mutex<BTreeMap<Gtid, Vec<Weak<dyn Waiter>>>>);

impl WaiterRegistry {
    pub(crate) fn insert(&self, gtid: Gtid, waiter: Weak<dyn Waiter>) {
        unpoisoned(self.0.lock()).entry(gtid).or_default().push(waiter);
    }

    pub(crate) fn remove(&self, gtid: Gtid, waiter: &dyn Waiter) {
        if let Entry::Occupied(mut entry) = unpoisoned(self.0.lock()).entry(gtid) {
            entry
                .get_mut()
                .retain(|known| !std::ptr::addr_eq(known.as_ptr(), waiter));
            if entry.get().is_empty() {
                entry.remove();
            }
        }
    }

    /// Combines [`Waiter::may_be_blocked`] of a transaction's scopes. It locks their states, so the caller must hold none.
    pub(crate) fn may_be_blocked(&self, gtid: Gtid, resource: ResourceId) -> Option<bool> {
        let waiters = self.of(gtid).into_iter();
        waiters.filter_map(|waiter| waiter.may_be_blocked(resource)).max()
    }

    pub(super) fn fail_victim(&self, branch: BranchId, cycle: &Cycle) {
        for waiter in self.of(branch.gtid) {
            waiter.on_chosen_as_victim(branch, cycle);
        }
    }

    fn of(&self, gtid: Gtid) -> Vec<Arc<dyn Waiter>> {
        let all = unpoisoned(self.0.lock());
        all.get(&gtid)
            .into_iter()
            .flatten()
            .filter_map(Weak::upgrade)
            .collect()
    }
}
