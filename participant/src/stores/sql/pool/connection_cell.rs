//! Holds the connection of a local transaction.
//!
//! sqlx runs statements through `&mut`. SeaORM runs them through `&`, and its savepoints outlive any borrow, so it needs the
//! connection behind a shared lock. `Deref` cannot return a reference into a lock. The cell therefore moves the connection to
//! the place that its current user needs.

use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use sqlx::Connection;

use super::PooledConnection;
use crate::stores::sql::connection::SqlxConnection;

const IN_USE: &str = "the transaction's connection is in use by one of its SeaORM savepoints or streams";

/// Empty while the connection is elsewhere, and once the transaction has ended.
pub(in crate::stores) type SharedConnection<C> = tokio::sync::Mutex<Option<PooledConnection<C>>>;

pub(in crate::stores) struct ConnectionCell<C: Connection> {
    exclusive: Mutex<Option<PooledConnection<C>>>,
    /// After [`get`](Self::get), until the next use through `&mut`.
    borrowed: OnceLock<PooledConnection<C>>,
    shared: OnceLock<Arc<SharedConnection<C>>>,
}

impl<C: Connection> ConnectionCell<C> {
    pub(in crate::stores) fn new(connection: PooledConnection<C>) -> Self {
        Self {
            exclusive: Mutex::new(Some(connection)),
            borrowed: OnceLock::new(),
            shared: OnceLock::new(),
        }
    }

    pub(in crate::stores) fn get(&self) -> &PooledConnection<C> {
        self.borrowed
            .get_or_init(|| self.take_unborrowed().expect(IN_USE))
    }

    pub(in crate::stores) fn get_mut(&mut self) -> &mut PooledConnection<C> {
        let connection = self.take().expect(IN_USE);
        let exclusive = self.exclusive.get_mut().unwrap_or_else(PoisonError::into_inner);
        exclusive.insert(connection)
    }

    /// Returns `None` if the connection was taken before, or a savepoint is running a statement. It is then closed when the last
    /// savepoint is dropped.
    pub(in crate::stores) fn take(&mut self) -> Option<PooledConnection<C>> {
        self.borrowed.take().or_else(|| self.take_unborrowed())
    }

    /// Returns the lock behind which the connection is from now on, unless it is borrowed.
    #[cfg(feature = "sea-orm")]
    pub(in crate::stores) fn share(&self) -> Arc<SharedConnection<C>> {
        let shared = self.shared.get_or_init(Arc::default);
        let mut exclusive = self.exclusive.lock().unwrap_or_else(PoisonError::into_inner);
        if exclusive.is_some()
            && let Ok(mut place) = shared.try_lock()
        {
            *place = exclusive.take();
        }
        shared.clone()
    }

    fn take_unborrowed(&self) -> Option<PooledConnection<C>> {
        let mut exclusive = self.exclusive.lock().unwrap_or_else(PoisonError::into_inner);
        exclusive
            .take()
            .or_else(|| self.shared.get()?.try_lock().ok()?.take())
    }
}

impl<C: SqlxConnection> ConnectionCell<C> {
    /// Closes the connection if one of the library's statements has failed. On PostgreSQL, a handler may have deallocated its
    /// prepared statements. The transaction must then be dropped.
    pub(in crate::stores) fn discard_on_error<T>(
        &mut self,
        result: Result<T, sqlx::Error>,
    ) -> Result<T, sqlx::Error> {
        result.inspect_err(|error| self.take().expect(IN_USE).discard(error))
    }

    /// Rolls back in the background, unless the connection has been taken.
    pub(in crate::stores) fn spawn_rollback(&mut self, script: impl FnOnce(&PooledConnection<C>) -> String) {
        // Without a runtime, the connection is closed and the server rolls back.
        if let Some(connection) = self.take()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let script = script(&connection);
            runtime.spawn(connection.roll_back(script));
        }
    }
}
