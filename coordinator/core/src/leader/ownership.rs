//! Ownership checks: a service acts only for its own databases (T20), and an identity uses only its own
//! leases (T21). The sender's role has already been checked; see [`authorization`](crate::authorization).
//!
//! The checks read the applied state, but a command takes effect later, after those in flight. Each check
//! therefore says how it covers that window. A client without TLS has no identity and passes all of them.

use super::reads::ReadQuery;
use super::{LeaderContext, LeaderState};
use crate::authorization::{Action, Caller, Denial};
use crate::state_machine::StateMachine;
use crate::state_machine::locks::LockTable;
use alloc::collections::BTreeMap;
use alloc::collections::btree_map::Entry;
use alloc::format;
use synod_proto::auth::{Identity, Principal, Role};
use synod_proto::command::RequiredLock;
use synod_proto::ids::{FencingToken, LeaseId, RequestId, ResourceId, SessionId};
use synod_proto::locks::{LockCommand, LockName, LockServiceRequest};
use synod_proto::session::SessionRequest;

/// The owners of the leases whose grants are proposed but not applied, with the number of such grants. Without
/// them, another identity's command could follow a grant into the log while the lease has no owner yet.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct PendingGrants(BTreeMap<LeaseId, (Identity, usize)>);

impl PendingGrants {
    pub(super) fn insert(&mut self, lease: LeaseId, owner: Identity) {
        self.0.entry(lease).or_insert((owner, 0)).1 += 1;
    }

    pub(super) fn remove(&mut self, lease: LeaseId) {
        if let Entry::Occupied(mut entry) = self.0.entry(lease) {
            entry.get_mut().1 -= 1;
            if entry.get().1 == 0 {
                entry.remove();
            }
        }
    }
}

impl LeaderState {
    /// Checks that the databases or the lease that a request names are the sender's. The locks that a commit
    /// requires are checked after decoding it, by [`check_required_locks`].
    pub(super) fn check_ownership(
        &self,
        machine: &StateMachine,
        (session, principal): Caller<'_>,
        request: &SessionRequest,
    ) -> Result<(), Denial> {
        let action = Action::of(request);
        let resource = match request {
            SessionRequest::Attach { resources, .. } => {
                return check_attach(machine, principal, resources.iter().map(|database| database.id));
            }
            SessionRequest::Locks { body, .. } => return self.check_lease(machine.locks(), principal, body),
            SessionRequest::Claimed(report) => {
                // Only the identity that may renew a lease may report its claims.
                let renewal = LockServiceRequest::KeepAlive(report.lease);
                return self.check_lease(machine.locks(), principal, &renewal);
            }
            SessionRequest::Voted(vote) => vote.resource,
            SessionRequest::Loss(report) => report.resource,
            SessionRequest::Waiting(report) => report.resource,
            SessionRequest::Progress(progress) => match progress.lock_wait {
                Some((resource, _)) => resource,
                None => return Ok(()),
            },
            SessionRequest::Inquire { resource, .. }
            | SessionRequest::Acknowledge { resource, .. }
            | SessionRequest::Hazard { resource, .. }
            | SessionRequest::MessagesDelivered { resource, .. }
            | SessionRequest::Proved { resource, .. } => *resource,
            SessionRequest::Decide { .. }
            | SessionRequest::PrepareAndDecide { .. }
            | SessionRequest::Outcome { .. }
            | SessionRequest::AwaitDelivery { .. }
            | SessionRequest::Intervene { .. }
            | SessionRequest::List { .. }
            | SessionRequest::ListInDoubt { .. }
            | SessionRequest::ListHistory { .. } => return Ok(()),
        };
        let is_attached = || self.deliveries.sessions_of(resource).contains(&session);
        check_database(machine, principal, action, resource, is_attached)
    }

    /// Checks that the lease or fencing token in a request to the lock service is the sender's.
    pub(super) fn check_lease(
        &self,
        locks: &LockTable,
        principal: &Principal,
        request: &LockServiceRequest,
    ) -> Result<(), Denial> {
        let Principal::Authenticated(subject) = principal else {
            return Ok(());
        };
        let lease = match request {
            LockServiceRequest::KeepAlive(lease) => *lease,
            LockServiceRequest::Command(command) => match command {
                LockCommand::Grant(grant) => grant.lease,
                LockCommand::Claim(claim) => claim.lease,
                LockCommand::Revoke(lease)
                | LockCommand::Release(lease, _)
                | LockCommand::Expire(lease, _) => *lease,
                LockCommand::Put(put) => {
                    let check = |token| check_token(locks, principal, Action::WriteValues, &put.name, token);
                    return put.token.map_or(Ok(()), check);
                }
                LockCommand::ForceRelease(_) => return Ok(()),
            },
            LockServiceRequest::Get(_)
            | LockServiceRequest::Watch { .. }
            | LockServiceRequest::List { .. } => {
                return Ok(());
            }
        };
        let applied = locks.lease(lease).map(|state| state.owner.as_ref());
        let pending = self.pending_grants.0.get(&lease).map(|(owner, _)| Some(owner));
        // A lease that was granted without TLS has no owner, so it can only expire.
        let is_own = |owner: Option<&Identity>| owner.is_some_and(|owner| subject.is(owner));
        if applied.is_none_or(is_own) && pending.is_none_or(is_own) {
            return Ok(());
        }
        let reason = format!("lease {lease} was not granted to this identity; request a new lease");
        Err(Denial::new(subject, Action::UseLease, &reason))
    }

