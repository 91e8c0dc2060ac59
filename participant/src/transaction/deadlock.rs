//! A scope's part in deadlock detection (T28): it reports what its branches are waiting for, and fails if the leader chooses
//! it as a victim.
//!
//! A victim first loses the right to commit, and only then is its statement cancelled. Neither work that ignores the
//! statement's error nor a cancellation that arrives during the prepare can therefore lead to a commit.

use std::convert::Infallible;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::{BoxFuture, select_all};
use synod_participant_core::slots::{STALL_TIME, pool_blocker};
use synod_participant_core::verdict::EndlessWait;
use synod_proto::deadlock::{Cycle, Wait, WaitKind, WaitReport, WaitTarget};
use synod_proto::ids::{BranchId, Gtid, ResourceId};
use synod_proto::text::truncate_text;
use tokio::time::{Instant, sleep, timeout};

use super::scope::{Expiry, Scope, ScopeState};
use super::watched::WatchedBranch;
use super::{Attached, Error};
use crate::resource::{LockHolder, ResourceManager};
use crate::session::{ClaimStatus, Waiter};

/// Age from which a scope has its databases polled for lock waits. Most scopes end sooner.
const POLL_AGE: Duration = Duration::from_millis(50);

/// A scope checks its waits after this fraction of its age, so that many old ones cost little CPU time.
const CHECK_AGE_DIVISOR: u32 = 8;
const MAX_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Time after which a victim's work is interrupted, even if its statement could not be cancelled yet.
const CANCEL_TIMEOUT: Duration = Duration::from_millis(250);

impl Scope {
    /// Includes a branch in the scope's reports.
    pub(super) fn watch_branch<'s, R: ResourceManager>(
        self: &Arc<Self>,
        state: &'s mut ScopeState,
        id: BranchId,
        database: &Attached<R>,
    ) -> &'s mut WatchedBranch {
        if let Some(index) = state.watched.iter().position(|known| known.id == id) {
            return &mut state.watched[index];
        }
        let waits = database.wait_monitor().map(|monitor| monitor.0);
        if waits.is_some() {
            self.register_as_waiter(state);
        }
        state.watched.push_mut(WatchedBranch {
            id,
            resource: database.id(),
            database: database.manager(),
            waits,
            is_external: false,
            external_pool_wait: None,
            is_reported: false,
            has_waited_for_itself: false,
        })
    }

    pub(super) fn register_as_waiter(self: &Arc<Self>, state: &mut ScopeState) {
        if !state.is_waiter && !state.core.is_closed() {
            state.is_waiter = true;
            let own: Weak<Self> = Arc::downgrade(self);
            self.participant().session().waiters().insert(self.gtid(), own);
        }
    }

    pub(super) fn unwatch_all(&self, state: &mut ScopeState) {
        state.claims.clear();
        self.unwatch_branches(state, |_| true);
    }

    /// Withdraws the reports about the selected branches.
    pub(super) fn unwatch_branches(&self, state: &mut ScopeState, filter: impl Fn(&WatchedBranch) -> bool) {
        for mut branch in state.watched.extract_if(.., |branch| filter(branch)) {
            self.report_wait(&mut branch, None);
        }
        if state.watched.is_empty() && state.claims.is_empty() && std::mem::take(&mut state.is_waiter) {
            self.participant().session().waiters().remove(self.gtid(), self);
        }
    }

    pub(super) async fn monitor_waits(self: &Arc<Self>) -> Infallible {
        let began_at = Instant::now();
        sleep(STALL_TIME).await;
        loop {
            self.report_claims();
            self.report_waits();
            let age = began_at.elapsed();
            let interval = (age / CHECK_AGE_DIVISOR).clamp(STALL_TIME, MAX_CHECK_INTERVAL);
            let mut events = if age >= POLL_AGE {
                self.lock_polls()
            } else {
                Vec::new()
            };
            events.push(Box::pin(sleep(interval)));
            select_all(events).await;
        }
    }

    /// Returns a poll of each database in which a statement may be running. An external branch rarely runs one during a
    /// call, so the less frequent polls for the history have to find that.
    fn lock_polls(&self) -> Vec<BoxFuture<'static, ()>> {
        let state = self.state();
        let may_be_running = |branch: &&WatchedBranch| match branch.is_external {
            true => !state.core.is_calling(),
            false => !state.core.is_idle(branch.id) && branch.pool_holders().is_none(),
        };
        let running = state.watched.iter().filter(may_be_running);
        running
            .filter_map(|branch| Some(branch.waits.clone()?.poll_locks()))
            .collect()
    }

    pub(super) fn report_waits(self: &Arc<Self>) {
        // A copy, because finding a pool's blocker locks the states of other scopes.
        let branches = self.state().watched.clone();
        for branch in branches {
            let (kind, blocker) = match branch.lock_holder() {
                Some(LockHolder::Sibling { is_prepared: true }) => {
                    return self.fail_as_victim(EndlessWait::SiblingLock, |state| state.watches(branch.id));
                }
                Some(LockHolder::Transaction(holder)) => (WaitKind::Lock, Some(holder)),
                _ => (WaitKind::Connection, self.pool_blocker(&branch)),
            };
            let mut state = self.state();
            if let Some(current) = state.watched.iter_mut().find(|known| known.id == branch.id) {
                self.report_wait(current, blocker.map(|blocker| Wait { kind, blocker }));
            }
        }
    }

    fn pool_blocker(&self, branch: &WatchedBranch) -> Option<Gtid> {
        let waiters = self.participant().session().waiters();
        let external = branch.external_pool_wait.as_ref();
        pool_blocker(self.gtid(), &branch.pool_holders()?, |holder| {
            // A holder without a scope here is an idle shared branch, or uses another agent, unless its scope has ended.
            let was_local = || external.is_some_and(|wait| wait.local_holders.contains(&holder));
            waiters
                .may_be_blocked(holder, branch.resource)
                .unwrap_or_else(|| !was_local())
        })
    }

    fn report_wait(&self, branch: &mut WatchedBranch, wait: Option<Wait>) {
        if wait.is_some() || branch.is_reported {
            branch.is_reported = wait.is_some();
            self.participant().session().report_wait(WaitReport {
                branch: branch.id,
                resource: branch.resource,
                wait,
            });
        }
    }

    /// Prevents the commit, cancels the statements that are waiting, and then rolls back. Does nothing unless `is_waiting`
    /// still holds.
    fn fail_as_victim(self: &Arc<Self>, wait: EndlessWait, is_waiting: impl FnOnce(&ScopeState) -> bool) {
        let mut state = self.state();
        if state.expiry.is_some() || !is_waiting(&state) {
            return;
        }
        let expiry = Expiry::Victim(wait.clone());
        let Some(call) = state
            .core
            .fail_as_victim(wait, &self.expiry_error(&expiry).to_string())
        else {
            return;
        };
        state.core.votes.mark_reported();
        state.record_call(call, "the work".into());
        state.expiry = Some(expiry.clone());
        let mut waiting = state.watched.clone();
        waiting.retain(|branch| branch.lock_holder().is_some());
        self.unwatch_branches(&mut state, |_| true);

        // A separate task, because dropping it would close the connection that cancels.
        let cancelling = tokio::spawn(async move {
            for branch in waiting {
                if let Some(waits) = branch.waits {
                    waits.cancel(branch.id).await;
                }
            }
        });
        let scope = self.clone();
        tokio::spawn(async move {
            _ = timeout(CANCEL_TIMEOUT, cancelling).await;
            scope.expire(expiry);
        });
    }

    /// Fails if this scope is a victim, whose work has seen only a cancelled statement.
    pub(crate) fn check_victim(&self) -> Result<(), Error> {
        let wait = self.state().core.endless_wait().cloned();
        wait.map(Error::of_wait).map_or(Ok(()), Err)
    }

    /// Returns once this scope has been rolled back as a victim.
    pub(super) async fn failed_as_victim(&self) -> Error {
        self.expired.cancelled().await;
        match self.check_victim() {
            Err(error) => error,
            Ok(()) => std::future::pending().await,
        }
    }
}

