//! The operations on a global transaction that its initiator and the handlers of its calls have in common.

use std::sync::Arc;

use http::StatusCode;
use synod_participant_core::scope::BranchMode;
use synod_proto::ids::{CallId, Gtid};

use super::{Attached, BranchTransaction, Error, Scope, TransactionOutcome};
use crate::resource::ResourceManager;

/// Adds work to a global transaction: branches on this service's databases, and calls to other services.
///
/// The initiator's [`Transaction`](crate::Transaction) and a handler's [`IncomingCall`](crate::IncomingCall)
/// both dereference to it, so a function that takes `&TransactionHandle` serves both. Cheap to clone. A clone
/// does not extend the transaction: once the handler has returned or the initiator has called `commit` or
/// `abort`, every operation fails with [`Error::Closed`].
#[derive(Clone, Debug)]
pub struct TransactionHandle {
    scope: Arc<Scope>,
}

impl TransactionHandle {
    pub(crate) fn new(scope: Arc<Scope>) -> Self {
        Self { scope }
    }

    pub(crate) fn scope(&self) -> &Arc<Scope> {
        &self.scope
    }

    /// Returns the global transaction id, which is the same in all services and their logs.
    #[must_use]
    pub fn gtid(&self) -> Gtid {
        self.scope.gtid()
    }

    /// Returns what the initiator knows about the outcome. It is `None` while the work is running or may be retried, and
    /// always in a handler. In [`Participant::transaction`](crate::Participant::transaction), the handle of any attempt
    /// reports the latest one.
    ///
    /// Dropping a future, as `tokio::time::timeout` and `select!` do, does not stop a commit that has begun. So a timeout
    /// does not mean that the transaction has aborted. Keep a clone of the handle, and ask it. If the outcome is still in
    /// doubt, [`Participant::outcome`](crate::Participant::outcome) queries the coordinator for the gtid in it.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use synod::{Transaction, TransactionHandle, TransactionOutcome};
    /// # async fn example(txn: Transaction) {
    /// let handle = TransactionHandle::clone(&txn);
    /// let result = tokio::time::timeout(Duration::from_secs(2), txn.commit()).await;
    /// let may_run_again = handle.outcome() == Some(TransactionOutcome::Aborted);
    /// # }
    /// ```
    #[must_use]
    pub fn outcome(&self) -> Option<TransactionOutcome> {
        self.scope.outcome.get()
    }

    /// Returns the status with which to respond in place of `status`. Once a [step](crate::steps) may have run, 502, 503 and
    /// 504 become 500, because a proxy would repeat the request, and with it the step. A caller in the transaction still
    /// learns from the votes that it may retry.
    ///
    /// The axum layer and [`Participant::transaction`](crate::Participant::transaction) take care of this. Call it in an
    /// initiator that uses [`begin`](crate::Participant::begin), and in the handler of a server that has no adapter.
    #[must_use]
    pub fn response_status(&self, status: StatusCode) -> StatusCode {
        self.scope.on_response(status)
    }

