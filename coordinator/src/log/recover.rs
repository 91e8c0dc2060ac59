//! Log recovery at startup: restores the replica's state, truncates a torn tail and reports corruption.
//!
//! The log writes one batch at a time, over zeros. A crash therefore leaves at most one invalid batch, with
//! nothing after it: a *torn tail*. It was never acknowledged, and is truncated. Invalid data followed by a
//! readable batch, in the same segment or a later one, was once synced: that is *corruption*. It is never
//! truncated; the slots whose latest record it may have held are reported as unreadable. Batches are numbered
//! consecutively and each records the end of its predecessor, so a lost batch is detected even if it was
//! zeroed or its file is missing.
//!
//! A segment gets its final name only once it is complete. A segment that is too short or has no header is
//! therefore corrupt, and its contents are unknown. A [partially created](super::segment) segment never held
//! a batch, and is removed.
//!
//! If checkpoints have replaced a prefix of the log, the [name](super::checkpoints) of the newest says where
//! the remainder starts.
//!
//! Invalid data at the tail that a single torn write cannot explain may have held the replica's latest
//! promise. Such a replica must neither promise nor accept; see [`LogError::TailLost`].

use super::checkpoints::{self, CheckpointFile, SealedSegments, is_unfinished, remove_all};
use super::disk::{AlignedBuffer, BLOCK_BYTES, Disk, DiskFile};
use super::format::{
    BatchHeader, DATA_START, FORMAT, IndexEntry, LogPosition, Salt, SegmentHeader, count_headers,
    decode_batch_header, decode_segment_header, encode_segment_header, is_repairable_header, segment_name,
    segment_numbers, unfinished_names,
};
use super::report::{LogCorruption, LogCorruptionKind, RecoveryReport, TornTail};
use super::segment::Segment;
use super::{Log, LogError, LogIdentity, LogOptions, OpenedLog};
use crate::checkpoint::CheckpointError;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use synod_coordinator_core::durable::{DurableMeta, RecoveredState};
use synod_coordinator_core::paxos::Slot;
use synod_coordinator_core::state_machine::StateMachine;
use synod_proto::version::ProtocolVersion;

/// Size of each write that zeroes a torn tail.
const ZERO_CHUNK_BYTES: u64 = 1 << 20;
/// Maximum number of segments after the one with the last batch: only the preallocated one.
const MAX_UNUSED_SEGMENTS: usize = 1;
/// Maximum number of consecutive lost slots to track, since each takes memory. A larger gap means that
/// checkpoints are missing.
const MAX_LOST_SLOTS: u64 = 10_000_000;
/// Filler for a block that the disk cannot read. It matches no checksum, so the block is treated as corrupt.
const UNREADABLE_BYTE: u8 = 0xa5;

pub(super) fn open<D: Disk>(
    disk: Arc<D>,
    identity: LogIdentity,
    options: LogOptions,
) -> Result<OpenedLog<D>, LogError> {
    let names = disk
        .list()
        .map_err(|error| LogError::io("list the data directory", error))?;
    let CheckpointBase {
        newest,
        machine,
        problems,
        unknown,
    } = CheckpointBase::find(&*disk, &names, &identity, options.newest_version);
    if let Some((name, found)) = unknown {
        let known = options.newest_version.0;
        return Err(LogError::UnknownFormat { name, found, known });
    }
    let (obsolete, numbers): (Vec<_>, Vec<_>) = segment_numbers(&names)
        .into_iter()
        .partition(|number| *number < newest.first_segment);
    if numbers.is_empty() {
        return Err(LogError::NoSegments);
    }
    let mut scan = LogScan::new(&newest);
    scan.report.unfinished = unfinished_names(&names);
    scan.report.checkpoint_problems = problems;
    // The segment with the last valid batch, and those after it: at most two in a healthy log.
    let mut segments: Vec<ScannedSegment<D::File>> = Vec::new();
    for number in numbers {
        scan.read(&*disk, &identity, number, &mut segments)?;
    }
    scan.check_tail(&segments)?;
    let LogScan {
        last,
        index,
        lost,
        report,
        mut sealed,
        ..
    } = scan;

    // The segment with the last batch is not sealed.
    sealed.split_off(&last.end.segment);
    let WritableSegments { current, next } = repair(&*disk, &identity, segments, report.torn, &last)?;
    remove_unfinished(&*disk, &report.unfinished)?;
    let mut obsolete: Vec<_> = obsolete.into_iter().map(segment_name).collect();
    let mut kept = CheckpointFile::from_names(&names);
    let is_obsolete = |one: &mut CheckpointFile| !newest.retains(one);
    obsolete.extend(kept.extract_if(.., is_obsolete).map(|one| one.name()));
    obsolete.extend(names.iter().filter(|name| is_unfinished(name)).cloned());
    remove_all(&*disk, obsolete);
    let recovered = RecoveredState {
        meta: last.meta.clone(),
        readable: index
            .iter()
            .map(|(slot, record)| (*slot, record.ballot))
            .collect(),
        unreadable: lost.clone(),
        compacted_up_to: newest.retained_above,
    };
    let log = Log {
        disk,
        identity,
        options,
        current,
        next,
        end: last.end,
        sequence: last.sequence,
        meta: last.meta,
        index,
        unreadable: lost,
        sealed,
        checkpoints: kept,
        state_at: machine
            .as_ref()
            .map_or(newest.retained_above, StateMachine::applied_up_to),
        buffer: AlignedBuffer::default(),
        failed: None,
    };
    Ok(OpenedLog {
        log,
        recovered,
        machine,
        report,
    })
}

