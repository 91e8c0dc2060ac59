//! The segments of the write-ahead log. Each part of an input is a block of one of two segments: a byte of flags,
//! and the block without its trailing zeros. The offsets follow `coordinator/src/log/format.rs`.

use crate::{FuzzTarget, input};
use bytes::{Buf as _, Bytes};
use crc32c::{crc32c, crc32c_append};
use std::sync::Arc;
use synod_coordinator::log::inspect::inspect;
use synod_coordinator::log::{
    BLOCK_BYTES, Disk as _, DiskFile as _, Log, LogIdentity, LogOptions, MemoryDisk, OpenedLog,
};
use synod_coordinator_core::durable::{DurableMeta, PeerIdentity, WriteBatch};
use synod_coordinator_core::paxos::{AcceptedValue, Ballot, Slot};
use synod_proto::ids::{Incarnation, ProcessNonce, ReplicaId};

pub(crate) const TARGET: FuzzTarget = FuzzTarget {
    name: "log_segments",
    run,
    seeds,
};

const SEGMENT_BLOCKS: usize = 4;

/// Flags that leave the checksum of a header, or those of its values, as the fuzzer made them.
const RAW_HEADER: u8 = 1;
const RAW_VALUES: u8 = 2;

fn run(input: &[u8]) -> bool {
    let disk = Arc::new(MemoryDisk::default());
    for (number, parts) in (1..=2).zip(input::split(input).chunks(SEGMENT_BLOCKS)) {
        let bytes = segment(number, parts);
        let file = disk.create(&segment_name(number), bytes.len() as u64);
        file.and_then(|file| file.write_at(&bytes, 0))
            .expect("the disk works");
    }
    inspect(&disk, &identity()).expect("the disk works");
    let Ok(mut opened) = Log::open(disk.clone(), identity(), options()) else {
        return false;
    };
    let is_intact = opened.report.corrupt.is_empty() && opened.report.torn.is_none();
    let before = (values(&opened), opened.recovered.clone());
    let batch = WriteBatch {
        meta: opened.recovered.meta.clone(),
        accepted: Vec::new(),
    };
    opened.log.append(&batch).expect("a recovered log is writable");
    drop(opened);
    let reopened = Log::open(disk, identity(), options()).expect("a recovered log opens again");
    assert_eq!((values(&reopened), reopened.recovered.clone()), before);
    is_intact
}

/// Reads all values, and asserts that they are those that recovery reported.
fn values(opened: &OpenedLog<MemoryDisk>) -> Vec<AcceptedValue> {
    let mut values = Vec::new();
    let loaded = opened.log.load(Slot::ZERO, |value| values.push(value));
    loaded.expect("a recovered value is readable");
    let ballots = values.iter().map(|value| (&value.slot, &value.ballot));
    assert!(ballots.eq(&opened.recovered.readable));
    values
}

fn segment(number: u64, parts: &[&[u8]]) -> Vec<u8> {
    let LogIdentity {
        cluster,
        replica,
        incarnation,
    } = identity();
    let salt = [
        &incarnation.0[..],
        &[replica.0],
        cluster.as_str().as_bytes(),
        &number.to_le_bytes(),
    ];
    let salt = crc32c(&salt.concat());
    let mut bytes = vec![0; SEGMENT_BLOCKS * BLOCK_BYTES];
    for (block, part) in bytes.chunks_mut(BLOCK_BYTES).zip(parts) {
        let (flags, content) = part.split_first().unwrap_or((&0, &[]));
        let length = content.len().min(BLOCK_BYTES);
        block[..length].copy_from_slice(&content[..length]);
        if flags & RAW_HEADER == 0 && block.starts_with(b"SYNODLOG") {
            set_checksum(block, 90, crc32c(&block[..90]));
        } else if flags & RAW_HEADER == 0 && block.starts_with(b"SYNODBAT") {
            set_batch_checksums(block, salt, flags & RAW_VALUES == 0);
        }
    }
    bytes
}

fn set_batch_checksums(block: &mut [u8], salt: u32, includes_values: bool) -> Option<()> {
    // Recovery lists up to ten million lost slots between `decided_up_to` and `accepted_up_to`, which takes seconds.
    // Without these bytes, they are either close or too far apart.
    block[74..77].fill(0);
    block[82..85].fill(0);
    let header_bytes = (&block[8..]).get_u32_le() as usize;
    let checksum_at = header_bytes
        .checked_sub(4)
        .filter(|_| header_bytes <= block.len())?;
    let (mut record, mut value) = (95 + 33 * usize::from((&block[89..]).get_u16_le()), header_bytes);
    while includes_values && record + 33 <= checksum_at {
        let length = (&block[record + 25..]).get_u32_le() as usize;
        let Some(bytes) = block.get(value..value + length) else {
            break;
        };
        let checksum = crc32c_append(crc32c_append(salt, &block[record..record + 8]), bytes);
        set_checksum(block, record + 29, checksum);
        (record, value) = (record + 33, value + length);
    }
    set_checksum(block, checksum_at, crc32c_append(salt, &block[..checksum_at]));
    Some(())
}

fn set_checksum(block: &mut [u8], at: usize, checksum: u32) {
    block[at..at + 4].copy_from_slice(&checksum.to_le_bytes());
}

/// Returns the log after each of five batches, which fill more than a segment.
fn seeds() -> Vec<Vec<u8>> {
    let disk = Arc::new(MemoryDisk::default());
    Log::create(&disk, &identity(), options()).expect("the disk works");
    let mut log = Log::open(disk.clone(), identity(), options())
        .expect("a new log opens")
        .log;
    let after_batch = |round| {
        let ballot = Ballot {
            round,
            replica: ReplicaId(1),
            start: 1,
        };
        let peer = PeerIdentity {
            incarnation: Incarnation([2; 16]),
            start: 1,
            process: ProcessNonce(2),
        };
        let meta = DurableMeta {
            promised: ballot,
            start: 1,
            decided_up_to: Slot(round - 1),
            accepted_up_to: Slot(round + 1),
            peers: [(ReplicaId(2), peer)].into(),
            renewed: None,
        };
        let accepted = [round, round + 1].map(|slot| AcceptedValue {
            slot: Slot(slot),
            ballot,
            value: Bytes::from_static(b"value"),
        });
        let accepted = accepted.into();
        log.append(&WriteBatch { meta, accepted })
            .expect("the disk works");
        let segments = (1..=2).filter_map(|number| disk.contents(&segment_name(number)));
        input::join(
            segments
                .collect::<Vec<_>>()
                .concat()
                .chunks(BLOCK_BYTES)
                .map(|block| {
                    let length = block
                        .iter()
                        .rposition(|byte| *byte != 0)
                        .map_or(0, |last| last + 1);
                    [&[0], &block[..length]].concat()
                }),
        )
    };
    (1..=5).map(after_batch).collect()
}

fn identity() -> LogIdentity {
    LogIdentity {
        cluster: "fuzz".parse().expect("a valid name"),
        replica: ReplicaId(1),
        incarnation: Incarnation([1; 16]),
    }
}

fn options() -> LogOptions {
    LogOptions {
        segment_bytes: (SEGMENT_BLOCKS * BLOCK_BYTES) as u64,
        ..LogOptions::default()
    }
}

fn segment_name(number: u64) -> String {
    format!("segment-{number:010}.log")
}
