//! An in-memory disk with fault injection. Tests and the simulator run the production log code on it.
//!
//! It tracks the contents visible to a running process, the durable contents, and the unsynced writes in
//! between. A [`crash`](MemoryDisk::crash) persists a caller-chosen subset of the unsynced sectors. A failed
//! sync behaves like Linux's page cache: the unsynced data stays visible but is not durable, and no later
//! sync makes it so.

pub use super::crash_image::CrashImage;

use super::crash_image::CrashModel;
use super::disk::{Disk, DiskFile};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};

/// The unit of atomic writes, in bytes. A torn write persists only whole sectors.
pub const SECTOR_BYTES: usize = 512;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum DiskOperation {
    Write,
    Sync,
    Create,
    Rename,
    Remove,
    SyncDirectory,
}

/// An in-memory disk. Clones share its state.
#[derive(Clone, Debug, Default)]
pub struct MemoryDisk {
    state: Arc<Mutex<SimulatedDiskState>>,
}

#[derive(Debug)]
pub struct MemoryFile {
    disk: MemoryDisk,
    /// The file's inode number. As with a real open file, it stays valid after the name is removed.
    id: u64,
}

#[derive(Debug, Default)]
struct SimulatedDiskState {
    files: BTreeMap<u64, FileContents>,
    names: BTreeMap<String, u64>,
    durable_names: BTreeMap<String, u64>,
    /// Names added or removed since the last successful directory sync.
    changed_names: BTreeSet<String>,
    next_id: u64,
    /// Maximum total size of all files, in bytes.
    capacity: Option<u64>,
    /// Number of writes, syncs, creations, renames, removals and directory syncs.
    operation_count: u64,
    counts: BTreeMap<DiskOperation, u64>,
    faults: BTreeMap<u64, io::ErrorKind>,
    /// Scheduled faults, keyed by operation kind and the index among operations of that kind.
    faults_of: BTreeMap<(DiskOperation, u64), io::ErrorKind>,
    halts_at: Option<u64>,
    /// The operation during which the machine halted, if it has.
    halted_in: Option<DiskOperation>,
    /// Number of injected failures that have occurred.
    failed_count: u64,
    /// File and byte range of the last write.
    last_write: Option<(u64, Range<usize>)>,
    /// Unreadable sectors, as file name and sector index.
    unreadable: BTreeSet<(String, u64)>,
}

#[derive(Clone, Debug, Default)]
struct FileContents {
    /// The bytes visible to a running process.
    visible: Vec<u8>,
    /// The bytes on stable storage.
    durable: Vec<u8>,
    /// Sectors written since the last successful sync, each with the versions other than the durable one that
    /// may survive a crash.
    unsynced: BTreeMap<usize, Vec<Vec<u8>>>,
}

