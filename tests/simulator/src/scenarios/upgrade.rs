//! Rolling upgrade scenarios: some replicas run a newer binary than others, under the usual crashes and
//! partitions.

use crate::actors::{initiator, participant};
use crate::checkers::{CheckKind, Violation, require};
use crate::disk_model::UnsyncedWrite;
use crate::faults::Fault;
use crate::network::NetworkConditions;
use crate::rng::pick;
use crate::run::{converge_after, populate};
use crate::schedule::Micros;
use crate::script::ELECTION_US;
use crate::world::{TEST_VERSION, World, WorldSetup};
use synod_coordinator_core::random::Random;
use synod_proto::ids::ReplicaId;
use synod_proto::version::ProtocolVersion;

/// Number of runs, each with its own seed.
const SEED_COUNT: u64 = 10;

/// Number of times that a replica is restarted with a different binary before all are upgraded.
const CHANGE_COUNT: u64 = 4;

/// Fault-free period after each change; longer than a leader waits before it raises the log's protocol
/// version.
const RECOVERY_US: Micros = 70_000_000;

/// Log growth that triggers a checkpoint, which the next binary then has to read.
const CHECKPOINT_BYTES: u64 = 128 << 10;

/// The newest version that the older binary supports.
const OLDER: ProtocolVersion = ProtocolVersion::NEWEST;

/// J9: while any replica runs the older binary, the log contains nothing that this binary does not support,
/// and every replica can be downgraded. Only then is the log's protocol version raised.
pub(super) fn rolling_upgrade() -> CheckKind {
    (1..=SEED_COUNT).try_for_each(|seed| {
        let played = run_seed(seed);
        played.map_err(|violation| Violation(format!("{violation} (seed {seed})")))
    })
}

fn run_seed(seed: u64) -> CheckKind {
    let mut setup = WorldSetup::scripted(seed, 3);
    (setup.peer_network, setup.max_input_delay_us) = (NetworkConditions::HEALTHY, 2_000);
    let mut world = World::with_config(setup, |config| {
        config.newest_version = OLDER;
        config.limits.min_checkpoint_bytes = CHECKPOINT_BYTES;
    })?;
    world.attach_logs(32 << 10);
    world.wait_until(ELECTION_US, "an initial leader", |world| {
        world.serving().is_some()
    })?;
    // Keep proposals coming throughout the run.
    let profile = initiator::InitiatorProfile {
        pause_us: (10_000, 1_500_000),
        ..initiator::InitiatorProfile::mixed(1_000)
    };
    populate(
        &mut world,
        (2, participant::ParticipantProfile::PLAIN),
        (1, &profile),
    );
    let mut random = Random::new(seed);
    let last = pick(&mut random, &world.replicas());
    let others = world.replicas().into_iter().filter(|id| *id != last);
    let others: Vec<ReplicaId> = others.collect();
    for _ in 0..CHANGE_COUNT {
        let id = pick(&mut random, &others);
        let version = match world.hosts[&id].config.newest_version {
            OLDER => TEST_VERSION,
            _ => OLDER,
        };
        replace_binary(&mut world, &mut random, id, version)?;
    }
    for id in others.into_iter().chain([last]) {
        let version = world.checkers.log.reference().version();
        require(version == OLDER, || {
            format!("the log reached version {version} before replica {id} supports it")
        })?;
        replace_binary(&mut world, &mut random, id, TEST_VERSION)?;
    }
    let version = world.checkers.log.reference().version();
    require(version == TEST_VERSION, || {
        format!("all replicas are upgraded, but the log is still at version {version}")
    })?;
    converge_after(&mut world, 1_000_000)
}

/// Restarts a replica with a different binary while other faults occur, then runs without faults.
fn replace_binary(
    world: &mut World,
    random: &mut Random,
    id: ReplicaId,
    version: ProtocolVersion,
) -> CheckKind {
    world.on_fault(Fault::Crash(id, UnsyncedWrite::Lost))?;
    let host = world.hosts.get_mut(&id).expect("the replica exists");
    host.config.newest_version = version;
    world.schedule_fault(world.now() + random.between(10_000, 2_000_000), Fault::Start(id));
    for _ in 0..random.between(0, 5) {
        world.run_for(random.between(50_000, 1_500_000))?;
        let (one, other) = (pick(random, &world.replicas()), pick(random, &world.replicas()));
        let back = world.now() + random.between(10_000, 2_000_000);
        match random.between(0, 2) {
            0 => {
                world.on_fault(Fault::Crash(one, UnsyncedWrite::Kept))?;
                world.schedule_fault(back, Fault::Start(one));
            }
            1 => world.on_fault(Fault::Pause(one, 1_000_000))?,
            _ if one != other => {
                world.on_fault(Fault::Cut(one, other))?;
                world.schedule_fault(back, Fault::Heal);
            }
            _ => {}
        }
    }
    world.run_for(2_000_000)?;
    world.heal()?;
    world.run_for(RECOVERY_US)
}
