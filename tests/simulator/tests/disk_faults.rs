//! Every kind of fault of a log's disk takes hold, costs what it may and no more; and a log that says less than the
//! truth is found out (L3, L7, L9, L10, A10, A11, A12).

use bytes::Bytes;
use synod_coordinator::log::CrashImage;
use synod_coordinator_core::durable::{Batch, Meta};
use synod_coordinator_core::paxos::{Accepted, Ballot, Slot};
use synod_proto::ids::{Incarnation, ReplicaId};
use synod_simulator::actors::initiator::{Habits, Initiator};
use synod_simulator::checkers::Check;
use synod_simulator::exhaustive::{Case, crashes, damages, reference, second_crashes, sweep};
use synod_simulator::faults::Fault;
use synod_simulator::log_disk::damage::{Aim, Damage};
use synod_simulator::log_disk::{CrashPoint, End, LogDisk, OperationFault};
use synod_simulator::run::converge_after;
use synod_simulator::script::settled_on_logs;
use synod_simulator::store::{Store, UnsyncedWrite};
use synod_simulator::world::{Setup, World};

/// A settled world on real logs, in which transactions run for a while; and a follower.
fn stage(seed: u64, segment_bytes: u64) -> (World, ReplicaId) {
    let (mut world, participants) =
        settled_on_logs(Setup::scripted(seed, 3), 2, segment_bytes).expect("settles");
    let replicas = world.replicas();
    let leader = world.serving().expect("a leader");
    let habits = Habits {
        transaction_count: 20,
        pause_us: (20_000, 60_000),
        ..Habits::single()
    };
    world.add_actor(Initiator::new(replicas.clone(), participants, habits));
    let follower = replicas
        .into_iter()
        .find(|one| *one != leader)
        .expect("a follower");
    (world, follower)
}

fn count(world: &World, name: &'static str) -> u64 {
    let counts = world.checkers.points.counts();
    counts.get(&("disk fault", name)).copied().unwrap_or_default()
}

/// A crash at an operation, and another one while the log is repaired, with every image.
#[test]
fn l7_a_planned_crash_strikes_at_its_operation_and_again_in_the_repair() -> Check {
    let images = [
        CrashImage::Nothing,
        CrashImage::Everything,
        CrashImage::Subset(7),
        CrashImage::Torn(7),
    ];
    for image in images {
        let (mut world, follower) = stage(1, 8 << 10);
        let point = CrashPoint {
            after: 9,
            image,
            again: Some((1, image)),
        };
        world.on_fault(Fault::CrashAt(follower, point, 100_000))?;
        world.run_for(1_000_000)?;
        let reached = (
            count(&world, "crash at an operation"),
            count(&world, "crash during recovery"),
        );
        assert_eq!(reached, (1, 1), "{image:?}");
        converge_after(&mut world, 500_000)?;
    }
    Ok(())
}

/// L9, A11: a failed write or sync ends the process, and it starts again on what the page cache shows; a full disk
/// leaves it up, and what it wrote before stays.
#[test]
fn l9_a_failing_operation_takes_hold_at_its_number() -> Check {
    for (fault, name) in [
        (OperationFault::Write, "a write failed"),
        (OperationFault::Sync, "a sync failed"),
    ] {
        let (mut world, follower) = stage(2, 32 << 10);
        world.on_fault(Fault::FailOperation(follower, fault, 5))?;
        world.run_for(500_000)?;
        assert_eq!(count(&world, name), 1, "{fault:?}");
        assert!(
            world.hosts[&follower].process.is_none(),
            "{fault:?}: it has ended"
        );
        world.on_fault(Fault::Start(follower))?;
        converge_after(&mut world, 500_000)?;
    }
    let (mut world, follower) = stage(3, 8 << 10);
    world.on_fault(Fault::FailOperation(follower, OperationFault::Full, 0))?;
    world.run_for(500_000)?;
    let status = world.status(follower).expect("runs");
    assert!(status.failure.is_some(), "{status:?}");
    converge_after(&mut world, 500_000)
}

