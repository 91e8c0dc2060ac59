//! Reads committed rows: from the open store, or from the file of a process that has ended.

use std::ops::Bound::{self, Excluded, Included, Unbounded};
use std::sync::Arc;

use ::redb::{Database, ReadTransaction, ReadableDatabase, ReadableTable, TableDefinition, TableError};
use bytes::Bytes;
use synod_proto::ids::{BranchId, Gtid, Lineage, ResourceId, UnixMillis};
use synod_proto::limits::SET_BACK_MS_MIN;

use super::format::{
    self, FORMAT, IDENTITY, MARKER, Marker, NAME_FORMAT, NAME_LINEAGE, NAME_RESOURCE, NAME_WATERMARK,
    PREPARED, PreparedRow,
};
use super::transaction::to_u64;
use crate::resource::{BranchState, Identity, InDoubtBranch, ResourceError, Watermark};

type ReadTable = ::redb::ReadOnlyTable<&'static [u8], &'static [u8]>;

/// A row: its key and its value.
pub type Row = (Bytes, Bytes);

/// The most rows that one `scan` returns; `scan_page` reads on.
pub const SCAN_ROWS_MAX: usize = 65_536;

/// The committed state of a store at one instant. Later commits do not show in it, and it blocks none; but
/// the pages that it sees cannot be reused while it lives, so do not keep it.
///
/// Reading is synchronous: from redb's cache, or with a read of the file.
#[derive(Clone)]
pub struct Snapshot {
    tx: Arc<ReadTransaction>,
    /// Set for the snapshot of a `RedbFile`: redb ends all reads with the database, so this is dropped after `tx`.
    _database: Option<Arc<Database>>,
}

impl std::fmt::Debug for Snapshot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Snapshot")
    }
}

pub(crate) fn failed(error: impl Into<::redb::Error>) -> ResourceError {
    ResourceError::Failed(Arc::new(error.into()))
}

pub(crate) fn damaged(error: format::DamagedRow) -> ResourceError {
    ResourceError::Failed(Arc::new(error))
}

/// The first key that does not begin with `prefix`; `None` when there is none.
fn prefix_end(prefix: &[u8]) -> Option<Vec<u8>> {
    let kept = prefix.iter().rposition(|byte| *byte != 0xff)?;
    let mut end = prefix[..=kept].to_vec();
    end[kept] += 1;
    Some(end)
}

/// The range of the keys that begin with `prefix` and come after `after`.
pub(super) fn prefix_range<'a>(
    prefix: &'a [u8],
    after: Option<&'a [u8]>,
) -> (Bound<&'a [u8]>, Option<Vec<u8>>) {
    let start = match after {
        Some(after) if after >= prefix => Excluded(after),
        _ => Included(prefix),
    };
    (start, prefix_end(prefix))
}

impl Snapshot {
    pub(super) fn begin(database: &impl ReadableDatabase) -> Result<Self, ResourceError> {
        Ok(Self {
            tx: Arc::new(database.begin_read().map_err(failed)?),
            _database: None,
        })
    }

    /// A snapshot that keeps its database open.
    pub(super) fn begin_owning(database: Arc<Database>) -> Result<Self, ResourceError> {
        let tx = Self::begin(&*database)?.tx;
        Ok(Self {
            tx,
            _database: Some(database),
        })
    }

    pub(super) fn tx(&self) -> &ReadTransaction {
        &self.tx
    }

