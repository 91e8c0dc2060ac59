//! Delivery of an outcome and its acknowledgement (the completion phase): handles each commit or abort result
//! from the resource manager.

use super::{KnownOutcome, MIN_ABSENT_LISTINGS, SuspectedHazard, TrackedBranch, range_of};
use crate::session::{CallerReply, Session, SessionEffect, SessionIgnoreReason, SessionNotice, SessionTimer};
use crate::store;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;
use synod_proto::ids::{BranchId, Gtid, RequestId, ResourceId};
use synod_proto::session::{Outcome, SessionRequest};
use synod_proto::text::truncate_text;
use synod_proto::time::{Now, Timestamp};

/// Maximum number of tracked branches that are known only from a delivery and missing from their database.
const MAX_MISSING_BRANCHES: usize = 1024;

/// Time without a redelivery after which such a branch is dropped. The session is not notified when an operator
/// settles it.
const MISSING_RETENTION: Duration = Duration::from_secs(600);

/// Evidence that the resource manager committed a branch. An acknowledgement can be built only from this
/// type.
struct CommitEvidence(());

impl CommitEvidence {
    fn of(finished: &Result<store::FinishResult, String>) -> Option<Self> {
        match finished {
            Ok(store::FinishResult::Applied) | Ok(store::FinishResult::AlreadyApplied) => Some(Self(())),
            Ok(store::FinishResult::Unknown(_)) | Err(_) => None,
        }
    }

    fn acknowledge(self, branch: BranchId, resource: ResourceId) -> SessionRequest {
        let Self(()) = self;
        SessionRequest::Acknowledge { branch, resource }
    }
}

impl Session {
    pub(in crate::session) fn on_deliver(
        &mut self,
        now: Now,
        branch: BranchId,
        resource: ResourceId,
        outcome: Outcome,
        effects: &mut Vec<SessionEffect>,
    ) {
        if !self.resources.contains_key(&resource) {
            return effects.push(SessionEffect::Ignored(SessionIgnoreReason::UnknownResource));
        }
        let is_full = self.branches.len() >= self.config.max_branches.div_ceil(2);
        if is_full && !self.branches.contains_key(&branch) {
            return effects.push(SessionEffect::Ignored(SessionIgnoreReason::TooManyBranches));
        }
        self.apply_outcome(now, branch, Some(resource), outcome, effects);
        self.mark_decided(branch.gtid, effects);
    }

    /// Aborts every prepared local branch of an aborted transaction.
    pub(in crate::session) fn on_transaction_aborted(
        &mut self,
        now: Now,
        gtid: Gtid,
        effects: &mut Vec<SessionEffect>,
    ) {
        for branch in self.in_doubt(range_of(gtid)) {
            self.apply_outcome(now, branch, None, Outcome::Aborted, effects);
        }
    }

    /// Records that the transaction is decided, and cancels branches that have not voted, since they can no
    /// longer be part of it.
    pub(in crate::session) fn mark_decided(&mut self, gtid: Gtid, effects: &mut Vec<SessionEffect>) {
        if !self.decided.insert(gtid) {
            return;
        }
        if self.decided.len() > self.config.max_decided_gtids {
            self.decided.pop_first();
        }
        for (branch, entry) in self.branches.range(range_of(gtid)) {
            if let TrackedBranch::Working = entry {
                effects.push(SessionEffect::Cancel { branch: *branch });
            }
        }
    }

    pub(super) fn apply_outcome(
        &mut self,
        now: Now,
        branch: BranchId,
        delivered: Option<ResourceId>,
        outcome: Outcome,
        effects: &mut Vec<SessionEffect>,
    ) {
        let resource = self
            .branches
            .get(&branch)
            .and_then(TrackedBranch::resource)
            .or(delivered);
        let clearance = resource.and_then(|resource| self.clearance(resource));
        if clearance.is_some_and(|clearance| clearance.holds(branch.gtid)) {
            return effects.push(SessionEffect::Ignored(SessionIgnoreReason::Held));
        }
        self.decide_branch(now, branch, delivered, outcome, false, effects);
    }

