//! Nested transactions in a branch. These methods take the place of sqlx's own, so that the scope learns of a rollback (T29).

use futures::future::BoxFuture;
use sqlx::{Connection as _, MySql, Transaction};

use super::{MySqlDatabase, Savepoint};
use crate::transaction::BranchTransaction;

impl BranchTransaction<MySqlDatabase> {
    /// Begins a nested transaction.
    ///
    /// # Errors
    /// Fails if the connection is lost. The work is then rejected.
    pub async fn begin(&mut self) -> sqlx::Result<Savepoint<'_, MySql>> {
        Savepoint::track(self.open_savepoint(), self.tx.begin()).await
    }

    /// Runs `work` in a [nested transaction](Savepoint).
    ///
    /// # Errors
    /// Returns the error of `work` after rolling back its writes, or that of the savepoint.
    pub async fn transaction<F, T, E>(&mut self, work: F) -> Result<T, E>
    where
        F: for<'c> FnOnce(&'c mut Transaction<'_, MySql>) -> BoxFuture<'c, Result<T, E>> + Send + Sync,
        T: Send,
        E: From<sqlx::Error> + Send,
    {
        self.begin().await?.run(work).await
    }
}
