//! The resource manager's connection pool. sqlx's pool pings each connection on acquire and release, which
//! would add four round trips to each branch. This pool instead closes any connection whose state is unknown,
//! and [checks](self::server_check) a connection at most once per [`CHECK_INTERVAL`].

mod checkout;
pub(super) mod connection_cell;
pub(super) mod connector;
mod primary;
mod probe;
pub(super) mod server_check;
pub(super) mod slots;
pub(super) mod timeouts;
pub(super) mod url;
pub(super) mod work;

use std::ops::{Deref, DerefMut};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use futures::future::BoxFuture;
use sqlx::{Connection, Database};
use sqlx_core::transaction::TransactionManager;
use synod_participant_core::loss::ServerId;
use synod_proto::ids::BranchId;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::connection::{QueryResult, SqlConnection, SqlValue, SqlxConnection};
use super::time::remaining_ms;
use crate::ledger::admits_server;
use crate::resource::{BranchContext, ResourceError};
use checkout::{IdleConnection, PoolState, Purpose};
use connector::DatabaseConnector;
use probe::ProbeState;
use server_check::{ServerAccess, ServerCheck};
use slots::{PoolSlot, Slots};
use timeouts::{timeout_error, with_timeout, within_connect_timeout};
use work::{is_deallocated, run_verified};

/// Number of connections reserved for phase 2. Active branches may hold all the others while waiting for a
/// lock that only a commit or rollback releases. One of them is kept open, because the server may refuse new ones.
const RESERVED_CONNECTIONS: usize = 2;

/// Number of connections that the statements on leases add to the pool's limit. A dump's table locks can block these statements, so
/// they must not count against the reserve.
const LEASE_CONNECTIONS: usize = 2;

/// Number of connections that [`Quota::Steps`] adds to the pool's limit.
const STEP_CONNECTIONS: usize = 2;

pub(crate) const DEFAULT_LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// Default time that a branch waits for a free connection. Same as the default lock timeout, because both waits
/// can be part of a deadlock that no server detects.
pub(in crate::stores) const DEFAULT_ACQUIRE_TIMEOUT: Duration = DEFAULT_LOCK_TIMEOUT;

/// Time for which a connection is used without checking its server again. A primary can be demoted without
/// closing its connections, and the pool does not see the errors of the application's statements.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Time allowed for a rollback before the connection is killed. An earlier statement may still be blocked on
/// a lock.
const ROLLBACK_GRACE: Duration = Duration::from_millis(100);

fn depth<C: Connection>(connection: &C) -> usize {
    <C::Database as Database>::TransactionManager::get_transaction_depth(connection)
}

pub(in crate::stores) type QueryFuture<'a, T> = BoxFuture<'a, Result<T, sqlx::Error>>;

/// Database-specific SQL for managing connections.
pub(in crate::stores) struct SessionSql<C> {
    /// Initializes a new connection and returns its id, which is not reused after a server restart or failover.
    /// The low 32 bits are the server's own id for the connection. The second column is its
    /// [`restore_sql`](PooledConnection::restore_sql). With a `base_depth`, it must roll back the transaction that built it.
    pub(in crate::stores) init: String,
    /// Transaction depth that sqlx is made to assume on an idle connection, so that a `begin` in user code creates a
    /// savepoint. Each level costs a round trip when the connection is opened.
    ///
    /// If such a `begin` fails or its future is dropped, sqlx 0.9.1 rolls back one level too many, and the work is
    /// rejected. After this many failures sqlx ends the transaction, and the next `begin` starts one of its own.
    pub(in crate::stores) base_depth: usize,
    /// Returns whether each connection with one of the given ids is running a statement.
    pub(in crate::stores) are_running: for<'a> fn(&'a mut C, &'a [u64]) -> QueryFuture<'a, Vec<bool>>,
    /// Returns the server's own ids of the other connections to the database.
    pub(in crate::stores) other_connections: fn(&mut C) -> QueryFuture<'_, Vec<u64>>,
    /// Returns the statement that kills the connection with the given id.
    pub(in crate::stores) kill: fn(u64) -> String,
}

