//! A replica's disk, as far as the core can tell: batches that are synced, and at most one that is under way.
//!
//! A crash keeps what is synced, and keeps or loses the batch under way as a whole, since a torn batch is cut when the
//! log is opened (L7). Corruption makes single slots unreadable (L3); a directory can be wiped, or put back as an older
//! copy of itself (L10). Checkpoints lie beside the records, and those that they cover are given up.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use synod_coordinator_core::durable::{Batch, Meta, Recovered};
use synod_coordinator_core::effects::Fetch;
use synod_coordinator_core::machine::Machine;
use synod_coordinator_core::paxos::{Accepted, Ballot, Slot};
use synod_proto::ids::Incarnation;

/// What becomes of the write that is under way when the machine crashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UnsyncedWrite {
    /// The disk is as if the write had never been made.
    Lost,
    /// It reached the disk, though nobody was told.
    Kept,
}

/// What a batch replaced: with it, the batch can be taken back.
#[derive(Clone, Debug)]
pub struct Undo {
    meta: Meta,
    records: Vec<(Slot, Option<(Ballot, Bytes)>)>,
    unreadable: BTreeSet<Slot>,
}

impl Undo {
    /// The state that the batch replaced.
    pub fn meta(&self) -> &Meta {
        &self.meta
    }
}

/// One directory's content. A clone is a copy of the directory.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Store {
    pub incarnation: Incarnation,
    meta: Meta,
    records: BTreeMap<Slot, (Ballot, Bytes)>,
    unreadable: BTreeSet<Slot>,
    /// Slots whose latest records have rotted under the running process, which may still hold them in memory.
    rotten: BTreeSet<Slot>,
    under_way: Option<Batch>,
    /// The last state that was written beside the log, and the one before it.
    checkpoints: Vec<Arc<Machine>>,
    /// The slots of the checkpoints that have rotted.
    damaged: BTreeSet<Slot>,
    /// The slot of the last checkpoint that the running process has read or written.
    state_at: Slot,
    /// The log has given up its records up to this slot.
    forgotten_up_to: Slot,
    /// The records that the log has given up.
    given_up: BTreeMap<Slot, (Ballot, Bytes)>,
}

impl Store {
    pub fn new(incarnation: Incarnation) -> Self {
        Self {
            incarnation,
            meta: Meta::default(),
            records: BTreeMap::new(),
            unreadable: BTreeSet::new(),
            rotten: BTreeSet::new(),
            under_way: None,
            checkpoints: Vec::new(),
            damaged: BTreeSet::new(),
            state_at: Slot::ZERO,
            forgotten_up_to: Slot::ZERO,
            given_up: BTreeMap::new(),
        }
    }

    /// The state that a start finds beside the log.
    pub fn machine(&self) -> Option<&Machine> {
        let sound = self.checkpoints.iter().rev().map(Arc::as_ref);
        let mut sound = sound.filter(|one| !self.damaged.contains(&one.applied_up_to()));
        sound.next()
    }

    /// Whether a start finds a state that covers all that the log has given up.
    pub fn has_state(&self) -> bool {
        self.forgotten_up_to == Slot::ZERO || self.machine().is_some()
    }

    /// Up to here the log has given up its records.
    pub fn forgotten_up_to(&self) -> Slot {
        self.forgotten_up_to
    }

    /// Whether this was the latest record of a slot that the log has given up.
    pub fn gave_up(&self, slot: Slot, value: &Bytes) -> bool {
        self.given_up.get(&slot).is_some_and(|(_, held)| held == value)
    }

    /// A state lies beside the log, durably. The replica has made it, or taken it over from a peer.
    pub fn keep_state(&mut self, machine: Machine, is_own: bool) {
        let slot = machine.applied_up_to();
        self.forgotten_up_to = match is_own {
            true => self.state_at.max(self.forgotten_up_to),
            false => slot.max(self.forgotten_up_to),
        };
        self.state_at = slot;
        self.damaged.remove(&slot);
        self.checkpoints
            .retain(|one| one.applied_up_to() == self.forgotten_up_to && one.applied_up_to() < slot);
        self.checkpoints.push(Arc::new(machine));
    }

    /// The records that the newest checkpoint makes useless are gone.
    pub fn give_up(&mut self) {
        let first_kept = self.forgotten_up_to.next();
        let kept = self.records.split_off(&first_kept);
        self.given_up
            .append(&mut std::mem::replace(&mut self.records, kept));
        self.unreadable = self.unreadable.split_off(&first_kept);
        self.rotten = self.rotten.split_off(&first_kept);
    }

    /// The slots of the checkpoints on disk that can be read, the newest last.
    pub fn sound_states(&self) -> Vec<Slot> {
        let slots = self.checkpoints.iter().map(|one| one.applied_up_to());
        slots.filter(|slot| !self.damaged.contains(slot)).collect()
    }

    /// A checkpoint rots.
    pub fn damage_state(&mut self, slot: Slot) {
        self.damaged.insert(slot);
    }

    /// A process has read the checkpoints, at its start or again.
    pub fn read_states(&mut self) {
        self.state_at = self
            .machine()
            .map_or(self.forgotten_up_to, Machine::applied_up_to);
    }

    /// The state that is on disk for sure.
    pub fn meta(&self) -> &Meta {
        &self.meta
    }

    /// The latest record of a slot that is on disk for sure and readable.
    pub fn record(&self, slot: Slot) -> Option<&(Ballot, Bytes)> {
        if self.unreadable.contains(&slot) {
            None
        } else {
            self.records.get(&slot)
        }
    }

