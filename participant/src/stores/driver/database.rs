//! The resource manager. Only the work of a branch runs on the application's pool; the rest is the wrapped store's.

use std::sync::Arc;
use std::time::Duration;

use synod_proto::ids::{BranchId, ClusterId, Gtid};
use tokio_util::task::AbortOnDropHandle;

use super::pool::ApplicationPool;
use super::transaction::TransactionIdentity;
use super::{Driver, DriverTransaction, SqlDatabase};
use crate::resource::{
    Blocker, BranchContext, BranchState, Continuation, CoordinatorLink, FinishResult, Gate, InDoubtBranch,
    Ledger, PrepareResult, ResourceError, ResourceIdentity, ResourceManager, RiskMonitor, SnapshotPoint,
    TaskLease, WaitMonitor, Watermark,
};
use crate::stores::sql::enlistment::Fingerprints;
use crate::stores::sql::scripts::Scripts;
use crate::stores::sql::{Enlistment, Fingerprint, before_deadline, remaining_ms};

/// A database whose branches and handlers run on the application's own pool. Use it wherever a store is expected: attach it, and
/// give it to the builders of an outbox, an inbox, steps and a barrier. Cheap to clone.
pub struct DriverDatabase<S: SqlDatabase, D: Driver> {
    store: S,
    pool: Arc<ApplicationPool<D>>,
    fingerprints: Arc<Fingerprints<S>>,
    _refreshing: Arc<AbortOnDropHandle<()>>,
}

impl<S: SqlDatabase, D: Driver> DriverDatabase<S, D> {
    /// Combines a store with a pool for the same database and login.
    ///
    /// # Errors
    /// Returns [`ResourceError::Invalid`] if the pool lacks its [guard](Driver::GUARD_ADVICE), and the pool's error if it cannot
    /// connect.
    pub async fn open(store: S, pool: D) -> Result<Self, ResourceError> {
        let WaitMonitor(locks) = store.wait_monitor().expect("an SQL store has one");
        let pool = Arc::new(ApplicationPool::open(pool, locks).await?);
        let (fingerprints, refreshing) = Fingerprints::start(store.clone());
        Ok(Self {
            store,
            pool,
            fingerprints,
            _refreshing: Arc::new(refreshing),
        })
    }

    /// Returns the pool, for work outside global transactions. A transaction or a handler that takes a connection from it fails,
    /// except in [`outside`](crate::outside).
    #[must_use]
    pub fn pool(&self) -> &D {
        &self.pool.driver
    }

    /// Returns the wrapped store.
    #[must_use]
    pub fn store(&self) -> &S {
        &self.store
    }

    /// Changes the options of the wrapped store, as in
    /// `db.with(|db| db.with_store(|store| store.isolation(Isolation::Serializable)))`.
    #[must_use]
    pub fn with_store(mut self, change: impl FnOnce(S) -> S) -> Self {
        self.store = change(self.store);
        self
    }

    pub(super) fn application_pool(&self) -> &ApplicationPool<D> {
        &self.pool
    }

    pub(super) async fn fingerprint(&self) -> Result<Fingerprint, ResourceError> {
        self.fingerprints.get().await
    }

    async fn begin_branch(
        &self,
        context: &BranchContext,
        scripts: impl FnOnce(Enlistment) -> Result<Scripts, ResourceError>,
    ) -> Result<DriverTransaction<S, D>, ResourceError> {
        let (branch, acquire_timeout) = (context.branch, self.store.acquire_timeout());
        if self
            .pool
            .is_overloaded(branch.gtid, acquire_timeout.min(time_left(context)))
        {
            return Err(ResourceError::Overloaded);
        }
        let beginning = async {
            let connection = self.pool.acquire(Some(branch), acquire_timeout).await?;
            let enlistment = Enlistment::new(self.fingerprint().await?, time_left(context)).of_branch(branch);
            let identity = TransactionIdentity {
                store: self.store.clone(),
                enlistment,
                branch: Some(branch),
            };
            DriverTransaction::begin(connection, identity, scripts(enlistment)?).await
        };
        before_deadline(context, beginning).await
    }
}

impl<S: SqlDatabase> TransactionIdentity<S> {
    /// Returns once a prepare or a commit that took this long will survive a failover (T25).
    pub(super) async fn confirm_after(&self, elapsed: Duration) -> Result<(), ResourceError> {
        match self.store.needs_confirmation_after(elapsed) {
            true => self.store.confirm_prepare(self.enlistment).await,
            false => Ok(()),
        }
    }
}

fn time_left(context: &BranchContext) -> Duration {
    Duration::from_millis(remaining_ms(context))
}

impl<S: SqlDatabase, D: Driver> ResourceManager for DriverDatabase<S, D> {
    type Transaction = DriverTransaction<S, D>;

