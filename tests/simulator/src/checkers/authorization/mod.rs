//! T19 to T22: a forbidden request has no effect and reveals nothing, owners change only through a first
//! attach or an operator, and authors are the authenticated identities.
//!
//! The checker has its own permission table, and derives the owners from the log. It checks that
//! each decided command was requested by a client that may do so, and that each response goes to a client that
//! may receive it. Effects that stay in the leader's memory are checked by [`check_no_effect`].

mod effects;
mod permissions;

pub use effects::check_no_effect;

use super::coverage::Coverage;
use super::log::LogChecker;
use super::{CheckKind, Violation, require};
use crate::host::{Host, HostOutput};
use crate::identities::{FORGED, FORGED_BRANCH};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use synod_coordinator_core::effects::{Notice, OutgoingResponse};
use synod_coordinator_core::entry;
use synod_coordinator_core::paxos::Slot;
use synod_coordinator_core::replica::ReplicaInput;
use synod_coordinator_core::state_machine::StateMachine;
use synod_proto::auth::{Identity, Principal, Role, Subject};
use synod_proto::command::{Command, Decide, Proposal};
use synod_proto::ids::{
    BranchId, ClaimId, FencingToken, Gtid, LeaseId, ReplicaId, RequestId, ResourceId, SessionId,
};
use synod_proto::locks::{LeaseGrant, LockCommand, LockServiceRequest, LockServiceResponse};
use synod_proto::session::{
    AbortCause, AbortKind, Decision, OperatorAction, Rejection, SessionRequest, SessionResponse,
};

/// The author of the clock confirmation that a leader issues after a restore.
const LEADER_AUTHOR: &str = "the leader";

/// The responses that a request may receive besides a rejection that reveals nothing.
#[derive(Clone, Debug)]
enum Entitlement {
    /// None, because the sender's role forbids the request.
    Nothing,
    /// `Attached`, if none of these databases is another identity's.
    Databases(Vec<ResourceId>),
    /// A renewal or a lock, if the lease was granted to the sender.
    Lease(LeaseId),
    /// Anything but success, because the request has another identity's fencing token.
    Failure,
}

#[derive(Debug)]
struct OwnedLease {
    owner: Identity,
    claims: BTreeSet<ClaimId>,
    /// Whether the entries being checked contain its expiry, which may or may not end it.
    may_have_ended: bool,
}

/// What clients have requested within their roles, by sender.
#[derive(Debug, Default)]
struct PermittedRequests {
    first_attaches: BTreeSet<(Identity, ResourceId)>,
    /// Encoded commands on leases.
    lease_commands: BTreeSet<(Identity, Bytes)>,
    /// The reasons of operator actions.
    reasons: BTreeSet<(String, String)>,
    owners: BTreeSet<(ResourceId, Identity)>,
}

#[derive(Debug, Default)]
pub struct AuthorizationChecker {
    subjects: BTreeMap<SessionId, Subject>,
    requested: PermittedRequests,
    /// Requests without an entry may receive any response.
    entitlements: BTreeMap<(SessionId, RequestId), Entitlement>,
    /// The database of each inquiry, and the lowest slot that its replica had applied when it arrived.
    inquiries: BTreeMap<(SessionId, BranchId), (ResourceId, Slot)>,
    /// The slot that each replica had applied after its last turn.
    applied: BTreeMap<ReplicaId, Slot>,
    checked_up_to: Slot,
    /// The owners of each database, by the slot that made them the owner.
    owners: BTreeMap<ResourceId, BTreeMap<Slot, Identity>>,
    leases: BTreeMap<LeaseId, OwnedLease>,
    /// Every lease that was ever granted, with its owner.
    granted: BTreeSet<(LeaseId, Identity)>,
}

