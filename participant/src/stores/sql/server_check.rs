//! Repeats the startup checks whose result can change while the service runs: after a restart, a switchover or a
//! restore, the same name may lead to a standby, to other settings or to another database.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

use futures::future::BoxFuture;

use super::{SqlConnection, SqlValue, SystemTables};
use crate::resource::{ResourceError, ResourceIdentity};

/// What a server that passes the checks accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::stores) enum ServerAccess {
    ReadWrite,
    /// Usually a primary during a switchover. It may still apply outcomes, but runs no new branches. Its
    /// connections are not reused, so that the next one finds the new primary.
    ReadOnly,
}

/// Checks the server's role and settings, and also those for two-phase commit if the flag is set.
pub(in crate::stores) type CheckSettings<C> =
    Box<dyn Fn(&mut C, bool) -> BoxFuture<'_, Result<ServerAccess, ResourceError>> + Send + Sync>;

pub(super) struct ServerCheck<C> {
    pub(super) settings: CheckSettings<C>,
    pub(super) tables: SystemTables,
    /// Without a cluster id, any cluster id passes.
    pub(super) identity: Mutex<ResourceIdentity>,
    /// False while the database serves only an outbox or an inbox, which need no two-phase commit.
    pub(super) is_attached: AtomicBool,
}

impl<C: SqlConnection> ServerCheck<C> {
    pub(super) fn expect(&self, identity: ResourceIdentity) {
        *self.identity.lock().unwrap_or_else(PoisonError::into_inner) = identity;
    }

    /// Every failure is retryable, unlike at startup, because the name may soon lead to a suitable server again.
    pub(super) async fn run(&self, connection: &mut C) -> Result<ServerAccess, sqlx::Error> {
        let checked = self.check(connection).await;
        checked.map_err(|error| std::io::Error::other(error).into())
    }

    async fn check(&self, connection: &mut C) -> Result<ServerAccess, ResourceError> {
        let access = (self.settings)(connection, self.is_attached.load(Ordering::Relaxed)).await?;
        let select = self.tables.sql("SELECT id, cluster_id FROM synod_resource");
        // A script's bytes would be formatted according to PostgreSQL's `bytea_output`.
        let found = connection.run(select, Vec::new()).await?;
        let column = |at: usize| found.rows.first()?.get(at).map(SqlValue::bytes);
        let expected = self.identity.lock().unwrap_or_else(PoisonError::into_inner);
        let (what, expected) = match expected.cluster_id {
            _ if column(0) != Some(&expected.resource.0) => ("resource id", expected.resource.to_string()),
            Some(cluster_id) if column(1) != Some(&cluster_id.0) => ("cluster id", cluster_id.to_string()),
            _ => return Ok(access),
        };
        Err(ResourceError::Invalid(format!(
            "the database no longer has {what} {expected}; check where its address leads, or restart the \
             service if the database was replaced or rebound on purpose"
        )))
    }
}
