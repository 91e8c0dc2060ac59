//! L10 and L3 in a cluster: a wiped, swapped or rolled-back data directory neither promises nor accepts, and
//! an unreadable record is neither used nor treated as absent.

use synod_coordinator_core::paxos::{Ballot, Slot};
use synod_coordinator_core::replica::{AdmissionState, WriteFailure};
use synod_proto::command::Decide;
use synod_proto::history::EncodedReport;
use synod_proto::ids::ReplicaId;
use synod_proto::routing::RoutingHints;
use synod_proto::session::{Decision, Rejection, SessionRequest, SessionResponse};
use synod_simulator::actors::ActorId;
use synod_simulator::actors::initiator::{Initiator, InitiatorProfile};
use synod_simulator::checkers::CheckKind;
use synod_simulator::disk_model::UnsyncedWrite;
use synod_simulator::faults::{Fault, topology};
use synod_simulator::run::{converge_after, resource};
use synod_simulator::script::{ELECTION_US, TestSession, prepared_commit, started, started_on_logs};
use synod_simulator::world::{World, WorldSetup};

fn fixture(seed: u64) -> (World, Vec<ActorId>, ReplicaId, Vec<ReplicaId>) {
    let (mut world, participants) = started(WorldSetup::scripted(seed, 3), 2).expect("starts");
    let replicas = world.replicas();
    let leader = world.serving().expect("a leader");
    world.add_actor(Initiator::new(
        replicas.clone(),
        participants.clone(),
        InitiatorProfile::single(),
    ));
    world.run_for(500_000).expect("a transaction runs");
    let followers = replicas.into_iter().filter(|one| *one != leader).collect();
    (world, participants, leader, followers)
}

/// Swaps the data directories of two stopped replicas.
fn swap_directories(world: &mut World, replicas: &[ReplicaId]) {
    let stores = [0, 1].map(|index| world.hosts[&replicas[index]].store.clone());
    for (id, store) in replicas.iter().rev().zip(stores) {
        world.hosts.get_mut(id).expect("a host").store = store;
    }
}

fn admission(world: &World, id: ReplicaId) -> AdmissionState {
    world.status(id).expect("runs").admission
}

fn contradiction(world: &World, id: ReplicaId) -> String {
    match admission(world, id) {
        AdmissionState::Rejected { contradiction } => contradiction,
        other => panic!("replica {id} is {other:?}"),
    }
}

/// Prepares one branch in the first database and returns its commit proposal.
fn one_branch(world: &mut World, number: u8) -> Decide {
    prepared_commit(world, number, resource(0)).1
}

/// A12: a replica that lost its disk has lost its promises. It learns, but neither promises nor accepts, so
/// it does not form a quorum with the leader.
#[test] // Covers L10.
fn wiped_replica_learns_but_does_not_vote() -> CheckKind {
    let (mut world, _, leader, followers) = fixture(1);
    world.on_fault(Fault::Wipe(followers[0]))?;
    world.run_for(1_000_000)?;
    assert!(contradiction(&world, followers[0]).contains("wiped or replaced"));
    let status = world.status(followers[0]).expect("runs");
    assert_eq!(
        status.decided_up_to,
        world.checkers.log.decided_up_to(),
        "the wiped replica learns decided slots"
    );
    assert_eq!(
        world.hosts[&followers[0]].store.meta().promised,
        Ballot::ZERO,
        "the wiped replica has promised nothing"
    );
    // Two replicas can still decide ...
    let decide = one_branch(&mut world, 1);
    let mut client = TestSession::open(&mut world, leader);
    assert_eq!(client.decision(&mut world, &decide)?, Decision::Committed);
    // ... but not without the last healthy follower.
    world.on_fault(Fault::Crash(followers[1], UnsyncedWrite::Lost))?;
    let decide = one_branch(&mut world, 2);
    let response = client.decide(&mut world, &decide);
    let is_rejected = matches!(
        &response,
        Ok(SessionResponse::Rejected {
            rejection: Rejection::NotLeader { .. },
            ..
        })
    );
    assert!(is_rejected || response.is_err(), "{response:?}");
    world.run_for(3_000_000)?;
    assert_eq!(world.serving(), None);
    world.on_fault(Fault::Start(followers[1]))?;
    converge_after(&mut world, 1_000_000)
}

/// The leader remembers what the replica acknowledged after the backup was taken. The leader's contradiction
/// counts even after an unaware peer has completed a majority.
#[test] // Covers L10.
fn rolled_back_data_directory_is_rejected() -> CheckKind {
    for is_leader_alone in [true, false] {
        let (mut world, participants, leader, followers) = fixture(2);
        world.on_fault(Fault::Backup(followers[0]))?;
        let replicas = world.replicas();
        world.add_actor(Initiator::new(replicas, participants, InitiatorProfile::single()));
        world.run_for(1_000_000)?;
        if is_leader_alone {
            let links = topology(&[(leader.0, followers[0].0), (leader.0, followers[1].0)]);
            world.on_fault(Fault::Topology(links))?;
        }
        world.on_fault(Fault::Rollback(followers[0]))?;
        world.run_for(1_000_000)?;
        assert!(contradiction(&world, followers[0]).contains("lost synced writes"));
        converge_after(&mut world, 1_000_000)?;
    }
    Ok(())
}