impl MemoryDisk {
    fn state(&self) -> MutexGuard<'_, SimulatedDiskState> {
        self.state.lock().expect("the disk's lock is not poisoned")
    }

    /// Returns the number of mutating operations attempted so far. Reads are not counted.
    #[must_use]
    pub fn operation_count(&self) -> u64 {
        self.state().operation_count
    }

    /// Schedules a failure of the `after`-th operation from now, counting from 0. A failed write writes
    /// nothing; after a failed sync, the data stays visible but never becomes durable.
    pub fn fail(&self, after: u64, kind: io::ErrorKind) {
        let mut state = self.state();
        let at = state.operation_count + after;
        state.faults.insert(at, kind);
    }

    /// Schedules a failure of the `after`-th operation of one kind from now, counting from 0. A failed
    /// creation leaves no file behind.
    pub fn fail_of(&self, operation: DiskOperation, after: u64, kind: io::ErrorKind) {
        let mut state = self.state();
        let at = state.counts.get(&operation).copied().unwrap_or_default() + after;
        state.faults_of.insert((operation, at), kind);
    }

    /// Returns the number of failures caused by [`fail`](Self::fail), [`fail_of`](Self::fail_of) or
    /// [`limit`](Self::limit).
    #[must_use]
    pub fn failed_count(&self) -> u64 {
        self.state().failed_count
    }

    /// Returns the operation during which the machine halted, if it has. See [`halt`](Self::halt).
    #[must_use]
    pub fn halted_in(&self) -> Option<DiskOperation> {
        self.state().halted_in
    }

    /// Returns whether a failure is scheduled or a capacity limit is set.
    #[must_use]
    pub fn has_faults(&self) -> bool {
        let state = self.state();
        !state.faults.is_empty() || !state.faults_of.is_empty() || state.capacity.is_some()
    }

    /// Clears all scheduled faults, as if the disk were repaired. Cached and durable contents are unchanged.
    pub fn clear_faults(&self) {
        let mut state = self.state();
        state.faults.clear();
        state.faults_of.clear();
        state.halts_at = None;
        state.halted_in = None;
        state.capacity = None;
    }

    /// Returns the file name and byte range of the last write.
    #[must_use]
    pub fn last_write(&self) -> Option<(String, Range<usize>)> {
        let state = self.state();
        let (id, range) = state.last_write.clone()?;
        // Search backwards: the newest file is the likeliest match and has the highest name.
        let (name, _) = state.names.iter().rev().find(|(_, named)| **named == id)?;
        Some((name.clone(), range))
    }

    /// Returns the total size of all files, in bytes.
    #[must_use]
    pub fn used(&self) -> u64 {
        self.state().used()
    }

    /// Halts the machine at the `after`-th operation from now, counting from 0. That operation may partially
    /// take effect (its sectors count as unsynced), and all later ones fail.
    pub fn halt(&self, after: u64) {
        let mut state = self.state();
        state.halts_at = Some(state.operation_count + after);
    }

    /// Limits the total size of all files, in bytes.
    pub fn limit(&self, capacity: Option<u64>) {
        self.state().capacity = capacity;
    }

    /// Applies a corruption to both the durable and the visible contents of a file.
    ///
    /// # Panics
    ///
    /// Panics if the file does not exist.
    fn corrupt(&self, name: &str, corruption: impl Fn(&mut Vec<u8>)) {
        let mut state = self.state();
        let id = state.names[name];
        let contents = state.files.get_mut(&id).expect("every name refers to a file");
        corruption(&mut contents.visible);
        corruption(&mut contents.durable);
    }

    /// Flips one bit in a file's durable and visible contents.
    ///
    /// # Panics
    ///
    /// Panics if the file does not exist or is too short.
    pub fn flip(&self, name: &str, byte: usize, bit: u8) {
        self.corrupt(name, |bytes| bytes[byte] ^= 1 << bit);
    }

    /// Fills a range of a file's durable and visible contents with one byte.
    ///
    /// # Panics
    ///
    /// Panics if the file does not exist or is too short.
    pub fn overwrite(&self, name: &str, range: Range<usize>, byte: u8) {
        self.corrupt(name, |bytes| bytes[range.clone()].fill(byte));
    }

    /// Simulates a misdirected write by overwriting part of a file's durable and visible contents.
    ///
    /// # Panics
    ///
    /// Panics if the file does not exist or is too short.
    pub fn misdirect_write(&self, name: &str, offset: usize, data: &[u8]) {
        self.corrupt(name, |bytes| {
            bytes[offset..offset + data.len()].copy_from_slice(data);
        });
    }

    /// Truncates a file. Its unsynced writes will not become durable.
    ///
    /// # Panics
    ///
    /// Panics if the file does not exist.
    pub fn truncate(&self, name: &str, length: usize) {
        let mut state = self.state();
        let id = state.names[name];
        let contents = state.files.get_mut(&id).expect("every name refers to a file");
        contents.truncate(length);
    }

    /// Makes the sector that contains this byte unreadable.
    pub fn make_unreadable(&self, name: &str, byte: usize) {
        self.state()
            .unreadable
            .insert((name.to_owned(), (byte / SECTOR_BYTES) as u64));
    }

    /// Returns a file's visible contents, or `None` if it does not exist.
    #[must_use]
    pub fn contents(&self, name: &str) -> Option<Vec<u8>> {
        let state = self.state();
        Some(state.files[state.names.get(name)?].visible.clone())
    }

    /// Returns a range of a file's visible contents, or `None` if the file or the range does not exist.
    #[must_use]
    pub fn contents_in(&self, name: &str, range: Range<usize>) -> Option<Vec<u8>> {
        let state = self.state();
        let contents = &state.files[state.names.get(name)?];
        contents.visible.get(range).map(<[u8]>::to_vec)
    }

    /// Returns a copy with the same visible contents, fully synced and with no scheduled faults.
    #[must_use]
    pub fn fork(&self) -> Self {
        let state = self.state();
        let contents = |contents: &FileContents| FileContents {
            visible: contents.visible.clone(),
            durable: contents.visible.clone(),
            unsynced: BTreeMap::new(),
        };
        let forked = SimulatedDiskState {
            files: state
                .files
                .iter()
                .map(|(id, file)| (*id, contents(file)))
                .collect(),
            names: state.names.clone(),
            durable_names: state.names.clone(),
            next_id: state.next_id,
            last_write: state.last_write.clone(),
            ..SimulatedDiskState::default()
        };
        Self {
            state: Arc::new(Mutex::new(forked)),
        }
    }

    /// Returns the disk as it would be after a power failure now. `choose(n)` must return a number below `n`.
    /// For each unsynced sector, it selects one of the versions written since the last sync, with 0 for the
    /// old contents. For each unsynced creation or removal of a name, it selects whether that persisted (1)
    /// or not (0). A rename counts as both, so the file may be found under either name, both or neither.
    #[must_use]
    pub fn crash(&self, choose: impl FnMut(usize) -> usize) -> Self {
        self.after_crash(super::crash_image::CallbackCrashModel(choose))
    }

    /// Returns the disk as it would be after a power failure now, according to a predefined [`CrashImage`].
    #[must_use]
    pub fn crash_to(&self, image: CrashImage) -> Self {
        let sector_count = self.state().unsynced_sector_count();
        self.after_crash(super::crash_image::ImageCrashModel::new(image, sector_count))
    }

    fn after_crash(&self, mut model: impl CrashModel) -> Self {
        let state = self.state();
        let mut names = state.durable_names.clone();
        for name in &state.changed_names {
            if let Some(id) = state.names.get(name)
                && state.durable_names.get(name) != Some(id)
                && model.persists_name()
            {
                names.insert(name.clone(), *id);
            }
        }
        for name in &state.changed_names {
            let is_removed = state.durable_names.contains_key(name) && !state.names.contains_key(name);
            if is_removed && model.persists_name() {
                names.remove(name);
            }
        }
        let mut files = BTreeMap::new();
        for id in names.values() {
            let contents = &state.files[id];
            let mut durable = contents.durable.clone();
            for (sector, written) in &contents.unsynced {
                let start = sector * SECTOR_BYTES;
                let end = (start + SECTOR_BYTES).min(durable.len());
                model.sector(&mut durable[start..end], written);
            }
            files.insert(
                *id,
                FileContents {
                    visible: durable.clone(),
                    durable,
                    unsynced: BTreeMap::new(),
                },
            );
        }
        let crashed = SimulatedDiskState {
            files,
            durable_names: names.clone(),
            names,
            next_id: state.next_id,
            ..SimulatedDiskState::default()
        };
        Self {
            state: Arc::new(Mutex::new(crashed)),
        }
    }
}

