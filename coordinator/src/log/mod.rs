//! The replicated log on one replica's disk: it makes promises and accepted values outlive the process.
//!
//! A transaction commits (step 4) once a quorum has [appended](Log::append) its outcome. Segments of fixed size are
//! allocated and zeroed before use, so that a batch costs one write and one sync, and no metadata. Each batch begins at
//! a new block, so that synced bytes are never overwritten with others. Each batch names the end of the one before, so
//! that a lost batch is noticed.
//!
//! | file | holds |
//! |---|---|
//! | [`mod@format`] | the bytes of a segment |
//! | `recover` | reads the log at a start, and tells a torn tail from corruption |
//! | [`report`] | what a start has found, for the trace |
//! | [`inspect`] | reads a log without changing it |
//! | `segment` | makes segments before they are needed |
//! | [`checkpoints`] | files that hold the state, and replace the beginning of the log |
//! | [`storage`] | the one thread that owns the log |
//! | [`disk`], [`file_disk`], `memory_disk` | the disk: real, and faulty for tests (feature `simulation`) |
//!
//! **Invariants.** A batch is acknowledged only after its sync. After the first failed write, nothing is acknowledged
//! any more. A batch for which there is no room is not written at all, and may be tried again. An acknowledged record
//! is later readable, or reported as unreadable. One exception: if the last synced batch of a crashed replica rots, the
//! next start takes that batch for an unfinished write and removes it. An orderly stop closes that gap (see
//! [`Log::close`]).

pub mod checkpoints;
#[cfg(feature = "simulation")]
mod crash_image;
pub mod disk;
mod error;
pub mod file_disk;
pub mod format;
pub mod inspect;
#[cfg(feature = "simulation")]
pub mod memory_disk;
mod recover;
pub mod report;
mod segment;
pub mod storage;

pub use checkpoints::CheckpointTasks;
pub use disk::{BLOCK_BYTES, Disk, DiskFile};
pub use error::{LogError, ReadError};
pub use file_disk::FileDisk;
pub use format::BATCH_BYTES_MAX;
#[cfg(feature = "simulation")]
pub use memory_disk::{CrashImage, MemoryDisk, Operation, SECTOR_BYTES};
pub use report::OpenReport;
pub use storage::Storage;

use bytes::Bytes;
use checkpoints::{Checkpoint, Sealed};
use disk::AlignedBuffer;
use format::{
    BatchSize, DATA_START, Link, Position, Record, Salt, checked_value, encode_batch, segment_name,
};
use segment::{Preparation, Segment};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;
use synod_coordinator_core::durable::{Batch, Meta, Recovered};
use synod_coordinator_core::machine::Machine;
use synod_coordinator_core::paxos::{Accepted, Ballot, Slot};
use synod_proto::ids::{ClusterId, Incarnation, ReplicaId};
use synod_proto::version::ProtocolVersion;

/// To whom the log belongs. Every segment names it, and a log of another replica, cluster or directory is refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    pub cluster: ClusterId,
    pub replica: ReplicaId,
    pub incarnation: Incarnation,
}

/// How the log lays out its files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Options {
    /// The length of a new segment in bytes, rounded up to [`BLOCK_BYTES`]. May differ from start to start.
    pub segment_bytes: u64,
    /// The newest protocol version whose checkpoints are readable. Only tests of upgrades change it.
    pub newest_version: ProtocolVersion,
}

impl Options {
    /// The shortest segment: its header and one batch.
    pub const SEGMENT_BYTES_MIN: u64 = 2 * BLOCK_BYTES as u64;
}

impl Default for Options {
    /// Segments of 16 MiB: long enough that the next one is ready before this one is full, short enough that giving
    /// one back matters.
    fn default() -> Self {
        Self {
            segment_bytes: 16 << 20,
            newest_version: ProtocolVersion::NEWEST,
        }
    }
}

#[derive(Debug)]
pub struct Opened<D: Disk> {
    pub log: Log<D>,
    /// What the replica's core starts from.
    pub recovered: Recovered,
    /// The state in the newest readable checkpoint.
    pub machine: Option<Machine>,
    /// For the trace.
    pub report: OpenReport,
}