/// The connection limit that applies to a transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::stores) enum Quota {
    #[default]
    Application,
    /// May exceed the application's limit. A step's branch begins while its transaction holds row locks, for which all
    /// the application's connections may be waiting.
    Steps,
}

pub(in crate::stores) struct ConnectionPool<C: Connection> {
    pub(super) connector: Arc<DatabaseConnector<C>>,
    pub(super) session_sql: SessionSql<C>,
    /// Set once the startup checks have passed.
    pub(super) server_check: OnceLock<Arc<ServerCheck<C>>>,
    probe: ProbeState,
    state: Mutex<PoolState<C>>,
    /// Notified when a connection is no longer in use.
    pub(super) released: Notify,
    /// Serves branches in order of arrival while the server refuses connections.
    pub(super) queue: tokio::sync::Mutex<()>,
    pub(in crate::stores) max_connections: usize,
    pub(in crate::stores) working: Arc<Slots>,
    finishing: Arc<Slots>,
    leases: Arc<Slots>,
    steps: Arc<Slots>,
    pub(in crate::stores) acquire_timeout: Duration,
}

/// Returns whether the server closed the connection or is unreachable.
fn is_lost(error: &sqlx::Error) -> bool {
    let Some(error) = error.as_database_error() else {
        return true;
    };
    // PostgreSQL terminates connections with 57P01 to 57P05. MySQL and MariaDB report 08S01 on shutdown and 70100 for
    // a killed connection.
    let code = error.code().unwrap_or_default();
    ["57P", "08", "70100"].iter().any(|lost| code.starts_with(lost))
}

impl<C: SqlxConnection> ConnectionPool<C> {
    pub(in crate::stores) fn new(
        connector: Arc<DatabaseConnector<C>>,
        session_sql: SessionSql<C>,
        max_connections: usize,
        acquire_timeout: Duration,
    ) -> Arc<Self> {
        Arc::new(Self {
            connector,
            session_sql,
            server_check: OnceLock::new(),
            probe: ProbeState::default(),
            state: Mutex::new(PoolState::new()),
            released: Notify::new(),
            queue: tokio::sync::Mutex::default(),
            max_connections,
            working: Slots::new(max_connections),
            finishing: Slots::new(RESERVED_CONNECTIONS),
            leases: Slots::new(LEASE_CONNECTIONS),
            steps: Slots::new(STEP_CONNECTIONS),
            acquire_timeout,
        })
    }

    /// Leaves [`Quota::Steps`] no connections of its own, for a pool on which the application runs no branches.
    pub(in crate::stores) fn remove_step_quota(&self) {
        self.steps.remove_all();
    }

    /// From now on, keeps a connection open for phase 2.
    pub(super) fn keep_reserve(&self) {
        self.state().keeps_reserve = true;
    }

    /// Acquires a connection for work that may block on locks. Waits if the connection limit is reached.
    pub(in crate::stores) async fn acquire(self: &Arc<Self>) -> Result<PooledConnection<C>, sqlx::Error> {
        let slot = self.working.acquire(None).await;
        self.checkout(slot, Purpose::Working, Instant::now()).await
    }

    /// Acquires a connection and runs the SQL that `text` builds from its id. Retries on another connection
    /// if an idle one turns out to be broken.
    pub(in crate::stores) async fn begin(
        self: &Arc<Self>,
        quota: Quota,
        branch: Option<&BranchContext>,
        text: impl Fn(u64) -> String,
    ) -> Result<(PooledConnection<C>, QueryResult), ResourceError> {
        self.keep_reserve();
        if let (Quota::Application, Some(context)) = (quota, branch) {
            let time_limit = self
                .acquire_timeout
                .min(Duration::from_millis(remaining_ms(context)));
            if self.working.is_overloaded(context.branch.gtid, time_limit) {
                return Err(ResourceError::Overloaded);
            }
        }
        loop {
            let since = Instant::now();
            let acquiring = self.acquire_slot(quota, branch.map(|context| context.branch));
            let slot = tokio::time::timeout(self.acquire_timeout, acquiring).await;
            let slot = slot.map_err(|_| ResourceError::AcquireTimeout {
                waited: self.acquire_timeout,
            })?;
            let mut connection = self.checkout(slot, Purpose::Working, since).await?;
            connection.access.require_writes()?;
            let (text, was_idle) = (text(connection.id), connection.was_idle);
            match connection.run_script(text).await {
                Ok(result) => return Ok((connection, result)),
                Err(error) => {
                    connection.discard(&error);
                    let is_broken = is_lost(&error) || is_deallocated(&error);
                    if !(was_idle && is_broken) {
                        return Err(error.into());
                    }
                }
            }
        }
    }

