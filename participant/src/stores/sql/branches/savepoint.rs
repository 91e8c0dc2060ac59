//! A nested transaction in a branch.

use std::ops::{Deref, DerefMut};

use futures::future::BoxFuture;
use sqlx::{Connection as _, Database, Transaction};

use crate::transaction::SavepointTracker;

/// A nested transaction in a branch. Like sqlx's own, it dereferences to the connection, and rolls back unless it is committed.
///
/// The database can undo only its own statements. So a rollback also drops the after-commit hooks that this task has added
/// since the begin. The transaction then cannot commit if this task has run a step in that time, has used a branch on another
/// SQL database, even to read, or has made a call that writes and is not [discarded](crate::TransactionHandle::discard).
#[derive(Debug)]
#[must_use = "dropping a savepoint rolls it back"]
pub struct Savepoint<'c, DB: Database> {
    tx: Transaction<'c, DB>,
    tracker: SavepointTracker,
}

impl<'c, DB: Database> Savepoint<'c, DB> {
    pub(in crate::stores) async fn track(
        tracker: SavepointTracker,
        begin: impl Future<Output = sqlx::Result<Transaction<'c, DB>>>,
    ) -> sqlx::Result<Self> {
        Ok(Self {
            tx: begin.await?,
            tracker,
        })
    }

    /// Runs `work`, and then commits or rolls back, as [`sqlx::Connection::transaction`] does.
    pub(in crate::stores) async fn run<F, T, E>(mut self, work: F) -> Result<T, E>
    where
        F: for<'t> FnOnce(&'t mut Transaction<'_, DB>) -> BoxFuture<'t, Result<T, E>>,
        E: From<sqlx::Error>,
    {
        let result = work(&mut self.tx).await;
        match result {
            Ok(_) => self.commit().await?,
            Err(_) => self.rollback().await?,
        }
        result
    }

    /// Begins a savepoint inside this one.
    ///
    /// # Errors
    /// Fails if the transaction has failed or the connection is lost.
    pub async fn begin(&mut self) -> sqlx::Result<Savepoint<'_, DB>> {
        let tracker = self.tracker.open_nested();
        Savepoint::track(tracker, self.tx.begin()).await
    }

    /// Runs `work` in a savepoint inside this one.
    ///
    /// # Errors
    /// Returns the error of `work` after rolling back, or that of the savepoint.
    pub async fn transaction<F, T, E>(&mut self, work: F) -> Result<T, E>
    where
        F: for<'t> FnOnce(&'t mut Transaction<'_, DB>) -> BoxFuture<'t, Result<T, E>>,
        E: From<sqlx::Error>,
    {
        self.begin().await?.run(work).await
    }

    /// Keeps the savepoint's work in the branch, with which it commits or aborts.
    ///
    /// # Errors
    /// Fails if a statement has failed or the connection is lost. That counts as a rollback.
    pub async fn commit(self) -> sqlx::Result<()> {
        self.tx.commit().await?;
        self.tracker.release();
        Ok(())
    }

    /// Undoes the savepoint's work.
    ///
    /// # Errors
    /// Fails if the connection is lost.
    pub async fn rollback(self) -> sqlx::Result<()> {
        drop(self.tracker);
        self.tx.rollback().await
    }

    /// Returns sqlx's own type, for a function that takes it.
    pub fn as_transaction(&mut self) -> &mut Transaction<'c, DB> {
        self.tracker.on_statement();
        &mut self.tx
    }
}

impl<DB: Database> Deref for Savepoint<'_, DB> {
    type Target = DB::Connection;

    fn deref(&self) -> &DB::Connection {
        &self.tx
    }
}

impl<DB: Database> DerefMut for Savepoint<'_, DB> {
    fn deref_mut(&mut self) -> &mut DB::Connection {
        self.as_transaction()
    }
}

impl<DB: Database> AsMut<DB::Connection> for Savepoint<'_, DB> {
    fn as_mut(&mut self) -> &mut DB::Connection {
        self
    }
}
