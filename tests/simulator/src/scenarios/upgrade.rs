//! Scenarios about an upgrade: some replicas run a newer program than others, and crash or are cut off as ever.

use crate::actors::{initiator, participant};
use crate::chance::pick;
use crate::checkers::{Check, Violation, require};
use crate::faults::Fault;
use crate::network::Weather;
use crate::run::{converge_after, populate};
use crate::schedule::Micros;
use crate::script::ELECTION_US;
use crate::store::UnsyncedWrite;
use crate::world::{Setup, TEST_VERSION, World};
use synod_coordinator_core::random::Random;
use synod_proto::ids::ReplicaId;
use synod_proto::version::ProtocolVersion;

/// How many runs there are, each with a seed of its own.
const SEED_COUNT: u64 = 10;

/// How many times a replica is started with another program, before all have the newer one.
const CHANGE_COUNT: u64 = 4;

/// How long no fault strikes after each change: longer than a leader waits before it raises the log's version.
const CALM_US: Micros = 70_000_000;

/// A checkpoint is due when the log has grown by so much: it is read by whatever program comes next.
const CHECKPOINT_BYTES: u64 = 128 << 10;

/// The newest version that the older programs know.
const OLDER: ProtocolVersion = ProtocolVersion::NEWEST;

/// J9: while one replica runs the older program, the log holds nothing that this program does not know, and each
/// replica may go back. Then the log's version is raised.
pub(super) fn upgraded_one_after_the_other() -> Check {
    (1..=SEED_COUNT).try_for_each(|seed| {
        let played = play(seed);
        played.map_err(|violation| Violation(format!("{violation} (seed {seed})")))
    })
}

fn play(seed: u64) -> Check {
    let mut setup = Setup::scripted(seed, 3);
    (setup.weather, setup.mail_us_max) = (Weather::CALM, 2_000);
    let mut world = World::with_config(setup, |config| {
        config.newest_version = OLDER;
        config.limits.checkpoint_bytes_min = CHECKPOINT_BYTES;
    })?;
    world.attach_logs(32 << 10);
    world.run_while_not(ELECTION_US, "a first leader", |world| world.serving().is_some())?;
    // There is always something to decide.
    let habits = initiator::Habits {
        pause_us: (10_000, 1_500_000),
        ..initiator::Habits::mixed(1_000)
    };
    populate(&mut world, (2, participant::Habits::PLAIN), (1, &habits));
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
        replace_program(&mut world, &mut random, id, version)?;
    }
    for id in others.into_iter().chain([last]) {
        let version = world.checkers.log.reference().version();
        require(version == OLDER, || {
            format!("the log has reached version {version} before replica {id} knows it")
        })?;
        replace_program(&mut world, &mut random, id, TEST_VERSION)?;
    }
    let version = world.checkers.log.reference().version();
    require(version == TEST_VERSION, || {
        format!("all replicas are upgraded, and the log stays at version {version}")
    })?;
    converge_after(&mut world, 1_000_000)
}

/// Stops a replica and starts it with another program, while other things go wrong; then there is calm.
fn replace_program(world: &mut World, random: &mut Random, id: ReplicaId, version: ProtocolVersion) -> Check {
    world.on_fault(Fault::Crash(id, UnsyncedWrite::Lost))?;
    let host = world.hosts.get_mut(&id).expect("a replica of this world");
    host.config.newest_version = version;
    world.plan(world.now() + random.between(10_000, 2_000_000), Fault::Start(id));
    for _ in 0..random.between(0, 5) {
        world.run_for(random.between(50_000, 1_500_000))?;
        let (one, other) = (pick(random, &world.replicas()), pick(random, &world.replicas()));
        let back = world.now() + random.between(10_000, 2_000_000);
        match random.between(0, 2) {
            0 => {
                world.on_fault(Fault::Crash(one, UnsyncedWrite::Kept))?;
                world.plan(back, Fault::Start(one));
            }
            1 => world.on_fault(Fault::Pause(one, 1_000_000))?,
            _ if one != other => {
                world.on_fault(Fault::Cut(one, other))?;
                world.plan(back, Fault::Mend);
            }
            _ => {}
        }
    }
    world.run_for(2_000_000)?;
    world.heal()?;
    world.run_for(CALM_US)
}
