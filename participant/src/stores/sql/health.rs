//! Whether an agent can use a database, for its readiness.
//!
//! Existing connections keep working after their password has expired, so logins are tested too. One process per user does
//! that for all. A login that is slow or refused at a connection limit says nothing against this process: reporting it would
//! take all pods out of service just when their database is busy.

use std::sync::Arc;
use std::time::Duration;

use sqlx::Connection;
use tokio::time::{Instant, timeout};

use super::connection::SqlxConnection;
use super::database::{SqlStore, SystemDatabase as _};
use super::pool::connector::describe;
use super::pool::server_check::ServerAccess;
use super::pool::timeouts::{SLOW_STEP_TIMEOUT, is_timeout, timeout_error, within_connect_timeout};
use crate::error::sql::is_connection_limit;
use crate::spawn_on_drop::spawn_on_drop;
use crate::task_lease::new_holder_name;

/// Covers the interval between two checks, and a login that times out.
const LOGIN_LEASE_TTL: Duration = Duration::from_secs(12);

/// A check that gets no connection in time still passes if one has completed a statement this recently.
const RECENT_WORK: Duration = Duration::from_secs(10);

#[tonic::async_trait]
pub(crate) trait HealthCheck: Send + Sync {
    /// Returns the problem if the process cannot reach a suitable primary, could not confirm a commit there, or the server rejects
    /// its logins.
    async fn run(&self) -> Result<(), String>;
}

struct SqlHealthCheck<C: Connection> {
    store: Arc<SqlStore<C>>,
    holder: String,
}

impl<C: SqlxConnection> SqlStore<C> {
    pub(in crate::stores) fn health_check(self: &Arc<Self>) -> Box<dyn HealthCheck> {
        Box::new(SqlHealthCheck {
            store: self.clone(),
            holder: new_holder_name(),
        })
    }
}

#[tonic::async_trait]
impl<C: SqlxConnection> HealthCheck for SqlHealthCheck<C> {
    async fn run(&self) -> Result<(), String> {
        let pool = &self.store.connections;
        let has_worked = || pool.idle_time() < RECENT_WORK;
        match self.check_connection().await {
            Err(error) if is_overload(&error) && has_worked() => return Ok(()),
            checked => require_writes(checked)?,
        }
        self.check_standbys().await?;
        let task = format!("log in as {}", pool.connector.user_name());
        let lease = self
            .store
            .task_lease(&task, LOGIN_LEASE_TTL)
            .held_as(&self.holder);
        if pool.connector.is_url_verified() && !lease.is_due().await {
            return Ok(());
        }
        let began_at = Instant::now();
        match self.check_login().await {
            Err(error) if is_overload(&error) => {}
            checked => require_writes(checked)?,
        }
        lease.renew(began_at);
        Ok(())
    }
}

impl<C: SqlxConnection> SqlHealthCheck<C> {
    /// Has the pool check the server on one of its connections.
    async fn check_connection(&self) -> Result<ServerAccess, sqlx::Error> {
        let pool = self.store.connections.clone();
        // If it were dropped, its connection would be closed.
        let checking = spawn_on_drop(async move {
            let connection = pool.acquire_reserved().await?;
            let access = connection.access;
            connection.recycle();
            Ok(access)
        });
        let checked = timeout(SLOW_STEP_TIMEOUT, checking).await;
        checked.unwrap_or_else(|_| Err(timeout_error("the server did not respond in time")))
    }

    /// Fails unless the synchronous standbys, if there are any, are seen to keep up (T25).
    async fn check_standbys(&self) -> Result<(), String> {
        let Some(replication) = self.store.replication.as_ref().filter(|one| one.has_standbys()) else {
            return Ok(());
        };
        // The previous check has just got a connection, so a failure here is overload.
        let Ok(mut connection) = self.store.connections.acquire_reserved().await else {
            return Ok(());
        };
        let confirmed = replication.confirm(&mut connection).await;
        confirmed.map_err(|error| error.to_string())?;
        connection.recycle();
        Ok(())
    }

    async fn check_login(&self) -> Result<ServerAccess, sqlx::Error> {
        let pool = &self.store.connections;
        let _no_probe = pool.pause_probes().await;
        let mut connection = pool.connect(SLOW_STEP_TIMEOUT).await?.connection;
        let check = pool.server_check.get().expect("the database is open");
        let checked = within_connect_timeout(SLOW_STEP_TIMEOUT, check.run(&mut connection)).await;
        let _is_closed = timeout(SLOW_STEP_TIMEOUT, connection.close()).await;
        checked.map(|(access, _)| access)
    }
}

fn is_overload(error: &sqlx::Error) -> bool {
    is_timeout(error) || is_connection_limit(error)
}

fn require_writes(checked: Result<ServerAccess, sqlx::Error>) -> Result<(), String> {
    match checked.map_err(|error| describe(&error))? {
        ServerAccess::ReadWrite => Ok(()),
        ServerAccess::ReadOnly => Err("the server is read-only".to_owned()),
    }
}
