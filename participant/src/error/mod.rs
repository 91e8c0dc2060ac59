//! Error types of the operations outside a running transaction, and the classification of all errors.

mod barrier;
mod class;
#[cfg(any(feature = "postgres", feature = "mysql"))]
mod codes;
#[cfg(feature = "driver")]
pub(crate) mod driver;
pub(crate) mod public;
mod publish;
mod resource;
#[cfg(any(feature = "postgres", feature = "mysql"))]
pub(crate) mod sql;
#[cfg(feature = "grpc")]
pub(crate) mod status;
pub(crate) mod text;

use std::error::Error;
use std::io;
use std::time::Duration;

use synod_proto::database::Database;
use synod_proto::ids::{ClusterId, Gtid};
use tonic::{Code, Status};

use text::impl_debug_as_display;

pub use barrier::BarrierError;
pub use class::{AsError, http_status, is_retryable};
pub(crate) use class::{ErrorClass, StepMayHaveRun, is_retryable_http_status};
pub use publish::PublishError;
pub use resource::ResourceError;

impl_debug_as_display!(
    ConnectError,
    AttachError,
    OutcomeError,
    AbortError,
    CompletionError,
);

/// A type-erased error. `?` converts any error type into it.
pub type BoxError = Box<dyn Error + Send + Sync + 'static>;

/// Advice on whether and how to retry after a [`ResourceError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RetryAdvice {
    /// Retry the same call with backoff.
    RetryCall,
    /// Roll back, which votes to abort, and retry the work in a *new* transaction.
    RetryTransaction,
    /// Reopen the store or restart the process, then retry the call.
    Reopen,
    /// Retrying will not help. Fix the application or its configuration.
    Permanent,
}

/// Error returned by [`ParticipantBuilder::connect`](crate::ParticipantBuilder::connect).
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// An address or option is invalid. Fix the configuration.
    #[error("invalid configuration: {0}")]
    Invalid(String),
    /// No leader accepted the session in time. The message has the reason, such as an unreachable address, a
    /// failed TLS handshake or a certificate without a role.
    #[error("no coordinator leader responded within {waited:?}: {source}")]
    Unavailable {
        /// Time spent waiting.
        waited: Duration,
        /// The session's most recent error.
        source: BoxError,
    },
}

/// Error returned by [`Participant::attach`](crate::Participant::attach). The database cannot run branches.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum AttachError {
    /// The database is bound to a different coordinator cluster. Either it is a copy or the wrong database,
    /// the coordinator address is wrong, or the coordinator was replaced (see
    /// [`Rebind`](crate::stores::Rebind)). Nothing was modified.
    #[error(
        "the database {database} belongs to coordinator {found}, but this process is connected to \
         {expected}; check the addresses. If the database is a copy, stop the service and run `synod database \
         identify DATABASE --as copy --force --author NAME --reason TEXT`. To move the original to this \
         coordinator instead, run `synod database rebind DATABASE --from {found} --to {expected} --author NAME --reason \
         TEXT`, where DATABASE is its redb file or URL"
    )]
    ForeignClusterId {
        /// The available description of the database.
        database: Database,
        /// Cluster id of the coordinator that this process is connected to.
        expected: ClusterId,
        /// Cluster id stored in the database.
        found: ClusterId,
    },
    /// The resource manager returned an error, for example because the server is not configured for two-phase commit.
    #[error("the resource manager failed: {0}")]
    Resource(#[from] ResourceError),
    /// The database belongs to another identity, the coordinator has no capacity for it, or this participant
    /// was shut down. The participant keeps the resource manager and retries automatically. To wait for the
    /// result, attach a clone of the same handle: the file is still open and cannot be opened twice.
    #[error("the database cannot be attached: {0}")]
    Rejected(String),
}

/// Returns an error followed by its sources.
pub(crate) fn chain<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| error.source())
}

/// Returns the first error of type `E` in the source chain.
pub(crate) fn caused_by<'a, E: Error + 'static>(error: &'a (dyn Error + 'static)) -> Option<&'a E> {
    chain(error).find_map(|error| error.downcast_ref())
}

/// Returns whether a connection or an RPC failed because of certificates, roles or a TLS mismatch. It then fails
/// again until the configuration of one side changes.
pub(crate) fn is_security_failure(error: &(dyn Error + 'static)) -> bool {
    let is_denial = |status: &Status| matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied);
    // rustls reports its errors with this kind, and TCP never does.
    let is_tls = |error: &io::Error| error.kind() == io::ErrorKind::InvalidData;
    chain(error)
        .any(|cause| cause.downcast_ref().is_some_and(is_denial) || cause.downcast_ref().is_some_and(is_tls))
}

/// Error returned by [`Participant::outcome`](crate::Participant::outcome) when the coordinator does not
/// respond. The query can be retried.
#[derive(thiserror::Error)]
#[error("cannot get the outcome of {gtid}: {source}")]
#[non_exhaustive]
pub struct OutcomeError {
    /// The global transaction id.
    pub gtid: Gtid,
    /// The underlying error.
    pub source: BoxError,
}

/// Error returned by [`Transaction::abort`](crate::Transaction::abort).
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum AbortError {
    /// The transaction is already committed. This cannot happen unless a commit was requested.
    #[error("{gtid} is committed")]
    Committed {
        /// The global transaction id.
        gtid: Gtid,
    },
    /// The coordinator did not respond. The transaction will not commit, because only the initiator can
    /// request a commit. Its branches learn of the abort after the deadline.
    #[error("the abort of {gtid} was not confirmed: {source}")]
    Unconfirmed {
        /// The global transaction id.
        gtid: Gtid,
        /// The underlying error.
        source: BoxError,
    },
}

/// Error returned when [`Committed::completed`](crate::Committed::completed) times out. The transaction
/// remains committed, and every branch will eventually commit.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum CompletionError {
    /// At least one database has not yet acknowledged the commit.
    #[error(
        "{gtid} is committed, but not every database acknowledged it within {waited:?}; check that all \
         services are running. If the coordinator is available, `synod txn list --in-doubt` shows the \
         missing database ({source})"
    )]
    Pending {
        /// The global transaction id.
        gtid: Gtid,
        /// Time spent waiting.
        waited: Duration,
        /// The session's most recent error.
        source: BoxError,
    },
}