/// The checkpoints that replace the log's prefix.
pub(super) struct CheckpointBase {
    /// The newest checkpoint according to the file names. Its file may be corrupt.
    pub(super) newest: CheckpointFile,
    /// The state from the newest checkpoint, or else from its predecessor. Replaying the log from either
    /// gives the same state.
    pub(super) machine: Option<StateMachine>,
    /// Errors encountered while reading checkpoints.
    pub(super) problems: Vec<String>,
    /// Name and format of a checkpoint written by an unsupported version.
    pub(super) unknown: Option<(String, u32)>,
}

impl CheckpointBase {
    pub(super) fn find(
        disk: &impl Disk,
        names: &[String],
        identity: &LogIdentity,
        newest_version: ProtocolVersion,
    ) -> Self {
        let checkpoints = CheckpointFile::from_names(names);
        let newest = checkpoints.last().copied().unwrap_or(CheckpointFile::NONE);
        let usable = checkpoints.iter().rev();
        let mut usable = usable.filter(|one| newest.retains(one));
        let (mut problems, mut unknown) = (Vec::new(), None);
        let machine = usable.find_map(|one| {
            let name = one.name();
            let read = checkpoints::read(disk, &name, &identity.cluster, newest_version, &|| true);
            let read = read.inspect_err(|error| {
                problems.push(format!("`{name}` cannot be used: {error}"));
                let reason = error.get_ref().and_then(|reason| reason.downcast_ref());
                if let Some(CheckpointError::UnknownFormat { found }) = reason {
                    unknown = Some((name.clone(), *found));
                }
            });
            read.ok()
        });
        Self {
            newest,
            machine,
            problems,
            unknown,
        }
    }
}

pub(super) struct ScannedSegment<F> {
    pub(super) segment: Segment<F>,
    header: HeaderState,
    /// Whether the file is shorter than when it was created.
    is_short: bool,
    /// Whether the segment has data after the last readable batch.
    is_dirty: bool,
}

/// The condition of a segment's header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HeaderState {
    Intact,
    /// One byte is corrupt. The header's contents are still known, and the file has its full length.
    Repairable,
    Lost,
}

