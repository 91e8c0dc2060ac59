//! What the leader does after an entry is applied: it answers the proposers and tells the branches (steps 4 and 5).
//! Once its own first entry is applied, it begins to serve.

use super::deliveries::FinishedBy;
use super::proofs::Proofs;
use super::queue::Origin;
use super::{Context, Leadership};
use crate::clocks::LogClock;
use crate::effects::Notice;
use crate::machine::Applied;
use crate::paxos::Slot;
use alloc::format;
use synod_proto::command::NamedBranch;
use synod_proto::ids::Gtid;
use synod_proto::session::{Decision, Refusal, Response};

impl Leadership {
    /// `named`: the branches that the command named.
    pub(crate) fn on_applied(
        &mut self,
        cx: &mut Context<'_>,
        applied: Applied,
        named: &[NamedBranch],
        origin: Origin,
    ) {
        match (applied, origin) {
            (
                Applied::Outcome {
                    gtid,
                    decision,
                    first,
                },
                origin,
            ) => {
                self.deliver(cx, gtid, (&decision, first), named);
                self.inquiries.unresolved.forget(gtid);
                self.conclude_voting(cx, gtid, &decision);
                match origin {
                    Origin::Session(session, request) => {
                        cx.effects.tell(session, Response::Recorded { request, decision });
                    }
                    Origin::Inquiry(gtid) => self.answer_inquiries(cx, gtid),
                    Origin::Internal | Origin::Attach(..) => {}
                }
            }
            (Applied::Settled(branch, is_settled), Origin::Session(session, request)) => {
                let response = if is_settled {
                    self.finish(cx, branch, FinishedBy::Operator);
                    let decision = Decision::Done;
                    Response::Recorded { request, decision }
                } else {
                    let text = format!("no unfinished commit names branch {branch}");
                    let refusal = Refusal::NotFound { text };
                    Response::Refused { request, refusal }
                };
                cx.effects.tell(session, response);
            }
            (Applied::MembersChanged, Origin::Session(session, request)) => {
                let slot = cx.machine.applied_up_to().0;
                cx.effects
                    .tell(session, Response::MembersChanged { request, slot });
            }
            (Applied::Attached, Origin::Attach(session, request, resources))
                if self.attaching.contains(&session) =>
            {
                self.attach(cx, (session, request), &resources);
            }
            (Applied::Locks(answer), Origin::Session(session, request)) => {
                cx.effects.tell(session, Response::Locks { request, answer });
            }
            (Applied::Waits(lease, claim), Origin::Session(session, request)) => {
                self.on_waits(lease, claim, (session, request));
            }
            (Applied::ForeignLineage, Origin::Session(session, request)) => {
                let refusal = Refusal::ForeignLineage {
                    expected: cx.lineage(),
                };
                cx.effects.tell(session, Response::Refused { request, refusal });
            }
            (Applied::ClocksConfirmed | Applied::RestoreEnded, Origin::Session(session, request)) => {
                // The log's time may have been set back.
                self.clock = LogClock::new(cx.now.monotonic, cx.machine.stamp(), cx.machine.watermark());
                let decision = Decision::Done;
                cx.effects.tell(session, Response::Recorded { request, decision });
            }
            _ => {}
        }
    }

    /// Every command of the entry is applied. `has_aborted`: the entry aborted what had no outcome.
    pub(crate) fn on_entry_applied(&mut self, cx: &mut Context<'_>, slot: Slot, has_aborted: bool) {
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

    /// Tells the branches an outcome. Does nothing before `begin_serving`, which takes up all unfinished commits.
    fn deliver(
        &mut self,
        cx: &mut Context<'_>,
        gtid: Gtid,
        (decision, first): (&Decision, bool),
        branches: &[NamedBranch],
    ) {
        if !self.is_serving {
            return;
        }
        if let Decision::Aborted(_) = decision {
            let branches = branches.iter().map(|named| (named.id(gtid), named.resource));
            self.deliveries.tell_abort(branches, cx.effects);
        } else if first {
            self.deliveries
                .add(gtid, branches.iter(), cx.now.monotonic, cx.effects);
        }
    }

    /// The leader's own first entry is applied: it begins to take up the unfinished deliveries, and what has waited.
    fn begin_serving(&mut self, cx: &mut Context<'_>) {
        self.is_serving = true;
        self.inquiries.unresolved.begin(cx.now.wall);
        self.proofs = Proofs::new(cx.now.monotonic);
        self.inherit(cx);
        self.begin_leases(cx);
        cx.effects.notice(Notice::Leading(self.paxos.ballot));
        if let Some(ahead_ms) = cx.clock.unconfirmed_ms(cx.machine.latest()) {
            cx.effects.notice(Notice::ClocksUnconfirmed { ahead_ms });
        }
        self.look_at_parked(cx);
    }

    /// Requests that had to wait are looked at once more.
    pub(super) fn look_at_parked(&mut self, cx: &mut Context<'_>) {
        for (session, request) in self.parked.take() {
            self.on_request(cx, session, request);
        }
    }
}
