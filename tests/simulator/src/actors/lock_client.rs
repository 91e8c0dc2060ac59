//! A lock client that acquires locks, writes to the resources that they protect, and sometimes writes after
//! it has lost them.

use super::leader_session::{LeaderSession, LeaderSessionEvent};
use super::{Actor, ActorContext};
use crate::rng::pick;
use crate::schedule::Micros;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;
use synod_coordinator_core::time::Timestamp;
use synod_proto::command::{BranchRef, Decide, Proposal, RequiredLock};
use synod_proto::history::EncodedReport;
use synod_proto::ids::{
    BranchId, CallId, ClaimId, ClusterId, ExecutionId, FencingToken, Gtid, LeaseId, ReplicaId, RequestId,
    ResourceId, SessionId,
};
use synod_proto::locks::{
    LeaseClock, LeaseGrant, LockClaim, LockCommand, LockMode, LockName, LockServiceRequest,
    LockServiceResponse,
};
use synod_proto::routing::RoutingHints;
use synod_proto::session::{Rejection, SessionRequest, SessionResponse};

/// Polling interval.
const POLL_INTERVAL_US: Micros = 60_000;

/// Timeout after which a request is retried.
const RETRY_US: Micros = 700_000;

const POLL: u64 = 1;
/// Base timer token for a delayed write; the write's number is added to it.
const DELAYED_WRITE: u64 = 1 << 20;

/// The resources that the locks protect, and the history that their clients check against.
#[derive(Debug, Default)]
pub struct LockHistory {
    /// The highest fencing token that each resource has seen.
    seen: BTreeMap<LockName, FencingToken>,
    /// Whether clock drift stays within what a lease tolerates.
    pub is_drift_bounded: bool,
    pub counts: BTreeMap<&'static str, u64>,
    pub violation: Option<String>,
}

pub type SharedLockHistory = Rc<RefCell<LockHistory>>;

impl LockHistory {
    fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }

    /// Writes to a resource, which rejects a token below one that it has seen. `is_lease_valid` means that the
    /// writer holds the lock according to its own clock.
    fn write(&mut self, name: &LockName, token: FencingToken, is_lease_valid: bool) {
        let seen = self.seen.entry(name.clone()).or_default();
        if token >= *seen {
            *seen = token;
            return self.count("resource written");
        }
        if is_lease_valid && self.is_drift_bounded {
            let text = format!(
                "a client held `{name}` with token {token} by its own clock, but another already used \
                 token {seen}"
            );
            self.violation.get_or_insert(text);
        }
        self.count("stale token rejected");
    }
}

#[derive(Debug)]
struct ClientLease {
    id: LeaseId,
    ttl: Duration,
    clock: Option<LeaseClock>,
    /// Time of the first request for the lease, from which its TTL is measured.
    requested_at: Micros,
    claim: Option<LockClaim>,
    token: Option<FencingToken>,
    use_count: u64,
    /// The holder has revoked the lease itself.
    is_ended: bool,
}

#[derive(Debug)]
pub struct LockClient {
    link: LeaderSession,
    history: SharedLockHistory,
    names: Vec<LockName>,
    /// A database in which the client prepares branches.
    resource: ResourceId,
    cluster_id: Option<ClusterId>,
    work_count: u64,
    current: Option<ClientLease>,
    claim_count: u64,
    /// Pending requests and their send times.
    pending: BTreeMap<RequestId, (Micros, LockServiceRequest)>,
    late: BTreeMap<u64, (LockName, FencingToken)>,
}

impl LockClient {
    pub fn new(
        replicas: Vec<ReplicaId>,
        history: SharedLockHistory,
        names: Vec<LockName>,
        resource: ResourceId,
        work_count: u64,
    ) -> Self {
        Self {
            link: LeaderSession::new(replicas, Vec::new()),
            history,
            names,
            resource,
            cluster_id: None,
            work_count,
            current: None,
            claim_count: 0,
            pending: BTreeMap::new(),
            late: BTreeMap::new(),
        }
    }

    /// Sends a request, unless an identical one was sent recently.
    fn send(&mut self, context: &mut ActorContext<'_>, body: LockServiceRequest) {
        let (now, is_same) = (context.now, |one: &LockServiceRequest| *one == body);
        self.pending
            .retain(|_, (at, _)| now.saturating_sub(*at) < RETRY_US);
        if self.pending.values().any(|(_, one)| is_same(one)) {
            return;
        }
        if let Some(session) = self.link.ready() {
            let request = self.link.next_request_id(now);
            self.pending.insert(request, (now, body.clone()));
            context.send_request(session, SessionRequest::Locks { request, body });
        }
    }

