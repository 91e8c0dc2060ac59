//! Compact storage for finished outcome records, at a tenth of their uncompressed size. They are immutable
//! and rarely read.
//!
//! A record is compressed when it finishes, while it is still in the CPU cache. Only the gtid's suffix is
//! stored, since a time bucket is a range of gtids. Data shared by many records, such as their databases, is
//! stored once in a dictionary.
//!
//! New records are appended in completion order and indexed by a hash table. [`CompressedRecords::sort`] merges them
//! into the sorted records, which are in gtid order and need no table.
//!
//! | field | bytes |
//! |---|---|
//! | gtid suffix | 10 |
//! | dictionary offset | 1 to 5 |
//! | milliseconds from the transaction's start to its outcome | 1 below 64, 2 below 8,192 |
//! | digest of each branch of a commit | 6 |
//! | branch that caused an abort, if any | 16 |

use super::digest::{hash_of, insert_new, mix_bytes};
use super::record::{BranchDigest, DeliveredBranch, OutcomeRecord, RecordedOutcome};
use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;
use bytes::{Buf as _, BufMut as _, Bytes};
use hashbrown::HashTable;
use synod_proto::codec;
use synod_proto::ids::{CallId, ExecutionId, Gtid, ResourceId, UnixMillis};
use synod_proto::limits::MAX_BRANCHES;
use synod_proto::session::{AbortCause, AbortKind};

/// A time bucket spans 2^5 ms. At the rate that fills the table, there are 19,000 buckets of 3,400 records.
pub(super) const BUCKET_MS_BITS: u32 = 5;

/// Stride of the sparse index. A lookup scans from the nearest indexed record.
const INDEX_STRIDE: usize = 16;

/// Random bits of a gtid: 12 after the version field and the rest after the variant field.
const RANDOM_BITS: [u32; 2] = [12, 62];

/// A gtid without its version, its variant and the time prefix common to its bucket.
type GtidSuffix = u128;

const SUFFIX_BITS: u32 = BUCKET_MS_BITS + RANDOM_BITS[0] + RANDOM_BITS[1];
const SUFFIX_BYTES: usize = 10;

const _: () = assert!(
    SUFFIX_BITS as usize <= 8 * SUFFIX_BYTES,
    "the suffix is unique within a time bucket"
);

/// Size of the two length fields that start a dictionary entry.
const LENGTHS_BYTES: usize = 2 * size_of::<u16>();

/// Finished records of one time bucket. Clones share the sorted records.
#[derive(Clone, Debug, Default)]
pub(super) struct CompressedRecords {
    /// Entry layout: `record payload length u16 | entry body length u16 | abort kind | abort message, or
    /// read-only branch count u32 and databases`.
    dictionary: Vec<u8>,
    /// Record layout: `gtid suffix | header | payload: digests, or the branch that caused an abort`.
    sorted: Bytes,
    sparse_index: SparseIndex,
    unsorted: Option<Box<UnsortedRecords>>,
}

/// New records in insertion order. The hash tables are never iterated, so their order cannot affect the
/// state.
#[derive(Clone, Debug, Default)]
struct UnsortedRecords {
    records: Vec<u8>,
    /// Offset of the first record that has not been merged into the sorted ones.
    first: usize,
    /// Number of records from `first` on.
    count: usize,
    /// Record offsets, by hash of the gtid suffix.
    offsets: HashTable<u32>,
    /// Dictionary entry offsets, by hash of their bytes.
    entries: HashTable<u32>,
}

/// The dictionary and the sorted records, as stored in a checkpoint.
pub(super) type EncodedRecords = (Bytes, Bytes);

/// A record's dictionary offset, and the milliseconds from the transaction's start to its outcome.
type CompressedHeader = (u32, i64);

/// A borrowed view of an encoded record.
struct RecordView<'a> {
    suffix: GtidSuffix,
    head: CompressedHeader,
    rest: &'a [u8],
    whole: &'a [u8],
}

