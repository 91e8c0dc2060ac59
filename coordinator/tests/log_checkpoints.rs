//! Checkpoints on a disk: which part of the log they replace, and what a start does if one is damaged.

use crate::log_support::{accepted, batch, create, open, segments_of};
use std::collections::BTreeSet;
use synod_coordinator::log::{CheckpointTasks, CrashImage, Disk, Log, LogError, MemoryDisk, Opened};
use synod_coordinator_core::effects::CheckpointTask;
use synod_coordinator_core::entry;
use synod_coordinator_core::machine::Machine;
use synod_coordinator_core::paxos::{Place, Slot};
use synod_coordinator_core::replica::{Checkpointed, Input, Kept};
use synod_proto::ids::ReplicaId;

/// Each batch fills a block, and each segment has four of them.
const BLOCKS: u64 = 4;

fn state(up_to: u64) -> Machine {
    let mut machine = Machine::default();
    for slot in 1..=up_to {
        machine.apply(Slot(slot), &entry::noop()).expect("an entry");
    }
    machine
}

fn append(log: &mut Log<MemoryDisk>, slots: std::ops::RangeInclusive<u64>) {
    for slot in slots {
        log.append(&batch(1, slot, slot, vec![accepted(slot, 1, "v")]))
            .expect("a sound disk");
    }
}

fn checkpoint(log: &mut Log<MemoryDisk>, slot: u64) -> Slot {
    let mut checkpoint_tasks = CheckpointTasks::new(log);
    let written = checkpoint_tasks.run(CheckpointTask::Checkpoint(Box::new(state(slot))), log);
    assert_eq!(checkpoint_tasks.run(CheckpointTask::Forget, log), None);
    match written {
        Some(Input::Checkpointed(Ok(Checkpointed { forgotten_up_to, .. }))) => forgotten_up_to,
        other => panic!("no checkpoint but {other:?}"),
    }
}

/// A log of 12 slots, with checkpoints after slots 5 and 11.
fn checkpointed() -> MemoryDisk {
    let (disk, mut log) = create(segments_of(BLOCKS));
    append(&mut log, 1..=5);
    assert_eq!(checkpoint(&mut log, 5), Slot::ZERO);
    append(&mut log, 6..=11);
    assert_eq!(checkpoint(&mut log, 11), Slot(5));
    append(&mut log, 12..=12);
    disk
}

fn files(disk: &MemoryDisk, beginning: &str) -> Vec<String> {
    let mut names = disk.list().expect("a list");
    names.retain(|name| name.starts_with(beginning));
    names
}

fn readable(opened: &Opened<MemoryDisk>) -> Vec<u64> {
    opened.recovered.readable.keys().map(|slot| slot.0).collect()
}

/// L8: segments go only below a durable checkpoint, and the one before the last is kept with all that follows it.
#[test]
fn l8_the_log_gives_up_what_lies_behind_the_checkpoint_before() {
    let disk = checkpointed();
    let segments = ["segment-0000000002.log", "segment-0000000003.log"];
    assert_eq!(files(&disk, "segment"), segments);
    assert_eq!(files(&disk, "checkpoint").len(), 2);
    let opened = open(&disk, segments_of(BLOCKS)).expect("opens");
    assert_eq!(opened.machine, Some(state(11)));
    assert_eq!(readable(&opened), (6..=12).collect::<Vec<_>>());
    assert_eq!(opened.recovered.forgotten_up_to, Slot(5));
    assert_eq!(opened.recovered.unreadable, BTreeSet::new(), "nothing is missing");
}

