//! The commits of one time bucket that have an unacknowledged branch.
//!
//! Nearly all finish within milliseconds, so they start in a hash table, where insertion and removal are
//! several times cheaper than in an ordered map. [`UnfinishedRecords::sort`] moves the remaining ones to an ordered
//! map.

use super::{GtidBounds, merged};
use crate::state_machine::digest::{hash_of, insert_new};
use crate::state_machine::record::OutcomeRecord;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::ops::RangeBounds as _;
use hashbrown::HashTable;
use synod_proto::ids::Gtid;

/// Maximum number of records in the hash table, which a listing sorts for each page.
const MAX_UNSORTED: usize = 3_000;

#[derive(Clone, Debug, Default)]
pub(super) struct UnfinishedRecords {
    sorted: BTreeMap<Gtid, OutcomeRecord>,
    unsorted: HashTable<(Gtid, OutcomeRecord)>,
}

fn hash(gtid: Gtid) -> u64 {
    hash_of(u128::from_be_bytes(gtid.to_bytes()))
}

impl UnfinishedRecords {
    pub(super) fn count(&self) -> usize {
        self.sorted.len() + self.unsorted.len()
    }

    pub(super) fn unsorted_count(&self) -> usize {
        self.unsorted.len()
    }

    pub(super) fn get(&self, gtid: Gtid) -> Option<&OutcomeRecord> {
        let unsorted = self.unsorted.find(hash(gtid), |(own, _)| *own == gtid);
        unsorted
            .map(|(_, record)| record)
            .or_else(|| self.sorted.get(&gtid))
    }

    /// Inserts a record. The gtid must not be present.
    pub(super) fn insert(&mut self, gtid: Gtid, record: OutcomeRecord) {
        if self.unsorted.len() == MAX_UNSORTED {
            self.sort();
        }
        insert_new(&mut self.unsorted, hash(gtid), (gtid, record), |(gtid, _)| {
            hash(*gtid)
        });
    }

    pub(super) fn remove(&mut self, gtid: Gtid) -> Option<OutcomeRecord> {
        if let Ok(entry) = self.unsorted.find_entry(hash(gtid), |(own, _)| *own == gtid) {
            let ((_, record), _) = entry.remove();
            return Some(record);
        }
        let record = self.sorted.remove(&gtid);
        if self.sorted.is_empty() {
            // A map emptied by `remove` keeps a node of nearly 1 KB.
            self.sorted.clear();
        }
        record
    }

    /// Moves all records to the ordered map and frees the hash table.
    pub(super) fn sort(&mut self) {
        let unsorted = core::mem::take(&mut self.unsorted);
        if self.sorted.is_empty() {
            // Bulk loading is faster than inserting one by one, and fills the map's nodes.
            self.sorted = unsorted.into_iter().collect();
        } else {
            self.sorted.extend(unsorted);
        }
    }

    pub(super) fn into_sorted(mut self) -> BTreeMap<Gtid, OutcomeRecord> {
        self.sort();
        self.sorted
    }

    /// Returns the records within the bounds, in ascending order.
    pub(super) fn ascending(&self, bounds: GtidBounds) -> impl Iterator<Item = (&Gtid, &OutcomeRecord)> {
        merged(self.sorted.range(bounds), self.unsorted_within(bounds), Gtid::lt)
    }

    /// Returns the records within the bounds, in descending order.
    pub(super) fn descending(&self, bounds: GtidBounds) -> impl Iterator<Item = (&Gtid, &OutcomeRecord)> {
        merged(
            self.sorted.range(bounds).rev(),
            self.unsorted_within(bounds).rev(),
            Gtid::gt,
        )
    }

    /// Returns the hash table's records within the bounds, in ascending order.
    fn unsorted_within(
        &self,
        bounds: GtidBounds,
    ) -> impl DoubleEndedIterator<Item = (&Gtid, &OutcomeRecord)> {
        let all = self.unsorted.iter().map(|(gtid, record)| (gtid, record));
        let mut records: Vec<_> = all.filter(|(gtid, _)| bounds.contains(*gtid)).collect();
        records.sort_unstable_by_key(|(gtid, _)| **gtid);
        records.into_iter()
    }

    #[cfg(test)]
    pub(super) fn has_table(&self) -> bool {
        self.unsorted.allocation_size() > 0
    }
}
