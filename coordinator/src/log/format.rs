//! The bytes of a segment, format 1. Little-endian throughout; pinned by golden bytes in the tests.
//!
//! ```text
//! segment  = header block (4096) · batch · batch · … · zeros
//! header   = "SYNODLOG" · format u32 · block u32 · segment u64 · length u64 · incarnation [16] · replica u8
//!          · cluster length u8 · cluster [40] · crc u32
//! batch    = "SYNODBAT" · header length u32 · length u32 · segment u64 · sequence u64
//!          · previous segment u64 · previous end u64 · meta · record count u32 · records · crc u32 · values
//!          · zeros up to a multiple of 4096
//! meta     = promised ballot · start u64 · decided_up_to u64 · accepted_up_to u64 · peer count u16
//!          · (replica u8 · incarnation [16] · start u64 · process u64)*
//!            replica 0 is there if this directory was refused: its new incarnation, then zeros
//! record   = slot u64 · ballot · value length u32 · crc u32
//! ballot   = round u64 · replica u8 · start u64
//! ```
//!
//! The records' slots and ballots stand together in the header, so a rotten value costs its own slot and no other. Each
//! batch's header and each value has a CRC32C. They are salted with the directory's incarnation and the segment's
//! number: bytes of another segment, another directory or a user's value are never taken for a batch.

use super::Identity;
use super::disk::{BLOCK_BYTES, round_up};
use bytes::{Buf as _, BufMut, Bytes, TryGetError};
use synod_coordinator_core::durable::{Batch, Meta, PeerSeen};
use synod_coordinator_core::paxos::{Accepted, Ballot, Slot};
use synod_proto::ids::{Incarnation, ProcessNonce, ReplicaId};

/// The format that this program writes.
pub const FORMAT: u32 = 1;
/// Where the first batch of a segment begins, in bytes: behind the header's block.
pub(crate) const DATA_START: u64 = BLOCK_BYTES as u64;
/// The longest batch, padding included, in bytes. Far above what a driver merges; lengths are 32 bits wide on disk.
pub const BATCH_BYTES_MAX: u64 = 1 << 30;

/// What a segment's name ends in until its file is whole.
const UNFINISHED_SUFFIX: &str = ".new";
/// No replica has this number.
const NOBODY: ReplicaId = ReplicaId(0);

const SEGMENT_MAGIC: &[u8; 8] = b"SYNODLOG";
const BATCH_MAGIC: &[u8; 8] = b"SYNODBAT";
const SEGMENT_HEADER_BYTES: usize = 8 + 4 + 4 + 8 + 8 + 16 + 1 + 1 + CLUSTER_BYTES + 4;
const CLUSTER_BYTES: usize = 40;
const BALLOT_BYTES: usize = 8 + 1 + 8;
const BATCH_FIXED_BYTES: usize = 8 + 4 + 4 + 8 + 8 + 8 + 8;
const META_FIXED_BYTES: usize = BALLOT_BYTES + 8 + 8 + 8 + 2;
const PEER_BYTES: usize = 1 + 16 + 8 + 8;
const RECORD_BYTES: usize = 8 + BALLOT_BYTES + 4 + 4;

const _: () = assert!(SEGMENT_HEADER_BYTES <= BLOCK_BYTES);
const _: () = assert!(BATCH_BYTES_MAX < u32::MAX as u64, "lengths are 32 bits wide");

/// A segment's file name. Ten digits keep names sorted for 160 PB of segments of 16 MiB.
pub(crate) fn segment_name(segment: u64) -> String {
    format!("segment-{segment:010}.log")
}

/// The name of a segment's file while it is being made. It never holds an acknowledged record.
pub(crate) fn unfinished_name(segment: u64) -> String {
    format!("{}{UNFINISHED_SUFFIX}", segment_name(segment))
}

/// The numbers of the segments among these files, in their order.
pub(crate) fn segment_numbers(names: &[String]) -> Vec<u64> {
    names.iter().filter_map(|name| segment_number(name)).collect()
}

/// The unfinished segments among these files.
pub(crate) fn unfinished_names(names: &[String]) -> Vec<String> {
    let unfinished = names.iter().filter(|name| unfinished_number(name).is_some());
    unfinished.cloned().collect()
}

