//! Nested transactions that cannot undo the work before them (T23).
//!
//! sqlx names a savepoint after its depth, and does not release it after a rollback. If the future of a nested `commit` is
//! dropped, sqlx sends `RELEASE` and then `ROLLBACK TO` with that name. PostgreSQL applies the latter to the savepoint that
//! an earlier rollback has left, which undoes everything since. Neither sqlx nor the server keeps a trace of this, so these
//! methods take the place of sqlx's own, and never reuse a name. MySQL needs none: a new savepoint replaces the old one.

use futures::future::BoxFuture;
use sqlx::{Connection as _, Postgres, Transaction};

use super::{PostgresDatabase, PostgresTransaction, Savepoint};
use crate::inbox::HandlerTransaction;
use crate::transaction::BranchTransaction;

impl PostgresTransaction {
    /// Begins a nested transaction, which is a savepoint. It takes three round trips.
    ///
    /// If the future of its `commit` is dropped after the statement was sent, the whole work is rejected. With
    /// [`sqlx::Connection::begin`], earlier writes could be undone silently instead.
    ///
    /// # Errors
    /// Fails if the transaction has failed or the connection is lost. The work is then rejected.
    pub async fn begin(&mut self) -> sqlx::Result<Transaction<'_, Postgres>> {
        let connection = self.pooled();
        connection.skip_savepoint_name().await?;
        connection.begin().await
    }

    /// Like [`sqlx::Connection::transaction`], with the protection of [`begin`](Self::begin).
    ///
    /// # Errors
    /// Returns the error of `work` after rolling back its writes, or that of the savepoint.
    pub async fn transaction<F, T, E>(&mut self, work: F) -> Result<T, E>
    where
        F: for<'c> FnOnce(&'c mut Transaction<'_, Postgres>) -> BoxFuture<'c, Result<T, E>> + Send + Sync,
        T: Send,
        E: From<sqlx::Error> + Send,
    {
        let connection = self.pooled();
        connection.skip_savepoint_name().await?;
        connection.transaction(work).await
    }
}

impl BranchTransaction<PostgresDatabase> {
    /// Begins a nested transaction.
    ///
    /// # Errors
    /// See [`PostgresTransaction::begin`].
    pub async fn begin(&mut self) -> sqlx::Result<Savepoint<'_, Postgres>> {
        Savepoint::track(self.open_savepoint(), self.tx.begin()).await
    }

    /// Runs `work` in a [nested transaction](Savepoint).
    ///
    /// # Errors
    /// See [`PostgresTransaction::transaction`].
    pub async fn transaction<F, T, E>(&mut self, work: F) -> Result<T, E>
    where
        F: for<'c> FnOnce(&'c mut Transaction<'_, Postgres>) -> BoxFuture<'c, Result<T, E>> + Send + Sync,
        T: Send,
        E: From<sqlx::Error> + Send,
    {
        self.begin().await?.run(work).await
    }
}

impl HandlerTransaction<PostgresDatabase> {
    /// Begins a nested transaction.
    ///
    /// # Errors
    /// See [`PostgresTransaction::begin`].
    pub async fn begin(&mut self) -> sqlx::Result<Transaction<'_, Postgres>> {
        self.local_mut().begin().await
    }

    /// Runs `work` in a nested transaction.
    ///
    /// # Errors
    /// See [`PostgresTransaction::transaction`].
    pub async fn transaction<F, T, E>(&mut self, work: F) -> Result<T, E>
    where
        F: for<'c> FnOnce(&'c mut Transaction<'_, Postgres>) -> BoxFuture<'c, Result<T, E>> + Send + Sync,
        T: Send,
        E: From<sqlx::Error> + Send,
    {
        self.local_mut().transaction(work).await
    }
}
