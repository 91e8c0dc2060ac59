//! The registry of databases that may take part in transactions. A commit may only have branches in these.

use super::ApplyResult;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};
use synod_proto::database::{Database, DatabaseName};
use synod_proto::ids::ResourceId;

/// The attached databases and their display names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct DatabaseRegistry {
    names: BTreeMap<ResourceId, DatabaseName>,
}

impl DatabaseRegistry {
    pub(super) fn apply_attach(&mut self, databases: Vec<Database>) -> ApplyResult {
        for Database { id, name } in databases {
            let known = self.names.entry(id).or_default();
            // An empty name keeps the existing one.
            if !name.is_empty() {
                *known = name;
            }
        }
        ApplyResult::Attached
    }

    #[must_use]
    pub fn contains(&self, id: ResourceId) -> bool {
        self.names.contains_key(&id)
    }

    /// Returns whether attaching the database would change the registry.
    pub(crate) fn would_change(&self, database: &Database) -> bool {
        match self.names.get(&database.id) {
            Some(known) => !database.name.is_empty() && *known != database.name,
            None => true,
        }
    }

    /// Returns the database with its name, if it has one.
    pub(crate) fn get(&self, id: ResourceId) -> Database {
        let name = self.names.get(&id).cloned().unwrap_or_default();
        Database { id, name }
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = Database> {
        let database = |(id, name): (&ResourceId, &DatabaseName)| Database {
            id: *id,
            name: name.clone(),
        };
        self.names.iter().map(database)
    }

    pub(crate) fn count(&self) -> usize {
        self.names.len()
    }
}
