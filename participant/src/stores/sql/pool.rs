//! The resource's own pool of connections. sqlx's pool would ping each connection when it is taken and when it is given
//! back, which costs four more round trips for each branch. A connection whose state is not known is closed.

use std::ops::{Deref, DerefMut};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use sqlx::{Connection, Database};
use sqlx_core::transaction::TransactionManager;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{Answer, SqlConnection, Value};
use crate::resource::ResourceError;

/// Extra connections for applying outcomes while all others work on branches: a branch may be waiting for a lock that only an outcome frees.
const FINISHING_COUNT: usize = 2;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// A connection that was idle for so long is closed: a firewall or a load balancer may have dropped it silently.
const IDLE_MAX: Duration = Duration::from_secs(60);

/// How long a rollback may take before the server is told to end the connection: an earlier statement may still wait
/// for a lock there.
const ROLLBACK_GRACE: Duration = Duration::from_millis(100);

/// How many open transactions sqlx counts on an idle connection, so that a `begin` in the user's work is a savepoint.
/// If such a `begin` fails, or its future is dropped, sqlx 0.9.1 rolls back one level too many. So it takes this number
/// of failures to roll back the whole branch, after which further work would take effect at once. Each level costs a
/// round trip when the connection is opened.
const DEPTH: usize = 32;

fn depth<C: Connection>(connection: &C) -> usize {
    <C::Database as Database>::TransactionManager::get_transaction_depth(connection)
}

/// The statements that connections of this database need.
#[derive(Clone, Debug)]
pub(in crate::stores) struct Words {
    /// Makes a new connection ready, and answers its id.
    pub(in crate::stores) greet: String,
    /// The statement that ends the connection with this id.
    pub(in crate::stores) kill: fn(u64) -> String,
}

pub(in crate::stores) struct Connections<C: Connection> {
    options: C::Options,
    words: Words,
    /// The one that was used last is at the end.
    idle: Mutex<Vec<Idle<C>>>,
    working: Arc<Semaphore>,
    finishing: Arc<Semaphore>,
}

/// The error after a timeout.
pub(in crate::stores) fn late(what: &str) -> sqlx::Error {
    std::io::Error::new(std::io::ErrorKind::TimedOut, what).into()
}

/// How long the server may take to answer a statement of the library's own. If the server's machine dies, nothing else ends the wait.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(120);

/// Waits for the answer to such a statement. The connection cannot be used after a timeout.
pub(in crate::stores) async fn in_time<T, E: From<sqlx::Error>>(
    answer: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    let answer = tokio::time::timeout(ANSWER_TIMEOUT, answer).await;
    answer.unwrap_or_else(|_| Err(late("the server has not answered in time").into()))
}

struct Idle<C> {
    connection: C,
    id: u64,
    since: Instant,
}

/// Whether the server has ended the connection, or cannot be reached.
fn is_lost(error: &sqlx::Error) -> bool {
    let Some(error) = error.as_database_error() else {
        return true;
    };
    // PostgreSQL ends connections with 57P01 to 57P05. MariaDB says 08S01 when it stops, and 70100 for a connection
    // that was killed.
    let code = error.code().unwrap_or_default();
    ["57P", "08", "70100"].iter().any(|lost| code.starts_with(lost))
}