    /// Finishes a held branch as the leader says. The leader repeats the verdict, so an earlier attempt may end first.
    pub(in crate::session) fn apply_verdict(
        &mut self,
        now: Now,
        branch: BranchId,
        resource: ResourceId,
        outcome: Outcome,
        effects: &mut Vec<SessionEffect>,
    ) {
        if !matches!(self.branches.get(&branch), Some(TrackedBranch::Decided(_))) {
            self.decide_branch(now, branch, Some(resource), outcome, true, effects);
        }
    }

    fn decide_branch(
        &mut self,
        now: Now,
        branch: BranchId,
        delivered: Option<ResourceId>,
        outcome: Outcome,
        is_verdict: bool,
        effects: &mut Vec<SessionEffect>,
    ) {
        let (resource, prepared_at, inquiry_count) = match self.branches.get_mut(&branch) {
            Some(TrackedBranch::Decided(decided)) if decided.outcome != outcome => {
                return effects.push(SessionEffect::Notice(SessionNotice::Contradiction {
                    branch,
                    resource: decided.resource,
                    first: decided.outcome,
                }));
            }
            Some(TrackedBranch::Decided(decided)) if decided.awaits_redelivery() => {
                self.timers.cancel(SessionTimer::Branch(branch));
                return self.finish(branch, effects);
            }
            // Duplicate delivery. Only one attempt runs at a time, and failed attempts follow their own retry
            // schedule.
            Some(TrackedBranch::Decided(decided)) => {
                let reason = if decided.is_in_flight {
                    SessionIgnoreReason::FinishInFlight
                } else {
                    SessionIgnoreReason::FinishScheduled
                };
                return effects.push(SessionEffect::Ignored(reason));
            }
            // `mark_decided` cancels the work. If the branch has prepared in the meantime, it inquires about its
            // outcome.
            Some(TrackedBranch::Working) if outcome == Outcome::Aborted => return,
            Some(TrackedBranch::InDoubt(known)) => (known.resource, known.prepared_at, known.inquiry_count),
            Some(TrackedBranch::Working) | None => match delivered {
                Some(resource) => (resource, now.wall, 0),
                None => return effects.push(SessionEffect::Ignored(SessionIgnoreReason::UnknownBranch)),
            },
        };
        let decided = KnownOutcome {
            resource,
            outcome,
            is_verdict,
            prepared_at,
            inquiry_count,
            is_in_flight: false,
            attempt_count: 0,
            has_existed: self.branches.contains_key(&branch),
            unknown: None,
            hazard: None,
            awaited_by: None,
        };
        self.branches.insert(branch, TrackedBranch::Decided(decided));
        self.timers.cancel(SessionTimer::Branch(branch));
        self.finish(branch, effects);
    }

    /// Starts an attempt to apply the outcome, unless one is running, or the server has yet to be inspected.
    pub(super) fn finish(&mut self, branch: BranchId, effects: &mut Vec<SessionEffect>) {
        let resource = self.branches.get(&branch).and_then(TrackedBranch::resource);
        let clearance = resource.and_then(|resource| self.clearance(resource));
        let is_held = clearance.map(|clearance| clearance.holds(branch.gtid));
        let Some(TrackedBranch::Decided(decided)) = self.branches.get_mut(&branch) else {
            return;
        };
        match is_held {
            _ if decided.is_in_flight => {}
            None => {}
            // The outcome is from before the loss was known. A listing adopts the branch again.
            Some(true) if !decided.is_verdict => self.forget(branch, effects),
            Some(_) => {
                decided.is_in_flight = true;
                if let Some(unknown) = &mut decided.unknown {
                    unknown.is_reported = false;
                }
                effects.push(SessionEffect::Finish {
                    branch,
                    resource: decided.resource,
                    outcome: decided.outcome,
                });
            }
        }
    }

    /// Starts the attempts that have waited for the inspection of the database's server.
    pub(in crate::session) fn resume_finishing(
        &mut self,
        resource: ResourceId,
        effects: &mut Vec<SessionEffect>,
    ) {
        let branches = self.branches.iter();
        let own = branches.filter(|(_, entry)| entry.resource() == Some(resource));
        for branch in Vec::from_iter(own.map(|(branch, _)| *branch)) {
            self.finish(branch, effects);
        }
    }

