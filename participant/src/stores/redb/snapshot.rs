//! Snapshot reads of committed rows, from an open store or from the file of a stopped process.

use std::ops::Bound::{self, Excluded, Included, Unbounded};
use std::sync::Arc;

use ::redb::{Database, ReadTransaction, ReadableDatabase, ReadableTable, TableDefinition, TableError};
use bytes::Bytes;
use synod_proto::ids::{BranchId, ClusterId, Gtid, ResourceId, UnixMillis};
use synod_proto::limits::MIN_SET_BACK_MS;

use super::format::{
    self, FORMAT, IDENTITY, MARKER, NAME_CLUSTER_ID, NAME_FORMAT, NAME_RESOURCE, NAME_WATERMARK,
    OutcomeMarker, PREPARED, PreparedRow,
};
use crate::resource::{BranchState, InDoubtBranch, ResourceError, ResourceIdentity, Watermark};

type ReadTable = ::redb::ReadOnlyTable<&'static [u8], &'static [u8]>;

/// A key and its value.
pub type Row = (Bytes, Bytes);

/// Maximum number of rows returned by `scan`. Use `scan_page` to read more.
pub const MAX_SCAN_ROWS: usize = 65_536;

/// A point-in-time view of a store's committed rows. It neither sees nor blocks later commits. The pages it
/// references cannot be reused while it exists, so keep it short-lived.
///
/// Reads are synchronous, and are served from redb's cache or from the file.
#[derive(Clone)]
pub struct Snapshot {
    tx: Arc<ReadTransaction>,
    /// Keeps the database of a `RedbFile` open. Must be dropped after `tx`, because closing the database
    /// invalidates its reads.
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

pub(crate) fn corrupt(error: format::CorruptRow) -> ResourceError {
    ResourceError::Failed(Arc::new(error))
}

/// Returns the smallest key above all keys that start with `prefix`, or `None` if there is none.
fn prefix_end(prefix: &[u8]) -> Option<Vec<u8>> {
    let kept = prefix.iter().rposition(|byte| *byte != 0xff)?;
    let mut end = prefix[..=kept].to_vec();
    end[kept] += 1;
    Some(end)
}

/// Returns the range of keys that start with `prefix` and sort after `after`.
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

    /// Begins a snapshot that keeps its database open.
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

