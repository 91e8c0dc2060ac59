//! The outcome table: records above the watermark, in time buckets by transaction start. The cost of a
//! lookup, insertion or expiry depends on how many transactions began at about the same time, not on the
//! total.
//!
//! A gtid starts with its timestamp (UUIDv7), so a bucket is a range of gtids, and the watermark passes the
//! buckets in order. Most transactions finish within a second. The record then stays for ten more minutes and
//! is rarely read, so it is [compressed](super::compressed) to a tenth when it finishes.
//!
//! A young bucket indexes its records with hash tables for speed. Later it is *sorted* and drops the tables.
//!
//! Buckets are copy-on-write, so a checkpoint can clone the table between two entries.

mod time_bucket;
mod unfinished;

pub(super) use time_bucket::TimeBucket;

use super::compressed::BUCKET_MS_BITS;
use super::record::OutcomeRecord;
use alloc::borrow::Cow;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::cmp::Ordering;
use core::hash::{Hash, Hasher};
use core::ops::Bound::{self, Excluded, Unbounded};
use synod_proto::codec;
use synod_proto::ids::{Gtid, UnixMillis};

/// Records below the watermark are dropped in steps of 2^8 ms. This timing is part of the replicated state:
/// replicas of all versions must agree on it, regardless of their bucket size.
const EXPIRY_MS_BITS: u32 = 8;

const _: () = assert!(BUCKET_MS_BITS <= EXPIRY_MS_BITS, "time buckets are dropped whole");

/// Number of newest buckets that a lookup scans linearly before falling back to binary search.
const NEWEST_COUNT: usize = 8;

/// Number of newest buckets that are young: not sorted yet, because they still receive transactions.
const YOUNG_COUNT: usize = 32;

/// Chunk size for sorting the finished records of the oldest young bucket. Sorting all at once would stall a
/// replica for a third of the decision latency under full load.
const CHUNK_COUNT: usize = 512;

/// Age, in buckets, at which hardly any commit is unfinished, so that a bucket is sorted even if little has
/// changed.
const OLD_COUNT: usize = 1024;

/// Number of buckets freed per log entry. Freeing a full one takes a few microseconds.
const FREED_COUNT: usize = 128;

#[derive(Clone, Debug, Default)]
pub(super) struct OutcomeTable {
    /// Non-empty buckets in ascending order.
    buckets: VecDeque<Arc<TimeBucket>>,
    count: usize,
    unfinished_count: usize,
    /// Expired buckets that are not freed yet. After a pause, the watermark passes thousands at once.
    expired: Vec<Arc<TimeBucket>>,
}

type GtidBounds = (Bound<Gtid>, Bound<Gtid>);

/// Compares contents, whether sorted or not.
impl PartialEq for OutcomeTable {
    fn eq(&self, other: &Self) -> bool {
        self.count == other.count && self.all().eq(other.all())
    }
}

impl Eq for OutcomeTable {}

impl Hash for OutcomeTable {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.count.hash(state);
        self.all().for_each(|one| one.hash(state));
    }
}

fn bucket_of(began_at: UnixMillis) -> u64 {
    began_at.0 >> BUCKET_MS_BITS
}

/// Returns the first bucket that this watermark has not passed.
fn first_kept(watermark: UnixMillis) -> u64 {
    watermark.0 >> EXPIRY_MS_BITS << (EXPIRY_MS_BITS - BUCKET_MS_BITS)
}

/// Returns the lowest gtid above the buckets that this watermark has passed.
pub(super) fn first_above(watermark: UnixMillis) -> Gtid {
    first_of(first_kept(watermark))
}

/// Returns the lowest gtid that this bucket can hold.
fn first_of(bucket: u64) -> Gtid {
    Gtid::new(UnixMillis(bucket << BUCKET_MS_BITS), [0; 10])
}