    /// The latest record of a slot that a running process knows: it may remember what has rotted since it started.
    pub fn remembered(&self, slot: Slot) -> Option<&(Ballot, Bytes)> {
        let is_rotten = self.rotten.contains(&slot);
        self.record(slot)
            .or_else(|| self.records.get(&slot).filter(|_| is_rotten))
    }

    /// Whether the latest record of a slot has rotted since the running process started.
    pub fn is_rotten(&self, slot: Slot) -> bool {
        self.rotten.contains(&slot)
    }

    /// The latest record of the slot rots under a running process.
    pub fn rot(&mut self, slot: Slot) {
        self.rotten.insert(slot);
    }

    /// The incarnation that the directory uses: another one than its own once it was refused.
    pub fn goes_by(&self) -> Incarnation {
        self.meta.goes_by(self.incarnation)
    }

    pub fn begin(&mut self, batch: Batch) {
        assert!(self.under_way.replace(batch).is_none(), "one write at a time");
    }

    pub fn under_way(&self) -> Option<&Batch> {
        self.under_way.as_ref()
    }

    /// What `batch`, which is about to be written, replaces.
    pub fn undo_of(&self, batch: &Batch) -> Undo {
        let slots: BTreeSet<Slot> = batch.accepted.iter().map(|one| one.slot).collect();
        Undo {
            meta: self.meta.clone(),
            records: slots
                .into_iter()
                .map(|slot| (slot, self.records.get(&slot).cloned()))
                .collect(),
            unreadable: self.unreadable.clone(),
        }
    }

    pub fn take_back(&mut self, undo: Undo) {
        self.meta = undo.meta;
        self.unreadable = undo.unreadable;
        let forgotten_up_to = self.forgotten_up_to;
        self.unreadable.retain(|slot| *slot > forgotten_up_to);
        let records = undo.records.into_iter();
        for (slot, record) in records.filter(|(slot, _)| *slot > forgotten_up_to) {
            match record {
                Some(record) => self.records.insert(slot, record),
                None => self.records.remove(&slot),
            };
        }
    }

    /// Every record that was ever written last for its slot, readable or not.
    pub fn records(&self) -> &BTreeMap<Slot, (Ballot, Bytes)> {
        &self.records
    }

    /// The slots whose records cannot be read, or may be lost.
    pub fn unreadable(&self) -> &BTreeSet<Slot> {
        &self.unreadable
    }

    /// An older record of the slot, with the same value, stands in for the one that was lost.
    pub fn fall_back(&mut self, slot: Slot, ballot: Ballot) {
        if let Some((held, _)) = self.records.get_mut(&slot) {
            *held = ballot;
        }
    }

    /// These slots' records, and no others behind the checkpoint before the last, cannot be read, or may be lost.
    pub fn lose(&mut self, unreadable: BTreeSet<Slot>) {
        self.unreadable.split_off(&self.forgotten_up_to.next());
        self.unreadable.extend(unreadable);
    }

    /// The write under way is synced.
    pub fn complete(&mut self) {
        let batch = self.under_way.take().expect("a sync ends a write");
        self.meta = batch.meta;
        for Accepted { slot, ballot, value } in batch.accepted {
            self.unreadable.remove(&slot);
            self.rotten.remove(&slot);
            self.records.insert(slot, (ballot, value));
        }
    }

    pub fn crash(&mut self, unsynced: UnsyncedWrite) {
        self.give_up();
        self.rotten.clear();
        match unsynced {
            UnsyncedWrite::Kept if self.under_way.is_some() => self.complete(),
            _ => self.under_way = None,
        }
    }

    /// Makes a slot's record unreadable. Returns whether there was one.
    pub fn corrupt(&mut self, slot: Slot) -> bool {
        self.records.contains_key(&slot) && self.unreadable.insert(slot)
    }

    /// The slots that hold a readable record.
    pub fn readable(&self) -> impl Iterator<Item = Slot> {
        self.records
            .keys()
            .copied()
            .filter(|slot| !self.unreadable.contains(slot))
    }

    /// What a starting process finds: the summary, and the readable values behind the checkpoint in ascending order.
    pub fn recover(&self) -> (Recovered, Vec<Accepted>) {
        let mut accepted: Vec<Accepted> = self
            .readable()
            .filter(|slot| *slot > self.forgotten_up_to)
            .filter_map(|slot| {
                let (ballot, value) = self.record(slot)?;
                Some(Accepted {
                    slot,
                    ballot: *ballot,
                    value: value.clone(),
                })
            })
            .collect();
        let recovered = Recovered {
            meta: self.meta.clone(),
            readable: accepted.iter().map(|one| (one.slot, one.ballot)).collect(),
            unreadable: self
                .unreadable
                .range(self.forgotten_up_to.next()..)
                .copied()
                .collect(),
            forgotten_up_to: self.forgotten_up_to,
        };
        let state_at = self.machine().map_or(Slot::ZERO, Machine::applied_up_to);
        accepted.retain(|one| one.slot > state_at);
        (recovered, accepted)
    }

    /// Reads for a lagging peer: as many slots as can be read, or `None` if the first cannot.
    pub fn fetch(&self, fetch: Fetch) -> Option<Vec<Bytes>> {
        let mut values = Vec::new();
        let mut slot = fetch.first;
        while slot <= fetch.up_to && !self.is_rotten(slot) {
            let Some((_, value)) = self.record(slot) else {
                break;
            };
            values.push(value.clone());
            slot = slot.next();
        }
        (!values.is_empty()).then_some(values)
    }
}
