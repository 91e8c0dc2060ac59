//! Takes the requests of sessions. Proposed outcomes go on to `proposals`, and questions that need a quorum to `reads`.

use super::deliveries::FinishedBy;
use super::proposals::maybe_lost;
use super::queue::Origin;
use super::reads::Question;
use super::{Context, Leadership};
use crate::effects::Notice;
use crate::ignored::Ignored;
use crate::machine::answers::page_length;
use crate::machine::outcomes::Verdict;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use synod_proto::command::Command;
use synod_proto::database::Database;
use synod_proto::ids::{BranchId, Gtid, Lineage, RequestId, ResourceId, SessionId};
use synod_proto::limits::RESOURCE_COUNT_MAX;
use synod_proto::session::{AbortCause, DeliveryStatus, Intervention, Refusal, Request, Response};
use synod_proto::text::{Signature, clip_text};

/// The session that asks, and the number that the answer carries.
pub(super) type Asked = (SessionId, RequestId);

impl Leadership {
    pub(crate) fn on_request(&mut self, cx: &mut Context<'_>, session: SessionId, request: Request) {
        let number = request.number();
        if let Err(refusal) = self.take_request(cx, session, request)
            && let Some(request) = number
        {
            cx.effects.tell(session, Response::Refused { request, refusal });
        }
    }

    fn take_request(
        &mut self,
        cx: &mut Context<'_>,
        session: SessionId,
        request: Request,
    ) -> Result<(), Refusal> {
        if let Some(response) = cx.machine.answer(&request, &|branch| self.delivery(branch)) {
            cx.effects.tell(session, response);
            return Ok(());
        }
        if !self.is_serving {
            return self.parked.push(session, request, &cx.config.limits);
        }
        match request {
            Request::Attach {
                request,
                lineage,
                resources,
            } => return self.on_attach(cx, (session, request), lineage, resources),
            Request::Decide { request, command } => return self.on_decide(cx, (session, request), command),
            Request::PrepareAndDecide {
                request,
                command,
                open,
            } => return self.on_prepare_and_decide(cx, (session, request), command, open),
            Request::Introduce { instance } => {
                self.voting
                    .introduce(session, instance, cx.now.monotonic, cx.effects);
            }
            Request::Voted(voted) => self.on_voted(cx, session, voted),
            Request::Inquire {
                branch,
                resource,
                lineage,
                deadline,
            } => self.on_inquire(cx, session, (branch, resource), lineage, deadline),
            Request::Acknowledge { branch, resource } => self.on_acknowledge(cx, branch, resource),
            Request::Hazard {
                branch,
                resource,
                text,
            } => self.on_hazard(cx, branch, resource, text),
            Request::Proved { resource, question } => self.proofs.on_proved(resource, question),
            Request::Outcome { request, gtid } => {
                self.check_begun(cx, gtid)?;
                self.read(cx, (session, request), Question::Outcome(gtid));
            }
            Request::ListInDoubt {
                request,
                after,
                count_max,
            } => {
                let count_max = page_length(count_max);
                self.read(cx, (session, request), Question::InDoubt { after, count_max });
            }
            Request::List {
                request,
                after,
                selection,
                count_max,
            } => {
                let count_max = page_length(count_max);
                let question = Question::Transactions {
                    after,
                    selection,
                    count_max,
                };
                self.read(cx, (session, request), question);
            }
            Request::AwaitDelivery { request, gtid } => {
                if !self.answer_delivery(cx, (session, request), gtid)? {
                    self.read(cx, (session, request), Question::Delivery(gtid));
                }
            }
            Request::Intervene {
                request,
                intervention,
                signature,
            } => return self.on_intervention(cx, (session, request), intervention, signed(signature)?),
            Request::Locks { request, ask } => return self.on_locks(cx, (session, request), ask),
        }
        Ok(())
    }