impl AuthorizationChecker {
    /// Returns the checker for a cluster that is restored from this one's current state.
    pub fn restored(&self) -> Self {
        let current = |id: &ResourceId| Some((*id, [(Slot(0), self.owner(*id)?.clone())].into()));
        Self {
            owners: self.owners.keys().filter_map(current).collect(),
            ..Self::default()
        }
    }

    pub fn on_opened(&mut self, session: SessionId, subject: Subject) {
        self.subjects.insert(session, subject);
    }

    pub fn principal(&self, session: SessionId) -> Principal {
        Principal::Authenticated(self.subjects[&session].clone())
    }

    /// Returns a database's owner according to the log.
    pub fn owner(&self, resource: ResourceId) -> Option<&Identity> {
        self.owners.get(&resource)?.values().next_back()
    }

    /// Returns the databases that the subject owns according to the log.
    pub fn databases_of(&self, subject: &Subject) -> Vec<ResourceId> {
        let is_own = |id: &ResourceId| self.owner(*id) == Some(subject.identity());
        self.owners.keys().copied().filter(is_own).collect()
    }

    /// Returns whether a replica that has applied the whole log must deny the request.
    pub fn is_forbidden(&self, session: SessionId, request: &SessionRequest, log: &LogChecker) -> bool {
        let subject = &self.subjects[&session];
        let is_foreign = |owner: Option<&Identity>| owner.is_some_and(|owner| owner != subject.identity());
        let is_foreign_database = |id: &ResourceId| is_foreign(self.owner(*id));
        let lease = permissions::lease(request).and_then(|id| self.leases.get(&id));
        !permissions::role_permits(subject.role(), request)
            || subject.role() != Role::Operator
                && permissions::databases(request).iter().any(is_foreign_database)
            || is_foreign(lease.map(|lease| &lease.owner))
            || self.has_foreign_token(subject, request, log.reference())
    }

    fn has_foreign_token(&self, subject: &Subject, request: &SessionRequest, machine: &StateMachine) -> bool {
        let is_foreign = |token: &FencingToken| {
            self.leases.iter().any(|(id, lease)| {
                let has_token = |claim: &ClaimId| machine.locks().token_of(*id, *claim) == Some(*token);
                lease.owner != *subject.identity() && lease.claims.iter().any(has_token)
            })
        };
        permissions::tokens(request).iter().any(is_foreign)
    }

    // ---- requests ----

    /// Records a request as it is sent.
    pub(super) fn on_request(&mut self, session: SessionId, request: &SessionRequest, log: &LogChecker) {
        let subject = &self.subjects[&session];
        let entitlement = if !permissions::role_permits(subject.role(), request) {
            Some(Entitlement::Nothing)
        } else if self.has_foreign_token(subject, request, log.reference()) {
            Some(Entitlement::Failure)
        } else {
            self.requested.note(subject.identity(), request);
            match request {
                SessionRequest::Attach { .. } => {
                    Some(Entitlement::Databases(permissions::databases(request)))
                }
                _ => permissions::lease(request).map(Entitlement::Lease),
            }
        };
        if let Some((id, entitlement)) = request.id().zip(entitlement) {
            self.entitlements.insert((session, id), entitlement);
        }
    }

    /// Observes an input as it is queued for the replica.
    pub fn on_input(&mut self, host: &Host, input: &ReplicaInput) {
        if let ReplicaInput::Request { session, request, .. } = input
            && let SessionRequest::Inquire { branch, resource, .. } = request
            && let Some(replica) = host.replica()
        {
            let slot = replica.machine().applied_up_to();
            let (_, lowest) = self
                .inquiries
                .entry((*session, *branch))
                .or_insert((*resource, slot));
            *lowest = slot.min(*lowest);
        }
    }

    // ---- the log ----