    async fn acquire_slot(&self, quota: Quota, branch: Option<BranchId>) -> PoolSlot {
        tokio::select! {
            biased;
            slot = self.working.acquire(branch) => slot,
            slot = self.steps.acquire(branch), if quota == Quota::Steps => slot,
        }
    }

    /// Acquires a connection for statements that do not block on locks, using the reserve if necessary.
    pub(in crate::stores) async fn acquire_reserved(
        self: &Arc<Self>,
    ) -> Result<PooledConnection<C>, sqlx::Error> {
        let slot = match self.working.try_acquire() {
            Some(slot) => slot,
            None => self.finishing.acquire(None).await,
        };
        self.checkout(slot, Purpose::Finishing, Instant::now()).await
    }

    /// Acquires a connection for a statement on leases. If it is an idle one, its server is not checked.
    pub(super) async fn acquire_for_lease(self: &Arc<Self>) -> Result<PooledConnection<C>, sqlx::Error> {
        let slot = self.leases.acquire(None).await;
        match self.take_idle(Purpose::Finishing) {
            Some(mut connection) => {
                connection.slot = Some(slot);
                Ok(connection)
            }
            None => self.checkout(slot, Purpose::Finishing, Instant::now()).await,
        }
    }

    /// Kills the connection with the given id. Retries on another connection if an idle one turns out to be
    /// broken, because the victim would otherwise keep its locks until its statement ends.
    async fn kill_connection(self: Arc<Self>, id: u64) {
        while let Ok(mut other) = self.acquire_reserved().await {
            let was_idle = other.was_idle;
            let killed = with_timeout(other.run_script((self.session_sql.kill)(id))).await;
            if !other
                .finish(killed)
                .is_err_and(|error| was_idle && is_lost(&error))
            {
                return;
            }
        }
    }

    fn lend(
        self: &Arc<Self>,
        state: &mut PoolState<C>,
        idle: IdleConnection<C>,
        purpose: Purpose,
    ) -> PooledConnection<C> {
        *state.count_mut(purpose) += 1;
        PooledConnection {
            base_depth: depth(&idle.connection),
            open_savepoint_count: 0,
            is_out_of_savepoint_names: false,
            connection: Some(idle.connection),
            id: idle.id,
            opened_at: idle.opened_at,
            was_idle: true,
            spare_since: None,
            is_silent: false,
            access: ServerAccess::ReadWrite,
            server: idle.server,
            check_at: idle.check_at,
            has_marker_statement: idle.has_marker_statement,
            restore_sql: idle.restore_sql,
            purpose: Some(purpose),
            connections: self.clone(),
            slot: None,
        }
    }

    /// Opens and initializes a connection. `timeout` applies to each step.
    pub(super) async fn connect(&self, timeout: Duration) -> Result<IdleConnection<C>, sqlx::Error> {
        let opened_at = Instant::now();
        let mut connection = self.connector.log_in(timeout).await?;
        within_connect_timeout(timeout, self.connector.after_connect.run(&mut connection)).await?;
        // Our transactions are begun and ended with raw SQL, which sqlx does not track.
        while depth(&connection) < self.session_sql.base_depth {
            std::mem::forget(within_connect_timeout(timeout, connection.begin()).await?);
        }
        let init = connection.run_script(self.session_sql.init.clone());
        let session = within_connect_timeout(timeout, init).await?;
        let [id, restore_sql] = session.into_arrays().next().ok_or(sqlx::Error::RowNotFound)?;
        let now = Instant::now();
        Ok(IdleConnection {
            connection,
            id: id.integer(),
            opened_at,
            since: now,
            server: ServerId::default(),
            check_at: now,
            has_marker_statement: false,
            restore_sql: restore_sql.into_text(),
        })
    }

