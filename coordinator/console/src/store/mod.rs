//! The console's copy of the leaders' histories, in redb.
//!
//! | table | key | value |
//! |---|---|---|
//! | `transactions` | gtid | its records and events, as a `ListHistoryResponse` |
//! | `index` | [`Term`], gtid | none |
//! | `state` | none | [`FORMAT`] and [`Coverage`] |
//!
//! A gtid starts with its time, so the first transaction is the one to delete, and a search reads backwards.

mod search;

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::fs::{DirBuilder, File, Permissions};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use prost::Message as _;
use redb::backends::FileBackend;
use redb::backends::InMemoryBackend;
use redb::{
    Database, Durability, ReadOnlyTable, ReadableDatabase as _, ReadableTable, Table, TableDefinition,
};
use serde::{Deserialize, Serialize};
use synod_proto::history::{HistoryEvent, HistoryFilter, HistoryPage, HistoryRecord, MAX_ATTEMPTS};
use synod_proto::ids::{ClusterId, Gtid, UnixMillis};
use synod_proto::{codec, v1};

pub(crate) use search::{FoundRequest, MAX_ERROR_SCAN, Search, TextPattern};

type IndexKey = (&'static str, &'static str, u128);

const TRANSACTIONS: TableDefinition<'_, u128, &[u8]> = TableDefinition::new("transactions");
const INDEX: TableDefinition<'_, IndexKey, ()> = TableDefinition::new("index");
const STATE: TableDefinition<'_, (), &[u8]> = TableDefinition::new("state");

/// A stable format: a release that changes it must convert the files of earlier ones. Format 1 predates 0.1.0, and had no
/// events.
const FORMAT: u8 = 2;

/// Bounds the memory for the file's pages. The operating system caches the rest.
const CACHE_BYTES: usize = 32 << 20;

/// The history has labels and error messages, so only its owner may read it.
const FILE_MODE: u32 = 0o600;

/// Bytes of file per byte of rows: pages are a third to half full, freed ones are not reused at once, and the file doubles when it
/// grows.
const FILE_OVERHEAD: u64 = 7;

/// Bytes of a row besides its strings and its value.
const ROW_BYTES: usize = 24;

/// A crash loses the writes since the last sync, and the position with them. So they are fetched again.
const SYNC_INTERVAL: Duration = Duration::from_secs(2);

/// A change of a row replaces about 16 KiB of pages, which redb reuses only after a sync. So the store also syncs after one change
/// per this many bytes of its size limit, when such pages take an eighth of it.
const FILE_BYTES_PER_UNSYNCED_CHANGE: u64 = 128 << 10;

/// Keeps a write transaction short after a limit was lowered.
const MAX_DELETIONS_PER_WRITE: usize = 2_000;

/// Beyond this number, the oldest gaps are merged.
const MAX_GAPS: usize = 256;

/// The term under which the index has the aborts.
const ABORTED_TERM: &str = "aborted";

/// A label's trimmed value, and its key. Without a key, it is a filter's name, or the gtid of the previous attempt.
type Term = (String, String);

pub(crate) type StoreResult<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// Limits of a [`HistoryStore`]. It deletes the oldest transactions to stay within both.
#[derive(Clone, Copy, Debug)]
pub struct HistoryLimits {
    /// Time since a transaction's begin.
    pub max_age: Duration,
    /// Size of the file, approximately. A file does not shrink if the limit is lowered.
    pub max_bytes: u64,
}

/// The transactions that a console has learned of, indexed by their labels.
#[derive(Debug)]
pub struct HistoryStore {
    database: Database,
    limits: HistoryLimits,
    coverage: Mutex<(Coverage, Unsynced)>,
}

/// What was written since the last sync.
#[derive(Clone, Copy, Debug, Default)]
struct Unsynced {
    /// `None` before the first sync.
    since: Option<Instant>,
    change_count: u64,
}

