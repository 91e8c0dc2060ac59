//! On-disk format of the redb store: its tables and row encodings.
//!
//! | table | key | value |
//! |---|---|---|
//! | `synod:identity` | a name | format version, resource id, cluster id, watermark, the file's path |
//! | `synod:prepared` | branch id (32 bytes) | [`PreparedRow`] |
//! | `synod:marker` | branch id | [`OutcomeMarker`]: proof of the branch's outcome |
//! | `synod:audit_log` | number | time and text of an audit record, and the messages that it deleted |
//! | `synod:acceptance` | kind, topic and consumer of a usage or of an accepted risk | none |
//! | `synod:counter` | a name | the next sequence number or audit record number |
//! | `synod:outbox*`, `synod:inbox*` | see [`outbox`](super::outbox) and [`inbox`](super::inbox) | undelivered messages and deduplication rows |
//! | any other name | user-defined | user-defined |
//!
//! Branch ids sort by gtid and gtids by begin time, so all branches below a watermark form one key range.

use ::redb::TableDefinition;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use synod_proto::codec;
use synod_proto::ids::{BranchId, CallId, ExecutionId, Gtid, UnixMillis};

use super::locks::LockKey;
use crate::resource::{BranchContext, ResourceError};

pub(crate) type ByteTable = TableDefinition<'static, &'static [u8], &'static [u8]>;

pub(super) const IDENTITY: TableDefinition<'static, &'static str, &'static [u8]> =
    TableDefinition::new("synod:identity");
pub(super) const PREPARED: ByteTable = TableDefinition::new("synod:prepared");
pub(super) const MARKER: ByteTable = TableDefinition::new("synod:marker");
pub(super) const ACCEPTANCES_NAME: &str = "synod:acceptance";
pub(super) const ACCEPTANCES: ByteTable = TableDefinition::new(ACCEPTANCES_NAME);

/// Table of the highest fencing token seen for each lock. See also
/// [`RESTORE_COUNT_KEY`](crate::stores::RESTORE_COUNT_KEY).
pub(super) const FENCE: &str = "synod:fence";
pub(super) const INTENTS: &str = "synod:step_intent";

/// Table names with this prefix are reserved for Synod.
pub(super) const RESERVED_PREFIX: &str = "synod:";

/// Version of the table layout and of the row types, which determine the encoding. Files with another version
/// are rejected, so a release that increments it must also convert files of the previous one.
pub(super) const FORMAT: u32 = 4;

pub(super) const NAME_FORMAT: &str = "format";
pub(super) const NAME_RESOURCE: &str = "resource";
pub(super) const NAME_CLUSTER_ID: &str = "cluster_id";
pub(super) const NAME_HOME: &str = "home";
pub(super) const NAME_WATERMARK: &str = "watermark";

const BRANCH_BYTES: usize = 32;

/// A write intent: the change that a branch makes to one key when it commits.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum WriteIntent {
    /// No change. The branch made a locking read and holds the lock until it finishes.
    Lock,
    /// Store this value.
    Put(Bytes),
    /// Remove the row.
    Delete,
}

impl WriteIntent {
    pub(super) fn byte_count(&self) -> usize {
        match self {
            Self::Put(value) => value.len(),
            Self::Lock | Self::Delete => 0,
        }
    }
}

/// Returns the total size of the rows written by `intents`.
pub(super) fn byte_count(intents: &[(LockKey, WriteIntent)]) -> usize {
    let rows = intents.iter();
    rows.map(|(key, intent)| key.key.len() + intent.byte_count())
        .sum()
}

/// A prepared branch: its context and its redo list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PreparedRow {
    pub(super) context: BranchContext,
    pub(super) prepared_at: UnixMillis,
    pub(super) intents: Vec<(LockKey, WriteIntent)>,
}

/// The recorded outcome of a finished branch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum OutcomeMarker {
    Committed { at: UnixMillis },
    Aborted { at: UnixMillis },
}

/// Error returned when a stored row cannot be decoded.
#[derive(Debug, thiserror::Error)]
#[error("a row of `{table}` is corrupt or from a newer version: {what}")]
pub(crate) struct CorruptRow {
    table: &'static str,
    what: &'static str,
}

impl CorruptRow {
    pub(crate) fn new(table: &'static str, what: &'static str) -> Self {
        Self { table, what }
    }
}

