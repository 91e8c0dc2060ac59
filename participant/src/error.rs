//! What can go wrong, and what the caller does about it: one enum per operation. `std::error::Error::source` leads from "the branch was rolled
//! back" to the cause.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use synod_proto::database::Database;
use synod_proto::ids::{CallId, Gtid, Lineage};
use synod_proto::session::{AbortCause, AbortKind};
use synod_proto::text::clip_text;
use tonic::metadata::BinaryMetadataValue;
use tonic::{Code, Status};

use crate::context::CALL_KEY;
use crate::reason::{debug_for_people, reason_of};
use crate::resource::{Remedy, ResourceError};
use crate::transaction::InDoubt;

debug_for_people!(
    ConnectError,
    AttachError,
    BranchError,
    BranchFailure,
    OutcomeError,
    CommitError,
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
    /// coordinator replaces another one (see [`Rebind`](crate::resource::Rebind)). Nothing was changed.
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
    /// Whether the same work may well succeed in a new transaction.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Rejected(error) => is_retryable(error.as_ref()),
            Self::Resource(error) => is_retryable_code(resource_code(error)),
            Self::RollbackOnly { is_retryable, .. } => *is_retryable,
            Self::NotAttached(_) => true,
            Self::Panicked(_)
            | Self::DeadlineExceeded { .. }
            | Self::Closed { .. }
            | Self::StillHeld
            | Self::Abandoned => false,
        }
    }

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
fn resource_code(error: &ResourceError) -> Code {
    match (error, error.remedy()) {
        (ResourceError::DeadlineExceeded, _) => Code::DeadlineExceeded,
        (_, Remedy::NewTransaction) => Code::Aborted,
        (ResourceError::Closed, _) | (_, Remedy::CallAgain | Remedy::Reopen) => Code::Unavailable,
        (_, Remedy::Fix) => Code::FailedPrecondition,
    }
}