/// What the store has, and where it continues.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Coverage {
    /// The leader that was followed last, and the position in its history.
    pub(crate) position: (UnixMillis, u64),
    /// Earlier transactions were never seen, or have been deleted. `None` until a leader has responded.
    pub(crate) begins_at: Option<UnixMillis>,
    pub(crate) ends_at: UnixMillis,
    /// Periods whose decisions may be missing, oldest first.
    pub(crate) gaps: Vec<[UnixMillis; 2]>,
    row_bytes: u64,
    cluster_id: Option<ClusterId>,
}

/// A consistent view of the store.
pub(crate) struct HistoryReader {
    transactions: ReadOnlyTable<u128, &'static [u8]>,
    index: ReadOnlyTable<IndexKey, ()>,
}

struct HistoryWriter<'a> {
    transactions: Table<'a, u128, &'static [u8]>,
    index: Table<'a, IndexKey, ()>,
    coverage: &'a mut Coverage,
}

impl HistoryStore {
    /// Opens or creates the file `history.redb` in a directory.
    ///
    /// # Errors
    /// Returns a message if the file is in use, cannot be written, is corrupt or has another format.
    pub fn open(directory: &Path, limits: HistoryLimits) -> Result<Self, String> {
        let path = directory.join("history.redb");
        let open = || {
            DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
            let mut options = File::options();
            options
                .read(true)
                .write(true)
                .create(true)
                .truncate(false)
                .mode(FILE_MODE);
            let file = options.open(&path)?;
            // An existing file may be readable by others.
            file.set_permissions(Permissions::from_mode(FILE_MODE))?;
            Self::new(
                Database::builder()
                    .set_cache_size(CACHE_BYTES)
                    .create_with_backend(FileBackend::new(file)?)?,
                limits,
            )
        };
        open().map_err(|error| {
            format!(
                "cannot open {}: {error}; give each console its own writable directory, or delete the file to start a \
                 new history",
                path.display()
            )
        })
    }

    /// Creates a store for about 12,000 transactions, which ends with the process.
    pub(crate) fn in_memory() -> Self {
        let limits = HistoryLimits {
            max_age: Duration::MAX,
            max_bytes: 32 << 20,
        };
        let database = Database::builder()
            .set_cache_size(1 << 20)
            .create_with_backend(InMemoryBackend::new());
        let store = database
            .map_err(Into::into)
            .and_then(|database| Self::new(database, limits));
        store.expect("memory cannot fail")
    }

    fn new(database: Database, limits: HistoryLimits) -> StoreResult<Self> {
        let tx = database.begin_write()?;
        let coverage = match tx.open_table(STATE)?.get(())? {
            Some(state) => match state.value().strip_prefix(&[FORMAT]).map(codec::decode) {
                Some(Ok(coverage)) => coverage,
                _ => return Err("another version of Synod has written it".into()),
            },
            None => Coverage::default(),
        };
        tx.open_table(TRANSACTIONS)?;
        tx.open_table(INDEX)?;
        tx.commit()?;
        Ok(Self {
            database,
            limits,
            coverage: Mutex::new((coverage, Unsynced::default())),
        })
    }

