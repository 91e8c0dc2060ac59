//! The leader's work after an entry is applied: responding to proposers and delivering outcomes to branches
//! (the decision and completion phases). The leader starts serving once its own first entry is applied.

use super::contradictions::is_presumed_aborted;
use super::deliveries::CompletionSource;
use super::history::DecisionEvent;
use super::ownership::check_attach;
use super::queue::CommandOrigin;
use super::reads::Requester;
use super::restore_recovery::RestoreRecovery;
use super::{LeaderContext, LeaderState};
use crate::clocks::LogClock;
use crate::effects::Notice;
use crate::paxos::Slot;
use crate::state_machine::ApplyResult;
use alloc::format;
use synod_proto::command::BranchRef;
use synod_proto::ids::{Gtid, ResourceId};
use synod_proto::routing::{RoutedBranch, RoutingHints};
use synod_proto::session::{Decision, Rejection, SessionResponse};

impl LeaderState {
    /// Handles the result of one applied command. `named` lists the branches in the command.
    pub(crate) fn on_applied(
        &mut self,
        cx: &mut LeaderContext<'_>,
        applied: ApplyResult,
        named: &[BranchRef],
        origin: CommandOrigin,
    ) {
        match (applied, origin) {
            (
                ApplyResult::Outcome {
                    gtid,
                    decision,
                    first,
                },
                origin,
            ) => {
                // An entry recovered in phase 1 may have been counted by the leader that proposed it.
                if first && self.is_serving {
                    cx.stats
                        .on_outcome(&decision, origin.queued_at(), cx.now.monotonic);
                }
                let no_hints = RoutingHints::NONE;
                let branches = || origin.hints().unwrap_or(&no_hints).join(named);
                let event = DecisionEvent {
                    gtid,
                    decision: &decision,
                    decided_at: cx.now.wall,
                    is_first: first,
                };
                match &origin {
                    CommandOrigin::Proposal(.., report, _) => {
                        self.record_history(cx, event, Some(report), branches());
                    }
                    _ => {
                        let report = self.voting.take_report(gtid);
                        self.record_history(cx, event, report.as_ref(), branches());
                    }
                }
                self.deliver(cx, gtid, &decision, first, branches());
                self.inquiries.unresolved.forget(gtid);
                if first && is_presumed_aborted(cx.machine, gtid) {
                    self.restore_recovery.start_new_query();
                }
                self.conclude_voting(cx, gtid, &decision);
                match origin {
                    CommandOrigin::Session(session, request)
                    | CommandOrigin::Proposal(session, request, ..) => {
                        cx.effects
                            .respond(session, SessionResponse::Recorded { request, decision });
                    }
                    CommandOrigin::Inquiry(gtid) => self.respond_to_inquiries(cx, gtid),
                    CommandOrigin::Internal
                    | CommandOrigin::Votes(..)
                    | CommandOrigin::Attach(..)
                    | CommandOrigin::Grant(..) => {}
                }
            }
            (ApplyResult::Settled(branch, is_settled), CommandOrigin::Session(session, request)) => {
                let response = if is_settled {
                    self.finish(cx, branch, CompletionSource::Operator);
                    let decision = Decision::Done;
                    SessionResponse::Recorded { request, decision }
                } else {
                    let text = format!("branch {branch} is not part of an unfinished commit");
                    let rejection = Rejection::NotFound { text };
                    SessionResponse::Rejected { request, rejection }
                };
                cx.effects.respond(session, response);
            }
            (ApplyResult::LossRecorded, CommandOrigin::Session(session, request)) => {
                self.losses.remove_released(cx.machine);
                let decision = Decision::Done;
                cx.effects
                    .respond(session, SessionResponse::Recorded { request, decision });
            }
            (ApplyResult::MembersChanged, CommandOrigin::Session(session, request)) => {
                let slot = cx.machine.applied_up_to().0;
                cx.effects
                    .respond(session, SessionResponse::MembersChanged { request, slot });
            }
            (ApplyResult::Attached, CommandOrigin::Attach(session, request, resources)) => {
                self.on_attach_applied(cx, (session, request), &resources);
            }
            (ApplyResult::OwnerSet(resource, is_known), CommandOrigin::Session(session, request)) => {
                let response = if is_known {
                    self.detach_foreign_sessions(cx, resource);
                    let decision = Decision::Done;
                    SessionResponse::Recorded { request, decision }
                } else {
                    let text = format!("database {resource} was never attached to this coordinator");
                    let rejection = Rejection::NotFound { text };
                    SessionResponse::Rejected { request, rejection }
                };
                cx.effects.respond(session, response);
            }
            (ApplyResult::Locks(body), CommandOrigin::Grant(session, request, lease)) => {
                self.pending_grants.remove(lease);
                cx.effects
                    .respond(session, SessionResponse::Locks { request, body });
            }
            (ApplyResult::Locks(body), CommandOrigin::Session(session, request)) => {
                cx.effects
                    .respond(session, SessionResponse::Locks { request, body });
            }
            (ApplyResult::ClaimQueued(lease, claim), CommandOrigin::Session(session, request)) => {
                self.on_claim_queued(lease, claim, (session, request));
            }
            (
                ApplyResult::ForeignClusterId,
                CommandOrigin::Session(session, request) | CommandOrigin::Proposal(session, request, ..),
            ) => {
                let rejection = Rejection::ForeignClusterId {
                    expected: cx.cluster_id(),
                };
                cx.effects
                    .respond(session, SessionResponse::Rejected { request, rejection });
            }
            (
                ApplyResult::ClocksConfirmed | ApplyResult::RestoreEnded,
                CommandOrigin::Session(session, request),
            ) => {
                self.losses.remove_released(cx.machine);
                // Log time may have been moved back.
                self.clock = LogClock::new(cx.now.monotonic, cx.machine.timestamp(), cx.machine.watermark());
                let decision = Decision::Done;
                cx.effects
                    .respond(session, SessionResponse::Recorded { request, decision });
            }
            _ => {}
        }
    }

