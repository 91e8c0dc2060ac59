//! Phase 2 for prepared branches: the session inquires about the outcome, has the resource manager apply it,
//! and acknowledges a proven commit.
//!
//! ```text
//!   Working --Prepared--> InDoubt --delivery or inquiry--> Decided --proof--> acknowledged, removed
//!      |                     ^                              ^  |
//!      `--Ended--> removed   |                              |  `--error or Unknown--> Decided (retried)
//!                  listed by a database        delivery for an untracked branch
//! ```

mod delivery;
mod lost_initiator;

use super::inspection::ServerState;
use super::{Session, SessionEffect, SessionIgnoreReason, SessionNotice, SessionTimer, UnfinishedBranch};
use crate::loss::ServerId;
use crate::store::{BranchContext, InDoubtBranch};
use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;
use core::hash::{Hash, Hasher};
use core::ops::RangeBounds;
use core::time::Duration;
use synod_proto::database::{Database, DatabaseName};
use synod_proto::ids::{
    BranchId, CallId, ClusterId, ExecutionId, Gtid, InstanceTag, RequestId, ResourceId, UnixMillis,
};
use synod_proto::session::{InquiryResult, Outcome, Rejection, SessionRequest};
use synod_proto::time::{Now, Timestamp};

/// Number of consecutive listings that must omit a branch before it is considered gone from its database.
pub(super) const MIN_ABSENT_LISTINGS: u32 = 2;

/// Jitter for the inquiries that branches send just after their deadline.
const DEADLINE_JITTER: Duration = Duration::from_millis(250);

#[derive(Clone, Debug, Hash)]
pub(super) struct ResourceState {
    /// Display name in the coordinator's listings.
    pub(super) name: DatabaseName,
    /// Start time of the listing in progress, if any.
    listing_since: Option<Timestamp>,
    /// The branches that this process has finished since then, which that listing may still contain.
    finished_while_listing: BTreeSet<BranchId>,
    pub(super) attachment: AttachmentState,
    /// The coordinator's restore count as recorded in this database.
    pub(super) restore_count: u32,
    pub(super) server: ServerState,
    /// Whether a listing has succeeded. The first one contains branches of previous runs, which inquire
    /// immediately.
    is_listed: bool,
    /// Lost initiators whose branches inquire as soon as the listing in progress ends.
    lost_initiators: BTreeSet<InstanceTag>,
    /// Time of the last warning about long in-doubt branches.
    warned_at: Option<Timestamp>,
}

/// Whether a database is registered with the coordinator, which accepts commits only for registered
/// databases.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum AttachmentState {
    New,
    Attached,
    Rejected(Rejection),
}

#[derive(Clone, Debug, Hash)]
pub(super) enum TrackedBranch {
    /// The branch is running in this process and nothing is durable yet.
    Working,
    InDoubt(InDoubtEntry),
    Decided(KnownOutcome),
}

#[derive(Clone, Debug)]
pub(super) struct InDoubtEntry {
    resource: ResourceId,
    cluster_id: ClusterId,
    deadline: UnixMillis,
    prepared_at: UnixMillis,
    inquiry_count: u32,
    /// Whether this process prepared the branch. Another process's branch is dropped once the database stops
    /// listing it.
    is_own: bool,
    absent_count: u32,
}

#[derive(Clone, Debug)]
pub(super) struct KnownOutcome {
    resource: ResourceId,
    outcome: Outcome,
    /// Whether the outcome is a verdict, which alone finishes a held branch.
    is_verdict: bool,
    prepared_at: UnixMillis,
    inquiry_count: u32,
    is_in_flight: bool,
    attempt_count: u32,
    /// Whether the branch ran in this process or was listed, as opposed to only being named in a delivery.
    has_existed: bool,
    unknown: Option<SuspectedHazard>,
    hazard: Option<String>,
    /// The request to complete when the transaction's last branch is applied, if all its branches are local.
    awaited_by: Option<RequestId>,
}

/// A branch that must commit but that the resource manager reports as unknown. The session verifies this
/// before it reports a hazard.
#[derive(Clone, Debug)]
struct SuspectedHazard {
    since: Timestamp,
    absent_count: u32,
    /// Whether the last attempt ended in a hazard report. The next one then waits for a redelivery.
    is_reported: bool,
}

