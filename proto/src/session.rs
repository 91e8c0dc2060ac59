//! What a participant and the coordinator say to each other, as domain values. The same values travel on the
//! bidirectional session stream and behind the unary calls.

use crate::database::Database;
use crate::ids::{
    BranchId, CallId, ExecutionId, Gtid, InstanceId, Lineage, OpenToken, ReplicaId, RequestId, ResourceId,
    UnixMillis,
};
use crate::locks::{self, Ask};
use crate::text::Signature;
use alloc::string::String;
use alloc::vec::Vec;
use bytes::Bytes;
use core::fmt;
use serde::{Deserialize, Serialize};

/// A branch's answer to prepare (Gray & Lamport, *Consensus on Transaction Commit*, section 2).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Vote {
    /// The branch is durable and able to commit, whatever crashes.
    Commit {
        /// See [`NamedBranch::proof`](crate::command::NamedBranch::proof). It comes back with the commit.
        proof: u64,
    },
    /// Nothing was written and no locking read was made: the branch needs no delivery.
    ReadOnly,
    /// The branch was rolled back and can never commit.
    Abort {
        /// Why, for the user.
        cause: String,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct BranchVote {
    pub branch: BranchId,
    pub resource: ResourceId,
    pub vote: Vote,
}

/// A branch whose local transaction is still open, to be prepared when the commit is asked for. If its participant
/// finds anything else than these fields say, the branch votes to abort.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct OpenBranch {
    pub call: CallId,
    /// The execution that opened it. Every later call on it is part of the same branch.
    pub execution: ExecutionId,
    pub resource: ResourceId,
    /// The process that holds it.
    pub instance: InstanceId,
    /// The open local transaction in that process.
    pub token: OpenToken,
    /// How many calls ran on it, as their callers counted them; at least one.
    pub call_count: u32,
}

/// The result of a global transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Outcome {
    /// Every branch that the commit record names takes effect.
    Committed,
    /// No branch takes effect.
    Aborted,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Committed => "committed",
            Self::Aborted => "aborted",
        })
    }
}

/// The answer to an inquiring branch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Answer {
    /// The commit record names this branch: commit it.
    Committed,
    /// The transaction aborted, or committed without this branch: roll it back.
    Aborted,
    /// No outcome yet: ask again later.
    Undecided,
}

/// Why a transaction was aborted, as the first proposal to abort says. It is in the record, so everybody is told the
/// same.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct AbortCause {
    pub kind: AbortKind,
    /// The branch that caused it, where one did.
    pub branch: Option<(CallId, ExecutionId)>,
    /// For people; at most [`TEXT_BYTES_MAX`](crate::limits::TEXT_BYTES_MAX) bytes.
    pub text: String,
}

/// The kinds of [`AbortCause`], by their numbers in the log and on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[repr(u8)]
pub enum AbortKind {
    /// The initiator asked for it.
    Requested = 1,
    /// A branch voted to abort.
    VotedAbort,
    /// A call failed or was left unanswered.
    RollbackOnly,
    /// The initiator dropped the transaction without deciding.
    Dropped,
    /// A branch inquired after the deadline and no outcome was in the log.
    Deadline,
    Operator,
    /// A lock that the commit required was no longer held.
    LockLost,
}

impl AbortKind {
    #[must_use]
    pub fn of(number: u8) -> Option<Self> {
        let all = [
            Self::Requested,
            Self::VotedAbort,
            Self::RollbackOnly,
            Self::Dropped,
            Self::Deadline,
            Self::Operator,
            Self::LockLost,
        ];
        all.into_iter().find(|kind| *kind as u8 == number)
    }
}

impl fmt::Display for AbortKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Requested => "requested",
            Self::VotedAbort => "voted-abort",
            Self::RollbackOnly => "rollback-only",
            Self::Dropped => "dropped",
            Self::Deadline => "deadline",
            Self::Operator => "operator",
            Self::LockLost => "lock-lost",
        })
    }
}

impl fmt::Display for AbortCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.kind)?;
        if let Some((call, execution)) = self.branch {
            write!(f, " by branch {:016x}/{:016x}", call.0, execution.0)?;
        }
        if self.text.is_empty() {
            Ok(())
        } else {
            write!(f, ": {}", self.text)
        }
    }
}