    /// Returns the value of a row, or `None` if it does not exist.
    ///
    /// # Errors
    /// Fails if the file cannot be read, or the table does not have byte keys and byte values.
    pub fn get(&self, table: &str, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, ResourceError> {
        let Some(table) = self.open(table)? else {
            return Ok(None);
        };
        Ok(table
            .get(key.as_ref())
            .map_err(failed)?
            .map(|value| Bytes::copy_from_slice(value.value())))
    }

    /// Like [`get`](Self::get), for a number stored with `put_u64`.
    ///
    /// # Errors
    /// Same as `get`. Also fails if the value is not 8 bytes long.
    pub fn get_u64(&self, table: &str, key: impl AsRef<[u8]>) -> Result<Option<u64>, ResourceError> {
        to_u64(table, self.get(table, key)?)
    }

    /// Returns all rows whose key starts with `prefix`, in key order. An empty prefix reads the whole table.
    ///
    /// # Errors
    /// Same as [`get`](Self::get). Also fails if more than [`MAX_SCAN_ROWS`] rows match.
    pub fn scan(&self, table: &str, prefix: impl AsRef<[u8]>) -> Result<Vec<Row>, ResourceError> {
        let rows = self.scan_page(table, prefix, None, MAX_SCAN_ROWS + 1)?;
        check_scan_limit(table, rows)
    }

    /// Returns up to `max_count` rows whose key starts with `prefix` and sorts after `after`, in key order.
    ///
    /// # Errors
    /// Same as [`get`](Self::get).
    pub fn scan_page(
        &self,
        table: &str,
        prefix: impl AsRef<[u8]>,
        after: Option<&[u8]>,
        max_count: usize,
    ) -> Result<Vec<Row>, ResourceError> {
        self.rows(table, prefix.as_ref(), after)?
            .take(max_count)
            .collect()
    }

    /// Returns an iterator over the rows in a range, for merging.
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

    /// Returns the database's identity.
    ///
    /// # Errors
    /// Fails if the file cannot be read or was never initialized by a resource manager.
    pub fn identity(&self) -> Result<ResourceIdentity, ResourceError> {
        self.try_identity()?.ok_or_else(|| {
            ResourceError::Invalid(
                "the database has no identity: it was never opened as a resource manager".into(),
            )
        })
    }

    /// Returns the identity, or `None` for a new database.
    pub(super) fn try_identity(&self) -> Result<Option<ResourceIdentity>, ResourceError> {
        let table = match self.tx.open_table(IDENTITY) {
            Ok(table) => table,
            Err(TableError::TableDoesNotExist(_)) => return Ok(None),
            Err(error) => return Err(failed(error)),
        };
        let Some(version) = table.get(NAME_FORMAT).map_err(failed)? else {
            return Ok(None);
        };
        let version = u32::from_be_bytes(format::array(NAME_FORMAT, version.value()).map_err(corrupt)?);
        if version != FORMAT {
            let advice = if version > FORMAT {
                "upgrade the application"
            } else {
                "finish its branches and messages with the version that wrote it, then start with a \
                 new file"
            };
            return Err(ResourceError::Invalid(format!(
                "the database has format {version}, but this build supports only format {FORMAT}; \
                 {advice}"
            )));
        }
        let id = |name| match table.get(name).map_err(failed)? {
            Some(value) => format::array::<16>(name, value.value())
                .map(Some)
                .map_err(corrupt),
            None => Ok(None),
        };
        let resource = id(NAME_RESOURCE)?
            .ok_or_else(|| ResourceError::Invalid("the database's resource id is missing".into()))?;
        Ok(Some(ResourceIdentity {
            resource: ResourceId(resource),
            cluster_id: id(NAME_CLUSTER_ID)?.map(ClusterId),
        }))
    }

    /// Returns the watermark, or 0 if none is set.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    #[cfg(feature = "simulation")]
    #[doc(hidden)]
    pub fn watermark(&self) -> Result<UnixMillis, ResourceError> {
        self.read_watermark()
    }

    pub(super) fn read_watermark(&self) -> Result<UnixMillis, ResourceError> {
        let table = self.tx.open_table(IDENTITY).map_err(failed)?;
        let value = table.get(NAME_WATERMARK).map_err(failed)?;
        let up_to = value.map(|value| format::array(NAME_WATERMARK, value.value()));
        let up_to = up_to.transpose().map_err(corrupt)?;
        Ok(UnixMillis(up_to.map_or(0, u64::from_be_bytes)))
    }

    /// Returns all prepared branches whose outcome has not been applied, sorted by id.
    ///
    /// # Errors
    /// Fails if the file cannot be read or a row is corrupt. Never returns a partial list.
    pub fn in_doubt(&self) -> Result<Vec<InDoubtBranch>, ResourceError> {
        let rows = self.prepared()?.into_iter();
        Ok(rows
            .map(|row| InDoubtBranch {
                context: row.context,
                prepared_at: Some(row.prepared_at),
            })
            .collect())
    }

    pub(super) fn prepared(&self) -> Result<Vec<PreparedRow>, ResourceError> {
        let table = self.tx.open_table(PREPARED).map_err(failed)?;
        let rows = table.iter().map_err(failed)?;
        rows.map(|row| {
            let (_, value) = row.map_err(failed)?;
            PreparedRow::decode(value.value()).map_err(corrupt)
        })
        .collect()
    }

    /// Returns the stored state of a branch: prepared, committed, aborted or unknown.
    ///
    /// # Errors
    /// Fails if the file cannot be read or a row is corrupt.
    pub fn status(&self, branch: &BranchId) -> Result<BranchState, ResourceError> {
        let key = format::branch_key(branch);
        let prepared = self.tx.open_table(PREPARED).map_err(failed)?;
        if prepared.get(&key[..]).map_err(failed)?.is_some() {
            return Ok(BranchState::Prepared);
        }
        let markers = self.tx.open_table(MARKER).map_err(failed)?;
        match markers.get(&key[..]).map_err(failed)? {
            None => Ok(BranchState::Unknown),
            Some(marker) => Ok(match OutcomeMarker::decode(marker.value()).map_err(corrupt)? {
                OutcomeMarker::Committed { .. } => BranchState::Committed,
                OutcomeMarker::Aborted { .. } => BranchState::Aborted,
            }),
        }
    }

    /// Returns the committed branches of the given transactions.
    pub(super) fn committed(&self, gtids: &[Gtid]) -> Result<Vec<BranchId>, ResourceError> {
        let markers = self.tx.open_table(MARKER).map_err(failed)?;
        let mut committed = Vec::new();
        for gtid in gtids {
            let prefix = gtid.to_bytes();
            let (start, end) = prefix_range(&prefix, None);
            let end = end.as_deref().map_or(Unbounded, Excluded);
            for row in markers.range::<&[u8]>((start, end)).map_err(failed)? {
                let (key, marker) = row.map_err(failed)?;
                if let OutcomeMarker::Committed { .. } =
                    OutcomeMarker::decode(marker.value()).map_err(corrupt)?
                {
                    committed.push(format::parse_branch_key("synod:marker", key.value()).map_err(corrupt)?);
                }
            }
        }
        Ok(committed)
    }

    /// Returns the begin of the latest transaction up to this time that has a commit marker, or 0.
    pub(super) fn latest_commit(&self, up_to: UnixMillis) -> Result<UnixMillis, ResourceError> {
        let markers = self.tx.open_table(MARKER).map_err(failed)?;
        let end = format::watermark_key(up_to.plus(1));
        for row in markers.range::<&[u8]>(..&end[..]).map_err(failed)?.rev() {
            let (key, marker) = row.map_err(failed)?;
            if let OutcomeMarker::Committed { .. } = OutcomeMarker::decode(marker.value()).map_err(corrupt)? {
                let branch = format::parse_branch_key("synod:marker", key.value()).map_err(corrupt)?;
                return Ok(branch.gtid.began_at());
            }
        }
        Ok(UnixMillis(0))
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

pub(super) fn check_scan_limit(table: &str, rows: Vec<Row>) -> Result<Vec<Row>, ResourceError> {
    if rows.len() > MAX_SCAN_ROWS {
        let text = format!("more than {MAX_SCAN_ROWS} rows of `{table}` match; use scan_page");
        return Err(ResourceError::Invalid(text));
    }
    Ok(rows)
}

/// Returns the new watermark after receiving one from the coordinator. It never decreases, unless an operator
/// has set the coordinator's time back.
pub(super) fn next_watermark(current: UnixMillis, received: UnixMillis) -> UnixMillis {
    match received.plus(MIN_SET_BACK_MS) <= current {
        true => received,
        false => current.max(received),
    }
}

/// Returns whether the transaction is listed as unfinished, in which case its markers must be kept.
pub(super) fn is_unfinished(watermark: &Watermark, gtid: Gtid) -> bool {
    watermark.unfinished.contains(&gtid)
}

pub(super) fn to_u64(table: &str, value: Option<Bytes>) -> Result<Option<u64>, ResourceError> {
    let Some(value) = value else { return Ok(None) };
    match <[u8; 8]>::try_from(&value[..]) {
        Ok(bytes) => Ok(Some(u64::from_be_bytes(bytes))),
        Err(_) => Err(ResourceError::Invalid(format!(
            "a value of `{table}` has {} bytes, not 8",
            value.len()
        ))),
    }
}
