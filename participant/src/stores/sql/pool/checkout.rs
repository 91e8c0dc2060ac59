//! Which connection the pool hands out: it keeps one open for phase 2, avoids logins for short statements, closes idle
//! connections, and queues branches while the server refuses new ones.

use std::sync::{Arc, Weak};
use std::time::Duration;

use synod_participant_core::loss::ServerId;
use tokio::time::Instant;

use super::slots::PoolSlot;
use super::timeouts::{
    SETUP_STEP_TIMEOUTS, SLOW_STEP_TIMEOUT, is_timeout, timeout_error, within_connect_timeout,
};
use super::{CHECK_INTERVAL, ConnectionPool, PooledConnection};
use crate::error::sql::is_connection_limit;
use crate::ledger::OTHER_SERVER;
use crate::stores::sql::connection::SqlxConnection;

/// Time between connection attempts while the server refuses them because of a connection limit.
const REFUSAL_BACKOFF: Duration = Duration::from_millis(500);

/// Number of connections that stay open for phase 2, however idle the process is.
const KEPT_CONNECTIONS: usize = 1;

/// Idle time after which any other connection is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The same for a connection that was needed for less than this. After a rollout or a restart of the server, every process may
/// open one for a moment.
const BRIEF_USE: Duration = Duration::from_secs(5);

/// How long a short statement waits for the connection of another one before it logs in, which costs the server far more.
const SHARING_TIMEOUT: Duration = Duration::from_millis(500);

/// Number of such waits per [`MAINTENANCE_INTERVAL`]. More show that the pool needs another connection.
const MAX_SHARING_WAITS: u32 = 16;

const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(2);

/// Time after which the kept connection is checked, which also keeps firewalls and the server from ending it.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);

pub(in crate::stores) struct IdleConnection<C> {
    pub(in crate::stores) connection: C,
    pub(in crate::stores) id: u64,
    pub(super) opened_at: Instant,
    /// When it was last needed.
    pub(in crate::stores) since: Instant,
    pub(in crate::stores) server: ServerId,
    pub(super) check_at: Instant,
    pub(super) has_marker_statement: bool,
    pub(super) restore_sql: String,
}

/// What a connection is acquired for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// Work that may block on locks. It leaves the kept connection alone.
    Working,
    Finishing,
}

