//! Proposed outcomes (step 4): what may enter the log, and whether the register has room for it.

use super::queue::Origin;
use super::reads::Question;
use super::requests::{Asked, invalid, overloaded};
use super::{Context, Leadership};
use crate::effects::{Effects, Unsynced};
use crate::machine::Machine;
use crate::machine::audit::is_operators_abort;
use alloc::boxed::Box;
use alloc::format;
use alloc::vec::Vec;
use bytes::Bytes;
use synod_proto::command::{Decide, Proposal};
use synod_proto::limits::{BRANCH_COUNT_MAX, DEADLINE_MS_MAX};
use synod_proto::session::{Decision, OpenBranch, Refusal, Request, Response};

/// A full register still takes an operator's aborts, up to its limit divided by this number above the limit: nothing
/// else aborts a transaction that began in the future.
const OPERATOR_RESERVE_DIVISOR: usize = 8;

impl Leadership {
    /// Takes a proposed outcome. A request that is refused here has not entered the log, and never will.
    pub(super) fn on_decide(
        &mut self,
        cx: &mut Context<'_>,
        asked: Asked,
        command: Bytes,
    ) -> Result<(), Refusal> {
        let decide = decode(&command)?;
        if self.is_answered(cx, asked, &decide, &[])? {
            return Ok(());
        }
        let (limits, (session, request)) = (&cx.config.limits, asked);
        let reserve = match is_operators_abort(&decide) {
            true => limits.register_count_max / OPERATOR_RESERVE_DIVISOR + 1,
            false => 0,
        };
        if self.has_room(cx, reserve) {
            return self
                .queue
                .push(command, Origin::Session(session, request), limits);
        }
        if is_operators_abort(&decide) {
            return Err(full_register());
        }
        self.bulk_abort.want_abort(decide.gtid);
        match decide.proposal {
            Proposal::Commit { .. } => Err(full_register()),
            Proposal::Abort { .. } => {
                let again = Request::Decide { request, command };
                self.parked.push(session, again, limits)
            }
        }
    }

    /// Takes a commit with open branches, which are asked to prepare first. If it is refused here, this request has
    /// asked no branch.
    pub(super) fn on_prepare_and_decide(
        &mut self,
        cx: &mut Context<'_>,
        asked: Asked,
        command: Bytes,
        open: Vec<OpenBranch>,
    ) -> Result<(), Refusal> {
        let decide = decode(&command)?;
        check_open(&decide, &open)?;
        if self.is_answered(cx, asked, &decide, &open)? {
            return Ok(());
        }
        if !self.has_room(cx, 0) {
            self.bulk_abort.want_abort(decide.gtid);
            return Err(full_register());
        }
        let now = cx.now.monotonic;
        self.voting.begin(now, asked, (command, decide), open, cx.effects)
    }

    /// Whether a proposal needs no entry. A repeated one is answered from the record.
    fn is_answered(
        &mut self,
        cx: &mut Context<'_>,
        asked: Asked,
        decide: &Decide,
        open: &[OpenBranch],
    ) -> Result<bool, Refusal> {
        let record = cx.machine.outcomes().record(decide.gtid);
        let known = record.map(|record| record.decision_for(&decide.proposal, open));
        self.check_decide(cx, decide, open, known.as_ref())?;
        // A leader that was deposed and does not know it may not know an attached database, either. So it refuses only
        // after a quorum has confirmed that no other replica leads.
        if let Some(refusal) = check_attached(cx.machine, decide, open) {
            self.read(cx, asked, Question::Refused(refusal));
            return Ok(true);
        }
        let Some(decision) = known else {
            let outcomes = cx.machine.outcomes();
            let is_over = outcomes.outcome_without_record(decide.gtid).is_some();
            if is_over {
                self.read(cx, asked, Question::Proposal(Box::new(decide.clone())));
            }
            return Ok(is_over);
        };
        let (session, request) = asked;
        cx.effects.tell(session, Response::Recorded { request, decision });
        Ok(true)
    }

    /// What became of a transaction that has no record. Its branches are told if it was aborted together with others.
    pub(super) fn outcome_without_record(
        &self,
        machine: &Machine,
        decide: &Decide,
        effects: &mut Effects<Unsynced>,
    ) -> Option<Decision> {
        let decision = machine.outcomes().outcome_without_record(decide.gtid)?;
        if matches!(decision, Decision::Aborted(_)) {
            let branches = decide.branches().iter();
            let branches = branches.map(|named| (named.id(decide.gtid), named.resource));
            self.deliveries.tell_abort(branches, effects);
        }
        Some(decision)
    }