/// For model checking; see [`Session::hash_state`].
impl Hash for InDoubtEntry {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (self.resource, self.cluster_id, self.deadline, self.is_own).hash(state);
        self.absent_count.min(MIN_ABSENT_LISTINGS).hash(state);
    }
}

/// For model checking; see [`Session::hash_state`].
impl Hash for KnownOutcome {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let absent_count = |unknown: &SuspectedHazard| unknown.absent_count.min(MIN_ABSENT_LISTINGS);
        (self.resource, self.outcome, self.is_verdict, self.is_in_flight).hash(state);
        (
            self.unknown.as_ref().map(absent_count),
            &self.hazard,
            self.awaited_by,
        )
            .hash(state);
    }
}

impl KnownOutcome {
    fn awaits_redelivery(&self) -> bool {
        self.unknown.as_ref().is_some_and(|unknown| unknown.is_reported)
    }
}

impl TrackedBranch {
    fn resource(&self) -> Option<ResourceId> {
        match self {
            Self::Working => None,
            Self::InDoubt(known) => Some(known.resource),
            Self::Decided(decided) => Some(decided.resource),
        }
    }

    /// Returns whether a shutdown waits for the branch. It does not for another process's undecided branch, or for one
    /// that its database does not know, which holds no locks.
    pub(super) fn delays_shutdown(&self) -> bool {
        match self {
            Self::Working => true,
            Self::InDoubt(known) => known.is_own,
            Self::Decided(decided) => decided.unknown.is_none(),
        }
    }

    pub(super) fn unfinished(&self, branch: BranchId, wall: UnixMillis) -> Option<UnfinishedBranch> {
        let (resource, prepared_at, inquiry_count, decided) = match self {
            Self::Working => return None,
            Self::InDoubt(known) => (known.resource, known.prepared_at, known.inquiry_count, None),
            Self::Decided(decided) => (
                decided.resource,
                decided.prepared_at,
                decided.inquiry_count,
                Some(decided),
            ),
        };
        Some(UnfinishedBranch {
            branch,
            resource,
            age_ms: wall.0.saturating_sub(prepared_at.0),
            outcome: decided.map(|decided| decided.outcome),
            inquiry_count,
            hazard: decided.and_then(|decided| decided.hazard.clone()),
        })
    }
}

impl Session {
    // ---- databases ----

    pub(super) fn on_attach(
        &mut self,
        now: Now,
        database: Database,
        restore_count: u32,
        server: Option<ServerId>,
        effects: &mut Vec<SessionEffect>,
    ) {
        let Database { id: resource, name } = database;
        if self.resources.contains_key(&resource) {
            effects.push(SessionEffect::Ignored(SessionIgnoreReason::DuplicateResource));
            self.on_server_seen(resource, server, effects);
            return match self.is_attached(resource) {
                true => effects.push(SessionEffect::Attached { resource }),
                false => self.attach_late(resource, effects),
            };
        }
        let state = ResourceState {
            name,
            listing_since: Some(now.monotonic),
            finished_while_listing: BTreeSet::new(),
            attachment: AttachmentState::New,
            restore_count,
            server: ServerState::new(server),
            is_listed: false,
            lost_initiators: BTreeSet::new(),
            warned_at: None,
        };
        self.resources.insert(resource, state);
        self.compare_restores(now, restore_count, effects);
        let is_routine = false;
        effects.push(SessionEffect::List { resource, is_routine });
        self.attach_late(resource, effects);
    }

    pub(super) fn on_detach(&mut self, now: Now, resource: ResourceId, effects: &mut Vec<SessionEffect>) {
        if self.resources.remove(&resource).is_none() {
            return effects.push(SessionEffect::Ignored(SessionIgnoreReason::UnknownResource));
        }
        self.timers.cancel(SessionTimer::List(resource));
        self.timers.cancel(SessionTimer::Inspection(resource));
        let branches = self.branches.iter();
        let abandoned = branches.filter(|(_, entry)| entry.resource() == Some(resource));
        for branch in Vec::from_iter(abandoned.map(|(branch, _)| *branch)) {
            self.forget(branch, effects);
        }
        self.reattach(now, effects);
    }

