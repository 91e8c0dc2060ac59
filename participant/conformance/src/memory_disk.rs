//! A disk in memory under a redb file. A test makes it fail, fill up or lose its power.
//!
//! [`PowerLoss`] says which unsynced changes survive a power loss. As on real disks, that may be any part of them, torn
//! at sectors. A failed sync behaves as with a page cache: reads still see the changes, but no later sync makes them
//! durable.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use redb::StorageBackend;

/// The unit that real disks write as a whole, or not at all.
const SECTOR_BYTES: usize = 512;

/// What becomes of the changes that were not synced when the power fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PowerLoss {
    /// None of them reached the disk.
    Lost,
    /// All of them did.
    Kept,
    /// A subset of whole writes that the seed chooses.
    Subset(u64),
    /// A subset of the written sectors that the seed chooses.
    Torn(u64),
}

/// The disk. Clones are handles to the same one. It outlives the stores that are opened on it.
#[derive(Clone, Debug, Default)]
pub struct MemoryDisk(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    syncs: Mutex<()>,
}

#[derive(Debug, Default)]
struct State {
    /// What reads see.
    current: Vec<u8>,
    /// What is on the platter, whatever happens.
    durable: Vec<u8>,
    /// What was done since the last good sync.
    unsynced: Vec<Change>,
    /// How many of these a failed sync has tried: the page cache takes them for clean, and the next sync leaves
    /// them out.
    dropped_count: usize,
    operation_count: u64,
    sync_count: u64,
    fails_from: Option<u64>,
    bytes_max: Option<usize>,
    has_failed: bool,
    /// If set, only every third sync makes anything durable.
    is_lying: bool,
    /// Counts the power losses: whoever opened the disk before the last one no longer reaches it.
    life: u64,
}

#[derive(Debug)]
enum Change {
    /// Whole sectors, as the page cache had them then.
    Write {
        at: usize,
        data: Vec<u8>,
    },
    Length(usize),
}

impl MemoryDisk {
    /// The backend to open a store with, any number of times:
    /// [`open_backend(move || disk.backend())`](synod::stores::redb::RedbOptions::open_backend).
    #[must_use]
    pub fn backend(&self) -> MemoryDiskBackend {
        MemoryDiskBackend {
            life: self.state().life,
            disk: self.clone(),
        }
    }

    /// From now on the disk reports syncs that it has not done, to prove that a test would notice.
    pub fn lie(&self) {
        self.state().is_lying = true;
    }

    /// Every write, sync and change of length fails from this operation on. The disk's first operation is 1.
    pub fn fail_from(&self, operation: u64) {
        self.state().fails_from = Some(operation);
    }

    /// Limits the disk to this many bytes; `None` removes the limit.
    pub fn set_capacity(&self, bytes_max: Option<usize>) {
        self.state().bytes_max = bytes_max;
    }

    /// How many writes, syncs and changes of length there were, failed ones included.
    #[must_use]
    pub fn operation_count(&self) -> u64 {
        self.state().operation_count
    }

    /// How many syncs succeeded.
    #[must_use]
    pub fn sync_count(&self) -> u64 {
        self.state().sync_count
    }

    /// The bytes in use.
    #[must_use]
    pub fn byte_count(&self) -> usize {
        self.state().current.len()
    }

