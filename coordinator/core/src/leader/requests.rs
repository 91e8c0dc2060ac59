//! Dispatches session requests. Proposed outcomes go to `proposals`, and linearizable reads to `reads`.

use super::deliveries::CompletionSource;
use super::history::PendingReport;
use super::proposals::DecideRequest;
use super::queue::CommandOrigin;
use super::reads::{ReadQuery, Requester};
use super::rejections::{invalid, maybe_lost, not_delivered, overloaded, validate_audit_info};
use super::{LeaderContext, LeaderState, SessionClient};
use crate::authorization::Caller;
use crate::effects::Notice;
use crate::ignored::IgnoreReason;
use crate::state_machine::outcomes::RecordedOutcome;
use crate::state_machine::queries::page_length;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use synod_proto::auth::{Principal, Role};
use synod_proto::command::Command;
use synod_proto::database::Database;
use synod_proto::history::HistoryEventKind;
use synod_proto::ids::{BranchId, ClusterId, Gtid, InstanceId, ResourceId, SessionId};
use synod_proto::limits::MAX_RESOURCES;
use synod_proto::loss::LossCommand;
use synod_proto::session::{
    CompletionStatus, OperatorAction, Outcome, Rejection, SessionRequest, SessionResponse, UNKNOWN_TIME,
};
use synod_proto::text::{AuditInfo, truncate_text};

/// The fields of an `Attach` request.
struct Attachment {
    cluster_id: Option<ClusterId>,
    databases: Vec<Database>,
    instance: Option<InstanceId>,
    for_recovery: bool,
}

impl LeaderState {
    /// Handles a request that the principal's role permits.
    pub(crate) fn on_request(
        &mut self,
        cx: &mut LeaderContext<'_>,
        caller @ (session, _): Caller<'_>,
        request: SessionRequest,
    ) {
        let number = request.id();
        if let Err(rejection) = self.dispatch_request(cx, caller, request)
            && let Some(request) = number
        {
            cx.effects
                .respond(session, SessionResponse::Rejected { request, rejection });
        }
    }