    pub(super) fn on_list_timer(&mut self, now: Now, resource: ResourceId, effects: &mut Vec<SessionEffect>) {
        let is_routine = !self.needs_listing(resource);
        if let Some(state) = self.resources.get_mut(&resource)
            && state.listing_since.is_none()
        {
            state.listing_since = Some(now.monotonic);
            effects.push(SessionEffect::List { resource, is_routine });
            if let AttachmentState::Rejected(_) = state.attachment {
                self.attach_late(resource, effects);
            }
        }
    }

    /// Returns whether this process waits for a listing of its own: its first, one for a lost initiator (T17), or one that
    /// shows whether a branch is gone.
    fn needs_listing(&self, resource: ResourceId) -> bool {
        let may_be_gone = |entry: &TrackedBranch| match entry {
            TrackedBranch::Working => false,
            TrackedBranch::InDoubt(known) => !known.is_own,
            TrackedBranch::Decided(decided) => decided.unknown.is_some(),
        };
        let mut entries = self.branches.values();
        let state = self.resources.get(&resource);
        state.is_some_and(|state| !state.is_listed || !state.lost_initiators.is_empty())
            || entries.any(|entry| entry.resource() == Some(resource) && may_be_gone(entry))
    }

    pub(super) fn on_listing_skipped(
        &mut self,
        now: Now,
        resource: ResourceId,
        effects: &mut Vec<SessionEffect>,
    ) {
        let Some(state) = self.resources.get_mut(&resource) else {
            return effects.push(SessionEffect::Ignored(SessionIgnoreReason::UnknownResource));
        };
        state.listing_since = None;
        state.finished_while_listing.clear();
        match state.lost_initiators.is_empty() {
            true => self.schedule_listing(now, resource),
            false => self.on_list_timer(now, resource, effects),
        }
    }

    fn schedule_listing(&mut self, now: Now, resource: ResourceId) {
        let interval = self.random.jittered(self.config.list_interval);
        self.timers.set(
            SessionTimer::List(resource),
            now.monotonic.plus_duration(interval),
        );
    }

    /// Returns whether other processes may skip their routine listings until `until`, because this one has just listed
    /// these branches. It may lose its leader without noticing, so none of them may reach its deadline by then.
    #[must_use]
    pub fn may_list_for_others(
        &self,
        resource: ResourceId,
        listed: &[InDoubtBranch],
        until: UnixMillis,
    ) -> bool {
        let has_leader = self.is_ready() && self.is_attached(resource);
        has_leader && listed.iter().all(|branch| branch.context.deadline > until)
    }

    pub(super) fn mark_attached(&mut self, offered: &[ResourceId], effects: &mut Vec<SessionEffect>) {
        for resource in offered {
            if let Some(state) = self.resources.get_mut(resource)
                && state.attachment != AttachmentState::Attached
            {
                state.attachment = AttachmentState::Attached;
                effects.push(SessionEffect::Attached { resource: *resource });
            }
        }
    }

    pub(super) fn mark_attachment_rejected(
        &mut self,
        offered: &[ResourceId],
        rejection: &Rejection,
        effects: &mut Vec<SessionEffect>,
    ) {
        // The first attachment of a stream can fail for reasons that do not concern its databases.
        let is_offered_alone = self.connection.serving().is_some();
        for resource in offered {
            if let Some(state) = self.resources.get_mut(resource)
                && (is_offered_alone || state.attachment != AttachmentState::Attached)
            {
                state.attachment = AttachmentState::Rejected(rejection.clone());
                let (resource, rejection) = (*resource, rejection.clone());
                effects.push(SessionEffect::AttachmentRejected { resource, rejection });
            }
        }
    }