    fn on_silence(self: &Arc<Self>, id: u64) {
        tracing::warn!(
            "a database connection has gone silent although the server is reachable; reconnecting"
        );
        self.close_idle();
        // The server will not see the connection close, and would keep its locks.
        tokio::spawn(self.clone().kill_connection(id));
    }

    /// Closes all idle connections, which are probably also broken after a network error.
    pub(in crate::stores) fn close_idle(&self) {
        self.state().idle.clear();
    }

    /// Has each idle connection check its server before its next use.
    pub(super) fn expire_idle_checks(&self) {
        let now = Instant::now();
        for idle in &mut self.state().idle {
            idle.check_at = now;
        }
    }
}

impl<C: Connection> ConnectionPool<C> {
    /// Returns whether the server has refused the latest attempt to connect.
    pub(super) fn is_refused(&self) -> bool {
        self.state().refusal.is_some()
    }

    /// Returns the time since a connection last completed a statement.
    #[cfg(feature = "agent")]
    pub(super) fn idle_time(&self) -> Duration {
        self.state().worked_at.elapsed()
    }

    fn state(&self) -> MutexGuard<'_, PoolState<C>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A connection checked out of the pool. Dropping it closes the connection instead of returning it.
///
/// Statements that run through its own [`SqlConnection`] methods are [probed](self::probe). Those that run on the
/// driver's connection, to which it dereferences, are not.
pub(in crate::stores) struct PooledConnection<C: Connection> {
    connection: Option<C>,
    /// The connection id; see [`SessionSql::init`].
    pub(in crate::stores) id: u64,
    opened_at: Instant,
    was_idle: bool,
    /// When it was last needed, if the current use could have done without it.
    spare_since: Option<Instant>,
    /// At least [`SessionSql::base_depth`].
    base_depth: usize,
    /// The savepoints of SeaORM that may have begun, and have not been seen to end.
    pub(in crate::stores) open_savepoint_count: usize,
    /// Set if the connection must be replaced after its transaction.
    is_out_of_savepoint_names: bool,
    is_silent: bool,
    pub(super) access: ServerAccess,
    /// As of the last check.
    server: ServerId,
    /// When the server must be checked again.
    check_at: Instant,
    /// Whether the store has prepared its statement for commit markers on this connection.
    pub(in crate::stores) has_marker_statement: bool,
    /// Ends with a semicolon, and restores what the library's statements need of the session as it was opened, such as
    /// the role. It runs in a transaction, after the application's work.
    pub(in crate::stores) restore_sql: String,
    /// `None` once the connection is pinned or returned.
    purpose: Option<Purpose>,
    connections: Arc<ConnectionPool<C>>,
    slot: Option<PoolSlot>,
}

impl<C: SqlxConnection> PooledConnection<C> {
    /// Releases the slot of a connection that holds a prepared branch.
    #[cfg(feature = "mysql")]
    pub(in crate::stores) fn pin(&mut self) {
        self.slot = None;
        self.release(None);
    }

    /// Raises the [base depth](SessionSql::base_depth) to at least `target`. That ends the transaction, which `begin` has
    /// just started, so it runs again.
    #[cfg(feature = "mysql")]
    pub(in crate::stores) async fn raise_base_depth(
        &mut self,
        target: usize,
        begin: &str,
    ) -> Result<(), sqlx::Error> {
        if self.base_depth < target {
            self.run_script("BEGIN".to_owned()).await?;
            while self.base_depth < target {
                self.query(|connection| Box::pin(async { connection.begin().await.map(std::mem::forget) }))
                    .await?;
                self.base_depth += 1;
            }
            self.run_script(format!("ROLLBACK; {begin}")).await?;
        }
        Ok(())
    }

