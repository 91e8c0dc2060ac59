//! Runs one transaction with two branches from work to completion, injecting one fault before each event in
//! turn. Whatever is interrupted, there is one outcome, every branch follows it, and nothing is left
//! unfinished. The deadline is distant, so a leader change aborts nothing (T1). Every replica uses the real
//! log, and a crash can preserve any part of a write.

use synod_coordinator_core::state_machine::outcomes::RecordedOutcome;
use synod_proto::ids::ReplicaId;
use synod_simulator::actors::ActorId;
use synod_simulator::actors::initiator::{Initiator, InitiatorProfile};
use synod_simulator::checkers::{CheckKind, Violation};
use synod_simulator::disk_model::UnsyncedWrite;
use synod_simulator::faults::Fault;
use synod_simulator::network::MessageFault;
use synod_simulator::run::converge_after;
use synod_simulator::script::started_on_logs;
use synod_simulator::world::{World, WorldSetup};

const SEED: u64 = 42;

/// Little more than one batch per segment, so that a new segment starts every few writes.
const SEGMENT_BYTES: u64 = 16 << 10;

/// Returns a stable world in which one initiator is about to begin a transaction.
fn fixture(replica_count: u8) -> Result<(World, Vec<ActorId>), Violation> {
    let (mut world, participants) =
        started_on_logs(WorldSetup::scripted(SEED, replica_count), 2, SEGMENT_BYTES)?;
    let replicas = world.replicas();
    world.add_actor(Initiator::new(
        replicas,
        participants.clone(),
        InitiatorProfile::single(),
    ));
    Ok((world, participants))
}

/// Returns whether the transaction has finished in every database and in the log.
fn is_finished(world: &World) -> bool {
    let outcomes = world.checkers.log.reference().outcomes();
    world.is_idle() && outcomes.count() == 1 && outcomes.unfinished_count() == 0
}

/// Returns the numbers of events and of messages in the fault-free run.
fn fault_free_run() -> (u64, u64) {
    let (mut world, _) = fixture(3).expect("starts");
    let (events, envelopes) = (world.event_count(), world.network.sent_count());
    world
        .wait_until(3_000_000, "the transaction finishes", is_finished)
        .expect("ends");
    (
        world.event_count() - events,
        world.network.sent_count() - envelopes,
    )
}

fn expect_committed(world: &World) -> CheckKind {
    let records: Vec<_> = world.checkers.outcomes.records().values().collect();
    let is_committed = matches!(records[..], [record] if matches!(&record.verdict, RecordedOutcome::Committed { branches, .. } if branches.len() == 2));
    if is_committed && world.databases.committed_count() == 2 {
        return Ok(());
    }
    Err(Violation(format!(
        "{} committed branches, records {records:?}",
        world.databases.committed_count()
    )))
}

/// Injects `fault` before event `k`, for every `k` of the fault-free run, and expects a commit each time.
fn before_every_event(name: &str, fault: impl Fn(&mut World, &[ActorId]) -> CheckKind) {
    let (event_count, _) = fault_free_run();
    assert!(
        event_count > 60,
        "too few events to cover the whole transaction: {event_count}"
    );
    for k in 0..=event_count {
        let result = fixture(3).and_then(|(mut world, participants)| {
            for _ in 0..k {
                world.run_one()?;
            }
            fault(&mut world, &participants)?;
            // Allow time for a call and a proposal to be retried.
            world.run_for(2_500_000)?;
            converge_after(&mut world, 500_000)?;
            expect_committed(&world)
        });
        result.unwrap_or_else(|violation| panic!("{name} before event {k} of {event_count}: {violation}"));
    }
}

fn crash_leader(world: &mut World, unsynced: UnsyncedWrite) -> Result<ReplicaId, Violation> {
    let leader = world.serving().expect("a leader is serving");
    world.on_fault(Fault::Crash(leader, unsynced))?;
    Ok(leader)
}

#[test]
fn leader_crashes_permanently_before_every_event() {
    before_every_event("crash", |world, _| {
        crash_leader(world, UnsyncedWrite::Lost)?;
        world.run_for(2_000_000)
    });
}

#[test]
fn the_leader_crashes_and_restarts_before_every_event() {
    for unsynced in [UnsyncedWrite::Lost, UnsyncedWrite::Kept] {
        before_every_event("restart", |world, _| {
            let leader = crash_leader(world, unsynced)?;
            world.run_for(3_000)?;
            world.on_fault(Fault::Start(leader))
        });
    }
}

