//! The records that the watermark has not passed, in chapters by when their transactions began. So the cost of finding,
//! adding and forgetting one depends on how many began at about the same time, and not on how many there are.
//!
//! A gtid begins with its time (UUIDv7), so a chapter is a range of gtids, and the watermark passes one after the
//! other. Most transactions finish within a second. A record then stays for ten more minutes and is hardly read, so
//! it is [compressed](super::compressed) to a tenth as it finishes.
//!
//! A young chapter finds its records through hash tables, which are quick. Later it is *sorted*, and needs no tables.
//!
//! A clone shares every chapter until one of the two changes it: a checkpoint takes one between two entries.

mod chapter;
mod unfinished;

pub(super) use chapter::Chapter;

use super::record::Record;
use alloc::borrow::Cow;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::cmp::Ordering;
use core::hash::{Hash, Hasher};
use core::ops::Bound::{self, Excluded, Unbounded};
use synod_proto::codec;
use synod_proto::ids::{Gtid, UnixMillis};

/// A chapter is 2^5 ms: at the rate that fills the register, 3400 records in each of 19,000 chapters.
pub(super) const CHAPTER_MS_BITS: u32 = 5;

/// Records below the watermark are dropped in steps of 2^8 ms. When a record is dropped is part of the replicated
/// state: replicas of all versions must agree on it, however long their chapters are.
const FORGOTTEN_MS_BITS: u32 = 8;

const _: () = assert!(CHAPTER_MS_BITS <= FORGOTTEN_MS_BITS, "chapters go as a whole");

/// A search looks at so many of the newest chapters one by one, before it searches all.
const NEWEST_COUNT: usize = 8;

/// So many of the newest chapters are young. They are not sorted yet, since transactions still come to them.
const YOUNG_COUNT: usize = 32;

/// The finished records of the oldest young chapter are sorted in pieces of this size. All at once would hold up a
/// replica for a third of the time that a decision takes under full load.
const PIECE_COUNT: usize = 512;

/// After so many chapters hardly any commit is left to finish, so a chapter is sorted even if little has changed.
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

type Bounds = (Bound<Gtid>, Bound<Gtid>);

