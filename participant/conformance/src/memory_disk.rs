//! An in-memory storage backend for redb that can inject I/O errors, a full disk and power loss.
//!
//! [`PowerLoss`] selects which unsynced changes survive a power loss. As on real disks, any subset may
//! survive, torn at sector boundaries. A failed sync behaves as it does with a page cache: reads still see
//! the changes, but no later sync makes them durable.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use redb::StorageBackend;

/// Sector size: the unit that real disks write atomically.
const SECTOR_BYTES: usize = 512;

/// The fate of unsynced writes in a power loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PowerLoss {
    /// No unsynced write survives.
    Lost,
    /// All unsynced writes survive.
    Kept,
    /// A subset of whole writes survives, chosen by the seed.
    Subset(u64),
    /// A subset of the written sectors survives, chosen by the seed.
    Torn(u64),
}

/// An in-memory disk with fault injection. Clones share the same disk, which outlives the resource managers
/// opened on it.
#[derive(Clone, Debug, Default)]
pub struct MemoryDisk(Arc<SharedDisk>);

#[derive(Debug, Default)]
struct SharedDisk {
    state: Mutex<MemoryDiskState>,
    syncs: Mutex<()>,
}

#[derive(Debug, Default)]
struct MemoryDiskState {
    /// Contents visible to reads.
    current: Vec<u8>,
    /// Contents that survive any power loss.
    durable: Vec<u8>,
    /// Changes since the last successful sync.
    unsynced: Vec<UnsyncedChange>,
    /// Number of unsynced changes covered by a failed sync. The page cache considers them clean, so the next
    /// sync skips them.
    dropped_count: usize,
    operation_count: u64,
    sync_count: u64,
    fails_from: Option<u64>,
    max_bytes: Option<usize>,
    has_failed: bool,
    /// If set, only every third sync is effective.
    ignores_syncs: bool,
    /// Number of power losses so far. Backends created before the latest one can no longer access the disk.
    generation: u64,
}

#[derive(Debug)]
enum UnsyncedChange {
    /// Whole sectors, as they were in the page cache at the time of the write.
    Write {
        at: usize,
        data: Vec<u8>,
    },
    Length(usize),
}

impl MemoryDisk {
    /// Returns a backend on this disk. May be called repeatedly:
    /// [`open_backend(move || disk.backend())`](synod::stores::redb::RedbOptions::open_backend).
    #[must_use]
    pub fn backend(&self) -> MemoryDiskBackend {
        MemoryDiskBackend {
            generation: self.state().generation,
            disk: self.clone(),
        }
    }

    /// Returns an independent, healthy disk with the contents that would survive a power loss now.
    #[must_use]
    pub fn copy(&self) -> Self {
        let (copy, durable) = (Self::default(), self.state().durable.clone());
        copy.state().current.clone_from(&durable);
        copy.state().durable = durable;
        copy
    }

    /// Makes the disk acknowledge syncs without performing them, to verify that a test detects lost writes.
    pub fn ignore_syncs(&self) {
        self.state().ignores_syncs = true;
    }

    /// Fails every write, sync and resize starting with the given operation. Operations are numbered from 1.
    pub fn fail_from(&self, operation: u64) {
        self.state().fails_from = Some(operation);
    }

    /// Limits the disk's size in bytes; `None` removes the limit.
    pub fn set_capacity(&self, max_bytes: Option<usize>) {
        self.state().max_bytes = max_bytes;
    }

    /// Returns the number of writes, syncs and resizes, including failed ones.
    #[must_use]
    pub fn operation_count(&self) -> u64 {
        self.state().operation_count
    }

    /// Returns the number of successful syncs.
    #[must_use]
    pub fn sync_count(&self) -> u64 {
        self.state().sync_count
    }

    /// Returns the number of bytes in use.
    #[must_use]
    pub fn byte_count(&self) -> usize {
        self.state().current.len()
    }