impl ScopeState {
    fn watches(&self, branch: BranchId) -> bool {
        self.watched.iter().any(|known| known.id == branch)
    }
}

impl Waiter for Scope {
    fn gtid(&self) -> Gtid {
        self.gtid()
    }

    fn on_claim(self: Arc<Self>, status: &Arc<ClaimStatus>) {
        let mut state = self.state();
        if state.expiry.is_none() && !state.core.is_closed() {
            self.watch_claim(&mut state, status);
            self.start_watchdog(&mut state);
        }
    }

    fn may_be_blocked(&self, resource: ResourceId) -> Option<bool> {
        let state = self.state();
        let has_connection =
            |branch: &WatchedBranch| branch.resource == resource && branch.pool_holders().is_none();
        let is_waiting = |branch: &WatchedBranch| {
            matches!(branch.lock_holder(), Some(LockHolder::Transaction(_)))
                || branch.pool_holders().is_some()
        };
        let is_holder = state.watched.iter().any(has_connection);
        is_holder
            .then(|| state.core.is_calling() || state.awaits_lock() || state.watched.iter().any(is_waiting))
    }

    fn on_chosen_as_victim(self: Arc<Self>, branch: BranchId, cycle: &Cycle) {
        let deadlock = EndlessWait::Deadlock(truncate_text(cycle.describe(Scope::gtid(&self)).to_string()));
        if let Some(WaitTarget::FencedLock(_)) = cycle.0.first().map(|wait| &wait.target) {
            return self.fail_as_victim(deadlock, ScopeState::awaits_lock);
        }
        let is_waiting = |known: &&WatchedBranch| known.id == branch && known.is_reported;
        let Some(waiting) = self.state().watched.iter().find(is_waiting).cloned() else {
            return;
        };
        if !self.is_initiator()
            && let Some(waits) = waiting.waits
            && waits.pool_holders(branch).is_some()
        {
            waits.reserve_for_callees();
        }
        self.fail_as_victim(deadlock, |state| state.watches(branch));
    }
}
