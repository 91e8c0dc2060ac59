//! The resource manager's connection pool. sqlx's pool pings each connection on acquire and release, which
//! would add four round trips to each branch. This pool instead closes any connection whose state is unknown.

use std::ops::{Deref, DerefMut};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use sqlx::{Connection, Database};
use sqlx_core::transaction::TransactionManager;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{QueryResult, SqlConnection, SqlValue, run_verified};
use crate::resource::ResourceError;

/// Number of connections reserved for phase 2. Active branches may hold all the others while waiting for a
/// lock that only a commit or rollback releases.
const RESERVED_CONNECTIONS: usize = 2;

/// Default time that a branch waits for a free connection. Same as the default lock timeout, because both waits
/// can be part of a deadlock that no server detects.
pub(in crate::stores) const DEFAULT_ACQUIRE_TIMEOUT: Duration = Duration::from_secs(5);

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Idle time after which a connection is closed, because a firewall or load balancer may have dropped it
/// silently.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Time allowed for a rollback before the connection is killed. An earlier statement may still be blocked on
/// a lock.
const ROLLBACK_GRACE: Duration = Duration::from_millis(100);

/// Transaction depth that sqlx is made to assume on an idle connection, so that a `begin` in user code
/// creates a savepoint.
///
/// If such a `begin` fails or its future is dropped, sqlx 0.9.1 rolls back one level too many. It therefore
/// takes this many failures to roll back the whole branch, after which further statements would commit
/// immediately. Each level costs a round trip when the connection is opened.
const BASE_TRANSACTION_DEPTH: usize = 32;

fn depth<C: Connection>(connection: &C) -> usize {
    <C::Database as Database>::TransactionManager::get_transaction_depth(connection)
}

/// Database-specific SQL for managing connections.
#[derive(Clone, Debug)]
pub(in crate::stores) struct SessionSql {
    /// Initializes a new connection and returns its id.
    pub(in crate::stores) init: String,
    /// Returns the statement that kills the connection with the given id.
    pub(in crate::stores) kill: fn(u64) -> String,
}

pub(in crate::stores) struct ConnectionPool<C: Connection> {
    options: C::Options,
    session_sql: SessionSql,
    /// Idle connections, most recently used last.
    idle: Mutex<Vec<IdleConnection<C>>>,
    working: Arc<Semaphore>,
    finishing: Arc<Semaphore>,
    acquire_timeout: Duration,
}

/// Builds a timeout error.
pub(in crate::stores) fn timeout_error(what: &str) -> sqlx::Error {
    std::io::Error::new(std::io::ErrorKind::TimedOut, what).into()
}

/// Timeout for the library's own statements. Without it, a wait would never end if the server's machine died.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(120);

/// Applies [`STATEMENT_TIMEOUT`] to a statement. The connection is unusable after a timeout.
pub(in crate::stores) async fn with_timeout<T, E: From<sqlx::Error>>(
    result: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    let result = tokio::time::timeout(STATEMENT_TIMEOUT, result).await;
    result.unwrap_or_else(|_| Err(timeout_error("the server did not respond in time").into()))
}

struct IdleConnection<C> {
    connection: C,
    id: u64,
    since: Instant,
}

/// Returns whether the server closed the connection or is unreachable.
fn is_lost(error: &sqlx::Error) -> bool {
    let Some(error) = error.as_database_error() else {
        return true;
    };
    // PostgreSQL terminates connections with 57P01 to 57P05. MariaDB reports 08S01 on shutdown and 70100 for
    // a killed connection.
    let code = error.code().unwrap_or_default();
    ["57P", "08", "70100"].iter().any(|lost| code.starts_with(lost))
}

