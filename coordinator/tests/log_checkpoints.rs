//! Tests of checkpoint files: log compaction, and recovery from a corrupt checkpoint.

use crate::log_support::{accepted, batch, create, open, segments_of};
use std::collections::BTreeSet;
use synod_coordinator::log::{CheckpointTasks, CrashImage, Disk, Log, LogError, MemoryDisk, OpenedLog};
use synod_coordinator_core::effects::CheckpointTask;
use synod_coordinator_core::entry;
use synod_coordinator_core::paxos::{CheckpointPosition, Slot};
use synod_coordinator_core::replica::{ReplicaInput, StoreChunkResult, WrittenCheckpoint};
use synod_coordinator_core::state_machine::StateMachine;
use synod_proto::ids::ReplicaId;

/// Blocks per segment. Each batch fills one.
const BLOCKS: u64 = 4;

fn state(up_to: u64) -> StateMachine {
    let mut machine = StateMachine::default();
    for slot in 1..=up_to {
        machine.apply(Slot(slot), &entry::noop()).expect("a valid entry");
    }
    machine
}

fn append(log: &mut Log<MemoryDisk>, slots: std::ops::RangeInclusive<u64>) {
    for slot in slots {
        log.append(&batch(1, slot, slot, vec![accepted(slot, 1, "v")]))
            .expect("the disk is healthy");
    }
}

fn checkpoint(log: &mut Log<MemoryDisk>, slot: u64) -> Slot {
    let mut checkpoint_tasks = CheckpointTasks::new(log);
    let written = checkpoint_tasks.run(CheckpointTask::Checkpoint(Box::new(state(slot))), log);
    assert_eq!(checkpoint_tasks.run(CheckpointTask::Compact, log), None);
    match written {
        Some(ReplicaInput::Checkpointed(Ok(WrittenCheckpoint { compacted_up_to, .. }))) => compacted_up_to,
        other => panic!("expected a checkpoint, got {other:?}"),
    }
}

/// Returns a log of 12 slots, with checkpoints after slots 5 and 11.
fn checkpointed() -> MemoryDisk {
    let (disk, mut log) = create(segments_of(BLOCKS));
    append(&mut log, 1..=5);
    assert_eq!(checkpoint(&mut log, 5), Slot::ZERO);
    append(&mut log, 6..=11);
    assert_eq!(checkpoint(&mut log, 11), Slot(5));
    append(&mut log, 12..=12);
    disk
}

fn files(disk: &MemoryDisk, prefix: &str) -> Vec<String> {
    let mut names = disk.list().expect("a list");
    names.retain(|name| name.starts_with(prefix));
    names
}

fn readable(opened: &OpenedLog<MemoryDisk>) -> Vec<u64> {
    opened.recovered.readable.keys().map(|slot| slot.0).collect()
}

/// L8: segments are removed only below a durable checkpoint. The previous checkpoint and the log after it are
/// retained.
#[test] // Covers L8.
fn log_is_compacted_up_to_the_previous_checkpoint() {
    let disk = checkpointed();
    let segments = ["segment-0000000002.log", "segment-0000000003.log"];
    assert_eq!(files(&disk, "segment"), segments);
    assert_eq!(files(&disk, "checkpoint").len(), 2);
    let opened = open(&disk, segments_of(BLOCKS)).expect("opens");
    assert_eq!(opened.machine, Some(state(11)));
    assert_eq!(readable(&opened), (6..=12).collect::<Vec<_>>());
    assert_eq!(opened.recovered.compacted_up_to, Slot(5));
    assert_eq!(opened.recovered.unreadable, BTreeSet::new(), "nothing is missing");
}

