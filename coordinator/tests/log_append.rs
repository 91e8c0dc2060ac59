//! Tests of appending, reading and reopening on a disk that works or reports its failures (L2, L7, L9).

use crate::log_support::{
    BLOCK, LogContents, accepted, assert_holds, batch, create, identity, one, open, segment, segments_of,
    unfinished, written,
};
use std::io;
use std::sync::Arc;
use synod_coordinator::log::{
    Disk, FileDisk, Log, LogError, LogIdentity, LogOptions, MemoryDisk, ReadError, RecoveryReport,
};
use synod_coordinator_core::durable::{RecoveredState, WriteBatch};
use synod_coordinator_core::paxos::Slot;
use synod_proto::ids::ReplicaId;

fn slots(first: u64, up_to: u64) -> std::ops::RangeInclusive<Slot> {
    Slot(first)..=Slot(up_to)
}

#[test]
fn a_new_log_is_empty() {
    let (disk, log) = create(segments_of(4));
    drop(log);
    let opened = open(&disk, segments_of(4)).expect("opens");
    assert_eq!(opened.recovered, RecoveredState::default());
    assert_eq!(
        opened.report,
        RecoveryReport {
            segment_count: 1,
            ..RecoveryReport::default()
        }
    );
    assert_eq!(opened.log.read(Slot(1)).expect("no error"), None);
}

#[test]
fn appended_batches_are_recovered() {
    let batches = [
        batch(1, 0, 0, vec![]),
        batch(1, 0, 2, vec![accepted(1, 1, "one"), accepted(2, 1, "")]),
        batch(
            2,
            1,
            3,
            vec![accepted(2, 2, "two, again"), accepted(3, 2, vec![3; 9000])],
        ),
    ];
    let disk = written(segments_of(8), &batches);
    let opened = open(&disk, segments_of(8)).expect("opens");
    assert_eq!(LogContents::of(&opened), LogContents::after(&batches));
    let report = RecoveryReport {
        segment_count: 1,
        batch_count: 3,
        ..RecoveryReport::default()
    };
    assert_eq!(opened.report, report);
}

#[test]
fn later_record_of_a_slot_wins_within_a_batch() {
    let batches = [batch(
        2,
        0,
        1,
        vec![accepted(1, 1, "first"), accepted(1, 2, "second")],
    )];
    let opened = open(&written(segments_of(4), &batches), segments_of(4)).expect("opens");
    assert_eq!(
        opened.log.read(Slot(1)).expect("readable"),
        Some(accepted(1, 2, "second"))
    );
}

#[test]
fn full_segments_roll_and_a_large_batch_gets_its_own_segment() {
    let large = vec![5; 5 * BLOCK];
    let batches = [one(1, "a"), one(2, "b"), one(3, large), one(4, "c")];
    let disk = written(segments_of(2), &batches);
    let lengths: Vec<_> = (1..=4)
        .map(|number| disk.contents(&segment(number)).map(|file| file.len()))
        .collect();
    assert_eq!(lengths, [Some(3 * BLOCK), Some(7 * BLOCK), Some(3 * BLOCK), None]);
    assert_holds(&disk, segments_of(2), &batches);
}

#[test]
fn segment_size_may_change_between_runs() {
    let mut batches: Vec<WriteBatch> = (1..=5).map(|slot| one(slot, "v")).collect();
    let disk = written(segments_of(2), &batches);
    let mut log = open(&disk, segments_of(9)).expect("opens").log;
    for slot in 6..=20 {
        batches.push(batch(1, 5, slot, vec![accepted(slot, 1, "w")]));
        log.append(batches.last().expect("pushed")).expect("appends");
    }
    assert_holds(&disk, segments_of(3), &batches);
}

#[test]
fn a_batch_costs_one_write_and_one_sync() {
    let (disk, mut log) = create(segments_of(8));
    let before = disk.operation_count();
    log.append(&batch(
        1,
        0,
        2,
        vec![accepted(1, 1, "a"), accepted(2, 1, vec![1; 9000])],
    ))
    .expect("appends");
    assert_eq!(disk.operation_count() - before, 2);
}

