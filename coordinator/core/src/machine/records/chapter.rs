//! The records of the transactions that began within one span of time.

use super::unfinished::Unfinished;
use super::{Bounds, owned};
use crate::machine::compressed::{self, Compressed};
use crate::machine::record::{Record, Verdict};
use alloc::borrow::Cow;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::ops::RangeBounds as _;
use serde::{Deserialize, Serialize};
use synod_proto::codec;
use synod_proto::ids::Gtid;

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(into = "Stored", try_from = "Stored")]
pub(in crate::machine) struct Chapter {
    pub(super) number: u64,
    pub(super) unfinished: Unfinished,
    commits: Compressed,
    /// Apart from the commits, since operators list them, and they are few.
    aborts: Compressed,
}

/// A chapter as a checkpoint holds it.
#[derive(Serialize, Deserialize)]
struct Stored {
    number: u64,
    /// The unfinished commits.
    whole: BTreeMap<Gtid, Record>,
    commits: compressed::Stored,
    aborts: compressed::Stored,
}

impl From<Chapter> for Stored {
    fn from(chapter: Chapter) -> Self {
        Self {
            number: chapter.number,
            whole: chapter.unfinished.into_sorted(),
            commits: chapter.commits.into_stored(),
            aborts: chapter.aborts.into_stored(),
        }
    }
}

impl TryFrom<Stored> for Chapter {
    type Error = codec::Error;

    fn try_from(stored: Stored) -> Result<Self, codec::Error> {
        let chapter = Self {
            commits: Compressed::from_stored(stored.commits)?,
            aborts: Compressed::from_stored(stored.aborts)?,
            ..Self::new(stored.number)
        };
        Ok(chapter.extended(stored.whole))
    }
}

impl Chapter {
    pub(super) fn new(number: u64) -> Self {
        Self {
            number,
            unfinished: Unfinished::default(),
            commits: Compressed::default(),
            aborts: Compressed::default(),
        }
    }

    /// This chapter with more records, sorted.
    pub(super) fn extended(mut self, records: impl IntoIterator<Item = (Gtid, Record)>) -> Self {
        for (gtid, record) in records {
            // Of two records of one gtid the first counts.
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

    /// Sorts at most so many finished records, the commits first.
    pub(super) fn sort_finished(&mut self, count_max: usize) {
        let left_count = count_max.saturating_sub(self.commits.unsorted_count());
        self.commits.sort(count_max);
        if left_count > 0 {
            self.aborts.sort(left_count);
        }
    }

    /// As [`Records::add`](super::Records::add). Returns whether the new record is unfinished.
    pub(super) fn add<T>(
        &mut self,
        gtid: Gtid,
        source: T,
        record_of: impl FnOnce(T) -> Record,
    ) -> Result<bool, T> {
        if self.unfinished.get(gtid).is_some() || self.commits.contains(gtid) || self.aborts.contains(gtid) {
            return Err(source);
        }
        let record = record_of(source);
        match record.verdict {
            Verdict::Committed { .. } => {
                self.unfinished.insert(gtid, record);
                return Ok(true);
            }
            Verdict::Delivered { .. } => self.commits.insert(gtid, &record),
            Verdict::Aborted(_) => self.aborts.insert(gtid, &record),
        }
        Ok(false)
    }

    /// As [`Records::finish`](super::Records::finish), for gtids of this chapter.
    pub(super) fn finish(&mut self, gtids: &[Gtid], others: &mut Vec<Gtid>) {
        // The records have left the cache. In a short loop of its own, the processor waits for several at a time.
        let mut finished = Vec::with_capacity(gtids.len());
        for &gtid in gtids {
            match self.unfinished.remove(gtid) {
                Some(record) => finished.push((gtid, record)),
                None => others.push(gtid),
            }
        }
        let mut memory = Vec::new();
        for (gtid, mut record) in finished {
            record.deliver_into(core::mem::take(&mut memory));
            self.commits.insert(gtid, &record);
            if let Verdict::Delivered { branches, .. } = record.verdict {
                memory = branches;
            }
        }
    }

    pub(super) fn get(&self, gtid: Gtid) -> Option<Cow<'_, Record>> {
        let finished = || self.commits.get(gtid).or_else(|| self.aborts.get(gtid));
        let unfinished = self.unfinished.get(gtid).map(Cow::Borrowed);
        unfinished.or_else(|| finished().map(Cow::Owned))
    }

    /// The records within the bounds, the lowest first.
    pub(super) fn records(&self, bounds: Bounds) -> Vec<(Gtid, Record)> {
        let finished = self.commits.all(self.number).chain(self.aborts.all(self.number));
        within(bounds, finished.chain(self.unfinished.upwards(bounds).map(owned)))
    }

    /// The aborted records within the bounds, the lowest first.
    pub(super) fn aborted(&self, bounds: Bounds) -> Vec<(Gtid, Record)> {
        within(bounds, self.aborts.all(self.number))
    }
}

fn within(bounds: Bounds, records: impl Iterator<Item = (Gtid, Record)>) -> Vec<(Gtid, Record)> {
    let mut records: Vec<_> = records.filter(|(gtid, _)| bounds.contains(gtid)).collect();
    records.sort_by_key(|(gtid, _)| *gtid);
    records
}
