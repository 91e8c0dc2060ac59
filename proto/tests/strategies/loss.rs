//! Strategies for the messages about a database's lost commits.

use super::{audit_info, branch, database, gtid, millis, resource, unreported};
use proptest::collection::vec;
use proptest::prelude::*;
use synod_proto::ids::ResourceId;
use synod_proto::loss::{
    DatabaseLoss, HeldOutcome, LossCommand, LossReport, LossVerdicts, LostSpan, PendingLosses, Witness,
};
use synod_proto::session::Outcome;

fn span() -> impl Strategy<Value = LostSpan> {
    (millis(), millis()).prop_map(|(from, up_to)| LostSpan { from, up_to })
}

fn outcome() -> impl Strategy<Value = Outcome> {
    prop::sample::select(&[Outcome::Committed, Outcome::Aborted])
}

pub(super) fn witnesses() -> impl Strategy<Value = Vec<(ResourceId, Witness)>> {
    let witness = (branch(), millis()).prop_map(|(branch, up_to)| Witness { branch, up_to });
    vec((resource(), witness), 0..3)
}

pub(super) fn command() -> impl Strategy<Value = LossCommand> {
    prop_oneof![
        witnesses().prop_map(LossCommand::Witness),
        (gtid(), outcome(), audit_info())
            .prop_map(|(gtid, outcome, by)| LossCommand::Resolve(gtid, outcome, by)),
        (vec((resource(), span()), 0..3), audit_info())
            .prop_map(|(losses, by)| LossCommand::Release(losses, by)),
        (branch(), resource()).prop_map(|(branch, resource)| LossCommand::Contradict(branch, resource)),
        (resource(), span()).prop_map(|(resource, span)| LossCommand::Report(resource, span)),
    ]
}

pub(super) fn report() -> impl Strategy<Value = LossReport> {
    (resource(), span(), vec(branch(), 0..3)).prop_map(|(resource, span, held)| LossReport {
        resource,
        span,
        held,
    })
}

pub(super) fn verdicts() -> impl Strategy<Value = LossVerdicts> {
    (
        resource(),
        span(),
        vec((branch(), outcome()), 0..3),
        any::<bool>(),
    )
        .prop_map(|(resource, span, verdicts, is_released)| LossVerdicts {
            resource,
            span,
            verdicts,
            is_released,
        })
}

pub(super) fn held_outcome() -> impl Strategy<Value = HeldOutcome> {
    prop_oneof![
        Just(HeldOutcome::Undecided),
        any::<u32>().prop_map(|branch_count| HeldOutcome::Committed { branch_count }),
        Just(HeldOutcome::Expired),
    ]
}

pub(super) fn pending() -> impl Strategy<Value = PendingLosses> {
    let loss = (database(), span()).prop_map(|(database, span)| DatabaseLoss { database, span });
    (vec(loss, 0..3), vec(unreported(), 0..3))
        .prop_map(|(losses, unreported)| PendingLosses { losses, unreported })
}
