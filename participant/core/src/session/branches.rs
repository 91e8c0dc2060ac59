//! Branches that voted: the session asks for their outcome, has the store apply it, and acknowledges a proven commit.
//!
//! ```text
//!   Working --Prepared--> InDoubt --told by delivery or answer--> Told --the store's proof--> acknowledged, forgotten
//!      `--Ended--> forgotten   ^                                  ^  `--error, "unknown"--> Told, later, again
//!                              `-- listed by a store         `-- delivered to a process that knows nothing of it
//! ```

mod delivery;

use super::{Effect, Ignored, Notice, Session, Timer, Unfinished};
use crate::store::{BranchContext, InDoubtBranch};
use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;
use core::hash::{Hash, Hasher};
use core::ops::RangeBounds;
use core::time::Duration;
use synod_proto::database::{Database, DatabaseName};
use synod_proto::ids::{BranchId, CallId, ExecutionId, Gtid, Lineage, RequestId, ResourceId, UnixMillis};
use synod_proto::session::{Answer, Outcome, Refusal, Request};
use synod_proto::time::{Now, Timestamp};

/// A branch counts as gone from its store when this many listings in a row lack it.
pub(super) const ABSENT_COUNT_MIN: u32 = 2;

/// Spreads the inquiries that branches make right after their deadline.
const DEADLINE_SPREAD: Duration = Duration::from_millis(250);

#[derive(Clone, Debug, Hash)]
pub(super) struct Resource {
    /// For the coordinator's lists.
    pub(super) name: DatabaseName,
    /// When the running listing was asked for, if one runs.
    listing_since: Option<Timestamp>,
    pub(super) attachment: Attachment,
    /// How many restores of the coordinator the database knows of.
    pub(super) restore_count: u32,
    /// Whether a listing was answered. The first one has branches of earlier processes, whose outcomes are asked for at
    /// once.
    is_listed: bool,
    /// When the trace last warned of branches that have waited for long.
    told_at: Option<Timestamp>,
}

/// Whether the coordinator knows a database. It takes only commits whose databases it knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Attachment {
    New,
    Attached,
    Refused,
}

#[derive(Clone, Debug, Hash)]
pub(super) enum Branch {
    /// This process works on the branch; nothing is durable.
    Working,
    InDoubt(InDoubt),
    Told(Told),
}

#[derive(Clone, Debug)]
pub(super) struct InDoubt {
    resource: ResourceId,
    lineage: Lineage,
    deadline: UnixMillis,
    proof: u64,
    prepared_at: UnixMillis,
    inquiry_count: u32,
    /// Prepared by this process. Another process's branch is forgotten when the store lists it no longer.
    is_own: bool,
    absent_count: u32,
}

#[derive(Clone, Debug)]
pub(super) struct Told {
    resource: ResourceId,
    outcome: Outcome,
    proof: u64,
    prepared_at: UnixMillis,
    inquiry_count: u32,
    is_in_flight: bool,
    attempt_count: u32,
    unknown: Option<Unknown>,
    hazard: Option<String>,
    /// The request that is answered when the transaction's last branch is applied, if this process applies them all.
    awaited_by: Option<RequestId>,
}

/// The store says that it does not know a branch that must commit. The session makes sure before it reports a hazard.
#[derive(Clone, Debug)]
struct Unknown {
    since: Timestamp,
    absent_count: u32,
}

/// For checkers, see [`Session::hash_state`].
impl Hash for InDoubt {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (
            self.resource,
            self.lineage,
            self.deadline,
            self.proof,
            self.is_own,
        )
            .hash(state);
        self.absent_count.min(ABSENT_COUNT_MIN).hash(state);
    }
}

/// For checkers, see [`Session::hash_state`].
impl Hash for Told {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let absent_count = |unknown: &Unknown| unknown.absent_count.min(ABSENT_COUNT_MIN);
        (self.resource, self.outcome, self.proof, self.is_in_flight).hash(state);
        (
            self.unknown.as_ref().map(absent_count),
            &self.hazard,
            self.awaited_by,
        )
            .hash(state);
    }
}

impl Told {
    fn finish(&self, branch: BranchId) -> Effect {
        Effect::Finish {
            branch,
            resource: self.resource,
            outcome: self.outcome,
            proof: self.proof,
        }
    }
}

