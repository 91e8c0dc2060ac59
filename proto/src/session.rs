//! Domain types of the protocol between a participant and the coordinator. They are used both on the
//! bidirectional session stream and by the unary RPCs.

use crate::auth::Identity;
use crate::database::Database;
use crate::deadlock::{ClaimReport, Cycle, WaitReport};
use crate::history::{Blocker, DeliveryReport, EncodedReport, HistoryPage, HistoryQuery};
use crate::ids::{
    BranchId, CallId, ClusterId, ExecutionId, Gtid, InstanceId, InstanceTag, ReplicaId, RequestId,
    ResourceId, SharedBranchToken, UnixMillis,
};
use crate::locks::{self, LockServiceRequest};
use crate::loss::{HeldOutcome, LossReport, LossVerdicts, PendingLosses, Witness};
use crate::routing::RoutingHints;
use crate::text::AuditInfo;
use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;
use bytes::Bytes;
use core::fmt;
use serde::{Deserialize, Serialize};

/// A branch's vote in the prepare phase (Gray & Lamport, *Consensus on Transaction Commit*, section 2).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Vote {
    /// The branch is durable and can commit despite any crash.
    Commit,
    /// The branch made no writes and no locking reads, so it needs no outcome.
    ReadOnly,
    /// The branch was rolled back and can never commit.
    Abort {
        /// Human-readable reason.
        cause: String,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct BranchVote {
    pub branch: BranchId,
    pub resource: ResourceId,
    pub vote: Vote,
}

/// A shared branch: its local transaction stays open until the commit is requested. It votes to abort if
/// these fields do not match its participant's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SharedBranch {
    pub call: CallId,
    /// The execution that opened the branch. Later calls join the same branch.
    pub execution: ExecutionId,
    pub resource: ResourceId,
    /// The process that holds the branch.
    pub instance: InstanceId,
    /// Identifies the local transaction within that process.
    pub token: SharedBranchToken,
    /// Number of calls that ran on the branch, as counted by their callers; at least one.
    pub call_count: u32,
}

/// The outcome of a global transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Outcome {
    /// Every branch in the commit record takes effect.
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

/// The result of an in-doubt branch's inquiry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum InquiryResult {
    /// The commit record lists this branch; commit it.
    Committed,
    /// The transaction aborted, or committed without this branch; roll it back.
    Aborted,
    /// There is no outcome yet; inquire again later.
    Undecided,
}

/// The cause of an abort, taken from the first abort proposal. It is stored in the outcome record, so every
/// observer sees the same kind. A service's text is not stored there, but only in the leader's history.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub struct AbortCause {
    pub kind: AbortKind,
    /// The branch that caused the abort, if any.
    pub branch: Option<(CallId, ExecutionId)>,
    /// Human-readable message of at most [`MAX_TEXT_BYTES`](crate::limits::MAX_TEXT_BYTES) bytes.
    pub text: String,
}

/// The category of an [`AbortCause`]. The discriminants are used in the log and on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[repr(u8)]
#[non_exhaustive]
pub enum AbortKind {
    /// The initiator requested the abort.
    Requested = 1,
    /// A branch voted to abort.
    VotedAbort,
    /// A call failed or did not complete.
    RollbackOnly,
    /// The initiator dropped the transaction without committing or aborting it.
    Dropped,
    /// A branch inquired after the deadline while the transaction was undecided.
    Deadline,
    Operator,
    /// A lock that the commit required was no longer held.
    LockLost,
    /// The initiator's session ended while the transaction was undecided, and it did not reconnect (T17).
    InitiatorLost,
}

impl AbortKind {
    /// Every kind, in the order of their numbers, which start at 1.
    pub const ALL: [Self; 8] = [
        Self::Requested,
        Self::VotedAbort,
        Self::RollbackOnly,
        Self::Dropped,
        Self::Deadline,
        Self::Operator,
        Self::LockLost,
        Self::InitiatorLost,
    ];

