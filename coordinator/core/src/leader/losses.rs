//! Verdicts for the held branches of a database that has lost acknowledged commits (T34).
//!
//! The log cannot say what such a branch must do. A recorded commit may have lost its other branches together with this
//! database's work, and an expired transaction may have committed elsewhere. So the branch commits only once a database shows a
//! commit marker of its transaction, and rolls back only after a recorded abort. An operator resolves the rest.
//!
//! The database itself stores its loss, and its processes keep reporting it with the held branches. The log has only the span, so
//! that a new leader shows the hazard while those processes are down.

use super::queue::CommandOrigin;
use super::reads::Requester;
use super::rejections::invalid;
use super::{LeaderContext, LeaderState};
use crate::effects::Notice;
use crate::ignored::IgnoreReason;
use crate::state_machine::StateMachine;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::vec::Vec;
use synod_proto::command::Command;
use synod_proto::ids::{BranchId, Gtid, ResourceId, SessionId};
use synod_proto::limits::MAX_BRANCHES;
use synod_proto::loss::{
    DatabaseLoss, HeldOutcome, LossCommand, LossReport, LossVerdicts, LostSpan, MAX_LOSS_DATABASES,
};
use synod_proto::session::{
    InDoubtState, InquiringBranch, InquiryResult, Outcome, Rejection, SessionResponse,
};
use synod_proto::text::AuditInfo;

type Branches = BTreeMap<BranchId, ResourceId>;

#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Losses {
    databases: BTreeMap<ResourceId, HeldDatabase>,
    /// The transactions that have a branch in `databases`.
    transactions: BTreeMap<Gtid, HeldTransaction>,
}

#[derive(Clone, Debug, Hash)]
struct HeldDatabase {
    span: LostSpan,
    /// The sessions whose server has the loss. Others may lead to the original, of which that server is a clone.
    sessions: BTreeSet<SessionId>,
}

#[derive(Clone, Debug, Default, Hash)]
struct HeldTransaction {
    held: Branches,
    /// The branches whose commit markers a database has shown.
    committed: Branches,
}

impl Losses {
    pub(super) fn is_empty(&self) -> bool {
        self.databases.is_empty()
    }

    /// Adopts the losses that previous leaders have recorded.
    pub(super) fn resume(&mut self, machine: &StateMachine) {
        for (&resource, &span) in machine.losses().reported() {
            let sessions = BTreeSet::new();
            self.databases
                .entry(resource)
                .or_insert(HeldDatabase { span, sessions });
        }
    }

    pub(super) fn resources(&self) -> impl Iterator<Item = ResourceId> {
        self.databases.keys().copied()
    }

    pub(super) fn gtids(&self) -> impl Iterator<Item = Gtid> {
        self.transactions.keys().copied()
    }

    pub(super) fn is_reported_by(&self, resource: ResourceId, session: SessionId) -> bool {
        let database = self.databases.get(&resource);
        database.is_some_and(|database| database.sessions.contains(&session))
    }

    pub(super) fn close_session(&mut self, session: SessionId) {
        for database in self.databases.values_mut() {
            database.sessions.remove(&session);
        }
    }

    /// Records that this branch has committed. Returns whether its transaction has a held branch.
    pub(super) fn note_committed(&mut self, branch: BranchId, resource: ResourceId) -> bool {
        let Some(transaction) = self.transactions.get_mut(&branch.gtid) else {
            return false;
        };
        if transaction.committed.len() < MAX_BRANCHES {
            transaction.committed.insert(branch, resource);
        }
        true
    }

    /// Replaces a database's held branches. Returns whether one of their transactions is new.
    fn replace_held(&mut self, resource: ResourceId, held: &[BranchId]) -> bool {
        let has_new = held
            .iter()
            .any(|branch| !self.transactions.contains_key(&branch.gtid));
        for transaction in self.transactions.values_mut() {
            transaction.held.retain(|_, own| *own != resource);
        }
        for branch in held {
            let transaction = self.transactions.entry(branch.gtid).or_default();
            if transaction.held.len() < MAX_BRANCHES {
                transaction.held.entry(*branch).or_insert(resource);
            }
        }
        self.transactions
            .retain(|_, transaction| !transaction.held.is_empty());
        has_new
    }

