extern crate std;

use super::super::record::{Record, Verdict};
use super::{CHAPTER_MS_BITS, PIECE_COUNT, Records, YOUNG_COUNT, is_aborted, is_unfinished, owned};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::hash::{Hash as _, Hasher as _};
use core::ops::Bound::{Excluded, Unbounded};
use std::hash::DefaultHasher;
use synod_proto::command::NamedBranch;
use synod_proto::ids::{CallId, ExecutionId, Gtid, ResourceId, UnixMillis};
use synod_proto::random::Random;
use synod_proto::session::{AbortCause, AbortKind};

/// An abort, or a commit of some branches that are still to acknowledge.
fn record(at: u64) -> Record {
    let branch = |call| NamedBranch {
        call: CallId(call),
        execution: ExecutionId(at),
        resource: ResourceId((u128::from(at) << 77 | u128::from(call)).to_be_bytes()),
        proof: !at,
    };
    let verdict = match at % 4 {
        0 if at.is_multiple_of(3) => Verdict::Aborted(AbortCause::new(AbortKind::Requested, "")),
        0 => {
            let cause = AbortCause::new(
                AbortKind::VotedAbort,
                ["sold out", "closed"][usize::from(at > 200)],
            );
            Verdict::Aborted(cause.with_branch(CallId(at), ExecutionId(!at)))
        }
        count => Verdict::Committed {
            branches: (1..=count).map(branch).collect(),
            read_only_count: u32::try_from(at % 7).expect("small"),
            settled: BTreeSet::new(),
        },
    };
    Record {
        verdict,
        recorded_at: UnixMillis(at),
    }
}

fn hash(records: &Records) -> u64 {
    let mut hasher = DefaultHasher::new();
    records.hash(&mut hasher);
    hasher.finish()
}