/// L8: obsolete files are removed incrementally. After a crash at any step, recovery removes their remains
/// without reading them.
#[test] // Covers L8.
fn crash_at_any_step_of_a_removal_loses_nothing() {
    let mut step_count = 0;
    loop {
        let disk = checkpointed();
        let mut log = open(&disk, segments_of(BLOCKS)).expect("opens").log;
        append(&mut log, 13..=17);
        let before = disk.list().expect("a list");
        let mut checkpoint_tasks = CheckpointTasks::with_chunk_size(&log, 16);
        let written = checkpoint_tasks.run(CheckpointTask::Checkpoint(Box::new(state(17))), &mut log);
        assert!(
            matches!(written, Some(ReplicaInput::Checkpointed(Ok(_)))),
            "{written:?}"
        );
        disk.halt(step_count);
        checkpoint_tasks.run(CheckpointTask::Compact, &mut log);
        for image in [
            CrashImage::Nothing,
            CrashImage::Everything,
            CrashImage::Subset(step_count),
        ] {
            let disk = disk.crash_to(image);
            let opened = open(&disk, segments_of(BLOCKS)).expect("opens");
            assert_eq!(opened.machine, Some(state(17)));
            assert_eq!(readable(&opened), (12..=17).collect::<Vec<_>>());
            assert_eq!(opened.recovered.unreadable, BTreeSet::new());
            assert_eq!(files(&disk, "checkpoint").len(), 2);
            assert!(!files(&disk, "segment").contains(&before[2]), "{before:?}");
        }
        if disk.halted_in().is_none() {
            break;
        }
        step_count += 1;
    }
    assert!(step_count > 100, "{step_count} steps");
}

/// A10: one corrupt checkpoint loses nothing, since its predecessor and the log yield the same state. If both
/// are corrupt, the state must come from a peer.
#[test] // Covers A10.
fn corrupt_checkpoint_falls_back_to_its_predecessor() {
    let disk = checkpointed();
    let names = files(&disk, "checkpoint");
    disk.flip(&names[1], 40, 3);
    let opened = open(&disk, segments_of(BLOCKS)).expect("opens");
    assert_eq!(
        (&opened.machine, opened.report.checkpoint_problems.len()),
        (&Some(state(5)), 1)
    );
    assert_eq!(readable(&opened), (6..=12).collect::<Vec<_>>());

    // The next checkpoint replaces the corrupt one.
    let mut log = opened.log;
    assert_eq!(checkpoint(&mut log, 12), Slot(5));
    let opened = open(&disk, segments_of(BLOCKS)).expect("opens");
    assert_eq!(
        (&opened.machine, opened.report.checkpoint_problems.len()),
        (&Some(state(12)), 0)
    );

    for name in files(&disk, "checkpoint") {
        disk.flip(&name, 40, 3);
    }
    let opened = open(&disk, segments_of(BLOCKS)).expect("opens");
    assert_eq!(
        (&opened.machine, opened.report.checkpoint_problems.len()),
        (&None, 2)
    );
    assert_eq!(opened.recovered.compacted_up_to, Slot(5));
}

/// A checkpoint's name gives the log's first segment. If that segment is missing, its slots are lost.
#[test] // Covers A10.
fn lost_first_segment_is_not_mistaken_for_compaction() {
    let disk = checkpointed();
    disk.remove("segment-0000000002.log").expect("the segment exists");
    let opened = open(&disk, segments_of(BLOCKS)).expect("opens");
    let lost: Vec<u64> = opened.recovered.unreadable.iter().map(|slot| slot.0).collect();
    assert_eq!((lost, readable(&opened)), (vec![6, 7, 8], (9..=12).collect()));
}

/// The slots of a lost segment are still reported as lost, not empty, after the next checkpoint.
#[test] // Covers A10.
fn lost_segment_stays_lost_after_the_next_checkpoint() {
    let disk = checkpointed();
    append(&mut open(&disk, segments_of(BLOCKS)).expect("opens").log, 13..=17);
    disk.remove("segment-0000000003.log").expect("the segment exists");
    let mut opened = open(&disk, segments_of(BLOCKS)).expect("opens");
    assert!(opened.recovered.unreadable.contains(&Slot(12)));
    assert_eq!(checkpoint(&mut opened.log, 17), Slot(11));
    let opened = open(&disk, segments_of(BLOCKS)).expect("opens");
    assert!(opened.recovered.unreadable.contains(&Slot(12)), "{opened:?}");
}