    async fn begin(&self, context: &BranchContext) -> Result<Self::Transaction, ResourceError> {
        let scripts = |enlistment| self.store.branch_scripts(enlistment, context);
        self.begin_branch(context, scripts).await
    }

    async fn begin_read_only(&self, context: &BranchContext) -> Result<Self::Transaction, ResourceError> {
        let scripts = |enlistment| Ok(self.store.read_only_scripts(enlistment, context));
        self.begin_branch(context, scripts).await
    }

    async fn end_read_only(
        &self,
        context: &BranchContext,
        tx: Self::Transaction,
    ) -> Result<(), ResourceError> {
        before_deadline(context, tx.end()).await.map(drop)
    }

    async fn continue_branch(
        &self,
        begun_with: &Self,
        tx: &mut Self::Transaction,
        continuation: Continuation,
    ) -> Result<(), ResourceError> {
        if continuation == Continuation::OtherCall {
            let text =
                "calls cannot share a branch on the application's own pool; use `begin` and `independent_by`";
            return Err(ResourceError::Invalid(text.to_owned()));
        }
        let level = self.store.isolation_level();
        level.check_continuation(begun_with.store.isolation_level())?;
        tx.begin_next_work().await
    }

    async fn prepare(
        &self,
        context: &BranchContext,
        tx: Self::Transaction,
    ) -> Result<PrepareResult, ResourceError> {
        let is_own = |identity: &&TransactionIdentity<S>| identity.branch == Some(context.branch);
        let identity = tx.identity().filter(is_own).cloned().ok_or_else(|| {
            ResourceError::Invalid("the local transaction does not belong to this branch".into())
        })?;
        let preparing = async { identity.confirm_after(tx.end().await?).await };
        before_deadline(context, preparing).await?;
        self.store.remember_prepared(identity.enlistment, context);
        Ok(PrepareResult::Durable)
    }

    fn wait_monitor(&self) -> Option<WaitMonitor> {
        Some(WaitMonitor(self.pool.clone()))
    }

    async fn commit(&self, branch: &BranchId) -> Result<FinishResult, ResourceError> {
        self.store.commit(branch).await
    }

    async fn abort(&self, branch: &BranchId) -> Result<FinishResult, ResourceError> {
        self.store.abort(branch).await
    }

    async fn status(&self, branch: &BranchId) -> Result<BranchState, ResourceError> {
        self.store.status(branch).await
    }

    async fn in_doubt(&self) -> Result<Vec<InDoubtBranch>, ResourceError> {
        self.store.in_doubt().await
    }

    async fn identity(&self, bind: Option<ClusterId>) -> Result<ResourceIdentity, ResourceError> {
        self.store.identity(bind).await
    }

    async fn location(&self) -> Result<String, ResourceError> {
        self.store.location().await
    }

    async fn forget(&self, watermark: &Watermark) -> Result<u64, ResourceError> {
        self.store.forget(watermark).await
    }

    async fn committed(&self, gtids: &[Gtid]) -> Result<Vec<BranchId>, ResourceError> {
        self.store.committed(gtids).await
    }

    async fn record_restore_count(&self, count: u32) -> Result<u32, ResourceError> {
        self.store.record_restore_count(count).await
    }

    async fn blocker(&self, branch: &BranchId) -> Option<Blocker> {
        self.store.blocker(branch).await
    }

    fn snapshot_point(&self) -> Option<SnapshotPoint> {
        self.store.snapshot_point()
    }

    fn name(&self) -> String {
        self.store.name()
    }

    fn enforce_deadlines(&self) {
        self.store.enforce_deadlines();
    }

    fn task_lease(&self, task: &str, ttl: Duration) -> TaskLease {
        self.store.task_lease(task, ttl)
    }

    fn set_coordinator_link(&self, link: CoordinatorLink) {
        self.store.set_coordinator_link(link);
    }

    fn gate(&self) -> Gate {
        self.store.gate()
    }

    fn ledger(&self) -> Option<Ledger> {
        self.store.ledger()
    }

    fn risk_monitor(&self) -> RiskMonitor {
        self.store.risk_monitor()
    }
}

impl<S: SqlDatabase, D: Driver> Clone for DriverDatabase<S, D> {
    fn clone(&self) -> Self {
        Self {
            store: self.store.clone(),
            pool: self.pool.clone(),
            fingerprints: self.fingerprints.clone(),
            _refreshing: self._refreshing.clone(),
        }
    }
}

impl<S: SqlDatabase, D: Driver> std::fmt::Debug for DriverDatabase<S, D> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DriverDatabase")
            .field("name", &self.store.name())
            .finish_non_exhaustive()
    }
}
