extern crate std;

use super::super::record::{OutcomeRecord, RecordedOutcome};
use super::{BUCKET_MS_BITS, CHUNK_COUNT, OLD_COUNT, OutcomeTable, TimeBucket, YOUNG_COUNT, owned};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::hash::{Hash as _, Hasher as _};
use core::ops::Bound::Unbounded;
use std::hash::DefaultHasher;
use synod_proto::codec;
use synod_proto::command::BranchRef;
use synod_proto::ids::{CallId, ExecutionId, Gtid, ResourceId, UnixMillis};
use synod_proto::random::Random;
use synod_proto::session::{AbortCause, AbortKind};

/// Returns an abort, or a commit with unacknowledged branches.
fn record(at: u64) -> OutcomeRecord {
    let branch = |call| BranchRef {
        call: CallId(call),
        execution: ExecutionId(at),
        resource: ResourceId((u128::from(at) << 77 | u128::from(call)).to_be_bytes()),
    };
    let verdict = match at % 4 {
        0 if at.is_multiple_of(3) => RecordedOutcome::Aborted(AbortCause::new(AbortKind::Requested, "")),
        0 => {
            let cause = AbortCause::new(
                AbortKind::VotedAbort,
                ["sold out", "closed"][usize::from(at > 200)],
            );
            RecordedOutcome::Aborted(cause.with_branch(CallId(at), ExecutionId(!at)))
        }
        count => RecordedOutcome::Committed {
            branches: (1..=count).map(branch).collect(),
            read_only_count: u32::try_from(at % 7).expect("small"),
            settled: BTreeSet::new(),
        },
    };
    OutcomeRecord {
        verdict,
        recorded_at: UnixMillis(at),
    }
}

fn is_aborted(record: &OutcomeRecord) -> bool {
    matches!(record.verdict, RecordedOutcome::Aborted(_))
}

fn is_unfinished(record: &OutcomeRecord) -> bool {
    matches!(record.verdict, RecordedOutcome::Committed { .. })
}

/// Round-trips the records through a checkpoint.
fn read_back(records: &OutcomeTable) -> OutcomeTable {
    let mut read = OutcomeTable::default();
    for bucket in records.buckets() {
        let bucket = codec::decode(&codec::encode(bucket)).expect("the bucket decodes");
        read.restore(bucket).expect("buckets are in order");
    }
    read
}

fn hash(records: &OutcomeTable) -> u64 {
    let mut hasher = DefaultHasher::new();
    records.hash(&mut hasher);
    hasher.finish()
}