impl Branch {
    pub(super) fn unfinished(&self, branch: BranchId, wall: UnixMillis) -> Option<Unfinished> {
        let (resource, prepared_at, inquiry_count, told) = match self {
            Self::Working => return None,
            Self::InDoubt(known) => (known.resource, known.prepared_at, known.inquiry_count, None),
            Self::Told(told) => (told.resource, told.prepared_at, told.inquiry_count, Some(told)),
        };
        Some(Unfinished {
            branch,
            resource,
            age_ms: wall.0.saturating_sub(prepared_at.0),
            told: told.map(|told| told.outcome),
            inquiry_count,
            hazard: told.and_then(|told| told.hazard.clone()),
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
        effects: &mut Vec<Effect>,
    ) {
        let Database { id: resource, name } = database;
        if let Some(known) = self.resources.get(&resource) {
            effects.push(Effect::Ignored(Ignored::SameResource));
            return match known.attachment {
                Attachment::Attached => effects.push(Effect::Attached { resource }),
                Attachment::New | Attachment::Refused => self.attach_late(resource, effects),
            };
        }
        let state = Resource {
            name,
            listing_since: Some(now.monotonic),
            attachment: Attachment::New,
            restore_count,
            is_listed: false,
            told_at: None,
        };
        self.resources.insert(resource, state);
        self.compare_restores(now, restore_count, effects);
        effects.push(Effect::List { resource });
        self.attach_late(resource, effects);
    }

    pub(super) fn on_list_timer(&mut self, now: Now, resource: ResourceId, effects: &mut Vec<Effect>) {
        if let Some(state) = self.resources.get_mut(&resource)
            && state.listing_since.is_none()
        {
            state.listing_since = Some(now.monotonic);
            effects.push(Effect::List { resource });
            if state.attachment == Attachment::Refused {
                self.attach_late(resource, effects);
            }
        }
    }

    pub(super) fn note_attached(&mut self, offered: &[ResourceId], effects: &mut Vec<Effect>) {
        for resource in offered {
            if let Some(state) = self.resources.get_mut(resource)
                && state.attachment != Attachment::Attached
            {
                state.attachment = Attachment::Attached;
                effects.push(Effect::Attached { resource: *resource });
            }
        }
    }

    pub(super) fn note_attachment_refused(
        &mut self,
        offered: &[ResourceId],
        refusal: &Refusal,
        effects: &mut Vec<Effect>,
    ) {
        for resource in offered {
            if let Some(state) = self.resources.get_mut(resource)
                && state.attachment != Attachment::Attached
            {
                state.attachment = Attachment::Refused;
                let (resource, refusal) = (*resource, refusal.clone());
                effects.push(Effect::AttachmentRefused { resource, refusal });
            }
        }
    }

    pub(super) fn on_listed(
        &mut self,
        now: Now,
        resource: ResourceId,
        branches: Option<Vec<InDoubtBranch>>,
        effects: &mut Vec<Effect>,
    ) {
        let Some(state) = self.resources.get_mut(&resource) else {
            return effects.push(Effect::Ignored(Ignored::UnknownResource));
        };
        let asked_at = state.listing_since.take().unwrap_or(now.monotonic);
        let interval = self.random.jittered(self.config.list_interval);
        self.timers
            .set(Timer::List(resource), now.monotonic.plus_duration(interval));
        let Some(branches) = branches else {
            return effects.push(Effect::Ignored(Ignored::ListFailed));
        };
        let is_first = !state.is_listed;
        state.is_listed = true;

        let present: BTreeSet<BranchId> = branches.iter().map(|listed| listed.context.branch).collect();
        for listed in branches {
            self.take_up(now, resource, listed, is_first, effects);
        }
        self.note_absent(resource, &present, asked_at);
        self.note_long_in_doubt(now, resource, effects);
    }

    /// Warns of branches that have waited for long: they hold locks, and nobody might notice.
    fn note_long_in_doubt(&mut self, now: Now, resource: ResourceId, effects: &mut Vec<Effect>) {
        let ages = self.branches.iter().filter_map(|(branch, state)| match state {
            Branch::InDoubt(known) if known.resource == resource => {
                Some((now.wall.0.saturating_sub(known.prepared_at.0), *branch))
            }
            _ => None,
        });
        let count = ages.clone().count();
        let Some((age_ms, branch)) = ages.max() else {
            return;
        };
        let patience = self.config.doubt_patience;
        let Some(state) = self.resources.get_mut(&resource) else {
            return;
        };
        let was_told = state
            .told_at
            .is_some_and(|at| now.monotonic < at.plus_duration(patience));
        if Duration::from_millis(age_ms) >= patience && !was_told {
            state.told_at = Some(now.monotonic);
            effects.push(Effect::Notice(Notice::LongInDoubt {
                resource,
                branch,
                age_ms,
                count,
            }));
        }
    }

    /// This process resolves every prepared branch that its store lists, also those that other processes prepared.
    fn take_up(
        &mut self,
        now: Now,
        resource: ResourceId,
        listed: InDoubtBranch,
        is_first: bool,
        effects: &mut Vec<Effect>,
    ) {
        let InDoubtBranch {
            context,
            prepared_at,
            proof,
        } = listed;
        let BranchContext {
            branch,
            lineage,
            deadline,
        } = context;
        // The branch belongs to another coordinator, which this session cannot ask.
        if self.lineage.is_some_and(|ours| ours != lineage) {
            return;
        }
        let is_full = self.branches.len() >= self.config.branch_count_max;
        let is_working = match self.branches.get_mut(&branch) {
            Some(Branch::InDoubt(known)) => {
                known.absent_count = 0;
                return;
            }
            Some(Branch::Told(told)) => {
                // The store does have the branch.
                told.unknown = None;
                return;
            }
            // The branch is prepared, and `Input::Prepared` is on its way.
            Some(Branch::Working) => true,
            None if is_full => {
                return effects.push(Effect::Ignored(Ignored::TooManyBranches));
            }
            None => false,
        };
        let in_doubt = InDoubt {
            resource,
            lineage,
            deadline,
            proof,
            prepared_at: prepared_at.unwrap_or(branch.gtid.began_at()),
            inquiry_count: 0,
            is_own: is_working,
            absent_count: 0,
        };
        self.branches.insert(branch, Branch::InDoubt(in_doubt));
        if is_first && !is_working {
            self.inquire(now, branch, effects);
        } else {
            self.schedule_inquiry(now, branch);
        }
    }

    fn note_absent(&mut self, resource: ResourceId, present: &BTreeSet<BranchId>, asked_at: Timestamp) {
        let mut gone = Vec::new();
        for (branch, entry) in &mut self.branches {
            match entry {
                Branch::InDoubt(known) if known.resource == resource && !present.contains(branch) => {
                    known.absent_count += 1;
                    // Another process has finished the branch. A branch of this process ends by its outcome only.
                    if !known.is_own && known.absent_count >= ABSENT_COUNT_MIN {
                        gone.push(*branch);
                    }
                }
                Branch::Told(told) if told.resource == resource && !present.contains(branch) => {
                    if let Some(unknown) = told.unknown.as_mut().filter(|unknown| unknown.since <= asked_at) {
                        unknown.absent_count += 1;
                    }
                }
                Branch::Working | Branch::InDoubt(_) | Branch::Told(_) => {}
            }
        }
        for branch in gone {
            self.branches.remove(&branch);
            self.timers.cancel(Timer::Branch(branch));
        }
    }

    // ---- work and prepare ----

    pub(super) fn on_started(&mut self, branch: BranchId, effects: &mut Vec<Effect>) {
        if self.branches.contains_key(&branch) {
            return effects.push(Effect::Ignored(Ignored::SameBranch));
        }
        self.branches.insert(branch, Branch::Working);
        if self.settled.contains(&branch.gtid) {
            effects.push(Effect::Cancel { branch });
        }
    }

    pub(super) fn on_prepared(
        &mut self,
        now: Now,
        resource: ResourceId,
        context: &BranchContext,
        proof: u64,
        effects: &mut Vec<Effect>,
    ) {
        let BranchContext {
            branch,
            lineage,
            deadline,
        } = *context;
        match self.branches.get_mut(&branch) {
            Some(Branch::InDoubt(listed)) => {
                listed.is_own = true;
                listed.proof = proof;
                return effects.push(Effect::Ignored(Ignored::SameBranch));
            }
            Some(Branch::Told(_)) => return effects.push(Effect::Ignored(Ignored::SameBranch)),
            Some(Branch::Working) | None => {}
        }
        let in_doubt = InDoubt {
            resource,
            lineage,
            deadline,
            proof,
            prepared_at: now.wall,
            inquiry_count: 0,
            is_own: true,
            absent_count: 0,
        };
        self.branches.insert(branch, Branch::InDoubt(in_doubt));
        // The transaction has its outcome, and this vote came too late to be named. The coordinator can answer at once.
        if self.settled.contains(&branch.gtid) {
            self.inquire(now, branch, effects);
        } else {
            self.schedule_inquiry(now, branch);
        }
    }

    pub(super) fn on_ended(&mut self, branch: BranchId, effects: &mut Vec<Effect>) {
        match self.branches.get(&branch) {
            Some(Branch::Working) => {
                self.branches.remove(&branch);
            }
            Some(Branch::InDoubt(_) | Branch::Told(_)) => effects.push(Effect::Ignored(Ignored::InDoubt)),
            None => effects.push(Effect::Ignored(Ignored::UnknownBranch)),
        }
    }

    // ---- inquiries ----

    pub(super) fn on_branch_timer(&mut self, now: Now, branch: BranchId, effects: &mut Vec<Effect>) {
        match self.branches.get_mut(&branch) {
            Some(Branch::InDoubt(_)) => self.inquire(now, branch, effects),
            Some(Branch::Told(told)) if !told.is_in_flight => {
                told.is_in_flight = true;
                effects.push(told.finish(branch));
            }
            Some(Branch::Working | Branch::Told(_)) | None => {}
        }
    }

    /// Asks for the outcomes of all branches in doubt, right after an attachment. What a former leader sent may be
    /// lost, above all an abort, and the branches hold their locks until they know the outcome.
    pub(super) fn send_inquiries(&mut self, now: Now, effects: &mut Vec<Effect>) {
        for branch in self.in_doubt(..) {
            self.inquire(now, branch, effects);
        }
    }

    /// The branches of this range that wait for their outcome.
    fn in_doubt(&self, range: impl RangeBounds<BranchId>) -> Vec<BranchId> {
        let branches = self.branches.range(range);
        let in_doubt = branches.filter(|(_, entry)| matches!(entry, Branch::InDoubt(_)));
        in_doubt.map(|(branch, _)| *branch).collect()
    }

    fn inquire(&mut self, now: Now, branch: BranchId, effects: &mut Vec<Effect>) {
        let is_serving = self.link.serving().is_some();
        let Some(Branch::InDoubt(known)) = self.branches.get_mut(&branch) else {
            return;
        };
        if !is_serving {
            return;
        }
        known.inquiry_count = known.inquiry_count.saturating_add(1);
        let InDoubt {
            resource,
            lineage,
            deadline,
            ..
        } = *known;
        effects.push(Effect::Send(Request::Inquire {
            branch,
            resource,
            lineage,
            deadline,
        }));
        self.schedule_inquiry(now, branch);
    }

    /// The next inquiry: by backoff, or just after the deadline if that comes first, because from then on the answer is
    /// an outcome.
    fn schedule_inquiry(&mut self, now: Now, branch: BranchId) {
        let Some(Branch::InDoubt(known)) = self.branches.get(&branch) else {
            return;
        };
        // Doubled, because the jitter takes up to half: the first inquiry comes one to two backoffs after the prepare.
        let first = self.config.inquire_backoff.saturating_mul(2);
        let mut delay = self
            .random
            .backoff(known.inquiry_count, first, self.config.inquire_backoff_max);
        if known.deadline > now.wall {
            let until_deadline = Duration::from_millis(known.deadline.0 - now.wall.0);
            delay = delay.min(until_deadline + self.random.jittered(DEADLINE_SPREAD));
        }
        self.timers
            .set(Timer::Branch(branch), now.monotonic.plus_duration(delay));
    }

    pub(super) fn on_answered(
        &mut self,
        now: Now,
        branch: BranchId,
        answer: Answer,
        effects: &mut Vec<Effect>,
    ) {
        let outcome = match (self.branches.get(&branch), answer) {
            (None | Some(Branch::Working), _) => {
                return effects.push(Effect::Ignored(Ignored::UnknownBranch));
            }
            (Some(_), Answer::Undecided) => return effects.push(Effect::Ignored(Ignored::Undecided)),
            (Some(_), Answer::Committed) => Outcome::Committed,
            (Some(_), Answer::Aborted) => Outcome::Aborted,
        };
        self.tell(now, branch, None, outcome, effects);
        self.settle(branch.gtid, effects);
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