    #[must_use]
    pub fn from_u8(number: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| *kind as u8 == number)
    }

    /// Returns a short sentence for display, without a final period.
    #[must_use]
    pub fn summary(self) -> &'static str {
        match self {
            Self::Requested => "The initiator aborted",
            Self::VotedAbort => "A branch voted to abort",
            Self::RollbackOnly => "A call failed",
            Self::Dropped => "The initiator dropped the transaction",
            Self::Deadline => "The deadline passed",
            Self::Operator => "An operator aborted",
            Self::LockLost => "A required lock was lost",
            Self::InitiatorLost => "The initiator stopped",
        }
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
            Self::InitiatorLost => "initiator-lost",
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

/// A request to the coordinator, from a participant's session or a unary RPC.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum SessionRequest {
    /// Adds databases to those that this session serves. The library sends it first on every session, with an
    /// empty list if the process is only an initiator.
    Attach {
        request: RequestId,
        /// The cluster id to which the databases are bound; `None` if they are unbound.
        cluster_id: Option<ClusterId>,
        /// The databases and their display names.
        resources: Vec<Database>,
        /// The run of the process, which is the same in all of its sessions. Only a service may send it, and
        /// needs none unless it runs transactions.
        instance: Option<InstanceId>,
        /// Whether the session only finishes prepared branches. Otherwise, an authenticated service becomes
        /// the owner of each of these databases that has none (T20).
        for_recovery: bool,
    },
    /// Proposes an outcome with an encoded [`Decide`](crate::command::Decide), which enters the log
    /// unchanged.
    Decide {
        request: RequestId,
        command: Bytes,
        /// The instances of the command's branches. Not logged.
        hints: RoutingHints,
        /// For the leader's history. Not logged.
        report: EncodedReport,
    },
    /// Prepares these shared branches at their instances, then proposes to commit them together with the
    /// branches in the command. Proposes to abort if any of them votes to abort, is unreachable or does not
    /// vote by the deadline. The response is the same as for `Decide`. Nothing is logged before the outcome,
    /// so the request must be resent to a new leader, which prepares again.
    PrepareAndDecide {
        request: RequestId,
        /// An encoded [`Decide`](crate::command::Decide) that commits the branches that have already voted,
        /// possibly none.
        command: Bytes,
        /// The shared branches, at least one, sorted by (call, execution).
        shared: Vec<SharedBranch>,
        /// The instances of the command's branches. Not logged.
        hints: RoutingHints,
        /// For the leader's history. Not logged.
        report: EncodedReport,
    },
    /// The vote that [`SessionResponse::Prepare`] requested, the same for every retransmission. The
    /// coordinator does not respond to it.
    Voted(BranchVote),
    /// Asks for the outcome of a prepared branch, or of a `Gtid::placeholder_branch`. Never rejected because of its age.
    Inquire {
        branch: BranchId,
        resource: ResourceId,
        /// Cluster id under which the branch was prepared.
        cluster_id: ClusterId,
        /// The transaction's deadline, as recorded by the branch.
        deadline: UnixMillis,
    },
    /// Acknowledges that the branch has committed, either now or earlier as proven by its commit marker.
    Acknowledge {
        branch: BranchId,
        resource: ResourceId,
    },
    /// Reports a heuristic hazard: the database lost the branch, or it was finished manually. This is not an
    /// acknowledgement, and is shown to operators.
    Hazard {
        branch: BranchId,
        resource: ResourceId,
        text: String,
    },
    /// Completes a [`SessionResponse::Prove`], after an [`Acknowledge`](Self::Acknowledge) for every committed
    /// branch. Has no response.
    Proved {
        resource: ResourceId,
        query_id: u64,
    },
    /// Reports that a database has lost acknowledged commits, and asks about its held branches (T34).
    Loss(LossReport),
    /// Has no response.
    Progress(Progress),
    /// Updates the wait-for graph (T28). Has no response.
    Waiting(WaitReport),
    /// Tells the deadlock detector which transaction a claim belongs to. There is no response.
    Claimed(ClaimReport),
    /// Reports to the leader's history what a database's relays have delivered. Has no response.
    MessagesDelivered {
        resource: ResourceId,
        reports: Vec<DeliveryReport>,
    },
    Outcome {
        request: RequestId,
        gtid: Gtid,
    },
    /// Waits until every branch of this committed transaction has acknowledged.
    AwaitDelivery {
        request: RequestId,
        gtid: Gtid,
    },
    /// Performs an operator action, which is logged with its audit info.
    Intervene {
        request: RequestId,
        action: OperatorAction,
        audit_info: AuditInfo,
    },
    /// Lists a page of transactions from the outcome table.
    List {
        request: RequestId,
        /// Pagination cursor: the last gtid of the previous page.
        after: Option<Gtid>,
        filter: TransactionFilter,
        max_count: u32,
    },
    /// Lists the transactions that databases are waiting on: unfinished commits, and undecided transactions
    /// whose prepared branches have inquired. The leader returns a page sorted by gtid, after a quorum round.
    ListInDoubt {
        request: RequestId,
        /// Pagination cursor: list only gtids greater than this.
        after: Option<Gtid>,
        max_count: u32,
    },
    /// Queries the leader's history, after a quorum round.
    ListHistory {
        request: RequestId,
        query: HistoryQuery,
    },
    Locks {
        request: RequestId,
        body: LockServiceRequest,
    },
}

