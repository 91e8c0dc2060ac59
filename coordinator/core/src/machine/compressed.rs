//! Finished records, compressed to a tenth of the memory. They never change, and are hardly ever read.
//!
//! They lie one after the other, in the order of their gtids, in one piece of memory. Of a gtid only the end is kept,
//! since a chapter is a range of gtids. What many records share, such as their databases, is kept once, in a
//! dictionary.
//!
//! | part of a record | bytes |
//! |---|---|
//! | the gtid's end | 10 |
//! | the place in the dictionary | 1 to 5 |
//! | the milliseconds from the transaction's begin to its outcome | 1 below 64, 2 below 8,192 |
//! | the digest of each branch of a commit | 6 |
//! | the branch that caused an abort, where one did | 16 |

use super::record::{DeliveredBranch, Digest, Record, Verdict};
use super::records::CHAPTER_MS_BITS;
use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use bytes::{Buf as _, BufMut as _, Bytes};
use serde::{Deserialize, Serialize};
use synod_proto::codec;
use synod_proto::ids::{CallId, ExecutionId, Gtid, ResourceId, UnixMillis};
use synod_proto::session::{AbortCause, AbortKind};

/// The place of every sixteenth record is kept. A search goes on from there.
const STEP: usize = 16;

/// The random bits of a gtid: 12 lie behind its version, and the others behind its variant.
const RANDOM_BITS: [u32; 2] = [12, 62];

/// A gtid without its version, its variant and the time that all those of a chapter have in common.
type End = [u8; 10];

const _: () = assert!(
    CHAPTER_MS_BITS + RANDOM_BITS[0] + RANDOM_BITS[1] <= 80,
    "the end tells any two gtids of a chapter apart"
);

/// About the length of a record with two branches.
const RECORD_BYTES: usize = 25;

/// Some finished records of one chapter. Clones share their memory.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Compressed {
    /// What records have in common: `length of their rests u16 | length of what follows u16 | kind of an abort | text of the abort, or
    /// number of read-only branches u32 and databases`.
    commons: Bytes,
    /// `the gtid's end | a Head | the rest: digests, or the branch that caused an abort`, of each.
    records: Bytes,
    /// Where every sixteenth of them begins.
    #[serde(skip)]
    steps: Vec<u32>,
    #[serde(skip)]
    count: usize,
}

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
    let end = time << (RANDOM_BITS[0] + RANDOM_BITS[1]) | random;
    *end.to_be_bytes().last_chunk().expect("shorter than a number")
}

/// The gtid of this chapter that ends so.
fn gtid_of(chapter: u64, end: End) -> Gtid {
    let mut bytes = [0; 16];
    bytes[6..].copy_from_slice(&end);
    let end = u128::from_be_bytes(bytes);
    let time = u64::try_from(end >> (RANDOM_BITS[0] + RANDOM_BITS[1])).expect("a few bits");
    // Version and variant come in between.
    let random = end >> RANDOM_BITS[1] << 64 | end & ((1 << RANDOM_BITS[1]) - 1);
    let random = *random.to_be_bytes().last_chunk().expect("shorter than a number");
    Gtid::new(UnixMillis(chapter << CHAPTER_MS_BITS | time), random)
}

impl Compressed {
    pub(super) fn count(&self) -> usize {
        self.count
    }

    /// Rebuilds the index, after a checkpoint was read.
    pub(super) fn restore(&mut self) -> Result<(), codec::Error> {
        let mut left = &self.records[..];
        let mut steps = Steps::default();
        while !left.is_empty() {
            steps.next(self.records.len() - left.len());
            next(&self.commons, &mut left).ok_or(codec::Error::DeserializeBadEncoding)?;
        }
        (self.steps, self.count) = steps.finish();
        Ok(())
    }

    /// Adds records, in the order of their gtids. None of them may be here already.
    pub(super) fn add(&mut self, added: &[(Gtid, &Record)]) {
        let Some((first, _)) = added.first() else {
            return;
        };
        let mut commons = Commons::new(&self.commons);
        let mut records = Vec::with_capacity(self.records.len() + added.len() * RECORD_BYTES);
        // The steps before the first new record stay as they are.
        let step = self.step_of(end_of(*first)).unwrap_or(0);
        let (kept, merged) = self
            .records
            .split_at(self.steps.get(step).map_or(0, |at| *at as usize));
        records.extend_from_slice(kept);
        let mut steps = Steps {
            begins: self.steps[..step].to_vec(),
            count: step * STEP,
        };
        let mut old = parts(&self.commons, merged).peekable();
        let mut last: Option<(&Verdict, u32)> = None;
        for (gtid, record) in added {
            let end = end_of(*gtid);
            while let Some(part) = old.next_if(|part| part.end < end) {
                steps.next(records.len());
                records.put_slice(part.whole);
            }
            steps.next(records.len());
            records.extend_from_slice(&end);
            let after = record.recorded_at.0.wrapping_sub(gtid.began_at().0);
            // Most commits name the same databases as the one before, and need no search in the dictionary.
            let place = match last {
                Some((verdict, place)) if is_of_same_databases(verdict, &record.verdict) => place,
                _ => commons.place(&record.verdict),
            };
            last = Some((&record.verdict, place));
            let head: Head = (place, after.cast_signed());
            codec::append(&head, &mut records);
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
        }
        for part in old {
            steps.next(records.len());
            records.put_slice(part.whole);
        }
        // Copied, they take no more than they need.
        self.records = Bytes::copy_from_slice(&records);
        if commons.bytes.len() > self.commons.len() {
            self.commons = Bytes::copy_from_slice(&commons.bytes);
        }
        (self.steps, self.count) = steps.finish();
    }