    /// Declares that this handler's or initiator's branches touch no data of a branch with another key, such as the id of
    /// another item. Branches can use the same database only if all of them have keys, and these differ. Call this before
    /// the first [`begin`](Self::begin). The key does not apply to the services that this one calls.
    ///
    /// Synod cannot verify the promise. If two branches with different keys check the same limit, for example, neither sees
    /// what the other has used of it.
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] after a `begin` without this key, or if there is another key.
    pub fn independent_by(&self, key: impl std::fmt::Display) -> Result<(), Error> {
        let key = key.to_string();
        let declared = self.scope.state().core.set_key(&key);
        declared.map_err(|rejected| self.scope.rejection_error(rejected))
    }

    /// Lets a [read-only route](crate::call::RouteMode::ReadOnly) read a database in which the transaction also writes. It
    /// then sees the data without those writes. Call this before the first [`begin`](Self::begin).
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] after a `begin`, or if the route is not read-only.
    pub fn accept_stale_reads(&self) -> Result<(), Error> {
        if !self.scope.is_read_only() {
            return Err(Error::Invalid(
                "only a read-only route can accept stale reads".to_owned(),
            ));
        }
        let declared = self.scope.state().core.accept_stale_reads();
        declared.map_err(|rejected| self.scope.rejection_error(rejected))
    }

    /// Begins this service's branch on `database`, or continues it if this incoming call, or the initiator's
    /// own work, has already begun one there. Call [`end`](BranchTransaction::end) on the result when the
    /// work has succeeded. In an SQL database, continuing takes a round trip, which checks the earlier guard's work.
    ///
    /// The branch occupies a connection until it is prepared. Separate calls have separate branches, which
    /// do not see each other's writes. So a transaction has only one branch in each database, unless all of them are
    /// [independent](Self::independent_by). See also [`begin_shared`](Self::begin_shared).
    ///
    /// The branch is rolled back if the deadline expires, or if this process learns that the transaction was
    /// decided without it. The coordinator does not know of an unprepared branch, and cannot notify it.
    /// If the guard is alive at that moment, the handler or the work passed to
    /// [`transaction`](crate::Participant::transaction) is cancelled. Code that runs outside both keeps its locks until
    /// it gives up the guard.
    ///
    /// # Errors
    /// - [`Error::Overlap`] if the transaction has another branch in this database.
    /// - [`Error::Invalid`] if it has 64 branches, or a read-only route has called this one, which is not read-only.
    /// - [`Error::Invalid`], immediately, if the previous guard for this database is still alive. That guard
    ///   and its branch are unaffected. Also if the database is attached to another participant.
    /// - [`Error::Closed`] if the branch was rolled back, the handler has returned, or the initiator has
    ///   called `commit` or `abort`. After a conflict or an outage, a rollback is reported as [`Error::Resource`].
    /// - [`Error::Resource`], [`Error::Unavailable`] or [`Error::DeadlineExceeded`] if the branch cannot
    ///   begin. The transaction then cannot commit unless the branch is [discarded](Self::discard_branch).
    ///   The same holds if this future is dropped before it completes.
    pub async fn begin<R: ResourceManager>(
        &self,
        database: &Attached<R>,
    ) -> Result<BranchTransaction<R>, Error> {
        BranchTransaction::open(&self.scope, database, BranchMode::Dedicated).await
    }

    /// Like [`begin`](Self::begin), but for a branch that is shared by all calls of this global transaction
    /// that use `begin_shared` on this database in this process. A later call sees the writes of earlier ones
    /// and does not wait for their locks. The branch is prepared only when the initiator commits.
    ///
    /// The calls take turns: this waits until the previous call has ended its guard. A failed call rolls back
    /// the whole branch, and cannot be [discarded](Self::discard) from it. So do a duplicate call, a caller
    /// that disconnects, and [10 s](crate::ParticipantBuilder::shared_branch_idle_timeout) without a call or
    /// a commit. If the process restarts before the commit, the transaction aborts.
    ///
    /// A call inherits no role, setting or deferred check from another: in an SQL database they end when another call
    /// begins its guard.
    ///
    /// The commit takes one more round trip, during which the locks are held. Behind a load balancer, route
    /// all calls of a transaction to the same process: two processes would run two branches, which
    /// [overlap](Error::Overlap).
    ///
    /// # Errors
    /// Same as [`begin`](Self::begin). Also returns [`Error::Invalid`] if this call has already used `begin`
    /// on the database, and [`Error::Overloaded`] if this process has too many shared branches. If an
    /// earlier call has rolled the branch back, the error is a retryable [`Error::Resource`].
    pub async fn begin_shared<R: ResourceManager>(
        &self,
        database: &Attached<R>,
    ) -> Result<BranchTransaction<R>, Error> {
        let instance = self.scope.participant().session().instance();
        BranchTransaction::open(&self.scope, database, BranchMode::Shared(instance)).await
    }

    /// Excludes a call to another service from the transaction. None of its work, including nested calls,
    /// will commit, and its failure no longer prevents the rest from committing. Get the id from
    /// [`Error::call`], or from a response with the adapter's `call_id` function.
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] if the call was not made through this handle, and [`Error::Closed`] if the
    /// work has finished. An [`Error::Overlap`] cannot be discarded, and is returned again.
    pub fn discard(&self, call: CallId) -> Result<(), Error> {
        self.scope.discard(call)
    }

    /// Rolls back everything that was done on `database` through this handle, including work whose guard has
    /// ended, and lets the rest of the transaction commit without it. The next [`begin`](Self::begin) starts
    /// a new branch. To undo only part of the work on an SQL database, use a savepoint instead.
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] if the guard is still alive or the branch is shared, and [`Error::Closed`]
    /// if the work has finished.
    pub fn discard_branch<R: ResourceManager>(&self, database: &Attached<R>) -> Result<(), Error> {
        self.scope.discard_branch(database.id())
    }
}