/// The number of the segment that was being made under this name, or `None` for any other name.
pub(crate) fn unfinished_number(name: &str) -> Option<u64> {
    segment_number(name.strip_suffix(UNFINISHED_SUFFIX)?)
}

/// The number in a segment's file name, or `None` for any other name.
pub(crate) fn segment_number(name: &str) -> Option<u64> {
    let number = name
        .strip_prefix("segment-")?
        .strip_suffix(".log")?
        .parse()
        .ok()?;
    (number > 0 && segment_name(number) == name).then_some(number)
}

/// A place between two batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Position {
    pub(crate) segment: u64,
    pub(crate) offset: u64,
}

/// The initial value of every checksum in a segment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Salt(u32);

impl Salt {
    pub(crate) fn new(identity: &Identity, segment: u64) -> Self {
        let salt = crc32c::crc32c(&identity.incarnation.0);
        let salt = crc32c::crc32c_append(salt, &[identity.replica.0]);
        let salt = crc32c::crc32c_append(salt, identity.cluster.as_str().as_bytes());
        Self(crc32c::crc32c_append(salt, &segment.to_le_bytes()))
    }

    fn header(self, bytes: &[u8]) -> u32 {
        crc32c::crc32c_append(self.0, bytes)
    }

    /// The checksum of a slot's value. The slot takes part, so that no value stands in for another.
    pub(crate) fn value(self, slot: Slot, value: &[u8]) -> u32 {
        crc32c::crc32c_append(crc32c::crc32c_append(self.0, &slot.0.to_le_bytes()), value)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SegmentHeader {
    pub(crate) format: u32,
    pub(crate) segment: u64,
    pub(crate) length: u64,
    pub(crate) incarnation: Incarnation,
    pub(crate) replica: ReplicaId,
    pub(crate) cluster: String,
}

/// Writes a segment's header into its first block.
pub(crate) fn encode_segment_header(identity: &Identity, segment: u64, length: u64, block: &mut [u8]) {
    block.fill(0);
    let (covered, rest) = block.split_at_mut(SEGMENT_HEADER_BYTES - 4);
    let mut writer = &mut *covered;
    writer.put_slice(SEGMENT_MAGIC);
    writer.put_u32_le(FORMAT);
    writer.put_u32_le(u32::try_from(BLOCK_BYTES).expect("a block is small"));
    writer.put_u64_le(segment);
    writer.put_u64_le(length);
    writer.put_slice(&identity.incarnation.0);
    writer.put_u8(identity.replica.0);
    let cluster = identity.cluster.as_str().as_bytes();
    writer.put_u8(u8::try_from(cluster.len()).expect("a cluster id has at most 40 bytes"));
    writer.put_slice(cluster);
    rest[..4].copy_from_slice(&crc32c::crc32c(covered).to_le_bytes());
}

/// Reads a segment's header, or `None` if these bytes are not one. Unsalted: even in a foreign directory, it must say
/// to whom it belongs.
pub(crate) fn decode_segment_header(bytes: &[u8]) -> Option<SegmentHeader> {
    let bytes = bytes.get(..SEGMENT_HEADER_BYTES)?;
    let (covered, checksum) = bytes.split_at(SEGMENT_HEADER_BYTES - 4);
    if checksum != crc32c::crc32c(covered).to_le_bytes() {
        return None;
    }
    let mut reader = covered.strip_prefix(SEGMENT_MAGIC)?;
    let format = reader.get_u32_le();
    let _block = reader.get_u32_le();
    let segment = reader.get_u64_le();
    let length = reader.get_u64_le();
    let mut incarnation = Incarnation([0; 16]);
    reader.copy_to_slice(&mut incarnation.0);
    let replica = ReplicaId(reader.get_u8());
    let cluster_length = usize::from(reader.get_u8());
    Some(SegmentHeader {
        format,
        segment,
        length,
        incarnation,
        replica,
        cluster: String::from_utf8_lossy(reader.get(..cluster_length)?).into_owned(),
    })
}

/// Whether these bytes are this segment's header with at most one damaged byte, for a file of this `length`. Then the
/// file is whole, and nothing that the header says is lost.
pub(crate) fn is_mendable_header(bytes: &[u8], identity: &Identity, segment: u64, length: u64) -> bool {
    let mut expected = vec![0; BLOCK_BYTES];
    encode_segment_header(identity, segment, length, &mut expected);
    bytes.get(..BLOCK_BYTES).is_some_and(|block| {
        let pairs = block.iter().zip(&expected);
        pairs.filter(|(found, expected)| found != expected).count() <= 1
    })
}

/// Where a value lies, and how to check it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Record {
    pub(crate) ballot: Ballot,
    pub(crate) segment: u64,
    pub(crate) offset: u64,
    pub(crate) length: u32,
    pub(crate) checksum: u32,
}

/// A batch's header, with where it lies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BatchHeader {
    pub(crate) at: Position,
    /// Behind the batch and its padding.
    pub(crate) end: Position,
    pub(crate) sequence: u64,
    pub(crate) previous_end: Position,
    pub(crate) meta: Meta,
    pub(crate) records: Vec<(Slot, Record)>,
}

