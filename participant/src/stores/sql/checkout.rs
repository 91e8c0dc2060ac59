//! Which connection the pool hands out: it keeps the reserved connections open, and queues branches while the
//! server refuses new connections.

use std::sync::{Arc, Weak};
use std::time::Duration;

use sqlx::Connection;
use tokio::time::Instant;

use super::connector::is_connection_limit;
use super::pool::{
    CHECK_INTERVAL, RESERVED_CONNECTIONS, SETUP_STEP_TIMEOUTS, is_timeout, timeout_error,
    within_connect_timeout,
};
use super::slots::Slot;
use super::{ConnectionPool, PooledConnection, ServerAccess, SqlConnection};

/// Time between connection attempts while the server refuses them because of a connection limit.
const REFUSAL_BACKOFF: Duration = Duration::from_millis(500);

/// Idle time after which a connection is closed, unless it is reserved.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Interval at which the reserved connections are checked and reopened.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(5);

pub(super) struct IdleConnection<C> {
    pub(super) connection: C,
    pub(super) id: u64,
    pub(super) opened_at: Instant,
    pub(super) since: Instant,
    pub(super) check_at: Instant,
    pub(super) has_marker_statement: bool,
    pub(super) restore_sql: String,
}

/// What a connection is acquired for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// Work that may block on locks. It leaves the reserved connections alone.
    Working,
    Finishing,
}

pub(super) struct PoolState<C> {
    /// Idle connections, most recently used last.
    pub(super) idle: Vec<IdleConnection<C>>,
    working_count: usize,
    finishing_count: usize,
    /// False until the first branch begins, so that a tool that runs none needs only one connection.
    pub(super) keeps_reserve: bool,
    /// Set from a refused connection attempt until the next successful one.
    pub(super) refusal: Option<Refusal>,
}

/// The server's refusal of a connection because of a connection limit.
pub(super) struct Refusal {
    message: String,
    retry_at: Instant,
}

impl<C> PoolState<C> {
    pub(super) fn new() -> Self {
        Self {
            idle: Vec::new(),
            working_count: 0,
            finishing_count: 0,
            keeps_reserve: false,
            refusal: None,
        }
    }

    pub(super) fn count_mut(&mut self, purpose: Purpose) -> &mut usize {
        match purpose {
            Purpose::Working => &mut self.working_count,
            Purpose::Finishing => &mut self.finishing_count,
        }
    }

    /// Returns the number of open connections that no branch can block.
    fn unblocked_count(&self) -> usize {
        self.idle.len() + self.finishing_count
    }

    pub(super) fn is_reserve_short(&self) -> bool {
        self.keeps_reserve && self.unblocked_count() < RESERVED_CONNECTIONS
    }

    fn may_take_idle(&self, purpose: Purpose) -> bool {
        // If other clients have taken all remaining connections, one branch at a time still makes progress.
        let borrowed = usize::from(self.refusal.is_some() && self.working_count == 0);
        purpose == Purpose::Finishing
            || !self.keeps_reserve
            || self.unblocked_count() + borrowed > RESERVED_CONNECTIONS
    }

    /// Returns the time until which a connection attempt must wait, or `None` if the caller may make one now.
    fn claim_connection_attempt(&mut self) -> Option<Instant> {
        let (refusal, now) = (self.refusal.as_mut()?, Instant::now());
        if now < refusal.retry_at {
            return Some(refusal.retry_at);
        }
        refusal.retry_at = now + REFUSAL_BACKOFF;
        None
    }
}