    pub(super) fn on_listed(
        &mut self,
        now: Now,
        resource: ResourceId,
        branches: Option<Vec<InDoubtBranch>>,
        effects: &mut Vec<SessionEffect>,
    ) {
        let Some(state) = self.resources.get_mut(&resource) else {
            return effects.push(SessionEffect::Ignored(SessionIgnoreReason::UnknownResource));
        };
        let requested_at = state.listing_since.take().unwrap_or(now.monotonic);
        let finished = core::mem::take(&mut state.finished_while_listing);
        let lost_initiators = core::mem::take(&mut state.lost_initiators);
        let is_first = !state.is_listed;
        state.is_listed |= branches.is_some();
        self.schedule_listing(now, resource);
        let Some(branches) = branches else {
            return effects.push(SessionEffect::Ignored(SessionIgnoreReason::ListFailed));
        };

        let present: BTreeSet<BranchId> = branches.iter().map(|listed| listed.context.branch).collect();
        for listed in branches {
            if !finished.contains(&listed.context.branch) {
                self.adopt(now, resource, listed, is_first, effects);
            }
        }
        for initiator in lost_initiators {
            self.inquire_for_initiator(now, initiator, effects);
        }
        self.track_absent(resource, &present, requested_at, effects);
        self.warn_long_in_doubt(now, resource, effects);
    }

    /// Keeps the listing in progress from adopting a finished branch again. Beyond the limit, that only costs an inquiry.
    fn exclude_from_listing(&mut self, resource: ResourceId, branch: BranchId) {
        if let Some(state) = self.resources.get_mut(&resource)
            && state.listing_since.is_some()
            && state.finished_while_listing.len() < self.config.max_branches
        {
            state.finished_while_listing.insert(branch);
        }
    }

    /// Warns about branches that have been in doubt for a long time, since they hold locks and could go
    /// unnoticed.
    fn warn_long_in_doubt(&mut self, now: Now, resource: ResourceId, effects: &mut Vec<SessionEffect>) {
        let ages = self.branches.iter().filter_map(|(branch, state)| match state {
            TrackedBranch::InDoubt(known) if known.resource == resource => {
                Some((now.wall.0.saturating_sub(known.prepared_at.0), *branch))
            }
            _ => None,
        });
        let count = ages.clone().count();
        let Some((age_ms, branch)) = ages.max() else {
            return;
        };
        let timeout = self.config.in_doubt_warning_interval;
        let Some(state) = self.resources.get_mut(&resource) else {
            return;
        };
        let recently_warned = state
            .warned_at
            .is_some_and(|at| now.monotonic < at.plus_duration(timeout));
        if Duration::from_millis(age_ms) >= timeout && !recently_warned {
            state.warned_at = Some(now.monotonic);
            effects.push(SessionEffect::Notice(SessionNotice::LongInDoubt {
                resource,
                branch,
                age_ms,
                count,
            }));
        }
    }

    /// Adopts a listed branch. This process resolves every prepared branch in its database, including those
    /// of other processes.
    fn adopt(
        &mut self,
        now: Now,
        resource: ResourceId,
        listed: InDoubtBranch,
        is_first: bool,
        effects: &mut Vec<SessionEffect>,
    ) {
        let InDoubtBranch { context, prepared_at } = listed;
        let BranchContext {
            branch,
            cluster_id,
            deadline,
        } = context;
        // The branch belongs to another coordinator, which this session cannot query.
        if self.cluster_id.is_some_and(|ours| ours != cluster_id) {
            return;
        }
        let is_full = self.branches.len() >= self.config.max_branches;
        let is_working = match self.branches.get_mut(&branch) {
            Some(TrackedBranch::InDoubt(known)) => {
                known.absent_count = 0;
                return;
            }
            Some(TrackedBranch::Decided(decided)) => {
                // The branch exists in the database after all.
                let is_slowed = self.missing.remove(&branch) || decided.awaits_redelivery();
                decided.unknown = None;
                decided.has_existed = true;
                if is_slowed {
                    self.timers.set(SessionTimer::Branch(branch), now.monotonic);
                }
                return;
            }
            // The branch is prepared and `SessionInput::Prepared` has yet to arrive.
            Some(TrackedBranch::Working) => true,
            None if is_full => {
                return effects.push(SessionEffect::Ignored(SessionIgnoreReason::TooManyBranches));
            }
            None => false,
        };
        let in_doubt = InDoubtEntry {
            resource,
            cluster_id,
            deadline,
            prepared_at: prepared_at.unwrap_or(branch.gtid.began_at()),
            inquiry_count: 0,
            is_own: is_working,
            absent_count: 0,
        };
        self.branches.insert(branch, TrackedBranch::InDoubt(in_doubt));
        // A commit that waits for its transaction's branches (T16) now waits for this one too.
        let is_awaited = self.awaiting_applied.contains_key(&branch.gtid);
        if is_awaited || (is_first && !is_working) {
            self.inquire(now, branch, effects);
        } else if deadline <= now.wall {
            // The process that listed before this one may have failed, which has already cost time.
            self.timers.set(SessionTimer::Branch(branch), now.monotonic);
        } else {
            self.schedule_inquiry(now, branch);
        }
    }