/// An operator has deleted the checkpoints to free disk space. Regression test: recovery used to track each
/// of their slots as lost, and slots start at 100,000,000,000 after a restore.
#[test] // Covers A10.
fn log_without_its_checkpoints_is_rejected() {
    let (disk, mut log) = create(segments_of(BLOCKS));
    append(&mut log, 30_000_001..=30_000_012);
    disk.remove("segment-0000000001.log").expect("the segment exists");
    let rejected = open(&disk, segments_of(BLOCKS));
    assert!(
        matches!(rejected, Err(LogError::PrefixLost { .. })),
        "{rejected:?}"
    );
}

/// Transfers the newest checkpoint of one log to another, chunk by chunk.
fn install_snapshot(log: &mut Log<MemoryDisk>, other: &mut Log<MemoryDisk>) -> StateMachine {
    let mut sender = CheckpointTasks::with_chunk_size(log, 50);
    let mut receiver = CheckpointTasks::new(other);
    let mut from: Option<CheckpointPosition> = None;
    loop {
        let to = ReplicaId(2);
        let Some(ReplicaInput::ChunkRead { chunk, .. }) = sender.run(CheckpointTask::Read { to, from }, log)
        else {
            panic!("cannot read a chunk");
        };
        from = chunk.next();
        match receiver.run(CheckpointTask::Store(chunk), other) {
            Some(ReplicaInput::ChunkStored(StoreChunkResult::Partial)) => {}
            Some(ReplicaInput::ChunkStored(StoreChunkResult::Complete(machine))) => return *machine,
            other => panic!("{other:?}"),
        }
    }
}

/// A replica without a readable checkpoint installs a snapshot older than its log's compaction point. The
/// compacted slots stay compacted, and are never treated as empty.
#[test] // Covers L8.
fn installing_an_older_snapshot_keeps_the_compaction_point() {
    let disk = checkpointed();
    for name in files(&disk, "checkpoint") {
        disk.flip(&name, 40, 3);
    }
    let mut log = open(&disk, segments_of(BLOCKS)).expect("opens").log;
    let (_, mut peer) = create(segments_of(BLOCKS));
    append(&mut peer, 1..=3);
    checkpoint(&mut peer, 3);
    assert_eq!(install_snapshot(&mut peer, &mut log), state(3));
    let mut checkpoint_tasks = CheckpointTasks::new(&log);
    let too_early = checkpoint_tasks.run(CheckpointTask::Checkpoint(Box::new(state(4))), &mut log);
    assert!(
        matches!(too_early, Some(ReplicaInput::Checkpointed(Err(_)))),
        "{too_early:?}"
    );
    assert_eq!(checkpoint(&mut log, 7), Slot(5));
}

/// A1, A15: another replica installs a snapshot chunk by chunk, together with its applied slot. Its log
/// continues after that slot.
#[test] // Covers A1, A15.
fn snapshot_is_installed_completely() {
    let disk = checkpointed();
    let mut log = open(&disk, segments_of(BLOCKS)).expect("opens").log;
    let (other_disk, mut other) = create(segments_of(BLOCKS));
    append(&mut other, 1..=2);
    assert_eq!(install_snapshot(&mut log, &mut other), state(11));
    append(&mut other, 12..=13);
    let opened = open(&other_disk, segments_of(BLOCKS)).expect("opens");
    assert_eq!(
        (opened.machine.as_ref(), readable(&opened)),
        (Some(&state(11)), vec![12, 13])
    );
    assert_eq!(opened.recovered.compacted_up_to, Slot(11));
}
