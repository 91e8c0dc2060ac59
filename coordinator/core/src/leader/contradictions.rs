//! Branches that have committed although their transaction was rolled back (T35).
//!
//! There are two causes. An administrator has committed a prepared branch by hand, which its process notices when it applies the
//! abort. Or an operator has aborted a transaction after a restore, while the only database that had committed it was absent.
//! Neither is reported twice, so the hazard is logged, unlike that of a lost branch.

use super::{LeaderContext, LeaderState};
use crate::effects::Notice;
use crate::state_machine::StateMachine;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use synod_proto::command::Command;
use synod_proto::ids::{BranchId, Gtid, ResourceId};
use synod_proto::limits::MAX_BRANCHES;
use synod_proto::loss::LossCommand;
use synod_proto::session::{BranchStatus, CompletionStatus, Decision, InDoubtState, InquiryResult, Outcome};

const HAZARD: &str = "the branch has committed, although the transaction's other branches were rolled back";

impl LeaderState {
    /// Handles a database's evidence that a branch has committed. Returns whether that contradicts an abort.
    pub(super) fn note_contradiction(
        &mut self,
        cx: &mut LeaderContext<'_>,
        branch: BranchId,
        resource: ResourceId,
    ) -> bool {
        if !is_known_aborted(cx.machine, branch) || !cx.machine.databases().contains(resource) {
            return false;
        }
        if cx.machine.losses().accepts_contradiction(branch) {
            let text = HAZARD.into();
            cx.effects.notice(Notice::Hazard { branch, text });
            // If the log cannot take the command, the replica's own log still has the notice.
            _ = self.push_internal(cx, &Command::Loss(LossCommand::Contradict(branch, resource)));
        }
        true
    }
}

/// An expired transaction does not count: a paused process is told to roll back a branch that another one has long committed.
fn is_known_aborted(machine: &StateMachine, branch: BranchId) -> bool {
    let outcomes = machine.outcomes();
    let is_recorded_abort = match outcomes.record(branch.gtid) {
        Some(_) => machine.branch_outcome(branch) == Some(InquiryResult::Aborted),
        None => matches!(
            outcomes.outcome_without_record(branch.gtid),
            Some(Decision::Aborted(_))
        ),
    };
    is_recorded_abort || is_presumed_aborted(machine, branch.gtid)
}

pub(super) fn is_presumed_aborted(machine: &StateMachine, gtid: Gtid) -> bool {
    machine.losses().resolution(gtid) == Some(Outcome::Aborted)
}

/// Returns the contradictions in the form of other hazards, so that operators list and settle them in the same way.
pub(super) fn in_doubt(machine: &StateMachine) -> BTreeMap<Gtid, InDoubtState> {
    let mut transactions = BTreeMap::new();
    for (branch, contradiction) in machine.losses().contradictions() {
        let state = transactions
            .entry(branch.gtid)
            .or_insert(InDoubtState::Unfinished {
                recorded_at: contradiction.recorded_at,
                branches: Vec::new(),
            });
        if let InDoubtState::Unfinished { branches, .. } = state
            && branches.len() < MAX_BRANCHES
        {
            branches.push(BranchStatus::new(
                Some((branch.call, branch.execution)),
                machine.databases().get(contradiction.resource),
                CompletionStatus::Hazard(HAZARD.into()),
            ));
        }
    }
    transactions
}
