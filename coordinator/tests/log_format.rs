//! Golden tests of the on-disk format: every later version must be able to read an existing log (J9).

use crate::log_support::{
    BLOCK, LogContents, accepted, batch, identity, open, segment, segments_of, written,
};
use synod_coordinator::log::{Disk, DiskFile, LogError, MemoryDisk};
use synod_coordinator_core::durable::WriteBatch;

fn golden_batches() -> [WriteBatch; 2] {
    [
        batch(1, 0, 2, vec![accepted(1, 1, "one"), accepted(2, 1, "")]),
        batch(2, 1, 2, vec![accepted(2, 2, "two")]),
    ]
}

/// Offsets and bytes of everything in segment 1 except zero padding.
const GOLDEN: &[(usize, &str)] = &[
    (
        0,
        "53594e4f444c4f47010000000010000001000000000000000050000000000000696e6361726e6174696f6e2d30313233\
         020474657374000000000000000000000000000000000000000000000000000000000000000000000000879cd255",
    ),
    (
        4096,
        "53594e4f44424154c6000000c90000000100000000000000010000000000000001000000000000000010000000000000\
         010000000000000001030000000000000001000000000000000000000000000000020000000000000001000307070707\
         070707070707070707070707020000000000000009090909090909090200000001000000000000000100000000000000\
         0103000000000000000300000061d7d8400200000000000000010000000000000001030000000000000000000000ba01\
         caa4f5263a296f6e65",
    ),
    (
        8192,
        "53594e4f44424154a5000000a80000000100000000000000020000000000000001000000000000000020000000000000\
         020000000000000001030000000000000001000000000000000100000000000000020000000000000001000307070707\
         070707070707070707070707020000000000000009090909090909090100000002000000000000000200000000000000\
         0103000000000000000300000099b8ea84fc6432f874776f",
    ),
];

#[test] // Covers J9.
fn written_segment_matches_the_golden_bytes() {
    let disk = written(segments_of(4), &golden_batches());
    let file = disk.contents(&segment(1)).expect("the segment exists");
    let mut expected = vec![0; 5 * BLOCK];
    for (offset, bytes) in GOLDEN {
        let bytes = hex::decode(bytes).expect("hexadecimal");
        expected[*offset..offset + bytes.len()].copy_from_slice(&bytes);
    }
    let print = |file: &[u8]| {
        let end = |block: &[u8]| {
            block
                .iter()
                .rposition(|byte| *byte != 0)
                .map_or(0, |last| last + 1)
        };
        file.chunks(BLOCK)
            .map(|block| hex::encode(&block[..end(block)]))
            .collect::<Vec<_>>()
    };
    assert_eq!(print(&file), print(&expected));
}

/// J9: conversely, the golden bytes can be read as a log.
#[test]
fn a_log_of_format_1_is_read() {
    let disk = MemoryDisk::default();
    let file = disk.create(&segment(1), 5 * BLOCK as u64).expect("creates");
    for (offset, bytes) in GOLDEN {
        file.write_at(&hex::decode(bytes).expect("hexadecimal"), *offset as u64)
            .expect("writes");
    }
    let opened = open(&disk, segments_of(4)).expect("opens");
    assert_eq!(LogContents::of(&opened), LogContents::after(&golden_batches()));
}

#[test]
fn newer_format_is_rejected_and_left_unchanged() {
    let disk = written(segments_of(4), &golden_batches());
    let mut header = disk.contents(&segment(1)).expect("the segment exists")[..BLOCK].to_vec();
    header[8..12].copy_from_slice(&2u32.to_le_bytes());
    let checksum = crc32c::crc32c(&header[..90]);
    header[90..94].copy_from_slice(&checksum.to_le_bytes());
    disk.open(&segment(1))
        .expect("opens")
        .write_at(&header, 0)
        .expect("writes");
    let before = disk.contents(&segment(1));
    assert!(matches!(
        open(&disk, segments_of(4)),
        Err(LogError::UnknownFormat {
            found: 2,
            known: 1,
            ..
        })
    ));
    assert_eq!(disk.contents(&segment(1)), before);
}

/// The next batch's sequence number would overflow, and recovery would then ignore that batch.
#[test] // Covers A20.
fn batch_with_the_highest_sequence_number_is_not_read() {
    let disk = written(segments_of(4), &golden_batches()[..1]);
    let mut header = hex::decode(GOLDEN[1].1).expect("hexadecimal")[..0xc6 - 4].to_vec();
    let salt = [&identity().incarnation.0[..], b"\x02test", &1_u64.to_le_bytes()].concat();
    for (sequence, batch_count) in [(2, 1), (u64::MAX, 0)] {
        header[24..32].copy_from_slice(&sequence.to_le_bytes());
        let checksum = crc32c::crc32c_append(crc32c::crc32c(&salt), &header);
        let disk = disk.fork();
        disk.misdirect_write(
            &segment(1),
            BLOCK,
            &[&header[..], &checksum.to_le_bytes()].concat(),
        );
        let opened = open(&disk, segments_of(4)).expect("opens");
        assert_eq!(opened.report.batch_count, batch_count);
    }
}
