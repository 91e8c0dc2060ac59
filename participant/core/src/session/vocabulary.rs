//! What goes into a [`Session`](super::Session) and what comes out.

use crate::store::{self, BranchContext, InDoubtBranch, Watermark};
use alloc::string::String;
use alloc::vec::Vec;
use bytes::Bytes;
use core::fmt;
use core::time::Duration;
use synod_proto::database::Database;
use synod_proto::ids::{BranchId, Gtid, InstanceId, Lineage, OpenToken, ResourceId};
use synod_proto::locks::{self, Ask};
use synod_proto::session::{
    BranchVote, Decision, OpenBranch, Outcome, Refusal, Request, Response, TransactionStatus,
};
use synod_proto::time::Timestamp;

/// One attempt at a stream to one replica; never reused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionId(pub u64);

/// The driver's number for a question, carried by its answer; never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub u64);

/// What a caller asks of the coordinator.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Question {
    /// Propose an outcome: an encoded `Decide`.
    Decide {
        gtid: Gtid,
        /// The command, byte for byte what will enter the log.
        command: Bytes,
    },
    /// Have these open branches prepared, and then propose to commit them with those that the command names.
    PrepareAndDecide {
        gtid: Gtid,
        /// The command, without the open branches.
        command: Bytes,
        open: Vec<OpenBranch>,
    },
    Outcome(Gtid),
    /// Wait until every branch of this committed transaction has acknowledged.
    AwaitDelivery {
        gtid: Gtid,
        /// How many branches its commit names. If this process is applying as many, it need not ask the coordinator.
        branch_count: usize,
    },
    /// About leases, locks and values.
    Locks(Ask),
}

/// The answer to a [`Question`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    Recorded(Decision),
    Status(TransactionStatus),
    /// Every branch has acknowledged.
    Delivered,
    Locks(locks::Answer),
    /// There is no answer. The failure says whether anything was done.
    Failed(Failure),
}

impl Reply {
    /// # Errors
    /// No outcome was told. After [`Failure::Unanswered`] only the log says whether there will be one.
    pub fn decision(self) -> Result<Decision, Failure> {
        match self {
            Self::Recorded(decision) => Ok(decision),
            other => Err(other.failure()),
        }
    }

    /// # Errors
    /// Nobody has answered.
    pub fn status(self) -> Result<TransactionStatus, Failure> {
        match self {
            Self::Status(status) => Ok(status),
            other => Err(other.failure()),
        }
    }

    /// # Errors
    /// Nobody has answered.
    pub fn delivered(self) -> Result<(), Failure> {
        match self {
            Self::Delivered => Ok(()),
            other => Err(other.failure()),
        }
    }

    /// # Errors
    /// Nobody has answered.
    pub fn locks(self) -> Result<locks::Answer, Failure> {
        match self {
            Self::Locks(answer) => Ok(answer),
            other => Err(other.failure()),
        }
    }

    fn failure(self) -> Failure {
        match self {
            Self::Failed(failure) => failure,
            // The answer does not fit the question, so nothing is known.
            Self::Recorded(_) | Self::Status(_) | Self::Delivered | Self::Locks(_) => Failure::Unanswered {
                last: String::from("an answer of another kind"),
            },
        }
    }
}

