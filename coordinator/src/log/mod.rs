//! The write-ahead log: one replica's durable copy of the replicated log, holding its promises and accepted
//! values.
//!
//! A transaction commits once a quorum has [appended](Log::append) its outcome. Fixed-size segments are
//! preallocated and zero-filled, so a batch costs one write and one sync, with no metadata update. Each batch
//! starts at a block boundary, so synced bytes are never overwritten with different ones. Each batch records
//! the end of its predecessor, so a lost batch is detected.
//!
//! | module | contents |
//! |---|---|
//! | [`mod@format`] | the on-disk format of a segment |
//! | `recover` | recovery at startup, which distinguishes a torn tail from corruption |
//! | [`report`] | the recovery report, for logging |
//! | [`inspect`] | read-only inspection |
//! | `segment` | segment preallocation |
//! | [`checkpoints`] | snapshots of the state that replace a prefix of the log |
//! | [`storage`] | the storage thread, which owns the log |
//! | [`disk`], [`file_disk`], `memory_disk` | the disk trait, its real implementation, and one with fault injection (feature `simulation`) |
//!
//! **Invariants.** A batch is acknowledged only after it is synced. After the first failed write, nothing
//! more is acknowledged. A batch for which there is no space is not written at all, and may be retried. An
//! acknowledged record is later either readable or reported as unreadable. There is one exception: if the
//! last synced batch of a crashed replica is corrupted, recovery takes it for a torn write and discards it. A
//! graceful shutdown closes that gap (see [`Log::close`]).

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
pub use format::MAX_BATCH_BYTES;
#[cfg(feature = "simulation")]
pub use memory_disk::{CrashImage, DiskOperation, MemoryDisk, SECTOR_BYTES};
pub use report::RecoveryReport;
pub use storage::Storage;

use bytes::Bytes;
use checkpoints::{CheckpointFile, SealedSegments};
use disk::AlignedBuffer;
use format::{
    BatchLink, BatchSize, DATA_START, IndexEntry, LogPosition, Salt, checked_value, encode_batch,
    segment_name,
};
use segment::{Preallocation, Segment};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;
use synod_coordinator_core::durable::{DurableMeta, RecoveredState, WriteBatch};
use synod_coordinator_core::paxos::{AcceptedValue, Ballot, Slot};
use synod_coordinator_core::state_machine::StateMachine;
use synod_proto::ids::{ClusterName, Incarnation, ReplicaId};
use synod_proto::version::ProtocolVersion;

/// The owner of a log. Every segment records it, and a log of another replica, cluster or data directory is
/// rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogIdentity {
    pub cluster: ClusterName,
    pub replica: ReplicaId,
    pub incarnation: Incarnation,
}

/// File layout options of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogOptions {
    /// Size of a new segment in bytes, rounded up to [`BLOCK_BYTES`]. It may change between runs.
    pub segment_bytes: u64,
    /// The newest protocol version whose checkpoints are readable. Only tests of upgrades change it.
    pub newest_version: ProtocolVersion,
}

impl LogOptions {
    /// Minimum segment size: the header and one batch.
    pub const MIN_SEGMENT_BYTES: u64 = 2 * BLOCK_BYTES as u64;
}

impl Default for LogOptions {
    /// Uses 16 MiB segments: large enough for the next one to be ready in time, and small enough for
    /// compaction to reclaim space promptly.
    fn default() -> Self {
        Self {
            segment_bytes: 16 << 20,
            newest_version: ProtocolVersion::NEWEST,
        }
    }
}

#[derive(Debug)]
pub struct OpenedLog<D: Disk> {
    pub log: Log<D>,
    /// The recovered state from which the replica's core starts.
    pub recovered: RecoveredState,
    /// The state in the newest readable checkpoint.
    pub machine: Option<StateMachine>,
    /// The recovery report, for logging.
    pub report: RecoveryReport,
}

