//! Reads chapters in the form of former versions. Format 1 kept finished records whole.

use super::Chapter;
use crate::machine::record::{Record, Verdict};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use bytes::{Buf as _, Bytes};
use serde::Deserialize;
use synod_proto::codec;
use synod_proto::command::NamedBranch;
use synod_proto::ids::{CallId, ExecutionId, Gtid, ResourceId, UnixMillis};
use synod_proto::session::AbortCause;

/// How many bytes of a gtid all those of a chapter had in common.
const COMMON_BYTES: usize = 5;

#[derive(Deserialize)]
struct ChapterOfFormat1 {
    number: u64,
    young: BTreeMap<Gtid, (Record, Progress)>,
    _unfinished_count: usize,
    _has_aborted: bool,
    commits: Compressed,
    aborts: Compressed,
}

#[derive(Deserialize, PartialEq, Eq)]
enum Progress {
    Unfinished,
    Finished,
}

#[derive(Deserialize)]
struct Compressed {
    /// `length of the form u16 | the gtid's end | a Form` of each.
    bytes: Bytes,
    databases: Vec<ResourceId>,
}

/// The first number is how many milliseconds after the gtid's time the outcome was recorded.
#[derive(Deserialize)]
enum Form {
    Aborted(i64, AbortCause),
    /// With the number of read-only branches.
    Committed(i64, u32, Vec<(CallId, ExecutionId, u32, u64)>),
}

/// A later part of a checkpoint of format 1.
pub(in crate::machine) fn chapters(part: &[u8]) -> Result<Vec<Chapter>, codec::Error> {
    let former: Vec<ChapterOfFormat1> = codec::decode_all(part)?;
    former.into_iter().map(chapter).collect()
}

fn chapter(former: ChapterOfFormat1) -> Result<Chapter, codec::Error> {
    let mut records = BTreeMap::new();
    for (gtid, (mut record, progress)) in former.young {
        if progress == Progress::Finished {
            record.deliver();
        }
        records.insert(gtid, record);
    }
    let first = UnixMillis(former.number << super::CHAPTER_MS_BITS);
    for compressed in [former.commits, former.aborts] {
        compressed.read(Gtid::new(first, [0; 10]), &mut records)?;
    }
    Ok(Chapter::new(former.number).extended(records))
}

impl Compressed {
    fn read(mut self, first: Gtid, records: &mut BTreeMap<Gtid, Record>) -> Result<(), codec::Error> {
        let bad = |_| codec::Error::DeserializeBadEncoding;
        while !self.bytes.is_empty() {
            let length = usize::from(self.bytes.try_get_u16_le().map_err(bad)?);
            let mut gtid = first.to_bytes();
            self.bytes
                .try_copy_to_slice(&mut gtid[COMMON_BYTES..])
                .map_err(bad)?;
            let gtid = Gtid::from_bytes(gtid).map_err(|_| codec::Error::DeserializeBadEncoding)?;
            if self.bytes.len() < length {
                return Err(codec::Error::DeserializeUnexpectedEnd);
            }
            let form = codec::decode(&self.bytes.split_to(length))?;
            let (after, verdict) = match form {
                Form::Aborted(after, cause) => (after, Verdict::Aborted(cause)),
                Form::Committed(after, read_only_count, branches) => {
                    let branches = branches.into_iter().map(|(call, execution, database, proof)| {
                        let resource = self.databases.get(database as usize).copied();
                        Ok(NamedBranch {
                            call,
                            execution,
                            resource: resource.ok_or(codec::Error::DeserializeBadEncoding)?,
                            proof,
                        })
                    });
                    let verdict = Verdict::Committed {
                        branches: branches.collect::<Result<_, _>>()?,
                        read_only_count,
                        settled: BTreeSet::new(),
                    };
                    (after, verdict)
                }
            };
            let recorded_at = UnixMillis(gtid.began_at().0.wrapping_add_signed(after));
            let mut record = Record { verdict, recorded_at };
            record.deliver();
            records.insert(gtid, record);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::Records;
    use super::*;
    use alloc::vec;
    use synod_proto::session::{AbortKind, Answer};

    /// J9: a record of the former version answers as it did, compressed or not.
    #[test]
    fn j9_the_outcomes_of_format_1_are_read() {
        let gtid = |byte| Gtid::new(UnixMillis(1_700_000_000_007), [byte; 10]);
        let (call, execution, resource) = (CallId(3), ExecutionId(4), ResourceId([5; 16]));
        let named = NamedBranch {
            call,
            execution,
            resource,
            proof: 6,
        };
        let whole = Record {
            verdict: Verdict::Committed {
                branches: vec![named.clone()],
                read_only_count: 2,
                settled: BTreeSet::new(),
            },
            recorded_at: UnixMillis(1_700_000_000_017),
        };
        let cause = AbortCause::new(AbortKind::VotedAbort, "sold out").with_branch(call, execution);
        let compressed = |gtid: Gtid, form: Bytes| {
            let length = u16::try_from(form.len()).expect("short").to_le_bytes();
            Bytes::from([&length, &gtid.to_bytes()[COMMON_BYTES..], &form].concat())
        };
        let committed = (1_u32, 10_i64, 2_u32, vec![(call, execution, 0_u32, 6_u64)]);
        let [unfinished, finished] = [0_u32, 1];
        let part = codec::encode(&(
            gtid(0).began_at().0 >> super::super::CHAPTER_MS_BITS,
            BTreeMap::from([
                (gtid(1), (whole.clone(), unfinished)),
                (gtid(2), (whole.clone(), finished)),
            ]),
            (1_usize, true),
            (compressed(gtid(3), codec::encode(&committed)), vec![resource]),
            (
                compressed(gtid(4), codec::encode(&(0_u32, -3_i64, &cause))),
                Vec::<ResourceId>::new(),
            ),
        ));
        let mut records = Records::default();
        for chapter in chapters(&part).expect("is one") {
            records.restore(chapter).expect("is right");
        }
        assert_eq!((records.count(), records.unfinished_count()), (4, 1));
        assert_eq!(records.get(gtid(1)).as_deref(), Some(&whole));
        let mut delivered = whole;
        delivered.deliver();
        for finished in [gtid(2), gtid(3)] {
            let record = records.get(finished).expect("is there");
            assert_eq!(*record, delivered);
            assert_eq!(record.answer_for(call, execution), Answer::Committed);
            assert_eq!(record.answer_for(call, ExecutionId(5)), Answer::Aborted);
        }
        let aborted = records.get(gtid(4)).expect("is there");
        assert_eq!(aborted.verdict, Verdict::Aborted(cause));
        assert_eq!(aborted.recorded_at, UnixMillis(1_700_000_000_004));
    }
}
