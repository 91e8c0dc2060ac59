//! Step scenarios, with the bank's services.

use crate::actors::ActorId;
use crate::actors::databases::RowState;
use crate::actors::service::StepRecord;
use crate::checkers::{CheckKind, require};
use crate::clocks::true_wall;
use crate::faults::Fault;
use crate::run::converge_after;
use crate::workloads::bank::BankWorkload;
use crate::workloads::messages::MessagingWorkload;
use crate::workloads::steps::StepWorkload;
use crate::world::{World, WorldSetup};
use synod_participant_core::step::{Phase, StepId};
use synod_proto::limits::DEFAULT_WATERMARK_LAG_MS;

const SERVICE_COUNT: u32 = 2;

/// T9: the services stay down until the coordinator has forgotten the finished outcomes. A step whose commit they had
/// not applied is then confirmed, and one whose branch was not prepared is cancelled.
pub(super) fn steps_return_after_watermark() -> CheckKind {
    let mut world = World::new(WorldSetup::scripted(41, 3))?;
    let mut bank = BankWorkload::scripted(41, SERVICE_COUNT, (200, 400_000), None);
    let messages = MessagingWorkload::between(&mut bank, 0);
    let steps = StepWorkload::within(&mut bank, 0);
    let history = steps.history();
    world.add_workload(Box::new(bank));
    world.add_workload(Box::new(steps));
    world.add_workload(Box::new(messages));

    // Finds a successful step that is not finished, and whose intent is taken by a branch in this state. That may be the
    // application's branch, in which case the one in the step's id never gets a state.
    let find = |world: &World, state: Option<RowState>| {
        let is_match = |(id, step): &(&StepId, &StepRecord)| {
            let named = world.checkers.outcomes.committed_branches(id.branch.gtid);
            let mut named = named.unwrap_or_default().iter();
            step.has_succeeded
                && world.databases.state(step.resource, step.branch) == state
                && match state {
                    Some(_) => named.any(|named| named.execution == step.branch.execution),
                    None => step.selected_at.is_none(),
                }
        };
        history.borrow().steps.iter().find(is_match).map(|(id, _)| *id)
    };
    let unfinished = |world: &World| find(world, Some(RowState::Prepared)).zip(find(world, None));
    world.wait_until(40_000_000, "a committed and an unprepared step", |world| {
        unfinished(world).is_some()
    })?;
    let (committed, unprepared) = unfinished(&world).expect("the wait has succeeded");

    let (stopped_at, down_us) = (
        true_wall(world.now()),
        (DEFAULT_WATERMARK_LAG_MS + 30_000) * 1_000,
    );
    for service in (0..=SERVICE_COUNT).map(ActorId) {
        world.on_fault(Fault::CrashActor(service))?;
        world.on_fault(Fault::PauseActor(service, down_us))?;
    }
    world.run_for(down_us - 1)?;
    let has_received = |id, phase| history.borrow().steps[&id].received_at(phase).is_some();
    let finished = || {
        [
            has_received(committed, Phase::Confirm),
            has_received(unprepared, Phase::Cancel),
        ]
    };
    let is_passed = world.checkers.log.reference().watermark() > stopped_at;
    require(is_passed && finished() == [false; 2], || {
        "scenario precondition failed: the watermark has not passed two unfinished steps".to_string()
    })?;

    converge_after(&mut world, 1_000_000)?;
    require(finished() == [true; 2], || {
        format!("step {committed} was not confirmed, or step {unprepared} was not cancelled")
    })
}
