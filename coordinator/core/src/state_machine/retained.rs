//! Outcome records that are retained below the watermark, in gtid order.
//!
//! There may be millions, so they are stored in copy-on-write *leaves*. A leaf holds up to 1,024 records, or
//! all that remain of one time bucket of [`OutcomeTable`](super::outcome_table::OutcomeTable). This makes
//! cloning the state for a checkpoint cheap: the clone shares each leaf until either side modifies it.

use super::record::OutcomeRecord;
use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::hash::{Hash, Hasher};
use core::ops::Bound::{self, Excluded, Included, Unbounded};
use serde::ser::SerializeMap as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use synod_proto::ids::Gtid;

/// Maximum number of records per leaf, unless it came from one time bucket. Copying a leaf during a
/// checkpoint takes about 0.1 ms.
const MAX_LEAF_RECORDS: usize = 1024;

/// A batch of at least this many records becomes a leaf as is: the watermark may pass 100,000 records at
/// once.
const MIN_LEAF_RECORDS: usize = 128;

#[derive(Clone, Debug, Default)]
pub(super) struct RetainedRecords {
    /// Non-empty leaves, each with a lower bound on its gtids that exceeds all gtids in earlier leaves.
    leaves: Vec<(Gtid, Arc<BTreeMap<Gtid, OutcomeRecord>>)>,
    count: usize,
}

/// Compares contents, regardless of leaf boundaries.
impl PartialEq for RetainedRecords {
    fn eq(&self, other: &Self) -> bool {
        self.count == other.count && self.all().eq(other.all())
    }
}

impl Eq for RetainedRecords {}

impl Hash for RetainedRecords {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.count.hash(state);
        self.all().for_each(|one| one.hash(state));
    }
}

/// Serialized as a plain map.
impl Serialize for RetainedRecords {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(self.count))?;
        for (gtid, record) in self.all() {
            map.serialize_entry(gtid, record)?;
        }
        map.end()
    }
}

impl<'de> Deserialize<'de> for RetainedRecords {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(BTreeMap::deserialize(deserializer)?.into_iter().collect())
    }
}

impl FromIterator<(Gtid, OutcomeRecord)> for RetainedRecords {
    fn from_iter<I: IntoIterator<Item = (Gtid, OutcomeRecord)>>(records: I) -> Self {
        let mut retained = Self::default();
        for (gtid, record) in records {
            retained.insert(gtid, record);
        }
        retained
    }
}

impl RetainedRecords {
    pub(super) fn count(&self) -> usize {
        self.count
    }

    pub(super) fn get(&self, gtid: Gtid) -> Option<&OutcomeRecord> {
        let (_, leaf) = self.leaves.get(self.position(gtid))?;
        leaf.get(&gtid)
    }

    pub(super) fn contains(&self, gtid: Gtid) -> bool {
        self.get(gtid).is_some()
    }

    pub(super) fn get_mut(&mut self, gtid: Gtid) -> Option<&mut OutcomeRecord> {
        let position = self.position(gtid);
        let (_, leaf) = self.leaves.get_mut(position)?;
        match leaf.contains_key(&gtid) {
            true => Arc::make_mut(leaf).get_mut(&gtid),
            false => None,
        }
    }

    pub(super) fn insert(&mut self, gtid: Gtid, record: OutcomeRecord) {
        let position = self.position(gtid);
        let Some((lowest, leaf)) = self.leaves.get_mut(position) else {
            self.leaves.push((gtid, Arc::new([(gtid, record)].into())));
            self.count += 1;
            return;
        };
        *lowest = gtid.min(*lowest);
        let leaf = Arc::make_mut(leaf);
        self.count += usize::from(leaf.insert(gtid, record).is_none());
        if leaf.len() > MAX_LEAF_RECORDS
            && let Some(middle) = leaf.keys().nth(MAX_LEAF_RECORDS / 2).copied()
        {
            let upper = leaf.split_off(&middle);
            self.leaves.insert(position + 1, (middle, Arc::new(upper)));
        }
    }

    pub(super) fn add(&mut self, records: BTreeMap<Gtid, OutcomeRecord>) {
        let last = self.leaves.last().and_then(|(_, leaf)| leaf.last_key_value());
        if let Some((&lowest, _)) = records.first_key_value()
            && records.len() >= MIN_LEAF_RECORDS
            && last.is_none_or(|(gtid, _)| *gtid < lowest)
        {
            self.count += records.len();
            self.leaves.push((lowest, Arc::new(records)));
            return;
        }
        for (gtid, record) in records {
            self.insert(gtid, record);
        }
    }