    /// The value of a row, or `None`.
    ///
    /// # Errors
    /// The file cannot be read; the table is not one of byte keys and byte values.
    pub fn get(&self, table: &str, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, ResourceError> {
        let Some(table) = self.open(table)? else {
            return Ok(None);
        };
        Ok(table
            .get(key.as_ref())
            .map_err(failed)?
            .map(|value| Bytes::copy_from_slice(value.value())))
    }

    /// [`get`](Self::get) of a number that a transaction stored with `put_u64`.
    ///
    /// # Errors
    /// The value is not of 8 bytes; else as for `get`.
    pub fn get_u64(&self, table: &str, key: impl AsRef<[u8]>) -> Result<Option<u64>, ResourceError> {
        to_u64(table, self.get(table, key)?)
    }

    /// All rows of which the key begins with `prefix`, in the order of their keys. An empty prefix reads the table.
    ///
    /// # Errors
    /// More than [`SCAN_ROWS_MAX`] rows; else as for [`get`](Self::get).
    pub fn scan(&self, table: &str, prefix: impl AsRef<[u8]>) -> Result<Vec<Row>, ResourceError> {
        let rows = self.scan_page(table, prefix, None, SCAN_ROWS_MAX + 1)?;
        if rows.len() > SCAN_ROWS_MAX {
            Err(too_many_rows(table))
        } else {
            Ok(rows)
        }
    }

    /// Up to `count_max` rows of which the key begins with `prefix` and comes after `after`, in the order of
    /// their keys.
    ///
    /// # Errors
    /// As for [`get`](Self::get).
    pub fn scan_page(
        &self,
        table: &str,
        prefix: impl AsRef<[u8]>,
        after: Option<&[u8]>,
        count_max: usize,
    ) -> Result<Vec<Row>, ResourceError> {
        self.rows(table, prefix.as_ref(), after)?
            .take(count_max)
            .collect()
    }

    /// An iterator over the rows of a range, for merging.
    pub(super) fn rows(
        &self,
        table: &str,
        prefix: &[u8],
        after: Option<&[u8]>,
    ) -> Result<impl Iterator<Item = Result<Row, ResourceError>> + use<>, ResourceError> {
        let (start, end) = prefix_range(prefix, after);
        let end = end.as_deref().map_or(Unbounded, Excluded);
        let range = match self.open(table)? {
            None => None,
            Some(table) => Some(table.range::<&[u8]>((start, end)).map_err(failed)?),
        };
        Ok(range.into_iter().flatten().map(|row| {
            let (key, value) = row.map_err(failed)?;
            Ok((
                Bytes::copy_from_slice(key.value()),
                Bytes::copy_from_slice(value.value()),
            ))
        }))
    }

    /// The database's identity.
    ///
    /// # Errors
    /// The file cannot be read, or no resource manager ever opened it.
    pub fn identity(&self) -> Result<Identity, ResourceError> {
        self.try_identity()?.ok_or_else(|| {
            ResourceError::Invalid(
                "the database holds no identity: it was never opened as a resource manager".into(),
            )
        })
    }

    /// `None` for a new database.
    pub(super) fn try_identity(&self) -> Result<Option<Identity>, ResourceError> {
        let table = match self.tx.open_table(IDENTITY) {
            Ok(table) => table,
            Err(TableError::TableDoesNotExist(_)) => return Ok(None),
            Err(error) => return Err(failed(error)),
        };
        let Some(version) = table.get(NAME_FORMAT).map_err(failed)? else {
            return Ok(None);
        };
        let version = u32::from_be_bytes(format::array(NAME_FORMAT, version.value()).map_err(damaged)?);
        if version != FORMAT {
            let what_to_do = if version > FORMAT {
                "upgrade the program"
            } else {
                "finish its branches and messages with the version that wrote it, and begin with a new file"
            };
            return Err(ResourceError::Invalid(format!(
                "the database has format {version}, and this program knows {FORMAT} only: {what_to_do}"
            )));
        }
        let id = |name| match table.get(name).map_err(failed)? {
            Some(value) => format::array::<16>(name, value.value())
                .map(Some)
                .map_err(damaged),
            None => Ok(None),
        };
        let resource = id(NAME_RESOURCE)?
            .ok_or_else(|| ResourceError::Invalid("the database's resource id is missing".into()))?;
        Ok(Some(Identity {
            resource: ResourceId(resource),
            lineage: id(NAME_LINEAGE)?.map(Lineage),
        }))
    }

    /// The watermark; 0 when none was set.
    ///
    /// # Errors
    /// The file cannot be read.
    #[cfg(feature = "simulation")]
    #[doc(hidden)]
    pub fn watermark(&self) -> Result<UnixMillis, ResourceError> {
        self.read_watermark()
    }

    pub(super) fn read_watermark(&self) -> Result<UnixMillis, ResourceError> {
        let table = self.tx.open_table(IDENTITY).map_err(failed)?;
        let value = table.get(NAME_WATERMARK).map_err(failed)?;
        let up_to = value.map(|value| format::array(NAME_WATERMARK, value.value()));
        let up_to = up_to.transpose().map_err(damaged)?;
        Ok(UnixMillis(up_to.map_or(0, u64::from_be_bytes)))
    }

    /// Every prepared branch whose outcome was not applied yet, in the order of their ids.
    ///
    /// # Errors
    /// The file cannot be read, or a row is damaged: never a partial list.
    pub fn in_doubt(&self) -> Result<Vec<InDoubtBranch>, ResourceError> {
        let rows = self.prepared()?.into_iter();
        Ok(rows
            .map(|row| InDoubtBranch {
                context: row.context,
                prepared_at: Some(row.prepared_at),
                proof: 0,
            })
            .collect())
    }

    pub(super) fn prepared(&self) -> Result<Vec<PreparedRow>, ResourceError> {
        let table = self.tx.open_table(PREPARED).map_err(failed)?;
        let rows = table.iter().map_err(failed)?;
        rows.map(|row| {
            let (_, value) = row.map_err(failed)?;
            PreparedRow::decode(value.value()).map_err(damaged)
        })
        .collect()
    }

    /// What the rows prove of a branch: prepared, committed, aborted, or nothing.
    ///
    /// # Errors
    /// The file cannot be read, or a row is damaged.
    pub fn status(&self, branch: &BranchId) -> Result<BranchState, ResourceError> {
        let key = format::branch_key(branch);
        let prepared = self.tx.open_table(PREPARED).map_err(failed)?;
        if prepared.get(&key[..]).map_err(failed)?.is_some() {
            return Ok(BranchState::Prepared);
        }
        let markers = self.tx.open_table(MARKER).map_err(failed)?;
        match markers.get(&key[..]).map_err(failed)? {
            None => Ok(BranchState::Unknown),
            Some(marker) => Ok(match Marker::decode(marker.value()).map_err(damaged)? {
                Marker::Committed { .. } => BranchState::Committed,
                Marker::Aborted { .. } => BranchState::Aborted,
            }),
        }
    }

    /// The branches of these transactions that have committed.
    pub(super) fn committed(&self, gtids: &[Gtid]) -> Result<Vec<BranchId>, ResourceError> {
        let markers = self.tx.open_table(MARKER).map_err(failed)?;
        let mut committed = Vec::new();
        for gtid in gtids {
            let prefix = gtid.to_bytes();
            let (start, end) = prefix_range(&prefix, None);
            let end = end.as_deref().map_or(Unbounded, Excluded);
            for row in markers.range::<&[u8]>((start, end)).map_err(failed)? {
                let (key, marker) = row.map_err(failed)?;
                if let Marker::Committed { .. } = Marker::decode(marker.value()).map_err(damaged)? {
                    committed.push(format::parse_branch_key("synod:marker", key.value()).map_err(damaged)?);
                }
            }
        }
        Ok(committed)
    }

    /// Checks that the table, if it exists, has byte keys and byte values.
    pub(super) fn check_table(&self, table: &str) -> Result<(), ResourceError> {
        self.open(table).map(|_| ())
    }

    fn open(&self, table: &str) -> Result<Option<ReadTable>, ResourceError> {
        match self.tx.open_table(TableDefinition::<&[u8], &[u8]>::new(table)) {
            Ok(table) => Ok(Some(table)),
            Err(TableError::TableDoesNotExist(_)) => Ok(None),
            Err(TableError::Storage(error)) => Err(failed(error)),
            Err(other) => Err(ResourceError::Invalid(other.to_string())),
        }
    }
}

pub(super) fn too_many_rows(table: &str) -> ResourceError {
    ResourceError::Invalid(format!(
        "`{table}` has more than {SCAN_ROWS_MAX} such rows: read them with scan_page"
    ))
}

/// The new watermark after the coordinator has told one. It only rises, unless an operator has set the coordinator's
/// time back.
pub(super) fn next_watermark(known: UnixMillis, told: UnixMillis) -> UnixMillis {
    match told.plus(SET_BACK_MS_MIN) <= known {
        true => told,
        false => known.max(told),
    }
}

/// Whether the transaction is listed as unfinished: then its marker rows must stay.
pub(super) fn is_unfinished(watermark: &Watermark, gtid: Gtid) -> bool {
    watermark.unfinished.contains(&gtid)
}