    fn track_absent(
        &mut self,
        resource: ResourceId,
        present: &BTreeSet<BranchId>,
        requested_at: Timestamp,
        effects: &mut Vec<SessionEffect>,
    ) {
        let mut unlisted = Vec::new();
        for (branch, entry) in &mut self.branches {
            match entry {
                TrackedBranch::InDoubt(known) if known.resource == resource && !present.contains(branch) => {
                    known.absent_count += 1;
                    // Another process has finished the branch. A branch of this process ends only through its
                    // outcome.
                    if !known.is_own && known.absent_count >= MIN_ABSENT_LISTINGS {
                        unlisted.push(*branch);
                    }
                }
                TrackedBranch::Decided(decided)
                    if decided.resource == resource && !present.contains(branch) =>
                {
                    if let Some(unknown) = decided
                        .unknown
                        .as_mut()
                        .filter(|unknown| unknown.since <= requested_at)
                    {
                        unknown.absent_count += 1;
                    }
                }
                TrackedBranch::Working | TrackedBranch::InDoubt(_) | TrackedBranch::Decided(_) => {}
            }
        }
        for branch in unlisted {
            self.forget(branch, effects);
        }
    }

    // ---- work and prepare ----

    pub(super) fn on_started(&mut self, branch: BranchId, effects: &mut Vec<SessionEffect>) {
        if self.branches.contains_key(&branch) {
            return effects.push(SessionEffect::Ignored(SessionIgnoreReason::DuplicateBranch));
        }
        self.branches.insert(branch, TrackedBranch::Working);
        if self.decided.contains(&branch.gtid) {
            effects.push(SessionEffect::Cancel { branch });
        }
    }

    pub(super) fn on_prepared(
        &mut self,
        now: Now,
        resource: ResourceId,
        context: &BranchContext,
        effects: &mut Vec<SessionEffect>,
    ) {
        let BranchContext {
            branch,
            cluster_id,
            deadline,
        } = *context;
        match self.branches.get_mut(&branch) {
            Some(TrackedBranch::InDoubt(listed)) => {
                listed.is_own = true;
                return effects.push(SessionEffect::Ignored(SessionIgnoreReason::DuplicateBranch));
            }
            Some(TrackedBranch::Decided(_)) => {
                return effects.push(SessionEffect::Ignored(SessionIgnoreReason::DuplicateBranch));
            }
            Some(TrackedBranch::Working) | None => {}
        }
        let in_doubt = InDoubtEntry {
            resource,
            cluster_id,
            deadline,
            prepared_at: now.wall,
            inquiry_count: 0,
            is_own: true,
            absent_count: 0,
        };
        self.branches.insert(branch, TrackedBranch::InDoubt(in_doubt));
        // The transaction was decided before this vote, so the coordinator can respond immediately.
        if self.decided.contains(&branch.gtid) {
            self.inquire(now, branch, effects);
        } else {
            self.schedule_inquiry(now, branch);
        }
    }

    pub(super) fn on_ended(&mut self, branch: BranchId, effects: &mut Vec<SessionEffect>) {
        match self.branches.get(&branch) {
            Some(TrackedBranch::Working) => {
                self.branches.remove(&branch);
            }
            Some(TrackedBranch::InDoubt(_) | TrackedBranch::Decided(_)) => {
                effects.push(SessionEffect::Ignored(SessionIgnoreReason::InDoubt));
            }
            None => effects.push(SessionEffect::Ignored(SessionIgnoreReason::UnknownBranch)),
        }
    }

    // ---- inquiries ----