/// The buckets behave as one ordered map under any insertions, lookups and expiries.
#[test]
fn buckets_behave_as_one_map() {
    for seed in 0..50 {
        let mut random = Random::new(seed);
        let (mut records, mut model) = (OutcomeTable::default(), BTreeMap::<Gtid, OutcomeRecord>::new());
        let spread = [10, 1_000, 100_000][usize::try_from(random.between(0, 2)).expect("small")];
        for step in 0..400 {
            let at = UnixMillis(1_700_000_000_000 + random.between(0, spread));
            let byte = [0, 1, 0x5a, 0xff][usize::try_from(random.between(0, 3)).expect("small")];
            let gtid = Gtid::new(at, [byte; 10]);
            let unfinished = |model: &BTreeMap<Gtid, OutcomeRecord>| -> Vec<(Gtid, OutcomeRecord)> {
                let unfinished = model.iter().filter(|(_, record)| is_unfinished(record));
                unfinished.map(owned).collect()
            };
            match random.between(0, 15) {
                14 => records = read_back(&records),
                15 => {
                    let count = usize::try_from(random.between(1, 20)).expect("small");
                    let buckets = records.buckets.iter_mut();
                    buckets.for_each(|bucket| Arc::make_mut(bucket).sort_finished(count));
                }
                13 => records
                    .buckets
                    .iter_mut()
                    .for_each(|bucket| Arc::make_mut(bucket).sort()),
                0 => {
                    let gone = unfinished(&model);
                    let gone = gone
                        .into_iter()
                        .filter(|(gtid, _)| gtid.began_at().0 >> 8 < at.0 >> 8);
                    let kept = at.minus(random.between(0, spread));
                    let kept = if step % 2 == 0 { kept } else { UnixMillis(0) };
                    let is_kept = |gtid: &Gtid| gtid.began_at().0 >> 8 < kept.0.div_ceil(1 << 8);
                    let gone = gone.filter(|(gtid, _)| !is_kept(gtid));
                    let left = records.expire_below(at, kept).into_iter().flatten();
                    assert_eq!(left.collect::<Vec<_>>(), gone.collect::<Vec<_>>());
                    model.retain(|gtid: &Gtid, _| is_kept(gtid) || gtid.began_at().0 >> 8 >= at.0 >> 8);
                }
                1 => {
                    let cursor = (random.between(0, 3) > 0).then_some(gtid);
                    let is_above = |one: &Gtid| cursor.is_none_or(|after| *one > after);
                    let above = unfinished(&model).into_iter().filter(|(one, _)| is_above(one));
                    assert!(records.unfinished_above(cursor).map(owned).eq(above));
                    let below = unfinished(&model).into_iter().rev();
                    let below = below.filter(|(one, _)| cursor.is_none_or(|before| *one < before));
                    assert!(records.unfinished_below(cursor).map(owned).eq(below));
                    let below = model
                        .iter()
                        .rev()
                        .filter(|(one, _)| cursor.is_none_or(|before| **one < before))
                        .map(owned);
                    assert!(records.below(cursor).eq(below.clone()));
                    let aborted = below.filter(|(_, record)| is_aborted(record));
                    assert!(records.aborted_below(cursor).eq(aborted));
                }
                2 => assert_eq!(records.get(gtid).as_deref(), model.get(&gtid)),
                3 => {
                    // Some gtids from the model, possibly duplicated, and one that is usually unknown.
                    let mut gtids = Vec::from([gtid]);
                    for _ in 0..random.between(0, 3) {
                        let index = usize::try_from(random.between(0, model.len() as u64)).expect("small");
                        gtids.extend(model.keys().nth(index));
                    }
                    assert_eq!(
                        records.is_unfinished(gtid),
                        model.get(&gtid).is_some_and(is_unfinished)
                    );
                    let others = records.finish(&gtids);
                    gtids.retain(|gtid| {
                        let record = model.get_mut(gtid).filter(|record| is_unfinished(record));
                        record.map(OutcomeRecord::mark_delivered).is_none()
                    });
                    assert_eq!(others, gtids);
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
                        record.mark_delivered();
                    }
                    let is_new = records.insert(gtid, record.clone());
                    assert_eq!(is_new, !model.contains_key(&gtid));
                    model.entry(gtid).or_insert(record);
                }
            }
            assert_eq!(records.count(), model.len());
            assert_eq!(records.unfinished_count(), unfinished(&model).len());
            assert!(records.buckets.iter().all(|bucket| bucket.count() > 0));
            assert!(records.buckets.iter().is_sorted_by_key(|bucket| bucket.number));
        }
        // Another replica may have inserted the same records in a different order.
        let mut other = OutcomeTable::default();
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
        if let Some((gtid, _)) = records.unfinished_above(None).next() {
            other.finish(&[*gtid]);
            assert_ne!(records, other, "unfinished commits are part of the state");
        }
    }
}

/// Hash tables cost memory, so few records stay in them, even if transactions arrive or finish late.
#[test]
fn buckets_are_sorted_as_they_age() {
    const BUCKET_COUNT: u64 = OLD_COUNT as u64 + 50;
    const EACH_COUNT: u64 = 40;
    let mut random = Random::new(1);
    let (mut records, mut model) = (OutcomeTable::default(), BTreeMap::new());
    let mut waiting = Vec::new();
    for number in 0..BUCKET_COUNT * EACH_COUNT {
        let age = if number % 3 == 0 { random.between(0, 90) } else { 0 };
        let bucket = (number / EACH_COUNT).saturating_sub(age);
        let began_at = UnixMillis((bucket << BUCKET_MS_BITS) + random.between(0, 31));
        let gtid = Gtid::new(began_at, *random.bytes16().first_chunk().expect("shorter"));
        let mut record = record(number % 11);
        assert!(records.insert(gtid, record.clone()));
        record.mark_delivered();
        model.insert(gtid, record);
        waiting.push(gtid);
        if waiting.len() == 500 {
            records.finish(&core::mem::take(&mut waiting));
        }
    }
    records.finish(&waiting);
    for (age, bucket) in records.buckets.iter().rev().enumerate().skip(YOUNG_COUNT) {
        let max_count = if age < OLD_COUNT { bucket.count() / 5 } else { 0 };
        assert!(bucket.unsorted_count() <= max_count, "at age {age}");
    }
    assert!(records.all().eq(model.iter().map(owned)));
    for (gtid, record) in &model {
        assert_eq!(records.get(*gtid).as_deref(), Some(record));
        assert!(!records.insert(*gtid, record.clone()));
    }
}

