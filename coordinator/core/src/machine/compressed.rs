//! Finished records, compressed to a tenth of the memory. They never change, and are hardly ever read.
//!
//! A record is compressed when it finishes, while the processor still has it in its cache. Of a gtid only the end is
//! kept, since a chapter is a range of gtids. What many records share, such as their databases, is kept once, in a
//! dictionary.
//!
//! New records lie in the order in which they finished, and a hash table finds them. [`Compressed::sort`] moves them to
//! the others, which lie in the order of their gtids and need no table.
//!
//! | part of a record | bytes |
//! |---|---|
//! | the gtid's end | 10 |
//! | the place in the dictionary | 1 to 5 |
//! | the milliseconds from the transaction's begin to its outcome | 1 below 64, 2 below 8,192 |
//! | the digest of each branch of a commit | 6 |
//! | the branch that caused an abort, where one did | 16 |

use super::digest::{hash_of, insert_new, mix_bytes};
use super::record::{DeliveredBranch, Digest, Record, Verdict};
use super::records::CHAPTER_MS_BITS;
use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;
use bytes::{Buf as _, BufMut as _, Bytes};
use hashbrown::HashTable;
use synod_proto::codec;
use synod_proto::ids::{CallId, ExecutionId, Gtid, ResourceId, UnixMillis};
use synod_proto::session::{AbortCause, AbortKind};

/// The place of every sixteenth record is kept. A search goes on from there.
const STEP: usize = 16;

/// The random bits of a gtid: 12 lie behind its version, and the others behind its variant.
const RANDOM_BITS: [u32; 2] = [12, 62];

/// A gtid without its version, its variant and the time that all those of a chapter have in common.
type End = u128;

const END_BYTES: usize = 10;

const _: () = assert!(
    (CHAPTER_MS_BITS + RANDOM_BITS[0] + RANDOM_BITS[1]) as usize <= 8 * END_BYTES,
    "the end tells any two gtids of a chapter apart"
);

/// An entry of the dictionary begins with two lengths.
const LENGTHS_BYTES: usize = 2 * size_of::<u16>();

/// Some finished records of one chapter. Clones share the memory of the sorted records.
#[derive(Clone, Debug, Default)]
pub(super) struct Compressed {
    /// An entry is `length of a record's rest u16 | length of what follows u16 | kind of an abort | text of the abort,
    /// or number of read-only branches u32 and databases`.
    dictionary: Vec<u8>,
    /// A record is `the gtid's end | a Head | the rest: digests, or the branch that caused an abort`.
    sorted: Bytes,
    steps: Steps,
    unsorted: Option<Box<Unsorted>>,
}

/// New records, in the order in which they came. Nothing iterates over the tables, so their order decides nothing.
#[derive(Clone, Debug, Default)]
struct Unsorted {
    records: Vec<u8>,
    /// The records before this byte are among the sorted ones by now.
    first: usize,
    /// How many records there are from `first` on.
    count: usize,
    /// Where each record begins, by the hash of its end.
    begins: HashTable<u32>,
    /// Where each entry of the dictionary begins, by the hash of its bytes.
    entries: HashTable<u32>,
}

/// The dictionary and the sorted records, as a checkpoint holds them.
pub(super) type Stored = (Bytes, Bytes);

/// A record's place in the dictionary, and the milliseconds from the transaction's begin to its outcome.
type Head = (u32, i64);

/// A record as it lies there.
struct Part<'a> {
    end: End,
    head: Head,
    rest: &'a [u8],
    whole: &'a [u8],
}

fn end_of(gtid: Gtid) -> End {
    let number = u128::from_be_bytes(gtid.to_bytes());
    let below = |bits: u32| (1 << bits) - 1;
    let time = number >> 80 & below(CHAPTER_MS_BITS);
    let random = (number >> 64 & below(RANDOM_BITS[0])) << RANDOM_BITS[1] | number & below(RANDOM_BITS[1]);
    time << (RANDOM_BITS[0] + RANDOM_BITS[1]) | random
}