/// A10: after any damage at any place, what is lost is known as lost, and comes back from peers.
#[test]
fn a10_damage_of_every_kind_is_noticed_and_mended() -> Check {
    for (damage, name) in [
        (Damage::Flip, "bit flip"),
        (Damage::Truncate, "truncated file"),
        (Damage::Misdirect, "misdirected write"),
        (Damage::MisdirectAway, "misdirected write"),
    ] {
        let (mut world, follower) = stage(4, 16 << 10);
        let mut struck_count = 0;
        for (round, aim) in [
            Aim::Anywhere,
            Aim::Last,
            Aim::AnywhereBeforeClose,
            Aim::LastBeforeClose,
        ]
        .into_iter()
        .enumerate()
        {
            world.run_for(300_000)?;
            let pick = (round as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            let before = count(&world, name);
            world.on_fault(Fault::Damage(follower, damage, aim, pick))?;
            struck_count += count(&world, name) - before;
            world.on_fault(Fault::Start(follower))?;
        }
        assert!(struck_count >= 2, "{damage:?} took hold {struck_count} times");
        converge_after(&mut world, 500_000)?;
        let status = world.status(follower).expect("runs");
        assert_eq!(status.unreadable_count, 0, "{damage:?}");
    }
    Ok(())
}

/// L10, A12: a copy is put back if every majority would know better, and left out if some majority might not.
#[test]
fn l10_an_old_directory_is_put_back_only_where_the_peers_know_better() -> Check {
    let (mut world, follower) = stage(5, 16 << 10);
    world.on_fault(Fault::Backup(follower))?;
    for _ in 0..2 {
        world.on_fault(Fault::Crash(follower, UnsyncedWrite::Lost))?;
        world.on_fault(Fault::Start(follower))?;
        world.run_for(300_000)?;
    }
    world.on_fault(Fault::PutBack(follower))?;
    assert_eq!(count(&world, "put back"), 1);
    converge_after(&mut world, 500_000)?;

    let (mut world, follower) = stage(6, 16 << 10);
    world.on_fault(Fault::Backup(follower))?;
    world.run_for(300_000)?;
    // No peer remembers any more what the replica had acknowledged.
    for id in world.replicas() {
        world.on_fault(Fault::Crash(id, UnsyncedWrite::Lost))?;
    }
    world.on_fault(Fault::PutBack(follower))?;
    assert_eq!(count(&world, "put back: nobody would know, left out"), 1);
    converge_after(&mut world, 500_000)
}

/// L10: on another replica's machine a directory does not open.
#[test]
fn l10_swapped_directories_do_not_open() -> Check {
    let (mut world, follower) = stage(7, 16 << 10);
    world.run_for(300_000)?;
    let leader = world.serving().expect("a leader");
    world.on_fault(Fault::Swap(follower, leader))?;
    assert_eq!(count(&world, "swapped directory refused"), 2);
    world.on_fault(Fault::Start(follower))?;
    assert!(world.hosts[&follower].process.is_none());
    converge_after(&mut world, 500_000)
}

/// L7, C1, F2, F5, in small: the whole is `cargo run --profile test --bin crash_points`.
#[test]
fn l7_some_crash_points_second_crashes_and_damaged_places() -> Check {
    let reference = reference(1)?;
    let all = crashes(&reference);
    for (machine, count) in &reference.operation_counts {
        assert!(*count >= 100, "{machine:?}: {count} operations");
    }
    let some: Vec<Case> = all.into_iter().step_by(101).collect();
    let crashed = sweep(&some);
    let again = sweep(&second_crashes(&crashed.passed, 9));
    let places: Vec<Case> = damages(&reference).into_iter().step_by(11).collect();
    for swept in [&crashed, &again, &sweep(&places)] {
        assert!(swept.failed.is_empty(), "{:?}", swept.failed);
        assert!(!swept.passed.is_empty());
    }
    Ok(())
}

/// L3: a batch may write a record again as it was. Only the record's place changes, and there it rots from then on. The
/// simulator used to look at the old place, and took the slot for lost.
#[test]
fn l3_a_record_that_was_written_anew_rots_where_it_was_written_last() -> Check {
    let incarnation = Incarnation([1; 16]);
    let (mut store, mut log) = (
        Store::new(incarnation),
        LogDisk::new(ReplicaId(1), incarnation, 32 << 10, 1),
    );
    log.start(&store)?;
    let batch = |slot: u64| {
        let (slot, up_to) = (Slot(slot), Slot(2));
        let value = Bytes::from_static(b"decided");
        Batch {
            meta: Meta {
                accepted_up_to: up_to,
                decided_up_to: up_to,
                ..Meta::default()
            },
            accepted: vec![Accepted {
                slot,
                ballot: Ballot::DECIDED,
                value,
            }],
        }
    };
    for slot in [1, 2, 1] {
        store.begin(batch(slot));
        if slot == 1 && store.record(Slot(1)).is_some() {
            // Nobody is told that it is on disk.
            let kept = End::Stop(UnsyncedWrite::Kept);
            log.crash(&mut store, kept)?;
            log.start(&store)?;
        } else {
            log.append(&batch(slot), &store)?;
            store.complete();
        }
    }
    store.begin(batch(2));
    log.append(&batch(2), &store)?;
    store.complete();
    let left = log.rot(&store, Slot(1))?;
    assert_eq!(left.expect("there is one").unreadable(), &[Slot(1)].into());
    Ok(())
}

/// A10, L3: a record that rots under a running process is found and written anew, though nobody asks for it.
#[test]
fn l3_a_record_that_rots_is_mended_without_being_asked_for() -> Check {
    let (mut world, follower) = stage(4, 8 << 10);
    world.run_for(5_000_000)?;
    for pick in [0, 3, u64::MAX] {
        world.on_fault(Fault::Rot(follower, pick))?;
    }
    let lost = |world: &World| world.hosts[&follower].store.unreadable().len();
    assert!(lost(&world) > 0);
    world.run_for(60_000_000)?;
    assert_eq!(lost(&world), 0, "all of it can be read again");
    Ok(())
}
