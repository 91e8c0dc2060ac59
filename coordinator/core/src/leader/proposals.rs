//! Validation and admission control for proposed outcomes (the decision phase).

use super::history::{DecisionEvent, PendingReport};
use super::ownership::check_required_locks;
use super::queue::CommandOrigin;
use super::reads::{ReadQuery, Requester};
use super::rejections::{invalid, maybe_lost, missing_audit_info, overloaded, validate_audit_info};
use super::{LeaderContext, LeaderState};
use crate::authorization::{Action, Caller, authorize};
use crate::effects::{Effects, Unsynced};
use crate::state_machine::StateMachine;
use crate::state_machine::audit::is_operator_abort;
use alloc::format;
use alloc::vec::Vec;
use bytes::Bytes;
use synod_proto::auth::Principal;
use synod_proto::command::{Decide, Proposal};
use synod_proto::ids::Gtid;
use synod_proto::limits::{MAX_BRANCHES, MAX_DEADLINE_MS, MAX_TEXT_BYTES};
use synod_proto::routing::{RoutedBranch, RoutingHints};
use synod_proto::session::{
    AbortCause, Decision, Outcome, Rejection, SessionRequest, SessionResponse, SharedBranch,
};
use synod_proto::text::AuditInfo;

/// A full outcome table still accepts operator aborts, up to its limit divided by this number beyond the
/// limit. Nothing else can abort a transaction whose start time is in the future.
const OPERATOR_RESERVE_DIVISOR: usize = 8;

/// An initiator's request to record an outcome.
pub(super) struct DecideRequest {
    /// An encoded [`Decide`].
    pub(super) command: Bytes,
    pub(super) hints: RoutingHints,
    pub(super) report: PendingReport,
}

impl LeaderState {
    /// Handles a proposed outcome. A request that is rejected here has not entered the log and never will.
    pub(super) fn on_decide(
        &mut self,
        cx: &mut LeaderContext<'_>,
        requester: Requester,
        principal: &Principal,
        mut proposed: DecideRequest,
    ) -> Result<(), Rejection> {
        let mut decide = decode_authorized(cx, (requester.0, principal), &proposed.command)?;
        let is_by_operator = is_operator_abort(&decide);
        if let Proposal::Abort { cause, .. } = &mut decide.proposal {
            match is_by_operator {
                true => stamp_author(principal, cause)?,
                // An application's text can contain personal data, which the log and its backups would keep (T31).
                false => cause.text.clear(),
            }
            if is_by_operator && self.needs_resolution(cx.machine, decide.gtid) {
                let (author, reason) = cause.text.split_once(": ").ok_or_else(missing_audit_info)?;
                let audit_info = validate_audit_info(AuditInfo::new(author, reason))?;
                return self.resolve_held(cx, requester, decide.gtid, Outcome::Aborted, audit_info);
            }
            proposed.command = decide.encode();
        }
        if self.try_respond_without_entry(cx, requester, principal, &decide, &[], &proposed)? {
            return Ok(());
        }
        let DecideRequest {
            command,
            hints,
            report,
        } = proposed;
        let (limits, (session, request)) = (&cx.config.limits, requester);
        let reserve = match is_by_operator {
            true => limits.max_outcomes / OPERATOR_RESERVE_DIVISOR + 1,
            false => 0,
        };
        if self.has_outcome_capacity(cx, reserve) {
            let origin = CommandOrigin::Proposal(session, request, hints, report, cx.now.monotonic);
            let age_ms = cx.now.wall.0.saturating_sub(decide.gtid.began_at().0);
            return self
                .queue
                .push_outcome(cx.now.monotonic, age_ms, command, origin, limits);
        }
        if is_by_operator {
            return Err(outcome_table_full());
        }
        self.bulk_abort.want_abort(decide.gtid);
        match decide.proposal {
            Proposal::Commit { .. } => Err(outcome_table_full()),
            Proposal::Abort { .. } => {
                let again = SessionRequest::Decide {
                    request,
                    command,
                    hints,
                    report: report.into_encoded(),
                };
                self.parked.push((session, principal), again, limits)
            }
        }
    }