    #[inline]
    pub(super) fn get(&self, gtid: Gtid) -> Option<Record> {
        // Most searches are for transactions of the last moments, when nothing is compressed yet.
        if self.count == 0 { None } else { self.find(gtid) }
    }

    fn find(&self, gtid: Gtid) -> Option<Record> {
        let end = end_of(gtid);
        let step = self.step_of(end)?;
        let near = parts(&self.commons, &self.records[self.steps[step] as usize..]);
        let part = near.take(STEP).find(|part| part.end == end)?;
        Some(self.read(gtid, &part))
    }

    /// The last step whose first record is not above this end.
    fn step_of(&self, end: End) -> Option<usize> {
        let begins_by = |at: &u32| self.records[*at as usize..][..end.len()] <= end[..];
        self.steps.partition_point(begins_by).checked_sub(1)
    }

    /// All of them, in their order.
    pub(super) fn all(&self, chapter: u64) -> impl Iterator<Item = (Gtid, Record)> {
        parts(&self.commons, &self.records).map(move |part| {
            let gtid = gtid_of(chapter, part.end);
            (gtid, self.read(gtid, &part))
        })
    }

    fn read(&self, gtid: Gtid, part: &Part<'_>) -> Record {
        let (place, after) = part.head;
        let (mut rest, mut common) = (part.rest, &self.commons[place as usize + size_of::<u16>()..]);
        let length = common.get_u16_le();
        let mut common = &common[..usize::from(length)];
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

/// Whether both are commits with the same entry in the dictionary.
fn is_of_same_databases(one: &Verdict, other: &Verdict) -> bool {
    fn databases(verdict: &Verdict) -> Option<(u32, impl Iterator<Item = &ResourceId>)> {
        match verdict {
            Verdict::Delivered {
                branches,
                read_only_count,
            } => Some((*read_only_count, branches.iter().map(|branch| &branch.resource))),
            _ => None,
        }
    }
    let both = databases(one).zip(databases(other));
    both.is_some_and(|(one, other)| one.0 == other.0 && one.1.eq(other.1))
}

/// Takes the next record off `records`; `None`: they do not begin with one.
fn next<'a>(commons: &[u8], records: &mut &'a [u8]) -> Option<Part<'a>> {
    let whole = *records;
    let (end, mut rest) = whole.split_first_chunk()?;
    let head: Head = codec::take(&mut rest).ok()?;
    let length = commons.get(head.0 as usize..)?.first_chunk()?;
    let (rest, behind) = rest.split_at_checked(usize::from(u16::from_le_bytes(*length)))?;
    *records = behind;
    Some(Part {
        end: *end,
        head,
        rest,
        whole: &whole[..whole.len() - behind.len()],
    })
}

fn parts<'a>(commons: &[u8], mut records: &'a [u8]) -> impl Iterator<Item = Part<'a>> {
    core::iter::from_fn(move || {
        let part = next(commons, &mut records);
        assert!(
            part.is_some() || records.is_empty(),
            "they were written or looked through by this process"
        );
        part
    })
}

/// What records have in common, with the place of each.
struct Commons {
    bytes: Vec<u8>,
    places: BTreeMap<Bytes, u32>,
    next: Vec<u8>,
}

impl Commons {
    fn new(old: &Bytes) -> Self {
        let mut places = BTreeMap::new();
        let mut at = 0;
        while at < old.len() {
            let mut lengths = &old[at..];
            let _of_rests = lengths.get_u16_le();
            let end = at + 2 * size_of::<u16>() + usize::from(lengths.get_u16_le());
            places.insert(old.slice(at..end), place(at));
            at = end;
        }
        Self {
            bytes: old.to_vec(),
            places,
            next: Vec::new(),
        }
    }

    /// The place of what this record has in common with others.
    fn place(&mut self, verdict: &Verdict) -> u32 {
        let length = |length| u16::try_from(length).expect("64 branches, or 512 bytes of text");
        let next = &mut self.next;
        next.clear();
        next.put_u32_le(0);
        let rest_length = match verdict {
            Verdict::Delivered {
                branches,
                read_only_count,
            } => {
                codec::append(&None::<AbortKind>, next);
                next.put_u32_le(*read_only_count);
                branches
                    .iter()
                    .for_each(|branch| next.put_slice(&branch.resource.0));
                branches.len() * size_of::<Digest>()
            }
            Verdict::Aborted(cause) => {
                codec::append(&Some(cause.kind), next);
                next.put_slice(cause.text.as_bytes());
                cause.branch.map_or(0, |_| 2 * size_of::<u64>())
            }
            Verdict::Committed { .. } => unreachable!("it is unfinished"),
        };
        let common_length = length(next.len() - 2 * size_of::<u16>());
        next[..2].copy_from_slice(&length(rest_length).to_le_bytes());
        next[2..4].copy_from_slice(&common_length.to_le_bytes());
        if let Some(place) = self.places.get(&next[..]) {
            return *place;
        }
        let place = place(self.bytes.len());
        self.places.insert(Bytes::copy_from_slice(next), place);
        self.bytes.put_slice(next);
        place
    }
}

fn place(at: usize) -> u32 {
    u32::try_from(at).expect("a chapter is 32 ms of transactions")
}

/// Where every sixteenth record begins, and how many there are.
#[derive(Default)]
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

    fn finish(mut self) -> (Vec<u32>, usize) {
        self.begins.shrink_to_fit();
        (self.begins, self.count)
    }
}
