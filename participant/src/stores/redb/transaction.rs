//! The redb transaction handle passed to user code: snapshot reads, and writes buffered in memory under row
//! locks until prepare.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::Peekable;
use std::sync::Arc;

use bytes::Bytes;

use super::format::{RESERVED_PREFIX, WriteIntent};
use super::locks::{LockKey, LockOwner};
use super::snapshot::{MAX_SCAN_ROWS, Row, Snapshot, check_scan_limit, prefix_range, to_u64};
use super::{MAX_KEY_BYTES, MAX_TABLE_BYTES, MAX_VALUE_BYTES, RedbInner};
use crate::resource::{BranchContext, ResourceError};

/// The local transaction of a branch on a [`RedbDatabase`](super::RedbDatabase). Rolls back when dropped. See
/// the [module documentation](super) for its isolation guarantees.
///
/// Any write or lock error immediately rolls back the whole transaction, so a partial update cannot commit.
/// Later calls return [`ResourceError::RolledBack`].
pub struct RedbTransaction {
    pub(super) store: Arc<RedbInner>,
    pub(super) owner: LockOwner,
    pub(super) branch: Option<BranchContext>,
    /// The locked keys and the pending write for each.
    pub(super) intents: BTreeMap<LockKey, WriteIntent>,
    pub(super) byte_count: usize,
    /// The snapshot for plain reads, taken at the first one.
    pub(super) snapshot: Option<Snapshot>,
    /// The read set. Its keys must be unchanged if they are locked later.
    pub(super) read_keys: BTreeSet<LockKey>,
    pub(super) read_prefixes: BTreeSet<LockKey>,
    pub(super) checked_tables: BTreeSet<Arc<str>>,
    /// The error that rolled the transaction back.
    pub(super) ended: Option<String>,
    pub(super) is_submitted: bool,
    /// Set for a read-only route.
    pub(super) rejects_locks: bool,
}

/// Result of an [`insert`](RedbTransaction::insert). It must be checked, or a repeated request would be
/// applied twice:
/// ```compile_fail
/// #![deny(unused_must_use)]
/// # use synod::{resource::ResourceError, stores::redb::RedbTransaction};
/// async fn book(tx: &mut RedbTransaction) -> Result<(), ResourceError> {
///     tx.insert("book", "transfer-1", "5 cents").await?; // The row may already exist.
///     tx.put("accounts", "ada", "95 cents").await
/// }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use = "the row may already exist, in which case nothing was written"]
pub enum InsertResult {
    /// The row did not exist and was inserted.
    Inserted,
    /// The row already existed and was left unchanged.
    AlreadyExists,
}

impl std::fmt::Debug for RedbTransaction {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RedbTransaction")
            .field("branch", &self.branch)
            .field("intents", &self.intents.len())
            .field("ended", &self.ended)
            .finish_non_exhaustive()
    }
}

impl RedbTransaction {
    pub(super) fn begin(store: Arc<RedbInner>, branch: Option<BranchContext>) -> Result<Self, ResourceError> {
        let owner = store
            .core
            .state()
            .begin(branch.as_ref().map(|context| context.branch))?;
        Ok(Self {
            store,
            owner,
            branch,
            intents: BTreeMap::new(),
            byte_count: 0,
            snapshot: None,
            read_keys: BTreeSet::new(),
            read_prefixes: BTreeSet::new(),
            checked_tables: BTreeSet::new(),
            ended: None,
            is_submitted: false,
            rejects_locks: false,
        })
    }

