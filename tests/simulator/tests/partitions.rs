//! Partial partitions in which other protocols livelock in elections or never elect a leader (Ng, Haridi and
//! Carbone, *Omni-Paxos: Breaking the Barriers of Partial Connectivity*, EuroSys 2023, figure 1 and section
//! 2), and replicas that were unavailable.

use synod_coordinator_core::replica::{RoleName, Timing};
use synod_proto::ids::ReplicaId;
use synod_simulator::actors::ActorId;
use synod_simulator::actors::initiator::{Initiator, InitiatorProfile};
use synod_simulator::checkers::CheckKind;
use synod_simulator::disk_model::UnsyncedWrite;
use synod_simulator::faults::client_links::LinkDirection;
use synod_simulator::faults::{Fault, topology};
use synod_simulator::run::{MAX_BALLOTS_PER_MINUTE, converge_after};
use synod_simulator::script::{ELECTION_US, started, started_with};
use synod_simulator::world::{World, WorldSetup};

/// Adds an initiator that runs twenty to thirty transactions per second indefinitely.
fn add_load(world: &mut World, participants: &[ActorId]) {
    let profile = InitiatorProfile {
        transaction_count: u64::MAX / 2,
        pause_us: (30_000, 50_000),
        ..InitiatorProfile::single()
    };
    let replicas = world.replicas();
    world.add_actor(Initiator::new(replicas, participants.to_vec(), profile));
}

/// Renumbers a topology so that `leader` is its replica 1 and `hub` its replica 2.
fn assign_topology(world: &World, leader: ReplicaId, hub: ReplicaId, links: &[(u8, u8)]) -> Fault {
    let mut roles = vec![leader, hub];
    roles.extend(
        world
            .replicas()
            .into_iter()
            .filter(|one| *one != leader && *one != hub),
    );
    let links: Vec<(u8, u8)> = links
        .iter()
        .map(|(a, b)| (roles[usize::from(*a) - 1].0, roles[usize::from(*b) - 1].0))
        .collect();
    Fault::Topology(topology(&links))
}

fn other_than(world: &World, not: ReplicaId) -> ReplicaId {
    world
        .replicas()
        .into_iter()
        .find(|one| *one != not)
        .expect("more than one replica")
}

/// Checks that the log grows by ten slots within a few seconds, and that few ballots start within a minute.
fn check_stable_progress(world: &mut World) -> CheckKind {
    let (began_at, from) = (world.now(), world.checkers.log.decided_up_to());
    world.wait_until(3 * ELECTION_US, "decisions", |world| {
        world.checkers.log.decided_up_to().0 >= from.0 + 10
    })?;
    world.run_until(began_at + 60_000_000)?;
    let ballots = world
        .checkers
        .ballots
        .begun_between(began_at, began_at + 60_000_000);
    let slots = world.checkers.log.decided_up_to().0 - from.0;
    assert!(ballots <= MAX_BALLOTS_PER_MINUTE, "{ballots} ballots in a minute");
    assert!(slots > 500, "only {slots} slots in a minute");
    Ok(())
}

/// Figure 1a, quorum loss: the leader and all other replicas reach only the hub. The leader has lost its
/// quorum but still reaches the hub, the only replica that could replace it.
#[test]
fn quorum_loss_hub_replaces_reachable_leader() -> CheckKind {
    let (mut world, participants) = started(WorldSetup::scripted(1, 5), 2)?;
    add_load(&mut world, &participants);
    let leader = world.serving().expect("a leader");
    let hub = other_than(&world, leader);
    world.on_fault(assign_topology(
        &world,
        leader,
        hub,
        &[(2, 1), (2, 3), (2, 4), (2, 5)],
    ))?;
    check_stable_progress(&mut world)?;
    assert_eq!(world.serving(), Some(hub));
    converge_after(&mut world, 1_000_000)
}