/// What a participant (or a unary call) asks of the coordinator.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Request {
    /// This session delivers to these databases from now on, beside those it attached before. The first message of
    /// every session of the library, with an empty list for a pure initiator.
    Attach {
        request: RequestId,
        /// The lineage that the databases know; `None` from a database that never met a coordinator.
        lineage: Option<Lineage>,
        /// The databases, each by the name that it has here.
        resources: Vec<Database>,
    },
    /// Propose an outcome: an encoded [`Decide`](crate::command::Decide), which enters the log as these very bytes.
    Decide {
        request: RequestId,
        command: Bytes,
    },
    /// This session belongs to this instance: [`Response::Prepare`] for the branches that the instance holds open comes
    /// here. Repeated on every new session, and not answered.
    Introduce {
        instance: InstanceId,
    },
    /// Prepare these open branches, each at its instance, and then propose to commit them together with those that the
    /// command names; or to abort, if one of them votes so, is gone, or does not vote by the deadline. The answer is
    /// that of `Decide`. Nothing is logged before the outcome: a new leader must be asked again, and prepares again.
    PrepareAndDecide {
        request: RequestId,
        /// The encoded [`Decide`](crate::command::Decide): a commit of the branches that have voted, of none perhaps.
        command: Bytes,
        /// The open ones, at least one, in the order of (call, execution).
        open: Vec<OpenBranch>,
    },
    /// The answer to every [`Response::Prepare`] for a branch, always the same one. It is not answered.
    Voted(BranchVote),
    /// A prepared branch asks for its outcome. Never refused, whatever the age.
    Inquire {
        branch: BranchId,
        resource: ResourceId,
        /// The lineage that the branch was prepared under.
        lineage: Lineage,
        /// The transaction's deadline, as the branch recorded it.
        deadline: UnixMillis,
    },
    /// The branch's local transaction has committed, or its marker row proves that it did earlier.
    Acknowledge {
        branch: BranchId,
        resource: ResourceId,
    },
    /// The database lost the branch, or somebody settled it there by hand. This is no acknowledgement, and is shown to
    /// the operator.
    Hazard {
        branch: BranchId,
        resource: ResourceId,
        text: String,
    },
    /// The answer to [`Response::Prove`], after an [`Acknowledge`](Self::Acknowledge) for every branch that has
    /// committed. It is not answered.
    Proved {
        resource: ResourceId,
        question: u64,
    },
    Outcome {
        request: RequestId,
        gtid: Gtid,
    },
    /// Answer once every branch of this committed transaction has acknowledged.
    AwaitDelivery {
        request: RequestId,
        gtid: Gtid,
    },
    /// An operator does something by hand. The log keeps it, with the signature.
    Intervene {
        request: RequestId,
        intervention: Intervention,
        signature: Signature,
    },
    /// A page of the transactions in the register.
    List {
        request: RequestId,
        /// Only what comes after this one, the last of the page before.
        after: Option<Gtid>,
        selection: Selection,
        count_max: u32,
    },
    /// The transactions that keep databases waiting: unfinished commits, and those without an outcome for which
    /// prepared branches inquired. A page in the order of their gtids, from the leader, after a quorum round.
    ListInDoubt {
        request: RequestId,
        /// Only gtids above this one.
        after: Option<Gtid>,
        count_max: u32,
    },
    Locks {
        request: RequestId,
        ask: Ask,
    },
}

/// Which transactions of the register, and in which order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Selection {
    /// All, the newest first.
    All,
    /// The aborted ones, the newest first.
    Aborted,
    /// Committed ones with an unacknowledged branch. The oldest first: their databases have waited longest.
    Unfinished,
}

impl Request {
    /// The number under which the request is answered; `None` for what has no answer, or is answered by its branch.
    #[must_use]
    pub fn number(&self) -> Option<RequestId> {
        match self {
            Self::Attach { request, .. }
            | Self::Decide { request, .. }
            | Self::PrepareAndDecide { request, .. }
            | Self::Outcome { request, .. }
            | Self::AwaitDelivery { request, .. }
            | Self::Intervene { request, .. }
            | Self::Locks { request, .. }
            | Self::List { request, .. }
            | Self::ListInDoubt { request, .. } => Some(*request),
            Self::Inquire { .. }
            | Self::Acknowledge { .. }
            | Self::Hazard { .. }
            | Self::Proved { .. }
            | Self::Introduce { .. }
            | Self::Voted(_) => None,
        }
    }
}

/// What an operator does by hand.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Intervention {
    /// Take the delivery to this branch as settled: the operator has looked at its database.
    Settle(BranchId),
    /// The clocks are right, although they are further ahead of the log than a replica believes by itself.
    ConfirmClocks,
    /// This transaction was committed, as one of its databases shows. A restore has lost the outcome.
    CommitLost(Gtid),
    /// The operator has settled everything that a restored cluster could not know.
    EndRestore,
    ChangeMember(MemberVerb, ReplicaId),
}