/// Why a question has no answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// Too many questions are waiting in this process: back off. Nothing was sent.
    Overloaded { limit: usize },
    /// The coordinator refused the question, and every other send of it was refused as well: nothing was done.
    Refused(Refusal),
    /// The patience ended, and no replica may still hold the question: nothing was done.
    NotHandedOver {
        /// The last thing that was seen of the coordinator.
        last: String,
    },
    /// The patience ended after the question was sent: what it asks for may or may not have been done.
    Unanswered {
        /// The last thing that was seen of the coordinator.
        last: String,
    },
    /// The session was shut down before. Nothing was sent.
    Closed,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// The stream that [`Effect::Connect`] asked for is open.
    Opened { connection: ConnectionId },
    /// The stream ended, or could not be opened. Comes once per connection.
    Lost {
        connection: ConnectionId,
        reason: String,
    },
    Received {
        connection: ConnectionId,
        response: Response,
        /// The leader's address, where a refusal names one (`host:port`).
        leader: Option<String>,
    },
    Ask {
        /// Goes into the answer.
        ticket: Ticket,
        question: Question,
        patience: Duration,
    },
    /// The caller of this ticket no longer waits. A question that may change something goes on without it.
    Abandon { ticket: Ticket },
    /// This process serves this database from now on, and waits for its attachment. The lineage was compared.
    Attach {
        /// The database's id and name.
        resource: Database,
        /// How many restores of the coordinator the database knows of.
        restore_count: u32,
    },
    /// The answer to [`Effect::NoteRestore`]: the database has stored this number. After a failure there is no answer.
    RestoreNoted {
        resource: ResourceId,
        restore_count: u32,
    },
    /// Work on a branch begins in this process.
    Started { branch: BranchId },
    /// The store has prepared the branch durably: its vote may leave.
    Prepared {
        resource: ResourceId,
        context: BranchContext,
        /// The proof of its vote.
        proof: u64,
    },
    /// This process holds open branches from now on. The session tells the coordinator.
    Introduce { instance: InstanceId },
    /// The answer to [`Effect::Prepare`].
    Voted(BranchVote),
    /// The work of a branch that did not prepare is over and rolled back (or was read-only).
    Ended { branch: BranchId },
    /// The answer to [`Effect::List`]; `None` if the store could not tell.
    Listed {
        resource: ResourceId,
        /// Its prepared branches: of this process, of earlier ones, and of others that share the database.
        branches: Option<Vec<InDoubtBranch>>,
    },
    /// The answer to [`Effect::Finish`].
    Finished {
        branch: BranchId,
        outcome: Outcome,
        /// What the store answered, or how it failed. After a failure the branch is unchanged.
        finished: Result<store::Effect, String>,
    },
    /// The answer to [`Effect::Prove`]: these branches have committed. A store that cannot tell gives no answer.
    Proved {
        resource: ResourceId,
        question: u64,
        branches: Vec<BranchId>,
    },
    /// The coordinator has said where its replicas are, each as `host:port`.
    Located(Vec<String>),
    /// The process wants to end. The session answers every question now with what it knows; branches go on.
    Close,
    /// Time has passed: `next_timeout` was reached.
    Tick,
}

/// Something to do. A step's effects are done in their order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Close the stream, if there is one, and open one to this address.
    Connect {
        connection: ConnectionId,
        /// Its address, as a URI.
        address: String,
    },
    /// Close the stream; a later `Connect` follows.
    Disconnect { connection: ConnectionId },
    /// Hand this request to the current stream. From here on the request counts as handed over.
    Send(Request),
    /// Answer the caller of this ticket.
    Reply { ticket: Ticket, reply: Reply },
    /// Apply the outcome to the branch in its store, and report the answer. There is one at a time for each branch.
    Finish {
        branch: BranchId,
        resource: ResourceId,
        outcome: Outcome,
        /// The proof of the branch's vote, for a commit.
        proof: u64,
    },
    /// The coordinator asks for the vote of this open branch. Prepare the branch if the token and the count fit, and
    /// answer in any case.
    Prepare {
        branch: BranchId,
        resource: ResourceId,
        token: OpenToken,
        /// How many calls it must have run.
        call_count: u32,
    },
    /// Cancel the work on this branch: its transaction got its outcome without it.
    Cancel { branch: BranchId },
    /// Ask the store for its prepared branches.
    List { resource: ResourceId },
    /// Tell the store which proofs it may delete. Best effort: the coordinator repeats the watermark.
    Forget {
        resource: ResourceId,
        watermark: Watermark,
    },
    /// Ask the store which branches of these transactions have committed for sure.
    Prove {
        resource: ResourceId,
        /// Goes into the answer.
        question: u64,
        gtids: Vec<Gtid>,
    },
    /// Have the database store how often the coordinator was restored. The session waits for that.
    NoteRestore {
        resource: ResourceId,
        restore_count: u32,
    },
    /// The session is attached: this is the coordinator's lineage.
    Ready(Lineage),
    /// The coordinator knows this database for good: commits may name its branches. Comes once per attachment.
    Attached { resource: ResourceId },
    /// The coordinator does not take this database now. The session resolves its branches by inquiry, and offers the
    /// database again from time to time.
    AttachmentRefused { resource: ResourceId, refusal: Refusal },
    /// For the trace. Decides nothing.
    Notice(Notice),
    /// The input has changed nothing.
    Ignored(Ignored),
}

/// Something worth a line in the trace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    /// The stream ended or could not be opened.
    Lost { address: String, reason: String },
    /// A replica does not serve this process.
    Refused { address: String, refusal: Refusal },
    /// The replica at this address belongs to another coordinator than the one that this session met first.
    ForeignCoordinator {
        address: String,
        /// This session's lineage.
        expected: Lineage,
        /// The replica's lineage.
        found: Lineage,
    },
    /// A branch's outcome could not be applied; it will be tried again.
    FinishFailed {
        branch: BranchId,
        resource: ResourceId,
        text: String,
        again_at: Timestamp,
    },
    /// Branches have waited for their outcome for long. They lock rows, and make the database keep old versions of
    /// others.
    LongInDoubt {
        resource: ResourceId,
        /// The oldest.
        branch: BranchId,
        age_ms: u64,
        /// How many are in doubt in all.
        count: usize,
    },
    /// The store has lost a branch that must commit, or somebody has finished one against its transaction's outcome.
    Hazard {
        branch: BranchId,
        resource: ResourceId,
        text: String,
    },
    /// The coordinator told one outcome for a branch, and later the other. The first stands. This must never happen.
    Contradiction {
        branch: BranchId,
        resource: ResourceId,
        first: Outcome,
    },
}

