//! Records that stay when the watermark has passed them, in the order of their gtids.
//!
//! There may be millions of these records, so they are kept in *leaves*. A leaf holds up to 1,024 records, or all that
//! one chapter of [`Records`](super::records::Records) has left. A checkpoint clones the state cheaply: the clone shares
//! each leaf with the original until one of them changes that leaf.

use super::record::Record;
use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::hash::{Hash, Hasher};
use core::ops::Bound::{self, Excluded, Included, Unbounded};
use serde::ser::SerializeMap as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use synod_proto::ids::Gtid;

/// The most records in one leaf, unless it came as one chapter. To copy it, while a checkpoint is being written, takes
/// some 0.1 ms.
const LEAF_COUNT_MAX: usize = 1024;

/// If at least this many records come together, they become a leaf as they are: the watermark may pass a hundred
/// thousand at once.
const LEAF_COUNT_MIN: usize = 128;

#[derive(Clone, Debug, Default)]
pub(super) struct Lasting {
    /// Each leaf with a gtid: its own records are not below it, and those of the leaves before are. No leaf is empty.
    leaves: Vec<(Gtid, Arc<BTreeMap<Gtid, Record>>)>,
    count: usize,
}

/// Equal if they hold the same, whatever the leaves are.
impl PartialEq for Lasting {
    fn eq(&self, other: &Self) -> bool {
        self.count == other.count && self.all().eq(other.all())
    }
}

impl Eq for Lasting {}

impl Hash for Lasting {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.count.hash(state);
        self.all().for_each(|one| one.hash(state));
    }
}

/// The form of a plain map.
impl Serialize for Lasting {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(self.count))?;
        for (gtid, record) in self.all() {
            map.serialize_entry(gtid, record)?;
        }
        map.end()
    }
}

impl<'de> Deserialize<'de> for Lasting {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(BTreeMap::deserialize(deserializer)?.into_iter().collect())
    }
}

impl FromIterator<(Gtid, Record)> for Lasting {
    fn from_iter<I: IntoIterator<Item = (Gtid, Record)>>(records: I) -> Self {
        let mut lasting = Self::default();
        for (gtid, record) in records {
            lasting.insert(gtid, record);
        }
        lasting
    }
}

impl Lasting {
    pub(super) fn count(&self) -> usize {
        self.count
    }

    pub(super) fn get(&self, gtid: Gtid) -> Option<&Record> {
        let (_, leaf) = self.leaves.get(self.position(gtid))?;
        leaf.get(&gtid)
    }

    pub(super) fn contains(&self, gtid: Gtid) -> bool {
        self.get(gtid).is_some()
    }

    pub(super) fn get_mut(&mut self, gtid: Gtid) -> Option<&mut Record> {
        let position = self.position(gtid);
        let (_, leaf) = self.leaves.get_mut(position)?;
        match leaf.contains_key(&gtid) {
            true => Arc::make_mut(leaf).get_mut(&gtid),
            false => None,
        }
    }

    pub(super) fn insert(&mut self, gtid: Gtid, record: Record) {
        let position = self.position(gtid);
        let Some((lowest, leaf)) = self.leaves.get_mut(position) else {
            self.leaves.push((gtid, Arc::new([(gtid, record)].into())));
            self.count += 1;
            return;
        };
        *lowest = gtid.min(*lowest);
        let leaf = Arc::make_mut(leaf);
        self.count += usize::from(leaf.insert(gtid, record).is_none());
        if leaf.len() > LEAF_COUNT_MAX
            && let Some(middle) = leaf.keys().nth(LEAF_COUNT_MAX / 2).copied()
        {
            let upper = leaf.split_off(&middle);
            self.leaves.insert(position + 1, (middle, Arc::new(upper)));
        }
    }

    pub(super) fn add(&mut self, records: BTreeMap<Gtid, Record>) {
        let last = self.leaves.last().and_then(|(_, leaf)| leaf.last_key_value());
        if let Some((&lowest, _)) = records.first_key_value()
            && records.len() >= LEAF_COUNT_MIN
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

    pub(super) fn remove(&mut self, gtid: Gtid) -> Option<Record> {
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

    /// The records within the bounds, the lowest first.
    pub(super) fn range(
        &self,
        bounds: (Bound<Gtid>, Bound<Gtid>),
    ) -> impl DoubleEndedIterator<Item = (&Gtid, &Record)> {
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

    fn all(&self) -> impl Iterator<Item = (&Gtid, &Record)> {
        self.leaves.iter().flat_map(|(_, leaf)| leaf.iter())
    }

    /// Where the leaf is that this gtid belongs to.
    fn position(&self, gtid: Gtid) -> usize {
        let up_to = self.leaves.partition_point(|(lowest, _)| *lowest <= gtid);
        up_to.saturating_sub(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::record::Verdict;
    use synod_proto::ids::UnixMillis;
    use synod_proto::random::Random;
    use synod_proto::session::{AbortCause, AbortKind};

    fn record(number: u64) -> Record {
        Record {
            verdict: Verdict::Aborted(AbortCause::new(AbortKind::Requested, "")),
            recorded_at: UnixMillis(number),
        }
    }

    /// Leaves behave as one ordered map, whatever is added and removed, and a clone stays as it was.
    #[test]
    fn leaves_do_not_show() {
        for seed in 0..8 {
            let mut random = Random::new(seed);
            let (mut lasting, mut model) = (Lasting::default(), BTreeMap::new());
            let mut former = (lasting.clone(), model.clone());
            for step in 0..12_000 {
                // The map grows, and shrinks again.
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
                        lasting.add(some.clone());
                        model.extend(some);
                    }
                    0 => assert_eq!(lasting.get(gtid), model.get(&gtid)),
                    1 => {
                        let found = lasting.get_mut(gtid).map(|record| record.recorded_at.0 += 1);
                        let expected = model
                            .get_mut(&gtid)
                            .map(|record: &mut Record| record.recorded_at.0 += 1);
                        assert_eq!(found, expected);
                    }
                    number if (number < 8) == is_growing => {
                        lasting.insert(gtid, record(step));
                        model.insert(gtid, record(step));
                    }
                    _ => assert_eq!(lasting.remove(gtid), model.remove(&gtid)),
                }
                if step % 1_000 == 0 {
                    let bounds = [(Excluded(gtid), Unbounded), (Unbounded, Excluded(gtid))];
                    for bounds in bounds {
                        assert!(lasting.range(bounds).eq(model.range(bounds)));
                        assert!(lasting.range(bounds).rev().eq(model.range(bounds).rev()));
                    }
                    assert_eq!(former.0, former.1.into_iter().collect());
                    former = (lasting.clone(), model.clone());
                }
                assert_eq!(lasting.count(), model.len());
            }
            let sizes = || lasting.leaves.iter().map(|(_, leaf)| leaf.len());
            assert!(
                sizes().all(|size| (1..=LEAF_COUNT_MAX).contains(&size)),
                "{:?}",
                sizes().max()
            );
            let bytes = synod_proto::codec::encode(&lasting);
            assert_eq!(
                bytes,
                synod_proto::codec::encode(&model),
                "the form of a plain map"
            );
            assert_eq!(synod_proto::codec::decode::<Lasting>(&bytes), Ok(lasting));
        }
    }
}
