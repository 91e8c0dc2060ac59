//! Reads the log at a start: restores the replica's state, cuts off a torn tail, and reports corruption.
//!
//! The log writes one batch at a time, over zeros. So a crash leaves at most one damaged batch, with nothing behind it:
//! a *torn tail*. It was never acknowledged, and is cut off. Damage with a readable batch behind it, in this segment or
//! a later one, was synced once: that is *corruption*. It is never cut off; the slots whose latest record it may have
//! held are reported as unreadable. Batches are numbered without gaps, and each names the end of the one before: so a
//! lost batch is noticed even if zeros, or no file at all, are in its place.
//!
//! A segment gets its name once it is whole. So one that is too short, or has no header, is damaged, and what it held
//! is unknown. A file under the name of a segment [being made](super::segment) never held a batch, and is removed.
//!
//! If checkpoints have replaced the log's beginning, the [name](super::checkpoints) of the newest says where the rest
//! begins.
//!
//! Damage at the end that one interrupted write cannot explain may have held the replica's last promise. Such a
//! replica must neither promise nor accept: [`LogError::EndLost`].

use super::checkpoints::{self, Checkpoint, Sealed, is_unfinished, remove_all};
use super::disk::{AlignedBuffer, BLOCK_BYTES, Disk, DiskFile};
use super::format::{
    BatchHeader, DATA_START, FORMAT, Position, Record, Salt, SegmentHeader, count_headers,
    decode_batch_header, decode_segment_header, encode_segment_header, is_mendable_header, segment_name,
    segment_numbers, unfinished_names,
};
use super::report::{CorruptPlace, Damage, OpenReport, Torn};
use super::segment::Segment;
use super::{Identity, Log, LogError, Opened, Options};
use crate::checkpoint::CheckpointError;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use synod_coordinator_core::durable::{Meta, Recovered};
use synod_coordinator_core::machine::Machine;
use synod_coordinator_core::paxos::Slot;
use synod_proto::version::ProtocolVersion;

/// How many zeros are written at once over a torn tail.
const CUT_BYTES: u64 = 1 << 20;
/// How many segments can lie behind the last batch's: the one made ahead of need.
const UNUSED_COUNT_MAX: usize = 1;
/// More missing slots in a row than this mean that checkpoints are lost. Each missing slot takes memory.
const LOST_COUNT_MAX: u64 = 10_000_000;
/// Fills in for a block that the disk cannot read. No checksum fits these bytes, so they count as damage.
const UNREADABLE_BYTE: u8 = 0xa5;

pub(super) fn open<D: Disk>(
    disk: Arc<D>,
    identity: Identity,
    options: Options,
) -> Result<Opened<D>, LogError> {
    let names = disk
        .list()
        .map_err(|error| LogError::broken("list the data directory", error))?;
    let Base {
        newest,
        machine,
        problems,
        unknown,
    } = Base::find(&*disk, &names, &identity, options.newest_version);
    if let Some((name, found)) = unknown {
        let known = options.newest_version.0;
        return Err(LogError::UnknownFormat { name, found, known });
    }
    let (useless, numbers): (Vec<_>, Vec<_>) = segment_numbers(&names)
        .into_iter()
        .partition(|number| *number < newest.first_segment);
    if numbers.is_empty() {
        return Err(LogError::NoSegments);
    }
    let mut scan = Scan::new(&newest);
    scan.report.unfinished = unfinished_names(&names);
    scan.report.checkpoint_problems = problems;
    // The segment of the last batch that counts, and those behind it: two at most, if all is well.
    let mut founds: Vec<Found<D::File>> = Vec::new();
    for number in numbers {
        scan.read(&*disk, &identity, number, &mut founds)?;
    }
    scan.judge_end(&founds)?;
    let Scan {
        last,
        index,
        lost,
        report,
        mut sealed,
        ..
    } = scan;

    // The last batch's own segment is not full.
    sealed.split_off(&last.end.segment);
    let Writable { current, next } = repair(&*disk, &identity, founds, report.torn, &last)?;
    remove_unfinished(&*disk, &report.unfinished)?;
    let mut useless: Vec<_> = useless.into_iter().map(segment_name).collect();
    let mut kept = Checkpoint::among(&names);
    let is_useless = |one: &mut Checkpoint| !newest.keeps(one);
    useless.extend(kept.extract_if(.., is_useless).map(|one| one.name()));
    useless.extend(names.iter().filter(|name| is_unfinished(name)).cloned());
    remove_all(&*disk, useless);
    let recovered = Recovered {
        meta: last.meta.clone(),
        readable: index
            .iter()
            .map(|(slot, record)| (*slot, record.ballot))
            .collect(),
        unreadable: lost.clone(),
        forgotten_up_to: newest.whole_above,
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
            .map_or(newest.whole_above, Machine::applied_up_to),
        buffer: AlignedBuffer::default(),
        failed: None,
    };
    Ok(Opened {
        log,
        recovered,
        machine,
        report,
    })
}

