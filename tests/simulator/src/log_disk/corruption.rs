//! Corruption of synced data, and the exact loss that it may cause.
//!
//! The model knows the position of every synced batch, so it can determine which records an injected
//! corruption destroys without consulting the log. It then checks the log's report. The log must report a
//! destroyed record as unreadable: it may neither use nor omit it. It may report an intact record as
//! unreadable only if a whole batch is lost that may have held a later record of the same slot (L3, A10).
//! There are exactly two exceptions:
//!
//! - **The limit of L7.** If part of *the last synced batch* is destroyed, the log may treat that batch as a
//!   torn write and recover the complete state before it.
//! - **Rejection.** If the corruption hits the last batch's segment or a later one, or overwrites a header,
//!   the log may fail to open ([`LogError::TailLost`], [`LogError::ForeignSegment`]), because a promise may be lost.

use super::{LogDisk, SECTOR_BYTES, difference, matches_model};
use crate::checkers::{CheckKind, Violation, require};
use crate::disk_model::DiskModel;
use crate::rng::index_of;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use synod_coordinator::log::{BLOCK_BYTES, Disk, LogError, MemoryDisk};
use synod_coordinator_core::durable::{RecoveredState, WriteBatch};
use synod_coordinator_core::paxos::{AcceptedValue, Slot};
use synod_coordinator_core::state_machine::StateMachine;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CorruptionKind {
    /// A bit is flipped.
    Flip,
    Truncate,
    /// A sector's content is also written to another position.
    Misdirect,
    /// A sector's content is written to another position, and its own position is zeroed.
    MisdirectAndZero,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CorruptionTarget {
    /// Anywhere on the disk.
    Anywhere,
    /// Anywhere, after a clean shutdown of the log, so that no needed batch can be mistaken for a torn write.
    AnywhereAfterClose,
    /// In the last few batches.
    Last,
    /// In the last few batches, after a clean shutdown of the log.
    LastAfterClose,
}

/// Number of batches that count as the last few.
const LAST_COUNT: usize = 2;

/// A corruption to inject, with its exact position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Injection {
    /// Flips one bit of a byte.
    Flip { file: String, byte: usize, bit: u8 },
    Truncate {
        file: String,
        /// New length of the file in bytes.
        length: usize,
    },
    /// Writes a sector's content to the wrong position.
    Misdirect {
        /// The file's name and the sector's index.
        from: (String, usize),
        to: (String, usize),
        /// Whether the source sector is zeroed.
        is_moved: bool,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CorruptionVerdict {
    /// Nothing was destroyed, or only data that is not needed.
    Harmless,
    /// Records are unreadable, and the log reports them as such.
    Unreadable,
    /// The last synced batch was treated as a torn write: the limit of L7.
    LastBatchTruncated,
    Rejected,
}

/// A disk after corruption was injected.
#[derive(Debug)]
pub struct CorruptedDisk {
    pub verdict: CorruptionVerdict,
    /// Model of the remaining data; for a rejected data directory, of its previous contents.
    pub store: DiskModel,
    pub log: LogDisk,
}

#[derive(Debug, Default)]
struct ExpectedLoss {
    /// Slots whose latest record is destroyed.
    slots: BTreeSet<Slot>,
    /// Slots that a completely lost batch may have held, judging by the rest of the disk: those above the
    /// prefix decided before that batch, up to the last slot accepted after it, unless a later batch holds
    /// them.
    possibly_lost: BTreeSet<Slot>,
    /// Whether part of the last synced batch is destroyed.
    hits_last: bool,
}

/// Contents of every file before and after an injection.
#[derive(Debug)]
struct DiskDiff {
    before: BTreeMap<String, Vec<u8>>,
    after: BTreeMap<String, Vec<u8>>,
}

impl DiskDiff {
    fn is_hit(&self, file: &str, range: Range<usize>) -> bool {
        self.before[file].get(range.clone()) != self.after[file].get(range)
    }
}

impl CorruptionTarget {
    /// Returns whether the log is shut down cleanly first.
    pub fn closes_log_first(self) -> bool {
        matches!(self, Self::AnywhereAfterClose | Self::LastAfterClose)
    }
}

impl LogDisk {
    /// Chooses a corruption of this kind; `pick` selects the details. Returns `None` if there is nothing to
    /// corrupt, or if nothing was written since the last injection: if the log then treated the last batch as
    /// torn, the loss could not be attributed to one injection.
    pub fn choose_injection(
        &self,
        corruption: CorruptionKind,
        aim: CorruptionTarget,
        pick: u64,
    ) -> Option<Injection> {
        if self.is_corrupted {
            return None;
        }
        let names = self.segments();
        let closing_count = usize::from(aim.closes_log_first());
        let positions: Vec<(String, usize)> = match aim {
            // Choose among the used bytes: most of a batch's blocks are padding.
            CorruptionTarget::Anywhere | CorruptionTarget::AnywhereAfterClose => {
                names.iter().flat_map(|name| self.used_bytes(name)).collect()
            }
            CorruptionTarget::Last | CorruptionTarget::LastAfterClose => {
                let batches = self
                    .batch_locations
                    .iter()
                    .rev()
                    .skip(closing_count)
                    .take(LAST_COUNT);
                batches
                    .flat_map(|one| (one.range.start..one.values_end()).map(|byte| (one.file.clone(), byte)))
                    .collect()
            }
        };
        if positions.is_empty() {
            return None;
        }
        let (file, byte) = positions[index_of(pick, positions.len())].clone();
        let rest = pick.rotate_left(32);
        match corruption {
            CorruptionKind::Flip => {
                let bit = u8::try_from(rest % 8).expect("a bit index is below 8");
                Some(Injection::Flip { file, byte, bit })
            }
            CorruptionKind::Truncate => Some(Injection::Truncate { file, length: byte }),
            CorruptionKind::Misdirect | CorruptionKind::MisdirectAndZero => {
                let name = names[index_of(rest, names.len())].clone();
                let sector_count = self.disk.contents(&name)?.len() / SECTOR_BYTES;
                if sector_count == 0 {
                    return None;
                }
                let other = (name, index_of(rest >> 8, sector_count));
                let own = (file, byte / SECTOR_BYTES);
                // The targeted sector is either the destination or the source of the misdirected write.
                let (from, to) = if rest & 1 == 0 { (other, own) } else { (own, other) };
                let is_moved = corruption == CorruptionKind::MisdirectAndZero;
                (from != to).then_some(Injection::Misdirect { from, to, is_moved })
            }
        }
    }

    /// Returns a corruption that hits only the latest record of a slot, or `None` if that record is empty or
    /// does not exist.
    pub fn injection_for_slot(&self, slot: Slot) -> Option<Injection> {
        self.batch_locations.iter().rev().find_map(|one| {
            let (_, range) = one.values.iter().rev().find(|(held, _)| *held == slot)?;
            (!range.is_empty()).then(|| Injection::Flip {
                file: one.file.clone(),
                byte: range.start,
                bit: 0,
            })
        })
    }

    /// Corrupts the latest record of a slot, whether or not a process is running. The last batch is spared,
    /// because recovery would treat it as a torn write. Returns the updated model, or `None` if there is
    /// nothing to corrupt.
    ///
    /// # Errors
    ///
    /// Fails if a process started now would wrongly use, omit or truncate a record.
    pub fn corrupt_record(&mut self, store: &DiskModel, slot: Slot) -> Result<Option<DiskModel>, Violation> {
        let is_last = |one: &super::BatchLocation| one.values.iter().any(|(held, _)| *held == slot);
        if self.batch_locations.last().is_none_or(is_last) {
            return Ok(None);
        }
        let Some(injection) = self.injection_for_slot(slot) else {
            return Ok(None);
        };
        let corrupted = self.inject_into_copy(store, &injection)?;
        if corrupted.verdict == CorruptionVerdict::Harmless {
            // The slot is decided and an older record substitutes for this one, so nothing would be lost.
            return Ok(None);
        }
        require(corrupted.verdict == CorruptionVerdict::Unreadable, || {
            format!(
                "replica {}: {injection:?} resulted in {:?}",
                self.replica, corrupted.verdict
            )
        })?;
        injection.apply(&self.disk);
        self.is_corrupted = true;
        Ok(Some(corrupted.store))
    }

    fn used_bytes(&self, name: &str) -> Vec<(String, usize)> {
        let contents = self.disk.contents(name).unwrap_or_default();
        let used = contents.iter().enumerate().filter(|(_, byte)| **byte != 0);
        used.map(|(offset, _)| (name.to_string(), offset)).collect()
    }

    /// Shuts the log down cleanly, which appends a final batch without records. No process may be running.
    pub fn close(&mut self, store: &DiskModel) -> CheckKind {
        let opened = self.open_with_retries()?;
        let batch = WriteBatch {
            meta: store.meta().clone(),
            accepted: Vec::new(),
        };
        opened
            .log
            .close()
            .map_err(|error| Violation(format!("close: {error}")))?;
        self.record_location(&batch, store.undo_of(&batch));
        Ok(())
    }

    /// Injects corruption into a copy of the disk while no process is running, and checks what the log
    /// recovers.
    ///
    /// # Errors
    ///
    /// Fails if the log wrongly uses, omits or truncates a record.
    pub fn inject_into_copy(
        &self,
        store: &DiskModel,
        injection: &Injection,
    ) -> Result<CorruptedDisk, Violation> {
        let mut log = self.copy();
        log.planned = self.planned;
        let hits_end = log.hits_end(injection);
        let changed = log.inject(injection);
        let mut store = store.clone();
        let state = store.machine().cloned();
        let destroyed = log.destroyed(&changed, &store);
        let violation_for =
            |text: String| Violation(format!("replica {}: after {injection:?}: {text}", self.replica));
        let opened = match log.open() {
            Ok(opened) => opened,
            Err(error) => {
                let is_rejection =
                    matches!(error, LogError::TailLost { .. } | LogError::ForeignSegment { .. });
                if !is_rejection || !hits_end {
                    return Err(violation_for(format!("cannot open the log: {error}")));
                }
                let verdict = CorruptionVerdict::Rejected;
                return Ok(CorruptedDisk { verdict, store, log });
            }
        };
        let mut values = Vec::new();
        let loaded = opened.log.load(Slot::ZERO, |accepted| values.push(accepted));
        loaded.map_err(|error| violation_for(format!("load: {error}")))?;
        if opened.machine != state {
            let slot = |machine: Option<&StateMachine>| machine.map(StateMachine::applied_up_to);
            let (found, written) = (slot(opened.machine.as_ref()), slot(state.as_ref()));
            return Err(violation_for(format!(
                "recovered the checkpoint of slot {found:?}, expected {written:?}: {:?}",
                opened.report.checkpoint_problems
            )));
        }
        let found = opened.recovered;
        let verdict = match check_recovery(&found, &values, &store, &destroyed) {
            Ok(verdict) => verdict,
            Err(_) if destroyed.hits_last => {
                let last = log.batch_locations.pop().expect("the last batch was hit");
                store.undo(last.undo);
                // The corruption may have hit more than the last batch.
                let left = log.destroyed(&changed, &store);
                check_recovery(&found, &values, &store, &left).map_err(|error| violation_for(error.0))?;
                CorruptionVerdict::LastBatchTruncated
            }
            Err(violation) => return Err(violation_for(violation.0)),
        };
        for (slot, ballot) in &found.readable {
            store.fall_back(*slot, *ballot);
        }
        store.set_unreadable(found.unreadable.clone());
        require(matches_model(&found, &store), || {
            format!(
                "replica {}: {}",
                self.replica,
                difference(&found, &store.recover().0)
            )
        })?;
        log.is_corrupted = true;
        log.arm();
        Ok(CorruptedDisk { verdict, store, log })
    }

    fn inject(&self, injection: &Injection) -> DiskDiff {
        let contents = |disk: &MemoryDisk| -> BTreeMap<String, Vec<u8>> {
            let names = disk.list().unwrap_or_default();
            let files = names.into_iter().filter_map(|name| {
                let bytes = disk.contents(&name)?;
                Some((name, bytes))
            });
            files.collect()
        };
        let before = contents(&self.disk);
        injection.apply(&self.disk);
        let after = contents(&self.disk);
        DiskDiff { before, after }
    }

    /// Returns the records of `store` that a change has destroyed.
    fn destroyed(&self, changed: &DiskDiff, store: &DiskModel) -> ExpectedLoss {
        let mut destroyed = ExpectedLoss::default();
        let mut newer = BTreeSet::new();
        // The state after the current batch, and the last accepted slot according to the next readable batch.
        let (mut state, mut accepted_up_to) = (store.meta(), Slot::ZERO);
        // The log may have deleted a segment since its batches were recorded here.
        let there = self
            .batch_locations
            .iter()
            .filter(|one| changed.before.contains_key(&one.file));
        for (age, one) in there.rev().enumerate() {
            // A batch whose end was truncated is lost, even if the rest of it is readable.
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
                    .possibly_lost
                    .extend(slots.filter(|slot| !newer.contains(slot)));
            } else {
                accepted_up_to = state.accepted_up_to;
            }
            state = one.undo.meta();
        }
        destroyed
    }

    /// Returns whether an injection touches the last batch's file or a later one, or overwrites a header.
    fn hits_end(&self, injection: &Injection) -> bool {
        let last = self
            .batch_locations
            .last()
            .map(|one| one.file.as_str())
            .unwrap_or_default();
        let is_end = |file: &String| file.as_str() >= last;
        match injection {
            Injection::Flip { file, .. } | Injection::Truncate { file, .. } => is_end(file),
            Injection::Misdirect { from, to, is_moved } => {
                let is_header = to.1 < BLOCK_BYTES / SECTOR_BYTES;
                is_end(&to.0) || is_header || (*is_moved && is_end(&from.0))
            }
        }
    }
}

impl super::BatchLocation {
    fn header_end(&self) -> usize {
        self.range.start + self.header_bytes
    }

    fn values_end(&self) -> usize {
        self.values
            .last()
            .map_or(self.header_end(), |(_, range)| range.end)
    }
}

impl Injection {
    fn apply(&self, disk: &MemoryDisk) {
        match self {
            Self::Flip { file, byte, bit } => disk.flip(file, *byte, *bit),
            Self::Truncate { file, length } => disk.truncate(file, *length),
            Self::Misdirect { from, to, is_moved } => {
                let sector = |index: usize| index * SECTOR_BYTES..(index + 1) * SECTOR_BYTES;
                let contents = disk.contents(&from.0).unwrap_or_default();
                let target_bytes = disk.contents(&to.0).map_or(0, |bytes| bytes.len());
                // The sector may no longer exist in a truncated file.
                let Some(content) = contents.get(sector(from.1)) else {
                    return;
                };
                if target_bytes < sector(to.1).end {
                    return;
                }
                if *is_moved {
                    disk.overwrite(&from.0, sector(from.1), 0);
                }
                disk.misdirect_write(&to.0, to.1 * SECTOR_BYTES, content);
            }
        }
    }
}

/// Checks the log's report for every record.
fn check_recovery(
    found: &RecoveredState,
    values: &[AcceptedValue],
    store: &DiskModel,
    destroyed: &ExpectedLoss,
) -> Result<CorruptionVerdict, Violation> {
    require(found.meta == *store.meta(), || {
        format!("the log recovered {:?}, expected {:?}", found.meta, store.meta())
    })?;
    let read: BTreeMap<Slot, &AcceptedValue> = values.iter().map(|one| (one.slot, one)).collect();
    // Recovery does not read slots that a checkpoint covers.
    for (slot, (ballot, value)) in store.records().range(store.compacted_up_to().next()..) {
        let is_lost = destroyed.slots.contains(slot) || store.unreadable().contains(slot);
        let is_reported = found.unreadable.contains(slot);
        match read.get(slot) {
            Some(one) => {
                // For a decided slot, every older record that is still readable holds the decided value.
                let is_substitute = *slot <= store.meta().decided_up_to && one.ballot < *ballot;
                require(
                    one.value == *value && (one.ballot == *ballot || is_substitute),
                    || format!("slot {slot} reads as {one:?}; ballot {ballot} was synced last"),
                )?;
                require(!is_lost || is_substitute, || {
                    format!("slot {slot} is readable although its record was destroyed")
                })?;
                require(!is_reported, || {
                    format!("slot {slot} is both read and reported as unreadable")
                })?;
            }
            None => {
                require(is_reported, || {
                    format!("slot {slot} is reported as empty although it was synced in ballot {ballot}")
                })?;
            }
        }
    }
    let unknown = values.iter().find(|one| !store.records().contains_key(&one.slot));
    require(unknown.is_none(), || format!("{unknown:?} was never written"))?;
    let is_excused = |slot: &&Slot| {
        destroyed.slots.contains(slot)
            || destroyed.possibly_lost.contains(slot)
            || store.unreadable().contains(slot)
    };
    let intact = found.unreadable.iter().find(|slot| !is_excused(slot));
    require(intact.is_none(), || {
        format!("slot {intact:?} is reported as unreadable although it is intact")
    })?;
    Ok(match found.unreadable == store.recover().0.unreadable {
        true => CorruptionVerdict::Harmless,
        false => CorruptionVerdict::Unreadable,
    })
}