impl<D: Disk> OpenedLog<D> {
    /// Returns whether the replica has never participated in the protocol with this data directory.
    #[must_use]
    pub fn is_pristine(&self) -> bool {
        let (meta, own) = (&self.recovered.meta, &self.log.identity);
        let was_admitted = meta.was_admitted(own.replica, meta.current_incarnation(own.incarnation));
        let has_voted = meta.promised != Ballot::ZERO || was_admitted;
        let has_learned = meta.accepted_up_to != Slot::ZERO || self.machine.is_some();
        !has_voted && !has_learned && self.recovered.unreadable.is_empty()
    }
}

/// The write-ahead log of one replica, owned by a single thread.
#[derive(Debug)]
pub struct Log<D: Disk> {
    disk: Arc<D>,
    identity: LogIdentity,
    options: LogOptions,
    current: Segment<D::File>,
    /// The next segment, if it has been preallocated.
    next: Option<Segment<D::File>>,
    /// The position after the last batch.
    end: LogPosition,
    /// Sequence number of the last batch, or 0 before the first.
    sequence: u64,
    meta: DurableMeta,
    /// Location of each slot's latest record.
    index: BTreeMap<Slot, IndexEntry>,
    /// Slots whose latest record is lost. Writing a new record repairs a slot.
    unreadable: BTreeSet<Slot>,
    /// The segments before the current one.
    sealed: SealedSegments,
    /// The newest checkpoint and its predecessor.
    checkpoints: Vec<CheckpointFile>,
    /// Slot of the newest readable checkpoint.
    state_at: Slot,
    buffer: AlignedBuffer,
    failed: Option<LogError>,
}

impl<D: Disk> Log<D> {
    /// Creates an empty log by writing its first segment, after which [`open`](Self::open) can open it.
    ///
    /// # Errors
    ///
    /// Returns [`LogError::Full`] or [`LogError::Io`]. Nothing was acknowledged, so the caller may remove
    /// the files and start over.
    pub fn create(disk: &Arc<D>, identity: &LogIdentity, options: LogOptions) -> Result<(), LogError> {
        Preallocation::new(disk, identity, 1, options.segment_bytes)
            .run()
            .map(drop)
    }

    /// Recovers the log of `identity` on `disk` and truncates a torn tail. The recovered state is durable:
    /// the last batch is rewritten, since a crashed process may have left it only in the page cache.
    ///
    /// # Errors
    ///
    /// See [`LogError`]. Corruption is not an error; it is reported in [`RecoveredState::unreadable`].
    pub fn open(disk: Arc<D>, identity: LogIdentity, options: LogOptions) -> Result<OpenedLog<D>, LogError> {
        recover::open(disk, identity, options)
    }