impl<D: Disk> Opened<D> {
    /// Whether the replica has never taken part with this directory.
    #[must_use]
    pub fn is_untouched(&self) -> bool {
        let (meta, own) = (&self.recovered.meta, &self.log.identity);
        let was_admitted = meta.was_admitted(own.replica, meta.goes_by(own.incarnation));
        let has_voted = meta.promised != Ballot::ZERO || was_admitted;
        let has_learned = meta.accepted_up_to != Slot::ZERO || self.machine.is_some();
        !has_voted && !has_learned && self.recovered.unreadable.is_empty()
    }
}

/// The log of one replica. One thread owns it.
#[derive(Debug)]
pub struct Log<D: Disk> {
    disk: Arc<D>,
    identity: Identity,
    options: Options,
    current: Segment<D::File>,
    /// The next segment, if it has been prepared.
    next: Option<Segment<D::File>>,
    /// Behind the last batch.
    end: Position,
    /// The last batch's sequence; 0 before the first.
    sequence: u64,
    meta: Meta,
    /// Where each slot's latest record lies.
    index: BTreeMap<Slot, Record>,
    /// Slots whose latest record is lost. A new record heals a slot.
    unreadable: BTreeSet<Slot>,
    /// The segments before the present one.
    sealed: Sealed,
    /// The last checkpoint, and the one before it.
    checkpoints: Vec<Checkpoint>,
    /// The slot of the newest checkpoint that can be read.
    state_at: Slot,
    buffer: AlignedBuffer,
    failed: Option<LogError>,
}

impl<D: Disk> Log<D> {
    /// Makes a new, empty log: its first segment. When this has returned, [`open`](Self::open) finds it.
    ///
    /// # Errors
    /// [`LogError::Full`] or [`LogError::Broken`]; nothing was acknowledged, so the caller may remove what there is and
    /// begin again.
    pub fn create(disk: &Arc<D>, identity: &Identity, options: Options) -> Result<(), LogError> {
        Preparation::new(disk, identity, 1, options.segment_bytes)
            .run()
            .map(drop)
    }

    /// Reads the log of `identity` on `disk`, cuts a torn tail, and makes sure that what it reports is on disk: the
    /// last batch is written once more, since a crashed process may have left it in the page cache only.
    ///
    /// # Errors
    /// Each [`LogError`] says what to do. Corruption is no error: it is reported in [`Recovered::unreadable`].
    pub fn open(disk: Arc<D>, identity: Identity, options: Options) -> Result<Opened<D>, LogError> {
        recover::open(disk, identity, options)
    }

    /// Writes a batch and syncs it. When this returns `Ok`, the batch outlives a crash.
    ///
    /// # Errors
    /// [`LogError::Full`]: nothing was written. The same batch may be tried again, and no other one before it. All
    /// others: the next start may find the batch or not, so nothing that depends on it may be sent. Every further call
    /// returns the same error, and leaves the disk alone.
    ///
    /// # Panics
    /// `meta` contradicts the batch or an earlier one: a bug in the core that must not reach the disk, because
    /// what is reported of lost batches rests on it.
    pub fn append(&mut self, batch: &Batch) -> Result<(), LogError> {
        if let Some(error) = &self.failed {
            return Err(error.clone());
        }
        self.check(batch);
        self.try_append(batch).inspect_err(|error| {
            if !error.is_full() {
                self.failed = Some(error.clone());
            }
        })
    }

    fn try_append(&mut self, batch: &Batch) -> Result<(), LogError> {
        let size = BatchSize::of(batch);
        if size.padded > BATCH_BYTES_MAX {
            return Err(LogError::TooLarge { bytes: size.padded });
        }
        let previous_end = self.end;
        if self.must_roll(size) {
            self.roll(size)?;
        }
        let at = self.end;
        let bytes = self
            .buffer
            .take(usize::try_from(size.padded).expect("BATCH_BYTES_MAX fits"));
        let salt = Salt::new(&self.identity, at.segment);
        let sequence = self.sequence + 1;
        let records = encode_batch(
            batch,
            size,
            Link {
                sequence,
                at,
                previous_end,
            },
            salt,
            bytes,
        );
        self.current
            .file
            .write_synced_at(bytes, at.offset)
            .map_err(|error| LogError::broken(format!("write to log segment {}", at.segment), error))?;
        for (slot, record) in records {
            self.index.insert(slot, record);
            self.unreadable.remove(&slot);
        }
        self.sequence = sequence;
        self.end = Position {
            segment: at.segment,
            offset: at.offset + size.padded,
        };
        self.meta.clone_from(&batch.meta);
        Ok(())
    }

