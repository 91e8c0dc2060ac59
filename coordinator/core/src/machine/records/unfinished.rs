//! The commits of one chapter that have an unacknowledged branch.
//!
//! Nearly all finish within milliseconds, so they wait in a hash table: to enter and leave an ordered map would cost
//! several times as much. [`Unfinished::sort`] moves those that stay to an ordered map.

use super::{Bounds, merged};
use crate::machine::digest::{hash_of, insert_new};
use crate::machine::record::Record;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::ops::RangeBounds as _;
use hashbrown::HashTable;
use synod_proto::ids::Gtid;

/// The most records in the table: a listing sorts them for each page.
const UNSORTED_COUNT_MAX: usize = 3_000;

#[derive(Clone, Debug, Default)]
pub(super) struct Unfinished {
    sorted: BTreeMap<Gtid, Record>,
    unsorted: HashTable<(Gtid, Record)>,
}

fn hash(gtid: Gtid) -> u64 {
    hash_of(u128::from_be_bytes(gtid.to_bytes()))
}

impl Unfinished {
    pub(super) fn count(&self) -> usize {
        self.sorted.len() + self.unsorted.len()
    }

    pub(super) fn unsorted_count(&self) -> usize {
        self.unsorted.len()
    }

    pub(super) fn get(&self, gtid: Gtid) -> Option<&Record> {
        let unsorted = self.unsorted.find(hash(gtid), |(own, _)| *own == gtid);
        unsorted
            .map(|(_, record)| record)
            .or_else(|| self.sorted.get(&gtid))
    }

    /// The gtid must not be here already.
    pub(super) fn insert(&mut self, gtid: Gtid, record: Record) {
        if self.unsorted.len() == UNSORTED_COUNT_MAX {
            self.sort();
        }
        insert_new(&mut self.unsorted, hash(gtid), (gtid, record), |(gtid, _)| {
            hash(*gtid)
        });
    }

    pub(super) fn remove(&mut self, gtid: Gtid) -> Option<Record> {
        if let Ok(entry) = self.unsorted.find_entry(hash(gtid), |(own, _)| *own == gtid) {
            let ((_, record), _) = entry.remove();
            return Some(record);
        }
        let record = self.sorted.remove(&gtid);
        if self.sorted.is_empty() {
            // A map that `remove` has emptied keeps a node of nearly a kilobyte.
            self.sorted.clear();
        }
        record
    }

    /// Orders all records, and frees the table.
    pub(super) fn sort(&mut self) {
        let unsorted = core::mem::take(&mut self.unsorted);
        if self.sorted.is_empty() {
            // Quicker than one by one, and it fills the map's nodes.
            self.sorted = unsorted.into_iter().collect();
        } else {
            self.sorted.extend(unsorted);
        }
    }

    pub(super) fn into_sorted(mut self) -> BTreeMap<Gtid, Record> {
        self.sort();
        self.sorted
    }

    /// The records within the bounds, the lowest first.
    pub(super) fn upwards(&self, bounds: Bounds) -> impl Iterator<Item = (&Gtid, &Record)> {
        merged(self.sorted.range(bounds), self.unsorted_within(bounds), Gtid::lt)
    }

    /// The records within the bounds, the highest first.
    pub(super) fn downwards(&self, bounds: Bounds) -> impl Iterator<Item = (&Gtid, &Record)> {
        merged(
            self.sorted.range(bounds).rev(),
            self.unsorted_within(bounds).rev(),
            Gtid::gt,
        )
    }

    /// The table's records within the bounds, the lowest first.
    fn unsorted_within(&self, bounds: Bounds) -> impl DoubleEndedIterator<Item = (&Gtid, &Record)> {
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
