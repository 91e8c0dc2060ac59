//! Helpers for the log tests: an identity, valid batches, and the state that a log must have after them.

use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use synod_coordinator::log::{Disk, Log, LogError, LogIdentity, LogOptions, MemoryDisk, OpenedLog};
use synod_coordinator_core::durable::{DurableMeta, PeerIdentity, WriteBatch};
use synod_coordinator_core::paxos::{AcceptedValue, Ballot, Slot};
use synod_proto::ids::{Incarnation, ProcessNonce, ReplicaId};
use synod_proto::random::Random;

pub(crate) const BLOCK: usize = 4096;

pub(crate) fn identity() -> LogIdentity {
    LogIdentity {
        cluster: "test".parse().expect("a valid cluster name"),
        replica: ReplicaId(2),
        incarnation: Incarnation(*b"incarnation-0123"),
    }
}

/// Returns options for segments with a header and `blocks` blocks of batches.
pub(crate) fn segments_of(blocks: u64) -> LogOptions {
    LogOptions {
        segment_bytes: (1 + blocks) * BLOCK as u64,
        ..LogOptions::default()
    }
}

pub(crate) fn segment(number: u64) -> String {
    format!("segment-{number:010}.log")
}

/// Returns the name of a partially created segment.
pub(crate) fn unfinished(number: u64) -> String {
    format!("{}.new", segment(number))
}

pub(crate) fn ballot(round: u64) -> Ballot {
    Ballot {
        round,
        replica: ReplicaId(1),
        start: 3,
    }
}

pub(crate) fn accepted(slot: u64, round: u64, value: impl Into<Bytes>) -> AcceptedValue {
    AcceptedValue {
        slot: Slot(slot),
        ballot: ballot(round),
        value: value.into(),
    }
}

/// Returns a batch whose metadata promises `round` and covers its records.
pub(crate) fn batch(
    round: u64,
    decided_up_to: u64,
    accepted_up_to: u64,
    records: Vec<AcceptedValue>,
) -> WriteBatch {
    let meta = DurableMeta {
        promised: ballot(round),
        start: 1,
        decided_up_to: Slot(decided_up_to),
        accepted_up_to: Slot(accepted_up_to),
        peers: BTreeMap::from([(
            ReplicaId(3),
            PeerIdentity {
                incarnation: Incarnation([7; 16]),
                start: 2,
                process: ProcessNonce(0x0909_0909_0909_0909),
            },
        )]),
        renewed: None,
    };
    WriteBatch {
        meta,
        accepted: records,
    }
}

/// Returns a batch that accepts one value in `slot`.
pub(crate) fn one(slot: u64, value: impl Into<Bytes>) -> WriteBatch {
    batch(1, 0, slot, vec![accepted(slot, 1, value)])
}

/// Asserts that the log contains exactly the state that these batches produce.
pub(crate) fn assert_holds(disk: &MemoryDisk, options: LogOptions, batches: &[WriteBatch]) {
    let opened = open(disk, options).expect("opens");
    assert_eq!(LogContents::of(&opened), LogContents::after(batches));
}

/// The observable contents of a log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogContents {
    pub(crate) meta: DurableMeta,
    pub(crate) values: BTreeMap<Slot, AcceptedValue>,
    pub(crate) unreadable: BTreeSet<Slot>,
}

impl LogContents {
    /// Returns the expected state after these batches.
    pub(crate) fn after(batches: &[WriteBatch]) -> Self {
        let mut state = Self::default();
        for batch in batches {
            state.meta = batch.meta.clone();
            for accepted in &batch.accepted {
                state.values.insert(accepted.slot, accepted.clone());
            }
        }
        state
    }