    fn check(&self, batch: &Batch) {
        let (new, old) = (&batch.meta, &self.meta);
        assert!(new.promised >= old.promised, "a promise never falls");
        assert!(new.start >= old.start, "the count of starts never falls");
        assert!(
            new.decided_up_to >= old.decided_up_to,
            "the decided prefix never shrinks"
        );
        assert!(
            new.accepted_up_to >= old.accepted_up_to,
            "the highest accepted slot never falls"
        );
        for accepted in &batch.accepted {
            assert!(
                Slot::ZERO < accepted.slot && accepted.slot <= new.accepted_up_to,
                "meta covers every record of its batch"
            );
        }
    }

    fn must_roll(&self, size: BatchSize) -> bool {
        self.end.offset + size.padded > self.current.length
    }

    /// Whether appending `batch` begins a new segment.
    pub(crate) fn rolls_for(&self, batch: &Batch) -> bool {
        self.failed.is_none() && self.must_roll(BatchSize::of(batch))
    }

    /// Goes to the next segment: the one prepared, or one made now. A batch that no segment of the usual length holds
    /// gets a longer one. The segment left behind needs no mark: it is sealed by the first batch of a later one, which
    /// names its end.
    fn roll(&mut self, size: BatchSize) -> Result<(), LogError> {
        let number = self.current.number + 1;
        let needed = DATA_START + size.padded;
        let next = match self.next.take() {
            Some(next) if next.length >= needed => next,
            too_short => {
                if too_short.is_some() {
                    let removed = self.disk.remove(&segment_name(number));
                    removed.map_err(|error| {
                        LogError::broken(format!("remove the unused log segment {number}"), error)
                    })?;
                }
                let length = self.options.segment_bytes.max(needed);
                Preparation::new(&self.disk, &self.identity, number, length).run()?
            }
        };
        self.end = Position {
            segment: next.number,
            offset: DATA_START,
        };
        self.seal();
        self.current = next;
        Ok(())
    }

    /// The work that makes the next segment, once the current one is a quarter full. A thread off the hot path runs it,
    /// and [`adopt`](Self::adopt) takes the result. An idle replica keeps to one segment.
    pub(crate) fn preparation(&self) -> Option<Preparation<D>> {
        let is_due =
            self.next.is_none() && self.failed.is_none() && self.end.offset >= self.current.length / 4;
        is_due.then(|| {
            Preparation::new(
                &self.disk,
                &self.identity,
                self.current.number + 1,
                self.options.segment_bytes,
            )
        })
    }

    /// Takes the segment that a [`preparation`](Self::preparation) made.
    pub(crate) fn adopt(&mut self, next: Segment<D::File>) {
        assert_eq!(
            next.number,
            self.current.number + 1,
            "at most one preparation is under way, and it ends before a roll"
        );
        self.next = Some(next);
    }

    /// Makes the next segment now, if it is due: for a caller that does not use the storage thread.
    ///
    /// # Errors
    /// The segment could not be made. The log goes on: its creation is tried once more when it is needed.
    pub fn make_next_segment(&mut self) -> Result<(), LogError> {
        if let Some(preparation) = self.preparation() {
            let next = preparation.run()?;
            self.adopt(next);
        }
        Ok(())
    }

    /// Marks an orderly end by one more batch, without records. If the last batch with records rots later, the readable
    /// batch behind it tells the damage from a torn write. Acknowledges nothing.
    pub fn close(mut self) -> Result<(), LogError> {
        let batch = Batch {
            meta: self.meta.clone(),
            accepted: Vec::new(),
        };
        self.append(&batch)
    }

    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// The state as of the last batch.
    #[must_use]
    pub fn meta(&self) -> &Meta {
        &self.meta
    }

    /// The value accepted last in `slot`, or `None` if there never was one.
    ///
    /// # Errors
    /// The slot has, or may have, a value that cannot be read: that is not the same as no value.
    pub fn read(&self, slot: Slot) -> Result<Option<Accepted>, ReadError> {
        Ok(self.plan_read(slot..=slot, usize::MAX)?.run()?.pop())
    }

