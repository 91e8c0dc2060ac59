//! History of the step workload: what the services did with each step, and what the provider received. Events are
//! ordered by numbers from one counter.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use synod_participant_core::step::{Phase, StepId};
use synod_proto::ids::{BranchId, ResourceId};

#[derive(Debug, Default)]
pub struct StepHistory {
    pub steps: BTreeMap<StepId, StepRecord>,
    /// The first id with which two steps began.
    pub repeated_id: Option<StepId>,
    /// Coverage counters.
    pub counts: BTreeMap<&'static str, u64>,
    last_number: u64,
}

/// History shared by the services of one world, the provider and the checker.
pub type SharedStepHistory = Rc<RefCell<StepHistory>>;

#[derive(Clone, Debug)]
pub struct StepRecord {
    /// The database that holds its intent.
    pub resource: ResourceId,
    /// The branch that takes its intent: the one in its id, or the application's.
    pub branch: BranchId,
    pub is_required: bool,
    /// When its intent was committed. An insertion that failed may have taken effect too.
    pub inserted_at: Option<u64>,
    /// When a canceller first selected it.
    pub selected_at: Option<u64>,
    /// Whether its try was sent.
    pub was_tried: bool,
    /// Whether the application was notified that it succeeded.
    pub has_succeeded: bool,
    /// The branches that its scope went on to prepare.
    pub scope_branches: Vec<BranchId>,
    /// What the provider received, in order.
    pub received: Vec<ReceivedPhase>,
}

/// One arrival of a try, confirm or cancel at the provider.
#[derive(Clone, Copy, Debug)]
pub struct ReceivedPhase {
    pub phase: Phase,
    pub at: u64,
    /// Whether the provider performed it, or had done so before.
    pub is_accepted: bool,
}

impl StepHistory {
    pub(crate) fn note_begun(&mut self, id: StepId, resource: ResourceId, is_required: bool) {
        let record = StepRecord {
            resource,
            branch: id.branch,
            is_required,
            inserted_at: None,
            selected_at: None,
            was_tried: false,
            has_succeeded: false,
            scope_branches: Vec::new(),
            received: Vec::new(),
        };
        if self.steps.insert(id, record).is_some() {
            self.repeated_id.get_or_insert(id);
        }
    }

    pub(crate) fn note_inserted(&mut self, id: StepId) {
        let at = self.next_number();
        self.step(id).inserted_at = Some(at);
    }

    pub(crate) fn note_selected(&mut self, id: StepId) {
        let at = self.next_number();
        self.step(id).selected_at.get_or_insert(at);
    }

    pub(crate) fn note_received(&mut self, id: StepId, phase: Phase, is_accepted: bool) {
        let at = self.next_number();
        self.step(id).received.push(ReceivedPhase {
            phase,
            at,
            is_accepted,
        });
    }

    pub(crate) fn step(&mut self, id: StepId) -> &mut StepRecord {
        self.steps.get_mut(&id).expect("the step has begun")
    }

    pub(crate) fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }

    fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }
}

impl StepRecord {
    /// Returns when the provider first received a phase.
    pub fn received_at(&self, phase: Phase) -> Option<u64> {
        let first = self.received.iter().find(|one| one.phase == phase);
        first.map(|one| one.at)
    }

    /// Returns when the provider first accepted a phase.
    pub fn accepted_at(&self, phase: Phase) -> Option<u64> {
        let mut accepted = self.received.iter().filter(|one| one.is_accepted);
        accepted.find(|one| one.phase == phase).map(|one| one.at)
    }
}
