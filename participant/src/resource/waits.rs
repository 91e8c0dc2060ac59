//! What the deadlock detector needs from a store (T28). Only the built-in SQL stores provide it.
#![cfg_attr(not(any(feature = "postgres", feature = "mysql")), allow(dead_code))]

use std::sync::Arc;

use futures::future::BoxFuture;
use synod_proto::ids::{BranchId, Gtid};

tokio::task_local! {
    /// Whether the branch that is beginning belongs to its transaction's initiator. Only a pool's queue needs that, so it
    /// is not in the branch's context, which every store must persist.
    pub(crate) static IS_INITIATOR: bool;
}

/// Gives the participant access to a store's waits.
#[doc(hidden)]
pub struct WaitMonitor(pub(crate) Arc<dyn WaitSource>);

impl std::fmt::Debug for WaitMonitor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WaitMonitor").finish_non_exhaustive()
    }
}

pub(crate) trait WaitSource: Send + Sync {
    /// Returns after the next poll of the server's lock waits, which all branches share. Never returns if the server cannot
    /// list them. Cancel safe.
    fn poll_locks(self: Arc<Self>) -> BoxFuture<'static, ()>;

    /// Returns the holder of the lock that the branch was waiting for at the latest poll, if that is recent.
    fn lock_holder(&self, branch: BranchId) -> Option<LockHolder>;

    /// Returns `None` unless the branch is waiting for a connection from the store's own pool. If that pool is stalled, the
    /// result has the transactions that hold its connections.
    fn pool_holders(&self, branch: BranchId) -> Option<Vec<Gtid>>;

    /// See [`SlotQueue::reserve_for_callees`](synod_participant_core::slots::SlotQueue::reserve_for_callees).
    fn reserve_for_callees(&self);

    /// Cancels the statement in which the branch is waiting for a lock. If that fails, the lock timeout remains.
    fn cancel(&self, branch: BranchId) -> BoxFuture<'_, ()>;
}

/// The holder of the lock that a branch is waiting for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum LockHolder {
    /// A branch of this transaction, which keeps the lock until its outcome. It can be the waiter's own transaction, if a
    /// local transaction is between the two branches, or if both execute the same call.
    Transaction(Gtid),
    /// Another call of the waiter's own transaction. One that is not prepared may still roll back.
    Sibling { is_prepared: bool },
    /// Any other holder, as a phrase for operators.
    Other(String),
}
