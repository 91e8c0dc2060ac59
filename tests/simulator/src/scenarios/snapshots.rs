//! Snapshot transfers that take longer than an election timeout.

use crate::actors::{initiator, participant};
use crate::checkers::{CheckKind, Violation};
use crate::disk_model::UnsyncedWrite;
use crate::faults::Fault;
use crate::network::NetworkConditions;
use crate::run::populate;
use crate::schedule::Micros;
use crate::script::ELECTION_US;
use crate::world::{World, WorldSetup};
use synod_coordinator_core::replica::MemberRole;
use synod_proto::session::MemberAction;

/// Log growth that triggers a checkpoint.
const CHECKPOINT_BYTES: u64 = 128 << 10;

/// Duration of the load that the learner misses. It leaves a checkpoint of several dozen chunks.
const LOAD_US: Micros = 40_000_000;

/// Time limit for the transfer, including the retries of lost chunks.
const TRANSFER_US: Micros = 60_000_000;

/// L8: a learner that was removed while it was down receives no heartbeats, and still completes a snapshot
/// transfer. Another peer's checkpoint must not restart the transfer, and a lost chunk must not stall it.
pub(super) fn snapshot_without_leader() -> CheckKind {
    let cases = [
        ("different checkpoints", 20 << 10, 0),
        ("lost chunks", 0, 100_000),
    ];
    cases.into_iter().try_for_each(|(name, stagger_bytes, loss_ppm)| {
        run_case(stagger_bytes, loss_ppm).map_err(|violation| Violation(format!("{violation} ({name})")))
    })
}

/// The checkpoint intervals of consecutive replicas differ by `stagger_bytes`.
fn run_case(stagger_bytes: u64, loss_ppm: u64) -> CheckKind {
    let mut world = World::with_config(WorldSetup::scripted(1, 3), |config| {
        config.limits.min_checkpoint_bytes = CHECKPOINT_BYTES + stagger_bytes * u64::from(config.replica.0);
        config.limits.max_retained_bytes = 0;
    })?;
    let learner = world.add_machine();
    world.attach_logs(32 << 10);
    world.on_fault(Fault::Start(learner))?;
    world.run_for(2 * ELECTION_US)?;
    world.change_members(MemberAction::Add, learner);
    let is_learner = |world: &World| {
        let mut members = world
            .status(learner)
            .into_iter()
            .flat_map(|status| status.members);
        members.any(|member| (member.replica, member.role) == (learner, MemberRole::Learner))
    };
    world.wait_until(ELECTION_US, "the learner has joined", is_learner)?;
    let load = initiator::InitiatorProfile::mixed(150);
    populate(
        &mut world,
        (2, participant::ParticipantProfile::PLAIN),
        (4, &load),
    );
    world.run_for(ELECTION_US)?;

    world.on_fault(Fault::Crash(learner, UnsyncedWrite::Kept))?;
    world.change_members(MemberAction::Remove, learner);
    world.run_for(LOAD_US)?;

    world.on_fault(Fault::Network(NetworkConditions {
        delay_us: (40_000, 50_000),
        loss_ppm,
        ..NetworkConditions::HEALTHY
    }))?;
    world.on_fault(Fault::Start(learner))?;
    world.wait_until(ELECTION_US, "the learner has restarted", is_learner)?;
    world.wait_until(TRANSFER_US, "the learner knows of its removal", |world| {
        !is_learner(world)
    })
}