fn suffix_of(gtid: Gtid) -> GtidSuffix {
    let number = u128::from_be_bytes(gtid.to_bytes());
    let below = |bits: u32| (1 << bits) - 1;
    let time = number >> 80 & below(BUCKET_MS_BITS);
    let random = (number >> 64 & below(RANDOM_BITS[0])) << RANDOM_BITS[1] | number & below(RANDOM_BITS[1]);
    time << (RANDOM_BITS[0] + RANDOM_BITS[1]) | random
}

/// Returns the gtid suffix of the record at this offset.
fn suffix_at(records: &[u8], at: u32) -> GtidSuffix {
    let mut record = &records[at as usize..];
    u128::from(record.get_u16()) << 64 | u128::from(record.get_u64())
}

/// Reconstructs a gtid from its time bucket and suffix.
fn gtid_of(bucket: u64, suffix: GtidSuffix) -> Gtid {
    let time = u64::try_from(suffix >> (RANDOM_BITS[0] + RANDOM_BITS[1]))
        .expect("the time offset has only a few bits");
    // Leave a gap for the version and variant fields.
    let random = suffix >> RANDOM_BITS[1] << 64 | suffix & ((1 << RANDOM_BITS[1]) - 1);
    let random = *random
        .to_be_bytes()
        .last_chunk()
        .expect("the random part is shorter than a u128");
    Gtid::new(UnixMillis(bucket << BUCKET_MS_BITS | time), random)
}

impl UnsortedRecords {
    /// Returns the bytes starting at the record with this suffix.
    fn find(&self, suffix: GtidSuffix) -> Option<&[u8]> {
        let at = self
            .offsets
            .find(hash_of(suffix), |at| suffix_at(&self.records, *at) == suffix)?;
        Some(&self.records[*at as usize..])
    }
}

impl CompressedRecords {
    pub(super) fn count(&self) -> usize {
        self.sparse_index.count + self.unsorted_count()
    }

    pub(super) fn unsorted_count(&self) -> usize {
        self.unsorted.as_ref().map_or(0, |unsorted| unsorted.count)
    }

    pub(super) fn into_stored(mut self) -> EncodedRecords {
        self.sort(usize::MAX);
        (self.dictionary.into(), self.sorted)
    }

    pub(super) fn from_stored((dictionary, sorted): EncodedRecords) -> Result<Self, codec::Error> {
        const INVALID: codec::Error = codec::Error::DeserializeBadEncoding;
        let entries = valid_entry_offsets(&dictionary).ok_or(INVALID)?;
        let mut left = &sorted[..];
        let mut sparse_index = SparseIndex::default();
        let mut later_suffixes = 0..1 << SUFFIX_BITS;
        while !left.is_empty() {
            sparse_index.next(sorted.len() - left.len());
            let record = next(&dictionary, &mut left).ok_or(INVALID)?;
            if !later_suffixes.contains(&record.suffix) || entries.binary_search(&record.head.0).is_err() {
                return Err(INVALID);
            }
            later_suffixes.start = record.suffix + 1;
        }
        sparse_index.offsets.shrink_to_fit();
        Ok(Self {
            dictionary: dictionary.into(),
            sorted,
            sparse_index,
            unsorted: None,
        })
    }

    /// Adds a finished record. Its gtid must not be present.
    pub(super) fn insert(&mut self, gtid: Gtid, record: &OutcomeRecord) {
        let unsorted = self.unsorted.get_or_insert_with(|| {
            let entries = index(&self.dictionary);
            Box::new(UnsortedRecords {
                entries,
                ..UnsortedRecords::default()
            })
        });
        unsorted.count += 1;
        let UnsortedRecords {
            records,
            offsets,
            entries,
            ..
        } = &mut **unsorted;
        let (suffix, begin) = (suffix_of(gtid), offset(records.len()));
        let after = record.recorded_at.0.wrapping_sub(gtid.began_at().0);
        let head: CompressedHeader = (
            intern(&mut self.dictionary, entries, &record.verdict),
            after.cast_signed(),
        );
        records.extend_from_slice(&suffix.to_be_bytes()[size_of::<GtidSuffix>() - SUFFIX_BYTES..]);
        codec::append(&head, records);
        match &record.verdict {
            RecordedOutcome::Delivered { branches, .. } => {
                for branch in branches {
                    records.extend_from_slice(&branch.digest);
                }
            }
            RecordedOutcome::Aborted(AbortCause {
                branch: Some((call, execution)),
                ..
            }) => {
                records.put_u64_le(call.0);
                records.put_u64_le(execution.0);
            }
            _ => {}
        }
        insert_new(offsets, hash_of(suffix), begin, |at| {
            hash_of(suffix_at(records, *at))
        });
    }