    /// Reads a log's state through every read path, and asserts that they agree.
    pub(crate) fn of<D: Disk>(opened: &OpenedLog<D>) -> Self {
        let OpenedLog { log, recovered, .. } = opened;
        let mut values = BTreeMap::new();
        log.load(Slot::ZERO, |accepted| {
            assert_eq!(values.insert(accepted.slot, accepted), None);
        })
        .expect("the values were readable at open");
        for (slot, value) in &values {
            assert_eq!(log.read(*slot).expect("readable").as_ref(), Some(value));
        }
        let ballots: BTreeMap<Slot, Ballot> =
            values.iter().map(|(slot, value)| (*slot, value.ballot)).collect();
        assert_eq!(ballots, recovered.readable);
        for slot in &recovered.unreadable {
            assert!(log.read(*slot).is_err(), "an unreadable slot is not empty (L3)");
        }
        assert_eq!(log.meta(), &recovered.meta);
        Self {
            meta: recovered.meta.clone(),
            values,
            unreadable: recovered.unreadable.clone(),
        }
    }
}

pub(crate) fn create(options: LogOptions) -> (MemoryDisk, Log<MemoryDisk>) {
    let disk = MemoryDisk::default();
    Log::create(&Arc::new(disk.clone()), &identity(), options).expect("the log is created");
    let log = open(&disk, options).expect("a new log opens").log;
    (disk, log)
}

pub(crate) fn open(disk: &MemoryDisk, options: LogOptions) -> Result<OpenedLog<MemoryDisk>, LogError> {
    Log::open(Arc::new(disk.clone()), identity(), options)
}

/// Returns a disk with a new log that contains these batches.
pub(crate) fn written(options: LogOptions, batches: &[WriteBatch]) -> MemoryDisk {
    let (disk, mut log) = create(options);
    for batch in batches {
        log.append(batch).expect("the disk is healthy");
    }
    disk
}

/// Returns a random number below `bound`.
pub(crate) fn random_below(random: &mut Random, bound: usize) -> usize {
    usize::try_from(random.next_u64() % bound as u64).expect("the result fits in a usize")
}

fn byte(random: &mut Random) -> u8 {
    u8::try_from(random_below(random, 256)).expect("below 256")
}

/// Returns a random batch that a core in state `meta` could write next. It may accept new slots, re-accept
/// slots in a higher ballot, extend the decided prefix, raise the promise, or only update the metadata.
pub(crate) fn random_batch(meta: &DurableMeta, random: &mut Random, max_value_bytes: usize) -> WriteBatch {
    let mut meta = meta.clone();
    if random_below(random, 4) == 0 {
        meta.promised = ballot(meta.promised.round + 1);
    }
    if random_below(random, 8) == 0 {
        meta.start += 1;
    }
    if random_below(random, 8) == 0 {
        let seen = PeerIdentity {
            incarnation: Incarnation([byte(random); 16]),
            start: meta.start,
            process: ProcessNonce(u64::from(byte(random))),
        };
        meta.peers.insert(ReplicaId(1 + byte(random) % 5), seen);
    }
    let open_from = meta.decided_up_to.0 + 1;
    let mut records = Vec::new();
    for _ in 0..random_below(random, 5) {
        // Occasionally skip a slot, to be filled later.
        let highest = meta.accepted_up_to.0 + 1 + u64::from(random_below(random, 6) == 0);
        let slot = if random_below(random, 3) == 0 {
            random.between(open_from, highest)
        } else {
            highest
        };
        meta.accepted_up_to = meta.accepted_up_to.max(Slot(slot));
        let length = match random_below(random, 4) {
            0 => 0,
            1 => random_below(random, max_value_bytes),
            _ => random_below(random, 100),
        };
        let value: Vec<u8> = (0..length).map(|_| byte(random)).collect();
        records.push(AcceptedValue {
            slot: Slot(slot),
            ballot: meta.promised,
            value: value.into(),
        });
    }
    if random_below(random, 2) == 0 {
        meta.decided_up_to = Slot(random.between(meta.decided_up_to.0, meta.accepted_up_to.0));
    }
    WriteBatch {
        meta,
        accepted: records,
    }
}