    /// Every sync waits until this is dropped.
    pub fn hold_syncs(&self) -> MutexGuard<'_, ()> {
        self.0.syncs.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether an operation has failed since the disk was last mended.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.state().has_failed
    }

    /// The disk works again, and has room. What a failed sync was to make durable can still be read, and will be
    /// gone after a power loss, unless it is written again.
    pub fn mend(&self) {
        let mut state = self.state();
        state.fails_from = None;
        state.bytes_max = None;
        state.has_failed = false;
    }

    /// Power off and on. The disk works again. What the dying process still writes does not arrive: a backend
    /// from before answers with errors.
    pub fn lose_power(&self, power_loss: PowerLoss) {
        let mut guard = self.state();
        let state = &mut *guard;
        for (number, change) in state.unsynced.drain(..).enumerate() {
            change.survive(&mut state.durable, power_loss, number as u64);
        }
        state.dropped_count = 0;
        state.current.clone_from(&state.durable);
        state.life += 1;
        drop(guard);
        self.mend();
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn begin(&mut self) -> io::Result<()> {
        self.operation_count += 1;
        if self.fails_from.is_some_and(|from| self.operation_count >= from) {
            self.has_failed = true;
            return Err(io::Error::other("the disk in memory fails, as it was told"));
        }
        Ok(())
    }

    fn check_room(&mut self, end: usize) -> io::Result<()> {
        if end > self.current.len() && self.bytes_max.is_some_and(|bytes_max| end > bytes_max) {
            self.has_failed = true;
            return Err(io::Error::new(
                io::ErrorKind::StorageFull,
                "the disk in memory is full",
            ));
        }
        Ok(())
    }

    fn set_length(&mut self, length: usize) {
        self.current.resize(length, 0);
        self.unsynced.push(Change::Length(length));
    }

    /// Brings what was done since the last sync, good or failed, to the platter.
    fn settle(&mut self) {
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

impl Change {
    /// Changes of length always survive, since a file system has a journal for them. The writes that survive depend on
    /// `power_loss`.
    fn survive(&self, bytes: &mut Vec<u8>, power_loss: PowerLoss, number: u64) {
        let (at, data) = match self {
            Self::Length(length) => return bytes.resize(*length, 0),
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

/// One bit of a mix of both (SplitMix64): any spread will do, and the same seed must lose the same writes.
fn is_chosen(seed: u64, number: u64) -> bool {
    let mut mixed = seed.wrapping_add((number + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15));
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    (mixed ^ (mixed >> 31)) & 1 == 0
}

/// The disk, as redb sees it.
#[derive(Debug)]
pub struct MemoryDiskBackend {
    disk: MemoryDisk,
    life: u64,
}

impl MemoryDiskBackend {
    fn state(&self) -> io::Result<MutexGuard<'_, State>> {
        let state = self.disk.state();
        if state.life == self.life {
            Ok(state)
        } else {
            Err(io::Error::other("the machine has stopped"))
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
            bytes.ok_or_else(|| io::Error::new(io::ErrorKind::UnexpectedEof, "a read past the end"))?,
        );
        Ok(())
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        let after = to_index(length)?;
        let mut guard = self.state()?;
        let state = &mut *guard;
        state.begin()?;
        state.check_room(after)?;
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
        if !state.is_lying || state.sync_count % 3 == 0 {
            state.settle();
        }
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let at = to_index(offset)?;
        let mut guard = self.state()?;
        let state = &mut *guard;
        state.begin()?;
        let end = at + data.len();
        state.check_room(end)?;
        if end > state.current.len() {
            state.set_length(end);
        }
        state.current[at..end].copy_from_slice(data);
        let start = at - at % SECTOR_BYTES;
        let end = end.next_multiple_of(SECTOR_BYTES).min(state.current.len());
        state.unsynced.push(Change::Write {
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

    /// Traps A11: a later sync used to make durable what a failed one had tried, and so no failed sync ever hurt.
    #[test]
    fn a11_what_a_failed_sync_has_tried_is_visible_and_never_on_the_platter() {
        let disk = MemoryDisk::default();
        let backend = disk.backend();
        backend.set_len(3 * SECTOR).unwrap();
        backend.write(0, &[1; 2 * SECTOR_BYTES]).unwrap();
        disk.fail_from(disk.operation_count() + 1);
        backend.sync_data().unwrap_err();
        disk.mend();
        assert_eq!([0, 1, 2].map(|sector| read(&disk, sector)), [1, 1, 0]);

        // The second sector is written again, in part: the page cache brings all of it.
        backend.write(2 * SECTOR - 1, &[2; 2]).unwrap();
        backend.sync_data().unwrap();
        assert_eq!([0, 1, 2].map(|sector| read(&disk, sector)), [1, 1, 2]);
        disk.lose_power(PowerLoss::Kept);
        assert_eq!([0, 1, 2].map(|sector| read(&disk, sector)), [0, 1, 2]);
    }

    /// While nothing was synced since, power may be lost in the middle of the sync that failed: then any part is there.
    #[test]
    fn a_sync_that_fails_with_the_power_may_have_done_its_work() {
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
