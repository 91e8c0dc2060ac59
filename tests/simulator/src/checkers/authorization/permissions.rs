//! Which role may send which request, and what a request must own. This deliberately does not use the core's
//! table, or a mistake in it would be compared with itself.

use synod_proto::auth::Role::{self, Operator, ReadOnly, Service};
use synod_proto::command::{Decide, Proposal};
use synod_proto::ids::{FencingToken, LeaseId, ResourceId};
use synod_proto::locks::{ListKind, LockCommand, LockServiceRequest};
use synod_proto::session::{AbortKind, SessionRequest};

const READERS: &[Role] = &[Service, Operator, ReadOnly];
const OWNERS: &[Role] = &[Service, Operator];
const INSPECTORS: &[Role] = &[Operator, ReadOnly];

pub(super) fn role_permits(role: Role, request: &SessionRequest) -> bool {
    let roles: &[Role] = match request {
        SessionRequest::Attach {
            instance: Some(_), ..
        } => &[Service],
        SessionRequest::Attach { resources, .. } if resources.is_empty() => READERS,
        SessionRequest::Outcome { .. } | SessionRequest::AwaitDelivery { .. } => READERS,
        SessionRequest::Attach { .. }
        | SessionRequest::Inquire { .. }
        | SessionRequest::Acknowledge { .. }
        | SessionRequest::Hazard { .. }
        | SessionRequest::Loss(_)
        | SessionRequest::Proved { .. } => OWNERS,
        SessionRequest::PrepareAndDecide { .. }
        | SessionRequest::Voted(_)
        | SessionRequest::Progress(_)
        | SessionRequest::Waiting(_)
        | SessionRequest::Claimed(_)
        | SessionRequest::MessagesDelivered { .. } => &[Service],
        SessionRequest::Decide { command, .. } => match Decide::decode(command).map(|one| one.proposal) {
            Ok(Proposal::Abort { cause, .. }) => match cause.kind {
                AbortKind::Operator => &[Operator],
                AbortKind::Deadline | AbortKind::LockLost | AbortKind::InitiatorLost => &[],
                _ => &[Service],
            },
            _ => &[Service],
        },
        SessionRequest::List { .. }
        | SessionRequest::ListInDoubt { .. }
        | SessionRequest::ListHistory { .. } => INSPECTORS,
        SessionRequest::Intervene { .. } => &[Operator],
        SessionRequest::Locks { body, .. } => match body {
            LockServiceRequest::Command(LockCommand::Expire(..)) => &[],
            LockServiceRequest::Command(LockCommand::ForceRelease(_)) => &[Operator],
            LockServiceRequest::Command(_) | LockServiceRequest::KeepAlive(_) => OWNERS,
            LockServiceRequest::List { what, .. } if *what != ListKind::Values => INSPECTORS,
            LockServiceRequest::List { .. }
            | LockServiceRequest::Get(_)
            | LockServiceRequest::Watch { .. } => READERS,
        },
    };
    roles.contains(&role)
}

/// Returns the databases that the request acts for.
pub(super) fn databases(request: &SessionRequest) -> Vec<ResourceId> {
    match request {
        SessionRequest::Attach { resources, .. } => resources.iter().map(|database| database.id).collect(),
        SessionRequest::Voted(voted) => vec![voted.resource],
        SessionRequest::Loss(report) => vec![report.resource],
        SessionRequest::Waiting(report) => vec![report.resource],
        SessionRequest::Progress(progress) => {
            progress.lock_wait.iter().map(|(resource, _)| *resource).collect()
        }
        SessionRequest::Inquire { resource, .. }
        | SessionRequest::Acknowledge { resource, .. }
        | SessionRequest::Hazard { resource, .. }
        | SessionRequest::MessagesDelivered { resource, .. }
        | SessionRequest::Proved { resource, .. } => vec![*resource],
        _ => Vec::new(),
    }
}

/// Returns the lease that the request uses.
pub(super) fn lease(request: &SessionRequest) -> Option<LeaseId> {
    match request {
        SessionRequest::Claimed(report) => Some(report.lease),
        SessionRequest::Locks {
            body: LockServiceRequest::KeepAlive(id),
            ..
        } => Some(*id),
        SessionRequest::Locks {
            body: LockServiceRequest::Command(change),
            ..
        } => lease_of_command(change),
        _ => None,
    }
}

pub(super) fn lease_of_command(change: &LockCommand) -> Option<LeaseId> {
    match change {
        LockCommand::Grant(grant) => Some(grant.lease),
        LockCommand::Claim(claim) => Some(claim.lease),
        LockCommand::Revoke(id) | LockCommand::Release(id, _) | LockCommand::Expire(id, _) => Some(*id),
        LockCommand::ForceRelease(_) | LockCommand::Put(_) => None,
    }
}

/// Returns the fencing tokens that the request relies on.
pub(super) fn tokens(request: &SessionRequest) -> Vec<FencingToken> {
    match request {
        SessionRequest::Decide { command, .. } | SessionRequest::PrepareAndDecide { command, .. } => {
            let required_locks = Decide::decode(command).map(|decide| decide.required_locks);
            required_locks.iter().flatten().map(|lock| lock.token).collect()
        }
        SessionRequest::Locks {
            body: LockServiceRequest::Command(LockCommand::Put(put)),
            ..
        } => Vec::from_iter(put.token),
        _ => Vec::new(),
    }
}
