//! Resource managers: the adapters through which databases take part in global transactions.
//!
//! To support a new database, implement [`ResourceManager`]. The trait's documentation specifies the
//! contract, and the `synod-conformance` crate tests an implementation against it.
//! [`redb`](crate::stores::redb) is the embedded store; `postgres` and `mysql` are enabled by the
//! `postgres` and `mysql` features.
//!
//! The trait covers transactions only. The [outbox](crate::outbox), the [inbox](crate::inbox) and the detection of
//! a database that has gone back in time are available only with the built-in stores.

mod waits;

use std::future::Future;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::Duration;

use synod_participant_core::relay::{CompletionQuery, Incomplete};
use synod_proto::history::PublishedMessage;
use synod_proto::ids::{BranchId, ClusterId, FencingToken, Gtid, ResourceId};

pub use crate::error::{ResourceError, RetryAdvice};
#[doc(hidden)]
pub use crate::gate::Gate;
#[doc(hidden)]
pub use crate::ledger::Ledger;
#[doc(hidden)]
pub use crate::risk::RiskMonitor;
#[doc(hidden)]
pub use crate::task_lease::TaskLease;
pub use synod_participant_core::store::{
    BranchContext, FinishResult, InDoubtBranch, PrepareResult, Watermark,
};
pub use synod_proto::database::{Database, DatabaseName};
pub use synod_proto::history::Blocker;
pub use synod_proto::session::Outcome;
#[doc(hidden)]
pub use waits::WaitMonitor;
pub(crate) use waits::{IS_INITIATOR, LockHolder, WaitSource};

/// The identity stored in a database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResourceIdentity {
    /// The database's random resource id, generated when its tables are created.
    pub resource: ResourceId,
    /// Cluster id of the coordinator that the database is bound to, or `None` if it is unbound.
    pub cluster_id: Option<ClusterId>,
}

/// The state of a branch according to its resource manager.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BranchState {
    /// The local transaction is open or being prepared.
    Working,
    /// The branch is durably prepared and waiting for the outcome.
    Prepared,
    /// The store has proof that the branch committed.
    Committed,
    /// The store has proof that the branch was rolled back.
    Aborted,
    /// The store has no record of the branch. It may never have run here, may have been rolled back before it
    /// was prepared, or may be below the watermark. A store that does not record outcomes may report this for
    /// every finished branch.
    Unknown,
}

/// The work that [continues](ResourceManager::continue_branch) a branch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Continuation {
    /// Another guard of the same handler or initiator.
    SameCall,
    /// Another call of a shared branch. It must not inherit a role, a setting or a deferred check.
    OtherCall,
}

/// When a branch takes the snapshot that all its later reads see.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotPoint {
    /// When it begins.
    Begin,
    /// At the application's first statement.
    FirstStatement,
}

