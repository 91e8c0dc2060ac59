//! Branches whose local transaction another process runs, as the application of an [agent](crate::agent) does.

use std::time::Duration;

use synod_participant_core::scope::{BranchMode, SavepointWork};
use synod_proto::ids::{BranchId, CallId, ExecutionId, Gtid};
use tokio::time::Instant;

use super::scope::Expiry;
use super::watched::ExternalPoolWait;
use super::{Attached, Error, IdleBranch, TransactionHandle};
use crate::random::{random_u64, random_u64s};
use crate::resource::{BranchContext, LockHolder, ResourceManager};
use crate::session::WorkGuard;

impl TransactionHandle {
    /// Returns the context that [`begin_external`](Self::begin_external) will give the branch on a database. The branch is not
    /// part of the transaction yet, but its lock waits are reported, and a decision without it expires the scope while the
    /// guard lives. Drop that before the branch begins. Returns `None` if it might not be admitted.
    pub(crate) fn offer_external<R: ResourceManager>(
        &self,
        database: &Attached<R>,
    ) -> Option<(BranchContext, WorkGuard)> {
        let (scope, resource) = (self.scope(), database.id());
        let [call, execution] = random_u64s();
        let id = scope
            .state()
            .core
            .offer(resource, CallId(call), ExecutionId(execution))?;
        let context = scope.admit(id, resource, database.participant()).ok()?;

        let mut state = scope.state();
        scope.watch_branch(&mut state, id, database).is_external = true;
        scope.start_watchdog(&mut state);
        let session = scope.participant().session();
        Some((context, session.watch_for_decision(id, scope.decided.clone())))
    }

    /// Adds a branch to the transaction. `start` returns what stands for it in the scope. `age` is the time for which it has
    /// already been working, or `None` if it may never have begun.
    pub(crate) async fn begin_external<R: ResourceManager, T, Fut>(
        &self,
        database: &Attached<R>,
        age: Option<Duration>,
        start: impl FnOnce(BranchContext, WorkGuard) -> Fut,
    ) -> Result<T, Error>
    where
        Fut: Future<Output = Result<(Box<dyn IdleBranch>, T), Error>>,
    {
        let (scope, resource) = (self.scope(), database.id());
        let pending = scope.begin_branch(database, BranchMode::Dedicated)?.pending;
        let id = pending.id();
        {
            let mut state = scope.state();
            // This ends a wait for a connection, which may have been reported under a provisional id.
            scope.unwatch_branches(&mut state, |known| known.resource == resource && known.id != id);
            let watched = scope.watch_branch(&mut state, id, database);
            watched.is_external = true;
            watched.external_pool_wait = None;
        }
        match age {
            Some(age) => scope.state().recorder.backdate(id.call, age),
            None => scope.state().recorder.forget(id.call),
        }
        let starting = async {
            let mut work = scope.work_started(id, resource);
            work.backdate(age.unwrap_or_default());
            start(scope.admit(id, resource, database.participant())?, work).await
        };
        match starting.await {
            Ok((branch, value)) => {
                pending.hand_over(branch);
                Ok(value)
            }
            Err(error) => Err(pending.fail(error)),
        }
    }

    /// Stops reporting the waits of an offered branch that the application has not taken.
    pub(crate) fn withdraw_offer(&self, id: BranchId) {
        let scope = self.scope();
        scope.unwatch_branches(&mut scope.state(), |known| known.id == id);
    }

    /// Reports for the time `ttl` that the application is waiting for a connection, and that these transactions hold them all.
    pub(crate) fn report_pool_wait<R: ResourceManager>(
        &self,
        database: &Attached<R>,
        holders: Vec<Gtid>,
        ttl: Duration,
    ) {
        let (scope, resource) = (self.scope(), database.id());
        let waiters = scope.participant().session().waiters();
        let is_local = |holder: &Gtid| waiters.may_be_blocked(*holder, resource).is_some();
        let wait = ExternalPoolWait {
            local_holders: holders.iter().copied().filter(is_local).collect(),
            holders,
            expires_at: Instant::now() + ttl,
        };
        {
            let mut state = scope.state();
            // Without an offer, the branch gets its id only once it has a connection.
            let provisional = || {
                scope
                    .gtid()
                    .branch(CallId(random_u64()), ExecutionId(random_u64()))
            };
            let offered = state.watched.iter().find(|known| known.resource == resource);
            let id = offered.map_or_else(provisional, |offered| offered.id);
            scope.watch_branch(&mut state, id, database).external_pool_wait = Some(wait);
            scope.start_watchdog(&mut state);
        }
        scope.report_waits();
    }

    pub(crate) fn on_savepoint_rollback(&self, work: SavepointWork) {
        self.scope().state().core.on_savepoint_rollback(work);
    }

    /// Returns the holder of the lock for which a branch was last seen waiting, if that belongs to this transaction.
    pub(crate) fn own_lock_holder(&self, id: BranchId) -> Option<LockHolder> {
        let state = self.scope().state();
        let branch = state.watched.iter().find(|known| known.id == id)?;
        match branch.lock_holder() {
            Some(holder) => matches!(holder, LockHolder::Sibling { .. }).then_some(holder),
            None => branch
                .has_waited_for_itself
                .then_some(LockHolder::Transaction(id.gtid)),
        }
    }

    /// Returns whether a branch on this database is known to be rejected.
    pub(crate) fn would_reject<R: ResourceManager>(&self, database: &Attached<R>) -> bool {
        self.scope().state().core.would_reject(database.id())
    }

    /// Returns at the deadline, or when the transaction is decided without this scope's branches. None of them can vote
    /// from then on, even if the wall clock goes back.
    pub(crate) async fn expired(&self) {
        let deadline = tokio::time::sleep(self.scope().remaining());
        if self.scope().expired.run_until_cancelled(deadline).await.is_some() {
            self.scope().expire(Expiry::Deadline);
        }
    }
}