/// Describes a slow transaction for the leader's history. It is not logged, and may be lost.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Progress {
    pub gtid: Gtid,
    /// The initiator's report so far. Other services have none.
    pub report: EncodedReport,
    /// A database in which a branch is waiting for a lock.
    pub lock_wait: Option<(ResourceId, Blocker)>,
}

/// Selects the transactions to list from the outcome table, and their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum TransactionFilter {
    /// All transactions, newest first.
    All,
    /// Aborted transactions, newest first.
    Aborted,
    /// Committed transactions with an unacknowledged branch, oldest first.
    Unfinished,
}

impl SessionRequest {
    /// Returns the id that the response will carry; `None` if there is no response or it is matched by
    /// branch.
    #[must_use]
    pub fn id(&self) -> Option<RequestId> {
        match self {
            Self::Attach { request, .. }
            | Self::Decide { request, .. }
            | Self::PrepareAndDecide { request, .. }
            | Self::Outcome { request, .. }
            | Self::AwaitDelivery { request, .. }
            | Self::Intervene { request, .. }
            | Self::Locks { request, .. }
            | Self::List { request, .. }
            | Self::ListHistory { request, .. }
            | Self::ListInDoubt { request, .. } => Some(*request),
            Self::Inquire { .. }
            | Self::Acknowledge { .. }
            | Self::Hazard { .. }
            | Self::Proved { .. }
            | Self::Loss(_)
            | Self::Progress(_)
            | Self::Waiting(_)
            | Self::Claimed(_)
            | Self::MessagesDelivered { .. }
            | Self::Voted(_) => None,
        }
    }
}

/// A manual action by an operator.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum OperatorAction {
    /// Stops waiting for this branch's acknowledgement, after the operator has checked its database.
    Settle(BranchId),
    /// Confirms that the clocks are correct, although they are further ahead of log time than a replica
    /// accepts automatically.
    ConfirmClocks,
    /// Commits the branches that wait after a restore. If the coordinator has lost the outcome, records it as committed.
    CommitLost(Gtid),
    /// Ends the restore of the coordinator, and accepts the databases' losses, after the operator has resolved what was waiting.
    EndRestore,
    ChangeMember(MemberAction, ReplicaId),
    /// Assigns a database to this service identity.
    SetOwner(ResourceId, Identity),
}

