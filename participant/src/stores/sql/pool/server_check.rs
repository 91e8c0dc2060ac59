//! Repeats the startup checks whose result can change while the service runs: after a restart, a switchover or a
//! restore, the same name may lead to a standby, to other settings or to another database.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use futures::future::BoxFuture;
use synod_participant_core::loss::ServerId;

use crate::resource::{ResourceError, ResourceIdentity, RiskMonitor};
use crate::stores::sql::tables::SystemTables;

/// What a server that passes the checks accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::stores) enum ServerAccess {
    ReadWrite,
    /// Usually a primary during a switchover. It may still apply outcomes, but runs no new branches. Its
    /// connections are not reused, so that the next one finds the new primary.
    ReadOnly,
}

impl ServerAccess {
    pub(in crate::stores) fn require_writes(self) -> Result<(), ResourceError> {
        let text = "the server is read-only; if no switchover is in progress, connect to the primary";
        match self {
            Self::ReadWrite => Ok(()),
            Self::ReadOnly => Err(ResourceError::Unavailable(text.into())),
        }
    }
}

/// What happens if a server has a setting with which a crash could lose data, such as `fsync = off`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::stores) enum DataLossPolicy {
    Reject,
    #[cfg_attr(
        not(feature = "agent"),
        expect(dead_code, reason = "only `synod dev` sets it")
    )]
    Warn,
    Ignore,
}

impl DataLossPolicy {
    /// Returns the policy for the first check, when a database is opened.
    #[cfg(feature = "agent")]
    pub(in crate::stores) fn for_opening(allows_data_loss: bool) -> Self {
        if allows_data_loss {
            Self::Warn
        } else {
            Self::Reject
        }
    }

    /// Returns the policy for the checks that follow the first one, which has already warned.
    pub(in crate::stores) fn for_recheck(self) -> Self {
        match self {
            Self::Reject => Self::Reject,
            Self::Warn | Self::Ignore => Self::Ignore,
        }
    }

    /// Returns the monitor of a database that is opened with this policy.
    pub(in crate::stores) fn risk_monitor(self, database: &str) -> RiskMonitor {
        RiskMonitor::new(database, self != Self::Reject)
    }

    /// Applies the policy to one setting. `problem` says what is wrong unless `is_durable`.
    pub(in crate::stores) fn check(self, is_durable: bool, problem: &str) -> Result<(), ResourceError> {
        match self {
            _ if is_durable => {}
            Self::Reject => return Err(ResourceError::Invalid(problem.to_owned())),
            Self::Warn => {
                tracing::warn!("continuing, although `synod agent` would reject this server: {problem}");
            }
            Self::Ignore => {}
        }
        Ok(())
    }
}

/// Checks the server's role and settings, and also those for two-phase commit if the flag is set. The same query
/// evaluates the given integer expression, whose value is returned.
pub(in crate::stores) type CheckSettings<C> = Box<
    dyn for<'a> Fn(&'a mut C, bool, &'a str) -> BoxFuture<'a, Result<(ServerAccess, u64), ResourceError>>
        + Send
        + Sync,
>;

pub(in crate::stores) struct ServerCheck<C> {
    pub(in crate::stores) settings: CheckSettings<C>,
    pub(in crate::stores) tables: SystemTables,
    /// Without a cluster id, any cluster id passes.
    pub(in crate::stores) identity: Mutex<ResourceIdentity>,
    /// False while the database serves only an outbox or an inbox, which need no two-phase commit.
    pub(in crate::stores) is_attached: AtomicBool,
    pub(in crate::stores) last_server: AtomicU64,
}

impl<C> ServerCheck<C> {
    pub(in crate::stores) fn expect(&self, identity: ResourceIdentity) {
        *self.identity.lock().unwrap_or_else(PoisonError::into_inner) = identity;
    }

    /// Returns the server that has passed the check last.
    pub(in crate::stores) fn last_server(&self) -> ServerId {
        ServerId(self.last_server.load(Ordering::SeqCst))
    }

    /// Every failure is retryable, unlike at startup, because the name may soon lead to a suitable server again.
    pub(in crate::stores) async fn run(
        &self,
        connection: &mut C,
    ) -> Result<(ServerAccess, ServerId), sqlx::Error> {
        let checked = self.check(connection).await;
        checked.map_err(|error| std::io::Error::other(error).into())
    }

    async fn check(&self, connection: &mut C) -> Result<(ServerAccess, ServerId), ResourceError> {
        let expected = self
            .identity
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone();
        let dialect = self.tables.dialect();
        let cluster_id = expected.cluster_id.map_or([0; 16], |id| id.0);
        // The server's id, which is negated if the cluster id differs. It is 0 if the resource id does.
        let server = format!(
            "coalesce((SELECT CASE WHEN cluster_id = ? THEN 1 ELSE -1 END * {} FROM synod_resource WHERE id = ?), 0)",
            dialect.server_run
        );
        let ids = [cluster_id[..].into(), expected.resource.0[..].into()];
        let server = self.tables.sql(&dialect.fill(&server, &ids));
        let is_attached = self.is_attached.load(Ordering::Relaxed);
        let (access, server) = (self.settings)(connection, is_attached, &server).await?;
        let (what, expected) = match (server.cast_signed(), expected.cluster_id) {
            (0, _) => ("resource id", expected.resource.to_string()),
            (..0, Some(cluster_id)) => ("cluster id", cluster_id.to_string()),
            (server, _) => {
                self.last_server.store(server.unsigned_abs(), Ordering::SeqCst);
                return Ok((access, ServerId(server.unsigned_abs())));
            }
        };
        Err(ResourceError::Invalid(format!(
            "the database no longer has {what} {expected}; check where its address leads, or restart the \
             service if the database was replaced or rebound on purpose"
        )))
    }
}
