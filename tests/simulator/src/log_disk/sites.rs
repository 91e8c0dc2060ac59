//! Enumerates the sites at which a log can be corrupted.

use super::corruption::Injection;
use super::{BatchLocation, LogDisk, SECTOR_BYTES};

/// A position in the log and the corruption to inject there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CorruptionSite {
    /// The corrupted structure and kind of corruption; for a header, also the index of the word.
    pub class: (&'static str, usize),
    pub injection: Injection,
    /// Whether the log is shut down cleanly first.
    pub closes_log_first: bool,
}

/// Number of a batch's words that are corrupted individually: all fixed header fields and one record.
const BATCH_WORD_COUNT: usize = 32;
const SEGMENT_WORD_COUNT: usize = 12;
const WORD_BYTES: usize = 8;

impl LogDisk {
    /// Returns all sites in a deterministic order.
    pub fn sites(&self) -> Vec<CorruptionSite> {
        let mut sites = SiteList::default();
        let last = self.batch_locations.len().saturating_sub(1);
        for (index, one) in self.batch_locations.iter().enumerate() {
            sites.of_batch(one, index);
            let next = &self.batch_locations[if index == last { 0 } else { index + 1 }];
            sites.misdirected(
                "first sector of a batch copied over the next batch's",
                one,
                next,
                false,
            );
            sites.misdirected(
                "first sector of a batch moved over the next batch's",
                one,
                next,
                true,
            );
            sites.misdirected(
                "first sector of a batch copied over an older batch's",
                next,
                one,
                false,
            );
        }
        if let Some(one) = self.batch_locations.last() {
            let header = one.range.start + 6 * WORD_BYTES;
            let value = one.values.first().map(|(_, range)| range.start);
            for byte in [header].into_iter().chain(value) {
                let file = one.file.clone();
                sites.all.push(CorruptionSite {
                    class: ("last batch of a crashed replica", byte - one.range.start),
                    injection: Injection::Flip { file, byte, bit: 0 },
                    closes_log_first: false,
                });
            }
        }
        for name in self.segments() {
            let length = self.disk.contents(&name).map_or(0, |bytes| bytes.len());
            for word in 0..SEGMENT_WORD_COUNT {
                sites.flip(("segment header", word), &name, word * WORD_BYTES, word);
            }
            let lengths = [0, 50, 4096, length / 2 + 7, length.saturating_sub(1)];
            for (number, length) in lengths.into_iter().enumerate() {
                let file = name.clone();
                sites.add(("truncated", number), Injection::Truncate { file, length });
            }
        }
        sites.all
    }
}

#[derive(Default)]
struct SiteList {
    all: Vec<CorruptionSite>,
}

impl SiteList {
    fn of_batch(&mut self, one: &BatchLocation, index: usize) {
        for word in 0..BATCH_WORD_COUNT.min(one.header_bytes / WORD_BYTES) {
            let byte = one.range.start + word * WORD_BYTES + index % WORD_BYTES;
            self.flip(("batch header", word), &one.file, byte, index);
        }
        for (_, range) in one.values.iter().filter(|(_, range)| !range.is_empty()) {
            let bytes = [range.start, range.start.midpoint(range.end), range.end - 1];
            for (number, byte) in bytes.into_iter().enumerate() {
                self.flip(("value", number), &one.file, byte, index);
            }
        }
        self.flip(("padding", 0), &one.file, one.range.end - 1, index);
    }

    fn misdirected(&mut self, class: &'static str, from: &BatchLocation, to: &BatchLocation, is_moved: bool) {
        let sector = |one: &BatchLocation| (one.file.clone(), one.range.start / SECTOR_BYTES);
        if sector(from) != sector(to) {
            let (from, to) = (sector(from), sector(to));
            self.add((class, 0), Injection::Misdirect { from, to, is_moved });
        }
    }

    /// Adds a site that flips a bit of this byte; `number` selects the bit.
    fn flip(&mut self, class: (&'static str, usize), file: &str, byte: usize, number: usize) {
        let (file, bit) = (
            file.to_string(),
            u8::try_from(number % 8).expect("a bit index is below 8"),
        );
        self.add(class, Injection::Flip { file, byte, bit });
    }

    fn add(&mut self, class: (&'static str, usize), injection: Injection) {
        self.all.push(CorruptionSite {
            class,
            injection,
            closes_log_first: true,
        });
    }
}
