//! The permission table: which roles may perform which actions (T19).
//!
//! A replica checks every session request against the table before anything else, and the gRPC services do the
//! same for the RPCs that bypass sessions. What depends on the state, namely who owns a database or a lease,
//! is checked in `leader/ownership.rs`. The state machine checks nothing: roles are local configuration, so
//! replicas that consulted them in `apply` would diverge.

use alloc::format;
use alloc::string::{String, ToString as _};
use alloc::vec::Vec;
use synod_proto::auth::{Identity, Principal, Role, Subject};
use synod_proto::command::{Decide, Proposal};
use synod_proto::ids::SessionId;
use synod_proto::locks::{ListKind, LockCommand, LockServiceRequest};
use synod_proto::session::{AbortKind, OperatorAction, SessionRequest};
use synod_proto::text::AuditInfo;

/// The session that sent a request, and its principal.
pub(crate) type Caller<'a> = (SessionId, &'a Principal);

/// An operation that requires a permission.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Action {
    /// Read the part of a replica's status that locates the leader.
    FindLeader,
    /// Read all of a replica's status.
    ReadStatus,
    OpenSession,
    /// Attach as an instance of a service. Any other role would prepare branches that it cannot commit.
    RunTransactions,
    /// Query or await the outcome of a transaction by its gtid.
    QueryOutcome,
    ReadValues,
    /// Send an encoded proposal. Once decoded, it also needs the permission for [its own](Self::of_proposal)
    /// action.
    Propose,
    Commit,
    Abort,
    Vote,
    AttachDatabase,
    Inquire,
    Acknowledge,
    ReportHazard,
    /// Complete a query for commit markers after a restore.
    Prove,
    /// Grant, renew or revoke a lease, or claim or release locks under it.
    UseLease,
    WriteValues,
    ListTransactions,
    /// List locks or leases.
    ListLocks,
    ListAuditRecords,
    /// Abort, commit or settle a transaction manually.
    Resolve,
    ForceRelease,
    SetOwner,
    ConfirmClocks,
    ChangeMembers,
    Backup,
    EndRestore,
    /// Propose what only the leader itself may: a lease's expiry, or an abort with one of its causes.
    ActAsLeader,
}

/// A request that was denied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Denial {
    pub identity: Identity,
    pub action: Action,
    /// The message for the client: who was denied what, and why.
    pub text: String,
}

impl Action {
    /// The permission table: the action's name in messages, and the roles that may perform it.
    const fn row(self) -> (&'static str, &'static [Role]) {
        use Role::{Operator, ReadOnly, Replica, Service};
        match self {
            Self::FindLeader => ("find the leader", &[Replica, Service, Operator, ReadOnly]),
            Self::ReadStatus => ("read the status", &[Replica, Operator, ReadOnly]),
            Self::OpenSession => ("open a session", &[Service, Operator, ReadOnly]),
            Self::RunTransactions => ("run transactions", &[Service]),
            Self::QueryOutcome => ("query an outcome", &[Service, Operator, ReadOnly]),
            Self::ReadValues => ("read values", &[Service, Operator, ReadOnly]),
            Self::Propose => ("propose an outcome", &[Service, Operator]),
            Self::Commit => ("propose a commit", &[Service]),
            Self::Abort => ("propose an abort", &[Service]),
            Self::Vote => ("vote", &[Service]),
            Self::AttachDatabase => ("attach a database", &[Service, Operator]),
            Self::Inquire => ("inquire about a branch", &[Service, Operator]),
            Self::Acknowledge => ("acknowledge a branch", &[Service, Operator]),
            Self::ReportHazard => ("report a hazard", &[Service, Operator]),
            Self::Prove => ("report commit markers", &[Service, Operator]),
            Self::UseLease => ("use a lease", &[Service, Operator]),
            Self::WriteValues => ("write a value", &[Service, Operator]),
            Self::ListTransactions => ("list transactions", &[Operator, ReadOnly]),
            Self::ListLocks => ("list locks and leases", &[Operator, ReadOnly]),
            Self::ListAuditRecords => ("read the audit log", &[Operator, ReadOnly]),
            Self::Resolve => ("resolve a transaction", &[Operator]),
            Self::ForceRelease => ("force-release a lock", &[Operator]),
            Self::SetOwner => ("change a database's owner", &[Operator]),
            Self::ConfirmClocks => ("confirm the clocks", &[Operator]),
            Self::ChangeMembers => ("change the members", &[Operator]),
            Self::Backup => ("take a backup", &[Operator]),
            Self::EndRestore => ("end a restore", &[Operator]),
            Self::ActAsLeader => ("propose a command that is reserved for the leader", &[]),
        }
    }