/// Groups records into time buckets.
pub(super) fn buckets_of<'a>(
    records: impl Iterator<Item = (&'a Gtid, &'a OutcomeRecord)>,
) -> impl Iterator<Item = TimeBucket> {
    let mut records = records.peekable();
    core::iter::from_fn(move || {
        let number = bucket_of(records.peek()?.0.began_at());
        let is_within = |(gtid, _): &(&Gtid, &OutcomeRecord)| bucket_of(gtid.began_at()) == number;
        let bucket = core::iter::from_fn(|| records.next_if(is_within)).map(owned);
        Some(TimeBucket::new(number).extended(bucket))
    })
}

impl OutcomeTable {
    pub(super) fn count(&self) -> usize {
        self.count
    }

    /// Returns a lower bound on the gtids in the table.
    pub(super) fn first(&self) -> Option<Gtid> {
        self.buckets.front().map(|bucket| first_of(bucket.number))
    }

    pub(super) fn get(&self, gtid: Gtid) -> Option<Cow<'_, OutcomeRecord>> {
        let position = self.position(bucket_of(gtid.began_at())).ok()?;
        self.buckets[position].get(gtid)
    }

    pub(super) fn unfinished_count(&self) -> usize {
        self.unfinished_count
    }

    pub(super) fn is_unfinished(&self, gtid: Gtid) -> bool {
        let position = self.position(bucket_of(gtid.began_at()));
        position.is_ok_and(|position| self.buckets[position].unfinished.get(gtid).is_some())
    }

    /// Marks these commits as fully acknowledged. Returns the gtids that were not unfinished in this table.
    pub(super) fn finish(&mut self, gtids: &[Gtid]) -> Vec<Gtid> {
        let number_of = |gtid: &Gtid| bucket_of(gtid.began_at());
        let mut others = Vec::new();
        for gtids in gtids.chunk_by(|one, next| number_of(one) == number_of(next)) {
            match self.position(number_of(&gtids[0])) {
                Ok(position) => {
                    Arc::make_mut(&mut self.buckets[position]).finish(gtids, &mut others);
                    self.sort_late(position);
                }
                Err(_) => others.extend_from_slice(gtids),
            }
        }
        self.unfinished_count -= gtids.len() - others.len();
        others
    }

    pub(super) fn take_unfinished(&mut self, gtid: Gtid) -> Option<OutcomeRecord> {
        let position = self.position(bucket_of(gtid.began_at())).ok()?;
        let bucket = Arc::make_mut(&mut self.buckets[position]);
        let record = bucket.unfinished.remove(gtid)?;
        self.unfinished_count -= 1;
        self.count -= 1;
        if bucket.count() == 0 {
            self.buckets.remove(position);
        }
        Some(record)
    }

    /// Inserts a record unless one exists. Returns whether it was inserted.
    pub(super) fn insert(&mut self, gtid: Gtid, record: OutcomeRecord) -> bool {
        self.add(gtid, record, |record| record).is_ok()
    }

    /// Builds a record from `source` and inserts it. Returns `source` as the error if a record exists.
    pub(super) fn add<T>(
        &mut self,
        gtid: Gtid,
        source: T,
        record_of: impl FnOnce(T) -> OutcomeRecord,
    ) -> Result<(), T> {
        let number = bucket_of(gtid.began_at());
        let position = self.position(number).unwrap_or_else(|position| {
            self.buckets.insert(position, Arc::new(TimeBucket::new(number)));
            for age in [YOUNG_COUNT, OLD_COUNT] {
                if let Some(aged) = self.buckets.len().checked_sub(age + 1)
                    && self.buckets[aged].unsorted_count() > 0
                {
                    Arc::make_mut(&mut self.buckets[aged]).sort();
                }
            }
            position
        });
        let is_unfinished = Arc::make_mut(&mut self.buckets[position]).add(gtid, source, record_of)?;
        self.unfinished_count += usize::from(is_unfinished);
        self.count += 1;
        self.sort_late(position);
        // Sort one chunk per half chunk inserted, so that sorting keeps up while the rate falls. A remainder
        // is left, so that the bucket is sorted again when it ages, which frees all its tables.
        if self.count.is_multiple_of(CHUNK_COUNT / 2)
            && let Some(aged) = self.buckets.len().checked_sub(YOUNG_COUNT)
            && self.buckets[aged].unsorted_count() > CHUNK_COUNT
        {
            Arc::make_mut(&mut self.buckets[aged]).sort_finished(CHUNK_COUNT);
        }
        Ok(())
    }

    /// Sorts a bucket's late arrivals, unless they are few compared with the rest, which sorting copies.
    fn sort_late(&mut self, position: usize) {
        let is_young = position + YOUNG_COUNT >= self.buckets.len();
        let bucket = &mut self.buckets[position];
        if !is_young && bucket.unsorted_count() > bucket.count() / 5 {
            Arc::make_mut(bucket).sort();
        }
    }

    /// Returns the records below `before`, newest first.
    pub(super) fn below(&self, before: Option<Gtid>) -> impl Iterator<Item = (Gtid, OutcomeRecord)> {
        let bounds = (Unbounded, before.map_or(Unbounded, Excluded));
        let buckets = self.buckets_up_to(before);
        buckets.flat_map(move |bucket| bucket.records(bounds).into_iter().rev())
    }

    /// Returns the aborted records below `before`, newest first.
    pub(super) fn aborted_below(&self, before: Option<Gtid>) -> impl Iterator<Item = (Gtid, OutcomeRecord)> {
        let bounds = (Unbounded, before.map_or(Unbounded, Excluded));
        let buckets = self.buckets_up_to(before);
        buckets.flat_map(move |bucket| bucket.aborted(bounds).into_iter().rev())
    }

    /// Returns the buckets that may hold gtids below `before`, newest first.
    fn buckets_up_to(&self, before: Option<Gtid>) -> impl Iterator<Item = &Arc<TimeBucket>> {
        let end = before.map_or(self.buckets.len(), |before| {
            match self.position(bucket_of(before.began_at())) {
                Ok(position) => position + 1,
                Err(position) => position,
            }
        });
        self.buckets.range(..end).rev()
    }

    /// Returns the unfinished commits above `after`, oldest first.
    pub(super) fn unfinished_above(
        &self,
        after: Option<Gtid>,
    ) -> impl Iterator<Item = (&Gtid, &OutcomeRecord)> {
        let bounds = (after.map_or(Unbounded, Excluded), Unbounded);
        let (Ok(first) | Err(first)) = self.position(after.map_or(0, |after| bucket_of(after.began_at())));
        let buckets = self
            .buckets
            .range(first..)
            .filter(|bucket| bucket.unfinished.count() > 0);
        buckets.flat_map(move |bucket| bucket.unfinished.ascending(bounds))
    }

    /// Returns the unfinished commits below `before`, newest first.
    pub(super) fn unfinished_below(
        &self,
        before: Option<Gtid>,
    ) -> impl Iterator<Item = (&Gtid, &OutcomeRecord)> {
        let bounds = (Unbounded, before.map_or(Unbounded, Excluded));
        let buckets = self
            .buckets_up_to(before)
            .filter(|bucket| bucket.unfinished.count() > 0);
        buckets.flat_map(move |bucket| bucket.unfinished.descending(bounds))
    }

    /// Returns all buckets, for a checkpoint.
    pub(super) fn buckets(&self) -> impl Iterator<Item = &TimeBucket> {
        self.buckets.iter().map(Arc::as_ref)
    }

    /// Appends the next bucket of a checkpoint.
    pub(super) fn restore(&mut self, bucket: TimeBucket) -> Result<(), codec::Error> {
        if self
            .buckets
            .back()
            .is_some_and(|last| last.number >= bucket.number)
        {
            return Err(codec::Error::DeserializeBadEncoding);
        }
        self.count += bucket.count();
        self.unfinished_count += bucket.unfinished.count();
        self.buckets.push_back(Arc::new(bucket));
        Ok(())
    }

    fn all(&self) -> impl Iterator<Item = (Gtid, OutcomeRecord)> {
        let buckets = self.buckets.iter();
        buckets.flat_map(|bucket| bucket.records((Unbounded, Unbounded)))
    }

    /// Returns how far the watermark must advance until [`expire_below`](Self::expire_below) drops something,
    /// in milliseconds.
    pub(super) fn next_expiry_in(&self, watermark: UnixMillis) -> Option<u64> {
        let first = self.buckets.front()?.number >> (EXPIRY_MS_BITS - BUCKET_MS_BITS);
        Some(((first + 1) << EXPIRY_MS_BITS).saturating_sub(watermark.0))
    }

    /// Returns whether [`expire_below`](Self::expire_below) would drop anything.
    pub(super) fn would_expire_below(&self, watermark: UnixMillis) -> bool {
        let first = self.buckets.front();
        first.is_some_and(|bucket| bucket.number < first_kept(watermark))
    }

    /// Drops the buckets that end before the watermark, except for transactions that began before `kept`.
    /// Returns each bucket's unfinished commits. A record thus expires up to 2^8 ms late, because dropping
    /// records individually would cost as much as inserting them.
    pub(super) fn expire_below(
        &mut self,
        watermark: UnixMillis,
        kept: UnixMillis,
    ) -> Vec<BTreeMap<Gtid, OutcomeRecord>> {
        let first = first_kept(watermark);
        let kept = first_kept(kept.plus((1 << EXPIRY_MS_BITS) - 1));
        let first_index = self.position(kept).unwrap_or_else(|index| index);
        let is_passed = |bucket: &Arc<TimeBucket>| bucket.number < first;
        let mut left = Vec::new();
        while self.buckets.get(first_index).is_some_and(is_passed)
            && let Some(mut bucket) = self.buckets.remove(first_index)
        {
            self.count -= bucket.count();
            if bucket.unfinished.count() > 0 {
                self.unfinished_count -= bucket.unfinished.count();
                left.push(core::mem::take(&mut Arc::make_mut(&mut bucket).unfinished).into_sorted());
            }
            self.expired.push(bucket);
        }
        let kept = self.expired.len().saturating_sub(FREED_COUNT);
        self.expired.truncate(kept);
        left
    }

    /// Returns the bucket's index, or where it would be inserted.
    fn position(&self, number: u64) -> Result<usize, usize> {
        // Most lookups are for recent transactions.
        let count = self.buckets.len();
        for position in (count.saturating_sub(NEWEST_COUNT)..count).rev() {
            match self.buckets[position].number.cmp(&number) {
                Ordering::Less => return Err(position + 1),
                Ordering::Equal => return Ok(position),
                Ordering::Greater => {}
            }
        }
        self.buckets.binary_search_by_key(&number, |bucket| bucket.number)
    }
}

/// Merges two ordered iterators of records. `is_first` returns whether its first argument sorts before the
/// second.
pub(super) fn merged<'a>(
    one: impl Iterator<Item = (&'a Gtid, &'a OutcomeRecord)>,
    other: impl Iterator<Item = (&'a Gtid, &'a OutcomeRecord)>,
    is_first: impl Fn(&Gtid, &Gtid) -> bool,
) -> impl Iterator<Item = (&'a Gtid, &'a OutcomeRecord)> {
    let (mut one, mut other) = (one.peekable(), other.peekable());
    core::iter::from_fn(move || match (one.peek(), other.peek()) {
        (Some((own, _)), Some((candidate, _))) if is_first(candidate, own) => other.next(),
        (Some(_), _) => one.next(),
        (None, _) => other.next(),
    })
}

fn owned((gtid, record): (&Gtid, &OutcomeRecord)) -> (Gtid, OutcomeRecord) {
    (*gtid, record.clone())
}

#[cfg(test)]
mod tests;