    /// Merges up to `max_count` of the oldest unsorted records into the sorted ones. Frees the hash tables
    /// after the last.
    pub(super) fn sort(&mut self, max_count: usize) {
        let Some(mut unsorted) = self.unsorted.take() else {
            return;
        };
        // Integers sort faster than byte strings. Each key packs a record's suffix, offset and length.
        let mut keys = Vec::with_capacity(unsorted.count.min(max_count));
        let mut at = unsorted.first;
        for part in parts(&self.dictionary, &unsorted.records[at..]).take(max_count) {
            keys.push((part.suffix << 32 | u128::from(offset(at))) << 16 | part.whole.len() as u128);
            at += part.whole.len();
        }
        keys.sort_unstable();
        let added = keys.iter().map(|key| {
            let (at, length) = ((key >> 16 & 0xffff_ffff) as usize, (key & 0xffff) as usize);
            (key >> 48, &unsorted.records[at..][..length])
        });
        self.merge(added, at - unsorted.first);
        unsorted.first = at;
        unsorted.count -= keys.len();
        match unsorted.count {
            0 => self.dictionary.shrink_to_fit(),
            _ => self.unsorted = Some(unsorted),
        }
    }

    /// Merges records that are sorted by suffix and total `length` bytes.
    fn merge<'a>(&mut self, added: impl ExactSizeIterator<Item = (GtidSuffix, &'a [u8])>, length: usize) {
        let mut added = added.peekable();
        // Index entries below the first new record are unchanged.
        let step = added
            .peek()
            .and_then(|(suffix, _)| self.step_of(*suffix))
            .unwrap_or(0);
        let (kept, merged) = self
            .sorted
            .split_at(self.sparse_index.offsets.get(step).map_or(0, |at| *at as usize));
        let mut sorted = Vec::with_capacity(self.sorted.len() + length);
        sorted.extend_from_slice(kept);
        let sparse_index = &mut self.sparse_index;
        let step_count = (sparse_index.count + added.len()).div_ceil(INDEX_STRIDE);
        sparse_index.offsets.truncate(step);
        sparse_index.offsets.reserve_exact(step_count - step);
        sparse_index.count = step * INDEX_STRIDE;
        let mut put = |record: &[u8]| {
            sparse_index.next(sorted.len());
            sorted.extend_from_slice(record);
        };
        let mut old = parts(&self.dictionary, merged).peekable();
        for (suffix, record) in added {
            while let Some(part) = old.next_if(|part| part.suffix < suffix) {
                put(part.whole);
            }
            put(record);
        }
        old.for_each(|part| put(part.whole));
        self.sorted = sorted.into();
    }

    pub(super) fn contains(&self, gtid: Gtid) -> bool {
        self.find(gtid).is_some()
    }

    pub(super) fn get(&self, gtid: Gtid) -> Option<OutcomeRecord> {
        self.find(gtid).map(|part| self.read(gtid, &part))
    }

    #[inline]
    fn find(&self, gtid: Gtid) -> Option<RecordView<'_>> {
        // Most lookups are misses for new transactions, whose bucket has no sorted records.
        if let Some(unsorted) = &self.unsorted
            && let Some(mut record) = unsorted.find(suffix_of(gtid))
        {
            return next(&self.dictionary, &mut record);
        }
        if self.sorted.is_empty() {
            None
        } else {
            self.find_sorted(suffix_of(gtid))
        }
    }

    fn find_sorted(&self, suffix: GtidSuffix) -> Option<RecordView<'_>> {
        let step = self.step_of(suffix)?;
        let near = parts(
            &self.dictionary,
            &self.sorted[self.sparse_index.offsets[step] as usize..],
        );
        near.take(INDEX_STRIDE).find(|part| part.suffix == suffix)
    }

    /// Returns the last index entry whose record is not above this suffix.
    fn step_of(&self, suffix: GtidSuffix) -> Option<usize> {
        let begins_by = |at: &u32| suffix_at(&self.sorted, *at) <= suffix;
        self.sparse_index
            .offsets
            .partition_point(begins_by)
            .checked_sub(1)
    }

    /// Returns all records, the unsorted ones last.
    pub(super) fn all(&self, bucket: u64) -> impl Iterator<Item = (Gtid, OutcomeRecord)> {
        let unsorted = self
            .unsorted
            .as_ref()
            .map_or(&[][..], |one| &one.records[one.first..]);
        let parts = parts(&self.dictionary, &self.sorted).chain(parts(&self.dictionary, unsorted));
        parts.map(move |part| {
            let gtid = gtid_of(bucket, part.suffix);
            (gtid, self.read(gtid, &part))
        })
    }

    fn read(&self, gtid: Gtid, part: &RecordView<'_>) -> OutcomeRecord {
        let (offset, after) = part.head;
        let mut rest = part.rest;
        let mut common = &entry_at(&self.dictionary, offset)[LENGTHS_BYTES..];
        let kind: Option<AbortKind> = codec::take(&mut common).expect("written or validated by this process");
        let verdict = match kind {
            None => {
                let read_only_count = common.get_u32_le();
                let (databases, _) = common.as_chunks();
                let (digests, _) = rest.as_chunks::<{ size_of::<BranchDigest>() }>();
                let branches = databases.iter().zip(digests);
                let branches = branches.map(|(resource, digest)| DeliveredBranch {
                    resource: ResourceId(*resource),
                    digest: *digest,
                });
                RecordedOutcome::Delivered {
                    branches: branches.collect(),
                    read_only_count,
                }
            }
            Some(kind) => {
                let mut cause = AbortCause::new(kind, String::from_utf8_lossy(common));
                cause.branch =
                    (!rest.is_empty()).then(|| (CallId(rest.get_u64_le()), ExecutionId(rest.get_u64_le())));
                RecordedOutcome::Aborted(cause)
            }
        };
        OutcomeRecord {
            verdict,
            recorded_at: UnixMillis(gtid.began_at().0.wrapping_add_signed(after)),
        }
    }
}