/// Figure 1b, constrained election: only a lagging replica reaches a quorum, so a protocol that requires
/// candidates to have an up-to-date log elects no leader. Here that replica wins and catches up first (L5).
#[test]
fn constrained_election_a_lagging_replica_wins_and_catches_up() -> CheckKind {
    let (mut world, participants) = started(WorldSetup::scripted(2, 5), 2)?;
    add_load(&mut world, &participants);
    let leader = world.serving().expect("a leader");
    let hub = other_than(&world, leader);
    let without_hub = [(1, 3), (1, 4), (1, 5), (3, 4), (3, 5), (4, 5)];
    world.on_fault(assign_topology(&world, leader, hub, &without_hub))?;
    world.run_for(5_000_000)?;
    let lag = |world: &World| {
        let hub = world.status(hub).expect("runs").decided_up_to;
        world.checkers.log.decided_up_to().0 - hub.0
    };
    assert!(lag(&world) > 100, "the hub lags by {} slots", lag(&world));
    world.on_fault(assign_topology(&world, leader, hub, &[(2, 3), (2, 4), (2, 5)]))?;
    check_stable_progress(&mut world)?;
    assert_eq!(world.serving(), Some(hub));
    converge_after(&mut world, 1_000_000)
}

/// Figure 1c, chain: the two replicas at the ends cannot reach each other, and the one in the middle reaches
/// both. The end that cannot reach the leader must not repeatedly depose it.
#[test]
fn chain_disconnected_end_does_not_depose_leader() -> CheckKind {
    let (mut world, participants) = started(WorldSetup::scripted(3, 3), 2)?;
    add_load(&mut world, &participants);
    let leader = world.serving().expect("a leader");
    let middle = other_than(&world, leader);
    world.on_fault(assign_topology(&world, leader, middle, &[(1, 2), (2, 3)]))?;
    let from = world.now();
    check_stable_progress(&mut world)?;
    assert_eq!(world.serving(), Some(leader), "the leader never lost its quorum");
    assert_eq!(world.checkers.ballots.begun_between(from, world.now()), 0);
    // The disconnected end still learns decided slots from the middle.
    let end = world
        .replicas()
        .into_iter()
        .find(|one| *one != leader && *one != middle)
        .expect("there is a third replica");
    let behind = world.checkers.log.decided_up_to().0 - world.status(end).expect("runs").decided_up_to.0;
    assert!(behind < 500, "the end lags by {behind} slots");
    converge_after(&mut world, 1_000_000)
}

/// One-way links: a follower that receives nothing requests pre-votes, is denied and causes no disruption.
#[test]
fn send_only_follower_starts_no_ballots() -> CheckKind {
    let (mut world, participants) = started(WorldSetup::scripted(4, 5), 2)?;
    add_load(&mut world, &participants);
    let leader = world.serving().expect("a leader");
    let send_only = other_than(&world, leader);
    for peer in world.replicas().into_iter().filter(|peer| *peer != send_only) {
        world.on_fault(Fault::Cut(peer, send_only))?;
    }
    let from = world.now();
    check_stable_progress(&mut world)?;
    assert_eq!(
        (
            world.serving(),
            world.checkers.ballots.begun_between(from, world.now())
        ),
        (Some(leader), 0)
    );
    converge_after(&mut world, 1_000_000)
}

/// An isolated leader steps down within the maximum election timeout plus a heartbeat, and closes its
/// sessions.
#[test]
fn a_leader_without_a_quorum_steps_down_and_ends_its_sessions() -> CheckKind {
    let (mut world, _) = started(WorldSetup::scripted(5, 3), 2)?;
    let leader = world.serving().expect("a leader");
    let others: Vec<ReplicaId> = world
        .replicas()
        .into_iter()
        .filter(|one| *one != leader)
        .collect();
    world.on_fault(Fault::Topology(topology(&[(others[0].0, others[1].0)])))?;
    let timing = Timing::default();
    world.run_for(timing.max_election_timeout_us + 3 * timing.heartbeat_us)?;
    let status = world.status(leader).expect("runs");
    assert_eq!((status.role, status.leader), (RoleName::Follower, None));
    assert_eq!(
        world.ended_sessions.len(),
        2,
        "the sessions of both participants were closed"
    );
    world.wait_until(ELECTION_US, "a new leader", |world| world.serving().is_some())?;
    assert_ne!(world.serving(), Some(leader));
    converge_after(&mut world, 1_000_000)
}