    /// Completes an `Attach` that went through the log, unless another identity became an owner first.
    fn on_attach_applied(
        &mut self,
        cx: &mut LeaderContext<'_>,
        (session, request): Requester,
        resources: &[ResourceId],
    ) {
        for resource in resources {
            self.detach_foreign_sessions(cx, *resource);
        }
        let Some(client) = self.clients.get(&session) else {
            return;
        };
        match check_attach(cx.machine, &client.principal, resources.iter().copied()) {
            Ok(()) => self.attach(cx, (session, request), resources),
            Err(denial) => self.deny(cx, session, Some(request), denial),
        }
    }

    /// Called after all commands of an entry are applied. `has_aborted` is set if the entry contained a bulk
    /// abort.
    pub(crate) fn on_entry_applied(&mut self, cx: &mut LeaderContext<'_>, slot: Slot, has_aborted: bool) {
        if has_aborted {
            self.on_aborted_before(cx);
        }
        if self.is_serving {
            self.on_locks_applied(cx);
        }
        if !self.is_serving && slot >= self.first_own_slot {
            self.begin_serving(cx);
        }
    }

    /// Delivers an outcome to the branches. Does nothing before `begin_serving`, which resumes all unfinished
    /// commits.
    fn deliver(
        &mut self,
        cx: &mut LeaderContext<'_>,
        gtid: Gtid,
        decision: &Decision,
        first: bool,
        branches: impl Iterator<Item = RoutedBranch>,
    ) {
        if !self.is_serving {
            return;
        }
        if let Decision::Aborted(_) = decision {
            self.deliveries.send_routed_abort(gtid, branches, cx.effects);
        } else if first {
            self.deliveries.add(gtid, branches, cx.now.monotonic, cx.effects);
        }
    }

    /// Starts serving once the leader's first entry is applied: resumes unfinished deliveries and parked
    /// requests.
    fn begin_serving(&mut self, cx: &mut LeaderContext<'_>) {
        self.is_serving = true;
        self.inquiries.unresolved.begin(cx.now.wall);
        self.history.begin(cx.now.wall);
        self.restore_recovery = RestoreRecovery::new(cx.now.monotonic);
        self.losses.resume(cx.machine);
        self.start_backlog(cx);
        self.begin_leases(cx);
        self.raise_version(cx);
        cx.stats.on_leader(self.paxos.ballot);
        cx.effects.notice(Notice::Leading(self.paxos.ballot));
        if let Some(ahead_ms) = cx.clock.unconfirmed_ms(cx.machine.latest()) {
            cx.effects.notice(Notice::ClocksUnconfirmed { ahead_ms });
        }
        self.retry_parked(cx);
    }

    /// Retries all parked requests.
    pub(super) fn retry_parked(&mut self, cx: &mut LeaderContext<'_>) {
        for (session, principal, request) in self.parked.take() {
            self.on_request(cx, (session, &principal), request);
        }
    }
}
