//! Delivery (step 5): the leader tells each branch of a commit its outcome, again and again, until it acknowledges.
//!
//! Any session that attached the branch's database may get the outcome, since any instance that reaches the database
//! can finish the branch. Repeats take the sessions in turn. For each database, only a window of branches is told at a
//! time, so that a participant that comes back to a long list is not flooded. A branch that was told often without an
//! answer leaves the window, so that stuck branches hold up no others.

mod inherited;
mod remains;
mod unfinished;
mod watermark;
mod window;

#[cfg(test)]
pub(crate) use inherited::TAKEN_UP_COUNT;
pub(crate) use remains::Remains;

use crate::effects::{Effects, Unsynced};
use crate::time::Timestamp;
use alloc::collections::btree_map::Entry;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use core::hash::{Hash, Hasher};
use inherited::Inherited;
use synod_proto::command::NamedBranch;
use synod_proto::database::Database;
use synod_proto::ids::{BranchId, Gtid, RequestId, ResourceId, SessionId};
use synod_proto::session::{DeliveryStatus, Outcome, Response};
use unfinished::{Awaiting, Schedule, Target, Unfinished};
use watermark::Survey;
pub use window::TOLD_COUNT_MAX;
use window::{Place, Resource};

/// A branch no longer counts against the window after this number of unanswered deliveries.
const STUCK_AFTER_ATTEMPTS: u32 = 3;

/// The most transactions for whose delivery one session waits: half of the requests that it may have open.
const AWAITED_COUNT_MAX: usize = 8192;

/// The most branches that are told again with one heartbeat. The others wait for the next one.
const REPEATED_COUNT_MAX: usize = 4096;

/// How a database stands with the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DatabaseStatus {
    pub database: Database,
    /// Sessions that deliver to it.
    pub session_count: usize,
    /// Branches of committed transactions that it has not acknowledged.
    pub unacknowledged_count: usize,
    /// Branches that the database has reported as lost or settled by hand.
    pub hazard_count: usize,
}

/// What ends the delivery to a branch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FinishedBy {
    /// This database acknowledged. Only the branch's own database can.
    Database(ResourceId),
    /// An operator declared the branch settled.
    Operator,
}

#[derive(Clone, Debug)]
pub(super) struct Deliveries {
    unfinished: BTreeMap<Gtid, Unfinished>,
    resources: BTreeMap<ResourceId, Resource>,
    sessions: BTreeMap<SessionId, BTreeSet<ResourceId>>,
    schedule: Schedule,
    awaiting: BTreeMap<Gtid, Awaiting>,
    /// The same by session.
    asked: BTreeMap<SessionId, BTreeMap<RequestId, Gtid>>,
    /// Commits of former leaders that are not in `unfinished` yet.
    inherited: Option<Inherited>,
    survey: Option<Survey>,
}

/// For checkers: without the instants and the spread of the repeats, which say when a branch is told and never what.
/// From [`STUCK_AFTER_ATTEMPTS`] on, the number of attempts makes no difference.
impl Hash for Deliveries {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let Self {
            unfinished,
            resources,
            sessions,
            schedule: _,
            awaiting,
            asked: _,
            inherited,
            survey: _,
        } = self;
        for (gtid, Unfinished { targets, look_at: _ }) in unfinished {
            (gtid, targets.len()).hash(state);
            for Target {
                call,
                execution,
                resource,
                proof,
                place,
                attempts,
                told_until,
            } in targets
            {
                let is_told = (told_until.is_some(), matches!(place, Place::Stuck(_)));
                let attempts = (*attempts).min(STUCK_AFTER_ATTEMPTS);
                (call, execution, resource, proof, attempts, is_told).hash(state);
            }
        }
        (unfinished.len(), resources, sessions, awaiting, inherited).hash(state);
    }
}