impl<F: DiskFile> ScannedSegment<F> {
    fn read<D: Disk<File = F>>(
        disk: &D,
        identity: &LogIdentity,
        number: u64,
    ) -> Result<(Self, Vec<u8>), LogError> {
        let name = segment_name(number);
        let io_error = |error| LogError::io(format!("read `{name}`"), error);
        let file = disk.open(&name).map_err(io_error)?;
        let file_length = file.length().map_err(io_error)?;
        let bytes = read_whole(&file, file_length).map_err(io_error)?;
        let header = decode_segment_header(&bytes);
        if let Some(header) = &header {
            check_header(header, identity, number, &name)?;
        }
        // Use only whole blocks; a file of any other length was truncated.
        let whole = file_length - file_length % BLOCK_BYTES as u64;
        let length = header.as_ref().map_or(whole, |header| header.length.min(whole));
        let is_short = match &header {
            Some(header) => file_length < header.length,
            None => whole < file_length || file_length < LogOptions::MIN_SEGMENT_BYTES,
        };
        let segment = Segment { number, length, file };
        let header = match header {
            Some(_) => HeaderState::Intact,
            None if is_repairable_header(&bytes, identity, number, file_length) => HeaderState::Repairable,
            None => HeaderState::Lost,
        };
        Ok((
            Self {
                segment,
                header,
                is_short,
                is_dirty: false,
            },
            bytes,
        ))
    }
}

fn check_header(
    header: &SegmentHeader,
    identity: &LogIdentity,
    number: u64,
    name: &str,
) -> Result<(), LogError> {
    if header.format != FORMAT {
        return Err(LogError::UnknownFormat {
            name: name.into(),
            found: header.format,
            known: FORMAT,
        });
    }
    let describe = |segment, cluster: &str, replica, incarnation| {
        format!("segment {segment} of cluster {cluster}, replica {replica}, directory {incarnation}")
    };
    let found = describe(
        header.segment,
        &header.cluster,
        header.replica,
        header.incarnation,
    );
    let expected = describe(
        number,
        identity.cluster.as_str(),
        identity.replica,
        identity.incarnation,
    );
    if found == expected {
        Ok(())
    } else {
        Err(LogError::ForeignSegment {
            name: name.into(),
            found,
            expected,
        })
    }
}

/// Reads a whole file. An unreadable block is treated as corrupt, and the rest is still read.
fn read_whole(file: &impl DiskFile, length: u64) -> std::io::Result<Vec<u8>> {
    let mut bytes = vec![0; usize::try_from(length).map_err(std::io::Error::other)?];
    let Err(error) = file.read_at(&mut bytes, 0) else {
        return Ok(bytes);
    };
    let mut is_any_readable = false;
    for (index, block) in bytes.chunks_mut(BLOCK_BYTES).enumerate() {
        if file.read_at(block, (index * BLOCK_BYTES) as u64).is_ok() {
            is_any_readable = true;
        } else {
            block.fill(UNREADABLE_BYTE);
        }
    }
    if is_any_readable { Ok(bytes) } else { Err(error) }
}

/// The last valid batch found so far.
#[derive(Debug)]
pub(super) struct LastBatch {
    sequence: u64,
    at: LogPosition,
    pub(super) end: LogPosition,
    pub(super) meta: DurableMeta,
}

impl LastBatch {
    /// Returns the state before the first batch of a log that starts in this segment.
    fn before(segment: u64) -> Self {
        let origin = LogPosition {
            segment,
            offset: DATA_START,
        };
        Self {
            sequence: 0,
            at: origin,
            end: origin,
            meta: DurableMeta::default(),
        }
    }

    /// Returns whether no batch is missing between this one and `next`.
    fn precedes(&self, next: &BatchHeader) -> bool {
        next.sequence == self.sequence + 1 && next.previous_end == self.end
    }
}

/// A range of invalid bytes within one segment, between readable batches.
#[derive(Clone, Copy, Debug)]
struct CorruptRange {
    segment: u64,
    offset: u64,
    end: u64,
    /// Blocks that start like a batch, as [counted](count_headers). A single write has only one.
    headers: u64,
}

/// A batch with a readable header, and the readability of each of its values.
#[derive(Debug)]
struct ScannedBatch {
    header: BatchHeader,
    is_readable: Vec<bool>,
}

#[derive(Debug)]
pub(super) struct LogScan {
    pub(super) last: LastBatch,
    /// The position at which the log starts, and the slot above which it retains all records.
    origin: LogPosition,
    retained_above: Slot,
    pub(super) sealed: SealedSegments,
    pub(super) index: BTreeMap<Slot, IndexEntry>,
    pub(super) lost: BTreeSet<Slot>,
    /// A batch with an unreadable value, held back until it is known whether anything follows it.
    held: Option<ScannedBatch>,
    /// Invalid ranges since the last readable header.
    pending: Vec<CorruptRange>,
    /// The segment that follows a gap with too many slots to track.
    prefix_lost_at: Option<u64>,
    pub(super) report: RecoveryReport,
}

