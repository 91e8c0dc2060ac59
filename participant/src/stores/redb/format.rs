//! The format of the store's file: its tables, and the bytes of their rows.
//!
//! | table | key | value |
//! |---|---|---|
//! | `synod:identity` | a name | `format`, `resource`, `lineage`, `watermark` |
//! | `synod:prepared` | branch id (32 bytes) | [`PreparedRow`] |
//! | `synod:marker` | branch id | [`Marker`]: the proof of what happened to the branch |
//! | `synod:outbox_record` | number | what an operator did; the last number is in `synod:outbox_counter` |
//! | `synod:outbox*`, `synod:inbox*` | see [`outbox`](super::outbox) and [`inbox`](super::inbox) | messages on their way |
//! | any other name | the user's | the user's |
//!
//! Branch ids sort by gtid, and gtids by their begin, so that everything below a watermark is one range.

use ::redb::TableDefinition;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use synod_proto::codec;
use synod_proto::ids::{BranchId, CallId, ExecutionId, Gtid, UnixMillis};

use super::locks::LockKey;
use crate::resource::BranchContext;

pub(crate) type ByteTable = TableDefinition<'static, &'static [u8], &'static [u8]>;

pub(super) const IDENTITY: TableDefinition<'static, &'static str, &'static [u8]> =
    TableDefinition::new("synod:identity");
pub(super) const PREPARED: ByteTable = TableDefinition::new("synod:prepared");
pub(super) const MARKER: ByteTable = TableDefinition::new("synod:marker");

/// Table names under this prefix are Synod's own.
pub(super) const RESERVED_PREFIX: &str = "synod:";

/// The version of this layout and of the rows' types, from which their bytes are derived. Files of other versions are refused.
pub(super) const FORMAT: u32 = 1;

pub(super) const NAME_FORMAT: &str = "format";
pub(super) const NAME_RESOURCE: &str = "resource";
pub(super) const NAME_LINEAGE: &str = "lineage";
pub(super) const NAME_WATERMARK: &str = "watermark";

const BRANCH_BYTES: usize = 32;

/// What a branch does to one key when it commits.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Intent {
    /// Nothing. The branch has read the row under a lock and relies on it until its outcome.
    Lock,
    /// Store this value.
    Put(Bytes),
    /// Remove the row.
    Delete,
}

impl Intent {
    pub(super) fn byte_count(&self) -> usize {
        match self {
            Self::Put(value) => value.len(),
            Self::Lock | Self::Delete => 0,
        }
    }
}

/// The size of the rows that they write.
pub(super) fn byte_count(intents: &[(LockKey, Intent)]) -> usize {
    let rows = intents.iter();
    rows.map(|(key, intent)| key.key.len() + intent.byte_count())
        .sum()
}

/// A prepared branch: its context and its redo list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PreparedRow {
    pub(super) context: BranchContext,
    pub(super) prepared_at: UnixMillis,
    pub(super) intents: Vec<(LockKey, Intent)>,
}

/// What became of a branch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Marker {
    Committed { at: UnixMillis },
    Aborted { at: UnixMillis },
}

/// A row that this program did not write.
#[derive(Debug, thiserror::Error)]
#[error("the row of `{table}` is damaged or of a newer version: {what}")]
pub(crate) struct DamagedRow {
    table: &'static str,
    what: &'static str,
}

impl DamagedRow {
    pub(crate) fn new(table: &'static str, what: &'static str) -> Self {
        Self { table, what }
    }
}

pub(super) fn branch_key(branch: &BranchId) -> [u8; BRANCH_BYTES] {
    let mut key = [0; BRANCH_BYTES];
    key[..16].copy_from_slice(&branch.gtid.to_bytes());
    key[16..24].copy_from_slice(&branch.call.0.to_be_bytes());
    key[24..].copy_from_slice(&branch.execution.0.to_be_bytes());
    key
}

/// Every branch of a transaction that began before `watermark` has a key below this one.
pub(super) fn watermark_key(watermark: UnixMillis) -> [u8; 6] {
    let mut key = [0; 6];
    key.copy_from_slice(&watermark.0.min(0xffff_ffff_ffff).to_be_bytes()[2..]);
    key
}

pub(super) fn parse_branch_key(table: &'static str, key: &[u8]) -> Result<BranchId, DamagedRow> {
    let damaged = DamagedRow {
        table,
        what: "its key is not a branch id",
    };
    if key.len() != BRANCH_BYTES {
        return Err(damaged);
    }
    let mut reader = key;
    let mut gtid = [0; 16];
    reader.copy_to_slice(&mut gtid);
    let Ok(gtid) = Gtid::from_bytes(gtid) else {
        return Err(damaged);
    };
    Ok(BranchId {
        gtid,
        call: CallId(reader.get_u64()),
        execution: ExecutionId(reader.get_u64()),
    })
}