/// A membership or leadership change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum MemberAction {
    /// Readmits a replica that was rejected or lost its data directory, in its previous role.
    Readmit,
    /// Adds a new or previously removed replica as a non-voting learner.
    Add,
    /// Promotes a learner that has caught up to a voter.
    Promote,
    Remove,
    Lead,
}

/// Stands for a time that is later than now, and not known yet.
pub const UNKNOWN_TIME: UnixMillis = UnixMillis(u64::MAX);

/// A message from the coordinator to a session: a response, or a request pushed by the leader.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum SessionResponse {
    /// Response to `Attach`.
    Attached {
        request: RequestId,
        cluster_id: ClusterId,
        /// Number of times the cluster was restored from backup. A lower count identifies the cluster from
        /// before a restore.
        restore_count: u32,
        /// During a restore: the time before which a transaction cannot commit, because it looks like one whose outcome was
        /// lost. [`UNKNOWN_TIME`] until the coordinator has established it.
        lost_up_to: Option<UnixMillis>,
        /// For those of the offered databases that have one.
        witnesses: Vec<(ResourceId, Witness)>,
    },
    /// Response to `Loss`.
    LossVerdicts(LossVerdicts),
    /// Response to `Decide`, `PrepareAndDecide` and every `Intervene` except a membership change.
    Recorded {
        request: RequestId,
        decision: Decision,
    },
    /// Response to `Inquire`.
    InquiryResponse {
        branch: BranchId,
        result: InquiryResult,
    },
    /// Pushed by the leader: apply this outcome to the branch, and acknowledge a commit. A commit is resent
    /// until it is acknowledged.
    Deliver {
        branch: BranchId,
        resource: ResourceId,
        outcome: Outcome,
    },
    /// Pushed by the leader: prepare this branch if the token and call count match, and respond with `Voted`.
    /// Resent until the vote arrives.
    Prepare {
        branch: BranchId,
        resource: ResourceId,
        token: SharedBranchToken,
        /// The number of calls that the branch must have completed.
        call_count: u32,
    },
    /// Pushed by the leader: of the transactions that began before `up_to`, only those listed still have to
    /// be delivered to this database. The commit markers of the others may be deleted.
    Watermark {
        resource: ResourceId,
        up_to: UnixMillis,
        /// Commits below the watermark that this database has not acknowledged, sorted by gtid.
        unfinished: Vec<Gtid>,
    },
    /// Pushed by the leader after a restore has lost the outcomes of these transactions: acknowledge each of
    /// their branches that has committed in this database, then send `Proved`.
    Prove {
        resource: ResourceId,
        /// Echoed in `Proved`.
        query_id: u64,
        gtids: Vec<Gtid>,
    },
    /// Pushed by the leader, once: this initiator has lost its session (T17). Roll back the unprepared branches
    /// of its transactions, and inquire about the prepared ones.
    InitiatorLost {
        initiator: InstanceTag,
        /// The session's databases that the initiator had attached too, and may have left branches in.
        resources: Vec<ResourceId>,
    },
    /// Pushed by the leader: the wait that this session has reported for the branch is part of a deadlock (T28). Fail its
    /// work, unless that wait has ended.
    Deadlock {
        branch: BranchId,
        cycle: Cycle,
    },
    /// Response to `Outcome`.
    Status {
        request: RequestId,
        status: TransactionStatus,
    },
    /// Response to `AwaitDelivery`: every branch in the commit record has acknowledged.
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
    ListedHistory {
        request: RequestId,
        page: HistoryPage,
    },
    /// Response to [`OperatorAction::ChangeMember`]: the change is in the log.
    MembersChanged {
        request: RequestId,
        /// The slot of the change, or of an earlier equivalent one. An admitted replica participates only
        /// after applying that slot.
        slot: u64,
    },
    Locks {
        request: RequestId,
        body: locks::LockServiceResponse,
    },
    /// Replaces the normal response to any request that has an id.
    Rejected {
        request: RequestId,
        rejection: Rejection,
    },
}

