//! The types that go into a ledger and come out of it: calls, replies, the commit, and reasons to refuse.

use alloc::vec::Vec;
use core::fmt;
use serde::{Deserialize, Serialize};
use synod_proto::command::{Decide, NamedBranch, Proposal};
use synod_proto::ids::{CallId, ExecutionId};
use synod_proto::limits::BRANCH_COUNT_MAX;
use synod_proto::session::{AbortCause, Decision, OpenBranch};

/// The most calls that one participant may make under one transaction, discarded ones included: a loop that retries by
/// fresh calls for ever is a bug, and each call is remembered.
pub const CALL_COUNT_MAX: usize = 1024;

const _: () = assert!(CALL_COUNT_MAX >= BRANCH_COUNT_MAX);

/// How many calls of a transaction ran on one open branch, as their callers count them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct OpenCalls {
    /// The branch, with how many of its calls are counted here.
    pub branch: OpenBranch,
    /// How many calls the branch's process had counted when it answered the last of them. If that is more than the
    /// callers count, a reply was lost.
    pub count_seen: u32,
}

impl OpenCalls {
    /// Whether both are calls on the same open local transaction.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        let uncounted = |one: &Self| OpenBranch {
            call_count: 0,
            ..one.branch
        };
        uncounted(self) == uncounted(other)
    }

    pub(super) fn named(&self) -> NamedBranch {
        let OpenBranch {
            call,
            execution,
            resource,
            ..
        } = self.branch;
        NamedBranch {
            call,
            execution,
            resource,
            proof: 0,
        }
    }
}

/// A Commit request, ready for the transport.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Commit {
    /// The proposal, which names the branches that have voted. Complete if `open` is empty.
    pub decide: Decide,
    /// The open branches, which are to be prepared first, in the order of their ids.
    pub open: Vec<OpenBranch>,
}

impl Commit {
    /// How many branches may take effect. Some of the open ones may turn out to have written nothing.
    #[must_use]
    pub fn branch_count(&self) -> usize {
        let voted = match &self.decide.proposal {
            Proposal::Commit { branches, .. } => branches.len(),
            Proposal::Abort { .. } => 0,
        };
        voted + self.open.len()
    }
}

/// A call that failed or was left unanswered, and was not discarded: the transaction cannot commit.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct FailedCall {
    pub call: CallId,
    /// Why it failed; also the cause of the abort, if that follows.
    pub cause: AbortCause,
}

/// Everything that a reply says of the transaction: the votes of the execution and of all calls nested in it, and what
/// keeps the transaction from committing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Reply {
    /// Which execution of the call answers.
    pub execution: ExecutionId,
    /// The branches of the subtree that voted to commit: a commit must name them.
    pub branches: Vec<NamedBranch>,
    /// Branches that voted read-only. A commit counts them.
    pub read_only: Vec<(CallId, ExecutionId)>,
    /// The subtree's calls that failed, were left unanswered, or voted to abort.
    pub failed: Vec<FailedCall>,
    /// The branches of the subtree that are still open, each with the calls that ran on it.
    pub open: Vec<OpenCalls>,
    /// Prepared branches of discarded or failed calls in the subtree: a commit must not name them. An abort is told to
    /// them at once; otherwise they learn the outcome by inquiry.
    pub unnamed: Vec<NamedBranch>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum State {
    /// Calls may be made; dropping it aborts.
    Open,
    /// The Commit request went to the transport: only the log says what became of it.
    HandedOver,
    /// Given up, with no Commit request ever handed over.
    AbortProposed,
    Recorded(Decision),
}

/// Why no call was opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CallRefused {
    /// The transaction was already handed over or given up, or has its outcome: a call now could never be part of it.
    Closed,
    /// More than [`CALL_COUNT_MAX`] calls.
    TooManyCalls,
    /// The transaction began before its coordinator was known.
    NoCoordinator,
}

impl fmt::Display for CallRefused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Closed => f.write_str("the transaction was already committed or aborted: begin a new one"),
            Self::TooManyCalls => write!(f, "more than {CALL_COUNT_MAX} calls under one transaction"),
            Self::NoCoordinator => {
                f.write_str("the coordinator was not reached before the transaction began")
            }
        }
    }
}

impl core::error::Error for CallRefused {}

/// Why the transaction may not be committed. Nothing was sent.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CommitRefused {
    /// A call has no answer yet: await it, or discard it by name.
    Unanswered { call: CallId },
    /// A call failed or voted to abort: abort, or discard it by name.
    RollbackOnly(FailedCall),
    /// More branches than a commit record may name.
    TooManyBranches { count: usize },
    /// An open branch has run more calls than are counted here: a call was discarded, or its reply was lost. The branch
    /// cannot undo the work of one call alone.
    CallCount {
        /// The call that opened the branch.
        call: CallId,
        /// How many are counted here.
        counted: u32,
        /// How many the branch's process counted.
        seen: u32,
    },
    /// No branch voted: there is nothing to commit. That never counts as success.
    Empty,
    /// Two replies name different executions, or different content, for one call: a bug in a participant.
    Contradiction { call: CallId },
    /// The transaction was already handed over or given up, or has its outcome.
    Closed,
}

impl fmt::Display for CommitRefused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unanswered { call } => write!(f, "call {:016x} has no answer", call.0),
            Self::RollbackOnly(failed) => write!(f, "call {:016x} failed: {}", failed.call.0, failed.cause),
            Self::TooManyBranches { count } => {
                write!(f, "{count} branches, at most {BRANCH_COUNT_MAX} are possible")
            }
            Self::CallCount { call, counted, seen } => write!(
                f,
                "the open branch of call {:016x} ran {seen} calls, of which {counted} are answered for",
                call.0
            ),
            Self::Empty => f.write_str("no branch voted: there is nothing to commit"),
            Self::Contradiction { call } => {
                write!(f, "two replies contradict each other about call {:016x}", call.0)
            }
            Self::Closed => f.write_str("the transaction was already committed or aborted"),
        }
    }
}

impl core::error::Error for CommitRefused {}

/// Why an input changed nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Ignored {
    UnknownCall,
    /// This execution's reply was counted before: one vote.
    SameReply,
    /// Another execution of the call was counted: this one is never named.
    OtherExecution,
    /// The caller has already seen this call fail, and may have acted on that.
    AfterFailure,
    Discarded,
    /// The transaction is closed: what it names is fixed.
    Closed,
}

impl fmt::Display for Ignored {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::UnknownCall => "no such call was made here under this transaction",
            Self::SameReply => "this reply was counted before",
            Self::OtherExecution => "another execution of the call was counted",
            Self::AfterFailure => "the call has already failed",
            Self::Discarded => "the call was discarded",
            Self::Closed => "the transaction was already committed or aborted",
        })
    }
}

impl core::error::Error for Ignored {}