/// How many bytes a batch takes: its header, all of it, and all of it with the padding.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchSize {
    header: usize,
    length: usize,
    pub(crate) padded: u64,
}

impl BatchSize {
    pub(crate) fn of(batch: &Batch) -> Self {
        let header = BATCH_FIXED_BYTES
            + META_FIXED_BYTES
            + PEER_BYTES * peer_count(&batch.meta)
            + 4
            + RECORD_BYTES * batch.accepted.len()
            + 4;
        let length = header
            + batch
                .accepted
                .iter()
                .map(|accepted| accepted.value.len())
                .sum::<usize>();
        Self {
            header,
            length,
            padded: round_up(length as u64),
        }
    }
}

/// How many rows a meta has for directories.
fn peer_count(meta: &Meta) -> usize {
    meta.peers.len() + usize::from(meta.renewed.is_some())
}

/// A batch's place in the log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Link {
    pub(crate) sequence: u64,
    pub(crate) at: Position,
    pub(crate) previous_end: Position,
}

/// Encodes a batch into `bytes`, which has the batch's padded size. Returns where its values will lie.
pub(crate) fn encode_batch(
    batch: &Batch,
    size: BatchSize,
    link: Link,
    salt: Salt,
    bytes: &mut [u8],
) -> Vec<(Slot, Record)> {
    let Link {
        sequence,
        at,
        previous_end,
    } = link;
    let narrow = |length: usize| u32::try_from(length).expect("BATCH_BYTES_MAX was checked");
    let (header, mut values) = bytes.split_at_mut(size.header);
    let (covered, checksum) = header.split_at_mut(size.header - 4);
    let mut writer = &mut *covered;
    writer.put_slice(BATCH_MAGIC);
    writer.put_u32_le(narrow(size.header));
    writer.put_u32_le(narrow(size.length));
    writer.put_u64_le(at.segment);
    writer.put_u64_le(sequence);
    writer.put_u64_le(previous_end.segment);
    writer.put_u64_le(previous_end.offset);
    put_meta(&mut writer, &batch.meta);
    writer.put_u32_le(narrow(batch.accepted.len()));
    let mut records = Vec::with_capacity(batch.accepted.len());
    let mut offset = at.offset + size.header as u64;
    for accepted in &batch.accepted {
        let Accepted { slot, ballot, value } = accepted;
        let length = narrow(value.len());
        let checksum = salt.value(*slot, value);
        writer.put_u64_le(slot.0);
        put_ballot(&mut writer, *ballot);
        writer.put_u32_le(length);
        writer.put_u32_le(checksum);
        records.push((
            *slot,
            Record {
                ballot: *ballot,
                segment: at.segment,
                offset,
                length,
                checksum,
            },
        ));
        offset += u64::from(length);
    }
    checksum.copy_from_slice(&salt.header(covered).to_le_bytes());
    for accepted in &batch.accepted {
        values.put_slice(&accepted.value);
    }
    // The padding.
    values.fill(0);
    records
}