/// The old leader keeps running in isolation, and considers itself leader until it notices that it has no
/// quorum.
#[test]
fn leader_is_isolated_before_every_event() {
    before_every_event("isolation", |world, _| {
        let leader = world.serving().expect("a leader is serving");
        for peer in world.replicas().into_iter().filter(|peer| *peer != leader) {
            world.on_fault(Fault::Cut(leader, peer))?;
            world.on_fault(Fault::Cut(peer, leader))?;
        }
        world.run_for(1_800_000)
    });
}

/// Only the responses are lost, as on a half-open connection.
#[test]
fn leader_stops_receiving_before_every_event() {
    before_every_event("one-way cut", |world, _| {
        let leader = world.serving().expect("a leader is serving");
        for peer in world.replicas().into_iter().filter(|peer| *peer != leader) {
            world.on_fault(Fault::Cut(peer, leader))?;
        }
        world.run_for(1_800_000)
    });
}

/// A pause longer than an election, after which the old leader acts on stale state.
#[test]
fn the_leader_pauses_before_every_event() {
    before_every_event("pause", |world, _| {
        let leader = world.serving().expect("a leader is serving");
        world.on_fault(Fault::Pause(leader, 1_500_000))?;
        world.run_for(1_800_000)
    });
}

#[test]
fn everything_restarts_before_every_event() {
    before_every_event("full restart", |world, participants| {
        for id in world.replicas() {
            world.on_fault(Fault::Crash(id, UnsyncedWrite::Lost))?;
        }
        for id in world.replicas() {
            world.on_fault(Fault::Start(id))?;
        }
        for participant in participants {
            world.on_fault(Fault::CrashActor(*participant))?;
        }
        Ok(())
    });
}

/// Two consecutive leaders crash, the second as soon as it starts serving.
#[test]
fn two_leaders_crash_one_after_the_other() {
    before_every_event("double crash", |world, _| {
        let first = crash_leader(world, UnsyncedWrite::Kept)?;
        let has_another = |world: &World| world.serving().is_some_and(|id| id != first);
        world.wait_until(2_500_000, "a second leader", has_another)?;
        world.on_fault(Fault::Start(first))?;
        crash_leader(world, UnsyncedWrite::Lost)?;
        Ok(())
    });
}

/// Each message between replicas in turn is lost, duplicated, or replayed a second later.
#[test]
fn each_message_is_lost_or_duplicated() {
    let (_, envelope_count) = fault_free_run();
    assert!(envelope_count >= 10, "{envelope_count} envelopes");
    for message_fault in [
        MessageFault::Lost,
        MessageFault::Duplicated(0),
        MessageFault::Duplicated(1_000_000),
    ] {
        for number in 0..envelope_count {
            let result = fixture(3).and_then(|(mut world, _)| {
                world.network.set_message_fault(number, message_fault);
                world.wait_until(3_000_000, "the transaction finishes", is_finished)?;
                converge_after(&mut world, 1_500_000)?;
                expect_committed(&world)
            });
            result.unwrap_or_else(|violation| panic!("envelope {number} {message_fault:?}: {violation}"));
        }
    }
}

#[test]
fn all_messages_are_duplicated() {
    let (mut world, _) = fixture(3).expect("starts");
    (0..10_000).for_each(|number| {
        world
            .network
            .set_message_fault(number, MessageFault::Duplicated(700));
    });
    world
        .wait_until(3_000_000, "the transaction finishes", is_finished)
        .expect("ends");
    converge_after(&mut world, 1_500_000)
        .and_then(|()| expect_committed(&world))
        .expect("there is exactly one outcome");
}

/// B2, C1: whichever service crashes at whichever point, its prepared branches get the log's outcome. The
/// transaction may abort, since its initiator or its work may be lost, but no branch stays prepared and the
/// result is atomic.
#[test] // Covers B2.
fn participants_and_initiators_crash_before_every_event() {
    let (event_count, _) = fault_free_run();
    for k in 0..=event_count {
        for victim in 0..3 {
            let result = fixture(3).and_then(|(mut world, _)| {
                for _ in 0..k {
                    world.run_one()?;
                }
                world.on_fault(Fault::CrashActor(ActorId(victim)))?;
                world.run_for(1_000_000)?;
                converge_after(&mut world, 500_000)
            });
            result.unwrap_or_else(|violation| panic!("service {victim} before event {k}: {violation}"));
        }
    }
}

#[test]
fn fault_free_run_commits() {
    let (mut world, _) = fixture(3).expect("starts");
    world
        .wait_until(3_000_000, "the transaction finishes", is_finished)
        .expect("ends");
    expect_committed(&world).expect("committed");
}