    /// Stores the response to a [`Follow`](synod_proto::history::HistoryQuery::Follow) query that was sent at `now`, and
    /// deletes what exceeds the limits. Blocks, and must not be called concurrently.
    ///
    /// # Errors
    /// Fails if the file cannot be written. The store must then be opened again.
    pub fn append(&self, page: HistoryPage, now: UnixMillis) -> StoreResult<()> {
        let lock = || self.coverage.lock().unwrap_or_else(PoisonError::into_inner);
        let (mut coverage, mut unsynced) = lock().clone();
        coverage.advance(&page, now);
        unsynced.change_count += (page.records.len() + page.events.len()) as u64;
        let is_sync_due = unsynced.since.is_none_or(|time| time.elapsed() >= SYNC_INTERVAL)
            || unsynced.change_count > self.limits.max_bytes / FILE_BYTES_PER_UNSYNCED_CHANGE;
        if is_sync_due || !page.records.is_empty() || !page.events.is_empty() {
            let mut tx = self.database.begin_write()?;
            // A console may share its disk with a replica, whose syncs must not wait for many of ours.
            tx.set_durability(if is_sync_due {
                Durability::Immediate
            } else {
                Durability::None
            })?;
            tx.set_quick_repair(is_sync_due);
            let mut writer = HistoryWriter {
                transactions: tx.open_table(TRANSACTIONS)?,
                index: tx.open_table(INDEX)?,
                coverage: &mut coverage,
            };
            writer.merge(page)?;
            writer.enforce(self.limits, now)?;
            drop(writer);
            tx.open_table(STATE)?
                .insert((), &*codec::encode(&(FORMAT, &coverage)))?;
            tx.commit()?;
        }
        if is_sync_due {
            unsynced = Unsynced {
                since: Some(Instant::now()),
                change_count: 0,
            };
        }
        *lock() = (coverage, unsynced);
        Ok(())
    }

    /// Fails if the store has another cluster's history. The next [`append`](Self::append) stores the id.
    pub(crate) fn bind(&self, cluster_id: ClusterId) -> StoreResult<()> {
        let mut state = self.coverage.lock().unwrap_or_else(PoisonError::into_inner);
        match *state.0.cluster_id.get_or_insert(cluster_id) {
            own if own == cluster_id => Ok(()),
            own => Err(format!(
                "it belongs to the cluster {own}, but the endpoints lead to {cluster_id}; give each cluster its own \
                 console and `--data`"
            )
            .into()),
        }
    }

    pub(crate) fn coverage(&self) -> Coverage {
        self.coverage
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .0
            .clone()
    }

    pub(crate) fn reader(&self) -> StoreResult<HistoryReader> {
        let tx = self.database.begin_read()?;
        Ok(HistoryReader {
            transactions: tx.open_table(TRANSACTIONS)?,
            index: tx.open_table(INDEX)?,
        })
    }
}

impl Coverage {
    fn advance(
        &mut self,
        HistoryPage {
            records,
            events,
            coverage,
        }: &HistoryPage,
        now: UnixMillis,
    ) {
        if coverage.since != self.position.0 {
            // The previous leader may have decided more after its last response.
            match self.begins_at {
                Some(_) => self.add_gap(self.ends_at.min(coverage.since), coverage.since),
                None => self.begins_at = Some(coverage.since),
            }
            self.position = (coverage.since, 0);
            self.ends_at = self.ends_at.max(coverage.since);
        }
        let entry_count = (records.len() + events.len()) as u64;
        let is_complete = coverage.followed_up_to == self.position.1.saturating_add(entry_count);
        let evicted_up_to = coverage.fast_evicted_up_to.max(coverage.notable_evicted_up_to);
        if let Some(end) = evicted_up_to.filter(|end| !is_complete && self.ends_at <= *end) {
            self.add_gap(self.ends_at, end);
        }
        self.position.1 = coverage.followed_up_to;
        let last_record_at = records.last().map(|last| last.recorded_at);
        let last_event_at = events.last().map(|last| last.at);
        self.ends_at = self.ends_at.max(last_record_at.max(last_event_at).unwrap_or(now));
    }

    fn add_gap(&mut self, from: UnixMillis, to: UnixMillis) {
        match self.gaps.last_mut() {
            Some(last) if from <= last[1] => *last = [from.min(last[0]), to.max(last[1])],
            _ => self.gaps.push([from, to]),
        }
        if self.gaps.len() > MAX_GAPS {
            self.gaps[0][0] = self.gaps.remove(0)[0];
        }
    }
}