impl<C: Connection + SqlConnection + 'static> ConnectionPool<C>
where
    C::Options: Sync,
{
    pub(in crate::stores) fn new(
        options: C::Options,
        session_sql: SessionSql,
        max_connections: usize,
        acquire_timeout: Duration,
    ) -> Arc<Self> {
        Arc::new(Self {
            options,
            session_sql,
            idle: Mutex::default(),
            working: Arc::new(Semaphore::new(max_connections)),
            finishing: Arc::new(Semaphore::new(RESERVED_CONNECTIONS)),
            acquire_timeout,
        })
    }

    /// Returns the statement that kills the connection with the given id.
    pub(in crate::stores) fn kill(&self, id: u64) -> String {
        (self.session_sql.kill)(id)
    }

    fn idle(&self) -> MutexGuard<'_, Vec<IdleConnection<C>>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Acquires a connection for work that may block on locks. Waits if the connection limit is reached.
    pub(in crate::stores) async fn acquire(self: &Arc<Self>) -> Result<PooledConnection<C>, sqlx::Error> {
        let permit = self.working.clone().acquire_owned().await;
        self.checkout(permit.map_err(|_| sqlx::Error::PoolClosed)?).await
    }

    /// Acquires a connection and runs the SQL that `text` builds from its id. Retries on another connection
    /// if an idle one turns out to be broken.
    pub(in crate::stores) async fn begin(
        self: &Arc<Self>,
        text: impl Fn(u64) -> String,
    ) -> Result<(PooledConnection<C>, QueryResult), ResourceError> {
        loop {
            let permit =
                tokio::time::timeout(self.acquire_timeout, self.working.clone().acquire_owned()).await;
            let permit = permit.map_err(|_| ResourceError::AcquireTimeout {
                waited: self.acquire_timeout,
            })?;
            let mut connection = self
                .checkout(permit.map_err(|_| sqlx::Error::PoolClosed)?)
                .await?;
            let (text, was_idle) = (text(connection.id), connection.was_idle);
            match connection.run_script(text).await {
                Ok(result) => return Ok((connection, result)),
                Err(error) => {
                    connection.discard(&error);
                    if !(was_idle && is_lost(&error)) {
                        return Err(error.into());
                    }
                }
            }
        }
    }

    /// Acquires a connection for statements that do not block on locks, using the reserve if necessary.
    pub(in crate::stores) async fn acquire_reserved(
        self: &Arc<Self>,
    ) -> Result<PooledConnection<C>, sqlx::Error> {
        let permit = match self.working.clone().try_acquire_owned() {
            Ok(permit) => Ok(permit),
            Err(_) => self.finishing.clone().acquire_owned().await,
        };
        self.checkout(permit.map_err(|_| sqlx::Error::PoolClosed)?).await
    }

    /// Kills the connection with the given id. Retries on another connection if an idle one turns out to be
    /// broken, because the victim would otherwise keep its locks until its statement ends.
    async fn kill_connection(self: Arc<Self>, id: u64) {
        while let Ok(mut other) = self.acquire_reserved().await {
            let was_idle = other.was_idle;
            let killed = with_timeout(other.run_script(self.kill(id))).await;
            if !other
                .finish(killed)
                .is_err_and(|error| was_idle && is_lost(&error))
            {
                return;
            }
        }
    }

    async fn checkout(
        self: &Arc<Self>,
        permit: OwnedSemaphorePermit,
    ) -> Result<PooledConnection<C>, sqlx::Error> {
        let idle = {
            let mut idle = self.idle();
            if idle
                .last()
                .is_some_and(|last| last.since.elapsed() > IDLE_TIMEOUT)
            {
                idle.clear();
            }
            idle.pop()
        };
        let was_idle = idle.is_some();
        let (connection, id) = match idle {
            Some(IdleConnection { connection, id, .. }) => (connection, id),
            None => tokio::time::timeout(CONNECT_TIMEOUT, self.connect())
                .await
                .map_err(|_| timeout_error("timed out connecting to the server"))??,
        };
        Ok(PooledConnection {
            connection: Some(connection),
            id,
            was_idle,
            connections: self.clone(),
            permit: Some(permit),
        })
    }

    async fn connect(&self) -> Result<(C, u64), sqlx::Error> {
        let mut connection = C::connect_with(&self.options).await?;
        // Our transactions are begun and ended with raw SQL, which sqlx does not track; see `BASE_TRANSACTION_DEPTH`.
        while depth(&connection) < BASE_TRANSACTION_DEPTH {
            std::mem::forget(connection.begin().await?);
        }
        connection.run_script("ROLLBACK".to_owned()).await?;
        let id = connection.run_script(self.session_sql.init.clone()).await?;
        Ok((connection, id.value().map_or(0, SqlValue::integer)))
    }

    /// Closes all idle connections, which are probably also broken after a network error.
    pub(in crate::stores) fn close_idle(&self) {
        self.idle().clear();
    }
}

/// A connection checked out of the pool. Dropping it closes the connection instead of returning it.
pub(in crate::stores) struct PooledConnection<C: Connection> {
    connection: Option<C>,
    /// The server-side connection id.
    pub(in crate::stores) id: u64,
    was_idle: bool,
    connections: Arc<ConnectionPool<C>>,
    permit: Option<OwnedSemaphorePermit>,
}

impl<C: Connection + SqlConnection + 'static> PooledConnection<C>
where
    C::Options: Sync,
{
    /// Releases the pool permit of a connection that holds a prepared branch or a lock.
    pub(in crate::stores) fn pin(&mut self) {
        self.permit = None;
    }

    /// Returns the connection to the pool. It must have no open transaction or statement in progress.
    pub(in crate::stores) fn recycle(mut self) {
        let connection = self
            .connection
            .take()
            .expect("the connection is present until recycled");
        if depth(&connection) != BASE_TRANSACTION_DEPTH {
            return;
        }
        self.connections.idle().push(IdleConnection {
            connection,
            id: self.id,
            since: Instant::now(),
        });
    }

    /// Rolls back with the given SQL. Kills the connection if that times out, because a cancelled caller's
    /// statement is then still running.
    pub(in crate::stores) async fn roll_back(mut self, text: String) {
        match tokio::time::timeout(ROLLBACK_GRACE, run_verified(&mut *self, &format!("{text};"))).await {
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

    /// Closes the connection after a failed statement. Also closes the idle connections if the connection to
    /// the server was lost.
    pub(in crate::stores) fn discard(self, error: &sqlx::Error) {
        if is_lost(error) {
            self.connections.close_idle();
        }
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
