//! The disks under the stores of one world: counts their operations, and their planned power losses.

use std::collections::BTreeMap;
use synod_conformance::MemoryDisk;
use synod_proto::ids::ResourceId;

#[derive(Debug, Default)]
pub struct Disks {
    /// Each disk, and how many operations it had before its service ran.
    of: BTreeMap<ResourceId, (MemoryDisk, u64)>,
    stop_count: u64,
    /// The disk that lost power as planned and was not opened since, and how many operations it had had.
    stopped_at: Option<(ResourceId, u64)>,
    repair_operation_count: u64,
}

impl Disks {
    /// A store was laid out on its disk.
    pub(super) fn note(&mut self, resource: ResourceId, disk: &MemoryDisk) {
        self.of.insert(resource, (disk.clone(), disk.operation_count()));
    }

    /// A disk has lost power by plan.
    pub(super) fn note_stop(&mut self, resource: ResourceId, disk: &MemoryDisk) {
        self.stop_count += 1;
        self.stopped_at = Some((resource, disk.operation_count()));
    }

    pub(super) fn note_opened(&mut self, resource: ResourceId, disk: &MemoryDisk) {
        if let Some((_, stopped_at)) = self.stopped_at.take_if(|(stopped, _)| *stopped == resource) {
            self.repair_operation_count = disk.operation_count() - stopped_at;
        }
    }

    /// How many operations each store's disk has had since its service runs: writes, syncs and changes of length.
    pub fn operation_counts(&self) -> impl Iterator<Item = (ResourceId, u64)> {
        self.of
            .iter()
            .map(|(resource, (disk, before))| (*resource, disk.operation_count() - before))
    }

    /// How often power was lost by plan.
    pub fn stop_count(&self) -> u64 {
        self.stop_count
    }

    /// How many operations the opening had that followed the last planned power loss.
    pub fn repair_operation_count(&self) -> u64 {
        self.repair_operation_count
    }
}
