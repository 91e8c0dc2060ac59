//! Inputs, effects and configuration of a [`Session`](super::Session).

use crate::loss::{FoundLoss, Inspection, ServerId};
use crate::store::{self, BranchContext, InDoubtBranch, Watermark};
use alloc::string::String;
use alloc::vec::Vec;
use bytes::Bytes;
use core::fmt;
use core::time::Duration;
use synod_proto::database::Database;
use synod_proto::deadlock::{ClaimReport, Cycle, WaitReport};
use synod_proto::history::{EncodedReport, PublishedMessage};
use synod_proto::ids::{BranchId, ClusterId, Gtid, ResourceId, SharedBranchToken, UnixMillis};
use synod_proto::locks::{self, LockServiceRequest};
use synod_proto::loss::LostSpan;
use synod_proto::routing::RoutingHints;
use synod_proto::session::{
    BranchVote, Decision, Outcome, Progress, Rejection, SessionRequest, SessionResponse, SharedBranch,
    TransactionStatus,
};
use synod_proto::time::Timestamp;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Lifecycle {
    Running,
    Draining,
    Closing,
}

/// The reason that new transactions, branches and calls are rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CoordinatorOutage {
    /// The grace period that has elapsed.
    pub grace: Duration,
    /// The last observed connection status.
    pub last_status: String,
}

impl fmt::Display for CoordinatorOutage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { grace, last_status } = self;
        write!(
            f,
            "no leader has been reachable for more than {grace:?} ({last_status}); check `synod status`"
        )
    }
}

impl core::error::Error for CoordinatorOutage {}

/// Identifies one connection attempt to a replica. Never reused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionId(pub u64);

/// Driver-assigned id that correlates a request with its reply. Never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestTicket(pub u64);

/// A caller's request to the coordinator.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum CallerRequest {
    /// Proposes an outcome with an encoded `Decide`.
    Decide {
        gtid: Gtid,
        /// The encoded command, which enters the log unchanged.
        command: Bytes,
        hints: RoutingHints,
        report: EncodedReport,
    },
    /// Prepares these shared branches, then proposes to commit them together with the branches in the
    /// command.
    PrepareAndDecide {
        gtid: Gtid,
        /// The encoded command, without the shared branches.
        command: Bytes,
        shared: Vec<SharedBranch>,
        hints: RoutingHints,
        report: EncodedReport,
    },
    Outcome(Gtid),
    /// Waits until every branch of a committed transaction has acknowledged.
    AwaitDelivery {
        gtid: Gtid,
        /// Number of branches in the commit record. If this process is applying all of them, the coordinator
        /// is not queried.
        branch_count: usize,
    },
    /// Waits until this process has applied the outcome to all its prepared branches of a decided
    /// transaction. The request itself is not sent to the coordinator.
    AwaitApplied(Gtid),
    /// A lease, lock or value operation.
    Locks(LockServiceRequest),
}

/// The result of a [`CallerRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CallerReply {
    Recorded(Decision),
    Status(TransactionStatus),
    /// Every branch has acknowledged.
    Delivered,
    Locks(locks::LockServiceResponse),
    /// The request failed. The error indicates whether it may have taken effect.
    Failed(RequestError),
}

impl CallerReply {
    /// Returns the decision.
    ///
    /// # Errors
    ///
    /// Fails if no decision was received. After [`RequestError::NoResponse`], only the log can determine the
    /// outcome.
    pub fn decision(self) -> Result<Decision, RequestError> {
        match self {
            Self::Recorded(decision) => Ok(decision),
            other => Err(other.failure()),
        }
    }

    /// Returns the transaction's status.
    ///
    /// # Errors
    ///
    /// Fails if no response was received.
    pub fn status(self) -> Result<TransactionStatus, RequestError> {
        match self {
            Self::Status(status) => Ok(status),
            other => Err(other.failure()),
        }
    }