    fn dispatch_request(
        &mut self,
        cx: &mut LeaderContext<'_>,
        caller @ (session, principal): Caller<'_>,
        request: SessionRequest,
    ) -> Result<(), Rejection> {
        let ownership = self.check_ownership(cx.machine, caller, &request);
        if ownership.is_ok()
            && let Some(response) = cx.machine.query(&request, &|branch| self.delivery(branch))
        {
            cx.effects.respond(session, response);
            return Ok(());
        }
        // A report must not take the place of a request that has to wait.
        let is_report = matches!(
            request,
            SessionRequest::Progress(_)
                | SessionRequest::Waiting(_)
                | SessionRequest::Claimed(_)
                | SessionRequest::MessagesDelivered { .. }
        );
        if !self.is_serving && !is_report {
            return self.parked.push(caller, request, &cx.config.limits);
        }
        if let Err(denial) = ownership {
            self.deny(cx, session, request.id(), denial);
            return Ok(());
        }
        match request {
            SessionRequest::Attach {
                request,
                cluster_id,
                resources,
                instance,
                for_recovery,
            } => {
                let attachment = Attachment {
                    cluster_id,
                    databases: resources,
                    instance,
                    for_recovery,
                };
                return self.on_attach(cx, (session, request), principal, attachment);
            }
            SessionRequest::Decide {
                request,
                command,
                hints,
                report,
            } => {
                let report = PendingReport::new(report, principal, cx.now.monotonic);
                let proposed = DecideRequest {
                    command,
                    hints,
                    report,
                };
                return self.on_decide(cx, (session, request), principal, proposed);
            }
            SessionRequest::PrepareAndDecide {
                request,
                command,
                shared,
                hints,
                report,
            } => {
                let report = PendingReport::new(report, principal, cx.now.monotonic);
                let proposed = DecideRequest {
                    command,
                    hints,
                    report,
                };
                return self.on_prepare_and_decide(cx, (session, request), principal, proposed, shared);
            }
            SessionRequest::Voted(voted) => self.on_voted(cx, session, voted),
            SessionRequest::Inquire {
                branch,
                resource,
                cluster_id,
                deadline,
            } => self.on_inquire(cx, caller, branch, resource, cluster_id, deadline),
            SessionRequest::Acknowledge { branch, resource } => {
                self.on_acknowledge(cx, session, branch, resource);
            }
            SessionRequest::Loss(report) => self.on_loss_report(cx, session, report),
            SessionRequest::Hazard {
                branch,
                resource,
                text,
            } => self.on_hazard(cx, branch, resource, text),
            SessionRequest::Proved { resource, query_id } => {
                self.restore_recovery.on_proved(resource, query_id);
            }
            SessionRequest::Progress(progress) => self.record_progress(cx, principal, progress),
            SessionRequest::Waiting(report) => self.on_wait_report(cx, session, report),
            SessionRequest::Claimed(report) => self.on_claim_report(cx, session, report),
            SessionRequest::MessagesDelivered { resource, reports } => {
                self.record_deliveries(cx, resource, reports);
            }
            SessionRequest::Outcome { request, gtid } => {
                self.check_not_from_future(cx, gtid)?;
                self.read(cx, (session, request), ReadQuery::Outcome(gtid));
            }
            SessionRequest::ListInDoubt {
                request,
                after,
                max_count,
            } => {
                let max_count = page_length(max_count);
                self.read(cx, (session, request), ReadQuery::InDoubt { after, max_count });
            }
            SessionRequest::List {
                request,
                after,
                filter,
                max_count,
            } => {
                let max_count = page_length(max_count);
                let query_id = ReadQuery::Transactions {
                    after,
                    selection: filter,
                    max_count,
                };
                self.read(cx, (session, request), query_id);
            }
            SessionRequest::ListHistory { request, query } => {
                self.read(cx, (session, request), ReadQuery::History(query));
            }
            SessionRequest::AwaitDelivery { request, gtid } => {
                if !self.respond_when_delivered(cx, (session, request), gtid)? {
                    self.read(cx, (session, request), ReadQuery::Delivery(gtid));
                }
            }
            SessionRequest::Intervene {
                request,
                action,
                audit_info,
            } => {
                return self.on_intervention(
                    cx,
                    (session, request),
                    action,
                    validate_audit_info(audit_info)?,
                );
            }
            SessionRequest::Locks { request, body } => {
                return self.on_locks(cx, (session, request), principal, body);
            }
        }
        Ok(())
    }

    /// Handles an operator command, rejecting it if it would violate a guarantee.
    fn on_intervention(
        &mut self,
        cx: &mut LeaderContext<'_>,
        requester: Requester,
        intervention: OperatorAction,
        mut audit_info: AuditInfo,
    ) -> Result<(), Rejection> {
        let command = match intervention {
            OperatorAction::Settle(branch) => {
                // The leader forgets a settled branch, so append its database's hazard report to the
                // operator's reason in the log, truncated to fit.
                if let CompletionStatus::Hazard(text) = self.delivery(branch) {
                    let reason = format!("{}; its database reported: {text}", audit_info.reason);
                    audit_info.reason = truncate_text(reason);
                }
                Command::Settle(branch, audit_info)
            }
            OperatorAction::ConfirmClocks => Command::ConfirmClocks(self.time_to_confirm(cx)?, audit_info),
            OperatorAction::CommitLost(gtid) if self.needs_resolution(cx.machine, gtid) => {
                return self.resolve_held(cx, requester, gtid, Outcome::Committed, audit_info);
            }
            OperatorAction::CommitLost(gtid) => {
                self.check_inquiry_grace_elapsed(cx)?;
                let branches = self.inquiries.unresolved.to_commit(gtid);
                let may_be_lost = cx.machine.outcomes().may_be_lost(gtid);
                // The coordinator was restored too, so the held branches need a verdict besides the outcome.
                if may_be_lost && self.losses.is_waiting(cx.machine, gtid) {
                    let resolve = LossCommand::Resolve(gtid, Outcome::Committed, audit_info.clone());
                    self.push_internal(cx, &Command::Loss(resolve))?;
                } else if branches.is_empty() || !may_be_lost {
                    return Err(invalid(format!(
                        "{gtid} has no in-doubt branch whose outcome was lost in a restore; see `synod \
                         txn list --in-doubt`"
                    )));
                }
                Command::CommitLost(gtid, branches, audit_info)
            }
            OperatorAction::EndRestore => {
                self.check_release(cx)?;
                match self.release_command(cx.machine, &audit_info)? {
                    Some(release) if cx.machine.outcomes().lost().is_none() => release,
                    Some(release) => {
                        self.push_internal(cx, &release)?;
                        Command::EndRestore(audit_info)
                    }
                    None => Command::EndRestore(audit_info),
                }
            }
            OperatorAction::SetOwner(resource, owner) => Command::SetOwner(resource, owner, audit_info),
            OperatorAction::ChangeMember(action, replica) => {
                return self.on_change_member(cx, requester, action, replica, audit_info);
            }
        };
        self.push(cx, &command, requester)
    }

