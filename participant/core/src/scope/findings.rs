//! Collects a scope's [`Findings`], for its [verdict](crate::verdict).

use alloc::collections::BTreeMap;
use synod_proto::ids::CallId;

use super::TransactionScope;
use crate::verdict::{EndlessWait, Findings, PartFailure};

/// What the vote set does not record.
#[derive(Clone, Debug, Default)]
pub(super) struct Observations {
    failures: BTreeMap<CallId, PartFailure>,
    endless_wait: Option<EndlessWait>,
    /// The number of the scope's tries, and of its calls that are not known to have run none.
    possible_step_count: usize,
}

impl TransactionScope {
    #[must_use]
    pub fn findings(&self) -> Findings {
        let class_of = |call| self.observations.failures.get(&call).cloned().unwrap_or_default();
        Findings {
            overlap: self.votes.overlap().map(Into::into),
            endless_wait: self.observations.endless_wait.clone(),
            failed_part: self.votes.failure().map(|failed| class_of(failed.call)),
            may_have_run_step: self.observations.possible_step_count > 0,
        }
    }

    /// Records why a call, a branch or a try has failed. Without this, its failure is [final](PartFailure::Final).
    pub fn classify_failure(&mut self, call: CallId, failure: PartFailure) {
        self.observations.failures.insert(call, failure);
    }

    /// Records a try that is about to start, or a call, whose callee may run one.
    pub const fn on_possible_step(&mut self) {
        self.observations.possible_step_count += 1;
    }

    /// Takes that back for a call whose request was not sent, or whose votes report no step.
    pub const fn rule_out_step(&mut self) {
        self.observations.possible_step_count -= 1;
    }

    /// Prevents the commit, because one of the scope's waits can never end (T28). The failure is that of a call which the
    /// application does not know, so it remains even if the work ignores its errors or discards the branch.
    ///
    /// Returns the id of that call. Returns `None` and does nothing if every branch has voted, or if the scope accepts no
    /// further call, in which case it cannot commit anyway.
    pub fn fail_as_victim(&mut self, wait: EndlessWait, cause: &str) -> Option<CallId> {
        if self.is_closed && self.votes.pending().next().is_none() {
            return None;
        }
        let call = self.votes.call().ok()?;
        self.votes.on_failure(call, cause).ok()?;
        self.classify_failure(call, PartFailure::transient_if(wait != EndlessWait::SiblingLock));
        self.observations.endless_wait.get_or_insert(wait);
        Some(call)
    }

    /// Returns the wait for which the scope has [failed](Self::fail_as_victim).
    #[must_use]
    pub const fn endless_wait(&self) -> Option<&EndlessWait> {
        self.observations.endless_wait.as_ref()
    }
}
