//! The scopes of this process whose branches or claims may wait for other transactions (T28).

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};

use synod_proto::deadlock::Cycle;
use synod_proto::ids::{BranchId, ClaimId, Gtid, LeaseId, ResourceId};

use super::poison::unpoisoned;

tokio::task_local! {
    /// The scope whose work is being polled.
    static CLAIMANT: Arc<dyn Waiter>;
}

/// A scope, as the deadlock detector sees it.
pub(crate) trait Waiter: Send + Sync {
    fn gtid(&self) -> Gtid;

    /// Notes that the scope's work has made a claim.
    fn on_claim(self: Arc<Self>, status: &Arc<ClaimStatus>);

    /// Returns whether the scope may be waiting for another transaction, or `None` if it holds no connection to this database.
    fn may_be_blocked(&self, resource: ResourceId) -> Option<bool>;

    /// Fails the scope, if the first wait of the cycle is its own.
    fn on_chosen_as_victim(self: Arc<Self>, branch: BranchId, cycle: &Cycle);
}

/// Runs a scope's work. The claims that it makes belong to that scope.
pub(crate) fn on_behalf_of<T>(
    scope: Arc<dyn Waiter>,
    work: impl Future<Output = T>,
) -> impl Future<Output = T> {
    CLAIMANT.scope(scope, work)
}

/// A claim on fenced locks, as the deadlock detector sees it. It lives until the claim is released.
pub(crate) struct ClaimStatus {
    pub(crate) lease: LeaseId,
    pub(crate) id: ClaimId,
    /// The transaction whose work has made the claim.
    pub(crate) claimant: Option<Gtid>,
    is_granted: AtomicBool,
}

impl ClaimStatus {
    /// Begins a claim, and notifies the scope whose work is making it, if any.
    pub(crate) fn begin(lease: LeaseId, id: ClaimId) -> Arc<Self> {
        let scope = CLAIMANT.try_get().ok();
        let status = Arc::new(Self {
            lease,
            id,
            claimant: scope.as_ref().map(|scope| scope.gtid()),
            is_granted: AtomicBool::new(false),
        });
        if let Some(scope) = scope {
            scope.on_claim(&status);
        }
        status
    }

    pub(crate) fn on_granted(&self) {
        self.is_granted.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_granted(&self) -> bool {
        self.is_granted.load(Ordering::Relaxed)
    }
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