/// An error in reading or writing the tables. In the writer it is fatal: the store closes itself.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AccessError {
    #[error(transparent)]
    Redb(#[from] ::redb::Error),
    #[error(transparent)]
    Corrupt(#[from] CorruptRow),
}

impl From<AccessError> for ResourceError {
    fn from(error: AccessError) -> Self {
        Self::Failed(std::sync::Arc::new(error))
    }
}

macro_rules! from_redb {
    ($($error:ident),*) => {$(
        impl From<::redb::$error> for AccessError {
            fn from(error: ::redb::$error) -> Self {
                Self::Redb(error.into())
            }
        }
    )*};
}
from_redb!(StorageError, TableError, TransactionError, CommitError);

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

pub(super) fn parse_branch_key(table: &'static str, key: &[u8]) -> Result<BranchId, CorruptRow> {
    let corrupt = CorruptRow {
        table,
        what: "its key is not a branch id",
    };
    if key.len() != BRANCH_BYTES {
        return Err(corrupt);
    }
    let mut reader = key;
    let mut gtid = [0; 16];
    reader.copy_to_slice(&mut gtid);
    let Ok(gtid) = Gtid::from_bytes(gtid) else {
        return Err(corrupt);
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

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, CorruptRow> {
        let table = "synod:prepared";
        // redb verifies its checksums only during repair, not on each read, so the redo list has its own.
        match bytes.split_last_chunk() {
            Some((row, digest)) if u64::from_be_bytes(*digest) == fnv1a_64(row) => read_row(table, row),
            _ => Err(CorruptRow::new(table, "its digest does not match")),
        }
    }
}

impl OutcomeMarker {
    pub(super) fn decode(bytes: &[u8]) -> Result<Self, CorruptRow> {
        read_row("synod:marker", bytes)
    }
}

pub(crate) fn read_row<'a, T: Deserialize<'a>>(
    table: &'static str,
    bytes: &'a [u8],
) -> Result<T, CorruptRow> {
    codec::decode(bytes).map_err(|_| CorruptRow::new(table, "it cannot be decoded"))
}

pub(super) fn array<const N: usize>(name: &'static str, bytes: &[u8]) -> Result<[u8; N], CorruptRow> {
    bytes.try_into().map_err(|_| CorruptRow {
        table: "synod:identity",
        what: name,
    })
}

/// 64-bit FNV-1a (draft-eastlake-fnv). Detects accidental corruption but not tampering.
fn fnv1a_64(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use synod_proto::ids::ClusterId;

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
                cluster_id: ClusterId([3; 16]),
                deadline: UnixMillis(8),
            },
            prepared_at: UnixMillis(9),
            intents: vec![
                intent(b"ada", WriteIntent::Put(Bytes::from_static(b"5"))),
                intent(b"bob", WriteIntent::Delete),
                intent(b"", WriteIntent::Lock),
            ],
        }
    }

    /// T12: the row alone holds everything needed to recover the branch.
    #[test] // Covers T12.
    fn prepared_row_round_trips() {
        assert_eq!(PreparedRow::decode(&row().encode()).unwrap(), row());
    }

    #[test]
    fn corrupt_or_truncated_prepared_row_is_rejected() {
        let bytes = row().encode();
        for at in 0..bytes.len() {
            assert!(PreparedRow::decode(&bytes[..at]).is_err());
            for bit in 0..8 {
                let mut corrupt = bytes.to_vec();
                corrupt[at] ^= 1 << bit;
                assert!(PreparedRow::decode(&corrupt).is_err());
            }
        }
    }

    /// J9: increment `FORMAT` when these bytes change.
    #[test]
    fn row_encoding_is_stable() {
        let marker = OutcomeMarker::Aborted { at: UnixMillis(300) };
        assert_eq!(codec::encode(&marker)[..], [1, 0xac, 2]);
        assert_eq!(OutcomeMarker::decode(&[1, 0xac, 2]).unwrap(), marker);
        assert!(OutcomeMarker::decode(&[2, 0]).is_err() && OutcomeMarker::decode(&[1, 1, 1]).is_err());
        let digest = 18_218_561_774_166_832_786_u64.to_be_bytes();
        assert_eq!((FORMAT, row().encode().last_chunk()), (4, Some(&digest)));
    }

    proptest! {
        #[test]
        fn branch_keys_sort_by_begin_time_and_round_trip(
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