#[test]
fn range_read_respects_its_limit_and_skips_gaps() {
    let records = vec![
        accepted(1, 1, vec![1; 10]),
        accepted(2, 1, vec![2; 10]),
        accepted(5, 1, vec![5; 10]),
    ];
    let (_disk, mut log) = create(segments_of(4));
    log.append(&batch(1, 0, 5, records.clone())).expect("appends");
    assert_eq!(
        log.read_range(slots(1, 9), usize::MAX).expect("readable"),
        records
    );
    assert_eq!(log.read_range(slots(1, 9), 20).expect("readable"), records[..2]);
    assert_eq!(
        log.read_range(slots(2, 9), 5).expect("readable"),
        records[1..2],
        "at least one value is returned"
    );
    assert_eq!(log.read_range(slots(3, 4), 5).expect("readable"), []);
    let (first, up_to) = (Slot(2), Slot(1));
    assert_eq!(log.read_range(first..=up_to, 5).expect("readable"), []);
}

/// L9: after a failed write, the log returns that error and no longer touches the disk.
#[test] // Covers L9.
fn every_call_after_a_failed_write_returns_the_first_error() {
    for failing in [0, 1] {
        let (disk, mut log) = create(segments_of(4));
        log.append(&one(1, "kept")).expect("appends");
        disk.fail(failing, io::ErrorKind::TimedOut);
        let first = log.append(&one(2, "lost")).expect_err("the disk failed");
        assert!(matches!(&first, LogError::Io { source, .. } if source.kind() == io::ErrorKind::TimedOut));
        let operations = disk.operation_count();
        let second = log.append(&batch(1, 0, 2, vec![])).expect_err("poisoned");
        assert_eq!(first.to_string(), second.to_string());
        assert_eq!(
            disk.operation_count(),
            operations,
            "a failed sync is never retried"
        );
        assert_eq!(log.read(Slot(1)).expect("readable"), Some(accepted(1, 1, "kept")));
        assert_eq!(
            log.read(Slot(2)).expect("readable"),
            None,
            "a failed write is not visible (L2)"
        );
        assert!(log.close().is_err());
    }
}

/// A11: the page cache still shows data that a failed sync lost. Recovery must make what it reports durable.
#[test] // Covers A11.
fn recovery_syncs_data_left_in_the_page_cache() {
    let (disk, mut log) = create(segments_of(4));
    let batches = [one(1, "one"), batch(2, 0, 2, vec![accepted(2, 2, "two")])];
    log.append(&batches[0]).expect("appends");
    disk.fail(1, io::ErrorKind::Other);
    log.append(&batches[1]).expect_err("the sync failed");
    drop(log);
    // Without an intervening recovery, a power failure reveals the loss.
    assert_holds(&disk.crash(|_| 0), segments_of(4), &batches[..1]);
    // The process restarts, but the machine does not.
    assert_holds(&disk, segments_of(4), &batches);
    assert_holds(&disk.crash(|_| 0), segments_of(4), &batches);
}

/// L9: a full disk is detected between batches and is not mistaken for a failed one. Reads continue, and
/// writes resume once there is space, with or without a restart.
#[test] // Covers L9.
fn full_disk_is_detected_at_a_segment_boundary() {
    let (disk, mut log) = create(segments_of(2));
    disk.limit(Some(2 * 3 * BLOCK as u64));
    let next = |slot| one(slot, "v");
    let mut batches: Vec<_> = (1..=4).map(next).collect();
    for batch in &batches {
        log.append(batch).expect("two segments hold two batches each");
    }
    let fifth = next(5);
    for _ in 0..2 {
        let error = log.append(&fifth).expect_err("no third segment");
        assert!(error.is_full() && matches!(error, LogError::Full { segment: 3, .. }));
    }
    assert_eq!(
        log.read_range(slots(1, 9), usize::MAX).expect("readable").len(),
        4
    );
    let copy = disk.fork();
    disk.limit(None);
    log.append(&fifth).expect("there is space again");
    batches.push(fifth);
    assert_holds(&disk.crash(|_| 0), segments_of(2), &batches);
    let restarted = open(&copy, segments_of(2)).expect("opens");
    assert_eq!(LogContents::of(&restarted), LogContents::after(&batches[..4]));
}

#[test]
fn other_segment_creation_errors_are_fatal() {
    let (disk, mut log) = create(segments_of(2));
    log.append(&batch(1, 0, 0, vec![])).expect("appends");
    log.append(&batch(1, 0, 0, vec![])).expect("appends");
    disk.fail(0, io::ErrorKind::PermissionDenied);
    let error = log.append(&batch(1, 0, 0, vec![])).expect_err("no next segment");
    assert!(matches!(error, LogError::Io { .. }) && !error.is_full());
}