/// The checkpoints that replace the beginning of the log.
pub(super) struct Base {
    /// The newest checkpoint by its name: its file may be damaged.
    pub(super) newest: Checkpoint,
    /// The state in the newest checkpoint, or else in the one before it: with the log, both lead to the same state.
    pub(super) machine: Option<Machine>,
    /// Why checkpoints cannot be read.
    pub(super) problems: Vec<String>,
    /// A checkpoint that another version has written, and its format.
    pub(super) unknown: Option<(String, u32)>,
}

impl Base {
    pub(super) fn find(
        disk: &impl Disk,
        names: &[String],
        identity: &Identity,
        newest_version: ProtocolVersion,
    ) -> Self {
        let checkpoints = Checkpoint::among(names);
        let newest = checkpoints.last().copied().unwrap_or(Checkpoint::NONE);
        let usable = checkpoints.iter().rev();
        let mut usable = usable.filter(|one| newest.keeps(one));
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

pub(super) struct Found<F> {
    pub(super) segment: Segment<F>,
    header: HeaderFound,
    /// The file is shorter than it was made.
    is_short: bool,
    /// The segment has data behind the last readable batch.
    is_dirty: bool,
}

/// What became of a segment's header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HeaderFound {
    Intact,
    /// One byte is damaged: what the header said is still known, and the file is whole.
    Mendable,
    Lost,
}

impl<F: DiskFile> Found<F> {
    fn read<D: Disk<File = F>>(
        disk: &D,
        identity: &Identity,
        number: u64,
    ) -> Result<(Self, Vec<u8>), LogError> {
        let name = segment_name(number);
        let broken = |error| LogError::broken(format!("read `{name}`"), error);
        let file = disk.open(&name).map_err(broken)?;
        let file_length = file.length().map_err(broken)?;
        let bytes = read_whole(&file, file_length).map_err(broken)?;
        let header = decode_segment_header(&bytes);
        if let Some(header) = &header {
            check_header(header, identity, number, &name)?;
        }
        // Whole blocks only; a file of another length was cut.
        let whole = file_length - file_length % BLOCK_BYTES as u64;
        let length = header.as_ref().map_or(whole, |header| header.length.min(whole));
        let is_short = match &header {
            Some(header) => file_length < header.length,
            None => whole < file_length || file_length < Options::SEGMENT_BYTES_MIN,
        };
        let segment = Segment { number, length, file };
        let header = match header {
            Some(_) => HeaderFound::Intact,
            None if is_mendable_header(&bytes, identity, number, file_length) => HeaderFound::Mendable,
            None => HeaderFound::Lost,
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
    identity: &Identity,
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
        Err(LogError::Foreign {
            name: name.into(),
            found,
            expected,
        })
    }
}

/// Reads a file. A sector that the disk refuses is damage like any other, and the rest is still wanted.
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

/// The last batch that counts, so far.
#[derive(Debug)]
pub(super) struct Last {
    sequence: u64,
    at: Position,
    pub(super) end: Position,
    pub(super) meta: Meta,
}

impl Last {
    /// Before the first batch of a log that begins in this segment.
    fn before(segment: u64) -> Self {
        let origin = Position {
            segment,
            offset: DATA_START,
        };
        Self {
            sequence: 0,
            at: origin,
            end: origin,
            meta: Meta::default(),
        }
    }
}

/// Damaged bytes between two readable batches of one segment.
#[derive(Clone, Copy, Debug)]
struct Bad {
    segment: u64,
    offset: u64,
    end: u64,
    /// Blocks that begin like a batch, [counted](count_headers). One write has only one.
    headers: u64,
}

/// A batch with a readable header, and which of its values are readable.
#[derive(Debug)]
struct Held {
    header: BatchHeader,
    is_readable: Vec<bool>,
}

#[derive(Debug)]
pub(super) struct Scan {
    pub(super) last: Last,
    /// Where the log begins, and above which slot it is whole.
    origin: Position,
    whole_above: Slot,
    pub(super) sealed: Sealed,
    pub(super) index: BTreeMap<Slot, Record>,
    pub(super) lost: BTreeSet<Slot>,
    /// A batch with an unreadable value, until it is known whether anything follows.
    held: Option<Held>,
    /// Damage since the last readable header.
    pending: Vec<Bad>,
    /// The segment behind a gap of more slots than can be listed.
    beginning: Option<u64>,
    pub(super) report: OpenReport,
}

impl Scan {
    pub(super) fn new(newest: &Checkpoint) -> Self {
        let last = Last::before(newest.first_segment);
        Self {
            origin: last.end,
            last,
            whole_above: newest.whole_above,
            sealed: Sealed::new(),
            index: BTreeMap::new(),
            lost: BTreeSet::new(),
            held: None,
            pending: Vec::new(),
            beginning: None,
            report: OpenReport::default(),
        }
    }

