//! Crash tests: after a crash at any point, with any subset of the unsynced writes persisted, no synced data
//! is lost and none is fabricated (L2, L7).

use crate::log_support::{
    BLOCK, LogContents, assert_holds, create, identity, one, open, random_batch, segment, segments_of,
    unfinished, written,
};
use proptest::prelude::*;
use std::io;
use std::sync::Arc;
use synod_coordinator::log::{CrashImage, Disk, Log, LogError, MemoryDisk};
use synod_coordinator_core::durable::{DurableMeta, WriteBatch};
use synod_proto::random::Random;

fn crash() -> impl Strategy<Value = CrashImage> {
    prop_oneof![
        Just(CrashImage::Nothing),
        Just(CrashImage::Everything),
        any::<u64>().prop_map(CrashImage::Torn),
        any::<u64>().prop_map(CrashImage::Subset),
        any::<u64>().prop_map(CrashImage::Subset),
    ]
}

/// One run of a process: the number of disk operations before the machine halts, the resulting crash image,
/// and optionally a second crash during the following recovery.
#[derive(Clone, Debug)]
struct ProcessRun {
    operations: u64,
    crash: CrashImage,
    interrupted_start: Option<(u64, CrashImage)>,
}

fn process_run() -> impl Strategy<Value = ProcessRun> {
    (0u64..30, crash(), proptest::option::of((0u64..4, crash()))).prop_map(
        |(operations, crash, interrupted_start)| ProcessRun {
            operations,
            crash,
            interrupted_start,
        },
    )
}

fn simulate(blocks: u64, runs: &[ProcessRun], seed: u64) {
    let options = segments_of(blocks);
    let mut random = Random::new(seed);
    let (mut disk, log) = create(options);
    drop(log);
    let mut batches: Vec<WriteBatch> = Vec::new();
    for process_run in runs {
        let mut opened = open(&disk, options).expect("a crashed log opens");
        assert_eq!(LogContents::of(&opened), LogContents::after(&batches));
        disk.halt(process_run.operations);
        let mut meta = batches
            .last()
            .map_or_else(DurableMeta::default, |batch| batch.meta.clone());
        let interrupted = loop {
            let next = random_batch(&meta, &mut random, 3 * BLOCK);
            match opened.log.append(&next) {
                Ok(()) => {
                    meta = next.meta.clone();
                    batches.push(next);
                }
                Err(_) => break next,
            }
        };
        disk = disk.crash_to(process_run.crash);
        if let Some((operations, crash)) = process_run.interrupted_start {
            disk.halt(operations);
            open(&disk, options).ok();
            disk = disk.crash_to(crash);
        }
        let opened = open(&disk, options).expect("a crashed log opens");
        let state = LogContents::of(&opened);
        assert!(
            opened.report.corrupt.is_empty(),
            "a crash is not corruption: {:?}",
            opened.report
        );
        let mut with_interrupted = batches.clone();
        with_interrupted.push(interrupted);
        // The interrupted batch may have persisted completely, in which case it counts from now on.
        if state == LogContents::after(&with_interrupted) {
            batches = with_interrupted;
        } else {
            assert_eq!(
                state,
                LogContents::after(&batches),
                "exactly the synced batches are recovered"
            );
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, failure_persistence: None, ..ProptestConfig::default() })]
    /// L7: whatever a power failure leaves of the last writes, the log recovers every synced batch and
    /// fabricates nothing.
    #[test] // Covers L7.
    fn crash_loses_no_synced_batch_and_fabricates_none(
        blocks in 1u64..12,
        runs in proptest::collection::vec(process_run(), 1..6),
        seed in any::<u64>(),
    ) {
        simulate(blocks, &runs, seed);
    }

    /// Recovery never panics on arbitrary corruption.
    #[test]
    fn arbitrary_corruption_never_panics(
        seed in any::<u64>(),
        corruption in proptest::collection::vec((any::<u32>(), 1usize..5000, any::<u8>()), 1..6),
    ) {
        let mut random = Random::new(seed);
        let options = segments_of(4);
        let (disk, mut log) = create(options);
        let mut meta = DurableMeta::default();
        for _ in 0..8 {
            let next = random_batch(&meta, &mut random, 2 * BLOCK);
            meta = next.meta.clone();
            log.append(&next).expect("appends");
        }
        drop(log);
        for (at, length, byte) in corruption {
            let number = u64::from(at % 3) + 1;
            if let Some(file) = disk.contents(&segment(number)) {
                let start = at as usize / 3 % file.len();
                disk.overwrite(&segment(number), start..(start + length).min(file.len()), byte);
            }
        }
        if let Ok(opened) = open(&disk, options) {
            let found = LogContents::of(&opened);
            prop_assert!(found.meta.accepted_up_to <= meta.accepted_up_to);
        }
    }
}

/// A long batch is torn, a shorter one replaces it, and the machine crashes again. The remains of the long
/// batch must not reappear.
#[test]
fn remains_of_a_torn_batch_never_reappear() {
    // A few blocks, and more than one write can zero.
    for blocks in [4, 700] {
        let options = segments_of(1000);
        let short = |slot| one(slot, "short");
        let long = one(2, vec![9; blocks * BLOCK]);
        let (disk, mut log) = create(options);
        log.append(&short(1)).expect("appends");
        disk.halt(1);
        log.append(&long).expect_err("stopped");
        // Everything but the first sector persists.
        let mut is_first = true;
        let disk = disk.crash(|bound| usize::from(!std::mem::take(&mut is_first)) * (bound - 1));

        let mut opened = open(&disk, options).expect("opens");
        let torn = opened.report.torn.expect("a torn tail");
        assert!(torn.bytes >= (blocks * BLOCK) as u64);
        let rest = disk
            .contents(&segment(1))
            .expect("the segment exists")
            .split_off(2 * BLOCK);
        assert!(rest.iter().all(|byte| *byte == 0));
        opened.log.append(&short(2)).expect("appends");
        let disk = disk.crash(|_| 0);
        let opened = open(&disk, options).expect("opens");
        assert_eq!(opened.report.torn, None);
        assert_eq!(
            LogContents::of(&opened),
            LogContents::after(&[short(1), short(2)])
        );
    }
}