    fn check_decide(
        &self,
        cx: &Context<'_>,
        decide: &Decide,
        open: &[OpenBranch],
        known: Option<&Decision>,
    ) -> Result<(), Refusal> {
        let expected = cx.lineage();
        if decide.lineage != expected {
            return Err(Refusal::ForeignLineage { expected });
        }
        // An operator may abort a transaction from the future: after a clock had jumped ahead, it would else keep its
        // locks until that time has come. Later proposals are answered with the recorded outcome.
        if known.is_none() && !is_operators_abort(decide) {
            self.check_begun(cx, decide.gtid)?;
            // Also a commit: it may be a repeated one, of which a database was told something before the restore.
            if cx.machine.outcomes().may_be_lost(decide.gtid) {
                return Err(maybe_lost());
            }
        }
        if is_operators_abort(decide) && self.inquiries.unresolved.is_proven(decide.gtid) {
            return Err(invalid(format!(
                "{} has committed in another of its databases: `--commit` commits the branches that wait",
                decide.gtid
            )));
        }
        let began_at = decide.gtid.began_at();
        if decide.deadline > began_at.plus(DEADLINE_MS_MAX) {
            return Err(invalid(format!(
                "the deadline is more than {DEADLINE_MS_MAX} ms after the begin"
            )));
        }
        if let Proposal::Commit {
            branches,
            read_only_count: 0,
        } = &decide.proposal
            && branches.is_empty()
            && open.is_empty()
        {
            return Err(invalid(
                "a commit names at least one branch, or counts a read-only one",
            ));
        }
        Ok(())
    }
}

fn decode(command: &Bytes) -> Result<Decide, Refusal> {
    Decide::decode(command).map_err(|error| invalid(format!("malformed proposal: {error}")))
}

/// The refusal of a commit that names a database which was never attached.
fn check_attached(machine: &Machine, decide: &Decide, open: &[OpenBranch]) -> Option<Refusal> {
    let Proposal::Commit { branches, .. } = &decide.proposal else {
        return None;
    };
    let voted = branches.iter().map(|one| (one.call, one.execution, one.resource));
    let asked = open.iter().map(|one| (one.call, one.execution, one.resource));
    let (call, execution, resource) = voted
        .chain(asked)
        .find(|(_, _, resource)| !machine.databases().contains(*resource))?;
    Some(invalid(format!(
        "branch {:016x}/{:016x} is of resource {resource}, which was never attached to this coordinator",
        call.0, execution.0
    )))
}

/// Checks the open branches that a commit names: there are some, in order, each call once, and not too many in all.
fn check_open(decide: &Decide, open: &[OpenBranch]) -> Result<(), Refusal> {
    let Proposal::Commit { branches, .. } = &decide.proposal else {
        return Err(invalid("only a commit can wait for branches to be prepared"));
    };
    if open.is_empty() {
        return Err(invalid("no open branch: propose the commit itself"));
    }
    if branches.len() + open.len() > BRANCH_COUNT_MAX {
        return Err(invalid(format!(
            "more than {BRANCH_COUNT_MAX} branches in one transaction"
        )));
    }
    if open.windows(2).any(|pair| pair[0].call >= pair[1].call) {
        return Err(invalid(
            "the open branches are not in the order of their calls, each once",
        ));
    }
    let voted = |open: &&OpenBranch| branches.iter().any(|branch| branch.call == open.call);
    if let Some(twice) = open.iter().find(voted) {
        return Err(invalid(format!(
            "call {:016x} is named as voted and as open: the work would take effect twice",
            twice.call.0
        )));
    }
    if let Some(uncounted) = open.iter().find(|open| open.call_count == 0) {
        return Err(invalid(format!(
            "the open branch {:016x}/{:016x} counts no call",
            uncounted.call.0, uncounted.execution.0
        )));
    }
    Ok(())
}

pub(super) fn maybe_lost() -> Refusal {
    let text = "the coordinator was restored from a backup, and the outcome of this transaction may be lost: an operator has to settle it";
    Refusal::ReadOnly { text: text.into() }
}

fn full_register() -> Refusal {
    overloaded("outcomes in the register")
}
