//! The registry of databases that may take part in transactions. A commit may only have branches in these.

use super::ApplyResult;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};
use synod_proto::auth::Identity;
use synod_proto::database::{Database, DatabaseName};
use synod_proto::ids::ResourceId;

/// The attached databases, with their display names and owners.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct DatabaseRegistry {
    databases: BTreeMap<ResourceId, RegisteredDatabase>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct RegisteredDatabase {
    name: DatabaseName,
    owner: Option<Identity>,
}

impl DatabaseRegistry {
    /// Registers the databases. The first claim to a database wins, and a later one changes nothing (T20).
    pub(super) fn apply_attach(
        &mut self,
        databases: Vec<Database>,
        claimant: Option<&Identity>,
    ) -> ApplyResult {
        for Database { id, name } in databases {
            let known = self.databases.entry(id).or_default();
            if let Some(claimant) = claimant
                && known.owner.get_or_insert_with(|| claimant.clone()) != claimant
            {
                continue;
            }
            // An empty name keeps the existing one.
            if !name.is_empty() {
                known.name = name;
            }
        }
        ApplyResult::Attached
    }

    pub(super) fn apply_set_owner(&mut self, id: ResourceId, owner: Identity) -> ApplyResult {
        let Some(known) = self.databases.get_mut(&id) else {
            return ApplyResult::OwnerSet(id, false);
        };
        known.owner = Some(owner);
        ApplyResult::OwnerSet(id, true)
    }

    #[must_use]
    pub fn contains(&self, id: ResourceId) -> bool {
        self.databases.contains_key(&id)
    }

    /// Returns the service identity that the database belongs to. A database has none until an authenticated
    /// service attaches it or an operator assigns one.
    #[must_use]
    pub fn owner(&self, id: ResourceId) -> Option<&Identity> {
        self.databases.get(&id)?.owner.as_ref()
    }

    /// Returns whether attaching the database would register or rename it.
    pub(crate) fn would_change(&self, database: &Database) -> bool {
        match self.databases.get(&database.id) {
            Some(known) => !database.name.is_empty() && known.name != database.name,
            None => true,
        }
    }

    /// Returns the database with its name, if it has one.
    pub(crate) fn get(&self, id: ResourceId) -> Database {
        let name = self.databases.get(&id).map(|known| known.name.clone());
        let name = name.unwrap_or_default();
        Database { id, name }
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = Database> {
        self.databases.keys().map(|id| self.get(*id))
    }

    pub(crate) fn count(&self) -> usize {
        self.databases.len()
    }
}