    /// Returns `Ok` if every branch has acknowledged.
    ///
    /// # Errors
    ///
    /// Fails if no response was received.
    pub fn delivered(self) -> Result<(), RequestError> {
        match self {
            Self::Delivered => Ok(()),
            other => Err(other.failure()),
        }
    }

    /// Returns the lock service's response.
    ///
    /// # Errors
    ///
    /// Fails if no response was received.
    pub fn locks(self) -> Result<locks::LockServiceResponse, RequestError> {
        match self {
            Self::Locks(response) => Ok(response),
            other => Err(other.failure()),
        }
    }

    fn failure(self) -> RequestError {
        match self {
            Self::Failed(failure) => failure,
            // The response does not match the request, so the result is unknown.
            Self::Recorded(_) | Self::Status(_) | Self::Delivered | Self::Locks(_) => {
                RequestError::NoResponse {
                    last_status: String::from("unexpected response type"),
                }
            }
        }
    }
}

/// Error returned for a request to the coordinator that did not complete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequestError {
    /// This process has too many pending requests. Nothing was sent; back off and retry.
    Overloaded { limit: usize },
    /// The coordinator rejected every send of the request, so it had no effect.
    Rejected(Rejection),
    /// The request timed out and no replica can still act on it, so it had no effect.
    NotSent {
        /// The last observed connection status.
        last_status: String,
    },
    /// The request timed out after it was sent, so it may or may not have taken effect.
    NoResponse {
        /// The last observed connection status.
        last_status: String,
    },
    /// The session had already been shut down. Nothing was sent.
    Closed,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SessionInput {
    /// The stream requested by [`SessionEffect::Connect`] is open.
    Opened { connection: ConnectionId },
    /// The stream closed or failed to open. Reported once per connection.
    Lost {
        connection: ConnectionId,
        reason: String,
    },
    /// Replaces [`Lost`](Self::Lost) if the TLS handshake failed, or if the replica denied the whole stream.
    Denied {
        connection: ConnectionId,
        reason: String,
    },
    Received {
        connection: ConnectionId,
        response: SessionResponse,
        /// The leader's address (`host:port`), if a rejection includes one.
        leader: Option<String>,
    },
    Request {
        /// Echoed in the reply.
        ticket: RequestTicket,
        body: CallerRequest,
        timeout: Duration,
    },
    /// The caller stopped waiting for this request. A request that may change state continues regardless.
    Abandon { ticket: RequestTicket },
    /// This process now serves the database and waits for it to be attached. Its cluster id has been
    /// verified.
    Attach {
        /// The database's id and name.
        resource: Database,
        /// The restore count recorded in the database.
        restore_count: u32,
        /// `None` if the store does not identify its server, which is then never inspected.
        server: Option<ServerId>,
    },
    /// The database's connections now lead to this server.
    ServerSeen { resource: ResourceId, server: ServerId },
    /// The result of [`SessionEffect::Inspect`], whose fields it repeats.
    Inspected {
        resource: ResourceId,
        server: ServerId,
        inspection: Inspection,
        found: Result<Option<FoundLoss>, String>,
    },
    /// The result of [`SessionEffect::RecordRestore`]: the database has persisted this count. Not sent on failure.
    RestoreRecorded {
        resource: ResourceId,
        restore_count: u32,
    },
    /// A branch started in this process.
    Started { branch: BranchId },
    /// The branch is durably prepared, so its vote may be sent.
    Prepared {
        resource: ResourceId,
        context: BranchContext,
    },
    /// The result of [`SessionEffect::Prepare`].
    Voted(BranchVote),
    /// A transaction is slow. This is sent only if there is a leader, and is not repeated.
    Progress(Progress),
    /// What a branch is waiting for. The driver must repeat it while the wait lasts, and report its end.
    Waiting(WaitReport),
    /// A transaction has made or requires a claim. The driver repeats this for as long as it holds.
    Claimed(ClaimReport),
    /// A relay of this database has delivered messages of global transactions.
    MessagesDelivered {
        resource: ResourceId,
        messages: Vec<PublishedMessage>,
    },
    /// This process has queued the cancel of one of the transaction's steps.
    StepCancelled {
        gtid: Gtid,
        resource: ResourceId,
        deadline: UnixMillis,
    },
    /// A branch ended without being prepared: it was rolled back or read-only.
    Ended { branch: BranchId },
    /// A routine listing was left to another process.
    ListingSkipped { resource: ResourceId },
    /// This process no longer serves the database, and leaves its remaining branches to others.
    Detach { resource: ResourceId },
    /// The result of [`SessionEffect::List`]; `None` if the listing failed.
    Listed {
        resource: ResourceId,
        /// All prepared branches in the database, including those of previous runs and other processes.
        branches: Option<Vec<InDoubtBranch>>,
    },
    /// The result of [`SessionEffect::Finish`].
    Finished {
        branch: BranchId,
        outcome: Outcome,
        /// The resource manager's result or error. After an error the branch is unchanged.
        finished: Result<store::FinishResult, String>,
    },
    /// The result of [`SessionEffect::Prove`]: these branches have committed. Not sent if the resource manager
    /// cannot determine that.
    Proved {
        resource: ResourceId,
        query_id: u64,
        branches: Vec<BranchId>,
    },
    /// The coordinator reported its replicas' addresses, each as `host:port`.
    AddressesUpdated(Vec<String>),
    /// The process has begun to shut down. Requests and branches continue; see
    /// [`Session::is_drained`](super::Session::is_drained).
    Drain,
    /// The process is about to exit. All pending requests fail immediately; branches continue to be resolved.
    Close,
    /// `next_timeout` was reached.
    Tick,
}