/// The adapter through which a database takes part in two-phase commit. One value represents one database and
/// is shared by all tasks of the process.
///
/// # The contract
/// An implementation that violates any of these rules breaks atomicity for every transaction it takes part
/// in. *Durable* means surviving a power failure. If several processes can open the database concurrently,
/// the rules on locks, `abort` and the watermark MUST hold across all of them, so in-memory state is not
/// sufficient. A store that cannot ensure this admits one process at a time ([`ResourceError::AlreadyOpen`]).
///
/// **Work**
/// 1. The writes of a [`Transaction`](Self::Transaction) MUST NOT become visible to others, or be durably
///    applied, before `commit`. Dropping a transaction MUST roll it back and release its locks, even during a
///    panic.
/// 2. `begin` and `prepare` MUST reject a context whose cluster id differs from the database's
///    ([`ResourceError::ForeignClusterId`]) or whose deadline has expired
///    ([`ResourceError::DeadlineExceeded`]). If `forget` deletes records of aborts, they MUST also reject a
///    transaction that began below the watermark ([`ResourceError::BelowWatermark`]). `prepare` MUST check
///    the watermark inside the local transaction that it makes durable, not before.
/// 3. Lock waits MUST be bounded: they fail with an error no later than the context's deadline.
///
/// **Prepare**
/// 4. When `prepare` returns [`PrepareResult::Durable`], the branch and its context MUST be durable, and a later
///    `commit` MUST succeed despite any crash (constraints checked, space reserved, locks held). The locks
///    MUST survive a restart: they are reacquired before new work begins.
/// 5. The store MUST NOT commit or roll back a prepared branch on its own (a heuristic decision), however old
///    the branch is.
/// 6. [`PrepareResult::ReadOnly`] MUST be returned only if the branch wrote nothing and made no locking read. The
///    branch is then finished.
/// 7. An error from `prepare` is a vote to abort: the branch MUST NOT be prepared. After
///    [`abort`](Self::abort), `prepare` of the same branch MUST fail ([`ResourceError::Aborted`]). If the
///    store cannot ensure this (the connection broke, or the abort left no record), `in_doubt` lists the
///    branch; the participant then inquires and learns that it is aborted. An execution runs once: a second
///    `prepare` with the id of a prepared branch MUST fail, as MUST one with the id of a committed branch if
///    the store keeps a record of it.
///
/// **Commit and abort**
/// 8. `commit` MUST apply the whole branch and record its proof of commit in one local transaction, which is
///    durable before it returns [`FinishResult::Applied`].
/// 9. `commit` and `abort` MUST be idempotent: at any later time, from any process that can reach the
///    database, and concurrently with another call for the same branch. A repeated commit returns
///    [`FinishResult::AlreadyApplied`] based on proof of commit: a commit marker written in the branch's own local
///    transaction. "No such prepared transaction" is **not** proof; without proof, return
///    [`FinishResult::Unknown`]. A repeated abort may return [`FinishResult::Applied`] each time.
/// 10. While the branch's `prepare` is running, `commit` MUST wait for it or return [`ResourceError::Busy`],
///     never `Unknown`. `commit` and `abort` MUST NOT wait for a resource that active branches hold, such as
///     the last connection, because those branches may be waiting for a lock that this call would release.
///     `abort` may return `Busy` while the branch is active in another process.
/// 11. Proof of commit MUST be kept until `forget` allows its deletion. It is never deleted by age.
/// 12. `in_doubt` MUST list all of this database's prepared branches that Synod created, and no others. If
///     the list would be incomplete, it MUST return an error.
///
/// **Identity**
/// 13. The id returned by `identity` MUST be random, be stored in the database itself, and never change.
///     `identity(Some(cluster_id))` MUST durably bind an unbound database, and MUST reject an attempt to
///     change an existing binding.
///
/// **Cancellation**
/// 14. Dropping the future of `prepare`, `commit` or `abort` MUST leave the operation either not started or
///     running to completion. Run the work in a separate task or thread.
///
/// **Recovery after the coordinator is restored from a backup**
/// 15. `committed` MUST return only branches for which the store has proof of commit. It may omit any of
///     them.
/// 16. The count stored by `record_restore_count` MUST be durable when the call returns, and never decrease. A store
///     may choose not to store it.
///
/// # Example: a custom resource manager
/// This store rewrites a whole file on every change and has a single lock for all rows. It is slow, but
/// satisfies the contract. The `synod-conformance` crate can verify that for any store, and the library's
/// tests run it on this one.
///
/// ```
#[doc = include_str!("../../examples/support/file_store.rs")]
/// ```
pub trait ResourceManager: Send + Sync + 'static {
    /// An open local transaction, which rolls back when dropped. User code works with its `Deref` target,
    /// which for an SQL database is the driver's connection. For a type defined by the store itself, use a
    /// `Box`.
    type Transaction: DerefMut<Target: Send> + Send + 'static;

    /// Begins a local transaction for a branch.
    ///
    /// # Errors
    /// Fails if the context is rejected (contract 2) or the store is unavailable. No transaction was begun.
    fn begin(
        &self,
        context: &BranchContext,
    ) -> impl Future<Output = Result<Self::Transaction, ResourceError>> + Send;

    /// Begins a local transaction for a [read-only route](crate::call::RouteMode::ReadOnly). The store MUST reject its
    /// writes. It is never prepared.
    ///
    /// # Errors
    /// Same as [`begin`](Self::begin). The default always fails.
    fn begin_read_only(
        &self,
        context: &BranchContext,
    ) -> impl Future<Output = Result<Self::Transaction, ResourceError>> + Send {
        let _ = context;
        async {
            Err(ResourceError::Invalid(
                "this database does not support read-only routes".to_owned(),
            ))
        }
    }

    /// Ends a transaction from [`begin_read_only`](Self::begin_read_only), and returns once it holds no locks. The default
    /// drops it.
    ///
    /// # Errors
    /// An error is a vote to abort.
    fn end_read_only(
        &self,
        context: &BranchContext,
        tx: Self::Transaction,
    ) -> impl Future<Output = Result<(), ResourceError>> + Send {
        let _ = context;
        drop(tx);
        async { Ok(()) }
    }

    /// Readies a branch that was begun with the handle `begun_with` for another guard. It must provide what this
    /// handle's options promise, such as an isolation level. If work can roll back a part of the transaction, the store
    /// MUST fail a branch in which one guard has undone the work of another (T23). The default does nothing.
    ///
    /// # Errors
    /// An error rolls the branch back.
    fn continue_branch(
        &self,
        begun_with: &Self,
        tx: &mut Self::Transaction,
        continuation: Continuation,
    ) -> impl Future<Output = Result<(), ResourceError>> + Send {
        let _ = (begun_with, tx, continuation);
        async { Ok(()) }
    }

    /// Returns when a branch that is begun with this handle takes its snapshot. A lock that is granted after that protects none
    /// of the branch's reads, so the transaction cannot [require](crate::Transaction::require) it. The default is `None`,
    /// which means that each read sees the latest commits.
    fn snapshot_point(&self) -> Option<SnapshotPoint> {
        None
    }

    /// Prepares the branch (phase 1): makes it durable and guarantees that it can commit.
    ///
    /// # Errors
    /// An error is a vote to abort, and the branch is rolled back (contract 7).
    fn prepare(
        &self,
        context: &BranchContext,
        tx: Self::Transaction,
    ) -> impl Future<Output = Result<PrepareResult, ResourceError>> + Send;

    /// Commits a prepared branch (phase 2). The commit is durable when this returns. Another process may have
    /// prepared the branch.
    ///
    /// # Errors
    /// After an error it is unknown whether the commit took effect; retry the call.
    fn commit(&self, branch: &BranchId) -> impl Future<Output = Result<FinishResult, ResourceError>> + Send;

    /// Rolls back a prepared or active branch. A dropped transaction rolls back automatically and does not
    /// need this call.
    ///
    /// The rollback need not be durable: after a crash the prepared branch may reappear, as with MariaDB. It
    /// is then [in doubt](Self::in_doubt) and is rolled back again. [`FinishResult::Unknown`] means that the store
    /// has proof that the branch committed.
    ///
    /// # Errors
    /// After an error it is unknown whether the rollback took effect; retry the call.
    fn abort(&self, branch: &BranchId) -> impl Future<Output = Result<FinishResult, ResourceError>> + Send;

    /// Returns the state of a branch.
    ///
    /// # Errors
    /// Fails if the store is unavailable.
    fn status(&self, branch: &BranchId) -> impl Future<Output = Result<BranchState, ResourceError>> + Send;

    /// Returns all prepared branches, sorted by id.
    ///
    /// # Errors
    /// Fails if the store is unavailable or the list would be incomplete.
    fn in_doubt(&self) -> impl Future<Output = Result<Vec<InDoubtBranch>, ResourceError>> + Send;

    /// Returns the database's identity. If `bind` is given and the database is unbound, first binds it
    /// durably to that cluster id.
    ///
    /// # Errors
    /// Returns [`ResourceError::ForeignClusterId`] if the database is bound to a different cluster id.
    fn identity(
        &self,
        bind: Option<ClusterId>,
    ) -> impl Future<Output = Result<ResourceIdentity, ResourceError>> + Send;

    /// Returns a text that is equal for two handles if and only if they currently lead to the same database, and not
    /// to a database and its copy, which has the same identity. A participant attaches only one of those. The default
    /// is the [name](Self::name).
    ///
    /// It is called only before the database is put to use, so a store may durably record here that it has moved.
    ///
    /// # Errors
    /// Returns [`ResourceError::Invalid`] if the store can tell that the database is a copy.
    fn location(&self) -> impl Future<Output = Result<String, ResourceError>> + Send {
        async { Ok(self.name()) }
    }

    /// Returns the database's display name for the coordinator's listings and error messages, at most 64
    /// bytes. The name is not an identifier and may change across restarts. If it is empty, the id is shown.
    fn name(&self) -> String {
        String::new()
    }

    /// Records the watermark and deletes proofs of commit below it, except for the transactions it lists as
    /// unfinished. New work below the watermark is then rejected. A watermark lower than the recorded one is
    /// not recorded, but may still delete rows. Returns the number of rows deleted.
    ///
    /// It should delete all of them, since it is called only every few seconds, but in pieces that block no branch.
    ///
    /// # Errors
    /// Fails if the store is unavailable.
    fn forget(&self, watermark: &Watermark) -> impl Future<Output = Result<u64, ResourceError>> + Send;

    /// Returns the branches of the given transactions for which this database has proof of commit. A
    /// coordinator restored from a backup uses this to recover lost outcomes that other databases are waiting
    /// for. [After-commit hooks](crate::IncomingCall::after_commit) run only for the branches that it returns. The default
    /// returns none.
    ///
    /// # Errors
    /// Fails if the store is unavailable.
    fn committed(&self, gtids: &[Gtid]) -> impl Future<Output = Result<Vec<BranchId>, ResourceError>> + Send {
        let _ = gtids;
        async { Ok(Vec::new()) }
    }

    /// Raises the stored count of coordinator restores to `count`, and returns the higher of the two. The
    /// count lets a service reject replicas from before a restore, even after the service restarts. The
    /// default stores nothing.
    ///
    /// # Errors
    /// After an error it is unknown whether the count was stored; retry the call.
    fn record_restore_count(&self, count: u32) -> impl Future<Output = Result<u32, ResourceError>> + Send {
        async move { Ok(count) }
    }

    /// Starts to roll back, in the background, the unprepared transactions that have outlived their deadline in
    /// any process. Called whenever the database is attached or gets an inbox. A store that several processes
    /// share needs this, because a paused process cannot roll back. It MUST NOT finish a prepared branch. The
    /// default does nothing.
    fn enforce_deadlines(&self) {}

    /// Returns a claim on a periodic task that one of the processes sharing a built-in store runs for all.
    #[doc(hidden)]
    fn task_lease(&self, _task: &str, _ttl: Duration) -> TaskLease {
        TaskLease::default()
    }

    /// Connects the relays of a built-in store's outbox to the participant that has attached it.
    #[doc(hidden)]
    fn set_coordinator_link(&self, _link: CoordinatorLink) {}

    /// Returns the gate that a built-in store's relays and steps obey.
    #[doc(hidden)]
    fn gate(&self) -> Gate {
        Gate::default()
    }

    /// Returns what a built-in store keeps about its coordinator's addresses and its lost commits.
    #[doc(hidden)]
    fn ledger(&self) -> Option<Ledger> {
        None
    }

    /// Returns the risks that have been found in a built-in store.
    #[doc(hidden)]
    fn risk_monitor(&self) -> RiskMonitor {
        RiskMonitor::default()
    }

    /// Connects a built-in store to the deadlock detector.
    #[doc(hidden)]
    fn wait_monitor(&self) -> Option<WaitMonitor> {
        None
    }

    /// Returns who holds the lock that a branch is waiting for, or `None` if it is not waiting or that is unknown. It is
    /// only shown to operators. Called twice per second for each branch of a slow transaction. The default returns
    /// `None`.
    fn blocker(&self, branch: &BranchId) -> impl Future<Output = Option<Blocker>> + Send {
        let _ = branch;
        async { None }
    }
}