    pub(super) fn remove(&mut self, gtid: Gtid) -> Option<OutcomeRecord> {
        let position = self.position(gtid);
        let (_, leaf) = self.leaves.get_mut(position)?;
        if !leaf.contains_key(&gtid) {
            return None;
        }
        let leaf = Arc::make_mut(leaf);
        let record = leaf.remove(&gtid);
        self.count -= 1;
        if leaf.is_empty() {
            self.leaves.remove(position);
        }
        record
    }

    /// Returns the records within the bounds, in ascending order.
    pub(super) fn range(
        &self,
        bounds: (Bound<Gtid>, Bound<Gtid>),
    ) -> impl DoubleEndedIterator<Item = (&Gtid, &OutcomeRecord)> {
        let first = match bounds.0 {
            Included(gtid) | Excluded(gtid) => self.position(gtid),
            Unbounded => 0,
        };
        let end = match bounds.1 {
            Included(gtid) | Excluded(gtid) => self.leaves.len().min(self.position(gtid) + 1),
            Unbounded => self.leaves.len(),
        };
        let leaves = self.leaves[first..end].iter();
        leaves.flat_map(move |(_, leaf)| leaf.range(bounds))
    }

    fn all(&self) -> impl Iterator<Item = (&Gtid, &OutcomeRecord)> {
        self.leaves.iter().flat_map(|(_, leaf)| leaf.iter())
    }

    /// Returns the index of the leaf for this gtid.
    fn position(&self, gtid: Gtid) -> usize {
        let up_to = self.leaves.partition_point(|(lowest, _)| *lowest <= gtid);
        up_to.saturating_sub(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state_machine::record::RecordedOutcome;
    use synod_proto::ids::UnixMillis;
    use synod_proto::random::Random;
    use synod_proto::session::{AbortCause, AbortKind};

    fn record(number: u64) -> OutcomeRecord {
        OutcomeRecord {
            verdict: RecordedOutcome::Aborted(AbortCause::new(AbortKind::Requested, "")),
            recorded_at: UnixMillis(number),
        }
    }

    /// The leaves behave as one ordered map under any insertions and removals, and clones are unaffected.
    #[test]
    fn leaves_behave_as_one_map() {
        for seed in 0..8 {
            let mut random = Random::new(seed);
            let (mut retained, mut model) = (RetainedRecords::default(), BTreeMap::new());
            let mut previous = (retained.clone(), model.clone());
            for step in 0..12_000 {
                // The map first grows, then shrinks.
                let is_growing = step < 7_000;
                let gtid = Gtid::new(UnixMillis(random.between(0, 6_000)), [3; 10]);
                match random.between(0, 9) {
                    _ if step % 500 == 0 => {
                        let first = random.between(0, 10_000);
                        let some = (0..random.between(1, 300)).map(|after| {
                            let gtid = Gtid::new(UnixMillis(first + after), [4; 10]);
                            (gtid, record(step))
                        });
                        let some: BTreeMap<_, _> = some.collect();
                        retained.add(some.clone());
                        model.extend(some);
                    }
                    0 => assert_eq!(retained.get(gtid), model.get(&gtid)),
                    1 => {
                        let found = retained.get_mut(gtid).map(|record| record.recorded_at.0 += 1);
                        let expected = model
                            .get_mut(&gtid)
                            .map(|record: &mut OutcomeRecord| record.recorded_at.0 += 1);
                        assert_eq!(found, expected);
                    }
                    number if (number < 8) == is_growing => {
                        retained.insert(gtid, record(step));
                        model.insert(gtid, record(step));
                    }
                    _ => assert_eq!(retained.remove(gtid), model.remove(&gtid)),
                }
                if step % 1_000 == 0 {
                    let bounds = [(Excluded(gtid), Unbounded), (Unbounded, Excluded(gtid))];
                    for bounds in bounds {
                        assert!(retained.range(bounds).eq(model.range(bounds)));
                        assert!(retained.range(bounds).rev().eq(model.range(bounds).rev()));
                    }
                    assert_eq!(previous.0, previous.1.into_iter().collect());
                    previous = (retained.clone(), model.clone());
                }
                assert_eq!(retained.count(), model.len());
            }
            let sizes = || retained.leaves.iter().map(|(_, leaf)| leaf.len());
            assert!(
                sizes().all(|size| (1..=MAX_LEAF_RECORDS).contains(&size)),
                "{:?}",
                sizes().max()
            );
            let bytes = synod_proto::codec::encode(&retained);
            assert_eq!(
                bytes,
                synod_proto::codec::encode(&model),
                "encoded as a plain map"
            );
            assert_eq!(
                synod_proto::codec::decode::<RetainedRecords>(&bytes),
                Ok(retained)
            );
        }
    }
}
