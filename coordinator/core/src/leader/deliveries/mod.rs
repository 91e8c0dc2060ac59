//! Outcome delivery (the completion phase of two-phase commit): the leader sends a commit to each branch
//! and retries until it is acknowledged.
//!
//! The outcome goes to the instance that voted, if its routing hint is known and it has a session. Otherwise,
//! and for retries, any session attached to the branch's database may receive it, since any instance that
//! reaches the database can finish a prepared branch. A per-database window limits the deliveries in flight,
//! so that a participant that returns to a large backlog is not flooded. A branch that is repeatedly
//! unacknowledged leaves the window, so that it does not block others.

mod backlog;
mod deferred_drop;
mod unfinished;
mod watermark;
mod window;

#[cfg(test)]
pub(crate) use backlog::RESUME_BATCH_SIZE;
pub(crate) use deferred_drop::DeferredDrop;

use crate::effects::{Effects, Unsynced};
use crate::state_machine::databases::DatabaseRegistry;
use crate::time::Timestamp;
use alloc::collections::btree_map::Entry;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use backlog::DeliveryBacklog;
use core::hash::{Hash, Hasher};
use synod_proto::auth::Identity;
use synod_proto::database::Database;
use synod_proto::ids::{BranchId, Gtid, InstanceId, RequestId, ResourceId, SessionId};
use synod_proto::routing::RoutedBranch;
use synod_proto::session::{CompletionStatus, Outcome, SessionResponse};
use unfinished::{CommitDelivery, DeliveryWaiters, RetrySchedule};
use watermark::WatermarkScan;
pub use window::MAX_DELIVERY_BURST;
use window::{DeliveryState, DeliveryTarget, DeliveryWindow};

/// Number of unacknowledged deliveries after which a branch no longer counts against the window.
const STUCK_AFTER_ATTEMPTS: u32 = 3;

/// Maximum number of transactions whose delivery one session can await: half of its limit on open requests.
const MAX_AWAITED_PER_SESSION: usize = 8192;

/// Maximum number of redeliveries per heartbeat. The rest wait for the next one.
const MAX_RETRIES_PER_HEARTBEAT: usize = 4096;

/// Delivery status of a database, as seen by the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DatabaseStatus {
    pub database: Database,
    /// The service identity that the database belongs to, if any.
    pub owner: Option<Identity>,
    /// Number of sessions attached to the database.
    pub session_count: usize,
    /// Number of committed branches that the database has not acknowledged.
    pub unacknowledged_count: usize,
    /// Number of branches that the database has lost or finished against their outcome, plus one if it has gone back in time.
    pub hazard_count: usize,
}

/// The party that completed a branch's delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CompletionSource {
    /// This database acknowledged. Only valid for the branch's own database.
    Database(ResourceId),
    /// An operator declared the branch settled.
    Operator,
}

#[derive(Clone, Debug)]
pub(super) struct Deliveries {
    unfinished: BTreeMap<Gtid, CommitDelivery>,
    resources: BTreeMap<ResourceId, DeliveryWindow>,
    sessions: BTreeMap<SessionId, BTreeSet<ResourceId>>,
    schedule: RetrySchedule,
    awaiting: BTreeMap<Gtid, DeliveryWaiters>,
    /// Index of `awaiting` by session.
    awaiting_by_session: BTreeMap<SessionId, BTreeMap<RequestId, Gtid>>,
    /// Commits of previous leaders that are not in `unfinished` yet.
    backlog: Option<DeliveryBacklog>,
    watermark_scan: Option<WatermarkScan>,
}

/// For the model checker: excludes instants and retry jitter, which affect only the timing of a delivery.
/// Attempt counts from [`STUCK_AFTER_ATTEMPTS`] up are equivalent.
impl Hash for Deliveries {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let Self {
            unfinished,
            resources,
            sessions,
            schedule: _,
            awaiting,
            awaiting_by_session: _,
            backlog,
            watermark_scan: _,
        } = self;
        for (gtid, CommitDelivery { targets, check_at: _ }) in unfinished {
            (gtid, targets.len()).hash(state);
            for DeliveryTarget {
                call,
                execution,
                resource,
                instance,
                state: delivery_state,
                attempts,
                resend_at,
            } in targets
            {
                let is_sent = (
                    resend_at.is_some(),
                    matches!(delivery_state, DeliveryState::Stuck(_)),
                );
                let attempts = (*attempts).min(STUCK_AFTER_ATTEMPTS);
                (call, execution, resource, instance, attempts, is_sent).hash(state);
            }
        }
        (unfinished.len(), resources, sessions, awaiting, backlog).hash(state);
    }
}

