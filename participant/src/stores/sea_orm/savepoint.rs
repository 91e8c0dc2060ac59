//! A transaction of SeaORM inside a guard.

use sea_orm::{DbErr, TransactionSession};

use super::connection::ConnectionHandle;
use crate::transaction::SavepointTracker;

/// A savepoint that SeaORM's `begin` or `transaction` has opened on a guard. It rolls back unless it is committed.
///
/// End it before its guard, and meanwhile use the guard only through SeaORM. Otherwise the work cannot commit. Nor can it after the
/// future of a `begin`, `commit` or `rollback` was dropped.
///
/// The database can undo only its own statements. So in a branch, a rollback also drops the after-commit hooks that this task has
/// added since the begin. The transaction then cannot commit if this task has run a step in that time, has used a branch on another
/// SQL database, or has made a call that writes and is not [discarded](crate::TransactionHandle::discard).
#[must_use = "dropping a savepoint rolls it back"]
pub struct Savepoint {
    pub(super) handle: ConnectionHandle,
    pub(super) tracker: Option<SavepointTracker>,
    /// The number of open savepoints, including this one. `None` once its end has been sent.
    depth: Option<usize>,
}

impl Savepoint {
    pub(super) async fn open(
        handle: ConnectionHandle,
        tracker: Option<SavepointTracker>,
    ) -> Result<Self, DbErr> {
        let depth = Some(handle.connection.begin().await?);
        Ok(Self {
            handle,
            tracker,
            depth,
        })
    }

    /// Keeps the savepoint's work in its guard, with which it commits or aborts.
    ///
    /// # Errors
    /// Fails if a statement has failed or the connection is lost. That counts as a rollback.
    pub async fn commit(mut self) -> Result<(), DbErr> {
        let depth = self.depth.take().expect("it is open");
        let released = self.handle.connection.release(depth).await;
        match released {
            Ok(()) => self
                .tracker
                .take()
                .into_iter()
                .for_each(SavepointTracker::release),
            Err(_) => self.depth = Some(depth),
        }
        released
    }

    /// Undoes the savepoint's work.
    ///
    /// # Errors
    /// Fails if the connection is lost.
    pub async fn rollback(mut self) -> Result<(), DbErr> {
        let depth = self.depth.take().expect("it is open");
        self.handle.connection.roll_back(depth).await
    }
}

#[tonic::async_trait]
impl TransactionSession for Savepoint {
    async fn commit(self) -> Result<(), DbErr> {
        Self::commit(self).await
    }

    async fn rollback(self) -> Result<(), DbErr> {
        Self::rollback(self).await
    }
}

impl Drop for Savepoint {
    fn drop(&mut self) {
        if let Some(depth) = self.depth {
            self.handle.connection.queue_rollback(depth);
        }
    }
}

impl std::fmt::Debug for Savepoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Savepoint")
            .field("depth", &self.depth)
            .finish_non_exhaustive()
    }
}
