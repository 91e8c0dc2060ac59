//! Events and processes of the transaction model.

use std::fmt;
use synod_participant_core::transaction::CallVotes;
use synod_proto::ids::{CallId, UnixMillis};
use synod_proto::session::{SessionRequest, SessionResponse};

/// The wall-clock time before the deadline. It is constant until the deadline passes.
pub const BEGIN: UnixMillis = UnixMillis(1_800_000_000_000);
pub const DEADLINE: UnixMillis = BEGIN.plus(10);
/// The wall-clock time after the deadline. Replicas trust this jump, since it is shorter than a heartbeat
/// interval.
pub const LATE: UnixMillis = BEGIN.plus(20);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ProcessRole {
    /// The coordinator, including all of its replicas.
    Coordinator,
    Initiator,
    /// The participant that is debited.
    Debit,
    /// The participant that is credited.
    Credit,
}

impl ProcessRole {
    /// All processes, in the order of a state's words.
    pub const ALL: [Self; 4] = [Self::Coordinator, Self::Initiator, Self::Debit, Self::Credit];
    pub const PARTICIPANTS: [Self; 2] = [Self::Debit, Self::Credit];

    /// Returns the position in [`ProcessRole::ALL`].
    pub const fn index(self) -> usize {
        self as usize
    }
}

/// Durability of a request's log entry when the leader crashes while handling it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum EntryDurability {
    /// Not on any disk.
    Nowhere,
    /// On the leader's disk only.
    OwnDisk,
    /// On the disks of the leader and one follower.
    OneFollower,
}

/// An event of the transaction model. A request, response, call or reply in flight is represented by the
/// event of its arrival.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum TransactionEvent {
    /// A session's request reaches the leader.
    Request {
        from: ProcessRole,
        connection: u64,
        request: SessionRequest,
    },
    /// A request reaches the leader, which crashes while handling it; a new leader takes over.
    RequestWithCrash {
        request_event: Box<TransactionEvent>,
        /// Durability of the request's entry at the crash.
        durability: EntryDurability,
    },
    /// The leader crashes, a new leader takes over, and the crashed replica restarts.
    LeaderCrash,
    /// The replicas' clocks pass the deadline.
    DeadlinePasses,
    /// The coordinator's timers fire until it sends something or has nothing left to retry.
    CoordinatorTimers,
    /// A response from the coordinator reaches a session.
    Response {
        to: ProcessRole,
        connection: u64,
        response: SessionResponse,
    },
    /// A session's stream has closed.
    Lost { to: ProcessRole, connection: u64 },
    /// A business call reaches its participant; repeatedly if the transport retries or hedges it.
    Call { to: ProcessRole, call: CallId },
    /// The response to a call reaches the initiator.
    Reply {
        call: CallId,
        /// The response, including its vote.
        reply: CallVotes,
    },
    /// The next timer of this process's session fires.
    Timer(ProcessRole),
    /// Enough time passes for every timer of this process's session to fire.
    AllTimers(ProcessRole),
    /// The process crashes and recovers from its database.
    Crash(ProcessRole),
    /// The application requests the commit.
    Commit,
    /// The application aborts the transaction.
    Abandon,
}

impl TransactionEvent {
    pub fn role(&self) -> ProcessRole {
        match self {
            Self::Request { .. }
            | Self::RequestWithCrash { .. }
            | Self::LeaderCrash
            | Self::DeadlinePasses
            | Self::CoordinatorTimers => ProcessRole::Coordinator,
            Self::Response { to, .. } | Self::Lost { to, .. } | Self::Call { to, .. } => *to,
            Self::Reply { .. } | Self::Commit | Self::Abandon => ProcessRole::Initiator,
            Self::Timer(role) | Self::AllTimers(role) | Self::Crash(role) => *role,
        }
    }
}

impl fmt::Display for TransactionEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Request {
                from,
                connection,
                request,
            } => match request {
                SessionRequest::Decide { request, command, .. } => {
                    let proposal =
                        synod_proto::command::Decide::decode(command).map(|decide| decide.proposal);
                    write!(
                        f,
                        "{from:?}#{connection} -> coordinator: request {request:?} Decide {proposal:?}"
                    )
                }
                request => write!(f, "{from:?}#{connection} -> coordinator: {request:?}"),
            },
            Self::RequestWithCrash {
                request_event,
                durability,
            } => {
                write!(
                    f,
                    "{request_event}; the leader crashes while handling it (durability: {durability:?})"
                )
            }
            Self::Response {
                to,
                connection,
                response,
            } => write!(f, "coordinator -> {to:?}#{connection}: {response:?}"),
            Self::Lost { to, connection } => write!(f, "{to:?}#{connection} is closed"),
            Self::Call { to, call } => write!(f, "initiator -> {to:?}: call {call:?}"),
            Self::Reply { call, reply } => write!(f, "response to call {call:?} -> initiator: {reply:?}"),
            event => write!(f, "{event:?}"),
        }
    }
}