impl LogScan {
    pub(super) fn new(newest: &CheckpointFile) -> Self {
        let last = LastBatch::before(newest.first_segment);
        Self {
            origin: last.end,
            last,
            retained_above: newest.retained_above,
            sealed: SealedSegments::new(),
            index: BTreeMap::new(),
            lost: BTreeSet::new(),
            held: None,
            pending: Vec::new(),
            prefix_lost_at: None,
            report: RecoveryReport::default(),
        }
    }

    /// Returns whether the log's prefix was compacted and no batch of the remainder has been found yet.
    fn is_before_first_retained(&self) -> bool {
        self.last.sequence == 0 && self.origin.segment > 1
    }

    /// Scans the next segment. `segments` retains only the segment with the last batch and those after it.
    pub(super) fn read<D: Disk>(
        &mut self,
        disk: &D,
        identity: &LogIdentity,
        number: u64,
        segments: &mut Vec<ScannedSegment<D::File>>,
    ) -> Result<(), LogError> {
        let (mut found, bytes) = ScannedSegment::read(disk, identity, number)?;
        self.segment(&mut found, &bytes, Salt::new(identity, number));
        segments.push(found);
        segments.retain(|found| found.segment.number >= self.last.end.segment);
        Ok(())
    }

    fn segment<F>(&mut self, found: &mut ScannedSegment<F>, bytes: &[u8], salt: Salt) {
        let number = found.segment.number;
        self.report.segment_count += 1;
        let bytes = &bytes[..usize::try_from(found.segment.length).expect("the segment fits in memory")];
        let mut batch_count = 0;
        let mut bad: Option<CorruptRange> = None;
        let mut offset = BLOCK_BYTES;
        while let Some(block) = bytes.get(offset..offset + BLOCK_BYTES) {
            let at = LogPosition {
                segment: number,
                offset: offset as u64,
            };
            if block == [0; BLOCK_BYTES] {
                offset += BLOCK_BYTES;
            } else if let Some(header) = decode_batch_header(&bytes[offset..], salt, at)
                .filter(|header| header.sequence > self.sequence())
            {
                self.pending.extend(bad.take());
                offset = usize::try_from(header.end.offset).expect("the offset is within the segment");
                let is_readable = header.records.iter().map(|(slot, record)| {
                    let start = usize::try_from(record.offset).expect("the offset is within the segment");
                    salt.value(*slot, &bytes[start..start + record.length as usize]) == record.checksum
                });
                self.batch(ScannedBatch {
                    is_readable: is_readable.collect(),
                    header,
                });
                batch_count += 1;
            } else {
                let next_sequence = self.sequence() + 1;
                let bad = bad.get_or_insert(CorruptRange {
                    segment: number,
                    offset: at.offset,
                    end: 0,
                    headers: 0,
                });
                bad.end = at.offset + BLOCK_BYTES as u64;
                bad.headers += count_headers(&bytes[offset..], salt, at, next_sequence);
                offset += BLOCK_BYTES;
            }
        }
        // If the held batch is the last one, it may be torn, which makes the segment dirty.
        found.is_dirty = bad.is_some()
            || self
                .held
                .as_ref()
                .is_some_and(|held| held.header.at.segment == number);
        self.pending.extend(bad);
        // Whether a segment without batches has lost anything is known only at the end of the scan.
        if found.header != HeaderState::Intact && batch_count > 0 {
            self.corrupt(number, 0, LogCorruptionKind::SegmentHeader);
        }
    }

    fn sequence(&self) -> u64 {
        self.held
            .as_ref()
            .map_or(self.last.sequence, |held| held.header.sequence)
    }

