//! Reference model of a replica's disk as the core sees it: synced batches, and at most one batch in flight.
//!
//! A crash preserves synced data, and keeps or loses the batch in flight as a whole, because a torn batch is
//! truncated when the log is opened (L7). Corruption makes individual slots unreadable (L3). A data directory
//! can be wiped or rolled back to an older copy (L10). Checkpoints are stored alongside the records, and the
//! records that they cover are compacted.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use synod_coordinator_core::durable::{DurableMeta, RecoveredState, WriteBatch};
use synod_coordinator_core::effects::Fetch;
use synod_coordinator_core::paxos::{AcceptedValue, Ballot, Slot};
use synod_coordinator_core::state_machine::StateMachine;
use synod_proto::ids::Incarnation;

/// The fate of the write in flight when the machine crashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UnsyncedWrite {
    /// The write leaves no trace on disk.
    Lost,
    /// The write reached the disk, although its completion was never reported.
    Kept,
}

/// The state that a batch replaced, used to undo the batch.
#[derive(Clone, Debug)]
pub struct BatchUndo {
    meta: DurableMeta,
    records: Vec<(Slot, Option<(Ballot, Bytes)>)>,
    unreadable: BTreeSet<Slot>,
}

impl BatchUndo {
    /// Returns the metadata that the batch replaced.
    pub fn meta(&self) -> &DurableMeta {
        &self.meta
    }
}

/// Model of the contents of one data directory. Cloning it copies the directory.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct DiskModel {
    pub incarnation: Incarnation,
    meta: DurableMeta,
    records: BTreeMap<Slot, (Ballot, Bytes)>,
    unreadable: BTreeSet<Slot>,
    /// Slots whose latest records were corrupted while the process was running; it may still have them in
    /// memory.
    latent_corruption: BTreeSet<Slot>,
    in_flight: Option<WriteBatch>,
    /// The latest checkpoint and the one before it.
    checkpoints: Vec<Arc<StateMachine>>,
    /// Slots of the corrupt checkpoints.
    corrupt_checkpoints: BTreeSet<Slot>,
    /// Slot of the last checkpoint that the running process read or wrote.
    checkpoint_slot: Slot,
    /// The log is compacted up to this slot.
    compacted_up_to: Slot,
    /// Records removed by compaction.
    compacted: BTreeMap<Slot, (Ballot, Bytes)>,
}

impl DiskModel {
    pub fn new(incarnation: Incarnation) -> Self {
        Self {
            incarnation,
            meta: DurableMeta::default(),
            records: BTreeMap::new(),
            unreadable: BTreeSet::new(),
            latent_corruption: BTreeSet::new(),
            in_flight: None,
            checkpoints: Vec::new(),
            corrupt_checkpoints: BTreeSet::new(),
            checkpoint_slot: Slot::ZERO,
            compacted_up_to: Slot::ZERO,
            compacted: BTreeMap::new(),
        }
    }

    /// Returns the checkpoint that a starting process recovers.
    pub fn machine(&self) -> Option<&StateMachine> {
        let sound = self.checkpoints.iter().rev().map(Arc::as_ref);
        let mut sound = sound.filter(|one| !self.corrupt_checkpoints.contains(&one.applied_up_to()));
        sound.next()
    }

    /// Returns whether a starting process finds a checkpoint that covers all compacted slots.
    pub fn has_checkpoint(&self) -> bool {
        self.compacted_up_to == Slot::ZERO || self.machine().is_some()
    }

    /// Returns the slot up to which the log is compacted.
    pub fn compacted_up_to(&self) -> Slot {
        self.compacted_up_to
    }

    /// Returns whether `value` was the latest record of a compacted slot.
    pub fn was_compacted(&self, slot: Slot, value: &Bytes) -> bool {
        self.compacted.get(&slot).is_some_and(|(_, held)| held == value)
    }