/// An action for the driver. The effects of a step must be executed in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SessionEffect {
    /// Close the current stream, if any, and open one to this address.
    Connect {
        connection: ConnectionId,
        /// The replica's URI.
        address: String,
    },
    /// Open a further stream to this address and send the request on it. Its events are reported like those of
    /// the current stream, which stays open. There is at most one probe for each address.
    Probe {
        connection: ConnectionId,
        /// The replica's URI.
        address: String,
        request: SessionRequest,
    },
    /// Close this probe or stream. For a stream, a `Connect` follows later.
    Disconnect { connection: ConnectionId },
    /// Send this request on the current stream. From now on it counts as sent.
    Send(SessionRequest),
    /// Complete the request with this ticket.
    Reply {
        ticket: RequestTicket,
        reply: CallerReply,
    },
    /// Inspect the database on this server, and report the result. At most one is in flight per database.
    Inspect {
        resource: ResourceId,
        server: ServerId,
        inspection: Inspection,
    },
    /// Apply the outcome to the branch and report the result. At most one is in flight per branch. Like `Forget`, it must run
    /// only on the server of the database's [clearance](super::Session::clearance).
    Finish {
        branch: BranchId,
        resource: ResourceId,
        outcome: Outcome,
    },
    /// Prepare this shared branch if the token and call count match, and report a vote in either case.
    Prepare {
        branch: BranchId,
        resource: ResourceId,
        token: SharedBranchToken,
        /// The number of calls that the branch must have run.
        call_count: u32,
    },
    /// Cancel this branch's work, because its transaction was decided without it.
    Cancel { branch: BranchId },
    /// [Fail the scope](crate::scope::TransactionScope::fail_as_victim) of this waiting branch, and then end its wait.
    FailVictim { branch: BranchId, cycle: Cycle },
    /// List the database's prepared branches.
    List {
        resource: ResourceId,
        /// The listing only looks for branches that other processes have abandoned. One process per database is enough for
        /// that, so the driver may reply with [`SessionInput::ListingSkipped`].
        is_routine: bool,
    },
    /// Let the database delete commit markers below the watermark. Best effort: the coordinator resends the
    /// watermark.
    Forget {
        resource: ResourceId,
        watermark: Watermark,
    },
    /// Query which branches of these transactions have provably committed in the database.
    Prove {
        resource: ResourceId,
        /// Echoed in the result.
        query_id: u64,
        gtids: Vec<Gtid>,
    },
    /// Persist the coordinator's restore count in the database. The session waits for the result.
    RecordRestore {
        resource: ResourceId,
        restore_count: u32,
    },
    /// The session is attached to the coordinator with this cluster id.
    Ready(ClusterId),
    /// The database is permanently registered with the coordinator, so commits may include its branches.
    /// Emitted once per attachment.
    Attached { resource: ResourceId },
    /// The coordinator rejected the database for now, and the session periodically offers it again. Until then
    /// its branches may stay prepared.
    AttachmentRejected {
        resource: ResourceId,
        rejection: Rejection,
    },
    /// A diagnostic event to log. Has no effect on the protocol.
    Notice(SessionNotice),
    /// The input was ignored.
    Ignored(SessionIgnoreReason),
}