    /// Processes a batch with a readable header, which proves that any invalid data before it was once
    /// synced.
    fn batch(&mut self, batch: ScannedBatch) {
        if let Some(held) = self.held.take() {
            self.apply(held);
        }
        let header = &batch.header;
        if self.last.precedes(header) || (self.is_before_first_retained() && header.at == self.origin) {
            for bad in std::mem::take(&mut self.pending) {
                self.corrupt(bad.segment, bad.offset, LogCorruptionKind::Unused);
            }
        } else {
            // Determine the slots lost with the missing batches. Slots decided before the gap are safe, since
            // older records have their values. So are slots above the highest one accepted by the end of the
            // gap. All slots in between are lost until a later record rewrites them.
            let first = self.last.meta.decided_up_to.max(self.retained_above).next();
            let up_to = header.meta.accepted_up_to;
            let count = match self.is_before_first_retained() {
                // The actual number is unknown, but it is at least one.
                true => 1,
                false => header.sequence - self.last.sequence - 1,
            };
            // The next checkpoint must retain these segments too, or the next recovery would treat their
            // slots as empty.
            let lost = self.last.end.segment..header.at.segment;
            self.sealed.extend(lost.map(|segment| (segment, up_to)));
            self.index.retain(|slot, _| *slot < first || *slot > up_to);
            match up_to.0.saturating_sub(first.0) < MAX_LOST_SLOTS {
                true => self.lost.extend((first.0..=up_to.0).map(Slot)),
                false => self.prefix_lost_at = Some(header.at.segment),
            }
            let location = self.pending.first().map_or(self.last.end, |bad| LogPosition {
                segment: bad.segment,
                offset: bad.offset,
            });
            self.corrupt(
                location.segment,
                location.offset,
                LogCorruptionKind::Batches { count, first, up_to },
            );
            self.pending.clear();
        }
        if batch.is_readable.iter().all(|is_readable| *is_readable) {
            self.apply(batch);
        } else {
            self.held = Some(batch);
        }
    }

    fn apply(&mut self, batch: ScannedBatch) {
        let ScannedBatch { header, is_readable } = batch;
        self.sealed.insert(header.at.segment, header.meta.accepted_up_to);
        for ((slot, record), is_readable) in header.records.into_iter().zip(is_readable) {
            if slot <= self.retained_above {
                continue;
            }
            if is_readable {
                self.index.insert(slot, record);
                self.lost.remove(&slot);
            } else {
                // An older record of the slot must not be used in place of the lost latest one.
                self.index.remove(&slot);
                self.lost.insert(slot);
                self.corrupt(record.segment, record.offset, LogCorruptionKind::Value { slot });
            }
        }
        self.report.batch_count += 1;
        self.last = LastBatch {
            sequence: header.sequence,
            at: header.at,
            end: header.end,
            meta: header.meta,
        };
    }

    fn corrupt(&mut self, segment: u64, offset: u64, kind: LogCorruptionKind) {
        self.report.corrupt.push(LogCorruption {
            segment,
            offset,
            kind,
        });
    }

    /// Classifies what follows the last batch: nothing, a single torn write, or more, which is an error.
    pub(super) fn check_tail<F>(&mut self, segments: &[ScannedSegment<F>]) -> Result<(), LogError> {
        for location in &mut self.report.corrupt {
            location.kind.narrow(&self.lost);
        }
        let lost = |segment, reason| Err(LogError::TailLost { segment, reason });
        if let Some(segment) = self.prefix_lost_at {
            return Err(LogError::PrefixLost { segment });
        }
        let current = self.last.end.segment;
        if segments.is_empty() {
            return lost(current, "missing file");
        }
        for (expected, found) in (current..).zip(segments) {
            if found.segment.number != expected {
                return lost(expected, "missing file");
            }
            if found.is_short {
                return lost(expected, "truncated file");
            }
            let has_batch = self.last.sequence > 0 && expected == current;
            match found.header {
                HeaderState::Lost if !has_batch => return lost(expected, "no readable header"),
                HeaderState::Repairable if !has_batch => {
                    self.corrupt(expected, 0, LogCorruptionKind::SegmentHeader);
                }
                HeaderState::Intact | HeaderState::Repairable | HeaderState::Lost => {}
            }
        }
        if self.is_before_first_retained() {
            return lost(current, "no readable batch");
        }
        // Truncating a batch that follows a gap would revert the promise to the one before the gap.
        if let Some(ScannedBatch { header, .. }) = &self.held
            && !self.last.precedes(header)
        {
            return lost(header.at.segment, "more than one corrupt batch");
        }
        // A segment is created only once its predecessor holds a batch, so at most one is unused.
        if segments.len() > MAX_UNUSED_SEGMENTS + 1 {
            return lost(current + 1, "no readable batch, although the next segment exists");
        }
        self.report.torn = match (self.held.take(), self.pending.as_slice()) {
            (None, []) => None,
            (None, [bad]) if bad.headers <= 1 => Some(TornTail {
                segment: bad.segment,
                offset: bad.offset,
                bytes: bad.end - bad.offset,
            }),
            (Some(ScannedBatch { header, .. }), []) => {
                let bytes = header.end.offset - header.at.offset;
                Some(TornTail {
                    segment: header.at.segment,
                    offset: header.at.offset,
                    bytes,
                })
            }
            (Some(ScannedBatch { header, .. }), _) => {
                return lost(header.at.segment, "more than one corrupt batch");
            }
            (None, [bad, ..]) => return lost(bad.segment, "more than one corrupt batch"),
        };
        Ok(())
    }
}

