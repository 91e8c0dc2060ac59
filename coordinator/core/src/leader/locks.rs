//! Leader-local state for leases, locks and values: lease expiry timers and pending requests.
//!
//! Keep-alives are not logged. The leader acknowledges one only after a quorum has confirmed its leadership
//! since the keep-alive arrived. A new leader restarts every lease with its full TTL, so no lease expires
//! early. Once the leader has proposed a lease's expiry, it no longer acknowledges keep-alives for it.

use super::queue::CommandOrigin;
use super::reads::{ReadQuery, Requester};
use super::rejections::{invalid, overloaded, validate_audit_info};
use super::{LeaderContext, LeaderState};
use crate::effects::{Effects, Unsynced};
use crate::state_machine::locks::{LeaseState, LockEvent};
use crate::time::Timestamp;
use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use core::mem::take;
use synod_proto::auth::Principal;
use synod_proto::command::Command;
use synod_proto::ids::{ClaimId, LeaseId, SessionId, Version};
use synod_proto::locks::{
    ForceRelease, LeaseGrant, ListKind, LockClaim, LockCommand, LockServiceRequest, LockServiceResponse,
};
use synod_proto::session::{Rejection, SessionResponse};
use synod_proto::time::Timers;

/// Maximum number of leases. Further requests are rejected as overloaded.
const MAX_LEASES: usize = 100_000;
/// Maximum number of claims under one lease.
const MAX_CLAIMS: usize = 10_000;
/// Maximum number of claims queued for one lock name.
const MAX_WAITING: usize = 10_000;

/// Maximum total bytes of all values. Every replica holds them in memory.
const MAX_VALUE_BYTES: usize = 64 << 20;

/// Time after which a watch returns without changes, in microseconds. The session then resumes from a newer
/// version, before the history after the old one is discarded.
const WATCH_US: u64 = 5_000_000;

#[derive(Clone, Debug, Hash)]
struct PendingWatch {
    requester: Requester,
    prefix: String,
    after: Version,
}

#[derive(Clone, Debug, Default, Hash)]
pub(super) struct LeaderLockState {
    expiry_timers: Timers<LeaseId>,
    /// Leases whose expiry has been proposed, with the keep-alives that arrived too late.
    expiring: BTreeMap<LeaseId, Vec<Requester>>,
    waiting: BTreeMap<(LeaseId, ClaimId), Requester>,
    watching: Vec<(Timestamp, PendingWatch)>,
}

impl LeaderLockState {
    pub(super) fn waiter_count(&self) -> usize {
        self.waiting.len()
    }

    pub(super) fn close_session(&mut self, session: SessionId) {
        for waiting in self.expiring.values_mut() {
            waiting.retain(|requester| requester.0 != session);
        }
        self.waiting.retain(|_, requester| requester.0 != session);
        self.watching.retain(|(_, one)| one.requester.0 != session);
    }

    pub(super) fn take_all(&mut self) -> impl Iterator<Item = Requester> + use<> {
        let Self {
            expiring,
            waiting,
            watching,
            ..
        } = take(self);
        let watching = watching.into_iter().map(|(_, one)| one.requester);
        let expiring = expiring.into_values().flatten();
        expiring.chain(waiting.into_values()).chain(watching)
    }

    /// Restarts the lease's timer with its full TTL.
    fn renew(&mut self, now: Timestamp, id: LeaseId, lease: &LeaseState) {
        self.expiry_timers
            .set(id, now.plus(u64::from(lease.ttl_ms) * 1_000));
    }
}

fn respond(effects: &mut Effects<Unsynced>, (session, request): Requester, body: LockServiceResponse) {
    effects.respond(session, SessionResponse::Locks { request, body });
}

impl LeaderState {
    pub(super) fn on_locks(
        &mut self,
        cx: &mut LeaderContext<'_>,
        requester: Requester,
        principal: &Principal,
        lock_request: LockServiceRequest,
    ) -> Result<(), Rejection> {
        let change = match lock_request {
            LockServiceRequest::Command(change) => change,
            LockServiceRequest::Watch { prefix, after } => {
                match cx.machine.locks().changes(&prefix, after) {
                    Some(response) => respond(cx.effects, requester, response),
                    None => {
                        let one = PendingWatch {
                            requester,
                            prefix,
                            after,
                        };
                        let until = cx.now.monotonic.plus(WATCH_US);
                        self.locks.watching.push((until, one));
                    }
                }
                return Ok(());
            }
            lock_request => {
                self.read(cx, requester, ReadQuery::Locks(principal.clone(), lock_request));
                return Ok(());
            }
        };
        change.check().map_err(invalid)?;
        match admit(cx, change)? {
            LockCommand::Grant(grant) => self.push_grant(cx, requester, principal, grant),
            change => self.push(cx, &Command::Locks(change), requester),
        }
    }