    /// Blocks all syncs until the returned guard is dropped.
    pub fn hold_syncs(&self) -> MutexGuard<'_, ()> {
        self.0.syncs.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether an operation has failed since the disk was last repaired.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.state().has_failed
    }

    /// Clears injected failures and the capacity limit. Data covered by a failed sync remains readable, but
    /// is lost in a power loss unless it is rewritten.
    pub fn repair(&self) {
        let mut state = self.state();
        state.fails_from = None;
        state.max_bytes = None;
        state.has_failed = false;
    }

    /// Simulates a power cycle, which also repairs the disk. Existing backends return errors from now on, so
    /// late writes from the crashed process have no effect.
    pub fn lose_power(&self, power_loss: PowerLoss) {
        let mut guard = self.state();
        let state = &mut *guard;
        for (number, change) in state.unsynced.drain(..).enumerate() {
            change.survive(&mut state.durable, power_loss, number as u64);
        }
        state.dropped_count = 0;
        state.current.clone_from(&state.durable);
        state.generation += 1;
        drop(guard);
        self.repair();
    }

    fn state(&self) -> MutexGuard<'_, MemoryDiskState> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl MemoryDiskState {
    fn begin(&mut self) -> io::Result<()> {
        self.operation_count += 1;
        if self.fails_from.is_some_and(|from| self.operation_count >= from) {
            self.has_failed = true;
            return Err(io::Error::other("injected I/O error on the in-memory disk"));
        }
        Ok(())
    }

    fn check_capacity(&mut self, end: usize) -> io::Result<()> {
        if end > self.current.len() && self.max_bytes.is_some_and(|max_bytes| end > max_bytes) {
            self.has_failed = true;
            return Err(io::Error::new(
                io::ErrorKind::StorageFull,
                "the in-memory disk is full",
            ));
        }
        Ok(())
    }

    fn set_length(&mut self, length: usize) {
        resize(&mut self.current, length);
        self.unsynced.push(UnsyncedChange::Length(length));
    }

    /// Makes the changes since the last sync attempt durable.
    fn flush(&mut self) {
        let dropped_count = std::mem::take(&mut self.dropped_count);
        for (number, change) in self.unsynced.drain(..).enumerate() {
            let fate = if number < dropped_count {
                PowerLoss::Lost
            } else {
                PowerLoss::Kept
            };
            change.survive(&mut self.durable, fate, number as u64);
        }
    }
}

impl UnsyncedChange {
    /// Applies the surviving part of this change. Resizes always survive because file systems journal them;
    /// writes survive according to `power_loss`.
    fn survive(&self, bytes: &mut Vec<u8>, power_loss: PowerLoss, number: u64) {
        let (at, data) = match self {
            Self::Length(length) => return resize(bytes, *length),
            Self::Write { at, data } => (*at, data),
        };
        for (index, sector) in data.chunks(SECTOR_BYTES).enumerate() {
            let start = at + index * SECTOR_BYTES;
            let is_kept = match power_loss {
                PowerLoss::Lost => false,
                PowerLoss::Kept => true,
                PowerLoss::Subset(seed) => is_chosen(seed, number),
                PowerLoss::Torn(seed) => {
                    is_chosen(seed ^ number.rotate_left(32), (start / SECTOR_BYTES) as u64)
                }
            };
            if is_kept {
                bytes[start..start + sector.len()].copy_from_slice(sector);
            }
        }
    }
}

/// Truncates, or pads with zeros. Without optimization, `Vec::resize` would take most of the time of a crash test.
fn resize(bytes: &mut Vec<u8>, length: usize) {
    bytes.truncate(length);
    bytes.append(&mut vec![0; length - bytes.len()]);
}

/// Returns a deterministic pseudorandom bit (SplitMix64), so that the same seed loses the same writes.
fn is_chosen(seed: u64, number: u64) -> bool {
    let mut mixed = seed.wrapping_add((number + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15));
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    (mixed ^ (mixed >> 31)) & 1 == 0
}

/// A redb storage backend on a [`MemoryDisk`].
#[derive(Debug)]
pub struct MemoryDiskBackend {
    disk: MemoryDisk,
    generation: u64,
}