    /// Queues a command for the log. The session gets a response when it is applied.
    pub(super) fn push(
        &mut self,
        cx: &LeaderContext<'_>,
        command: &Command,
        (session, request): Requester,
    ) -> Result<(), Rejection> {
        self.check_version(cx, command)?;
        let origin = CommandOrigin::Session(session, request);
        self.queue.push(command.encode(), origin, &cx.config.limits)
    }

    fn on_attach(
        &mut self,
        cx: &mut LeaderContext<'_>,
        (session, request): Requester,
        principal: &Principal,
        attachment: Attachment,
    ) -> Result<(), Rejection> {
        let Attachment {
            cluster_id,
            databases,
            instance,
            for_recovery,
        } = attachment;
        let expected = cx.cluster_id();
        if cluster_id.is_some_and(|cluster_id| cluster_id != expected) {
            return Err(Rejection::ForeignClusterId { expected });
        }
        if databases.len() > MAX_RESOURCES {
            return Err(invalid(format!(
                "more than {MAX_RESOURCES} databases in one request"
            )));
        }
        let (known, limits) = (cx.machine.databases(), &cx.config.limits);
        let resources: Vec<ResourceId> = databases.iter().map(|database| database.id).collect();
        let unknown_count = resources.iter().filter(|id| !known.contains(**id)).count();
        // Attachments in flight can take the registry past its limit. That must not lock out known databases.
        if unknown_count > 0 && known.count() + unknown_count > limits.max_resources {
            return Err(overloaded("attached databases"));
        }
        let service = match principal {
            Principal::Authenticated(subject) if subject.role() == Role::Service => Some(subject),
            _ => None,
        };
        let client = self.clients.entry(session).or_insert_with(|| SessionClient {
            principal: principal.clone(),
            instance: None,
        });
        if let Some(instance) = instance {
            client.instance.get_or_insert(instance);
            self.initiators.on_attach(session, instance.tag(), &resources);
        }
        let is_unowned = |id: &ResourceId| known.owner(*id).is_none();
        let claimant = service.filter(|_| !for_recovery && resources.iter().any(is_unowned));
        let changed: Vec<Database> = databases
            .into_iter()
            .filter(|one| known.would_change(one) || claimant.is_some() && is_unowned(&one.id))
            .collect();
        if changed.is_empty() {
            self.attach(cx, (session, request), &resources);
            return Ok(());
        }
        let command = Command::Attach(changed, claimant.map(|subject| subject.identity().clone()));
        let origin = CommandOrigin::Attach(session, request, resources);
        self.queue.push(command.encode(), origin, limits)
    }

    /// Returns the instance that the session announced.
    pub(super) fn instance_of(&self, session: SessionId) -> Option<InstanceId> {
        self.clients.get(&session)?.instance
    }