impl Deliveries {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            unfinished: BTreeMap::new(),
            resources: BTreeMap::new(),
            sessions: BTreeMap::new(),
            schedule: Schedule::new(seed),
            awaiting: BTreeMap::new(),
            asked: BTreeMap::new(),
            inherited: None,
            survey: None,
        }
    }

    /// The session delivers to these databases from now on. What waits for them goes out.
    pub(super) fn attach(
        &mut self,
        session: SessionId,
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
            resource.sessions.push(session);
            // Whatever was told to a former session of this database may be lost with it.
            for branch in resource.told_again() {
                if let Some(target) = target_mut(&mut self.unfinished, branch) {
                    target.told_until = None;
                }
                self.tell(branch, now, effects);
            }
            self.fill_window(id, now, effects);
        }
    }

    pub(super) fn close_session(&mut self, session: SessionId) {
        for id in self.sessions.remove(&session).unwrap_or_default() {
            if let Some(resource) = self.resources.get_mut(&id) {
                resource.sessions.retain(|one| *one != session);
            }
        }
        self.awaiting
            .retain(|_, awaiting| awaiting.retain(|(one, _)| one != session));
        self.asked.remove(&session);
    }

    /// Begins to deliver a commit to its branches.
    pub(super) fn add<'a>(
        &mut self,
        gtid: Gtid,
        branches: impl Iterator<Item = &'a NamedBranch>,
        now: Timestamp,
        effects: &mut Effects<Unsynced>,
    ) {
        if let Some(inherited) = &mut self.inherited {
            inherited.note_known(gtid);
        }
        let mut targets: Vec<Target> = branches
            .map(|named| Target {
                call: named.call,
                execution: named.execution,
                resource: named.resource,
                proof: named.proof,
                place: Place::Waiting,
                attempts: 0,
                told_until: None,
            })
            .collect();
        if targets.is_empty() {
            return;
        }
        // There may be millions of them.
        targets.shrink_to_fit();
        let mut unfinished = Unfinished {
            targets,
            look_at: None,
        };
        let mut waiting = Vec::new();
        for index in 0..unfinished.targets.len() {
            let target = &mut unfinished.targets[index];
            let (branch, id) = (target.branch(gtid), target.resource);
            let resource = self.resources.entry(id).or_default();
            // The common case first: nothing waits, and the branch goes out at once.
            if resource.has_room() && resource.waiting.is_empty() {
                resource.enter(target, branch);
                self.schedule
                    .tell(&mut unfinished, index, branch, &resource.sessions, now, effects);
            } else {
                resource.waiting.insert(branch);
                waiting.push(id);
            }
        }
        let replaced = self.unfinished.insert(gtid, unfinished);
        assert!(replaced.is_none(), "a leader takes up a commit once");
        for id in waiting {
            self.fill_window(id, now, effects);
        }
    }

    /// An abort is told once, best effort; inquiries do the rest.
    pub(super) fn tell_abort(
        &self,
        branches: impl IntoIterator<Item = (BranchId, ResourceId)>,
        effects: &mut Effects<Unsynced>,
    ) {
        for (branch, resource) in branches {
            let known = self.resources.get(&resource);
            let Some(session) = known.and_then(|one| one.sessions.first()) else {
                continue;
            };
            let response = Response::Deliver {
                branch,
                resource,
                outcome: Outcome::Aborted,
                proof: 0,
            };
            effects.tell(*session, response);
        }
    }

    /// The branch has acknowledged, or an operator declared it settled. Returns whether it was the last of its
    /// transaction; `None` if it was not being delivered, or not to this database.
    pub(super) fn finish(
        &mut self,
        branch: BranchId,
        by: FinishedBy,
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
        if by != FinishedBy::Operator && by != FinishedBy::Database(id) {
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
                if let Some(asked) = self.asked.get_mut(&session) {
                    asked.remove(&request);
                }
                effects.tell(session, Response::Delivered { request, gtid });
            }
        }
        Some(true)
    }

    /// A participant reports that its store lost or settled the branch. Deliveries go on, slowly: an operator may
    /// restore the store. Returns whether this is news; `None` if nothing is being delivered to the branch there.
    pub(super) fn note_hazard(&mut self, branch: BranchId, id: ResourceId, text: String) -> Option<bool> {
        let target = target_mut(&mut self.unfinished, branch).filter(|target| target.resource == id)?;
        target.attempts = target.attempts.max(STUCK_AFTER_ATTEMPTS);
        let resource = self.resources.get_mut(&id)?;
        resource.note_stuck(target, branch);
        let is_news = resource.hazards.get(&branch) != Some(&text);
        resource.hazards.insert(branch, text);
        Some(is_news)
    }

    /// Adds a request that waits for the transaction's last acknowledgement. If its session has too many, returns the
    /// oldest, to be refused: its caller has most likely given up, and a stuck database would keep it for ever.
    pub(super) fn await_delivery(
        &mut self,
        gtid: Gtid,
        session: SessionId,
        request: RequestId,
    ) -> Option<RequestId> {
        let asked = self.asked.entry(session).or_default();
        asked.insert(request, gtid);
        let oldest = (asked.len() > AWAITED_COUNT_MAX).then(|| asked.pop_first());
        match self.awaiting.entry(gtid) {
            Entry::Vacant(vacant) => {
                vacant.insert(Awaiting::new(session, request));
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

    /// Tells again what has waited long enough.
    pub(super) fn repeat_due(&mut self, now: Timestamp, effects: &mut Effects<Unsynced>) {
        let mut left = REPEATED_COUNT_MAX;
        while left > 0
            && let Some(gtids) = self.schedule.pop_due(now)
        {
            let oldest = self.unfinished.first_key_value().map(|(gtid, _)| *gtid);
            for gtid in gtids {
                // Gtids begin with their time: this finds nearly all that have finished since, without a search.
                if oldest.is_some_and(|oldest| oldest <= gtid) {
                    left = left.saturating_sub(self.repeat_late(gtid, now, effects));
                }
            }
        }
    }

    /// Returns how many branches were told again.
    fn repeat_late(&mut self, gtid: Gtid, now: Timestamp, effects: &mut Effects<Unsynced>) -> usize {
        let late = self.take_late(gtid, now);
        let count = late.len();
        for (branch, id, attempts) in late {
            if attempts >= STUCK_AFTER_ATTEMPTS
                && let Some(target) = target_mut(&mut self.unfinished, branch)
                && let Some(resource) = self.resources.get_mut(&id)
            {
                resource.note_stuck(target, branch);
            }
            self.tell(branch, now, effects);
            self.fill_window(id, now, effects);
        }
        if let Some(unfinished) = self.unfinished.get_mut(&gtid) {
            self.schedule.look_again(gtid, unfinished);
        }
        count
    }

    /// Takes the branches of a transaction whose answer is late. Until the caller tells them again, they count as not
    /// told, and the transaction has no `look_at`.
    fn take_late(&mut self, gtid: Gtid, now: Timestamp) -> Vec<(BranchId, ResourceId, u32)> {
        let unfinished = self.unfinished.get_mut(&gtid);
        let Some(unfinished) = unfinished.filter(|one| one.look_at.is_some_and(|at| at <= now)) else {
            return Vec::new();
        };
        unfinished.look_at = None;
        unfinished
            .targets
            .iter_mut()
            .filter(|target| target.told_until.is_some_and(|at| at <= now))
            .map(|target| {
                target.told_until = None;
                (target.branch(gtid), target.resource, target.attempts)
            })
            .collect()
    }

    pub(super) fn status(&self, branch: BranchId) -> DeliveryStatus {
        let Some(target) = self.target(branch) else {
            return match self.is_inherited(branch.gtid) {
                true => DeliveryStatus::Pending,
                false => DeliveryStatus::Acknowledged,
            };
        };
        let resource = self.resources.get(&target.resource);
        let hazard = resource.and_then(|resource| resource.hazards.get(&branch));
        hazard.map_or(DeliveryStatus::Pending, |text| {
            DeliveryStatus::Hazard(text.clone())
        })
    }

    pub(super) fn is_open(&self, gtid: Gtid) -> bool {
        self.unfinished.contains_key(&gtid)
    }

    /// Whether the transaction, if it is an unfinished commit, has yet to be taken up from a former leader.
    fn is_inherited(&self, gtid: Gtid) -> bool {
        let inherited = self.inherited.as_ref();
        inherited.is_some_and(|inherited| inherited.contains(gtid))
    }

    pub(super) fn hazard_count(&self) -> usize {
        self.resources
            .values()
            .map(|resource| resource.hazards.len())
            .sum()
    }

    /// The databases that have a session or an unacknowledged branch. `database` gives each its name.
    pub(super) fn databases(&self, database: impl Fn(ResourceId) -> Database) -> Vec<DatabaseStatus> {
        let status = |(id, resource): (&ResourceId, &Resource)| DatabaseStatus {
            database: database(*id),
            session_count: resource.sessions.len(),
            unacknowledged_count: resource.unacknowledged_count(),
            hazard_count: resource.hazards.len(),
        };
        let is_present = |(_, resource): &(&ResourceId, &Resource)| {
            !resource.sessions.is_empty() || resource.unacknowledged_count() > 0
        };
        self.resources.iter().filter(is_present).map(status).collect()
    }

    pub(super) fn session_count(&self) -> usize {
        self.sessions.len()
    }

    /// The databases that have sessions, each with its sessions.
    pub(super) fn served(&self) -> impl Iterator<Item = (ResourceId, &[SessionId])> {
        let resources = self.resources.iter();
        let sessions = resources.map(|(id, resource)| (*id, &resource.sessions[..]));
        sessions.filter(|(_, sessions)| !sessions.is_empty())
    }

    pub(super) fn is_served(&self, id: ResourceId) -> bool {
        let resource = self.resources.get(&id);
        resource.is_some_and(|resource| !resource.sessions.is_empty())
    }

    pub(super) fn sessions(&self) -> Vec<SessionId> {
        self.sessions.keys().copied().collect()
    }

    pub(super) fn take_awaiting(&mut self) -> Vec<(SessionId, RequestId)> {
        core::mem::take(&mut self.awaiting)
            .into_values()
            .flat_map(Awaiting::into_all)
            .collect()
    }

    fn fill_window(&mut self, id: ResourceId, now: Timestamp, effects: &mut Effects<Unsynced>) {
        loop {
            let Some(resource) = self.resources.get_mut(&id) else {
                return;
            };
            if !resource.has_room() {
                return;
            }
            let Some(branch) = resource.take_waiting() else {
                return;
            };
            if let Some(target) = target_mut(&mut self.unfinished, branch) {
                resource.enter(target, branch);
            }
            self.tell(branch, now, effects);
        }
    }

    /// Tells a branch and schedules the repeat; without a session it waits for one.
    fn tell(&mut self, branch: BranchId, now: Timestamp, effects: &mut Effects<Unsynced>) {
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
            target.place = Place::Waiting;
            resource.waiting.insert(branch);
            return;
        }
        self.schedule
            .tell(unfinished, index, branch, &resource.sessions, now, effects);
    }

    fn target(&self, branch: BranchId) -> Option<&Target> {
        let unfinished = self.unfinished.get(&branch.gtid)?;
        unfinished.targets.get(unfinished.index_of(branch)?)
    }
}

fn target_mut(unfinished: &mut BTreeMap<Gtid, Unfinished>, branch: BranchId) -> Option<&mut Target> {
    let unfinished = unfinished.get_mut(&branch.gtid)?;
    let index = unfinished.index_of(branch)?;
    unfinished.targets.get_mut(index)
}