impl Deliveries {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            unfinished: BTreeMap::new(),
            resources: BTreeMap::new(),
            sessions: BTreeMap::new(),
            schedule: RetrySchedule::new(seed),
            awaiting: BTreeMap::new(),
            awaiting_by_session: BTreeMap::new(),
            backlog: None,
            watermark_scan: None,
        }
    }

    /// Attaches the session to these databases and sends their pending deliveries.
    pub(super) fn attach(
        &mut self,
        session: SessionId,
        instance: Option<InstanceId>,
        resources: &[ResourceId],
        now: Timestamp,
        effects: &mut Effects<Unsynced>,
    ) {
        let known = self.sessions.entry(session).or_default();
        let mut fresh = Vec::new();
        for resource in resources {
            if known.insert(*resource) {
                fresh.push(*resource);
            }
        }
        for id in fresh {
            let resource = self.resources.entry(id).or_default();
            resource.attach(session, instance);
            // Deliveries sent to a previous session of this database may have been lost with it.
            for branch in resource.branches_to_resend() {
                if let Some(target) = target_mut(&mut self.unfinished, branch) {
                    // The voter keeps its first attempt, so that starting an instance does not divert the
                    // deliveries of the others.
                    match self.resources[&id].session_of(target.instance) {
                        Some(voter) if target.attempts == 1 && voter != session => continue,
                        Some(_) if target.attempts == 1 => target.attempts = 0,
                        _ => {}
                    }
                    target.resend_at = None;
                }
                self.send(branch, now, effects);
            }
            self.fill_window(id, now, effects);
        }
    }

    /// Stops sending the session anything for this database. Deliveries in flight are retried elsewhere.
    pub(super) fn detach(&mut self, session: SessionId, id: ResourceId) {
        if let Some(attached) = self.sessions.get_mut(&session) {
            attached.remove(&id);
        }
        if let Some(resource) = self.resources.get_mut(&id) {
            resource.close_session(session);
        }
    }

    pub(super) fn close_session(&mut self, session: SessionId) {
        for id in self.sessions.remove(&session).unwrap_or_default() {
            if let Some(resource) = self.resources.get_mut(&id) {
                resource.close_session(session);
            }
        }
        self.awaiting
            .retain(|_, awaiting| awaiting.retain(|(one, _)| one != session));
        self.awaiting_by_session.remove(&session);
    }

    /// Starts delivering a commit to its branches.
    pub(super) fn add(
        &mut self,
        gtid: Gtid,
        branches: impl Iterator<Item = RoutedBranch>,
        now: Timestamp,
        effects: &mut Effects<Unsynced>,
    ) {
        if let Some(inherited) = &mut self.backlog {
            inherited.note_known(gtid);
        }
        let mut targets: Vec<DeliveryTarget> = branches
            .map(
                |RoutedBranch {
                     branch: named,
                     instance,
                 }| DeliveryTarget {
                    call: named.call,
                    execution: named.execution,
                    resource: named.resource,
                    instance,
                    state: DeliveryState::Waiting,
                    attempts: 0,
                    resend_at: None,
                },
            )
            .collect();
        if targets.is_empty() {
            return;
        }
        // There may be millions of unfinished commits.
        targets.shrink_to_fit();
        let mut unfinished = CommitDelivery {
            targets,
            check_at: None,
        };
        let mut waiting = Vec::new();
        for index in 0..unfinished.targets.len() {
            let target = &mut unfinished.targets[index];
            let (branch, id) = (target.branch(gtid), target.resource);
            let resource = self.resources.entry(id).or_default();
            // Fast path: nothing is queued, so send immediately.
            if resource.has_capacity() && resource.waiting.is_empty() {
                resource.enter(target, branch);
                self.schedule
                    .send(&mut unfinished, index, branch, resource, now, effects);
            } else {
                resource.waiting.insert(branch);
                waiting.push(id);
            }
        }
        let replaced = self.unfinished.insert(gtid, unfinished);
        assert!(
            replaced.is_none(),
            "a leader starts delivering a commit only once"
        );
        for id in waiting {
            self.fill_window(id, now, effects);
        }
    }

    /// Sends an abort once, best effort. A branch that misses it inquires.
    pub(super) fn send_abort(
        &self,
        branches: impl IntoIterator<Item = (BranchId, ResourceId)>,
        effects: &mut Effects<Unsynced>,
    ) {
        for (branch, resource) in branches {
            self.send_one_abort(branch, resource, None, effects);
        }
    }

    /// Like [`send_abort`](Self::send_abort), preferring the instance that ran each branch. Only that one can
    /// roll back an unprepared shared branch.
    pub(super) fn send_routed_abort(
        &self,
        gtid: Gtid,
        branches: impl IntoIterator<Item = RoutedBranch>,
        effects: &mut Effects<Unsynced>,
    ) {
        for RoutedBranch { branch, instance } in branches {
            self.send_one_abort(branch.id(gtid), branch.resource, instance, effects);
        }
    }

    fn send_one_abort(
        &self,
        branch: BranchId,
        resource: ResourceId,
        instance: Option<InstanceId>,
        effects: &mut Effects<Unsynced>,
    ) {
        let known = self.resources.get(&resource);
        if let Some(session) = known.and_then(|known| known.route(instance, 0)) {
            let response = SessionResponse::Deliver {
                branch,
                resource,
                outcome: Outcome::Aborted,
            };
            effects.respond(session, response);
        }
    }

    /// Completes a branch that was acknowledged or settled by an operator. Returns whether it was the
    /// transaction's last branch, or `None` if it was not being delivered to this database.
    pub(super) fn finish(
        &mut self,
        branch: BranchId,
        by: CompletionSource,
        now: Timestamp,
        effects: &mut Effects<Unsynced>,
    ) -> Option<bool> {
        let gtid = branch.gtid;
        let Entry::Occupied(mut entry) = self.unfinished.entry(gtid) else {
            return None;
        };
        let unfinished = entry.get_mut();
        let index = unfinished.index_of(branch)?;
        let id = unfinished.targets[index].resource;
        if by != CompletionSource::Operator && by != CompletionSource::Database(id) {
            return None;
        }
        let target = unfinished.targets.remove(index);
        let is_last = unfinished.targets.is_empty();
        if is_last {
            entry.remove();
        }
        if let Some(resource) = self.resources.get_mut(&id) {
            resource.leave(&target, branch);
            resource.hazards.remove(&branch);
            if !resource.waiting.is_empty() {
                self.fill_window(id, now, effects);
            }
        }
        if !is_last {
            return Some(false);
        }
        if let Some(awaiting) = self.awaiting.remove(&gtid) {
            for (session, request) in awaiting.into_all() {
                if let Some(requests) = self.awaiting_by_session.get_mut(&session) {
                    requests.remove(&request);
                }
                effects.respond(session, SessionResponse::Delivered { request, gtid });
            }
        }
        Some(true)
    }

    /// Records a heuristic hazard: the participant's database lost or resolved the branch. Delivery continues
    /// at a low rate, since an operator may restore the database. Returns whether the report is new, or
    /// `None` if the branch is not being delivered to that database.
    pub(super) fn note_hazard(&mut self, branch: BranchId, id: ResourceId, text: String) -> Option<bool> {
        let target = target_mut(&mut self.unfinished, branch).filter(|target| target.resource == id)?;
        target.attempts = target.attempts.max(STUCK_AFTER_ATTEMPTS);
        let resource = self.resources.get_mut(&id)?;
        resource.note_stuck(target, branch);
        let is_new = resource.hazards.get(&branch) != Some(&text);
        resource.hazards.insert(branch, text);
        Some(is_new)
    }

    /// Adds a request that awaits the transaction's last acknowledgement. If the session has too many, returns
    /// the oldest for rejection: its caller has probably timed out, and a stuck database would keep it
    /// forever.
    pub(super) fn await_delivery(
        &mut self,
        gtid: Gtid,
        session: SessionId,
        request: RequestId,
    ) -> Option<RequestId> {
        let requests = self.awaiting_by_session.entry(session).or_default();
        requests.insert(request, gtid);
        let oldest = (requests.len() > MAX_AWAITED_PER_SESSION).then(|| requests.pop_first());
        match self.awaiting.entry(gtid) {
            Entry::Vacant(vacant) => {
                vacant.insert(DeliveryWaiters::new(session, request));
            }
            Entry::Occupied(mut occupied) => occupied.get_mut().push(session, request),
        }
        let (request, gtid) = oldest.flatten()?;
        if let Entry::Occupied(mut occupied) = self.awaiting.entry(gtid)
            && !occupied.get_mut().retain(|one| one != (session, request))
        {
            occupied.remove();
        }
        Some(request)
    }

    /// Resends the deliveries whose retry timer has expired.
    pub(super) fn retry_due(&mut self, now: Timestamp, effects: &mut Effects<Unsynced>) {
        let mut left = MAX_RETRIES_PER_HEARTBEAT;
        while left > 0
            && let Some(gtids) = self.schedule.pop_due(now)
        {
            let oldest = self.unfinished.first_key_value().map(|(gtid, _)| *gtid);
            for gtid in gtids {
                // Gtids are ordered by time, so this skips nearly all finished transactions without a lookup.
                if oldest.is_some_and(|oldest| oldest <= gtid) {
                    left = left.saturating_sub(self.retry_overdue(gtid, now, effects));
                }
            }
        }
    }

    /// Resends a transaction's overdue deliveries and returns their number.
    fn retry_overdue(&mut self, gtid: Gtid, now: Timestamp, effects: &mut Effects<Unsynced>) -> usize {
        let late = self.take_overdue(gtid, now);
        let count = late.len();
        for (branch, id, attempts) in late {
            if attempts >= STUCK_AFTER_ATTEMPTS
                && let Some(target) = target_mut(&mut self.unfinished, branch)
                && let Some(resource) = self.resources.get_mut(&id)
            {
                resource.note_stuck(target, branch);
            }
            self.send(branch, now, effects);
            self.fill_window(id, now, effects);
        }
        if let Some(unfinished) = self.unfinished.get_mut(&gtid) {
            self.schedule.reschedule(gtid, unfinished);
        }
        count
    }

    /// Takes a transaction's branches whose acknowledgement is overdue. Until the caller resends them, they
    /// count as unsent and the transaction has no `check_at`.
    fn take_overdue(&mut self, gtid: Gtid, now: Timestamp) -> Vec<(BranchId, ResourceId, u32)> {
        let unfinished = self.unfinished.get_mut(&gtid);
        let Some(unfinished) = unfinished.filter(|one| one.check_at.is_some_and(|at| at <= now)) else {
            return Vec::new();
        };
        unfinished.check_at = None;
        unfinished
            .targets
            .iter_mut()
            .filter(|target| target.resend_at.is_some_and(|at| at <= now))
            .map(|target| {
                target.resend_at = None;
                (target.branch(gtid), target.resource, target.attempts)
            })
            .collect()
    }

    pub(super) fn status(&self, branch: BranchId) -> CompletionStatus {
        let Some(target) = self.target(branch) else {
            return match self.is_in_backlog(branch.gtid) {
                true => CompletionStatus::Pending,
                false => CompletionStatus::Acknowledged,
            };
        };
        let resource = self.resources.get(&target.resource);
        let hazard = resource.and_then(|resource| resource.hazards.get(&branch));
        hazard.map_or(CompletionStatus::Pending, |text| {
            CompletionStatus::Hazard(text.clone())
        })
    }

    pub(super) fn is_open(&self, gtid: Gtid) -> bool {
        self.unfinished.contains_key(&gtid)
    }

    /// Returns whether the transaction, if it is an unfinished commit, is still in the backlog from previous
    /// leaders.
    fn is_in_backlog(&self, gtid: Gtid) -> bool {
        let inherited = self.backlog.as_ref();
        inherited.is_some_and(|inherited| inherited.contains(gtid))
    }

    pub(super) fn hazard_count(&self) -> usize {
        self.resources
            .values()
            .map(|resource| resource.hazards.len())
            .sum()
    }

    /// Returns the databases that have a session, an unacknowledged branch or a hazard. `other_hazards` counts those that
    /// concern no delivery.
    pub(super) fn databases(
        &self,
        registry: &DatabaseRegistry,
        other_hazards: &BTreeMap<ResourceId, usize>,
    ) -> Vec<DatabaseStatus> {
        let unserved = DeliveryWindow::default();
        let others = other_hazards.keys().filter(|id| !self.resources.contains_key(id));
        let all = self.resources.iter().chain(others.map(|id| (id, &unserved)));
        let all = all.map(|(id, resource)| DatabaseStatus {
            database: registry.get(*id),
            owner: registry.owner(*id).cloned(),
            session_count: resource.sessions.len(),
            unacknowledged_count: resource.unacknowledged_count(),
            hazard_count: resource.hazards.len() + other_hazards.get(id).unwrap_or(&0),
        });
        all.filter(|one| one.session_count + one.unacknowledged_count + one.hazard_count > 0)
            .collect()
    }

    pub(super) fn session_count(&self) -> usize {
        self.sessions.len()
    }

    /// Returns the databases that have sessions, with those sessions.
    pub(super) fn served(&self) -> impl Iterator<Item = (ResourceId, &[SessionId])> {
        let resources = self.resources.iter();
        let sessions = resources.map(|(id, resource)| (*id, &resource.sessions[..]));
        sessions.filter(|(_, sessions)| !sessions.is_empty())
    }

    /// Returns the sessions that are attached to the database.
    pub(super) fn sessions_of(&self, id: ResourceId) -> &[SessionId] {
        self.resources.get(&id).map_or(&[], |resource| &resource.sessions)
    }

    /// Returns the instance's latest session that is attached to the database.
    pub(super) fn session_of(&self, id: ResourceId, instance: InstanceId) -> Option<SessionId> {
        self.resources.get(&id)?.session_of(Some(instance))
    }

    pub(super) fn sessions(&self) -> Vec<SessionId> {
        self.sessions.keys().copied().collect()
    }

    pub(super) fn take_awaiting(&mut self) -> Vec<(SessionId, RequestId)> {
        core::mem::take(&mut self.awaiting)
            .into_values()
            .flat_map(DeliveryWaiters::into_all)
            .collect()
    }

    fn fill_window(&mut self, id: ResourceId, now: Timestamp, effects: &mut Effects<Unsynced>) {
        loop {
            let Some(resource) = self.resources.get_mut(&id) else {
                return;
            };
            if !resource.has_capacity() {
                return;
            }
            let Some(branch) = resource.take_waiting() else {
                return;
            };
            if let Some(target) = target_mut(&mut self.unfinished, branch) {
                resource.enter(target, branch);
            }
            self.send(branch, now, effects);
        }
    }

    /// Sends a delivery and schedules its retry, or queues it if there is no session.
    fn send(&mut self, branch: BranchId, now: Timestamp, effects: &mut Effects<Unsynced>) {
        let Some(unfinished) = self.unfinished.get_mut(&branch.gtid) else {
            return;
        };
        let Some(index) = unfinished.index_of(branch) else {
            return;
        };
        let Some(resource) = self.resources.get_mut(&unfinished.targets[index].resource) else {
            return;
        };
        if resource.sessions.is_empty() {
            let target = &mut unfinished.targets[index];
            resource.leave(target, branch);
            target.state = DeliveryState::Waiting;
            resource.waiting.insert(branch);
            return;
        }
        self.schedule
            .send(unfinished, index, branch, resource, now, effects);
    }

    fn target(&self, branch: BranchId) -> Option<&DeliveryTarget> {
        let unfinished = self.unfinished.get(&branch.gtid)?;
        unfinished.targets.get(unfinished.index_of(branch)?)
    }
}

fn target_mut(
    unfinished: &mut BTreeMap<Gtid, CommitDelivery>,
    branch: BranchId,
) -> Option<&mut DeliveryTarget> {
    let unfinished = unfinished.get_mut(&branch.gtid)?;
    let index = unfinished.index_of(branch)?;
    unfinished.targets.get_mut(index)
}