    /// Queues a lease grant with the sender as its owner, whatever the request says (T21).
    fn push_grant(
        &mut self,
        cx: &LeaderContext<'_>,
        (session, request): Requester,
        principal: &Principal,
        grant: LeaseGrant,
    ) -> Result<(), Rejection> {
        let lease = grant.lease;
        let command = |owner| Command::Locks(LockCommand::Grant(LeaseGrant { owner, ..grant }));
        let Principal::Authenticated(subject) = principal else {
            return self.push(cx, &command(None), (session, request));
        };
        let command = command(Some(subject.identity().clone())).encode();
        let origin = CommandOrigin::Grant(session, request, lease);
        self.queue.push(command, origin, &cx.config.limits)?;
        self.pending_grants.insert(lease, subject.identity().clone());
        Ok(())
    }

    /// Serves a lock query after a quorum has confirmed leadership.
    pub(super) fn serve_lock_query(
        &mut self,
        cx: &mut LeaderContext<'_>,
        requester: Requester,
        lock_request: LockServiceRequest,
    ) {
        let locks = cx.machine.locks();
        let now = cx.now.monotonic;
        let response = match lock_request {
            LockServiceRequest::KeepAlive(id) => {
                if let Some(too_late) = self.locks.expiring.get_mut(&id) {
                    return too_late.push(requester);
                }
                match locks.lease(id).filter(|lease| !lease.has_ended) {
                    None => LockServiceResponse::LeaseEnded,
                    Some(lease) => {
                        self.locks.renew(now, id, lease);
                        let force_released = locks.force_released_claims(lease);
                        LockServiceResponse::Renewed { force_released }
                    }
                }
            }
            LockServiceRequest::Get(name) => LockServiceResponse::Value(locks.value(&name)),
            LockServiceRequest::List { what, prefix, after } => match what {
                ListKind::Locks => locks.page_of_locks(&prefix, after.as_deref()),
                ListKind::Values => locks.page_of_values(&prefix, after.as_deref()),
                ListKind::Leases => {
                    let after = after.and_then(|after| after.parse().ok());
                    let remaining_ms = |id| {
                        let left_us = self.locks.expiry_timers.get(&id).map_or(0, |end| end.since(now));
                        u32::try_from(left_us / 1_000).unwrap_or(u32::MAX)
                    };
                    locks.page_of_leases(after, remaining_ms)
                }
            },
            LockServiceRequest::Command(_) | LockServiceRequest::Watch { .. } => {
                unreachable!("changes and watches are not queued as reads")
            }
        };
        respond(cx.effects, requester, response);
    }

    /// Registers a claim that is queued for its locks. Its session gets a response later.
    pub(super) fn on_claim_queued(&mut self, lease: LeaseId, claim: ClaimId, requester: Requester) {
        self.locks.waiting.insert((lease, claim), requester);
    }