impl SimulatedDiskState {
    fn name(&mut self, name: &str, file: Option<u64>) {
        self.changed_names.insert(name.to_owned());
        match file {
            Some(id) => self.names.insert(name.to_owned(), id),
            None => self.names.remove(name),
        };
    }

    /// Counts an operation, and returns an error if it is scheduled to fail.
    fn operation(&mut self, operation: DiskOperation) -> io::Result<()> {
        let index = self.operation_count;
        self.operation_count += 1;
        let of_kind = self.counts.entry(operation).or_default();
        let fault_of = self.faults_of.remove(&(operation, *of_kind));
        *of_kind += 1;
        if self.halts_at.is_some_and(|at| index >= at) {
            self.halted_in.get_or_insert(operation);
            return Err(io::Error::other("the machine has halted"));
        }
        match self.faults.remove(&index).or(fault_of) {
            Some(kind) => {
                self.failed_count += 1;
                Err(kind.into())
            }
            None => Ok(()),
        }
    }

    fn used(&self) -> u64 {
        self.names
            .values()
            .map(|id| self.files[id].visible.len() as u64)
            .sum()
    }

    /// Returns the number of sectors that may or may not be durable.
    fn unsynced_sector_count(&self) -> usize {
        let files = self.names.values().map(|id| &self.files[id]);
        let sectors = files.flat_map(|file| file.unsynced.values());
        sectors.filter(|written| !written.is_empty()).count()
    }