/// Why an input changed nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ignored {
    /// The input is about a stream that was given up, or that never attached.
    StaleConnection,
    /// No question with this number waits: a late or repeated answer.
    UnknownRequest,
    /// The answer does not belong to this kind of question.
    WrongAnswer,
    /// No such database is attached here; another participant's session serves it.
    UnknownResource,
    UnknownBranch,
    /// The outcome of this branch is being applied at this moment.
    FinishInFlight,
    /// The branch waits until its next attempt is due.
    FinishScheduled,
    /// The branch is in doubt: only its outcome ends it.
    InDoubt,
    SameBranch,
    /// Too many branches are tracked; the coordinator delivers again.
    TooManyBranches,
    SameResource,
    /// The store could not list its branches; it is asked again.
    ListFailed,
    /// The coordinator has no outcome yet: the branch asks again.
    Undecided,
}

/// One unfinished branch, to be shown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unfinished {
    pub branch: BranchId,
    pub resource: ResourceId,
    /// How long ago it was prepared, in milliseconds, by the wall clocks of the two processes concerned. Where the
    /// store does not know that: how long ago its transaction began.
    pub age_ms: u64,
    /// The outcome, if it has been told and is not applied yet.
    pub told: Option<Outcome>,
    /// How many times the coordinator was asked.
    pub inquiry_count: u32,
    /// What is wrong, if the store has lost it.
    pub hazard: Option<String>,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Overloaded { limit } => write!(f, "{limit} requests are waiting in this process: back off"),
            Self::Refused(refusal) => write!(f, "the coordinator refused: {refusal}"),
            Self::NotHandedOver { last } => {
                write!(f, "no leader of the coordinator took the request ({last})")
            }
            Self::Unanswered { last } => write!(f, "the coordinator did not answer in time ({last})"),
            Self::Closed => f.write_str("the session was shut down"),
        }
    }
}

impl core::error::Error for Failure {}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Queues {
    /// Questions that wait for their answer, also those whose callers have gone.
    pub question_count: usize,
    pub branch_count: usize,
    pub settled_count: usize,
}

/// How a session behaves. Times are durations on the monotonic clock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// The replicas' addresses, as URIs; at least one.
    pub addresses: Vec<String>,
    /// The first delay before another replica is tried.
    pub connect_backoff: Duration,
    /// The longest such delay. A killed leader is replaced in about half a second, so this stays below that.
    pub connect_backoff_max: Duration,
    /// How long a replica may take to open and attach the stream.
    pub attach_timeout: Duration,
    /// A stream that is silent for this long while an answer is awaited is given up.
    pub silence_timeout: Duration,
    pub question_count_max: usize,
    pub branch_count_max: usize,
    /// How long after a prepare the session first asks for the outcome. Most outcomes come long before.
    pub inquire_backoff: Duration,
    pub inquire_backoff_max: Duration,
    /// The first delay after a store failed to finish a branch.
    pub finish_backoff: Duration,
    /// The longest such delay.
    pub finish_backoff_max: Duration,
    /// How often a store is asked for its prepared branches.
    pub list_interval: Duration,
    /// An "unknown" branch is a hazard if the store has said so for this long, and two listings lack the branch.
    pub unknown_patience: Duration,
    /// The trace reports a branch each time it has waited this long for its outcome.
    pub doubt_patience: Duration,
    pub settled_count_max: usize,
}

impl Config {
    #[must_use]
    pub fn new(addresses: Vec<String>) -> Self {
        Self {
            addresses,
            connect_backoff: Duration::from_millis(10),
            connect_backoff_max: Duration::from_millis(100),
            attach_timeout: Duration::from_secs(2),
            silence_timeout: Duration::from_secs(3),
            question_count_max: 8192,
            branch_count_max: 65_536,
            inquire_backoff: Duration::from_secs(1),
            inquire_backoff_max: Duration::from_secs(15),
            finish_backoff: Duration::from_millis(100),
            finish_backoff_max: Duration::from_secs(15),
            list_interval: Duration::from_secs(5),
            unknown_patience: Duration::from_secs(10),
            doubt_patience: Duration::from_secs(60),
            settled_count_max: 65_536,
        }
    }
}
