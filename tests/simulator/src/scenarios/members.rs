//! Membership scenarios: replicas join, are promoted and leave, while others crash, are partitioned or lose
//! their disks.

use crate::actors::{initiator, participant};
use crate::checkers::{CheckKind, Violation, require};
use crate::disk_model::UnsyncedWrite;
use crate::faults::Fault;
use crate::network::NetworkConditions;
use crate::rng::pick;
use crate::run::{converge_after, populate};
use crate::schedule::Micros;
use crate::script::ELECTION_US;
use crate::world::{World, WorldSetup};
use synod_coordinator_core::paxos::Slot;
use synod_coordinator_core::random::Random;
use synod_proto::ids::ReplicaId;
use synod_proto::session::MemberAction;

/// Number of runs, each with its own seed.
const SEED_COUNT: u64 = 40;

/// Duration of the phase with membership changes.
const CHANGES_US: Micros = 40_000_000;

/// Number of spare machines in addition to the three initial members.
const SPARE_COUNT: u8 = 3;

/// Log growth that triggers a checkpoint, small enough that a replica that joins late installs a snapshot.
const CHECKPOINT_BYTES: u64 = 256 << 10;

/// Time within which a healthy world decides everything in flight.
const RECOVERY_US: Micros = 5_000_000;

/// L6, L10: no slot is decided twice, and the cluster stays live through membership changes.
pub(super) fn membership_churn() -> CheckKind {
    (1..=SEED_COUNT).try_for_each(|seed| {
        let played = run_seed(seed);
        played.map_err(|violation| Violation(format!("{violation} (seed {seed})")))
    })
}

fn run_seed(seed: u64) -> CheckKind {
    let mut setup = WorldSetup::scripted(seed, 3);
    (setup.peer_network, setup.max_input_delay_us) = (NetworkConditions::HEALTHY, 2_000);
    let mut world = World::with_config(setup, |config| {
        config.limits.min_checkpoint_bytes = CHECKPOINT_BYTES;
    })?;
    for _ in 0..SPARE_COUNT {
        world.add_machine();
    }
    world.attach_logs(32 << 10);
    world.wait_until(ELECTION_US, "an initial leader", |world| {
        world.serving().is_some()
    })?;
    populate(
        &mut world,
        (2, participant::ParticipantProfile::PLAIN),
        (2, &initiator::InitiatorProfile::mixed(150)),
    );
    let mut random = Random::new(seed);
    let mut wiped = None;
    let end = world.now() + CHANGES_US;
    while world.now() < end {
        world.run_for(random.between(50_000, 1_500_000))?;
        let id = pick(&mut random, &world.replicas());
        let back = world.now() + random.between(10_000, 2_000_000);
        match random.between(0, 11) {
            0..=6 => change(&mut world, &mut random, id)?,
            7 => {
                world.on_fault(Fault::Crash(id, UnsyncedWrite::Lost))?;
                world.schedule_fault(back, Fault::Start(id));
            }
            8 => {
                let leader = world.serving();
                world.on_fault(Fault::CrashLeader(UnsyncedWrite::Kept))?;
                leader
                    .into_iter()
                    .for_each(|id| world.schedule_fault(back, Fault::Start(id)));
            }
            9 => {
                for other in world.replicas().into_iter().filter(|other| *other != id) {
                    world.on_fault(Fault::Cut(id, other))?;
                    world.on_fault(Fault::Cut(other, id))?;
                }
                world.schedule_fault(back, Fault::Heal);
            }
            10 => {
                let other = pick(&mut random, &world.replicas());
                if other != id {
                    world.on_fault(Fault::Cut(id, other))?;
                    world.schedule_fault(back, Fault::Heal);
                }
            }
            _ => wipe(&mut world, id, &mut wiped)?,
        }
    }
    world.heal()?;
    world.run_for(2 * RECOVERY_US)?;
    // Replicas that were removed or are waiting to be added keep running, and must not disrupt the members.
    let begun = world
        .checkers
        .ballots
        .begun_between(world.now() - RECOVERY_US, world.now());
    require(begun == 0 && world.serving().is_some(), || {
        format!("{begun} ballots were started in a cluster that should have a stable leader")
    })?;
    world.admit_all()?;
    converge_after(&mut world, 1_000_000)
}

/// Issues the operator's next command for a replica, regardless of ongoing faults.
fn change(world: &mut World, random: &mut Random, id: ReplicaId) -> CheckKind {
    world.on_fault(Fault::Start(id))?;
    let members = world.checkers.log.members();
    let action = match () {
        () if !members.contains(id) => MemberAction::Add,
        () if world.is_rejected(id) => pick(random, &[MemberAction::Readmit, MemberAction::Remove]),
        () if members.learners().contains(&id) => MemberAction::Promote,
        () => MemberAction::Remove,
    };
    world.change_members(action, id);
    Ok(())
}

/// Wipes a machine's disk, but only one at a time and with no membership change in progress, since the others
/// must form a majority.
fn wipe(world: &mut World, id: ReplicaId, wiped: &mut Option<ReplicaId>) -> CheckKind {
    for one in world.replicas() {
        world.on_fault(Fault::Start(one))?;
    }
    world.on_fault(Fault::Heal)?;
    world.run_for(RECOVERY_US)?;
    let members = world.checkers.log.members();
    let is_whole = |one: &ReplicaId| {
        let decided_up_to = world
            .status(*one)
            .map_or(Slot::ZERO, |status| status.decided_up_to);
        decided_up_to.0 + 4 > world.checkers.log.decided_up_to().0 && !world.is_rejected(*one)
    };
    if wiped.is_some_and(|one| members.contains(one) && world.is_rejected(one)) {
        return Ok(());
    }
    if members.voters().len() < 3 || !members.voters().iter().all(is_whole) {
        return Ok(());
    }
    *wiped = Some(id);
    world.on_fault(Fault::Wipe(id))
}