/// The end of the record that begins here.
fn end_at(records: &[u8], at: u32) -> End {
    let mut record = &records[at as usize..];
    u128::from(record.get_u16()) << 64 | u128::from(record.get_u64())
}

/// The gtid of this chapter that ends so.
fn gtid_of(chapter: u64, end: End) -> Gtid {
    let time = u64::try_from(end >> (RANDOM_BITS[0] + RANDOM_BITS[1])).expect("a few bits");
    // Version and variant come in between.
    let random = end >> RANDOM_BITS[1] << 64 | end & ((1 << RANDOM_BITS[1]) - 1);
    let random = *random.to_be_bytes().last_chunk().expect("shorter than a number");
    Gtid::new(UnixMillis(chapter << CHAPTER_MS_BITS | time), random)
}

impl Unsorted {
    /// The bytes from the record with this end on.
    fn find(&self, end: End) -> Option<&[u8]> {
        let at = self
            .begins
            .find(hash_of(end), |at| end_at(&self.records, *at) == end)?;
        Some(&self.records[*at as usize..])
    }
}

impl Compressed {
    pub(super) fn count(&self) -> usize {
        self.steps.count + self.unsorted_count()
    }

    pub(super) fn unsorted_count(&self) -> usize {
        self.unsorted.as_ref().map_or(0, |unsorted| unsorted.count)
    }

    pub(super) fn into_stored(mut self) -> Stored {
        self.sort(usize::MAX);
        (self.dictionary.into(), self.sorted)
    }

    pub(super) fn from_stored((dictionary, sorted): Stored) -> Result<Self, codec::Error> {
        let mut left = &sorted[..];
        let mut steps = Steps::default();
        while !left.is_empty() {
            steps.next(sorted.len() - left.len());
            next(&dictionary, &mut left).ok_or(codec::Error::DeserializeBadEncoding)?;
        }
        steps.begins.shrink_to_fit();
        Ok(Self {
            dictionary: dictionary.into(),
            sorted,
            steps,
            unsorted: None,
        })
    }

    /// Adds a finished record. Its gtid must not be here already.
    pub(super) fn insert(&mut self, gtid: Gtid, record: &Record) {
        let unsorted = self.unsorted.get_or_insert_with(|| {
            let entries = index(&self.dictionary);
            Box::new(Unsorted {
                entries,
                ..Unsorted::default()
            })
        });
        unsorted.count += 1;
        let Unsorted {
            records,
            begins,
            entries,
            ..
        } = &mut **unsorted;
        let (end, begin) = (end_of(gtid), place(records.len()));
        let after = record.recorded_at.0.wrapping_sub(gtid.began_at().0);
        let head: Head = (
            enter(&mut self.dictionary, entries, &record.verdict),
            after.cast_signed(),
        );
        records.extend_from_slice(&end.to_be_bytes()[size_of::<End>() - END_BYTES..]);
        codec::append(&head, records);
        match &record.verdict {
            Verdict::Delivered { branches, .. } => {
                for branch in branches {
                    records.extend_from_slice(&branch.digest);
                }
            }
            Verdict::Aborted(AbortCause {
                branch: Some((call, execution)),
                ..
            }) => {
                records.put_u64_le(call.0);
                records.put_u64_le(execution.0);
            }
            _ => {}
        }
        insert_new(begins, hash_of(end), begin, |at| hash_of(end_at(records, *at)));
    }