    /// Handles a commit with shared branches, which are asked to prepare first. If the request is rejected
    /// here, it has not contacted any branch.
    pub(super) fn on_prepare_and_decide(
        &mut self,
        cx: &mut LeaderContext<'_>,
        requester: Requester,
        principal: &Principal,
        proposed: DecideRequest,
        shared: Vec<SharedBranch>,
    ) -> Result<(), Rejection> {
        let decide = decode_authorized(cx, (requester.0, principal), &proposed.command)?;
        check_shared_branches(&decide, &shared)?;
        if self.try_respond_without_entry(cx, requester, principal, &decide, &shared, &proposed)? {
            return Ok(());
        }
        if !self.has_outcome_capacity(cx, 0) {
            self.bulk_abort.want_abort(decide.gtid);
            return Err(outcome_table_full());
        }
        self.voting
            .begin(cx, requester, proposed, decide, shared, &self.deliveries)
    }

    /// Handles a proposal that needs no log entry, and returns whether it did. A duplicate is served from the
    /// outcome record.
    fn try_respond_without_entry(
        &mut self,
        cx: &mut LeaderContext<'_>,
        requester: Requester,
        principal: &Principal,
        decide: &Decide,
        shared: &[SharedBranch],
        proposed: &DecideRequest,
    ) -> Result<bool, Rejection> {
        let record = cx.machine.outcomes().record(decide.gtid);
        let decided_at = record.as_ref().map_or(cx.now.wall, |record| record.recorded_at);
        let known = record.map(|record| record.decision_for(&decide.proposal, shared));
        self.check_decide(cx, decide, shared, known.as_ref())?;
        if let Err(denial) = check_required_locks(cx.machine.locks(), principal, &decide.required_locks) {
            self.deny(cx, requester.0, Some(requester.1), denial);
            return Ok(true);
        }
        // A deposed leader may not know about a newly attached database, so reject only after a quorum has
        // confirmed leadership.
        if let Some(rejection) = check_attached(cx.machine, decide, shared) {
            self.read(cx, requester, ReadQuery::Rejected(rejection));
            return Ok(true);
        }
        let branches = || {
            proposed
                .hints
                .join(decide.branches())
                .chain(shared.iter().map(RoutedBranch::from))
        };
        let Some(decision) = known else {
            let outcomes = cx.machine.outcomes();
            let is_over = outcomes.outcome_without_record(decide.gtid).is_some();
            if is_over {
                self.read(
                    cx,
                    requester,
                    ReadQuery::Proposal(decide.gtid, branches().collect()),
                );
            }
            return Ok(is_over);
        };
        let event = DecisionEvent {
            gtid: decide.gtid,
            decision: &decision,
            decided_at,
            is_first: false,
        };
        self.record_history(cx, event, Some(&proposed.report), branches());
        let (session, request) = requester;
        let is_aborted = matches!(decision, Decision::Aborted(_));
        cx.effects
            .respond(session, SessionResponse::Recorded { request, decision });
        // The first abort may not have listed these branches, and an unprepared one never inquires.
        if is_aborted {
            self.deliveries
                .send_routed_abort(decide.gtid, branches(), cx.effects);
        }
        Ok(true)
    }

    /// Returns the outcome of a transaction without a record, and notifies its branches if it was
    /// bulk-aborted.
    pub(super) fn outcome_without_record(
        &self,
        machine: &StateMachine,
        gtid: Gtid,
        branches: Vec<RoutedBranch>,
        effects: &mut Effects<Unsynced>,
    ) -> Option<Decision> {
        let decision = machine.outcomes().outcome_without_record(gtid)?;
        if matches!(decision, Decision::Aborted(_)) {
            self.deliveries.send_routed_abort(gtid, branches, effects);
        }
        Some(decision)
    }

    fn check_decide(
        &self,
        cx: &LeaderContext<'_>,
        decide: &Decide,
        shared: &[SharedBranch],
        known: Option<&Decision>,
    ) -> Result<(), Rejection> {
        let expected = cx.cluster_id();
        if decide.cluster_id != expected {
            return Err(Rejection::ForeignClusterId { expected });
        }
        // An operator may abort a transaction from the future; after a clock jump, it would otherwise hold
        // its locks until that time. Later proposals get the recorded outcome.
        if known.is_none() && !is_operator_abort(decide) {
            self.check_not_from_future(cx, decide.gtid)?;
            // Reject commits too: this may be a retry, and a database may have received an outcome before the
            // restore.
            if cx.machine.outcomes().may_be_lost(decide.gtid) {
                return Err(maybe_lost());
            }
        }
        if known.is_none() && is_operator_abort(decide) {
            self.check_operator_abort(cx, decide.gtid)?;
        }
        let began_at = decide.gtid.began_at();
        if decide.deadline > began_at.plus(MAX_DEADLINE_MS) {
            return Err(invalid(format!(
                "the deadline is more than {MAX_DEADLINE_MS} ms after the start of the transaction"
            )));
        }
        if let Proposal::Commit {
            branches,
            read_only_count: 0,
        } = &decide.proposal
            && branches.is_empty()
            && shared.is_empty()
        {
            return Err(invalid(
                "a commit must have at least one branch or read-only vote",
            ));
        }
        Ok(())
    }
}

