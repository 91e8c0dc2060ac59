//! Models of which unsynced writes survive a crash.

use serde::{Deserialize, Serialize};
use synod_proto::random::Random;

/// A predefined choice of the unsynced writes that survive a crash. For other cases,
/// [`crash`](super::MemoryDisk::crash) lets the caller decide for each sector.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CrashImage {
    /// No unsynced sector or name persisted.
    Nothing,
    /// Every unsynced write persisted.
    Everything,
    /// A random subset of the sectors and names persisted. A sector that was written twice may have any of
    /// its versions.
    Subset(u64),
    /// The sectors persisted in order up to a torn one, and the rest are unchanged. Unsynced names persisted.
    Torn(u64),
}

pub(super) trait CrashModel {
    /// Returns whether the creation or removal of a name persisted.
    fn persists_name(&mut self) -> bool;

    /// Updates a sector's durable contents to their state after the crash.
    fn sector(&mut self, durable: &mut [u8], written: &[Vec<u8>]);
}

/// A crash model in which a callback makes each choice.
pub(super) struct CallbackCrashModel<F>(pub(super) F);

impl<F: FnMut(usize) -> usize> CrashModel for CallbackCrashModel<F> {
    fn persists_name(&mut self) -> bool {
        self.0(2) == 1
    }

    fn sector(&mut self, durable: &mut [u8], written: &[Vec<u8>]) {
        if let Some(picked) = self.0(written.len() + 1).checked_sub(1) {
            durable.copy_from_slice(&written[picked]);
        }
    }
}

pub(super) struct ImageCrashModel {
    image: CrashImage,
    random: Random,
    /// For a torn write, the number of sectors that persist intact before the torn one.
    intact_count: usize,
}

impl ImageCrashModel {
    pub(super) fn new(image: CrashImage, sector_count: usize) -> Self {
        let seed = match image {
            CrashImage::Subset(seed) | CrashImage::Torn(seed) => seed,
            CrashImage::Nothing | CrashImage::Everything => 0,
        };
        let mut own = Self {
            image,
            random: Random::new(seed),
            intact_count: 0,
        };
        own.intact_count = own.below(sector_count.max(1));
        own
    }

    fn below(&mut self, bound: usize) -> usize {
        usize::try_from(self.random.next_u64() % bound as u64).expect("the result fits in a usize")
    }
}

impl CrashModel for ImageCrashModel {
    fn persists_name(&mut self) -> bool {
        match self.image {
            CrashImage::Nothing => false,
            CrashImage::Everything | CrashImage::Torn(_) => true,
            CrashImage::Subset(_) => self.below(2) == 1,
        }
    }

    fn sector(&mut self, durable: &mut [u8], written: &[Vec<u8>]) {
        let Some(newest) = written.last() else { return };
        match self.image {
            CrashImage::Nothing => {}
            CrashImage::Everything => durable.copy_from_slice(newest),
            CrashImage::Subset(_) => {
                if let Some(picked) = self.below(written.len() + 1).checked_sub(1) {
                    durable.copy_from_slice(&written[picked]);
                }
            }
            CrashImage::Torn(_) => {
                let arrived = match self.intact_count {
                    0 => self.below(durable.len()),
                    _ => durable.len(),
                };
                durable[..arrived].copy_from_slice(&newest[..arrived]);
                // Nothing after the torn sector persists.
                match self.intact_count.checked_sub(1) {
                    Some(left) => self.intact_count = left,
                    None => self.image = CrashImage::Nothing,
                }
            }
        }
    }
}