    /// The values of the slots of `range` that have one, ascending, until they exceed `bytes_max` together (but at
    /// least one). A caller that needs every slot looks for gaps.
    ///
    /// # Errors
    /// One of them cannot be read.
    pub fn read_range(
        &self,
        range: RangeInclusive<Slot>,
        bytes_max: usize,
    ) -> Result<Vec<Accepted>, ReadError> {
        self.plan_read(range, bytes_max)?.run()
    }

    /// Passes every readable value above slot `above` to `load`, ascending by slot, at a start. Leaves out the slots
    /// that are known to be unreadable: [`Recovered::unreadable`] names them.
    ///
    /// # Errors
    /// A value that [`open`](Self::open) could read cannot be read any more.
    pub fn load(&self, above: Slot, mut load: impl FnMut(Accepted)) -> Result<(), ReadError> {
        let mut reader = Reader::new(&self.disk, &self.identity);
        for (slot, record) in self.index.range(above.next()..) {
            load(reader.read(*slot, record)?);
        }
        Ok(())
    }

    /// Looks up what a read needs, so that another thread can do it while appends go on: what the index names is synced
    /// and never changes.
    pub(crate) fn plan_read(
        &self,
        range: RangeInclusive<Slot>,
        bytes_max: usize,
    ) -> Result<ReadPlan<D>, ReadError> {
        if range.is_empty() {
            return Ok(ReadPlan {
                reader: Reader::new(&self.disk, &self.identity),
                wanted: Vec::new(),
            });
        }
        let mut wanted: Vec<(Slot, Record)> = Vec::new();
        let mut bytes = 0usize;
        let mut up_to = *range.end();
        for (slot, record) in self.index.range(range.clone()) {
            bytes = bytes.saturating_add(record.length as usize);
            if let Some((last, _)) = wanted.last()
                && bytes > bytes_max
            {
                up_to = *last;
                break;
            }
            wanted.push((*slot, *record));
        }
        // An unreadable slot among these is an error. One behind them is left to the next read.
        if let Some(slot) = self.unreadable.range(*range.start()..=up_to).next() {
            return Err(ReadError::Unreadable { slot: *slot });
        }
        Ok(ReadPlan {
            reader: Reader::new(&self.disk, &self.identity),
            wanted,
        })
    }
}

/// A read that has been looked up and is to be done.
#[derive(Debug)]
pub(crate) struct ReadPlan<D: Disk> {
    reader: Reader<D>,
    wanted: Vec<(Slot, Record)>,
}

impl<D: Disk> ReadPlan<D> {
    pub(crate) fn run(mut self) -> Result<Vec<Accepted>, ReadError> {
        self.wanted
            .iter()
            .map(|(slot, record)| self.reader.read(*slot, record))
            .collect()
    }
}

/// Reads values, and keeps the last segment open, since neighbouring slots mostly lie in the same one. (All segments of
/// a long log would use up the process's file descriptors.)
#[derive(Debug)]
struct Reader<D: Disk> {
    disk: Arc<D>,
    identity: Identity,
    open: Option<(u64, Salt, D::File)>,
    /// Whether to drop a segment's cached pages first, so that the disk itself is read.
    drops_cached: bool,
}

impl<D: Disk> Reader<D> {
    fn new(disk: &Arc<D>, identity: &Identity) -> Self {
        Self {
            disk: Arc::clone(disk),
            identity: identity.clone(),
            open: None,
            drops_cached: false,
        }
    }

    fn read(&mut self, slot: Slot, record: &Record) -> Result<Accepted, ReadError> {
        let io = |source| ReadError::Io {
            slot,
            segment: record.segment,
            source,
        };
        let (segment, salt, file) = match self
            .open
            .take()
            .filter(|(segment, ..)| *segment == record.segment)
        {
            Some(open) => open,
            None => {
                let file = self.disk.open(&segment_name(record.segment)).map_err(io)?;
                if self.drops_cached {
                    file.drop_cached();
                }
                (record.segment, Salt::new(&self.identity, record.segment), file)
            }
        };
        let mut value = vec![0; record.length as usize];
        file.read_at(&mut value, record.offset).map_err(io)?;
        self.open = Some((segment, salt, file));
        checked_value(slot, record, salt, Bytes::from(value)).ok_or(ReadError::Corrupt {
            slot,
            segment,
            offset: record.offset,
        })
    }
}