    /// Returns whether the machine halts at the next operation.
    fn is_halting(&self) -> bool {
        self.halts_at == Some(self.operation_count)
    }
}

impl FileContents {
    fn truncate(&mut self, length: usize) {
        self.visible.truncate(length);
        self.durable.truncate(length);
        self.unsynced.clear();
    }

    fn write(&mut self, data: &[u8], offset: usize) {
        self.visible[offset..offset + data.len()].copy_from_slice(data);
        for sector in offset / SECTOR_BYTES..(offset + data.len()).div_ceil(SECTOR_BYTES) {
            let start = sector * SECTOR_BYTES;
            let end = (start + SECTOR_BYTES).min(self.visible.len());
            let content = self.visible[start..end].to_vec();
            let written = self.unsynced.entry(sector).or_default();
            // A write that does not change the sector adds no crash state.
            if written.last().map_or(&self.durable[start..end], Vec::as_slice) != content {
                written.push(content);
            }
        }
    }

    /// Makes the writes since the last sync durable, and only those. Pages dropped by a failed sync are clean
    /// in the cache, so no later sync writes them.
    fn persist(&mut self) {
        for sector in core::mem::take(&mut self.unsynced).into_keys() {
            let start = sector * SECTOR_BYTES;
            let end = (start + SECTOR_BYTES).min(self.visible.len());
            self.durable[start..end].copy_from_slice(&self.visible[start..end]);
        }
    }
}

impl Disk for MemoryDisk {
    type File = MemoryFile;

    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.state().names.keys().cloned().collect())
    }

    fn open(&self, name: &str) -> io::Result<MemoryFile> {
        let id = *self.state().names.get(name).ok_or(io::ErrorKind::NotFound)?;
        Ok(MemoryFile {
            disk: self.clone(),
            id,
        })
    }

    fn create(&self, name: &str, length: u64) -> io::Result<MemoryFile> {
        let mut state = self.state();
        let is_halting = state.is_halting();
        if state.names.contains_key(name) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        let done = state.operation(DiskOperation::Create);
        if !is_halting {
            done?;
        }
        if state
            .capacity
            .is_some_and(|capacity| state.used() + length > capacity)
        {
            state.failed_count += 1;
            return Err(io::ErrorKind::StorageFull.into());
        }
        let id = state.next_id;
        state.next_id += 1;
        // A halt during creation leaves a file of half the length.
        let length =
            usize::try_from(if is_halting { length / 2 } else { length }).map_err(io::Error::other)?;
        let zeros = vec![0; length];
        state.files.insert(
            id,
            FileContents {
                visible: zeros.clone(),
                durable: zeros,
                unsynced: BTreeMap::new(),
            },
        );
        state.name(name, Some(id));
        if is_halting {
            return Err(io::Error::other("the machine has halted"));
        }
        Ok(MemoryFile {
            disk: self.clone(),
            id,
        })
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut state = self.state();
        if state.names.contains_key(to) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        let is_halting = state.is_halting();
        let done = state.operation(DiskOperation::Rename);
        if done.is_ok() || is_halting {
            let id = *state.names.get(from).ok_or(io::ErrorKind::NotFound)?;
            state.name(from, None);
            state.name(to, Some(id));
        }
        done
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut state = self.state();
        let is_halting = state.is_halting();
        let done = state.operation(DiskOperation::Remove);
        if done.is_ok() || is_halting {
            state.names.get(name).ok_or(io::ErrorKind::NotFound)?;
            state.name(name, None);
        }
        done
    }

    fn sync_directory(&self) -> io::Result<()> {
        let mut state = self.state();
        state.operation(DiskOperation::SyncDirectory)?;
        for name in core::mem::take(&mut state.changed_names) {
            match state.names.get(&name).copied() {
                Some(id) => state.durable_names.insert(name, id),
                None => state.durable_names.remove(&name),
            };
        }
        Ok(())
    }
}

