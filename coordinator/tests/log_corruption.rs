//! Tests of corruption in synced data: an unreadable slot is not empty, and a torn tail is not corruption
//! (L3, L7, A10).

use crate::log_support;
use crate::log_support::{
    BLOCK, LogContents, accepted, batch, create, identity, one, open, random_batch, random_below, segment,
    segments_of, written,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use synod_coordinator::log::report::{LogCorruption, LogCorruptionKind, RecoveryReport, TornTail};
use synod_coordinator::log::{Disk, Log, LogError, MemoryDisk, OpenedLog, ReadError};
use synod_coordinator_core::durable::{DurableMeta, RecoveredState, WriteBatch};
use synod_coordinator_core::paxos::{Ballot, Slot};
use synod_proto::random::Random;

/// Returns four batches of one block each, so that batch `n` starts at block `n`.
fn four_batches() -> [WriteBatch; 4] {
    [
        batch(
            1,
            0,
            3,
            vec![
                accepted(1, 1, "one"),
                accepted(2, 1, "two"),
                accepted(3, 1, "three"),
            ],
        ),
        batch(1, 2, 5, vec![accepted(4, 1, "four"), accepted(5, 1, "five")]),
        batch(
            2,
            2,
            6,
            vec![accepted(3, 2, "three, again"), accepted(6, 2, "six")],
        ),
        batch(2, 4, 7, vec![accepted(7, 2, "seven")]),
    ]
}

fn ballots(slots: &[(u64, u64)]) -> BTreeMap<Slot, Ballot> {
    slots
        .iter()
        .map(|(slot, round)| (Slot(*slot), log_support::ballot(*round)))
        .collect()
}

fn unreadable(slots: &[u64]) -> BTreeSet<Slot> {
    slots.iter().copied().map(Slot).collect()
}

fn corrupt(opened: &OpenedLog<MemoryDisk>) -> &[LogCorruption] {
    assert_eq!(opened.report.torn, None, "corruption is never truncated");
    &opened.report.corrupt
}

fn position_of(disk: &MemoryDisk, number: u64, text: &str) -> usize {
    let file = disk.contents(&segment(number)).expect("the segment exists");
    file.windows(text.len())
        .position(|window| window == text.as_bytes())
        .expect("the segment contains the value")
}

/// L3: a lost batch affects no slot decided before the gap, and none above the highest slot accepted after
/// it. Of the other slots, those without a later record are unreadable.
#[test] // Covers L3.
fn lost_batch_marks_every_slot_it_may_have_held_unreadable() {
    let batches = four_batches();
    let disk = written(segments_of(8), &batches);
    disk.flip(&segment(1), 3 * BLOCK + 60, 3);
    let opened = open(&disk, segments_of(8)).expect("corruption is not an error");
    let expected = RecoveredState {
        meta: batches[3].meta.clone(),
        readable: ballots(&[(1, 1), (2, 1), (7, 2)]),
        unreadable: unreadable(&[3, 4, 5, 6]),
        ..RecoveredState::default()
    };
    assert_eq!(opened.recovered, expected);
    let kind = LogCorruptionKind::Batches {
        count: 1,
        first: Slot(3),
        up_to: Slot(6),
    };
    assert_eq!(
        corrupt(&opened),
        [LogCorruption {
            segment: 1,
            offset: 3 * BLOCK as u64,
            kind
        }]
    );
    assert!(matches!(
        opened.log.read(Slot(4)),
        Err(ReadError::Unreadable { slot: Slot(4) })
    ));
    let range = opened.log.read_range(Slot(1)..=Slot(7), usize::MAX);
    assert!(matches!(range, Err(ReadError::Unreadable { slot: Slot(3) })));
    assert_eq!(
        opened
            .log
            .read_range(Slot(1)..=Slot(2), usize::MAX)
            .expect("readable")
            .len(),
        2
    );
}

#[test]
fn corrupt_value_loses_only_its_slot_and_no_older_value_is_used() {
    let batches = four_batches();
    let disk = written(segments_of(8), &batches);
    let at = position_of(&disk, 1, "three, again");
    disk.flip(&segment(1), at, 0);
    let opened = open(&disk, segments_of(8)).expect("opens");
    let expected = RecoveredState {
        meta: batches[3].meta.clone(),
        readable: ballots(&[(1, 1), (2, 1), (4, 1), (5, 1), (6, 2), (7, 2)]),
        unreadable: unreadable(&[3]),
        ..RecoveredState::default()
    };
    assert_eq!(opened.recovered, expected);
    let kind = LogCorruptionKind::Value { slot: Slot(3) };
    assert_eq!(
        corrupt(&opened),
        [LogCorruption {
            segment: 1,
            offset: at as u64,
            kind
        }]
    );
}

#[test]
fn corrupt_superseded_value_loses_nothing() {
    let batches = four_batches();
    let disk = written(segments_of(8), &batches);
    disk.flip(&segment(1), position_of(&disk, 1, "three"), 0);
    let opened = open(&disk, segments_of(8)).expect("opens");
    assert_eq!(LogContents::of(&opened), LogContents::after(&batches));
    assert_eq!(corrupt(&opened).len(), 1, "the corruption is still reported");
}

#[test]
fn later_record_repairs_a_slot_durably() {
    let disk = written(segments_of(8), &four_batches());
    disk.flip(&segment(1), 3 * BLOCK + 60, 3);
    let mut opened = open(&disk, segments_of(8)).expect("opens");
    opened
        .log
        .append(&batch(3, 4, 7, vec![accepted(4, 3, "repaired")]))
        .expect("appends");
    assert_eq!(
        opened.log.read(Slot(4)).expect("readable"),
        Some(accepted(4, 3, "repaired"))
    );
    let again = open(&disk, segments_of(8)).expect("opens");
    assert_eq!(again.recovered.unreadable, unreadable(&[3, 5, 6]));
    assert_eq!(
        again.log.read(Slot(4)).expect("readable"),
        Some(accepted(4, 3, "repaired"))
    );
}

/// A zeroed batch is detected by the gap in the sequence numbers.
#[test]
fn zeroed_batch_is_detected() {
    let disk = written(segments_of(8), &four_batches());
    disk.overwrite(&segment(1), 3 * BLOCK..4 * BLOCK, 0);
    let opened = open(&disk, segments_of(8)).expect("opens");
    assert_eq!(opened.recovered.unreadable, unreadable(&[3, 4, 5, 6]));
}

#[test]
fn missing_middle_segment_is_reported_as_corruption() {
    let batches = four_batches();
    // There is one batch per segment. `expected` is the slots between the prefix decided before the gap and
    // the highest slot accepted after it, minus those that later batches hold.
    for (gone, expected) in [(1, vec![1, 2]), (2, vec![1, 2, 4, 5]), (3, vec![3, 4, 5, 6])] {
        let disk = written(segments_of(1), &batches);
        disk.remove(&segment(gone)).expect("removed");
        let opened = open(&disk, segments_of(1)).expect("opens");
        assert_eq!(
            opened.recovered.unreadable,
            unreadable(&expected),
            "segment {gone}"
        );
        assert_eq!(opened.recovered.meta, batches[3].meta);
        assert!(matches!(
            corrupt(&opened),
            [LogCorruption {
                kind: LogCorruptionKind::Batches { count: 1, .. },
                ..
            }]
        ));
    }
}

#[test]
fn unreadable_sector_is_treated_as_corruption() {
    let disk = written(segments_of(8), &four_batches());
    disk.make_unreadable(&segment(1), 3 * BLOCK + 1000);
    let opened = open(&disk, segments_of(8)).expect("opens");
    assert_eq!(opened.recovered.unreadable, unreadable(&[3, 4, 5, 6]));
}

#[test]
fn corruption_after_startup_is_a_read_error() {
    let disk = written(segments_of(8), &four_batches());
    let opened = open(&disk, segments_of(8)).expect("opens");
    let at = position_of(&disk, 1, "five");
    disk.flip(&segment(1), at + 1, 7);
    let error = opened.log.read(Slot(5)).expect_err("the value is corrupt");
    assert!(
        matches!(error, ReadError::Corrupt { slot: Slot(5), segment: 1, offset } if offset == at as u64),
        "{error}"
    );
    assert!(matches!(
        opened.log.read_range(Slot(4)..=Slot(6), usize::MAX),
        Err(ReadError::Corrupt { .. })
    ));
    assert!(opened.log.load(Slot::ZERO, drop).is_err());
    assert!(opened.log.read(Slot(4)).expect("readable").is_some());
}

/// Known limitation: corruption confined to the last batch looks like a torn write, and is truncated.
#[test]
fn corruption_of_only_the_last_batch_is_a_torn_tail() {
    let batches = four_batches();
    for at in [
        4 * BLOCK + 3,
        4 * BLOCK + 100,
        position_of(&written(segments_of(8), &batches), 1, "seven"),
    ] {
        let disk = written(segments_of(8), &batches);
        disk.flip(&segment(1), at, 1);
        let opened = open(&disk, segments_of(8)).expect("opens");
        assert_eq!(LogContents::of(&opened), LogContents::after(&batches[..3]));
        let torn = Some(TornTail {
            segment: 1,
            offset: 4 * BLOCK as u64,
            bytes: BLOCK as u64,
        });
        assert_eq!(
            opened.report,
            RecoveryReport {
                segment_count: 1,
                batch_count: 3,
                torn,
                ..RecoveryReport::default()
            }
        );
        let file = disk.contents(&segment(1)).expect("the segment exists");
        assert!(
            file[4 * BLOCK..].iter().all(|byte| *byte == 0),
            "the torn tail is zeroed"
        );
        assert_eq!(open(&disk, segments_of(8)).expect("opens").report.torn, None);
    }
}

/// A graceful shutdown appends an empty batch, so the known limitation affects only crashed replicas.
#[test]
fn corruption_of_the_last_records_is_detected_after_a_graceful_shutdown() {
    let batches = four_batches();
    let (disk, mut log) = create(segments_of(8));
    for batch in &batches {
        log.append(batch).expect("appends");
    }
    log.close().expect("closes");
    disk.flip(&segment(1), position_of(&disk, 1, "seven"), 1);
    let opened = open(&disk, segments_of(8)).expect("opens");
    assert_eq!(opened.recovered.unreadable, unreadable(&[7]));
    assert_eq!(opened.recovered.meta, batches[3].meta);
}

/// L7: an unreadable promise cannot be kept. A log with more corruption at its tail than one write explains
/// is rejected and left unchanged.
#[test]
fn a_log_that_may_have_lost_its_last_promise_does_not_open() {
    type Corruptor = fn(&MemoryDisk);
    let corruption: [(&str, Corruptor); 7] = [
        ("two headers", |disk| {
            disk.flip(&segment(3), BLOCK + 60, 1);
            disk.flip(&segment(3), 2 * BLOCK + 60, 1);
        }),
        ("a value and the next header", |disk| {
            disk.flip(&segment(3), position_of(disk, 3, "value 5"), 1);
            disk.flip(&segment(3), 2 * BLOCK + 60, 1);
        }),
        ("a header and the next value", |disk| {
            disk.flip(&segment(3), BLOCK + 60, 1);
            disk.flip(&segment(3), position_of(disk, 3, "value 6"), 1);
        }),
        ("a header misdirected onto the previous one", |disk| {
            let (own, before) = (2 * BLOCK, BLOCK);
            let sector = disk
                .contents_in(&segment(3), own..own + 512)
                .expect("the range exists");
            disk.misdirect_write(&segment(3), before, &sector);
            disk.overwrite(&segment(3), own..own + 512, 0);
        }),
        ("two segments", |disk| {
            disk.flip(&segment(2), 2 * BLOCK + 60, 1);
            disk.overwrite(&segment(3), BLOCK..3 * BLOCK, 0x55);
        }),
        ("a truncated file", |disk| disk.truncate(&segment(3), 2 * BLOCK)),
        ("a whole segment", |disk| {
            disk.overwrite(&segment(3), 0..3 * BLOCK, 0x55);
        }),
    ];
    let batches: Vec<WriteBatch> = (1..=6).map(|slot| one(slot, format!("value {slot}"))).collect();
    for (what, corruption) in corruption {
        let disk = written(segments_of(2), &batches);
        corruption(&disk);
        let before: Vec<_> = (1..=3).map(|number| disk.contents(&segment(number))).collect();
        let opened = open(&disk, segments_of(2));
        assert!(
            matches!(opened, Err(LogError::TailLost { .. })),
            "{what}: {opened:?}"
        );
        let after: Vec<_> = (1..=3).map(|number| disk.contents(&segment(number))).collect();
        assert!(before == after, "{what}: a rejected log is left unchanged");
    }
}

#[test]
fn missing_segment_before_a_preallocated_one_is_rejected() {
    let batches: Vec<WriteBatch> = (1..=3).map(|slot| one(slot, "v")).collect();
    let disk = written(segments_of(1), &batches);
    // The fourth batch creates segment 4, and its write does not persist.
    let mut log = open(&disk, segments_of(1)).expect("opens").log;
    disk.halt(5);
    log.append(&batch(2, 0, 3, vec![])).expect_err("stopped");
    let crashed = disk.crash(|_| 0);
    assert!(crashed.contents(&segment(4)).is_some());
    // Segment 3 held the latest promise.
    crashed.remove(&segment(3)).expect("removed");
    assert!(matches!(
        open(&crashed, segments_of(1)),
        Err(LogError::TailLost { segment: 3, .. })
    ));
}

/// L3, A10: a segment is named only once it is complete. A short last segment was therefore truncated and may
/// have lost synced batches and promises; it is never mistaken for a partially created one.
#[test] // Covers L3.
fn truncated_last_segment_is_never_treated_as_empty() {
    let batches = four_batches();
    for (what, written_count) in [
        ("holds batches", 4),
        ("is the log's only one", 1),
        ("was never used", 3),
    ] {
        let disk = MemoryDisk::default();
        Log::create(&Arc::new(disk.clone()), &identity(), segments_of(1)).expect("creates");
        let mut log = open(&disk, segments_of(1)).expect("opens").log;
        for batch in &batches[..written_count] {
            log.append(batch).expect("appends");
        }
        if what == "was never used" {
            log.preallocate_next_segment().expect("the segment is created");
        }
        drop(log);
        let last = disk.list().expect("lists").pop().expect("a segment");
        let whole = disk.contents(&last).expect("the segment exists").len();
        for length in [0, 1, 50, 93, 94, BLOCK - 1, BLOCK, BLOCK + 1, whole - 1] {
            let cut = disk.fork();
            cut.truncate(&last, length);
            let opened = open(&cut, segments_of(1));
            assert!(
                matches!(opened, Err(LogError::TailLost { .. })),
                "{what}, truncated to {length}: {opened:?}"
            );
            let left = cut.contents(&last).expect("a rejected log is left unchanged");
            assert_eq!(left.len(), length);
        }
    }
}

/// L3: a segment with a corrupt header and no batches is known to be empty only if just one header byte is
/// wrong.
#[test] // Covers L3.
fn a_segment_without_its_header_is_not_known_to_be_empty() {
    let disk = written(segments_of(2), &four_batches()[..2]);
    let mut log = open(&disk, segments_of(2)).expect("opens").log;
    log.preallocate_next_segment().expect("the segment is created");
    drop(log);
    let corrupted = |byte: usize, bit: u8| {
        let disk = disk.fork();
        disk.flip(&segment(2), byte, bit);
        disk
    };
    for byte in 0..94 {
        let opened = open(&corrupted(byte, 3), segments_of(2)).expect("a single corrupt byte is recognized");
        assert_eq!(LogContents::of(&opened), LogContents::after(&four_batches()[..2]));
        let site = LogCorruption {
            segment: 2,
            offset: 0,
            kind: LogCorruptionKind::SegmentHeader,
        };
        assert_eq!(corrupt(&opened), [site]);
    }
    let twice = corrupted(40, 3);
    twice.flip(&segment(2), 41, 3);
    let zeros = disk.fork();
    zeros.overwrite(&segment(2), 0..3 * BLOCK, 0);
    for image in [twice, zeros] {
        let opened = open(&image, segments_of(2));
        assert!(
            matches!(opened, Err(LogError::TailLost { segment: 2, .. })),
            "{opened:?}"
        );
    }
}

/// L3: a preallocated segment proves that its predecessor held a batch, even if nothing else does.
#[test] // Covers L3.
fn preallocated_segment_proves_that_the_last_batch_was_synced() {
    let disk = written(segments_of(1), &four_batches());
    let cut = disk.fork();
    cut.flip(&segment(4), BLOCK + 60, 1);
    let opened = open(&cut, segments_of(1)).expect("known limitation: this looks like a torn write");
    assert!(opened.report.torn.is_some());
    open(&disk, segments_of(1))
        .expect("opens")
        .log
        .preallocate_next_segment()
        .expect("the segment is created");
    let corruption: [fn(&MemoryDisk); 2] = [
        |disk| disk.flip(&segment(4), BLOCK + 60, 1),
        |disk| disk.overwrite(&segment(4), BLOCK..2 * BLOCK, 0),
    ];
    for corruption in corruption {
        let corrupt = disk.fork();
        corruption(&corrupt);
        let opened = open(&corrupt, segments_of(1));
        assert!(
            matches!(opened, Err(LogError::TailLost { segment: 4, .. })),
            "{opened:?}"
        );
    }
}

/// A single bit flip anywhere in a log is harmless, or is reported, or hits the last batch, which is
/// truncated.
#[test]
fn a_flipped_bit_in_any_sector_never_loses_anything_silently() {
    let mut random = Random::new(11);
    let mut batches = Vec::new();
    let (disk, mut log) = create(segments_of(5));
    let mut meta = DurableMeta::default();
    while batches.len() < 14 {
        let next = random_batch(&meta, &mut random, 3 * BLOCK);
        log.append(&next).expect("appends");
        meta = next.meta.clone();
        batches.push(next);
    }
    drop(log);
    let (whole, cut) = (
        LogContents::after(&batches),
        LogContents::after(&batches[..batches.len() - 1]),
    );
    let closed = disk.fork();
    open(&closed, segments_of(5))
        .expect("opens")
        .log
        .close()
        .expect("closes");
    assert!(
        disk.contents(&segment(4)).is_some(),
        "the log is long enough to have sealed segments"
    );

    let (mut untouched, mut reported, mut torn) = (0, 0, 0);
    for name in disk.list().expect("lists") {
        let length = disk.contents(&name).expect("the file exists").len();
        for (sector, closes) in
            (0..length / 512).flat_map(|sector| [(sector, false), (sector, true)].repeat(4))
        {
            // Headers are at the start of a sector; values may be anywhere.
            let byte = sector * 512
                + [random_below(&mut random, 512), random_below(&mut random, 96)]
                    [random_below(&mut random, 2)];
            let bit = u8::try_from(random_below(&mut random, 8)).expect("below 8");
            let corrupted = if closes { closed.fork() } else { disk.fork() };
            corrupted.flip(&name, byte, bit);
            let opened =
                open(&corrupted, segments_of(5)).unwrap_or_else(|error| panic!("{name} {byte}: {error}"));
            let state = LogContents::of(&opened);
            if state == whole {
                untouched += 1;
                continue;
            }
            if !closes && state == cut && opened.report.torn.is_some() {
                torn += 1;
                continue;
            }
            reported += 1;
            assert_eq!(state.meta, whole.meta, "{name} {byte}");
            assert!(
                !opened.report.corrupt.is_empty() && opened.report.torn.is_none(),
                "{name} {byte}"
            );
            for (slot, value) in &whole.values {
                let found = state.values.get(slot);
                assert!(
                    found == Some(value) || (found.is_none() && state.unreadable.contains(slot)),
                    "{name} {byte}: slot {slot}"
                );
            }
            // The next recovery reports the same state: no evidence was removed.
            assert_eq!(
                LogContents::of(&open(&corrupted, segments_of(5)).expect("opens")),
                state
            );
        }
    }
    assert!(
        untouched > 20 && reported > 20 && torn > 0,
        "{untouched} {reported} {torn}"
    );
}
