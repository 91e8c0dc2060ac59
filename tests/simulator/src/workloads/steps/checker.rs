//! The final check of the step workload: compares what the provider received with the log.

use crate::actors::service::{StepHistory, StepRecord};
use crate::checkers::{CheckKind, require};
use std::collections::BTreeSet;
use synod_participant_core::step::Phase::{Cancel, Confirm, Try};
use synod_participant_core::step::StepId;
use synod_proto::ids::{BranchId, ResourceId};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BranchFate {
    /// The commit record names the branch.
    Committed,
    /// No commit record names it.
    Aborted,
    /// The commit record names it, but an operator rolled it back. Its steps are then cancelled.
    RolledBackManually,
}

type Step<'a> = (&'a StepId, &'a StepRecord);

pub(super) fn check(
    history: &StepHistory,
    fate_of: impl Fn(ResourceId, BranchId) -> BranchFate,
) -> CheckKind {
    let repeated = history.repeated_id;
    require(repeated.is_none(), || {
        format!("two steps have the id {repeated:?}")
    })?;
    let mut keys = BTreeSet::new();
    for (id, step) in &history.steps {
        let require_that = |holds, defect| require(holds, || format!("step {id} {defect}: {step:?}"));
        let has_new_keys = [Try, Confirm, Cancel].map(|phase| keys.insert(id.idempotency_key(phase)));
        require_that(has_new_keys == [true; 3], "repeats an idempotency key")?;

        let fate = fate_of(step.resource, step.branch);
        let is_named = |branch: &BranchId| fate_of(step.resource, *branch) != BranchFate::Aborted;
        if step.scope_branches.iter().any(is_named) && (step.is_required || step.has_succeeded) {
            let is_included = step.has_succeeded && fate != BranchFate::Aborted;
            require_that(is_included, "is missing from the commit of its scope")?;
        }

        let (expected, opposite, defect) = match step.has_succeeded && fate == BranchFate::Committed {
            true => (Confirm, Cancel, "was cancelled although it is committed"),
            false => (Cancel, Confirm, "was confirmed although it is not committed"),
        };
        require_that(step.received_at(opposite).is_none(), defect)?;
        let may_have_started = step.was_tried || step.inserted_at.is_some();
        require_that(
            !may_have_started || step.accepted_at(expected).is_some(),
            "was neither confirmed nor cancelled",
        )?;
    }
    ordered_cancels(history).try_for_each(|((first_id, first), (second_id, second))| {
        require(second.accepted_at(Cancel) < first.received_at(Cancel), || {
            format!("step {first_id} was cancelled before the later step {second_id}: {first:?}, {second:?}")
        })
    })
}

/// Returns the coverage points that only the whole history shows, once per occurrence.
pub(super) fn coverage(history: &StepHistory) -> impl Iterator<Item = &'static str> {
    let ordered =
        ordered_cancels(history).map(|((first, _), (second, _))| match first.branch == second.branch {
            true => "cancels ordered within a branch",
            false => "cancels ordered across branches",
        });
    let excluded = pairs(history)
        .filter(|((_, one), (_, other))| one.received_at(Cancel).and(other.received_at(Confirm)).is_some())
        .map(|_| "cancelled although the transaction committed");
    ordered.chain(excluded)
}

/// B22: returns the pairs of cancelled steps of one transaction and database in which the provider must accept the
/// second's cancel before it receives the first's. That applies if the second's intent was committed after the first's,
/// and before any canceller selected the first. A step that begins later cannot hold a cancel back.
fn ordered_cancels(history: &StepHistory) -> impl Iterator<Item = (Step<'_>, Step<'_>)> {
    pairs(history).filter(|((_, first), (_, second))| {
        first.resource == second.resource
            && first
                .received_at(Cancel)
                .and(second.received_at(Cancel))
                .is_some()
            && first.inserted_at.is_some()
            && first.inserted_at < second.inserted_at
            && second.inserted_at < first.selected_at
    })
}

/// Returns every pair of steps of one transaction, in both orders.
fn pairs(history: &StepHistory) -> impl Iterator<Item = (Step<'_>, Step<'_>)> {
    history.steps.iter().flat_map(|one| {
        let gtid = one.0.branch.gtid;
        let others = history.steps.iter().filter(move |(id, _)| id.branch.gtid == gtid);
        others.map(move |other| (one, other))
    })
}