/// Decodes a proposal, and checks that the principal's role permits what it contains (T19).
fn decode_authorized(
    cx: &mut LeaderContext<'_>,
    (session, principal): Caller<'_>,
    command: &Bytes,
) -> Result<Decide, Rejection> {
    let decide = Decide::decode(command).map_err(|error| invalid(format!("malformed proposal: {error}")))?;
    authorize(principal, Action::of_proposal(&decide)).map_err(|denial| cx.effects.deny(session, denial))?;
    Ok(decide)
}

/// Makes the authenticated identity the author of an operator's abort, whose message is `AUTHOR: REASON` (T22).
fn stamp_author(principal: &Principal, cause: &mut AbortCause) -> Result<(), Rejection> {
    let claimed = cause.text.split_once(": ");
    let Principal::Authenticated(subject) = principal else {
        let lacks_author = claimed.is_some_and(|(author, _)| author.trim().is_empty());
        return if lacks_author {
            Err(missing_audit_info())
        } else {
            Ok(())
        };
    };
    let reason = claimed.map_or(cause.text.as_str(), |(_, reason)| reason);
    if reason.trim().is_empty() {
        return Err(missing_audit_info());
    }
    let text = format!("{}: {reason}", subject.identity());
    if text.len() > MAX_TEXT_BYTES {
        return Err(invalid(format!(
            "the author and the reason of an abort exceed {MAX_TEXT_BYTES} bytes; shorten the reason"
        )));
    }
    cause.text = text;
    Ok(())
}

/// Returns a rejection if the commit refers to a database that was never attached.
fn check_attached(machine: &StateMachine, decide: &Decide, shared: &[SharedBranch]) -> Option<Rejection> {
    let Proposal::Commit { branches, .. } = &decide.proposal else {
        return None;
    };
    let voted = branches.iter().map(|one| (one.call, one.execution, one.resource));
    let shared_keys = shared.iter().map(|one| (one.call, one.execution, one.resource));
    let (call, execution, resource) = voted
        .chain(shared_keys)
        .find(|(_, _, resource)| !machine.databases().contains(*resource))?;
    Some(invalid(format!(
        "branch {:016x}/{:016x} belongs to resource {resource}, which was never attached to this \
         coordinator",
        call.0, execution.0
    )))
}

/// Checks a commit's shared branches: at least one, sorted by call, without duplicates, and within the branch
/// limit.
fn check_shared_branches(decide: &Decide, shared: &[SharedBranch]) -> Result<(), Rejection> {
    let Proposal::Commit { branches, .. } = &decide.proposal else {
        return Err(invalid("only a commit can have branches to prepare"));
    };
    if shared.is_empty() {
        return Err(invalid(
            "the request has no shared branch; propose the commit directly",
        ));
    }
    if branches.len() + shared.len() > MAX_BRANCHES {
        return Err(invalid(format!(
            "more than {MAX_BRANCHES} branches in one transaction"
        )));
    }
    if shared.windows(2).any(|pair| pair[0].call >= pair[1].call) {
        return Err(invalid(
            "the shared branches are not in strictly ascending order of their calls",
        ));
    }
    let voted =
        |shared_branch: &&SharedBranch| branches.iter().any(|branch| branch.call == shared_branch.call);
    if let Some(twice) = shared.iter().find(voted) {
        return Err(invalid(format!(
            "call {:016x} is listed both as voted and as a shared branch; its work would be committed \
             twice",
            twice.call.0
        )));
    }
    if let Some(uncounted) = shared.iter().find(|one| one.call_count == 0) {
        return Err(invalid(format!(
            "shared branch {:016x}/{:016x} has a call count of zero",
            uncounted.call.0, uncounted.execution.0
        )));
    }
    Ok(())
}

fn outcome_table_full() -> Rejection {
    overloaded("outcomes in the outcome table")
}