    /// An operator intervenes. An intervention that would break a guarantee is refused.
    fn on_intervention(
        &mut self,
        cx: &mut Context<'_>,
        asked: Asked,
        intervention: Intervention,
        mut signature: Signature,
    ) -> Result<(), Refusal> {
        let command = match intervention {
            Intervention::Settle(branch) => {
                // The leader forgets a settled branch. So the log gets what the branch's database had reported, as far
                // as there is room beside the operator's reason.
                if let DeliveryStatus::Hazard(text) = self.delivery(branch) {
                    let reason = format!("{}; its database had reported: {text}", signature.reason);
                    signature.reason = clip_text(reason);
                }
                Command::Settle(branch, signature)
            }
            Intervention::ConfirmClocks => Command::ConfirmClocks(self.time_to_confirm(cx)?, signature),
            Intervention::CommitLost(gtid) => {
                self.check_gathered(cx)?;
                let branches = self.inquiries.unresolved.to_commit(gtid);
                if branches.is_empty() || !cx.machine.outcomes().may_be_lost(gtid) {
                    return Err(invalid(format!(
                        "no branch of {gtid} waits for an outcome that a restore has lost: look at `synod txn list --in-doubt`"
                    )));
                }
                Command::CommitLost(gtid, branches, signature)
            }
            Intervention::EndRestore => {
                self.check_release(cx)?;
                Command::EndRestore(signature)
            }
            Intervention::ChangeMember(verb, replica) => {
                return self.on_change_member(cx, asked, (verb, replica), signature);
            }
        };
        self.push(cx, &command, asked)
    }

    /// Puts a command in line for the log. The session is answered once it is applied.
    pub(super) fn push(
        &mut self,
        cx: &Context<'_>,
        command: &Command,
        (session, request): Asked,
    ) -> Result<(), Refusal> {
        self.check_version(cx, command)?;
        let origin = Origin::Session(session, request);
        self.queue.push(command.encode(), origin, &cx.config.limits)
    }

    fn on_attach(
        &mut self,
        cx: &mut Context<'_>,
        (session, request): Asked,
        lineage: Option<Lineage>,
        databases: Vec<Database>,
    ) -> Result<(), Refusal> {
        let expected = cx.lineage();
        if lineage.is_some_and(|lineage| lineage != expected) {
            return Err(Refusal::ForeignLineage { expected });
        }
        if databases.len() > RESOURCE_COUNT_MAX {
            return Err(invalid(format!(
                "more than {RESOURCE_COUNT_MAX} databases in one request"
            )));
        }
        let (known, limits) = (cx.machine.databases(), &cx.config.limits);
        let resources: Vec<ResourceId> = databases.iter().map(|database| database.id).collect();
        let unknown_count = resources.iter().filter(|id| !known.contains(**id)).count();
        if known.count() + unknown_count > limits.resource_count_max {
            return Err(overloaded("attached databases"));
        }
        let news: Vec<Database> = databases.into_iter().filter(|one| known.is_news(one)).collect();
        if news.is_empty() {
            self.attach(cx, (session, request), &resources);
            return Ok(());
        }
        let origin = Origin::Attach(session, request, resources);
        self.queue.push(Command::Attach(news).encode(), origin, limits)?;
        self.attaching.insert(session);
        Ok(())
    }

    /// The session delivers to these databases from now on.
    pub(super) fn attach(
        &mut self,
        cx: &mut Context<'_>,
        (session, request): Asked,
        resources: &[ResourceId],
    ) {
        // The answer first: a session takes no delivery before it knows that it is attached.
        let lineage = cx.lineage();
        let attached = Response::Attached {
            request,
            lineage,
            restore_count: cx.machine.restore_count(),
        };
        cx.effects.tell(session, attached);
        self.deliveries
            .attach(session, resources, cx.now.monotonic, cx.effects);
    }