impl MemoryDiskBackend {
    fn state(&self) -> io::Result<MutexGuard<'_, MemoryDiskState>> {
        let state = self.disk.state();
        if state.generation == self.generation {
            Ok(state)
        } else {
            Err(io::Error::other(
                "the disk has lost power since this backend was created",
            ))
        }
    }
}

fn to_index(number: u64) -> io::Result<usize> {
    usize::try_from(number).map_err(io::Error::other)
}

impl StorageBackend for MemoryDiskBackend {
    fn len(&self) -> io::Result<u64> {
        Ok(self.state()?.current.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let start = to_index(offset)?;
        let state = self.state()?;
        let bytes = state.current.get(start..start.saturating_add(out.len()));
        out.copy_from_slice(
            bytes.ok_or_else(|| {
                io::Error::new(io::ErrorKind::UnexpectedEof, "read past the end of the disk")
            })?,
        );
        Ok(())
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        let after = to_index(length)?;
        let mut guard = self.state()?;
        let state = &mut *guard;
        state.begin()?;
        state.check_capacity(after)?;
        state.set_length(after);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        let _held = self.disk.hold_syncs();
        let mut guard = self.state()?;
        let state = &mut *guard;
        if let Err(error) = state.begin() {
            state.dropped_count = state.unsynced.len();
            return Err(error);
        }
        state.sync_count += 1;
        if !state.ignores_syncs || state.sync_count % 3 == 0 {
            state.flush();
        }
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let at = to_index(offset)?;
        let mut guard = self.state()?;
        let state = &mut *guard;
        state.begin()?;
        let end = at + data.len();
        state.check_capacity(end)?;
        if end > state.current.len() {
            state.set_length(end);
        }
        state.current[at..end].copy_from_slice(data);
        let start = at - at % SECTOR_BYTES;
        let end = end.next_multiple_of(SECTOR_BYTES).min(state.current.len());
        state.unsynced.push(UnsyncedChange::Write {
            at: start,
            data: state.current[start..end].to_vec(),
        });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECTOR: u64 = SECTOR_BYTES as u64;

    fn read(disk: &MemoryDisk, sector: u64) -> u8 {
        let mut byte = [0];
        disk.backend().read(sector * SECTOR, &mut byte).unwrap();
        byte[0]
    }

    /// A11 (regression): a later sync used to persist the writes of a failed one, which made failed syncs
    /// harmless.
    #[test] // Covers A11.
    fn writes_of_failed_sync_are_visible_but_not_durable() {
        let disk = MemoryDisk::default();
        let backend = disk.backend();
        backend.set_len(3 * SECTOR).unwrap();
        backend.write(0, &[1; 2 * SECTOR_BYTES]).unwrap();
        disk.fail_from(disk.operation_count() + 1);
        backend.sync_data().unwrap_err();
        disk.repair();
        assert_eq!([0, 1, 2].map(|sector| read(&disk, sector)), [1, 1, 0]);

        // Partially rewrite the second sector; the page cache flushes all of it.
        backend.write(2 * SECTOR - 1, &[2; 2]).unwrap();
        backend.sync_data().unwrap();
        assert_eq!([0, 1, 2].map(|sector| read(&disk, sector)), [1, 1, 2]);
        disk.lose_power(PowerLoss::Kept);
        assert_eq!([0, 1, 2].map(|sector| read(&disk, sector)), [0, 1, 2]);
    }

    /// A failed sync with no later sync may be one that the power loss interrupted, so any part of its data
    /// may survive.
    #[test]
    fn sync_interrupted_by_power_loss_may_be_durable() {
        for (power_loss, expected) in [(PowerLoss::Lost, 0), (PowerLoss::Kept, 1)] {
            let disk = MemoryDisk::default();
            let backend = disk.backend();
            backend.write(0, &[1; SECTOR_BYTES]).unwrap();
            disk.fail_from(disk.operation_count() + 1);
            backend.sync_data().unwrap_err();
            disk.lose_power(power_loss);
            assert_eq!(read(&disk, 0), expected);
        }
    }
}
