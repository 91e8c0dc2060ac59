//! The places of a log that damage can hit.

use super::damage::Strike;
use super::{LogDisk, Placed, SECTOR_BYTES};

/// One place and what happens there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Site {
    /// What is damaged, and how; for a header, which of its words.
    pub class: (&'static str, usize),
    pub strike: Strike,
    /// Whether the log was closed in an orderly way before.
    pub is_before_close: bool,
}

/// How many words of a batch are damaged one by one: all fixed fields of its header, and a record.
const BATCH_WORD_COUNT: usize = 32;
const SEGMENT_WORD_COUNT: usize = 12;
const WORD_BYTES: usize = 8;

impl LogDisk {
    /// Every place, in a fixed order.
    pub fn sites(&self) -> Vec<Site> {
        let mut sites = Sites::default();
        let last = self.placed.len().saturating_sub(1);
        for (index, one) in self.placed.iter().enumerate() {
            sites.of_batch(one, index);
            let next = &self.placed[if index == last { 0 } else { index + 1 }];
            sites.misdirected("sector: a batch's first, over the next one's", one, next, false);
            sites.misdirected("sector: a batch's first, gone to the next one's", one, next, true);
            sites.misdirected("sector: a batch's first, over an older one's", next, one, false);
        }
        if let Some(one) = self.placed.last() {
            let header = one.range.start + 6 * WORD_BYTES;
            let value = one.values.first().map(|(_, range)| range.start);
            for byte in [header].into_iter().chain(value) {
                let file = one.file.clone();
                sites.all.push(Site {
                    class: ("last batch of a crashed replica", byte - one.range.start),
                    strike: Strike::Flip { file, byte, bit: 0 },
                    is_before_close: false,
                });
            }
        }
        for name in self.segments() {
            let length = self.disk.contents(&name).map_or(0, |bytes| bytes.len());
            for word in 0..SEGMENT_WORD_COUNT {
                sites.flip(("header of a segment", word), &name, word * WORD_BYTES, word);
            }
            let lengths = [0, 50, 4096, length / 2 + 7, length.saturating_sub(1)];
            for (number, length) in lengths.into_iter().enumerate() {
                let file = name.clone();
                sites.add(("truncated", number), Strike::Truncate { file, length });
            }
        }
        sites.all
    }
}

#[derive(Default)]
struct Sites {
    all: Vec<Site>,
}

impl Sites {
    fn of_batch(&mut self, one: &Placed, index: usize) {
        for word in 0..BATCH_WORD_COUNT.min(one.header_bytes / WORD_BYTES) {
            let byte = one.range.start + word * WORD_BYTES + index % WORD_BYTES;
            self.flip(("header of a batch", word), &one.file, byte, index);
        }
        for (_, range) in one.values.iter().filter(|(_, range)| !range.is_empty()) {
            let bytes = [range.start, range.start.midpoint(range.end), range.end - 1];
            for (number, byte) in bytes.into_iter().enumerate() {
                self.flip(("value", number), &one.file, byte, index);
            }
        }
        self.flip(("padding", 0), &one.file, one.range.end - 1, index);
    }

    fn misdirected(&mut self, class: &'static str, from: &Placed, to: &Placed, is_moved: bool) {
        let sector = |one: &Placed| (one.file.clone(), one.range.start / SECTOR_BYTES);
        if sector(from) != sector(to) {
            let (from, to) = (sector(from), sector(to));
            self.add((class, 0), Strike::Misdirect { from, to, is_moved });
        }
    }

    /// Flips a bit of this byte, another one for the next number.
    fn flip(&mut self, class: (&'static str, usize), file: &str, byte: usize, number: usize) {
        let (file, bit) = (file.to_string(), u8::try_from(number % 8).expect("below eight"));
        self.add(class, Strike::Flip { file, byte, bit });
    }

    fn add(&mut self, class: (&'static str, usize), strike: Strike) {
        self.all.push(Site {
            class,
            strike,
            is_before_close: true,
        });
    }
}