    pub(super) fn on_branch_timer(&mut self, now: Now, branch: BranchId, effects: &mut Vec<SessionEffect>) {
        match self.branches.get_mut(&branch) {
            Some(TrackedBranch::InDoubt(_)) => self.inquire(now, branch, effects),
            Some(TrackedBranch::Decided(decided)) if decided.awaits_redelivery() => {
                self.forget(branch, effects);
            }
            Some(TrackedBranch::Decided(_)) => self.finish(branch, effects),
            Some(TrackedBranch::Working) | None => {}
        }
    }

    /// Inquires about all in-doubt branches after attaching. Messages from the previous leader, especially
    /// aborts, may have been lost, and the branches hold locks until they learn their outcome.
    pub(super) fn send_inquiries(&mut self, now: Now, effects: &mut Vec<SessionEffect>) {
        for branch in self.in_doubt(..) {
            self.inquire(now, branch, effects);
        }
    }

    /// Returns the in-doubt branches in this range.
    fn in_doubt(&self, range: impl RangeBounds<BranchId>) -> Vec<BranchId> {
        let branches = self.branches.range(range);
        let in_doubt = branches.filter(|(_, entry)| matches!(entry, TrackedBranch::InDoubt(_)));
        in_doubt.map(|(branch, _)| *branch).collect()
    }

    fn inquire(&mut self, now: Now, branch: BranchId, effects: &mut Vec<SessionEffect>) {
        let is_serving = self.connection.serving().is_some();
        let Some(TrackedBranch::InDoubt(known)) = self.branches.get_mut(&branch) else {
            return;
        };
        if !is_serving {
            return;
        }
        known.inquiry_count = known.inquiry_count.saturating_add(1);
        let InDoubtEntry {
            resource,
            cluster_id,
            deadline,
            ..
        } = *known;
        effects.push(SessionEffect::Send(SessionRequest::Inquire {
            branch,
            resource,
            cluster_id,
            deadline,
        }));
        self.schedule_inquiry(now, branch);
    }

    /// Schedules the next inquiry after a backoff, or just after the deadline if that is earlier, since an
    /// inquiry after the deadline forces an outcome.
    fn schedule_inquiry(&mut self, now: Now, branch: BranchId) {
        let Some(TrackedBranch::InDoubt(known)) = self.branches.get(&branch) else {
            return;
        };
        // Doubled because jitter removes up to half: the first inquiry comes one to two backoff intervals
        // after the prepare.
        let first = self.config.inquire_backoff.saturating_mul(2);
        let mut delay = self
            .random
            .backoff(known.inquiry_count, first, self.config.max_inquire_backoff);
        if known.deadline > now.wall {
            let until_deadline = Duration::from_millis(known.deadline.0 - now.wall.0);
            delay = delay.min(until_deadline + self.random.jittered(DEADLINE_JITTER));
        }
        self.timers
            .set(SessionTimer::Branch(branch), now.monotonic.plus_duration(delay));
    }

    pub(super) fn on_inquiry_response(
        &mut self,
        now: Now,
        branch: BranchId,
        result: InquiryResult,
        effects: &mut Vec<SessionEffect>,
    ) {
        let outcome = match (self.branches.get(&branch), result) {
            (None | Some(TrackedBranch::Working), _) => {
                return effects.push(SessionEffect::Ignored(SessionIgnoreReason::UnknownBranch));
            }
            (Some(_), InquiryResult::Undecided) => {
                return effects.push(SessionEffect::Ignored(SessionIgnoreReason::Undecided));
            }
            (Some(_), InquiryResult::Committed) => Outcome::Committed,
            (Some(_), InquiryResult::Aborted) => Outcome::Aborted,
        };
        self.apply_outcome(now, branch, None, outcome, effects);
        self.mark_decided(branch.gtid, effects);
    }
}

fn range_of(gtid: Gtid) -> core::ops::RangeInclusive<BranchId> {
    let first = BranchId {
        gtid,
        call: CallId(0),
        execution: ExecutionId(0),
    };
    let last = BranchId {
        gtid,
        call: CallId(u64::MAX),
        execution: ExecutionId(u64::MAX),
    };
    first..=last
}
