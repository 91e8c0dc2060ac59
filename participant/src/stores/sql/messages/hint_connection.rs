//! The right to a connection that waits for [hints](crate::outbox::store::Hints). Messages are delivered without it, so it
//! gives way to all other work.

use std::time::Duration;

use sqlx::Connection;
use tokio::time::Instant;

use crate::stores::sql::connection::SqlxConnection;
use crate::stores::sql::database::SqlStore;
use crate::stores::sql::pool::slots::PoolSlot;

/// Interval at which such a connection is checked, which also keeps firewalls and the server from ending it.
pub(in crate::stores) const HINT_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Counts against the limit of the connections for messages.
pub(in crate::stores) struct HintPermit<'a, C: Connection> {
    store: &'a SqlStore<C>,
    granted_at: Instant,
    _slot: PoolSlot,
}

impl<C: SqlxConnection> SqlStore<C> {
    /// Returns `None` if the process or the server has no connection to spare.
    pub(in crate::stores) async fn hint_permit(&self) -> Option<HintPermit<'_, C>> {
        let pool = &self.messaging_connections;
        if pool.max_connections == 1 || self.is_server_full() {
            return None;
        }
        Some(HintPermit {
            _slot: pool.working.acquire(None).await,
            store: self,
            granted_at: Instant::now(),
        })
    }

    fn is_server_full(&self) -> bool {
        self.connections.is_refused() || self.messaging_connections.is_refused()
    }
}

impl<C: SqlxConnection> HintPermit<'_, C> {
    /// Returns the options of the latest login, with the current credentials.
    pub(in crate::stores) fn connect_options(&self) -> C::Options {
        self.store.connector().current_options()
    }

    /// Returns false if the connection belongs to a previous user, or if the server has refused a more important one.
    pub(in crate::stores) fn is_valid(&self) -> bool {
        let connector = self.store.connector();
        !connector.is_outdated(self.granted_at.elapsed()) && !self.store.is_server_full()
    }
}