    /// Reads a row from this transaction's snapshot or its own writes. Takes no lock, so other transactions
    /// can change the row at any time. If they do and this transaction later locks the row, it fails with
    /// [`Conflict`](ResourceError::Conflict). Use [`get_for_update`](Self::get_for_update) for rows that will
    /// be written.
    ///
    /// # Errors
    /// Fails if the transaction was already rolled back or the file cannot be read.
    pub async fn get(&mut self, table: &str, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, ResourceError> {
        self.check_open()?;
        let key = lock_key(table, key.as_ref())?;
        match self.intents.get(&key) {
            Some(WriteIntent::Put(value)) => Ok(Some(value.clone())),
            Some(WriteIntent::Delete) => Ok(None),
            // The row is locked, so its latest value cannot change.
            Some(WriteIntent::Lock) => self.core().snapshot()?.get(table, &key.key),
            None => {
                let value = self.snapshot()?.get(table, &key.key)?;
                self.read_keys.insert(key);
                Ok(value)
            }
        }
    }

    /// Locks a row, which need not exist, and reads its latest committed value. No other transaction can
    /// change or lock it until this one commits or rolls back.
    ///
    /// # Errors
    /// If the lock cannot be acquired, rolls back the transaction and returns
    /// [`LockTimeout`](ResourceError::LockTimeout), [`Deadlock`](ResourceError::Deadlock),
    /// [`LockedBySiblingBranch`](ResourceError::LockedBySiblingBranch), [`DeadlineExceeded`](ResourceError::DeadlineExceeded) or
    /// [`Conflict`](ResourceError::Conflict).
    pub async fn get_for_update(
        &mut self,
        table: &str,
        key: impl AsRef<[u8]>,
    ) -> Result<Option<Bytes>, ResourceError> {
        let key = self.lock(table, key.as_ref()).await?;
        self.get_locked(&key)
    }

    /// Inserts or overwrites a row.
    ///
    /// # Errors
    /// Same as [`get_for_update`](Self::get_for_update), or [`TooLarge`](ResourceError::TooLarge).
    pub async fn put(
        &mut self,
        table: &str,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<(), ResourceError> {
        let value = Bytes::copy_from_slice(value.as_ref());
        if value.len() > MAX_VALUE_BYTES {
            let what = "value";
            return Err(self.fail(ResourceError::TooLarge {
                what,
                bytes: value.len(),
                max_bytes: MAX_VALUE_BYTES,
            }));
        }
        let key = self.lock(table, key.as_ref()).await?;
        self.write(key, WriteIntent::Put(value))
    }

    /// Inserts a row if it does not exist, and returns whether it was inserted. Two transactions can never
    /// both insert the same key.
    ///
    /// # Errors
    /// Same as [`put`](Self::put).
    pub async fn insert(
        &mut self,
        table: &str,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<InsertResult, ResourceError> {
        if self.get_for_update(table, key.as_ref()).await?.is_some() {
            return Ok(InsertResult::AlreadyExists);
        }
        self.put(table, key, value).await?;
        Ok(InsertResult::Inserted)
    }

    /// Deletes a row and returns whether it existed.
    ///
    /// # Errors
    /// Same as [`get_for_update`](Self::get_for_update).
    pub async fn delete(&mut self, table: &str, key: impl AsRef<[u8]>) -> Result<bool, ResourceError> {
        let existed = self.get_for_update(table, key.as_ref()).await?.is_some();
        let key = lock_key(table, key.as_ref())?;
        self.write(key, WriteIntent::Delete)?;
        Ok(existed)
    }

    /// Like [`get`](Self::get), for a value stored with [`put_u64`](Self::put_u64).
    ///
    /// # Errors
    /// Same as `get`. Also fails if the value is not 8 bytes long.
    pub async fn get_u64(
        &mut self,
        table: &str,
        key: impl AsRef<[u8]>,
    ) -> Result<Option<u64>, ResourceError> {
        to_u64(table, self.get(table, key).await?)
    }

    /// Like [`get_for_update`](Self::get_for_update), for a value stored with [`put_u64`](Self::put_u64).
    ///
    /// # Errors
    /// Same as `get_for_update`. Also fails if the value is not 8 bytes long.
    pub async fn get_u64_for_update(
        &mut self,
        table: &str,
        key: impl AsRef<[u8]>,
    ) -> Result<Option<u64>, ResourceError> {
        to_u64(table, self.get_for_update(table, key).await?)
    }

    /// Stores a number as 8 big-endian bytes.
    ///
    /// # Errors
    /// Same as [`put`](Self::put).
    pub async fn put_u64(
        &mut self,
        table: &str,
        key: impl AsRef<[u8]>,
        value: u64,
    ) -> Result<(), ResourceError> {
        self.put(table, key, value.to_be_bytes()).await
    }

    /// Returns all rows whose key starts with `prefix`, in key order, from the snapshot merged with this
    /// transaction's own writes. Later inserts by other transactions are neither visible nor prevented.
    ///
    /// # Errors
    /// Same as [`get`](Self::get). Also fails if more than [`MAX_SCAN_ROWS`] rows match.
    pub async fn scan(&mut self, table: &str, prefix: impl AsRef<[u8]>) -> Result<Vec<Row>, ResourceError> {
        let rows = self.scan_page(table, prefix, None, MAX_SCAN_ROWS + 1).await?;
        check_scan_limit(table, rows)
    }

    /// Like [`scan`](Self::scan), but returns up to `max_count` rows whose key sorts after `after`.
    ///
    /// # Errors
    /// Same as [`get`](Self::get).
    pub async fn scan_page(
        &mut self,
        table: &str,
        prefix: impl AsRef<[u8]>,
        after: Option<&[u8]>,
        max_count: usize,
    ) -> Result<Vec<Row>, ResourceError> {
        self.check_open()?;
        let prefix = lock_key(table, prefix.as_ref())?;
        let (start, end) = prefix_range(&prefix.key, after);
        let is_within = |key: &LockKey| {
            let is_after_start = match start {
                std::ops::Bound::Excluded(start) => key.key > start,
                _ => key.key >= prefix.key,
            };
            is_after_start && end.as_deref().is_none_or(|end| &key.key[..] < end)
        };
        let mut own = Vec::new();
        let from_table = self.intents.range(LockKey::new(table, &[])..);
        for (key, _) in from_table
            .take_while(|(key, _)| key.table == prefix.table)
            .filter(|(key, _)| is_within(key))
        {
            own.push((key.key.clone(), self.get_locked(key)?));
        }
        let snapshot = self.snapshot()?.clone();
        self.read_prefixes.insert(prefix.clone());
        let (table, after) = (table.to_owned(), after.map(<[u8]>::to_vec));
        // A long scan reads many pages, so run it on a blocking thread.
        let store = self.store.clone();
        store
            .read(move || {
                let rows = snapshot.rows(&table, &prefix.key, after.as_deref())?;
                merge(rows.peekable(), own, max_count)
            })
            .await
    }
}

impl Drop for RedbTransaction {
    fn drop(&mut self) {
        if !self.is_submitted {
            self.roll_back();
        }
    }
}

pub(super) fn lock_key(table: &str, key: &[u8]) -> Result<LockKey, ResourceError> {
    if table.is_empty() || table.len() > MAX_TABLE_BYTES || table.starts_with(RESERVED_PREFIX) {
        return Err(ResourceError::Invalid(format!(
            "a table name must be 1 to {MAX_TABLE_BYTES} bytes long and must not start with \
             `{RESERVED_PREFIX}`"
        )));
    }
    if key.len() > MAX_KEY_BYTES {
        return Err(ResourceError::TooLarge {
            what: "key",
            bytes: key.len(),
            max_bytes: MAX_KEY_BYTES,
        });
    }
    Ok(LockKey::new(table, key))
}

/// Merges committed rows with the transaction's own writes; both are sorted by key. A write replaces the
/// committed row, and `None` deletes it.
fn merge(
    mut rows: Peekable<impl Iterator<Item = Result<Row, ResourceError>>>,
    own: Vec<(Bytes, Option<Bytes>)>,
    max_count: usize,
) -> Result<Vec<Row>, ResourceError> {
    let mut merged = Vec::new();
    let mut own = own.into_iter().peekable();
    while merged.len() < max_count {
        let is_own_next = match (rows.peek(), own.peek()) {
            (None, None) => break,
            (_, None) | (Some(Err(_)), _) => false,
            (None, Some(_)) => true,
            (Some(Ok((key, _))), Some((own_key, _))) => own_key <= key,
        };
        if is_own_next {
            let (key, value) = own.next().expect("peeked");
            rows.next_if(|row| matches!(row, Ok((hidden, _)) if *hidden == key));
            merged.extend(value.map(|value| (key, value)));
        } else {
            merged.push(rows.next().expect("peeked")?);
        }
    }
    Ok(merged)
}
