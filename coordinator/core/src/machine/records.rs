//! The records that the watermark has not passed, in chapters by when their transactions began. So the cost of finding,
//! adding and forgetting one depends on how many began at about the same time, and not on how many there are.
//!
//! A gtid begins with its time (UUIDv7), so a chapter is a range of gtids, and the watermark passes one after the
//! other. Most transactions finish within a second. Their records stay for ten more minutes and are hardly read, so
//! they are [compressed](Compressed) to a tenth.
//!
//! A clone shares every chapter until one of the two changes it: a checkpoint takes one between two entries.

pub(super) mod former;

use super::compressed::Compressed;
use super::record::{Record, Verdict};
use alloc::borrow::Cow;
use alloc::collections::btree_map::Entry;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::cmp::Ordering;
use core::hash::{Hash, Hasher};
use core::ops::Bound::{self, Excluded, Included, Unbounded};
use core::ops::RangeBounds as _;
use serde::{Deserialize, Serialize};
use synod_proto::codec;
use synod_proto::ids::{Gtid, UnixMillis};

/// A chapter is 2^5 ms: at the rate that fills the register, 3400 records in each of 19,000 chapters.
pub(super) const CHAPTER_MS_BITS: u32 = 5;

/// Records below the watermark are dropped in steps of 2^8 ms. When a record is dropped is part of the replicated
/// state: replicas of all versions must agree on it, however long their chapters are.
const FORGOTTEN_MS_BITS: u32 = 8;

const _: () = assert!(CHAPTER_MS_BITS <= FORGOTTEN_MS_BITS, "chapters go as a whole");

/// A search looks at this number of the newest chapters one by one, before it searches all.
const NEWEST_COUNT: usize = 8;

/// The newest chapters are not compressed, since most of their commits are about to finish.
const YOUNG_COUNT: usize = 32;

/// A large chapter is compressed in pieces of so many records, while it is the oldest of the young ones. All at once
/// would hold up a replica for a millisecond, which is as long as a decision takes.
const PIECE_COUNT: usize = 256;

/// After so many chapters hardly any commit is left to finish, so a chapter is compressed even if little has changed.
const OLD_COUNT: usize = 1024;

/// How many chapters are freed with each entry of the log: a full one takes some microseconds.
const FREED_COUNT: usize = 128;

#[derive(Clone, Debug, Default)]
pub(super) struct Records {
    /// In the order of their numbers. None of them is empty.
    chapters: VecDeque<Arc<Chapter>>,
    count: usize,
    unfinished_count: usize,
    /// Forgotten, and not freed yet. After a pause the watermark passes thousands of them at once.
    passed: Vec<Arc<Chapter>>,
}

/// The records that began within one span of time.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Chapter {
    number: u64,
    /// Records that are unfinished, or finished and not compressed yet.
    young: BTreeMap<Gtid, Record>,
    unfinished_count: usize,
    /// Most chapters have no aborted record, and a search for these skips them.
    has_aborted: bool,
    commits: Compressed,
    aborts: Compressed,
}

type Bounds = (Bound<Gtid>, Bound<Gtid>);

/// Records are equal if they hold the same, compressed or not.
impl PartialEq for Records {
    fn eq(&self, other: &Self) -> bool {
        self.count == other.count && self.all().eq(other.all())
    }
}

impl Eq for Records {}

impl Hash for Records {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.count.hash(state);
        self.all().for_each(|one| one.hash(state));
    }
}

fn chapter_of(began_at: UnixMillis) -> u64 {
    began_at.0 >> CHAPTER_MS_BITS
}

/// The first chapter that this watermark has not passed.
fn first_kept(watermark: UnixMillis) -> u64 {
    watermark.0 >> FORGOTTEN_MS_BITS << (FORGOTTEN_MS_BITS - CHAPTER_MS_BITS)
}

/// The lowest gtid above the chapters that this watermark has passed.
pub(super) fn first_above(watermark: UnixMillis) -> Gtid {
    first_of(first_kept(watermark))
}

/// The lowest gtid that this chapter may hold.
fn first_of(chapter: u64) -> Gtid {
    Gtid::new(UnixMillis(chapter << CHAPTER_MS_BITS), [0; 10])
}

/// Groups records into chapters.
pub(super) fn chapters_of<'a>(
    records: impl Iterator<Item = (&'a Gtid, &'a Record)>,
) -> impl Iterator<Item = Chapter> {
    let mut records = records.peekable();
    core::iter::from_fn(move || {
        let number = chapter_of(records.peek()?.0.began_at());
        let is_within = |(gtid, _): &(&Gtid, &Record)| chapter_of(gtid.began_at()) == number;
        let chapter = core::iter::from_fn(|| records.next_if(is_within)).map(owned);
        Some(Chapter::with(number, chapter.collect()))
    })
}