    /// Raises the base depth by one inside a transaction. sqlx names a savepoint after its depth, so the next nested
    /// transaction gets a name that no earlier savepoint has.
    #[cfg(feature = "postgres")]
    pub(in crate::stores) async fn skip_savepoint_name(&mut self) -> Result<(), sqlx::Error> {
        /// Before PostgreSQL 17, each name takes up to three entries of `pg_stat_statements`. A new connection starts with
        /// the first name again.
        const MAX_SAVEPOINT_NAMES: usize = 128;

        let release = format!("RELEASE SAVEPOINT _sqlx_savepoint_{}", depth(&**self));
        std::mem::forget(C::begin(self).await?);
        self.base_depth += 1;
        self.is_out_of_savepoint_names = self.base_depth >= MAX_SAVEPOINT_NAMES;
        // Each open savepoint would hold a lock until the end of the transaction.
        C::run_script(self, release).await.map(drop)
    }

    fn is_needed_as_reserve(&self) -> bool {
        self.access == ServerAccess::ReadWrite && self.connections.state().is_reserve_short()
    }

    /// Returns whether the server may have been demoted since it was last checked.
    pub(in crate::stores) fn is_check_due(&self) -> bool {
        self.check_at <= Instant::now()
    }

    /// Makes the next use check the server.
    pub(super) fn expire_check(&mut self) {
        self.check_at = Instant::now();
    }

    /// Returns whether the connection has the current user and leads to a suitable primary, which it checks if that is due.
    async fn is_usable(&mut self) -> bool {
        if self.connections.connector.is_outdated(self.opened_at.elapsed()) {
            return false;
        }
        let is_suitable = !self.is_check_due()
            || (Box::pin(self.check()).await.is_ok() && self.access == ServerAccess::ReadWrite);
        is_suitable && self.is_on_required_server()
    }

    /// See [`on_server`](crate::ledger::on_server).
    pub(in crate::stores) fn is_on_required_server(&self) -> bool {
        admits_server(self.server)
    }

    /// Checks the server now.
    pub(in crate::stores) async fn check(&mut self) -> Result<(), sqlx::Error> {
        let pool = self.connections.clone();
        if let Some(check) = pool.server_check.get() {
            let (connection, probe) = self.split();
            (self.access, self.server) = with_timeout(probe.watch(check.run(connection))).await?;
        }
        self.check_at = Instant::now() + CHECK_INTERVAL;
        Ok(())
    }

    /// Waits for the responses to statements whose futures were dropped.
    #[cfg(feature = "postgres")]
    pub(in crate::stores) async fn flush(&mut self) -> Result<(), sqlx::Error> {
        let (connection, probe) = self.split();
        probe.watch(connection.flush()).await
    }

    /// Runs queries on the driver's connection, and fails if it is silent.
    pub(in crate::stores) async fn query<T>(
        &mut self,
        queries: impl FnOnce(&mut C) -> QueryFuture<'_, T>,
    ) -> Result<T, sqlx::Error> {
        let (connection, probe) = self.split();
        probe.watch(queries(connection)).await
    }

    fn split(&mut self) -> (&mut C, StatementProbe<'_, C>) {
        let probe = StatementProbe {
            pool: &self.connections,
            id: self.id,
            is_silent: &mut self.is_silent,
        };
        let connection = self.connection.as_mut();
        (
            connection.expect("the connection is present until recycled"),
            probe,
        )
    }

    /// Returns whether sqlx has ended exactly the nested transactions that it began.
    pub(super) fn is_at_base_depth(&self) -> bool {
        depth(&**self) == self.base_depth && self.open_savepoint_count == 0
    }

    /// Returns the connection to the pool. It must have no open transaction or statement in progress.
    pub(in crate::stores) fn recycle(mut self) {
        let may_be_cancelled = self.slot.as_ref().is_some_and(|slot| !slot.detach_connection());
        let is_broken = !self.is_at_base_depth() || self.is_silent;
        if may_be_cancelled
            || is_broken
            || self.is_out_of_savepoint_names
            || self.access == ServerAccess::ReadOnly
        {
            return;
        }
        let connection = self
            .connection
            .take()
            .expect("the connection is present until recycled");
        let restore_sql = std::mem::take(&mut self.restore_sql);
        self.release(Some(IdleConnection {
            connection,
            id: self.id,
            opened_at: self.opened_at,
            since: self.spare_since.unwrap_or_else(Instant::now),
            server: self.server,
            check_at: self.check_at,
            has_marker_statement: self.has_marker_statement,
            restore_sql,
        }));
    }