impl PreparedRow {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(256);
        codec::append(self, &mut out);
        let digest = fnv1a_64(&out);
        out.put_u64(digest);
        out.freeze()
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, DamagedRow> {
        let table = "synod:prepared";
        // redb verifies its checksums when it repairs a file, not at each read, so a redo list has its own.
        match bytes.split_last_chunk() {
            Some((row, digest)) if u64::from_be_bytes(*digest) == fnv1a_64(row) => read_row(table, row),
            _ => Err(DamagedRow::new(table, "its digest does not match")),
        }
    }
}

impl Marker {
    pub(super) fn decode(bytes: &[u8]) -> Result<Self, DamagedRow> {
        read_row("synod:marker", bytes)
    }
}

pub(crate) fn read_row<'a, T: Deserialize<'a>>(
    table: &'static str,
    bytes: &'a [u8],
) -> Result<T, DamagedRow> {
    codec::decode(bytes).map_err(|_| DamagedRow::new(table, "it is no such row"))
}

pub(super) fn array<const N: usize>(name: &'static str, bytes: &[u8]) -> Result<[u8; N], DamagedRow> {
    bytes.try_into().map_err(|_| DamagedRow {
        table: "synod:identity",
        what: name,
    })
}

/// FNV-1a, 64 bits (draft-eastlake-fnv): enough to notice damage, but no protection against an attacker.
fn fnv1a_64(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use synod_proto::ids::Lineage;

    fn row() -> PreparedRow {
        let intent = |key: &'static [u8], intent| {
            let (table, key) = ("wallets".into(), Bytes::from_static(key));
            (LockKey { table, key }, intent)
        };
        PreparedRow {
            context: BranchContext {
                branch: BranchId {
                    gtid: Gtid::new(UnixMillis(7), [9; 10]),
                    call: CallId(1),
                    execution: ExecutionId(u64::MAX),
                },
                lineage: Lineage([3; 16]),
                deadline: UnixMillis(8),
            },
            prepared_at: UnixMillis(9),
            intents: vec![
                intent(b"ada", Intent::Put(Bytes::from_static(b"5"))),
                intent(b"bob", Intent::Delete),
                intent(b"", Intent::Lock),
            ],
        }
    }

    /// T12: the row alone tells everything that it takes to resolve the branch.
    #[test]
    fn a_prepared_row_reads_back_as_it_was_written() {
        assert_eq!(PreparedRow::decode(&row().encode()).unwrap(), row());
    }

    #[test]
    fn no_damaged_or_cut_row_is_taken_for_a_redo_list() {
        let bytes = row().encode();
        for at in 0..bytes.len() {
            assert!(PreparedRow::decode(&bytes[..at]).is_err());
            for bit in 0..8 {
                let mut damaged = bytes.to_vec();
                damaged[at] ^= 1 << bit;
                assert!(PreparedRow::decode(&damaged).is_err());
            }
        }
    }

    /// J9: whoever changes these bytes counts up `FORMAT`.
    #[test]
    fn the_rows_are_pinned() {
        let marker = Marker::Aborted { at: UnixMillis(300) };
        assert_eq!(codec::encode(&marker)[..], [1, 0xac, 2]);
        assert_eq!(Marker::decode(&[1, 0xac, 2]).unwrap(), marker);
        assert!(Marker::decode(&[2, 0]).is_err() && Marker::decode(&[1, 1, 1]).is_err());
        let digest = 18_218_561_774_166_832_786_u64.to_be_bytes();
        assert_eq!((FORMAT, row().encode().last_chunk()), (1, Some(&digest)));
    }

    proptest! {
        #[test]
        fn branch_keys_sort_by_begin_and_read_back(
            a in any::<u32>(), b in any::<u32>(), call in any::<u64>(), execution in any::<u64>(),
        ) {
            let id = |millis: u32| BranchId {
                gtid: Gtid::new(UnixMillis(millis.into()), [0xff; 10]),
                call: CallId(call),
                execution: ExecutionId(execution),
            };
            prop_assert_eq!(parse_branch_key("t", &branch_key(&id(a))).unwrap(), id(a));
            prop_assert_eq!(branch_key(&id(a))[..] < watermark_key(UnixMillis(b.into()))[..], a < b);
        }
    }
}