/// Splits the next record off `records`. Returns `None` if they do not start with a valid one.
fn next<'a>(dictionary: &[u8], records: &mut &'a [u8]) -> Option<RecordView<'a>> {
    let whole = *records;
    let mut rest = whole.get(SUFFIX_BYTES..)?;
    let head: CompressedHeader = codec::take(&mut rest).ok()?;
    let length = dictionary.get(head.0 as usize..)?.first_chunk()?;
    let (rest, behind) = rest.split_at_checked(usize::from(u16::from_le_bytes(*length)))?;
    *records = behind;
    Some(RecordView {
        suffix: suffix_at(whole, 0),
        head,
        rest,
        whole: &whole[..whole.len() - behind.len()],
    })
}

fn parts<'a>(dictionary: &[u8], mut records: &'a [u8]) -> impl Iterator<Item = RecordView<'a>> {
    core::iter::from_fn(move || {
        let part = next(dictionary, &mut records);
        assert!(
            part.is_some() || records.is_empty(),
            "records were written or validated by this process"
        );
        part
    })
}

/// Returns the dictionary entry at this offset.
fn entry_at(dictionary: &[u8], at: u32) -> &[u8] {
    let entry = &dictionary[at as usize..];
    &entry[..LENGTHS_BYTES + usize::from(u16::from_le_bytes([entry[2], entry[3]]))]
}