impl Records {
    pub(super) fn count(&self) -> usize {
        self.count
    }

    /// No record is below this gtid.
    pub(super) fn first(&self) -> Option<Gtid> {
        self.chapters.front().map(|chapter| first_of(chapter.number))
    }

    pub(super) fn get(&self, gtid: Gtid) -> Option<Cow<'_, Record>> {
        let position = self.position(chapter_of(gtid.began_at())).ok()?;
        self.chapters[position].get(gtid)
    }

    pub(super) fn unfinished_count(&self) -> usize {
        self.unfinished_count
    }

    pub(super) fn is_unfinished(&self, gtid: Gtid) -> bool {
        let position = self.position(chapter_of(gtid.began_at()));
        position.is_ok_and(|position| {
            let young = self.chapters[position].young.get(&gtid);
            young.is_some_and(is_unfinished)
        })
    }

    /// Every branch of a commit has acknowledged. Returns whether it was there and unfinished.
    pub(super) fn finish(&mut self, gtid: Gtid) -> bool {
        let Ok(position) = self.position(chapter_of(gtid.began_at())) else {
            return false;
        };
        let chapter = Arc::make_mut(&mut self.chapters[position]);
        let Some(record) = chapter
            .young
            .get_mut(&gtid)
            .filter(|record| is_unfinished(record))
        else {
            return false;
        };
        record.deliver();
        chapter.unfinished_count -= 1;
        self.unfinished_count -= 1;
        self.compress(position);
        true
    }

    pub(super) fn take_unfinished(&mut self, gtid: Gtid) -> Option<Record> {
        if !self.is_unfinished(gtid) {
            return None;
        }
        let position = self.position(chapter_of(gtid.began_at())).ok()?;
        let chapter = Arc::make_mut(&mut self.chapters[position]);
        let record = chapter.young.remove(&gtid)?;
        chapter.unfinished_count -= 1;
        self.unfinished_count -= 1;
        self.count -= 1;
        if chapter.count() == 0 {
            self.chapters.remove(position);
        }
        Some(record)
    }

    /// Adds a record, unless there is one. Returns whether there was none.
    pub(super) fn insert(&mut self, gtid: Gtid, record: Record) -> bool {
        self.add(gtid, record, |record| record).is_ok()
    }

    /// Makes a record of `source` and adds it, unless there is one: then `source` comes back.
    pub(super) fn add<T>(
        &mut self,
        gtid: Gtid,
        source: T,
        record_of: impl FnOnce(T) -> Record,
    ) -> Result<(), T> {
        let number = chapter_of(gtid.began_at());
        let position = self.position(number).unwrap_or_else(|position| {
            self.chapters.insert(position, Arc::new(Chapter::new(number)));
            if let Some(grown_up) = self.chapters.len().checked_sub(YOUNG_COUNT + 1) {
                self.compress(grown_up);
            }
            self.compress_old();
            position
        });
        let chapter = Arc::make_mut(&mut self.chapters[position]);
        if chapter.compressed(gtid).is_some() {
            return Err(source);
        }
        let Entry::Vacant(vacant) = chapter.young.entry(gtid) else {
            return Err(source);
        };
        let record = record_of(source);
        chapter.has_aborted |= is_aborted(&record);
        let added = usize::from(is_unfinished(&record));
        vacant.insert(record);
        chapter.unfinished_count += added;
        self.unfinished_count += added;
        self.count += 1;
        // Twice as many are compressed as are added, so that the pieces keep up while the rate falls.
        if chapter.young.len().is_multiple_of(PIECE_COUNT / 2) {
            self.compress_piece();
        }
        self.compress(position);
        Ok(())
    }

    /// Compresses the lowest records of the oldest young chapter, if all its commits have finished.
    fn compress_piece(&mut self) {
        let Some(position) = self.chapters.len().checked_sub(YOUNG_COUNT) else {
            return;
        };
        let chapter = &mut self.chapters[position];
        if chapter.unfinished_count == 0 && chapter.count() > PIECE_COUNT && !chapter.young.is_empty() {
            let chapter = Arc::make_mut(chapter);
            let next = chapter.young.keys().nth(PIECE_COUNT).copied();
            let rest = next.map(|next| chapter.young.split_off(&next));
            chapter.compress();
            chapter.young = rest.unwrap_or_default();
        }
    }

    /// Compresses the finished records of a chapter, unless they are few beside the rest, which is copied with them.
    fn compress(&mut self, position: usize) {
        if position + YOUNG_COUNT >= self.chapters.len() {
            return;
        }
        let chapter = &self.chapters[position];
        let finished_count = chapter.young.len() - chapter.unfinished_count;
        if finished_count > (chapter.count() - finished_count) / 4 {
            Arc::make_mut(&mut self.chapters[position]).compress();
        }
    }

    /// Compresses what has finished since most of its chapter was compressed.
    fn compress_old(&mut self) {
        let old = self.chapters.len().checked_sub(OLD_COUNT);
        let old = old.and_then(|position| self.chapters.get_mut(position));
        if let Some(chapter) = old.filter(|chapter| chapter.young.len() > chapter.unfinished_count) {
            Arc::make_mut(chapter).compress();
        }
    }

    /// The records below `before`, the newest first.
    pub(super) fn below(&self, before: Option<Gtid>) -> impl Iterator<Item = (Gtid, Record)> {
        let bounds = (Unbounded, before.map_or(Unbounded, Excluded));
        self.chapters_up_to(before).flat_map(move |chapter| {
            let records = chapter.records(bounds, &[&chapter.commits, &chapter.aborts]);
            records.into_iter().rev()
        })
    }

    /// The aborted ones below `before`, the newest first.
    pub(super) fn aborted_below(&self, before: Option<Gtid>) -> impl Iterator<Item = (Gtid, Record)> {
        let bounds = (Unbounded, before.map_or(Unbounded, Excluded));
        let chapters = self.chapters_up_to(before).filter(|chapter| chapter.has_aborted);
        chapters.flat_map(move |chapter| {
            let records = chapter.records(bounds, &[&chapter.aborts]).into_iter().rev();
            records.filter(|(_, record)| is_aborted(record))
        })
    }

    /// The chapters that may hold what is below `before`, the newest first.
    fn chapters_up_to(&self, before: Option<Gtid>) -> impl Iterator<Item = &Arc<Chapter>> {
        let end = before.map_or(self.chapters.len(), |before| {
            match self.position(chapter_of(before.began_at())) {
                Ok(position) => position + 1,
                Err(position) => position,
            }
        });
        self.chapters.range(..end).rev()
    }

    /// The unfinished ones within the bounds, the lowest first.
    pub(super) fn unfinished(&self, bounds: Bounds) -> impl DoubleEndedIterator<Item = (&Gtid, &Record)> {
        let position = |gtid: Gtid| self.position(chapter_of(gtid.began_at()));
        let first = match bounds.0 {
            Included(gtid) | Excluded(gtid) => position(gtid).unwrap_or_else(|position| position),
            Unbounded => 0,
        };
        let end = match bounds.1 {
            Included(gtid) | Excluded(gtid) => position(gtid).map_or_else(|position| position, |own| own + 1),
            Unbounded => self.chapters.len(),
        };
        let chapters = self.chapters.range(first..end);
        let chapters = chapters.filter(|chapter| chapter.unfinished_count > 0);
        chapters.flat_map(move |chapter| {
            let young = chapter.young.range(bounds);
            young.filter(|(_, record)| is_unfinished(record))
        })
    }

    /// All of them, for a checkpoint.
    pub(super) fn chapters(&self) -> impl Iterator<Item = &Chapter> {
        self.chapters.iter().map(Arc::as_ref)
    }

    /// The next chapter of a checkpoint.
    pub(super) fn restore(&mut self, mut chapter: Chapter) -> Result<(), codec::Error> {
        let last = self.chapters.back().map(|last| last.number);
        chapter.commits.restore()?;
        chapter.aborts.restore()?;
        if last >= Some(chapter.number) || chapter.unfinished_count > chapter.young.len() {
            return Err(codec::Error::DeserializeBadEncoding);
        }
        self.count += chapter.count();
        self.unfinished_count += chapter.unfinished_count;
        self.chapters.push_back(Arc::new(chapter));
        Ok(())
    }

    fn all(&self) -> impl Iterator<Item = (Gtid, Record)> {
        let all = (Unbounded, Unbounded);
        let chapters = self.chapters.iter();
        chapters.flat_map(move |chapter| chapter.records(all, &[&chapter.commits, &chapter.aborts]))
    }

    /// How far the watermark has to go until [`forget_below`](Self::forget_below) finds something, in milliseconds.
    pub(super) fn first_forgotten_in(&self, watermark: UnixMillis) -> Option<u64> {
        let first = self.chapters.front()?.number >> (FORGOTTEN_MS_BITS - CHAPTER_MS_BITS);
        Some(((first + 1) << FORGOTTEN_MS_BITS).saturating_sub(watermark.0))
    }

    /// Whether [`forget_below`](Self::forget_below) would find anything.
    pub(super) fn would_forget_below(&self, watermark: UnixMillis) -> bool {
        let first = self.chapters.front();
        first.is_some_and(|chapter| chapter.number < first_kept(watermark))
    }

    /// Drops the chapters that ended before the watermark, except what began before `kept`. So a record goes up to 2^8
    /// ms late: to drop record by record would cost as much as adding them did. Returns what was unfinished in each
    /// chapter, if possible without a look at every record.
    pub(super) fn forget_below(
        &mut self,
        watermark: UnixMillis,
        kept: UnixMillis,
    ) -> Vec<BTreeMap<Gtid, Record>> {
        let first = first_kept(watermark);
        let kept = first_kept(kept.plus((1 << FORGOTTEN_MS_BITS) - 1));
        let place = self.position(kept).unwrap_or_else(|place| place);
        let is_passed = |chapter: &Arc<Chapter>| chapter.number < first;
        let mut left = Vec::new();
        while self.chapters.get(place).is_some_and(is_passed)
            && let Some(mut chapter) = self.chapters.remove(place)
        {
            self.count -= chapter.count();
            if chapter.unfinished_count > 0 {
                self.unfinished_count -= chapter.unfinished_count;
                left.push(take_unfinished(&mut chapter));
            }
            self.passed.push(chapter);
        }
        let kept = self.passed.len().saturating_sub(FREED_COUNT);
        self.passed.truncate(kept);
        left
    }

    /// Where the chapter is, or would be.
    fn position(&self, number: u64) -> Result<usize, usize> {
        // Most searches are for transactions of the last moments.
        let count = self.chapters.len();
        for position in (count.saturating_sub(NEWEST_COUNT)..count).rev() {
            match self.chapters[position].number.cmp(&number) {
                Ordering::Less => return Err(position + 1),
                Ordering::Equal => return Ok(position),
                Ordering::Greater => {}
            }
        }
        self.chapters
            .binary_search_by_key(&number, |chapter| chapter.number)
    }
}

