//! A time bucket: the records of the transactions that began within one interval.

use super::unfinished::UnfinishedRecords;
use super::{GtidBounds, bucket_of, first_of, owned};
use crate::state_machine::compressed::{self, CompressedRecords};
use crate::state_machine::record::{OutcomeRecord, RecordedOutcome};
use alloc::borrow::Cow;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::ops::RangeBounds as _;
use serde::{Deserialize, Serialize};
use synod_proto::codec;
use synod_proto::ids::Gtid;

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(into = "EncodedTimeBucket", try_from = "EncodedTimeBucket")]
pub(in crate::state_machine) struct TimeBucket {
    pub(super) number: u64,
    pub(super) unfinished: UnfinishedRecords,
    commits: CompressedRecords,
    /// Stored separately from the commits, because operators list them and they are few.
    aborts: CompressedRecords,
}

/// The checkpoint encoding of a time bucket.
#[derive(Serialize, Deserialize)]
struct EncodedTimeBucket {
    number: u64,
    /// The unfinished commits.
    uncompressed: BTreeMap<Gtid, OutcomeRecord>,
    commits: compressed::EncodedRecords,
    aborts: compressed::EncodedRecords,
}

impl From<TimeBucket> for EncodedTimeBucket {
    fn from(bucket: TimeBucket) -> Self {
        Self {
            number: bucket.number,
            uncompressed: bucket.unfinished.into_sorted(),
            commits: bucket.commits.into_stored(),
            aborts: bucket.aborts.into_stored(),
        }
    }
}

impl TryFrom<EncodedTimeBucket> for TimeBucket {
    type Error = codec::Error;

    fn try_from(stored: EncodedTimeBucket) -> Result<Self, codec::Error> {
        let is_own = |(gtid, record): (&Gtid, &OutcomeRecord)| {
            bucket_of(gtid.began_at()) == stored.number && record.is_valid_uncompressed()
        };
        let is_in_range = bucket_of(first_of(stored.number).began_at()) == stored.number;
        if !is_in_range || !stored.uncompressed.iter().all(is_own) {
            return Err(codec::Error::DeserializeBadEncoding);
        }
        let bucket = Self {
            commits: CompressedRecords::from_stored(stored.commits)?,
            aborts: CompressedRecords::from_stored(stored.aborts)?,
            ..Self::new(stored.number)
        };
        Ok(bucket.extended(stored.uncompressed))
    }
}

impl TimeBucket {
    pub(super) fn new(number: u64) -> Self {
        Self {
            number,
            unfinished: UnfinishedRecords::default(),
            commits: CompressedRecords::default(),
            aborts: CompressedRecords::default(),
        }
    }

    /// Returns this bucket with additional records, sorted.
    pub(super) fn extended(mut self, records: impl IntoIterator<Item = (Gtid, OutcomeRecord)>) -> Self {
        for (gtid, record) in records {
            // The first record of a gtid wins.
            let _ = self.add(gtid, record, |record| record);
        }
        self.sort();
        self
    }

    pub(super) fn count(&self) -> usize {
        self.unfinished.count() + self.commits.count() + self.aborts.count()
    }

    pub(super) fn unsorted_count(&self) -> usize {
        self.unfinished.unsorted_count() + self.commits.unsorted_count() + self.aborts.unsorted_count()
    }

    pub(super) fn sort(&mut self) {
        self.unfinished.sort();
        self.sort_finished(usize::MAX);
    }

    /// Sorts up to `max_count` finished records, commits first.
    pub(super) fn sort_finished(&mut self, max_count: usize) {
        let left_count = max_count.saturating_sub(self.commits.unsorted_count());
        self.commits.sort(max_count);
        if left_count > 0 {
            self.aborts.sort(left_count);
        }
    }

    /// Like [`OutcomeTable::add`](super::OutcomeTable::add). Returns whether the new record is unfinished.
    pub(super) fn add<T>(
        &mut self,
        gtid: Gtid,
        source: T,
        record_of: impl FnOnce(T) -> OutcomeRecord,
    ) -> Result<bool, T> {
        if self.unfinished.get(gtid).is_some() || self.commits.contains(gtid) || self.aborts.contains(gtid) {
            return Err(source);
        }
        let record = record_of(source);
        match record.verdict {
            RecordedOutcome::Committed { .. } => {
                self.unfinished.insert(gtid, record);
                return Ok(true);
            }
            RecordedOutcome::Delivered { .. } => self.commits.insert(gtid, &record),
            RecordedOutcome::Aborted(_) => self.aborts.insert(gtid, &record),
        }
        Ok(false)
    }

    /// Like [`OutcomeTable::finish`](super::OutcomeTable::finish), for gtids in this bucket.
    pub(super) fn finish(&mut self, gtids: &[Gtid], others: &mut Vec<Gtid>) {
        // These records are no longer cached. A separate tight loop lets the CPU overlap the cache misses.
        let mut finished = Vec::with_capacity(gtids.len());
        for &gtid in gtids {
            match self.unfinished.remove(gtid) {
                Some(record) => finished.push((gtid, record)),
                None => others.push(gtid),
            }
        }
        let mut memory = Vec::new();
        for (gtid, mut record) in finished {
            record.mark_delivered_into(core::mem::take(&mut memory));
            self.commits.insert(gtid, &record);
            if let RecordedOutcome::Delivered { branches, .. } = record.verdict {
                memory = branches;
            }
        }
    }

    pub(super) fn get(&self, gtid: Gtid) -> Option<Cow<'_, OutcomeRecord>> {
        let finished = || self.commits.get(gtid).or_else(|| self.aborts.get(gtid));
        let unfinished = self.unfinished.get(gtid).map(Cow::Borrowed);
        unfinished.or_else(|| finished().map(Cow::Owned))
    }

    /// Returns the records within the bounds, in ascending order.
    pub(super) fn records(&self, bounds: GtidBounds) -> Vec<(Gtid, OutcomeRecord)> {
        let finished = self.commits.all(self.number).chain(self.aborts.all(self.number));
        within(
            bounds,
            finished.chain(self.unfinished.ascending(bounds).map(owned)),
        )
    }

    /// Returns the aborted records within the bounds, in ascending order.
    pub(super) fn aborted(&self, bounds: GtidBounds) -> Vec<(Gtid, OutcomeRecord)> {
        within(bounds, self.aborts.all(self.number))
    }
}

fn within(
    bounds: GtidBounds,
    records: impl Iterator<Item = (Gtid, OutcomeRecord)>,
) -> Vec<(Gtid, OutcomeRecord)> {
    let mut records: Vec<_> = records.filter(|(gtid, _)| bounds.contains(gtid)).collect();
    records.sort_by_key(|(gtid, _)| *gtid);
    records
}