/// The response to a proposed outcome, as determined by the log.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Decision {
    /// Committed with exactly the proposed branches.
    Committed,
    Aborted(AbortCause),
    /// Committed, but with different branches than those proposed.
    Mismatch,
    /// The gtid is below the watermark and its record has been deleted, so the outcome is no longer known.
    Expired,
    /// The operator's action was recorded in the log.
    Done,
}

/// The reason that a request was rejected. It is safe to retry once the problem is resolved. Every variant
/// except `NotLeader` also guarantees that the request had no effect: a replica that steps down returns
/// `NotLeader` for in-flight proposals too, and only the next leader can report their result.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Rejection {
    /// This replica is not the leader. The same request may be sent to the leader immediately.
    NotLeader {
        /// The current leader, if known to this replica.
        leader: Option<ReplicaId>,
    },
    /// A queue or the outcome table is full. Back off and retry.
    Overloaded { what: String },
    /// The request is malformed or violates a rule, which indicates a bug in the caller.
    Invalid { text: String },
    /// The gtid or deadline is too far ahead of the coordinator's clock. Check the caller's clock.
    FromFuture { ahead_ms: u64 },
    /// The coordinator's clocks are so far ahead of log time that an operator must correct or confirm them,
    /// and the transaction began in the unconfirmed period.
    ClocksUnconfirmed { ahead_ms: u64 },
    /// The request belongs to another coordinator.
    ForeignClusterId { expected: ClusterId },
    /// The outcome table has no such transaction or branch.
    NotFound { text: String },
    /// The replica cannot write because its disk is full or has failed.
    ReadOnly {
        /// Description of the disk problem.
        text: String,
    },
    /// The sender's role does not permit the request, or the database or lease is not the sender's. Retrying
    /// does not help.
    Denied { text: String },
}

impl fmt::Display for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotLeader { leader: None } => {
                f.write_str("this replica is not the leader and knows of no leader; try again")
            }
            Self::NotLeader { leader: Some(leader) } => {
                write!(
                    f,
                    "this replica is not the leader; the leader is replica {leader}"
                )
            }
            Self::Overloaded { what } => write!(f, "overloaded: {what}; back off and retry the same request"),
            Self::Invalid { text } | Self::NotFound { text } | Self::Denied { text } => f.write_str(text),
            Self::FromFuture { ahead_ms } => write!(
                f,
                "the gtid or deadline is {ahead_ms} ms too far ahead of the coordinator's clock; check \
                 the caller's clock and the origin of the gtid"
            ),
            Self::ClocksUnconfirmed { ahead_ms } => write!(
                f,
                "the coordinator's clocks are {} days ahead of its log; correct them, or confirm them \
                 with `synod clock confirm`",
                ahead_ms / 86_400_000
            ),
            Self::ForeignClusterId { expected } => write!(
                f,
                "the request belongs to another coordinator; this coordinator's cluster id is \
                 {expected}"
            ),
            Self::ReadOnly { text } => write!(f, "this replica cannot write: {text}; try another replica"),
        }
    }
}

/// The status of a gtid in the outcome table.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum TransactionStatus {
    /// There is no outcome yet, and the gtid is above the watermark.
    Undecided,
    Committed {
        branches: Vec<BranchStatus>,
        /// Number of additional branches that voted read-only.
        read_only_count: u32,
    },
    Aborted(AbortCause),
    /// The gtid is below the watermark and its record has been deleted.
    Expired,
}

/// A branch of a commit record and how far it has completed.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct BranchStatus {
    /// `None` once every branch of the transaction has acknowledged, because the outcome table then drops the
    /// ids.
    pub id: Option<(CallId, ExecutionId)>,
    pub resource: Database,
    pub completion: CompletionStatus,
}

