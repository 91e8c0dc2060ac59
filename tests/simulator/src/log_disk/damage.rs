//! Damage to what was synced, and exactly what it may cost.
//!
//! The model knows where every synced batch lies, and so which records a strike destroys, without asking the log. Then
//! the log's report is judged. The log must report a destroyed record as unreadable: it may neither use it nor leave it
//! out. It may report an intact record as unreadable only if a whole batch is lost, which may have held a later record
//! of the same slot (L3, A10). There are two exceptions, and no others:
//!
//! - **The limit of L7.** Where a strike destroys part of *the last synced batch*, the log may take that batch for a
//!   torn write and show the state before it, all of it.
//! - **A refusal.** Where a strike hits the last batch's segment or one behind it, or puts something in the place of a
//!   header, the log may refuse to open ([`LogError::EndLost`], [`LogError::Foreign`]), because a promise may be lost.

use super::{LogDisk, SECTOR_BYTES, difference, holds};
use crate::chance::place_of;
use crate::checkers::{Check, Violation, require};
use crate::store::Store;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use synod_coordinator::log::{BLOCK_BYTES, Disk, LogError, MemoryDisk};
use synod_coordinator_core::durable::{Batch, Recovered};
use synod_coordinator_core::machine::Machine;
use synod_coordinator_core::paxos::{Accepted, Slot};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Damage {
    /// A bit is flipped.
    Flip,
    Truncate,
    /// A sector's content lies at another place, too.
    Misdirect,
    /// A sector's content lies at another place, and at its own there are zeros.
    MisdirectAway,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Aim {
    /// Anywhere on the disk.
    Anywhere,
    /// Anywhere, after the log was closed in an orderly way: nothing that matters can be taken for torn.
    AnywhereBeforeClose,
    /// At the last few batches.
    Last,
    /// At the last few batches, after the log was closed in an orderly way.
    LastBeforeClose,
}

/// How many batches count as the last few.
const LAST_COUNT: usize = 2;

/// One strike, byte by byte.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Strike {
    /// A bit of a byte.
    Flip { file: String, byte: usize, bit: u8 },
    Truncate {
        file: String,
        /// Its new length in bytes.
        length: usize,
    },
    /// A sector's content lands elsewhere.
    Misdirect {
        /// The file's name and the sector's index.
        from: (String, usize),
        to: (String, usize),
        /// Whether it is missing where it belongs.
        is_moved: bool,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// Nothing was destroyed, or what was is not needed.
    Harmless,
    /// Records are unreadable, and known to be.
    Unreadable,
    /// The last synced batch was taken for a torn write: the limit of L7.
    LastBatchCut,
    Refused,
}

/// A disk that was struck, with what is left of it.
#[derive(Debug)]
pub struct Struck {
    pub verdict: Verdict,
    /// The model of what is left. Of a refused directory: what it was.
    pub store: Store,
    pub log: LogDisk,
}

#[derive(Debug, Default)]
struct Destroyed {
    /// Slots whose latest record is gone.
    slots: BTreeSet<Slot>,
    /// Slots that a wholly lost batch may have held, as far as the rest of the disk tells: those above the prefix that
    /// was decided before that batch, up to the last slot accepted after it, unless a later batch holds them.
    doubtful: BTreeSet<Slot>,
    /// Whether part of the last synced batch is gone.
    hits_last: bool,
}

/// Every file, before a strike and after it.
#[derive(Debug)]
struct Changed {
    before: BTreeMap<String, Vec<u8>>,
    after: BTreeMap<String, Vec<u8>>,
}

impl Changed {
    fn is_hit(&self, file: &str, range: Range<usize>) -> bool {
        self.before[file].get(range.clone()) != self.after[file].get(range)
    }
}

impl Aim {
    /// Whether the log is closed in an orderly way before.
    pub fn is_before_close(self) -> bool {
        matches!(self, Self::AnywhereBeforeClose | Self::LastBeforeClose)
    }
}

impl LogDisk {
    /// A strike of this kind; `pick` selects the rest. `None` if there is nothing to strike, or nothing was written
    /// since the last strike: if the log then took the last batch for torn, nobody could tell the cost of that strike
    /// alone.
    pub fn aim(&self, damage: Damage, aim: Aim, pick: u64) -> Option<Strike> {
        if self.is_struck {
            return None;
        }
        let names = self.segments();
        let closing_count = usize::from(aim.is_before_close());
        let places: Vec<(String, usize)> = match aim {
            // Bytes that matter: most of the blocks that batches fill up is padding.
            Aim::Anywhere | Aim::AnywhereBeforeClose => {
                names.iter().flat_map(|name| self.used_bytes(name)).collect()
            }
            Aim::Last | Aim::LastBeforeClose => {
                let batches = self.placed.iter().rev().skip(closing_count).take(LAST_COUNT);
                batches
                    .flat_map(|one| (one.range.start..one.values_end()).map(|byte| (one.file.clone(), byte)))
                    .collect()
            }
        };
        if places.is_empty() {
            return None;
        }
        let (file, byte) = places[place_of(pick, places.len())].clone();
        let rest = pick.rotate_left(32);
        match damage {
            Damage::Flip => {
                let bit = u8::try_from(rest % 8).expect("below eight");
                Some(Strike::Flip { file, byte, bit })
            }
            Damage::Truncate => Some(Strike::Truncate { file, length: byte }),
            Damage::Misdirect | Damage::MisdirectAway => {
                let name = names[place_of(rest, names.len())].clone();
                let sector_count = self.disk.contents(&name)?.len() / SECTOR_BYTES;
                if sector_count == 0 {
                    return None;
                }
                let other = (name, place_of(rest >> 8, sector_count));
                let own = (file, byte / SECTOR_BYTES);
                // The sector that is aimed at is overwritten, or its own content lands elsewhere.
                let (from, to) = if rest & 1 == 0 { (other, own) } else { (own, other) };
                let is_moved = damage == Damage::MisdirectAway;
                (from != to).then_some(Strike::Misdirect { from, to, is_moved })
            }
        }
    }

    /// A strike at the latest record of a slot, and at no other. `None` if it has no value, or there is none.
    pub fn aim_at(&self, slot: Slot) -> Option<Strike> {
        self.placed.iter().rev().find_map(|one| {
            let (_, range) = one.values.iter().rev().find(|(held, _)| *held == slot)?;
            (!range.is_empty()).then(|| Strike::Flip {
                file: one.file.clone(),
                byte: range.start,
                bit: 0,
            })
        })
    }

    /// The latest record of a slot rots, whether a process runs or not; but not in the last batch, where a start would
    /// take that for a torn write. Returns what is left, for the model, or `None` if there is nothing to strike.
    ///
    /// # Errors
    /// A process that started now would use, leave out or cut off what it must not.
    pub fn rot(&mut self, store: &Store, slot: Slot) -> Result<Option<Store>, Violation> {
        let is_last = |one: &super::Placed| one.values.iter().any(|(held, _)| *held == slot);
        if self.placed.last().is_none_or(is_last) {
            return Ok(None);
        }
        let Some(strike) = self.aim_at(slot) else {
            return Ok(None);
        };
        let struck = self.struck(store, &strike)?;
        if struck.verdict == Verdict::Harmless {
            // An older record of the slot stands in for it, since it is decided: nothing would be lost.
            return Ok(None);
        }
        require(struck.verdict == Verdict::Unreadable, || {
            format!(
                "replica {}: {strike:?} came to {:?}",
                self.replica, struck.verdict
            )
        })?;
        strike.hit(&self.disk);
        self.is_struck = true;
        Ok(Some(struck.store))
    }

    fn used_bytes(&self, name: &str) -> Vec<(String, usize)> {
        let contents = self.disk.contents(name).unwrap_or_default();
        let used = contents.iter().enumerate().filter(|(_, byte)| **byte != 0);
        used.map(|(place, _)| (name.to_string(), place)).collect()
    }

    /// Closes the log in an orderly way: one more batch, without records, ends it. Only while no process runs.
    pub fn close(&mut self, store: &Store) -> Check {
        let opened = self.open_through()?;
        let batch = Batch {
            meta: store.meta().clone(),
            accepted: Vec::new(),
        };
        opened
            .log
            .close()
            .map_err(|error| Violation(format!("close: {error}")))?;
        self.place(&batch, store.undo_of(&batch));
        Ok(())
    }

    /// Strikes a copy of the disk, while no process runs, and judges what the log makes of it.
    ///
    /// # Errors
    /// The log uses, leaves out or cuts off what it must not.
    pub fn struck(&self, store: &Store, strike: &Strike) -> Result<Struck, Violation> {
        let mut log = self.copy();
        log.planned = self.planned;
        let hits_end = log.hits_end(strike);
        let changed = log.suffer(strike);
        let mut store = store.clone();
        let state = store.machine().cloned();
        let destroyed = log.destroyed(&changed, &store);
        let told = |text: String| Violation(format!("replica {}: after {strike:?}: {text}", self.replica));
        let opened = match log.open() {
            Ok(opened) => opened,
            Err(error) => {
                let is_refusal = matches!(error, LogError::EndLost { .. } | LogError::Foreign { .. });
                if !is_refusal || !hits_end {
                    return Err(told(format!("the log does not open: {error}")));
                }
                let verdict = Verdict::Refused;
                return Ok(Struck { verdict, store, log });
            }
        };
        let mut values = Vec::new();
        let loaded = opened.log.load(Slot::ZERO, |accepted| values.push(accepted));
        loaded.map_err(|error| told(format!("load: {error}")))?;
        if opened.machine != state {
            let slot = |machine: Option<&Machine>| machine.map(Machine::applied_up_to);
            let (found, written) = (slot(opened.machine.as_ref()), slot(state.as_ref()));
            return Err(told(format!(
                "the state of slot {found:?} is found, and not the one of {written:?}: {:?}",
                opened.report.checkpoint_problems
            )));
        }
        let found = opened.recovered;
        let verdict = match judge(&found, &values, &store, &destroyed) {
            Ok(verdict) => verdict,
            Err(_) if destroyed.hits_last => {
                let last = log.placed.pop().expect("the last batch was hit");
                store.take_back(last.undo);
                // The strike may have hit more than the last batch.
                let left = log.destroyed(&changed, &store);
                judge(&found, &values, &store, &left).map_err(|error| told(error.0))?;
                Verdict::LastBatchCut
            }
            Err(violation) => return Err(told(violation.0)),
        };
        for (slot, ballot) in &found.readable {
            store.fall_back(*slot, *ballot);
        }
        store.lose(found.unreadable.clone());
        require(holds(&found, &store), || {
            format!(
                "replica {}: {}",
                self.replica,
                difference(&found, &store.recover().0)
            )
        })?;
        log.is_struck = true;
        log.arm();
        Ok(Struck { verdict, store, log })
    }

    fn suffer(&self, strike: &Strike) -> Changed {
        let contents = |disk: &MemoryDisk| -> BTreeMap<String, Vec<u8>> {
            let names = disk.list().unwrap_or_default();
            let files = names.into_iter().filter_map(|name| {
                let bytes = disk.contents(&name)?;
                Some((name, bytes))
            });
            files.collect()
        };
        let before = contents(&self.disk);
        strike.hit(&self.disk);
        let after = contents(&self.disk);
        Changed { before, after }
    }

    /// What a change has destroyed of what `store` holds.
    fn destroyed(&self, changed: &Changed, store: &Store) -> Destroyed {
        let mut destroyed = Destroyed::default();
        let mut newer = BTreeSet::new();
        // The state after the current batch, and the last accepted slot, by the next batch that can be read.
        let (mut state, mut accepted_up_to) = (store.meta(), Slot::ZERO);
        // The log may have given up a segment that was still there when this was noted.
        let there = self
            .placed
            .iter()
            .filter(|one| changed.before.contains_key(&one.file));
        for (age, one) in there.rev().enumerate() {
            // A batch whose end was cut off with its file is lost, even if the rest of it can be read.
            let is_cut = changed.after[&one.file].len() < one.range.end;
            let is_lost = is_cut || changed.is_hit(&one.file, one.range.start..one.header_end());
            let mut is_any_lost = is_lost;
            for (slot, range) in one.values.iter().rev() {
                let is_lost = is_lost || changed.is_hit(&one.file, range.clone());
                is_any_lost |= is_lost;
                if newer.insert(*slot) && is_lost {
                    destroyed.slots.insert(*slot);
                }
            }
            destroyed.hits_last |= age == 0 && is_any_lost;
            if is_lost {
                let first = one.undo.meta().decided_up_to.next();
                let slots = (first.0..=accepted_up_to.0).map(Slot);
                destroyed
                    .doubtful
                    .extend(slots.filter(|slot| !newer.contains(slot)));
            } else {
                accepted_up_to = state.accepted_up_to;
            }
            state = one.undo.meta();
        }
        destroyed
    }

    /// Whether a strike touches the file of the last batch or a later one, or puts something in place of a header.
    fn hits_end(&self, strike: &Strike) -> bool {
        let last = self
            .placed
            .last()
            .map(|one| one.file.as_str())
            .unwrap_or_default();
        let is_end = |file: &String| file.as_str() >= last;
        match strike {
            Strike::Flip { file, .. } | Strike::Truncate { file, .. } => is_end(file),
            Strike::Misdirect { from, to, is_moved } => {
                let is_header = to.1 < BLOCK_BYTES / SECTOR_BYTES;
                is_end(&to.0) || is_header || (*is_moved && is_end(&from.0))
            }
        }
    }
}

impl super::Placed {
    fn header_end(&self) -> usize {
        self.range.start + self.header_bytes
    }

    fn values_end(&self) -> usize {
        self.values
            .last()
            .map_or(self.header_end(), |(_, range)| range.end)
    }
}

impl Strike {
    fn hit(&self, disk: &MemoryDisk) {
        match self {
            Self::Flip { file, byte, bit } => disk.flip(file, *byte, *bit),
            Self::Truncate { file, length } => disk.truncate(file, *length),
            Self::Misdirect { from, to, is_moved } => {
                let sector = |index: usize| index * SECTOR_BYTES..(index + 1) * SECTOR_BYTES;
                let contents = disk.contents(&from.0).unwrap_or_default();
                let target_bytes = disk.contents(&to.0).map_or(0, |bytes| bytes.len());
                // In a file that was cut short there may be no such sector any more.
                let Some(content) = contents.get(sector(from.1)) else {
                    return;
                };
                if target_bytes < sector(to.1).end {
                    return;
                }
                if *is_moved {
                    disk.overwrite(&from.0, sector(from.1), 0);
                }
                disk.paste(&to.0, to.1 * SECTOR_BYTES, content);
            }
        }
    }
}

/// Whether the log's report is true for every record.
fn judge(
    found: &Recovered,
    values: &[Accepted],
    store: &Store,
    destroyed: &Destroyed,
) -> Result<Verdict, Violation> {
    require(found.meta == *store.meta(), || {
        format!("the log found {:?}, not {:?}", found.meta, store.meta())
    })?;
    let read: BTreeMap<Slot, &Accepted> = values.iter().map(|one| (one.slot, one)).collect();
    // No start asks for what a checkpoint covers.
    for (slot, (ballot, value)) in store.records().range(store.forgotten_up_to().next()..) {
        let is_lost = destroyed.slots.contains(slot) || store.unreadable().contains(slot);
        let is_reported = found.unreadable.contains(slot);
        match read.get(slot) {
            Some(one) => {
                // For a decided slot, every older record that can still be read holds the decided value.
                let is_stand_in = *slot <= store.meta().decided_up_to && one.ballot < *ballot;
                require(
                    one.value == *value && (one.ballot == *ballot || is_stand_in),
                    || format!("slot {slot} reads as {one:?}; ballot {ballot} was synced last"),
                )?;
                require(!is_lost || is_stand_in, || {
                    format!("slot {slot} is read, though its record was destroyed")
                })?;
                require(!is_reported, || format!("slot {slot} is both read and reported"))?;
            }
            None => {
                require(is_reported, || {
                    format!("slot {slot} is reported as empty, though it was synced in ballot {ballot}")
                })?;
            }
        }
    }
    let unknown = values.iter().find(|one| !store.records().contains_key(&one.slot));
    require(unknown.is_none(), || format!("{unknown:?} was never written"))?;
    let is_excused = |slot: &&Slot| {
        destroyed.slots.contains(slot)
            || destroyed.doubtful.contains(slot)
            || store.unreadable().contains(slot)
    };
    let intact = found.unreadable.iter().find(|slot| !is_excused(slot));
    require(intact.is_none(), || {
        format!("slot {intact:?} is reported as unreadable, though nothing happened to it")
    })?;
    Ok(match found.unreadable == store.recover().0.unreadable {
        true => Verdict::Harmless,
        false => Verdict::Unreadable,
    })
}