/// Of the segments that a crash left unused, a complete one is used and a partial one is removed.
#[test]
fn unused_segment_after_the_last_batch_is_harmless() {
    let batches = [one(1, "v"), one(2, "w")];
    let usable = written(segments_of(2), &batches);
    let third = one(3, "x");
    // The third batch starts segment 2, and its write does not persist.
    let mut log = open(&usable, segments_of(2)).expect("opens").log;
    usable.halt(5);
    log.append(&third).expect_err("stopped");
    let usable = usable.crash(|_| 0);
    let partial = usable.fork();
    partial
        .rename(&segment(2), &unfinished(2))
        .expect("the rename succeeds");
    partial.truncate(&unfinished(2), BLOCK - 7);
    for (disk, left) in [(usable, segment(2)), (partial, unfinished(2))] {
        assert!(disk.contents(&left).is_some());
        let mut opened = open(&disk, segments_of(2)).expect("opens");
        assert_eq!(LogContents::of(&opened), LogContents::after(&batches));
        assert_eq!(opened.report.torn, None);
        assert_eq!(disk.contents(&unfinished(2)), None);
        opened.log.append(&third).expect("appends");
        let all = [batches[0].clone(), batches[1].clone(), third.clone()];
        assert_holds(&disk, segments_of(2), &all);
    }
}

/// L10, J4: a log with another owner is rejected and left unchanged.
#[test]
fn log_of_another_replica_cluster_or_directory_is_rejected() {
    let disk = written(segments_of(2), &[one(1, "v")]);
    let before = disk.contents(&segment(1));
    let others = [
        LogIdentity {
            cluster: "other".parse().expect("a valid cluster name"),
            ..identity()
        },
        LogIdentity {
            replica: ReplicaId(1),
            ..identity()
        },
        LogIdentity {
            incarnation: synod_proto::ids::Incarnation([1; 16]),
            ..identity()
        },
    ];
    for other in others {
        let error = Log::open(Arc::new(disk.clone()), other, segments_of(2)).expect_err("foreign");
        assert!(matches!(error, LogError::ForeignSegment { .. }), "{error}");
    }
    assert_eq!(disk.contents(&segment(1)), before);

    let empty = MemoryDisk::default();
    assert!(matches!(open(&empty, segments_of(2)), Err(LogError::NoSegments)));
}

#[test]
#[should_panic(expected = "the promised ballot never decreases")]
fn batch_that_lowers_the_promise_panics() {
    let (_disk, mut log) = create(segments_of(2));
    log.append(&batch(2, 0, 0, vec![])).expect("appends");
    log.append(&batch(1, 0, 0, vec![])).ok();
}

#[test]
#[should_panic(expected = "meta covers every record")]
fn batch_whose_meta_does_not_cover_its_records_panics() {
    let (_disk, mut log) = create(segments_of(2));
    log.append(&batch(1, 0, 1, vec![accepted(2, 1, "v")])).ok();
}

#[test]
fn the_log_works_on_real_files() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let disk = Arc::new(FileDisk::new(directory.path()));
    let options = segments_of(3);
    Log::create(&disk, &identity(), options).expect("creates");
    let mut batches = Vec::new();
    for round in 1..=4 {
        let mut opened = Log::open(Arc::clone(&disk), identity(), options).expect("opens");
        assert_eq!(LogContents::of(&opened), LogContents::after(&batches));
        for slot in round * 10..round * 10 + 5 {
            let value = vec![7; usize::try_from(slot * 130).expect("small")];
            batches.push(batch(round, 0, slot, vec![accepted(slot, round, value)]));
            opened
                .log
                .append(batches.last().expect("pushed"))
                .expect("appends");
        }
    }
    let opened = Log::open(Arc::clone(&disk), identity(), options).expect("opens");
    assert_eq!(LogContents::of(&opened), LogContents::after(&batches));
    assert!(
        opened.report.segment_count > 3 && opened.report.corrupt.is_empty() && opened.report.torn.is_none()
    );
    assert_eq!(
        disk.create(&segment(1), 1).expect_err("it exists").kind(),
        io::ErrorKind::AlreadyExists
    );
}

#[test]
fn a_segment_is_never_shorter_than_its_header_and_one_batch() {
    let options = LogOptions {
        segment_bytes: 1,
        ..LogOptions::default()
    };
    let batches = [one(1, "v"), one(2, "w")];
    let disk = written(options, &batches);
    assert_eq!(disk.contents(&segment(2)).map(|file| file.len()), Some(2 * BLOCK));
    assert_holds(&disk, options, &batches);
    assert!(matches!(
        open(&disk, options).expect("opens").log.read(Slot(3)),
        Ok(None)
    ));
    assert!(!matches!(
        open(&disk, options).expect("opens").log.read(Slot(1)),
        Err(ReadError::Corrupt { .. })
    ));
}