/// How an operator changes the members, or the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum MemberVerb {
    /// A replica that was refused, or lost its directory, takes part again in its old place.
    Readmit,
    /// A replica that is new, or was removed, learns the log and has no vote yet.
    Add,
    /// A replica that has learned the log gets a vote.
    Promote,
    Remove,
    Lead,
}

/// What the coordinator says to a session.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Response {
    /// To `Attach`.
    Attached {
        request: RequestId,
        lineage: Lineage,
        /// How often the cluster was restored from a backup. A lower number comes from the cluster that was lost.
        restore_count: u32,
    },
    /// To `Decide` and `PrepareAndDecide`, and to every `Intervene` but a change of members.
    Recorded {
        request: RequestId,
        decision: Decision,
    },
    /// To `Inquire`.
    Answered {
        branch: BranchId,
        answer: Answer,
    },
    /// Unasked: apply this outcome to this branch, and acknowledge a commit. Repeated until acknowledged.
    Deliver {
        branch: BranchId,
        resource: ResourceId,
        outcome: Outcome,
        /// With a commit, the proof that the branch voted with; else 0.
        proof: u64,
    },
    /// Unasked: prepare this branch, if token and call count match, and answer with `Voted`. Repeated until answered.
    Prepare {
        branch: BranchId,
        resource: ResourceId,
        token: OpenToken,
        /// How many calls it must have run, all of them ended.
        call_count: u32,
    },
    /// Unasked: of the transactions that began before `up_to`, only those listed are still to be delivered to this
    /// database. The proofs of the others may be deleted.
    Watermark {
        resource: ResourceId,
        up_to: UnixMillis,
        /// Commits below the watermark that name the database and are not acknowledged, in the order of their gtids.
        unfinished: Vec<Gtid>,
    },
    /// Unasked: a restore has lost the outcomes of these transactions. Acknowledge each of their branches that has
    /// committed in this database, then say `Proved`.
    Prove {
        resource: ResourceId,
        /// Goes into the answer.
        question: u64,
        gtids: Vec<Gtid>,
    },
    /// To `Outcome`.
    Status {
        request: RequestId,
        status: TransactionStatus,
    },
    /// To `AwaitDelivery`: every named branch has acknowledged.
    Delivered {
        request: RequestId,
        gtid: Gtid,
    },
    Listed {
        request: RequestId,
        transactions: Vec<TransactionSummary>,
    },
    ListedInDoubt {
        request: RequestId,
        page: InDoubtPage,
    },
    /// To [`Intervention::ChangeMember`]: the change is in the log.
    MembersChanged {
        request: RequestId,
        /// The slot of the change, or of an earlier one with the same effect. A replica that it admits takes part only
        /// once it has applied that slot.
        slot: u64,
    },
    Locks {
        request: RequestId,
        answer: locks::Answer,
    },
    /// To any request with a number, instead of its answer.
    Refused {
        request: RequestId,
        refusal: Refusal,
    },
}

/// The answer to a proposed outcome, from the log.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Decision {
    /// The log says committed, with exactly the branches of the proposal.
    Committed,
    Aborted(AbortCause),
    /// The log says committed, with other branches than those of the proposal.
    Mismatch,
    /// The gtid lies below the watermark, and its record is gone: the outcome can no longer be told.
    Expired,
    /// To an operator's intervention: the log has it.
    Done,
}

