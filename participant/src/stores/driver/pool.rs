//! The application's pool, behind the queue that a store's own connections have. That admits the oldest transaction first, refuses
//! work under overload, and shows its waits to the deadlock detector (T28).

use std::any::TypeId;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use synod_proto::ids::{BranchId, Gtid};
use tokio::time::{Instant, timeout_at};

use super::Driver;
use crate::confinement::{WorkKind, confine, outside};
use crate::error::driver::{into_sqlx, register};
use crate::random::random_u64;
use crate::resource::{LockHolder, ResourceError, WaitSource};
use crate::stores::sql::{PoolSlot, Slots};

/// The least time that the driver gets after the wait for a slot, because it may have to log in.
const MIN_LOGIN_TIME: Duration = Duration::from_secs(1);

/// Limits the first use of the pool.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);

const OUT_OF_SYNC: &str = "the connection is out of sync, as after the future of a statement was dropped";

pub(super) struct ApplicationPool<D> {
    pub(super) driver: D,
    pub(super) slot_count: usize,
    slots: Arc<Slots>,
    /// The store's view of the server's locks.
    locks: Arc<dyn WaitSource>,
}

/// A connection of the application's pool. Dropping it closes the connection instead of returning it.
pub(super) struct BorrowedConnection<D: Driver> {
    connection: Option<D::Pooled>,
    _slot: PoolSlot,
}

impl<D: Driver> ApplicationPool<D> {
    pub(super) async fn open(driver: D, locks: Arc<dyn WaitSource>) -> Result<Self, ResourceError> {
        register(TypeId::of::<D>(), D::classify);
        if let Some(advice) = D::GUARD_ADVICE
            && !is_guarded(&driver).await?
        {
            return Err(ResourceError::Invalid(format!(
                "the pool would let a transaction's work write outside that transaction; {advice}"
            )));
        }
        // Work that holds a connection may need a second one in `outside`.
        let slot_count = driver.max_connections().saturating_sub(1).max(1);
        Ok(Self {
            driver,
            slot_count,
            slots: Slots::new(slot_count),
            locks,
        })
    }

    pub(super) fn is_overloaded(&self, gtid: Gtid, time_limit: Duration) -> bool {
        self.slots.is_overloaded(gtid, time_limit)
    }

    pub(super) async fn acquire(
        &self,
        branch: Option<BranchId>,
        time_limit: Duration,
    ) -> Result<BorrowedConnection<D>, ResourceError> {
        let timed_out = |_| ResourceError::AcquireTimeout { waited: time_limit };
        let deadline = Instant::now() + time_limit;
        let slot = timeout_at(deadline, self.slots.acquire(branch))
            .await
            .map_err(timed_out)?;
        let deadline = deadline.max(Instant::now() + MIN_LOGIN_TIME);
        let acquired = timeout_at(deadline, outside(self.driver.acquire())).await;
        Ok(BorrowedConnection {
            connection: Some(acquired.map_err(timed_out)?.map_err(into_sqlx)?),
            _slot: slot,
        })
    }
}

/// Returns whether the pool stops a handler that asks it for a connection.
async fn is_guarded(driver: &impl Driver) -> Result<bool, ResourceError> {
    let probing = confine(WorkKind::Handler, driver.acquire());
    match tokio::time::timeout(OPEN_TIMEOUT, probing).await {
        Ok(Ok(acquired)) => acquired.map(|_| false).map_err(|error| into_sqlx(error).into()),
        Ok(Err(_stopped)) => Ok(true),
        Err(_) => Err(ResourceError::Unavailable(
            format!("the pool has opened no connection within {OPEN_TIMEOUT:?}; check its URL").into(),
        )),
    }
}

impl<D: Driver> WaitSource for ApplicationPool<D> {
    fn poll_locks(self: Arc<Self>) -> BoxFuture<'static, ()> {
        self.locks.clone().poll_locks()
    }

    fn lock_holder(&self, branch: BranchId) -> Option<LockHolder> {
        self.locks.lock_holder(branch)
    }

    fn pool_holders(&self, branch: BranchId) -> Option<Vec<Gtid>> {
        self.slots.holders_ahead_of(branch)
    }

    fn reserve_for_callees(&self) {
        self.slots.reserve_for_callees();
    }

    fn cancel(&self, branch: BranchId) -> BoxFuture<'_, ()> {
        self.locks.cancel(branch)
    }
}

impl<D: Driver> BorrowedConnection<D> {
    pub(super) fn get(&self) -> &D::Connection {
        self.connection.as_deref().expect("held until it is released")
    }

    pub(super) fn get_mut(&mut self) -> &mut D::Connection {
        self.connection.as_deref_mut().expect("held until it is released")
    }

    pub(super) async fn run(&mut self, script: &str) -> Result<(), sqlx::Error> {
        let result = D::run(self.get_mut(), script).await;
        result.map_err(|error| into_sqlx(error.into()))
    }

    /// Like [`run`](Self::run) on MySQL or MariaDB, but also proves that the result is this script's (T23). After the future of a
    /// statement was dropped, mysql_async takes each response for that of the next statement.
    ///
    /// A script returns no rows, so its last statement raises a nonce as an error. The server gets there only if all others succeed.
    pub(super) async fn run_with_receipt(&mut self, script: &str) -> Result<(), sqlx::Error> {
        let nonce = format!("synod: done {:x}", random_u64());
        let script = script.trim_end_matches(';');
        let script = format!("{script}; SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = '{nonce}'");
        match self.run(&script).await {
            Err(sqlx::Error::Database(error)) if error.message() == nonce => Ok(()),
            Err(error) => Err(error),
            Ok(()) => Err(io::Error::other(OUT_OF_SYNC).into()),
        }
    }

    /// Returns the connection to the pool, after a script has ended its transaction.
    pub(super) fn release(mut self) {
        D::on_ended(self.get_mut());
        self.connection = None;
    }
}

impl<D: Driver> Drop for BorrowedConnection<D> {
    fn drop(&mut self) {
        if let Some(connection) = self.connection.take() {
            D::discard(connection);
        }
    }
}