    fn poll(&mut self, context: &mut ActorContext<'_>) {
        // Waiting for a lock can take long, and the session is silent meanwhile; keep retrying on the same
        // session.
        let waits = self
            .current
            .as_ref()
            .is_some_and(|current| current.claim.is_some() && current.token.is_none());
        if self.link.is_unresponsive(context.now) && !waits {
            self.link.reconnect(context, None);
        }
        let now = Timestamp(context.now);
        let Some(current) = &mut self.current else {
            if self.work_count > 0 {
                // Outstanding responses concern a lease that has ended.
                self.pending.clear();
                let ttl = Duration::from_millis(context.random.between(1_000, 5_000));
                self.current = Some(ClientLease {
                    id: LeaseId(context.random.bytes16()),
                    ttl,
                    clock: None,
                    requested_at: context.now,
                    claim: None,
                    token: None,
                    use_count: 0,
                    is_ended: false,
                });
                self.request_lease(context);
            }
            return;
        };
        let Some(clock) = current.clock else {
            return self.request_lease(context);
        };
        if now >= clock.expires_at() {
            self.history
                .borrow_mut()
                .count("lease expired by its holder's clock");
            self.current = None;
            return;
        }
        let id = current.id;
        if now >= clock.next_renewal_at() {
            self.send(context, LockServiceRequest::KeepAlive(id));
        }
        self.work(context);
    }

    fn request_lease(&mut self, context: &mut ActorContext<'_>) {
        let Some(current) = &self.current else { return };
        let grant = LeaseGrant {
            lease: current.id,
            ttl_ms: u32::try_from(current.ttl.as_millis()).unwrap_or(u32::MAX),
            lock_delay_ms: if current.id.0[0] % 4 == 0 { 800 } else { 0 },
            holder: "a lock client".to_string(),
            owner: None,
        };
        self.send(context, LockServiceRequest::Command(LockCommand::Grant(grant)));
    }

    /// Performs one step of work under the lease.
    fn work(&mut self, context: &mut ActorContext<'_>) {
        let Some(current) = &mut self.current else { return };
        let Some(claim) = current.claim.clone() else {
            if self.work_count == 0 {
                let end = LockCommand::Revoke(current.id);
                current.is_ended = true;
                return self.send(context, LockServiceRequest::Command(end));
            }
            self.claim_count += 1;
            let mut names = vec![pick(context.random, &self.names)];
            if context.happens(200_000) {
                names.push(pick(context.random, &self.names));
                names.sort();
                names.dedup();
            }
            let mode = match context.random.between(0, 9) {
                0 => LockMode::Shared,
                1 => LockMode::Permit { of: 2 },
                _ => LockMode::Exclusive,
            };
            current.claim = Some(LockClaim {
                lease: current.id,
                id: ClaimId(self.claim_count),
                names,
                mode,
                waits: !context.happens(100_000),
                value: None,
            });
            return;
        };
        let Some(token) = current.token else {
            return self.send(context, LockServiceRequest::Command(LockCommand::Claim(claim)));
        };
        if current.use_count == 0 {
            self.work_count = self.work_count.saturating_sub(1);
            let release = LockCommand::Release(claim.lease, claim.id);
            return self.send(context, LockServiceRequest::Command(release));
        }
        current.use_count -= 1;
        if claim.mode != LockMode::Exclusive {
            return;
        }
        for name in &claim.names {
            let is_lease_valid = true;
            self.history.borrow_mut().write(name, token, is_lease_valid);
            if context.happens(50_000) {
                // Delay the write, so that the lock may be lost before it arrives.
                let number = context.random.between(0, 1 << 30);
                self.late.insert(number, (name.clone(), token));
                let delay = context.random.next_u64() % 8_000_000;
                context.wake_after(delay, DELAYED_WRITE + number);
            }
        }
        if context.happens(100_000) {
            self.commit(context, &claim, token);
        }
    }

    /// Commits a transaction that requires the lock. The participant that owns the database receives the
    /// branch's outcome.
    fn commit(&mut self, context: &mut ActorContext<'_>, claim: &LockClaim, token: FencingToken) {
        let known = context.databases.cluster_id(self.resource);
        let (Some(cluster_id), Some(session)) =
            (self.cluster_id.filter(|_| known.is_some()), self.link.ready())
        else {
            return;
        };
        let mut random = [0; 10];
        random.copy_from_slice(&context.random.bytes16()[..10]);
        let gtid = Gtid::new(context.wall, random);
        let deadline = context.wall.plus(3_000);
        let (call, execution) = (CallId(1), ExecutionId(context.random.next_u64()));
        let branch = BranchId {
            gtid,
            call,
            execution,
        };
        context
            .databases
            .prepare(self.resource, branch, cluster_id, deadline);
        let named = BranchRef {
            call,
            execution,
            resource: self.resource,
        };
        let required_locks = claim.names.iter().map(|name| RequiredLock {
            name: name.clone(),
            token,
        });
        let decide = Decide {
            cluster_id,
            gtid,
            deadline,
            proposal: Proposal::Commit {
                branches: vec![named],
                read_only_count: 0,
            },
            required_locks: required_locks.collect(),
        };
        let request = self.link.next_request_id(context.now);
        let command = decide.encode();
        context.send_request(
            session,
            SessionRequest::Decide {
                request,
                command,
                hints: RoutingHints::NONE,
                report: EncodedReport::NONE,
            },
        );
        self.history.borrow_mut().count("commit that requires a lock");
    }