    /// Attaches the session to these databases, so that it receives their deliveries.
    pub(super) fn attach(
        &mut self,
        cx: &mut LeaderContext<'_>,
        (session, request): Requester,
        resources: &[ResourceId],
    ) {
        // Respond first: a session accepts no delivery until it knows that it is attached.
        let cluster_id = cx.cluster_id();
        let witness = |id: &ResourceId| Some((*id, self.witness(cx.machine, *id)?));
        let attached = SessionResponse::Attached {
            request,
            cluster_id,
            restore_count: cx.machine.restore_count(),
            lost_up_to: cx
                .machine
                .outcomes()
                .lost()
                .map(|lost| lost.up_to.unwrap_or(UNKNOWN_TIME)),
            witnesses: resources.iter().filter_map(witness).collect(),
        };
        cx.effects.respond(session, attached);
        let instance = self.instance_of(session);
        self.deliveries
            .attach(session, instance, resources, cx.now.monotonic, cx.effects);
        if let Some(instance) = instance {
            self.voting
                .resend_prepares(instance, &self.deliveries, cx.now.monotonic, cx.effects);
        }
    }

    fn on_acknowledge(
        &mut self,
        cx: &mut LeaderContext<'_>,
        session: SessionId,
        branch: BranchId,
        resource: ResourceId,
    ) {
        let is_proof = self.note_proof(cx, branch, resource);
        if self.finish(cx, branch, CompletionSource::Database(resource)) {
            // A server with a loss may be a clone, whose commits the original must not be asked for.
            if !self.losses.is_reported_by(resource, session) {
                self.note_witness(cx, branch, resource);
            }
            self.record_event(
                cx,
                resource,
                cx.now.wall,
                HistoryEventKind::BranchCommitted(branch),
            );
        } else if !is_proof {
            // The branch already acknowledged, possibly to a previous leader, or this is not its database.
            cx.ignore(IgnoreReason::UnknownDelivery);
        }
    }

    /// Stops delivery to a branch. Returns whether it was being delivered.
    pub(super) fn finish(
        &mut self,
        cx: &mut LeaderContext<'_>,
        branch: BranchId,
        by: CompletionSource,
    ) -> bool {
        self.resume_early(cx, branch.gtid);
        let is_last = self.deliveries.finish(branch, by, cx.now.monotonic, cx.effects);
        if is_last == Some(true) {
            self.queue.push_delivered(branch.gtid);
        }
        is_last.is_some()
    }

    fn on_hazard(
        &mut self,
        cx: &mut LeaderContext<'_>,
        branch: BranchId,
        resource: ResourceId,
        text: String,
    ) {
        let text = truncate_text(text);
        self.resume_early(cx, branch.gtid);
        match self.deliveries.note_hazard(branch, resource, text.clone()) {
            Some(true) => cx.effects.notice(Notice::Hazard { branch, text }),
            Some(false) => {}
            None if self.note_contradiction(cx, branch, resource) => {}
            None => cx.ignore(IgnoreReason::UnknownDelivery),
        }
    }

    /// Returns the delivery status of a branch, as known to this leader.
    pub(super) fn delivery(&self, branch: BranchId) -> CompletionStatus {
        match self.is_serving {
            true => self.deliveries.status(branch),
            false => CompletionStatus::Pending,
        }
    }

    /// Responds once the transaction is delivered to all branches. Returns `false` if this leader does not
    /// know the transaction. That needs a quorum's confirmation: with a deposed leader, the client would
    /// mistake a new commit for one delivered long ago.
    pub(super) fn respond_when_delivered(
        &mut self,
        cx: &mut LeaderContext<'_>,
        (session, request): Requester,
        gtid: Gtid,
    ) -> Result<bool, Rejection> {
        self.resume_early(cx, gtid);
        if self.deliveries.is_open(gtid) {
            if let Some(request) = self.deliveries.await_delivery(gtid, session, request) {
                let rejection = overloaded("requests of this session awaiting delivery");
                cx.effects
                    .respond(session, SessionResponse::Rejected { request, rejection });
            }
            return Ok(true);
        }
        let outcomes = cx.machine.outcomes();
        let record = outcomes.record(gtid);
        match record.as_ref().map(|record| &record.verdict) {
            Some(RecordedOutcome::Committed { .. } | RecordedOutcome::Delivered { .. }) => {
                cx.effects
                    .respond(session, SessionResponse::Delivered { request, gtid });
                Ok(true)
            }
            Some(RecordedOutcome::Aborted(cause)) => Err(not_delivered(gtid, cause)),
            // `NotFound` would imply that delivery is complete.
            None if outcomes.may_be_lost(gtid) => Err(maybe_lost()),
            None => Ok(false),
        }
    }
}