/// The replica lags by hundreds of slots, more than any peer has in memory. They are read from disk and
/// applied in order (A13).
#[test]
fn lagging_replica_catches_up_from_disk() -> CheckKind {
    let setup = WorldSetup::scripted(6, 3);
    let (mut world, participants) =
        started_with(setup, 2, |config| config.limits.max_retained_bytes = 2_000)?;
    add_load(&mut world, &participants);
    let leader = world.serving().expect("a leader");
    let lagging = other_than(&world, leader);
    world.on_fault(Fault::Crash(lagging, UnsyncedWrite::Lost))?;
    world.run_for(15_000_000)?;
    assert!(world.checkers.log.decided_up_to().0 > 500);
    world.on_fault(Fault::Start(lagging))?;
    let is_current = |world: &World| {
        let own = world.status(lagging).expect("runs").decided_up_to;
        world.checkers.log.decided_up_to().0 < own.0 + 20
    };
    world.wait_until(2_000_000, "the replica catches up", is_current)?;
    assert!(world.fetch_count > 0, "old slots were read from disk");
    converge_after(&mut world, 1_000_000)
}

/// A leader's messages are stalled for longer than an election, and then all arrive at followers of a newer
/// ballot. They are stale and change no vote.
#[test]
fn stalled_messages_from_previous_leader_are_ignored() -> CheckKind {
    let (mut world, participants) = started(WorldSetup::scripted(6, 3), 2)?;
    add_load(&mut world, &participants);
    world.run_for(500_000)?;
    let leader = world.serving().expect("a leader");
    for peer in world.replicas().into_iter().filter(|one| *one != leader) {
        world.on_fault(Fault::StallLink(leader, peer, 2 * ELECTION_US))?;
    }
    check_stable_progress(&mut world)?;
    assert_ne!(world.serving(), Some(leader));
    converge_after(&mut world, 1_000_000)?;
    let stall_released = ("network", "stalled peer link released");
    assert_eq!(world.checkers.coverage.counts().get(&stall_released), Some(&2));
    Ok(())
}

/// A majority of intact data directories suffices, whichever minority stays down, isolated, or unable to
/// receive or to send (L3, L10). The minority catches up once it is healed.
#[test]
fn majority_makes_progress_with_any_faulty_minority() -> CheckKind {
    for seed in 0..8 {
        let count = if seed % 2 == 0 { 3 } else { 5 };
        let (mut world, participants) = started(WorldSetup::scripted(7, count), 2)?;
        add_load(&mut world, &participants);
        world.run_for(500_000)?;
        world.heal_majority(seed)?;
        assert!(world.has_unhealed(), "seed {seed}");
        check_stable_progress(&mut world)?;
        world.heal()?;
        assert!(!world.has_unhealed());
        converge_after(&mut world, 1_000_000)?;
    }
    Ok(())
}

/// A service whose link to the leader is cut (in one or both directions) or stalled, or that is paused, gets
/// outcomes again afterwards. The replicas are unaffected.
#[test]
fn service_recovers_from_link_failure_to_leader() -> CheckKind {
    let (mut world, participants) = started(WorldSetup::scripted(8, 3), 2)?;
    add_load(&mut world, &participants);
    world.run_for(500_000)?;
    let service = ActorId(world.actor_count() - 1);
    let leader = world.serving().expect("a leader");
    for fault in [
        Fault::CutClientLink(service, leader, LinkDirection::ToReplica, 3_000_000),
        Fault::CutClientLink(service, leader, LinkDirection::ToService, 3_000_000),
        Fault::CutClientLink(service, leader, LinkDirection::Both, 3_000_000),
        Fault::StallClientLink(service, leader, 3_000_000),
        Fault::PauseActor(service, 3_000_000),
    ] {
        let from = world.checkers.log.decided_up_to();
        world.on_fault(fault.clone())?;
        world.run_for(3_000_000)?;
        world
            .wait_until(10_000_000, "decisions", |world| {
                world.checkers.log.decided_up_to().0 >= from.0 + 10
            })
            .unwrap_or_else(|violation| panic!("after {fault:?}: {violation}"));
        assert_eq!(world.serving(), Some(leader), "after {fault:?}");
    }
    converge_after(&mut world, 1_000_000)?;
    for name in [
        "message dropped by a client link cut",
        "stalled client link released",
        "paused service resumed with a backlog",
    ] {
        let counts = world.checkers.coverage.counts();
        assert!(counts.contains_key(&("network", name)), "{name}");
    }
    Ok(())
}