    /// Returns what a held branch must do, or `None` if it must wait.
    fn verdict(&self, machine: &StateMachine, branch: BranchId) -> Option<Outcome> {
        let transaction = self.transactions.get(&branch.gtid)?;
        let resolution = machine.losses().resolution(branch.gtid);
        let record = machine.outcomes().record(branch.gtid);
        if record.as_ref().is_some_and(|record| !record.is_committed()) {
            return Some(Outcome::Aborted);
        }
        // A commit elsewhere does not show whether a step was confirmed, so only an operator ends it.
        if branch == branch.gtid.placeholder_branch() {
            return resolution;
        }
        let is_part_of_commit = match record {
            Some(_) => machine.branch_outcome(branch)? == InquiryResult::Committed,
            None => !transaction.is_superseded(branch),
        };
        let proven = (!transaction.committed.is_empty()).then_some(Outcome::Committed);
        match is_part_of_commit {
            true => resolution.or(proven),
            false if record.is_some() => Some(Outcome::Aborted),
            false => resolution.or(proven).map(|_| Outcome::Aborted),
        }
    }

    /// Returns the held branches of a transaction that have no verdict.
    fn waiting(&self, machine: &StateMachine, gtid: Gtid) -> impl Iterator<Item = (BranchId, ResourceId)> {
        let held = self.transactions.get(&gtid).into_iter().flat_map(|one| &one.held);
        held.map(|(branch, resource)| (*branch, *resource))
            .filter(move |(branch, _)| self.verdict(machine, *branch).is_none())
    }

    pub(super) fn is_waiting(&self, machine: &StateMachine, gtid: Gtid) -> bool {
        self.waiting(machine, gtid).next().is_some()
    }

    pub(super) fn is_proven(&self, gtid: Gtid) -> bool {
        let transaction = self.transactions.get(&gtid);
        transaction.is_some_and(|transaction| !transaction.committed.is_empty())
    }

    /// Forgets the databases that an operator has released, unless they have reported further branches since.
    pub(super) fn remove_released(&mut self, machine: &StateMachine) {
        let waiting = self.gtids().flat_map(|gtid| self.waiting(machine, gtid));
        let with_waiting: BTreeSet<ResourceId> = waiting.map(|(_, resource)| resource).collect();
        let is_over = |resource: &ResourceId, database: &mut HeldDatabase| {
            machine.losses().is_released(*resource, database.span) && !with_waiting.contains(resource)
        };
        for (resource, _) in Vec::from_iter(self.databases.extract_if(.., is_over)) {
            self.replace_held(resource, &[]);
        }
    }

    /// Returns the unreleased losses.
    pub(super) fn list(&self, machine: &StateMachine) -> Vec<DatabaseLoss> {
        let losses = self.databases.iter().map(|(resource, held)| DatabaseLoss {
            database: machine.databases().get(*resource),
            span: held.span,
        });
        losses.take(MAX_LOSS_DATABASES).collect()
    }

    /// Returns the transactions that wait for an operator, in gtid order.
    pub(super) fn in_doubt(&self, machine: &StateMachine) -> impl Iterator<Item = (Gtid, InDoubtState)> {
        let listed = move |(branch, resource): (BranchId, ResourceId)| InquiringBranch {
            call: branch.call,
            execution: branch.execution,
            resource: machine.databases().get(resource),
        };
        self.transactions.iter().filter_map(move |(&gtid, transaction)| {
            let branches: Vec<InquiringBranch> = self.waiting(machine, gtid).map(listed).collect();
            let committed = transaction
                .committed
                .iter()
                .map(|(branch, resource)| (*branch, *resource));
            let state = (!branches.is_empty()).then(|| InDoubtState::Held {
                outcome: held_outcome(machine, gtid),
                branches,
                committed: committed.map(listed).collect(),
            });
            Some((gtid, state?))
        })
    }
}

impl HeldTransaction {
    /// Returns whether another execution of the branch's call has committed, or would commit in its place (T2).
    fn is_superseded(&self, branch: BranchId) -> bool {
        let is_rival = |other: &BranchId| other.call == branch.call && *other != branch;
        self.committed.keys().any(is_rival) || self.held.range(branch..).any(|(other, _)| is_rival(other))
    }
}