/// L8: useless files are removed piece by piece. Wherever the machine stops meanwhile, the next start does not read
/// what is left, and removes it.
#[test]
fn l8_a_crash_at_every_step_of_a_removal_costs_nothing() {
    let mut step_count = 0;
    loop {
        let disk = checkpointed();
        let mut log = open(&disk, segments_of(BLOCKS)).expect("opens").log;
        append(&mut log, 13..=17);
        let before = disk.list().expect("a list");
        let mut checkpoint_tasks = CheckpointTasks::with_pieces(&log, 16);
        let written = checkpoint_tasks.run(CheckpointTask::Checkpoint(Box::new(state(17))), &mut log);
        assert!(matches!(written, Some(Input::Checkpointed(Ok(_)))), "{written:?}");
        disk.halt(step_count);
        checkpoint_tasks.run(CheckpointTask::Forget, &mut log);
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

/// A10: a damaged checkpoint costs nothing, since the one before it and the log give the same state. If both are
/// damaged, the state has to come from a peer.
#[test]
fn a10_a_damaged_checkpoint_is_noticed_and_the_one_before_it_used() {
    let disk = checkpointed();
    let names = files(&disk, "checkpoint");
    disk.flip(&names[1], 40, 3);
    let opened = open(&disk, segments_of(BLOCKS)).expect("opens");
    assert_eq!(
        (&opened.machine, opened.report.checkpoint_problems.len()),
        (&Some(state(5)), 1)
    );
    assert_eq!(readable(&opened), (6..=12).collect::<Vec<_>>());

    // The next one stands in for the damaged one.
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
    assert_eq!(opened.recovered.forgotten_up_to, Slot(5));
}

/// The checkpoint's name says in which segment the log begins. If that segment is missing, its slots are lost.
#[test]
fn a10_a_lost_first_segment_is_not_taken_for_one_that_was_given_up() {
    let disk = checkpointed();
    disk.remove("segment-0000000002.log").expect("is there");
    let opened = open(&disk, segments_of(BLOCKS)).expect("opens");
    let lost: Vec<u64> = opened.recovered.unreadable.iter().map(|slot| slot.0).collect();
    assert_eq!((lost, readable(&opened)), (vec![6, 7, 8], (9..=12).collect()));
}

/// A segment is lost, and then the next checkpoint is written: its slots stay lost, and are not taken for empty.
#[test]
fn a10_a_lost_segment_stays_lost_behind_the_next_checkpoint() {
    let disk = checkpointed();
    append(&mut open(&disk, segments_of(BLOCKS)).expect("opens").log, 13..=17);
    disk.remove("segment-0000000003.log").expect("is there");
    let mut opened = open(&disk, segments_of(BLOCKS)).expect("opens");
    assert!(opened.recovered.unreadable.contains(&Slot(12)));
    assert_eq!(checkpoint(&mut opened.log, 17), Slot(11));
    let opened = open(&disk, segments_of(BLOCKS)).expect("opens");
    assert!(opened.recovered.unreadable.contains(&Slot(12)), "{opened:?}");
}

/// Somebody has deleted the checkpoints, since they are large and the disk was full. (The log once noted each of their
/// slots as lost, and after a restore slots begin at 100,000,000,000.)
#[test]
fn a10_a_log_whose_checkpoints_are_gone_is_refused_by_name() {
    let (disk, mut log) = create(segments_of(BLOCKS));
    append(&mut log, 30_000_001..=30_000_012);
    disk.remove("segment-0000000001.log").expect("is there");
    let refused = open(&disk, segments_of(BLOCKS));
    assert!(
        matches!(refused, Err(LogError::BeginningLost { .. })),
        "{refused:?}"
    );
}

/// Takes the newest checkpoint of one log over into another, piece by piece.
fn take_over(log: &mut Log<MemoryDisk>, other: &mut Log<MemoryDisk>) -> Machine {
    let mut sender = CheckpointTasks::with_pieces(log, 50);
    let mut receiver = CheckpointTasks::new(other);
    let mut from: Option<Place> = None;
    loop {
        let to = ReplicaId(2);
        let Some(Input::PieceRead { piece, .. }) = sender.run(CheckpointTask::Read { to, from }, log) else {
            panic!("a piece can be read");
        };
        from = piece.next();
        match receiver.run(CheckpointTask::Keep(piece), other) {
            Some(Input::Kept(Kept::Piece)) => {}
            Some(Input::Kept(Kept::Whole(machine))) => return *machine,
            other => panic!("{other:?}"),
        }
    }
}

/// A replica without a readable checkpoint takes over a state from before the slots that its log has given up. These
/// slots stay given up, and are never taken for empty.
#[test]
fn l8_after_an_older_state_was_taken_over_the_log_begins_where_it_did() {
    let disk = checkpointed();
    for name in files(&disk, "checkpoint") {
        disk.flip(&name, 40, 3);
    }
    let mut log = open(&disk, segments_of(BLOCKS)).expect("opens").log;
    let (_, mut peer) = create(segments_of(BLOCKS));
    append(&mut peer, 1..=3);
    checkpoint(&mut peer, 3);
    assert_eq!(take_over(&mut peer, &mut log), state(3));
    let mut checkpoint_tasks = CheckpointTasks::new(&log);
    let too_early = checkpoint_tasks.run(CheckpointTask::Checkpoint(Box::new(state(4))), &mut log);
    assert!(
        matches!(too_early, Some(Input::Checkpointed(Err(_)))),
        "{too_early:?}"
    );
    assert_eq!(checkpoint(&mut log, 7), Slot(5));
}

/// A1, A15: another replica takes the state over piece by piece, with the slot up to which it was applied. Its own log
/// goes on behind that slot.
#[test]
fn a15_a_state_is_taken_over_whole() {
    let disk = checkpointed();
    let mut log = open(&disk, segments_of(BLOCKS)).expect("opens").log;
    let (other_disk, mut other) = create(segments_of(BLOCKS));
    append(&mut other, 1..=2);
    assert_eq!(take_over(&mut log, &mut other), state(11));
    append(&mut other, 12..=13);
    let opened = open(&other_disk, segments_of(BLOCKS)).expect("opens");
    assert_eq!(
        (opened.machine.as_ref(), readable(&opened)),
        (Some(&state(11)), vec![12, 13])
    );
    assert_eq!(opened.recovered.forgotten_up_to, Slot(11));
}
