//! The options that all SQL databases have, and the connection pools that they configure.

use std::sync::Arc;
use std::time::Duration;

use sqlx::Connection;

use super::connection::SqlxConnection;
use super::pool::connector::DatabaseConnector;
use super::pool::server_check::DataLossPolicy;
use super::pool::{ConnectionPool, DEFAULT_ACQUIRE_TIMEOUT, DEFAULT_LOCK_TIMEOUT, SessionSql};
use super::tables::OpenMode;

/// Maximum number of connections for the outbox's tables and for pruning, including the one that waits for hints.
const MESSAGING_CONNECTIONS: usize = 5;

/// The connection limits of a process in which the application runs no SQL.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(not(feature = "agent"), expect(dead_code, reason = "only the agent has them"))]
pub(crate) struct AgentLimits {
    pub(in crate::stores) working: u32,
    messaging: usize,
}

#[cfg(feature = "agent")]
impl AgentLimits {
    /// Two each for phase 2 and for leases, one for probes, and one more for each pool.
    pub(crate) const MIN_TOTAL: u32 = 7;

    pub(crate) fn for_total(total: u32) -> Self {
        let extra = total.saturating_sub(Self::MIN_TOTAL);
        Self {
            working: 1 + extra.div_ceil(2),
            messaging: 1 + extra as usize / 2,
        }
    }
}

/// The fields are documented at the methods of the public options that set them.
#[derive(Clone, Debug)]
pub(in crate::stores) struct SqlOptions {
    pub(in crate::stores) name: Option<String>,
    pub(in crate::stores) mode: OpenMode,
    pub(in crate::stores) next_migration: Option<&'static str>,
    pub(in crate::stores) role: Option<String>,
    pub(in crate::stores) max_connections: u32,
    pub(in crate::stores) agent_limits: Option<AgentLimits>,
    pub(in crate::stores) data_loss: DataLossPolicy,
    pub(in crate::stores) acquire_timeout: Duration,
    pub(in crate::stores) lock_timeout: Duration,
}

impl Default for SqlOptions {
    fn default() -> Self {
        Self {
            name: None,
            mode: OpenMode::Service,
            next_migration: None,
            role: None,
            max_connections: 32,
            agent_limits: None,
            data_loss: DataLossPolicy::Reject,
            acquire_timeout: DEFAULT_ACQUIRE_TIMEOUT,
            lock_timeout: DEFAULT_LOCK_TIMEOUT,
        }
    }
}

pub(in crate::stores) struct ConnectionPools<C: Connection> {
    /// For branches, handlers, phase 2 and leases.
    pub(in crate::stores) main: Arc<ConnectionPool<C>>,
    pub(super) messaging: Arc<ConnectionPool<C>>,
}

impl SqlOptions {
    /// Creates a database's pools, given how the connections of each are set up. Does not connect.
    pub(in crate::stores) fn pools<C: SqlxConnection>(
        &self,
        connector: &Arc<DatabaseConnector<C>>,
        main: SessionSql<C>,
        messaging: SessionSql<C>,
    ) -> ConnectionPools<C> {
        let pool = |sql, count| ConnectionPool::new(connector.clone(), sql, count, self.acquire_timeout);
        let messaging_count = self
            .agent_limits
            .map_or(MESSAGING_CONNECTIONS, |limits| limits.messaging);
        let main = pool(main, self.max_connections as usize);
        if self.agent_limits.is_some() {
            main.remove_step_quota();
        }
        let messaging = pool(messaging, messaging_count);
        ConnectionPools { main, messaging }
    }
}
