//! Nested transactions. These methods take the place of the library's own, so that the scope learns of a rollback (T29).

use super::{Driver, DriverDatabase, DriverTransaction, SqlDatabase};
use crate::inbox::HandlerTransaction;
use crate::transaction::BranchTransaction;

impl<S: SqlDatabase, D: Driver> BranchTransaction<DriverDatabase<S, D>> {
    /// Runs `work` in a savepoint, which is rolled back if `work` fails. Dropping the future prevents the commit.
    ///
    /// The database can undo only its own statements. So a rollback also drops the after-commit hooks that `work` has added. The
    /// transaction then cannot commit if `work` has run a step, has used a branch on another SQL database, or has made a call
    /// that writes and is not [discarded](crate::TransactionHandle::discard).
    ///
    /// # Errors
    /// Returns the error of `work`, or that of the savepoint.
    pub async fn transaction<T, E: From<D::Error>>(
        &mut self,
        work: impl AsyncFnOnce(&mut D::Connection) -> Result<T, E>,
    ) -> Result<T, E> {
        let tracker = self.open_savepoint();
        self.tx.in_savepoint(work).await.inspect(|_| tracker.release())
    }
}

impl<S: SqlDatabase, D: Driver> HandlerTransaction<DriverDatabase<S, D>> {
    /// Runs `work` in a savepoint, which is rolled back if `work` fails. Dropping the future prevents the commit.
    ///
    /// # Errors
    /// Returns the error of `work`, or that of the savepoint.
    pub async fn transaction<T, E: From<D::Error>>(
        &mut self,
        work: impl AsyncFnOnce(&mut D::Connection) -> Result<T, E>,
    ) -> Result<T, E> {
        self.local_mut().in_savepoint(work).await
    }
}

const BEGIN: &str = "SAVEPOINT synod$nested";
const RELEASE: &str = "RELEASE SAVEPOINT synod$nested";
const ROLL_BACK: &str = "ROLLBACK TO SAVEPOINT synod$nested; RELEASE SAVEPOINT synod$nested";

impl<S: SqlDatabase, D: Driver> DriverTransaction<S, D> {
    async fn in_savepoint<T, E: From<D::Error>>(
        &mut self,
        work: impl AsyncFnOnce(&mut D::Connection) -> Result<T, E>,
    ) -> Result<T, E> {
        self.open_mut().open_savepoint_count += 1;
        D::run(self, BEGIN).await?;
        let result = work(self).await;
        match &result {
            Ok(_) => D::run(self, RELEASE).await?,
            // If the rollback fails, as after a deadlock on MySQL, the savepoint stays open, and the error of the work says why.
            Err(_) if D::run(self, ROLL_BACK).await.is_err() => return result,
            Err(_) => {}
        }
        self.open_mut().open_savepoint_count -= 1;
        result
    }
}