    /// Writes and syncs a batch. The batch is durable once this returns `Ok`.
    ///
    /// # Errors
    ///
    /// After [`LogError::Full`], nothing was written. The same batch may be retried, and no other may precede
    /// it. After any other error, the batch may or may not be durable, so nothing that depends on it may be
    /// sent, and every later call returns the same error without touching the disk.
    ///
    /// # Panics
    ///
    /// Panics if `meta` is inconsistent with this batch or an earlier one. That is a bug in the core and must
    /// not reach the disk, because recovery relies on `meta` to report which slots a lost batch held.
    pub fn append(&mut self, batch: &WriteBatch) -> Result<(), LogError> {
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

    fn try_append(&mut self, batch: &WriteBatch) -> Result<(), LogError> {
        let size = BatchSize::of(batch);
        if size.padded > MAX_BATCH_BYTES {
            return Err(LogError::TooLarge { bytes: size.padded });
        }
        let previous_end = self.end;
        if self.must_roll(size) {
            self.roll(size)?;
        }
        let at = self.end;
        let bytes = self
            .buffer
            .take(usize::try_from(size.padded).expect("MAX_BATCH_BYTES fits"));
        let salt = Salt::new(&self.identity, at.segment);
        let sequence = self.sequence + 1;
        let records = encode_batch(
            batch,
            size,
            BatchLink {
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
            .map_err(|error| LogError::io(format!("write to log segment {}", at.segment), error))?;
        for (slot, record) in records {
            self.index.insert(slot, record);
            self.unreadable.remove(&slot);
        }
        self.sequence = sequence;
        self.end = LogPosition {
            segment: at.segment,
            offset: at.offset + size.padded,
        };
        self.meta.clone_from(&batch.meta);
        Ok(())
    }

    fn check(&self, batch: &WriteBatch) {
        let (new, old) = (&batch.meta, &self.meta);
        assert!(
            new.promised >= old.promised,
            "the promised ballot never decreases"
        );
        assert!(new.start >= old.start, "the start counter never decreases");
        assert!(
            new.decided_up_to >= old.decided_up_to,
            "the decided prefix never shrinks"
        );
        assert!(
            new.accepted_up_to >= old.accepted_up_to,
            "the highest accepted slot never decreases"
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

    /// Returns whether appending `batch` starts a new segment.
    pub(crate) fn rolls_for(&self, batch: &WriteBatch) -> bool {
        self.failed.is_none() && self.must_roll(BatchSize::of(batch))
    }

    /// Switches to the next segment, creating it now unless it was preallocated. A batch that exceeds the
    /// usual segment size gets a larger segment. The old segment needs no marker: it is sealed by the first
    /// batch of a later one, which records its end.
    fn roll(&mut self, size: BatchSize) -> Result<(), LogError> {
        let number = self.current.number + 1;
        let needed = DATA_START + size.padded;
        let next = match self.next.take() {
            Some(next) if next.length >= needed => next,
            too_short => {
                if too_short.is_some() {
                    let removed = self.disk.remove(&segment_name(number));
                    removed.map_err(|error| {
                        LogError::io(format!("remove the unused log segment {number}"), error)
                    })?;
                }
                let length = self.options.segment_bytes.max(needed);
                Preallocation::new(&self.disk, &self.identity, number, length).run()?
            }
        };
        self.end = LogPosition {
            segment: next.number,
            offset: DATA_START,
        };
        self.seal();
        self.current = next;
        Ok(())
    }

    /// Returns the job that preallocates the next segment, once the current one is a quarter full. A
    /// background thread runs it and passes the result to [`adopt`](Self::adopt). An idle replica thus keeps
    /// only one segment.
    pub(crate) fn preallocation(&self) -> Option<Preallocation<D>> {
        let is_due =
            self.next.is_none() && self.failed.is_none() && self.end.offset >= self.current.length / 4;
        is_due.then(|| {
            Preallocation::new(
                &self.disk,
                &self.identity,
                self.current.number + 1,
                self.options.segment_bytes,
            )
        })
    }

    /// Installs the segment that a [`preallocation`](Self::preallocation) created.
    pub(crate) fn adopt(&mut self, next: Segment<D::File>) {
        assert_eq!(
            next.number,
            self.current.number + 1,
            "at most one preallocation runs at a time, and it completes before a roll"
        );
        self.next = Some(next);
    }

    /// Preallocates the next segment synchronously if it is due. For callers that do not use the storage
    /// thread.
    ///
    /// # Errors
    ///
    /// Fails if the segment cannot be created. The log remains usable, and creation is retried when the
    /// segment is needed.
    pub fn preallocate_next_segment(&mut self) -> Result<(), LogError> {
        if let Some(preallocation) = self.preallocation() {
            let next = preallocation.run()?;
            self.adopt(next);
        }
        Ok(())
    }

    /// Marks a graceful shutdown by appending an empty batch. If the last batch with records is later
    /// corrupted, this readable successor distinguishes the corruption from a torn write. The empty batch
    /// acknowledges nothing.
    pub fn close(mut self) -> Result<(), LogError> {
        let batch = WriteBatch {
            meta: self.meta.clone(),
            accepted: Vec::new(),
        };
        self.append(&batch)
    }

    #[must_use]
    pub fn identity(&self) -> &LogIdentity {
        &self.identity
    }

    /// Returns the metadata of the last batch.
    #[must_use]
    pub fn meta(&self) -> &DurableMeta {
        &self.meta
    }

    /// Returns the value last accepted in `slot`, or `None` if there never was one.
    ///
    /// # Errors
    ///
    /// Fails if the slot has, or may have, an unreadable value. An unreadable slot is not an empty one.
    pub fn read(&self, slot: Slot) -> Result<Option<AcceptedValue>, ReadError> {
        Ok(self.plan_read(slot..=slot, usize::MAX)?.run()?.pop())
    }

    /// Returns the values in `range` in slot order, up to `max_bytes` in total but at least one. Empty slots
    /// are skipped, so a caller that needs every slot must check for gaps.
    ///
    /// # Errors
    ///
    /// Fails if one of the values is unreadable.
    pub fn read_range(
        &self,
        range: RangeInclusive<Slot>,
        max_bytes: usize,
    ) -> Result<Vec<AcceptedValue>, ReadError> {
        self.plan_read(range, max_bytes)?.run()
    }

    /// Passes every readable value above slot `above` to `load`, in slot order, at startup. Skips the slots
    /// listed in [`RecoveredState::unreadable`].
    ///
    /// # Errors
    ///
    /// Fails if a value that [`open`](Self::open) could read has become unreadable.
    pub fn load(&self, above: Slot, mut load: impl FnMut(AcceptedValue)) -> Result<(), ReadError> {
        let mut reader = SegmentReader::new(&self.disk, &self.identity);
        for (slot, record) in self.index.range(above.next()..) {
            load(reader.read(*slot, record)?);
        }
        Ok(())
    }

    /// Resolves a read in the index, so that another thread can execute it while appends continue. Indexed
    /// records are synced and immutable.
    pub(crate) fn plan_read(
        &self,
        range: RangeInclusive<Slot>,
        max_bytes: usize,
    ) -> Result<ReadPlan<D>, ReadError> {
        if range.is_empty() {
            return Ok(ReadPlan {
                reader: SegmentReader::new(&self.disk, &self.identity),
                wanted: Vec::new(),
            });
        }
        let mut wanted: Vec<(Slot, IndexEntry)> = Vec::new();
        let mut bytes = 0usize;
        let mut up_to = *range.end();
        for (slot, record) in self.index.range(range.clone()) {
            bytes = bytes.saturating_add(record.length as usize);
            if let Some((last, _)) = wanted.last()
                && bytes > max_bytes
            {
                up_to = *last;
                break;
            }
            wanted.push((*slot, *record));
        }
        // An unreadable slot within the selected range is an error. A later one is left to the next read.
        if let Some(slot) = self.unreadable.range(*range.start()..=up_to).next() {
            return Err(ReadError::Unreadable { slot: *slot });
        }
        Ok(ReadPlan {
            reader: SegmentReader::new(&self.disk, &self.identity),
            wanted,
        })
    }
}

/// A read that has been resolved in the index but not yet executed.
#[derive(Debug)]
pub(crate) struct ReadPlan<D: Disk> {
    reader: SegmentReader<D>,
    wanted: Vec<(Slot, IndexEntry)>,
}

impl<D: Disk> ReadPlan<D> {
    pub(crate) fn run(mut self) -> Result<Vec<AcceptedValue>, ReadError> {
        self.wanted
            .iter()
            .map(|(slot, record)| self.reader.read(*slot, record))
            .collect()
    }
}

/// Reads values from segments. It keeps only the last segment open: adjacent slots usually share one, and
/// opening all segments of a long log would exhaust the file descriptors.
#[derive(Debug)]
struct SegmentReader<D: Disk> {
    disk: Arc<D>,
    identity: LogIdentity,
    open: Option<(u64, Salt, D::File)>,
    /// Whether to evict a segment from the page cache first, so that the read reaches the disk.
    bypass_cache: bool,
}

impl<D: Disk> SegmentReader<D> {
    fn new(disk: &Arc<D>, identity: &LogIdentity) -> Self {
        Self {
            disk: Arc::clone(disk),
            identity: identity.clone(),
            open: None,
            bypass_cache: false,
        }
    }

    fn read(&mut self, slot: Slot, record: &IndexEntry) -> Result<AcceptedValue, ReadError> {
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
                if self.bypass_cache {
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
