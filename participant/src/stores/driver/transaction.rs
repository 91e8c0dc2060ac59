//! A local transaction on a connection of the application's pool, from its `begin` script to its `end` script or its rollback.

use std::ops::{Deref, DerefMut};
use std::time::Duration;

use synod_proto::ids::BranchId;
use tokio::time::{Instant, timeout};

use super::pool::BorrowedConnection;
use super::{Driver, SqlDatabase};
use crate::error::driver::into_sqlx;
use crate::error::sql::is_outage_before_work;
use crate::resource::ResourceError;
use crate::stores::sql::enlistment::roll_back_branch;
use crate::stores::sql::scripts::{JoinedScripts, Scripts};
use crate::stores::sql::{Enlistment, SAVEPOINT, error_code, release_sql, with_timeout, work_error};

/// Time allowed for a rollback before the connection is terminated. An earlier statement may still be blocked on a lock.
const ROLLBACK_GRACE: Duration = Duration::from_millis(100);

/// A local transaction of a [`DriverDatabase`](super::DriverDatabase). Dereferences to the driver's connection, and rolls back
/// when dropped.
pub struct DriverTransaction<S: SqlDatabase, D: Driver> {
    /// `None` for a message or a barrier's request that needs no handler.
    open: Option<OpenTransaction<S, D>>,
}

pub(super) struct OpenTransaction<S: SqlDatabase, D: Driver> {
    connection: BorrowedConnection<D>,
    identity: TransactionIdentity<S>,
    scripts: JoinedScripts,
    /// Whether the current guard's work began with the [`SAVEPOINT`], because it continues another's.
    has_savepoint: bool,
    /// The work's own savepoints that may have begun, and have not been seen to end.
    pub(super) open_savepoint_count: usize,
}

/// What the store needs to end a transaction from one of its own connections.
#[derive(Clone)]
pub(super) struct TransactionIdentity<S> {
    pub(super) store: S,
    pub(super) enlistment: Enlistment,
    /// `None` for a handler.
    pub(super) branch: Option<BranchId>,
}

impl<S: SqlDatabase, D: Driver> DriverTransaction<S, D> {
    pub(super) fn without_work() -> Self {
        Self { open: None }
    }

    /// Runs the `begin` script. The connection is closed if that fails, because it may lead to a previous primary.
    pub(super) async fn begin(
        mut connection: BorrowedConnection<D>,
        identity: TransactionIdentity<S>,
        scripts: Scripts,
    ) -> Result<Self, ResourceError> {
        let scripts = identity.store.join(scripts);
        if let Err(error) = D::begin(connection.get_mut(), &scripts.begin).await {
            return Err(begin_error(&identity.store, into_sqlx(error.into())));
        }
        let open = OpenTransaction {
            connection,
            identity,
            scripts,
            has_savepoint: false,
            open_savepoint_count: 0,
        };
        Ok(Self { open: Some(open) })
    }

    pub(super) fn identity(&self) -> Option<&TransactionIdentity<S>> {
        Some(&self.open.as_ref()?.identity)
    }

    pub(super) fn open_mut(&mut self) -> &mut OpenTransaction<S, D> {
        self.open
            .as_mut()
            .expect("only an open transaction is lent to work")
    }

    /// Checks the work so far, and keeps the next guard from undoing it (T23).
    pub(super) async fn begin_next_work(&mut self) -> Result<(), ResourceError> {
        let open = self.open_mut();
        open.check_nesting()?;
        let script = format!("{} {SAVEPOINT}", release_sql(open.has_savepoint));
        open.has_savepoint = true;
        with_timeout(open.connection.run(&script))
            .await
            .map_err(work_error)
    }

    pub(super) fn replace_end(&mut self, scripts: Scripts) {
        let open = self.open_mut();
        open.scripts.end = open.identity.store.join(scripts).end;
    }