    fn on_acknowledge(&mut self, cx: &mut Context<'_>, branch: BranchId, resource: ResourceId) {
        if !self.finish(cx, branch, FinishedBy::Database(resource)) && !self.note_proof(cx, branch, resource)
        {
            // The branch has acknowledged before, perhaps to a former leader; or this is not its database.
            cx.ignore(Ignored::UnknownDelivery);
        }
    }

    /// A branch needs no more delivery. Returns whether it was being delivered.
    pub(super) fn finish(&mut self, cx: &mut Context<'_>, branch: BranchId, by: FinishedBy) -> bool {
        self.take_up_early(cx, branch.gtid);
        let is_last = self.deliveries.finish(branch, by, cx.now.monotonic, cx.effects);
        if is_last == Some(true) {
            self.queue.push_delivered(branch.gtid);
        }
        is_last.is_some()
    }

    fn on_hazard(&mut self, cx: &mut Context<'_>, branch: BranchId, resource: ResourceId, text: String) {
        let text = clip_text(text);
        self.take_up_early(cx, branch.gtid);
        match self.deliveries.note_hazard(branch, resource, text.clone()) {
            Some(true) => cx.effects.notice(Notice::Hazard { branch, text }),
            Some(false) => {}
            None => cx.ignore(Ignored::UnknownDelivery),
        }
    }

    /// How far the delivery to a branch is, as far as this leader knows.
    pub(super) fn delivery(&self, branch: BranchId) -> DeliveryStatus {
        match self.is_serving {
            true => self.deliveries.status(branch),
            false => DeliveryStatus::Pending,
        }
    }

    /// Answers once the transaction has taken effect everywhere. `false`: this leader knows nothing of the transaction.
    /// Only a quorum can confirm that: from a deposed leader, the client would take a new commit for long delivered.
    pub(super) fn answer_delivery(
        &mut self,
        cx: &mut Context<'_>,
        (session, request): Asked,
        gtid: Gtid,
    ) -> Result<bool, Refusal> {
        self.take_up_early(cx, gtid);
        if self.deliveries.is_open(gtid) {
            if let Some(request) = self.deliveries.await_delivery(gtid, session, request) {
                let refusal = overloaded("requests of this session that wait for deliveries");
                cx.effects.tell(session, Response::Refused { request, refusal });
            }
            return Ok(true);
        }
        let outcomes = cx.machine.outcomes();
        let record = outcomes.record(gtid);
        match record.as_ref().map(|record| &record.verdict) {
            Some(Verdict::Committed { .. } | Verdict::Delivered { .. }) => {
                cx.effects.tell(session, Response::Delivered { request, gtid });
                Ok(true)
            }
            Some(Verdict::Aborted(cause)) => Err(not_delivered(gtid, cause)),
            // "Not found" would say that all is delivered.
            None if outcomes.may_be_lost(gtid) => Err(maybe_lost()),
            None => Ok(false),
        }
    }
}

/// An operator's intervention goes into the log with a name and a reason.
pub(super) fn signed(signature: Signature) -> Result<Signature, Refusal> {
    let Signature { author, reason } = signature;
    if author.trim().is_empty() || reason.trim().is_empty() {
        return Err(invalid("an operator's command needs an author and a reason"));
    }
    Ok(Signature::new(clip_text(author), clip_text(reason)))
}

/// A refusal of a request that breaks a rule.
pub(super) fn invalid(text: impl Into<String>) -> Refusal {
    Refusal::Invalid { text: text.into() }
}

pub(super) fn overloaded(what: &str) -> Refusal {
    Refusal::Overloaded {
        what: what.to_string(),
    }
}

pub(super) fn not_delivered(gtid: Gtid, cause: &AbortCause) -> Refusal {
    invalid(format!("{gtid} was aborted ({cause}): nothing is delivered"))
}

pub(super) fn not_found(gtid: Gtid) -> Refusal {
    Refusal::NotFound {
        text: format!("no outcome of {gtid} is in the register"),
    }
}