/// Records are equal if they hold the same, sorted or not.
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
        Some(Chapter::new(number).extended(chapter))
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
        position.is_ok_and(|position| self.chapters[position].unfinished.get(gtid).is_some())
    }

    /// Every branch of these commits has acknowledged. Returns the gtids that were not unfinished here.
    pub(super) fn finish(&mut self, gtids: &[Gtid]) -> Vec<Gtid> {
        let number_of = |gtid: &Gtid| chapter_of(gtid.began_at());
        let mut others = Vec::new();
        for gtids in gtids.chunk_by(|one, next| number_of(one) == number_of(next)) {
            match self.position(number_of(&gtids[0])) {
                Ok(position) => {
                    Arc::make_mut(&mut self.chapters[position]).finish(gtids, &mut others);
                    self.sort_late(position);
                }
                Err(_) => others.extend_from_slice(gtids),
            }
        }
        self.unfinished_count -= gtids.len() - others.len();
        others
    }

    pub(super) fn take_unfinished(&mut self, gtid: Gtid) -> Option<Record> {
        let position = self.position(chapter_of(gtid.began_at())).ok()?;
        let chapter = Arc::make_mut(&mut self.chapters[position]);
        let record = chapter.unfinished.remove(gtid)?;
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
            for age in [YOUNG_COUNT, OLD_COUNT] {
                if let Some(aged) = self.chapters.len().checked_sub(age + 1)
                    && self.chapters[aged].unsorted_count() > 0
                {
                    Arc::make_mut(&mut self.chapters[aged]).sort();
                }
            }
            position
        });
        let is_unfinished = Arc::make_mut(&mut self.chapters[position]).add(gtid, source, record_of)?;
        self.unfinished_count += usize::from(is_unfinished);
        self.count += 1;
        self.sort_late(position);
        // A piece follows each half piece that is added, so that the pieces keep up while the rate falls.
        // The pieces leave a rest, so the chapter is still sorted when it ages, which frees all its tables.
        if self.count.is_multiple_of(PIECE_COUNT / 2)
            && let Some(aged) = self.chapters.len().checked_sub(YOUNG_COUNT)
            && self.chapters[aged].unsorted_count() > PIECE_COUNT
        {
            Arc::make_mut(&mut self.chapters[aged]).sort_finished(PIECE_COUNT);
        }
        Ok(())
    }

    /// Sorts in the records that came late to a chapter, unless they are few beside the rest, which a sort copies.
    fn sort_late(&mut self, position: usize) {
        let is_young = position + YOUNG_COUNT >= self.chapters.len();
        let chapter = &mut self.chapters[position];
        if !is_young && chapter.unsorted_count() > chapter.count() / 5 {
            Arc::make_mut(chapter).sort();
        }
    }

    /// The records below `before`, the newest first.
    pub(super) fn below(&self, before: Option<Gtid>) -> impl Iterator<Item = (Gtid, Record)> {
        let bounds = (Unbounded, before.map_or(Unbounded, Excluded));
        let chapters = self.chapters_up_to(before);
        chapters.flat_map(move |chapter| chapter.records(bounds).into_iter().rev())
    }

    /// The aborted ones below `before`, the newest first.
    pub(super) fn aborted_below(&self, before: Option<Gtid>) -> impl Iterator<Item = (Gtid, Record)> {
        let bounds = (Unbounded, before.map_or(Unbounded, Excluded));
        let chapters = self.chapters_up_to(before);
        chapters.flat_map(move |chapter| chapter.aborted(bounds).into_iter().rev())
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

    /// The unfinished ones above `after`, the lowest first.
    pub(super) fn unfinished_above(&self, after: Option<Gtid>) -> impl Iterator<Item = (&Gtid, &Record)> {
        let bounds = (after.map_or(Unbounded, Excluded), Unbounded);
        let (Ok(first) | Err(first)) = self.position(after.map_or(0, |after| chapter_of(after.began_at())));
        let chapters = self
            .chapters
            .range(first..)
            .filter(|chapter| chapter.unfinished.count() > 0);
        chapters.flat_map(move |chapter| chapter.unfinished.upwards(bounds))
    }

    /// The unfinished ones below `before`, the newest first.
    pub(super) fn unfinished_below(&self, before: Option<Gtid>) -> impl Iterator<Item = (&Gtid, &Record)> {
        let bounds = (Unbounded, before.map_or(Unbounded, Excluded));
        let chapters = self
            .chapters_up_to(before)
            .filter(|chapter| chapter.unfinished.count() > 0);
        chapters.flat_map(move |chapter| chapter.unfinished.downwards(bounds))
    }

    /// All of them, for a checkpoint.
    pub(super) fn chapters(&self) -> impl Iterator<Item = &Chapter> {
        self.chapters.iter().map(Arc::as_ref)
    }

    /// The next chapter of a checkpoint.
    pub(super) fn restore(&mut self, chapter: Chapter) -> Result<(), codec::Error> {
        if self
            .chapters
            .back()
            .is_some_and(|last| last.number >= chapter.number)
        {
            return Err(codec::Error::DeserializeBadEncoding);
        }
        self.count += chapter.count();
        self.unfinished_count += chapter.unfinished.count();
        self.chapters.push_back(Arc::new(chapter));
        Ok(())
    }

    fn all(&self) -> impl Iterator<Item = (Gtid, Record)> {
        let chapters = self.chapters.iter();
        chapters.flat_map(|chapter| chapter.records((Unbounded, Unbounded)))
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
    /// chapter.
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
            if chapter.unfinished.count() > 0 {
                self.unfinished_count -= chapter.unfinished.count();
                left.push(core::mem::take(&mut Arc::make_mut(&mut chapter).unfinished).into_sorted());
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

/// Merges two ordered iterators of records. `is_first` says whether the first gtid comes before the second one.
pub(super) fn merged<'a>(
    one: impl Iterator<Item = (&'a Gtid, &'a Record)>,
    other: impl Iterator<Item = (&'a Gtid, &'a Record)>,
    is_first: impl Fn(&Gtid, &Gtid) -> bool,
) -> impl Iterator<Item = (&'a Gtid, &'a Record)> {
    let (mut one, mut other) = (one.peekable(), other.peekable());
    core::iter::from_fn(move || match (one.peek(), other.peek()) {
        (Some((own, _)), Some((rival, _))) if is_first(rival, own) => other.next(),
        (Some(_), _) => one.next(),
        (None, _) => other.next(),
    })
}

fn owned((gtid, record): (&Gtid, &Record)) -> (Gtid, Record) {
    (*gtid, record.clone())
}

#[cfg(test)]
mod tests;