    /// Checks the entries that were decided since the last call. Returns the commits that they record as
    /// delivered.
    pub(super) fn check_log(
        &mut self,
        log: &LogChecker,
        coverage: &mut Coverage,
    ) -> Result<Vec<Gtid>, Violation> {
        let mut delivered = Vec::new();
        if self.checked_up_to == log.decided_up_to() {
            return Ok(delivered);
        }
        for (slot, value) in log.values_after(self.checked_up_to) {
            let entry = entry::decode(value).ok().flatten();
            for command in entry.map(|entry| entry.commands).unwrap_or_default() {
                let checked = self.check_author(&command, coverage);
                let checked = checked.and_then(|()| self.apply(slot, &command, coverage));
                checked.map_err(|violation| Violation(format!("slot {slot}: {violation}: {command:?}")))?;
                if let Command::Delivered(gtids) = command {
                    delivered.extend(gtids);
                }
            }
        }
        self.checked_up_to = log.decided_up_to();
        self.leases.retain(|id, lease| {
            lease.may_have_ended = false;
            log.reference().locks().version_of(*id).is_some()
        });
        for id in self.owners.keys() {
            let (recorded, expected) = (log.reference().databases().owner(*id), self.owner(*id));
            require(recorded == expected, || {
                format!(
                    "a database has the wrong owner: {recorded:?} owns {id}, but the log implies {expected:?}"
                )
            })?;
        }
        Ok(delivered)
    }

    /// T19, T22: an operator requested each operator action, and its identity is the author.
    fn check_author(&self, command: &Command, coverage: &mut Coverage) -> CheckKind {
        let (author, reason) = match (command, command.audit_info()) {
            (Command::ConfirmClocks(..), Some(info)) if info.author == LEADER_AUTHOR => return Ok(()),
            (_, Some(info)) => (info.author.as_str(), info.reason.as_str()),
            (
                Command::Decide(Decide {
                    proposal: Proposal::Abort { cause, .. },
                    ..
                }),
                None,
            ) => {
                if cause.kind != AbortKind::Operator {
                    require(cause.branch != Some(FORGED_BRANCH), || {
                        "a forged abort was decided".to_string()
                    })?;
                    return check_no_text_of_service(cause);
                }
                cause.text.split_once(": ").unwrap_or_default()
            }
            _ => return Ok(()),
        };
        coverage.hit("authorization", "author checked");
        // The leader appends a hazard report to the reason of a settlement.
        let is_source = |(sender, sent): &(String, String)| sender == author && reason.starts_with(sent);
        require(self.requested.reasons.iter().any(is_source), || {
            "the author of an action is not the operator that requested it".to_string()
        })
    }

    /// T20, T21: tracks the owners of databases and leases, and checks who changed them.
    fn apply(&mut self, slot: Slot, command: &Command, coverage: &mut Coverage) -> CheckKind {
        match command {
            Command::Attach(databases, Some(claimant)) => databases.iter().try_for_each(|database| {
                let owners = self.owners.entry(database.id).or_default();
                match owners.values().next_back() {
                    None => drop(owners.insert(slot, claimant.clone())),
                    Some(owner) if owner != claimant => {
                        coverage.hit("authorization", "first attach lost a race");
                    }
                    Some(_) => {}
                }
                let claim = (claimant.clone(), database.id);
                require(self.requested.first_attaches.contains(&claim), || {
                    "a database was claimed without a request".to_string()
                })
            }),
            Command::SetOwner(resource, owner, _) => {
                coverage.hit("authorization", "owner changed by an operator");
                let owners = self.owners.entry(*resource).or_default();
                owners.insert(slot, owner.clone());
                require(
                    self.requested.owners.contains(&(*resource, owner.clone())),
                    || "an owner was changed without an operator's request".to_string(),
                )
            }
            Command::Locks(change) => self.apply_to_lease(change, command.encode()),
            _ => Ok(()),
        }
    }