/// The replica restarted twice after the backup, so every peer knows a higher start counter.
#[test] // Covers L10.
fn stale_start_counter_is_rejected_by_every_peer() -> CheckKind {
    let (mut world, _, leader, followers) = fixture(3);
    world.on_fault(Fault::Backup(followers[0]))?;
    for _ in 0..2 {
        world.on_fault(Fault::Crash(followers[0], UnsyncedWrite::Lost))?;
        world.on_fault(Fault::Start(followers[0]))?;
        world.run_for(300_000)?;
    }
    world.on_fault(Fault::Topology(topology(&[
        (followers[0].0, followers[1].0),
        (leader.0, followers[1].0),
    ])))?;
    world.on_fault(Fault::Rollback(followers[0]))?;
    world.run_for(1_000_000)?;
    assert!(contradiction(&world, followers[0]).contains("older copy"));
    converge_after(&mut world, 1_000_000)
}

/// The replica restarted once after the backup, so the restored copy presents a start counter that the peers
/// have seen from another process. They have it on disk, and reject the copy even after a restart has erased
/// all acknowledgements from their memory.
#[test] // Covers L10.
fn reused_start_counter_is_rejected_by_restarted_peers() -> CheckKind {
    let (mut world, participants, leader, followers) = fixture(10);
    world.on_fault(Fault::Backup(followers[0]))?;
    world.on_fault(Fault::Crash(followers[0], UnsyncedWrite::Lost))?;
    world.on_fault(Fault::Start(followers[0]))?;
    let replicas = world.replicas();
    world.add_actor(Initiator::new(replicas, participants, InitiatorProfile::single()));
    world.run_for(1_000_000)?;
    let start = world.hosts[&followers[0]].store.meta().start;
    world.on_fault(Fault::Crash(followers[0], UnsyncedWrite::Lost))?;
    for id in [followers[1], leader] {
        world.on_fault(Fault::Crash(id, UnsyncedWrite::Lost))?;
        world.on_fault(Fault::Start(id))?;
        world.run_for(1_000_000)?;
    }
    world.on_fault(Fault::Rollback(followers[0]))?;
    world.run_for(1_000_000)?;
    assert_eq!(
        world.hosts[&followers[0]].store.meta().start,
        start,
        "the start counter is the same"
    );
    assert!(contradiction(&world, followers[0]).contains("or it was rolled back to an older copy"));
    converge_after(&mut world, 1_000_000)
}

/// Clones of a majority of the data directories start while the originals are running. The clones wait,
/// whatever they receive, and the originals keep their roles. (Clones used to displace the originals at the
/// peers, which left no quorum.)
#[test] // Covers L10.
fn cloned_replicas_do_not_disrupt_originals() -> CheckKind {
    let (mut world, _, leader, followers) = fixture(11);
    for id in [leader, followers[0]] {
        world.on_fault(Fault::CloneReplica(id, 3_000_000))?;
    }
    world.run_for(5_000_000)?;
    assert_eq!(world.serving(), Some(leader));
    for id in world.replicas() {
        assert_eq!(admission(&world, id), AdmissionState::Admitted);
    }
    converge_after(&mut world, 1_000_000)
}

/// The data directories of two replicas are swapped in a way that bypasses the replica id check at startup.
#[test] // Covers L10.
fn swapped_directories_are_rejected() -> CheckKind {
    let (mut world, _, _, followers) = fixture(4);
    for id in &followers {
        world.on_fault(Fault::Crash(*id, UnsyncedWrite::Lost))?;
    }
    swap_directories(&mut world, &followers);
    for id in &followers {
        world.on_fault(Fault::Start(*id))?;
    }
    world.run_for(1_000_000)?;
    for id in &followers {
        assert!(contradiction(&world, *id).contains("wiped or replaced"));
    }
    // After the data directories are swapped back, both replicas are admitted again.
    for id in &followers {
        world.on_fault(Fault::Crash(*id, UnsyncedWrite::Lost))?;
    }
    swap_directories(&mut world, &followers);
    converge_after(&mut world, 1_000_000)?;
    assert!(
        followers
            .iter()
            .all(|id| admission(&world, *id) == AdmissionState::Admitted)
    );
    Ok(())
}