    /// Runs the `end` script, and returns how long it took. After an error, the script may have run nevertheless.
    pub(super) async fn end(mut self) -> Result<Duration, ResourceError> {
        let open = self.open_mut();
        open.check_nesting()?;
        let script = format!("{} {}", release_sql(open.has_savepoint), open.scripts.end);
        let began_at = Instant::now();
        // The script may stop anywhere, so the `rollback` script no longer applies.
        let mut open = self.open.take().expect("it was open");
        let mut abandonment = Abandonment(Some(open.identity.clone()));
        with_timeout(open.run_last(&script)).await.map_err(work_error)?;
        abandonment.0 = None;
        open.connection.release();
        Ok(began_at.elapsed())
    }
}

impl<S: SqlDatabase, D: Driver> OpenTransaction<S, D> {
    fn check_nesting(&mut self) -> Result<(), ResourceError> {
        if self.open_savepoint_count == 0 && !D::has_nested_transaction(self.connection.get_mut()) {
            return Ok(());
        }
        let cause = "a nested transaction is still open, or its future was dropped".to_owned();
        Err(ResourceError::RolledBack { cause })
    }

    /// Runs the script that ends the transaction.
    async fn run_last(&mut self, script: &str) -> Result<(), sqlx::Error> {
        match self.scripts.needs_receipt {
            true => self.connection.run_with_receipt(script).await,
            false => self.connection.run(script).await,
        }
    }

    async fn roll_back(mut self) {
        let script = std::mem::take(&mut self.scripts.rollback);
        let rolling_back = async {
            if let Some(statement) = &self.scripts.before_rollback {
                _ = self.connection.run(statement).await;
            }
            self.run_last(&script).await
        };
        match timeout(ROLLBACK_GRACE, rolling_back).await {
            Ok(Ok(())) => self.connection.release(),
            Ok(Err(_)) | Err(_) => drop(Abandonment(Some(self.identity))),
        }
    }
}

/// When dropped, frees the locks of a transaction whose connection has been closed. The server notices a closed connection only
/// after its statement, and a branch may have been prepared.
struct Abandonment<S: SqlDatabase>(Option<TransactionIdentity<S>>);

impl<S: SqlDatabase> Drop for Abandonment<S> {
    fn drop(&mut self) {
        let (Some(identity), Ok(runtime)) = (self.0.take(), tokio::runtime::Handle::try_current()) else {
            return;
        };
        runtime.spawn(async move {
            let freed = match identity.branch {
                Some(branch) => roll_back_branch(&identity.store, branch).await,
                None => identity.store.terminate(identity.enlistment.tag).await.map(drop),
            };
            if let Err(error) = freed {
                tracing::debug!(%error, "cannot end an abandoned transaction; its deadline will");
            }
        });
    }
}

fn begin_error(store: &impl SqlDatabase, error: sqlx::Error) -> ResourceError {
    let message = error.to_string();
    if store.is_stale_connection(&message) {
        let text =
            format!("the pool's connection does not lead to the store's writable primary; {SAME_SERVER}");
        return ResourceError::Unavailable(text.into());
    }
    match (error_code(&error), ResourceError::from(error)) {
        (Some(code), ResourceError::Driver { source, .. }) if is_outage_before_work(&code) => {
            ResourceError::Driver {
                retry_advice: crate::resource::RetryAdvice::RetryTransaction,
                source,
            }
        }
        (_, error) => error,
    }
}

const SAME_SERVER: &str =
    "unless that has just restarted or failed over, give the pool and the store the same URL";

impl<S: SqlDatabase, D: Driver> Drop for DriverTransaction<S, D> {
    fn drop(&mut self) {
        // Without a runtime, the connection is closed and the server rolls back.
        if let Some(open) = self.open.take()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn(open.roll_back());
        }
    }
}

impl<S: SqlDatabase, D: Driver> Deref for DriverTransaction<S, D> {
    type Target = D::Connection;

    fn deref(&self) -> &D::Connection {
        let open = self
            .open
            .as_ref()
            .expect("only an open transaction is lent to work");
        open.connection.get()
    }
}

impl<S: SqlDatabase, D: Driver> DerefMut for DriverTransaction<S, D> {
    fn deref_mut(&mut self) -> &mut D::Connection {
        self.open_mut().connection.get_mut()
    }
}

impl<S: SqlDatabase, D: Driver> std::fmt::Debug for DriverTransaction<S, D> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DriverTransaction").finish_non_exhaustive()
    }
}
