//! Per-database flow control for deliveries: the branches in flight and those queued.

use crate::time::Timestamp;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use core::hash::{Hash, Hasher};
use synod_proto::ids::{BranchId, CallId, ExecutionId, Gtid, InstanceId, ResourceId, SessionId, UnixMillis};

#[derive(Clone, Debug)]
pub(super) struct DeliveryTarget {
    pub(super) call: CallId,
    pub(super) execution: ExecutionId,
    pub(super) resource: ResourceId,
    /// Routing hint: the instance that voted.
    pub(super) instance: Option<InstanceId>,
    pub(super) state: DeliveryState,
    pub(super) attempts: u32,
    /// When to resend. `None` while the branch waits for space in the window or for a session.
    pub(super) resend_at: Option<Timestamp>,
}

impl DeliveryTarget {
    pub(super) fn branch(&self, gtid: Gtid) -> BranchId {
        gtid.branch(self.call, self.execution)
    }
}

/// Maximum number of unacknowledged deliveries in flight per database.
const WINDOW_BRANCHES: usize = 1024;

/// Number of stuck branches resent immediately to a new session. The others are resent when due.
const STUCK_RESEND_COUNT: usize = 4096;

/// Maximum number of deliveries for one database that a new session receives at once.
pub const MAX_DELIVERY_BURST: usize = WINDOW_BRANCHES + STUCK_RESEND_COUNT;

/// State of a branch in its database's delivery window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DeliveryState {
    /// Not sent: waiting for space in the window or for a session.
    Waiting,
    /// Sent, unacknowledged, and counted against the window.
    Window(usize),
    /// Retried repeatedly or reported as a hazard. No longer counted against the window.
    Stuck(usize),
}

/// A slab of one database's sent and unacknowledged branches. Each branch stores its index for constant-time
/// removal.
#[derive(Clone, Debug, Default)]
pub(super) struct InFlightBranches {
    branches: Vec<Option<BranchId>>,
    free: Vec<usize>,
}

impl InFlightBranches {
    pub(super) fn count(&self) -> usize {
        self.branches.len() - self.free.len()
    }

    pub(super) fn insert(&mut self, branch: BranchId) -> usize {
        let Some(index) = self.free.pop() else {
            self.branches.push(Some(branch));
            return self.branches.len() - 1;
        };
        self.branches[index] = Some(branch);
        index
    }

    pub(super) fn remove(&mut self, index: usize) {
        let removed = self.branches[index].take();
        assert!(removed.is_some(), "a branch is removed only once");
        self.free.push(index);
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = BranchId> {
        self.branches.iter().flatten().copied()
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct DeliveryWindow {
    pub(super) sessions: Vec<SessionId>,
    /// The instance of each of `sessions`.
    instances: Vec<Option<InstanceId>>,
    pub(super) waiting: BTreeSet<BranchId>,
    /// Alternates between the newest and the oldest queued branch.
    is_newest_next: bool,
    window: InFlightBranches,
    /// Branches that no longer count against the window.
    stuck: InFlightBranches,
    /// The heuristic hazards that the database reported.
    pub(super) hazards: BTreeMap<BranchId, String>,
    /// The last watermark sent to the database.
    pub(super) watermark: UnixMillis,
}

/// For the model checker: each target already records whether it is sent or stuck. The alternation matters
/// only when the window is full.
impl Hash for DeliveryWindow {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let Self {
            sessions,
            instances,
            waiting,
            is_newest_next: _,
            window: _,
            stuck: _,
            hazards,
            watermark,
        } = self;
        (sessions, instances, waiting, hazards, watermark).hash(state);
    }
}

impl DeliveryWindow {
    pub(super) fn attach(&mut self, session: SessionId, instance: Option<InstanceId>) {
        self.sessions.push(session);
        self.instances.push(instance);
    }

    pub(super) fn close_session(&mut self, session: SessionId) {
        if let Some(index) = self.sessions.iter().position(|one| *one == session) {
            self.sessions.remove(index);
            self.instances.remove(index);
        }
    }

    /// Returns the session for a delivery after `attempts` previous ones. The first goes to the hinted
    /// instance if possible, and retries rotate through all sessions.
    pub(super) fn route(&self, instance: Option<InstanceId>, attempts: u32) -> Option<SessionId> {
        let first = self.index_of(instance).unwrap_or(0);
        let index = first
            .wrapping_add(attempts as usize)
            .checked_rem(self.sessions.len())?;
        Some(self.sessions[index])
    }

    /// Returns the instance's latest session that is attached to this database.
    pub(super) fn session_of(&self, instance: Option<InstanceId>) -> Option<SessionId> {
        self.index_of(instance).map(|index| self.sessions[index])
    }

    fn index_of(&self, instance: Option<InstanceId>) -> Option<usize> {
        let instance = instance?;
        self.instances.iter().rposition(|one| *one == Some(instance))
    }

    pub(super) fn has_capacity(&self) -> bool {
        !self.sessions.is_empty() && self.window.count() < WINDOW_BRANCHES
    }

    /// Adds a branch that is not queued to the window.
    pub(super) fn enter(&mut self, target: &mut DeliveryTarget, branch: BranchId) {
        target.state = DeliveryState::Window(self.window.insert(branch));
    }

    /// Takes the next branch to send, alternating between oldest and newest. After a long database outage or
    /// a leader change, millions may be queued, and the branches of a new commit hold their locks until they
    /// are delivered.
    pub(super) fn take_waiting(&mut self) -> Option<BranchId> {
        let is_newest = self.is_newest_next;
        self.is_newest_next = !is_newest;
        match is_newest {
            true => self.waiting.pop_last(),
            false => self.waiting.pop_first(),
        }
    }

    /// Removes a branch from the queue, the window or the stuck set.
    pub(super) fn leave(&mut self, target: &DeliveryTarget, branch: BranchId) {
        match target.state {
            DeliveryState::Waiting => {
                self.waiting.remove(&branch);
            }
            DeliveryState::Window(index) => self.window.remove(index),
            DeliveryState::Stuck(index) => self.stuck.remove(index),
        }
    }

    /// Moves the branch from the window, if it is there, to the stuck set.
    pub(super) fn note_stuck(&mut self, target: &mut DeliveryTarget, branch: BranchId) {
        if let DeliveryState::Window(index) = target.state {
            self.window.remove(index);
            target.state = DeliveryState::Stuck(self.stuck.insert(branch));
        }
    }

    /// Returns the branches to resend to a new session, sorted.
    pub(super) fn branches_to_resend(&self) -> Vec<BranchId> {
        let stuck = self.stuck.iter().take(STUCK_RESEND_COUNT);
        let mut branches: Vec<BranchId> = self.window.iter().chain(stuck).collect();
        branches.sort_unstable();
        branches
    }

    pub(super) fn unacknowledged_count(&self) -> usize {
        self.waiting.len() + self.window.count() + self.stuck.count()
    }
}