/// A10: a corrupt record of a decided slot is fetched again from a peer.
#[test] // Covers L3.
fn an_unreadable_decided_slot_is_repaired_from_a_peer() -> CheckKind {
    let (mut world, _, _, followers) = fixture(5);
    let slots: Vec<Slot> = world.hosts[&followers[0]].store.readable().collect();
    assert!(slots.len() >= 4);
    for index in 0..slots.len() as u64 {
        world.on_fault(Fault::CorruptRecord(followers[0], index))?;
        world.on_fault(Fault::Start(followers[0]))?;
        world.run_for(1_500_000)?;
        let status = world.status(followers[0]).expect("runs");
        assert_eq!(
            (status.unreadable_count, status.decided_up_to),
            (0, world.checkers.log.decided_up_to()),
            "record {index} of {}",
            slots.len()
        );
    }
    converge_after(&mut world, 1_000_000)
}

/// A10 with the real log: a single flipped bit anywhere in the synced data, except in the last batch, is
/// detected and repaired from a peer, and the replica remains a voter.
#[test] // Covers A10.
fn bit_flip_in_log_is_detected_and_repaired() -> CheckKind {
    let (mut world, participants) = started_on_logs(WorldSetup::scripted(9, 3), 2, 32 << 10)?;
    let replicas = world.replicas();
    let leader = world.serving().expect("a leader");
    let victim = replicas
        .iter()
        .copied()
        .find(|one| *one != leader)
        .expect("a follower");
    let mut lost_count = 0;
    for round in 0..60_u64 {
        world.add_actor(Initiator::new(
            replicas.clone(),
            participants.clone(),
            InitiatorProfile::single(),
        ));
        world.run_for(300_000)?;
        let pick = round.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        world.on_fault(Fault::CorruptRecord(victim, pick))?;
        lost_count += world.hosts[&victim].store.recover().0.unreadable.len();
        world.on_fault(Fault::Start(victim))?;
        world.run_for(700_000)?;
        let status = world.status(victim).expect("runs");
        let is_repaired = (status.unreadable_count, status.admission) == (0, AdmissionState::Admitted);
        assert!(
            is_repaired && status.decided_up_to == world.checkers.log.decided_up_to(),
            "round {round}"
        );
    }
    assert!(lost_count > 20, "{lost_count} records were corrupted");
    converge_after(&mut world, 1_000_000)
}

/// L9: a follower with a full disk stays up, reports it, and acknowledges nothing until space is available.
/// The others continue.
#[test] // Covers L9.
fn full_disk_leaves_replica_read_only_until_space_is_freed() -> CheckKind {
    let (mut world, _, leader, followers) = fixture(7);
    world.on_fault(Fault::FailDisk(followers[0], WriteFailure::Full))?;
    let decide = one_branch(&mut world, 1);
    let mut client = TestSession::open(&mut world, leader);
    assert_eq!(client.decision(&mut world, &decide)?, Decision::Committed);
    world.run_for(1_000_000)?;
    let status = world.status(followers[0]).expect("runs");
    assert_eq!(status.failure.as_deref(), Some("the disk failed"));
    let start_count = world.hosts[&followers[0]].start_count;
    world.on_fault(Fault::FreeDisk(followers[0]))?;
    world.run_for(1_000_000)?;
    let host = &world.hosts[&followers[0]];
    let status = host.replica().expect("runs").status();
    assert_eq!(
        (status.failure, host.start_count),
        (None, start_count),
        "without a restart"
    );
    assert_eq!(status.decided_up_to, world.checkers.log.decided_up_to());
    converge_after(&mut world, 1_000_000)
}

/// L9 on the leader: it steps down by going silent, and a new leader serves requests.
#[test] // Covers L9.
fn leader_steps_down_on_disk_failure() -> CheckKind {
    for kind in [WriteFailure::Full, WriteFailure::Broken] {
        let (mut world, _, leader, _) = fixture(8);
        world.on_fault(Fault::FailDisk(leader, kind))?;
        let decide = one_branch(&mut world, 1);
        let mut client = TestSession::open(&mut world, leader);
        let number = client.next_request_id();
        world.send_request(
            client.session,
            SessionRequest::Decide {
                request: number,
                command: decide.encode(),
                hints: RoutingHints::NONE,
                report: EncodedReport::NONE,
            },
        );
        let has_another = |world: &World| world.serving().is_some_and(|id| id != leader);
        world.wait_until(ELECTION_US, "a new leader", has_another)?;
        if kind == WriteFailure::Full {
            let mut client = TestSession::open(&mut world, leader);
            let response = client.decide(&mut world, &decide)?;
            assert!(
                matches!(response, SessionResponse::Rejected { .. }),
                "{response:?}"
            );
        }
        let mut client = TestSession::at_leader(&mut world);
        assert_eq!(client.decision(&mut world, &decide)?, Decision::Committed);
        converge_after(&mut world, 1_000_000)?;
    }
    Ok(())
}
