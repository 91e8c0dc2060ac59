//! The time limits on connecting to a server and on Synod's own statements.

use std::time::Duration;

/// For each attempt to open a connection, the timeout of each step: the login, the application's callback, a round
/// trip of the setup, the check of the server. The first attempt soon gives up on a silent connection, and the second
/// allows for a slow server.
pub(super) const SETUP_STEP_TIMEOUTS: [Duration; 2] = [Duration::from_secs(2), SLOW_STEP_TIMEOUT];

pub(in crate::stores) const SLOW_STEP_TIMEOUT: Duration = Duration::from_secs(5);

/// Builds a timeout error.
pub(in crate::stores) fn timeout_error(what: &str) -> sqlx::Error {
    std::io::Error::new(std::io::ErrorKind::TimedOut, what).into()
}

pub(in crate::stores) fn is_timeout(error: &sqlx::Error) -> bool {
    matches!(error, sqlx::Error::Io(error) if error.kind() == std::io::ErrorKind::TimedOut)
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

pub(in crate::stores) async fn within_connect_timeout<T>(
    timeout: Duration,
    connecting: impl Future<Output = Result<T, sqlx::Error>>,
) -> Result<T, sqlx::Error> {
    let result = tokio::time::timeout(timeout, connecting).await;
    result.map_err(|_| timeout_error("timed out connecting to the server"))?
}