/// Number of disk operations in creating a segment: create, write the header, sync, rename, and sync the
/// directory.
const CREATION_STEPS: u64 = 5;

fn every_crash() -> impl Iterator<Item = CrashImage> {
    let subsets = (0..40).map(CrashImage::Subset);
    [CrashImage::Nothing, CrashImage::Everything]
        .into_iter()
        .chain(subsets)
}

/// After a crash at any step of creating a log, there is either no log or an empty one, and it can be created
/// again.
#[test]
fn log_creation_can_be_retried_after_a_crash() {
    for operations in 0..CREATION_STEPS {
        for crash in every_crash() {
            let disk = MemoryDisk::default();
            disk.halt(operations);
            let created = Log::create(&Arc::new(disk.clone()), &identity(), segments_of(2));
            assert!(created.is_err());
            let disk = disk.crash_to(crash);
            match open(&disk, segments_of(2)) {
                Ok(opened) => assert_eq!(LogContents::of(&opened), LogContents::default()),
                Err(error) => assert!(matches!(error, LogError::NoSegments), "{error}"),
            }
            // This is how the data directory handles a partially created log.
            for name in disk.list().expect("lists") {
                disk.remove(&name).expect("removed");
            }
            Log::create(&Arc::new(disk.clone()), &identity(), segments_of(2)).expect("creates");
            assert_eq!(
                LogContents::of(&open(&disk, segments_of(2)).expect("opens")),
                LogContents::default()
            );
        }
    }
}

/// L3, A10: crash at every step of creating the next segment, in advance or on demand, with any part of it
/// persisted, and again during the following recovery. No synced data is lost, nothing is mistaken for
/// corruption, and the log remains usable.
#[test] // Covers L3.
fn crash_at_any_step_of_segment_creation_loses_nothing() {
    let options = segments_of(2);
    let batches: Vec<WriteBatch> = (1..=2).map(|slot| one(slot, format!("value {slot}"))).collect();
    let third = one(3, "value 3");
    let (mut left_unfinished, mut left_ready) = (0, 0);
    for is_ahead in [false, true] {
        for operations in 0..CREATION_STEPS {
            for crash in every_crash() {
                let disk = written(options, &batches);
                let mut log = open(&disk, options).expect("opens").log;
                disk.halt(operations);
                if is_ahead {
                    log.preallocate_next_segment().expect_err("stopped");
                } else {
                    log.append(&third).expect_err("stopped");
                }
                let disk = disk.crash_to(crash);
                left_unfinished += u64::from(disk.contents(&unfinished(2)).is_some());
                left_ready += u64::from(disk.contents(&segment(2)).is_some());
                // Crash again during the first operations of recovery.
                for again in 0..4 {
                    let disk = disk.fork();
                    disk.halt(again);
                    open(&disk, options).ok();
                    assert_recovers(&disk.crash_to(crash), &batches, &third);
                }
                assert_recovers(&disk, &batches, &third);
            }
        }
    }
    assert!(
        left_unfinished > 20 && left_ready > 20,
        "{left_unfinished} {left_ready}"
    );
}

fn assert_recovers(disk: &MemoryDisk, batches: &[WriteBatch], third: &WriteBatch) {
    let options = segments_of(2);
    let before = disk.contents(&unfinished(2)).is_some();
    let mut opened = open(disk, options).expect("a crashed log opens");
    assert_eq!(LogContents::of(&opened), LogContents::after(batches));
    assert_eq!(opened.report.corrupt, []);
    assert_eq!(opened.report.torn, None);
    assert_eq!(opened.report.unfinished.len(), usize::from(before));
    assert_eq!(
        disk.contents(&unfinished(2)),
        None,
        "the partial segment is removed"
    );
    opened.log.append(third).expect("the log remains writable");
    let disk = disk.crash(|_| 0);
    let mut all = batches.to_vec();
    all.push(third.clone());
    assert_holds(&disk, options, &all);
}

/// A failure at any step of creating a segment hinders neither a retry nor the next startup.
#[test]
fn failed_segment_creation_is_retried_without_overwriting() {
    let options = segments_of(2);
    let first = one(1, "v");
    for failing in 0..CREATION_STEPS {
        // Removing the partial segment either succeeds or also fails.
        for second_failing in [None, Some(failing + 1)] {
            let disk = written(options, std::slice::from_ref(&first));
            let mut log = open(&disk, options).expect("opens").log;
            disk.fail(failing, io::ErrorKind::Other);
            if let Some(second) = second_failing {
                disk.fail(second, io::ErrorKind::Other);
            }
            let error = log.preallocate_next_segment().expect_err("failed");
            assert!(matches!(error, LogError::Io { .. }), "{error}");
            disk.clear_faults();
            let retried = log.preallocate_next_segment();
            // A renamed file that could not be removed is left in place, and the next startup uses it.
            let is_named = disk.contents(&segment(2)).is_some();
            assert!(retried.is_ok() || (is_named && second_failing.is_some()));
            drop(log);
            let mut opened = open(&disk, options).expect("opens");
            assert_eq!(
                LogContents::of(&opened),
                LogContents::after(std::slice::from_ref(&first))
            );
            for slot in 2..6 {
                let next = one(slot, "w");
                opened.log.append(&next).expect("the log remains writable");
            }
        }
    }
}
