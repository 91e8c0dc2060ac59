//! Tracks the disks of a world's resource managers: their operation counts and planned power losses.

use std::collections::BTreeMap;
use synod_conformance::MemoryDisk;
use synod_proto::ids::ResourceId;

#[derive(Debug, Default)]
pub struct ServiceDisks {
    /// Each disk, with its operation count before its service started.
    by_resource: BTreeMap<ResourceId, (MemoryDisk, u64)>,
    crash_count: u64,
    /// The disk that lost power as planned and has not been opened since, with its operation count at that
    /// time.
    stopped_at: Option<(ResourceId, u64)>,
    recovery_operation_count: u64,
}

impl ServiceDisks {
    /// Registers the disk of a newly initialized database.
    pub(super) fn note(&mut self, resource: ResourceId, disk: &MemoryDisk) {
        self.by_resource
            .insert(resource, (disk.clone(), disk.operation_count()));
    }

    /// Records a planned power loss.
    pub(super) fn note_crash(&mut self, resource: ResourceId, disk: &MemoryDisk) {
        self.crash_count += 1;
        self.stopped_at = Some((resource, disk.operation_count()));
    }

    pub(super) fn note_opened(&mut self, resource: ResourceId, disk: &MemoryDisk) {
        if let Some((_, stopped_at)) = self.stopped_at.take_if(|(stopped, _)| *stopped == resource) {
            self.recovery_operation_count = disk.operation_count() - stopped_at;
        }
    }

    /// Returns the number of operations (writes, syncs and length changes) on each disk since its service
    /// started.
    pub fn operation_counts(&self) -> impl Iterator<Item = (ResourceId, u64)> {
        self.by_resource
            .iter()
            .map(|(resource, (disk, before))| (*resource, disk.operation_count() - before))
    }

    /// Returns the number of planned power losses.
    pub fn crash_count(&self) -> u64 {
        self.crash_count
    }

    /// Returns the number of operations during recovery from the last planned power loss.
    pub fn recovery_operation_count(&self) -> u64 {
        self.recovery_operation_count
    }
}
