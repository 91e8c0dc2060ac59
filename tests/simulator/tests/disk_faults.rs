//! Every kind of fault on a log's disk takes effect and causes no more than the permitted loss, and a log
//! that misreports its contents is detected (L3, L7, L9, L10, A10, A11, A12).

use bytes::Bytes;
use synod_coordinator::log::CrashImage;
use synod_coordinator_core::durable::{DurableMeta, WriteBatch};
use synod_coordinator_core::paxos::{AcceptedValue, Ballot, Slot};
use synod_proto::ids::{Incarnation, ReplicaId};
use synod_simulator::actors::initiator::{Initiator, InitiatorProfile};
use synod_simulator::checkers::CheckKind;
use synod_simulator::crash_points::{CrashCase, baseline, corruptions, crashes, second_crashes, sweep};
use synod_simulator::disk_model::{DiskModel, UnsyncedWrite};
use synod_simulator::faults::Fault;
use synod_simulator::log_disk::corruption::{CorruptionKind, CorruptionTarget};
use synod_simulator::log_disk::{CrashPoint, LogDisk, OperationFault, Termination};
use synod_simulator::run::converge_after;
use synod_simulator::script::started_on_logs;
use synod_simulator::world::{World, WorldSetup};

/// Returns a stable world with real logs and a running workload, and one follower.
fn fixture(seed: u64, segment_bytes: u64) -> (World, ReplicaId) {
    let (mut world, participants) =
        started_on_logs(WorldSetup::scripted(seed, 3), 2, segment_bytes).expect("starts");
    let replicas = world.replicas();
    let leader = world.serving().expect("a leader");
    let profile = InitiatorProfile {
        transaction_count: 20,
        pause_us: (20_000, 60_000),
        ..InitiatorProfile::single()
    };
    world.add_actor(Initiator::new(replicas.clone(), participants, profile));
    let follower = replicas
        .into_iter()
        .find(|one| *one != leader)
        .expect("a follower");
    (world, follower)
}

fn count(world: &World, name: &'static str) -> u64 {
    let counts = world.checkers.coverage.counts();
    counts.get(&("disk fault", name)).copied().unwrap_or_default()
}

