//! Machines that are slower than the timeouts allow for. The timeouts grow until the cluster is stable, and decay
//! once the machines have recovered (L11).

use crate::bank::add_service;
use synod_coordinator_core::replica::Timing;
use synod_simulator::checkers::{CheckKind, Violation};
use synod_simulator::disk_model::UnsyncedWrite;
use synod_simulator::faults::Fault;
use synod_simulator::run::{converge_after, resource};
use synod_simulator::script::{ELECTION_US, started};
use synod_simulator::world::{World, WorldSetup};

const MINUTE_US: u64 = 60_000_000;

/// Silences the leader, so that only a timeout reveals its failure, and restarts it. Returns the time until its successor began
/// a ballot.
fn fail_over(world: &mut World) -> Result<u64, Violation> {
    let (leader, from) = (world.serving().expect("a leader"), world.now());
    world.on_fault(Fault::Pause(leader, MINUTE_US))?;
    world.wait_until(2 * ELECTION_US, "a ballot", |world| {
        world.checkers.ballots.begun_between(from, world.now() + 1) > 0
    })?;
    let elapsed_us = world.now() - from;
    world.on_fault(Fault::Crash(leader, UnsyncedWrite::Kept))?;
    world.wait_until(2 * ELECTION_US, "a leader", |world| world.serving().is_some())?;
    world.on_fault(Fault::Start(leader))?;
    world.run_for(1_500_000)?;
    Ok(elapsed_us)
}

fn assert_fast_failover(world: &mut World) -> CheckKind {
    let elapsed_us = fail_over(world)?;
    let limit_us = Timing::default().max_election_timeout_us + 10_000;
    assert!(elapsed_us <= limit_us, "the failover took {elapsed_us} us");
    Ok(())
}

/// Pauses one replica after the other, or all at once, every 5 s. Returns the number of ballots.
fn stall(world: &mut World, length_us: u64, pause_us: u64, is_shared: bool) -> Result<usize, Violation> {
    let from = world.now();
    for turn in 0..length_us / 5_000_000 {
        for replica in world.replicas() {
            if is_shared || u64::from(replica.0) % 3 == turn % 3 {
                world.on_fault(Fault::Pause(replica, pause_us))?;
            }
        }
        world.run_for(5_000_000)?;
    }
    Ok(world.checkers.ballots.begun_between(from, world.now()))
}

#[test] // Covers A21, L11.
fn elections_stop_on_slow_machines_and_the_timeouts_decay_afterwards() -> CheckKind {
    for (seed, pause_us, is_shared) in [(1, 700_000, false), (2, 700_000, true), (3, 1_500_000, false)] {
        let (mut world, _) = started(WorldSetup::scripted(seed, 3), 1)?;
        assert_ne!(stall(&mut world, MINUTE_US, pause_us, is_shared)?, 0);
        let ballots = stall(&mut world, 4 * MINUTE_US, pause_us, is_shared)?;
        assert_eq!(ballots, 0, "seed {seed}");
        world.run_for(3 * MINUTE_US)?;
        assert_fast_failover(&mut world)?;
        converge_after(&mut world, 1_000_000)?;
    }
    Ok(())
}

/// Phase 1 takes two syncs, which together exceed the configured election timeout.
#[test] // Covers L11.
fn leader_is_elected_on_slow_disks() -> CheckKind {
    let (mut world, _) = started(WorldSetup::scripted(4, 3), 1)?;
    for replica in world.replicas() {
        world.on_fault(Fault::SlowDisk(replica, 600_000))?;
    }
    world.on_fault(Fault::CrashLeader(UnsyncedWrite::Kept))?;
    world.wait_until(MINUTE_US / 2, "a leader", |world| world.serving().is_some())
}

#[test] // Covers L11.
fn timeouts_are_capped() -> CheckKind {
    let (mut world, _) = started(WorldSetup::scripted(5, 3), 1)?;
    for _ in 0..10 {
        world.on_fault(Fault::Pause(world.serving().expect("a leader"), 5_000_000))?;
        world.run_for(7_000_000)?;
    }
    let elapsed_us = fail_over(&mut world)?;
    assert!((1_900_000..4_100_000).contains(&elapsed_us), "{elapsed_us} us");
    Ok(())
}

#[test] // Covers L11.
fn crashes_do_not_slow_down_failovers() -> CheckKind {
    let (mut world, _) = started(WorldSetup::scripted(6, 3), 1)?;
    (0..30).try_for_each(|_| assert_fast_failover(&mut world))
}

/// A round trip takes longer than the initial attach timeout.
#[test] // Covers L11.
fn session_attaches_to_slow_replicas() -> CheckKind {
    let mut setup = WorldSetup::scripted(7, 3);
    setup.client_network.delay_us = (1_500_000, 1_500_000);
    let mut world = World::new(setup)?;
    add_service(&mut world, resource(0), 0);
    world.wait_until(MINUTE_US / 2, "the database is attached", |world| {
        world.checkers.log.reference().databases().contains(resource(0))
    })
}