/// Returns the offsets of a decoded dictionary's entries, or `None` unless all are as [`intern`] writes them.
fn valid_entry_offsets(dictionary: &[u8]) -> Option<Vec<u32>> {
    let (mut offsets, mut left) = (Vec::new(), dictionary);
    while !left.is_empty() {
        offsets.push(offset(dictionary.len() - left.len()));
        let payload_bytes = usize::from(left.try_get_u16_le().ok()?);
        let body_bytes = usize::from(left.try_get_u16_le().ok()?);
        let mut body = left.split_off(..body_bytes)?;
        let is_valid = match codec::take::<Option<AbortKind>>(&mut body).ok()? {
            None => {
                let count = body.len().checked_sub(size_of::<u32>())? / size_of::<ResourceId>();
                count <= MAX_BRANCHES && payload_bytes == count * size_of::<BranchDigest>()
            }
            Some(_) => [0, 2 * size_of::<u64>()].contains(&payload_bytes),
        };
        if !is_valid {
            return None;
        }
    }
    Some(offsets)
}

/// Builds a table of dictionary entry offsets, by hash of their bytes.
fn index(dictionary: &[u8]) -> HashTable<u32> {
    let hash_at = |at: &u32| mix_bytes(0, entry_at(dictionary, *at));
    let (mut entries, mut at) = (HashTable::new(), 0);
    while (at as usize) < dictionary.len() {
        entries.insert_unique(hash_at(&at), at, hash_at);
        at += offset(entry_at(dictionary, at).len());
    }
    entries
}

/// Returns the dictionary offset of the verdict's entry, adding the entry if it is new.
fn intern(dictionary: &mut Vec<u8>, entries: &mut HashTable<u32>, verdict: &RecordedOutcome) -> u32 {
    let at = dictionary.len();
    dictionary.extend_from_slice(&[0; LENGTHS_BYTES]);
    let rest_length = match verdict {
        RecordedOutcome::Delivered {
            branches,
            read_only_count,
        } => {
            codec::append(&None::<AbortKind>, dictionary);
            dictionary.extend_from_slice(&read_only_count.to_le_bytes());
            for branch in branches {
                dictionary.extend_from_slice(&branch.resource.0);
            }
            branches.len() * size_of::<BranchDigest>()
        }
        RecordedOutcome::Aborted(cause) => {
            codec::append(&Some(cause.kind), dictionary);
            dictionary.extend_from_slice(cause.text.as_bytes());
            cause.branch.map_or(0, |_| 2 * size_of::<u64>())
        }
        RecordedOutcome::Committed { .. } => unreachable!("only finished records are compressed"),
    };
    let length = |length| u16::try_from(length).expect("at most 64 branches or a 512-byte message");
    let entry = &mut dictionary[at..];
    let common_length = entry.len() - LENGTHS_BYTES;
    entry[..2].copy_from_slice(&length(rest_length).to_le_bytes());
    entry[2..4].copy_from_slice(&length(common_length).to_le_bytes());
    let entry = &dictionary[at..];
    if let Some(known) = entries.find(mix_bytes(0, entry), |known| entry_at(dictionary, *known) == entry) {
        dictionary.truncate(at);
        return *known;
    }
    entries.insert_unique(mix_bytes(0, entry), offset(at), |at| {
        mix_bytes(0, entry_at(dictionary, *at))
    });
    offset(at)
}

fn offset(at: usize) -> u32 {
    u32::try_from(at).expect("a time bucket holds only 32 ms of transactions")
}

/// The offset of every sixteenth sorted record, and the record count.
#[derive(Clone, Debug, Default)]
struct SparseIndex {
    offsets: Vec<u32>,
    count: usize,
}

impl SparseIndex {
    /// Registers the offset of the next record.
    fn next(&mut self, at: usize) {
        if self.count.is_multiple_of(INDEX_STRIDE) {
            self.offsets.push(offset(at));
        }
        self.count += 1;
    }
}