    fn apply_to_lease(&mut self, change: &LockCommand, encoded: Bytes) -> CheckKind {
        let Some(id) = permissions::lease_of_command(change) else {
            return Ok(());
        };
        if let LockCommand::Grant(grant) = change {
            let owner = grant.owner.clone();
            let owner = owner.ok_or_else(|| Violation("a lease has no owner".to_string()))?;
            self.granted.insert((id, owner.clone()));
            let (claims, may_have_ended) = (BTreeSet::new(), false);
            let fresh = OwnedLease {
                owner,
                claims,
                may_have_ended,
            };
            let is_other = |lease: &OwnedLease| lease.may_have_ended && lease.owner != fresh.owner;
            if self.leases.get(&id).is_none_or(is_other) {
                self.leases.insert(id, fresh);
            }
        }
        let Some(lease) = self.leases.get_mut(&id) else {
            return Ok(());
        };
        lease.may_have_ended |= matches!(change, LockCommand::Expire(..));
        let is_requested = self
            .requested
            .lease_commands
            .contains(&(lease.owner.clone(), encoded));
        require(is_requested || lease.may_have_ended, || {
            "a lease was used without a request of its owner".to_string()
        })?;
        match change {
            LockCommand::Claim(claim) => drop(lease.claims.insert(claim.id)),
            LockCommand::Revoke(_) => drop(self.leases.remove(&id)),
            _ => {}
        }
        Ok(())
    }

    // ---- responses ----

    /// Checks one turn of a replica, after [`check_log`](Self::check_log).
    pub(super) fn after_turn(
        &mut self,
        host: &Host,
        output: &HostOutput,
        coverage: &mut Coverage,
    ) -> CheckKind {
        for notice in &output.notices {
            match notice {
                Notice::Denied { denial, .. } => coverage.hit("denied", denial.action.name()),
                Notice::Hazard { branch, text } => require(!text.contains(FORGED), || {
                    format!("a forged hazard was reported for branch {branch}")
                })?,
                _ => {}
            }
        }
        let Some(replica) = host.replica() else {
            return Ok(());
        };
        // A replica acts on the owners that it knows, which may be outdated.
        let after = replica.machine().applied_up_to();
        let before = self.applied.insert(host.id(), after).unwrap_or_default();
        output.responses.iter().try_for_each(|sent| {
            require(self.may_receive(sent, before.min(after)..=after), || {
                let (subject, response) = (&self.subjects[&sent.session], &sent.response);
                format!("a client received a response that it is not entitled to: {subject:?}, {response:?}")
            })
        })
    }

    /// Returns whether a replica that applied `slots` in its turn may send the response.
    fn may_receive(&self, sent: &OutgoingResponse, slots: RangeInclusive<Slot>) -> bool {
        let subject = &self.subjects[&sent.session];
        let request = match &sent.response {
            SessionResponse::Deliver { resource, .. }
            | SessionResponse::Prepare { resource, .. }
            | SessionResponse::Watermark { resource, .. }
            | SessionResponse::Prove { resource, .. } => return self.may_serve(subject, *resource, slots),
            SessionResponse::LossVerdicts(verdicts) => {
                return self.may_serve(subject, verdicts.resource, slots);
            }
            SessionResponse::InquiryResponse { branch, .. } => {
                let inquiry = self.inquiries.get(&(sent.session, *branch));
                return inquiry.is_some_and(|(resource, first)| {
                    self.may_serve(subject, *resource, *first..=*slots.end())
                });
            }
            SessionResponse::InitiatorLost { .. } | SessionResponse::Deadlock { .. } => {
                return subject.role() == Role::Service;
            }
            SessionResponse::Rejected {
                rejection:
                    Rejection::Denied { .. }
                    | Rejection::NotLeader { .. }
                    | Rejection::Overloaded { .. }
                    | Rejection::ReadOnly { .. },
                ..
            } => return true,
            SessionResponse::Attached { request, .. }
            | SessionResponse::Recorded { request, .. }
            | SessionResponse::Status { request, .. }
            | SessionResponse::Delivered { request, .. }
            | SessionResponse::Listed { request, .. }
            | SessionResponse::ListedInDoubt { request, .. }
            | SessionResponse::ListedHistory { request, .. }
            | SessionResponse::MembersChanged { request, .. }
            | SessionResponse::Locks { request, .. }
            | SessionResponse::Rejected { request, .. } => *request,
        };
        match (self.entitlements.get(&(sent.session, request)), &sent.response) {
            (Some(Entitlement::Nothing), _) => false,
            (Some(Entitlement::Databases(ids)), SessionResponse::Attached { .. }) => {
                ids.iter().all(|id| self.may_serve(subject, *id, slots.clone()))
            }
            (
                Some(Entitlement::Lease(id)),
                SessionResponse::Locks {
                    body: LockServiceResponse::Renewed { .. } | LockServiceResponse::Acquired(_),
                    ..
                },
            ) => self.granted.contains(&(*id, subject.identity().clone())),
            (
                Some(Entitlement::Failure),
                SessionResponse::Recorded {
                    decision: Decision::Committed,
                    ..
                }
                | SessionResponse::Locks {
                    body: LockServiceResponse::Put(_),
                    ..
                },
            ) => false,
            _ => true,
        }
    }

