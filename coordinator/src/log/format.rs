//! The on-disk format of a segment. All integers are little-endian. Golden bytes in the tests pin the format.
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
//!            replica 0 is present if this directory was rejected: its new incarnation, then zeros
//! record   = slot u64 · ballot · value length u32 · crc u32
//! ballot   = round u64 · replica u8 · start u64
//! ```
//!
//! The slots and ballots of a batch's records are stored together in its header, so a corrupt value affects
//! only its own slot. Each batch header and each value has a CRC32C, salted with the directory's incarnation
//! and the segment number, so that bytes from another segment, another directory or a user's value are never
//! mistaken for a batch.

use super::LogIdentity;
use super::disk::{BLOCK_BYTES, round_up};
use bytes::{Buf as _, BufMut, Bytes, TryGetError};
use synod_coordinator_core::durable::{DurableMeta, PeerIdentity, WriteBatch};
use synod_coordinator_core::paxos::{AcceptedValue, Ballot, Slot};
use synod_proto::ids::{Incarnation, ProcessNonce, ReplicaId};

/// The segment format version that this binary writes.
pub const FORMAT: u32 = 1;
/// Byte offset of a segment's first batch, after the header block.
pub(crate) const DATA_START: u64 = BLOCK_BYTES as u64;
/// Maximum size of a batch including padding, in bytes. It is far above what the driver merges; lengths are
/// 32 bits wide on disk.
pub const MAX_BATCH_BYTES: u64 = 1 << 30;

/// No log reaches this sequence number, and one that continues from it does not overflow.
const MAX_SEQUENCE: u64 = u64::MAX / 2;
/// File name suffix of a segment that is still being created.
const UNFINISHED_SUFFIX: &str = ".new";
/// A reserved id that no replica has.
const NO_REPLICA: ReplicaId = ReplicaId(0);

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
const _: () = assert!(MAX_BATCH_BYTES < u32::MAX as u64, "lengths are 32 bits wide");

/// Returns a segment's file name. Ten digits keep the names sorted for 160 PB of 16 MiB segments.
pub(crate) fn segment_name(segment: u64) -> String {
    format!("segment-{segment:010}.log")
}

/// Returns the temporary name of a segment that is being created. Such a file never holds an acknowledged
/// record.
pub(crate) fn unfinished_name(segment: u64) -> String {
    format!("{}{UNFINISHED_SUFFIX}", segment_name(segment))
}

/// Returns the numbers of the segments among these file names, in the same order.
pub(crate) fn segment_numbers(names: &[String]) -> Vec<u64> {
    names.iter().filter_map(|name| segment_number(name)).collect()
}

/// Returns the names of the partially created segments among these file names.
pub(crate) fn unfinished_names(names: &[String]) -> Vec<String> {
    let unfinished = names.iter().filter(|name| unfinished_number(name).is_some());
    unfinished.cloned().collect()
}

/// Parses the number of a partially created segment from its name. Returns `None` for any other name.
pub(crate) fn unfinished_number(name: &str) -> Option<u64> {
    segment_number(name.strip_suffix(UNFINISHED_SUFFIX)?)
}

/// Parses a segment's number from its file name. Returns `None` for any other name.
pub(crate) fn segment_number(name: &str) -> Option<u64> {
    let number = name
        .strip_prefix("segment-")?
        .strip_suffix(".log")?
        .parse()
        .ok()?;
    (number > 0 && segment_name(number) == name).then_some(number)
}

/// A batch boundary in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LogPosition {
    pub(crate) segment: u64,
    pub(crate) offset: u64,
}

/// The initial value of every checksum in a segment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Salt(u32);

impl Salt {
    pub(crate) fn new(identity: &LogIdentity, segment: u64) -> Self {
        let salt = crc32c::crc32c(&identity.incarnation.0);
        let salt = crc32c::crc32c_append(salt, &[identity.replica.0]);
        let salt = crc32c::crc32c_append(salt, identity.cluster.as_str().as_bytes());
        Self(crc32c::crc32c_append(salt, &segment.to_le_bytes()))
    }

    fn header(self, bytes: &[u8]) -> u32 {
        crc32c::crc32c_append(self.0, bytes)
    }

    /// Returns the checksum of a slot's value. It covers the slot number, so that one slot's value cannot
    /// pass for another's.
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
pub(crate) fn encode_segment_header(identity: &LogIdentity, segment: u64, length: u64, block: &mut [u8]) {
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
    writer.put_u8(u8::try_from(cluster.len()).expect("a cluster name has at most 40 bytes"));
    writer.put_slice(cluster);
    rest[..4].copy_from_slice(&crc32c::crc32c(covered).to_le_bytes());
}

/// Decodes a segment header, or returns `None` if the bytes are not one. Its checksum is unsalted, so that a
/// segment's owner can be identified even in another replica's directory.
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

/// Returns whether the bytes differ in at most one byte from the expected header of this segment with this
/// `length`. If so, the file has its full length and no header information is lost.
pub(crate) fn is_repairable_header(bytes: &[u8], identity: &LogIdentity, segment: u64, length: u64) -> bool {
    let mut expected = vec![0; BLOCK_BYTES];
    encode_segment_header(identity, segment, length, &mut expected);
    bytes.get(..BLOCK_BYTES).is_some_and(|block| {
        let pairs = block.iter().zip(&expected);
        pairs.filter(|(found, expected)| found != expected).count() <= 1
    })
}

/// The ballot, location and checksum of a stored value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct IndexEntry {
    pub(crate) ballot: Ballot,
    pub(crate) segment: u64,
    pub(crate) offset: u64,
    pub(crate) length: u32,
    pub(crate) checksum: u32,
}

