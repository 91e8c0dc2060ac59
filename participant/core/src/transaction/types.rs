//! Inputs and outputs of a vote set: calls, replies, the commit request and errors.

use crate::access::Access;
use crate::session::CallerRequest;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;
use synod_proto::command::{Decide, Proposal};
use synod_proto::history::EncodedReport;
use synod_proto::ids::{CallId, ExecutionId};
use synod_proto::limits::MAX_BRANCHES;
use synod_proto::routing::{RoutedBranch, RoutingHints};
use synod_proto::session::{AbortCause, Decision, SharedBranch};

/// Maximum number of calls that one participant may make in a transaction, including discarded ones. Every
/// call is kept in memory, so an endless retry loop must be stopped.
pub const MAX_CALLS: usize = 1024;

const _: () = assert!(MAX_CALLS >= MAX_BRANCHES);

/// The number of a transaction's calls that ran on one shared branch, as counted by their callers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct SharedBranchCalls {
    /// The branch, with the number of calls counted here.
    pub branch: SharedBranch,
    /// The branch's own call count when it replied to the last of these calls. If it exceeds the callers'
    /// count, a reply was lost.
    pub count_seen: u32,
}

impl SharedBranchCalls {
    /// Returns whether both refer to the same local transaction.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        let uncounted = |one: &Self| SharedBranch {
            call_count: 0,
            ..one.branch
        };
        uncounted(self) == uncounted(other)
    }
}

/// A commit request that is ready to be sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommitSubmission {
    /// The proposal, listing the branches that have voted. It is complete if there are no shared branches.
    pub decide: Decide,
    /// The shared branches, which must be prepared first, in id order.
    pub shared: Vec<SharedBranch>,
    /// The instances of the proposal's branches.
    pub hints: RoutingHints,
    /// For the leader's history; empty until the driver sets it.
    pub report: EncodedReport,
}

impl CommitSubmission {
    /// Returns an upper bound on the number of branches that will commit; shared branches may turn out to be
    /// read-only.
    #[must_use]
    pub fn branch_count(&self) -> usize {
        let voted = match &self.decide.proposal {
            Proposal::Commit { branches, .. } => branches.len(),
            Proposal::Abort { .. } => 0,
        };
        voted + self.shared.len()
    }

    /// Returns the request to pass to the session.
    #[must_use]
    pub fn request(&self) -> CallerRequest {
        let (gtid, command, hints) = (self.decide.gtid, self.decide.encode(), self.hints.clone());
        let report = self.report.clone();
        match self.shared.is_empty() {
            true => CallerRequest::Decide {
                gtid,
                command,
                hints,
                report,
            },
            false => CallerRequest::PrepareAndDecide {
                gtid,
                command,
                shared: self.shared.clone(),
                hints,
                report,
            },
        }
    }
}

/// An abort request that is ready to be sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AbortSubmission {
    /// The proposal, listing the branches to notify.
    pub decide: Decide,
    /// The instances of the proposal's branches.
    pub hints: RoutingHints,
    /// For the leader's history; empty until the driver sets it.
    pub report: EncodedReport,
}

impl AbortSubmission {
    /// Returns the request to pass to the session.
    #[must_use]
    pub fn request(&self) -> CallerRequest {
        CallerRequest::Decide {
            gtid: self.decide.gtid,
            command: self.decide.encode(),
            hints: self.hints.clone(),
            report: self.report.clone(),
        }
    }
}

/// A call that failed or did not complete and was not discarded. It prevents the commit.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct FailedCall {
    pub call: CallId,
    /// The failure, which also becomes the cause of a resulting abort.
    pub cause: AbortCause,
}

/// The transaction metadata in a call's reply: the votes of the execution and all its nested calls.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct CallVotes {
    /// The execution that produced the reply.
    pub execution: ExecutionId,
    /// Branches in the call tree that voted to commit. A commit must include them.
    pub branches: Vec<RoutedBranch>,
    /// Branches that voted read-only. A commit records only their number.
    pub read_only: Vec<(CallId, ExecutionId)>,
    /// Shared branches in the call tree, each with the calls that ran on it.
    pub shared: Vec<SharedBranchCalls>,
    /// Prepared branches of discarded or failed calls, which a commit must not include. An abort is delivered
    /// to them immediately; otherwise they learn the outcome by inquiry.
    pub excluded: Vec<RoutedBranch>,
    /// The first failure in the call tree. It makes the whole call a vote to abort.
    pub failure: Option<AbortCause>,
    /// The databases that the call tree has used, also if it has failed.
    pub accesses: Vec<Access>,
    /// Describes overlapping branches that the call tree has found. Unlike `failure`, it cannot be discarded.
    pub overlap: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum TransactionState {
    /// Calls may be made. Dropping the transaction aborts it.
    Open,
    /// The commit request was passed to the transport, so only the log determines the outcome.
    CommitSubmitted,
    /// An abort was proposed and no commit request was ever submitted.
    AbortProposed,
    Recorded(Decision),
}

