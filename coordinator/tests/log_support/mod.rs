//! What the tests of the log share: a log's identity, batches that a core could have written, and the state that a log
//! must show after them.

use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use synod_coordinator::log::{Disk, Identity, Log, LogError, MemoryDisk, Opened, Options};
use synod_coordinator_core::durable::{Batch, Meta, PeerSeen};
use synod_coordinator_core::paxos::{Accepted, Ballot, Slot};
use synod_proto::ids::{Incarnation, ProcessNonce, ReplicaId};
use synod_proto::random::Random;

pub(crate) const BLOCK: usize = 4096;

pub(crate) fn identity() -> Identity {
    Identity {
        cluster: "test".parse().expect("a cluster id"),
        replica: ReplicaId(2),
        incarnation: Incarnation(*b"incarnation-0123"),
    }
}

/// Segments of the header and `blocks` blocks of batches.
pub(crate) fn segments_of(blocks: u64) -> Options {
    Options {
        segment_bytes: (1 + blocks) * BLOCK as u64,
        ..Options::default()
    }
}

pub(crate) fn segment(number: u64) -> String {
    format!("segment-{number:010}.log")
}

/// A segment's file while it is being made.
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

pub(crate) fn accepted(slot: u64, round: u64, value: impl Into<Bytes>) -> Accepted {
    Accepted {
        slot: Slot(slot),
        ballot: ballot(round),
        value: value.into(),
    }
}

/// A batch whose meta promises `round` and covers its records.
pub(crate) fn batch(round: u64, decided_up_to: u64, accepted_up_to: u64, records: Vec<Accepted>) -> Batch {
    let meta = Meta {
        promised: ballot(round),
        start: 1,
        decided_up_to: Slot(decided_up_to),
        accepted_up_to: Slot(accepted_up_to),
        peers: BTreeMap::from([(
            ReplicaId(3),
            PeerSeen {
                incarnation: Incarnation([7; 16]),
                start: 2,
                process: ProcessNonce(0x0909_0909_0909_0909),
            },
        )]),
        renewed: None,
    };
    Batch {
        meta,
        accepted: records,
    }
}

/// The batch that accepts a value in the next slot, and nothing else.
pub(crate) fn one(slot: u64, value: impl Into<Bytes>) -> Batch {
    batch(1, 0, slot, vec![accepted(slot, 1, value)])
}

/// Checks that a log shows just what these batches leave.
pub(crate) fn assert_holds(disk: &MemoryDisk, options: Options, batches: &[Batch]) {
    let opened = open(disk, options).expect("opens");
    assert_eq!(State::of(&opened), State::after(batches));
}

/// Everything a log says of its content.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct State {
    pub(crate) meta: Meta,
    pub(crate) values: BTreeMap<Slot, Accepted>,
    pub(crate) unreadable: BTreeSet<Slot>,
}

impl State {
    /// What a log must show after these batches.
    pub(crate) fn after(batches: &[Batch]) -> Self {
        let mut state = Self::default();
        for batch in batches {
            state.meta = batch.meta.clone();
            for accepted in &batch.accepted {
                state.values.insert(accepted.slot, accepted.clone());
            }
        }
        state
    }

    /// What a log shows, read by every way there is; they must agree.
    pub(crate) fn of<D: Disk>(opened: &Opened<D>) -> Self {
        let Opened { log, recovered, .. } = opened;
        let mut values = BTreeMap::new();
        log.load(Slot::ZERO, |accepted| {
            assert_eq!(values.insert(accepted.slot, accepted), None);
        })
        .expect("it was readable at open");
        for (slot, value) in &values {
            assert_eq!(log.read(*slot).expect("readable").as_ref(), Some(value));
        }
        let ballots: BTreeMap<Slot, Ballot> =
            values.iter().map(|(slot, value)| (*slot, value.ballot)).collect();
        assert_eq!(ballots, recovered.readable);
        for slot in &recovered.unreadable {
            assert!(log.read(*slot).is_err(), "unreadable is not empty (L3)");
        }
        assert_eq!(log.meta(), &recovered.meta);
        Self {
            meta: recovered.meta.clone(),
            values,
            unreadable: recovered.unreadable.clone(),
        }
    }
}

pub(crate) fn create(options: Options) -> (MemoryDisk, Log<MemoryDisk>) {
    let disk = MemoryDisk::default();
    Log::create(&Arc::new(disk.clone()), &identity(), options).expect("a new disk takes a log");
    let log = open(&disk, options).expect("a new log opens").log;
    (disk, log)
}

pub(crate) fn open(disk: &MemoryDisk, options: Options) -> Result<Opened<MemoryDisk>, LogError> {
    Log::open(Arc::new(disk.clone()), identity(), options)
}

/// A new log with these batches in it.
pub(crate) fn written(options: Options, batches: &[Batch]) -> MemoryDisk {
    let (disk, mut log) = create(options);
    for batch in batches {
        log.append(batch).expect("a sound disk");
    }
    disk
}

/// A number below `bound`.
pub(crate) fn roll(random: &mut Random, bound: usize) -> usize {
    usize::try_from(random.next_u64() % bound as u64).expect("below a usize")
}

fn byte(random: &mut Random) -> u8 {
    u8::try_from(roll(random, 256)).expect("below 256")
}

/// The batch that a core in state `meta` could write next: new slots, slots accepted again in a higher ballot, a prefix
/// that grows, a promise that rises, or nothing but a new state.
pub(crate) fn random_batch(meta: &Meta, random: &mut Random, value_bytes_max: usize) -> Batch {
    let mut meta = meta.clone();
    if roll(random, 4) == 0 {
        meta.promised = ballot(meta.promised.round + 1);
    }
    if roll(random, 8) == 0 {
        meta.start += 1;
    }
    if roll(random, 8) == 0 {
        let seen = PeerSeen {
            incarnation: Incarnation([byte(random); 16]),
            start: meta.start,
            process: ProcessNonce(u64::from(byte(random))),
        };
        meta.peers.insert(ReplicaId(1 + byte(random) % 5), seen);
    }
    let open_from = meta.decided_up_to.0 + 1;
    let mut records = Vec::new();
    for _ in 0..roll(random, 5) {
        // Now and then a slot is left out, to be filled later.
        let highest = meta.accepted_up_to.0 + 1 + u64::from(roll(random, 6) == 0);
        let slot = if roll(random, 3) == 0 {
            random.between(open_from, highest)
        } else {
            highest
        };
        meta.accepted_up_to = meta.accepted_up_to.max(Slot(slot));
        let length = match roll(random, 4) {
            0 => 0,
            1 => roll(random, value_bytes_max),
            _ => roll(random, 100),
        };
        let value: Vec<u8> = (0..length).map(|_| byte(random)).collect();
        records.push(Accepted {
            slot: Slot(slot),
            ballot: meta.promised,
            value: value.into(),
        });
    }
    if roll(random, 2) == 0 {
        meta.decided_up_to = Slot(random.between(meta.decided_up_to.0, meta.accepted_up_to.0));
    }
    Batch {
        meta,
        accepted: records,
    }
}