fn held_outcome(machine: &StateMachine, gtid: Gtid) -> HeldOutcome {
    match machine.outcomes().record(gtid) {
        Some(record) => HeldOutcome::Committed {
            branch_count: u32::try_from(record.branch_count()).unwrap_or(u32::MAX),
        },
        None if machine.outcomes().outcome_without_record(gtid).is_some() => HeldOutcome::Expired,
        None => HeldOutcome::Undecided,
    }
}

impl LeaderState {
    pub(super) fn on_loss_report(
        &mut self,
        cx: &mut LeaderContext<'_>,
        session: SessionId,
        report: LossReport,
    ) {
        let LossReport { resource, span, held } = report;
        let machine = cx.machine;
        if !machine.databases().contains(resource) {
            return cx.ignore(IgnoreReason::UnknownDelivery);
        }
        let previous = self.losses.databases.remove(&resource);
        let is_released = machine.losses().is_released(resource, span);
        if previous.is_none() && !is_released {
            let database = machine.databases().get(resource);
            cx.effects.notice(Notice::Loss(DatabaseLoss { database, span }));
        }
        if machine.losses().accepts_report(resource, span) {
            // If the log cannot take the command, the next report repeats it.
            _ = self.push_internal(cx, &Command::Loss(LossCommand::Report(resource, span)));
        }
        let mut sessions = previous.map(|previous| previous.sessions).unwrap_or_default();
        sessions.insert(session);
        self.losses
            .databases
            .insert(resource, HeldDatabase { span, sessions });
        if self.losses.replace_held(resource, &held) {
            self.restore_recovery.start_new_query();
        }
        let verdict = |branch: BranchId| Some((branch, self.losses.verdict(machine, branch)?));
        let verdicts = LossVerdicts {
            resource,
            span,
            verdicts: held.into_iter().filter_map(verdict).collect(),
            is_released,
        };
        cx.effects
            .respond(session, SessionResponse::LossVerdicts(verdicts));
        if is_released {
            self.losses.remove_released(machine);
        }
    }

    /// Returns whether an operator's decision applies only to held branches, because the log can no longer record it as the
    /// outcome.
    pub(super) fn needs_resolution(&self, machine: &StateMachine, gtid: Gtid) -> bool {
        self.losses.is_waiting(machine, gtid) && held_outcome(machine, gtid) != HeldOutcome::Undecided
    }

    pub(super) fn resolve_held(
        &mut self,
        cx: &LeaderContext<'_>,
        requester: Requester,
        gtid: Gtid,
        outcome: Outcome,
        audit_info: AuditInfo,
    ) -> Result<(), Rejection> {
        self.check_inquiry_grace_elapsed(cx)?;
        if outcome == Outcome::Aborted {
            self.check_operator_abort(cx, gtid)?;
        }
        let command = Command::Loss(LossCommand::Resolve(gtid, outcome, audit_info));
        self.push(cx, &command, requester)
    }

    /// Returns the command that accepts the reported losses, if there are any.
    pub(super) fn release_command(
        &self,
        machine: &StateMachine,
        audit_info: &AuditInfo,
    ) -> Result<Option<Command>, Rejection> {
        let waiting_count = self.losses.in_doubt(machine).count();
        if waiting_count > 0 {
            return Err(invalid(format!(
                "{waiting_count} transactions are still held; list them with `synod restore check`, and release again"
            )));
        }
        let losses = self.losses.list(machine).into_iter();
        let losses: Vec<_> = losses.map(|loss| (loss.database.id, loss.span)).collect();
        Ok((!losses.is_empty()).then(|| Command::Loss(LossCommand::Release(losses, audit_info.clone()))))
    }

    /// Queues a command whose result no session awaits.
    pub(super) fn push_internal(
        &mut self,
        cx: &LeaderContext<'_>,
        command: &Command,
    ) -> Result<(), Rejection> {
        self.check_version(cx, command)?;
        self.queue
            .push(command.encode(), CommandOrigin::Internal, &cx.config.limits)
    }
}