    /// Returns whether the subject could act for the database after one of these slots.
    fn may_serve(&self, subject: &Subject, resource: ResourceId, slots: RangeInclusive<Slot>) -> bool {
        let owners = self.owners.get(&resource).into_iter().flatten();
        let (first, own) = (slots.start(), subject.identity());
        let initial = owners.clone().rfind(|(slot, _)| *slot <= first);
        let is_owner = initial.is_none_or(|(_, owner)| owner == own)
            || owners
                .clone()
                .any(|(slot, owner)| slots.contains(slot) && owner == own);
        subject.role() == Role::Operator || subject.role() == Role::Service && is_owner
    }
}

impl PermittedRequests {
    fn note(&mut self, sender: &Identity, request: &SessionRequest) {
        let reason = match request {
            SessionRequest::Attach {
                resources,
                for_recovery: false,
                ..
            } => {
                let claims = resources.iter().map(|database| (sender.clone(), database.id));
                return self.first_attaches.extend(claims);
            }
            SessionRequest::Intervene {
                action, audit_info, ..
            } => {
                if let OperatorAction::SetOwner(resource, owner) = action {
                    self.owners.insert((*resource, owner.clone()));
                }
                audit_info.reason.clone()
            }
            SessionRequest::Decide { command, .. } => match Decide::decode(command).map(|one| one.proposal) {
                Ok(Proposal::Abort { cause, .. }) if cause.kind == AbortKind::Operator => {
                    let claimed = cause.text.split_once(": ");
                    claimed.map_or(&cause.text[..], |(_, reason)| reason).to_string()
                }
                _ => return,
            },
            SessionRequest::Locks {
                body: LockServiceRequest::Command(change),
                ..
            } => match change.clone() {
                LockCommand::ForceRelease(release) => release.audit_info.reason,
                LockCommand::Grant(grant) => {
                    let owner = Some(sender.clone());
                    return self.note_command(sender, LockCommand::Grant(LeaseGrant { owner, ..grant }));
                }
                change => return self.note_command(sender, change),
            },
            _ => return,
        };
        self.reasons.insert((sender.to_string(), reason));
    }

    fn note_command(&mut self, sender: &Identity, change: LockCommand) {
        let encoded = Command::Locks(change).encode();
        self.lease_commands.insert((sender.clone(), encoded));
    }
}

/// T31: only the coordinator's own aborts have a text in the log.
fn check_no_text_of_service(cause: &AbortCause) -> CheckKind {
    let is_coordinators = match cause.kind {
        AbortKind::Deadline | AbortKind::InitiatorLost => true,
        AbortKind::VotedAbort => cause
            .text
            .starts_with("the instance that holds the shared branch is gone"),
        _ => false,
    };
    require(is_coordinators || cause.text.is_empty(), || {
        "the log has the text of a service's abort".to_string()
    })
}