/// Error returned when a call or a branch cannot be added to a transaction, or a branch cannot be discarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum CallRejection {
    /// The transaction is already committing, aborting or decided, so a new call cannot be part of it.
    Closed,
    /// The transaction would exceed [`MAX_CALLS`] calls.
    TooManyCalls,
    /// The transaction began before its coordinator was known.
    NoCoordinator,
    /// The application still holds the guard of this database's branch.
    InUse,
    /// This database's branch has voted to abort.
    RolledBack,
    /// This database's branch is dedicated, and cannot become shared.
    NotShared,
    /// This database's branch is shared, and cannot be discarded.
    Shared,
    /// The transaction has overlapping branches. [`VoteSet::overlap`](super::VoteSet::overlap) describes them.
    Overlap,
    /// The transaction already has [`MAX_BRANCHES`] branches.
    TooManyBranches,
    /// The work is in a read-only route or was called by one, and could write.
    ReadOnly,
    /// The scope already has a branch or another key.
    LateDeclaration,
}

impl fmt::Display for CallRejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Closed => f.write_str("the handler has returned, or the transaction was committed or aborted"),
            Self::TooManyCalls => write!(f, "more than {MAX_CALLS} calls in one transaction"),
            Self::NoCoordinator => {
                f.write_str("the coordinator was not reached before the transaction began")
            }
            Self::InUse => f.write_str(
                "the local transaction on this database is still in use; pass it on, or call `end` on it first",
            ),
            Self::RolledBack => f.write_str("the branch on this database was rolled back"),
            Self::NotShared => f.write_str(
                "the branch on this database is not shared; use `begin_shared` for the first access too",
            ),
            Self::Shared => f.write_str("a shared branch cannot be discarded"),
            Self::Overlap => f.write_str("the transaction has overlapping branches"),
            Self::TooManyBranches => write!(
                f,
                "the transaction already has the maximum of {MAX_BRANCHES} branches; do more of the work in each call"
            ),
            Self::ReadOnly => f.write_str(
                "a read-only route cannot run a step, share a branch, or call a route that is not read-only",
            ),
            Self::LateDeclaration => f.write_str(
                "a key or stale reads must be declared once, before the first use of a database",
            ),
        }
    }
}

impl core::error::Error for CallRejection {}

/// Error returned when a transaction cannot be committed. Nothing was sent to the coordinator.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CommitRejection {
    /// A call is still pending. Await it or discard it explicitly.
    PendingCall { call: CallId },
    /// A call failed or voted to abort. Abort the transaction or discard the call explicitly.
    RollbackOnly(FailedCall),
    /// The transaction has more branches than a commit record can hold.
    TooManyBranches { count: usize },
    /// A shared branch ran more calls than are counted here, because a call was discarded or its reply was
    /// lost. The branch cannot roll back a single call.
    CallCount {
        /// The call that opened the branch.
        call: CallId,
        /// Number of calls counted here.
        counted: u32,
        /// Number of calls counted by the branch's process.
        seen: u32,
    },
    /// The transaction is [trivial](super::VoteSet::is_trivial), so there is nothing to decide.
    Empty,
    /// A call or branch could not be added, so part of the work is missing.
    Incomplete(CallRejection),
    /// Two replies report different executions or content for one call, which indicates a bug in a
    /// participant.
    Contradiction { call: CallId },
    /// The transaction is already committing, aborting or decided.
    Closed,
}

impl fmt::Display for CommitRejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::PendingCall { call } => write!(f, "call {:016x} has not completed", call.0),
            Self::RollbackOnly(failed) => write!(f, "call {:016x} failed: {}", failed.call.0, failed.cause),
            Self::TooManyBranches { count } => {
                write!(
                    f,
                    "the transaction has {count} branches; the maximum is {MAX_BRANCHES}"
                )
            }
            Self::CallCount { call, counted, seen } => write!(
                f,
                "the shared branch of call {:016x} ran {seen} calls, but only {counted} are accounted \
                 for",
                call.0
            ),
            Self::Empty => f.write_str("no branch voted, so there is nothing to commit"),
            Self::Incomplete(rejection) => rejection.fmt(f),
            Self::Contradiction { call } => {
                write!(f, "received contradictory replies for call {:016x}", call.0)
            }
            Self::Closed => f.write_str("the transaction was already committed or aborted"),
        }
    }
}

impl core::error::Error for CommitRejection {}

/// The reason that a vote set ignored an input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum VoteIgnoreReason {
    UnknownCall,
    /// This execution's reply was already recorded.
    DuplicateReply,
    /// Another execution of the call was recorded, so this one is never committed.
    OtherExecution,
    /// The caller has already seen this call fail and may have acted on that.
    AfterFailure,
    Discarded,
    /// The transaction has overlapping branches, which no discard undoes.
    Overlap,
    /// The transaction is closed and its set of branches is fixed.
    Closed,
}

impl fmt::Display for VoteIgnoreReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::UnknownCall => "this process made no such call in this transaction",
            Self::DuplicateReply => "this reply was already recorded",
            Self::OtherExecution => "another execution of the call was already recorded",
            Self::AfterFailure => "the call has already failed",
            Self::Discarded => "the call was discarded",
            Self::Overlap => "the transaction has overlapping branches",
            Self::Closed => "the transaction was already committed or aborted",
        })
    }
}

impl core::error::Error for VoteIgnoreReason {}