    /// Whether the log has given up its beginning, and nothing of the rest was found yet.
    fn is_before_rest(&self) -> bool {
        self.last.sequence == 0 && self.origin.segment > 1
    }

    /// Reads the next segment. `founds` keeps only the segments that hold the last batch or lie behind it.
    pub(super) fn read<D: Disk>(
        &mut self,
        disk: &D,
        identity: &Identity,
        number: u64,
        founds: &mut Vec<Found<D::File>>,
    ) -> Result<(), LogError> {
        let (mut found, bytes) = Found::read(disk, identity, number)?;
        self.segment(&mut found, &bytes, Salt::new(identity, number));
        founds.push(found);
        founds.retain(|found| found.segment.number >= self.last.end.segment);
        Ok(())
    }

    fn segment<F>(&mut self, found: &mut Found<F>, bytes: &[u8], salt: Salt) {
        let number = found.segment.number;
        self.report.segment_count += 1;
        let bytes = &bytes[..usize::try_from(found.segment.length).expect("it was read whole")];
        let mut batch_count = 0;
        let mut bad: Option<Bad> = None;
        let mut offset = BLOCK_BYTES;
        while let Some(block) = bytes.get(offset..offset + BLOCK_BYTES) {
            let at = Position {
                segment: number,
                offset: offset as u64,
            };
            if block.iter().all(|byte| *byte == 0) {
                offset += BLOCK_BYTES;
            } else if let Some(header) = decode_batch_header(&bytes[offset..], salt, at)
                .filter(|header| header.sequence > self.sequence())
            {
                self.pending.extend(bad.take());
                offset = usize::try_from(header.end.offset).expect("it lies within the segment");
                let is_readable = header.records.iter().map(|(slot, record)| {
                    let start = usize::try_from(record.offset).expect("it lies within the segment");
                    salt.value(*slot, &bytes[start..start + record.length as usize]) == record.checksum
                });
                self.batch(Held {
                    is_readable: is_readable.collect(),
                    header,
                });
                batch_count += 1;
            } else {
                let next_sequence = self.sequence() + 1;
                let bad = bad.get_or_insert(Bad {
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
        // A held batch that is the last one may be torn: then it is what makes the segment dirty.
        found.is_dirty = bad.is_some()
            || self
                .held
                .as_ref()
                .is_some_and(|held| held.header.at.segment == number);
        self.pending.extend(bad);
        // Whether a segment without a batch has lost anything is known only at the end.
        if found.header != HeaderFound::Intact && batch_count > 0 {
            self.corrupt(number, 0, Damage::SegmentHeader);
        }
    }

    fn sequence(&self) -> u64 {
        self.held
            .as_ref()
            .map_or(self.last.sequence, |held| held.header.sequence)
    }

    /// Takes a batch with a readable header. This shows that any damage before it was synced once.
    fn batch(&mut self, batch: Held) {
        if let Some(held) = self.held.take() {
            self.apply(held);
        }
        let header = &batch.header;
        let follows = header.sequence == self.last.sequence + 1 && header.previous_end == self.last.end;
        if follows || (self.is_before_rest() && header.at == self.origin) {
            for bad in std::mem::take(&mut self.pending) {
                self.corrupt(bad.segment, bad.offset, Damage::Unused);
            }
        } else {
            // Which slots are lost with the missing batches? None of the prefix that was decided before the gap: older
            // records have those values. None above the highest slot that was accepted by the end of the gap. All
            // between, until a later record has them.
            let first = self.last.meta.decided_up_to.max(self.whole_above).next();
            let up_to = header.meta.accepted_up_to;
            let count = match self.is_before_rest() {
                // At least one: nobody knows how many there were.
                true => 1,
                false => header.sequence - self.last.sequence - 1,
            };
            // The next checkpoint must count these segments, too, or the next start would take their slots for empty.
            let lost = self.last.end.segment..header.at.segment;
            self.sealed.extend(lost.map(|segment| (segment, up_to)));
            self.index.retain(|slot, _| *slot < first || *slot > up_to);
            match up_to.0.saturating_sub(first.0) < LOST_COUNT_MAX {
                true => self.lost.extend((first.0..=up_to.0).map(Slot)),
                false => self.beginning = Some(header.at.segment),
            }
            let place = self.pending.first().map_or(self.last.end, |bad| Position {
                segment: bad.segment,
                offset: bad.offset,
            });
            self.corrupt(
                place.segment,
                place.offset,
                Damage::Batches { count, first, up_to },
            );
            self.pending.clear();
        }
        if batch.is_readable.iter().all(|is_readable| *is_readable) {
            self.apply(batch);
        } else {
            self.held = Some(batch);
        }
    }

    fn apply(&mut self, batch: Held) {
        let Held { header, is_readable } = batch;
        self.sealed.insert(header.at.segment, header.meta.accepted_up_to);
        for ((slot, record), is_readable) in header.records.into_iter().zip(is_readable) {
            if slot <= self.whole_above {
                continue;
            }
            if is_readable {
                self.index.insert(slot, record);
                self.lost.remove(&slot);
            } else {
                // An older record of the slot is not its latest: it must not stand in for the lost one.
                self.index.remove(&slot);
                self.lost.insert(slot);
                self.corrupt(record.segment, record.offset, Damage::Value { slot });
            }
        }
        self.report.batch_count += 1;
        self.last = Last {
            sequence: header.sequence,
            at: header.at,
            end: header.end,
            meta: header.meta,
        };
    }

    fn corrupt(&mut self, segment: u64, offset: u64, damage: Damage) {
        self.report.corrupt.push(CorruptPlace {
            segment,
            offset,
            damage,
        });
    }

    /// Judges what lies behind the last batch: nothing, one interrupted write, or more.
    pub(super) fn judge_end<F>(&mut self, founds: &[Found<F>]) -> Result<(), LogError> {
        for place in &mut self.report.corrupt {
            place.damage.narrow(&self.lost);
        }
        let lost = |segment, reason| Err(LogError::EndLost { segment, reason });
        if let Some(segment) = self.beginning {
            return Err(LogError::BeginningLost { segment });
        }
        let current = self.last.end.segment;
        if founds.is_empty() {
            return lost(current, "no file");
        }
        for (expected, found) in (current..).zip(founds) {
            if found.segment.number != expected {
                return lost(expected, "no file");
            }
            if found.is_short {
                return lost(expected, "a file cut short");
            }
            let has_batch = self.last.sequence > 0 && expected == current;
            match found.header {
                HeaderFound::Lost if !has_batch => return lost(expected, "no readable header"),
                HeaderFound::Mendable if !has_batch => self.corrupt(expected, 0, Damage::SegmentHeader),
                HeaderFound::Intact | HeaderFound::Mendable | HeaderFound::Lost => {}
            }
        }
        if self.is_before_rest() {
            return lost(current, "no readable batch");
        }
        // A segment is made once the one before it holds a batch, and no two are ahead of their use.
        if founds.len() > UNUSED_COUNT_MAX + 1 {
            return lost(
                current + 1,
                "no readable batch, though the segment behind it was made",
            );
        }
        self.report.torn = match (self.held.take(), self.pending.as_slice()) {
            (None, []) => None,
            (None, [bad]) if bad.headers <= 1 => Some(Torn {
                segment: bad.segment,
                offset: bad.offset,
                bytes: bad.end - bad.offset,
            }),
            (Some(Held { header, .. }), []) => {
                let bytes = header.end.offset - header.at.offset;
                Some(Torn {
                    segment: header.at.segment,
                    offset: header.at.offset,
                    bytes,
                })
            }
            (Some(Held { header, .. }), _) => return lost(header.at.segment, "more than one damaged batch"),
            (None, [bad, ..]) => return lost(bad.segment, "more than one damaged batch"),
        };
        Ok(())
    }
}

/// Where the log goes on.
struct Writable<F> {
    current: Segment<F>,
    next: Option<Segment<F>>,
}

/// Brings the disk to the state that is about to be reported. A crash in the middle leaves a torn tail again.
fn repair<D: Disk>(
    disk: &D,
    identity: &Identity,
    founds: Vec<Found<D::File>>,
    torn: Option<Torn>,
    last: &Last,
) -> Result<Writable<D::File>, LogError> {
    let mut founds = founds.into_iter();
    let current = founds.next().expect("the end was judged");
    let number = current.segment.number;
    let file = &current.segment.file;
    let broken = |error| LogError::broken(format!("repair log segment {number}"), error);
    let mut buffer = AlignedBuffer::default();

    // Zeros first, and synced: a later, shorter batch must not leave the rest of a torn longer one behind it, where
    // the start after a second crash would find it.
    if let Some(torn) = torn.filter(|torn| torn.segment == number) {
        let (mut offset, end) = (torn.offset, torn.offset + torn.bytes);
        while offset < end {
            let count = (end - offset).min(CUT_BYTES);
            let zeros = buffer.take(usize::try_from(count).expect("CUT_BYTES fits"));
            zeros.fill(0);
            file.write_synced_at(zeros, offset).map_err(broken)?;
            offset += count;
        }
    }
    if current.header != HeaderFound::Intact {
        let block = buffer.take(BLOCK_BYTES);
        encode_segment_header(identity, number, current.segment.length, block);
        file.write_synced_at(block, 0).map_err(broken)?;
    }
    // Writes the last batch over itself: if it was only in the page cache, it is on disk now. All batches before it
    // were synced before it was written.
    if last.sequence > 0 {
        let length = usize::try_from(last.end.offset - last.at.offset).expect("it was read whole");
        let bytes = buffer.take(length);
        file.read_at(bytes, last.at.offset).map_err(broken)?;
        let is_the_same = decode_batch_header(bytes, Salt::new(identity, number), last.at)
            .is_some_and(|header| header.sequence == last.sequence);
        if !is_the_same {
            return Err(broken(std::io::Error::other(
                "the last batch reads differently from a moment ago",
            )));
        }
        file.write_synced_at(bytes, last.at.offset).map_err(broken)?;
    }

    // A segment made ahead of need is kept, unless the write that was interrupted was its first.
    let mut next = None;
    for behind in founds {
        if behind.header == HeaderFound::Intact && !behind.is_dirty {
            next = Some(behind.segment);
            continue;
        }
        let name = segment_name(behind.segment.number);
        let done = disk.remove(&name).and_then(|()| disk.sync_directory());
        done.map_err(|error| LogError::broken(format!("remove the unused `{name}`"), error))?;
    }
    Ok(Writable {
        current: current.segment,
        next,
    })
}

/// Removes what is left of segments that were being made. Not synced: should one come back, the next start removes it.
fn remove_unfinished(disk: &impl Disk, names: &[String]) -> Result<(), LogError> {
    for name in names {
        let removed = disk.remove(name);
        removed.map_err(|error| LogError::broken(format!("remove the unfinished `{name}`"), error))?;
    }
    Ok(())
}
