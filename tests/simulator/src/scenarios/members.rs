//! Scenarios about members: replicas join, get a vote and leave, while others crash, are cut off, or lose their disks.

use crate::actors::{initiator, participant};
use crate::chance::pick;
use crate::checkers::{Check, Violation, require};
use crate::faults::Fault;
use crate::network::Weather;
use crate::run::{converge_after, populate};
use crate::schedule::Micros;
use crate::script::ELECTION_US;
use crate::store::UnsyncedWrite;
use crate::world::{Setup, World};
use synod_coordinator_core::paxos::Slot;
use synod_coordinator_core::random::Random;
use synod_proto::ids::ReplicaId;
use synod_proto::session::MemberVerb;

/// How many runs there are, each with a seed of its own.
const SEED_COUNT: u64 = 40;

/// How long members change.
const CHANGES_US: Micros = 40_000_000;

/// How many spare machines there are beside the three founders.
const SPARE_COUNT: u8 = 3;

/// A checkpoint is due when the log has grown by so much: a replica that joins late takes one over.
const CHECKPOINT_BYTES: u64 = 256 << 10;

/// After so long, a healthy world has decided all that was in flight.
const CALM_US: Micros = 5_000_000;

/// L6, L10: nothing is decided twice, and the cluster goes on, whoever its members are.
pub(super) fn members_come_and_go() -> Check {
    (1..=SEED_COUNT).try_for_each(|seed| {
        let played = play(seed);
        played.map_err(|violation| Violation(format!("{violation} (seed {seed})")))
    })
}

fn play(seed: u64) -> Check {
    let mut setup = Setup::scripted(seed, 3);
    (setup.weather, setup.mail_us_max) = (Weather::CALM, 2_000);
    let mut world = World::with_config(setup, |config| {
        config.limits.checkpoint_bytes_min = CHECKPOINT_BYTES;
    })?;
    for _ in 0..SPARE_COUNT {
        world.add_machine();
    }
    world.attach_logs(32 << 10);
    world.run_while_not(ELECTION_US, "a first leader", |world| world.serving().is_some())?;
    populate(
        &mut world,
        (2, participant::Habits::PLAIN),
        (2, &initiator::Habits::mixed(150)),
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
                world.plan(back, Fault::Start(id));
            }
            8 => {
                let leader = world.serving();
                world.on_fault(Fault::CrashLeader(UnsyncedWrite::Kept))?;
                leader
                    .into_iter()
                    .for_each(|id| world.plan(back, Fault::Start(id)));
            }
            9 => {
                for other in world.replicas().into_iter().filter(|other| *other != id) {
                    world.on_fault(Fault::Cut(id, other))?;
                    world.on_fault(Fault::Cut(other, id))?;
                }
                world.plan(back, Fault::Mend);
            }
            10 => {
                let other = pick(&mut random, &world.replicas());
                if other != id {
                    world.on_fault(Fault::Cut(id, other))?;
                    world.plan(back, Fault::Mend);
                }
            }
            _ => wipe(&mut world, id, &mut wiped)?,
        }
    }
    world.heal()?;
    world.run_for(2 * CALM_US)?;
    // Replicas that were removed, or wait to be added, run beside the members and must disturb nobody.
    let begun = world
        .checkers
        .ballots
        .begun_between(world.now() - CALM_US, world.now());
    require(begun == 0 && world.serving().is_some(), || {
        format!("{begun} ballots were begun beside a leader")
    })?;
    world.admit_all()?;
    converge_after(&mut world, 1_000_000)
}

/// An operator's next command about a replica, whatever else is going on.
fn change(world: &mut World, random: &mut Random, id: ReplicaId) -> Check {
    world.on_fault(Fault::Start(id))?;
    let members = world.checkers.log.members();
    let verb = match () {
        () if !members.contains(id) => MemberVerb::Add,
        () if world.is_refused(id) => pick(random, &[MemberVerb::Readmit, MemberVerb::Remove]),
        () if members.learners().contains(&id) => MemberVerb::Promote,
        () => MemberVerb::Remove,
    };
    world.change_members(verb, id);
    Ok(())
}

/// A machine loses its disk: one at a time, and with no change under way, since the others must hold a majority.
fn wipe(world: &mut World, id: ReplicaId, wiped: &mut Option<ReplicaId>) -> Check {
    for one in world.replicas() {
        world.on_fault(Fault::Start(one))?;
    }
    world.on_fault(Fault::Mend)?;
    world.run_for(CALM_US)?;
    let members = world.checkers.log.members();
    let is_whole = |one: &ReplicaId| {
        let decided_up_to = world
            .status(*one)
            .map_or(Slot::ZERO, |status| status.decided_up_to);
        decided_up_to.0 + 4 > world.checkers.log.decided_up_to().0 && !world.is_refused(*one)
    };
    if wiped.is_some_and(|one| members.contains(one) && world.is_refused(one)) {
        return Ok(());
    }
    if members.voters().len() < 3 || !members.voters().iter().all(is_whole) {
        return Ok(());
    }
    *wiped = Some(id);
    world.on_fault(Fault::Wipe(id))
}