/// A crash at an operation and a second one during log recovery, with every crash image.
#[test] // Covers L7.
fn planned_crash_occurs_at_its_operation_and_during_recovery() -> CheckKind {
    let images = [
        CrashImage::Nothing,
        CrashImage::Everything,
        CrashImage::Subset(7),
        CrashImage::Torn(7),
    ];
    for image in images {
        let (mut world, follower) = fixture(1, 8 << 10);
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

/// L9, A11: a failed write or sync terminates the process, which restarts from the page cache's contents. A
/// full disk leaves the process up and its earlier writes intact.
#[test] // Covers L9.
fn injected_operation_failure_takes_effect() -> CheckKind {
    for (fault, name) in [
        (OperationFault::Write, "a write failed"),
        (OperationFault::Sync, "a sync failed"),
    ] {
        let (mut world, follower) = fixture(2, 32 << 10);
        world.on_fault(Fault::FailOperation(follower, fault, 5))?;
        world.run_for(500_000)?;
        assert_eq!(count(&world, name), 1, "{fault:?}");
        assert!(
            world.hosts[&follower].process.is_none(),
            "{fault:?}: the process should have exited"
        );
        world.on_fault(Fault::Start(follower))?;
        converge_after(&mut world, 500_000)?;
    }
    let (mut world, follower) = fixture(3, 8 << 10);
    world.on_fault(Fault::FailOperation(follower, OperationFault::Full, 0))?;
    world.run_for(500_000)?;
    let status = world.status(follower).expect("runs");
    assert!(status.failure.is_some(), "{status:?}");
    converge_after(&mut world, 500_000)
}

/// A10: after any corruption at any position, lost records are detected and repaired from peers.
#[test] // Covers A10.
fn every_kind_of_corruption_is_detected_and_repaired() -> CheckKind {
    for (corruption, name) in [
        (CorruptionKind::Flip, "bit flip"),
        (CorruptionKind::Truncate, "truncated file"),
        (CorruptionKind::Misdirect, "misdirected write"),
        (CorruptionKind::MisdirectAndZero, "misdirected write"),
    ] {
        let (mut world, follower) = fixture(4, 16 << 10);
        let mut injected_count = 0;
        for (round, aim) in [
            CorruptionTarget::Anywhere,
            CorruptionTarget::Last,
            CorruptionTarget::AnywhereAfterClose,
            CorruptionTarget::LastAfterClose,
        ]
        .into_iter()
        .enumerate()
        {
            world.run_for(300_000)?;
            let pick = (round as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            let before = count(&world, name);
            world.on_fault(Fault::CorruptLog(follower, corruption, aim, pick))?;
            injected_count += count(&world, name) - before;
            world.on_fault(Fault::Start(follower))?;
        }
        assert!(
            injected_count >= 2,
            "{corruption:?} was injected {injected_count} times"
        );
        converge_after(&mut world, 500_000)?;
        let status = world.status(follower).expect("runs");
        assert_eq!(status.unreadable_count, 0, "{corruption:?}");
    }
    Ok(())
}

/// L10, A12: a backup is restored if every majority would contradict it, and skipped if some majority might
/// not.
#[test] // Covers L10.
fn backup_is_restored_only_if_peers_can_detect_it() -> CheckKind {
    let (mut world, follower) = fixture(5, 16 << 10);
    world.on_fault(Fault::Backup(follower))?;
    for _ in 0..2 {
        world.on_fault(Fault::Crash(follower, UnsyncedWrite::Lost))?;
        world.on_fault(Fault::Start(follower))?;
        world.run_for(300_000)?;
    }
    world.on_fault(Fault::RestoreBackup(follower))?;
    assert_eq!(count(&world, "restored from backup"), 1);
    converge_after(&mut world, 500_000)?;

    let (mut world, follower) = fixture(6, 16 << 10);
    world.on_fault(Fault::Backup(follower))?;
    world.run_for(300_000)?;
    // No peer remembers any longer what the replica acknowledged.
    for id in world.replicas() {
        world.on_fault(Fault::Crash(id, UnsyncedWrite::Lost))?;
    }
    world.on_fault(Fault::RestoreBackup(follower))?;
    assert_eq!(count(&world, "restore skipped: undetectable loss"), 1);
    converge_after(&mut world, 500_000)
}

/// L10: a data directory does not open on another replica's machine.
#[test] // Covers L10.
fn swapped_directories_do_not_open() -> CheckKind {
    let (mut world, follower) = fixture(7, 16 << 10);
    world.run_for(300_000)?;
    let leader = world.serving().expect("a leader");
    world.on_fault(Fault::Swap(follower, leader))?;
    assert_eq!(count(&world, "swapped data directory rejected"), 2);
    world.on_fault(Fault::Start(follower))?;
    assert!(world.hosts[&follower].process.is_none());
    converge_after(&mut world, 500_000)
}

/// L7, C1, F2, F5: a sample of the full sweep, which is `cargo run --profile search --bin crash_points`.
#[test] // Covers L7.
#[ignore = "long"]
fn sample_of_crash_points_and_corruption_sites() -> CheckKind {
    let reference = baseline(1)?;
    let all = crashes(&reference);
    for (machine, count) in &reference.operation_counts {
        assert!(*count >= 100, "{machine:?}: {count} operations");
    }
    let some: Vec<CrashCase> = all.into_iter().step_by(101).collect();
    let crashed = sweep(&some);
    let again = sweep(&second_crashes(&crashed.passed, 9));
    let sites: Vec<CrashCase> = corruptions(&reference).into_iter().step_by(11).collect();
    for swept in [&crashed, &again, &sweep(&sites)] {
        assert!(swept.failed.is_empty(), "{:?}", swept.failed);
        assert!(!swept.passed.is_empty());
    }
    Ok(())
}

/// L3: a batch can rewrite a record unchanged. Only its position changes, and later corruption must target
/// the new one. The simulator used to inspect the old position and consider the slot lost.
#[test] // Covers L3.
fn rewritten_record_is_corrupted_at_its_latest_position() -> CheckKind {
    let incarnation = Incarnation([1; 16]);
    let (mut store, mut log) = (
        DiskModel::new(incarnation),
        LogDisk::new(ReplicaId(1), incarnation, 32 << 10, 1),
    );
    log.start(&store)?;
    let batch = |slot: u64| {
        let (slot, up_to) = (Slot(slot), Slot(2));
        let value = Bytes::from_static(b"decided");
        WriteBatch {
            meta: DurableMeta {
                accepted_up_to: up_to,
                decided_up_to: up_to,
                ..DurableMeta::default()
            },
            accepted: vec![AcceptedValue {
                slot,
                ballot: Ballot::DECIDED,
                value,
            }],
        }
    };
    for slot in [1, 2, 1] {
        store.begin(batch(slot));
        if slot == 1 && store.record(Slot(1)).is_some() {
            // The write's completion is never reported.
            let kept = Termination::Crash(UnsyncedWrite::Kept);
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
    let left = log.corrupt_record(&store, Slot(1))?;
    assert_eq!(
        left.expect("there is a record to corrupt").unreadable(),
        &[Slot(1)].into()
    );
    Ok(())
}

/// A10, L3: a record that is corrupted under a running process is found and rewritten, although no request
/// reads it.
#[test] // Covers L3.
fn scrubbing_repairs_latent_corruption() -> CheckKind {
    let (mut world, follower) = fixture(4, 8 << 10);
    world.run_for(5_000_000)?;
    for pick in [0, 3, u64::MAX] {
        world.on_fault(Fault::BitRot(follower, pick))?;
    }
    let lost = |world: &World| world.hosts[&follower].store.unreadable().len();
    assert!(lost(&world) > 0);
    world.run_for(60_000_000)?;
    assert_eq!(lost(&world), 0, "all records are readable again");
    Ok(())
}