impl BranchStatus {
    #[must_use]
    pub fn new(id: Option<(CallId, ExecutionId)>, resource: Database, completion: CompletionStatus) -> Self {
        Self {
            id,
            resource,
            completion,
        }
    }
}

/// The progress of one branch of a committed transaction in the completion phase.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum CompletionStatus {
    /// Not acknowledged yet, as far as this replica knows.
    Pending,
    Acknowledged,
    /// Not acknowledged; the participant reported that the branch was lost or finished manually.
    Hazard(String),
    Settled,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct TransactionSummary {
    pub gtid: Gtid,
    pub status: TransactionStatus,
    /// Timestamp of the log entry that recorded the outcome.
    pub recorded_at: UnixMillis,
}

/// A page of results for [`SessionRequest::ListInDoubt`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct InDoubtPage {
    /// The transactions. An empty page marks the end of the list.
    pub transactions: Vec<InDoubtTransaction>,
    /// Time since which this leader has tracked inquiries, by its own clock. Unfinished commits come from the
    /// log, but inquiries are kept only in the leader's memory, so a new leader starts with none.
    pub inquiries_since: UnixMillis,
    /// Number of inquiries that were not tracked because the limit was reached.
    pub inquiries_dropped_count: u64,
    /// Present after a restore until an operator ends it.
    pub restore: Option<PendingRestore>,
    /// Present while a database has a loss that no operator has released.
    /// Boxed, because it is rare, and would make every response larger.
    pub losses: Option<Box<PendingLosses>>,
}

/// A restore that has not been ended: the range of possibly lost outcomes, and the databases that have not
/// reported on them yet.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct PendingRestore {
    /// Start of the affected range of transaction begin times, inclusive.
    pub from: UnixMillis,
    /// End of the range, exclusive; `None` until the clocks are confirmed.
    pub up_to: Option<UnixMillis>,
    pub unreported: Vec<UnreportedDatabase>,
}

/// A database that has not yet reported on the undecided transactions to this leader.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct UnreportedDatabase {
    pub database: Database,
    /// Whether a service that uses the database is connected.
    pub is_connected: bool,
}

/// A transaction that databases are waiting on.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct InDoubtTransaction {
    pub gtid: Gtid,
    pub state: InDoubtState,
}

/// The reason that a transaction is in doubt.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum InDoubtState {
    /// Committed, but some branches have not acknowledged. Or aborted, but these branches have committed, and are hazards.
    Unfinished {
        /// Timestamp of the log entry that recorded the outcome.
        recorded_at: UnixMillis,
        /// The unacknowledged branches; at least one.
        branches: Vec<BranchStatus>,
    },
    /// The log has no outcome, and prepared branches have inquired.
    Undecided {
        /// Time of the first inquiry to this leader, by its own clock.
        inquired_since: UnixMillis,
        /// The earliest deadline reported by the branches. An inquiry after it aborts the transaction.
        deadline: UnixMillis,
        /// The inquiring branches; at least one.
        branches: Vec<InquiringBranch>,
        /// After a restore: branches that their databases have proven to be committed, which shows that the
        /// lost outcome was a commit.
        committed: Vec<InquiringBranch>,
    },
    /// Branches or steps wait in a database that has lost commits (T34).
    Held {
        outcome: HeldOutcome,
        /// At least one.
        branches: Vec<InquiringBranch>,
        /// Branches that their databases have proven to be committed.
        committed: Vec<InquiringBranch>,
    },
}

/// A prepared branch that has inquired about its outcome.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct InquiringBranch {
    pub call: CallId,
    pub execution: ExecutionId,
    pub resource: Database,
}

impl InquiringBranch {
    /// Returns whether this stands for the transaction's steps in the database, and not for a prepared branch.
    #[must_use]
    pub fn is_for_steps(&self, gtid: Gtid) -> bool {
        gtid.branch(self.call, self.execution) == gtid.placeholder_branch()
    }
}
