//! Failover scenarios (L12): a leader that has exited is replaced at once, and one that is running keeps its office.

use crate::checkers::{CheckKind, Violation, require};
use crate::disk_model::UnsyncedWrite;
use crate::faults::Fault;
use crate::faults::closed_links::Redial;
use crate::rng::pick;
use crate::schedule::Micros;
use crate::script::started;
use crate::world::{World, WorldSetup};
use synod_coordinator_core::random::Random;
use synod_proto::ids::ReplicaId;

const SEED_COUNT: u64 = 10;

/// A fifth of the shortest election timeout.
const FAILOVER_US: Micros = 50_000;

/// Twice the longest time that the transport waits before it dials again.
const MAX_RECONNECT_US: Micros = 100_000;

/// Runs `play` with the leader and its followers, in clusters of three and five replicas.
fn in_each_cluster(
    play: impl Fn(&mut World, &mut Random, ReplicaId, &[ReplicaId]) -> CheckKind,
) -> CheckKind {
    for (seed, replica_count) in (1..=SEED_COUNT).flat_map(|seed| [(seed, 3), (seed, 5)]) {
        let (mut world, _) = started(WorldSetup::scripted(seed, replica_count), 1)?;
        let leader = world.serving().expect("a leader is serving");
        let mut followers = world.replicas();
        followers.retain(|one| *one != leader);
        play(&mut world, &mut Random::new(seed), leader, &followers)
            .map_err(|violation| Violation(format!("{violation} (seed {seed}, {replica_count} replicas)")))?;
    }
    Ok(())
}

fn require_ballots(world: &World, since: Micros, expected: usize) -> CheckKind {
    let count = world.checkers.ballots.begun_between(since, world.now());
    require(count == expected, || {
        format!("{count} ballots were started instead of {expected}")
    })
}

/// The successor serves within milliseconds, and no two candidates collide. With five replicas, a follower exits too.
pub(super) fn leader_exits() -> CheckKind {
    in_each_cluster(|world, random, leader, followers| {
        if followers.len() > 2 {
            world.on_fault(Fault::Crash(pick(random, followers), UnsyncedWrite::Kept))?;
        }
        world.run_for(random.between(0, FAILOVER_US))?;
        let exited_at = world.now();
        world.on_fault(Fault::Crash(leader, UnsyncedWrite::Kept))?;
        world.wait_until(FAILOVER_US, "the next leader", |world| world.serving().is_some())?;
        world.run_for(1_000_000)?;
        require_ballots(world, exited_at, 1)
    })
}

/// All of the leader's connections close again and again. A minority of the followers is even refused when it dials again.
pub(super) fn connections_of_a_healthy_leader_close() -> CheckKind {
    in_each_cluster(|world, random, leader, followers| {
        let began_at = world.now();
        for round in 0..20 {
            let refused_count = round % 2 * followers.len() / 2;
            let first = round / 2;
            for (index, follower) in followers
                .iter()
                .cycle()
                .skip(first)
                .take(followers.len())
                .enumerate()
            {
                let redial = if index < refused_count {
                    Redial::Refused
                } else {
                    Redial::Accepted
                };
                let closed_us = random.between(1_000, MAX_RECONNECT_US);
                world.on_fault(Fault::CloseLink(leader, *follower, redial, closed_us))?;
            }
            world.run_for(MAX_RECONNECT_US + random.between(10_000, 300_000))?;
        }
        require_ballots(world, began_at, 0)?;
        require(world.serving() == Some(leader), || {
            format!("replica {leader} no longer leads")
        })
    })
}