    /// Merges the oldest unsorted records into the sorted ones, at most `count_max`. After the last it frees the tables.
    pub(super) fn sort(&mut self, count_max: usize) {
        let Some(mut unsorted) = self.unsorted.take() else {
            return;
        };
        // Numbers sort faster than bytes. Each holds a record's end, where the record begins, and its length.
        let mut keys = Vec::with_capacity(unsorted.count.min(count_max));
        let mut at = unsorted.first;
        for part in parts(&self.dictionary, &unsorted.records[at..]).take(count_max) {
            keys.push((part.end << 32 | u128::from(place(at))) << 16 | part.whole.len() as u128);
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

    /// Adds records that come in the order of their ends, and have this length together.
    fn merge<'a>(&mut self, added: impl ExactSizeIterator<Item = (End, &'a [u8])>, length: usize) {
        let mut added = added.peekable();
        // The steps below the first new record stay as they are.
        let step = added.peek().and_then(|(end, _)| self.step_of(*end)).unwrap_or(0);
        let (kept, merged) = self
            .sorted
            .split_at(self.steps.begins.get(step).map_or(0, |at| *at as usize));
        let mut sorted = Vec::with_capacity(self.sorted.len() + length);
        sorted.extend_from_slice(kept);
        let steps = &mut self.steps;
        let step_count = (steps.count + added.len()).div_ceil(STEP);
        steps.begins.truncate(step);
        steps.begins.reserve_exact(step_count - step);
        steps.count = step * STEP;
        let mut put = |record: &[u8]| {
            steps.next(sorted.len());
            sorted.extend_from_slice(record);
        };
        let mut old = parts(&self.dictionary, merged).peekable();
        for (end, record) in added {
            while let Some(part) = old.next_if(|part| part.end < end) {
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

    pub(super) fn get(&self, gtid: Gtid) -> Option<Record> {
        self.find(gtid).map(|part| self.read(gtid, &part))
    }

    #[inline]
    fn find(&self, gtid: Gtid) -> Option<Part<'_>> {
        // Most searches are for new transactions: they find nothing, and their chapter has no sorted records.
        if let Some(unsorted) = &self.unsorted
            && let Some(mut record) = unsorted.find(end_of(gtid))
        {
            return next(&self.dictionary, &mut record);
        }
        if self.sorted.is_empty() {
            None
        } else {
            self.find_sorted(end_of(gtid))
        }
    }

    fn find_sorted(&self, end: End) -> Option<Part<'_>> {
        let step = self.step_of(end)?;
        let near = parts(&self.dictionary, &self.sorted[self.steps.begins[step] as usize..]);
        near.take(STEP).find(|part| part.end == end)
    }

    /// The last step whose first record is not above this end.
    fn step_of(&self, end: End) -> Option<usize> {
        let begins_by = |at: &u32| end_at(&self.sorted, *at) <= end;
        self.steps.begins.partition_point(begins_by).checked_sub(1)
    }

    /// All records, the unsorted ones last.
    pub(super) fn all(&self, chapter: u64) -> impl Iterator<Item = (Gtid, Record)> {
        let unsorted = self
            .unsorted
            .as_ref()
            .map_or(&[][..], |one| &one.records[one.first..]);
        let parts = parts(&self.dictionary, &self.sorted).chain(parts(&self.dictionary, unsorted));
        parts.map(move |part| {
            let gtid = gtid_of(chapter, part.end);
            (gtid, self.read(gtid, &part))
        })
    }

    fn read(&self, gtid: Gtid, part: &Part<'_>) -> Record {
        let (place, after) = part.head;
        let mut rest = part.rest;
        let mut common = &entry_at(&self.dictionary, place)[LENGTHS_BYTES..];
        let kind: Option<AbortKind> = codec::take(&mut common).expect("written by this process");
        let verdict = match kind {
            None => {
                let read_only_count = common.get_u32_le();
                let (databases, _) = common.as_chunks();
                let (digests, _) = rest.as_chunks::<{ size_of::<Digest>() }>();
                let branches = databases.iter().zip(digests);
                let branches = branches.map(|(resource, digest)| DeliveredBranch {
                    resource: ResourceId(*resource),
                    digest: *digest,
                });
                Verdict::Delivered {
                    branches: branches.collect(),
                    read_only_count,
                }
            }
            Some(kind) => Verdict::Aborted(AbortCause {
                kind,
                branch: (!rest.is_empty())
                    .then(|| (CallId(rest.get_u64_le()), ExecutionId(rest.get_u64_le()))),
                text: String::from_utf8_lossy(common).into_owned(),
            }),
        };
        Record {
            verdict,
            recorded_at: UnixMillis(gtid.began_at().0.wrapping_add_signed(after)),
        }
    }
}

/// Takes the next record off `records`; `None`: they do not begin with one.
fn next<'a>(dictionary: &[u8], records: &mut &'a [u8]) -> Option<Part<'a>> {
    let whole = *records;
    let mut rest = whole.get(END_BYTES..)?;
    let head: Head = codec::take(&mut rest).ok()?;
    let length = dictionary.get(head.0 as usize..)?.first_chunk()?;
    let (rest, behind) = rest.split_at_checked(usize::from(u16::from_le_bytes(*length)))?;
    *records = behind;
    Some(Part {
        end: end_at(whole, 0),
        head,
        rest,
        whole: &whole[..whole.len() - behind.len()],
    })
}