pub(super) struct PoolState<C> {
    /// Idle connections, most recently needed last.
    pub(super) idle: Vec<IdleConnection<C>>,
    working_count: usize,
    finishing_count: usize,
    /// The logins in progress for [`Purpose::Finishing`] each hold a clone.
    finishing_logins: Arc<()>,
    sharing_wait_count: u32,
    /// The short statements that took an idle connection while another one was running, per [`MAINTENANCE_INTERVAL`].
    overlap_count: u32,
    /// When a connection last completed its work.
    pub(super) worked_at: Instant,
    /// When an idle connection was last closed, and whether the pool has logged in soon afterwards.
    closed_at: Option<Instant>,
    was_closed_too_soon: bool,
    /// False until the database is attached or a transaction begins, so that a tool needs only one connection.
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
    pub(in crate::stores) fn new() -> Self {
        Self {
            idle: Vec::new(),
            working_count: 0,
            finishing_count: 0,
            finishing_logins: Arc::new(()),
            sharing_wait_count: 0,
            overlap_count: 0,
            worked_at: Instant::now(),
            closed_at: None,
            was_closed_too_soon: false,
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
        self.keeps_reserve && self.unblocked_count() < KEPT_CONNECTIONS
    }

    fn is_logging_in(&self) -> bool {
        Arc::strong_count(&self.finishing_logins) > 1
    }

    fn needs_reserve_login(&self) -> bool {
        self.is_reserve_short() && !self.is_logging_in()
    }

    fn may_take_idle(&self, purpose: Purpose) -> bool {
        purpose == Purpose::Finishing || !self.keeps_reserve || self.unblocked_count() > KEPT_CONNECTIONS
    }

    /// Returns whether a short statement should wait for the connection of another one.
    fn claim_sharing_wait(&mut self, has_login_timed_out: bool) -> bool {
        if has_login_timed_out {
            return self.finishing_count > 0;
        }
        let is_in_use = self.finishing_count > 0 || self.is_logging_in();
        self.sharing_wait_count = self.sharing_wait_count.saturating_add(is_in_use.into());
        is_in_use && self.sharing_wait_count <= MAX_SHARING_WAITS
    }

    /// Returns whether a statement that takes an idle connection could have waited for the connection of another one. Such a
    /// use does not keep a connection open. On a slow server, even the periodic statements of an idle process often overlap.
    fn could_have_shared(&mut self, purpose: Purpose) -> bool {
        let overlaps = purpose == Purpose::Finishing && self.finishing_count > 0;
        self.overlap_count = self.overlap_count.saturating_add(overlaps.into());
        overlaps && self.overlap_count <= MAX_SHARING_WAITS
    }

    pub(super) fn add_idle(&mut self, idle: IdleConnection<C>) {
        let index = self.idle.partition_point(|other| other.since <= idle.since);
        self.idle.insert(index, idle);
        self.worked_at = Instant::now();
    }

    fn idle_timeout(&self, idle: &IdleConnection<C>) -> Duration {
        let was_used_briefly = idle.since.duration_since(idle.opened_at) < BRIEF_USE;
        match self.refusal {
            // At a connection limit, other processes may be waiting for these connections.
            Some(_) => CHECK_INTERVAL,
            None if was_used_briefly && !self.was_closed_too_soon => BRIEF_USE,
            None => IDLE_TIMEOUT,
        }
    }

    fn close_surplus(&mut self) {
        let kept_count = if self.keeps_reserve { KEPT_CONNECTIONS } else { 0 };
        let surplus_count = self.idle.len().saturating_sub(kept_count);
        for index in (0..surplus_count).rev() {
            let idle = &self.idle[index];
            if idle.since.elapsed() > self.idle_timeout(idle) {
                self.idle.remove(index);
                self.closed_at = Some(Instant::now());
            }
        }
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

impl<C: SqlxConnection> ConnectionPool<C> {
    /// Returns an idle connection or a new one. If the server refuses a new one, waits for an existing one until
    /// the acquire timeout has passed `since` the given time. After a login has timed out, looks for an idle connection again.
    pub(super) async fn checkout(
        self: &Arc<Self>,
        slot: PoolSlot,
        purpose: Purpose,
        since: Instant,
    ) -> Result<PooledConnection<C>, sqlx::Error> {
        let time_left = || self.acquire_timeout.saturating_sub(since.elapsed());
        let (mut turn, mut sharing_until) = (None, None);
        let mut login_timeouts = Vec::new();
        let mut connection = loop {
            if self.state().refusal.is_none() {
                turn = None;
            } else if purpose == Purpose::Working && turn.is_none() {
                let waited = tokio::time::timeout(time_left(), self.queue.lock()).await;
                turn = Some(waited.map_err(|_| self.refusal_error())?);
                continue;
            }
            let mut released = std::pin::pin!(self.released.notified());
            if let Some(mut connection) = self.take_idle(purpose) {
                if connection.is_usable().await {
                    break connection;
                }
                self.close_idle();
                continue;
            }
            let has_login_timed_out = !login_timeouts.is_empty();
            if purpose == Purpose::Finishing && self.state().claim_sharing_wait(has_login_timed_out) {
                let until = *sharing_until.get_or_insert_with(|| Instant::now() + SHARING_TIMEOUT);
                if tokio::time::timeout_at(until, released.as_mut()).await.is_ok() {
                    continue;
                }
            }
            let Some(&step_timeout) = SETUP_STEP_TIMEOUTS.get(login_timeouts.len()) else {
                return Err(login_timeouts.pop().expect("every attempt has timed out"));
            };
            let retry_at = self.state().claim_connection_attempt();
            if let Some(retry_at) = retry_at {
                let released_or_due = tokio::time::timeout_at(retry_at, released);
                let waited = tokio::time::timeout(time_left(), released_or_due).await;
                let _is_released = waited.map_err(|_| self.refusal_error())?;
                continue;
            }
            match Box::pin(self.open(purpose, step_timeout)).await {
                Ok(connection) if !connection.is_on_required_server() => {
                    connection.recycle();
                    return Err(std::io::Error::other(OTHER_SERVER).into());
                }
                Ok(connection) if purpose == Purpose::Working && connection.is_needed_as_reserve() => {
                    connection.recycle();
                }
                Ok(connection) => break connection,
                Err(error) if is_connection_limit(&error) => {}
                Err(error) if is_timeout(&error) => {
                    login_timeouts.push(error);
                    sharing_until = None;
                }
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
        let spare_since = state.could_have_shared(purpose).then_some(idle.since);
        let mut connection = self.lend(&mut state, idle, purpose);
        connection.spare_since = spare_since;
        Some(connection)
    }

    /// Opens a connection and checks its server.
    async fn open(
        self: &Arc<Self>,
        purpose: Purpose,
        step_timeout: Duration,
    ) -> Result<PooledConnection<C>, sqlx::Error> {
        let _login = (purpose == Purpose::Finishing).then(|| self.state().finishing_logins.clone());
        let new = Box::pin(self.connect(step_timeout)).await.inspect_err(|error| {
            self.state().refusal = is_connection_limit(error).then(|| Refusal {
                message: error.to_string(),
                retry_at: Instant::now() + REFUSAL_BACKOFF,
            });
        })?;
        let mut connection = {
            let mut state = self.state();
            state.refusal = None;
            state.was_closed_too_soon = state.closed_at.is_some_and(|at| at.elapsed() < IDLE_TIMEOUT);
            self.lend(&mut state, new, purpose)
        };
        connection.was_idle = false;
        within_connect_timeout(step_timeout, connection.check()).await?;
        Ok(connection)
    }

    /// Keeps a connection open for phase 2 and closes idle ones, until the pool is dropped.
    pub(in crate::stores) async fn maintain(pool: Weak<Self>) {
        loop {
            tokio::time::sleep(MAINTENANCE_INTERVAL).await;
            let Some(pool) = pool.upgrade() else { return };
            pool.state().sharing_wait_count = 0;
            pool.state().overlap_count = 0;
            pool.state().close_surplus();
            if let Some(mut connection) = pool.take_unchecked_reserve() {
                match connection.is_usable().await {
                    true => connection.recycle(),
                    false => pool.close_idle(),
                }
            }
            if pool.state().needs_reserve_login()
                && let Ok(connection) = pool.open(Purpose::Finishing, SLOW_STEP_TIMEOUT).await
            {
                connection.recycle();
            }
        }
    }

    /// Returns `None` if there are surplus connections, which must be left to expire.
    fn take_unchecked_reserve(self: &Arc<Self>) -> Option<PooledConnection<C>> {
        let mut state = self.state();
        let is_reserved = state.keeps_reserve && state.idle.len() == KEPT_CONNECTIONS;
        let is_due =
            |idle: &mut IdleConnection<C>| is_reserved && idle.check_at.elapsed() > KEEP_ALIVE_INTERVAL;
        let idle = state.idle.pop_if(is_due)?;
        Some(self.lend(&mut state, idle, Purpose::Finishing))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn connection(id: u64, since: Instant) -> IdleConnection<()> {
        IdleConnection {
            connection: (),
            id,
            opened_at: since,
            since,
            server: ServerId::default(),
            check_at: since,
            has_marker_statement: false,
            restore_sql: String::new(),
        }
    }

    #[test]
    fn only_rare_overlaps_of_short_statements_could_have_shared_a_connection() {
        let mut state = PoolState::<()>::new();
        assert!(!state.could_have_shared(Purpose::Finishing));

        *state.count_mut(Purpose::Finishing) += 1;
        assert!(!state.could_have_shared(Purpose::Working));
        for _ in 0..MAX_SHARING_WAITS {
            assert!(state.could_have_shared(Purpose::Finishing));
        }
        assert!(!state.could_have_shared(Purpose::Finishing));
    }

    #[tokio::test(start_paused = true)]
    async fn spare_connection_closes_although_it_was_returned_last() {
        let mut state = PoolState::new();
        state.keeps_reserve = true;
        let spare = connection(1, Instant::now());
        tokio::time::advance(2 * IDLE_TIMEOUT).await;

        state.add_idle(connection(2, Instant::now()));
        state.add_idle(spare);
        state.close_surplus();
        assert_eq!(Vec::from_iter(state.idle.iter().map(|idle| idle.id)), [2]);
    }
}