impl<C: Connection + SqlConnection + 'static> Connections<C>
where
    C::Options: Sync,
{
    pub(in crate::stores) fn new(options: C::Options, words: Words, working_count_max: usize) -> Arc<Self> {
        Arc::new(Self {
            options,
            words,
            idle: Mutex::default(),
            working: Arc::new(Semaphore::new(working_count_max)),
            finishing: Arc::new(Semaphore::new(FINISHING_COUNT)),
        })
    }

    /// The statement that ends the connection with this id.
    pub(in crate::stores) fn kill(&self, id: u64) -> String {
        (self.words.kill)(id)
    }

    fn idle(&self) -> MutexGuard<'_, Vec<Idle<C>>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A connection for work that may wait for locks. Waits while as many as are allowed are in use.
    pub(in crate::stores) async fn take(self: &Arc<Self>) -> Result<Lent<C>, sqlx::Error> {
        let permit = self.working.clone().acquire_owned().await;
        self.lend(permit.map_err(|_| sqlx::Error::PoolClosed)?).await
    }

    /// Takes a connection for work and runs this text on it; the text may contain the connection's id. If an idle connection turns out to be
    /// lost, another one is tried.
    pub(in crate::stores) async fn begin(
        self: &Arc<Self>,
        text: impl Fn(u64) -> String,
    ) -> Result<(Lent<C>, Answer), ResourceError> {
        loop {
            let mut connection = self.take().await?;
            let (text, was_idle) = (text(connection.id), connection.was_idle);
            match connection.run_text(text).await {
                Ok(answer) => return Ok((connection, answer)),
                Err(error) => {
                    connection.note_broken(&error);
                    if !(was_idle && is_lost(&error)) {
                        return Err(error.into());
                    }
                }
            }
        }
    }

    /// A connection for statements that wait for no lock.
    pub(in crate::stores) async fn take_to_finish(self: &Arc<Self>) -> Result<Lent<C>, sqlx::Error> {
        let permit = match self.working.clone().try_acquire_owned() {
            Ok(permit) => Ok(permit),
            Err(_) => self.finishing.clone().acquire_owned().await,
        };
        self.lend(permit.map_err(|_| sqlx::Error::PoolClosed)?).await
    }

    async fn lend(self: &Arc<Self>, permit: OwnedSemaphorePermit) -> Result<Lent<C>, sqlx::Error> {
        let idle = {
            let mut idle = self.idle();
            if idle.last().is_some_and(|last| last.since.elapsed() > IDLE_MAX) {
                idle.clear();
            }
            idle.pop()
        };
        let was_idle = idle.is_some();
        let (connection, id) = match idle {
            Some(Idle { connection, id, .. }) => (connection, id),
            None => tokio::time::timeout(CONNECT_TIMEOUT, self.connect())
                .await
                .map_err(|_| late("the server takes no connection"))??,
        };
        Ok(Lent {
            connection: Some(connection),
            id,
            was_idle,
            connections: self.clone(),
            permit: Some(permit),
        })
    }

    async fn connect(&self) -> Result<(C, u64), sqlx::Error> {
        let mut connection = C::connect_with(&self.options).await?;
        // Our local transactions are begun and ended by statements that sqlx does not know.
        while depth(&connection) < DEPTH {
            std::mem::forget(connection.begin().await?);
        }
        connection.run_text("ROLLBACK".to_owned()).await?;
        let id = connection.run_text(self.words.greet.clone()).await?;
        Ok((connection, id.value().map_or(0, Value::integer)))
    }

    /// Closes the idle connections: after a network error they are most likely broken, too.
    pub(in crate::stores) fn close_idle(&self) {
        self.idle().clear();
    }
}

/// A connection in use. Dropping it closes the connection.
pub(in crate::stores) struct Lent<C: Connection> {
    connection: Option<C>,
    /// The server's number for it.
    pub(in crate::stores) id: u64,
    was_idle: bool,
    connections: Arc<Connections<C>>,
    permit: Option<OwnedSemaphorePermit>,
}

impl<C: Connection + SqlConnection + 'static> Lent<C>
where
    C::Options: Sync,
{
    /// The connection holds a prepared branch or a lock, and no longer counts as working.
    pub(in crate::stores) fn pin(&mut self) {
        self.permit = None;
    }

    /// Makes the connection idle. It must have no open transaction and no statement under way.
    pub(in crate::stores) fn give_back(mut self) {
        let connection = self.connection.take().expect("held until now");
        if depth(&connection) != DEPTH {
            return;
        }
        self.connections.idle().push(Idle {
            connection,
            id: self.id,
            since: Instant::now(),
        });
    }

    /// Rolls back with this statement. If that takes too long, a cancelled caller's statement still runs, and the
    /// connection is killed.
    pub(in crate::stores) async fn roll_back(mut self, text: String) {
        match tokio::time::timeout(ROLLBACK_GRACE, self.run_text(text)).await {
            Ok(Ok(_)) => self.give_back(),
            Ok(Err(_)) => {}
            Err(_) => {
                let (connections, kill) = (self.connections.clone(), self.connections.kill(self.id));
                if let Ok(mut other) = connections.take_to_finish().await
                    && in_time(other.run_text(kill)).await.is_ok()
                {
                    other.give_back();
                }
            }
        }
    }

    /// To be called with the answer to the last statement.
    pub(in crate::stores) fn end<T>(self, answer: Result<T, sqlx::Error>) -> Result<T, sqlx::Error> {
        match &answer {
            Ok(_) => self.give_back(),
            Err(error) => self.note_broken(error),
        }
        answer
    }

    /// To be called after a failed statement. Closes this connection, and the idle ones if the server was lost.
    pub(in crate::stores) fn note_broken(self, error: &sqlx::Error) {
        if is_lost(error) {
            self.connections.close_idle();
        }
    }
}

impl<C: Connection> Deref for Lent<C> {
    type Target = C;

    fn deref(&self) -> &C {
        self.connection.as_ref().expect("held until it is given back")
    }
}

impl<C: Connection> DerefMut for Lent<C> {
    fn deref_mut(&mut self) -> &mut C {
        self.connection.as_mut().expect("held until it is given back")
    }
}