    /// Returns the action's name, such as "take a backup".
    #[must_use]
    pub const fn name(self) -> &'static str {
        self.row().0
    }

    /// Returns the action that a request performs.
    #[must_use]
    pub fn of(request: &SessionRequest) -> Self {
        match request {
            SessionRequest::Attach {
                instance: Some(_), ..
            }
            | SessionRequest::MessagesDelivered { .. }
            | SessionRequest::Waiting(_)
            | SessionRequest::Claimed(_)
            | SessionRequest::Progress(_) => Self::RunTransactions,
            SessionRequest::Attach { resources, .. } if resources.is_empty() => Self::OpenSession,
            SessionRequest::Attach { .. } => Self::AttachDatabase,
            SessionRequest::Decide { .. } => Self::Propose,
            SessionRequest::PrepareAndDecide { .. } => Self::Commit,
            SessionRequest::Voted(_) => Self::Vote,
            SessionRequest::Inquire { .. } => Self::Inquire,
            SessionRequest::Acknowledge { .. } => Self::Acknowledge,
            SessionRequest::Hazard { .. } | SessionRequest::Loss(_) => Self::ReportHazard,
            SessionRequest::Proved { .. } => Self::Prove,
            SessionRequest::Outcome { .. } | SessionRequest::AwaitDelivery { .. } => Self::QueryOutcome,
            SessionRequest::List { .. }
            | SessionRequest::ListInDoubt { .. }
            | SessionRequest::ListHistory { .. } => Self::ListTransactions,
            SessionRequest::Intervene { action, .. } => match action {
                OperatorAction::Settle(_) | OperatorAction::CommitLost(_) => Self::Resolve,
                OperatorAction::ConfirmClocks => Self::ConfirmClocks,
                OperatorAction::EndRestore => Self::EndRestore,
                OperatorAction::ChangeMember(..) => Self::ChangeMembers,
                OperatorAction::SetOwner(..) => Self::SetOwner,
            },
            SessionRequest::Locks { body, .. } => Self::of_lock_request(body),
        }
    }

    /// Returns the action that a request to the lock service performs.
    #[must_use]
    pub const fn of_lock_request(request: &LockServiceRequest) -> Self {
        match request {
            LockServiceRequest::Command(command) => match command {
                LockCommand::Grant(_)
                | LockCommand::Revoke(_)
                | LockCommand::Claim(_)
                | LockCommand::Release(..) => Self::UseLease,
                LockCommand::Put(_) => Self::WriteValues,
                LockCommand::ForceRelease(_) => Self::ForceRelease,
                LockCommand::Expire(..) => Self::ActAsLeader,
            },
            LockServiceRequest::KeepAlive(_) => Self::UseLease,
            LockServiceRequest::Get(_) | LockServiceRequest::Watch { .. } => Self::ReadValues,
            LockServiceRequest::List { what, .. } => match what {
                ListKind::Values => Self::ReadValues,
                ListKind::Locks | ListKind::Leases => Self::ListLocks,
            },
        }
    }

    /// Returns the action that a decoded proposal performs.
    #[must_use]
    pub const fn of_proposal(decide: &Decide) -> Self {
        match &decide.proposal {
            Proposal::Commit { .. } => Self::Commit,
            Proposal::Abort { cause, .. } => match cause.kind {
                AbortKind::Requested
                | AbortKind::VotedAbort
                | AbortKind::RollbackOnly
                | AbortKind::Dropped => Self::Abort,
                AbortKind::Operator => Self::Resolve,
                // The kinds that the leader reports. A new kind is denied to clients until it is listed above.
                _ => Self::ActAsLeader,
            },
        }
    }
}

/// Checks that the principal's role permits the action. Allocates only for a denial.
///
/// # Errors
/// Returns the denial, which the caller must log.
pub fn authorize(principal: &Principal, action: Action) -> Result<(), Denial> {
    let Principal::Authenticated(subject) = principal else {
        return Ok(());
    };
    let (role, permitted) = (subject.role(), action.row().1);
    if permitted.contains(&role) {
        return Ok(());
    }
    let permitted: Vec<String> = permitted.iter().map(Role::to_string).collect();
    let reason = match permitted.is_empty() {
        true => "no role permits that".to_string(),
        false => format!(
            "it has the role {role}; use a certificate with the role {}",
            permitted.join(" or ")
        ),
    };
    Err(Denial::new(subject, action, &reason))
}

/// Replaces the author of an operator action with the authenticated identity (T22). An operator's abort is
/// encoded, so `leader/proposals.rs` does this after decoding it.
pub(crate) fn stamp_author(principal: &Principal, request: &mut SessionRequest) {
    let audit_info: &mut AuditInfo = match request {
        SessionRequest::Intervene { audit_info, .. } => audit_info,
        SessionRequest::Locks {
            body: LockServiceRequest::Command(LockCommand::ForceRelease(release)),
            ..
        } => &mut release.audit_info,
        _ => return,
    };
    if let Principal::Authenticated(subject) = principal {
        audit_info.author = subject.identity().to_string();
    }
}

impl Denial {
    pub(crate) fn new(subject: &Subject, action: Action, reason: &str) -> Self {
        let identity = subject.identity().clone();
        let text = format!("{identity} may not {}: {reason}", action.name());
        Self {
            identity,
            action,
            text,
        }
    }
}