    pub(in crate::session) fn on_finished(
        &mut self,
        now: Now,
        branch: BranchId,
        outcome: Outcome,
        finished: Result<store::FinishResult, String>,
        effects: &mut Vec<SessionEffect>,
    ) {
        let Some(TrackedBranch::Decided(decided)) = self.branches.get_mut(&branch) else {
            return effects.push(SessionEffect::Ignored(SessionIgnoreReason::UnknownBranch));
        };
        if !decided.is_in_flight || decided.outcome != outcome {
            return effects.push(SessionEffect::Ignored(SessionIgnoreReason::UnknownBranch));
        }
        decided.is_in_flight = false;
        let (resource, awaited_by) = (decided.resource, decided.awaited_by);
        if let Some(proof) = CommitEvidence::of(&finished) {
            self.exclude_from_listing(resource, branch);
            self.forget(branch, effects);
            if let Some(request) = awaited_by
                && self.decided_branches(branch.gtid).next().is_none()
            {
                self.complete(request, CallerReply::Delivered, effects);
            }
            if outcome == Outcome::Committed {
                // Without a stream the acknowledgement is lost. The outcome is then redelivered, and the
                // database still has the proof.
                self.send(proof.acknowledge(branch, resource), effects);
            }
            return;
        }
        match finished {
            // The branch has committed (T35). That is no hazard if the abort was only presumed because the outcome has
            // expired, which the leader knows.
            Ok(store::FinishResult::Unknown(detail)) if outcome == Outcome::Aborted => {
                let text = truncate_text(detail);
                match self.send(
                    SessionRequest::Hazard {
                        branch,
                        resource,
                        text,
                    },
                    effects,
                ) {
                    true => self.forget(branch, effects),
                    false => _ = self.schedule_finish(now, branch),
                }
            }
            Ok(store::FinishResult::Unknown(detail)) => self.on_unknown(now, branch, detail, effects),
            Err(text) => {
                let retry_at = self.schedule_finish(now, branch);
                let attempt_count = match self.branches.get(&branch) {
                    Some(TrackedBranch::Decided(decided)) => decided.attempt_count,
                    _ => 1,
                };
                effects.push(SessionEffect::Notice(SessionNotice::FinishFailed {
                    branch,
                    resource,
                    text,
                    retry_at,
                    attempt_count,
                }));
            }
            Ok(store::FinishResult::Applied) | Ok(store::FinishResult::AlreadyApplied) => {}
        }
    }

    /// Handles a branch that must commit but is unknown to its database. This never leads to an
    /// acknowledgement or a rollback: the commit is retried. Once `hazard_timeout` has elapsed and two
    /// listings omit the branch, a hazard is reported. From then on the leader paces the retries, and they end
    /// when an operator settles the delivery.
    fn on_unknown(&mut self, now: Now, branch: BranchId, detail: String, effects: &mut Vec<SessionEffect>) {
        let timeout = self.config.hazard_timeout;
        let Some(TrackedBranch::Decided(decided)) = self.branches.get_mut(&branch) else {
            return;
        };
        let unknown = decided.unknown.get_or_insert(SuspectedHazard {
            since: now.monotonic,
            absent_count: 0,
            is_reported: false,
        });
        let is_proven = unknown.absent_count >= MIN_ABSENT_LISTINGS
            && now.monotonic.duration_since(unknown.since) >= timeout;
        unknown.is_reported = is_proven;
        let has_existed = decided.has_existed;
        if is_proven {
            let (resource, text) = (decided.resource, truncate_text(detail));
            let is_new = decided.hazard.as_ref() != Some(&text);
            decided.hazard = Some(text.clone());
            if is_new {
                effects.push(SessionEffect::Notice(SessionNotice::Hazard {
                    branch,
                    resource,
                    text: text.clone(),
                }));
            }
            // Resent on every attempt, because a new leader has not received it.
            self.send(
                SessionRequest::Hazard {
                    branch,
                    resource,
                    text,
                },
                effects,
            );
        }
        if !has_existed {
            let delay = if is_proven { MISSING_RETENTION } else { timeout };
            self.track_missing(branch, now.monotonic.plus_duration(delay), effects);
        } else if !is_proven {
            self.schedule_finish(now, branch);
        }
    }