/// A diagnostic event for the driver to log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SessionNotice {
    /// The stream closed or failed to open.
    Lost { address: String, reason: String },
    /// The grace period has elapsed without a leader. Emitted once per outage.
    Outage(CoordinatorOutage),
    /// A replica rejected the session, or the TLS handshake with it failed.
    Rejected { address: String, rejection: Rejection },
    /// The replica at this address belongs to a different coordinator than the session.
    ForeignCoordinator {
        address: String,
        /// The session's cluster id.
        expected: ClusterId,
        /// The replica's cluster id.
        found: ClusterId,
    },
    /// Applying a branch's outcome failed and will be retried.
    FinishFailed {
        branch: BranchId,
        resource: ResourceId,
        text: String,
        retry_at: Timestamp,
        /// The number of attempts so far.
        attempt_count: u32,
    },
    /// The inspection of a database's server failed and will be retried.
    InspectionFailed {
        resource: ResourceId,
        text: String,
        /// The number of attempts so far.
        attempt_count: u32,
    },
    /// The database has lost acknowledged commits.
    Loss { resource: ResourceId, span: LostSpan },
    /// Branches have been in doubt for a long time. They hold row locks and force the database to retain old
    /// row versions.
    LongInDoubt {
        resource: ResourceId,
        /// The oldest in-doubt branch.
        branch: BranchId,
        age_ms: u64,
        /// Total number of in-doubt branches.
        count: usize,
    },
    /// Heuristic hazard: the database lost a branch that must commit, or the branch was finished manually
    /// against its outcome.
    Hazard {
        branch: BranchId,
        resource: ResourceId,
        text: String,
    },
    /// The coordinator delivered both outcomes for one branch. The first is kept. This must never happen.
    Contradiction {
        branch: BranchId,
        resource: ResourceId,
        first: Outcome,
    },
}

/// The reason that the session ignored an input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionIgnoreReason {
    /// The input refers to a stream that was closed or never attached.
    StaleConnection,
    /// No request with this id is pending: a late or duplicate response.
    UnknownRequest,
    /// The response type does not match the request.
    MismatchedResponse,
    /// The database is not attached here; another participant's session serves it.
    UnknownResource,
    UnknownBranch,
    /// The branch's outcome is currently being applied.
    FinishInFlight,
    /// The branch is waiting for its next retry.
    FinishScheduled,
    /// The branch is in doubt and can be ended only by its outcome.
    InDoubt,
    DuplicateBranch,
    /// Too many branches are tracked. The coordinator will redeliver.
    TooManyBranches,
    DuplicateResource,
    /// Listing the database's branches failed and will be retried.
    ListFailed,
    /// The transaction is still undecided. The branch will inquire again.
    Undecided,
    /// The database has lost commits, or its server has not been inspected yet.
    Held,
}

/// Diagnostic information about an unfinished branch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnfinishedBranch {
    pub branch: BranchId,
    pub resource: ResourceId,
    /// Milliseconds since the branch was prepared, by the wall clocks of the two processes involved. Falls
    /// back to the transaction's age if the database does not record the prepare time.
    pub age_ms: u64,
    /// The outcome, if it is known but not yet applied.
    pub outcome: Option<Outcome>,
    /// Number of inquiries sent to the coordinator.
    pub inquiry_count: u32,
    /// Description of the hazard, if the database has lost the branch.
    pub hazard: Option<String>,
}

