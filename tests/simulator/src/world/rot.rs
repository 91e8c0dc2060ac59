//! Records that rot on several disks, under processes that go on.
//!
//! L3 asks for a quorum of readable reports *per slot*. So every replica may lose records, if not all lose the same:
//! the others tell a replica what it cannot read. Rot never leaves a slot with fewer readable records than a quorum,
//! and strikes no cluster in which a directory has lost something in another way.

use super::World;
use crate::chance::place_of;
use crate::checkers::Check;
use crate::host::{Disk, Host};
use synod_coordinator_core::paxos::Slot;
use synod_proto::ids::ReplicaId;

/// Half of the strikes hit one of so many latest records: those that an election asks for.
const LATEST_COUNT: usize = 8;

/// One in so many strikes hits a checkpoint.
const CHECKPOINT_EVERY: u64 = 8;

impl World {
    /// Makes one record of a replica rot, which the number picks. A running process notices when it reads the record.
    pub(super) fn rot(&mut self, id: ReplicaId, pick: u64) -> Check {
        let is_sound = |host: &Host| {
            let has_failed = host
                .replica()
                .is_some_and(|replica| replica.status().failure.is_some());
            !has_failed
                && matches!(host.disk, Disk::Healthy(_))
                && host.log.as_ref().is_some_and(|log| !log.has_plans())
        };
        if !self.doubtful.is_empty() || !is_sound(&self.hosts[&id]) {
            return Ok(());
        }
        if pick.is_multiple_of(CHECKPOINT_EVERY) && self.has_state_without(id) {
            self.rot_state(id, pick / CHECKPOINT_EVERY);
            return Ok(());
        }
        let slots: Vec<Slot> = self.hosts[&id]
            .store
            .readable()
            .filter(|slot| self.is_readable_without(id, *slot))
            .collect();
        let from = match pick >> 63 {
            0 => 0,
            _ => slots.len().saturating_sub(LATEST_COUNT),
        };
        if slots.is_empty() {
            return Ok(());
        }
        self.rot_record(id, slots[from + place_of(pick, slots.len() - from)])
    }

    pub(crate) fn rot_record(&mut self, id: ReplicaId, slot: Slot) -> Check {
        let host = self.host(id);
        let has_rotted = match &mut host.log {
            Some(log) => {
                let left = log.rot(&host.store, slot)?;
                left.map(|left| host.store = left).is_some()
            }
            None => host.store.corrupt(slot),
        };
        if !has_rotted {
            return Ok(());
        }
        if host.process.is_some() {
            host.store.rot(slot);
        }
        let points = &mut self.checkers.points;
        points.on_disk_fault("a record rotted");
        let lacking = self
            .hosts
            .values()
            .filter(|one| !one.store.unreadable().is_empty());
        if lacking.count() > 1 {
            points.on_disk_fault("two replicas lacked a record each");
        }
        Ok(())
    }

    /// The last checkpoint of a replica rots, or all of them.
    fn rot_state(&mut self, id: ReplicaId, pick: u64) {
        let host = self.host(id);
        let mut slots = host.store.sound_states();
        let is_all = pick.is_multiple_of(2);
        if !is_all {
            slots.drain(..slots.len().saturating_sub(1));
        }
        let Some(log) = host.log.as_mut().filter(|_| !slots.is_empty()) else {
            return;
        };
        for slot in slots {
            log.rot_state(slot, pick);
            host.store.damage_state(slot);
        }
        self.checkers.points.on_disk_fault(match is_all {
            true => "all checkpoints rotted",
            false => "a checkpoint rotted",
        });
    }

    /// Whether a quorum of the others has a state, and can read every slot that one of them lacks.
    fn has_state_without(&self, id: ReplicaId) -> bool {
        let others = || self.voters().filter(|host| host.id() != id);
        let mut lacking = others().flat_map(|host| host.store.unreadable());
        others().filter(|host| host.store.has_state()).count() >= self.checkers.log.quorum_count()
            && lacking.all(|slot| self.is_readable_without(id, *slot))
    }

    /// Whether a quorum can read what it has of a slot, without this replica.
    fn is_readable_without(&self, id: ReplicaId, slot: Slot) -> bool {
        let can_read = |host: &&Host| {
            let store = &host.store;
            host.id() != id
                && store.meta().was_admitted(host.id(), store.goes_by())
                && !store.unreadable().contains(&slot)
                && (store.has_state() || slot > store.forgotten_up_to())
        };
        self.voters().filter(can_read).count() >= self.checkers.log.quorum_count()
    }
}