    /// Denies a request because of an ownership check. A deposed leader may not know the latest owner or
    /// fencing token, and a denial is final, so the response waits until a quorum has confirmed leadership.
    pub(super) fn deny(
        &mut self,
        cx: &mut LeaderContext<'_>,
        session: SessionId,
        request: Option<RequestId>,
        denial: Denial,
    ) {
        let rejection = cx.effects.deny(session, denial);
        if let Some(request) = request {
            self.read(cx, (session, request), ReadQuery::Rejected(rejection));
        }
    }

    /// Detaches the sessions that may no longer serve a database, because its owner has changed. They are
    /// also closed: their clients then attach again, and so learn which databases they still serve.
    pub(super) fn detach_foreign_sessions(&mut self, cx: &mut LeaderContext<'_>, resource: ResourceId) {
        for session in self.deliveries.sessions_of(resource).to_vec() {
            let is_permitted = self
                .clients
                .get(&session)
                .is_some_and(|client| check_attach(cx.machine, &client.principal, [resource]).is_ok());
            if !is_permitted {
                self.deliveries.detach(session, resource);
                cx.effects.close_session(session);
            }
        }
    }
}

/// Checks that the principal may attach these databases. Two identities can both pass while a database has no
/// owner, so an attachment that goes through the log is checked again once it is applied.
pub(super) fn check_attach(
    machine: &StateMachine,
    principal: &Principal,
    resources: impl IntoIterator<Item = ResourceId>,
) -> Result<(), Denial> {
    let check = |resource| check_database(machine, principal, Action::AttachDatabase, resource, || true);
    resources.into_iter().try_for_each(check)
}

/// Checks that the principal may act for a database: as its owner, as an operator, or, while it has no owner,
/// through a session that is attached to it.
pub(crate) fn check_database(
    machine: &StateMachine,
    principal: &Principal,
    action: Action,
    resource: ResourceId,
    is_attached: impl FnOnce() -> bool,
) -> Result<(), Denial> {
    let Principal::Authenticated(subject) = principal else {
        return Ok(());
    };
    let owner = machine.databases().owner(resource);
    if subject.role() == Role::Operator || owner.map_or_else(is_attached, |owner| subject.is(owner)) {
        return Ok(());
    }
    let database = machine.databases().get(resource);
    let reason = match owner {
        Some(owner) => format!(
            "database {database} belongs to {owner}; use that identity's certificate, or have an operator \
             run `synod database set-owner`"
        ),
        None => format!("the session has not attached database {database}"),
    };
    Err(Denial::new(subject, action, &reason))
}

/// Checks that the locks that a commit requires are not held by another identity.
pub(super) fn check_required_locks(
    locks: &LockTable,
    principal: &Principal,
    required: &[RequiredLock],
) -> Result<(), Denial> {
    let check = |lock: &RequiredLock| check_token(locks, principal, Action::Commit, &lock.name, lock.token);
    required.iter().try_for_each(check)
}

/// Checks that a fencing token is not another identity's. Tokens are predictable, so one that is not issued yet
/// is denied too: a claim in flight may receive it. A token whose hold has ended passes, because it never
/// becomes valid again and the state machine reports that.
fn check_token(
    locks: &LockTable,
    principal: &Principal,
    action: Action,
    name: &LockName,
    token: FencingToken,
) -> Result<(), Denial> {
    let Principal::Authenticated(subject) = principal else {
        return Ok(());
    };
    let is_permitted = match locks.lease_of_hold(name, token) {
        Some(lease) => lease.owner.as_ref().is_some_and(|owner| subject.is(owner)),
        None => token.0 <= locks.last_version().0,
    };
    if is_permitted {
        return Ok(());
    }
    let reason =
        format!("token {token} of the lock `{name}` was not issued to this identity; acquire the lock first");
    Err(Denial::new(subject, action, &reason))
}