/// Why a request was refused. It is safe to send again once the named problem is solved. All but `NotLeader` also mean
/// that nothing was done. A replica that stops leading answers `NotLeader` also to proposals that are on their way
/// through the log, and the next leader tells what became of them.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Refusal {
    /// This replica does not lead. The same request may be sent to the leader at once.
    NotLeader {
        /// The leader as far as this replica knows.
        leader: Option<ReplicaId>,
    },
    /// A queue or the register is full: back off, then send again.
    Overloaded { what: String },
    /// The request is malformed or breaks a rule: a bug in the caller.
    Invalid { text: String },
    /// The gtid or deadline lies too far ahead of the coordinator's clock: look at the caller's clock.
    FromFuture { ahead_ms: u64 },
    /// The coordinator's clocks are so far ahead of its log that an operator has to look at them first, and the
    /// transaction began at such a time: set the clocks right, or confirm them.
    ClocksUnconfirmed { ahead_ms: u64 },
    /// The request belongs to another coordinator.
    ForeignLineage { expected: Lineage },
    /// No such transaction or branch in the register.
    NotFound { text: String },
    /// The replica cannot write (disk full or failed).
    ReadOnly {
        /// What is wrong with its disk.
        text: String,
    },
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotLeader { leader: None } => {
                f.write_str("this replica does not lead, and knows of no leader; try again")
            }
            Self::NotLeader { leader: Some(leader) } => {
                write!(f, "this replica does not lead; the leader is replica {leader}")
            }
            Self::Overloaded { what } => write!(f, "overloaded: {what}; back off, then send the same again"),
            Self::Invalid { text } | Self::NotFound { text } => f.write_str(text),
            Self::FromFuture { ahead_ms } => write!(
                f,
                "the gtid or deadline lies {ahead_ms} ms too far ahead of the coordinator's clock; check the caller's clock, and where \
                 the gtid comes from"
            ),
            Self::ClocksUnconfirmed { ahead_ms } => write!(
                f,
                "the coordinator's clocks are {} days ahead of its log: set them right, or confirm them with `synod clock confirm`",
                ahead_ms / 86_400_000
            ),
            Self::ForeignLineage { expected } => write!(
                f,
                "the request belongs to another coordinator; this one's lineage is {expected}"
            ),
            Self::ReadOnly { text } => write!(f, "this replica cannot write: {text}; ask another one"),
        }
    }
}

/// What the register knows of one gtid.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum TransactionStatus {
    /// No outcome yet, and the gtid is above the watermark.
    Undecided,
    Committed {
        branches: Vec<BranchStatus>,
        /// How many more branches voted read-only.
        read_only_count: u32,
    },
    Aborted(AbortCause),
    /// The gtid lies below the watermark and its record is gone.
    Expired,
}

/// One branch of a commit record and how far its delivery is.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct BranchStatus {
    /// `None` once every branch of the transaction has acknowledged: then the register drops the ids.
    pub id: Option<(CallId, ExecutionId)>,
    pub resource: Database,
    pub delivery: DeliveryStatus,
}

/// How far the delivery to one branch is.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum DeliveryStatus {
    /// Not acknowledged yet, as far as this replica knows.
    Pending,
    Acknowledged,
    /// Not acknowledged; the participant reported that its store lost or settled the branch.
    Hazard(String),
    Settled,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct TransactionSummary {
    pub gtid: Gtid,
    pub status: TransactionStatus,
    /// The stamp of the log entry that recorded the outcome.
    pub recorded_at: UnixMillis,
}

/// A page of [`Request::ListInDoubt`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct InDoubtPage {
    /// The transactions. An empty page is the end of the list.
    pub transactions: Vec<InDoubt>,
    /// Since when this leader remembers inquiries, by its own clock. Unfinished commits come from the log; inquiries
    /// are in one leader's memory, and the next leader begins with none.
    pub inquiries_since: UnixMillis,
    /// How many inquiries the leader had no room to remember.
    pub inquiries_dropped_count: u64,
    /// Until an operator ends it.
    pub restore: Option<OpenRestore>,
}

/// After a restore: which outcomes may be lost, and which databases have not said yet what they know of them.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct OpenRestore {
    /// Transactions that began at this time or later,
    pub from: UnixMillis,
    /// and before this one; `None` until the clocks are confirmed.
    pub up_to: Option<UnixMillis>,
    pub unheard: Vec<UnheardDatabase>,
}

/// A database that may know more of undecided transactions than the leader has heard.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct UnheardDatabase {
    pub database: Database,
    /// Whether a service that uses it is connected.
    pub is_connected: bool,
}

/// A transaction that keeps databases waiting.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct InDoubt {
    pub gtid: Gtid,
    pub state: InDoubtState,
}

/// What databases wait for.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum InDoubtState {
    /// Committed, but these branches have not acknowledged it.
    Unfinished {
        /// The stamp of the log entry that recorded the outcome.
        recorded_at: UnixMillis,
        /// The branches, at least one.
        branches: Vec<BranchStatus>,
    },
    /// No outcome is in the log; these prepared branches inquired for one.
    Undecided {
        /// When the first of them asked this leader, by its own clock.
        inquired_since: UnixMillis,
        /// The earliest deadline that they named: an inquiry after it aborts the transaction.
        deadline: UnixMillis,
        /// The branches, at least one.
        branches: Vec<InquiringBranch>,
        /// After a restore: branches that have committed, as their databases prove. So the outcome was to commit.
        committed: Vec<InquiringBranch>,
    },
}

/// A prepared branch that asks for its outcome.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct InquiringBranch {
    pub call: CallId,
    pub execution: ExecutionId,
    pub resource: Database,
}