/// The segments to which the log appends next.
struct WritableSegments<F> {
    current: Segment<F>,
    next: Option<Segment<F>>,
}

/// Makes the disk match the recovered state. A crash during repair leaves a torn tail again.
fn repair<D: Disk>(
    disk: &D,
    identity: &LogIdentity,
    segments: Vec<ScannedSegment<D::File>>,
    torn: Option<TornTail>,
    last: &LastBatch,
) -> Result<WritableSegments<D::File>, LogError> {
    let mut segments = segments.into_iter();
    let current = segments.next().expect("the tail was checked");
    let number = current.segment.number;
    let file = &current.segment.file;
    let io_error = |error| LogError::io(format!("repair log segment {number}"), error);
    let mut buffer = AlignedBuffer::default();

    // Zero the torn tail and sync first. Otherwise a later, shorter batch could leave part of the torn one
    // after it, which recovery would find after a second crash.
    if let Some(torn) = torn.filter(|torn| torn.segment == number) {
        let (mut offset, end) = (torn.offset, torn.offset + torn.bytes);
        while offset < end {
            let count = (end - offset).min(ZERO_CHUNK_BYTES);
            let zeros = buffer.take(usize::try_from(count).expect("CUT_BYTES fits"));
            zeros.fill(0);
            file.write_synced_at(zeros, offset).map_err(io_error)?;
            offset += count;
        }
    }
    if current.header != HeaderState::Intact {
        let block = buffer.take(BLOCK_BYTES);
        encode_segment_header(identity, number, current.segment.length, block);
        file.write_synced_at(block, 0).map_err(io_error)?;
    }
    // Rewrite the last batch in place, in case it was only in the page cache. All earlier batches were synced
    // before it was written.
    if last.sequence > 0 {
        let length = usize::try_from(last.end.offset - last.at.offset).expect("the batch fits in memory");
        let bytes = buffer.take(length);
        file.read_at(bytes, last.at.offset).map_err(io_error)?;
        let is_the_same = decode_batch_header(bytes, Salt::new(identity, number), last.at)
            .is_some_and(|header| header.sequence == last.sequence);
        if !is_the_same {
            return Err(io_error(std::io::Error::other(
                "the last batch changed between two reads",
            )));
        }
        file.write_synced_at(bytes, last.at.offset).map_err(io_error)?;
    }

    // Keep a preallocated segment, unless the torn write was its first.
    let mut next = None;
    for later in segments {
        if later.header == HeaderState::Intact && !later.is_dirty {
            next = Some(later.segment);
            continue;
        }
        let name = segment_name(later.segment.number);
        let done = disk.remove(&name).and_then(|()| disk.sync_directory());
        done.map_err(|error| LogError::io(format!("remove the unused `{name}`"), error))?;
    }
    Ok(WritableSegments {
        current: current.segment,
        next,
    })
}

/// Removes partially created segments. The removal is not synced: if a file reappears after a crash, the next
/// startup removes it.
fn remove_unfinished(disk: &impl Disk, names: &[String]) -> Result<(), LogError> {
    for name in names {
        let removed = disk.remove(name);
        removed.map_err(|error| LogError::io(format!("remove the unfinished `{name}`"), error))?;
    }
    Ok(())
}