/// A decoded batch header and its location.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BatchHeader {
    pub(crate) at: LogPosition,
    /// The position after the batch and its padding.
    pub(crate) end: LogPosition,
    pub(crate) sequence: u64,
    pub(crate) previous_end: LogPosition,
    pub(crate) meta: DurableMeta,
    pub(crate) records: Vec<(Slot, IndexEntry)>,
}

/// The size of a batch in bytes: header only, total, and total with padding.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchSize {
    header: usize,
    length: usize,
    pub(crate) padded: u64,
}

impl BatchSize {
    pub(crate) fn of(batch: &WriteBatch) -> Self {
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

/// Returns the number of peer rows in the encoded metadata.
fn peer_count(meta: &DurableMeta) -> usize {
    meta.peers.len() + usize::from(meta.renewed.is_some())
}

/// A batch's sequence number and position, and the end of its predecessor.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchLink {
    pub(crate) sequence: u64,
    pub(crate) at: LogPosition,
    pub(crate) previous_end: LogPosition,
}

/// Encodes a batch into `bytes`, which must have the batch's padded size. Returns the locations of its
/// values.
pub(crate) fn encode_batch(
    batch: &WriteBatch,
    size: BatchSize,
    link: BatchLink,
    salt: Salt,
    bytes: &mut [u8],
) -> Vec<(Slot, IndexEntry)> {
    let BatchLink {
        sequence,
        at,
        previous_end,
    } = link;
    let narrow = |length: usize| u32::try_from(length).expect("MAX_BATCH_BYTES was checked");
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
        let AcceptedValue { slot, ballot, value } = accepted;
        let length = narrow(value.len());
        let checksum = salt.value(*slot, value);
        writer.put_u64_le(slot.0);
        put_ballot(&mut writer, *ballot);
        writer.put_u32_le(length);
        writer.put_u32_le(checksum);
        records.push((
            *slot,
            IndexEntry {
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
    // Zero the padding.
    values.fill(0);
    records
}

/// Decodes the batch header at `at`, given the segment's bytes from there on. Returns `None` if the checksum
/// fails or the header belongs at another position.
pub(crate) fn decode_batch_header(bytes: &[u8], salt: Salt, at: LogPosition) -> Option<BatchHeader> {
    let (covered, length) = verified_header(bytes, salt)?;
    // The checksum is valid. Now verify that the header is at its intended position.
    let mut reader = covered.get(16..)?;
    let segment = reader.try_get_u64_le().ok()?;
    let sequence = reader
        .try_get_u64_le()
        .ok()
        .filter(|sequence| *sequence <= MAX_SEQUENCE)?;
    let previous_end = LogPosition {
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
            IndexEntry {
                ballot,
                segment,
                offset: at.offset + offset,
                length,
                checksum,
            },
        ));
        offset += u64::from(length);
    }
    let end = LogPosition {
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

/// Verifies the checksum of the header at the start of `bytes`. Returns the header without its checksum, and
/// the length of its batch.
fn verified_header(bytes: &[u8], salt: Salt) -> Option<(&[u8], u64)> {
    let mut reader = bytes.strip_prefix(BATCH_MAGIC)?;
    let header_length = reader.try_get_u32_le().ok()? as usize;
    let length = u64::from(reader.try_get_u32_le().ok()?);
    let header = bytes.get(..header_length)?;
    let (covered, checksum) = header.split_at_checked(header_length.checked_sub(4)?)?;
    (checksum == salt.header(covered).to_le_bytes()).then_some((covered, length))
}

/// Returns whether a batch at `at` directly follows `previous_end`.
fn follows(previous_end: LogPosition, at: LogPosition) -> bool {
    if previous_end.segment == at.segment {
        previous_end.offset == at.offset
    } else {
        previous_end.segment < at.segment && at.offset == DATA_START
    }
}

/// Returns the number of writes needed to explain a block that does not start a readable batch:
///
/// - 0 if it does not start like a header of this segment.
/// - 1 if its header belongs here or could be torn. A torn header has a bad checksum, and either has the
///   expected `sequence` or ends before its position fields.
/// - 2 if its header belongs elsewhere. No single bit flip makes a torn header look like that.
pub(crate) fn count_headers(bytes: &[u8], salt: Salt, at: LogPosition, sequence: u64) -> u64 {
    let field = |offset: usize| {
        let bytes = bytes.get(offset..offset + 8);
        bytes.map_or(0, |bytes| {
            u64::from_le_bytes(bytes.try_into().expect("eight bytes"))
        })
    };
    let previous_end = LogPosition {
        segment: field(32),
        offset: field(40),
    };
    let may_be_torn = || field(24) == sequence || previous_end.segment == 0;
    match bytes.starts_with(BATCH_MAGIC) && field(16) == at.segment {
        false => 0,
        true if follows(previous_end, at) => 1,
        true if may_be_torn() && verified_header(bytes, salt).is_none() => 1,
        true => 2,
    }
}

/// Verifies the checksum of a value that was read, and returns it as an [`AcceptedValue`].
pub(crate) fn checked_value(
    slot: Slot,
    record: &IndexEntry,
    salt: Salt,
    value: Bytes,
) -> Option<AcceptedValue> {
    let is_intact = salt.value(slot, &value) == record.checksum;
    is_intact.then_some(AcceptedValue {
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

fn put_meta(writer: &mut impl BufMut, meta: &DurableMeta) {
    put_ballot(writer, meta.promised);
    writer.put_u64_le(meta.start);
    writer.put_u64_le(meta.decided_up_to.0);
    writer.put_u64_le(meta.accepted_up_to.0);
    writer.put_u16_le(u16::try_from(peer_count(meta)).expect("there are at most 256 replica ids"));
    let renewed = meta.renewed.map(|incarnation| PeerIdentity {
        incarnation,
        start: 0,
        process: ProcessNonce(0),
    });
    let renewed = renewed.iter().map(|renewed| (&NO_REPLICA, renewed));
    for (replica, seen) in renewed.chain(&meta.peers) {
        writer.put_u8(replica.0);
        writer.put_slice(&seen.incarnation.0);
        writer.put_u64_le(seen.start);
        writer.put_u64_le(seen.process.0);
    }
}

fn get_meta(reader: &mut &[u8]) -> Result<DurableMeta, TryGetError> {
    let mut meta = DurableMeta {
        promised: get_ballot(reader)?,
        start: reader.try_get_u64_le()?,
        decided_up_to: Slot(reader.try_get_u64_le()?),
        accepted_up_to: Slot(reader.try_get_u64_le()?),
        ..DurableMeta::default()
    };
    for _ in 0..reader.try_get_u16_le()? {
        let replica = ReplicaId(reader.try_get_u8()?);
        let mut incarnation = Incarnation([0; 16]);
        reader.try_copy_to_slice(&mut incarnation.0)?;
        let seen = PeerIdentity {
            incarnation,
            start: reader.try_get_u64_le()?,
            process: ProcessNonce(reader.try_get_u64_le()?),
        };
        meta.peers.insert(replica, seen);
    }
    meta.renewed = meta.peers.remove(&NO_REPLICA).map(|seen| seen.incarnation);
    Ok(meta)
}

#[cfg(test)]
mod tests {
    use super::{BATCH_MAGIC, LogPosition, Salt, count_headers};

    /// L7: a write torn within its header leaves a header without a position, which must not be mistaken for
    /// another batch's. Found by the simulator (`torn-header-without-offset.plan`).
    #[test] // Covers L7.
    fn header_torn_before_its_position_counts_as_one_write() {
        let at = LogPosition {
            segment: 3,
            offset: 8_192,
        };
        let count_if = |is_intact: bool, fields: &[(usize, u64)]| {
            let mut block = vec![0; 4_096];
            block[..BATCH_MAGIC.len()].copy_from_slice(&BATCH_MAGIC[..]);
            for (offset, value) in fields {
                block[*offset..*offset + 8].copy_from_slice(&value.to_le_bytes());
            }
            if is_intact {
                block[8..12].copy_from_slice(&64_u32.to_le_bytes());
                let checksum = Salt(5).header(&block[..60]);
                block[60..64].copy_from_slice(&checksum.to_le_bytes());
            }
            count_headers(&block, Salt(5), at, 7)
        };
        let count = |fields: &[(usize, u64)]| count_if(false, fields);
        assert_eq!(count(&[(16, 2)]), 0, "header of another segment");
        assert_eq!(count(&[(16, 3)]), 1, "torn after the segment number");
        assert_eq!(
            count(&[(16, 3), (24, 7), (32, 3), (40, 4_096)]),
            1,
            "expected sequence number"
        );
        assert_eq!(
            count(&[(16, 3), (24, 5), (32, 3), (40, 8_192)]),
            1,
            "expected position"
        );
        assert_eq!(
            count(&[(16, 3), (24, 5), (32, 3), (40, 4_096)]),
            2,
            "header of another position"
        );
        assert_eq!(
            count_if(true, &[(16, 3), (24, 7), (32, 3), (40, 4_096)]),
            2,
            "intact header at the wrong position"
        );
    }
}