    /// Keeps a missing branch until its next attempt or, if it was reported, its expiry. If there are too many, one
    /// is dropped, preferably a reported one. That is safe: the leader redelivers it, and a listing adopts it.
    fn track_missing(&mut self, branch: BranchId, until: Timestamp, effects: &mut Vec<SessionEffect>) {
        self.timers.set(SessionTimer::Branch(branch), until);
        self.missing.insert(branch);
        if self.missing.len() > MAX_MISSING_BRANCHES {
            let reported = self.missing.iter().find(|one| match &self.branches[*one] {
                TrackedBranch::Decided(decided) => decided.awaits_redelivery(),
                TrackedBranch::Working | TrackedBranch::InDoubt(_) => false,
            });
            self.forget(reported.copied().unwrap_or(branch), effects);
        }
    }

    fn schedule_finish(&mut self, now: Now, branch: BranchId) -> Timestamp {
        let (first, cap) = (self.config.finish_backoff, self.config.max_finish_backoff);
        let Some(TrackedBranch::Decided(decided)) = self.branches.get_mut(&branch) else {
            return now.monotonic;
        };
        let at = now
            .monotonic
            .plus_duration(self.random.backoff(decided.attempt_count, first, cap));
        decided.attempt_count = decided.attempt_count.saturating_add(1);
        self.timers.set(SessionTimer::Branch(branch), at);
        at
    }

    /// Returns the transaction's branches whose outcome this process is applying.
    fn decided_branches(&mut self, gtid: Gtid) -> impl Iterator<Item = &mut KnownOutcome> {
        let branches = self.branches.range_mut(range_of(gtid));
        branches.filter_map(|(_, entry)| match entry {
            TrackedBranch::Decided(decided) => Some(decided),
            TrackedBranch::Working | TrackedBranch::InDoubt(_) => None,
        })
    }

    /// Arranges to complete this request when the last branch of a committed transaction is applied. Returns
    /// `false` unless this process is applying all `branch_count` branches.
    pub(in crate::session) fn await_locally(
        &mut self,
        gtid: Gtid,
        branch_count: usize,
        request: RequestId,
    ) -> bool {
        let is_free = |decided: &&mut KnownOutcome| {
            decided.outcome == Outcome::Committed && decided.awaited_by.is_none()
        };
        let is_local =
            branch_count > 0 && self.decided_branches(gtid).filter(is_free).count() == branch_count;
        if is_local {
            self.decided_branches(gtid)
                .for_each(|decided| decided.awaited_by = Some(request));
        }
        is_local
    }

    /// Completes this request once the transaction has no unfinished branch in this process. Branches that
    /// are still in doubt inquire at once, because the leader may have sent their outcome to another instance.
    pub(in crate::session) fn await_applied(
        &mut self,
        now: Now,
        gtid: Gtid,
        request: RequestId,
        effects: &mut Vec<SessionEffect>,
    ) {
        for branch in self.in_doubt(range_of(gtid)) {
            self.inquire(now, branch, effects);
        }
        let waiting = self.awaiting_applied.entry(gtid).or_default();
        waiting.retain(|request| self.requests.contains_key(request));
        waiting.push(request);
        self.complete_if_applied(gtid, effects);
    }

    fn complete_if_applied(&mut self, gtid: Gtid, effects: &mut Vec<SessionEffect>) {
        let mut branches = self.branches.range(range_of(gtid));
        if branches.all(|(_, entry)| matches!(entry, TrackedBranch::Working)) {
            for request in self.awaiting_applied.remove(&gtid).unwrap_or_default() {
                self.complete(request, CallerReply::Delivered, effects);
            }
        }
    }

    pub(super) fn forget(&mut self, branch: BranchId, effects: &mut Vec<SessionEffect>) {
        self.branches.remove(&branch);
        self.missing.remove(&branch);
        self.timers.cancel(SessionTimer::Branch(branch));
        self.complete_if_applied(branch.gtid, effects);
    }
}