    /// Records a durable checkpoint, which the replica either created or installed from a peer.
    pub fn add_checkpoint(&mut self, machine: StateMachine, is_own: bool) {
        let slot = machine.applied_up_to();
        self.compacted_up_to = match is_own {
            true => self.checkpoint_slot.max(self.compacted_up_to),
            false => slot.max(self.compacted_up_to),
        };
        self.checkpoint_slot = slot;
        self.corrupt_checkpoints.remove(&slot);
        self.checkpoints
            .retain(|one| one.applied_up_to() == self.compacted_up_to && one.applied_up_to() < slot);
        self.checkpoints.push(Arc::new(machine));
    }

    /// Removes the records that the newest checkpoint makes obsolete.
    pub fn compact(&mut self) {
        let first_kept = self.compacted_up_to.next();
        let kept = self.records.split_off(&first_kept);
        self.compacted
            .append(&mut std::mem::replace(&mut self.records, kept));
        self.unreadable = self.unreadable.split_off(&first_kept);
        self.latent_corruption = self.latent_corruption.split_off(&first_kept);
    }

    /// Returns the slots of the readable checkpoints, oldest first.
    pub fn readable_checkpoints(&self) -> Vec<Slot> {
        let slots = self.checkpoints.iter().map(|one| one.applied_up_to());
        slots
            .filter(|slot| !self.corrupt_checkpoints.contains(slot))
            .collect()
    }

    /// Marks a checkpoint as corrupt.
    pub fn corrupt_checkpoint(&mut self, slot: Slot) {
        self.corrupt_checkpoints.insert(slot);
    }

    /// Records that a process has read the checkpoints, at startup or later.
    pub fn read_checkpoints(&mut self) {
        self.checkpoint_slot = self
            .machine()
            .map_or(self.compacted_up_to, StateMachine::applied_up_to);
    }

    /// Returns the durable metadata.
    pub fn meta(&self) -> &DurableMeta {
        &self.meta
    }

    /// Returns the latest record of a slot if it is durable and readable.
    pub fn record(&self, slot: Slot) -> Option<&(Ballot, Bytes)> {
        if self.unreadable.contains(&slot) {
            None
        } else {
            self.records.get(&slot)
        }
    }

    /// Returns the latest record of a slot as the running process knows it, which includes records corrupted
    /// since it started.
    pub fn record_in_memory(&self, slot: Slot) -> Option<&(Ballot, Bytes)> {
        let has_latent_corruption = self.latent_corruption.contains(&slot);
        self.record(slot)
            .or_else(|| self.records.get(&slot).filter(|_| has_latent_corruption))
    }

    /// Returns whether the latest record of a slot was corrupted since the running process started.
    pub fn has_latent_corruption(&self, slot: Slot) -> bool {
        self.latent_corruption.contains(&slot)
    }

    /// Marks the latest record of a slot as corrupted while the process is running.
    pub fn add_latent_corruption(&mut self, slot: Slot) {
        self.latent_corruption.insert(slot);
    }

    /// Returns the incarnation that the data directory uses, which differs from its original one once it has
    /// been rejected.
    pub fn effective_incarnation(&self) -> Incarnation {
        self.meta.current_incarnation(self.incarnation)
    }

    pub fn begin(&mut self, batch: WriteBatch) {
        assert!(
            self.in_flight.replace(batch).is_none(),
            "a write is already in flight"
        );
    }

    pub fn in_flight(&self) -> Option<&WriteBatch> {
        self.in_flight.as_ref()
    }

    /// Returns the state that `batch` replaces when it is written.
    pub fn undo_of(&self, batch: &WriteBatch) -> BatchUndo {
        let slots: BTreeSet<Slot> = batch.accepted.iter().map(|one| one.slot).collect();
        BatchUndo {
            meta: self.meta.clone(),
            records: slots
                .into_iter()
                .map(|slot| (slot, self.records.get(&slot).cloned()))
                .collect(),
            unreadable: self.unreadable.clone(),
        }
    }