impl MemoryFile {
    fn with<R>(&self, change: impl FnOnce(&mut SimulatedDiskState, &mut FileContents) -> R) -> R {
        let mut state = self.disk.state();
        let mut contents = state
            .files
            .remove(&self.id)
            .expect("a file's contents outlive its name");
        let result = change(&mut state, &mut contents);
        state.files.insert(self.id, contents);
        result
    }
}

fn range(length: usize, offset: u64, count: usize) -> io::Result<Range<usize>> {
    let start = usize::try_from(offset).map_err(io::Error::other)?;
    let end = start
        .checked_add(count)
        .filter(|end| *end <= length)
        .ok_or(io::ErrorKind::UnexpectedEof)?;
    Ok(start..end)
}

impl DiskFile for MemoryFile {
    fn length(&self) -> io::Result<u64> {
        self.with(|_, contents| Ok(contents.visible.len() as u64))
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.with(|state, contents| {
            let range = range(contents.visible.len(), offset, buffer.len())?;
            let is_unreadable = state.unreadable.iter().any(|(name, sector)| {
                let start = usize::try_from(*sector)
                    .unwrap_or(usize::MAX)
                    .saturating_mul(SECTOR_BYTES);
                state.names.get(name) == Some(&self.id)
                    && start < range.end
                    && range.start < start + SECTOR_BYTES
            });
            if is_unreadable {
                return Err(io::Error::other("unreadable sector"));
            }
            buffer.copy_from_slice(&contents.visible[range]);
            Ok(())
        })
    }

    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        let id = self.id;
        self.with(|state, contents| {
            let range = range(contents.visible.len(), offset, data.len())?;
            let is_halting = state.is_halting();
            let done = state.operation(DiskOperation::Write);
            if done.is_ok() || is_halting {
                contents.write(data, range.start);
                state.last_write = Some((id, range));
            }
            done
        })
    }

    /// After a crash, the file may have its new length with any subset of the written data.
    fn append(&self, data: &[u8]) -> io::Result<()> {
        let mut state = self.disk.state();
        let is_halting = state.is_halting();
        let done = state.operation(DiskOperation::Write);
        let is_full = state
            .capacity
            .is_some_and(|capacity| state.used() + data.len() as u64 > capacity);
        if done.is_ok() && is_full {
            state.failed_count += 1;
            return Err(io::ErrorKind::StorageFull.into());
        }
        if done.is_ok() || is_halting {
            let contents = state.files.get_mut(&self.id);
            let contents = contents.expect("a file's contents outlive its name");
            let offset = contents.visible.len();
            contents.visible.resize(offset + data.len(), 0);
            contents.durable.resize(offset + data.len(), 0);
            contents.write(data, offset);
        }
        done
    }

    /// Counts as a removal.
    fn shrink(&self, length: u64) -> io::Result<()> {
        let length = usize::try_from(length).map_err(io::Error::other)?;
        self.with(|state, contents| {
            let is_halting = state.is_halting();
            let done = state.operation(DiskOperation::Remove);
            if done.is_ok() || is_halting {
                contents.truncate(length);
            }
            done
        })
    }

    fn sync(&self) -> io::Result<()> {
        self.with(|state, contents| {
            let is_halting = state.is_halting();
            let done = state.operation(DiskOperation::Sync);
            if done.is_ok() {
                contents.persist();
            } else if !is_halting {
                // The kernel dropped the dirty pages: they are clean in the cache and never become durable.
                contents.unsynced.clear();
            }
            done
        })
    }
}