/// The code of a closure's own error: that of the store's error or of the status that caused it. Any other error is a refusal by the business,
/// which another attempt would meet again.
fn rejected_code(error: &(dyn Error + 'static)) -> Code {
    match caused_by(error) {
        Some(error) => resource_code(error),
        None if is_retryable(error) => Code::Aborted,
        None => caused_by(error).map_or(Code::FailedPrecondition, Status::code),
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

fn failure_code(failure: &BranchFailure) -> Code {
    match failure {
        BranchFailure::Rejected(error) => rejected_code(error.as_ref()),
        BranchFailure::Panicked(_) | BranchFailure::StillHeld => Code::Internal,
        BranchFailure::Resource(error) => resource_code(error),
        BranchFailure::DeadlineExceeded { .. } => Code::DeadlineExceeded,
        BranchFailure::NotAttached(_) => Code::Unavailable,
        BranchFailure::RollbackOnly {
            is_retryable: true, ..
        } => Code::Aborted,
        BranchFailure::RollbackOnly { .. } | BranchFailure::Closed { .. } => Code::FailedPrecondition,
        BranchFailure::Abandoned => Code::Cancelled,
    }
}

/// The code of an error that ended a transaction's work: that of the branch which failed, if one did.
pub(crate) fn work_code(error: &(dyn Error + 'static)) -> Code {
    match caused_by::<BranchError>(error) {
        Some(error) => failure_code(&error.failure),
        None => rejected_code(error),
    }
}

impl From<BranchFailure> for Status {
    fn from(failure: BranchFailure) -> Self {
        // The method's own status goes to the caller as it is.
        if let BranchFailure::Rejected(error) = &failure
            && let Some(status) = error.downcast_ref::<Self>()
        {
            return status.clone();
        }
        let mut status = Self::new(failure_code(&failure), failure.reason());
        status.set_source(Arc::new(failure));
        status
    }
}

impl From<BranchError> for Status {
    fn from(error: BranchError) -> Self {
        let mut status = Self::from(error.failure);
        if let Some(call) = error.call {
            write_call(&mut status, call);
        }
        status
    }
}

/// Names the call in its status, for `discard`.
pub(crate) fn write_call(status: &mut Status, call: CallId) {
    status
        .metadata_mut()
        .insert_bin(CALL_KEY, BinaryMetadataValue::from_bytes(&call.0.to_be_bytes()));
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

/// [`Transaction::commit`](crate::Transaction::commit) did not answer *committed*.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum CommitError {
    /// The log says aborted: final. Nothing took effect anywhere; a new transaction may be tried.
    #[error("{gtid} aborted: {cause}")]
    Aborted {
        /// The transaction.
        gtid: Gtid,
        /// Why it was aborted. Every participant is told the same.
        cause: AbortCause,
    },
    /// The commit request was handed over and its answer is not known yet: ask with
    /// [`InDoubt::resolve`]. Do not run the work again before that.
    #[error(transparent)]
    InDoubt(InDoubt),
    /// Nothing was handed over, and nothing takes effect: the transaction is abandoned. Retry with a new one.
    #[error("the coordinator did not take the commit: {0}")]
    Unavailable(#[source] BoxError),
    /// A call made under the transaction failed or has no vote, and was not discarded by name. The
    /// transaction is aborted; nothing takes effect.
    #[error("{gtid} cannot commit: {method} failed: {text}")]
    RollbackOnly {
        /// The transaction.
        gtid: Gtid,
        /// The call.
        call: CallId,
        /// Its gRPC method, or the local branch.
        method: String,
        /// How it failed.
        text: String,
        /// Whether a new attempt may well succeed: the call ran into a conflict or an outage, not a refusal.
        is_retryable: bool,
    },
    /// The coordinator has no room; the transaction is abandoned. Back off, then retry with a new one.
    #[error("the coordinator is overloaded: {0}")]
    Overloaded(String),
    /// The request breaks a rule (no branch at all, more than 64 branches, a clock far ahead): a bug, or a
    /// wrong clock. The transaction is abandoned; a retry would fail alike.
    #[error("the commit is invalid: {0}")]
    Invalid(String),
    /// The log says committed, with other branches than this transaction's: somebody else proposed an
    /// outcome under the same gtid. A bug in a participant; look at `synod txn get`.
    #[error("{gtid} is committed with other branches than this transaction's")]
    Mismatch {
        /// The transaction.
        gtid: Gtid,
    },
    /// The request was sent, and this process can no longer learn its outcome: asking again does not help. Look at the databases, or at `synod
    /// txn get`, before the work runs again.
    #[error("the outcome of {gtid} cannot be learned here: {text}")]
    Unknown {
        /// The transaction.
        gtid: Gtid,
        /// Why.
        text: String,
    },
}

impl CommitError {
    /// Whether the same work may well succeed in a new transaction. Never for [`InDoubt`](Self::InDoubt) and [`Unknown`](Self::Unknown):
    /// the work may have taken effect.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Aborted { cause, .. } => matches!(
                cause.kind,
                AbortKind::Deadline | AbortKind::VotedAbort | AbortKind::RollbackOnly
            ),
            Self::Unavailable(_) | Self::Overloaded(_) => true,
            Self::RollbackOnly { is_retryable, .. } => *is_retryable,
            Self::InDoubt(_) | Self::Unknown { .. } | Self::Invalid(_) | Self::Mismatch { .. } => false,
        }
    }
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

/// Whether the same work may succeed in a new transaction, by the first error in the chain of sources that tells.
pub(crate) fn is_retryable(error: &(dyn Error + 'static)) -> bool {
    let mut next = Some(error);
    while let Some(error) = next {
        if let Some(status) = error.downcast_ref::<Status>() {
            return is_retryable_status(status);
        }
        if let Some(error) = error.downcast_ref::<CommitError>() {
            return error.is_retryable();
        }
        if let Some(failure) = error.downcast_ref::<BranchFailure>() {
            return failure.is_retryable();
        }
        if let Some(error) = error.downcast_ref::<ResourceError>() {
            return is_retryable_code(resource_code(error));
        }
        next = error.source();
    }
    false
}