    pub fn undo(&mut self, undo: BatchUndo) {
        self.meta = undo.meta;
        self.unreadable = undo.unreadable;
        let compacted_up_to = self.compacted_up_to;
        self.unreadable.retain(|slot| *slot > compacted_up_to);
        let records = undo.records.into_iter();
        for (slot, record) in records.filter(|(slot, _)| *slot > compacted_up_to) {
            match record {
                Some(record) => self.records.insert(slot, record),
                None => self.records.remove(&slot),
            };
        }
    }

    /// Returns the latest record of every slot, readable or not.
    pub fn records(&self) -> &BTreeMap<Slot, (Ballot, Bytes)> {
        &self.records
    }

    /// Returns the slots whose records are unreadable or possibly lost.
    pub fn unreadable(&self) -> &BTreeSet<Slot> {
        &self.unreadable
    }

    /// Substitutes an older record of the slot, with the same value, for the lost one.
    pub fn fall_back(&mut self, slot: Slot, ballot: Ballot) {
        if let Some((held, _)) = self.records.get_mut(&slot) {
            *held = ballot;
        }
    }

    /// Sets exactly these slots as unreadable or possibly lost, among those after the previous checkpoint.
    pub fn set_unreadable(&mut self, unreadable: BTreeSet<Slot>) {
        self.unreadable.split_off(&self.compacted_up_to.next());
        self.unreadable.extend(unreadable);
    }

    /// Marks the write in flight as synced.
    pub fn complete(&mut self) {
        let batch = self.in_flight.take().expect("a write is in flight");
        self.meta = batch.meta;
        for AcceptedValue { slot, ballot, value } in batch.accepted {
            self.unreadable.remove(&slot);
            self.latent_corruption.remove(&slot);
            self.records.insert(slot, (ballot, value));
        }
    }

    pub fn crash(&mut self, unsynced: UnsyncedWrite) {
        self.compact();
        self.latent_corruption.clear();
        match unsynced {
            UnsyncedWrite::Kept if self.in_flight.is_some() => self.complete(),
            _ => self.in_flight = None,
        }
    }

    /// Makes a slot's record unreadable. Returns whether there was a readable record.
    pub fn corrupt(&mut self, slot: Slot) -> bool {
        self.records.contains_key(&slot) && self.unreadable.insert(slot)
    }

    /// Returns the slots that hold a readable record.
    pub fn readable(&self) -> impl Iterator<Item = Slot> {
        self.records
            .keys()
            .copied()
            .filter(|slot| !self.unreadable.contains(slot))
    }

    /// Returns what a starting process recovers: the summary, and the readable values after the checkpoint in
    /// slot order.
    pub fn recover(&self) -> (RecoveredState, Vec<AcceptedValue>) {
        let mut accepted: Vec<AcceptedValue> = self
            .readable()
            .filter(|slot| *slot > self.compacted_up_to)
            .filter_map(|slot| {
                let (ballot, value) = self.record(slot)?;
                Some(AcceptedValue {
                    slot,
                    ballot: *ballot,
                    value: value.clone(),
                })
            })
            .collect();
        let recovered = RecoveredState {
            meta: self.meta.clone(),
            readable: accepted.iter().map(|one| (one.slot, one.ballot)).collect(),
            unreadable: self
                .unreadable
                .range(self.compacted_up_to.next()..)
                .copied()
                .collect(),
            compacted_up_to: self.compacted_up_to,
        };
        let checkpoint_slot = self.machine().map_or(Slot::ZERO, StateMachine::applied_up_to);
        accepted.retain(|one| one.slot > checkpoint_slot);
        (recovered, accepted)
    }

    /// Reads consecutive readable slots for a lagging peer. Returns `None` if the first is unreadable.
    pub fn fetch(&self, fetch: Fetch) -> Option<Vec<Bytes>> {
        let mut values = Vec::new();
        let mut slot = fetch.first;
        while slot <= fetch.up_to && !self.has_latent_corruption(slot) {
            let Some((_, value)) = self.record(slot) else {
                break;
            };
            values.push(value.clone());
            slot = slot.next();
        }
        (!values.is_empty()).then_some(values)
    }
}