    /// Notifies waiting sessions of the changes made by the entry just applied.
    pub(super) fn on_locks_applied(&mut self, cx: &mut LeaderContext<'_>) {
        let locks = cx.machine.locks();
        let mut has_values = false;
        for event in locks.events() {
            match event {
                LockEvent::Acquired(lease, claim, token) => {
                    if let Some(requester) = self.locks.waiting.remove(&(*lease, *claim)) {
                        respond(cx.effects, requester, LockServiceResponse::Acquired(*token));
                    }
                }
                LockEvent::ClaimEnded(lease, claim) => {
                    if let Some(requester) = self.locks.waiting.remove(&(*lease, *claim)) {
                        let is_alive = locks.lease(*lease).is_some_and(|lease| !lease.has_ended);
                        let response = if is_alive {
                            LockServiceResponse::Busy
                        } else {
                            LockServiceResponse::LeaseEnded
                        };
                        respond(cx.effects, requester, response);
                    }
                }
                LockEvent::Lease(id) => {
                    let lease = locks.lease(*id);
                    match lease {
                        Some(lease) => self.locks.renew(cx.now.monotonic, *id, lease),
                        None => self.locks.expiry_timers.cancel(*id),
                    }
                    let is_alive = lease.is_some_and(|lease| !lease.has_ended);
                    for requester in self.locks.expiring.remove(id).into_iter().flatten() {
                        let force_released = Vec::new();
                        let response = if is_alive {
                            LockServiceResponse::Renewed { force_released }
                        } else {
                            LockServiceResponse::LeaseEnded
                        };
                        respond(cx.effects, requester, response);
                    }
                }
                LockEvent::Value => has_values = true,
            }
        }
        if has_values && !self.locks.watching.is_empty() {
            self.locks.watching.retain_mut(|(_, one)| {
                match locks.changes(&one.prefix, one.after) {
                    Some(response) => respond(cx.effects, one.requester, response),
                    None => {
                        // Do not scan the same changes again.
                        one.after = locks.last_version();
                        return true;
                    }
                }
                false
            });
        }
    }

    /// Restarts every lease with its full TTL when the leader starts serving. No previous leader can have
    /// promised more.
    pub(super) fn begin_leases(&mut self, cx: &LeaderContext<'_>) {
        for (id, lease) in cx.machine.locks().leases() {
            self.locks.renew(cx.now.monotonic, id, lease);
        }
    }

    /// Proposes the expiry of leases that were not renewed.
    pub(super) fn expire_leases(&mut self, cx: &mut LeaderContext<'_>) {
        let now = cx.now.monotonic;
        while let Some(id) = self.locks.expiry_timers.pop_due(now) {
            let Some(version) = cx.machine.locks().version_of(id) else {
                continue;
            };
            let command = Command::Locks(LockCommand::Expire(id, version)).encode();
            if self
                .queue
                .push(command, CommandOrigin::Internal, &cx.config.limits)
                .is_err()
            {
                // The queue is full; retry at the next heartbeat.
                self.locks.expiry_timers.set(id, now);
                break;
            }
            self.locks.expiring.insert(id, Vec::new());
        }
        let due = self.locks.watching.extract_if(.., |(until, _)| *until <= now);
        for (_, one) in due {
            respond(cx.effects, one.requester, cx.machine.locks().no_changes());
        }
    }
}

/// Checks that a change is permitted and within the limits.
fn admit(cx: &LeaderContext<'_>, change: LockCommand) -> Result<LockCommand, Rejection> {
    let locks = cx.machine.locks();
    let is_full = match &change {
        LockCommand::Expire(..) => return Err(invalid("only the coordinator can expire a lease")),
        LockCommand::ForceRelease(ForceRelease { name, audit_info }) => {
            let (name, audit_info) = (name.clone(), validate_audit_info(audit_info.clone())?);
            return Ok(LockCommand::ForceRelease(ForceRelease { name, audit_info }));
        }
        LockCommand::Revoke(_) | LockCommand::Release(..) => return Ok(change),
        // Clients resend queued claims to a new leader.
        LockCommand::Claim(LockClaim { lease, id, .. }) if locks.has_claim(*lease, *id) => return Ok(change),
        LockCommand::Grant(_) => (locks.lease_count() >= MAX_LEASES).then_some("leases"),
        LockCommand::Claim(LockClaim {
            value: Some(value), ..
        }) if locks.value_bytes() + value.len() > MAX_VALUE_BYTES => Some("values"),
        LockCommand::Claim(LockClaim { lease, names, .. }) => {
            let is_queue_full = names.iter().any(|name| locks.waiting_count(name) >= MAX_WAITING);
            let has_many = locks.claim_count(*lease) >= MAX_CLAIMS;
            match (is_queue_full, has_many) {
                (true, _) => Some("claims queued for one lock"),
                (_, true) => Some("claims under one lease"),
                _ => None,
            }
        }
        LockCommand::Put(put) => {
            let bytes = put
                .value
                .as_ref()
                .map(|value| put.name.as_str().len() + value.len());
            bytes
                .filter(|bytes| locks.value_bytes() + bytes > MAX_VALUE_BYTES)
                .map(|_| "values")
        }
    };
    is_full.map_or(Ok(change), |what| Err(overloaded(what)))
}
