//! Corrupts records on several disks while the processes keep running.
//!
//! L3 requires a quorum of readable reports *per slot*. Every replica may therefore lose records, as long as
//! they do not all lose the same ones: peers supply what a replica cannot read. This fault never leaves a
//! slot with less than a quorum of readable records, and is not injected into a cluster in which a data
//! directory has lost data in another way.

use super::World;
use crate::checkers::CheckKind;
use crate::host::{DiskHealth, Host};
use crate::rng::index_of;
use synod_coordinator_core::paxos::Slot;
use synod_proto::ids::ReplicaId;

/// Half of the corruptions hit one of this many latest records, which are the ones that an election reads.
const LATEST_COUNT: usize = 8;

/// One in this many corruptions hits a checkpoint.
const CHECKPOINT_EVERY: u64 = 8;

impl World {
    /// Corrupts the record of a replica that `pick` selects. A running process notices when it reads the
    /// record.
    pub(super) fn inject_bit_rot(&mut self, id: ReplicaId, pick: u64) -> CheckKind {
        let is_healthy = |host: &Host| {
            let has_failed = host
                .replica()
                .is_some_and(|replica| replica.status().failure.is_some());
            !has_failed
                && matches!(host.disk, DiskHealth::Healthy(_))
                && host.log.as_ref().is_some_and(|log| !log.has_pending_faults())
        };
        if !self.lossy_replicas.is_empty() || !is_healthy(&self.hosts[&id]) {
            return Ok(());
        }
        if pick.is_multiple_of(CHECKPOINT_EVERY) && self.has_checkpoints_without(id) {
            self.corrupt_checkpoints(id, pick / CHECKPOINT_EVERY);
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
        self.corrupt_record(id, slots[from + index_of(pick, slots.len() - from)])
    }

    pub(crate) fn corrupt_record(&mut self, id: ReplicaId, slot: Slot) -> CheckKind {
        let host = self.host(id);
        let is_corrupted = match &mut host.log {
            Some(log) => {
                let left = log.corrupt_record(&host.store, slot)?;
                left.map(|left| host.store = left).is_some()
            }
            None => host.store.corrupt(slot),
        };
        if !is_corrupted {
            return Ok(());
        }
        if host.process.is_some() {
            host.store.add_latent_corruption(slot);
        }
        let points = &mut self.checkers.coverage;
        points.on_disk_fault("record corrupted");
        let lacking = self
            .hosts
            .values()
            .filter(|one| !one.store.unreadable().is_empty());
        if lacking.count() > 1 {
            points.on_disk_fault("two replicas each lacked a record");
        }
        Ok(())
    }

    /// Corrupts a replica's latest checkpoint, or all of its checkpoints.
    fn corrupt_checkpoints(&mut self, id: ReplicaId, pick: u64) {
        let host = self.host(id);
        let mut slots = host.store.readable_checkpoints();
        let is_all = pick.is_multiple_of(2);
        if !is_all {
            slots.drain(..slots.len().saturating_sub(1));
        }
        let Some(log) = host.log.as_mut().filter(|_| !slots.is_empty()) else {
            return;
        };
        for slot in slots {
            log.corrupt_checkpoint(slot, pick);
            host.store.corrupt_checkpoint(slot);
        }
        self.checkers.coverage.on_disk_fault(match is_all {
            true => "all checkpoints corrupted",
            false => "checkpoint corrupted",
        });
    }

    /// Returns whether a quorum of the other replicas has a usable checkpoint, and can read every slot that
    /// one of them lacks.
    fn has_checkpoints_without(&self, id: ReplicaId) -> bool {
        let others = || self.voters().filter(|host| host.id() != id);
        let mut lacking = others().flat_map(|host| host.store.unreadable());
        others().filter(|host| host.store.has_checkpoint()).count() >= self.checkers.log.quorum_count()
            && lacking.all(|slot| self.is_readable_without(id, *slot))
    }

    /// Returns whether a quorum without this replica can read its records of a slot.
    fn is_readable_without(&self, id: ReplicaId, slot: Slot) -> bool {
        let can_read = |host: &&Host| {
            let store = &host.store;
            host.id() != id
                && store
                    .meta()
                    .was_admitted(host.id(), store.effective_incarnation())
                && !store.unreadable().contains(&slot)
                && (store.has_checkpoint() || slot > store.compacted_up_to())
        };
        self.voters().filter(can_read).count() >= self.checkers.log.quorum_count()
    }
}