/// Chapters behave as one ordered map, whatever is added, asked for and forgotten.
#[test]
fn chapters_do_not_show() {
    for seed in 0..50 {
        let mut random = Random::new(seed);
        let (mut records, mut model) = (Records::default(), BTreeMap::<Gtid, Record>::new());
        let spread = [10, 1_000, 100_000][usize::try_from(random.between(0, 2)).expect("small")];
        for step in 0..400 {
            let at = UnixMillis(1_700_000_000_000 + random.between(0, spread));
            let byte = [0, 1, 0x5a, 0xff][usize::try_from(random.between(0, 3)).expect("small")];
            let gtid = Gtid::new(at, [byte; 10]);
            let unfinished = |model: &BTreeMap<Gtid, Record>| -> Vec<(Gtid, Record)> {
                let unfinished = model.iter().filter(|(_, record)| is_unfinished(record));
                unfinished.map(owned).collect()
            };
            match random.between(0, 13) {
                13 => records
                    .chapters
                    .iter_mut()
                    .for_each(|chapter| Arc::make_mut(chapter).compress()),
                0 => {
                    let gone = unfinished(&model);
                    let gone = gone
                        .into_iter()
                        .filter(|(gtid, _)| gtid.began_at().0 >> 8 < at.0 >> 8);
                    let kept = at.minus(random.between(0, spread));
                    let kept = if step % 2 == 0 { kept } else { UnixMillis(0) };
                    let is_kept = |gtid: &Gtid| gtid.began_at().0 >> 8 < kept.0.div_ceil(1 << 8);
                    let gone = gone.filter(|(gtid, _)| !is_kept(gtid));
                    let left = records.forget_below(at, kept).into_iter().flatten();
                    assert_eq!(left.collect::<Vec<_>>(), gone.collect::<Vec<_>>());
                    model.retain(|gtid: &Gtid, _| is_kept(gtid) || gtid.began_at().0 >> 8 >= at.0 >> 8);
                }
                1 => {
                    let place = (random.between(0, 3) > 0).then_some(gtid);
                    let is_above = |one: &Gtid| place.is_none_or(|after| *one > after);
                    let bounds = (place.map_or(Unbounded, Excluded), Unbounded);
                    let above = unfinished(&model).into_iter().filter(|(one, _)| is_above(one));
                    assert!(records.unfinished(bounds).map(owned).eq(above));
                    let bounds = (Unbounded, place.map_or(Unbounded, Excluded));
                    let below = unfinished(&model).into_iter().rev();
                    let below = below.filter(|(one, _)| place.is_none_or(|before| *one < before));
                    assert!(records.unfinished(bounds).rev().map(owned).eq(below));
                    let below = model
                        .iter()
                        .rev()
                        .filter(|(one, _)| place.is_none_or(|before| **one < before))
                        .map(owned);
                    assert!(records.below(place).eq(below.clone()));
                    let aborted = below.filter(|(_, record)| is_aborted(record));
                    assert!(records.aborted_below(place).eq(aborted));
                }
                2 => assert_eq!(records.get(gtid).as_deref(), model.get(&gtid)),
                3 => {
                    let was_unfinished = records.is_unfinished(gtid);
                    assert_eq!(records.finish(gtid), was_unfinished);
                    if let Some(record) = model.get_mut(&gtid) {
                        assert_eq!(was_unfinished, is_unfinished(record));
                        record.deliver();
                    }
                }
                4 => {
                    let taken = model.get(&gtid).filter(|record| is_unfinished(record)).cloned();
                    assert_eq!(records.take_unfinished(gtid), taken);
                    if taken.is_some() {
                        model.remove(&gtid);
                    }
                }
                _ => {
                    let mut record = record(step);
                    if random.between(0, 1) == 0 {
                        record.deliver();
                    }
                    let is_new = records.insert(gtid, record.clone());
                    assert_eq!(is_new, !model.contains_key(&gtid));
                    model.entry(gtid).or_insert(record);
                }
            }
            assert_eq!(records.count(), model.len());
            assert_eq!(records.unfinished_count(), unfinished(&model).len());
            assert!(records.chapters.iter().all(|chapter| chapter.count() > 0));
            assert!(records.chapters.iter().is_sorted_by_key(|chapter| chapter.number));
        }
        // Another replica may have packed the same in another order.
        let mut other = Records::default();
        for (gtid, record) in model.iter().rev() {
            other.insert(*gtid, record.clone());
        }
        assert_eq!(records, other);
        assert_eq!(hash(&records), hash(&other));
        let Some((gtid, _)) = model.first_key_value() else {
            continue;
        };
        let next = Gtid::new(gtid.began_at(), [2; 10]);
        other.insert(next, record(1_001));
        assert_ne!(records, other);
        other = records.clone();
        if let Some((gtid, _)) = records.unfinished((Unbounded, Unbounded)).next() {
            other.finish(*gtid);
            assert_ne!(
                records, other,
                "what a replica still delivers is part of its state"
            );
        }
    }
}

/// Under load no step compresses a whole chapter, and no record gets lost between the pieces, also not a late one.
#[test]
fn large_chapters_are_compressed_in_pieces() {
    const CHAPTER_COUNT: u64 = YOUNG_COUNT as u64 + 4;
    const EACH_COUNT: u64 = 3 * PIECE_COUNT as u64 + 7;
    let mut random = Random::new(1);
    let (mut records, mut model) = (Records::default(), BTreeMap::new());
    let compressed_count = |records: &Records| {
        let young_count: usize = records.chapters.iter().map(|chapter| chapter.young.len()).sum();
        records.count() - young_count
    };
    for number in 0..CHAPTER_COUNT * EACH_COUNT {
        let age = if number % 97 == 0 {
            YOUNG_COUNT as u64 - 1
        } else {
            0
        };
        let chapter = (number / EACH_COUNT).saturating_sub(age);
        let began_at = UnixMillis((chapter << CHAPTER_MS_BITS) + random.between(0, 31));
        let gtid = Gtid::new(began_at, *random.bytes16().first_chunk().expect("shorter"));
        let mut record = record(number / 3 % 8);
        record.deliver();
        let before = compressed_count(&records);
        assert!(records.insert(gtid, record.clone()));
        assert!(compressed_count(&records) - before <= PIECE_COUNT);
        model.insert(gtid, record);
    }
    assert!(compressed_count(&records) as u64 > 4 * EACH_COUNT);
    assert!(records.all().eq(model.iter().map(owned)));
    for (gtid, record) in &model {
        assert_eq!(records.get(*gtid).as_deref(), Some(record));
    }
}