/// Under load, no step sorts a whole bucket, and no record is lost between chunks, even a late one. A
/// checkpoint started between two chunks holds the state at that time.
#[test]
fn large_buckets_are_sorted_in_chunks() {
    const EACH_COUNT: u64 = 3 * CHUNK_COUNT as u64 + 7;
    let mut random = Random::new(1);
    let (mut records, mut model) = (OutcomeTable::default(), BTreeMap::new());
    let sorted_count = |records: &OutcomeTable| {
        let buckets = records.buckets.iter();
        records.count() - buckets.map(|bucket| bucket.unsorted_count()).sum::<usize>()
    };
    let mut cloned = None;
    for number in 0..(YOUNG_COUNT as u64 + 4) * EACH_COUNT {
        let age = if number % 97 == 0 {
            YOUNG_COUNT as u64 - 1
        } else {
            0
        };
        let bucket = (number / EACH_COUNT).saturating_sub(age);
        let began_at = UnixMillis((bucket << BUCKET_MS_BITS) + random.between(0, 31));
        let gtid = Gtid::new(began_at, *random.bytes16().first_chunk().expect("shorter"));
        let mut record = record(number / 3 % 8);
        let before = sorted_count(&records);
        assert!(records.insert(gtid, record.clone()));
        records.finish(&[gtid]);
        assert!(sorted_count(&records) - before <= CHUNK_COUNT);
        record.mark_delivered();
        model.insert(gtid, record);
        if sorted_count(&records) > 0 {
            cloned.get_or_insert_with(|| (records.clone(), model.clone()));
        }
    }
    assert!(sorted_count(&records) as u64 > 4 * EACH_COUNT);
    let mut aged = records.buckets.iter().rev().skip(YOUNG_COUNT);
    assert!(!aged.any(|bucket| bucket.unfinished.has_table()));
    for (records, model) in [cloned.expect("some were sorted"), (records, model)] {
        assert!(read_back(&records).all().eq(model.iter().map(owned)));
        for (gtid, record) in &model {
            assert_eq!(records.get(*gtid).as_deref(), Some(record));
        }
    }
}

/// If a client's clock stops while a database is unavailable, one bucket gets more unfinished commits than
/// its hash table holds.
#[test]
fn many_unfinished_commits_in_one_bucket_are_listed_in_order() {
    let mut random = Random::new(1);
    let mut records = OutcomeTable::default();
    let mut gtids = BTreeSet::new();
    for _ in 0..10_000 {
        let gtid = Gtid::new(UnixMillis(5), *random.bytes16().first_chunk().expect("shorter"));
        assert!(records.insert(gtid, record(1)));
        gtids.insert(gtid);
    }
    assert!((1..5_000).contains(&records.buckets[0].unsorted_count()));
    assert!(records.unfinished_above(None).map(|one| one.0).eq(&gtids));
    assert!(
        records
            .unfinished_below(None)
            .map(|one| one.0)
            .eq(gtids.iter().rev())
    );
}

/// J9: the checkpoint encoding of a time bucket is pinned.
#[test] // Covers J9.
fn the_encoding_of_a_time_bucket_is_pinned() {
    /// Records 1 to 5. Only record 1 is unfinished.
    const GOLDEN: &str = "\
        0701100000000000e0710181010101010101010001010110000000000000200000000000000000010100017b0c0025000002\
        0000000000000000004000000000000000000100000000000040000000000000000002120035000003000000000000000000\
        6000000000000000000100000000000060000000000000000002000000000000600000000000000000030600150000050000\
        00000000000000a00000000000000000014b0080820202020202020200bb0333440c791f9de110f9fa2ef800c0c303030303\
        03030329b903d17b86327d5842d9804112448c77538411600141450505050505050562b5031c2eabd9ac4a0e10000a000101\
        736f6c64206f75741d0101040404040404040400b7030400000000000000fbffffffffffffff";
    let numbered = |number: u8| {
        let mut record = record(number.into());
        if number > 1 {
            record.mark_delivered();
        }
        (Gtid::new(UnixMillis(7 << BUCKET_MS_BITS), [number; 10]), record)
    };
    let golden = hex::decode(GOLDEN).expect("valid hexadecimal");
    let bucket: TimeBucket = codec::decode(&golden).expect("a valid bucket");
    let records = bucket.records((Unbounded, Unbounded));
    assert!(records.into_iter().eq((1..=5).map(numbered)));
    let written = codec::encode(&TimeBucket::new(7).extended((1..=5).map(numbered)));
    assert_eq!(written, golden);
}