impl HistoryWriter<'_> {
    /// Merges a page into the rows, and writes each of them once.
    fn merge(&mut self, page: HistoryPage) -> StoreResult<()> {
        let mut news: BTreeMap<Gtid, HistoryPage> = BTreeMap::new();
        for record in page.records {
            news.entry(record.gtid).or_default().records.push(record);
        }
        for event in page.events {
            news.entry(event.kind.gtid()).or_default().events.push(event);
        }
        for (gtid, HistoryPage { records, events, .. }) in news {
            let mut row = self.remove(key_of(gtid))?;
            for record in records {
                record.merge_into(&mut row.records);
            }
            for event in events {
                event.merge_into(&mut row.events);
            }
            self.insert(key_of(gtid), row)?;
        }
        Ok(())
    }

    fn insert(&mut self, key: u128, row: HistoryPage) -> StoreResult<()> {
        let terms = terms_of(&row.records);
        let value = v1::ListHistoryResponse::from(row).encode_to_vec();
        self.transactions.insert(key, &*value)?;
        for (value, name) in &terms {
            self.index.insert((&**value, &**name, key), ())?;
        }
        self.coverage.row_bytes += row_bytes(&value, &terms);
        Ok(())
    }

    fn remove(&mut self, key: u128) -> StoreResult<HistoryPage> {
        let Some(stored) = self.transactions.remove(key)? else {
            return Ok(HistoryPage::default());
        };
        let row = decode(stored.value())?;
        let terms = terms_of(&row.records);
        for (value, name) in &terms {
            self.index.remove((&**value, &**name, key))?;
        }
        self.coverage.row_bytes = self
            .coverage
            .row_bytes
            .saturating_sub(row_bytes(stored.value(), &terms));
        Ok(row)
    }

    fn enforce(&mut self, limits: HistoryLimits, now: UnixMillis) -> StoreResult<()> {
        let mut begins_at = now.minus(u64::try_from(limits.max_age.as_millis()).unwrap_or(u64::MAX));
        for _ in 0..MAX_DELETIONS_PER_WRITE {
            let Some(key) = self.transactions.first()?.map(|(key, _)| key.value()) else {
                break;
            };
            let began_at = gtid_of(key)?.began_at();
            if began_at >= begins_at && self.coverage.row_bytes <= limits.max_bytes / FILE_OVERHEAD {
                break;
            }
            self.remove(key)?;
            begins_at = begins_at.max(began_at);
        }
        self.coverage.begins_at = self.coverage.begins_at.max(Some(begins_at));
        self.coverage.gaps.retain(|[_, end]| *end >= begins_at);
        Ok(())
    }
}

impl HistoryReader {
    /// Returns a transaction's records, of which there is one for each reporter.
    pub(crate) fn get(&self, gtid: Gtid) -> StoreResult<Vec<HistoryRecord>> {
        let mut records = self.row(key_of(gtid))?.records;
        for next in self.successors(gtid)? {
            for record in &mut records {
                record.link_to(next.gtid, next.reporter.as_ref());
            }
        }
        Ok(records)
    }

    /// Returns the records of each later attempt of a transaction's request, oldest first. A link counts only if all reporters
    /// have it, so that a forger cannot put its own outcome in the place of the initiator's.
    pub(crate) fn retries(&self, gtid: Gtid) -> StoreResult<Vec<Vec<HistoryRecord>>> {
        let agreed_next = |records: &[HistoryRecord]| {
            let next = records.first()?.next;
            next.filter(|_| records.iter().all(|record| record.next == next))
        };
        let mut next = match &self.get(gtid)?[..] {
            [] => self.successors(gtid)?.first().map(|record| record.gtid),
            records => agreed_next(records),
        };
        let (mut retries, mut seen) = (Vec::new(), BTreeSet::from([gtid]));
        while let Some(retry) = next.filter(|retry| seen.len() <= MAX_ATTEMPTS && seen.insert(*retry)) {
            let records = self.get(retry)?;
            next = agreed_next(&records);
            retries.push(records);
        }
        Ok(retries)
    }

