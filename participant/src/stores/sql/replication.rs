//! The proof that a write will survive a failover (T25).

use std::time::Duration;

use super::connection::SqlConnection;
use crate::resource::ResourceError;

/// The synchronous standbys of a server that can report success for a write which they do not have.
#[tonic::async_trait]
pub(in crate::stores) trait Replication: Send + Sync {
    /// Returns once the standbys, if there are any, have everything that this connection's server has prepared or committed.
    ///
    /// Use the connection that has written or read the data. After a failover, another may lead to a server without it.
    #[cfg_attr(
        not(any(feature = "postgres", feature = "driver")),
        expect(dead_code, reason = "only PostgreSQL can confirm")
    )]
    async fn confirm(&self, connection: &mut dyn SqlConnection) -> Result<(), ReplicationError>;

    /// Returns whether the server has been seen to have synchronous standbys.
    #[cfg(feature = "agent")]
    fn has_standbys(&self) -> bool;

    /// Like [`confirm`](Self::confirm) after a statement that took this long, but usually needs no round trip on a server
    /// without synchronous standbys.
    async fn confirm_after(
        &self,
        connection: &mut dyn SqlConnection,
        elapsed: Duration,
    ) -> Result<(), ReplicationError>;
}

/// A write has taken effect on the primary, but a failover could still lose it.
#[derive(Debug, thiserror::Error)]
#[error("the synchronous standbys have not confirmed the write: {0}")]
pub(crate) struct ReplicationError(pub(in crate::stores) String);

impl From<sqlx::Error> for ReplicationError {
    fn from(error: sqlx::Error) -> Self {
        Self(error.to_string())
    }
}

/// Never the fault of the work, so it costs a message no attempt.
impl From<ReplicationError> for ResourceError {
    fn from(error: ReplicationError) -> Self {
        Self::Unavailable(error.into())
    }
}