    fn on_lock_response(
        &mut self,
        context: &mut ActorContext<'_>,
        requested_at: Micros,
        lock_request: &LockServiceRequest,
        lock_response: LockServiceResponse,
    ) {
        let Some(current) = &mut self.current else { return };
        match (lock_request, lock_response) {
            (_, LockServiceResponse::LeaseEnded) => {
                let now = Timestamp(context.now);
                let had_time = current.clock.is_some_and(|clock| now < clock.expires_at());
                let mut history = self.history.borrow_mut();
                if had_time && !current.is_ended && history.is_drift_bounded {
                    let text = format!("lease {} expired before its holder's deadline", current.id);
                    history.violation.get_or_insert(text);
                }
                history.count("lease ended");
                drop(history);
                self.current = None;
            }
            (LockServiceRequest::Command(LockCommand::Grant(grant)), LockServiceResponse::Done)
                if grant.lease == current.id =>
            {
                let clock = LeaseClock::new(current.ttl, Timestamp(current.requested_at));
                current.clock.get_or_insert(clock);
            }
            (LockServiceRequest::KeepAlive(id), LockServiceResponse::Renewed { .. }) if *id == current.id => {
                if let Some(clock) = &mut current.clock {
                    clock.confirm(Timestamp(requested_at));
                }
            }
            (LockServiceRequest::Command(LockCommand::Claim(claim)), lock_response)
                if current.claim.as_ref() == Some(claim) =>
            {
                match lock_response {
                    LockServiceResponse::Acquired(token) => {
                        current.token = Some(token);
                        current.use_count = context.random.between(1, 12);
                        self.history.borrow_mut().count("lock granted");
                    }
                    _ => current.claim = None,
                }
            }
            (LockServiceRequest::Command(LockCommand::Release(_, id)), LockServiceResponse::Done)
                if current.claim.as_ref().is_some_and(|claim| claim.id == *id) =>
            {
                (current.claim, current.token) = (None, None);
            }
            (LockServiceRequest::Command(LockCommand::Revoke(id)), LockServiceResponse::Done)
                if *id == current.id =>
            {
                self.current = None;
            }
            _ => {}
        }
    }
}

impl Actor for LockClient {
    fn on_start(&mut self, context: &mut ActorContext<'_>) {
        self.current = None;
        self.pending.clear();
        self.late.clear();
        self.link.start(context);
        context.wake_after(POLL_INTERVAL_US, POLL);
    }

    fn on_response(&mut self, context: &mut ActorContext<'_>, session: SessionId, response: SessionResponse) {
        match self.link.on_response(context, session, response) {
            LeaderSessionEvent::Attached(cluster_id) => {
                self.cluster_id = Some(cluster_id);
                self.pending.clear();
            }
            LeaderSessionEvent::Response(SessionResponse::Locks { request, body }) => {
                if let Some((requested_at, lock_request)) = self.pending.remove(&request) {
                    self.on_lock_response(context, requested_at, &lock_request, body);
                }
            }
            LeaderSessionEvent::Response(SessionResponse::Rejected { request, rejection }) => {
                // Another identity has requested a lease with this id first, or after this one ended.
                if self.pending.remove(&request).is_some() && matches!(rejection, Rejection::Denied { .. }) {
                    self.history.borrow_mut().count("lease id taken");
                    self.current = None;
                }
            }
            LeaderSessionEvent::Response(_) | LeaderSessionEvent::Nothing => {}
        }
    }

    fn on_session_lost(&mut self, context: &mut ActorContext<'_>, session: SessionId) {
        self.link.on_lost(context, session);
    }

    fn on_wake(&mut self, context: &mut ActorContext<'_>, token: u64) {
        match token {
            token if token >= LeaderSession::TOKEN_FLOOR => self.link.on_wake(context, token),
            POLL => {
                self.poll(context);
                context.wake_after(POLL_INTERVAL_US, POLL);
            }
            late => {
                if let Some((name, token)) = self.late.remove(&(late - DELAYED_WRITE)) {
                    let is_lease_valid = false;
                    self.history.borrow_mut().write(&name, token, is_lease_valid);
                }
            }
        }
    }

    fn on_quiesce(&mut self) {
        self.work_count = self.work_count.min(1);
    }

    fn on_probe(&mut self, _: &mut ActorContext<'_>) {
        self.work_count += 1;
    }

    fn unfinished(&self) -> Option<&'static str> {
        (self.work_count > 0 || self.current.is_some()).then_some("locks")
    }
}