fn parts<'a>(dictionary: &[u8], mut records: &'a [u8]) -> impl Iterator<Item = Part<'a>> {
    core::iter::from_fn(move || {
        let part = next(dictionary, &mut records);
        assert!(
            part.is_some() || records.is_empty(),
            "they were written or looked through by this process"
        );
        part
    })
}

/// The entry of the dictionary that begins here.
fn entry_at(dictionary: &[u8], at: u32) -> &[u8] {
    let entry = &dictionary[at as usize..];
    &entry[..LENGTHS_BYTES + usize::from(u16::from_le_bytes([entry[2], entry[3]]))]
}

/// Where each entry of the dictionary begins, by the hash of its bytes.
fn index(dictionary: &[u8]) -> HashTable<u32> {
    let hash_at = |at: &u32| mix_bytes(0, entry_at(dictionary, *at));
    let (mut entries, mut at) = (HashTable::new(), 0);
    while (at as usize) < dictionary.len() {
        entries.insert_unique(hash_at(&at), at, hash_at);
        at += place(entry_at(dictionary, at).len());
    }
    entries
}

/// Returns the place of the verdict's entry in the dictionary, and adds the entry if it is new.
fn enter(dictionary: &mut Vec<u8>, entries: &mut HashTable<u32>, verdict: &Verdict) -> u32 {
    let at = dictionary.len();
    dictionary.extend_from_slice(&[0; LENGTHS_BYTES]);
    let rest_length = match verdict {
        Verdict::Delivered {
            branches,
            read_only_count,
        } => {
            codec::append(&None::<AbortKind>, dictionary);
            dictionary.extend_from_slice(&read_only_count.to_le_bytes());
            for branch in branches {
                dictionary.extend_from_slice(&branch.resource.0);
            }
            branches.len() * size_of::<Digest>()
        }
        Verdict::Aborted(cause) => {
            codec::append(&Some(cause.kind), dictionary);
            dictionary.extend_from_slice(cause.text.as_bytes());
            cause.branch.map_or(0, |_| 2 * size_of::<u64>())
        }
        Verdict::Committed { .. } => unreachable!("only finished records are compressed"),
    };
    let length = |length| u16::try_from(length).expect("64 branches, or 512 bytes of text");
    let entry = &mut dictionary[at..];
    let common_length = entry.len() - LENGTHS_BYTES;
    entry[..2].copy_from_slice(&length(rest_length).to_le_bytes());
    entry[2..4].copy_from_slice(&length(common_length).to_le_bytes());
    let entry = &dictionary[at..];
    if let Some(known) = entries.find(mix_bytes(0, entry), |known| entry_at(dictionary, *known) == entry) {
        dictionary.truncate(at);
        return *known;
    }
    entries.insert_unique(mix_bytes(0, entry), place(at), |at| {
        mix_bytes(0, entry_at(dictionary, *at))
    });
    place(at)
}

fn place(at: usize) -> u32 {
    u32::try_from(at).expect("a chapter is 32 ms of transactions")
}

/// Where every sixteenth sorted record begins, and how many there are.
#[derive(Clone, Debug, Default)]
struct Steps {
    begins: Vec<u32>,
    count: usize,
}

impl Steps {
    /// The next record begins here.
    fn next(&mut self, at: usize) {
        if self.count.is_multiple_of(STEP) {
            self.begins.push(place(at));
        }
        self.count += 1;
    }
}
