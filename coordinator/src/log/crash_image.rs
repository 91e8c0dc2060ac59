//! What a crash leaves of writes that were not synced.

use serde::{Deserialize, Serialize};
use synod_proto::random::Random;

/// What a crash leaves of the unsynced writes. For other cases, [`crash`](super::MemoryDisk::crash) lets the caller
/// decide for every sector.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CrashImage {
    /// No unsynced sector arrived, and no unsynced name.
    Nothing,
    /// Everything arrived, though no sync has said so.
    Everything,
    /// A random part of the sectors and names arrived; where one was written twice, any of its contents.
    Subset(u64),
    /// The sectors arrived in order up to one that was torn; the rest is as it was before. Unsynced names arrived.
    Torn(u64),
}

pub(super) trait Survival {
    /// Whether a creation or removal of a name arrived.
    fn has_name(&mut self) -> bool;

    /// Turns the content of a sector on the platter into what is there after the crash.
    fn sector(&mut self, platter: &mut [u8], written: &[Vec<u8>]);
}

/// The caller decides.
pub(super) struct Chosen<F>(pub(super) F);

impl<F: FnMut(usize) -> usize> Survival for Chosen<F> {
    fn has_name(&mut self) -> bool {
        self.0(2) == 1
    }

    fn sector(&mut self, platter: &mut [u8], written: &[Vec<u8>]) {
        if let Some(picked) = self.0(written.len() + 1).checked_sub(1) {
            platter.copy_from_slice(&written[picked]);
        }
    }
}

pub(super) struct Imaged {
    image: CrashImage,
    random: Random,
    /// Of a torn write: how many sectors arrive whole before the torn one.
    whole_count: usize,
}

impl Imaged {
    pub(super) fn new(image: CrashImage, sector_count: usize) -> Self {
        let seed = match image {
            CrashImage::Subset(seed) | CrashImage::Torn(seed) => seed,
            CrashImage::Nothing | CrashImage::Everything => 0,
        };
        let mut own = Self {
            image,
            random: Random::new(seed),
            whole_count: 0,
        };
        own.whole_count = own.below(sector_count.max(1));
        own
    }

    fn below(&mut self, bound: usize) -> usize {
        usize::try_from(self.random.next_u64() % bound as u64).expect("below a usize")
    }
}

impl Survival for Imaged {
    fn has_name(&mut self) -> bool {
        match self.image {
            CrashImage::Nothing => false,
            CrashImage::Everything | CrashImage::Torn(_) => true,
            CrashImage::Subset(_) => self.below(2) == 1,
        }
    }

    fn sector(&mut self, platter: &mut [u8], written: &[Vec<u8>]) {
        let Some(newest) = written.last() else { return };
        match self.image {
            CrashImage::Nothing => {}
            CrashImage::Everything => platter.copy_from_slice(newest),
            CrashImage::Subset(_) => {
                if let Some(picked) = self.below(written.len() + 1).checked_sub(1) {
                    platter.copy_from_slice(&written[picked]);
                }
            }
            CrashImage::Torn(_) => {
                let arrived = match self.whole_count {
                    0 => self.below(platter.len()),
                    _ => platter.len(),
                };
                platter[..arrived].copy_from_slice(&newest[..arrived]);
                // Behind the torn sector nothing arrives.
                match self.whole_count.checked_sub(1) {
                    Some(left) => self.whole_count = left,
                    None => self.image = CrashImage::Nothing,
                }
            }
        }
    }
}
