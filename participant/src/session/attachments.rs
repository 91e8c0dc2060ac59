//! The resource managers that are attached to a session.

use std::collections::BTreeMap;
use std::sync::Arc;

use synod_proto::ids::ResourceId;
use synod_proto::limits::MAX_RESOURCES;

use super::resource::ErasedResource;
use crate::gate::Standing;

/// Identifies who has attached a database, so that detaching it does not affect another owner of the same database. Each entry
/// in an agent's configuration is an owner. An application has only the default one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct AttachmentOwner(pub(crate) u64);

/// How a database is attached.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct AttachOptions {
    pub(crate) owner: AttachmentOwner,
    /// Whether the database's cluster id is ignored until a leader has reported the session's. Otherwise the first database
    /// determines it, and one that belongs to another coordinator would lock out all the others.
    pub(crate) waits_for_leader: bool,
}

struct Attachment {
    owner: AttachmentOwner,
    store: Arc<dyn ErasedResource>,
}

/// The attachments of each database, of which there is at least one. The session uses the latest.
#[derive(Default)]
pub(super) struct Attachments(BTreeMap<ResourceId, Vec<Attachment>>);

impl Attachments {
    pub(super) fn get(&self, id: ResourceId) -> Option<Arc<dyn ErasedResource>> {
        Some(self.0.get(&id)?.last()?.store.clone())
    }

    /// Changes the standing of all resource managers of a database.
    pub(super) fn update_standing(&self, id: ResourceId, change: impl Fn(&mut Standing)) {
        for attachment in self.0.get(&id).into_iter().flatten() {
            attachment.store.shared_gate().update(&change);
        }
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = ResourceId> {
        self.0.keys().copied()
    }

    pub(super) fn has_capacity_for(&self, id: ResourceId) -> bool {
        self.0.len() < MAX_RESOURCES || self.0.contains_key(&id)
    }

    /// Replaces the owner's previous resource manager for this database.
    pub(super) fn add(&mut self, id: ResourceId, owner: AttachmentOwner, store: Arc<dyn ErasedResource>) {
        let attachments = self.0.entry(id).or_default();
        attachments.retain(|attachment| attachment.owner != owner);
        attachments.push(Attachment { owner, store });
    }

    /// Removes the owner's resource managers, and returns the databases that no longer have one.
    #[cfg(feature = "agent")]
    pub(super) fn remove(&mut self, owner: AttachmentOwner) -> Vec<ResourceId> {
        let abandoned = self.0.extract_if(.., |_, attachments| {
            attachments.retain(|attachment| attachment.owner != owner);
            attachments.is_empty()
        });
        abandoned.map(|(id, _)| id).collect()
    }
}
