//! What can go wrong, and what the caller does about it: one enum per operation. `std::error::Error::source` leads from "the branch was rolled
//! back" to the cause.

mod resource;
pub(crate) mod text;

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use synod_proto::database::Database;
use synod_proto::ids::{CallId, Gtid, Lineage};
use synod_proto::text::clip_text;
use tonic::{Code, Status};

use text::{debug_for_people, reason_of};

pub use resource::{Remedy, ResourceError};

debug_for_people!(
    ConnectError,
    AttachError,
    BranchError,
    BranchFailure,
    OutcomeError,
    AbortError,
    DeliveryError,
    UnknownCall,
);

/// Any error of the user's own, as a branch's closure returns it. `?` turns every error type into one.
pub type BoxError = Box<dyn Error + Send + Sync + 'static>;

/// [`ParticipantBuilder::connect`](crate::ParticipantBuilder::connect) failed.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// An address or an option is wrong: fix the configuration.
    #[error("invalid configuration: {0}")]
    Invalid(String),
    /// No replica of the coordinator answered in time: retry later, or look at the addresses.
    #[error("no leader of the coordinator answered within {waited:?}: {source}")]
    Unavailable {
        /// How long was waited.
        waited: Duration,
        /// What the session saw last.
        source: BoxError,
    },
}

/// [`Participant::attach`](crate::Participant::attach) failed: the database takes no branches.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum AttachError {
    /// The database belongs to another coordinator. The database is a copy or the wrong one, the coordinator's address is wrong, or the
    /// coordinator replaces another one (see [`Rebind`](crate::stores::Rebind)). Nothing was changed.
    #[error(
        "the database {database} belongs to coordinator {found}, and this process to {expected}: mend the addresses. If the \
         database is to go on with this coordinator, end the service, and run `synod-rebind DATABASE --from {found} --to {expected} --author \
         NAME --reason TEXT`, where DATABASE is its redb file, or its URL"
    )]
    ForeignLineage {
        /// The database, as far as it is known.
        database: Database,
        /// The lineage of this process's coordinator.
        expected: Lineage,
        /// The lineage in the database.
        found: Lineage,
    },
    /// The store failed: see the source.
    #[error("the resource manager failed: {0}")]
    Resource(#[from] ResourceError),
    /// The coordinator has no room for the database, or this participant was shut down. The participant keeps the store and tries again by
    /// itself. To wait for that, attach a clone of the same handle: the file is open, and cannot be opened again.
    #[error("the database cannot be attached: {0}")]
    Refused(String),
}

/// A branch failed: its local transaction is rolled back, and it votes to abort. The transaction cannot commit, unless this call is
/// [discarded](crate::Transaction::discard) by name.
#[derive(thiserror::Error)]
#[error("{failure}")]
#[non_exhaustive]
pub struct BranchError {
    /// The call's id, for `discard`; `None` if no call was made.
    pub call: Option<CallId>,
    /// What went wrong.
    #[source]
    pub failure: BranchFailure,
}

/// Why a branch was rolled back.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum BranchFailure {
    /// The closure returned this error.
    #[error("the branch was rolled back: {}", reason_of(.0.as_ref()))]
    Rejected(#[source] BoxError),
    /// The closure panicked.
    #[error("the branch panicked and was rolled back: {0}")]
    Panicked(String),
    /// The store could not begin or prepare the branch: its [remedy](ResourceError::remedy) says what to do.
    #[error("the branch was rolled back: {0}")]
    Resource(#[from] ResourceError),
    /// The transaction's deadline passed before the branch had voted: begin a new one, with more time.
    #[error("the deadline of {gtid} passed before the branch had voted")]
    DeadlineExceeded {
        /// The transaction.
        gtid: Gtid,
    },
    /// The transaction has its outcome, or is about to get it: this work came too late. A bug if the initiator itself
    /// made the call, harmless otherwise.
    #[error("{gtid} takes no more work: {text}")]
    Closed {
        /// The transaction.
        gtid: Gtid,
        /// Why.
        text: String,
    },
    /// The coordinator does not know this process or its database yet, so the branch could not commit. Try again: this ends by itself when the
    /// coordinator can be reached.
    #[error("the coordinator does not know this database yet ({0})")]
    NotAttached(String),
    /// A call that this branch made under the transaction has failed or has no vote, so the transaction could not commit.
    #[error("the branch was rolled back, since {method} failed under it: {text}")]
    RollbackOnly {
        /// The nested call.
        call: CallId,
        /// Its gRPC method, or the local branch.
        method: String,
        /// How it failed.
        text: String,
        /// Whether a new transaction may well succeed.
        is_retryable: bool,
    },
    /// The closure returned while a part of it still held the local transaction, in a task of its own for
    /// example: a bug.
    #[error("the closure returned, but its local transaction is still held elsewhere")]
    StillHeld,
    /// The caller went away before the branch was prepared: nobody would have heard its vote.
    #[error("the caller went away before the branch was prepared")]
    Abandoned,
}

impl BranchFailure {
    /// The reason alone, without "the branch was rolled back": long texts are cut at the end, so the reason must come first.
    pub(crate) fn reason(&self) -> String {
        match self {
            Self::Rejected(error) => reason_of(error.as_ref()),
            Self::Resource(error) => reason_of(error),
            Self::RollbackOnly { method, text, .. } => clip_text(format!("{text} ({method})")),
            failure => clip_text(failure.to_string()),
        }
    }
}

/// The code by which a store's error travels: `ABORTED` where a new transaction may succeed.
pub(crate) fn resource_code(error: &ResourceError) -> Code {
    match (error, error.remedy()) {
        (ResourceError::DeadlineExceeded, _) => Code::DeadlineExceeded,
        (_, Remedy::NewTransaction) => Code::Aborted,
        (ResourceError::Closed, _) | (_, Remedy::CallAgain | Remedy::Reopen) => Code::Unavailable,
        (_, Remedy::Fix) => Code::FailedPrecondition,
    }
}

/// The first error of this type in the chain of sources.
pub(crate) fn caused_by<'a, E: Error + 'static>(error: &'a (dyn Error + 'static)) -> Option<&'a E> {
    let mut chain = std::iter::successors(Some(error), |&error: &&'a (dyn Error + 'static)| error.source());
    chain.find_map(|error| error.downcast_ref())
}