    /// Rolls back with the given script, which ends with a semicolon. Kills the connection if that times out, because a cancelled caller's
    /// statement is then still running.
    pub(in crate::stores) async fn roll_back(mut self, text: String) {
        match tokio::time::timeout(ROLLBACK_GRACE, run_verified(&mut *self, &text)).await {
            Ok(Ok(())) => self.recycle(),
            Ok(Err(error)) => self.discard(&error),
            Err(_) => self.connections.clone().kill_connection(self.id).await,
        }
    }

    /// Recycles or closes the connection, depending on the result of its last statement.
    pub(in crate::stores) fn finish<T>(self, result: Result<T, sqlx::Error>) -> Result<T, sqlx::Error> {
        match &result {
            Ok(_) => self.recycle(),
            Err(error) => self.discard(error),
        }
        result
    }

    /// Closes the connection after a failed statement. If the connection to the server was lost, the idle ones
    /// are checked before their next use. Closing them could lose the reserved connection to other clients.
    pub(in crate::stores) fn discard(self, error: &sqlx::Error) {
        if is_lost(error) {
            self.connections.expire_idle_checks();
        }
    }
}

impl<C: Connection> PooledConnection<C> {
    /// Stops counting the connection as in use, and makes it idle in the same step if it is given.
    fn release(&mut self, idle: Option<IdleConnection<C>>) {
        let mut state = self.connections.state();
        if let Some(purpose) = self.purpose.take() {
            *state.count_mut(purpose) -= 1;
        }
        if let Some(idle) = idle {
            state.add_idle(idle);
        }
        drop(state);
        self.connections.released.notify_waiters();
    }
}

impl<C: Connection> Drop for PooledConnection<C> {
    fn drop(&mut self) {
        if self.purpose.is_some() {
            self.release(None);
        }
    }
}

impl<C: SqlxConnection> SqlConnection for PooledConnection<C> {
    fn run(&mut self, sql: String, values: Vec<SqlValue>) -> BoxFuture<'_, Result<QueryResult, sqlx::Error>> {
        let (connection, probe) = self.split();
        Box::pin(probe.watch(connection.run(sql, values)))
    }

    fn run_script(&mut self, sql: String) -> BoxFuture<'_, Result<QueryResult, sqlx::Error>> {
        let (connection, probe) = self.split();
        Box::pin(probe.watch(connection.run_script(sql)))
    }
}

/// The parts of a [`PooledConnection`] that the probe needs while a statement borrows the driver's connection.
struct StatementProbe<'c, C: Connection> {
    pool: &'c Arc<ConnectionPool<C>>,
    id: u64,
    is_silent: &'c mut bool,
}

impl<C: SqlxConnection> StatementProbe<'_, C> {
    /// Awaits the statement, and fails with an I/O error, which means an unknown result, if the connection is silent.
    async fn watch<T>(
        self,
        statement: impl Future<Output = Result<T, sqlx::Error>>,
    ) -> Result<T, sqlx::Error> {
        if !*self.is_silent {
            if let Some(result) = self.pool.unless_silent(self.id, statement).await {
                return result;
            }
            *self.is_silent = true;
            self.pool.on_silence(self.id);
        }
        Err(timeout_error(
            "the connection has gone silent, so the result of its statement is unknown",
        ))
    }
}

impl<C: Connection> Deref for PooledConnection<C> {
    type Target = C;

    fn deref(&self) -> &C {
        self.connection
            .as_ref()
            .expect("the connection is present until recycled")
    }
}

impl<C: Connection> DerefMut for PooledConnection<C> {
    fn deref_mut(&mut self) -> &mut C {
        self.connection
            .as_mut()
            .expect("the connection is present until recycled")
    }
}