/// Reads the batch header at `at`, given the segment's bytes from there to its end. `None` if there is none: the
/// checksum fails, or it names another place than this.
pub(crate) fn decode_batch_header(bytes: &[u8], salt: Salt, at: Position) -> Option<BatchHeader> {
    let (covered, length) = whole_header(bytes, salt)?;
    // The checksum is right. What follows checks that the header lies where it belongs.
    let mut reader = covered.get(16..)?;
    let segment = reader.try_get_u64_le().ok()?;
    let sequence = reader.try_get_u64_le().ok()?;
    let previous_end = Position {
        segment: reader.try_get_u64_le().ok()?,
        offset: reader.try_get_u64_le().ok()?,
    };
    let meta = get_meta(&mut reader).ok()?;
    let record_count = reader.try_get_u32_le().ok()? as usize;
    let mut records = Vec::with_capacity(record_count.min(covered.len() / RECORD_BYTES));
    let mut offset = covered.len() as u64 + 4;
    for _ in 0..record_count {
        let slot = Slot(reader.try_get_u64_le().ok()?);
        let ballot = get_ballot(&mut reader).ok()?;
        let length = reader.try_get_u32_le().ok()?;
        let checksum = reader.try_get_u32_le().ok()?;
        records.push((
            slot,
            Record {
                ballot,
                segment,
                offset: at.offset + offset,
                length,
                checksum,
            },
        ));
        offset += u64::from(length);
    }
    let end = Position {
        segment,
        offset: at.offset + round_up(length),
    };
    let is_in_place = segment == at.segment
        && offset == length
        && reader.is_empty()
        && end.offset - at.offset <= bytes.len() as u64
        && follows(previous_end, at);
    is_in_place.then_some(BatchHeader {
        at,
        end,
        sequence,
        previous_end,
        meta,
        records,
    })
}

/// The header at the beginning of `bytes`, without its checksum, if that is right; and the length of its batch.
fn whole_header(bytes: &[u8], salt: Salt) -> Option<(&[u8], u64)> {
    let mut reader = bytes.strip_prefix(BATCH_MAGIC)?;
    let header_length = reader.try_get_u32_le().ok()? as usize;
    let length = u64::from(reader.try_get_u32_le().ok()?);
    let header = bytes.get(..header_length)?;
    let (covered, checksum) = header.split_at_checked(header_length.checked_sub(4)?)?;
    (checksum == salt.header(covered).to_le_bytes()).then_some((covered, length))
}

/// Whether a batch at `at` is the next one behind `previous_end`.
fn follows(previous_end: Position, at: Position) -> bool {
    if previous_end.segment == at.segment {
        previous_end.offset == at.offset
    } else {
        previous_end.segment < at.segment && at.offset == DATA_START
    }
}

/// How many writes explain this block, which begins no readable batch. 0 if it does not begin like a header of this
/// segment. 1 if its header belongs here, or to a torn write: then the checksum is wrong, and the header has the
/// expected `sequence` or breaks off before its place. 2 if its header belongs elsewhere: no single flipped bit makes a
/// torn header look like that.
pub(crate) fn count_headers(bytes: &[u8], salt: Salt, at: Position, sequence: u64) -> u64 {
    let field = |place: usize| {
        let bytes = bytes.get(place..place + 8);
        bytes.map_or(0, |bytes| {
            u64::from_le_bytes(bytes.try_into().expect("eight bytes"))
        })
    };
    let previous_end = Position {
        segment: field(32),
        offset: field(40),
    };
    let may_be_torn = || field(24) == sequence || previous_end.segment == 0;
    match bytes.starts_with(BATCH_MAGIC) && field(16) == at.segment {
        false => 0,
        true if follows(previous_end, at) => 1,
        true if may_be_torn() && whole_header(bytes, salt).is_none() => 1,
        true => 2,
    }
}

/// Checks a value that was read and makes it an [`Accepted`].
pub(crate) fn checked_value(slot: Slot, record: &Record, salt: Salt, value: Bytes) -> Option<Accepted> {
    let is_intact = salt.value(slot, &value) == record.checksum;
    is_intact.then_some(Accepted {
        slot,
        ballot: record.ballot,
        value,
    })
}

fn put_ballot(writer: &mut impl BufMut, ballot: Ballot) {
    writer.put_u64_le(ballot.round);
    writer.put_u8(ballot.replica.0);
    writer.put_u64_le(ballot.start);
}