impl From<ResourceError> for Status {
    fn from(error: ResourceError) -> Self {
        let mut status = Self::new(resource_code(&error), reason_of(&error));
        status.set_source(Arc::new(error));
        status
    }
}

/// [`Participant::outcome`](crate::Participant::outcome) got no answer: ask again.
#[derive(thiserror::Error)]
#[error("the outcome of {gtid} is not known here: {source}")]
pub struct OutcomeError {
    /// The transaction.
    pub gtid: Gtid,
    /// What went wrong.
    pub source: BoxError,
}

/// [`Transaction::abort`](crate::Transaction::abort) was not answered *aborted*.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum AbortError {
    /// The log says committed. Impossible if the commit was never requested.
    #[error("{gtid} is committed")]
    Committed {
        /// The transaction.
        gtid: Gtid,
    },
    /// The coordinator did not answer. The transaction will not commit, since only the initiator can request that. Its branches learn of the
    /// abort after the deadline.
    #[error("the abort of {gtid} was not confirmed: {source}")]
    Unconfirmed {
        /// The transaction.
        gtid: Gtid,
        /// What went wrong.
        source: BoxError,
    },
}

/// [`Committed::delivered`](crate::Committed::delivered) was not answered in time. The transaction stays
/// committed, and every branch will take effect.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum DeliveryError {
    /// Some database has not confirmed the change yet.
    #[error(
        "{gtid} is committed, and not every database has confirmed the change within {waited:?}. Is each service running? \
         `synod txn list --in-doubt` names the missing database, unless the coordinator itself is away ({source})"
    )]
    Pending {
        /// The transaction.
        gtid: Gtid,
        /// How long was waited.
        waited: Duration,
        /// What the session saw last.
        source: BoxError,
    },
}

/// [`Transaction::discard`](crate::Transaction::discard) named a call that this transaction never made.
#[derive(Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("no call {0} was made under this transaction")]
pub struct UnknownCall(pub CallId);

/// A conflict or an outage, by its gRPC status: the same work may succeed in a new transaction. `ABORTED` is
/// how branches report lock conflicts; a business refusal is any other code.
pub(crate) fn is_retryable_code(code: Code) -> bool {
    matches!(code, Code::Aborted | Code::Unavailable)
}

/// Whether a call's status shows a conflict or an outage. When a service dies during a call, the broken connection arrives as `UNKNOWN`,
/// `INTERNAL` or `CANCELLED`, and only the status's source says that there was no answer. A timeout that the caller set itself does not count.
pub(crate) fn is_retryable_status(status: &Status) -> bool {
    if is_retryable_code(status.code()) {
        return true;
    }
    let mut is_of_transport = false;
    let mut next = status.source();
    while let Some(error) = next {
        if error.is::<tonic::TimeoutExpired>() || is_against_http2(error) {
            return false;
        }
        is_of_transport |= error.is::<tonic::transport::Error>() || error.is::<hyper::Error>();
        next = error.source();
    }
    is_of_transport
}

/// The transport refused a reply, for example because its headers are too long. It would refuse the next one, too.
fn is_against_http2(error: &(dyn Error + 'static)) -> bool {
    error
        .downcast_ref::<h2::Error>()
        .is_some_and(|error| error.reason() == Some(h2::Reason::PROTOCOL_ERROR))
}
