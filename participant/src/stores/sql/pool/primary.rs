//! Finds the writable primary among the hosts of a URL.

use std::io::{self, ErrorKind};
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;

use super::connector::describe;
use super::timeouts::{is_timeout, within_connect_timeout};
use super::url::{Host, LoginProtocol};
use crate::error::sql::is_connection_limit;
use crate::spawn_on_drop::spawn_on_drop;
use crate::stores::sql::connection::{SqlValue, SqlxConnection};

/// Time after which the next host is tried as well, so that a silent one does not hold it up (RFC 8305, section 5).
const ATTEMPT_DELAY: Duration = Duration::from_millis(500);

impl<C: SqlxConnection> LoginProtocol<C> {
    /// Tries the hosts in order, each for at most `timeout`. The error names the problem of each.
    pub(super) async fn find_primary(
        self,
        hosts: Vec<Host<C>>,
        timeout: Duration,
    ) -> Result<(Host<C>, C), sqlx::Error> {
        let mut untried = hosts.into_iter();
        let mut attempts = FuturesUnordered::new();
        let mut failures = Vec::new();
        loop {
            if let Some(host) = untried.next() {
                // An abandoned login would count against MySQL's `max_connect_errors`.
                attempts.push(spawn_on_drop(async move {
                    let result = within_connect_timeout(timeout, self.log_in_to_primary(&host.options)).await;
                    (host, result)
                }));
            }
            match tokio::time::timeout(ATTEMPT_DELAY, attempts.next()).await {
                Ok(Some((host, Ok(connection)))) => return Ok((host, connection)),
                Ok(Some((host, Err(error)))) => failures.push((host.address, error)),
                Ok(None) => return Err(combine(failures)),
                Err(_still_pending) => {}
            }
        }
    }

    async fn log_in_to_primary(&self, options: &C::Options) -> Result<C, sqlx::Error> {
        let mut connection = C::connect_with(options).await?;
        match self.require_primary(&mut connection).await {
            Ok(()) => Ok(connection),
            Err(error) => {
                let _is_closed = connection.close().await;
                Err(error)
            }
        }
    }

    pub(super) async fn require_primary(&self, connection: &mut C) -> Result<(), sqlx::Error> {
        self.require_writable(connection).await?;
        Ok((self.reject_replica)(connection)
            .await
            .map_err(io::Error::other)?)
    }

    /// Takes one round trip.
    pub(super) async fn require_writable(&self, connection: &mut C) -> Result<(), sqlx::Error> {
        let is_read_only = connection
            .run_script(format!("SELECT {} LIMIT 1", self.is_read_only))
            .await?;
        match is_read_only.value().map(SqlValue::integer) {
            Some(0) => Ok(()),
            _ => Err(io::Error::other("the server is read-only or a standby").into()),
        }
    }
}

/// Keeps what the pool reacts to: it waits at a connection limit, and tries again after a timeout.
fn combine(mut failures: Vec<(String, sqlx::Error)>) -> sqlx::Error {
    if let Some(index) = failures.iter().position(|(_, error)| is_connection_limit(error)) {
        return failures.swap_remove(index).1;
    }
    let kind = match failures.iter().any(|(_, error)| is_timeout(error)) {
        true => ErrorKind::TimedOut,
        false => ErrorKind::NotConnected,
    };
    let problems = failures
        .iter()
        .map(|(address, error)| format!("{address}: {}", describe(error)));
    let problems = Vec::from_iter(problems).join("; ");
    io::Error::new(kind, format!("cannot log in to a writable primary ({problems})")).into()
}