fn get_ballot(reader: &mut &[u8]) -> Result<Ballot, TryGetError> {
    Ok(Ballot {
        round: reader.try_get_u64_le()?,
        replica: ReplicaId(reader.try_get_u8()?),
        start: reader.try_get_u64_le()?,
    })
}

fn put_meta(writer: &mut impl BufMut, meta: &Meta) {
    put_ballot(writer, meta.promised);
    writer.put_u64_le(meta.start);
    writer.put_u64_le(meta.decided_up_to.0);
    writer.put_u64_le(meta.accepted_up_to.0);
    writer.put_u16_le(u16::try_from(peer_count(meta)).expect("there are at most 256 replica ids"));
    let renewed = meta.renewed.map(|incarnation| PeerSeen {
        incarnation,
        start: 0,
        process: ProcessNonce(0),
    });
    let renewed = renewed.iter().map(|renewed| (&NOBODY, renewed));
    for (replica, seen) in renewed.chain(&meta.peers) {
        writer.put_u8(replica.0);
        writer.put_slice(&seen.incarnation.0);
        writer.put_u64_le(seen.start);
        writer.put_u64_le(seen.process.0);
    }
}

fn get_meta(reader: &mut &[u8]) -> Result<Meta, TryGetError> {
    let mut meta = Meta {
        promised: get_ballot(reader)?,
        start: reader.try_get_u64_le()?,
        decided_up_to: Slot(reader.try_get_u64_le()?),
        accepted_up_to: Slot(reader.try_get_u64_le()?),
        ..Meta::default()
    };
    for _ in 0..reader.try_get_u16_le()? {
        let replica = ReplicaId(reader.try_get_u8()?);
        let mut incarnation = Incarnation([0; 16]);
        reader.try_copy_to_slice(&mut incarnation.0)?;
        let seen = PeerSeen {
            incarnation,
            start: reader.try_get_u64_le()?,
            process: ProcessNonce(reader.try_get_u64_le()?),
        };
        meta.peers.insert(replica, seen);
    }
    meta.renewed = meta.peers.remove(&NOBODY).map(|seen| seen.incarnation);
    Ok(meta)
}

#[cfg(test)]
mod tests {
    use super::{BATCH_MAGIC, Position, Salt, count_headers};

    /// L7: a write that is torn within its header leaves a header without a place, which is not taken for that of
    /// another batch. (Found by the simulator, `torn-header-names-no-place.plan`.)
    #[test]
    fn l7_a_header_that_ends_before_its_place_is_of_one_write() {
        let at = Position {
            segment: 3,
            offset: 8_192,
        };
        let count_if = |is_whole: bool, fields: &[(usize, u64)]| {
            let mut block = vec![0; 4_096];
            block[..BATCH_MAGIC.len()].copy_from_slice(&BATCH_MAGIC[..]);
            for (place, value) in fields {
                block[*place..*place + 8].copy_from_slice(&value.to_le_bytes());
            }
            if is_whole {
                block[8..12].copy_from_slice(&64_u32.to_le_bytes());
                let checksum = Salt(5).header(&block[..60]);
                block[60..64].copy_from_slice(&checksum.to_le_bytes());
            }
            count_headers(&block, Salt(5), at, 7)
        };
        let count = |fields: &[(usize, u64)]| count_if(false, fields);
        assert_eq!(count(&[(16, 2)]), 0, "of another segment");
        assert_eq!(count(&[(16, 3)]), 1, "torn behind its segment");
        assert_eq!(
            count(&[(16, 3), (24, 7), (32, 3), (40, 4_096)]),
            1,
            "its own number"
        );
        assert_eq!(
            count(&[(16, 3), (24, 5), (32, 3), (40, 8_192)]),
            1,
            "its own place"
        );
        assert_eq!(
            count(&[(16, 3), (24, 5), (32, 3), (40, 4_096)]),
            2,
            "of another place"
        );
        assert_eq!(
            count_if(true, &[(16, 3), (24, 7), (32, 3), (40, 4_096)]),
            2,
            "whole, and not where it was written"
        );
    }
}