impl fmt::Display for RequestError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Overloaded { limit } => write!(
                f,
                "{limit} requests are already pending in this process; back off and retry"
            ),
            Self::Rejected(rejection) => write!(f, "the coordinator rejected the request: {rejection}"),
            Self::NotSent { last_status } => {
                write!(f, "no coordinator leader accepted the request ({last_status})")
            }
            Self::NoResponse { last_status } => {
                write!(f, "the coordinator did not respond in time ({last_status})")
            }
            Self::Closed => f.write_str("the session was shut down"),
        }
    }
}

impl core::error::Error for RequestError {}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SessionQueueSizes {
    /// Number of pending requests, including those whose callers stopped waiting.
    pub request_count: usize,
    pub branch_count: usize,
    pub decided_count: usize,
}

/// Session configuration. Durations are measured on the monotonic clock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionConfig {
    /// Replica URIs; at least one is required.
    pub addresses: Vec<String>,
    /// Whether the process runs no transactions, and therefore announces no instance and claims no database.
    pub is_tool: bool,
    /// Initial backoff before trying another replica.
    pub connect_backoff: Duration,
    /// Maximum reconnect backoff, at which a cluster without a leader is polled.
    pub max_connect_backoff: Duration,
    /// Timeout for opening and attaching a stream. Like the response timeout, it grows if it expires repeatedly.
    pub attach_timeout: Duration,
    /// Time after which a silent stream is closed while a response is expected.
    pub response_timeout: Duration,
    /// Time after which a silent leader is pinged. After half of it again, the other replicas are probed until
    /// it responds. The sum stays below the election timeout. `None` disables both.
    pub ping_interval: Option<Duration>,
    /// Time without a leader after which new work is rejected. It covers several rounds of an election.
    pub outage_grace: Duration,
    pub max_pending_requests: usize,
    /// Maximum number of tracked branches. Deliveries can fill only half of it, so that a listed branch is
    /// adopted whatever other services commit.
    pub max_branches: usize,
    /// Delay between a prepare and the first inquiry. Most outcomes are delivered much sooner.
    pub inquire_backoff: Duration,
    /// Maximum backoff between inquiries. This, `max_finish_backoff` and `list_interval` limit how long rows stay
    /// locked after an outage, which must be under 10 s including the detection of a silent connection.
    pub max_inquire_backoff: Duration,
    /// Initial backoff after the resource manager fails to finish a branch.
    pub finish_backoff: Duration,
    /// Maximum backoff between attempts to finish a branch.
    pub max_finish_backoff: Duration,
    /// Interval between listings of a database's prepared branches.
    pub list_interval: Duration,
    /// Time for which a branch must be reported as unknown before it is a hazard. Two listings must also omit
    /// it.
    pub hazard_timeout: Duration,
    /// Time in doubt after which a warning is logged, and the interval at which it repeats.
    pub in_doubt_warning_interval: Duration,
    pub max_decided_gtids: usize,
}

impl SessionConfig {
    #[must_use]
    pub fn new(addresses: Vec<String>) -> Self {
        Self {
            addresses,
            is_tool: false,
            connect_backoff: Duration::from_millis(10),
            max_connect_backoff: Duration::from_millis(100),
            attach_timeout: Duration::from_secs(2),
            response_timeout: Duration::from_secs(3),
            ping_interval: Some(Duration::from_millis(150)),
            outage_grace: Duration::from_secs(5),
            max_pending_requests: 8192,
            max_branches: 65_536,
            inquire_backoff: Duration::from_secs(1),
            max_inquire_backoff: Duration::from_secs(5),
            finish_backoff: Duration::from_millis(100),
            max_finish_backoff: Duration::from_secs(3),
            list_interval: Duration::from_secs(2),
            hazard_timeout: Duration::from_secs(10),
            in_doubt_warning_interval: Duration::from_secs(60),
            max_decided_gtids: 65_536,
        }
    }
}