/// The connection from a database's relays to the session that has attached it.
#[doc(hidden)]
#[derive(Clone)]
pub struct CoordinatorLink(pub(crate) Arc<dyn LinkedSession>);

impl CoordinatorLink {
    pub(crate) fn new(session: impl LinkedSession + 'static) -> Self {
        Self(Arc::new(session))
    }

    /// Returns a link for tests that commit branches themselves. It reports every transaction as complete.
    #[cfg(feature = "simulation")]
    #[must_use]
    pub fn always_complete() -> Self {
        struct AlwaysComplete;

        #[tonic::async_trait]
        impl LinkedSession for AlwaysComplete {
            fn report_delivered(&self, _messages: Vec<PublishedMessage>) {}

            async fn query_completion(&self, _query: CompletionQuery) -> Option<Result<(), Incomplete>> {
                Some(Ok(()))
            }
        }

        Self::new(AlwaysComplete)
    }
}

impl std::fmt::Debug for CoordinatorLink {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CoordinatorLink").finish_non_exhaustive()
    }
}

#[tonic::async_trait]
pub(crate) trait LinkedSession: Send + Sync {
    /// Passes delivered messages on to the leader's history. Never blocks.
    fn report_delivered(&self, messages: Vec<PublishedMessage>);

    /// Returns `None` if the session has ended.
    async fn query_completion(&self, query: CompletionQuery) -> Option<Result<(), Incomplete>>;
}

/// A resource manager that can check the fencing tokens of [locks](crate::locks).
pub trait FencingStore: ResourceManager {
    /// Records a fencing token for the lock `name` in the holder's local transaction, and returns the highest
    /// token recorded for that lock. A holder with a lower token has lost the lock. Another transaction that
    /// records a token for the same lock MUST block until this one ends. If its token is higher, it may roll this
    /// one back, unless this one is prepared.
    ///
    /// # Errors
    /// After an error, roll back the local transaction.
    fn record_token(
        &self,
        tx: &mut Connection<Self>,
        name: &str,
        token: FencingToken,
    ) -> impl Future<Output = Result<FencingToken, ResourceError>> + Send;
}

/// The `Deref` target of a store's local transactions. For an SQL database, this is the driver's connection.
pub type Connection<S> = <<S as ResourceManager>::Transaction as Deref>::Target;