impl Chapter {
    fn new(number: u64) -> Self {
        Self {
            number,
            young: BTreeMap::new(),
            unfinished_count: 0,
            has_aborted: false,
            commits: Compressed::default(),
            aborts: Compressed::default(),
        }
    }

    /// A chapter with these records, of which it compresses the finished ones.
    fn with(number: u64, records: BTreeMap<Gtid, Record>) -> Self {
        let mut chapter = Self {
            unfinished_count: records.values().filter(|record| is_unfinished(record)).count(),
            has_aborted: records.values().any(is_aborted),
            young: records,
            ..Self::new(number)
        };
        chapter.compress();
        chapter
    }

    fn count(&self) -> usize {
        self.young.len() + self.commits.count() + self.aborts.count()
    }

    fn get(&self, gtid: Gtid) -> Option<Cow<'_, Record>> {
        let young = self.young.get(&gtid).map(Cow::Borrowed);
        young.or_else(|| self.compressed(gtid).map(Cow::Owned))
    }

    fn compressed(&self, gtid: Gtid) -> Option<Record> {
        self.commits.get(gtid).or_else(|| self.aborts.get(gtid))
    }

    /// The young ones and these compressed ones within the bounds, in their order.
    fn records(&self, bounds: Bounds, compressed: &[&Compressed]) -> Vec<(Gtid, Record)> {
        let mut records: Vec<_> = self.young.range(bounds).map(owned).collect();
        for compressed in compressed {
            let all = compressed.all(self.number);
            records.extend(all.filter(|(gtid, _)| bounds.contains(gtid)));
        }
        records.sort_by_key(|(gtid, _)| *gtid);
        records
    }

    fn compress(&mut self) {
        let (mut commits, mut aborts) = (Vec::with_capacity(self.young.len()), Vec::new());
        for (gtid, record) in &self.young {
            match &record.verdict {
                Verdict::Committed { .. } => {}
                Verdict::Delivered { .. } => commits.push((*gtid, record)),
                Verdict::Aborted(_) => aborts.push((*gtid, record)),
            }
        }
        self.commits.add(&commits);
        self.aborts.add(&aborts);
        let young = core::mem::take(&mut self.young);
        if self.unfinished_count > 0 {
            self.young = young
                .into_iter()
                .filter(|(_, record)| is_unfinished(record))
                .collect();
        }
    }
}

/// The unfinished records of a chapter that is given up.
fn take_unfinished(chapter: &mut Arc<Chapter>) -> BTreeMap<Gtid, Record> {
    let Some(own) = Arc::get_mut(chapter) else {
        let young = chapter.young.iter();
        return young
            .filter(|(_, record)| is_unfinished(record))
            .map(owned)
            .collect();
    };
    let mut young = core::mem::take(&mut own.young);
    if young.len() > own.unfinished_count {
        young.retain(|_, record| is_unfinished(record));
    }
    young
}

fn is_aborted(record: &Record) -> bool {
    matches!(record.verdict, Verdict::Aborted(_))
}

/// Whether it is a commit with an unacknowledged branch.
fn is_unfinished(record: &Record) -> bool {
    matches!(record.verdict, Verdict::Committed { .. })
}

fn owned((gtid, record): (&Gtid, &Record)) -> (Gtid, Record) {
    (*gtid, record.clone())
}

#[cfg(test)]
mod tests;