    /// Returns the records of a transaction and of its request's other attempts, oldest first.
    pub(crate) fn attempts(&self, gtid: Gtid) -> StoreResult<Vec<HistoryRecord>> {
        let mut found = BTreeMap::from([(gtid, self.get(gtid)?)]);
        // Each reporter has its own chain, so that a forger cannot use up the initiator's limit.
        for start in found[&gtid].clone() {
            for link in [HistoryRecord::previous, |record: &HistoryRecord| record.next] {
                let mut current = Some(start.clone());
                for _ in 0..MAX_ATTEMPTS {
                    let Some(linked) = current.as_ref().and_then(link) else {
                        break;
                    };
                    let records = self.get(linked)?;
                    let is_own =
                        |one: &&HistoryRecord| start.report.is_none() || one.reporter == start.reporter;
                    current = records.iter().find(is_own).cloned();
                    found.insert(linked, records);
                }
            }
        }
        Ok(found.into_values().flatten().collect())
    }

    /// Returns a transaction's events, which it may have without a record.
    pub(crate) fn events(&self, gtid: Gtid) -> StoreResult<Vec<HistoryEvent>> {
        Ok(self.row(key_of(gtid))?.events)
    }

    /// Returns the records that name a transaction as their previous attempt.
    fn successors(&self, gtid: Gtid) -> StoreResult<Vec<HistoryRecord>> {
        let previous = gtid.to_string();
        let entries = self
            .index
            .range((&*previous, "", 0)..=(&*previous, "", u128::MAX))?;
        let mut records = Vec::new();
        for entry in entries.take(MAX_ATTEMPTS) {
            records.extend(self.row(entry?.0.value().2)?.records);
        }
        records.retain(|record| record.previous() == Some(gtid));
        Ok(records)
    }

    fn row(&self, key: u128) -> StoreResult<HistoryPage> {
        match self.transactions.get(key)? {
            Some(stored) => decode(stored.value()),
            None => Ok(HistoryPage::default()),
        }
    }
}

fn terms_of(records: &[HistoryRecord]) -> BTreeSet<Term> {
    let mut terms = BTreeSet::new();
    for record in records {
        terms.extend(
            record
                .labels()
                .iter()
                .map(|label| (label.value().trim().to_owned(), label.key().to_owned())),
        );
        terms.extend(record.previous().map(|gtid| (gtid.to_string(), String::new())));
        terms.extend(
            record
                .cause
                .as_ref()
                .and_then(|_| filter_term(HistoryFilter::Aborted)),
        );
        terms.extend(
            record
                .is_slow()
                .then(|| filter_term(HistoryFilter::Slow))
                .flatten(),
        );
    }
    terms
}

fn filter_term(filter: HistoryFilter) -> Option<Term> {
    match filter {
        HistoryFilter::All => None,
        HistoryFilter::Aborted => Some((ABORTED_TERM.to_owned(), String::new())),
        HistoryFilter::Slow => Some(("slow".to_owned(), String::new())),
    }
}

fn row_bytes(value: &[u8], terms: &BTreeSet<Term>) -> u64 {
    let index_bytes: usize = terms
        .iter()
        .map(|(value, key)| ROW_BYTES + value.len() + key.len())
        .sum();
    (ROW_BYTES + value.len() + index_bytes) as u64
}

fn decode(value: &[u8]) -> StoreResult<HistoryPage> {
    Ok(HistoryPage::try_from(v1::ListHistoryResponse::decode(value)?)?)
}

fn key_of(gtid: Gtid) -> u128 {
    u128::from_be_bytes(gtid.to_bytes())
}

fn gtid_of(key: u128) -> StoreResult<Gtid> {
    Ok(Gtid::from_bytes(key.to_be_bytes()).map_err(|_| "the history has an invalid gtid")?)
}

#[cfg(test)]
pub(crate) mod tests;