impl<C: Connection + SqlConnection + 'static> ConnectionPool<C>
where
    C::Options: Sync,
{
    /// Returns an idle connection or a new one. If the server refuses a new one, waits for an existing one until
    /// the acquire timeout has passed `since` the given time.
    pub(super) async fn checkout(
        self: &Arc<Self>,
        slot: Slot,
        purpose: Purpose,
        since: Instant,
    ) -> Result<PooledConnection<C>, sqlx::Error> {
        let time_left = || self.acquire_timeout.saturating_sub(since.elapsed());
        let mut turn = None;
        let mut connection = loop {
            if self.state().refusal.is_none() {
                turn = None;
            } else if purpose == Purpose::Working && turn.is_none() {
                let waited = tokio::time::timeout(time_left(), self.queue.lock()).await;
                turn = Some(waited.map_err(|_| self.refusal_error())?);
                continue;
            }
            let released = self.released.notified();
            if let Some(mut connection) = self.take_idle(purpose) {
                if connection.is_usable().await {
                    break connection;
                }
                self.close_idle();
                continue;
            }
            let retry_at = self.state().claim_connection_attempt();
            if let Some(retry_at) = retry_at {
                let released_or_due = tokio::time::timeout_at(retry_at, released);
                let waited = tokio::time::timeout(time_left(), released_or_due).await;
                let _is_released = waited.map_err(|_| self.refusal_error())?;
                continue;
            }
            match Box::pin(self.open(purpose)).await {
                Ok(connection) if purpose == Purpose::Working && connection.is_needed_as_reserve() => {
                    connection.recycle();
                }
                Ok(connection) => break connection,
                Err(error) if is_connection_limit(&error) => {}
                Err(error) => return Err(error),
            }
        };
        slot.attach_connection(connection.id);
        connection.slot = Some(slot);
        Ok(connection)
    }

    fn refusal_error(&self) -> sqlx::Error {
        let state = self.state();
        let message = state.refusal.as_ref().map_or("", |refusal| &refusal.message);
        timeout_error(&format!(
            "no connection became free within {:?}, and the server refuses further ones ({message}); raise its \
             connection limit, or limit the number of concurrent requests",
            self.acquire_timeout
        ))
    }

    pub(super) fn take_idle(self: &Arc<Self>, purpose: Purpose) -> Option<PooledConnection<C>> {
        let mut state = self.state();
        let idle = state.may_take_idle(purpose).then(|| state.idle.pop())??;
        Some(self.lend(&mut state, idle, purpose))
    }

    /// Opens a connection and checks its server.
    async fn open(self: &Arc<Self>, purpose: Purpose) -> Result<PooledConnection<C>, sqlx::Error> {
        let [first, second] = SETUP_STEP_TIMEOUTS;
        match self.open_within(purpose, first).await {
            Err(error) if is_timeout(&error) => {}
            opened => return opened,
        }
        self.open_within(purpose, second).await
    }

    async fn open_within(
        self: &Arc<Self>,
        purpose: Purpose,
        step_timeout: Duration,
    ) -> Result<PooledConnection<C>, sqlx::Error> {
        let opened_at = Instant::now();
        let connected = Box::pin(self.connect(step_timeout)).await;
        let now = Instant::now();
        let (connection, id, restore_sql) = connected.inspect_err(|error| {
            self.state().refusal = is_connection_limit(error).then(|| Refusal {
                message: error.to_string(),
                retry_at: now + REFUSAL_BACKOFF,
            });
        })?;
        let new = IdleConnection {
            connection,
            id,
            opened_at,
            since: now,
            check_at: now,
            has_marker_statement: false,
            restore_sql,
        };
        self.state().refusal = None;
        let mut connection = self.lend(&mut self.state(), new, purpose);
        connection.was_idle = false;
        within_connect_timeout(step_timeout, connection.check()).await?;
        Ok(connection)
    }

    /// Keeps the reserved connections open and closes surplus ones, until the pool is dropped.
    pub(super) async fn maintain(pool: Weak<Self>) {
        loop {
            tokio::time::sleep(MAINTENANCE_INTERVAL).await;
            let Some(pool) = pool.upgrade() else { return };
            pool.close_surplus();
            // The check is also the traffic that keeps firewalls and the server from ending an idle connection.
            for _ in 0..RESERVED_CONNECTIONS {
                let Some(mut connection) = pool.take_least_recently_used() else {
                    break;
                };
                match connection.is_usable().await {
                    true => connection.recycle(),
                    false => pool.close_idle(),
                }
            }
            while pool.state().is_reserve_short() {
                match pool.open(Purpose::Finishing).await {
                    Ok(connection) if connection.access == ServerAccess::ReadWrite => connection.recycle(),
                    _ => break,
                }
            }
        }
    }

    fn close_surplus(&self) {
        let mut state = self.state();
        // At a connection limit, other processes may be waiting for these connections.
        let idle_timeout = match state.refusal {
            Some(_) => CHECK_INTERVAL,
            None => IDLE_TIMEOUT,
        };
        let expired_count = state
            .idle
            .partition_point(|idle| idle.since.elapsed() > idle_timeout);
        let surplus_count = state.idle.len().saturating_sub(RESERVED_CONNECTIONS);
        state.idle.drain(..expired_count.min(surplus_count));
    }

    /// Returns `None` if there are surplus connections, which must be left to expire.
    fn take_least_recently_used(self: &Arc<Self>) -> Option<PooledConnection<C>> {
        let mut state = self.state();
        let is_reserved = (1..=RESERVED_CONNECTIONS).contains(&state.idle.len());
        let idle = is_reserved.then(|| state.idle.remove(0))?;
        Some(self.lend(&mut state, idle, Purpose::Finishing))
    }
}
